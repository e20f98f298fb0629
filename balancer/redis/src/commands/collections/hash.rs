//! Commands on hashes. Pure, except for HRANDFIELD.

use super::{OpResult, Scan, flat_bytes, parse_random_count, random_indexes};
use crate::resp::arguments::Arguments;
use crate::resp::numbers::{self, SumError, integer};
use crate::resp::reply::Reply;
use crate::storage::collections::expiring::{Field, HashFields};
use crate::storage::encoding::CollectionType;
use crate::storage::tree;
use bytes::Bytes;
use shkv_proto::message::NEVER;

/// An operation on a hash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum HashOp {
    /// HSET, HMSET.
    Set { fields: Vec<(Bytes, Bytes)>, is_counted: bool },
    /// HSETNX.
    SetNew { name: Bytes, value: Bytes },
    /// HGET.
    Get { name: Bytes },
    /// HMGET.
    GetMany { names: Vec<Bytes> },
    /// HGETALL.
    All,
    /// HKEYS.
    Names,
    /// HVALS.
    Values,
    /// HLEN.
    Count,
    /// HSTRLEN.
    Length { name: Bytes },
    /// HEXISTS.
    Has { name: Bytes },
    /// HDEL.
    Remove { names: Vec<Bytes> },
    /// HINCRBY.
    Add { name: Bytes, by: i64 },
    /// HINCRBYFLOAT.
    AddFloat { name: Bytes, by: Bytes },
    /// HRANDFIELD.
    Random { count: Option<i64>, with_values: bool },
    /// HSCAN.
    Scan(Scan),
}

impl HashOp {
    pub(super) fn parse(rest: &mut Arguments<'_>) -> Result<Option<(Bytes, Self)>, Reply> {
        let (name, key) = (rest.name, rest.key()?);
        let op = match name {
            "HSET" | "HMSET" => Self::Set { fields: rest.pairs()?, is_counted: name == "HSET" },
            "HSETNX" => Self::SetNew { name: rest.next()?, value: rest.next()? },
            "HGET" => Self::Get { name: rest.next()? },
            "HMGET" => Self::GetMany { names: rest.all()? },
            "HGETALL" => Self::All,
            "HKEYS" => Self::Names,
            "HVALS" => Self::Values,
            "HLEN" => Self::Count,
            "HSTRLEN" => Self::Length { name: rest.next()? },
            "HEXISTS" => Self::Has { name: rest.next()? },
            "HDEL" => Self::Remove { names: rest.all()? },
            "HINCRBY" => Self::Add { name: rest.next()?, by: rest.integer()? },
            "HINCRBYFLOAT" => Self::AddFloat { name: rest.next()?, by: rest.next()? },
            "HRANDFIELD" => {
                let (count, with_values) = parse_random_count(rest, "WITHVALUES")?;
                Self::Random { count, with_values }
            }
            "HSCAN" => Self::Scan(Scan::parse(rest)?),
            _ => return Ok(None),
        };
        Ok(Some((key, op)))
    }

    pub(super) fn writes(&self) -> bool {
        match self {
            Self::Set { .. } | Self::SetNew { .. } | Self::Remove { .. } | Self::Add { .. } | Self::AddFloat { .. } => {
                true
            }
            Self::Get { .. }
            | Self::GetMany { .. }
            | Self::All
            | Self::Names
            | Self::Values
            | Self::Count
            | Self::Length { .. }
            | Self::Has { .. }
            | Self::Random { .. }
            | Self::Scan(_) => false,
        }
    }

    pub(super) fn run(&self, hash: &mut HashFields, seed: u64) -> Result<OpResult, Reply> {
        let value = |value: Option<Bytes>| value.map_or(Reply::Null, Reply::Bulk);
        let pair = |(name, field): (Bytes, Field)| (Reply::Bulk(name), Reply::Bulk(field.value));
        let lasting = |value: &Bytes| Field { value: value.clone(), expires: NEVER };
        let number = |field: Option<Field>| field.unwrap_or_else(|| lasting(&Bytes::from_static(b"0")));
        Ok(match self {
            Self::Set { fields, is_counted } => {
                let before = tree::all(fields.iter().map(|(name, value)| hash.set(name, lasting(value))))?;
                let added = before.iter().filter(|field| field.is_none()).count();
                OpResult::changed(if *is_counted { Reply::Int(added as i64) } else { Reply::OK }, true)
            }
            Self::SetNew { name, value } => {
                OpResult::count((hash.get(name)?.is_none() && hash.set(name, lasting(value))?.is_none()).into())
            }
            Self::Get { name } => OpResult::unchanged(value(hash.get(name)?)),
            Self::GetMany { names } => {
                OpResult::unchanged(Reply::Array(tree::all(names.iter().map(|name| hash.get(name).map(value)))?))
            }
            Self::All => OpResult::unchanged(Reply::Map(hash.all()?.into_iter().map(pair).collect())),
            Self::Names => OpResult::unchanged(Reply::bulks(hash.all()?.into_iter().map(|(name, _)| name))),
            Self::Values => OpResult::unchanged(Reply::bulks(hash.all()?.into_iter().map(|(_, field)| field.value))),
            Self::Count => OpResult::unchanged(Reply::Int(hash.count()? as i64)),
            Self::Length { name } => {
                OpResult::unchanged(Reply::Int(hash.get(name)?.map_or(0, |value| value.len()) as i64))
            }
            Self::Has { name } => OpResult::unchanged(Reply::from_bool(hash.get(name)?.is_some())),
            Self::Remove { names } => OpResult::count(hash.remove(names)?),
            Self::Add { name, by } => {
                let Field { value: before, expires } = number(hash.field(name)?);
                let before = integer(&before).ok_or_else(|| Reply::error("hash value is not an integer"))?;
                let sum = before.checked_add(*by);
                let sum = sum.ok_or_else(|| Reply::error("increment or decrement would overflow"))?;
                hash.set(name, Field { value: sum.to_string().into(), expires })?;
                OpResult::changed(Reply::Int(sum), true)
            }
            Self::AddFloat { name, by } => {
                match numbers::float(by) {
                    None => return Err(Reply::error("value is not a valid float")),
                    Some(number) if !number.is_finite() => return Err(Reply::error("value is NaN or Infinity")),
                    Some(_) => {}
                }
                let Field { value: before, expires } = number(hash.field(name)?);
                let sum = numbers::sum(&before, by).map_err(|error| {
                    Reply::error(match error {
                        SumError::NotANumber => "hash value is not a float",
                        SumError::Infinite => "increment would produce NaN or Infinity",
                    })
                })?;
                let sum = Bytes::from(sum);
                hash.set(name, Field { value: sum.clone(), expires })?;
                OpResult::changed(Reply::Bulk(sum), true)
            }
            Self::Random { count, with_values } => {
                let mut chosen = hash.at(random_indexes(hash.count()?, count.unwrap_or(1), seed)?)?.into_iter();
                OpResult::unchanged(match count {
                    None => value(chosen.next().map(|(name, _)| name)),
                    Some(_) if *with_values => Reply::Pairs(chosen.map(pair).collect()),
                    Some(_) => Reply::bulks(chosen.map(|(name, _)| name)),
                })
            }
            Self::Scan(scan) => {
                let page = scan.read(
                    CollectionType::Hash,
                    hash.count()?,
                    |page| hash.scan(page),
                    |field| flat_bytes(&field.value),
                )?;
                scan.reply(page, |field| scan.has_values.then_some(field.value))?
            }
        })
    }
}
