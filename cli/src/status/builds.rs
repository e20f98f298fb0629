//! Requests the build version of each node. Nodes return it in the handshake.

use shkv_client::{AccessToken, StatusDone};
use shkv_net::access::Credentials;
use shkv_net::session::{ConnectOptions, connect};
use shkv_net::task::boxed;
use shkv_proto::ids::NodeId;
use shkv_proto::message::Role;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::JoinSet;

/// Timeout for each node. Nodes that cannot be reached from here are omitted.
const TIME_MAX: Duration = Duration::from_secs(1);

/// Build version of each node.
pub type Builds = BTreeMap<NodeId, String>;

/// Requests the build version of every node that responded to the status request.
pub async fn request_builds(status: &StatusDone, token: Option<AccessToken>) -> Builds {
    let credentials = token.map_or(Ok(Credentials::None), Credentials::token).unwrap_or_default();
    let mut requests = JoinSet::new();
    let Some(map) = &status.map else { return Builds::new() };
    for (id, _) in status.nodes.iter().filter(|(_, result)| result.is_ok()) {
        let Some(node) = map.node(*id) else { continue };
        let (id, hello) = (*id, ConnectOptions::new(Some(map.cluster), Role::Client, credentials.clone()));
        let addrs: Vec<String> = std::iter::once(&node.addr).chain(&node.addr_outside).cloned().collect();
        requests.spawn(boxed(tokio::time::timeout(TIME_MAX, async move {
            for addr in addrs {
                if let Ok(session) = connect(&addr, &hello).await
                    && session.peer.role == Role::Node(id)
                {
                    return Some((id, printable(&session.build_info.build)));
                }
            }
            None
        })));
    }
    requests.join_all().await.into_iter().flatten().flatten().collect()
}

fn printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).collect()
}
