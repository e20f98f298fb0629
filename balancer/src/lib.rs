//! The core of a balancer: routes requests to nodes, creates and controls a cluster, and reports its health. The HTTP and Redis front ends
//! are crates of their own, which use it through [`Local`].
//!
//! A balancer is stateless: the map is stored in the system shard, and everything else can be read or received again. Any number of
//! balancers may run. A balancer performs no disk I/O and never decides whether a write has taken effect.

#![expect(missing_docs, reason = "only crates of this workspace use it; some names say everything")]

mod access_tokens;
mod bootstrap;
mod clock_skew;
pub mod cluster;
mod control;
mod directory;
mod dispatch;
mod distances;
mod duplicate_cluster;
mod foreign_members;
mod forward;
mod founding;
pub mod health;
mod heartbeat;
mod layout;
mod leaders;
mod load_history;
mod local;
mod map_refresh;
mod member_discovery;
mod member_reports;
mod metrics;
mod node_metrics;
mod node_probe;
#[doc(hidden)]
pub mod offline_system;
mod pre_bootstrap;
pub mod problems;
pub mod provision;
mod proxy;
mod read_mode;
mod readiness;
mod reshards;
mod restarts;
mod scan;
mod startup;
mod status;
mod system;
mod system_rows;
mod versions;
mod write_admission;

pub use directory::{Published, withdraw};
pub use local::Local;

use crate::cluster::{Cluster, Setup};
use crate::health::DOWN_AFTER;
use crate::provision::Provisioner;
use crate::startup::FoundCluster;
use rand::RngExt;
use shkv_net::access::Keyring;
use shkv_net::platform;
use shkv_net::platform::net::TcpListener;
use shkv_net::task::boxed;
use shkv_proto::{ClusterId, NodeId};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Configuration of the core. Its fields are described in `shkv_server::BalancerConfig`.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    pub nodes: Vec<String>,
    /// Address at which nodes and other balancers reach this one.
    pub addr: String,
    pub own: Option<OwnNode>,
    pub bootstrap: Option<Bootstrap>,
    pub expect: usize,
    pub cluster: Option<ClusterId>,
    pub provisioner: Arc<dyn Provisioner>,
    pub replace_after: Duration,
    pub shard_bytes: Option<u64>,
    pub is_default_auto: bool,
    pub awaits_restore: bool,
    pub never_controls: bool,
    pub keyring: Option<Arc<Keyring>>,
    pub published: Published,
}

/// The node that runs in the same process as a balancer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnNode {
    /// Its id.
    pub id: NodeId,
    /// Address at which this process reaches it.
    pub addr: String,
    /// Address at which other members reach it.
    pub advertised_addr: String,
}

/// The initial layout of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Bootstrap {
    /// Number of shards of the default keyspace.
    pub shards: u32,
    /// Replication factor. A cluster with fewer nodes starts with fewer copies.
    pub replicas: u32,
}

/// Why a balancer does not start, or is not ready.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Another process uses the port.
    #[error(
        "cannot listen on {addr}: the address is in use; stop the process that has it (`ss -ltnp` names it) or listen on another"
    )]
    AddressInUse {
        /// As configured.
        addr: String,
    },
    /// The system refuses to listen at the address.
    #[error("cannot listen on {addr}: {error}")]
    Listen {
        /// As configured.
        addr: String,
        /// Error of the system.
        error: io::Error,
    },
    /// The members run a release that this one cannot run beside.
    #[error("{reason}")]
    BelowFloor {
        /// Names a member, and the remedy.
        reason: String,
    },
    /// No node answers.
    #[error("no node answers: {missing}; check the addresses, and that the nodes run")]
    NoNodes {
        /// Each address and why it does not answer.
        missing: String,
    },
    /// Some nodes of a new cluster do not answer.
    #[error("a new cluster needs all of its nodes, but these do not answer: {missing}")]
    NodesMissing {
        /// Each address and why it does not answer.
        missing: String,
    },
    /// The nodes are in no cluster, and no layout for a new one was given.
    #[error("the nodes are in no cluster yet, and a bootstrap was not requested")]
    NoCluster,
    /// The nodes are in two clusters.
    #[error(
        "the nodes are in two clusters: {first_addr} is in {first}, {second_addr} in {second}; name the nodes of one only"
    )]
    TwoClusters {
        /// Address of a node in the first cluster.
        first_addr: String,
        /// Id of the first cluster.
        first: ClusterId,
        /// Address of a node in the second cluster.
        second_addr: String,
        /// Id of the second cluster.
        second: ClusterId,
    },
    /// `replace_after` is shorter than the time after which a node counts as down.
    #[error("a node cannot be replaced after {0:?}: it counts as down after {DOWN_AFTER:?}; name a longer time")]
    ReplaceAfter(Duration),
    /// The layout is invalid or impossible with these nodes.
    #[error("{0}")]
    Layout(String),
    /// The cluster could not be created completely. The next start resumes the creation.
    #[error("the cluster could not be created: {0}")]
    Bootstrap(String),
    /// Some shards were not available in time.
    #[error("the cluster is not ready after {within:?}: {reason}")]
    NotReady {
        /// How long the caller has waited.
        within: Duration,
        /// What prevents the cluster from serving.
        reason: String,
    },
}

/// Finds the cluster of the configured nodes, or creates it, and starts to route requests from `listener`. `stop` ends the tasks; `kill`
/// closes connections that do not end during the shutdown.
///
/// # Errors
/// [`StartError`]. Tasks may then run until `stop` is cancelled.
pub async fn start(
    config: CoreConfig,
    listener: TcpListener,
    tasks: TaskTracker,
    (stop, kill): (CancellationToken, CancellationToken),
) -> Result<Arc<Cluster>, StartError> {
    let FoundCluster { id, plan, is_new, search } = Box::pin(startup::find(&config, &listener, &stop, &tasks)).await?;
    let setup = Setup {
        balancer_id: platform::rng().random_range(1..=u64::MAX),
        addr: config.addr,
        own_node: config.own.map(|own| own.id),
        listeners: config.published.for_status(),
        provisioner: config.provisioner,
        replace_after: config.replace_after,
        shard_bytes: config.shard_bytes.map(|bytes| bytes.max(1)),
        is_default_auto: config.is_default_auto,
        awaits_restore: config.awaits_restore,
        keyring: config.keyring,
    };
    let cluster = Arc::new(Cluster::new(id, setup, stop.clone(), tasks));
    search.add_nodes(&cluster);
    for node in plan.iter().flat_map(|plan| &plan.nodes).filter(|node| cluster.pool.get(node.id).is_none()) {
        cluster.set_node_addr(node.id, node.addr.clone());
    }
    let tasks = &cluster.tasks;
    let search_cluster = cluster.clone();
    tasks.spawn(boxed(async move { stop.run_until_cancelled(search.add_late_nodes(search_cluster)).await }));
    tasks.spawn(boxed(heartbeat::run(cluster.clone())));
    tasks.spawn(boxed(load_history::run(cluster.clone())));
    tasks.spawn(boxed(read_mode::run(cluster.clone())));
    if is_new && let Some(plan) = &plan {
        Box::pin(bootstrap::create_cluster(&cluster, plan)).await?;
    }
    tasks.spawn(boxed(map_refresh::run(cluster.clone(), plan)));
    if !config.never_controls {
        tasks.spawn(boxed(control::run(cluster.clone())));
    }
    if cluster.setup.provisioner.can_start() {
        tasks.spawn(boxed(restarts::run(cluster.clone())));
    }
    directory::start(&cluster, config.published);
    tasks.spawn(boxed(proxy::listen(cluster.clone(), listener, kill)));
    Ok(cluster)
}
