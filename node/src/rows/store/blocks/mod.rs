//! The rows of a shard as compressed blocks, since feature level 5.
//!
//! A *run* is a sorted sequence of [blocks](block), each of which fills a page of redb. A shard has a *base*, and a few
//! newer runs above it; its [`Layout`] lists them. A flush writes dense rows into the base, and scattered rows into a
//! new run, so that it does not rewrite a page for each row. [Steps](steps) move rows into older runs, and finally into
//! the base. A row of a newer run hides the rows of its key in older ones.
//!
//! | table | key | value |
//! |---|---|---|
//! | `blocks/SHARD/RUN` | the last key of a block | the [block] |
//! | `filters/SHARD/RUN` | the same | its [filter] |
//! | `layouts` | the shard | its [`Layout`] |
//!
//! The base is run 0. The *plain* table `rows/SHARD` of earlier levels has one entry per row. It lies between the base
//! and the runs until steps have moved all its rows into the base.

pub mod block;
mod filter;
mod layout;
mod merged_rows;
mod packer;
mod reading;
mod run_writer;
mod steps;
#[cfg(test)]
mod tests;
mod writing;

use super::transaction::Transaction;
use super::{PAGE_BYTES, STAGED, StoreError};
use block::RowBuffer;
use bytes::Bytes;
pub(super) use layout::{LAYOUTS, Layout, RunSize, Step};
pub use merged_rows::BaseRow;
pub(super) use merged_rows::MergedRows;
use packer::Packer;
pub(super) use reading::{RowTables, SortedLookup};
use run_writer::{Change, RunWriter};
use shkv_proto::ShardId;
pub use steps::{Background, STEP_BYTES_MAX};
pub(super) use writing::{CountedRows, sample_weight};

/// The number of the base among the runs of a shard.
const BASE: u32 = 0;

/// The sizes that decide how rows are laid out. They are not part of the format.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum bytes of the rows of a block before compression. A larger row is a block by itself.
    block_rows_bytes: usize,
    /// Minimum bytes and rows of a chunk of a block. For small rows, the usual chunks take an eighth more space than
    /// one chunk per block, and a get costs a quarter less.
    chunk_bytes: usize,
    chunk_rows: usize,
    /// Bytes of rows that a step moves, and number of blocks that it rewrites in the run that receives them.
    step_bytes: usize,
    step_blocks: usize,
    /// The sweep keeps the runs below this percentage of the base.
    runs_percent: u64,
    /// Bytes that a step of a rewrite of the file copies.
    pub(super) copied_bytes: usize,
    /// Whether decisions are arbitrary instead of economical, so that a few rows take every path.
    pub is_arbitrary: bool,
}

impl Limits {
    /// The limits of a node.
    pub const USUAL: Self = Self {
        block_rows_bytes: 4 * PAGE_BYTES,
        chunk_bytes: 2 << 10,
        chunk_rows: 4,
        step_bytes: 1 << 20,
        step_blocks: 512,
        runs_percent: 25,
        copied_bytes: 4 << 20,
        is_arbitrary: false,
    };

    /// The limits of simulations and unit tests, which have few rows.
    pub const SMALL: Self = Self {
        block_rows_bytes: 160,
        chunk_bytes: 40,
        chunk_rows: 1,
        step_bytes: 200,
        step_blocks: 3,
        runs_percent: 300,
        copied_bytes: 2 << 10,
        is_arbitrary: true,
    };
}

/// Returns the names of the tables of a run: its blocks, and their filters.
fn run_names(shard: ShardId, run: u32) -> [String; 2] {
    ["blocks", "filters"].map(|kind| format!("{kind}/{shard}/{run}"))
}

/// Returns the names of the tables of the base that a snapshot is received into.
pub(super) fn staged_names(shard: ShardId) -> [String; 2] {
    run_names(shard, BASE).map(|name| format!("{STAGED}{name}"))
}

/// Returns whether a table has the blocks or the filters of a run.
pub(super) fn is_table_of_run(name: &str) -> bool {
    let name = name.strip_prefix(STAGED).unwrap_or(name);
    name.starts_with("blocks/") || name.starts_with("filters/")
}

/// Appends sorted rows to the staged base of a shard, whose size is `size`.
pub(super) fn stage(
    txn: &Transaction,
    shard: ShardId,
    size: &mut RunSize,
    rows: &[(Bytes, Bytes)],
    limits: Limits,
) -> Result<(), StoreError> {
    let mut buffer = RowBuffer::default();
    rows.iter().for_each(|(key, stored)| _ = buffer.push(key, |out| out.extend_from_slice(stored)));
    let packer = Packer::new(size, limits);
    RunWriter::open(txn, &staged_names(shard), size, packer)?.apply_all(buffer.rows(), Change::PutIntoBase)
}
