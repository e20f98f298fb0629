//! Lets a connection take its requests out of the executor, before they have an effect: if it has no memory for a
//! reply, or if its client has moved to another member.

use super::deadline::Deadline;
use super::transaction::{Committed, NO_TICKET, Request};
use crate::resp::reply::Reply;
use futures_util::future::BoxFuture;
use shkv_net::outbox::TAIL_COPY_BYTES_MAX;
use shkv_proto::message::Failure;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::time::Instant;

/// The size of a large reply whose round has not committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplySize {
    pub(crate) bytes: usize,
    /// Bytes of the earlier large replies of the round.
    pub(crate) earlier_bytes: usize,
}

/// A connection that identifies its requests by ascending numbers.
pub(crate) trait ReplyGate: Send + Sync {
    /// Returns whether there is memory for the reply of a read. If not, closes the gate from that request on.
    fn accepts(self: Arc<Self>, number: u64, size: ReplySize) -> bool;

    /// Returns whether a request must be suspended instead of executed.
    fn is_closed_for(&self, number: u64) -> bool;

    /// Takes such a request. The connection must resume or refuse it.
    fn suspend(&self, number: u64, request: Request);

    /// Returns a check whether the client may have continued at another member; `None` while it is connected.
    fn departure(&self) -> Option<BoxFuture<'_, bool>>;
}

impl Request {
    /// Sets the gate that the request must pass, and its number there.
    pub(crate) fn behind(self, gate: Arc<dyn ReplyGate>, number: u64) -> Self {
        Self { gate: Some((gate, number)), ..self }
    }

    /// Prepares a suspended request for the end of the queues.
    pub(crate) fn resumed(mut self, deadline: Instant) -> Self {
        self.options.deadline = deadline;
        self.deadline = Deadline::new(deadline);
        self.deadline.allow_size(self.size(), 0);
        self.ticket = NO_TICKET;
        self
    }

    pub(crate) fn writes(&self) -> bool {
        self.transaction.writes()
    }

    fn closed_gate(&self) -> Option<&(Arc<dyn ReplyGate>, u64)> {
        self.gate.as_ref().filter(|(gate, number)| gate.is_closed_for(*number))
    }
}

/// Returns whether the gates accept all replies of a round. If not, the round must commit nothing.
pub(super) fn accept_all(requests: &[Request], outcomes: &[Option<Committed>]) -> bool {
    let mut earlier_bytes = 0;
    let mut are_accepted = true;
    for (request, outcome) in requests.iter().zip(outcomes).filter(|(request, _)| !request.writes()) {
        let (Some((gate, number)), Some(committed)) = (&request.gate, outcome) else { continue };
        let bytes = committed.replies.iter().map(Reply::bytes).sum();
        if bytes <= TAIL_COPY_BYTES_MAX || gate.is_closed_for(*number) {
            continue;
        }
        if gate.clone().accepts(*number, ReplySize { bytes, earlier_bytes }) {
            earlier_bytes += bytes;
        } else {
            are_accepted = false;
        }
    }
    are_accepted
}

/// Returns the index of the first write whose client may have continued at another member.
pub(super) async fn find_departed(requests: &[Request]) -> Option<usize> {
    for (index, request) in requests.iter().enumerate() {
        if let Some(has_departed) = request.gate.as_ref().and_then(|(gate, _)| gate.departure())
            && request.writes()
            && has_departed.await
        {
            return Some(index);
        }
    }
    None
}

/// Returns the failure of such a write.
pub(super) fn abandoned() -> Failure {
    Failure::Busy { retry_after_ms: 0, text: "the client closed the connection while the command was waiting".into() }
}

/// Moves the requests whose gates are closed to their connections.
pub(super) fn suspend_at_closed_gates(requests: &mut VecDeque<Request>) {
    if requests.iter().all(|request| request.closed_gate().is_none()) {
        return;
    }
    for request in std::mem::take(requests) {
        match request.closed_gate().cloned() {
            Some((gate, number)) => gate.suspend(number, request),
            None => requests.push_back(request),
        }
    }
}
