//! Compact form of AppendEntries and its responses, for followers whose log is up to date: the tail of a
//! [`crate::Kind::AppendEntries`] frame. It replaces a full Raft message, which costs several times as much.
//!
//! ```text
//! offset size
//!  0      4   shard
//!  4      4   length of the data, or 0xffffffff for no data
//!  8      8   to          replica
//! 16      8   from        replica
//! 24      8   term
//! 32      8   index
//! 40      8   commit
//! 48      8   stamp
//! 56      …   data
//! ```
//! All numbers are little-endian.

use crate::ids::{ReplicaId, ShardId};
use bytes::BytesMut;

/// Maximum number of messages in one frame; further ones are ignored.
pub const APPENDS_MAX: usize = 16_384;
/// Length of a message without its data.
const FIXED_BYTES: usize = 56;
/// Length field of a message without data.
const NONE: u32 = u32::MAX;

/// Log entry whose predecessor has the same term. A message without data is a follower's acknowledgement that it has synced the entry, or a
/// leader's announcement of its commit index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Append {
    /// The shard.
    pub shard: ShardId,
    /// Receiving replica.
    pub to: ReplicaId,
    /// Sending replica.
    pub from: ReplicaId,
    /// Term of the leader and of the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
    /// Commit index of the sender.
    pub commit: u64,
    /// As in [`crate::message::RaftMessage::stamp`].
    pub stamp: u64,
}

impl Append {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, data: Option<&[u8]>, out: &mut BytesMut) {
        let length = data.map_or(NONE, |data| data.len() as u32);
        let mut fixed = [0; FIXED_BYTES];
        fixed[..4].copy_from_slice(&self.shard.0.to_le_bytes());
        fixed[4..8].copy_from_slice(&length.to_le_bytes());
        let numbers = [self.to.0, self.from.0, self.term, self.index, self.commit, self.stamp];
        for (place, number) in fixed[8..].as_chunks_mut().0.iter_mut().zip(numbers) {
            *place = number.to_le_bytes();
        }
        out.reserve(FIXED_BYTES + data.map_or(0, <[u8]>::len));
        out.extend_from_slice(&fixed);
        out.extend_from_slice(data.unwrap_or_default());
    }

    /// Decodes the first message of `bytes`, with its data if it has any, and advances `bytes`. If `bytes` does not start with a complete
    /// message, returns `None` and leaves `bytes` unchanged.
    pub fn decode<'a>(bytes: &mut &'a [u8]) -> Option<(Self, Option<&'a [u8]>)> {
        let (fixed, rest) = bytes.split_first_chunk::<FIXED_BYTES>()?;
        let small = |at: usize| u32::from_le_bytes([fixed[at], fixed[at + 1], fixed[at + 2], fixed[at + 3]]);
        let number = |at: usize| u64::from(small(at)) | u64::from(small(at + 4)) << 32;
        let append = Self {
            shard: ShardId(small(0)),
            to: ReplicaId(number(8)),
            from: ReplicaId(number(16)),
            term: number(24),
            index: number(32),
            commit: number(40),
            stamp: number(48),
        };
        let length = small(4);
        if length == NONE {
            *bytes = rest;
            return Some((append, None));
        }
        let (data, rest) = rest.split_at_checked(length as usize)?;
        *bytes = rest;
        Some((append, Some(data)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn appends() -> impl Strategy<Value = Vec<(Append, Option<Vec<u8>>)>> {
        let one = (any::<u32>(), any::<[u64; 6]>(), prop::option::of(prop::collection::vec(any::<u8>(), 0..40)));
        let append = one.prop_map(|(shard, [to, from, term, index, commit, stamp], data)| {
            let (shard, to, from) = (ShardId(shard), ReplicaId(to), ReplicaId(from));
            (Append { shard, to, from, term, index, commit, stamp }, data)
        });
        prop::collection::vec(append, 0..6)
    }

    #[test]
    fn acknowledgement_is_encoded_without_data() {
        let (to, from) = (ReplicaId(1), ReplicaId(2));
        let answer = Append { shard: ShardId(3), to, from, term: 4, index: 11, commit: 10, stamp: 0 };
        let mut bytes = BytesMut::new();
        answer.encode(None, &mut bytes);
        assert_eq!((bytes.len(), &bytes[..8]), (FIXED_BYTES, &[3, 0, 0, 0, 255, 255, 255, 255][..]));
    }

    proptest! {
        #[test]
        fn messages_round_trip_and_may_be_truncated(appends in appends(), cut in any::<prop::sample::Index>()) {
            let mut bytes = BytesMut::new();
            appends.iter().for_each(|(append, data)| append.encode(data.as_deref(), &mut bytes));
            let mut rest = &bytes[..];
            for (append, data) in &appends {
                prop_assert_eq!(Append::decode(&mut rest), Some((*append, data.as_deref())));
            }
            prop_assert_eq!((rest.len(), Append::decode(&mut rest)), (0, None));
            // A truncated buffer yields its complete messages.
            let mut short = &bytes[..cut.index(bytes.len() + 1)];
            let whole = std::iter::from_fn(|| Append::decode(&mut short)).count();
            prop_assert!(whole <= appends.len() && (short.is_empty() || whole < appends.len()));
        }
    }
}
