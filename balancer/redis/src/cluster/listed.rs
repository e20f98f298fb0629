//! The slots that a listing covers.

use super::client::ClusterClient;
use super::slot_set::SlotSet;
use std::sync::Arc;

/// The slots whose keys one command lists or counts.
#[derive(Debug)]
pub(crate) struct ListedSlots {
    /// Those at the time at which the command was read.
    pub(crate) at_start: SlotSet,
    /// `None` if they never change.
    client: Option<Arc<ClusterClient>>,
}

impl ListedSlots {
    pub(crate) fn all() -> Self {
        Self { at_start: SlotSet::all(), client: None }
    }

    pub(super) fn of(client: Arc<ClusterClient>, at_start: SlotSet) -> Self {
        Self { at_start, client: Some(client) }
    }

    /// Returns the member's slots, including those that another member has assigned to it before this call.
    pub(crate) async fn confirmed(&self) -> SlotSet {
        let Some(client) = &self.client else { return self.at_start.clone() };
        client.slots.confirm().await;
        client.layout().listed.clone()
    }
}
