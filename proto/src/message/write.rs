//! Writes: conditions, batches over several shards, and the write ids that make retries idempotent.
//!
//! A batch is a mini-transaction (Aguilera et al., Sinfonia, SOSP 2007, section 2.2): it atomically compares, reads and writes, or
//! does nothing.

use super::{Expiry, Failure, KeySpan, RetryId, RowsDigest};
use crate::ids::{Epoch, KeyspaceId, ShardId};
use crate::limits::KEY_BYTES_MAX;
use crate::route::Routes;
use crate::{Frame, Kind, codec};
use serde::{Deserialize, Serialize};

/// Condition on a row. It is checked when the write is applied, in log order, so no other write can come between check and write.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Condition<'a> {
    /// No condition.
    #[default]
    Always,
    /// The row does not exist.
    Absent,
    /// The row exists.
    Present,
    /// The row has this version.
    Version(u64),
    /// The row has this value.
    Value(&'a [u8]),
}

impl Condition<'_> {
    /// Returns whether the condition holds for a row with this version and value.
    #[must_use]
    #[inline]
    pub fn holds(self, row: Option<(u64, &[u8])>) -> bool {
        match (self, row) {
            (Self::Always, _) | (Self::Absent, None) | (Self::Present, Some(_)) => true,
            (Self::Version(expected), Some((version, _))) => expected == version,
            (Self::Value(expected), Some((_, value))) => expected == value,
            (Self::Absent, Some(_)) | (Self::Present | Self::Version(_) | Self::Value(_), None) => false,
        }
    }
}

/// Head of [`crate::Kind::Put`] (the tail is the value) and of [`crate::Kind::Delete`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Write<'a> {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The key.
    #[serde(serialize_with = "crate::codec::as_bytes")]
    pub key: &'a [u8],
    /// Condition on the row.
    #[serde(borrow)]
    pub condition: Condition<'a>,
    /// Makes a retry idempotent; without an id, a repeated request may apply twice.
    pub id: Option<RetryId>,
}

/// Returns the kind under which metrics count a request. A put with a time to live counts as a change, whichever of its
/// two forms the client has sent.
#[must_use]
pub fn counted_kind(frame: &Frame) -> Kind {
    let is_timed_put =
        |batch: Batch<'_>| matches!(batch.ops[..], [BatchOp::PutUntil { condition: Condition::Always, .. }]);
    let is_small_batch = frame.header.kind == Kind::Batch && frame.head.len() < 2 * KEY_BYTES_MAX;
    if is_small_batch && codec::decode_borrowed(&frame.head).is_ok_and(is_timed_put) {
        Kind::Change
    } else {
        frame.header.kind
    }
}

/// Head of [`crate::Kind::Batch`]; the tail is the values of the puts, concatenated. The header names the lowest shard that the batch
/// touches, whose leader coordinates the others.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Batch<'a> {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The operations, applied atomically if the rows meet all conditions before the batch. A key is written at most once.
    #[serde(borrow)]
    pub ops: Vec<BatchOp<'a>>,
    /// Makes a retry idempotent; without an id, a repeated request may apply twice.
    pub id: Option<RetryId>,
}

/// Operation of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BatchOp<'a> {
    /// Writes a row.
    Put {
        /// The key.
        key: &'a [u8],
        /// Bytes of its value in the tail.
        value_bytes: u32,
        /// Condition on the row.
        #[serde(borrow)]
        condition: Condition<'a>,
    },
    /// Removes a row.
    Delete {
        /// The key.
        key: &'a [u8],
        /// Condition on the row.
        #[serde(borrow)]
        condition: Condition<'a>,
    },
    /// Only checks a condition.
    Check {
        /// The key.
        key: &'a [u8],
        /// Condition on the row.
        #[serde(borrow)]
        condition: Condition<'a>,
    },
    /// Returns the row as it is before the batch.
    Read {
        /// The key.
        key: &'a [u8],
    },
    /// Writes a row that expires.
    PutUntil {
        /// The key.
        key: &'a [u8],
        /// Bytes of its value in the tail.
        value_bytes: u32,
        /// Condition on the row.
        #[serde(borrow)]
        condition: Condition<'a>,
        /// Expiry of the row.
        expiry: Expiry,
    },
    /// Adds to a row as [`ChangeOp::Add`](super::ChangeOp::Add) does. Its result is a row with the sum in decimal digits.
    Add {
        /// The key.
        key: &'a [u8],
        /// Amount to add; may be negative.
        by: i64,
        /// Condition on the row.
        #[serde(borrow)]
        condition: Condition<'a>,
    },
    /// Appends to a row's value. Its result is a row with the new length in decimal digits.
    Append {
        /// The key.
        key: &'a [u8],
        /// Bytes to append, in the tail.
        value_bytes: u32,
        /// Condition on the row.
        #[serde(borrow)]
        condition: Condition<'a>,
        /// The batch is refused if this is not empty, and the value starts with it.
        refused_prefix: &'a [u8],
    },
    /// Checks that a range has exactly these rows, in all shards together.
    CheckRange {
        /// The range.
        #[serde(borrow)]
        range: KeySpan<'a>,
        /// The expected rows.
        rows: RowsDigest,
    },
    /// Returns a row under a shared lock. The value is preceded by the expiry time, in 8 bytes.
    ReadShared {
        /// The key.
        key: &'a [u8],
    },
    /// Reads a range under a shared lock. Each of its shards returns a row whose value is the length of a
    /// [`ScanDone`](super::ScanDone) in 4 bytes, that message, and its values.
    ReadRange {
        /// The range.
        #[serde(borrow)]
        range: KeySpan<'a>,
        /// Starts at the last key.
        reverse: bool,
        /// Omits the values.
        keys_only: bool,
        /// Maximum number of rows from each shard.
        rows_max: u32,
        /// Maximum bytes of keys and values from each shard; the last row may exceed it.
        bytes_max: u32,
    },
    /// Changes the value of a row by a [patch](crate::patch), and keeps its expiry. If the row is missing or has another value than
    /// the patch was made for, that counts as a condition that does not hold.
    Patch {
        /// The key.
        key: &'a [u8],
        /// Bytes of the patch, in the tail.
        value_bytes: u32,
        /// Condition on the row.
        #[serde(borrow)]
        condition: Condition<'a>,
    },
    /// Removes all rows of the keyspace but [reserved](crate::reserved) ones. It is the only operation of its batch.
    /// Since level 8, like the following ones.
    Clear,
    /// Keeps other transactions from changing a range. It is the only operation of a [`crate::Kind::LockRange`].
    LockRange {
        /// The range.
        #[serde(borrow)]
        range: KeySpan<'a>,
        /// Time after which the shard may release the lock.
        hold_ms: u32,
    },
    /// Checks that a range is still locked by a [`BatchOp::LockRange`], which the batch then passes.
    CheckLock {
        /// The range of the lock.
        #[serde(borrow)]
        range: KeySpan<'a>,
        /// The owner of the lock.
        txn: TxnId,
    },
    /// Checks that a key has had no row since a revision of its shard. It can also fail if another row was removed.
    CheckAbsentSince {
        /// The key.
        key: &'a [u8],
        /// The revision.
        revision: u64,
    },
    /// Like [`BatchOp::Patch`], and replaces the expiry.
    PatchUntil {
        /// The key.
        key: &'a [u8],
        /// Bytes of the patch, in the tail.
        value_bytes: u32,
        /// Condition on the row.
        #[serde(borrow)]
        condition: Condition<'a>,
        /// Expiry of the row.
        expiry: Expiry,
    },
}

impl<'a> BatchOp<'a> {
    /// Returns the key, or the start of the [range](BatchOp::range).
    #[must_use]
    pub fn key(&self) -> &'a [u8] {
        match self {
            Self::Put { key, .. }
            | Self::Delete { key, .. }
            | Self::Check { key, .. }
            | Self::Read { key }
            | Self::PutUntil { key, .. }
            | Self::Add { key, .. }
            | Self::Append { key, .. }
            | Self::Patch { key, .. }
            | Self::PatchUntil { key, .. }
            | Self::CheckAbsentSince { key, .. }
            | Self::ReadShared { key } => key,
            Self::CheckRange { range, .. }
            | Self::ReadRange { range, .. }
            | Self::LockRange { range, .. }
            | Self::CheckLock { range, .. } => range.start,
            Self::Clear => KeySpan::ALL.start,
        }
    }

    /// Returns the range; `None` if the operation is on one key.
    #[must_use]
    pub fn range(&self) -> Option<KeySpan<'a>> {
        match self {
            Self::CheckRange { range, .. }
            | Self::ReadRange { range, .. }
            | Self::LockRange { range, .. }
            | Self::CheckLock { range, .. } => Some(*range),
            Self::Clear => Some(KeySpan::ALL),
            _ => None,
        }
    }

    /// Returns the length of the operation's value in the tail; `None` if it has none.
    #[must_use]
    pub fn value_bytes(&self) -> Option<usize> {
        match self {
            Self::Put { value_bytes, .. }
            | Self::PutUntil { value_bytes, .. }
            | Self::Append { value_bytes, .. }
            | Self::Patch { value_bytes, .. }
            | Self::PatchUntil { value_bytes, .. } => Some(*value_bytes as usize),
            Self::Delete { .. }
            | Self::Check { .. }
            | Self::Read { .. }
            | Self::Add { .. }
            | Self::CheckRange { .. }
            | Self::ReadShared { .. }
            | Self::ReadRange { .. }
            | Self::Clear
            | Self::LockRange { .. }
            | Self::CheckLock { .. }
            | Self::CheckAbsentSince { .. } => None,
        }
    }

    /// Returns the expiry that the operation sets, if it names one.
    #[must_use]
    pub fn expiry(&self) -> Option<Expiry> {
        if let Self::PutUntil { expiry, .. } | Self::PatchUntil { expiry, .. } = self { Some(*expiry) } else { None }
    }

    /// Returns the condition on the row.
    #[must_use]
    pub fn condition(&self) -> Condition<'a> {
        match self {
            Self::Put { condition, .. }
            | Self::Delete { condition, .. }
            | Self::Check { condition, .. }
            | Self::PutUntil { condition, .. }
            | Self::Add { condition, .. }
            | Self::Append { condition, .. }
            | Self::Patch { condition, .. }
            | Self::PatchUntil { condition, .. } => *condition,
            Self::CheckAbsentSince { .. } => Condition::Absent,
            Self::Read { .. }
            | Self::CheckRange { .. }
            | Self::ReadShared { .. }
            | Self::ReadRange { .. }
            | Self::Clear
            | Self::LockRange { .. }
            | Self::CheckLock { .. } => Condition::Always,
        }
    }

    /// Returns whether the operation writes its row, and whether it has a result in the response.
    fn properties(&self) -> (bool, bool) {
        match self {
            Self::Put { .. } | Self::Delete { .. } | Self::PutUntil { .. } => (true, false),
            Self::Patch { .. } | Self::PatchUntil { .. } => (true, false),
            Self::Add { .. } | Self::Append { .. } => (true, true),
            Self::Check { .. } | Self::CheckRange { .. } | Self::CheckAbsentSince { .. } => (false, false),
            Self::Clear | Self::LockRange { .. } | Self::CheckLock { .. } => (false, false),
            Self::Read { .. } | Self::ReadShared { .. } | Self::ReadRange { .. } => (false, true),
        }
    }

    /// Returns whether the operation writes its row, and so takes one revision of its shard.
    #[must_use]
    pub fn is_write(&self) -> bool {
        self.properties().0
    }

    /// Returns whether the operation has a result in [`BatchDone::rows`].
    #[must_use]
    pub fn has_result(&self) -> bool {
        self.properties().1
    }

    /// Returns whether the operation is a read under a shared lock. A batch with such a read has no other operations.
    #[must_use]
    pub fn is_shared_read(&self) -> bool {
        matches!(self, Self::ReadShared { .. } | Self::ReadRange { .. })
    }

    /// Returns whether the operation keeps all other transactions out of its range.
    #[must_use]
    pub fn is_barrier(&self) -> bool {
        matches!(self, Self::Clear | Self::LockRange { .. })
    }
}

/// Returns the lowest shard that the operations of a batch involve, whose leader coordinates it. `None` if there are no operations, or if
/// the keyspace is not in the map.
#[must_use]
pub fn coordinating_shard(routes: &Routes, keyspace: KeyspaceId, ops: &[BatchOp<'_>]) -> Option<ShardId> {
    let lowest_of = |op: &BatchOp<'_>| match op.range() {
        Some(range) => routes.map().shards_of(keyspace).filter(|it| range.involves(&it.part)).map(|it| it.id).min(),
        None => routes.shard_of(keyspace, op.key()).map(|shard| shard.id),
    };
    ops.iter().map(lowest_of).min()?
}

/// Response head of a put or a delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WriteDone {
    /// Revision of the shard after the write, which is the version of the written row.
    pub revision: u64,
    /// Number of rows removed by a delete. Always 0 for a put, because checking for an old row would cost a read.
    pub removed: u32,
}

/// Response head of a batch; the tail is the values of the rows that it read, concatenated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BatchDone {
    /// Number of rows that its deletes removed.
    pub removed: u32,
    /// Revision of each shard that it touched, which is the version of the last row written there; 0 if it is unknown.
    pub revisions: Vec<(ShardId, u64)>,
    /// Results of the operations that [have one](BatchOp::has_result), in order; `None` for a row that does not exist. If
    /// a batch over several shards has an idempotency key, [the shard](RowRead::of_shard) of each write follows.
    pub rows: Vec<Option<RowRead>>,
}

/// Row read by a batch, without its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RowRead {
    /// Its version.
    pub version: u64,
    /// Bytes of its value in the tail.
    pub value_bytes: u32,
}

impl RowRead {
    /// Returns the result that names the shard of a write. Its version is the id of the shard.
    #[must_use]
    pub fn of_shard(shard: ShardId) -> Self {
        Self { version: shard.0.into(), value_bytes: 0 }
    }
}

// ---------------------------------------------------------------------------------------------- between nodes

/// Id of a transaction over several shards. Its coordinator is the leader of the lowest shard; since a term has a single leader, the
/// pair of term and number is unique.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct TxnId {
    /// The deciding shard: the lowest that the transaction touches.
    pub shard: ShardId,
    /// Term of the coordinator. The transaction cannot commit in a later term.
    pub term: u64,
    /// Counter of the coordinator. Its highest bit is [`TxnId::WAITS`].
    pub number: u64,
}

impl TxnId {
    /// The bit of the number with which a transaction promises to prepare its shards one by one, from the highest.
    /// Since level 8.
    pub const WAITS: u64 = 1 << 63;

    /// Returns whether its prepares wait for locks, instead of failing.
    #[must_use]
    pub fn waits(self) -> bool {
        self.number & Self::WAITS != 0
    }
}

impl std::fmt::Display for TxnId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}-{}", self.shard, self.term, self.number)
    }
}

/// Head of [`crate::Kind::Prepare`]; the tail is the values of the puts. The header names the participant shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Prepare<'a> {
    /// The transaction.
    pub txn: TxnId,
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The operations of the batch whose keys belong to the participant, in order.
    #[serde(borrow)]
    pub ops: Vec<BatchOp<'a>>,
}

/// Response head of a [`Prepare`]: the conditions are met and the keys are locked. The tail is the values of the rows read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PrepareDone {
    /// Number of rows that the deletes will remove.
    pub removed: u32,
    /// Results of the operations, in order. That of a [`BatchOp::CheckRange`] is a row whose value is the shard's [`RowsDigest`].
    pub rows: Vec<Option<RowRead>>,
}

/// Head of [`crate::Kind::Finish`]: applies or drops the prepared writes, then releases the locks. Idempotent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Finish {
    /// The transaction.
    pub txn: TxnId,
    /// Whether the transaction committed.
    pub commit: bool,
}

/// Response head of a [`Finish`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FinishDone {
    /// Revision of the shard directly after the transaction; 0 if it was committed earlier, and the replica no longer has that revision.
    pub revision: u64,
}

/// Head of [`crate::Kind::Resolve`]: queries the decision about a transaction that has held its locks for too long. The header names the
/// deciding shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Resolve {
    /// The transaction.
    pub txn: TxnId,
}

/// Response head of a [`Resolve`]. It is final.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResolveDone {
    /// Whether the transaction committed; if not, it never will.
    pub commit: bool,
}

/// Head of [`crate::Kind::Fence`]: from now on the shard refuses gets and writes that were routed by an older map. The response is empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fence {
    /// The lowest epoch that the header of a request may have.
    pub epoch: Epoch,
}

/// Head of [`crate::Kind::Close`]. The response head is a [`WriteDone`] with the shard's revision.
///
/// A change of the map that discards shards closes them first, and is written only if no other change was written in between. So a newer
/// map that still has the shard in its keyspace proves that the change has failed, and opens the shard without a further entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Close {
    /// The lowest epoch of a map that opens the shard again. With [`Epoch::NONE`] the request changes nothing.
    pub until: Epoch,
}

/// Highest revision to which a shard can be set. Versions are JSON numbers, which are exact up to 2^53; the upper half of that range
/// is left for later writes.
pub const REVISION_JUMP_MAX: u64 = 1 << 52;

/// Optional tail of [`crate::Kind::Fence`]: gives all rows of the shard a new version. The response head is then a
/// [`WriteDone`] with the shard's revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Renumber {
    /// The version of all rows, and the revision of the shard. Nothing changes if the shard has reached it already.
    pub revision: u64,
}

impl Fence {
    /// Checks the epoch in the header of a request. A sender that uses no map passes.
    ///
    /// # Errors
    /// [`Failure::WrongShard`].
    pub fn check(self, routed_by: Epoch) -> Result<(), Failure> {
        if routed_by >= self.epoch || routed_by == Epoch::NONE { Ok(()) } else { Err(self.failure()) }
    }

    /// Returns the response to a request that does not pass.
    #[must_use]
    pub fn failure(self) -> Failure {
        Failure::WrongShard { epoch: self.epoch }
    }
}
