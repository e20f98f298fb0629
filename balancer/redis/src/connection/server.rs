//! State that all connections of a listener share.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the uptime, and the latency of commands")]

use super::clients::Clients;
use super::closing::Closer;
use super::departed::RolesRead;
use super::functions::Functions;
use super::guesses::Guesses;
use super::key_counts::KeyCounts;
use super::large_replies::LargeReplies;
use super::metrics::ListenerMetrics;
use super::stats::Stats;
use super::waiting_writes::WaitingWrites;
use crate::channels::Channels;
use crate::cluster::Slots;
use crate::commands::role::Role;
use crate::executor::Executor;
use crate::monitoring::{Recorder, SlowLog};
use crate::passwords::Passwords;
use crate::script::ScriptCache;
use crate::tracking::Tracking;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use rand::RngExt;
use shkv_client::store::Store;
use shkv_net::budget::Budget;
use shkv_net::memory::Pool;
use shkv_net::platform;
use shkv_net::tls::WebTls;
use shkv_proto::message::{BuildInfo, ListenerKind};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// State that all connections share.
#[derive(Debug)]
pub struct Server {
    /// The rows of the cluster.
    pub(crate) store: Store,
    /// Executes commands.
    pub(crate) executor: Arc<Executor>,
    /// Subscriptions to channels.
    pub(crate) channels: Channels,
    /// The keys that clients have cached.
    pub(crate) tracking: Arc<Tracking>,
    /// The open connections.
    pub(crate) clients: Clients,
    /// Memory for commands that wait until their clients read earlier replies.
    pub(super) read_ahead: Budget,
    pub(super) large_replies: LargeReplies,
    pub(super) waiting_writes: Arc<WaitingWrites>,
    pub(super) roles_read: RolesRead,
    /// Has a token for each connection that waits for the pacer, or for room in a lane.
    pub(super) queued: TaskTracker,
    pub(crate) closer: Closer,
    /// Set if there is a listener for Redis Cluster.
    pub(super) slots: OnceLock<Arc<Slots>>,
    /// The scripts that clients have sent.
    pub(crate) scripts: Arc<ScriptCache>,
    /// The libraries of functions.
    pub(crate) functions: Functions,
    /// Version of shkv.
    pub(crate) build: String,
    /// Address of the listener.
    pub(crate) addr: SocketAddr,
    /// Start time, for the uptime in `INFO`.
    pub(crate) started: Instant,
    /// Counters for `INFO`.
    pub(super) stats: Stats,
    pub(super) slow_log: SlowLog,
    /// Numbers of keys for `INFO`.
    pub(super) key_counts: KeyCounts,
    run_id: OnceLock<String>,
    /// Settings of TLS; `None` if the port accepts plain connections only.
    pub(crate) tls: Option<Arc<WebTls>>,
    /// The passwords that a closed cluster accepts besides access tokens.
    pub(crate) passwords: Option<Arc<Passwords>>,
    pub(super) guesses: Arc<Mutex<Guesses>>,
    /// Whether only the balancer that Sentinel names reports the role of a master.
    pub(crate) has_roles: bool,
}

impl Server {
    /// Creates the state of a listener at `addr`. Without `tls` the port accepts plain connections only.
    #[must_use]
    pub fn new(
        store: Store,
        addr: SocketAddr,
        tls: Option<Arc<WebTls>>,
        passwords: Option<Arc<Passwords>>,
        has_roles: bool,
    ) -> Arc<Self> {
        let (channels, clients, read_ahead) =
            (Channels::start(&store), Clients::default(), Pool::RedisPipelines.new_budget());
        let executor = Executor::new(store.clone(), channels.clone());
        let (build, started) = (BuildInfo::current().build, Instant::now());
        Arc::new(Self {
            tracking: Tracking::new(executor.clone(), &channels.subscription_bytes),
            waiting_writes: WaitingWrites::new(store.process().tasks.clone()),
            roles_read: RolesRead::default(),
            queued: TaskTracker::new(),
            closer: Closer::new(store.process()),
            slots: OnceLock::new(),
            store,
            executor,
            channels,
            clients,
            read_ahead,
            large_replies: LargeReplies::default(),
            scripts: Arc::default(),
            functions: Functions::default(),
            build,
            addr,
            started,
            stats: Stats::default(),
            slow_log: SlowLog::default(),
            key_counts: KeyCounts::default(),
            run_id: OnceLock::new(),
            tls,
            passwords,
            guesses: Arc::default(),
            has_roles,
        })
    }

    /// Stops accepting clients, and closes their connections between two pipelines. The balancer must still run.
    pub async fn close(&self) {
        self.hand_over_slots().await;
        self.closer.close_all().await;
    }

    /// Removes a member that has withdrawn from the table of masters. The last commands of its clients then learn of
    /// the new masters.
    pub(super) async fn hand_over_slots(&self) {
        if let Some(slots) = self.slots.get() {
            slots.confirm().await;
        }
    }

    /// Returns the metrics of its clients and their commands.
    #[must_use]
    pub fn metrics(self: &Arc<Self>) -> Box<dyn Collector> {
        Box::new(ListenerMetrics(Arc::downgrade(self)))
    }

    /// Returns a recorder of commands that end now.
    pub(super) fn recorder(&self) -> Recorder<'_> {
        Recorder::new(&self.stats.by_command, &self.slow_log, Instant::now())
    }

    /// Returns the role for a new connection.
    pub(super) fn role(&self) -> Role {
        let directory = self.store.balancer().directory().get();
        let other =
            directory.primary.as_ref().filter(|primary| self.has_roles && primary.process != directory.own.process);
        other.and_then(|primary| primary.addr(ListenerKind::Redis)).map_or(Role::Master, Role::replica_of)
    }

    /// Returns 40 random hexadecimal digits, by which clients notice a restart.
    pub(super) fn run_id(&self) -> &str {
        self.run_id.get_or_init(|| [(); 5].map(|()| format!("{:08x}", platform::rng().random::<u32>())).concat())
    }

    /// Returns the minimum number of replicas besides the leader that store each acknowledged write of a keyspace.
    pub(crate) fn acknowledging_replicas(&self, keyspace: &str) -> i64 {
        let routes = self.store.routes();
        let keyspace = routes.map().keyspace(keyspace).map(|keyspace| keyspace.id);
        let shards = keyspace.into_iter().flat_map(|keyspace| routes.map().shards_of(keyspace));
        shards.map(|shard| shard.voters().count() as i64 / 2).min().unwrap_or(0)
    }
}
