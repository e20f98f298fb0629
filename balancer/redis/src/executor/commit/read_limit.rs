//! The limits on what a round reads. A page counts the same whether it comes from its shard or from the cache.

use super::Access;
use crate::storage::rows::RowSet;
use shkv_net::memory::Pool;
use shkv_proto::message::{Failure, RefusalCode};

/// Maximum total size of the rows that a round reads, in bytes. With pages it may read more by the pool of the cache,
/// which shares their memory.
const READ_BYTES_MAX: usize = 64 << 20;

/// The sizes that the limits need besides that of all reads from shards.
#[derive(Debug, Default)]
pub(super) struct ReadSizes {
    /// Rows that were read in case a script needs them. They do not count.
    pub(super) likely_rows: usize,
    /// Pages that were read from shards.
    pub(super) fetched_pages: usize,
    cached_pages: usize,
}

impl Access<'_> {
    /// Counts the rows and pages that an evaluation has loaded itself, and checks the limits.
    pub(in crate::executor) fn count_own_reads(&mut self, rows: &mut RowSet) -> Result<(), Failure> {
        self.read_bytes += std::mem::take(&mut rows.at_hand_bytes);
        self.read_sizes.cached_pages = rows.pages.cached_bytes();
        self.check_read_bytes()
    }

    /// Refuses a round that has read too much.
    pub(super) fn check_read_bytes(&self) -> Result<(), Failure> {
        let ReadSizes { likely_rows, fetched_pages, cached_pages } = self.read_sizes;
        let row_bytes = self.read_bytes.saturating_sub(likely_rows + fetched_pages);
        let total_bytes = row_bytes + fetched_pages + cached_pages;
        for (bytes, bytes_max) in
            [(row_bytes, READ_BYTES_MAX), (total_bytes, READ_BYTES_MAX + Pool::RedisPages.bytes())]
        {
            if bytes > bytes_max {
                let text = format!("the rows that the command reads are more than {bytes_max} bytes");
                return Err(Failure::refusal(RefusalCode::BatchLimits, text));
            }
        }
        Ok(())
    }
}
