//! The orderly stop of an owner.

use super::{Owner, Shard};
use crate::replica::ELECTION_TIME;
use shkv_net::distance::PeerTime;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a stopping node waits for its leadership transfers. Raft aborts a transfer after this time, for example because the
/// other node is stopping as well.
const TRANSFER_TIME_MAX: PeerTime = PeerTime::new(ELECTION_TIME, 4);
/// How long a stopping node waits for writes in progress.
const DRAIN_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(1500), 6);

/// A stop in progress.
pub(super) struct Stopping {
    done: oneshot::Sender<()>,
    began: u64,
    /// The value of [`Owner::applied_bytes`] when the owner stopped waiting for leadership transfers and writes. Entries that were applied
    /// until then are flushed before the owner stops.
    flushed_before: Option<u64>,
}

impl Owner {
    pub(super) fn begin_stop(&self, done: oneshot::Sender<()>) -> Stopping {
        Stopping { done, began: self.shared.clock.now(), flushed_before: None }
    }

    pub(super) fn transfer_all_leaderships(&mut self) {
        for (number, shard) in self.shards.iter_mut() {
            if shard.replica.leads()
                && let Some(to) = shard.replica.transfer_target()
            {
                shard.transfer_to(to, self.shared.clock.now());
            }
            shard.mark_dirty(number, &mut self.dirty);
        }
    }

    /// Continues stopping: first all leaderships are transferred, then all applied entries are flushed. Returns `None` when complete.
    pub(super) fn continue_stop(&mut self, mut stopping: Stopping) -> Option<Stopping> {
        let is_led = |shard: &Shard| shard.replica.leads() && shard.meta.state.voters.len() > 1;
        let leads = self.shards.iter().any(|(_, shard)| is_led(shard));
        let is_busy = self.shards.iter().any(|(_, shard)| shard.is_busy());
        let waited = Duration::from_nanos(self.shared.clock.now() - stopping.began);
        if (leads && waited < TRANSFER_TIME_MAX.get()) || (is_busy && waited < DRAIN_TIME_MAX.get()) {
            return Some(stopping);
        }
        if self.shared.space.has_stopped_flushes() {
            let _ = stopping.done.send(()); // the caller may have stopped waiting
            return None;
        }
        if self.flushing || !self.installs.is_empty() {
            return Some(stopping);
        }
        let before = *stopping.flushed_before.get_or_insert(self.applied_bytes);
        if self.longest_unflushed().is_some_and(|(_, since)| since <= before) && self.flush() {
            return Some(stopping);
        }
        let _ = stopping.done.send(()); // the caller may have stopped waiting
        None
    }
}
