//! What nodes report about themselves and their peers, and the problems that a balancer finds in a cluster.

use crate::ids::NodeId;
use serde::{Deserialize, Serialize};

/// Identity, options and connections of a node's process; follows the [`NodeNotice`](super::NodeNotice). More data may follow it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeDetails {
    /// Random number that the process has drawn at its start. It tells apart two processes on copies of one data directory.
    pub run: u64,
    /// The options that the node was started with.
    pub options: NodeOptions,
    /// The nodes that it monitors, each with whether messages pass in both directions.
    pub peers: Vec<(NodeId, bool)>,
}

/// The options of a node that the map stores, as in a [`Join`](super::Join). A node that is only listed in a balancer's
/// configuration sends no `Join`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeOptions {
    /// Address for clients outside of the members' network, if different.
    pub addr_outside: Option<String>,
    /// Failure domain, such as a rack or a zone; empty if unknown.
    pub domain: String,
    /// Relative capacity.
    pub capacity: u32,
    /// Name of its instance at the provisioner; empty if it was started manually.
    pub instance: String,
}

/// Tail of a [`Join`](super::Join). More data may follow it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JoinProcess {
    /// The [`NodeDetails::run`] of the process that registers.
    pub run: u64,
}

/// Why the cluster is not well; follows the [`StatusSeparators`](super::StatusSeparators). More data may follow it.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StatusProblems {
    /// The problems, the most severe first. Without any, each single member may stop.
    pub all: Vec<Problem>,
}

/// A reason why the cluster is not well.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Problem {
    /// A short name for programs, such as `behind` or `link`. Later releases may add kinds.
    pub kind: String,
    /// What is wrong, and what to do about it.
    pub text: String,
}

impl Problem {
    /// Creates a problem.
    #[must_use]
    pub fn new(kind: impl Into<String>, text: impl Into<String>) -> Self {
        Self { kind: kind.into(), text: text.into() }
    }
}

/// An option of a member that its clients depend on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClientSetting {
    /// The option, as on the command line.
    pub option: String,
    /// None if it is not set. Two members have the same value if they share one.
    pub fingerprints: Vec<u64>,
}

/// The Redis clients of one balancer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RedisLoad {
    /// The random id of the balancer's process.
    pub balancer: u64,
    /// Number of open connections.
    pub clients: u64,
    /// Number of commands that it has answered since its start.
    pub commands: u64,
    /// How many of those had an error.
    pub errors: u64,
}
