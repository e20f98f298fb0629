//! Tests of expiring rows, in the memtables and in redb.

use crate::log::EntryId;
use crate::rows::page::{self, PageLimits, PageReader};
use crate::rows::shard_state::ShardState;
use crate::rows::store::Access;
use crate::rows::store::{ReplicaMeta, ShardFlush, Store};
use crate::rows::view::View;
use bytes::Bytes;
use proptest::prelude::*;
use shkv_proto::map::Part;
use shkv_proto::message::{Consistency, NEVER, Scan, SnapshotHead};
use shkv_proto::{KeyspaceId, ReplicaId, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) const SHARD: ShardId = ShardId(1);
const KEYS: u8 = 30;
/// Value lengths around the limits for separate and for shared values.
const LENGTHS: [usize; 5] = [0, 7, 1_016, 1_024, (64 << 10) + 1];

#[derive(Clone, Debug)]
enum Step {
    Put(u8, usize),
    /// Key, time to live, and value length.
    PutUntil(u8, u64, usize),
    Delete(u8),
    Pass(u64),
    Seal,
    Flush,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let length = || prop::sample::select(&LENGTHS[..]);
    let step = prop_oneof![
        4 => (0..KEYS, length()).prop_map(|(key, length)| Step::Put(key, length)),
        8 => (0..KEYS, 1..40_u64, length()).prop_map(|(key, ttl, length)| Step::PutUntil(key, ttl, length)),
        2 => (0..KEYS).prop_map(Step::Delete),
        3 => (1..10_u64).prop_map(Step::Pass),
        1 => Just(Step::Seal),
        2 => Just(Step::Flush),
    ];
    prop::collection::vec(step, 0..100)
}

pub(super) fn meta(revision: u64) -> ReplicaMeta {
    let state = SnapshotHead { index: revision, term: 1, ..SnapshotHead::default() };
    let (keyspace, part) = (KeyspaceId(1), Part::all());
    ReplicaMeta { replica: ReplicaId(1), keyspace, part, replica_nodes: vec![], state, revision }
}

pub(super) fn seal(view: &mut View) {
    if view.sealed.is_none() {
        view.sealed = Some(Arc::new(std::mem::take(&mut view.active)));
    }
}

pub(super) fn flush(view: &mut View, store: &Store) {
    if let Some(table) = view.sealed.take() {
        let flush = ShardFlush { shard: SHARD, meta: meta(view.revision), table, shard_state: view.state.clone() };
        store.flush(&[flush], &Default::default()).unwrap();
        view.base = store.base(SHARD).unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn expiring_rows_agree_with_a_plain_map(steps in steps(), reverse: bool, rows in 1..9_usize) {
        let folder = tempfile::tempdir().unwrap();
        let (store, _) = Store::open(&crate::disk::LocalDisk(folder.path().to_owned()), 1 << 20).unwrap();
        store.create_replica(SHARD, &meta(0)).unwrap();
        let shard_state = ShardState { clock_ms: 1_000, ..ShardState::default() };
        let mut view = View::new(store.base(SHARD).unwrap(), shard_state, EntryId::default(), 0);
        let mut model: BTreeMap<u8, (u64, u64, usize)> = BTreeMap::new();
        for step in steps {
            view.revision += 1;
            let (revision, now) = (view.revision, view.state.clock_ms);
            match step {
                Step::Put(key, length) => {
                    let value = Bytes::from(vec![key; length]);
                    view.put(&[key], revision, &value, || value.clone());
                    model.insert(key, (revision, NEVER, length));
                }
                Step::PutUntil(key, ttl, length) => {
                    view.put_until(&[key], revision, now + ttl, &vec![key; length]);
                    model.insert(key, (revision, now + ttl, length));
                }
                Step::Delete(key) => {
                    view.active.delete(&[key], view.revision);
                    model.remove(&key);
                }
                Step::Pass(ms) => view.state.clock_ms += ms,
                Step::Seal => seal(&mut view),
                Step::Flush => {
                    seal(&mut view);
                    flush(&mut view, &store);
                }
            }
            let now = view.state.clock_ms;
            model.retain(|_, (_, expires, _)| *expires > now);
            let scan = Scan { reverse, consistency: Consistency::Eventual, ..Scan::range(KeyspaceId(1), vec![], None) };
            let mut expected: Vec<_> = model.iter().map(|(key, (version, _, length))| (*key, *version, *length)).collect();
            if reverse {
                expected.reverse();
            }
            for at_once in [false, true] {
                let (mut scan, mut found, limits) = (scan.clone(), vec![], PageLimits { rows, bytes: 1 << 20 });
                loop {
                    let page = match at_once {
                        true => page::read_in_place(&[&view], &scan, limits).unwrap(),
                        false => PageReader::begin(&view, &scan, limits).read(&scan, limits).unwrap(),
                    };
                    found.extend(page.iter().map(|(key, version, value)| (key[0], version, value.len())));
                    match page.next {
                        Some(next) => scan = scan.resumed(next),
                        None => break,
                    }
                }
                prop_assert_eq!(&found, &expected);
            }
        }
        for key in 0..KEYS {
            let row = view.row(&[key]).unwrap().map(|row| (row.version, row.expires, row.value.len()));
            prop_assert_eq!(row, model.get(&key).copied());
            prop_assert_eq!(view.get(&[key]).unwrap().map(|(version, _)| version), row.map(|row| row.0));
            let at_once = view.get_if_fast(&[key], &mut vec![]).unwrap().expect("the disk is fast");
            prop_assert_eq!(at_once.map(|(version, expires, _)| (version, expires)), row.map(|row| (row.0, row.1)));
        }
        // The expiry table in redb lists exactly the rows that expire.
        seal(&mut view);
        flush(&mut view, &store);
        seal(&mut view);
        flush(&mut view, &store);
        let kept = |key: u8| view.base.get_with_expired(&[key], &Access::DISK).unwrap().filter(|row| row.expires != NEVER);
        let mut kept: Vec<_> = (0..KEYS).filter_map(|key| Some((kept(key)?.expires, vec![key], kept(key)?.version))).collect();
        kept.sort();
        let listed = view.base.expired(&[], NEVER, usize::MAX).unwrap();
        let listed: Vec<_> = listed.into_iter().filter_map(|it| Some((it.expires(), it.key().to_vec(), it.version?))).collect();
        prop_assert_eq!(listed, kept);
    }
}
