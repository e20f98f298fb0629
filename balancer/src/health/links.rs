//! Finds broken links: between two nodes that both run, and between this balancer and a node that its peers reach. Pure: the time is
//! an argument.

use super::Health;
use shkv_net::platform;
use shkv_proto::NodeId;
use shkv_proto::message::NodeHealth;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// How long a link must fail before it counts as broken. Until then one of its nodes may just have stopped or started, which its
/// peers notice at different times.
const BROKEN_AFTER: Duration = Duration::from_millis(2_500);

/// Two nodes, the lower id first.
pub(crate) type NodePair = (NodeId, NodeId);

/// The links that fail, each with the time since which it does.
#[derive(Debug, Default)]
pub(super) struct FailingLinks {
    between_nodes: BTreeMap<NodePair, Instant>,
    from_balancer: BTreeMap<NodeId, Instant>,
}

/// The links that do not work.
#[derive(Clone, Debug, Default)]
pub(crate) struct LinkFaults {
    /// Pairs of running nodes that cannot exchange messages.
    pub(crate) broken: BTreeSet<NodePair>,
    /// Pairs of nodes that are up and have been disconnected for a short time, as after a restart.
    pub(crate) connecting: BTreeSet<NodePair>,
    /// Nodes that do not answer this balancer, although other nodes reach them.
    pub(crate) unreached: BTreeSet<NodeId>,
}

impl Health {
    /// Updates since when each link fails. Must be called with every round of heartbeats.
    pub(super) fn update_links(&mut self, now: Instant) {
        let reached: BTreeSet<NodeId> =
            self.contacts(now).filter(|(_, _, works)| *works).map(|(_, to, _)| to).collect();
        let is_running = |node| reached.contains(&node) || self.state_of(node, now) == NodeHealth::Up;
        let failing = self.contacts(now).filter(|(_, to, works)| !works && is_running(*to));
        let between_nodes = failing.map(|(from, to, _)| pair(from, to));
        let from_balancer = reached.iter().copied().filter(|node| !self.is_live(*node, now));
        self.failing_links = FailingLinks {
            between_nodes: with_start(between_nodes, &self.failing_links.between_nodes, now),
            from_balancer: with_start(from_balancer, &self.failing_links.from_balancer, now),
        };
    }

    /// Returns the links that do not work.
    pub(crate) fn link_faults(&self, now: Instant) -> LinkFaults {
        if platform::has_fault(platform::FAULT_LINKS_IGNORED) {
            return LinkFaults::default();
        }
        let broken = lasting(&self.failing_links.between_nodes, now);
        // Uses the latest reports instead of the last round: a node that has just returned is up before the next round.
        let failing = self.contacts(now).filter(|(_, to, works)| !works && self.state_of(*to, now) == NodeHealth::Up);
        let connecting = failing.map(|(from, to, _)| pair(from, to)).filter(|pair| !broken.contains(pair)).collect();
        LinkFaults { broken, connecting, unreached: lasting(&self.failing_links.from_balancer, now) }
    }

    /// Iterates over what live nodes report about their peers: the reporting node, the peer, and whether the link works.
    fn contacts(&self, now: Instant) -> impl Iterator<Item = (NodeId, NodeId, bool)> {
        let live = self.details.iter().filter(move |(node, _)| self.is_live(**node, now));
        live.flat_map(|(node, details)| details.peers.iter().map(|(peer, works)| (*node, *peer, *works)))
    }
}

fn pair(one: NodeId, other: NodeId) -> NodePair {
    (one.min(other), one.max(other))
}

/// Returns each of `links` with the time since which it fails: its time in `earlier`, or `now`.
fn with_start<T: Ord>(
    links: impl Iterator<Item = T>,
    earlier: &BTreeMap<T, Instant>,
    now: Instant,
) -> BTreeMap<T, Instant> {
    let with_time = |link| {
        let since = earlier.get(&link).copied().unwrap_or(now);
        (link, since)
    };
    links.map(with_time).collect()
}

fn lasting<T: Ord + Copy>(links: &BTreeMap<T, Instant>, now: Instant) -> BTreeSet<T> {
    links.iter().filter(|(_, since)| now - **since >= BROKEN_AFTER).map(|(link, _)| *link).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::{start, status};
    use shkv_proto::message::{NodeDetails, NodeOptions};

    /// Returns the faults after `rounds` heartbeats in which the nodes `answering` report that the links `failing` do not work.
    fn faults_after(rounds: u32, answering: &[u64], failing: &[(u64, u64)]) -> LinkFaults {
        let mut now = start();
        let mut health = Health::new(now);
        for _ in 0..rounds {
            now += Duration::from_millis(500);
            for &node in answering {
                let works = |peer| !failing.contains(&(node.min(peer), node.max(peer)));
                let peers = (1..=3).filter(|peer| *peer != node).map(|peer| (NodeId(peer), works(peer))).collect();
                let options =
                    NodeOptions { addr_outside: None, domain: String::new(), capacity: 1, instance: String::new() };
                health.record_details(NodeId(node), Some(NodeDetails { run: node, options, peers }));
                health.record_status(NodeId(node), status(node, &[]), now);
            }
            health.begin_round(now);
        }
        health.link_faults(now)
    }

    #[test]
    fn link_between_running_nodes_counts_as_broken_later() {
        let link = BTreeSet::from([(NodeId(2), NodeId(3))]);
        let early = faults_after(2, &[1, 2, 3], &[(2, 3)]);
        assert_eq!((early.connecting, early.broken.len()), (link.clone(), 0));
        let late = faults_after(7, &[1, 2, 3], &[(2, 3)]);
        assert_eq!((late.broken, late.connecting.len(), late.unreached.len()), (link, 0, 0));
    }

    #[test]
    fn stopped_node_is_no_broken_link() {
        let faults = faults_after(7, &[1, 2], &[(1, 3), (2, 3)]);
        assert!(faults.broken.is_empty() && faults.connecting.is_empty() && faults.unreached.is_empty(), "{faults:?}");
    }

    #[test]
    fn balancer_at_a_broken_link_knows_that_the_node_runs() {
        let faults = faults_after(7, &[1, 2], &[(2, 3)]);
        assert_eq!((faults.broken.len(), faults.unreached), (1, BTreeSet::from([NodeId(3)])));
    }
}
