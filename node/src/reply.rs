//! Responses to requests: the response handle of a request, its deadline, and the number of requests in flight on its connection.

#![expect(clippy::disallowed_methods, reason = "reads the clock: computes the deadlines of requests")]

use crate::clock::Clock;
use crate::request_stats::{LongestWait, RequestStats, WaitReason};
use bytes::Bytes;
use serde::Serialize;
use shkv_net::distance::PeerTime;
use shkv_net::outbox::{Outbox, SharedStream, TAIL_COPY_BYTES_MAX};
use shkv_net::response_budget;
use shkv_net::tls::WriteHalf;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::limits::{CREDIT_REQUESTS, OUTBOX_BYTES_SOFT};
use shkv_proto::message::{Failure, Role};
use shkv_proto::{Frame, Header, Kind, ShardId};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Time from their arrival for which gets of large rows may hold up a balancer's connection, which all its clients
/// share. The rest is refused. The balancer sends them again, behind the requests that have arrived since.
const TURN_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(250), 6);

/// The part of a connection that responses need.
///
/// # Invariants
/// * `in_flight` is the number of existing [`Reply`] values of this connection.
#[derive(Debug)]
pub struct Conn {
    /// Responses that are not written to the socket yet.
    pub outbox: Outbox,
    stream: SharedStream<WriteHalf>,
    peer: Role,
    in_flight: AtomicU32,
    drained: Notify,
    clock: Clock,
    stats: Arc<RequestStats>,
}

impl Conn {
    /// Creates the state of a connection that responses are written to.
    #[must_use]
    pub fn new(stream: SharedStream<WriteHalf>, peer: Role, clock: Clock, stats: Arc<RequestStats>) -> Self {
        let (outbox, in_flight, drained) = (Outbox::for_responses(), AtomicU32::new(0), Notify::new());
        Self { outbox, stream, peer, in_flight, drained, clock, stats }
    }

    /// Starts a request that arrived at `received_ns` of the node's clock, and returns its response handle.
    #[must_use]
    pub fn begin(self: &Arc<Self>, header: Header, received_ns: u64) -> Reply {
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        Reply {
            conn: self.clone(),
            header,
            is_deferred: false,
            received_ns,
            outcome: 0,
            count: 1,
            proposed: None,
            longest: LongestWait::default(),
        }
    }

    /// Returns whether gets that arrived at `received_ns` must no longer add to a backlog of responses.
    pub fn has_turn_ended(&self, received_ns: u64) -> bool {
        let age = Duration::from_nanos(self.clock.now().saturating_sub(received_ns));
        self.peer == Role::Balancer && age > TURN_TIME_MAX.get()
    }

    /// Waits until at most `count` requests are in flight.
    pub async fn in_flight_at_most(&self, count: u32) {
        while self.in_flight.load(Ordering::Acquire) > count {
            self.drained.notified().await;
        }
    }
}

/// Response handle of one request. The request counts as in flight until the handle is dropped.
#[derive(Debug)]
pub struct Reply {
    conn: Arc<Conn>,
    header: Header,
    /// Whether the response is sent after the batch of frames that contained the request was handled.
    is_deferred: bool,
    /// Arrival time of the request in nanoseconds of the node's clock.
    received_ns: u64,
    /// Outcome as defined by [`Failure::outcome`].
    outcome: u8,
    /// Number of requests in the frame.
    pub count: u32,
    /// For writes: the time of the last proposal, and whether a lock had blocked an earlier proposal of the write.
    pub proposed: Option<(u64, bool)>,
    /// The longest wait of the request.
    pub longest: LongestWait,
}

impl Reply {
    /// Marks the response as one that is sent after the current batch of frames. If no other request of the connection is in flight at
    /// that time, the response is written to the socket at once. Otherwise it is queued, to share a socket write with other responses.
    #[must_use]
    pub fn deferred(mut self) -> Self {
        self.is_deferred = true;
        self
    }

    fn push<T: Serialize>(&self, kind: Kind, head: &T, tail: &[u8]) -> Result<(), CodecError> {
        let (conn, header) = (&self.conn, self.header.answer(kind));
        if self.is_deferred && conn.in_flight.load(Ordering::Acquire) == 1 {
            conn.outbox.send_head(header, head, tail, &conn.stream)
        } else {
            conn.outbox.push_head(header, head, tail)
        }
    }

    /// Responds with success.
    pub fn done<T: Serialize>(self, head: &T) {
        self.done_with(head, Bytes::new());
    }

    /// Responds with success and values.
    pub fn done_with<T: Serialize>(self, head: &T, tail: Bytes) {
        if tail.len() <= TAIL_COPY_BYTES_MAX {
            return self.done_copied(head, &tail);
        }
        match codec::encode(head) {
            Ok(head) => self.conn.outbox.push(&Frame::new(self.header.answer(Kind::Done), head, tail)),
            Err(error) => self.failed(&Failure::unknown(error.to_string())),
        }
    }

    /// Responds with success and a head that is already encoded.
    pub fn done_encoded(self, head: Vec<u8>, tail: Vec<u8>) {
        self.conn.outbox.push(&Frame::new(self.header.answer(Kind::Done), head, tail));
    }

    /// Responds to a read, or with `Busy` if too many responses wait for the client to read them. Must not be used for writes: `Busy` would
    /// be wrong for a write that was applied.
    pub fn rows<T: Serialize>(self, head: &T, tail: Bytes) {
        if self.conn.outbox.has_room(tail.len()) {
            self.done_with(head, tail);
        } else {
            self.failed(&response_budget::exceeded());
        }
    }

    /// Like [`Reply::rows`], for a get that has waited. Hundreds of those can continue at the same moment.
    pub fn delayed_row<T: Serialize>(self, head: &T, value: Bytes) {
        let adds_to_backlog = value.len() > TAIL_COPY_BYTES_MAX && self.conn.outbox.bytes() > OUTBOX_BYTES_SOFT;
        if adds_to_backlog && self.conn.has_turn_ended(self.received_ns) {
            self.refuse_for_backlog();
        } else {
            self.rows(head, value);
        }
    }

    /// Refuses a get whose [turn has ended](Conn::has_turn_ended).
    pub fn refuse_for_backlog(self) {
        let text = "the node is still sending the large rows of earlier requests".into();
        self.failed(&Failure::Busy { retry_after_ms: 50, text });
    }

    /// Responds with success and a small value, which is copied.
    pub fn done_copied<T: Serialize>(self, head: &T, tail: &[u8]) {
        if let Err(error) = self.push(Kind::Done, head, tail) {
            self.failed(&Failure::unknown(error.to_string()));
        }
    }

    /// Responds with a failure.
    pub fn failed(mut self, failure: &Failure) {
        self.outcome = failure.outcome() as u8;
        // A failure always fits in a head. If encoding fails, the client times out and treats the outcome as unknown, which is correct.
        let _ = self.push(Kind::Failed, failure, failure.tail());
    }

    /// Responds with a result.
    pub fn result<T: Serialize>(self, result: Result<T, Failure>) {
        match result {
            Ok(head) => self.done(&head),
            Err(failure) => self.failed(&failure),
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        // Balancers' requests to the system shard would distort the statistics of clients' requests.
        if self.header.shard != ShardId::SYSTEM {
            let now = self.conn.clock.now();
            let latency_ns = now.saturating_sub(self.received_ns);
            let outcome = usize::from(self.outcome);
            self.conn.stats.record(self.header.kind, self.header.shard, outcome, latency_ns, self.count.into());
            if RequestStats::is_slow(self.header.kind, latency_ns) {
                if let Some((proposed, was_locked)) = self.proposed {
                    let before = if was_locked { WaitReason::Lock } else { WaitReason::EarlierWrites };
                    self.longest.add(before, proposed.saturating_sub(self.received_ns));
                    self.longest.add(WaitReason::Majority, now.saturating_sub(proposed));
                }
                self.conn.stats.log_slow_request(
                    (self.header.kind, self.header.shard),
                    (now, latency_ns),
                    self.longest,
                );
            }
        }
        let before = self.conn.in_flight.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(before > 0, "a reply counts as in flight until it is dropped");
        if before >= CREDIT_REQUESTS || before == 1 {
            self.conn.drained.notify_one();
        }
    }
}

/// Returns the deadline of a request that has just arrived.
pub fn deadline_of(frame: &Frame) -> Instant {
    Instant::now() + frame.header.timeout()
}

/// Decodes a frame's head, or responds with a refusal and returns `None`.
pub fn head_of<T: serde::de::DeserializeOwned>(frame: &Frame, reply: Reply) -> Option<(T, Reply)> {
    match codec::decode(&frame.head) {
        Ok(head) => Some((head, reply)),
        Err(error) => {
            let error: CodecError = error;
            reply.failed(&Failure::malformed(&error));
            None
        }
    }
}
