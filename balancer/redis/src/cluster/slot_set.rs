//! Sets of slots. Pure.

use serde::{Deserialize, Serialize};
use shkv_proto::slots::SLOTS;
use std::ops::Range;

/// A set of slots.
///
/// # Invariants
/// * The ranges are sorted, are not empty, and neither overlap nor touch. They end at or before [`SLOTS`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Range<u16>>")]
pub(crate) struct SlotSet(Vec<Range<u16>>);

impl FromIterator<Range<u16>> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Range<u16>>>(ranges: I) -> Self {
        let within = ranges.into_iter().map(|range| range.start..range.end.min(SLOTS));
        let mut ranges = Vec::from_iter(within.filter(|range| !range.is_empty()));
        ranges.sort_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        Self(ranges)
    }
}

impl From<Vec<Range<u16>>> for SlotSet {
    fn from(ranges: Vec<Range<u16>>) -> Self {
        Self::from_iter(ranges)
    }
}

impl From<Range<u16>> for SlotSet {
    fn from(range: Range<u16>) -> Self {
        Self::from_iter([range])
    }
}

impl SlotSet {
    pub(crate) fn all() -> Self {
        Self::from(0..SLOTS)
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<u16>> {
        self.0.iter().cloned()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.iter().map(Range::len).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_all(&self) -> bool {
        self.len() == usize::from(SLOTS)
    }

    pub(crate) fn has(&self, slot: u16) -> bool {
        self.0.get(self.0.partition_point(|range| range.end <= slot)).is_some_and(|range| range.start <= slot)
    }

    pub(crate) fn union(&self, other: &Self) -> Self {
        self.ranges().chain(other.ranges()).collect()
    }

    pub(crate) fn without(&self, other: &Self) -> Self {
        self.complement().union(other).complement()
    }

    pub(crate) fn intersection(&self, other: &Self) -> Self {
        self.without(&other.complement())
    }

    pub(crate) fn complement(&self) -> Self {
        let starts = [0].into_iter().chain(self.ranges().map(|range| range.end));
        let ends = self.ranges().map(|range| range.start).chain([SLOTS]);
        starts.zip(ends).map(|(start, end)| start..end).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn operations_agree_with_single_slots(a in vec((0..40_u16, 0..40_u16), 0..5), b in vec((0..40_u16, 0..40_u16), 0..5)) {
            let has = |bounds: &[(u16, u16)], slot| bounds.iter().any(|(start, end)| (*start..*end).contains(&slot));
            let [left, right] = [&a, &b].map(|bounds| SlotSet::from_iter(bounds.iter().map(|(start, end)| *start..*end)));
            for slot in 0..41 {
                prop_assert_eq!(left.union(&right).has(slot), has(&a, slot) || has(&b, slot));
                prop_assert_eq!(left.without(&right).has(slot), has(&a, slot) && !has(&b, slot));
                prop_assert_eq!(left.intersection(&right).has(slot), has(&a, slot) && has(&b, slot));
            }
            prop_assert_eq!(left.union(&left.complement()), SlotSet::all());
        }
    }
}
