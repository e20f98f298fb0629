//! The rows of a shard as readers see them: the active memtable, a sealed one that is being flushed, and redb. Pure, except for what
//! [`FlushedRows`] reads.

use crate::log::EntryId;
use crate::rows::arena::Slot;
use crate::rows::change_log::LoggedChange;
use crate::rows::changed_keys::ChangedKeys;
use crate::rows::clock_hold::{ClockChange, ClockHold};
use crate::rows::count_cache::CountCache;
use crate::rows::fetched::{FetchedRow, FetchedRows};
use crate::rows::finished::FinishedTxns;
use crate::rows::gaps::Gaps;
use crate::rows::history::ChangeHistory;
use crate::rows::memtable::Memtable;
pub use crate::rows::owned_row::{FastGetResult, GetResult, OwnedRow, RowHead};
use crate::rows::shard_state::ShardState;
use crate::rows::store::{Access, FlushedRows, ShardSize, StoreError};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, disk_is_slow, planted};
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_net::outbox::TAIL_COPY_BYTES_MAX;
use shkv_proto::message::NEVER;
use shkv_proto::reserved::is_hidden;
use shkv_proto::{Feature, KeyspaceId};
use std::sync::Arc;

impl OwnedRow {
    /// Converts a stored row to the row that clients see; see [`ShardState::version_min`].
    #[must_use]
    pub fn renumbered(self, version_min: u64) -> Self {
        Self { version: self.version.max(version_min), ..self }
    }
}

/// The rows and the replicated state of a shard as of one log entry.
///
/// # Invariants
/// * `revision` and `state` are the result of exactly the log entries up to `applied`.
/// * A row or tombstone in `active` hides the same key in `sealed`, and both hide it in `base`.
/// * Rows up to the revision `flushed` are in `base`, and `flushed <= revision`.
pub struct View {
    /// The memtable that takes writes.
    pub active: Memtable,
    /// The memtable that is being flushed.
    pub sealed: Option<Arc<Memtable>>,
    /// The flushed rows.
    pub base: FlushedRows,
    /// While an entry is applied, those of them that it reads. Other users of the lock read only [from
    /// memory](View::get_if_fast).
    pub fetched: FetchedRows,
    /// Revision of the last flushed change.
    pub flushed: u64,
    /// The last applied log entry.
    pub applied: EntryId,
    /// Revision of the last change. Every change of a row increments it.
    pub revision: u64,
    /// State that is replicated in addition to the rows.
    pub state: ShardState,
    /// The latest transactions over several shards that were committed here.
    pub finished: FinishedTxns,
    /// Key ranges in which scans found only deleted rows.
    pub gaps: Gaps,
    /// The results of counts. Code that changes rows other than by the methods of this type must replace it.
    pub counts: Mutex<CountCache>,
    /// The last changes, for watches.
    pub history: ChangeHistory,
    /// The changed keys, while a backup or a reshard reads them.
    pub changed_keys: Mutex<Option<Box<ChangedKeys>>>,
    /// Set when the shard starts to serve this keyspace after a reshard. The shard's owner takes the value.
    pub opened_keyspace: Option<KeyspaceId>,
    /// Set when the shard clock is held or set back. The shard's owner takes the value.
    pub clock_change: Option<ClockChange>,
    /// The last hold that this replica has started as the leader.
    pub clock_hold: Option<Box<ClockHold>>,
}

impl View {
    /// Creates a view whose rows are all flushed.
    #[must_use]
    pub fn new(base: FlushedRows, state: ShardState, applied: EntryId, revision: u64) -> Self {
        let history = ChangeHistory::new(revision);
        let (mut active, gaps) = (Memtable::default(), Gaps::default());
        active.keep_versions_below(state.marks.first_unmarked());
        Self {
            active,
            sealed: None,
            base,
            fetched: FetchedRows::default(),
            flushed: revision,
            applied,
            revision,
            state,
            finished: FinishedTxns::default(),
            gaps,
            counts: Mutex::default(),
            history,
            changed_keys: Mutex::default(),
            opened_keyspace: None,
            clock_change: None,
            clock_hold: None,
        }
    }

    /// Estimates the size of the shard. `on_disk` is its size in redb. Rows in memory may replace rows on disk, so the result is the larger
    /// of the two sizes and not their sum.
    #[must_use]
    pub fn size(&self, on_disk: ShardSize) -> ShardSize {
        let tables = || self.sealed.iter().map(|table| &**table).chain([&self.active]).filter(|table| table.live() > 0);
        let rows = tables().map(Memtable::live).max().unwrap_or(0) as u64;
        let bytes = tables().map(Memtable::bytes).max().unwrap_or(0) as u64;
        ShardSize { rows: on_disk.rows.max(rows), bytes: on_disk.bytes.map(|on_disk| on_disk.max(bytes)) }
    }

    /// Writes a row that never expires. `share` returns the value as a slice of its log entry; it is called only for large values, which
    /// are not copied.
    pub fn put(&mut self, key: &[u8], version: u64, value: &[u8], share: impl FnOnce() -> Bytes) {
        self.gaps.row_written(key);
        let before = (self.active.live(), self.active.expiring_len());
        self.active.put(key, version, value, share);
        if before != (self.active.live(), self.active.expiring_len()) {
            self.counts.get_mut().row_changed(key);
        }
    }

    /// Writes a row that expires at `expires`, in milliseconds since 1970.
    pub fn put_until(&mut self, key: &[u8], version: u64, expires: u64, value: &[u8]) {
        self.gaps.row_written(key);
        self.active.put_until(key, version, expires, value);
        self.counts.get_mut().row_changed(key);
    }

    /// Writes a tombstone.
    pub fn delete(&mut self, key: &[u8], version: u64) {
        if self.state.rules.have(Feature::Barriers) {
            self.state.removals.record(key, self.revision);
        }
        self.active.delete(key, version);
        self.counts.get_mut().row_changed(key);
    }

    /// Records the change of a row at the current revision, for watches. `value` is `None` if the row was deleted; `expires`
    /// is then [`NEVER`], unless the row had expired.
    pub fn record_change(&mut self, key: &[u8], value: Option<&[u8]>, expires: u64) {
        self.history.add_until(self.revision, key, value, expires);
        if let Some(changed_keys) = self.changed_keys.get_mut() {
            changed_keys.record(key, self.revision);
        }
        self.clock_hold.take_if(|hold| !hold.record(key, value, self.state.clock_ms));
        if self.state.marks.changes_after().is_some() && !is_hidden(key) {
            let (version, txn, expires) = (self.revision, self.history.txn(), (expires != NEVER).then_some(expires));
            let change =
                LoggedChange { version, txn, expires, key, value_bytes: value.map(|value| value.len() as u32) };
            self.active.changes.push(&change, value.unwrap_or_default());
        }
    }

    /// Returns the row or tombstone that the memtables have for a key, even if the row has expired.
    fn find_in_memory(&self, key: &[u8]) -> Option<Slot<'_>> {
        self.active.get(key).or_else(|| self.sealed.as_ref().and_then(|table| table.get(key)))
    }

    /// Returns the row or tombstone that the memtables have for a key. An expired row is returned as a tombstone.
    fn visible_in_memory(&self, key: &[u8]) -> Option<Slot<'_>> {
        self.find_in_memory(key).map(|slot| slot.visible_at(self.state.clock_ms))
    }

    /// Returns whether the memtables have a row or tombstone for a key, which hides a row in `base`.
    #[must_use]
    pub fn has_in_memory(&self, key: &[u8]) -> bool {
        self.find_in_memory(key).is_some()
    }

    /// Returns the row of a key with its stored version, even if it has expired and is not removed yet.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn get_with_expired(&self, key: &[u8]) -> Result<Option<OwnedRow>, StoreError> {
        match self.find_in_memory(key) {
            Some(Slot::Live { version, expires, value }) => {
                Ok(Some(OwnedRow { version, expires, value: value.to_bytes() }))
            }
            Some(Slot::Tombstone) => Ok(None),
            None => match self.fetched.get(key) {
                Some(FetchedRow::Whole(row)) => Ok(Some(row.clone())),
                Some(FetchedRow::Absent) => Ok(None),
                Some(FetchedRow::Head(_)) | None => self.base.get_with_expired(key, &Access::DISK),
            },
        }
    }

    /// Like [`View::get_with_expired`], without the value.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn head_with_expired(&self, key: &[u8]) -> Result<Option<RowHead>, StoreError> {
        match self.find_in_memory(key) {
            Some(Slot::Live { version, expires, .. }) => Ok(Some(RowHead { version, expires })),
            Some(Slot::Tombstone) => Ok(None),
            None => match self.fetched.get(key) {
                Some(FetchedRow::Whole(row)) => Ok(Some(RowHead { version: row.version, expires: row.expires })),
                Some(FetchedRow::Head(head)) => Ok(Some(*head)),
                Some(FetchedRow::Absent) => Ok(None),
                None => self.base.head(key, &Access::DISK),
            },
        }
    }

    /// Returns the version of [`View::row`].
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn version(&self, key: &[u8]) -> Result<Option<u64>, StoreError> {
        let head = self.head_with_expired(key)?.filter(|head| head.expires > self.state.clock_ms);
        Ok(head.map(|head| head.version.max(self.state.version_min)))
    }

    /// Returns the row of a key with its expiry time.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn row(&self, key: &[u8]) -> Result<Option<OwnedRow>, StoreError> {
        let row = self.get_with_expired(key)?.filter(|row| row.expires > self.state.clock_ms);
        Ok(row.map(|row| row.renumbered(self.state.version_min)))
    }

    /// Returns the row of a key with its stored version if the memtables have a row or tombstone for it, otherwise `None`.
    #[must_use]
    pub fn get_in_memory(&self, key: &[u8]) -> Option<Option<OwnedRow>> {
        self.visible_in_memory(key).map(|slot| match slot {
            Slot::Live { version, expires, value } => Some(OwnedRow { version, expires, value: value.to_bytes() }),
            Slot::Tombstone => None,
        })
    }

    /// Returns the row of a key.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn get(&self, key: &[u8]) -> Result<GetResult, StoreError> {
        Ok(self.row(key)?.map(|row| (row.version, row.value)))
    }

    /// Returns the row of a key, or `None` if it is not in memory. A small value is appended to `small_value`,
    /// which is cheaper than sharing its memory; a larger value is returned.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn get_if_fast(&self, key: &[u8], small_value: &mut Vec<u8>) -> Result<Option<FastGetResult>, StoreError> {
        let mut found = match self.visible_in_memory(key) {
            Some(Slot::Live { version, expires, value }) if value.len() <= TAIL_COPY_BYTES_MAX => {
                small_value.extend_from_slice(&value);
                Some(Some((version, expires, None)))
            }
            Some(Slot::Live { version, expires, value }) => Some(Some((version, expires, Some(value.to_bytes())))),
            Some(Slot::Tombstone) => Some(None),
            #[cfg(debug_assertions)]
            None if disk_is_slow() => None,
            None => self.base.get_if_fast(key, small_value, self.state.clock_ms)?,
        };
        if let Some(Some((version, ..))) = &mut found {
            *version = self.state.version_min.max(*version);
        }
        Ok(found)
    }

    /// Returns whether the shard may have [hidden rows](shkv_proto::idempotency). Those of idempotency keys expire,
    /// so they need the shard clock, and a restore sets it too.
    #[must_use]
    pub fn may_have_hidden_rows(&self) -> bool {
        self.state.clock_ms > 0 || self.state.etcd.is_some()
    }

    /// Returns the lowest revision from which a watch can continue. A watch from before the rows were renumbered has their old versions,
    /// and its client may have read other rows under the same keyspace name since.
    #[must_use]
    pub fn watchable_after(&self) -> u64 {
        self.history.first().min(self.logged_after().unwrap_or(u64::MAX)).max(self.state.version_min)
    }

    /// Asserts the invariants that can be checked in constant time.
    pub fn check_invariants(&self) {
        self.state.check_invariants();
        #[cfg(debug_assertions)]
        if planted(Bug::VersionsRestarted) || planted(Bug::RevisionLost) {
            return; // these faults violate the next invariant on purpose
        }
        debug_assert!(self.flushed <= self.revision, "flushed {} is above revision {}", self.flushed, self.revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::page::{self, Page, PageLimits, PageReader};
    use crate::rows::store::{ReplicaMeta, ShardFlush, Store};
    use proptest::prelude::*;
    use shkv_proto::map::Part;
    use shkv_proto::message::{Consistency, Scan, SnapshotHead};
    use shkv_proto::{KeyspaceId, ReplicaId, ShardId};
    use std::collections::BTreeMap;

    const SHARD: ShardId = ShardId(1);

    fn rows_of(page: &Page) -> Vec<(u8, (u64, Bytes))> {
        assert_eq!(page.keys.len(), page.rows.len(), "each key is one byte");
        let rows = page.iter().map(|(key, version, value)| (key[0], (version, Bytes::copy_from_slice(value))));
        let rows: Vec<_> = rows.collect();
        assert_eq!(rows.len(), page.rows.len());
        rows
    }

    fn meta(revision: u64) -> ReplicaMeta {
        let state = SnapshotHead { index: revision, term: 1, ..SnapshotHead::default() };
        let (keyspace, part) = (KeyspaceId(1), Part::all());
        ReplicaMeta { replica: ReplicaId(1), keyspace, part, replica_nodes: vec![], state, revision }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Put(u8),
        Delete(u8),
        Get(u8),
        Seal,
        Flush,
        /// Installs a snapshot with rows of these keys.
        Install(Vec<u8>),
        /// Deletes the replica and creates a new one.
        Replace,
        /// Reopens the store after a flush.
        Restart,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            6 => (0..40_u8).prop_map(Step::Put),
            4 => (0..40_u8).prop_map(Step::Delete),
            6 => (0..40_u8).prop_map(Step::Get),
            1 => Just(Step::Seal),
            1 => Just(Step::Flush),
        ];
        prop::collection::vec(step, 0..120)
    }

    fn steps_of_replicas() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            20 => (0..40_u8).prop_map(Step::Get),
            6 => (0..40_u8).prop_map(Step::Put),
            4 => (0..40_u8).prop_map(Step::Delete),
            2 => Just(Step::Seal),
            2 => Just(Step::Flush),
            1 => prop::collection::vec(0..40_u8, 0..20).prop_map(Step::Install),
            1 => Just(Step::Replace),
            1 => Just(Step::Restart),
        ];
        prop::collection::vec(step, 0..160)
    }

    fn scan_of(low: u8, end: Option<Vec<u8>>, reverse: bool, keys_only: bool) -> Scan {
        let (keyspace, consistency) = (KeyspaceId(1), Consistency::Eventual);
        Scan {
            keyspace,
            start: vec![low],
            end,
            reverse,
            keys_only,
            rows_max: 0,
            bytes_max: 0,
            consistency,
            other_shards: vec![],
        }
    }

    fn view_of(base: FlushedRows) -> View {
        View::new(base, ShardState::default(), EntryId::default(), 0)
    }

    #[test]
    fn size_counts_rows_that_are_not_flushed() {
        let mut view = view_of(FlushedRows::empty());
        let on_disk = |rows| ShardSize { rows, bytes: Some(rows * 10) };
        assert_eq!(view.size(on_disk(0)), on_disk(0));
        (0..100).for_each(|key| view.put(&[key], 1, b"value", || unreachable!("the value is small")));
        view.active.delete(&[0], 1);
        let size = view.size(on_disk(0));
        assert!(size.rows == 99 && size.bytes > Some(99 * 6), "{size:?}");
        assert_eq!(view.size(on_disk(1_000_000)), on_disk(1_000_000));
    }

    fn flush(view: &mut View, store: &Store) {
        if let Some(table) = view.sealed.take() {
            store
                .flush(
                    &[ShardFlush {
                        shard: SHARD,
                        meta: meta(view.revision),
                        table,
                        shard_state: ShardState::default(),
                    }],
                    &Default::default(),
                )
                .unwrap();
            view.base = store.base(SHARD).unwrap();
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]

        /// Rows are in the active memtable, in the sealed one, or in redb.
        #[test]
        fn gets_and_pages_agree_with_a_plain_map(
            steps in steps(), rows in 1..9_usize, bytes in 1..200_usize, reverse: bool, keys_only: bool, low in 0..40_u8, high in 0..41_u8,
        ) {
            let folder = tempfile::tempdir().unwrap();
            let (store, _) = Store::open(&crate::disk::LocalDisk(folder.path().to_owned()), 1 << 20).unwrap();
            store.create_replica(SHARD, &meta(0)).unwrap();
            let mut view = view_of(store.base(SHARD).unwrap());
            let mut model = BTreeMap::new();
            for step in steps {
                match step {
                    Step::Put(key) => {
                        view.revision += 1;
                        let value = Bytes::from(vec![key; view.revision as usize % 50]);
                        view.put(&[key], view.revision, &value, || value.clone());
                        model.insert(key, (view.revision, value));
                    }
                    Step::Delete(key) => {
                        view.revision += 1;
                        view.active.delete(&[key], view.revision);
                        model.remove(&key);
                    }
                    Step::Get(key) => {
                        prop_assert_eq!(view.get(&[key]).unwrap(), model.get(&key).cloned());
                        // Pages that skip deleted rows record gaps for later pages.
                        let mut scan = scan_of(key, None, reverse, true);
                        while let Some(next) = page::read_in_place(&[&view], &scan, PageLimits { rows, bytes }).unwrap().next {
                            scan = scan.resumed(next);
                        }
                    }
                    Step::Seal if view.sealed.is_none() => view.sealed = Some(Arc::new(std::mem::take(&mut view.active))),
                    Step::Seal => {}
                    Step::Flush => flush(&mut view, &store),
                    Step::Install(_) | Step::Replace | Step::Restart => unreachable!("not generated here"),
                }
            }
            for key in 0..40 {
                prop_assert_eq!(view.get(&[key]).unwrap(), model.get(&key).cloned());
                let mut small = vec![];
                let into = view.get_if_fast(&[key], &mut small).unwrap().expect("the row was just read");
                let into = into.map(|(version, _, whole)| (version, whole.unwrap_or_else(|| Bytes::from(small))));
                prop_assert_eq!(into, model.get(&key).cloned());
            }
            let whole = scan_of(low, (high < 40).then(|| vec![high]), reverse, keys_only);
            let end = if high < 40 { high } else { 255 };
            let mut expected: Vec<_> = model.into_iter().filter(|(key, _)| (low..end).contains(key)).collect();
            if keys_only {
                expected.iter_mut().for_each(|(_, (_, value))| *value = Bytes::new());
            }
            if reverse {
                expected.reverse();
            }
            for at_once in [false, true] {
                let (mut scan, mut found) = (whole.clone(), Vec::new());
                loop {
                    let limits = PageLimits { rows, bytes };
                    let page = if at_once { page::read_in_place(&[&view], &scan, limits) } else { PageReader::begin(&view, &scan, limits).read(&scan, limits) };
                    let page = page.unwrap();
                    prop_assert!(page.rows.len() <= rows);
                    found.extend(rows_of(&page));
                    match page.next {
                        Some(next) => scan = scan.resumed(next),
                        None => break,
                    }
                }
                prop_assert_eq!(&found, &expected);
            }
        }

        /// Compares cached with uncached reads across flushes, snapshots, deletion of the replica and restarts. An older read snapshot
        /// keeps returning its own rows.
        #[test]
        fn block_cache_agrees_with_redb(steps in steps_of_replicas(), cache_bytes in prop_oneof![Just(0_usize), Just(16 << 10), Just(1 << 20)]) {
            let folder = tempfile::tempdir().unwrap();
            let open = || Store::open(&crate::disk::LocalDisk(folder.path().to_owned()), cache_bytes).unwrap().0;
            let mut store = open();
            let mut replica = ReplicaMeta { replica: ReplicaId(1), ..meta(0) };
            store.create_replica(SHARD, &replica).unwrap();
            let mut view = view_of(store.base(SHARD).unwrap());
            let mut earlier_base: Option<FlushedRows> = None;
            let mut revision = 0;
            for step in steps {
                match step {
                    Step::Get(key) => {
                        for base in earlier_base.iter().chain([&view.base]) {
                            prop_assert_eq!(base.get(&[key], 0).unwrap(), base.get_uncached(&[key]).unwrap());
                        }
                    }
                    Step::Put(key) => {
                        revision += 1;
                        view.active.put(&[key], revision, &vec![key; revision as usize % 50], || unreachable!("the value is small"));
                    }
                    Step::Delete(key) => view.active.delete(&[key], revision),
                    Step::Seal => {
                        if view.sealed.is_none() {
                            view.sealed = Some(Arc::new(std::mem::take(&mut view.active)));
                        }
                    }
                    Step::Flush => {
                        earlier_base = Some(view.base.clone());
                        flush(&mut view, &store);
                        store.remove_dropped().unwrap();
                    }
                    Step::Install(keys) => {
                        earlier_base = Some(view.base.clone());
                        let mut keys = keys;
                        keys.sort_unstable();
                        keys.dedup();
                        revision += 1;
                        let row = |key: u8| {
                            let mut row = vec![0];
                            row.extend_from_slice(&revision.to_le_bytes());
                            row.push(key);
                            (Bytes::from(vec![key]), Bytes::from(row))
                        };
                        let rows: Vec<_> = keys.into_iter().map(row).collect();
                        store.stage_begin(SHARD).unwrap();
                        store.stage(SHARD, &rows, true).unwrap();
                        store.install(SHARD, &replica, &[]).unwrap();
                        view = view_of(store.base(SHARD).unwrap());
                        for (key, _) in rows {
                            prop_assert_eq!(view.base.get(&key, 0).unwrap(), Some((revision, key)));
                        }
                    }
                    Step::Replace => {
                        earlier_base = None;
                        store.delete_replica(SHARD, replica.replica).unwrap();
                        replica.replica = ReplicaId(replica.replica.0 + 1);
                        prop_assert!(store.create_replica(SHARD, &replica).unwrap());
                        view = view_of(store.base(SHARD).unwrap());
                    }
                    Step::Restart => {
                        flush(&mut view, &store);
                        earlier_base = None;
                        drop(view);
                        drop(store);
                        store = open();
                        view = view_of(store.base(SHARD).unwrap());
                    }
                }
            }
        }
    }
}
