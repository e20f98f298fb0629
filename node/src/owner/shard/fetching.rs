//! Holds back an entry until the rows that it reads are in memory, and loads log entries that are not.

use crate::log::LogEntry;
use crate::machine::read_set::ReadSet;
use crate::owner::disk_reads::{DiskJob, DiskRead};
use crate::replica::{LoadedEntries, Replica};
use crate::replica_view::ReplicaView;
use crate::rows::fetched::FetchedRows;
use crate::rows::store::StoreError;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_proto::ShardId;

/// Number of committed entries from which a replica that waits for the disk counts as falling behind.
const BACKLOG_ENTRIES_MIN: u64 = 64;

/// The reads that a shard's entries wait for.
///
/// # Invariants
/// * No entry is applied during `rows_read`, which has taken `rows`.
#[derive(Default)]
pub struct Fetching {
    pub(super) rows: FetchedRows,
    /// The last entry for which rows were fetched.
    last_index: u64,
    /// The size of `rows` before the last fetch for the next entry.
    bytes_before: Option<usize>,
    rows_read: Option<DiskRead<Result<FetchedRows, StoreError>>>,
    log_read: Option<DiskRead<LoadedEntries>>,
}

/// Whether an entry can be applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Readiness {
    InMemory,
    /// It may read more than was predicted, or than fits into memory.
    MayWait,
    Fetching,
}

impl Fetching {
    /// Discards the rows, because the flushed rows of the shard have changed.
    pub fn discard_rows(&mut self) {
        self.rows_read = None;
        self.bytes_before = None;
        self.clear();
    }

    /// Frees the rows after an entry, unless later ones need them.
    pub(super) fn record_applied(&mut self, index: u64) {
        self.bytes_before = None;
        if index >= self.last_index || self.rows.is_bloated() {
            self.clear();
        }
    }

    fn clear(&mut self) {
        #[cfg(debug_assertions)]
        if planted(Bug::FetchedRowsKept) {
            return;
        }
        self.rows = FetchedRows::default();
    }

    pub(super) fn waits_for_rows(&self) -> bool {
        self.rows_read.is_some()
    }

    /// Takes the results of the reads that have ended.
    pub(super) fn take_reads(&mut self, replica: &mut Replica) -> Result<(), StoreError> {
        if let Some(rows) = DiskRead::take(&mut self.rows_read) {
            self.rows = rows?;
        }
        if let Some(loaded) = DiskRead::take(&mut self.log_read) {
            replica.entries_loaded(loaded);
        }
        Ok(())
    }

    /// Starts to load the log entries that the replica has not found in memory.
    pub(super) fn load_entries(&mut self, shard: ShardId, replica: &mut Replica, jobs: &mut Vec<DiskJob>) {
        if self.log_read.is_none()
            && let Some(load) = replica.take_wanted_load()
        {
            self.log_read = Some(DiskRead::start(jobs, shard, |_| load()));
        }
    }

    /// Returns whether entries are committed faster than the disk can provide their rows.
    pub(super) fn is_outrun(&self, replica: &Replica, applied: u64) -> bool {
        let waits = self.waits_for_rows() || self.log_read.is_some();
        waits && replica.committed() >= applied + BACKLOG_ENTRIES_MIN
    }

    /// Collects the rows of the next entry. If some are not cached, starts to fetch them, with those of `later` entries.
    pub(super) fn prepare_rows(
        &mut self,
        entry: &LogEntry,
        later: &[LogEntry],
        replica_view: &ReplicaView,
        wants_answers: bool,
        jobs: &mut Vec<DiskJob>,
    ) -> Readiness {
        if entry.kind != 0 {
            return Readiness::InMemory;
        }
        let view = replica_view.view.read();
        let has_fetched_in_vain = self.bytes_before == Some(self.rows.bytes());
        let mut set = ReadSet::of(&entry.data, &view, &mut self.rows, wants_answers);
        match set.misses.len() {
            0 if set.is_complete => Readiness::InMemory,
            0 => Readiness::MayWait,
            // Each further fetch takes memory, which is limited. So they end.
            _ if has_fetched_in_vain => Readiness::MayWait,
            needed => {
                later.iter().filter(|entry| entry.kind == 0).for_each(|entry| set.add_later(&entry.data));
                let misses = set.misses;
                let rows = std::mem::take(&mut self.rows);
                let base = view.base.clone();
                self.last_index = later.last().unwrap_or(entry).index;
                self.bytes_before = Some(rows.bytes());
                self.rows_read = Some(DiskRead::start(jobs, replica_view.shard, move |requester| {
                    rows.fetch(base, misses, needed, move || requester.has_left())
                }));
                Readiness::Fetching
            }
        }
    }
}
