//! The times that `TIME` returns in transactions. Programs use them as unique, increasing names of requests. Pure.

use std::sync::atomic::{AtomicU64, Ordering};

/// Time by which the balancer's clock may be ahead of a shard's, and still be used. The response of the shard takes time.
const AHEAD_US_MAX: u64 = 20_000;
/// Step backwards from which the times follow the clock instead of waiting for it.
const BACKWARDS_US_MAX: u64 = 1_000_000;

/// The next unused microsecond of a balancer.
#[derive(Debug, Default)]
pub(super) struct TransactionClock(AtomicU64);

impl TransactionClock {
    /// Returns the first of `count` microseconds since 1970 that no other transaction of this balancer gets. They are near `shard_ms`,
    /// by which rows expire. `local_us` is the time of the balancer.
    pub(super) fn draw(&self, shard_ms: u64, local_us: u64, count: usize) -> u64 {
        let shard_us = shard_ms * 1_000;
        let is_near = (shard_us..shard_us + AHEAD_US_MAX).contains(&local_us);
        let now_us = if is_near { local_us } else { shard_us + local_us % 1_000 };
        let first = |unused: u64| if unused > now_us + BACKWARDS_US_MAX { now_us } else { now_us.max(unused) };
        let take = |unused| Some(first(unused) + count as u64);
        first(self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, take).unwrap_or_else(|unused| unused))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_increase_and_follow_the_shard() {
        let clock = TransactionClock::default();
        assert_eq!(clock.draw(9_000, 9_001_250, 100), 9_001_250);
        assert_eq!(clock.draw(9_001, 9_001_260, 1), 9_001_350);
        assert_eq!(clock.draw(8_500, 9_001_400, 1), 9_001_351, "a shard with a slower clock");
        assert_eq!(clock.draw(70_000, 9_001_500, 1), 70_000_500, "a shard whose clock is far ahead");
        assert_eq!(clock.draw(9_001, 9_001_600, 1), 9_001_600, "the others do not wait for it");
    }
}
