//! Spreads leaderships evenly over the nodes that may lead.

use super::{LeaderReport, Planner, Step};
use shkv_proto::map::ShardInfo;
use shkv_proto::{NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of transfers in one plan that even out the nodes.
const TRANSFERS_MAX: usize = 2;
/// Maximum number of transfers in one plan away from nodes that are unfit to lead, where requests may fail until then.
const URGENT_TRANSFERS_MAX: usize = 16;

impl Planner<'_> {
    /// Plans transfers of leadership from nodes that must not lead. If the plan has nothing else to do, also from nodes that lead more
    /// shards than others.
    pub(super) fn balance_leaders(&mut self) {
        let map = &self.before.map;
        let is_idle = self.after.map == *map && self.steps.is_empty();
        let changing: BTreeSet<ShardId> = self.steps.iter().filter_map(Step::group).collect();
        let served = || map.shards.iter().filter(|shard| !map.is_retired(shard));
        let is_usable = |node: NodeId| map.node(node).is_some_and(|node| self.accepts_replicas(node));
        let leaders: Vec<(&ShardInfo, LeaderReport<'_>)> =
            served().filter_map(|shard| Some((shard, self.leader_report(shard)?))).collect();
        // A shard's leader is unknown during an election, without a quorum, and if a status is outdated. The target of a transfer may lead
        // all of these shards, so they are added to its count.
        let unknown = served().count() - leaders.len();
        let mut counts: BTreeMap<NodeId, usize> = map.nodes.iter().map(|node| (node.id, 0)).collect();
        for (_, leader) in &leaders {
            *counts.entry(leader.node).or_default() += 1;
        }
        let mut steps = Vec::new();
        for (shard, leader) in leaders.iter().filter(|(shard, _)| !changing.contains(&shard.id)) {
            let is_urgent = !self.is_fit_to_lead(shard, leader.node);
            let has_turn =
                if is_urgent { steps.len() < URGENT_TRANSFERS_MAX } else { is_idle && steps.len() < TRANSFERS_MAX };
            if !has_turn {
                continue;
            }
            let count = |node: NodeId| counts.get(&node).copied().unwrap_or(0);
            let candidates = shard.voters().filter(|replica| replica.node != leader.node && is_usable(replica.node));
            let candidates = candidates.filter(|replica| {
                self.is_fit_to_lead(shard, replica.node) && self.is_complete(shard, leader, replica.id)
            });
            let Some(target) = candidates.min_by_key(|replica| (count(replica.node), replica.node)) else { continue };
            if is_urgent || !is_usable(leader.node) || count(leader.node) >= count(target.node) + unknown + 2 {
                *counts.entry(leader.node).or_default() -= 1;
                *counts.entry(target.node).or_default() += 1;
                steps.push(Step::Transfer(shard.id, leader.node, target.id));
            }
        }
        self.steps.extend(steps);
    }

    /// Returns whether a node's clock, disk and links let it lead a shard.
    ///
    /// A leader refuses puts exactly if its own disk is full. So a node with space leads while a majority has space. Otherwise a full
    /// node leads: further puts would use up the reserve of a majority, and then not even deletes could be committed. The system shard
    /// accepts puts anywhere, and only prefers a node with space.
    fn is_fit_to_lead(&self, shard: &ShardInfo, node: NodeId) -> bool {
        let is_full = self.observed.has_full_disk(node);
        let mut with_space = shard.voters().filter(|replica| !self.observed.has_full_disk(replica.node));
        let has_right_disk = if shard.id == ShardId::SYSTEM {
            let is_usable = |node| self.before.map.node(node).is_some_and(|node| self.accepts_replicas(node));
            !is_full || !with_space.any(|replica| is_usable(replica.node))
        } else {
            let accepts_puts = with_space.count() * 2 > shard.voters().count();
            is_full != accepts_puts
        };
        has_right_disk && !self.observed.unfit_leaders.contains(&node)
    }
}
