//! Monitors the connections to other nodes, for the heartbeats of balancers.
//!
//! Raft exchanges no messages between two followers, although they need each other as soon as their leader stops. So each node
//! regularly sends its peers a frame without Raft messages, which every release accepts, and reports the peers that stay silent.
//! Some of these frames are large, and use the connection for entries: a link with a wrong MTU passes only small packets.

use crate::peers::Peers;
use crate::round_trips::RoundTrips;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use parking_lot::Mutex;
use shkv_proto::route::Routes;
use shkv_proto::{Map, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// Interval between two probes of a peer.
const PROBE_EVERY: Duration = Duration::from_millis(500);
/// Consecutive intervals without contact after which a peer is unreachable. Intervals are counted instead of time, because a pause of
/// this process says nothing about the peer.
const SILENT_INTERVALS_MAX: u32 = 3;
/// Intervals between two large probes of a peer.
const LARGE_PROBE_INTERVALS: u32 = 4;
/// In a cluster of up to this many nodes, each node monitors all others; in a larger one, the nodes with which it shares a shard.
const FULL_MESH_NODES_MAX: usize = 16;

/// The contacts of a node with its peers.
#[derive(Debug, Default)]
pub struct Contacts {
    pub round_trips: RoundTrips,
    /// For each node that has connected.
    received: Mutex<BTreeMap<NodeId, Received>>,
    monitored: Mutex<BTreeMap<NodeId, Contact>>,
}

/// What has arrived from a node in the current interval. Its connections set the flags.
#[derive(Clone, Debug, Default)]
pub struct Received {
    /// Any frame.
    pub frame: Arc<AtomicBool>,
    /// Bytes on a connection that has carried large packets.
    pub large: Arc<AtomicBool>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Contact {
    /// Whether messages have ever passed in both directions.
    has_worked: bool,
    /// Completed intervals since they last did.
    silent_intervals: u32,
    /// Completed intervals since large packets last arrived.
    small_intervals: u32,
    /// Intervals until the next large probe.
    large_probe_in: u32,
}

impl Contact {
    fn lacks_large_packets(&self) -> bool {
        self.small_intervals >= LARGE_PROBE_INTERVALS + SILENT_INTERVALS_MAX
    }
}

impl Contacts {
    /// Returns the flags that the connections from `node` set.
    pub fn received_from(&self, node: NodeId) -> Received {
        self.received.lock().entry(node).or_default().clone()
    }

    /// Returns the monitored peers, each with whether it is reachable. Omits new peers for which that is not known yet.
    pub fn report(&self, peers: &Peers) -> Vec<(NodeId, bool)> {
        let monitored = self.monitored.lock().clone();
        let report_of = |(node, contact): (NodeId, Contact)| {
            let is_connected = is_connected(peers, node);
            let received = self.received_from(node);
            match contact {
                _ if contact.lacks_large_packets() && !received.large.load(Ordering::Relaxed) => Some((node, false)),
                _ if is_connected && received.frame.load(Ordering::Relaxed) => Some((node, true)),
                Contact { silent_intervals: SILENT_INTERVALS_MAX.., .. } => Some((node, false)),
                Contact { has_worked: true, .. } => Some((node, is_connected)),
                Contact { has_worked: false, .. } => None,
            }
        };
        monitored.into_iter().filter_map(report_of).collect()
    }

    /// Probes the peers in the current `map` for ever.
    pub async fn probe_regularly(&self, peers: &Peers, map: impl Fn() -> Option<Arc<Routes>>) {
        let mut interval = tokio::time::interval(PROBE_EVERY);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut epoch = None;
        loop {
            interval.tick().await;
            if let Some(routes) = map().filter(|routes| Some(routes.map().epoch) != epoch) {
                epoch = Some(routes.map().epoch);
                self.monitor(&nodes_to_monitor(routes.map(), peers.me()));
            }
            self.end_interval(peers);
        }
    }

    fn monitor(&self, nodes: &BTreeSet<NodeId>) {
        let mut monitored = self.monitored.lock();
        *monitored = nodes.iter().map(|node| (*node, monitored.get(node).copied().unwrap_or_default())).collect();
    }

    fn end_interval(&self, peers: &Peers) {
        peers.clocks.end_interval();
        let pinged = self.round_trips.measure(&peers.opened(), &peers.clocks);
        let mut monitored = self.monitored.lock();
        for (node, contact) in monitored.iter_mut() {
            let received = self.received_from(*node);
            let has_received = received.frame.swap(false, Ordering::Relaxed);
            #[cfg(debug_assertions)]
            received.large.fetch_or(planted(Bug::OnlySmallProbes), Ordering::Relaxed);
            let passes_large = received.large.swap(false, Ordering::Relaxed);
            contact.small_intervals = if passes_large { 0 } else { contact.small_intervals.saturating_add(1) };
            let works = has_received && is_connected(peers, *node);
            contact.has_worked |= works;
            contact.silent_intervals = if works { 0 } else { contact.silent_intervals.saturating_add(1) };
            if !pinged.contains(node) {
                peers.probe(*node);
            }
            // A peer that has just returned waits for the first large probe, too.
            contact.large_probe_in = contact.large_probe_in.saturating_sub(1);
            let is_due = contact.large_probe_in == 0 || contact.small_intervals > LARGE_PROBE_INTERVALS;
            if is_due && peers.probe_with_large_frame(*node) {
                contact.large_probe_in = LARGE_PROBE_INTERVALS;
            }
        }
        // Drops nodes that are neither monitored nor connected.
        self.received.lock().retain(|node, flags| monitored.contains_key(node) || Arc::strong_count(&flags.frame) > 1);
    }
}

fn is_connected(peers: &Peers, node: NodeId) -> bool {
    peers.link(node).is_some_and(|link| link.is_up())
}

fn nodes_to_monitor(map: &Map, me: NodeId) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> = if map.nodes.len() <= FULL_MESH_NODES_MAX {
        map.nodes.iter().map(|node| node.id).collect()
    } else {
        let own_shards = map.shards.iter().filter(|shard| shard.replica_on(me).is_some());
        own_shards.flat_map(|shard| &shard.replicas).map(|replica| replica.node).collect()
    };
    nodes.remove(&me);
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::map::{NodeInfo, Part, ShardInfo};
    use shkv_proto::{ClusterId, KeyspaceId, ShardId};

    #[test]
    fn large_cluster_probes_only_within_shards() {
        let map_of = |count: usize| Map {
            nodes: (1..=count as u64).map(|n| NodeInfo::new(NodeId(n), "", "")).collect(),
            shards: vec![ShardInfo::new(ShardId(1), KeyspaceId(1), Part::all(), &[1, 2, 3].map(NodeId))],
            ..Map::empty(ClusterId(1))
        };
        assert_eq!(nodes_to_monitor(&map_of(FULL_MESH_NODES_MAX), NodeId(1)).len(), FULL_MESH_NODES_MAX - 1);
        assert_eq!(nodes_to_monitor(&map_of(FULL_MESH_NODES_MAX + 1), NodeId(1)), [2, 3].map(NodeId).into());
    }
}
