//! Clients that block until an item arrives, by key and in the order of their arrival.
//!
//! A write queues attempts for the first waiters of its key before it releases that key, so they are served in order, and before commands
//! that the writer sends afterwards.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the start of an attempt")]

use super::Executor;
use super::client::Client;
use super::transaction::{Outcome, Request, Transaction, key_id};
use crate::commands::blocking;
use crate::resp::reply::{Reply, wrong_type};
use crate::storage::encoding::CollectionType;
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_net::access::AccessCheck;
use shkv_proto::access::Caller;
use shkv_proto::message::Failure;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A blocked client.
#[derive(Debug)]
pub(crate) struct Waiter {
    /// One command, which is attempted until its reply is not null.
    pub(crate) transaction: Transaction,
    pub(crate) caller: Caller,
    pub(crate) client: Arc<dyn Client>,
    /// No attempt is made after the caller's access token has become invalid.
    pub(crate) token_check: Option<AccessCheck>,
    /// The keys whose writes may unblock it.
    pub(crate) keys: Vec<Bytes>,
    /// The type that it waits for.
    pub(crate) kind: CollectionType,
    /// Receives the reply, which is null only after [`Executor::expire_waiter`].
    pub(crate) reply_to: oneshot::Sender<Reply>,
}

#[derive(Debug)]
struct WaiterState {
    waiter: Waiter,
    attempt: Attempt,
    is_first_attempt: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Attempt {
    /// None is in flight.
    Idle,
    /// One is in flight. `is_woken` is set if a write has caused it, and not a poll.
    Running { is_woken: bool },
    /// One is in flight, and may have missed a write.
    Outdated,
    /// One is in flight, and the client's timeout has passed.
    Last,
}

/// The blocked clients of a balancer.
#[derive(Debug, Default)]
pub(crate) struct Waiters(Mutex<WaiterTable>);

#[derive(Debug, Default)]
struct WaiterTable {
    next_ticket: u64,
    by_ticket: BTreeMap<u64, WaiterState>,
    /// The id of each key, with the tickets of its waiters.
    by_key: BTreeSet<(u64, u64)>,
}

impl Waiters {
    /// Returns the number of blocked clients.
    pub(crate) fn count(&self) -> usize {
        self.0.lock().by_ticket.len()
    }

    /// Returns whether a client blocks for a key.
    pub(super) fn has(&self, key: u64) -> bool {
        self.0.lock().waiting_for(key).next().is_some()
    }
}

impl Waiter {
    fn key_ids(&self) -> impl Iterator<Item = u64> {
        self.keys.iter().map(|key| key_id(self.transaction.database, key))
    }
}

impl WaiterTable {
    /// Returns the tickets of the waiters of a key, the oldest first.
    fn waiting_for(&self, key: u64) -> impl Iterator<Item = (u64, &WaiterState)> {
        self.by_key.range((key, 0)..=(key, u64::MAX)).map(|(_, ticket)| (*ticket, &self.by_ticket[ticket]))
    }

    fn remove(&mut self, ticket: u64) -> Option<Waiter> {
        let waiter = self.by_ticket.remove(&ticket)?.waiter;
        for key in waiter.key_ids() {
            self.by_key.remove(&(key, ticket));
        }
        Some(waiter)
    }

    /// Returns the request of a waiter's next attempt, unless one is in flight.
    fn attempt(&mut self, executor: &Arc<Executor>, ticket: u64, is_woken: bool) -> Option<Request> {
        let WaiterState { waiter, attempt, .. } = self.by_ticket.get_mut(&ticket)?;
        match attempt {
            Attempt::Idle if waiter.token_check.as_ref().is_some_and(|check| !check.is_valid()) => return None,
            Attempt::Idle => *attempt = Attempt::Running { is_woken },
            Attempt::Running { .. } if is_woken => {
                *attempt = Attempt::Outdated;
                return None;
            }
            Attempt::Running { .. } | Attempt::Outdated | Attempt::Last => return None,
        }
        let executor = executor.clone();
        let on_done = move |outcome| executor.finish_attempt(ticket, outcome);
        let request = Request::new(waiter.transaction.clone(), waiter.caller.clone(), Instant::now(), on_done);
        Some(Request { is_attempt: true, client: Some(waiter.client.clone()), ..request })
    }
}

impl Executor {
    /// Adds a waiter and queues its first attempt. Returns its ticket, which must be passed to [`Executor::remove_waiter`] in the end.
    pub(crate) fn add_waiter(self: &Arc<Self>, waiter: Waiter) -> u64 {
        let mut table = self.waiters.0.lock();
        let ticket = table.next_ticket;
        table.next_ticket += 1;
        table.by_key.extend(waiter.key_ids().map(|key| (key, ticket)));
        table.by_ticket.insert(ticket, WaiterState { waiter, attempt: Attempt::Idle, is_first_attempt: true });
        self.submit(table.attempt(self, ticket, false).into_iter().collect());
        ticket
    }

    /// Looks for items that no watch has reported. Of the clients that compete for the items of a key, only the first one
    /// does that.
    pub(crate) fn poll_waiter(self: &Arc<Self>, ticket: u64) {
        let mut table = self.waiters.0.lock();
        let Some(WaiterState { waiter, .. }) = table.by_ticket.get(&ticket) else { return };
        let is_first = |key| {
            table
                .waiting_for(key)
                .find(|(_, other)| other.waiter.kind == waiter.kind)
                .is_some_and(|(first, _)| first == ticket)
        };
        if waiter.kind == CollectionType::Stream || waiter.key_ids().any(is_first) {
            self.submit(table.attempt(self, ticket, false).into_iter().collect());
        }
    }

    /// Looks for items for all waiters of two databases, after these were swapped.
    pub(crate) fn poll_waiters_of(self: &Arc<Self>, databases: [usize; 2]) {
        let mut table = self.waiters.0.lock();
        let waiting = table.by_ticket.iter().filter(|(_, it)| databases.contains(&it.waiter.transaction.database));
        let tickets: Vec<u64> = waiting.map(|(ticket, _)| *ticket).collect();
        self.submit(tickets.into_iter().filter_map(|ticket| table.attempt(self, ticket, false)).collect());
    }

    /// Makes a waiter reply with null, or with the result of the attempt that is in flight.
    pub(crate) fn expire_waiter(&self, ticket: u64) {
        let mut table = self.waiters.0.lock();
        match table.by_ticket.get_mut(&ticket) {
            Some(WaiterState { attempt: Attempt::Idle, .. }) => {
                table.remove(ticket).into_iter().for_each(|waiter| drop(waiter.reply_to.send(Reply::Null)));
            }
            Some(WaiterState { attempt, .. }) => *attempt = Attempt::Last,
            None => {}
        }
    }

    /// Removes a waiter. If its attempt is in flight and takes an item, that item is lost, as with Redis.
    pub(crate) fn remove_waiter(&self, ticket: u64) {
        self.waiters.0.lock().remove(ticket);
    }

    /// Queues attempts for the waiters of written keys. Each key comes with its type and its number of items, unless it was removed or holds
    /// a string. Readers of a stream do not compete, and also have to notice its removal.
    pub(crate) fn wake(self: &Arc<Self>, written: impl Iterator<Item = (u64, Option<(CollectionType, usize)>)>) {
        let mut table = self.waiters.0.lock();
        if table.by_ticket.is_empty() {
            return;
        }
        let mut tickets = BTreeSet::new();
        for (key, collection) in written {
            let (kind, items) = collection
                .filter(|(kind, _)| *kind != CollectionType::Stream)
                .unwrap_or((CollectionType::Stream, usize::MAX));
            let waiting = table.waiting_for(key).filter(|(_, state)| state.waiter.kind == kind);
            tickets.extend(waiting.take(items).map(|(ticket, _)| ticket));
        }
        self.submit(tickets.into_iter().filter_map(|ticket| table.attempt(self, ticket, true)).collect());
    }

    fn finish_attempt(self: &Arc<Self>, ticket: u64, outcome: Outcome) {
        let mut table = self.waiters.0.lock();
        let Some(state) = table.by_ticket.get_mut(&ticket) else { return };
        let attempt = std::mem::replace(&mut state.attempt, Attempt::Idle);
        // A key that gets another type while the client waits may get the expected type later.
        let ignores_type = !std::mem::take(&mut state.is_first_attempt)
            && attempt == (Attempt::Running { is_woken: false })
            && state.waiter.kind != CollectionType::Stream;
        let reply = match outcome {
            Ok(committed) => match committed.and_then(|mut committed| committed.replies.pop()) {
                None => Reply::Null,
                Some(reply) if ignores_type && reply == wrong_type() => Reply::Null,
                Some(reply) => blocking::resume(&mut state.waiter.transaction.commands[0], reply),
            },
            Err(Failure::Busy { .. } | Failure::NotLeader { .. }) => Reply::Null, // not executed; the next poll repeats it
            Err(failure) => Reply::from_failure(&failure),
        };
        if reply == Reply::Null && attempt != Attempt::Last {
            if attempt == Attempt::Outdated {
                self.submit(table.attempt(self, ticket, true).into_iter().collect());
            }
            return;
        }
        let Some(waiter) = table.remove(ticket) else { return };
        // The waiter may have been woken for an item that it has not taken.
        if attempt != (Attempt::Running { is_woken: false })
            && (waiter.keys.len() > 1 || matches!(reply, Reply::Error(_) | Reply::Null))
        {
            let is_idle = |(_, state): &(u64, &WaiterState)| state.attempt == Attempt::Idle;
            let next: BTreeSet<u64> =
                waiter.key_ids().filter_map(|key| Some(table.waiting_for(key).find(is_idle)?.0)).collect();
            self.submit(next.into_iter().filter_map(|ticket| table.attempt(self, ticket, false)).collect());
        }
        let _ = waiter.reply_to.send(reply); // fails if the client has disconnected
    }
}
