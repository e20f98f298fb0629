//! Commands on sets. Pure, except for SPOP and SRANDMEMBER.

use super::{OpResult, Scan, parse_random_count, random_indexes};
use crate::resp::arguments::Arguments;
use crate::resp::reply::Reply;
use crate::storage::collections::fields::Fields;
use crate::storage::encoding::CollectionType;
use bytes::Bytes;

/// An operation on a set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SetOp {
    /// SADD.
    Add { members: Vec<Bytes> },
    /// SREM.
    Remove { members: Vec<Bytes> },
    /// SMEMBERS.
    All,
    /// SCARD.
    Count,
    /// SISMEMBER.
    Has { member: Bytes },
    /// SMISMEMBER.
    HasMany { members: Vec<Bytes> },
    /// SPOP.
    Pop { count: Option<i64> },
    /// SRANDMEMBER.
    Random { count: Option<i64> },
    /// SSCAN.
    Scan(Scan),
}

impl SetOp {
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Option<(Bytes, Self)>, Reply> {
        let (name, key) = (rest.name, rest.key()?);
        let op = match name {
            "SADD" => Self::Add { members: rest.all()? },
            "SREM" => Self::Remove { members: rest.all()? },
            "SMEMBERS" => Self::All,
            "SCARD" => Self::Count,
            "SISMEMBER" => Self::Has { member: rest.next()? },
            "SMISMEMBER" => Self::HasMany { members: rest.all()? },
            "SPOP" if rest.is_empty() => Self::Pop { count: None },
            "SPOP" => {
                let count = rest.count_or("value is out of range, must be positive")?;
                Self::Pop { count: Some(count as i64) }
            }
            "SRANDMEMBER" => Self::Random { count: parse_random_count(rest, "")?.0 },
            "SSCAN" => Self::Scan(Scan::parse(rest)?),
            _ => return Ok(None),
        };
        Ok(Some((key, op)))
    }

    pub(super) fn writes(&self) -> bool {
        match self {
            Self::Add { .. } | Self::Remove { .. } | Self::Pop { .. } => true,
            Self::All | Self::Count | Self::Has { .. } | Self::HasMany { .. } | Self::Random { .. } | Self::Scan(_) => {
                false
            }
        }
    }

    pub(super) fn run(&self, set: &mut Fields, seed: u64) -> Result<OpResult, Reply> {
        let bulks = |members: Vec<(Bytes, Bytes)>| members.into_iter().map(|(member, _)| Reply::Bulk(member));
        Ok(match self {
            Self::Add { members } => {
                let added = crate::storage::tree::all(members.iter().map(|member| set.set(member, Bytes::new())))?;
                OpResult::count(added.into_iter().filter(|is_new| *is_new).count())
            }
            Self::Remove { members } => OpResult::count(set.remove(members)?),
            Self::All => OpResult::unchanged(Reply::Set(bulks(set.all()?).collect())),
            Self::Count => OpResult::unchanged(Reply::Int(set.len() as i64)),
            Self::Has { member } => OpResult::unchanged(Reply::from_bool(set.get(member)?.is_some())),
            Self::HasMany { members } => OpResult::unchanged(Reply::Array(
                set.get_many(members)?.iter().map(|found| Reply::from_bool(found.is_some())).collect(),
            )),
            Self::Pop { count } => {
                let chosen = set.at(random_indexes(set.len(), count.unwrap_or(1), seed)?)?;
                let is_changed = set.remove(&chosen.iter().map(|(member, _)| member.clone()).collect::<Vec<_>>())? > 0;
                let reply = match count {
                    None => bulks(chosen).next().unwrap_or(Reply::Null),
                    Some(_) => Reply::Set(bulks(chosen).collect()),
                };
                OpResult::changed(reply, is_changed)
            }
            Self::Random { count } => {
                let mut chosen = bulks(set.at(random_indexes(set.len(), count.unwrap_or(1), seed)?)?);
                OpResult::unchanged(match count {
                    None => chosen.next().unwrap_or(Reply::Null),
                    Some(_) => Reply::Array(chosen.collect()),
                })
            }
            Self::Scan(scan) => {
                scan.reply(scan.read(CollectionType::Set, set.len(), |page| set.scan(page), |_| 0)?, |_| None)?
            }
        })
    }
}
