//! Opens a log: reads all segments, distinguishes a torn write at the end from corruption, and returns the state of each shard.

use super::format::{DecodedRecord, Record, SEGMENT_HEADER_BYTES, SegmentHeader, decode_record, later_write};
use super::{
    Cursor, EntryId, HardState, Index, Log, LogError, SEGMENT, SEGMENT_BYTES_MAX, Segment, ShardLog, io_error,
};
use crate::disk::{Disk, DiskFile};
#[cfg(debug_assertions)]
use crate::testing::faults;
use parking_lot::Mutex;
use shkv_proto::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// Maximum segment number, record number and entry index. A larger one is treated as corruption, even if its checksum is correct.
pub const NUMBER_MAX: u64 = 1 << 62;

/// Number of segments at the end of the log that may contain writes that were never synced. A killed process and a failed sync both leave
/// such writes in the page cache. A segment is started only after the previous one is synced, so checking one segment would suffice. The
/// second is a precaution against an earlier process that wrongly treated an unsynced write as durable.
const UNSYNCED_SEGMENTS: usize = 2;

/// The state of a shard as found in the log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Recovered {
    /// The hard state.
    pub hard_state: HardState,
    /// The entry before the first one in the log.
    pub base: EntryId,
    /// The terms of the entries after `base`.
    pub terms: Vec<u64>,
}

impl Log {
    /// Opens the log in a directory, or creates one in an empty directory.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] if a record that was durable is damaged or missing; [`LogError::Newer`]; [`LogError::NoSpace`];
    /// [`LogError::Io`], also if the sync reports that a write of an earlier process has failed. In that case the next start reads the data
    /// that reached the disk.
    pub fn open(
        disk: Arc<dyn Disk>,
        node: NodeId,
        segment_bytes: u64,
    ) -> Result<(Self, BTreeMap<u32, Recovered>), LogError> {
        let mut damage = None;
        let opened = Self::open_until(disk, node, segment_bytes, &mut damage)?;
        damage.map_or(Ok(opened), |text| Err(LogError::Corrupt(text)))
    }

    /// Opens a log to read its records up to the first damage, which is described in `damage`. A node must not run with a damaged
    /// log, because it would lose acknowledged writes.
    ///
    /// # Errors
    /// See [`Log::open`]. [`LogError::Corrupt`] is returned only for a segment file with an invalid name.
    pub(crate) fn open_until(
        disk: Arc<dyn Disk>,
        node: NodeId,
        segment_bytes: u64,
        damage: &mut Option<String>,
    ) -> Result<(Self, BTreeMap<u32, Recovered>), LogError> {
        let segment_bytes = segment_bytes.min(SEGMENT_BYTES_MAX);
        let mut ids = Vec::new();
        let mut spares = Vec::new();
        for name in disk.list().map_err(io_error("list"))? {
            if let Some(id) = name.strip_suffix(SEGMENT).and_then(|hex| u64::from_str_radix(hex, 16).ok()) {
                if !(1..=NUMBER_MAX).contains(&id) {
                    return Err(LogError::Corrupt(format!("{name} is not the name of a segment")));
                }
                ids.push(id);
            } else if name.starts_with("spare-") {
                let file = disk.open(&name).map_err(io_error("open of a spare segment"))?;
                if file.bytes().map_err(io_error("size of a spare segment"))? <= segment_bytes {
                    spares.push((name, file));
                } else {
                    disk.remove(&name).map_err(io_error("removal of a spare segment"))?;
                }
            }
        }
        ids.sort_unstable();
        let mut replay = Replay { node, expected: None, shards: BTreeMap::new() };
        let mut segments = BTreeMap::new();
        let mut cursor = Cursor { segment: ids.last().copied().unwrap_or(0), offset: 0, capacity: 0, lsn: 1 };
        for (at, id) in ids.iter().enumerate() {
            if at > 0 && ids[at - 1] + 1 != *id {
                *damage = Some(format!("segment {:x} is missing", ids[at - 1] + 1));
                break;
            }
            let name = Self::segment_name(*id);
            let file = disk.open(&name).map_err(io_error(format!("open of {name}")))?;
            let length = file.bytes().map_err(io_error(format!("size of {name}")))?;
            let may_lack_sync = at + UNSYNCED_SEGMENTS >= ids.len();
            #[cfg(debug_assertions)]
            let may_lack_sync = may_lack_sync && !faults::planted(faults::Bug::CacheBelieved);
            if may_lack_sync {
                // Records that are found here are treated as durable, and other replicas rely on that. `DiskFile::sync` explains why they
                // must be read from disk.
                file.sync().map_err(io_error(format!("fdatasync of {name}")))?;
                file.drop_cached();
            }
            let mut bytes = vec![0; length as usize];
            file.read_at(&mut bytes, 0).map_err(io_error(format!("read of {name}")))?;
            let is_last = at + 1 == ids.len();
            let found = match replay.segment(*id, &bytes, is_last) {
                Err(LogError::Corrupt(text)) => {
                    segments.insert(*id, Segment { file: file as Arc<dyn DiskFile>, bytes: length });
                    *damage = Some(text);
                    break;
                }
                found => found?,
            };
            let Some(end) = found else {
                // The process stopped before the start of the segment was durable, so no write in it was acknowledged.
                let before: Option<(&u64, &Segment)> = segments.last_key_value();
                if let Some((before, Segment { file, bytes, .. })) = before {
                    // The previous segment is now the last one, so no later header can reveal that records are missing at its end. Check it
                    // for damage like a last segment.
                    let mut rest = vec![0; (bytes - cursor.offset) as usize];
                    file.read_at(&mut rest, cursor.offset).map_err(io_error("read of a segment"))?;
                    let expected = replay.expected.unwrap_or(1);
                    if let Some(later) = later_write(*before, &rest, expected) {
                        *damage = Some(format!("segment {before:x}: {}", describe_damage(expected, later)));
                        break;
                    }
                    (cursor.offset, cursor.capacity) = (*bytes, *bytes); // full, so the next write starts a new segment
                }
                cursor.segment = id - 1;
                disk.remove(&name).map_err(io_error(format!("removal of {name}")))?;
                break;
            };
            // Intact records of a torn write may remain after the end. If a later write with the same record numbers were torn, too, the
            // old records could make it look complete. So nothing more is written to this segment.
            let torn = is_last && later_write(*id, &bytes[end..], replay.expected.unwrap_or(1) - 1).is_some();
            cursor.offset = if torn { length } else { end as u64 };
            cursor.capacity = length;
            segments.insert(*id, Segment { file: file as Arc<dyn DiskFile>, bytes: length });
        }
        cursor.lsn = replay.expected.unwrap_or(1);
        replay.shards.retain(|_, log| !log.is_blank());
        let recovered = replay.shards.iter().map(|(shard, log)| (*shard, log.recovered())).collect();
        let index = Mutex::new(Index { shards: replay.shards.into_iter().collect(), segments, spares });
        let log = Self {
            disk,
            node,
            segment_bytes,
            affordable_bytes: AtomicU64::new(segment_bytes),
            index,
            cursor: Mutex::new(cursor),
            spares_made: AtomicU64::default(),
        };
        #[cfg(debug_assertions)]
        log.check_invariants();
        Ok((log, recovered))
    }

    #[cfg(debug_assertions)]
    fn check_invariants(&self) {
        let (cursor, index) = (self.cursor.lock(), self.index.lock());
        let last = index.segments.last_key_value().map(|(segment, _)| *segment);
        debug_assert!(last.is_none_or(|last| last <= cursor.segment), "no segment follows the current one");
        debug_assert!(cursor.offset <= cursor.capacity, "the next record is inside its segment or starts a new one");
        debug_assert!(index.shards.iter().all(|(_, log)| !log.is_blank()), "deleted shards leave no trace");
    }
}

/// Describes a record that was durable and is damaged.
fn describe_damage(damaged_lsn: u64, intact_lsn: u64) -> String {
    format!("record {damaged_lsn} is damaged, but record {intact_lsn} after it is intact")
}

impl ShardLog {
    fn recovered(&self) -> Recovered {
        let base = self.terms.base();
        let term = |index| self.terms.term_at(index).expect("the index is between base and last entry");
        let terms = (base + 1..=self.terms.last()).map(term).collect();
        Recovered { hard_state: self.hard_state, base: EntryId { index: base, term: term(base) }, terms }
    }
}

/// State of a replay, which reads the log from its first segment on.
struct Replay {
    node: NodeId,
    /// The next record number; unknown before the first segment.
    expected: Option<u64>,
    shards: BTreeMap<u32, ShardLog>,
}

impl Replay {
    /// Replays a segment. Returns the offset after its last complete write; `None` if it is the last segment and its header or initial
    /// records were not written completely.
    fn segment(&mut self, id: u64, bytes: &[u8], is_last: bool) -> Result<Option<usize>, LogError> {
        let records = bytes.get(SEGMENT_HEADER_BYTES as usize..).unwrap_or(&[]);
        let corrupt = |text: String| LogError::Corrupt(format!("segment {id:x}: {text}"));
        if let Some(format) = SegmentHeader::newer_format(bytes) {
            return Err(LogError::Newer(format!("segment {id:x} has format {format}")));
        }
        let header = match SegmentHeader::decode(bytes) {
            Ok(header) if header.segment == id => header,
            // A reused segment file has its old header, with a lower number, until the new header is durable. A higher number is always
            // corruption.
            Ok(SegmentHeader { segment, .. }) if segment > id => {
                return Err(corrupt(format!("its header says {segment:x}")));
            }
            _ if is_last && later_write(id, records, self.expected.unwrap_or(1)).is_none() => return Ok(None),
            Ok(header) => return Err(corrupt(format!("its header says {:x}", header.segment))),
            Err(error) => return Err(corrupt(error)),
        };
        if header.node != self.node {
            return Err(corrupt(format!("it belongs to node {}, this is node {}", header.node, self.node)));
        }
        if bytes.len() < SEGMENT_HEADER_BYTES as usize {
            return Err(corrupt("it ends within its header".into()));
        }
        if header.lsn > NUMBER_MAX {
            return Err(corrupt(format!("invalid record number {}", header.lsn)));
        }
        if self.expected.is_some_and(|expected| expected != header.lsn) {
            let expected = self.expected.unwrap_or_default();
            return Err(corrupt(format!("records {expected} to {} before it are missing", header.lsn)));
        }
        let mut offset = SEGMENT_HEADER_BYTES as usize;
        // The first write consists of the header and the initial records. A write is identified by its first record number.
        let mut write: Vec<(usize, DecodedRecord<'_>)> = Vec::new();
        let mut next = offset;
        let mut next_lsn = header.lsn + 1;
        let mut write_lsn = if header.initial_records == 0 { next_lsn } else { header.lsn };
        loop {
            let decoded = bytes.get(next..).and_then(|rest| decode_record(id, rest));
            let Some(decoded) = decoded.filter(|decoded| decoded.lsn == next_lsn && decoded.write_lsn == write_lsn)
            else {
                break;
            };
            if decoded.bytes > bytes.len() - next {
                return Err(corrupt(format!("it ends within record {next_lsn}")));
            }
            if let Record::Unknown { kind } = decoded.record {
                return Err(LogError::Newer(format!("record {next_lsn} in segment {id:x} is of kind {kind}")));
            }
            let ends_write = decoded.ends_write;
            let start = next;
            next += decoded.bytes;
            next_lsn += 1;
            write.push((start, decoded));
            if ends_write {
                for (start, decoded) in write.drain(..) {
                    self.record(id, start, &decoded).map_err(corrupt)?;
                }
                offset = next;
                write_lsn = next_lsn;
            }
        }
        // Records that are missing at the end of a segment are detected by the record number in the next segment's header. The last segment
        // has no successor; there, an intact record of a later write proves that records were damaged.
        if is_last && let Some(later) = later_write(id, bytes.get(offset..).unwrap_or(&[]), next_lsn) {
            return Err(corrupt(describe_damage(next_lsn, later)));
        }
        if write_lsn == header.lsn {
            return if is_last { Ok(None) } else { Err(corrupt("its initial records are damaged".into())) };
        }
        self.expected = Some(write_lsn);
        Ok(Some(offset))
    }

    fn record(&mut self, segment: u64, start: usize, decoded: &DecodedRecord<'_>) -> Result<(), String> {
        if let Record::Entry { index, .. } | Record::Base { index, .. } | Record::Reset { index, .. } = decoded.record
            && index > NUMBER_MAX
        {
            return Err(format!("shard {}: invalid entry index {index}", decoded.shard));
        }
        let shard = self.shards.entry(decoded.shard.0).or_default();
        match decoded.record {
            Record::Entry { index, term, .. } => {
                let put = shard.put(EntryId { index, term }, segment, start as u64);
                put.map_err(|text| format!("shard {}: {text}", decoded.shard))?;
            }
            Record::HardState { term, vote, commit } => shard.hard_state = HardState { term, vote, commit },
            // A `Base` record matters only in the oldest remaining segment.
            Record::Base { index, term } if shard.offsets.is_empty() && shard.terms.base() < index => {
                shard.reset(EntryId { index, term });
            }
            Record::Base { .. } | Record::Unknown { .. } => {}
            Record::Reset { index, term } => shard.reset(EntryId { index, term }),
        }
        Ok(())
    }
}
