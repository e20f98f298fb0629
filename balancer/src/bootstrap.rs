//! Startup of a balancer: finds the nodes, joins or creates their cluster, and reads or writes the first map.
//!
//! A cluster is created in idempotent steps: the system shard; the whole map in one batch; the replicas in the map. If the balancer stops
//! between two steps, the next balancer can complete the creation.

#![expect(clippy::disallowed_methods, reason = "reads the clock, waits and starts tasks")]

use crate::cluster::Cluster;
use crate::control::admin;
use crate::{Bootstrap, OwnNode, StartError, layout, node_probe, pre_bootstrap, system};
use shkv_net::access::Keyring;
use shkv_net::addr;
use shkv_net::distance::PeerTime;
use shkv_net::link::{CallError, Link};
use shkv_net::platform::net::TcpListener;
use shkv_net::session::{ConnectOptions, Session, SessionError};
use shkv_net::task::boxed;
use shkv_proto::map::{NodeInfo, ShardInfo};
use shkv_proto::message::{CreateReplica, Failure, MapDone, NodeOptions, NodeStatus, RefusalCode, Role, Welcome};
use shkv_proto::{ClusterId, Epoch, Frame, Header, Kind, Map, NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// How long to wait for the first answer of all nodes.
const FIND_TIME_MAX: Duration = Duration::from_secs(10);
/// How long to wait if nodes are expected to register themselves. This is longer, because an operator may have to start them first.
const REGISTER_TIME_MAX: Duration = Duration::from_secs(120);
/// Capacity of the queue of nodes that have registered and were not contacted yet.
pub(crate) const REGISTRATIONS_MAX: usize = 64;
/// How long to wait for the remaining addresses once one node reports a cluster: some of its members may be down.
pub(crate) const FIND_REST_TIME_MAX: Duration = Duration::from_secs(2);
/// Pause between two attempts to reach an address.
const FIND_PAUSE: Duration = Duration::from_millis(100);
/// Time limit for creating a cluster.
const BOOTSTRAP_TIME_MAX: Duration = Duration::from_secs(30);
/// Timeout of a request for a node's copy of the map.
const MAP_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(500), 4);
/// Pause between two attempts to read the first map.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

/// A node that has answered, and the cluster that it is in.
#[derive(Clone, Debug)]
pub(crate) struct FoundNode {
    addr: String,
    id: NodeId,
    name: String,
    cluster: Option<ClusterId>,
    /// The options that it was started with.
    options: Option<NodeOptions>,
}

impl FoundNode {
    /// Returns the node's entry in the first map, with the address at which other members reach it.
    fn info(&self, addr: &str) -> NodeInfo {
        let mut info = NodeInfo::new(self.id, self.name.clone(), addr);
        self.options.iter().for_each(|options| admin::adopt_options(&mut info, options));
        info
    }
}

/// The process that answers at an address.
#[derive(Debug)]
pub(crate) enum Responder {
    /// A node.
    Node(FoundNode),
    /// A balancer, with the id and the nodes of its cluster.
    Balancer(ClusterId, Vec<NodeInfo>),
}

/// Why an address has not led to a node or a cluster yet.
#[derive(Debug)]
pub(crate) enum ProbeError {
    /// A balancer that has no cluster either.
    NoCluster,
    /// A member of a release that this one cannot run beside. Contains the message.
    TooOld(String),
    /// Any other error.
    Other(String),
}

impl std::fmt::Display for ProbeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NoCluster => f.write_str("a balancer without a cluster answers at this address"),
            Self::TooOld(text) | Self::Other(text) => f.write_str(text),
        }
    }
}

/// An address and the result of contacting it.
pub(crate) type ProbeResult = (String, Result<Responder, ProbeError>);

/// The search for nodes and their cluster: which addresses have answered, and which have not.
#[derive(Debug)]
pub(crate) struct Search {
    found: BTreeMap<NodeId, FoundNode>,
    /// A cluster that a balancer reported: the balancer's address, the cluster's id and its nodes.
    reported_cluster: Option<(String, ClusterId, Vec<NodeInfo>)>,
    /// Addresses without a node or a cluster, each with the last error.
    unanswered: BTreeMap<String, String>,
    /// Number of configured addresses.
    configured: usize,
    /// Addresses in `unanswered` at which a balancer without a cluster answers.
    without_cluster: BTreeSet<String>,
    /// The message about a member that is too old, if one has answered.
    too_old: Option<String>,
    /// Number of nodes that a new cluster needs.
    nodes_min: usize,
    /// The node of this process. The cluster on its disk has precedence over all other clusters. A new cluster starts with this node only.
    own: Option<OwnNode>,
    answers: mpsc::Receiver<ProbeResult>,
}

/// Contacts every address in parallel until all have answered, `expect` nodes for a new cluster are found, or the time is up. Nodes that
/// register at `listener` are contacted, too. Attempts to reach the remaining addresses continue in the background.
pub(crate) async fn find(
    addrs: &[String],
    expect: usize,
    listener: &TcpListener,
    keyring: Option<&Arc<Keyring>>,
    stop: &CancellationToken,
    tasks: &TaskTracker,
) -> Search {
    let (sender, answers) = mpsc::channel(addrs.len().max(REGISTRATIONS_MAX));
    let start_probe = |addr: &str| {
        let probing = probe_until_found(addr.to_owned(), keyring.cloned(), sender.clone());
        let stop = stop.clone();
        tasks.spawn(boxed(async move { stop.run_until_cancelled(probing).await }));
    };
    let unanswered: BTreeMap<String, String> = addrs.iter().map(|addr| (addr.clone(), "no answer".into())).collect();
    unanswered.keys().for_each(|addr| start_probe(addr));
    let mut search = Search {
        found: BTreeMap::new(),
        reported_cluster: None,
        configured: unanswered.len(),
        unanswered,
        without_cluster: BTreeSet::new(),
        too_old: None,
        nodes_min: expect,
        own: None,
        answers,
    };
    let (registration_sender, mut registrations) = mpsc::channel(REGISTRATIONS_MAX);
    let obstacle = watch::Sender::default();
    let accepting =
        pre_bootstrap::accept_registrations(listener, None, keyring, registration_sender, obstacle.subscribe());
    tokio::pin!(accepting);
    let expects_registrations = expect > 0 || addrs.is_empty();
    let mut until = Instant::now() + if expects_registrations { REGISTER_TIME_MAX } else { FIND_TIME_MAX };
    let mut probed: BTreeSet<String> = search.unanswered.keys().cloned().collect();
    while !search.is_complete() {
        obstacle.send_replace(search.obstacle());
        tokio::select! { // cancel-safe: `accepting` is pinned and resumes; the other arms lose nothing
            biased;
            () = &mut accepting => {}
            joiner = registrations.recv() => {
                if let Some(addr) = joiner && probed.insert(addr.clone()) {
                    start_probe(&addr);
                }
            }
            answer = search.answers.recv() => {
                let Some((addr, answer)) = answer else { break };
                if search.record(addr, answer) {
                    until = until.min(Instant::now() + FIND_REST_TIME_MAX);
                }
            }
            () = tokio::time::sleep_until(until) => break,
        }
    }
    search
}

/// Contacts an address until a node or a balancer with a cluster answers, and sends each result to `answers`.
pub(crate) async fn probe_until_found(addr: String, keyring: Option<Arc<Keyring>>, answers: mpsc::Sender<ProbeResult>) {
    let hello = ConnectOptions::new(None, Role::Balancer, keyring.clone());
    loop {
        let answer = match shkv_net::session::connect(&addr, &hello).await {
            Ok(session) => probe(&addr, session, keyring.clone()).await,
            Err(SessionError::Refused(Failure::Refusal { code: RefusalCode::Version, text, .. })) => {
                Err(ProbeError::TooOld(text))
            }
            Err(error) => Err(ProbeError::Other(error.to_string())),
        };
        let done = answer.is_ok();
        if answers.send((addr.clone(), answer)).await.is_err() || done {
            return;
        }
        tokio::time::sleep(FIND_PAUSE).await;
    }
}

async fn probe(addr: &str, session: Session<Welcome>, keyring: Option<Arc<Keyring>>) -> Result<Responder, ProbeError> {
    let welcome = session.peer.clone();
    match (welcome.role, welcome.cluster) {
        (Role::Node(id), cluster) => {
            drop(session);
            let (_, tail) = node_probe::describe(addr, keyring).await.map_err(ProbeError::Other)?;
            let options = tail.details.map(|details| details.options);
            Ok(Responder::Node(FoundNode { addr: addr.to_owned(), id, name: welcome.name, cluster, options }))
        }
        (Role::Balancer, Some(cluster)) => {
            drop(session);
            let hello = ConnectOptions::new(Some(cluster), Role::Balancer, keyring);
            let link = Link::open(addr.to_owned(), hello, |_| Ok(()));
            let frame = Frame::new(Header::new(Kind::Map), vec![], vec![]);
            let reply = link.ask::<MapDone>(frame, Instant::now() + FIND_REST_TIME_MAX).await;
            let (MapDone { map, .. }, _) = reply.map_err(|error| ProbeError::Other(error.to_string()))?;
            map.check().map_err(ProbeError::Other)?;
            Ok(Responder::Balancer(cluster, map.nodes))
        }
        (Role::Balancer, None) => Err(ProbeError::NoCluster),
        (Role::Client, _) => {
            Err(ProbeError::Other("the server at this address is neither a node nor a balancer".into()))
        }
    }
}

impl Search {
    /// Creates the search of a member, a balancer with a node in its process.
    pub(crate) fn for_member(
        own: OwnNode,
        addrs: impl Iterator<Item = String>,
        answers: mpsc::Receiver<ProbeResult>,
    ) -> Self {
        let unanswered: BTreeMap<String, String> = addrs.map(|addr| (addr, "no answer".into())).collect();
        Self {
            found: BTreeMap::new(),
            reported_cluster: None,
            configured: unanswered.len(),
            unanswered,
            without_cluster: BTreeSet::new(),
            too_old: None,
            nodes_min: 0,
            own: Some(own),
            answers,
        }
    }

    /// Returns the next answer; `None` if no address is left to contact.
    pub(crate) async fn next(&mut self) -> Option<ProbeResult> {
        self.answers.recv().await
    }

    /// Returns the node of this process, if it has answered.
    pub(crate) fn own(&self) -> Option<&FoundNode> {
        self.found.get(&self.own.as_ref()?.id)
    }

    /// Returns whether the node of this process is already in a cluster.
    pub(crate) fn is_own_member(&self) -> bool {
        self.own().is_some_and(|own| own.cluster.is_some())
    }

    /// Returns whether the search can end before its deadline.
    fn is_complete(&self) -> bool {
        let is_founding = self.nodes_min > 0
            && self.found.len() >= self.nodes_min
            && !self.has_cluster()
            && self.have_enough_answered();
        is_founding
            || (self.unanswered.is_empty() && (self.has_cluster() || (self.nodes_min == 0 && !self.found.is_empty())))
    }

    /// Returns whether as many of the configured addresses have answered as a new cluster needs. Nodes that have registered from other
    /// addresses do not count: they may be new, while the missing nodes may be members of an existing cluster.
    fn have_enough_answered(&self) -> bool {
        let unanswered = self.unanswered.keys().filter(|addr| !self.without_cluster.contains(*addr)).count();
        self.configured - unanswered >= self.nodes_min.min(self.configured)
    }

    /// Returns whether the creation of the cluster that was found may be incomplete. Returns `false` if a balancer has reported the
    /// cluster, or if the node of this process has not joined it yet: resuming the creation on that node would create a second system
    /// shard.
    pub(crate) fn may_be_incomplete(&self) -> bool {
        self.reported_cluster.is_none() && (self.own.is_none() || self.is_own_member())
    }

    /// Returns whether a node or a balancer has reported a cluster.
    pub(crate) fn has_cluster(&self) -> bool {
        self.reported_cluster.is_some() || self.found.values().any(|node| node.cluster.is_some())
    }

    /// Records an answer. Returns whether it shows that a cluster exists.
    pub(crate) fn record(&mut self, addr: String, answer: Result<Responder, ProbeError>) -> bool {
        match answer {
            Ok(Responder::Node(found)) => {
                self.unanswered.remove(&addr);
                let is_member = found.cluster.is_some();
                self.found.insert(found.id, found);
                is_member
            }
            Ok(Responder::Balancer(cluster, nodes)) => {
                self.unanswered.remove(&addr);
                self.reported_cluster = Some((addr, cluster, nodes));
                true
            }
            Err(error) => {
                if let Some(reason) = self.unanswered.get_mut(&addr) {
                    *reason = error.to_string();
                    match error {
                        ProbeError::NoCluster => self.without_cluster.insert(addr),
                        ProbeError::TooOld(_) | ProbeError::Other(_) => self.without_cluster.remove(&addr),
                    };
                }
                let ProbeError::TooOld(text) = error else { return false };
                self.too_old = Some(text);
                true
            }
        }
    }

    /// Returns the cluster that the nodes are in; `None` if they have no cluster.
    ///
    /// # Errors
    /// No node has answered, only too old ones are in a cluster, or the nodes are in two clusters.
    pub(crate) fn cluster(&self) -> Result<Option<ClusterId>, StartError> {
        if self.is_own_member() {
            return Ok(self.own().and_then(|own| own.cluster)); // regardless of the other nodes' clusters
        }
        if let Some(reason) = self.too_old.clone().filter(|_| !self.has_cluster()) {
            return Err(StartError::BelowFloor { reason });
        }
        if self.found.is_empty() && self.reported_cluster.is_none() {
            return Err(StartError::NoNodes { missing: self.missing() });
        }
        let reported = self.reported_cluster.iter().map(|(addr, cluster, _)| (addr, *cluster));
        let mut members = reported.chain(self.found.values().filter_map(|node| Some((&node.addr, node.cluster?))));
        let Some((first_addr, first)) = members.next() else { return Ok(None) };
        match members.find(|(_, other)| *other != first) {
            None => Ok(Some(first)),
            Some((second_addr, second)) => Err(StartError::TwoClusters {
                first_addr: first_addr.clone(),
                first,
                second_addr: second_addr.clone(),
                second,
            }),
        }
    }

    /// Returns the nodes and the layout of a new cluster.
    ///
    /// # Errors
    /// No `layout` is given, nodes are missing, or the layout is invalid.
    pub(crate) fn plan(&self, layout: Option<Bootstrap>) -> Result<CreationPlan, StartError> {
        let layout = layout.ok_or(StartError::NoCluster)?;
        if let (Some(own), Some(own_found)) = (&self.own, self.own()) {
            layout::check(layout, 1).map_err(StartError::Layout)?;
            return Ok(CreationPlan { nodes: vec![own_found.info(&own.advertised_addr)], layout });
        }
        if !self.have_enough_answered() || (self.nodes_min == 0 && !self.unanswered.is_empty()) {
            return Err(StartError::NodesMissing { missing: self.missing() });
        }
        if self.found.len() < self.nodes_min {
            let text = format!("{} of {} nodes have registered, {}", self.found.len(), self.nodes_min, self.missing());
            return Err(StartError::NodesMissing { missing: text });
        }
        layout::check(layout, self.found.len()).map_err(StartError::Layout)?;
        if let Some(error) = self.found.values().find_map(|node| addr::check(&node.addr).err()) {
            return Err(StartError::Layout(error));
        }
        Ok(CreationPlan { nodes: self.found.values().map(|node| node.info(&node.addr)).collect(), layout })
    }

    /// Lists the addresses that have not led to a node or a cluster, each with the last error.
    pub(crate) fn missing(&self) -> String {
        let missing: Vec<String> = self.unanswered.iter().map(|(addr, error)| format!("{addr} ({error})")).collect();
        missing.join(", ")
    }

    /// Describes what the search waits for, to clients. Empty if all addresses have answered.
    pub(crate) fn obstacle(&self) -> String {
        if self.unanswered.is_empty() { String::new() } else { format!("it waits for {}", self.missing()) }
    }

    /// Passes the addresses of the nodes to `cluster`.
    pub(crate) fn add_nodes(&self, cluster: &Cluster) {
        if let Some(own) = &self.own {
            cluster.connect(own.id, own.addr.clone());
            cluster.set_advertised_addr(own.id, own.advertised_addr.clone());
        }
        // A member adds only nodes of its cluster; the others must send join requests. A balancer without a node adds all nodes, because
        // they may be the initial nodes of a new cluster.
        let is_ours = |node: &&FoundNode| if self.own.is_some() { node.cluster == Some(cluster.id) } else { true };
        for node in self.found.values().filter(is_ours) {
            if self.own.as_ref().is_none_or(|own| own.id != node.id) {
                cluster.set_node_addr(node.id, node.addr.clone());
            }
        }
        for node in self.reported_cluster.iter().flat_map(|(_, _, nodes)| nodes) {
            if cluster.pool.get(node.id).is_none() {
                cluster.connect(node.id, node.addr.clone());
            }
        }
    }

    /// Continues to receive answers, and passes the addresses of further nodes to `cluster`.
    pub(crate) async fn add_late_nodes(mut self, cluster: Arc<Cluster>) {
        while let Some((addr, answer)) = self.answers.recv().await {
            let node = match answer {
                Ok(Responder::Node(node)) => node,
                Ok(Responder::Balancer(other, _)) if other != cluster.id => {
                    tracing::error!(addr, ours = %cluster.id, theirs = %other, "the balancer at this address belongs to another cluster");
                    continue;
                }
                Ok(Responder::Balancer(_, nodes)) => {
                    for node in nodes.into_iter().filter(|node| cluster.pool.get(node.id).is_none()) {
                        cluster.connect(node.id, node.addr);
                    }
                    cluster.heartbeat_requested.notify_one();
                    continue;
                }
                Err(_) => continue,
            };
            if node.cluster.is_some_and(|other| other != cluster.id) {
                tracing::warn!(addr, node = %node.id, "a node of another cluster is not used");
                continue;
            }
            tracing::info!(addr, node = %node.id, "a node has registered");
            cluster.set_node_addr(node.id, node.addr);
        }
    }
}

/// The nodes and the layout of a new cluster.
#[derive(Clone, Debug)]
pub(crate) struct CreationPlan {
    /// Sorted by id.
    pub(crate) nodes: Vec<NodeInfo>,
    pub(crate) layout: Bootstrap,
}

/// Creates a cluster from nodes that have no cluster yet.
///
/// # Errors
/// [`StartError::Bootstrap`] if a node refuses, or after [`BOOTSTRAP_TIME_MAX`].
pub(crate) async fn create_cluster(cluster: &Arc<Cluster>, plan: &CreationPlan) -> Result<(), StartError> {
    let work = async {
        wait_for_nodes(cluster, plan).await;
        create_system_shard(cluster, plan).await.map_err(|error| StartError::Bootstrap(error.to_string()))?;
        get_first_map(cluster, Some(plan)).await;
        let map = cluster.routes().map().clone();
        let creations = all_replicas(&map).filter(|(_, create)| create.shard != ShardId::SYSTEM);
        // A repeated creation may find a later map. Only the plan's nodes are known to have had no replicas.
        let creations = creations.filter(|(node, _)| plan.nodes.iter().any(|planned| planned.id == *node)).collect();
        let created = system::create_all(cluster, creations, cluster.state().as_deref()).await;
        created.map_err(|error| StartError::Bootstrap(error.to_string()))
    };
    match tokio::time::timeout(BOOTSTRAP_TIME_MAX, work).await {
        Ok(result) => result,
        Err(_) => {
            let last = cluster.not_ready_reason().unwrap_or_else(|| "no leader was elected".into());
            Err(StartError::Bootstrap(format!("not done within {BOOTSTRAP_TIME_MAX:?}: {last}")))
        }
    }
}

fn all_replicas(map: &Map) -> impl Iterator<Item = (NodeId, CreateReplica)> + '_ {
    let of_shard = |shard: &ShardInfo| -> Vec<(NodeId, CreateReplica)> {
        let nodes = shard.replicas.iter().map(|replica| replica.node);
        nodes.filter_map(|node| Some((node, layout::creation(map.cluster, shard, node)?))).collect()
    };
    map.shards.iter().flat_map(of_shard)
}

/// Waits until every node has answered a heartbeat. Each then has the addresses of the others, so the first election is not delayed.
async fn wait_for_nodes(cluster: &Cluster, plan: &CreationPlan) {
    let mut changes = cluster.subscribe();
    while !plan.nodes.iter().all(|node| cluster.health(|health, now| health.is_live(node.id, now))) {
        changes.changed().await;
    }
}

/// Creates the replicas of the system shard, one of them before the others: if two balancers concurrently create clusters from the same
/// nodes, the node that is contacted first accepts only one cluster, and the other balancer fails before it has changed any other node.
async fn create_system_shard(cluster: &Arc<Cluster>, plan: &CreationPlan) -> Result<(), CallError> {
    let map = layout::first_map(cluster.id, &plan.nodes, plan.layout);
    let mut rest: Vec<_> = all_replicas(&map).filter(|(_, create)| create.shard == ShardId::SYSTEM).collect();
    let one = rest.pop(); // not the first replica: it campaigns at once and needs the votes of the others
    system::create_all(cluster, one.into_iter().collect(), None).await?;
    system::create_all(cluster, rest, None).await?;
    Ok(())
}

/// Retries until a map is installed. With a `plan`, an interrupted creation of the cluster is completed.
pub(crate) async fn get_first_map(cluster: &Arc<Cluster>, plan: Option<&CreationPlan>) {
    loop {
        discover_nodes(cluster).await;
        if let Some(plan) = plan
            && is_system_shard_incomplete(cluster, plan)
            && let Err(error) = create_system_shard(cluster, plan).await
        {
            cluster.set_not_ready_reason(Some(error.to_string()));
        }
        match system::read(cluster).await {
            Ok(Some(state)) => {
                cluster.install(state);
                return cluster.set_not_ready_reason(None);
            }
            Ok(None) => {
                let Some(plan) = plan else {
                    let text = "the bootstrap of this cluster was interrupted; start it again with the same options and all nodes";
                    cluster.set_not_ready_reason(Some(text.into()));
                    tokio::time::sleep(FIND_PAUSE).await;
                    continue;
                };
                if let Err(error) = system::write_first(cluster, &plan.nodes, plan.layout).await {
                    cluster.set_not_ready_reason(Some(error.to_string())); // the next attempt reads whether the map was written
                }
            }
            Err(error) => {
                tracing::debug!(%error, "no map yet");
                cluster.set_not_ready_reason(Some(error.to_string()));
            }
        }
        tokio::time::sleep(ROUND_PAUSE).await;
    }
}

/// Requests the map from each known node, and uses the addresses in it for nodes that cannot be reached or are missing in the pool. Without
/// this, a balancer that was configured with a single node, or missed that nodes have moved, might never reach the leader of the system
/// shard. The nodes' copies of the map may be outdated, so only their addresses are used.
pub(crate) async fn discover_nodes(cluster: &Cluster) {
    let mut probes = JoinSet::new();
    for links in cluster.pool.nodes().values() {
        probes.spawn(boxed(ask_for_map(links.link(0).clone(), cluster.id)));
    }
    while let Some(probed) = probes.join_next().await {
        let Ok(Some(map)) = probed else { continue };
        cluster.try_other_addrs(&map);
        for node in map.nodes {
            if cluster.pool.get(node.id).is_none() {
                cluster.connect(node.id, node.addr);
                cluster.heartbeat_requested.notify_one();
            }
        }
    }
}

/// Returns a node's copy of the map, if it answers with a valid one of this cluster.
pub(crate) async fn ask_for_map(link: Link, cluster: ClusterId) -> Option<Map> {
    let frame = Frame::new(Header::new(Kind::Map), vec![], vec![]);
    let (MapDone { map, .. }, _) = link.ask(frame, Instant::now() + MAP_TIME_MAX.get()).await.ok()?;
    (map.cluster == cluster && map.check().is_ok()).then_some(map)
}

/// Returns whether some of the plan's nodes still lack their replica of the system shard. `false` unless every node is live and in a state
/// that an interrupted creation leaves behind.
fn is_system_shard_incomplete(cluster: &Cluster, plan: &CreationPlan) -> bool {
    let map = layout::first_map(cluster.id, &plan.nodes, plan.layout);
    let Some(planned) = map.shard(ShardId::SYSTEM) else { return false };
    cluster.health(|health, now| {
        let status_of = |node: &NodeInfo| health.status(node.id).filter(|_| health.is_live(node.id, now));
        let is_missing: Option<Vec<bool>> =
            plan.nodes.iter().map(|node| needs_system_replica(planned, status_of(node)?)).collect();
        is_missing.is_some_and(|is_missing| is_missing.contains(&true))
    })
}

/// Returns whether a node still needs its replica of the system shard after an interrupted creation. An interrupted creation leaves a node
/// either without a cluster, or without a map and with only the planned replica, which has never voted. Returns `None` for any other state.
///
/// This check is strict because a replica that has lost its votes must not be created again, and no second system shard may be created
/// while the nodes of the first are down. A member without such a replica, or with a map, may have joined long after the creation.
fn needs_system_replica(planned: &ShardInfo, status: &NodeStatus) -> Option<bool> {
    let planned_replica = planned.replicas.iter().find(|replica| replica.node == status.id);
    match (status.cluster, &status.replicas[..], planned_replica) {
        (None, [], planned_replica) => Some(planned_replica.is_some()),
        (Some(_), [replica], Some(planned_replica))
            if (replica.shard, replica.replica) == (ShardId::SYSTEM, planned_replica.id)
                && replica.term == 0
                && replica.log_last == 0
                && status.epoch == Epoch::NONE =>
        {
            Some(false)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::message::ReplicaStatus;
    use shkv_proto::{KeyspaceId, ReplicaId, map::Part};

    const OURS: ClusterId = ClusterId(7);

    fn status(node: u64, cluster: Option<ClusterId>, replicas: &[(u32, u64, u64)]) -> NodeStatus {
        let replica = |(shard, replica, term): &(u32, u64, u64)| ReplicaStatus {
            shard: ShardId(*shard),
            replica: ReplicaId(*replica),
            leads: false,
            leader: None,
            term: *term,
            committed: 0,
            applied: 0,
            flushed: 0,
            log_first: 1,
            log_last: 0,
            revision: 0,
            snapshots_installed: 0,
            group: None,
        };
        NodeStatus {
            id: NodeId(node),
            name: format!("Server{node}"),
            cluster,
            process: 1,
            cpu_us: 0,
            epoch: Epoch::NONE,
            table_bytes: 0,
            log_bytes: 0,
            disk_free_bytes: 0,
            disk_full: false,
            log_syncs: 0,
            replicas: replicas.iter().map(replica).collect(),
        }
    }

    #[test]
    fn new_nodes_do_not_replace_missing_configured_ones() {
        let unanswered = ["one:1", "two:1", "other:1"].map(|addr| (addr.to_owned(), "no answer".to_owned())).into();
        let (_sender, answers) = mpsc::channel(1);
        let (found, without_cluster) = (BTreeMap::new(), BTreeSet::new());
        let mut search = Search {
            found,
            reported_cluster: None,
            unanswered,
            configured: 3,
            without_cluster,
            too_old: None,
            nodes_min: 3,
            own: None,
            answers,
        };
        let layout = Some(Bootstrap { shards: 1, replicas: 1 });
        let node = |id: u64, addr: &str| {
            let found = FoundNode {
                addr: addr.to_owned(),
                id: NodeId(id),
                name: format!("Server{id}"),
                cluster: None,
                options: None,
            };
            (addr.to_owned(), Ok(Responder::Node(found)))
        };
        for (addr, answer) in [node(1, "one:1"), node(7, "new:1"), node(8, "newer:1")] {
            assert!(!search.record(addr, answer));
        }
        assert!(!search.is_complete() && search.plan(layout).is_err(), "two addresses have not answered");
        search.record("other:1".into(), Err(ProbeError::NoCluster));
        assert!(!search.is_complete(), "two:1 has not answered and may be in a cluster");
        search.nodes_min = 2;
        assert!(search.is_complete() && search.plan(layout).is_ok(), "two configured addresses have answered");
        search.nodes_min = 3;
        let (addr, answer) = node(2, "two:1");
        search.record(addr, answer);
        assert!(search.is_complete() && search.plan(layout).is_ok_and(|plan| plan.nodes.len() == 4));
        search.record("other:1".into(), Err(ProbeError::Other("unreachable".into())));
        assert!(!search.is_complete(), "the unreachable balancer may return with a cluster");
    }

    #[test]
    fn only_interrupted_bootstrap_is_resumed() {
        let nodes: Vec<NodeId> = (1..=3).map(NodeId).collect();
        let planned = ShardInfo::new(ShardId::SYSTEM, KeyspaceId::SYSTEM, Part::all(), &nodes);
        let needs_replica = |status: &NodeStatus| needs_system_replica(&planned, status);
        assert_eq!(needs_replica(&status(1, None, &[])), Some(true), "the replica was not created yet");
        assert_eq!(needs_replica(&status(4, None, &[])), Some(false), "no replica is planned on node 4");
        assert_eq!(needs_replica(&status(1, Some(OURS), &[(0, 1, 0)])), Some(false), "the replica exists");
        assert_eq!(needs_replica(&status(1, Some(OURS), &[(0, 1, 1)])), None, "the replica has voted");
        assert_eq!(needs_replica(&status(1, Some(OURS), &[(0, 2, 0)])), None, "not the planned replica");
        assert_eq!(
            needs_replica(&status(1, Some(OURS), &[])),
            None,
            "a member without a replica has joined later, or was drained"
        );
        assert_eq!(needs_replica(&status(4, Some(OURS), &[(1, 5, 3)])), None, "the node has another shard");
        let with_map = NodeStatus { epoch: Epoch(9), ..status(1, Some(OURS), &[(0, 1, 0)]) };
        assert_eq!(needs_replica(&with_map), None, "the node has a map");
    }
}
