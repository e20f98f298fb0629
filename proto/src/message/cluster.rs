//! Cluster management: the map, heartbeats, replicas, joining, admin commands, and status.

use super::NodeLoad;
use crate::codec::{self, CodecError};
use crate::ids::{ClusterId, Epoch, KeyspaceId, NodeId, ReplicaId, ShardId};
use crate::map::{Map, Part};
use crate::partition::Separator;
use serde::{Deserialize, Serialize};

// ---------------------------------------------------------------------------------------------- map and heartbeat

/// Response head of [`crate::Kind::Map`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MapDone {
    /// The map.
    pub map: Map,
    /// Last known leader of each shard: a hint.
    pub leaders: Vec<(ShardId, NodeId)>,
}

/// Head of [`crate::Kind::Heartbeat`]. The response head is a [`NodeStatus`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Last known address of each node. The map has the addresses too, but can be updated only with a quorum of the system shard, which may
    /// be missing while nodes restart.
    pub addrs: Vec<(NodeId, String)>,
    /// The map, if the node's own is older.
    pub map: Option<Map>,
    /// Reason why the node was removed from the cluster; `None` if it is a member. A removed node stores the reason and stops serving.
    pub retired: Option<String>,
}

/// Head of [`crate::Kind::Join`]: a node registers, or updates its address.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Join {
    /// The cluster that it belongs to, if any.
    pub cluster: Option<ClusterId>,
    /// Id of the node.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Address for other members, as `host:port`.
    pub addr: String,
    /// Address for clients outside of the members' network, if different.
    pub addr_outside: Option<String>,
    /// Failure domain, such as a rack or a zone; empty if unknown.
    pub domain: String,
    /// Relative capacity; [`CAPACITY_DEFAULT`](crate::limits::CAPACITY_DEFAULT) is the default.
    pub capacity: u32,
    /// Name of its instance at the provisioner; empty if it was started manually.
    pub instance: String,
}

/// Response head of a [`Join`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JoinDone {
    /// The cluster that the node belongs to from now on.
    pub cluster: ClusterId,
}

// ---------------------------------------------------------------------------------------------- replicas

/// Head of [`crate::Kind::CreateReplica`]. Idempotent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CreateReplica {
    /// The cluster. A node without a cluster joins it permanently.
    pub cluster: ClusterId,
    /// The shard.
    pub shard: ShardId,
    /// Its keyspace.
    pub keyspace: KeyspaceId,
    /// Part of the keyspace that the shard holds.
    pub part: Part,
    /// Id of the new replica.
    pub replica: ReplicaId,
    /// Initial voters of the group. A replica that is added later starts from this configuration and replays the log, or receives a
    /// snapshot.
    pub founders: Vec<ReplicaId>,
    /// Current replicas of the group and their nodes, including this one.
    pub replica_nodes: Vec<(ReplicaId, NodeId)>,
    /// Whether this replica campaigns at once, so that leaders are spread from the start.
    pub campaign: bool,
}

/// Optional tail of [`crate::Kind::CreateReplica`]. It must be the same for all replicas of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FirstRevision {
    /// Revision of the shard before its first log entry; 0 without this tail.
    pub revision: u64,
}

/// The whole tail of [`crate::Kind::CreateReplica`]: the state of a shard before its first log entry.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct ShardStart {
    /// As in [`FirstRevision`].
    pub revision: u64,
    /// Whether it is closed, with [`AWAITED_MOMENT`](super::AWAITED_MOMENT).
    pub is_closed: bool,
}

impl ShardStart {
    /// Encodes it without the default parts at its end, which earlier releases refuse.
    ///
    /// # Errors
    /// [`CodecError`].
    pub fn encode(self) -> Result<Vec<u8>, CodecError> {
        let first = FirstRevision { revision: self.revision };
        match self {
            Self { is_closed: true, .. } => codec::encode(&(first, true)),
            Self { revision: 0, .. } => Ok(vec![]),
            Self { .. } => codec::encode(&first),
        }
    }

    /// Decodes a tail.
    ///
    /// # Errors
    /// [`CodecError`].
    pub fn decode(tail: &[u8]) -> Result<Self, CodecError> {
        if tail.is_empty() {
            return Ok(Self::default());
        }
        let (FirstRevision { revision }, used) = codec::decode_prefix(tail)?;
        Ok(Self { revision, is_closed: used < tail.len() && codec::decode(&tail[used..])? })
    }
}

/// Head of [`crate::Kind::TransferLeader`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TransferLeader {
    /// The replica that should become leader.
    pub to: ReplicaId,
}

/// Head of [`crate::Kind::ChangeReplicas`], sent to the leader of the header's shard: one configuration change of its group by joint
/// consensus (Ongaro and Ousterhout, 2014, section 6). `Done` means that the change is proposed, or was already made.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeReplicas {
    /// Voters on which the change is based, sorted. If the group has other voters the change is refused, unless it was already
    /// made. Empty to skip the check.
    pub from: Vec<ReplicaId>,
    /// Replicas to add as learners, with their nodes.
    pub learn: Vec<(ReplicaId, NodeId)>,
    /// Learners to promote to voters.
    pub promote: Vec<ReplicaId>,
    /// Replicas to remove.
    pub remove: Vec<ReplicaId>,
}

/// Head of [`crate::Kind::RemoveReplica`]: a node deletes its replica of the header's shard. Idempotent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RemoveReplica {
    /// The replica. If the node has another replica of the shard, that one is kept.
    pub replica: ReplicaId,
}

// ---------------------------------------------------------------------------------------------- operators

/// Head of [`crate::Kind::Admin`]: an admin command. It is stored in the map, so it survives the balancer that accepted it, and the
/// controller carries it out.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Admin {
    /// Adds nodes, which the provisioner starts.
    AddNodes {
        /// Number of nodes to add. If `names` has fewer, the remaining nodes get random names.
        count: u32,
        /// Names of new nodes.
        names: Vec<String>,
    },
    /// Removes nodes: each is drained first.
    RemoveNodes {
        /// Number of nodes to remove. If `names` has fewer, the nodes with the least data make up the rest.
        count: u32,
        /// Names or ids.
        names: Vec<String>,
    },
    /// Moves all replicas off a node, or makes it available again.
    Drain {
        /// Name or id.
        node: String,
        /// Whether to drain it.
        drain: bool,
    },
    /// Transfers the leadership of a shard to the replica on a node.
    Transfer {
        /// The shard.
        shard: ShardId,
        /// Name or id.
        node: String,
    },
    /// Creates a keyspace.
    CreateKeyspace {
        /// Its name.
        name: String,
        /// Replication factor.
        replicas: u32,
        /// Its shards, which must adjoin and cover all keys. If empty, the balancer chooses and adjusts their number.
        shards: Vec<NewShard>,
    },
    /// Drops a keyspace with all its rows.
    DropKeyspace {
        /// Its name.
        name: String,
    },
    /// Pins a shard to nodes.
    Pin {
        /// The shard.
        shard: ShardId,
        /// Names of the nodes; empty removes the pin.
        nodes: Vec<String>,
    },
    /// Replaces shards of a keyspace by new, empty ones. The rows of the replaced shards are deleted, so use it only for empty ranges.
    Recut {
        /// The keyspace's name.
        keyspace: String,
        /// The shards to remove.
        remove: Vec<ShardId>,
        /// The new shards, which must cover the same keys.
        shards: Vec<NewShard>,
    },
    /// Repartitions a keyspace online, with all its rows. Shards whose part does not change are kept.
    Reshard {
        /// The keyspace's name.
        keyspace: String,
        /// The new shards, which must adjoin and cover all keys.
        shards: Vec<NewShard>,
    },
    /// Cancels a reshard whose target shards do not serve yet.
    StopReshard {
        /// The keyspace's name.
        keyspace: String,
    },
}

/// Tail of a [`Kind::Admin`](crate::Kind::Admin). More data may follow it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdminOptions {
    /// Whether a removal or drain may leave shards with fewer replicas than the replication factor of their keyspace.
    pub fewer_copies: bool,
}

/// Makes the keyspace of an [`Admin::CreateKeyspace`] a partitioned one. Follows the [`AdminOptions`], as an `Option`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PartitionRule {
    /// The text that ends the partition key.
    pub separator: Separator,
    /// Whether the balancer splits shards that are too large or busy.
    pub auto: bool,
}

/// Requested shard of a keyspace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewShard {
    /// Its part of the keyspace.
    pub part: Part,
    /// Names of the nodes that it is pinned to; empty lets the balancer choose.
    pub pinned: Vec<String>,
}

/// Response head of an [`Admin`]: the command is stored in the map.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdminDone {
    /// Epoch of the map that contains the command.
    pub epoch: Epoch,
    /// Names of the nodes concerned.
    pub names: Vec<String>,
}

// ---------------------------------------------------------------------------------------------- status

/// Status of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Id of the node.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// The cluster that it belongs to, if any.
    pub cluster: Option<ClusterId>,
    /// Process id.
    pub process: u32,
    /// CPU time of the process, in microseconds.
    pub cpu_us: u64,
    /// Epoch of the node's map.
    pub epoch: Epoch,
    /// Bytes of rows in memtables that are not flushed to redb yet.
    pub table_bytes: u64,
    /// Bytes of log on disk that are still needed.
    pub log_bytes: u64,
    /// Free bytes on its disk.
    pub disk_free_bytes: u64,
    /// Whether puts are refused because the disk is nearly full.
    pub disk_full: bool,
    /// Number of fdatasync calls on the log.
    pub log_syncs: u64,
    /// Its replicas.
    pub replicas: Vec<ReplicaStatus>,
}

/// Status of a replica, as reported by its node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The shard.
    pub shard: ShardId,
    /// The replica.
    pub replica: ReplicaId,
    /// Whether it is the leader.
    pub leads: bool,
    /// The leader that it follows, if any.
    pub leader: Option<ReplicaId>,
    /// Raft term.
    pub term: u64,
    /// Commit index.
    pub committed: u64,
    /// Applied index.
    pub applied: u64,
    /// Last log index that is durable in redb.
    pub flushed: u64,
    /// First log index that is stored.
    pub log_first: u64,
    /// Last log index.
    pub log_last: u64,
    /// Revision of the shard.
    pub revision: u64,
    /// Snapshots installed since the node started.
    pub snapshots_installed: u64,
    /// State of the Raft group; reported by the leader only.
    pub group: Option<GroupStatus>,
}

/// State of a Raft group, as seen by its leader.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupStatus {
    /// Voters; in a joint configuration, the voters of the incoming half.
    pub voters: Vec<ReplicaId>,
    /// Voters of the outgoing half of a joint configuration; otherwise empty.
    pub outgoing: Vec<ReplicaId>,
    /// Learners.
    pub learners: Vec<ReplicaId>,
    /// Match index of each replica.
    pub matched: Vec<(ReplicaId, u64)>,
}

/// Response head of [`crate::Kind::Status`]: a node reports itself, a balancer all nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StatusDone {
    /// Map of the responding member.
    pub map: Option<Map>,
    /// Process id and CPU time in microseconds of the responding member.
    pub process: (u32, u64),
    /// Status of each node, or the reason why it is missing.
    pub nodes: Vec<(NodeId, Result<NodeStatus, String>)>,
    /// State of the controller and the provisioner; reported by balancers only.
    pub control: Option<Control>,
}

/// First part of a [`StatusTail`](crate::tail::StatusTail).
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StatusClocks {
    /// Difference of each node's clock from the median, in milliseconds; positive if it is ahead.
    pub ahead_ms: Vec<(NodeId, i64)>,
}

/// Reshards in progress; follows the [`StatusClocks`].
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StatusReshards {
    /// One entry for each keyspace.
    pub all: Vec<ReshardStatus>,
}

/// Load of the nodes; follows the [`StatusReshards`].
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StatusLoads {
    /// Keyspaces whose number of shards the balancer adjusts.
    pub auto: Vec<KeyspaceId>,
    /// Load of each node.
    pub nodes: Vec<(NodeId, NodeLoad)>,
}

/// Conditions that an operator may have to resolve; follows the [`StatusLoads`].
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StatusNotices {
    /// Members of other clusters that try to register with the responding balancer.
    pub foreign: Vec<ForeignMember>,
    /// Keyspaces that are closed to clients until a backup is restored, each with the `moment` of its restore.
    pub restores: Vec<(KeyspaceId, String)>,
}

impl StatusNotices {
    /// Creates the notices.
    #[must_use]
    pub fn new(foreign: Vec<ForeignMember>, restores: Vec<(KeyspaceId, String)>) -> Self {
        Self { foreign, restores }
    }
}

/// The partitioned keyspaces; follows the [`StatusNotices`].
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StatusSeparators {
    /// Each keyspace with its separator.
    pub all: Vec<(KeyspaceId, Separator)>,
}

/// A member of another cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ForeignMember {
    /// Its cluster.
    pub cluster: ClusterId,
    /// The name of its node.
    pub name: String,
    /// The address of its node.
    pub addr: String,
}

impl ForeignMember {
    /// Creates the description of a member of `cluster`.
    #[must_use]
    pub fn new(cluster: ClusterId, name: impl Into<String>, addr: impl Into<String>) -> Self {
        Self { cluster, name: name.into(), addr: addr.into() }
    }
}

/// Progress of a reshard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReshardStatus {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The source shards.
    pub from: Vec<ShardId>,
    /// The target shards.
    pub to: Vec<ShardId>,
    /// Start time, in seconds since 1970.
    pub begun_unix_s: u64,
    /// Rows copied, and their estimated total.
    pub rows: (u64, u64),
    /// Whether the target shards have taken over.
    pub is_switched: bool,
    /// The error that blocks the reshard, if any.
    pub trouble: Option<String>,
}

/// State of the controller and the provisioner, as seen by a balancer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Control {
    /// Id of the responding balancer, a random number drawn at its start.
    pub balancer: u64,
    /// Its provisioner: `embedded`, `process`, `docker` or `none`.
    pub provisioner: String,
    /// The balancer that holds the controller lease, according to the system shard.
    pub controller: Option<Controller>,
    /// Health of each node in the map, as seen by this balancer.
    pub health: Vec<(NodeId, NodeHealth)>,
    /// Nodes to be started, each with its last error.
    pub wanted: Vec<(String, Option<String>)>,
    /// Nodes that were removed from the cluster.
    pub gone: Vec<RemovedNode>,
    /// Recent actions of the controller, oldest first.
    pub events: Vec<Event>,
}

/// Health of a node, judged by its heartbeats.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NodeHealth {
    /// The node responds.
    Up,
    /// Some heartbeats were not answered.
    Suspect,
    /// The node has been silent beyond the timeout, so its replicas are replaced.
    Down,
}

/// Holder of the controller lease.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Controller {
    /// Id of the balancer.
    pub balancer: u64,
    /// Address of its native listener.
    pub addr: String,
    /// Incremented with each new holder.
    pub term: u64,
}

/// Node that was removed from the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RemovedNode {
    /// Its id. A node with this id can never join again.
    pub id: NodeId,
    /// Its former name.
    pub name: String,
    /// Name of its instance at the provisioner.
    pub instance: String,
    /// Reason of the removal.
    pub reason: String,
    /// Time of the removal, in seconds since 1970.
    pub at_unix_s: u64,
}

/// Action of the controller.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// Time, in seconds since 1970.
    pub at_unix_s: u64,
    /// Description.
    pub text: String,
}
