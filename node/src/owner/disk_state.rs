//! The state of an owner and its shards for the [disk budget](super::disk_budget).

use crate::disk::space::{DiskSpace, FlushStall};
use crate::rows::flusher::LogHold;
use shkv_proto::{ShardId, etcd};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The stalled shards of an owner.
#[derive(Default)]
pub(super) struct Stalls {
    pub(super) shards: BTreeSet<u32>,
    /// Bytes of their memtables.
    pub(super) bytes: usize,
    /// Whether one of them is an etcd keyspace.
    pub(super) has_events: bool,
    /// Whether the last flush was tried beside a [margin](crate::disk::margin), which the stall releases. Until the next
    /// one, deletes would only make the memtables outgrow that space, too.
    pub(super) awaits_margin: bool,
    pub(super) report: Option<FlushStall>,
}

impl Stalls {
    pub(super) fn exist(&self) -> bool {
        !self.shards.is_empty()
    }

    pub(super) fn set(&mut self, shard: u32, is_stalled: bool) {
        if is_stalled {
            self.shards.insert(shard)
        } else {
            self.shards.remove(&shard)
        };
    }

    /// Returns the budget of a shard, given its owner's budget. Every remedy for a full disk may need the system shard.
    pub(super) fn budget_of(&self, shard: u32, budget_bytes: isize, space: &DiskSpace) -> isize {
        match self.shards.contains(&shard) {
            _ if shard == ShardId::SYSTEM.0 => isize::MAX,
            true if space.is_freeing() => isize::MIN, // its log would take the space of that work
            true if self.awaits_margin => isize::MIN,
            true => isize::MAX,
            false => budget_bytes,
        }
    }

    /// Returns the memory that rows may use beyond their usual limits. One etcd delete copies all its values into events.
    /// If the disk has no space for them, only the entries of a compaction free that memory.
    pub(super) fn events_bytes_max(&self) -> usize {
        if self.has_events { 2 * etcd::KEYS_BYTES_MAX as usize } else { 0 }
    }
}

/// The position of entries that a leader sends.
#[derive(Clone, Copy, Debug)]
pub(super) struct SentEntries {
    pub(super) shard: u32,
    pub(super) last_index: u64,
    pub(super) commit: u64,
}

/// The leader's commit index when a follower first refused entries beyond it, and the time of that.
#[derive(Clone, Copy, Debug)]
pub struct RefusedEntries {
    pub(super) commit: u64,
    pub(super) since: u64,
}

/// The log that a leader on a low disk keeps for its slowest follower.
#[derive(Default)]
pub struct FollowerLog {
    /// The last entry that all followers have, and when they last made progress or lacked nothing.
    pub(super) index: u64,
    pub(super) progressed_at: u64,
    pub(super) hold: Option<Arc<LogHold>>,
}
