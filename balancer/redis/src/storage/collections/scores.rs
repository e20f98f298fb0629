//! The members of a sorted set with their scores, in a tree. Pure.
//!
//! Each member has two items. The first half of the tree maps members to scores; its keys are those of a hash. The second half is sorted
//! by score, then by member.

use super::fields::{cursor_of, hashed, scan_tree};
use crate::resp::numbers::Score;
use crate::resp::reply::Reply;
use crate::storage::encoding::{Damaged, Items};
use crate::storage::tree::{self, Item, Pages, Tree};
use bytes::Bytes;
use shkv_client::collections::whole::scored_member;
use std::ops::Range;

/// Start of the keys that are sorted by score. It is greater than the key of every member: see [`cursor_of`].
const BY_SCORE: u8 = 0xff;

/// A place in the order of a sorted set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Position<'a> {
    /// The score, as returned by [`ordinal`].
    pub(crate) score: u64,
    pub(crate) member: &'a [u8],
}

/// Returns a number that sorts like the score. Both zeros have the same one, and no score has [`u64::MAX`].
pub(crate) fn ordinal(score: Score) -> u64 {
    let bits = (score.number() + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

impl Position<'_> {
    fn key(self) -> Bytes {
        [&[BY_SCORE], &self.score.to_be_bytes()[..], self.member].concat().into()
    }
}

/// Members sorted by score, then by bytes.
pub(crate) trait SortedMembers {
    fn count(&self) -> usize;

    /// Returns the number of members before a position.
    fn count_before(&self, position: Position<'_>) -> Result<usize, Reply>;

    /// Returns the members at a range of indexes.
    fn slice(&self, indexes: Range<usize>) -> Result<Vec<(Bytes, Score)>, Reply>;
}

/// The members of a sorted set with their scores.
#[derive(Clone, Debug)]
pub(crate) struct Sorted(pub(crate) Tree);

fn by_member(member: &[u8], score: Score) -> Item {
    Item { key: hashed(member), value: Bytes::copy_from_slice(&score.number().to_be_bytes()) }
}

/// Returns the item that is sorted by score. Its value is empty, unless the score is -0, which the key cannot express.
fn by_score(member: &[u8], score: Score) -> Item {
    let is_negative_zero = score.number() == 0.0 && score.number().is_sign_negative();
    let value = Bytes::from_static(if is_negative_zero { b"-" } else { b"" });
    Item { key: Position { score: ordinal(score), member }.key(), value }
}

fn score_in(value: &[u8]) -> Result<Score, Damaged> {
    Ok(Score::new(f64::from_be_bytes(value.try_into().map_err(|_| Damaged)?)))
}

impl Sorted {
    /// Creates a sorted set in memory. The members must be distinct.
    pub(crate) fn new(members: &[(Bytes, Score)], pages: &Pages) -> Self {
        let both = |(member, score): &(Bytes, Score)| [by_member(member, *score), by_score(member, *score)];
        let mut items: Vec<Item> = members.iter().flat_map(both).collect();
        items.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        Self(Tree::new(items, pages))
    }

    /// Decodes a sorted set that is stored in one row.
    pub(crate) fn read(items: Option<Items<'_>>, pages: &Pages) -> Result<Self, Damaged> {
        let mut members = Vec::new();
        if let Some(mut items) = items {
            while let Some((score, member)) = items.scored()? {
                members.push((items.share(member), Score::new(score)));
            }
        }
        Ok(Self::new(&members, pages))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len() / 2
    }

    /// Returns all members in order.
    pub(crate) fn all(&self) -> Result<Vec<(Bytes, Score)>, Reply> {
        self.slice(0..self.len())
    }

    /// Returns the members whose score is at least `min` and less than `end`, in order.
    pub(crate) fn between(&self, min: Score, end: Score) -> Result<Vec<(Bytes, Score)>, Reply> {
        let ranks = tree::all(
            [min, end].into_iter().map(|score| self.count_before(Position { score: ordinal(score), member: b"" })),
        )?;
        self.slice(ranks[0]..ranks[1])
    }

    pub(crate) fn score(&self, member: &[u8]) -> Result<Option<Score>, Reply> {
        Ok(self.0.get(&hashed(member))?.map(|value| score_in(&value)).transpose()?)
    }

    /// Checks that the pages which a change or a removal of these members needs are loaded.
    pub(crate) fn prefetch<'a>(&self, members: impl Iterator<Item = &'a Bytes>) -> Result<(), Reply> {
        if !self.0.has_pages() {
            return Ok(());
        }
        tree::all(members.map(|member| self.rank(member))).map(drop)
    }

    /// Checks that the pages in which these members will be are loaded.
    pub(crate) fn prefetch_places(&self, members: &[(Score, Bytes)]) -> Result<(), Reply> {
        self.0.prefetch(members.iter().map(|(score, member)| by_score(member, *score).key))
    }

    /// Returns the index and the score of a member.
    pub(crate) fn rank(&self, member: &[u8]) -> Result<Option<(usize, Score)>, Reply> {
        let Some(score) = self.score(member)? else { return Ok(None) };
        let rank = self.count_before(Position { score: ordinal(score), member })?;
        Ok((rank < self.len()).then_some((rank, score)))
    }

    /// Sets the score of a member. Returns its previous score.
    pub(crate) fn set(&mut self, member: &[u8], score: Score) -> Result<Option<Score>, Reply> {
        let (first, second) = (by_member(member, score), by_score(member, score));
        self.0.prefetch([&first.key, &second.key])?;
        let before = self.score(member)?;
        if let Some(before) = before {
            self.0.remove(&by_score(member, before).key)?;
        }
        self.0.insert(first.key, first.value)?;
        self.0.insert(second.key, second.value)?;
        Ok(before)
    }

    /// Removes a member. Returns whether it existed.
    pub(crate) fn remove(&mut self, member: &[u8]) -> Result<bool, Reply> {
        let Some(score) = self.score(member)? else { return Ok(false) };
        self.0.remove(&by_score(member, score).key)?;
        self.0.remove(&hashed(member))?;
        Ok(true)
    }

    /// Removes and returns the members at a range of indexes.
    pub(crate) fn take(&mut self, indexes: Range<usize>) -> Result<Vec<(Bytes, Score)>, Reply> {
        let (length, members) = (self.len(), self.slice(indexes.clone())?);
        if members.len() == length {
            self.0.remove_range(0..usize::MAX)?;
            return Ok(members);
        }
        self.0.prefetch(members.iter().map(|(member, _)| hashed(member)))?;
        self.0.remove_range(length + indexes.start..length + indexes.end)?;
        tree::all(members.iter().map(|(member, _)| self.0.remove(&hashed(member))))?;
        Ok(members)
    }

    /// Removes and returns up to `count` members, lowest score first, or highest score first if `is_highest` is set.
    pub(crate) fn pop(&mut self, is_highest: bool, count: usize) -> Result<Vec<(Bytes, Score)>, Reply> {
        let (length, count) = (self.len(), count.min(self.len()));
        let mut popped = self.take(if is_highest { length - count..length } else { 0..count })?;
        if is_highest {
            popped.reverse();
        }
        Ok(popped)
    }

    /// Returns a page of a scan and the next cursor. A sorted set in one row is one page.
    pub(crate) fn scan(&self, (cursor, count): (u64, usize)) -> Result<(Vec<(Bytes, Score)>, u64), Reply> {
        if !self.0.has_pages() {
            return Ok((self.all()?.into_iter().filter(|(member, _)| cursor_of(member) >= cursor).collect(), 0));
        }
        let (members, next) = scan_tree(&self.0, &[], self.len(), (cursor, count), tree::SCAN_BYTES)?;
        Ok((tree::all(members.into_iter().map(|(member, value)| Ok((member, score_in(&value)?))))?, next))
    }
}

impl SortedMembers for Sorted {
    fn count(&self) -> usize {
        self.len()
    }

    fn count_before(&self, position: Position<'_>) -> Result<usize, Reply> {
        Ok(self.0.rank(&position.key())?.saturating_sub(self.len()).min(self.len()))
    }

    fn slice(&self, indexes: Range<usize>) -> Result<Vec<(Bytes, Score)>, Reply> {
        let length = self.len();
        let member = |item| {
            let (score, member) = scored_member(&item).ok_or(Damaged)?;
            Ok((member, Score::new(score)))
        };
        self.0
            .items(length + indexes.start.min(length)..length + indexes.end.min(length))?
            .into_iter()
            .map(member)
            .collect()
    }
}
