//! State shared by the parts of a node: its identity, its replicas, and handles to its owners, log, flusher and peers.

use crate::Tuning;
use crate::admission::Quotas;
use crate::announcements::{Announcements, RedisLoads};
use crate::by_shard::ByShard;
use crate::capacity::CapacityMeter;
use crate::clock::Clock;
use crate::contacts::Contacts;
use crate::copies::Copies;
use crate::disk::identity::Identity;
use crate::disk::space::DiskSpace;
use crate::level::Levels;
use crate::log::writer::LogWriter;
use crate::owner::Message;
use crate::owner::budgets::Budgets;
use crate::owner::replica_guard::ReplicaGuards;
use crate::peers::Peers;
use crate::read_mode::KnownReadMode;
use crate::replica_view::ReplicaView;
use crate::request_stats::RequestStats;
use crate::rows::count_cache::SpanMemory;
use crate::rows::flusher::Flusher;
use crate::rows::store::BlockCache;
use crate::rows::store::{ShardSize, ShardSizes};
use crate::snapshot_queues::SnapshotQueues;
use crate::targets::ReshardTargets;
#[cfg(debug_assertions)]
use crate::testing::faults;
use crate::testing::txn_points::Steps;
use crate::write_pause::WritePause;
use parking_lot::{Mutex, RwLock};
use rand::RngExt;
use shkv_proto::feature::{is_behind, level};
use shkv_proto::message::{ClientSetting, Failure, NodeDetails, NodeLoad, NodeOptions, NodeStatus, ShardLoad, TxnId};
use shkv_proto::route::Routes;
use shkv_proto::{ClusterId, Epoch, KeyspaceId, Map, ReplicaId, ShardId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// State shared by the parts of a node.
///
/// # Invariants
/// * A shard has at most one visible replica.
/// * The map is replaced only by a newer one.
pub struct Shared {
    /// The node's identity.
    pub identity: Identity,
    /// Random number that identifies this process among all that use the node's identity.
    pub run: u64,
    /// The options of the node that the map stores.
    pub options: NodeOptions,
    /// The node's budgets.
    pub tuning: Tuning,
    /// The owners' shares of these budgets.
    pub budgets: Budgets,
    /// The node's monotonic clock.
    pub clock: Clock,
    /// The log writer.
    pub log: LogWriter,
    /// The flusher.
    pub flusher: Flusher,
    /// Recently read rows.
    pub cache: Arc<BlockCache>,
    /// Sizes of the shards in redb.
    pub sizes: Arc<ShardSizes>,
    /// Request counters.
    pub request_stats: Arc<RequestStats>,
    /// How much of its processors the node has to spare.
    pub capacity: CapacityMeter,
    /// Free disk space.
    pub space: Arc<DiskSpace>,
    /// The quotas of keyspaces.
    pub quotas: Quotas,
    /// The other nodes.
    pub peers: Peers,
    /// Which of them are reachable.
    pub contacts: Contacts,
    /// The listeners of the balancers.
    pub announcements: Announcements,
    /// The Redis clients of the balancers.
    pub redis_loads: RedisLoads,
    /// The cluster's feature level.
    pub levels: Arc<Levels>,
    /// Whether reads may rely on leases.
    pub read_mode: KnownReadMode,
    /// Whether the fast path for entries is disabled.
    pub raft_only: bool,
    /// Steps at which a test stops a transaction.
    pub steps: Steps,
    /// Cancelled when the node stops.
    pub stop: CancellationToken,
    /// Whether the node is stopping. Responses to heartbeats report this before the connections close.
    pub is_stopping: AtomicBool,
    /// The settings of the balancer in this process.
    pub client_settings: Mutex<Vec<ClientSetting>>,
    /// The recent time of a sync of the log, in microseconds, as each owner sees it.
    pub sync_us: Box<[AtomicU32]>,
    /// Cancelled when the cluster has removed the node; it then serves no requests.
    pub retired: CancellationToken,
    /// Exclusive access to replicas.
    pub replica_guards: ReplicaGuards,
    /// Reshard targets that are led by replicas of this node.
    pub reshard_targets: ReshardTargets,
    /// The backups and reshards that read from this node.
    pub copies: Copies,
    /// The memory of cached counts.
    pub span_memory: SpanMemory,
    /// The pause of clients' writes during a backup.
    pub write_pause: WritePause,
    /// Requests for snapshots that this node coordinates.
    pub snapshot_queues: SnapshotQueues,
    /// Transactions that this node coordinates and that are not decided yet.
    pub txns: Mutex<BTreeSet<TxnId>>,
    /// The number of the next transaction.
    txn_numbers: AtomicU64,
    /// Permits for the transactions that wait for locks in other shards. Their prepares must leave credit on each link
    /// for the requests that release those locks.
    pub waiting_txns: tokio::sync::Semaphore,
    /// Number of frames received, except Raft messages of other nodes.
    client_frames: AtomicU64,
    /// The number of those frames that came from clients without a balancer.
    pub direct_requests: AtomicU64,
    /// Number of reads that were answered without a socket.
    #[cfg(debug_assertions)]
    pub direct_reads: AtomicU64,
    /// Number of waiting watches.
    pub watchers: AtomicU64,
    /// Start time in Unix seconds.
    started_unix_s: u64,
    /// Time of the last heartbeat of a balancer, in nanoseconds of the node's clock.
    heartbeat_at: AtomicU64,
    /// The state of replicas, for simulations.
    #[cfg(debug_assertions)]
    pub replica_states: Mutex<std::collections::BTreeMap<u32, faults::ReplicaState>>,
    owners: Vec<mpsc::Sender<Message>>,
    replica_views: RwLock<ByShard<Arc<ReplicaView>>>,
    routes: RwLock<Option<Arc<Routes>>>,
}

impl Shared {
    /// Creates the shared state without replicas or a map.
    #[expect(clippy::too_many_arguments, reason = "each is a part of its own, and this is called in one place")]
    pub fn new(
        identity: Identity,
        tuning: Tuning,
        clock: Clock,
        log: LogWriter,
        flusher: Flusher,
        (cache, sizes): (Arc<BlockCache>, Arc<ShardSizes>),
        space: Arc<DiskSpace>,
        (peers, levels): (Peers, Arc<Levels>),
        owners: Vec<mpsc::Sender<Message>>,
        raft_only: bool,
        steps: Steps,
        options: NodeOptions,
    ) -> Self {
        let run = shkv_net::platform::rng().random_range(1..=u64::MAX);
        let sync_us = owners.iter().map(|_| AtomicU32::new(0)).collect();
        Self {
            identity,
            run,
            options,
            tuning,
            budgets: Budgets::new(owners.len(), tuning.history_bytes as u64),
            clock,
            log,
            flusher,
            cache,
            sizes,
            request_stats: Arc::default(),
            capacity: CapacityMeter::default(),
            space,
            quotas: Quotas::default(),
            peers,
            contacts: Contacts::default(),
            announcements: Announcements::default(),
            redis_loads: RedisLoads::default(),
            read_mode: KnownReadMode::new(run),
            levels,
            raft_only,
            steps,
            stop: CancellationToken::new(),
            is_stopping: AtomicBool::new(false),
            client_settings: Mutex::default(),
            sync_us,
            retired: CancellationToken::new(),
            replica_guards: ReplicaGuards::default(),
            reshard_targets: ReshardTargets::default(),
            copies: Copies::new(owners.len()),
            span_memory: SpanMemory::default(),
            write_pause: WritePause::default(),
            snapshot_queues: SnapshotQueues::default(),
            txns: Mutex::default(),
            txn_numbers: AtomicU64::new(1),
            waiting_txns: tokio::sync::Semaphore::new(shkv_proto::limits::CREDIT_REQUESTS as usize / 2),
            client_frames: AtomicU64::new(0),
            direct_requests: AtomicU64::new(0),
            #[cfg(debug_assertions)]
            direct_reads: AtomicU64::new(0),
            watchers: AtomicU64::new(0),
            started_unix_s: shkv_net::platform::unix_time().as_secs(),
            heartbeat_at: AtomicU64::new(0),
            #[cfg(debug_assertions)]
            replica_states: Mutex::default(),
            owners,
            replica_views: RwLock::default(),
            routes: RwLock::default(),
        }
    }

    /// Makes a replica visible to sessions. It replaces an earlier replica of the same shard.
    pub fn publish_replica(&self, replica_view: Arc<ReplicaView>) {
        let published = replica_view.clone();
        let mut replica_views = self.replica_views.write();
        self.request_stats.set_keyspace(replica_view.shard, replica_view.keyspace());
        replica_views.insert(replica_view.shard.0, replica_view);
        self.divide_budgets(&replica_views);
        drop(replica_views);
        self.apply_map(&published); // after the insertion, because a concurrent map update checks all visible replicas
    }

    /// Records in a replica whether the current map still assigns its shard to its keyspace.
    fn apply_map(&self, replica_view: &ReplicaView) {
        let routes = self.routes.read(); // held, so that the result of an older map cannot replace a newer result
        let Some(map) = routes.as_ref().map(|routes| routes.map()) else { return };
        match map.shard(replica_view.shard) {
            Some(info) => replica_view.follow_map(map.epoch, info.keyspace != replica_view.keyspace()),
            // The shard is newer than the map, or was removed from it. Such a map does not open a closed shard.
            None => replica_view.set_retired(replica_view.shard < map.next_shard),
        }
    }

    /// Returns whether a shard was removed from the map. A shard is removed only after all its decisions were delivered.
    #[must_use]
    pub fn is_shard_removed(&self, shard: ShardId) -> bool {
        self.routes().is_some_and(|routes| shard < routes.map().next_shard && routes.map().shard(shard).is_none())
    }

    /// Returns whether this node coordinates an undecided transaction that was started in this shard and term.
    #[must_use]
    pub fn may_decide(&self, shard: ShardId, term: u64) -> bool {
        let all = TxnId { shard, term, number: 0 }..=TxnId { shard, term, number: u64::MAX };
        self.txns.lock().range(all).next().is_some()
    }

    /// Hides a replica from sessions. Does nothing if the shard's visible replica is a different one.
    pub fn unpublish_replica(&self, shard: ShardId, replica: ReplicaId) {
        let mut replica_views = self.replica_views.write();
        if replica_views.get(shard.0).is_some_and(|replica_view| replica_view.replica == replica) {
            replica_views.remove(shard.0);
            let shards: Vec<_> = replica_views.iter().map(|(_, it)| (it.shard, it.keyspace())).collect();
            self.request_stats.retain(&shards);
            self.divide_budgets(&replica_views);
        }
    }

    /// Returns the visible replica with the lowest shard number that is at least `shard`.
    pub fn next_replica_view(&self, shard: ShardId) -> Option<Arc<ReplicaView>> {
        let replica_views = self.replica_views.read();
        let later = replica_views.iter().filter(|(number, _)| *number >= shard.0);
        later.min_by_key(|(number, _)| *number).map(|(_, replica_view)| replica_view.clone())
    }

    /// Returns the visible replica of a shard.
    pub fn replica_view(&self, shard: ShardId) -> Option<Arc<ReplicaView>> {
        self.replica_views.read().get(shard.0).cloned()
    }

    /// Returns the number of owners.
    pub fn owners(&self) -> usize {
        self.owners.len()
    }

    /// Returns the index of the owner that drives a shard.
    pub fn owner_of(&self, shard: ShardId) -> usize {
        shard.0 as usize % self.owners.len()
    }

    fn divide_budgets(&self, replica_views: &ByShard<Arc<ReplicaView>>) {
        let shards = replica_views.iter().map(|(number, _)| ShardId(number));
        self.budgets.divide(shards.map(|shard| (shard, self.owner_of(shard))));
    }

    /// Sends a message to an owner; waits while its mailbox is full.
    pub async fn send(&self, owner: usize, message: Message) {
        if let Some(owner) = self.owners.get(owner) {
            let _ = owner.send(message).await; // an owner that has stopped needs no messages
        }
    }

    /// Sends a message to an owner, or drops it if the mailbox is full.
    pub fn try_send(&self, owner: usize, message: Message) {
        if let Some(owner) = self.owners.get(owner) {
            let _ = owner.try_send(message); // only used for messages that the sender repeats
        }
    }

    /// Returns the cluster that the node has joined, if any.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.identity.cluster()
    }

    /// Returns the latest map received, with the leaders that this node knows.
    pub fn routes(&self) -> Option<Arc<Routes>> {
        self.routes.read().clone()
    }

    /// Returns a transaction number that is unique in this process.
    pub fn txn_number(&self) -> u64 {
        self.txn_numbers.fetch_add(1, Ordering::Relaxed)
    }

    /// Counts received frames that are not Raft messages.
    pub fn count_client_frames(&self, count: u64) {
        self.client_frames.fetch_add(count, Ordering::Relaxed);
    }

    /// Returns the number of received frames that are not Raft messages.
    pub fn client_frames(&self) -> u64 {
        self.client_frames.load(Ordering::Relaxed)
    }

    /// Returns the version of the latest map received.
    pub fn epoch(&self) -> Epoch {
        self.routes.read().as_ref().map_or(Epoch::NONE, |routes| routes.map().epoch)
    }

    /// Replaces the current map if `map` is newer.
    pub fn set_map(&self, map: Map) {
        let mut current = self.routes.write();
        let is_newer = current.as_ref().is_none_or(|current| current.map().epoch < map.epoch);
        #[cfg(debug_assertions)]
        let is_newer = is_newer || faults::planted(faults::Bug::StaleMap);
        if is_newer {
            *current = Some(Arc::new(Routes::new(map, current.as_deref())));
            drop(current);
            self.replica_views.read().iter().for_each(|(_, replica_view)| self.apply_map(replica_view));
            self.reshard_targets.map_changed.notify_waiters();
        }
    }

    /// Records a heartbeat of a balancer.
    pub fn record_heartbeat(&self) {
        self.heartbeat_at.store(self.clock.now(), Ordering::Relaxed);
    }

    /// Returns the time since the last heartbeat of a balancer, or since the start of the node.
    pub fn time_since_heartbeat(&self) -> Duration {
        Duration::from_nanos(self.clock.now().saturating_sub(self.heartbeat_at.load(Ordering::Relaxed)))
    }

    /// Raises the cluster's feature level. The level is stored before any message or storage form of that level is used, so that a release
    /// that does not support these forms refuses to open the data directory.
    ///
    /// # Errors
    /// If the level cannot be stored; nothing has changed then.
    pub fn raise_level(&self, to: u32) -> Result<(), Failure> {
        if is_behind(self.levels.cluster(), to) {
            if is_behind(level(), to) {
                self.fail(&format!("the cluster's feature level is {to}; this build supports up to level {}", level()));
                return Ok(());
            }
            self.identity
                .raise_level(to)
                .map_err(|error| Failure::Busy { retry_after_ms: 500, text: error.to_string() })?;
            self.levels.raise(to);
            tracing::info!(level = to, "the cluster's feature level was raised");
        }
        Ok(())
    }

    /// Records on disk that the cluster has removed the node, stops serving requests, and stops the node.
    ///
    /// # Errors
    /// If the removal cannot be recorded; nothing has changed then.
    pub fn retire(&self, reason: &str) -> Result<(), Failure> {
        // Stored first: a node that has no record of its removal would serve requests again after a restart.
        self.identity.retire(reason)?;
        self.retired.cancel();
        let cluster = self.cluster().map_or_else(String::new, |cluster| cluster.to_string());
        self.fail(&format!("the node was removed from, or replaced in, cluster {cluster}: {reason}"));
        Ok(())
    }

    /// Stops the node with a reason.
    pub fn fail(&self, reason: &str) {
        (self.space.fail)(reason.to_owned());
    }

    /// Returns the keyspace and the backup's description for each restore into a shard that this node leads.
    pub fn restores(&self, status: &NodeStatus) -> impl Iterator<Item = (KeyspaceId, String)> {
        status.replicas.iter().filter(|replica| replica.leads).filter_map(|replica| {
            let replica_view = self.replica_view(replica.shard)?;
            let moment = replica_view.view.read().state.restore.as_ref()?.moment.clone();
            Some((replica_view.keyspace(), moment))
        })
    }

    /// Returns the identity, options and contacts of this process.
    pub fn details(&self) -> NodeDetails {
        NodeDetails { run: self.run, options: self.options.clone(), peers: self.contacts.report(&self.peers) }
    }

    /// Returns the node's status and load, which balancers request.
    pub async fn status(&self) -> (NodeStatus, NodeLoad) {
        let mut replicas = Vec::new();
        let mut load = NodeLoad {
            work: self.request_stats.report(),
            started_unix_s: self.started_unix_s,
            log_syncs: self.log.sync_latencies(),
            watchers: self.watchers.load(Ordering::Relaxed),
            cached: self.cache.hits_and_misses(),
            backed_up: (
                self.request_stats.backed_up.0.load(Ordering::Relaxed),
                self.request_stats.backed_up.1.load(Ordering::Relaxed),
            ),
            ..NodeLoad::default()
        };
        let mut table_bytes = 0;
        for owner in 0..self.owners.len() {
            let (answer, answered) = oneshot::channel();
            self.send(owner, Message::Status(answer)).await;
            let Ok(owner_status) = answered.await else { continue };
            load.threads_us.push(owner_status.cpu_us);
            load.expired_ms = load.expired_ms.max(owner_status.expired_ms);
            load.shards.extend(owner_status.replicas.iter().map(|replica| {
                let on_disk = self.sizes.visible(replica.shard);
                let ShardSize { rows, bytes } = self
                    .replica_view(replica.shard)
                    .map_or(on_disk, |replica_view| replica_view.view.read().size(on_disk));
                ShardLoad { shard: replica.shard, thread: owner as u32, rows, bytes }
            }));
            replicas.extend(owner_status.replicas);
            table_bytes += owner_status.table_bytes;
        }
        replicas.sort_by_key(|replica| replica.shard);
        let (process, cpu_us) = shkv_net::platform::process();
        let status = NodeStatus {
            id: self.identity.id(),
            name: self.identity.name().to_owned(),
            cluster: self.cluster(),
            process,
            cpu_us,
            epoch: self.epoch(),
            table_bytes,
            log_bytes: self.log.log().bytes(),
            disk_free_bytes: self.space.last_free_bytes(),
            disk_full: self.space.is_full() || self.log.no_space(),
            log_syncs: self.log.syncs(),
            replicas,
        };
        (status, load)
    }
}
