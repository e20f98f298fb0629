//! The schedule of operations: as fast as possible, or at a fixed rate that does not depend on the server's speed.
//!
//! At a fixed rate, latency is measured from the scheduled start. Otherwise a server that stalls would also delay the next requests, and
//! the time for which they had to wait would not be measured: coordinated omission (Tene, "How not to measure latency", 2013).

#![expect(clippy::disallowed_methods, reason = "waits and reads the clock")]

use std::time::{Duration, Instant};

/// A timer may fire this late without the delay counting as latency, because the server does not cause it.
const TIMER_GRAIN: Duration = Duration::from_millis(2);

/// The schedule of one worker.
#[derive(Clone, Debug)]
pub struct Pace {
    every: Option<Duration>,
    due: Instant,
    /// Whether the worker was idle before the next operation became due. If not, a late start is caused by the server.
    is_waiting: bool,
}

impl Pace {
    /// Creates the schedule of worker `worker` of `workers`, counted from 0. Together they do `rate` operations per second.
    pub fn new(rate: Option<f64>, worker: u64, workers: u64) -> Self {
        let now = Instant::now();
        match rate {
            None => Self { every: None, due: now, is_waiting: false },
            Some(rate) => {
                let every = Duration::from_secs_f64(workers as f64 / rate);
                let due = now + every.mul_f64(worker as f64 / workers as f64);
                Self { every: Some(every), due, is_waiting: false }
            }
        }
    }

    /// Returns when the next operation is due; `None` without a rate.
    pub fn due(&self) -> Option<Instant> {
        self.every.map(|_| self.due)
    }

    /// Returns the start time of the next operation, from which its latency is measured; `None` if it is not due yet.
    pub fn take(&mut self, now: Instant) -> Option<Instant> {
        let Some(every) = self.every else { return Some(now) };
        if now < self.due {
            self.is_waiting = true;
            return None;
        }
        let due = self.due;
        self.due += every;
        let was_waiting = std::mem::take(&mut self.is_waiting);
        Some(if was_waiting && now < due + TIMER_GRAIN { now } else { due })
    }

    /// Waits until the next operation is due. Returns its start time.
    pub async fn begin(&mut self) -> Instant {
        loop {
            let now = Instant::now();
            if let Some(began) = self.take(now) {
                return began;
            }
            tokio::time::sleep_until(self.due.into()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_rate_operations_start_immediately() {
        let mut pace = Pace::new(None, 3, 4);
        let now = Instant::now();
        assert_eq!((pace.due(), pace.take(now), pace.take(now)), (None, Some(now), Some(now)));
    }

    #[test]
    fn latency_counts_from_scheduled_start() {
        let mut pace = Pace::new(Some(100.0), 1, 2);
        let first = pace.due().unwrap();
        assert_eq!(pace.take(first - Duration::from_millis(1)), None);
        let grain = first + Duration::from_millis(1);
        assert_eq!(pace.take(grain), Some(grain), "the timer was late, not the server");
        // The server has stalled for a second, in which fifty operations of this worker were due.
        let now = first + Duration::from_secs(1);
        let mut begun = Vec::new();
        while let Some(at) = pace.take(now) {
            begun.push(at);
        }
        assert_eq!(begun.len(), 50);
        assert_eq!(begun[0], first + Duration::from_millis(20));
        assert_eq!(begun[49], now);
        let soon = |pace: &Pace| pace.due().unwrap() + Duration::from_millis(1);
        let (due, at) = (pace.due().unwrap(), soon(&pace));
        assert_eq!(pace.take(at), Some(at), "an idle client starts when it wakes up");
        assert_eq!(
            pace.take(soon(&pace)),
            Some(due + Duration::from_millis(20)),
            "the worker was not idle, so the delay counts as latency"
        );
    }
}
