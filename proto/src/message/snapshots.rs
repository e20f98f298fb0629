//! Snapshots of keyspaces and their history: the requests of clients, and those by which a coordinator marks the shards.

use super::{Failure, GetMany, RefusalCode, TxnId};
use crate::ids::{KeyspaceId, NodeId, ShardId, SnapshotId};
use crate::limits::{HISTORY_MS_MAX, HISTORY_MS_MIN, SNAPSHOT_AGE_MS_MAX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Head of [`crate::Kind::TakeSnapshot`], sent to the leader of the lowest shard of the keyspaces.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TakeSnapshot {
    /// The keyspaces.
    pub keyspaces: Vec<KeyspaceId>,
    /// What the snapshot is for.
    pub purpose: SnapshotPurpose,
}

/// The purpose of a [`TakeSnapshot`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SnapshotPurpose {
    /// To read the rows as they are now.
    Read {
        /// Time after which the snapshot expires unless it is renewed.
        keep_ms: u32,
    },
    /// To read the rows of one keyspace at the last moment of its history that is not after a time.
    ReadPast {
        /// Time after which the snapshot expires unless it is renewed.
        keep_ms: u32,
        /// The time, in milliseconds since 1970.
        unix_ms: u64,
    },
    /// To get the revisions of all shards at one moment. No rows are kept.
    Backup,
    /// To copy the rows for a backup. Also returns the revisions.
    Copy {
        /// Time after which the snapshot expires unless it is renewed.
        keep_ms: u32,
    },
}

/// Response head of a [`TakeSnapshot`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TakeSnapshotDone {
    /// The snapshot.
    pub id: SnapshotId,
    /// Its time by the coordinator's clock, in milliseconds since 1970.
    pub unix_ms: u64,
    /// For a backup, the revision of each shard.
    pub revisions: Vec<(ShardId, u64)>,
}

/// Head of [`crate::Kind::KeepSnapshot`], sent like a [`TakeSnapshot`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeepSnapshot {
    /// The keyspaces of the snapshot.
    pub keyspaces: Vec<KeyspaceId>,
    /// The snapshot.
    pub id: SnapshotId,
    /// Time from now for which the snapshot is kept at least; 0 releases it.
    pub keep_ms: u32,
}

/// Head of [`crate::Kind::ListSnapshots`], sent like a [`TakeSnapshot`]. The response head is a list of [`ListedSnapshot`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListSnapshots {
    /// The keyspace.
    pub keyspace: KeyspaceId,
}

/// Tail of the response to [`crate::Kind::ListSnapshots`]: the length of the keyspace's history, in milliseconds.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HistoryLength {
    /// Its setting; 0 if it has none.
    pub keep_ms: u64,
    /// The length without a setting. It is 0 except in an etcd keyspace.
    pub default_ms: u64,
}

/// A snapshot of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedSnapshot {
    /// The snapshot.
    pub id: SnapshotId,
    /// The time of its rows, in milliseconds since 1970.
    pub unix_ms: u64,
    /// Time after which it expires unless it is renewed, in milliseconds.
    pub expires_in_ms: u64,
}

/// Head of [`crate::Kind::SetHistory`], sent to the leader of the keyspace's lowest shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetHistory {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// Time for which earlier rows and changes are kept; 0 for none.
    pub keep_ms: u64,
}

/// Head of [`crate::Kind::GetManyAt`]. The response is that of a [`GetMany`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GetManyAt<'a> {
    /// The keys.
    #[serde(borrow)]
    pub get: GetMany<'a>,
    /// The snapshot.
    pub id: SnapshotId,
}

/// Head of [`crate::Kind::MarkShard`]: a request of a snapshot's coordinator to the leader of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MarkShard {
    /// Checks that the shard has a leader and serves clients. The response head is a [`ProbeDone`].
    Probe {
        /// Whether the shard clock is advanced first, so that a snapshot has no rows that expired before it was requested.
        advances_clock: bool,
    },
    /// Stops proposing entries. The response head is a [`HoldDone`].
    Hold {
        /// Random number of the coordinator's attempt.
        attempt: u64,
        /// Time after which the hold ends by itself.
        hold_ms: u32,
    },
    /// Ends a hold without a mark.
    Resume {
        /// The attempt of the hold.
        attempt: u64,
    },
    /// Changes the marks by an entry in the log. The response head is a [`WriteDone`](super::WriteDone).
    Change(MarkChange),
}

/// Response head of a [`MarkShard::Probe`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProbeDone {
    /// The shard's history setting.
    pub history: HistorySetting,
    /// The last mark of its history, if no row has changed since.
    pub current_mark: Option<SnapshotId>,
}

/// Response head of a [`MarkShard::Hold`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HoldDone {
    /// The leader's term.
    pub term: u64,
    /// Index of the last entry, which is applied.
    pub index: u64,
    /// The committed transactions that this shard coordinates, and that may be unfinished in other shards.
    pub decided: Vec<TxnId>,
    /// The transactions that have locks in this shard.
    pub prepared: Vec<TxnId>,
}

/// A change of a shard's marks. A mark is the revision of the shard in a snapshot, or at a moment of its history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MarkChange {
    /// Ends a hold, and marks the rows as they were during it.
    Add(NewMarks),
    /// Renews the mark of a snapshot.
    Renew {
        /// The snapshot.
        id: SnapshotId,
        /// Time from now for which it is kept at least.
        keep_ms: u32,
    },
    /// Removes the marks with these ids, if they exist, and all marks that have expired.
    Remove(Vec<SnapshotId>),
    /// Creates the mark of a snapshot from a mark of the history.
    Copy {
        /// The mark of the history.
        from: SnapshotId,
        /// The new snapshot.
        id: SnapshotId,
        /// Time after which it expires.
        keep_ms: u32,
    },
    /// Replaces the history setting, if this one is newer.
    SetHistory(HistorySetting),
}

/// The marks that a [`MarkChange::Add`] creates.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewMarks {
    /// The attempt of the hold.
    pub attempt: u64,
    /// [`HoldDone::term`].
    pub term: u64,
    /// [`HoldDone::index`].
    pub index: u64,
    /// The transactions with locks in this shard that were committed during the hold. They are finished before the marks.
    pub committed: Vec<TxnId>,
    /// The time of the hold, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The new snapshots, each with the milliseconds after which it expires.
    pub snapshots: Vec<(SnapshotId, u32)>,
    /// The new mark of the history.
    pub history: Option<SnapshotId>,
    /// Marks of the history that are removed, because they are close to others.
    pub thinned: Vec<SnapshotId>,
}

/// How long a shard keeps its history. Of two settings the greater one is newer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct HistorySetting {
    /// Number of times that the keyspace's setting was changed.
    pub number: u64,
    /// Time in milliseconds; 0 for no history.
    pub keep_ms: u64,
}

/// Checks the time for which a snapshot is kept.
///
/// # Errors
/// A refusal with the limits.
pub fn check_snapshot_ttl(keep_ms: u128) -> Result<u32, Failure> {
    u32::try_from(keep_ms).ok().filter(|ms| (1..=SNAPSHOT_AGE_MS_MAX).contains(ms)).ok_or_else(|| {
        let text = format!("the snapshot's time to live is {keep_ms} ms; it must be from 1 ms to 24 hours");
        Failure::refusal(RefusalCode::Malformed, text)
    })
}

/// Checks the time for which a history is kept.
///
/// # Errors
/// A refusal with the limits.
pub fn check_history(keep_ms: u128) -> Result<u64, Failure> {
    let is_valid = |ms: &u64| *ms == 0 || (HISTORY_MS_MIN..=HISTORY_MS_MAX).contains(ms);
    u64::try_from(keep_ms).ok().filter(is_valid).ok_or_else(|| {
        let text = format!("the history is {keep_ms} ms long; it must be from 1 second to 30 days, or 0 for none");
        Failure::refusal(RefusalCode::Malformed, text)
    })
}

/// Returns the refusal of a request for a snapshot that a shard no longer has.
#[must_use]
pub fn snapshot_lost() -> Failure {
    let text = "the snapshot no longer exists: it has expired or was released, or its keyspace was resharded";
    Failure::refusal(RefusalCode::Forgotten, text)
}

/// What a node reports about snapshots and histories; follows the [`NodeDetails`](super::NodeDetails). More data may follow it.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeHistory {
    /// Bytes of old rows and changes on its disk.
    pub bytes: u64,
    /// Its limit for them.
    pub bytes_max: u64,
    /// The keyspaces with snapshots or a history, as far as the shards that it leads show them.
    pub keyspaces: Vec<(KeyspaceId, KeyspaceHistory)>,
}

/// The snapshots and the history of a keyspace.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyspaceHistory {
    /// The history setting.
    pub setting: HistorySetting,
    /// The earliest time that can be read, in milliseconds since 1970; 0 if there is none.
    pub start_unix_ms: u64,
    /// Number of snapshots.
    pub snapshots: u32,
}

impl KeyspaceHistory {
    /// Combines the reports about shards by keyspace.
    pub fn by_keyspace(reports: impl IntoIterator<Item = (KeyspaceId, Self)>) -> BTreeMap<KeyspaceId, Self> {
        let mut keyspaces = BTreeMap::<KeyspaceId, Self>::new();
        for (keyspace, report) in reports {
            let all = keyspaces.entry(keyspace).or_default();
            all.setting = all.setting.max(report.setting);
            all.start_unix_ms = all.start_unix_ms.max(report.start_unix_ms);
            all.snapshots = all.snapshots.max(report.snapshots);
        }
        keyspaces
    }

    /// Combines the reports of nodes by keyspace.
    #[must_use]
    pub fn of_nodes(nodes: &[(NodeId, NodeHistory)]) -> BTreeMap<KeyspaceId, Self> {
        Self::by_keyspace(nodes.iter().flat_map(|(_, node)| &node.keyspaces).copied())
    }
}

/// The last [`NodeHistory`] of each live node; follows the [`StatusProblems`](super::StatusProblems). More data may follow it.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StatusHistories {
    /// The reports.
    pub nodes: Vec<(NodeId, NodeHistory)>,
}
