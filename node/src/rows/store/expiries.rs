//! Index of a shard's expiring rows in redb, sorted by expiry time. Shards without expiring rows have none.
//!
//! A key is the expiry time (u64, big-endian) followed by the key of the row; the value is the version of the row (u64, little-endian).
//! The index covers only flushed rows, so readers must check whether a memtable has a newer version or a tombstone.
//!
//! It is a [tree](super::Tree) of blocks, and *lazy*: an entry leaves when compaction removes its row. The plain table of
//! an earlier release is converted like that of the rows.
//!
//! # Invariants
//! * Each expiring row that no other row hides has an entry, with its version.
//! * For each entry, some table of the shard has a row with that key and expiry. So the index has no more entries than the
//!   tables have rows, and an entry is current unless a run has another row for its key.

use super::blocks::{MergedRows, RowTables, read_ahead};
use super::disk_waits;
use super::error::StoreError;
use super::expiring_row::{ExpiringRow, expiry_of};
use crate::rows::memtable::Key;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use std::ops::Bound;
use std::sync::Arc;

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
    let mut has_read_ahead = false;
    let mut rest = entries;
    while let Some(entry) = rest.split_off_first_mut() {
        if entry.version.is_none() {
            continue;
        }
        let (newest, has_waited) = disk_waits::observe(|| rows.get_in_runs(entry.key()));
        if newest?.is_some_and(|newest| expiry_of(&newest) != entry.expires()) {
            entry.version = None;
        }
        if has_waited && !std::mem::replace(&mut has_read_ahead, true) {
            let keys = rest.iter().filter(|entry| entry.version.is_some()).map(|entry| Key::from(entry.key()));
            read_ahead::rows(&Arc::new(rows.only_runs()), keys.collect());
        }
    }
    Ok(())
}
