//! Operations of a batch whose new value depends on the old one: adds, appends and patches. Deterministic.
//!
//! They are replaced by puts before anything is written or locked. So a prepared transaction cannot fail later, and writes the values
//! that it has reported, even if a row expires in between.

use crate::rows::items::BadEntry;
use crate::rows::view::{OwnedRow, View};
use bytes::{BufMut, Bytes, BytesMut};
use shkv_proto::limits::{BATCH_BYTES_MAX, VALUE_BYTES_MAX};
use shkv_proto::message::{BatchOp, Condition, Expiry, Failure, NEVER, RefusalCode};
use shkv_proto::patch::{self, PatchError};

/// Maximum length of a key in a refusal.
const SHOWN_BYTES_MAX: usize = 64;

/// The operations of a batch and its tail, with a put in place of each add, append and patch.
#[derive(Debug)]
pub struct Resolved<'a> {
    /// The operations.
    pub ops: Vec<BatchOp<'a>>,
    /// The values of the puts, then what followed the values in the original tail.
    pub tail: Bytes,
    /// The result of each add and append, in order: the sum, or the new length.
    pub results: Vec<i64>,
}

/// Replaces adds, appends and patches by puts. Returns `None` if there are none, and a failure if a row's value does not allow its operation.
pub fn resolve<'a>(
    view: &View,
    ops: &[BatchOp<'a>],
    mut tail: &[u8],
) -> Result<Result<Option<Resolved<'a>>, Failure>, BadEntry> {
    let is_edit = |op: &BatchOp<'_>| {
        matches!(op, BatchOp::Add { .. } | BatchOp::Append { .. } | BatchOp::Patch { .. } | BatchOp::PatchUntil { .. })
    };
    if !ops.iter().any(is_edit) {
        return Ok(Ok(None));
    }
    let (mut puts, mut values, mut results) = (Vec::with_capacity(ops.len()), BytesMut::new(), Vec::new());
    for (op, operation) in ops.iter().zip(0..) {
        let operand = tail.split_off(..op.value_bytes().unwrap_or(0));
        let operand =
            operand.ok_or_else(|| BadEntry::new("its values have fewer bytes than its operations declare"))?;
        if !is_edit(op) {
            values.put_slice(operand);
            puts.push(*op);
            continue;
        }
        let key = op.key();
        let row = view.row(key).map_err(|error| BadEntry::new(error.to_string()))?;
        let start = values.len();
        let edited = match op {
            BatchOp::Patch { .. } | BatchOp::PatchUntil { .. } => {
                patched(operation, row.as_ref(), operand, &mut values)
            }
            _ => edit(op, row.as_ref().map(|row| &row.value[..]), operand, &mut values).map(|it| results.push(it)),
        };
        if let Err(failure) = edited {
            return Ok(Err(with_key(failure, key)));
        }
        if values.len() > BATCH_BYTES_MAX {
            let text = format!("the rows that the batch writes would have more than {BATCH_BYTES_MAX} bytes");
            return Ok(Err(Failure::refusal(RefusalCode::BatchLimits, text)));
        }
        let (value_bytes, condition) = ((values.len() - start) as u32, Condition::Always);
        let kept = row.filter(|row| row.expires != NEVER).map(|row| Expiry::At { unix_ms: row.expires });
        puts.push(match op.expiry().or(kept) {
            None => BatchOp::Put { key, value_bytes, condition },
            Some(expiry) => BatchOp::PutUntil { key, value_bytes, condition, expiry },
        });
    }
    values.put_slice(tail);
    Ok(Ok(Some(Resolved { ops: puts, tail: values.freeze(), results })))
}

/// Appends the patched value of a row to `out`.
fn patched(operation: u32, row: Option<&OwnedRow>, patch: &[u8], out: &mut BytesMut) -> Result<(), Failure> {
    let other_value = Failure::Condition { operation, version: row.map(|row| row.version) };
    let Some(row) = row else { return Err(other_value) };
    patch::apply(&row.value, patch, out).map_err(|error| match error {
        PatchError::OtherValue => other_value,
        PatchError::Malformed => Failure::refusal(RefusalCode::Malformed, "the patch does not fit the value"),
    })
}

/// Appends the new value of a row to `out`, and returns the result of the operation.
fn edit(op: &BatchOp<'_>, before: Option<&[u8]>, operand: &[u8], out: &mut BytesMut) -> Result<i64, Failure> {
    if let BatchOp::Add { by, .. } = op {
        let sum = sum_of(before, *by)?;
        out.put_slice(sum.to_string().as_bytes());
        return Ok(sum);
    }
    let before = before.unwrap_or_default();
    if let BatchOp::Append { refused_prefix: prefix @ [_, ..], .. } = op
        && before.starts_with(prefix)
    {
        return Err(Failure::refused_prefix(prefix));
    }
    let length = before.len() + operand.len();
    if length > VALUE_BYTES_MAX {
        return Err(too_large(length));
    }
    out.put_slice(before);
    out.put_slice(operand);
    Ok(length as i64)
}

/// Adds the key to a refusal. The index of the operation would be that in this shard's part of the batch.
fn with_key(failure: Failure, key: &[u8]) -> Failure {
    failure.map_refusal_text(|text| format!("key \"{}\": {text}", key[..key.len().min(SHOWN_BYTES_MAX)].escape_ascii()))
}

/// Adds to a value that is an integer. A missing value counts as 0.
pub(super) fn sum_of(value: Option<&[u8]>, by: i64) -> Result<i64, Failure> {
    value.map_or(Ok(0), number)?.checked_add(by).ok_or_else(|| {
        let text = format!("the sum would be beyond {} or {}; nothing was added", i64::MIN, i64::MAX);
        Failure::refusal(RefusalCode::Conflict, text)
    })
}

pub(super) fn too_large(length: usize) -> Failure {
    let text = format!("the value would be {length} bytes; the limit is {VALUE_BYTES_MAX}");
    Failure::refusal(RefusalCode::ValueTooLarge, text)
}

/// Parses a value as an integer.
fn number(value: &[u8]) -> Result<i64, Failure> {
    let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| {
        let shown = value[..value.len().min(40)].escape_ascii();
        let text = format!("the value \"{shown}\" is not an integer from {} to {}", i64::MIN, i64::MAX);
        Failure::refusal(RefusalCode::Conflict, text)
    })
}
