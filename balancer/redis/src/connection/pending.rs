//! The pending commands of one connection. Replies are sent in the order of the commands, and commands take effect in that order. Pure.

pub(super) mod deferral;

use crate::monitoring::{Call, Origin, Recorder};
use crate::resp::reply::{Protocol, Reply};
use crate::tracking::{HeldInvalidations, Invalidation, ReplyKeys, Route, Tracker};
use deferral::{Deferral, StartedReads};
use shkv_net::flow_control::{Lane, Permit};
use shkv_net::response_budget::Share;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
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
/// Invariant: the first slot has no reply, except while the caller or the sender drains replies by [`Pending::next`].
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
    /// Bytes of the replies since the last admission. The next replies are probably as large.
    pub(crate) recent_reply_bytes: usize,
    /// Counts `bytes` towards the unread responses of the process.
    share: Share,
    /// Upper bound on the bytes of messages in the outbox. Replies have their own limits.
    pub(crate) pushed_bytes: usize,
    pub(crate) invalidations: HeldInvalidations,
    /// Set while tracking is on. A task then sends the replies, because they wait for invalidations.
    pub(crate) tracker: Option<Weak<Tracker>>,
    /// Whether that task runs.
    pub(crate) has_sender: bool,
    /// Whether the reader is still starting commands. Until it has finished, replies are buffered, so that they are sent in one write.
    pub(crate) is_reading: bool,
    /// Whether the outbox has replies whose writer was not woken yet.
    pub(super) has_unwritten: bool,
    /// Whether the reader waits for a command to complete.
    pub(crate) has_waiter: bool,
    /// Whether no further reply is sent, and no further command starts, because the connection is being closed.
    pub(crate) is_muted: bool,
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
        if let Some(slot) = self.slots.get_mut((number - self.first) as usize) {
            slot.call.work = work;
        }
    }

    /// Records a command that is about to be answered. Does nothing if it was recorded before.
    pub(crate) fn record(&mut self, number: u64, reply: &Reply, recorder: &mut Recorder<'_>) {
        if let Some(slot) = self.slots.get_mut((number - self.first) as usize).filter(|slot| !slot.is_recorded) {
            slot.is_recorded = true;
            recorder.record(&slot.call, reply, &self.origin);
            slot.call.forget_words();
        }
    }

    /// Sets the reply of a command. Does nothing if it already has one.
    pub(crate) fn answer(&mut self, number: u64, reply: Reply) {
        let Some(slot) = self.slots.get_mut((number - self.first) as usize).filter(|slot| slot.reply.is_none()) else {
            return;
        };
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

    /// Returns whether the next reply in order is available.
    pub(crate) fn has_next(&self) -> bool {
        self.slots.front().is_some_and(|slot| slot.reply.is_some())
    }

    /// Removes and returns the next reply in order, if it is available.
    pub(crate) fn next(&mut self) -> Option<(Reply, Option<Protocol>)> {
        self.slots.front()?.reply.as_ref()?;
        let ReplySlot { reply, protocol, .. } = self.slots.pop_front()?;
        self.first += 1;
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
        if let Some(slot) = self.slots.get_mut((number - self.first) as usize) {
            slot.keys = Some(Box::new(keys));
        }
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

    /// Returns the number of commands without a reply.
    pub(crate) fn unanswered(&self) -> usize {
        self.unanswered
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
#[expect(clippy::disallowed_methods, reason = "reads the clock: for any instant")]
mod tests {
    use super::*;

    #[test]
    fn replies_are_sent_in_command_order() {
        let mut pending = Pending::default();
        let numbers: Vec<u64> = (0..3)
            .map(|_| pending.begin([Call::default()], Some(Path::Queued), Some(Protocol::Resp2), Instant::now()))
            .collect();
        pending.answer(numbers[1], Reply::text("abc"));
        pending.answer(numbers[1], Reply::Null);
        assert_eq!((pending.next(), pending.bytes(), pending.unanswered()), (None, 3, 2));
        pending.answer(numbers[0], Reply::Int(1));
        assert_eq!(pending.next(), Some((Reply::Int(1), Some(Protocol::Resp2))));
        assert_eq!(pending.next(), Some((Reply::text("abc"), Some(Protocol::Resp2))));
        assert_eq!((pending.next(), pending.bytes()), (None, 0));
        let last = pending.begin([Call::default()], None, Some(Protocol::Resp3), Instant::now());
        pending.answer(numbers[2], Reply::Int(3));
        pending.answer(last, Reply::Null);
        assert_eq!(pending.next(), Some((Reply::Int(3), Some(Protocol::Resp2))));
        assert_eq!(pending.next(), Some((Reply::Null, Some(Protocol::Resp3))));
        assert_eq!(pending.unanswered(), 0);
    }

    #[test]
    fn commands_on_different_paths_wait_for_each_other() {
        let paths = [Path::Read, Path::Queued, Path::Alone];
        for (path, allowed) in paths.into_iter().zip([[true, false, false], [false, true, false], [false; 3]]) {
            let mut pending = Pending::default();
            let number = pending.begin([Call::default()], Some(path), Some(Protocol::Resp2), Instant::now());
            assert_eq!(paths.map(|next| pending.allows(next)), allowed);
            pending.answer(number, Reply::OK);
            assert_eq!(paths.map(|next| pending.allows(next)), [true; 3]);
        }
    }
}
