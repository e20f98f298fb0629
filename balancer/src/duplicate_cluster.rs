//! Detects a duplicate cluster: a member started with an empty disk, could not reach the other members, and created a second cluster by
//! mistake. The member must stop, because it serves an empty store and accepts writes that the other members never receive.
//!
//! Nodes of the original cluster contact the balancers in their configuration. A balancer that has created a second cluster therefore
//! receives registrations with the id of the original cluster, and then calls [`check`].

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::cluster::Cluster;
use shkv_net::link::Link;
use shkv_net::session::ConnectOptions;
use shkv_proto::message::{Join, MapDone, Role};
use shkv_proto::{ClusterId, Frame, Header, Kind, Map};
use std::time::Duration;
use tokio::time::Instant;

/// Timeout of the request for the other cluster's map.
const MAP_TIME_MAX: Duration = Duration::from_secs(2);

/// Checks whether this cluster is a duplicate of `other_cluster`, after a node of that cluster has tried to register here. If so, sets
/// [`Cluster::failure`].
pub(crate) async fn check(cluster: &Cluster, join: &Join, other_cluster: ClusterId) {
    let routes = cluster.routes();
    let Some(own) = cluster.setup.own_node.and_then(|own| routes.map().node(own)) else { return };
    let hello = ConnectOptions::new(Some(other_cluster), Role::Balancer, cluster.setup.keyring.clone());
    let link = Link::open(join.addr.clone(), hello, |_| Ok(()));
    let frame = Frame::new(Header::new(Kind::Map), vec![], vec![]);
    let Ok((MapDone { map, .. }, _)) = link.ask::<MapDone>(frame, Instant::now() + MAP_TIME_MAX).await else { return };
    if is_duplicate(routes.map(), &map, &own.addr) {
        let text = format!(
            "this member has made a second cluster, {}: cluster {other_cluster} already lists this member ({}), and has node {} ({}). \
             To return to cluster {other_cluster}, remove this member's data directory and start it again; this deletes what was written \
             to the second cluster. To keep the second cluster instead, stop the members of cluster {other_cluster}",
            cluster.id, own.addr, join.name, join.addr
        );
        tracing::error!("{text}");
        let _ = cluster.failure.set(text); // fails if a reason was already set
    }
}

/// Returns whether this cluster has only one node, and the other cluster has several nodes, including that one. In all other cases, the
/// node that tried to register may just have a wrong address.
fn is_duplicate(own_map: &Map, other_map: &Map, own_addr: &str) -> bool {
    own_map.nodes.len() == 1 && other_map.nodes.len() > 1 && other_map.nodes.iter().any(|node| node.addr == own_addr)
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::NodeId;
    use shkv_proto::map::NodeInfo;

    #[test]
    fn only_single_member_cluster_is_duplicate() {
        let map = |addrs: &[&str]| {
            let nodes = (1..).zip(addrs).map(|(id, addr)| NodeInfo::new(NodeId(id), format!("n{id}"), *addr)).collect();
            Map { nodes, ..Map::empty(ClusterId(1)) }
        };
        let full = map(&["a:1", "b:1", "c:1"]);
        assert!(is_duplicate(&map(&["a:1"]), &full, "a:1"));
        assert!(!is_duplicate(&map(&["d:1"]), &full, "d:1"), "the other cluster does not list this member");
        assert!(!is_duplicate(&full, &map(&["a:1", "d:1"]), "a:1"), "this cluster has several members");
        assert!(!is_duplicate(&map(&["a:1"]), &map(&["a:1"]), "a:1"), "both clusters have one member");
    }
}
