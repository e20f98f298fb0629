//! Starts stopped instances again, with their data, if a shard has no majority without them.
//!
//! The controller replaces a lost node, but that needs a majority of the system shard, and of each shard that is to move. Starting a
//! node on its own data needs no agreement, so every balancer that can start nodes does it, by its last map.

#![expect(clippy::disallowed_methods, reason = "waits")]

use crate::cluster::Cluster;
use crate::control::plan::instance_of;
use crate::provision::{InstanceSpec, ProvisionError};
use shkv_proto::message::NodeHealth;
use shkv_proto::{Map, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the shards are checked.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Pause after an attempt. A started node needs time to answer, and a failed start is unlikely to succeed at once.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Time limit for one attempt to start the instances.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(120);

/// Runs until the balancer stops.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    let check_repeatedly = async {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            let routes = cluster.routes();
            let needed = cluster.health(|health, now| {
                needed_nodes(routes.map(), |node| health.state_of(node, now) == NodeHealth::Down)
            });
            if needed.is_empty() {
                continue;
            }
            match tokio::time::timeout(ATTEMPT_TIME_MAX, start_stopped(&cluster, routes.map(), &needed)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "the provisioner cannot list its instances"),
                Err(_) => tracing::warn!("stopped nodes were not started within {ATTEMPT_TIME_MAX:?}"),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    };
    cluster.stop.run_until_cancelled(check_repeatedly).await;
}

/// Returns the nodes that are down and vote in a shard without a majority.
fn needed_nodes(map: &Map, is_down: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
    let mut needed = BTreeSet::new();
    for shard in &map.shards {
        let down: Vec<NodeId> = shard.voters().map(|replica| replica.node).filter(|node| is_down(*node)).collect();
        if down.len() * 2 >= shard.voters().count() {
            needed.extend(down);
        }
    }
    needed
}

async fn start_stopped(cluster: &Cluster, map: &Map, needed: &BTreeSet<NodeId>) -> Result<(), ProvisionError> {
    let provisioner = &cluster.setup.provisioner;
    // Only listed instances are started: for any other name the provisioner would create an empty one.
    let instances = provisioner.list(cluster.id).await?;
    for node in needed.iter().filter_map(|node| map.node(*node)) {
        let Some(stopped) = instances.iter().find(|it| it.instance == instance_of(node) && !it.running) else {
            continue;
        };
        let spec = InstanceSpec {
            cluster: cluster.id,
            instance: stopped.instance.clone(),
            name: node.name.clone(),
            join: vec![cluster.setup.addr.clone()],
        };
        match provisioner.start(&spec).await {
            Ok(()) => {
                tracing::info!(name = node.name, "started a stopped node again: shards have no majority without it");
            }
            Err(error) => {
                tracing::warn!(name = node.name, %error, "a node that shards need for a majority does not start");
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::fixture;

    #[test]
    fn nodes_are_needed_only_without_a_majority() {
        let map = fixture::status(&[NodeHealth::Up; 3]).map.unwrap();
        let ids: Vec<NodeId> = map.nodes.iter().map(|node| node.id).collect();
        assert_eq!(needed_nodes(&map, |node| node == ids[0]), BTreeSet::new(), "the controller replaces it");
        assert_eq!(needed_nodes(&map, |node| node != ids[0]), BTreeSet::from([ids[1], ids[2]]));
    }
}
