//! The quotas of keyspaces, as the last heartbeat has reported them. Balancers add up the sizes of a keyspace's shards.

use parking_lot::RwLock;
use shkv_proto::KeyspaceId;
use shkv_proto::message::{Failure, Quota};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// Only flushed rows count, so a shard is flushed once its memtable has this fraction of its keyspace's quota.
const UNFLUSHED_DIVISOR: u64 = 32;

/// The quotas that a node enforces.
#[derive(Debug, Default)]
pub struct Quotas {
    all: RwLock<BTreeMap<KeyspaceId, Quota>>,
    /// Whether any quota is exceeded. Spares writes the lock.
    is_any_exceeded: AtomicBool,
}

impl Quotas {
    /// Replaces all quotas. A balancer that has just started may lack sizes; the earlier ones then stay.
    pub fn replace(&self, quotas: Vec<Quota>) {
        let mut all = self.all.write();
        let earlier_bytes = |quota: &Quota| all.get(&quota.keyspace).and_then(|earlier| earlier.bytes);
        let complete = |quota: Quota| (quota.keyspace, Quota { bytes: quota.bytes.or(earlier_bytes(&quota)), ..quota });
        *all = quotas.into_iter().map(complete).collect();
        self.is_any_exceeded.store(all.values().any(Quota::is_exceeded), Ordering::Relaxed);
    }

    /// Returns the quota of a keyspace.
    pub fn of(&self, keyspace: KeyspaceId) -> Option<Quota> {
        self.all.read().get(&keyspace).copied()
    }

    /// Returns the refusal of puts, if the keyspace has reached its quota.
    pub fn refusal(&self, keyspace: KeyspaceId) -> Option<Failure> {
        if !self.is_any_exceeded.load(Ordering::Relaxed) {
            return None;
        }
        self.of(keyspace).filter(Quota::is_exceeded).map(|quota| quota.refusal())
    }

    /// Returns whether a shard should be flushed, so that its new rows or its deletes count towards its quota.
    pub fn needs_flush(&self, keyspace: KeyspaceId, memtable_bytes: impl FnOnce() -> usize) -> bool {
        self.of(keyspace).is_some_and(|quota| {
            let bytes = memtable_bytes() as u64;
            bytes > 0 && (quota.is_exceeded() || bytes >= quota.bytes_max / UNFLUSHED_DIVISOR)
        })
    }
}
