//! Batches: operations on several rows that are applied atomically.

use super::{Connection, Request, RequestOptions, RequestTarget, Response, StoredRow};
use crate::check::Check;
use crate::collections::hidden::check_write;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use shkv_proto::codec;
use shkv_proto::message::{Batch, BatchDone, BatchOp, Expiry, Failure};
use shkv_proto::{KeyspaceId, Kind, ShardId};
use std::collections::BTreeMap;

/// An operation of a batch. The keys of a batch must differ.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the names of the fields say everything")]
pub enum Op {
    /// Writes a row.
    Put { key: Bytes, value: Bytes, condition: Check },
    /// Writes a row that expires.
    PutUntil { key: Bytes, value: Bytes, condition: Check, expiry: Expiry },
    /// Deletes a row.
    Delete { key: Bytes, condition: Check },
    /// Changes nothing; the batch is applied only if the condition holds.
    Check { key: Bytes, condition: Check },
    /// Returns the row as it was before the batch.
    Read { key: Bytes },
}

impl Op {
    /// Returns the key.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. }
            | Self::PutUntil { key, .. }
            | Self::Delete { key, .. }
            | Self::Check { key, .. }
            | Self::Read { key } => key,
        }
    }

    /// Returns whether the response to the batch contains a row for this operation.
    pub fn is_read(&self) -> bool {
        matches!(self, Self::Read { .. })
    }

    /// Returns whether the operation may change a row.
    pub fn is_write(&self) -> bool {
        matches!(self, Self::Put { .. } | Self::PutUntil { .. } | Self::Delete { .. })
    }

    /// Returns the value that the operation writes, if any.
    pub(crate) fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Put { value, .. } | Self::PutUntil { value, .. } => Some(value),
            Self::Delete { .. } | Self::Check { .. } | Self::Read { .. } => None,
        }
    }

    /// Returns the condition of the operation.
    pub(crate) fn condition(&self) -> &Check {
        match self {
            Self::Put { condition, .. }
            | Self::PutUntil { condition, .. }
            | Self::Delete { condition, .. }
            | Self::Check { condition, .. } => condition,
            Self::Read { .. } => &Check::Always,
        }
    }

    fn borrowed(&self) -> BatchOp<'_> {
        match self {
            Self::Put { key, value, condition } => {
                BatchOp::Put { key, value_bytes: value.len() as u32, condition: condition.condition() }
            }
            Self::PutUntil { key, value, condition, expiry } => BatchOp::PutUntil {
                key,
                value_bytes: value.len() as u32,
                condition: condition.condition(),
                expiry: *expiry,
            },
            Self::Delete { key, condition } => BatchOp::Delete { key, condition: condition.condition() },
            Self::Check { key, condition } => BatchOp::Check { key, condition: condition.condition() },
            Self::Read { key } => BatchOp::Read { key },
        }
    }
}

/// The outcome of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchOutcome {
    /// Number of rows that the deletes removed.
    pub removed: u32,
    /// The participating shards, each with its revision after the batch.
    pub revisions: Vec<(ShardId, u64)>,
    /// The results of the reads, in the order of the operations.
    pub rows: Vec<Option<StoredRow>>,
}

impl Connection {
    /// Applies all operations atomically, or none of them, in one or more shards. Fails with [`Failure::Condition`] and the index of the
    /// operation if a condition does not hold.
    pub async fn batch(
        &self,
        keyspace: KeyspaceId,
        ops: &[Op],
        options: &RequestOptions,
    ) -> Result<BatchOutcome, Failure> {
        if options.hides_pages {
            ops.iter().try_for_each(|op| op.value().map_or(Ok(()), |value| check_write(op.key(), value)))?;
        }
        let mut outcome = self.batch_stored(keyspace, ops, options).await?;
        if options.hides_pages && outcome.rows.iter().flatten().any(StoredRow::is_root) {
            Box::pin(self.whole_batch_rows(keyspace, ops, &mut outcome.rows, options)).await?;
        }
        Ok(outcome)
    }

    /// Like [`Connection::batch`], on the rows as they are stored.
    pub(crate) async fn batch_stored(
        &self,
        keyspace: KeyspaceId,
        ops: &[Op],
        options: &RequestOptions,
    ) -> Result<BatchOutcome, Failure> {
        let head = |_, id| codec::encode(&Batch { keyspace, ops: ops.iter().map(Op::borrowed).collect(), id });
        let mut request = Request::new(Kind::Batch, keyspace, RequestTarget::Ops(ops), &head);
        if ops.iter().any(|op| matches!(op, Op::PutUntil { .. })) {
            request.level = Kind::Change.since();
        }
        request.tail = concatenate_values(ops);
        let Response { head, tail, .. }: Response<BatchDone> = self.call(&request, options).await?;
        head.revisions.iter().for_each(|(shard, revision)| self.observe(*shard, *revision));
        let rows = rows_of(&head, tail).filter(|rows| rows.len() == ops.iter().filter(|op| op.is_read()).count());
        let text = "the transaction was committed, but the response does not match its reads";
        let rows = rows.ok_or_else(|| Failure::unknown(text))?;
        Ok(BatchOutcome { removed: head.removed, revisions: head.revisions, rows })
    }

    /// Deletes rows with one batch per shard, and adds the number of rows that existed to `removed`, even if some batches fail.
    pub(crate) async fn delete_keys(
        &self,
        keyspace: KeyspaceId,
        keys: Vec<Bytes>,
        options: &RequestOptions,
        removed: &mut u64,
    ) -> Result<(), Failure> {
        let mut batches: BTreeMap<Option<ShardId>, Vec<Op>> = BTreeMap::new();
        self.with_routes(|routes| {
            for key in keys {
                let shard = routes.shard_of(keyspace, &key).map(|shard| shard.id);
                batches.entry(shard).or_default().push(Op::Delete { key, condition: Check::Always });
            }
        });
        let mut in_flight = FuturesUnordered::new();
        for ops in batches.values() {
            in_flight.push(self.batch_stored(keyspace, ops, options));
        }
        let mut result = Ok(());
        while let Some(outcome) = in_flight.next().await {
            match outcome {
                Ok(done) => *removed += u64::from(done.removed),
                Err(failure) => add_failure(&mut result, failure),
            }
        }
        result
    }
}

/// Concatenates the values of all puts. A single value is not copied.
fn concatenate_values(ops: &[Op]) -> Bytes {
    let values: Vec<&Bytes> = ops.iter().filter_map(Op::value).collect();
    match values[..] {
        [only] => only.clone(),
        _ => values.iter().map(|value| &value[..]).collect::<Vec<_>>().concat().into(),
    }
}

/// Returns the rows that a batch has read, or `None` if `values` does not have their length.
fn rows_of(done: &BatchDone, mut values: Bytes) -> Option<Vec<Option<StoredRow>>> {
    let mut rows = Vec::with_capacity(done.rows.len());
    for row in &done.rows {
        rows.push(match row {
            Some(row) if row.value_bytes as usize > values.len() => return None,
            Some(row) => Some(StoredRow { version: row.version, value: values.split_to(row.value_bytes as usize) }),
            None => None,
        });
    }
    values.is_empty().then_some(rows)
}

/// Adds the failure of one of several writes to their common result. An unknown outcome takes precedence: the caller must not conclude that
/// nothing was written.
pub fn add_failure(result: &mut Result<(), Failure>, failure: Failure) {
    if result.is_ok() || matches!(failure, Failure::Unknown { .. }) {
        *result = Err(failure);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_takes_precedence() {
        let (busy, unknown) = (Failure::Busy { retry_after_ms: 0, text: "full".into() }, Failure::unknown("lost"));
        for failures in [[&busy, &unknown], [&unknown, &busy]] {
            let mut result = Ok(());
            failures.into_iter().for_each(|failure| add_failure(&mut result, failure.clone()));
            assert_eq!(result, Err(unknown.clone()));
        }
    }
}
