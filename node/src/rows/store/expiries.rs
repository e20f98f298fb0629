//! Index of a shard's expiring rows in redb, sorted by expiry time. Shards without expiring rows have none.
//!
//! A key is the expiry time (u64, big-endian) followed by the key of the row; the value is the version of the row (u64, little-endian).
//! The index covers only flushed rows, so readers must check whether a memtable has a newer version or a tombstone.
//!
//! Below feature level 6 it is a plain table, and a flush reads each row that it replaces to remove its entry. Since then
//! it is a [tree](Tree) of blocks, and *lazy*: an entry leaves when compaction removes its row.
//!
//! # Invariants
//! * Each expiring row that no other row hides has an entry, with its version.
//! * For each entry, some table of the shard has a row with that key and expiry. So the index has no more entries than the
//!   tables have rows, and an entry is current unless a run has another row for its key.

use super::Store;
use super::blocks::block::RowBuffer;
use super::blocks::{CountedRows, MergedRows, RowTables, Tree};
use super::error::StoreError;
use super::stored_row::{StoredRow, split_row};
use super::transaction::{Table, Transaction};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use shkv_proto::message::NEVER;
use shkv_proto::{Feature, ShardId};
use std::ops::Bound;

/// Size of the expiry time at the start of an index key, in bytes.
const EXPIRY_BYTES: usize = 8;

/// An entry of the index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExpiringRow {
    position: Vec<u8>,
    /// The version of the row that expires; `None` if that row was replaced or deleted.
    pub version: Option<u64>,
}

impl ExpiringRow {
    pub(super) fn new(key: &[u8], expires: u64, version: Option<u64>) -> Self {
        Self { position: [&expires.to_be_bytes(), key].concat(), version }
    }

    /// Returns the entry that must leave the index when the stored row `newer` takes the place of `older`.
    #[inline]
    pub(super) fn of_replaced(key: &[u8], older: &[u8], newer: &[u8]) -> Option<Self> {
        let expires = expiry_of(older);
        (expires != NEVER && expires != expiry_of(newer)).then(|| Self::new(key, expires, None))
    }

    /// Returns the entry's key in the index, after which a later read can continue.
    #[must_use]
    pub fn position(&self) -> &[u8] {
        &self.position
    }

    /// Returns the key of the row.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.position[EXPIRY_BYTES..]
    }

    /// Returns the expiry time, in milliseconds since 1970.
    #[must_use]
    pub fn expires(&self) -> u64 {
        self.position.first_chunk().map_or(NEVER, |expires| u64::from_be_bytes(*expires))
    }
}

/// Returns the expiry time of a stored row; [`NEVER`] for a tombstone.
#[inline]
pub(super) fn expiry_of(stored: &[u8]) -> u64 {
    if stored.is_empty() { NEVER } else { split_row(stored).map_or(NEVER, |row| row.expires) }
}

/// Returns up to `count` entries that expire at or before `until`, sorted by expiry time, starting after the position
/// `after`. Outdated entries and tombstones count, so that the time is bounded.
pub(super) fn read(index: &RowTables, after: &[u8], until: u64, count: usize) -> Result<Vec<ExpiringRow>, StoreError> {
    let end = until.checked_add(1).map(u64::to_be_bytes);
    let end = end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
    let mut range = MergedRows::of_all(index, (Bound::Excluded(after), end), false)?;
    let mut entries = Vec::new();
    while entries.len() < count
        && let Some(entry) = range.next()?
    {
        let version = entry.stored().first_chunk().map(|version| u64::from_le_bytes(*version));
        entries.push(ExpiringRow { position: entry.key().to_vec(), version });
    }
    Ok(entries)
}

/// Removes the version of each entry whose row is hidden. That reads the filters of the runs, but not the base.
pub(super) fn mark_outdated(entries: &mut [ExpiringRow], rows: &RowTables) -> Result<(), StoreError> {
    #[cfg(debug_assertions)]
    if planted(Bug::HiddenExpiryTrusted) {
        return Ok(());
    }
    for entry in entries.iter_mut().filter(|entry| entry.version.is_some()) {
        if rows.get_in_runs(entry.key())?.is_some_and(|newest| expiry_of(&newest) != entry.expires()) {
            entry.version = None;
        }
    }
    Ok(())
}

/// A plain index in a write transaction. Its table is opened, and created if missing, when the first expiring row is written
/// or removed.
pub(super) struct PlainIndex<'a> {
    txn: &'a Transaction,
    name: String,
    table: Option<Table<'a>>,
}

impl<'a> PlainIndex<'a> {
    pub(super) fn new(txn: &'a Transaction, tree: Tree) -> Self {
        Self { txn, name: tree.plain_name(), table: None }
    }

    fn table(&mut self) -> Result<&mut Table<'a>, StoreError> {
        let table = match self.table.take() {
            Some(table) => table,
            None => self.txn.table(&self.name)?,
        };
        Ok(self.table.insert(table))
    }

    /// Adds an entry for a row, unless the row never expires. `stored` is the stored form of the row.
    pub(super) fn add(&mut self, key: &[u8], stored: &[u8]) -> Result<(), StoreError> {
        let StoredRow { version, expires, .. } = split_row(stored)?;
        if expires == NEVER {
            return Ok(());
        }
        let position = [&expires.to_be_bytes(), key].concat();
        self.table()?.insert(&position[..], &version.to_le_bytes()[..]).map(drop).map_err(StoreError::of)
    }

    /// Removes the entry of a row, and returns whether it had one. `stored` is the stored form of the row.
    pub(super) fn remove(&mut self, key: &[u8], stored: &[u8]) -> Result<bool, StoreError> {
        let expires = split_row(stored)?.expires;
        if expires == NEVER {
            return Ok(false);
        }
        let removed = self.table()?.remove(&[&expires.to_be_bytes(), key].concat()[..]).map_err(StoreError::of)?;
        Ok(removed.is_some())
    }
}

impl Store {
    /// Returns whether the entries of a shard's index leave with compaction, instead of with the flush.
    pub(super) fn has_lazy_index(&self, shard: ShardId) -> bool {
        self.has(Feature::ExpiryBlocks) && self.writes_blocks(shard)
    }

    /// Adds the entries with a version to a lazy index, and removes the others from it.
    pub(super) fn change_index(
        &self,
        txn: &Transaction,
        tree: Tree,
        mut entries: Vec<ExpiringRow>,
    ) -> Result<(), StoreError> {
        if entries.is_empty() {
            return Ok(());
        }
        entries.sort_unstable_by(|one, other| one.position.cmp(&other.position));
        entries.dedup();
        let mut buffer = RowBuffer::default();
        for ExpiringRow { position, version } in &entries {
            buffer.push(position, |out| out.extend(version.iter().flat_map(|version| version.to_le_bytes())));
        }
        self.put_blocks(txn, tree, buffer.rows(), CountedRows::default())?;
        self.close_newest_run(tree);
        Ok(())
    }

    /// Adds the expiring rows of a received snapshot to the staged index.
    pub(super) fn stage_expiries(
        &self,
        txn: &Transaction,
        shard: ShardId,
        rows: &[(Bytes, Bytes)],
        is_lazy: bool,
    ) -> Result<(), StoreError> {
        #[cfg(debug_assertions)]
        if planted(Bug::ExpiriesNotSent) {
            return Ok(());
        }
        let tree = Tree::StagedExpiries(shard);
        if !is_lazy {
            let mut index = PlainIndex::new(txn, tree);
            return rows.iter().try_for_each(|(key, stored)| index.add(key, stored));
        }
        let mut entries = Vec::new();
        for (key, stored) in rows {
            let StoredRow { version, expires, .. } = split_row(stored)?;
            entries.extend((expires != NEVER).then(|| ExpiringRow::new(key, expires, Some(version))));
        }
        self.change_index(txn, tree, entries)
    }
}
