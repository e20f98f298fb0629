//! The quotas of keyspaces, as the last heartbeat has reported them. Balancers add up the sizes of a keyspace's shards.

use super::effect::Limit;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use parking_lot::RwLock;
use shkv_proto::KeyspaceId;
use shkv_proto::message::Quota;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// Only flushed rows count, so a shard is flushed once its memtable has this fraction of its keyspace's quota.
const UNFLUSHED_DIVISOR: u64 = 32;
/// The margin for writes that maintain rows is this fraction of the quota, and at least [`MARGIN_BYTES_MIN`].
const MARGIN_DIVISOR: u64 = 8;
const MARGIN_BYTES_MIN: u64 = 1 << 20;
/// Time in nanoseconds within which the writes that were admitted below a quota are flushed and reported.
const SETTLE_NS: u64 = 5_000_000_000;

/// A quota that has been reached.
#[derive(Clone, Copy, Debug)]
struct Reached {
    /// When this node has learned of it, by its clock.
    since: u64,
    /// The size from which the margin is counted. It may be far above the quota, which an operator can set to any size.
    bytes: u64,
}

/// The quotas that a node enforces.
#[derive(Debug, Default)]
pub struct Quotas {
    all: RwLock<BTreeMap<KeyspaceId, (Quota, Option<Reached>)>>,
    /// Whether rows or records have reached any quota. Spares writes the lock.
    is_any_reached: AtomicBool,
}

impl Quotas {
    /// Replaces all quotas. A balancer that has just started may lack sizes; the earlier ones then stay. `record_bytes` returns the
    /// largest size that the records of idempotency keys have in a shard of a keyspace.
    pub fn replace(&self, quotas: Vec<Quota>, now: u64, record_bytes: impl Fn(KeyspaceId) -> u64) {
        let has_many_records = quotas.iter().any(|quota| record_bytes(quota.keyspace) >= quota.bytes_max);
        let mut all = self.all.write();
        let update = |quota: Quota| {
            let (earlier, reached) = all.get(&quota.keyspace).copied().unzip();
            let quota = Quota { bytes: quota.bytes.or(earlier.and_then(|earlier| earlier.bytes)), ..quota };
            let reached = quota.bytes.filter(|_| quota.is_exceeded()).map(|bytes| match reached.flatten() {
                Some(reached) if now.saturating_sub(reached.since) >= SETTLE_NS => reached,
                Some(reached) => Reached { bytes: bytes.max(reached.bytes), ..reached },
                None => Reached { since: now, bytes },
            });
            (quota.keyspace, (quota, reached))
        };
        *all = quotas.into_iter().map(update).collect();
        let is_any_exceeded = all.values().any(|(_, reached)| reached.is_some());
        self.is_any_reached.store(is_any_exceeded || has_many_records, Ordering::Relaxed);
    }

    /// Returns the quota of a keyspace.
    pub fn of(&self, keyspace: KeyspaceId) -> Option<Quota> {
        self.all.read().get(&keyspace).map(|(quota, _)| *quota)
    }

    pub fn is_any_reached(&self) -> bool {
        self.is_any_reached.load(Ordering::Relaxed)
    }

    /// Returns the limit of a keyspace whose rows have reached its quota.
    pub fn limit(&self, keyspace: KeyspaceId) -> Option<Limit> {
        let (quota, reached) = *self.all.read().get(&keyspace)?;
        let margin = MARGIN_BYTES_MIN.max(quota.bytes_max / MARGIN_DIVISOR);
        let has_margin = quota.bytes? < reached?.bytes.saturating_add(margin);
        #[cfg(debug_assertions)]
        let has_margin = has_margin || planted(Bug::MarginUnbounded);
        Some(Limit { refusal: quota.refusal(), has_margin })
    }

    /// Returns whether a shard should be flushed, so that its new rows or its deletes count towards its quota.
    pub fn needs_flush(&self, keyspace: KeyspaceId, memtable_bytes: impl FnOnce() -> usize) -> bool {
        self.of(keyspace).is_some_and(|quota| {
            let bytes = memtable_bytes() as u64;
            bytes > 0 && (quota.is_exceeded() || bytes >= quota.bytes_max / UNFLUSHED_DIVISOR)
        })
    }
}
