//! Refreshes the map from the system shard, and corrects the addresses of nodes in it.

#![expect(clippy::disallowed_methods, reason = "waits and starts tasks")]

use crate::bootstrap::{self, CreationPlan};
use crate::cluster::Cluster;
use crate::system_rows::SystemState;
use crate::{control, system};
use shkv_net::addr;
use shkv_net::link::Link;
use shkv_net::task::boxed;
use shkv_proto::map::NodeInfo;
use shkv_proto::{Epoch, Map, NodeId};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Interval at which the map is read even if no newer one was reported.
const READ_EVERY: Duration = Duration::from_secs(5);
/// Minimum time between two reads, however often one is requested.
const READ_SPACING: Duration = Duration::from_millis(20);

/// Gets the first map, unless one is installed already, and refreshes it until the balancer stops. `plan` completes an interrupted
/// creation of the cluster.
pub(crate) async fn run(cluster: Arc<Cluster>, plan: Option<CreationPlan>) {
    let stop = cluster.stop.clone();
    stop.run_until_cancelled(async {
        if !cluster.has_map() {
            bootstrap::get_first_map(&cluster, plan.as_ref()).await;
        }
        loop {
            correct_addresses(&cluster).await;
            tokio::time::sleep(READ_SPACING).await;
            tokio::select! { // cancel-safe: a cancelled arm loses nothing
                biased;
                () = cluster.map_read_requested.notified() => {}
                () = tokio::time::sleep(READ_EVERY) => {}
            }
            let read = tokio::select! { // cancel-safe: the second arm only reads and connects
                biased;
                read = system::read(&cluster) => read,
                never = follow_newer_maps(&cluster) => match never {},
            };
            match read {
                Ok(Some(state)) => cluster.install(state),
                Ok(None) => tracing::error!("the system shard has no map"),
                Err(error) => {
                    tracing::debug!(%error, "cannot read the map");
                    bootstrap::discover_nodes(&cluster).await;
                }
            }
        }
    })
    .await;
}

/// Connects to the nodes that have moved in a newer map of another node. If one of them leads the system shard, the read of
/// the map cannot succeed otherwise.
async fn follow_newer_maps(cluster: &Cluster) -> Infallible {
    let own = cluster.routes();
    let mut followed = own.map().epoch;
    let mut changes = cluster.subscribe();
    loop {
        changes.changed().await; // most reads end before the next heartbeat
        if cluster.pool.nodes().values().any(|links| links.links_up() == 0)
            && let Some(link) = link_to_newer_map(cluster, followed)
            && let Some(newer) = bootstrap::ask_for_map(link, cluster.id).await
            && newer.epoch > followed
        {
            newer.nodes.iter().for_each(|node| cluster.follow_addr(node, own.map()));
            followed = newer.epoch;
        }
    }
}

/// Returns a link to a live node that reports a newer map than `epoch`.
fn link_to_newer_map(cluster: &Cluster, epoch: Epoch) -> Option<Link> {
    let has_newer_map = |node: NodeId| {
        cluster.health(|health, now| {
            health.is_live(node, now) && health.status(node).is_some_and(|status| status.epoch > epoch)
        })
    };
    let nodes = cluster.pool.nodes();
    let (_, links) = nodes.iter().find(|(node, links)| links.links_up() > 0 && has_newer_map(**node))?;
    Some(links.link(0).clone())
}

async fn correct_addresses(cluster: &Arc<Cluster>) {
    let routes = cluster.routes();
    cluster.try_other_addrs(routes.map());
    let moved_nodes = confirm_moved(cluster, routes.map()).await;
    if moved_nodes.is_empty() {
        return;
    }
    let correct = |state: &mut SystemState| {
        for node in &moved_nodes {
            if let Some(info) = state.map.nodes.iter_mut().find(|info| info.id == node.id) {
                info.addr.clone_from(&node.addr);
            }
        }
        Ok(())
    };
    match control::update_state(cluster, correct).await {
        Ok(()) => moved_nodes.iter().for_each(|node| {
            tracing::info!(node = %node.id, addr = node.addr, "corrected a node's address in the map");
            cluster.note_corrected_addr(node);
        }),
        Err(error) => tracing::debug!(%error, "cannot correct the address of a node yet"),
    }
}

/// Returns the nodes that answer at a new address and no longer at the address in the map. If a node answers at both, the map is not
/// changed.
async fn confirm_moved(cluster: &Arc<Cluster>, map: &Map) -> Vec<NodeInfo> {
    let mut trying = JoinSet::new();
    for moved in cluster.nodes_with_new_addr(map) {
        let reported_addr =
            map.node(moved.id).map(|node| node.addr.clone()).filter(|reported_addr| addr::check(reported_addr).is_ok());
        let cluster = cluster.clone();
        trying.spawn(boxed(async move {
            match reported_addr {
                Some(reported_addr) if control::check_address(&cluster, moved.id, &reported_addr).await.is_ok() => {
                    cluster.set_advertised_addr(moved.id, reported_addr);
                    None
                }
                Some(_) | None => Some(moved),
            }
        }));
    }
    trying.join_all().await.into_iter().flatten().collect()
}
