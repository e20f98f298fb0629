//! Message heads of requests and responses.
//!
//! `proto.md` specifies the sender and the meaning of each message. Fields and variants are only appended, never moved.
//! Heads that name a key start with keyspace and key, so that a balancer decodes only those two fields ([`KeyPrefix`]).

mod about;
mod access;
mod backup;
mod change;
mod changes;
mod cluster;
mod consensus;
mod directory;
mod failure;
mod health;
mod leaders;
mod quotas;
mod ranges;
mod read_mode;
mod reshard;
mod retry_id;
mod snapshots;
mod storage;
mod write;

pub use about::*;
pub use access::*;
pub use backup::*;
pub use change::*;
pub use changes::*;
pub use cluster::*;
pub use consensus::*;
pub use directory::*;
pub use failure::*;
pub use health::*;
pub use leaders::*;
pub use quotas::*;
pub use ranges::*;
pub use read_mode::*;
pub use reshard::*;
pub use retry_id::*;
pub use snapshots::*;
pub use storage::*;
pub use write::*;

use crate::frame::{VERSION, VERSION_MIN};
use crate::ids::{ClusterId, KeyspaceId, NodeId, ShardId, SnapshotId};
use crate::limits::Limits;
use crate::map::{Map, Part, ShardInfo};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The first bytes of a [`Hello`].
pub const MAGIC: u32 = u32::from_le_bytes(*b"shkv");

// ---------------------------------------------------------------------------------------------- handshake

/// First message of the side that opens a connection.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    /// [`MAGIC`].
    pub magic: u32,
    /// Oldest supported protocol version.
    pub version_min: u8,
    /// Newest supported protocol version.
    pub version_max: u8,
    /// The expected cluster; `None` accepts any.
    pub cluster: Option<ClusterId>,
    /// Role of the sender.
    pub role: Role,
}

impl Hello {
    /// Creates the handshake message of this build.
    #[must_use]
    pub fn new(cluster: Option<ClusterId>, role: Role) -> Self {
        Self { magic: MAGIC, version_min: VERSION_MIN, version_max: VERSION, cluster, role }
    }

    /// Returns the newest protocol version that both sides support.
    ///
    /// # Errors
    /// A refusal that names the versions of each side.
    pub fn common_version(&self) -> Result<u8, Failure> {
        let version = self.version_max.min(VERSION);
        if version < self.version_min.max(VERSION_MIN) {
            return Err(no_common_version(self.version_min, self.version_max));
        }
        Ok(version)
    }

    /// Checks that the peer expects the cluster `ours`, or any.
    ///
    /// # Errors
    /// A refusal that names both clusters.
    pub fn check_cluster(&self, ours: Option<ClusterId>) -> Result<(), Failure> {
        match (self.cluster, ours) {
            (Some(expected), Some(ours)) if expected != ours => Err(Failure::refusal(
                RefusalCode::WrongCluster,
                format!("expected cluster {expected}, but this is cluster {ours}; check the address"),
            )),
            _ => Ok(()),
        }
    }
}

/// Returns the refusal of a peer that supports only these protocol versions.
#[must_use]
pub fn no_common_version(peer_min: u8, peer_max: u8) -> Failure {
    Failure::refusal(
        RefusalCode::Version,
        format!(
            "no common protocol version: you have {peer_min} to {peer_max}, this side {VERSION_MIN} to {VERSION}; use the same \
             release or an adjacent one"
        ),
    )
}

/// Response to an accepted [`Hello`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Welcome {
    /// Protocol version of all later frames.
    pub version: u8,
    /// Cluster of the responding side; `None` for a node that has not joined one yet.
    pub cluster: Option<ClusterId>,
    /// Role of the responding side.
    pub role: Role,
    /// Its configured name.
    pub name: String,
    /// Limits that it enforces.
    pub limits: Limits,
}

/// Role of one side of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Role {
    /// An application, through the client library.
    Client,
    /// A balancer.
    Balancer,
    /// A node.
    Node(NodeId),
}

// ---------------------------------------------------------------------------------------------- reads

/// Consistency of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Consistency {
    /// Returns every write that was acknowledged before the read started.
    #[default]
    Linearizable,
    /// Served by any replica that has reached this revision of the shard.
    Causal {
        /// Highest revision that the caller has seen.
        revision: u64,
    },
    /// Served by any replica, however stale.
    Eventual,
    /// Returns the rows of a snapshot. Served by any replica that has its mark.
    Snapshot {
        /// The snapshot.
        id: SnapshotId,
    },
}

/// First fields of every head that names a single key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyPrefix<'a> {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The key.
    pub key: &'a [u8],
}

/// Head of [`crate::Kind::Get`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Get<'a> {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The key.
    #[serde(serialize_with = "crate::codec::as_bytes")]
    pub key: &'a [u8],
    /// Requested consistency.
    pub consistency: Consistency,
}

/// Response head of a get; the tail is the value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GetDone {
    /// Version of the row, or `None` if the row does not exist.
    pub version: Option<u64>,
    /// Revision of the shard at the time of the read: the caller's causal token.
    pub revision: u64,
    /// Consistency that the response guarantees.
    pub consistency: Consistency,
}

/// Head of [`crate::Kind::GetMany`]. The rows it returns are linearizable.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GetMany<'a> {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The keys, all in the shard that the header names.
    #[serde(borrow, serialize_with = "crate::codec::each_as_bytes")]
    pub keys: Vec<&'a [u8]>,
}

/// Response head of a [`GetMany`]; the tail is the values, concatenated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GetManyDone {
    /// One result for each key, in request order.
    pub rows: Vec<GetManyRow>,
    /// Revision of the shard at the time of the read.
    pub revision: u64,
    /// Time of the read, in milliseconds since 1970.
    pub now: u64,
}

impl GetManyDone {
    /// Returns each result with its value. A row whose value is missing from `values` becomes [`GetManyRow::Skipped`].
    pub fn with_values(&self, mut values: Bytes) -> impl Iterator<Item = (GetManyRow, Bytes)> {
        self.rows.iter().map(move |row| match row {
            GetManyRow::Row { value_bytes, .. } if *value_bytes as usize > values.len() => {
                (GetManyRow::Skipped, Bytes::new())
            }
            GetManyRow::Row { value_bytes, .. } => (*row, values.split_to(*value_bytes as usize)),
            GetManyRow::Skipped | GetManyRow::Absent => (*row, Bytes::new()),
        })
    }
}

/// Result of a [`GetMany`] for one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum GetManyRow {
    /// The row was not read, because it is locked, large, or only on disk. The caller reads it with a get.
    Skipped,
    /// The row does not exist.
    Absent,
    /// The row exists.
    Row {
        /// The version.
        version: u64,
        /// Expiry time in milliseconds since 1970; `None` if it never expires.
        expires: Option<u64>,
        /// Bytes of its value in the tail.
        value_bytes: u32,
    },
}

/// Head of [`crate::Kind::Scan`] and [`crate::Kind::Count`]. Both read one shard or, sent to a balancer with
/// [`crate::ShardId::UNROUTED`], the whole keyspace; a scan can also read several shards of one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Scan {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// First key, inclusive; empty for the first key of the keyspace.
    pub start: Vec<u8>,
    /// End of the range, exclusive; `None` for no end.
    pub end: Option<Vec<u8>>,
    /// Scans from the last key to the first.
    pub reverse: bool,
    /// Omits the values.
    pub keys_only: bool,
    /// Maximum number of rows; 0 for as many as fit a page.
    pub rows_max: u32,
    /// Maximum bytes of keys and values; the last row may exceed it. 0 for the default.
    pub bytes_max: u32,
    /// Requested consistency.
    pub consistency: Consistency,
    /// Further shards of the same node whose rows are merged into the page, without duplicates and at most
    /// [`MERGED_SHARDS_MAX`](crate::limits::MERGED_SHARDS_MAX) including the frame's own shard. Allowed only in a scan sent
    /// to a node, and not in a causal one.
    pub other_shards: Vec<ShardId>,
}

impl Scan {
    /// Creates a linearizable scan from `start` (inclusive) to `end` (exclusive), in pages of the default size.
    #[must_use]
    pub fn range(keyspace: KeyspaceId, start: Vec<u8>, end: Option<Vec<u8>>) -> Self {
        Self {
            keyspace,
            start,
            end,
            reverse: false,
            keys_only: false,
            rows_max: 0,
            bytes_max: 0,
            consistency: Consistency::Linearizable,
            other_shards: vec![],
        }
    }

    /// Returns the shards that may have rows in the range; those with key ranges in ascending order. `None` if the keyspace is not in the
    /// map.
    #[must_use]
    pub fn shards(&self, map: &Map) -> Option<Vec<ShardId>> {
        let mut shards: Vec<&ShardInfo> = map.shards_of(self.keyspace).collect();
        if shards.is_empty() {
            return None;
        }
        shards.retain(|shard| match &shard.part {
            Part::Hash { .. } => true,
            Part::Range { start, end } => {
                end.as_ref().is_none_or(|end| self.start < *end) && self.end.as_ref().is_none_or(|end| start < end)
            }
        });
        shards.sort_by_key(|shard| match &shard.part {
            Part::Hash { .. } => &[],
            Part::Range { start, .. } => &start[..],
        });
        Some(shards.into_iter().map(|shard| shard.id).collect())
    }

    /// Returns the scan that continues after a page whose cursor is `next` (see [`ScanDone::next`]).
    #[must_use]
    pub fn resumed(&self, next: Vec<u8>) -> Self {
        let mut rest = self.clone();
        if self.reverse {
            rest.end = Some(next);
        } else {
            rest.start = next;
        }
        rest
    }
}

/// Response head of a scan; the tail is the values, concatenated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScanDone {
    /// The rows, in scan order.
    pub rows: Vec<RowHead>,
    /// Cursor: the next `start`, or the next `end` of a reverse scan. `None` at the end of the range.
    pub next: Option<Vec<u8>>,
    /// Revision of the shard at which the page was read; 0 if a balancer merged several shards.
    pub revision: u64,
    /// Revisions of the shards in [`Scan::other_shards`]. In a page that a balancer has merged: the id of each shard,
    /// followed by the revision at which its first rows were read.
    pub other_revisions: Vec<u64>,
}

/// A row of a page without its value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RowHead {
    /// The key.
    pub key: Bytes,
    /// The version.
    pub version: u64,
    /// Bytes of its value in the tail.
    pub value_bytes: u32,
}

/// Tail of a count that also requests the number of rows that expire. That is the tail of the response, in 8 bytes,
/// little-endian.
pub const WITH_EXPIRING_ROWS: &[u8] = &[1];

/// Like [`WITH_EXPIRING_ROWS`], but a shard with many rows in the range may return an estimate of all its rows. Since
/// feature level 7.
pub const MAY_ESTIMATE: &[u8] = &[2];

/// Response head of a count.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CountDone {
    /// Rows counted.
    pub rows: u64,
    /// Cursor, as in [`ScanDone::next`].
    pub next: Option<Vec<u8>>,
}
