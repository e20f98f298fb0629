//! Decides how many replicas a shard gets, and starts the changes that add, remove and move replicas. Pure.
//!
//! A group with an even number of voters tolerates no more failures than with one voter fewer, but has one more voter that can fail. With
//! two voters, for example, the quorum is two. A growing group therefore goes from one voter to three, and from three to five.

use super::{LeaderReport, MOVES_MAX, MOVES_PER_NODE_MAX, Planner, placement, replication_factor};
use crate::control::placement::NodeLoads;
use shkv_proto::map::{NodeInfo, NodeState, ReplicaInfo, ReplicaRole, ShardInfo};
use shkv_proto::message::NodeHealth;
use shkv_proto::{NodeId, ReplicaId, ShardId};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time after the first heartbeat to a node during which more nodes are expected: the nodes of a new cluster join within seconds.
const JOIN_GRACE: Duration = Duration::from_secs(5);

impl Planner<'_> {
    /// Returns the number of replicas that a shard can have. A drained node keeps its replica until another node can take it.
    pub(super) fn copies_possible(&self, shard: &ShardInfo) -> usize {
        let is_drained = |node| self.before.map.node(node).is_some_and(|node| node.state == NodeState::Draining);
        let drained_voters =
            shard.replicas.iter().filter(|replica| replica.role == ReplicaRole::Voter && is_drained(replica.node));
        replication_factor(self.before, shard).min(self.usable_nodes + drained_voters.count())
    }

    /// Starts the next change that a shard needs. Must be called only if the shard has no change in progress. `catching_up` has, for each
    /// node, the number of its learners that still receive rows.
    pub(super) fn start_change(
        &mut self,
        shard: &ShardInfo,
        leader: &LeaderReport<'_>,
        catching_up: &mut BTreeMap<NodeId, usize>,
    ) {
        let map = &self.before.map;
        let copies = self.copies_possible(shard);
        let is_pinned = |node| placement::is_pinned_to(map, shard, node);
        if shard.replicas.len() > copies {
            return self.shrink(shard, leader, shard.replicas.len() - copies);
        }
        // Replaces lost replicas first, because replicas on drained nodes still count for the quorum.
        let leaving = shard.replicas.iter().filter(|replica| self.evacuating.contains(&replica.node));
        let replica_to_replace = leaving.min_by_key(|replica| self.is_up(replica.node));
        let is_complete = replica_to_replace.is_none() && shard.replicas.len() == copies;
        let lacks_replica = |node| is_pinned(node) && shard.replica_on(node).is_none();
        // The loads are summed over all shards, so computing them for each shard would take quadratic time.
        if is_complete && !self.after.map.nodes.iter().any(|node| lacks_replica(node.id)) {
            return;
        }
        let loads = self.loads();
        if is_complete {
            // Moves a replica to a node that the shard is pinned to. This is not left to `rebalance`, which does nothing while a node is
            // silent.
            let others = shard.replicas.iter().filter(|replica| !is_pinned(replica.node));
            if loads.nodes().any(lacks_replica)
                && let Some(replica) = others.min_by_key(|replica| replica.id == leader.replica)
                && let Some(to) = self.target(shard, &loads, None, catching_up)
            {
                self.add_learner(shard.id, to, catching_up);
                self.mark_leaving(shard.id, replica.id);
            }
            return;
        }
        let successor = match replica_to_replace.and_then(|replica| map.node(replica.node)).map(|node| node.state) {
            Some(NodeState::Replaced(by)) => Some(by),
            _ => None,
        };
        let is_joining = |by: NodeId| map.node(by).is_some_and(|node| !self.evacuates(node)) && !loads.has(by);
        if successor.is_some_and(is_joining) {
            return;
        }
        if let Some(to) = self.target(shard, &loads, successor, catching_up) {
            self.add_learner(shard.id, to, catching_up);
            if let Some(replica) = replica_to_replace {
                self.mark_leaving(shard.id, replica.id);
            }
        }
    }

    /// Marks `surplus` replicas as leaving, or fewer if the group would lose its quorum. They are removed in one step, so that a group that
    /// shrinks from three voters to one never has two.
    fn shrink(&mut self, shard: &ShardInfo, leader: &LeaderReport<'_>, surplus: usize) {
        let mut candidates: Vec<&ReplicaInfo> = shard.replicas.iter().collect();
        candidates.sort_by_key(|replica| {
            let (is_up, must_evacuate) = (self.is_up(replica.node), self.evacuating.contains(&replica.node));
            let is_pinned = placement::is_pinned_to(&self.before.map, shard, replica.node);
            let inverse_weight = u64::MAX - placement::weight(shard.id, replica.node);
            Reverse((
                must_evacuate,
                must_evacuate && !is_up,
                !is_pinned,
                !is_up,
                replica.id != leader.replica,
                inverse_weight,
            ))
        });
        let mut leaving: Vec<ReplicaId> = candidates.iter().take(surplus).map(|replica| replica.id).collect();
        while !leaving.is_empty() && !self.has_quorum(shard, leader, &[], &leaving) {
            leaving.pop();
        }
        leaving.iter().for_each(|id| self.mark_leaving(shard.id, *id));
    }

    /// Adds a learner to a shard that has too few replicas while another change is in progress. Returns whether it added one.
    pub(super) fn add_missing_learner(&mut self, shard: &ShardInfo, catching_up: &mut BTreeMap<NodeId, usize>) -> bool {
        let staying = shard.replicas.iter().filter(|replica| replica.role != ReplicaRole::Leaving).count();
        if staying >= self.copies_possible(shard) {
            return false;
        }
        let to = self.target(shard, &self.loads(), None, catching_up);
        to.iter().for_each(|to| self.add_learner(shard.id, *to, catching_up));
        to.is_some()
    }

    /// Removes one learner from `ready` if promoting all of them would result in an even number of voters, and another voter is expected
    /// soon.
    pub(super) fn defer_even_promotion(
        &self,
        shard: &ShardInfo,
        leader: &LeaderReport<'_>,
        ready: &mut Vec<ReplicaId>,
        remove: &[ReplicaId],
    ) {
        let voters = leader.group.voters.len() + ready.len();
        if remove.is_empty()
            && voters.is_multiple_of(2)
            && voters < replication_factor(self.before, shard)
            && self.expects_another(shard, ready)
        {
            ready.pop();
        }
    }

    /// Returns whether a shard is expected to get another voter soon, in addition to the learners that are `ready`.
    fn expects_another(&self, shard: &ShardInfo, ready: &[ReplicaId]) -> bool {
        let can_take = |node: &NodeInfo| {
            let report = self.observed.nodes.get(&node.id).filter(|report| report.health != NodeHealth::Down);
            report.is_some() && !self.observed.has_full_disk(node.id)
        };
        let is_candidate = |node: &NodeInfo| match shard.replica_on(node.id) {
            Some(replica) => replica.role == ReplicaRole::Learner && !ready.contains(&replica.id),
            None => node.state == NodeState::Up && !self.evacuates(node),
        };
        self.before.map.nodes.iter().any(|node| is_candidate(node) && can_take(node))
            || self.observed.nodes.values().any(|report| report.contacted_for < JOIN_GRACE)
    }

    /// Returns the best node for another replica; `None` if no node qualifies, or if too many learners are being filled.
    fn target(
        &self,
        shard: &ShardInfo,
        loads: &NodeLoads,
        preferred: Option<NodeId>,
        catching_up: &BTreeMap<NodeId, usize>,
    ) -> Option<NodeId> {
        let to = placement::best_node(&self.after.map, shard, loads, preferred)?;
        let has_capacity = catching_up.values().sum::<usize>() < MOVES_MAX
            && catching_up.get(&to).copied().unwrap_or(0) < MOVES_PER_NODE_MAX;
        // A copy of rows would use up the reserve of a full disk, which the node needs for deletes.
        let has_space = shard.id == ShardId::SYSTEM || !self.observed.has_full_disk(to);
        (has_capacity && has_space).then_some(to)
    }
}

#[cfg(test)]
mod tests {
    use super::super::simulation::{Model, node};

    /// Runs the model until each group has `voters` voters, and checks after each step that no group has two.
    fn reach(model: &mut Model, voters: usize) {
        for round in 0..20_000 {
            model.step();
            if round % 4 == 0 {
                model.tick();
            }
            let mut counts = model.groups.values().map(|group| group.voters.len());
            assert!(counts.clone().all(|count| count != 2), "a group must never have two voters: {:?}", model.groups);
            if counts.all(|count| count == voters) {
                return;
            }
        }
        panic!("no group of {voters} voters: {:?}", model.groups);
    }

    #[test]
    fn growth_from_one_voter_to_three_skips_two() {
        for seed in 1..=20 {
            let mut model = Model::new(1, 4, 3);
            (model.random_state, model.voters_min) = (seed, 1);
            model.settle();
            for number in 2..=4 {
                model.join(number, &format!("Server{number}"), "").unwrap();
                let pause = model.random(8);
                model.steps(pause);
            }
            reach(&mut model, 3);
            model.settle();
        }
    }

    #[test]
    fn waiting_learners_do_not_block_the_growth_of_many_shards() {
        let mut model = Model::new(1, 12, 3);
        model.voters_min = 1;
        model.settle();
        model.join(2, "Server2", "").unwrap();
        model.join(3, "Server3", "").unwrap();
        reach(&mut model, 3);
    }

    #[test]
    fn shrinking_from_three_voters_to_one_skips_two() {
        for seed in 1..=20 {
            let mut model = Model::new(3, 4, 3);
            (model.random_state, model.voters_min) = (seed, 1);
            model.settle();
            model.remove(&["Server2", "Server3"]);
            reach(&mut model, 1);
            model.settle();
        }
    }

    #[test]
    fn second_voter_does_not_wait_for_a_dead_third() {
        let mut model = Model::new(1, 4, 3);
        model.voters_min = 1;
        model.settle();
        model.join(2, "Server2", "").unwrap();
        model.join(3, "Server3", "").unwrap();
        model.kill(node(3));
        model.settle();
        assert!(model.groups.values().all(|group| group.voters.len() == 2), "{:?}", model.groups);
    }
}
