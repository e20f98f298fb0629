//! Tests of the fence against writes that were routed by an old map.

use super::*;
use shkv_proto::Epoch;
use shkv_proto::message::{Change, ChangeOp, Fence, Renumber};

type Item = (WriteKind, Vec<u8>, &'static [u8]);

fn fence(epoch: u64) -> Item {
    (WriteKind::Fence, encoded(&Fence { epoch: Epoch(epoch) }), b"")
}

fn routed_by(epoch: u64) -> Item {
    (WriteKind::RoutedBy, encoded(&Epoch(epoch)), b"")
}

/// Returns a write of each kind that a client can cause.
fn client_writes() -> [Item; 5] {
    let ops = vec![ChangeOp::Remove];
    let change = Change { keyspace: KEYSPACE, key: b"a", condition: Condition::Always, id: None, ops };
    let (ops, txn) = (vec![put(b"a", b"1")], TxnId { shard: SHARD, term: 1, number: 1 });
    let decide = Decide { txn, ops, id: None, others: vec![ShardId(2)], removed: 0, reads: vec![] };
    [
        (WriteKind::Put, head(b"a"), b"1"),
        (WriteKind::Delete, head(b"a"), b""),
        (WriteKind::Change, encoded(&change), b""),
        (WriteKind::Batch, batch(vec![put(b"a", b"1")], None), b"1"),
        (WriteKind::Decide, encoded(&decide), b"1"),
    ]
}

#[test]
fn writes_of_an_older_map_are_refused() {
    let wrong_shard = Err(NotDone::Failure(Failure::WrongShard { epoch: Epoch(7) }));
    for write in client_writes() {
        for (epoch, passes) in [(None, false), (Some(6), false), (Some(7), true), (Some(0), true)] {
            let mut view = view();
            run_at(&mut view, ORIGIN, 0, &[fence(7), fence(5), routed_by(7)]);
            let items: Vec<Item> = epoch.map(routed_by).into_iter().chain([write.clone()]).collect();
            let answer = run_at(&mut view, ORIGIN, 0, &items).pop().expect("a result");
            assert!(if passes { answer.is_ok() } else { answer == wrong_shard }, "{epoch:?} {write:?}: {answer:?}");
            assert!(passes || view.revision == 0, "{epoch:?} {write:?}");
        }
    }
}

#[test]
fn fence_applies_from_its_place_in_the_entry() {
    let [put, ..] = client_writes();
    let answers = run_at(&mut view(), ORIGIN, 0, &[routed_by(6), put.clone(), fence(7), put]);
    assert_eq!(answers.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, true, true, false]);
}

#[test]
fn fence_is_part_of_a_snapshot() {
    let mut view = view();
    run_at(&mut view, ORIGIN, 0, &[fence(7)]);
    let copied = ShardState::decode(&view.state.encode().expect("a small state").into()).expect("a valid state");
    assert_eq!(copied.fence, Epoch(7));
}

#[test]
fn renumbered_row_fails_a_condition_on_its_old_version() {
    let renumber = |tail: &'static [u8]| (WriteKind::Fence, fence(7).1, tail);
    assert_eq!(encoded(&Renumber { revision: 90 }), [90]);
    let put_if = |version| {
        let write = Write { keyspace: KEYSPACE, key: b"a", condition: Condition::Version(version), id: None };
        (WriteKind::Put, encoded(&write), &b"2"[..])
    };
    let [put, ..] = client_writes();
    let mut view = view();
    // The second fence is a delayed duplicate.
    run_at(&mut view, ORIGIN, 0, &[put, renumber(&[90]), renumber(&[40])]);
    let copied = ShardState::decode(&view.state.encode().expect("a small state").into()).expect("a valid state");
    assert_eq!(copied.version_min, 90);
    assert_eq!(view.watchable_after(), 90);
    let answers = run_at(&mut view, ORIGIN, 0, &[routed_by(7), put_if(1), put_if(90)]);
    assert_eq!(answers[1], Err(NotDone::Failure(Failure::Condition { operation: 0, version: Some(90) })));
    assert_eq!(answers[2], Ok(Done::Write(WriteDone { revision: 91, removed: 0 })));
}
