//! The encoding of a log segment. Pure.
//!
//! A segment is a header block followed by records. A record is
//! ```text
//! offset size
//!  0      4   payload length
//!  4      4   crc32 of the segment number, the bytes after this field, and the payload
//!  8      8   lsn: 1, 2, 3 … over all records and segment headers, without gaps
//! 16      4   position: number of earlier records of the same write
//! 20      4   shard
//! 24      1   kind
//! 25      1   1 in the last record of a write, else 0
//! 26      6   zero
//! 32      …   payload, zero-padded to a multiple of 8
//! ```
//! All numbers are little-endian. The checksum covers the segment number, so that records from an earlier use of the file are not accepted.
//!
//! A write starts only after all earlier writes are durable, and `position` identifies the first record of a record's write. So if an
//! intact record of a later write follows a damaged record, the damaged one was durable: this is corruption. Any other damaged record at
//! the end of the log is a torn write. A write without its last record is ignored as a whole.

#[cfg(debug_assertions)]
use crate::testing::faults;
use shkv_proto::{NodeId, ShardId};

/// Bytes of the segment header.
pub const SEGMENT_HEADER_BYTES: u64 = 4096;
/// Bytes of a record header.
pub const RECORD_HEADER_BYTES: usize = 32;
/// Maximum length of a payload in bytes: enough for an entry with the largest write.
pub const PAYLOAD_BYTES_MAX: usize = shkv_proto::limits::FRAME_BYTES_MAX + (1 << 20);
const SEGMENT_MAGIC: [u8; 8] = *b"shkvlog\0";
const FORMAT: u32 = 1;
/// Bytes of an entry's payload before its data.
pub const ENTRY_FIXED_BYTES: usize = 17;

/// The header of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentHeader {
    /// The node that wrote the log.
    pub node: NodeId,
    /// Segment number. Numbers increase by one and are never reused.
    pub segment: u64,
    /// Record number of the header: headers and records are numbered in one sequence.
    pub lsn: u64,
    /// Number of records written together with the header.
    pub initial_records: u32,
}

impl SegmentHeader {
    /// Returns the encoded header, padded to [`SEGMENT_HEADER_BYTES`].
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(SEGMENT_HEADER_BYTES as usize);
        bytes.extend_from_slice(&SEGMENT_MAGIC);
        bytes.extend_from_slice(&FORMAT.to_le_bytes());
        bytes.extend_from_slice(&self.node.0.to_le_bytes());
        bytes.extend_from_slice(&self.segment.to_le_bytes());
        bytes.extend_from_slice(&self.lsn.to_le_bytes());
        bytes.extend_from_slice(&self.initial_records.to_le_bytes());
        let checksum = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes.resize(SEGMENT_HEADER_BYTES as usize, 0);
        bytes
    }

    /// Returns the header's format number if the header is intact and the format is newer than this build supports.
    #[must_use]
    pub fn newer_format(bytes: &[u8]) -> Option<u32> {
        let is_intact =
            bytes.len() >= 44 && bytes[..8] == SEGMENT_MAGIC && u32_at(bytes, 40) == crc32fast::hash(&bytes[..40]);
        is_intact.then(|| u32_at(bytes, 8)).filter(|format| *format > FORMAT)
    }

    /// Decodes a header.
    ///
    /// # Errors
    /// A description of the damage.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        if bytes.len() < 44 || bytes[..8] != SEGMENT_MAGIC {
            return Err("no segment header".into());
        }
        if u32_at(bytes, 40) != crc32fast::hash(&bytes[..40]) {
            return Err("segment header has a wrong checksum".into());
        }
        let format = u32_at(bytes, 8);
        if format != FORMAT {
            return Err(format!("segment format {format} is not supported; this build reads {FORMAT}"));
        }
        Ok(Self {
            node: NodeId(u64_at(bytes, 12)),
            segment: u64_at(bytes, 20),
            lsn: u64_at(bytes, 28),
            initial_records: u32_at(bytes, 36),
        })
    }
}

/// Position of a record in the log.
#[derive(Clone, Copy, Debug)]
pub struct RecordPosition {
    /// Segment number.
    pub segment: u64,
    /// Record number.
    pub lsn: u64,
    /// Number of earlier records of the same write.
    pub position: u32,
    /// Whether it is the last record of its write.
    pub ends_write: bool,
}

/// The contents of a record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record<'a> {
    /// A Raft entry. It overwrites all earlier entries of the shard from its index on.
    Entry {
        /// Log index.
        index: u64,
        /// Term.
        term: u64,
        /// Entry type as in [`shkv_proto::message::EntryHead::kind`].
        kind: u8,
        /// The entry's data.
        data: &'a [u8],
    },
    /// A replica's hard state.
    HardState {
        /// Current term.
        term: u64,
        /// The replica that this one voted for in the term; 0 if it has not voted.
        vote: u64,
        /// Commit index.
        commit: u64,
    },
    /// The id of the shard's last entry in earlier segments. Written at the start of a segment, so that the earlier ones can be removed.
    Base {
        /// Index of that entry.
        index: u64,
        /// Its term.
        term: u64,
    },
    /// All entries are removed, because a snapshot was installed or the shard was deleted.
    Reset {
        /// The last index that the snapshot covers.
        index: u64,
        /// Its term.
        term: u64,
    },
    /// An intact record of a kind or length that only a newer build supports. Never written.
    Unknown {
        /// Record kind.
        kind: u8,
    },
}

/// A decoded record with its position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DecodedRecord<'a> {
    /// Record number.
    pub lsn: u64,
    /// Record number of the first record of the same write.
    pub write_lsn: u64,
    /// The shard.
    pub shard: ShardId,
    /// Whether it is the last record of its write.
    pub ends_write: bool,
    /// The contents.
    pub record: Record<'a>,
    /// Encoded length including padding.
    pub bytes: usize,
}

/// Returns the encoded length of a record with a payload of `payload` bytes.
#[must_use]
pub fn record_bytes(payload: usize) -> usize {
    RECORD_HEADER_BYTES + payload.next_multiple_of(8)
}

impl Record<'_> {
    /// Returns the length of the payload in bytes.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        match self {
            Self::Entry { data, .. } => ENTRY_FIXED_BYTES + data.len(),
            Self::HardState { .. } => 24,
            Self::Base { .. } | Self::Reset { .. } => 16,
            Self::Unknown { .. } => 0,
        }
    }

    /// Appends the encoded record.
    pub fn encode(&self, at: RecordPosition, shard: ShardId, out: &mut Vec<u8>) {
        let start = out.len();
        self.begin(shard, out);
        finish_record(&mut out[start..], at);
    }

    /// Appends the encoded record without position and checksum, which [`finish_record`] adds.
    pub fn begin(&self, shard: ShardId, out: &mut Vec<u8>) {
        let start = out.len();
        let (record_kind, numbers, rest): (u8, [u64; 3], &[&[u8]]) = match self {
            Self::Entry { index, term, kind, data } => (1, [*index, *term, 0], &[std::slice::from_ref(kind), data]),
            Self::HardState { term, vote, commit } => (2, [*term, *vote, *commit], &[]),
            Self::Base { index, term } => (3, [*index, *term, 0], &[]),
            Self::Reset { index, term } => (4, [*index, *term, 0], &[]),
            Self::Unknown { kind } => (*kind, [0; 3], &[]),
        };
        // One copy for all fixed fields, because most records are small.
        let mut fixed = [0; RECORD_HEADER_BYTES + 24];
        fixed[..4].copy_from_slice(&(self.payload_bytes() as u32).to_le_bytes());
        fixed[20..24].copy_from_slice(&shard.0.to_le_bytes());
        fixed[24] = record_kind;
        for (number, slot) in numbers.iter().zip(fixed[RECORD_HEADER_BYTES..].as_chunks_mut().0) {
            *slot = number.to_le_bytes();
        }
        let numbers_bytes = if matches!(self, Self::HardState { .. }) { 24 } else { 16 };
        let length = record_bytes(self.payload_bytes());
        out.reserve(length);
        out.extend_from_slice(&fixed[..RECORD_HEADER_BYTES + numbers_bytes]);
        rest.iter().for_each(|bytes| out.extend_from_slice(bytes));
        out.resize(start + length, 0);
    }
}

/// Adds position and checksum to an encoded record.
pub fn finish_record(record: &mut [u8], at: RecordPosition) {
    record[8..16].copy_from_slice(&at.lsn.to_le_bytes());
    record[16..20].copy_from_slice(&at.position.to_le_bytes());
    record[25] = u8::from(at.ends_write);
    let end = RECORD_HEADER_BYTES + u32_at(record, 0) as usize;
    let checksum = record_checksum(at.segment, &record[8..end]);
    record[4..8].copy_from_slice(&checksum.to_le_bytes());
}

/// Returns the encoded length of the record with this header; `None` if the header is invalid.
#[must_use]
pub fn record_length(header: &[u8]) -> Option<usize> {
    let payload = u32_at(header, 0) as usize;
    (payload <= PAYLOAD_BYTES_MAX).then(|| record_bytes(payload))
}

/// Decodes the record at the start of `bytes`. `None` if it is damaged or incomplete.
#[must_use]
pub fn decode_record(segment: u64, bytes: &[u8]) -> Option<DecodedRecord<'_>> {
    let header = bytes.get(..RECORD_HEADER_BYTES)?;
    let length = u32_at(header, 0) as usize;
    if length > PAYLOAD_BYTES_MAX {
        return None;
    }
    let end = RECORD_HEADER_BYTES + length;
    let covered = bytes.get(8..end)?;
    let is_intact = u32_at(header, 4) == record_checksum(segment, covered);
    #[cfg(debug_assertions)]
    let is_intact = is_intact || faults::planted(faults::Bug::TornTail);
    if !is_intact {
        return None;
    }
    let payload = &bytes[RECORD_HEADER_BYTES..end];
    let record = match (header[24], length) {
        (1, ENTRY_FIXED_BYTES..) => Record::Entry {
            index: u64_at(payload, 0),
            term: u64_at(payload, 8),
            kind: payload[16],
            data: &payload[ENTRY_FIXED_BYTES..],
        },
        (2, 24) => {
            Record::HardState { term: u64_at(payload, 0), vote: u64_at(payload, 8), commit: u64_at(payload, 16) }
        }
        (3, 16) => Record::Base { index: u64_at(payload, 0), term: u64_at(payload, 8) },
        (4, 16) => Record::Reset { index: u64_at(payload, 0), term: u64_at(payload, 8) },
        (kind, _) => Record::Unknown { kind },
    };
    let lsn = u64_at(header, 8);
    let write_lsn = lsn.checked_sub(u64::from(u32_at(header, 16)))?;
    Some(DecodedRecord {
        lsn,
        write_lsn,
        shard: ShardId(u32_at(header, 20)),
        ends_write: header[25] == 1,
        record,
        bytes: record_bytes(length),
    })
}

/// Searches `bytes` for an intact record of a write that started after record `lost_lsn`, and returns the number of the record found. Such
/// a record proves that record `lost_lsn` was durable.
#[must_use]
pub fn later_write(segment: u64, bytes: &[u8], lost_lsn: u64) -> Option<u64> {
    let mut offset = 0;
    while offset + RECORD_HEADER_BYTES <= bytes.len() {
        // Comparing the record number first avoids most checksums, so that searching a whole segment stays cheap.
        let lsn = u64_at(bytes, offset + 8);
        if lsn > lost_lsn
            && lsn - lost_lsn < 1 << 32
            && let Some(decoded) = decode_record(segment, &bytes[offset..])
            && decoded.write_lsn > lost_lsn
        {
            return Some(decoded.lsn);
        }
        offset += 8;
    }
    None
}

fn record_checksum(segment: u64, covered: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&segment.to_le_bytes());
    hasher.update(covered);
    hasher.finalize()
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn newer_segment_format_is_not_reported_as_damage() {
        let mut bytes = SegmentHeader { node: NodeId(1), segment: 2, lsn: 3, initial_records: 0 }.encode();
        assert_eq!(SegmentHeader::newer_format(&bytes), None);
        bytes[8] = 7;
        assert_eq!(SegmentHeader::newer_format(&bytes), None, "the checksum is wrong");
        let check = crc32fast::hash(&bytes[..40]);
        bytes[40..44].copy_from_slice(&check.to_le_bytes());
        assert_eq!(SegmentHeader::newer_format(&bytes), Some(7));
    }

    #[test]
    fn every_record_kind_round_trips() {
        let records = [
            Record::Entry { index: 7, term: 3, kind: 0, data: b"hello" },
            Record::Entry { index: 8, term: 3, kind: 2, data: b"" },
            Record::HardState { term: 4, vote: 2, commit: 6 },
            Record::Base { index: 1, term: 1 },
            Record::Reset { index: 9, term: 4 },
            Record::Unknown { kind: 200 },
        ];
        let mut bytes = Vec::new();
        for (record, position) in records.iter().zip(0..) {
            let at = RecordPosition { segment: 5, lsn: 100 + u64::from(position), position, ends_write: position == 5 };
            record.encode(at, ShardId(3), &mut bytes);
        }
        let mut rest = &bytes[..];
        for (record, lsn) in records.iter().zip(100..) {
            let decoded = decode_record(5, rest).expect("an intact record");
            assert_eq!((&decoded.record, decoded.lsn, decoded.write_lsn), (record, lsn, 100));
            rest = &rest[decoded.bytes..];
        }
        assert!(rest.is_empty());
        assert_eq!(decode_record(6, &bytes), None, "the record belongs to another segment");
    }

    proptest! {
        #[test]
        fn flipped_bits_are_detected(data in prop::collection::vec(any::<u8>(), 0..64), bit in any::<prop::sample::Index>()) {
            let mut bytes = Vec::new();
            let at = RecordPosition { segment: 1, lsn: 1, position: 0, ends_write: true };
            Record::Entry { index: 1, term: 1, kind: 0, data: &data }.encode(at, ShardId(1), &mut bytes);
            let length = RECORD_HEADER_BYTES + ENTRY_FIXED_BYTES + data.len();
            let bit = bit.index(length * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(decode_record(1, &bytes), None);
        }

        #[test]
        fn random_bytes_are_rejected_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            prop_assert_eq!(decode_record(1, &bytes), None);
            prop_assert!(SegmentHeader::decode(&bytes).is_err());
            let _ = later_write(1, &bytes, 0);
        }
    }
}
