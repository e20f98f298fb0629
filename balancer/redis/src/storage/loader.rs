//! Lets an evaluation on its own thread wait for a row or a page, instead of missing it and starting again.

use super::rows::Row;
use super::tree::Page;
use super::tree::page::PageVersion;
use bytes::Bytes;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{mpsc, oneshot};

/// What an evaluation waits for. Dropping the sender makes it continue without.
#[derive(Debug)]
pub(crate) enum Needed {
    /// A row with its version, or `None` if it is absent.
    Row(Bytes, oneshot::Sender<Option<(u64, Row)>>),
    /// A page of the tree with this id.
    Page(u64, PageVersion, oneshot::Sender<Page>),
}

/// The evaluation's end of a channel to the task that reads rows.
#[derive(Debug)]
pub(crate) struct Loader {
    requests: mpsc::Sender<Needed>,
    waits_left: AtomicUsize,
}

impl Loader {
    /// Returns a loader that waits at most `waits_max` times. Waiting reads one row at a time, whereas the rows that an evaluation has
    /// missed are read together.
    pub(crate) fn new(waits_max: usize) -> (Self, mpsc::Receiver<Needed>) {
        let (requests, receiver) = mpsc::channel(1);
        (Self { requests, waits_left: AtomicUsize::new(waits_max) }, receiver)
    }

    /// Blocks the thread until a request is answered. Returns `None` if it is not, and from then on.
    pub(crate) fn wait<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Needed) -> Option<T> {
        let left = self.waits_left.swap(0, Ordering::Relaxed).checked_sub(1)?;
        let (sender, answer) = oneshot::channel();
        self.requests.blocking_send(request(sender)).ok()?;
        let answer = answer.blocking_recv().ok()?;
        self.waits_left.store(left, Ordering::Relaxed);
        Some(answer)
    }
}
