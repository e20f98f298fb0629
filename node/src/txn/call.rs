//! Requests from one shard's leader to the replicas of another, which may be on the same node.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use super::{marking, resolve, retried};
use crate::machine::{self, Done, WriteKind};
use crate::owner::{Message, Waiter, WriteJob};
use crate::reads::scan;
use crate::reshard::source;
use crate::shared::Shared;
use bytes::Bytes;
use serde::Serialize;
use shkv_net::call::{Attempt, AttemptError, RetryKind, Span, call};
use shkv_net::link::{CallError, LinkError, done_or_failure};
use shkv_proto::codec;
use shkv_proto::message::{Consistency, Failure, FindOutcome, Resolve};
use shkv_proto::{Epoch, Frame, Header, Kind, NodeId, ShardId};
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Sends a request to the leader of a shard and returns the decoded response. Retries until the deadline, but only if
/// the request was certainly not carried out.
///
/// # Errors
/// The leader's failure; [`Failure::Busy`] if no leader was found in time, so the request was not carried out;
/// [`Failure::Unknown`] if it may have been carried out.
pub async fn leader<T: serde::de::DeserializeOwned>(
    shared: &Arc<Shared>,
    shard: ShardId,
    kind: Kind,
    head: &impl Serialize,
    tail: Bytes,
    deadline: Instant,
) -> Result<(T, Bytes), Failure> {
    let head = codec::encode(head).map_err(|error| Failure::malformed(&error))?;
    leader_raw(shared, shard, kind, head.into(), tail, deadline.into()).await
}

/// The time limits of a request that may wait long at the leader, but must not wait long for one.
#[derive(Clone, Copy, Debug)]
pub struct Deadlines {
    /// No further attempt starts after it.
    pub retries: Instant,
    /// The deadline of each attempt.
    pub response: Instant,
}

impl From<Instant> for Deadlines {
    fn from(deadline: Instant) -> Self {
        Self { retries: deadline, response: deadline }
    }
}

/// Sends a request whose head is already encoded. See [`leader`].
///
/// # Errors
/// The same as [`leader`].
pub async fn leader_raw<T: serde::de::DeserializeOwned>(
    shared: &Arc<Shared>,
    shard: ShardId,
    kind: Kind,
    head: Bytes,
    tail: Bytes,
    deadlines: Deadlines,
) -> Result<(T, Bytes), Failure> {
    let epoch_at_start = shared.epoch();
    let attempt = |next: Attempt| {
        let header = Header { shard, epoch: shared.epoch(), ..Header::new(kind) };
        let frame = Frame { header, head: head.clone(), tail: tail.clone() };
        async move {
            let node = likely_leader(shared, shard, next.number);
            let note_not_leader = |hint| {
                if let (Some(routes), Some(node)) = (shared.routes(), node) {
                    routes.note_not_leader(shard, node, hint);
                }
            };
            let error = match call_once(shared, node, frame, deadlines.response).await {
                Ok(response) => {
                    if let (Some(routes), Some(node)) = (shared.routes(), node) {
                        routes.note_leader(shard, node);
                    }
                    return Ok(response);
                }
                Err(error) => error,
            };
            match &error {
                CallError::Failure(Failure::NotLeader { hint }) => note_not_leader(*hint),
                // A reshard may have moved keys of the batch to other shards: it must be partitioned again.
                CallError::Failure(Failure::WrongShard { epoch })
                    if WriteKind::from_request(kind) == Some(WriteKind::Prepare) && *epoch > epoch_at_start =>
                {
                    return Err(AttemptError::Final(Failure::WrongShard { epoch: *epoch }));
                }
                CallError::Failure(Failure::WrongShard { .. }) | CallError::Link(LinkError::NotSent(_)) => {
                    note_not_leader(None);
                }
                // The node may have crashed without closing its connections: the next request tries another one.
                CallError::Link(LinkError::Lost(_) | LinkError::Expired) => {
                    note_not_leader(None);
                    return Err(AttemptError::Final(Failure::unknown(error.to_string())));
                }
                CallError::Failure(Failure::Busy { .. }) => {}
                CallError::Failure(failure) => return Err(AttemptError::Final(failure.clone())),
            }
            Err(error.into())
        }
    };
    // `RetryKind::Read` is used for writes, too: `attempt` returns a final error if the request may have been carried out.
    let response = call(RetryKind::Read, Span::until(deadlines.retries), attempt).await?;
    let head = codec::decode(&response.head).map_err(|error| Failure::unknown(error.to_string()))?;
    Ok((head, response.tail))
}

/// Sends a request to one replica of a shard, whether it leads or not. Does not retry.
///
/// # Errors
/// The replica's failure; [`Failure::Unknown`] if there was no response.
pub async fn replica<T: serde::de::DeserializeOwned>(
    shared: &Arc<Shared>,
    node: NodeId,
    (shard, kind): (ShardId, Kind),
    head: Bytes,
    deadline: Instant,
) -> Result<(T, Bytes), Failure> {
    let header = Header { shard, epoch: shared.epoch(), ..Header::new(kind) };
    let response = call_once(shared, Some(node), Frame { header, head, tail: Bytes::new() }, deadline).await;
    let response = response.map_err(|error| match error {
        CallError::Failure(failure) => failure,
        CallError::Link(error) => Failure::unknown(error.to_string()),
    })?;
    let head = codec::decode(&response.head).map_err(|error| Failure::unknown(error.to_string()))?;
    Ok((head, response.tail))
}

/// Returns the node to send an attempt to: the leader that this node's replica follows, otherwise the leader that is cached with the map,
/// otherwise each replica in turn. Every third attempt prefers the map, because this node's replica may have been removed from the group
/// without receiving that change.
fn likely_leader(shared: &Shared, shard: ShardId, tries: u32) -> Option<NodeId> {
    let raft_leader = shared.replica_view(shard).and_then(|replica_view| replica_view.leader());
    let cached = || {
        let routes = shared.routes()?;
        routes.target(routes.map().shard(shard)?, Consistency::Linearizable, b"", tries)
    };
    if tries.is_multiple_of(3) { cached().or(raft_leader) } else { raft_leader.or_else(cached) }
}

async fn call_once(
    shared: &Arc<Shared>,
    node: Option<NodeId>,
    frame: Frame,
    deadline: Instant,
) -> Result<Frame, CallError> {
    let not_sent = |text: String| CallError::Link(LinkError::NotSent(text));
    let Some(node) = node else {
        return Err(not_sent(format!("the map has no replica of shard {}", frame.header.shard)));
    };
    if node == shared.peers.me() {
        return Ok(call_local(shared, frame, deadline).await?);
    }
    let Some(link) = shared.peers.link(node) else {
        return Err(not_sent(format!("the address of node {node} is not known")));
    };
    Ok(done_or_failure(link.call(frame, deadline).await?)?)
}

/// Handles a request to a replica on this node in the same way as a request that is received on a connection.
async fn call_local(shared: &Arc<Shared>, frame: Frame, deadline: Instant) -> Result<Frame, Failure> {
    let epoch = shared.epoch();
    let encoded = |head: Result<Vec<u8>, codec::CodecError>, tail: Bytes| {
        let head = head.map_err(|error| Failure::unknown(error.to_string()))?;
        Ok(Frame::new(frame.header.answer(Kind::Done), head, tail))
    };
    let malformed = |error: codec::CodecError| Failure::malformed(&error);
    let shard = frame.header.shard;
    let Some(kind) = WriteKind::from_request(frame.header.kind) else {
        return match frame.header.kind {
            Kind::FetchRows => {
                let request = codec::decode(&frame.head).map_err(malformed)?;
                let (done, tail) = source::fetch(shared, shard, request, &frame.tail, deadline).await?;
                encoded(codec::encode(&done), tail)
            }
            Kind::Scan => {
                let scan = codec::decode(&frame.head).map_err(malformed)?;
                let (head, tail) = scan::read_local(shared, scan::ScanContext { shard, epoch, deadline }, scan).await?;
                encoded(Ok(head), tail)
            }
            Kind::MarkShard => encoded(Ok(marking::serve(shared, shard, &frame.head, deadline).await?), Bytes::new()),
            Kind::FindOutcome => {
                let FindOutcome { id } = codec::decode(&frame.head).map_err(malformed)?;
                let (done, tail) = retried::recall(shared, shard, &id).await?;
                encoded(codec::encode(&done), tail)
            }
            _ => {
                let resolve: Resolve = codec::decode(&frame.head).map_err(malformed)?;
                encoded(codec::encode(&resolve::outcome(shared, resolve.txn)?), Bytes::new())
            }
        };
    };
    let replica_view = shared.replica_view(frame.header.shard).ok_or(Failure::WrongShard { epoch })?;
    let check_key_owner = |keyspace, key: &[u8]| replica_view.check_owns_key(keyspace, key, epoch);
    let scope = machine::check(kind, &frame.head, &frame.tail, check_key_owner)?;
    if let machine::WriteScope::WithRanges(keyspace) = scope {
        replica_view.check_serves(keyspace, epoch)?;
    }
    if let Some(room) = shared.room_of(&replica_view) {
        Box::pin(room.check(&shared.space, &replica_view, &frame)).await?;
    }
    match propose(shared, replica_view.shard, kind, frame.head, frame.tail, Some(deadline)).await? {
        Done::Prepare(done, values) => encoded(codec::encode(&done), values),
        Done::Finish(done) => encoded(codec::encode(&done), Bytes::new()),
        Done::Write(_)
        | Done::Batch(..)
        | Done::ForgetDecision
        | Done::Rules
        | Done::Change(..)
        | Done::Restore(_)
        | Done::Etcd(_)
        | Done::Internal => Err(Failure::unknown("unexpected answer")),
    }
}

/// Proposes a write to a shard of this node and waits until it is applied. Without a deadline, waits until its outcome is certain.
///
/// # Errors
/// The shard's failure; [`Failure::Unknown`] if the node stops first.
pub async fn propose(
    shared: &Shared,
    shard: ShardId,
    kind: WriteKind,
    head: Bytes,
    tail: Bytes,
    deadline: Option<Instant>,
) -> Result<Done, Failure> {
    let until = deadline.map_or(u64::MAX, |deadline| on_node_clock(shared, deadline));
    let job = |sender| WriteJob::new(kind, head, tail, Waiter::local(sender, until, Epoch::NONE), shared.clock.now());
    submit(shared, shard, job).await
}

/// Proposes the decision of a client's request, which had `routed_by` in its header. It waits for locks until
/// `waits_until`, if at all. Once it is proposed, the call waits until its outcome is certain.
///
/// # Errors
/// The same as [`propose`].
pub async fn decide(
    shared: &Shared,
    (shard, routed_by): (ShardId, Epoch),
    head: Bytes,
    tail: Bytes,
    waits_until: Option<Instant>,
) -> Result<Done, Failure> {
    let waits_until = waits_until.map_or(0, |until| on_node_clock(shared, until));
    let waiter = |sender| Waiter { waits_until, ..Waiter::local(sender, u64::MAX, routed_by) };
    submit(shared, shard, |sender| WriteJob { kind: WriteKind::Decide, head, tail, waiter: waiter(sender) }).await
}

fn on_node_clock(shared: &Shared, time: Instant) -> u64 {
    shared.clock.now() + time.saturating_duration_since(Instant::now()).as_nanos() as u64
}

async fn submit(
    shared: &Shared,
    shard: ShardId,
    job: impl FnOnce(oneshot::Sender<Result<Done, Failure>>) -> WriteJob,
) -> Result<Done, Failure> {
    let (sender, outcome) = oneshot::channel();
    shared.send(shared.owner_of(shard), Message::Writes(vec![(shard, job(sender))])).await;
    outcome.await.unwrap_or_else(|_| Err(Failure::unknown("the node is stopping")))
}
