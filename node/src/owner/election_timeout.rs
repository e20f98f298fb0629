//! Lengthens the election timeout while round trips or scheduling delays are long, so that a slow network or a busy machine causes no
//! elections. Pure.
//!
//! raft-rs counts a fixed number of ticks, so the timeout is lengthened by not counting some ticks. Leases do not depend on it.

use crate::replica::ELECTION_TIME;
use std::time::Duration;

/// The shortest and the longest election timeout, in nanoseconds.
const TIMEOUT_MIN: u64 = ELECTION_TIME.as_nanos() as u64;
const TIMEOUT_MAX: u64 = 5 * TIMEOUT_MIN;
/// The timeout as a multiple of the recurring delay.
const FACTOR: u64 = 4;
/// Number of seconds for which a delay counts.
const WINDOW_SECS: usize = 30;
/// Number of those seconds in which a delay must have occurred. A single fault must not slow down the next failover.
const RECURRING_SECS: usize = 3;

/// An owner's election timeout.
///
/// # Invariants
/// * `timeout` is from [`TIMEOUT_MIN`] to [`TIMEOUT_MAX`].
#[derive(Debug)]
pub(super) struct ElectionTimeout {
    /// The longest delay of each second in nanoseconds, the current second first.
    peaks: [u64; WINDOW_SECS],
    /// The current second of the node's clock.
    second: u64,
    timeout: u64,
    /// Grows by [`TIMEOUT_MIN`] with each tick; a tick that counts takes `timeout` from it.
    credit: u64,
}

impl Default for ElectionTimeout {
    fn default() -> Self {
        Self { peaks: [0; WINDOW_SECS], second: 0, timeout: TIMEOUT_MIN, credit: 0 }
    }
}

impl ElectionTimeout {
    /// Records a round trip or the delay of a tick, in nanoseconds. A delay above the timeout is a fault, and is ignored.
    pub(super) fn record(&mut self, delay: u64) {
        if delay <= self.timeout {
            self.peaks[0] = self.peaks[0].max(delay);
        }
    }

    /// Returns whether the tick at `now` counts towards the election timeout.
    pub(super) fn tick(&mut self, now: u64) -> bool {
        let second = Duration::from_nanos(now).as_secs();
        if second > self.second {
            let passed = (second - std::mem::replace(&mut self.second, second)).min(WINDOW_SECS as u64) as usize;
            self.peaks.rotate_right(passed);
            self.peaks[..passed].fill(0);
            self.adjust();
        }
        self.credit += TIMEOUT_MIN;
        let counts = self.credit >= self.timeout;
        self.credit %= self.timeout;
        counts
    }

    fn adjust(&mut self) {
        let mut peaks = self.peaks;
        let (_, &mut delay, _) = peaks.select_nth_unstable(WINDOW_SECS - RECURRING_SECS);
        let timeout = (FACTOR * delay).clamp(TIMEOUT_MIN, TIMEOUT_MAX);
        if self.timeout == TIMEOUT_MIN && timeout > TIMEOUT_MIN {
            tracing::info!(
                delay_ms = delay / 1_000_000,
                "the machine or the network is slow; failovers take longer now"
            );
        }
        self.timeout = timeout;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Runs one second with 20 ticks for each delay. Returns the number of ticks that count in the last second.
    fn counted(timeout: &mut ElectionTimeout, delays_ms: &[u64]) -> usize {
        let second = |delay_ms: &u64| {
            timeout.record(delay_ms * MS);
            let start = (timeout.second + 1) * 1_000 * MS;
            (0..20).filter(|tick| timeout.tick(start + tick * 50 * MS)).count()
        };
        delays_ms.iter().map(second).fold(0, |_, count| count)
    }

    #[test]
    fn recurring_delays_lengthen_the_timeout_for_a_while() {
        let timeout = &mut ElectionTimeout::default();
        assert_eq!(counted(timeout, &[150; 10]), 20);
        assert_eq!(counted(timeout, &[300, 0, 300]), 20);
        assert_eq!(counted(timeout, &[300]), 10);
        assert_eq!(counted(timeout, &[1_000; 3]), 4, "the timeout has a maximum");
        assert_eq!(counted(timeout, &[0; WINDOW_SECS]), 20);
    }

    #[test]
    fn faults_do_not_lengthen_the_timeout() {
        assert_eq!(counted(&mut ElectionTimeout::default(), &[4_000; 10]), 20);
    }
}
