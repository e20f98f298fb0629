//! The client's view of the cluster: the map, and the connections to each node. It is replaced when a newer map is fetched; connections
//! to nodes whose addresses are unchanged are kept.

use parking_lot::Mutex;
use shkv_net::addr;
use shkv_net::link::Link;
use shkv_net::pool::{Connector, NodeLinks};
use shkv_proto::ids::{Epoch, KeyspaceId, NodeId, ShardId};
use shkv_proto::map::{Map, ShardInfo};
use shkv_proto::message::{Consistency, Failure, RefusalCode};
use shkv_proto::route::Routes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How long a node is skipped after it could not be reached, so that not every call waits for it. The time doubles with each failure of a
/// node that was never reached: a client outside of the nodes' network uses a balancer, and only rarely tries the nodes.
const UNREACHABLE_TIME: Duration = Duration::from_secs(1);
/// Maximum number of doublings.
const UNREACHABLE_DOUBLINGS_MAX: u32 = 5;
/// Time within which the voters replace a leader whose process has ended.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(1);
/// Time for which followers may still name such a leader: two of their ticks.
const NAMED_TIME_MAX: Duration = Duration::from_millis(100);

/// A map with the connections to its nodes.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) routes: Routes,
    peers: BTreeMap<NodeId, Arc<Peer>>,
    ids: BTreeMap<String, KeyspaceId>,
    /// For each keyspace that a swap has renamed, the epoch of the first fetched map with its current name.
    renamed_at: BTreeMap<KeyspaceId, Epoch>,
}

/// The connections to one node, which are opened at their first use.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) node: NodeId,
    /// The node's address for members, and its address for outside clients if that differs. The client uses the first that it can reach.
    addrs: Vec<String>,
    connector: Connector,
    /// The connections for each address in `addrs`.
    links: Vec<OnceLock<NodeLinks>>,
    /// Index of the address in use.
    addr_index: AtomicUsize,
    failures: AtomicU32,
    /// Counts requests, to use the connections in turn.
    requests: AtomicUsize,
    unreachable_until: Mutex<Option<Instant>>,
    /// When the first attempt to reach it failed, unless it is known to have run after that.
    missed_at: Mutex<Option<Instant>>,
}

impl View {
    /// Creates the view of `map`. Reuses connections and cached leaders of the view `before`.
    pub(crate) fn new(
        map: Map,
        leaders: &[(ShardId, NodeId)],
        connector: &Connector,
        seeds: &[Link],
        before: Option<&Self>,
    ) -> Self {
        let mut peers = BTreeMap::new();
        for info in &map.nodes {
            let addrs: Vec<String> = std::iter::once(&info.addr).chain(&info.addr_outside).cloned().collect();
            let reused = before.and_then(|view| view.peers.get(&info.id)).filter(|peer| peer.addrs == addrs);
            let peer = reused.cloned().unwrap_or_else(|| {
                Arc::new(Peer {
                    node: info.id,
                    links: addrs.iter().map(|_| OnceLock::new()).collect(),
                    addrs,
                    addr_index: AtomicUsize::new(0),
                    failures: AtomicU32::new(0),
                    connector: connector.clone(),
                    requests: AtomicUsize::new(0),
                    unreachable_until: Mutex::new(None),
                    missed_at: Mutex::new(None),
                })
            });
            peers.insert(info.id, peer);
        }
        // The machines that a client was given are the only sign of where it runs.
        let is_of_seed = |addr: &String| seeds.iter().any(|seed| addr::split(seed.addr()).0 == addr::split(addr).0);
        let near = peers.values().filter(|peer| peer.addrs.iter().any(is_of_seed)).map(|peer| peer.node).collect();
        let ids = map.keyspaces.iter().map(|info| (info.name.clone(), info.id)).collect();
        let renamed_at = map.keyspaces.iter().filter_map(|info| {
            let before = before.filter(|before| info.id < before.routes.map().next_keyspace)?;
            let has_same_name = before.keyspace(&info.name) == Some(info.id);
            Some((info.id, if has_same_name { *before.renamed_at.get(&info.id)? } else { map.epoch }))
        });
        let renamed_at = renamed_at.collect();
        let routes = Routes::new(map, before.map(|view| &view.routes)).with_near(near);
        // `leaders` overrides the cached leaders: it is newer, and a map is fetched when a cached leader was wrong.
        for (shard, node) in leaders {
            routes.note_leader(*shard, *node);
        }
        Self { routes, peers, ids, renamed_at }
    }

    /// Returns the keyspace that has a name.
    pub(crate) fn keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.ids.get(name).copied()
    }

    /// Checks that a keyspace still has the name that was looked up in the map of epoch `resolved_at`.
    pub(crate) fn check_name(&self, keyspace: KeyspaceId, resolved_at: Option<Epoch>) -> Result<(), Failure> {
        if resolved_at.zip(self.renamed_at.get(&keyspace)).is_some_and(|(resolved, renamed)| resolved < *renamed) {
            let info = self.routes.map().keyspaces.iter().find(|info| info.id == keyspace);
            let name = info.map_or("", |info| &info.name);
            let text = format!("the keyspace was swapped with another one; its former rows are in {name} now");
            return Err(Failure::refusal(RefusalCode::UnknownKeyspace, text));
        }
        Ok(())
    }

    /// Returns the node for attempt number `tries`, starting at 1. Skips nodes that could not be reached recently.
    pub(crate) fn peer_for(
        &self,
        shard: &ShardInfo,
        consistency: Consistency,
        key: &[u8],
        tries: u32,
        now: impl Fn() -> Instant,
    ) -> Option<&Arc<Peer>> {
        (0..shard.replicas.len() as u32)
            .filter_map(|step| self.routes.target(shard, consistency, key, tries.saturating_add(step)))
            .filter_map(|node| self.peers.get(&node))
            .find(|peer| !peer.is_unreachable(&now))
    }

    /// Returns another voter, in turn, if the cached leader has just closed its connections, or was just missed.
    ///
    /// Such a leader has usually ended. For a moment, its followers and a fetched map still name it, but the voters
    /// know its successor first. A balancer helps only if it stays the leader, and may be cut off from the next one.
    pub(crate) fn voter_in_election(&self, shard: &ShardInfo, tries: u32, now: Instant) -> Option<&Arc<Peer>> {
        let leader = self.peers.get(&self.routes.leader(shard.id)?)?;
        let link = leader.link();
        let lost_at = link.lost_at();
        if now >= lost_at.or(*leader.missed_at.lock())? + ELECTION_TIME_MAX {
            return None;
        }
        if lost_at.is_some() {
            link.retry_now(); // it may have restarted, and lead again
        }
        // A client that has never reached the leader may be outside of the nodes' network.
        let is_reachable = |peer: &&Arc<Peer>| !peer.is_unreachable(|| now) && (lost_at.is_some() || peer.is_up());
        let voters = shard.voters().filter_map(|replica| self.peers.get(&replica.node));
        let reachable: Vec<_> = voters.filter(is_reachable).collect();
        reachable.get(tries as usize % reachable.len().max(1)).copied()
    }

    /// Returns the node for attempt number `tries`, even if it is marked as unreachable. Used when all nodes are marked and no balancer is
    /// available.
    pub(crate) fn last_resort(
        &self,
        shard: &ShardInfo,
        consistency: Consistency,
        key: &[u8],
        tries: u32,
    ) -> Option<&Arc<Peer>> {
        let peer = self.peers.get(&self.routes.target(shard, consistency, key, tries)?)?;
        peer.link().retry_now();
        Some(peer)
    }

    pub(crate) fn peer(&self, node: NodeId) -> Option<&Arc<Peer>> {
        self.peers.get(&node)
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = &Arc<Peer>> {
        self.peers.values()
    }
}

impl Peer {
    /// Returns a connection to the node. Uses all connections in turn.
    pub(crate) fn link(&self) -> &Link {
        self.link_at().0
    }

    /// Returns whether any connection to the node is up.
    pub(crate) fn is_up(&self) -> bool {
        self.links.iter().filter_map(OnceLock::get).any(|links| links.links_up() > 0)
    }

    /// Returns a connection, and the index of its address.
    pub(crate) fn link_at(&self) -> (&Link, usize) {
        let at = self.addr_index.load(Ordering::Relaxed);
        let links = self.links[at].get_or_init(|| self.connector.open(self.node, self.addrs[at].clone()));
        (links.link(self.requests.fetch_add(1, Ordering::Relaxed)), at)
    }

    /// Marks the node as unreachable for a while. Returns `false` if it is marked already. If the node was never reached and has another
    /// address, that address is tried next.
    ///
    /// `at` is the index of the address that has failed, from [`Peer::link_at`]. If several calls fail there at the same time, only the
    /// first one switches to the next address.
    pub(crate) fn mark_unreachable(&self, at: usize, now: Instant) -> bool {
        if self.addr_index.load(Ordering::Relaxed) != at {
            return true;
        }
        let was_reached = self.links[at].get().is_some_and(NodeLinks::was_reached);
        let mut until = self.unreachable_until.lock();
        let is_new = until.is_none_or(|until| until <= now);
        if is_new {
            let failures = self.failures.fetch_add(1, Ordering::Relaxed);
            if failures < self.addrs.len() as u32 {
                *self.missed_at.lock() = Some(now);
            }
            let doublings = failures / self.addrs.len() as u32;
            let doublings = if was_reached { 0 } else { doublings.min(UNREACHABLE_DOUBLINGS_MAX) };
            *until = Some(now + UNREACHABLE_TIME * (1 << doublings));
            if !was_reached {
                self.addr_index.store((at + 1) % self.addrs.len(), Ordering::Relaxed);
                if at + 1 < self.addrs.len() {
                    *until = None; // the other address has not been tried yet
                }
            }
        }
        is_new
    }

    /// Records that another node has named it as a leader. So it runs, unless it may have just ended.
    pub(crate) fn note_named_as_leader(&self, now: Instant) {
        self.missed_at.lock().take_if(|missed_at| now >= *missed_at + NAMED_TIME_MAX);
    }

    /// Returns whether the node is marked as unreachable. Calls `now` only if a mark was ever set.
    fn is_unreachable(&self, now: impl Fn() -> Instant) -> bool {
        self.unreachable_until.lock().is_some_and(|until| now() < until)
    }
}
