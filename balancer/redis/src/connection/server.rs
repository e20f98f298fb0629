//! State that all connections of a listener share.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the uptime")]

use super::clients::Clients;
use super::functions::Functions;
use super::key_counts::KeyCounts;
use super::read_ahead::ReadAheadBudget;
use super::stats::Stats;
use crate::channels::Channels;
use crate::executor::Executor;
use crate::script::ScriptCache;
use crate::tracking::Tracking;
use rand::RngExt;
use shkv_client::store::Store;
use shkv_net::platform;
use shkv_net::tls::WebTls;
use shkv_proto::message::BuildInfo;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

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
    pub(crate) read_ahead: ReadAheadBudget,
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
    /// Numbers of keys for `INFO`.
    pub(super) key_counts: KeyCounts,
    run_id: OnceLock<String>,
    /// Settings of TLS; `None` if the port accepts plain connections only.
    pub(crate) tls: Option<Arc<WebTls>>,
}

impl Server {
    /// Creates the state of a listener at `addr`. Without `tls` the port accepts plain connections only.
    #[must_use]
    pub fn new(store: Store, addr: SocketAddr, tls: Option<Arc<WebTls>>) -> Arc<Self> {
        let (channels, clients, read_ahead) = (Channels::start(&store), Clients::default(), ReadAheadBudget::default());
        let executor = Executor::new(store.clone(), channels.clone());
        let (build, started) = (BuildInfo::current().build, Instant::now());
        Arc::new(Self {
            tracking: Tracking::new(executor.clone(), channels.subscription_bytes.clone()),
            store,
            executor,
            channels,
            clients,
            read_ahead,
            scripts: Arc::default(),
            functions: Functions::default(),
            build,
            addr,
            started,
            stats: Stats::default(),
            key_counts: KeyCounts::default(),
            run_id: OnceLock::new(),
            tls,
        })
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
