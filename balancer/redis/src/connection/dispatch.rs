//! Starts adjacent commands of a pipeline together, so that they take effect in order and still share their requests.
//!
//! Commands that only read run concurrently with each other, like the reads of one MGET. All others wait in the executor for the earlier
//! commands of their connection, and are usually committed together with them. Three cases bypass the executor: GETs,
//! plain SETs of one shard, and a single command that its shard can apply, such as INCR.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use super::pending::Path;
use super::pipeline::{Pipeline, RowRequest};
use super::server::Server;
use super::{Connection, RequestKind, Target};
use crate::COMMAND_TIMEOUT;
use crate::commands::change::Changes;
use crate::commands::command::{AfterGet, Command, Set};
use crate::commands::evaluate::{as_timed_put, needs_row};
use crate::executor::{Committed, Outcome, Request, Transaction, blind_puts, key_id};
use crate::monitoring::Call;
use crate::resp::reply::{Protocol, Reply};
use crate::storage::names::Resolved;
use crate::tracking::{Observation, Tracker};
use bytes::Bytes;
use futures_util::future::join_all;
use shkv_client::connection::{Op, RequestOptions};
use shkv_net::task::boxed;
use shkv_proto::Feature;
use shkv_proto::access::Caller;
use shkv_proto::limits::CREDIT_REQUESTS;
use shkv_proto::message::{Change, Condition, Failure, Write};
use shkv_proto::route::Routes;
use shkv_proto::slots::HashFunction;
use shkv_proto::{Epoch, Frame, Header, Kind, codec};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum number of commands that are started together.
const SEGMENT_COMMANDS_MAX: usize = 256;
/// Maximum number of pending commands behind which small `SET`s are started. A connection commits one batch in a round
/// trip. Other commands have a lower limit, because their time and their replies are not known beforehand.
const PENDING_SETS_MAX: usize = 5_120;
/// Maximum bytes of the key and the value of such a `SET`.
const SMALL_SET_BYTES_MAX: usize = 1 << 10;

/// A command that was read.
#[derive(Debug)]
pub(crate) enum Entry {
    /// A command whose reply is known.
    Reply(Reply),
    /// A command on rows.
    Command(Command),
    /// EXEC.
    Exec(Transaction),
}

impl Entry {
    fn writes(&self) -> bool {
        match self {
            Self::Reply(_) => false,
            Self::Command(command) => command.writes(),
            Self::Exec(transaction) => transaction.writes(),
        }
    }

    fn command(&self) -> Option<&Command> {
        if let Self::Command(command) = self { Some(command) } else { None }
    }

    fn key_of_get(&self) -> Option<&Bytes> {
        if let Self::Command(Command::Get { key, then: AfterGet::Keep }) = self { Some(key) } else { None }
    }

    fn is_small_set(&self) -> bool {
        let set = self.plain_set().or_else(|| Some(as_timed_put(self.command()?)?.0));
        set.is_some_and(|set| set.key.len() + set.value.len() <= SMALL_SET_BYTES_MAX)
    }

    fn plain_set(&self) -> Option<&Set> {
        if let Self::Command(command @ Command::Set(set)) = self { (!needs_row(command)).then_some(set) } else { None }
    }
}

/// Adjacent commands that were read but not started. They have the same caller, database, protocol version and tracking.
#[derive(Debug, Default)]
pub(crate) struct Segment {
    pub(crate) caller: Caller,
    pub(crate) database: usize,
    /// `None` if the replies are not sent.
    pub(crate) protocol: Option<Protocol>,
    /// `None` while tracking is off. Otherwise no command bypasses the executor.
    pub(crate) tracker: Option<Arc<Tracker>>,
    /// Whether the client may cache what the commands read.
    pub(crate) is_caching: bool,
    pub(crate) entries: Vec<Entry>,
    /// The record of each entry, until the entries are started.
    pub(crate) calls: Vec<Call>,
}

impl Segment {
    /// Returns whether the commands should be started before another one is added.
    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= SEGMENT_COMMANDS_MAX
    }

    /// Starts the commands, after waiting for pending commands that they could overtake.
    pub(crate) async fn start(&mut self, connection: &Arc<Connection>) {
        let Some(last) = self.entries.last() else { return };
        debug_assert_eq!(self.calls.len(), self.entries.len());
        let (count, server) = (self.entries.len(), &connection.server);
        if self.has_only_replies() {
            let first = connection.begin(self.calls.drain(..), None, self.protocol).await;
            return self.complete(connection, first);
        }
        if let Some(tracker) = self.tracker.as_ref().filter(|_| self.is_caching) {
            Box::pin(tracker.prepare(self.database)).await;
        }
        let may_bypass = self.tracker.is_none();
        // Behind queued commands it is faster to join the queue than to wait for them.
        let is_behind_queued = !connection.allows(Path::Read) && connection.allows(Path::Queued);
        let only_reads = !self.entries.iter().any(Entry::writes);
        let is_put = last.plain_set().filter(|_| may_bypass).is_some_and(|last| {
            self.entries.iter().all(|entry| entry.plain_set().is_some_and(|set| set.key == last.key))
                && server.executor.allows_direct_write(key_id(self.database, &last.key))
        });
        let is_other_write = may_bypass && !only_reads && !is_put;
        let puts = if is_other_write { self.direct_puts(connection) } else { None };
        let changes = if is_other_write && puts.is_none() { self.direct_changes(server) } else { None };
        let path = match (only_reads, is_put || changes.is_some() || puts.is_some()) {
            _ if is_behind_queued => Path::Queued,
            (true, _) => Path::Read,
            (false, true) => Path::Alone,
            (false, false) => Path::Queued,
        };
        let is_light = path == Path::Queued && self.entries.iter().all(Entry::is_small_set);
        let pending_max = if is_light { PENDING_SETS_MAX } else { CREDIT_REQUESTS as usize };
        let first = connection.begin_within(pending_max, self.calls.drain(..), Some(path), self.protocol).await;
        let resolved = Resolved::cached(&server.store, self.database);
        if resolved.as_ref().is_some_and(|resolved| resolved.epoch() == Epoch::NONE) {
            let loading = Reply::Error("LOADING the balancer does not know the cluster's shards yet".into());
            let replies = self
                .entries
                .drain(..)
                .map(|entry| if let Entry::Reply(reply) = entry { reply } else { loading.clone() });
            return connection.complete(first, replies);
        }
        match resolved.filter(|_| may_bypass).and_then(|resolved| Some((self.target(&resolved)?, resolved.routes))) {
            Some((target, _)) if let Some(puts) = puts => self.send_puts(connection, &target, first, puts),
            Some((target, routes)) if path == Path::Alone => {
                let sent = match changes {
                    Some(changes) => self.send_change(connection, &routes, target, first, changes),
                    None => self.send_put(connection, &routes, target, first),
                };
                if let Err(failure) = sent {
                    connection.complete(first, std::iter::repeat_n(Reply::from_failure(&failure), count));
                }
            }
            Some((target, routes))
                if path == Path::Read && self.entries.iter().all(|entry| entry.key_of_get().is_some()) =>
            {
                self.send_gets(connection, &routes, &target, first);
            }
            _ => self.submit(connection, path, first, &connection.request_options(&self.caller, COMMAND_TIMEOUT.get())),
        }
        self.entries.clear();
    }

    fn has_only_replies(&self) -> bool {
        self.entries.iter().all(|entry| matches!(entry, Entry::Reply(_)))
    }

    /// Completes commands whose replies are all known.
    fn complete(&mut self, connection: &Arc<Connection>, first: u64) {
        let reply_of = |entry| if let Entry::Reply(reply) = entry { Some(reply) } else { None };
        connection.complete(first, self.entries.drain(..).filter_map(reply_of));
    }

    /// Returns the target of commands that bypass the executor; `None` if the database has no keyspace yet.
    fn target(&self, resolved: &Resolved) -> Option<Target> {
        let (database, keyspace, caller) = (self.database, resolved.keyspace?, self.caller.clone());
        Some(Target { database, keyspace, resolved_at: resolved.epoch(), caller, received: Instant::now() })
    }

    fn send_put(
        &self,
        connection: &Arc<Connection>,
        routes: &Routes,
        target: Target,
        first: u64,
    ) -> Result<(), Failure> {
        let set = self.entries.last().and_then(Entry::plain_set).expect("all entries are SETs");
        let (Set { key, value, .. }, keyspace) = (set, target.keyspace);
        self.caller.check_key(routes.map(), keyspace, key, true)?;
        let ticket = connection.server.store.ticket();
        let head =
            codec::encode(&Write { keyspace, key, condition: Condition::Always, id: Some(ticket.id(None).into()) });
        let frame =
            Frame::new(Header::new(Kind::Put), head.map_err(|error| Failure::malformed(&error))?, value.clone());
        connection.send(frame, target, first, RequestKind::Put(self.entries.len(), set.clone(), ticket));
        Ok(())
    }

    /// Returns the rows of [blind SETs](blind_puts) by shard, if no other command uses their keys or the connection.
    /// Without the queues, pipelines of 16 are faster by three tenths. Behind other commands they share a commit there.
    fn direct_puts(&self, connection: &Connection) -> Option<Vec<Vec<Op>>> {
        let is_set = |entry: &Entry| matches!(entry, Entry::Reply(_) | Entry::Command(Command::Set(_)));
        if !self.entries.iter().all(is_set) || !connection.allows(Path::Alone) {
            return None;
        }
        let Server { store, executor, .. } = &*connection.server;
        let puts = blind_puts(self.entries.iter().filter_map(Entry::command), store.has(Feature::Changes))?;
        let Resolved { keyspace, routes } = Resolved::cached(store, self.database)?;
        let shard_of = |put: &Op| routes.shard_of(keyspace?, put.key()).map(|shard| shard.id);
        let shard = shard_of(&puts[0])?;
        let is_free = |put: &Op| executor.allows_direct_write(key_id(self.database, put.key()));
        if !puts.iter().all(is_free) {
            return None;
        }
        if puts.iter().all(|put| shard_of(put) == Some(shard)) {
            return Some(vec![puts]);
        }
        // Only clients of Redis Cluster do not rely on the order of different slots.
        connection.slots.as_ref().filter(|_| keyspace.map(HashFunction::of) == Some(HashFunction::Slots))?;
        let mut by_shard = BTreeMap::<_, Vec<Op>>::new();
        puts.into_iter().for_each(|put| by_shard.entry(shard_of(&put)).or_default().push(put));
        Some(by_shard.into_values().collect())
    }

    /// Writes the rows of all commands. If a batch fails without any effect, the executor finds out which
    /// commands are refused.
    fn send_puts(&mut self, connection: &Arc<Connection>, target: &Target, first: u64, batches: Vec<Vec<Op>>) {
        let entries = Vec::from_iter(self.entries.drain(..));
        let mut segment = Self { caller: self.caller.clone(), tracker: None, entries, calls: Vec::new(), ..*self };
        let options = connection.request_options(&self.caller, COMMAND_TIMEOUT.get());
        let guarded = RequestOptions { resolved_at: Some(target.resolved_at), ..options.clone() };
        let (keyspace, tasks, connection) = (target.keyspace, &connection.process().tasks, connection.clone());
        tasks.spawn(boxed(async move {
            let results =
                join_all(batches.iter().map(|puts| connection.server.store.batch(keyspace, puts, &guarded))).await;
            for entry in &mut segment.entries {
                let Entry::Command(Command::Set(set)) = entry else { continue };
                let has_key = |puts: &Vec<Op>| puts.binary_search_by(|put| put.key()[..].cmp(&set.key[..])).is_ok();
                match &results[batches[1..].iter().position(has_key).map_or(0, |at| at + 1)] {
                    Ok(_) => *entry = Entry::Reply(Reply::OK),
                    Err(Failure::Refusal { .. } | Failure::Aborted { .. }) => {}
                    Err(failure) => *entry = Entry::Reply(Reply::from_failure(failure)),
                }
            }
            if segment.has_only_replies() {
                segment.complete(&connection, first);
            } else {
                segment.submit(&connection, Path::Queued, first, &options);
            }
        }));
    }

    /// Returns the operations of the only command, if its shard can apply them and no other command uses its key.
    fn direct_changes(&self, server: &Server) -> Option<Changes> {
        let [Entry::Command(command)] = &self.entries[..] else { return None };
        let changes = Changes::from_commands(std::slice::from_ref(command))?;
        let key = key_id(self.database, command.key()?);
        let is_free = server.executor.allows_direct_write(key) && !server.executor.direct_changes.has(key);
        (is_free && server.store.has(Feature::Changes)).then_some(changes)
    }

    fn send_change(
        &mut self,
        connection: &Arc<Connection>,
        routes: &Routes,
        target: Target,
        first: u64,
        Changes { ops, values, condition }: Changes,
    ) -> Result<(), Failure> {
        let Some(Entry::Command(command)) = self.entries.pop() else { unreachable!("the only entry is a command") };
        let key = command.key().expect("it changes one row");
        self.caller.check_key(routes.map(), target.keyspace, key, true)?;
        let ticket = connection.server.store.ticket();
        let head =
            codec::encode(&Change { keyspace: target.keyspace, key, condition, id: Some(ticket.id(None).into()), ops });
        let frame = Frame::new(Header::new(Kind::Change), head.map_err(|error| Failure::malformed(&error))?, values);
        connection.server.executor.direct_changes.begin(key_id(self.database, key));
        connection.send(frame, target, first, RequestKind::Change(command, ticket));
        Ok(())
    }

    fn send_gets(&self, connection: &Arc<Connection>, routes: &Routes, target: &Target, mut first: u64) {
        let mut pipeline = Pipeline::default();
        for equal in self.entries.chunk_by(|a, b| a.key_of_get() == b.key_of_get()) {
            let (key, count) = (equal[0].key_of_get().expect("all entries are GETs").clone(), equal.len());
            match self.caller.check_key(routes.map(), target.keyspace, &key, false) {
                Ok(()) => {
                    let full = pipeline.add(routes, target, RowRequest { first, count, key });
                    full.into_iter().for_each(|batch| batch.send(connection, routes));
                }
                Err(failure) => connection.complete(first, std::iter::repeat_n(Reply::from_failure(&failure), count)),
            }
            first += count as u64;
        }
        pipeline.take().for_each(|batch| batch.send(connection, routes));
    }

    fn submit(&mut self, connection: &Arc<Connection>, path: Path, first: u64, options: &RequestOptions) {
        let executor = &connection.server.executor;
        let mut requests = Vec::with_capacity(self.entries.len());
        for (number, entry) in (first..).zip(self.entries.drain(..)) {
            let writes = entry.writes();
            let is_lookup = matches!(entry, Entry::Command(Command::Get { .. } | Command::GetMany { .. }));
            let (transaction, is_exec) = match entry {
                Entry::Reply(reply) => {
                    connection.complete(number, [reply]);
                    continue;
                }
                Entry::Command(command) => (Transaction::of(self.database, command), false),
                Entry::Exec(transaction) => (transaction, true),
            };
            let observation = self.tracker.as_ref().map(|tracker| tracker.observe(&transaction, self.is_caching));
            let instrument = observation.as_ref().map(|observation| observation.instrument());
            let connection = connection.clone();
            let slot = Slot { connection, number, is_exec, is_lookup, writes, options: options.clone(), observation };
            let mut request = Request::new(transaction, options.clone(), move |outcome| slot.complete(outcome));
            if let Some(instrument) = instrument {
                request = instrument(request);
            }
            requests.push(request.allowing_parts(!is_exec));
        }
        // A read of a contended key waits for its turn, so that it sees what blocked clients have taken from an earlier push.
        if path == Path::Read && !requests.iter().any(|request| request.has_key(|key| executor.is_contended(key))) {
            executor.submit_reads(requests);
        } else {
            executor.submit(requests.into_iter().map(|request| request.in_order_of(connection.id)).collect());
        }
    }
}

/// The place of a transaction's reply.
struct Slot {
    connection: Arc<Connection>,
    number: u64,
    is_exec: bool,
    /// Whether the reply counts as hits and misses in INFO.
    is_lookup: bool,
    writes: bool,
    options: RequestOptions,
    observation: Option<Box<Observation>>,
}

impl Slot {
    fn complete(self, outcome: Outcome) {
        if let (Some(observation), Ok(Some(committed))) = (&self.observation, &outcome) {
            self.connection.set_keys(self.number, observation.finish(committed));
        }
        let Committed { mut replies, messages, .. } = match outcome {
            Ok(Some(committed)) => committed,
            Ok(None) => return self.connection.complete(self.number, [Reply::NullArray]),
            Err(failure) => return self.connection.complete(self.number, [Reply::from_failure(&failure)]),
        };
        if messages.is_empty() {
            return self.reply(replies);
        }
        let (messages, indexes): (Vec<_>, Vec<Option<usize>>) = messages.into_iter().unzip();
        let published = self.connection.server.channels.publish(messages, &self.options);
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
            self.reply(replies);
        }));
    }

    fn reply(&self, mut replies: Vec<Reply>) {
        let reply = if self.is_exec { Reply::Array(replies) } else { replies.pop().unwrap_or(Reply::Null) };
        if self.is_lookup {
            self.connection.server.stats.count_lookups(&reply, 1);
        }
        // The reply to a write cannot be replaced by an error, because the client would retry it.
        self.connection
            .complete(self.number, [if self.writes { reply } else { self.connection.within_budget(reply, 1) }]);
    }
}
