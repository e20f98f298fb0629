//! The heartbeat: sends every node the addresses of the others and, if the node's map is older, the map; receives each node's status.
//!
//! Heartbeats start before the system shard has a leader: after a restart with changed ports, the nodes need the addresses in the
//! heartbeats to find each other and elect a leader.

#![expect(clippy::disallowed_methods, reason = "reads the clock, waits and starts tasks")]

use crate::clock_skew::LOGGED_SKEW_MS;
use crate::cluster::Cluster;
use crate::health::{HEARTBEAT_TIME_MAX, Health};
use crate::member_reports;
use bytes::Bytes;
use shkv_net::link::{Link, LinkError, done_or_failure};
use shkv_net::pool::NodeLinks;
use shkv_net::task::boxed;
use shkv_proto::codec;
use shkv_proto::message::{Heartbeat, HeartbeatLevel, NodeHealth, NodeStatus};
use shkv_proto::tail::{HeartbeatDoneTail, HeartbeatTail};
use shkv_proto::{Epoch, Frame, Header, Kind, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// Interval between heartbeats.
pub(crate) const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);
/// Interval while a shard has no leader or a node has an old map, so that clients wait less.
const HEARTBEAT_EVERY_UNSETTLED: Duration = Duration::from_millis(50);
/// Number of such short intervals after a copy has started to lag. New shards and leaders look like that for a moment, and the cluster
/// should not stay "not well" until the next regular heartbeat.
const LAGGING_ROUNDS_MAX: u32 = 10;
/// Minimum time between two heartbeats, however often one is requested.
const HEARTBEAT_SPACING: Duration = Duration::from_millis(10);
/// Number of nodes up to which every heartbeat has all addresses. With a balancer in each member, their traffic grows
/// with the third power of that number.
const SMALL_CLUSTER_NODES: usize = 16;
/// In a larger cluster, the time that each further node adds to [`HEARTBEAT_SPACING`].
const SPACING_PER_NODE: Duration = Duration::from_millis(2);
/// There, the addresses are sent for this time after they have changed or a node has reconnected.
const ADDRS_REPEATED_FOR: Duration = Duration::from_secs(2);
/// A heartbeat that is this late shows that the process itself was paused.
const PAUSE_TIME_MIN: Duration = Duration::from_secs(1);
/// After this long without an answer on an open connection the connection is replaced.
const SILENT_MAX: Duration = Duration::from_secs(3);

/// Sends heartbeats until the balancer stops.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    let mut last = Instant::now();
    let (mut down, mut skewed) = (BTreeSet::new(), BTreeSet::new());
    let mut disconnected_at = BTreeMap::new();
    let mut addrs = SentAddrs { all: vec![], changed_at: last };
    let mut lagging_rounds = 0u32;
    loop {
        send_heartbeats(&cluster, &mut disconnected_at, &mut addrs);
        cluster.note_links();
        cluster.flow_control.set_sync_us(cluster.health(Health::usual_sync_us));
        log_lost_nodes(&cluster, &mut down);
        log_clock_skew(&cluster, &mut skewed);
        let readiness = cluster.readiness();
        cluster.note_served(&readiness);
        cluster.incomplete_copies(); // records the moment at which all copies are complete
        let routes = cluster.routes();
        let behind = cluster.health(|health, now| health.some_node_is_behind(routes.map().epoch, now));
        let has_lagging = cluster.health(|health, now| !health.lagging_copies(routes.map(), now).is_empty());
        lagging_rounds = if has_lagging { lagging_rounds.saturating_add(1) } else { 0 };
        let is_lag_new = (1..=LAGGING_ROUNDS_MAX).contains(&lagging_rounds);
        let settled = !readiness.map_missing && readiness.shards_without_leader.is_empty() && !behind && !is_lag_new;
        let pause = if settled { HEARTBEAT_EVERY } else { HEARTBEAT_EVERY_UNSETTLED };
        tokio::select! { // cancel-safe: a cancelled arm loses nothing
            biased;
            () = cluster.stop.cancelled() => return,
            () = cluster.heartbeat_requested.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
        let further_nodes = routes.map().nodes.len().saturating_sub(SMALL_CLUSTER_NODES) as u32;
        tokio::time::sleep_until(last + HEARTBEAT_EVERY.min(HEARTBEAT_SPACING + SPACING_PER_NODE * further_nodes))
            .await;
        if last.elapsed() > pause + PAUSE_TIME_MIN {
            tracing::warn!(
                "this process was paused for {:?}: nodes that did not answer during the pause do not count as down",
                last.elapsed()
            );
            cluster.note_pause();
        }
        last = Instant::now();
    }
}

/// Logs each node that goes down or answers again. `down` holds the nodes that were logged as down.
fn log_lost_nodes(cluster: &Cluster, down: &mut BTreeSet<NodeId>) {
    let routes = cluster.routes();
    for node in &routes.map().nodes {
        match cluster.health(|health, now| health.state_of(node.id, now)) {
            NodeHealth::Down if down.insert(node.id) => {
                tracing::warn!(name = node.name, node = %node.id, addr = node.addr, "a node does not answer: it counts as down");
            }
            NodeHealth::Up if down.remove(&node.id) => {
                tracing::info!(name = node.name, node = %node.id, addr = node.addr, "a node that was down answers again");
            }
            NodeHealth::Up | NodeHealth::Suspect | NodeHealth::Down => {}
        }
    }
}

/// Logs each node whose clock starts or stops differing from most others. `skewed` holds the nodes that were logged.
fn log_clock_skew(cluster: &Cluster, skewed: &mut BTreeSet<NodeId>) {
    for (node, ahead_ms) in cluster.health(|health, now| health.clocks_ahead(now)) {
        if ahead_ms.abs() <= LOGGED_SKEW_MS / 2 && skewed.remove(&node) {
            tracing::info!(%node, ahead_ms, "a node's clock is right again");
        } else if ahead_ms.abs() > LOGGED_SKEW_MS && skewed.insert(node) {
            tracing::warn!(%node, ahead_ms, "a node's clock differs from the others: rows in shards that it leads may expire early or late");
        }
    }
}

/// The addresses of the nodes in the last heartbeats.
struct SentAddrs {
    all: Vec<(NodeId, String)>,
    changed_at: Instant,
}

/// `disconnected_at` holds the last time at which a node had no connection.
fn send_heartbeats(cluster: &Arc<Cluster>, disconnected_at: &mut BTreeMap<NodeId, Instant>, addrs: &mut SentAddrs) {
    let routes = cluster.routes();
    let epoch = routes.map().epoch;
    let all = cluster.advertised_addrs();
    if all != addrs.all {
        *addrs = SentAddrs { all, changed_at: Instant::now() };
    }
    let encode = |addrs, map| codec::encode(&Heartbeat { addrs, map, retired: None }).map(Bytes::from);
    let encode_heartbeat = |map| encode(addrs.all.clone(), map);
    let state = cluster.state();
    let removed = state.iter().flat_map(|state| &state.removed_nodes);
    let removed: BTreeMap<NodeId, &str> = removed.map(|removed| (removed.id, removed.reason.as_str())).collect();
    let tail = HeartbeatTail {
        level: HeartbeatLevel { cluster: cluster.level() },
        revoked: cluster.setup.keyring.as_ref().map(|keyring| keyring.revoked()).unwrap_or_default(),
        quotas: cluster.keyspaces().map(|keyspaces| keyspaces.quotas),
        redis: member_reports::own_redis_load(cluster),
    };
    // Before the first read the level is only assumed, and would raise a node that runs below the floor.
    let tail = if state.is_some() { tail.encode().map(Bytes::from) } else { Ok(Bytes::new()) };
    let (Ok(without_map), Ok(without_addrs), Ok(tail)) = (encode_heartbeat(None), encode(vec![], None), tail) else {
        return tracing::error!("the list of addresses or of revoked tokens is too large for a frame");
    };
    let mut with_map: Option<Bytes> = None;
    let now = Instant::now();
    let links_by_node = cluster.pool.nodes();
    cluster.note_heartbeats_sent(links_by_node.keys().copied());
    disconnected_at.retain(|node, _| links_by_node.contains_key(node));
    for (&node, links) in links_by_node.iter() {
        if links.links_up() == 0 {
            disconnected_at.insert(node, now);
        }
        // A node that has restarted must get the time to answer on its new connections.
        let opened = disconnected_at.get(&node).map_or(links.opened, |at| links.opened.max(*at));
        let (node_epoch, silent) = cluster.health(|health, now| {
            let member = health.status(node).filter(|status| status.cluster.is_some());
            (member.map(|status| status.epoch), is_silent(health, node, opened, now))
        });
        if let Some(reason) = removed.get(&node) {
            notify_removed(cluster, node, links, reason, now);
            continue;
        }
        if silent && links.links_up() > 0 {
            tracing::warn!(%node, addr = links.addr, "no answer to heartbeats on an open connection; reconnecting");
            cluster.reconnect(node, links.addr.clone());
            continue;
        }
        // A node that has restarted reports no map yet, and so gets the addresses however briefly it was disconnected.
        let has_addrs = addrs.all.len() > SMALL_CLUSTER_NODES
            && epoch != Epoch::NONE
            && now > opened.max(addrs.changed_at) + ADDRS_REPEATED_FOR;
        let head = match node_epoch {
            Some(node_epoch) if node_epoch < epoch && epoch != Epoch::NONE => {
                if with_map.is_none() {
                    with_map = encode_heartbeat(Some(routes.map().clone())).ok();
                }
                with_map.clone().unwrap_or_else(|| without_map.clone())
            }
            Some(_) if has_addrs => without_addrs.clone(),
            Some(_) | None => without_map.clone(),
        };
        let frame = Frame::new(Header::new(Kind::Heartbeat), head, tail.clone());
        let receiver = cluster.clone();
        let done = move |result| handle_answer(&receiver, node, result, now);
        submit(&cluster.tasks, links.heartbeat_link(), frame, now, done);
    }
}

/// Returns whether the connections to a silent node, opened at `opened`, must be replaced. Replacing them fails the requests in flight, so
/// a pause of this process does not count as silence.
fn is_silent(health: &Health, node: NodeId, opened: Instant, now: Instant) -> bool {
    health.silent_for(node, now) > SILENT_MAX && now.saturating_duration_since(opened) > SILENT_MAX
}

/// Sends a heartbeat. If the link has no credit left, waits for credit like other requests. If the heartbeat were dropped instead, a node
/// under constant load would receive no heartbeats, and count as down.
fn submit(
    tasks: &TaskTracker,
    link: &Link,
    frame: Frame,
    now: Instant,
    done: impl FnOnce(Result<Frame, LinkError>) + Send + 'static,
) {
    let deadline = now + HEARTBEAT_TIME_MAX;
    if let Err((frame, done)) = link.try_submit(frame, now, deadline, done) {
        let link = link.clone();
        tasks.spawn(boxed(async move { link.submit(frame, deadline, done).await }));
    }
}

/// Notifies a node that it was removed from the cluster. Its links are closed once it has answered or cannot be reached.
fn notify_removed(cluster: &Arc<Cluster>, node: NodeId, links: &NodeLinks, reason: &str, now: Instant) {
    let heartbeat = Heartbeat { addrs: vec![], map: None, retired: Some(reason.to_owned()) };
    let Ok(head) = codec::encode(&heartbeat) else { return };
    if links.links_up() == 0 {
        if now.duration_since(links.opened) > SILENT_MAX {
            cluster.pool.remove(node);
        }
        return;
    }
    let cluster = cluster.clone();
    let frame = Frame::new(Header::new(Kind::Heartbeat), head, Bytes::new());
    let _ = links.link(0).try_submit(frame, now, now + HEARTBEAT_TIME_MAX, move |result| {
        if result.is_ok() {
            cluster.pool.remove(node);
        }
    });
}

/// Decodes a node's answer to a heartbeat.
pub(crate) fn decode_answer(result: Result<Frame, LinkError>) -> Result<(NodeStatus, HeartbeatDoneTail), String> {
    let answer = done_or_failure(result.map_err(|error| error.to_string())?).map_err(|failure| failure.to_string())?;
    // A newer node may append fields.
    let (status, _) = codec::decode_prefix::<NodeStatus>(&answer.head).map_err(|error| error.to_string())?;
    Ok((status, HeartbeatDoneTail::decode(&answer.tail)))
}

fn handle_answer(cluster: &Cluster, node: NodeId, result: Result<Frame, LinkError>, sent_at: Instant) {
    match decode_answer(result) {
        Ok((status, tail)) if status.id == node => cluster.record_heartbeat(node, status, tail, sent_at),
        Ok((status, _)) => cluster.record_heartbeat_error(node, format!("node {} answers at its address", status.id)),
        Err(error) => cluster.record_heartbeat_error(node, error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_net::outbox::Outbox;
    use shkv_net::session::{self, Session};
    use shkv_proto::limits::{CREDIT_REQUESTS, Limits};
    use shkv_proto::message::{BuildInfo, Hello, Role, Welcome};
    use tokio::net::TcpListener;

    #[test]
    fn paused_balancer_keeps_its_connections() {
        let (start, node) = (Instant::now(), NodeId(1));
        let mut health = Health::new(start);
        health.note_heartbeat_sent(node, start);
        let late = start + SILENT_MAX * 2;
        assert!(is_silent(&health, node, start, late));
        health.note_pause(late);
        assert!(!is_silent(&health, node, start, late));
    }

    #[tokio::test]
    async fn heartbeat_waits_for_credit() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let link = Link::open(addr, Hello::new(None, Role::Balancer), |_| Ok(()));
        let (stream, _) = listener.accept().await.unwrap();
        let welcome = |_: &Hello, _: &BuildInfo| {
            let (role, name) = (Role::Node(NodeId(1)), String::new());
            Ok(Welcome { version: 1, cluster: None, role, name, limits: Limits::OURS })
        };
        let Session { mut reader, mut writer, .. } = session::accept(stream, welcome).await.unwrap();
        let deadline = Instant::now() + Duration::from_secs(20);
        link.connected(deadline).await.unwrap();

        let (now, frame) = (Instant::now(), |kind| Frame::new(Header::new(kind), vec![], vec![]));
        for _ in 0..CREDIT_REQUESTS {
            assert!(link.try_submit(frame(Kind::Changes), now, deadline, |_| {}).is_ok());
        }
        submit(&TaskTracker::new(), &link, frame(Kind::Heartbeat), now, |_| {});

        let outbox = Arc::new(Outbox::default());
        let writing = outbox.clone();
        tokio::spawn(async move { writing.write_to(&mut writer).await });
        let mut frames = Vec::new();
        let receive_heartbeat = async {
            while reader.next_batch(&mut frames).await.unwrap() {
                for frame in frames.drain(..) {
                    if frame.header.kind == Kind::Heartbeat {
                        return true;
                    }
                    outbox.push(&Frame::new(frame.header.answer(Kind::Done), vec![], vec![]));
                }
            }
            false
        };
        assert!(tokio::time::timeout_at(deadline, receive_heartbeat).await.unwrap(), "the heartbeat was not sent");
    }
}
