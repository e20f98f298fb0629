//! Requests of a backup and of a restore: copying rows together with later changes, pausing writes, and writing rows to closed shards.

use super::CopyProgress;
use crate::ids::{KeyspaceId, ShardId, SnapshotId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Head of [`crate::Kind::CopyRows`]: reads the next rows of a shard, as a reshard does. The response head is a
/// [`FetchRowsDone`](super::FetchRowsDone).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyRows {
    /// Keyspace of the shard.
    pub keyspace: KeyspaceId,
    /// Progress of the copy so far.
    pub progress: CopyProgress,
}

/// Head of [`crate::Kind::CopyAt`]. The response head is a [`FetchRowsDone`](super::FetchRowsDone).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyAt {
    /// Keyspace of the shard.
    pub keyspace: KeyspaceId,
    /// The snapshot.
    pub id: SnapshotId,
    /// The requested rows.
    pub rows: RowsToCopy,
    /// Size after which the response gets no further row.
    pub bytes_max: u32,
}

/// The rows of a [`CopyAt`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RowsToCopy {
    /// The rows from this key on. `copied_before` of the response is the key at which to continue.
    From(Vec<u8>),
    /// The row or a deletion for each of the first keys, at least for one.
    Keys(Vec<Bytes>),
}

/// Head of [`crate::Kind::ListChanged`], sent to the leader of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListChanged {
    /// Keyspace of the shard.
    pub keyspace: KeyspaceId,
    /// Random number of the caller. The node keeps the keys that it has not read yet.
    pub reader: u64,
    /// The revision after which changes are wanted; `None` for the current one.
    pub after: Option<u64>,
}

/// Response head of a [`ListChanged`].
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListChangedDone {
    /// The keys, each with the revision of its last change. A key that has changed again after `upto` may be missing.
    pub keys: Vec<(Bytes, u64)>,
    /// The revision after which the next request continues.
    pub upto: u64,
    /// Revision of the shard.
    pub revision: u64,
}

/// Head of [`crate::Kind::RecordBackup`], sent to a balancer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecordBackup {
    /// Time of the moment, in milliseconds since 1970.
    pub unix_ms: u64,
    /// Milliseconds until the next moment is due; 0 if that is not known.
    pub every_ms: u64,
}

/// Head of [`crate::Kind::PauseWrites`]: queries the revision of a shard while no transaction over several shards is pending in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PauseWrites {
    /// Time for which the node delays new writes, at most [`crate::limits::WRITE_PAUSE_MS_MAX`]; 0 resumes them.
    pub pause_ms: u32,
}

/// Response head of a [`PauseWrites`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PauseWritesDone {
    /// Revision of the shard.
    pub revision: u64,
}

/// Head of [`crate::Kind::Advance`]: raises the revision of a shard, so that later versions of its rows are higher. The response head
/// is a [`WriteDone`](super::WriteDone).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Advance {
    /// Keyspace of the shard.
    pub keyspace: KeyspaceId,
    /// Minimum revision of the shard afterwards.
    pub revision: u64,
}

/// Maximum length of [`Restore::moment`].
pub const MOMENT_BYTES_MAX: usize = 256;
/// The [`RestoreState::moment`] of a shard that has started closed, until a restore replaces it.
pub const AWAITED_MOMENT: &str = "(awaited)";

/// The tail of a balancer's response to [`crate::Kind::Map`] while its cluster waits for its restore.
pub const AWAITS_RESTORE_TAIL: &[u8] = &[1];

/// Returns the error for clients of a cluster that waits for its restore.
#[must_use]
pub fn awaiting_restore() -> super::Failure {
    super::Failure::Busy { retry_after_ms: 500, text: "the cluster waits for its restore: run `shkv restore`".into() }
}

/// Head of [`crate::Kind::ClaimKeyspace`], sent to a balancer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClaimKeyspace {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// As in [`Restore::moment`].
    pub moment: String,
    /// The requested step.
    pub step: ClaimStep,
}

/// A step of a [`ClaimKeyspace`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClaimStep {
    /// Claims the keyspace, if it has no other job, and still has this name and these shards.
    Acquire {
        /// Name of the keyspace.
        name: String,
        /// Each shard with the revision for its [`RestoreStep::Begin`]; `None` if it is closed already.
        shards: Vec<(ShardId, Option<u64>)>,
    },
    /// Ends the claim, unless a shard is closed.
    Release,
}

/// Head of [`crate::Kind::Restore`]: closes an empty shard to clients until all rows of a backup are written to it. The response head is a
/// [`RestoreDone`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Restore {
    /// Keyspace of the shard.
    pub keyspace: KeyspaceId,
    /// Description of the backup, for operators. An interrupted restore can be continued only with the same text.
    pub moment: String,
    /// The requested step.
    pub step: RestoreStep,
}

/// A step of a restore. Each can be repeated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RestoreStep {
    /// Only queries the state.
    Query,
    /// Closes the shard, if no write was applied since this revision.
    Begin {
        /// Revision at which the shard had no rows.
        revision: u64,
    },
    /// Records that the shard has all rows.
    Complete,
    /// Opens the shard.
    Open,
    /// Changes the moment of a shard that is closed and not complete, if no write was applied since this revision.
    Replace {
        /// Revision at which the client has read the shard.
        revision: u64,
    },
}

/// Response head of a [`Restore`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreDone {
    /// The restore in progress after this step; `None` if the shard serves clients.
    pub restore: Option<RestoreState>,
}

/// A restore in progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreState {
    /// As in [`Restore::moment`].
    pub moment: String,
    /// Whether the shard has all rows.
    pub is_complete: bool,
}
