//! Gets the problems of a cluster, and derives the progress of changes from its status.

use shkv_client::{Client, Error, Problem, StatusDone};
use shkv_proto::ids::NodeId;
use shkv_proto::map::{Map, NodeInfo, NodeState, ReplicaRole, ShardInfo};
use shkv_proto::tail::StatusTail;
use shkv_server::problems::{self, Evidence, is_unresponsive};
pub use shkv_server::problems::{name_of, outage};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the status of a member with its further parts, and why the cluster is not well.
pub async fn status_and_problems(client: &Client) -> Result<(StatusDone, StatusTail, Vec<Problem>), Error> {
    let (status, mut tail) = client.status_and_tail().await?;
    let problems = match tail.problems.take() {
        Some(reported) => reported.all,
        None => problems::find(&Evidence::new(&status, &BTreeMap::new(), &tail.notices)), // a node reports none
    };
    Ok((status, tail, problems))
}

/// Returns how many replicas of a drained node are being removed, or can be moved to another node.
pub fn leaving_replicas(status: &StatusDone, node: NodeId) -> usize {
    let Some(map) = &status.map else { return 0 };
    let can_take = |shard: &ShardInfo, other: &NodeInfo| {
        // A move between two other nodes occupies both. When it is complete, its source can take the replica.
        let is_free = shard.replica_on(other.id).is_none_or(|replica| replica.role != ReplicaRole::Voter);
        other.state == NodeState::Up && !is_unresponsive(status, other.id) && is_free
    };
    let leaves = |shard: &&ShardInfo| {
        let replica = shard.replica_on(node);
        replica.is_some_and(|replica| replica.role == ReplicaRole::Leaving || map.is_retired(shard))
            || (replica.is_some() && map.nodes.iter().any(|other| can_take(shard, other)))
    };
    map.shards.iter().filter(leaves).count()
}

/// Returns a shard that would have no responding majority without a node.
pub fn shard_that_needs(status: &StatusDone, node: NodeId) -> Option<&ShardInfo> {
    let map = status.map.as_ref()?;
    let needs_node = |shard: &&ShardInfo| {
        let others = shard.voters().filter(|voter| voter.node != node && !is_unresponsive(status, voter.node));
        shard.voters().any(|voter| voter.node == node) && 2 * others.count() <= shard.voters().count()
    };
    map.shards.iter().filter(|shard| !map.is_retired(shard)).find(needs_node)
}

/// Returns the number of shards that a node leads, as reported by the node.
pub fn led_shards(status: &StatusDone, node: NodeId) -> usize {
    let statuses = status.nodes.iter().filter(|(id, _)| *id == node).filter_map(|(_, statuses)| statuses.as_ref().ok());
    statuses.flat_map(|node| &node.replicas).filter(|replica| replica.leads).count()
}

/// Returns the summary to show if there are no problems; `None` without a map or shards.
pub fn healthy_summary(status: &StatusDone) -> Option<String> {
    let map = status.map.as_ref()?;
    let served = || map.shards.iter().filter(|shard| !map.is_retired(shard));
    let replica_counts: BTreeSet<usize> = served().map(|shard| shard.voters().count()).collect();
    let replica_counts = match (replica_counts.first()?, replica_counts.last()?) {
        (least, most) if least == most => format!("{most}"),
        (least, most) => format!("{least} to {most}"),
    };
    let (nodes, shards) = (map.nodes.len(), served().count());
    Some(format!("All is well: {nodes} nodes answer, and all {shards} shards have {replica_counts} complete copies."))
}

/// Describes replicas that are being moved. That is not a problem, but a script that has added or drained a node waits for it.
pub fn pending_moves(status: &StatusDone) -> Option<String> {
    let is_moving = |shard: &&ShardInfo| shard.replicas.iter().any(|replica| replica.role != ReplicaRole::Voter);
    let moving = status.map.as_ref()?.shards.iter().filter(is_moving).count();
    (moving > 0).then(|| format!("replicas of {moving} shards are being moved"))
}

/// Returns the nodes with this name or id.
pub fn nodes_named<'a>(status: &'a StatusDone, name: &'a str) -> impl Iterator<Item = &'a NodeInfo> {
    let nodes = status.map.iter().flat_map(|map: &Map| &map.nodes);
    nodes.filter(move |node| node.name == name || node.id.to_string() == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::message::NodeHealth;
    use shkv_server::problems::fixture::status;

    #[test]
    fn healthy_cluster_has_one_line_summary() {
        let summary = healthy_summary(&status(&[NodeHealth::Up; 3])).unwrap();
        assert_eq!(summary, "All is well: 3 nodes answer, and all 2 shards have 3 complete copies.");
    }

    #[test]
    fn drain_waits_for_a_move_between_other_nodes() {
        for role in [ReplicaRole::Learner, ReplicaRole::Leaving] {
            let mut status = status(&[NodeHealth::Up; 3]);
            let map = status.map.as_mut().unwrap();
            let drained = map.shards[1].replicas[0].node;
            map.nodes.iter_mut().find(|node| node.id == drained).unwrap().state = NodeState::Draining;
            assert_eq!(leaving_replicas(&status, drained), 0, "no node can take a replica");
            status.map.as_mut().unwrap().shards[1].replicas[2].role = role;
            assert_eq!(leaving_replicas(&status, drained), 1);
        }
    }

    #[test]
    fn wait_includes_moves() {
        let mut status = status(&[NodeHealth::Up; 3]);
        assert_eq!(pending_moves(&status), None);
        status.map.as_mut().unwrap().shards[1].replicas[2].role = ReplicaRole::Learner;
        assert_eq!(pending_moves(&status).unwrap(), "replicas of 1 shards are being moved");
    }
}
