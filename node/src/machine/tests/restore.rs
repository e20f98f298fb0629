//! Tests of shards that are closed while a backup is restored.

use super::*;
use shkv_proto::message::{Restore, RestoreStep};

fn step(view: &mut View, moment: &str, step: RestoreStep) -> Option<(String, bool)> {
    let head = encoded(&Restore { keyspace: KEYSPACE, moment: moment.into(), step });
    match apply_one(view, WriteKind::Restore, head, b"") {
        Ok(Done::Restore(done)) => done.restore.map(|restore| (restore.moment, restore.is_complete)),
        other => panic!("{other:?}"),
    }
}

fn fill(view: &mut View, key: &[u8]) -> Result<Done, NotDone> {
    apply_one(view, WriteKind::FillRows, batch(vec![put(key, b"old")], None), b"old")
}

/// Returns the shard state that another replica gets from a snapshot.
fn copied(view: &View) -> ShardState {
    ShardState::decode(&view.state.encode().expect("a small state").into()).expect("a valid state")
}

#[test]
fn only_rows_of_the_backup_are_written_until_the_shard_opens() {
    let mut view = view();
    let (filling, complete) = (Some(("noon".to_owned(), false)), Some(("noon".to_owned(), true)));
    assert!(fill(&mut view, b"a").is_err(), "no restore has started");
    assert_eq!(step(&mut view, "noon", RestoreStep::Begin { revision: 0 }), filling);
    let refused = |answer| matches!(answer, Err(NotDone::Failure(Failure::Busy { .. })));
    let deletion = batch(vec![BatchOp::Delete { key: b"a", condition: Condition::Always }], None);
    assert!(refused(apply_one(&mut view, WriteKind::Put, head(b"a"), b"new")));
    assert!(refused(apply_one(&mut view, WriteKind::Batch, deletion, b"")));
    assert!(refused(apply_one(&mut view, WriteKind::ReshardClose, vec![], b"")), "a reshard cannot close the shard");
    fill(&mut view, b"a").expect("a row of the backup");
    assert_eq!(copied(&view), view.state, "a replica that gets a snapshot is closed, too");

    // Another restore changes nothing.
    for other in [RestoreStep::Begin { revision: 1 }, RestoreStep::Complete, RestoreStep::Open] {
        assert_eq!(step(&mut view, "midnight", other), filling);
    }
    assert_eq!(step(&mut view, "noon", RestoreStep::Complete), complete);
    assert!(fill(&mut view, b"a").is_err(), "the restore is complete");
    assert_eq!(step(&mut view, "noon", RestoreStep::Open), None);
    apply_one(&mut view, WriteKind::Put, head(b"a"), b"new").expect("the shard is open");
    assert!(fill(&mut view, b"a").is_err());
    assert_eq!(get(&view, b"a").map(|(_, value)| value), Some(b"new".to_vec()));
}

#[test]
fn shard_written_to_before_the_restore_stays_open() {
    let mut view = view();
    apply_one(&mut view, WriteKind::Put, head(b"a"), b"new").expect("no condition");
    assert_eq!(step(&mut view, "noon", RestoreStep::Begin { revision: 0 }), None);
    assert_eq!(step(&mut view, "noon", RestoreStep::Query), None);
    assert!(fill(&mut view, b"a").is_err());
}

#[test]
fn moment_is_replaced_only_in_an_unchanged_closed_shard() {
    let mut view = view();
    let filling = |moment: &str| Some((moment.to_owned(), false));
    assert_eq!(step(&mut view, "noon", RestoreStep::Replace { revision: 0 }), None);
    step(&mut view, "noon", RestoreStep::Begin { revision: 0 });
    fill(&mut view, b"a").expect("a row of the backup");
    assert_eq!(step(&mut view, "midnight", RestoreStep::Replace { revision: 0 }), filling("noon"));
    assert_eq!(step(&mut view, "midnight", RestoreStep::Replace { revision: 1 }), filling("midnight"));
    for delayed in [RestoreStep::Replace { revision: 1 }, RestoreStep::Complete, RestoreStep::Open] {
        assert_eq!(step(&mut view, "noon", delayed), filling("midnight"));
    }
    let complete = step(&mut view, "midnight", RestoreStep::Complete);
    assert_eq!(step(&mut view, "noon", RestoreStep::Replace { revision: 2 }), complete);
}
