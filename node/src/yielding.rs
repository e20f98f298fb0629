//! When threads yield the processor: request threads before they sleep, and the flusher during its work.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

/// Number of yields before a thread sleeps. More gain nothing.
const YIELDS: usize = 2;

thread_local! {
    static REQUESTS: Cell<usize> = const { Cell::new(0) };
    static NEXT_YIELD: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Number of the [`WaitingWriters`] of this process.
static WAITING: AtomicUsize = AtomicUsize::new(0);

/// Writers that wait for a flush. No flusher yields while this exists: that would only delay them.
pub struct WaitingWriters(());

impl WaitingWriters {
    pub fn begin() -> Self {
        WAITING.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for WaitingWriters {
    fn drop(&mut self) {
        WAITING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts the client requests and the frames from other nodes that this thread has received. Two frames count as one request, because one
/// write is acknowledged by two followers.
pub fn count_requests(requests: usize, others: usize) {
    REQUESTS.set(REQUESTS.get() + 2 * requests + others);
}

/// Yields to other threads if this thread has served several requests. Called before the thread sleeps.
///
/// If all processors are busy, more requests arrive in that time, and are handled together. With 64 clients that each keep
/// one request in flight, this increases the throughput by a fifth. A single client would only be delayed.
pub fn yield_before_sleep() {
    if had_several() {
        (0..YIELDS).for_each(|_| std::thread::yield_now());
    }
}

/// Returns whether more than one request was counted since the last call.
fn had_several() -> bool {
    REQUESTS.take() > 2
}

/// Lets other threads run during a write to redb. Otherwise the log's thread, whose sync has just completed, could wait
/// milliseconds for a processor.
#[expect(clippy::disallowed_methods, reason = "reads the clock: it changes no result of a simulation")]
pub fn yield_thread() {
    if WAITING.load(Ordering::Relaxed) == 0 {
        yield_if_due(Instant::now, std::thread::yield_now);
    }
}

/// Yields for at most half of the time. A yield can cost a whole time slice, so beside one busy thread, frequent yields
/// would leave the flusher a hundredth of a processor, and writes would stop.
fn yield_if_due(now: impl Fn() -> Instant, yield_now: impl FnOnce()) {
    let began = now();
    if NEXT_YIELD.get().is_none_or(|due| began >= due) {
        yield_now();
        let ended = now();
        NEXT_YIELD.set(Some(ended + (ended - began)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "reads the clock: an instant has no other constructor")]
    fn yields_take_at_most_half_of_the_time() {
        let clock = Cell::new(Instant::now());
        let pass = |us| clock.set(clock.get() + Duration::from_micros(us));
        for (yield_us, expected) in [(1, 3_000), (3_000, 10)] {
            let mut yields = 0;
            for _ in 0..3_000 {
                pass(10);
                let yield_now = || {
                    yields += 1;
                    pass(yield_us);
                };
                yield_if_due(|| clock.get(), yield_now);
            }
            assert_eq!(yields, expected, "during 30 ms of work, if a yield takes {yield_us} µs");
        }
    }

    #[test]
    fn thread_yields_only_after_several_requests() {
        let several = |counts: &[(usize, usize)]| {
            counts.iter().for_each(|(requests, others)| count_requests(*requests, *others));
            had_several()
        };
        assert!(!several(&[]) && !several(&[(1, 0)]) && !several(&[(0, 1), (0, 1)]));
        assert!(several(&[(2, 0)]) && several(&[(1, 0), (1, 0)]) && several(&[(0, 3)]));
        assert!(!several(&[(1, 0)]), "each call resets the counter");
    }
}
