//! Locks of ranges, clearing a shard, and keys that must have stayed missing.

use super::*;
use shkv_proto::message::KeySpan;

const RANGE: KeySpan<'static> = KeySpan { start: b"a", end: Some(b"c"), skips_pages: false };

fn txn(number: u64) -> TxnId {
    TxnId { shard: SHARD, term: 0, number }
}

fn prepare(view: &mut View, number: u64, op: BatchOp<'_>) -> Result<Done, NotDone> {
    apply_one(view, WriteKind::Prepare, encoded(&Prepare { txn: txn(number), keyspace: KEYSPACE, ops: vec![op] }), b"")
}

fn finish(view: &mut View, number: u64, commit: bool) {
    apply_one(view, WriteKind::Finish, encoded(&Finish { txn: txn(number), commit }), b"").expect("a finish succeeds");
}

fn run(view: &mut View, ops: &[BatchOp<'_>]) -> Result<Done, NotDone> {
    apply_one(view, WriteKind::Batch, batch(ops.to_vec(), None), b"")
}

fn waits_for(answer: Result<Done, NotDone>) -> Option<u64> {
    if let Err(NotDone::Locked(locked)) = answer { Some(locked.by.number) } else { None }
}

fn has_failed_condition(answer: &Result<Done, NotDone>) -> bool {
    matches!(answer, Err(NotDone::Failure(Failure::Condition { .. })))
}

fn restart(view: &mut View) {
    let stored = ShardState::decode(&view.state.encode().expect("the state is small").into()).expect("it is valid");
    assert_eq!(stored, view.state);
}

#[test]
fn range_lock_stops_writers_until_it_ends() {
    let mut view = view();
    let lock = BatchOp::LockRange { range: RANGE, hold_ms: 1_000 };
    let own_write = [put(b"b", b""), BatchOp::CheckLock { range: RANGE, txn: txn(2) }];
    prepare(&mut view, 1, put(b"a", b"")).expect("nothing is locked");
    assert_eq!(waits_for(prepare(&mut view, 2, lock)), Some(1));
    finish(&mut view, 1, true);
    prepare(&mut view, 2, lock).expect("the earlier transaction has finished");
    restart(&mut view);

    assert_eq!(waits_for(run(&mut view, &[put(b"b", b"")])), Some(2));
    assert_eq!(waits_for(prepare(&mut view, 4, lock)), Some(2));
    assert_eq!(waits_for(prepare(&mut view, 5, BatchOp::Clear)), Some(2));
    assert_eq!(waits_for(prepare(&mut view, 6, BatchOp::ReadShared { key: b"b" })), Some(2));
    assert_eq!(view.state.locks.holder(b"b"), None, "reads pass");
    run(&mut view, &[put(b"c", b"")]).expect("the key is outside of the range");
    run(&mut view, &own_write).expect("the owner passes");

    finish(&mut view, 2, false);
    assert!(view.state.locks.is_empty() && has_failed_condition(&run(&mut view, &own_write)));
}

#[test]
fn clear_locks_the_shard_until_its_last_step() {
    let mut view = view();
    run(&mut view, &[put(b"a", b"")]).expect("nothing is locked");
    prepare(&mut view, 1, put(b"b", b"")).expect("nothing is locked");
    assert_eq!(waits_for(prepare(&mut view, 2, BatchOp::Clear)), Some(1));
    finish(&mut view, 1, true);
    prepare(&mut view, 2, BatchOp::Clear).expect("the earlier transaction has finished");
    finish(&mut view, 2, true);

    let step = |start: &[u8], key: &[u8], next: Option<&[u8]>| {
        encoded(&ClearRows { txn: txn(2), start, keys: vec![key], next })
    };
    apply_one(&mut view, WriteKind::ClearRows, step(b"", b"a", Some(b"b")), b"").expect("it is the first step");
    restart(&mut view);
    assert_eq!(waits_for(run(&mut view, &[put(b"z", b"")])), Some(2));
    assert_eq!(view.state.locks.holder(b"b"), Some(txn(2)));
    apply_one(&mut view, WriteKind::ClearRows, step(b"b", b"b", None), b"").expect("it is the next step");
    assert!(view.state.locks.is_empty() && get(&view, b"a").is_none() && get(&view, b"b").is_none());

    run(&mut view, &[put(b"b", b"")]).expect("nothing is locked");
    assert!(is_aborted(&apply_one(&mut view, WriteKind::ClearRows, step(b"b", b"b", None), b"")));
    assert!(get(&view, b"b").is_some(), "a repeated step deletes no later row");
}

#[test]
fn row_that_came_and_went_fails_the_check() {
    let mut view = view();
    let come_and_go = |view: &mut View| {
        run(view, &[put(b"k", b"")]).expect("nothing is locked");
        run(view, &[BatchOp::Delete { key: b"k", condition: Condition::Always }]).expect("nothing is locked");
    };
    let check = |view: &mut View, key, revision| run(view, &[BatchOp::CheckAbsentSince { key, revision }]);
    come_and_go(&mut view);
    apply_one(&mut view, WriteKind::Rules, encoded(&Feature::Barriers.level()), b"").expect("the level is known");
    assert!(has_failed_condition(&check(&mut view, b"k", 0)), "the earlier rules have recorded nothing");
    assert!(check(&mut view, b"k", 2).is_ok());
    come_and_go(&mut view);
    restart(&mut view);
    assert!(has_failed_condition(&check(&mut view, b"k", 2)));
    assert!(check(&mut view, b"k", 4).is_ok() && check(&mut view, b"other", 2).is_ok());
}

#[test]
fn barriers_need_their_level_and_a_batch_of_their_own() {
    let is_valid = |ops| check(WriteKind::Batch, &batch(ops, None), b"", |_, _| Ok(())).is_ok();
    assert!(is_valid(vec![BatchOp::Clear]) && !is_valid(vec![put(b"a", b""), BatchOp::Clear]));
    assert!(!is_valid(vec![BatchOp::LockRange { range: RANGE, hold_ms: 1 }]));
    let at = |level| check_level(WriteKind::Batch, &batch(vec![BatchOp::Clear], None), level).is_ok();
    assert!(at(Feature::Barriers.level()) && !at(Feature::Barriers.level() - 1));
}
