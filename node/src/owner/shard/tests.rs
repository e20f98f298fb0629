//! Tests of a shard without its owner.

use super::*;
use crate::disk::LocalDisk;
use crate::log::recover::Recovered;
use crate::log::{HardState, Log};
use crate::machine::EntryBuilder;
use crate::rows::store::FlushedRows;
use crate::rows::view::View;
use shkv_proto::codec;
use shkv_proto::map::Part;
use shkv_proto::message::{Condition, EntryHead, RaftMessage, SnapshotHead, Write};
use shkv_proto::{KeyspaceId, ShardId};

/// Kinds of Raft messages.
const APPEND: u8 = 3;
const APPEND_RESPONSE: u8 = 4;
const VOTE_RESPONSE: u8 = 6;
const PRE_VOTE_RESPONSE: u8 = 18;

/// Returns replica 1 of three, in term 7.
fn follower(folder: &tempfile::TempDir) -> Shard {
    let (log, _) = Log::open(Arc::new(LocalDisk(folder.path().to_owned())), NodeId(1), 64 << 10).unwrap();
    let (me, keyspace, part) = (ReplicaId(1), KeyspaceId(1), Part::all());
    let state = SnapshotHead { voters: [1, 2, 3].map(ReplicaId).to_vec(), ..SnapshotHead::default() };
    let hard_state = HardState { term: 7, ..HardState::default() };
    let recovered = Recovered { hard_state, ..Recovered::default() };
    let replica = Replica::open(ShardId(1), me, &Arc::new(log), recovered, state.clone()).unwrap();
    let view = View::new(FlushedRows::empty(), ShardState::default(), EntryId::default(), 0);
    let replica_view = ReplicaView::new(ShardId(1), me, keyspace, part.clone(), view);
    let meta = ReplicaMeta { replica: me, keyspace, part, replica_nodes: vec![], state, revision: 0 };
    Shard::new(Arc::new(replica_view), replica, meta)
}

/// Returns a message of replica 2.
fn message(kind: u8, term: u64) -> RaftMessage {
    RaftMessage {
        shard: ShardId(1),
        kind,
        to: ReplicaId(1),
        from: ReplicaId(2),
        term,
        log_term: 0,
        index: 0,
        commit: 0,
        commit_term: 0,
        reject: false,
        reject_hint: 0,
        request_snapshot: 0,
        context: vec![],
        priority: 0,
        stamp: 0,
        entries: vec![],
        snapshot: None,
    }
}

/// Returns the same replica after an election whose votes have taken seconds.
fn elected(folder: &tempfile::TempDir) -> Shard {
    let mut shard = follower(folder);
    shard.campaigns = true;
    for number in 0..10 {
        let now = number as u64 * 1_000_000_000;
        shard.tick(Tick { now, number, counts: true, round_trip: 0 }, &[], &mut Round::default());
        if number == 1 {
            shard.replica.step(&message(PRE_VOTE_RESPONSE, 8), vec![], now);
        }
        shard
            .advance(&mut 0, &mut Round { now, synced: number as u64, write: number as u64 + 1, ..Round::default() })
            .unwrap();
    }
    shard.replica.step(&message(VOTE_RESPONSE, 8), vec![], 10_000_000_000);
    shard
}

#[test]
fn first_candidate_waits_for_slow_votes() {
    assert!(elected(&tempfile::tempdir().unwrap()).replica.leads());
}

#[test]
fn small_writes_do_not_wait_for_the_memory_of_large_ones() {
    const NOW: u64 = 10_000_000_000;
    let folder = tempfile::tempdir().unwrap();
    let mut shard = elected(&folder);
    let mut synced = 10;
    // A capital letter is a large write. Returns the writes that one round has left, after all others are applied.
    let mut left_after = |writes: &str, has_memory: bool| {
        for letter in writes.bytes() {
            let write = Write { keyspace: KeyspaceId(1), key: &[letter], condition: Condition::Always, id: None };
            let value = vec![letter; if letter.is_ascii_uppercase() { 2 << 20 } else { 1 }];
            let head = codec::encode(&write).unwrap().into();
            shard.queue_in_turn(WriteJob::new(WriteKind::Put, head, value.into(), Waiter::none(), NOW));
        }
        for may_propose in [true, false, false] {
            synced += 1;
            shard.is_blocked = false;
            let mut round = Round { now: NOW, synced, write: synced + 1, may_propose, has_memory, ..Round::default() };
            round.in_flight_bytes_max = 1 << 20;
            round.entry_bytes_max = 1 << 20;
            round.applied_bytes_max = 1 << 30;
            round.table_growth_max = 1 << 30;
            shard.advance(&mut 0, &mut round).unwrap();
            let index = shard.replica.log_bounds().1;
            shard.replica.step(&RaftMessage { index, ..message(APPEND_RESPONSE, 8) }, vec![], NOW);
        }
        String::from_iter(shard.queue.iter().map(|job| char::from(job.tail[0])))
    };
    left_after("", true);
    assert_eq!(left_after("a", false), "a", "small writes alone are throttled");
    assert_eq!(left_after("B", true), "");
    assert_eq!(left_after("CDe", false), "CD");
    assert!((0..100).all(|_| left_after("e", false) == "CD"), "a busy client uses up the share of a lock");
    assert_eq!(left_after("f", true), "CD", "it would wait for the sync of the large one");
    assert_eq!(left_after("g", true), "D", "a large one does not starve");
    assert!((0..100).any(|_| left_after(&"h".repeat(1_000), false).len() > 1), "their memory has no bound");
}

#[test]
fn response_of_another_term_does_not_end_the_lease() {
    let folder = tempfile::tempdir().unwrap();
    let mut shard = follower(&folder);
    let me = shard.replica.id();
    for term in [7, 6, 8] {
        shard.acknowledged(term, ReplicaId(2), 500, 1_000);
        assert_eq!(shard.lease.until(7, me, &shard.meta.state, 1_000), 500 + LEASE.as_nanos() as u64, "{term}");
    }
}

#[test]
fn long_log_is_applied_in_bounded_rounds() {
    const ENTRIES: u64 = 100;
    let mut builder = EntryBuilder::default();
    builder.begin(0);
    let put = Write { keyspace: KeyspaceId(1), key: b"k", condition: Condition::Always, id: None };
    builder.add(WriteKind::Put, &codec::encode(&put).unwrap(), &[0; 1_000]);
    let data = builder.finish();
    let append = RaftMessage {
        commit: ENTRIES,
        commit_term: 7,
        entries: (1..=ENTRIES)
            .map(|index| EntryHead { kind: 0, term: 7, index, data_bytes: data.len() as u32 })
            .collect(),
        ..message(APPEND, 7)
    };
    let folder = tempfile::tempdir().unwrap();
    let mut shard = follower(&folder);
    shard.replica.step(&append, vec![data; ENTRIES as usize], 0);
    for synced in 0..ENTRIES {
        let limits = Round { applied_bytes_max: 10_000, table_growth_max: 1 << 20, ..Round::default() };
        let mut round = Round { synced, write: synced + 1, ..limits };
        shard.advance(&mut 0, &mut round).unwrap();
        assert!(round.applied_bytes < 12_000, "{}", round.applied_bytes);
        let has_more = (1..ENTRIES).contains(&shard.meta.state.index);
        assert_eq!(round.unfinished_shards == [1], has_more, "at {}", shard.meta.state.index);
    }
    assert_eq!(shard.meta.state.index, ENTRIES);
}
