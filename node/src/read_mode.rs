//! The cluster's read mode, as far as this node knows it.
//!
//! The node does not store the mode, because it may change while the node is down. Each process starts without leases,
//! and uses them once a balancer has read the mode *after* the process started.

#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use parking_lot::Mutex;
use shkv_proto::message::{ReadMode, UseReadMode, UseReadModeDone};
use std::sync::atomic::{AtomicBool, Ordering};

/// The read mode of this process.
///
/// # Invariants
/// * `version` never decreases.
/// * `is_lease_mode` is the mode of `version`, and `false` without one.
#[derive(Debug)]
pub struct KnownReadMode {
    process: u64,
    version: Mutex<Option<u64>>,
    is_lease_mode: AtomicBool,
}

impl KnownReadMode {
    /// Creates the state of a process that has not received the mode. `process` is its random id, which is not 0.
    #[must_use]
    pub fn new(process: u64) -> Self {
        Self { process, version: Mutex::new(None), is_lease_mode: AtomicBool::new(false) }
    }

    /// Returns whether linearizable reads may rely on leases.
    #[must_use]
    pub fn allows_leases(&self) -> bool {
        #[cfg(debug_assertions)]
        if planted(Bug::LeaseBeforeReadMode) && self.version.lock().is_none() {
            return true;
        }
        self.is_lease_mode.load(Ordering::SeqCst)
    }

    /// Adopts the mode, unless the request may be outdated. Reads that check their lease afterwards follow it.
    pub fn handle(&self, request: &UseReadMode) -> UseReadModeDone {
        let mut version = self.version.lock();
        if request.process == self.process && Some(request.version) > *version {
            *version = Some(request.version);
            self.is_lease_mode.store(request.mode == ReadMode::Lease, Ordering::SeqCst);
        }
        UseReadModeDone { process: self.process, version: *version }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_read_mode_is_ignored() {
        let known = KnownReadMode::new(6);
        let process = known.handle(&UseReadMode::default()).process;
        let offer = |process, version, mode| {
            let confirmed = known.handle(&UseReadMode { process, version, mode }).version;
            (confirmed, known.allows_leases())
        };
        assert_eq!(offer(process ^ 1, 5, ReadMode::Lease), (None, false), "read before this process started");
        assert_eq!(offer(process, 0, ReadMode::Lease), (Some(0), true));
        assert_eq!(offer(process, 7, ReadMode::Quorum), (Some(7), false));
        assert_eq!(offer(process, 5, ReadMode::Lease), (Some(7), false), "delayed");
    }
}
