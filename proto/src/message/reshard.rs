//! Messages of a reshard: the controller drives the target shards, and their leaders copy rows from the source shards.

use super::{BatchDone, Failure, RetryId};
use crate::ids::{KeyspaceId, ShardId};
use crate::map::Part;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Head of [`crate::Kind::CopyShards`], sent to the leader of a target shard, which the header names. Starts the copy; a repeated
/// request only returns the progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyShards {
    /// The keyspace that the target shard will serve.
    pub keyspace: KeyspaceId,
    /// The source shards, which currently serve the target's keys.
    pub from: Vec<ShardId>,
}

/// Response head of a [`CopyShards`].
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyShardsDone {
    /// Approximate number of rows that the target has copied.
    pub rows_scanned: u64,
    /// Estimated total number of source rows.
    pub rows_total: u64,
    /// Whether the copy has caught up with the sources.
    pub is_ready: bool,
    /// Whether the target shard serves requests.
    pub is_open: bool,
    /// The error that blocks the copy.
    pub error: Option<String>,
}

/// Tail of a [`FetchRows`] to which only the leader of an open source may respond.
pub const FROM_LEADER: &[u8] = &[1];

/// Tail of a [`CopyShards`], a [`FetchRows`] or a [`Close`](super::Close) for a reshard that empties its keyspace: it
/// copies only the rows in [`KEPT_BY_EMPTYING`](crate::reserved::KEPT_BY_EMPTYING). Implies [`FROM_LEADER`].
pub const EMPTYING: &[u8] = &[2];

/// Number of revisions that the target of such a reshard skips. Its sources report their rows as deleted at these.
pub const EMPTYING_REVISIONS: u64 = 1 << 28;

/// Head of [`crate::Kind::FetchRows`], sent by the leader of a target shard to the source shard that the header names. Any replica
/// that has reached the revision in `progress` may respond, unless the tail is [`FROM_LEADER`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FetchRows {
    /// Part of the keyspace that the target shard holds.
    pub part: Part,
    /// What the target has copied so far.
    pub progress: CopyProgress,
    /// Closes the source shard for writes.
    pub close: bool,
    /// Requests further rows, not only changes of the rows copied so far.
    pub include_rows: bool,
}

/// Progress of copying one source shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyProgress {
    /// All keys below this one are copied; `None` when all keys are.
    pub copied_before: Option<Vec<u8>>,
    /// The copied rows include all changes of the source up to this revision.
    pub upto: u64,
    /// Number of stored write outcomes copied.
    pub outcomes: u64,
    /// Whether the copy is complete and final: the source is closed.
    pub is_final: bool,
    /// Whether the rows are copied again, because the source no longer stored the changes that were missing. The target must then remove
    /// rows that the source has deleted since the first copy.
    pub is_recopy: bool,
}

impl Default for CopyProgress {
    /// Returns the progress of a copy that has not started.
    fn default() -> Self {
        Self { copied_before: Some(vec![]), upto: 0, outcomes: 0, is_final: false, is_recopy: false }
    }
}

/// Response head of a [`FetchRows`]; the tail is the values of the rows, followed by stored write outcomes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FetchRowsDone {
    /// Progress of the copy after this response.
    pub progress: CopyProgress,
    /// Current rows, in the order in which they must be applied.
    pub rows: Vec<CopiedRow>,
    /// Revision of the source shard.
    pub revision: u64,
    /// Shard clock of the source, in milliseconds since 1970.
    pub clock_ms: u64,
    /// Log time of the source in milliseconds, by which it evicts stored write outcomes.
    pub log_time_ms: u64,
    /// Number of rows in this response that are not changes.
    pub rows_scanned: u64,
    /// Estimated number of rows in the source shard.
    pub rows_total: u64,
}

/// Copied row, without its value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopiedRow {
    /// The key.
    pub key: Bytes,
    /// Its version, which the copy keeps.
    pub version: u64,
    /// Expiry time in milliseconds since 1970; `None` if it never expires.
    pub expires: Option<u64>,
    /// Length of its value in the tail; `None` if the row was removed.
    pub value_bytes: Option<u32>,
}

/// Head of [`crate::Kind::FindOutcome`]: looks up the outcome of a retried batch. It is sent to every shard that the batch touches,
/// because after a reshard the outcome is stored in a target shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FindOutcome {
    /// Id of the batch.
    pub id: RetryId,
}

/// Response head of a [`FindOutcome`]; the tail is the values that the batch read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FindOutcomeDone {
    /// The outcome, or `None` if this shard does not store it.
    pub outcome: Option<Result<BatchDone, Failure>>,
}
