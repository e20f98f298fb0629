//! A block in the cache. Pure.

use crate::rows::store::blocks::block::{Chunks, InvalidBlock, PackedRows};
use crate::rows::store::blocks::filter::KeyHash;
use crate::rows::store::cache::{BlockCache, Charge};
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

/// Larger rows are left to other threads, because unpacking and copying them would delay all connections.
pub(super) const LARGE_BYTES: usize = 256 << 10;
/// Memory of a block besides its bytes: this type, the header of its buffer, and its place in a queue.
const OVERHEAD_BYTES: usize = 192;
/// Number of gets that together cost more than unpacking their block once.
const UNPACKED_AFTER_GETS: u8 = if cfg!(debug_assertions) { 2 } else { 16 };
/// The bits of a position that are the offset of its row. The others come from the hash of the key.
const OFFSET_MASK: u32 = LARGE_BYTES as u32 - 1;

/// A block as it is stored, or *unpacked*: its rows without compression, with their positions.
pub(super) struct CachedBlock {
    pub(super) chunks: Chunks,
    /// Empty unless the block is unpacked.
    positions: Box<[u32]>,
    gets: AtomicU8,
    pub(super) is_large: bool,
    pub(super) charge: Charge,
}

impl CachedBlock {
    pub(super) fn new(chunks: Chunks, cache: &BlockCache) -> Self {
        let bytes = chunks.bytes().len() + OVERHEAD_BYTES;
        Self::charged(chunks, cache.blocks.charge(bytes))
    }

    /// Creates a block for one read. It does not count, so that a large one evicts nothing.
    pub(super) fn transient(chunks: Chunks, cache: &BlockCache) -> Self {
        Self::charged(chunks, cache.blocks.charge(0))
    }

    fn charged(chunks: Chunks, charge: Charge) -> Self {
        let is_large = chunks.rows_bytes() > LARGE_BYTES;
        Self { chunks, positions: Box::default(), gets: AtomicU8::new(0), is_large, charge }
    }

    /// Calls `copy` with the stored row or the tombstone of a key.
    #[inline]
    pub(super) fn get<T>(
        &self,
        key: &[u8],
        hash: KeyHash,
        copy: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, InvalidBlock> {
        if self.positions.is_empty() {
            return self.chunks.with_row(key, copy);
        }
        let candidates = self.positions.iter().filter(|position| **position & !OFFSET_MASK == tag_of(hash));
        let mut rows =
            candidates.filter_map(|at| PackedRows(&self.chunks.bytes()[(at & OFFSET_MASK) as usize..]).peek());
        Ok(rows.find(|row| row.key == key).map(|row| copy(row.stored)))
    }

    /// Counts a get. Returns the unpacked block if that is worth its time, and the cache has memory to spare.
    pub(super) fn unpacked_if_hot(&self, cache: &BlockCache) -> Option<Self> {
        let is_due = self.positions.is_empty() && self.gets.fetch_add(1, Relaxed) == UNPACKED_AFTER_GETS;
        if !is_due || self.is_large || !cache.is_half_empty() {
            return None;
        }
        let chunks = self.chunks.decompressed().ok()?; // a get of the invalid chunk reports it
        let mut end = 0;
        let positions = Box::from_iter(PackedRows(chunks.bytes()).map(|row| {
            let position = tag_of(KeyHash::of(row.key)) | end;
            end += row.packed.len() as u32;
            position
        }));
        let charge = cache.blocks.charge(chunks.bytes().len() + size_of_val::<[u32]>(&positions) + OVERHEAD_BYTES);
        Some(Self { positions, ..Self::charged(chunks, charge) })
    }
}

fn tag_of(hash: KeyHash) -> u32 {
    (hash.0 >> 16) as u32 & !OFFSET_MASK
}
