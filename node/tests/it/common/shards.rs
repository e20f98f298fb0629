//! A keyspace with three shards on the nodes of a group, and batches over them.

use super::{CLUSTER, Group, KEYSPACE, SeenLeaders, TIMEOUT, soon};
use bytes::Bytes;
use shkv_net::link::CallError;
use shkv_node::{Steps, Tuning};
use shkv_proto::map::{KeyspaceInfo, NodeInfo, Part, ShardInfo};
use shkv_proto::message::{
    Batch, BatchDone, BatchOp, Condition, Consistency, CreateReplica, Failure, Get, GetDone, Heartbeat, NodeStatus,
    TransferLeader, Write, WriteDone, WriteId,
};
use shkv_proto::{Epoch, Frame, Header, Kind, Map, NodeId, ReplicaId, ShardId, codec};
use std::time::Duration;
use tokio::time::Instant;

/// The bounds of the shards: shard 1 has the keys below "h", shard 2 the keys from "h" to below "p", shard 3 the rest.
const BOUNDS: [&str; 2] = ["h", "p"];
pub const FIRST: ShardId = ShardId(1);
pub const SECOND: ShardId = ShardId(2);
pub const THIRD: ShardId = ShardId(3);
pub const ALL: [ShardId; 3] = [FIRST, SECOND, THIRD];

pub struct Shards {
    pub group: Group,
    map: Map,
}

pub fn shard_of(key: &str) -> ShardId {
    ShardId(1 + BOUNDS.iter().filter(|bound| key >= **bound).count() as u32)
}

pub fn put<'a>(key: &'a str, value: &str) -> BatchOp<'a> {
    BatchOp::Put { key: key.as_bytes(), value_bytes: value.len() as u32, condition: Condition::Always }
}

pub fn first_time(client: u64, sequence: u64) -> WriteId {
    WriteId { client, sequence, answered: 0, age_ms: 0 }
}

/// Returns the id as a client sends it with a retry.
pub fn retried(id: WriteId) -> WriteId {
    WriteId { age_ms: 500, ..id }
}

/// The response to a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchResponse {
    pub done: BatchDone,
    pub values: Bytes,
}

impl Shards {
    pub async fn new(count: usize, tuning: Tuning, steps: Steps) -> Self {
        let group = Group::bare(count, tuning, steps).await;
        let everywhere = group.ids.clone();
        Self::placed(group, [&everywhere; 3]).await
    }

    /// Creates the three shards in a group. `places` has, for each shard, the nodes that get a replica.
    pub async fn placed(group: Group, places: [&[NodeId]; 3]) -> Self {
        let mut shards = Self { map: map_of(&group, places), group };
        shards.introduce().await;
        for (number, info) in shards.map.shards.clone().into_iter().enumerate() {
            let replica_nodes: Vec<_> = info.replicas.iter().map(|replica| (replica.id, replica.node)).collect();
            let leader = number % replica_nodes.len();
            for (n, (replica, node)) in replica_nodes.iter().enumerate() {
                let at = shards.group.ids.iter().position(|id| id == node).unwrap();
                let create = CreateReplica {
                    cluster: CLUSTER,
                    shard: info.id,
                    keyspace: KEYSPACE,
                    part: info.part.clone(),
                    replica: *replica,
                    founders: replica_nodes.iter().map(|(replica, _)| *replica).collect(),
                    replica_nodes: replica_nodes.clone(),
                    campaign: n == leader,
                };
                let () = shards.ask(at, info.id, Kind::CreateReplica, &create, b"").await.unwrap().0;
            }
        }
        for shard in ALL {
            shards.leader(shard).await;
        }
        shards
    }

    /// Sends every running node the addresses of all running nodes, and the map with a new epoch. Returns their statuses.
    pub async fn introduce(&mut self) -> Vec<NodeStatus> {
        self.map.epoch = Epoch(self.map.epoch.0 + 1);
        let running = || self.group.nodes.iter().flatten();
        let addrs: Vec<_> = running().map(|(node, _)| (node.id(), node.addr().to_string())).collect();
        let mut statuses = Vec::new();
        for at in 0..self.group.nodes.len() {
            if self.group.nodes[at].is_some() {
                let beat = Heartbeat { addrs: addrs.clone(), map: Some(self.map.clone()), retired: None };
                let status = self.group.ask::<NodeStatus>(at, Kind::Heartbeat, &beat, Bytes::new()).await;
                statuses.push(status.unwrap().0);
            }
        }
        statuses
    }

    /// Replaces a shard in the map with a new shard. No replicas of the new shard are created.
    pub async fn retire(&mut self, shard: ShardId) {
        let (unused, next) = (self.map.next_keyspace, self.map.next_shard);
        let info = self.map.shards.iter_mut().find(|info| info.id == shard).unwrap();
        info.keyspace = unused;
        let replacement = ShardInfo::new(next, KEYSPACE, info.part.clone(), &self.group.ids);
        self.map.shards.push(replacement);
        (self.map.next_keyspace, self.map.next_shard) = (shkv_proto::KeyspaceId(unused.0 + 1), ShardId(next.0 + 1));
        self.introduce().await;
    }

    pub async fn restart(&mut self, at: usize) {
        self.group.start(at).await;
        self.introduce().await;
    }

    pub async fn ask<T: serde::de::DeserializeOwned>(
        &self,
        at: usize,
        shard: ShardId,
        kind: Kind,
        head: &impl serde::Serialize,
        tail: &[u8],
    ) -> Result<(T, Bytes), CallError> {
        let link = self.group.nodes[at].as_ref().expect("the node runs").1.clone();
        let header = Header { shard, ..Header::new(kind) };
        link.ask(Frame::new(header, codec::encode(head).unwrap(), tail.to_vec()), soon()).await
    }

    /// Waits until a shard's leader serves requests, and returns the index of its node.
    pub async fn leader(&mut self, shard: ShardId) -> usize {
        let deadline = Instant::now() + TIMEOUT;
        let mut leaders = SeenLeaders::default();
        loop {
            for status in self.introduce().await {
                if status.replicas.iter().any(|replica| replica.shard == shard && leaders.serves(replica)) {
                    return self.group.ids.iter().position(|id| *id == status.id).unwrap();
                }
            }
            assert!(Instant::now() < deadline, "shard {shard} has no leader");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Transfers the leadership of a shard to a node. On a busy machine a transfer can time out, so it is repeated.
    pub async fn transfer(&mut self, shard: ShardId, to: usize) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let from = self.leader(shard).await;
            if from == to {
                return;
            }
            assert!(Instant::now() < deadline, "the leadership is not transferred");
            let transfer = TransferLeader { to: ReplicaId(to as u64 + 1) };
            let result = self.ask::<()>(from, shard, Kind::TransferLeader, &transfer, b"").await;
            let is_refused = matches!(result, Err(CallError::Failure(Failure::Refusal { .. })));
            assert!(!is_refused, "{:?}", result.err());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Sends a request to the shard's leader once.
    pub async fn attempt<T: serde::de::DeserializeOwned>(
        &mut self,
        shard: ShardId,
        kind: Kind,
        head: &impl serde::Serialize,
        tail: &[u8],
    ) -> Result<(T, Bytes), CallError> {
        let at = self.leader(shard).await;
        self.ask(at, shard, kind, head, tail).await
    }

    /// Sends a request to the shard's leader until it is carried out, as a client does with an idempotent write.
    pub async fn until_done<T: serde::de::DeserializeOwned>(
        &mut self,
        shard: ShardId,
        kind: Kind,
        head: &impl serde::Serialize,
        tail: &[u8],
    ) -> (T, Bytes) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.attempt(shard, kind, head, tail).await {
                Ok(answer) => return answer,
                Err(CallError::Failure(failure @ (Failure::Refusal { .. } | Failure::Condition { .. }))) => {
                    panic!("{failure}")
                }
                Err(error) => assert!(Instant::now() < deadline, "the request is never carried out; last: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub async fn put(&mut self, key: &str, value: &str) -> u64 {
        let write = Write { keyspace: KEYSPACE, key: key.as_bytes(), condition: Condition::Always, id: None };
        self.until_done::<WriteDone>(shard_of(key), Kind::Put, &write, value.as_bytes()).await.0.revision
    }

    pub async fn get(&mut self, key: &str) -> Option<String> {
        let get = Get { keyspace: KEYSPACE, key: key.as_bytes(), consistency: Consistency::Linearizable };
        let (done, value) = self.until_done::<GetDone>(shard_of(key), Kind::Get, &get, b"").await;
        done.version.map(|_| String::from_utf8(value.to_vec()).unwrap())
    }

    pub async fn try_batch(
        &mut self,
        ops: &[BatchOp<'_>],
        values: &str,
        id: Option<WriteId>,
    ) -> Result<BatchResponse, CallError> {
        let shard = lowest(ops);
        let batch = Batch { keyspace: KEYSPACE, ops: ops.to_vec(), id: id.map(Into::into) };
        let (done, values) = self.attempt(shard, Kind::Batch, &batch, values.as_bytes()).await?;
        Ok(BatchResponse { done, values })
    }

    pub async fn batch(&mut self, ops: &[BatchOp<'_>], values: &str, id: Option<WriteId>) -> BatchResponse {
        let batch = Batch { keyspace: KEYSPACE, ops: ops.to_vec(), id: id.map(Into::into) };
        let (done, values) = self.until_done(lowest(ops), Kind::Batch, &batch, values.as_bytes()).await;
        BatchResponse { done, values }
    }
}

fn lowest(ops: &[BatchOp<'_>]) -> ShardId {
    let key = |op: &BatchOp<'_>| String::from_utf8(op.key().to_vec()).unwrap();
    ops.iter().map(|op| shard_of(&key(op))).min().expect("an operation")
}

fn map_of(group: &Group, places: [&[NodeId]; 3]) -> Map {
    let part = |n: usize| Part::Range {
        start: n.checked_sub(1).map_or_else(Vec::new, |n| BOUNDS[n].into()),
        end: BOUNDS.get(n).map(|bound| bound.as_bytes().to_vec()),
    };
    let shard = |(id, nodes): (ShardId, _)| ShardInfo::new(id, KEYSPACE, part(id.0 as usize - 1), nodes);
    let mut nodes: Vec<_> = group.ids.iter().map(|id: &NodeId| NodeInfo::new(*id, format!("{id}"), "")).collect();
    nodes.sort_by_key(|node| node.id);
    Map {
        epoch: Epoch(1),
        nodes,
        keyspaces: vec![KeyspaceInfo { id: KEYSPACE, name: "default".into(), replicas: 3 }],
        shards: ALL.into_iter().zip(places).map(shard).collect(),
        next_shard: ShardId(4),
        next_keyspace: shkv_proto::KeyspaceId(2),
        ..Map::empty(CLUSTER)
    }
}
