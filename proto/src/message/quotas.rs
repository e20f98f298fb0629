//! Quotas of keyspaces, and what members report about keyspaces.

use super::{Failure, RefusalCode};
use crate::ids::{KeyspaceId, ShardId};
use serde::{Deserialize, Serialize};

/// What a write does to the space of its keyspace. It decides whether the write passes above a quota and on a full disk.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Effect {
    /// It takes no additional space, and always passes.
    #[default]
    Frees,
    /// It adds no data, but may take space to move or to mark what exists. It passes within a margin above the limit.
    Maintains,
    /// It adds data, and is refused.
    Grows,
}

/// Head of [`crate::Kind::SetQuota`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetQuota {
    /// Name of the keyspace. The quota stays with the name if the keyspace is swapped.
    pub keyspace: String,
    /// The quota; 0 for none.
    pub bytes_max: u64,
}

/// The quota of a keyspace, and how much of it is used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Quota {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The quota.
    pub bytes_max: u64,
    /// Bytes of its flushed rows, without the records of idempotency keys, in one replica of each shard; `None` if a shard has not reported.
    pub bytes: Option<u64>,
}

impl Quota {
    /// Returns whether puts are refused.
    #[must_use]
    pub fn is_exceeded(&self) -> bool {
        self.bytes.is_some_and(|bytes| bytes >= self.bytes_max)
    }

    /// Returns the refusal of a put.
    #[must_use]
    pub fn refusal(&self) -> Failure {
        let text = format!(
            "the keyspace has reached its quota of {} bytes: reads and deletes work; delete rows, or raise it with \
             `shkv keyspace quota`",
            self.bytes_max
        );
        Failure::refusal(RefusalCode::DiskFull, text)
    }
}

/// What a node reports about the keyspaces of its replicas; follows the [`NodeHistory`](super::NodeHistory).
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeKeyspaces {
    /// The etcd keyspaces.
    pub etcd: Vec<KeyspaceId>,
    /// The flushed bytes of each shard whose keyspace has a quota.
    pub stored: Vec<(ShardId, u64)>,
}

/// What a balancer reports about keyspaces; follows the [`StatusHistories`](super::StatusHistories).
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StatusKeyspaces {
    /// The etcd keyspaces.
    pub etcd: Vec<KeyspaceId>,
    /// The quotas.
    pub quotas: Vec<Quota>,
}

impl StatusKeyspaces {
    /// Returns the quota of a keyspace.
    #[must_use]
    pub fn quota(&self, keyspace: KeyspaceId) -> Option<Quota> {
        self.quotas.iter().find(|quota| quota.keyspace == keyspace).copied()
    }
}
