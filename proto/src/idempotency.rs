//! Idempotency keys, by which a request that a client repeats takes effect once, and the hidden rows that record them. Since feature
//! level 4. Pure.
//!
//! The records are rows, so that they are replicated, flushed, expired and resharded like all rows, and take no memory of their own. Nodes
//! omit them from scans, counts, watches, backups and sizes. An [etcd keyspace](crate::etcd::rows) has other hidden rows.

use crate::message::{Failure, RefusalCode, WriteId};

/// Feature level from which writes may have an idempotency key.
pub const LEVEL: u32 = 4;
/// Time for which the records of a key are stored, in milliseconds.
pub const RETENTION_MS: u64 = 30 * 60 * 1_000;
/// Prefix of all hidden rows.
pub const HIDDEN_START: &[u8] = b"\xff\xffshkvi";
/// The key after all hidden rows.
pub const HIDDEN_END: &[u8] = b"\xff\xffshkvj";
/// Length of the key of a hidden row.
const ROW_KEY_BYTES: usize = HIDDEN_START.len() + 1 + size_of::<u64>();
/// Text of the refusal of a key that another request has used.
const REUSED_TEXT: &str = "this idempotency key was used for another request; each request needs a key of its own";

/// The idempotency key of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestKey {
    /// Hash of the key and of the access token that it belongs to.
    pub hash: u64,
    /// Hash of the request. A repetition has the same one.
    pub fingerprint: u64,
}

/// The kinds of hidden rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum HiddenRow {
    /// The fingerprints of the requests that have used a key. A balancer writes it, to the shard of the row's own key.
    Claim = b'c',
    /// The outcome of a write. The state machine writes it together with the write, in the same shard, whichever keys that shard has.
    Outcome = b'o',
    /// The response to a request that is not a single write. A balancer writes it, to the shard of the row's own key.
    Response = b'r',
}

impl HiddenRow {
    /// Returns the key of this row for the hash of an idempotency key.
    #[must_use]
    pub fn key(self, hash: u64) -> [u8; ROW_KEY_BYTES] {
        let mut key = [0; ROW_KEY_BYTES];
        let (prefix, rest) = key.split_at_mut(HIDDEN_START.len());
        prefix.copy_from_slice(HIDDEN_START);
        rest[0] = self as u8;
        rest[1..].copy_from_slice(&hash.to_be_bytes());
        key
    }

    /// Returns whether `key` is that of a row of this kind.
    #[must_use]
    pub fn has_key(self, key: &[u8]) -> bool {
        is_hidden(key) && key.get(HIDDEN_START.len()) == Some(&(self as u8))
    }
}

/// Returns whether `key` is that of a hidden row.
#[must_use]
pub fn is_hidden(key: &[u8]) -> bool {
    key.starts_with(HIDDEN_START)
}

impl RequestKey {
    /// Returns the write id that carries this key. It has an age, because any attempt may be a repetition.
    #[must_use]
    pub fn write_id(self) -> WriteId {
        WriteId { client: 0, sequence: self.hash, answered: self.fingerprint, age_ms: 1 }
    }

    /// Returns the key that a write id carries; `None` for the id of a client.
    #[must_use]
    pub fn of(id: &WriteId) -> Option<Self> {
        (id.client == 0).then_some(Self { hash: id.sequence, fingerprint: id.answered })
    }
}

/// Returns the refusal of a key that another request has used.
#[must_use]
pub fn reused() -> Failure {
    Failure::refusal(RefusalCode::Conflict, REUSED_TEXT)
}

/// Returns whether a failure is the one of [`reused`].
#[must_use]
pub fn is_reused(failure: &Failure) -> bool {
    matches!(failure, Failure::Refusal { code: RefusalCode::Conflict, text } if text == REUSED_TEXT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_rows_have_their_documented_keys() {
        assert_eq!(HiddenRow::Outcome.key(0x0102), *b"\xff\xffshkvio\0\0\0\0\0\0\x01\x02");
        assert_eq!(crate::keys::prefix_end(HIDDEN_START).as_deref(), Some(HIDDEN_END));
        assert!(HiddenRow::Claim.has_key(&HiddenRow::Claim.key(7)));
        assert!(!HiddenRow::Outcome.has_key(&HiddenRow::Response.key(7)) && !is_hidden(HIDDEN_END));
    }
}
