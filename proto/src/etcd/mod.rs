//! Requests for an etcd keyspace: a keyspace of one shard with etcd's revisions, leases and compaction. Since feature
//! level 4. Pure.
//!
//! Revisions in this module are etcd's. They count transactions, whereas the revision of the shard counts changed rows.

pub mod rows;
mod txn;

pub use txn::{Chosen, Compare, Operand, Relation, Step, choose};

use crate::codec::as_bytes;
use crate::ids::KeyspaceId;
use crate::message::RetryId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Maximum length of a key. The rest of a row's key names the kind of row and a lease.
pub const KEY_BYTES_MAX: usize = 4_080;
/// Maximum length of a value. An event has two values, and must fit into one row.
pub const VALUE_BYTES_MAX: usize = 6 << 20;
/// Maximum number of steps of a transaction.
pub const STEPS_MAX: usize = 20_000;
/// Maximum number of keys that a transaction compares, that it deletes, and that a lease has.
pub const KEYS_MAX: usize = 100_000;
/// Maximum bytes of these keys and their values.
pub const KEYS_BYTES_MAX: u64 = 128 << 20;
/// Maximum number of leases.
pub const LEASES_MAX: usize = 100_000;
/// Maximum time to live of a lease, in seconds.
pub const TTL_S_MAX: i64 = 9_000_000_000;

/// One key or a range of keys, in etcd's notation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Keys<'a> {
    /// The key, or the first key of the range.
    #[serde(serialize_with = "as_bytes")]
    pub key: &'a [u8],
    /// Empty for one key, a zero byte for all keys from `key` on, and otherwise the exclusive end of the range.
    #[serde(serialize_with = "as_bytes")]
    pub end: &'a [u8],
}

impl<'a> Keys<'a> {
    /// All keys.
    pub const ALL: Keys<'static> = Keys { key: &[0], end: &[0] };

    /// Names one key.
    #[must_use]
    pub fn one(key: &'a [u8]) -> Self {
        Self { key, end: &[] }
    }

    /// Returns whether this is one key and not a range.
    #[must_use]
    pub fn is_one(self) -> bool {
        self.end.is_empty()
    }

    /// Returns the exclusive end; `None` if the range is unbounded.
    #[must_use]
    pub fn upper(self) -> Option<Vec<u8>> {
        match self.end {
            [] => Some(crate::keys::bound_after(self.key, false)),
            [0] => None,
            end => Some(end.to_vec()),
        }
    }

    /// Returns whether a key is among these.
    #[must_use]
    pub fn contains(self, key: &[u8]) -> bool {
        match self.end {
            [] => key == self.key,
            [0] => key >= self.key,
            end => key >= self.key && key < end,
        }
    }

    /// Returns whether the bounds are within their limit. They may be one byte longer than a key, to continue after it.
    #[must_use]
    pub fn fits(self) -> bool {
        self.key.len().max(self.end.len()) <= KEY_BYTES_MAX + 1
    }
}

/// The place of a change in the history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Position {
    /// The revision of its transaction.
    pub revision: i64,
    /// Number of earlier changes of that transaction.
    pub change: u32,
}

impl Position {
    /// Returns the position that follows all changes of a revision.
    #[must_use]
    pub fn after(revision: i64) -> Self {
        Self { revision: revision.saturating_add(1), change: 0 }
    }
}

/// What etcd stores about a key besides its value. The default is a key that was never written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KeyState {
    /// Its last change, which may be a deletion.
    pub changed: Position,
    /// The revision that created it.
    pub create_revision: i64,
    /// Number of puts since then; 0 if the key does not exist.
    pub version: i64,
    /// Its lease; 0 for none.
    pub lease: i64,
}

impl KeyState {
    /// Returns whether the key exists.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.version != 0
    }
}

/// Head of [`crate::Kind::EtcdWrite`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EtcdWrite<'a> {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// Makes a retry idempotent.
    pub id: Option<RetryId>,
    /// What to do.
    #[serde(borrow)]
    pub command: EtcdCommand<'a>,
}

/// A change of an etcd keyspace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EtcdCommand<'a> {
    /// Makes an empty keyspace an etcd keyspace, unless it is one.
    Enable,
    /// Runs a transaction.
    Txn(#[serde(borrow)] Vec<Step<'a>>),
    /// Makes the revisions below one unreadable.
    Compact {
        /// The lowest revision that stays readable.
        revision: i64,
    },
    /// Creates a lease.
    Grant {
        /// Its id, which is not 0.
        lease: i64,
        /// Its time to live.
        ttl_s: i64,
    },
    /// Restarts the time to live of a lease.
    Renew {
        /// Its id.
        lease: i64,
    },
    /// Deletes a lease and its keys.
    Revoke {
        /// Its id.
        lease: i64,
    },
}

/// Tail of the response to an [`EtcdWrite`], whose head is empty.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EtcdWriteDone {
    /// The revision afterwards.
    pub revision: i64,
    /// Why nothing was changed.
    pub error: Option<EtcdError>,
    /// For each [`Step::If`] that was reached, whether its comparisons held.
    pub branches: Vec<bool>,
    /// For each [`Step::Delete`] that was reached, the number of keys that it deleted.
    pub deleted: Vec<u32>,
    /// The time to live of a renewed lease.
    pub ttl_s: i64,
}

/// Why a request failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EtcdError {
    /// The keyspace is not an etcd keyspace.
    NotEnabled,
    /// The keyspace cannot become one, because it has rows.
    NotEmpty,
    /// The revision is compacted.
    Compacted,
    /// The revision is above the current one.
    FutureRevision,
    /// A put keeps the value or the lease of a key that does not exist.
    KeyNotFound,
    /// The transaction writes a key twice.
    DuplicateKey,
    /// The lease does not exist.
    LeaseNotFound,
    /// The lease exists already.
    LeaseExists,
    /// The keyspace has [`LEASES_MAX`] leases.
    TooManyLeases,
    /// The transaction or a lease would exceed [`KEYS_MAX`] or [`KEYS_BYTES_MAX`].
    TooManyKeys,
}

/// Tail of a [`crate::Kind::EtcdRead`] that a follower may answer.
pub const FROM_ANY_REPLICA: &[u8] = &[1];

/// Head of [`crate::Kind::EtcdRead`] and [`crate::Kind::EtcdWatch`]. Without a tail, the read is linearizable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EtcdRead<'a> {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// What to read.
    #[serde(borrow)]
    pub query: EtcdQuery<'a>,
}

/// A read of an etcd keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EtcdQuery<'a> {
    /// Reads the revisions and the size.
    Status,
    /// Reads a page of keys.
    Range {
        /// The keys.
        #[serde(borrow)]
        keys: Keys<'a>,
        /// Shows the keys before this change; `None` shows the current ones. It may be compacted, but not trimmed.
        before: Option<Position>,
        /// What is returned of each key.
        detail: Detail,
        /// Maximum number of keys; 0 for the node's limit.
        rows_max: u32,
    },
    /// Reads a page of changes.
    Events {
        /// The keys whose changes are returned.
        #[serde(borrow)]
        keys: Keys<'a>,
        /// The first change. An [`EtcdWatch`](crate::Kind::EtcdWatch) waits for it, for up to half of its timeout.
        from: Position,
    },
    /// Reads a lease.
    Lease {
        /// Its id.
        lease: i64,
        /// Also reads a page of its keys, from this one on.
        keys_from: Option<&'a [u8]>,
    },
    /// Reads the ids of all leases.
    Leases,
}

/// What an [`EtcdQuery::Range`] returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Detail {
    /// Only the number of keys.
    Count,
    /// The keys with their states.
    Keys,
    /// Also their values.
    Values,
}

/// Response head of an [`EtcdRead`]. The tail has the values of `rows`. Fields that the query does not read are empty.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EtcdReadDone {
    /// The current revision.
    pub revision: i64,
    /// The revision of the last compaction; -1 without one.
    pub compacted: i64,
    /// Why nothing was read.
    pub error: Option<EtcdError>,
    /// The keys of a range or a lease. An event has two rows: after the change, and before it without the key.
    pub rows: Vec<KeyHead>,
    /// The number of keys in the page of a range, or for the status the bytes of the shard.
    pub count: u64,
    /// The key at which the next page of keys starts.
    pub next_key: Option<Bytes>,
    /// The position at which the next page of events starts.
    pub next_event: Position,
    /// The leases.
    pub leases: Vec<LeaseHead>,
}

/// A key without its value.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KeyHead {
    /// The key.
    pub key: Bytes,
    /// Its state.
    pub state: KeyState,
    /// Bytes of its value in the tail.
    pub value_bytes: u32,
}

/// A lease without its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaseHead {
    /// Its id.
    pub lease: i64,
    /// The time to live with which it was granted.
    pub ttl_s: i64,
    /// The time until it expires.
    pub left_ms: u64,
}
