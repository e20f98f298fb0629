//! Keeps the locks of transactions from delaying other requests for long.

use crate::replica_view::ReplicaView;
use shkv_net::distance::PeerTime;
use shkv_proto::message::TxnId;
use std::collections::BTreeMap;
use std::time::Duration;

/// Age of a lock at which its transaction is resolved.
const LOCK_AGE_MAX: PeerTime = PeerTime::new(Duration::from_millis(1_000), 8);
/// Age of a lock at which its transaction is resolved if a request waits for a lock.
const LOCK_AGE_WAITED_FOR: PeerTime = PeerTime::new(Duration::from_millis(200), 4);
/// Interval in nanoseconds between attempts to resolve a transaction.
const RESOLVE_INTERVAL: u64 = 500_000_000;

/// What a leader knows about the locks of its shard.
#[derive(Debug, Default)]
pub(super) struct LockWatch {
    locks: BTreeMap<TxnId, WatchedLock>,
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
    pub(super) fn clear(&mut self) {
        self.locks.clear();
    }

    /// Calls `resolve` for the transactions that have held locks for too long.
    pub(super) fn watch(
        &mut self,
        replica_view: &ReplicaView,
        has_waiters: bool,
        now: u64,
        mut resolve: impl FnMut(TxnId),
    ) {
        let is_awaited = replica_view.take_lock_resolution_request() || has_waiters;
        let age_max = if is_awaited { LOCK_AGE_WAITED_FOR.get_ns() } else { LOCK_AGE_MAX.get_ns() };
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
}
