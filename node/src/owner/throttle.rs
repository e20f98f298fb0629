//! Limits how fast rows are added to memory while a flush frees memory. Pure.
//!
//! Writers that are faster than redb are slowed down to redb's speed as soon as a flush starts. Otherwise they would fill the free memory
//! and then all stop until the flush completes, which can take seconds.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Writes that are proposed here may always add this fraction of what the flush has written. Otherwise they would stop
/// for a whole flush after the replay of a log, or after a follower with full memtables has become the leader.
const OWN_DIVISOR: usize = 4;

/// Progress of the current flush, and the memory that writes may use during it.
#[derive(Debug, Default)]
pub struct WriteThrottle {
    flushes: u64,
    /// Rows that the flush writes, and the number that it has written.
    rows: usize,
    rows_done: Arc<AtomicUsize>,
    /// Bytes in memory that are not being flushed, and bytes that were free, at the start of the flush.
    others: usize,
    free_bytes: usize,
    sealed_bytes: usize,
    /// Bytes that entries which were proposed here have added since.
    own_bytes: usize,
}

impl WriteThrottle {
    /// Starts a flush of `rows` rows, which use `bytes` of the `memory` bytes in use. The limit for `memory` is `budget_bytes`. Returns the
    /// counter of written rows, which the flusher increments.
    pub fn begin(&mut self, rows: usize, bytes: usize, memory: usize, budget_bytes: usize) -> Arc<AtomicUsize> {
        self.flushes += 1;
        self.rows = rows;
        self.rows_done = Arc::default();
        self.others = memory.saturating_sub(bytes);
        self.free_bytes = budget_bytes.saturating_sub(memory);
        self.sealed_bytes = bytes;
        self.own_bytes = 0;
        self.rows_done.clone()
    }

    /// Returns how far the log may grow before the next flush, in sixteenths of the maximum: 9 to 16. The value differs by node,
    /// because replicas of a group receive the same rows. If they all flushed at the same time, a quorum would be slow at that time.
    #[must_use]
    pub fn part(&self, node: u64) -> u64 {
        let mixed = (node ^ self.flushes.wrapping_mul(0x9e37_79b9_7f4a_7c15)).wrapping_mul(0xd6e8_feb8_6659_fd93);
        9 + (mixed >> 61)
    }

    /// Returns the maximum bytes of rows in memory, not counting the rows being flushed. A quarter of the free memory is available
    /// immediately, the rest in proportion to the progress of the flush.
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        self.others + self.free_bytes / 4 + self.released(self.free_bytes / 4 * 3)
    }

    /// Like [`WriteThrottle::bytes_max`], for entries from other leaders, and a larger limit for all memtables. If their
    /// followers flush more slowly, leaders are thus slowed down instead of stopped.
    #[must_use]
    pub fn received_bytes_max(&self, limit_bytes: usize) -> usize {
        let half = limit_bytes.saturating_sub(self.others + self.sealed_bytes) / 2;
        self.others + half + self.released(half)
    }

    pub fn count_own(&mut self, bytes: usize) {
        self.own_bytes = self.own_bytes.saturating_add(bytes);
    }

    /// Returns whether writes may be proposed even above [`WriteThrottle::bytes_max`].
    #[must_use]
    pub fn has_own_share(&self) -> bool {
        self.own_bytes < self.released(self.sealed_bytes / OWN_DIVISOR)
    }

    /// Returns the part of `bytes` that corresponds to the progress of the flush.
    fn released(&self, bytes: usize) -> usize {
        let done = self.rows_done.load(Ordering::Relaxed).min(self.rows);
        (bytes as u128 * done as u128 / self.rows.max(1) as u128) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn memory_is_released_in_proportion_to_flushed_rows() {
        let mut pace = WriteThrottle::default();
        let done = pace.begin(1_000, 16 * MIB, 48 * MIB, 64 * MIB);
        assert_eq!(pace.bytes_max(), 36 * MIB, "memory in use, and a quarter of the free memory");
        done.fetch_add(500, Ordering::Relaxed);
        assert_eq!(pace.bytes_max(), 42 * MIB, "half of the rest after half of the rows");
        done.fetch_add(500, Ordering::Relaxed);
        assert_eq!(pace.bytes_max(), 48 * MIB);
        done.fetch_add(500, Ordering::Relaxed);
        assert_eq!(pace.bytes_max(), 48 * MIB, "never more than the free memory");
        pace.begin(0, 8 * MIB, 80 * MIB, 64 * MIB);
        assert_eq!(pace.bytes_max(), 72 * MIB, "without free memory nothing is added");
    }

    #[test]
    fn writes_follow_the_flush_without_free_memory() {
        let mut pace = WriteThrottle::default();
        let done = pace.begin(100, 100 * MIB, 100 * MIB, 64 * MIB);
        for step in 0..25 {
            assert!(!pace.has_own_share());
            assert_eq!(pace.received_bytes_max(150 * MIB), (25 + step) * MIB);
            done.fetch_add(4, Ordering::Relaxed);
            assert!(pace.has_own_share());
            pace.count_own(MIB);
        }
    }

    #[test]
    fn nodes_flush_at_different_times() {
        let mut pace = WriteThrottle::default();
        let mut counts = [0; 17];
        for _ in 0..800 {
            pace.begin(1, MIB, MIB, MIB);
            counts[pace.part(7) as usize] += 1;
        }
        assert!(
            counts[..9].iter().all(|count| *count == 0) && counts[9..].iter().all(|count| *count > 50),
            "{counts:?}"
        );
        assert!((0..20).any(|node| pace.part(node) != pace.part(node + 1)));
    }
}
