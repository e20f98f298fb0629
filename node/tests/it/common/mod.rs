//! Groups of nodes in one process, which tests control over the wire, as a balancer and a client do.

#![expect(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test starts tasks and timers, and panics on errors"
)]

pub mod shards;
pub mod tap;

use bytes::Bytes;
use shkv_net::link::{CallError, Link};
use shkv_node::{Node, NodeConfig, Steps, Tuning};
use shkv_proto::codec;
use shkv_proto::map::Part;
use shkv_proto::merge::{Page, Row};
use shkv_proto::message::{
    ChangeReplicas, Condition, Consistency, CreateReplica, Failure, Get, GetDone, GroupStatus, Heartbeat, Hello,
    NodeStatus, ReadMode, RefusalCode, RemoveReplica, ReplicaStatus, Role, Scan, ScanDone, UseReadMode,
    UseReadModeDone, Write, WriteDone,
};
use shkv_proto::{ClusterId, Frame, Header, KeyspaceId, Kind, NodeId, ReplicaId, ShardId};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

pub const CLUSTER: ClusterId = ClusterId(7);
pub const KEYSPACE: KeyspaceId = KeyspaceId(1);
pub const SHARD: ShardId = ShardId(1);
/// Maximum time for which a test waits for a state.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Nodes, most of them with a replica of the shard [`SHARD`].
pub struct Group {
    pub folder: tempfile::TempDir,
    pub tuning: Tuning,
    pub nodes: Vec<Option<(Node, Link)>>,
    pub ids: Vec<NodeId>,
    /// Replacements for the addresses of some nodes.
    pub proxies: BTreeMap<NodeId, String>,
    /// Hook for the steps of transactions.
    pub steps: Steps,
    /// Index of the node that was last seen as the leader.
    last_leader: AtomicUsize,
}

/// The last index of each leader's log when it was first seen, by shard and term.
#[derive(Default)]
struct SeenLeaders(BTreeMap<(ShardId, u64), u64>);

impl SeenLeaders {
    /// Returns whether a replica leads and has applied an entry of its term. Until then it defers many requests.
    fn serves(&mut self, replica: &ReplicaStatus) -> bool {
        replica.leads && replica.applied >= *self.0.entry((replica.shard, replica.term)).or_insert(replica.log_last)
    }
}

/// Returns budgets that are small enough for tests to exceed them.
/// Also raises the limit of open files, which the nodes of all tests share.
pub fn small() -> Tuning {
    shkv_net::platform::raise_open_files_max().unwrap();
    Tuning {
        table_bytes: 256 << 10,
        cache_bytes: 4 << 20,
        history_bytes: 1 << 20,
        history_disk_bytes: 1 << 30,
        log_segment_bytes: 64 << 10,
        log_retain_bytes: 128 << 10,
        disk_reserve_bytes: 0,
        threads: 1,
    }
}

/// Returns the deadline of a single request.
pub fn soon() -> Instant {
    Instant::now() + Duration::from_secs(5)
}

impl Group {
    /// Starts nodes without replicas, and sends them each other's addresses.
    pub async fn bare(count: usize, tuning: Tuning, steps: Steps) -> Self {
        let mut group = Self {
            folder: tempfile::tempdir().unwrap(),
            tuning,
            nodes: vec![],
            ids: vec![],
            proxies: BTreeMap::new(),
            steps,
            last_leader: AtomicUsize::new(0),
        };
        for _ in 0..count {
            group.add().await;
        }
        group.introduce().await;
        group
    }

    /// Starts nodes with a replica of the shard on each.
    pub async fn new(count: usize, tuning: Tuning) -> Self {
        let group = Self::bare(count, tuning, Steps::default()).await;
        group.create_shard().await;
        group
    }

    /// Creates the shard with a replica on every node. Sends each request twice, because it is idempotent.
    pub async fn create_shard(&self) {
        let count = self.nodes.len();
        let founders: Vec<_> = (1..=count as u64).map(ReplicaId).collect();
        let replica_nodes: Vec<_> = founders.iter().copied().zip(self.ids.iter().copied()).collect();
        for at in 0..count {
            for _ in 0..2 {
                self.create(at, replica_nodes[at].0, &founders, &replica_nodes, at == 0).await.unwrap();
            }
        }
    }

    /// Starts another node without a replica. Returns its index.
    pub async fn add(&mut self) -> usize {
        let at = self.nodes.len();
        self.nodes.push(None);
        self.start(at).await;
        self.ids.push(self.nodes[at].as_ref().unwrap().0.id());
        at
    }

    pub async fn create(
        &self,
        at: usize,
        replica: ReplicaId,
        founders: &[ReplicaId],
        replica_nodes: &[(ReplicaId, NodeId)],
        campaign: bool,
    ) -> Result<(), CallError> {
        let create = CreateReplica {
            cluster: CLUSTER,
            shard: SHARD,
            keyspace: KEYSPACE,
            part: Part::all(),
            replica,
            founders: founders.to_vec(),
            replica_nodes: replica_nodes.to_vec(),
            campaign,
        };
        let () = self.ask(at, Kind::CreateReplica, &create, Bytes::new()).await?.0;
        Ok(())
    }

    /// Stops a node without a flush or a leadership transfer, as a crash does.
    pub fn crash(&mut self, at: usize) {
        drop(self.nodes[at].take());
    }

    pub fn data(&self, at: usize) -> PathBuf {
        self.folder.path().join(format!("Server{at}"))
    }

    pub async fn start(&mut self, at: usize) {
        let (tuning, steps) = (self.tuning, self.steps.clone());
        let config =
            NodeConfig { tuning, steps, ..NodeConfig::new(format!("Server{at}"), self.data(at), "127.0.0.1:0") };
        let deadline = Instant::now() + TIMEOUT;
        let node = loop {
            match Node::start(config.clone()).await {
                Ok(node) => break node,
                // A node that was dropped unlocks its directory a moment later.
                Err(error) if Instant::now() < deadline => {
                    let text = error.to_string();
                    assert!(text.contains("in use"), "{text}");
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(error) => panic!("{error}"),
            }
        };
        let link = Link::open(node.addr().to_string(), Hello::new(Some(CLUSTER), Role::Balancer), |_| Ok(()));
        self.nodes[at] = Some((node, link));
    }

    /// Sends every running node the addresses of all running nodes. Returns their statuses.
    pub async fn introduce(&self) -> Vec<NodeStatus> {
        let addr = |node: &Node| self.proxies.get(&node.id()).cloned().unwrap_or_else(|| node.addr().to_string());
        let addrs = self.nodes.iter().flatten().map(|(node, _)| (node.id(), addr(node))).collect();
        self.introduce_at(addrs).await
    }

    /// Sends every running node these addresses. Returns their statuses.
    pub async fn introduce_at(&self, addrs: Vec<(NodeId, String)>) -> Vec<NodeStatus> {
        let mut statuses = Vec::new();
        for (at, node) in self.nodes.iter().enumerate() {
            if node.is_some() {
                let beat = Heartbeat { addrs: addrs.clone(), map: None, retired: None };
                statuses.push(self.ask::<NodeStatus>(at, Kind::Heartbeat, &beat, Bytes::new()).await.unwrap().0);
                self.allow_leases(at).await;
            }
        }
        statuses
    }

    async fn allow_leases(&self, at: usize) {
        let mut request = UseReadMode { mode: ReadMode::Lease, ..UseReadMode::default() };
        for _ in ["learns the process", "sets the mode"] {
            let (done, _) = self.ask::<UseReadModeDone>(at, Kind::UseReadMode, &request, Bytes::new()).await.unwrap();
            request.process = done.process;
        }
    }

    pub async fn restart(&mut self, at: usize) {
        self.start(at).await;
        self.introduce().await;
    }

    pub async fn ask<T: serde::de::DeserializeOwned>(
        &self,
        at: usize,
        kind: Kind,
        head: &impl serde::Serialize,
        tail: Bytes,
    ) -> Result<(T, Bytes), CallError> {
        let link = self.nodes[at].as_ref().expect("the node runs").1.clone();
        let header = Header { shard: SHARD, ..Header::new(kind) };
        link.ask(Frame::new(header, codec::encode(head).unwrap(), tail), soon()).await
    }

    /// Sends a request to each node in turn, until a node carries it out.
    pub async fn at_leader<T: serde::de::DeserializeOwned>(
        &self,
        kind: Kind,
        head: &impl serde::Serialize,
        tail: &[u8],
    ) -> (T, Bytes) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let at = self.last_leader.load(Ordering::Relaxed) % self.nodes.len();
            if self.nodes[at].is_some() {
                match self.ask(at, kind, head, Bytes::copy_from_slice(tail)).await {
                    Ok(answer) => return answer,
                    Err(error) => {
                        assert!(Instant::now() < deadline, "no node has carried out the request; last: {error}");
                    }
                }
            }
            self.last_leader.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub async fn put(&self, key: &str, value: &str) -> u64 {
        let write = Write { keyspace: KEYSPACE, key: key.as_bytes(), condition: Condition::Always, id: None };
        self.at_leader::<WriteDone>(Kind::Put, &write, value.as_bytes()).await.0.revision
    }

    pub async fn get(&self, key: &str) -> Option<String> {
        let get = Get { keyspace: KEYSPACE, key: key.as_bytes(), consistency: Consistency::Linearizable };
        let (done, value) = self.at_leader::<GetDone>(Kind::Get, &get, b"").await;
        done.version.map(|_| String::from_utf8(value.to_vec()).unwrap())
    }

    pub async fn get_at(&self, at: usize, key: &str, consistency: Consistency) -> Result<(GetDone, Bytes), CallError> {
        self.ask(at, Kind::Get, &Get { keyspace: KEYSPACE, key: key.as_bytes(), consistency }, Bytes::new()).await
    }

    /// Waits until a leader serves requests, and returns the index of its node.
    pub async fn leader(&self) -> usize {
        let deadline = Instant::now() + TIMEOUT;
        let mut leaders = SeenLeaders::default();
        loop {
            for status in self.introduce().await {
                if status.replicas.iter().any(|replica| leaders.serves(replica)) {
                    return self.ids.iter().position(|id| *id == status.id).unwrap();
                }
            }
            assert!(Instant::now() < deadline, "no node is the leader");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until the status of a node satisfies `condition`, and returns it.
    pub async fn until(&self, at: usize, condition: impl Fn(&NodeStatus) -> bool) -> NodeStatus {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let statuses = self.introduce().await;
            let status = statuses.into_iter().find(|status| status.id == self.ids[at]).expect("the node runs");
            if condition(&status) {
                return status;
            }
            assert!(Instant::now() < deadline, "the condition is never met: {status:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub async fn scan(&self, scan: Scan) -> Vec<Row> {
        let mut rows = Vec::new();
        let mut scan = scan;
        loop {
            let (done, tail) = self.at_leader::<ScanDone>(Kind::Scan, &scan, b"").await;
            let page = Page::decode(&codec::encode(&done).unwrap().into(), tail).unwrap();
            rows.extend(page.rows);
            match page.next {
                Some(next) => scan = scan.resumed(next),
                None => return rows,
            }
        }
    }
}

pub fn everything() -> Scan {
    Scan {
        keyspace: KEYSPACE,
        start: vec![],
        end: None,
        reverse: false,
        keys_only: false,
        rows_max: 7,
        bytes_max: 0,
        consistency: Consistency::Linearizable,
        other_shards: vec![],
    }
}

pub fn refusal(error: CallError) -> RefusalCode {
    match error {
        CallError::Failure(Failure::Refusal { code, .. }) => code,
        other => panic!("not a refusal: {other:?}"),
    }
}

pub fn ids(ids: &[u64]) -> Vec<ReplicaId> {
    ids.iter().copied().map(ReplicaId).collect()
}

pub fn step(learn: &[(u64, NodeId)], promote: &[u64], remove: &[u64]) -> ChangeReplicas {
    let learn = learn.iter().map(|(id, node)| (ReplicaId(*id), *node)).collect();
    ChangeReplicas { from: vec![], learn, promote: ids(promote), remove: ids(remove) }
}

impl Group {
    /// Waits until the leader's view of the Raft group satisfies `condition`, and returns it. Replica n is on node n - 1.
    pub async fn until_group(&self, condition: impl Fn(&GroupStatus) -> bool) -> GroupStatus {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let statuses = self.introduce().await;
            let groups: Vec<_> =
                statuses.iter().flat_map(|status| &status.replicas).filter_map(|r| r.group.clone()).collect();
            if let Some(group) = groups.iter().find(|group| condition(group)) {
                return group.clone();
            }
            assert!(Instant::now() < deadline, "the condition is never met: {groups:?} {statuses:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub async fn change(&self, step: &ChangeReplicas) {
        let () = self.at_leader(Kind::ChangeReplicas, step, b"").await.0;
    }

    /// Creates a replica on a node, adds it as a learner, and waits until it has all committed entries.
    pub async fn fill(&self, at: usize, replica: u64, founders: &[u64], others: &[(u64, usize)]) {
        let mut replica_nodes: Vec<_> = others.iter().map(|(id, at)| (ReplicaId(*id), self.ids[*at])).collect();
        replica_nodes.push((ReplicaId(replica), self.ids[at]));
        self.create(at, ReplicaId(replica), &ids(founders), &replica_nodes, false).await.unwrap();
        self.introduce().await;
        self.change(&step(&[(replica, self.ids[at])], &[], &[])).await;
        let lead =
            |status: &[NodeStatus]| status.iter().flat_map(|s| &s.replicas).map(|r| r.committed).max().unwrap_or(0);
        let committed = lead(&self.introduce().await);
        self.until_group(|group| {
            group.learners.contains(&ReplicaId(replica))
                && group.matched.iter().any(|(id, matched)| id.0 == replica && *matched >= committed)
        })
        .await;
    }

    pub async fn until_voters(&self, voters: &[u64]) {
        self.until_group(|group| group.voters == ids(voters) && group.outgoing.is_empty()).await;
    }

    pub async fn remove(&self, at: usize, replica: u64) {
        let (remove, deadline) = (RemoveReplica { replica: ReplicaId(replica) }, Instant::now() + TIMEOUT);
        // The last replica of a shard refuses to be removed until it is the leader.
        while let Err(error) = self.ask::<()>(at, Kind::RemoveReplica, &remove, Bytes::new()).await {
            assert!(matches!(error, CallError::Failure(Failure::Busy { .. })) && Instant::now() < deadline, "{error}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub async fn keys(&self) -> usize {
        self.scan(Scan { rows_max: 0, keys_only: true, ..everything() }).await.len()
    }
}
