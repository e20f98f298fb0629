//! Commands on sorted sets. Pure, except for ZRANDMEMBER.

use super::range::{Range, RangeQuery};
use super::{OpResult, Scan, parse_random_count, random_indexes};
use crate::resp::arguments::{Arguments, syntax_error};
use crate::resp::numbers::{Score, format_float};
use crate::resp::reply::Reply;
use crate::storage::collections::scores::Sorted;
use crate::storage::encoding::CollectionType;
use crate::storage::tree;
use bytes::Bytes;

/// The error of a removal of more than [`tree::ITEMS_MAX`] members.
pub(super) const TOO_MANY_REMOVED: &str = "the command removes too many members for one transaction";

/// Returns the reply with these members, with or without their scores.
pub(super) fn member_replies(found: Vec<(Bytes, Score)>, with_scores: bool) -> Reply {
    if with_scores {
        let pairs = found.into_iter().map(|(member, score)| (Reply::Bulk(member), Reply::Double(score)));
        Reply::Pairs(pairs.collect())
    } else {
        Reply::bulks(found.into_iter().map(|(member, _)| member))
    }
}

/// Arguments of ZADD and ZINCRBY.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Add {
    members: Vec<(Score, Bytes)>,
    only_new: bool,
    only_present: bool,
    only_greater: bool,
    only_less: bool,
    /// Whether the reply also counts members whose score has changed.
    counts_changed: bool,
    /// Whether the given score is added to the member's current score (`INCR`).
    is_sum: bool,
}

/// An operation on a sorted set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SortedOp {
    /// ZADD, ZINCRBY.
    Add(Add),
    /// ZREM.
    Remove { members: Vec<Bytes> },
    /// ZSCORE.
    Score { member: Bytes },
    /// ZMSCORE.
    Scores { members: Vec<Bytes> },
    /// ZCARD.
    Count,
    /// ZCOUNT, ZLEXCOUNT.
    CountRange { range: Range },
    /// ZRANK, ZREVRANK.
    Rank { member: Bytes, is_reverse: bool, with_score: bool },
    /// ZRANGE, ZREVRANGE, ZRANGEBYSCORE, ZREVRANGEBYSCORE, ZRANGEBYLEX, ZREVRANGEBYLEX.
    Range(RangeQuery),
    /// ZREMRANGEBYRANK, ZREMRANGEBYSCORE, ZREMRANGEBYLEX. Removes only the first `count_max` members of the range.
    RemoveRange { range: Range, count_max: usize },
    /// ZPOPMIN, ZPOPMAX.
    Pop { is_highest: bool, count: Option<usize> },
    /// ZRANDMEMBER.
    Random { count: Option<i64>, with_scores: bool },
    /// ZSCAN.
    Scan(Scan),
}

impl SortedOp {
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Option<(Bytes, Self)>, Reply> {
        let (name, key) = (rest.name, rest.key()?);
        let remove_range = |range| Self::RemoveRange { range, count_max: usize::MAX };
        let op = match name {
            "ZADD" => Self::Add(Add::parse(rest)?),
            "ZINCRBY" => {
                let by = Score::new(rest.float("value is not a valid float")?);
                Self::Add(Add { members: vec![(by, rest.next()?)], is_sum: true, ..Add::default() })
            }
            "ZREM" => Self::Remove { members: rest.all()? },
            "ZSCORE" => Self::Score { member: rest.next()? },
            "ZMSCORE" => Self::Scores { members: rest.all()? },
            "ZCARD" => Self::Count,
            "ZCOUNT" => Self::CountRange { range: Range::scores(&rest.next()?, &rest.next()?)? },
            "ZLEXCOUNT" => Self::CountRange { range: Range::members(&rest.next()?, &rest.next()?)? },
            "ZRANK" | "ZREVRANK" => {
                let member = rest.next()?;
                let with_score = match rest.option().as_deref() {
                    None => false,
                    Some("WITHSCORE") => true,
                    Some(_) => return Err(syntax_error()),
                };
                Self::Rank { member, is_reverse: name == "ZREVRANK", with_score }
            }
            "ZRANGE" | "ZREVRANGE" | "ZRANGEBYSCORE" | "ZREVRANGEBYSCORE" | "ZRANGEBYLEX" | "ZREVRANGEBYLEX" => {
                Self::Range(RangeQuery::parse(rest)?)
            }
            "ZREMRANGEBYRANK" => {
                let range = Range::Rank { first: rest.integer()?, last: rest.integer()?, is_reverse: false };
                remove_range(range)
            }
            "ZREMRANGEBYSCORE" => remove_range(Range::scores(&rest.next()?, &rest.next()?)?),
            "ZREMRANGEBYLEX" => remove_range(Range::members(&rest.next()?, &rest.next()?)?),
            "ZPOPMIN" | "ZPOPMAX" => {
                let count = match rest.is_empty() {
                    true => None,
                    false => Some(rest.count_or("value is out of range, must be positive")?),
                };
                Self::Pop { is_highest: name == "ZPOPMAX", count }
            }
            "ZRANDMEMBER" => {
                let (count, with_scores) = parse_random_count(rest, "WITHSCORES")?;
                Self::Random { count, with_scores }
            }
            "ZSCAN" => Self::Scan(Scan::parse(rest)?),
            _ => return Ok(None),
        };
        Ok(Some((key, op)))
    }

    pub(super) fn writes(&self) -> bool {
        match self {
            Self::Add(_) | Self::Remove { .. } | Self::RemoveRange { .. } | Self::Pop { .. } => true,
            Self::Score { .. }
            | Self::Scores { .. }
            | Self::Count
            | Self::CountRange { .. }
            | Self::Rank { .. }
            | Self::Range(_)
            | Self::Random { .. }
            | Self::Scan(_) => false,
        }
    }

    /// Returns the reply to ZRANK and ZREVRANK for the index and score of a member in a set of `length` members.
    fn rank(found: Option<(usize, Score)>, length: usize, is_reverse: bool, with_score: bool) -> Reply {
        match found {
            None if with_score => Reply::NullArray,
            None => Reply::Null,
            Some((at, score)) => {
                let rank = Reply::Int(if is_reverse { length - 1 - at } else { at } as i64);
                if with_score { Reply::Array(vec![rank, Reply::Double(score)]) } else { rank }
            }
        }
    }

    pub(super) fn run(&self, sorted: &mut Sorted, seed: u64) -> Result<OpResult, Reply> {
        let score = |sorted: &Sorted, member: &Bytes| Ok(sorted.score(member)?.map_or(Reply::Null, Reply::Double));
        Ok(match self {
            Self::Add(add) => add.run(sorted)?,
            Self::Remove { members } => {
                sorted.prefetch(members.iter().map(|member| (member, None)))?;
                let removed = tree::all(members.iter().map(|member| sorted.remove(member)))?;
                OpResult::count(removed.into_iter().filter(|is_removed| *is_removed).count())
            }
            Self::Score { member } => OpResult::unchanged(score(sorted, member)?),
            Self::Scores { members } => {
                sorted.expect_members(members.len());
                OpResult::unchanged(Reply::Array(tree::all(members.iter().map(|member| score(sorted, member)))?))
            }
            Self::Count => OpResult::unchanged(Reply::Int(sorted.len() as i64)),
            Self::CountRange { range } => OpResult::unchanged(Reply::Int(range.indexes(sorted)?.len() as i64)),
            Self::Rank { member, is_reverse, with_score } => {
                OpResult::unchanged(Self::rank(sorted.rank(member)?, sorted.len(), *is_reverse, *with_score))
            }
            Self::Range(query) => OpResult::unchanged(member_replies(query.of(sorted)?, query.with_scores)),
            Self::RemoveRange { range, count_max } => {
                let indexes = range.indexes(sorted)?;
                let count = indexes.len().min(*count_max);
                if count > tree::ITEMS_MAX {
                    return Err(Reply::error(TOO_MANY_REMOVED));
                }
                OpResult::count(sorted.take(indexes.start..indexes.start + count)?.len())
            }
            Self::Pop { is_highest, count } => {
                let popped = sorted.pop(*is_highest, count.unwrap_or(1))?;
                let is_changed = !popped.is_empty();
                let reply = match count {
                    Some(_) => member_replies(popped, true),
                    None => {
                        let flat = popped.into_iter();
                        Reply::Array(flat.flat_map(|(member, it)| [Reply::Bulk(member), Reply::Double(it)]).collect())
                    }
                };
                OpResult::changed(reply, is_changed)
            }
            Self::Random { count, with_scores } => {
                let chosen = random_indexes(sorted.len(), count.unwrap_or(1), seed)?;
                sorted.expect_members(chosen.len());
                let mut chosen =
                    tree::all(chosen.into_iter().map(|at| sorted.slice(at..at + 1)))?.into_iter().flatten();
                OpResult::unchanged(match count {
                    None => chosen.next().map_or(Reply::Null, |(member, _)| Reply::Bulk(member)),
                    Some(_) => member_replies(chosen.collect(), *with_scores),
                })
            }
            Self::Scan(scan) => {
                let page =
                    scan.read(CollectionType::SortedSet, sorted.len(), |page| sorted.scan(page), |_| size_of::<f64>())?;
                scan.reply(page, |score| Some(format_float(score.number()).into()))?
            }
        })
    }
}

impl Add {
    fn parse(rest: &mut Arguments<'_>) -> Result<Self, Reply> {
        let mut add = Self::default();
        while let Some(option) = rest.peek() {
            match &option[..] {
                "NX" => add.only_new = true,
                "XX" => add.only_present = true,
                "GT" => add.only_greater = true,
                "LT" => add.only_less = true,
                "CH" => add.counts_changed = true,
                "INCR" => add.is_sum = true,
                _ => break,
            }
            rest.option();
        }
        if rest.count() == 0 || !rest.count().is_multiple_of(2) {
            return Err(syntax_error());
        }
        if add.only_new && add.only_present {
            return Err(Reply::error("XX and NX options at the same time are not compatible"));
        }
        if [add.only_new, add.only_greater, add.only_less].iter().filter(|is| **is).count() > 1 {
            return Err(Reply::error("GT, LT, and/or NX options at the same time are not compatible"));
        }
        if add.is_sum && rest.count() > 2 {
            return Err(Reply::error("INCR option supports a single increment-element pair"));
        }
        while !rest.is_empty() {
            let score = Score::new(rest.float("value is not a valid float")?);
            add.members.push((score, rest.next()?));
        }
        Ok(add)
    }

    fn run(&self, sorted: &mut Sorted) -> Result<OpResult, Reply> {
        let (mut new, mut changed, mut last) = (0, 0, None);
        sorted.prefetch(self.members.iter().map(|(score, member)| (member, Some(*score))))?;
        for (score, member) in &self.members {
            let (before, mut score) = (sorted.score(member)?, *score);
            if self.is_sum && !self.only_new {
                let sum = score.number() + before.map_or(0.0, Score::number);
                if sum.is_nan() {
                    return Err(Reply::error("resulting score is not a number (NaN)"));
                }
                score = Score::new(sum);
            }
            let is_allowed = match before {
                None => !self.only_present,
                Some(before) => {
                    !(self.only_new || self.only_greater && score <= before || self.only_less && score >= before)
                }
            };
            if !is_allowed {
                continue;
            }
            last = Some(score);
            match before {
                None => new += 1,
                Some(before) if before != score => changed += 1,
                Some(_) => continue,
            }
            sorted.set(member, before, score)?;
        }
        let reply = match last {
            _ if !self.is_sum => Reply::Int(if self.counts_changed { new + changed } else { new }),
            None => Reply::Null,
            Some(score) => Reply::Double(score),
        };
        Ok(OpResult::changed(reply, new + changed > 0))
    }
}
