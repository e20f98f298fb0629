//! Estimates the unused space in redb's file, and decides whether it is worth a [rewrite](super::rewrite).

use super::error::StoreError;
use super::{Store, Tree};
use crate::disk::Allocation;

/// Less unused space than this starts no first rewrite.
const UNUSED_BYTES_MIN: u64 = 16 << 20;
/// The minimum after a rewrite, once flushes have stopped. A rewrite may have started while rows were still being removed.
const REST_BYTES_MIN: u64 = 2 << 20;
/// Growth of the file that flushes alone may cause, beyond [`GROWTH_FACTOR`] times its rows.
const GROWTH_BYTES: u64 = 256 << 20;
const GROWTH_FACTOR: u64 = 3;
/// Estimated bytes of redb's own tables, of the small tables of a shard, and of an entry of a plain expiry index.
const FILE_FIXED_BYTES: u64 = 1 << 20;
const SHARD_FIXED_BYTES: u64 = 16 << 10;
pub(super) const EXPIRY_BYTES: u64 = 96;
/// Pages of tables with one entry per row are assumed to be half full.
const PLAIN_FACTOR: u64 = 2;

/// The disk space of redb's file, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileUsage {
    /// What the file takes on its disk.
    pub disk_bytes: u64,
    /// Estimate of the part that has rows; `None` until all rows are in blocks.
    pub used_bytes: Option<u64>,
}

/// Decides when unused space is returned. Flushes need unused pages, so a file that has them only for that reason would
/// grow again after each rewrite.
#[derive(Debug)]
pub struct UnusedSpace {
    /// The most bytes that were in use since the last rewrite.
    used_bytes_peak: u64,
    /// The size of the file at the start, or after the last rewrite.
    first_disk_bytes: u64,
    is_rewritten: bool,
}

impl UnusedSpace {
    /// Creates the state for a file that was just opened or rewritten. What an earlier process has used is unknown.
    #[must_use]
    pub fn new(usage: FileUsage, is_rewritten: bool) -> Self {
        let used_bytes_peak = usage.used_bytes.filter(|_| is_rewritten).unwrap_or(usage.disk_bytes);
        Self { used_bytes_peak, first_disk_bytes: usage.disk_bytes, is_rewritten }
    }

    /// Returns whether this process has rewritten the file.
    #[must_use]
    pub fn is_rewritten(&self) -> bool {
        self.is_rewritten
    }

    /// Returns the bytes that a rewrite would return, or 0 if it is not worth its cost. `is_idle` means that flushes have
    /// stopped.
    pub fn returnable_bytes(&mut self, usage: FileUsage, is_idle: bool) -> u64 {
        let Some(used) = usage.used_bytes else {
            self.used_bytes_peak = self.used_bytes_peak.max(usage.disk_bytes);
            return 0;
        };
        self.used_bytes_peak = self.used_bytes_peak.max(used);
        let unused = usage.disk_bytes.saturating_sub(used);
        let unused_bytes_min = if is_idle && self.is_rewritten { REST_BYTES_MIN } else { UNUSED_BYTES_MIN };
        // A compaction of all runs frees up to a quarter.
        let has_shrunk = self.used_bytes_peak - used > used / 4 + unused_bytes_min / 2;
        let grown_bytes_min = match is_idle {
            true => self.first_disk_bytes + UNUSED_BYTES_MIN / 2,
            // While a read snapshot is old, no page is reused.
            false => GROWTH_FACTOR * used.max(self.first_disk_bytes) + GROWTH_BYTES,
        };
        let has_grown = usage.disk_bytes > grown_bytes_min;
        if unused > used / 2 + unused_bytes_min && (has_shrunk || has_grown) { unused } else { 0 }
    }
}

impl Store {
    /// Returns the bytes that the file takes on its disk.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.current.file.allocated_bytes().unwrap_or(self.file_bytes())
    }

    /// Returns whether overwrites leave unused space outside the file, as in one that 0.2.4 has created on Btrfs.
    #[must_use]
    pub fn is_copy_on_write(&self) -> bool {
        self.current.file.allocation() == Allocation::CopiedExtents
    }

    /// Returns the disk space of the file, without reading its rows.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn usage(&self) -> Result<FileUsage, StoreError> {
        let disk_bytes = self.disk_bytes();
        let Some(blocks_bytes) = self.blocks_disk_bytes() else {
            return Ok(FileUsage { disk_bytes, used_bytes: None });
        };
        let mut used = FILE_FIXED_BYTES + blocks_bytes + self.staged_disk_bytes() + PLAIN_FACTOR * self.history.bytes();
        for (shard, _) in self.sizes.all() {
            used += SHARD_FIXED_BYTES;
            if !self.layouts.lock().contains_key(&Tree::Expiries(shard)) {
                used += EXPIRY_BYTES * self.plain_rows(Tree::Expiries(shard))?;
            }
        }
        Ok(FileUsage { disk_bytes, used_bytes: Some(used) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(disk_mib: u64, used_mib: u64) -> FileUsage {
        FileUsage { disk_bytes: disk_mib << 20, used_bytes: Some(used_mib << 20) }
    }

    #[test]
    fn space_is_returned_after_deletes_but_not_after_flushes() {
        let mut space = UnusedSpace::new(usage(100, 100), true);
        let mut returnable_mib = |disk, used| space.returnable_bytes(usage(disk, used), false) >> 20;
        assert_eq!(returnable_mib(250, 100), 0, "the next flush reuses the pages");
        assert_eq!(returnable_mib(1_000, 900), 0);
        assert_eq!(returnable_mib(1_000, 700), 0, "too little is unused");
        assert_eq!(returnable_mib(1_000, 600), 400);
    }

    #[test]
    fn growth_by_overwrites_is_returned_when_they_stop() {
        assert_eq!(UnusedSpace::new(usage(100, 100), true).returnable_bytes(usage(250, 100), true), 150 << 20);
    }

    #[test]
    fn rows_that_are_removed_after_an_early_rewrite_are_returned_too() {
        let mut space = UnusedSpace::new(usage(12, 12), true);
        assert_eq!(space.returnable_bytes(usage(12, 1), false), 0, "the next flush reuses the pages");
        assert_eq!(space.returnable_bytes(usage(12, 1), true), 11 << 20);
        assert_eq!(UnusedSpace::new(usage(1, 1), true).returnable_bytes(usage(6, 1), true), 0, "nothing was removed");
    }

    #[test]
    fn wrong_estimate_causes_one_rewrite() {
        assert_eq!(UnusedSpace::new(usage(1_000, 10), false).returnable_bytes(usage(1_000, 10), true), 990 << 20);
        assert_eq!(UnusedSpace::new(usage(1_000, 10), true).returnable_bytes(usage(1_000, 10), true), 0);
    }

    #[test]
    fn growth_under_an_old_read_snapshot_is_returned() {
        assert_eq!(UnusedSpace::new(usage(100, 100), true).returnable_bytes(usage(600, 100), false), 500 << 20);
    }
}
