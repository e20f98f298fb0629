//! Raft snapshots that outlast the retained log, or their leader's term.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::common::tap::{Traffic, proxy_to};
use crate::common::{CLUSTER, Group, KEYSPACE, SHARD, TIMEOUT, ids, small, soon, step};
use bytes::Bytes;
use shkv_node::Tuning;
use shkv_proto::map::Part;
use shkv_proto::message::{Condition, CreateReplica, TransferLeader, Write};
use shkv_proto::{Frame, Header, Kind, ReplicaId, ShardId, codec};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// Together several times the memory for rows, and the retained log.
const ROWS: u64 = 40;
const VALUE_BYTES: usize = 30_000;

async fn put_rows(group: &Group) {
    for n in 0..ROWS {
        group.put(&format!("key{n}"), &"v".repeat(VALUE_BYTES)).await;
    }
}

/// Adds a learner behind a proxy, and waits until the last frame of its snapshot has reached the proxy.
async fn start_snapshot(group: &mut Group, traffic: &Arc<Traffic>) {
    put_rows(group).await;
    for at in 0..group.nodes.len() {
        group.until(at, |status| status.replicas[0].log_first > 1).await;
    }
    let at = group.add().await;
    let replicas: Vec<ReplicaId> = (1..).take(at + 1).map(ReplicaId).collect();
    let nodes: Vec<_> = replicas.iter().copied().zip(group.ids.iter().copied()).collect();
    group.create(at, replicas[at], &replicas[..at], &nodes, false).await.unwrap();
    let addr = group.nodes[at].as_ref().unwrap().0.addr().to_string();
    group.proxies.insert(group.ids[at], proxy_to(addr, traffic.clone()).await);
    group.introduce().await;
    group.change(&step(&[(replicas[at].0, group.ids[at])], &[], &[])).await;
    timeout(TIMEOUT, traffic.snapshot_end.notified()).await.unwrap();
}

/// Creates a shard on the second thread of the first node, and causes flushes of it.
async fn flush_other_thread(group: &Group) {
    let shard = ShardId(SHARD.0 + 1);
    let create = CreateReplica {
        cluster: CLUSTER,
        shard,
        keyspace: KEYSPACE,
        part: Part::all(),
        replica: ReplicaId(1),
        founders: ids(&[1]),
        replica_nodes: vec![(ReplicaId(1), group.ids[0])],
        campaign: true,
    };
    let link = &group.nodes[0].as_ref().unwrap().1;
    let frame = |kind, head, tail| Frame::new(Header { shard, ..Header::new(kind) }, head, tail);
    link.call(frame(Kind::CreateReplica, codec::encode(&create).unwrap(), Bytes::new()), soon()).await.unwrap();
    group.until(0, |status| status.replicas.iter().any(|it| it.shard == shard && it.group.is_some())).await;
    for n in 0..ROWS {
        let write =
            codec::encode(&Write { keyspace: KEYSPACE, key: &n.to_be_bytes(), condition: Condition::Always, id: None })
                .unwrap();
        link.call(frame(Kind::Put, write, vec![0; VALUE_BYTES].into()), soon()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_snapshot_suffices_while_all_threads_flush() {
    let mut group = Group::new(1, Tuning { threads: 2, ..small() }).await;
    let traffic = Arc::<Traffic>::default();
    let gate = traffic.snapshot_gate.lock().await;
    start_snapshot(&mut group, &traffic).await;
    put_rows(&group).await;
    flush_other_thread(&group).await;
    drop(gate);
    let status = group.until(1, |status| status.replicas[0].revision >= 2 * ROWS).await;
    assert_eq!(status.replicas[0].snapshots_installed, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_of_a_former_leader_does_not_block_the_next() {
    let mut group = Group::new(2, small()).await;
    let traffic = Arc::<Traffic>::default();
    traffic.drops_snapshot_end.store(true, Ordering::Relaxed);
    start_snapshot(&mut group, &traffic).await;
    let to = ReplicaId(2 - group.leader().await as u64);
    let () = group.at_leader(Kind::TransferLeader, &TransferLeader { to }, b"").await.0;
    // After 15 s, the first stream would end by its timeout.
    timeout(Duration::from_secs(12), traffic.snapshot_end.notified()).await.expect("the next snapshot is refused");
    group.until(2, |status| status.replicas[0].revision >= ROWS).await;
}
