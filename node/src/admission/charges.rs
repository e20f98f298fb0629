//! Finds what an admitted write stores, for the [allowance](crate::disk::allowance) of a disk without margin. Pure.

use super::effect::{Stored, is_repetition, length_after, of_etcd};
use crate::disk::allowance::{Charge, ChargeKind};
use crate::machine::WriteKind;
use bytes::Bytes;
use shkv_proto::etcd::EtcdWrite;
use shkv_proto::message::{Batch, BatchOp, Change, ChangeOp, Effect, Prepare, RetryId, Write};
use shkv_proto::{Frame, Kind, codec};

/// Upper bound of the bytes of an outcome or an event, without its values and operations.
const RECORD_FIXED_BYTES: usize = 64;
/// Upper bound of the bytes of a number: the result of an operation in an outcome, or a sum in decimal digits.
const NUMBER_BYTES_MAX: usize = 20;

/// Returns what a valid write stores in a shard whose time of day is `now_ms`.
pub fn charges<'a>(frame: &'a Frame, now_ms: u64, mut stored: impl FnMut(&[u8]) -> Stored) -> Vec<Charge<'a>> {
    let Frame { header, head, tail, .. } = frame;
    // Pops and trims rewrite pages of their collection, and must never be refused.
    if matches!(header.kind, Kind::FreeingBatch | Kind::FreeingPrepare) {
        return Vec::new();
    }
    let charges = match WriteKind::from_request(header.kind) {
        Some(WriteKind::Put) => codec::decode_borrowed(head).map(|Write { key, condition, id, .. }| {
            of_ops(&[BatchOp::Put { key, value_bytes: tail.len() as u32, condition }], id, tail, stored)
        }),
        Some(WriteKind::Delete) => codec::decode_borrowed(head).map(|Write { id, .. }| of_ops(&[], id, tail, stored)),
        Some(WriteKind::Batch | WriteKind::FillRows) => {
            codec::decode_borrowed(head).map(|Batch { ops, id, .. }| of_ops(&ops, id, tail, stored))
        }
        Some(WriteKind::Prepare) => {
            codec::decode_borrowed(head).map(|Prepare { ops, .. }| of_ops(&ops, None, tail, stored))
        }
        Some(WriteKind::Change) => {
            codec::decode_borrowed(head).map(|change: Change<'a>| match is_repetition(change.id, &mut stored) {
                true => Vec::new(),
                false => of_change(&change, tail, stored(change.key).value(), now_ms),
            })
        }
        Some(WriteKind::Etcd) => codec::decode_borrowed(head).map(|EtcdWrite { command, .. }| {
            Vec::from_iter((of_etcd(&command) != Effect::Frees).then(|| record(head.len())))
        }),
        _ => Ok(Vec::new()), // `effects` lists these kinds, which store no rows
    };
    charges.unwrap_or_default()
}

fn record(bytes: usize) -> Charge<'static> {
    Charge { kind: ChargeKind::Record, bytes: RECORD_FIXED_BYTES + bytes }
}

fn row(key: &[u8], value_bytes: usize, keeps_value: bool) -> Charge<'_> {
    let kind = if keeps_value { ChargeKind::Renewal(key) } else { ChargeKind::Value(key) };
    Charge { kind, bytes: key.len().saturating_add(value_bytes) }
}

fn of_ops<'a>(
    ops: &[BatchOp<'a>],
    id: Option<RetryId>,
    mut tail: &[u8],
    mut stored: impl FnMut(&[u8]) -> Stored,
) -> Vec<Charge<'a>> {
    let mut charges = Vec::new();
    if is_repetition(id, &mut stored) {
        return charges;
    }
    for op in ops.iter().filter(|op| op.is_write() && !matches!(op, BatchOp::Delete { .. })) {
        let value = tail.split_off(..op.value_bytes().unwrap_or(0)).unwrap_or_default();
        let before = stored(op.key());
        if before == Stored::Elsewhere {
            continue;
        }
        charges.push(if matches!(op, BatchOp::Put { .. } | BatchOp::PutUntil { .. }) {
            row(op.key(), value.len(), before.value().is_some_and(|before| before == value))
        } else {
            row(op.key(), before.value().map_or(0, Bytes::len) + op.value_bytes().unwrap_or(NUMBER_BYTES_MAX), false)
        });
    }
    if id.and_then(RetryId::key).is_some() {
        let reads = ops.iter().filter(|op| matches!(op, BatchOp::Read { .. }));
        let read_bytes: usize = reads.map(|op| stored(op.key()).value().map_or(0, Bytes::len)).sum();
        charges.push(record(ops.len() * NUMBER_BYTES_MAX + read_bytes));
    }
    charges
}

fn of_change<'a>(change: &Change<'a>, mut tail: &[u8], before: Option<&Bytes>, now_ms: u64) -> Vec<Charge<'a>> {
    let mut is_written = false;
    let mut keeps_value = true;
    let mut read_bytes = 0;
    let value_bytes_max = before.map_or(0, Bytes::len) + tail.len();
    for op in &change.ops {
        let value = tail.split_off(..op.value_bytes() as usize).unwrap_or_default();
        match *op {
            ChangeOp::Set { .. } => {
                is_written = true;
                keeps_value = before.is_some_and(|before| before == value);
            }
            ChangeOp::Splice { replaced_bytes: 0, value_bytes: 0, .. } => is_written = true,
            ChangeOp::Splice { .. } | ChangeOp::Append { .. } | ChangeOp::Add { .. } | ChangeOp::Remove => {
                is_written = true;
                keeps_value = false;
            }
            ChangeOp::Expire { expiry, .. } => is_written |= expiry.at(now_ms) > now_ms, // a past one deletes the row
            ChangeOp::Read => read_bytes += value_bytes_max,
            ChangeOp::RefusePrefix { .. } => {}
        }
    }
    let after = length_after(&change.ops, before.map(Bytes::len)).filter(|_| is_written);
    let outcome = change.id.and_then(RetryId::key).map(|_| record(change.ops.len() * NUMBER_BYTES_MAX + read_bytes));
    after.map(|bytes| row(change.key, bytes, keeps_value)).into_iter().chain(outcome).collect()
}
