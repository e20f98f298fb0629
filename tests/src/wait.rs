//! Polling: the one way in which tests of real clusters wait for an event.
//!
//! The timeout only ends a test that would hang. Bounds on time are checked in simulations, whose clocks do not depend
//! on the load of the machine.

#![expect(clippy::disallowed_methods, reason = "reads the clock and sleeps: to poll until a deadline")]

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// Timeout of everything that a test waits for. Long, because other tests run at the same time.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Bounds of the pause between two attempts. It grows with the wait, so that long waits cost little processor time.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Returns the pause before the next attempt, or `None` after the timeout.
fn next_pause(started: Instant, timeout: Duration) -> Option<Duration> {
    let waited = started.elapsed();
    (waited < timeout).then(|| (waited / 2).clamp(PAUSE_MIN, PAUSE_MAX))
}

fn time_out(event: &str, timeout: Duration, last: &dyn Debug) -> ! {
    panic!("not within {timeout:?}: {event}; the last result is {last:?}");
}

/// Calls `read` until `is_done` accepts its result, and returns that result.
///
/// # Panics
/// After [`TIMEOUT`], with `event` and the last result.
pub async fn wait_for<T: Debug>(event: &str, read: impl AsyncFnMut() -> T, is_done: impl FnMut(&T) -> bool) -> T {
    wait_for_within(TIMEOUT, event, read, is_done).await
}

/// Like [`wait_for`], for an event that takes longer by design.
pub async fn wait_for_within<T: Debug>(
    timeout: Duration,
    event: &str,
    mut read: impl AsyncFnMut() -> T,
    mut is_done: impl FnMut(&T) -> bool,
) -> T {
    let started = Instant::now();
    loop {
        let result = read().await;
        if is_done(&result) {
            return result;
        }
        let Some(pause) = next_pause(started, timeout) else { time_out(event, timeout, &result) };
        tokio::time::sleep(pause).await;
    }
}

/// Like [`wait_for`], for a condition without a result.
pub async fn wait_until(event: &str, holds: impl AsyncFnMut() -> bool) {
    wait_for(event, holds, |holds| *holds).await;
}

/// Like [`wait_for`], but blocks the thread.
pub fn wait_for_blocking<T: Debug>(event: &str, read: impl FnMut() -> T, is_done: impl FnMut(&T) -> bool) -> T {
    wait_for_blocking_within(TIMEOUT, event, read, is_done)
}

/// Like [`wait_for_within`], but blocks the thread.
pub fn wait_for_blocking_within<T: Debug>(
    timeout: Duration,
    event: &str,
    read: impl FnMut() -> T,
    is_done: impl FnMut(&T) -> bool,
) -> T {
    try_wait_for_blocking(timeout, read, is_done).unwrap_or_else(|last| time_out(event, timeout, &last))
}

/// Like [`wait_until`], but blocks the thread.
pub fn wait_until_blocking(event: &str, holds: impl FnMut() -> bool) {
    wait_for_blocking(event, holds, |holds| *holds);
}

/// Like [`wait_for_blocking`], but returns the last result as an error after the timeout. For destructors.
pub(crate) fn try_wait_for_blocking<T>(
    timeout: Duration,
    mut read: impl FnMut() -> T,
    mut is_done: impl FnMut(&T) -> bool,
) -> Result<T, T> {
    let started = Instant::now();
    loop {
        let result = read();
        if is_done(&result) {
            return Ok(result);
        }
        let Some(pause) = next_pause(started, timeout) else { return Err(result) };
        std::thread::sleep(pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_returns_the_first_accepted_result() {
        let mut numbers = 1..;
        assert_eq!(wait_for_blocking("three", || numbers.next(), |number| *number >= Some(3)), Some(3));
    }

    #[tokio::test]
    #[should_panic(expected = "seven is even; the last result is 7")]
    async fn timeout_names_the_event_and_the_last_result() {
        wait_for_within(PAUSE_MIN, "seven is even", async || 7, |number| number % 2 == 0).await;
    }
}
