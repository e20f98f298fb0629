//! Memory limit for responses that clients have not read yet, over all connections of the member. A single connection is bounded, because
//! its next requests are read only after its responses were sent. That does not bound the sum over many stalled connections, so stalled
//! connections are closed: after a timeout, or sooner when memory is short.

use crate::budget::{Budget, Charge, FREE_BYTES, SILENCE_MAX};
use crate::member;
use shkv_proto::message::Failure;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::SetOnce;

/// The pool divided by this is what a single connection may have unread.
const CONNECTION_DIVISOR: usize = 2;
/// The pool divided by this is the free memory below which stalled connections are closed early.
const EARLY_CLOSE_DIVISOR: usize = 4;
/// Time for which a peer may stop reading.
const STALL_TIME_MAX: Duration = Duration::from_secs(30);
/// Bytes of requests that count as progress. A few pings must not keep large responses in memory.
const PROGRESS_BYTES_MIN: usize = 16 << 10;
/// Suggested delay before a retry.
const RETRY_AFTER_MS: u32 = 100;

/// The unread bytes of one connection, with an error below [`FREE_BYTES`].
#[derive(Debug)]
pub struct Share(Charge);

impl Default for Share {
    fn default() -> Self {
        Self(member::with(|member| member.responses.charge()))
    }
}

impl Share {
    /// Sets the unread bytes of the connection. Small changes are ignored, because an update of the shared counter for each response would
    /// cause cache misses on all CPUs.
    pub fn update(&mut self, bytes: usize) {
        if bytes == 0 || bytes.abs_diff(self.0.amount()) >= FREE_BYTES {
            self.0.set(bytes);
        }
    }
}

fn short_from(budget: &Budget) -> usize {
    budget.limit() - budget.limit() / EARLY_CLOSE_DIVISOR
}

/// Returns whether stalled connections are closed early. Reads that can wait should leave the rest to others.
#[must_use]
pub fn is_short() -> bool {
    member::with(|member| member.responses.used() >= short_from(&member.responses))
}

/// Returns whether the pool is used up.
#[must_use]
pub fn is_full() -> bool {
    member::with(|member| member.responses.used() > member.responses.limit())
}

/// Waits until memory is not [short](is_short). Cancel-safe.
pub async fn until_not_short() {
    let budget = member::with(|member| member.responses.clone());
    budget.until_below(short_from(&budget)).await;
}

/// Returns whether a response may be queued on a connection. `queued` returns the bytes that are queued there already.
pub(crate) fn has_room(response_bytes: usize, queued: impl FnOnce() -> usize) -> bool {
    let queued_max = || member::with(|member| member.responses.limit()) / CONNECTION_DIVISOR;
    response_bytes <= FREE_BYTES || (!is_full() && queued() <= queued_max())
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
    lacks_memory: AtomicBool,
    deadlock: SetOnce<()>,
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

    /// Records whether the peer cannot send, because its requests have no memory until it reads.
    pub fn set_lacks_memory(&self, lacks_memory: bool) {
        self.lacks_memory.store(lacks_memory, Ordering::Relaxed);
    }

    /// Returns whether the peer has once neither read nor been able to send. Its further requests must be refused.
    pub fn is_deadlocked(&self) -> bool {
        self.deadlock.initialized()
    }

    /// Waits until [`PeerProgress::is_deadlocked`]. Cancel-safe.
    pub async fn deadlocked(&self) {
        self.deadlock.wait().await;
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
        if let Ok(written) = tokio::time::timeout(SILENCE_MAX, write.as_mut()).await {
            return written;
        }
        let can_send_again = progress.lacks_memory.load(Ordering::Relaxed) && progress.deadlock.set(()).is_ok();
        if can_send_again || progress.received_bytes.load(Ordering::Relaxed) >= PROGRESS_BYTES_MIN {
            progress.received_bytes.store(0, Ordering::Relaxed);
            stalled = Duration::ZERO;
            continue;
        }
        if progress.is_held_up.load(Ordering::Relaxed) {
            continue;
        }
        stalled += SILENCE_MAX;
        if stalled >= STALL_TIME_MAX || is_short() {
            let text = format!("the peer has not read any response for {stalled:?}");
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Pool;

    #[test]
    fn share_ignores_small_changes() {
        let budget = Budget::new("test", 1 << 20);
        let mut share = Share(budget.charge());
        for (bytes, charged) in [(FREE_BYTES - 1, 0), (FREE_BYTES, FREE_BYTES), (1, FREE_BYTES), (0, 0)] {
            share.update(bytes);
            assert_eq!(budget.used(), charged);
        }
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
        assert!(has_room(FREE_BYTES + 1, || Pool::Responses.bytes() / CONNECTION_DIVISOR));
        assert!(!has_room(FREE_BYTES + 1, || Pool::Responses.bytes() / CONNECTION_DIVISOR + 1));
        assert!(has_room(FREE_BYTES, || usize::MAX));
    }
}
