//! A small sorted set in its stored form. Scanning and copying a few kilobytes is faster than building a tree. Pure.

use crate::resp::numbers::Score;
use crate::storage::encoding::{Collection, CollectionType, Damaged, Items, MARK, put_item};
use bytes::{BufMut, Bytes, BytesMut};
use std::ops::Range;

/// Members sorted by score, then by bytes.
///
/// # Invariants
/// * `value` is a valid flat sorted set with `count` members.
#[derive(Clone, Debug)]
pub(super) struct FlatScores {
    value: Bytes,
    count: usize,
}

impl FlatScores {
    /// Checks the value of a row. An absent row is an empty set.
    pub(super) fn of(value: Option<&Bytes>) -> Result<Self, Damaged> {
        let value = value.cloned().unwrap_or_else(|| Collection::new(CollectionType::SortedSet, 0).into_value());
        let mut items = Items::of(&value);
        let mut count = 0;
        while items.scored()?.is_some() {
            count += 1;
        }
        Ok(Self { value, count })
    }

    pub(super) fn value(&self) -> &Bytes {
        &self.value
    }

    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Returns the members in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Score)> {
        let mut items = Items::of(&self.value);
        std::iter::from_fn(move || items.scored().ok().flatten()).map(|(score, member)| (member, Score::new(score)))
    }

    /// Returns the index and the score of a member.
    pub(super) fn find(&self, member: &[u8]) -> Option<(usize, Score)> {
        self.iter().enumerate().find(|(_, (other, _))| *other == member).map(|(at, (_, score))| (at, score))
    }

    /// Returns the members at a range of indexes. They share the memory of the value.
    pub(super) fn slice(&self, indexes: Range<usize>) -> Vec<(Bytes, Score)> {
        let part = self.iter().skip(indexes.start).take(indexes.len());
        part.map(|(member, score)| (self.value.slice_ref(member), score)).collect()
    }

    /// Removes the members at some of its indexes, and puts another one in their place.
    pub(super) fn splice(&mut self, indexes: Range<usize>, inserted: Option<(&[u8], Score)>) {
        let [start, end] = self.offsets(&indexes);
        let mut value = BytesMut::with_capacity(self.value.len() + inserted.map_or(0, |(member, _)| member.len() + 16));
        value.put_slice(&self.value[..start]);
        if let Some((member, score)) = inserted {
            value.put_f64(score.number());
            put_item(member, &mut value);
        }
        value.put_slice(&self.value[end..]);
        self.value = value.freeze();
        self.count = self.count - indexes.len() + usize::from(inserted.is_some());
    }

    /// Returns where the members at a range of indexes start and end in the value.
    fn offsets(&self, indexes: &Range<usize>) -> [usize; 2] {
        let mut ends = self.iter().map(|(member, _)| member.as_ptr_range().end.addr() - self.value.as_ptr().addr());
        let start = ends.by_ref().take(indexes.start).last().unwrap_or(MARK.len() + 1);
        [start, ends.take(indexes.len()).last().unwrap_or(start)]
    }
}
