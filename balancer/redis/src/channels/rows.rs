//! Storage format of the keyspace [`KEYSPACE`]. Pure.
//!
//! | key | value |
//! |---|---|
//! | `c` | the setting `notify-keyspace-events`, as text |
//! | `h`, hub id | the messages of the hub's last batch; the row expires unless the hub writes it again |
//! | `m`, hub id | the end of messages that exceed one value; written directly before the hub's row; since level 7 |
//! | `s`, hub id, kind, name | the number of the hub's connections that subscribe to this topic, a big-endian `u32` |
//!
//! A hub id has 8 bytes. A message is its kind, the lengths of its channel and its payload as big-endian `u32`, the channel and the
//! payload. Rows and messages that cannot be decoded are ignored.

pub(super) use crate::storage::rows::Message;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use shkv_proto::NodeId;
use shkv_proto::hashing::key_hash;

/// Name of the keyspace. It has one shard, whose log orders all messages and subscriptions.
pub(super) const KEYSPACE: &str = shkv_proto::reserved::REDIS_CHANNELS;
/// Bytes of an encoded message besides its channel and payload.
const MESSAGE_HEADER_BYTES: usize = 9;

/// Random id of a hub's session. It is never used again after the session has ended. If the hub's process has a node,
/// the upper half is a hash of that node's id, except in releases up to 0.2.4.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct HubId(pub(super) u64);

impl HubId {
    /// Returns the id with the upper half of a hub in the process of `node`.
    pub(super) fn at(self, node: NodeId) -> Self {
        Self((key_hash(&node.0.to_be_bytes()) << 32) | (self.0 & u64::from(u32::MAX)))
    }

    /// Returns whether the hub was started in a process of `node`.
    pub(super) fn is_at(self, node: NodeId) -> bool {
        self == self.at(node)
    }
}

/// The kind of a subscription. Each kind has its own names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum TopicKind {
    /// `SUBSCRIBE` and `PUBLISH`.
    Channel = 0,
    /// `PSUBSCRIBE`.
    Pattern = 1,
    /// `SSUBSCRIBE` and `SPUBLISH`.
    Shard = 2,
}

impl TopicKind {
    /// All kinds, in the order of their numbers.
    pub(super) const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::Shard];

    fn decode(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }
}

/// A channel or a pattern.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Topic {
    pub(super) kind: TopicKind,
    pub(super) name: Bytes,
}

impl Message {
    /// Returns the kind of the subscriptions that name the channel.
    pub(super) fn kind(&self) -> TopicKind {
        if self.is_sharded { TopicKind::Shard } else { TopicKind::Channel }
    }

    /// Returns the encoded size.
    pub(super) fn bytes(&self) -> usize {
        MESSAGE_HEADER_BYTES + self.channel.len() + self.payload.len()
    }

    /// Appends the encoded message to `out`.
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.kind() as u8);
        out.put_u32(self.channel.len() as u32);
        out.put_u32(self.payload.len() as u32);
        out.put_slice(&self.channel);
        out.put_slice(&self.payload);
    }

    /// Removes the first message from the value of a hub's row.
    pub(super) fn decode(rest: &mut Bytes) -> Option<Self> {
        let is_sharded = TopicKind::decode(rest.try_get_u8().ok()?)? == TopicKind::Shard;
        let (channel, payload) = (rest.try_get_u32().ok()? as usize, rest.try_get_u32().ok()? as usize);
        (channel.checked_add(payload)? <= rest.len()).then(|| Self {
            is_sharded,
            channel: rest.split_to(channel),
            payload: rest.split_to(payload),
        })
    }
}

/// The key of a row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum RowKey {
    /// The setting `notify-keyspace-events`.
    EventFlags,
    /// The lease and the last messages of a hub.
    Hub(HubId),
    /// The bytes that do not fit into the next version of a hub's row. It expires.
    Overflow(HubId),
    /// The number of subscribers of a topic at a hub.
    Subscribers(HubId, Topic),
}

impl RowKey {
    /// Returns the stored key.
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Self::EventFlags => Bytes::from_static(b"c"),
            Self::Hub(hub) => [&b"h"[..], &hub.0.to_be_bytes()].concat().into(),
            Self::Overflow(hub) => [&b"m"[..], &hub.0.to_be_bytes()].concat().into(),
            Self::Subscribers(hub, Topic { kind, name }) => {
                [&b"s"[..], &hub.0.to_be_bytes(), &[*kind as u8], name].concat().into()
            }
        }
    }

    /// Parses a stored key. Copies the name, so that it does not keep a whole response in memory.
    pub(super) fn decode(key: &[u8]) -> Option<Self> {
        if key == b"c" {
            return Some(Self::EventFlags);
        }
        let (letter, rest) = key.split_first()?;
        let (hub, rest) = rest.split_first_chunk()?;
        let hub = HubId(u64::from_be_bytes(*hub));
        match (letter, rest) {
            (b'h', []) => Some(Self::Hub(hub)),
            (b'm', []) => Some(Self::Overflow(hub)),
            (b's', [kind, name @ ..]) => {
                let topic = Topic { kind: TopicKind::decode(*kind)?, name: Bytes::copy_from_slice(name) };
                Some(Self::Subscribers(hub, topic))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_a_fixed_format() {
        let topic = Topic { kind: TopicKind::Pattern, name: "n*".into() };
        for (key, bytes) in [
            (RowKey::EventFlags, &b"c"[..]),
            (RowKey::Hub(HubId(7)), b"h\0\0\0\0\0\0\0\x07"),
            (RowKey::Overflow(HubId(7)), b"m\0\0\0\0\0\0\0\x07"),
            (RowKey::Subscribers(HubId(7), topic), b"s\0\0\0\0\0\0\0\x07\x01n*"),
        ] {
            assert_eq!(key.encode(), bytes);
            assert_eq!(RowKey::decode(bytes), Some(key));
        }
        for bytes in [&b""[..], b"cc", b"h1", b"h123456789", b"s12345678", b"s12345678\x03a"] {
            assert_eq!(RowKey::decode(bytes), None);
        }
    }

    #[test]
    fn truncated_message_is_ignored() {
        let message = Message { is_sharded: true, channel: "a".into(), payload: "bc".into() };
        let mut out = BytesMut::new();
        message.encode(&mut out);
        let bytes = out.freeze();
        assert_eq!((&bytes[..], bytes.len()), (&b"\x02\0\0\0\x01\0\0\0\x02abc"[..], message.bytes()));
        assert_eq!(Message::decode(&mut bytes.clone()), Some(message));
        assert!((0..bytes.len()).all(|length| Message::decode(&mut bytes.slice(..length)).is_none()));
    }
}
