//! Measures pauses of the machine itself. A thread that only sleeps records how late it wakes up, which no server can cause (Tene's
//! jHiccup, 2012). If a hypervisor or a container's CPU quota takes the processors away, these pauses dominate the tail of all latencies.

#![expect(clippy::disallowed_methods, reason = "a separate thread sleeps and reads the clock")]

use hdrhistogram::Histogram;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Duration of each sleep.
const SLEEP_TIME: Duration = Duration::from_millis(1);

/// The thread that measures pauses.
#[derive(Debug)]
pub struct PauseRecorder {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Histogram<u64>>,
}

impl PauseRecorder {
    /// Starts the thread, which records pauses in `pauses`, in nanoseconds.
    ///
    /// # Errors
    /// The system's error if no thread can be created.
    pub fn start(mut pauses: Histogram<u64>) -> io::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let stop_requested = stop.clone();
        let sleep = move || {
            while !stop_requested.load(Ordering::Relaxed) {
                let began = Instant::now();
                std::thread::sleep(SLEEP_TIME);
                let delay = began.elapsed().saturating_sub(SLEEP_TIME);
                // A request that arrives during a pause waits for the rest of it; `record_correct` also records these shorter times.
                let _ = pauses.record_correct(delay.as_nanos() as u64, SLEEP_TIME.as_nanos() as u64); // cannot fail: the histogram resizes
            }
            pauses
        };
        let thread = std::thread::Builder::new().name("sleeper".into()).spawn(sleep)?;
        Ok(Self { stop, thread })
    }

    /// Stops the thread. Returns how long requests that arrive at random moments would have waited for the machine, in nanoseconds.
    /// `None` if the thread has panicked.
    pub fn stop(self) -> Option<Histogram<u64>> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_are_recorded() {
        let began = Instant::now();
        let recorder = PauseRecorder::start(Histogram::new(3).unwrap()).unwrap();
        std::thread::sleep(20 * SLEEP_TIME);
        let pauses = recorder.stop().unwrap();
        let sleeps = began.elapsed().as_nanos() / SLEEP_TIME.as_nanos();
        assert!(!pauses.is_empty() && u128::from(pauses.len()) <= sleeps, "{} in {sleeps} sleeps", pauses.len());
        assert!(u128::from(pauses.max()) < began.elapsed().as_nanos());
    }
}
