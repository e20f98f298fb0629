//! Ranges in batches, and the validation of earlier reads.

use crate::ids::{KeyspaceId, ShardId};
use crate::map::Part;
use crate::reserved::PAGE_ROWS;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// A range of keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeySpan<'a> {
    /// First key, inclusive.
    pub start: &'a [u8],
    /// End of the range, exclusive; `None` for no end.
    #[serde(borrow)]
    pub end: Option<&'a [u8]>,
    /// Whether the keys of [`PAGE_ROWS`] are excluded.
    pub skips_pages: bool,
}

impl<'a> KeySpan<'a> {
    /// All keys.
    pub const ALL: Self = Self { start: &[], end: None, skips_pages: false };

    /// Returns start and end of each contiguous part, in ascending order. No part is empty.
    pub fn parts(self) -> impl DoubleEndedIterator<Item = (&'a [u8], Option<&'a [u8]>)> {
        let parts = if self.skips_pages {
            let before = (self.start, Some(self.end.map_or(PAGE_ROWS.start, |end| end.min(PAGE_ROWS.start))));
            [Some(before), Some((self.start.max(PAGE_ROWS.end), self.end))]
        } else {
            [Some((self.start, self.end)), None]
        };
        parts.into_iter().flatten().filter(|(start, end)| end.is_none_or(|end| *start < end))
    }

    /// Returns whether a key is in the range.
    #[must_use]
    pub fn contains(self, key: &[u8]) -> bool {
        self.parts().any(|(start, end)| key >= start && end.is_none_or(|end| key < end))
    }

    /// Returns whether a key can be in both ranges, or in their excluded pages.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.end.is_none_or(|end| other.start < end) && other.end.is_none_or(|end| self.start < end)
    }

    /// Returns whether a shard with this part takes part in an operation on the range. Even an empty range has such a shard.
    #[must_use]
    pub fn involves(self, part: &Part) -> bool {
        match part {
            Part::Hash { .. } => true,
            Part::Range { start, .. } => {
                part.contains(self.start) || (self.start < &start[..] && self.end.is_none_or(|end| &start[..] < end))
            }
        }
    }

    /// Returns whether no other shard than the one with this part is involved.
    #[must_use]
    pub fn is_within(self, part: &Part) -> bool {
        match part {
            Part::Hash { low, high } => *low == 0 && *high == u64::MAX,
            Part::Range { end, .. } => {
                part.contains(self.start) && end.as_deref().is_none_or(|bound| self.end.is_some_and(|end| end <= bound))
            }
        }
    }
}

/// Identifies a set of rows by their keys and versions. It does not depend on their order, so the digests of several shards add up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RowsDigest {
    /// Number of rows.
    pub rows: u32,
    /// Sum of the rows' hashes, modulo 2^64.
    pub sum: u64,
}

impl RowsDigest {
    /// Adds a row.
    pub fn add(&mut self, key: &[u8], version: u64) {
        let mut row = [0; 24];
        row[..16].copy_from_slice(&xxh3_128(key).to_le_bytes());
        row[16..].copy_from_slice(&version.to_le_bytes());
        self.rows = self.rows.saturating_add(1);
        self.sum = self.sum.wrapping_add(xxh3_64(&row));
    }

    /// Returns the digest of the rows that are not in `part`; `None` if `part` has more rows.
    #[must_use]
    pub fn without(self, part: Self) -> Option<Self> {
        Some(Self { rows: self.rows.checked_sub(part.rows)?, sum: self.sum.wrapping_sub(part.sum) })
    }
}

/// Head of [`crate::Kind::Validate`]: queries whether rows are unchanged since they were read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Validate<'a> {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The reads of the shard that the header names, then those of other shards that the same node probably leads.
    #[serde(borrow)]
    pub shards: Vec<ShardReads<'a>>,
}

/// Linearizable reads that one shard has answered.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardReads<'a> {
    /// The shard.
    pub shard: ShardId,
    /// The reads.
    #[serde(borrow)]
    pub reads: Vec<EarlierRead<'a>>,
}

/// A read and its result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EarlierRead<'a> {
    /// The read of one key.
    Key {
        /// The key.
        #[serde(serialize_with = "crate::codec::as_bytes")]
        key: &'a [u8],
        /// Version of its row; `None` if there was none.
        version: Option<u64>,
        /// Revision of the shard at the read.
        revision: u64,
    },
    /// The read of a range.
    Range {
        /// The range.
        #[serde(borrow)]
        range: KeySpan<'a>,
        /// Number of rows that the shard had in it.
        rows: u32,
        /// Revision of the shard at the read of the first page.
        revision: u64,
    },
}

/// Response head of a [`Validate`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ValidateDone {
    /// For each shard, the indexes of the reads whose result may have changed in between. `None` if this node cannot answer for the shard.
    pub changed: Vec<Option<Vec<u32>>>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn range_can_skip_the_page_rows() {
        let all = KeySpan { start: b"", end: None, skips_pages: true };
        assert!(all.contains(b"a") && !all.contains(PAGE_ROWS.start) && all.contains(PAGE_ROWS.end));
        assert!(KeySpan { skips_pages: false, ..all }.contains(PAGE_ROWS.start));
        assert_eq!(KeySpan { end: Some(b"b"), ..all }.parts().count(), 1);
        assert_eq!(KeySpan { start: b"b", end: Some(b"b"), skips_pages: false }.parts().count(), 0);
    }

    #[test]
    fn digests_of_shards_add_up() {
        let of = |rows: &[(&[u8], u64)]| {
            let mut digest = RowsDigest::default();
            rows.iter().for_each(|(key, version)| digest.add(key, *version));
            digest
        };
        let both = of(&[(b"a", 1), (b"b", 2)]);
        assert_eq!(both.without(of(&[(b"b", 2)])), Some(of(&[(b"a", 1)])));
        assert_ne!(both, of(&[(b"a", 2), (b"b", 1)]));
        assert_eq!(of(&[]).without(both), None);
    }

    proptest! {
        #[test]
        fn range_involves_the_shards_of_its_keys(
            start in "[a-d]{0,2}", end in proptest::option::of("[a-d]{0,2}"), key in "[a-d]{1,2}",
        ) {
            let parts = Part::by_ranges(&[b"b".to_vec(), b"cb".to_vec()]).unwrap();
            let range = KeySpan { start: start.as_bytes(), end: end.as_ref().map(String::as_bytes), skips_pages: false };
            let involved: Vec<&Part> = parts.iter().filter(|part| range.involves(part)).collect();
            prop_assert!(!range.contains(key.as_bytes()) || involved.iter().any(|part| part.contains(key.as_bytes())));
            prop_assert!(!involved.is_empty());
            for part in &parts {
                prop_assert_eq!(range.is_within(part), involved == [part]);
            }
        }
    }
}
