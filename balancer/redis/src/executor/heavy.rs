//! Keeps a round with very many rows from stalling the connections that share its thread.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::{Handle, RuntimeFlavor};

/// Number of rows from which a round is heavy. Sorting, encoding or freeing them takes about a millisecond.
const HEAVY_ROWS_MIN: usize = 5_000;
/// The same for bytes.
const HEAVY_BYTES_MIN: usize = 8 << 20;

/// Whether the next steps of a round take long.
#[derive(Debug, Default)]
pub(super) struct Heavy(AtomicBool);

impl Heavy {
    /// Sets the number of rows and bytes that the next steps handle.
    pub(super) fn set(&self, rows: usize, bytes: usize) {
        self.0.store(rows >= HEAVY_ROWS_MIN || bytes >= HEAVY_BYTES_MIN, Ordering::Relaxed);
    }

    /// Runs a future. While the round is heavy, another thread takes over the runtime's other tasks during each of its steps.
    pub(super) fn run<F: Future>(&self, mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
        poll_fn(move |context| {
            if self.0.load(Ordering::Relaxed) && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
                tokio::task::block_in_place(|| future.as_mut().poll(context))
            } else {
                future.as_mut().poll(context)
            }
        })
    }
}
