//! The rows of an etcd keyspace. Pure.
//!
//! Each key is an ordinary row with its value, so every interface reads it. All other rows are
//! [hidden](HiddenRow), and their keys continue with a letter:
//!
//! | key | value | in backups |
//! |---|---|---|
//! | `A`, lease, key | empty: the key has this lease | yes |
//! | `I`, key | its [`KeyState`]; that of a deleted key stays until its last event is trimmed | yes |
//! | `L`, lease | a [`LeaseRow`] | yes |
//! | `M` | empty: marks an etcd keyspace | yes |
//! | `S`, revision, change | the position of the change that has replaced the large value of this one | no |
//! | `X`, revision | the [`Event`] of a revision that consists of one put | no |
//! | `Y`, revision, change | an [`Event`] of any other revision | no |
//!
//! Numbers in keys are big-endian. An event has the state and the value that it replaced, so the events of a key form
//! a chain, by which its past is read. The events of `X` can be trimmed without reading them.
//!
//! Since level 5 a large value is stored once: in the row of its key, and then in the event that replaces it, which
//! `S` names. The event that has put it lacks it, unless it needs it to store a similar old value as a patch.

use super::{KeyState, Keys, Position};
use crate::codec::{self, as_bytes};
use crate::keys::prefix_end;
use crate::patch;
use crate::reserved::{HIDDEN_PREFIX_BYTES, HiddenRow};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::ops::Range;

/// Length of the prefix of [`index_key`].
pub const INDEX_PREFIX_BYTES: usize = HIDDEN_PREFIX_BYTES;
/// Length of the prefix of [`attachment_key`].
pub const ATTACHMENT_PREFIX_BYTES: usize = INDEX_PREFIX_BYTES + size_of::<i64>();

/// Size from which an event may lack its new value. The row that names its successor takes a third of that.
pub const OMITTED_BYTES_MIN: usize = 128;

const _: () = assert!(ATTACHMENT_PREFIX_BYTES + super::KEY_BYTES_MAX == crate::limits::KEY_BYTES_MAX);
const _: () = assert!(2 * super::VALUE_BYTES_MAX + (64 << 10) <= crate::limits::VALUE_BYTES_MAX);

/// Returns the key of the row that attaches a key to a lease.
#[must_use]
pub fn attachment_key(lease: i64, key: &[u8]) -> Vec<u8> {
    [&HiddenRow::EtcdAttachment.prefix()[..], &lease.to_be_bytes(), key].concat()
}

/// Returns the key of the row with the state of a key.
#[must_use]
pub fn index_key(key: &[u8]) -> Vec<u8> {
    [&HiddenRow::EtcdIndex.prefix()[..], key].concat()
}

/// Returns the keys of the rows with the states of some keys.
#[must_use]
pub fn index_range(keys: Keys<'_>) -> Range<Vec<u8>> {
    let after_all = || prefix_end(&HiddenRow::EtcdIndex.prefix()).expect("the prefix ends with a letter");
    index_key(keys.key)..keys.upper().map_or_else(after_all, |end| index_key(&end))
}

/// Returns the key of the row of a lease.
#[must_use]
pub fn lease_key(lease: i64) -> Vec<u8> {
    [&HiddenRow::EtcdLease.prefix()[..], &lease.to_be_bytes()].concat()
}

/// Returns the lease that a row's key names.
#[must_use]
pub fn lease_of(row_key: &[u8]) -> Option<i64> {
    Some(i64::from_be_bytes(row_key.strip_prefix(&HiddenRow::EtcdLease.prefix())?.try_into().ok()?))
}

/// Returns the key of the event of a revision that consists of one put.
#[must_use]
pub fn single_put_key(revision: i64) -> Vec<u8> {
    [&HiddenRow::EtcdSinglePut.prefix()[..], &revision.to_be_bytes()].concat()
}

/// Returns the key of an event of any other revision.
#[must_use]
pub fn event_key(at: Position) -> Vec<u8> {
    position_key(HiddenRow::EtcdEvent, at)
}

/// Returns the key of the row that names the next change of the key that was put at a position.
#[must_use]
pub fn successor_key(at: Position) -> Vec<u8> {
    position_key(HiddenRow::EtcdSuccessor, at)
}

fn position_key(kind: HiddenRow, at: Position) -> Vec<u8> {
    [&kind.prefix()[..], &at.revision.to_be_bytes(), &at.change.to_be_bytes()].concat()
}

/// Returns whether a row is the state of a deleted key. A restore omits these, because it has no events that trim them.
#[must_use]
pub fn is_deleted_state(row_key: &[u8], value: &[u8]) -> bool {
    HiddenRow::EtcdIndex.has_key(row_key) && !KeyState::decode(value).exists()
}

impl KeyState {
    /// Returns the value of its row.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self).expect("a few numbers fit into a head")
    }

    /// Decodes the value of its row. An invalid value, which only a forged backup can contain, is a missing key.
    #[must_use]
    pub fn decode(value: &[u8]) -> Self {
        codec::decode(value).unwrap_or_default()
    }
}

/// A lease without its deadline.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LeaseRow {
    /// The time to live with which it was granted.
    pub ttl_s: i64,
    /// Number of its keys.
    pub keys: u32,
    /// Bytes of its keys and their values.
    pub bytes: u64,
}

impl LeaseRow {
    /// Returns the value of its row.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self).expect("a few numbers fit into a head")
    }
}

/// A change of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event<'a> {
    /// The key.
    pub key: &'a [u8],
    /// Whether it is the last change of its revision.
    pub is_last: bool,
    /// The state after the change, and the value unless it is omitted.
    pub after: (KeyState, Option<&'a [u8]>),
    /// The state and the value before it.
    pub before: (KeyState, Cow<'a, [u8]>),
}

/// Flag of the last event of a revision.
const IS_LAST: u8 = 1;
/// Flag of an event whose old value is stored as a [patch] of the new one.
const IS_PATCH: u8 = 2;
/// Flag of an event without its new value.
const LACKS_VALUE: u8 = 4;

/// The start of an event's row. The new value follows, and then the old one.
#[derive(Serialize, Deserialize)]
struct EventHead<'a> {
    #[serde(serialize_with = "as_bytes")]
    key: &'a [u8],
    /// [`IS_LAST`], [`IS_PATCH`] and [`LACKS_VALUE`].
    flags: u8,
    after: KeyState,
    before: KeyState,
    value_bytes: u32,
}

impl<'a> Event<'a> {
    /// Returns the value of its row.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_omitting(usize::MAX)
    }

    /// Returns the value of its row, without a new value of at least `bytes_min` that no patch needs.
    #[must_use]
    pub fn encode_omitting(&self, bytes_min: usize) -> Vec<u8> {
        let Self { key, is_last, after: (after, value), before: (before, ref value_before) } = *self;
        let patch = value.and_then(|value| patch::short(value, value_before));
        let value = value.filter(|value| patch.is_some() || value.len() < bytes_min);
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let flags = flag(is_last, IS_LAST) | flag(patch.is_some(), IS_PATCH) | flag(value.is_none(), LACKS_VALUE);

        let value = value.unwrap_or_default();
        let value_before = patch.as_deref().unwrap_or(value_before);
        let head = EventHead { key, flags, after, before, value_bytes: value.len() as u32 };
        let mut row = Vec::with_capacity(size_of::<EventHead<'_>>() + key.len() + value.len() + value_before.len());
        codec::encode_into(&head, &mut row).expect("a key fits into a head");
        row.extend_from_slice(value);
        row.extend_from_slice(value_before);
        row
    }

    /// Decodes the value of its row.
    #[must_use]
    pub fn decode(row: &'a [u8]) -> Option<Self> {
        let (head, used) = codec::decode_borrowed_prefix(row).ok()?;
        let EventHead { key, flags, after, before, value_bytes } = head;
        let is_last = flags & IS_LAST != 0;
        let (value, rest) = row[used..].split_at_checked(value_bytes as usize)?;
        let value_before = if flags & IS_PATCH == IS_PATCH {
            let mut patched = Vec::with_capacity(value.len() + rest.len());
            patch::apply(value, rest, &mut patched).ok()?;
            Cow::Owned(patched)
        } else {
            Cow::Borrowed(rest)
        };
        let value = (flags & LACKS_VALUE == 0).then_some(value);
        Some(Self { key, is_last, after: (after, value), before: (before, value_before) })
    }

    /// Returns the position of the next change.
    #[must_use]
    pub fn next(&self) -> Position {
        let at = self.after.0.changed;
        if self.is_last { Position::after(at.revision) } else { Position { change: at.change.saturating_add(1), ..at } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reserved::{BACKED_UP, ETCD_MARKER, ETCD_ROWS};

    #[test]
    fn rows_have_their_documented_bytes() {
        let at = Position { revision: 5, change: 1 };
        assert_eq!(attachment_key(7, b"k"), b"\xff\xffshkviA\0\0\0\0\0\0\0\x07k");
        assert_eq!(lease_of(&lease_key(-7)), Some(-7));
        assert_eq!(event_key(at), b"\xff\xffshkviY\0\0\0\0\0\0\0\x05\0\0\0\x01");
        let backed_up = [attachment_key(-1, b"k"), index_key(b"\xff"), lease_key(-1), ETCD_MARKER.to_vec()];
        assert!(backed_up.iter().all(|key| BACKED_UP.contains(&&key[..])));
        let events = [single_put_key(5), event_key(at), successor_key(at)];
        assert!(events.iter().all(|key| !BACKED_UP.contains(&&key[..]) && ETCD_ROWS.contains(&&key[..])));

        let state = KeyState { changed: at, create_revision: 2, version: 3, lease: 7 };
        assert_eq!(state.encode(), [10, 1, 4, 6, 14]);
        let event = Event {
            key: b"k",
            is_last: true,
            after: (state, Some(b"new")),
            before: (KeyState::default(), b"old".into()),
        };
        assert_eq!(event.encode(), b"\x01k\x01\x0a\x01\x04\x06\x0e\0\0\0\0\0\x03newold");
        assert_eq!(Event::decode(&event.encode()), Some(event));
    }

    /// All replicas must write the same bytes, whatever their releases are.
    #[test]
    fn similar_old_value_is_stored_as_a_patch() {
        let value = [7; 160];
        let mut value_before = value;
        value_before[20] = 8;
        let state = KeyState::default();
        let event =
            Event { key: b"k", is_last: false, after: (state, Some(&value)), before: (state, value_before[..].into()) };
        let expected = [
            &b"\x01k\x02\0\0\0\0\0\0\0\0\0\0\xa0"[..],
            &value,
            &xxhash_rust::xxh3::xxh3_64(&value).to_le_bytes(),
            b"\x10\0\0\0\x10\0\0\0\x10\0\0\0",
            &value_before[16..32],
        ];
        assert_eq!(event.encode(), expected.concat());
        assert_eq!(event.encode_omitting(OMITTED_BYTES_MIN), expected.concat());
        assert_eq!(Event::decode(&event.encode()), Some(event));
    }

    #[test]
    fn large_new_value_is_omitted() {
        let state = KeyState::default();
        let event = |value| Event { key: b"k", is_last: true, after: (state, value), before: (state, b"old".into()) };
        let row = event(Some(&[7; 128])).encode_omitting(OMITTED_BYTES_MIN);
        assert_eq!(row, b"\x01k\x05\0\0\0\0\0\0\0\0\0\0\0old");
        assert_eq!((Event::decode(&row), event(None).encode()), (Some(event(None)), row.clone()));
        let small = event(Some(&[7; 127]));
        assert_eq!(small.encode_omitting(OMITTED_BYTES_MIN), small.encode());
        assert_eq!(successor_key(Position::after(4)), b"\xff\xffshkviS\0\0\0\0\0\0\0\x05\0\0\0\0");
    }
}
