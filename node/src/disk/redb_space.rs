//! Free space inside redb's file. redb reuses the space of deleted rows, so until the file is rewritten this space counts
//! as free. The estimate is too high if deleted rows shared pages with rows that remain, or if new rows need more adjacent
//! pages than are free. Pure.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Estimate of the reusable bytes in redb's file, and flags that concern free space on the disk.
#[derive(Debug, Default)]
pub struct RedbSpace {
    reusable: AtomicU64,
    /// Bytes of rows that flushes have written since the start.
    written: AtomicU64,
    file: AtomicU64,
    /// Bytes that the file takes on its disk, and the part that a rewrite will return.
    on_disk: AtomicU64,
    returnable: AtomicU64,
    /// Whether new rows could not use the reusable space, which has counted only later deletes since.
    fragmented: AtomicBool,
    /// Whether the disk is nearly full.
    low: AtomicBool,
    /// Whether a write waits for space on the disk.
    is_waiting: AtomicBool,
    stops: AtomicBool,
}

impl RedbSpace {
    /// Returns the bytes of deleted rows that were not reused yet.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.reusable.load(Ordering::Relaxed)
    }

    /// Returns the length of the file in bytes.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.file.load(Ordering::Relaxed)
    }

    /// Records a flush that wrote `written` bytes of rows and deleted `removed` bytes. The deleted bytes can be reused from the
    /// next flush on. Overwritten rows are not counted.
    pub fn record_flush(&self, written: u64, removed: u64) {
        self.reusable.store(self.bytes().saturating_sub(written) + removed, Ordering::Relaxed);
        self.written.fetch_add(written, Ordering::Relaxed);
    }

    /// Returns the bytes of rows that flushes have written since the start.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Records that at least `bytes` were found to be unused.
    pub fn record_unused(&self, bytes: u64) {
        self.fragmented.store(false, Ordering::Relaxed);
        self.reusable.fetch_max(bytes, Ordering::Relaxed);
    }

    /// Records that new rows could not use the unused space.
    pub fn record_fragmented(&self) {
        self.fragmented.store(true, Ordering::Relaxed);
        self.forget_unused();
    }

    /// Returns whether [`RedbSpace::record_fragmented`] was called after the last [`RedbSpace::record_unused`].
    #[must_use]
    pub fn is_fragmented(&self) -> bool {
        self.fragmented.load(Ordering::Relaxed)
    }

    /// Records that the unused space was returned to the file system.
    pub fn forget_unused(&self) {
        self.reusable.store(0, Ordering::Relaxed);
    }

    /// Records the bytes that the file takes on its disk, and the part that a rewrite will return.
    pub fn record_usage(&self, disk_bytes: u64, returnable_bytes: u64) {
        self.on_disk.store(disk_bytes, Ordering::Relaxed);
        self.returnable.store(returnable_bytes, Ordering::Relaxed);
    }

    /// Returns the bytes that the file took on its disk when that was last checked.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.on_disk.load(Ordering::Relaxed)
    }

    /// Returns the bytes that a rewrite of the file will return.
    #[must_use]
    pub fn returnable_bytes(&self) -> u64 {
        self.returnable.load(Ordering::Relaxed)
    }

    /// Records the length of the file. If the file shrank, the difference was returned to the file system, and redb can no longer reuse it.
    pub fn record_file_size(&self, bytes: u64) {
        let lost = self.file.swap(bytes, Ordering::Relaxed).saturating_sub(bytes);
        self.reusable.store(self.bytes().saturating_sub(lost), Ordering::Relaxed);
    }

    /// Sets whether the disk is nearly full, so that the reusable space matters.
    pub fn set_low(&self, low: bool) {
        self.low.store(low, Ordering::Relaxed);
    }

    /// Returns whether the disk is nearly full.
    #[must_use]
    pub fn is_low(&self) -> bool {
        self.low.load(Ordering::Relaxed)
    }

    /// Sets whether a write waits for disk space.
    pub fn set_waiting(&self, is_waiting: bool) {
        self.is_waiting.store(is_waiting, Ordering::Relaxed);
    }

    /// Returns whether a write waits for disk space.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.is_waiting.load(Ordering::Relaxed)
    }

    /// Ends all waits for disk space, because the node stops.
    pub fn stop(&self) {
        self.stops.store(true, Ordering::Relaxed);
    }

    /// Returns whether the node is stopping.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.stops.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_bytes_are_reused_once() {
        let space = RedbSpace::default();
        space.record_file_size(1_000);
        space.record_flush(500, 300);
        assert_eq!(space.bytes(), 300, "a flush cannot reuse what it deletes");
        space.record_flush(100, 0);
        assert_eq!(space.bytes(), 200);
        space.record_file_size(2_000);
        assert_eq!(space.bytes(), 200, "a growing file has no more reusable space");
        space.record_file_size(1_850);
        assert_eq!(space.bytes(), 50, "the file shrank by 150 bytes");
        space.record_flush(100, 10);
        assert_eq!(space.bytes(), 10);
    }
}
