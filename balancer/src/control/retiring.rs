//! Changes of the map that discard shards with their rows: a drop, and a replacement by empty shards.
//!
//! A node serves such a shard until it has the new map, and other balancers send it requests until they have it, too. So the change
//! is acknowledged only after the nodes have it. Otherwise a later write could be acknowledged by a shard that is then deleted.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits")]

use super::update_state;
use crate::cluster::Cluster;
use crate::heartbeat::HEARTBEAT_EVERY;
use crate::system_rows::SystemState;
use shkv_net::platform;
use shkv_proto::map::ShardInfo;
use shkv_proto::message::Failure;
use shkv_proto::{Epoch, Map, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time after which a silent node is no longer waited for. By then, the heartbeats of the other nodes have made the other balancers
/// read the new map.
const WAIT_TIME_MAX: Duration = HEARTBEAT_EVERY.saturating_mul(2);

/// Like [`update_state`], but then waits until the shards that `change` has retired no longer serve.
pub(crate) async fn update_and_wait<T>(
    cluster: &Arc<Cluster>,
    mut change: impl FnMut(&mut SystemState) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let change_and_compare = |state: &mut SystemState| {
        let before = state.map.clone();
        let result = change(state)?;
        Ok((result, before.epoch, nodes_of_retired_shards(&before, &state.map)))
    };
    let (result, epoch_before, nodes) = update_state(cluster, change_and_compare).await?;
    if !platform::has_fault(platform::FAULT_DROP_NOT_AWAITED) {
        wait_for_newer_maps(cluster, &nodes, epoch_before).await;
    }
    Ok(result)
}

/// Returns the nodes with a replica of a shard that has lost its keyspace.
fn nodes_of_retired_shards(before: &Map, after: &Map) -> BTreeSet<NodeId> {
    let is_retired = |shard: &&ShardInfo| after.shard(shard.id).is_none_or(|now| now.keyspace != shard.keyspace);
    before.shards.iter().filter(is_retired).flat_map(|shard| &shard.replicas).map(|replica| replica.node).collect()
}

/// Waits until all `nodes` have reported a map that is newer than `epoch`, for at most [`WAIT_TIME_MAX`].
async fn wait_for_newer_maps(cluster: &Cluster, nodes: &BTreeSet<NodeId>, epoch: Epoch) {
    let until = Instant::now() + WAIT_TIME_MAX;
    let mut changes = cluster.subscribe();
    let has_newer_map =
        |node: &NodeId| cluster.health(|health, _| health.status(*node).is_some_and(|it| it.epoch > epoch));
    while !nodes.iter().all(has_newer_map) {
        if tokio::time::timeout_at(until, changes.changed()).await.is_err() {
            return;
        }
    }
}
