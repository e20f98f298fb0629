//! Reads a stream with its consumer groups from the reply to `XINFO STREAM FULL`, which Redis has from version 6 on.

use super::resp::{RespConnection, unexpected};
use bytes::Bytes;
use shkv_proto::resp::Element;
use shkv_server::redis_import::{EntryId, GroupDump, PendingEntry, StreamDump};

/// Maximum nesting of arrays in a reply.
const DEPTH_MAX: usize = 16;

/// A reply with its nested replies.
pub(super) enum Value {
    Null,
    Integer(i64),
    Text(Bytes),
    Array(Vec<Value>),
}

impl Value {
    /// Reads the elements of an array whose header was read.
    pub(super) fn read_array(redis: &mut RespConnection, count: usize) -> Result<Self, String> {
        Self::read_nested(redis, count, 1)
    }

    fn read_nested(redis: &mut RespConnection, count: usize, depth: usize) -> Result<Self, String> {
        let elements = (0..count).map(|_| match redis.element()? {
            Element::Null => Ok(Self::Null),
            Element::Integer(number) => Ok(Self::Integer(number)),
            Element::Bulk(text) | Element::Status(text) => Ok(Self::Text(text)),
            Element::Array(count) if depth < DEPTH_MAX => Self::read_nested(redis, count, depth + 1),
            other => Err(unexpected(&other)),
        });
        elements.collect::<Result<_, _>>().map(Self::Array)
    }

    fn array(&self) -> Option<&[Self]> {
        if let Self::Array(elements) = self { Some(elements) } else { None }
    }

    pub(super) fn text(&self) -> Option<Bytes> {
        if let Self::Text(text) = self { Some(text.clone()) } else { None }
    }

    /// Returns an integer, unless it is negative, which means that it is unknown.
    fn number(&self) -> Option<u64> {
        if let Self::Integer(number) = self { u64::try_from(*number).ok() } else { None }
    }

    fn id(&self) -> Option<EntryId> {
        EntryId::from_text(&self.text()?)
    }

    /// Returns a field of an array of names and values.
    pub(super) fn field(&self, name: &str) -> Option<&Self> {
        Some(&self.array()?.chunks_exact(2).find(|pair| pair[0].text().is_some_and(|text| text == name))?[1])
    }

    pub(super) fn each<T>(&self, convert: impl Fn(&Self) -> Option<T>) -> Option<Vec<T>> {
        self.array()?.iter().map(convert).collect()
    }
}

/// Returns the stream that a reply describes, or `None` if the reply is malformed. Fields that Redis 7 has added are optional.
pub(super) fn stream_of(info: &Value) -> Option<StreamDump> {
    Some(StreamDump {
        last_id: info.field("last-generated-id")?.id()?,
        deleted_id_max: info.field("max-deleted-entry-id").and_then(Value::id).unwrap_or_default(),
        added: info.field("entries-added").and_then(Value::number).unwrap_or(0),
        entries: info.field("entries")?.each(|entry| {
            let [id, fields] = entry.array()? else { return None };
            Some((id.id()?, fields.each(Value::text)?))
        })?,
        groups: info.field("groups")?.each(group_of)?,
    })
}

fn group_of(group: &Value) -> Option<GroupDump> {
    Some(GroupDump {
        name: group.field("name")?.text()?,
        last_id: group.field("last-delivered-id")?.id()?,
        entries_read: group.field("entries-read").and_then(Value::number),
        consumers: group.field("consumers")?.each(|consumer| {
            let active_ms = consumer.field("active-time").and_then(Value::number);
            Some((consumer.field("name")?.text()?, consumer.field("seen-time")?.number()?, active_ms))
        })?,
        pending: group.field("pending")?.each(|pending| {
            let [id, consumer, delivered_ms, deliveries, ..] = pending.array()? else { return None };
            let (delivered_ms, deliveries) = (delivered_ms.number()?, deliveries.number()?);
            Some(PendingEntry { id: id.id()?, consumer: consumer.text()?, delivered_ms, deliveries })
        })?,
    })
}
