//! Removes the entries of a plain expiry index that a flush would remove, in small transactions before that flush.
//!
//! Each removal may rewrite a leaf and its branches, and a flush cannot reuse the pages that it replaces. So deletes of
//! expiring rows could take a hundred times their size, which a nearly full disk does not have.
//!
//! An entry may leave the index before its row is replaced: the log entry that replaces the row is committed, so it is
//! applied again after a crash.

use super::blocks::SortedLookup;
use super::error::StoreError;
use super::expiries::PlainIndex;
use super::flushing::BATCH_ROWS;
use super::page_checksums::PAGE_BYTES;
use super::{ReadSnapshot, ShardFlush, Store, Tree};

/// Pages that the removal of an entry is assumed to rewrite: a leaf, its neighbour, and two branches.
const PAGES_PER_ENTRY: u64 = 4;

/// Returns the bytes of pages that the removal of a key's entry may rewrite.
fn removal_bytes_max(key: &[u8]) -> u64 {
    PAGES_PER_ENTRY * (PAGE_BYTES + 2 * key.len()) as u64
}

impl Store {
    /// Returns the bytes of pages that a flush may rewrite to remove entries from the expiry index.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn replaced_expiries_bytes_max(&self, flush: &ShardFlush) -> Result<u64, StoreError> {
        if self.has_lazy_index(flush.shard) || self.plain_rows(Tree::Expiries(flush.shard))? == 0 {
            return Ok(0);
        }
        let bytes: u64 = flush.table.sorted().part(0..flush.table.len()).map(|row| removal_bytes_max(row.key)).sum();
        Ok(bytes.min(self.file_bytes()))
    }

    /// Removes the entries of the stored rows that a flush replaces, starting at the position `from` of its sorted rows,
    /// until about `bytes_max` of pages are rewritten. Returns the next position.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn remove_replaced_expiries(
        &self,
        flush: &ShardFlush,
        from: usize,
        bytes_max: u64,
    ) -> Result<usize, StoreError> {
        let before = ReadSnapshot::of(&self.current, &self.current.begin_read()?, flush.shard)?;
        let mut stored_rows = SortedLookup::new(&before.tables);
        let mut next = from;
        self.write_unsynced(bytes_max, |txn| {
            let mut index = PlainIndex::new(txn, Tree::Expiries(flush.shard));
            let mut bytes = 0;
            let mut removals = 0;
            for row in flush.table.sorted().part(from..flush.table.len()) {
                next += 1;
                let Some(stored) = stored_rows.get(row.key)? else { continue };
                if index.remove(row.key, stored.as_ref())? {
                    bytes += removal_bytes_max(row.key);
                    removals += 1;
                }
                if bytes >= bytes_max || removals == BATCH_ROWS {
                    break;
                }
            }
            Ok(())
        })?;
        Ok(next)
    }
}
