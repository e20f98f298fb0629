//! What the store reports about the disk space of redb's file. Pure.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The sizes of redb's file, and whether its writes wait.
#[derive(Debug, Default)]
pub struct RedbSpace {
    /// Bytes that the file takes on its disk, and the part that a rewrite will return.
    on_disk: AtomicU64,
    returnable: AtomicU64,
    kept: AtomicU64,
    /// Whether a write waits for space on the disk.
    is_waiting: AtomicBool,
    stops: AtomicBool,
}

impl RedbSpace {
    /// Records the measured bytes of free pages, on a file system that cannot take them back.
    pub fn record_kept(&self, bytes: u64) {
        self.kept.store(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes of [`RedbSpace::record_kept`].
    #[must_use]
    pub fn kept_bytes(&self) -> u64 {
        self.kept.load(Ordering::Relaxed)
    }

    /// Records the bytes that the file takes on its disk, and the part that a rewrite will return.
    pub fn record_usage(&self, disk_bytes: u64, returnable_bytes: u64) {
        self.record_disk_bytes(disk_bytes);
        self.returnable.store(returnable_bytes, Ordering::Relaxed);
    }

    /// Records the bytes that the file takes on its disk.
    pub fn record_disk_bytes(&self, disk_bytes: u64) {
        self.on_disk.store(disk_bytes, Ordering::Relaxed);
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
