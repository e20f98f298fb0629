//! What a shard retains of the clients whose [write outcomes](super::write_outcomes) it has evicted. Since level 5. Pure.
//!
//! A write states its age, but not for how long it has then waited in the network or in a frozen process. So the age cannot prove
//! that a write without an outcome is new; its sequence can. All times are log time in milliseconds.

use serde::{Deserialize, Serialize};
use shkv_proto::limits::DEADLINE_MS_MAX;
use shkv_proto::message::WriteId;
use std::collections::BTreeMap;

/// Time for which an entry is retained: no caller waits longer for a write.
const RETENTION_MS: u64 = DEADLINE_MS_MAX as u64;
/// Number of buckets. In a bucket that several clients share, a retry may be refused although it is new.
const BUCKETS: u64 = 1 << 15;
/// Maximum number of clients with retries. The retries of further ones are refused.
const RETRIED_MAX: usize = 1 << 14;
/// Maximum number of entries in a record.
const RECORD_ENTRIES_MAX: usize = 1 << 10;

/// A bound on evicted writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EvictedWrites {
    /// No evicted write has a higher sequence.
    sequence: u64,
    /// None was applied later.
    time: u64,
}

impl EvictedWrites {
    fn is_retained(self, time: u64) -> bool {
        time.saturating_sub(self.time) <= RETENTION_MS
    }

    fn raise(&mut self, other: Self) {
        self.sequence = self.sequence.max(other.sequence);
        self.time = self.time.max(other.time);
    }
}

/// Stored form of a part of [`EvictedClients`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EvictedRecord {
    /// Whether the keys of the entries are clients with retries, instead of buckets.
    is_retried: bool,
    entries: Vec<(u64, EvictedWrites)>,
}

/// The evicted clients of a shard.
///
/// # Invariants
/// * The keys of `buckets` are below [`BUCKETS`].
/// * `retried` has at most [`RETRIED_MAX`] entries, plus the entries that a reshard has imported.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EvictedClients {
    /// By the remainder of the client id. Stops a retry that is late.
    buckets: BTreeMap<u64, EvictedWrites>,
    /// The clients of which a retry was applied. Stops the first attempt, if that is late. It must be exact, because each write of
    /// each client has a first attempt.
    retried: BTreeMap<u64, EvictedWrites>,
}

impl EvictedClients {
    /// Records the eviction of a client, whose writes had sequences up to `sequence` and were applied until `time`.
    pub fn add(&mut self, client: u64, sequence: u64, time: u64) {
        let evicted = EvictedWrites { sequence, time };
        self.buckets.entry(client % BUCKETS).or_default().raise(evicted);
        if let Some(retried) = self.retried.get_mut(&client) {
            retried.sequence = retried.sequence.max(sequence);
        }
    }

    /// Returns whether another attempt of a write without an outcome may have been applied.
    pub fn may_have(&self, id: &WriteId, time: u64) -> bool {
        let evicted =
            if id.age_ms > 0 { self.buckets.get(&(id.client % BUCKETS)) } else { self.retried.get(&id.client) };
        evicted.is_some_and(|evicted| id.sequence <= evicted.sequence && evicted.is_retained(time))
    }

    /// Records that a retry is about to be applied. Returns `false` if the table is full; it must not be applied then.
    pub fn add_retry(&mut self, client: u64, time: u64) -> bool {
        let has_room = self.retried.len() < RETRIED_MAX || self.retried.contains_key(&client);
        if has_room {
            self.retried.entry(client).or_default().time = time;
        }
        has_room
    }

    /// Removes the entries that are too old.
    pub fn prune(&mut self, time: u64) {
        self.buckets.retain(|_, evicted| evicted.is_retained(time));
        self.retried.retain(|_, evicted| evicted.is_retained(time));
    }

    /// Dates all entries to `time`. Entries from other shards have the log times of these shards.
    pub fn set_time(&mut self, time: u64) {
        self.buckets.values_mut().chain(self.retried.values_mut()).for_each(|evicted| evicted.time = time);
    }

    /// Returns the records for [`EvictedClients::read`]; none if there are no entries.
    pub fn records(&self) -> impl Iterator<Item = EvictedRecord> {
        [(false, &self.buckets), (true, &self.retried)].into_iter().flat_map(|(is_retried, entries)| {
            let mut entries = entries.iter().map(|(key, evicted)| (*key, *evicted));
            std::iter::from_fn(move || {
                let entries: Vec<_> = entries.by_ref().take(RECORD_ENTRIES_MAX).collect();
                (!entries.is_empty()).then_some(EvictedRecord { is_retried, entries })
            })
        })
    }

    /// Adds the entries of a record, which may be from another shard.
    pub fn read(&mut self, record: EvictedRecord) {
        for (key, evicted) in record.entries {
            let entry = if record.is_retried { self.retried.entry(key) } else { self.buckets.entry(key % BUCKETS) };
            entry.or_default().raise(evicted);
        }
    }
}
