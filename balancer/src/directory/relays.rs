//! Exchanges announcements with the nodes that relay them.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use crate::cluster::Cluster;
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_net::distance::PeerTime;
use shkv_net::link::done_or_failure;
use shkv_net::task::boxed;
use shkv_proto::message::{AnnounceDone, Announcement, announcements_digest};
use shkv_proto::{Frame, Header, Kind, NodeId, ShardId, codec};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Timeout of an exchange.
const EXCHANGE_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(500), 3);

/// The last response of each relay, which does not send it again.
#[derive(Default)]
pub(super) struct Relays(Arc<Mutex<BTreeMap<NodeId, Bytes>>>);

impl Relays {
    /// Sends an announcement to the selected relays. Returns the responses of a majority of them; `None` if there are fewer.
    pub(super) async fn exchange(
        &self,
        cluster: &Cluster,
        own: &Announcement,
        is_selected: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<AnnounceDone>> {
        let routes = cluster.routes();
        let system = routes.map().shard(ShardId::SYSTEM)?;
        self.0.lock().retain(|node, _| system.replica_on(*node).is_some());
        let nodes: Vec<NodeId> =
            system.voters().map(|replica| replica.node).filter(|node| is_selected(*node)).collect();
        let head = Bytes::from(codec::encode(own).ok()?);
        let deadline = Instant::now() + EXCHANGE_TIME_MAX.get();
        let mut calls = JoinSet::new();
        for &node in &nodes {
            let Some(link) = cluster.pool.get(node).map(|links| links.heartbeat_link().clone()) else { continue };
            let last_responses = self.0.clone();
            let mut last = last_responses.lock().get(&node).cloned().unwrap_or_default();
            let frame = Frame::new(Header::new(Kind::Announce), head.clone(), announcements_digest(&last).to_vec());
            calls.spawn(boxed(async move {
                let response = done_or_failure(link.call(frame, deadline).await.ok()?).ok()?;
                if !response.head.is_empty() {
                    last = Bytes::copy_from_slice(&response.head); // a slice would keep the read buffer in memory
                    last_responses.lock().insert(node, last.clone());
                }
                codec::decode::<AnnounceDone>(&last).ok()
            }));
        }
        let mut responses = Vec::new();
        while responses.len() <= nodes.len() / 2 {
            responses.extend(calls.join_next().await?.ok().flatten());
        }
        calls.detach_all(); // the other relays must receive the announcement, too
        Some(responses)
    }
}
