//! The filters of some adjacent blocks in memory. Pure.

use super::block::CachedBlock;
use crate::rows::memtable::{Key, common_prefix_len};
use crate::rows::store::cache::{BlockCache, Charge, Slot};
use std::sync::{Arc, OnceLock};

/// Memory of a span, and of each of its blocks, besides keys and filters.
const SPAN_BYTES: usize = 448;
const ENTRY_BYTES: usize = 80;

pub(super) type BlockSlot = Arc<Slot<CachedBlock>>;

/// A place in a table.
#[derive(Clone, Copy, Debug)]
pub(super) enum Probe<'a> {
    At(&'a [u8]),
    /// Directly before a key that is not empty.
    Before(&'a [u8]),
    End,
}

/// The keys from `start` on that are below `end`.
#[derive(Clone, Debug, Default)]
pub(super) struct Interval {
    pub(super) start: Key,
    pub(super) end: Option<Key>,
}

/// A block of a table. In a plain table each row counts as one, without a filter.
#[derive(Clone, Copy)]
pub(super) struct BlockEntry<'a> {
    pub(super) last_key: &'a [u8],
    pub(super) filter: &'a [u8],
    pub(super) slot: Option<&'a BlockSlot>,
}

/// All blocks of a table whose last keys are in an interval. There may be none.
pub(super) struct FilterSpan {
    pub(super) interval: Interval,
    /// Length of the prefix that all keys of the interval share.
    prefix_bytes: usize,
    /// The bytes of each last key after it. Unlike a binary search of keys, comparing all waits for memory only once.
    heads: Box<[u64]>,
    last_keys: Strings,
    filters: Strings,
    slots: Box<[OnceLock<BlockSlot>]>,
    pub(super) charge: Charge,
}

/// Byte strings in one allocation.
struct Strings {
    bytes: Box<[u8]>,
    /// The start and the end of each.
    bounds: Box<[[u32; 2]]>,
}

impl Interval {
    pub(super) fn contains(&self, probe: Probe<'_>) -> bool {
        let end = self.end.as_deref();
        match probe {
            Probe::At(key) => *self.start <= *key && end.is_none_or(|end| key < end),
            Probe::Before(key) => *self.start < *key && end.is_none_or(|end| key <= end),
            Probe::End => end.is_none(),
        }
    }
}

impl FilterSpan {
    pub(super) fn new(interval: Interval, entries: &[BlockEntry<'_>], cache: &BlockCache) -> Self {
        debug_assert!(entries.is_sorted_by(|one, next| one.last_key < next.last_key), "blocks are in order");
        debug_assert!(entries.iter().all(|entry| interval.contains(Probe::At(entry.last_key))), "{interval:?}");
        let last_keys = Strings::of(entries, |entry| entry.last_key);
        let filters = Strings::of(entries, |entry| entry.filter);
        let slots =
            entries.iter().map(|entry| entry.slot.cloned().map_or_else(OnceLock::new, OnceLock::from)).collect();
        let bytes = SPAN_BYTES + entries.len() * ENTRY_BYTES + last_keys.bytes.len() + filters.bytes.len();
        let prefix_bytes = interval.end.as_ref().map_or(0, |end| common_prefix_len(&interval.start, end));
        let heads = entries.iter().map(|entry| head_of(&entry.last_key[prefix_bytes..])).collect();
        Self { interval, prefix_bytes, heads, last_keys, filters, slots, charge: cache.spans.charge(bytes) }
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns the number of blocks that end below a key of the interval, or below its end.
    #[inline]
    pub(super) fn position(&self, key: &[u8]) -> usize {
        debug_assert!(key.starts_with(&self.interval.start[..self.prefix_bytes]), "{key:?} is in another span");
        let head = head_of(&key[self.prefix_bytes..]);
        let lower = self.heads.iter().filter(|other| **other < head).count();
        let equal = self.heads[lower..].iter().take_while(|other| **other == head).count();
        lower
            + self.last_keys.bounds[lower..lower + equal].partition_point(|bounds| self.last_keys.within(*bounds) < key)
    }

    #[inline]
    pub(super) fn filter(&self, at: usize) -> &[u8] {
        self.filters.get(at)
    }

    /// Returns the slot of a block, unless that was never cached.
    #[inline]
    pub(super) fn existing_slot(&self, at: usize) -> Option<&BlockSlot> {
        self.slots[at].get()
    }

    #[inline]
    pub(super) fn entry(&self, at: usize) -> BlockEntry<'_> {
        BlockEntry { last_key: self.last_keys.get(at), filter: self.filter(at), slot: self.existing_slot(at) }
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = BlockEntry<'_>> {
        (0..self.len()).map(|at| self.entry(at))
    }

    /// Returns the slot of a block, which is created on demand.
    pub(super) fn slot(&self, at: usize) -> &BlockSlot {
        self.slots[at].get_or_init(|| Slot::new(None))
    }
}

/// Returns the first eight bytes as a number with the same order.
#[inline]
fn head_of(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|at| bytes.get(at).copied().unwrap_or(0)))
}

impl Strings {
    fn of<'a>(entries: &[BlockEntry<'a>], part: fn(&BlockEntry<'a>) -> &'a [u8]) -> Self {
        let mut bytes = Vec::with_capacity(entries.iter().map(|entry| part(entry).len()).sum());
        let bounds = Box::from_iter(entries.iter().map(|entry| {
            let start = bytes.len() as u32;
            bytes.extend_from_slice(part(entry));
            [start, bytes.len() as u32]
        }));
        Self { bytes: bytes.into(), bounds }
    }

    #[inline]
    fn get(&self, at: usize) -> &[u8] {
        self.within(self.bounds[at])
    }

    #[inline]
    fn within(&self, [start, end]: [u32; 2]) -> &[u8] {
        &self.bytes[start as usize..end as usize]
    }
}
