//! Batches the `GET`s of a pipeline: the rows of one shard are read by one request, of up to [`BATCH_ROWS_MAX`] rows.

use super::{Connection, RequestKind, Target, undecodable_read};
use crate::resp::reply::Reply;
use bytes::Bytes;
use shkv_proto::codec;
use shkv_proto::message::{Consistency, Failure, Get, GetMany, GetManyDone, GetManyRow, RefusalCode};
use shkv_proto::route::Routes;
use shkv_proto::{Frame, Header, Kind, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of rows in a request. A batch of this size is sent at once, so that the node processes it while the balancer reads more
/// commands.
const BATCH_ROWS_MAX: usize = 64;

/// A read of one row, for one or more adjacent commands.
#[derive(Clone, Debug)]
pub(crate) struct RowRequest {
    /// Sequence number of the first command.
    pub(crate) first: u64,
    /// Number of commands.
    pub(crate) count: usize,
    /// The key.
    pub(crate) key: Bytes,
}

impl RowRequest {
    /// Returns the same reply for each of the commands.
    fn replies(&self, reply: Reply) -> impl Iterator<Item = (u64, Reply)> + use<> {
        (self.first..).zip(std::iter::repeat_n(reply, self.count))
    }
}

/// Rows of one shard that are read by one request.
#[derive(Debug)]
pub(crate) struct ShardBatch {
    target: Target,
    rows: Vec<RowRequest>,
}

/// Requests of a pipeline that are not sent yet, by shard.
#[derive(Debug, Default)]
pub(crate) struct Pipeline(BTreeMap<ShardId, ShardBatch>);

impl Pipeline {
    /// Adds a row to the batch of its shard. Returns a batch that must be sent now, if any: the shard's batch if it is full, or a batch
    /// with only this row if the map has no shard for it.
    pub(crate) fn add(&mut self, routes: &Routes, target: &Target, row: RowRequest) -> Option<ShardBatch> {
        let Some(shard) = routes.shard_of(target.keyspace, &row.key).map(|shard| shard.id) else {
            return Some(ShardBatch { target: target.clone(), rows: vec![row] });
        };
        let rows = self.0.entry(shard).or_insert_with(|| ShardBatch { target: target.clone(), rows: Vec::new() });
        rows.rows.push(row);
        if rows.rows.len() < BATCH_ROWS_MAX { None } else { self.0.remove(&shard) }
    }

    /// Removes and returns all requests that are not sent yet.
    pub(crate) fn take(&mut self) -> impl Iterator<Item = ShardBatch> + use<> {
        std::mem::take(&mut self.0).into_values()
    }
}

impl ShardBatch {
    /// Returns the number of rows.
    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    /// Sends the request.
    pub(crate) fn send(mut self, connection: &Arc<Connection>, routes: &Routes) {
        let Some(first) = self.rows.first() else { return };
        let (number, keyspace, target) = (first.first, self.target.keyspace, self.target.clone());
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
        let kind = if self.rows.len() == 1 {
            RequestKind::Get(self.rows.remove(0))
        } else {
            self.rows.shrink_to_fit(); // the rows stay in memory until the response arrives
            RequestKind::Batch(Box::new(self))
        };
        connection.send(frame, target, number, kind);
    }

    /// Sends a request for each row.
    fn send_each(self, connection: &Arc<Connection>, routes: &Routes) {
        let Self { target, rows } = self;
        rows.into_iter().for_each(|row| Self { target: target.clone(), rows: vec![row] }.send(connection, routes));
    }

    /// Completes the commands with the response to a batch. Rows that the response does not contain are requested again, one by one.
    pub(crate) fn complete(self, connection: &Arc<Connection>, result: Result<Frame, Failure>) {
        let answer = match result {
            Ok(answer) => answer,
            // Nothing was executed: the rows now belong to several shards, a row is locked, the database was swapped, or the node does
            // not support this request.
            Err(
                Failure::WrongShard { .. }
                | Failure::Aborted { .. }
                | Failure::Refusal { code: RefusalCode::Unsupported, .. },
            ) => return self.retry_each(connection),
            Err(failure) => return self.fail(connection, &failure),
        };
        let done: GetManyDone = match codec::decode(&answer.head) {
            Ok(done) => done,
            Err(error) => return self.fail(connection, &undecodable_read(error)),
        };
        let mut found = done.with_values(answer.tail);
        let (mut replies, mut missing) = (Vec::with_capacity(self.rows.len()), Vec::new());
        for row in self.rows {
            match found.next() {
                Some((GetManyRow::Absent, _)) => replies.extend(row.replies(Reply::Null)),
                Some((GetManyRow::Row { .. }, value)) => {
                    replies.extend(row.replies(connection.value(value, row.count)));
                }
                Some((GetManyRow::Skipped, _)) | None => missing.push(row),
            }
        }
        replies.iter().for_each(|(_, reply)| connection.server.stats.count_lookups(reply, 1));
        connection.complete_all(replies);
        if !missing.is_empty() {
            Self { rows: missing, ..self }.retry_each(connection);
        }
    }

    fn retry_each(self, connection: &Arc<Connection>) {
        self.send_each(connection, &connection.server.store.routes());
    }

    /// Completes all commands with the same error.
    fn fail(&self, connection: &Arc<Connection>, failure: &Failure) {
        connection.complete_all(self.rows.iter().flat_map(|row| row.replies(Reply::from_failure(failure))));
    }
}
