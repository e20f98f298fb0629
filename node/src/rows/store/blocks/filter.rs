//! The filter of a block: one byte for its [`Fill`], and a Bloom filter of its keys. Pure.
//!
//! A key sets [`PROBES`] bits. Bit `i` is `(low + i × high) mod 2³²`, scaled to the number of bits, where `low` and
//! `high` are the halves of the key's [hash](KeyHash).

use super::block::PackedRows;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// With these two numbers, about one in a hundred absent keys passes a filter.
const BITS_PER_KEY: usize = 10;
const PROBES: u32 = 6;
/// Differs from the seed of the hash that assigns keys to shards, whose high bits are equal within a shard.
const SEED: u64 = 5;

/// How a block uses its page. Writers know it without reading the block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fill {
    /// More than half, so only rows that are appended to its run are packed together with it.
    Usual = 0,
    /// At most half, so the rows that follow are packed together with it.
    Low = 1,
    /// It has one large row, and is never packed together with other rows.
    LargeRow = 2,
}

/// The XXH3 hash of a key, with [`SEED`].
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyHash(pub(super) u64);

impl KeyHash {
    pub(super) fn of(key: &[u8]) -> Self {
        Self(xxh3_64_with_seed(key, SEED))
    }

    fn bits(self, filter_bytes: usize) -> impl Iterator<Item = usize> {
        let position = move |probe: u32| (self.0 as u32).wrapping_add(((self.0 >> 32) as u32).wrapping_mul(probe));
        (0..PROBES).map(move |probe| ((u64::from(position(probe)) * filter_bytes as u64 * 8) >> 32) as usize)
    }
}

/// Returns the length of the filter of `rows` rows.
pub(super) fn bytes(rows: usize) -> usize {
    1 + (rows * BITS_PER_KEY).div_ceil(8)
}

/// Returns the filter of a block.
pub(super) fn encode(rows: PackedRows<'_>, fill: Fill) -> Vec<u8> {
    let mut filter = vec![0; bytes(rows.count())];
    filter[0] = fill as u8;
    let bits = &mut filter[1..];
    #[cfg(debug_assertions)]
    let rows = rows.skip(usize::from(planted(Bug::FilterLacksKey)));
    for row in rows {
        KeyHash::of(row.key).bits(bits.len()).for_each(|bit| bits[bit / 8] |= 1 << (bit % 8));
    }
    filter
}

/// Returns whether the block of a filter may have a row or a tombstone of a key.
pub(super) fn may_contain(filter: &[u8], hash: KeyHash) -> bool {
    let bits = filter.get(1..).unwrap_or_default();
    hash.bits(bits.len()).all(|bit| bits.get(bit / 8).is_none_or(|byte| byte & 1 << (bit % 8) != 0))
}

/// Returns whether a filter belongs to a block with this fill.
pub(super) fn has_fill(filter: &[u8], fill: Fill) -> bool {
    filter.first() == Some(&(fill as u8))
}

#[cfg(test)]
mod tests {
    use super::super::block::RowBuffer;
    use super::*;

    fn filter_of(keys: std::ops::Range<u32>) -> Vec<u8> {
        let mut buffer = RowBuffer::default();
        keys.for_each(|key| _ = buffer.push(&key.to_be_bytes(), |_| {}));
        encode(buffer.rows(), Fill::Low)
    }

    #[test]
    fn filters_keep_their_bytes() {
        assert_eq!(filter_of(0..3), [1, 38, 14, 134, 70]);
    }

    #[test]
    fn filter_passes_its_keys_and_few_others() {
        let filter = filter_of(0..60);
        let passes = |key: &u32| may_contain(&filter, KeyHash::of(&key.to_be_bytes()));
        assert_eq!((0..60).filter(passes).count(), 60);
        assert!((60..10_060).filter(passes).count() < 200);
    }
}
