//! Log entries that must be kept although they are flushed. All owners share the log, so each flush respects all holds.

use parking_lot::Mutex;
use shkv_proto::ShardId;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// Keeps the entries of a shard after an index in the log, until it is dropped.
pub struct LogHold {
    shard: ShardId,
    index: u64,
}

#[derive(Clone, Default)]
pub(super) struct LogHolds(Arc<Mutex<Vec<Weak<LogHold>>>>);

impl LogHolds {
    pub(super) fn add(&self, shard: ShardId, index: u64) -> Arc<LogHold> {
        let hold = Arc::new(LogHold { shard, index });
        let mut holds = self.0.lock();
        holds.retain(|it| it.strong_count() > 0);
        holds.push(Arc::downgrade(&hold));
        hold
    }

    /// Returns the lowest held index of each shard that has one.
    pub(super) fn lowest(&self) -> BTreeMap<u32, u64> {
        let mut lowest = BTreeMap::new();
        for hold in self.0.lock().iter().filter_map(Weak::upgrade) {
            lowest.entry(hold.shard.0).and_modify(|index| *index = hold.index.min(*index)).or_insert(hold.index);
        }
        lowest
    }
}
