//! Sends one attempt at a request over a link, and limits its time.

#![expect(clippy::disallowed_methods, reason = "reads the clock and starts timers: for deadlines")]

use shkv_net::call::Span;
use shkv_net::link::{CallError, Link, LinkError, done_or_failure};
use shkv_proto::frame::Frame;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Maximum time for which an attempt waits for a connection, so that there is time left for another node.
pub(crate) const CONNECT_TIME_MAX: Duration = Duration::from_millis(500);
/// Minimum timeout of an attempt. An attempt otherwise gets at most half of the remaining time, so that another replica can be tried.
const ATTEMPT_MIN: Duration = Duration::from_millis(500);

/// Returns the span of a call that starts now. The timeout is limited to an hour.
pub(crate) fn span_of(timeout: Duration) -> Span {
    let started = Instant::now();
    let timeout_max = Duration::from_millis(u64::from(shkv_proto::limits::DEADLINE_MS_MAX));
    Span { started, deadline: started + timeout.min(timeout_max) }
}

/// Returns the deadline of an attempt that starts at `now`. It leaves time for another attempt.
pub(crate) fn attempt_deadline(deadline: Instant, now: Instant) -> Instant {
    deadline.min(now + (deadline.saturating_duration_since(now) / 2).max(ATTEMPT_MIN))
}

/// Sends a frame once and returns the response. `now` may be slightly in the past.
pub(crate) async fn attempt(link: &Link, frame: Frame, now: Instant, until: Instant) -> Result<Frame, CallError> {
    Ok(done_or_failure(send(link, frame, now, until).await?)?)
}

/// The future of a response. It is kept small, because it is moved several times.
pub(crate) enum PendingResponse<'a> {
    Sent(oneshot::Receiver<Result<Frame, LinkError>>),
    /// Waits until the link is connected and flow control allows another request, or has its own timer.
    Waiting(Pin<Box<dyn Future<Output = Result<Frame, LinkError>> + Send + 'a>>),
}

pub(crate) fn send(link: &Link, mut frame: Frame, now: Instant, until: Instant) -> PendingResponse<'_> {
    if link.is_up() && link.runs_here() {
        match link.try_send(frame, now, until) {
            Ok(answer) => return PendingResponse::Sent(answer),
            Err(unsent) => frame = unsent,
        }
    }
    PendingResponse::Waiting(Box::pin(async move {
        link.connected(until.min(Instant::now() + CONNECT_TIME_MAX)).await?;
        let answer = timeout_at(until, link.send(frame, until).await).await.map_err(|_| LinkError::Expired)?;
        answer.unwrap_or_else(|_| Err(closed()))
    }))
}

fn closed() -> LinkError {
    LinkError::Lost("the link was closed".into())
}

impl Future for PendingResponse<'_> {
    type Output = Result<Frame, LinkError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Self::Sent(answer) => Pin::new(answer).poll(context).map(|ended| ended.unwrap_or_else(|_| Err(closed()))),
            Self::Waiting(answer) => answer.as_mut().poll(context),
        }
    }
}
