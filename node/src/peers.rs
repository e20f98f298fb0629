//! Addresses of the other nodes, and two connections to each: one for heartbeats and votes, one for everything else.
//!
//! Balancers may use different addresses for the same node: its host name, its IP address, or a proxy. So a new address does not close a
//! connection that works or was opened recently.

use crate::level::Levels;
use crate::peer_clocks::PeerClocks;
use crate::replica::{DropReason, Outgoing};
use crate::round_trips::ping;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use serde::{Serialize, Serializer};
use shkv_net::access::Keyring;
use shkv_net::distance::PeerTime;
use shkv_net::link::Link;
use shkv_net::pool::{Connector, LinksByNode, NodeLinks, Pool};
use shkv_net::session::ConnectOptions;
use shkv_proto::codec;
use shkv_proto::message::{RaftMessage, Role};
use shkv_proto::{ClusterId, Frame, Header, Kind, NodeId};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Bytes queued for one peer. Messages beyond that are dropped; Raft sends them again.
const BACKLOG_BYTES_MAX: usize = 32 << 20;
/// Bytes queued for one peer above which no large probe is added.
const PROBE_BACKLOG_BYTES_MAX: usize = 64 << 10;
/// Bytes of entry data in one frame, unless a single message has more.
const FRAME_DATA_BYTES: usize = 2 << 20;
/// Approximate size of an encoded message head.
const HEAD_BYTES_ESTIMATE: usize = 64;
/// Minimum time for a connection attempt before another address is tried. Balancers send addresses up to 20 times a second. If two of
/// them use different addresses for a node, no attempt would complete without this limit.
const CONNECT_TIME_MIN: PeerTime = PeerTime::new(Duration::from_secs(1), 5);

/// The other nodes of the cluster.
///
/// # Invariants
/// * Neither `addrs` nor `pool` contains this node.
/// * Each node in `pool` has an address in `addrs`.
#[derive(Debug)]
pub struct Peers {
    me: NodeId,
    /// Their clocks.
    pub clocks: Arc<PeerClocks>,
    /// The secrets of the cluster; `None` if the cluster is open.
    keyring: Option<Arc<Keyring>>,
    pool: Pool,
    /// Locked while a link is opened, so that two owners do not both open one.
    inner: Mutex<PeerAddrs>,
}

#[derive(Debug)]
struct PeerAddrs {
    connector: Connector,
    /// The latest address of each node from a balancer. A link may still use an earlier one.
    addrs: BTreeMap<NodeId, String>,
}

impl Peers {
    /// Creates the peers of a node that has received no addresses yet.
    #[must_use]
    pub fn new(me: NodeId, cluster: Option<ClusterId>, keyring: Option<Arc<Keyring>>, levels: Arc<Levels>) -> Self {
        let (credentials, level) = (keyring.clone().into(), Arc::new(move || levels.cluster()));
        let connector = Connector { role: Role::Node(me), cluster, credentials, links_per_node: 1, level };
        Self {
            me,
            clocks: Arc::default(),
            keyring,
            pool: Pool::default(),
            inner: Mutex::new(PeerAddrs { connector, addrs: BTreeMap::new() }),
        }
    }

    /// Returns the secrets that authenticate this node and its peers.
    pub fn keyring(&self) -> Option<&Arc<Keyring>> {
        self.keyring.as_ref()
    }

    /// Sets the cluster that this node has joined.
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.inner.lock().connector.cluster = Some(cluster);
    }

    /// Updates addresses from a balancer's heartbeat. A connection that is down, or goes down later, is reopened to the new address.
    pub fn set_addrs(&self, addrs: &[(NodeId, String)]) {
        let mut inner = self.inner.lock();
        inner.addrs.extend(addrs.iter().filter(|(node, _)| *node != self.me).cloned());
        debug_assert!(!inner.addrs.contains_key(&self.me), "a node is not its own peer");
    }

    /// Returns the id of this node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Returns the address of a node, if known.
    pub fn addr(&self, node: NodeId) -> Option<String> {
        self.inner.lock().addrs.get(&node).cloned()
    }

    /// Returns the handshake for a connection to a member of this node's cluster.
    pub fn connect_options(&self) -> ConnectOptions {
        self.connect_options_for(self.inner.lock().connector.cluster)
    }

    /// Returns the handshake for a connection to a member of `cluster`; with `None`, to a member of any cluster.
    pub fn connect_options_for(&self, cluster: Option<ClusterId>) -> ConnectOptions {
        ConnectOptions::new(cluster, Role::Node(self.me), self.keyring.clone())
    }

    /// Sends Raft messages to a node. Calls `on_dropped` for each message that was not sent.
    pub fn send(
        &self,
        node: NodeId,
        mut messages: Vec<Outgoing>,
        mut on_dropped: impl FnMut(&RaftMessage, DropReason),
    ) {
        let Some(links) = self.links(node) else {
            return messages.iter().for_each(|message| on_dropped(&message.head, DropReason::Disconnected));
        };
        let mut urgent: Vec<Outgoing> = messages.extract_if(.., |message| message.is_heartbeat_or_vote()).collect();
        self.read_clock_before_votes(node, links.heartbeat_link(), &mut urgent);
        send_frames(links.heartbeat_link(), &urgent, &mut on_dropped);
        send_frames(links.link(0), &messages, &mut on_dropped);
    }

    /// Takes the requests for votes from `messages` if the peer's clock is not known, and sends them after a ping. A node
    /// that starts with a wrong clock thus knows the clocks of its voters before it leads. Raft repeats lost requests.
    fn read_clock_before_votes(&self, node: NodeId, link: &Link, messages: &mut Vec<Outgoing>) {
        if !messages.iter().any(Outgoing::requests_vote) || self.clocks.knows(node) || !link.is_up() {
            return;
        }
        let requests: Vec<Outgoing> = messages.extract_if(.., |message| message.requests_vote()).collect();
        let sender = link.clone();
        ping(node, link, self.clocks.clone(), move |round_trip| {
            if round_trip.is_some() {
                send_frames(&sender, &requests, &mut |_, _| {});
            }
        });
    }

    /// Sends the tail of a [`Kind::AppendEntries`] frame to a node.
    ///
    /// # Errors
    /// The reason why the frame was dropped.
    pub fn send_appends(&self, node: NodeId, appends: Bytes) -> Result<(), DropReason> {
        let frame = Frame::new(Header::new(Kind::AppendEntries), Bytes::new(), appends);
        send_one_way(self.links(node).ok_or(DropReason::Disconnected)?.link(0), &frame)
    }

    /// Sends a node a frame without messages, which shows that the connection works. Opens the connection if necessary.
    pub fn probe(&self, node: NodeId) {
        if let Some(links) = self.links(node) {
            let _ = send_frame(links.heartbeat_link(), &[], 0); // the peer reports missing probes
        }
    }

    /// Like [`Peers::probe`], with a frame that fills a packet, on the connection for entries. Returns whether it was sent.
    pub fn probe_with_large_frame(&self, node: NodeId) -> bool {
        let no_messages = codec::encode(&Heads(&[])).unwrap_or_default();
        let frame = Frame::new(Header::new(Kind::Raft), no_messages, Bytes::new());
        self.links(node).is_some_and(|links| links.link(0).send_padded(frame, PROBE_BACKLOG_BYTES_MAX))
    }

    /// Connects to nodes before messages are sent, because messages sent while a connection is down are dropped.
    pub async fn connect_ahead(&self, nodes: impl Iterator<Item = NodeId>, deadline: Instant) {
        let links: Vec<Link> = nodes.filter(|node| *node != self.me).filter_map(|node| self.link(node)).collect();
        for link in links {
            let _ = link.connected(deadline).await; // Raft repeats messages to a peer that is unreachable now
        }
    }

    /// Returns the connections that were opened so far.
    pub fn opened(&self) -> Arc<LinksByNode> {
        self.pool.nodes()
    }

    /// Returns the nodes to which the connection is lost.
    pub fn disconnected(&self) -> SmallVec<NodeId, 4> {
        self.pool.nodes().iter().filter(|(_, links)| links.link(0).is_lost()).map(|(node, _)| *node).collect()
    }

    /// Ends the backoff of all connections that are down.
    pub fn retry_now(&self) {
        self.pool.nodes().values().filter(|links| links.links_up() == 0).for_each(|links| links.retry_now());
    }

    /// Ends the backoff of connections to nodes that heartbeats reach.
    pub fn retry_reachable(&self) {
        self.pool.nodes().values().for_each(|links| links.retry_if_reachable());
    }

    /// Returns the connection for requests to a node; opens one if necessary. `None` if the node's address is unknown.
    pub fn link(&self, node: NodeId) -> Option<Link> {
        Some(self.links(node)?.link(0).clone())
    }

    fn links(&self, node: NodeId) -> Option<Arc<NodeLinks>> {
        let inner = self.inner.lock();
        let addr = inner.addrs.get(&node)?;
        if let Some(links) = self.pool.get(node)
            && (links.links_up() > 0 || links.addr == *addr || links.opened.elapsed() < CONNECT_TIME_MIN.get())
        {
            return Some(links);
        }
        self.pool.insert(node, inner.connector.open(node, addr.clone()));
        self.pool.get(node)
    }
}

/// Sends messages in frames of limited size. If a frame is dropped, the later ones are dropped as well, because a
/// follower would reject entries after a gap.
fn send_frames(link: &Link, mut messages: &[Outgoing], on_dropped: &mut impl FnMut(&RaftMessage, DropReason)) {
    while !messages.is_empty() {
        let (mut count, mut data_bytes) = (0, 0);
        for message in messages {
            let message_bytes: usize = message.data.iter().map(Bytes::len).sum();
            if count > 0 && data_bytes + message_bytes > FRAME_DATA_BYTES {
                break;
            }
            count += 1;
            data_bytes += message_bytes;
        }
        if let Err(reason) = send_frame(link, &messages[..count], data_bytes) {
            return messages.iter().for_each(|message| on_dropped(&message.head, reason));
        }
        messages = &messages[count..];
    }
}

fn send_one_way(link: &Link, frame: &Frame) -> Result<(), DropReason> {
    if link.send_one_way(frame, BACKLOG_BYTES_MAX) {
        return Ok(());
    }
    Err(if link.is_up() { DropReason::Backlog } else { DropReason::Disconnected })
}

/// Sends messages with `data_bytes` of entry data in one frame.
fn send_frame(link: &Link, messages: &[Outgoing], data_bytes: usize) -> Result<(), DropReason> {
    let mut head = Vec::with_capacity(HEAD_BYTES_ESTIMATE * messages.len());
    if let Err(error) = codec::encode_into(&Heads(messages), &mut head) {
        tracing::error!("Raft messages cannot be encoded: {error}");
        return Err(DropReason::Disconnected);
    }
    let mut tail = BytesMut::with_capacity(data_bytes);
    for data in messages.iter().flat_map(|message| &message.data) {
        tail.extend_from_slice(data);
    }
    send_one_way(link, &Frame::new(Header::new(Kind::Raft), head, tail.freeze()))
}

/// The heads of messages, serialized as a list of [`RaftMessage`].
struct Heads<'a>(&'a [Outgoing]);

impl Serialize for Heads<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|message| &message.head))
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]
mod tests {
    use super::*;
    use shkv_net::session::accept;
    use shkv_proto::limits::Limits;
    use shkv_proto::message::{BuildInfo, Hello, Welcome};
    use tokio::net::TcpListener;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    /// Starts the other node, which accepts connections until the returned set is dropped.
    async fn other() -> (tokio::task::JoinSet<()>, u16) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut serving = tokio::task::JoinSet::new();
        serving.spawn(async move {
            let mut sessions = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                let welcome = |_: &Hello, _: &BuildInfo| {
                    let role = Role::Node(OTHER);
                    Ok(Welcome { version: 1, cluster: None, role, name: "other".into(), limits: Limits::OURS })
                };
                sessions.push(accept(stream, welcome).await);
            }
        });
        (serving, port)
    }

    async fn connect(peers: &Peers) -> Link {
        let link = peers.link(OTHER).unwrap();
        link.connected(Instant::now() + Duration::from_secs(30)).await.unwrap();
        link
    }

    #[tokio::test]
    async fn working_connection_survives_another_form_of_its_address() {
        let (_serving, port) = other().await;
        let peers = Peers::new(ME, None, None, Levels::new(1));
        let spellings = ["127.0.0.1", "localhost"].map(|host| [(OTHER, format!("{host}:{port}"))]);
        peers.set_addrs(&spellings[0]);
        let link = connect(&peers).await;
        for spelling in spellings.iter().cycle().take(10) {
            peers.set_addrs(spelling);
            assert_eq!(peers.link(OTHER).unwrap().addr(), link.addr());
        }
    }

    #[tokio::test]
    async fn moved_node_is_reached_at_its_new_address() {
        let (serving, port) = other().await;
        let peers = Peers::new(ME, None, None, Levels::new(1));
        peers.set_addrs(&[(OTHER, format!("127.0.0.1:{port}"))]);
        let link = connect(&peers).await;
        drop(serving);
        let (_serving, port) = other().await;
        let new = format!("127.0.0.1:{port}");
        peers.set_addrs(&[(OTHER, new.clone())]); // once, possibly before the old connection is known to be down
        while peers.link(OTHER).unwrap().addr() != new {
            tokio::task::yield_now().await;
        }
        assert!(!link.is_up());
        connect(&peers).await;
    }
}
