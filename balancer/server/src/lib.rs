//! A balancer with its front ends: the native protocol, HTTP, Redis and etcd.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits")]

mod discovery;

pub use discovery::{Advertised, Discovery};
use shkv_balancer::cluster::Cluster;
use shkv_balancer::health::DOWN_AFTER;
use shkv_balancer::provision::{NoProvisioner, Provisioner};
pub use shkv_balancer::{Bootstrap, OwnNode, StartError, offline_system, problems, provision};
use shkv_balancer::{CoreConfig, Local};
use shkv_client::store::Store;
pub use shkv_etcd::{
    Endpoint as EtcdEndpoint, KEYSPACE_DEFAULT as ETCD_KEYSPACE_DEFAULT, export as etcd_export, import as etcd_import,
};
pub use shkv_http::{
    CausalMember, Dialects, HttpLimits, HttpService, KvsDialect, SetShape, WebAccess, range_token, txn_ops,
};
use shkv_http::{Front, HttpConfig, HttpServer};
use shkv_net::access::Keyring;
use shkv_net::local::LocalBalancer;
use shkv_net::platform::net::{self, BACKLOG_MAX, TcpListener};
use shkv_net::task::boxed;
use shkv_net::tls::WebTls;
use shkv_proto::message::Problem;
use shkv_proto::{ClusterId, NodeId};
pub use shkv_redis::{
    DATABASES as REDIS_DATABASES, Glob as RedisGlob, Passwords as RedisPasswords, SentinelEndpoint,
    encoding as redis_collections, import as redis_import, library_rows as redis_libraries, reset_shard_clocks,
};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

/// How long requests in flight may take to finish when a balancer stops.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);
/// How long to wait for a port that is in use: a killed process may take that long to exit.
const PORT_WAIT_MAX: Duration = Duration::from_secs(2);
/// Pause between two attempts to bind a port.
const BIND_PAUSE: Duration = Duration::from_millis(50);
/// Interval at which readiness is polled, because no notification is sent when a leader becomes silent.
const READY_CHECK_EVERY: Duration = Duration::from_millis(100);

/// Default of [`BalancerConfig::replace_after`].
pub const REPLACE_AFTER: Duration = Duration::from_secs(10);

/// Configuration of a balancer.
#[derive(Clone, Debug)]
pub struct BalancerConfig {
    /// `host:port` of the native listener; port 0 selects a free one.
    pub listen: String,
    /// `host:port` of the HTTP listener, if any.
    pub http: Option<String>,
    /// `host:port` of the listener for Redis clients, if any.
    pub redis: Option<String>,
    /// Passwords that this listener accepts besides access tokens. They need `keyring`.
    pub redis_passwords: Option<Arc<RedisPasswords>>,
    /// The listeners for etcd clients.
    pub etcd: Vec<EtcdEndpoint>,
    /// How clients of Redis and etcd find the balancers.
    pub discovery: Discovery,
    /// Addresses of nodes, or of other balancers of their cluster. Further nodes may register with this balancer.
    pub nodes: Vec<String>,
    /// Address at which nodes and other balancers reach this one; `None` is the address of the native listener.
    pub advertise: Option<String>,
    /// The node that runs in the same process, if any. `nodes` then lists the balancers of all members, possibly including this one, and
    /// the balancer waits without a time limit until it finds a cluster or may create one.
    pub own: Option<OwnNode>,
    /// Layout of the cluster to create if the nodes are not in a cluster yet. With `own`, the first in `nodes` creates
    /// it, once all of them have answered that they are in none.
    pub bootstrap: Option<Bootstrap>,
    /// Number of nodes that a new cluster waits for; 0 means all of `nodes`.
    pub expect: usize,
    /// Id of a new cluster; random if `None`.
    pub cluster: Option<ClusterId>,
    /// Starts and stops nodes.
    pub provisioner: Arc<dyn Provisioner>,
    /// How long a node must be silent before it is replaced.
    pub replace_after: Duration,
    /// Shard size in bytes above which a keyspace with automatic sharding gets more shards. The default depends on
    /// the number of nodes.
    pub shard_bytes: Option<u64>,
    /// Whether the default keyspace of a new cluster has automatic sharding.
    pub is_default_auto: bool,
    /// Whether a new cluster refuses clients until a backup is restored into it.
    pub awaits_restore: bool,
    /// Name of the node that the HTTP listener belongs to; `None` if it belongs to the balancer.
    pub http_node: Option<String>,
    /// `host:port` of the first per-node HTTP listener: this balancer opens one for each node. The other listeners use the following ports,
    /// or any free ports if the port is 0. `None` opens no such listeners.
    pub node_http: Option<String>,
    /// Whether the balancer only routes requests: it waits for an existing cluster, and never takes the controller lease.
    pub never_controls: bool,
    /// Response formats of its HTTP listeners.
    pub dialects: Dialects,
    /// Limits of its HTTP listeners.
    pub http_limits: HttpLimits,
    /// Web origins and host names that its HTTP listeners accept.
    pub web_access: WebAccess,
    /// Identity of this process's node in the causal store, if it is a member of one.
    pub causal: Option<CausalMember>,
    /// Secrets of the cluster; `None` if it is open.
    pub keyring: Option<Arc<Keyring>>,
    /// TLS configuration of its HTTP, Redis and etcd listeners; `None` for plain TCP.
    pub web_tls: Option<Arc<WebTls>>,
}

impl BalancerConfig {
    /// Returns a configuration without nodes, HTTP, Redis or a provisioner.
    #[must_use]
    pub fn new(listen: impl Into<String>) -> Self {
        Self {
            listen: listen.into(),
            http: None,
            redis: None,
            redis_passwords: None,
            etcd: vec![],
            discovery: Discovery::default(),
            nodes: vec![],
            advertise: None,
            own: None,
            bootstrap: None,
            expect: 0,
            cluster: None,
            provisioner: Arc::new(NoProvisioner),
            replace_after: REPLACE_AFTER,
            shard_bytes: None,
            is_default_auto: false,
            awaits_restore: false,
            http_node: None,
            node_http: None,
            never_controls: false,
            dialects: Dialects::default(),
            http_limits: HttpLimits::default(),
            web_access: WebAccess::default(),
            causal: None,
            keyring: None,
            web_tls: None,
        }
    }
}

/// The open listeners of a balancer that has not started yet.
#[derive(Debug)]
pub struct Listeners {
    listener: TcpListener,
    addr: SocketAddr,
    http: Option<(TcpListener, SocketAddr)>,
    redis: Option<(TcpListener, SocketAddr)>,
    redis_cluster: Option<(TcpListener, SocketAddr)>,
    sentinel: Option<(TcpListener, SocketAddr)>,
    etcd: Vec<(TcpListener, SocketAddr)>,
}

impl Listeners {
    /// Opens the listeners.
    ///
    /// # Errors
    /// An address that cannot be bound, or a `replace_after` that is too short.
    pub async fn open(config: &BalancerConfig) -> Result<Self, StartError> {
        if config.replace_after < DOWN_AFTER {
            return Err(StartError::ReplaceAfter(config.replace_after));
        }
        let (listener, addr) = bind(&config.listen).await?;
        let http = match &config.http {
            Some(addr) => Some(bind(addr).await?),
            None => None,
        };
        let redis = match &config.redis {
            Some(addr) => Some(bind(addr).await?),
            None => None,
        };
        let redis_cluster = match &config.discovery.redis_cluster {
            Some(addr) => Some(bind(addr).await?),
            None => None,
        };
        let sentinel = match &config.discovery.sentinel {
            Some(endpoint) => Some(bind(&endpoint.addr).await?),
            None => None,
        };
        let mut etcd = Vec::new();
        for endpoint in &config.etcd {
            etcd.push(bind(&endpoint.addr).await?);
        }
        Ok(Self { listener, addr, http, redis, redis_cluster, sentinel, etcd })
    }

    /// Returns the address of the native listener.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the address of the HTTP listener, if any.
    #[must_use]
    pub fn http_addr(&self) -> Option<SocketAddr> {
        self.http.as_ref().map(|(_, addr)| *addr)
    }
}

/// A running balancer. Dropping it stops it at once; [`Balancer::stop`] finishes requests in flight first.
#[derive(Debug)]
pub struct Balancer {
    cluster: Arc<Cluster>,
    addr: SocketAddr,
    http_addr: Option<SocketAddr>,
    redis_addr: Option<SocketAddr>,
    redis_cluster_addr: Option<SocketAddr>,
    sentinel_addr: Option<SocketAddr>,
    etcd_addrs: Vec<SocketAddr>,
    front: Front,
    redis: Option<Arc<shkv_redis::Server>>,
    kill: CancellationToken,
    _stop: DropGuard,
}

type StartFuture = Pin<Box<dyn Future<Output = Result<Balancer, StartError>> + Send>>;

impl Balancer {
    /// Opens the listeners, finds the nodes, and creates a cluster if they have none and a layout is configured. The map of an existing
    /// cluster is read in the background, because that needs a leader of the system shard: see [`Balancer::ready`].
    ///
    /// # Errors
    /// [`StartError`]; nothing keeps running then.
    pub async fn start(config: BalancerConfig) -> Result<Self, StartError> {
        let listeners = Listeners::open(&config).await?;
        Self::start_with(config, listeners).await
    }

    /// Like [`Balancer::start`], with listeners that are already open. Connections wait in their backlog until the balancer runs.
    ///
    /// # Errors
    /// [`StartError`]; nothing keeps running then.
    pub async fn start_with(config: BalancerConfig, listeners: Listeners) -> Result<Self, StartError> {
        Self::starting(config, listeners).await
    }

    /// Returns a boxed future, so that the balancer is compiled in this crate. An `async fn` would be compiled again in every crate that
    /// awaits it.
    #[inline(never)]
    fn starting(config: BalancerConfig, listeners: Listeners) -> StartFuture {
        Box::pin(Self::run(config, listeners))
    }

    async fn run(config: BalancerConfig, listeners: Listeners) -> Result<Self, StartError> {
        let published = discovery::published(&config, &listeners);
        let Listeners { listener, addr, http, redis, redis_cluster, sentinel, etcd } = listeners;
        let sentinel_addr = sentinel.as_ref().map(|(_, addr)| *addr);
        let http_addr = http.as_ref().map(|(_, addr)| *addr);
        let redis_addr = redis.as_ref().map(|(_, addr)| *addr);
        let redis_cluster_addr = redis_cluster.as_ref().map(|(_, addr)| *addr);
        let (stop, tasks) = (CancellationToken::new(), TaskTracker::new());
        let stop_guard = stop.clone().drop_guard();

        let kill = CancellationToken::new();
        let kill_guard = kill.clone().drop_guard();
        let tokens = (stop.clone(), kill.clone());
        let http_config = HttpConfig {
            limits: config.http_limits,
            dialects: config.dialects,
            web_access: config.web_access.clone(),
            http_node: config.http_node,
            node_http: config.node_http,
            causal: config.causal,
            tls: config.web_tls.clone(),
        };
        let http = HttpServer::start(http_config, http, &tasks, tokens.clone());
        let core_config = CoreConfig {
            nodes: config.nodes,
            addr: config.advertise.unwrap_or_else(|| addr.to_string()),
            own: config.own,
            bootstrap: config.bootstrap,
            expect: config.expect,
            cluster: config.cluster,
            provisioner: config.provisioner,
            replace_after: config.replace_after,
            shard_bytes: config.shard_bytes,
            is_default_auto: config.is_default_auto,
            awaits_restore: config.awaits_restore,
            never_controls: config.never_controls,
            keyring: config.keyring,
            published,
        };
        let cluster = Box::pin(shkv_balancer::start(core_config, listener, tasks, tokens)).await?;
        let store = Store::new(Arc::new(Local::new(cluster.clone())));
        let etcd_server =
            shkv_etcd::Server::new(store.clone(), config.web_tls.clone(), config.discovery.etcd_local_reads);
        let etcd_addrs = etcd.iter().map(|(_, addr)| *addr).collect();
        for ((listener, _), endpoint) in etcd.into_iter().zip(config.etcd) {
            cluster.tasks.spawn(boxed(shkv_etcd::serve(
                etcd_server.clone(),
                listener,
                endpoint.keyspace,
                kill.clone(),
            )));
        }
        let redis = redis_addr.or(redis_cluster_addr).map(|addr| {
            let server = shkv_redis::Server::new(
                Store::new(Arc::new(Local::new(cluster.clone()).for_admitted())),
                addr,
                config.web_tls,
                config.redis_passwords,
                config.discovery.sentinel_roles,
            );
            cluster.metrics.register(server.metrics());
            cluster.member_reports.set_redis_source(Box::new(server.load_source()));
            if let Some(((listener, _), endpoint)) = sentinel.zip(config.discovery.sentinel) {
                let serving = shkv_redis::serve_sentinel(server.clone(), listener, endpoint.name, kill.clone());
                cluster.tasks.spawn(boxed(serving));
            }
            let ports = shkv_redis::Ports { standalone: redis.map(|it| it.0), cluster: redis_cluster.map(|it| it.0) };
            cluster.tasks.spawn(boxed(shkv_redis::serve(server.clone(), ports, kill.clone())));
            server
        });
        let front = http.open(store);
        tracing::info!(cluster = %cluster.id, %addr, ?http_addr, ?redis_addr, ?redis_cluster_addr, ?sentinel_addr, ?etcd_addrs, "the balancer is running");
        kill_guard.disarm();
        Ok(Self {
            cluster,
            addr,
            http_addr,
            redis_addr,
            redis_cluster_addr,
            sentinel_addr,
            etcd_addrs,
            front,
            redis,
            kill,
            _stop: stop_guard,
        })
    }

    /// Returns the address of the native listener.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the address of the HTTP listener, if any.
    #[must_use]
    pub fn http_addr(&self) -> Option<SocketAddr> {
        self.http_addr
    }

    /// Returns the address of the listener for Redis clients, if any.
    #[must_use]
    pub fn redis_addr(&self) -> Option<SocketAddr> {
        self.redis_addr
    }

    /// Returns the address of the listener for clients of Redis Cluster, if any.
    #[must_use]
    pub fn redis_cluster_addr(&self) -> Option<SocketAddr> {
        self.redis_cluster_addr
    }

    /// Returns the address of the listener for clients of Sentinel, if any.
    #[must_use]
    pub fn sentinel_addr(&self) -> Option<SocketAddr> {
        self.sentinel_addr
    }

    /// Returns the addresses of the listeners for etcd clients, in the order of [`BalancerConfig::etcd`].
    #[must_use]
    pub fn etcd_addrs(&self) -> &[SocketAddr] {
        &self.etcd_addrs
    }

    /// Returns the address of a node's HTTP listener, if it has one in this process.
    #[must_use]
    pub fn node_http_addr(&self, node: &str) -> Option<SocketAddr> {
        self.front.node_addr(node)
    }

    /// Returns the HTTP service of the balancer, or of the node with this name, for a program that has its own HTTP server. That program
    /// must limit the number of connections and the time for a request's head itself.
    #[must_use]
    pub fn http_service(&self, node: Option<&str>) -> HttpService {
        self.front.service(node)
    }

    /// Waits until a map is installed and every shard has a leader and a live majority.
    ///
    /// # Errors
    /// [`StartError::NotReady`] after `within`, with the reason.
    pub async fn ready(&self, within: Duration) -> Result<ClusterId, StartError> {
        let until = Instant::now() + within;
        let mut changes = self.cluster.subscribe();
        loop {
            let readiness = self.cluster.readiness();
            if readiness.is_ready() {
                return Ok(self.cluster.id);
            }
            if Instant::now() >= until {
                let reason = self.cluster.not_ready_reason().map_or_else(String::new, |reason| format!(" ({reason})"));
                return Err(StartError::NotReady { within, reason: format!("{readiness}{reason}") });
            }
            // After a timeout, the next iteration checks again.
            let _ = tokio::time::timeout_at(until.min(Instant::now() + READY_CHECK_EVERY), changes.changed()).await;
        }
    }

    /// Returns whether requests that are sent to this balancer can succeed, as `/readyz` does.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.cluster.own_readiness().ready
    }

    /// Returns whether this balancer held the controller lease when it last read it.
    #[must_use]
    pub fn controls(&self) -> bool {
        Local::new(self.cluster.clone()).status().is_controller
    }

    /// Returns why the cluster is not well, as `shkv status` does.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        Local::new(self.cluster.clone()).problems()
    }

    /// Returns the number of rows in all keyspaces, as the leaders of their shards last reported it. `None` if a leader does not report
    /// within `timeout`.
    pub async fn rows(&self, timeout: Duration) -> Option<u64> {
        let until = Instant::now() + timeout;
        let mut changes = self.cluster.subscribe();
        loop {
            let reported = self.cluster.health(|health, _| health.shards());
            let routes = self.cluster.routes();
            let map = routes.map();
            let mut shards =
                map.shards.iter().filter(|shard| map.keyspaces.iter().any(|keyspace| keyspace.id == shard.keyspace));
            let rows = shards.try_fold(0, |sum, shard| Some(sum + reported.get(&shard.id)?.rows?));
            if rows.is_some() || Instant::now() >= until {
                return rows;
            }
            // After a timeout, the next iteration checks again.
            let _ = tokio::time::timeout_at(until.min(Instant::now() + READY_CHECK_EVERY), changes.changed()).await;
        }
    }

    /// Waits until the balancer must stop and returns the reason: its cluster was created by mistake and duplicates another one.
    pub async fn failed(&self) -> String {
        self.cluster.failure.wait().await.clone()
    }

    /// Updates the address of a node that has restarted.
    pub fn node_moved(&self, node: NodeId, addr: String) {
        self.cluster.set_node_addr(node, addr);
    }

    /// Sends clients to other balancers, lets Redis clients end their pipelines, stops accepting requests, finishes
    /// those in flight for at most 5 seconds, and stops.
    pub async fn stop(self) {
        self.shut_down().await;
    }

    /// Like [`Balancer::stop`], for a balancer that is shared.
    pub async fn shut_down(&self) {
        shkv_balancer::withdraw(&self.cluster).await;
        if let Some(redis) = &self.redis {
            redis.close().await;
        }
        self.cluster.stop.cancel();
        self.cluster.tasks.close();
        if tokio::time::timeout(STOP_TIME_MAX, self.cluster.tasks.wait()).await.is_err() {
            tracing::warn!("some requests were not finished in time");
        }
        self.kill.cancel();
        self.cluster.pool.clear();
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.kill.cancel();
    }
}

async fn bind(addr: &str) -> Result<(TcpListener, SocketAddr), StartError> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::AddrInUse => StartError::AddressInUse { addr: addr.to_owned() },
        _ => StartError::Listen { addr: addr.to_owned(), error },
    };
    let until = Instant::now() + PORT_WAIT_MAX;
    let listener = loop {
        match net::listen(addr, BACKLOG_MAX).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < until => {
                tokio::time::sleep(BIND_PAUSE).await;
            }
            listening => break listening.map_err(failed)?,
        }
    };
    let addr = listener.local_addr().map_err(failed)?;
    Ok((listener, addr))
}
