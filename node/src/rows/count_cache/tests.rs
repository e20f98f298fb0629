//! Compares cached counts of a shard with a plain map.

use super::*;
use crate::log::EntryId;
use crate::rows::expiry_tests::{SHARD, flush, meta, seal};
use crate::rows::page::{PageLimits, PageReader};
use crate::rows::shard_state::ShardState;
use crate::rows::store::{FlushedRows, Store};
use crate::rows::view::View;
use bytes::Bytes;
use proptest::prelude::*;
use shkv_proto::KeyspaceId;
use shkv_proto::message::Scan;

const KEYS: u16 = 80;
const ALL: Range<&[u8]> = b"".as_slice()..AFTER_ALL_KEYS;

struct CountedShard {
    view: View,
    budget: SpanBudget,
    rows_read: usize,
}

impl CountedShard {
    /// Creates a shard with the keys below `rows`, whose spans have four rows.
    fn new(base: FlushedRows, rows: u16) -> Self {
        let view = View::new(base, ShardState::default(), EntryId::default(), 0);
        let row_bytes = SPAN_ROW_BYTES_MIN / 4;
        let budget = SpanBudget { memory: SpanMemory::default(), node_bytes: 0, shard_rows: rows.into(), row_bytes };
        let mut shard = Self { view, budget, rows_read: 0 };
        (0..rows).for_each(|key| shard.write(key, Some(NEVER)));
        shard
    }

    /// Writes a row with this expiry time, or deletes it.
    fn write(&mut self, key: u16, expires: Option<u64>) {
        self.view.revision += 1;
        match expires {
            Some(NEVER) => self.view.put(&key.to_be_bytes(), self.view.revision, b"", Bytes::new),
            Some(expires) => self.view.put_until(&key.to_be_bytes(), self.view.revision, expires, b""),
            None => self.view.delete(&key.to_be_bytes(), self.view.revision),
        }
    }

    fn read(&mut self, keys: &Range<Key>) -> (CountRead, Page) {
        let read = self.view.counts.get_mut().begin_read(keys.clone());
        let scan = Scan::range(KeyspaceId(1), keys.start.to_vec(), Some(keys.end.to_vec()));
        let limits = PageLimits { rows: 24, bytes: 1 << 20 };
        let page = PageReader::begin(&self.view, &scan, limits).read(&scan, limits).unwrap();
        self.rows_read += page.rows.len();
        (read, page)
    }

    fn count(&mut self, range: Range<&[u8]>) -> RowCount {
        self.rows_read = 0;
        let mut sum = RowCount::default();
        let mut start = Key::from(range.start);
        while start[..] < *range.end {
            let now = self.view.state.clock_ms;
            let cached = self.view.counts.get_mut().look_up(&start[..]..range.end, now, |_| false, 2, &self.budget);
            assert!(cached.misses.len() <= 2 && cached.end > start);
            for CountMiss { before, mut keys } in cached.misses {
                sum += before;
                while keys.start < keys.end {
                    let (read, page) = self.read(&keys);
                    self.view.counts.get_mut().finish_read(read, &page, &self.budget);
                    sum += RowCount::of(&page.rows);
                    keys.start = page.next.map_or(keys.end.clone(), Key::from_vec);
                }
            }
            sum += cached.after;
            start = cached.end;
        }
        sum
    }

    fn memory_bytes(&self) -> usize {
        self.budget.memory.0.load(Ordering::Relaxed)
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// Keys, and their time to live; `None` deletes them.
    Write(Range<u16>, Option<u64>),
    Pass(u64),
    Seal,
    Flush,
    Count(Range<u16>),
    CountAll,
    /// Reads a page, which is cached only by a later step.
    BeginRead(Range<u16>),
    FinishRead,
    CancelRead,
    /// Replaces the cache, as a Raft snapshot does.
    Replace,
    SpanRows(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let keys = |count_max: u16| (0..KEYS, 1..=count_max).prop_map(|(start, count)| start..start + count);
    let ttl = || prop_oneof![Just(None), Just(Some(NEVER)), (0..30_u64).prop_map(Some)];
    prop_oneof![
        30 => (keys(1), ttl()).prop_map(|(keys, ttl)| Step::Write(keys, ttl)),
        4 => (keys(20), ttl()).prop_map(|(keys, ttl)| Step::Write(keys, ttl)),
        6 => (1..8_u64).prop_map(Step::Pass),
        2 => Just(Step::Seal),
        1 => Just(Step::Flush),
        6 => keys(KEYS).prop_map(Step::Count),
        12 => Just(Step::CountAll),
        6 => keys(KEYS).prop_map(Step::BeginRead),
        6 => Just(Step::FinishRead),
        1 => Just(Step::CancelRead),
        1 => Just(Step::Replace),
        2 => (1..9_u64).prop_map(Step::SpanRows),
    ]
}

fn check_steps(steps: Vec<Step>) {
    let folder = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(&crate::disk::LocalDisk(folder.path().to_owned()), 1 << 20).unwrap();
    store.create_replica(SHARD, &meta(0)).unwrap();
    let mut shard = CountedShard::new(store.base(SHARD).unwrap(), KEYS);
    let mut model = BTreeMap::from_iter((0..KEYS).map(|key| (key, NEVER)));
    let mut reads = Vec::new();
    let key_of = |key: u16| Key::from(&key.to_be_bytes());
    for step in steps {
        let now = shard.view.state.clock_ms;
        model.retain(|_, expires| *expires > now);
        let expected = |keys: Range<u16>| RowCount {
            rows: model.range(keys.clone()).count() as u64,
            expiring: model.range(keys).filter(|(_, expires)| **expires != NEVER).count() as u64,
        };
        match step {
            Step::Write(keys, ttl) => {
                let expires = ttl.map(|ttl| now.saturating_add(ttl));
                for key in keys {
                    shard.write(key, expires);
                    model.insert(key, expires.unwrap_or(0));
                }
            }
            Step::Pass(ms) => shard.view.state.clock_ms += ms,
            Step::Seal => seal(&mut shard.view),
            Step::Flush => flush(&mut shard.view, &store),
            Step::Count(keys) => assert_eq!(shard.count(&key_of(keys.start)[..]..&key_of(keys.end)), expected(keys)),
            Step::CountAll => assert_eq!(shard.count(ALL), expected(0..u16::MAX)),
            Step::BeginRead(keys) => reads.push(shard.read(&(key_of(keys.start)..key_of(keys.end)))),
            Step::FinishRead => {
                if let Some((read, page)) = reads.pop() {
                    shard.view.counts.get_mut().finish_read(read, &page, &shard.budget);
                }
            }
            Step::CancelRead => drop(reads.pop()),
            Step::Replace => *shard.view.counts.get_mut() = CountCache::default(),
            Step::SpanRows(rows) => shard.budget.row_bytes = SPAN_ROW_BYTES_MIN / rows,
        }
        let spans = shard.view.counts.get_mut().spans.iter();
        let bytes: usize = spans.map(|(start, span)| span_bytes(start, &span.end)).sum();
        assert_eq!(shard.memory_bytes(), bytes);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(30))]

    #[test]
    fn cached_counts_agree_with_a_plain_map(steps in prop::collection::vec(step(), 0..600)) {
        check_steps(steps);
    }
}

#[test]
fn count_reads_only_the_spans_that_have_changed() {
    let mut shard = CountedShard::new(FlushedRows::empty(), 1_000);
    shard.count(ALL);
    (0..1_000).for_each(|key| shard.write(key, Some(NEVER)));
    assert_eq!(shard.count(ALL).rows, 1_000);
    assert_eq!(shard.rows_read, 0);
    (0..10).for_each(|at| shard.write(at * 100, None));
    assert_eq!(shard.count(ALL).rows, 990);
    assert_eq!(shard.rows_read, 30);
}

#[test]
fn span_with_a_locked_key_is_a_miss() {
    let mut shard = CountedShard::new(FlushedRows::empty(), 40);
    shard.count(ALL);
    let is_locked = |keys: Range<&[u8]>| keys.contains(&&[0, 9][..]);
    let misses = shard.view.counts.get_mut().look_up(ALL, 0, is_locked, 8, &shard.budget).misses;
    assert!(matches!(&misses[..], [miss] if miss.keys.start[..] == [0, 8] && miss.keys.end[..] == [0, 12]));
}

#[test]
fn cache_empties_when_counts_stop() {
    let mut shard = CountedShard::new(FlushedRows::empty(), 1_000);
    shard.count(ALL);
    (1_000..2_250).for_each(|key| shard.write(key, Some(NEVER)));
    assert_eq!(shard.memory_bytes(), 0);
}

#[test]
fn spans_grow_with_the_node_and_keep_its_limit() {
    let mut shard = CountedShard::new(FlushedRows::empty(), 1_000);
    shard.count(ALL);
    let before = shard.memory_bytes();
    shard.budget.node_bytes = 100 << 30;
    assert_eq!(shard.count(ALL).rows, 1_000);
    assert!(shard.rows_read == 0 && shard.memory_bytes() < before / 5);

    let mut shard = CountedShard::new(FlushedRows::empty(), 1_000);
    shard.budget.memory.0.store(MEMORY_BYTES_MAX - 1_000, Ordering::Relaxed);
    assert_eq!([shard.count(ALL).rows, shard.count(ALL).rows], [1_000; 2]);
    assert!(shard.memory_bytes() <= MEMORY_BYTES_MAX);
}
