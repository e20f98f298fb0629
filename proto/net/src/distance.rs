//! Round trips between members, and the times that are derived from them.
//!
//! A request may wait for any member: one to the node of the same process waits for that node's followers. So all times
//! of a process follow one value, the longest round trip that its node or its balancer knows.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The longest round trip to which times adapt. A longer one is a fault, which timeouts must still detect.
pub const ROUND_TRIP_MAX: Duration = Duration::from_millis(400);
/// Number of samples of which the shortest counts.
const SAMPLES: usize = 8;

/// The last round trips to one peer. Their minimum omits the time that messages have spent in queues.
#[derive(Clone, Debug, Default)]
pub struct RoundTripSamples(VecDeque<Duration>);

impl RoundTripSamples {
    /// Adds a sample, which replaces the oldest.
    pub fn record(&mut self, time: Duration) {
        if self.is_full() {
            self.0.pop_front();
        }
        self.0.push_back(time);
    }

    /// Returns the shortest sample; zero without any.
    #[must_use]
    pub fn shortest(&self) -> Duration {
        self.0.iter().copied().min().unwrap_or_default()
    }

    /// Returns whether there are enough samples that a short stall cannot have delayed all of them.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.0.len() == SAMPLES
    }
}

/// A part of a process that measures round trips.
#[derive(Clone, Copy, Debug)]
pub enum Observer {
    /// Its node.
    Node,
    /// Its balancer.
    Balancer,
}

/// Calls `access` with the longest round trip of each [`Observer`], in microseconds.
fn with_longest_us<T>(access: impl FnOnce(&[AtomicU64; 2]) -> T) -> T {
    static LONGEST_US: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];
    #[cfg(debug_assertions)]
    if let Some(host) = crate::platform::sim::here() {
        return access(&host.round_trips_us);
    }
    access(&LONGEST_US)
}

/// Replaces the longest round trip that an observer knows.
pub fn publish(observer: Observer, time: Duration) {
    let time_us = time.min(ROUND_TRIP_MAX).as_micros() as u64;
    with_longest_us(|longest_us| longest_us[observer as usize].store(time_us, Ordering::Relaxed));
}

/// Returns the longest round trip between members, up to [`ROUND_TRIP_MAX`]; zero in a client.
#[must_use]
pub fn round_trip() -> Duration {
    let time_us =
        with_longest_us(|[node, balancer]| node.load(Ordering::Relaxed).max(balancer.load(Ordering::Relaxed)));
    Duration::from_micros(time_us)
}

/// A time that waits for other members: a fixed minimum, or a number of round trips if these take longer.
#[derive(Clone, Copy, Debug)]
pub struct PeerTime {
    time_min: Duration,
    round_trips: u32,
}

impl PeerTime {
    /// Creates a time of `round_trips` round trips, but at least `time_min`.
    #[must_use]
    pub const fn new(time_min: Duration, round_trips: u32) -> Self {
        Self { time_min, round_trips }
    }

    /// Returns a time with the same minimum, and another number of round trips.
    #[must_use]
    pub const fn with_round_trips(self, round_trips: u32) -> Self {
        Self { round_trips, ..self }
    }

    /// Returns the time for a given round trip.
    #[must_use]
    pub fn at(self, round_trip: Duration) -> Duration {
        self.time_min.max(round_trip.min(ROUND_TRIP_MAX) * self.round_trips)
    }

    /// Returns the time for the current [`round_trip`].
    #[must_use]
    pub fn get(self) -> Duration {
        self.at(round_trip())
    }

    /// Like [`PeerTime::get`], in nanoseconds.
    #[must_use]
    pub fn get_ns(self) -> u64 {
        self.get().as_nanos() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn only_a_lasting_delay_counts() {
        let mut samples = RoundTripSamples::default();
        samples.record(2 * MS);
        for _ in 0..SAMPLES {
            assert_eq!(samples.shortest(), 2 * MS);
            samples.record(80 * MS);
        }
        assert_eq!(samples.shortest(), 80 * MS);
        samples.record(3 * MS);
        assert_eq!(samples.shortest(), 3 * MS);
    }

    #[test]
    fn time_grows_with_the_round_trip_up_to_a_limit() {
        let time = PeerTime::new(500 * MS, 4);
        assert_eq!([0, 100, 300, 9_000].map(|ms| time.at(ms * MS).as_millis()), [500, 500, 1_200, 1_600]);
    }
}
