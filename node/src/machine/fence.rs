//! The fence of a shard, which stops writes of balancers that have missed a swap or a drop of its keyspace. Pure.
//!
//! Writes are checked when they are applied, not when they are received: a write may wait for a lock or for other shards while the fence
//! rises, and a new leader may propose writes before it has applied the fence.

use super::{Answer, AppliedWrite, BadEntry, Done};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_proto::message::{Close, EMPTYING, Failure, Fence, RefusalCode, Renumber, WriteDone};
use shkv_proto::{Epoch, codec};

impl AppliedWrite<'_> {
    /// Raises the fence, and renumbers the rows if there is a tail. A delayed duplicate of an earlier fence has no effect.
    pub(super) fn fence(&mut self, head: &[u8], tail: &[u8]) -> Answer {
        let Fence { epoch } = codec::decode(head).map_err(BadEntry::from)?;
        self.view.state.fence = self.view.state.fence.max(epoch);
        if tail.is_empty() {
            return Ok(Ok(Done::Internal));
        }
        let Renumber { revision } = codec::decode(tail).map_err(BadEntry::from)?;
        #[cfg(debug_assertions)]
        let revision = if planted(Bug::SwapKeepsVersions) { 0 } else { revision };
        if revision > self.view.revision {
            self.view.revision = revision;
            self.view.state.version_min = revision;
            // Backups and reshards continue across the gap, because no value has changed. Watches do not: see `View::watchable_after`.
            self.view.history.jump_to(revision);
        }
        Ok(Ok(Done::Write(WriteDone { revision: self.view.revision, removed: 0 })))
    }

    /// Closes the shard. Sessions refuse new requests from then on, and the fence stops the writes that they have accepted before.
    pub(super) fn close(&mut self, head: &[u8], tail: &[u8]) -> Answer {
        let Close { until } = codec::decode(head).map_err(BadEntry::from)?;
        let shard_state = &mut self.view.state;
        let marks = &shard_state.marks;
        let has_past = marks.setting().keep_ms > 0 || marks.snapshots().any(|(id, ..)| !id.is_of_backup());
        #[cfg(debug_assertions)]
        let has_past = has_past && !planted(Bug::EmptyingEndsSnapshots);
        if tail == EMPTYING && (has_past || shard_state.etcd.is_some()) {
            let text = "the shard has a history, a snapshot or etcd revisions, which would end with it";
            return Ok(Err(Failure::refusal(RefusalCode::Conflict, text).into()));
        }
        shard_state.closed_until = shard_state.closed_until.max(until);
        shard_state.fence = shard_state.fence.max(until);
        Ok(Ok(Done::Write(WriteDone { revision: self.view.revision, removed: 0 })))
    }

    /// Checks the epoch by which a write was routed. It is `None` if the leader had not applied any fence when it proposed the write.
    pub(super) fn check_fence(&self, routed_by: Option<Epoch>) -> Result<(), Failure> {
        let fence = Fence { epoch: self.view.state.fence };
        #[cfg(debug_assertions)]
        if planted(Bug::WritesIgnoreFence) {
            return Ok(());
        }
        match routed_by {
            _ if fence.epoch == Epoch::NONE => Ok(()),
            Some(epoch) => fence.check(epoch),
            None => Err(fence.failure()),
        }
    }
}
