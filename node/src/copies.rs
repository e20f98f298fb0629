//! What the backups and reshards that read from a node share: memory for changed keys, and a part of its time.

use crate::rows::changed_keys::KeyMemory;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// While a node serves clients, it reads pages for at most one part in this many of its time.
const TIME_DIVISOR: u64 = 2;
/// Maximum pause in nanoseconds, which keeps a page within the timeout of its request.
const PAUSE_MAX: u64 = 400_000_000;
/// The node counts as idle if at most this many requests arrive between two pages.
const IDLE_REQUESTS_MAX: u64 = 8;

/// Maximum of a [`pause_after_storing`]. Other copies may wait for it, while their changes accumulate.
const STORING_PAUSE_MAX: Duration = Duration::from_millis(100);

/// Returns the pause after rows were stored on other nodes within `time`. The `round_trip` has taken no node's time.
pub fn pause_after_storing(time: Duration, round_trip: Duration, factor: f32) -> Duration {
    time.saturating_sub(round_trip).mul_f32(factor).min(STORING_PAUSE_MAX)
}

/// The state of all copies from a node. Pauses count only the node's own work, and pass while a page is in flight.
#[derive(Debug)]
pub struct Copies {
    /// The memory of changed keys.
    pub key_memory: KeyMemory,
    /// The end of the pause, in nanoseconds of the node's clock.
    paused_until: AtomicU64,
    /// The node's number of requests at the last page.
    requests: AtomicU64,
    turns: Semaphore,
}

impl Copies {
    /// Creates the state of a node with this number of shard threads.
    pub fn new(threads: usize) -> Self {
        Self {
            key_memory: KeyMemory::default(),
            paused_until: AtomicU64::new(0),
            requests: AtomicU64::new(0),
            turns: Semaphore::new(threads),
        }
    }

    /// Waits until fewer pages of reshards are being read than the node has shard threads. All targets of a split read
    /// from one node. With a thread for each, they would take its processors from heartbeats and the log.
    pub async fn turn(&self) -> SemaphorePermit<'_> {
        self.turns.acquire().await.expect("the semaphore is never closed")
    }

    /// Returns how long the next page must wait.
    pub fn pause(&self, now: u64) -> Option<Duration> {
        let until = self.paused_until.load(Ordering::Relaxed);
        (until > now).then(|| Duration::from_nanos(until - now))
    }

    /// Records the time during which a page was read. `requests` is the number of all requests to the node so far.
    pub fn record_page(&self, work: Range<u64>, requests: u64, is_written: bool) {
        if requests > self.requests.swap(requests, Ordering::Relaxed) + IDLE_REQUESTS_MAX || is_written {
            let cost = (work.end - work.start) * TIME_DIVISOR;
            let extended = |until: u64| (until.max(work.start) + cost).min(work.end + PAUSE_MAX);
            self.paused_until.update(Ordering::Relaxed, Ordering::Relaxed, extended);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_after_storing_is_short_and_omits_the_distance() {
        let ms = Duration::from_millis;
        let pause_ms = |time| (pause_after_storing(ms(time), ms(40), 2.0).as_secs_f64() * 1e3).round();
        assert_eq!([30, 50, 5_000].map(pause_ms), [0.0, 20.0, 100.0]);
    }

    #[test]
    fn pause_counts_the_work_of_a_busy_node() {
        let copies = Copies::new(1);
        copies.record_page(0..10, 1, false);
        assert_eq!(copies.pause(10), None, "the node is idle");
        copies.record_page(10..20, 100, false);
        copies.record_page(10..20, 100, true);
        assert_eq!(copies.pause(20), Some(Duration::from_nanos(30)), "concurrent pages add up");
        assert_eq!(copies.pause(50), None, "the network's delay has covered the pause");
    }
}
