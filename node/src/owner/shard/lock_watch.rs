//! Keeps the locks of transactions from delaying other requests for long.

use crate::machine::WriteKind;
use crate::replica_view::ReplicaView;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_net::distance::PeerTime;
use shkv_proto::codec;
use shkv_proto::message::{Failure, Prepare, TxnId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Age of a lock at which its transaction is resolved.
const LOCK_AGE_MAX: PeerTime = PeerTime::new(Duration::from_millis(1_000), 8);
/// Age of a lock at which its transaction is resolved if a request waits for a lock.
const LOCK_AGE_WAITED_FOR: PeerTime = PeerTime::new(Duration::from_millis(200), 4);
/// Interval in nanoseconds between attempts to resolve a transaction.
const RESOLVE_INTERVAL: u64 = 500_000_000;
/// Time for which locks count as awaited after a request has waited for one.
const AWAITED_TIME: PeerTime = PeerTime::new(Duration::from_millis(1_000), 8);

/// What a leader knows about the locks of its shard.
#[derive(Debug, Default)]
pub(super) struct LockWatch {
    locks: BTreeMap<TxnId, WatchedLock>,
    /// Whether a transaction was aborted since the last round. It does not wait for a lock; its client retries.
    pub(super) has_aborted: bool,
    /// Until when locks count as awaited; `None` once that time has passed.
    awaited_until: Option<u64>,
}

/// A transaction that holds locks.
#[derive(Clone, Copy, Debug)]
struct WatchedLock {
    /// When its locks were first seen.
    since: u64,
    /// When its resolution was last requested; 0 if never.
    requested_at: u64,
}

impl LockWatch {
    /// Records that the replica has no locks, or does not lead.
    pub(super) fn clear(&mut self, now: u64) {
        self.locks.clear();
        self.awaited_until.take_if(|until| *until <= now);
    }

    /// Calls `resolve` for the transactions that have held locks for too long.
    pub(super) fn watch(
        &mut self,
        replica_view: &ReplicaView,
        has_waiting_writes: bool,
        now: u64,
        mut resolve: impl FnMut(TxnId),
    ) {
        let is_awaited = replica_view.take_lock_resolution_request() || has_waiting_writes;
        self.awaited_until = if is_awaited {
            Some(now + AWAITED_TIME.get_ns())
        } else {
            self.awaited_until.filter(|until| now < *until)
        };
        let age_max = if std::mem::take(&mut self.has_aborted) || is_awaited {
            LOCK_AGE_WAITED_FOR.get_ns()
        } else {
            LOCK_AGE_MAX.get_ns()
        };
        let view = replica_view.view.read();
        self.locks.retain(|txn, _| view.state.locks.is_held_by(txn));
        for txn in view.state.locks.holders() {
            let lock = self.locks.entry(*txn).or_insert(WatchedLock { since: now, requested_at: 0 });
            // The lock of a range has no coordinator that could report progress. It is aborted when it is resolved.
            let held = view.state.locks.hold_ms(txn).map_or(age_max, |hold_ms| u64::from(hold_ms) * 1_000_000);
            if now - lock.since >= held && now - lock.requested_at >= RESOLVE_INTERVAL.min(age_max) {
                lock.requested_at = now;
                resolve(*txn);
            }
        }
    }

    /// While locks are awaited, aborts a transaction whose rows are still locked. Otherwise it could take the locks in the entry that
    /// releases them, and the waiting requests would never find the rows free.
    pub(super) fn admit(&mut self, replica_view: &ReplicaView, kind: WriteKind, head: &[u8]) -> Result<(), Failure> {
        #[cfg(debug_assertions)]
        if planted(Bug::LocksTakenOver) {
            return Ok(());
        }
        if kind == WriteKind::Prepare
            && self.awaited_until.is_some()
            && let Ok(Prepare { ops, .. }) = codec::decode_borrowed::<Prepare<'_>>(head)
            && !ops.iter().all(|op| op.is_shared_read() || op.is_barrier())
            && replica_view.view.read().state.locks.blocker(&ops).is_some()
        {
            self.has_aborted = true;
            return Err(Failure::locked());
        }
        Ok(())
    }
}
