//! Requests for snapshots that wait for their coordinator's next attempt.

use parking_lot::Mutex;
use shkv_proto::KeyspaceId;
use shkv_proto::limits::SNAPSHOTS_MAX;
use shkv_proto::message::{Failure, TakeSnapshotDone};
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// Maximum number of queues.
const QUEUES_MAX: usize = 2_048;

/// What a request needs of an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wanted {
    /// A snapshot.
    Snapshot {
        /// Time after which it expires.
        keep_ms: u32,
    },
    /// A snapshot for a backup, and the revisions of the shards.
    Copy {
        /// Time after which it expires.
        keep_ms: u32,
    },
    /// The revisions of the shards.
    Revisions,
    /// The next mark of the keyspace's history.
    History,
}

impl Wanted {
    /// Returns whether a backup has made the request.
    #[must_use]
    pub fn is_for_backup(self) -> bool {
        matches!(self, Self::Copy { .. } | Self::Revisions)
    }
}

/// A waiting request.
#[derive(Debug)]
pub struct SnapshotRequest {
    /// What it needs.
    pub wanted: Wanted,
    /// Receives the result of the attempt.
    pub reply: oneshot::Sender<Result<TakeSnapshotDone, Failure>>,
}

/// The waiting requests, by their sorted keyspaces.
///
/// # Invariants
/// * Exactly one task serves each queue, even an empty one.
#[derive(Debug, Default)]
pub struct SnapshotQueues(Mutex<BTreeMap<Vec<KeyspaceId>, Vec<SnapshotRequest>>>);

impl SnapshotQueues {
    /// Adds a request. Returns whether its queue is new, so that the caller must start the task.
    ///
    /// # Errors
    /// [`Failure::Busy`] if too many requests wait.
    pub fn push(&self, keyspaces: &[KeyspaceId], request: SnapshotRequest) -> Result<bool, Failure> {
        let mut queues = self.0.lock();
        let is_new = !queues.contains_key(keyspaces);
        if queues.get(keyspaces).map_or(queues.len() >= QUEUES_MAX, |queue| queue.len() >= SNAPSHOTS_MAX) {
            return Err(Failure::Busy { retry_after_ms: 100, text: "too many snapshots are being taken".into() });
        }
        queues.entry(keyspaces.to_vec()).or_default().push(request);
        Ok(is_new)
    }

    /// Returns the requests of the next attempt, whose callers still wait. If there is none, removes the queue, and its task must end.
    pub fn take(&self, keyspaces: &[KeyspaceId]) -> Option<Vec<SnapshotRequest>> {
        let mut queues = self.0.lock();
        let queue = queues.get_mut(keyspaces)?;
        queue.retain(|request| !request.reply.is_closed());
        // Backups get an attempt of their own, because only they may exceed the limit of snapshots.
        let has_backup = queue.iter().any(|request| request.wanted.is_for_backup());
        let requests = Vec::from_iter(queue.extract_if(.., |request| request.wanted.is_for_backup() == has_backup));
        if requests.is_empty() {
            queues.remove(keyspaces);
            return None;
        }
        Some(requests)
    }
}
