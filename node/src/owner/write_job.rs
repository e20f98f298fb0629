//! A write that waits for a shard's log, and the caller that waits for its response.

use crate::machine::{Done, WriteKind, locked_ops};
use crate::reply::Reply;
use bytes::Bytes;
use shkv_proto::message::{BatchOp, Failure, TxnId};
use shkv_proto::{Epoch, codec};
use tokio::sync::oneshot;

/// The place of a request in a shard's queue for locks, once it may proceed. Dropping it leaves the queue.
pub type Turn = std::sync::Arc<u64>;

/// Maximum size of a [small](WriteJob::is_small) write.
const SMALL_BYTES_MAX: usize = 8 << 10;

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

    /// Returns whether it must not wait behind large values for long, as the renewal of a lock.
    pub(super) fn is_small(&self) -> bool {
        self.head.len() + self.tail.len() <= SMALL_BYTES_MAX
    }

    /// Returns the key of a write of one row, unless it has a turn that fixes its place.
    pub(super) fn only_key(&self) -> Option<&[u8]> {
        let is_of_row = matches!(self.kind, WriteKind::Put | WriteKind::Delete | WriteKind::Change);
        if !is_of_row || self.waiter.turn.is_some() {
            return None;
        }
        locked_ops(self.kind, &self.head).first().map(BatchOp::key)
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
