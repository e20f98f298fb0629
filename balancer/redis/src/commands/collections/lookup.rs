//! Answers reads directly from flat collections. Scanning the encoded value is many times faster than decoding all items. Pure.

use super::CollectionCommand;
use super::hash::HashOp;
use super::list::{ListOp, index, index_range};
use super::set::SetOp;
use crate::resp::reply::Reply;
use crate::storage::encoding::{CollectionType, Damaged, Items, tree_in};
use bytes::Bytes;
use std::ops;

/// Number of bytes that can be scanned in the time that it takes to decode one byte.
pub(super) const SCAN_SPEEDUP: usize = 8;

/// Answers a read from the encoded value. Returns `None` if the value has another type or the command needs a decoded collection.
pub(super) fn read(value: &Bytes, command: &CollectionCommand) -> Option<Reply> {
    let (kind, items) = (CollectionType::of(value).filter(|_| tree_in(value).is_none())?, Items::of(value));
    let found = match (command, kind) {
        (CollectionCommand::Hash(_, op), CollectionType::Hash) => in_hash(op, items),
        (CollectionCommand::Set(_, op), CollectionType::Set) => in_set(op, items),
        (CollectionCommand::List(_, op), CollectionType::List) => in_list(op, &items),
        _ => None,
    };
    found.and_then(Result::ok) // if the value is damaged, the caller decodes it and reports the error
}

/// The reply, or `None` if the command needs a decoded collection.
type LookupResult = Option<Result<Reply, Damaged>>;

fn count(mut items: Items<'_>) -> Result<usize, Damaged> {
    let mut count = 0;
    while items.item()?.is_some() {
        count += 1;
    }
    Ok(count)
}

fn in_hash(op: &HashOp, mut items: Items<'_>) -> LookupResult {
    let (HashOp::Get { name } | HashOp::Has { name } | HashOp::Length { name }) = op else {
        let pairs =
            |count: usize| if count.is_multiple_of(2) { Ok(Reply::Int(count as i64 / 2)) } else { Err(Damaged) };
        return matches!(op, HashOp::Count).then(|| count(items).and_then(pairs));
    };
    let mut find = || {
        while let Some(other) = items.item()? {
            let value = items.expect_item()?;
            if other == name {
                return Ok(Some(value));
            }
        }
        Ok(None)
    };
    let found = find();
    Some(found.map(|value| match op {
        HashOp::Has { .. } => Reply::from_bool(value.is_some()),
        HashOp::Length { .. } => Reply::Int(value.map_or(0, <[u8]>::len) as i64),
        _ => value.map_or(Reply::Null, |value| Reply::Bulk(items.share(value))),
    }))
}

fn in_set(op: &SetOp, mut items: Items<'_>) -> LookupResult {
    let mut has = |member: &Bytes| {
        while let Some(other) = items.item()? {
            if other == member {
                return Ok(Reply::from_bool(true));
            }
        }
        Ok(Reply::from_bool(false))
    };
    match op {
        SetOp::Has { member } => Some(has(member)),
        SetOp::Count => Some(count(items).map(|count| Reply::Int(count as i64))),
        _ => None,
    }
}

fn in_list(op: &ListOp, items: &Items<'_>) -> LookupResult {
    let length = || count(items.clone());
    let part = |indexes: ops::Range<usize>| {
        let mut items = items.clone();
        let mut part = Vec::with_capacity(indexes.len());
        for at in 0..indexes.end {
            let item = items.expect_item()?;
            if at >= indexes.start {
                part.push(Reply::Bulk(items.share(item)));
            }
        }
        Ok(part)
    };
    match op {
        ListOp::Count => Some(length().map(|length| Reply::Int(length as i64))),
        ListOp::Range { first, last } => {
            Some(length().and_then(|length| part(index_range(*first, *last, length))).map(Reply::Array))
        }
        ListOp::Get { at } => Some(length().and_then(|length| match index(*at, length) {
            Some(at) => Ok(part(at..at + 1)?.pop().unwrap_or(Reply::Null)),
            None => Ok(Reply::Null),
        })),
        _ => None,
    }
}
