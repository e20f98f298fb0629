//! What a leader records while the time of its shard stands still before a reset. Pure.
//!
//! The operator's command scans the shard for hashes with expired fields. A delayed write or a `RENAME` can store such
//! a hash behind that scan, so the leader collects these late keys.

use crate::log::EntryId;
use crate::rows::locks::Locks;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shkv_proto::codec;
use shkv_proto::field_expiry::first_field_expiry;
use shkv_proto::ids::HoldId;
use shkv_proto::message::Prepare;
use shkv_proto::reserved::{PAGE_ROWS, is_hidden};
use std::collections::BTreeSet;

/// Memory for late keys. Above it the hold ends, and the command scans the shard again.
const KEY_BYTES_MAX: usize = 4 << 20;
/// Memory that a key takes in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;
/// Maximum number of keys in a response.
const LISTED_KEYS_MAX: usize = 64;

/// Head of a `ResetClock` in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClockChange {
    /// The leader has stopped the shard's time. The replicated state does not change.
    Hold,
    /// Lowers the shard clock to this time.
    Reset(u64),
}

/// A period in which the time of a shard stands still.
///
/// # Invariants
/// * `keys` has each row that was last written during the hold, and has a field that expires by `at_ms`.
#[derive(Debug)]
pub struct ClockHold {
    /// Its id.
    pub id: HoldId,
    /// Number of writes of hashes with expired fields.
    pub late_writes: u64,
    term: u64,
    at_ms: u64,
    keys: BTreeSet<Bytes>,
    key_bytes: usize,
}

impl ClockHold {
    /// Starts a hold after the entry `applied`, which is of the leader's term.
    #[must_use]
    pub fn new(applied: EntryId, at_ms: u64) -> Self {
        let id = HoldId(applied.index + 1);
        Self { id, late_writes: 0, term: applied.term, at_ms, keys: BTreeSet::new(), key_bytes: 0 }
    }

    /// Returns whether the term and the shard's time are unchanged since its start.
    #[must_use]
    pub fn lasts(&self, applied: EntryId, now_ms: u64) -> bool {
        #[cfg(debug_assertions)]
        let now_ms = if planted(Bug::TimeNotHeld) { self.at_ms } else { now_ms };
        self.term == applied.term && self.at_ms == now_ms
    }

    /// Records a write or a deletion at a time of the shard clock. Returns whether the hold continues.
    pub fn record(&mut self, key: &[u8], value: Option<&[u8]>, clock_ms: u64) -> bool {
        if self.keys.remove(key) {
            self.key_bytes -= KEY_OVERHEAD_BYTES + key.len();
        }
        if value.is_some_and(|value| self.has_expired_field(key, value)) {
            self.late_writes += 1;
            self.keys.insert(Bytes::copy_from_slice(key));
            self.key_bytes += KEY_OVERHEAD_BYTES + key.len();
        }
        #[cfg(debug_assertions)]
        let clock_ms = if planted(Bug::TimeNotHeld) { self.at_ms } else { clock_ms };
        clock_ms <= self.at_ms && self.key_bytes <= KEY_BYTES_MAX
    }

    /// Returns some of the late keys, also from prepared transactions.
    #[must_use]
    pub fn late_keys(&self, locks: &Locks) -> Vec<Bytes> {
        let mut keys = Vec::from_iter(self.keys.iter().take(LISTED_KEYS_MAX).cloned());
        for (_, part) in locks.prepared() {
            let Ok(Prepare { ops, .. }) = codec::decode_borrowed::<Prepare<'_>>(&part.head) else { continue };
            let mut values = &part.tail[..];
            for op in &ops {
                let value = op.value_bytes().and_then(|bytes| values.split_off(..bytes));
                if keys.len() < LISTED_KEYS_MAX && value.is_some_and(|value| self.has_expired_field(op.key(), value)) {
                    keys.push(Bytes::copy_from_slice(op.key()));
                }
            }
        }
        keys
    }

    fn has_expired_field(&self, key: &[u8], value: &[u8]) -> bool {
        #[cfg(debug_assertions)]
        if planted(Bug::LateKeysIgnored) {
            return false;
        }
        first_field_expiry(value).is_some_and(|at| at <= self.at_ms) && !is_hidden(key) && !PAGE_ROWS.contains(&key)
    }
}
