//! Publishes the state of replicas, which simulations check.

use super::Shard;
use crate::shared::Shared;
use crate::testing::faults::ReplicaState;
use shkv_net::platform::sim;

impl Shard {
    /// Publishes the state of the shard's replica. Does nothing outside a simulation.
    pub(super) fn publish_to_simulation(&self, shared: &Shared) {
        if sim::here().is_none() {
            return;
        }
        let state = ReplicaState {
            shard: self.replica_view.shard.0,
            replica: self.replica.id().0,
            term: self.replica.term(),
            leads: self.replica.leads(),
            committed: self.replica.committed(),
            applied: self.meta.state.index,
            revision: self.meta.revision,
            shard_clock: self.shard_clock,
            is_member: self.replica.is_active_member(),
            installing: self.installing,
            may_read: false,
            expires_rows: false,
            voters: self.meta.state.voters.iter().map(|id| id.0).collect(),
            is_joint: !self.meta.state.voters_outgoing.is_empty(),
        };
        shared.replica_states.lock().insert(state.shard, state);
    }
}
