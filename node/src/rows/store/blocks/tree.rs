//! The trees of a shard, and the names of their tables. Pure.

use super::layout::BASE;
use crate::rows::store::tables::{STAGED, rows_name};
use redb::TableDefinition;
use shkv_proto::ShardId;
use std::ops::Range;

type LayoutTable = TableDefinition<'static, u32, &'static [u8]>;

/// For each shard whose rows are in blocks, their encoded [`Layout`](super::Layout).
pub const LAYOUTS: LayoutTable = TableDefinition::new("layouts");
/// The same for its expiry index. Since level 6.
pub const EXPIRY_LAYOUTS: LayoutTable = TableDefinition::new("expiry layouts");

/// A sorted map that consists of a base, runs and a plain table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Tree {
    Rows(ShardId),
    Expiries(ShardId),
    /// The expiry index of a snapshot that is being received.
    StagedExpiries(ShardId),
}

impl Tree {
    /// Returns the trees of a replica. The index is first, because each step of the rows adds a run to it.
    #[must_use]
    pub fn all_of(shard: ShardId) -> [Self; 2] {
        [Self::Expiries(shard), Self::Rows(shard)]
    }

    /// Returns the table and the key of the layout, unless it is kept only in memory.
    pub(super) fn layout_entry(self) -> Option<(LayoutTable, u32)> {
        match self {
            Self::Rows(shard) => Some((LAYOUTS, shard.0)),
            Self::Expiries(shard) => Some((EXPIRY_LAYOUTS, shard.0)),
            Self::StagedExpiries(_) => None,
        }
    }

    #[must_use]
    pub fn plain_name(self) -> String {
        match self {
            Self::Rows(shard) => rows_name(shard),
            Self::Expiries(shard) => format!("expiries/{shard}"),
            Self::StagedExpiries(shard) => format!("{STAGED}expiries/{shard}"),
        }
    }

    /// Returns the names of the tables of a run: its blocks, and their filters.
    pub(super) fn run_names(self, run: u32) -> [String; 2] {
        ["blocks", "filters"].map(|kind| match self {
            Self::Rows(shard) => format!("{kind}/{shard}/{run}"),
            Self::Expiries(shard) => format!("{kind}/expiries/{shard}/{run}"),
            Self::StagedExpiries(shard) => format!("{STAGED}{kind}/expiries/{shard}/{run}"),
        })
    }
}

/// What decides the steps of a tree between flushes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TreeState {
    pub tree: Tree,
    /// Number of rows and tombstones in its runs.
    pub run_rows: u64,
    /// Number of tombstones that compaction has not passed yet.
    pub new_tombstones: u64,
    /// The runs that must be merged because there are too many, and the runs that reads would gain from.
    pub urgent_merge: Option<Range<usize>>,
    pub idle_merge: Option<Range<usize>>,
    /// Whether a quota waits for the end of its runs.
    pub lacks_exact_size: bool,
    /// Whether it has a plain table, and whether converting that frees space.
    pub has_plain: bool,
    pub is_plain_thinned: bool,
}

/// Returns the names of the tables of the base that a snapshot is received into.
pub fn staged_names(shard: ShardId) -> [String; 2] {
    Tree::Rows(shard).run_names(BASE).map(|name| format!("{STAGED}{name}"))
}
