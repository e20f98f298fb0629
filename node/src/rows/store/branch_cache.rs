//! A cache for the branch pages of redb's trees. Pure.
//!
//! Each get passes a branch that is needed a hundred times as often as its leaf. But in redb's own cache, the leaves of a
//! large file evict it before its next use.

use super::free_pages::BRANCH;
use super::page_checksums::PAGE_BYTES;
use shkv_net::cache::Cache;
use std::sync::Arc;

/// Memory of a cached page besides its contents.
const ENTRY_BYTES: usize = 64;

/// Compressed pages by their offset.
///
/// # Invariants
/// * A page has what the file has. redb never reads a page while it writes it.
#[derive(Debug)]
pub(super) struct BranchCache(Cache<u64, Arc<[u8]>>);

impl BranchCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self(Cache::new(bytes_max))
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.bytes()
    }

    /// Fills `out` with the page at an offset. Returns whether it is cached.
    pub(super) fn get(&self, offset: u64, out: &mut [u8]) -> bool {
        let page = self.0.get(&offset);
        page.is_some_and(|page| lz4_flex::block::decompress_into(&page, out).is_ok_and(|length| length == out.len()))
    }

    /// Adds a page that was read, if it is a branch.
    pub(super) fn insert(&self, offset: u64, page: &[u8]) {
        if page.len() == PAGE_BYTES && page[0] == BRANCH {
            let page = Arc::<[u8]>::from(lz4_flex::block::compress(page));
            let bytes = page.len() + ENTRY_BYTES;
            self.0.insert(offset, page, bytes);
        }
    }

    /// Removes the pages that a write changes.
    pub(super) fn invalidate(&self, offset: u64, bytes: usize) {
        let first = offset - offset % PAGE_BYTES as u64;
        (first..offset + bytes as u64).step_by(PAGE_BYTES).for_each(|offset| self.0.remove(&offset));
    }
}
