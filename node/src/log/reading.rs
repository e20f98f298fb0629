//! Reads entries back from the segments of the log.

use super::format::{self, RECORD_HEADER_BYTES, Record, record_length};
use super::{Index, Log, LogEntry, LogError, Segment, io_error};
use crate::disk::DiskFile;
use bytes::Bytes;
use shkv_proto::ShardId;
use std::io;
use std::ops::Range;

/// Number of bytes that are read first when the length of a record is unknown.
const FIRST_READ_BYTES: usize = 1 << 10;

/// Fills a buffer from an offset, or returns `false`.
type ReadFile = fn(&dyn DiskFile, &mut [u8], u64) -> io::Result<bool>;

impl Log {
    /// Reads entries `low..high` of a shard from disk: at least one, then up to `bytes_max` of records.
    ///
    /// # Errors
    /// [`LogError::Io`]; [`LogError::Compacted`] if the first entry was removed, which can happen before the caller is notified of the
    /// compaction; [`LogError::Corrupt`] if an entry is damaged or missing.
    pub fn read(&self, shard: ShardId, low: u64, high: u64, bytes_max: u64) -> Result<Vec<LogEntry>, LogError> {
        self.read_by(shard, low..high, bytes_max, |file, bytes, offset| file.read_at(bytes, offset).map(|()| true))
    }

    /// Like [`Log::read`], but ends before the first entry that is not in the system's cache.
    ///
    /// # Errors
    /// See [`Log::read`].
    pub fn read_in_memory(
        &self,
        shard: ShardId,
        indexes: Range<u64>,
        bytes_max: u64,
    ) -> Result<Vec<LogEntry>, LogError> {
        self.read_by(shard, indexes, bytes_max, |file, bytes, offset| file.read_in_memory(bytes, offset))
    }

    fn read_by(
        &self,
        shard: ShardId,
        indexes: Range<u64>,
        bytes_max: u64,
        read: ReadFile,
    ) -> Result<Vec<LogEntry>, LogError> {
        let low = indexes.start;
        let read = self.read_entries(shard, indexes, bytes_max, read);
        // If the segment was removed during the read, its file may already contain other records.
        let base = |index: &Index| index.shards.get(shard.0).map_or(0, |log| log.terms.base());
        if low <= base(&self.index.lock()) { Err(LogError::Compacted) } else { read }
    }

    fn read_entries(
        &self,
        shard: ShardId,
        indexes: Range<u64>,
        bytes_max: u64,
        read: ReadFile,
    ) -> Result<Vec<LogEntry>, LogError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for expected_index in indexes {
            let found = {
                let index = self.index.lock();
                index.shards.get(shard.0).and_then(|log| log.find(expected_index)).and_then(
                    |(term, segment, offset)| {
                        let Segment { file, bytes } = index.segments.get(&segment)?;
                        Some((term, segment, offset, file.clone(), *bytes))
                    },
                )
            };
            let Some((expected_term, segment, offset, file, end)) = found else {
                return Err(LogError::Corrupt(format!("entry {expected_index} of shard {shard} is missing")));
            };
            let Some(record) = read_record(&*file, offset, end, read).map_err(io_error("read"))? else { break };
            bytes += record.len() as u64;
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            match format::decode_record(segment, &record).map(|decoded| decoded.record) {
                Some(Record::Entry { index, term, kind, data }) if index == expected_index && term == expected_term => {
                    let data = record.slice_ref(data);
                    entries.push(LogEntry { index, term, kind, data });
                }
                _ => {
                    return Err(LogError::Corrupt(format!(
                        "entry {expected_index} of shard {shard} is damaged on disk"
                    )));
                }
            }
        }
        Ok(entries)
    }
}

/// Reads the record at `offset` of a segment of `end` bytes. Most records need one read. If the record's length is invalid, the result is
/// empty or ends with the segment.
fn read_record(file: &dyn DiskFile, offset: u64, end: u64, read: ReadFile) -> io::Result<Option<Bytes>> {
    let free_bytes = end.saturating_sub(offset) as usize;
    let mut bytes = vec![0; FIRST_READ_BYTES.min(free_bytes)];
    if !read(file, &mut bytes, offset)? {
        return Ok(None);
    }
    let length = if bytes.len() < RECORD_HEADER_BYTES { None } else { record_length(&bytes) };
    let length = length.unwrap_or(0).min(free_bytes);
    let bytes_read = bytes.len().min(length);
    bytes.resize(length, 0);
    let is_read = bytes_read == length || read(file, &mut bytes[bytes_read..], offset + bytes_read as u64)?;
    Ok(is_read.then(|| bytes.into()))
}
