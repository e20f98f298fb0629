//! What a round asks the connections of its requests: whether they have memory for a reply, whether their clients have
//! moved to another member, and whether they still wait for an outcome.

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
pub(crate) trait Client: std::fmt::Debug + Send + Sync {
    /// Returns whether there is memory for the reply of a read. If not, it defers the requests from that one on.
    fn accepts(&self, number: u64, size: ReplySize) -> bool;

    /// Returns whether a request must be deferred instead of executed.
    fn defers(&self, number: u64) -> bool;

    /// Takes such a request. The connection must resume or refuse it.
    fn defer(&self, number: u64, request: Request);

    /// Returns a check whether the client may have continued at another member; `None` while it is connected.
    fn departure(&self) -> Option<BoxFuture<'_, bool>>;

    /// Reports that a round has stalled without failing, so that the commands which wait for its room are refused.
    fn note_stall(&self);

    /// Returns whether the client is connected, and had better wait than look for another member.
    fn stays(&self) -> bool;
}

impl Request {
    /// Sets the connection of the request, and its number there.
    pub(crate) fn sent_by(self, client: Arc<dyn Client>, number: u64) -> Self {
        Self { client: Some(client), number: Some(number), ..self }
    }

    /// Prepares a deferred request for the end of the queues.
    pub(crate) fn resumed(self, started: Instant) -> Self {
        Self { started, ticket: NO_TICKET, shared_bytes: None, ..self }
    }

    pub(crate) fn writes(&self) -> bool {
        self.transaction.writes()
    }

    fn place(&self) -> Option<(&Arc<dyn Client>, u64)> {
        self.client.as_ref().zip(self.number)
    }

    fn is_deferred(&self) -> bool {
        self.place().is_some_and(|(client, number)| client.defers(number))
    }
}

/// Returns whether the connections accept all replies of a round. If not, the round must commit nothing.
pub(super) fn accept_all(requests: &[Request], outcomes: &[Option<Committed>]) -> bool {
    let mut earlier_bytes = 0;
    let mut are_accepted = true;
    for (request, outcome) in requests.iter().zip(outcomes).filter(|(request, _)| !request.writes()) {
        let (Some((client, number)), Some(committed)) = (request.place(), outcome) else { continue };
        let bytes = committed.replies.iter().map(Reply::bytes).sum();
        if bytes <= TAIL_COPY_BYTES_MAX || client.defers(number) {
            continue;
        }
        if client.accepts(number, ReplySize { bytes, earlier_bytes }) {
            earlier_bytes += bytes;
        } else {
            are_accepted = false;
        }
    }
    are_accepted
}

/// Returns the index of the first write whose client may have continued at another member.
pub(super) async fn find_departed(requests: &[Request]) -> Option<usize> {
    let mut checked = None;
    for (index, request) in requests.iter().enumerate().filter(|(_, request)| request.writes()) {
        let Some(client) = &request.client else { continue };
        let is_checked = checked.replace(client).is_some_and(|previous| Arc::ptr_eq(previous, client));
        if !is_checked
            && let Some(has_departed) = client.departure()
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

/// Moves the requests that must be deferred to their connections.
pub(super) fn hand_back_deferred(requests: &mut VecDeque<Request>) {
    if !requests.iter().any(Request::is_deferred) {
        return;
    }
    for request in std::mem::take(requests) {
        match request.place().filter(|_| request.is_deferred()) {
            Some((client, number)) => client.clone().defer(number, request),
            None => requests.push_back(request),
        }
    }
}
