//! Measures how long a thread waits for a processor.

#![cfg_attr(debug_assertions, expect(clippy::disallowed_methods, reason = "reads the clock"))]

use shkv_net::platform;
use std::path::PathBuf;
use std::time::Duration;
#[cfg(debug_assertions)]
use std::time::Instant;

/// A timer that one thread starts, and that any thread may read.
#[derive(Debug)]
pub struct ThreadTimer {
    #[cfg(debug_assertions)]
    began: Instant,
    /// The scheduler's statistics of the thread; `None` in a simulated process, and on systems without them.
    statistics: Option<PathBuf>,
    waited_before: Duration,
}

impl ThreadTimer {
    /// Starts a timer for the current thread.
    #[must_use]
    pub fn start() -> Self {
        let statistics =
            std::fs::canonicalize("/proc/thread-self/schedstat").ok().filter(|_| !platform::is_simulated());
        let timer = Self {
            #[cfg(debug_assertions)]
            began: Instant::now(),
            statistics,
            waited_before: Duration::ZERO,
        };
        Self { waited_before: timer.waited(), ..timer }
    }

    /// Returns the time of the thread's completed waits for a processor; zero if it is unknown.
    #[must_use]
    pub fn waited(&self) -> Duration {
        let statistics = self.statistics.as_ref().and_then(|path| std::fs::read_to_string(path).ok());
        let waited_ns = statistics.and_then(|text| text.split_whitespace().nth(1)?.parse().ok());
        Duration::from_nanos(waited_ns.unwrap_or(0)).saturating_sub(self.waited_before)
    }

    /// Returns the time without those waits. Simulations have a low priority, so a busy machine may not run them for
    /// minutes.
    #[cfg(debug_assertions)]
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed().saturating_sub(self.waited())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_for_a_processor_do_not_count_but_sleep_does() {
        let statistics = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&statistics, "7 250000000000 3\n").unwrap();
        let real = ThreadTimer::start();
        let began = Instant::now().checked_sub(Duration::from_secs(1)).unwrap();
        let timer = |waited_before| ThreadTimer { began, statistics: Some(statistics.path().into()), waited_before };
        assert_eq!(timer(Duration::ZERO).elapsed(), Duration::ZERO);
        assert!(timer(Duration::from_secs(250)).elapsed() >= Duration::from_secs(1));
        std::thread::sleep(Duration::from_millis(50));
        assert!(real.elapsed() >= Duration::from_millis(40));
    }
}
