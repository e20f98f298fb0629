//! The [deferred](crate::connection::deferring) commands of a connection, and the reads that it can repeat. Pure.

use super::Pending;
use crate::connection::segment::Entry;
use crate::executor::Request;
use crate::resp::reply::Reply;
use crate::tracking::Tracker;
use shkv_net::budget::Charge;
use shkv_net::memory::Pool;
use shkv_proto::access::Caller;
use shkv_proto::limits::OUTBOX_BYTES_SOFT;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Weak;

/// The pool of responses divided by this is the size of a round.
const ROUND_DIVISOR: usize = 64;
/// Number of successive rounds without a reply after which a timeout is final.
const FAILED_ROUNDS_MAX: u32 = 3;

/// Returns the expected bytes of the replies of a round, unless one is larger. A slow client keeps that much.
pub(in crate::connection) fn round_bytes() -> usize {
    OUTBOX_BYTES_SOFT.min(Pool::Responses.bytes() / ROUND_DIVISOR)
}

/// Adjacent commands without an effect.
#[derive(Debug, Default)]
pub(in crate::connection) struct StartedReads {
    /// Sequence number of the first entry.
    pub(in crate::connection) first: u64,
    pub(in crate::connection) entries: Vec<Entry>,
    pub(in crate::connection) database: usize,
    pub(in crate::connection) caller: Caller,
    pub(in crate::connection) tracker: Weak<Tracker>,
    pub(in crate::connection) is_caching: bool,
    /// The bytes of all large replies of the member at their start.
    pub(in crate::connection) large_bytes_before: u64,
}

impl StartedReads {
    pub(super) fn numbers(&self) -> Range<u64> {
        self.first..self.first + self.entries.len() as u64
    }
}

/// The state of a connection from its first deferred command until all of them are answered.
///
/// Invariant: no repeatable read from `from` on has a reply. It would be older than an earlier command's reply.
#[derive(Debug, Default)]
pub(super) struct Deferral {
    /// Commands from this one on are deferred when they return.
    from: Option<u64>,
    /// The deferred commands. A repeatable read needs no request.
    commands: BTreeMap<u64, Option<Request>>,
    /// Bytes of the largest reply since the start of the last round.
    reply_bytes: usize,
    /// The commands of that round.
    round: Range<u64>,
    /// Number of its reads.
    round_reads: usize,
    /// Its memory, and how much of that its replies have left.
    memory: Option<Charge>,
    reserved_bytes: usize,
    failed_rounds: u32,
}

impl Deferral {
    fn next_round_reads(&self) -> usize {
        // One small reply says little about the next ones.
        let doubled = if self.round.is_empty() { usize::MAX } else { 2 * self.round_reads };
        (round_bytes() / self.reply_bytes.max(1)).min(doubled).min(self.commands.len()).max(1)
    }
}

impl Pending {
    /// Keeps concurrent reads that have just started, until their replies are sent.
    pub(in crate::connection) fn keep_repeatable(&mut self, reads: StartedReads) {
        self.repeatable.push_back(reads);
    }

    /// Returns whether a pending read can be repeated.
    pub(in crate::connection) fn has_repeatable(&self) -> bool {
        !self.repeatable.is_empty()
    }

    /// Returns the repeatable reads that include a command.
    pub(in crate::connection) fn repeatable(&self, number: u64) -> Option<&StartedReads> {
        let at = self.repeatable.partition_point(|reads| reads.numbers().end <= number);
        self.repeatable.get(at).filter(|reads| reads.first <= number)
    }

    /// Returns whether commands are deferred or being resumed. No command may start until that ends.
    pub(in crate::connection) fn waits_for_memory(&self) -> bool {
        self.deferral.is_some()
    }

    /// Returns whether a command must be repeated because an earlier one will be.
    pub(super) fn follows_deferred(&self, number: u64) -> bool {
        self.is_behind_deferred(number) && self.repeatable(number).is_some()
    }

    /// Returns whether the executor must hand a command back instead of executing it.
    pub(in crate::connection) fn recalls(&self, number: u64) -> bool {
        self.is_behind_deferred(number) && self.repeatable(number).is_none()
    }

    fn is_behind_deferred(&self, number: u64) -> bool {
        self.deferral.as_ref().and_then(|it| it.from).is_some_and(|from| number >= from)
    }

    /// Returns whether a read that has timed out may be deferred.
    pub(in crate::connection) fn may_retry(&self) -> bool {
        self.deferral.as_ref().is_none_or(|deferral| deferral.failed_rounds < FAILED_ROUNDS_MAX)
    }

    /// Counts a reply towards the memory of its round, and returns whether that covers it. The first reply of a round
    /// is covered at any size, so that each round advances.
    pub(in crate::connection) fn take_reserved(&mut self, number: u64, bytes: usize) -> bool {
        let Some(deferral) = self.deferral.as_mut().filter(|it| it.round.contains(&number)) else { return false };
        let is_covered = number == deferral.round.start || bytes <= deferral.reserved_bytes;
        deferral.reserved_bytes = deferral.reserved_bytes.saturating_sub(bytes);
        deferral.reply_bytes = deferral.reply_bytes.max(bytes);
        is_covered
    }

    /// Records that the commands from `number` on wait for the memory of a reply, and drops the replies of the
    /// repeatable reads among them.
    pub(in crate::connection) fn defer_from(&mut self, number: u64, reply_bytes: usize) {
        let mut deferral = self.deferral.take().unwrap_or_default();
        let from = deferral.from.unwrap_or(self.first + self.slots.len() as u64);
        for later in number..from {
            let at = (later - self.first) as usize;
            if self.repeatable(later).is_some()
                && let Some(reply) = self.slots[at].reply.take()
            {
                self.bytes -= reply.bytes();
                self.unanswered += 1;
                deferral.commands.insert(later, None);
            }
        }
        deferral.from = Some(from.min(number));
        deferral.reply_bytes = deferral.reply_bytes.max(reply_bytes);
        self.deferral = Some(deferral);
        self.share.update(self.bytes);
    }

    /// Keeps such a command when it is no longer in flight, and frees its room.
    pub(in crate::connection) fn defer(&mut self, number: u64, request: Option<Request>) {
        debug_assert_eq!(request.is_none(), self.repeatable(number).is_some());
        self.deferral.as_mut().expect("commands wait for memory").commands.insert(number, request);
        self.release_permit(number);
    }

    /// Ends the deferral if its commands are answered. Returns the requests that a muted connection will not resume.
    pub(super) fn update_deferral(&mut self) -> Vec<Request> {
        let abandoned = if self.is_muted { self.give_up() } else { BTreeMap::new() };
        abandoned.keys().for_each(|number| self.answer(*number, Reply::Null));
        while self.is_muted && self.next().is_some() {} // these replies are not sent
        self.deferral.take_if(|_| self.unanswered == 0);
        abandoned.into_values().flatten().collect()
    }

    /// Returns the expected bytes of the next round, once nothing is in flight and all earlier replies are sent. The
    /// last round then needs its memory no longer.
    pub(super) fn plan_round(&mut self) -> Option<usize> {
        let has_next = self.has_next();
        let deferral = self.deferral.as_mut().filter(|it| it.commands.len() == self.unanswered && !has_next)?;
        deferral.memory = None;
        Some(deferral.next_round_reads() * deferral.reply_bytes)
    }

    /// Removes the commands of the planned round, which ends before a read. The caller must complete each of them.
    /// With `is_single`, it has no second request. Returns `None` if the connection was muted since the plan.
    pub(in crate::connection) fn start_round(&mut self, memory: Charge, is_single: bool) -> Option<Round> {
        let mut deferral = self.deferral.take()?;
        deferral.reserved_bytes = deferral.next_round_reads() * deferral.reply_bytes;
        let reads = self.repeatable(self.first);
        let end_max = reads.map_or(if is_single { self.first + 1 } else { u64::MAX }, |reads| reads.numbers().end);
        let reads_max = deferral.next_round_reads();
        let mut round = self.first..self.first;
        let mut requests = Vec::new();
        deferral.round_reads = 0;
        while let Some(next) = deferral.commands.first_entry().filter(|next| *next.key() < end_max)
            && let writes = next.get().as_ref().is_some_and(Request::writes)
            && (writes || deferral.round_reads < reads_max)
        {
            deferral.round_reads += usize::from(!writes);
            round.end = next.key() + 1;
            requests.extend(next.remove());
        }
        let started = match reads {
            None => Round::Requests(requests),
            Some(reads) => Round::Reads(StartedReads {
                first: round.start,
                entries: reads.entries[(round.start - reads.first) as usize..(round.end - reads.first) as usize]
                    .to_vec(),
                caller: reads.caller.clone(),
                tracker: reads.tracker.clone(),
                ..*reads
            }),
        };
        deferral.failed_rounds = if deferral.round.contains(&round.start) { deferral.failed_rounds + 1 } else { 0 };
        deferral.from = Some(round.end);
        deferral.reply_bytes = 0;
        deferral.round = round;
        deferral.memory = Some(memory);
        self.deferral = Some(deferral);
        Some(started)
    }

    /// Removes all deferred commands. The caller must refuse them.
    pub(in crate::connection) fn give_up(&mut self) -> BTreeMap<u64, Option<Request>> {
        let Some(deferral) = &mut self.deferral else { return BTreeMap::new() };
        if deferral.commands.len() == self.unanswered {
            deferral.from = None; // otherwise the refusals of reads would be deferred
        }
        std::mem::take(&mut deferral.commands)
    }
}

/// Deferred commands that start again.
pub(in crate::connection) enum Round {
    Reads(StartedReads),
    /// For the executor's queues.
    Requests(Vec<Request>),
}
