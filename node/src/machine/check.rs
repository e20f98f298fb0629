//! Validation of writes before they are proposed. A write that passes cannot make its log entry invalid. Pure.

use super::decide::Decide;
use super::write_kind::WriteKind;
use crate::rows::locks::{LOCKED_KEYS_MAX, PREPARED_BYTES_MAX};
use shkv_proto::codec::{self, CodecError};
use shkv_proto::etcd::{self, EtcdCommand, EtcdWrite, Keys, Step};
use shkv_proto::limits::{
    BATCH_BYTES_MAX, BATCH_OPS_MAX, BATCH_RANGES_MAX, CHANGE_OPS_MAX, CONDITION_BYTES_MAX, KEY_BYTES_MAX,
    LARGE_BATCH_BYTES_MAX, LARGE_BATCH_OPS_MAX, RANGE_ROWS_MAX, VALUE_BYTES_MAX,
};
use shkv_proto::map::Part;
use shkv_proto::message::{
    Advance, Batch, BatchOp, Change, ChangeOp, Close, Condition, Expiry, Failure, Fence, Finish, KeyPrefix,
    MOMENT_BYTES_MAX, Prepare, REVISION_JUMP_MAX, RefusalCode, Renumber, Restore, RetryId, Write,
};
use shkv_proto::reserved;
use shkv_proto::{Feature, KeyspaceId};

/// In batches of up to this many operations, duplicate keys are found without sorting.
const FEW_OPS: usize = 12;

/// Whether a write affects one shard or several.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteScope {
    /// All keys are in the shard that received the request.
    OneShard,
    /// Some keys are in other shards, so the batch needs two-phase commit.
    SeveralShards,
    /// The write has ranges of this keyspace, so it depends on the shard's part: see [`scope_with_ranges`].
    WithRanges(KeyspaceId),
}

/// The limits of a batch, or of its part in one shard.
#[derive(Clone, Copy)]
struct BatchLimits {
    ops_max: usize,
    /// Head and tail together.
    bytes_max: usize,
}

/// Checks a write. `check_key_owner` returns an error if a valid key does not belong to the shard.
///
/// # Errors
/// A refusal that names the violated limit and, in a batch, the operation. The error of `check_key_owner` if a key belongs to another
/// shard; for a batch, only if all its keys do.
pub fn check(
    kind: WriteKind,
    head: &[u8],
    tail: &[u8],
    check_key_owner: impl Fn(KeyspaceId, &[u8]) -> Result<(), Failure>,
) -> Result<WriteScope, Failure> {
    let malformed = |error: CodecError| Failure::malformed(&error);
    match kind {
        WriteKind::Put | WriteKind::Delete => {
            let write: Write<'_> = codec::decode_borrowed(head).map_err(malformed)?;
            check_key(write.key)?;
            if kind == WriteKind::Delete && !tail.is_empty() {
                return Err(Failure::refusal(RefusalCode::Malformed, "a delete must not carry a value"));
            }
            check_value(tail.len())?;
            check_condition(write.condition)?;
            check_id(write.id.as_ref())?;
            check_key_owner(write.keyspace, write.key)?;
            Ok(WriteScope::OneShard)
        }
        WriteKind::Batch => {
            let batch: Batch<'_> = codec::decode_borrowed(head).map_err(malformed)?;
            check_id(batch.id.as_ref())?;
            let limits = BatchLimits { ops_max: LARGE_BATCH_OPS_MAX, bytes_max: LARGE_BATCH_BYTES_MAX };
            check_ops(&batch.ops, head.len(), tail.len(), limits)?;
            if matches!(batch.ops[0], BatchOp::LockRange { .. }) {
                return Err(Failure::refusal(RefusalCode::Malformed, "a batch cannot lock a range"));
            }
            if batch.ops.iter().any(|op| op.range().is_some()) {
                return Ok(WriteScope::WithRanges(batch.keyspace));
            }
            let remote_ops = batch.ops.iter().filter(|op| check_key_owner(batch.keyspace, op.key()).is_err()).count();
            if remote_ops == batch.ops.len() {
                check_key_owner(batch.keyspace, batch.ops[0].key())?;
            }
            Ok(if remote_ops == 0 { WriteScope::OneShard } else { WriteScope::SeveralShards })
        }
        WriteKind::Prepare => {
            let prepare: Prepare<'_> = codec::decode_borrowed(head).map_err(malformed)?;
            // A larger part would wait for room in the table of locks forever.
            let limits = BatchLimits { ops_max: LOCKED_KEYS_MAX, bytes_max: PREPARED_BYTES_MAX };
            check_ops(&prepare.ops, head.len(), tail.len(), limits)?;
            let mut key_ops = prepare.ops.iter().filter(|op| op.range().is_none());
            key_ops.try_for_each(|op| check_key_owner(prepare.keyspace, op.key()))?;
            let has_ranges = prepare.ops.iter().any(|op| op.range().is_some());
            Ok(if has_ranges { WriteScope::WithRanges(prepare.keyspace) } else { WriteScope::OneShard })
        }
        WriteKind::FillRows => {
            let batch: Batch<'_> = codec::decode_borrowed(head).map_err(malformed)?;
            check_id(batch.id.as_ref())?;
            // A row may exceed the size limit of a batch. Such a row is restored in a batch with one operation.
            let bytes_max = if batch.ops.len() == 1 { VALUE_BYTES_MAX + KEY_BYTES_MAX } else { BATCH_BYTES_MAX };
            let limits = BatchLimits { ops_max: BATCH_OPS_MAX, bytes_max: bytes_max + BATCH_OPS_MAX * 64 };
            check_ops(&batch.ops, head.len(), tail.len(), limits)?;
            if batch
                .ops
                .iter()
                .any(|op| !matches!(op, BatchOp::Put { .. } | BatchOp::PutUntil { .. } | BatchOp::Delete { .. }))
            {
                return Err(Failure::refusal(RefusalCode::Malformed, "a restore may only put and delete rows"));
            }
            batch.ops.iter().try_for_each(|op| check_key_owner(batch.keyspace, op.key()))?;
            Ok(WriteScope::OneShard)
        }
        WriteKind::Restore => {
            let restore: Restore = codec::decode(head).map_err(malformed)?;
            if !tail.is_empty() || restore.moment.len() > MOMENT_BYTES_MAX {
                let text = format!("the moment of a restore has at most {MOMENT_BYTES_MAX} bytes, and no value");
                return Err(Failure::refusal(RefusalCode::Malformed, text));
            }
            Ok(WriteScope::OneShard)
        }
        WriteKind::Finish => {
            let _: Finish = codec::decode(head).map_err(malformed)?;
            match tail.len() {
                0 => Ok(WriteScope::OneShard),
                _ => Err(Failure::refusal(RefusalCode::Malformed, "a finish must not carry values")),
            }
        }
        WriteKind::Change => {
            let change: Change<'_> = codec::decode_borrowed(head).map_err(malformed)?;
            check_key(change.key)?;
            check_condition(change.condition)?;
            check_id(change.id.as_ref())?;
            check_changes(&change.ops, tail.len())?;
            check_key_owner(change.keyspace, change.key)?;
            Ok(WriteScope::OneShard)
        }
        WriteKind::Advance => {
            let advance: Advance = codec::decode(head).map_err(malformed)?;
            if !tail.is_empty() || advance.revision > REVISION_JUMP_MAX {
                let text = format!("versions cannot be advanced beyond {REVISION_JUMP_MAX}");
                return Err(Failure::refusal(RefusalCode::Malformed, text));
            }
            Ok(WriteScope::OneShard)
        }
        WriteKind::Fence => {
            let _: Fence = codec::decode(head).map_err(malformed)?;
            if !tail.is_empty() && codec::decode::<Renumber>(tail).map_err(malformed)?.revision > REVISION_JUMP_MAX {
                let text = format!("rows cannot be renumbered beyond {REVISION_JUMP_MAX}");
                return Err(Failure::refusal(RefusalCode::Malformed, text));
            }
            Ok(WriteScope::OneShard)
        }
        WriteKind::Close => codec::decode::<Close>(head).map(|_| WriteScope::OneShard).map_err(malformed),
        WriteKind::Etcd => {
            let write: EtcdWrite<'_> = codec::decode_borrowed(head).map_err(malformed)?;
            check_id(write.id.as_ref())?;
            // An idempotency key would write a hidden row that no revision covers.
            if matches!(write.id, Some(RetryId::Key(_))) {
                return Err(Failure::refusal(
                    RefusalCode::Malformed,
                    "a write to an etcd keyspace has no idempotency key",
                ));
            }
            if !tail.is_empty() || !is_valid_for_etcd(&write.command) {
                return Err(Failure::refusal(RefusalCode::Malformed, "the request exceeds a limit of etcd keyspaces"));
            }
            check_key_owner(write.keyspace, reserved::ETCD_MARKER)?;
            Ok(WriteScope::OneShard)
        }
        // Proposed only by the node itself.
        WriteKind::Decide
        | WriteKind::EtcdTick
        | WriteKind::RoutedBy
        | WriteKind::Marks
        | WriteKind::ClearRows
        | WriteKind::ForgetDecision
        | WriteKind::RecordFailure
        | WriteKind::Rules
        | WriteKind::Clock
        | WriteKind::ResetClock
        | WriteKind::Expire
        | WriteKind::ReshardBegin
        | WriteKind::ReshardCopy
        | WriteKind::ReshardOpen
        | WriteKind::ReshardClose => Ok(WriteScope::OneShard),
    }
}

/// Returns the scope of a write that has passed [`check`] with [`WriteScope::WithRanges`], in a shard with this part.
#[must_use]
pub fn scope_with_ranges(kind: WriteKind, head: &[u8], keyspace: KeyspaceId, part: &Part) -> WriteScope {
    let is_local =
        |op: &BatchOp<'_>| op.range().map_or_else(|| part.has_key(keyspace, op.key()), |range| range.is_within(part));
    if kind == WriteKind::Prepare
        || codec::decode_borrowed::<Batch<'_>>(head).is_ok_and(|batch| batch.ops.iter().all(is_local))
    {
        WriteScope::OneShard
    } else {
        WriteScope::SeveralShards
    }
}

/// Checks that a write has only operations which all members of a cluster with this level can apply.
///
/// # Errors
/// [`Failure::Busy`], because the sender may have learned of a higher level first; a refusal if the batch is too large.
pub fn check_level(kind: WriteKind, head: &[u8], level: u32) -> Result<(), Failure> {
    if kind == WriteKind::Batch && !Feature::FullHeads.is_in(level) && !codec::is_narrow::<Batch<'_>>(head) {
        let needed = Feature::FullHeads.level();
        let text = format!("a batch with this many keys needs feature level {needed}; the cluster has {level}");
        return Err(Failure::refusal(RefusalCode::BatchLimits, text));
    }
    if Feature::Barriers.is_in(level) {
        return Ok(());
    }
    let is_new = |op: &BatchOp<'_>| {
        op.is_barrier()
            || matches!(op, BatchOp::CheckLock { .. } | BatchOp::CheckAbsentSince { .. } | BatchOp::PatchUntil { .. })
    };
    if locked_ops(kind, head).iter().any(is_new) {
        let text = format!("the batch needs feature level {}; the cluster has {level}", Feature::Barriers.level());
        return Err(Failure::Busy { retry_after_ms: 100, text });
    }
    Ok(())
}

/// Returns the operations by which a valid write meets locks. A write of one row counts as a delete.
#[must_use]
pub fn locked_ops(kind: WriteKind, head: &[u8]) -> Vec<BatchOp<'_>> {
    let ops = match kind {
        WriteKind::Batch => codec::decode_borrowed::<Batch<'_>>(head).map(|batch| batch.ops),
        WriteKind::Prepare => codec::decode_borrowed::<Prepare<'_>>(head).map(|prepare| prepare.ops),
        WriteKind::Decide => codec::decode_borrowed::<Decide<'_>>(head).map(|decide| decide.ops),
        WriteKind::Put | WriteKind::Delete | WriteKind::Change => codec::decode_borrowed_prefix::<KeyPrefix<'_>>(head)
            .map(|(KeyPrefix { key, .. }, _)| vec![BatchOp::Delete { key, condition: Condition::Always }]),
        _ => Ok(vec![]),
    };
    ops.unwrap_or_default()
}

/// Returns whether a command is within the limits. Front ends check them first, and name the one that is exceeded.
fn is_valid_for_etcd(command: &EtcdCommand<'_>) -> bool {
    let is_valid_step = |step: &Step<'_>| match step {
        Step::If { compares, .. } => compares.iter().all(|compare| Keys::fits(compare.keys)),
        Step::Put { key, value, .. } => {
            (1..=etcd::KEY_BYTES_MAX).contains(&key.len())
                && !key.starts_with(reserved::PREFIX)
                && value.len() <= etcd::VALUE_BYTES_MAX
        }
        Step::Delete(keys) => keys.fits(),
        Step::Skip(_) | Step::CheckRevision(_) => true,
    };
    match command {
        EtcdCommand::Txn(steps) => steps.len() <= etcd::STEPS_MAX && steps.iter().all(is_valid_step),
        EtcdCommand::Grant { lease, ttl_s } => *lease != 0 && (1..=etcd::TTL_S_MAX).contains(ttl_s),
        EtcdCommand::Enable | EtcdCommand::Compact { .. } | EtcdCommand::Renew { .. } | EtcdCommand::Revoke { .. } => {
            true
        }
    }
}

fn check_changes(ops: &[ChangeOp], tail_bytes: usize) -> Result<(), Failure> {
    if ops.is_empty() || ops.len() > CHANGE_OPS_MAX {
        let text = format!("{} changes of a row; 1 to {CHANGE_OPS_MAX} can be done in one step", ops.len());
        return Err(Failure::refusal(RefusalCode::BatchLimits, text));
    }
    check_value(tail_bytes)?;
    let values: usize = ops.iter().map(|op| op.value_bytes() as usize).sum();
    if values != tail_bytes {
        let text = format!("the request carries {tail_bytes} bytes of values, its changes name {values}");
        return Err(Failure::refusal(RefusalCode::Malformed, text));
    }
    ops.iter().try_for_each(|op| match op {
        ChangeOp::Expire { expiry, .. } => check_expiry(*expiry),
        _ => Ok(()),
    })
}

fn check_expiry(expiry: Expiry) -> Result<(), Failure> {
    if expiry == (Expiry::After { ms: 0 }) {
        return Err(Failure::refusal(RefusalCode::Malformed, "a row cannot expire after 0 ms; the least is 1"));
    }
    Ok(())
}

fn check_ops(ops: &[BatchOp<'_>], head_bytes: usize, tail_bytes: usize, limits: BatchLimits) -> Result<(), Failure> {
    let BatchLimits { ops_max, bytes_max } = limits;
    if ops.is_empty() || ops.len() > ops_max || head_bytes + tail_bytes > bytes_max {
        return Err(Failure::refusal(
            RefusalCode::BatchLimits,
            format!(
                "the batch has {} operations and {} bytes; it may have 1 to {ops_max} operations and {bytes_max} bytes",
                ops.len(),
                head_bytes + tail_bytes
            ),
        ));
    }
    let mut values = 0_usize;
    for (at, op) in ops.iter().enumerate() {
        let item = |failure: Failure| failure.map_refusal_text(|text| format!("operation {at}: {text}"));
        if op.is_shared_read() != ops[0].is_shared_read() {
            return Err(item(Failure::refusal(
                RefusalCode::Malformed,
                "shared reads cannot be combined with other operations",
            )));
        }
        if op.is_barrier() && ops.len() > 1 {
            return Err(item(Failure::refusal(RefusalCode::Malformed, "it must be the only operation")));
        }
        if op.range().is_none() {
            check_key(op.key()).map_err(item)?;
        }
        check_condition(op.condition()).map_err(item)?;
        if let Some(bytes) = op.value_bytes() {
            check_value(bytes).map_err(item)?;
            values = values.saturating_add(bytes);
        }
        if let Some(expiry) = op.expiry() {
            check_expiry(expiry).map_err(item)?;
        }
    }
    check_ranges(ops)?;
    if let Some((first, second)) = duplicate_key(ops) {
        return Err(Failure::refusal(
            RefusalCode::BatchLimits,
            format!("operation {second} has the key of operation {first}; a batch may write a key only once"),
        ));
    }
    if values != tail_bytes {
        return Err(Failure::refusal(
            RefusalCode::Malformed,
            format!("the batch carries {tail_bytes} bytes of values, its operations name {values}"),
        ));
    }
    Ok(())
}

fn check_ranges(ops: &[BatchOp<'_>]) -> Result<(), Failure> {
    let (mut ranges, mut rows) = (0, 0_usize);
    for op in ops {
        let (range, range_rows) = match *op {
            BatchOp::CheckRange { range, rows } => (range, rows.rows),
            BatchOp::LockRange { range, .. } | BatchOp::CheckLock { range, .. } => (range, 0),
            BatchOp::ReadRange { range, rows_max, bytes_max, .. }
                if rows_max > 0 && bytes_max as usize <= BATCH_BYTES_MAX =>
            {
                (range, rows_max)
            }
            BatchOp::ReadRange { .. } => {
                let text =
                    format!("a range is read with a limit of at least 1 row and at most {BATCH_BYTES_MAX} bytes");
                return Err(Failure::refusal(RefusalCode::BatchLimits, text));
            }
            _ => continue,
        };
        // A bound may be one byte longer than a key: a zero byte is appended to continue after a key.
        if range.start.len().max(range.end.map_or(0, <[u8]>::len)) > KEY_BYTES_MAX + 1 {
            let text = format!("a bound of a range is longer than {KEY_BYTES_MAX} bytes");
            return Err(Failure::refusal(RefusalCode::KeyTooLarge, text));
        }
        ranges += 1;
        rows = rows.saturating_add(range_rows as usize);
    }
    if ranges > BATCH_RANGES_MAX || rows > RANGE_ROWS_MAX {
        let text = format!(
            "the transaction has {ranges} ranges with {rows} rows; the limits are {BATCH_RANGES_MAX} ranges and {RANGE_ROWS_MAX} rows"
        );
        return Err(Failure::refusal(RefusalCode::BatchLimits, text));
    }
    Ok(())
}

/// Returns the first two operations that write the same key.
fn duplicate_key(ops: &[BatchOp<'_>]) -> Option<(usize, usize)> {
    if ops.len() <= FEW_OPS {
        let earlier = |at: usize| {
            ops[..at].iter().position(|op| op.key() == ops[at].key() && op.is_write() && ops[at].is_write())
        };
        return (1..ops.len()).find_map(|at| Some((earlier(at)?, at)));
    }
    let mut keys: Vec<(&[u8], usize)> =
        ops.iter().zip(0..).filter(|(op, _)| op.is_write()).map(|(op, at)| (op.key(), at)).collect();
    keys.sort_unstable();
    let duplicates = keys.windows(2).filter(|pair| pair[0].0 == pair[1].0);
    duplicates.map(|pair| (pair[0].1, pair[1].1)).min_by_key(|(_, second)| *second)
}

fn check_id(id: Option<&RetryId>) -> Result<(), Failure> {
    match id {
        Some(RetryId::Write(id)) if id.sequence <= id.answered => Err(Failure::refusal(
            RefusalCode::Malformed,
            format!(
                "invalid write id: client {}, sequence {}, answered {}; the sequence must be above answered",
                id.client, id.sequence, id.answered
            ),
        )),
        Some(_) | None => Ok(()),
    }
}

/// Checks the length of a key.
///
/// # Errors
/// A refusal with the limit.
pub fn check_key(key: &[u8]) -> Result<(), Failure> {
    match key.len() {
        0 => Err(Failure::refusal(RefusalCode::KeyEmpty, "the key is empty")),
        1..=KEY_BYTES_MAX => Ok(()),
        length => Err(Failure::refusal(
            RefusalCode::KeyTooLarge,
            format!("the key is {length} bytes; the limit is {KEY_BYTES_MAX}"),
        )),
    }
}

fn check_value(length: usize) -> Result<(), Failure> {
    if length > VALUE_BYTES_MAX {
        return Err(Failure::refusal(
            RefusalCode::ValueTooLarge,
            format!("the value is {length} bytes; the limit is {VALUE_BYTES_MAX}"),
        ));
    }
    Ok(())
}

fn check_condition(condition: Condition<'_>) -> Result<(), Failure> {
    match condition {
        Condition::Value(value) if value.len() > CONDITION_BYTES_MAX => Err(Failure::refusal(
            RefusalCode::ValueTooLarge,
            format!("the condition's value is {} bytes; the limit is {CONDITION_BYTES_MAX}", value.len()),
        )),
        Condition::Value(_) | Condition::Always | Condition::Absent | Condition::Present | Condition::Version(_) => {
            Ok(())
        }
    }
}
