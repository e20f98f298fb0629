//! Imports the keys of a Redis database. Collections and streams are stored as the Redis listener stores them, or collections as JSON.

use super::redis_stream::stream_of;
use super::resp::{RespConnection, unexpected};
use super::resp_value::{Info, Value};
use super::{Out, Warnings, object, write_row};
use crate::terminal::sizes;
use bytes::Bytes;
use shkv_net::platform;
use shkv_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use shkv_proto::message::NEVER;
use shkv_proto::resp::Element;
use shkv_server::redis_collections::{Collection, CollectionType, MARK};
use shkv_server::redis_import::{Field, Imported, ImportedRows, rows_of, rows_of_hash};

/// Approximate number of keys that a `SCAN` returns. The rows of these keys are read in one pipeline.
const SCAN_COUNT: &[u8] = b"500";
/// Maximum number of fields whose expiries one command reads.
const FIELDS_PER_COMMAND_MAX: usize = 10_000;
/// The field of `INFO` that every write changes.
const CHANGES_FIELD: &str = "rdb_changes_since_last_save";

/// How hashes, lists, sets and sorted sets are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// As the Redis listener stores them. Only Redis clients can read them.
    Redis,
    /// As JSON.
    Json,
}

/// Writes each key to `out` as a line of JSON with its value and time to live. This is not a snapshot: clients may change keys during the
/// scan. Keys that cannot be stored are reported in `warnings`.
///
/// # Errors
/// The address is invalid, the connection fails, or the server refuses a command.
pub fn write(address: &str, target: Target, out: &mut Out, warnings: &Warnings) -> Result<(), String> {
    let mut redis = RespConnection::open(address)?;
    let before = read_info(&mut redis)?;
    let mut cursor = Bytes::from_static(b"0");
    loop {
        redis.add(&[b"SCAN", &cursor, b"COUNT", SCAN_COUNT]);
        redis.array()?;
        cursor = redis.string()?;
        let count = redis.array()?;
        let keys = redis.strings(count)?;
        convert_rows(&mut redis, &keys, target, out, warnings)?;
        if cursor == "0" {
            break;
        }
    }
    let after = read_info(&mut redis)?;
    let others = Vec::from_iter(after.databases().filter(|it| it.0 != redis.database).map(|it| it.0.to_string()));
    if !others.is_empty() {
        warnings.add(format!(
            "the keys of other databases ({}) are not imported; `shkv migrate from` copies all",
            others.join(", ")
        ));
    }
    if after.get("cluster_enabled") == "1" {
        warnings.add("only this member of a Redis Cluster is imported; `shkv migrate from` copies all".into());
    }
    if before.get(CHANGES_FIELD) != after.get(CHANGES_FIELD) {
        warnings.add("Redis was written to during the import, so changes may be missing; `shkv migrate from --follow` copies them".into());
    }
    Ok(())
}

fn read_info(redis: &mut RespConnection) -> Result<Info, String> {
    redis.add(&[b"INFO"]);
    Ok(Info::of(&Value::read(redis)?))
}

/// Returns whether a file starts like a snapshot of Redis or Valkey: a name, a version, and an opcode that is not UTF-8.
pub fn is_rdb(head: &[u8]) -> bool {
    let Some([magic @ .., 0xf5..=0xff]) = head.first_chunk::<10>() else { return false };
    magic
        .strip_prefix(b"REDIS")
        .or(magic.strip_prefix(b"VALKEY"))
        .is_some_and(|version| version.iter().all(u8::is_ascii_digit))
}

/// Returns the name and the code of each library of functions; none for a server before Redis 7.
///
/// # Errors
/// The connection fails, or the server refuses the command.
pub fn libraries(address: &str) -> Result<Vec<(Bytes, Bytes)>, String> {
    let mut redis = RespConnection::open(address)?;
    redis.add(&[b"FUNCTION", b"LIST", b"WITHCODE"]);
    libraries_of(&Value::read(&mut redis)?)
}

/// Parses the reply to `FUNCTION LIST WITHCODE`.
pub fn libraries_of(list: &Value) -> Result<Vec<(Bytes, Bytes)>, String> {
    if let Value::Error(text) = list {
        return if text.starts_with("ERR unknown command") { Ok(vec![]) } else { Err(format!("Redis: {text}")) };
    }
    let library = |it: &Value| Some((it.field("library_name")?.text()?, it.field("library_code")?.text()?));
    list.each(library).ok_or_else(|| "Redis: the list of libraries is malformed".into())
}

/// Converts the rows of these keys.
fn convert_rows(
    redis: &mut RespConnection,
    keys: &[Bytes],
    target: Target,
    out: &mut Out,
    warnings: &Warnings,
) -> Result<(), String> {
    for key in keys {
        redis.add(&[b"TYPE", key]);
    }
    let mut rows = Vec::new();
    for key in keys {
        let kind = match redis.element()? {
            Element::Status(kind) => kind,
            other => return Err(unexpected(&other)),
        };
        match &kind[..] {
            b"none" => {} // deleted or expired since the scan
            _ if key.is_empty() => warnings.omit(key, "the key is empty"),
            _ if key.len() > KEY_BYTES_MAX => {
                warnings.omit(key, &format!("the key is {} bytes; the limit is {KEY_BYTES_MAX}", key.len()));
            }
            b"stream" if target == Target::Json => warnings.omit(key, "its type is stream, which has no form in JSON"),
            b"string" | b"hash" | b"list" | b"set" | b"zset" | b"stream" => rows.push((key, kind)),
            other => warnings.omit(key, &format!("its type is {}, which is not supported", other.escape_ascii())),
        }
    }
    for (key, kind) in &rows {
        match &kind[..] {
            b"hash" => redis.add(&[b"HGETALL", key]),
            b"list" => redis.add(&[b"LRANGE", key, b"0", b"-1"]),
            b"set" => redis.add(&[b"SMEMBERS", key]),
            b"zset" => redis.add(&[b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"]),
            b"stream" => redis.add(&[b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"0"]),
            _ => redis.add(&[b"GET", key]),
        }
        // Read the expiry after the value. If the key is overwritten in between, the old value gets the new expiry. In the other order, the
        // new value would get the old expiry, and the row would be lost.
        redis.add(&[b"PTTL", key]);
    }
    let mut hashes = Vec::new();
    for (key, kind) in rows {
        let value = match redis.element()? {
            Element::Null | Element::Array(0) => None, // deleted or expired since its type was read
            Element::Bulk(value) if value.starts_with(&MARK) => {
                Some(Err(format!("its value starts with the reserved \"{}\"", MARK.escape_ascii())))
            }
            Element::Bulk(value) => Some(Ok(one_row(value))),
            Element::Array(count) if kind == "stream" => {
                let stream =
                    stream_of(&Value::read_array(redis, count)?).ok_or("its description is malformed".to_owned());
                Some(stream.and_then(|stream| rows_of(key, Imported::Stream(stream))))
            }
            Element::Array(count) if kind == "hash" => {
                let items = redis.strings(count)?;
                hashes.extend(read_expiry(redis)?.map(|expires| Hash { key, items, expires }));
                continue;
            }
            Element::Array(count) => Some(collection_rows(key, &kind, &redis.strings(count)?, target)),
            Element::Error(text) => Some(Err(text)), // such as `WRONGTYPE`, if the key's type has changed
            other => return Err(unexpected(&other)),
        };
        if let (Some(value), Some(expires)) = (value, read_expiry(redis)?) {
            write_key(key, &kind, value.map(|rows| (rows, expires)), out, warnings)?;
        }
    }
    convert_hashes(redis, &hashes, target, out, warnings)
}

/// A hash whose fields were read, but not yet their expiries.
struct Hash<'a> {
    key: &'a Bytes,
    /// Alternating names and values.
    items: Vec<Bytes>,
    expires: u64,
}

impl Hash<'_> {
    /// Returns the items for each command that reads expiries.
    fn parts(&self) -> impl Iterator<Item = &[Bytes]> {
        self.items.chunks(2 * FIELDS_PER_COMMAND_MAX)
    }
}

/// Reads the expiries of the fields of hashes, and converts the hashes.
fn convert_hashes(
    redis: &mut RespConnection,
    hashes: &[Hash<'_>],
    target: Target,
    out: &mut Out,
    warnings: &Warnings,
) -> Result<(), String> {
    for hash in hashes {
        for part in hash.parts() {
            let count = (part.len() / 2).to_string();
            let mut words: Vec<&[u8]> = vec![b"HPTTL", hash.key, b"FIELDS", count.as_bytes()];
            words.extend(part.as_chunks().0.iter().map(|[name, _]| &name[..]));
            redis.add(&words);
        }
    }
    for hash in hashes {
        let (mut fields, mut error) = (Vec::new(), None);
        for part in hash.parts() {
            let has_expiries = match redis.element()? {
                Element::Array(count) if count == part.len() / 2 => true,
                Element::Error(text) => {
                    // Before Redis 7.4 and Valkey 9, fields have no expiries.
                    error = error.or(Some(text).filter(|text| !text.starts_with("ERR unknown command")));
                    false
                }
                other => return Err(unexpected(&other)),
            };
            for [name, value] in part.as_chunks().0 {
                let expires = if has_expiries { read_expiry(redis)? } else { Some(NEVER) };
                fields.extend(expires.map(|expires| (name.clone(), Field { value: value.clone(), expires })));
            }
        }
        let value = match error {
            Some(text) => Err(format!("the expiries of its fields cannot be read: {text}")),
            None if fields.is_empty() => continue,
            None if fields.iter().all(|(_, field)| field.expires == NEVER) => {
                let items: Vec<Bytes> = fields.into_iter().flat_map(|(name, field)| [name, field.value]).collect();
                collection_rows(hash.key, b"hash", &items, target).map(|rows| (rows, hash.expires))
            }
            None if target == Target::Json => Err("it has expiring fields, which have no form in JSON".to_owned()),
            None => rows_of_hash(hash.key, fields, hash.expires),
        };
        write_key(hash.key, b"hash", value, out, warnings)?;
    }
    Ok(())
}

pub fn now_ms() -> u64 {
    platform::unix_time().as_millis() as u64
}

/// Reads a time to live, and returns the expiry in milliseconds since 1970, or [`NEVER`]. Returns `None` if the key or the field was deleted
/// or has expired since its value was read.
fn read_expiry(redis: &mut RespConnection) -> Result<Option<u64>, String> {
    match redis.element()? {
        Element::Integer(-2) => Ok(None),
        Element::Integer(ttl_ms) => Ok(Some(u64::try_from(ttl_ms).map_or(NEVER, |ttl_ms| now_ms() + ttl_ms))),
        other => Err(unexpected(&other)),
    }
}

/// Writes the rows of a key, with the expiry of its own row, or reports why the key is omitted.
fn write_key(
    key: &[u8],
    kind: &[u8],
    value: Result<(ImportedRows, u64), String>,
    out: &mut Out,
    warnings: &Warnings,
) -> Result<(), String> {
    match value {
        Ok((ImportedRows { root, .. }, _)) if root.len() > VALUE_BYTES_MAX => {
            warnings.omit(key, &too_large(kind, &root));
        }
        Ok((ImportedRows { ref hidden, .. }, _))
            if let Some((_, page)) = hidden.iter().find(|(_, page)| page.len() > VALUE_BYTES_MAX) =>
        {
            warnings.omit(key, &too_large(b"single item", page));
        }
        Ok((ImportedRows { hidden, root }, expires)) => {
            hidden.iter().try_for_each(|(key, value)| write_row(out, key, value, None))?;
            write_row(out, key, &root, (expires != NEVER).then(|| expires.saturating_sub(now_ms())))?;
        }
        Err(reason) => warnings.omit(key, &reason),
    }
    Ok(())
}

/// Converts the items of a hash, list, set or sorted set.
fn collection_rows(key: &Bytes, kind: &[u8], items: &[Bytes], target: Target) -> Result<ImportedRows, String> {
    match target {
        Target::Redis => rows_of(key, Imported::Flat(collection_of(kind, items)?)),
        Target::Json => json_of(kind, items).map(one_row),
    }
}

fn one_row(root: Bytes) -> ImportedRows {
    ImportedRows { hidden: vec![], root }
}

fn too_large(kind: &[u8], value: &[u8]) -> String {
    let size = sizes::show(value.len() as u64);
    let max = sizes::show(VALUE_BYTES_MAX as u64);
    format!("a {} of {size}; the limit is {max}", kind.escape_ascii())
}

/// Encodes a hash, list, set or sorted set as a [`Collection`], which only Redis clients can read.
fn collection_of(kind: &[u8], items: &[Bytes]) -> Result<Bytes, String> {
    let collection_type = match kind {
        b"hash" => CollectionType::Hash,
        b"set" => CollectionType::Set,
        b"zset" => CollectionType::SortedSet,
        _ => CollectionType::List,
    };
    let mut collection = Collection::new(collection_type, 0);
    if collection_type == CollectionType::SortedSet {
        for [member, score] in items.as_chunks().0 {
            let score = std::str::from_utf8(score).ok().and_then(|score| score.parse().ok());
            collection.scored(score.ok_or("a score is not a number")?, member);
        }
    } else {
        items.iter().for_each(|item| collection.item(item));
    }
    Ok(collection.into_value())
}

/// Encodes a hash as a JSON object, a list or set as an array, and a sorted set as an array of `[member, score]` pairs.
fn json_of(kind: &[u8], items: &[Bytes]) -> Result<Bytes, String> {
    let texts: Result<Vec<&str>, _> = items.iter().map(|item| std::str::from_utf8(item)).collect();
    let mut texts = texts.map_err(|_| "it contains an item that is not UTF-8, which JSON cannot represent")?;
    let (pairs, _) = texts.as_chunks::<2>();
    let json = match kind {
        b"hash" => return Ok(object(pairs.iter().map(|[name, value]| (*name, *value))).into()),
        b"zset" => serde_json::to_vec(pairs),
        b"set" => {
            texts.sort_unstable();
            serde_json::to_vec(&texts)
        }
        _ => serde_json::to_vec(&texts),
    };
    json.map(Bytes::from).map_err(|error| error.to_string())
}
