//! The state that all tasks of a balancer share: the map, the links to the nodes and their health. It is a cache that can be rebuilt
//! at any time; the system shard is authoritative.
//!
//! Lock order: no lock of this file is taken while another one is held, and none is held across an await.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::foreign_members::ForeignMembers;
use crate::health::Health;
use crate::load_history::LoadHistory;
use crate::member_reports::{MemberReports, Report};
use crate::metrics::{HealthLabel, KeyspaceLabel, Metrics, NodeLabel};
use crate::provision::Provisioner;
use crate::readiness;
use crate::system_rows::SystemState;
use parking_lot::{Mutex, RwLock};
use shkv_net::access::Keyring;
use shkv_net::addr;
use shkv_net::directory::SharedDirectory;
use shkv_net::distance::{self, Observer};
use shkv_net::flow_control::FlowControl;
use shkv_net::local::{BalancerReadiness, ClusterReadiness};
use shkv_net::platform;
use shkv_net::platform::notify::{Notifier, Subscription};
use shkv_net::pool::{Connector, NodeLinks, Pool};
use shkv_proto::feature::FLOOR;
use shkv_proto::limits::CREDIT_REQUESTS;
use shkv_proto::map::{NodeInfo, Part, ReplicaRole, ShardInfo};
use shkv_proto::message::{Controller, NodeHealth, NodeStatus, Role};
use shkv_proto::route::Routes;
use shkv_proto::tail::HeartbeatDoneTail;
use shkv_proto::{ClusterId, Epoch, KeyspaceId, Map, NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, SetOnce};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Minimum time for which a node is contacted at one address before another address is tried.
const ADDR_TRY_TIME_MIN: Duration = Duration::from_secs(3);

/// Maximum number of client requests that wait for changes: a quarter of the requests that may be in flight on one link.
const LONG_POLLS_MAX: usize = CREDIT_REQUESTS as usize / 4;

/// Number of links to each node. With two, small requests can use one while a large value is written to the other.
const LINKS_PER_NODE: usize = 2;

/// The shared state of a balancer.
#[derive(Debug)]
pub struct Cluster {
    pub id: ClusterId,
    pub pool: Pool,
    pub metrics: Metrics,
    /// Samples of the last hour.
    pub history: LoadHistory,
    /// The listeners of all balancers.
    pub(crate) directory: SharedDirectory,
    /// Wakes the task that reads the map from the system shard.
    pub map_read_requested: Notify,
    /// Wakes the task that sends heartbeats.
    pub(crate) heartbeat_requested: Notify,
    /// Permits for client requests that wait for changes at a node, so that its links keep capacity for other requests.
    pub(crate) long_poll_permits: Arc<Semaphore>,
    /// Admits the work of clients.
    pub(crate) flow_control: Arc<FlowControl>,
    /// Cancelled when the balancer is about to stop.
    pub(crate) withdraw: CancellationToken,
    /// Cancelled when the balancer stops.
    pub stop: CancellationToken,
    /// Tasks that must end before the balancer has stopped.
    pub tasks: TaskTracker,
    /// Configuration of this balancer.
    pub setup: Setup,
    /// Members of other clusters that have tried to register.
    pub foreign_members: ForeignMembers,
    /// What the nodes report about the other parts of members.
    pub member_reports: MemberReports,
    /// The reason to stop: this cluster duplicates another one, or runs below the floor of feature levels.
    pub failure: SetOnce<String>,
    connector: Connector,
    /// The runtime on which links are opened, whichever thread changes a node's address.
    runtime: Handle,
    /// The feature level in `state`, which can be read without a lock.
    level: Arc<AtomicU32>,
    routes: RwLock<Arc<Routes>>,
    state: RwLock<Option<Arc<SystemState>>>,
    /// The holder of the controller lease when it was last read.
    controller: Mutex<Option<Controller>>,
    health: Mutex<Health>,
    /// Addresses that this balancer has written into the map. Each is written once: otherwise two balancers that reach a node under
    /// different names would overwrite each other's correction forever.
    corrected_addrs: Mutex<BTreeMap<NodeId, String>>,
    /// Addresses of nodes from the configuration or from the nodes themselves, as opposed to the map.
    configured_addrs: Mutex<BTreeMap<NodeId, String>>,
    /// Advertised addresses of nodes that this balancer itself reaches at another address.
    advertised_addrs: Mutex<BTreeMap<NodeId, String>>,
    /// Shards that have been available at least once since the start.
    served: Mutex<ServedShards>,
    /// Whether all copies on the node of this process have been complete at some time since the start.
    copies_complete: AtomicBool,
    not_ready_reason: Mutex<Option<String>>,
    changes: Notifier,
}

/// Configuration of a running balancer.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Random id of this balancer.
    pub balancer_id: u64,
    /// Address at which nodes and other balancers reach it.
    pub(crate) addr: String,
    /// The node of the same process, if any. It is reached locally, whichever address it advertises.
    pub(crate) own_node: Option<NodeId>,
    /// Its listeners for Redis and etcd clients.
    pub(crate) listeners: shkv_proto::message::StatusListeners,
    /// Starts and stops nodes.
    pub(crate) provisioner: Arc<dyn Provisioner>,
    /// How long a node must be silent before it is replaced.
    pub(crate) replace_after: Duration,
    /// Shard size in bytes above which a keyspace with automatic sharding gets more shards. The default depends on
    /// the number of nodes.
    pub(crate) shard_bytes: Option<u64>,
    /// Whether the default keyspace of a new cluster has automatic sharding.
    pub(crate) is_default_auto: bool,
    /// Whether a new cluster waits for its restore.
    pub(crate) awaits_restore: bool,
    /// Secrets of the cluster; `None` if it is open.
    pub keyring: Option<Arc<Keyring>>,
}

/// Which shards have been available since the balancer started.
#[derive(Debug)]
enum ServedShards {
    Some(BTreeSet<ShardId>),
    All,
}

impl Default for ServedShards {
    fn default() -> Self {
        Self::Some(BTreeSet::new())
    }
}

/// Returns the current time in milliseconds since 1970.
pub(crate) fn unix_ms() -> u64 {
    platform::unix_time().as_millis() as u64
}

impl Cluster {
    /// Creates the state without a map or nodes.
    pub(crate) fn new(id: ClusterId, setup: Setup, stop: CancellationToken, tasks: TaskTracker) -> Self {
        let level = Arc::new(AtomicU32::new(FLOOR));
        let shared_level = level.clone();
        let connector = Connector {
            role: Role::Balancer,
            cluster: Some(id),
            credentials: setup.keyring.clone().into(),
            links_per_node: LINKS_PER_NODE,
            level: Arc::new(move || shared_level.load(Ordering::Relaxed)),
        };
        Self {
            id,
            pool: Pool::default(),
            connector,
            runtime: Handle::current(),
            level,
            metrics: Metrics::new(),
            history: LoadHistory::default(),
            directory: SharedDirectory::default(),
            map_read_requested: Notify::new(),
            heartbeat_requested: Notify::new(),
            long_poll_permits: Arc::new(Semaphore::new(LONG_POLLS_MAX)),
            flow_control: FlowControl::of_member(),
            withdraw: stop.child_token(),
            stop,
            tasks,
            setup,
            foreign_members: ForeignMembers::default(),
            member_reports: MemberReports::default(),
            failure: SetOnce::new(),
            routes: RwLock::new(Arc::new(Routes::new(Map::empty(id), None))),
            state: RwLock::default(),
            controller: Mutex::default(),
            health: Mutex::new(Health::new(Instant::now())),
            corrected_addrs: Mutex::default(),
            configured_addrs: Mutex::default(),
            advertised_addrs: Mutex::default(),
            served: Mutex::default(),
            copies_complete: AtomicBool::new(false),
            not_ready_reason: Mutex::default(),
            changes: Notifier::default(),
        }
    }

    /// Returns the map with its routing index. While its epoch is [`Epoch::NONE`], it contains at most the system shard.
    pub fn routes(&self) -> Arc<Routes> {
        self.routes.read().clone()
    }

    /// Calls `read` with the map under its read lock. Cheaper than [`Cluster::routes`] for short accesses; `read` must not block.
    pub fn with_routes<T>(&self, read: impl FnOnce(&Routes) -> T) -> T {
        read(&self.routes.read())
    }

    /// Connects to a node at `addr`, and closes the links to its former address. If the address is unchanged, links that are down reconnect
    /// at once.
    pub(crate) fn connect(&self, node: NodeId, addr: String) {
        match self.pool.get(node) {
            Some(links) if links.addr == addr => links.retry_now(),
            _ => self.reconnect(node, addr),
        }
    }

    /// Replaces the links of a node. Requests in flight fail as lost.
    pub(crate) fn reconnect(&self, node: NodeId, addr: String) {
        let _context = self.runtime.enter();
        self.pool.insert(node, self.connector.open(node, addr).reporting_to(&self.flow_control));
    }

    /// Returns whether a map has been read.
    pub(crate) fn has_map(&self) -> bool {
        self.with_routes(|routes| routes.map().epoch != Epoch::NONE)
    }

    /// Returns the content of the system shard when it was last read.
    pub fn state(&self) -> Option<Arc<SystemState>> {
        self.state.read().clone()
    }

    /// Returns the etcd keyspaces and the use of the quotas; `None` before the system shard was read.
    pub(crate) fn keyspaces(&self) -> Option<shkv_proto::message::StatusKeyspaces> {
        let state = self.state()?;
        Some(self.health(|health, now| health.keyspaces(&state.map, &state.quotas, now)))
    }

    /// Returns the cluster's feature level as last read, or the floor before the first read.
    pub fn level(&self) -> u32 {
        self.level.load(Ordering::Relaxed)
    }

    /// Returns the holder of the controller lease when it was last read.
    pub fn controller(&self) -> Option<Controller> {
        self.controller.lock().clone()
    }

    /// Stores the holder of the controller lease.
    pub(crate) fn set_controller(&self, controller: Option<Controller>) {
        *self.controller.lock() = controller;
    }

    /// Returns whether the cluster waits for its restore, by the installed state.
    pub(crate) fn awaits_restore(&self) -> bool {
        self.state().is_some_and(|state| state.awaits_restore())
    }

    /// Installs the content of the system shard, unless the installed map has a higher epoch.
    pub(crate) fn install(&self, state: SystemState) {
        let (map, swaps) = (state.map.clone(), state.swaps.clone());
        {
            let mut current = self.state.write();
            if current.as_ref().is_some_and(|current| current.map.epoch > map.epoch) {
                return;
            }
            self.level.store(state.level.level, Ordering::Relaxed);
            *current = Some(Arc::new(state));
        }
        let (nodes, shards): (Vec<NodeInfo>, Vec<ShardId>) =
            (map.nodes.clone(), map.shards.iter().map(|shard| shard.id).collect());
        let old_routes;
        let new_routes = {
            let mut routes = self.routes.write();
            if map.epoch <= routes.map().epoch {
                return;
            }
            old_routes = routes.clone();
            *routes = Arc::new(
                Routes::new(map, Some(&routes)).with_swaps(swaps).with_near(Vec::from_iter(self.setup.own_node)),
            );
            routes.clone()
        };
        for node in &nodes {
            self.follow_addr(node, old_routes.map());
        }
        let now = Instant::now();
        let leaders: Vec<_> = {
            let health = self.health.lock();
            shards.iter().filter_map(|shard| Some((*shard, health.leader(*shard, now)?))).collect()
        };
        for (shard, node) in leaders {
            new_routes.note_leader(shard, node);
        }
        tracing::debug!(epoch = %new_routes.map().epoch, shards = shards.len(), nodes = nodes.len(), "installed a map");
        self.heartbeat_requested.notify_one();
        self.changes.notify();
    }

    /// Connects to a node that is new, or is unreachable and had another address in the map `before`. Such a node may
    /// soon lead a shard, and this balancer would then be cut off.
    pub(crate) fn follow_addr(&self, node: &NodeInfo, before: &Map) {
        let Some(links) = self.pool.get(node.id) else { return self.connect(node.id, node.addr.clone()) };
        let has_moved = before.node(node.id).is_some_and(|before| before.addr != node.addr);
        if has_moved && links.links_up() == 0 && self.setup.own_node != Some(node.id) {
            self.advertised_addrs.lock().remove(&node.id);
            self.connect(node.id, node.addr.clone());
        }
    }

    /// Requests a read of the map and waits until it is newer than `epoch`, or until `until`.
    pub(crate) async fn newer_map(&self, epoch: Epoch, until: Instant) {
        let mut changes = self.changes.subscribe();
        self.map_read_requested.notify_one();
        while self.routes().map().epoch <= epoch {
            if tokio::time::timeout_at(until, changes.changed()).await.is_err() {
                return;
            }
        }
    }

    /// Subscribes to changes of the map and of the nodes' health.
    pub fn subscribe(&self) -> Subscription<'_> {
        self.changes.subscribe()
    }

    /// Processes a node's answer to a heartbeat.
    pub(crate) fn record_heartbeat(&self, node: NodeId, status: NodeStatus, tail: HeartbeatDoneTail, sent_at: Instant) {
        let now = Instant::now();
        let took = now - sent_at;
        let received_ms = unix_ms();
        let epoch = status.epoch;
        let leaders = {
            let mut health = self.health.lock();
            health.record_levels(node, tail.levels, (received_ms.saturating_sub(took.as_millis() as u64), received_ms));
            health.distances.record(node, took, &tail.round_trips_us.unwrap_or_default(), now);
            health.record_load(node, tail.load);
            health.record_notice(node, tail.notice.unwrap_or_default());
            health.record_details(node, tail.details);
            health.record_history(node, tail.history);
            health.record_keyspaces(node, tail.keyspaces);
            health.record_short_histories(node, tail.short_histories);
            health.record_capacity(node, tail.capacity);
            health.direct_requests.insert(node, tail.direct_requests);
            health.shard_clock_leads_ms.insert(node, tail.shard_clock_lead_ms.unwrap_or(0));
            health.overloads.insert(node, tail.is_overloaded.unwrap_or(false));
            health.starvations.insert(node, tail.starved_of);
            health.client_settings.insert(node, tail.client_settings.unwrap_or_default());
            health.record_storage(node, tail.storage);
            health.record_status(node, status, now)
        };
        self.member_reports.record(node, Report { unusable_files: tail.unusable_files, redis_loads: tail.redis_loads });
        if !self.has_map() {
            self.note_system_shard();
        }
        let routes = self.routes();
        for shard in leaders {
            routes.note_leader(shard, node);
        }
        if epoch > routes.map().epoch || routes.map().node(node).and_then(|info| self.with_new_addr(info)).is_some() {
            self.map_read_requested.notify_one();
        }
        self.changes.notify();
    }

    /// Records that these nodes are being sent a heartbeat.
    pub(crate) fn note_heartbeats_sent(&self, nodes: impl Iterator<Item = NodeId>) {
        let (now, mut health) = (Instant::now(), self.health.lock());
        health.begin_round(now);
        distance::publish(Observer::Balancer, health.round_trip);
        nodes.for_each(|node| health.note_heartbeat_sent(node, now));
    }

    /// Records that this process was paused, so that the nodes' silence in that time does not count.
    pub(crate) fn note_pause(&self) {
        self.health.lock().note_pause(Instant::now());
    }

    /// Records that a node has not answered a heartbeat.
    pub(crate) fn record_heartbeat_error(&self, node: NodeId, error: String) {
        self.health.lock().record_error(node, error);
    }

    /// Locates the system shard by the replicas that nodes report, until a map has been read.
    fn note_system_shard(&self) {
        let replicas = self.health.lock().replicas_of(ShardId::SYSTEM);
        let mut routes = self.routes.write();
        let is_known = routes.map().shard(ShardId::SYSTEM).is_some_and(|shard| shard.replicas == replicas);
        if is_known || replicas.is_empty() || routes.map().epoch != Epoch::NONE {
            return;
        }
        let (keyspace, part) = (KeyspaceId::SYSTEM, Part::all());
        let system = ShardInfo { replicas, ..ShardInfo::new(ShardId::SYSTEM, keyspace, part, &[]) };
        let map = Map { shards: vec![system], ..Map::empty(self.id) };
        *routes = Arc::new(Routes::new(map, Some(&routes)));
    }

    /// Records the nodes without an open connection. A process that exits closes its connections long before its silence is noticed.
    pub fn note_links(&self) {
        let links_by_node = self.pool.nodes();
        let disconnected =
            links_by_node.iter().filter(|(_, links)| links.links_up() == 0).map(|(node, _)| *node).collect();
        self.health.lock().note_links(disconnected);
    }

    /// Calls `read` with the health of the nodes and the current time, under the lock.
    pub fn health<T>(&self, read: impl FnOnce(&Health, Instant) -> T) -> T {
        read(&self.health.lock(), Instant::now())
    }

    /// Returns the live node that leads more than half of a keyspace's shards.
    pub(crate) fn leader_of(&self, keyspace: KeyspaceId) -> Option<NodeId> {
        let routes = self.routes();
        let shards = routes.map().shards_of(keyspace);
        let mut leaders: Vec<_> = self.health(|health, now| shards.map(|shard| health.leader(shard.id, now)).collect());
        leaders.sort_unstable();
        let median = *leaders.get(leaders.len() / 2)?;
        median.filter(|_| leaders.iter().filter(|leader| **leader == median).count() > leaders.len() / 2)
    }

    /// Returns what prevents the cluster from serving every shard.
    pub fn readiness(&self) -> ClusterReadiness {
        let routes = self.routes();
        self.health(|health, now| health.readiness(routes.map(), now))
    }

    /// Returns the nodes that answer at an address that differs from the map's, each with its new address, unless this balancer has already
    /// written that address into the map. The node of this process is excluded: it registers with the address that it advertises.
    pub(crate) fn nodes_with_new_addr<'a>(&'a self, map: &'a Map) -> impl Iterator<Item = NodeInfo> + 'a {
        map.nodes.iter().filter_map(|node| self.with_new_addr(node))
    }

    fn with_new_addr(&self, node: &NodeInfo) -> Option<NodeInfo> {
        let links = self.pool.get(node.id).filter(|_| self.setup.own_node != Some(node.id))?;
        let moved = NodeInfo { addr: self.addr_for_others(node.id, &links), ..node.clone() };
        // An address that only works on this machine must not replace one that is temporarily unreachable.
        let is_usable = addr::check(&moved.addr).is_ok()
            && (!addr::is_loopback(&moved.addr) || addr::is_loopback(&node.addr) || addr::check(&node.addr).is_err());
        let is_wrong = moved.addr != node.addr && is_usable;
        (is_wrong && links.links_up() > 0 && !self.is_corrected(&moved)).then_some(moved)
    }

    /// Returns the advertised addresses of the nodes. Balancers may reach a node under different names, but their heartbeats should all
    /// distribute the address in the map.
    pub(crate) fn advertised_addrs(&self) -> Vec<(NodeId, String)> {
        self.pool.nodes().iter().map(|(node, links)| (*node, self.addr_for_others(*node, links))).collect()
    }

    fn addr_for_others(&self, node: NodeId, links: &NodeLinks) -> String {
        self.advertised_addrs.lock().get(&node).unwrap_or(&links.addr).clone()
    }

    /// Sets the address that this balancer sends to other members for a node. This balancer continues to use the address at which it
    /// reaches the node.
    pub(crate) fn set_advertised_addr(&self, node: NodeId, addr: String) {
        self.advertised_addrs.lock().insert(node, addr);
        self.heartbeat_requested.notify_one();
    }

    /// Connects to each unreachable node at its other known address: the configured one or the one in the map. Either may be outdated.
    pub(crate) fn try_other_addrs(&self, map: &Map) {
        let now = Instant::now();
        for node in map.nodes.iter().filter(|node| self.setup.own_node != Some(node.id)) {
            let Some(links) = self.pool.get(node.id) else { continue };
            let is_unreachable = links.links_up() == 0 && now.duration_since(links.opened) > ADDR_TRY_TIME_MIN;
            let configured = self.configured_addrs.lock().get(&node.id).cloned();
            let candidates = [Some(node.addr.clone()), configured].into_iter().flatten();
            if is_unreachable && let Some(candidate) = candidates.into_iter().find(|addr| *addr != links.addr) {
                tracing::debug!(node = %node.id, addr = candidate, "trying another address of a node");
                self.advertised_addrs.lock().remove(&node.id);
                self.connect(node.id, candidate);
            }
        }
    }

    /// Returns the number of shards whose copy on the node of this process is incomplete. Once it has been 0 it stays 0, so that replicas
    /// that move later do not make a member unready.
    pub fn incomplete_copies(&self) -> usize {
        let (Some(own), Some(state)) = (self.setup.own_node, self.state()) else { return 0 };
        if self.copies_complete.load(Ordering::Relaxed) {
            return 0;
        }
        let count = self.health(|health, now| readiness::incomplete_copies(&state.map, health, own, now));
        self.copies_complete.store(count == 0, Ordering::Relaxed);
        count
    }

    /// Returns whether this balancer should receive requests: every shard has been available once since it started, its own copies have
    /// been complete, and it is not cut off from the leaders.
    pub fn own_readiness(&self) -> BalancerReadiness {
        let routes = self.routes();
        let cluster = self.readiness();
        self.note_served(&cluster);
        let cut_off = self.health(|health, now| readiness::why_cut_off(routes.map(), health, &cluster, now));
        let shards_filling = self.incomplete_copies();
        let ready = !cluster.map_missing
            && cut_off.is_none()
            && shards_filling == 0
            && !self.failure.initialized()
            && matches!(*self.served.lock(), ServedShards::All);
        BalancerReadiness { ready, shards_filling, cluster, trouble: self.not_ready_reason().or(cut_off) }
    }

    /// Records the shards that are available now.
    pub(crate) fn note_served(&self, readiness: &ClusterReadiness) {
        if readiness.map_missing || matches!(*self.served.lock(), ServedShards::All) {
            return;
        }
        let routes = self.routes();
        let is_unavailable = |shard: &u32| {
            readiness.shards_without_leader.contains(shard) || readiness.shards_without_majority.contains(shard)
        };
        let mut served = self.served.lock();
        if let ServedShards::Some(shards) = &mut *served {
            let all = routes.map().shards.iter().map(|shard| shard.id);
            shards.extend(all.clone().filter(|shard| !is_unavailable(&shard.0)));
            if all.into_iter().all(|shard| shards.contains(&shard)) {
                *served = ServedShards::All;
            }
        }
    }

    /// Records that this balancer has written a node's address into the map.
    pub(crate) fn note_corrected_addr(&self, node: &NodeInfo) {
        self.corrected_addrs.lock().insert(node.id, node.addr.clone());
    }

    fn is_corrected(&self, node: &NodeInfo) -> bool {
        self.corrected_addrs.lock().get(&node.id) == Some(&node.addr)
    }

    /// Updates the address of a node, as reported by the node itself or by the program that started it.
    pub fn set_node_addr(&self, node: NodeId, addr: String) {
        if self.setup.own_node == Some(node) {
            return self.set_advertised_addr(node, addr);
        }
        self.corrected_addrs.lock().remove(&node);
        self.advertised_addrs.lock().remove(&node);
        self.configured_addrs.lock().insert(node, addr.clone());
        self.connect(node, addr);
        self.heartbeat_requested.notify_one();
    }

    /// Stores why the balancer is not ready, for error messages and status requests.
    pub(crate) fn set_not_ready_reason(&self, error: Option<String>) {
        *self.not_ready_reason.lock() = error;
    }

    /// Returns why the balancer is not ready.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.not_ready_reason.lock().clone()
    }

    /// Updates the gauges that are computed only when metrics are requested.
    pub fn update_gauges(&self) {
        let routes = self.routes();
        let readiness = self.readiness();
        self.metrics.overloaded.set(i64::from(self.flow_control.is_overloaded()));
        self.metrics.delayed.inner().store(self.flow_control.delays(), Ordering::Relaxed);
        self.metrics.map_epoch.set(routes.map().epoch.0 as i64);
        self.metrics.shards_without_leader.set(readiness.shards_without_leader.len() as i64);
        let controls = self.controller().is_some_and(|controller| controller.balancer == self.setup.balancer_id);
        self.metrics.controls.set(i64::from(controls));
        let replicas = routes.map().shards.iter().flat_map(|shard| &shard.replicas);
        let moving = replicas.filter(|replica| replica.role != ReplicaRole::Voter).count();
        self.metrics.replicas_moving.set(moving as i64);
        let terms = self.health(|health, _| health.terms(routes.map()));
        self.metrics.terms.set(terms as i64);
        self.metrics.reshard_rows.clear();
        self.metrics.reshard_rows_wanted.clear();
        for reshard in self.state().iter().flat_map(|state| &state.reshards).filter(|it| it.opened_unix_s.is_none()) {
            let keyspace = routes.map().keyspaces.iter().find(|keyspace| keyspace.id == reshard.keyspace);
            let label = KeyspaceLabel { keyspace: keyspace.map_or_else(String::new, |it| it.name.clone()) };
            self.metrics.reshard_rows.get_or_create(&label).set(reshard.rows.0 as i64);
            self.metrics.reshard_rows_wanted.get_or_create(&label).set(reshard.rows.1 as i64);
        }
        let state_of = |node: &NodeInfo| self.health(|health, now| health.state_of(node.id, now));
        let node_states: Vec<NodeHealth> = routes.map().nodes.iter().map(state_of).collect();
        for (health, label) in [(NodeHealth::Up, "up"), (NodeHealth::Suspect, "suspect"), (NodeHealth::Down, "down")] {
            let count = node_states.iter().filter(|state| **state == health).count();
            self.metrics.nodes.get_or_create(&HealthLabel { health: label }).set(count as i64);
        }
        self.metrics.links_up.clear(); // some nodes may have been removed
        self.metrics.answer_age.clear();
        for (&node, links) in self.pool.nodes().iter() {
            let label = NodeLabel { node: node.to_string() };
            self.metrics.links_up.get_or_create(&label).set(links.links_up() as i64);
            let age = self.health(|health, now| health.age(node, now));
            self.metrics.answer_age.get_or_create(&label).set(age.map_or(f64::INFINITY, |age| age.as_secs_f64()));
        }
        self.metrics.set_nodes(self.health(|health, now| health.node_metrics(routes.map(), now)));
    }
}

#[cfg(test)]
impl Cluster {
    /// Creates the state of a balancer without nodes.
    pub(crate) fn empty() -> Self {
        let setup = Setup {
            balancer_id: 1,
            addr: String::new(),
            own_node: None,
            listeners: Default::default(),
            provisioner: Arc::new(crate::provision::NoProvisioner),
            replace_after: Duration::ZERO,
            shard_bytes: Some(1),
            is_default_auto: false,
            awaits_restore: false,
            keyring: None,
        };
        Self::new(ClusterId(1), setup, CancellationToken::new(), TaskTracker::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn removed_node_has_no_metrics() {
        let cluster = Cluster::empty();
        let has_node = || {
            cluster.update_gauges();
            cluster.metrics.text().unwrap().contains("{node=")
        };
        cluster.connect(NodeId(1), String::new());
        assert!(has_node());
        cluster.pool.remove(NodeId(1));
        assert!(!has_node());
    }
}
