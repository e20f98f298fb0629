//! Average time that recent reads have waited for the disk.
//!
//! Reading a cached page costs less than handing the read to another thread. But a read that waits for the disk blocks all connections of
//! its thread. The average predicts whether the next read will wait. Decompressing and copying a large row blocks them
//! too, so it counts as a wait.

use crate::clock::Clock;
#[cfg(debug_assertions)]
use crate::testing::faults;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Above this average, handing reads to another thread is cheaper.
const SLOW_MEAN_NS: u64 = 10_000;
/// The weight of one read in the moving average is 1 / `WEIGHT_DIVISOR`.
const WEIGHT_DIVISOR: u64 = 32;
/// Size of rows from which the time to unpack them counts.
const LARGE_BYTES_MIN: usize = 256 << 10;
/// Approximate speed of unpacking. A clock would also count the time for which the thread was preempted.
const UNPACKED_BYTES_PER_NS: usize = 4;

/// Time that all reads of rows in this process have waited.
static ALL_WAITED_NS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Time that the current read on this thread has waited.
    static WAITED_NS: Cell<u64> = const { Cell::new(0) };
    /// Estimated time that it has spent on large rows.
    static UNPACKED_NS: Cell<u64> = const { Cell::new(0) };
}

/// Moving average of the time that reads wait for the disk, in nanoseconds.
#[derive(Clone, Debug, Default)]
pub struct ReadLatency(Arc<AtomicU64>);

impl ReadLatency {
    /// Runs a read, and records the time that it spends in [`disk_wait`] and on [large rows](unpacked).
    pub fn measure<T>(&self, read: impl FnOnce() -> T) -> T {
        WAITED_NS.set(0);
        UNPACKED_NS.set(0);
        let done = read();
        let waited_ns = WAITED_NS.get();
        if waited_ns > 0 {
            ALL_WAITED_NS.fetch_add(waited_ns, Ordering::Relaxed);
        }
        self.record(waited_ns + UNPACKED_NS.get());
        done
    }

    fn record(&self, ns: u64) {
        let mean = self.0.load(Ordering::Relaxed);
        if mean + ns > 0 {
            let mean = mean - mean.div_ceil(WEIGHT_DIVISOR) + ns / WEIGHT_DIVISOR;
            self.0.store(mean, Ordering::Relaxed); // one of two concurrent updates may be lost
        }
    }

    /// Returns whether the next read will probably wait for the disk.
    #[must_use]
    pub fn is_slow(&self) -> bool {
        #[cfg(debug_assertions)]
        if faults::disk_is_slow() {
            return true;
        }
        self.0.load(Ordering::Relaxed) > SLOW_MEAN_NS
    }
}

/// Runs a read from the disk, and adds its duration to the current [`ReadLatency::measure`].
pub fn disk_wait<T>(read: impl FnOnce() -> T) -> T {
    super::readers::while_waiting(|| {
        let clock = Clock::start();
        let done = read();
        WAITED_NS.set(WAITED_NS.get() + clock.now());
        done
    })
}

/// Adds rows of this size to the current [`ReadLatency::measure`].
pub fn unpacked(bytes: usize) {
    if bytes >= LARGE_BYTES_MIN {
        UNPACKED_NS.set(UNPACKED_NS.get() + (bytes / UNPACKED_BYTES_PER_NS) as u64);
    }
}

/// Returns the time that reads of rows have waited for the disk since the process started.
pub fn disk_wait_us() -> u64 {
    ALL_WAITED_NS.load(Ordering::Relaxed) / 1_000
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn reads_are_slow_while_many_wait_for_the_disk() {
        let latency = ReadLatency::default();
        let read = |number: u64, one_in: u64| latency.record(if number.is_multiple_of(one_in) { 90_000 } else { 0 });
        assert!(!latency.is_slow());
        (0..1_000).for_each(|number| {
            read(number, 20);
            assert!(!latency.is_slow(), "few reads wait");
        });
        (0..1_000).for_each(|number| read(number, 4));
        assert!(latency.is_slow());
        (0..4 * WEIGHT_DIVISOR).for_each(|_| latency.record(0));
        assert!(!latency.is_slow(), "later reads do not wait");
        (0..1_000_000).for_each(|_| latency.record(0));
        assert_eq!(latency.0.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn only_disk_waits_inside_reads_count() {
        let latency = ReadLatency::default();
        let pause = || std::thread::park_timeout(Duration::from_millis(20));
        disk_wait(pause);
        latency.measure(pause);
        assert!(!latency.is_slow(), "only a disk wait inside a read counts");
        latency.measure(|| disk_wait(pause));
        assert!(latency.is_slow());
    }
}
