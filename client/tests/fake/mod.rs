//! A mock cluster: one or two nodes and one balancer on sockets, with the rows in a `BTreeMap`.

#![expect(clippy::disallowed_methods, clippy::unwrap_used, reason = "a mock server starts tasks and may panic")]

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use serde::Serialize;
use shkv_net::outbox::Outbox;
use shkv_net::session::{Session, accept};
use shkv_proto::codec;
use shkv_proto::frame::{Frame, Kind};
use shkv_proto::ids::SnapshotId;
use shkv_proto::ids::{ClusterId, Epoch, KeyspaceId, NodeId, ShardId};
use shkv_proto::limits::Limits;
use shkv_proto::map::{KeyspaceInfo, Map, NodeInfo, Part, ShardInfo};
use shkv_proto::message::RetryId;
use shkv_proto::message::{
    Batch, BatchDone, BatchOp, Condition, Consistency, CountDone, EarlierRead, Failure, Get, GetDone, GetMany,
    GetManyDone, GetManyRow, GetWithExpiryDone, MapDone, RefusalCode, Role, RowHead, RowRead, Scan, ScanDone,
    TakeSnapshotDone, Validate, ValidateDone, Welcome, Write, WriteDone, WriteId,
};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

const KEYSPACE: KeyspaceId = KeyspaceId(1);
const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);

type Response = Result<(Vec<u8>, Bytes), Failure>;

/// The state of the mock cluster.
pub struct Fake {
    pub map: Mutex<Map>,
    /// The map that the balancer switches to when a client reports that the current map is outdated.
    pub newer_map: Mutex<Option<Map>>,
    pub rows: Mutex<BTreeMap<Vec<u8>, (u64, Bytes)>>,
    revision: Mutex<u64>,
    /// Number of writes received by the node and by the balancer.
    pub writes_at_nodes: AtomicU32,
    pub writes_at_balancer: AtomicU32,
    pub requests: AtomicU32,
    /// Number of upcoming writes that are applied, but whose connection is closed instead of sending the response.
    pub lose_responses: AtomicU32,
    /// Number of upcoming writes to abort, as if a key were locked.
    pub abort_next: AtomicU32,
    /// Whether writes are refused, as on a full disk.
    pub refuses_writes: AtomicBool,
    /// Whether writes fail as busy.
    pub is_busy: AtomicBool,
    /// Whether the responses to writes wait, until a request arrives without this flag.
    pub holds_writes: AtomicBool,
    /// Whether requests for merged pages are refused.
    pub refuses_merge: AtomicBool,
    /// Number of merged pages.
    pub merged: AtomicU32,
    /// The ids of all writes, in the order of their arrival.
    pub ids: Mutex<Vec<WriteId>>,
    outcomes: Mutex<BTreeMap<(u64, u64), Response>>,
    /// Closes all listeners and connections when a value is sent.
    pub close: watch::Sender<()>,
    /// Like `close`, but only for the first node.
    pub close_leader: watch::Sender<()>,
    /// Number of upcoming writes that the second node refers to the first one.
    pub refer_to_leader: AtomicU32,
    /// Number of upcoming writes for which the second node knows no leader.
    pub know_no_leader: AtomicU32,
    /// The revision in the last causal read.
    pub causal_revision: Mutex<Option<u64>>,
}

/// Listens on a port that stays reserved when the listener is closed. Otherwise the fake of another test could get it, together with the
/// requests of this test's client.
async fn listen() -> TcpListener {
    let reservation = tokio::net::TcpSocket::new_v4().unwrap();
    reservation.set_reuseaddr(true).unwrap();
    reservation.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = TcpListener::bind(reservation.local_addr().unwrap()).await.unwrap();
    std::mem::forget(reservation);
    listener
}

impl Fake {
    /// Starts a balancer, and a node if `node_is_up` is set. Returns the mock and the balancer's address.
    pub async fn start(shards: u32, node_is_up: bool) -> (Arc<Self>, String) {
        let node = listen().await;
        let balancer = listen().await;
        let map = Map {
            epoch: Epoch(1),
            nodes: vec![NodeInfo::new(LEADER, "Server0", node.local_addr().unwrap().to_string())],
            keyspaces: vec![KeyspaceInfo { id: KEYSPACE, name: "default".into(), replicas: 1 }],
            shards: Part::hash_split(shards)
                .into_iter()
                .zip(1..)
                .map(|(part, n)| ShardInfo::new(ShardId(n), KEYSPACE, part, &[LEADER]))
                .collect(),
            next_shard: ShardId(shards + 1),
            next_keyspace: KeyspaceId(KEYSPACE.0 + 1),
            ..Map::empty(ClusterId(7))
        };
        let fake = Arc::new(Self {
            map: Mutex::new(map),
            newer_map: Mutex::default(),
            rows: Mutex::default(),
            revision: Mutex::default(),
            writes_at_nodes: AtomicU32::new(0),
            writes_at_balancer: AtomicU32::new(0),
            requests: AtomicU32::new(0),
            lose_responses: AtomicU32::new(0),
            abort_next: AtomicU32::new(0),
            refuses_writes: AtomicBool::new(false),
            is_busy: AtomicBool::new(false),
            holds_writes: AtomicBool::new(false),
            refuses_merge: AtomicBool::new(false),
            merged: AtomicU32::new(0),
            ids: Mutex::default(),
            outcomes: Mutex::default(),
            close: watch::Sender::new(()),
            close_leader: watch::Sender::new(()),
            refer_to_leader: AtomicU32::new(0),
            know_no_leader: AtomicU32::new(0),
            causal_revision: Mutex::new(None),
        });
        let addr = balancer.local_addr().unwrap().to_string();
        tokio::spawn(fake.clone().listen(balancer, Role::Balancer));
        if node_is_up {
            tokio::spawn(fake.clone().listen(node, Role::Node(LEADER)));
        }
        (fake, addr)
    }

    /// Adds a second voter to all shards. Clients must connect afterwards.
    pub async fn add_follower(self: &Arc<Self>) {
        let listener = listen().await;
        let mut map = self.map.lock();
        map.nodes.push(NodeInfo::new(FOLLOWER, "Server1", listener.local_addr().unwrap().to_string()));
        for shard in &mut map.shards {
            *shard = ShardInfo::new(shard.id, KEYSPACE, shard.part.clone(), &[LEADER, FOLLOWER]);
        }
        tokio::spawn(self.clone().listen(listener, Role::Node(FOLLOWER)));
    }

    /// Returns a future that ends when the server with this role must close.
    fn closed(&self, role: Role) -> impl Future<Output = ()> + use<> {
        let mut all = self.close.subscribe();
        let mut leader = self.close_leader.subscribe();
        async move {
            tokio::select! {
                _ = all.changed() => {}
                _ = leader.changed(), if role == Role::Node(LEADER) => {}
            }
        }
    }

    async fn listen(self: Arc<Self>, listener: TcpListener, role: Role) {
        let mut closed = pin!(self.closed(role));
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => drop(tokio::spawn(self.clone().serve(stream, role))),
                    Err(_) => return,
                },
                () = &mut closed => return,
            }
        }
    }

    async fn serve(self: Arc<Self>, stream: TcpStream, role: Role) {
        let welcome = Welcome {
            version: 1,
            cluster: Some(self.map.lock().cluster),
            role,
            name: "fake".into(),
            limits: Limits::OURS,
        };
        let accepted = accept(stream, |hello, _| {
            hello.check_cluster(welcome.cluster)?;
            Ok(welcome)
        });
        let Ok(Session { mut reader, mut writer, .. }) = accepted.await else { return };
        let outbox = Arc::new(Outbox::default());
        let writing = outbox.clone();
        tokio::spawn(async move { writing.write_to(&mut writer).await });
        let mut frames = Vec::new();
        let mut held = Vec::new();
        let mut closed = pin!(self.closed(role));
        loop {
            tokio::select! {
                read = reader.next_batch(&mut frames) => if !matches!(read, Ok(true)) { break },
                () = &mut closed => break,
            }
            for frame in frames.drain(..) {
                self.requests.fetch_add(1, Ordering::SeqCst);
                let write = matches!(frame.header.kind, Kind::Put | Kind::Delete | Kind::Batch);
                if write {
                    let counter = if role == Role::Balancer { &self.writes_at_balancer } else { &self.writes_at_nodes };
                    counter.fetch_add(1, Ordering::SeqCst);
                }
                let is_at_follower = write && role == Role::Node(FOLLOWER);
                let response = if is_at_follower && take_one(&self.refer_to_leader) {
                    Err(Failure::NotLeader { hint: Some(LEADER) })
                } else if is_at_follower && take_one(&self.know_no_leader) {
                    Err(Failure::NotLeader { hint: None })
                } else {
                    self.respond(&frame)
                };
                if write && take_one(&self.lose_responses) {
                    outbox.close();
                    return;
                }
                let (kind, head, tail) = match response {
                    Ok((head, tail)) => (Kind::Done, head, tail),
                    Err(failure) => (Kind::Failed, codec::encode(&failure).unwrap(), Bytes::new()),
                };
                let response = Frame::new(frame.header.answer(kind), head, tail);
                match self.holds_writes.load(Ordering::SeqCst) {
                    true if write => held.push(response),
                    true => outbox.push(&response),
                    false => held.drain(..).chain([response]).for_each(|response| outbox.push(&response)),
                }
            }
        }
        outbox.close();
    }

    fn respond(&self, frame: &Frame) -> Response {
        let encode = |head: &dyn Fn() -> Vec<u8>| Ok((head(), Bytes::new()));
        match frame.header.kind {
            Kind::Map => {
                if frame.header.epoch != Epoch::NONE
                    && let Some(newer) = self.newer_map.lock().take()
                {
                    *self.map.lock() = newer;
                }
                let done = MapDone { map: self.map.lock().clone(), leaders: vec![] };
                encode(&|| codec::encode(&done).unwrap())
            }
            Kind::Get => {
                let get: Get<'_> = codec::decode_borrowed(&frame.head).unwrap();
                if let Consistency::Causal { revision } = get.consistency {
                    *self.causal_revision.lock() = Some(revision);
                }
                let row = self.rows.lock().get(get.key).cloned();
                let done = GetDone {
                    version: row.as_ref().map(|(version, _)| *version),
                    revision: *self.revision.lock(),
                    consistency: get.consistency,
                };
                Ok((encoded(&done), row.map(|(_, value)| value).unwrap_or_default()))
            }
            Kind::GetWithExpiry => {
                let get: Get<'_> = codec::decode_borrowed(&frame.head).unwrap();
                let (version, value) = self.rows.lock().get(get.key).cloned().unzip();
                let done = GetWithExpiryDone { version, revision: *self.revision.lock(), expires: None, now: 0 };
                Ok((encoded(&done), value.unwrap_or_default()))
            }
            Kind::GetMany => {
                let GetMany { keys, .. } = codec::decode_borrowed(&frame.head).unwrap();
                let map = self.map.lock();
                assert!(keys.iter().all(|key| map.shard(frame.header.shard).unwrap().part.contains(key)));
                let (rows, mut values) = (self.rows.lock(), BytesMut::new());
                let in_memory = |key: &&[u8]| match rows.get(*key) {
                    _ if key.ends_with(b"7") => GetManyRow::Skipped,
                    None => GetManyRow::Absent,
                    Some((version, value)) => {
                        values.extend_from_slice(value);
                        GetManyRow::Row { version: *version, expires: None, value_bytes: value.len() as u32 }
                    }
                };
                let rows = keys.iter().map(in_memory).collect();
                let done = GetManyDone { rows, revision: *self.revision.lock(), now: 0 };
                Ok((encoded(&done), values.freeze()))
            }
            Kind::Put | Kind::Delete => self.one(frame),
            Kind::Batch => self.batch(frame),
            Kind::Scan => self.scan(frame),
            Kind::Count => {
                let scan: Scan = codec::decode(&frame.head).unwrap();
                let rows = self.matching(&scan, frame.header.shard).len() as u64;
                Ok((encoded(&CountDone { rows, next: None }), Bytes::new()))
            }
            // Its reads return the current rows.
            Kind::TakeSnapshot => {
                Ok((encoded(&TakeSnapshotDone { id: SnapshotId(1), unix_ms: 0, revisions: vec![] }), Bytes::new()))
            }
            Kind::KeepSnapshot => Ok((vec![], Bytes::new())),
            Kind::Validate => {
                let Validate { shards, .. } = codec::decode_borrowed(&frame.head).unwrap();
                let rows = self.rows.lock();
                let has_changed = |read: &EarlierRead<'_>| match read {
                    EarlierRead::Key { key, version, .. } => rows.get(*key).map(|row| row.0) != *version,
                    EarlierRead::Range { revision, .. } => *self.revision.lock() != *revision,
                };
                let changed = |reads: &[EarlierRead<'_>]| {
                    (0..).zip(reads).filter(|(_, read)| has_changed(read)).map(|it| it.0).collect()
                };
                let done = ValidateDone { changed: shards.iter().map(|shard| Some(changed(&shard.reads))).collect() };
                Ok((encoded(&done), Bytes::new()))
            }
            _ => Err(Failure::unsupported()),
        }
    }

    /// Applies a write unless its id was received before. Returns its outcome.
    fn once(&self, id: Option<RetryId>, work: impl FnOnce() -> Response) -> Response {
        let id = WriteId::from(id.expect("every write has an id"));
        self.ids.lock().push(id);
        if take_one(&self.abort_next) {
            return Err(Failure::aborted("a key is locked"));
        }
        if self.is_busy.load(Ordering::SeqCst) {
            return Err(Failure::Busy { retry_after_ms: 1, text: "no memory".into() });
        }
        if self.refuses_writes.load(Ordering::SeqCst) {
            return Err(Failure::refusal(RefusalCode::DiskFull, "the disk is full"));
        }
        assert!(id.answered < id.sequence && id.client != 0);
        let mut outcomes = self.outcomes.lock();
        outcomes.retain(|(client, sequence), _| *client != id.client || *sequence > id.answered);
        outcomes.entry((id.client, id.sequence)).or_insert_with(work).clone()
    }

    fn refuse(&self, ops: &[BatchOp<'_>]) -> Result<(), Failure> {
        let rows = self.rows.lock();
        for (op, operation) in ops.iter().zip(0..) {
            let row = rows.get(op.key());
            let holds = match op.condition() {
                Condition::Always => true,
                Condition::Absent => row.is_none(),
                Condition::Present => row.is_some(),
                Condition::Version(wanted) => row.is_some_and(|(version, _)| *version == wanted),
                Condition::Value(wanted) => row.is_some_and(|(_, value)| value == wanted),
            };
            if !holds {
                return Err(Failure::Condition { operation, version: row.map(|(version, _)| *version) });
            }
        }
        Ok(())
    }

    fn write(&self, op: BatchOp<'_>, tail: &mut Bytes) -> u32 {
        let mut revision = self.revision.lock();
        let mut rows = self.rows.lock();
        match op {
            BatchOp::Put { key, value_bytes, .. } => {
                *revision += 1;
                rows.insert(key.to_vec(), (*revision, tail.split_to(value_bytes as usize)));
                0
            }
            BatchOp::Delete { key, .. } => {
                *revision += 1;
                u32::from(rows.remove(key).is_some())
            }
            BatchOp::Check { .. } | BatchOp::Read { .. } => 0,
            other => unreachable!("no test sends {other:?}"),
        }
    }

    fn one(&self, frame: &Frame) -> Response {
        let Write { key, condition, id, .. } = codec::decode_borrowed(&frame.head).unwrap();
        let op = match frame.header.kind {
            Kind::Put => BatchOp::Put { key, value_bytes: frame.tail.len() as u32, condition },
            _ => BatchOp::Delete { key, condition },
        };
        self.once(id, || {
            self.refuse(&[op])?;
            let removed = self.write(op, &mut frame.tail.clone());
            Ok((encoded(&WriteDone { revision: *self.revision.lock(), removed }), Bytes::new()))
        })
    }

    fn batch(&self, frame: &Frame) -> Response {
        let batch: Batch<'_> = codec::decode_borrowed(&frame.head).unwrap();
        if frame.header.shard != ShardId::UNROUTED {
            let map = self.map.lock();
            let holding = |op: &BatchOp<'_>| map.shards.iter().find(|shard| shard.part.contains(op.key())).unwrap().id;
            assert_eq!(
                batch.ops.iter().map(holding).min(),
                Some(frame.header.shard),
                "the request is not for the lowest shard"
            );
        }
        self.once(batch.id, || {
            self.refuse(&batch.ops)?;
            let (mut rows, mut values, mut tail) = (vec![], BytesMut::new(), frame.tail.clone());
            for op in batch.ops.iter().filter(|op| matches!(op, BatchOp::Read { .. })) {
                rows.push(self.rows.lock().get(op.key()).map(|(version, value)| {
                    values.extend_from_slice(value);
                    RowRead { version: *version, value_bytes: value.len() as u32 }
                }));
            }
            let removed = batch.ops.iter().map(|op| self.write(*op, &mut tail)).sum();
            assert!(tail.is_empty());
            let revisions = vec![(frame.header.shard, *self.revision.lock())];
            Ok((encoded(&BatchDone { removed, revisions, rows }), values.freeze()))
        })
    }

    fn matching(&self, scan: &Scan, shard: ShardId) -> Vec<(Vec<u8>, u64, Bytes)> {
        let part = self.map.lock().shard(shard).map_or(Part::all(), |shard| shard.part.clone());
        let rows = self.rows.lock();
        let in_range = |key: &Vec<u8>| *key >= scan.start && scan.end.as_ref().is_none_or(|end| key < end);
        let mut rows: Vec<_> = rows
            .iter()
            .filter(|(key, _)| in_range(key) && part.contains(key))
            .map(|(key, (version, value))| (key.clone(), *version, value.clone()))
            .collect();
        if scan.reverse {
            rows.reverse();
        }
        rows
    }

    fn scan(&self, frame: &Frame) -> Response {
        let scan: Scan = codec::decode(&frame.head).unwrap();
        if !scan.other_shards.is_empty() {
            if self.refuses_merge.load(Ordering::SeqCst) {
                return Err(Failure::Busy { retry_after_ms: 0, text: "merging is disabled".into() });
            }
            self.merged.fetch_add(1, Ordering::SeqCst);
        }
        let mut matching = self.matching(&scan, frame.header.shard);
        for shard in &scan.other_shards {
            matching.extend(self.matching(&scan, *shard));
        }
        matching.sort_by(|(a, ..), (b, ..)| if scan.reverse { b.cmp(a) } else { a.cmp(b) });
        let (mut rows, mut tail, mut bytes) = (Vec::new(), BytesMut::new(), 0);
        let rows_max = if scan.rows_max == 0 { usize::MAX } else { scan.rows_max as usize };
        let mut next = None;
        for (key, version, value) in matching {
            if rows.len() >= rows_max || bytes >= scan.bytes_max as usize {
                let last: &RowHead = rows.last().unwrap();
                next = Some(if scan.reverse { last.key.to_vec() } else { key });
                break;
            }
            let value = if scan.keys_only { Bytes::new() } else { value };
            bytes += key.len() + value.len();
            tail.extend_from_slice(&value);
            rows.push(RowHead { key: key.into(), version, value_bytes: value.len() as u32 });
        }
        let revision = *self.revision.lock();
        Ok((
            encoded(&ScanDone { rows, next, revision, other_revisions: vec![revision; scan.other_shards.len()] }),
            tail.freeze(),
        ))
    }
}

/// Decrements a counter, unless it is 0. Returns whether it did.
fn take_one(counter: &AtomicU32) -> bool {
    counter.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok()
}

fn encoded<T: Serialize>(head: &T) -> Vec<u8> {
    codec::encode(head).unwrap()
}
