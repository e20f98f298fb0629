//! Decides whether requests that are sent to this balancer can succeed, and whether a member that was just started has caught up. Pure.

use crate::control::placement;
use crate::health::Health;
use crate::problems::name_of;
use shkv_net::local::ClusterReadiness;
use shkv_net::platform;
use shkv_proto::map::{NodeState, ReplicaRole, ShardInfo};
use shkv_proto::{Map, NodeId, ShardId};
use std::collections::BTreeSet;
use tokio::time::Instant;

/// Returns why clients should prefer another balancer. A few shards without a majority are no such reason: they affect all balancers
/// equally, and taking all out of service would stop the other shards too.
pub(crate) fn why_cut_off(map: &Map, health: &Health, cluster: &ClusterReadiness, now: Instant) -> Option<String> {
    if platform::has_fault(platform::FAULT_READY_WHILE_CUT_OFF) {
        return None;
    }
    if let Some((shard, node)) = health.unreached_leaders(map, now).first() {
        return Some(format!("this balancer cannot reach {}, which leads shard {shard}", name_of(Some(map), *node)));
    }
    let without_majority: BTreeSet<&u32> = cluster.shards_without_majority.iter().collect();
    let unavailable = cluster.shards_without_leader.iter().filter(|shard| without_majority.contains(shard)).count();
    let all = map.shards.iter().filter(|shard| !map.is_retired(shard)).count();
    (unavailable * 2 > all).then(|| format!("this balancer reaches no majority of {unavailable} of {all} shards"))
}

/// Returns the number of shards whose copy on `node` could not replace another one yet. For a node without any copy, counts the shards
/// that lack a copy and may be about to get it on this node.
pub(crate) fn incomplete_copies(map: &Map, health: &Health, node: NodeId, now: Instant) -> usize {
    let shards = || map.shards.iter().filter(|shard| !map.is_retired(shard));
    if map.node(node).is_none_or(|info| info.state == NodeState::Joining) || !health.is_live(node, now) {
        return shards().count();
    }
    if shards().all(|shard| shard.replica_on(node).is_none()) {
        let nodes = map.nodes.iter().filter(|node| node.stays()).count();
        let wanted = |shard: &ShardInfo| placement::copies_wanted(map, shard, shard.keyspace).min(nodes);
        return shards().filter(|shard| shard.voters().count() < wanted(shard)).count();
    }
    let lagging = health.lagging_copies(map, now).into_iter().filter(|copy| copy.replica.node == node);
    let lagging: BTreeSet<ShardId> = lagging.map(|copy| copy.shard).collect();
    let links = health.link_faults(now);
    let is_cut = |other: NodeId| {
        let pair = (node.min(other), node.max(other));
        links.broken.contains(&pair) || links.connecting.contains(&pair)
    };
    let is_complete = |shard: &&ShardInfo| match shard.replica_on(node).map(|replica| replica.role) {
        Some(ReplicaRole::Voter) => {
            health.leader(shard.id, now).is_some()
                && !lagging.contains(&shard.id)
                && !shard.voters().any(|other| is_cut(other.node))
        }
        Some(ReplicaRole::Learner) => false,
        Some(ReplicaRole::Leaving) | None => true,
    };
    shards().filter(|shard| !is_complete(shard)).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::start;
    use crate::problems::fixture;
    use shkv_proto::map::NodeInfo;
    use shkv_proto::message::NodeHealth::Up;
    use shkv_proto::message::{NodeStatus, StatusDone};

    fn health_of<'a>(nodes: impl Iterator<Item = &'a (NodeId, Result<NodeStatus, String>)>, now: Instant) -> Health {
        let mut health = Health::new(now);
        nodes.for_each(|(node, status)| drop(health.record_status(*node, status.clone().unwrap(), now)));
        health
    }

    #[test]
    fn restarted_node_waits_until_its_copies_caught_up() {
        let (mut status, now) = (fixture::status(&[Up; 3]), start());
        let count = |status: &StatusDone, first| {
            let health = health_of(status.nodes[first..].iter(), now);
            incomplete_copies(status.map.as_ref().unwrap(), &health, status.nodes[2].0, now)
        };
        assert_eq!(count(&status, 0), 0);
        assert_eq!(count(&status, 1), 2, "no leader has reported progress");
        status.nodes[0].1.as_mut().unwrap().replicas[0].group.as_mut().unwrap().matched[2].1 -= 1;
        assert_eq!(count(&status, 0), 1, "one entry may be many megabytes");
    }

    #[test]
    fn new_node_waits_for_missing_copies() {
        let (status, now) = (fixture::status(&[Up; 2]), start());
        let (mut map, mut health) = (status.map.unwrap(), health_of(status.nodes.iter(), now));
        let new = NodeId(u64::MAX);
        health.record_status(new, crate::health::tests::status(new.0, &[]), now);
        assert_eq!(incomplete_copies(&map, &health, new, now), 2, "the node has not joined");
        map.nodes.push(NodeInfo::new(new, "Server9", ""));
        assert_eq!(incomplete_copies(&map, &health, new, now), 2, "each shard gets a third copy");
        map.keyspaces[0].replicas = 2;
        assert_eq!(incomplete_copies(&map, &health, new, now), 0, "the shards have all their copies");
    }

    #[test]
    fn balancer_that_reaches_too_little_is_cut_off() {
        let (mut status, now) = (fixture::status(&[Up; 3]), start());
        let reason = |status: &StatusDone, reached: std::ops::Range<usize>| {
            let (map, health) = (status.map.as_ref().unwrap(), health_of(status.nodes[reached].iter(), now));
            why_cut_off(map, &health, &health.readiness(map, now), now)
        };
        assert_eq!(reason(&status, 0..2), None, "it reaches the leader");
        assert_eq!(reason(&status, 1..3).unwrap(), "this balancer cannot reach Server1, which leads shard 1");
        let replicas = status.nodes.iter_mut().flat_map(|(_, node)| &mut node.as_mut().unwrap().replicas);
        replicas.for_each(|replica| replica.leader = None);
        assert_eq!(reason(&status, 1..3), None, "an election follows");
        assert_eq!(reason(&status, 2..3).unwrap(), "this balancer reaches no majority of 2 of 2 shards");
    }
}
