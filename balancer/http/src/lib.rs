//! The HTTP front end: the native API and the routes of five older systems over one store.
//!
//! The native routes are in `api`, the compatible ones in `compat`; `serve::table` joins them in one table. The balancer and each node may have a
//! listener. All listeners serve the same routes and differ only in `Parts::node`.

mod api;
mod cluster;
mod compat;
mod long_read;
mod nullable;
pub mod range_token;
mod serve;
pub mod txn_ops;

use api::idempotency::{self, RecentSwaps, RunningKeys};
use axum::extract::Request;
use bytes::Bytes;
pub use compat::causal::members::CausalMember;
use compat::database::catalog_reads::CatalogReads;
use compat::load_balancer::pool::Pool;
use serve::cross_origin::OriginGuard;
pub use serve::cross_origin::WebAccess;
use serve::extract::idempotency_key;
use serve::listen::Endpoint;
pub use serve::middleware::HttpService;
use serve::node_listeners::{self, NodeListeners};
pub(crate) use serve::response_budget::ResponseBudget;
use serve::route::{Access, ResponseFuture, Route};
use serve::table::TABLE;
use shkv_client::store::Store;
use shkv_net::budget::Budget;
use shkv_net::platform::net::TcpListener;
use shkv_net::shared_encodings::SharedEncodings;
use shkv_net::task::boxed;
use shkv_net::tls::WebTls;
use shkv_net::{member, memory};
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Response formats for older systems that have several incompatible editions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Dialects {
    /// The edition of the causal store.
    pub kvs: KvsDialect,
    /// The form of the batch proxy's response to `/set`.
    pub set: SetShape,
}

/// The edition of the causal store that determines the response format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum KvsDialect {
    /// Lists are strings joined by commas; shard ids are strings.
    #[default]
    Of2019,
    /// Lists are JSON arrays.
    Of2020,
}

/// The form of the batch proxy's response to `/set`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SetShape {
    /// An object.
    #[default]
    Object,
    /// An array of one object.
    Array,
}

/// Limits and timeouts of an HTTP listener.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HttpLimits {
    /// Maximum number of open connections. Further ones wait to be accepted. Watches may take four fifths.
    pub connections: usize,
    /// Timeout for receiving the head of a request.
    pub head: Duration,
    /// Keep-alive timeout: how long a connection may be idle between two requests.
    pub idle: Duration,
    /// Timeout for receiving the body of a request.
    pub body: Duration,
    /// Timeout for a client that does not read its response.
    pub answer: Duration,
    /// Memory for large responses that clients have not read yet, over all connections of the process; `None` for
    /// the member's pool.
    pub answers_bytes_max: Option<usize>,
}

impl Default for HttpLimits {
    fn default() -> Self {
        Self {
            connections: 5_120,
            head: Duration::from_secs(30),
            // Must exceed the keep-alive timeout of load balancers, or they send requests on connections that are being closed. Google's
            // is fixed at 600 s; the default of AWS and nginx is 60 s.
            idle: Duration::from_secs(620),
            body: Duration::from_secs(60),
            answer: Duration::from_secs(60),
            answers_bytes_max: None,
        }
    }
}

/// The state that all handlers share. It is cloned several times per request, so a clone only increments a reference count.
#[derive(Clone, Debug)]
pub struct Front(Arc<Parts>);

impl Deref for Front {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        &self.0
    }
}

/// The fields of a [`Front`].
#[derive(Clone, Debug)]
pub struct Parts {
    /// Access to rows, keyspaces and admin commands.
    pub(crate) store: Store,
    /// Cached catalog of the sharded database.
    pub(crate) catalogs: Arc<CatalogReads>,
    /// The name of the node that this listener belongs to; `None` for the balancer's listener.
    pub(crate) node: Option<Arc<str>>,
    /// Whether this process runs a member of the causal store that was started with a shard count.
    pub(crate) is_sharded_member: bool,
    /// Response formats of the older systems.
    pub(crate) dialects: Dialects,
    /// Limits and timeouts.
    pub(crate) limits: HttpLimits,
    /// The origins and host names that the listeners accept.
    pub(crate) web_access: WebAccess,
    /// The nodes in the numbering of the load balancer's routes.
    pub(crate) pool: Arc<Pool>,
    /// The HTTP listeners of nodes that are open in this process.
    pub(crate) node_listeners: Arc<NodeListeners>,
    /// The idempotency keys of the requests that are being handled.
    pub(crate) running_keys: Arc<RunningKeys>,
    /// The swaps that may have moved the records of idempotency keys.
    pub(crate) recent_swaps: Arc<RecentSwaps>,
    /// Memory budget for request bodies.
    pub(crate) body_budget: Budget,
    /// The same as parsed JSON.
    pub(crate) json_budget: Budget,
    /// The number of watches. They never end, so they must leave connections to other requests.
    pub(crate) watches: Budget,
    /// The large values that watches are sending, as fields of JSON.
    pub(crate) watched_values: SharedEncodings<Bytes>,
    /// Memory budget for responses that clients have not read yet.
    pub(crate) response_budget: ResponseBudget,
    /// TLS settings for the listeners of nodes; `None` if they serve plain HTTP.
    pub(crate) tls: Option<Arc<WebTls>>,
}

/// Configuration of the HTTP front end. Its fields are described in `shkv_server::BalancerConfig`.
#[expect(missing_docs, reason = "described there")]
#[derive(Clone, Debug, Default)]
pub struct HttpConfig {
    pub limits: HttpLimits,
    pub dialects: Dialects,
    pub web_access: WebAccess,
    pub http_node: Option<String>,
    pub node_http: Option<String>,
    pub causal: Option<CausalMember>,
    pub tls: Option<Arc<WebTls>>,
}

/// The HTTP front end of a balancer that has not found its cluster yet.
#[derive(Debug)]
pub struct HttpServer {
    config: HttpConfig,
    endpoint: Arc<Endpoint>,
    addr: Option<SocketAddr>,
    response_budget: ResponseBudget,
    kill: CancellationToken,
}

impl HttpServer {
    /// Starts to serve `listener`, if it is set. Health checks are answered immediately, even before the cluster is found; other requests
    /// wait for [`HttpServer::open`]. `stop` closes the listener, and `kill` aborts the connections.
    #[must_use]
    pub fn start(
        config: HttpConfig,
        listener: Option<(TcpListener, SocketAddr)>,
        tasks: &TaskTracker,
        (stop, kill): (CancellationToken, CancellationToken),
    ) -> Self {
        let pool_bytes = memory::Pool::HttpResponses.bytes() / 5 * 4; // the rest is the reserve for writes
        let response_budget = ResponseBudget::new(config.limits.answers_bytes_max.unwrap_or(pool_bytes));
        let endpoint = Endpoint::new(config.limits, response_budget.clone(), config.tls.clone());
        let addr = listener.as_ref().map(|(_, addr)| *addr);
        if let Some((listener, _)) = listener {
            tasks.spawn(boxed(serve::listen::serve(endpoint.clone(), tasks.clone(), listener, stop, kill.clone())));
        }
        Self { config, endpoint, addr, response_budget, kill }
    }

    /// Starts to serve all routes with `store`, and spawns the background tasks of the front end.
    #[must_use]
    pub fn open(self, store: Store) -> Front {
        let tasks = store.process().tasks.clone();
        let front = Front(Arc::new(Parts {
            store,
            catalogs: Arc::default(),
            node: None,
            is_sharded_member: self.config.causal.as_ref().is_some_and(|member| member.shard_count.is_some()),
            dialects: self.config.dialects,
            limits: self.config.limits,
            web_access: self.config.web_access,
            pool: Arc::default(),
            node_listeners: Arc::default(),
            running_keys: Arc::default(),
            recent_swaps: Arc::default(),
            body_budget: memory::Pool::HttpBodies.new_budget(),
            json_budget: memory::Pool::HttpJson.new_budget(),
            watches: member::new_budget("HTTP watches", self.config.limits.connections * 4 / 5),
            watched_values: SharedEncodings::new(self.response_budget.budget().clone()),
            response_budget: self.response_budget,
            tls: self.config.tls,
        }));
        tasks.spawn(boxed(compat::database::recovery::run(front.store.clone())));
        if let Some(member) = self.config.causal {
            tasks.spawn(boxed(compat::causal::members::join_store(front.store.clone(), member)));
        }
        if let (Some(node), Some(addr)) = (&self.config.http_node, self.addr) {
            front.node_listeners.register(node, addr);
        }
        let own_front = self.config.http_node.as_ref().map_or_else(|| front.clone(), |node| front.at(node));
        self.endpoint.open(own_front);
        if let Some(base) = self.config.node_http {
            tasks.spawn(boxed(node_listeners::run(front.clone(), base, self.kill)));
        }
        front
    }
}

impl Front {
    /// Returns the front end for a node's listener, which shares everything else with this one.
    pub(crate) fn at(&self, node: &str) -> Self {
        Self(Arc::new(Parts { node: Some(node.into()), ..Parts::clone(self) }))
    }

    /// Returns the address of a node's listener, if it has one in this process.
    #[must_use]
    pub fn node_addr(&self, node: &str) -> Option<SocketAddr> {
        self.node_listeners.addr(node)
    }

    /// Returns the service with all routes, for a caller that accepts connections itself. The service acts as the listener of `node`, or as
    /// the balancer's listener if `node` is `None`.
    #[must_use]
    pub fn service(&self, node: Option<&str>) -> HttpService {
        let front = node.map_or_else(|| self.clone(), |node| self.at(node));
        router(front, Budget::new("HTTP connections", self.limits.connections))
    }
}

/// Returns the service with all routes and their middleware, for a listener with these connections.
fn router(front: Front, connections: Budget) -> HttpService {
    let keyring = front.store.process().keyring.clone();
    let is_open = keyring.as_ref().is_none_or(|keyring| keyring.is_also_open());
    let origin_guard = OriginGuard::new(front.web_access.clone(), is_open);
    let response_budget = front.response_budget.clone();
    let dispatch = Arc::new(move |route: &Route, mut request: Request| -> ResponseFuture {
        if compat::first_map::is_missing_for(route, &front.store) {
            let route = *route;
            let front = front.clone();
            return Box::pin(async move {
                compat::first_map::wait(&front.store, request.headers_mut()).await;
                handle(&route, request, front).await
            });
        }
        // Probes, status and admin commands do not wait behind requests for rows.
        if route.access != Access::Rows || !front.store.process().flow_control.must_pace() {
            return handle(route, request, front.clone());
        }
        let route = *route;
        let front = front.clone();
        Box::pin(async move {
            front.store.process().flow_control.pace().await;
            handle(&route, request, front).await
        })
    });
    HttpService::new(&TABLE, dispatch, connections, origin_guard, keyring, response_budget)
}

fn handle(route: &Route, request: Request, front: Front) -> ResponseFuture {
    if route.accepts_idempotency_key() && idempotency_key(request.headers()).is_some() {
        return Box::pin(idempotency::handle(*route, request, front));
    }
    (route.handler)(request, front)
}
