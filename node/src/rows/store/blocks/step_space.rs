//! The disk space of a step of compaction.
//!
//! Besides the pages of its rows, a step copies the *edges* of each run that it changes: the blocks in which its rows
//! start and end, and the branches above them. With keys of 4 KiB those take hundreds of kilobytes, even for one row.

use super::block::PackedRows;
use super::layout::{BRANCH_ENTRY_BYTES, Layout, RunSize};
use super::packer::{leaf_bytes, pages_for};
use super::reading::RowTables;
use crate::rows::store::error::StoreError;
use crate::rows::store::page_checksums::PAGE_BYTES;
use std::ops::Range;

/// What a step may write. It moves its first row whatever that takes.
#[derive(Clone, Copy, Debug)]
pub struct StepSpace {
    /// Bytes for the rows that it moves.
    pub disk_bytes: u64,
    /// Bytes for the edges. They replace as many, so they may borrow any free space.
    pub edge_bytes: u64,
}

impl StepSpace {
    /// Returns the space of a step on a disk that has room for optional work, and so for all edges.
    #[must_use]
    pub fn ample(disk_bytes: u64) -> Self {
        Self { disk_bytes, edge_bytes: u64::MAX }
    }

    /// Returns the leading rows for which the edges of the target, and of the sources that have their keys, fit.
    pub(super) fn fitting_rows<'a>(
        self,
        rows: PackedRows<'a>,
        (tables, layout): (&RowTables, &Layout),
        sources: Range<usize>,
        target: &RunSize,
    ) -> Result<PackedRows<'a>, StoreError> {
        let key_bytes = rows.map(|row| row.key.len()).max().unwrap_or(0);
        let edge_of = |at: usize| edge_bytes(&layout.runs[at].size, key_bytes);
        let mut needed_bytes = edge_bytes(target, key_bytes);
        if needed_bytes + sources.clone().map(edge_of).sum::<u64>() <= self.edge_bytes {
            return Ok(rows);
        }
        let mut unchanged = Vec::from_iter(sources);
        let mut end = 0;
        for row in rows {
            let count = unchanged.len();
            for at in std::mem::take(&mut unchanged) {
                if tables.runs[at].may_contain(row.key)? {
                    needed_bytes += edge_of(at);
                } else {
                    unchanged.push(at);
                }
            }
            if end > 0 && unchanged.len() < count && needed_bytes > self.edge_bytes {
                break;
            }
            end += row.packed.len();
        }
        Ok(PackedRows(&rows.0[..end]))
    }
}

/// Returns the bytes of the edges of a run with keys of this length.
fn edge_bytes(run: &RunSize, key_bytes: usize) -> u64 {
    let block_bytes = (pages_for(key_bytes) * PAGE_BYTES) as u64;
    let branch_bytes = leaf_bytes(2 * key_bytes) as u64;
    let children = (PAGE_BYTES / 2 / (key_bytes + BRANCH_ENTRY_BYTES)).max(2) as u64; // of a half-full branch
    let levels = 1 + u64::from((1 + run.disk_bytes / block_bytes).ilog(children));
    2 * (block_bytes + levels * branch_bytes) // two ends; blocks and filters have their own branches
}
