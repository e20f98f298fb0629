//! Partitions a batch by shard, and merges the rows that its participants have read. Pure.

use crate::machine::check_read_bytes;
use bytes::{Bytes, BytesMut};
use shkv_proto::message::{Batch, BatchOp, Failure, PrepareDone, RefusalCode, RowRead, RowsDigest, coordinating_shard};
use shkv_proto::route::Routes;
use shkv_proto::{ShardId, codec};
use std::collections::BTreeMap;

/// The operations of a batch that belong to one shard.
///
/// # Invariants
/// * `ops` and `positions` have the same length, and `positions` ascends.
/// * `values` has exactly the bytes that the puts in `ops` declare.
#[derive(Debug, Default)]
pub struct ShardBatch<'a> {
    /// The operations, in the order of the batch.
    pub ops: Vec<BatchOp<'a>>,
    /// The index of each operation in the batch.
    pub positions: Vec<u32>,
    /// The values of the puts.
    pub values: BytesMut,
}

impl ShardBatch<'_> {
    /// Converts a failure of this part to one of the whole batch: replaces the operation's index in the part by its index in the batch.
    #[must_use]
    pub fn failure_in_batch(&self, failure: Failure) -> Failure {
        match failure {
            Failure::Condition { operation, version } => {
                let operation = self.positions.get(operation as usize).copied().unwrap_or(operation);
                Failure::Condition { operation, version }
            }
            other => other,
        }
    }
}

/// The results of the participants, in the form in which the decision stores them.
#[derive(Debug)]
pub struct GatheredReads<'a> {
    /// The results in the order of the batch: what a participant has returned, or `None` for the coordinator's shard, which reads later.
    pub reads: Vec<Option<Option<RowRead>>>,
    /// The values of the rows.
    pub values: BytesMut,
    /// The operations of the coordinator's shard. Its checked ranges expect only the rows that the participants do not have.
    pub own_ops: Vec<BatchOp<'a>>,
}

/// Partitions a batch, which must have passed [`check`](crate::machine::check), by the shards of its keys and ranges. The
/// lowest shard gets every checked range, because it compares the rows of all shards.
///
/// # Errors
/// A refusal if the map does not have the keyspace.
pub fn by_shard<'a>(
    routes: &Routes,
    batch: &Batch<'a>,
    mut values: Bytes,
) -> Result<BTreeMap<ShardId, ShardBatch<'a>>, Failure> {
    let mut parts: BTreeMap<ShardId, ShardBatch<'a>> = BTreeMap::new();
    let mut coordinator = None;
    for (op, position) in batch.ops.iter().zip(0..) {
        let Some(shard) = routes.shard_of(batch.keyspace, op.key()) else {
            let text = format!("keyspace {} does not exist", batch.keyspace);
            return Err(Failure::refusal(RefusalCode::UnknownKeyspace, text));
        };
        if let Some(range) = op.range() {
            coordinator = coordinator.or_else(|| coordinating_shard(routes, batch.keyspace, &batch.ops));
            let compares = |shard| matches!(op, BatchOp::CheckRange { .. }) && Some(shard) == coordinator;
            for shard in routes.map().shards_of(batch.keyspace).filter(|it| range.involves(&it.part) || compares(it.id))
            {
                let part = parts.entry(shard.id).or_default();
                part.ops.push(*op);
                part.positions.push(position);
            }
            continue;
        }
        let part = parts.entry(shard.id).or_default();
        if let Some(bytes) = op.value_bytes() {
            let length = bytes.min(values.len()); // `check` has verified that `values` is long enough
            part.values.extend_from_slice(&values.split_to(length));
        }
        part.ops.push(*op);
        part.positions.push(position);
    }
    debug_assert!(values.is_empty(), "{} bytes of values belong to no operation", values.len());
    debug_assert!(parts.values().all(|part| part.positions.is_sorted_by(|a, b| a < b)));
    Ok(parts)
}

/// Gathers the results of the participants, in the order of the batch.
///
/// # Errors
/// A refusal if their values are larger than a batch may read; [`Failure::Condition`] if they have more rows in a range than it expects;
/// [`Failure::Aborted`] if a response does not match its request.
pub fn gather_reads<'a>(
    batch: &Batch<'_>,
    own_part: &ShardBatch<'a>,
    responses: &[(&ShardBatch<'_>, PrepareDone, Bytes)],
) -> Result<GatheredReads<'a>, Failure> {
    let invalid = || Failure::aborted("unexpected answer of a shard");
    let mut own_ops = own_part.ops.clone();
    let mut found: Vec<(u32, Option<RowRead>, Bytes)> = Vec::new();
    for (part, done, values) in responses {
        let (mut rows, mut values) = (done.rows.iter(), values.clone());
        let has_row = |op: &BatchOp<'_>| op.has_result() || matches!(op, BatchOp::CheckRange { .. });
        for (op, position) in part.ops.iter().zip(&part.positions).filter(|(op, _)| has_row(op)) {
            let row = *rows.next().ok_or_else(invalid)?;
            let length = row.map_or(0, |row| row.value_bytes as usize);
            if length > values.len() {
                return Err(invalid());
            }
            let value = values.split_to(length);
            if op.has_result() {
                found.push((*position, row, value));
                continue;
            }
            let own_op = own_part.positions.binary_search(position).map(|at| &mut own_ops[at]);
            let Ok(BatchOp::CheckRange { rows: expected, .. }) = own_op else { return Err(invalid()) };
            let digest: RowsDigest = codec::decode(&value).map_err(|_| invalid())?;
            let differs = Failure::Condition { operation: *position, version: None };
            *expected = expected.without(digest).ok_or(differs)?;
        }
    }
    found.sort_by_key(|(position, ..)| *position);
    let mut found = found.into_iter().peekable();
    let (mut reads, mut values) = (Vec::new(), BytesMut::new());
    for (_, position) in batch.ops.iter().zip(0_u32..).filter(|(op, _)| op.has_result()) {
        if own_part.positions.binary_search(&position).is_ok() {
            reads.push(None);
        }
        while let Some((_, row, bytes)) = found.next_if(|(at, ..)| *at == position) {
            values.extend_from_slice(&bytes);
            check_read_bytes(values.len())?;
            reads.push(Some(row));
        }
    }
    debug_assert!(found.peek().is_none(), "a row was read for an operation that reads nothing: {:?}", found.peek());
    Ok(GatheredReads { reads, values, own_ops })
}

/// Returns the shard of each write of a batch, in order, in the form of [`RowRead::of_shard`].
pub fn shards_of_writes<'a>(parts: impl Iterator<Item = (ShardId, &'a ShardBatch<'a>)>) -> Vec<RowRead> {
    let mut shards = BTreeMap::new();
    for (shard, part) in parts {
        let writes = part.ops.iter().zip(&part.positions).filter(|(op, _)| op.is_write());
        shards.extend(writes.map(|(_, position)| (*position, RowRead::of_shard(shard))));
    }
    shards.into_values().collect()
}
