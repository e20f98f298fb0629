//! Ranges of a sorted set: by rank, by score, or by member. Pure.

use super::list::index_range;
use crate::resp::arguments::{Arguments, syntax_error};
use crate::resp::numbers::{Score, float, integer};
use crate::resp::reply::Reply;
use crate::storage::collections::scores::{Position, Sorted, ordinal};
use bytes::Bytes;
use std::ops;

/// A range of adjacent members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Range {
    /// From the rank `first` to `last`, inclusive. Negative ranks count from the end.
    Rank { first: i64, last: i64, is_reverse: bool },
    /// By score.
    Score { min: Bound<Score>, max: Bound<Score> },
    /// By member. The members must have the same score, or scores in their order.
    Member { min: Bound<Bytes>, max: Bound<Bytes> },
}

/// One bound of a range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Bound<T> {
    /// Below all members.
    Lowest,
    /// Above all members.
    Highest,
    /// Inclusive.
    Included(T),
    /// Exclusive.
    Excluded(T),
}

impl<T> Bound<T> {
    /// Returns the index at which a range starts, or before which it ends if `is_upper` is set. `count_before` returns the number of members
    /// below a limit, or up to and including it.
    fn index(
        &self,
        is_upper: bool,
        length: usize,
        count_before: impl Fn(&T, bool) -> Result<usize, Reply>,
    ) -> Result<usize, Reply> {
        match self {
            Self::Lowest => Ok(0),
            Self::Highest => Ok(length),
            Self::Included(limit) => count_before(limit, is_upper),
            Self::Excluded(limit) => count_before(limit, !is_upper),
        }
    }
}

impl Bound<Score> {
    fn parse(text: &[u8]) -> Result<Self, Reply> {
        let (number, is_excluded) = text.strip_prefix(b"(").map_or((text, false), |number| (number, true));
        let score = float(number).map(Score::new).ok_or_else(|| Reply::error("min or max is not a float"))?;
        Ok(if is_excluded { Self::Excluded(score) } else { Self::Included(score) })
    }
}

impl Bound<Bytes> {
    fn parse(text: &Bytes) -> Result<Self, Reply> {
        match &text[..] {
            b"-" => Ok(Self::Lowest),
            b"+" => Ok(Self::Highest),
            [b'[', ..] => Ok(Self::Included(text.slice(1..))),
            [b'(', ..] => Ok(Self::Excluded(text.slice(1..))),
            _ => Err(Reply::error("min or max not valid string range item")),
        }
    }
}

impl Range {
    /// Parses a range of scores.
    pub(super) fn scores(min: &[u8], max: &[u8]) -> Result<Self, Reply> {
        Ok(Self::Score { min: Bound::<Score>::parse(min)?, max: Bound::<Score>::parse(max)? })
    }

    /// Parses a range of members.
    pub(super) fn members(min: &Bytes, max: &Bytes) -> Result<Self, Reply> {
        Ok(Self::Member { min: Bound::<Bytes>::parse(min)?, max: Bound::<Bytes>::parse(max)? })
    }

    /// Returns the indexes of the members in the range.
    pub(super) fn indexes(&self, all: &Sorted) -> Result<ops::Range<usize>, Reply> {
        let length = all.len();
        let indexes = match self {
            Self::Rank { first, last, is_reverse: false } => index_range(*first, *last, length),
            Self::Rank { first, last, is_reverse: true } => {
                let indexes = index_range(*first, *last, length);
                length - indexes.end..length - indexes.start
            }
            Self::Score { min, max } => {
                let count = |score: &Score, includes| {
                    all.count_before(Position { score: ordinal(*score) + u64::from(includes), member: b"" })
                };
                let (start, end) = (min.index(false, length, count), max.index(true, length, count));
                start?..end?
            }
            Self::Member { min, max } => {
                let count = |member: &Bytes, includes| {
                    count_members_before(all, &[&member[..], if includes { &[0] } else { &[] }].concat())
                };
                let (start, end) = (min.index(false, length, count), max.index(true, length, count));
                start?..end?
            }
        };
        Ok(indexes.start..indexes.end.max(indexes.start))
    }
}

/// Returns the number of members that are less than `member`. That is defined if the members have the same order as their scores.
fn count_members_before(all: &Sorted, member: &[u8]) -> Result<usize, Reply> {
    let (mut low, mut high) = (0, all.len());
    let (first, last) = (all.slice(0..1), all.slice(high.saturating_sub(1)..high));
    if let ([(_, first)], [(_, last)]) = (&first?[..], &last?[..])
        && first == last
    {
        return all.count_before(Position { score: ordinal(*first), member }); // needs fewer pages than the search below
    }
    while low < high {
        let middle = low.midpoint(high);
        if all.slice(middle..middle + 1)?.iter().any(|(other, _)| other[..] < *member) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}

/// Arguments of ZRANGE and similar commands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RangeQuery {
    range: Range,
    is_reverse: bool,
    /// Number of members to skip, and maximum number to return; `None` returns all.
    limit: Option<(usize, usize)>,
    /// Whether the reply contains the scores.
    pub(super) with_scores: bool,
}

impl RangeQuery {
    /// Parses the arguments after the key.
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        let name = rest.name;
        let (first, last) = (rest.next()?, rest.next()?);
        let has_mode_options = matches!(name, "ZRANGE" | "ZRANGESTORE");
        let mut is_reverse = name.starts_with("ZREV");
        let (mut by_score, mut by_member) = (name.ends_with("SCORE"), name.ends_with("LEX"));
        let (mut limit, mut with_scores) = (None, false);
        while let Some(option) = rest.option() {
            match &option[..] {
                "WITHSCORES" if name != "ZRANGESTORE" => with_scores = true,
                "LIMIT" if rest.count() >= 2 => limit = Some((rest.integer()?, rest.integer()?)),
                "REV" if has_mode_options => is_reverse = true,
                "BYSCORE" if has_mode_options && !by_member => by_score = true,
                "BYLEX" if has_mode_options && !by_score => by_member = true,
                _ => return Err(syntax_error()),
            }
        }
        if limit.is_some_and(|(_, count)| count != -1) && !by_score && !by_member {
            let text = "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX";
            return Err(Reply::error(text));
        }
        if with_scores && by_member {
            return Err(Reply::error("syntax error, WITHSCORES not supported in combination with BYLEX"));
        }
        let (min, max) = if is_reverse { (&last, &first) } else { (&first, &last) };
        let range = if by_score {
            Range::scores(min, max)?
        } else if by_member {
            Range::members(min, max)?
        } else {
            let number = |text: &Bytes| integer(text).ok_or_else(crate::resp::arguments::not_an_integer);
            Range::Rank { first: number(&first)?, last: number(&last)?, is_reverse }
        };
        let limit = limit.filter(|_| by_score || by_member).map(|(offset, count)| match usize::try_from(offset) {
            Ok(offset) => (offset, usize::try_from(count).unwrap_or(usize::MAX)),
            Err(_) => (0, 0),
        });
        Ok(Self { range, is_reverse, limit, with_scores })
    }

    /// Returns the selected members with their scores.
    pub(super) fn of(&self, all: &Sorted) -> Result<Vec<(Bytes, Score)>, Reply> {
        let indexes = self.range.indexes(all)?;
        let (offset, count) = self.limit.unwrap_or((0, usize::MAX));
        let length = indexes.len().saturating_sub(offset).min(count);
        let start = if self.is_reverse { indexes.end.saturating_sub(offset + length) } else { indexes.start + offset };
        let mut found = all.slice(start..start + length)?;
        if self.is_reverse {
            found.reverse();
        }
        Ok(found)
    }
}
