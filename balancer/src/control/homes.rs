//! Decides by domains and distances which voters of a shard should lead it. Pure.

use crate::distances::PairTimes;
use crate::system_rows::SystemState;
use shkv_proto::NodeId;
use shkv_proto::map::ShardInfo;
use shkv_proto::message::LeaderMode;
use std::time::Duration;

/// A node gets a leadership if its majority is farther than the nearest one by at most a half, and this time. It loses
/// it at twice that difference, so a round trip that varies moves nothing.
const TOLERANCE: Duration = Duration::from_millis(5);

/// The best place from which a shard can be led now.
pub(super) struct Home<'a> {
    state: &'a SystemState,
    round_trips: &'a PairTimes,
    shard: &'a ShardInfo,
    /// Position of its domain among the preferred ones.
    rank: usize,
    /// Round trip to its majority.
    commit_time: Option<Duration>,
}

impl<'a> Home<'a> {
    /// Returns the best place among the nodes that are able to lead.
    pub(super) fn among(
        able: &[NodeId],
        shard: &'a ShardInfo,
        state: &'a SystemState,
        round_trips: &'a PairTimes,
    ) -> Self {
        let mut home = Self { state, round_trips, shard, rank: usize::MAX, commit_time: None };
        home.rank = able.iter().map(|node| home.rank_of(*node)).min().unwrap_or(usize::MAX);
        // `shkv cluster leaders spread` includes all nodes, also far ones.
        if state.leaders.mode == LeaderMode::Auto {
            let best = able.iter().filter(|node| home.rank_of(**node) == home.rank);
            home.commit_time = best.filter_map(|node| home.commit_time_of(*node)).min();
        }
        home
    }

    /// Returns whether a node is about as good as the best place. One whose distance is unknown counts as near.
    pub(super) fn includes(&self, node: NodeId, leads: bool) -> bool {
        let factor = if leads { 2 } else { 1 };
        let times = self.commit_time_of(node).zip(self.commit_time);
        let is_far = times.is_some_and(|(own, best)| own > best + (best / 2 + TOLERANCE) * factor);
        self.rank_of(node) <= self.rank && !is_far
    }

    fn rank_of(&self, node: NodeId) -> usize {
        let is_own = |domain: &String| self.state.map.node(node).is_some_and(|node| node.domain == *domain);
        self.state.leaders.preferred.iter().position(is_own).unwrap_or(usize::MAX)
    }

    /// Returns the round trip within which a node reaches a majority. Voters that are down count, so that a restart
    /// gives a far node no leaderships.
    fn commit_time_of(&self, node: NodeId) -> Option<Duration> {
        let mut times: Vec<_> =
            self.shard.voters().filter_map(|voter| self.round_trips.between(node, voter.node)).collect();
        times.sort_unstable();
        times.get(self.shard.voters().count() / 2).copied()
    }
}

/// Returns the node to which the controller will move the leader of a shard, if only one of `live` is at home.
pub(crate) fn only_home(
    live: &[NodeId],
    shard: &ShardInfo,
    state: &SystemState,
    round_trips: &PairTimes,
) -> Option<NodeId> {
    let home = Home::among(live, shard, state, round_trips);
    let mut at_home = live.iter().copied().filter(|node| home.includes(*node, true));
    at_home.next().filter(|_| live.len() > 1 && at_home.next().is_none())
}

/// Makes a node at home the first replica of a new shard, which campaigns at once; `wanted`, if that is one.
pub(super) fn choose_first_leader(
    shard: &mut ShardInfo,
    wanted: Option<NodeId>,
    state: &SystemState,
    round_trips: &PairTimes,
) {
    let nodes: Vec<NodeId> = shard.replicas.iter().map(|replica| replica.node).collect();
    let home = Home::among(&nodes, shard, state, round_trips);
    let at_home = (0..nodes.len()).filter(|at| home.includes(nodes[*at], false));
    if let Some(first) = at_home.min_by_key(|at| Some(nodes[*at]) != wanted) {
        shard.replicas[0].node = nodes[first];
        shard.replicas[first].node = nodes[0];
    }
}
