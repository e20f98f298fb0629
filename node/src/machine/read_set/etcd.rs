//! The part of a [`ReadSet`] that belongs to an etcd keyspace. It covers all branches of a transaction.

use super::ReadSet;
use crate::machine::etcd::{EXPIRED_PER_TICK, TRIMMED_PER_TICK, USED_RANGES, all_rows};
use crate::rows::etcd_state::EtcdState;
use crate::rows::fetched::RowPart;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::etcd::rows::{self, Event};
use shkv_proto::etcd::{self, EtcdCommand, EtcdWrite, KeyState, Keys, Position, Step};
use shkv_proto::keys::prefix_end;
use shkv_proto::message::RetryId;
use shkv_proto::reserved;

/// The state of the search in one entry.
pub struct EtcdReads {
    log_time_ms: u64,
    /// Upper bounds of the events that the entry trims, and of those that it strips.
    trimmed_max: usize,
    stripped_max: usize,
}

impl EtcdReads {
    pub fn at(log_time_ms: u64) -> Self {
        Self { log_time_ms, trimmed_max: 0, stripped_max: 0 }
    }

    /// Adds the rows of an [`EtcdWrite`], and returns its id.
    pub fn add_write(&mut self, head: &[u8], set: &mut ReadSet<'_>) -> Result<Option<RetryId>, CodecError> {
        let EtcdWrite { id, command, .. } = codec::decode_borrowed(head)?;
        match command {
            EtcdCommand::Enable if set.view.state.etcd.as_ref().is_none_or(|state| state.is_unused()) => {
                USED_RANGES.iter().for_each(|(start, end)| set.add_range(all_rows(start, *end), |_, _| false));
            }
            EtcdCommand::Txn(steps) => steps.iter().for_each(|step| self.add_step(step, set)),
            EtcdCommand::Revoke { lease } => self.trimmed_max += add_attached(lease, set),
            EtcdCommand::Enable
            | EtcdCommand::Compact { .. }
            | EtcdCommand::Grant { .. }
            | EtcdCommand::Renew { .. } => {}
        }
        Ok(id)
    }

    fn add_step(&mut self, step: &Step<'_>, set: &mut ReadSet<'_>) {
        match step {
            Step::If { compares, .. } => compares.iter().for_each(|it| _ = add_keys(it.keys, it.needs_values(), set)),
            // A later write of the entry may delete the key again.
            Step::Put { key, .. } => self.trimmed_max += 2 * add_keys(Keys::one(key), true, set),
            Step::Delete(keys) => self.trimmed_max += add_keys(*keys, true, set),
            Step::Skip(_) | Step::CheckRevision(_) => {}
        }
    }

    pub fn add_tick(&mut self, set: &mut ReadSet<'_>) {
        let Some(state) = set.view.state.etcd.as_ref().filter(|_| !set.is_ahead) else { return };
        let mut ended = 0;
        for lease in state.expired_leases(self.log_time_ms) {
            if ended >= EXPIRED_PER_TICK {
                set.is_complete = false; // earlier writes of the entry may have ended or renewed some
                break;
            }
            add_attached(lease, set);
            ended += 1 + state.leases()[&lease].row.keys as usize;
        }
        self.trimmed_max += ended + TRIMMED_PER_TICK;
        self.stripped_max += TRIMMED_PER_TICK;
    }

    /// Adds what the end of a restore reads.
    pub fn add_restored(set: &mut ReadSet<'_>) {
        set.add_row(reserved::ETCD_MARKER, RowPart::Whole);
        set.add_range(all_rows(reserved::ETCD_LEASES.start, Some(reserved::ETCD_LEASES.end)), |_, _| true);
    }

    /// Adds the events that the entry trims and strips.
    pub fn finish(self, set: &mut ReadSet<'_>) {
        let Some(state) = set.view.state.etcd.as_ref().filter(|_| !set.is_ahead) else { return };
        let ends = state.trim_ends(self.log_time_ms);
        let mut at = state.trimmed;
        for _ in 0..self.trimmed_max {
            if at.revision >= ends[1] {
                break;
            }
            set.add_row(&rows::successor_key(at), RowPart::Whole);
            // An event that is not cached counts as missing, so that the following revisions are read with it.
            let row = set.add_value(&rows::event_key(at));
            let event = row.as_deref().and_then(Event::decode);
            if let Some(deleted) = event.as_ref().filter(|event| !event.after.0.exists()) {
                set.add_row(&rows::index_key(deleted.key), RowPart::Whole);
            }
            at = event.map_or_else(|| Position::after(at.revision), |event| event.next());
        }
        ends.into_iter().filter(|end| at.revision >= *end).for_each(|end| self.add_stripped(state, end, set));
    }

    fn add_stripped(&self, state: &EtcdState, revision: i64, set: &mut ReadSet<'_>) {
        let mut at = state.stripped.max(state.trimmed).max(Position { revision, change: 0 });
        for _ in 0..self.stripped_max {
            let row = if at.revision == revision { set.add_value(&rows::event_key(at)) } else { None };
            let Some(event) = row.as_deref().and_then(Event::decode) else { return };
            at = event.next();
        }
    }
}

/// Adds the states of some keys, and returns how many of them may exist.
fn add_keys(keys: Keys<'_>, needs_values: bool, set: &mut ReadSet<'_>) -> usize {
    if keys.is_one() {
        let misses = set.misses.len();
        let state = set.add_value(&rows::index_key(keys.key));
        if needs_values && (state.is_some() || set.misses.len() > misses) {
            set.add_row(keys.key, RowPart::Whole);
        }
        return 1;
    }
    let range = rows::index_range(keys);
    let mut existing = Vec::new();
    set.add_range(all_rows(&range.start, Some(&range.end)), |row_key, state| {
        existing.extend(KeyState::decode(state).exists().then(|| row_key[rows::INDEX_PREFIX_BYTES..].to_vec()));
        existing.len() <= etcd::KEYS_MAX
    });
    existing.iter().filter(|_| needs_values).for_each(|key| set.add_row(key, RowPart::Whole));
    existing.len()
}

/// Adds the keys of a lease, and returns their number.
fn add_attached(lease: i64, set: &mut ReadSet<'_>) -> usize {
    let prefix = rows::attachment_key(lease, &[]);
    let end = prefix_end(&prefix);
    let has_keys =
        set.view.state.etcd.as_ref().and_then(|state| state.leases().get(&lease)).is_some_and(|it| it.row.keys > 0);
    if !has_keys && !set.has_earlier_changes() {
        return 0; // a scan sorts the memtable
    }
    let mut keys = Vec::new();
    set.add_range(all_rows(&prefix, end.as_deref()), |row_key, _| {
        keys.extend(row_key.strip_prefix(&prefix[..]).map(<[u8]>::to_vec));
        true
    });
    keys.iter().map(|key| add_keys(Keys::one(key), true, set)).sum()
}
