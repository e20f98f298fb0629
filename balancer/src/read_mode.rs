//! The cluster's read mode: stores it in the system shard, and passes it to the nodes.
//!
//! A node uses no leases until it has received the mode. Every balancer passes it on, so that this does not depend on
//! the controller.

#![expect(clippy::disallowed_methods, reason = "reads the clock, waits and starts tasks")]

use crate::cluster::Cluster;
use crate::health::Health;
use crate::system::{self, SystemError};
use serde::{Deserialize, Serialize};
use shkv_net::distance::PeerTime;
use shkv_net::task::boxed;
use shkv_proto::message::{
    BatchOp, Condition, Failure, ReadMode, ReadModeDone, ReadModeRequest, RefusalCode, UseReadMode, UseReadModeDone,
};
use shkv_proto::{Frame, Header, Kind, NodeId, codec};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Key of the mode's row in the system shard.
const KEY: &[u8] = b"reads";
/// Pause between two checks of the nodes' modes. A restarted node uses no leases for about this long.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Pause after all nodes have confirmed the mode, unless one starts or stops. A change does not wait for it: the
/// balancer that stores a mode passes it on.
const CONFIRMED_FOR: Duration = Duration::from_secs(10);
/// Timeout of a request to a node.
const NODE_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(1), 4);
/// Time after which a client should retry if the system shard cannot be read, in milliseconds.
const RETRY_MS: u32 = 100;

/// The row's value, as JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredMode {
    mode: ReadMode,
}

/// Passes the mode to nodes that have started, or have missed a change, until the balancer stops.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    let distribute_repeatedly = async {
        // The processes that were live when all nodes last confirmed the mode, and that time.
        let mut confirmed: Option<(_, Instant)> = None;
        loop {
            let processes = cluster.health(Health::live_processes);
            confirmed.take_if(|(known, at)| *known != processes || at.elapsed() >= CONFIRMED_FOR);
            if confirmed.is_none() && cluster.has_map() {
                match distribute(&cluster).await {
                    Ok(done) => confirmed = done.pending.is_empty().then(|| (processes, Instant::now())),
                    Err(error) => tracing::debug!(%error, "cannot read the read mode"),
                }
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    };
    cluster.stop.run_until_cancelled(distribute_repeatedly).await;
}

/// Sets the mode if that is requested, and returns it with the nodes that have not confirmed it.
///
/// # Errors
/// [`Failure::Unknown`] if the mode may have been set.
pub(crate) async fn handle_request(cluster: &Arc<Cluster>, request: ReadModeRequest) -> Result<ReadModeDone, Failure> {
    let Some(mode) = request.set else {
        return distribute(cluster).await.map_err(|error| busy(&error));
    };
    store(cluster, mode).await?;
    distribute(cluster)
        .await
        .map_err(|error| Failure::unknown(format!("the mode is stored, but not confirmed: {error}")))
}

fn busy(error: &SystemError) -> Failure {
    Failure::Busy { retry_after_ms: RETRY_MS, text: error.to_string() }
}

async fn store(cluster: &Arc<Cluster>, mode: ReadMode) -> Result<(), Failure> {
    let value = serde_json::to_vec(&StoredMode { mode }).expect("the row has only JSON types");
    let ops = vec![BatchOp::Put { key: KEY, value_bytes: value.len() as u32, condition: Condition::Always }];
    match system::conditional(cluster, ops, value).await {
        Ok(_) => Ok(()),
        Err(SystemError::Failure(failure)) => Err(failure),
        Err(error) => Err(Failure::unknown(error.to_string())),
    }
}

/// Reads the mode, and passes it to the nodes of the map that have an older one or none.
async fn distribute(cluster: &Arc<Cluster>) -> Result<ReadModeDone, SystemError> {
    // The processes are identified before the row is read, so that none receives a mode from before its start.
    let queries = cluster.routes().map().nodes.iter().map(|node| (node.id, UseReadMode::default())).collect();
    let mut responses = call_nodes(cluster, queries).await;

    let row = system::get(cluster, KEY).await?;
    let version = row.as_ref().map_or(0, |row| row.version);
    let stored = row.map(|row| serde_json::from_slice::<StoredMode>(&row.value)).transpose();
    let invalid = |error| Failure::refusal(RefusalCode::Malformed, format!("the read mode is invalid: {error}"));
    let mode = stored.map_err(invalid)?.unwrap_or_default().mode;

    let outdated = responses.iter().filter(|(_, response)| response.version < Some(version));
    let updates = outdated.map(|(node, response)| (*node, UseReadMode { process: response.process, version, mode }));
    let updated = call_nodes(cluster, updates.collect()).await;
    responses.extend(updated);

    let has_confirmed = |node: NodeId| responses.get(&node).is_some_and(|response| response.version == Some(version));
    let routes = cluster.routes();
    let pending = routes.map().nodes.iter().filter(|node| !has_confirmed(node.id));
    Ok(ReadModeDone { mode, pending: pending.map(|node| node.name.clone()).collect() })
}

/// Sends a request to each node concurrently. Returns the responses that arrive in time.
async fn call_nodes(cluster: &Cluster, requests: Vec<(NodeId, UseReadMode)>) -> BTreeMap<NodeId, UseReadModeDone> {
    let deadline = Instant::now() + NODE_TIME_MAX.get();
    let mut calls = JoinSet::new();
    for (node, request) in requests {
        let (Some(links), Ok(head)) = (cluster.pool.get(node), codec::encode(&request)) else { continue };
        let link = links.heartbeat_link().clone();
        let frame = Frame::new(Header::new(Kind::UseReadMode), head, vec![]);
        calls.spawn(boxed(async move { Some((node, link.ask::<UseReadModeDone>(frame, deadline).await.ok()?.0)) }));
    }
    calls.join_all().await.into_iter().flatten().collect()
}
