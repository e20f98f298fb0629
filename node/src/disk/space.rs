//! The ledger of the free space on the data directory's disk, and stopping the node if the disk fails.
//!
//! Free space is what the file system reports. Work reserves the most that it can write, and must leave the *floor* of
//! its [`Purpose`] to more urgent work.

use crate::Tuning;
use crate::disk::allowance::{Allowance, Charge, Shares};
use crate::disk::data_dir::DataDir;
use crate::disk::redb_space::RedbSpace;
use parking_lot::Mutex;
use shkv_proto::ShardId;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::watch;

/// The default reserve. The node's own work needs no more, so a larger one only stops puts and optional work earlier.
pub const RESERVE_BYTES_DEFAULT: u64 = 128 << 20;
/// Bytes that the commits of a flush and one small step of compaction need, and one more for this many bytes of the file.
const COMMITS_BYTES: u64 = 320 << 10;
const FILE_BYTES_PER_COMMITS_BYTE: u64 = 4 << 10;
/// Space that no share of overwrites or records includes. With less, the steps that free deleted rows can stall.
const DELETES_BYTES: u64 = 2 << 20;
/// The margin of a small reserve. Deletes need no less there, and renewals and writes in flight take a part of it.
const MARGIN_BYTES_MIN: u64 = 2 * DELETES_BYTES;
/// The fractions of the remaining space below the margin that two of the [`Shares`] get.
const VERSIONS_DIVISOR: u64 = 4;
const RECORDS_DIVISOR: u64 = 8;

/// What space is used for, from the least urgent to the most urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Purpose {
    /// Histories, retained log, conversions, rewrites, and writing rows in the fastest way.
    Optional,
    /// Puts.
    Grow,
    /// A second copy of rows: a Raft snapshot, etcd events, or a compaction that may split blocks.
    Copy,
    /// Writes that replace or maintain rows, and the puts that a follower receives.
    Maintain,
    /// A flush, which frees the log.
    Flush,
    /// Work that frees space. It returns what it takes, so it may borrow what queued flushes have reserved.
    Free,
}

/// The state of the data directory's disk.
///
/// # Invariants
/// * `reserved` is the sum of all [`Reservation`]s, `stalls` the number of [`FlushStall`]s, and `allowance_holds` that of
///   [`AllowanceHold`]s.
pub struct DiskSpace {
    /// The data directory.
    pub data_dir: Arc<dyn DataDir>,
    /// Bytes of log retained for followers that have fallen behind.
    pub log_retain_bytes: u64,
    /// Free bytes below which puts are refused.
    pub reserve_bytes: u64,
    /// Stops the node with a reason.
    pub fail: Box<dyn Fn(String) + Send + Sync>,
    history_disk_bytes: u64,
    redb: Arc<RedbSpace>,
    free: AtomicU64,
    reserved: AtomicU64,
    /// The size of the file [`margin`](super::margin), which is a part of the reserve.
    margin_file: AtomicU64,
    /// The most bytes that a flush of all memtables can write.
    unflushed: AtomicU64,
    stalls: AtomicU64,
    allowance: Mutex<Allowance>,
    allowance_holds: AtomicU64,
    was_full: AtomicBool,
    is_freeing: AtomicBool,
    has_stopped_flushes: AtomicBool,
}

/// Space that no other work gets until this is dropped.
pub struct Reservation {
    space: Arc<DiskSpace>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.space.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Rows that cannot be flushed for lack of space. The disk counts as full while this exists.
pub struct FlushStall(Arc<DiskSpace>);

impl FlushStall {
    /// Records that a flush has to wait.
    pub fn begin(space: &Arc<DiskSpace>) -> Self {
        if space.stalls.fetch_add(1, Ordering::Relaxed) == 0 {
            let data = space.data_dir.path().display();
            let free = space.last_free_bytes();
            tracing::error!("{data}: {free} bytes are free, too few for the rows in memory; puts are refused");
        }
        Self(space.clone())
    }
}

impl Drop for FlushStall {
    fn drop(&mut self) {
        if self.0.stalls.fetch_sub(1, Ordering::Relaxed) == 1 && !self.0.is_stopping() {
            tracing::info!("{}: the rows in memory fit on the disk again", self.0.data_dir.path().display());
        }
    }
}

/// Keeps the allowance from starting anew, although this disk has its margin: a leader here needs a follower without one.
pub struct AllowanceHold(Arc<DiskSpace>);

impl AllowanceHold {
    /// Holds the allowance until the result is dropped.
    pub fn begin(space: &Arc<DiskSpace>) -> Self {
        space.allowance_holds.fetch_add(1, Ordering::Relaxed);
        Self(space.clone())
    }
}

impl Drop for AllowanceHold {
    fn drop(&mut self) {
        self.0.allowance_holds.fetch_sub(1, Ordering::Relaxed);
    }
}

impl DiskSpace {
    /// Creates the state of a disk that is not full.
    pub fn new(
        data_dir: Arc<dyn DataDir>,
        redb: Arc<RedbSpace>,
        tuning: &Tuning,
        fail: Box<dyn Fn(String) + Send + Sync>,
    ) -> Self {
        Self {
            data_dir,
            log_retain_bytes: tuning.log_retain_bytes,
            reserve_bytes: tuning.disk_reserve_bytes,
            fail,
            history_disk_bytes: tuning.history_disk_bytes,
            redb,
            free: AtomicU64::new(u64::MAX),
            reserved: AtomicU64::new(0),
            margin_file: AtomicU64::new(0),
            unflushed: AtomicU64::new(0),
            stalls: AtomicU64::new(0),
            allowance: Mutex::default(),
            allowance_holds: AtomicU64::new(0),
            is_freeing: AtomicBool::new(false),
            was_full: AtomicBool::new(false),
            has_stopped_flushes: AtomicBool::new(false),
        }
    }

    /// Returns the part of the reserve that the node's own work may need.
    fn own_reserve_bytes(&self) -> u64 {
        self.reserve_bytes.min(RESERVE_BYTES_DEFAULT)
    }

    /// Returns the free bytes that work must leave.
    pub(super) fn floor_bytes(&self, purpose: Purpose) -> u64 {
        let own = self.own_reserve_bytes();
        // Pages that the file system cannot take back still take new rows, but neither the log nor every size of row.
        let with_kept_pages = |floor: u64| floor.saturating_sub(self.redb.kept_bytes()).max(own / 2);
        let margin = MARGIN_BYTES_MIN.clamp(own / 4, own / 2);
        // Puts and copies gain the same, because a follower needs the gap between them for a snapshot of a full leader.
        let preallocated = self.margin_file.load(Ordering::Relaxed).min(own / 2 - margin);
        match purpose {
            Purpose::Optional => with_kept_pages(self.reserve_bytes.saturating_mul(2)),
            Purpose::Grow => with_kept_pages(self.reserve_bytes - preallocated),
            Purpose::Copy => own / 2 - preallocated,
            Purpose::Maintain => margin,
            Purpose::Flush => (COMMITS_BYTES + self.redb.disk_bytes() / FILE_BYTES_PER_COMMITS_BYTE).min(own / 4),
            Purpose::Free => 0,
        }
    }

    /// Reserves the most that some work can write, out of the free space of the last [`DiskSpace::refresh`].
    pub fn reserve(self: &Arc<Self>, purpose: Purpose, bytes: u64) -> Option<Reservation> {
        let available = self.last_free_bytes().checked_sub(self.floor_bytes(purpose))?;
        let frees = purpose == Purpose::Free;
        // Bounds are pessimistic, and waiting for more than clients must leave could last forever.
        let bytes = if frees { bytes.min(self.own_reserve_bytes() / 4) } else { bytes };
        let add =
            |reserved: u64| reserved.checked_add(bytes).filter(|sum| available >= if frees { bytes } else { *sum });
        self.reserved.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(Reservation { space: self.clone(), bytes })
    }

    /// Returns whether the disk is above a floor. This admits writes, whose space their flush reserves.
    pub fn admits(&self, purpose: Purpose) -> bool {
        self.last_free_bytes() >= self.floor_bytes(purpose) && !self.redb.is_waiting()
    }

    /// Takes the space of a write below the floor of [`Purpose::Maintain`], until the disk is above it again. Returns
    /// whether the write fits. There is room for locks and heartbeats, but not for all sessions. `follower_bytes` are the
    /// [`DiskSpace::bytes_beyond_deletes`] of a follower that must store the write, too.
    pub fn take_allowance(&self, shard: ShardId, charges: &[Charge<'_>], follower_bytes: Option<u64>) -> bool {
        let left = self.bytes_beyond_deletes().min(follower_bytes.unwrap_or(u64::MAX));
        let renewals = self.own_reserve_bytes() / 4;
        let limits = Shares { renewals, versions: left / VERSIONS_DIVISOR, records: left / RECORDS_DIVISOR };
        self.allowance.lock().take(shard, charges, limits)
    }

    /// Returns the free bytes that deletes do not need.
    pub fn bytes_beyond_deletes(&self) -> u64 {
        let free = if self.redb.is_waiting() { 0 } else { self.last_free_bytes() };
        free.saturating_sub(self.floor_bytes(Purpose::Flush) + DELETES_BYTES)
    }

    /// Returns whether a disk like this one lacks its margin if it has these [`DiskSpace::bytes_beyond_deletes`].
    pub fn is_below_margin(&self, bytes: u64) -> bool {
        bytes <= self.floor_bytes(Purpose::Maintain).saturating_sub(self.floor_bytes(Purpose::Flush) + DELETES_BYTES)
    }

    /// Returns whether puts are refused.
    pub fn is_full(&self) -> bool {
        !self.admits(Purpose::Grow) || self.has_stalled_flush()
    }

    pub(super) fn has_stalled_flush(&self) -> bool {
        self.stalls.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the file of the margin has space left to release.
    pub fn has_margin_file(&self) -> bool {
        self.margin_file.load(Ordering::Relaxed) > 0
    }

    pub(super) fn record_margin_file(&self, bytes: u64) {
        self.margin_file.store(bytes, Ordering::Relaxed);
    }

    /// Replaces an owner's part of the bytes that a flush of all memtables can write.
    pub fn count_unflushed(&self, bytes_before: u64, bytes: u64) {
        self.unflushed.fetch_add(bytes.wrapping_sub(bytes_before), Ordering::Relaxed);
    }

    pub(super) fn unflushed_bytes_max(&self) -> u64 {
        self.unflushed.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn set_free_bytes(&self, bytes: u64) {
        self.free.store(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes that are missing until optional work could reserve as much as the reserve.
    pub fn wanted_bytes(&self) -> u64 {
        let wanted = self.reserve_bytes.saturating_mul(3).saturating_add(self.reserved.load(Ordering::Relaxed));
        wanted.saturating_sub(self.last_free_bytes())
    }

    /// Returns the disk space that old rows and changes may take, if they take `used_bytes` now.
    pub fn history_bytes_max(&self, used_bytes: u64) -> u64 {
        match self.floor_bytes(Purpose::Optional).saturating_sub(self.last_free_bytes()) {
            _ if self.is_full() => 0,
            0 => self.history_disk_bytes,
            deficit => used_bytes.saturating_sub(deficit).min(self.history_disk_bytes),
        }
    }

    /// Records whether the disk is short of space that the flusher can free.
    pub fn set_freeing(&self, is_freeing: bool) {
        self.is_freeing.store(is_freeing, Ordering::Relaxed);
    }

    /// Returns whether the flusher is freeing space. A long read snapshot would keep those pages in use.
    pub fn is_freeing(&self) -> bool {
        self.is_freeing.load(Ordering::Relaxed)
    }

    /// Reads the free space.
    pub fn refresh(&self) {
        self.free.store(self.data_dir.free_bytes(), Ordering::Relaxed);
        if self.admits(Purpose::Maintain) && self.allowance_holds.load(Ordering::Relaxed) == 0 {
            *self.allowance.lock() = Allowance::default();
        }
    }

    /// Logs whether puts are refused, if that has changed since the last call.
    pub fn log_change(&self) {
        let data = self.data_dir.path().display();
        let free = self.last_free_bytes();
        let is_full = free < self.floor_bytes(Purpose::Grow);
        match (self.was_full.swap(is_full, Ordering::Relaxed), is_full) {
            (false, true) => tracing::error!(
                "{data}: {free} bytes are free, less than the reserve of {}; puts are refused until space is freed",
                self.reserve_bytes
            ),
            (true, false) => tracing::info!("{data}: {free} bytes are free; puts are accepted again"),
            (false, false) | (true, true) => {}
        }
    }

    /// Returns the free bytes as of the last check; `u64::MAX` if the file system does not report them.
    pub fn last_free_bytes(&self) -> u64 {
        self.free.load(Ordering::Relaxed)
    }

    /// Returns the free bytes that no work has reserved.
    pub(super) fn unreserved_bytes(&self) -> u64 {
        self.last_free_bytes().saturating_sub(self.reserved.load(Ordering::Relaxed))
    }

    /// Returns the sizes of redb's file.
    pub fn redb_space(&self) -> &RedbSpace {
        &self.redb
    }

    /// Stops all flushes. Called when the disk has failed, or when it has no space for a flush while the node is stopping. The log still
    /// has the rows.
    pub fn stop_flushes(&self) {
        self.has_stopped_flushes.store(true, Ordering::Relaxed);
    }

    /// Returns whether flushes have stopped.
    pub fn has_stopped_flushes(&self) -> bool {
        self.has_stopped_flushes.load(Ordering::Relaxed)
    }

    /// Ends all waits for disk space, because the node stops.
    pub fn stop(&self) {
        self.redb.stop();
    }

    /// Returns whether the node is stopping.
    pub fn is_stopping(&self) -> bool {
        self.redb.is_stopping()
    }
}

/// Returns a function that stops the node. Every reason is logged, but only the first is sent to `reason`.
pub fn fail_once(reason: watch::Sender<Option<String>>) -> Box<dyn Fn(String) + Send + Sync> {
    Box::new(move |text| {
        tracing::error!("the node stops: {text}");
        reason.send_if_modified(|reason| {
            let is_first = reason.is_none();
            reason.get_or_insert(text);
            is_first
        });
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::allowance::ChargeKind;
    use crate::disk::data_dir::LocalDataDir;

    fn with_free_mib(free_mib: u64) -> Arc<DiskSpace> {
        let space =
            DiskSpace::new(Arc::new(LocalDataDir("".into())), Arc::default(), &Tuning::default(), Box::new(drop));
        space.free.store(free_mib << 20, Ordering::Relaxed);
        Arc::new(space)
    }

    #[test]
    fn reserved_space_goes_only_to_work_that_frees() {
        let space = with_free_mib(300);
        assert!(space.reserve(Purpose::Optional, 45 << 20).is_none());
        let flush = space.reserve(Purpose::Flush, 299 << 20).unwrap();
        assert!(space.reserve(Purpose::Flush, 1 << 20).is_none());
        assert!(space.reserve(Purpose::Free, u64::MAX).is_some());
        drop(flush);
        assert!(space.reserve(Purpose::Optional, 44 << 20).is_some());
    }

    #[test]
    fn file_of_the_margin_is_a_part_of_the_reserve() {
        let is_full = |free_mib, margin_mib: u64, kept_mib: u64| {
            let space = with_free_mib(free_mib);
            space.record_margin_file(margin_mib << 20);
            space.redb_space().record_kept(kept_mib << 20);
            space.is_full()
        };
        assert!(is_full(95, 32, 0) && !is_full(96, 32, 0));
        assert!(is_full(95, 500, 0), "the space for the memtables comes on top");
        // Btrfs gets no margin, and deletes do not raise its free space.
        assert!(is_full(70, 0, 0) && !is_full(70, 0, 58));
        assert!(is_full(63, 500, 500));
    }

    #[test]
    fn small_reserve_has_a_larger_share_as_margin() {
        for (reserve_mib, margin_mib) in [(0, 0), (6, 3), (12, 4), (128, 32), (1_000, 32)] {
            let tuning = Tuning { disk_reserve_bytes: reserve_mib << 20, ..Tuning::default() };
            let space = DiskSpace::new(Arc::new(LocalDataDir("".into())), Arc::default(), &tuning, Box::new(drop));
            assert_eq!(space.floor_bytes(Purpose::Maintain), margin_mib << 20, "{reserve_mib} MiB");
        }
    }

    #[test]
    fn report_of_a_follower_shows_whether_it_has_its_margin() {
        let leader = with_free_mib(1_000);
        let is_below = |free_mib| leader.is_below_margin(with_free_mib(free_mib).bytes_beyond_deletes());
        assert_eq!([127, 33, 31, 0].map(is_below), [false, false, true, true]);
    }

    #[test]
    fn allowance_for_a_full_follower_is_not_renewed_by_the_own_disk() {
        let space = with_free_mib(1_000);
        let overwrite = [Charge { kind: ChargeKind::Value(b"row"), bytes: 1 << 20 }];
        let take = || {
            space.refresh();
            space.take_allowance(ShardId(1), &overwrite, Some(16 << 20))
        };
        let hold = AllowanceHold::begin(&space);
        assert_eq!([take(), take()], [true, false]);
        drop(hold);
        assert!(take());
    }

    #[test]
    fn kept_pages_replace_at_most_half_of_the_reserve() {
        for (free_mib, kept_mib, is_full) in [(128, 0, false), (70, 58, false), (70, 57, true), (63, 1_000, true)] {
            let space = with_free_mib(free_mib);
            space.redb.record_kept(kept_mib << 20);
            assert_eq!(space.is_full(), is_full, "{free_mib} and {kept_mib} MiB");
        }
    }
}
