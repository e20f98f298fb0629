//! The client: its configuration, how it connects, and queries about the cluster.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use crate::call::{CONNECT_TIME_MAX, attempt_deadline, span_of};
use crate::connection::{Connection, Transport};
use crate::error::Error;
use crate::inner::{Inner, access_refused, check_map, check_seeds, first_map, open_seed, query};
use crate::keyspace::{Binding, Keyspace};
use crate::point::Call;
use crate::token::Token;
use shkv_net::access::Credentials;
use shkv_net::call::{AttemptError, RetryKind, call};
use shkv_net::link::{CallError, Link, LinkError};
use shkv_proto::frame::{Header, Kind};
use shkv_proto::ids::{ClusterId, Epoch, NodeId};
use shkv_proto::limits::Limits;
use shkv_proto::message::{Failure, RefusalCode, StatusDone};
use shkv_proto::tail::StatusTail;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of connections to one node.
///
/// ```
/// assert!(shkv_client::ClientConfig::default().links_per_node <= shkv_client::LINKS_PER_NODE_MAX);
/// ```
pub const LINKS_PER_NODE_MAX: usize = 8;
/// Maximum number of seed addresses. Further addresses are ignored.
const SEEDS_MAX: usize = 16;

/// The configuration of a client.
///
/// ```
/// use shkv_client::ClientConfig;
/// use std::time::Duration;
///
/// let config = ClientConfig { deadline: Duration::from_secs(1), ..ClientConfig::default() };
/// assert!(!config.through_balancer);
/// ```
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Default timeout of a call; at most an hour.
    pub deadline: Duration,
    /// The expected cluster. With `None`, the client accepts the cluster that it finds at the given addresses.
    pub cluster: Option<ClusterId>,
    /// Whether all requests go through a balancer instead of to the nodes.
    pub through_balancer: bool,
    /// Number of connections to each node, from 1 to [`LINKS_PER_NODE_MAX`]. Many requests share a connection.
    pub links_per_node: usize,
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self { deadline: Duration::from_secs(5), cluster: None, through_balancer: false, links_per_node: 1 }
    }
}

/// A client of one cluster. Cloning it is cheap, and the clones share connections, map and token.
///
/// Use one client per application: requests on the same connection share system calls. Clients that are created separately share nothing,
/// so they do not wait for each other.
///
/// ```no_run
/// # async fn example() -> Result<(), shkv_client::Error> {
/// let client = shkv_client::Client::connect(["10.0.0.1:7400", "10.0.0.2:7400"]).await?;
/// client.put("k", "v").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
}

impl Client {
    /// Connects to a cluster through the addresses (`host:port`) of one or several of its balancers or nodes.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if none of the addresses can be reached, [`Error::Refused`] if the server is in
    /// another cluster or in none, or has an incompatible protocol version.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), shkv_client::Error> {
    /// let client = shkv_client::Client::connect(["127.0.0.1:7400"]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect<A: Into<String>>(addrs: impl IntoIterator<Item = A>) -> Result<Self, Error> {
        Self::connect_with(addrs, ClientConfig::default()).await
    }

    /// Like [`Client::connect`], with a configuration. [`ClientConfig::deadline`] also limits the time to connect.
    ///
    /// # Errors
    /// The same as [`Client::connect`].
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), shkv_client::Error> {
    /// use shkv_client::{Client, ClientConfig};
    ///
    /// let config = ClientConfig { through_balancer: true, ..ClientConfig::default() };
    /// let client = Client::connect_with(["127.0.0.1:7400"], config).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect_with<A: Into<String>>(
        addrs: impl IntoIterator<Item = A>,
        config: ClientConfig,
    ) -> Result<Self, Error> {
        Self::open(addrs, config, Credentials::None).await
    }

    pub(crate) async fn open<A: Into<String>>(
        addrs: impl IntoIterator<Item = A>,
        mut config: ClientConfig,
        credentials: Credentials,
    ) -> Result<Self, Error> {
        config.links_per_node = config.links_per_node.clamp(1, LINKS_PER_NODE_MAX);
        let cluster = config.cluster;
        let addrs = addrs.into_iter().take(SEEDS_MAX);
        let seeds: Vec<Link> = addrs.map(|addr| open_seed(addr.into(), cluster, &credentials)).collect();
        if seeds.is_empty() {
            return Err(Error::refused(RefusalCode::Malformed, "no address to connect to"));
        }
        Self::open_boxed(seeds, config, credentials).await
    }

    /// Boxed and not generic, so that it is compiled once in this crate instead of in each application.
    #[inline(never)]
    fn open_boxed(seeds: Vec<Link>, config: ClientConfig, credentials: Credentials) -> Call<Self> {
        Box::pin(Self::open_seeds(seeds, config, credentials))
    }

    async fn open_seeds(seeds: Vec<Link>, config: ClientConfig, credentials: Credentials) -> Result<Self, Error> {
        let span = span_of(config.deadline);
        let seeds_ref = &seeds;
        let (done, _, limits) = call(RetryKind::Read, span, |_| async move {
            first_map(seeds_ref, &[], Epoch::NONE, span.deadline).await.map_err(|error| match error {
                // No server can be reached, so fail without a retry. If a server has denied access, report that, because it is more useful.
                CallError::Link(LinkError::NotSent(text)) => {
                    let refused = seeds_ref.iter().find_map(access_refused).map(|(failure, _)| failure);
                    AttemptError::Final(refused.unwrap_or(Failure::Busy { retry_after_ms: 0, text }))
                }
                error => error.into(),
            })
        })
        .await?;
        check_map(&done, config.cluster)?;
        check_seeds(&seeds, done.map.cluster).await?;
        let inner = Inner::new((config, credentials), seeds, done, limits);
        Ok(Self { inner: Arc::new(inner) })
    }

    pub(crate) fn inner(&self) -> &Arc<Inner> {
        &self.inner
    }

    /// Returns the interface that front ends use. Not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn connection(&self) -> Connection {
        Connection(Transport::Network(self.inner.clone()))
    }

    /// Returns a keyspace by its name. If the name is not in the cached map, fetches a new map first.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`RefusalCode::UnknownKeyspace`], or [`Error::Unavailable`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let users = client.keyspace("users").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn keyspace(&self, name: &str) -> Result<Keyspace, Error> {
        self.inner.find_keyspace(name, span_of(self.inner.config.deadline).deadline).await?;
        Ok(Keyspace::new(self.inner.clone(), Binding::Name(name.into())))
    }

    /// Returns the keyspace `default`.
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// client.default_keyspace().put("k", "v").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn default_keyspace(&self) -> Keyspace {
        Keyspace::new(self.inner.clone(), Binding::Default)
    }

    /// Returns the status of the cluster: the map and the state of each node.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::Refused`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// for (id, node) in client.status().await?.nodes {
    ///     println!("{id}: {}", node.map_or_else(|why| why, |node| node.name));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn status(&self) -> Result<StatusDone, Error> {
        self.status_and_clocks().await.map(|(status, _)| status)
    }

    /// Returns [`Client::status`], and by how many milliseconds each node's clock is ahead of the median. Rows expire by the clock of their
    /// shard's leader. The map of clocks is empty if the server is a node.
    ///
    /// # Errors
    /// The same as [`Client::status`].
    ///
    /// ```no_run
    /// # async fn example(client: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// let (_, clocks) = client.status_and_clocks().await?;
    /// println!("{:?}", clocks.values().max());
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn status_and_clocks(&self) -> Result<(StatusDone, BTreeMap<NodeId, i64>), Error> {
        let (status, tail) = self.status_and_tail().await?;
        Ok((status, tail.clocks.ahead_ms.into_iter().collect()))
    }

    /// Returns the listeners of the responding balancer; `None` from a node. For the tools of the
    /// same release.
    #[doc(hidden)]
    pub async fn listeners(&self) -> Result<Option<shkv_proto::message::StatusListeners>, Error> {
        Ok(self.status_and_tail().await?.1.listeners)
    }

    /// Returns the status, and its further parts. For the tools of the same release.
    #[doc(hidden)]
    pub async fn status_and_tail(&self) -> Result<(StatusDone, StatusTail), Error> {
        let (inner, span) = (&self.inner, span_of(self.inner.config.deadline));
        let attempt = |_| async move {
            let until = attempt_deadline(span.deadline, Instant::now()); // then the next address is tried, while this link keeps connecting
            let response = query::<StatusDone>(inner.seed(), Header::new(Kind::Status), CONNECT_TIME_MAX, until).await;
            let (status, tail, _) = response.map_err(|error| inner.seed_failed(error))?;
            Ok((status, StatusTail::decode(&tail)))
        };
        Ok(call(RetryKind::Read, span, attempt).await?)
    }

    /// Returns the cluster's limits. Calls that exceed them are refused before anything is sent.
    ///
    /// ```no_run
    /// # fn example(client: shkv_client::Client) {
    /// println!("a value may have {} bytes", client.limits().value_bytes_max);
    /// # }
    /// ```
    #[must_use]
    pub fn limits(&self) -> Limits {
        *self.inner.limits()
    }

    /// Returns the id of the cluster.
    ///
    /// ```no_run
    /// # fn example(client: shkv_client::Client) {
    /// println!("cluster {}", client.cluster());
    /// # }
    /// ```
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.inner.view().routes.map().cluster
    }

    /// Returns a token for the state that this client has seen. With it, another client reads at least that state.
    ///
    /// ```no_run
    /// # async fn example(mine: shkv_client::Client, theirs: shkv_client::Client) -> Result<(), shkv_client::Error> {
    /// use shkv_client::Consistency;
    ///
    /// mine.put("k", "v").await?;
    /// theirs.observe(&mine.token());
    /// assert!(theirs.get("k").consistency(Consistency::Causal).await?.is_some());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn token(&self) -> Token {
        self.inner.token()
    }

    /// Makes later causal reads return at least the state of `token`.
    ///
    /// ```no_run
    /// # fn example(client: shkv_client::Client) {
    /// client.observe(&"shkv1.1:40".parse().unwrap());
    /// # }
    /// ```
    pub fn observe(&self, token: &Token) {
        self.inner.observe(token);
    }
}
