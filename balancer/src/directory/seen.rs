//! Tracks the balancers that are down or not ready. Pure: the time is an argument.

use shkv_proto::limits::ANNOUNCEMENTS_MAX;
use shkv_proto::message::Announcement;
use shkv_proto::{Map, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a balancer without a node is remembered. A member is remembered until its node is removed.
const KEPT_FOR: Duration = Duration::from_secs(24 * 3_600);

/// The last announcement of each other balancer with its time, by member; at most [`ANNOUNCEMENTS_MAX`].
#[derive(Debug, Default)]
pub(super) struct SeenBalancers(BTreeMap<u64, (Announcement, Instant)>);

impl SeenBalancers {
    /// Records the balancers of a round, and returns the remembered ones that are not among them.
    pub(super) fn update(
        &mut self,
        own: &Announcement,
        others: &[Announcement],
        map: &Map,
        now: Instant,
    ) -> Vec<Announcement> {
        self.0.retain(|_, (seen, at)| {
            let is_replaced = |other: &Announcement| {
                other.member == seen.member || other.listeners.iter().any(|it| seen.listeners.contains(it))
            };
            let may_return = seen.node.map_or(now - *at < KEPT_FOR, |node| map.node(node).is_some());
            may_return && !others.iter().chain([own]).any(is_replaced)
        });
        while self.0.len() + others.len() > ANNOUNCEMENTS_MAX && self.0.pop_last().is_some() {}
        let missing = self.0.values().map(|(seen, _)| Announcement { is_ready: false, ..seen.clone() }).collect();
        self.0.extend(others.iter().map(|other| (other.member, (other.clone(), now))));
        missing
    }

    /// Returns whether the balancer of a member is remembered.
    pub(super) fn has(&self, node: NodeId) -> bool {
        self.0.contains_key(&node.0)
    }
}
