//! The keys with a change in flight that has bypassed the queues. Further commands on such a key are queued, where they
//! share their requests: 50 clients of one counter are half as fast again that way. No result depends on this.

use std::sync::atomic::{AtomicU64, Ordering};

/// Number of keys that are tracked. A key displaces another one in its slot.
const SLOTS: usize = 256;

/// The ids of the keys.
#[derive(Debug)]
pub(crate) struct DirectChanges([AtomicU64; SLOTS]);

impl Default for DirectChanges {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; SLOTS])
    }
}

impl DirectChanges {
    fn slot(&self, key: u64) -> &AtomicU64 {
        &self.0[key as usize % SLOTS]
    }

    /// Returns whether a change of the key is in flight.
    pub(crate) fn has(&self, key: u64) -> bool {
        self.slot(key).load(Ordering::Relaxed) == key
    }

    /// Records that a change was sent.
    pub(crate) fn begin(&self, key: u64) {
        self.slot(key).store(key, Ordering::Relaxed);
    }

    /// Records that a change has ended.
    pub(crate) fn end(&self, key: u64) {
        let _ = self.slot(key).compare_exchange(key, 0, Ordering::Relaxed, Ordering::Relaxed); // fails if it was displaced
    }
}
