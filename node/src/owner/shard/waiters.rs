//! Responds to the clients that wait for writes of a shard.

use super::lock_queue::still_locked;
use super::{Shard, Waiters};
use crate::log::{EntryId, LogEntry};
use crate::machine::{self, WriteKind};
use crate::owner::{Footprint, Turn, WriteJob};
#[cfg(debug_assertions)]
use crate::testing::faults::{self, Bug, planted};
use shkv_net::member;
use shkv_proto::codec;
use shkv_proto::message::{BatchOp, Failure, Finish};
use tokio::sync::oneshot;

/// Bytes of waiting writes from which a shard refuses further ones as busy; the same with tiny pools.
const QUEUED_BYTES_MAX: usize = 16 << 20;
const TINY_QUEUED_BYTES_MAX: usize = 256 << 10;
/// Number of waiting writes up to which a small one is queued beyond that limit. One large value fills the queue, and
/// the renewal of a lock would have to arrive just between two of them.
const SMALL_WRITES_MAX: usize = 1_024;

impl Shard {
    fn has_room_for(&self, job: &WriteJob) -> bool {
        let is_small = job.is_small();
        #[cfg(debug_assertions)]
        let is_small = is_small && !planted(Bug::SmallWritesRefused);
        let bytes_max = || member::limits().pools.select(QUEUED_BYTES_MAX, TINY_QUEUED_BYTES_MAX);
        (is_small && self.queue.len() + self.lock_queue.len() < SMALL_WRITES_MAX)
            || self.queued_bytes + self.lock_queue.bytes() <= bytes_max()
    }

    /// Checks that a write may be queued.
    pub(super) fn admit(&mut self, job: &WriteJob) -> Result<(), Failure> {
        // The others may all be waiting for a lock that this write releases, or that its transaction must use first.
        let is_awaited = || match job.kind {
            WriteKind::Finish | WriteKind::ClearRows => true,
            kind => machine::locked_ops(kind, &job.head).iter().any(|op| matches!(op, BatchOp::CheckLock { .. })),
        };
        if !self.has_room_for(job) && !is_awaited() {
            return Err(Failure::Busy { retry_after_ms: 50, text: "too many writes wait for this shard".into() });
        }
        self.check_expiries(job.kind, &job.head)
    }

    /// Queues an admitted write for the next entry, unless it must wait behind others that need its keys.
    pub(super) fn queue_in_turn(&mut self, job: WriteJob) {
        let mut finishing = None;
        if !self.lock_queue.is_empty() {
            match job.kind {
                WriteKind::Prepare if self.lock_queue.is_overtaken_by(&job.head) => return self.wait_for_locks(job),
                WriteKind::Finish => finishing = codec::decode::<Finish>(&job.head).ok(),
                _ => {}
            }
        }
        self.push(job);
        // The next transaction takes the locks in the entry that releases them, which saves it a commit.
        if let Some(Finish { txn, .. }) = finishing {
            let granted = self.lock_queue.grant(&self.replica_view.view.read().state.locks, Some(txn));
            granted.into_iter().for_each(|job| self.push(job));
        }
    }

    fn push(&mut self, job: WriteJob) {
        self.queued_bytes += job.head.len() + job.tail.len();
        self.queue.push_back(job);
    }

    /// Keeps a write that has met a lock until its turn, if it may wait.
    pub(super) fn wait_for_locks(&mut self, mut job: WriteJob) {
        self.replica_view.request_lock_resolution();
        match job.waiter.waits_until {
            0 => job.waiter.failed(&still_locked(job.kind)),
            _ => self.lock_queue.add_write(job),
        }
    }

    /// Keeps a read that has met a lock until its turn.
    pub fn await_turn(&mut self, footprint: Footprint, reader: oneshot::Sender<Result<Turn, Failure>>) {
        self.lock_queue.add_read(footprint, reader);
    }

    /// Records that a read has dropped its turn.
    pub fn end_turn(&mut self) {
        self.lock_queue.has_changed = true;
    }

    /// Lets the requests proceed whose locks were released. Their writes go first, in their original order.
    pub(super) fn grant_turns(&mut self) {
        if self.lock_queue.is_empty() || !self.lock_queue.has_changed {
            return;
        }
        // New locks would keep the shard from closing.
        if self.replica_view.is_retired() {
            return self.lock_queue.fail(&machine::moved());
        }
        let granted = self.lock_queue.grant(&self.replica_view.view.read().state.locks, None);
        // Earlier turns stay before them, and so do marks, which must directly follow the hold of their snapshot.
        let keeps_place = |job: &WriteJob| job.waiter.turn.is_some() || job.kind == WriteKind::Marks;
        let first = self.queue.iter().rposition(keeps_place).map_or(0, |last| last + 1);
        for (at, job) in (first..).zip(granted) {
            self.queued_bytes += job.head.len() + job.tail.len();
            self.queue.insert(at, job);
        }
    }

    /// Responds with `NotLeader` to the requests that are queued or wait for a lock. They have certainly not been applied.
    pub(super) fn reject_queue(&mut self) {
        if self.queue.is_empty() && self.lock_queue.is_empty() {
            return;
        }
        let failure = self.not_leader();
        self.queued_bytes = 0;
        self.queue.drain(..).for_each(|mut job| job.waiter.failed(&failure));
        self.lock_queue.fail(&failure);
    }

    /// Responds to writes whose deadline has passed. A write that was proposed may still be applied.
    pub(super) fn expire(&mut self, now: u64) {
        for pending in &mut self.in_flight {
            for waiter in pending.waiters.iter_mut().filter(|waiter| waiter.deadline <= now) {
                waiter.failed(&Failure::unknown("proposed, but not committed before the deadline"));
            }
        }
        let queued_bytes = &mut self.queued_bytes;
        self.queue.retain_mut(|job| {
            let is_waiting = job.waiter.deadline > now;
            if !is_waiting {
                *queued_bytes -= job.head.len() + job.tail.len();
                job.waiter.failed(&Failure::Busy {
                    retry_after_ms: 50,
                    text: "the write was not proposed before its deadline".into(),
                });
            }
            is_waiting
        });
        self.lock_queue.expire(now);
    }

    /// Responds to all waiters, because the replica is deleted. Writes in flight fail with an unknown outcome, all other requests with
    /// `failure`.
    pub fn close(&mut self, failure: &Failure) {
        self.replica_view.set_lease(0);
        self.replica_view.set_active_member(false);
        self.queue.drain(..).for_each(|mut job| job.waiter.failed(failure));
        self.lock_queue.fail(failure);
        self.fail_in_flight("the replica was deleted");
        self.reads.fail(failure);
        if let Some(change) = self.pending_change.take() {
            change.failed(failure);
        }
    }

    /// Returns the waiters for the writes of an entry. Any other entry in flight at or before its index, or of an earlier
    /// term, can never be committed, so its writes fail with `NotLeader`.
    pub(super) fn take_waiters(&mut self, entry: &LogEntry) -> Option<Waiters> {
        let term = entry.term;
        #[cfg(debug_assertions)]
        let term = if planted(Bug::OverwrittenEntriesAwaited) { 0 } else { term };
        while self
            .in_flight
            .front()
            .is_some_and(|pending| pending.entry.index <= entry.index || pending.entry.term < term)
        {
            let mut pending = self.in_flight.pop_front()?;
            if pending.entry == (EntryId { index: entry.index, term: entry.term }) {
                #[cfg(debug_assertions)]
                faults::served(self.replica_view.shard, self.replica.id(), pending.proposed_ms, true);
                return Some(pending.waiters);
            }
            let failure = self.not_leader();
            pending.waiters.iter_mut().for_each(|waiter| waiter.failed(&failure));
        }
        None
    }

    /// Fails all writes in flight with an unknown outcome.
    pub fn fail_in_flight(&mut self, reason: &str) {
        // A transaction's decision may be in flight, and its coordinator will not learn whether it was committed. Clearing the term
        // prevents this replica from reporting the outcomes of transactions as the leader.
        self.replica_view.set_term(0);
        self.published = None;
        for mut pending in self.in_flight.drain(..) {
            let failure = Failure::unknown(reason);
            pending.waiters.iter_mut().for_each(|waiter| waiter.failed(&failure));
        }
    }
}
