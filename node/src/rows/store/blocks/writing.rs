//! Changes the tables of a shard in one transaction, and writes the rows of a flush into its base or into a run.

use super::block::{PackedRow, PackedRows};
use super::cached::TableVersions;
use super::filter::KeyHash;
use super::layout::{BASE, CountedRows, FlushGoal, Layout, Run, RunSize};
use super::limits::Limits;
use super::packer::{Packer, pages_for};
use super::reading::RowTables;
use super::run_writer::{Change, RunWriter};
use super::tree::{Tree, staged_names};
use crate::rows::store::Store;
use crate::rows::store::error::StoreError;
use crate::rows::store::expiring_row::ExpiringRow;
use crate::rows::store::page_checksums::PAGE_BYTES;
use crate::rows::store::sizes::ShardSize;
use crate::rows::store::transaction::{Table, Transaction, yield_every_few_rows};
use crate::rows::store::unused_space::EXPIRY_BYTES;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_proto::{ShardId, codec};
use std::ops::Bound::Included;
use std::ops::Range;

/// Rows are dense if writing them into the base rewrites at most this multiple of their bytes. Passing them through the
/// runs costs about as much.
const DENSE_FACTOR: usize = 5;
/// The multiple if each of those blocks must be read from the disk first. Compaction reads one for several rows.
const COLD_DENSE_FACTOR: usize = 2;
/// Rows are also dense with this many tombstones per block. In a run those would slow down scans, as of a queue.
const DENSE_TOMBSTONES: usize = 4;
/// To save space, rows go into the base only if that rewrites at most this fraction of their bytes.
const FEW_PAGES_DIVISOR: usize = 8;
/// Larger rows always go into the base. Moving one later could need more space than a step has.
const RUN_ROW_BYTES_MAX: usize = 64 << 10;
/// Steps may move this multiple of the bytes that are flushed: once for each tier, and once to catch up.
const CREDIT_FACTOR: i64 = 4;
/// Credit that is not used is kept for this many steps at most.
const CREDIT_STEPS_MAX: i64 = 4;

/// The tables of a tree in a write transaction.
pub(super) struct TreeWriter<'a> {
    txn: &'a Transaction,
    versions: &'a TableVersions,
    tree: Tree,
    pub(super) layout: Layout,
    limits: Limits,
    /// The entries of the rows that were removed, if the tree has an expiry index.
    pub(super) outdated: Option<Vec<ExpiringRow>>,
}

impl Store {
    /// Returns what a flush of a tree aims at.
    pub(in crate::rows::store) fn flush_goal(&self, tree: Tree) -> FlushGoal {
        if self.saves_space() {
            FlushGoal::FewPages
        } else if self.layouts.lock().get(&tree).is_some_and(|layout| self.lacks_exact_size(tree, layout)) {
            FlushGoal::NoRuns
        } else {
            FlushGoal::Speed
        }
    }

    /// Returns whether a quota needs the size of a tree, and its runs make that an estimate.
    pub(super) fn lacks_exact_size(&self, tree: Tree, layout: &Layout) -> bool {
        !layout.is_size_exact && matches!(tree, Tree::Rows(shard) if self.sizes.must_be_exact(shard))
    }

    /// Returns the number of entries of a tree's plain table.
    pub(in crate::rows::store) fn plain_rows(&self, tree: Tree) -> Result<u64, StoreError> {
        Ok(RowTables::open(&self.current, &self.current.begin_read()?, tree, None)?.map_or(0, |table| table.len()))
    }

    /// Returns the layout of a tree, or the one that it would get.
    pub(super) fn layout(&self, tree: Tree) -> Result<Layout, StoreError> {
        if let Some(layout) = self.layouts.lock().get(&tree) {
            return Ok(layout.clone());
        }
        Ok(Layout::of_plain(match tree {
            Tree::Rows(shard) => self.sizes.of(shard),
            Tree::Expiries(_) | Tree::StagedExpiries(_) => {
                self.plain_rows(tree).map(|rows| ShardSize { rows, bytes: Some(rows * EXPIRY_BYTES) })?
            }
        }))
    }

    /// Lets `work` change the tables of a tree, and stores the resulting layout. It is visible before `txn` commits;
    /// if that fails, the node stops.
    pub(super) fn change_blocks(
        &self,
        txn: &Transaction,
        tree: Tree,
        work: impl FnOnce(&mut TreeWriter<'_>) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let index = if let Tree::Rows(shard) = tree { Some(Tree::Expiries(shard)) } else { None };
        let outdated = index.map(|_| Vec::new());
        #[cfg(debug_assertions)]
        let outdated = outdated.filter(|_| !planted(Bug::ExpiryStale));
        let mut writer = TreeWriter {
            txn,
            versions: &self.versions,
            tree,
            layout: self.layout(tree)?,
            limits: self.limits,
            outdated,
        };
        work(&mut writer)?;
        writer.remove_empty_tables()?;
        let mut layout = writer.layout;
        let counted = Some(layout.size).filter(|size| index.is_some() && layout.is_size_exact && size.bytes.is_some());
        layout.update_size();
        #[cfg(debug_assertions)]
        let counted = counted.filter(|_| !Bug::OF_BLOCKS.into_iter().any(planted));
        debug_assert!(counted.is_none_or(|size| size == layout.size), "{counted:?} were counted in {layout:?}");
        self.put_layout(txn, tree, layout)?;
        index.zip(writer.outdated).map_or(Ok(()), |(index, outdated)| self.change_index(txn, index, outdated))
    }

    fn put_layout(&self, txn: &Transaction, tree: Tree, layout: Layout) -> Result<(), StoreError> {
        if let Some((table, key)) = tree.layout_entry() {
            txn.by_shard(table)?.insert(key, &codec::encode(&layout)?[..]).map_err(StoreError::of)?;
        }
        self.layouts.lock().insert(tree, layout);
        Ok(())
    }

    /// Drops the tables and the layout of a tree.
    pub(in crate::rows::store) fn drop_tree(&self, txn: &Transaction, tree: Tree) -> Result<(), StoreError> {
        self.dropped_tables.add(txn, &tree.plain_name())?;
        let Some(layout) = self.layouts.lock().remove(&tree) else { return Ok(()) };
        if let Some((table, key)) = tree.layout_entry() {
            txn.by_shard(table)?.remove(key).map_err(StoreError::of)?;
        }
        layout.table_names(tree).try_for_each(|name| self.dropped_tables.add(txn, &name))
    }

    /// Writes rows of a flush, which follow the rows of earlier calls for the same flush.
    pub(in crate::rows::store) fn put_blocks(
        &self,
        txn: &Transaction,
        tree: Tree,
        mut rows: PackedRows<'_>,
        counted: CountedRows,
    ) -> Result<(), StoreError> {
        let goal = self.flush_goal(tree);
        self.change_blocks(txn, tree, |writer| {
            let layout = &mut writer.layout;
            layout.size.rows = layout.size.rows.saturating_add_signed(counted.rows);
            layout.size.bytes = layout.size.bytes.map(|bytes| bytes.saturating_add_signed(counted.bytes));
            layout.is_size_exact &= counted.is_exact;
            let unused = layout.credit_bytes.min(CREDIT_STEPS_MAX * self.limits.step_bytes as i64);
            layout.credit_bytes = unused + CREDIT_FACTOR * rows.0.len() as i64;
            layout.rounds = 0;
            let is_cold =
                counted.is_cold && layout.base.disk_bytes > (self.cache_bytes.pages + self.cache_bytes.blocks) as u64;
            if writer.belongs_in_base(rows, goal, if is_cold { COLD_DENSE_FACTOR } else { DENSE_FACTOR })? {
                return writer.put_into_base(rows);
            }
            while let Some(first) = rows.peek() {
                let is_large = |row: &PackedRow<'_>| row.packed.len() > RUN_ROW_BYTES_MAX;
                let bytes = rows.take_while(|row| is_large(row) == is_large(&first)).map(|row| row.packed.len()).sum();
                let (part, rest) = rows.0.split_at(bytes);
                let write = if is_large(&first) { TreeWriter::put_into_base } else { TreeWriter::append_to_newest_run };
                write(writer, PackedRows(part))?;
                rows = PackedRows(rest);
            }
            Ok(())
        })
    }

    /// Ends the flush of a tree. Returns its size, if it has a layout.
    pub(in crate::rows::store) fn close_newest_run(&self, tree: Tree) -> Option<ShardSize> {
        let mut layouts = self.layouts.lock();
        let layout = layouts.get_mut(&tree)?;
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
        for (staged, name) in staged_names(shard).iter().zip(Tree::Rows(shard).run_names(BASE)) {
            txn.rename(staged, &name)?;
        }
        self.put_layout(txn, Tree::Rows(shard), layout)
    }

    /// Installs the staged expiry index of a shard. The caller has dropped the old one.
    pub(in crate::rows::store) fn install_index(&self, txn: &Transaction, shard: ShardId) -> Result<(), StoreError> {
        let staged = Tree::StagedExpiries(shard);
        let tree = Tree::Expiries(shard);
        let Some(layout) = self.layouts.lock().remove(&staged) else { return Ok(()) };
        for (staged, name) in layout.table_names(staged).zip(layout.table_names(tree)) {
            txn.rename(&staged, &name)?;
        }
        self.put_layout(txn, tree, layout)
    }

    /// Returns the estimated disk space of all blocks; `None` while rows are in plain tables.
    pub(in crate::rows::store) fn blocks_disk_bytes(&self) -> Option<u64> {
        let is_converted = self.trees().iter().all(|tree| !tree.has_plain);
        is_converted.then(|| self.layouts.lock().values().map(Layout::disk_bytes).sum())
    }
}

impl TreeWriter<'_> {
    /// Opens the run at this position, or the base.
    pub(super) fn run(&mut self, at: Option<usize>) -> Result<RunWriter<'_>, StoreError> {
        let like = self.layout.base;
        let (number, size) = match at.map(|at| &mut self.layout.runs[at]) {
            Some(run) => (run.number, &mut run.size),
            None => (BASE, &mut self.layout.base),
        };
        let packer = Packer::new(if size.is_empty() { &like } else { size }, self.limits);
        let cached = if let Tree::Rows(shard) = self.tree { Some((self.versions, shard)) } else { None };
        RunWriter::open(self.txn, self.tree.run_names(number), size, packer, self.outdated.as_mut(), cached)
    }

    fn belongs_in_base(&mut self, rows: PackedRows<'_>, goal: FlushGoal, factor: usize) -> Result<bool, StoreError> {
        let blocks_max = match goal {
            FlushGoal::NoRuns => return Ok(true),
            FlushGoal::Speed if self.limits.is_arbitrary => {
                return Ok(KeyHash::of(rows.0).0.is_multiple_of(4));
            }
            FlushGoal::Speed => self.dense_blocks_max(rows, factor),
            // Removing a row from a run or from the plain table rewrites a page, too.
            FlushGoal::FewPages if !self.layout.runs.is_empty() => return Ok(false),
            FlushGoal::FewPages if self.layout.plain.is_some_and(|plain| plain.rows > 0) => return Ok(false),
            FlushGoal::FewPages => {
                let block_bytes = rows.map(|row| pages_for(row.key.len())).max().unwrap_or(1) * PAGE_BYTES;
                rows.0.len() / block_bytes / FEW_PAGES_DIVISOR
            }
        };
        Ok(rows.count() <= blocks_max || self.run(None)?.has_at_most(blocks_max, rows)?)
    }

    /// Returns the number of blocks of the base up to which rewriting them is cheaper than a run with these rows.
    fn dense_blocks_max(&self, rows: PackedRows<'_>, factor: usize) -> usize {
        let block_bytes = self.layout.base.page_rows_bytes().max(PAGE_BYTES).min(self.limits.block_rows_bytes);
        let pages = rows.peek().map_or(1, |first| pages_for(first.key.len()));
        let tombstones = rows.filter(|row| row.stored.is_empty()).count();
        // A tombstone counts like the row whose space it frees.
        let bytes = rows.0.len() + tombstones * (self.layout.base.bytes / self.layout.base.rows.max(1)) as usize;
        (self.limits.dense_blocks + (factor * bytes / block_bytes).max(tombstones / DENSE_TOMBSTONES)) / pages
    }

    fn put_into_base(&mut self, rows: PackedRows<'_>) -> Result<(), StoreError> {
        self.run(None)?.apply_all(rows, Change::PutIntoBase)?;
        self.remove_from_runs(rows, 0..self.layout.runs.len())?;
        self.remove_from_plain(rows)
    }

    /// Inserts an empty run at this position.
    pub(super) fn insert_run(&mut self, at: usize, tier: u32) {
        let runs = &mut self.layout.runs;
        let number = (BASE + 1..).find(|number| runs.iter().all(|run| run.number != *number));
        let number = number.expect("a tree has few runs");
        runs.insert(at, Run { number, tier, is_merging: false, size: RunSize::default() });
    }

    fn append_to_newest_run(&mut self, rows: PackedRows<'_>) -> Result<(), StoreError> {
        if !std::mem::replace(&mut self.layout.is_newest_open, true) {
            self.insert_run(self.layout.runs.len(), 0);
        }
        let newest = self.layout.runs.len() - 1;
        self.run(Some(newest))?.apply_all(rows, Change::Put)
    }

    /// Removes the keys of these rows from some runs.
    pub(super) fn remove_from_runs(&mut self, rows: PackedRows<'_>, mut runs: Range<usize>) -> Result<(), StoreError> {
        runs.try_for_each(|at| self.run(Some(at))?.apply_all(rows, Change::Remove))
    }

    /// Removes the keys of these rows from the plain table.
    pub(super) fn remove_from_plain(&mut self, rows: PackedRows<'_>) -> Result<(), StoreError> {
        let Some(size) = self.layout.plain.as_mut().filter(|size| size.rows > 0) else { return Ok(()) };
        let mut plain: Table<'_> = self.txn.table(&self.tree.plain_name())?;
        for (number, row) in rows.enumerate() {
            yield_every_few_rows(number);
            if let Some(stored) = plain.remove(row.key).map_err(StoreError::of)? {
                subtract(size, row.key, stored.value());
                self.layout.removed_plain_rows += 1;
                if let Some(outdated) = &mut self.outdated {
                    outdated.extend(ExpiringRow::of_replaced(row.key, stored.value(), row.stored));
                }
            }
        }
        Ok(())
    }

    /// Like [`TreeWriter::remove_from_plain`], but faster, for rows that include all its keys in their range.
    pub(super) fn remove_range_from_plain(&mut self, mut rows: PackedRows<'_>) -> Result<(), StoreError> {
        let (Some(size), Some((first, last))) = (&mut self.layout.plain, rows.ends()) else { return Ok(()) };
        let mut plain: Table<'_> = self.txn.table(&self.tree.plain_name())?;
        plain.remove_range((Included(first), Included(last)), |key, stored| {
            subtract(size, key, stored);
            if let Some(outdated) = &mut self.outdated {
                let newer = rows.find(|row| row.key == key).map_or(stored, |row| row.stored);
                outdated.extend(ExpiringRow::of_replaced(key, stored, newer));
            }
        })
    }

    fn remove_empty_tables(&mut self) -> Result<(), StoreError> {
        let layout = &mut self.layout;
        if layout.plain.take_if(|size| size.rows == 0).is_some() {
            self.txn.delete(&self.tree.plain_name())?;
        }
        layout.is_newest_open &= layout.runs.last().is_some_and(|newest| !newest.size.is_empty());
        for run in layout.runs.extract_if(.., |run| run.size.is_empty()) {
            self.tree.run_names(run.number).iter().try_for_each(|name| self.txn.delete(name))?;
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
