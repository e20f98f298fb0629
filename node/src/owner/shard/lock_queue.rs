//! The requests that wait for locks at a shard's leader, in the order of their arrival. Pure.
//!
//! Only a prepare takes locks, so only prepares can starve others. A prepare therefore waits for all earlier requests
//! that need its keys. Reads and other writes keep their place too, but go as soon as their keys are free.
//!
//! The queue affects only progress: the state machine checks the locks again, and a write that meets one returns to its
//! place. There is no deadlock, because a transaction that may wait holds locks only in higher shards.

use crate::machine::{self, WriteKind};
use crate::owner::footprint::Footprint;
use crate::owner::write_job::{Turn, WriteJob};
use crate::rows::locks::Locks;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_proto::message::{BatchOp, Failure, TxnId};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;

/// Maximum number of waiting requests, because a new prepare is compared with all of them.
const REQUESTS_MAX: usize = 10_000;

/// The waiting requests of a shard.
///
/// # Invariants
/// * `bytes` is the size of the writes that wait.
/// * A request that is granted stays until its [`Turn`] is dropped.
#[derive(Debug, Default)]
pub(super) struct LockQueue {
    requests: BTreeMap<u64, Request>,
    next_ticket: u64,
    bytes: usize,
    /// Whether a request may have become free since the last search.
    pub(super) has_changed: bool,
}

#[derive(Debug)]
struct Request {
    footprint: Footprint,
    kind: RequestKind,
    state: State,
    /// What it had to wait for last. While that remains, its keys need not be compared again.
    blocker: Option<Blocker>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestKind {
    Read,
    /// A write that takes no locks.
    Write,
    Prepare,
}

#[derive(Debug)]
enum State {
    WaitingRead(oneshot::Sender<Result<Turn, Failure>>),
    WaitingWrite(WriteJob),
    /// It is reading, or being committed.
    Granted(Weak<u64>),
}

#[derive(Clone, Copy, Debug)]
enum Blocker {
    Lock(TxnId),
    /// The request with this ticket.
    Request(u64),
}

/// The locks, and a transaction whose locks the log will release before any further write.
#[derive(Clone, Copy)]
struct Holders<'a> {
    locks: &'a Locks,
    finishing: Option<TxnId>,
}

impl Request {
    /// Returns whether a request of this kind must wait for this one, if they need the same keys.
    fn delays(&self, kind: RequestKind, is_earlier: bool) -> bool {
        match (&self.state, self.kind) {
            (State::Granted(_), RequestKind::Prepare) => true,
            (State::Granted(_), RequestKind::Read) => kind == RequestKind::Prepare,
            (State::Granted(_), RequestKind::Write) => false, // it is proposed first
            (State::WaitingRead(_) | State::WaitingWrite(_), _) => {
                #[cfg(debug_assertions)]
                let is_earlier = is_earlier && !planted(Bug::WaiterOvertaken);
                is_earlier && kind == RequestKind::Prepare
            }
        }
    }

    /// Returns a transaction whose locks it needs.
    fn holder(&self, Holders { locks, finishing }: Holders<'_>) -> Option<TxnId> {
        match &self.state {
            State::WaitingWrite(job) => {
                let ops = machine::locked_ops(job.kind, &job.head);
                let mut holders = ops.iter().filter_map(|op| locks.blocker(std::slice::from_ref(op)));
                holders.find(|txn| Some(*txn) != finishing)
            }
            State::WaitingRead(_) | State::Granted(_) => {
                self.footprint.ranges().find_map(|range| locks.holder_in(range))
            }
        }
    }
}

impl LockQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Returns the number of requests.
    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    /// Returns the size of the writes that wait.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether a new prepare would overtake a request that needs its keys.
    pub(super) fn is_overtaken_by(&self, head: &[u8]) -> bool {
        let ops = machine::locked_ops(WriteKind::Prepare, head);
        // The requests wait for the lock of a range, and so for the commit of its owner.
        !ops.iter().any(|op| matches!(op, BatchOp::CheckLock { .. }))
            && self.request_before(u64::MAX, RequestKind::Prepare, &Footprint::of_ops(&ops)).is_some()
    }

    /// Lets a write wait. One that has waited before returns to its place.
    pub(super) fn add_write(&mut self, mut job: WriteJob) {
        if job.waiter.caller.is_none() {
            return;
        }
        let earlier = job.waiter.turn.take().and_then(|turn| self.requests.get_mut(&turn));
        let bytes = job.head.len() + job.tail.len();
        if let Some(request) = earlier {
            request.state = State::WaitingWrite(job);
            self.has_changed = true;
        } else if self.requests.len() < REQUESTS_MAX {
            let kind = if job.kind == WriteKind::Prepare { RequestKind::Prepare } else { RequestKind::Write };
            self.add(Footprint::of_ops(&machine::locked_ops(job.kind, &job.head)), kind, State::WaitingWrite(job));
        } else {
            return job.waiter.failed(&too_many_requests());
        }
        self.bytes += bytes;
    }

    /// Lets a read wait. No transaction locks its keys while it has its turn.
    pub(super) fn add_read(&mut self, footprint: Footprint, reader: oneshot::Sender<Result<Turn, Failure>>) {
        if self.requests.len() < REQUESTS_MAX {
            self.add(footprint, RequestKind::Read, State::WaitingRead(reader));
        } else {
            drop(reader.send(Err(too_many_requests())));
        }
    }

    fn add(&mut self, footprint: Footprint, kind: RequestKind, state: State) {
        self.requests.insert(self.next_ticket, Request { footprint, kind, state, blocker: None });
        self.next_ticket += 1;
        self.has_changed = true;
    }

    /// Gives the requests whose keys are free their turn. Returns the writes, in the order in which they must be
    /// proposed. If they will follow the end of a transaction in the log, `finishing` names that.
    pub(super) fn grant(&mut self, locks: &Locks, finishing: Option<TxnId>) -> Vec<WriteJob> {
        self.has_changed &= finishing.is_some();
        self.requests.retain(|_, request| match &request.state {
            State::WaitingRead(reader) => !reader.is_closed(),
            State::WaitingWrite(_) => true,
            State::Granted(turn) => turn.strong_count() > 0,
        });
        // A read needs a moment at which the keys are free in the applied state.
        if finishing.is_some() && self.requests.values().any(|request| request.kind == RequestKind::Read) {
            return vec![];
        }
        let waiting = self.requests.iter().filter(|(_, request)| !matches!(request.state, State::Granted(_)));
        let mut tickets =
            Vec::from_iter(waiting.map(|(ticket, request)| (request.kind == RequestKind::Prepare, *ticket)));
        tickets.sort_by_key(|(is_prepare, _)| *is_prepare);
        let holders = Holders { locks, finishing };
        tickets.into_iter().filter_map(|(_, ticket)| self.try_grant(ticket, holders)).collect()
    }

    fn try_grant(&mut self, ticket: u64, holders: Holders<'_>) -> Option<WriteJob> {
        let request = self.requests.get(&ticket)?;
        let is_still_blocked = request.blocker.is_some_and(|blocker| match blocker {
            Blocker::Lock(txn) => holders.locks.is_held_by(&txn) && holders.finishing != Some(txn),
            Blocker::Request(other) => {
                self.requests.get(&other).is_some_and(|it| it.delays(request.kind, other < ticket))
            }
        });
        if is_still_blocked {
            return None;
        }
        let blocker = self.request_before(ticket, request.kind, &request.footprint).map(Blocker::Request);
        let blocker = blocker.or_else(|| request.holder(holders).map(Blocker::Lock));
        let request = self.requests.get_mut(&ticket)?;
        request.blocker = blocker;
        if blocker.is_some() {
            return None;
        }
        let turn = Arc::new(ticket);
        match std::mem::replace(&mut request.state, State::Granted(Arc::downgrade(&turn))) {
            State::WaitingWrite(mut job) => {
                self.bytes -= job.head.len() + job.tail.len();
                job.waiter.turn = Some(turn);
                Some(job)
            }
            State::WaitingRead(reader) => {
                drop(reader.send(Ok(turn))); // the next search removes it if the reader has left
                None
            }
            State::Granted(_) => unreachable!("only waiting requests are tried"),
        }
    }

    /// Returns the latest request that one with this ticket must wait for. On a hot key that is its predecessor.
    fn request_before(&self, ticket: u64, kind: RequestKind, footprint: &Footprint) -> Option<u64> {
        let mut others = self.requests.range(..ticket).rev().chain(self.requests.range(ticket..));
        let delays = |(other, request): &(&u64, &Request)| {
            request.delays(kind, **other < ticket) && request.footprint.conflicts_with(footprint)
        };
        others.find(delays).map(|(other, _)| *other)
    }

    /// Fails the writes that have waited for as long as they may.
    pub(super) fn expire(&mut self, now: u64) {
        self.has_changed = true; // a reader may have ended without a message
        self.requests.retain(|_, request| match &mut request.state {
            State::WaitingWrite(job) if job.waiter.waits_until <= now => {
                self.bytes -= job.head.len() + job.tail.len();
                job.waiter.failed(&still_locked(job.kind));
                false
            }
            State::WaitingRead(_) | State::WaitingWrite(_) | State::Granted(_) => true,
        });
    }

    /// Fails all waiting requests. They have certainly not been applied.
    pub(super) fn fail(&mut self, failure: &Failure) {
        self.bytes = 0;
        for request in std::mem::take(&mut self.requests).into_values() {
            match request.state {
                State::WaitingRead(reader) => drop(reader.send(Err(failure.clone()))),
                State::WaitingWrite(mut job) => job.waiter.failed(failure),
                State::Granted(_) => {}
            }
        }
    }
}

/// Returns the failure of a write that cannot wait for a lock, or not any longer.
pub(super) fn still_locked(kind: WriteKind) -> Failure {
    match kind {
        WriteKind::Prepare | WriteKind::Decide => Failure::locked(),
        _ => Failure::Busy { retry_after_ms: 50, text: "a transaction kept a key locked until the deadline".into() },
    }
}

fn too_many_requests() -> Failure {
    Failure::Busy { retry_after_ms: 50, text: "too many requests wait for locks in this shard".into() }
}
