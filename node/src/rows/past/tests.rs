//! Compares the rows at all marks, and the changes of a history, with copies of a plain map.

use super::*;
use crate::disk::LocalDisk;
use crate::log::EntryId;
use crate::rows::shard_state::ShardState;
use crate::rows::store::{ReplicaMeta, ShardFlush, Store, is_history_row};
use crate::rows::view_lock::ViewLock;
use bytes::BytesMut;
use proptest::prelude::*;
use shkv_proto::map::Part;
use shkv_proto::message::{HistorySetting, NEVER, SnapshotHead};
use shkv_proto::{KeyspaceId, ReplicaId, ShardId, SnapshotId};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

const SHARD: ShardId = ShardId(1);
/// Keys that are prefixes of each other, and have the bytes that the history table escapes.
const KEYS: [&[u8]; 10] = [b"\0", b"\0\0", b"\0\xff", b"a", b"a\0", b"a\0\0", b"a\0b", b"a\x01", b"b", b"\xff"];

#[derive(Clone, Debug)]
enum Step {
    /// Writes a key; the row expires if the flag is set.
    Put(usize, bool),
    Delete(usize),
    AdvanceClock,
    Mark,
    Release(usize),
    Seal,
    Flush,
    Sweep,
    /// Evicts the oldest history.
    Limit,
    /// Moves the flushed state through a Raft snapshot.
    Install,
    Restart,
    Check,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        30 => (0..KEYS.len(), prop::bool::weighted(0.2)).prop_map(|(key, expires)| Step::Put(key, expires)),
        14 => (0..KEYS.len()).prop_map(Step::Delete),
        3 => Just(Step::AdvanceClock),
        10 => Just(Step::Mark),
        4 => (0..8_usize).prop_map(Step::Release),
        5 => Just(Step::Seal),
        5 => Just(Step::Flush),
        6 => Just(Step::Sweep),
        1 => Just(Step::Limit),
        1 => Just(Step::Install),
        1 => Just(Step::Restart),
        4 => Just(Step::Check),
    ];
    prop::collection::vec(step, 0..160)
}

type Rows = BTreeMap<Vec<u8>, OwnedRow>;
type Change = (u64, Vec<u8>, Option<u32>);

struct Replica {
    folder: tempfile::TempDir,
    store: Store,
    view: ViewLock,
    /// Revision and state of the sealed memtable.
    sealed: (u64, ShardState),
    rows: Rows,
    marks: Vec<(SnapshotId, Rows)>,
    changes: Vec<Change>,
    has_given_up: bool,
}

fn meta(revision: u64) -> ReplicaMeta {
    let state = SnapshotHead { index: revision, term: 1, ..SnapshotHead::default() };
    let (keyspace, part) = (KeyspaceId(1), Part::all());
    ReplicaMeta { replica: ReplicaId(1), keyspace, part, replica_nodes: vec![], state, revision }
}

fn stored_rows(mut range: crate::rows::store::FlushedRange) -> Vec<(Bytes, Bytes)> {
    let mut bytes = BytesMut::new();
    let lengths = range.chunk(usize::MAX, &mut bytes).unwrap();
    let mut next = |length: u32| bytes.split_to(length as usize).freeze();
    lengths.into_iter().map(|(key, row)| (next(key), next(row))).collect()
}

impl Replica {
    fn new(has_history: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (store, _) = Store::open(&LocalDisk(folder.path().to_owned()), 1 << 20).unwrap();
        store.create_replica(SHARD, &meta(0)).unwrap();
        let mut state = ShardState::default();
        state.marks.set_history(HistorySetting { number: 1, keep_ms: u64::from(has_history) }, 0);
        let view = ViewLock::new(View::new(store.base(SHARD).unwrap(), state, EntryId::default(), 0));
        let (sealed, rows) = Default::default();
        Self { folder, store, view, sealed, rows, marks: vec![], changes: vec![], has_given_up: false }
    }

    fn run(mut self, step: &Step) -> Self {
        let view = self.view.get_mut();
        match *step {
            Step::Put(key, expires) => {
                view.revision += 1;
                let (key, version) = (KEYS[key], view.revision);
                let value = Bytes::from(vec![version as u8; [0, 3, 40, 1_500][version as usize % 4]]);
                let expires = if expires { view.state.clock_ms + 1 + version % 2 } else { NEVER };
                match expires {
                    NEVER => view.put(key, version, &value, || value.clone()),
                    expires => view.put_until(key, version, expires, &value),
                }
                view.record_change(key, Some(&value), expires);
                self.changes.push((version, key.to_vec(), Some(value.len() as u32)));
                self.rows.insert(key.to_vec(), OwnedRow { version, expires, value });
            }
            Step::Delete(key) => {
                view.revision += 1;
                view.active.delete(KEYS[key], view.revision);
                view.record_change(KEYS[key], None, NEVER);
                self.changes.push((view.revision, KEYS[key].to_vec(), None));
                self.rows.remove(KEYS[key]);
            }
            Step::AdvanceClock => {
                view.state.clock_ms += 1;
                self.rows.retain(|_, row| row.expires > view.state.clock_ms);
            }
            Step::Mark => {
                let id = SnapshotId(self.marks.last().map_or(0, |(id, _)| id.0 + 1));
                let (revision, clock_ms) = (view.revision, view.state.clock_ms);
                view.state.marks.add_snapshot(
                    id,
                    Mark { revision, clock_ms, version_min: 0, unix_ms: 0, created_ms: 0 },
                    1,
                );
                view.active.keep_versions_below(view.state.marks.first_unmarked());
                self.marks.push((id, self.rows.clone()));
            }
            Step::Release(at) if at < self.marks.len() => {
                view.state.marks.remove(&[self.marks.remove(at).0], 0);
                view.active.keep_versions_below(view.state.marks.first_unmarked());
            }
            Step::Release(_) => {}
            Step::Seal => self.seal(),
            Step::Flush => self.flush(),
            Step::Sweep => self.sweep(),
            Step::Limit => self.has_given_up |= self.store.history().limit_to(self.store.history().bytes() / 10 * 9),
            Step::Install => {
                self.flush_all();
                let base = self.store.base(SHARD).unwrap();
                let history = stored_rows(base.history_range().unwrap());
                assert!(history.iter().all(|(key, value)| is_history_row(key, value)));
                self.store.stage_begin(SHARD).unwrap();
                let rows = stored_rows(base.range((Bound::Unbounded, Bound::Unbounded), false).unwrap());
                self.store.stage(SHARD, &rows, false).unwrap();
                history.chunks(3).for_each(|rows| self.store.stage_history(SHARD, rows, false).unwrap());
                let revision = self.view.get_mut().revision;
                self.store.install(SHARD, &meta(revision), base.shard_state()).unwrap();
                self.view = ViewLock::new(view_of(&self.store, revision));
            }
            Step::Restart => {
                self.flush_all();
                let revision = self.view.into_inner().revision;
                drop(self.store);
                self.store = Store::open(&LocalDisk(self.folder.path().to_owned()), 1 << 20).unwrap().0;
                self.view = ViewLock::new(view_of(&self.store, revision));
            }
            Step::Check => self.check(),
        }
        self
    }

    fn seal(&mut self) {
        let view = self.view.get_mut();
        if view.sealed.is_none() {
            let successor = view.active.successor();
            view.sealed = Some(Arc::new(std::mem::replace(&mut view.active, successor)));
            self.sealed = (view.revision, view.state.clone());
        }
    }

    fn flush(&mut self) {
        let view = self.view.get_mut();
        let Some(table) = view.sealed.take() else { return };
        let (revision, shard_state) = self.sealed.clone();
        let flush = ShardFlush { shard: SHARD, meta: meta(revision), table, shard_state };
        self.store.flush(&[flush], &Default::default()).unwrap();
        view.base = self.store.base(SHARD).unwrap();
        view.flushed = revision;
    }

    fn flush_all(&mut self) {
        self.flush();
        self.seal();
        self.flush();
    }

    fn sweep(&mut self) {
        self.store.trim_history(1 << 20).unwrap();
        self.view.get_mut().base = self.store.base(SHARD).unwrap();
    }

    fn check(&self) {
        let view = self.view.read();
        let found: Vec<_> = RowsAt::begin(&view, view.present(), KEYS.into_iter()).read().map(Result::unwrap).collect();
        assert_eq!(found, KEYS.map(|key| self.rows.get(key).cloned()));
        drop(view);
        for (number, (id, expected)) in self.marks.iter().enumerate() {
            let view = self.view.read();
            let mark = view.state.marks.snapshot(*id).unwrap();
            if !view.has_rows_at(&mark) {
                assert!(self.has_given_up);
                continue;
            }
            let found: Vec<_> = RowsAt::begin(&view, mark, KEYS.into_iter()).read().map(Result::unwrap).collect();
            assert_eq!(found, KEYS.map(|key| expected.get(key).cloned()));
            let variant = number + view.revision as usize;
            let (start, end) = if variant.is_multiple_of(3) {
                (KEYS[variant % 5], Some(KEYS[4 + variant % 6]))
            } else {
                (&[][..], None)
            };
            for reverse in [false, true] {
                let scan = Scan { reverse, ..Scan::range(KeyspaceId(1), start.to_vec(), end.map(<[u8]>::to_vec)) };
                let in_range =
                    expected.iter().filter(|(key, _)| &key[..] >= start && end.is_none_or(|end| &key[..] < end));
                let mut in_range: Vec<_> =
                    in_range.map(|(key, row)| (key.clone(), row.version, row.value.to_vec())).collect();
                if reverse {
                    in_range.reverse();
                }
                assert_eq!(all_pages(&view, mark, scan, PageLimits { rows: 1 + variant % 7, bytes: 2_000 }), in_range);
            }
        }
        self.check_changes();
    }

    fn check_changes(&self) {
        let Some(first) = self.view.read().logged_after() else { return };
        assert!(first == 0 || self.has_given_up);
        let read = |after| read_changes(self.view.read(), ChangeReader::new(after, b"a", None, 100)).unwrap();
        assert!(first == 0 || read(first - 1).is_none());
        let (mut found, mut after) = (vec![], first);
        loop {
            let page = read(after).unwrap();
            found.extend(page.changes.iter().map(|change| (change.version, change.key.to_vec(), change.value_bytes)));
            assert!(page.upto > after || !page.has_more);
            after = page.upto;
            if !page.has_more {
                break;
            }
        }
        let expected = self.changes.iter().filter(|(version, key, _)| *version > first && key[..] >= b"a"[..]);
        assert_eq!((found, after), (expected.cloned().collect(), self.view.read().revision));
    }
}

fn view_of(store: &Store, revision: u64) -> View {
    let base = store.base(SHARD).unwrap();
    let state = ShardState::decode(base.shard_state()).unwrap();
    View::new(base, state, EntryId::default(), revision)
}

fn all_pages(view: &View, mark: Mark, mut scan: Scan, limits: PageLimits) -> Vec<(Vec<u8>, u64, Vec<u8>)> {
    let mut found = Vec::new();
    for _ in 0..=2 * KEYS.len() {
        let page = PageAt::begin(view, mark, &scan, limits).read(&scan, limits).unwrap();
        assert!(page.rows.len() <= limits.rows);
        found.extend(page.iter().map(|(key, version, value)| (key.to_vec(), version, value.to_vec())));
        let Some(next) = page.next else { return found };
        scan = scan.resumed(next);
    }
    panic!("the scan does not end");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn rows_at_marks_agree_with_copies_of_a_map(steps in steps(), has_history: bool) {
        let mut replica = steps.iter().fold(Replica::new(has_history), Replica::run);
        replica.check();

        // The recorded size is the real one, and without marks no old row stays on the disk.
        replica.flush_all();
        let stored = stored_rows(replica.view.read().base.history_range().unwrap());
        let bytes: usize = stored.iter().skip(1).map(|(key, value)| key.len() + value.len()).sum();
        prop_assert_eq!(replica.store.history().bytes(), bytes as u64);
        while !replica.marks.is_empty() {
            replica = replica.run(&Step::Release(0));
        }
        replica.flush_all();
        while !replica.store.history().is_trimmed() {
            replica.sweep();
        }
        replica.check();
        let stored = stored_rows(replica.view.read().base.history_range().unwrap());
        prop_assert!(stored.iter().all(|(key, _)| has_history && key[0] < 2), "{stored:?}");
    }
}

#[test]
fn snapshot_keeps_one_old_row_for_each_key() {
    let mut replica = (0..KEYS.len()).fold(Replica::new(false), |replica, key| replica.run(&Step::Put(key, false)));
    replica = replica.run(&Step::Mark);
    for round in 0..200 {
        replica = (0..KEYS.len()).fold(replica, |replica, key| replica.run(&Step::Put(key, false)));
        assert!(replica.view.read().active.bytes() < 2 * KEYS.len() * 1_700, "round {round}");
        if round % 50 == 49 {
            replica.flush_all();
        }
    }
    assert_eq!(stored_rows(replica.view.read().base.history_range().unwrap()).len(), 1 + KEYS.len());
    replica.check();
}

#[test]
fn flush_beyond_the_budget_gives_up_old_rows() {
    let mut replica = [Step::Put(0, false), Step::Mark, Step::Put(0, false), Step::Seal]
        .iter()
        .fold(Replica::new(false), Replica::run);
    let view = replica.view.get_mut();
    let (revision, shard_state) = replica.sealed.clone();
    let flushes = [ShardFlush { shard: SHARD, meta: meta(revision), table: view.sealed.take().unwrap(), shard_state }];
    let rows_done = Default::default();
    let mut flush = replica.store.begin_flush(&flushes, &rows_done);
    flush.limit_history(0);
    while !flush.write_batch().unwrap() {}
    view.base = replica.store.base(SHARD).unwrap();
    assert!(!view.has_rows_at(&view.state.marks.snapshot(SnapshotId(0)).unwrap()));
    assert_eq!(replica.store.history().bytes(), 0);
}
