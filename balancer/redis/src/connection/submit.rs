//! Turns commands into requests of the executor, and their outcomes into replies.

use super::segment::Entry;
use super::{Completion, Connection};
use crate::COMMAND_TIMEOUT;
use crate::commands::command::Command;
use crate::executor::{Committed, Outcome, Request, Transaction};
use crate::resp::reply::Reply;
use crate::tracking::{Observation, Tracker};
use shkv_net::task::boxed;
use shkv_proto::access::Caller;
use shkv_proto::message::{Failure, RefusalCode};
use std::sync::Arc;
use tokio::time::Instant;

/// The place of a transaction's reply.
pub(super) struct Slot {
    connection: Arc<Connection>,
    number: u64,
    is_exec: bool,
    /// Whether the reply counts as hits and misses in INFO.
    is_lookup: bool,
    writes: bool,
    caller: Caller,
    observation: Option<Box<Observation>>,
}

/// What the commands that start together have in common.
pub(super) struct Sender<'a> {
    pub(super) database: usize,
    pub(super) caller: &'a Caller,
    pub(super) started: Instant,
    /// With it comes whether the client may cache what the commands read.
    pub(super) tracking: Option<(&'a Arc<Tracker>, bool)>,
}

impl Slot {
    /// Returns the request of a started command, or answers it if its reply is known. That reply is flushed with the
    /// next one.
    pub(super) fn request(
        connection: &Arc<Connection>,
        number: u64,
        entry: Entry,
        sender: &Sender<'_>,
    ) -> Option<Request> {
        let Sender { database, caller, started, tracking } = *sender;
        let writes = entry.writes();
        let is_lookup = matches!(entry, Entry::Command(Command::Get { .. } | Command::GetMany { .. }));
        let (transaction, is_exec) = match entry {
            Entry::Reply(reply) => {
                // A client cannot use `QUEUED` before the reply of `EXEC`, and each write wakes it.
                connection.settle([(number, reply)], Completion::Final, true);
                return None;
            }
            Entry::Command(command) => (Transaction::of(database, command), false),
            Entry::Exec(transaction) => (transaction, true),
        };
        let observation = tracking.map(|(tracker, is_caching)| tracker.observe(&transaction, is_caching));
        let instrument = observation.as_ref().map(|observation| observation.instrument());
        let slot = Self {
            connection: connection.clone(),
            number,
            is_exec,
            is_lookup,
            writes,
            caller: caller.clone(),
            observation,
        };
        let mut request = Request::new(transaction, caller.clone(), started, move |outcome| slot.complete(outcome));
        if let Some(instrument) = instrument {
            request = instrument(request);
        }
        Some(request.of_block(is_exec))
    }

    fn complete(self, outcome: Outcome) {
        match &outcome {
            Ok(Some(Committed { work, .. })) if self.connection.server.slow_log.is_slow(work.as_micros() as u64) => {
                self.connection.pending.lock().set_work(self.number, Some(*work));
            }
            // It has worked until it reached a limit.
            Err(Failure::Refusal { code: RefusalCode::BatchLimits, .. }) => {
                self.connection.pending.lock().set_work(self.number, None);
            }
            Ok(_) | Err(_) => {}
        }
        if let (Some(observation), Ok(Some(committed))) = (&self.observation, &outcome) {
            self.connection.set_keys(self.number, observation.finish(committed));
        }
        let Committed { mut replies, messages, is_followed, .. } = match outcome {
            Ok(Some(committed)) => committed,
            Ok(None) => return self.connection.complete(self.number, [Reply::NullArray]),
            Err(failure) => return self.send(Reply::from_failure(&failure), false),
        };
        if messages.is_empty() {
            return self.reply(replies, is_followed);
        }
        let (messages, indexes): (Vec<_>, Vec<Option<usize>>) = messages.into_iter().unzip();
        let options = self.connection.request_options(&self.caller, COMMAND_TIMEOUT.get());
        let published = self.connection.server.channels.publish(messages, &options);
        self.connection.process().tasks.clone().spawn(boxed(async move {
            let receivers = published.await;
            if let Err(failure) = &receivers
                && indexes.contains(&None)
            {
                tracing::warn!(%failure, "a script's message may not have been published");
            }
            for (at, index) in indexes.into_iter().enumerate() {
                let Some(index) = index else { continue };
                replies[index] =
                    receivers.as_ref().map_or_else(Reply::from_failure, |receivers| Reply::Int(receivers[at]));
            }
            self.reply(replies, false);
        }));
    }

    fn reply(&self, mut replies: Vec<Reply>, is_followed: bool) {
        let reply = if self.is_exec { Reply::Array(replies) } else { replies.pop().unwrap_or(Reply::Null) };
        if self.is_lookup {
            self.connection.server.stats.count_lookups(&reply, 1);
        }
        self.send(reply, is_followed);
    }

    fn send(&self, reply: Reply, is_followed: bool) {
        let completion = if self.writes { Completion::Final } else { Completion::Read };
        self.connection.settle([(self.number, reply)], completion, is_followed);
    }
}
