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

/// The clients that wait for the outcome of a commit.
pub(super) struct AwaitedOutcome {
    executor: Arc<Executor>,
    clients: Vec<Arc<dyn Client>>,
    /// The keys that the round holds.
    keys: Vec<u64>,
}

impl AwaitedOutcome {
    /// Returns `None` if none of the requests [awaits its outcome](Request::awaits_outcome).
    pub(super) fn of(executor: &Arc<Executor>, requests: &[Request], keys: &[u64]) -> Option<Arc<dyn OutcomeWait>> {
        let awaiting = requests.iter().filter(|request| request.awaits_outcome());
        let clients = Vec::from_iter(awaiting.filter_map(|request| request.client.clone()));
        (!clients.is_empty()).then(|| Arc::new(Self { executor: executor.clone(), clients, keys: keys.to_vec() }) as _)
    }
}

impl OutcomeWait for AwaitedOutcome {
    fn goes_on(&self) -> bool {
        self.executor.refuse_behind(&self.keys);
        self.clients.iter().any(|client| client.stays()) && !has_fault(FAULT_OUTCOME_NOT_AWAITED)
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
