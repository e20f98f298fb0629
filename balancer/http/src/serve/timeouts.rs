//! Timeouts of a connection: for receiving the head of a request, for being idle between requests, and for clients that do not read their
//! response.
//!
//! hyper has a single timeout for the first two. They must differ: load balancers keep idle connections open for minutes, but a client
//! that takes minutes to send a head is attacking the server.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::HttpLimits;
use crate::serve::middleware::is_nearly_full;
use crate::serve::response_budget::ResponseBudget;
use shkv_net::budget::Budget;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// Timeout for clients that do not read, while the memory for responses is scarce.
const STALLED_MAX: Duration = Duration::from_secs(5);

/// The state of a connection: [`HEAD`], [`BUSY`] or [`IDLE`].
#[derive(Debug)]
pub(crate) struct ConnectionPhase(AtomicU8);

/// Receiving the head of a request, or waiting for the first one.
const HEAD: u8 = 0;
/// Receiving the body of a request, or handling it.
const BUSY: u8 = 1;
/// Waiting for the next request after a response.
const IDLE: u8 = 2;

impl ConnectionPhase {
    /// Records that the head of a request was received.
    pub(crate) fn begin(&self) {
        self.0.store(BUSY, Ordering::Relaxed);
    }

    /// Records that the response is ready. The next bytes that are read belong to another head.
    pub(crate) fn end(&self) {
        self.0.store(IDLE, Ordering::Relaxed);
    }
}

/// A stream that returns an error or end of file when the client exceeds a timeout.
#[derive(Debug)]
pub(crate) struct TimedStream<S> {
    stream: S,
    phase: Arc<ConnectionPhase>,
    limits: HttpLimits,
    connections: Budget,
    response_budget: ResponseBudget,
    reading: WaitTimer,
    writing: WaitTimer,
    /// Set when hyper has refused a head as too long. Its response, which has no body, was not sent.
    is_head_too_long: bool,
}

/// Measures how long the stream has been waiting.
#[derive(Debug, Default)]
struct WaitTimer {
    /// The phase in which the stream is waiting, and the start of the wait.
    since: Option<(u8, Instant)>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl WaitTimer {
    /// Returns the total waiting time whenever another `step` has elapsed. Restarts the measurement if `phase` has changed.
    fn poll(&mut self, cx: &mut Context<'_>, phase: u8, step: Duration) -> Poll<Duration> {
        let now = Instant::now();
        let since = match self.since {
            Some((current, since)) if current == phase => since,
            _ => {
                self.since = Some((phase, now));
                self.reset_timer(now + step);
                now
            }
        };
        let Some(timer) = &mut self.timer else { return Poll::Pending };
        ready!(timer.as_mut().poll(cx));
        let now = Instant::now();
        self.reset_timer(now + step);
        Poll::Ready(now - since)
    }

    fn reset_timer(&mut self, at: Instant) {
        match &mut self.timer {
            Some(timer) => timer.as_mut().reset(at),
            None => self.timer = Some(Box::pin(tokio::time::sleep_until(at))),
        }
    }
}

impl<S> TimedStream<S> {
    /// Wraps a connection with the timeouts in `limits`. Also returns the connection's phase, which the caller must update.
    pub(crate) fn new(
        stream: S,
        limits: HttpLimits,
        connections: Budget,
        response_budget: ResponseBudget,
    ) -> (Self, Arc<ConnectionPhase>) {
        let phase = Arc::new(ConnectionPhase(AtomicU8::new(HEAD)));
        let (reading, writing) = (WaitTimer::default(), WaitTimer::default());
        let is_head_too_long = false;
        let timed = Self {
            stream,
            phase: phase.clone(),
            limits,
            connections,
            response_budget,
            reading,
            writing,
            is_head_too_long,
        };
        (timed, phase)
    }

    /// Returns the stream if hyper has refused a head as too long. The caller must then send a response.
    pub(crate) fn into_unanswered(self) -> Option<S> {
        self.is_head_too_long.then_some(self.stream)
    }

    /// Returns whether `bytes` are hyper's own response to a head that is too long, and records that. hyper cannot give it a body.
    fn withholds(&mut self, bytes: &[u8]) -> bool {
        let is_refusal = (bytes.starts_with(b"HTTP/1.1 431 ") || bytes.starts_with(b"HTTP/1.1 414 "))
            && bytes.ends_with(b"\r\n\r\n")
            && self.phase.0.load(Ordering::Relaxed) == HEAD;
        self.is_head_too_long |= is_refusal;
        is_refusal
    }

    /// Checks the timeouts for reading. Returns `Ok`, which signals the end of the stream, to close an idle connection, and an error if the
    /// head of a request takes too long.
    fn poll_read_timeout(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let phase = self.phase.0.load(Ordering::Relaxed);
        let HttpLimits { head, idle, .. } = self.limits;
        loop {
            let waited = match phase {
                BUSY => return Poll::Pending, // the extractors have a timeout for the body
                _ => ready!(self.reading.poll(cx, phase, head.min(idle))),
            };
            match phase {
                HEAD => return Poll::Ready(Err(late("the head of a request"))),
                _ if waited >= idle || is_nearly_full(&self.connections) => return Poll::Ready(Ok(())),
                _ => {} // checks again after another step
            }
        }
    }

    fn poll_write_timeout<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        let timeout = self.limits.answer;
        loop {
            let waited = ready!(self.writing.poll(cx, BUSY, STALLED_MAX.min(timeout)));
            if waited >= timeout || self.response_budget.budget().is_scarce() {
                return Poll::Ready(Err(late("reading the response")));
            }
        }
    }
}

fn late(subject: &str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("{subject} takes too long"))
}

impl<S: AsyncRead + Unpin> AsyncRead for TimedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if Pin::new(&mut self.stream).poll_read(cx, buffer)?.is_pending() {
            return self.poll_read_timeout(cx);
        }
        if buffer.filled().len() > before {
            // The first bytes after a response start the next head and its timeout.
            if self.phase.0.compare_exchange(IDLE, HEAD, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
                self.reading.since = None;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> TimedStream<S> {
    fn poll_sent<T>(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        send: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match send(Pin::new(&mut self.stream), cx) {
            Poll::Pending => self.poll_write_timeout(cx),
            sent => {
                self.writing.since = None;
                sent
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.withholds(bytes) {
            return Poll::Ready(Ok(bytes.len()));
        }
        self.poll_sent(cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [bytes] = slices
            && self.withholds(bytes)
        {
            return Poll::Ready(Ok(bytes.len()));
        }
        self.poll_sent(cx, |stream, cx| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_sent(cx, |stream, cx| stream.poll_flush(cx))
    }

    /// Applies the write timeout, because a TLS shutdown sends `close_notify` and so can block.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_head_too_long {
            return Poll::Ready(Ok(()));
        }
        self.poll_sent(cx, |stream, cx| stream.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    /// A connection whose client does not read.
    struct Stalled;

    impl AsyncWrite for Stalled {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
            Poll::Pending
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    #[tokio::test]
    async fn shutdown_of_stalled_connection_times_out() {
        let limits = HttpLimits { answer: Duration::from_millis(10), ..HttpLimits::default() };
        let connections = Budget::new("connections", 1);
        let (mut stream, _) = TimedStream::new(Stalled, limits, connections, ResponseBudget::new(1 << 20));
        let closed = tokio::time::timeout(Duration::from_secs(20), stream.shutdown()).await.unwrap();
        assert_eq!(closed.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
