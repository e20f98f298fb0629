//! The state that the clones of a client share: connections, map and token. Also fetches newer maps.

#![expect(
    clippy::disallowed_methods,
    reason = "reads the clock: for deadlines; starts tasks: to fetch a newer map in the background"
)]

use crate::call::{self, CONNECT_TIME_MAX};
use crate::change_stream::Hub;
use crate::client::ClientConfig;
use crate::error::Error;
use crate::token::{Consistency, Token, required_consistency};
use crate::view::{Peer, View};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use shkv_net::access::Credentials;
use shkv_net::link::{CallError, Link, LinkError};
use shkv_net::pool::Connector;
use shkv_net::session::ConnectOptions;
use shkv_net::staggered;
use shkv_net::task::boxed;
use shkv_net::write_ids::WriteIds;
use shkv_proto::codec;
use shkv_proto::feature::FLOOR;
use shkv_proto::frame::{Frame, Header, Kind};
use shkv_proto::ids::{ClusterId, Epoch, KeyspaceId, NodeId, ShardId};
use shkv_proto::limits::{Limits, NAME_BYTES_MAX};
use shkv_proto::message::{self, AWAITS_RESTORE_TAIL, Failure, MapDone, RefusalCode, Role, Welcome, awaiting_restore};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Timeout for fetching the map when the call can continue with the cached map.
const REFRESH_TIME_MAX: Duration = Duration::from_secs(2);
/// How long connections must be refused before calls fail with the refusal. Refusals can be temporary: members read a new secret at
/// different times, and a new access token may be written only after the old one has expired. Shorter than the default timeout of a call.
const REFUSED_TIME: Duration = Duration::from_secs(4);
/// How long a new client waits for the other seeds after the first response.
const SEEDS_TIME_MAX: Duration = Duration::from_millis(100);
/// Pause between two background fetches of the map.
const REFRESH_PAUSE: Duration = Duration::from_millis(500);
/// Number of cached keyspace names at which the names of dropped keyspaces are evicted.
const NAMES_MAX: usize = 1_000;
/// Time within which a heartbeat brings a node the newest map. Unlike a balancer, a node cannot read it on request.
const NODE_MAP_DELAY: Duration = Duration::from_millis(600);

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) config: ClientConfig,
    connector: Connector,
    /// Connections to the seeds, the addresses of balancers or nodes that the application passed to `connect`. Never empty.
    seeds: Vec<Link>,
    /// Index of the seed to use next.
    seed: AtomicUsize,
    view: RwLock<Arc<View>>,
    token: Mutex<Token>,
    limits: Limits,
    /// Names of the opened keyspaces, so that an error can name a keyspace after it was dropped.
    names: Mutex<BTreeMap<KeyspaceId, String>>,
    pub(crate) write_ids: WriteIds,
    /// Requests that are shared by watches.
    pub(crate) watches: Arc<Hub>,
    refreshing: AtomicBool,
    refreshing_in_background: AtomicBool,
}

/// Returns the failure with which the server denies access on `link`, or is too old, and the time of the first denial.
/// Other refusals are reported as [`Error::Unavailable`].
pub(crate) fn access_refused(link: &Link) -> Option<(Failure, Instant)> {
    let is_final = |code: &RefusalCode| matches!(code, RefusalCode::NotAllowed | RefusalCode::Version);
    link.refusal().filter(|(failure, _)| matches!(failure, Failure::Refusal { code, .. } if is_final(code)))
}

impl Inner {
    /// Returns the cluster's refusal instead of `error` if the request was not sent, no connection is up, and access has been denied for
    /// `REFUSED_TIME`. The access token has then expired or was revoked, and a retry would be refused again.
    pub(crate) fn refused_or(&self, error: CallError) -> CallError {
        let is_not_sent = matches!(error, CallError::Link(LinkError::NotSent(_)));
        if !is_not_sent || self.seeds.iter().any(Link::is_up) || self.view().peers().any(|peer| peer.is_up()) {
            return error;
        }
        let refused = self.seeds.iter().filter_map(access_refused).find(|(_, since)| since.elapsed() >= REFUSED_TIME);
        refused.map_or(error, |(failure, _)| failure.into())
    }

    pub(crate) fn new(
        (config, credentials): (ClientConfig, Credentials),
        seeds: Vec<Link>,
        found: MapDone,
        limits: Limits,
    ) -> Self {
        let (cluster, links_per_node) = (Some(found.map.cluster), config.links_per_node);
        let connector =
            Connector { role: Role::Client, cluster, credentials, links_per_node, level: Arc::new(|| FLOOR) };
        let view = View::new(found.map, &found.leaders, &connector, &seeds, None);
        Self {
            seed: AtomicUsize::new(0),
            view: RwLock::new(Arc::new(view)),
            token: Mutex::new(Token::default()),
            limits,
            names: Mutex::default(),
            write_ids: WriteIds::default(),
            watches: Arc::default(),
            refreshing: AtomicBool::new(false),
            refreshing_in_background: AtomicBool::new(false),
            seeds,
            config,
            connector,
        }
    }

    pub(crate) fn token(&self) -> Token {
        self.token.lock().clone()
    }

    pub(crate) fn observe(&self, token: &Token) {
        self.token.lock().merge(token);
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.view.read().clone()
    }

    /// Records that a node is not the leader of a shard. Updates both the view that the call used and the current view, which may have
    /// replaced it during the call and may cache the same wrong leader.
    pub(crate) fn not_leader(&self, used: &View, shard: ShardId, node: NodeId, hint: Option<NodeId>) {
        used.routes.note_not_leader(shard, node, hint);
        self.view().routes.note_not_leader(shard, node, hint);
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the consistency to request from `shard`. For a causal read it contains the token's revision.
    pub(crate) fn required_consistency(
        &self,
        view: &View,
        consistency: Consistency,
        shard: ShardId,
    ) -> message::Consistency {
        match consistency {
            Consistency::Causal => {
                required_consistency(consistency, self.token.lock().positions(), &view.routes, shard)
            }
            Consistency::Linearizable => message::Consistency::Linearizable,
            Consistency::Eventual => message::Consistency::Eventual,
        }
    }

    /// Adds the revision in a response to the token.
    pub(crate) fn observe_revision(&self, shard: ShardId, revision: u64) {
        if shard != ShardId::UNROUTED {
            self.token.lock().observe(shard, revision);
        }
    }

    /// Returns the connection for requests that do not go to a node directly: a connected balancer if possible, otherwise any seed.
    pub(crate) fn seed(&self) -> &Link {
        let from = self.seed.load(Ordering::Relaxed);
        let in_turn = || (0..self.seeds.len()).map(|step| &self.seeds[(from + step) % self.seeds.len()]);
        let is_balancer = |link: &&Link| link.welcome().is_some_and(|welcome| welcome.role == Role::Balancer);
        in_turn().find(is_balancer).unwrap_or(&self.seeds[from % self.seeds.len()])
    }

    /// Returns whether a seed may be a balancer: it has identified itself as one, or has not responded yet.
    pub(crate) fn may_have_balancer(&self) -> bool {
        self.seeds.iter().any(|seed| seed.welcome().is_none_or(|welcome| welcome.role == Role::Balancer))
    }

    /// Handles the error of a request that was sent to [`Inner::seed`]. If the connection failed, the next request goes to another seed.
    pub(crate) fn seed_failed(&self, error: CallError) -> CallError {
        if matches!(error, CallError::Link(_)) {
            self.next_seed();
        }
        self.refused_or(error)
    }

    pub(crate) fn next_seed(&self) {
        self.seed.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the keyspace that has a name in the cached map, and the epoch of that map.
    pub(crate) fn resolve_cached(&self, name: &str) -> Option<(KeyspaceId, Epoch)> {
        let view = self.view.read();
        Some((view.keyspace(name)?, view.routes.map().epoch))
    }

    pub(crate) async fn find_keyspace(&self, name: &str, deadline: Instant) -> Result<KeyspaceId, Error> {
        if name.len() > NAME_BYTES_MAX {
            let text = format!("the name of the keyspace is {} bytes; the limit is {NAME_BYTES_MAX}", name.len());
            return Err(Error::refused(RefusalCode::UnknownKeyspace, text));
        }
        let find_cached = |view: &View| {
            let id = view.keyspace(name)?;
            let mut names = self.names.lock();
            if names.len() >= NAMES_MAX {
                names.retain(|id, _| view.routes.map().keyspaces.iter().any(|info| info.id == *id));
            }
            names.entry(id).or_insert_with(|| name.to_owned());
            Some(id)
        };
        if let Some(id) = find_cached(&self.view()) {
            return Ok(id);
        }
        let tail = self.fetch_map_and_tail(self.view().routes.map().epoch, deadline).await?;
        if !self.may_have_balancer()
            && find_cached(&self.view()).is_none()
            && Instant::now() + NODE_MAP_DELAY < deadline
        {
            tokio::time::sleep(NODE_MAP_DELAY).await;
            self.fetch_map(self.view().routes.map().epoch, deadline).await?;
        }
        let view = self.view();
        find_cached(&view).ok_or_else(|| {
            if tail == AWAITS_RESTORE_TAIL {
                return awaiting_restore().into();
            }
            let names: Vec<&str> = view.routes.map().keyspaces.iter().map(|info| info.name.as_str()).collect();
            let text = format!("keyspace {name:?} does not exist; existing ones: {}", names.join(", "));
            Error::refused(RefusalCode::UnknownKeyspace, text)
        })
    }

    /// Returns the error for a keyspace that was dropped after it was opened.
    pub(crate) fn dropped_keyspace(&self, id: KeyspaceId) -> Failure {
        let name = self.names.lock().get(&id).map_or_else(|| id.to_string(), |name| format!("{name:?}"));
        Failure::refusal(RefusalCode::UnknownKeyspace, format!("keyspace {name} does not exist: it was dropped"))
    }

    /// Fetches the map, unless another call is fetching it. Errors are ignored: the caller retries with the cached map.
    pub(crate) async fn refresh(&self, deadline: Instant) {
        if self.refreshing.swap(true, Ordering::Acquire) {
            return;
        }
        let _reset = ResetOnDrop(&self.refreshing);
        let until = deadline.min(Instant::now() + REFRESH_TIME_MAX); // the old map may still be sufficient
        let _ = self.fetch_map(Epoch::NONE, until).await; // the caller reports its own error
    }

    /// Fetches the map in the background. Called when the cached map may be stale, for example because a node is unreachable.
    pub(crate) fn refresh_in_background(self: &Arc<Self>) {
        if self.refreshing_in_background.load(Ordering::Relaxed) {
            return;
        }
        let inner = Arc::downgrade(self);
        tokio::spawn(boxed(async move {
            let Some(inner) = inner.upgrade() else { return };
            if inner.refreshing_in_background.swap(true, Ordering::Acquire) {
                return;
            }
            let _reset = ResetOnDrop(&inner.refreshing_in_background);
            let _ = inner.fetch_map(Epoch::NONE, Instant::now() + REFRESH_TIME_MAX).await;
            tokio::time::sleep(REFRESH_PAUSE).await; // the flag stays set, so that a burst of failed calls causes one fetch
        }));
    }

    /// Fetches the map. Unless `stale_epoch` is `Epoch::NONE`, it is the epoch of a map that the caller found outdated, and a balancer then
    /// reads a newer map before it responds.
    pub(crate) async fn fetch_map(&self, stale_epoch: Epoch, deadline: Instant) -> Result<(), Error> {
        self.fetch_map_and_tail(stale_epoch, deadline).await.map(drop)
    }

    /// Like [`Inner::fetch_map`], and returns the tail of the response.
    async fn fetch_map_and_tail(&self, stale_epoch: Epoch, deadline: Instant) -> Result<Bytes, Error> {
        let view = self.view();
        let from = self.seed.load(Ordering::Relaxed);
        let mut seeds = self.seeds.clone();
        seeds.rotate_left(from % self.seeds.len());
        let peers = if self.config.through_balancer { vec![] } else { view.peers().cloned().collect() };
        let (done, tail, _) = first_map(&seeds, &peers, stale_epoch, deadline)
            .await
            .map_err(|error| Error::from(shkv_net::call::read_failure(&self.refused_or(error))))?;
        check_map(&done, Some(view.routes.map().cluster))?;
        let mut current = self.view.write();
        // A map with the same epoch is used, too: it may have newer addresses.
        if done.map.epoch >= current.routes.map().epoch {
            *current = Arc::new(View::new(done.map, &done.leaders, &self.connector, &self.seeds, Some(&current)));
        }
        Ok(tail)
    }
}

/// Clears the flag of a running fetch, even if the call is cancelled.
struct ResetOnDrop<'a>(&'a AtomicBool);

impl Drop for ResetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

pub(crate) fn open_seed(addr: String, cluster: Option<ClusterId>, credentials: &Credentials) -> Link {
    let opening = ConnectOptions::new(cluster, Role::Client, credentials.clone());
    Link::open(addr, opening, move |welcome: &Welcome| match (cluster, welcome.cluster) {
        (Some(expected), Some(found)) if expected != found => Err(format!("this is cluster {found}, not {expected}")),
        _ => Ok(()),
    })
}

pub(crate) fn check_map(done: &MapDone, cluster: Option<ClusterId>) -> Result<(), Error> {
    if let Some(expected) = cluster.filter(|expected| *expected != done.map.cluster) {
        let text = format!("the map is of cluster {}, not of {expected}; check the addresses", done.map.cluster);
        return Err(Error::refused(RefusalCode::WrongCluster, text));
    }
    done.map.check().map_err(|why| Error::unavailable(format!("received an invalid map: {why}")))
}

/// Checks that all seeds that respond within `SEEDS_TIME_MAX` are in `cluster`. Otherwise the fastest seed would decide which cluster the
/// client uses.
pub(crate) async fn check_seeds(seeds: &[Link], cluster: ClusterId) -> Result<(), Error> {
    let until = Instant::now() + SEEDS_TIME_MAX;
    for seed in seeds {
        if let Ok(welcome) = seed.connected(until).await
            && let Some(other) = welcome.cluster.filter(|other| *other != cluster)
        {
            let text = format!(
                "the addresses are of two clusters: {} is in {other}, another one in {cluster}; use the addresses of one cluster",
                seed.addr()
            );
            return Err(Error::refused(RefusalCode::WrongCluster, text));
        }
    }
    Ok(())
}

/// Returns the first map that a seed sends, and falls back to `peers` if all seeds fail. If no seed can be reached quickly, tries seeds and
/// peers together until the deadline. If all fail, prefers the error of a server that the request was sent to.
pub(crate) async fn first_map(
    seeds: &[Link],
    peers: &[Arc<Peer>],
    stale_epoch: Epoch,
    deadline: Instant,
) -> Result<(MapDone, Bytes, Limits), CallError> {
    let until = if peers.is_empty() { deadline } else { call::attempt_deadline(deadline, Instant::now()) };
    let error = match fetch_first(seeds.to_vec(), stale_epoch, CONNECT_TIME_MAX, until).await {
        Ok(found) => return Ok(found),
        Err(error) => error,
    };
    let peers = peers.iter().map(|peer| peer.link().clone());
    if was_sent(&error) {
        return fetch_first(peers.collect(), stale_epoch, CONNECT_TIME_MAX, deadline).await.map_err(|_| error);
    }
    let left = deadline.saturating_duration_since(Instant::now());
    fetch_first(seeds.iter().cloned().chain(peers).collect(), stale_epoch, left, deadline).await
}

async fn fetch_first(
    links: Vec<Link>,
    stale_epoch: Epoch,
    connect_timeout: Duration,
    until: Instant,
) -> Result<(MapDone, Bytes, Limits), CallError> {
    let header = Header { epoch: stale_epoch, ..Header::new(Kind::Map) };
    let fetch = |link: Link| async move { query::<MapDone>(&link, header, connect_timeout, until).await };
    staggered::first(links.into_iter().map(fetch)).await.map_err(|errors| {
        let at = errors.iter().position(was_sent).unwrap_or(0);
        errors.into_iter().nth(at).unwrap_or_else(|| Failure::unknown("there is no server to connect to").into())
    })
}

/// Returns whether the request was sent, so that a server may have received it.
fn was_sent(error: &CallError) -> bool {
    !matches!(error, CallError::Link(LinkError::NotSent(_)))
}

/// Sends a request without a body. Returns the response and the server's limits. The connection must be established
/// within `connect_timeout`.
pub(crate) async fn query<T: serde::de::DeserializeOwned>(
    link: &Link,
    header: Header,
    connect_timeout: Duration,
    until: Instant,
) -> Result<(T, Bytes, Limits), CallError> {
    let connect_by = until.min(Instant::now() + connect_timeout);
    let welcome = link.connected_retrying(connect_by).await.inspect_err(|_| link.retry_now())?;
    let frame = Frame::new(header, Bytes::new(), Bytes::new());
    let response = call::attempt(link, frame, Instant::now(), until).await?;
    let head = codec::decode(&response.head).map_err(|error| Failure::unknown(error.to_string()))?;
    Ok((head, response.tail, welcome.limits))
}
