//! Runs the attempts of the clients that block until an item arrives; [`crate::blocked`] selects them.
//!
//! A write queues attempts for the first waiters of its key before it releases that key, so they are served in order, and before commands
//! that the writer sends afterwards.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the start of an attempt")]

use super::Executor;
use super::client::Client;
use super::transaction::{Outcome, Request, Transaction, key_id};
use crate::blocked::{Attempt, Awaited, Blocked, Written};
use crate::commands::blocking;
use crate::resp::reply::{Reply, wrong_type};
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_client::change_stream::Span;
use shkv_net::access::AccessCheck;
use shkv_proto::access::Caller;
use shkv_proto::message::Failure;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// A blocked client.
#[derive(Debug)]
pub(crate) struct Waiter {
    /// One command, which is attempted until its reply is not null.
    pub(crate) transaction: Transaction,
    pub(crate) caller: Caller,
    pub(crate) client: Arc<dyn Client>,
    /// It gets a null reply instead of an attempt once the caller's access token has become invalid.
    pub(crate) token_check: Option<AccessCheck>,
    /// The keys whose writes may unblock it.
    pub(crate) keys: Vec<Bytes>,
    /// Notified if an attempt was not executed, and needs [`Executor::retry_waiter`].
    pub(crate) failed: Arc<Notify>,
    /// Receives the reply, which is null after [`Executor::expire_waiter`].
    pub(crate) reply_to: oneshot::Sender<Reply>,
}

/// The blocked clients of a balancer.
#[derive(Debug, Default)]
pub(crate) struct Waiters(Mutex<Blocked<Waiter>>);

impl Waiters {
    /// Returns the number of blocked clients.
    pub(crate) fn count(&self) -> usize {
        self.0.lock().count()
    }

    /// Returns the keys in a range for which clients block.
    pub(super) fn keys_in(&self, database: usize, span: &Span) -> BTreeSet<Bytes> {
        let blocked = self.0.lock();
        let waiters = blocked.iter().filter(|waiter| waiter.transaction.database == database);
        waiters.flat_map(|waiter| &waiter.keys).filter(|key| span.holds(key)).cloned().collect()
    }
}

impl Waiter {
    fn reply(self, reply: Reply) {
        let _ = self.reply_to.send(reply); // fails if the client has disconnected
    }
}

impl Executor {
    /// Adds a waiter and queues its first attempt. Returns its ticket, which must be passed to [`Executor::remove_waiter`] in the end.
    pub(crate) fn add_waiter(self: &Arc<Self>, waiter: Waiter, awaited: Awaited) -> u64 {
        let keys = waiter.keys.iter().map(|key| key_id(waiter.transaction.database, key)).collect();
        self.change_waiters(|blocked| blocked.add(waiter, keys, awaited))
    }

    /// Repeats the attempt of a waiter, if it has failed.
    pub(crate) fn retry_waiter(self: &Arc<Self>, ticket: u64) {
        self.change_waiters(|blocked| blocked.retry(ticket));
    }

    /// Looks for items in a range whose writes may have been missed.
    pub(crate) fn recheck_waiters(self: &Arc<Self>, database: usize, span: &Span) {
        let keys = self.waiters.keys_in(database, span);
        self.change_waiters(|blocked| keys.iter().for_each(|key| blocked.recheck(key_id(database, key))));
    }

    /// Makes a waiter reply with null, or with the result of the attempt that is in flight.
    pub(crate) fn expire_waiter(self: &Arc<Self>, ticket: u64) {
        if let Some(waiter) = self.change_waiters(|blocked| blocked.expire(ticket)) {
            waiter.reply(Reply::Null);
        }
    }

    /// Removes a waiter. If its attempt is in flight and takes an item, that item is lost, as with Redis.
    pub(crate) fn remove_waiter(self: &Arc<Self>, ticket: u64) {
        self.change_waiters(|blocked| blocked.remove(ticket));
    }

    /// Queues attempts for the waiters of written keys.
    pub(crate) fn wake(self: &Arc<Self>, written: impl Iterator<Item = (u64, Written)>) {
        self.change_waiters(|blocked| {
            if blocked.count() > 0 {
                written.for_each(|(key, written)| blocked.wake(key, written));
            }
        });
    }

    /// Changes the waiters, and queues the attempts that follow from it.
    fn change_waiters<T>(self: &Arc<Self>, change: impl FnOnce(&mut Blocked<Waiter>) -> T) -> T {
        let mut blocked = self.waiters.0.lock();
        let result = change(&mut blocked);
        let mut requests = Vec::new();
        while let Some((ticket, waiter)) = blocked.next_attempt() {
            if waiter.token_check.as_ref().is_some_and(|check| !check.is_valid()) {
                blocked.remove(ticket).into_iter().for_each(|waiter| waiter.reply(Reply::Null));
                continue;
            }
            let executor = self.clone();
            let on_done = move |outcome| executor.finish_attempt(ticket, outcome);
            let request = Request::new(waiter.transaction.clone(), waiter.caller.clone(), Instant::now(), on_done);
            requests.push(Request { is_attempt: true, client: Some(waiter.client.clone()), ..request });
        }
        if !requests.is_empty() {
            self.submit(requests);
        }
        result
    }

    fn finish_attempt(self: &Arc<Self>, ticket: u64, outcome: Outcome) {
        let finished = self.change_waiters(|blocked| {
            let waiter = blocked.get_mut(ticket)?;
            let command = &mut waiter.transaction.commands[0];
            let reply = match outcome.map(|committed| committed.and_then(|mut committed| committed.replies.pop())) {
                Ok(reply) => Some(reply.map_or(Reply::Null, |reply| blocking::resume(command, reply))),
                Err(Failure::Busy { .. } | Failure::NotLeader { .. }) => None,
                Err(failure) => Some(Reply::from_failure(&failure)),
            };
            let attempt = match &reply {
                None => Attempt::Failed,
                Some(Reply::Null) => Attempt::Empty,
                Some(reply) if *reply == wrong_type() => Attempt::WrongType,
                Some(Reply::Error(_)) => Attempt::Refused,
                Some(_) => Attempt::Served,
            };
            if attempt == Attempt::Failed {
                waiter.failed.notify_one();
            }
            let (waiter, attempt) = blocked.finish(ticket, attempt)?;
            Some((waiter, reply.filter(|_| attempt != Attempt::WrongType)))
        });
        if let Some((waiter, reply)) = finished {
            waiter.reply(reply.unwrap_or(Reply::Null));
        }
    }
}
