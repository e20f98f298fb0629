//! The node's monotonic clock, by which leases are measured, and the time of day of a shard, by which its rows expire.

use parking_lot::Mutex;
use shkv_net::{agreed_time, platform};
use shkv_proto::limits::SHARD_CLOCK_SLOWDOWN;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A clock that counts nanoseconds since the node started, including time in which the system was suspended.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: u64,
}

impl Clock {
    /// Starts a clock at 0.
    #[must_use]
    pub fn start() -> Self {
        Self { start: boot_time() }
    }

    /// Returns the nanoseconds since the clock started.
    #[must_use]
    pub fn now(&self) -> u64 {
        boot_time() - self.start
    }
}

/// The time of day of a shard between two log entries that set its clock.
///
/// After most system clocks were set back, the shard clock is ahead of the time of day until an operator resets it. It
/// must keep running. Otherwise a row that expires in 3 seconds would exist until the time of day has caught up.
#[derive(Debug, Default)]
pub struct ShardTime {
    /// Whether the shard clock was ahead at the last call.
    is_ahead: AtomicBool,
    /// A time of the shard clock in milliseconds since 1970, and the boot time from which it runs.
    reference: Mutex<(u64, u64)>,
    /// The shard clock after the last applied entry; 0 if it is not known yet.
    applied_ms: AtomicU64,
    /// The time at which the last hold has stopped the clock.
    held_ms: AtomicU64,
}

impl ShardTime {
    /// Records the shard clock after an entry, before readers can see that entry.
    pub fn record_applied(&self, clock_ms: u64) {
        self.applied_ms.store(clock_ms, Ordering::Relaxed);
    }

    /// Continues from a shard clock that may have been set back.
    pub fn restart(&self, clock_ms: u64) {
        let mut reference = self.reference.lock();
        *reference = (0, 0);
        self.record_applied(clock_ms);
    }

    /// Stops a time that is ahead for `hold_ms` from now, or until the log or the time of day passes it. It then
    /// continues without a jump. Returns that time.
    pub fn hold(&self, clock_ms: u64, hold_ms: u64) -> u64 {
        let mut reference = self.reference.lock();
        let boot_ms = platform::boot_time().as_millis() as u64;
        let now_ms = time_at(*reference, boot_ms).max(clock_ms);
        *reference = (now_ms, boot_ms.saturating_add(hold_ms));
        self.held_ms.store(now_ms, Ordering::Relaxed);
        now_ms
    }

    /// Returns how far the shard's time is ahead of the time of day, in milliseconds.
    #[must_use]
    pub fn lead_ms(&self, clock_ms: u64) -> u64 {
        self.now_ms(clock_ms).saturating_sub(agreed_time::now_ms())
    }

    /// Returns the time of day and the shard's time, if the shard was ahead at the last call of [`ShardTime::now_ms`].
    #[must_use]
    pub fn skipped_ms(&self, clock_ms: u64) -> Option<Range<u64>> {
        self.is_ahead.load(Ordering::Relaxed).then(|| agreed_time::now_ms()..self.now_ms(clock_ms))
    }

    /// Returns the time in milliseconds since 1970. It is at least `clock_ms`, the value to which the log last set the shard clock.
    #[must_use]
    pub fn now_ms(&self, clock_ms: u64) -> u64 {
        let unix_ms = agreed_time::now_ms();
        if clock_ms <= unix_ms && !self.is_ahead.load(Ordering::Relaxed) {
            return unix_ms;
        }
        self.ahead_ms(clock_ms, unix_ms, platform::boot_time().as_millis() as u64)
    }

    fn ahead_ms(&self, clock_ms: u64, unix_ms: u64, boot_ms: u64) -> u64 {
        let mut reference = self.reference.lock();
        // A reader with rows from before a reset needs the time of those rows, but must not bring the lead back.
        if (1..clock_ms).contains(&self.applied_ms.load(Ordering::Relaxed)) {
            return clock_ms.max(self.held_ms.load(Ordering::Relaxed)).max(unix_ms);
        }
        if time_at(*reference, boot_ms) < clock_ms {
            *reference = (clock_ms, boot_ms);
        }
        let now_ms = time_at(*reference, boot_ms);
        self.is_ahead.store(now_ms > unix_ms, Ordering::Relaxed);
        now_ms.max(unix_ms)
    }
}

/// Returns the time that follows from [`ShardTime::reference`] at a boot time.
fn time_at((clock_ms, runs_from_ms): (u64, u64), boot_ms: u64) -> u64 {
    let elapsed = boot_ms.saturating_sub(runs_from_ms);
    clock_ms.saturating_add(elapsed - elapsed / SHARD_CLOCK_SLOWDOWN)
}

fn boot_time() -> u64 {
    platform::boot_time().as_nanos() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_reader_does_not_undo_a_reset() {
        let time = ShardTime::default();
        assert_eq!(time.ahead_ms(900_000, 100_000, 5), 900_000);
        time.restart(100_000);
        assert_eq!(time.ahead_ms(900_000, 100_001, 6), 900_000);
        assert_eq!(time.ahead_ms(100_000, 100_002, 7), 100_002);
    }

    #[test]
    fn shard_clock_keeps_running_after_the_clock_was_set_back() {
        const HOUR: u64 = 3_600_000;
        let (time, unix) = (ShardTime::default(), 1_000 * HOUR);
        let mut clock = unix + HOUR;
        for elapsed in (0..=3_200).step_by(8) {
            clock = time.ahead_ms(clock, unix + elapsed, 7 * HOUR + elapsed); // set by every write
        }
        assert_eq!(clock, unix + HOUR + 3_000);
        assert_eq!(time.ahead_ms(clock, unix + 15 * HOUR, 22 * HOUR), unix + 15 * HOUR + HOUR / 16);
        assert!(time.is_ahead.load(Ordering::Relaxed));
        assert_eq!(time.ahead_ms(clock, unix + 17 * HOUR, 24 * HOUR), unix + 17 * HOUR);
        assert!(!time.is_ahead.load(Ordering::Relaxed), "the time of day has caught up");
    }
}
