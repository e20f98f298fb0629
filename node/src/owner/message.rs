//! Messages to an owner, and the callers that wait for responses.

use super::snapshot_stream::Staged;
use super::{ReadBarrier, Shard};
use crate::machine::{Done, WriteKind};
use crate::reply::Reply;
use crate::rows::flusher::FlusherEvent;
use bytes::Bytes;
use shkv_proto::codec;
use shkv_proto::message::{ChangeReplicas, Failure, HoldDone, NewMarks, RaftMessage, ReplicaStatus, TxnId};
use shkv_proto::{Epoch, NodeId, ReplicaId, ShardId};
use tokio::sync::{mpsc, oneshot};

/// Capacity of an owner's mailbox; senders wait while it is full.
pub const MAILBOX_MESSAGES_MAX: usize = 4096;

/// Receives the result of a balancer's request.
pub type ResultSender = oneshot::Sender<Result<(), Failure>>;

/// The place of a request in a shard's queue for locks, once it may proceed. Dropping it leaves the queue.
pub type Turn = std::sync::Arc<u64>;

/// The status of an owner.
pub struct OwnerStatus {
    /// Status of its replicas.
    pub replicas: Vec<ReplicaStatus>,
    /// Bytes of rows in memory, not yet in redb.
    pub table_bytes: u64,
    /// Processor time of its thread in microseconds.
    pub cpu_us: u64,
    /// See [`shkv_proto::message::NodeLoad::expired_ms`].
    pub expired_ms: u64,
}

/// A message to an owner.
pub enum Message {
    /// Validated writes of clients.
    Writes(Vec<(ShardId, WriteJob)>),
    /// A linearizable read that waits until it may access this replica's rows.
    Read(ShardId, ReplicaId, ReadBarrier),
    /// A linearizable read that waits until no transaction locks its keys.
    AwaitTurn(ShardId, Box<super::Footprint>, oneshot::Sender<Result<Turn, Failure>>),
    /// Such a read has dropped its turn.
    TurnEnded(ShardId),
    /// A [read](super::disk_reads) of this shard has ended.
    DiskRead(ShardId),
    /// A request of a snapshot's coordinator.
    Hold(ShardId, Box<HoldRequest>),
    /// Raft messages of a peer, with the data of their entries.
    Raft(NodeId, Vec<(RaftMessage, Vec<Bytes>)>),
    /// The tail of a peer's [`shkv_proto::Kind::AppendEntries`] frame.
    Appends(NodeId, Bytes),
    /// All log writes of the owner up to this number are durable.
    Synced(u64),
    /// A result of the flusher.
    Written(FlusherEvent),
    /// A completely received snapshot.
    Staged(Box<Staged>),
    /// Sending a snapshot to a replica has ended; the flag is set if it succeeded.
    SnapshotSent(ShardId, ReplicaId, bool),
    /// Adds a new replica, which is already stored in redb. The flag is set if it should campaign immediately.
    AddReplica(Box<Shard>, bool),
    /// Removes a replica that is about to be deleted.
    Drop(ShardId, ReplicaId, ResultSender),
    /// Transfers a shard's leadership to a replica.
    Transfer(ShardId, ReplicaId, ResultSender),
    /// Changes the replicas of a group.
    Change(ShardId, ChangeReplicas, ResultSender),
    /// Requests the status of the owner.
    Status(oneshot::Sender<OwnerStatus>),
    /// Transfers all leaderships, flushes, and stops the owner.
    Stop(oneshot::Sender<()>),
    /// Transfers all leaderships, before a stop.
    Resign,
}

/// A step of taking a snapshot.
#[expect(clippy::large_enum_variant, reason = "it is always boxed")]
pub enum HoldRequest {
    /// Holds back proposals.
    Begin {
        /// The coordinator's attempt.
        attempt: u64,
        /// End of the hold, in nanoseconds of the node's clock.
        until: u64,
        /// Receives the state of the shard once its log is applied.
        waiter: oneshot::Sender<Result<HoldDone, Failure>>,
    },
    /// Ends a hold without marks.
    End {
        /// The coordinator's attempt.
        attempt: u64,
    },
    /// Ends a hold, and proposes marks.
    Mark {
        /// The marks.
        new: NewMarks,
        /// Receives the response.
        waiter: Waiter,
    },
}

/// Sends a message to an owner from a thread that may block. Messages to an owner that has stopped are dropped.
#[cfg_attr(debug_assertions, expect(clippy::disallowed_methods, reason = "a simulation has no threads that may block"))]
pub fn send_blocking(owner: &mpsc::Sender<Message>, message: Message) {
    #[cfg(debug_assertions)]
    if shkv_net::platform::is_simulated() {
        if let Err(mpsc::error::TrySendError::Full(message)) = owner.try_send(message) {
            let owner = owner.clone();
            tokio::spawn(shkv_net::task::boxed(async move { owner.send(message).await }));
        }
        return;
    }
    let _ = owner.blocking_send(message);
}

/// A queued write.
#[derive(Debug)]
pub struct WriteJob {
    /// The kind of write.
    pub kind: WriteKind,
    /// Its validated head.
    pub head: Bytes,
    /// Its values.
    pub tail: Bytes,
    /// Receives the response.
    pub waiter: Waiter,
}

impl WriteJob {
    /// Creates a write that has arrived at `now`. A prepare waits for locks only if its transaction allows it, and then
    /// not to its deadline: in a long queue, every prepare would get its locks just when it is too late to use them.
    pub fn new(kind: WriteKind, head: Bytes, tail: Bytes, mut waiter: Waiter, now: u64) -> Self {
        if kind == WriteKind::Prepare {
            let waits = codec::decode_prefix::<TxnId>(&head).is_ok_and(|(txn, _)| txn.waits());
            waiter.waits_until = if waits { waiter.deadline - waiter.deadline.saturating_sub(now) / 4 } else { 0 };
        }
        Self { kind, head, tail, waiter }
    }
}

/// Receiver of the response to a write.
#[derive(Debug)]
pub enum Caller {
    /// A client or another node.
    Remote(Reply),
    /// A task of this process.
    Local(oneshot::Sender<Result<Done, Failure>>),
}

/// Waits for the response to a write.
#[derive(Debug)]
pub struct Waiter {
    /// The receiver; `None` once the response is sent, and for writes that need no response.
    pub caller: Option<Caller>,
    /// Deadline in nanoseconds of the node's clock.
    pub deadline: u64,
    /// The time until which the write waits for locks; 0 if it fails at once.
    pub waits_until: u64,
    /// Its turn, if it has waited for locks.
    pub turn: Option<Turn>,
    /// When the write was last proposed, and whether it was blocked by a lock before.
    pub proposed: Option<(u64, bool)>,
    /// The epoch in the header of the client's request, if any.
    pub routed_by: Epoch,
}

impl Waiter {
    /// Creates a waiter for a client or another node.
    pub fn remote(reply: Reply, deadline: u64, routed_by: Epoch) -> Self {
        Self { caller: Some(Caller::Remote(reply)), deadline, waits_until: deadline, routed_by, ..Self::none() }
    }

    /// Creates a waiter for a task of this process.
    pub fn local(caller: oneshot::Sender<Result<Done, Failure>>, deadline: u64, routed_by: Epoch) -> Self {
        Self { caller: Some(Caller::Local(caller)), deadline, waits_until: deadline, routed_by, ..Self::none() }
    }

    /// Creates a waiter that ignores the response.
    pub fn none() -> Self {
        Self { caller: None, deadline: u64::MAX, waits_until: 0, turn: None, proposed: None, routed_by: Epoch::NONE }
    }

    /// Sends the response, unless one was sent before.
    pub fn answer(&mut self, answer: Result<Done, Failure>) {
        if let Some(Caller::Remote(reply)) = &mut self.caller {
            reply.proposed = self.proposed;
        }
        match (self.caller.take(), answer) {
            (None, _) => {}
            (Some(Caller::Local(caller)), answer) => drop(caller.send(answer)), // the caller may have stopped waiting
            (Some(Caller::Remote(reply)), Err(failure)) => reply.failed(&failure),
            (Some(Caller::Remote(reply)), Ok(done)) => match done {
                Done::Write(done) => reply.done(&done),
                Done::Batch(done, values, _) => reply.done_with(&done, values),
                Done::Prepare(done, values) => reply.done_with(&done, values),
                Done::Finish(done) => reply.done(&done),
                Done::Change(done, values) => reply.done_with(&done, values),
                Done::Restore(done) => reply.done(&done),
                Done::Etcd(done) => reply.done_with(&(), done),
                Done::ForgetDecision | Done::Rules | Done::Internal => reply.done(&()),
            },
        }
    }

    /// Responds with a failure.
    pub fn failed(&mut self, failure: &Failure) {
        self.answer(Err(failure.clone()));
    }
}
