//! Steps of compaction: transactions that move rows from newer tables of a tree into an older one.
//!
//! A step never changes the rows that reads see. So it need not be durable, and a crash loses only its work.

use super::block::{PackedRows, ROW_HEAD_BYTES, RowBuffer};
use super::layout::{Layout, Moved, RUNS_MAX, Step};
use super::merged_rows::MergedRows;
use super::packer::leaf_bytes;
use super::read_ahead;
use super::reading::{RowTables, SortedLookup};
use super::run_writer::{Allowance, Change};
use super::step_space::StepSpace;
use super::tree::{Tree, TreeState};
use super::writing::TreeWriter;
use crate::rows::memtable::Key;
use crate::rows::store::Store;
use crate::rows::store::error::StoreError;
use crate::rows::store::expiring_row::{ExpiringRow, expiry_of};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, Point, planted, reached};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;
use std::sync::Arc;

/// A step reads rows for this fraction of its disk space, and rewrites blocks of its target for half of it.
const READ_DIVISOR: u64 = 8;
/// Converting a plain table frees space once one row was removed for this many that remain.
const THINNED_DIVISOR: u64 = 7;

/// The rows that a step may move.
struct StepRows {
    buffer: RowBuffer,
    /// The last key that was read; `None` at the end of the sources.
    last_key: Option<Vec<u8>>,
}

impl Store {
    /// Returns the step that must precede the next rows of a tree.
    #[must_use]
    pub fn due_step(&self, tree: Tree) -> Option<Step> {
        let goal = self.flush_goal(tree);
        self.layouts.lock().get(&tree)?.due_step(self.limits, goal)
    }

    /// Returns the trees that have rows outside their base.
    #[must_use]
    pub fn trees(&self) -> Vec<TreeState> {
        let layouts = self.layouts.lock();
        let sizes = self.sizes.all().into_iter().filter(|(_, size)| size.rows > 0);
        let plain = sizes.filter(|(shard, _)| !layouts.contains_key(&Tree::Rows(*shard)));
        let plain = plain.map(|(shard, size)| self.state_of(Tree::Rows(shard), &Layout::of_plain(size)));
        let unfinished = layouts.iter().filter(|(_, layout)| !layout.runs.is_empty() || layout.plain.is_some());
        unfinished.map(|(tree, layout)| self.state_of(*tree, layout)).chain(plain).collect()
    }

    fn state_of(&self, tree: Tree, layout: &Layout) -> TreeState {
        let runs = layout.runs_size();
        let is_plain_thinned =
            layout.plain.is_some_and(|plain| plain.rows <= THINNED_DIVISOR * layout.removed_plain_rows);
        TreeState {
            tree,
            run_rows: runs.rows + runs.tombstones,
            // The first round may have started in the middle. Tombstones that newer rows hide remain after the second.
            new_tombstones: if layout.rounds < 2 { runs.tombstones } else { 0 },
            urgent_merge: layout.next_merge().filter(|_| layout.runs.len() >= RUNS_MAX),
            idle_merge: layout.idle_merge(),
            lacks_exact_size: self.lacks_exact_size(tree, layout),
            has_plain: layout.plain.is_some(),
            is_plain_thinned,
        }
    }

    /// Makes the steps between flushes durable, so that redb can reuse the pages that they have replaced.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn sync_steps(&self) -> Result<(), StoreError> {
        self.current.generations.advance();
        self.sync()
    }

    /// Returns the number of calls of [`Store::sync_steps`] since the oldest read snapshot was taken. That snapshot, such
    /// as one that is sent to a follower, keeps their pages from being reused.
    #[must_use]
    pub fn pinned_syncs(&self) -> usize {
        self.current.generations.count().saturating_sub(1)
    }

    /// Takes a step outside of a flush. Returns whether a table has ended.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn compact(&self, tree: Tree, step: &Step, space: StepSpace) -> Result<bool, StoreError> {
        let tables = |layout: &Layout| layout.runs.len() + usize::from(layout.plain.is_some());
        let tables_before = tables(&self.layout(tree)?);
        self.take_step(tree, step, space)?;
        let layout = self.layout(tree)?;
        if let Tree::Rows(shard) = tree {
            self.sizes.set(shard, layout.size);
        }
        Ok(tables(&layout) < tables_before)
    }

    /// Writes the newest version of some rows into the target of a step, and removes their keys from its sources.
    pub(in crate::rows::store) fn take_step(
        &self,
        tree: Tree,
        step: &Step,
        space: StepSpace,
    ) -> Result<(), StoreError> {
        let layout = self.layout(tree)?;
        let tables = RowTables::open(&self.current, &self.current.begin_read()?, tree, Some(&layout))?;
        let tables = Arc::new(tables.ok_or_else(|| StoreError::invalid("a layout"))?);
        self.write_unsynced(space.disk_bytes, |txn| {
            // The read snapshot ends before the commit, which can then reuse its pages.
            self.change_blocks(txn, tree, move |writer| match step {
                Step::Compact(moved) => self.move_into_base(writer, &tables, *moved, space),
                Step::Merge(sources) => self.merge(writer, &tables, sources.clone(), space),
            })
        })?;
        #[cfg(debug_assertions)]
        if reached(match step {
            Step::Merge(_) => Point::RunsMerged,
            Step::Compact(Moved::Everything) if layout.plain.is_some() => Point::RowsConverted,
            Step::Compact(_) => Point::RunsCompacted,
        }) {
            return Err(StoreError::stopped());
        }
        if let Tree::Rows(shard) = tree
            && layout.plain.is_some()
            && self.layout(tree)?.plain.is_none()
        {
            tracing::info!(%shard, "converted the rows of a replica to compressed blocks");
        }
        Ok(())
    }

    fn move_into_base(
        &self,
        writer: &mut TreeWriter<'_>,
        tables: &RowTables,
        moved: Moved,
        space: StepSpace,
    ) -> Result<(), StoreError> {
        let runs = 0..writer.layout.runs.len();
        let range = (writer.layout.compacted_to.as_deref().map_or(Unbounded, Excluded), Unbounded);
        let mut sources = MergedRows::of_runs(tables, read_runs(runs.clone()), range, false)?;
        if moved == Moved::Everything {
            sources.add_plain(tables, range)?;
        }
        let removes_singly = moved != Moved::Everything && writer.layout.plain.is_some();
        let read = self.read_step(sources, moved, removes_singly, space.disk_bytes)?;
        let layout = &writer.layout;
        let rows = space.fitting_rows(read.buffer.rows(), (tables, layout), runs.clone(), &layout.base)?;
        let rows = self.move_rows(writer, rows, None, runs, space.disk_bytes)?;
        if removes_singly { writer.remove_from_plain(rows) } else { writer.remove_range_from_plain(rows) }?;

        let has_moved_all = rows.0.len() == read.buffer.rows().0.len();
        let layout = &mut writer.layout;
        layout.compacted_to = if has_moved_all { read.last_key } else { rows.last().map(|row| row.key.to_vec()) };
        layout.rounds += u32::from(layout.compacted_to.is_none());
        Ok(())
    }

    fn merge(
        &self,
        writer: &mut TreeWriter<'_>,
        tables: &Arc<RowTables>,
        mut sources: Range<usize>,
        space: StepSpace,
    ) -> Result<(), StoreError> {
        let target = sources.start - 1;
        let mut read_from = sources.clone();
        let before = writer.layout.clone();
        let has_newer_runs = sources.end < writer.layout.runs.len();
        if !writer.layout.runs[sources.start].is_merging {
            // A new target fills its blocks. In an old one, a few rows could split all of them.
            if self.saves_space() {
                writer.insert_run(target, writer.layout.runs[target].tier);
                read_from.start -= 1;
                sources.end += 1;
            }
            writer.layout.runs[target].tier += 1;
            writer.layout.runs[sources.clone()].iter_mut().for_each(|run| run.is_merging = true);
        }
        let rows = MergedRows::of_runs(tables, read_runs(read_from.clone()), (Unbounded, Unbounded), false)?;
        let read = self.read_step(rows, Moved::Runs, false, space.disk_bytes)?;
        let target_size = &writer.layout.runs[target].size;
        let rows = space.fitting_rows(read.buffer.rows(), (tables, &before), read_from, target_size)?;
        self.move_rows(writer, rows, Some(target), sources, space.disk_bytes)?;
        writer.outdated.as_mut().filter(|_| has_newer_runs).map_or(Ok(()), |outdated| keep_reused(outdated, tables))
    }

    /// Returns the next rows of the sources of a step. With `removes_singly`, each rewrites a page of the plain table.
    fn read_step(
        &self,
        mut sources: MergedRows,
        moved: Moved,
        removes_singly: bool,
        disk_bytes: u64,
    ) -> Result<StepRows, StoreError> {
        let bytes_max = self.limits.step_bytes.min((disk_bytes / READ_DIVISOR) as usize);
        let mut buffer = RowBuffer::default();
        let mut bytes = 0;
        while let Some(row) = sources.next()? {
            bytes += ROW_HEAD_BYTES + row.key().len() + row.stored().len();
            if moved != Moved::Tombstones || row.stored().is_empty() {
                buffer.push(row.key(), |out| out.extend_from_slice(row.stored()));
                bytes += if removes_singly { leaf_bytes(row.key().len()) / 2 } else { 0 };
            }
            if bytes + sources.hidden_bytes >= bytes_max {
                return Ok(StepRows { buffer, last_key: Some(row.key().to_vec()) });
            }
        }
        Ok(StepRows { buffer, last_key: None })
    }

    /// Moves the leading rows from some runs into another, or into the base. Returns those rows.
    fn move_rows<'a>(
        &self,
        writer: &mut TreeWriter<'_>,
        rows: PackedRows<'a>,
        target: Option<usize>,
        sources: Range<usize>,
        disk_bytes: u64,
    ) -> Result<PackedRows<'a>, StoreError> {
        let change = if target.is_some() { Change::Put } else { Change::PutIntoBase };
        #[cfg(debug_assertions)]
        let change = if planted(Bug::TombstoneDroppedEarly) { Change::PutIntoBase } else { change };
        let mut allowance = Allowance { blocks: self.limits.step_blocks, disk_bytes: disk_bytes / 2 };
        let mut unmoved = rows;
        writer.run(target)?.apply(&mut unmoved, change, &mut allowance)?;
        let moved = PackedRows(&rows.0[..rows.0.len() - unmoved.0.len()]);
        writer.remove_from_runs(moved, sources)?;
        let blocks = self.limits.step_blocks - allowance.blocks;
        writer.layout.credit_bytes -= moved.0.len().max(blocks * self.limits.block_cost_bytes()) as i64;
        Ok(moved)
    }
}

/// Returns the runs that a step reads.
fn read_runs(sources: Range<usize>) -> Range<usize> {
    #[cfg(debug_assertions)]
    if sources.len() > 1 && planted(Bug::StepSkipsRun) {
        return sources.start..sources.end - 1;
    }
    sources
}

/// Keeps those entries in the expiry index that a newer run needs, because its row has the same expiry as a removed one.
fn keep_reused(outdated: &mut Vec<ExpiringRow>, tables: &Arc<RowTables>) -> Result<(), StoreError> {
    outdated.sort_unstable_by(|one, other| one.key().cmp(other.key()));
    read_ahead::rows(tables, outdated.iter().map(|entry| Key::from(entry.key())).collect());
    let mut newest = SortedLookup::new(tables);
    for entry in std::mem::take(outdated) {
        if newest.get(entry.key())?.is_none_or(|row| expiry_of(row.as_ref()) != entry.expires()) {
            outdated.push(entry);
        }
    }
    Ok(())
}
