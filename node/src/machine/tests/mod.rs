//! Tests of the state machine: entries in, results out.

mod barriers;
mod changes;
mod etcd;
mod fence;
mod model;
mod read_set;
mod restore;

use super::*;
use crate::log::EntryId;
use crate::rows::shard_state::ShardState;
use crate::rows::store::FlushedRows;
use crate::rows::write_outcomes;
use shkv_proto::KeyspaceId;
use shkv_proto::limits::{BATCH_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use shkv_proto::message::Condition;
use shkv_proto::message::WriteId;

const SHARD: ShardId = ShardId(1);
const ORIGIN: EntryOrigin = EntryOrigin { shard: SHARD, term: 1 };
const KEYSPACE: KeyspaceId = KeyspaceId(1);

fn view() -> View {
    View::new(FlushedRows::empty(), ShardState::default(), EntryId::default(), 0)
}

fn encoded<T: Serialize>(head: &T) -> Vec<u8> {
    codec::encode(head).expect("the value is small")
}

fn write(key: &[u8], condition: Condition<'_>, id: Option<WriteId>) -> Vec<u8> {
    encoded(&Write { keyspace: KEYSPACE, key, condition, id: id.map(Into::into) })
}

fn head(key: &[u8]) -> Vec<u8> {
    write(key, Condition::Always, None)
}

fn batch(ops: Vec<BatchOp<'_>>, id: Option<WriteId>) -> Vec<u8> {
    encoded(&Batch { keyspace: KEYSPACE, ops, id: id.map(Into::into) })
}

fn put<'a>(key: &'a [u8], value: &[u8]) -> BatchOp<'a> {
    BatchOp::Put { key, value_bytes: value.len() as u32, condition: Condition::Always }
}

fn id(client: u64, sequence: u64, answered: u64, age_ms: u32) -> WriteId {
    WriteId { client, sequence, answered, age_ms }
}

/// Applies one entry with these writes, and returns their results.
fn run_at(view: &mut View, origin: EntryOrigin, time: u64, writes: &[(WriteKind, Vec<u8>, &[u8])]) -> Answers {
    let mut group = EntryBuilder::default();
    group.begin(time);
    writes.iter().for_each(|(kind, head, tail)| group.add(*kind, head, tail));
    let mut answers = Vec::new();
    apply(&group.finish(), origin, view, Some(&mut answers)).expect("a valid entry");
    answers
}

fn apply_one(view: &mut View, kind: WriteKind, head: Vec<u8>, tail: &[u8]) -> Result<Done, NotDone> {
    run_at(view, ORIGIN, 0, &[(kind, head, tail)]).pop().expect("a result")
}

fn get(view: &View, key: &[u8]) -> Option<(u64, Vec<u8>)> {
    view.get(key).expect("memory cannot fail").map(|(version, value)| (version, value.to_vec()))
}

#[test]
fn first_outcome_binds_all_attempts_of_a_batch() {
    let mut view = view();
    let batch_id = id(7, 1, 0, 0);
    let decide = |number| {
        let (ops, txn) = (vec![put(b"a", b"1")], TxnId { shard: SHARD, term: 1, number });
        encoded(&Decide { txn, ops, id: Some(batch_id.into()), others: vec![ShardId(2)], removed: 0, reads: vec![] })
    };
    let conclude = encoded(&RecordFailure { id: batch_id.into(), operation: 1, version: Some(5) });
    let refused = Err(NotDone::Failure(Failure::Condition { operation: 1, version: Some(5) }));
    assert_eq!(apply_one(&mut view, WriteKind::RecordFailure, conclude.clone(), b""), refused);
    assert_eq!(apply_one(&mut view, WriteKind::Decide, decide(1), b"1"), refused, "the recorded failure is final");
    assert_eq!(get(&view, b"a"), None);

    let mut view = self::view();
    assert!(matches!(apply_one(&mut view, WriteKind::Decide, decide(1), b"1"), Ok(Done::Batch(_, _, true))));
    let known = apply_one(&mut view, WriteKind::RecordFailure, conclude, b"");
    assert!(matches!(known, Ok(Done::Batch(_, _, false))), "the condition fails because of the batch's own writes");
}

fn revision(answer: Result<Done, NotDone>) -> u64 {
    match answer {
        Ok(Done::Write(done)) => done.revision,
        Ok(Done::Batch(done, _, _)) => done.revisions[0].1,
        Ok(Done::Finish(done)) => done.revision,
        other => panic!("{other:?}"),
    }
}

fn refused(answer: Result<Done, NotDone>) -> RefusalCode {
    match answer {
        Err(NotDone::Failure(Failure::Refusal { code, .. })) => code,
        other => panic!("{other:?}"),
    }
}

fn is_aborted(answer: &Result<Done, NotDone>) -> bool {
    matches!(answer, Err(NotDone::Failure(Failure::Aborted { .. })))
}

#[test]
fn entry_applies_its_writes_in_order() {
    let ops = vec![
        put(b"a", b"3"),
        BatchOp::Delete { key: b"b", condition: Condition::Present },
        BatchOp::Put { key: b"c", value_bytes: 2, condition: Condition::Absent },
    ];
    let mut group = EntryBuilder::default();
    group.begin(0);
    group.add(WriteKind::Put, &head(b"a"), b"1");
    group.add(WriteKind::Put, &head(b"b"), b"2");
    group.add(WriteKind::Delete, &head(b"a"), b"");
    group.add(WriteKind::Delete, &head(b"a"), b"");
    group.add(WriteKind::Batch, &batch(ops, None), b"345");
    let data = group.finish();
    let mut view = view();
    let mut answers = Vec::new();
    apply(&data, ORIGIN, &mut view, Some(&mut answers)).expect("a valid entry");
    let returned = |answer: Result<Done, NotDone>| match answer {
        Ok(Done::Write(done)) => (done.revision, done.removed),
        Ok(Done::Batch(done, _, true)) => (done.revisions[0].1, done.removed),
        other => panic!("{other:?}"),
    };
    let returned: Vec<_> = answers.into_iter().map(returned).collect();
    assert_eq!(returned, [(1, 0), (2, 0), (3, 1), (4, 0), (7, 1)]);
    assert_eq!(get(&view, b"a"), Some((5, b"3".to_vec())));
    assert_eq!(get(&view, b"b"), None);
    assert_eq!(get(&view, b"c"), Some((7, b"45".to_vec())));
    let mut silent = self::view();
    apply(&data, ORIGIN, &mut silent, None).expect("a valid entry");
    assert_eq!(
        (silent.revision, &silent.active),
        (view.revision, &view.active),
        "the state does not depend on the results"
    );
    assert_eq!(silent.state, view.state);
}

#[test]
fn failed_condition_changes_nothing() {
    let mut view = view();
    let some: Option<&[u8]> = Some(b"1");
    type Row<'a> = (Condition<'a>, Option<&'a [u8]>, Result<u64, Option<u64>>);
    let steps: [Row<'_>; 11] = [
        (Condition::Present, some, Err(None)),
        (Condition::Version(0), some, Err(None)),
        (Condition::Value(b""), some, Err(None)),
        (Condition::Absent, some, Ok(1)),
        (Condition::Absent, some, Err(Some(1))),
        (Condition::Version(1), some, Ok(2)),
        (Condition::Version(1), some, Err(Some(2))),
        (Condition::Value(b"2"), None, Err(Some(2))),
        (Condition::Value(b"1"), None, Ok(3)),
        (Condition::Present, None, Err(None)),
        (Condition::Absent, some, Ok(4)),
    ];
    for (condition, value, expected) in steps {
        let kind = if value.is_some() { WriteKind::Put } else { WriteKind::Delete };
        let returned = match apply_one(&mut view, kind, write(b"k", condition, None), value.unwrap_or_default()) {
            Ok(done) => Ok(revision(Ok(done))),
            Err(NotDone::Failure(Failure::Condition { operation: 0, version })) => Err(version),
            other => panic!("{other:?}"),
        };
        assert_eq!(returned, expected, "{condition:?}");
    }
}

#[test]
fn batch_is_atomic_and_reads_earlier_rows() {
    let mut view = view();
    apply_one(&mut view, WriteKind::Put, head(b"r"), b"row").expect("no condition");
    let ops = |check| {
        vec![
            BatchOp::Read { key: b"r" },
            BatchOp::Put { key: b"a", value_bytes: 1, condition: Condition::Absent },
            BatchOp::Read { key: b"none" },
            BatchOp::Check { key: b"b", condition: check },
        ]
    };
    let failed = apply_one(&mut view, WriteKind::Batch, batch(ops(Condition::Present), None), b"x");
    assert_eq!(failed, Err(Failure::Condition { operation: 3, version: None }.into()));
    assert_eq!((view.revision, get(&view, b"a")), (1, None), "no part of the batch is applied");
    let done = apply_one(&mut view, WriteKind::Batch, batch(ops(Condition::Absent), None), b"x");
    let rows = vec![Some(RowRead { version: 1, value_bytes: 3 }), None];
    let returned = BatchDone { removed: 0, revisions: vec![(SHARD, 2)], rows };
    assert_eq!(done, Ok(Done::Batch(Box::new(returned), Bytes::from_static(b"row"), true)));
}

#[test]
fn refusal_of_too_large_reads_names_no_operation() {
    let mut view = view();
    apply_one(&mut view, WriteKind::Put, head(b"r"), &vec![0; BATCH_BYTES_MAX + 1]).expect("no condition");
    // A prepare has only a part of a batch over several shards, so its operations have other indexes than in the batch.
    let (txn, ops) = (TxnId { shard: ShardId(0), term: 1, number: 1 }, vec![BatchOp::Read { key: b"r" }]);
    let prepare = encoded(&Prepare { txn, keyspace: KEYSPACE, ops });
    match apply_one(&mut view, WriteKind::Prepare, prepare, b"") {
        Err(NotDone::Failure(Failure::Refusal { code: RefusalCode::BatchLimits, text, .. })) => {
            assert!(text.contains(&BATCH_BYTES_MAX.to_string()) && !text.contains("operation"), "{text}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn retried_write_returns_its_first_outcome() {
    let mut view = view();
    let first = id(7, 1, 0, 0);
    let retry = id(7, 1, 0, 300);
    assert_eq!(revision(apply_one(&mut view, WriteKind::Put, write(b"k", Condition::Always, Some(first)), b"1")), 1);
    assert_eq!(revision(apply_one(&mut view, WriteKind::Put, head(b"k"), b"2")), 2);
    assert_eq!(revision(apply_one(&mut view, WriteKind::Put, write(b"k", Condition::Always, Some(retry)), b"1")), 1);
    assert_eq!(get(&view, b"k"), Some((2, b"2".to_vec())), "the retry is not applied again");
    // A retried delete returns the same number of deleted rows.
    let gone = write(b"k", Condition::Always, Some(id(7, 2, 0, 0)));
    for _ in 0..2 {
        let done = apply_one(&mut view, WriteKind::Delete, gone.clone(), b"");
        assert_eq!(done, Ok(Done::Write(WriteDone { revision: 3, removed: 1 })));
    }
    // A condition that did not hold fails the retry too, even if it holds now.
    let absent = write(b"n", Condition::Present, Some(id(7, 3, 0, 0)));
    let failed = Err(Failure::Condition { operation: 0, version: None }.into());
    assert_eq!(apply_one(&mut view, WriteKind::Put, absent.clone(), b"x"), failed);
    apply_one(&mut view, WriteKind::Put, head(b"n"), b"here").expect("no condition");
    assert_eq!(apply_one(&mut view, WriteKind::Put, absent, b"x"), failed);
    // A retried batch returns the rows that it has read.
    let reading = batch(vec![BatchOp::Read { key: b"n" }, put(b"k", b"9")], Some(id(7, 4, 0, 0)));
    let returned = apply_one(&mut view, WriteKind::Batch, reading.clone(), b"9").expect("done");
    apply_one(&mut view, WriteKind::Put, head(b"n"), b"changed").expect("no condition");
    match (returned, apply_one(&mut view, WriteKind::Batch, reading, b"9").expect("done")) {
        (Done::Batch(a, a_values, true), Done::Batch(b, b_values, false)) => assert_eq!((a, a_values), (b, b_values)),
        other => panic!("{other:?}"),
    }
    // Acknowledged outcomes are evicted, and the writes are not applied again.
    apply_one(&mut view, WriteKind::Put, write(b"k", Condition::Always, Some(id(7, 5, 4, 0))), b"5").expect("new");
    let late = write(b"k", Condition::Always, Some(first));
    assert_eq!(refused(apply_one(&mut view, WriteKind::Put, late, b"1")), RefusalCode::Forgotten);
    let other_kind = batch(vec![put(b"k", b"x")], Some(id(7, 5, 4, 0)));
    assert_eq!(refused(apply_one(&mut view, WriteKind::Batch, other_kind, b"x")), RefusalCode::Conflict);
}

/// Applies an entry with this log time and one put with this id, and returns its result.
fn put_at(view: &mut View, time: u64, id: WriteId) -> Result<Done, NotDone> {
    let writes = [(WriteKind::Put, write(b"k", Condition::Always, Some(id)), &b"v"[..])];
    run_at(view, ORIGIN, time, &writes).pop().expect("a result")
}

#[test]
fn retry_older_than_the_outcomes_is_refused() {
    let mut view = view();
    let mut at = |time, id| put_at(&mut view, time, id);
    let generation = Rules::default().generation_ms();
    revision(at(1_000, id(1, 1, 0, 0)));
    revision(at(generation + 1, id(2, 1, 0, 0)));
    revision(at(generation + 2, id(1, 1, 0, 9)));
    assert_eq!(revision(at(generation + 3, id(3, 1, 0, 1_000_000))), 3, "no client was evicted yet");
    // Client 2 stops writing. It is evicted two generations later, and its retry is too old then.
    revision(at(2 * generation + 10, id(1, 2, 1, 0)));
    revision(at(3 * generation + 20, id(1, 3, 2, 0)));
    let late = 3 * generation + 30;
    let age = |since: u64| (late - since) as u32;
    assert_eq!(refused(at(late, id(2, 1, 0, age(generation + 1)))), RefusalCode::Forgotten);
    assert_eq!(revision(at(late, id(2, 2, 0, 5))), 6, "a recent write is new");
    assert_eq!(revision(at(late, id(9, 1, 0, 0))), 7, "a first attempt is new");
    // Log time never goes back.
    assert_eq!(revision(at(5, id(9, 1, 0, 10))), 7);
}

#[test]
fn rules_apply_from_their_entry_on_and_persist() {
    let mut view = view();
    let first = Rules::default().generation_ms();
    revision(put_at(&mut view, 1_000, id(1, 1, 0, 0)));
    let before = view.state.encode().expect("small");
    assert_eq!(apply_one(&mut view, WriteKind::Rules, encoded(&2_u32), b""), Ok(Done::Rules));
    assert_eq!(
        apply_one(&mut view, WriteKind::Rules, encoded(&1_u32), b""),
        Ok(Done::Rules),
        "the level never decreases"
    );
    let kept = view.state.encode().expect("small");
    assert_ne!(kept, before);
    assert_eq!(ShardState::decode(&kept.into()).expect("valid"), view.state);
    // Outcomes are kept longer from now on.
    revision(put_at(&mut view, first + 1_000, id(2, 1, 0, 0)));
    revision(put_at(&mut view, 3 * first, id(3, 1, 0, 0)));
    assert_eq!(revision(put_at(&mut view, 3 * first + 1, id(1, 1, 0, 10))), 1, "the retry is recognized");
    let mut group = EntryBuilder::default();
    group.begin(0);
    group.add(WriteKind::Rules, &encoded(&99_u32), b"");
    let error = apply(&group.finish(), ORIGIN, &mut view, None).expect_err("the level is not supported");
    assert!(error.to_string().contains("level 99"), "{error}");
}

#[test]
fn silent_client_cannot_exhaust_memory() {
    let mut view = view();
    for sequence in 1..=10_000 {
        let id = id(1, sequence, 0, 0);
        apply_one(&mut view, WriteKind::Put, write(b"k", Condition::Always, Some(id)), b"v").expect("new");
    }
    assert!(view.state.outcomes.len() < 5_000, "{}", view.state.outcomes.len());
    let oldest = write(b"k", Condition::Always, Some(id(1, 1, 0, 100)));
    assert_eq!(refused(apply_one(&mut view, WriteKind::Put, oldest, b"v")), RefusalCode::Forgotten);
    let newest = write(b"k", Condition::Always, Some(id(1, 10_000, 0, 100)));
    assert_eq!(revision(apply_one(&mut view, WriteKind::Put, newest, b"v")), 10_000);
    for client in 2..100_000 {
        let id = id(client, 1, 0, 0);
        apply_one(&mut view, WriteKind::Put, write(b"k", Condition::Always, Some(id)), b"v").expect("new");
    }
    assert!(view.state.outcomes.len() < 40_000, "{}", view.state.outcomes.len());
}

#[test]
fn large_outcomes_only_record_completion() {
    let mut view = view();
    let value = vec![7; write_outcomes::VALUES_BYTES_MAX];
    apply_one(&mut view, WriteKind::Put, head(b"k"), &value).expect("no condition");
    apply_one(&mut view, WriteKind::Put, head(b"l"), b"more").expect("no condition");
    let reading = |keys: &[&'static [u8]], sequence| {
        let ops = keys.iter().map(|key| BatchOp::Read { key }).collect();
        batch(ops, Some(id(1, sequence, 0, 0)))
    };
    // The result is too large to be kept. Only the fact that the batch was applied is recorded.
    let both = reading(&[b"k", b"l"], 1);
    assert!(apply_one(&mut view, WriteKind::Batch, both.clone(), b"").is_ok());
    assert_eq!(refused(apply_one(&mut view, WriteKind::Batch, both, b"")), RefusalCode::Forgotten);
    // Each of these results is small enough to be kept, but together they are too large.
    for sequence in 2..100 {
        assert!(apply_one(&mut view, WriteKind::Batch, reading(&[b"k"], sequence), b"").is_ok());
    }
    let again = apply_one(&mut view, WriteKind::Batch, reading(&[b"k"], 99), b"");
    assert!(matches!(again, Ok(Done::Batch(_, values, false)) if values.len() == value.len()));
    assert_eq!(refused(apply_one(&mut view, WriteKind::Batch, reading(&[b"k"], 2), b"")), RefusalCode::Forgotten);
    let bytes = view.state.encode().expect("the value is small").len();
    assert!(bytes < 2 << 20, "{bytes} bytes are kept");
}

#[test]
fn delayed_retry_is_refused_after_mass_eviction() {
    let mut view = view();
    let mut at = |time, id| put_at(&mut view, time, id);
    revision(at(1_000, id(1, 1, 0, 0)));
    for client in 2..50_000 {
        revision(at(1_001 + client / 10_000, id(client, 1, 0, 0)));
    }
    // The retry was sent after one millisecond, but then waited in queues.
    assert_eq!(refused(at(3_000, id(1, 1, 0, 1))), RefusalCode::Forgotten);
}

#[test]
fn late_batch_applies_after_larger_later_batches() {
    let mut view = view();
    apply_one(&mut view, WriteKind::Put, head(b"k"), &[7; write_outcomes::VALUES_BYTES_MAX]).expect("no condition");
    for sequence in (2..100).chain([1]) {
        let reading = batch(vec![BatchOp::Read { key: b"k" }], Some(id(1, sequence, 0, 0)));
        let done = apply_one(&mut view, WriteKind::Batch, reading, b"");
        assert!(matches!(done, Ok(Done::Batch(_, _, true))), "{sequence}: {done:?}");
    }
}

fn txn(number: u64) -> TxnId {
    TxnId { shard: ShardId(0), term: 4, number }
}

fn prepare(txn: TxnId, ops: Vec<BatchOp<'_>>) -> Vec<u8> {
    encoded(&Prepare { txn, keyspace: KEYSPACE, ops })
}

fn finish(txn: TxnId, commit: bool) -> Vec<u8> {
    encoded(&Finish { txn, commit })
}

#[test]
fn prepared_keys_stay_locked_until_finish() {
    let mut view = view();
    apply_one(&mut view, WriteKind::Put, head(b"a"), b"old").expect("no condition");
    let ops = vec![
        put(b"a", b"new"),
        BatchOp::Read { key: b"c" },
        BatchOp::Delete { key: b"a2", condition: Condition::Always },
    ];
    let returned = apply_one(&mut view, WriteKind::Prepare, prepare(txn(1), ops), b"new");
    assert_eq!(returned, Ok(Done::Prepare(PrepareDone { removed: 0, rows: vec![None] }, Bytes::new())));
    assert_eq!(get(&view, b"a"), Some((1, b"old".to_vec())), "the prepare does not write");
    let locked = apply_one(&mut view, WriteKind::Put, head(b"c"), b"x");
    assert!(
        matches!(&locked, Err(NotDone::Locked(locked)) if locked.by == txn(1) && &locked.tail[..] == b"x"),
        "{locked:?}"
    );
    let locked = apply_one(
        &mut view,
        WriteKind::Batch,
        batch(vec![put(b"free", b"1"), BatchOp::Read { key: b"a" }], None),
        b"1",
    );
    assert!(matches!(locked, Err(NotDone::Locked(_))), "{locked:?}");
    let locked = apply_one(&mut view, WriteKind::Prepare, prepare(txn(2), vec![put(b"a", b"2")]), b"2");
    assert!(matches!(locked, Err(NotDone::Locked(_))), "{locked:?}");
    assert_eq!(view.revision, 1);
    assert_eq!(revision(apply_one(&mut view, WriteKind::Finish, finish(txn(1), true), b"")), 3);
    assert_eq!(get(&view, b"a"), Some((2, b"new".to_vec())));
    assert!(view.state.locks.is_empty() && view.state.locks.keys() == 0);
    assert_eq!(revision(apply_one(&mut view, WriteKind::Put, head(b"a"), b"after")), 4);
    assert_eq!(
        revision(apply_one(&mut view, WriteKind::Finish, finish(txn(1), true), b"")),
        3,
        "a second finish changes nothing, and returns the revision of the first"
    );
    assert_eq!(get(&view, b"a"), Some((4, b"after".to_vec())));
    // An aborted transaction writes nothing. A prepare whose condition does not hold locks nothing.
    apply_one(&mut view, WriteKind::Prepare, prepare(txn(3), vec![put(b"a", b"3")]), b"3").expect("no lock");
    assert_eq!(revision(apply_one(&mut view, WriteKind::Finish, finish(txn(3), false), b"")), 4);
    let failing = vec![put(b"a", b"5"), BatchOp::Check { key: b"b", condition: Condition::Present }];
    let failed = apply_one(&mut view, WriteKind::Prepare, prepare(txn(5), failing), b"5");
    assert_eq!(failed, Err(Failure::Condition { operation: 1, version: None }.into()));
    assert!(view.state.locks.is_empty());
}

#[test]
fn prepared_bytes_are_bounded() {
    let mut view = view();
    let value = vec![0; 4 << 20];
    let keys: Vec<[u8; 1]> = (0..5).map(|n| [n]).collect();
    let answers: Vec<_> = keys
        .iter()
        .zip(1..)
        .map(|(key, n)| apply_one(&mut view, WriteKind::Prepare, prepare(txn(n), vec![put(key, &value)]), &value))
        .collect();
    assert!(answers[..3].iter().all(Result::is_ok));
    assert!(matches!(answers[4], Err(NotDone::Failure(Failure::Busy { .. }))), "{:?}", answers[4]);
}

fn decide<'a>(txn: TxnId, ops: Vec<BatchOp<'a>>, id: Option<WriteId>) -> Vec<u8> {
    encoded(&Decide { txn, ops, id: id.map(Into::into), others: vec![ShardId(2)], removed: 2, reads: vec![] })
}

#[test]
fn decision_needs_its_term_and_applies_once_per_id() {
    let mut view = view();
    let origin = EntryOrigin { shard: ShardId(0), term: 4 };
    let at = |view: &mut View, term: u64, head: Vec<u8>| {
        let origin = EntryOrigin { term, ..origin };
        run_at(view, origin, 0, &[(WriteKind::Decide, head, b"v")]).pop().expect("a result")
    };
    let same = Some(id(1, 1, 0, 0));
    assert!(is_aborted(&at(&mut view, 5, decide(txn(1), vec![put(b"a", b"v")], same))), "the term has ended");
    assert_eq!((view.revision, view.state.decisions.len()), (0, 0));
    let returned = at(&mut view, 4, decide(txn(2), vec![put(b"a", b"v")], same));
    assert!(matches!(&returned, Ok(Done::Batch(done, _, true)) if done.removed == 2), "{returned:?}");
    let other = at(&mut view, 4, decide(txn(3), vec![put(b"a", b"v")], same));
    assert!(matches!(&other, Ok(Done::Batch(_, _, false))), "another transaction has applied the batch: {other:?}");
    assert_eq!(view.revision, 1);
    assert_eq!(view.state.decisions.keys().copied().collect::<Vec<_>>(), [txn(2)]);
    let forget = encoded(&ForgetDecision { txn: txn(2), revisions: vec![(ShardId(2), 9)] });
    assert_eq!(apply_one(&mut view, WriteKind::ForgetDecision, forget, b""), Ok(Done::ForgetDecision));
    assert!(view.state.decisions.is_empty());
    let known = outcome_of(&view, &id(1, 1, 0, 5).into(), None).expect("the outcome is kept");
    assert!(matches!(known, Ok(Done::Batch(done, _, _)) if done.revisions == [(ShardId(0), 1), (ShardId(2), 9)]));
}

#[test]
fn reads_of_several_shards_keep_batch_order() {
    let mut view = view();
    apply_one(&mut view, WriteKind::Put, head(b"mine"), b"here").expect("no condition");
    let there = |version, value_bytes| Some(Some(RowRead { version, value_bytes }));
    let decide = Decide {
        txn: txn(1),
        ops: vec![BatchOp::Read { key: b"mine" }, put(b"k", b"v"), BatchOp::Read { key: b"none" }],
        id: None,
        others: vec![ShardId(2)],
        removed: 0,
        reads: vec![there(7, 2), None, Some(None), None, there(8, 1)],
    };
    let origin = EntryOrigin { shard: ShardId(0), term: 4 };
    let returned = run_at(&mut view, origin, 0, &[(WriteKind::Decide, encoded(&decide), b"vxyz")]).pop();
    let row = |version, value_bytes| Some(RowRead { version, value_bytes });
    match returned {
        Some(Ok(Done::Batch(done, values, true))) => {
            assert_eq!(done.rows, [row(7, 2), row(1, 4), None, None, row(8, 1)]);
            assert_eq!(&values[..], b"xyherez");
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(get(&view, b"k"), Some((2, b"v".to_vec())));
}

#[test]
fn shard_state_round_trips() {
    let mut view = view();
    assert_eq!(ShardState::decode(&Bytes::new()), Ok(ShardState::default()));
    for sequence in 1..50 {
        let id = Some(id(sequence % 5 + 1, sequence, 0, 0));
        run_at(&mut view, ORIGIN, sequence * 20_000, &[(WriteKind::Put, write(b"k", Condition::Always, id), b"v")]);
    }
    let reading = vec![BatchOp::Read { key: b"k" }, put(b"l", b"1")];
    apply_one(&mut view, WriteKind::Batch, batch(reading, Some(id(8, 1, 0, 0))), b"1").expect("new");
    apply_one(&mut view, WriteKind::Prepare, prepare(txn(1), vec![put(b"a", b"12345")]), b"12345").expect("no lock");
    let decided = EntryOrigin { shard: ShardId(0), term: 4 };
    run_at(&mut view, decided, 0, &[(WriteKind::Decide, decide(txn(9), vec![put(b"b", b"v")], None), b"v")]);
    let bytes = Bytes::from(view.state.encode().expect("the value is small"));
    assert_eq!(ShardState::decode(&bytes), Ok(view.state.clone()));
    for end in 1..bytes.len() {
        let _ = ShardState::decode(&bytes.slice(..end)); // must not panic
    }
    let mut other = bytes.to_vec();
    other[0] = 9;
    assert!(ShardState::decode(&other.into()).is_err());
}

#[test]
fn truncated_entries_are_refused() {
    let mut group = EntryBuilder::default();
    group.begin(7);
    group.add(WriteKind::Put, &head(b"key"), b"value");
    let data = group.finish();
    for end in (0..data.len()).filter(|end| *end != ENTRY_FIXED_BYTES) {
        assert!(apply(&data.slice(..end), ORIGIN, &mut view(), None).is_err(), "{end}");
    }
}

#[test]
fn oversized_key_in_an_entry_is_refused() {
    let (fits, long) = ([1; KEY_BYTES_MAX], [1; KEY_BYTES_MAX + 1]);
    for (kind, head, tail) in [
        (WriteKind::Put, head(&long), &b"v"[..]),
        (WriteKind::Delete, head(&long), b""),
        (WriteKind::Batch, batch(vec![put(&fits, b"v"), put(&long, b"v")], None), b"vv"),
    ] {
        let mut group = EntryBuilder::default();
        group.begin(0);
        group.add(kind, &head, tail);
        let error = apply(&group.finish(), ORIGIN, &mut view(), None).unwrap_err();
        assert!(error.to_string().contains("4097 bytes; the limit is 4096"), "{error}");
    }
    let mut view = view();
    assert!(apply_one(&mut view, WriteKind::Put, head(&fits), b"v").is_ok());
    assert_eq!(get(&view, &fits), Some((1, b"v".to_vec())));
}

#[test]
fn batch_has_at_most_200_000_operations() {
    let keys: Vec<[u8; 4]> = (0..=200_000_u32).map(u32::to_be_bytes).collect();
    let passes = |count: usize| {
        let ops = keys[..count].iter().map(|key| BatchOp::Delete { key, condition: Condition::Always });
        check(WriteKind::Batch, &batch(ops.collect(), None), b"", |_, _| Ok(())).is_ok()
    };
    assert_eq!([passes(200_000), passes(200_001)], [true, false]);
}

#[test]
fn limit_violations_return_their_code() {
    let any_key = |_, _: &[u8]| Ok(());
    let code = |result: Result<WriteScope, Failure>| match result {
        Err(Failure::Refusal { code, .. }) => Some(code),
        _ => None,
    };
    assert_eq!(code(check(WriteKind::Put, &head(b""), b"", any_key)), Some(RefusalCode::KeyEmpty));
    assert_eq!(
        code(check(WriteKind::Put, &head(&[1; KEY_BYTES_MAX + 1]), b"", any_key)),
        Some(RefusalCode::KeyTooLarge)
    );
    let long = vec![0; VALUE_BYTES_MAX + 1];
    assert_eq!(code(check(WriteKind::Put, &head(b"k"), &long, any_key)), Some(RefusalCode::ValueTooLarge));
    assert_eq!(code(check(WriteKind::Delete, &head(b"k"), b"x", any_key)), Some(RefusalCode::Malformed));
    assert_eq!(code(check(WriteKind::Put, b"\xff\xff", b"", any_key)), Some(RefusalCode::Malformed));
    assert_eq!(code(check(WriteKind::Batch, &batch(vec![], None), b"", any_key)), Some(RefusalCode::BatchLimits));
    let wrong_length = batch(vec![BatchOp::Put { key: b"k", value_bytes: 5, condition: Condition::Always }], None);
    assert_eq!(code(check(WriteKind::Batch, &wrong_length, b"four", any_key)), Some(RefusalCode::Malformed));
    for bad in [id(1, 0, 0, 0), id(1, 3, 3, 0)] {
        let head = write(b"k", Condition::Always, Some(bad));
        assert_eq!(code(check(WriteKind::Put, &head, b"", any_key)), Some(RefusalCode::Malformed), "{bad:?}");
    }
    assert_eq!(check(WriteKind::Put, &head(&[1; KEY_BYTES_MAX]), b"v", any_key), Ok(WriteScope::OneShard));
}

#[test]
fn duplicate_batch_key_is_reported() {
    let any_key = |_, _: &[u8]| Ok(());
    for length in [2_usize, 5, 100, 1_000] {
        let mut keys: Vec<String> = (0..length).map(|n| format!("key{:04}", n * 7919 % length)).collect();
        let sound = |keys: &[String]| {
            batch(
                keys.iter().map(|key| BatchOp::Delete { key: key.as_bytes(), condition: Condition::Always }).collect(),
                None,
            )
        };
        keys.sort();
        keys.dedup();
        assert_eq!(check(WriteKind::Batch, &sound(&keys), b"", any_key), Ok(WriteScope::OneShard));
        let twice = keys[keys.len() / 2].clone();
        keys.push(twice);
        let failure = check(WriteKind::Batch, &sound(&keys), b"", any_key).expect_err("a duplicate key");
        let (first, second) = ((keys.len() - 1) / 2, keys.len() - 1);
        let text = failure.to_string();
        assert!(
            text.contains(&format!("operation {second}")) && text.contains(&format!("operation {first};")),
            "{text}"
        );
    }
}
