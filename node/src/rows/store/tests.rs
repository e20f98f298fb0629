//! Tests of the store: disk space, sizes, dropped tables, page checksums.

use super::page_checksums::CHECKSUM_MISMATCH;
use super::testing::PlainTables;
use super::*;
use crate::disk::{Allocation, LocalDisk};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::fs;
use std::ops::Bound;
use std::path::Path;
use std::sync::LazyLock;

pub(super) const SHARD: ShardId = ShardId(1);
const ROWS: u32 = 400;
const VALUE_BYTES: usize = 20_000;
/// A value that cannot be compressed.
static VALUE: LazyLock<Bytes> =
    LazyLock::new(|| SmallRng::seed_from_u64(1).random_iter::<u8>().take(VALUE_BYTES).collect());

pub(super) fn meta() -> ReplicaMeta {
    let (voters, voters_outgoing, learners, learners_next) = (vec![], vec![], vec![], vec![]);
    let state = SnapshotHead { index: 1, term: 1, voters, voters_outgoing, learners, learners_next, auto_leave: false };
    ReplicaMeta {
        replica: ReplicaId(1),
        keyspace: KeyspaceId(1),
        part: Part::all(),
        replica_nodes: vec![],
        state,
        revision: 1,
    }
}

fn flush(store: &Store, rows: impl Iterator<Item = (u32, bool)>) {
    let mut table = Memtable::default();
    let value = VALUE.clone();
    for (key, is_put) in rows {
        match is_put {
            true => table.put(&key.to_be_bytes(), 1, &value, || value.clone()),
            false => table.delete(&key.to_be_bytes(), 1),
        }
    }
    let flush = ShardFlush { shard: SHARD, meta: meta(), table: Arc::new(table), shard_state: ShardState::default() };
    store.flush(&[flush], &AtomicUsize::new(0)).unwrap();
}

#[test]
#[cfg(target_os = "linux")]
fn pages_of_deleted_rows_are_returned_also_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let open = || Store { limits: Limits::USUAL, ..open_with_checksums(folder.path()).unwrap().0 };
    let mut store = open();
    store.create_replica(SHARD, &meta()).unwrap();
    for restarts in [false, true] {
        flush(&store, (0..ROWS).map(|key| (key, true)));
        let full = store.disk_bytes();
        flush(&store, (0..ROWS).step_by(2).map(|key| (key, false)));
        store.sync().unwrap();
        if restarts {
            drop(store);
            store = open();
        }
        store.return_pages(u64::MAX);
        assert!(store.disk_bytes() < full * 55 / 100, "{} of {full} bytes", store.disk_bytes());
        assert_eq!(wrong(&store).unwrap(), Vec::from_iter((0..ROWS).step_by(2)));
    }
    drop(store);
    Store::open_checked(&LocalDisk(folder.path().to_owned()), 0).unwrap();
}

#[test]
fn pages_of_unsynced_transactions_are_not_returned() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store { limits: Limits::USUAL, ..open_with_checksums(folder.path()).unwrap().0 };
    store.create_replica(SHARD, &meta()).unwrap();
    flush(&store, (0..ROWS).map(|key| (key, true)));
    flush(&store, (0..ROWS - 1).map(|key| (key, false)));
    store.sync().unwrap();
    // The staged rows take pages that the last commit lists as free, and exceed the buffer of the file.
    let mut stored = Vec::new();
    stored_row::encode_row(&mut stored, 1, u64::MAX, &VALUE);
    let rows = Vec::from_iter((0..ROWS).map(|key| (key.to_be_bytes().to_vec().into(), stored.clone().into())));
    store.stage_begin(SHARD).unwrap();
    store.stage(SHARD, &rows, false).unwrap();
    store.return_pages(u64::MAX);
    store.install(SHARD, &meta(), &[]).unwrap();
    assert_eq!(wrong(&store).unwrap(), [0; 0]);
}

#[test]
fn free_pages_agree_with_redb_in_several_regions() {
    let folder = tempfile::tempdir().unwrap();
    let disk = LocalDisk(folder.path().to_owned());
    let store = Store::open(&disk, 1 << 20).unwrap().0;
    store.create_replica(SHARD, &meta()).unwrap();
    flush(&store, (0..ROWS).map(|key| (key, true)));
    flush(&store, (0..ROWS).step_by(3).map(|key| (key, false)));
    store.current.file.set_read_only();
    drop(store);
    // redb adopts the length of a file that has grown before a crash. A region has 4 GiB.
    let file = disk.open(super::ROWS).unwrap();
    let pages = 4 << 20;
    file.resize((1 + pages) * PAGE_BYTES as u64).unwrap();
    let store = Store::open(&disk, 1 << 20).unwrap().0;
    store.sync().unwrap();
    let free = free_pages::read(&*file).unwrap();
    assert_eq!(free.ranges[..3], [1, 2, 3].map(|region| 1 + (region << 20)..1 + ((region + 1) << 20)));
    store.current.file.set_read_only();
    drop(store);
    let store = Store::open(&disk, 1 << 20).unwrap().0;
    assert_eq!(free.used, store.begin_write().unwrap().redb.stats().unwrap().allocated_pages());
}

#[test]
fn file_system_without_holes_reports_its_free_pages() {
    let store = Store { limits: Limits::USUAL, ..Store::open_in(Arc::new(Written::default()), 1 << 20).unwrap().0 };
    store.create_replica(SHARD, &meta()).unwrap();
    flush(&store, (0..ROWS).map(|key| (key, true)));
    flush(&store, (0..ROWS).step_by(2).map(|key| (key, false)));
    store.sync().unwrap();
    store.return_pages(u64::MAX);
    let percent = store.redb_space().kept_bytes() * 100 / store.disk_bytes();
    assert!((45..60).contains(&percent), "{percent} %");
}

#[test]
fn file_with_extents_gets_only_large_holes() {
    let file = Arc::new(Written { has_extents: true, ..Written::default() });
    let store = Store { limits: Limits::USUAL, ..Store::open_in(file, 1 << 20).unwrap().0 };
    store.create_replica(SHARD, &meta()).unwrap();
    flush(&store, (0..ROWS).map(|key| (key, true)));
    let returned_bytes = |first| {
        flush(&store, (first..ROWS - 1).step_by(2).map(|key| (key, false)));
        store.sync().unwrap();
        let before = store.disk_bytes();
        store.return_pages(u64::MAX);
        before - store.disk_bytes()
    };
    assert_eq!(returned_bytes(0), 0);
    assert!(store.redb_space().kept_bytes() > store.disk_bytes() * 45 / 100);
    assert!(returned_bytes(1) >= 4 << 20);
}

#[test]
fn unreadable_allocator_is_logged_once() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
    let _guard = tracing::subscriber::set_default(subscriber);
    let store = Store::open_in(Arc::new(Written::default()), 1 << 20).unwrap().0;
    for (saves_allocator, warnings) in [(true, 0), (false, 1), (false, 1), (true, 1), (false, 2)] {
        let mut txn = store.begin_write().unwrap();
        txn.redb.set_two_phase_commit(true); // writes the header last, as all our commits do
        txn.redb.set_quick_repair(saves_allocator);
        txn.redb.commit().unwrap();
        store.return_pages(u64::MAX);
        let text = fs::read_to_string(log.path()).unwrap();
        assert_eq!(text.matches("cannot read redb's allocator").count(), warnings, "{text}");
    }
}

/// Returns a memtable with rows that do not compress. Their keys start with these numbers.
fn random_rows(numbers: impl Iterator<Item = u32>, key_bytes: usize, value_bytes: usize, expires: bool) -> ShardFlush {
    let mut table = Memtable::default();
    let mut bytes = vec![0; key_bytes + value_bytes];
    for number in numbers {
        let mut rng = SmallRng::seed_from_u64(number.into());
        rng.fill(&mut bytes[..]);
        bytes[..4].copy_from_slice(&number.to_be_bytes());
        let (key, value) = bytes.split_at(key_bytes);
        let version = rng.random::<u32>().into();
        match expires {
            true => table.put_until(key, version, version, value),
            false => table.put(key, version, value, || Bytes::copy_from_slice(value)),
        }
    }
    ShardFlush { shard: SHARD, meta: meta(), table: table.into(), shard_state: ShardState::default() }
}

/// Returns the keys and the stored rows of a flush.
fn stored_rows(flush: &ShardFlush) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    for row in flush.table.sorted().part(0..flush.table.len()) {
        let crate::rows::arena::Slot::Live { version, expires, value } = row.slot else { continue };
        let mut stored = Vec::new();
        stored_row::append_row(&mut stored, version, expires, &value);
        rows.push((row.key.to_vec(), stored));
    }
    rows
}

fn store_in_memory(cache_bytes: usize) -> (Store, Arc<Written>) {
    let file = Arc::new(Written::default());
    let store = Store { limits: Limits::USUAL, ..Store::open_in(file.clone(), cache_bytes).unwrap().0 };
    store.create_replica(SHARD, &meta()).unwrap();
    (store, file)
}

#[test]
fn blocks_take_at_most_a_tenth_more_than_plain_rows() {
    for key_bytes in [16, 36, 128, 600] {
        // The worst sizes fill the pages of a plain table exactly.
        let filling = |page: usize, rows: usize| ((page - 4) / rows).checked_sub(17 + key_bytes);
        let small = [1, 2, 3, 5, 9].map(|rows| filling(PAGE_BYTES, rows));
        let large = [2, 4, 8, 16].map(|pages| filling(pages * PAGE_BYTES, 1));
        for value_bytes in small.into_iter().chain(large).flatten().chain([50, 1_300, 2_000, 4_000, 64 << 10]) {
            let rows = [random_rows(0..((2 << 20) / (key_bytes + value_bytes)) as u32, key_bytes, value_bytes, false)];
            let [plain, blocks] = [true, false].map(|is_plain| {
                let (store, file) = store_in_memory(1 << 20);
                match is_plain {
                    true => store.store_plain(SHARD, 1, &stored_rows(&rows[0]), PlainTables::RowsAndIndex).unwrap(),
                    false => store.flush(&rows, &AtomicUsize::new(0)).unwrap(),
                }
                store.sync().unwrap();
                free_pages::read(&*file).unwrap().used
            });
            assert!(blocks * 10 <= plain * 11, "{blocks} for {plain} pages, with {key_bytes} + {value_bytes} bytes");
        }
    }
}

#[test]
fn flush_that_saves_space_stays_within_its_reservation() {
    for key_bytes in [8, 128, 1_400, 2_100, 4_096] {
        for value_bytes in [0, 1_400, 2_100, 17_000, 66_000] {
            let (store, file) = store_in_memory(1 << 20);
            store.save_space(true);
            let count = ((1 << 20) / (key_bytes + value_bytes + 100)) as u32;
            // The later rows lie between the first ones, or replace them.
            for (first, expires) in [(0, true), (1, true), (0, false)] {
                let rows = random_rows((first..2 * count).step_by(2), key_bytes, value_bytes, expires);
                let reserved = flush_bytes_max(&rows.table).min(rough_flush_bytes_max(&rows.table));
                file.blocks.lock().clear();
                store.flush(&[rows], &AtomicUsize::new(0)).unwrap();
                let written = file.allocated_bytes().unwrap();
                assert!(
                    written <= reserved + SMALL_WRITE_BYTES_MAX,
                    "{written} of {reserved}, {key_bytes} + {value_bytes} bytes"
                );
            }
        }
    }
}

#[test]
fn get_reads_one_page_although_branches_exceed_the_cache() {
    let (store, file) = store_in_memory(1 << 20);
    let rows = [random_rows(0..8_000, 4, 3_000, false)];
    store.flush(&rows, &AtomicUsize::new(0)).unwrap();
    let base = store.base(SHARD).unwrap();
    file.reads.store(0, Ordering::Relaxed);
    for number in SmallRng::seed_from_u64(1).random_iter::<u32>().take(10_000) {
        assert!(base.get_uncached(&(number % 8_000).to_be_bytes()).unwrap().is_some());
    }
    assert!(file.reads.load(Ordering::Relaxed) <= 11_000, "{:?}", file.reads);
}

#[test]
fn shard_bytes_survive_restart_unless_stale() {
    let folder = tempfile::tempdir().unwrap();
    let open = || Store::open(&LocalDisk(folder.path().to_owned()), 1 << 20).unwrap().0;
    let store = open();
    store.create_replica(SHARD, &meta()).unwrap();
    let size = |store: &Store| store.sizes().of(SHARD);
    let expected = |store: &Store| {
        let mut range = store.base(SHARD).unwrap().range((Bound::Unbounded, Bound::Unbounded), false).unwrap();
        let rows: Vec<_> = std::iter::from_fn(|| range.next().unwrap()).collect();
        let bytes = rows.iter().map(|row| (row.key().len() + row.stored().len()) as u64).sum();
        ShardSize { rows: rows.len() as u64, bytes: Some(bytes) }
    };
    assert_eq!(size(&store), ShardSize { rows: 0, bytes: Some(0) });
    store.sizes().require_exact([SHARD].into());
    flush(&store, (0..20).map(|key| (key, true))); // all after the last row
    flush(&store, (10..30).map(|key| (key, key % 3 > 0))); // some rewritten, some deleted, some after the last row
    assert_eq!(size(&store), expected(&store));
    drop(store);
    let store = open();
    assert_eq!(size(&store), expected(&store));

    // A snapshot replaces the rows.
    store.stage_begin(SHARD).unwrap();
    let row = (Bytes::from_static(b"k"), Bytes::from(vec![0; 30]));
    store.stage(SHARD, &[row], true).unwrap();
    store.install(SHARD, &meta(), &[]).unwrap();
    assert_eq!((size(&store), expected(&store)), (ShardSize { rows: 1, bytes: Some(31) }, size(&store)));

    // The first release flushes without counting bytes.
    store
        .store_plain(SHARD, meta().state.index - 1, &[(b"k".to_vec(), vec![0; 30])], PlainTables::RowsAndIndex)
        .unwrap();
    drop(store);
    let store = open();
    assert_eq!(size(&store), ShardSize { rows: 1, bytes: None });
    store.sizes().require_exact([SHARD].into());
    flush(&store, (0..2).map(|key| (key, true)));
    assert_eq!(size(&store), ShardSize { rows: 3, bytes: None }, "the previous bytes are unknown");
    while !store.compact(Tree::Rows(SHARD), &Step::Compact(Moved::Everything), StepSpace::ample(1 << 20)).unwrap() {}
    assert_eq!(size(&store), expected(&store), "the conversion counts them");
    store.delete_replica(SHARD, ReplicaId(1)).unwrap();
    assert_eq!(size(&store), ShardSize::default());
}

#[test]
fn dropped_tables_are_removed_stepwise_across_restart() {
    let folder = tempfile::tempdir().unwrap();
    let open = || Store::open(&LocalDisk(folder.path().to_owned()), 1 << 20).unwrap().0;
    let tables = |store: &Store| -> Vec<String> {
        let read = store.current.begin_read().unwrap();
        let names = read.list_tables().unwrap().map(|table| table.name().to_owned());
        names.filter(|name| name.starts_with(STAGED)).collect()
    };
    let store = open();
    store.create_replica(SHARD, &meta()).unwrap();
    flush(&store, (0..ROWS).map(|key| (key, true))); // 8 MB
    store.delete_replica(SHARD, ReplicaId(1)).unwrap();
    assert!(!store.has_no_dropped_tables() && !tables(&store).is_empty());
    store.remove_dropped().unwrap();
    assert!(!store.has_no_dropped_tables());
    let left = tables(&store).len();
    // An interrupted snapshot is dropped by the next start.
    store.stage_begin(ShardId(2)).unwrap();
    store.stage(ShardId(2), &[(Bytes::from_static(b"k"), Bytes::from(vec![0; 30]))], true).unwrap();
    drop(store);
    let store = open();
    assert_eq!((store.has_no_dropped_tables(), tables(&store).len()), (false, left + 2), "its blocks and filters");
    store.create_replica(SHARD, &ReplicaMeta { replica: ReplicaId(2), ..meta() }).unwrap();
    store.sizes().require_exact([SHARD].into());
    flush(&store, (0..3).map(|key| (key, true)));
    let pieces =
        (0..10).take_while(|_| !store.has_no_dropped_tables()).map(|_| store.remove_dropped().unwrap()).count();
    assert!(store.has_no_dropped_tables() && tables(&store).is_empty() && pieces <= 2, "{pieces} pieces");
    assert_eq!(store.sizes().of(SHARD).rows, 3);
}

/// A file that records which blocks are written.
#[derive(Default)]
struct Written {
    bytes: Mutex<Vec<u8>>,
    blocks: Mutex<BTreeSet<u64>>,
    reads: AtomicUsize,
    /// Whether it has [`Allocation::Extents`]. Otherwise it has no holes.
    has_extents: bool,
}

impl DiskFile for Written {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.bytes.lock()[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        let page = PAGE_BYTES as u64;
        self.blocks.lock().extend(offset / page..(offset + bytes.len() as u64).div_ceil(page));
        Ok(())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        bytes.copy_from_slice(&self.bytes.lock()[offset as usize..][..bytes.len()]);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.bytes.lock().len() as u64)
    }

    fn allocation(&self) -> Allocation {
        if self.has_extents { Allocation::Extents } else { Allocation::Blocks }
    }

    fn punch_hole(&self, offset: u64, bytes: u64) -> io::Result<()> {
        if !self.has_extents {
            return Err(io::ErrorKind::Unsupported.into());
        }
        self.bytes.lock()[offset as usize..][..bytes as usize].fill(0);
        self.blocks.lock().retain(|page| !(offset..offset + bytes).contains(&(page * PAGE_BYTES as u64)));
        Ok(())
    }

    fn allocated_bytes(&self) -> Option<u64> {
        Some((self.blocks.lock().len() * PAGE_BYTES) as u64)
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        self.bytes.lock().resize(bytes as usize, 0);
        Ok(())
    }
}

#[test]
fn flush_batch_stays_within_its_estimate() {
    let mut rng = SmallRng::seed_from_u64(7);
    let (store, file) = store_in_memory(1 << 20);
    let mut tightest = 0.0_f64;
    for round in 0..40 {
        // The rounds range from many small rows all over the file to a few rows that each fill whole pages.
        let (rows, bytes_max) = [(2_000, 30), (40, 30), (300, 3_000), (10, 60_000)][round % 4];
        let mut table = Memtable::default();
        for _ in 0..rows {
            let key = rng.random_range(0..100_000_u32).to_be_bytes();
            let value: Bytes = (0..rng.random_range(0..bytes_max)).map(|_| rng.random::<u8>()).collect();
            match rng.random_bool(0.8) {
                true => table.put(&key, 1, &value, || value.clone()),
                false => table.delete(&key, 1),
            }
        }
        let flush =
            [ShardFlush { shard: SHARD, meta: meta(), table: Arc::new(table), shard_state: ShardState::default() }];
        let rows_done = AtomicUsize::new(0);
        let mut flushing = store.begin_flush(&flush, &rows_done);
        loop {
            let needed = flushing.bytes_needed();
            file.blocks.lock().clear();
            let is_last = flushing.write_batch().unwrap();
            let taken = (file.blocks.lock().len() * PAGE_BYTES) as u64;
            assert!(taken <= needed, "{taken} bytes were written, {needed} estimated, in round {round}");
            tightest = tightest.max(taken as f64 / needed as f64);
            if is_last {
                break;
            }
        }
    }
    // The estimate is doubled, for the removal of rows from runs.
    assert!(tightest > 0.1, "the estimate is far too high: {tightest}");
}

type Errors = Arc<Mutex<Vec<String>>>;

/// Opens a store with page checksums. Returns the store and a list that collects the errors of failed reads.
fn open_with_checksums(folder: &Path) -> Result<(Store, Errors), StoreError> {
    let disk = Arc::new(LocalDisk(folder.to_owned()));
    let (store, _) = Store::open(&*disk, 0)?;
    store.checksums().begin(&*disk);
    let errors = Errors::default();
    let reported = errors.clone();
    store.on_unreadable(disk, Box::new(move |text| reported.lock().push(text)));
    Ok((store, errors))
}

/// Returns the keys whose value is wrong or missing.
fn wrong(store: &Store) -> Result<Vec<u32>, StoreError> {
    let base = store.base(SHARD)?;
    let is_right = |key: u32| {
        let found = disk_waits::permit(|| base.get(&key.to_be_bytes(), 0))?;
        Ok(found.is_some_and(|(_, value)| value == *VALUE))
    };
    (0..ROWS).filter_map(|key| is_right(key).map(|right| (!right).then_some(key)).transpose()).collect()
}

#[test]
fn damaged_pages_never_return_wrong_rows() {
    let folder = tempfile::tempdir().unwrap();
    let (rows, checksums) = (folder.path().join(super::ROWS), folder.path().join("rows.checks"));
    let (store, _) = open_with_checksums(folder.path()).unwrap();
    store.create_replica(SHARD, &meta()).unwrap();
    flush(&store, (0..ROWS).map(|key| (key, true)));
    drop(store);
    let (intact_rows, intact_checksums) = (fs::read(&rows).unwrap(), fs::read(&checksums).unwrap());
    let (store, errors) = open_with_checksums(folder.path()).unwrap();
    assert_eq!((wrong(&store).unwrap(), &errors.lock()[..]), (vec![], &[][..]));
    drop(store);

    // Damages a random page. Reads report the damage, and so does the next start.
    let (mut rng, mut refused) = (SmallRng::seed_from_u64(7), 0);
    for _ in 0..60 {
        fs::write(&rows, &intact_rows).unwrap();
        fs::write(&checksums, &intact_checksums).unwrap();
        let (store, errors) = open_with_checksums(folder.path()).unwrap();
        let mut damaged = fs::read(&rows).unwrap();
        match rng.random_bool(0.5) {
            true => damaged[rng.random_range(PAGE_BYTES..intact_rows.len())] ^= 1 << rng.random_range(0..8_u32),
            // A misdirected write: the page itself is intact.
            false => {
                let mut page = || rng.random_range(1..intact_rows.len() / PAGE_BYTES) * PAGE_BYTES;
                let (from, to) = (page(), page());
                damaged.copy_within(from..from + PAGE_BYTES, to);
            }
        }
        fs::write(&rows, damaged).unwrap();
        match wrong(&store) {
            Ok(wrong) => assert_eq!(wrong, [0; 0], "reads succeeded, but returned wrong rows"),
            Err(_) => {
                assert!(errors.lock()[0].contains(CHECKSUM_MISMATCH), "{:?}", errors.lock());
                drop(store);
                match open_with_checksums(folder.path()) {
                    Ok((store, _)) => assert_eq!(wrong(&store).unwrap(), [0; 0], "the check missed wrong rows"),
                    Err(error) => {
                        refused += 1;
                        assert!(error.to_string().contains("rows.redb is damaged"), "{error}");
                        assert!(open_with_checksums(folder.path()).is_err(), "a later start must fail too");
                        fs::remove_file(folder.path().join(SUSPECT)).unwrap();
                    }
                }
            }
        }
    }
    assert!(refused > 10, "{refused} of 60");

    // If only the checksums are damaged, the rows are intact and get new checksums.
    fs::write(&rows, &intact_rows).unwrap();
    let mut damaged = fs::read(&checksums).unwrap();
    damaged.iter_mut().for_each(|byte| *byte ^= 1);
    fs::write(&checksums, damaged).unwrap();
    let (store, errors) = open_with_checksums(folder.path()).unwrap();
    assert_eq!((wrong(&store).unwrap(), &errors.lock()[..]), (vec![], &[][..]));
    let known = fs::read(&checksums).unwrap().as_chunks().0.iter().filter(|checksum| **checksum != [0; 4]).count();
    assert!(known > ROWS as usize, "{known} pages have checksums");
}

/// Damages the type of each page of a small store in turn, and opens the store. With `has_checksums`, they begin after the pages were
/// written, as on a new node. Returns how often the store was refused.
fn open_with_each_page_damaged(has_checksums: bool) -> usize {
    let folder = tempfile::tempdir().unwrap();
    let disk = LocalDisk(folder.path().to_owned());
    let (store, _) = Store::open(&disk, 0).unwrap();
    store.create_replica(SHARD, &meta()).unwrap();
    if has_checksums {
        store.checksums().begin(&disk);
    }
    store.current.file.set_read_only(); // closing the store would write more pages
    drop(store);
    let (rows, checksums) = (folder.path().join(super::ROWS), folder.path().join("rows.checks"));
    let (intact_rows, intact_checksums) = (fs::read(&rows).unwrap(), fs::read(&checksums).unwrap_or_default());
    let mut refused = 0;
    for page in (1..intact_rows.len() / PAGE_BYTES).filter(|page| intact_rows[page * PAGE_BYTES] != 0) {
        let mut damaged = intact_rows.clone();
        damaged[page * PAGE_BYTES] ^= 0x10;
        fs::write(&rows, damaged).unwrap();
        if has_checksums {
            assert_ne!(intact_checksums[page * 4..][..4], [0; 4], "page {page} has no checksum");
            fs::write(&checksums, &intact_checksums).unwrap();
        }
        let opened = Store::open(&disk, 0).and_then(|(store, _)| {
            // Some pages are read only by a write. The flusher reports its panic in the same way.
            store.on_unreadable(Arc::new(LocalDisk(folder.path().to_owned())), Box::new(drop));
            if catch_unwind(AssertUnwindSafe(|| store.write(|_| Ok(())))).is_err() {
                store.report_panic();
            }
            let _ = catch_unwind(AssertUnwindSafe(|| drop(store))); // closing writes, too
            Store::open(&disk, 0).map(drop)
        });
        if let Err(error) = opened {
            assert!(error.to_string().contains("rows.redb is damaged"), "page {page}: {error}");
            fs::remove_file(folder.path().join(SUSPECT)).unwrap();
            refused += 1;
        }
    }
    refused
}

#[test]
fn first_pages_of_a_new_node_get_checksums() {
    assert!(open_with_each_page_damaged(true) > 0);
}

#[test]
fn damaged_page_without_checksum_names_the_file() {
    assert!(open_with_each_page_damaged(false) > 0);
}
