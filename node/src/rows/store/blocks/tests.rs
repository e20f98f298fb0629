//! Tests of blocks, runs, steps and rewrites: against a map with crashes, and with the limits of a node.

use super::block::PackedRows;
use super::layout::{BASE, Layout, Moved, RunSize, Step};
use super::limits::Limits;
use super::step_space::StepSpace;
use super::tree::Tree;
use crate::disk::{Disk, LocalDisk};
use crate::rows::memtable::Memtable;
use crate::rows::shard_state::ShardState;
use crate::rows::store::page_checksums::PAGE_BYTES;
use crate::rows::store::sizes::ShardSize;
use crate::rows::store::stored_row::encode_row;
use crate::rows::store::tables::rows_named;
use crate::rows::store::testing::PlainTables;
use crate::rows::store::tests::{SHARD, meta};
use crate::rows::store::{Access, FlushedRows, RewriteProgress, ShardFlush, Store, disk_waits};
use bytes::Bytes;
use parking_lot::Mutex;
use proptest::prelude::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use redb::ReadableTable;
use shkv_proto::limits::KEY_BYTES_MAX;
use shkv_proto::message::NEVER;
use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

/// For each key its version, expiry time and value.
type Model = BTreeMap<Vec<u8>, (u64, u64, Vec<u8>)>;
/// A key with its new expiry time and value, or `None` to delete it.
type Write = (Vec<u8>, Option<(u64, Vec<u8>)>);

const TREE: Tree = Tree::Rows(SHARD);
const CACHE_BYTES: usize = 4 << 20;

struct Fixture {
    folder: tempfile::TempDir,
    store: Store,
    model: Model,
    version: u64,
}

fn open(folder: &Path, cache_bytes: usize, limits: Limits) -> Store {
    let disk = LocalDisk(folder.to_owned());
    let (mut store, _) = Store::open(&disk, cache_bytes).unwrap();
    store.checksums().begin(&disk);
    store.limits = limits;
    store
}

fn stored(version: u64, expires: u64, value: &[u8]) -> Vec<u8> {
    let mut stored = Vec::new();
    encode_row(&mut stored, version, expires, value);
    stored
}

fn rows_in(base: &FlushedRows, range: (Bound<&[u8]>, Bound<&[u8]>), reverse: bool) -> Vec<(Vec<u8>, Vec<u8>)> {
    let [stored, cached] = [base.range(range, reverse), base.cached_range(range, reverse, &Access::DISK)].map(|rows| {
        let mut rows = rows.unwrap();
        Vec::from_iter(
            std::iter::from_fn(|| rows.next().unwrap()).map(|row| (row.key().to_vec(), row.stored().to_vec())),
        )
    });
    assert!(cached == stored, "the block cache differs from redb");
    stored
}

fn expected(model: &Model) -> impl DoubleEndedIterator<Item = (Vec<u8>, Vec<u8>)> {
    model.iter().map(|(key, (version, expires, value))| (key.clone(), stored(*version, *expires, value)))
}

impl Fixture {
    fn new(limits: Limits) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let store = open(folder.path(), CACHE_BYTES, limits);
        store.create_replica(SHARD, &meta()).unwrap();
        Self { folder, store, model: Model::new(), version: 0 }
    }

    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(LocalDisk(self.folder.path().to_owned()))
    }

    /// Runs at most `transactions` transactions of a flush. Returns whether it is complete.
    fn flush_for(&mut self, writes: impl IntoIterator<Item = Write>, transactions: usize) -> bool {
        self.version += 1;
        let mut table = Memtable::default();
        let mut changes = Vec::new();
        for (key, row) in writes {
            match &row {
                Some((NEVER, value)) => table.put(&key, self.version, value, || value.clone().into()),
                Some((expires, value)) => table.put_until(&key, self.version, *expires, value),
                None => table.delete(&key, self.version),
            }
            changes.push((key, row));
        }
        let flush =
            [ShardFlush { shard: SHARD, meta: meta(), table: table.into(), shard_state: ShardState::default() }];
        let rows_done = AtomicUsize::new(0);
        let mut flushing = self.store.begin_flush(&flush, &rows_done);
        if !(0..transactions).any(|_| flushing.write_batch().unwrap()) {
            return false;
        }
        for (key, row) in changes {
            match row {
                Some((expires, value)) => self.model.insert(key, (self.version, expires, value)),
                None => self.model.remove(&key),
            };
        }
        true
    }

    fn flush(&mut self, writes: impl IntoIterator<Item = Write>) {
        assert!(self.flush_for(writes, usize::MAX));
    }

    /// Stores the model as an earlier release would have.
    fn store_plain(&self, tables: PlainTables) {
        self.store.store_plain(SHARD, meta().state.index, &Vec::from_iter(expected(&self.model)), tables).unwrap();
    }

    /// Loses all transactions that are not durable.
    fn crash(self) -> Self {
        self.reopen(CACHE_BYTES)
    }

    fn reopen(self, cache_bytes: usize) -> Self {
        let Self { folder, store, model, version } = self;
        let limits = store.limits;
        store.current.file.set_read_only();
        drop(store);
        Self { store: open(folder.path(), cache_bytes, limits), folder, model, version }
    }

    /// Takes a step of the first tree that has any, or with `is_last` of the last one.
    fn step(&self, moved: Option<Moved>, is_last: bool) -> bool {
        let trees = self.store.trees();
        let Some(tree) = (if is_last { trees.last() } else { trees.first() }) else { return false };
        let step = moved.map(Step::Compact).or(tree.idle_merge.clone().map(Step::Merge));
        let is_tight = self.store.limits.is_arbitrary && self.version.is_multiple_of(2);
        let space = StepSpace { disk_bytes: 1 << 20, edge_bytes: if is_tight { 0 } else { u64::MAX } };
        self.store.compact(tree.tree, &step.unwrap_or(Step::Compact(Moved::Everything)), space).unwrap();
        true
    }

    fn compact_once(&self) -> bool {
        self.step(None, false)
    }

    fn compact_all(&self) {
        assert!((0..10_000).any(|_| !self.compact_once()), "compaction does not end");
        self.store.sync().unwrap();
    }

    fn rewrite_step(&mut self) -> RewriteProgress {
        let progress = self.store.rewrite_step().unwrap();
        assert_ne!(progress, RewriteProgress::Failed);
        progress
    }

    fn layout(&self) -> Layout {
        self.store.layout(TREE).unwrap()
    }

    fn exact_size(&self) -> ShardSize {
        let bytes = expected(&self.model).map(|(key, stored)| (key.len() + stored.len()) as u64).sum();
        ShardSize { rows: self.model.len() as u64, bytes: Some(bytes) }
    }

    fn assert_rows(&self) {
        let base = self.store.base(SHARD).unwrap();
        assert!(rows_in(&base, (Unbounded, Unbounded), false) == expected(&self.model).collect::<Vec<_>>());
        let mut expiring: Vec<_> = self.model.iter().map(|(key, row)| (row.1, key.clone(), row.0)).collect();
        expiring.retain(|(expires, ..)| *expires != NEVER);
        expiring.sort();
        let index = base.expired(&[], NEVER, usize::MAX).unwrap();
        assert_eq!(
            index.iter().filter_map(|it| Some((it.expires(), it.key().to_vec(), it.version?))).collect::<Vec<_>>(),
            expiring
        );
        if self.layout().is_size_exact {
            assert_eq!(self.store.sizes().of(SHARD), self.exact_size());
        }
    }

    /// Checks that the size of each run is the sum of its blocks, and that each block has a filter.
    fn assert_tables(&self) {
        let layout = self.layout();
        let read = self.store.current.begin_read().unwrap();
        let runs = layout.runs.iter().map(|run| (run.number, run.size)).chain([(BASE, layout.base)]);
        for (number, size) in runs.filter(|(_, size)| !size.is_empty()) {
            let [blocks, filters] = TREE.run_names(number).map(|name| read.open_table(rows_named(&name)).unwrap());
            let mut filters = filters.iter().unwrap().map(Result::unwrap);
            let mut sum = RunSize::default();
            for (last_key, block) in blocks.iter().unwrap().map(Result::unwrap) {
                let rows = super::block::decode(last_key.value(), block.value()).unwrap();
                assert_eq!(PackedRows(&rows).last().unwrap().key, last_key.value());
                assert_eq!(filters.next().unwrap().0.value(), last_key.value());
                let block_size = RunSize::of_block(PackedRows(&rows), last_key.value(), block.value().len());
                sum.combine(block_size, u64::saturating_add);
            }
            assert_eq!((sum, filters.count()), (size, 0), "run {number}");
        }
        assert_eq!(layout.base.tombstones, 0);
    }
}

#[derive(Clone, Debug)]
enum Action {
    Flush(Vec<Write>),
    /// Crashes after this many transactions of a flush, or after the flush.
    CrashInFlush(Vec<Write>, usize),
    Crash,
    Compact(usize, Option<Moved>, bool),
    ReturnPages,
    Rewrite(usize),
    /// Receives the rows as a snapshot, in parts of this many rows.
    Snapshot(usize),
    StorePlain(PlainTables),
    SetLowDisk(bool),
    SetQuota(bool),
    Scan(Bound<Vec<u8>>, Bound<Vec<u8>>),
}

const KEYS: u8 = 90;

fn key_of(number: u8) -> Vec<u8> {
    vec![number; 1 + usize::from(number % 3)]
}

fn actions(expiry_weight: u32) -> impl Strategy<Value = Vec<Action>> {
    let value = prop_oneof![
        4 => prop::collection::vec(any::<u8>(), 0..20),
        10 => (any::<u8>(), 0_usize..60).prop_map(|(byte, length)| vec![byte; length]),
        1 => prop::collection::vec(0_u8..2, 150..400),
    ];
    let expires = prop_oneof![5 => Just(NEVER), expiry_weight => 1_u64..4];
    let write = ((0..KEYS).prop_map(key_of), prop::option::weighted(0.7, (expires, value)));
    let writes = || prop::collection::vec(write.clone(), 0..24);
    let bound = || {
        let key = || (0..KEYS).prop_map(key_of);
        prop_oneof![1 => Just(Unbounded), 2 => key().prop_map(Included), 2 => key().prop_map(Excluded)]
    };
    let moved = prop::sample::select(vec![None, Some(Moved::Everything), Some(Moved::Runs), Some(Moved::Tombstones)]);
    let action = prop_oneof![
        30 => writes().prop_map(Action::Flush),
        2 => (writes(), 0_usize..12).prop_map(|(writes, transactions)| Action::CrashInFlush(writes, transactions)),
        2 => Just(Action::Crash),
        8 => (1_usize..6, moved, any::<bool>()).prop_map(|(steps, moved, last)| Action::Compact(steps, moved, last)),
        4 => Just(Action::ReturnPages),
        8 => (1_usize..8).prop_map(Action::Rewrite),
        1 => (1_usize..20).prop_map(Action::Snapshot),
        4 => prop::sample::select(vec![PlainTables::RowsAndIndex, PlainTables::Index]).prop_map(Action::StorePlain),
        2 => prop::bool::weighted(0.2).prop_map(Action::SetLowDisk),
        1 => any::<bool>().prop_map(Action::SetQuota),
        10 => (bound(), bound()).prop_map(|(start, end)| Action::Scan(start, end)),
    ];
    prop::collection::vec(action, 1..120)
}

fn run(actions: Vec<Action>) {
    let mut fixture = Fixture::new(Limits { copied_bytes: 400, ..Limits::SMALL });
    // A snapshot from before the last actions, which may belong to a replaced file.
    let mut earlier: Option<(FlushedRows, Model)> = None;
    for (number, action) in actions.into_iter().enumerate() {
        match action {
            Action::Flush(writes) => fixture.flush(writes),
            Action::CrashInFlush(writes, transactions) => {
                fixture.flush_for(writes, transactions);
                earlier = None;
                fixture = fixture.crash();
            }
            Action::Crash => {
                earlier = None;
                fixture = fixture.crash();
            }
            Action::ReturnPages => fixture.store.return_pages(u64::MAX),
            Action::Compact(steps, moved, is_last) => {
                (0..steps).for_each(|_| _ = fixture.step(moved, is_last));
                fixture.store.remove_dropped().unwrap();
            }
            Action::Rewrite(steps) => {
                let disk = fixture.disk();
                let store = &mut fixture.store;
                if store.has_replaced_file() {
                    store.free_replaced_file();
                } else if store.is_rewriting() || store.begin_rewrite(disk) {
                    let _ = (0..steps).any(|_| fixture.rewrite_step() == RewriteProgress::Complete);
                }
            }
            Action::Snapshot(part) => {
                let rows: Vec<_> = expected(&fixture.model).map(|(key, row)| (Bytes::from(key), row.into())).collect();
                fixture.store.stage_begin(SHARD).unwrap();
                rows.chunks(part).for_each(|rows| fixture.store.stage(SHARD, rows, false).unwrap());
                fixture.store.install(SHARD, &meta(), &[]).unwrap();
            }
            Action::StorePlain(tables) => fixture.store_plain(tables),
            Action::SetLowDisk(is_low) => fixture.store.save_space(is_low),
            Action::SetQuota(has_quota) => {
                fixture.store.sizes().require_exact(has_quota.then_some(SHARD).into_iter().collect());
            }
            Action::Scan(start, end) => {
                let base = fixture.store.base(SHARD).unwrap();
                let range = (start.as_ref().map(Vec::as_slice), end.as_ref().map(Vec::as_slice));
                let in_range =
                    || expected(&fixture.model).filter(|(key, _)| RangeBounds::<[u8]>::contains(&range, &key[..]));
                assert_eq!(rows_in(&base, range, false), in_range().collect::<Vec<_>>());
                assert_eq!(rows_in(&base, range, true), in_range().rev().collect::<Vec<_>>());
                for key in (0..KEYS).map(key_of) {
                    let row = fixture.model.get(&key).map(|(version, _, value)| (*version, Bytes::from(value.clone())));
                    assert_eq!(base.get_uncached(&key).unwrap(), row);
                    assert_eq!(base.get(&key, 0).unwrap(), row, "through the block cache");
                }
            }
        }
        // Evicts a part of the cache.
        let lent_bytes = fixture.store.cache_bytes.blocks.saturating_sub(number % 5 * 4_000) as isize;
        [-lent_bytes, lent_bytes].into_iter().for_each(|bytes| fixture.store.cache.grow_by(bytes));
        fixture.assert_rows();
        fixture.assert_tables();
        if number % 8 == 0
            && let Some((base, model)) = earlier.replace((fixture.store.base(SHARD).unwrap(), fixture.model.clone()))
        {
            assert_eq!(rows_in(&base, (Unbounded, Unbounded), false), expected(&model).collect::<Vec<_>>());
        }
    }
    fixture.compact_all();
    fixture.assert_rows();
    assert_eq!((fixture.layout().runs.len(), fixture.store.sizes().of(SHARD)), (0, fixture.exact_size()));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn blocks_match_a_map(actions in actions(0)) {
        run(actions);
    }

    #[test]
    fn blocks_with_expiring_rows_match_a_map(actions in actions(15)) {
        run(actions);
    }
}

/// Returns a put of about 124 bytes, of which half are random.
fn put(number: u32, rng: &mut SmallRng) -> Write {
    let mut value: Vec<u8> = (0..100).collect();
    rng.fill(&mut value[..50]);
    (format!("key:{number:020}").into_bytes(), Some((NEVER, value)))
}

const ROWS: u32 = 30_000;

fn loaded(may_use_blocks: bool, rng: &mut SmallRng) -> Fixture {
    let mut fixture = Fixture::new(Limits { step_bytes: 32 << 10, ..Limits::USUAL });
    let rows = (0..ROWS).map(|number| put(number, rng));
    if may_use_blocks {
        fixture.flush(rows);
    } else {
        fixture.version = 1;
        fixture.model = rows.filter_map(|(key, row)| Some((key, (1, NEVER, row?.1)))).collect();
        fixture.store_plain(PlainTables::RowsAndIndex);
    }
    fixture
}

fn disk_bytes(fixture: &Fixture) -> u64 {
    fixture.store.usage().unwrap().disk_bytes
}

#[test]
fn ascending_rows_fill_the_pages_of_the_base() {
    let rng = &mut SmallRng::seed_from_u64(1);
    let (plain, blocks) = (loaded(false, rng), loaded(true, rng));
    let Layout { runs, base, .. } = blocks.layout();
    assert_eq!(runs, []);
    assert!(base.block_bytes * 100 > base.disk_bytes * 85, "{base:?}");
    assert!(disk_bytes(&blocks) * 10 < disk_bytes(&plain) * 6, "{} of {}", disk_bytes(&blocks), disk_bytes(&plain));
    assert!(disk_bytes(&blocks).abs_diff(base.disk_bytes) < base.disk_bytes / 10, "{}, {base:?}", disk_bytes(&blocks));
}

#[test]
fn scattered_rows_keep_runs_few_and_small() {
    let rng = &mut SmallRng::seed_from_u64(2);
    let mut fixture = loaded(true, rng);
    let (mut runs_max, mut tier_max) = (0, 0);
    for _ in 0..120 {
        // A third of the rows are new.
        fixture.flush((0..150).map(|_| put(rng.random_range(0..ROWS * 3 / 2), rng)));
        let layout = fixture.layout();
        assert!(layout.runs.iter().map(|run| run.size.bytes).sum::<u64>() < layout.base.bytes * 3 / 10);
        runs_max = runs_max.max(layout.runs.len());
        tier_max = layout.runs.iter().map(|run| run.tier).fold(tier_max, u32::max);
    }
    assert!((6..=13).contains(&runs_max) && tier_max >= 2, "{runs_max} runs, tier {tier_max}");
    let (estimate, exact) = (fixture.store.sizes().of(SHARD).rows, fixture.exact_size().rows);
    assert!(estimate.abs_diff(exact) < exact / 30, "{estimate} for {exact} rows");
    fixture.assert_rows();
    let base = fixture.store.base(SHARD).unwrap();
    for (key, (version, _, value)) in fixture.model.iter().step_by(37) {
        assert_eq!(base.get_uncached(key).unwrap(), Some((*version, value.clone().into())));
        let mut before = base.range((Unbounded, Excluded(key)), true).unwrap();
        let expected = fixture.model.range::<[u8], _>((Unbounded, Excluded(&key[..]))).next_back();
        assert_eq!(before.next().unwrap().map(|row| row.key().to_vec()).as_ref(), expected.map(|(key, _)| key));
    }
}

#[test]
fn idle_merge_leaves_one_run_and_the_same_base() {
    let rng = &mut SmallRng::seed_from_u64(9);
    let mut fixture = loaded(true, rng);
    (0..3).for_each(|_| fixture.flush((0..150).map(|_| put(rng.random_range(0..ROWS), rng))));
    let Layout { base, runs, .. } = fixture.layout();
    while fixture.layout().idle_merge().is_some() {
        fixture.compact_once();
    }
    assert_eq!((runs.len(), fixture.layout().runs.len(), fixture.layout().base), (3, 1, base));
    fixture.assert_rows();
}

#[test]
fn old_read_snapshot_pins_the_later_syncs() {
    let fixture = Fixture::new(Limits::USUAL);
    let old = fixture.store.base(SHARD).unwrap();
    (0..4).for_each(|_| fixture.store.sync_steps().unwrap());
    let _new = fixture.store.base(SHARD).unwrap();
    assert_eq!(fixture.store.pinned_syncs(), 4);
    drop(old);
    assert_eq!(fixture.store.pinned_syncs(), 0);
}

#[test]
fn index_stays_small_while_keys_are_renewed() {
    let rng = &mut SmallRng::seed_from_u64(10);
    let mut fixture = loaded(true, rng);
    let entries = |fixture: &Fixture| fixture.store.base(SHARD).unwrap().expired(&[], NEVER, usize::MAX).unwrap().len();
    for expires in 1..=200 {
        fixture.flush((0..100).map(|number| (put(number * 300, rng).0, Some((expires, vec![])))));
        assert!(entries(&fixture) <= 2_000, "{} entries after {expires} renewals", entries(&fixture));
    }
    assert!(entries(&fixture) > 100, "flushes leave outdated entries");
    fixture.assert_rows();
    fixture.compact_all();
    assert_eq!(entries(&fixture), 100);
}

#[test]
fn merge_keeps_the_entry_that_a_newer_run_needs() {
    let rng = &mut SmallRng::seed_from_u64(11);
    let mut fixture = loaded(true, rng);
    for expires in [5, 6, 5] {
        fixture.flush((0..100).map(|number| (put(number * 300, rng).0, Some((expires, vec![])))));
    }
    assert!(fixture.store.compact(TREE, &Step::Merge(1..2), StepSpace::ample(1 << 20)).unwrap());
    fixture.assert_rows();
}

#[test]
fn quota_makes_the_size_exact_under_writes() {
    let rng = &mut SmallRng::seed_from_u64(3);
    let mut fixture = loaded(true, rng);
    let mut flush = |fixture: &mut Fixture| fixture.flush((0..150).map(|_| put(rng.random_range(0..ROWS), rng)));
    flush(&mut fixture);
    assert!(!fixture.layout().is_size_exact);
    fixture.store.sizes().require_exact([SHARD].into());
    assert!(fixture.store.trees()[0].lacks_exact_size);
    (0..10).for_each(|_| flush(&mut fixture));
    assert!(fixture.layout().is_size_exact && !fixture.layout().runs.is_empty());
    fixture.assert_rows();
}

#[test]
fn scattered_deletes_on_a_low_disk_need_little_space() {
    for is_converted in [true, false] {
        let rng = &mut SmallRng::seed_from_u64(8);
        let mut fixture = loaded(is_converted, rng);
        let before = disk_bytes(&fixture);
        fixture.store.limits.step_blocks = 16;
        fixture.store.save_space(true);
        fixture.flush((0..ROWS).step_by(4).map(|number| (put(number, rng).0, None)));
        assert_eq!(fixture.store.trees()[0].new_tombstones, u64::from(ROWS / 4));
        let mut most = disk_bytes(&fixture);
        while fixture.compact_once() {
            fixture.store.sync().unwrap();
            most = most.max(disk_bytes(&fixture));
        }
        assert!(most < before + before / 2, "{most} bytes after {before}");
        fixture.assert_rows();
    }
}

fn random_key(number: u64, bytes: usize) -> Vec<u8> {
    let mut key = vec![0; bytes];
    SmallRng::seed_from_u64(number).fill(&mut key[..]);
    key
}

#[test]
fn merge_in_small_steps_takes_no_space() {
    for key_bytes in [200, 1_100, KEY_BYTES_MAX] {
        let mut fixture = Fixture::new(Limits::USUAL);
        fixture.store.save_space(true);
        for run in 0..4 {
            fixture.flush((run..480).step_by(4).map(|number| (random_key(number, key_bytes), Some((NEVER, vec![])))));
        }
        let before = fixture.layout().disk_bytes();
        while let Some(sources) = fixture.layout().idle_merge() {
            let space = StepSpace { disk_bytes: 128 << 10, edge_bytes: 0 };
            fixture.store.compact(TREE, &Step::Merge(sources), space).unwrap();
        }
        let after = fixture.layout().disk_bytes();
        assert_eq!(fixture.layout().runs.len(), 1);
        assert!(after <= before + before / 20, "keys of {key_bytes}: {after} bytes after {before}");
        fixture.assert_rows();
    }
}

/// Returns the most bytes that a step and its commit write, after half of the rows of many runs were deleted.
fn most_step_bytes(key_bytes: usize, step: &Step, space: StepSpace) -> u64 {
    let key = |number| random_key(number, key_bytes);
    let mut fixture = Fixture::new(Limits::USUAL);
    fixture.store.save_space(true);
    let count = (512 << 10) / key_bytes as u64;
    for run in 0..7 {
        fixture.flush((run * count..(run + 1) * count).map(|number| (key(number), Some((1 << 50, vec![1])))));
    }
    for run in 0..7 {
        fixture.flush((run..7 * count).step_by(14).map(|number| (key(number), None)));
    }
    let read_file = || std::fs::read(fixture.folder.path().join("rows.redb")).unwrap();
    let mut before = read_file();
    let runs_bytes = fixture.layout().runs_size().bytes;
    let written = (0..16).map(|_| {
        fixture.store.compact(TREE, step, space).unwrap();
        fixture.store.sync().unwrap();
        let after = read_file();
        before.resize(after.len(), 0);
        let pages = after.chunks(PAGE_BYTES).zip(before.chunks(PAGE_BYTES)).filter(|(new, old)| new != old).count();
        before = after;
        (pages * PAGE_BYTES) as u64
    });
    let most = written.max().unwrap();
    assert!(fixture.layout().runs_size().bytes < runs_bytes);
    fixture.assert_rows();
    most
}

#[test]
fn step_changes_only_as_many_runs_as_fit() {
    let tight = StepSpace { disk_bytes: 256 << 10, edge_bytes: 512 << 10 };
    for step in [Moved::Tombstones, Moved::Runs].map(Step::Compact) {
        for key_bytes in [200, 1_100, KEY_BYTES_MAX] {
            let bytes = most_step_bytes(key_bytes, &step, tight);
            assert!(bytes <= tight.disk_bytes + tight.edge_bytes, "{step:?}, keys of {key_bytes}: {bytes} bytes");
        }
    }
    let bytes = most_step_bytes(1_100, &Step::Compact(Moved::Runs), StepSpace::ample(tight.disk_bytes));
    assert!(bytes > tight.disk_bytes + tight.edge_bytes, "all edges fit: {bytes} bytes");
}

#[test]
fn conversion_needs_no_second_copy() {
    let fixture = loaded(false, &mut SmallRng::seed_from_u64(4));
    let before = disk_bytes(&fixture);
    assert_eq!(fixture.store.usage().unwrap().used_bytes, None);
    while fixture.compact_once() {
        fixture.store.sync().unwrap();
    }
    assert!(disk_bytes(&fixture) < before + before / 5, "{} bytes after {before}", disk_bytes(&fixture));
    fixture.assert_rows();
}

#[test]
fn rewrite_returns_the_space_of_deleted_rows() {
    let rng = &mut SmallRng::seed_from_u64(5);
    let mut fixture = loaded(true, rng);
    let before = disk_bytes(&fixture);
    fixture.flush((0..ROWS).filter(|number| number % 100 > 0).map(|number| (put(number, rng).0, None)));
    assert!(fixture.store.begin_rewrite(fixture.disk()));
    while fixture.rewrite_step() != RewriteProgress::Complete {}
    assert!(disk_bytes(&fixture) < before / 10, "{} bytes after {before}", disk_bytes(&fixture));
    assert_eq!(fixture.disk().list().unwrap(), ["rows.checks", "rows.redb"]);
    fixture.crash().assert_rows();
}

#[test]
fn rewrite_respects_links_and_permissions() {
    use std::os::unix::fs::PermissionsExt;
    let mut fixture = Fixture::new(Limits::USUAL);
    let [rows, link] = ["rows.redb", "link"].map(|name| fixture.folder.path().join(name));
    std::fs::set_permissions(&rows, std::fs::Permissions::from_mode(0o600)).unwrap();
    std::fs::hard_link(&rows, &link).unwrap();
    let before = std::fs::read(&link).unwrap();
    assert!(fixture.store.begin_rewrite(fixture.disk()));
    while fixture.rewrite_step() != RewriteProgress::Complete {}
    while fixture.store.free_replaced_file() {}
    assert!(std::fs::read(&link).unwrap() == before, "the other name keeps its data");
    assert_eq!(rows.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    std::fs::rename(&rows, &link).unwrap();
    std::os::unix::fs::symlink(&link, &rows).unwrap();
    assert!(!fixture.store.begin_rewrite(fixture.disk()) && rows.is_symlink());
}

#[test]
fn crash_between_the_renames_keeps_the_checksums() {
    let fixture = loaded(true, &mut SmallRng::seed_from_u64(6));
    let disk = fixture.disk();
    disk.rename("rows.checks", "smaller.checks").unwrap();
    std::fs::write(fixture.folder.path().join("rows.checks"), [7; 4096]).unwrap();
    let checksums = std::fs::read(fixture.folder.path().join("smaller.checks")).unwrap();
    let fixture = fixture.crash();
    assert!(std::fs::read(fixture.folder.path().join("rows.checks")).unwrap() == checksums);
    assert_eq!(disk.list().unwrap(), ["rows.checks", "rows.redb"]);
}

#[test]
fn flipped_bit_in_a_block_or_filter_is_never_returned() {
    let rng = &mut SmallRng::seed_from_u64(7);
    let mut fixture = loaded(true, rng);
    fixture.flush((0..150).map(|_| put(rng.random_range(0..ROWS), rng)));
    // The rewritten file has no stale pages, and the rewrite has made its checksums.
    assert!(fixture.store.begin_rewrite(fixture.disk()));
    while fixture.rewrite_step() != RewriteProgress::Complete {}
    let path = fixture.folder.path().join("rows.redb");
    for name in [BASE, fixture.layout().runs[0].number].into_iter().flat_map(|run| TREE.run_names(run)) {
        let entry = {
            let table = fixture.store.current.begin_read().unwrap().open_table(rows_named(&name)).unwrap();
            table.iter().unwrap().nth(2).unwrap().unwrap().1.value().to_vec()
        };
        fixture = fixture.reopen(0);
        let errors = Arc::new(Mutex::new(Vec::new()));
        let reported = errors.clone();
        fixture.store.on_unreadable(fixture.disk(), Box::new(move |text| reported.lock().push(text)));
        let intact = std::fs::read(&path).unwrap();
        let mut damaged = intact.clone();
        damaged[intact.windows(entry.len()).position(|bytes| bytes == entry).unwrap() + entry.len() / 2] ^= 1;
        std::fs::write(&path, damaged).unwrap();

        let read_all = || {
            let base = fixture.store.base(SHARD)?;
            let mut rows = base.range((Unbounded, Unbounded), false)?;
            while let Some(row) = rows.next()? {
                assert_eq!(row.split()?.value, fixture.model[row.key()].2);
            }
            base.read_filters((Unbounded, Unbounded))
        };
        assert!(disk_waits::permit(read_all).is_err(), "{name}");
        assert!(errors.lock()[0].contains("does not match its check"), "{name}: {:?}", errors.lock());
        std::fs::write(&path, intact).unwrap();
        fixture.disk().remove("rows.suspect").unwrap();
        fixture = fixture.crash();
    }
}
