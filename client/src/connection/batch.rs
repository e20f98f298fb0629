//! Batches: operations on several rows that are applied atomically.

use super::{Connection, Request, RequestOptions, RequestTarget, Response, StoredRow};
use crate::check::Check;
use crate::collections::encoding::MARK;
use crate::collections::hidden::check_write;
use crate::range_check::RangeCheck;
use crate::txn::WrittenRow;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use shkv_proto::codec;
use shkv_proto::message::{Batch, BatchDone, BatchOp, Expiry, Failure, KeySpan, TxnId};
use shkv_proto::reason::Reason;
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::BTreeMap;

/// An operation of a batch. A batch may write a key only once.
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
    /// Adds to the integer in a row. Returns a row whose value is the sum.
    Add { key: Bytes, by: i64, condition: Check },
    /// Appends to the value of a row. Returns a row whose value is the new length.
    Append { key: Bytes, value: Bytes, condition: Check },
    /// Changes the value of a row by a [patch](shkv_proto::patch). It keeps its expiry unless one is given.
    Patch { key: Bytes, patch: Bytes, condition: Check, expiry: Option<Expiry> },
    /// Changes nothing; the batch is applied only if the range has the expected rows.
    CheckRange(RangeCheck),
    /// See [`RangeLock::check`](super::RangeLock::check).
    CheckLock { start: Bytes, end: Option<Bytes>, txn: TxnId },
    /// Changes nothing; the batch is applied only if the key has had no row since this revision of its shard.
    CheckAbsentSince { key: Bytes, revision: u64 },
}

impl Op {
    /// Returns the key, or the start of a range.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. }
            | Self::PutUntil { key, .. }
            | Self::Delete { key, .. }
            | Self::Check { key, .. }
            | Self::Add { key, .. }
            | Self::Append { key, .. }
            | Self::Patch { key, .. }
            | Self::CheckAbsentSince { key, .. }
            | Self::Read { key } => key,
            Self::CheckLock { start, .. } => start,
            Self::CheckRange(check) => &check.start,
        }
    }

    /// Returns whether the response to the batch contains a row for this operation.
    pub fn is_read(&self) -> bool {
        self.borrowed(false).has_result()
    }

    /// Returns whether the operation may change a row.
    pub fn is_write(&self) -> bool {
        self.borrowed(false).is_write()
    }

    /// Returns the value or the patch that the operation carries, if any.
    pub fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Put { value, .. } | Self::PutUntil { value, .. } | Self::Append { value, .. } => Some(value),
            Self::Patch { patch, .. } => Some(patch),
            Self::Delete { .. } | Self::Check { .. } | Self::Read { .. } | Self::Add { .. } => None,
            Self::CheckRange(_) | Self::CheckLock { .. } | Self::CheckAbsentSince { .. } => None,
        }
    }

    /// Returns the condition of the operation.
    pub(crate) fn condition(&self) -> &Check {
        match self {
            Self::Put { condition, .. }
            | Self::PutUntil { condition, .. }
            | Self::Delete { condition, .. }
            | Self::Add { condition, .. }
            | Self::Append { condition, .. }
            | Self::Patch { condition, .. }
            | Self::Check { condition, .. } => condition,
            Self::CheckAbsentSince { .. } => &Check::Absent,
            Self::Read { .. } | Self::CheckRange(_) | Self::CheckLock { .. } => &Check::Always,
        }
    }

    fn borrowed(&self, hides_pages: bool) -> BatchOp<'_> {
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
            Self::Add { key, by, condition } => BatchOp::Add { key, by: *by, condition: condition.condition() },
            Self::Append { key, value, condition } => BatchOp::Append {
                key,
                value_bytes: value.len() as u32,
                condition: condition.condition(),
                refused_prefix: if hides_pages { &MARK[..] } else { &[] },
            },
            Self::Patch { key, patch, condition, expiry: Some(expiry) } => BatchOp::PatchUntil {
                key,
                value_bytes: patch.len() as u32,
                condition: condition.condition(),
                expiry: *expiry,
            },
            Self::Patch { key, patch, condition, expiry: None } => {
                BatchOp::Patch { key, value_bytes: patch.len() as u32, condition: condition.condition() }
            }
            Self::CheckRange(check) => BatchOp::CheckRange { range: check.span(hides_pages), rows: check.rows },
            Self::CheckLock { start, end, txn } => {
                BatchOp::CheckLock { range: KeySpan { start, end: end.as_deref(), skips_pages: false }, txn: *txn }
            }
            Self::CheckAbsentSince { key, revision } => BatchOp::CheckAbsentSince { key, revision: *revision },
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
    /// The results of the reads, adds and appends, in the order of the operations.
    pub rows: Vec<Option<StoredRow>>,
    /// The shard of each write, if the batch has an idempotency key; otherwise empty.
    pub(super) write_shards: Vec<ShardId>,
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
            let mut writes = ops.iter().filter(|op| op.is_write() && !matches!(op, Op::Delete { .. }));
            writes.try_for_each(|op| check_write(op.key(), op.value().unwrap_or(&Bytes::new())))?;
        }
        // The outcome of an idempotency key must be stored.
        let needs_log = |op: &Op| op.is_write() || matches!(op, Op::CheckLock { .. } | Op::CheckAbsentSince { .. });
        let only_reads = !ops.is_empty() && !ops.iter().any(needs_log) && !options.has_key();
        let read = if only_reads { Box::pin(self.read_only(keyspace, ops, options)).await? } else { None };
        let mut outcome = match read {
            Some(outcome) => outcome,
            None => self.batch_stored(keyspace, ops, options).await?,
        };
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
        let borrowed: Vec<BatchOp<'_>> = ops.iter().map(|op| op.borrowed(options.hides_pages)).collect();
        let head = |_, id| codec::encode(&Batch { keyspace, ops: borrowed.clone(), id });
        let mut request = Request::new(options.batch_kind, keyspace, RequestTarget::Ops(&borrowed), &head);
        request.tail = concatenate_values(ops);
        let Response { head, tail, .. }: Response<BatchDone> =
            self.call(&request, options).await.map_err(explain_refused_prefix)?;
        head.revisions.iter().for_each(|(shard, revision)| self.observe(*shard, *revision));
        let reads = ops.iter().filter(|op| op.is_read()).count();
        let text = "the transaction was committed, but the response does not match its reads";
        let mut rows = rows_of(&head, tail).filter(|rows| rows.len() >= reads).ok_or_else(|| Failure::unknown(text))?;
        let mut write_shards: Vec<_> = rows.drain(reads..).flatten().map(|row| ShardId(row.version as u32)).collect();
        if let (true, [], [(only, _)]) = (options.has_key(), &write_shards[..], &head.revisions[..]) {
            write_shards = vec![*only; ops.iter().filter(|op| op.is_write()).count()];
        }
        Ok(BatchOutcome { removed: head.removed, revisions: head.revisions, rows, write_shards })
    }

    /// Returns the result of each write of a batch that was applied, in order.
    ///
    /// Each write takes the next revision of its shard, so the versions follow from the revisions after the batch.
    #[must_use]
    pub fn written_rows(&self, keyspace: KeyspaceId, ops: &[Op], outcome: &BatchOutcome) -> Vec<WrittenRow> {
        let mut revisions: BTreeMap<ShardId, u64> = outcome.revisions.iter().copied().collect();
        let mut results = outcome.rows.iter().rev();
        let mut write_shards = outcome.write_shards.iter().rev();
        let mut written = Vec::new();
        self.with_routes(|routes| {
            for op in ops.iter().rev() {
                let result = op.is_read().then(|| results.next()?.as_ref()).flatten();
                if !op.is_write() {
                    continue;
                }
                // After a reshard the map may have another shard for the key. That shard has no revision here.
                let in_map = || routes.shard_of(keyspace, op.key()).map(|shard| shard.id);
                let shard = write_shards.next().copied().or_else(in_map);
                let revision = shard.and_then(|shard| revisions.get_mut(&shard));
                let version = revision.filter(|revision| **revision > 0).map(|revision| {
                    *revision -= 1;
                    *revision + 1
                });
                let number = result.and_then(|row| std::str::from_utf8(&row.value).ok()?.parse::<i64>().ok());
                let sum = number.filter(|_| matches!(op, Op::Add { .. }));
                let length = number.filter(|_| sum.is_none()).map(i64::unsigned_abs);
                written.push(WrittenRow { key: op.key().clone(), version, sum, length });
            }
        });
        written.reverse();
        written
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

/// Replaces the text with which a shard refuses an append to a Redis collection.
pub(super) fn explain_refused_prefix(failure: Failure) -> Failure {
    if failure.reason() != Some(Reason::RefusedPrefix) {
        return failure;
    }
    failure.map_refusal_text(|_| "the row is a Redis collection, which this would corrupt; use Redis commands".into())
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
pub(super) fn rows_of(done: &BatchDone, mut values: Bytes) -> Option<Vec<Option<StoredRow>>> {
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
