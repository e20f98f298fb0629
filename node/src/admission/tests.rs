//! Tests of the rule for writes above a limit.

use super::charges;
use super::effect::{Limit, Room, Stored, admit};
use super::quotas::Quotas;
use crate::Tuning;
use crate::disk::allowance::ChargeKind;
use crate::disk::data_dir::LocalDataDir;
use crate::disk::space::DiskSpace;
use crate::log::EntryId;
use crate::replica_view::ReplicaView;
use crate::rows::shard_state::ShardState;
use crate::rows::store::FlushedRows;
use crate::rows::view::View;
use shkv_proto::etcd::{EtcdCommand, EtcdWrite, Keys, Step};
use shkv_proto::idempotency::{RETENTION_MS, RequestKey};
use shkv_proto::map::Part;
use shkv_proto::message::{
    Batch, BatchOp, Change, ChangeOp, Condition, Effect, ExpireIf, Expiry, Failure, Quota, RefusalCode, RetryId, Write,
};
use shkv_proto::reserved::HiddenRow;
use shkv_proto::{Frame, Header, KeyspaceId, Kind, ReplicaId, ShardId, codec};
use std::sync::Arc;

const KEYSPACE: KeyspaceId = KeyspaceId(1);
const NEW_KEY: RequestKey = RequestKey { hash: 1, fingerprint: 1 };
const USED_KEY: RequestKey = RequestKey { hash: 2, fingerprint: 2 };
const RETAIN: ChangeOp = ChangeOp::Expire { expiry: Expiry::After { ms: RETENTION_MS }, only: ExpireIf::Always };

fn stored(key: &[u8]) -> Stored {
    match key {
        b"small" => Stored::Row(vec![0; 10].into()),
        b"large" => Stored::Row(vec![0; 100_000].into()),
        b"remote" => Stored::Elsewhere,
        _ if key == HiddenRow::Outcome.key(USED_KEY.hash) => Stored::Row(vec![0; 20].into()),
        _ => Stored::Nothing,
    }
}

/// Returns the effect of a write, as judged by the limit that `room_with` sets.
fn effect_at(frame: &Frame, room_with: fn(Option<Limit>) -> Room) -> Effect {
    let passes = |has_margin| {
        let limit = Limit { refusal: Failure::refusal(RefusalCode::DiskFull, "full"), has_margin };
        admit(frame, &room_with(Some(limit)), stored).is_ok()
    };
    match [false, true].map(passes) {
        [true, _] => Effect::Frees,
        [false, true] => Effect::Maintains,
        [false, false] => Effect::Grows,
    }
}

/// Returns the effects on the rows and on the records. Asserts that the disk has the greater one.
fn effects(frame: &Frame) -> (Effect, Effect) {
    let rows = effect_at(frame, |rows| Room { rows, ..Room::default() });
    let records = effect_at(frame, |records| Room { records, ..Room::default() });
    assert_eq!(effect_at(frame, |disk| Room { disk, ..Room::default() }), rows.max(records));
    (rows, records)
}

fn frame(kind: Kind, head: &impl serde::Serialize, tail_bytes: usize) -> Frame {
    Frame::new(Header::new(kind), codec::encode(head).unwrap(), vec![0; tail_bytes])
}

fn write(kind: Kind, key: &[u8], value_bytes: usize, id: Option<RetryId>) -> Frame {
    frame(kind, &Write { keyspace: KEYSPACE, key, condition: Condition::Always, id }, value_bytes)
}

fn change(key: &[u8], ops: &[ChangeOp], id: Option<RetryId>) -> Frame {
    let tail_bytes = ops.iter().map(|op| op.value_bytes() as usize).sum();
    let change = Change { keyspace: KEYSPACE, key, condition: Condition::Always, ops: ops.to_vec(), id };
    frame(Kind::Change, &change, tail_bytes)
}

fn batch(kind: Kind, ops: &[BatchOp<'_>], id: Option<RetryId>) -> Frame {
    frame(kind, &Batch { keyspace: KEYSPACE, ops: ops.to_vec(), id }, 0)
}

fn put(key: &[u8], value_bytes: u32) -> BatchOp<'_> {
    BatchOp::Put { key, value_bytes, condition: Condition::Always }
}

#[test]
fn write_passes_if_it_makes_no_row_larger() {
    let splice = |replaced_bytes, value_bytes| ChangeOp::Splice { at: 0, replaced_bytes, value_bytes };
    let delete = BatchOp::Delete { key: b"large", condition: Condition::Always };
    for (index, (frame, expected)) in [
        (write(Kind::Delete, b"small", 0, None), Effect::Frees),
        (write(Kind::Put, b"small", 10, None), Effect::Frees),
        (write(Kind::Put, b"small", 11, None), Effect::Grows),
        (write(Kind::Put, b"new", 0, None), Effect::Grows),
        (change(b"small", &[RETAIN], None), Effect::Frees),
        (change(b"new", &[RETAIN], None), Effect::Frees),
        (change(b"small", &[splice(4, 4)], None), Effect::Frees),
        (change(b"small", &[splice(4, 5)], None), Effect::Grows),
        (change(b"new", &[splice(0, 0)], None), Effect::Grows),
        (change(b"small", &[ChangeOp::Remove, ChangeOp::Set { value_bytes: 11 }], None), Effect::Grows),
        (change(b"small", &[ChangeOp::Append { value_bytes: 1 }], None), Effect::Grows),
        (change(b"small", &[ChangeOp::Add { by: 1 }], None), Effect::Grows),
        (batch(Kind::Batch, &[put(b"small", 3), delete, put(b"remote", 9)], None), Effect::Frees),
        (batch(Kind::Batch, &[delete, put(b"new", 100_000)], None), Effect::Maintains),
        (batch(Kind::Batch, &[delete, put(b"new", 200_000)], None), Effect::Grows),
        (batch(Kind::MaintainingBatch, &[put(b"new", 1)], None), Effect::Maintains),
        (batch(Kind::FreeingBatch, &[put(b"new", 1)], None), Effect::Frees),
        (batch(Kind::ReplacingBatch, &[put(b"new", 1)], None), Effect::Frees),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(effects(&frame), (expected, Effect::Frees), "write {index}");
    }
}

#[test]
fn write_is_charged_only_for_what_it_stores() {
    use ChargeKind::{Record, Renewal, Value};
    const NOW_MS: u64 = 1_000;
    let guard = ChangeOp::RefusePrefix { value_bytes: 3 };
    let past = ChangeOp::Expire { expiry: Expiry::At { unix_ms: NOW_MS }, only: ExpireIf::Always };
    let ops = vec![put(b"remote", 2), put(b"small", 10), put(b"large", 1)];
    let mut three_puts = batch(Kind::Batch, &ops, None);
    three_puts.tail = [&[1; 2][..], &[0; 10], &[1]].concat().into();
    for (index, (frame, expected)) in [
        (change(b"small", &[guard, RETAIN], None), vec![(Renewal(b"small"), 15)]),
        (change(b"small", &[guard, ChangeOp::Set { value_bytes: 10 }, RETAIN], None), vec![(Renewal(b"small"), 15)]),
        (change(b"small", &[ChangeOp::Set { value_bytes: 9 }], None), vec![(Value(b"small"), 14)]),
        (change(b"large", &[guard, past], None), vec![]),
        (change(b"large", &[ChangeOp::Read], None), vec![]),
        (change(b"large", &[ChangeOp::Read, ChangeOp::Remove], None), vec![]),
        (change(b"new", &[RETAIN], None), vec![]),
        (write(Kind::Put, b"large", 1, None), vec![(Value(b"large"), 6)]),
        (write(Kind::Put, b"large", 1, Some(RetryId::Key(USED_KEY))), vec![]),
        (write(Kind::Delete, b"large", 0, None), vec![]),
        (write(Kind::Delete, b"large", 0, Some(RetryId::Key(NEW_KEY))), vec![(Record, 64)]),
        (three_puts, vec![(Renewal(b"small"), 15), (Value(b"large"), 6)]),
        (batch(Kind::MaintainingBatch, &[put(b"new", 0)], None), vec![(Value(b"new"), 3)]),
        (batch(Kind::ReplacingBatch, &[put(b"new", 0)], None), vec![(Value(b"new"), 3)]),
        (batch(Kind::FreeingBatch, &[put(b"new", 0)], None), vec![]),
    ]
    .into_iter()
    .enumerate()
    {
        let found = charges(&frame, NOW_MS, stored).into_iter().map(|charge| (charge.kind, charge.bytes));
        assert_eq!(Vec::from_iter(found), expected, "write {index}");
    }
}

#[test]
fn only_small_expiring_records_pass_their_limit() {
    let id = Some(RetryId::Key(NEW_KEY));
    let claim = HiddenRow::Claim.key(1);
    let append = |value_bytes| ChangeOp::Append { value_bytes };
    for (index, (frame, expected)) in [
        (write(Kind::Delete, b"small", 0, id), Effect::Maintains),
        (change(b"large", &[ChangeOp::Read, ChangeOp::Remove], id), Effect::Maintains),
        (change(b"large", &[ChangeOp::Read], id), Effect::Grows),
        (batch(Kind::Batch, &[BatchOp::Read { key: b"small" }], id), Effect::Maintains),
        (batch(Kind::Batch, &[BatchOp::Read { key: b"large" }], id), Effect::Grows),
        (change(&claim, &[append(8), RETAIN], None), Effect::Maintains),
        (change(&claim, &[append(8)], None), Effect::Grows),
        (change(&claim, &[append(100_000), RETAIN], None), Effect::Grows),
        (write(Kind::Put, b"new", 5, Some(RetryId::Key(USED_KEY))), Effect::Frees),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(effects(&frame), (Effect::Frees, expected), "write {index}");
    }
    assert_eq!(effects(&write(Kind::Put, &claim, 1, None)).1, Effect::Grows);
}

#[test]
fn etcd_keyspace_can_be_compacted_above_its_quota() {
    let put = |key, value| Step::Put { key, value, keeps_value: false, lease: None };
    for (command, expected) in [
        (EtcdCommand::Txn(vec![put(b"compact_rev_key", b"1234")]), Effect::Maintains),
        (EtcdCommand::Txn(vec![put(b"compact_rev_key", &[0; 99])]), Effect::Grows),
        (EtcdCommand::Txn(vec![put(b"small", b"")]), Effect::Grows),
        (EtcdCommand::Txn(vec![Step::Delete(Keys::ALL)]), Effect::Frees),
        (EtcdCommand::Compact { revision: 4 }, Effect::Frees),
        (EtcdCommand::Renew { lease: 1 }, Effect::Frees),
        (EtcdCommand::Grant { lease: 1, ttl_s: 5 }, Effect::Grows),
    ] {
        let write = EtcdWrite { keyspace: KEYSPACE, command, id: None };
        assert_eq!(effects(&frame(Kind::EtcdWrite, &write, 0)).0, expected, "{write:?}");
    }
}

#[test]
fn margin_starts_at_the_size_that_reached_the_quota() {
    const MIB: u64 = 1 << 20;
    let quotas = Quotas::default();
    let has_margin = |at_s: u64, bytes| {
        quotas.replace(vec![Quota { keyspace: KEYSPACE, bytes_max: MIB, bytes }], at_s * 1_000_000_000, |_| 0);
        quotas.limit(KEYSPACE).map(|limit| limit.has_margin)
    };
    assert_eq!(has_margin(0, Some(MIB - 1)), None);
    assert_eq!(has_margin(1, Some(2 * MIB)), Some(true));
    assert_eq!(has_margin(3, Some(50 * MIB)), Some(true), "these writes were admitted below the quota");
    assert_eq!(has_margin(9, Some(51 * MIB - 1)), Some(true));
    assert_eq!(has_margin(10, Some(51 * MIB)), Some(false));
    assert_eq!(has_margin(99, None), Some(false), "a new balancer has no sizes yet");
    assert_eq!(has_margin(100, Some(40 * MIB)), Some(true));
}

#[tokio::test]
async fn leader_refuses_only_after_it_has_applied_its_log() {
    let space =
        Arc::new(DiskSpace::new(Arc::new(LocalDataDir("".into())), Arc::default(), &Tuning::default(), Box::new(drop)));
    let view = View::new(FlushedRows::empty(), ShardState::default(), EntryId::default(), 0);
    let replica_view = Arc::new(ReplicaView::new(ShardId(1), ReplicaId(1), KEYSPACE, Part::all(), view));
    let put = async || {
        let rows = Some(Limit { refusal: Failure::refusal(RefusalCode::DiskFull, "full"), has_margin: true });
        Room { rows, ..Room::default() }.check(&space, &replica_view, &write(Kind::Put, b"lock", 1, None)).await
    };
    assert!(matches!(put().await, Err(Failure::Busy { .. })));
    replica_view.set_term(1);
    assert!(matches!(put().await, Err(Failure::Refusal { .. })));
}
