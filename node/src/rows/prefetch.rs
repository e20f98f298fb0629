//! Reads the rows that new log entries will need, on several threads, while the entries are replicated. Otherwise the
//! owner would wait for the disk once for each row when it applies them. The reads only fill the caches.

#![expect(clippy::disallowed_methods, reason = "starts tasks: the reads block")]

use super::store::FlushedRows;
use super::view::View;
use crate::optimisation::Optimisation;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// Maximum number of concurrent reads of an owner. Its other threads that may block are left to the reads of clients.
const READERS_MAX: usize = 8;
/// Maximum number of keys that wait. Further rows are read when they are applied.
const KEYS_MAX: usize = 4_096;

/// The rows that an owner's entries will need, in the order in which they are applied.
#[derive(Clone, Default)]
pub struct Prefetcher(Arc<Mutex<Queue>>);

/// # Invariants
/// * While `keys` is not empty, `readers` is not 0.
#[derive(Default)]
struct Queue {
    /// The readers do not use the view, because the owner locks it while it applies an entry.
    keys: VecDeque<(FlushedRows, Bytes)>,
    readers: usize,
}

impl Prefetcher {
    /// Returns whether the rows of a shard are worth a prefetch, because reads of them wait for the disk.
    #[must_use]
    pub fn is_useful(view: &View) -> bool {
        view.base.is_slow() && Optimisation::Prefetch.is_on() && !shkv_net::platform::is_simulated()
    }

    /// Starts to read the row of a key, unless it is in a memtable.
    pub fn add(&self, view: &View, key: &[u8]) {
        let mut queue = self.0.lock();
        if queue.keys.len() >= KEYS_MAX || view.has_in_memory(key) {
            return;
        }
        queue.keys.push_back((view.base.clone(), Bytes::copy_from_slice(key)));
        if queue.readers < READERS_MAX {
            queue.readers += 1;
            let prefetcher = self.clone();
            tokio::task::spawn_blocking(move || prefetcher.read_all());
        }
    }

    fn read_all(&self) {
        while let Some((rows, key)) = self.next() {
            let _ = rows.get_with_expired(&key); // the owner gets the same error, and handles it
        }
    }

    /// Returns the next row to read, or ends the caller's turn as a reader.
    fn next(&self) -> Option<(FlushedRows, Bytes)> {
        let mut queue = self.0.lock();
        let next = queue.keys.pop_front();
        queue.readers -= usize::from(next.is_none());
        next
    }
}
