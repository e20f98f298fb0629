//! Reads of a shard's flushed rows, from the block cache or from redb.

use super::blocks::{Access, BaseRow, CachedTables, Layout, MergedRows, RowTables, TableVersions, Tree, read_ahead};
use super::error::{StoreError, if_cached};
use super::rows_file::RowsFile;
use super::stored_row::{StoredRow, decode_row};
use crate::rows::change_log::ChangeReader;
use crate::rows::memtable::{Key, KeyRange};
use crate::rows::owned_row::{FastGetResult, OwnedRow, RowHead};
use crate::rows::store::expiries;
use crate::rows::store::expiring_row::ExpiringRow;
use crate::rows::store::history_table::{HistoryTable, OldRows};
use bytes::{BufMut, Bytes, BytesMut};
use redb::ReadTransaction;
use shkv_net::outbox::TAIL_COPY_BYTES_MAX;
use shkv_proto::ShardId;
use shkv_proto::message::Scan;
use std::ops::Bound;
use std::sync::Arc;

/// A read snapshot of a shard's rows. While it exists, redb reuses no page that was freed after the snapshot was taken, in any table.
pub type SharedSnapshot = Arc<CachedSnapshot>;

/// The tables of a shard in one read transaction.
pub struct ReadSnapshot {
    /// The index of expiring rows; `None` if the shard never had any.
    pub(super) expiries: Option<RowTables>,
    /// Old rows and changes; `None` if the shard has none.
    history: Option<HistoryTable>,
    pub(super) tables: Arc<RowTables>,
    _generation: Arc<()>,
}

impl ReadSnapshot {
    pub(super) fn of(file: &Arc<RowsFile>, read: &ReadTransaction, shard: ShardId) -> Result<Self, StoreError> {
        let open = |tree| RowTables::open(file, read, tree, Layout::read(read, tree)?.as_ref());
        Ok(Self {
            expiries: open(Tree::Expiries(shard))?,
            history: HistoryTable::open(read, shard)?,
            tables: open(Tree::Rows(shard))?
                .map(Arc::new)
                .ok_or_else(|| StoreError::invalid("the table of a shard"))?,
            _generation: file.generations.current(),
        })
    }
}

/// A [`ReadSnapshot`] with its part of the block cache.
pub struct CachedSnapshot {
    cached: CachedTables,
    stored: ReadSnapshot,
}

impl CachedSnapshot {
    /// Opens the tables of a shard in the latest read transaction, between write transactions.
    pub(super) fn of(
        file: &Arc<RowsFile>,
        versions: &TableVersions,
        read: &ReadTransaction,
        shard: ShardId,
    ) -> Result<SharedSnapshot, StoreError> {
        let stored = ReadSnapshot::of(file, read, shard)?;
        Ok(Arc::new(Self { cached: versions.open(shard, &stored.tables)?, stored }))
    }
}

/// A read snapshot of a shard's flushed rows. While it exists, redb cannot reuse pages that are freed in any table of the file. So after
/// each flush, the snapshots of shards without writes are renewed, too.
///
/// Its reads [may wait for the disk](super::disk_waits), unless they say otherwise or take an [`Access`].
#[derive(Clone)]
pub struct FlushedRows {
    flushed: Option<SharedSnapshot>,
    shard_state: Bytes,
}

impl FlushedRows {
    /// Creates a snapshot with the encoded shard state as of the same log entry.
    pub(super) fn new(rows: SharedSnapshot, shard_state: Bytes) -> Self {
        Self { flushed: Some(rows), shard_state }
    }

    /// Creates a snapshot without rows.
    #[cfg(test)]
    pub fn empty() -> Self {
        Self { flushed: None, shard_state: Bytes::new() }
    }

    /// Returns the same rows in a newer read snapshot. The shard's rows must be the same in both snapshots.
    #[must_use]
    pub fn renewed(&self, rows: SharedSnapshot) -> Self {
        Self::new(rows, self.shard_state.clone())
    }

    /// Returns the encoded [`ShardState`](crate::rows::shard_state::ShardState) as of these rows.
    #[must_use]
    pub fn shard_state(&self) -> &Bytes {
        &self.shard_state
    }

    /// Returns the tables for a read that bypasses the block cache.
    fn stored(&self) -> Option<&ReadSnapshot> {
        self.flushed.as_ref().map(|flushed| &flushed.stored).inspect(|stored| stored.tables.file.assert_may_wait())
    }

    /// Returns whether there are rows or tombstones. Otherwise no read of current rows waits.
    #[must_use]
    pub fn has_tables(&self) -> bool {
        self.flushed.as_ref().is_some_and(|flushed| !flushed.cached.is_empty())
    }

    /// Returns whether the shard has an expiry index, without a wait.
    #[must_use]
    pub fn has_expiries(&self) -> bool {
        self.flushed.as_ref().is_some_and(|flushed| flushed.stored.expiries.is_some())
    }

    /// Returns the estimated number of rows.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.flushed.as_ref().map_or(0, |flushed| flushed.stored.tables.len())
    }

    /// Returns the estimated number of rows that expire. It includes replaced rows until they are compacted.
    #[must_use]
    pub fn expiring_len(&self) -> u64 {
        self.flushed.as_ref().and_then(|flushed| flushed.stored.expiries.as_ref()).map_or(0, RowTables::len)
    }

    /// Reads the filters of a key range, which neither gets nor scans may read for a long time.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn read_filters(&self, range: (Bound<&[u8]>, Bound<&[u8]>)) -> Result<(), StoreError> {
        self.stored().map_or(Ok(()), |stored| stored.tables.read_filters(range))
    }

    /// Reads the uncached rows of some keys in parallel, before the caller gets them sequentially.
    pub fn read_ahead<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let uncached = keys.filter(|key| self.get_with(key, &Access::MEMORY, |_| Some(())).is_err());
        let uncached = Vec::from_iter(uncached.map(Key::from));
        if let Some(stored) = self.stored().filter(|_| uncached.len() > 1) {
            read_ahead::rows(&stored.tables, uncached);
        }
    }

    /// Returns the row of a key, unless it has expired at the shard clock `now`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn row(&self, key: &[u8], now: u64) -> Result<Option<OwnedRow>, StoreError> {
        self.get_with(key, &Access::DISK, |row| row.visible_at(now).map(owned))
    }

    /// Returns the version and the value of [`FlushedRows::row`].
    #[cfg(test)]
    pub fn get(&self, key: &[u8], now: u64) -> Result<crate::rows::owned_row::GetResult, StoreError> {
        Ok(self.row(key, now)?.map(|row| (row.version, row.value)))
    }

    /// Returns the row of a key, even if it has expired.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn get_with_expired(&self, key: &[u8], access: &Access) -> Result<Option<OwnedRow>, StoreError> {
        self.get_with(key, access, |row| Some(owned(row)))
    }

    /// Like [`FlushedRows::get_with_expired`], without the value.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn head(&self, key: &[u8], access: &Access) -> Result<Option<RowHead>, StoreError> {
        self.get_with(key, access, |StoredRow { version, expires, .. }| Some(RowHead { version, expires }))
    }

    fn get_with<T>(
        &self,
        key: &[u8],
        access: &Access,
        mut copy: impl FnMut(StoredRow<'_>) -> Option<T>,
    ) -> Result<Option<T>, StoreError> {
        let Some(flushed) = &self.flushed else { return Ok(None) };
        flushed
            .cached
            .get(key, access, &flushed.stored.tables, |stored| decode_row(stored).map(&mut copy))?
            .unwrap_or(Ok(None))
    }

    /// Like [`FlushedRows::row`], but returns `None` if the row is not cached. A value of at most [`TAIL_COPY_BYTES_MAX`] is
    /// appended to `small_value`; a larger one is returned.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn get_if_fast(
        &self,
        key: &[u8],
        small_value: &mut Vec<u8>,
        now: u64,
    ) -> Result<Option<FastGetResult>, StoreError> {
        let copy = |row: StoredRow<'_>| {
            let StoredRow { version, expires, value } = row.visible_at(now)?;
            if value.len() > TAIL_COPY_BYTES_MAX {
                return Some((version, expires, Some(Bytes::copy_from_slice(value))));
            }
            small_value.extend_from_slice(value);
            Some((version, expires, None))
        };
        if_cached(self.get_with(key, &Access::MEMORY, copy))
    }

    /// Returns up to `count` entries of the index that have expired at the shard clock `now`, sorted by expiry time, starting after the
    /// [position](ExpiringRow::position) `after`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn expired(&self, after: &[u8], now: u64, count: usize) -> Result<Vec<ExpiringRow>, StoreError> {
        let Some(ReadSnapshot { expiries: Some(index), tables, .. }) = self.stored() else {
            return Ok(vec![]);
        };
        let mut entries = expiries::read(index, after, now, count)?;
        expiries::mark_outdated(&mut entries, tables)?;
        Ok(entries)
    }

    /// Returns the row of a key from redb, bypassing the block cache. Expired rows are returned, too.
    #[cfg(test)]
    pub fn get_uncached(&self, key: &[u8]) -> Result<crate::rows::owned_row::GetResult, StoreError> {
        let Some(flushed) = &self.flushed else { return Ok(None) };
        let Some(stored) = flushed.stored.tables.get(key)? else { return Ok(None) };
        decode_row(stored.as_ref()).map(|row| Some((row.version, Bytes::copy_from_slice(row.value))))
    }

    /// Returns an iterator over the rows of a key range, in descending order if `reverse`. It bypasses the block cache.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn range(&self, range: (Bound<&[u8]>, Bound<&[u8]>), reverse: bool) -> Result<FlushedRange, StoreError> {
        Ok(FlushedRange(self.stored().map(|it| MergedRows::of_all(&it.tables, range, reverse)).transpose()?))
    }

    /// Like [`FlushedRows::range`], through the block cache.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn cached_range(
        &self,
        range: KeyRange<'_>,
        reverse: bool,
        access: &Access,
    ) -> Result<FlushedRange, StoreError> {
        let open = |it: &SharedSnapshot| MergedRows::of_cached(&it.stored.tables, &it.cached, range, reverse, access);
        Ok(FlushedRange(self.flushed.as_ref().map(open).transpose()?))
    }
}

/// Reads of old rows and changes.
impl FlushedRows {
    fn history(&self) -> Option<&HistoryTable> {
        self.stored()?.history.as_ref()
    }

    /// Returns whether the shard has a history table.
    #[must_use]
    pub fn has_history(&self) -> bool {
        self.flushed.as_ref().is_some_and(|flushed| flushed.stored.history.is_some())
    }

    /// Returns the revision before which old rows and changes were evicted.
    #[must_use]
    pub fn history_floor(&self) -> u64 {
        self.flushed.as_ref().and_then(|flushed| flushed.stored.history.as_ref()).map_or(0, |table| table.header.floor)
    }

    /// Returns the row that a key had at the revision of a mark, even if it had expired.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn row_at(&self, key: &[u8], revision: u64) -> Result<Option<OwnedRow>, StoreError> {
        if let Some(row) = self.get_with_expired(key, &Access::DISK)?.filter(|row| row.version <= revision) {
            return Ok(Some(row));
        }
        let stored = self.history().map_or(Ok(None), |table| table.old_row(key, revision))?;
        stored.map(|stored| decode_row(stored.value()).map(owned)).transpose()
    }

    /// Returns the old rows of a range, which must not be empty.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn old_rows(&self, scan: &Scan, revision: u64) -> Result<Option<OldRows<'_>>, StoreError> {
        self.history().map(|table| OldRows::new(table, scan, revision)).transpose()
    }

    /// Passes changes to `reader` until its page is full.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn read_changes(&self, reader: &mut ChangeReader<'_>) -> Result<(), StoreError> {
        self.history().map_or(Ok(()), |table| table.read_changes(reader))
    }

    /// Returns an iterator over the history table as it is stored.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn history_range(&self) -> Result<FlushedRange, StoreError> {
        let Some((flushed, table)) = self.flushed.as_ref().zip(self.history()) else { return Ok(FlushedRange(None)) };
        let rows = table.rows.range_owned(..).map_err(StoreError::of)?;
        Ok(FlushedRange(Some(MergedRows::of_plain(rows, &flushed.stored.tables))))
    }
}

/// Iterator over the flushed rows of a key range.
pub struct FlushedRange(Option<MergedRows>);

impl FlushedRange {
    /// Returns whether the range is empty because its table does not exist.
    #[must_use]
    pub fn is_without_table(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the next row.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn next(&mut self) -> Result<Option<BaseRow>, StoreError> {
        loop {
            match self.next_or_tombstone()? {
                Some(row) if row.stored().is_empty() => {}
                row => return Ok(row),
            }
        }
    }

    /// Returns the next row or tombstone. Unlike [`FlushedRange::next`], it takes no longer if many rows are deleted.
    ///
    /// # Errors
    /// [`StoreError`].
    #[inline]
    pub fn next_or_tombstone(&mut self) -> Result<Option<BaseRow>, StoreError> {
        self.0.as_mut().map_or(Ok(None), MergedRows::next)
    }

    /// Appends each key, followed by its stored row, to `out` until `out` has at least `bytes_max` bytes. Returns the length of each key
    /// and row; an empty list at the end of the range.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn chunk(&mut self, bytes_max: usize, out: &mut BytesMut) -> Result<Vec<(u32, u32)>, StoreError> {
        let mut lengths = Vec::new();
        let Some(rows) = &mut self.0 else { return Ok(lengths) };
        while out.len() < bytes_max
            && let Some(row) = rows.next()?
        {
            if !row.stored().is_empty() {
                out.put_slice(row.key());
                out.put_slice(row.stored());
                lengths.push((row.key().len() as u32, row.stored().len() as u32));
            }
        }
        Ok(lengths)
    }
}

fn owned(StoredRow { version, expires, value }: StoredRow<'_>) -> OwnedRow {
    OwnedRow { version, expires, value: Bytes::copy_from_slice(value) }
}
