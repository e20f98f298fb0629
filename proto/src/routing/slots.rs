//! The slots of Redis Cluster, and the choice of a keyspace's hash function. Pure.
//!
//! The id of a keyspace determines its function. So every holder of an id uses the right one, and the map, the log and
//! the files of a node keep their released forms.

use crate::Feature;
use crate::hashing::key_hash;
use crate::ids::{KeyspaceId, ShardId};
use crate::map::{DEFAULT_KEYSPACE, Map, Part};
use crate::message::{Failure, RefusalCode};
use crate::reserved::RedisRow;
use std::ops::Range;

/// Number of slots.
pub const SLOTS: u16 = 16_384;
/// Number of bits of a hash below its slot.
const SLOT_SHIFT: u32 = u64::BITS - SLOTS.ilog2();
/// The first keyspace of a cluster that is created for clients of Redis Cluster. From here on, odd ids have slots.
pub const FIRST_WITH_SLOTS: KeyspaceId = KeyspaceId(1_000_000_001);

/// Returns the slot of a key: the CRC-16/XMODEM of its `{tag}`, or of the whole key if it has none.
#[must_use]
pub fn slot_of(key: &[u8]) -> u16 {
    let rest = key.splitn(2, |byte| *byte == b'{').nth(1).unwrap_or_default();
    let tag = rest.iter().position(|byte| *byte == b'}').filter(|end| *end > 0).map_or(key, |end| &rest[..end]);
    // The polynomial is x^16 + x^12 + x^5 + 1, applied to a whole byte at a time.
    let step = |crc: u16, byte: &u8| {
        let high = (crc >> 8) ^ u16::from(*byte);
        let quotient = high ^ (high >> 4);
        (crc << 8) ^ (quotient << 12) ^ (quotient << 5) ^ quotient
    };
    tag.iter().fold(0, step) % SLOTS
}

/// Returns the slots of a part of a keyspace with slots; `None` for a range of keys.
#[must_use]
pub fn slots_of(part: &Part) -> Option<Range<u16>> {
    match part {
        Part::Hash { low, high } => Some(low.div_ceil(1 << SLOT_SHIFT) as u16..(high >> SLOT_SHIFT) as u16 + 1),
        Part::Range { .. } => None,
    }
}

/// The function that assigns keys to the [hash ranges](Part::Hash) of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HashFunction {
    /// The [`key_hash`] of the whole key.
    WholeKey,
    /// The slot in the top 14 bits, and zeros. The rows of a large collection have the id of their tree instead.
    Slots,
}

impl HashFunction {
    /// Returns the function of a keyspace.
    #[must_use]
    #[inline]
    pub fn of(keyspace: KeyspaceId) -> Self {
        if keyspace >= FIRST_WITH_SLOTS && keyspace.0 % 2 == 1 { Self::Slots } else { Self::WholeKey }
    }

    /// Returns the function of a new keyspace: database 0 gets slots again after it was dropped.
    #[must_use]
    pub fn for_new(name: &str, map: &Map) -> Self {
        if name == DEFAULT_KEYSPACE && map.next_keyspace >= FIRST_WITH_SLOTS { Self::Slots } else { Self::WholeKey }
    }

    /// Returns the lowest unused id with this function.
    #[must_use]
    pub fn next_id(self, map: &Map) -> KeyspaceId {
        let next = if self == Self::Slots { map.next_keyspace.max(FIRST_WITH_SLOTS) } else { map.next_keyspace };
        KeyspaceId(next.0 + u32::from(Self::of(next) != self))
    }

    /// Returns the hash of a key.
    #[must_use]
    #[inline]
    pub fn hash(self, key: &[u8]) -> u64 {
        match self {
            Self::WholeKey => key_hash(key),
            Self::Slots => tree_of(key).unwrap_or_else(|| u64::from(slot_of(key)) << SLOT_SHIFT),
        }
    }
}

fn tree_of(key: &[u8]) -> Option<u64> {
    let rest =
        key.strip_prefix(&RedisRow::Page.prefix()).or_else(|| key.strip_prefix(&RedisRow::PageOwner.prefix()))?;
    rest.first_chunk().copied().map(u64::from_be_bytes)
}

/// Checks that a client of this feature level can have selected a shard correctly.
///
/// # Errors
/// A refusal: earlier releases hash whole keys in every keyspace.
pub fn check_routing(level: u32, map: &Map, shard: ShardId) -> Result<(), Failure> {
    if Feature::Slots.is_in(level)
        || map.shard(shard).is_none_or(|it| HashFunction::of(it.keyspace) != HashFunction::Slots)
    {
        return Ok(());
    }
    let text =
        "the keyspace is partitioned by Redis slots, which this client's release does not know; upgrade the client";
    Err(Failure::refusal(RefusalCode::NotAllowed, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterId;

    #[test]
    fn slots_follow_hash_tags() {
        let slot = |key: &str| slot_of(key.as_bytes());
        assert_eq!(["123456789", "a{123456789}{b}", "foo", ""].map(slot), [0x31c3, 0x31c3, 12_182, 0]);
        assert_ne!(slot("{}{a}"), slot("a"));
        assert_eq!(slot("{{a}}"), slot("{a"));
    }

    #[test]
    fn each_slot_is_in_the_part_of_its_keys() {
        for count in [1, 3, 7, 9, 100] {
            let parts = Part::hash_split(count);
            assert!(parts.iter().filter_map(slots_of).flatten().eq(0..SLOTS));
            for key in (0..20_000_u16).map(u16::to_be_bytes) {
                let part = parts.iter().find(|part| part.has_key(FIRST_WITH_SLOTS, &key)).unwrap();
                assert!(slots_of(part).unwrap().contains(&slot_of(&key)));
            }
        }
    }

    #[test]
    fn new_ids_have_their_function() {
        for next in [2, 3, FIRST_WITH_SLOTS.0 + 1, FIRST_WITH_SLOTS.0 + 2].map(KeyspaceId) {
            let map = Map { next_keyspace: next, ..Map::empty(ClusterId(1)) };
            for function in [HashFunction::WholeKey, HashFunction::Slots] {
                let id = function.next_id(&map);
                assert!(id >= next && HashFunction::of(id) == function, "{id}");
            }
        }
    }
}
