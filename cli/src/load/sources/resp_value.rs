//! Whole replies of Redis.

use super::resp::{RespConnection, unexpected};
use bytes::Bytes;
use shkv_proto::resp::Element;
use shkv_server::redis_import::EntryId;
use std::collections::BTreeMap;

/// Maximum nesting of arrays in a reply.
const DEPTH_MAX: usize = 16;

/// A reply with its nested replies.
pub enum Value {
    Null,
    Error(String),
    Integer(i64),
    Text(Bytes),
    Array(Vec<Value>),
}

impl Value {
    /// Reads a whole reply.
    pub fn read(redis: &mut RespConnection) -> Result<Self, String> {
        Self::read_at(redis, 0)
    }

    /// Reads the elements of an array whose header was read.
    pub fn read_array(redis: &mut RespConnection, count: usize) -> Result<Self, String> {
        Self::read_nested(redis, count, 1)
    }

    fn read_nested(redis: &mut RespConnection, count: usize, depth: usize) -> Result<Self, String> {
        (0..count).map(|_| Self::read_at(redis, depth)).collect::<Result<_, _>>().map(Self::Array)
    }

    fn read_at(redis: &mut RespConnection, depth: usize) -> Result<Self, String> {
        match redis.element()? {
            Element::Error(text) if depth == 0 => Ok(Self::Error(text)),
            Element::Null => Ok(Self::Null),
            Element::Integer(number) => Ok(Self::Integer(number)),
            Element::Bulk(text) | Element::Status(text) => Ok(Self::Text(text)),
            Element::Array(count) if depth < DEPTH_MAX => Self::read_nested(redis, count, depth + 1),
            other => Err(unexpected(&other)),
        }
    }

    pub fn array(&self) -> Option<&[Self]> {
        if let Self::Array(elements) = self { Some(elements) } else { None }
    }

    pub fn text(&self) -> Option<Bytes> {
        if let Self::Text(text) = self { Some(text.clone()) } else { None }
    }

    pub fn string(&self) -> Option<String> {
        Some(String::from_utf8_lossy(&self.text()?).into_owned())
    }

    pub fn is_error(&self, start: &str) -> bool {
        matches!(self, Self::Error(text) if text.starts_with(start))
    }

    /// Returns an integer, unless it is negative, which means that it is unknown.
    pub fn number(&self) -> Option<u64> {
        if let Self::Integer(number) = self { u64::try_from(*number).ok() } else { None }
    }

    pub fn id(&self) -> Option<EntryId> {
        EntryId::from_text(&self.text()?)
    }

    /// Returns a field of an array of names and values.
    pub fn field(&self, name: &str) -> Option<&Self> {
        Some(&self.array()?.as_chunks().0.iter().find(|[key, _]| key.text().is_some_and(|text| text == name))?[1])
    }

    pub fn each<T>(&self, convert: impl Fn(&Self) -> Option<T>) -> Option<Vec<T>> {
        self.array()?.iter().map(convert).collect()
    }
}

/// The fields of a reply to `INFO`.
pub struct Info(BTreeMap<String, String>);

impl Info {
    /// Parses a reply. An error has no fields.
    pub fn of(reply: &Value) -> Self {
        let text = reply.string().unwrap_or_default();
        Self(text.lines().filter_map(|line| line.split_once(':')).map(|(name, it)| (name.into(), it.into())).collect())
    }

    /// Returns a field, which is empty if it is missing.
    pub fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns the rest of the name and the first number of fields such as `db0:keys=7,expires=0`.
    pub fn counts(&self, prefix: &str) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().filter_map(move |(name, value)| {
            Some((name.strip_prefix(prefix)?, value.split(['=', ',']).nth(1)?.parse().ok()?))
        })
    }

    /// Returns the databases that have keys, each with their number.
    pub fn databases(&self) -> impl Iterator<Item = (u32, u64)> {
        self.counts("db").filter(|(_, keys)| *keys > 0).filter_map(|(name, keys)| Some((name.parse().ok()?, keys)))
    }
}
