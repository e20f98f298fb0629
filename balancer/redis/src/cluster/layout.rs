//! The masters and replicas that one member shows to a client. Pure.

use super::slot_set::SlotSet;
use super::table::{Member, Table};

/// A [`Table`] with at least one member, as one member sees it.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) table: Table,
    /// This member. The table lacks it while it is not ready, or has withdrawn.
    pub(super) own: Member,
    /// Whether members without slots are replicas of the master of slot 0. Some clients drop all other addresses.
    has_replicas: bool,
    /// The slots whose keys this member lists: its own, or those of its master.
    pub(super) listed: SlotSet,
}

impl Layout {
    /// `own` is used if the table lacks that member.
    pub(super) fn new(table: Table, own: &Member, has_replicas: bool) -> Self {
        let found = table.member(own.id).cloned();
        let is_in_table = found.is_some();
        let own = found.unwrap_or_else(|| own.clone());
        let mut layout = Self { table, own, has_replicas, listed: SlotSet::default() };
        if is_in_table {
            layout.listed = layout.master_for(&layout.own).slots.clone();
        }
        layout
    }

    /// Returns the layout of a cluster that has only this member.
    pub(super) fn alone(id: u64, addr: String) -> Self {
        let own = Member { id, addr, slots: SlotSet::all(), epoch: 0 };
        Self::new(Table { epoch: 0, members: vec![own.clone()] }, &own, true)
    }

    pub(super) fn is_in_table(&self) -> bool {
        self.table.member(self.own.id).is_some()
    }

    pub(super) fn master_of_slot(&self, slot: u16) -> &Member {
        self.table.members.iter().find(|member| member.slots.has(slot)).expect("each slot has a master")
    }

    /// Returns the master of a replica, or else the member itself.
    pub(super) fn master_for<'a>(&'a self, member: &'a Member) -> &'a Member {
        if self.has_replicas && member.slots.is_empty() { self.master_of_slot(0) } else { member }
    }

    pub(super) fn masters(&self) -> impl Iterator<Item = &Member> {
        self.table.members.iter().filter(|member| self.master_for(member).id == member.id)
    }

    pub(super) fn replicas<'a>(&'a self, master: &'a Member) -> impl Iterator<Item = &'a Member> {
        self.table.members.iter().filter(|member| member.id != master.id && self.master_for(member).id == master.id)
    }
}
