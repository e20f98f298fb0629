//! The table `history/SHARD`: the old rows that marks show, and the changes of a shard with a history. Other shards have no such table.
//!
//! | key | value |
//! |---|---|
//! | 0 | the [`Header`] |
//! | 1, revision of the last change | a block of [changes](crate::rows::change_log) |
//! | 2, the row's key, 0, 0, revision that replaced the row | the stored row |
//!
//! Revisions are big-endian. In a row's key each byte 0 is followed by 255, so that old rows are sorted by key, and then by age.

use super::error::StoreError;
use super::stored_row::{StoredRow, decode_row, encode_row, is_row};
use super::tables::{Rows, STAGED, rows_named};
use super::transaction::{Table, Transaction};
use crate::rows::arena::Slot;
use crate::rows::change_log::ChangeReader;
use crate::rows::marks::Retention;
use crate::rows::memtable::Memtable;
use redb::{OwnedAccessGuard, ReadTransaction, ReadableTable, TableError};
use shkv_proto::ShardId;
use shkv_proto::limits::KEY_BYTES_MAX;
use shkv_proto::message::Scan;
use std::ops::Bound;

const HEADER_KEY: &[u8] = &[0];
/// First byte of the keys of changes.
pub(super) const CHANGES: u8 = 1;
/// First byte of the keys of old rows.
pub(super) const OLD_ROWS: u8 = 2;
/// Greater than all keys.
pub(super) const END_KEY: &[u8] = &[3];
const REVISION_BYTES: usize = 8;
/// Number of versions of one key that a scan passes before it searches the next key.
const PASSED_MAX: usize = if cfg!(test) { 2 } else { 8 };

type Guard = OwnedAccessGuard<&'static [u8]>;

/// The first row of the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Header {
    /// Bytes of the keys and values of the other rows.
    pub bytes: u64,
    /// The lowest revision at which rows can be read, and after which changes can. Above 0 once the replica has evicted history.
    pub floor: u64,
}

impl Header {
    fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes.as_chunks() {
            ([bytes, floor], []) => Some(Self { bytes: u64::from_le_bytes(*bytes), floor: u64::from_le_bytes(*floor) }),
            _ => None,
        }
    }

    pub(super) fn write(self, table: &mut Table<'_>) -> Result<(), StoreError> {
        let bytes = [self.bytes.to_le_bytes(), self.floor.to_le_bytes()].concat();
        table.insert(HEADER_KEY, &bytes[..]).map(drop).map_err(StoreError::of)
    }
}

pub(super) fn name(shard: ShardId) -> String {
    format!("history/{shard}")
}

pub(super) fn staged_name(shard: ShardId) -> String {
    format!("{STAGED}history/{shard}")
}

pub(super) fn open_for_writing(txn: &Transaction, shard: ShardId) -> Result<Table<'_>, StoreError> {
    txn.table(&name(shard))
}

pub(super) fn changes_key(revision: u64) -> Vec<u8> {
    [&[CHANGES][..], &revision.to_be_bytes()].concat()
}

/// Returns the lowest key of the table for a row's key.
fn escaped(key: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(key.len() + 3 + REVISION_BYTES);
    escaped.push(OLD_ROWS);
    for byte in key {
        escaped.push(*byte);
        if *byte == 0 {
            escaped.push(u8::MAX);
        }
    }
    escaped
}

fn old_row_key(key: &[u8], until: u64) -> Vec<u8> {
    let mut stored_key = escaped(key);
    stored_key.extend_from_slice(&[0, 0]);
    stored_key.extend_from_slice(&until.to_be_bytes());
    stored_key
}

/// Splits the key of an old row into the escaped key of the row, and the revision that replaced it.
pub(super) fn split_old_row_key(stored_key: &[u8]) -> Result<(&[u8], u64), StoreError> {
    match stored_key.split_last_chunk() {
        Some(([OLD_ROWS, escaped @ .., 0, 0], until)) => Ok((escaped, u64::from_be_bytes(*until))),
        _ => Err(StoreError("an old row on the disk has an invalid key".into())),
    }
}

fn unescaped(escaped: &[u8]) -> Vec<u8> {
    let is_escape = |at: usize| at > 0 && escaped[at - 1] == 0;
    (0..escaped.len()).filter(|at| !is_escape(*at)).map(|at| escaped[at]).collect()
}

/// Returns whether a key and a value can be a row of the table.
#[must_use]
pub fn is_history_row(key: &[u8], value: &[u8]) -> bool {
    match key {
        HEADER_KEY => Header::decode(value).is_some(),
        [CHANGES, revision @ ..] => revision.len() == REVISION_BYTES,
        _ => split_old_row_key(key).is_ok_and(|(escaped, _)| escaped.len() <= 2 * KEY_BYTES_MAX) && is_row(value),
    }
}

/// A read snapshot of the table.
pub struct HistoryTable {
    pub(super) rows: Rows,
    pub(super) header: Header,
}

impl HistoryTable {
    pub(super) fn open(read: &ReadTransaction, shard: ShardId) -> Result<Option<Self>, StoreError> {
        let rows = match read.open_table(rows_named(&name(shard))) {
            Ok(rows) => rows,
            Err(TableError::TableDoesNotExist(_)) => return Ok(None),
            Err(error) => return Err(StoreError::of(error)),
        };
        let header = ReadableTable::get(&rows, HEADER_KEY).map_err(StoreError::of)?;
        let header = header.and_then(|header| Header::decode(header.value())).unwrap_or_default();
        Ok(Some(Self { rows, header }))
    }

    /// Returns the stored form of the old row that a key had at a revision.
    pub(super) fn old_row(&self, key: &[u8], revision: u64) -> Result<Option<Guard>, StoreError> {
        let Some(replaced_min) = revision.checked_add(1) else { return Ok(None) }; // the present shows no old rows
        let (from, to) = (old_row_key(key, replaced_min), old_row_key(key, u64::MAX));
        let next = self.rows.range_owned(&from[..]..&to[..]).map_err(StoreError::of)?.next();
        let Some((_, stored)) = next.transpose().map_err(StoreError::of)? else { return Ok(None) };
        Ok((decode_row(stored.value())?.version <= revision).then_some(stored))
    }

    /// Passes blocks of changes to `reader` until its page is full.
    pub(super) fn read_changes(&self, reader: &mut ChangeReader<'_>) -> Result<(), StoreError> {
        let from = changes_key(reader.upto() + 1);
        for block in self.rows.range_owned(&from[..]..&[OLD_ROWS][..]).map_err(StoreError::of)? {
            if !reader.read(block.map_err(StoreError::of)?.1.value())? {
                break;
            }
        }
        Ok(())
    }
}

/// A key that has old rows.
pub struct ReplacedKey {
    /// The key.
    pub key: Vec<u8>,
    stored: Option<Guard>,
}

impl ReplacedKey {
    /// Returns the old row that the key had at the scanned revision.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn row(&self) -> Result<Option<StoredRow<'_>>, StoreError> {
        self.stored.as_ref().map(|stored| decode_row(stored.value())).transpose()
    }
}

/// Iterator over the keys of a range that have old rows.
pub struct OldRows<'a> {
    table: &'a HistoryTable,
    /// The range of the table's keys.
    start: Vec<u8>,
    end: Vec<u8>,
    reverse: bool,
    revision: u64,
    rows: redb::OwnedRange<&'static [u8], &'static [u8]>,
    peeked: Option<(Guard, Guard)>,
}

impl<'a> OldRows<'a> {
    pub(super) fn new(table: &'a HistoryTable, scan: &Scan, revision: u64) -> Result<Self, StoreError> {
        let start = escaped(&scan.start);
        let end = scan.end.as_deref().map_or_else(|| END_KEY.to_vec(), escaped);
        let rows = table.rows.range_owned(&start[..]..&end[..]).map_err(StoreError::of)?;
        let mut old_rows = Self { table, start, end, reverse: scan.reverse, revision, rows, peeked: None };
        old_rows.advance()?;
        Ok(old_rows)
    }

    /// Returns the peeked row, and peeks at the next one.
    fn advance(&mut self) -> Result<Option<(Guard, Guard)>, StoreError> {
        let next = if self.reverse { self.rows.next_back() } else { self.rows.next() };
        Ok(std::mem::replace(&mut self.peeked, next.transpose().map_err(StoreError::of)?))
    }

    /// Returns the next key.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn next(&mut self) -> Result<Option<ReplacedKey>, StoreError> {
        let Some((first, _)) = &self.peeked else { return Ok(None) };
        let escaped = split_old_row_key(first.value())?.0.to_vec();
        let mut found = ReplacedKey { key: unescaped(&escaped), stored: None };
        for _ in 0..PASSED_MAX {
            let Some((stored_key, stored)) = &self.peeked else { return Ok(Some(found)) };
            let (next_escaped, until) = split_old_row_key(stored_key.value())?;
            if next_escaped != escaped {
                return Ok(Some(found));
            }
            let is_shown = (decode_row(stored.value())?.version..until).contains(&self.revision);
            found.stored = self.advance()?.filter(|_| is_shown).map(|(_, stored)| stored).or(found.stored);
        }
        let passed = old_row_key(&found.key, if self.reverse { 0 } else { u64::MAX });
        let range = match self.reverse {
            true => (Bound::Included(&self.start[..]), Bound::Excluded(&passed[..])),
            false => (Bound::Excluded(&passed[..]), Bound::Excluded(&self.end[..])),
        };
        self.rows = self.table.rows.range_owned(range).map_err(StoreError::of)?;
        self.advance()?;
        found.stored = self.table.old_row(&found.key, self.revision)?;
        Ok(Some(found))
    }
}

/// Adds old rows to a shard's table during a flush. The table is opened, and created if missing, for the first row.
pub(super) struct OldRowWriter<'a> {
    txn: &'a Transaction,
    shard: ShardId,
    memtable: &'a Memtable,
    retention: &'a Retention,
    table: Option<Table<'a>>,
}

impl<'a> OldRowWriter<'a> {
    pub(super) fn new(txn: &'a Transaction, shard: ShardId, memtable: &'a Memtable, retention: &'a Retention) -> Self {
        Self { txn, shard, memtable, retention, table: None }
    }

    /// Saves the replaced versions of a key of the memtable that a mark shows. `before` is the stored row that the flush replaces. Returns
    /// the number of bytes added.
    #[inline]
    pub(super) fn save(&mut self, key: &[u8], before: Option<&[u8]>) -> Result<u64, StoreError> {
        if self.retention.revisions.is_empty() { Ok(0) } else { self.save_versions(key, before) }
    }

    fn save_versions(&mut self, key: &[u8], before: Option<&[u8]>) -> Result<u64, StoreError> {
        // A version counts as replaced by the next one that the memtable has kept: no mark shows those in between.
        let mut versions = self.memtable.versions(key).peekable();
        let mut bytes = 0;
        if let (Some(before), Some((until, _))) = (before, versions.peek())
            && self.retention.needs(decode_row(before)?.version, *until)
        {
            bytes += self.insert(key, *until, before)?;
        }
        while let (Some((_, slot)), Some((until, _))) = (versions.next(), versions.peek()) {
            if let Slot::Live { version, expires, value } = slot
                && self.retention.needs(version, *until)
            {
                let mut stored = Vec::new();
                encode_row(&mut stored, version, expires, &value);
                bytes += self.insert(key, *until, &stored)?;
            }
        }
        Ok(bytes)
    }

    fn insert(&mut self, key: &[u8], until: u64, stored: &[u8]) -> Result<u64, StoreError> {
        let table = match self.table.take() {
            Some(table) => table,
            None => open_for_writing(self.txn, self.shard)?,
        };
        let stored_key = old_row_key(key, until);
        self.table.insert(table).insert(&stored_key[..], stored).map_err(StoreError::of)?;
        Ok((stored_key.len() + stored.len()) as u64)
    }
}
