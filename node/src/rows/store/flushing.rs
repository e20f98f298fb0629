//! Writes sealed memtables to redb in batches. Each batch is a transaction; the last one makes all of them durable.

use super::flushed_history::FlushedHistory;
use super::history_table::OldRowWriter;
use super::{
    PAGE_BYTES, ShardFlush, ShardSize, Store, StoreError, base, expiries, put_meta, put_shard_state, rows_name,
    rows_named, rows_of, sizes, yield_every_few_rows,
};
use crate::rows::arena::{Row, Slot};
#[cfg(debug_assertions)]
use crate::testing::faults;
use redb::{AccessGuard, ReadableTable, WriteTransaction};
use shkv_proto::ShardId;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Maximum number of rows in a batch. Even if each row is on a separate page, the pages fit into half of the smallest usual cache.
const BATCH_ROWS: usize = 2_048;
/// Like [`BATCH_ROWS`], for unit tests and simulations, which have few rows.
const BATCH_ROWS_SMALL: usize = 4;
/// Maximum bytes of pages that redb writes for a batch; the last row may exceed the limit. These pages, and earlier pages that are still
/// buffered, fit into the emergency reserve, which is a quarter of the disk reserve.
pub(super) const BATCH_BYTES: usize = 8 << 20;

/// A flush in progress. It holds no lock between batches, so reads continue while the next batch waits for disk space.
///
/// # Invariants
/// * Each batch starts with the first row that is not written.
pub struct FlushRun<'a> {
    store: &'a Store,
    flushes: &'a [ShardFlush],
    rows_done: &'a AtomicUsize,
    /// The first row that is not written yet: index of the memtable, and position in its sorted rows.
    next: (usize, usize),
    totals: FlushTotals,
    history: FlushedHistory,
    is_complete: bool,
}

impl<'a> FlushRun<'a> {
    pub(super) fn new(store: &'a Store, flushes: &'a [ShardFlush], rows_done: &'a AtomicUsize) -> Self {
        let (totals, history) = (FlushTotals::default(), FlushedHistory::new(store, flushes));
        Self { store, flushes, rows_done, next: (0, 0), totals, history, is_complete: flushes.is_empty() }
    }

    /// Evicts the history of the flushed shards if all history tables together would have more than `bytes_max` bytes.
    pub fn limit_history(&mut self, bytes_max: u64) {
        self.history.limit(self.store, bytes_max);
    }
}

/// Parts of memtables that are written in one transaction.
struct FlushBatch<'a> {
    parts: Vec<(&'a ShardFlush, Range<usize>)>,
    /// Maximum bytes of pages that redb writes for the batch.
    bytes_max: usize,
    /// The first row after the batch, in the form of [`FlushRun::next`].
    next: (usize, usize),
}

impl<'a> FlushRun<'a> {
    /// Returns the maximum disk space that the next batch needs, in bytes, including earlier pages that are not in the file yet.
    #[must_use]
    pub fn bytes_needed(&self) -> u64 {
        let bytes_max = self.history.with_history(self.next_batch().bytes_max);
        self.store.with_checksums(bytes_max) + self.store.small_write_bytes_max()
    }

    /// Returns the next rows to write, as many as the limits of a batch allow.
    fn next_batch(&self) -> FlushBatch<'a> {
        // redb computes the checksums of pages when a transaction commits. Pages that overflow its cache before the commit are written
        // early, and must be read and written again at the commit. So a batch must fit into the cache. Only the last batch is durable:
        // after a crash, the whole flush is repeated.
        let is_small = cfg!(test) || shkv_net::platform::is_simulated();
        let mut rows_left = if is_small { BATCH_ROWS_SMALL } else { BATCH_ROWS };
        let (mut table, mut from) = self.next;
        let (mut parts, mut bytes_max) = (Vec::new(), 0);
        while rows_left > 0
            && bytes_max < BATCH_BYTES
            && let Some(flush) = self.flushes.get(table)
        {
            let most = (flush.table.len() - from).min(rows_left);
            let mut count = 0;
            for row in flush.table.sorted().part(from..from + most) {
                bytes_max += pages_bytes_max(&row) * if flush.has_expiries() { 3 } else { 1 };
                count += 1;
                if bytes_max >= BATCH_BYTES {
                    break;
                }
            }
            parts.push((flush, from..from + count));
            (from, rows_left) = (from + count, rows_left - count);
            if from == flush.table.len() {
                (table, from) = (table + 1, 0);
            }
        }
        FlushBatch { parts, bytes_max, next: (table, from) }
    }

    /// Writes the next batch. Returns `true` if it was the last one, and the whole flush is durable.
    ///
    /// # Errors
    /// See [`Store::flush`].
    pub fn write_batch(&mut self) -> Result<bool, StoreError> {
        let FlushBatch { parts, bytes_max, next } = self.next_batch();
        let Self { store, flushes, rows_done, totals, history, .. } = self;
        // Old rows can end a batch early, so with them no batch of rows is the last one.
        if next.0 < flushes.len() || (history.is_kept() && !parts.is_empty()) {
            let mut stopped = None;
            store.write_unsynced(history.with_history(bytes_max), |txn| {
                stopped = put_batch(txn, &parts, rows_done, totals, history)?;
                Ok(())
            })?;
            let next = stopped.map_or(next, |(part, position)| (self.next.0 + part, position));
            debug_assert!(next > self.next, "the batch at {next:?} is empty");
            self.next = next;
            return Ok(false);
        }
        if history.write_changes(store, flushes)? {
            return Ok(false);
        }
        let grown = store.write(|txn| {
            put_batch(txn, &parts, rows_done, totals, history)?;
            history.finish(store, txn)?;
            let grown = flushes.iter().map(|flush| {
                let by = totals.grown.get(&flush.shard).copied().unwrap_or_default();
                let size = store.sizes.grown(flush.shard, rows_of(txn, flush.shard)?, by);
                sizes::put(txn, flush.shard, flush.meta.state.index, size)?;
                store.sizes.grow_hidden(
                    txn,
                    flush.shard,
                    totals.hidden.get(&flush.shard).copied().unwrap_or_default(),
                )?;
                let shard_state = flush.shard_state.encode().map_err(|error| StoreError(error.to_string()))?;
                put_shard_state(txn, flush.shard, &shard_state)?;
                put_meta(txn, flush.shard, &flush.meta)?;
                Ok((flush.shard, size))
            });
            grown.collect::<Result<Vec<(ShardId, ShardSize)>, StoreError>>()
        })?;
        grown.into_iter().for_each(|(shard, size)| store.sizes.set(shard, size));
        store.redb_space().record_flush(totals.written + history.added_bytes(), totals.removed);
        history.publish(store);
        self.next = next;
        self.is_complete = true;
        Ok(true)
    }
}

impl Drop for FlushRun<'_> {
    /// Discards the batches of an incomplete flush. Otherwise redb would make them durable when it is closed, without the applied index, and
    /// the next start would apply their log entries a second time.
    fn drop(&mut self) {
        if !self.is_complete {
            self.store.file.set_read_only();
        }
    }
}

/// Totals of a flush, in bytes.
#[derive(Default)]
struct FlushTotals {
    written: u64,
    removed: u64,
    /// Growth of each shard.
    grown: BTreeMap<ShardId, i64>,
    /// Growth of each shard's hidden rows.
    hidden: BTreeMap<ShardId, sizes::HiddenSize>,
}

/// Returns the maximum bytes of pages that redb writes for a row: a leaf page, and a share of the branch pages. The size of a row counts
/// twice, because redb rounds the page of a large row up to a power of two.
fn pages_bytes_max(row: &Row<'_>) -> usize {
    let page_bytes = PAGE_BYTES + PAGE_BYTES / 4;
    match &row.slot {
        Slot::Live { value, .. } => page_bytes + 2 * (row.key.len() + value.len()),
        Slot::Tombstone => page_bytes,
    }
}

/// Writes parts of memtables in a transaction, and updates `rows_done` and `totals`. Stops after [`BATCH_BYTES`] of old
/// rows, whose size is not known in advance, and then returns the part and the position of the next row.
fn put_batch(
    txn: &WriteTransaction,
    parts: &[(&ShardFlush, Range<usize>)],
    rows_done: &AtomicUsize,
    totals: &mut FlushTotals,
    history: &mut FlushedHistory,
) -> Result<Option<(usize, usize)>, StoreError> {
    let mut stored = Vec::new();
    let old_bytes = Cell::new(0);
    let old_bytes_max = if cfg!(test) { 64 } else { BATCH_BYTES as u64 };
    for (part, (flush, range)) in parts.iter().enumerate() {
        let (position, old_bytes_before) = (Cell::new(range.start), old_bytes.get());
        let mut old_rows = OldRowWriter::new(txn, flush.shard, &flush.table, history.retention(flush.shard));
        let mut save =
            |key, before: Option<&[u8]>| old_rows.save(key, before).map(|bytes| old_bytes.update(|sum| sum + bytes));
        let mut grown = 0;
        let hidden = totals.hidden.entry(flush.shard).or_default();
        let mut table = txn.open_table(rows_named(&rows_name(flush.shard))).map_err(StoreError::of)?;
        let last = table.last().map_err(StoreError::of)?.map(|(key, _)| key.value().to_vec());
        let mut expiries = expiries::ExpiryIndex::new(txn, expiries::name(flush.shard));
        let sorted = flush.table.sorted();
        let mut rows = sorted
            .part(range.clone())
            .take_while(|_| old_bytes.get() < old_bytes_max)
            .inspect(|_| position.update(|position| position + 1))
            .inspect(|_| yield_every_few_rows(rows_done.fetch_add(1, Ordering::Relaxed)))
            .peekable();
        while let Some(Row { key, slot }) = rows.next_if(|row| last.as_ref().is_some_and(|last| row.key <= &last[..])) {
            match slot {
                Slot::Live { version, expires, value } => {
                    totals.written += (key.len() + value.len()) as u64;
                    base::encode_row(&mut stored, version, expires, &value);
                    let before = table.insert(key, &stored[..]).map_err(StoreError::of)?;
                    let before = before.as_ref().map(AccessGuard::value);
                    grown += (key.len() + stored.len()) as i64;
                    grown -= before.map_or(0, |before| key.len() + before.len()) as i64;
                    save(key, before)?;
                    hidden.count(key, before, Some(&stored));
                    expiries.replace(key, before, (version, expires))?;
                }
                #[cfg(debug_assertions)]
                Slot::Tombstone if faults::planted(faults::Bug::FlushKeepsRemoved) => {}
                Slot::Tombstone => {
                    let row = table.remove(key).map_err(StoreError::of)?;
                    save(key, row.as_ref().map(AccessGuard::value))?;
                    if let Some(row) = &row {
                        hidden.count(key, Some(row.value()), None);
                        expiries.remove(key, row.value())?;
                    }
                    let removed = row.map_or(0, |row| key.len() + row.value().len());
                    totals.removed += removed as u64;
                    grown -= removed as i64;
                }
            }
        }
        // The remaining keys are higher than all keys in the table. Appending them is cheaper than a lookup for each.
        let mut end = table.upper_bound_mut(Bound::<&[u8]>::Unbounded).map_err(StoreError::of)?;
        for Row { key, slot } in rows {
            save(key, None)?;
            if let Slot::Live { version, expires, value } = slot {
                totals.written += (key.len() + value.len()) as u64;
                expiries.add(key, version, expires)?;
                base::encode_row(&mut stored, version, expires, &value);
                grown += (key.len() + stored.len()) as i64;
                hidden.count(key, None, Some(&stored));
                end.insert_before(key, &stored[..]).map_err(|error| StoreError(error.to_string()))?;
            }
        }
        end.close().map_err(StoreError::of)?;
        *totals.grown.entry(flush.shard).or_default() += grown;
        drop(old_rows);
        history.add(flush.shard, old_bytes.get() - old_bytes_before);
        if position.get() < range.end {
            return Ok(Some((part, position.get())));
        }
    }
    Ok(None)
}
