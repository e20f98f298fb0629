//! The members of a sorted set with their scores: [flat](super::flat_scores) while it is small, or in a tree. Pure.
//!
//! In a tree, each member has two items. The first half of the tree maps members to scores; its keys are those of a
//! hash. The second half is sorted by score, then by member.

use super::fields::{cursor_of, hashed, scan_tree};
use super::flat_scores::FlatScores;
use crate::resp::numbers::Score;
use crate::resp::reply::Reply;
use crate::storage::encoding::{Damaged, FLAT_BYTES_MAX};
use crate::storage::tree::{self, Item, Pages, Tree};
use bytes::Bytes;
use shkv_client::collections::whole::scored_member;
use std::ops::Range;

/// Start of the keys that are sorted by score. It is greater than the key of every member: see [`cursor_of`].
const BY_SCORE: u8 = 0xff;
/// Number of members of one command above which building a tree costs less than a scan of a flat set for each.
const SCANS_MAX: usize = 16;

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

/// The members of a sorted set with their scores.
#[derive(Clone, Debug)]
pub(crate) struct Sorted(Form);

#[derive(Clone, Debug)]
enum Form {
    /// It has the pages of the tree that it may become.
    Flat(FlatScores, Pages),
    Tree(Tree),
}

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

fn tree_of<'a>(members: impl Iterator<Item = (&'a [u8], Score)>, pages: &Pages) -> Tree {
    let both = |(member, score)| [by_member(member, score), by_score(member, score)];
    let mut items: Vec<Item> = members.flat_map(both).collect();
    items.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    Tree::new(items, pages)
}

impl From<Tree> for Sorted {
    fn from(tree: Tree) -> Self {
        Self(Form::Tree(tree))
    }
}

impl Sorted {
    /// Creates a sorted set in memory. The members must be distinct.
    pub(crate) fn new(members: &[(Bytes, Score)], pages: &Pages) -> Self {
        tree_of(members.iter().map(|(member, score)| (&member[..], *score)), pages).into()
    }

    /// Checks a sorted set that is stored in one row. An absent row is an empty one.
    pub(crate) fn read(value: Option<&Bytes>, pages: &Pages) -> Result<Self, Damaged> {
        Ok(Self(Form::Flat(FlatScores::of(value)?, pages.clone())))
    }

    /// Returns the value of its row, if it is flat.
    pub(crate) fn flat_value(&self) -> Option<&Bytes> {
        if let Form::Flat(flat, _) = &self.0 { Some(flat.value()) } else { None }
    }

    /// Returns the tree, after moving the members to one if necessary.
    pub(crate) fn make_tree(&mut self) -> &mut Tree {
        if let Form::Flat(flat, pages) = &self.0 {
            *self = tree_of(flat.iter(), pages).into();
        }
        self.tree().expect("the members were moved to a tree")
    }

    /// Returns the tree, unless it is flat.
    pub(crate) fn tree(&mut self) -> Option<&mut Tree> {
        if let Form::Tree(tree) = &mut self.0 { Some(tree) } else { None }
    }

    pub(crate) fn len(&self) -> usize {
        match &self.0 {
            Form::Flat(flat, _) => flat.len(),
            Form::Tree(tree) => tree.len() / 2,
        }
    }

    /// Returns the number of members before a position.
    pub(crate) fn count_before(&self, position: Position<'_>) -> Result<usize, Reply> {
        let is_before = |(member, score): &(&[u8], Score)| Position { score: ordinal(*score), member } < position;
        Ok(match &self.0 {
            Form::Flat(flat, _) => flat.iter().take_while(is_before).count(),
            Form::Tree(tree) => tree.rank(&position.key())?.saturating_sub(self.len()).min(self.len()),
        })
    }

    /// Returns the members at a range of indexes.
    pub(crate) fn slice(&self, indexes: Range<usize>) -> Result<Vec<(Bytes, Score)>, Reply> {
        let length = self.len();
        let member = |item| {
            let (score, member) = scored_member(&item).ok_or(Damaged)?;
            Ok((member, Score::new(score)))
        };
        match &self.0 {
            Form::Flat(flat, _) => Ok(flat.slice(indexes)),
            Form::Tree(tree) => {
                let items = tree.items(length + indexes.start.min(length)..length + indexes.end.min(length))?;
                items.into_iter().map(member).collect()
            }
        }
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
        Ok(match &self.0 {
            Form::Flat(flat, _) => flat.find(member).map(|(_, score)| score),
            Form::Tree(tree) => tree.get(&hashed(member))?.map(|value| score_in(&value)).transpose()?,
        })
    }

    /// Prepares for a command that uses this many members by name.
    pub(crate) fn expect_members(&mut self, count: usize) {
        if count > SCANS_MAX {
            self.make_tree();
        }
    }

    /// Prepares for a change or a removal of these members, each with its new score if that is known. Checks that their
    /// pages are loaded: the command would stop at the first that is missing.
    pub(crate) fn prefetch<'a>(
        &mut self,
        members: impl ExactSizeIterator<Item = (&'a Bytes, Option<Score>)>,
    ) -> Result<(), Reply> {
        self.expect_members(members.len());
        let Form::Tree(tree) = &self.0 else { return Ok(()) };
        if members.len() == 1 || !tree.has_pages() {
            return Ok(());
        }
        let check = |(member, score): (&Bytes, Option<Score>)| {
            self.rank(member).and(tree.prefetch(score.map(|score| by_score(member, score).key)))
        };
        tree::all(members.map(check)).map(drop)
    }

    /// Returns the index and the score of a member.
    pub(crate) fn rank(&self, member: &[u8]) -> Result<Option<(usize, Score)>, Reply> {
        let Some(score) = self.score(member)? else { return Ok(None) };
        let rank = self.count_before(Position { score: ordinal(score), member })?;
        Ok((rank < self.len()).then_some((rank, score)))
    }

    /// Sets the score of a member. `before` must be its current [score](Sorted::score).
    pub(crate) fn set(&mut self, member: &[u8], before: Option<Score>, score: Score) -> Result<(), Reply> {
        if self.flat_value().is_some_and(|value| value.len() + member.len() <= FLAT_BYTES_MAX) {
            if before.is_some() {
                self.remove(member)?;
            }
            let at = self.count_before(Position { score: ordinal(score), member })?;
            if let Form::Flat(flat, _) = &mut self.0 {
                flat.splice(at..at, Some((member, score)));
            }
            return Ok(());
        }
        // No step ends the others, so that all missing pages are recorded at once.
        let tree = self.make_tree();
        let removed = before.map_or(Ok(()), |before| tree.remove_present(&by_score(member, before).key));
        let items = [by_member(member, score), by_score(member, score)];
        let [first, second] = items.map(|Item { key, value }| tree.insert(key, value));
        removed.and(first).and(second).map(drop)
    }

    /// Removes a member. Returns whether it existed.
    pub(crate) fn remove(&mut self, member: &[u8]) -> Result<bool, Reply> {
        if let Form::Flat(flat, _) = &mut self.0 {
            return Ok(flat.find(member).map(|(at, _)| flat.splice(at..at + 1, None)).is_some());
        }
        let Some(score) = self.score(member)? else { return Ok(false) };
        let tree = self.make_tree();
        tree.remove_present(&by_score(member, score).key)?;
        tree.remove_present(&hashed(member))?;
        Ok(true)
    }

    /// Removes and returns the members at a range of indexes.
    pub(crate) fn take(&mut self, indexes: Range<usize>) -> Result<Vec<(Bytes, Score)>, Reply> {
        let length = self.len();
        let members = self.slice(indexes.clone())?;
        match &mut self.0 {
            _ if members.is_empty() => {}
            Form::Flat(flat, _) => flat.splice(indexes.start..indexes.start + members.len(), None),
            Form::Tree(tree) if members.len() == length => tree.remove_range(0..usize::MAX)?,
            Form::Tree(tree) => {
                let removed = tree.remove_range(length + indexes.start..length + indexes.end);
                tree::all(members.iter().map(|(member, _)| tree.remove_present(&hashed(member)))).and(removed)?;
            }
        }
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
        let (members, next) = match &self.0 {
            Form::Tree(tree) if tree.has_pages() => {
                scan_tree(tree, &[], self.len(), (cursor, count), tree::SCAN_BYTES)?
            }
            Form::Tree(_) | Form::Flat(..) => {
                return Ok((self.all()?.into_iter().filter(|(member, _)| cursor_of(member) >= cursor).collect(), 0));
            }
        };
        Ok((tree::all(members.into_iter().map(|(member, value)| Ok((member, score_in(&value)?))))?, next))
    }
}
