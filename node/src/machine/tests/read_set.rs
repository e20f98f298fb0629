//! Tests of the rows that are fetched before an entry is applied.

use super::ORIGIN;
use crate::machine::read_set::ReadSet;
use crate::machine::{self, EntryBuilder, WriteKind};
use crate::rows::fetched::{FetchedRows, Miss};
use crate::rows::store::cold_tests::{Fixture, LARGE_CACHE, ROWS, key};
use crate::rows::store::disk_waits;
use crate::rows::view::View;
use bytes::Bytes;
use shkv_proto::message::{Batch, BatchOp, Condition, KeySpan};
use shkv_proto::{KeyspaceId, codec};

fn entry_of(ops: Vec<BatchOp<'_>>) -> Bytes {
    let mut entry = EntryBuilder::default();
    entry.begin(0);
    entry.add(WriteKind::Batch, &codec::encode(&Batch { keyspace: KeyspaceId(1), ops, id: None }).unwrap(), &[]);
    entry.finish()
}

fn apply(entry: &Bytes, view: &mut View) {
    let mut answers = vec![];
    machine::apply(entry, ORIGIN, view, Some(&mut answers)).unwrap();
    assert!(answers[0].is_ok(), "{answers:?}");
}

#[test]
fn entry_is_applied_from_memory_even_without_a_cache() {
    let fixture = Fixture::cold(0);
    let mut view = fixture.served_view();
    let keys = Vec::from_iter((0..ROWS).step_by(16).map(key));
    let range = KeySpan { start: &[], end: None, skips_pages: false };
    let scan = BatchOp::ReadRange { range, reverse: true, keys_only: false, rows_max: 3_000, bytes_max: 2 << 20 };
    let deletes = keys.iter().map(|key| BatchOp::Delete { key, condition: Condition::Always });
    let entry = entry_of(deletes.chain([scan]).collect());
    let mut fetched = FetchedRows::default();
    for expected in [1_001, 1, 0] {
        let misses = ReadSet::of(&entry, &view, &mut fetched, true).misses;
        assert_eq!(misses.len(), expected, "the range has two pages");
        fetched = disk_waits::permit(|| fetched.fetch(view.base.clone(), misses, expected, || false)).unwrap();
    }
    view.fetched = fetched;
    apply(&entry, &mut view);
    fixture.assert_parallel();
}

#[test]
#[should_panic = "the disk is read by a thread that drives Raft"]
fn row_that_was_not_fetched_is_a_defect() {
    let fixture = Fixture::cold(LARGE_CACHE);
    apply(&entry_of(vec![BatchOp::Read { key: &key(1) }]), &mut fixture.served_view());
}

#[test]
fn only_rows_that_are_read_are_fetched() {
    let fixture = Fixture::cold(LARGE_CACHE);
    let put = |key, condition| BatchOp::Put { key, value_bytes: 0, condition };
    let delete = BatchOp::Delete { key: b"c", condition: Condition::Always };
    let entry = entry_of(vec![put(b"a", Condition::Always), put(b"b", Condition::Absent), delete]);
    for (wants_answers, expected) in [(true, &b"bc"[..]), (false, b"b")] {
        let misses = ReadSet::of(&entry, &fixture.served_view(), &mut FetchedRows::default(), wants_answers).misses;
        let keys = misses.iter().filter_map(|miss| if let Miss::Row(key, _) = miss { Some(key[0]) } else { None });
        assert_eq!(Vec::from_iter(keys), expected);
    }
}
