//! Tests of the write-ahead log on a disk with torn writes, lost writes, bit rot, failing syncs and too little space.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

mod full;
mod growth;
mod newer;
use bytes::Bytes;
use proptest::prelude::*;
use shkv_node::disk::{Disk, DiskFile};
use shkv_node::log::format::{
    ENTRY_FIXED_BYTES, RECORD_HEADER_BYTES, Record, RecordPosition, SEGMENT_HEADER_BYTES, SegmentHeader, record_bytes,
};
use shkv_node::log::records::RecordBatch;
use shkv_node::log::recover::Recovered;
use shkv_node::log::writer::{LogWriteId, LogWriter};
use shkv_node::log::{EntryId, HardState, Log, LogEntry, LogError, ShardWrite};
use shkv_proto::{NodeId, ShardId};
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};

const NODE: NodeId = NodeId(5);
const SEGMENT: u64 = 16 << 10;
const SECTOR: usize = 512;

/// The content of a file.
#[derive(Clone, Default)]
struct Content {
    durable: Vec<u8>,
    /// Writes since the last sync, in order.
    pending: Vec<(usize, Vec<u8>)>,
    /// Writes that never reached the disk, although the page cache contains them.
    failed: Vec<(usize, Vec<u8>)>,
}

impl Content {
    fn visible(&self) -> Vec<u8> {
        with_writes(&self.durable, self.failed.iter().chain(&self.pending))
    }
}

fn with_writes<'a>(bytes: &[u8], writes: impl IntoIterator<Item = &'a (usize, Vec<u8>)>) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for (at, piece) in writes {
        bytes[*at..*at + piece.len()].copy_from_slice(piece);
    }
    bytes
}

#[derive(Default)]
struct State {
    files: BTreeMap<String, Arc<Mutex<Content>>>,
    free: Option<u64>,
    copy_fails: bool,
    fail_sync: bool,
    /// For each file that was created ahead of its use: what `has_time` returned when three quarters of the file were written.
    had_time: Vec<bool>,
}

/// A disk in memory.
#[derive(Clone, Default)]
struct TestDisk(Arc<Mutex<State>>);

struct TestFile(TestDisk, Arc<Mutex<Content>>);

impl TestDisk {
    /// Returns the disk after a crash. `survives` decides for each sector that was not synced whether it was written.
    fn after_crash(&self, mut survives: impl FnMut() -> bool) -> Self {
        let after = Self::default();
        for (name, file) in &self.0.lock().unwrap().files {
            let content = file.lock().unwrap();
            let mut bytes = content.durable.clone();
            for (at, piece) in &content.pending {
                let mut from = 0;
                while from < piece.len() {
                    let to = ((at + from) / SECTOR * SECTOR + SECTOR - at).min(piece.len());
                    if survives() {
                        bytes[at + from..at + to].copy_from_slice(&piece[from..to]);
                    }
                    from = to;
                }
            }
            let content = Content { durable: bytes, ..Content::default() };
            after.0.lock().unwrap().files.insert(name.clone(), Arc::new(Mutex::new(content)));
        }
        after
    }

    fn flip(&self, name: &str, at: usize) {
        self.0.lock().unwrap().files[name].lock().unwrap().durable[at] ^= 0x10;
    }

    fn names(&self) -> Vec<String> {
        self.0.lock().unwrap().files.keys().filter(|name| name.ends_with(".log")).cloned().collect()
    }
}

impl Disk for TestDisk {
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.0.lock().unwrap();
        if let Some(free) = &mut state.free {
            *free = free.checked_sub(bytes).ok_or(io::ErrorKind::StorageFull)?;
        }
        let content = Arc::new(Mutex::new(Content { durable: vec![0; bytes as usize], ..Content::default() }));
        let before = state.files.insert(name.into(), content.clone());
        if before.is_some() {
            return Err(io::Error::other(format!("{name} is created twice")));
        }
        Ok(Arc::new(TestFile(self.clone(), content)))
    }

    fn create_ahead(&self, name: &str, bytes: u64, has_time: &dyn Fn(u64) -> bool) -> io::Result<Arc<dyn DiskFile>> {
        let had_time = has_time(bytes / 4 * 3);
        self.0.lock().unwrap().had_time.push(had_time);
        self.create(name, bytes)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let content = self.0.lock().unwrap().files.get(name).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(TestFile(self.clone(), content)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.0.lock().unwrap();
        let file = state.files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        assert!(state.files.insert(to.into(), file).is_none(), "{to} exists already");
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().unwrap().files.remove(name).map(drop).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().unwrap().files.keys().cloned().collect())
    }
}

impl DiskFile for TestFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut content = self.1.lock().unwrap();
        assert!(offset as usize + bytes.len() <= content.durable.len(), "a write beyond the end of the file");
        if std::mem::take(&mut self.0.0.lock().unwrap().copy_fails) {
            content.pending.push((offset as usize, bytes[..bytes.len() / 2].to_vec()));
            return Err(io::ErrorKind::StorageFull.into());
        }
        content.pending.push((offset as usize, bytes.to_vec()));
        Ok(())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let now = self.1.lock().unwrap().visible();
        let from = now.get(offset as usize..offset as usize + bytes.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        bytes.copy_from_slice(from);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        if self.0.0.lock().unwrap().fail_sync {
            return Err(io::Error::other("the disk has failed"));
        }
        let mut content = self.1.lock().unwrap();
        content.durable = with_writes(&content.durable, &content.pending);
        content.pending.clear();
        Ok(())
    }

    fn drop_cached(&self) {
        self.1.lock().unwrap().failed.clear();
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.1.lock().unwrap().durable.len() as u64)
    }

    fn resize(&self, _: u64) -> io::Result<()> {
        unreachable!("the log never resizes a file")
    }
}

fn open(disk: &TestDisk) -> Result<(Log, BTreeMap<u32, Recovered>), LogError> {
    Log::open(Arc::new(disk.clone()), NODE, SEGMENT)
}

fn entry(index: u64, term: u64, bytes: usize) -> LogEntry {
    LogEntry { index, term, kind: 0, data: Bytes::from(vec![index as u8; bytes]) }
}

fn write(shard: u32, term: u64, entries: Vec<LogEntry>) -> ShardWrite {
    let commit = entries.first().map_or(0, |entry| entry.index - 1);
    ShardWrite { shard, reset: None, entries: entries.into(), hard_state: Some(HardState { term, vote: 1, commit }) }
}

#[test]
fn appended_entries_are_recovered_and_readable() {
    let disk = TestDisk::default();
    let (log, found) = open(&disk).unwrap();
    assert!(found.is_empty());
    log.append(&[write(1, 1, vec![entry(1, 1, 10), entry(2, 1, 20)]), write(2, 3, vec![entry(1, 3, 0)])]).unwrap();
    log.append(&[write(1, 2, vec![entry(2, 2, 30), entry(3, 2, 5)])]).unwrap();
    for log in [log, open(&disk).unwrap().0] {
        let entries = log.read(ShardId(1), 1, 4, u64::MAX).unwrap();
        assert_eq!(entries, [entry(1, 1, 10), entry(2, 2, 30), entry(3, 2, 5)]);
        assert_eq!(log.read(ShardId(1), 1, 4, 1).unwrap().len(), 1, "at least one entry");
        assert!(matches!(log.read(ShardId(1), 4, 5, 1), Err(LogError::Corrupt(_))));
    }
    let found = open(&disk).unwrap().1;
    assert_eq!(found[&1].terms, [1, 2, 2]);
    assert_eq!(found[&1].hard_state, HardState { term: 2, vote: 1, commit: 1 });
    assert_eq!(found[&2].terms, [3]);
}

#[test]
fn recovered_entries_are_durable() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    log.append(&[write(1, 1, vec![entry(1, 1, 10)])]).unwrap();
    disk.0.lock().unwrap().fail_sync = true;
    log.append(&[write(1, 1, vec![entry(2, 1, 10)])]).unwrap_err();
    disk.0.lock().unwrap().fail_sync = false;
    let killed = TestDisk::default();
    for (name, file) in &disk.0.lock().unwrap().files {
        killed.0.lock().unwrap().files.insert(name.clone(), Arc::new(Mutex::new(file.lock().unwrap().clone())));
        let mut content = file.lock().unwrap();
        content.failed = std::mem::take(&mut content.pending);
    }
    assert_eq!(open(&killed).unwrap().1[&1].terms, [1, 1]);
    assert_eq!(open(&killed.after_crash(|| false)).unwrap().1[&1].terms, [1, 1], "recovery syncs what it returns");
    assert_eq!(open(&disk).unwrap().1[&1].terms, [1], "only the page cache had the entry");
}

#[test]
fn segments_are_recycled_and_released_oldest_first() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    for index in 1..=200 {
        log.append(&[write(1, 1, vec![entry(index, 1, 500)])]).unwrap();
        if index == 3 {
            log.append(&[write(2, 7, vec![entry(1, 7, 10)])]).unwrap();
        }
    }
    let before = disk.names().len();
    assert!(before >= 6, "{before}");
    let nothing = log.compact(&BTreeMap::from([(1, 200), (2, 0)]), 0).unwrap();
    assert!(nothing.is_empty(), "the entry of shard 2 in the oldest segment is not flushed: {nothing:?}");
    let released = log.compact(&BTreeMap::from([(1, 150), (2, 1)]), 0).unwrap();
    assert!(disk.names().len() < before && released[&2] == 1 && (100..=150).contains(&released[&1]), "{released:?}");
    let (log, found) = open(&disk).unwrap();
    assert_eq!(found[&1].base, EntryId { index: released[&1], term: 1 });
    assert_eq!(found[&1].base.index + found[&1].terms.len() as u64, 200);
    assert_eq!(
        (found[&2].base, found[&2].hard_state.term),
        (EntryId { index: 1, term: 7 }, 7),
        "the term outlives its segment"
    );
    for index in 201..=400 {
        log.append(&[write(1, 1, vec![entry(index, 1, 500)])]).unwrap();
        log.compact(&BTreeMap::from([(1, index), (2, 1)]), 2 * SEGMENT).unwrap();
    }
    assert!(disk.names().len() <= 3, "{:?}", disk.names());
    let (log, found) = open(&disk).unwrap();
    assert_eq!(found[&1].base.index + found[&1].terms.len() as u64, 400);
    assert_eq!(log.read(ShardId(1), 400, 401, 1).unwrap(), [entry(400, 1, 500)]);
}

#[test]
fn released_segments_are_recycled() {
    let disk = TestDisk::default();
    disk.0.lock().unwrap().free = Some(1 << 30);
    let (log, _) = open(&disk).unwrap();
    let mut index = 0;
    let mut free = Vec::new();
    for _ in 0..4 {
        while log.bytes() < 16 * SEGMENT {
            index += 1;
            log.append(&[write(1, 1, vec![entry(index, 1, 500)])]).unwrap();
        }
        log.compact(&BTreeMap::from([(1, index)]), 8 * SEGMENT).unwrap();
        free.push(disk.0.lock().unwrap().free);
    }
    assert!(free.iter().all(|now| *now == free[0]), "segments are deleted and created instead of recycled: {free:?}");
}

#[test]
fn log_that_retains_nothing_keeps_one_spare() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    for index in 1..=200 {
        log.append(&[write(1, 1, vec![entry(index, 1, 500)])]).unwrap();
    }
    log.compact(&BTreeMap::from([(1, 200)]), 3 * SEGMENT).unwrap();
    log.compact(&BTreeMap::from([(1, 200)]), 0).unwrap();
    assert_eq!((disk.names().len(), disk.0.lock().unwrap().files.len()), (1, 2), "one segment and one spare");
}

#[test]
fn large_entry_gets_a_larger_segment() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    let large = LogEntry { data: Bytes::from(vec![7; 3 * SEGMENT as usize]), ..entry(2, 1, 0) };
    log.append(&[write(1, 1, vec![entry(1, 1, 10)])]).unwrap();
    log.append(&[write(1, 1, vec![large.clone()])]).unwrap();
    log.append(&[write(1, 1, vec![entry(3, 1, 10)])]).unwrap();
    let (log, found) = open(&disk).unwrap();
    assert_eq!(found[&1].terms, [1, 1, 1]);
    assert_eq!(log.read(ShardId(1), 2, 3, 1).unwrap(), [large]);
}

#[test]
fn concurrently_created_segments_do_not_collide() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let ahead = scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                log.make_spares(&|| true)?;
            }
            Ok::<(), LogError>(())
        });
        let written =
            (1..=300).try_for_each(|index| log.append(&[write(1, 1, vec![entry(index, 1, SEGMENT as usize / 2)])]));
        done.store(true, Ordering::Relaxed);
        written.unwrap();
        ahead.join().unwrap().unwrap();
    });
    let found = open(&disk).unwrap().1;
    assert_eq!(found[&1].base.index + found[&1].terms.len() as u64, 300);
}

#[test]
fn spare_segment_is_created_slowly_while_there_is_room() {
    let had_time = |wanted: &[usize], is_urgent: bool| {
        let disk = TestDisk::default();
        let (log, _) = open(&disk).unwrap();
        for (bytes, index) in wanted.iter().zip(1..) {
            log.append(&[write(1, 1, vec![entry(index, 1, *bytes)])]).unwrap();
            log.make_spares(&|| is_urgent).unwrap();
        }
        std::mem::take(&mut disk.0.lock().unwrap().had_time)
    };
    let half = SEGMENT as usize / 2;
    assert_eq!(had_time(&[10], false), [false, true], "the first segment is needed at once");
    assert_eq!(had_time(&[10], true), [false, false]);
    assert_eq!(had_time(&[10, half, half], false), [false, true, false], "half of the second segment is used already");
}

#[test]
fn reset_discards_earlier_entries() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    log.append(&[write(1, 1, vec![entry(1, 1, 10), entry(2, 1, 10)])]).unwrap();
    let reset = ShardWrite { reset: Some(EntryId { index: 90, term: 4 }), ..write(1, 5, vec![entry(91, 5, 10)]) };
    log.append(&[reset]).unwrap();
    let found = open(&disk).unwrap().1;
    assert_eq!((found[&1].base, &found[&1].terms[..]), (EntryId { index: 90, term: 4 }, &[5][..]));
}

#[test]
fn removed_shard_leaves_no_entries_and_pins_no_segments() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    for index in 1..=100 {
        log.append(&[write(1, 1, vec![entry(index, 1, 500)]), write(2, 4, vec![entry(index, 4, 100)])]).unwrap();
    }
    // The removal can be in one append with earlier entries, and with the first entries of a later replica of the shard.
    let before = write(1, 1, vec![entry(101, 1, 10)]);
    let after = ShardWrite { hard_state: None, ..write(1, 0, vec![entry(1, 9, 10)]) };
    log.append(&[before, ShardWrite::delete_shard(1)]).unwrap();
    assert!(!open(&disk).unwrap().1.contains_key(&1));
    log.append(&[ShardWrite::delete_shard(1), after]).unwrap();
    for log in [log, open(&disk).unwrap().0] {
        assert_eq!(log.read(ShardId(1), 1, 2, u64::MAX).unwrap(), [entry(1, 9, 10)]);
        assert!(log.read(ShardId(1), 2, 3, u64::MAX).is_err());
    }
    let (log, found) = open(&disk).unwrap();
    assert_eq!(
        (found[&1].base, found[&1].hard_state, &found[&1].terms[..]),
        (EntryId::default(), HardState::default(), &[9][..])
    );
    // The later replica has flushed nothing, but the entries of the first one do not pin their segments.
    let segments = disk.names().len();
    log.compact(&BTreeMap::from([(1, 0), (2, 100)]), 0).unwrap();
    assert!(disk.names().len() < segments && disk.names().len() <= 2, "{:?}", disk.names());
    log.append(&[ShardWrite::delete_shard(1)]).unwrap();
    for index in 101..=200 {
        log.append(&[write(2, 4, vec![entry(index, 4, 500)])]).unwrap();
        log.compact(&BTreeMap::from([(2, index)]), 0).unwrap();
    }
    let (log, found) = open(&disk).unwrap();
    assert!(!found.contains_key(&1) && found[&2].hard_state.term == 4, "{found:?}");
    assert!(!log.is_new());
}

#[test]
fn damage_of_durable_records_is_detected() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    for index in 1..=100 {
        log.append(&[write(1, 1, vec![entry(index, 1, 400)])]).unwrap();
    }
    drop(log);
    let names = disk.names();
    assert!(names.len() > 2);
    let refused = |damage: &dyn Fn(&TestDisk)| {
        let copy = disk.after_crash(|| false);
        damage(&copy);
        match open(&copy) {
            Err(LogError::Corrupt(text)) => text,
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("a damaged log was opened"),
        }
    };
    assert!(refused(&|disk| disk.flip(&names[0], 5_000)).contains("missing"));
    assert!(refused(&|disk| disk.flip(names.last().unwrap(), 4_096 + 60)).contains("after it is intact"));
    assert!(refused(&|disk| disk.flip(&names[1], 9)).contains("segment"));
    assert!(refused(&|disk| disk.remove(&names[1]).unwrap()).contains("missing"));
    let other = Log::open(Arc::new(disk.after_crash(|| false)), NodeId(6), SEGMENT);
    assert!(matches!(other, Err(LogError::Corrupt(text)) if text.contains("belongs to node")));
}

/// The header of the next segment refers to the last overwritten entry. If the older segment were released, that header would hide the
/// entries that replaced the overwritten ones.
#[test]
fn segment_with_overwritten_entries_is_kept_until_the_flush() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    log.append(&[write(1, 1, vec![entry(1, 1, 10), entry(2, 1, 10), entry(3, 1, 10)])]).unwrap();
    log.append(&[write(1, 2, vec![entry(3, 2, 10), entry(4, 2, 10), entry(5, 2, 10)])]).unwrap();
    for index in 1..40 {
        log.append(&[write(2, 1, vec![entry(index, 1, 500)])]).unwrap();
    }
    log.append(&[write(1, 3, vec![entry(4, 3, 10)])]).unwrap();
    let flushed = |index| BTreeMap::from([(1, index), (2, 39)]);
    assert!(log.compact(&flushed(4), 0).unwrap().is_empty());
    log.append(&[write(1, 3, vec![entry(5, 3, 10)])]).unwrap();
    let disk = disk.after_crash(|| false);
    let (log, found) = open(&disk).unwrap();
    assert_eq!((found[&1].base.index, &found[&1].terms[..]), (0, &[1, 1, 2, 3, 3][..]));
    assert_eq!(log.compact(&flushed(5), 0).unwrap()[&1], 5);
    drop(log);
    let (_, found) = open(&disk.after_crash(|| false)).unwrap();
    assert_eq!(found[&1].base, EntryId { index: 5, term: 3 }, "not the term of the overwritten entry");
}

/// Like the test above, but after a restart at which the older segments are already deleted and the log starts with an overwritten entry.
#[test]
fn log_may_start_with_an_overwritten_entry() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    let fill = |log: &Log, from: u64| {
        (from..from + 40).for_each(|index| log.append(&[write(2, 1, vec![entry(index, 1, 500)])]).unwrap());
    };
    log.append(&[write(1, 1, vec![entry(1, 1, 10)])]).unwrap();
    fill(&log, 1);
    log.append(&[write(1, 1, vec![entry(2, 1, 10), entry(3, 1, 10)])]).unwrap();
    log.compact(&BTreeMap::from([(1, 1), (2, 40)]), 0).unwrap();
    fill(&log, 41);
    log.append(&[write(1, 2, vec![entry(1, 2, 10)])]).unwrap();
    drop(log);
    let disk = disk.after_crash(|| false);
    let (log, found) = open(&disk).unwrap();
    assert_eq!((found[&1].base, found[&1].terms.len()), (EntryId { index: 1, term: 2 }, 0));
    log.compact(&BTreeMap::from([(1, 1), (2, 80)]), 0).unwrap();
    drop(log);
    let (_, found) = open(&disk.after_crash(|| false)).unwrap();
    assert_eq!(found[&1].base.index, 1, "the rows in redb, which end there, still match the log");
}

/// Simulates a crash after the next segment was created, and before its header was written.
#[test]
fn damage_before_an_empty_segment_is_detected() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    for index in 1..=3 {
        log.append(&[write(1, 1, vec![entry(index, 1, 100)])]).unwrap();
    }
    drop(log);
    disk.create("0000000000000002.log", SEGMENT).unwrap();
    let (_, found) = open(&disk.after_crash(|| false)).unwrap();
    assert_eq!(found[&1].terms.len(), 3, "an empty segment counts as intact");
    disk.flip("0000000000000001.log", SEGMENT_HEADER_BYTES as usize + 300);
    let refused = open(&disk).map(|_| ()).unwrap_err().to_string();
    assert!(refused.contains("is damaged, but record"), "{refused}");
}

/// Two torn writes at the same position, with a restart in between. The end of the first write must not complete the second: the log would
/// then contain a sequence of entries that no leader ever had.
#[test]
fn torn_write_is_not_completed_by_an_older_one() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    log.append(&[write(1, 1, vec![entry(1, 1, 10)])]).unwrap();
    let torn = |disk: &TestDisk, entries: Vec<LogEntry>, survives: fn(usize) -> bool| {
        let (log, _) = open(disk).unwrap();
        disk.0.lock().unwrap().fail_sync = true;
        assert!(log.append(&[write(1, entries[0].term, entries)]).is_err());
        let mut sector = 0;
        disk.after_crash(|| {
            sector += 1;
            survives(sector)
        })
    };
    // No two entries share a sector, except for the first few bytes of the second one.
    let first = torn(&disk, vec![entry(2, 2, 2_000), entry(3, 2, 2_000), entry(4, 2, 10)], |sector| sector > 5);
    assert_eq!(open(&first).unwrap().1[&1].terms, [1]);
    let second = torn(&first, vec![entry(2, 3, 2_000), entry(3, 3, 2_000), entry(4, 3, 10)], |sector| sector <= 7);
    assert_eq!(open(&second).unwrap().1[&1].terms, [1]);
    let (log, _) = open(&second).unwrap();
    log.append(&[write(1, 4, vec![entry(2, 4, 10)])]).unwrap();
    assert_eq!(open(&second).unwrap().1[&1].terms, [1, 4]);
}

/// A crash cannot shorten a segment, because segments get their full length before they are used.
#[test]
fn truncated_segment_is_detected() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    log.append(&[write(1, 1, vec![entry(1, 1, 8)])]).unwrap();
    let [name] = &disk.names()[..] else { panic!("{:?}", disk.names()) };
    // The segment header, the record of the hard state, and the record of the entry without its padding.
    let end = SEGMENT_HEADER_BYTES as usize + record_bytes(24) + RECORD_HEADER_BYTES + ENTRY_FIXED_BYTES + 8;
    for length in [end, end + 1, 1_000, 44] {
        let cut = disk.after_crash(|| true);
        cut.0.lock().unwrap().files[name].lock().unwrap().durable.truncate(length);
        let error = open(&cut).err().expect("the segment is damaged");
        assert!(matches!(&error, LogError::Corrupt(text) if text.contains("ends within")), "{length} bytes: {error}");
    }
}

#[test]
fn impossible_numbers_are_refused() {
    let header = |segment, lsn| SegmentHeader { node: NODE, segment, lsn, initial_records: 0 }.encode();
    let name = |segment: u64| format!("{segment:016x}.log");
    let entry = |index| {
        let mut bytes = header(1, 1);
        let record = Record::Entry { index, term: 1, kind: 0, data: b"" };
        record.encode(RecordPosition { segment: 1, lsn: 2, position: 0, ends_write: true }, ShardId(1), &mut bytes);
        bytes
    };
    let files = [
        (name(u64::MAX), header(u64::MAX, 1)),
        (name(0), header(0, 1)),
        (name(1), header(1, u64::MAX)),
        (name(1), entry(u64::MAX)),
    ];
    for (name, mut bytes) in files {
        bytes.resize(SEGMENT as usize, 0);
        let disk = TestDisk::default();
        let content = Content { durable: bytes, ..Content::default() };
        disk.0.lock().unwrap().files.insert(name.clone(), Arc::new(Mutex::new(content)));
        assert!(matches!(open(&disk), Err(LogError::Corrupt(_))), "{name}");
    }
}

#[test]
fn failed_sync_is_fatal() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk).unwrap();
    log.append(&[write(1, 1, vec![entry(1, 1, 10)])]).unwrap();
    disk.0.lock().unwrap().fail_sync = true;
    let error = log.append(&[write(1, 1, vec![entry(2, 1, 10)])]).unwrap_err();
    assert!(matches!(&error, LogError::Io { operation, .. } if operation == "fdatasync"), "{error}");
}

/// Starts a writer. Returns the writer and its notifications: the number of each durable write, or the reason for a failure.
fn writer(disk: &TestDisk) -> (LogWriter, mpsc::Receiver<Result<u64, String>>) {
    let (durable, notified) = mpsc::channel();
    let failed = durable.clone();
    let synced =
        move |tickets: Vec<LogWriteId>| tickets.iter().for_each(|ticket| durable.send(Ok(ticket.write)).unwrap());
    let fatal = move |reason| failed.send(Err(reason)).unwrap();
    let log = Arc::new(open(disk).unwrap().0);
    (LogWriter::start(log, Box::new(synced), Box::new(fatal)).unwrap(), notified)
}

fn records(write: &ShardWrite) -> RecordBatch {
    let mut records = RecordBatch::default();
    records.push(write);
    records
}

fn ticket(write: u64) -> LogWriteId {
    LogWriteId { owner: 0, write }
}

#[test]
fn writer_reports_writes_in_order_once_they_are_durable() {
    let disk = TestDisk::default();
    let (writer, notified) = writer(&disk);
    for last in (50..=400).step_by(50) {
        let indexes = last - 49..=last;
        indexes
            .clone()
            .for_each(|index| writer.submit(records(&write(1, 1, vec![entry(index, 1, 100)])), ticket(index)));
        indexes.for_each(|index| assert_eq!(notified.recv().unwrap(), Ok(index)));
        let (_, found) = open(&disk.after_crash(|| false)).unwrap();
        assert_eq!(found[&1].terms.len() as u64, last);
    }
    writer.stop();
}

#[test]
fn writer_stops_after_a_failed_sync() {
    let disk = TestDisk::default();
    let (writer, notified) = writer(&disk);
    writer.submit(records(&write(1, 1, vec![entry(1, 1, 10)])), ticket(1));
    assert_eq!(notified.recv().unwrap(), Ok(1));
    disk.0.lock().unwrap().fail_sync = true;
    writer.submit(records(&write(1, 1, vec![entry(2, 1, 10)])), ticket(2));
    assert!(notified.recv().unwrap().unwrap_err().contains("fdatasync"));
    disk.0.lock().unwrap().fail_sync = false;
    writer.submit(records(&write(1, 1, vec![entry(2, 1, 10)])), ticket(2));
    writer.stop();
    assert!(notified.try_recv().is_err(), "there are no more notifications");
}

#[test]
fn write_without_space_waits_until_there_is_space() {
    let disk = TestDisk::default();
    let (writer, notified) = writer(&disk);
    disk.0.lock().unwrap().free = Some(2 * SEGMENT);
    let mut index = 0;
    'full: loop {
        index += 1;
        assert!(index < 1_000, "the disk never becomes full");
        writer.submit(records(&write(1, 1, vec![entry(index, 1, 1_000)])), ticket(index));
        loop {
            if writer.no_space() {
                break 'full;
            }
            if let Ok(write) = notified.try_recv() {
                assert_eq!(write.unwrap(), index, "the writer thread wrote the entry");
                break;
            }
            std::thread::yield_now();
        }
    }
    disk.0.lock().unwrap().free = None;
    assert_eq!(notified.recv().unwrap().unwrap(), index, "there is space again");
    writer.stop();
    assert_eq!(open(&disk).unwrap().1[&1].terms.len() as u64, index);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Whatever part of the last write reaches the disk, recovery returns all of it or nothing of it, and all earlier
    /// writes. The log then accepts new writes, over several crashes.
    #[test]
    fn torn_write_is_recovered_completely_or_not_at_all(
        runs in prop::collection::vec((prop::collection::vec((1..4_u64, 0..1_500_usize), 1..12), any::<u64>()), 1..5)
    ) {
        let mut disk = TestDisk::default();
        let mut durable = 0;
        for (writes, seed) in runs {
            let (log, found) = open(&disk).unwrap();
            durable = found.get(&1).map_or(durable, |shard| shard.base.index + shard.terms.len() as u64);
            let torn = writes.len() - 1;
            let mut before = disk.clone();
            let mut last = durable;
            for (at, (count, bytes)) in writes.into_iter().enumerate() {
                let entries: Vec<_> = (1..=count).map(|n| entry(last + n, 1, bytes)).collect();
                if at == torn {
                    disk.0.lock().unwrap().fail_sync = true; // the data is written, but the sync fails
                    let result = log.append(&[write(1, 1, entries), write(2, 1, vec![])]);
                    disk.0.lock().unwrap().fail_sync = false;
                    prop_assert!(result.is_err());
                } else {
                    log.append(&[write(1, 1, entries), write(2, 1, vec![])]).unwrap();
                    durable += count;
                }
                last += count;
            }
            let mut random = seed;
            before = before.after_crash(|| { random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1); random >> 63 == 1 });
            let (log, found) = open(&before).unwrap();
            let has = found.get(&1).map_or(0, |shard| shard.base.index + shard.terms.len() as u64);
            prop_assert!(has == durable || has == last, "{has} entries, {durable} were acknowledged, {last} written");
            if has > 0 {
                let entries = log.read(ShardId(1), 1, has + 1, u64::MAX).unwrap();
                let is_written = |entry: &LogEntry| entry.data.iter().all(|byte| *byte == entry.index as u8);
                prop_assert!(entries.iter().zip(1..).all(|(entry, index)| entry.index == index && is_written(entry)));
            }
            drop(log);
            durable = has;
            disk = before;
        }
    }
}
