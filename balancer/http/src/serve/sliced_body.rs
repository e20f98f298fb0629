//! A response body that yields to other tasks while it is compressed. The compressor runs on the balancer's thread, and
//! would otherwise delay all clients until it has finished a large value.

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Number of bytes between two yields. Compressing them takes a few milliseconds.
const SLICE_BYTES: usize = 64 << 10;

/// Returns the same bytes in slices, and yields after each.
pub(crate) fn sliced(body: Body) -> Body {
    if body.size_hint().upper().is_some_and(|bytes| bytes <= SLICE_BYTES as u64) {
        return body;
    }
    Body::new(SlicedBody { body, rest: Bytes::new(), bytes_until_yield: SLICE_BYTES, yielding: None })
}

struct SlicedBody {
    body: Body,
    /// The part of the current frame that has not been returned yet.
    rest: Bytes,
    bytes_until_yield: usize,
    /// A task that only wakes itself would run again before the runtime polls the sockets.
    yielding: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl HttpBody for SlicedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        if this.bytes_until_yield == 0 {
            let yielding = this.yielding.get_or_insert_with(|| Box::pin(tokio::task::yield_now()));
            ready!(yielding.as_mut().poll(cx));
            this.yielding = None;
            this.bytes_until_yield = SLICE_BYTES;
        }
        if this.rest.is_empty() {
            match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => this.rest = frame.into_data().unwrap_or_default(),
                other => return Poll::Ready(other),
            }
        }
        let slice = this.rest.split_to(this.rest.len().min(this.bytes_until_yield));
        this.bytes_until_yield -= slice.len();
        Poll::Ready(Some(Ok(Frame::data(slice))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let unread_bytes = self.body.size_hint().exact();
        unread_bytes.map_or_else(SizeHint::new, |bytes| SizeHint::with_exact(bytes + self.rest.len() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::to_bytes;

    #[tokio::test]
    async fn slices_keep_bytes_and_length() {
        for length in [0, SLICE_BYTES, SLICE_BYTES + 1, 3 * SLICE_BYTES] {
            let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let body = sliced(Body::from(bytes.clone()));
            assert_eq!(body.size_hint().exact(), Some(length as u64));
            assert!(to_bytes(body, usize::MAX).await.unwrap() == bytes, "{length} bytes");
        }
    }
}
