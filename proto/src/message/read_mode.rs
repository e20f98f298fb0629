//! The read mode of a cluster: whether linearizable reads may rely on clocks.

use serde::{Deserialize, Serialize};

/// How a leader makes sure that it still leads when it serves a linearizable read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReadMode {
    /// By its lease, which relies on its clock. Reads need no messages between replicas.
    #[default]
    Lease,
    /// By a round trip to a quorum of the replicas, which relies on no clock.
    Quorum,
}

/// Head of [`Kind::ReadMode`](crate::Kind::ReadMode).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadModeRequest {
    /// The new mode; `None` changes nothing.
    pub set: Option<ReadMode>,
}

/// Response head of a [`ReadModeRequest`]. More data may follow it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadModeDone {
    /// The mode that the system shard stores.
    pub mode: ReadMode,
    /// Names of the nodes that have not confirmed it.
    pub pending: Vec<String>,
}

/// Head of [`Kind::UseReadMode`](crate::Kind::UseReadMode).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UseReadMode {
    /// The [`UseReadModeDone::process`] that the balancer received before it read the mode; 0 only queries. Any other
    /// process ignores the request, because the mode may have changed before that process started.
    pub process: u64,
    /// Version of the row with the mode; 0 without a row.
    pub version: u64,
    /// The mode.
    pub mode: ReadMode,
}

/// Response head of a [`UseReadMode`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UseReadModeDone {
    /// A random number other than 0 that identifies the node's process.
    pub process: u64,
    /// Version of the mode that the node uses; `None` if it has not received one.
    pub version: Option<u64>,
}
