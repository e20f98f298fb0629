//! Changes of the cluster that several routes make, and the waits until they are complete.

#![expect(clippy::disallowed_methods, reason = "waits for nodes, shards and replicas")]

use crate::serve::extract::DEADLINE;
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_proto::map::{NodeInfo, NodeState, ReplicaRole, ShardInfo};
use shkv_proto::message::{Admin, AdminOptions, Failure, NewShard, NodeHealth, RefusalCode};
use shkv_proto::repartition::Repartition;
use shkv_proto::{KeyspaceId, Map, NodeId};
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which the progress is polled.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// Interval at which [`wait_for_names`] checks the node names.
const NAMES_CHECK_EVERY: Duration = Duration::from_millis(200);

/// Returns the health of a node.
pub(crate) fn health(store: &Store, node: NodeId) -> NodeHealth {
    store.balancer().node_health(node).0
}

/// Waits until none of these names belongs to a node that is being removed, or until `until`.
pub(crate) async fn wait_for_names(store: &Store, names: &[String], until: Instant) {
    while store.balancer().status().leaving_names.iter().any(|name| names.contains(name)) && Instant::now() < until {
        store.balancer().request_refresh();
        tokio::time::sleep(NAMES_CHECK_EVERY).await;
    }
}

/// The end of a refusal that `yes` overrides.
pub(crate) const CONFIRM: &str = r#"to confirm that, add "yes":true to the body"#;

/// Starts to reshard a keyspace and returns without waiting for the new shards.
///
/// # Errors
/// A refusal if the partitioning is invalid or the keyspace is being resharded already, or if it has a history or a
/// snapshot and their end is not confirmed; other [`Failure`]s.
pub(crate) async fn start_reshard(
    store: &Store,
    name: &str,
    repartition: &Repartition,
    is_confirmed: bool,
    options: &RequestOptions,
) -> Result<(), Failure> {
    store.catch_up(options).await?;
    let id = store.keyspace(name, options).await?;
    let separator = store.balancer().status().separators.remove(&id);
    let parts = match (repartition, separator) {
        (Repartition::Shards(count), Some(separator)) if *count != 1 => {
            let scanned = Box::pin(store.balanced_parts(id, separator, *count, || options.clone())).await;
            scanned.map_err(|failure| match failure {
                Failure::Refusal { .. } => failure,
                _ => {
                    let text =
                        format!("cannot scan all keys of {name}: {failure}; the header {DEADLINE} allows more time");
                    Failure::Busy { retry_after_ms: 1_000, text }
                }
            })?
        }
        _ => {
            let parts = repartition.parts(store.routes().map(), id);
            parts.map_err(|text| Failure::refusal(RefusalCode::Malformed, text))?
        }
    };
    if !is_confirmed && store.routes().map().lacks_any(id, &parts) {
        store.past(id, options).await?.check_reshard(name, CONFIRM)?;
    }
    let shards = parts.into_iter().map(|part| NewShard { part, pinned: vec![] }).collect();
    store
        .admin_until(Admin::Reshard { keyspace: name.to_owned(), shards }, AdminOptions::default(), options.deadline)
        .await
        .map(drop)
}

/// Reshards a keyspace and waits until the new shards serve. If another reshard of the keyspace is in progress, first waits until that
/// one ends.
///
/// # Errors
/// As [`start_reshard`]; [`Failure::Busy`] if the reshard was aborted or is not complete by the deadline.
pub(crate) async fn reshard(
    store: &Store,
    name: &str,
    shards: Vec<NewShard>,
    options: &RequestOptions,
) -> Result<(), Failure> {
    let id = store.keyspace(name, options).await?;
    let expected = shards.clone();
    store.catch_up(options).await?;
    while store.balancer().status().reshards.contains_key(&id) && Instant::now() < options.deadline {
        wait_for_progress(store).await;
        store.catch_up(options).await?;
    }
    if store.routes().map().lacks_any(id, shards.iter().map(|new| &new.part)) {
        store.past(id, options).await?.check_reshard(name, "turn its history off, and release its snapshots first")?;
    }
    store
        .admin_until(Admin::Reshard { keyspace: name.to_owned(), shards }, AdminOptions::default(), options.deadline)
        .await?;
    loop {
        store.catch_up(options).await?;
        let problem = match store.balancer().status().reshards.remove(&id) {
            None => {
                let routes = store.routes();
                let is_there = |new: &NewShard| routes.map().shards_of(id).any(|info| info.part == new.part);
                if expected.iter().all(is_there) {
                    return Ok(());
                }
                let text = format!("keyspace {name} keeps its shards: the reshard made no progress");
                return Err(Failure::Busy { retry_after_ms: 1_000, text });
            }
            Some(status) => status.trouble,
        };
        if Instant::now() >= options.deadline {
            let reason = problem.map_or_else(String::new, |problem| format!(": {problem}"));
            let text = format!("the rows of keyspace {name} are still being copied to other shards{reason}");
            return Err(Failure::Busy { retry_after_ms: 1_000, text });
        }
        wait_for_progress(store).await;
    }
}

/// Requests an update of the reshard progress, and waits for [`POLL_EVERY`]. The progress is not part of the map, so
/// [`Store::catch_up`] does not update it.
async fn wait_for_progress(store: &Store) {
    store.balancer().request_refresh();
    tokio::time::sleep(POLL_EVERY).await;
}

/// Waits until the shards of a keyspace have voting replicas on all live nodes that they are pinned to. Returns `false` on timeout.
pub(crate) async fn wait_until_replicated(store: &Store, keyspace: KeyspaceId, until: Instant) -> bool {
    let is_replicated = |map: &Map, shard: &ShardInfo| {
        shard.pinned.iter().all(|name| {
            let is_meant =
                |node: &&NodeInfo| node.name == *name && matches!(node.state, NodeState::Up | NodeState::Joining);
            let node = map.nodes.iter().find(is_meant);
            node.is_none_or(|node| {
                let replica = shard.replica_on(node.id);
                replica.is_some_and(|replica| replica.role == ReplicaRole::Voter)
                    || health(store, node.id) == NodeHealth::Down
            })
        })
    };
    loop {
        let routes = store.routes();
        if routes.map().shards_of(keyspace).all(|shard| is_replicated(routes.map(), shard)) {
            return true;
        }
        if Instant::now() >= until {
            return false;
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}
