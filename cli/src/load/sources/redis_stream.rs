//! Reads a stream with its consumer groups from the reply to `XINFO STREAM FULL`, which Redis has from version 6 on.

use super::resp_value::Value;
use shkv_server::redis_import::{GroupDump, PendingEntry, StreamDump};

/// Returns the stream that a reply describes, or `None` if the reply is malformed. Fields that Redis 7 has added are optional.
pub fn stream_of(info: &Value) -> Option<StreamDump> {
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
        pending: group.field("pending")?.each(pending_of)?,
    })
}

/// Parses a pending entry.
pub fn pending_of(pending: &Value) -> Option<PendingEntry> {
    let [id, consumer, delivered_ms, deliveries, ..] = pending.array()? else { return None };
    Some(PendingEntry {
        id: id.id()?,
        consumer: consumer.text()?,
        delivered_ms: delivered_ms.number()?,
        deliveries: deliveries.number()?,
    })
}
