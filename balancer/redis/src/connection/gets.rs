//! Batches the `GET`s of a pipeline: the rows of one shard are read by one request, of up to [`BATCH_ROWS_MAX`] rows.

use super::Connection;
use super::segment::Entry;
use super::submit::{Sender, Slot};
use crate::COMMAND_TIMEOUT;
use crate::commands::command::{AfterGet, Command};
use crate::resp::reply::{Reply, wrong_type};
use crate::storage::encoding::CollectionType;
use crate::storage::own_rows::OwnRows;
use bytes::Bytes;
use shkv_net::local::LocalRequest;
use shkv_proto::access::Caller;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::message::{Consistency, Failure, Get, GetDone, GetMany, GetManyDone, GetManyRow};
use shkv_proto::route::Routes;
use shkv_proto::{Epoch, Frame, Header, KeyspaceId, Kind, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum number of rows in a request. A batch of this size is sent at once, so that the node processes it while the balancer reads more
/// commands.
const BATCH_ROWS_MAX: usize = 64;

/// The database, caller and start of `GET`s.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) database: usize,
    pub(super) keyspace: KeyspaceId,
    /// Epoch of the map in which the keyspace was looked up.
    pub(super) resolved_at: Epoch,
    pub(super) caller: Caller,
    pub(super) started: Instant,
}

/// Sends the requests of started `GET`s. `first` is the sequence number of the first one.
pub(super) fn send(
    connection: &Arc<Connection>,
    routes: &Arc<Routes>,
    target: &Target,
    mut first: u64,
    gets: &[Entry],
) {
    if let [only] = gets
        && let Some(reply) = only.key_of_get().and_then(|key| read_at_hand(connection, routes, target, key))
    {
        connection.server.stats.count_lookups(&reply, 1);
        return connection.complete_reads([(first, reply)]);
    }
    let mut pipeline = Pipeline::default();
    for equal in gets.chunk_by(|a, b| a.key_of_get() == b.key_of_get()) {
        let (key, count) = (equal[0].key_of_get().expect("all entries are GETs").clone(), equal.len());
        match target.caller.check_key(routes.map(), target.keyspace, &key, false) {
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

/// Reads a row without a request. Several rows are read faster by one.
fn read_at_hand(connection: &Connection, routes: &Arc<Routes>, target: &Target, key: &[u8]) -> Option<Reply> {
    let store = &connection.server.store;
    let mut own_rows = OwnRows::new(routes.clone(), target.keyspace);
    own_rows.add_shard_of(key, store);
    let read = own_rows.get(key, &target.caller)?;
    store.balancer().count_gets(1);
    Some(read.row.map_or(Reply::Null, |row| string_reply(row.value)))
}

/// A read of one row, for one or more adjacent commands.
#[derive(Clone, Debug)]
struct RowRequest {
    /// Sequence number of the first command.
    first: u64,
    /// Number of commands.
    count: usize,
    /// The key.
    key: Bytes,
}

impl RowRequest {
    /// Returns the same reply for each of the commands.
    fn replies(&self, reply: Reply) -> impl Iterator<Item = (u64, Reply)> + use<> {
        (self.first..).zip(std::iter::repeat_n(reply, self.count))
    }
}

/// Rows of one shard that are read by one request.
#[derive(Debug)]
struct ShardBatch {
    target: Target,
    rows: Vec<RowRequest>,
}

/// Requests of a pipeline that are not sent yet, by shard.
#[derive(Debug, Default)]
struct Pipeline(BTreeMap<ShardId, ShardBatch>);

impl Pipeline {
    /// Adds a row to the batch of its shard. Returns a batch that must be sent now, if any: the shard's batch if it is full, or a batch
    /// with only this row if the map has no shard for it.
    fn add(&mut self, routes: &Routes, target: &Target, row: RowRequest) -> Option<ShardBatch> {
        let Some(shard) = routes.shard_of(target.keyspace, &row.key).map(|shard| shard.id) else {
            return Some(ShardBatch { target: target.clone(), rows: vec![row] });
        };
        let rows = self.0.entry(shard).or_insert_with(|| ShardBatch { target: target.clone(), rows: Vec::new() });
        rows.rows.push(row);
        if rows.rows.len() < BATCH_ROWS_MAX { None } else { self.0.remove(&shard) }
    }

    /// Removes and returns all requests that are not sent yet.
    fn take(&mut self) -> impl Iterator<Item = ShardBatch> + use<> {
        std::mem::take(&mut self.0).into_values()
    }
}

impl ShardBatch {
    /// Sends the request.
    fn send(mut self, connection: &Arc<Connection>, routes: &Routes) {
        let Some(first) = self.rows.first() else { return };
        let keyspace = self.target.keyspace;
        let (header, head) = match (self.rows.len(), routes.shard_of(keyspace, &first.key)) {
            (1, _) => (
                Header::new(Kind::Get),
                codec::encode(&Get { keyspace, key: &first.key, consistency: Consistency::Linearizable }),
            ),
            (_, Some(shard)) => {
                let keys = self.rows.iter().map(|row| &row.key[..]).collect();
                (
                    Header { shard: shard.id, epoch: routes.map().epoch, ..Header::new(Kind::GetMany) },
                    codec::encode(&GetMany { keyspace, keys }),
                )
            }
            (_, None) => return self.send_each(connection, routes),
        };
        let frame = match head {
            Ok(head) => Frame::new(header, head, Bytes::new()),
            Err(error) => return self.fail(connection, &Failure::malformed(&error)),
        };
        let request = LocalRequest {
            frame,
            received: self.target.started,
            deadline: self.target.started + COMMAND_TIMEOUT.get(),
            link_index: connection.id as usize,
            counted_as: (Kind::Get, self.rows.len() as u64),
            resolved_at: Some(self.target.resolved_at),
            is_tentative: false,
            yields_to_locks: false,
            outcome_wait: None,
        };
        let receiver = connection.clone();
        if self.rows.len() > 1 {
            self.rows.shrink_to_fit(); // the rows stay in memory until the response arrives
        }
        let on_response = move |result| match &self.rows[..] {
            [row] => self.complete_row(row, &receiver, result),
            _ => self.complete(&receiver, result),
        };
        connection.server.store.balancer().send(request, Box::new(on_response));
    }

    /// Completes the commands with the response to a single get.
    fn complete_row(&self, row: &RowRequest, connection: &Arc<Connection>, result: Result<Frame, Failure>) {
        let reply = match result.map(|answer| (codec::decode::<GetDone>(&answer.head), answer.tail)) {
            Ok((Ok(GetDone { version: Some(_), .. }), value)) => string_reply(value),
            Ok((Ok(GetDone { version: None, .. }), _)) => Reply::Null,
            Ok((Err(error), _)) => Reply::from_failure(&undecodable_read(&error)),
            // The database was swapped. The executor looks it up again.
            Err(Failure::Aborted { .. }) => {
                let request = |number| {
                    let get = Entry::Command(Command::Get { key: row.key.clone(), then: AfterGet::Keep });
                    let Target { database, ref caller, started, .. } = self.target;
                    Slot::request(connection, number, get, &Sender { database, caller, started, tracking: None })
                };
                return connection.server.executor.submit((row.first..).take(row.count).filter_map(request).collect());
            }
            Err(failure) => Reply::from_failure(&failure),
        };
        connection.server.stats.count_lookups(&reply, row.count);
        connection.complete_reads(row.replies(reply));
    }

    /// Sends a request for each row.
    fn send_each(self, connection: &Arc<Connection>, routes: &Routes) {
        let Self { target, rows } = self;
        rows.into_iter().for_each(|row| Self { target: target.clone(), rows: vec![row] }.send(connection, routes));
    }

    /// Completes the commands with the response to a batch. Rows that the response does not contain are requested again, one by one.
    fn complete(self, connection: &Arc<Connection>, result: Result<Frame, Failure>) {
        let answer = match result {
            Ok(answer) => answer,
            // Nothing was executed: the rows now belong to several shards, a row is locked, or the database was swapped.
            Err(Failure::WrongShard { .. } | Failure::Aborted { .. }) => return self.retry_each(connection),
            Err(failure) => return self.fail(connection, &failure),
        };
        let done: GetManyDone = match codec::decode(&answer.head) {
            Ok(done) => done,
            Err(error) => return self.fail(connection, &undecodable_read(&error)),
        };
        let mut found = done.with_values(answer.tail);
        let (mut replies, mut missing) = (Vec::with_capacity(self.rows.len()), Vec::new());
        for row in self.rows {
            match found.next() {
                Some((GetManyRow::Absent, _)) => replies.extend(row.replies(Reply::Null)),
                Some((GetManyRow::Row { .. }, value)) => {
                    replies.extend(row.replies(string_reply(value)));
                }
                Some((GetManyRow::Skipped, _)) | None => missing.push(row),
            }
        }
        replies.iter().for_each(|(_, reply)| connection.server.stats.count_lookups(reply, 1));
        connection.complete_reads(replies);
        if !missing.is_empty() {
            Self { rows: missing, ..self }.retry_each(connection);
        }
    }

    fn retry_each(self, connection: &Arc<Connection>) {
        self.send_each(connection, &connection.server.store.routes());
    }

    /// Completes all commands with the same error.
    fn fail(&self, connection: &Arc<Connection>, failure: &Failure) {
        connection.complete_reads(self.rows.iter().flat_map(|row| row.replies(Reply::from_failure(failure))));
    }
}

/// Returns the reply to GET for a row's value.
fn string_reply(value: Bytes) -> Reply {
    if CollectionType::of(&value).is_some() { wrong_type() } else { Reply::Bulk(value) }
}

/// Returns the failure of a read whose response cannot be decoded.
fn undecodable_read(error: &CodecError) -> Failure {
    Failure::Busy { retry_after_ms: 0, text: format!("a node's response cannot be decoded: {error}") }
}
