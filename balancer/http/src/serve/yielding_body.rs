//! A response body that makes its compressor yield to other tasks. The compressor runs on the balancer's thread, and
//! would otherwise delay all clients until it has finished a large value.

#![expect(clippy::disallowed_methods, reason = "starts a task: to wait for a turn of the runtime")]

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::task::JoinHandle;

/// Number of uncompressed bytes between two yields. The compressor ends a block at each, which costs a few bytes.
const YIELD_AFTER_BYTES: usize = 64 << 10;

/// Returns the same bytes in slices, and yields between them. It must wrap the compressor's input: megabytes of a
/// repetitive value may pass before there is any output.
pub(crate) fn yielding(body: Body) -> Body {
    Body::new(YieldingBody { body, rest: Bytes::new(), returned_bytes: 0, pause: None })
}

struct YieldingBody {
    body: Body,
    /// The part of the last frame that has not been returned.
    rest: Bytes,
    /// Bytes since the last yield.
    returned_bytes: usize,
    /// A task that ends after the runtime has polled the sockets. `yield_now` alone would be ready at its second poll,
    /// and the compressor polls a pending input again without yielding.
    pause: Option<JoinHandle<()>>,
}

impl HttpBody for YieldingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        if this.returned_bytes == YIELD_AFTER_BYTES {
            let pause = this.pause.get_or_insert_with(|| tokio::spawn(tokio::task::yield_now()));
            let _ = ready!(Pin::new(pause).poll(cx)); // fails only if the runtime shuts down
            this.pause = None;
            this.returned_bytes = 0;
        }
        if this.rest.is_empty() {
            match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => this.rest = frame.into_data().unwrap_or_default(),
                other => return Poll::Ready(other),
            }
        }
        let slice = this.rest.split_to(this.rest.len().min(YIELD_AFTER_BYTES - this.returned_bytes));
        this.returned_bytes += slice.len();
        Poll::Ready(Some(Ok(Frame::data(slice))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let size = self.body.size_hint().exact();
        size.map_or_else(SizeHint::new, |bytes| SizeHint::with_exact(bytes + self.rest.len() as u64))
    }
}
