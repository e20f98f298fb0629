//! Limits the memory of request bodies, over all connections of the process.
//!
//! A large body is read only after memory for all of it has been reserved, so that every body that is being read can be
//! completed. A client that stops sending loses its reservation as soon as others wait for it.

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use shkv_net::intake::{FREE_BYTES, SILENCE_MAX};
use shkv_proto::limits::VALUE_BYTES_MAX;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};
use tokio_util::task::TaskTracker;

/// Maximum size of a request body, equal to the maximum size of a value.
pub(crate) const BODY_BYTES_MAX: usize = VALUE_BYTES_MAX;

/// The memory for request bodies.
#[derive(Clone, Debug)]
pub(crate) struct BodyBudget {
    free_kib: Arc<Semaphore>,
    /// Counts the requests that wait for memory.
    waiters: TaskTracker,
}

/// The memory for one body, which is released when this value is dropped. A small body needs none.
#[derive(Debug)]
pub(crate) struct Reservation(Option<(OwnedSemaphorePermit, TaskTracker)>);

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

impl BodyBudget {
    /// Creates a budget of this size.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { free_kib: Arc::new(Semaphore::new(bytes_max >> 10)), waiters: TaskTracker::new() }
    }

    /// Waits for the memory of a body. Small bodies do not wait: the connection limit bounds them.
    pub(crate) async fn reserve(&self, length: Option<usize>) -> Result<Reservation, AcquireError> {
        let bytes = length.unwrap_or(BODY_BYTES_MAX);
        if bytes <= FREE_BYTES {
            return Ok(Reservation(None));
        }
        let _waiting = self.waiters.token();
        let permit = self.free_kib.clone().acquire_many_owned(bytes.div_ceil(1024) as u32).await?;
        Ok(Reservation(Some((permit, self.waiters.clone()))))
    }
}

impl Reservation {
    /// Reads the body to its end.
    pub(crate) async fn receive(&self, mut body: Body) -> Result<Bytes, ReceiveError> {
        let (mut chunks, mut bytes) = (Vec::<Bytes>::new(), 0);
        loop {
            let chunk = match tokio::time::timeout(SILENCE_MAX, poll_fn(|cx| Pin::new(&mut body).poll_frame(cx))).await
            {
                Ok(Some(frame)) => frame.map_err(ReceiveError::Invalid)?.into_data().unwrap_or_default(),
                Ok(None) if chunks.len() == 1 => return Ok(chunks.remove(0)),
                Ok(None) => return Ok(chunks.concat().into()),
                Err(_) if self.blocks_others() => return Err(ReceiveError::Stalled),
                Err(_) => continue,
            };
            bytes += chunk.len();
            if bytes > BODY_BYTES_MAX {
                return Err(ReceiveError::TooLarge);
            }
            chunks.push(chunk);
        }
    }

    /// A request that is served at once also counts as a waiter for a moment. One that is blocked takes all free
    /// permits.
    fn blocks_others(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|(permit, waiters)| !waiters.is_empty() && permit.semaphore().available_permits() == 0)
    }
}
