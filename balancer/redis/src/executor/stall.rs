//! What happens to commands when the shard of a round has finished nothing for [`crate::COMMAND_TIMEOUT`].
//!
//! The commands that wait behind the round are refused. The round itself fails too, unless it may have been committed
//! and a client would lose something by not knowing. Its commit is then retried by its write id while that client
//! stays.

use super::Executor;
use super::client::Client;
use super::transaction::Request;
use shkv_net::local::OutcomeWait;
use shkv_net::platform::{FAULT_OUTCOME_NOT_AWAITED, has_fault};
use std::sync::Arc;

/// A commit for whose outcome clients wait.
pub(super) struct AwaitedOutcome {
    executor: Arc<Executor>,
    /// The client of each request, and whether that request awaits its outcome.
    clients: Vec<(Arc<dyn Client>, bool)>,
    /// The keys that the round holds.
    keys: Vec<u64>,
}

impl AwaitedOutcome {
    /// Returns `None` if none of the requests [awaits its outcome](Request::awaits_outcome).
    pub(super) fn of(executor: &Arc<Executor>, requests: &[Request], keys: &[u64]) -> Option<Arc<dyn OutcomeWait>> {
        if !requests.iter().any(Request::awaits_outcome) {
            return None;
        }
        let clients = requests.iter().filter_map(|it| Some((it.client.clone()?, it.awaits_outcome()))).collect();
        Some(Arc::new(Self { executor: executor.clone(), clients, keys: keys.to_vec() }))
    }
}

impl OutcomeWait for AwaitedOutcome {
    fn goes_on(&self) -> bool {
        self.executor.refuse_behind(&self.keys);
        self.clients.iter().for_each(|(client, _)| client.note_stall());
        self.clients.iter().any(|(client, awaits)| *awaits && client.stays()) && !has_fault(FAULT_OUTCOME_NOT_AWAITED)
    }
}

impl std::fmt::Debug for AwaitedOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} waiting clients", self.clients.len())
    }
}

impl Executor {
    /// Refuses the requests that wait for the keys of a stalled round.
    pub(super) fn refuse_behind(self: &Arc<Self>, keys: &[u64]) {
        let (refused, batches) = self.queues.remove_behind(keys);
        refused.into_iter().for_each(|request| request.refuse(Request::late()));
        batches.into_iter().for_each(|batch| self.start(batch));
    }
}
