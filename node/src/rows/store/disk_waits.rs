//! Which threads may wait for rows on the disk, and how long they have waited.
//!
//! A thread that drives Raft or connections reads only from memory, and so does one that holds the lock of a shard. Any
//! call of redb counts as a wait, because redb cannot refuse a read. Development builds assert these rules.

use crate::clock::Clock;
use crate::disk::DiskFile;
use std::cell::Cell;
use std::io;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering};

/// Time that all readers of this process have waited.
static WAITED_NS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Number of this thread's reads that have missed the system's cache.
    static WAITS: Cell<u64> = const { Cell::new(0) };
    /// Number of locks of shards that this thread holds, in development builds.
    static LOCKS: Cell<usize> = const { Cell::new(0) };
    /// While this thread may wait: the number of locks that it may hold then.
    static PERMITTED_LOCKS: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Runs work that may wait for the disk, though not under a lock that it takes itself.
pub fn permit<T>(work: impl FnOnce() -> T) -> T {
    let before = PERMITTED_LOCKS.replace(Some(LOCKS.get()));
    let done = work();
    PERMITTED_LOCKS.set(before);
    done
}

/// Returns whether this thread may wait for the disk now.
pub(super) fn is_permitted() -> bool {
    PERMITTED_LOCKS.get().is_some_and(|locks| LOCKS.get() <= locks)
}

/// Counts the lock of a shard until it is dropped, on the same thread.
pub struct HeldLock(PhantomData<*const ()>);

impl HeldLock {
    #[must_use]
    pub fn begin() -> Self {
        if cfg!(debug_assertions) {
            LOCKS.set(LOCKS.get() + 1);
        }
        Self(PhantomData)
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        if cfg!(debug_assertions) {
            LOCKS.set(LOCKS.get() - 1);
        }
    }
}

/// Fills `bytes` from a file. Counts a wait unless the system has them in memory.
pub(super) fn read(file: &dyn DiskFile, bytes: &mut [u8], offset: u64) -> io::Result<()> {
    if file.read_in_memory(bytes, offset)? {
        return Ok(());
    }
    WAITS.set(WAITS.get() + 1);
    super::readers::while_waiting(bytes.len(), || {
        let clock = Clock::start();
        let done = file.read_at(bytes, offset);
        if is_permitted() {
            WAITED_NS.fetch_add(clock.now(), Ordering::Relaxed);
        }
        done
    })
}

/// Runs `work`, and also returns whether this thread has waited for the disk in it.
pub fn observe<T>(work: impl FnOnce() -> T) -> (T, bool) {
    let before = WAITS.get();
    let done = work();
    (done, WAITS.get() != before)
}

/// Returns the time that reads of rows have waited for the disk since the process started, without the flusher's.
pub fn disk_wait_us() -> u64 {
    WAITED_NS.load(Ordering::Relaxed) / 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_suspends_the_permission() {
        assert!(!is_permitted());
        permit(|| {
            let lock = HeldLock::begin();
            assert!(!is_permitted());
            drop(lock);
            assert!(is_permitted());
        });
        assert!(!is_permitted());
    }
}
