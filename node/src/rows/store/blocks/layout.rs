//! The runs of a shard with their sizes, and the choice of the next step. Pure, except for its table.

use super::block::{PackedRows, ROW_HEAD_BYTES};
use super::filter;
use super::filter::KeyHash;
use super::limits::Limits;
use super::tree::Tree;
use crate::rows::store::error::StoreError;
use crate::rows::store::page_checksums::PAGE_BYTES;
use crate::rows::store::sizes::ShardSize;
use redb::{ReadTransaction, TableError};
use serde::{Deserialize, Serialize};
use shkv_proto::codec;
use std::ops::Range;

/// The number of the base among the runs of a shard.
pub(super) const BASE: u32 = 0;
/// Number of runs of one tier that are merged into one of the next tier.
const TIER_RUNS: usize = 4;
/// Number of runs from which all are merged before they are compacted between flushes.
const IDLE_MERGE_RUNS_MIN: usize = 3;
/// With this many runs, merges are no longer paced.
pub(super) const RUNS_MAX: usize = 16;
/// Bytes that redb needs in a leaf with one entry.
pub(super) const LEAF_HEAD_BYTES: usize = 12;
/// Unless a flush reads all replaced rows, it reads them for one in this many keys, to estimate the number of rows.
const SAMPLE_DIVISOR: u64 = 64;
/// Bytes of an entry of a branch page, without its key.
pub(super) const BRANCH_ENTRY_BYTES: usize = 28;

/// The size of a run, or of one block.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RunSize {
    /// Number of rows, without tombstones.
    pub rows: u64,
    pub tombstones: u64,
    /// Bytes of the keys and stored rows.
    pub bytes: u64,
    /// Bytes of the blocks.
    pub block_bytes: u64,
    /// Estimated bytes of the pages that the blocks and their filters take.
    pub disk_bytes: u64,
}

impl RunSize {
    pub(super) fn of_block(rows: PackedRows<'_>, last_key: &[u8], block_bytes: usize) -> Self {
        let count = rows.count();
        let tombstones = rows.filter(|row| row.stored.is_empty()).count();
        // Small entries share pages, which are about two thirds full.
        let leaf_bytes = match LEAF_HEAD_BYTES + last_key.len() + block_bytes {
            bytes if bytes > PAGE_BYTES / 2 => bytes.next_power_of_two(),
            bytes => bytes * 3 / 2,
        };
        let index_bytes = (2 * last_key.len() + BRANCH_ENTRY_BYTES + filter::bytes(count)) * 3 / 2;
        Self {
            rows: (count - tombstones) as u64,
            tombstones: tombstones as u64,
            bytes: (rows.0.len() - count * ROW_HEAD_BYTES) as u64,
            block_bytes: block_bytes as u64,
            disk_bytes: (leaf_bytes + index_bytes) as u64,
        }
    }

    /// Combines each number with the same one in `other`.
    pub(super) fn combine(&mut self, other: Self, combine: fn(u64, u64) -> u64) {
        self.rows = combine(self.rows, other.rows);
        self.tombstones = combine(self.tombstones, other.tombstones);
        self.bytes = combine(self.bytes, other.bytes);
        self.block_bytes = combine(self.block_bytes, other.block_bytes);
        self.disk_bytes = combine(self.disk_bytes, other.disk_bytes);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows + self.tombstones == 0
    }

    /// Returns how many bytes of rows like these are compressed to a page, a little less.
    pub(super) fn page_rows_bytes(&self) -> usize {
        let packed_bytes = self.bytes + (self.rows + self.tombstones) * ROW_HEAD_BYTES as u64;
        (packed_bytes * (PAGE_BYTES * 24 / 25) as u64).checked_div(self.block_bytes).unwrap_or(0) as usize
    }
}

/// A run above the base.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Run {
    /// The number in the names of its tables.
    pub(super) number: u32,
    /// Number of merges that have produced it.
    pub(super) tier: u32,
    /// Whether its rows are being moved into the closest older run without this mark.
    pub(super) is_merging: bool,
    pub(super) size: RunSize,
}

/// The tables of a [`Tree`].
///
/// # Invariants
/// * The base has no tombstones, and no key of the plain table.
/// * Between transactions no run and no plain table is empty, and the oldest run is not merging.
/// * Without runs, `size` is exact.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Layout {
    pub(super) base: RunSize,
    /// The size of the plain table, while it exists.
    pub(super) plain: Option<ShardSize>,
    /// From old to new.
    pub(super) runs: Vec<Run>,
    /// The key after which compaction continues.
    pub(super) compacted_to: Option<Vec<u8>>,
    /// The size of the rows that no newer row hides.
    pub(super) size: ShardSize,
    /// Whether each row in the runs was counted against the row that it hides. Otherwise `size` is an estimate.
    pub(super) is_size_exact: bool,
    /// Whether the current flush still appends to the newest run.
    #[serde(skip)]
    pub(super) is_newest_open: bool,
    /// Bytes that steps may move before the next rows are flushed.
    #[serde(skip)]
    pub(super) credit_bytes: i64,
    /// How often compaction has reached the last key since rows were last written.
    #[serde(skip)]
    pub(super) rounds: u32,
    /// Number of rows that deletes and overwrites have removed from the plain table since the start.
    #[serde(skip)]
    pub(super) removed_plain_rows: u64,
}

/// Returns the weight of a key in the sample; 0 if it is not sampled. The same keys are always chosen, so
/// errors of the estimate do not add up.
pub fn sample_weight(key: &[u8]) -> i64 {
    if KeyHash::of(key).0.is_multiple_of(SAMPLE_DIVISOR) { SAMPLE_DIVISOR as i64 } else { 0 }
}

/// The change of a shard's size by some rows.
#[derive(Clone, Copy, Debug, Default)]
pub struct CountedRows {
    pub rows: i64,
    pub bytes: i64,
    /// Whether all replaced rows were read.
    pub is_exact: bool,
    /// Whether reading them has waited for the disk.
    pub is_cold: bool,
}

/// What decides between the base and a run in the flush of a shard, and which steps the flush takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlushGoal {
    /// The least work.
    Speed,
    /// The runs disappear, because a quota needs an exact size.
    NoRuns,
    /// The flush needs about as much disk space as its rows, because the disk is nearly full. Pages that it replaces
    /// are reused only after it, so the base is left to compaction between flushes, whose steps are small.
    FewPages,
}

/// One transaction that moves rows into an older run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Moves rows of the next key range into the base.
    Compact(Moved),
    /// Moves the first rows of these runs into the run before them.
    Merge(Range<usize>),
}

/// What a step of compaction moves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Moved {
    /// The rows of all runs and of the plain table.
    Everything,
    /// The rows of all runs. They may split blocks of the base.
    Runs,
    /// Their tombstones, which only free space.
    Tombstones,
}

impl Layout {
    /// Creates the layout of a shard whose rows are all in its base.
    pub fn of_base(base: RunSize) -> Self {
        let mut layout = Self { base, ..Self::default() };
        layout.update_size();
        layout
    }

    /// Creates the layout of a shard whose rows are all in its plain table.
    pub(super) fn of_plain(size: ShardSize) -> Self {
        Self { plain: Some(size), size, is_size_exact: true, ..Self::default() }
    }

    /// Returns the stored layout of a tree; `None` if it has only a plain table.
    pub fn read(read: &ReadTransaction, tree: Tree) -> Result<Option<Self>, StoreError> {
        let Some((table, key)) = tree.layout_entry() else { return Ok(None) };
        let table = match read.open_table(table) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(None),
            opened => opened.map_err(StoreError::of)?,
        };
        let stored = table.get_owned(key).map_err(StoreError::of)?;
        stored.map(|stored| codec::decode(stored.value()).map_err(|_| StoreError::invalid("a layout"))).transpose()
    }

    /// Returns the number and the bytes of the rows.
    pub fn size(&self) -> ShardSize {
        self.size
    }

    /// Returns the estimated number of rows. Flushes do not count the entries of an index, which are rarely replaced.
    pub(super) fn estimated_rows(&self, tree: Tree) -> u64 {
        if !matches!(tree, Tree::Expiries(_)) {
            return self.size.rows;
        }
        let runs = self.runs_size();
        (self.settled_size().rows + runs.rows).saturating_sub(runs.tombstones)
    }

    /// Returns the names of the tables of all runs and of the base.
    pub fn table_names(&self, tree: Tree) -> impl Iterator<Item = String> {
        self.runs.iter().map(|run| run.number).chain([BASE]).flat_map(move |run| tree.run_names(run))
    }

    /// Returns the estimated bytes of all pages. Of the plain table only the bytes of the rows count.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.base.disk_bytes + self.runs_size().disk_bytes + self.plain.and_then(|plain| plain.bytes).unwrap_or(0)
    }

    pub(super) fn runs_size(&self) -> RunSize {
        let mut sum = RunSize::default();
        self.runs.iter().for_each(|run| sum.combine(run.size, u64::saturating_add));
        sum
    }

    /// Returns the size of the base and the plain table.
    fn settled_size(&self) -> ShardSize {
        let plain = self.plain.unwrap_or(ShardSize { rows: 0, bytes: Some(0) });
        ShardSize { rows: self.base.rows + plain.rows, bytes: plain.bytes.map(|bytes| self.base.bytes + bytes) }
    }

    /// Derives the size from the tables if there are no runs. Otherwise keeps an estimate within what is possible.
    pub(super) fn update_size(&mut self) {
        let (settled, runs) = (self.settled_size(), self.runs_size());
        if self.runs.is_empty() {
            self.size = settled;
            self.is_size_exact = true;
        } else if !self.is_size_exact {
            let rows_max = settled.rows + runs.rows;
            let rows = self.size.rows.clamp(settled.rows.saturating_sub(runs.tombstones), rows_max);
            let share = |bytes: u64| (u128::from(bytes) * u128::from(rows) / u128::from(rows_max.max(1))) as u64;
            self.size = ShardSize { rows, bytes: settled.bytes.map(|bytes| share(bytes + runs.bytes)) };
        }
    }

    /// Returns the step that must precede the next rows of a flush.
    pub(super) fn due_step(&self, limits: Limits, goal: FlushGoal) -> Option<Step> {
        let (settled, runs) = (self.settled_size(), self.runs_size());
        if runs.is_empty() {
            return None;
        }
        // A tombstone weighs as much as the row whose space it holds.
        let is_heavy = settled.bytes.is_some_and(|bytes| {
            let weight = runs.bytes + runs.tombstones * (bytes / settled.rows.max(1));
            weight > (bytes * limits.runs_percent / 100).max(limits.step_bytes as u64)
        });
        let compacts = match goal {
            FlushGoal::Speed => is_heavy,
            FlushGoal::NoRuns => is_heavy || self.credit_bytes > 0,
            FlushGoal::FewPages => return None,
        };
        if compacts {
            return Some(Step::Compact(Moved::Everything));
        }
        self.next_merge().filter(|_| self.credit_bytes > 0 || self.runs.len() >= RUNS_MAX).map(Step::Merge)
    }

    /// Returns the runs that are merged into the oldest one when flushes have stopped. Reads gain most from that, and it
    /// costs a fraction of compaction.
    pub(super) fn idle_merge(&self) -> Option<Range<usize>> {
        let is_due = self.runs.len() >= IDLE_MERGE_RUNS_MIN || self.runs.get(1).is_some_and(|run| run.is_merging);
        is_due.then_some(1..self.runs.len())
    }

    /// Returns the runs to merge next. Newer runs come first, because merging them is quickest.
    pub(super) fn next_merge(&self) -> Option<Range<usize>> {
        let runs = &self.runs[..self.runs.len() - usize::from(self.is_newest_open)];
        let is_merging = |at: usize| runs.get(at).is_some_and(|run| run.is_merging);
        let sources_of = |target: usize| {
            let in_progress = (target + 1..).take_while(|at| is_merging(*at)).count();
            if is_merging(target) || in_progress > 0 {
                return (!is_merging(target)).then_some(target + 1..target + 1 + in_progress);
            }
            let end = target + TIER_RUNS;
            let is_peer = |run: &Run| run.tier == runs[target].tier && !run.is_merging;
            let is_full_tier = runs.get(target..end)?.iter().all(is_peer) && !is_merging(end);
            let is_oldest_of_tier = target == 0 || !is_peer(&runs[target - 1]);
            (is_full_tier && is_oldest_of_tier).then_some(target + 1..end)
        };
        (0..runs.len()).rev().find_map(sources_of)
    }
}
