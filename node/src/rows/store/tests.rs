//! Tests of the store: disk space, sizes, dropped tables, page checksums.

use super::page_checksums::CHECKSUM_MISMATCH;
use super::*;
use crate::disk::LocalDisk;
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
fn space_of_deleted_rows_is_counted_and_reused() {
    let folder = tempfile::tempdir().unwrap();
    let store =
        Store { limits: Limits::USUAL, ..Store::open(&LocalDisk(folder.path().to_owned()), 1 << 20).unwrap().0 };
    let taken =
        || std::os::unix::fs::MetadataExt::blocks(&fs::metadata(folder.path().join("rows.redb")).unwrap()) * 512;
    store.create_replica(SHARD, &meta()).unwrap();
    flush(&store, (0..ROWS).map(|key| (key, true)));
    let (full, half) = (taken(), u64::from(ROWS / 2) * VALUE_BYTES as u64);
    assert_eq!(store.redb_space().bytes(), 0);
    flush(&store, (0..ROWS).step_by(2).map(|key| (key, false)));
    assert!(
        store.redb_space().bytes() + (full - taken().min(full)) >= half,
        "{} of {half}",
        store.redb_space().bytes()
    );
    flush(&store, (ROWS..ROWS + ROWS / 4).map(|key| (key, true)));
    assert!(taken() <= full + half / 4, "{} bytes after {full}", taken());
    // When no rows are left, the file system gets most of the space back.
    flush(&store, (0..2 * ROWS).map(|key| (key, false)));
    (0..20).for_each(|_| store.flush(&[], &AtomicUsize::new(0)).unwrap());
    assert!(store.redb_space().bytes() + full - taken().min(full) >= half, "{} bytes after {full}", taken());
}

#[test]
fn shard_bytes_survive_restart_unless_stale() {
    let folder = tempfile::tempdir().unwrap();
    let open =
        || Store { may_use_blocks: false, ..Store::open(&LocalDisk(folder.path().to_owned()), 1 << 20).unwrap().0 };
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
    let mut later = meta();
    later.state.index += 1;
    store.write(|txn| put_meta(txn, SHARD, &later)).unwrap();
    drop(store);
    let store = open();
    assert_eq!(size(&store), ShardSize { rows: 1, bytes: None });
    flush(&store, (0..2).map(|key| (key, true)));
    assert_eq!(size(&store), ShardSize { rows: 3, bytes: None }, "the previous bytes are unknown");
    let store = Store { may_use_blocks: true, ..store };
    while !store.sweep_runs(SHARD).unwrap() {}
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
    let all = u64::from(ROWS) * VALUE_BYTES as u64;
    store.delete_replica(SHARD, ReplicaId(1)).unwrap();
    assert_eq!((store.is_swept(), tables(&store).len()), (false, 1));
    store.sweep().unwrap();
    assert!(
        !store.is_swept() && (all / 3..all).contains(&store.redb_space().bytes()),
        "{} of {all}",
        store.redb_space().bytes()
    );
    // An interrupted snapshot is dropped by the next start.
    store.stage_begin(ShardId(2)).unwrap();
    store.stage(ShardId(2), &[(Bytes::from_static(b"k"), Bytes::from(vec![0; 30]))], true).unwrap();
    drop(store);
    let store = open();
    assert_eq!((store.is_swept(), tables(&store).len()), (false, 3));
    store.create_replica(SHARD, &ReplicaMeta { replica: ReplicaId(2), ..meta() }).unwrap();
    flush(&store, (0..3).map(|key| (key, true)));
    let pieces = (0..10).take_while(|_| !store.is_swept()).map(|_| store.sweep().unwrap()).count();
    assert!(store.is_swept() && tables(&store).is_empty() && pieces <= 2, "{pieces} pieces");
    assert_eq!(store.sizes().of(SHARD).rows, 3);
}

/// A file that records which blocks are written.
#[derive(Default)]
struct Written {
    bytes: Mutex<Vec<u8>>,
    blocks: Mutex<BTreeSet<u64>>,
}

impl DiskFile for Written {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.bytes.lock()[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        let page = PAGE_BYTES as u64;
        self.blocks.lock().extend(offset / page..(offset + bytes.len() as u64).div_ceil(page));
        Ok(())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        bytes.copy_from_slice(&self.bytes.lock()[offset as usize..][..bytes.len()]);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.bytes.lock().len() as u64)
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        self.bytes.lock().resize(bytes as usize, 0);
        Ok(())
    }
}

#[test]
fn flush_batch_stays_within_its_estimate() {
    check_estimates(false, false);
    check_estimates(true, false);
    check_estimates(true, true);
}

fn check_estimates(may_use_blocks: bool, is_low: bool) {
    let (file, mut rng) = (Arc::new(Written::default()), SmallRng::seed_from_u64(7));
    let store = Store { may_use_blocks, limits: Limits::USUAL, ..Store::open_in(file.clone(), 1 << 20).unwrap().0 };
    store.redb_space().set_low(is_low);
    store.create_replica(SHARD, &meta()).unwrap();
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
    // The estimate for blocks is doubled, for the removal of rows from runs.
    let tightest_min = if may_use_blocks { 0.1 } else { 0.2 };
    assert!(tightest > tightest_min, "the estimate is far too high: {tightest}");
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
        let found = base.get(&key.to_be_bytes(), 0)?;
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
    let known = fs::read(&checksums).unwrap().chunks_exact(4).filter(|checksum| *checksum != [0; 4]).count();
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

#[test]
fn space_of_deleted_rows_is_found_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let open =
        || Store { limits: Limits::USUAL, ..Store::open(&LocalDisk(folder.path().to_owned()), 1 << 20).unwrap().0 };
    let surveyed = |store: &Store| {
        let mut survey = SpaceSurvey::begin(store.redb_space());
        while !store.survey_step(&mut survey).unwrap() {}
        store.redb_space().bytes()
    };
    let store = open();
    store.create_replica(SHARD, &meta()).unwrap();
    flush(&store, (0..ROWS).map(|key| (key, true)));
    let all = u64::from(ROWS) * VALUE_BYTES as u64;
    assert!(surveyed(&store) < all / 10, "{} of {all} bytes are free in a full file", store.redb_space().bytes());
    flush(&store, (0..ROWS / 2).map(|key| (key, false)));
    drop(store);
    let store = open();
    assert_eq!(store.redb_space().bytes(), 0);
    let found = surveyed(&store);
    assert!((all / 3..all).contains(&found), "{found} of {all} bytes are free");
}
