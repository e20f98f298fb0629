//! Tests of pages.

use super::*;
use crate::log::EntryId;
use crate::rows::locks;
use crate::rows::shard_state::ShardState;
use crate::rows::store::{ReplicaMeta, ShardFlush, Store};
use proptest::prelude::*;
use shkv_proto::map::Part;
use shkv_proto::message::{Consistency, SnapshotHead, TxnId};
use shkv_proto::{KeyspaceId, ReplicaId, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;

fn meta(index: u64) -> ReplicaMeta {
    let (voters, voters_outgoing, learners, learners_next) = (vec![], vec![], vec![], vec![]);
    let state = SnapshotHead { index, term: 1, voters, voters_outgoing, learners, learners_next, auto_leave: false };
    let (keyspace, part) = (KeyspaceId(1), Part::all());
    ReplicaMeta { replica: ReplicaId(1), keyspace, part, replica_nodes: vec![], state, revision: index }
}

/// Keys whose rows are written (`true`) or deleted.
fn writes() -> impl Strategy<Value = Vec<(u8, bool)>> {
    prop::collection::vec((0..60_u8, prop::bool::weighted(0.7)), 0..80)
}

proptest! {
       #![proptest_config(ProptestConfig::with_cases(40))]

       /// Rows of several shards are in the active memtable, in the sealed one, or in redb. Also checks `is_locked` of each page.
       #[test]
       fn merged_pages_agree_with_one_map(
           flushed in writes(), sealed in writes(), active in writes(), shards in 1..6_u8, rows in 1..9_usize,
           bytes in 1..200_usize, reverse: bool, keys_only: bool, low in 0..60_u8, high in 0..61_u8, locked in prop::option::of(0..60_u8),
       ) {
           let folder = tempfile::tempdir().unwrap();
           let (store, _) = Store::open(&crate::disk::LocalDisk(folder.path().to_owned()), 1 << 20).unwrap();
           let mut model = BTreeMap::new();
           let mut views = Vec::new();
           for number in 0..shards {
               let shard = ShardId(u32::from(number) + 1);
               store.create_replica(shard, &meta(0)).unwrap();
               let mut revision = 0;
               let mut tables = [&flushed, &sealed, &active].map(|writes| {
                   let mut table = Memtable::default();
                   for (key, is_put) in writes.iter().filter(|(key, _)| key % shards == number) {
                       revision += 1;
                       if *is_put {
                           let value = Bytes::from(vec![*key; revision as usize % 7]);
                           table.put(&[*key], revision, &value, || value.clone());
                           model.insert(*key, (revision, value));
                       } else {
                           table.delete(&[*key], revision);
                           model.remove(key);
                       }
                   }
                   Some(Arc::new(table))
               });
               let table = tables[0].take().unwrap();
               store.flush(&[ShardFlush { shard, meta: meta(1), table, shard_state: ShardState::default() }], &Default::default()).unwrap();
               let base = store.base(shard).unwrap();
               let mut active = tables[2].take().unwrap();
               let active = std::mem::take(Arc::get_mut(&mut active).unwrap());
               let mut shard_state = ShardState::default();
               if let Some(key) = locked.filter(|key| key % shards == number) {
                   let (txn, part) = (TxnId { shard, term: 1, number: 1 }, locks::PreparedPart { head: Bytes::new(), tail: Bytes::new() });
                   shard_state.locks.acquire(txn, &[shkv_proto::message::BatchOp::Read { key: &[key] }], part);
               }
               views.push(View { active, sealed: tables[1].take(), ..View::new(base, shard_state, EntryId::default(), revision) });
           }
           let views: Vec<&View> = views.iter().collect();
           let mut scan = Scan {
               keyspace: KeyspaceId(1), start: vec![low], end: (high < 60).then(|| vec![high]), reverse, keys_only,
               rows_max: 0, bytes_max: 0, consistency: Consistency::Eventual, other_shards: vec![],
           };
           let end = if high < 60 { high } else { 255 };
           let mut expected: Vec<_> = model.into_iter().filter(|(key, _)| (low..end).contains(key)).collect();
           if reverse {
               expected.reverse();
           }
           let mut found = Vec::new();
           for page_number in 0.. {
               prop_assert!(page_number < 200, "the scan does not end");
               let page = read_in_place(&views, &scan, PageLimits { rows, bytes }).unwrap();
               prop_assert!(page.rows.len() <= rows);
               prop_assert_eq!(&page.revisions[..], views.iter().map(|view| view.revision).collect::<Vec<_>>());
               found.extend(page.iter().map(|(key, version, value)| (key[0], version, value.to_vec())));
               let rest = page.next.clone().map(|next| scan.resumed(next));
               let holds = |scan: &Scan| locked.is_some_and(|key| {
                   let key = [key];
scan.start[..] <= key[..] && scan.end.as_ref().is_none_or(|end| key[..] < end[..])
               });
               prop_assert_eq!(page.is_locked, holds(&scan) && !rest.as_ref().is_some_and(holds));
               match rest {
                   Some(rest) => scan = rest,
                   None => break,
               }
           }
           let value = |value: Bytes| if keys_only { vec![] } else { value.to_vec() };
           let expected: Vec<_> = expected.into_iter().map(|(key, (version, bytes))| (key, version, value(bytes))).collect();
           prop_assert_eq!(found, expected);
       }
   }
