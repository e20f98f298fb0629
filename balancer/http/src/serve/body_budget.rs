//! Receives request bodies within the memory for them.
//!
//! A large body is read only after memory for all of it has been charged, so that every body that is being read can be
//! completed. A client that stops sending loses its charge as soon as others wait for it.

use axum::body::{Body, HttpBody};
use axum::http::{Request, header};
use bytes::Bytes;
use shkv_net::budget::{Charge, SILENCE_MAX};
use shkv_proto::limits::VALUE_BYTES_MAX;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::time::Duration;

/// Maximum size of a request body, equal to the maximum size of a value.
pub(crate) const BODY_BYTES_MAX: usize = VALUE_BYTES_MAX;
/// How long a refused request may continue to send its body.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(10);

/// The reason why a body was not received.
#[derive(Debug)]
pub(crate) enum ReceiveError {
    /// It exceeds [`BODY_BYTES_MAX`].
    TooLarge,
    /// The client sent nothing for [`SILENCE_MAX`] while other requests waited for memory.
    Stalled,
    /// The connection ended, or the body could not be decoded.
    Invalid(axum::Error),
}

/// Reads a body to its end. `length` is the announced one; a small body has no `charge`.
pub(crate) async fn receive(
    mut body: Body,
    length: Option<usize>,
    charge: Option<&Charge>,
) -> Result<Bytes, ReceiveError> {
    let mut received = Vec::new();
    loop {
        let chunk = match tokio::time::timeout(SILENCE_MAX, poll_fn(|cx| Pin::new(&mut body).poll_frame(cx))).await {
            Ok(Some(frame)) => frame.map_err(ReceiveError::Invalid)?.into_data().unwrap_or_default(),
            Ok(None) => return Ok(received.into()),
            Err(_) if charge.is_some_and(|charge| charge.budget().has_waiters()) => return Err(ReceiveError::Stalled),
            Err(_) => continue,
        };
        if received.is_empty() && Some(chunk.len()) == length {
            return Ok(chunk);
        }
        if received.len() + chunk.len() > BODY_BYTES_MAX {
            return Err(ReceiveError::TooLarge);
        }
        received.reserve_exact(length.unwrap_or(0).saturating_sub(received.len()));
        received.extend_from_slice(&chunk);
    }
}

/// Reads and discards a body, up to the size limit. Closing the connection while the client still sends could discard
/// the response before the client reads it.
pub(crate) async fn discard<B: HttpBody<Data = Bytes>>(request: Request<B>) {
    if request.headers().contains_key(header::EXPECT) {
        return; // the client has sent none
    }
    let mut body = pin!(request.into_body());
    let mut bytes_left = BODY_BYTES_MAX;
    let discarding = async {
        while let Some(Ok(frame)) = poll_fn(|cx| body.as_mut().poll_frame(cx)).await
            && let Some(left) = bytes_left.checked_sub(frame.data_ref().map_or(0, Bytes::len))
        {
            bytes_left = left;
        }
    };
    let _ = tokio::time::timeout(DISCARD_TIME_MAX, discarding).await; // the caller responds in any case
}
