//! Fuzz harness for snapshot transfers: sends random streams to a real node, as a peer would. The node must respond to every frame or close
//! the connection, keep running, and be able to delete the replica afterwards.

#![expect(
    clippy::expect_used,
    clippy::disallowed_methods,
    reason = "a harness starts a node, waits for responses, and panics when an invariant is violated"
)]

use super::Choices;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use shkv_net::link::{CallError, Link};
use shkv_net::session::{self, Session};
use shkv_node::{Node, NodeConfig, Tuning};
use shkv_proto::map::Part;
use shkv_proto::message::{
    Condition, Consistency, CreateReplica, Failure, Get, GetDone, Hello, RaftMessage, RemoveReplica, Role, Scan,
    SnapshotBegin, SnapshotChunk, SnapshotEnd, SnapshotHead, Write, WriteDone,
};
use shkv_proto::{ClusterId, Frame, Header, KeyspaceId, Kind, NodeId, ReplicaId, ShardId, codec};
use std::sync::OnceLock;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::runtime::Runtime;
use tokio::time::{Instant, timeout};

const CLUSTER: ClusterId = ClusterId(7);
const KEYSPACE: KeyspaceId = KeyspaceId(1);
/// A shard that is not the target of any stream, and must keep serving.
const OTHER_SHARD: ShardId = ShardId(1);
/// Number of raft-rs's message type `MsgSnapshot`.
const MSG_SNAPSHOT: u8 = 7;
/// The peer that sends the snapshot.
const SENDER: NodeId = NodeId(4);
/// Maximum number of frames in a stream.
const FRAMES_MAX: usize = 24;
/// Timeout of each response.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A node that runs until the process ends.
struct TestNode {
    runtime: Runtime,
    node: Node,
    link: Link,
    next: u32,
    _data: tempfile::TempDir,
}

fn test_node() -> &'static Mutex<TestNode> {
    static TEST_NODE: OnceLock<Mutex<TestNode>> = OnceLock::new();
    TEST_NODE.get_or_init(|| Mutex::new(TestNode::new()))
}

fn create(shard: ShardId, voters: &[u64], replica_nodes: Vec<(ReplicaId, NodeId)>) -> CreateReplica {
    CreateReplica {
        cluster: CLUSTER,
        shard,
        keyspace: KEYSPACE,
        part: Part::all(),
        replica: ReplicaId(1),
        founders: voters.iter().copied().map(ReplicaId).collect(),
        replica_nodes,
        campaign: voters.len() == 1,
    }
}

impl TestNode {
    fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("the runtime starts");
        let data = super::http::folder();
        let tuning = Tuning {
            table_bytes: 256 << 10,
            cache_bytes: 4 << 20,
            history_bytes: 1 << 20,
            history_disk_bytes: 1 << 30,
            log_segment_bytes: 256 << 10,
            log_retain_bytes: 256 << 10,
            disk_reserve_bytes: 0,
            threads: 1,
        };
        let config = NodeConfig { tuning, ..NodeConfig::new("Server0", data.path().join("node"), "127.0.0.1:0") };
        let (node, link) = runtime.block_on(async {
            let node = Node::start(config).await.expect("a node starts in an empty folder");
            let hello = Hello::new(Some(CLUSTER), Role::Balancer);
            let link = Link::open(node.addr().to_string(), hello, |_| Ok(()));
            (node, link)
        });
        let test_node = Self { runtime, node, link, next: 2, _data: data };
        let replica_nodes = vec![(ReplicaId(1), test_node.node.id())];
        test_node.runtime.block_on(async {
            test_node
                .request::<()>(OTHER_SHARD, Kind::CreateReplica, &create(OTHER_SHARD, &[1], replica_nodes), b"")
                .await
                .expect("the replica is created");
            let write = Write { keyspace: KEYSPACE, key: b"k", condition: Condition::Always, id: None };
            let until = Instant::now() + TIMEOUT;
            while let Err(error) = test_node.request::<WriteDone>(OTHER_SHARD, Kind::Put, &write, b"v").await {
                assert!(Instant::now() < until, "the shard has no leader: {error}");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        test_node
    }

    async fn request<T: serde::de::DeserializeOwned>(
        &self,
        shard: ShardId,
        kind: Kind,
        head: &impl serde::Serialize,
        tail: &[u8],
    ) -> Result<(T, Bytes), CallError> {
        let head = codec::encode(head).expect("a small head can be encoded");
        let frame = Frame::new(Header { shard, ..Header::new(kind) }, head, Bytes::copy_from_slice(tail));
        self.link.clone().ask(frame, Instant::now() + TIMEOUT).await
    }

    /// Creates a replica, sends it these frames on a new connection, and deletes it again. Checks that the node keeps serving.
    async fn receive(&self, shard: ShardId, frames: Vec<Frame>) {
        let replica_nodes = [1, 2, 3].map(|id| (ReplicaId(id), if id == 1 { self.node.id() } else { NodeId(id + 2) }));
        let replica = create(shard, &[1, 2, 3], replica_nodes.to_vec());
        self.request::<()>(shard, Kind::CreateReplica, &replica, b"").await.expect("the replica is created");
        let hello = Hello::new(Some(CLUSTER), Role::Node(SENDER));
        let mut session =
            session::connect(&self.node.addr().to_string(), &hello).await.expect("the node accepts the connection");
        for frame in frames {
            if !exchange(&mut session, &frame).await {
                break;
            }
        }
        drop(session);
        self.assert_running().await;

        // Reads from the replica must return rows or an error.
        let scan = Scan {
            keyspace: KEYSPACE,
            start: vec![],
            end: None,
            reverse: false,
            keys_only: false,
            rows_max: 100,
            bytes_max: 0,
            consistency: Consistency::Eventual,
            other_shards: vec![],
        };
        for kind in [Kind::Scan, Kind::Count] {
            let head = codec::encode(&scan).expect("a small head can be encoded");
            let frame = Frame::new(Header { shard, ..Header::new(kind) }, head, vec![]);
            self.link.clone().call(frame, Instant::now() + TIMEOUT).await.expect("the request gets a response");
        }
        let until = Instant::now() + TIMEOUT;
        let remove = RemoveReplica { replica: ReplicaId(1) };
        while let Err(error) = self.request::<()>(shard, Kind::RemoveReplica, &remove, b"").await {
            let busy = matches!(error, CallError::Failure(Failure::Busy { .. }));
            assert!(busy && Instant::now() < until, "the replica cannot be deleted: {error}");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let get = Get { keyspace: KEYSPACE, key: b"k", consistency: Consistency::Linearizable };
        let (_, value) =
            self.request::<GetDone>(OTHER_SHARD, Kind::Get, &get, b"").await.expect("the other shard is available");
        assert_eq!(&value[..], b"v");
        self.assert_running().await;
    }

    async fn assert_running(&self) {
        let failed = timeout(Duration::ZERO, self.node.failed()).await;
        assert!(failed.is_err(), "the node has stopped: {failed:?}");
    }
}

/// Sends a frame and waits for the response. Returns `false` if the connection was closed.
async fn exchange<T>(session: &mut Session<T>, frame: &Frame) -> bool {
    let mut bytes = BytesMut::new();
    frame.encode(&mut bytes);
    if session.writer.write_all(&bytes).await.is_err() {
        return false;
    }
    let mut frames = Vec::new();
    let answered = timeout(TIMEOUT, session.reader.next_batch(&mut frames))
        .await
        .expect("the node responds or closes the connection");
    matches!(answered, Ok(true)) && frames.iter().all(|answer| matches!(answer.header.kind, Kind::Done | Kind::Failed))
}

/// Sends a stream that the bytes choose.
///
/// # Panics
/// If the node violates an invariant.
pub fn stream(bytes: &[u8]) {
    let mut test_node = test_node().lock();
    let shard = ShardId(test_node.next);
    test_node.next += 1;
    let frames = frames_of(shard, bytes);
    test_node.runtime.block_on(test_node.receive(shard, frames));
}

/// Sends a valid snapshot of a later term for `OTHER_SHARD` in frames that name another shard. It must not depose the shard's leader.
///
/// # Panics
/// If the shard does not serve afterwards.
pub fn misdirected_stream() {
    let mut test_node = test_node().lock();
    let shard = ShardId(test_node.next);
    test_node.next += 1;
    let voters = [1, 2, 3].map(ReplicaId).to_vec();
    let snapshot = SnapshotHead { index: 1_000, term: 9, voters, ..SnapshotHead::default() };
    let message = RaftMessage {
        shard: OTHER_SHARD,
        kind: MSG_SNAPSHOT,
        to: ReplicaId(1),
        from: ReplicaId(2),
        term: 9,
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
        snapshot: Some(snapshot.into()),
    };
    let begin = SnapshotBegin { message, revision: 1, keyspace: KEYSPACE, part: Part::all(), replica_nodes: vec![] };
    let frames = [(Kind::SnapshotBegin, encoded(&begin)), (Kind::SnapshotEnd, encoded(&SnapshotEnd { rows: 0 }))];
    let frames = frames.map(|(kind, head)| Frame::new(Header { shard, ..Header::new(kind) }, head, vec![]));
    test_node.runtime.block_on(test_node.receive(shard, frames.to_vec()));
}

fn frames_of(shard: ShardId, bytes: &[u8]) -> Vec<Frame> {
    let mut choices = Choices::new(bytes);
    let mut frames = Vec::new();
    let mut rows = 0;
    while !choices.is_empty() && frames.len() < FRAMES_MAX {
        let (kind, mut head, tail) = match choices.byte() % 8 {
            0 | 1 => {
                rows = 0;
                (Kind::SnapshotBegin, encoded(&begin(shard, &mut choices)), Bytes::new())
            }
            2..=4 => {
                let (chunk, tail) = chunk(&mut choices);
                rows += chunk.rows.len() as u64;
                (Kind::SnapshotChunk, encoded(&chunk), tail)
            }
            5 => (Kind::SnapshotEnd, encoded(&SnapshotEnd { rows }), Bytes::new()),
            6 => (Kind::SnapshotEnd, encoded(&SnapshotEnd { rows: choices.number() }), Bytes::new()),
            _ => {
                let kind = choices.one_of(&[Kind::SnapshotBegin, Kind::SnapshotChunk, Kind::SnapshotEnd]);
                let (head, tail) = (choices.byte(), choices.byte());
                (kind, choices.bytes(head.into()).to_vec(), Bytes::copy_from_slice(choices.bytes(tail.into())))
            }
        };
        if choices.byte() & 31 == 31 && !head.is_empty() {
            let at = choices.below(head.len());
            head[at] ^= 1 << choices.below(8);
        }
        frames.push(Frame::new(Header { shard, ..Header::new(kind) }, head, tail));
    }
    frames
}

fn encoded<T: serde::Serialize>(head: &T) -> Vec<u8> {
    codec::encode(head).expect("a small head can be encoded")
}

fn ids(choices: &mut Choices<'_>, usual: &[u64]) -> Vec<ReplicaId> {
    match choices.byte() {
        0..200 => usual.iter().copied().map(ReplicaId).collect(),
        count => (0..count % 12).map(|_| ReplicaId(choices.number())).collect(),
    }
}

fn begin(shard: ShardId, choices: &mut Choices<'_>) -> SnapshotBegin {
    let unusual = |choices: &mut Choices<'_>, usual: u64| if choices.byte() < 224 { usual } else { choices.number() };
    let covers = SnapshotHead {
        index: choices.number().saturating_add(1),
        term: unusual(choices, 1),
        voters: ids(choices, &[1, 2, 3]),
        voters_outgoing: ids(choices, &[]),
        learners: ids(choices, &[]),
        learners_next: ids(choices, &[]),
        auto_leave: choices.byte() == 255,
    };
    let message = RaftMessage {
        shard: if choices.byte() < 250 { shard } else { OTHER_SHARD },
        kind: unusual(choices, MSG_SNAPSHOT.into()) as u8,
        to: ReplicaId(unusual(choices, 1)),
        from: ReplicaId(unusual(choices, 2)),
        term: unusual(choices, 1),
        log_term: unusual(choices, 0),
        index: unusual(choices, 0),
        commit: unusual(choices, 0),
        commit_term: unusual(choices, 0),
        reject: choices.byte() == 255,
        reject_hint: unusual(choices, 0),
        request_snapshot: unusual(choices, 0),
        context: vec![],
        priority: 0,
        stamp: unusual(choices, 0),
        entries: vec![],
        snapshot: (choices.byte() < 250).then_some(covers.into()),
    };
    let part = match choices.byte() {
        0..200 => Part::all(),
        200..228 => Part::Range { start: choices.bytes(3).to_vec(), end: Some(choices.bytes(3).to_vec()) },
        _ => Part::Hash { low: choices.number(), high: choices.number() },
    };
    let replica_nodes =
        (0..choices.below(5)).map(|_| (ReplicaId(choices.number()), NodeId(choices.number()))).collect();
    SnapshotBegin {
        message,
        revision: choices.number(),
        keyspace: KeyspaceId(unusual(choices, 1) as u32),
        part,
        replica_nodes,
    }
}

/// Returns unsorted rows, only some of which are valid. A row with an empty key carries other state of the shard.
fn chunk(choices: &mut Choices<'_>) -> (SnapshotChunk, Bytes) {
    let (mut rows, mut tail) = (Vec::new(), BytesMut::new());
    for _ in 0..choices.below(8) {
        let length = match choices.byte() {
            0..240 => choices.below(6),
            _ => choices.below(9_000),
        };
        let mut key = choices.bytes(length).to_vec();
        key.resize(length, b'k');
        let row = match choices.byte() {
            0..80 => choices.bytes(24).to_vec(),
            80..100 => vec![],
            flags => [&[u8::from(flags > 250)][..], &choices.number().to_le_bytes(), choices.bytes(12)].concat(),
        };
        let length_error = if choices.byte() < 250 { 0 } else { choices.number() as u32 };
        rows.push(((key.len() as u32).wrapping_add(length_error), row.len() as u32));
        tail.extend_from_slice(&key);
        tail.extend_from_slice(&row);
    }
    (SnapshotChunk { rows }, tail.freeze())
}
