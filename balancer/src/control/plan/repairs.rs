//! Abandons a change that cannot end, so that it does not block the replacement of a lost voter. Pure.

use super::{LeaderReport, Planner};
use shkv_proto::map::{ReplicaInfo, ReplicaRole, ShardInfo};

impl Planner<'_> {
    /// Returns whether a replica with this role is on a silent node that its replicas must leave.
    fn has_lost(&self, shard: &ShardInfo, role: ReplicaRole) -> bool {
        let is_lost = |replica: &ReplicaInfo| self.evacuating.contains(&replica.node) && !self.is_up(replica.node);
        shard.replicas.iter().any(|replica| replica.role == role && is_lost(replica))
    }

    /// Takes back a removal that has no quorum, if it relies on a lost voter. The next plan removes that one first.
    pub(super) fn yield_to_repair(&mut self, shard: &ShardInfo, leader: &LeaderReport<'_>) {
        if self.has_lost(shard, ReplicaRole::Voter) {
            self.reinstate(shard, leader);
        }
    }

    /// Returns whether a learner must leave its node, must start again, or keeps a repair waiting for its full disk.
    pub(super) fn is_futile_learner(
        &self,
        shard: &ShardInfo,
        leader: &LeaderReport<'_>,
        learner: &ReplicaInfo,
    ) -> bool {
        let is_stuck = self.observed.has_full_disk(learner.node) && !self.is_complete(shard, leader, learner.id);
        let blocks_repair = self.has_lost(shard, ReplicaRole::Voter) && !self.has_lost(shard, ReplicaRole::Leaving);
        self.evacuating.contains(&learner.node)
            || self.is_outgrown_learner(shard, leader, learner)
            || (is_stuck && blocks_repair)
    }
}
