//! Costs of writes in log entries, syncs and messages. Also measurements without assertions, of idle nodes and of the
//! time to fill a replica: `cargo test --release -p shkv-node --test it -- costs --ignored --nocapture --test-threads
//! 1`.

#![expect(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test starts tasks and timers, and panics on errors"
)]

use crate::common::tap::{Traffic, proxy_to};
use crate::common::{CLUSTER, Group, KEYSPACE, TIMEOUT, small, soon};
use bytes::Bytes;
use shkv_net::link::Link;
use shkv_node::{Node, NodeConfig, Steps, Tuning};
use shkv_proto::map::Part;
use shkv_proto::message::{
    Batch, BatchDone, BatchOp, Condition, CreateReplica, Heartbeat, Hello, NodeStatus, Role, Write, WriteDone, WriteId,
};
use shkv_proto::{Frame, Header, Kind, ReplicaId, ShardId, codec};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const REPLICAS: usize = 3;

fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

async fn statuses(nodes: &[(Node, Link)]) -> Vec<NodeStatus> {
    let addrs: Vec<_> = nodes.iter().map(|(node, _)| (node.id(), node.addr().to_string())).collect();
    let beat = codec::encode(&Heartbeat { addrs, map: None, retired: None }).unwrap();
    let mut statuses = Vec::new();
    for (_, link) in nodes {
        let frame = Frame::new(Header::new(Kind::Heartbeat), beat.clone(), Bytes::new());
        statuses.push(link.ask::<NodeStatus>(frame, soon()).await.unwrap().0);
    }
    statuses
}

async fn measure(node_count: usize, shard_count: u32) {
    let folder = tempfile::tempdir().unwrap();
    let tuning = Tuning { threads: 1, ..small() };
    let before_kib = resident_kib();
    let mut nodes = Vec::new();
    for at in 0..node_count {
        let data = folder.path().join(format!("Server{at}"));
        let config = NodeConfig { tuning, ..NodeConfig::new(format!("Server{at}"), data, "127.0.0.1:0") };
        let node = Node::start(config).await.unwrap();
        let link = Link::open(node.addr().to_string(), Hello::new(Some(CLUSTER), Role::Balancer), |_| Ok(()));
        nodes.push((node, link));
    }
    statuses(&nodes).await;
    let empty_kib = resident_kib();
    for shard in 0..shard_count {
        let places: Vec<_> = (0..REPLICAS).map(|n| (shard as usize + n) % node_count).collect();
        let replica_nodes: Vec<_> = places.iter().zip(1..).map(|(at, n)| (ReplicaId(n), nodes[*at].0.id())).collect();
        for (copy, at) in places.iter().enumerate() {
            let create = CreateReplica {
                cluster: CLUSTER,
                shard: ShardId(shard),
                keyspace: KEYSPACE,
                part: Part::all(),
                replica: replica_nodes[copy].0,
                founders: replica_nodes.iter().map(|(replica, _)| *replica).collect(),
                replica_nodes: replica_nodes.clone(),
                campaign: copy == 0,
            };
            let frame = Frame::new(Header::new(Kind::CreateReplica), codec::encode(&create).unwrap(), Bytes::new());
            let () = nodes[*at].1.ask(frame, soon()).await.unwrap().0;
        }
    }
    let deadline = Instant::now() + 3 * TIMEOUT;
    while statuses(&nodes).await.iter().flat_map(|status| &status.replicas).filter(|r| r.leads).count()
        < shard_count as usize
    {
        assert!(Instant::now() < deadline, "not every shard has a leader");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let cpu_us = statuses(&nodes).await[0].cpu_us;
    let time = Instant::now();
    tokio::time::sleep(Duration::from_secs(10)).await;
    let used = statuses(&nodes).await[0].cpu_us - cpu_us;
    let percent = used as f64 / time.elapsed().as_micros() as f64 * 100.0;
    println!(
        "{node_count} nodes, {shard_count} shards: {percent:.1} % of a core in all, {:.2} % a node; {} KiB an empty node, {} KiB a replica",
        percent / node_count as f64,
        empty_kib.saturating_sub(before_kib) / node_count as u64,
        resident_kib().saturating_sub(empty_kib) / (u64::from(shard_count) * REPLICAS as u64),
    );
}

#[tokio::test]
#[ignore = "step costs: measures a time, without assertions"]
async fn measure_500_idle_shards() {
    measure(3, 500).await;
}

#[tokio::test]
#[ignore = "step costs: measures a time, without assertions"]
async fn measure_100_idle_nodes() {
    measure(100, 100).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "step costs: measures a time, without assertions"]
async fn measure_50_mb_snapshot() {
    let mut group = Group::new(1, Tuning { table_bytes: 8 << 20, ..small() }).await;
    let value = "v".repeat(32 << 10);
    for n in 0..1_600 {
        group.put(&format!("key{n:05}"), &value).await;
    }
    group.until(0, |status| status.replicas[0].log_first > 1).await;
    group.add().await;
    group.introduce().await;
    let time = Instant::now();
    group.fill(1, 2, &[1], &[(1, 0)]).await;
    let status = group.until(1, |status| status.replicas[0].revision == 1_600).await;
    println!("{} snapshot(s), filled after {:?}", status.replicas[0].snapshots_installed, time.elapsed());
}

/// Returns the number of log entries and fdatasyncs of [`WRITES`] sequential writes, on a single replica without other load.
async fn cost_of(group: &Group, write: impl AsyncFn(u64)) -> (u64, u64) {
    let counters = async || {
        let status = group.introduce().await.swap_remove(0);
        (status.replicas[0].log_last, status.log_syncs)
    };
    write(0).await; // waits until the work that follows an election is done
    let before = counters().await;
    for n in 1..=WRITES {
        write(n).await;
    }
    let after = counters().await;
    (after.0 - before.0, after.1 - before.1)
}

const WRITES: u64 = 40;

/// Writes to one shard. `way` is 0 for a put without a write id, 1 for a put with one, 2 and 3 for batches without and with one.
async fn write(group: &Group, way: usize, n: u64) {
    let id = WriteId { client: way as u64, sequence: n + 1, answered: n, age_ms: 0 };
    let id = (way % 2 == 1).then_some(id.into());
    if way < 2 {
        let write = Write { keyspace: KEYSPACE, key: b"key", condition: Condition::Always, id };
        drop(group.at_leader::<WriteDone>(Kind::Put, &write, b"value").await);
    } else {
        let (a, b) = (format!("a{way}.{n}"), format!("b{n}"));
        let ops = vec![
            BatchOp::Put { key: a.as_bytes(), value_bytes: 1, condition: Condition::Always },
            BatchOp::Check { key: b.as_bytes(), condition: Condition::Absent },
        ];
        let batch = Batch { keyspace: KEYSPACE, ops, id };
        drop(group.at_leader::<BatchDone>(Kind::Batch, &batch, b"v").await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_id_costs_no_log_entry_and_no_sync() {
    let tuning = Tuning { table_bytes: 64 << 20, log_segment_bytes: 4 << 20, log_retain_bytes: 64 << 20, ..small() };
    let group = &Group::new(1, tuning).await;
    for way in 0..4 {
        let cost = cost_of(group, async |n| write(group, way, n).await).await;
        assert_eq!(cost, (WRITES, WRITES), "way {way}: each write takes one entry and one sync");
    }
}

/// Counts all frames between three nodes. Repeats the count if there was an election, because elections send frames, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_id_or_single_shard_batch_costs_no_message() {
    let traffic = Arc::new(Traffic::default());
    let group = &Group::bare(REPLICAS, small(), Steps::default()).await;
    let mut proxies = Vec::new();
    for (node, _) in group.nodes.iter().flatten() {
        proxies.push((node.id(), proxy_to(node.addr().to_string(), traffic.clone()).await));
    }
    group.introduce_at(proxies.clone()).await;
    group.create_shard().await;
    // Waits until all replicas have the same log, and returns the term.
    let settled = async || {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let nodes = group.introduce_at(proxies.clone()).await;
            let of = |node: &NodeStatus| (node.replicas[0].term, node.replicas[0].log_last);
            if nodes.iter().all(|node| of(node) == of(&nodes[0])) {
                break nodes[0].replicas[0].term;
            }
            assert!(Instant::now() < deadline, "the replicas' logs differ");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    for way in 0..4 {
        let mut round = 0;
        let cost = loop {
            write(group, way, round * 1_000).await;
            let term = settled().await;
            let before = traffic.totals();
            for n in 1..=WRITES {
                write(group, way, round * 1_000 + n).await;
            }
            if settled().await == term {
                let after = traffic.totals();
                break [0, 1, 2].map(|at| after[at] - before[at]);
            }
            round += 1;
            assert!(round < 10, "the leader changes in every round");
        };
        let to_all = WRITES * (REPLICAS as u64 - 1);
        assert_eq!(cost, [to_all, to_all, 0], "way {way}: messages with entries, entries, other frames");
    }
}
