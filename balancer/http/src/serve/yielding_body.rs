//! A compressed response body that yields to other tasks. The compressor runs on the balancer's thread, and would
//! otherwise delay all clients until it has finished a large value.

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Number of compressed bytes between two yields. The compressor returns at most 4 KiB at a time.
const YIELD_AFTER_BYTES: usize = 8 << 10;

/// Returns the same frames, and yields between them. It must wrap the compressor's output: when the input is pending,
/// the compressor flushes and polls it again.
pub(crate) fn yielding(body: Body) -> Body {
    Body::new(YieldingBody { body, returned_bytes: 0, pause: None })
}

struct YieldingBody {
    body: Body,
    /// Bytes since the last yield.
    returned_bytes: usize,
    /// A task that only wakes itself would run again before the runtime polls the sockets.
    pause: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl HttpBody for YieldingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        if this.returned_bytes >= YIELD_AFTER_BYTES {
            let pause = this.pause.get_or_insert_with(|| Box::pin(tokio::task::yield_now()));
            ready!(pause.as_mut().poll(cx));
            this.pause = None;
            this.returned_bytes = 0;
        }
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            this.returned_bytes += frame.data_ref().map_or(0, Bytes::len);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
