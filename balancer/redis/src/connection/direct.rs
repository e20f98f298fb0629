//! Sends the writes that bypass the executor, and answers their commands.

use super::Connection;
use super::segment::Entry;
use super::submit::Slot;
use crate::COMMAND_TIMEOUT;
use crate::commands::change::{self, Changes};
use crate::commands::command::{Command, Set};
use crate::executor::{Hold, key_id};
use crate::resp::reply::Reply;
use bytes::Bytes;
use futures_util::future::join_all;
use shkv_client::connection::{Op, RequestOptions};
use shkv_net::local::{LocalRequest, OnResponse};
use shkv_net::task::boxed;
use shkv_net::write_ids::WriteTicket;
use shkv_proto::access::Caller;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::message::{Change, ChangeDone, Condition, Failure, Write};
use shkv_proto::{Epoch, Frame, Header, KeyspaceId, Kind};
use std::sync::Arc;
use tokio::time::Instant;

/// The database, caller and start of commands that bypass the executor.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) database: usize,
    pub(super) keyspace: KeyspaceId,
    /// Epoch of the map in which the keyspace was looked up.
    pub(super) resolved_at: Epoch,
    pub(super) caller: Caller,
    pub(super) started: Instant,
}

impl Target {
    pub(super) fn options(&self) -> RequestOptions {
        RequestOptions { caller: self.caller.clone(), ..RequestOptions::until(self.started + COMMAND_TIMEOUT.get()) }
    }

    /// Returns a request whose rights have been checked. The metrics count it as `counted_as`.
    pub(super) fn request(&self, connection: &Connection, frame: Frame, counted_as: (Kind, u64)) -> LocalRequest {
        LocalRequest {
            frame,
            received: self.started,
            deadline: self.started + COMMAND_TIMEOUT.get(),
            link_index: connection.id as usize,
            counted_as,
            resolved_at: Some(self.resolved_at),
            is_tentative: false,
            yields_to_locks: false,
        }
    }
}

/// The form in which shards apply commands.
pub(super) enum DirectWrite {
    /// They are plain `SET`s of one key, of which only the last one is sent.
    Put,
    /// They are [blind `SET`s](crate::executor::blind_puts), with a batch for each shard.
    Puts(Vec<Vec<Op>>),
    /// It is a single command, such as `INCR`.
    Change(Changes),
}

/// Started commands, and the keys that they hold.
pub(super) struct Writing {
    pub(super) connection: Arc<Connection>,
    pub(super) target: Target,
    /// Sequence number of the first entry.
    pub(super) first: u64,
    pub(super) entries: Vec<Entry>,
    pub(super) hold: Hold,
}

/// Returns the reply to a command from the result of its request; `None` if the shard has not applied it.
type ToReply = fn(&Writing, Result<Frame, Failure>) -> Option<Reply>;

impl Writing {
    pub(super) fn send(self, write: DirectWrite) {
        let store = &self.connection.server.store;
        let keyspace = self.target.keyspace;
        let frame = |kind, head, tail: Bytes| Frame::new(Header::new(kind), head, tail);
        match write {
            DirectWrite::Put => {
                let Set { key, value, .. } = self.entries.last().and_then(Entry::plain_set).expect("all are SETs");
                let ticket = store.ticket();
                let head = Write { keyspace, key, condition: Condition::Always, id: Some(ticket.id(None).into()) };
                let frame = codec::encode(&head).map(|head| frame(Kind::Put, head, value.clone()));
                self.send_frame(frame, ticket, |_, result| match result {
                    Ok(_) => Some(Reply::OK),
                    Err(Failure::Aborted { .. }) => None, // the database was swapped or dropped
                    Err(failure) => Some(Reply::from_failure(&failure)),
                });
            }
            DirectWrite::Change(Changes { ops, values, condition }) => {
                let key = self.entries[0].commands()[0].key().expect("it changes one row");
                let ticket = store.ticket();
                let head = Change { keyspace, key, condition, id: Some(ticket.id(None).into()), ops };
                let frame = codec::encode(&head).map(|head| frame(Kind::Change, head, values));
                self.send_frame(frame, ticket, Self::reply_to_change);
            }
            DirectWrite::Puts(batches) => drop(store.process().tasks.clone().spawn(boxed(self.send_puts(batches)))),
        }
    }

    fn send_frame(self, frame: Result<Frame, CodecError>, ticket: WriteTicket, to_reply: ToReply) {
        let frame = match frame {
            Ok(frame) => frame,
            Err(error) => return self.finish(|_| Some(Reply::from_failure(&Failure::malformed(&error)))),
        };
        let connection = self.connection.clone();
        let counted_as = (frame.header.kind, 1);
        let request = self.target.request(&connection, frame, counted_as);
        let on_response: OnResponse = Box::new(move |result| {
            drop(ticket);
            let reply = to_reply(&self, result);
            self.finish(|_| reply.clone());
        });
        connection.server.store.balancer().send(request, on_response);
    }

    fn reply_to_change(&self, result: Result<Frame, Failure>) -> Option<Reply> {
        let commands = self.entries[0].commands();
        let replies = result.map(|answer| {
            let done: ChangeDone = codec::decode(&answer.head).ok()?;
            change::replies(commands, &done.results, answer.tail)
        });
        let reply = match replies {
            Ok(Some(mut replies)) => replies.pop()?,
            Ok(None) => Reply::from_failure(&Failure::unknown("the node's response cannot be decoded")),
            Err(Failure::Condition { .. }) => change::condition_failed(commands)?,
            Err(Failure::Aborted { .. }) => return None, // the database was swapped or dropped
            Err(failure) if change::is_refused_by_value(&failure) => return None,
            Err(failure) => Reply::from_failure(&failure),
        };
        let server = &self.connection.server;
        if matches!(commands[0], Command::Get { .. }) {
            server.stats.count_lookups(&reply, 1);
        }
        // A client that waits for a stream gets an error if that was deleted.
        server.executor.wake(commands[0].key().into_iter().map(|key| (key_id(self.target.database, key), None)));
        Some(reply)
    }

    async fn send_puts(self, batches: Vec<Vec<Op>>) {
        let options = RequestOptions { resolved_at: Some(self.target.resolved_at), ..self.target.options() };
        let store = &self.connection.server.store;
        let results = join_all(batches.iter().map(|puts| store.batch(self.target.keyspace, puts, &options))).await;
        self.finish(|command| {
            let key = command.key().expect("it is a SET");
            let has_key = |puts: &Vec<Op>| puts.binary_search_by(|put| put.key()[..].cmp(&key[..])).is_ok();
            match &results[batches[1..].iter().position(has_key).map_or(0, |at| at + 1)] {
                Ok(_) => Some(Reply::OK),
                Err(Failure::Refusal { .. } | Failure::Aborted { .. }) => None, // the executor finds the refused ones
                Err(failure) => Some(Reply::from_failure(failure)),
            }
        });
    }

    /// Answers the commands that have a reply. The others have had no effect, and continue in the executor, before the
    /// commands that have arrived since.
    fn finish(self, reply_to: impl Fn(&Command) -> Option<Reply>) {
        let Self { connection, target, first, entries, hold } = self;
        let mut replies = Vec::with_capacity(entries.len());
        let mut unfinished = Vec::new();
        for (number, entry) in (first..).zip(entries) {
            match entry {
                Entry::Reply(reply) => replies.push((number, reply)),
                Entry::Command(command) if let Some(reply) = reply_to(&command) => replies.push((number, reply)),
                Entry::Command(_) | Entry::Exec(_) => {
                    let request = Slot::request(&connection, number, target.database, entry, &target.options(), None);
                    unfinished.extend(request.map(|request| request.in_order_of(connection.id)));
                }
            }
        }
        let has_advanced = replies.iter().all(|(_, reply)| !reply.is_unavailable()) && unfinished.is_empty();
        connection.server.executor.release_hold(hold, unfinished, has_advanced);
        connection.complete_all(replies);
    }
}
