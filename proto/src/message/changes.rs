//! Reading the change buffer of a shard.

use super::{Consistency, TxnId};
use crate::ids::KeyspaceId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Tail of a [`Changes`] that requests a mark for each change: a byte after the values of the response, which is 1 for
/// the removal of an expired row, and otherwise 0.
pub const WITH_EXPIRY_MARKS: &[u8] = &[1];

/// Head of [`crate::Kind::Changes`]: reads the changes of a key range in the shard that the header names.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Changes {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// First key, inclusive; empty for the first key of the keyspace.
    pub start: Vec<u8>,
    /// End of the range, exclusive; `None` for no end.
    pub end: Option<Vec<u8>>,
    /// Returns changes after this revision; `None` only queries the current revision.
    pub after: Option<u64>,
    /// If there is no change yet, waits for one, for up to half of the request's timeout. In a linearizable request without
    /// `after`, waits until the revision includes every write that was acknowledged or read before. Nodes up to
    /// 0.2.3 do not wait then.
    pub wait: bool,
    /// Size limit of the response in bytes; 0 for the default. The response may exceed it, because the changes of one transaction are never
    /// split.
    pub bytes_max: u32,
    /// Replicas that may respond: with [`Consistency::Linearizable`] only the leader.
    pub consistency: Consistency,
}

/// Response head of a [`Changes`]; the tail is the values, concatenated, and [marks](WITH_EXPIRY_MARKS) on request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangesDone {
    /// The changes, in log order.
    pub changes: Vec<ChangeHead>,
    /// The response is complete up to this revision: the next request continues from here.
    pub upto: u64,
    /// The replica stores changes after this revision. If it is higher than [`Changes::after`], some of the requested changes are no
    /// longer stored, and the response contains none.
    pub first: u64,
    /// Revision at which the shard took over from the source shards of a reshard; 0 if it has no source shards, or if the replica no longer
    /// stores this revision. A watch that has read all changes of the source shards continues from here.
    pub opened: u64,
    /// Whether a reshard has closed the shard, and the response is complete up to its last change. Later changes are in the target shards.
    pub is_over: bool,
}

/// Change of a row, without its value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeHead {
    /// The key.
    pub key: Bytes,
    /// Revision of the shard after the change, which is the version of the row unless it was removed.
    pub version: u64,
    /// Length of the new value in the tail; `None` if the row was removed.
    pub value_bytes: Option<u32>,
    /// The batch or transaction that the change belongs to. The id of a batch within one shard has term 0.
    pub txn: Option<TxnId>,
}
