//! A status for the unit tests of this crate and of the command line.

use shkv_proto::map::{KeyspaceInfo, NodeInfo, Part, ShardInfo};
use shkv_proto::message::{Control, GroupStatus, NodeHealth, NodeStatus, ReplicaStatus, StatusDone};
use shkv_proto::{ClusterId, Epoch, KeyspaceId, Map, NodeId, ReplicaId, ShardId};

/// Returns the status of a cluster with one node for each element of `healths`, and one keyspace whose two shards have replicas
/// on all nodes. The first node leads both.
#[must_use]
pub fn status(healths: &[NodeHealth]) -> StatusDone {
    let ids: Vec<NodeId> = (1..=healths.len() as u64).map(|n| NodeId(n << 60)).collect();
    let node = |(id, n): (&NodeId, u64)| NodeInfo::new(*id, format!("Server{n}"), format!("10.100.100.10{n}:17401"));
    let shard = |(part, n)| ShardInfo::new(ShardId(n), KeyspaceId(1), part, &ids);
    let map = Map {
        epoch: Epoch(4),
        nodes: ids.iter().zip(1..).map(node).collect(),
        keyspaces: vec![KeyspaceInfo { id: KeyspaceId(1), name: "default".into(), replicas: 3 }],
        shards: Part::hash_split(2).into_iter().zip(1..).map(shard).collect(),
        ..Map::empty(ClusterId(7))
    };
    let voters: Vec<ReplicaId> = (1..=ids.len() as u64).map(ReplicaId).collect();
    let group = GroupStatus { matched: voters.iter().map(|id| (*id, 10)).collect(), voters, ..GroupStatus::default() };
    let replica = |shard, n| ReplicaStatus {
        shard: ShardId(shard),
        replica: ReplicaId(n),
        leads: n == 1,
        leader: Some(ReplicaId(1)),
        term: 1,
        committed: 10,
        applied: 10,
        flushed: 10,
        log_first: 1,
        log_last: 10,
        revision: 12_345_678,
        snapshots_installed: 0,
        group: (n == 1).then(|| group.clone()),
    };
    let node_status = |(id, n): (&NodeId, u64)| NodeStatus {
        id: *id,
        name: format!("Server{n}"),
        cluster: Some(map.cluster),
        process: 1,
        cpu_us: 0,
        epoch: map.epoch,
        table_bytes: 1 << 30,
        log_bytes: 1 << 30,
        disk_free_bytes: 1 << 40,
        disk_full: false,
        log_syncs: 0,
        replicas: vec![replica(1, n), replica(2, n)],
    };
    StatusDone {
        nodes: ids.iter().zip(1..).map(|node| (*node.0, Ok(node_status(node)))).collect(),
        control: Some(Control { health: ids.iter().copied().zip(healths.iter().copied()).collect(), ..control() }),
        map: Some(map),
        process: (1, 1),
    }
}

fn control() -> Control {
    Control {
        balancer: 1,
        provisioner: "none".into(),
        controller: None,
        health: vec![],
        wanted: vec![],
        gone: vec![],
        events: vec![],
    }
}
