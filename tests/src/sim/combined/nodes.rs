//! Drains, removes and adds nodes, and counts the changes that the map shows.

use super::{Outcome, Shared};
use crate::sim::workload::connect;
use rand::RngExt;
use shkv_client::{Admin, Client};
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::map::{DEFAULT_KEYSPACE, NodeState, ReplicaRole};
use shkv_proto::{Map, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Interval at which drains are ended after the phase.
const END_DRAINS_EVERY: Duration = Duration::from_millis(500);

/// Sends random commands without waiting for their effects, until the phase ends.
pub(super) async fn change(shared: Arc<Shared>) {
    let client = connect(&shared.addrs).await;
    while shared.pause(300..2_500).await {
        let Ok(map) = client.newest_map().await else { continue };
        let node = &map.nodes[platform::rng().random_range(0..map.nodes.len())];
        let command = match platform::rng().random_range(0..8) {
            0..4 => Admin::Drain { node: node.name.clone(), drain: node.state != NodeState::Draining },
            4..7 => Admin::RemoveNodes { count: 1, names: vec![node.name.clone()] },
            _ => Admin::AddNodes { count: 1, names: vec![] },
        };
        let _ = client.admin(&command).await; // refused if too few nodes would remain, and if no balancer can start nodes
    }
    tokio::spawn(boxed(end_drains(client)));
}

/// Ends all drains, because a shard that is created during drains may lack copies until they end. Never returns: a command whose
/// response was lost may take effect later.
async fn end_drains(client: Client) {
    loop {
        let nodes = client.newest_map().await.map(|map| map.nodes).unwrap_or_default();
        for node in nodes.into_iter().filter(|node| node.state == NodeState::Draining) {
            let _ = client.admin(&Admin::Drain { node: node.name, drain: false }).await; // the next map shows the result
        }
        tokio::time::sleep(END_DRAINS_EVERY).await;
    }
}

/// Compares each map with the previous one, until the phase ends.
pub(super) async fn observe(shared: Arc<Shared>) {
    let client = connect(&shared.addrs).await;
    let mut previous: Option<Map> = None;
    let mut ever_voted: Option<BTreeSet<NodeId>> = None;
    while shared.pause(100..200).await {
        let Ok(map) = client.newest_map().await else { continue };
        let Ok(reshards) = client.reshards().await else { continue };
        let mut replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
        let voters = replicas.clone().filter(|replica| replica.role == ReplicaRole::Voter).map(|replica| replica.node);
        let known = ever_voted.get_or_insert_with(|| voters.clone().collect());
        voters.filter(|node| known.insert(*node)).for_each(|_| shared.count(Outcome::Added));
        shared.is_moving.store(replicas.any(|replica| replica.role != ReplicaRole::Voter), Ordering::Relaxed);
        shared.is_resharding.store(!reshards.is_empty(), Ordering::Relaxed);
        if let Some(previous) = &previous {
            count_changes(&shared, previous, &map);
        }
        previous = Some(map);
    }
}

fn count_changes(shared: &Shared, before: &Map, after: &Map) {
    let has_replicas = |map: &Map, node| map.shards.iter().any(|shard| shard.replica_on(node).is_some());
    for node in &before.nodes {
        match after.node(node.id).map(|node| node.state) {
            None if node.state == NodeState::Leaving => shared.count(Outcome::Removed),
            Some(NodeState::Draining) if has_replicas(before, node.id) && !has_replicas(after, node.id) => {
                shared.count(Outcome::Drained);
            }
            None | Some(_) => {}
        }
    }
    for keyspace in before.keyspaces.iter().filter(|old| after.keyspaces.iter().any(|new| new.id == old.id)) {
        let shards = |map: &Map| map.shards_of(keyspace.id).map(|shard| shard.id).collect::<Vec<_>>();
        if shards(before) != shards(after) {
            shared.count_operation(Outcome::Resharded);
            if keyspace.name == DEFAULT_KEYSPACE {
                shared.count(Outcome::DefaultResharded);
            }
        }
    }
}
