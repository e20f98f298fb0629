//! Tests the crash consistency of the log and of the way redb is used. Records all disk operations of a workload, simulates a crash after
//! each operation with different losses of unsynced data, and recovers from the remaining files as a node does.
//!
//! After recovery, for each shard: the rows match exactly one log index; every acknowledged entry is in the rows or, unchanged, in the log
//! after that index; the term is not older than the last durable term; and the log accepts new entries. (Pillai et al., All File Systems
//! Are Not Created Equal, OSDI 2014, section 3, tests file systems this way.)

use crate::disk::{Disk, DiskFile};
use crate::log::recover::Recovered;
use crate::log::{EntryId, HardState, Log, LogEntry, ShardWrite};
use crate::replica::Replica;
use crate::rows::memtable::Memtable;
use crate::rows::shard_state::ShardState;
use crate::rows::store::{ReplicaMeta, ShardFlush, Store};
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_proto::map::Part;
use shkv_proto::message::SnapshotHead;
use shkv_proto::{KeyspaceId, NodeId, ReplicaId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::sync::{Arc, LazyLock};

const NODE: NodeId = NodeId(5);
const SEGMENT: u64 = 16 << 10;
const SECTOR: usize = 512;
const CACHE_BYTES: usize = 1 << 20;
const ROWS: &str = "rows.redb";
/// The name that [`Store::open`] uses until the file is complete.
const UNFINISHED: &str = "unfinished.redb";

/// A disk operation, or an acknowledgement that relies on the operations before it.
#[derive(Clone)]
enum Operation {
    Create(String, u64),
    Rename(String, String),
    Remove(String),
    Write(String, u64, Vec<u8>),
    Resize(String, u64),
    Sync(String),
    /// From this point on, the acknowledged state must survive a crash.
    Acknowledge(Acknowledged),
}

/// The state that must survive a crash: for each shard, the last acknowledged entry and the term.
type Acknowledged = BTreeMap<u32, (u64, u64)>;

/// The files as the node sees them, and all operations so far.
#[derive(Default)]
struct Recording {
    files: BTreeMap<String, Vec<u8>>,
    operations: Vec<Operation>,
}

impl Recording {
    fn put(&mut self, name: &str, offset: usize, bytes: &[u8]) {
        let file = self.files.entry(name.to_owned()).or_default();
        file.resize(file.len().max(offset + bytes.len()), 0);
        file[offset..offset + bytes.len()].copy_from_slice(bytes);
    }
}

/// A disk in memory that records all operations.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<Recording>>);

struct RecordedFile {
    disk: Recorder,
    /// The last known name of the file. It is updated on use, because the log renames a segment while it is open.
    name: Mutex<String>,
}

impl Recorder {
    fn file(&self, name: &str) -> Arc<dyn DiskFile> {
        Arc::new(RecordedFile { disk: self.clone(), name: Mutex::new(name.to_owned()) })
    }

    fn acknowledge(&self, acknowledged: &Acknowledged) {
        self.0.lock().operations.push(Operation::Acknowledge(acknowledged.clone()));
    }
}

impl Disk for Recorder {
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let mut recording = self.0.lock();
        assert!(!recording.files.contains_key(name), "{name} is created twice");
        recording.files.insert(name.to_owned(), vec![0; bytes as usize]);
        recording.operations.push(Operation::Create(name.to_owned(), bytes));
        Ok(self.file(name))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.0.lock().files.get(name).map(|_| self.file(name)).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut recording = self.0.lock();
        let file = recording.files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        recording.files.insert(to.to_owned(), file);
        recording.operations.push(Operation::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut recording = self.0.lock();
        recording.files.remove(name).ok_or(io::ErrorKind::NotFound)?;
        recording.operations.push(Operation::Remove(name.to_owned()));
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().files.keys().filter(|name| !name.ends_with(".redb")).cloned().collect())
    }
}

impl RecordedFile {
    /// Returns the file's current name.
    fn name(&self, recording: &Recording) -> String {
        let mut name = self.name.lock();
        let renamed = recording.operations.iter().rev().find_map(|operation| match operation {
            Operation::Rename(from, to) if *from == *name => Some(to.clone()),
            _ => None,
        });
        if let Some(renamed) = renamed.filter(|_| !recording.files.contains_key(&*name)) {
            *name = renamed;
        }
        name.clone()
    }
}

impl DiskFile for RecordedFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut recording = self.disk.0.lock();
        let name = self.name(&recording);
        recording.put(&name, offset as usize, bytes);
        recording.operations.push(Operation::Write(name, offset, bytes.to_vec()));
        Ok(())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let recording = self.disk.0.lock();
        let file = &recording.files[&self.name(&recording)];
        let from = file.get(offset as usize..offset as usize + bytes.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        bytes.copy_from_slice(from);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut recording = self.disk.0.lock();
        let name = self.name(&recording);
        recording.operations.push(Operation::Sync(name));
        Ok(())
    }

    fn bytes(&self) -> io::Result<u64> {
        let recording = self.disk.0.lock();
        Ok(recording.files[&self.name(&recording)].len() as u64)
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        let mut recording = self.disk.0.lock();
        let name = self.name(&recording);
        recording.files.get_mut(&name).ok_or(io::ErrorKind::NotFound)?.resize(bytes as usize, 0);
        recording.operations.push(Operation::Resize(name, bytes));
        Ok(())
    }
}

/// The content of a file that is durable, and the operations on it since its last sync.
#[derive(Clone, Default)]
struct FileState {
    durable: Vec<u8>,
    pending: Vec<UnsyncedWrite>,
}

#[derive(Clone)]
enum UnsyncedWrite {
    Write(usize, Vec<u8>),
    Resize(usize),
}

/// The part of the unsynced operations that a crash loses.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Loss {
    Nothing,
    Everything,
    /// All writes except the last one, which survives.
    AllButLast,
    /// Only the second half of the last write.
    TornLast,
    /// A random selection of sectors, with this seed.
    Sectors(u64),
}

const LOSSES: [Loss; 8] = [
    Loss::Nothing,
    Loss::Everything,
    Loss::AllButLast,
    Loss::TornLast,
    Loss::Sectors(1),
    Loss::Sectors(2),
    Loss::Sectors(3),
    Loss::Sectors(4),
];

impl FileState {
    /// Returns the content after a crash.
    fn after(&self, loss: Loss) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        let mut put = |at: usize, piece: &[u8]| {
            bytes.resize(bytes.len().max(at + piece.len()), 0);
            bytes[at..at + piece.len()].copy_from_slice(piece);
        };
        let mut resized = None;
        let mut random = match loss {
            Loss::Sectors(seed) => seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
            Loss::Nothing | Loss::Everything | Loss::AllButLast | Loss::TornLast => 1,
        };
        for (number, pending) in self.pending.iter().enumerate() {
            let is_last = number + 1 == self.pending.len();
            match pending {
                UnsyncedWrite::Resize(length) => {
                    if loss == Loss::Nothing {
                        resized = Some(*length);
                    }
                }
                UnsyncedWrite::Write(at, piece) => match loss {
                    Loss::Nothing => put(*at, piece),
                    Loss::Everything => {}
                    Loss::AllButLast if is_last => put(*at, piece),
                    Loss::AllButLast => {}
                    Loss::TornLast if is_last => put(*at, &piece[..piece.len() / 2]),
                    Loss::TornLast => put(*at, piece),
                    Loss::Sectors(_) => {
                        let mut from = 0;
                        while from < piece.len() {
                            let to = ((at + from) / SECTOR * SECTOR + SECTOR - at).min(piece.len());
                            random ^= random << 13;
                            random ^= random >> 7;
                            random ^= random << 17;
                            if random & 1 == 1 {
                                put(at + from, &piece[from..to]);
                            }
                            from = to;
                        }
                    }
                },
            }
        }
        if let Some(length) = resized.filter(|length| *length > bytes.len()) {
            bytes.resize(length, 0);
        }
        bytes
    }
}

/// The state of the disk after some of the operations.
#[derive(Default)]
struct DiskState {
    files: BTreeMap<String, FileState>,
    /// Removed files whose removal is not durable, because the directory was not synced since. A crash may undo the latest removals.
    removed: Vec<(String, FileState)>,
    acknowledged: Acknowledged,
}

impl DiskState {
    fn apply(&mut self, operation: &Operation) {
        match operation {
            Operation::Create(name, bytes) => {
                self.removed.clear(); // creating and renaming a file sync the directory
                self.files.insert(name.clone(), FileState { durable: vec![0; *bytes as usize], pending: vec![] });
            }
            Operation::Rename(from, to) => {
                self.removed.clear();
                let file = self.files.remove(from).expect("a renamed file exists");
                self.files.insert(to.clone(), file);
            }
            Operation::Remove(name) => {
                let file = self.files.remove(name).expect("a removed file exists");
                self.removed.push((name.clone(), file));
            }
            Operation::Write(name, at, bytes) => {
                self.files
                    .entry(name.clone())
                    .or_default()
                    .pending
                    .push(UnsyncedWrite::Write(*at as usize, bytes.clone()));
            }
            Operation::Resize(name, bytes) => {
                self.files.entry(name.clone()).or_default().pending.push(UnsyncedWrite::Resize(*bytes as usize));
            }
            Operation::Sync(name) => {
                let file = self.files.entry(name.clone()).or_default();
                file.durable = file.after(Loss::Nothing);
                file.pending.clear();
            }
            Operation::Acknowledge(acknowledged) => self.acknowledged = acknowledged.clone(),
        }
    }

    /// Returns the disk after a crash that restores the last `restored` removed files.
    fn crash(&self, loss: Loss, restored: usize) -> Recorder {
        let restored = self.removed.iter().rev().take(restored).map(|(name, file)| (name, file));
        let files = self.files.iter().chain(restored);
        let files = files.map(|(name, file)| (name.clone(), file.after(loss))).collect();
        Recorder(Arc::new(Mutex::new(Recording { files, operations: vec![] })))
    }
}

/// Returns the rows of a shard after `index` log entries. Each entry writes one row; every fifth also deletes one.
fn rows_at(shard: u32, index: u64) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut rows = BTreeMap::new();
    for index in 1..=index {
        rows.insert(key_of(index), data_of(shard, index));
        if index.is_multiple_of(5) {
            rows.remove(&key_of(index - 3));
        }
    }
    rows
}

/// Returns the shard state after `index` log entries.
fn shard_state_at(index: u64) -> ShardState {
    ShardState { log_time_ms: index, ..ShardState::default() }
}

fn key_of(index: u64) -> Vec<u8> {
    format!("key{:03}", index * 7 % 40).into_bytes()
}

/// Returns the data of an entry. It is cut from a pattern, because a loop over bytes is slow without optimisation.
fn data_of(shard: u32, index: u64) -> Vec<u8> {
    static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| (0..=u8::MAX).cycle().take(256 + 920).collect());
    let bytes = 20 + (index as usize * 97 + shard as usize * 31) % 900;
    let start = (index as usize ^ shard as usize) % 256;
    PATTERN[start..start + bytes].to_vec()
}

/// The parts of a node that write to the disk, called in the same order as in a node.
struct DiskNode {
    disk: Recorder,
    log: Log,
    store: Store,
    shards: BTreeMap<u32, Shard>,
    acknowledged: Acknowledged,
}

struct Shard {
    meta: ReplicaMeta,
    last: u64,
    term: u64,
    /// Rows that are not flushed yet.
    active: Memtable,
}

fn head(index: u64, term: u64) -> SnapshotHead {
    SnapshotHead { index, term, voters: vec![ReplicaId(1)], ..SnapshotHead::default() }
}

impl DiskNode {
    fn new() -> Self {
        let disk = Recorder::default();
        let (log, _) = Log::open(Arc::new(disk.clone()), NODE, SEGMENT).expect("the directory is empty");
        disk.0.lock().files.insert(UNFINISHED.into(), vec![]);
        drop(Store::open_in(disk.file(UNFINISHED), CACHE_BYTES).expect("the file is empty"));
        disk.rename(UNFINISHED, ROWS).expect("the file exists");
        let (store, _) = Store::open_in(disk.file(ROWS), CACHE_BYTES).expect("the file is complete");
        Self { disk, log, store, shards: BTreeMap::new(), acknowledged: Acknowledged::new() }
    }

    fn create(&mut self, shard: u32) {
        let meta = ReplicaMeta {
            replica: ReplicaId(1),
            keyspace: KeyspaceId(1),
            part: Part::all(),
            replica_nodes: vec![(ReplicaId(1), NODE)],
            state: head(0, 0),
            revision: 0,
        };
        self.store.create_replica(ShardId(shard), &meta).expect("the disk works");
        self.shards.insert(shard, Shard { meta, last: 0, term: 1, active: Memtable::default() });
        self.acknowledge(shard);
    }

    fn acknowledge(&mut self, shard: u32) {
        let of = &self.shards[&shard];
        self.acknowledged.insert(shard, (of.last, of.term));
        self.disk.acknowledge(&self.acknowledged);
    }

    /// Appends entries of several shards in one write, then acknowledges and applies them.
    fn append(&mut self, counts: &[(u32, u64)]) {
        let mut writes = Vec::new();
        for (number, count) in counts {
            let shard = &self.shards[number];
            let entries = (1..=*count).map(|n| shard.last + n).map(|index| LogEntry {
                index,
                term: shard.term,
                kind: 0,
                data: Bytes::from(data_of(*number, index)),
            });
            let hard_state = HardState { term: shard.term, vote: 1, commit: shard.last };
            writes.push(ShardWrite {
                shard: *number,
                reset: None,
                entries: entries.collect(),
                hard_state: Some(hard_state),
            });
        }
        self.log.append(&writes).expect("the disk works");
        for (number, count) in counts {
            let shard = self.shards.get_mut(number).expect("the shard was created");
            for _ in 0..*count {
                shard.last += 1;
                shard.active.put(&key_of(shard.last), shard.last, &data_of(*number, shard.last), || {
                    unreachable!("small values are copied")
                });
                if shard.last.is_multiple_of(5) {
                    shard.active.delete(&key_of(shard.last - 3), shard.last);
                }
            }
            self.acknowledge(*number);
        }
    }

    /// Starts a new term in a shard, and makes the term and the vote durable.
    fn vote(&mut self, number: u32) {
        let shard = self.shards.get_mut(&number).expect("the shard was created");
        shard.term += 1;
        let hard_state = HardState { term: shard.term, vote: 1, commit: shard.last };
        self.log
            .append(&[ShardWrite { shard: number, hard_state: Some(hard_state), ..ShardWrite::default() }])
            .expect("the disk works");
        self.acknowledge(number);
    }

    fn flush(&mut self) {
        let mut flushes = Vec::new();
        for (number, shard) in &mut self.shards {
            shard.meta.state = head(shard.last, shard.term);
            shard.meta.revision = shard.last;
            let table = Arc::new(std::mem::take(&mut shard.active));
            flushes.push(ShardFlush {
                shard: ShardId(*number),
                meta: shard.meta.clone(),
                table,
                shard_state: shard_state_at(shard.last),
            });
        }
        self.store.flush(&flushes, &Default::default()).expect("the disk works");
        let flushed = self.shards.iter().map(|(number, shard)| (*number, shard.last)).collect();
        self.log.compact(&flushed, SEGMENT).expect("the disk works");
        self.log.make_spares(&|| true).expect("the disk works");
    }

    /// Installs a snapshot that is `ahead` entries beyond the log.
    fn install(&mut self, number: u32, ahead: u64) {
        let shard = self.shards.get_mut(&number).expect("the shard was created");
        shard.last += ahead;
        shard.term += 1;
        shard.active = Memtable::default();
        shard.meta.state = head(shard.last, shard.term);
        shard.meta.revision = shard.last;
        let stored = |(key, value): (Vec<u8>, Vec<u8>)| {
            let mut row = vec![0; 9];
            row[1] = 1; // any version will do
            row.extend_from_slice(&value);
            (Bytes::from(key), Bytes::from(row))
        };
        let rows: Vec<_> = rows_at(number, shard.last).into_iter().map(stored).collect();
        let id = ShardId(number);
        self.store.stage_begin(id).expect("the disk works");
        for (at, chunk) in rows.chunks(7).enumerate() {
            self.store.stage(id, chunk, at.is_multiple_of(2)).expect("the disk works");
        }
        let shard_state = shard_state_at(shard.last).encode().expect("the shard state is small");
        self.store.install(id, &shard.meta, &shard_state).expect("the disk works");
        self.store.remove_dropped().expect("the disk works");
        let mark = EntryId { index: shard.last, term: shard.term };
        let hard_state = HardState { term: shard.term, vote: 0, commit: shard.last };
        let reset =
            ShardWrite { shard: number, reset: Some(mark), hard_state: Some(hard_state), ..ShardWrite::default() };
        self.log.append(&[reset]).expect("the disk works");
        self.acknowledge(number);
    }
}

/// Records a workload that is long enough for log segments to be created, recycled and removed, and for flushes to replace older
/// rows. Returns its disk operations.
fn record_workload() -> Vec<Operation> {
    let mut node = DiskNode::new();
    node.create(1);
    node.append(&[(1, 3)]);
    node.create(2);
    for round in 0..115 {
        node.append(&[(1, 1 + round % 3), (2, 1)]);
        match round {
            9 | 60 => node.install(2, 30),
            15 => node.append(&[(1, 25)]),
            _ if round % 9 == 4 => node.vote(1),
            _ if round % 5 == 2 => node.flush(),
            _ => {}
        }
    }
    std::mem::take(&mut node.disk.0.lock().operations)
}

/// Recovers in the same way as a node, and compares the result with the acknowledged state. With `append`, also writes a new entry
/// to each log.
fn recover(disk: &Recorder, acknowledged: &Acknowledged, append: bool) -> Result<(), String> {
    let has_rows = disk.0.lock().files.contains_key(ROWS);
    if !has_rows {
        return if acknowledged.is_empty() { Ok(()) } else { Err("the file with the rows is missing".into()) };
    }
    let (store, metas) = Store::open_in(disk.file(ROWS), CACHE_BYTES).map_err(|error| error.to_string())?;
    let (log, mut found) =
        Log::open(Arc::new(disk.clone()), NODE, SEGMENT).map_err(|error| format!("the log: {error}"))?;
    let log = Arc::new(log);
    for shard in acknowledged.keys() {
        if !metas.contains_key(shard) {
            return Err(format!("shard {shard} is missing"));
        }
    }
    for (number, meta) in metas {
        let fail = |text: String| Err(format!("shard {number}: {text}"));
        let recovered = found.remove(&number).unwrap_or_default();
        let (applied, term) = (meta.state.index, recovered.hard_state.term.max(meta.state.term));
        let (last, base) = (recovered.base.index + recovered.terms.len() as u64, recovered.base.index);
        let (acknowledged, acknowledged_term) = acknowledged.get(&number).copied().unwrap_or_default();
        if last.max(applied) < acknowledged {
            return fail(format!("entry {acknowledged} was acknowledged; rows end at {applied}, the log at {last}"));
        }
        if term < acknowledged_term && acknowledged > 0 {
            return fail(format!("the term is {term}; {acknowledged_term} was acknowledged"));
        }
        if base > applied {
            return fail(format!("rows end at {applied}; the log starts after {base}"));
        }
        let stale = term_at(&recovered, applied) != Some(meta.state.term); // an installed snapshot replaces the log
        Replica::open(ShardId(number), meta.replica, &log, recovered, meta.state.clone())
            .map_err(|error| error.to_string())?;
        if !stale && last > applied {
            let entries =
                log.read(ShardId(number), applied + 1, last + 1, u64::MAX).map_err(|error| error.to_string())?;
            for entry in entries {
                if entry.data != data_of(number, entry.index) {
                    return fail(format!("entry {} differs from what was written", entry.index));
                }
            }
        }
        let rows = store.base(ShardId(number)).map_err(|error| error.to_string())?;
        let shard_state = ShardState::decode(rows.shard_state()).map_err(|error| error.to_string())?;
        if shard_state != shard_state_at(applied) {
            return fail(format!("its shard state does not match entry {applied}"));
        }
        let mut range = rows.range((Bound::Unbounded, Bound::Unbounded), false).map_err(|error| error.to_string())?;
        let mut found = BTreeMap::new();
        while let Some(row) = range.next().map_err(|error| error.to_string())? {
            let value = row.split().map_err(|error| error.to_string())?.value;
            found.insert(row.key().to_vec(), value.to_vec());
        }
        if found != rows_at(number, applied) {
            return fail(format!("its {} rows do not match entry {applied}", found.len()));
        }
        if append {
            let index = if stale { applied } else { last } + 1;
            let data = Bytes::from(data_of(number, index));
            let entry = LogEntry { index, term: term + 1, kind: 0, data };
            let hard_state = HardState { term: term + 1, vote: 1, commit: applied };
            let write =
                ShardWrite { shard: number, reset: None, entries: [entry].into(), hard_state: Some(hard_state) };
            log.append(&[write]).map_err(|error| error.to_string())?;
            let (_, again) = Log::open(Arc::new(disk.clone()), NODE, SEGMENT).map_err(|error| error.to_string())?;
            let last = again.get(&number).map_or(0, |log| log.base.index + log.terms.len() as u64);
            if last != index {
                return fail(format!("entry {index} was written after the crash, but the log ends at {last}"));
            }
        }
    }
    Ok(())
}

fn term_at(recovered: &Recovered, index: u64) -> Option<u64> {
    match index.checked_sub(recovered.base.index)? {
        0 => Some(recovered.base.term),
        behind => recovered.terms.get(behind as usize - 1).copied(),
    }
}

/// Simulates crashes after each operation. Returns the first failed recovery, and the number of crashes.
fn crash_everywhere(operations: &[Operation]) -> (Option<String>, usize) {
    let mut state = DiskState::default();
    let mut crashes = 0_usize;
    for (at, operation) in operations.iter().enumerate() {
        state.apply(operation);
        let pending = state.files.values().any(|file| !file.pending.is_empty());
        let losses = if pending { &LOSSES[..] } else { &LOSSES[..1] };
        for loss in losses {
            for restored in 0..=state.removed.len() {
                crashes += 1;
                let disk = state.crash(*loss, restored);
                if let Err(text) = recover(&disk, &state.acknowledged, crashes.is_multiple_of(7)) {
                    let of = operations.len();
                    let text = format!(
                        "after operation {at} of {of}, {loss:?} lost, {restored} removed files restored: {text}"
                    );
                    return (Some(text), crashes);
                }
            }
        }
    }
    (None, crashes)
}

#[test]
fn log_and_rows_recover_from_a_crash_at_any_point() {
    let operations = record_workload();
    let kinds: BTreeSet<_> = operations.iter().map(std::mem::discriminant).map(|kind| format!("{kind:?}")).collect();
    assert_eq!(kinds.len(), 7, "the workload must contain every kind of operation");
    let (broken, crashes) = crash_everywhere(&operations);
    assert_eq!(broken, None);
    assert!(crashes > 5_000, "only {crashes} crashes were tried");
}

/// Shows that the test above finds faults, by acknowledging each write before its sync.
#[test]
fn early_acknowledgement_is_detected() {
    let mut operations = record_workload();
    for at in 1..operations.len() {
        if matches!((&operations[at - 1], &operations[at]), (Operation::Sync(_), Operation::Acknowledge(_))) {
            operations.swap(at - 1, at);
        }
    }
    assert!(crash_everywhere(&operations).0.is_some());
}
