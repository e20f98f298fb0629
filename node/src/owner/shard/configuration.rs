//! Changes of the members of a shard's group.

use super::{ApplyError, Shard};
use crate::log::LogEntry;
use crate::replica::change::Configured;
use crate::replica::is_member;
#[cfg(debug_assertions)]
use crate::testing::faults;

impl Shard {
    /// Applies a configuration change.
    pub(super) fn configure(&mut self, entry: &LogEntry) -> Result<(), ApplyError> {
        let me = self.replica.id();
        let Configured { state, added } = self.replica.apply_configuration(entry)?;
        let mut replica_nodes = std::mem::take(&mut self.meta.replica_nodes);
        let mut removed = vec![];
        for (id, node) in added {
            if replica_nodes.iter().all(|(other, _)| *other != id) {
                replica_nodes.push((id, node));
            }
        }
        replica_nodes.retain(|replica_node| {
            let is_kept = replica_node.0 == me || is_member(&state, replica_node.0);
            if !is_kept {
                removed.push(*replica_node);
            }
            is_kept
        });
        self.meta.replica_nodes = replica_nodes;
        self.published = None;
        #[cfg(debug_assertions)]
        faults::configured(self.replica_view.shard, me, &self.meta.state, |id| is_member(&state, id));
        // Messages to removed replicas are still sent in this round, and their vote requests are answered.
        removed.into_iter().for_each(|(id, node)| self.learn_node(id, node));
        if !is_member(&state, me) {
            if is_member(&self.meta.state, me) {
                tracing::info!(
                    shard = self.replica_view.shard.0,
                    replica = me.0,
                    "the replica is no longer a member of its group"
                );
            }
            self.fail_in_flight("the replica was removed from its group");
        }
        self.meta.state = state;
        Ok(())
    }
}
