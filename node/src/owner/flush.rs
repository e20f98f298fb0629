//! Flushes rows from memory to redb: a few shards at a time, starting with those whose rows have waited longest.
//!
//! Each shard thus accumulates rows until all other shards were flushed. More of its rows then share a page of redb, so fewer pages are
//! written. The cost is that nearly all of the memory for rows is in use at any time.

use super::{Owner, Shard};
use crate::disk::space::Reservation;
use crate::rows::flusher::{FlushEffects, Job};
use crate::rows::history::HistoryBudget;
use crate::rows::store::{FlushedRows, ReplicaMeta, ShardFlush};
use shkv_proto::ShardId;
use shkv_proto::message::NEVER;
use std::sync::Arc;
use std::time::Duration;

/// A flush takes shards until their rows use 1/`FLUSH_DIVISOR` of the memory for rows.
const FLUSH_DIVISOR: usize = 16;
/// Unused memory for rows is lent to the block cache in units of 1/`CACHE_SHARES` of the memory for rows.
const CACHE_SHARES: usize = 8;
/// An owner is idle if the entries that it has applied within `IDLE.0` amount to at most 1/`IDLE.1` of the memory for rows. Only idle
/// owners increase the memory that they lend to the block cache.
const IDLE: (Duration, usize) = (Duration::from_secs(5), 256);

/// 1/`FREE_FOR_RESHARD` of the memory for rows is kept free during a reshard, because the copied rows arrive in large pages.
const FREE_FOR_RESHARD: usize = 4;
/// During a reshard, rows may use this multiple of the usual memory before writes have to wait: flushes take longer, because copying rows
/// also uses the disk.
const RESHARD_MEMORY_FACTOR: usize = 2;

/// Bytes of a shard's entries in flight from which no other follows. It is at most this fraction of the memtables.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
const IN_FLIGHT_TABLE_DIVISOR: usize = 8;
/// Bytes that a throttled shard proposes at once, however little memory is released.
const THROTTLED_BYTES_MIN: usize = 64 << 10;

/// Interval of flushes while the disk is full: deleted rows free their space only after a flush.
const FULL_DISK_FLUSH_EVERY: Duration = Duration::from_secs(1);

/// How an owner's memory for rows is used.
#[derive(Default)]
pub(super) struct MemoryState {
    /// Start of the current interval for detecting idleness, and the owner's `applied_bytes` at that time.
    since: (u64, u64),
    is_idle: bool,
    /// Whether to flush all rows in memory, so that the memory can be lent to the block cache.
    flush_for_cache: bool,
    /// Bytes that are lent to the block cache.
    lent_bytes: usize,
    /// Whether a flush should free space on a full disk, and when that was last requested.
    free_disk_space: (bool, u64),
    /// Whether a shard is a reshard target.
    has_reshard_targets: bool,
    /// Whether little memory is left for more rows.
    is_memory_low: bool,
}

impl MemoryState {
    /// Returns whether the owner has had almost no writes for a few seconds.
    pub(super) fn is_idle(&self) -> bool {
        self.is_idle
    }
}

impl Owner {
    /// Returns this owner's share of the memory for memtables, in bytes.
    pub(super) fn table_bytes_max(&self) -> usize {
        self.share.of(self.shared.tuning.table_bytes as u64) as usize
    }

    /// Returns whether more rows may be added to memory.
    pub(super) fn has_memory(&self) -> bool {
        let bytes_max = if self.flushing { self.throttle.bytes_max() } else { self.table_bytes_max() };
        // On a full disk only deletes are accepted. They need memory, because they free space only after a flush.
        let extra = if self.shared.space.is_full() { self.table_bytes_max() / 2 } else { 0 };
        self.active_bytes <= bytes_max + extra + self.stalls.events_bytes_max()
            || (self.flushing && self.throttle.own_share_bytes() > 0)
    }

    /// Returns the bytes that a shard may have in flight. If it proposed its whole queue whenever the throttle has
    /// released a little, it would then finish no write for seconds, like a shard that has failed.
    pub(super) fn in_flight_bytes_max(&self) -> usize {
        let bytes_max = IN_FLIGHT_BYTES_MAX.min(self.table_bytes_max() / IN_FLIGHT_TABLE_DIVISOR);
        if !self.flushing {
            return bytes_max;
        }
        let released = self.throttle.bytes_max().saturating_sub(self.active_bytes).max(self.throttle.own_share_bytes());
        bytes_max.min(released.max(THROTTLED_BYTES_MIN))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.active_bytes + self.sealed_bytes
    }

    /// Lends unused memory to the block cache. While the owner is idle, its rows are flushed if they use more than half of the memory for
    /// rows, or if they use more than 1/`CACHE_SHARES` of it and the cache needs more memory. The cache also has a separate budget: with
    /// one budget for rows and cache, a burst of writes could evict the whole cache, or find no free memory.
    pub(super) fn share_memory(&mut self, now: u64) {
        let budget_bytes = self.table_bytes_max();
        let part = (budget_bytes / CACHE_SHARES).max(1);
        // After a reshard, the additional memory stays available until enough of the copied rows are flushed.
        self.memory.has_reshard_targets =
            self.shards.iter().any(|(_, shard)| shard.replica_view.view.read().state.reshard_target.is_some())
                || (self.memory.has_reshard_targets
                    && self.active_bytes > budget_bytes - budget_bytes / FREE_FOR_RESHARD / 2);
        let (memory_bytes, memory) = (self.memory_bytes(), &mut self.memory);
        let is_written = (self.applied_bytes - memory.since.1) as usize > budget_bytes / IDLE.1;
        if is_written || now.saturating_sub(memory.since.0) >= IDLE.0.as_nanos() as u64 {
            memory.is_idle = !is_written;
            memory.since = (now, self.applied_bytes);
        }
        let is_due = now.saturating_sub(memory.free_disk_space.1) >= FULL_DISK_FLUSH_EVERY.as_nanos() as u64;
        if is_due && self.shared.space.is_full() {
            memory.free_disk_space = (true, now);
        }
        let is_wanted =
            memory_bytes > budget_bytes / 2 || (memory_bytes > part && self.shared.cache.needs_more_memory());
        memory.flush_for_cache = memory.is_idle && (memory.flush_for_cache || is_wanted);
        let spare = budget_bytes.saturating_sub(memory_bytes) / part * part;
        let lent_bytes = if memory.is_idle { spare } else { spare.min(memory.lent_bytes) };
        self.lend_to_cache(lent_bytes);
    }

    /// Sets the bytes that are lent to the block cache.
    pub(super) fn lend_to_cache(&mut self, lent_bytes: usize) {
        if lent_bytes != self.memory.lent_bytes {
            self.shared.cache.grow_by(lent_bytes as isize - self.memory.lent_bytes as isize);
            self.memory.lent_bytes = lent_bytes;
        }
    }

    /// Returns the bytes of rows from which a flush takes no further shard.
    fn flush_unit_bytes(&self) -> usize {
        self.table_bytes_max() / FLUSH_DIVISOR
    }

    /// Returns the multiple of the usual memory that rows may use now.
    pub(super) fn memory_factor(&self) -> usize {
        if self.memory.has_reshard_targets { RESHARD_MEMORY_FACTOR } else { 1 }
    }

    /// Pauses copying rows for reshards while rows arrive faster than they are flushed. Otherwise the copied rows would use the memory
    /// that a flush frees, and writes of clients would have to wait.
    pub(super) fn update_memory_low(&mut self) {
        let budget_bytes = self.table_bytes_max();
        let free_bytes = self.throttle.bytes_max().min(budget_bytes);
        let is_memory_low = self.flushing && self.active_bytes + budget_bytes / FREE_FOR_RESHARD / 2 > free_bytes;
        if is_memory_low != self.memory.is_memory_low {
            self.memory.is_memory_low = is_memory_low;
            self.shared.reshard_targets.set_memory_low(is_memory_low);
        }
    }

    /// Starts a flush if one is due: because memory is nearly full, because the log has grown too long since a shard's last flush,
    /// because the block cache can use the memory, or because the disk is full.
    pub(super) fn flush_if_due(&mut self) {
        if self.flushing {
            return;
        }
        let log_bytes_max = self.share.of(self.shared.tuning.log_retain_bytes);
        let age_max = log_bytes_max / 16 * self.throttle.part(self.shared.identity.id().0);
        let free_disk_space = std::mem::take(&mut self.memory.free_disk_space.0);
        let age_max = age_max.min(self.unflushed_log_bytes_max());
        let is_due = match self.longest_unflushed() {
            Some((_, since)) => {
                let budget_bytes = self.table_bytes_max();
                let free = if self.memory.has_reshard_targets { budget_bytes / FREE_FOR_RESHARD } else { 0 };
                let is_full = self.active_bytes + self.next_flush_bytes(budget_bytes).max(free) >= budget_bytes;
                let is_due = is_full || self.memory.flush_for_cache || self.applied_bytes - since >= age_max;
                // Rows for which the disk has no space would make a flush of the other shards due in each round.
                free_disk_space || self.disk_budget_bytes() < 0 || (is_due && !self.stalls.exist())
            }
            None => false,
        };
        if (is_due || !self.flush_wanted.is_empty()) && self.flush() {
            return;
        }
        if free_disk_space {
            self.submit_flush(vec![], vec![], 0);
        }
    }

    /// Returns the shard whose rows have waited longest for a flush, and the value of `applied_bytes` before its first unflushed entry was
    /// applied.
    pub(super) fn longest_unflushed(&mut self) -> Option<(u32, u64)> {
        while let Some((number, since)) = self.unflushed.front().copied() {
            if self.shards.get(number).is_some_and(|shard| shard.unflushed_since == Some(since)) {
                return Some((number, since));
            }
            self.unflushed.pop_front(); // already flushed, or deleted
        }
        None
    }

    /// Estimates the bytes that the next flush will write. The same number of bytes of new rows must fit in memory while the flush runs. If
    /// less than half of `budget_bytes` is in use, returns the minimum without adding up the sizes of the shards.
    fn next_flush_bytes(&self, budget_bytes: usize) -> usize {
        let bytes_min = self.flush_unit_bytes();
        if self.active_bytes < budget_bytes / 2 {
            return bytes_min;
        }
        let unflushed_shard = |(number, since): &(u32, u64)| {
            self.shards.get(*number).filter(|shard| shard.unflushed_since == Some(*since))
        };
        let waiting = self
            .unflushed
            .iter()
            .filter_map(unflushed_shard)
            .map(|shard| shard.replica_view.view.read().active.bytes());
        sum_until(waiting, bytes_min).max(bytes_min)
    }

    /// Seals the memtables of some shards and passes them to the flusher: first shards with a requested flush, then the shards that have
    /// waited longest. Returns whether a flush was started.
    pub(super) fn flush(&mut self) -> bool {
        let unit_bytes = self.flush_unit_bytes();
        let mut tables = Vec::new();
        let mut bytes = 0;
        let mut skipped = Vec::new();
        let mut reservations = Vec::new();
        self.stalls.awaits_margin = self.shared.space.has_margin_file(); // first, so that its release counts as free
        self.shared.space.refresh();
        loop {
            let requested = self.flush_wanted.pop_first();
            let longest = || self.longest_unflushed().filter(|_| bytes < unit_bytes).map(|(number, _)| number);
            let Some(next) = requested.or_else(longest) else { break };
            let Some(shard) = self.shards.get_mut(next) else { continue };
            let reservation = shard.reserve_flush(&self.shared.space, unit_bytes);
            if reservation.is_none() && !tables.is_empty() {
                // It may fit after this flush.
                self.flush_wanted.extend(requested);
                break;
            }
            self.stalls.set(next, reservation.is_none());
            if reservation.is_none() {
                skipped.extend(self.unflushed.pop_front_if(|_| requested.is_none()));
            } else if let Some(flush) = shard.seal() {
                bytes += flush.table.bytes();
                tables.push(flush);
                reservations.extend(reservation);
            }
        }
        skipped.into_iter().rev().for_each(|entry| self.unflushed.push_front(entry));
        self.update_stalls();
        if tables.is_empty() {
            return false;
        }
        self.submit_flush(tables, reservations, bytes);
        true
    }

    /// Passes sealed memtables to the flusher. If `tables` is empty, the flusher only releases the log.
    fn submit_flush(&mut self, tables: Vec<ShardFlush>, reservations: Vec<Reservation>, bytes: usize) {
        let budget_bytes = self.table_bytes_max();
        debug_assert!(!self.flushing, "at most one flush is in progress");
        self.flushing = true;
        self.hold_log_for_followers(self.shared.clock.now()); // an outdated hold would keep what this flush frees
        let rows = tables.iter().map(ShardFlush::work).sum();
        tracing::debug!(owner = self.me, rows, bytes, memory = self.active_bytes, "started a flush");
        let rows_done = self.throttle.begin(rows, bytes, self.active_bytes, budget_bytes * self.memory_factor());
        self.sealed_bytes = bytes;
        self.active_bytes = self.active_bytes.saturating_sub(bytes);
        self.shared.flusher.submit(Job::Flush { tables, reservations, rows_done, owner: self.me });
    }

    /// Processes the result of a flush: the tables are in redb.
    pub(super) fn flushed(&mut self, flushed: Vec<(ReplicaMeta, ShardId, FlushedRows)>) {
        debug_assert!(self.flushing, "a flush was in progress");
        let mut before = Vec::with_capacity(flushed.len());
        for (meta, id, base) in flushed {
            let Some(shard) = self.shards.get_mut(id.0).filter(|shard| shard.replica.id() == meta.replica) else {
                continue;
            };
            {
                let mut view = shard.replica_view.view.write();
                view.flushed = meta.revision;
                let earliest = view
                    .sealed
                    .as_ref()
                    .and_then(|table| table.expiring(0).next())
                    .map_or(NEVER, |(_, expires, _)| expires);
                shard.expiry.flushed.record_flush(earliest);
                shard.fetching.discard_rows();
                before.push((view.sealed.take(), std::mem::replace(&mut view.base, base)));
            }
            debug_assert!(meta.state.index <= shard.meta.state.index, "only applied entries are flushed");
            shard.flushed = meta.state.index;
            shard.replica.flushed(meta.state.clone());
            shard.flushed_meta = meta;
            self.mark_dirty(id.0); // a follower may wait for a newer snapshot
        }
        self.shared.flusher.drop_later(before);
        tracing::debug!(owner = self.me, memory = self.active_bytes, "completed a flush");
        self.flushing = false;
        self.waiting_writers = None;
        self.sealed_bytes = 0;
    }

    /// Processes the effects of any owner's flush: entries were removed from the log, and shards that were not flushed switch to a newer
    /// read snapshot of redb, which has the same rows for them.
    pub(super) fn flush_finished(&mut self, after: FlushEffects) {
        for (id, index) in after.released {
            if let Some(shard) = self.shards.get_mut(id.0) {
                shard.replica.log_compacted(index);
            }
        }
        let mut before = Vec::with_capacity(after.snapshots.len());
        for (id, index, snapshot) in after.snapshots {
            // The rows at a given index are the same in every replica, so the replica id need not be compared.
            if let Some(shard) = self.shards.get_mut(id.0).filter(|shard| shard.flushed == index) {
                let mut view = shard.replica_view.view.write();
                let renewed = view.base.renewed(snapshot);
                before.push((None, std::mem::replace(&mut view.base, renewed)));
            }
        }
        self.shared.flusher.drop_later(before);
    }
}

/// Adds up the elements until the sum is at least `bytes_min`, and returns the sum.
fn sum_until(bytes: impl IntoIterator<Item = usize>, bytes_min: usize) -> usize {
    let mut sum = 0;
    for bytes in bytes {
        if sum >= bytes_min {
            break;
        }
        sum += bytes;
    }
    sum
}

impl Shard {
    /// Drops the oldest changes from the change buffer if they no longer fit into the budget that all shards of the node share.
    pub fn drop_old_changes(&mut self, budget: HistoryBudget) {
        if self.history_since.is_some_and(|since| budget.written - since > budget.bytes_max) {
            let mut view = self.replica_view.view.write();
            view.history.begin(budget);
            self.history_since = view.history.oldest();
        }
    }

    /// Seals the active memtable for a flush. Returns `None` if no entry was applied since the last flush, or while a
    /// snapshot is being installed.
    fn seal(&mut self) -> Option<ShardFlush> {
        self.unflushed_since.take()?;
        let mut view = self.replica_view.view.write();
        let successor = view.active.successor();
        let table = Arc::new(std::mem::replace(&mut view.active, successor));
        #[cfg(debug_assertions)]
        view.history.lose_last();
        view.sealed = Some(table.clone());
        let shard_state = view.state.clone();
        self.marks.flushed_removals = shard_state.marks.removals();
        Some(ShardFlush { shard: self.replica_view.shard, meta: self.meta.clone(), table, shard_state })
    }
}

#[cfg(test)]
mod tests {
    use super::sum_until;

    #[test]
    fn small_shards_are_flushed_with_the_next_large_one() {
        assert_eq!(sum_until([1, 20, 16], 4), 21);
        assert_eq!(sum_until([20, 1], 4), 20);
        assert_eq!(sum_until([1, 2], 4), 3);
        assert_eq!(sum_until([], 4), 0);
    }
}
