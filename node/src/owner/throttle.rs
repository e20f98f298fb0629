//! Limits how fast rows are added to memory while a flush frees memory. Pure.
//!
//! Writers that are faster than redb are slowed down to redb's speed as soon as a flush starts. Otherwise they would fill the free memory
//! and then all stop until the flush completes, which can take seconds.
//!
//! On a cold disk a flush advances in jumps, between which it compacts or syncs for seconds. So memory is released by
//! the *pace*, which runs ahead of the progress and grows continuously. A pause of the flush only slows it down.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Writes that are proposed here may always add this fraction of what the flush has written. Otherwise they would stop
/// for a whole flush after the replay of a log, or after a follower with full memtables has become the leader.
const OWN_DIVISOR: usize = 4;
/// The part of a flush by which the pace may be ahead of its progress.
const LEAD: f64 = 0.25;
/// The pace grows by its distance from that limit in this time. It is about as long as the pauses that it bridges.
const SMOOTHING: Duration = Duration::from_secs(3);

/// Progress of the current flush, and the memory that writes may use during it.
///
/// # Invariants
/// * During a flush `pace` never falls, and is at most 1 + [`LEAD`].
#[derive(Debug, Default)]
pub struct WriteThrottle {
    flushes: u64,
    /// Rows that the flush writes, and the number that it has written.
    rows: usize,
    rows_done: Arc<AtomicUsize>,
    /// The part of the flush for which memory is released, and when it was computed, in nanoseconds.
    pace: f64,
    paced_at: u64,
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
        self.pace = 0.0;
        self.others = memory.saturating_sub(bytes);
        self.free_bytes = budget_bytes.saturating_sub(memory);
        self.sealed_bytes = bytes;
        self.own_bytes = 0;
        self.rows_done.clone()
    }

    /// Advances the pace to the time `now`, in nanoseconds. Must also be called between flushes.
    pub fn advance(&mut self, now: u64) {
        let elapsed = Duration::from_nanos(now.saturating_sub(self.paced_at));
        self.paced_at = now;
        let progress = self.rows_done.load(Ordering::Relaxed).min(self.rows) as f64 / self.rows.max(1) as f64;
        let distance = (progress + LEAD - self.pace).max(0.0);
        self.pace = progress.max(self.pace + distance * elapsed.div_duration_f64(SMOOTHING).min(1.0));
        debug_assert!(self.pace <= 1.001 + LEAD, "the pace is {}", self.pace);
    }

    /// Returns how far the log may grow before the next flush, in sixteenths of the maximum: 9 to 16. The value differs by node,
    /// because replicas of a group receive the same rows. If they all flushed at the same time, a quorum would be slow at that time.
    #[must_use]
    pub fn part(&self, node: u64) -> u64 {
        let mixed = (node ^ self.flushes.wrapping_mul(0x9e37_79b9_7f4a_7c15)).wrapping_mul(0xd6e8_feb8_6659_fd93);
        9 + (mixed >> 61)
    }

    /// Returns the maximum bytes of rows in memory, not counting the rows being flushed. A quarter of the free memory is available
    /// immediately, the rest in proportion to the pace.
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        self.others + self.free_bytes / 4 + self.released(self.free_bytes / 4 * 3)
    }

    /// Like [`WriteThrottle::bytes_max`], for entries from other leaders, and a larger limit for all memtables. If their
    /// followers flush more slowly, leaders are thus slowed down instead of stopped.
    #[must_use]
    pub fn received_bytes_max(&self, limit_bytes: usize) -> usize {
        // With more than half of the limit, these rows would leave little memory during their own, long flush.
        let free_bytes = limit_bytes.saturating_sub(self.others + self.sealed_bytes).min(limit_bytes / 2);
        self.others + free_bytes / 4 + self.released((free_bytes as f64 * 0.75 / (1.0 + LEAD)) as usize)
    }

    pub fn count_own(&mut self, bytes: usize) {
        self.own_bytes = self.own_bytes.saturating_add(bytes);
    }

    /// Returns the bytes of writes that may be proposed even above [`WriteThrottle::bytes_max`].
    #[must_use]
    pub fn own_share_bytes(&self) -> usize {
        self.released(self.sealed_bytes / OWN_DIVISOR).saturating_sub(self.own_bytes)
    }

    /// Returns the part of `bytes` that corresponds to the pace.
    fn released(&self, bytes: usize) -> usize {
        (bytes as f64 * self.pace) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn memory_is_released_in_proportion_to_flushed_rows() {
        let mut throttle = WriteThrottle::default();
        let done = throttle.begin(1_000, 16 * MIB, 48 * MIB, 64 * MIB);
        let mut bytes_max_after = |rows, now| {
            done.fetch_add(rows, Ordering::Relaxed);
            throttle.advance(now);
            throttle.bytes_max()
        };
        assert_eq!(bytes_max_after(0, 0), 36 * MIB, "memory in use, and a quarter of the free memory");
        assert_eq!(bytes_max_after(500, 0), 42 * MIB, "half of the rest after half of the rows");
        assert_eq!(bytes_max_after(0, u64::MAX / 2), 45 * MIB, "a flush that hangs releases only the lead");
        assert_eq!(bytes_max_after(500, u64::MAX / 2), 48 * MIB);
        assert_eq!(bytes_max_after(500, u64::MAX), 51 * MIB, "never more than the free memory and the lead");
        throttle.begin(0, 8 * MIB, 80 * MIB, 64 * MIB);
        assert_eq!(throttle.bytes_max(), 72 * MIB, "without free memory nothing is added");
    }

    #[test]
    fn writes_follow_the_flush_without_free_memory() {
        let mut throttle = WriteThrottle::default();
        let done = throttle.begin(128, 128 * MIB, 128 * MIB, 64 * MIB);
        for _ in 0..32 {
            assert_eq!(throttle.own_share_bytes(), 0);
            done.fetch_add(4, Ordering::Relaxed);
            throttle.advance(0);
            assert_eq!(throttle.own_share_bytes(), MIB);
            throttle.count_own(MIB);
        }
    }

    /// Offers batches of 0.5 MiB during 20 flushes, which write 8 MiB at once after each pause of 3 s. Returns the
    /// longest wait of a batch in milliseconds, and the most bytes in memory.
    fn write_beside_jumps(bytes_max: fn(&WriteThrottle) -> usize) -> (u64, usize) {
        let mut throttle = WriteThrottle::default();
        let mut active = 32 * MIB;
        let mut now_ms = 0;
        let mut written_ms = 0;
        let mut longest_ms = 0;
        let mut memory_max = 0;
        for _ in 0..20 {
            let sealed = std::mem::take(&mut active);
            let done = throttle.begin(sealed, sealed, sealed, 64 * MIB);
            while done.load(Ordering::Relaxed) < sealed {
                now_ms += 10;
                done.fetch_add(if now_ms % 3_000 == 0 { 8 * MIB } else { 0 }, Ordering::Relaxed);
                throttle.advance(now_ms * 1_000_000);
                if active <= bytes_max(&throttle) {
                    active += MIB / 2;
                    written_ms = now_ms;
                }
                longest_ms = longest_ms.max(now_ms - written_ms);
                memory_max = memory_max.max(active + sealed);
            }
        }
        (longest_ms, memory_max)
    }

    #[test]
    fn pauses_of_a_flush_stop_no_writes() {
        let (longest_ms, memory) = write_beside_jumps(WriteThrottle::bytes_max);
        assert!(longest_ms < 1_000 && memory <= 72 * MIB, "a leader: {longest_ms} ms, {memory} bytes");
        let (longest_ms, memory) = write_beside_jumps(|throttle| throttle.received_bytes_max(128 * MIB));
        assert!(longest_ms < 1_000 && memory <= 128 * MIB, "a follower: {longest_ms} ms, {memory} bytes");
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
