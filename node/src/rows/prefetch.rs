//! Reads the rows that new log entries will need, on other threads, while the entries are replicated. Otherwise the
//! owner would wait for the disk once for each row when it applies them. The reads only fill the caches.

use super::store::readers;
use super::view::View;
use crate::optimisation::Optimisation;

/// Number of queued reads from which further rows are read when they are applied.
const QUEUED_MAX: usize = 4_096;

/// Returns whether the rows of a shard are worth a prefetch, because reads of them wait for the disk.
#[must_use]
pub fn is_useful(view: &View) -> bool {
    view.base.is_slow() && Optimisation::Prefetch.is_on() && !shkv_net::platform::is_simulated()
}

/// Starts to read the row of a key, unless it is in a memtable.
pub fn start(view: &View, key: &[u8]) {
    if readers::queued() >= QUEUED_MAX || view.has_in_memory(key) {
        return;
    }
    // The read does not use the view, because the owner locks it while it applies an entry.
    let rows = view.base.clone();
    let key = key.to_vec();
    readers::submit(move || drop(rows.get_with_expired(&key))); // the owner gets the same error, and handles it
}
