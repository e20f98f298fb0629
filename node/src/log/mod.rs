//! The write-ahead log of a node: one stream of records for all its shards, with one fdatasync for all waiting writes.
//!
//! [`Log`] reads and writes the segments. The threads of [`writer`] call it; tests call it directly. Segments are preallocated with zeroes
//! and reused, so that a sync writes data but no file metadata.
//!
//! # Invariants
//! * A write starts only after the previous write is synced, so an intact record proves that all earlier writes are durable.
//! * Segments are removed oldest first, so all records after a remaining record remain, too.
//! * Each segment starts with the hard state and the last entry id of every shard, so both survive the removal of older segments.
//! * A deleted shard ([`ShardWrite::delete_shard`]) leaves no trace: no segment is retained for it, and new segments have no record of it.

pub mod format;
mod reading;
pub mod records;
pub mod recover;
pub mod terms;
pub mod writer;

use crate::by_shard::ByShard;
use crate::disk::{Disk, DiskFile};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use format::{Record, RecordPosition, SEGMENT_HEADER_BYTES, SegmentHeader, record_bytes};
use parking_lot::Mutex;
use records::{RecordBatch, RecordRef, RecordSummary};
use shkv_proto::{NodeId, ShardId};
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use terms::EntryTerms;

/// Number of spare segments kept ready, so that no write waits for one, and so that a full disk is noticed before the log is blocked.
const SPARES: usize = 1;
/// The first segment of a log has the configured size divided by this number. Each later segment is twice as large as the previous one, up
/// to the configured size.
const FIRST_SEGMENT_DIVISOR: u64 = 16;
/// A new segment takes at most this fraction of the free space, so that the log leaves room for the flush that frees it.
const FREE_SPACE_DIVISOR: u64 = 16;

/// File name suffix of segments in use.
const SEGMENT: &str = ".log";

/// Alignment of records in bytes.
const RECORD_ALIGNMENT: u64 = 8;
/// The largest segment in which every record offset can be stored as `u32`.
const SEGMENT_BYTES_MAX: u64 = RECORD_ALIGNMENT << 32;

/// Errors of the log.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The disk is full. Nothing was written; the write can be retried when there is space.
    #[error("no space for the log: {0}")]
    NoSpace(io::Error),
    /// The operating system reports an error. After a failed sync the content of the disk is unknown.
    #[error("log: {operation} failed: {error}")]
    Io {
        /// The operation that failed.
        operation: String,
        /// The operating system's error.
        error: io::Error,
    },
    /// A record that was durable is damaged or missing. Starting the node could lose acknowledged writes.
    #[error(
        "log damaged: {0}; restore this node's data directory from a copy, or remove it and let the node join as a new one"
    )]
    Corrupt(String),
    /// The log has a format or a record kind that only a newer release supports. Starting the node could lose acknowledged writes.
    #[error("the log was written by a newer release of shkv ({0}); start that release again, or a later one")]
    Newer(String),
    /// The segment of a requested entry was removed, because the entry's changes are in redb.
    #[error("the log no longer has the entry")]
    Compacted,
}

pub(crate) fn io_error(operation: impl Into<String>) -> impl FnOnce(io::Error) -> LogError {
    let operation = operation.into();
    move |error| LogError::Io { operation, error }
}

/// Like [`io_error`], but returns [`LogError::NoSpace`] if the disk is full.
fn write_error(operation: &'static str) -> impl FnOnce(io::Error) -> LogError {
    move |error| if is_no_space(&error) { LogError::NoSpace(error) } else { io_error(operation)(error) }
}

/// A replica's Raft hard state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    /// Current term.
    pub term: u64,
    /// The replica that this one voted for in the term; 0 if it has not voted.
    pub vote: u64,
    /// Commit index.
    pub commit: u64,
}

/// Index and term of an entry; together they identify it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EntryId {
    /// Log index.
    pub index: u64,
    /// Term in which a leader proposed it.
    pub term: u64,
}

/// An entry with its data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogEntry {
    /// Log index.
    pub index: u64,
    /// Term in which a leader proposed it.
    pub term: u64,
    /// Entry type as in [`shkv_proto::message::EntryHead::kind`].
    pub kind: u8,
    /// The entry's data.
    pub data: Bytes,
}

/// Entries of a shard. Most writes have one.
pub type Entries = SmallVec<LogEntry, 1>;

/// A shard's write to the log. Its parts take effect in this order: reset, hard state, entries.
#[derive(Clone, Debug, Default)]
pub struct ShardWrite {
    /// The shard.
    pub shard: u32,
    /// Removes all entries; the log continues after this id.
    pub reset: Option<EntryId>,
    /// Consecutive entries.
    pub entries: Entries,
    /// A new hard state.
    pub hard_state: Option<HardState>,
}

impl ShardWrite {
    /// Returns a write that removes a shard's entries, term and vote. A later replica of the shard on this node has another id and must not
    /// inherit them.
    #[must_use]
    pub fn delete_shard(shard: u32) -> Self {
        Self { shard, reset: Some(EntryId::default()), entries: Entries::new(), hard_state: Some(HardState::default()) }
    }
}

/// The index of one shard's entries in the log.
///
/// # Invariants
/// * `offsets` has one offset for each entry after the base.
/// * `runs` maps entries to segments: it has the shard's first entry in each segment. Only the first run may start at or before the base.
/// * `runs` is sorted by first entry and by segment.
#[derive(Debug, Default)]
struct ShardLog {
    hard_state: HardState,
    terms: EntryTerms,
    /// Offsets in the segment in units of eight bytes, to save memory: there are millions of entries.
    offsets: VecDeque<u32>,
    runs: VecDeque<Run>,
    /// The last overwritten entry of each segment that has one.
    overwritten: Vec<Overwritten>,
}

/// The last overwritten entry of a segment.
#[derive(Clone, Copy, Debug)]
struct Overwritten {
    segment: u64,
    last: u64,
}

/// Consecutive entries in one segment.
#[derive(Clone, Copy, Debug)]
struct Run {
    first: u64,
    segment: u64,
}

impl ShardLog {
    #[cfg(debug_assertions)]
    fn check_invariants(&self) {
        let entries = self.terms.last() - self.terms.base();
        debug_assert_eq!(self.offsets.len() as u64, entries, "each entry has one offset");
        debug_assert!(entries == 0 || !self.runs.is_empty(), "each entry is in a segment");
        let order = |(left, right): (&Run, &Run)| left.first < right.first && left.segment < right.segment;
        let last_two = self.runs.iter().rev().nth(1).zip(self.runs.back());
        debug_assert!(last_two.is_none_or(order), "later entries are in later segments");
        let second = self.runs.get(1);
        debug_assert!(
            second.is_none_or(|run| run.first > self.terms.base()),
            "only the first run starts at or before the base"
        );
    }

    fn last(&self) -> EntryId {
        EntryId { index: self.terms.last(), term: self.terms.last_term() }
    }

    /// Returns whether the shard has neither entries, nor a base, nor a hard state. New segments do not start with records of such shards.
    fn is_blank(&self) -> bool {
        self.hard_state == HardState::default() && self.last() == EntryId::default()
    }

    /// Removes all entries; the log continues after `base`.
    fn reset(&mut self, base: EntryId) {
        *self = Self { hard_state: self.hard_state, terms: EntryTerms::after(base), ..Self::default() };
    }

    /// Removes the entries from `index` on, because new entries overwrite them.
    fn remove_from(&mut self, index: u64) {
        while self.terms.last() >= index {
            let run = self.runs.back().expect("each entry is in a segment");
            match self.overwritten.iter_mut().find(|old| old.segment == run.segment) {
                Some(old) => old.last = old.last.max(self.terms.last()),
                None => self.overwritten.push(Overwritten { segment: run.segment, last: self.terms.last() }),
            }
            if run.first == self.terms.last() {
                self.runs.pop_back();
            }
            self.terms.pop();
            self.offsets.pop_back();
        }
    }

    /// Adds an entry; overwrites entries from its index on. Returns an error if there is a gap before it.
    fn put(&mut self, entry: EntryId, segment: u64, offset: u64) -> Result<(), String> {
        if entry.index <= self.terms.base() {
            // The entry is not after the base, so it is not indexed. But if it overwrites the entry that a `Base` record has named, it
            // becomes the new base.
            if entry.index == self.terms.base() && self.terms.term_at(entry.index) != Some(entry.term) {
                self.remove_from(entry.index + 1);
                self.terms = EntryTerms::after(entry);
            }
            return Ok(());
        }
        if entry.index > self.terms.last() + 1 {
            return Err(format!("entry {} follows entry {}", entry.index, self.terms.last()));
        }
        self.remove_from(entry.index);
        if self.runs.back().is_none_or(|run| run.segment != segment) {
            self.runs.push_back(Run { first: entry.index, segment });
        }
        self.terms.push(entry.term);
        self.offsets.push_back((offset / RECORD_ALIGNMENT) as u32);
        #[cfg(debug_assertions)]
        self.check_invariants();
        Ok(())
    }

    /// Returns an entry's term, segment and offset.
    fn find(&self, index: u64) -> Option<(u64, u64, u64)> {
        let offset = *self.offsets.get(index.checked_sub(self.terms.base() + 1)? as usize)?;
        let run = self.runs.partition_point(|run| run.first <= index).checked_sub(1)?;
        Some((self.terms.term_at(index)?, self.runs[run].segment, u64::from(offset) * RECORD_ALIGNMENT))
    }

    /// Returns the highest index of an entry that was ever written to this segment or an earlier one. Overwritten entries count, too: the
    /// `Base` record of the next segment may name one of them, so `segment` may be removed only when redb has the entry that replaced it.
    fn last_in(&self, segment: u64) -> u64 {
        let next = self.runs.iter().find(|run| run.segment > segment);
        let last = next.map_or(self.terms.last(), |next| next.first - 1);
        self.overwritten.iter().filter(|old| old.segment <= segment).fold(last, |last, old| last.max(old.last))
    }

    /// Removes the entries up to `index`, because `segment` is removed.
    fn drop_to(&mut self, index: u64, segment: u64) {
        self.overwritten.retain(|old| old.segment > segment);
        let index = index.min(self.terms.last());
        self.offsets.drain(..(index - self.terms.base()) as usize);
        self.terms.drop_to(index);
        while self.runs.get(1).is_some_and(|run| run.first <= index + 1) {
            self.runs.pop_front();
        }
        #[cfg(debug_assertions)]
        self.check_invariants();
    }
}

/// An open segment file.
struct Segment {
    file: Arc<dyn DiskFile>,
    bytes: u64,
}

/// State shared by the writer and readers.
#[derive(Default)]
struct Index {
    shards: ByShard<ShardLog>,
    segments: BTreeMap<u64, Segment>,
    spares: Vec<(String, Arc<dyn DiskFile>)>,
}

impl Index {
    /// Updates the index with a durable record.
    fn apply(&mut self, item: &RecordRef, segment: u64, offset: u64) {
        let log = self.shards.get_or_default(item.shard);
        match item.summary {
            RecordSummary::Reset(base) => log.reset(base),
            RecordSummary::HardState(hard_state) => log.hard_state = hard_state,
            RecordSummary::Entry(entry) => log.put(entry, segment, offset).expect("Raft appends entries without gaps"),
        }
        if log.is_blank() {
            self.shards.remove(item.shard);
        }
    }
}

/// The write-ahead log of a node. See the [module](self) for its invariants.
pub struct Log {
    disk: Arc<dyn Disk>,
    node: NodeId,
    segment_bytes: u64,
    /// The size of a segment that the disk can afford.
    affordable_bytes: AtomicU64,
    index: Mutex<Index>,
    cursor: Mutex<Cursor>,
    spares_made: AtomicU64,
}

/// Position of the next record.
struct Cursor {
    segment: u64,
    offset: u64,
    capacity: u64,
    lsn: u64,
}

impl Log {
    fn segment_name(segment: u64) -> String {
        format!("{segment:016x}{SEGMENT}")
    }

    /// Writes and syncs `writes`, like [`Log::write`].
    ///
    /// # Errors
    /// See [`Log::write`].
    pub fn append(&self, writes: &[ShardWrite]) -> Result<(), LogError> {
        let mut records = RecordBatch::default();
        writes.iter().for_each(|write| records.push(write));
        self.write(&mut records)
    }

    /// Writes and syncs records with one write and one sync, or two of each if a new segment is needed.
    ///
    /// # Errors
    /// [`LogError::NoSpace`]: nothing was written. [`LogError::Io`]: the log must not be used any more.
    pub fn write(&self, records: &mut RecordBatch) -> Result<(), LogError> {
        if records.is_empty() {
            return Ok(());
        }
        let mut cursor = self.cursor.lock();
        let bytes = records.bytes().len() as u64;
        if cursor.offset + bytes > cursor.capacity {
            self.next_segment(&mut cursor, bytes)?;
        }
        records.finish(cursor.segment, cursor.lsn);
        debug_assert!(cursor.offset.is_multiple_of(RECORD_ALIGNMENT), "records are aligned");
        debug_assert!(cursor.offset + bytes <= cursor.capacity, "a write fits into its segment");
        let file = self.current_file(cursor.segment);
        // On a copy-on-write file system even an overwrite can fail for lack of space. The next write then reuses the offset and the record
        // numbers.
        file.write_at(records.bytes(), cursor.offset).map_err(write_error("write"))?;
        cursor.lsn += records.items().len() as u64;
        let synced = || file.sync();
        #[cfg(debug_assertions)]
        let synced = || match () {
            () if planted(Bug::AckBeforeSync) => Ok(()),
            () if planted(Bug::SyncErrorIgnored) => synced().or(Ok(())),
            () => synced(),
        };
        synced().map_err(io_error("fdatasync"))?;
        let begin = cursor.offset;
        cursor.offset += bytes;
        let mut index = self.index.lock();
        records.items().iter().for_each(|item| index.apply(item, cursor.segment, begin + item.at as u64));
        Ok(())
    }

    fn current_file(&self, segment: u64) -> Arc<dyn DiskFile> {
        self.index.lock().segments.get(&segment).expect("the current segment is open").file.clone()
    }

    /// Starts the next segment, with space for at least `records` bytes after its initial records.
    fn next_segment(&self, cursor: &mut Cursor, records: u64) -> Result<(), LogError> {
        let initial_records = self.initial_records();
        let initial_bytes: usize = initial_records.iter().map(|(_, record)| record_bytes(record.payload_bytes())).sum();
        let needed = SEGMENT_HEADER_BYTES + initial_bytes as u64 + records;
        let (name, file) = self.take_spare(needed, cursor.capacity)?;
        let segment = cursor.segment + 1;
        let capacity = file.bytes().map_err(io_error("size of a segment"))?;
        let header =
            SegmentHeader { node: self.node, segment, lsn: cursor.lsn, initial_records: initial_records.len() as u32 };
        let mut bytes = header.encode();
        for ((shard, record), position) in initial_records.iter().zip(1..) {
            let ends_write = position == initial_records.len() as u32;
            let at = RecordPosition { segment, lsn: cursor.lsn + u64::from(position), position, ends_write };
            record.encode(at, *shard, &mut bytes);
        }
        self.disk.rename(&name, &Self::segment_name(segment)).map_err(io_error("rename of a segment"))?;
        // The header is synced before any later record is written. So if it is incomplete, no write in the segment was acknowledged.
        if let Err(error) = file.write_at(&bytes, 0).map_err(write_error("write of a segment's opening")) {
            if matches!(error, LogError::NoSpace(_)) {
                self.disk.rename(&Self::segment_name(segment), &name).map_err(io_error("rename of a segment"))?;
                self.index.lock().spares.push((name, file));
            }
            return Err(error);
        }
        file.sync().map_err(io_error("fdatasync"))?;
        cursor.segment = segment;
        cursor.offset = bytes.len() as u64;
        cursor.capacity = capacity;
        cursor.lsn += 1 + initial_records.len() as u64;
        self.index.lock().segments.insert(segment, Segment { file, bytes: capacity });
        debug_assert!(cursor.offset + records <= cursor.capacity, "the new segment has space for the write");
        Ok(())
    }

    fn initial_records(&self) -> Vec<(ShardId, Record<'static>)> {
        let index = self.index.lock();
        let state = |(shard, log): (u32, &ShardLog)| {
            let HardState { term, vote, commit } = log.hard_state;
            let EntryId { index, term: base_term } = log.last();
            [
                (ShardId(shard), Record::Base { index, term: base_term }),
                (ShardId(shard), Record::HardState { term, vote, commit }),
            ]
        };
        index.shards.iter().flat_map(state).collect()
    }

    /// Returns the size of the segment after one of `capacity` bytes. Sizes double, so that a log with few writes stays small.
    fn next_segment_bytes(&self, capacity: u64) -> u64 {
        let first = (self.segment_bytes / FIRST_SEGMENT_DIVISOR).max(4 * SEGMENT_HEADER_BYTES);
        let affordable = self.affordable_bytes.load(Ordering::Relaxed).next_multiple_of(4 * SEGMENT_HEADER_BYTES);
        (2 * capacity).max(first).min(affordable).min(self.segment_bytes)
    }

    /// Limits the size of new segments to a part of the disk's free space.
    pub fn fit_segments_to(&self, free_bytes: u64) {
        self.affordable_bytes.store(free_bytes / FREE_SPACE_DIVISOR + 1, Ordering::Relaxed);
    }

    fn take_spare(&self, needed: u64, capacity: u64) -> Result<(String, Arc<dyn DiskFile>), LogError> {
        loop {
            let Some((name, file)) = self.index.lock().spares.pop() else { break };
            if file.bytes().map_err(io_error("size of a spare segment"))? >= needed {
                return Ok((name, file));
            }
            drop(file);
            self.disk.remove(&name).map_err(io_error("removal of a spare segment"))?;
        }
        self.make_segment(needed.max(self.next_segment_bytes(capacity)), &|_| false)
    }

    fn make_segment(
        &self,
        bytes: u64,
        has_time: &dyn Fn(u64) -> bool,
    ) -> Result<(String, Arc<dyn DiskFile>), LogError> {
        let name = {
            // The counter gives each of the two threads that preallocate segments a different name. Names that an earlier process has left
            // are skipped.
            let names = self.disk.list().map_err(io_error("list"))?;
            let mut drawn = std::iter::repeat_with(|| self.spares_made.fetch_add(1, Ordering::Relaxed));
            drawn
                .find_map(|n| Some(format!("spare-new-{n}")).filter(|name| !names.contains(name)))
                .expect("the iterator is infinite")
        };
        match self.disk.create_ahead(&name, bytes, has_time) {
            Ok(file) => Ok((name, file)),
            Err(error) if is_no_space(&error) => Err(LogError::NoSpace(error)),
            Err(error) => Err(LogError::Io { operation: "creation of a segment".into(), error }),
        }
    }

    /// Returns whether [`Log::make_spares`] would create a segment.
    pub fn needs_spare(&self) -> bool {
        self.index.lock().spares.len() < SPARES
    }

    /// Preallocates spare segments. The work is spread over time: a spare is complete when the current segment is half full, or earlier if
    /// there are few writes. While `is_urgent` returns true, the work is done at full speed.
    ///
    /// # Errors
    /// [`LogError`]; without a spare the log continues until the current segment is full.
    pub fn make_spares(&self, is_urgent: &dyn Fn() -> bool) -> Result<(), LogError> {
        let current_segment = || {
            let cursor = self.cursor.lock();
            (cursor.offset, cursor.capacity)
        };
        while self.index.lock().spares.len() < SPARES {
            let bytes = self.next_segment_bytes(current_segment().1);
            let has_time = |written: u64| {
                let (used, capacity) = current_segment();
                !is_urgent() && u128::from(written) * u128::from(capacity) > 2 * u128::from(used) * u128::from(bytes)
            };
            let spare = self.make_segment(bytes, &has_time)?;
            self.index.lock().spares.push(spare);
        }
        Ok(())
    }

    /// Returns whether a directory has a log, even a damaged one.
    ///
    /// # Errors
    /// The operating system's.
    pub fn exists_in(disk: &dyn Disk) -> io::Result<bool> {
        Ok(disk.list()?.iter().any(|name| name.ends_with(SEGMENT)))
    }

    /// Returns whether nothing was ever written to the log.
    pub fn is_new(&self) -> bool {
        self.index.lock().segments.is_empty()
    }

    /// Returns the bytes of all segments in use.
    pub fn bytes(&self) -> u64 {
        self.index.lock().segments.values().map(|segment| segment.bytes).sum()
    }

    /// Removes the oldest segments while more than `retain_bytes` are in use and redb has all entries in them. `flushed` has the last index
    /// in redb by shard; a shard that is not in it retains no segment. Returns, by shard, the last index that was removed from the log.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn compact(&self, flushed: &BTreeMap<u32, u64>, retain_bytes: u64) -> Result<BTreeMap<u32, u64>, LogError> {
        let mut dropped = BTreeMap::new();
        // Removed segments become spares, up to the number of retained segments, so that no file is deleted under constant load. On file
        // systems that discard deleted blocks, every sync would wait for a deletion. A node retains nothing if its disk is nearly full, and
        // then needs the space more.
        let spares_max = (retain_bytes / self.segment_bytes).max(SPARES as u64 + u64::from(retain_bytes > 0));
        loop {
            let (segment, file, bytes) = {
                let mut index = self.index.lock();
                let in_use: u64 = index.segments.values().map(|segment| segment.bytes).sum();
                let oldest = match index.segments.first_key_value() {
                    Some((id, _)) if index.segments.len() > 1 && in_use > retain_bytes => {
                        let is_flushed = |(shard, log): (u32, &ShardLog)| {
                            let last = log.last_in(*id);
                            last == log.terms.base() || flushed.get(&shard).is_none_or(|flushed| last <= *flushed)
                        };
                        let is_removable = index.shards.iter().all(is_flushed);
                        #[cfg(debug_assertions)]
                        let is_removable = is_removable || planted(Bug::LogCutTooFar);
                        is_removable.then_some(*id)
                    }
                    Some(_) | None => None,
                };
                let Some(id) = oldest else { break };
                let segment = index.segments.remove(&id).expect("the oldest segment is in the index");
                let next = index.segments.keys().next();
                debug_assert!(next.is_none_or(|next| *next == id + 1), "segment numbers have no gaps");
                for (shard, log) in index.shards.iter_mut() {
                    let last = log.last_in(id);
                    if last > log.terms.base() {
                        log.drop_to(last, id);
                        dropped.insert(shard, log.terms.base());
                    }
                }
                (id, segment.file, segment.bytes)
            };
            let name = Self::segment_name(segment);
            let spare_wanted = (self.index.lock().spares.len() as u64) < spares_max
                && bytes == self.segment_bytes
                && bytes <= self.affordable_bytes.load(Ordering::Relaxed);
            if spare_wanted {
                let spare = format!("spare-{segment:x}");
                self.disk.rename(&name, &spare).map_err(io_error("rename of a segment"))?;
                self.index.lock().spares.push((spare, file));
            } else {
                self.disk.remove(&name).map_err(io_error("removal of a segment"))?;
            }
        }
        self.remove_spares(spares_max as usize).map(|()| dropped)
    }

    /// Removes the spare segments beyond `spares_max`.
    ///
    /// # Errors
    /// [`LogError::Io`].
    pub fn remove_spares(&self, spares_max: usize) -> Result<(), LogError> {
        let surplus = {
            let mut index = self.index.lock();
            let kept = index.spares.len().min(spares_max);
            index.spares.split_off(kept)
        };
        for (name, _) in surplus {
            self.disk.remove(&name).map_err(io_error("removal of a spare segment"))?;
        }
        Ok(())
    }
}

pub(crate) fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
