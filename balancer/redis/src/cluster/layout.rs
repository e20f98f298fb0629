//! Assigns the slots to members. Pure.

use shkv_net::distance::PeerTime;
use shkv_proto::hashing::rendezvous_weight;
use shkv_proto::map::ShardInfo;
use shkv_proto::slots::{HashFunction, SLOTS, slots_of};
use shkv_proto::{NodeId, ShardId};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// Time within which all members learn of a new leader.
pub(super) const AGREED_AFTER: PeerTime = PeerTime::new(Duration::from_secs(2), 12);

/// A balancer with a listener for Redis Cluster.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) node: Option<NodeId>,
    /// `host:port`. For this member it may be a wildcard, or empty.
    pub(super) addr: String,
    pub(super) is_ready: bool,
    pub(super) is_own: bool,
}

/// Adjacent slots with one master.
#[derive(Clone, Debug)]
pub(super) struct SlotRange {
    pub(super) slots: Range<u16>,
    /// `None` if database 0 is not partitioned by slots.
    pub(super) shard: Option<ShardId>,
    /// The id of a member.
    pub(super) master: u64,
    /// Since when the master's node leads the slots; `None` if it does not.
    leads_since: Option<Instant>,
}

/// # Invariants
/// Except in the default, which is empty:
/// * `members` is sorted by id, and has this member and all masters.
/// * `ranges` is sorted, and has each slot once.
#[derive(Debug, Default)]
pub(super) struct Layout {
    pub(super) members: Vec<Member>,
    pub(super) ranges: Vec<SlotRange>,
    /// For each member, itself if it has slots. Otherwise it is shown as a replica of this master, because some
    /// clients drop all addresses that have no slots.
    pub(super) masters: BTreeMap<u64, u64>,
}

impl Layout {
    /// Gives the slots of each shard of database 0 to its leader. Without slots, the leader of most shards gets all.
    pub(super) fn new(
        mut members: Vec<Member>,
        shards: &[&ShardInfo],
        leaders: &BTreeMap<ShardId, NodeId>,
        before: &Self,
        now: Instant,
    ) -> Self {
        members.sort_by_key(|member| member.id);
        let assign = |slots: Range<u16>, shard: Option<ShardId>, leader: Option<NodeId>| {
            let leads = |member: &Member| leader.is_some() && member.node == leader;
            // All members select the same substitute for a leader without a listener.
            let rank = |it: &&Member| (it.is_ready, leads(it), rendezvous_weight(slots.start.into(), it.id));
            let master = members.iter().max_by_key(rank).expect("this member is listed");
            let same = before.range_of(slots.start).filter(|old| old.shard == shard && old.master == master.id);
            let leads_since = leads(master).then(|| same.and_then(|old| old.leads_since).unwrap_or(now));
            SlotRange { slots, shard, master: master.id, leads_since }
        };
        let mut ranges = Vec::new();
        for shard in shards.iter().filter(|shard| HashFunction::of(shard.keyspace) == HashFunction::Slots) {
            let slots = slots_of(&shard.part).filter(|slots| !slots.is_empty());
            ranges.extend(slots.map(|slots| assign(slots, Some(shard.id), leaders.get(&shard.id).copied())));
        }
        ranges.sort_by_key(|range| range.slots.start);
        if ranges.is_empty() {
            let mut led = BTreeMap::<NodeId, usize>::new();
            leaders.values().for_each(|node| *led.entry(*node).or_default() += 1);
            ranges.push(assign(0..SLOTS, None, led.into_iter().max_by_key(|(_, count)| *count).map(|(node, _)| node)));
        }
        let mut masters = BTreeMap::from_iter(members.iter().map(|member| (member.id, ranges[0].master)));
        masters.extend(ranges.iter().map(|range| (range.master, range.master)));
        Self { members, ranges, masters }
    }

    /// Returns the same layout, in which members without slots are masters, too.
    pub(super) fn without_replicas(&self) -> Self {
        let masters = self.members.iter().map(|member| (member.id, member.id)).collect();
        Self { members: self.members.clone(), ranges: self.ranges.clone(), masters }
    }

    pub(super) fn own(&self) -> &Member {
        self.members.iter().find(|member| member.is_own).expect("this member is listed")
    }

    pub(super) fn member(&self, id: u64) -> &Member {
        &self.members[self.members.partition_point(|member| member.id < id)]
    }

    /// Returns a master, and then its replicas.
    pub(super) fn group(&self, master: u64) -> impl Iterator<Item = &Member> {
        let replicas = self.members.iter().filter(move |it| it.id != master && self.masters[&it.id] == master);
        [self.member(master)].into_iter().chain(replicas)
    }

    pub(super) fn own_ranges(&self) -> impl Iterator<Item = &SlotRange> {
        self.ranges.iter().filter(|range| self.member(range.master).is_own)
    }

    /// Returns the ranges of this member, or of its master.
    pub(super) fn listed_ranges(&self) -> impl Iterator<Item = &SlotRange> {
        let master = self.members.iter().find(|member| member.is_own).map(|own| self.masters[&own.id]);
        self.ranges.iter().filter(move |range| Some(range.master) == master)
    }

    fn range_of(&self, slot: u16) -> Option<&SlotRange> {
        self.ranges.get(self.ranges.partition_point(|range| range.slots.end <= slot))
    }

    /// Returns the other member to which clients of a slot can be sent. It has led the slot for [`AGREED_AFTER`], and
    /// will itself wait that time before it redirects to a successor. So no redirect leads to a second one.
    pub(super) fn redirect_target(&self, slot: u16, now: Instant) -> Option<&Member> {
        let range = self.range_of(slot)?;
        let since = range.leads_since?;
        Some(self.member(range.master)).filter(|master| !master.is_own && now >= since + AGREED_AFTER.get())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use shkv_proto::KeyspaceId;
    use shkv_proto::map::Part;
    use shkv_proto::slots::FIRST_WITH_SLOTS;

    /// Returns the view of the first of three members, with a shard for each leader.
    pub(in crate::cluster) fn layout(keyspace: KeyspaceId, leaders: &[u64], before: &Layout, now: Instant) -> Layout {
        let member =
            |id| Member { id, node: Some(NodeId(id)), addr: format!("m{id}:7"), is_ready: true, is_own: id == 1 };
        let ids = || (1..).map(ShardId);
        let parts = ids().zip(Part::hash_split(leaders.len() as u32));
        let shards = Vec::from_iter(parts.map(|(id, part)| ShardInfo::new(id, keyspace, part, &[])));
        let leaders = ids().zip(leaders.iter().copied().map(NodeId)).collect();
        Layout::new([3, 1, 2].map(member).into(), &Vec::from_iter(&shards), &leaders, before, now)
    }

    #[test]
    fn redirects_wait_until_a_leader_is_agreed() {
        let start = Instant::now();
        let later = start + AGREED_AFTER.get();
        let targets = |layout: &Layout, now| {
            [0, 5_000, 9_000, 16_383].map(|slot| layout.redirect_target(slot, now).map(|it| it.id))
        };
        let first = layout(FIRST_WITH_SLOTS, &[1, 2, 3, 9], &Layout::default(), start);
        assert_eq!(targets(&first, start), [None; 4]);
        assert_eq!(targets(&first, later), [None, Some(2), Some(3), None]);
        let second = layout(FIRST_WITH_SLOTS, &[2, 2, 2, 9], &first, later);
        assert_eq!(targets(&second, later), [None, Some(2), None, None]);
    }

    #[test]
    fn one_member_has_a_database_without_slots() {
        let layout = layout(KeyspaceId(1), &[2, 3, 2], &Layout::default(), Instant::now());
        assert_eq!(Vec::from_iter(layout.ranges.iter().map(|it| (it.slots.clone(), it.master))), [(0..SLOTS, 2)]);
        assert_eq!(Vec::from_iter(layout.group(2).map(|member| member.id)), [2, 1, 3]);
    }
}
