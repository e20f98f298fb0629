//! Tests with more rows than memory: what stays cached, and what is read one page after another.

use super::page_checksums::PAGE_BYTES;
use super::tests::{SHARD, meta};
use super::{Access, FlushedRows, Limits, Moved, Pins, ShardFlush, Step, StepSpace, Store, Tree, if_cached, readers};
use crate::disk::DiskFile;
use crate::log::EntryId;
use crate::rows::memtable::Memtable;
use crate::rows::shard_state::ShardState;
use crate::rows::view::View;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Bound::Unbounded;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

pub const ROWS: u32 = 16_000;
const VALUE_BYTES: usize = 400;
pub const LARGE_CACHE: usize = 256 << 20;
const SMALL_CACHE: usize = 1 << 20;

/// A file with a model of the system's cache.
struct ColdFile {
    file: File,
    state: Mutex<PageCache>,
}

#[derive(Default)]
struct PageCache {
    offsets: BTreeSet<u64>,
    /// Number of pages that were read from the disk, and of those that no other read could overlap.
    misses: usize,
    serial_misses: usize,
}

impl DiskFile for ColdFile {
    fn read_in_memory(&self, bytes: &mut [u8], offset: u64) -> io::Result<bool> {
        DiskFile::read_at(&self.file, bytes, offset).map(|()| self.state.lock().offsets.contains(&offset))
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        state.misses += usize::from(state.offsets.insert(offset));
        state.serial_misses += usize::from(!readers::is_reader());
        DiskFile::read_at(&self.file, bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.state.lock().offsets.extend((offset..offset + bytes.len() as u64).step_by(PAGE_BYTES));
        DiskFile::write_at(&self.file, bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn bytes(&self) -> io::Result<u64> {
        DiskFile::bytes(&self.file)
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        DiskFile::resize(&self.file, bytes)
    }
}

pub struct Fixture {
    file: Arc<ColdFile>,
    store: Store,
}

/// Returns the key of a row. Keys with a suffix are absent.
pub fn key(number: u32) -> [u8; 4] {
    number.to_be_bytes()
}

fn version(base: &FlushedRows, key: &[u8], access: &Access) -> Option<Option<u64>> {
    if_cached(base.head(key, access)).unwrap().map(|head| head.map(|head| head.version))
}

fn sealed(numbers: impl Iterator<Item = u32>, version: u64, value_bytes: usize) -> ShardFlush {
    let mut rng = SmallRng::seed_from_u64(version);
    let mut table = Memtable::default();
    let mut value = vec![0; value_bytes];
    for number in numbers {
        rng.fill(&mut value[..]);
        table.put(&key(number), version, &value, || value.clone().into());
    }
    ShardFlush { shard: SHARD, meta: meta(), table: table.into(), shard_state: ShardState::default() }
}

impl Fixture {
    /// Returns [`ROWS`] rows of version 1, none of which is cached.
    pub fn cold(cache_bytes: usize) -> Self {
        let file = Arc::new(ColdFile { file: tempfile::tempfile().unwrap(), state: Mutex::default() });
        let fixture = Self::open(file, cache_bytes);
        fixture.store.create_replica(SHARD, &meta()).unwrap();
        fixture.flush(0..ROWS, 1, VALUE_BYTES);
        fixture.restart(cache_bytes)
    }

    fn open(file: Arc<ColdFile>, cache_bytes: usize) -> Self {
        let mut store = Store::open_in(file.clone(), cache_bytes).unwrap().0;
        store.limits = Limits::USUAL;
        *file.state.lock() = PageCache::default();
        Self { file, store }
    }

    fn restart(self, cache_bytes: usize) -> Self {
        drop(self.store);
        Self::open(self.file, cache_bytes)
    }

    fn flush(&self, numbers: impl Iterator<Item = u32>, version: u64, value_bytes: usize) {
        self.store.flush(&[sealed(numbers, version, value_bytes)], &AtomicUsize::new(0)).unwrap();
    }

    fn compact(&self) {
        assert!(!self.store.trees().is_empty(), "there is a run");
        while !self.store.trees().is_empty() {
            let space = StepSpace::ample(Limits::USUAL.step_disk_bytes);
            self.store.compact(Tree::Rows(SHARD), &Step::Compact(Moved::Everything), space).unwrap();
        }
    }

    fn base(&self) -> FlushedRows {
        self.store.base(SHARD).unwrap()
    }

    /// Returns the rows as a node has them, which asserts that only readers wait for the disk.
    pub fn served_view(&self) -> View {
        self.store.current.file.on_unreadable(Arc::new(|error| panic!("{error}")));
        View::new(self.base(), ShardState::default(), EntryId::default(), 1)
    }

    #[track_caller]
    pub fn assert_parallel(&self) {
        let PageCache { misses, serial_misses, .. } = *self.file.state.lock();
        assert!(misses > 500 && serial_misses < misses / 10, "{serial_misses} of {misses} pages were read singly");
    }
}

#[test]
fn slow_reader_does_not_cache_an_old_row() {
    let fixture = Fixture::cold(LARGE_CACHE);
    let slow = fixture.base();
    // It has the filters around the first row, and none around the last.
    version(&slow, &[], &Access::DISK);
    for _ in 0..4 {
        fixture.flush([0, ROWS - 1].into_iter(), 2, VALUE_BYTES); // until new blocks are no longer cached
    }
    let current = fixture.base();
    for key in [key(0), key(ROWS - 1)] {
        assert_eq!(version(&slow, &key, &Access::DISK), Some(Some(1)));
        assert_eq!(version(&current, &key, &Access::DISK), Some(Some(2)));
        assert_eq!(version(&fixture.base(), &key, &Access::DISK), Some(Some(2)));
        assert_eq!(version(&slow, &key, &Access::DISK), Some(Some(1)));
    }
}

#[test]
fn cached_rows_survive_flushes_and_compaction() {
    let fixture = Fixture::cold(LARGE_CACHE);
    let found = |access: &Access| {
        let base = fixture.base();
        (0..ROWS).step_by(10).filter(|number| version(&base, &key(*number), access) == Some(Some(1))).count()
    };
    assert_eq!([&Access::MEMORY, &Access::DISK].map(found), [0, 1_600]);
    fixture.flush((1..ROWS).step_by(20), 2, VALUE_BYTES);
    assert_eq!(found(&Access::MEMORY), 1_600);
    (0..4).for_each(|_| fixture.flush(ROWS..=ROWS, 3, VALUE_BYTES));
    fixture.compact();
    assert_eq!(found(&Access::MEMORY), 1_600);
}

#[test]
fn hot_row_survives_a_flush_that_outlasts_the_cache() {
    let fixture = Fixture::cold(LARGE_CACHE);
    let hot = Access { may_wait: true, pins: Some(Pins::default()) };
    let before = fixture.base();
    assert_eq!(version(&before, &key(1), &hot), Some(Some(1)));
    let flushes = [sealed((0..ROWS).step_by(5), 2, 10)];
    let rows_done = AtomicUsize::new(0);
    let mut flush = fixture.store.begin_flush(&flushes, &rows_done);
    assert!(!flush.write_batch().unwrap());
    fixture.store.cache.grow_by(-(LARGE_CACHE as isize));
    fixture.store.cache.grow_by(LARGE_CACHE as isize);
    while !flush.write_batch().unwrap() {}
    assert!(!fixture.store.trees().is_empty(), "there is a run");
    assert_eq!(version(&fixture.base(), &key(1), &Access::MEMORY), Some(Some(1)));
}

#[test]
fn rows_that_are_only_written_take_little_memory() {
    let fixture = Fixture::cold(LARGE_CACHE);
    let _before = fixture.base();
    fixture.flush(0..ROWS, 2, VALUE_BYTES);
    let _after = fixture.base();
    assert!(fixture.store.cache.bytes() < ROWS as usize * VALUE_BYTES / 10);
}

#[test]
fn absent_keys_read_few_pages() {
    let fixture = Fixture::cold(LARGE_CACHE);
    let base = fixture.base();
    for number in (0..ROWS).step_by(10) {
        assert_eq!(version(&base, &[&key(number)[..], b"x"].concat(), &Access::DISK), Some(None));
    }
    assert!(fixture.file.state.lock().misses < 160);
}

#[test]
fn cache_stays_within_its_size() {
    let fixture = Fixture::cold(SMALL_CACHE);
    let base = fixture.base();
    for number in (0..ROWS).map(|number| number * 7_919 % ROWS) {
        assert_eq!(version(&base, &key(number), &Access::DISK), Some(Some(1)));
        assert!(fixture.store.cache.bytes() <= SMALL_CACHE / 4);
    }
}

#[test]
fn large_rows_are_left_to_other_threads() {
    let fixture = Fixture::cold(LARGE_CACHE);
    fixture.flush(0..1, 2, 1 << 20);
    let base = fixture.base();
    assert_eq!([&Access::DISK, &Access::MEMORY].map(|access| version(&base, &key(0), access)), [Some(Some(2)), None]);
}

#[test]
fn scans_read_ahead() {
    for reverse in [false, true] {
        let fixture = Fixture::cold(SMALL_CACHE);
        let mut rows = fixture.base().range((Unbounded, Unbounded), reverse).unwrap();
        assert_eq!(std::iter::from_fn(|| rows.next().unwrap()).count(), ROWS as usize);
        fixture.assert_parallel();
    }
}

#[test]
fn compaction_reads_ahead() {
    let fixture = Fixture::cold(SMALL_CACHE);
    fixture.flush((0..ROWS).step_by(13), 2, VALUE_BYTES);
    let fixture = fixture.restart(SMALL_CACHE);
    fixture.compact();
    fixture.assert_parallel();
}

#[test]
fn scattered_rows_of_a_kilobyte_do_not_read_a_page_each() {
    let fixture = Fixture::cold(SMALL_CACHE);
    fixture.flush((0..ROWS).step_by(16), 2, 1_000);
    assert!(fixture.file.state.lock().misses < 100);
}

#[test]
fn flush_reads_replaced_rows_ahead() {
    let fixture = Fixture::cold(SMALL_CACHE);
    fixture.store.sizes().require_exact([SHARD].into());
    fixture.flush((0..ROWS).step_by(13), 2, VALUE_BYTES);
    fixture.assert_parallel();
}

#[test]
fn removal_of_a_replica_reads_ahead() {
    let fixture = Fixture::cold(SMALL_CACHE);
    fixture.store.delete_replica(SHARD, meta().replica).unwrap();
    while !fixture.store.has_no_dropped_tables() {
        fixture.store.remove_dropped().unwrap();
    }
    fixture.assert_parallel();
}
