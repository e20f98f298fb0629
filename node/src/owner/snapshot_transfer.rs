//! What a leader keeps for the receiver of a Raft snapshot.

use crate::rows::flusher::LogHold;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;

/// The log is kept for this multiple of a snapshot's duration after it was sent. Without a limit, a receiver that
/// never catches up would fill the disk.
const CATCH_UP_FACTOR: u64 = 4;

/// The log of a transfer. Its task releases it early if the receiver has no space.
pub(super) type SharedHold = Arc<Mutex<Option<Arc<LogHold>>>>;

/// A snapshot that is being sent, or whose receiver still needs the entries that were written since.
pub(super) struct Transfer {
    pub(super) term: u64,
    began: u64,
    /// `None` while the snapshot is being sent.
    pub(super) catch_up_until: Option<u64>,
    _log: SharedHold,
    _stream: AbortOnDropHandle<()>,
}

impl Transfer {
    pub(super) fn new(term: u64, now: u64, log: SharedHold, stream: tokio::task::JoinHandle<()>) -> Self {
        Self { term, began: now, catch_up_until: None, _log: log, _stream: AbortOnDropHandle::new(stream) }
    }

    pub(super) fn sent(&mut self, now: u64) {
        self.catch_up_until = Some(now + CATCH_UP_FACTOR * now.saturating_sub(self.began));
    }
}
