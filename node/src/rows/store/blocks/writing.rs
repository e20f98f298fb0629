//! Changes the tables of a shard in one transaction, and writes the rows of a flush into its base or into a run.

use super::block::PackedRows;
use super::filter::KeyHash;
use super::layout::{BASE, CountedRows, FlushGoal, LAYOUTS, Layout, Run, RunSize, run_names, staged_names};
use super::limits::Limits;
use super::packer::Packer;
use super::run_writer::{Change, RunWriter};
use crate::rows::store::Store;
use crate::rows::store::error::StoreError;
use crate::rows::store::page_checksums::PAGE_BYTES;
use crate::rows::store::sizes::ShardSize;
use crate::rows::store::tables::rows_name;
use crate::rows::store::transaction::{Table, Transaction, yield_every_few_rows};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_proto::{ShardId, codec};
use std::ops::Bound::Included;
use std::ops::Range;

/// Rows are dense if writing them into the base rewrites at most this multiple of their bytes. Passing them through the
/// runs costs about as much.
const DENSE_FACTOR: usize = 5;
/// Rows are also dense with this many tombstones per block. In a run those would slow down scans, as of a queue.
const DENSE_TOMBSTONES: usize = 4;
/// Rewriting this many blocks is always cheaper than one more run.
const DENSE_BLOCKS_MIN: usize = 16;
/// Steps may move this multiple of the bytes that are flushed: once for each tier, and once to catch up.
const CREDIT_FACTOR: i64 = 4;
/// Credit that is not used is kept for this many steps at most.
const CREDIT_STEPS_MAX: i64 = 4;

/// The tables of a shard in a write transaction.
pub(super) struct ShardWriter<'a> {
    txn: &'a Transaction,
    shard: ShardId,
    pub(super) layout: Layout,
    limits: Limits,
}

impl Store {
    /// Returns whether a flush writes the rows of a shard as blocks.
    pub(in crate::rows::store) fn writes_blocks(&self, shard: ShardId) -> bool {
        // With arbitrary limits the first rows stay plain, so that each shard is converted.
        let starts_plain = self.limits.is_arbitrary && self.sizes.of(shard).rows == 0;
        self.layouts.lock().contains_key(&shard) || (self.may_use_blocks && !starts_plain)
    }

    /// Returns what a flush of a shard aims at.
    pub(in crate::rows::store) fn flush_goal(&self, shard: ShardId) -> FlushGoal {
        let is_estimated = self.layouts.lock().get(&shard).is_some_and(|layout| !layout.is_size_exact);
        if self.redb_space().is_low() {
            FlushGoal::FewPages
        } else if is_estimated && self.sizes.must_be_exact(shard) {
            FlushGoal::NoRuns
        } else {
            FlushGoal::Speed
        }
    }

    /// Returns the layout of a shard, or the one that it would get.
    pub(super) fn layout(&self, shard: ShardId) -> Layout {
        let layout = self.layouts.lock().get(&shard).cloned();
        layout.unwrap_or_else(|| Layout::of_plain(self.sizes.of(shard)))
    }

    /// Lets `work` change the tables of a shard, and stores the resulting layout. It is visible before `txn` commits;
    /// if that fails, the node stops.
    pub(super) fn change_blocks(
        &self,
        txn: &Transaction,
        shard: ShardId,
        work: impl FnOnce(&mut ShardWriter<'_>) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut writer = ShardWriter { txn, shard, layout: self.layout(shard), limits: self.limits };
        let before = writer.layout.disk_bytes();
        work(&mut writer)?;
        writer.remove_empty_tables()?;
        let mut layout = writer.layout;
        let counted = Some(layout.size).filter(|size| layout.is_size_exact && size.bytes.is_some());
        layout.update_size();
        #[cfg(debug_assertions)]
        let counted = counted.filter(|_| !Bug::OF_BLOCKS.into_iter().any(planted));
        debug_assert!(counted.is_none_or(|size| size == layout.size), "{counted:?} were counted in {layout:?}");
        let after = layout.disk_bytes();
        self.redb_space().record_flush(after.saturating_sub(before), before.saturating_sub(after));
        self.put_layout(txn, shard, layout)
    }

    fn put_layout(&self, txn: &Transaction, shard: ShardId, layout: Layout) -> Result<(), StoreError> {
        txn.by_shard(LAYOUTS)?.insert(shard.0, &codec::encode(&layout)?[..]).map_err(StoreError::of)?;
        self.layouts.lock().insert(shard, layout);
        Ok(())
    }

    /// Writes rows of a flush, which follow the rows of earlier calls for the same flush.
    pub(in crate::rows::store) fn put_blocks(
        &self,
        txn: &Transaction,
        shard: ShardId,
        rows: PackedRows<'_>,
        counted: CountedRows,
    ) -> Result<(), StoreError> {
        let goal = self.flush_goal(shard);
        self.change_blocks(txn, shard, |writer| {
            let layout = &mut writer.layout;
            layout.size.rows = layout.size.rows.saturating_add_signed(counted.rows);
            layout.size.bytes = layout.size.bytes.map(|bytes| bytes.saturating_add_signed(counted.bytes));
            layout.is_size_exact &= counted.is_exact;
            let unused = layout.credit_bytes.min(CREDIT_STEPS_MAX * self.limits.step_bytes as i64);
            layout.credit_bytes = unused + CREDIT_FACTOR * rows.0.len() as i64;
            if !writer.belongs_in_base(rows, goal)? {
                return writer.append_to_newest_run(rows);
            }
            writer.run(None)?.apply_all(rows, Change::PutIntoBase)?;
            writer.remove_from_runs(rows, 0..writer.layout.runs.len())?;
            writer.remove_from_plain(rows)
        })
    }

    /// Ends the flush of a shard. Returns its size, if it has a layout.
    pub(in crate::rows::store) fn close_newest_run(&self, shard: ShardId) -> Option<ShardSize> {
        let mut layouts = self.layouts.lock();
        let layout = layouts.get_mut(&shard)?;
        layout.is_newest_open = false;
        Some(layout.size)
    }

    /// Makes the staged base the only table with rows of a shard. The caller has dropped the others.
    pub(in crate::rows::store) fn install_base(
        &self,
        txn: &Transaction,
        shard: ShardId,
        layout: Layout,
    ) -> Result<(), StoreError> {
        for (staged, name) in staged_names(shard).iter().zip(run_names(shard, BASE)) {
            txn.rename(staged, &name)?;
        }
        self.put_layout(txn, shard, layout)
    }

    /// Returns the estimated disk space of all blocks; `None` while rows are in plain tables.
    pub(in crate::rows::store) fn blocks_disk_bytes(&self) -> Option<u64> {
        let is_converted = self.may_use_blocks && self.next_plain_shard().is_none();
        is_converted.then(|| self.layouts.lock().values().map(Layout::disk_bytes).sum())
    }
}

impl ShardWriter<'_> {
    /// Opens the run at this position, or the base.
    pub(super) fn run(&mut self, at: Option<usize>) -> Result<RunWriter<'_>, StoreError> {
        let like = self.layout.base;
        let (number, size) = match at.map(|at| &mut self.layout.runs[at]) {
            Some(run) => (run.number, &mut run.size),
            None => (BASE, &mut self.layout.base),
        };
        let packer = Packer::new(if size.is_empty() { &like } else { size }, self.limits);
        RunWriter::open(self.txn, &run_names(self.shard, number), size, packer)
    }

    fn belongs_in_base(&mut self, rows: PackedRows<'_>, goal: FlushGoal) -> Result<bool, StoreError> {
        let blocks_max = match goal {
            FlushGoal::NoRuns => return Ok(true),
            FlushGoal::Speed | FlushGoal::FewPages if self.limits.is_arbitrary => {
                return Ok(KeyHash::of(rows.0).0.is_multiple_of(4));
            }
            FlushGoal::Speed => self.dense_blocks_max(rows),
            // Removing a row from the plain table rewrites a page, too.
            FlushGoal::FewPages if self.layout.plain.is_some_and(|plain| plain.rows > 0) => return Ok(false),
            FlushGoal::FewPages => rows.0.len() / PAGE_BYTES + 1,
        };
        Ok(rows.count() <= blocks_max || self.run(None)?.has_at_most(blocks_max, rows)?)
    }

    /// Returns the number of blocks of the base up to which rewriting them is cheaper than a run with these rows.
    fn dense_blocks_max(&self, rows: PackedRows<'_>) -> usize {
        let block_bytes = self.layout.base.page_rows_bytes().clamp(PAGE_BYTES, self.limits.block_rows_bytes);
        let tombstones = rows.filter(|row| row.stored.is_empty()).count();
        // A tombstone counts like the row whose space it frees.
        let bytes = rows.0.len() + tombstones * (self.layout.base.bytes / self.layout.base.rows.max(1)) as usize;
        DENSE_BLOCKS_MIN + (DENSE_FACTOR * bytes / block_bytes).max(tombstones / DENSE_TOMBSTONES)
    }

    fn append_to_newest_run(&mut self, rows: PackedRows<'_>) -> Result<(), StoreError> {
        let runs = &mut self.layout.runs;
        if !std::mem::replace(&mut self.layout.is_newest_open, true) {
            let number = (BASE + 1..).find(|number| runs.iter().all(|run| run.number != *number));
            let number = number.expect("a shard has few runs");
            runs.push(Run { number, tier: 0, is_merging: false, size: RunSize::default() });
        }
        let newest = runs.len() - 1;
        self.run(Some(newest))?.apply_all(rows, Change::Put)
    }

    /// Removes the keys of these rows from some runs.
    pub(super) fn remove_from_runs(&mut self, rows: PackedRows<'_>, mut runs: Range<usize>) -> Result<(), StoreError> {
        runs.try_for_each(|at| self.run(Some(at))?.apply_all(rows, Change::Remove))
    }

    /// Removes the keys of these rows from the plain table.
    fn remove_from_plain(&mut self, rows: PackedRows<'_>) -> Result<(), StoreError> {
        let Some(size) = self.layout.plain.as_mut().filter(|size| size.rows > 0) else { return Ok(()) };
        let mut plain: Table<'_> = self.txn.table(&rows_name(self.shard))?;
        for (number, row) in rows.enumerate() {
            yield_every_few_rows(number);
            if let Some(stored) = plain.remove(row.key).map_err(StoreError::of)? {
                subtract(size, row.key, stored.value());
            }
        }
        Ok(())
    }

    /// Removes all keys from the first to the last of these rows from the plain table.
    pub(super) fn remove_range_from_plain(&mut self, rows: PackedRows<'_>) -> Result<(), StoreError> {
        let (Some(size), Some((first, last))) = (&mut self.layout.plain, rows.ends()) else { return Ok(()) };
        let mut plain: Table<'_> = self.txn.table(&rows_name(self.shard))?;
        plain.remove_range((Included(first), Included(last)), |key, stored| subtract(size, key, stored))
    }

    fn remove_empty_tables(&mut self) -> Result<(), StoreError> {
        let layout = &mut self.layout;
        if layout.plain.take_if(|size| size.rows == 0).is_some() {
            self.txn.delete(&rows_name(self.shard))?;
        }
        layout.is_newest_open &= layout.runs.last().is_some_and(|newest| !newest.size.is_empty());
        for run in layout.runs.extract_if(.., |run| run.size.is_empty()) {
            run_names(self.shard, run.number).iter().try_for_each(|name| self.txn.delete(name))?;
        }
        if let Some(oldest) = layout.runs.first_mut() {
            oldest.is_merging = false; // its target was removed, so it becomes the target
        }
        Ok(())
    }
}

fn subtract(size: &mut ShardSize, key: &[u8], stored: &[u8]) {
    size.rows -= 1;
    size.bytes = size.bytes.map(|bytes| bytes.saturating_sub((key.len() + stored.len()) as u64));
}
