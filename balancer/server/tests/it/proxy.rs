//! Forwarding of requests, with nodes that work and nodes that fail.

use crate::fake::{Fault, KEYSPACE, TIMEOUT};
use crate::setup::{Setup, client, fetch, get, put, send_request, setup};
use shkv_net::link::done_or_failure;
use shkv_proto::map::Part;
use shkv_proto::message::{
    Admin, Batch, BatchDone, BatchOp, Condition, Consistency, Failure, Get, Heartbeat, Hello, NewShard, RefusalCode,
    Role, StatusDone, Write, WriteId,
};
use shkv_proto::{Epoch, Frame, Header, KeyspaceId, Kind, NodeId, ShardId, codec};
use shkv_server::Bootstrap;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

const LAYOUT: Bootstrap = Bootstrap { shards: 8, replicas: 3 };
const KEY: &[u8] = b"a key";

/// Returns the node that leads the shard of [`KEY`], and another one.
fn leader_and_other(setup: &Setup) -> (NodeId, NodeId) {
    let leader = setup.world.leader(setup.world.shard_of(KEY));
    (leader, setup.nodes.iter().map(|node| node.id).find(|id| *id != leader).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn head_and_tail_are_forwarded_byte_for_byte() {
    let setup = setup(3, LAYOUT).await;
    let (leader, _) = leader_and_other(&setup);
    for size in [0, 100, 3_000_000] {
        let value: Vec<u8> = (0..size).map(|n: u32| ((n * 31) >> 3) as u8).collect();
        let head =
            codec::encode(&Write { keyspace: KEYSPACE, key: KEY, condition: Condition::Always, id: None }).unwrap();
        let answer = send_request(&setup.client, Kind::Put, ShardId::UNROUTED, head.clone(), value.clone()).await;
        assert_eq!(answer.header.kind, Kind::Done);
        let seen = setup.node(leader).seen(Kind::Put).pop().unwrap();
        assert_eq!((&seen.head[..], &seen.tail[..]), (&head[..], &value[..]));
        assert_eq!(seen.header.shard, setup.world.shard_of(KEY));
        assert!(seen.header.epoch > Epoch::NONE && seen.header.deadline_ms > 0);
        let back = get(&setup.client, KEY, Consistency::Linearizable).await.unwrap().unwrap();
        assert!(back == value, "a value of {size} bytes was changed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_hint_is_followed_and_cached() {
    let setup = setup(3, LAYOUT).await;
    let (old, new) = leader_and_other(&setup);
    setup.world.ignore_heartbeats();
    setup.world.set_leader(setup.world.shard_of(KEY), new);
    for _ in 0..3 {
        put(&setup.client, KEY, b"v").await.unwrap();
    }
    assert_eq!(setup.node(old).seen(Kind::Put).len(), 1, "the former leader gets one request");
    assert_eq!(setup.node(new).seen(Kind::Put).len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_replicas_are_tried_without_leader_hint() {
    let setup = setup(3, LAYOUT).await;
    let (old, new) = leader_and_other(&setup);
    setup.world.ignore_heartbeats();
    setup.node(old).inject(Fault::Answer(Failure::NotLeader { hint: None }));
    setup.world.set_leader(setup.world.shard_of(KEY), new);
    put(&setup.client, KEY, b"v").await.unwrap();
    assert_eq!(setup.node(new).seen(Kind::Put).len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_without_id_is_unknown_after_connection_loss() {
    let setup = setup(3, LAYOUT).await;
    let (leader, _) = leader_and_other(&setup);
    for fault in [Fault::DropAfter, Fault::DropBefore] {
        let before = setup.node(leader).seen(Kind::Put).len();
        setup.node(leader).inject(fault.clone());
        let failure = put(&setup.client, KEY, b"v").await.unwrap_err();
        assert!(matches!(failure, Failure::Unknown { .. }), "{fault:?}: {failure}");
        assert_eq!(setup.node(leader).seen(Kind::Put).len(), before + 1, "{fault:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_is_retried_after_connection_loss() {
    let setup = setup(3, LAYOUT).await;
    let (leader, _) = leader_and_other(&setup);
    put(&setup.client, KEY, b"v").await.unwrap();
    setup.node(leader).inject(Fault::DropAfter);
    let value = get(&setup.client, KEY, Consistency::Linearizable).await.unwrap();
    assert_eq!(value.as_deref(), Some(&b"v"[..]));
    assert!(setup.seen(Kind::Get) >= 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_is_retried_until_node_has_the_shard() {
    let setup = setup(3, LAYOUT).await;
    let (leader, _) = leader_and_other(&setup);
    for epoch in [Epoch::NONE, Epoch(u64::MAX)] {
        setup.node(leader).inject(Fault::Answer(Failure::WrongShard { epoch }));
        put(&setup.client, KEY, b"v").await.unwrap();
    }
    setup.node(leader).inject(Fault::Answer(Failure::Busy { retry_after_ms: 1, text: "x".into() }));
    put(&setup.client, KEY, b"v").await.unwrap();
    assert_eq!(setup.node(leader).seen(Kind::Put).len(), 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_beyond_the_window_of_a_shard_are_not_started() {
    let setup = setup(3, LAYOUT).await;
    let (leader, _) = leader_and_other(&setup);
    let busy = Fault::Answer(Failure::Busy { retry_after_ms: 200, text: "stuck".into() });
    (0..10_000).for_each(|_| setup.node(leader).inject(busy.clone()));
    let head = codec::encode(&Write { keyspace: KEYSPACE, key: KEY, condition: Condition::Always, id: None }).unwrap();
    let frame = |bytes| Frame::new(Header::new(Kind::Put), head.clone(), vec![0; bytes]);
    let mut stuck = Vec::new();
    for _ in 0..3 {
        stuck.push(setup.client.send(frame(1 << 20), Instant::now() + TIMEOUT).await);
    }
    let mut refused = Vec::new();
    for _ in 0..10 {
        refused.push(setup.client.send(frame(100_000), Instant::now() + Duration::from_secs(6)).await);
    }
    for answer in refused {
        let result = done_or_failure(answer.await.unwrap().unwrap());
        assert!(matches!(result, Err(Failure::Busy { text, .. }) if text.contains("not started")));
    }
    assert!(setup.node(leader).seen(Kind::Put).iter().all(|put| put.tail.len() == 1 << 20));

    assert!(fetch(&setup.balancer, "/metrics").await.1.contains("\nshkv_balancer_overloaded 1\n"));
    assert!(fetch(&setup.balancer, "/v1/status").await.1.contains("overloaded") && setup.balancer.is_ready());
    let other = (0..=u8::MAX).find(|key| setup.world.leader(setup.world.shard_of(&[*key])) != leader).unwrap();
    put(&setup.client, &[other], &vec![0; 1 << 20]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eventual_reads_of_one_key_go_to_one_replica() {
    let setup = setup(3, LAYOUT).await;
    put(&setup.client, KEY, b"v").await.unwrap();
    let other_client = client(&setup.balancer).await;
    for _ in 0..10 {
        for client in [&setup.client, &other_client] {
            assert!(get(client, KEY, Consistency::Eventual).await.unwrap().is_some());
        }
    }
    let counts: Vec<usize> = setup.nodes.iter().map(|node| node.seen(Kind::Get).len()).collect();
    assert!(counts.iter().all(|count| [0, 20].contains(count)), "{counts:?}");

    // After the failure of that replica another one answers.
    setup.nodes.iter().find(|node| !node.seen(Kind::Get).is_empty()).unwrap().stop();
    assert!(get(&setup.client, KEY, Consistency::Eventual).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_fails_over_to_another_node() {
    let setup = setup(3, LAYOUT).await;
    put(&setup.client, KEY, b"v").await.unwrap();
    setup.world.ignore_heartbeats();
    get(&setup.client, KEY, Consistency::Eventual).await.unwrap();
    let chosen = setup.nodes.iter().find(|node| !node.seen(Kind::Get).is_empty()).unwrap();
    chosen.inject(Fault::Hold); // never released: the connection stays open without an answer
    assert!(get(&setup.client, KEY, Consistency::Eventual).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_is_sent_to_leader_of_lowest_shard() {
    let setup = setup(3, LAYOUT).await;
    let keys: Vec<Vec<u8>> = (0..64_u8).map(|n| vec![b'k', n]).collect();
    let here = setup.world.shard_of(&keys[0]);
    let same: Vec<_> = keys.iter().filter(|key| setup.world.shard_of(key) == here).collect();
    let batch = |keys: Vec<&Vec<u8>>| {
        let ops = keys.iter().map(|key| BatchOp::Put { key, value_bytes: 1, condition: Condition::Always }).collect();
        codec::encode(&Batch { keyspace: KEYSPACE, ops, id: None }).unwrap()
    };
    let highest = keys.iter().max_by_key(|key| setup.world.shard_of(key)).unwrap();
    let lowest = keys.iter().min_by_key(|key| setup.world.shard_of(key)).unwrap();
    let wide = || vec![highest, lowest, &keys[0]];
    let cases = [
        (ShardId::UNROUTED, same.clone(), here),
        (here, same, here),
        (ShardId::UNROUTED, wide(), setup.world.shard_of(lowest)),
        (ShardId::UNROUTED, wide().into_iter().rev().collect(), setup.world.shard_of(lowest)),
    ];
    for (shard, keys, expected) in cases {
        let values = vec![7; keys.len()];
        let answer =
            done_or_failure(send_request(&setup.client, Kind::Batch, shard, batch(keys), values).await).unwrap();
        let done: BatchDone = codec::decode(&answer.head).unwrap();
        assert_eq!((answer.header.shard, done.revisions[0].0), (expected, expected));
        assert!(!setup.node(setup.world.leader(expected)).seen(Kind::Batch).is_empty());
    }
    let answer = send_request(&setup.client, Kind::Batch, ShardId::UNROUTED, batch(vec![]), vec![]).await;
    let failure = done_or_failure(answer).unwrap_err();
    assert!(matches!(failure, Failure::Refusal { code: RefusalCode::BatchLimits, .. }), "{failure}");
    assert_eq!(setup.seen(Kind::Batch), 4);
}

/// The caller must get `WrongShard`. Otherwise the balancer would send the batch to the old shard until its deadline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_is_selected_again_after_map_change() {
    let setup = setup(3, LAYOUT).await;
    let leader = setup.node(leader_and_other(&setup).0);
    leader.inject(Fault::HoldFailure(Failure::WrongShard { epoch: Epoch::NONE }));
    let ops = vec![BatchOp::Put { key: KEY, value_bytes: 1, condition: Condition::Always }];
    let head = codec::encode(&Batch { keyspace: KEYSPACE, ops, id: None }).unwrap();
    let change_map = async {
        leader.has_seen(Kind::Batch).await;
        let shards = vec![NewShard { part: Part::all(), pinned: vec![] }];
        let command = codec::encode(&Admin::CreateKeyspace { name: "new".into(), replicas: 3, shards }).unwrap();
        done_or_failure(send_request(&setup.client, Kind::Admin, ShardId::UNROUTED, command, vec![]).await).unwrap();
        setup.world.release();
    };
    let batch = send_request(&setup.client, Kind::Batch, ShardId::UNROUTED, head, vec![7]);
    let (answer, ()) = tokio::join!(batch, change_map);
    let failure = done_or_failure(answer).unwrap_err();
    assert!(matches!(failure, Failure::WrongShard { .. }), "{failure}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_with_id_is_retried_with_its_age() {
    let setup = setup(3, LAYOUT).await;
    let (leader, _) = leader_and_other(&setup);
    let id = WriteId { client: 9, sequence: 4, answered: 2, age_ms: 30 };
    let put = Write { keyspace: KEYSPACE, key: KEY, condition: Condition::Always, id: Some(id.into()) };
    let ops = vec![BatchOp::Put { key: KEY, value_bytes: 1, condition: Condition::Always }];
    let batch = Batch { keyspace: KEYSPACE, ops, id: Some(id.into()) };
    for (kind, head) in [(Kind::Put, codec::encode(&put).unwrap()), (Kind::Batch, codec::encode(&batch).unwrap())] {
        // The age must also grow after `Busy`: the client's earlier attempt may have been applied.
        let busy = Failure::Busy { retry_after_ms: 1, text: "planted by a test".into() };
        let faults = [busy, Failure::unknown("planted by a test")].map(Fault::Answer);
        for fault in [Fault::DropAfter, Fault::DropBefore].into_iter().chain(faults) {
            let before = setup.node(leader).seen(kind).len();
            setup.node(leader).inject(fault);
            let answer = send_request(&setup.client, kind, ShardId::UNROUTED, head.clone(), vec![7]).await;
            done_or_failure(answer).unwrap();
            let seen = setup.node(leader).seen(kind).split_off(before);
            let id_of = |frame: &Frame| -> WriteId {
                match kind {
                    Kind::Put => codec::decode_borrowed::<Write<'_>>(&frame.head).unwrap().id.unwrap().into(),
                    _ => codec::decode_borrowed::<Batch<'_>>(&frame.head).unwrap().id.unwrap().into(),
                }
            };
            let [first, .., last] = &seen[..] else { panic!("the write was sent {} times", seen.len()) };
            assert_eq!(id_of(first), id);
            assert_eq!(WriteId { age_ms: 30, ..id_of(last) }, id, "the retry keeps the write id");
            assert!(id_of(last).age_ms > 30 && last.tail == first.tail);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn internal_requests_of_clients_are_refused() {
    let setup = setup(3, LAYOUT).await;
    let refused =
        async |kind, shard, head| match done_or_failure(send_request(&setup.client, kind, shard, head, vec![]).await)
            .unwrap_err()
        {
            Failure::Refusal { code, .. } => code,
            other => panic!("{kind:?}: {other}"),
        };
    let beat = codec::encode(&Heartbeat { addrs: vec![], map: None, retired: None }).unwrap();
    assert_eq!(refused(Kind::Heartbeat, ShardId::UNROUTED, beat).await, RefusalCode::NotAllowed);
    for kind in [Kind::CreateReplica, Kind::Raft, Kind::SnapshotBegin, Kind::Done, Kind::Hello] {
        assert_eq!(refused(kind, ShardId::UNROUTED, vec![]).await, RefusalCode::NotAllowed);
    }
    let system =
        codec::encode(&Write { keyspace: KeyspaceId::SYSTEM, key: b"meta", condition: Condition::Always, id: None })
            .unwrap();
    assert_eq!(refused(Kind::Delete, ShardId::UNROUTED, system).await, RefusalCode::NotAllowed);
    assert_eq!(refused(Kind::Batch, ShardId::SYSTEM, vec![]).await, RefusalCode::NotAllowed);
    let nowhere =
        codec::encode(&Write { keyspace: KeyspaceId(9), key: KEY, condition: Condition::Always, id: None }).unwrap();
    assert_eq!(refused(Kind::Put, ShardId::UNROUTED, nowhere).await, RefusalCode::UnknownKeyspace);
    assert_eq!(refused(Kind::Get, ShardId::UNROUTED, vec![0xff; 9]).await, RefusalCode::Malformed);
    assert_eq!(refused(Kind::Scan, ShardId::UNROUTED, vec![]).await, RefusalCode::Malformed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_bytes_affect_only_their_connection() {
    let setup = setup(3, LAYOUT).await;
    let addr = setup.balancer.addr();
    let half_open = TcpStream::connect(addr).await.unwrap();
    for seed in 0..20_u8 {
        let mut hostile = TcpStream::connect(addr).await.unwrap();
        let mut noise: Vec<u8> = (0..400_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> (seed % 24)) as u8).collect();
        if seed % 2 == 0 {
            // A valid handshake, followed by random bytes.
            let head = codec::encode(&Hello::new(None, Role::Client)).unwrap();
            let mut sound = bytes::BytesMut::new();
            Frame::new(Header::new(Kind::Hello), head, vec![]).encode(&mut sound);
            hostile.write_all(&sound).await.unwrap();
            let mut length = [0; 4];
            hostile.read_exact(&mut length).await.unwrap();
            let mut rest = vec![0; u32::from_le_bytes(length) as usize];
            hostile.read_exact(&mut rest).await.unwrap();
        }
        noise[..4].copy_from_slice(&u32::MAX.to_le_bytes());
        hostile.write_all(&noise).await.unwrap();
        let mut rest = Vec::new();
        // The balancer closes the connection; depending on the system, the read ends with a reset.
        let _ = tokio::time::timeout(TIMEOUT, hostile.read_to_end(&mut rest)).await.unwrap();
        put(&setup.client, KEY, &[seed]).await.unwrap();
    }
    drop(half_open);
    assert_eq!(get(&setup.client, KEY, Consistency::Linearizable).await.unwrap().as_deref(), Some(&[19][..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_requests_in_flight_are_each_answered_once() {
    let setup = setup(3, LAYOUT).await;
    let count = 5_000_u32; // several times the credit of a connection
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    for n in 0..count {
        let key = n.to_be_bytes();
        let head = codec::encode(&Get { keyspace: KEYSPACE, key: &key, consistency: Consistency::Eventual }).unwrap();
        let frame = Frame::new(Header::new(Kind::Get), head, vec![]);
        let sender = sender.clone();
        let done = move |result: Result<Frame, _>| sender.send((n, result.unwrap().header.kind)).unwrap();
        setup.client.submit(frame, Instant::now() + TIMEOUT, done).await;
    }
    drop(sender);
    let mut answered = std::collections::BTreeSet::new();
    while let Some((n, kind)) = receiver.recv().await {
        assert_eq!(kind, Kind::Done);
        assert!(answered.insert(n));
    }
    assert_eq!(answered.len(), count as usize);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_completes_requests_in_flight() {
    let setup = setup(3, LAYOUT).await;
    let (leader, _) = leader_and_other(&setup);
    setup.node(leader).inject(Fault::Hold);
    let Setup { world, nodes, balancer, client } = setup;
    let addr = balancer.addr();
    let stopping = async {
        nodes.iter().find(|node| node.id == leader).unwrap().has_seen(Kind::Put).await;
        tokio::join!(balancer.stop(), async { world.release() });
    };
    let (answer, ()) = tokio::join!(put(&client, KEY, b"v"), stopping);
    answer.unwrap();
    assert!(TcpStream::connect(addr).await.is_err(), "the listener is still open");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_lists_all_nodes_and_marks_unreachable_ones() {
    let setup = setup(3, LAYOUT).await;
    let status = async || {
        let answer = send_request(&setup.client, Kind::Status, ShardId::UNROUTED, vec![], vec![]).await;
        codec::decode::<StatusDone>(&done_or_failure(answer).unwrap().head).unwrap()
    };
    let now = status().await;
    assert!(now.map.is_some() && now.nodes.len() == 3 && now.nodes.iter().all(|(_, status)| status.is_ok()));
    assert_eq!(now.process.0, std::process::id());
    setup.nodes[0].stop();
    let until = Instant::now() + TIMEOUT;
    while status().await.nodes.iter().all(|(_, status)| status.is_ok()) {
        assert!(Instant::now() < until, "the stopped node is still reported as reachable");
    }
}
