//! When rows were last removed from a shard, by a hash of their keys. Pure.
//!
//! A missing row has no version. So this is how a condition finds out that a row may have existed since a revision,
//! with the same result on every replica. Keys that share a slot only cause retries.

use serde::{Deserialize, Serialize};
use shkv_proto::hashing::key_hash;

/// Number of slots. It is part of the rules of level 8.
const SLOTS: usize = 256;

/// The revision of the last removal in each slot. Empty until the first one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Removals(Vec<u64>);

impl Removals {
    /// Returns the record of a shard that may have removed any row up to `revision`.
    #[must_use]
    pub fn unknown_until(revision: u64) -> Self {
        Self(if revision == 0 { vec![] } else { vec![revision; SLOTS] })
    }

    /// Records the removal of a row.
    pub fn record(&mut self, key: &[u8], revision: u64) {
        self.0.resize(SLOTS, 0);
        self.0[slot_of(key)] = revision;
    }

    /// Returns a revision after which no row with this key was removed.
    #[must_use]
    pub fn last(&self, key: &[u8]) -> u64 {
        self.0.get(slot_of(key)).copied().unwrap_or(0)
    }
}

fn slot_of(key: &[u8]) -> usize {
    (key_hash(key) % SLOTS as u64) as usize
}
