//! A cache for the branch pages of redb's trees. Pure.
//!
//! Each get passes a branch that is needed a hundred times as often as its leaf. But in redb's own cache, the leaves of a
//! large file evict it before its next use.

use super::free_pages::BRANCH;
use super::page_checksums::PAGE_BYTES;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Memory of a cached page besides its contents.
const ENTRY_BYTES: usize = 64;

/// Compressed pages by their offset.
///
/// # Invariants
/// * A page has what the file has. redb never reads a page while it writes it.
#[derive(Debug)]
pub(super) struct BranchCache {
    bytes_max: usize,
    cached: Mutex<CachedPages>,
}

#[derive(Debug, Default)]
struct CachedPages {
    pages: BTreeMap<u64, Arc<[u8]>>,
    bytes: usize,
    /// The offset at which the next eviction starts.
    hand: u64,
}

impl BranchCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, cached: Mutex::default() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.cached.lock().bytes
    }

    /// Fills `out` with the page at an offset. Returns whether it is cached.
    pub(super) fn get(&self, offset: u64, out: &mut [u8]) -> bool {
        let page = self.cached.lock().pages.get(&offset).cloned();
        page.is_some_and(|page| lz4_flex::block::decompress_into(&page, out).is_ok_and(|length| length == out.len()))
    }

    /// Adds a page that was read, if it is a branch.
    pub(super) fn insert(&self, offset: u64, page: &[u8]) {
        if page.len() != PAGE_BYTES || page[0] != BRANCH {
            return;
        }
        let page = Arc::<[u8]>::from(lz4_flex::block::compress(page));
        let mut cached = self.cached.lock();
        cached.remove(offset);
        cached.bytes += page.len() + ENTRY_BYTES;
        cached.pages.insert(offset, page);
        while cached.bytes > self.bytes_max {
            let hand = cached.pages.range(cached.hand..).next().map_or(0, |(offset, _)| *offset);
            cached.hand = hand;
            cached.remove(hand);
        }
    }

    /// Removes the pages that a write changes.
    pub(super) fn invalidate(&self, offset: u64, bytes: usize) {
        let mut cached = self.cached.lock();
        let first = offset - offset % PAGE_BYTES as u64;
        (first..offset + bytes as u64).step_by(PAGE_BYTES).for_each(|offset| cached.remove(offset));
    }
}

impl CachedPages {
    fn remove(&mut self, offset: u64) {
        self.bytes -= self.pages.remove(&offset).map_or(0, |page| page.len() + ENTRY_BYTES);
    }
}
