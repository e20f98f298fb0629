//! Tests of a shard on three nodes: reads, writes, failover, restarts, and invalid messages.

use crate::common::{CLUSTER, Group, KEYSPACE, SHARD, TIMEOUT, everything, refusal, small, soon};
use bytes::{Bytes, BytesMut};
use shkv_net::link::{CallError, Link};
use shkv_node::{Node, NodeConfig, Tuning};
use shkv_proto::append_entries::Append;
use shkv_proto::codec;
use shkv_proto::limits::KEY_BYTES_MAX;
use shkv_proto::map::Part;
use shkv_proto::merge::Row;
use shkv_proto::message::{
    Condition, Consistency, CountDone, CreateReplica, EntryHead, Failure, Heartbeat, Hello, NodeStatus, RaftMessage,
    RefusalCode, Role, Scan, SnapshotBegin, SnapshotChunk, SnapshotHead, TransferLeader, Write, WriteDone,
};
use shkv_proto::{ClusterId, Frame, Header, KeyspaceId, Kind, NodeId, ReplicaId, ShardId};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_are_written_read_scanned_and_deleted() {
    let group = Group::new(3, small()).await;
    for n in 0..50 {
        assert_eq!(group.put(&format!("key{n:02}"), &format!("value{n}")).await, n + 1, "the revision counts writes");
    }
    assert_eq!(group.get("key07").await.as_deref(), Some("value7"));
    assert_eq!(group.get("missing").await, None);
    let write = Write { keyspace: KEYSPACE, key: b"key07", condition: Condition::Always, id: None };
    let (deleted, _) = group.at_leader::<WriteDone>(Kind::Delete, &write, b"").await;
    assert_eq!((deleted.revision, deleted.removed), (51, 1));
    assert_eq!(group.get("key07").await, None);

    let keys =
        |rows: Vec<Row>| rows.into_iter().map(|row| String::from_utf8(row.key.to_vec()).unwrap()).collect::<Vec<_>>();
    let expected: Vec<_> = (0..50).filter(|n| *n != 7).map(|n| format!("key{n:02}")).collect();
    assert_eq!(keys(group.scan(everything()).await), expected);
    let backwards = keys(group.scan(Scan { reverse: true, ..everything() }).await);
    assert_eq!(backwards, expected.iter().rev().cloned().collect::<Vec<_>>());
    let part = Scan { start: b"key1".to_vec(), end: Some(b"key2".to_vec()), keys_only: true, ..everything() };
    assert!(group.scan(part.clone()).await.iter().all(|row| row.value.is_empty()));
    assert_eq!(keys(group.scan(part.clone()).await).len(), 10);
    assert_eq!(group.at_leader::<CountDone>(Kind::Count, &part, b"").await.0, CountDone { rows: 10, next: None });
    let backwards = Scan { start: b"z".to_vec(), end: Some(b"a".to_vec()), ..everything() };
    assert!(group.scan(backwards).await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_serves_only_causal_and_eventual_reads() {
    let group = Group::new(3, small()).await;
    let revision = group.put("k", "v").await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    let refused = group.get_at(follower, "k", Consistency::Linearizable).await.unwrap_err();
    let hint = Some(group.ids[leader]);
    assert_eq!(refused, CallError::Failure(Failure::NotLeader { hint }));
    group.until(follower, |status| status.replicas[0].revision >= revision).await;
    for consistency in [Consistency::Eventual, Consistency::Causal { revision }] {
        let (done, value) = group.get_at(follower, "k", consistency).await.unwrap();
        assert_eq!((done.version, done.consistency, &value[..]), (Some(revision), consistency, &b"v"[..]));
    }
    let ahead = group.get_at(follower, "k", Consistency::Causal { revision: revision + 1 }).await.unwrap_err();
    assert_eq!(ahead, CallError::Failure(Failure::Behind { revision }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_keeps_every_acknowledged_write() {
    let mut group = Group::new(3, small()).await;
    for round in 0..3 {
        for n in 0..20 {
            group.put(&format!("{round}-{n}"), "x").await;
        }
        let leader = group.leader().await;
        drop(group.nodes[leader].take()); // without a flush or a leadership transfer
        group.put(&format!("without-{round}"), "y").await;
        group.restart(leader).await;
    }
    assert_eq!(group.scan(everything()).await.len(), 63);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_survive_a_crash_of_all_nodes() {
    let mut group = Group::new(3, small()).await;
    for n in 0..200 {
        group.put(&format!("key{n:05}"), &format!("{n:0>2000}")).await;
    }
    let flushed = group.until(0, |status| status.replicas[0].flushed > 0).await;
    assert!(flushed.replicas[0].log_first > 1, "the log is not compacted: {flushed:?}");
    group.nodes.iter_mut().for_each(|node| drop(node.take()));
    for at in 0..3 {
        group.start(at).await;
    }
    group.introduce().await;
    let rows = group.scan(Scan { rows_max: 0, ..everything() }).await;
    assert_eq!(rows.len(), 200);
    for (row, n) in rows.iter().zip(0..) {
        assert_eq!(
            (row.key.to_vec(), row.value.to_vec()),
            (format!("key{n:05}").into_bytes(), format!("{n:0>2000}").into_bytes())
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_behind_the_compacted_log_gets_a_snapshot() {
    let mut group = Group::new(3, small()).await;
    group.put("before", "1").await;
    let follower = (group.leader().await + 1) % 3;
    group.nodes[follower].take().unwrap().0.stop().await;
    let mut last = 0;
    for n in 0..400 {
        last = group.put(&format!("key{n:05}"), &format!("{n:0>2000}")).await;
    }
    group.restart(follower).await;
    let status = group.until(follower, |status| status.replicas[0].revision >= last).await;
    assert!(status.replicas[0].snapshots_installed >= 1, "{status:?}");
    let (done, value) = group.get_at(follower, "key00042", Consistency::Causal { revision: last }).await.unwrap();
    assert_eq!((done.version, value.to_vec()), (Some(44), format!("{:0>2000}", 42).into_bytes()));
    // The follower continues from the snapshot, also after a crash.
    drop(group.nodes[follower].take());
    group.restart(follower).await;
    let last = group.put("after", "2").await;
    group.until(follower, |status| status.replicas[0].revision >= last).await;
    assert!(group.get_at(follower, "key00399", Consistency::Eventual).await.unwrap().0.version.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_node_transfers_its_leadership() {
    let mut group = Group::new(3, small()).await;
    group.put("k", "v").await;
    let leader = group.leader().await;
    let node = group.nodes[leader].take().unwrap().0;
    tokio::time::timeout(TIMEOUT, node.stop()).await.expect("the node stops");
    assert_ne!(group.leader().await, leader);
    assert_eq!(group.get("k").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_can_be_transferred() {
    let group = Group::new(3, small()).await;
    group.put("k", "v").await;
    let leader = group.leader().await;
    let to = (leader + 1) % 3;
    let transfer = TransferLeader { to: ReplicaId(to as u64 + 1) };
    let () = group.ask(leader, Kind::TransferLeader, &transfer, Bytes::new()).await.unwrap().0;
    group.until(to, |status| status.replicas[0].leads).await;
    assert_eq!(group.get("k").await.as_deref(), Some("v"));
    let stranger = TransferLeader { to: ReplicaId(99) };
    let refused = group.ask::<()>(to, Kind::TransferLeader, &stranger, Bytes::new()).await.unwrap_err();
    assert_eq!(refusal(refused), RefusalCode::Conflict);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_replica_serves_after_a_restart() {
    let mut group = Group::new(1, small()).await;
    group.put("k", "v").await;
    drop(group.nodes[0].take());
    group.restart(0).await;
    assert_eq!(group.get("k").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_refuses_puts_but_not_reads_and_deletes() {
    let tuning = Tuning { disk_reserve_bytes: u64::MAX, ..small() };
    let group = Group::new(1, tuning).await;
    group.leader().await;
    let write = Write { keyspace: KEYSPACE, key: b"k", condition: Condition::Always, id: None };
    let refused = group.ask::<WriteDone>(0, Kind::Put, &write, Bytes::from_static(b"v")).await.unwrap_err();
    assert_eq!(refusal(refused), RefusalCode::DiskFull);
    assert_eq!(group.get("k").await, None);
    let (deleted, _) = group.at_leader::<WriteDone>(Kind::Delete, &write, b"").await;
    assert_eq!(deleted.removed, 0);
    assert!(group.introduce().await[0].disk_full);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_with_a_full_disk_redirects_puts() {
    let group = Group::new(3, Tuning { disk_reserve_bytes: u64::MAX, ..small() }).await;
    let follower = (group.leader().await + 1) % 3;
    let write = Write { keyspace: KEYSPACE, key: b"k", condition: Condition::Always, id: None };
    let failure = group.ask::<WriteDone>(follower, Kind::Put, &write, Bytes::from_static(b"v")).await.unwrap_err();
    assert!(format!("{failure:?}").contains("NotLeader"), "{failure:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_strangers_are_refused() {
    let group = Group::new(1, small()).await;
    group.put("k", "v").await;
    let create = CreateReplica {
        cluster: ClusterId(8),
        shard: ShardId(2),
        keyspace: KEYSPACE,
        part: Part::all(),
        replica: ReplicaId(1),
        founders: vec![ReplicaId(1)],
        replica_nodes: vec![(ReplicaId(1), group.ids[0])],
        campaign: false,
    };
    let refused = group.ask::<()>(0, Kind::CreateReplica, &create, Bytes::new()).await.unwrap_err();
    assert_eq!(refusal(refused), RefusalCode::WrongCluster);
    let addr = group.nodes[0].as_ref().unwrap().0.addr().to_string();
    let client = Link::open(addr.clone(), Hello::new(None, Role::Client), |_| Ok(()));
    let frame = Frame::new(Header::new(Kind::CreateReplica), codec::encode(&create).unwrap(), vec![]);
    assert_eq!(refusal(client.ask::<()>(frame, soon()).await.unwrap_err()), RefusalCode::NotAllowed);
    let other_keyspace = Write { keyspace: KeyspaceId(9), key: b"k", condition: Condition::Always, id: None };
    let refused = group.ask::<WriteDone>(0, Kind::Put, &other_keyspace, Bytes::new()).await.unwrap_err();
    assert!(matches!(refused, CallError::Failure(Failure::WrongShard { .. })), "{refused}");
    let stranger = Link::open(addr, Hello::new(Some(ClusterId(9)), Role::Client), |_| Ok(()));
    let refused = stranger.connected(soon()).await.unwrap_err().to_string();
    assert!(refused.contains("cluster"), "{refused}");
}

#[tokio::test]
async fn data_directory_belongs_to_one_node() {
    let folder = tempfile::tempdir().unwrap();
    let config = |name: &str, data: &std::path::Path, listen: &str| NodeConfig {
        tuning: small(),
        ..NodeConfig::new(name, data, listen)
    };
    let data = folder.path().join("a");
    let node = Node::start(config("Server0", &data, "127.0.0.1:0")).await.unwrap();
    let error = Node::start(config("Server0", &data, "127.0.0.1:0")).await.unwrap_err().to_string();
    assert!(error.contains("in use by another process"), "{error}");
    let taken = node.addr().to_string();
    let error = Node::start(config("Server1", &folder.path().join("b"), &taken)).await.unwrap_err().to_string();
    assert!(error.contains(&taken) && error.contains("--listen"), "{error}");
    node.stop().await;
    // A node can be renamed until it joins a cluster.
    Node::start(config("Server9", &data, "127.0.0.1:0")).await.unwrap().stop().await;
    let mut group = Group::new(1, small()).await;
    group.nodes[0].take().unwrap().0.stop().await;
    let joined = group.folder.path().join("Server0");
    let error = Node::start(config("Server9", &joined, "127.0.0.1:0")).await.unwrap_err().to_string();
    assert!(error.contains("Server0") && error.contains("Server9"), "{error}");
    let file = folder.path().join("file");
    std::fs::write(&file, "x").unwrap();
    let error = Node::start(config("Server0", &file, "127.0.0.1:0")).await.unwrap_err().to_string();
    assert!(error.contains("file"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_its_log_does_not_start() {
    let mut group = Group::new(1, small()).await;
    group.put("k", "v").await;
    group.nodes[0].take().unwrap().0.stop().await;
    let data = group.folder.path().join("Server0");
    std::fs::remove_dir_all(data.join("log")).unwrap();
    let config = NodeConfig { tuning: small(), ..NodeConfig::new("Server0", data, "127.0.0.1:0") };
    let error = Node::start(config).await.unwrap_err().to_string();
    assert!(error.contains("log is missing"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_its_rows_does_not_start() {
    let mut group = Group::new(1, small()).await;
    group.put("k", "v").await;
    group.nodes[0].take().unwrap().0.stop().await;
    let data = group.data(0);
    let start = || Node::start(NodeConfig { tuning: small(), ..NodeConfig::new("Server0", &data, "127.0.0.1:0") });
    std::fs::remove_file(data.join("rows.redb")).unwrap();
    for _ in 0..2 {
        let error = start().await.unwrap_err().to_string();
        assert!(error.contains("rows.redb is missing"), "{error}");
    }
    std::fs::remove_dir_all(data.join("log")).unwrap();
    let error = start().await.unwrap_err().to_string();
    assert!(error.contains("rows.redb is missing"), "the replica may have voted, even without a log: {error}");
}

#[tokio::test]
async fn interrupted_first_start_is_completed() {
    let folder = tempfile::tempdir().unwrap();
    let start = || Node::start(NodeConfig { tuning: small(), ..NodeConfig::new("a", folder.path(), "127.0.0.1:0") });
    let node = start().await.unwrap();
    let id = node.id();
    node.stop().await;
    std::fs::remove_file(folder.path().join("rows.redb")).unwrap(); // as if the machine had crashed before it was created
    let node = start().await.unwrap();
    assert_eq!(node.id(), id);
    node.stop().await;
}

/// Returns a valid message from replica 2 to replica 1.
fn valid_message() -> RaftMessage {
    RaftMessage {
        shard: SHARD,
        kind: 3,
        to: ReplicaId(1),
        from: ReplicaId(2),
        term: 1,
        log_term: 0,
        index: 0,
        commit: 0,
        commit_term: 0,
        reject: false,
        reject_hint: 0,
        request_snapshot: 0,
        context: vec![],
        priority: 0,
        stamp: u64::MAX,
        entries: vec![],
        snapshot: None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_raft_messages_do_not_stop_a_node() {
    let group = Group::new(3, small()).await;
    for n in 0..20 {
        group.put(&format!("k{n}"), "v").await;
    }
    let valid = valid_message();
    let entry = |index, term| EntryHead { kind: 0, term, index, data_bytes: 0 };
    let covers = SnapshotHead { index: 999, term: 9, voters: vec![ReplicaId(1)], ..SnapshotHead::default() };
    let mut invalid = Vec::new();
    for term in [1, 2, 50, u64::MAX] {
        for kind in 0..=20 {
            invalid.push(RaftMessage { kind, term, commit: 1 << 40, ..valid.clone() });
            invalid.push(RaftMessage { kind, term, index: u64::MAX, reject_hint: u64::MAX, ..valid.clone() });
            invalid.push(RaftMessage { kind, term, from: ReplicaId(77), commit: 1 << 40, ..valid.clone() });
            invalid.push(RaftMessage { kind, term, snapshot: Some(covers.clone().into()), ..valid.clone() });
            invalid.push(RaftMessage { kind, term, entries: vec![entry(1, term), entry(2, term)], ..valid.clone() });
            invalid.push(RaftMessage { kind, term, entries: vec![entry(5, 1)], ..valid.clone() });
            // raft-rs reports term 0 for entries beyond the end of the log.
            let beyond = RaftMessage { kind, term, index: 900, commit: 900, ..valid.clone() };
            invalid.push(RaftMessage { entries: vec![entry(901, term)], ..beyond.clone() });
            invalid.push(RaftMessage {
                snapshot: Some(SnapshotHead { term: 0, ..covers.clone() }.into()),
                ..beyond.clone()
            });
            invalid.push(beyond);
        }
    }
    for at in 0..3 {
        let addr = group.nodes[at].as_ref().unwrap().0.addr().to_string();
        let link = Link::open(addr, Hello::new(Some(CLUSTER), Role::Node(NodeId(4))), |_| Ok(()));
        link.connected(soon()).await.unwrap();
        for message in &invalid {
            let from = ReplicaId((at as u64 + 1) % 3 + 1);
            let from = if message.from == ReplicaId(77) { message.from } else { from };
            let message = RaftMessage { to: ReplicaId(at as u64 + 1), from, ..message.clone() };
            let frame = Frame::new(Header::new(Kind::Raft), codec::encode(&vec![message]).unwrap(), vec![]);
            assert!(link.send_one_way(&frame, usize::MAX));
        }
        let mut appends = BytesMut::new();
        for (from, term) in (0..=4).flat_map(|from| [0, 1, 2, u64::MAX].map(|term| (from, term))) {
            for index in [0, 1, 2, 900, u64::MAX] {
                let (to, from) = (ReplicaId(at as u64 + 1), ReplicaId(from));
                let append = Append { shard: SHARD, to, from, term, index, commit: index, stamp: u64::MAX };
                [None, Some(&b""[..])].into_iter().for_each(|data| append.encode(data, &mut appends));
            }
        }
        appends.extend_from_slice(b"a truncated one");
        assert!(link.send_one_way(&Frame::new(Header::new(Kind::AppendEntries), vec![], appends.freeze()), usize::MAX));
        let beat = Heartbeat { addrs: vec![], map: None, retired: None };
        let status = link
            .ask::<NodeStatus>(Frame::new(Header::new(Kind::Heartbeat), codec::encode(&beat).unwrap(), vec![]), soon());
        assert_eq!(status.await.unwrap().0.id, group.ids[at]);
    }
    group.put("after", "v").await;
    assert_eq!(group.get("k7").await.as_deref(), Some("v"));
    for (node, _) in group.nodes.iter().flatten() {
        let failed = tokio::time::timeout(Duration::from_millis(1), node.failed()).await;
        assert!(failed.is_err(), "a node has stopped: {failed:?}");
    }
}

/// Invalid rows must not reach the flusher, which treats a row that it cannot store as a disk failure and stops the node.
#[tokio::test]
async fn snapshot_with_invalid_rows_is_refused() {
    let group = Group::new(3, small()).await;
    group.put("k", "v").await;
    let covers =
        SnapshotHead { index: 999, term: 1, voters: [1, 2, 3].map(ReplicaId).to_vec(), ..SnapshotHead::default() };
    let message = RaftMessage { kind: 7, snapshot: Some(covers.into()), ..valid_message() };
    let begin = SnapshotBegin { message, revision: 1, keyspace: KEYSPACE, part: Part::all(), replica_nodes: vec![] };
    let addr = group.nodes[0].as_ref().unwrap().0.addr().to_string();
    let link = Link::open(addr, Hello::new(Some(CLUSTER), Role::Node(group.ids[1])), |_| Ok(()));
    let (valid, empty) = ([0; 9], vec![]);
    let rows: [(Vec<u8>, Vec<u8>); 4] = [
        (b"key".to_vec(), vec![0; 8]),
        (b"key".to_vec(), empty),
        (b"key".to_vec(), [&[1], &valid[1..]].concat()),
        (vec![b'k'; KEY_BYTES_MAX + 1], valid.to_vec()),
    ];
    for (key, row) in rows {
        let header = |kind| Header { shard: SHARD, ..Header::new(kind) };
        let head = codec::encode(&begin).unwrap();
        let () = link.clone().ask(Frame::new(header(Kind::SnapshotBegin), head, vec![]), soon()).await.unwrap().0;
        let chunk = SnapshotChunk { rows: vec![(key.len() as u32, row.len() as u32)] };
        let frame = Frame::new(header(Kind::SnapshotChunk), codec::encode(&chunk).unwrap(), [key, row].concat());
        let refused = link.clone().ask::<()>(frame, soon()).await.expect_err("the row is invalid");
        assert_eq!(refusal(refused), RefusalCode::Malformed);
    }
    let failed = tokio::time::timeout(Duration::ZERO, group.nodes[0].as_ref().unwrap().0.failed()).await;
    assert!(failed.is_err(), "the node has stopped: {failed:?}");
    assert_eq!(group.get("k").await.as_deref(), Some("v"));
}
