//! The replicated state of an etcd keyspace besides its [rows](shkv_proto::etcd::rows). All times are log times. Pure.

use serde::{Deserialize, Serialize};
use shkv_proto::etcd::rows::LeaseRow;
use shkv_proto::etcd::{EtcdError, Position};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Time after a compaction for which its events are kept, so that reads which have started can finish.
const TRIM_DELAY_MS: u64 = 30_000;
/// The same time if the disk has no space for these events.
const URGENT_TRIM_DELAY_MS: u64 = 1_000;
/// Age at which revisions are compacted in a keyspace without a history setting.
pub const KEEP_MS_DEFAULT: u64 = 3_600_000;
/// Number of revisions whose time is recorded for automatic compaction.
const SAMPLES: u64 = 32;
/// Interval of log entries while there are leases. A new leader continues from the log time of the last entry, so a
/// failover extends a lease by up to this time.
const LEASE_ENTRY_EVERY_MS: u64 = 1_000;

/// A lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lease {
    /// What its row has.
    pub row: LeaseRow,
    /// When it expires.
    pub deadline_ms: u64,
}

/// The state of an etcd keyspace.
///
/// # Invariants
/// * `revision` never decreases, and is at most one above the shard's revision. So a restore, which continues
///   from the shard's revision, never repeats a revision.
/// * `trim_below <= compacted <= revision`, and the events from `trimmed` on are stored.
/// * `deadlines` has one element for each lease.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EtcdState {
    /// The revision of the last transaction that changed a key.
    pub revision: i64,
    /// The revision of the last compaction; -1 without one.
    pub compacted: i64,
    /// The first event that is stored.
    pub trimmed: Position,
    /// The events of the revision `trim_below` have lost their old values up to this one, exclusive.
    pub stripped: Position,
    /// The revision below which events may be deleted.
    trim_below: i64,
    /// The next value of `trim_below`, and when it takes effect.
    next_trim: Option<(u64, i64)>,
    /// Times with the revision at that time, oldest first.
    samples: VecDeque<(u64, i64)>,
    leases: BTreeMap<i64, Lease>,
    deadlines: BTreeSet<(u64, i64)>,
}

impl EtcdState {
    /// Creates the state of a shard that is at `shard_revision`. Unless that is 0, the keyspace or its name has had
    /// earlier revisions, which count as compacted.
    #[must_use]
    pub fn new(shard_revision: u64) -> Self {
        let revision = shard_revision.max(1) as i64;
        Self {
            revision,
            compacted: if shard_revision == 0 { -1 } else { revision },
            trimmed: Position::after(revision),
            stripped: Position::default(),
            trim_below: -1,
            next_trim: None,
            samples: VecDeque::new(),
            leases: BTreeMap::new(),
            deadlines: BTreeSet::new(),
        }
    }

    /// Returns whether the keyspace has neither events nor leases.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.trimmed > Position { revision: self.revision, change: u32::MAX } && self.leases.is_empty()
    }

    /// Checks that clients may read a revision.
    ///
    /// # Errors
    /// The revision is compacted, or above the current one.
    pub fn check_readable(&self, revision: i64) -> Result<(), EtcdError> {
        match () {
            () if revision > self.revision => Err(EtcdError::FutureRevision),
            () if revision < self.compacted => Err(EtcdError::Compacted),
            () => Ok(()),
        }
    }

    /// Makes the revisions below one unreadable.
    ///
    /// # Errors
    /// The revision is not above the last compaction, or above the current revision.
    pub fn compact(&mut self, revision: i64) -> Result<(), EtcdError> {
        if revision <= self.compacted {
            return Err(EtcdError::Compacted);
        }
        self.check_readable(revision)?;
        self.compacted = revision;
        Ok(())
    }

    /// Compacts revisions that are older than the keyspace's history, and schedules the trimming of compacted events.
    pub fn advance_history(&mut self, now_ms: u64, history_ms: u64) {
        let keep_ms = keep_ms(history_ms);
        while let Some((_, revision)) = self.samples.pop_front_if(|(at_ms, _)| at_ms.saturating_add(keep_ms) <= now_ms)
        {
            self.compacted = self.compacted.max(revision);
        }
        let is_sample_due = match self.samples.back() {
            Some((at_ms, revision)) => *revision < self.revision && at_ms.saturating_add(keep_ms / SAMPLES) <= now_ms,
            None => self.compacted.max(1) < self.revision,
        };
        if is_sample_due {
            self.samples.push_back((now_ms, self.revision));
        }
        if let Some((_, revision)) = self.next_trim.take_if(|(due_ms, _)| *due_ms <= now_ms) {
            self.trim_below = revision;
        }
        if self.next_trim.is_none() && self.trim_below < self.compacted {
            self.next_trim = Some((now_ms.saturating_add(TRIM_DELAY_MS), self.compacted));
        }
    }

    /// Schedules the trimming of all compacted events after the shortest delay.
    pub fn hurry_trim(&mut self, now_ms: u64) {
        let due_ms = now_ms.saturating_add(URGENT_TRIM_DELAY_MS);
        if self.trim_below < self.compacted && self.next_trim.is_none_or(|(at_ms, _)| at_ms > due_ms) {
            self.next_trim = Some((due_ms, self.compacted));
        }
    }

    /// Returns whether a compaction of the current revision would free events, or an earlier one has yet to.
    #[must_use]
    pub fn has_history(&self) -> bool {
        self.has_history_before(self.revision)
    }

    /// Like [`Self::has_history`], for a compaction of `revision`.
    #[must_use]
    pub fn has_history_before(&self, revision: i64) -> bool {
        self.trimmed.revision <= revision && (self.trim_below < revision || self.has_events_to_free())
    }

    fn has_events_to_free(&self) -> bool {
        self.has_events_to_trim() || self.next_to_strip().is_some()
    }

    /// Returns the next event that can be deleted. The caller then advances `trimmed`.
    #[must_use]
    pub fn next_to_trim(&self) -> Option<Position> {
        self.has_events_to_trim().then_some(self.trimmed)
    }

    /// Returns the next event of the compacted revision that may still have its old value. Watchers need these events,
    /// but nobody reads the revision before. Otherwise the last deletes before a compaction would free no space.
    #[must_use]
    pub fn next_to_strip(&self) -> Option<Position> {
        Some(self.stripped.max(self.trimmed))
            .filter(|at| self.trimmed.revision == self.trim_below && at.revision == self.trim_below)
    }

    /// Returns the revision below which events may be deleted, before and after [`Self::advance_history`].
    #[must_use]
    pub fn trim_ends(&self, now_ms: u64) -> [i64; 2] {
        let due = self.next_trim.filter(|(due_ms, _)| *due_ms <= now_ms);
        [self.trim_below, due.map_or(self.trim_below, |(_, revision)| revision)]
    }

    fn has_events_to_trim(&self) -> bool {
        self.trimmed.revision < self.trim_below
    }

    /// Returns when the leader must propose an entry even without writes. `now_ms` is the time of the last entry.
    #[must_use]
    pub fn due_ms(&self, now_ms: u64, history_ms: u64) -> Option<u64> {
        let times = [
            self.has_events_to_free().then_some(now_ms),
            self.next_trim.map(|(due_ms, _)| due_ms),
            self.samples.front().map(|(at_ms, _)| at_ms.saturating_add(keep_ms(history_ms))),
            self.deadlines.first().map(|(due_ms, _)| now_ms.saturating_add(LEASE_ENTRY_EVERY_MS).min(*due_ms)),
        ];
        times.into_iter().flatten().min()
    }

    /// Returns the leases by id.
    #[must_use]
    pub fn leases(&self) -> &BTreeMap<i64, Lease> {
        &self.leases
    }

    /// Returns the size of a lease for updating it.
    pub fn lease_row_mut(&mut self, id: i64) -> Option<&mut LeaseRow> {
        self.leases.get_mut(&id).map(|lease| &mut lease.row)
    }

    /// Adds or replaces a lease, whose time to live starts at `now_ms`.
    pub fn start_lease(&mut self, id: i64, row: LeaseRow, now_ms: u64) {
        self.remove_lease(id);
        // Log time is truncated to milliseconds, so without the last one a lease could end early.
        let deadline_ms = now_ms.saturating_add(row.ttl_s.unsigned_abs().saturating_mul(1_000)).saturating_add(1);
        self.leases.insert(id, Lease { row, deadline_ms });
        self.deadlines.insert((deadline_ms, id));
    }

    /// Removes a lease, if it exists.
    pub fn remove_lease(&mut self, id: i64) {
        if let Some(lease) = self.leases.remove(&id) {
            self.deadlines.remove(&(lease.deadline_ms, id));
        }
    }

    /// Returns the leases that have expired, oldest first.
    pub fn expired_leases(&self, now_ms: u64) -> impl Iterator<Item = i64> {
        self.deadlines.iter().take_while(move |(deadline_ms, _)| *deadline_ms <= now_ms).map(|(_, id)| *id)
    }
}

/// Returns the age at which revisions are compacted, given the keyspace's history setting.
fn keep_ms(history_ms: u64) -> u64 {
    if history_ms == 0 { KEEP_MS_DEFAULT } else { history_ms }
}
