//! Tests of changes of a row, and of rows that expire.

use super::*;
use shkv_proto::message::{Change, ChangeOp, ExpireIf, Expiry, NEVER};

fn change(key: &[u8], ops: &[ChangeOp], id: Option<WriteId>) -> Vec<u8> {
    encoded(&Change {
        keyspace: KEYSPACE,
        key,
        condition: Condition::Always,
        id: id.map(Into::into),
        ops: ops.to_vec(),
    })
}

fn done(answer: Result<Done, NotDone>) -> (Vec<i64>, Vec<u8>) {
    match answer {
        Ok(Done::Change(done, values)) => (done.results, values.to_vec()),
        other => panic!("{other:?}"),
    }
}

fn after(ms: u64) -> ChangeOp {
    ChangeOp::Expire { expiry: Expiry::After { ms }, only: ExpireIf::Always }
}

/// Advances the shard clock.
fn clock(view: &mut View, now: u64) {
    assert_eq!(apply_one(view, WriteKind::Clock, encoded(&now), b""), Ok(Done::Internal));
}

#[test]
fn change_ops_apply_in_order_and_return_results() {
    let mut view = view();
    clock(&mut view, 1_000);
    let ops = [
        ChangeOp::Read,
        ChangeOp::Add { by: 5 },
        ChangeOp::Append { value_bytes: 1 },
        ChangeOp::Add { by: -1 },
        ChangeOp::Read,
        after(10),
        ChangeOp::Expire { expiry: Expiry::Never, only: ExpireIf::Unset },
    ];
    let answer = apply_one(&mut view, WriteKind::Change, change(b"n", &ops, None), b"0");
    let Ok(Done::Change(result, _)) = &answer else { panic!("{answer:?}") };
    assert_eq!((result.version, result.expires, result.now, result.revision), (Some(1), Some(1_010), 1_000, 1));
    assert_eq!(done(answer), (vec![-1, 5, 2, 49, 2, 1, 0], b"49".to_vec()));
    // A set removes the expiry time. After a remove, an add starts from 0.
    let ops = [ChangeOp::Set { value_bytes: 1 }, ChangeOp::Remove, ChangeOp::Remove, ChangeOp::Add { by: 1 }];
    assert_eq!(done(apply_one(&mut view, WriteKind::Change, change(b"n", &ops, None), b"x")).0, [1, 1, 0, 1]);
    let row = view.row(b"n").expect("memory cannot fail").expect("the row exists");
    assert_eq!((row.version, row.expires, &row.value[..]), (2, NEVER, &b"1"[..]));
    // A read changes nothing.
    assert_eq!(done(apply_one(&mut view, WriteKind::Change, change(b"n", &[ChangeOp::Read], None), b"")).1, b"1");
    assert_eq!(view.revision, 2);
}

#[test]
fn same_expiry_writes_the_row_from_level_8() {
    let mut view = view();
    clock(&mut view, 1_000);
    let revision_after = |view: &mut View, ops: &[ChangeOp]| {
        apply_one(view, WriteKind::Change, change(b"n", ops, None), b"").expect("nothing is locked");
        view.revision
    };
    assert_eq!(revision_after(&mut view, &[ChangeOp::Add { by: 1 }, after(10)]), 1);
    assert_eq!(revision_after(&mut view, &[after(10)]), 1, "logs of earlier levels replay as before");
    let level = Feature::RepeatedExpiry.level();
    apply_one(&mut view, WriteKind::Rules, encoded(&level), b"").expect("the level is known");
    assert_eq!(revision_after(&mut view, &[after(10)]), 2);
    let never = [ChangeOp::Expire { expiry: Expiry::Never, only: ExpireIf::Always }];
    assert_eq!(revision_after(&mut view, &never), 3);
    assert_eq!(revision_after(&mut view, &never), 3);
}

#[test]
fn failed_change_leaves_the_row_unchanged() {
    let mut view = view();
    apply_one(&mut view, WriteKind::Put, head(b"max"), i64::MAX.to_string().as_bytes()).expect("no condition");
    apply_one(&mut view, WriteKind::Put, head(b"text"), b"1.5").expect("no condition");
    let (append, add) = (ChangeOp::Append { value_bytes: 1 }, ChangeOp::Add { by: 1 });
    for (key, ops, tail) in
        [(b"max".as_slice(), vec![add], &b""[..]), (b"text", vec![add], b""), (b"max", vec![append, add], b"x")]
    {
        let answer = apply_one(&mut view, WriteKind::Change, change(key, &ops, None), tail);
        assert_eq!(refused(answer), RefusalCode::Conflict, "{ops:?}");
    }
    assert_eq!((view.revision, get(&view, b"text")), (2, Some((2, b"1.5".to_vec()))));
}

#[test]
fn splice_replaces_a_byte_range() {
    let mut view = view();
    let splice = |at, replaced_bytes, value_bytes| ChangeOp::Splice { at, replaced_bytes, value_bytes };
    let ops = [splice(0, 0, 5), splice(1, 3, 1), splice(3, 0, 1), splice(0, 1, 0)];
    assert_eq!(done(apply_one(&mut view, WriteKind::Change, change(b"k", &ops, None), b"abcdeXY")).0, [5, 3, 4, 3]);
    assert_eq!(get(&view, b"k"), Some((1, b"XeY".to_vec())));
    for (ops, tail) in [
        (vec![splice(4, 0, 1)], &b"x"[..]),
        (vec![splice(2, 2, 0)], b""),
        (vec![splice(u32::MAX, u32::MAX, 0)], b""),
        (vec![ChangeOp::RefusePrefix { value_bytes: 2 }, ChangeOp::Remove], b"Xe"),
        (vec![ChangeOp::Remove, splice(0, 1, 0)], b""),
    ] {
        let answer = apply_one(&mut view, WriteKind::Change, change(b"k", &ops, None), tail);
        assert_eq!(refused(answer), RefusalCode::Conflict, "{ops:?}");
    }
    assert_eq!(get(&view, b"k"), Some((1, b"XeY".to_vec())));
    let ops = [ChangeOp::RefusePrefix { value_bytes: 2 }, ChangeOp::Append { value_bytes: 1 }];
    assert_eq!(done(apply_one(&mut view, WriteKind::Change, change(b"k", &ops, None), b"eY!")).0, [0, 4]);
    assert_eq!(done(apply_one(&mut view, WriteKind::Change, change(b"none", &ops, None), b"eY!")).0, [0, 1]);
}

#[test]
fn retried_change_applies_once() {
    let mut view = view();
    let ops = [ChangeOp::Add { by: 1 }, ChangeOp::Read];
    let first = done(apply_one(&mut view, WriteKind::Change, change(b"n", &ops, Some(id(7, 1, 0, 0))), b""));
    apply_one(&mut view, WriteKind::Change, change(b"n", &ops, Some(id(8, 1, 0, 0))), b"").expect("a new write");
    let bytes = Bytes::from(view.state.encode().expect("the state is small"));
    assert_eq!(ShardState::decode(&bytes), Ok(view.state.clone()), "the outcome is encoded");
    assert_eq!(done(apply_one(&mut view, WriteKind::Change, change(b"n", &ops, Some(id(7, 1, 0, 9))), b"")), first);
    assert_eq!(get(&view, b"n"), Some((2, b"2".to_vec())));
    let other = write(b"n", Condition::Always, Some(id(7, 1, 0, 9)));
    assert_eq!(refused(apply_one(&mut view, WriteKind::Put, other, b"x")), RefusalCode::Conflict);
}

#[test]
fn expired_row_is_never_visible_again() {
    let mut view = view();
    clock(&mut view, 1_000);
    let until =
        |key, ms| BatchOp::PutUntil { key, value_bytes: 1, condition: Condition::Absent, expiry: Expiry::After { ms } };
    apply_one(&mut view, WriteKind::Batch, batch(vec![until(b"a", 10), until(b"b", 20)], None), b"12")
        .expect("both absent");
    clock(&mut view, 1_009);
    assert_eq!(get(&view, b"a"), Some((1, b"1".to_vec())));
    clock(&mut view, 1_010);
    clock(&mut view, 5);
    assert_eq!((view.state.clock_ms, get(&view, b"a")), (1_010, None), "the clock never goes back");
    let present = write(b"a", Condition::Present, None);
    assert_eq!(
        apply_one(&mut view, WriteKind::Put, present, b"x"),
        Err(Failure::Condition { operation: 0, version: None }.into())
    );
    let gone = apply_one(&mut view, WriteKind::Delete, head(b"a"), b"");
    assert_eq!(gone, Ok(Done::Write(WriteDone { revision: 3, removed: 0 })));
    assert_eq!(get(&view, b"b"), Some((2, b"2".to_vec())));
}

#[test]
fn only_removals_of_expired_rows_are_marked() {
    let mut view = view();
    view.history.begin(crate::rows::history::HistoryBudget { written: 0, bytes_max: 1 << 20 });
    clock(&mut view, 1_000);
    for (key, ms) in [(b"a", 10), (b"b", 10), (b"c", 11)] {
        let ops = [ChangeOp::Set { value_bytes: 1 }, after(ms)];
        done(apply_one(&mut view, WriteKind::Change, change(key, &ops, None), b"x"));
    }
    clock(&mut view, 1_010);
    let expire = Expire { seen_revision: 3, rows: vec![(b"a", 1)] };
    assert_eq!(apply_one(&mut view, WriteKind::Expire, encoded(&expire), b""), Ok(Done::Internal));
    let existed = [b"a", b"b", b"c"].map(|key| ops::delete(&mut view, key, true).ok());
    assert_eq!(existed, [Some(0), Some(0), Some(1)]);
    let page = view.history.read(3, b"", None, 1 << 20).expect("the changes are kept");
    let removals: Vec<_> = page.changes.iter().map(|change| &change.key[..]).zip(page.expires).collect();
    assert_eq!(removals, [(&b"a"[..], 1_010), (b"b", 1_010), (b"c", NEVER)]);
}

#[test]
fn expiry_spares_rewritten_rows() {
    let mut view = view();
    let put = |view: &mut View, key| {
        let ops = [ChangeOp::Set { value_bytes: 1 }, after(10)];
        apply_one(view, WriteKind::Change, change(key, &ops, None), b"x").expect("no condition");
    };
    clock(&mut view, 1_000);
    [b"a", b"b", b"c"].into_iter().for_each(|key| put(&mut view, key));
    clock(&mut view, 1_010);
    put(&mut view, b"b"); // version 4
    let expired: Vec<(&[u8], u64)> = view.active.expired(1_010).collect();
    assert_eq!(expired, [(&b"a"[..], 1), (b"c", 3)]);
    let rows: Vec<(&[u8], u64)> = vec![(b"a", 1), (b"b", 2), (b"c", 1), (b"none", 1)];
    view.flushed = 4; // after the leader's read, so rows in redb may have changed
    assert_eq!(
        apply_one(&mut view, WriteKind::Expire, encoded(&Expire { seen_revision: 3, rows }), b""),
        Ok(Done::Internal)
    );
    assert_eq!(view.revision, 5, "only the first row is removed");
    let rows: Vec<(&[u8], u64)> = vec![(b"b", 2), (b"flushed", 1)];
    assert_eq!(
        apply_one(&mut view, WriteKind::Expire, encoded(&Expire { seen_revision: 4, rows }), b""),
        Ok(Done::Internal)
    );
    assert_eq!(view.revision, 6, "the flushed row is removed without being read again");
    assert_eq!(get(&view, b"b"), Some((4, b"x".to_vec())));
    assert_eq!(view.active.expired(1_010).count(), 1);
}

#[test]
fn change_limit_violations_return_their_code() {
    let any_key = |_, _: &[u8]| Ok(());
    let code = |ops: &[ChangeOp], tail: &[u8]| match check(WriteKind::Change, &change(b"k", ops, None), tail, any_key) {
        Err(Failure::Refusal { code, .. }) => Some(code),
        _ => None,
    };
    assert_eq!(code(&[], b""), Some(RefusalCode::BatchLimits));
    assert_eq!(code(&[ChangeOp::Read; 17], b""), Some(RefusalCode::BatchLimits));
    assert_eq!(code(&[ChangeOp::Set { value_bytes: 2 }], b"x"), Some(RefusalCode::Malformed));
    assert_eq!(code(&[after(0)], b""), Some(RefusalCode::Malformed));
    assert_eq!(code(&[ChangeOp::Read; 16], b""), None);
}

#[test]
fn patch_changes_only_the_value_that_it_was_made_for() {
    let patch = shkv_proto::patch::between(b"old", b"new");
    let patch_of = |key, value_bytes| BatchOp::Patch { key, value_bytes, condition: Condition::Always };
    let ops = |key| vec![put(b"other", b""), patch_of(key, patch.len() as u32)];
    let mut view = view();
    clock(&mut view, 1_000);
    let set = [ChangeOp::Set { value_bytes: 3 }, after(10)];
    done(apply_one(&mut view, WriteKind::Change, change(b"k", &set, None), b"old"));

    let fails = |version| Err(NotDone::Failure(Failure::Condition { operation: 1, version }));
    assert_eq!(apply_one(&mut view, WriteKind::Batch, batch(ops(b"missing"), None), &patch), fails(None));
    let truncated = batch(vec![patch_of(b"k", 9)], None);
    assert_eq!(refused(apply_one(&mut view, WriteKind::Batch, truncated, &patch[..9])), RefusalCode::Malformed);
    assert_eq!(view.revision, 1, "a batch with a patch that fails writes nothing");

    let txn = TxnId { shard: ShardId(0), term: 1, number: 1 };
    let prepare = encoded(&Prepare { txn, keyspace: KEYSPACE, ops: ops(b"k") });
    assert!(apply_one(&mut view, WriteKind::Prepare, prepare, &patch).is_ok());
    assert_eq!(revision(apply_one(&mut view, WriteKind::Finish, encoded(&Finish { txn, commit: true }), b"")), 3);
    assert_eq!(get(&view, b"k"), Some((3, b"new".to_vec())));
    assert_eq!(apply_one(&mut view, WriteKind::Batch, batch(ops(b"k"), None), &patch), fails(Some(3)));
    clock(&mut view, 1_010);
    assert_eq!(get(&view, b"k"), None, "the row has kept its expiry");
}

#[test]
fn timed_patch_replaces_the_expiry() {
    let patch = shkv_proto::patch::between(b"old", b"new");
    let value_bytes = patch.len() as u32;
    let patch_of = |key, expiry| BatchOp::PatchUntil { key, value_bytes, condition: Condition::Always, expiry };
    let mut view = view();
    clock(&mut view, 1_000);
    for key in [b"a", b"b"] {
        let set = [ChangeOp::Set { value_bytes: 3 }, after(10)];
        done(apply_one(&mut view, WriteKind::Change, change(key, &set, None), b"old"));
    }
    let ops = vec![patch_of(b"a", Expiry::At { unix_ms: 1_020 }), patch_of(b"b", Expiry::Never)];
    let head = batch(ops, None);
    assert!(check_level(WriteKind::Batch, &head, Feature::TimedPatches.level() - 1).is_err());
    assert_eq!(revision(apply_one(&mut view, WriteKind::Batch, head, &patch.repeat(2))), 4);
    clock(&mut view, 1_019);
    assert_eq!(get(&view, b"a"), Some((3, b"new".to_vec())));
    clock(&mut view, 1_020);
    assert_eq!((get(&view, b"a"), get(&view, b"b")), (None, Some((4, b"new".to_vec()))));
}

#[test]
fn batch_that_the_encoder_accepts_is_decoded() {
    use shkv_proto::limits::{HEAD_BYTES_MAX, LARGE_BATCH_OPS_MAX};
    // These have the most numbers, and the fewest bytes for them.
    const OP_BYTES: usize = 7;
    let key_bytes = HEAD_BYTES_MAX / LARGE_BATCH_OPS_MAX - OP_BYTES;
    let keys = Vec::from_iter((0..LARGE_BATCH_OPS_MAX).map(|number| format!("{number:0key_bytes$}")));
    let ops = keys.iter().map(|key| BatchOp::PutUntil {
        key: key.as_bytes(),
        value_bytes: 0,
        condition: Condition::Version(1),
        expiry: Expiry::At { unix_ms: 1 },
    });
    let head = batch(ops.collect(), None);
    assert!(head.len() > HEAD_BYTES_MAX - LARGE_BATCH_OPS_MAX);
    assert!(check(WriteKind::Batch, &head, b"", |_, _| Ok(())).is_ok());
    assert!(check_level(WriteKind::Batch, &head, Feature::FullHeads.level()).is_ok());
    assert!(check_level(WriteKind::Batch, &head, Feature::FullHeads.level() - 1).is_err());
}
