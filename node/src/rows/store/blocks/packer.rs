//! Cuts sorted rows into blocks. Pure.
//!
//! redb rounds a large entry up to a power of two, so a block must end just below the end of its page. Its compressed
//! size is predicted from earlier blocks. If it is too large, it is compressed again with fewer rows.

use super::block::{self, PackedRow, PackedRows};
use super::filter::{self, Fill};
use super::layout::{LEAF_HEAD_BYTES, RunSize};
use super::limits::Limits;
use crate::rows::store::page_checksums::PAGE_BYTES;

/// The percentage of a page that a block is meant to fill. The rest is for errors of the prediction, and for rows that
/// compress less well when they are overwritten.
const FILL_PERCENT: usize = 97;
/// The last rows are tried as one block if they have up to this percentage of the predicted bytes.
const LAST_PERCENT: usize = 112;

/// A block that is not written yet.
pub(super) struct NewBlock {
    pub(super) last_key: Vec<u8>,
    pub(super) block: Vec<u8>,
    pub(super) filter: Vec<u8>,
    pub(super) size: RunSize,
}

/// Collects rows, and returns them as blocks.
pub(super) struct Packer {
    limits: Limits,
    /// Bytes of rows that are expected to fill a page.
    goal: usize,
    /// Rows that are in no block yet, and the end of each.
    rows: Vec<u8>,
    ends: Vec<usize>,
    blocks: Vec<NewBlock>,
}

impl Packer {
    /// Creates a packer for rows that compress like a run of this size.
    pub(super) fn new(like: &RunSize, limits: Limits) -> Self {
        let goal = like.page_rows_bytes().max(PAGE_BYTES * FILL_PERCENT / 100);
        Self { limits, goal: goal.min(limits.block_rows_bytes), rows: vec![], ends: vec![], blocks: vec![] }
    }

    #[inline]
    pub(super) fn push(&mut self, row: PackedRow<'_>) {
        if row.packed.len() > self.limits.block_rows_bytes {
            return self.push_large(row);
        }
        self.rows.extend_from_slice(row.packed);
        self.ends.push(self.rows.len());
        if self.rows.len() > 2 * self.goal {
            self.cut(self.goal);
        }
    }

    #[cold]
    fn push_large(&mut self, row: PackedRow<'_>) {
        self.cut_all(true);
        let rows = PackedRows(row.packed);
        self.blocks.push(new_block(rows, row.key, block::encode(rows, self.limits), Fill::LargeRow));
    }

    /// Returns all blocks. Unless `is_end_of_run`, where rows are likely to be appended, the last two blocks share
    /// their rows evenly, like the halves of a split page.
    pub(super) fn finish(&mut self, is_end_of_run: bool) -> Vec<NewBlock> {
        self.cut_all(is_end_of_run);
        std::mem::take(&mut self.blocks)
    }

    fn cut_all(&mut self, fills_first: bool) {
        while !self.rows.is_empty() {
            let bytes = self.rows.len();
            if bytes <= (self.goal * LAST_PERCENT / 100).min(self.limits.block_rows_bytes)
                && self.try_cut(self.ends.len()).is_ok()
            {
                return;
            }
            self.cut(if fills_first { self.goal } else { self.goal.min(bytes * 11 / 20) });
        }
    }

    /// Makes a block of the first rows, with at most `bytes` bytes unless it is one row.
    fn cut(&mut self, bytes: usize) {
        let count_within = |ends: &[usize], bytes: usize| ends.partition_point(|end| *end <= bytes).max(1);
        let mut count = count_within(&self.ends, bytes);
        while let Err(fitting_bytes) = self.try_cut(count) {
            count = count_within(&self.ends, fitting_bytes).min(count - 1);
        }
    }

    /// Makes a block of the first `count` rows. If several rows exceed a page, returns how many bytes probably fit.
    fn try_cut(&mut self, count: usize) -> Result<(), usize> {
        let end = self.ends[count - 1];
        let rows = PackedRows(&self.rows[..end]);
        let last_at = count.checked_sub(2).map_or(0, |before| self.ends[before]);
        let last_key = PackedRows(&rows.0[last_at..]).peek().expect("a row starts at each end").key;
        let block = block::encode(rows, self.limits);
        let room = PAGE_BYTES.saturating_sub(LEAF_HEAD_BYTES + last_key.len());
        let fitting_bytes = (end * room / block.len() * FILL_PERCENT / 100).min(self.limits.block_rows_bytes);
        if block.len() > room && count > 1 {
            self.goal = (self.goal + fitting_bytes) / 2;
            return Err(fitting_bytes);
        }
        if 4 * end > 3 * self.goal {
            self.goal = (3 * self.goal + fitting_bytes) / 4;
        }
        let fill = match block.len() {
            bytes if bytes > room => Fill::LargeRow,
            bytes if 2 * bytes <= room && 2 * end <= self.limits.block_rows_bytes => Fill::Low,
            _ => Fill::Usual,
        };
        self.blocks.push(new_block(rows, last_key, block, fill));
        self.rows.drain(..end);
        self.ends.drain(..count);
        self.ends.iter_mut().for_each(|later| *later -= end);
        Ok(())
    }
}

fn new_block(rows: PackedRows<'_>, last_key: &[u8], mut block: Vec<u8>, fill: Fill) -> NewBlock {
    block.shrink_to_fit(); // a step keeps hundreds of blocks in memory
    let size = RunSize::of_block(rows, last_key, block.len());
    NewBlock { last_key: last_key.to_vec(), block, filter: filter::encode(rows, fill), size }
}
