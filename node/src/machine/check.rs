//! Validation of writes before they are proposed. A write that passes cannot make its log entry invalid. Pure.

use super::WriteKind;
use crate::rows::locks::{LOCKED_KEYS_MAX, PREPARED_BYTES_MAX};
use shkv_proto::KeyspaceId;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::limits::{
    BATCH_BYTES_MAX, BATCH_OPS_MAX, CHANGE_OPS_MAX, CONDITION_BYTES_MAX, KEY_BYTES_MAX, LARGE_BATCH_BYTES_MAX,
    LARGE_BATCH_LEVEL, LARGE_BATCH_OPS_MAX, VALUE_BYTES_MAX,
};
use shkv_proto::message::{
    Advance, Batch, BatchOp, Change, ChangeOp, Condition, Expiry, Failure, Fence, Finish, Prepare, REVISION_JUMP_MAX,
    RefusalCode, Renumber, Restore, Write, WriteId,
};

/// Maximum length of the text that identifies a restore.
const MOMENT_BYTES_MAX: usize = 256;
/// In batches of up to this many operations, duplicate keys are found without sorting.
const FEW_OPS: usize = 12;

/// Whether a write affects one shard or several.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteScope {
    /// All keys are in the shard that received the request.
    OneShard,
    /// Some keys are in other shards, so the batch needs two-phase commit.
    SeveralShards,
}

/// The limits of a batch, or of its part in one shard.
#[derive(Clone, Copy)]
struct BatchLimits {
    ops_max: usize,
    /// Head and tail together.
    bytes_max: usize,
}

impl BatchLimits {
    /// Returns the limits that every feature level has, for this many bytes of keys and values.
    fn with_bytes(bytes_max: usize) -> Self {
        Self { ops_max: BATCH_OPS_MAX, bytes_max: bytes_max + BATCH_OPS_MAX * 64 }
    }

    /// Returns these limits if the feature level allows large batches.
    fn at_level(self, level: u32) -> Self {
        if level >= LARGE_BATCH_LEVEL { self } else { Self::with_bytes(BATCH_BYTES_MAX) }
    }
}

/// Checks a write at the cluster's feature level. `check_key_owner` returns an error if a valid key does not belong to the shard.
///
/// # Errors
/// A refusal that names the violated limit and, in a batch, the operation. The error of `check_key_owner` if a key belongs to another
/// shard; for a batch, only if all its keys do.
pub fn check(
    kind: WriteKind,
    head: &[u8],
    tail: &[u8],
    level: u32,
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
            check_ops(&batch.ops, head.len(), tail.len(), limits.at_level(level))?;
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
            check_ops(&prepare.ops, head.len(), tail.len(), limits.at_level(level))?;
            prepare.ops.iter().try_for_each(|op| check_key_owner(prepare.keyspace, op.key()))?;
            Ok(WriteScope::OneShard)
        }
        WriteKind::FillRows => {
            let batch: Batch<'_> = codec::decode_borrowed(head).map_err(malformed)?;
            check_id(batch.id.as_ref())?;
            // A row may exceed the size limit of a batch. Such a row is restored in a batch with one operation.
            let bytes_max = if batch.ops.len() == 1 { VALUE_BYTES_MAX + KEY_BYTES_MAX } else { BATCH_BYTES_MAX };
            check_ops(&batch.ops, head.len(), tail.len(), BatchLimits::with_bytes(bytes_max))?;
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
        // Proposed only by the node itself.
        WriteKind::Decide
        | WriteKind::RoutedBy
        | WriteKind::ForgetDecision
        | WriteKind::RecordFailure
        | WriteKind::Rules
        | WriteKind::Clock
        | WriteKind::Expire
        | WriteKind::ReshardBegin
        | WriteKind::ReshardCopy
        | WriteKind::ReshardOpen
        | WriteKind::ReshardClose => Ok(WriteScope::OneShard),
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

/// Returns whether a write may need more disk space, because it writes rows. Such writes are refused on a full disk.
#[must_use]
pub fn needs_disk_space(kind: WriteKind, head: &[u8]) -> bool {
    let puts = |ops: &[BatchOp<'_>]| ops.iter().any(|op| op.value_bytes().is_some());
    let grows = |op: &ChangeOp| !matches!(op, ChangeOp::Remove | ChangeOp::Read | ChangeOp::RefusePrefix { .. });
    match kind {
        WriteKind::Put | WriteKind::Decide | WriteKind::ReshardCopy => true,
        // An invalid head is refused elsewhere.
        WriteKind::Batch | WriteKind::FillRows => {
            codec::decode_borrowed::<Batch<'_>>(head).is_ok_and(|batch| puts(&batch.ops))
        }
        WriteKind::Prepare => codec::decode_borrowed::<Prepare<'_>>(head).is_ok_and(|prepare| puts(&prepare.ops)),
        WriteKind::Change => codec::decode_borrowed::<Change<'_>>(head).is_ok_and(|it| it.ops.iter().any(grows)),
        WriteKind::Delete
        | WriteKind::Finish
        | WriteKind::ForgetDecision
        | WriteKind::RecordFailure
        | WriteKind::Rules
        | WriteKind::Clock
        | WriteKind::Expire
        | WriteKind::ReshardBegin
        | WriteKind::ReshardOpen
        | WriteKind::ReshardClose
        | WriteKind::Advance
        | WriteKind::Restore
        | WriteKind::Fence
        | WriteKind::RoutedBy => false,
    }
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
        let item = |failure| match failure {
            Failure::Refusal { code, text } => Failure::Refusal { code, text: format!("operation {at}: {text}") },
            other => other,
        };
        check_key(op.key()).map_err(item)?;
        check_condition(op.condition()).map_err(item)?;
        if let Some(bytes) = op.value_bytes() {
            check_value(bytes).map_err(item)?;
            values = values.saturating_add(bytes);
        }
        if let BatchOp::PutUntil { expiry, .. } = op {
            check_expiry(*expiry).map_err(item)?;
        }
    }
    if let Some((first, second)) = duplicate_key(ops) {
        return Err(Failure::refusal(
            RefusalCode::BatchLimits,
            format!("operation {second} has the key of operation {first}; a batch may name a key only once"),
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

/// Returns the first two operations with the same key.
fn duplicate_key(ops: &[BatchOp<'_>]) -> Option<(usize, usize)> {
    if ops.len() <= FEW_OPS {
        let earlier = |at: usize| ops[..at].iter().position(|op| op.key() == ops[at].key());
        return (1..ops.len()).find_map(|at| Some((earlier(at)?, at)));
    }
    let mut keys: Vec<(&[u8], usize)> = ops.iter().map(BatchOp::key).zip(0..).collect();
    keys.sort_unstable();
    let duplicates = keys.windows(2).filter(|pair| pair[0].0 == pair[1].0);
    duplicates.map(|pair| (pair[0].1, pair[1].1)).min_by_key(|(_, second)| *second)
}

fn check_id(id: Option<&WriteId>) -> Result<(), Failure> {
    match id {
        Some(id) if id.client == 0 || id.sequence <= id.answered => Err(Failure::refusal(
            RefusalCode::Malformed,
            format!(
                "invalid write id: client {}, sequence {}, answered {}; the client must not be 0, and the sequence must be above answered",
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
