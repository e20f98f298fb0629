//! The commands that bring a stream with its groups from one state to another. Pure.

use super::command::Command;
use super::preflight::CLOCK_TOLERANCE_MS;
use super::read::{Item, PART_ITEMS_MAX, chain};
use bytes::Bytes;
use shkv_server::redis_import::{EntryId, GroupDump, PendingEntry, StreamDump};
use std::collections::{BTreeMap, BTreeSet};

/// Returns a digest of all state besides the entries and the times.
pub fn state_digest(state: &StreamDump) -> u64 {
    let read = Vec::from_iter(state.groups.iter().map(|group| group.entries_read));
    chain(groups_digest(state), format!("{} {} {read:?}", state.added, state.deleted_id_max).as_bytes())
}

/// Returns whether a stream and its copy have the same state. The times of consumers cannot be copied.
pub fn are_equal([a, b]: [&StreamDump; 2], has_counters: bool) -> bool {
    let groups = BTreeMap::from_iter(b.groups.iter().map(|group| (&group.name, group)));
    let agrees = |own: &GroupDump| {
        let Some(other) = groups.get(&own.name) else { return false };
        // A server may compute a counter that is unknown, and limits it to the stream's counter.
        let read = own.entries_read.zip(other.entries_read).filter(|_| has_counters);
        read.is_none_or(|(own, other)| own.min(a.added) == other.min(b.added))
            && own.pending.iter().zip(&other.pending).all(|(own, other)| is_same_delivery([own, other]))
    };
    // A stream from Redis 6 has no deleted id, but no command resets the one that its copy gets.
    let has_same_deleted_id = a.deleted_id_max == b.deleted_id_max || a.deleted_id_max == EntryId::default();
    groups_digest(a) == groups_digest(b)
        && (!has_counters || (a.added == b.added && has_same_deleted_id))
        && a.groups.iter().all(agrees)
}

fn is_same_delivery([a, b]: [&PendingEntry; 2]) -> bool {
    a.consumer == b.consumer
        && a.deliveries == b.deliveries
        && a.delivered_ms.abs_diff(b.delivered_ms) <= CLOCK_TOLERANCE_MS
}

pub fn pending_count(state: &StreamDump) -> usize {
    state.groups.iter().map(|group| group.pending.len()).sum()
}

/// Returns a digest of the last id, the groups, their consumers and their pending entries, without times and counters.
fn groups_digest(state: &StreamDump) -> u64 {
    let of_group = |group: &GroupDump| {
        let start = chain(chain(0, &group.name), group.last_id.to_string().as_bytes());
        let consumers = group.consumers.iter().map(|(name, ..)| chain(start, name));
        let pending = group
            .pending
            .iter()
            .map(|it| chain(chain(start, &it.consumer), format!("{} {}", it.id, it.deliveries).as_bytes()));
        consumers.chain(pending).fold(start, u64::wrapping_add)
    };
    state.groups.iter().map(of_group).fold(chain(0, state.last_id.to_string().as_bytes()), u64::wrapping_add)
}

/// A stream that the target has already.
#[derive(Default)]
pub struct OldStream {
    pub state: StreamDump,
    /// The digest of each entry.
    pub entries: BTreeMap<EntryId, u64>,
}

/// Writes one stream.
///
/// An entry can stay pending after its deletion, but `XCLAIM` needs the entry. So a placeholder is added, claimed, and
/// then removed like the old entries that the source no longer has.
pub struct StreamWriter<'a> {
    key: &'a Bytes,
    state: &'a StreamDump,
    /// Its entries must be removed, unless the source turns out to have them.
    old: OldStream,
    /// The pending ids above the last entry of the target.
    unwritten: BTreeSet<EntryId>,
    first_id: Option<EntryId>,
    length: usize,
}

impl<'a> StreamWriter<'a> {
    pub fn new(key: &'a Bytes, state: &'a StreamDump, old: OldStream) -> Self {
        let pending = state.groups.iter().flat_map(|group| &group.pending).map(|pending| pending.id);
        let unwritten = pending.filter(|id| *id > old.state.last_id && *id <= state.last_id).collect();
        Self { key, state, old, unwritten, first_id: None, length: 0 }
    }

    /// Adds the next entries of the source. Returns `false` if one cannot be appended, and is not in the old stream.
    pub fn add(&mut self, entries: &[Item], out: &mut Vec<Command>) -> bool {
        for entry in entries {
            // An entry that is newer than the state belongs to a later change.
            let Some(id) = EntryId::from_text(&entry.words[0]).filter(|id| *id <= self.state.last_id) else { break };
            self.first_id.get_or_insert(id);
            self.length += 1;
            if id > self.old.state.last_id {
                self.unwritten.remove(&id);
                self.add_placeholders(id, out);
                out.push(Command::on("XADD", self.key).args(&entry.words));
            } else if self.old.entries.remove(&id) != Some(entry.digest()) {
                return false;
            }
        }
        true
    }

    fn add_placeholders(&mut self, last: EntryId, out: &mut Vec<Command>) {
        for id in self.unwritten.extract_if(..=last, |_| true) {
            out.push(Command::on("XADD", self.key).number(id).with("deleted 1"));
            self.old.entries.insert(id, 0);
        }
    }

    /// Writes the groups and the counters, which servers have from version 7 on, and removes the other entries.
    pub fn finish(mut self, has_counters: bool, out: &mut Vec<Command>) {
        let Self { key, state, .. } = self;
        self.add_placeholders(state.last_id, out);
        if self.length == 0 && self.old.state.groups.is_empty() {
            // No other command creates a stream without using up an id.
            out.push(Command::on("XGROUP CREATE", key).with("empty 0 MKSTREAM"));
            out.push(Command::on("XGROUP DESTROY", key).with("empty"));
        }
        let set_id = |length: usize| {
            let command = Command::on("XSETID", key).number(state.last_id);
            let added = state.added.max(length as u64);
            if has_counters {
                command.with("ENTRIESADDED").number(added).with("MAXDELETEDID").number(state.deleted_id_max)
            } else {
                command
            }
        };
        // Redis limits the counter of a group to its stream's counter.
        out.push(set_id(self.length + self.old.entries.len()));
        let mut old_groups = BTreeMap::from_iter(self.old.state.groups.iter().map(|group| (&group.name, group)));
        for group in &state.groups {
            write_group(key, group, old_groups.remove(&group.name), has_counters, out);
        }
        out.extend(old_groups.into_keys().map(|name| Command::on("XGROUP DESTROY", key).args([name])));
        if !self.old.entries.is_empty() {
            // Unlike `XDEL`, trimming keeps the lag of groups known.
            let inner =
                Vec::from_iter(self.old.entries.into_keys().filter(|id| self.first_id.is_some_and(|it| it < *id)));
            out.extend(
                inner.chunks(PART_ITEMS_MAX).map(|ids| ids.iter().fold(Command::on("XDEL", key), Command::number)),
            );
            out.extend([Command::on("XTRIM", key).with("MAXLEN").number(self.length), set_id(self.length)]);
        }
    }
}

fn write_group(key: &Bytes, group: &GroupDump, old: Option<&GroupDump>, has_counters: bool, out: &mut Vec<Command>) {
    let command = |name| Command::on(name, key).args([&group.name]);
    let position = command(if old.is_some() { "XGROUP SETID" } else { "XGROUP CREATE" }).number(group.last_id);
    out.push(match group.entries_read.filter(|_| has_counters) {
        Some(count) => position.with("ENTRIESREAD").number(count),
        None => position,
    });
    let mut old_pending = BTreeMap::from_iter(old.iter().flat_map(|old| &old.pending).map(|it| (it.id, it)));
    for entry in &group.pending {
        if old_pending.remove(&entry.id).is_none_or(|old| !is_same_delivery([old, entry])) {
            let claim = command("XCLAIM").args([&entry.consumer]).with("0").number(entry.id).with("FORCE JUSTID");
            out.push(claim.with("TIME").number(entry.delivered_ms).with("RETRYCOUNT").number(entry.deliveries));
        }
    }
    out.extend(old_pending.into_keys().map(|id| command("XACK").number(id)));
    let consumers = BTreeSet::from_iter(group.consumers.iter().map(|(name, ..)| name));
    let old_consumers = BTreeSet::from_iter(old.iter().flat_map(|old| &old.consumers).map(|(name, ..)| name));
    out.extend(consumers.difference(&old_consumers).map(|name| command("XGROUP CREATECONSUMER").args([*name])));
    out.extend(old_consumers.difference(&consumers).map(|name| command("XGROUP DELCONSUMER").args([*name])));
}
