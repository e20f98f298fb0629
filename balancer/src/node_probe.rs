//! Asks the process at an address which node it is, on a separate connection.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::cluster::Cluster;
use crate::heartbeat::decode_answer;
use shkv_net::access::Keyring;
use shkv_net::distance::PeerTime;
use shkv_net::link::Link;
use shkv_net::session::ConnectOptions;
use shkv_proto::map::NodeInfo;
use shkv_proto::message::{Failure, Heartbeat, JoinProcess, NodeStatus, RefusalCode, Role};
use shkv_proto::tail::HeartbeatDoneTail;
use shkv_proto::{Frame, Header, Kind, codec};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Timeout of a probe, including its connection.
const PROBE_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(2), 8);
/// Time after which a node should register again if its predecessor is stopping, in milliseconds.
const STOPPING_RETRY_MS: u32 = 200;

/// Returns what the node at `addr` answers to a heartbeat that changes nothing.
pub(crate) async fn describe(
    addr: &str,
    keyring: Option<Arc<Keyring>>,
) -> Result<(NodeStatus, HeartbeatDoneTail), String> {
    let deadline = Instant::now() + PROBE_TIME_MAX.get();
    let head =
        codec::encode(&Heartbeat { addrs: vec![], map: None, retired: None }).map_err(|error| error.to_string())?;
    let link = Link::open(addr.to_owned(), ConnectOptions::new(None, Role::Balancer, keyring), |_| Ok(()));
    link.connected(deadline).await.map_err(|error| error.to_string())?;
    let answer = link.send(Frame::new(Header::new(Kind::Heartbeat), head, vec![]), deadline).await;
    decode_answer(answer.await.map_err(|_| "the link was closed".to_owned())?)
}

/// Checks that no other process than `joining` answers as `node` at the node's address in the map. Two processes with one id run on
/// copies of one data directory, and each would lack the votes and writes of the other.
///
/// # Errors
/// `NotAllowed`, on which the joining process stops; [`Failure::Busy`] if the other process is about to stop.
pub(crate) async fn refuse_clone(cluster: &Cluster, node: &NodeInfo, joining: JoinProcess) -> Result<(), Failure> {
    let Ok((status, tail)) = describe(&node.addr, cluster.setup.keyring.clone()).await else { return Ok(()) };
    if status.id != node.id || tail.details.is_some_and(|details| details.run == joining.run) {
        return Ok(());
    }
    let NodeInfo { id, name, addr, .. } = node;
    if tail.notice.is_some_and(|notice| notice.is_stopping) {
        return Err(Failure::Busy {
            retry_after_ms: STOPPING_RETRY_MS,
            text: format!("{name} at {addr} is still stopping"),
        });
    }
    tracing::warn!(node = %id, name, addr, "a second process claims to be this node, and is refused: a copy of its data directory was started");
    let text = format!(
        "node {name} ({id}) is running at {addr}, so either its or this data directory is a copy; keep the \
         original. To add a node, start it with an empty directory and another name"
    );
    Err(Failure::refusal(RefusalCode::NotAllowed, text))
}
