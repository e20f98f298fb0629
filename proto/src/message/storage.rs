//! Reports on the disk space of rows.

use crate::ids::NodeId;
use serde::{Deserialize, Serialize};

/// The rows of a node and their disk space; the last part of a [`HeartbeatDoneTail`](crate::tail::HeartbeatDoneTail).
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeStorage {
    /// Estimated number of rows in all its replicas.
    pub rows: u64,
    /// Bytes that the file of the rows takes on the disk.
    pub disk_bytes: u64,
    /// Estimated part of `disk_bytes` that the node will return to the file system.
    pub returnable_bytes: u64,
}

/// The last [`NodeStorage`] of each live node; a part of a [`StatusTail`](crate::tail::StatusTail).
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StatusStorage {
    /// The reports.
    pub nodes: Vec<(NodeId, NodeStorage)>,
}
