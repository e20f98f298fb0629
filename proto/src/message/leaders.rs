//! Placement of leaders by load, and by distance.

use crate::ids::KeyspaceId;
use serde::{Deserialize, Serialize};

/// The processors of a node in the last second or so; follows the [`NodeDetails`](super::NodeDetails). More data may
/// follow it. A node that cannot measure them sends none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeCapacity {
    /// Equal for nodes that compete for the same processors: on one machine, with the same affinity and CPU quota.
    pub pool: u64,
    /// Processor time that the node may use, in percent of one processor.
    pub total_percent: u32,
    /// The part of it that no process has used.
    pub spare_percent: u32,
    /// Processor time of its busiest thread that serves shards.
    pub thread_percent: u32,
    /// Time that reads of rows have waited for the disk. Above 100 if several wait at once.
    pub disk_wait_percent: u32,
}

/// How the controller places leaders.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum LeaderMode {
    /// The leaders of a keyspace are gathered on few nodes, unless these are overloaded.
    #[default]
    Auto,
    /// All nodes lead about the same number of shards.
    Spread,
}

/// Head of [`Kind::Leaders`](crate::Kind::Leaders).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeadersRequest {
    /// The new mode; `None` changes nothing.
    pub set: Option<LeaderMode>,
}

/// How leaders are placed; the response head of a [`LeadersRequest`]. More data may follow it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaderPlacement {
    /// The mode that the system shard stores.
    pub mode: LeaderMode,
    /// Why the leaders of all keyspaces are spread, if they are.
    pub all_spread: Option<String>,
    /// Otherwise the keyspaces whose leaders are spread, each with the reason. Those of the others are gathered.
    pub spread: Vec<(KeyspaceId, String)>,
}

/// Head of [`Kind::PreferDomains`](crate::Kind::PreferDomains).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PreferDomains {
    /// Failure domains, the most preferred first.
    pub domains: Vec<String>,
}

/// The round trip between two failure domains. A node without a domain counts as one that has the node's name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DomainRoundTrip {
    /// The two domains, sorted.
    pub domains: [String; 2],
    /// The shortest recent round trip between their nodes, in microseconds.
    pub time_us: u32,
}

/// What determines the domains in which leaders are placed; follows the [`StatusStorage`](super::StatusStorage).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StatusDomains {
    /// The domains of the last [`PreferDomains`].
    pub preferred: Vec<String>,
    /// The round trips that nodes have measured.
    pub round_trips: Vec<DomainRoundTrip>,
}
