//! Writes sealed memtables to redb in batches. Each batch is a transaction; the last one makes all of them durable.

use super::blocks::block::RowBuffer;
use super::blocks::{
    CountedRows, FlushGoal, RowTables, SortedLookup, Step, StepSpace, Tree, read_ahead, sample_weight,
};
use super::error::StoreError;
use super::expiring_row::ExpiringRow;
use super::flushed_history::FlushedHistory;
use super::history_table::OldRowWriter;
use super::page_checksums::PAGE_BYTES;
use super::sizes::{self, HiddenSize, ShardSize};
use super::stored_row::append_row;
use super::transaction::{Transaction, yield_every_few_rows};
use super::{ReadSnapshot, SMALL_WRITE_BYTES_MAX, ShardFlush, Store, put_meta, put_shard_state};
use crate::rows::arena::{Row, Slot};
use crate::rows::memtable::Key;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_proto::ShardId;
use shkv_proto::reserved::is_hidden;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Maximum number of rows in a batch. Even if each row is on a separate page, the pages fit into half of the smallest usual cache.
pub(super) const BATCH_ROWS: usize = 2_048;
/// Like [`BATCH_ROWS`], for unit tests and simulations, which have few rows.
const BATCH_ROWS_SMALL: usize = 4;
/// Maximum bytes of pages that redb writes for a batch; the last row may exceed the limit.
pub(super) const BATCH_BYTES: usize = 8 << 20;
/// Maximum number of [steps](Step) before a batch.
const STEPS_PER_BATCH_MAX: u32 = 16;
/// Number of entries of an expiry index that count as much as a row in the progress of a flush.
const ENTRIES_PER_ROW: usize = 4;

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
    /// Like `next`, for the entries of expiry indexes. They follow all rows, in the order of their expiry.
    next_entry: (usize, usize),
    /// Number of steps since the last batch.
    steps: u32,
    /// The part of the next batch that they have added to `rows_done`.
    step_rows: usize,
    totals: FlushTotals,
    history: FlushedHistory,
    is_complete: bool,
}

impl<'a> FlushRun<'a> {
    pub(super) fn new(store: &'a Store, flushes: &'a [ShardFlush], rows_done: &'a AtomicUsize) -> Self {
        let (totals, history) = (FlushTotals::default(), FlushedHistory::new(store, flushes));
        Self {
            store,
            flushes,
            rows_done,
            next: (0, 0),
            next_entry: (0, 0),
            steps: 0,
            step_rows: 0,
            totals,
            history,
            is_complete: flushes.is_empty(),
        }
    }

    /// Evicts the history of the flushed shards if all history tables together would have more than `bytes_max` bytes.
    pub fn limit_history(&mut self, bytes_max: u64) {
        self.history.limit(self.store, bytes_max);
    }
}

impl ShardFlush {
    /// Returns the number of rows up to which the flush counts its progress.
    #[must_use]
    pub fn work(&self) -> usize {
        self.table.len() + self.table.expiring_len() / ENTRIES_PER_ROW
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
        let batch = self.next_batch();
        // A row that goes into the base may also be removed from the runs.
        let rows_bytes = 2 * batch.bytes_max as u64;
        let bytes_max =
            self.history.with_history(batch.bytes_max).max(rows_bytes).max(self.store.limits.step_disk_bytes);
        self.store.with_checksums(bytes_max) + self.store.small_write_bytes_max()
    }

    /// Returns a step that must precede a batch. So steps proceed with the flush, and its throttle is the only
    /// backpressure.
    fn due_step(&self, batch: &FlushBatch<'_>) -> Option<(Tree, Step)> {
        let flushes =
            batch.parts.iter().map(|(flush, _)| *flush).chain(self.next_entries().map(|(at, _)| &self.flushes[at]));
        let mut trees =
            flushes.filter(|_| self.steps < STEPS_PER_BATCH_MAX).flat_map(|flush| Tree::all_of(flush.shard));
        trees.find_map(|tree| Some((tree, self.store.due_step(tree)?)))
    }

    /// Returns the first entry of an expiry index that is not written yet, in the form of [`FlushRun::next_entry`].
    fn next_entries(&self) -> Option<(usize, usize)> {
        let later = (self.next_entry.0 + 1..self.flushes.len()).map(|at| (at, 0));
        let has_more =
            |(at, from): &(usize, usize)| self.flushes.get(*at).is_some_and(|it| *from < it.table.expiring_len());
        std::iter::once(self.next_entry).chain(later).find(has_more)
    }

    /// Writes the next entries of an expiry index. Returns `false` if none are left.
    fn write_entries(&mut self) -> Result<bool, StoreError> {
        let Some((at, from)) = self.next_entries() else { return Ok(false) };
        let ShardFlush { shard, table, .. } = &self.flushes[at];
        let mut entries = Vec::new();
        let mut bytes = 0;
        for (key, expires, version) in table.expiring(from) {
            entries.push(ExpiringRow::new(key, expires, Some(version)));
            bytes += key.len() + size_of::<ExpiringRow>();
            if bytes >= self.store.limits.step_bytes {
                break;
            }
        }
        self.rows_done.fetch_add(entries.len() / ENTRIES_PER_ROW, Ordering::Relaxed);
        self.next_entry = (at, from + entries.len());
        let bytes_max = (SMALL_WRITE_BYTES_MAX + (PAGE_BYTES * entries.len() + bytes) as u64)
            .min(self.store.limits.step_disk_bytes);
        self.store.write_unsynced(bytes_max, |txn| self.store.change_index(txn, Tree::Expiries(*shard), entries))?;
        Ok(true)
    }

    /// Returns the next rows to write, as many as the limits of a batch allow.
    fn next_batch(&self) -> FlushBatch<'a> {
        // redb computes the checksums of pages when a transaction commits. Pages that overflow its cache before the commit are written
        // early, and must be read and written again at the commit. So a batch must fit into the cache. Only the last batch is durable:
        // after a crash, the whole flush is repeated.
        let mut rows_left = if self.store.limits.is_arbitrary { BATCH_ROWS_SMALL } else { BATCH_ROWS };
        let (mut table, mut from) = self.next;
        let (mut parts, mut bytes_max) = (Vec::new(), 0);
        while rows_left > 0
            && bytes_max < BATCH_BYTES
            && let Some(flush) = self.flushes.get(table)
        {
            let most = (flush.table.len() - from).min(rows_left);
            // Without runs a row may split a block and its filter.
            let avoids_runs = self.store.flush_goal(Tree::Rows(flush.shard)) == FlushGoal::NoRuns;
            let pages = 1 + 2 * usize::from(avoids_runs);
            let mut count = 0;
            for row in flush.table.sorted().part(from..from + most) {
                bytes_max += pages_bytes_max(&row) * pages;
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

    /// Writes the next batch, or takes a step. Returns `true` if it was the last batch, and the whole flush is durable.
    ///
    /// # Errors
    /// See [`Store::flush`].
    pub fn write_batch(&mut self) -> Result<bool, StoreError> {
        let batch = self.next_batch();
        if let Some((tree, step)) = self.due_step(&batch) {
            self.steps += 1;
            // On a cold disk the steps of one batch take seconds, for which writers would otherwise stop.
            let rows = batch.parts.iter().map(|(_, rows)| rows.len()).sum::<usize>() / STEPS_PER_BATCH_MAX as usize;
            self.step_rows += rows;
            self.rows_done.fetch_add(rows, Ordering::Relaxed);
            let space = StepSpace::ample(self.store.limits.step_disk_bytes);
            return self.store.take_step(tree, &step, space).map(|()| false);
        }
        self.steps = 0;
        self.rows_done.fetch_sub(std::mem::take(&mut self.step_rows), Ordering::Relaxed);
        let FlushBatch { parts, bytes_max, next } = batch;
        if parts.is_empty() && self.write_entries()? {
            return Ok(false);
        }
        let has_entries = self.next_entries().is_some();
        let Self { store, flushes, rows_done, totals, history, .. } = self;
        // Old rows can end a batch early, so with them no batch of rows is the last one.
        if next.0 < flushes.len() || has_entries || (history.is_kept() && !parts.is_empty()) {
            let mut stopped = None;
            store.write_unsynced(history.with_history(bytes_max), |txn| {
                stopped = put_batch(store, txn, &parts, rows_done, totals, history)?;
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
            put_batch(store, txn, &parts, rows_done, totals, history)?;
            totals.before = None; // it would keep redb from reusing pages
            history.finish(store, txn)?;
            let grown = flushes.iter().map(|flush| {
                let size =
                    store.close_newest_run(Tree::Rows(flush.shard)).unwrap_or_else(|| store.sizes.of(flush.shard));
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
        flushes.iter().for_each(|flush| store.versions.count_flush(flush.shard));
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
            self.store.current.file.set_read_only();
        }
    }
}

/// The state of a flush that outlasts its batches.
#[derive(Default)]
struct FlushTotals {
    /// Growth of each shard's hidden rows.
    hidden: BTreeMap<ShardId, HiddenSize>,
    /// The shard whose blocks were written last, with its rows before the flush.
    before: Option<(ShardId, ReadSnapshot)>,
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
    store: &Store,
    txn: &Transaction,
    parts: &[(&ShardFlush, Range<usize>)],
    rows_done: &AtomicUsize,
    totals: &mut FlushTotals,
    history: &mut FlushedHistory,
) -> Result<Option<(usize, usize)>, StoreError> {
    let old_bytes = Cell::new(0);
    let old_bytes_max = if cfg!(test) { 64 } else { BATCH_BYTES as u64 };
    for (part, (flush, range)) in parts.iter().enumerate() {
        let (position, old_bytes_before) = (Cell::new(range.start), old_bytes.get());
        let retention = history.retention(flush.shard);
        let mut dependents = Dependents {
            old_rows: OldRowWriter::new(txn, flush.shard, &flush.table, retention),
            old_bytes: &old_bytes,
            hidden: totals.hidden.get(&flush.shard).copied().unwrap_or_default(),
        };
        let sorted = flush.table.sorted();
        let rows = sorted
            .part(range.clone())
            .take_while(|_| old_bytes.get() < old_bytes_max)
            .inspect(|_| position.update(|position| position + 1))
            .inspect(|_| yield_every_few_rows(rows_done.fetch_add(1, Ordering::Relaxed)));
        #[cfg(debug_assertions)]
        let rows = rows.filter(|row| matches!(row.slot, Slot::Live { .. }) || !planted(Bug::FlushKeepsRemoved));
        let before = totals.rows_before(store, flush.shard)?;
        let reads_all = !retention.revisions.is_empty() || store.sizes.must_be_exact(flush.shard);
        let is_cold = read_replaced(&before.tables, || sorted.part(range.clone()).map(|row| row.key), reads_all);
        let (rows, counted) = pack_rows(rows, SortedLookup::new(&before.tables), reads_all, &mut dependents)?;
        store.put_blocks(txn, Tree::Rows(flush.shard), rows.rows(), CountedRows { is_cold, ..counted })?;
        totals.hidden.insert(flush.shard, dependents.hidden);
        drop(dependents);
        history.add(flush.shard, old_bytes.get() - old_bytes_before);
        if position.get() < range.end {
            return Ok(Some((part, position.get())));
        }
    }
    Ok(None)
}

impl FlushTotals {
    /// Returns the rows that a shard had before the flush. Each key is flushed once, so these are the replaced rows.
    fn rows_before(&mut self, store: &Store, shard: ShardId) -> Result<&ReadSnapshot, StoreError> {
        let before = match self.before.take().filter(|(last, _)| *last == shard) {
            Some(before) => before,
            None => (shard, ReadSnapshot::of(&store.current, &store.current.begin_read()?, shard)?),
        };
        Ok(&self.before.insert(before).1)
    }
}

/// What depends on the rows that a flush replaces in one shard.
struct Dependents<'a> {
    old_rows: OldRowWriter<'a>,
    /// Bytes of old rows that the batch has written.
    old_bytes: &'a Cell<u64>,
    hidden: HiddenSize,
}

impl Dependents<'_> {
    /// Records that the stored row `before` was replaced by `after`. Returns by how many bytes the shard has grown.
    #[inline]
    fn replace(&mut self, key: &[u8], before: Option<&[u8]>, after: Option<&[u8]>) -> Result<i64, StoreError> {
        let old_bytes = self.old_rows.save(key, before)?;
        self.old_bytes.update(|sum| sum + old_bytes);
        self.hidden.count(key, before, after);
        let bytes = |stored: Option<&[u8]>| stored.map_or(0, |stored| (key.len() + stored.len()) as i64);
        Ok(bytes(after) - bytes(before))
    }
}

/// Reads ahead for [`pack_rows`]: the sample, and if that waits for the disk, the other rows that it reads.
/// Returns whether it has waited.
fn read_replaced<'a, K: Iterator<Item = &'a [u8]>>(
    tables: &Arc<RowTables>,
    keys: impl Fn() -> K,
    reads_all: bool,
) -> bool {
    let is_cold = read_ahead::rows(tables, keys().filter(|key| sample_weight(key) > 0).map(Key::from).collect());
    if is_cold {
        read_ahead::rows(tables, keys().filter(|key| reads_all || is_hidden(key)).map(Key::from).collect());
    }
    is_cold
}

/// Returns rows in the form of blocks, and how they change the shard's size. Reading a replaced row costs several times
/// as much as writing the new one. So unless `reads_all`, only hidden rows and a sample are read.
fn pack_rows<'a>(
    rows: impl Iterator<Item = Row<'a>>,
    mut replaced: SortedLookup<'_>,
    reads_all: bool,
    dependents: &mut Dependents<'_>,
) -> Result<(RowBuffer, CountedRows), StoreError> {
    let mut buffer = RowBuffer::default();
    let mut counted = CountedRows { is_exact: true, ..CountedRows::default() };
    for Row { key, slot } in rows {
        let after = buffer.push(key, |out| match &slot {
            Slot::Live { version, expires, value } => append_row(out, *version, *expires, value),
            Slot::Tombstone => {}
        });
        let after = Some(after).filter(|after| !after.is_empty());
        let weight = if reads_all || is_hidden(key) { 1 } else { sample_weight(key) };
        let before = if weight > 0 { replaced.get(key)? } else { None };
        counted.bytes += weight * dependents.replace(key, before.as_ref().map(AsRef::as_ref), after)?;
        counted.rows += weight * (i64::from(after.is_some()) - i64::from(before.is_some()));
        counted.is_exact &= weight == 1;
    }
    Ok((buffer, counted))
}
