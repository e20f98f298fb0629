//! The one rule for writes above a quota and on a full disk: a write that frees space, or only maintains what exists, passes. Pure.

use crate::machine::{Decide, ENTRY_FIXED_BYTES, WriteKind};
use crate::rows::items::read_items;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use shkv_proto::etcd::{EtcdCommand, EtcdWrite, Step};
use shkv_proto::idempotency::RETENTION_MS;
use shkv_proto::message::{
    Batch, BatchOp, Change, ChangeOp, Effect, ExpireIf, Expiry, Failure, Prepare, RetryId, Write,
};
use shkv_proto::reserved::{HiddenRow, is_hidden};
use shkv_proto::{Frame, codec};

/// The key in which Kubernetes notes a revision before it compacts.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";
/// Maximum length of its value, a revision in decimal digits.
const COMPACTION_VALUE_BYTES_MAX: usize = 20;
/// Size up to which the record of an idempotency key counts as small.
const SMALL_RECORD_BYTES_MAX: usize = 4 << 10;

/// A limit that has been reached.
#[derive(Clone, Debug)]
pub struct Limit {
    /// The response to the writes that it refuses.
    pub refusal: Failure,
    /// Whether there is still room for writes that [maintain](Effect::Maintains) rows.
    pub has_margin: bool,
}

/// The limits that a shard has reached.
#[derive(Clone, Debug, Default)]
pub struct Room {
    /// The disk of its leader, or of a follower that the leader needs. It limits all that is stored.
    pub disk: Option<Limit>,
    /// Whether the disk's margin is only its [allowance](crate::disk::allowance), which admitted writes must fit into.
    pub needs_allowance: bool,
    /// The quota of its keyspace, for the rows of clients.
    pub rows: Option<Limit>,
    /// The same quota, for the records of idempotency keys, which clients cannot delete. Its margin has no end: small records
    /// expire, so the rate of requests bounds them.
    pub records: Option<Limit>,
}

/// What a shard stores under a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stored {
    /// No row.
    Nothing,
    /// A row with this value.
    Row(Bytes),
    /// The key belongs to another shard, whose leader admits that part of the batch.
    Elsewhere,
}

impl Stored {
    pub(super) fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Row(value) => Some(value),
            Self::Nothing | Self::Elsewhere => None,
        }
    }
}

/// The effects of a write on the two kinds of stored data.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Effects {
    rows: Effect,
    records: Effect,
}

/// Admits a valid write, or returns the refusal of the limit that it would exceed.
///
/// `stored` need not be atomic with the write: a write that passes as freeing makes no row larger than it has been since the limit
/// was reached.
pub fn admit(frame: &Frame, room: &Room, mut stored: impl FnMut(&[u8]) -> Stored) -> Result<(), Failure> {
    let Effects { rows, records } = match frame.header.kind.declared_effect() {
        Effect::Frees => return Ok(()),
        declared @ (Effect::Maintains | Effect::Grows) => {
            let found = effects(frame, &mut stored).unwrap_or_default();
            Effects { rows: found.rows.min(declared), ..found }
        }
    };
    #[cfg(debug_assertions)]
    let rows =
        if planted(Bug::RemedyRefused) && frame.header.kind != shkv_proto::Kind::Delete { Effect::Grows } else { rows };
    for (limit, effect) in [(&room.disk, rows.max(records)), (&room.rows, rows), (&room.records, records)] {
        match (limit, effect) {
            (None, _) | (_, Effect::Frees) | (Some(Limit { has_margin: true, .. }), Effect::Maintains) => {}
            (Some(limit), Effect::Maintains | Effect::Grows) => return Err(limit.refusal.clone()),
        }
    }
    Ok(())
}

/// Returns what a log entry does to a follower's disk, whatever rows its shard has. [`Effect::Maintains`] means that it
/// stores no new value, but writes a row again.
pub fn effect_of_entry(entry: &[u8]) -> Effect {
    let mut effect = Effect::Frees;
    let of_ops = |ops: &[BatchOp<'_>]| of_ops(ops, None, |_| Stored::Nothing).rows;
    let read = read_items(entry, ENTRY_FIXED_BYTES, |number, head, tail| {
        effect = effect.max(match WriteKind::from_number(number) {
            Some(WriteKind::Put | WriteKind::FillRows | WriteKind::ReshardCopy) => Effect::Grows,
            Some(WriteKind::Batch) => of_ops(&codec::decode_borrowed::<Batch<'_>>(head)?.ops),
            Some(WriteKind::Prepare) => of_ops(&codec::decode_borrowed::<Prepare<'_>>(head)?.ops),
            Some(WriteKind::Decide) => of_ops(&codec::decode_borrowed::<Decide<'_>>(head)?.ops),
            Some(WriteKind::Change) => {
                let change: Change<'_> = codec::decode_borrowed(head)?;
                let renews =
                    change.ops.iter().any(|op| matches!(op, ChangeOp::Expire { .. } | ChangeOp::Splice { .. }));
                of_change(&change, tail.len(), None).rows.max(if renews { Effect::Maintains } else { Effect::Frees })
            }
            Some(WriteKind::Etcd) => match of_etcd(&codec::decode_borrowed::<EtcdWrite<'_>>(head)?.command) {
                Effect::Frees | Effect::Maintains => Effect::Frees, // the small put that precedes a compaction
                Effect::Grows => Effect::Grows,
            },
            _ => Effect::Frees,
        });
        Ok(())
    });
    if read.is_ok() { effect } else { Effect::Grows }
}

/// Returns the effects of a write; `None` if it is not a valid one.
fn effects(frame: &Frame, mut stored: impl FnMut(&[u8]) -> Stored) -> Option<Effects> {
    let head = &frame.head;
    Some(match WriteKind::from_request(frame.header.kind)? {
        WriteKind::Put => {
            let Write { key, condition, id, .. } = codec::decode_borrowed(head).ok()?;
            of_ops(&[BatchOp::Put { key, value_bytes: frame.tail.len() as u32, condition }], id, stored)
        }
        WriteKind::Delete => of_ops(&[], codec::decode_borrowed::<Write<'_>>(head).ok()?.id, stored),
        WriteKind::Batch | WriteKind::FillRows => {
            let batch: Batch<'_> = codec::decode_borrowed(head).ok()?;
            of_ops(&batch.ops, batch.id, stored)
        }
        WriteKind::Prepare => of_ops(&codec::decode_borrowed::<Prepare<'_>>(head).ok()?.ops, None, stored),
        WriteKind::Change => {
            let change: Change<'_> = codec::decode_borrowed(head).ok()?;
            match is_repetition(change.id, &mut stored) {
                true => Effects::default(),
                false => of_change(&change, frame.tail.len(), stored(change.key).value().map(Bytes::len)),
            }
        }
        WriteKind::Etcd => {
            let write: EtcdWrite<'_> = codec::decode_borrowed(head).ok()?;
            Effects { rows: of_etcd(&write.command), ..Effects::default() }
        }
        // These write no rows, or complete what was admitted before.
        WriteKind::Finish | WriteKind::Advance | WriteKind::Restore | WriteKind::Fence | WriteKind::Close => {
            Effects::default()
        }
        // These are not requests.
        WriteKind::Decide
        | WriteKind::ForgetDecision
        | WriteKind::RecordFailure
        | WriteKind::Rules
        | WriteKind::Clock
        | WriteKind::ResetClock
        | WriteKind::Expire
        | WriteKind::ReshardBegin
        | WriteKind::ReshardCopy
        | WriteKind::ReshardOpen
        | WriteKind::ReshardClose
        | WriteKind::RoutedBy
        | WriteKind::Marks
        | WriteKind::ClearRows
        | WriteKind::EtcdTick => return None,
    })
}

/// Returns whether a write has an idempotency key with an outcome. It only returns that outcome, so a refusal would be untrue.
pub(super) fn is_repetition(id: Option<RetryId>, mut stored: impl FnMut(&[u8]) -> Stored) -> bool {
    let key = id.and_then(RetryId::key);
    key.is_some_and(|key| matches!(stored(&HiddenRow::Outcome.key(key.hash)), Stored::Row(_)))
}

/// Returns the effect of the outcome that a write with an idempotency key records, with the `values_bytes` that it has read.
fn of_outcome(id: Option<RetryId>, values_bytes: impl FnOnce() -> usize) -> Effect {
    match id.and_then(RetryId::key) {
        None => Effect::Frees,
        Some(_) if values_bytes() <= SMALL_RECORD_BYTES_MAX => Effect::Maintains,
        Some(_) => Effect::Grows,
    }
}

fn of_ops(ops: &[BatchOp<'_>], id: Option<RetryId>, mut stored: impl FnMut(&[u8]) -> Stored) -> Effects {
    if is_repetition(id, &mut stored) {
        return Effects::default();
    }
    let read_bytes = |op: &BatchOp<'_>| match op {
        BatchOp::Read { key } => match stored(key) {
            Stored::Nothing => 0,
            Stored::Row(value) => value.len(),
            Stored::Elsewhere => SMALL_RECORD_BYTES_MAX + 1,
        },
        BatchOp::ReadShared { .. } | BatchOp::ReadRange { .. } => SMALL_RECORD_BYTES_MAX + 1,
        _ => 0,
    };
    let mut records = of_outcome(id, || ops.iter().map(read_bytes).sum());
    let stores = |op: &&BatchOp<'_>| op.is_write() && !matches!(op, BatchOp::Delete { .. });
    if ops.iter().filter(stores).any(|op| is_hidden(op.key())) {
        records = Effect::Grows; // front ends write their records by changes
    }
    if !ops.iter().any(|op| stores(&op)) {
        return Effects { rows: Effect::Frees, records };
    }
    let mut added = 0;
    let mut removed = 0;
    for op in ops.iter().filter(|op| op.is_write()) {
        let key_bytes = op.key().len();
        let before = match stored(op.key()) {
            Stored::Nothing => 0,
            Stored::Row(value) => key_bytes + value.len(),
            Stored::Elsewhere => continue,
        };
        let after = match op {
            BatchOp::Put { value_bytes, .. } | BatchOp::PutUntil { value_bytes, .. } => {
                key_bytes + *value_bytes as usize
            }
            BatchOp::Delete { .. } => 0,
            _ => return Effects { rows: Effect::Grows, records }, // the new value is computed when the write is applied
        };
        added += after.saturating_sub(before);
        removed += before.saturating_sub(after);
    }
    // Concurrent batches can all claim the space of the same deleted row, so a batch that moves data needs the margin.
    let rows = match added {
        0 => Effect::Frees,
        added if added <= removed => Effect::Maintains,
        _ => Effect::Grows,
    };
    Effects { rows, records }
}

/// Returns an upper bound of the length of a value after a change; `None` without a row.
pub(super) fn length_after(ops: &[ChangeOp], before: Option<usize>) -> Option<usize> {
    ops.iter().fold(before, |length, op| match *op {
        ChangeOp::Set { value_bytes } => Some(value_bytes as usize),
        ChangeOp::Append { value_bytes } => Some(length.unwrap_or(0).saturating_add(value_bytes as usize)),
        ChangeOp::Splice { replaced_bytes, value_bytes, .. } => {
            Some(length.unwrap_or(0).saturating_sub(replaced_bytes as usize).saturating_add(value_bytes as usize))
        }
        ChangeOp::Add { .. } => Some(usize::MAX),
        ChangeOp::Remove => None,
        ChangeOp::Expire { .. } | ChangeOp::Read | ChangeOp::RefusePrefix { .. } => length,
    })
}

fn of_change(change: &Change<'_>, tail_bytes: usize, before: Option<usize>) -> Effects {
    let after = length_after(&change.ops, before);
    let effect = if after <= before { Effect::Frees } else { Effect::Grows };
    let reads = change.ops.iter().filter(|op| **op == ChangeOp::Read).count();
    // A value that is read and removed only moves into the record.
    let moved_bytes = if after.is_none() { before.unwrap_or(0) } else { 0 };
    let outcome = of_outcome(change.id, || (reads * (before.unwrap_or(0) + tail_bytes)).saturating_sub(moved_bytes));
    if !is_hidden(change.key) {
        return Effects { rows: effect, records: outcome };
    }
    let expires = matches!(
        change.ops.last(),
        Some(ChangeOp::Expire { expiry: Expiry::After { ms: ..=RETENTION_MS }, only: ExpireIf::Always })
    );
    let is_small = expires && after <= Some(SMALL_RECORD_BYTES_MAX);
    let record = if is_small {
        Effect::Maintains
    } else if after.is_none() {
        Effect::Frees
    } else {
        Effect::Grows
    };
    Effects { rows: Effect::Frees, records: record.max(outcome) }
}

/// Each put adds a revision. So does a delete, but the next compaction then frees more.
pub(super) fn of_etcd(command: &EtcdCommand<'_>) -> Effect {
    let of_step = |step: &Step<'_>| match step {
        Step::Put { key: COMPACTION_KEY, value, .. } if value.len() <= COMPACTION_VALUE_BYTES_MAX => Effect::Maintains,
        Step::Put { .. } => Effect::Grows,
        Step::Delete(_) | Step::If { .. } | Step::Skip(_) | Step::CheckRevision(_) => Effect::Frees,
    };
    match command {
        EtcdCommand::Txn(steps) => steps.iter().map(of_step).max().unwrap_or_default(),
        EtcdCommand::Grant { .. } => Effect::Grows,
        EtcdCommand::Enable | EtcdCommand::Compact { .. } | EtcdCommand::Renew { .. } | EtcdCommand::Revoke { .. } => {
            Effect::Frees
        }
    }
}
