//! The started commands of one connection, as a state machine. Pure: it has no lock, socket or clock.
//!
//! Its methods are the events. After each, [`Pending::next`] returns the replies that are due, and [`Pending::actions`]
//! what else the connection must do.

pub(super) mod deferral;

use crate::executor::Request;
use crate::monitoring::{Call, Origin};
use crate::resp::reply::{Protocol, Reply};
use crate::tracking::{HeldInvalidations, Invalidation, ReplyKeys, Route, Tracker};
use deferral::{Deferral, StartedReads};
use shkv_net::flow_control::{Lane, Permit};
use shkv_net::response_budget::Share;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;
use tokio::time::Instant;

/// How a command is executed. All pending commands of a connection are on the same path.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Path {
    /// It only reads, concurrently with other reads.
    #[default]
    Read,
    /// The executor orders it after the earlier commands.
    Queued,
    /// Nothing else orders it, so it is the only pending command.
    Alone,
}

/// The result of a started command.
pub(super) enum Answer {
    Reply(Reply),
    /// It is a repeatable read, and its reply of this size has found no memory.
    NoMemory(usize),
}

/// Who writes the outbox to the socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Flush {
    /// The caller, because no further reply is about to follow.
    Now,
    /// The writer's task, which may find further replies by then.
    Later,
}

/// What the connection must do after an event.
#[derive(Debug)]
pub(super) struct Actions {
    pub(super) flush: Option<Flush>,
    /// Set if the connection's task can continue.
    pub(super) wake: Option<Waker>,
    /// Whether the connection must be closed at once.
    pub(super) disconnect: bool,
    /// Requests that will never run. They refer to the connection, so they are dropped without its lock.
    pub(super) abandoned: Vec<Request>,
}

/// Work for the connection's task.
#[derive(Debug)]
pub(super) enum Task {
    /// Sends the replies that are ready, after the invalidations of earlier writes.
    SendTracked(Weak<Tracker>),
    /// Finds memory for this many bytes of replies, and resumes deferred commands.
    Resume(usize),
}

/// A pending command, or its reply while earlier commands are pending.
#[derive(Debug)]
struct ReplySlot {
    /// `None` if the reply is not sent, because of `CLIENT REPLY`.
    protocol: Option<Protocol>,
    reply: Option<Reply>,
    call: Call,
    may_write: bool,
    /// Whether the statistics have the command. A read that is repeated counts once.
    is_recorded: bool,
    keys: Option<Box<ReplyKeys>>,
}

/// Pending commands, and replies that are held until all earlier commands are answered.
///
/// # Invariants
/// * Each command gets one reply, and replies leave in the order of the commands.
/// * The unanswered commands are on one path, and none starts while an earlier one is deferred.
/// * A segment has its room until its last command is answered or deferred.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    /// Sequence number of the command in the first slot.
    first: u64,
    slots: VecDeque<ReplySlot>,
    unanswered: usize,
    /// The path of the unanswered commands.
    path: Path,
    /// The lane of the commands that were started last.
    lane: Option<Lane>,
    /// The room of each started segment, with the sequence number of the command whose reply frees it, in order.
    permits: VecDeque<(u64, Permit)>,
    /// The commands on [`Path::Read`], in order.
    repeatable: VecDeque<StartedReads>,
    deferral: Option<Box<Deferral>>,
    /// Bytes of the replies in `slots`.
    bytes: usize,
    /// Bytes of the replies since the last admission.
    recent_reply_bytes: usize,
    /// Counts `bytes` towards the unread responses of the process.
    share: Share,
    /// Upper bound on the bytes of messages in the outbox. Replies have their own limits.
    pub(crate) pushed_bytes: usize,
    pub(crate) invalidations: HeldInvalidations,
    /// Set while tracking is on. Replies then wait for [`Task::SendTracked`].
    pub(crate) tracker: Option<Weak<Tracker>>,
    /// Whether the reader is starting commands. Their replies are buffered until it has finished.
    is_reading: bool,
    /// Whether the current event is followed by another reply, with which the outbox is flushed.
    is_followed: bool,
    /// Whether replies wait for a flush.
    has_unwritten: bool,
    /// Wakes the connection's task, unless it was woken.
    waker: Option<Waker>,
    /// Whether that task waits for any event, and not only for a [`Task`].
    is_awaited: bool,
    is_muted: bool,
    /// The connection, for the slow log.
    pub(crate) origin: Origin,
}

impl Pending {
    /// Adds commands, and returns the sequence number of the first. `path` is `None` if they need no execution.
    pub(crate) fn begin(
        &mut self,
        calls: impl IntoIterator<Item = Call>,
        path: Option<Path>,
        protocol: Option<Protocol>,
        now: Instant,
    ) -> u64 {
        debug_assert!(path.is_none_or(|path| self.allows(path)));
        let first = self.first + self.slots.len() as u64;
        let may_write = path.is_some_and(|path| path != Path::Read);
        for mut call in calls {
            call.started.get_or_insert(now);
            self.slots.push_back(ReplySlot { protocol, reply: None, call, may_write, is_recorded: false, keys: None });
            self.unanswered += 1;
        }
        self.path = path.unwrap_or(self.path);
        first
    }

    /// Keeps the room of commands that start now, until the command `last` has its reply.
    pub(crate) fn keep_until_answered(&mut self, last: u64, mut permit: Permit, now: Instant) {
        permit.start(now);
        self.lane = Some(permit.lane());
        self.permits.push_back((last, permit));
    }

    /// Returns the lane of the last commands, unless all are answered.
    pub(crate) fn lane(&self) -> Option<Lane> {
        self.lane.filter(|_| self.unanswered > 0)
    }

    /// Returns the number of started segments that have room in a lane.
    pub(super) fn permits_in(&self, lane: Lane) -> usize {
        self.permits.iter().filter(|(_, permit)| permit.lane() == lane).count()
    }

    /// Sets [`Call::work`] of a command that is about to be answered.
    pub(crate) fn set_work(&mut self, number: u64, work: Option<Duration>) {
        self.slots[(number - self.first) as usize].call.work = work;
    }

    /// Answers a command, or defers it with the reads behind it. Calls `record` with the first reply of each command.
    pub(super) fn complete(&mut self, number: u64, answer: Answer, record: impl FnOnce(&Call, &Reply, &Origin)) {
        let bytes = match answer {
            Answer::Reply(reply) if !self.follows_deferred(number) => {
                let slot = &mut self.slots[(number - self.first) as usize];
                if !std::mem::replace(&mut slot.is_recorded, true) {
                    record(&slot.call, &reply, &self.origin);
                    slot.call.forget_words();
                }
                return self.answer(number, reply);
            }
            Answer::Reply(reply) => reply.bytes(),
            Answer::NoMemory(bytes) => bytes,
        };
        self.defer_from(number, bytes);
        self.defer(number, None);
    }

    fn answer(&mut self, number: u64, reply: Reply) {
        let slot = &mut self.slots[(number - self.first) as usize];
        debug_assert!(slot.reply.is_none(), "command {number} is answered twice");
        let bytes = reply.bytes();
        self.bytes += bytes;
        self.recent_reply_bytes += bytes;
        self.share.update(self.bytes);
        let is_unavailable = reply.is_unavailable();
        slot.reply = Some(reply);
        self.unanswered -= 1;
        if is_unavailable && let Some((_, permit)) = self.permits.iter().find(|(last, _)| number <= *last) {
            permit.fail();
        }
        self.release_permit(number);
    }

    /// Refuses the work that waits in the lane of the oldest commands.
    pub(super) fn note_stall(&self) {
        self.permits.front().into_iter().for_each(|(_, permit)| permit.fail());
    }

    fn release_permit(&mut self, number: u64) {
        if let Ok(at) = self.permits.binary_search_by_key(&number, |(last, _)| *last) {
            self.permits.remove(at);
        }
    }

    /// Sets whether the reader is starting commands, and returns whether it was.
    pub(super) fn set_reading(&mut self, is_reading: bool) -> bool {
        std::mem::replace(&mut self.is_reading, is_reading)
    }

    /// Records that another command is answered without waiting for the client, so that this event needs no flush.
    pub(super) fn expect_reply(&mut self) {
        self.is_followed = true;
    }

    /// Ends the connection: no further reply is sent, and no further command starts or resumes.
    pub(super) fn mute(&mut self) {
        self.is_muted = true;
    }

    /// Lets the connection's task sleep until there is a [`Task`], or with `is_awaited` until the next event.
    pub(super) fn sleep(&mut self, waker: &Waker, is_awaited: bool) {
        self.waker.get_or_insert_with(|| waker.clone());
        self.is_awaited |= is_awaited;
    }

    /// Returns the next work for the connection's task.
    pub(super) fn task(&mut self) -> Option<Task> {
        match &self.tracker {
            Some(tracker) if self.has_next() => Some(Task::SendTracked(tracker.clone())),
            _ => self.plan_round().map(Task::Resume),
        }
    }

    /// Returns what must be done after an event, when the replies that are due are in the outbox.
    pub(super) fn actions(&mut self) -> Actions {
        let was_deferring = self.waits_for_memory();
        let abandoned = if was_deferring { self.update_deferral() } else { Vec::new() };
        self.is_followed = false;
        // Deferred commands wait until the client has read all earlier replies.
        let must_flush = !self.is_reading && (std::mem::take(&mut self.has_unwritten) || was_deferring);
        let must_wake = std::mem::take(&mut self.is_awaited) || was_deferring || self.has_next();
        Actions {
            flush: must_flush.then_some(if self.unanswered == 0 { Flush::Now } else { Flush::Later }),
            wake: self.waker.take_if(|_| must_wake),
            disconnect: self.is_muted,
            abandoned,
        }
    }

    /// Returns whether a reply may be sent without a [`Task`].
    pub(super) fn has_due(&self) -> bool {
        self.has_next() && self.tracker.is_none()
    }

    /// Returns whether the next reply in order is available.
    fn has_next(&self) -> bool {
        self.slots.front().is_some_and(|slot| slot.reply.is_some())
    }

    /// Removes and returns the next reply in order, if it is available.
    pub(crate) fn next(&mut self) -> Option<(Reply, Option<Protocol>)> {
        self.slots.front()?.reply.as_ref()?;
        let ReplySlot { reply, protocol, .. } = self.slots.pop_front()?;
        self.first += 1;
        self.has_unwritten |= !self.is_followed;
        self.repeatable.pop_front_if(|reads| reads.numbers().end == self.first);
        let reply = reply?;
        self.bytes -= reply.bytes();
        self.share.update(self.bytes);
        Some((reply, protocol.filter(|_| !self.is_muted)))
    }

    /// Holds an invalidation for the replies in flight. Returns it if it is also sent now, because the next reply cannot
    /// have caused it.
    pub(crate) fn hold(&mut self, route: &Arc<Route>, invalidation: Invalidation) -> Option<Invalidation> {
        let Some(next) = self.slots.front() else { return Some(invalidation) };
        let due = (!next.may_write).then(|| invalidation.clone());
        self.invalidations.push(self.first + self.slots.len() as u64, route, invalidation, due.is_some());
        due
    }

    /// Records the keys of a command that is about to be answered.
    pub(crate) fn set_keys(&mut self, number: u64, keys: ReplyKeys) {
        self.slots[(number - self.first) as usize].keys = Some(Box::new(keys));
    }

    /// Returns the numbers and the keys of the replies that wait for no earlier command.
    pub(crate) fn take_ready_keys(&mut self) -> Vec<(u64, ReplyKeys)> {
        let ready = self.slots.iter_mut().take_while(|slot| slot.reply.is_some());
        (self.first..).zip(ready.map(|slot| slot.keys.take().map(|keys| *keys).unwrap_or_default())).collect()
    }

    /// Returns the number of commands whose replies are not sent yet.
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns whether all replies are sent.
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn is_muted(&self) -> bool {
        self.is_muted
    }

    /// Returns whether commands may start, as far as their [path](Pending::allows) permits.
    pub(super) fn is_open(&self) -> bool {
        !self.is_muted && !self.waits_for_memory()
    }

    /// Returns the bytes of the replies since the last call. The next replies are probably as large.
    pub(super) fn take_recent_reply_bytes(&mut self) -> usize {
        std::mem::take(&mut self.recent_reply_bytes)
    }

    /// Returns the size in bytes of the replies that wait for earlier replies.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether commands may start on a path without overtaking an unanswered one.
    pub(crate) fn allows(&self, path: Path) -> bool {
        self.unanswered == 0 || (path == self.path && path != Path::Alone)
    }
}

#[cfg(test)]
mod tests;
