//! Drops a keyspace, and records how high its versions were, so that the next keyspace of that name starts above them.

#![expect(clippy::disallowed_methods, reason = "reads the clock and starts tasks")]

use super::{admin, observe, retiring, update_state};
use crate::cluster::Cluster;
use crate::forward::{self, Request, ShardSelector};
use crate::system_rows::SystemState;
use crate::versions;
use shkv_proto::message::{Advance, Consistency, Failure, WriteDone};
use shkv_proto::{Frame, Header, Kind, ShardId, codec};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Time for which a drop waits for the revisions of the shards. A keyspace whose shards are lost must be droppable, too.
const QUERY_TIME_MAX: Duration = Duration::from_millis(500);
/// Retry delay in milliseconds for dropping a keyspace that is being swapped.
const SWAP_RETRY_MS: u32 = 50;

/// Removes a keyspace with all its rows.
///
/// # Errors
/// A refusal, [`Failure::Busy`] during a swap of the keyspace, or a failure to write the change.
pub(super) async fn run(cluster: &Arc<Cluster>, name: &str) -> Result<Vec<String>, Failure> {
    let queried = update_state(cluster, |state| Ok(state.clone())).await?;
    let current = query_revisions(cluster, &queried, name).await;
    let drop_keyspace = |state: &mut SystemState| {
        let keyspace = state.map.keyspace(name).map(|info| info.id);
        let Some(keyspace) = keyspace.filter(|_| state.level.level >= versions::LEVEL) else {
            return admin::drop_keyspace(state, name);
        };
        // A swap raises the revisions far, so the ones that were read before it has ended say nothing.
        let swap = state.swaps.get(&keyspace);
        if swap.is_some_and(|swap| swap.is_pending) || swap != queried.swaps.get(&keyspace) {
            let text = format!("keyspace {name:?} is being swapped");
            return Err(Failure::Busy { retry_after_ms: SWAP_RETRY_MS, text });
        }
        let shards: Vec<ShardId> = state.map.shards_of(keyspace).map(|info| info.id).collect();
        let highest = current.values().copied().max().unwrap_or(0);
        let bound = match shards.iter().all(|shard| current.contains_key(shard)) {
            true => versions::above(highest),
            false => versions::far_above(highest.max(last_known_revision(cluster, state, &shards))),
        };
        let names = admin::drop_keyspace(state, name)?;
        state.first_revisions.record_drop(name, bound);
        Ok(names)
    };
    retiring::update_and_wait(cluster, drop_keyspace).await
}

/// Returns the current revisions of those shards of a keyspace that respond in time. Heartbeats are not recent enough: a restore
/// raises the revisions far at once.
async fn query_revisions(cluster: &Arc<Cluster>, state: &SystemState, name: &str) -> BTreeMap<ShardId, u64> {
    let keyspace = state.map.keyspace(name).filter(|_| state.level.level >= versions::LEVEL);
    let Some(keyspace) = keyspace.map(|info| info.id) else { return BTreeMap::new() };
    // An advance to 0 changes nothing. Unlike a read, it is also served during a restore.
    let Ok(head) = codec::encode(&Advance { keyspace, revision: 0 }) else { return BTreeMap::new() };
    let frame = Frame::new(Header::new(Kind::Advance), head, vec![]);
    let now = Instant::now();
    let mut requests = JoinSet::new();
    for shard in state.map.shards_of(keyspace).map(|info| info.id) {
        let selector = ShardSelector::Shard(shard, Consistency::Linearizable);
        let request = Request::new(frame.clone(), now, now + QUERY_TIME_MAX, 0);
        let request = Request { selector, is_internal: true, ..request };
        let cluster = cluster.clone();
        requests.spawn(async move {
            let response = forward::forward(&cluster, &cluster.routes(), request).await.ok()?;
            let done: WriteDone = codec::decode(&response.head).ok()?;
            Some((shard, done.revision))
        });
    }
    requests.join_all().await.into_iter().flatten().collect()
}

/// Returns the highest revision that these shards have started with, or that the nodes have reported for them in their last heartbeats.
fn last_known_revision(cluster: &Cluster, state: &SystemState, shards: &[ShardId]) -> u64 {
    let observed = observe(cluster, state);
    let statuses = observed.nodes.values().filter_map(|report| report.status.as_ref());
    let replicas = statuses.flat_map(|status| &status.replicas).filter(|replica| shards.contains(&replica.shard));
    let first = shards.iter().map(|shard| state.first_revisions.of_shard(*shard));
    replicas.map(|replica| replica.revision).chain(first).max().unwrap_or(0)
}
