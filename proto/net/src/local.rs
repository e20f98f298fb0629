//! The interface between a balancer and the front ends in its process. The balancer implements [`LocalBalancer`]; the client library sends
//! requests through it instead of a socket.

use crate::access::Keyring;
use crate::direct::DirectReads;
use crate::directory::SharedDirectory;
use crate::flow_control::FlowControl;
use crate::platform::notify::Subscription;
use serde::Serialize;
use shkv_proto::frame::{Frame, Kind};
use shkv_proto::ids::{Epoch, KeyspaceId, NodeId, ReplicaId, ShardId};
use shkv_proto::map::Map;
use shkv_proto::message::{
    Admin, AdminDone, AdminOptions, Failure, ForeignMember, NewShard, NodeHealth, NodeHistory, NodeStorage, Problem,
    ReshardStatus, StatusKeyspaces,
};
use shkv_proto::partition::Separator;
use shkv_proto::route::Routes;
use shkv_proto::tail::AdminTail;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The content type of [`LocalBalancer::metrics`] that Prometheus expects.
pub const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The future of a call to a [`LocalBalancer`].
pub type LocalCall<'a, T> = Pin<Box<dyn Future<Output = Result<T, Failure>> + Send + 'a>>;
/// Receives the result of a [`LocalRequest`].
pub type OnResponse = Box<dyn FnOnce(Result<Frame, Failure>) + Send>;
/// Changes the map. It is called again if another balancer changes the map at the same time.
pub type MapEdit<'a> = &'a mut (dyn FnMut(&mut dyn MapEditor) -> Result<(), Failure> + Send);

/// A balancer, as seen from its own process. It does not check access rights: the caller does.
pub trait LocalBalancer: std::fmt::Debug + Send + Sync {
    /// Returns the tasks and secrets of the process.
    fn process(&self) -> &Process;

    /// Returns the cached map. Its epoch is [`Epoch::NONE`](shkv_proto::Epoch::NONE) until a map has been read.
    fn routes(&self) -> Arc<Routes>;

    /// Returns the cluster's feature level as last read.
    fn level(&self) -> u32;

    /// Returns whether the cluster waits for its restore, as last read. A missing keyspace may then be in the backup.
    fn awaits_restore(&self) -> bool;

    /// Routes a request for rows like one from a socket, with retries. Calls `on_response` exactly once, now or from another task, unless
    /// the process stops.
    fn send(&self, request: LocalRequest, on_response: OnResponse);

    /// Returns the reads of a shard's cached leader, if that node is in this process.
    fn own_leader(&self, shard: ShardId) -> Option<Weak<dyn DirectReads>>;

    /// Counts successful gets from such a node in the metrics.
    fn count_gets(&self, count: u64);

    /// Waits until the cached map includes all changes that were written before this call.
    fn catch_up(&self, deadline: Instant) -> LocalCall<'_, ()>;

    /// Starts to read the map and the progress of reshards again, without waiting.
    fn request_refresh(&self);

    /// Subscribes to changes of the map and of the nodes' health.
    fn subscribe(&self) -> Subscription<'_>;

    /// Executes an admin command with a single attempt.
    fn admin(&self, command: Admin, tail: AdminTail) -> LocalCall<'_, AdminDone>;

    /// Exchanges the names of two keyspaces atomically. After any failure but [`Failure::Unknown`] the names are unchanged.
    fn swap_keyspaces(&self, names: [String; 2], deadline: Instant) -> LocalCall<'_, ()>;

    /// Removes all rows of a keyspace atomically, in a time that does not depend on their number. After any failure but
    /// [`Failure::Unknown`] they are unchanged. After a refusal it may still be possible to delete them.
    fn empty_keyspace(&self, keyspace: KeyspaceId, deadline: Instant) -> LocalCall<'_, ()>;

    /// Applies several changes to the latest map atomically. Nothing is changed if `edit` fails.
    fn edit_map<'a>(&'a self, edit: MapEdit<'a>) -> LocalCall<'a, ()>;

    /// Returns the health of a node, and whether a connection to it is up.
    fn node_health(&self, node: NodeId) -> (NodeHealth, bool);

    /// Sends a request to a node, and waits for its response.
    fn ping(&self, node: NodeId, deadline: Instant) -> LocalCall<'_, ()>;

    /// Returns whether a keyspace has reached its quota, or one of its shards has a leader with a full disk.
    fn refuses_puts(&self, keyspace: KeyspaceId) -> bool;

    /// Returns the estimated rows of a keyspace, as its nodes have last reported them. Includes pages of collections.
    fn reported_rows(&self, keyspace: KeyspaceId) -> u64;

    /// Returns whether this balancer should receive requests.
    fn readiness(&self) -> BalancerReadiness;

    /// Returns the listeners of all balancers.
    fn directory(&self) -> &SharedDirectory;

    /// Returns the node that leads more than half of a keyspace's shards, if this balancer reaches it.
    fn leader_of(&self, keyspace: KeyspaceId) -> Option<NodeId>;

    /// Returns the shards of a keyspace that have a live leader, with that node. Looks for the missing leaders.
    fn shard_leaders(&self, keyspace: KeyspaceId) -> BTreeMap<ShardId, NodeId>;

    /// Returns the version and the value of the row with the masters of Redis Cluster; `None` if it has the version
    /// `known`, or does not exist.
    fn read_slots(&self, known: Option<u64>) -> LocalCall<'_, Option<(u64, Vec<u8>)>>;

    /// Writes that row if it has `version`, or for `None` if it does not exist. Returns its new version if it has.
    fn write_slots(&self, version: Option<u64>, value: Vec<u8>) -> LocalCall<'_, Option<u64>>;

    /// Returns whether this balancer has a connection to a node.
    fn is_connected(&self, node: NodeId) -> bool;

    /// Returns why the cluster is not well, the most severe problem first. Takes time in proportion to the number of shards.
    fn problems(&self) -> Vec<Problem>;

    /// Returns what an operator should know, also if the cluster is well.
    fn warnings(&self) -> Vec<Problem>;

    /// Returns what the balancer knows about the cluster, besides the map. Takes time in proportion to the number of shards.
    fn status(&self) -> ClusterStatus;

    /// Returns the load of the last hour, and recent events.
    fn history(&self) -> History;

    /// Returns all metrics in the OpenMetrics text format.
    ///
    /// # Errors
    /// If a metric cannot be encoded.
    fn metrics(&self) -> Result<String, std::fmt::Error>;

    /// Changes the number of open client connections in the metrics, and returns the new number.
    fn add_connections(&self, change: i64) -> i64;
}

/// What the tasks of a balancer's process share.
#[derive(Clone, Debug)]
pub struct Process {
    /// Cancelled when the balancer is about to stop, and sends its clients to others. It still serves them.
    pub withdraw: CancellationToken,
    /// Cancelled when the balancer stops.
    pub stop: CancellationToken,
    /// Tasks that must end before the balancer has stopped.
    pub tasks: TaskTracker,
    /// Secrets of the cluster; `None` if it is open.
    pub keyring: Option<Arc<Keyring>>,
    /// Admits the work of clients.
    pub flow_control: Arc<FlowControl>,
}

/// A request for rows from the balancer's own process.
#[derive(Debug)]
pub struct LocalRequest {
    /// The request. If its header names a shard, it must also have the epoch of the map by which the shard was selected.
    pub frame: Frame,
    /// When the request was received.
    pub received: Instant,
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// Selects one of the links to a node.
    pub link_index: usize,
    /// The kind and number of requests that the metrics count for it.
    pub counted_as: (Kind, u64),
    /// The epoch of the map in which the keyspace was looked up, if the request relies on its name. See [`Routes::check_name`].
    pub resolved_at: Option<Epoch>,
    /// Whether a write is retried only if its first attempt may have applied it.
    pub is_tentative: bool,
    /// Whether a batch is not retried if its first attempt meets the locks of another transaction.
    pub yields_to_locks: bool,
    /// If set, a write whose outcome is unknown at its deadline may be retried beyond it.
    pub outcome_wait: Option<Arc<dyn OutcomeWait>>,
}

/// A caller that loses something if the outcome of its write stays unknown.
pub trait OutcomeWait: std::fmt::Debug + Send + Sync {
    /// Is called whenever the write has stalled. Returns whether to keep retrying it.
    fn goes_on(&self) -> bool;
}

/// The changes that [`LocalBalancer::edit_map`] can combine. Each is checked like the admin command of the same name, and returns its
/// refusal.
pub trait MapEditor {
    /// Returns the map with the changes so far.
    fn map(&self) -> &Map;

    /// Pins a shard to nodes, by name.
    fn pin(&mut self, shard: ShardId, nodes: &[String]) -> Result<(), Failure>;

    /// Removes nodes from the pins of a keyspace's shards, except where no node would remain.
    fn unpin(&mut self, keyspace: KeyspaceId, nodes: &[String]);

    /// Replaces empty shards of a keyspace.
    fn replace_shards(&mut self, keyspace: &str, remove: &[ShardId], add: &[NewShard]) -> Result<(), Failure>;

    /// Creates a keyspace with one shard, which is split automatically as it grows.
    fn create_growing(&mut self, keyspace: &str, replicas: u32) -> Result<(), Failure>;

    /// Starts to remove nodes, by name.
    fn remove_nodes(&mut self, names: &[String], options: AdminOptions) -> Result<(), Failure>;
}

/// Whether a balancer should receive requests. Its fields are the response of `/readyz`.
#[derive(Debug, Default, Serialize)]
pub struct BalancerReadiness {
    /// Whether the balancer reaches the leaders, every shard has been available once since it started, and `shards_filling` is 0.
    pub ready: bool,
    /// Number of shards whose replica on the node of this process is still being filled.
    pub shards_filling: usize,
    /// The state of the cluster.
    #[serde(flatten)]
    pub cluster: ClusterReadiness,
    /// Why the balancer is not ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
}

/// What prevents the cluster from serving. It is ready if a map was read and every shard has a live leader and a live majority.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ClusterReadiness {
    /// Whether no map has been read yet.
    pub map_missing: bool,
    /// Shards without a live leader.
    pub shards_without_leader: Vec<u32>,
    /// Shards without a majority of voters on live nodes.
    pub shards_without_majority: Vec<u32>,
    /// Nodes of the map that are not live. The cluster may be ready nevertheless.
    pub nodes_silent: Vec<String>,
}

impl std::fmt::Display for ClusterReadiness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.map_missing {
            return f.write_str("the shard map has not been read yet");
        }
        let mut parts = Vec::new();
        if !self.shards_without_leader.is_empty() {
            parts.push(format!("no leader for shards {:?}", self.shards_without_leader));
        }
        if !self.shards_without_majority.is_empty() {
            parts.push(format!("no live majority for shards {:?}", self.shards_without_majority));
        }
        if !self.nodes_silent.is_empty() {
            parts.push(format!("silent nodes: {}", self.nodes_silent.join(", ")));
        }
        f.write_str(&parts.join("; "))
    }
}

impl ClusterReadiness {
    /// Returns whether every shard can be read and written.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.map_missing && self.shards_without_leader.is_empty() && self.shards_without_majority.is_empty()
    }
}

/// What a balancer knows about the cluster, besides the map.
#[derive(Debug)]
pub struct ClusterStatus {
    /// Address of the balancer that holds the controller lease.
    pub controller: Option<String>,
    /// Whether this balancer holds it.
    pub is_controller: bool,
    /// Size and progress of the shards that have a leader.
    pub shards: BTreeMap<ShardId, ShardProgress>,
    /// By how many milliseconds each node's clock is ahead of the median.
    pub clocks_ahead_ms: BTreeMap<NodeId, i64>,
    /// The reshards in progress, by keyspace.
    pub reshards: BTreeMap<KeyspaceId, ReshardStatus>,
    /// The separators of the partitioned keyspaces.
    pub separators: BTreeMap<KeyspaceId, Separator>,
    /// Keyspaces that are being restored, each with the moment of its backup.
    pub restores: BTreeSet<(KeyspaceId, String)>,
    /// What the nodes report about snapshots and histories.
    pub histories: Vec<(NodeId, NodeHistory)>,
    /// The etcd keyspaces, and the quotas.
    pub keyspaces: StatusKeyspaces,
    /// Members of other clusters that have tried to register.
    pub foreign_members: Vec<ForeignMember>,
    /// Why nodes could not be started, by name.
    pub start_errors: BTreeMap<String, String>,
    /// Names that belong only to nodes that are being removed. They can be used again afterwards.
    pub leaving_names: BTreeSet<String>,
    /// The rows and the disk space of each live node.
    pub storage: Vec<(NodeId, NodeStorage)>,
    /// The preferred domains, and the round trips between domains.
    pub domains: shkv_proto::message::StatusDomains,
    /// The Redis clients of all balancers.
    pub redis_loads: Vec<shkv_proto::message::RedisLoad>,
    /// Whether this balancer has a provisioner.
    pub can_start_nodes: bool,
}

/// Size and progress of a shard, as its leader reports it.
#[derive(Clone, Debug, Default)]
pub struct ShardProgress {
    /// Revision of the shard.
    pub changes: u64,
    /// Approximate number of rows, if the leader reports it.
    pub rows: Option<u64>,
    /// Approximate size of the rows, if the leader reports it.
    pub bytes: Option<u64>,
    /// Log entries that each replica lags behind.
    pub behind: BTreeMap<ReplicaId, u64>,
}

/// The load of the last hour, and recent events.
#[derive(Debug)]
pub struct History {
    /// Interval between two samples.
    pub sample_every: Duration,
    /// The samples, the oldest first.
    pub samples: Vec<Sample>,
    /// Events with their time in seconds since 1970, the oldest first.
    pub events: Vec<(u64, String)>,
}

/// Request rates between two samples.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub struct RequestRates {
    /// Successful requests per second.
    pub per_s: f64,
    /// 99th percentile of the latency; `None` without requests, or if it exceeds the largest bucket.
    pub p99_ms: Option<f64>,
    /// Failed requests per second.
    pub failed_per_s: f64,
}

/// The state of the cluster at one moment, and the request rates since the previous sample.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub struct Sample {
    /// Time of the sample, in seconds since 1970.
    pub unix_s: u64,
    /// Gets, scans and counts.
    pub reads: RequestRates,
    /// All other requests.
    pub writes: RequestRates,
    /// Number of nodes that are up.
    pub nodes_up: usize,
    /// Bytes of rows in memory that are not flushed yet.
    pub memory_rows_bytes: u64,
    /// Free bytes of the disk with the least free space.
    pub disk_free_bytes: Option<u64>,
}
