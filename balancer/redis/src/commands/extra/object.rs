//! OBJECT, MEMORY USAGE, DUMP and RESTORE. Pure.
//!
//! The payload of DUMP is the value as [`RowSet::export`] returns it, then [`FORMAT`], then the [`key_hash`] of the value, big-endian.
//! A collection lacks its first byte and has [`COLLECTION_FORMAT`], so that its payload is no collection if it is stored as a string.

use super::reserve_work;
use crate::resp::arguments::{Arguments, syntax_error, wrong_argument_count};
use crate::resp::reply::Reply;
use crate::storage::encoding::{CollectionType, MARK, tree_in};
use crate::storage::rows::{Row, RowSet};
use crate::storage::tree::Tree;
use bytes::Bytes;
use shkv_proto::hashing::key_hash;
use shkv_proto::message::NEVER;

/// The name and the version of the payload's format.
const FORMAT: &[u8] = b"shkv\x01";
/// The same for a collection. Earlier releases have dumped collections like strings.
const COLLECTION_FORMAT: &[u8] = b"shkv\x02";

fn trailer(format: &[u8], value: &[u8]) -> Vec<u8> {
    [format, &key_hash(value).to_be_bytes()].concat()
}

/// OBJECT.
pub(super) fn describe(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let word = rest.next()?;
    let subcommand = word.to_ascii_lowercase();
    if !matches!(&subcommand[..], b"encoding" | b"refcount" | b"idletime" | b"freq") {
        return Err(crate::commands::table::unknown_subcommand("OBJECT", &word));
    }
    if rest.count() != 1 {
        return Err(wrong_argument_count(&format!("object|{}", subcommand.escape_ascii())));
    }
    let key = rest.key()?;
    rows.write_back(&key);
    let Some(Row { value, .. }) = rows.row(&key) else { return Ok(Reply::Null) };
    match &subcommand[..] {
        // Clients know only the names of Redis, so these are its compact and its general encodings.
        b"encoding" => Ok(Reply::text(match CollectionType::of(value) {
            None => "raw",
            Some(_) if tree_in(value).is_none() => "listpack",
            Some(CollectionType::Hash | CollectionType::Set) => "hashtable",
            Some(CollectionType::SortedSet) => "skiplist",
            Some(CollectionType::List) => "quicklist",
            Some(CollectionType::Stream) => "stream",
        })),
        b"refcount" => Ok(Reply::Int(1)),
        _ => Err(Reply::error("idle time and access frequency are not tracked, because shkv evicts no keys")),
    }
}

/// MEMORY USAGE.
pub(crate) fn memory_usage(rows: &mut RowSet, key: &Bytes) -> Result<Reply, Reply> {
    rows.write_back(key);
    let Some(Row { value, .. }) = rows.row(key).cloned() else { return Ok(Reply::Null) };
    let page_bytes = tree_in(&value).map_or(Ok(0), |root| Tree::decode(key, root, &rows.pages)?.page_bytes())?;
    Ok(Reply::Int((key.len() + value.len() + page_bytes) as i64))
}

/// DUMP.
pub(super) fn dump(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let Some(Row { value, .. }) = rows.export(&rest.key()?)? else { return Ok(Reply::Null) };
    let (format, value) =
        if CollectionType::of(&value).is_some() { (COLLECTION_FORMAT, &value[1..]) } else { (FORMAT, &value[..]) };
    Ok(Reply::Bulk([value, &trailer(format, value)].concat().into()))
}

/// RESTORE.
pub(super) fn restore(rest: &mut Arguments<'_>, rows: &mut RowSet) -> Result<Reply, Reply> {
    let (key, ms, payload) = (rest.key()?, rest.integer()?, rest.next()?);
    let (mut replaces, mut since) = (false, rows.now);
    while let Some(option) = rest.option() {
        match &option[..] {
            "REPLACE" => replaces = true,
            "ABSTTL" => since = 0,
            "IDLETIME" | "FREQ" if !rest.is_empty() => drop(rest.integer()?),
            _ => return Err(syntax_error()),
        }
    }
    if !replaces && rows.row(&key).is_some() {
        return Err(Reply::Error("BUSYKEY Target key name already exists.".into()));
    }
    let expires = match ms {
        ..0 => return Err(Reply::error("Invalid TTL value, must be >= 0")),
        0 => NEVER,
        ms => ms.saturating_add(since as i64) as u64,
    };
    reserve_work(rows, payload.len())?;
    rows.import(&key, Row { value: value_in(&payload)?, expires })?;
    Ok(Reply::OK)
}

fn value_in(payload: &Bytes) -> Result<Bytes, Reply> {
    const INVALID: &str = "DUMP payload version or checksum are wrong";
    let (value, found) = payload.split_at(payload.len().saturating_sub(FORMAT.len() + size_of::<u64>()));
    match payload.last_chunk() {
        _ if found == trailer(FORMAT, value) => Ok(payload.slice_ref(value)),
        _ if found == trailer(COLLECTION_FORMAT, value) => Ok([&MARK[..1], value].concat().into()),
        // Redis ends its payload with a version of two bytes, little-endian, and a checksum of eight.
        Some::<&[u8; 10]>([1..=255, 0, ..]) => Err(Reply::error(format_args!(
            "{INVALID}: it is in the format of Redis; copy keys from Redis with `shkv import`"
        ))),
        _ => Err(Reply::error(INVALID)),
    }
}
