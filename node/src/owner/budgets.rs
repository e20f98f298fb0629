//! How the owners share the budgets of their node.
//!
//! The change buffer is not divided: all owners advance one position in it. Each owner flushes on its own, so the budgets
//! for memtables and the log are divided, but only among the owners that have shards.

use crate::rows::history::HistoryBudget;
use shkv_proto::ShardId;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of parts in a whole budget.
const PARTS: u64 = 1 << 20;
/// A share loses at most 1/`SHRINK_DIVISOR` in a tick, so that flushes free the memory before writes must wait for it.
const SHRINK_DIVISOR: u64 = 64;

/// A fraction of a budget; never 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Share(u64);

impl Share {
    /// Returns this fraction of a node's bytes.
    #[must_use]
    pub fn of(self, node_bytes: u64) -> u64 {
        (u128::from(node_bytes) * u128::from(self.0) / u128::from(PARTS)) as u64
    }

    /// Returns the share for the next tick.
    #[must_use]
    pub fn towards(self, target: Self) -> Self {
        Self(target.0.max(self.0 - self.0 / SHRINK_DIVISOR))
    }
}

/// The state that the owners of a node share.
///
/// # Invariants
/// * The shares of the owners with shards add up to at most 1, and none is less than an equal share.
#[derive(Debug)]
pub struct Budgets {
    shares: Box<[AtomicU64]>,
    /// Bytes that all owners have written to the change buffer.
    changes_written: AtomicU64,
    changes_bytes_max: u64,
}

impl Budgets {
    /// Creates equal shares.
    #[must_use]
    pub fn new(owners: usize, changes_bytes_max: u64) -> Self {
        let shares = (0..owners).map(|_| AtomicU64::new(PARTS / owners as u64)).collect();
        Self { shares, changes_written: AtomicU64::new(0), changes_bytes_max }
    }

    /// Computes the shares from all shards of the node, each with its owner.
    pub fn divide(&self, shards: impl Iterator<Item = (ShardId, usize)>) {
        let mut has_data = vec![false; self.shares.len()];
        let mut system_owner = None;
        for (shard, owner) in shards {
            if shard == ShardId::SYSTEM {
                system_owner = Some(owner);
            } else {
                has_data[owner] = true;
            }
        }
        // The system shard has few writes, so it earns its owner no more than an equal share.
        let equal = PARTS / self.shares.len() as u64;
        let reserved = if system_owner.is_some_and(|owner| !has_data[owner]) { equal } else { 0 };
        let data_owners = has_data.iter().filter(|has_data| **has_data).count() as u64;
        for (share, has_data) in self.shares.iter().zip(has_data) {
            share.store(if has_data { (PARTS - reserved) / data_owners } else { equal }, Ordering::Relaxed);
        }
    }

    /// Returns an owner's share of the budgets for memtables and the log.
    #[must_use]
    pub fn share(&self, owner: usize) -> Share {
        Share(self.shares[owner].load(Ordering::Relaxed))
    }

    /// Returns the current state of the change buffer.
    #[must_use]
    pub fn changes(&self) -> HistoryBudget {
        HistoryBudget { written: self.changes_written.load(Ordering::Relaxed), bytes_max: self.changes_bytes_max }
    }

    /// Counts the bytes that a round has written to the change buffer.
    pub fn add_changes(&self, bytes: u64) {
        if bytes > 0 {
            self.changes_written.fetch_add(bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares_of_64(shards: &[u32]) -> Vec<u64> {
        let budgets = Budgets::new(8, 0);
        budgets.divide(shards.iter().map(|shard| (ShardId(*shard), *shard as usize % 8)));
        shards.iter().map(|shard| budgets.share(*shard as usize % 8).of(64)).collect()
    }

    #[test]
    fn owners_without_shards_take_no_share() {
        assert_eq!(shares_of_64(&[1]), [64]);
        assert_eq!(shares_of_64(&[0, 1]), [8, 56]);
        assert_eq!(shares_of_64(&[0, 1, 8]), [32; 3], "two shards have one owner");
        assert_eq!(shares_of_64(&[0, 1, 2, 3, 4, 5, 6, 7, 8]), [8; 9]);
    }

    #[test]
    fn share_grows_at_once_and_shrinks_gradually() {
        let whole = Share(PARTS);
        let half = Share(PARTS / 2);
        assert_eq!(half.towards(whole), whole);
        assert_eq!(whole.towards(half).of(64), 63);
        assert_eq!((0..50).fold(whole, |share, _| share.towards(half)), half);
    }
}
