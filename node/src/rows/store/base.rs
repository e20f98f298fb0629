//! Reads of a shard's flushed rows, from the row cache or from redb.

use super::blocks::{BaseRow, Layout, MergedRows, RowTables, Tree};
use super::error::StoreError;
use super::rows_file::RowsFile;
use super::stored_row::{StoredRow, decode_row};
use crate::optimisation::Optimisation;
use crate::rows::change_log::ChangeReader;
use crate::rows::memtable::common_prefix_len;
use crate::rows::owned_row::{FastGetResult, OwnedRow};
use crate::rows::store::expiries;
use crate::rows::store::expiring_row::ExpiringRow;
use crate::rows::store::history_table::{HistoryTable, OldRows};
use crate::rows::store::read_latency::ReadLatency;
use crate::rows::store::row_cache::BaseCache;
use bytes::{BufMut, Bytes, BytesMut};
use redb::ReadTransaction;
use shkv_net::outbox::TAIL_COPY_BYTES_MAX;
use shkv_proto::ShardId;
use shkv_proto::message::{NEVER, Scan};
use std::ops::Bound;
use std::sync::Arc;

/// A read also caches the rows that follow the requested row, up to this many bytes in total: about one page of redb.
const NEIGHBOUR_BYTES: usize = 4 << 10;

/// A read snapshot of a shard's rows. While it exists, redb reuses no page that was freed after the snapshot was taken, in any table.
pub type SharedSnapshot = Arc<ReadSnapshot>;

/// The tables of a shard in one read transaction.
pub struct ReadSnapshot {
    /// The index of expiring rows; `None` if the shard never had any.
    pub(super) expiries: Option<RowTables>,
    /// Old rows and changes; `None` if the shard has none.
    history: Option<HistoryTable>,
    pub(super) tables: RowTables,
    _generation: Arc<()>,
}

impl ReadSnapshot {
    pub(super) fn of(file: &Arc<RowsFile>, read: &ReadTransaction, shard: ShardId) -> Result<Self, StoreError> {
        let open = |tree| RowTables::open(file, read, tree, Layout::read(read, tree)?.as_ref());
        Ok(Self {
            expiries: open(Tree::Expiries(shard))?,
            history: HistoryTable::open(read, shard)?,
            tables: open(Tree::Rows(shard))?.ok_or_else(|| StoreError::invalid("the table of a shard"))?,
            _generation: file.generations.current(),
        })
    }

    /// Returns the common prefix of all keys.
    pub(super) fn key_prefix(&self) -> Result<Vec<u8>, StoreError> {
        let end = |reverse| MergedRows::of_all(&self.tables, (Bound::Unbounded, Bound::Unbounded), reverse)?.next();
        let (Some(first), Some(last)) = (end(false)?, end(true)?) else { return Ok(vec![]) };
        Ok(first.key()[..common_prefix_len(first.key(), last.key())].to_vec())
    }
}

/// A read snapshot of a shard's flushed rows. While it exists, redb cannot reuse pages that are freed in any table of the file. So after
/// each flush, the snapshots of shards without writes are renewed, too.
#[derive(Clone)]
pub struct FlushedRows {
    flushed: Option<RowSnapshot>,
    shard_state: Bytes,
}

#[derive(Clone)]
struct RowSnapshot {
    rows: SharedSnapshot,
    cache: BaseCache,
    latency: ReadLatency,
}

impl FlushedRows {
    /// Creates a snapshot with the encoded shard state as of the same log entry.
    pub(super) fn new(rows: SharedSnapshot, cache: BaseCache, latency: ReadLatency, shard_state: Bytes) -> Self {
        Self { flushed: Some(RowSnapshot { rows, cache, latency }), shard_state }
    }

    /// Creates a snapshot without rows.
    #[cfg(test)]
    pub fn empty() -> Self {
        Self { flushed: None, shard_state: Bytes::new() }
    }

    /// Returns the same rows in a newer read snapshot. The shard's rows must be the same in both snapshots.
    #[must_use]
    pub fn renewed(&self, rows: SharedSnapshot) -> Self {
        let flushed = self.flushed.as_ref().map(|flushed| RowSnapshot { rows, ..flushed.clone() });
        Self { flushed, shard_state: self.shard_state.clone() }
    }

    /// Returns the encoded [`ShardState`](crate::rows::shard_state::ShardState) as of these rows.
    #[must_use]
    pub fn shard_state(&self) -> &Bytes {
        &self.shard_state
    }

    /// Loads the cached rows of these keys into the processor's cache. See [`View::prefetch`](crate::rows::view::View::prefetch).
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        if let Some(flushed) = &self.flushed {
            flushed.cache.prefetch(keys);
        }
    }

    /// Returns the estimated number of rows.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.flushed.as_ref().map_or(0, |flushed| flushed.rows.tables.len())
    }

    /// Returns the estimated number of rows that expire. It includes replaced rows until they are compacted.
    #[must_use]
    pub fn expiring_len(&self) -> u64 {
        self.flushed.as_ref().and_then(|flushed| flushed.rows.expiries.as_ref()).map_or(0, RowTables::len)
    }

    /// Reads the filters of a key range, which neither gets nor scans may read for a long time.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn read_filters(&self, range: (Bound<&[u8]>, Bound<&[u8]>)) -> Result<(), StoreError> {
        self.flushed.as_ref().map_or(Ok(()), |flushed| flushed.rows.tables.read_filters(range))
    }

    /// Returns whether reading a row that is not cached will probably wait for the disk.
    #[must_use]
    pub fn is_slow(&self) -> bool {
        self.flushed.as_ref().is_some_and(|flushed| flushed.latency.is_slow())
    }

    /// Returns the row of a key, unless it has expired at the shard clock `now`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn row(&self, key: &[u8], now: u64) -> Result<Option<OwnedRow>, StoreError> {
        self.get_with(key, |row| row.visible_at(now).map(owned))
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
    pub fn get_with_expired(&self, key: &[u8]) -> Result<Option<OwnedRow>, StoreError> {
        self.get_with(key, |row| Some(owned(row)))
    }

    fn get_with<T>(&self, key: &[u8], copy: impl FnOnce(StoredRow<'_>) -> Option<T>) -> Result<Option<T>, StoreError> {
        let Some(flushed) = &self.flushed else { return Ok(None) };
        match flushed.cache.get(key) {
            Some(stored) => split_if_row(&stored).map(|row| row.and_then(copy)),
            None => flushed.read(key, copy),
        }
    }

    /// Like [`FlushedRows::row`], but returns `None` if the read would probably wait for the disk. A value of at most [`TAIL_COPY_BYTES_MAX`] is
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
        let Some(flushed) = &self.flushed else { return Ok(Some(None)) };
        let copy = |row: StoredRow<'_>| {
            let StoredRow { version, expires, value } = row.visible_at(now)?;
            if value.len() > TAIL_COPY_BYTES_MAX {
                return Some((version, expires, Some(Bytes::copy_from_slice(value))));
            }
            small_value.extend_from_slice(value);
            Some((version, expires, None))
        };
        match flushed.cache.get(key) {
            Some(stored) => split_if_row(&stored).map(|row| Some(row.and_then(copy))),
            None if flushed.latency.is_slow() => Ok(None),
            None => flushed.read(key, copy).map(Some),
        }
    }

    /// Returns the expiry time of the first entry of the index after the [position](ExpiringRow::position) `after`, or [`NEVER`].
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn next_expiry(&self, after: &[u8]) -> Result<u64, StoreError> {
        Ok(self.expired(after, NEVER, 1)?.first().map_or(NEVER, |row| row.expires()))
    }

    /// Returns up to `count` entries of the index that have expired at the shard clock `now`, sorted by expiry time, starting after the
    /// [position](ExpiringRow::position) `after`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn expired(&self, after: &[u8], now: u64, count: usize) -> Result<Vec<ExpiringRow>, StoreError> {
        let Some(ReadSnapshot { expiries: Some(index), tables, .. }) = self.flushed.as_ref().map(|it| &*it.rows) else {
            return Ok(vec![]);
        };
        let mut entries = expiries::read(index, after, now, count)?;
        expiries::mark_outdated(&mut entries, tables)?;
        Ok(entries)
    }

    /// Returns the row of a key from redb, bypassing the row cache. Expired rows are returned, too.
    #[cfg(test)]
    pub fn get_uncached(&self, key: &[u8]) -> Result<crate::rows::owned_row::GetResult, StoreError> {
        let Some(flushed) = &self.flushed else { return Ok(None) };
        let Some(stored) = flushed.rows.tables.get(key)? else { return Ok(None) };
        decode_row(stored.as_ref()).map(|row| Some((row.version, Bytes::copy_from_slice(row.value))))
    }

    /// Returns an iterator over the rows of a key range, in descending order if `reverse`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn range(&self, range: (Bound<&[u8]>, Bound<&[u8]>), reverse: bool) -> Result<FlushedRange, StoreError> {
        let open = |it: &RowSnapshot| it.latency.measure(|| MergedRows::of_all(&it.rows.tables, range, reverse));
        Ok(FlushedRange(self.flushed.as_ref().map(open).transpose()?))
    }
}

/// Reads of old rows and changes.
impl FlushedRows {
    fn history(&self) -> Option<&HistoryTable> {
        self.flushed.as_ref()?.rows.history.as_ref()
    }

    /// Returns whether the shard has a history table.
    #[must_use]
    pub fn has_history(&self) -> bool {
        self.history().is_some()
    }

    /// Returns the revision before which old rows and changes were evicted.
    #[must_use]
    pub fn history_floor(&self) -> u64 {
        self.history().map_or(0, |table| table.header.floor)
    }

    /// Returns the row that a key had at the revision of a mark, even if it had expired.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn row_at(&self, key: &[u8], revision: u64) -> Result<Option<OwnedRow>, StoreError> {
        if let Some(row) = self.get_with_expired(key)?.filter(|row| row.version <= revision) {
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
        let rows = table.rows.range::<&[u8]>(..).map_err(StoreError::of)?;
        Ok(FlushedRange(Some(MergedRows::of_plain(rows, &flushed.rows.tables))))
    }
}

impl RowSnapshot {
    /// Reads a row that is not cached, adds it to the cache, and returns the result of `copy`.
    fn read<T>(&self, key: &[u8], copy: impl FnOnce(StoredRow<'_>) -> Option<T>) -> Result<Option<T>, StoreError> {
        let stored = self.latency.measure(|| self.rows.tables.get(key))?;
        let stored = stored.as_ref().map_or(&[][..], AsRef::as_ref);
        let has_room = Optimisation::RowCache.is_on() && self.cache.insert(key, stored);
        if has_room && !self.latency.is_slow() && !self.rows.tables.has_runs() {
            self.cache_neighbours(key, stored.len());
        }
        split_if_row(stored).map(|row| row.and_then(copy))
    }

    /// Caches the rows after `key`, because most of them are on the page that was just read. Later reads of these rows need no tree lookup.
    /// Read errors are ignored: a request for the row itself will return them.
    #[cold]
    fn cache_neighbours(&self, key: &[u8], stored_bytes: usize) {
        if stored_bytes >= NEIGHBOUR_BYTES {
            return;
        }
        let after = (Bound::Excluded(key), Bound::Unbounded);
        let Ok(mut rows) = MergedRows::of_all(&self.rows.tables, after, false) else { return };
        let mut bytes = stored_bytes;
        while bytes < NEIGHBOUR_BYTES
            && let Ok(Some(row)) = rows.next()
            && self.cache.insert_neighbour(row.key(), row.stored())
        {
            bytes += row.key().len() + row.stored().len();
        }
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

/// Decodes the stored form of a row. Returns `None` for an empty slice, by which the cache records that a key has no row.
fn split_if_row(stored: &[u8]) -> Result<Option<StoredRow<'_>>, StoreError> {
    if stored.is_empty() { Ok(None) } else { decode_row(stored).map(Some) }
}
