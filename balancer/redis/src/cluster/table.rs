//! The table of masters on which all members agree, and the rules by which it changes. Pure.
//!
//! Each change costs every client a redirect, and some an error. A master can serve a shard that it does not lead, so
//! slots move at once only if their master leaves.

use super::slot_set::SlotSet;
use serde::{Deserialize, Serialize};
use shkv_proto::NodeId;
use shkv_proto::hashing::rendezvous_weight;
use std::ops::Range;

/// The row `slots` of the system shard. Later releases may add fields.
///
/// # Invariants
/// * Unless `members` is empty, exactly one member has each slot.
/// * `epoch` rises with each change, and no member's epoch exceeds it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Table {
    pub(super) epoch: u64,
    /// The members that serve clients, in the order in which they were added.
    pub(super) members: Vec<Member>,
}

/// A balancer with a listener for Redis Cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Member {
    pub(super) id: u64,
    /// `host:port`.
    pub(super) addr: String,
    pub(super) slots: SlotSet,
    /// The epoch of the table in which it was added, or its slots have last changed.
    pub(super) epoch: u64,
}

/// A member whose announcement a majority of the nodes relays.
#[derive(Clone, Debug)]
pub(super) struct Announced {
    pub(super) id: u64,
    pub(super) node: Option<NodeId>,
    pub(super) addr: String,
    /// Without this it keeps its slots, as after an outage from which it has yet to recover, but gets no others.
    pub(super) is_ready: bool,
}

/// The slots of a shard, or all slots of a database that is not partitioned by them.
#[derive(Clone, Debug)]
pub(super) struct Unit {
    pub(super) slots: Range<u16>,
    /// `None` during an election.
    pub(super) leader: Option<NodeId>,
}

impl Unit {
    /// Returns the member that should have its slots. All members select the same substitute for a leader that has no
    /// listener.
    pub(super) fn best_master(&self, announced: &[Announced]) -> Option<u64> {
        let leads = |member: &Announced| self.leader.is_some() && member.node == self.leader;
        let rank = |member: &&Announced| (leads(member), rendezvous_weight(self.slots.start.into(), member.id));
        announced.iter().filter(|member| member.is_ready).max_by_key(rank).map(|member| member.id)
    }
}

impl Table {
    /// Decodes the row. Returns `None` if it is malformed, or violates the invariants.
    pub(super) fn decode(row: &[u8]) -> Option<Self> {
        serde_json::from_slice(row).ok().filter(Self::has_each_slot_once)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("it has no map")
    }

    /// Returns the table that should replace this one, if any. `units` must cover all slots. Those in `moving` go to
    /// their best master even if they have one.
    pub(super) fn next(&self, announced: &[Announced], units: &[Unit], moving: &SlotSet) -> Option<Self> {
        let find = |id| announced.iter().find(|it| it.id == id);
        let staying = |member: &Member| Some(Member { addr: find(member.id)?.addr.clone(), ..member.clone() });
        let mut next = Self { epoch: self.epoch, members: self.members.iter().filter_map(staying).collect() };
        for new in announced.iter().filter(|it| it.is_ready && self.member(it.id).is_none()) {
            next.members.push(Member { id: new.id, addr: new.addr.clone(), ..Member::default() });
        }

        let lost = next.assigned().complement();
        let free = lost.union(moving);
        let remaining = Vec::from_iter(next.members.iter().filter(|it| !it.slots.is_empty()).map(|it| it.id));
        for unit in units {
            let slots = free.intersection(&unit.slots.clone().into());
            if !slots.is_empty() {
                next.assign(&slots, unit.best_master(announced)?);
            }
        }
        // Some clients keep only the addresses of masters. They would have none left if a sole master stopped next.
        if let [last] = remaining[..]
            && next.member(last).is_some_and(|member| member.slots.is_all())
            && let Some(replica) = announced.iter().find(|it| it.is_ready && it.id != last)
        {
            next.assign(&lost, replica.id);
        }
        if next == *self {
            return None;
        }

        next.epoch += 1;
        for member in &mut next.members {
            if self.member(member.id).is_none_or(|before| before.slots != member.slots) {
                member.epoch = next.epoch;
            }
        }
        debug_assert!(next.has_each_slot_once(), "{next:?}");
        Some(next)
    }

    /// Returns the table in which the oldest member has all slots. So they move only if that member leaves, and then
    /// to one that clients have known for long.
    pub(super) fn with_one_master(&self) -> Self {
        let mut table = self.clone();
        if let Some(oldest) = self.members.first() {
            table.assign(&SlotSet::all(), oldest.id);
        }
        table
    }

    pub(super) fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    fn assign(&mut self, slots: &SlotSet, master: u64) {
        for member in &mut self.members {
            member.slots = if member.id == master { member.slots.union(slots) } else { member.slots.without(slots) };
        }
    }

    fn assigned(&self) -> SlotSet {
        self.members.iter().flat_map(|member| member.slots.ranges()).collect()
    }

    fn has_each_slot_once(&self) -> bool {
        let assigned = self.assigned();
        assigned.is_all() && self.members.iter().map(|member| member.slots.len()).sum::<usize>() == assigned.len()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use shkv_proto::slots::SLOTS;

    fn announced(ids: &[u64]) -> Vec<Announced> {
        let member =
            |id: &u64| Announced { id: *id, node: Some(NodeId(*id)), addr: format!("m{id}:7"), is_ready: true };
        ids.iter().map(member).collect()
    }

    fn units(leaders: [u64; 4]) -> Vec<Unit> {
        let unit = |(at, node)| Unit { slots: at * (SLOTS / 4)..(at + 1) * (SLOTS / 4), leader: Some(NodeId(node)) };
        (0..4).zip(leaders).map(unit).collect()
    }

    /// Returns the first table of the members 1 to 3, with a quarter of the slots for each leader.
    pub(in crate::cluster) fn first(leaders: [u64; 4]) -> Table {
        Table::default().next(&announced(&[1, 2, 3]), &units(leaders), &SlotSet::default()).unwrap()
    }

    /// Returns the id, the quarters and the epoch of each member.
    fn summary(table: &Table) -> Vec<(u64, Vec<u16>, u64)> {
        let quarters = |member: &Member| (0..4).filter(|at| member.slots.has(at * (SLOTS / 4))).collect();
        table.members.iter().map(|member| (member.id, quarters(member), member.epoch)).collect()
    }

    #[test]
    fn slots_stay_with_a_master_that_no_longer_leads() {
        let table = first([1, 2, 3, 3]);
        let members = announced(&[1, 2, 3]);
        assert_eq!(table.next(&members, &units([2, 2, 2, 2]), &SlotSet::default()), None);
        let moved = table.next(&members, &units([2, 2, 2, 2]), &(0..SLOTS / 4).into()).unwrap();
        assert_eq!(summary(&moved), [(1, vec![], 2), (2, vec![0, 1], 2), (3, vec![2, 3], 1)]);
    }

    #[test]
    fn lost_master_is_replaced_and_returns_without_slots() {
        let led = units([2, 2, 3, 3]);
        let without = first([1, 2, 3, 3]).next(&announced(&[2, 3]), &led, &SlotSet::default()).unwrap();
        assert_eq!(summary(&without), [(2, vec![0, 1], 2), (3, vec![2, 3], 1)]);
        let with = without.next(&announced(&[1, 2, 3]), &units([1, 2, 3, 3]), &SlotSet::default()).unwrap();
        assert_eq!(summary(&with), [(2, vec![0, 1], 2), (3, vec![2, 3], 1), (1, vec![], 3)]);
        assert_eq!(summary(&with.with_one_master())[0].1, [0, 1, 2, 3]);
    }

    #[test]
    fn replica_takes_over_rather_than_the_last_master() {
        let next = first([2, 2, 3, 3]).next(&announced(&[1, 3]), &units([3, 3, 3, 3]), &SlotSet::default()).unwrap();
        assert_eq!(summary(&next), [(1, vec![0, 1], 2), (3, vec![2, 3], 1)]);
    }

    #[test]
    fn member_that_is_not_ready_keeps_its_slots_but_gets_none() {
        let table = first([1, 2, 3, 3]);
        let mut members = announced(&[1, 2, 4]);
        members[1].is_ready = false;
        members[2].is_ready = false;
        let next = table.next(&members, &units([1, 2, 2, 4]), &SlotSet::default()).unwrap();
        assert_eq!(summary(&next), [(1, vec![0, 2, 3], 2), (2, vec![1], 1)]);
        assert_eq!(table.next(&members[1..], &units([1, 2, 3, 3]), &SlotSet::default()), None);
    }

    #[test]
    fn row_has_its_stored_form() {
        let row = r#"{"epoch":4,"members":[{"id":9,"addr":"a:7","slots":[{"start":0,"end":16384}],"epoch":3}]}"#;
        assert_eq!(Table::decode(row.as_bytes()).unwrap().encode(), row.as_bytes());
        assert_eq!(Table::decode(row.replace("16384", "16383").as_bytes()), None);
    }
}
