//! Gaps: key ranges without live rows. A scan that had to skip many tombstones one by one records their range as a gap, and later scans
//! skip it in one step. So reading the first row of a queue stays fast, however many rows were deleted from its front. Pure.

use crate::rows::memtable::{Key, KeyRange};
use parking_lot::RwLock;
use shkv_proto::reserved::{HIDDEN_END, HIDDEN_START};
use std::ops::Bound;

/// Maximum number of gaps of a shard; the oldest is evicted first.
const GAPS_MAX: usize = 8;

/// A key range without a live row: `from` is inclusive, `to` exclusive.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Gap {
    from: Key,
    to: Key,
}

/// Returns the key that directly follows `key` in byte order.
#[must_use]
pub fn next_key(key: &[u8]) -> Key {
    let mut next = Key::from(key);
    next.push(0);
    next
}

impl Gap {
    /// Returns the range between the keys of two deleted rows, including both. The keys may be in either order.
    #[must_use]
    pub fn between(first: &[u8], last: &[u8]) -> Self {
        Self { from: Key::from(first.min(last)), to: next_key(first.max(last)) }
    }

    /// Returns the range of the [hidden rows](shkv_proto::idempotency), which scans skip as if it had no rows.
    #[must_use]
    pub fn hidden() -> Self {
        Self { from: Key::from(HIDDEN_START), to: Key::from(HIDDEN_END) }
    }

    /// Returns whether a key is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.from[..] <= *key && *key < self.to[..]
    }

    /// Extends the range to include the key of a deleted row. There must be no live row between the range and the key.
    pub fn extend_to(&mut self, key: &[u8]) {
        if *key < self.from[..] {
            self.from = Key::from(key);
        } else if *key >= self.to[..] {
            self.to = next_key(key);
        }
    }

    /// Returns the smallest range that covers both.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self { from: self.from.clone().min(other.from.clone()), to: self.to.clone().max(other.to.clone()) }
    }

    /// Returns the part of a scan's range that follows this gap in scan direction, or `None` if the gap reaches the end of the range.
    #[must_use]
    pub fn remaining<'a>(&'a self, (start, end): KeyRange<'a>, reverse: bool) -> Option<KeyRange<'a>> {
        let is_left = |bound, is_within: fn(&[u8], &[u8]) -> bool, at: &[u8]| match bound {
            Bound::Unbounded => true,
            Bound::Included(other) | Bound::Excluded(other) => is_within(at, other),
        };
        if reverse {
            is_left(start, |at, start| at > start, &self.from).then_some((start, Bound::Excluded(&self.from[..])))
        } else {
            is_left(end, |at, end| at < end, &self.to).then_some((Bound::Included(&self.to[..]), end))
        }
    }
}

/// The gaps of a shard that scans have found.
///
/// # Invariants
/// * No gap contains the key of a live row, except of a hidden one. To ensure this, [`Gaps::add`] is called while the rows are locked for reading, and
///   [`Gaps::row_written`] is called for every row that is written.
/// * Gaps are not empty, and do not touch each other.
/// * There are at most [`GAPS_MAX`].
#[derive(Debug, Default)]
pub struct Gaps(RwLock<Vec<Gap>>);

impl Gaps {
    /// Returns a copy of all gaps.
    #[must_use]
    pub fn list(&self) -> Vec<Gap> {
        self.0.read().clone()
    }

    /// Adds a gap, merged with the gaps that it touches.
    pub fn add(&self, mut gap: Gap) {
        debug_assert!(gap.from < gap.to, "the gap from {:?} to {:?} is empty", gap.from, gap.to);
        let mut gaps = self.0.write();
        gaps.retain(|other| {
            let touches = gap.from <= other.to && other.from <= gap.to;
            if touches {
                gap = gap.union(other);
            }
            !touches
        });
        if gaps.len() >= GAPS_MAX {
            gaps.remove(0);
        }
        gaps.push(gap);
        debug_assert!(gaps.len() <= GAPS_MAX, "{} gaps", gaps.len());
    }

    /// Removes a key from the gap that contains it, because the key now has a live row.
    pub fn row_written(&mut self, key: &[u8]) {
        let gaps = self.0.get_mut();
        let Some(at) = gaps.iter().position(|gap| gap.contains(key)) else { return };
        let Gap { from, to } = gaps.remove(at);
        let parts = [Gap { from, to: Key::from(key) }, Gap { from: next_key(key), to }];
        gaps.extend(parts.into_iter().filter(|part| part.from < part.to));
        let surplus = gaps.len().saturating_sub(GAPS_MAX);
        gaps.drain(..surplus);
        debug_assert!(gaps.iter().all(|gap| !gap.contains(key)), "a gap contains the live row {key:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        /// Deletes ranges and writes rows at random.
        #[test]
        fn gaps_never_contain_a_live_row(steps in prop::collection::vec((0..60_u8, 0..60_u8, any::<bool>()), 0..200)) {
            let (mut gaps, mut rows) = (Gaps::default(), (0..60_u8).collect::<BTreeSet<_>>());
            for (one, other, is_put) in steps {
                if is_put {
                    rows.insert(one);
                    gaps.row_written(&[one]);
                } else {
                    rows.retain(|row| *row < one.min(other) || *row > one.max(other));
                    gaps.add(Gap::between(&[one], &[other]));
                    prop_assert!(gaps.list().iter().any(|gap| gap.contains(&[one]) && gap.contains(&[other])));
                }
                prop_assert!(gaps.list().len() <= GAPS_MAX);
                prop_assert!(rows.iter().all(|row| gaps.list().iter().all(|gap| !gap.contains(&[*row]))));
            }
        }
    }

    #[test]
    fn remaining_range_starts_after_the_gap() {
        let gap = Gap::between(b"m", b"c");
        let bound = |at: &'static [u8]| Bound::Included(at);
        let behind = Bound::Included(&b"m\0"[..]);
        assert_eq!(gap.remaining((bound(b"a"), Bound::Unbounded), false), Some((behind, Bound::Unbounded)));
        assert_eq!(gap.remaining((bound(b"a"), Bound::Excluded(b"m\0")), false), None);
        assert_eq!(
            gap.remaining((bound(b"a"), Bound::Unbounded), true),
            Some((bound(b"a"), Bound::Excluded(&b"c"[..])))
        );
        assert_eq!(gap.remaining((bound(b"c"), Bound::Unbounded), true), None);
    }
}
