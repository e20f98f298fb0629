//! A leader's position in the expiry index of its flushed rows. Another thread reads the entries that are due next.

use super::disk_reads::{DiskJob, DiskRead};
use crate::rows::store::{ExpiringRow, FlushedRows, StoreError};
use shkv_proto::ShardId;
use shkv_proto::message::NEVER;
use std::collections::VecDeque;

/// Entries are read from this many milliseconds before they are due, for twice that time, so that removals do not wait.
const AHEAD_MS: u64 = 500;

/// The entries that were not processed yet.
///
/// # Invariants
/// * `entries` and `read` are of the shard's current flushed rows: a flush may replace the row of an entry.
#[derive(Debug, Default)]
pub(super) struct FlushedExpiries {
    /// The position up to which all entries were processed.
    position: Vec<u8>,
    /// The entries that follow it.
    entries: VecDeque<ExpiringRow>,
    /// A time before which no later entry expires; `None` until the first read.
    unread_from: Option<u64>,
    read: Option<DiskRead<Result<ReadEntries, StoreError>>>,
}

#[derive(Debug)]
struct ReadEntries {
    entries: Vec<ExpiringRow>,
    /// The expiry time of the entry after them.
    next: u64,
}

impl FlushedExpiries {
    /// Records a flush, whose first row expires at `earliest`.
    pub(super) fn record_flush(&mut self, earliest: u64) {
        let position = earliest.saturating_sub(1).to_be_bytes();
        if position[..] < self.position[..] {
            self.position = if earliest == 0 { vec![] } else { position.to_vec() };
        }
        self.unread_from = self.next().map(|next| next.min(earliest));
        self.entries = VecDeque::new();
        self.read = None;
    }

    /// Returns a time before which no entry expires, once that is known.
    pub(super) fn next(&self) -> Option<u64> {
        self.entries.front().map(ExpiringRow::expires).or(self.unread_from)
    }

    /// Returns whether entries may have expired that are not read yet, and no others are left.
    pub(super) fn is_late(&self, now_ms: u64) -> bool {
        self.entries.is_empty() && self.unread_from.is_none_or(|from| from <= now_ms)
    }

    pub(super) fn is_reading(&self) -> bool {
        self.read.is_some()
    }

    /// Returns whether further entries should be read, `count` at a time.
    pub(super) fn wants_read(&self, now_ms: u64, count: usize) -> bool {
        self.read.is_none()
            && self.entries.len() <= count
            && self.unread_from.is_none_or(|from| from <= now_ms + AHEAD_MS)
    }

    /// Removes the next entry if it has expired.
    pub(super) fn pop(&mut self, now_ms: u64) -> Option<ExpiringRow> {
        let entry = self.entries.pop_front_if(|entry| entry.expires() <= now_ms)?;
        entry.position().clone_into(&mut self.position);
        if self.entries.is_empty() {
            self.entries = VecDeque::new(); // frees its memory
        }
        Some(entry)
    }

    /// Takes the result of a read, and returns whether one has ended.
    pub(super) fn take_read(&mut self) -> Result<bool, StoreError> {
        let Some(read) = DiskRead::take(&mut self.read).transpose()? else { return Ok(false) };
        self.entries.extend(read.entries);
        self.unread_from = Some(read.next);
        Ok(true)
    }

    /// Starts to read up to `count` further entries.
    pub(super) fn start_read(
        &mut self,
        shard: ShardId,
        base: FlushedRows,
        now_ms: u64,
        count: usize,
        jobs: &mut Vec<DiskJob>,
    ) {
        if !base.has_expiries() {
            self.unread_from = Some(NEVER);
            return;
        }
        let after = self.entries.back().map_or(&self.position[..], ExpiringRow::position).to_vec();
        self.read = Some(DiskRead::start(jobs, shard, move |_| {
            let entries = base.expired(&after, now_ms + 2 * AHEAD_MS, count)?;
            let next = base.expired(entries.last().map_or(&after[..], ExpiringRow::position), NEVER, 1)?;
            Ok(ReadEntries { entries, next: next.first().map_or(NEVER, ExpiringRow::expires) })
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compacted_entry_does_not_stay_due() {
        let mut expiries = FlushedExpiries { unread_from: Some(5), ..FlushedExpiries::default() };
        assert!(expiries.is_late(5) && expiries.wants_read(5, 1));
        expiries.start_read(ShardId(1), FlushedRows::empty(), 5, 1, &mut Vec::new());
        assert_eq!(expiries.next(), Some(NEVER));
    }
}
