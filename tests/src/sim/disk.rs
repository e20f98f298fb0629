//! A simulated disk that holds the data directory of one node. It loses unsynced writes when the power fails, tears writes at
//! sector boundaries, runs full, fails to sync, can lose power during an operation, and corrupts data.
//!
//! Corruption can affect the log and the rows. It spares redb's header and the log's last write, where it would be indistinguishable from a
//! torn write.
//!
//! A write and its sync are two steps: what a killed process has written can be read by the next one, but a later power failure
//! may still lose it. After a failed sync, unsynced data looks written but is not on the disk.
//!
//! Renames are durable at once. A power failure may undo the removal of a file until the directory is synced, or a file is created or
//! renamed.

use super::file::SimFile;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use shkv_net::platform::sim::{ConnectionLoss, Trace};
use shkv_node::StartError;
use shkv_node::disk::data_dir::DataDir;
use shkv_node::disk::{Disk, DiskFile};
use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The error of every operation of a process that was killed, but still runs for a moment.
pub const PROCESS_ENDED: &str = "the process has ended";

/// Largest read of the log that is treated as the read of a single record.
const RECORD_READ_BYTES_MAX: usize = 4096;
/// One in this many parts of a file is not cached, and their size.
const UNCACHED_PART_OF: u64 = 4;
const CACHED_PART_BYTES: u64 = 16 << 10;

/// redb's file with the rows.
const ROWS: &str = "rows.redb";
/// Size of the header of that file, which redb overwrites in place.
const HEADER_BYTES: usize = 4 << 10;
/// The file with the checksums of redb's pages.
const CHECKSUMS: &str = "rows.checks";
/// The folder of the log, and the extension of segments in use.
const LOG: &str = "log/";
const SEGMENT: &str = ".log";

/// A disk with the data directory of one node. Clones share their state.
#[derive(Clone)]
pub struct SimDisk(Arc<DiskShared>);

struct DiskShared {
    path: PathBuf,
    state: Mutex<SimDiskState>,
    trace: Arc<Trace>,
}

struct SimDiskState {
    rng: SmallRng,
    identity: Option<Vec<u8>>,
    names: BTreeMap<String, u64>,
    files: BTreeMap<u64, SimFile>,
    last_file: u64,
    /// Removed files that a power failure may restore.
    removed: Vec<(String, u64)>,
    /// Number of handles of each file of the rows. A file without a name exists until they are closed.
    handles: BTreeMap<u64, usize>,
    capacity: u64,
    /// The size of the node's file for the margin.
    margin_bytes: u64,
    /// Whether overwriting needs free space until the old blocks are released, as on a copy-on-write file system.
    copy_on_write: bool,
    /// Number of the running process. Handles of earlier processes fail.
    process: u64,
    /// After how many more writes and syncs the power fails, and whether only operations on the rows count.
    power_loss_after: Option<(u64, bool)>,
    /// Set if the process ended during a disk operation: `Reset` if it was killed, `Silence` if the power failed.
    connection_loss: Option<ConnectionLoss>,
    /// The operation during which the power failed. Cleared by `take_power_lost_during`.
    power_lost_during: Option<&'static str>,
    kill_at_sync: bool,
    fail_sync: bool,
    corrupt_next_read: bool,
    /// The log file with the last synced write.
    last_log: Option<u64>,
    stats: DiskStats,
}

/// Counters of a disk.
#[derive(Clone, Copy, Default, Debug)]
pub struct DiskStats {
    /// Syncs.
    pub syncs: u64,
    /// Writes.
    pub writes: u64,
    /// Sectors lost in power failures.
    pub lost_sectors: u64,
    /// Injected sync failures.
    pub failed_syncs: u64,
    /// Writes rejected because the disk was full.
    pub rejected_writes: u64,
    /// Corrupted reads of whole log segments, as during recovery.
    pub corrupted_recoveries: u64,
    /// Corrupted reads of single log entries.
    pub corrupted_reads: u64,
    /// Bits of the log that were flipped on disk.
    pub corrupted_log_bits: u64,
    /// Bits of the rows that were flipped on disk.
    pub corrupted_row_bits: u64,
    /// How often the rows were lost while the node's identity was kept.
    pub rows_lost: u64,
    /// Log segments opened.
    pub segments: u64,
    /// Log segments released.
    pub released: u64,
}

impl SimDisk {
    /// Creates an empty disk.
    #[must_use]
    pub fn new(path: PathBuf, seed: u64, capacity: u64, trace: Arc<Trace>) -> Self {
        let state = SimDiskState {
            rng: SmallRng::seed_from_u64(seed),
            identity: None,
            names: BTreeMap::new(),
            files: BTreeMap::new(),
            last_file: 0,
            removed: vec![],
            handles: BTreeMap::new(),
            capacity,
            margin_bytes: 0,
            copy_on_write: seed.is_multiple_of(4),
            process: 0,
            power_loss_after: None,
            connection_loss: None,
            power_lost_during: None,
            kill_at_sync: false,
            fail_sync: false,
            corrupt_next_read: false,
            last_log: None,
            stats: DiskStats::default(),
        };
        Self(Arc::new(DiskShared { path, state: Mutex::new(state), trace }))
    }

    /// Returns the path under which the disk appears.
    #[must_use]
    pub fn path_buf(&self) -> PathBuf {
        self.0.path.clone()
    }

    /// Returns the counters.
    #[must_use]
    pub fn stats(&self) -> DiskStats {
        self.0.state.lock().stats
    }

    /// Handles the end of the process. All that it has written remains readable.
    pub fn process_ended(&self) {
        self.0.state.lock().start_process();
    }

    /// Simulates a power failure. Any part of the unsynced data may be lost.
    pub fn power_lost(&self) {
        let mut state = self.0.state.lock();
        let state = &mut *state;
        state.start_process();
        let mut lost = 0;
        // Removals reach the disk in order; the last ones may be lost.
        let first_lost = state.rng.random_range(0..=state.removed.len());
        for (name, file) in state.removed.split_off(first_lost) {
            state.names.entry(name).or_insert(file);
        }
        state.commit_removals();
        for file in state.files.values_mut() {
            lost += file.lose_power(&mut state.rng);
        }
        state.stats.lost_sectors += lost;
        self.0.trace.note(&[30, lost], || format!("{}: power failed, {lost} sectors lost", self.0.path.display()));
    }

    /// Lets the power fail after this many more disk operations. With `only_rows`, only operations on the files of the rows count.
    pub fn lose_power_after(&self, operations: u64, only_rows: bool) {
        self.0.state.lock().power_loss_after = Some((operations, only_rows));
    }

    /// Kills the process between its next write to the log and the sync of that write.
    pub fn kill_at_next_sync(&self) {
        self.0.state.lock().kill_at_sync = true;
    }

    /// Returns how the process ended, if it ended during a disk operation.
    #[must_use]
    pub fn connection_loss(&self) -> Option<ConnectionLoss> {
        self.0.state.lock().connection_loss
    }

    /// Lets the next sync fail.
    pub fn fail_next_sync(&self) {
        self.0.state.lock().fail_sync = true;
    }

    /// Takes the operation during which the power failed.
    #[must_use]
    pub fn take_power_lost_during(&self) -> Option<&'static str> {
        self.0.state.lock().power_lost_during.take()
    }

    /// Flips a bit in the result of the next read of the log.
    pub fn corrupt_next_read(&self) {
        self.0.state.lock().corrupt_next_read = true;
    }

    /// Flips a bit of the log on disk. Returns `false` if nothing can be corrupted.
    pub fn corrupt_log(&self) -> bool {
        let mut state = self.0.state.lock();
        let state = &mut *state;
        let logs = state.names.iter().filter(|(name, _)| name.starts_with(LOG) && name.ends_with(SEGMENT));
        let logs: Vec<u64> = logs.map(|(_, file)| *file).collect();
        if logs.is_empty() {
            return false;
        }
        let id = logs[state.rng.random_range(0..logs.len())];
        let is_last = state.last_log == Some(id);
        let Some(file) = state.files.get_mut(&id) else { return false };
        let Some(at) = offset_to_corrupt(&file.bytes, file.corruptible_range(is_last), &mut state.rng) else {
            return false;
        };
        file.flip_bit(at, state.rng.random_range(0..8));
        state.stats.corrupted_log_bits += 1;
        self.0
            .trace
            .note(&[33, id, at as u64], || format!("{}: byte {at} of file {id} corrupted", self.0.path.display()));
        true
    }

    /// Flips a bit of the rows or of their checksums on disk. Returns `false` if nothing can be corrupted.
    pub fn corrupt_rows(&self) -> bool {
        let mut state = self.0.state.lock();
        let state = &mut *state;
        let (name, head) = if state.rng.random_bool(0.8) { (ROWS, HEADER_BYTES) } else { (CHECKSUMS, 0) };
        let Some(file) = state.names.get(name).and_then(|id| state.files.get_mut(id)) else { return false };
        let Some(at) = offset_to_corrupt(&file.bytes, head..file.bytes.len(), &mut state.rng) else { return false };
        file.flip_bit(at, state.rng.random_range(0..8));
        state.stats.corrupted_row_bits += 1;
        self.0.trace.note(&[34, at as u64], || format!("{}: byte {at} of {name} corrupted", self.0.path.display()));
        true
    }

    /// Deletes the file with the rows and, with `log_too`, the log. Keeps the node's identity.
    pub fn lose_rows(&self, log_too: bool) {
        let mut state = self.0.state.lock();
        state.names.retain(|name, _| name != ROWS && !(log_too && name.starts_with(LOG)));
        state.commit_removals();
        state.stats.rows_lost += 1;
    }

    /// Returns whether the log was corrupted, on disk or in a read.
    #[must_use]
    pub fn has_corrupted_log(&self) -> bool {
        let DiskStats { corrupted_log_bits, corrupted_recoveries, corrupted_reads, .. } = self.stats();
        corrupted_log_bits + corrupted_recoveries + corrupted_reads > 0
    }

    /// Sets the disk's size. Unlike another program, this can also take the space of the margin's file.
    pub fn set_capacity(&self, bytes: u64) {
        let mut state = self.0.state.lock();
        state.capacity = bytes;
        state.margin_bytes = state.margin_bytes.min(bytes.saturating_sub(state.used_bytes()));
    }

    /// Takes all free space, as another program would.
    pub fn fill(&self) {
        let mut state = self.0.state.lock();
        state.capacity = state.capacity.min(state.used_bytes() + state.margin_bytes);
    }

    /// Returns the bytes in use, without the margin's file.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.0.state.lock().used_bytes()
    }

    /// Replaces the disk by an empty one.
    pub fn wipe(&self) {
        let mut state = self.0.state.lock();
        state.start_process();
        (state.corrupt_next_read, state.last_log) = (false, None);
        (state.stats.corrupted_log_bits, state.stats.corrupted_row_bits, state.stats.rows_lost) = (0, 0, 0);
        state.identity = None;
        state.margin_bytes = 0;
        state.files.clear();
        state.names.clear();
        state.removed.clear();
    }
}

impl SimDiskState {
    /// Starts the next process, without the faults that were pending for the last one.
    fn start_process(&mut self) {
        self.process += 1;
        self.handles.clear();
        (self.connection_loss, self.power_loss_after) = (None, None);
        (self.kill_at_sync, self.fail_sync) = (false, false);
    }

    fn used_bytes(&self) -> u64 {
        self.files.values().map(SimFile::allocated_bytes).sum()
    }

    /// Makes all removals durable.
    fn commit_removals(&mut self) {
        self.removed.clear();
        let (names, handles) = (&self.names, &self.handles);
        self.files.retain(|file, _| handles.contains_key(file) || names.values().any(|named| named == file));
    }

    /// Checks that the process may run another operation, and counts it towards a pending power failure.
    fn begin_operation(&mut self, process: u64, operation: &'static str) -> io::Result<()> {
        self.check_process(process)?;
        if let Some((left, only_rows)) = &mut self.power_loss_after
            && (!*only_rows || operation.starts_with("rows"))
        {
            if *left == 0 {
                (self.connection_loss, self.power_lost_during) = (Some(ConnectionLoss::Silence), Some(operation));
                return Err(io::Error::other("the power failed"));
            }
            *left -= 1;
        }
        Ok(())
    }

    fn check_process(&self, process: u64) -> io::Result<()> {
        if process != self.process || self.connection_loss.is_some() {
            return Err(io::Error::other(PROCESS_ENDED));
        }
        Ok(())
    }

    fn check_space(&mut self, bytes: u64) -> io::Result<()> {
        if self.used_bytes() + self.margin_bytes + bytes > self.capacity {
            self.stats.rejected_writes += 1;
            return Err(io::Error::new(io::ErrorKind::StorageFull, "no space left on device"));
        }
        Ok(())
    }
}

impl DataDir for SimDisk {
    fn path(&self) -> &Path {
        &self.0.path
    }

    fn lock(&self) -> Result<Box<dyn Any + Send + Sync>, StartError> {
        Ok(Box::new(()))
    }

    fn identity(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.state.lock().identity.clone())
    }

    fn set_identity(&self, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.0.state.lock();
        let process = state.process;
        state.begin_operation(process, "identity")?;
        state.identity = Some(bytes.to_vec());
        Ok(())
    }

    fn log(&self) -> io::Result<Arc<dyn Disk>> {
        let process = self.0.state.lock().process;
        Ok(Arc::new(Folder { disk: self.clone(), prefix: LOG, process }))
    }

    fn rows(&self) -> Arc<dyn Disk> {
        let process = self.0.state.lock().process;
        Arc::new(Folder { disk: self.clone(), prefix: "", process })
    }

    fn sync_names(&self) -> io::Result<()> {
        self.0.state.lock().commit_removals();
        Ok(())
    }

    fn free_bytes(&self) -> u64 {
        let state = self.0.state.lock();
        state.capacity.saturating_sub(state.used_bytes() + state.margin_bytes)
    }

    fn margin_bytes(&self) -> u64 {
        self.0.state.lock().margin_bytes
    }

    fn extend_margin(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.0.state.lock();
        state.check_space(bytes)?;
        state.margin_bytes += bytes;
        Ok(())
    }

    fn shrink_margin(&self, bytes: u64) {
        self.0.state.lock().margin_bytes = bytes;
    }
}

/// Returns the offset of a byte to corrupt: the first non-zero byte at or after a random offset in `range`, wrapping around.
fn offset_to_corrupt(bytes: &[u8], range: Range<usize>, rng: &mut SmallRng) -> Option<usize> {
    let range = range.start..range.end.min(bytes.len());
    if range.is_empty() {
        return None;
    }
    let from = rng.random_range(range.clone());
    (from..range.end).chain(range.start..from).find(|at| bytes[*at] != 0)
}

/// A folder of a disk, opened by one process.
struct Folder {
    disk: SimDisk,
    prefix: &'static str,
    process: u64,
}

impl Folder {
    fn name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn handle(&self, state: &mut SimDiskState, file: u64) -> Arc<dyn DiskFile> {
        if !self.is_log() {
            *state.handles.entry(file).or_default() += 1;
        }
        Arc::new(OpenFile { disk: self.disk.clone(), file, process: self.process, is_log: self.is_log() })
    }

    fn is_log(&self) -> bool {
        self.prefix == LOG
    }

    /// Returns the name of an operation for the log or the rows. Power failures are counted by these names.
    fn operation(&self, of_log: &'static str, of_rows: &'static str) -> &'static str {
        if self.is_log() { of_log } else { of_rows }
    }
}

fn missing(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{name} does not exist"))
}

impl Disk for Folder {
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let name = self.name(name);
        let mut state = self.disk.0.state.lock();
        state.begin_operation(self.process, self.operation("log: a new segment", "rows: a new file"))?;
        state.check_space(bytes)?;
        state.last_file += 1;
        let file = state.last_file;
        state.files.insert(file, SimFile::zeroes(bytes as usize));
        state.names.insert(name, file);
        state.commit_removals();
        Ok(self.handle(&mut state, file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let name = self.name(name);
        let mut state = self.disk.0.state.lock();
        state.check_process(self.process)?;
        let file = *state.names.get(&name).ok_or_else(|| missing(&name))?;
        Ok(self.handle(&mut state, file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let (from, to) = (self.name(from), self.name(to));
        let mut state = self.disk.0.state.lock();
        state
            .begin_operation(self.process, self.operation("log: a segment is renamed", "rows: the file is renamed"))?;
        state.stats.segments += u64::from(to.ends_with(SEGMENT));
        state.stats.released += u64::from(from.ends_with(SEGMENT));
        let file = state.names.remove(&from).ok_or_else(|| missing(&from))?;
        state.names.insert(to, file);
        state.commit_removals();
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let name = self.name(name);
        let mut state = self.disk.0.state.lock();
        state.begin_operation(self.process, self.operation("log: a segment is removed", "rows: a file is removed"))?;
        state.stats.released += u64::from(name.ends_with(SEGMENT));
        let file = state.names.remove(&name).ok_or_else(|| missing(&name))?;
        state.removed.push((name, file));
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.disk.0.state.lock();
        state.check_process(self.process)?;
        let names = state.names.keys().filter_map(|name| name.strip_prefix(self.prefix));
        Ok(names.filter(|name| !name.contains('/')).map(str::to_owned).collect())
    }
}

/// A file, opened by one process.
struct OpenFile {
    disk: SimDisk,
    file: u64,
    process: u64,
    is_log: bool,
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        let state = &mut *self.disk.0.state.lock();
        let Some(handles) = state.handles.get_mut(&self.file).filter(|_| state.process == self.process) else { return };
        *handles -= 1;
        if *handles == 0 {
            state.handles.remove(&self.file);
            let mut named = state.names.values().chain(state.removed.iter().map(|(_, file)| file));
            if !named.any(|file| *file == self.file) {
                state.files.remove(&self.file);
            }
        }
    }
}

impl OpenFile {
    /// Runs `work` on the file. If the power can fail during `work`, `operation` holds its names for the log and for the rows.
    fn with<T>(
        &self,
        operation: Option<[&'static str; 2]>,
        work: impl FnOnce(&mut SimDiskState, &mut SimFile) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.disk.0.state.lock();
        match operation {
            Some(operation) => state.begin_operation(self.process, operation[usize::from(!self.is_log)])?,
            None => state.check_process(self.process)?,
        }
        let mut file = state.files.remove(&self.file).ok_or_else(|| missing("the file"))?;
        let done = work(&mut state, &mut file);
        state.files.insert(self.file, file);
        done
    }
}

impl DiskFile for OpenFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.with(Some(["log: a write", "rows: a write"]), |state, file| {
            state.check_space(file.allocated_bytes() + file.bytes_needed(bytes.len(), offset, state.copy_on_write))?;
            file.write(bytes, offset);
            state.stats.writes += 1;
            let hash = xxhash_rust::xxh3::xxh3_64(bytes);
            self.disk.0.trace.note(&[31, self.file, offset, hash], || {
                format!(
                    "{}: {} bytes {hash:016x} at {offset} of file {}",
                    self.disk.0.path.display(),
                    bytes.len(),
                    self.file
                )
            });
            Ok(())
        })
    }

    /// Some parts of each file are never in the system's cache.
    fn read_in_memory(&self, bytes: &mut [u8], offset: u64) -> io::Result<bool> {
        let is_cached = !(self.file + offset / CACHED_PART_BYTES).is_multiple_of(UNCACHED_PART_OF);
        if is_cached { self.read_at(bytes, offset).map(|()| true) } else { Ok(false) }
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.with(None, |state, file| {
            let from = file.bytes.get(offset as usize..).and_then(|rest| rest.get(..bytes.len()));
            let from = from.ok_or_else(|| io::Error::new(io::ErrorKind::UnexpectedEof, "beyond the end"))?;
            bytes.copy_from_slice(from);
            if self.is_log && state.corrupt_next_read {
                let is_start = bytes.len() == file.bytes.len();
                let range = match is_start {
                    true => file.corruptible_range(state.last_log == Some(self.file)),
                    false if bytes.len() <= RECORD_READ_BYTES_MAX => 0..bytes.len(),
                    false => 0..0,
                };
                if let Some(at) = offset_to_corrupt(bytes, range, &mut state.rng) {
                    state.corrupt_next_read = false;
                    bytes[at] ^= 1 << state.rng.random_range(0..8_u32);
                    state.stats.corrupted_recoveries += u64::from(is_start);
                    state.stats.corrupted_reads += u64::from(!is_start);
                }
            }
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with(Some(["log: a sync", "rows: a sync"]), |state, file| {
            state.stats.syncs += 1;
            if self.is_log && std::mem::replace(&mut state.kill_at_sync, false) {
                state.connection_loss = Some(ConnectionLoss::Reset);
                return Err(io::Error::other("the process was killed"));
            }
            if std::mem::replace(&mut state.fail_sync, false) {
                state.stats.failed_syncs += 1;
                file.fail_pending_writes(&mut state.rng);
                return Err(io::Error::other("the disk failed to sync"));
            }
            if file.sync() && self.is_log {
                state.last_log = Some(self.file);
            }
            self.disk
                .0
                .trace
                .note(&[32, self.file], || format!("{}: file {} synced", self.disk.0.path.display(), self.file));
            Ok(())
        })
    }

    fn drop_cached(&self) {
        let _ = self.with(None, |_, file| {
            file.drop_cached();
            Ok(())
        }); // fails only if the process has ended
    }

    fn bytes(&self) -> io::Result<u64> {
        self.with(None, |_, file| Ok(file.bytes.len() as u64))
    }

    fn allocated_bytes(&self) -> Option<u64> {
        self.with(None, |_, file| Ok(file.allocated_bytes())).ok()
    }

    fn punch_hole(&self, offset: u64, bytes: u64) -> io::Result<()> {
        self.with(Some(["log: a write", "rows: a write"]), |_, file| {
            file.punch_hole(offset as usize..(offset + bytes) as usize);
            Ok(())
        })
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        self.with(Some(["log: a change of length", "rows: a change of length"]), |_, file| {
            file.resize(bytes);
            Ok(())
        })
    }
}
