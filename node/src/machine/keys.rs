//! The keys of a log entry, for prefetches. An invalid write ends the search silently, because `apply` reports it. Pure.

use super::{BadEntry, Decide, ENTRY_FIXED_BYTES, WriteKind};
use crate::rows::items::read_items;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::etcd::{EtcdCommand, EtcdWrite, Step, rows};
use shkv_proto::message::{Batch, BatchOp, Change, Condition, KeyPrefix, Prepare, RetryId, Write};
use shkv_proto::reserved::HiddenRow;

/// Calls `notify` with the keys of an entry's single-row writes.
pub fn keys_of<'a>(data: &'a [u8], mut notify: impl FnMut(&'a [u8])) {
    let _ = read_items(data, ENTRY_FIXED_BYTES, |number, head, _| {
        if matches!(WriteKind::from_number(number), Some(WriteKind::Put | WriteKind::Delete | WriteKind::Change)) {
            let (prefix, _) = codec::decode_borrowed_prefix::<KeyPrefix<'_>>(head).map_err(BadEntry::from)?;
            notify(prefix.key);
        }
        Ok(())
    });
}

/// Calls `notify` with the keys whose rows are read when an entry is applied. Ranges are omitted.
pub fn keys_read_by(data: &[u8], mut notify: impl FnMut(&[u8])) {
    let _ = read_items(data, ENTRY_FIXED_BYTES, |number, head, _| {
        let Some(kind) = WriteKind::from_number(number) else { return Ok(()) };
        let id = keys_read_by_write(kind, head, &mut notify).map_err(BadEntry::from)?;
        if let Some(key) = id.and_then(RetryId::key) {
            notify(&HiddenRow::Outcome.key(key.hash));
        }
        Ok(())
    });
}

/// Calls `notify` with the keys that a write reads, and returns its id.
fn keys_read_by_write(
    kind: WriteKind,
    head: &[u8],
    notify: &mut impl FnMut(&[u8]),
) -> Result<Option<RetryId>, CodecError> {
    let (ops, id) = match kind {
        WriteKind::Put | WriteKind::Delete => {
            let write: Write<'_> = codec::decode_borrowed(head)?;
            if kind == WriteKind::Delete || write.condition != Condition::Always {
                notify(write.key);
            }
            return Ok(write.id);
        }
        WriteKind::Change => {
            let change: Change<'_> = codec::decode_borrowed(head)?;
            notify(change.key);
            return Ok(change.id);
        }
        WriteKind::Etcd => {
            if let EtcdWrite { command: EtcdCommand::Txn(steps), .. } = codec::decode_borrowed(head)? {
                steps.iter().for_each(|step| keys_read_by_step(step, notify));
            }
            return Ok(None);
        }
        WriteKind::Batch => codec::decode_borrowed(head).map(|batch: Batch<'_>| (batch.ops, batch.id))?,
        WriteKind::Prepare => codec::decode_borrowed(head).map(|prepare: Prepare<'_>| (prepare.ops, None))?,
        WriteKind::Decide => codec::decode_borrowed(head).map(|decide: Decide<'_>| (decide.ops, decide.id))?,
        _ => return Ok(None),
    };
    let is_blind = |op: &BatchOp<'_>| {
        matches!(op, BatchOp::Put { .. } | BatchOp::PutUntil { .. }) && op.condition() == Condition::Always
    };
    ops.iter().filter(|op| op.range().is_none() && !is_blind(op)).for_each(|op| notify(op.key()));
    Ok(id)
}

/// Calls `notify` with the rows that a step of an etcd transaction reads if it is reached.
fn keys_read_by_step(step: &Step<'_>, notify: &mut impl FnMut(&[u8])) {
    let key = match step {
        Step::Put { key, .. } => key,
        Step::Delete(keys) if keys.is_one() => keys.key,
        Step::Delete(_) | Step::If { .. } | Step::Skip(_) | Step::CheckRevision(_) => return,
    };
    notify(key);
    notify(&rows::index_key(key));
}
