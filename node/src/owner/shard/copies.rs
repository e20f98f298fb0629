//! The owner's part in the [changed keys](crate::rows::changed_keys) of a shard that is being copied.

use super::Shard;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};

impl Shard {
    /// Returns whether writes must wait until a reshard has read more changes. The entry that closes a source does not.
    pub(super) fn waits_for_reshard(&self, now: u64) -> bool {
        #[cfg(debug_assertions)]
        if planted(Bug::WritersNotSlowed) {
            return false;
        }
        if !self.is_copied || self.replica_view.is_retired() {
            return false;
        }
        let view = self.replica_view.view.read();
        view.changed_keys.lock().as_ref().is_some_and(|keys| keys.holds_back_writes(view.revision, now))
    }

    /// Stops recording changed keys once no copy reads them.
    pub(super) fn expire_copies(&mut self, now: u64) {
        if self.is_copied {
            let view = self.replica_view.view.read();
            let mut changed_keys = view.changed_keys.lock();
            changed_keys.take_if(|keys| !keys.expire_readers(now));
            self.is_copied = changed_keys.is_some();
        }
    }
}
