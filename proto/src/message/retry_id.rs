//! The ids by which a shard recognises a write that is sent again.

use crate::idempotency::RequestKey;
use serde::{Deserialize, Serialize};

/// Id of a write. A shard stores the write's outcome under this id, and answers a retry with the stored outcome instead of applying the
/// write again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WriteId {
    /// Id of the client, a random number other than 0.
    pub client: u64,
    /// Sequence number of the write within the client, from 1.
    pub sequence: u64,
    /// The client has received the outcome of every write up to this sequence number, and will not retry any of them.
    pub answered: u64,
    /// Milliseconds since the write was first sent; 0 if no earlier attempt can have been applied.
    pub age_ms: u32,
}

/// What a shard recognises a repeated write by. Both variants are encoded as a [`WriteId`]: a key has the client 0,
/// which no client has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "WriteId", into = "WriteId")]
pub enum RetryId {
    /// An id that the library has chosen. The shard keeps the outcome in memory.
    Write(WriteId),
    /// An idempotency key that a user has chosen. The shard keeps the outcome in a hidden row.
    Key(RequestKey),
}

impl RetryId {
    /// Returns the idempotency key, if this is one.
    #[must_use]
    pub fn key(self) -> Option<RequestKey> {
        match self {
            Self::Write(_) => None,
            Self::Key(key) => Some(key),
        }
    }

    /// Returns whether an earlier attempt may have been applied. With a key, any attempt may be a repetition.
    #[must_use]
    pub fn may_be_repeated(self) -> bool {
        match self {
            Self::Write(id) => id.age_ms > 0,
            Self::Key(_) => true,
        }
    }

    /// Returns the id for an attempt that is sent `ms` later.
    #[must_use]
    pub fn older_by(self, ms: u32) -> Self {
        match self {
            Self::Write(id) => Self::Write(WriteId { age_ms: id.age_ms.saturating_add(ms), ..id }),
            Self::Key(_) => self,
        }
    }

    /// Returns the part of the id that is the same in all attempts.
    #[must_use]
    pub fn outcome_id(self) -> OutcomeId {
        let WriteId { client, sequence, .. } = self.into();
        (client, sequence).into()
    }
}

impl From<WriteId> for RetryId {
    fn from(id: WriteId) -> Self {
        match id.client {
            0 => Self::Key(RequestKey { hash: id.sequence, fingerprint: id.answered }),
            _ => Self::Write(id),
        }
    }
}

impl From<RetryId> for WriteId {
    fn from(id: RetryId) -> Self {
        match id {
            RetryId::Write(id) => id,
            // Releases look for an earlier outcome in other shards only if the id has an age.
            RetryId::Key(key) => Self { client: 0, sequence: key.hash, answered: key.fingerprint, age_ms: 1 },
        }
    }
}

/// Names the stored outcome of a write with a [`RetryId`]. It is encoded as the client and the sequence number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "(u64, u64)", into = "(u64, u64)")]
pub enum OutcomeId {
    /// The outcome of a write with a [`WriteId`].
    Write {
        /// Id of the client.
        client: u64,
        /// Sequence number of the write.
        sequence: u64,
    },
    /// The outcome of a write with an idempotency key.
    Key {
        /// Hash of the key.
        hash: u64,
    },
}

impl From<(u64, u64)> for OutcomeId {
    fn from((client, sequence): (u64, u64)) -> Self {
        if client == 0 { Self::Key { hash: sequence } } else { Self::Write { client, sequence } }
    }
}

impl From<OutcomeId> for (u64, u64) {
    fn from(id: OutcomeId) -> Self {
        match id {
            OutcomeId::Write { client, sequence } => (client, sequence),
            OutcomeId::Key { hash } => (0, hash),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn key_has_its_released_encoding() {
        let key = RetryId::Key(RequestKey { hash: 7, fingerprint: 9 });
        assert_eq!(codec::encode(&key).unwrap(), [0, 7, 9, 1]);
        assert_eq!(codec::decode::<RetryId>(&[0, 7, 9, 200]).unwrap(), key);
        assert_eq!(codec::encode(&key.outcome_id()).unwrap(), [0, 7]);
        assert_eq!(codec::decode::<OutcomeId>(&[0, 7]).unwrap(), OutcomeId::Key { hash: 7 });
    }
}
