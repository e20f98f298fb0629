//! Commands on several collections: union, intersection and difference, and moving items between collections. Pure.

use super::OpResult;
use super::list::End;
use super::range::RangeQuery;
use super::sorted::member_replies;
use crate::resp::arguments::{Arguments, not_an_integer, syntax_error};
use crate::resp::numbers::{Score, integer};
use crate::resp::reply::{Reply, wrong_type};
use crate::storage::collections::contents::Contents;
use crate::storage::collections::fields::Fields;
use crate::storage::collections::scores::Sorted;
use crate::storage::encoding::CollectionType;
use crate::storage::rows::RowSet;
use crate::storage::tree;
use bytes::Bytes;
use indexmap::IndexMap;
use shkv_proto::limits::VALUE_BYTES_MAX;
use shkv_proto::message::NEVER;

/// Number of members above which a union is not merged into its target. Few so large changes fit into a commit.
const MERGED_MEMBERS_MAX: usize = 10_000;
/// Maximum size of the pages that a merge changes. It leaves a commit room for their keys, and for new pages.
const MERGED_BYTES_MAX: usize = VALUE_BYTES_MAX / 8 * 7;

/// A command that may have several keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MultiKeyCommand {
    /// SMOVE.
    MoveMember { from: Bytes, to: Bytes, member: Bytes },
    /// LMOVE, RPOPLPUSH.
    MoveItem { from: Bytes, to: Bytes, from_end: End, to_end: End },
    /// LMPOP: pops from the first list that is not empty. Without a count the reply has the form of BLPOP.
    PopItems { keys: Vec<Bytes>, end: End, count: Option<usize> },
    /// ZMPOP: pops from the first sorted set that is not empty. Without a count the reply has the form of BZPOPMIN.
    PopMembers { keys: Vec<Bytes>, is_highest: bool, count: Option<usize> },
    /// ZRANGESTORE.
    StoreRange { from: Bytes, to: Bytes, query: RangeQuery },
    /// SUNION, SINTER, SDIFF and so on, and their variants for sorted sets.
    Combine(Combine),
}

/// A union, intersection or difference.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Combine {
    operation: CombineKind,
    /// Keys of the sets, and the weights by which scores are multiplied.
    from: Vec<(Bytes, Score)>,
    aggregate: Aggregate,
    /// Whether it is a command on sorted sets: operands may be sorted sets, and the result has scores.
    is_sorted: bool,
    output: ResultUse,
}

/// The set operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CombineKind {
    /// Members that are in at least one set.
    Union,
    /// Members that are in every set.
    Intersection,
    /// Members that are in the first set and in no other.
    Difference,
}

/// How the scores of a member in several sets are combined.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

/// What the command does with the result.
#[derive(Clone, PartialEq, Eq, Debug)]
enum ResultUse {
    /// Replies with the members.
    Members { with_scores: bool },
    /// Replies with the number of members, limited to `max` unless that is 0.
    Count { max: usize },
    /// Stores the members.
    Store { to: Bytes },
}

impl MultiKeyCommand {
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Option<Self>, Reply> {
        const POSITIVE: &str = "numkeys should be greater than 0";
        Ok(Some(match rest.name {
            "SMOVE" => Self::MoveMember { from: rest.key()?, to: rest.key()?, member: rest.next()? },
            "LMOVE" => {
                let (from, to) = (rest.key()?, rest.key()?);
                Self::MoveItem { from, to, from_end: End::parse(rest)?, to_end: End::parse(rest)? }
            }
            "RPOPLPUSH" => {
                Self::MoveItem { from: rest.key()?, to: rest.key()?, from_end: End::Right, to_end: End::Left }
            }
            "LMPOP" => {
                let keys = rest.numbered_keys(POSITIVE, &syntax_error())?;
                Self::PopItems { keys, end: End::parse(rest)?, count: Some(count(rest)?) }
            }
            "ZMPOP" => {
                let keys = rest.numbered_keys(POSITIVE, &syntax_error())?;
                let is_highest = match rest.option().as_deref() {
                    Some("MIN") => false,
                    Some("MAX") => true,
                    _ => return Err(syntax_error()),
                };
                Self::PopMembers { keys, is_highest, count: Some(count(rest)?) }
            }
            "ZRANGESTORE" => {
                let (to, from) = (rest.key()?, rest.key()?);
                Self::StoreRange { from, to, query: RangeQuery::parse(rest)? }
            }
            _ => return Ok(Combine::parse(rest)?.map(Self::Combine)),
        }))
    }

    /// Returns the command that BLPOP, BRPOP, BZPOPMIN or BZPOPMAX repeats: it pops one item from the first non-empty collection.
    pub(crate) fn pop_one(name: &str, keys: Vec<Bytes>) -> Self {
        match name {
            "BLPOP" => Self::PopItems { keys, end: End::Left, count: None },
            "BRPOP" => Self::PopItems { keys, end: End::Right, count: None },
            _ => Self::PopMembers { keys, is_highest: name == "BZPOPMAX", count: None },
        }
    }

    /// Returns the number of source keys. `each_key` visits them before the destination key.
    pub(crate) fn source_key_count(&self) -> usize {
        match self {
            Self::MoveMember { .. } | Self::MoveItem { .. } | Self::StoreRange { .. } => 1,
            Self::PopItems { keys, .. } | Self::PopMembers { keys, .. } => keys.len(),
            Self::Combine(combine) => combine.from.len(),
        }
    }

    pub(super) fn key(&self) -> Option<&Bytes> {
        let (mut first, mut is_one) = (None, true);
        self.visit_keys(|key| match first {
            None => first = Some(key),
            Some(first) => is_one &= first == key,
        });
        first.filter(|_| is_one)
    }

    pub(super) fn each_key(&self, visit: impl FnMut(&Bytes)) {
        self.visit_keys(visit);
    }

    fn visit_keys<'a>(&'a self, mut visit: impl FnMut(&'a Bytes)) {
        match self {
            Self::MoveMember { from, to, .. } | Self::MoveItem { from, to, .. } | Self::StoreRange { from, to, .. } => {
                visit(from);
                visit(to);
            }
            Self::PopItems { keys, .. } | Self::PopMembers { keys, .. } => keys.iter().for_each(visit),
            Self::Combine(Combine { from, output, .. }) => {
                from.iter().for_each(|(key, _)| visit(key));
                if let ResultUse::Store { to } = output {
                    visit(to);
                }
            }
        }
    }

    pub(super) fn writes(&self) -> bool {
        match self {
            Self::MoveMember { .. }
            | Self::MoveItem { .. }
            | Self::PopItems { .. }
            | Self::PopMembers { .. }
            | Self::StoreRange { .. } => true,
            Self::Combine(combine) => matches!(combine.output, ResultUse::Store { .. }),
        }
    }

    pub(super) fn run(&self, rows: &mut RowSet) -> Result<Reply, Reply> {
        match self {
            Self::MoveMember { from, to, member } => {
                if rows.row(from).is_none() {
                    return Ok(Reply::from_bool(false));
                }
                rows.with_set(to, |_| Ok(OpResult::unchanged(())))?; // fails if the target is not a set
                let has = rows.with_set(from, |set| Ok(OpResult::unchanged(set.get(member)?.is_some())))?;
                if has && from != to {
                    rows.with_set(to, |set| Ok(OpResult::changed((), set.set(member, Bytes::new())?)))?;
                    rows.with_set(from, |set| Ok(OpResult::count(set.remove(std::slice::from_ref(member))?)))?;
                }
                Ok(Reply::from_bool(has))
            }
            Self::MoveItem { from, to, from_end, to_end } => {
                if from == to {
                    return rows.with_list(from, |list| {
                        let Some(item) = from_end.pop(list, 1)?.pop() else {
                            return Ok(OpResult::unchanged(Reply::Null));
                        };
                        to_end.push(list, item.clone())?;
                        Ok(OpResult::changed(Reply::Bulk(item), from_end != to_end))
                    });
                }
                let item = rows.with_list(from, |list| {
                    let index = if *from_end == End::Left { 0 } else { list.len().saturating_sub(1) };
                    Ok(OpResult::unchanged(list.item(index)?))
                })?;
                let Some(item) = item else { return Ok(Reply::Null) };
                rows.with_list(to, |list| Ok(OpResult::changed(to_end.push(list, item.value.clone())?, true)))?;
                rows.with_list(from, |list| Ok(OpResult::changed(from_end.pop(list, 1)?, true)))?;
                Ok(Reply::Bulk(item.value))
            }
            Self::PopItems { keys, end, count } => {
                for key in keys {
                    let popped = rows.with_list(key, |list| {
                        let popped = end.pop(list, count.unwrap_or(1))?;
                        let is_changed = !popped.is_empty();
                        Ok(OpResult::changed(Reply::bulks(popped.into_iter()), is_changed))
                    })?;
                    if let Some(found) = popped_reply(key, popped, count.is_none()) {
                        return Ok(found);
                    }
                }
                Ok(Reply::NullArray)
            }
            Self::PopMembers { keys, is_highest, count } => {
                for key in keys {
                    let popped = rows.with_sorted(key, |sorted| {
                        let popped = sorted.pop(*is_highest, count.unwrap_or(1))?.into_iter();
                        let pair = |(member, it)| [Reply::Bulk(member), Reply::Double(it)];
                        let popped: Vec<Reply> = match count {
                            None => popped.flat_map(pair).collect(),
                            Some(_) => popped.map(|one| Reply::Array(pair(one).into())).collect(),
                        };
                        let is_changed = !popped.is_empty();
                        Ok(OpResult::changed(Reply::Array(popped), is_changed))
                    })?;
                    if let Some(found) = popped_reply(key, popped, count.is_none()) {
                        return Ok(found);
                    }
                }
                Ok(Reply::NullArray)
            }
            Self::StoreRange { from, to, query } => {
                let found = rows.with_sorted(from, |sorted| Ok(OpResult::unchanged(query.of(sorted)?)))?;
                rows.expect_items(found.len())?;
                Ok(rows.put_collection(to, Contents::Sorted(Sorted::new(&found, &rows.pages))))
            }
            Self::Combine(combine) => combine.run(rows),
        }
    }
}

/// Returns the reply with a key and its popped items, or `None` if there are no items.
fn popped_reply(key: &Bytes, popped: Reply, is_flat: bool) -> Option<Reply> {
    let key = Reply::Bulk(key.clone());
    match popped {
        Reply::Array(items) if items.is_empty() => None,
        Reply::Array(items) if is_flat => Some(Reply::Array(std::iter::once(key).chain(items).collect())),
        popped => Some(Reply::Array(vec![key, popped])),
    }
}

/// Parses the option `COUNT`, which must be positive. The default is 1.
fn count(rest: &mut Arguments<'_>) -> Result<usize, Reply> {
    match rest.option().as_deref() {
        None => Ok(1),
        Some("COUNT") if !rest.is_empty() => {
            const NOT_POSITIVE: &str = "count should be greater than 0";
            match rest.count_or(NOT_POSITIVE)? {
                0 => Err(Reply::error(NOT_POSITIVE)),
                count => Ok(count),
            }
        }
        Some(_) => Err(syntax_error()),
    }
}

impl Combine {
    fn parse(rest: &mut Arguments<'_>) -> Result<Option<Self>, Reply> {
        let name = rest.name;
        let is_sorted = name.starts_with('Z');
        let operation = match &name[1..] {
            "UNION" | "UNIONSTORE" => CombineKind::Union,
            "INTER" | "INTERSTORE" | "INTERCARD" => CombineKind::Intersection,
            "DIFF" | "DIFFSTORE" => CombineKind::Difference,
            _ => return Ok(None),
        };
        let mut output = match name {
            _ if name.ends_with("STORE") => ResultUse::Store { to: rest.key()? },
            "SINTERCARD" | "ZINTERCARD" => ResultUse::Count { max: 0 },
            _ => ResultUse::Members { with_scores: false },
        };
        let keys = match (is_sorted, &output) {
            (false, ResultUse::Count { .. }) => {
                let too_many = Reply::error("Number of keys can't be greater than number of args");
                rest.numbered_keys("numkeys should be greater than 0", &too_many)?
            }
            (false, _) => rest.keys()?,
            (true, _) => {
                if rest.peek().is_some_and(|count| integer(count.as_bytes()).is_none()) {
                    return Err(not_an_integer());
                }
                let few = format!("at least 1 input key is needed for '{}' command", name.to_lowercase());
                rest.numbered_keys(&few, &syntax_error())?
            }
        };
        let mut from: Vec<(Bytes, Score)> = keys.into_iter().map(|key| (key, Score::new(1.0))).collect();
        let mut aggregate = Aggregate::Sum;
        while let Some(option) = rest.option() {
            let has_weights =
                is_sorted && operation != CombineKind::Difference && !matches!(output, ResultUse::Count { .. });
            match (&option[..], &mut output) {
                ("WEIGHTS", _) if has_weights && rest.count() >= from.len() => {
                    for (_, weight) in &mut from {
                        *weight = Score::new(rest.float("weight value is not a float")?);
                    }
                }
                ("AGGREGATE", _) if has_weights => {
                    aggregate = match rest.option().as_deref() {
                        Some("SUM") => Aggregate::Sum,
                        Some("MIN") => Aggregate::Min,
                        Some("MAX") => Aggregate::Max,
                        _ => return Err(syntax_error()),
                    }
                }
                ("WITHSCORES", ResultUse::Members { with_scores }) if is_sorted => *with_scores = true,
                ("LIMIT", ResultUse::Count { max }) if !rest.is_empty() => {
                    *max = rest.count_or("LIMIT can't be negative")?;
                }
                _ => return Err(syntax_error()),
            }
        }
        Ok(Some(Self { operation, from, aggregate, is_sorted, output }))
    }

    fn run(&self, rows: &mut RowSet) -> Result<Reply, Reply> {
        let length = |contents: &mut Contents| match contents {
            Contents::Set(members) => Ok(OpResult::unchanged(members.len())),
            Contents::Sorted(sorted) if self.is_sorted => Ok(OpResult::unchanged(sorted.len())),
            _ => Err(wrong_type()),
        };
        let lengths = tree::all(self.from.iter().map(|(key, _)| rows.with_contents(key, CollectionType::Set, length)))?;
        // An intersection reads only its smallest set completely, and a difference its first one.
        let whole = match self.operation {
            CombineKind::Union => None,
            CombineKind::Intersection => (0..lengths.len()).min_by_key(|at| lengths[*at]),
            CombineKind::Difference => Some(0),
        };
        if let ResultUse::Store { to } = &self.output {
            if let Some(reply) = self.merge(rows, to, &lengths)? {
                return Ok(reply);
            }
            rows.expect_items(whole.map_or_else(|| lengths.iter().sum(), |at| lengths[at]))?;
        }
        let candidates = whole.map(|at| Self::read(rows, &self.from[at], None)).transpose()?;
        let mut found = self.members(rows, candidates.as_ref())?;
        Ok(match &self.output {
            ResultUse::Count { max: 0 } => Reply::Int(found.len() as i64),
            ResultUse::Count { max } => Reply::Int(found.len().min(*max) as i64),
            ResultUse::Members { with_scores } if self.is_sorted => {
                found.sort_unstable_by(|a, b| (a.1, &a.0).cmp(&(b.1, &b.0)));
                member_replies(found, *with_scores)
            }
            ResultUse::Members { .. } => Reply::Set(found.into_iter().map(|(member, _)| Reply::Bulk(member)).collect()),
            ResultUse::Store { to } if self.is_sorted => {
                rows.put_collection(to, Contents::Sorted(Sorted::new(&found, &rows.pages)))
            }
            ResultUse::Store { to } => {
                let members = found.into_iter().map(|(member, _)| (member, Bytes::new()));
                rows.put_collection(to, Contents::Set(Fields::Flat(members.collect())))
            }
        })
    }

    /// Stores a union by changing its target, if that is an operand with pages, and the others are small. Returns
    /// `None`, and has changed nothing, if the whole result has to be stored.
    fn merge(&self, rows: &mut RowSet, to: &Bytes, lengths: &[usize]) -> Result<Option<Reply>, Reply> {
        let is_target = |(key, weight): &(Bytes, Score)| key == to && weight.number() == 1.0;
        let Some(target) = self.from.iter().position(is_target) else { return Ok(None) };
        let kind = if self.is_sorted { CollectionType::SortedSet } else { CollectionType::Set };
        let is_paged = |it: &mut Contents| it.kind() == kind && it.tree().is_some_and(|tree| tree.has_pages());
        let other_members = lengths.iter().sum::<usize>() - lengths[target];
        if self.operation != CombineKind::Union
            || other_members > MERGED_MEMBERS_MAX
            || !rows.with_contents(to, kind, |contents| Ok(OpResult::unchanged(is_paged(contents))))?
        {
            return Ok(None);
        }
        let others = self.from.iter().enumerate().filter(|(at, _)| *at != target);
        let others = tree::all(others.map(|(_, operand)| Self::read(rows, operand, None)))?;
        let members = self.members(rows, Some(&others.into_iter().flatten().collect()))?;
        let length = rows.with_contents(to, kind, |contents| {
            let Some(merged) = merged(contents, &members)? else { return Ok(OpResult::unchanged(None)) };
            *contents = merged;
            Ok(OpResult::changed(Some(contents.len()), true))
        })?;
        if length.is_some() {
            rows.expire(to, NEVER);
        }
        Ok(length.map(|length| Reply::Int(length as i64)))
    }

    /// Returns the members of the result. With `candidates`, other members may be left out.
    fn members(
        &self,
        rows: &mut RowSet,
        candidates: Option<&IndexMap<Bytes, f64>>,
    ) -> Result<Vec<(Bytes, Score)>, Reply> {
        let mut all = tree::all(self.from.iter().map(|operand| Self::read(rows, operand, candidates)))?;
        let mut found = all.remove(0);
        match self.operation {
            CombineKind::Union => {
                for (member, score) in all.into_iter().flatten() {
                    let sum = found.entry(member);
                    sum.and_modify(|before| *before = self.aggregate.of(*before, score)).or_insert(score);
                }
            }
            CombineKind::Intersection => {
                for other in all {
                    found.retain(|member, score| match other.get(member) {
                        None => false,
                        Some(of_other) => {
                            *score = self.aggregate.of(*score, *of_other);
                            true
                        }
                    });
                }
            }
            CombineKind::Difference => {
                all.iter().for_each(|other| found.retain(|member, _| !other.contains_key(member)));
            }
        }
        Ok(found.into_iter().map(|(member, score)| (member, Score::new(score))).collect())
    }

    /// Returns the members of an operand with their weighted scores. With `candidates`, other members may be left out.
    fn read(
        rows: &mut RowSet,
        (key, weight): &(Bytes, Score),
        candidates: Option<&IndexMap<Bytes, f64>>,
    ) -> Result<IndexMap<Bytes, f64>, Reply> {
        let weighted = |score: f64| Some(score * weight.number()).filter(|score| !score.is_nan()).unwrap_or(0.0);
        rows.with_contents(key, CollectionType::Set, |contents| {
            let length = contents.len();
            let found: Vec<(Bytes, f64)> =
                match (&mut *contents, candidates.filter(|candidates| candidates.len() < length)) {
                    (Contents::Set(set @ Fields::Paged(_)), Some(candidates)) => {
                        let found = candidates.keys().zip(set.get_many(candidates.keys())?);
                        found.filter_map(|(member, value)| value.map(|_| (member.clone(), 1.0))).collect()
                    }
                    (Contents::Sorted(sorted), Some(candidates)) => {
                        sorted.expect_members(candidates.len());
                        let found =
                            candidates.keys().zip(tree::all(candidates.keys().map(|member| sorted.score(member)))?);
                        found.filter_map(|(member, score)| Some((member.clone(), score?.number()))).collect()
                    }
                    (Contents::Set(set), _) => set.all()?.into_iter().map(|(member, _)| (member, 1.0)).collect(),
                    (Contents::Sorted(sorted), None) => {
                        sorted.all()?.into_iter().map(|(member, score)| (member, score.number())).collect()
                    }
                    _ => return Err(wrong_type()),
                };
            Ok(OpResult::unchanged(found.into_iter().map(|(member, score)| (member, weighted(score))).collect()))
        })
    }
}

/// Returns a set or a sorted set with further members and scores, unless that changes too many pages.
fn merged(contents: &Contents, members: &[(Bytes, Score)]) -> Result<Option<Contents>, Reply> {
    let mut merged = contents.clone();
    match &mut merged {
        Contents::Set(set) => drop(tree::all(members.iter().map(|(member, _)| set.set(member, Bytes::new())))?),
        Contents::Sorted(sorted) => {
            tree::all(members.iter().map(|(member, score)| match sorted.score(member)? {
                Some(before) if before.number().to_bits() == score.number().to_bits() => Ok(()),
                before => sorted.set(member, before, *score),
            }))?;
        }
        Contents::Hash(_) | Contents::List(_) | Contents::Stream(_) => return Err(wrong_type()),
    }
    Ok(merged.tree().is_some_and(|tree| tree.changed_bytes() <= MERGED_BYTES_MAX).then_some(merged))
}

impl Aggregate {
    fn of(self, a: f64, b: f64) -> f64 {
        match self {
            Self::Sum => Some(a + b).filter(|sum| !sum.is_nan()).unwrap_or(0.0), // infinity minus infinity
            Self::Min => a.min(b),
            Self::Max => a.max(b),
        }
    }
}
