//! Removes the shards of dropped keyspaces and the old shards of resharded ones, once no other shard needs them. Pure.

use super::{Planner, Step};
use shkv_proto::map::{ReplicaInfo, ReplicaRole, ShardInfo};
use shkv_proto::message::ChangeReplicas;
use shkv_proto::{NodeId, ReplicaId};

impl Planner<'_> {
    /// Removes a shard that belongs to no keyspace. Other shards may still hold locks of transactions that it has coordinated, and ask it
    /// for their outcome. Until these transactions are finished, its leader refuses to remove the other replicas, and the last replica
    /// refuses to be deleted. The last replica is the leader: it has all outcomes, and no other replica can take over.
    pub(super) fn remove_unused_shard(&mut self, shard: &ShardInfo) {
        let (observed, epoch) = (self.observed, self.before.map.epoch);
        let has_current_map = |node: NodeId| {
            let status = observed.nodes.get(&node).and_then(|report| report.status.as_ref());
            status.is_some_and(|status| status.epoch >= epoch)
        };
        if let Some(leader) = self.leader_report(shard) {
            if self.after.map.node(leader.node).is_none() {
                return;
            }
            self.sync_with_group(shard, &leader, None);
            let Some(info) = self.after.map.shards.iter_mut().find(|info| info.id == shard.id) else { return };
            info.replicas.retain(|replica| leader.has(replica.id));
            // An outdated status may have removed the leader from the map. It is the replica that stays, and a shard needs a voter.
            if info.replicas.iter().all(|replica| replica.id != leader.replica) {
                info.replicas.retain(|replica| replica.node != leader.node);
                info.replicas.push(ReplicaInfo { id: leader.replica, node: leader.node, role: ReplicaRole::Voter });
                info.replicas.sort_unstable_by_key(|replica| replica.id);
            }
            if info.replicas != shard.replicas || !leader.group.outgoing.is_empty() || !has_current_map(leader.node) {
                return;
            }
            let members = leader.group.voters.iter().chain(&leader.group.learners);
            let other_members: Vec<ReplicaId> = members.copied().filter(|id| *id != leader.replica).collect();
            self.steps.push(if other_members.is_empty() {
                Step::Remove(shard.id, leader.node, leader.replica)
            } else {
                let change = ChangeReplicas {
                    from: leader.group.voters.clone(),
                    remove: other_members,
                    ..ChangeReplicas::default()
                };
                Step::Change(shard.id, leader.node, change)
            });
            return;
        }
        // A shard that has lost its majority for good can never report its decisions again.
        let is_gone = |replica: &&ReplicaInfo| match self.is_up(replica.node) {
            true => has_current_map(replica.node) && !self.has_replica(replica.node, shard.id, replica.id),
            false => self.evacuating.contains(&replica.node),
        };
        if shard.voters().filter(is_gone).count() * 2 >= shard.voters().count() {
            self.after.map.shards.retain(|info| info.id != shard.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::simulation::Model;
    use crate::control::admin;
    use shkv_proto::map::Part;
    use shkv_proto::message::NewShard;

    #[test]
    fn dropped_shard_with_unlisted_leader_is_removed() {
        let mut model = Model::new(3, 1, 3);
        model.settle();
        let all = [NewShard { part: Part::all(), pinned: vec![] }];
        model.command(|state, observed| admin::create_keyspace(state, observed, "short", 3, &all)).unwrap();
        model.settle();
        let info = model.state.map.shards.last_mut().unwrap();
        let shard = info.id;
        let leader = model.groups[&shard].leader.unwrap();
        info.replicas.retain(|replica| replica.id != leader);
        model.command(|state, _| admin::drop_keyspace(state, "short")).unwrap();
        model.settle(); // checks every map
        assert!(model.state.map.shard(shard).is_none());
        assert!(model.nodes.values().all(|node| !node.replicas.contains_key(&shard)));
    }
}
