//! The sizes of blocks and of steps.

use crate::rows::store::page_checksums::PAGE_BYTES;

/// The sizes that decide how rows are laid out. They are not part of the format.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum bytes of the rows of a block before compression. A larger row is a block by itself.
    pub(super) block_rows_bytes: usize,
    /// Minimum bytes and rows of a chunk of a block. For small rows, the usual chunks take an eighth more space than
    /// one chunk per block, and a get costs a quarter less.
    pub(super) chunk_bytes: usize,
    pub(super) chunk_rows: usize,
    /// Number of blocks whose filters are cached together.
    pub(super) span_blocks: usize,
    /// Bytes of rows that a step moves, and number of blocks that it rewrites in the run that receives them.
    pub step_bytes: usize,
    pub(super) step_blocks: usize,
    /// Bytes of pages that a step writes at most for its rows, unless it converts a row of several megabytes.
    pub step_disk_bytes: u64,
    /// Rewriting this many blocks is always cheaper than one more run.
    pub(super) dense_blocks: usize,
    /// Compaction keeps the runs below this percentage of the base.
    pub(super) runs_percent: u64,
    /// Bytes that a step of a rewrite of the file copies.
    pub copied_bytes: usize,
    /// Whether decisions are arbitrary instead of economical, so that a few rows take every path.
    pub is_arbitrary: bool,
}

impl Limits {
    /// The limits of a node.
    pub const USUAL: Self = Self {
        block_rows_bytes: 4 * PAGE_BYTES,
        chunk_bytes: 2 << 10,
        chunk_rows: 4,
        span_blocks: 48,
        step_bytes: 1 << 20,
        step_blocks: 512,
        step_disk_bytes: 8 << 20,
        dense_blocks: 16,
        runs_percent: 25,
        copied_bytes: 4 << 20,
        is_arbitrary: false,
    };

    /// The limits of simulations and unit tests, which have few rows.
    pub const SMALL: Self = Self {
        block_rows_bytes: 160,
        chunk_bytes: 40,
        chunk_rows: 1,
        span_blocks: 4,
        step_bytes: 200,
        step_blocks: 3,
        step_disk_bytes: 128 << 10,
        dense_blocks: 1,
        runs_percent: 300,
        copied_bytes: 2 << 10,
        is_arbitrary: true,
    };

    /// Returns the limits of this process.
    #[must_use]
    pub fn of_process() -> Self {
        #[cfg(debug_assertions)]
        if let Some(host) = shkv_net::platform::sim::here() {
            use shkv_net::platform::sim::Storage;
            return match *host.storage.lock() {
                Storage::Arbitrary => Self::SMALL,
                Storage::SmallBlocks => Self { is_arbitrary: false, ..Self::SMALL },
                Storage::Usual => Self::USUAL,
            };
        }
        if cfg!(test) { Self::SMALL } else { Self::USUAL }
    }

    /// Returns the credit that rewriting a block takes.
    pub(super) fn block_cost_bytes(self) -> usize {
        self.block_rows_bytes.min(PAGE_BYTES) / 2
    }
}
