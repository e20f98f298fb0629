//! Measures the time of a thread, without the time in which it waits for a processor. Simulations have a low priority,
//! so a busy machine may not run them for minutes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

/// A timer that one thread starts, and that any thread may read.
pub(super) struct ThreadTimer {
    began: Instant,
    /// The scheduler's statistics of the thread; `None` on systems without them, where all time counts.
    statistics: Option<PathBuf>,
    waited_before: Duration,
}

impl ThreadTimer {
    /// Starts a timer for the current thread.
    pub(super) fn start() -> Self {
        let statistics = std::fs::canonicalize("/proc/thread-self/schedstat").ok();
        let timer = Self { began: Instant::now(), statistics, waited_before: Duration::ZERO };
        Self { waited_before: timer.waited().unwrap_or_default(), ..timer }
    }

    /// Returns the time in which the thread has run, slept or been blocked. A wait for a processor counts until it ends.
    pub(super) fn elapsed(&self) -> Duration {
        let waited = self.waited().unwrap_or_default().saturating_sub(self.waited_before);
        self.began.elapsed().saturating_sub(waited)
    }

    /// Returns how long the thread has waited for a processor since it was created.
    fn waited(&self) -> Option<Duration> {
        let statistics = std::fs::read_to_string(self.statistics.as_ref()?).ok()?;
        statistics.split_whitespace().nth(1)?.parse().ok().map(Duration::from_nanos)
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
