//! Operations on the rows of a shard. Deterministic: they have the same result on every replica.

use super::ranges;
use crate::rows::items::BadEntry;
use crate::rows::range_rows::RangeRows;
use crate::rows::view::View;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::{BufMut, Bytes, BytesMut};
use shkv_proto::limits::{BATCH_BYTES_MAX, KEY_BYTES_MAX};
use shkv_proto::message::{BatchOp, Condition, Failure, NEVER, RefusalCode, RowRead, TxnId};
use shkv_proto::{ShardId, codec};

/// The rows that a batch has read, in order, and their concatenated values.
pub type Reads = (Vec<Option<RowRead>>, BytesMut);

/// Returns the error of the first condition that does not hold. Called before any operation is applied.
pub fn check_conditions(view: &View, ops: &[BatchOp<'_>]) -> Result<Option<Failure>, BadEntry> {
    for (op, operation) in ops.iter().zip(0..) {
        if let Some(failure) = check_condition(view, operation, op.key(), op.condition())? {
            return Ok(Some(failure));
        }
        let holds = match *op {
            BatchOp::CheckLock { txn, .. } => view.state.locks.hold_ms(&txn).is_some(),
            BatchOp::CheckAbsentSince { key, revision } => was_absent_since(view, key, revision)?,
            _ => true,
        };
        if !holds {
            return Ok(Some(Failure::Condition { operation, version: None }));
        }
    }
    Ok(None)
}

/// Returns whether a key that has no row has certainly had none since a revision.
fn was_absent_since(view: &View, key: &[u8], revision: u64) -> Result<bool, BadEntry> {
    #[cfg(debug_assertions)]
    if planted(Bug::RemovalsIgnored) {
        return Ok(true);
    }
    let expired = view.head_with_expired(key).map_err(|error| BadEntry::new(error.to_string()))?;
    Ok(view.state.removals.last(key) <= revision && expired.is_none_or(|row| row.version <= revision))
}

/// Returns an error if a condition does not hold. Reads the row only if there is a condition.
pub fn check_condition(
    view: &View,
    operation: u32,
    key: &[u8],
    condition: Condition<'_>,
) -> Result<Option<Failure>, BadEntry> {
    if condition == Condition::Always {
        return Ok(None);
    }
    if !matches!(condition, Condition::Value(_)) {
        let version = view.version(key).map_err(|error| BadEntry::new(error.to_string()))?;
        return Ok(check_condition_of(operation, condition, version.map(|version| (version, &[][..]))));
    }
    let found = view.get(key).map_err(|error| BadEntry::new(error.to_string()))?;
    Ok(check_condition_of(operation, condition, found.as_ref().map(|(version, value)| (*version, &value[..]))))
}

/// Returns an error if a condition does not hold for this version and value.
pub fn check_condition_of(operation: u32, condition: Condition<'_>, found: Option<(u64, &[u8])>) -> Option<Failure> {
    let version = found.map(|(version, _)| version);
    (!condition.holds(found)).then_some(Failure::Condition { operation, version })
}

/// What the results of a batch depend on besides its operations.
#[derive(Clone, Copy, Debug)]
pub struct ReadContext<'a> {
    /// Bytes that were read from other shards.
    pub other_bytes: usize,
    /// The results of the adds and appends.
    pub edit_results: &'a [i64],
    /// Whether a checked range has the digest of its rows as its result, which the coordinator compares.
    pub returns_digests: bool,
}

/// Returns the results of a batch's operations. Returns an error if their values, together with those from other shards, exceed the limit
/// of a batch.
pub fn read_ops(
    view: &View,
    ops: &[BatchOp<'_>],
    context: ReadContext<'_>,
) -> Result<Result<Reads, Failure>, BadEntry> {
    let (mut rows, mut values) = (Vec::new(), BytesMut::new());
    let mut edit_results = context.edit_results.iter();
    for op in ops {
        let start = values.len();
        let version = match *op {
            BatchOp::Read { key } => {
                view.get(key).map_err(|error| BadEntry::new(error.to_string()))?.map(|(version, value)| {
                    values.put_slice(&value);
                    version
                })
            }
            BatchOp::ReadShared { key } => {
                view.row(key).map_err(|error| BadEntry::new(error.to_string()))?.map(|row| {
                    values.put_u64_le(row.expires);
                    values.put_slice(&row.value);
                    row.version
                })
            }
            BatchOp::Add { .. } | BatchOp::Append { .. } => edit_results.next().map(|result| {
                values.put_slice(result.to_string().as_bytes());
                0
            }),
            BatchOp::ReadRange { range, reverse, keys_only, rows_max, bytes_max } => {
                let rows = RangeRows { range, reverse, keys_only, rows_max: rows_max as usize };
                ranges::read(view, rows, bytes_max as usize, &mut values)?;
                Some(0)
            }
            BatchOp::CheckRange { range, rows: expected } if context.returns_digests => {
                values.put_slice(&codec::encode(&ranges::digest(view, range, expected)?)?);
                Some(0)
            }
            BatchOp::CheckRange { .. }
            | BatchOp::Put { .. }
            | BatchOp::PutUntil { .. }
            | BatchOp::Patch { .. }
            | BatchOp::PatchUntil { .. }
            | BatchOp::Delete { .. }
            | BatchOp::Check { .. }
            | BatchOp::Clear
            | BatchOp::LockRange { .. }
            | BatchOp::CheckLock { .. }
            | BatchOp::CheckAbsentSince { .. } => continue,
        };
        let row = version.map(|version| RowRead { version, value_bytes: (values.len() - start) as u32 });
        rows.push(row);
        if let Err(failure) = check_read_bytes(context.other_bytes + values.len()) {
            return Ok(Err(failure));
        }
    }
    Ok(Ok((rows, values)))
}

/// Checks the total size of the rows that a batch reads.
///
/// # Errors
/// A refusal with the limit. It names no operation, because a shard has only its own part of a batch, in which the operations have other
/// indexes.
pub fn check_read_bytes(bytes: usize) -> Result<(), Failure> {
    if bytes > BATCH_BYTES_MAX {
        let text = format!("the rows that the batch reads are more than {BATCH_BYTES_MAX} bytes; read fewer at once");
        return Err(Failure::refusal(RefusalCode::BatchLimits, text));
    }
    Ok(())
}

/// Returns the number of rows that the deletes of a batch would remove.
pub fn count_removed(view: &View, ops: &[BatchOp<'_>]) -> Result<u32, BadEntry> {
    let mut removed = 0;
    for op in ops {
        if let BatchOp::Delete { key, .. } = op {
            removed += u32::from(view.version(key).map_err(|error| BadEntry::new(error.to_string()))?.is_some());
        }
    }
    Ok(removed)
}

/// Applies the writes of a batch. Takes the values of the puts from the front of `tail`. Returns the number of deleted rows, or 0 unless
/// `count_deleted` is set.
pub fn write_ops(view: &mut View, ops: &[BatchOp<'_>], tail: &mut Bytes, count_deleted: bool) -> Result<u32, BadEntry> {
    let mut removed = 0;
    for op in ops {
        let length = op.value_bytes().unwrap_or(0);
        if length > tail.len() {
            return Err(BadEntry::new("its values have fewer bytes than its operations declare"));
        }
        let value = tail.split_to(length);
        match op {
            BatchOp::Put { key, .. } => put(view, key, &value, || value.clone())?,
            BatchOp::PutUntil { key, expiry, .. } => {
                put_until(view, key, expiry.at(view.state.clock_ms), &value, || value.clone())?;
            }
            BatchOp::Delete { key, condition: Condition::Absent } => delete_created(view, key)?,
            BatchOp::Delete { key, .. } => removed += delete(view, key, count_deleted)?,
            BatchOp::Add { .. } | BatchOp::Append { .. } | BatchOp::Patch { .. } | BatchOp::PatchUntil { .. } => {
                unreachable!("`edits::resolve` has replaced them by puts")
            }
            BatchOp::Clear => begin_clearing(view),
            BatchOp::Check { .. }
            | BatchOp::LockRange { .. }
            | BatchOp::CheckLock { .. }
            | BatchOp::CheckAbsentSince { .. }
            | BatchOp::Read { .. }
            | BatchOp::CheckRange { .. }
            | BatchOp::ReadShared { .. }
            | BatchOp::ReadRange { .. } => {}
        }
    }
    Ok(removed)
}

/// Writes a row that never expires. `share` returns the value without copying it, as a slice of the log entry.
pub fn put(view: &mut View, key: &[u8], value: &[u8], share: impl FnOnce() -> Bytes) -> Result<(), BadEntry> {
    check_key(key)?;
    view.revision += 1;
    view.put(key, view.revision, value, share);
    view.record_change(key, Some(value), NEVER);
    Ok(())
}

/// Writes a row that expires when the shard clock reaches `expires`, in milliseconds since 1970, or never if that is [`NEVER`].
pub fn put_until(
    view: &mut View,
    key: &[u8],
    expires: u64,
    value: &[u8],
    share: impl FnOnce() -> Bytes,
) -> Result<(), BadEntry> {
    if expires == NEVER {
        return put(view, key, value, share);
    }
    check_key(key)?;
    view.revision += 1;
    view.put_until(key, view.revision, expires, value);
    view.record_change(key, Some(value), expires);
    Ok(())
}

/// Removes an expired row.
pub fn expire(view: &mut View, key: &[u8]) -> Result<(), BadEntry> {
    check_key(key)?;
    view.revision += 1;
    view.delete(key, view.revision);
    view.record_change(key, None, view.state.clock_ms);
    Ok(())
}

/// Checks the length of a key. The leader has checked it before proposing; it is checked again because a memtable cannot store longer keys.
fn check_key(key: &[u8]) -> Result<(), BadEntry> {
    if key.len() > KEY_BYTES_MAX {
        return Err(BadEntry::new(format!("a key is {} bytes; the limit is {KEY_BYTES_MAX}", key.len())));
    }
    Ok(())
}

/// Records that a write has created a row and deleted it again, which a Redis `WATCH` must notice.
pub fn delete_created(view: &mut View, key: &[u8]) -> Result<(), BadEntry> {
    delete(view, key, false)?;
    view.history.mark_created();
    Ok(())
}

/// Deletes a row. Returns 1 if it existed. With `count_deleted` unset, the row is not looked up, and the result is 0.
pub fn delete(view: &mut View, key: &[u8], count_deleted: bool) -> Result<u32, BadEntry> {
    check_key(key)?;
    let stored = if count_deleted { view.head_with_expired(key) } else { Ok(None) };
    let stored = stored.map_err(|error| BadEntry::new(error.to_string()))?;
    if stored.as_ref().is_some_and(|row| row.expires <= view.state.clock_ms) {
        return expire(view, key).map(|()| 0); // no later entry would report its removal
    }
    let existed = stored.is_some();
    view.revision += 1;
    view.delete(key, view.revision);
    match count_deleted && !existed {
        true => view.history.skip(view.revision),
        false => view.record_change(key, None, NEVER),
    }
    Ok(u32::from(existed))
}

/// Applies a committed `Clear`.
fn begin_clearing(view: &mut View) {
    view.revision += 1;
    view.history.skip(view.revision);
    // A batch of one shard has no id of a transaction, and no other one has this revision.
    let txn = view.history.txn().unwrap_or(TxnId { shard: ShardId::SYSTEM, term: 0, number: view.revision });
    view.state.locks.set_clearing(txn, Some(&[]));
}
