//! The bytes of one message, which hyper keeps for as long as the client does not read.
//!
//! A message of the gateway is never split into several frames of its body. Each would be a chunk of HTTP/1.1, and
//! clients such as etcd3gw parse each chunk as a message.

use bytes::buf::Chain;
use bytes::{Buf, Bytes};
use shkv_net::budget::{Budget, SILENCE_MAX};
use std::io::IoSlice;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Awaits the progress of a client. Returns `None` if it takes [`SILENCE_MAX`] while others need the budget.
pub(crate) async fn unless_stalled<T>(budget: &Budget, progress: impl Future<Output = T>) -> Option<T> {
    let mut progress = pin!(progress);
    loop {
        let refusals = budget.refusals();
        match timeout(SILENCE_MAX, progress.as_mut()).await {
            Ok(result) => return Some(result),
            Err(_) if budget.is_scarce() || budget.refusals() != refusals => return None,
            Err(_) => {}
        }
    }
}

/// An encoded message.
pub(crate) struct Payload {
    bytes: Chain<Bytes, Bytes>,
    /// Set for a large one: whether a part was sent lately, and the signal that it is dropped.
    progress: Option<(Arc<AtomicBool>, DropGuard)>,
}

impl From<Vec<u8>> for Payload {
    fn from(bytes: Vec<u8>) -> Self {
        Self { bytes: Bytes::from(bytes).chain(Bytes::new()), progress: None }
    }
}

impl Payload {
    /// Returns a message whose `rest` is charged to `budget`, and a future that ends when it is sent. That cancels
    /// `stalled` if the client reads none of it while others need the memory.
    pub(crate) fn large(
        start: Vec<u8>,
        rest: Bytes,
        budget: Budget,
        stalled: CancellationToken,
    ) -> (Self, impl Future<Output = ()>) {
        let has_advanced = Arc::new(AtomicBool::new(false));
        let dropped = CancellationToken::new();
        let progress = Some((has_advanced.clone(), dropped.clone().drop_guard()));
        let sent = async move {
            while unless_stalled(&budget, dropped.cancelled()).await.is_none() {
                if !has_advanced.swap(false, Ordering::Relaxed) {
                    stalled.cancel();
                }
            }
        };
        (Self { bytes: Bytes::from(start).chain(rest), progress }, sent)
    }
}

impl Buf for Payload {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.chunk()
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        self.bytes.chunks_vectored(slices)
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        if let Some((has_advanced, _)) = &self.progress {
            has_advanced.fetch_or(count > 0, Ordering::Relaxed);
        }
    }
}
