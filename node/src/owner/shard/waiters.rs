//! Responds to the clients that wait for writes of a shard.

use super::{LockedWrite, QUEUED_BYTES_MAX, Shard, Waiters};
use crate::log::{EntryId, LogEntry};
use crate::machine::{self, Locked};
use crate::owner::{Waiter, WriteJob};
#[cfg(debug_assertions)]
use crate::testing::faults;
use shkv_proto::message::Failure;

/// Text of the failure if a lock was not released before the deadline.
const LOCKED_TEXT: &str = "a transaction kept a key locked until the deadline";

impl Shard {
    /// Checks that a write may be queued. No new shared locks are taken while a write waits for such locks: they could overlap forever.
    pub(super) fn admit(&mut self, job: &WriteJob) -> Result<(), Failure> {
        // The queued writes may all be waiting for the lock that this one releases.
        let releases = matches!(job.kind, machine::WriteKind::Finish | machine::WriteKind::ClearRows);
        if self.queued_bytes > QUEUED_BYTES_MAX && !releases {
            return Err(Failure::Busy { retry_after_ms: 50, text: "too many writes wait for this shard".into() });
        }
        if job.kind == machine::WriteKind::Prepare
            && self.locked_writes.iter().any(|locked_write| locked_write.waits_for_readers)
            && machine::takes_shared_locks(job.kind, &job.head)
        {
            return Err(Failure::aborted("a write waits for the shared locks of other transactions"));
        }
        self.check_expiries(job.kind, &job.head)?;
        self.lock_watch.admit(&self.replica_view, job.kind, &job.head)
    }

    /// Responds with `NotLeader` to the writes that are queued or wait for a lock. They have certainly not been applied.
    pub(super) fn reject_queue(&mut self) {
        if self.queue.is_empty() && self.locked_writes.is_empty() {
            return;
        }
        let failure = self.not_leader();
        self.queued_bytes = 0;
        for mut job in self.queue.drain(..).chain(self.locked_writes.drain(..).map(|locked_write| locked_write.job)) {
            job.waiter.failed(&failure);
        }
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
        self.locked_writes.retain_mut(|LockedWrite { job, .. }| {
            let is_waiting = job.waiter.deadline > now;
            if !is_waiting {
                *queued_bytes -= job.head.len() + job.tail.len();
                job.waiter.failed(&Failure::Busy { retry_after_ms: 50, text: LOCKED_TEXT.into() });
            }
            is_waiting
        });
    }

    /// Keeps a write that was blocked by a lock until the lock is released. Drops it if no caller waits for the response.
    pub(super) fn wait_for_lock(&mut self, locked: Locked, waiter: Waiter) {
        let Locked { by, waits_for_readers, kind, head, tail } = locked;
        if waiter.caller.is_some() {
            self.replica_view.request_lock_resolution();
            self.queued_bytes += head.len() + tail.len();
            self.locked_writes.push(LockedWrite { by, waits_for_readers, job: WriteJob { kind, head, tail, waiter } });
        }
    }

    /// Moves writes whose lock was released to the front of the queue, in their original order.
    pub(super) fn requeue_unlocked(&mut self) {
        if self.locked_writes.is_empty() {
            return;
        }
        let view = self.replica_view.view.read();
        let locks = &view.state.locks;
        let must_wait =
            |write: &LockedWrite| locks.is_held_by(&write.by) || (write.waits_for_readers && locks.has_shared());
        let (locked, unlocked) = self.locked_writes.drain(..).partition(must_wait);
        self.locked_writes = locked;
        let unlocked: Vec<LockedWrite> = unlocked;
        for locked_write in unlocked.into_iter().rev() {
            self.queue.push_front(locked_write.job);
        }
    }

    /// Responds to all waiters, because the replica is deleted. Writes in flight fail with an unknown outcome, all other requests with
    /// `failure`.
    pub fn close(&mut self, failure: &Failure) {
        self.replica_view.set_lease(0);
        self.replica_view.set_active_member(false);
        for mut job in self.queue.drain(..).chain(self.locked_writes.drain(..).map(|locked_write| locked_write.job)) {
            job.waiter.failed(failure);
        }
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
        let term = if faults::planted(faults::Bug::OverwrittenEntriesAwaited) { 0 } else { term };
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
