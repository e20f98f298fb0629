//! Frees disk space while an owner is idle: flushes its rows, and removes the log that no follower needs.

use super::Owner;
use super::tick_state::IdleState;
use crate::rows::flusher::Job;
use crate::testing::idle_times::idle_time;
use std::time::Duration;

/// Interval between two checks while the owner is idle.
const CHECK_EVERY: Duration = Duration::from_secs(15);
/// A log of up to this many segments is not trimmed.
const SEGMENTS_KEPT: u64 = 2;

impl Owner {
    /// Flushes the shards whose writes or deletes have stopped. If the log is long, flushes all shards and trims it.
    pub(super) fn free_space_if_idle(&mut self, now: u64) {
        if !self.memory.is_idle() {
            self.idle = IdleState { since: now, ..IdleState::default() };
        }
        if now.saturating_sub(self.idle.since) < idle_time(CHECK_EVERY).as_nanos() as u64 || self.flushing {
            return;
        }
        let log_bytes = self.shared.log.log().bytes();
        let is_log_long = log_bytes > SEGMENTS_KEPT * self.shared.tuning.log_segment_bytes;
        let before = std::mem::replace(&mut self.idle, IdleState { since: now, log_bytes, ..IdleState::default() });
        if self.shared.space.is_full() {
            return; // it flushes what fits, and retains no log
        }
        for (number, shard) in self.shards.iter().filter(|(_, shard)| shard.unflushed_since.is_some()) {
            let view = shard.replica_view.view.read();
            let tombstones = view.active.len() - view.active.live();
            // Deletes and overwrites free space only on disk.
            let has_stopped = |(revision, earlier): &(u64, usize)| {
                view.base.len() > 0 && (*revision == view.revision || (tombstones > 0 && *earlier == tombstones))
            };
            if (is_log_long && log_bytes != before.log_bytes) || before.unflushed.get(&number).is_some_and(has_stopped)
            {
                self.flush_wanted.insert(number);
            } else if view.active.len() > 0 {
                self.idle.unflushed.insert(number, (view.revision, tombstones));
            }
        }
        if !self.flush_wanted.is_empty() {
            self.flush(); // precedes the next job
        }
        if is_log_long {
            let needed = self.shards.iter().map(|(number, shard)| (number, shard.replica.needed_by_followers()));
            self.shared.flusher.submit(Job::TrimLog(needed.collect()));
        }
    }
}
