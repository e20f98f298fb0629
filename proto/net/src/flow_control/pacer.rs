//! Gives one kind of work the threads of a runtime in slices, with all other tasks in between.
//!
//! tokio has no priorities: a heartbeat waits behind every task that is ready. Paced tasks wait here instead, where
//! they are not ready. Each wakes the next one, and the first one after the end of a slice yields beforehand, which
//! lets the runtime poll its sockets and timers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Time for which paced tasks run one after another.
const SLICE: Duration = Duration::from_millis(4);

/// A fair queue of tasks that are about to use a processor.
#[derive(Debug)]
pub struct Pacer {
    /// A permit for each thread of the runtime.
    threads: Semaphore,
    created: Instant,
    /// Microseconds from `created` to the end of the current slice.
    slice_end_us: AtomicU64,
}

impl Default for Pacer {
    /// Creates a pacer for the current runtime.
    fn default() -> Self {
        let threads = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        Self { threads: Semaphore::new(threads), created: Instant::now(), slice_end_us: AtomicU64::new(0) }
    }
}

impl Pacer {
    /// Waits until the caller may do a short piece of work. Returns the time that it has waited. Cancel-safe.
    pub async fn pace(&self) -> Duration {
        if self.must_wait() { Box::pin(self.wait()).await } else { Duration::ZERO }
    }

    pub(super) fn must_wait(&self) -> bool {
        self.threads.available_permits() == 0 || self.has_slice_ended()
    }

    async fn wait(&self) -> Duration {
        let began = Instant::now();
        let _thread = self.threads.acquire().await; // the semaphore is never closed
        if self.has_slice_ended() {
            tokio::task::yield_now().await;
            self.slice_end_us.store((self.created.elapsed() + SLICE).as_micros() as u64, Ordering::Relaxed);
        }
        began.elapsed()
    }

    fn has_slice_ended(&self) -> bool {
        self.created.elapsed().as_micros() as u64 >= self.slice_end_us.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::Arc;
    use tokio::task::JoinSet;

    /// A slower machine only ends the slices sooner.
    #[tokio::test]
    async fn other_task_overtakes_the_paced_ones() {
        let pacer = Arc::new(Pacer::default());
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = JoinSet::new();
        pacer.pace().await;
        for number in 0..=40 {
            let (pacer, order) = (pacer.clone(), order.clone());
            tasks.spawn(async move {
                if number < 40 {
                    pacer.pace().await;
                    std::thread::sleep(SLICE / 2);
                }
                order.lock().push(number);
            });
        }
        tasks.join_all().await;
        let mut order = order.lock();
        let overtaken_by = order.iter().position(|number| *number == 40).unwrap();
        assert!(overtaken_by <= 2, "{order:?}");
        order.remove(overtaken_by);
        assert!(order.is_sorted(), "{order:?}");
    }
}
