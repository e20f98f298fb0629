//! The storage that raft-rs reads from: the terms of all entries, unapplied entries in memory, and older entries on disk.

use crate::log::terms::EntryTerms;
use crate::log::{Entries, EntryId, HardState, Log, LogEntry, LogError};
use crate::replica::{LoadedEntries, convert};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use raft::eraftpb::{ConfState, Entry, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use shkv_proto::message::SnapshotHead;
use shkv_proto::{ReplicaId, ShardId};
use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// A replica's log as raft-rs sees it. Entries are readable as soon as they were handed to the log writer.
///
/// # Invariants
/// * `recent` is a contiguous suffix of the entries whose terms are in `terms`.
pub struct ReplicaLog {
    shard: ShardId,
    pub(super) log: Arc<Log>,
    /// The hard state at the time when the replica was opened.
    hard_state: HardState,
    conf: ConfState,
    terms: EntryTerms,
    /// Entries that are not applied yet. Older entries for lagging followers are read from the log, whose newest part is in the page cache.
    /// Keeping more entries here would evict new entries from the processor's caches.
    recent: VecDeque<LogEntry>,
    /// The state that redb has, which is offered as a snapshot.
    pub(super) flushed: SnapshotHead,
    /// Whether a follower needs a newer snapshot than redb has.
    pub(super) flush_wanted: Cell<bool>,
    /// Whether raft-rs receives no entries when it reads some, so that it sends an append without entries.
    pub(super) withholds_entries: bool,
    /// Entries that a read has not found in memory, and those that were [loaded](super::loading) last.
    pub(super) wanted: Cell<Option<Range<u64>>>,
    pub(super) loaded: LoadedEntries,
}

impl ReplicaLog {
    pub(super) fn new(
        shard: ShardId,
        log: Arc<Log>,
        hard_state: HardState,
        terms: EntryTerms,
        flushed: SnapshotHead,
    ) -> Self {
        let conf = convert::conf_state(&flushed);
        let (recent, flush_wanted) = (VecDeque::new(), Cell::new(false));
        Self {
            shard,
            log,
            hard_state,
            conf,
            terms,
            recent,
            flushed,
            flush_wanted,
            withholds_entries: false,
            wanted: Cell::default(),
            loaded: LoadedEntries::default(),
        }
    }

    pub(super) fn first(&self) -> u64 {
        self.terms.base() + 1
    }

    pub(super) fn recent_first(&self) -> u64 {
        self.terms.last() + 1 - self.recent.len() as u64
    }

    /// Returns the last entry.
    pub(super) fn last(&self) -> EntryId {
        EntryId { index: self.terms.last(), term: self.terms.last_term() }
    }

    /// Returns the data of the last entry if it is in memory, otherwise an empty slice.
    pub(super) fn last_data(&self) -> &[u8] {
        self.recent.back().map_or(&[], |last| &last.data)
    }

    /// Appends an entry; overwrites entries from its index on.
    pub(super) fn append(&mut self, entry: LogEntry) {
        while self.terms.last() >= entry.index {
            self.terms.pop();
            self.recent.pop_back();
        }
        self.terms.push(entry.term);
        self.recent.push_back(entry);
        #[cfg(debug_assertions)]
        self.check_invariants();
    }

    #[cfg(debug_assertions)]
    fn check_invariants(&self) {
        let last = self.recent.back();
        debug_assert!(
            last.is_none_or(|last| last.index == self.terms.last()),
            "the last entry in memory is the last of the log"
        );
        debug_assert!(last.is_none_or(|last| last.term == self.terms.last_term()), "entries and terms agree");
        let is_retained = self.recent_first() > self.terms.base() || planted(Bug::LogCutTooFar);
        debug_assert!(is_retained, "no entry in memory was removed from the log");
        let first = self.recent.front();
        debug_assert!(first.is_none_or(|first| first.index == self.recent_first()), "entries in memory have no gaps");
    }

    /// Iterates over the entries `low..high` that are in memory.
    pub(super) fn recent(&self, low: u64, high: u64) -> impl Iterator<Item = &LogEntry> {
        let first = self.recent_first();
        let offset = |index: u64| ((index.max(first) - first) as usize).min(self.recent.len());
        self.recent.range(offset(low)..offset(high).max(offset(low)))
    }

    /// Returns entries `low..high`, which must exist: at least one, then up to `bytes_max` of data.
    pub(super) fn range(&self, low: u64, high: u64, bytes_max: u64) -> Result<Entries, LogError> {
        let recent_first = self.recent_first();
        if low < recent_first {
            return Ok(self.log.read(self.shard, low, high.min(recent_first), bytes_max)?.into());
        }
        let mut entries = Entries::new();
        let mut bytes = 0;
        for entry in self.recent.range((low - recent_first) as usize..(high - recent_first) as usize) {
            bytes += entry.data.len() as u64;
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    /// Like [`ReplicaLog::range`], but returns no entries if the first one must be loaded.
    fn range_in_memory(&self, low: u64, high: u64, bytes_max: u64) -> Result<Entries, LogError> {
        if low >= self.recent_first() {
            return self.range(low, high, bytes_max);
        }
        // Some file systems cannot report what they have cached.
        if self.loaded.0.contains(&low) {
            return self.range(low, high.min(self.loaded.0.end), bytes_max);
        }
        let indexes = low..high.min(self.recent_first());
        let entries = self.log.read_in_memory(self.shard, indexes.clone(), bytes_max)?;
        if entries.is_empty() {
            self.wanted.set(Some(indexes));
        }
        Ok(entries.into())
    }

    /// Returns the last entries of [`ReplicaLog::take`] to memory, unless later ones are not there either.
    pub(super) fn put_back(&mut self, entries: &[LogEntry]) {
        if entries.last().is_some_and(|last| last.index + 1 == self.recent_first()) {
            entries.iter().rev().for_each(|entry| self.recent.push_front(entry.clone()));
        }
    }

    /// Returns entries `low..high` to be applied, which must be durable: at least one, then up to `bytes_max` of data. Removes them
    /// from memory. Returns none if the first one must be loaded.
    pub(super) fn take(&mut self, low: u64, high: u64, bytes_max: u64) -> Result<Entries, LogError> {
        if low < self.recent_first() {
            return self.range_in_memory(low, high, bytes_max);
        }
        let mut entries = Entries::with_capacity(self.recent.len().min((high - low) as usize));
        debug_assert_eq!(low, self.recent_first(), "entries are applied in order");
        let mut bytes = 0;
        while let Some(next) = self.recent.front().filter(|next| next.index < high) {
            bytes += next.data.len() as u64;
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            entries.extend(self.recent.pop_front());
        }
        Ok(entries)
    }

    /// Records that entries up to `index` were removed from the log.
    pub(super) fn drop_to(&mut self, index: u64) {
        self.terms.drop_to(index);
        #[cfg(debug_assertions)]
        self.check_invariants();
    }

    /// Removes all entries; the log continues after a snapshot.
    pub(super) fn reset(&mut self, snapshot: SnapshotHead) {
        self.terms = EntryTerms::after(EntryId { index: snapshot.index, term: snapshot.term });
        self.recent.clear();
        self.flushed = snapshot;
    }
}

impl Storage for ReplicaLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let mut hard_state = raft::eraftpb::HardState::default();
        hard_state.term = self.hard_state.term;
        hard_state.vote = self.hard_state.vote;
        hard_state.commit = self.hard_state.commit;
        Ok(RaftState::new(hard_state, self.conf.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.first() {
            return Err(StorageError::Compacted.into());
        }
        if high > self.terms.last() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        if self.withholds_entries {
            return Ok(vec![]);
        }
        let read = if context.can_async() { Self::range_in_memory } else { Self::range };
        let entries = read(self, low, high, max_size.into().unwrap_or(u64::MAX)).map_err(|error| match error {
            LogError::Compacted => StorageError::Compacted, // the flusher compacted the log and will notify the owner
            error => StorageError::Other(Box::new(error)),
        })?;
        if entries.is_empty() && low < high {
            return Err(StorageError::LogTemporarilyUnavailable.into());
        }
        Ok(entries.into_iter().map(convert::entry).collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.terms.base() {
            return Err(StorageError::Compacted.into());
        }
        self.terms.term_at(index).ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.terms.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        // A replica rejects a snapshot whose configuration does not contain it.
        let is_receiver_member = convert::is_member(&self.flushed, ReplicaId(to));
        if self.flushed.index < request_index || self.flushed.index == 0 || !is_receiver_member {
            self.flush_wanted.set(true);
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(convert::snapshot(&self.flushed))
    }
}
