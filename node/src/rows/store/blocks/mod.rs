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
//! The base is run 0. The *plain* table `rows/SHARD` of earlier releases has one entry per row. It lies between the base
//! and the runs until steps have moved all its rows into the base.
//!
//! The expiry index of a shard is a second [`Tree`] of the same form. Its tables are
//! `blocks/expiries/SHARD/RUN`, `filters/expiries/SHARD/RUN`, `expiry layouts`, and the plain `expiries/SHARD`.

pub mod block;
mod cached;
mod filter;
mod layout;
mod limits;
mod merged_rows;
mod packer;
pub(super) mod read_ahead;
mod reading;
mod run_writer;
mod short_block;
mod step_space;
mod steps;
#[cfg(test)]
mod tests;
mod tree;
mod writing;

use super::error::StoreError;
use super::tables::STAGED;
use super::transaction::Transaction;
use block::RowBuffer;
use bytes::Bytes;
pub use cached::Access;
pub(super) use cached::{CachedTables, TableVersions};
pub(super) use layout::{CountedRows, FlushGoal, Layout, RunSize, sample_weight};
pub use layout::{Moved, Step};
pub use limits::Limits;
pub use merged_rows::BaseRow;
pub(super) use merged_rows::MergedRows;
use packer::Packer;
pub(super) use packer::row_disk_bytes;
pub(super) use reading::{RowTables, SortedLookup};
use run_writer::{Change, RunWriter};
use shkv_proto::ShardId;
pub use step_space::StepSpace;
pub(super) use tree::{EXPIRY_LAYOUTS, LAYOUTS, staged_names};
pub use tree::{Tree, TreeState};

/// Returns whether a table has the blocks or the filters of a run.
pub(super) fn is_table_of_run(name: &str) -> bool {
    let name = name.strip_prefix(STAGED).unwrap_or(name);
    name.starts_with("blocks/") || name.starts_with("filters/")
}

/// Returns the name of the table with the filters for a table of blocks.
pub(super) fn filters_name(name: &str) -> Option<String> {
    name.contains("blocks/").then(|| name.replace("blocks/", "filters/"))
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
    RunWriter::open(txn, staged_names(shard), size, packer, None, None)?.apply_all(buffer.rows(), Change::PutIntoBase)
}
