//! The disk space of the [history tables](super::history_table): removes what no mark needs, and evicts the oldest history when the
//! tables exceed their budget.
//!
//! Each replica does this by itself. A transaction that removes needed rows also raises the table's floor, so every read snapshot either has
//! all rows of a mark or shows that it does not.

use super::error::StoreError;
use super::history_table::{self, CHANGES, END_KEY, Header, HistoryTable, OLD_ROWS, changes_key, split_old_row_key};
use super::stored_row::decode_row;
use super::transaction::{Table, Transaction, yield_every_few_rows};
use super::{ReplicaMeta, SMALL_WRITE_BYTES_MAX, Store};
use crate::rows::marks::Retention;
use crate::rows::shard_state::ShardState;
use bytes::Bytes;
use parking_lot::Mutex;
use redb::ReadableTable;
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::BTreeMap;

/// Bytes of a table that one step of a trim examines.
const STEP_BYTES: u64 = if cfg!(test) { 64 } else { 4 << 20 };
/// A trim must examine this many bytes for each byte that flushes add concurrently. Otherwise it could fall behind.
const EXAMINED_PER_ADDED: u64 = 3;
/// A trim starts once the marks that were removed since the last one are this part of the remaining marks.
const REMOVED_DIVISOR: u64 = 8;
/// This part of a shard's marks is evicted at a time.
const GIVEN_UP_DIVISOR: usize = 4;

/// The state of all history tables of a node.
#[derive(Debug, Default)]
pub struct HistorySpace {
    tables: Mutex<BTreeMap<ShardId, TableState>>,
}

/// The state of a history table as of the shard's last flush.
#[derive(Clone, Debug)]
struct TableState {
    keyspace: KeyspaceId,
    /// The floor may be higher than the stored one until the next step of the trim.
    header: Header,
    retention: Retention,
    /// The shard's revision.
    revision: u64,
    /// [`Retention::removals`] when the last trim started.
    trimmed_removals: u64,
    trim: Option<Trim>,
}

/// A pass over a table.
#[derive(Clone, Debug)]
struct Trim {
    /// The first key that was not examined yet.
    position: Vec<u8>,
    /// Bytes that must be examined before the next flush.
    debt_bytes: u64,
    /// Whether it removes history that was evicted.
    gives_up: bool,
}

impl TableState {
    fn start_trim(&mut self, gives_up: bool) {
        self.trimmed_removals = self.retention.removals;
        self.trim = Some(Trim { position: vec![CHANGES], debt_bytes: 0, gives_up });
    }

    fn start_trim_if_due(&mut self) {
        let removals = self.retention.removals.saturating_sub(self.trimmed_removals);
        let is_due = removals > self.retention.revisions.len() as u64 / REMOVED_DIVISOR;
        if is_due && self.trim.is_none() && self.header.bytes > 0 {
            self.start_trim(false);
        }
    }

    /// Evicts the history before a revision.
    fn raise_floor(&mut self, floor: u64) {
        self.header.floor = floor;
        self.retention.revisions.retain(|revision| *revision >= floor);
        self.start_trim(true);
    }

    fn is_giving_up(&self) -> bool {
        self.trim.as_ref().is_some_and(|trim| trim.gives_up)
    }
}

impl HistorySpace {
    /// Returns the bytes of all tables.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.tables.lock().values().map(|table| table.header.bytes).sum()
    }

    /// Returns the bytes of the tables of each keyspace.
    pub(super) fn bytes_by_keyspace(&self) -> BTreeMap<KeyspaceId, u64> {
        by_keyspace(self.tables.lock().values(), |table| table.header.bytes)
    }

    /// Returns the header of a shard's table, if it has one.
    pub(super) fn header(&self, shard: ShardId) -> Option<Header> {
        self.tables.lock().get(&shard).map(|table| table.header)
    }

    /// Records the state of a table after a flush.
    pub(super) fn update(
        &self,
        shard: ShardId,
        keyspace: KeyspaceId,
        header: Header,
        retention: Retention,
        revision: u64,
    ) {
        let mut tables = self.tables.lock();
        let new = || TableState {
            keyspace,
            header,
            retention: Retention::default(),
            revision,
            trimmed_removals: 0,
            trim: None,
        };
        let table = tables.entry(shard).or_insert_with(new);
        if let Some(trim) = &mut table.trim {
            trim.debt_bytes += EXAMINED_PER_ADDED * header.bytes.saturating_sub(table.header.bytes);
        }
        table.keyspace = keyspace;
        table.header = header;
        table.retention = retention;
        table.revision = revision;
        table.start_trim_if_due();
    }

    pub(super) fn remove(&self, shard: ShardId) {
        self.tables.lock().remove(&shard);
    }

    /// Evicts the oldest history of the keyspace that has the most, until the tables are expected to fit into `bytes_max`. Returns whether it did so.
    pub fn limit_to(&self, bytes_max: u64) -> bool {
        let mut tables = self.tables.lock();
        let mut has_given_up = false;
        loop {
            let expected = |table: &TableState| match table.is_giving_up() {
                true => table.header.bytes - table.header.bytes / GIVEN_UP_DIVISOR as u64,
                false => table.header.bytes,
            };
            let keyspaces = by_keyspace(tables.values(), expected);
            if keyspaces.values().sum::<u64>() <= bytes_max {
                return has_given_up;
            }
            // If all tables of that keyspace are being trimmed, the next call continues. Its neighbours must not pay until then.
            let payer = keyspaces.iter().max_by_key(|(_, bytes)| **bytes).map(|(keyspace, _)| *keyspace);
            let must_pay = |table: &TableState| bytes_max == 0 || Some(table.keyspace) == payer;
            let candidates = tables.values_mut().filter(|it| must_pay(it) && it.header.bytes > 0 && !it.is_giving_up());
            let Some(largest) = candidates.max_by_key(|table| table.header.bytes) else { return has_given_up };
            let revisions = &largest.retention.revisions;
            let floor = revisions.get(revisions.len().div_ceil(GIVEN_UP_DIVISOR)).filter(|_| bytes_max > 0);
            largest.raise_floor(floor.copied().unwrap_or(largest.revision));
            has_given_up = true;
        }
    }

    /// Returns whether no trim is in progress.
    #[must_use]
    pub fn is_trimmed(&self) -> bool {
        self.tables.lock().values().all(|table| table.trim.is_none())
    }

    /// Returns whether trims must continue before the next flush.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.tables.lock().values().filter_map(|table| table.trim.as_ref()).any(|trim| trim.debt_bytes >= STEP_BYTES)
    }

    fn most_urgent(&self) -> Option<(ShardId, TableState)> {
        let tables = self.tables.lock();
        let urgency =
            |table: &TableState| table.trim.as_ref().map(|trim| (trim.debt_bytes / STEP_BYTES, trim.gives_up));
        let (shard, table) =
            tables.iter().filter(|(_, table)| table.trim.is_some()).max_by_key(|(_, table)| urgency(table))?;
        Some((*shard, table.clone()))
    }
}

fn by_keyspace<'a>(
    tables: impl Iterator<Item = &'a TableState>,
    bytes: impl Fn(&TableState) -> u64,
) -> BTreeMap<KeyspaceId, u64> {
    let mut sums = BTreeMap::new();
    tables.for_each(|table| *sums.entry(table.keyspace).or_default() += bytes(table));
    sums
}

impl Store {
    /// Returns the state of the history tables.
    #[must_use]
    pub fn history(&self) -> &std::sync::Arc<HistorySpace> {
        &self.history
    }

    /// Reads the state of a shard's history table, when the store is opened or a snapshot was installed.
    pub(super) fn load_history(&self, shard: ShardId, meta: &ReplicaMeta) -> Result<(), StoreError> {
        self.history.remove(shard);
        let read = self.current.begin_read()?;
        let Some(HistoryTable { header, .. }) = HistoryTable::open(&read, shard)? else { return Ok(()) };
        let state =
            ShardState::decode(self.base(shard)?.shard_state()).map_err(|error| StoreError(error.to_string()))?;
        let mut retention = state.marks.retention();
        retention.revisions.retain(|revision| *revision >= header.floor);
        self.history.update(shard, meta.keyspace, header, retention, meta.revision);
        Ok(())
    }

    /// Stages rows of the history table in a Raft snapshot, like [`Store::stage`].
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn stage_history(&self, shard: ShardId, rows: &[(Bytes, Bytes)], durable: bool) -> Result<(), StoreError> {
        let work = |txn: &Transaction| {
            let mut table: Table<'_> = txn.table(&history_table::staged_name(shard))?;
            for (number, (key, value)) in rows.iter().enumerate() {
                yield_every_few_rows(number);
                table.insert(&key[..], &value[..]).map_err(StoreError::of)?;
            }
            Ok(())
        };
        let bytes: usize = rows.iter().map(|(key, value)| key.len() + value.len()).sum();
        if durable { self.write(work) } else { self.write_unsynced(SMALL_WRITE_BYTES_MAX + 2 * bytes as u64, work) }
    }

    /// Replaces a shard's history table by one without rows, which can be read from `floor` on.
    pub(super) fn clear_history(&self, txn: &Transaction, shard: ShardId, floor: u64) -> Result<Header, StoreError> {
        self.dropped_tables.add(txn, &history_table::name(shard))?;
        let header = Header { bytes: 0, floor };
        header.write(&mut history_table::open_for_writing(txn, shard)?)?;
        Ok(header)
    }

    /// Takes the next step of a trim of a history table, which writes at most `bytes_max` of pages. Returns `false` if
    /// there is none.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn trim_history(&self, bytes_max: u64) -> Result<bool, StoreError> {
        let Some((shard, mut state)) = self.history.most_urgent() else { return Ok(false) };
        let examined_max = STEP_BYTES.min(bytes_max / 2);
        self.write_unsynced(SMALL_WRITE_BYTES_MAX + 2 * examined_max, |txn| {
            if state.header.floor >= state.revision {
                state.header = self.clear_history(txn, shard, state.header.floor)?;
                state.trim = None;
                return Ok(());
            }
            let mut table = history_table::open_for_writing(txn, shard)?;
            let removed = step(&mut table, &mut state, examined_max)?;
            state.header.bytes = state.header.bytes.saturating_sub(removed);
            state.header.write(&mut table)
        })?;
        state.start_trim_if_due();
        self.history.tables.lock().insert(shard, state);
        Ok(true)
    }
}

/// Removes the unneeded rows among the next `examined_max` bytes of a table, and advances its trim. Returns the bytes removed.
fn step(table: &mut Table<'_>, state: &mut TableState, examined_max: u64) -> Result<u64, StoreError> {
    let Some(Trim { position, debt_bytes, gives_up }) = state.trim.take() else { return Ok(0) };
    // Unneeded changes are the first ones, so the others are not examined.
    let is_in_changes = position[0] == CHANGES;
    let changes_after = state.retention.changes_after.unwrap_or(state.revision).max(state.header.floor);
    let end = if is_in_changes { changes_key(changes_after + 1).max(position.clone()) } else { END_KEY.to_vec() };
    let mut next = is_in_changes.then(|| vec![OLD_ROWS]);
    let mut unneeded = Vec::new();
    let (mut examined, mut removed) = (0, 0);
    for (number, row) in table.range(&position[..]..&end[..]).map_err(StoreError::of)?.enumerate() {
        yield_every_few_rows(number);
        let (key, value) = row.map_err(StoreError::of)?;
        if examined >= examined_max {
            next = Some(key.value().to_vec());
            break;
        }
        let bytes = (key.value().len() + value.value().len()) as u64;
        examined += bytes;
        if is_in_changes
            || !state.retention.needs(decode_row(value.value())?.version, split_old_row_key(key.value())?.1)
        {
            unneeded.push(key.value().to_vec());
            removed += bytes;
        }
    }
    for (number, key) in unneeded.iter().enumerate() {
        yield_every_few_rows(number);
        table.remove(&key[..]).map_err(StoreError::of)?;
    }
    state.trim = next.map(|position| Trim { position, debt_bytes: debt_bytes.saturating_sub(examined), gives_up });
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspace_that_uses_the_space_loses_its_history() {
        let space = HistorySpace::default();
        // The quiet keyspace has the largest table, and the busy one the most bytes.
        for (shard, keyspace, bytes) in [(1, 1, 120), (2, 2, 100), (3, 2, 100), (4, 2, 100)] {
            let retention = Retention { revisions: vec![1, 2, 3, 4], ..Retention::default() };
            space.update(ShardId(shard), KeyspaceId(keyspace), Header { bytes, floor: 0 }, retention, 5);
        }
        let floors = || [1, 2, 3, 4].map(|shard| space.header(ShardId(shard)).unwrap().floor);
        assert!(space.limit_to(200));
        assert_eq!(floors(), [0, 2, 2, 2]);
        assert!(!space.limit_to(200), "the trims of the busy keyspace come first");
        assert!(space.limit_to(0));
        assert_eq!(floors(), [5, 2, 2, 2]);
    }
}
