//! Plans which instances the provisioner starts and removes, and chooses their names. Pure.

use super::{Planner, Step};
use crate::system_rows::SystemState;
use shkv_proto::map::{NodeInfo, NodeState};
use shkv_proto::message::RemovedNode;

/// Seconds after the removal of a node during which its instance is removed even if the provisioner does not list it.
const REMOVED_WITHIN_S: u64 = 600;

impl Planner<'_> {
    /// Plans which instances to start and to remove.
    pub(super) fn plan_instances(&mut self) {
        if !self.observed.can_start {
            return;
        }
        let map = &self.before.map;
        let is_used = |instance: &str| map.nodes.iter().any(|node| instance_of(node) == instance);
        // The provisioner may not list the instance of a node that has just been removed, although its data still exists.
        let is_due = |removed: &&RemovedNode| {
            let is_recent = self.observed.unix_s.saturating_sub(removed.at_unix_s) < REMOVED_WITHIN_S;
            is_recent || self.observed.instances.contains_key(&removed.instance)
        };
        let leftover = self
            .before
            .removed_nodes
            .iter()
            .filter(|removed| !removed.instance.is_empty() && !is_used(&removed.instance));
        self.steps.extend(leftover.filter(is_due).map(|removed| Step::RemoveInstance(removed.instance.clone())));
        for pending in self.before.pending_nodes.values() {
            let is_namesake = |node: &&NodeInfo| {
                node.name == pending.name
                    && node.instance != pending.instance
                    && !matches!(node.state, NodeState::Replaced(_))
            };
            let has_returned = map.nodes.iter().filter(is_namesake).any(|node| self.is_up(node.id));
            let is_running = self.observed.instances.get(&pending.instance);
            if !pending.cancelled && !has_returned {
                if is_running != Some(&true) {
                    self.steps.push(Step::Start(pending.name.clone()));
                }
            } else if is_running.is_some() {
                self.steps.push(Step::RemoveInstance(pending.instance.clone()));
            } else {
                self.after.pending_nodes.remove(&pending.name);
            }
        }
    }
}

/// Returns the name of a node's instance. Defaults to the node's name, because the cluster's initial nodes may have an unrecorded instance
/// with that name.
pub(crate) fn instance_of(node: &NodeInfo) -> &str {
    if node.instance.is_empty() { &node.name } else { &node.instance }
}

/// Returns the first instance name that was never used: `name`, or `name` with a number appended.
pub(crate) fn free_instance(state: &SystemState, name: &str, exists: impl Fn(&str) -> bool) -> String {
    let is_used = |instance: &str| {
        exists(instance)
            || state.map.nodes.iter().any(|node| instance_of(node) == instance)
            || state.removed_nodes.iter().any(|removed| removed.instance == instance)
            || state.pending_nodes.values().any(|pending| pending.instance == instance)
    };
    let numbered = (2..u64::MAX).map(|number| format!("{name}.{number}"));
    std::iter::once(name.to_owned()).chain(numbered).find(|instance| !is_used(instance)).unwrap_or_default()
}
