//! Keeps the disks of followers from blocking a shard for good. Pure.

use super::{LeaderReport, Planner};
use shkv_proto::map::{ReplicaInfo, ReplicaRole, ShardInfo};
use shkv_proto::message::ReplicaStatus;
use shkv_proto::{NodeId, ReplicaId};

/// Free space that a node with the default reserve keeps while it receives a snapshot.
const SNAPSHOT_FLOOR_BYTES: u64 = 64 << 20;
/// Removing a smaller replica frees too little to matter.
const REMOVED_BYTES_MIN: u64 = 1 << 20;
/// A full leader has at most this multiple of the free space of a majority. Flushes change it by less than that.
const LEADER_SPACE_FACTOR: u64 = 2;

impl Planner<'_> {
    fn free_bytes(&self, node: NodeId) -> u64 {
        let status = self.observed.nodes.get(&node).and_then(|report| report.status.as_ref());
        status.map_or(u64::MAX, |status| status.disk_free_bytes)
    }

    /// Returns whether a full node would still admit overwrites after they have used up the disks of a majority.
    pub(super) fn outlasts_majority(&self, shard: &ShardInfo, node: NodeId) -> bool {
        let least_bytes = self.free_bytes(node) / LEADER_SPACE_FACTOR;
        let is_fuller = |node| self.observed.has_full_disk(node) && self.free_bytes(node) < least_bytes;
        shard.voters().filter(|replica| is_fuller(replica.node)).count() * 2 >= shard.voters().count()
    }

    /// Returns a voter that can catch up only without its old rows, so that it is replaced like a lost one. It acknowledges
    /// no write, so the group already depends on the other voters, which must all be complete.
    pub(super) fn outgrown_replica(&mut self, shard: &ShardInfo, leader: &LeaderReport<'_>) -> Option<ReplicaId> {
        let behind = shard.replicas.iter().find(|replica| !self.is_complete(shard, leader, replica.id))?;
        let is_well = |replica: &ReplicaInfo| {
            let is_complete = replica.id == behind.id || self.is_complete(shard, leader, replica.id);
            is_complete && replica.role == ReplicaRole::Voter && self.is_up(replica.node)
        };
        let has_all_copies = shard.replicas.len() >= self.copies_possible(shard).max(3);
        if !has_all_copies || !shard.replicas.iter().all(is_well) || !self.fits_only_in_place(shard, leader, behind)? {
            return None;
        }
        let name = &self.before.map.node(behind.node)?.name;
        self.note(format!("shard {} is copied again, because {name} has no disk space to catch up", shard.id));
        Some(behind.id)
    }

    /// Returns whether a learner has filled its disk with rows that were deleted since, so that a new one would fit.
    pub(super) fn is_outgrown_learner(
        &self,
        shard: &ShardInfo,
        leader: &LeaderReport<'_>,
        learner: &ReplicaInfo,
    ) -> bool {
        // With the whole log, a new one would get the same puts instead of a snapshot.
        let is_log_cut = self.status_of(shard, leader.node).is_some_and(|status| status.log_first > 1);
        self.observed.has_full_disk(learner.node)
            && is_log_cut
            && !self.is_complete(shard, leader, learner.id)
            && self.fits_only_in_place(shard, leader, learner) == Some(true)
    }

    fn status_of(&self, shard: &ShardInfo, node: NodeId) -> Option<&ReplicaStatus> {
        Some(self.reported_replicas.get(&shard.id)?.iter().find(|(at, _)| *at == node)?.1)
    }

    /// Returns whether a replica lacks the space for the leader's log or snapshot, although its node could store the shard.
    fn fits_only_in_place(&self, shard: &ShardInfo, leader: &LeaderReport<'_>, replica: &ReplicaInfo) -> Option<bool> {
        let loads_at = |node| Some(&self.observed.nodes.get(&node)?.load.as_ref()?.shards);
        let status_at = |node| self.status_of(shard, node);
        // Both sizes are scaled by how the rows of the replica's node compress.
        let all_bytes: u64 = loads_at(replica.node)?.iter().filter_map(|load| load.bytes).sum();
        let disk_bytes = self.observed.nodes.get(&replica.node)?.rows_disk_bytes?;
        let disk_bytes_at = |node| {
            let bytes = loads_at(node)?.iter().find(|load| load.shard == shard.id)?.bytes?;
            let scaled = (u128::from(bytes) * u128::from(disk_bytes)).checked_div(all_bytes.into())?;
            Some((bytes, u64::try_from(scaled).ok()?))
        };
        let (_, stored) = disk_bytes_at(replica.node).filter(|(bytes, _)| *bytes >= REMOVED_BYTES_MIN)?;
        let (_, needed) = disk_bytes_at(leader.node)?;

        let needs_snapshot = status_at(replica.node)?.log_last + 1 < status_at(leader.node)?.log_first;
        if self.observed.has_full_disk(replica.node) {
            // It refuses the puts before the deletes. With a full leader, there are no such puts.
            let is_stuck = needs_snapshot || !self.observed.has_full_disk(leader.node);
            return Some(is_stuck && needed <= stored / 4 * 3);
        }
        let free = self.free_bytes(replica.node);
        let fits_beside = needed.saturating_add(needed / 4) <= free - SNAPSHOT_FLOOR_BYTES.min(free / 2);
        Some(needs_snapshot && !fits_beside && needed <= stored + free / 4)
    }
}
