//! Memory limit for responses that clients have not read yet, over all connections of the process. A single connection is bounded, because
//! its next requests are read only after its responses were sent. That does not bound the sum over many stalled connections, so stalled
//! connections are closed: after a timeout, or sooner when memory is short.

use crate::memory::Pool;
use crate::platform;
use shkv_proto::message::Failure;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::Notify;

/// Responses up to this size are always queued: the number of requests in flight bounds their sum.
pub const SMALL_BYTES_MAX: usize = 64 << 10;
/// The pool divided by this is what a single connection may have unread.
const CONNECTION_DIVISOR: usize = 2;
/// The pool divided by this is the free memory below which stalled connections are closed early.
const EARLY_CLOSE_DIVISOR: usize = 4;
/// Time for which a peer may stop reading.
const STALL_TIME_MAX: Duration = Duration::from_secs(30);
/// Interval at which a blocked write is checked. When memory is short, a stalled peer is disconnected at the first check.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Bytes of requests that count as progress. A few pings must not keep large responses in memory.
const PROGRESS_BYTES_MIN: usize = 16 << 10;
/// Suggested delay before a retry.
const RETRY_AFTER_MS: u32 = 100;

/// Approximate number of unread bytes of all connections: the error is below [`SMALL_BYTES_MAX`] per connection.
static UNREAD: AtomicUsize = AtomicUsize::new(0);
/// Notified when memory is no longer [short](is_short).
static FREED: Notify = Notify::const_new();

/// Contribution of one connection to the unread bytes of the process.
#[derive(Debug, Default)]
pub struct Share(usize);

impl Share {
    /// Sets the unread bytes of the connection. Small changes are ignored, because an update of the shared counter for each response would
    /// cause cache misses on all CPUs.
    pub fn update(&mut self, bytes: usize) {
        if bytes.abs_diff(self.0) >= SMALL_BYTES_MAX || (bytes == 0 && self.0 > 0) {
            self.set(bytes);
        }
    }

    fn set(&mut self, bytes: usize) {
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.0, bytes));
        let before = UNREAD.fetch_add(change, Ordering::Relaxed);
        if before > 0 && is_short_with(before) && !is_short_with(before.wrapping_add(change)) {
            FREED.notify_waiters();
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Returns the unread bytes of all connections; 0 in a simulation, whose processes share the counter but must not affect each other.
fn total() -> usize {
    if platform::is_simulated() { 0 } else { UNREAD.load(Ordering::Relaxed) }
}

fn is_short_with(unread_bytes: usize) -> bool {
    Pool::Responses.bytes().saturating_sub(unread_bytes) <= Pool::Responses.bytes() / EARLY_CLOSE_DIVISOR
}

/// Returns whether stalled connections are closed early. Reads that can wait should leave the rest to others.
#[must_use]
pub fn is_short() -> bool {
    is_short_with(total())
}

/// Returns whether the pool is used up.
#[must_use]
pub fn is_full() -> bool {
    total() > Pool::Responses.bytes()
}

/// Waits until memory is not [short](is_short). Cancel-safe.
pub async fn until_not_short() {
    loop {
        let freed = FREED.notified();
        if !is_short() {
            return;
        }
        freed.await;
    }
}

/// Returns whether a response may be queued on a connection. `queued` returns the bytes that are queued there already.
pub(crate) fn has_room(response_bytes: usize, queued: impl FnOnce() -> usize) -> bool {
    response_bytes <= SMALL_BYTES_MAX || (!is_full() && queued() <= Pool::Responses.bytes() / CONNECTION_DIVISOR)
}

/// Returns the failure for a read whose response exceeds the budget.
#[must_use]
pub fn exceeded() -> Failure {
    let text = "too many unread responses: read them, or send fewer large requests at a time";
    Failure::Busy { retry_after_ms: RETRY_AFTER_MS, text: text.into() }
}

/// The progress of a peer that sends all its requests before it reads a response.
#[derive(Debug, Default)]
pub struct PeerProgress {
    received_bytes: AtomicUsize,
    is_held_up: AtomicBool,
}

impl PeerProgress {
    /// Counts bytes that the peer has sent.
    pub fn add_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records whether the peer cannot send, because this process is too busy to read.
    pub fn set_held_up(&self, is_held_up: bool) {
        self.is_held_up.store(is_held_up, Ordering::Relaxed);
    }
}

/// Awaits a write, but fails if the peer neither reads nor sends for too long.
pub(crate) async fn with_read_timeout(
    write: impl Future<Output = io::Result<usize>>,
    progress: &PeerProgress,
) -> io::Result<usize> {
    let mut write = pin!(write);
    // Usually the write completes at once, and needs no timer.
    if let Poll::Ready(written) = poll_fn(|cx| Poll::Ready(write.as_mut().poll(cx))).await {
        return written;
    }
    progress.received_bytes.store(0, Ordering::Relaxed);
    let mut stalled = Duration::ZERO;
    loop {
        if let Ok(written) = tokio::time::timeout(CHECK_EVERY, write.as_mut()).await {
            return written;
        }
        if progress.received_bytes.load(Ordering::Relaxed) >= PROGRESS_BYTES_MIN {
            progress.received_bytes.store(0, Ordering::Relaxed);
            stalled = Duration::ZERO;
            continue;
        }
        if progress.is_held_up.load(Ordering::Relaxed) {
            continue;
        }
        stalled += CHECK_EVERY;
        if stalled >= STALL_TIME_MAX || is_short() {
            let text = format!("the peer has not read any response for {stalled:?}");
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_bytes_are_summed_over_connections() {
        let mut shares: Vec<Share> = (0..4).map(|_| Share::default()).collect();
        for share in &mut shares {
            share.update(SMALL_BYTES_MAX - 1);
            assert_eq!(share.0, 0, "a small change is ignored");
            share.update(Pool::Responses.bytes() / EARLY_CLOSE_DIVISOR / 8);
        }
        assert!(total() >= Pool::Responses.bytes() / EARLY_CLOSE_DIVISOR / 2);
        shares[0].update(0);
        drop(shares);
        assert!(
            total() < Pool::Responses.bytes() / EARLY_CLOSE_DIVISOR / 2,
            "bytes that were read, or whose connection closed, do not count"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn peer_that_sends_or_is_held_up_has_not_stalled() {
        for (bytes, is_held_up, stalls) in [(PROGRESS_BYTES_MIN, false, false), (0, true, false), (6, false, true)] {
            let progress = PeerProgress::default();
            progress.set_held_up(is_held_up);
            let write = async {
                let mut seconds = tokio::time::interval(Duration::from_secs(1));
                for _ in 0..100 {
                    seconds.tick().await;
                    progress.add_received(bytes);
                }
                Ok(1)
            };
            assert_eq!(with_read_timeout(write, &progress).await.is_err(), stalls, "{bytes} bytes a second");
        }
    }

    #[test]
    fn large_responses_are_refused_above_the_budget() {
        assert!(has_room(SMALL_BYTES_MAX + 1, || Pool::Responses.bytes() / CONNECTION_DIVISOR));
        assert!(!has_room(SMALL_BYTES_MAX + 1, || Pool::Responses.bytes() / CONNECTION_DIVISOR + 1));
        assert!(has_room(SMALL_BYTES_MAX, || usize::MAX));
    }
}
