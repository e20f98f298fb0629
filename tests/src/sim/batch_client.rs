//! Clients of the simulated workloads: the client library, and a raw client that implements the protocol itself. The raw client retries
//! sooner, and can send requests to any replica.

use super::workload::connect;
use rand::RngExt;
use shkv_client::{Check, Client, Error};
use shkv_net::link::{CallError, Link, LinkError, done_or_failure};
use shkv_net::platform;
use shkv_proto::changes_page::ChangesPage;
use shkv_proto::message::{
    Batch, BatchDone, BatchOp, Changes, Condition, Consistency, Failure, Get, GetDone, Hello, MapDone, Role, Write,
    WriteDone, WriteId,
};
use shkv_proto::route::Routes;
use shkv_proto::{Frame, Header, KeyspaceId, Kind, NodeId, ShardId, codec};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Time after which a batch is no longer retried.
const BATCH_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of one attempt of the raw client.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(900);
/// The keyspace of all rows.
const KEYSPACE: &str = "default";

/// A client for batches.
pub enum BatchClient {
    /// The client library.
    Library(Client),
    /// The raw client.
    Raw(Box<RawClient>),
}

impl BatchClient {
    /// Connects with the client library.
    pub async fn library(addrs: &[String]) -> Self {
        Self::Library(connect(addrs).await)
    }

    /// Creates a raw client.
    #[must_use]
    pub fn raw(addrs: Vec<String>) -> Self {
        Self::Raw(Box::new(RawClient::new(addrs)))
    }

    /// Sends a batch, and retries it until its outcome is certain or its timeout expires. `values` contains the values of all puts in
    /// order.
    pub async fn batch(&mut self, ops: &[BatchOp<'_>], values: &[u8]) -> BatchOutcome {
        match self {
            Self::Library(client) => commit_by_library(client, ops, values).await,
            Self::Raw(client) => client.batch(ops, values).await,
        }
    }
}

async fn commit_by_library(client: &Client, ops: &[BatchOp<'_>], values: &[u8]) -> BatchOutcome {
    let mut txn = client.txn().deadline(BATCH_TIMEOUT);
    let mut rest = values;
    for op in ops {
        txn = match *op {
            BatchOp::Put { key, value_bytes, condition } => {
                let (value, remaining) = rest.split_at(value_bytes as usize);
                rest = remaining;
                txn.put_if(key, value.to_vec(), check(&condition))
            }
            BatchOp::Delete { key, condition } => txn.delete_if(key, check(&condition)),
            BatchOp::Check { key, condition } => txn.check(key, check(&condition)),
            BatchOp::Read { key } => txn.read(key),
            _ => unreachable!("no workload sends {op:?} as a plain batch"),
        };
    }
    match txn.commit().await {
        Ok(done) => BatchOutcome::Done(
            done.rows.into_iter().map(|row| row.map(|row| (row.version, row.value.to_vec()))).collect(),
        ),
        Err(Error::Unknown { .. }) => BatchOutcome::Unknown,
        Err(Error::Condition { .. } | Error::Refused { .. } | Error::Unavailable { .. }) => BatchOutcome::NotDone,
    }
}

fn check(condition: &Condition<'_>) -> Check {
    match *condition {
        Condition::Always => Check::Always,
        Condition::Absent => Check::Absent,
        Condition::Present => Check::Present,
        Condition::Version(version) => Check::Version(version),
        Condition::Value(value) => Check::Value(value.to_vec().into()),
    }
}

/// The outcome of a batch.
pub enum BatchOutcome {
    /// The batch was applied. Contains the version and value of each row that it read; `None` if the row did not exist.
    Done(Vec<Option<(u64, Vec<u8>)>>),
    /// The batch was not applied.
    NotDone,
    /// The batch may have been applied.
    Unknown,
}

/// A client that implements the protocol itself, so that it can choose which replica gets a request.
pub struct RawClient {
    addrs: Vec<String>,
    links: BTreeMap<String, Link>,
    routes: Option<Routes>,
    client_id: u64,
    sequence: u64,
    attempts: u32,
}

impl RawClient {
    /// Creates a client that fetches the map from these balancers.
    #[must_use]
    pub fn new(addrs: Vec<String>) -> Self {
        let client_id = platform::rng().random_range(1..=u64::MAX);
        Self { addrs, links: BTreeMap::new(), routes: None, client_id, sequence: 0, attempts: 0 }
    }

    fn link(&mut self, addr: &str) -> Link {
        let open = || Link::open(addr, Hello::new(None, Role::Client), |_| Ok(()));
        self.links.entry(addr.to_owned()).or_insert_with(open).clone()
    }

    async fn refresh_map(&mut self) {
        let balancer = self.addrs[self.attempts as usize % self.addrs.len()].clone();
        let link = self.link(&balancer);
        let result = link.ask::<MapDone>(Frame::new(Header::new(Kind::Map), vec![], vec![]), attempt_deadline()).await;
        if let Ok((done, _)) = result {
            let routes = Routes::new(done.map, self.routes.as_ref());
            done.leaders.iter().for_each(|(shard, node)| routes.note_leader(*shard, *node));
            self.routes = Some(routes);
        }
    }

    /// Chooses a random replica of a key's shard, which need not be the leader. This tests that a deposed leader rejects requests once its
    /// lease has expired. The client library hardly tests this, because it avoids a deposed leader after the first rejection.
    async fn any_replica(&mut self, key: &[u8]) -> Option<(KeyspaceId, ShardId, Link)> {
        self.attempts = self.attempts.wrapping_add(1);
        if self.routes.is_none() || self.attempts.is_multiple_of(16) {
            self.refresh_map().await;
        }
        let routes = self.routes.as_ref()?;
        let keyspace = routes.map().keyspace(KEYSPACE)?.id;
        let info = routes.shard_of(keyspace, key)?;
        let replica = info.replicas.get(platform::rng().random_range(0..info.replicas.len().max(1)))?;
        let (shard, addr) = (info.id, routes.map().node(replica.node)?.addr.clone());
        Some((keyspace, shard, self.link(&addr)))
    }

    /// Sends a linearizable read to a random replica. Returns `None` if the read fails, `Some(None)` if the row does not
    /// exist, and otherwise its version and value.
    pub async fn get_from_any_replica(&mut self, key: &[u8], deadline: Instant) -> Option<Option<(u64, Vec<u8>)>> {
        let (keyspace, shard, link) = self.any_replica(key).await?;
        let get = codec::encode(&Get { keyspace, key, consistency: Consistency::Linearizable }).ok()?;
        let frame = Frame::new(Header { shard, ..Header::new(Kind::Get) }, get, vec![]);
        let (done, value) = link.ask::<GetDone>(frame, deadline).await.ok()?;
        Some(done.version.map(|version| (version, value.to_vec())))
    }

    /// Fetches a page of changes of a key's shard from a random replica. `after` returns the revision after which the page starts. Returns
    /// the shard, that revision and the page, or `None` if the request fails.
    pub async fn changes_from_any_replica(
        &mut self,
        key: &[u8],
        after: impl Fn(ShardId) -> u64,
        deadline: Instant,
    ) -> Option<(ShardId, u64, ChangesPage)> {
        let (keyspace, shard, link) = self.any_replica(key).await?;
        let after = after(shard);
        let request = Changes {
            keyspace,
            start: vec![],
            end: None,
            after: Some(after),
            wait: platform::rng().random_bool(0.3),
            bytes_max: platform::rng().random_range(1..2_000),
            consistency: Consistency::Eventual,
        };
        let header = Header { shard, ..Header::new(Kind::Changes) };
        let answer = link.call(Frame::new(header, codec::encode(&request).ok()?, vec![]), deadline).await.ok()?;
        let changes =
            done_or_failure(answer).ok().and_then(|answer| ChangesPage::decode(&answer.head, answer.tail).ok())?;
        Some((shard, after, changes))
    }

    /// Sends a put to a random replica, once. Returns the row's version.
    ///
    /// # Errors
    /// If the put failed, or its outcome is unknown.
    pub async fn put_to_any_replica(
        &mut self,
        key: &[u8],
        value: String,
        deadline: Instant,
    ) -> Result<u64, AttemptError> {
        let (keyspace, shard, link) = self.any_replica(key).await.ok_or(AttemptError::NotDone)?;
        let put = Write { keyspace, key, condition: Condition::Always, id: None };
        let put = codec::encode(&put).map_err(|_| AttemptError::NotDone)?;
        let frame = Frame::new(Header { shard, ..Header::new(Kind::Put) }, put, value.into_bytes());
        match link.ask::<WriteDone>(frame, deadline).await {
            Ok((done, _)) => Ok(done.revision),
            Err(
                CallError::Failure(Failure::Unknown { .. }) | CallError::Link(LinkError::Lost(_) | LinkError::Expired),
            ) => Err(AttemptError::Unknown),
            Err(CallError::Failure(_) | CallError::Link(LinkError::NotSent(_))) => Err(AttemptError::NotDone),
        }
    }

    /// Sends a batch, and retries it with the same write id until its outcome is certain or its timeout expires.
    async fn batch(&mut self, ops: &[BatchOp<'_>], values: &[u8]) -> BatchOutcome {
        let started = Instant::now();
        self.sequence += 1;
        let mut may_be_done = false;
        loop {
            let age_ms = started.elapsed().as_millis() as u32;
            if started.elapsed() > BATCH_TIMEOUT {
                return if may_be_done { BatchOutcome::Unknown } else { BatchOutcome::NotDone };
            }
            self.attempts = self.attempts.wrapping_add(1);
            let id = WriteId { client: self.client_id, sequence: self.sequence, answered: self.sequence - 1, age_ms };
            match self.attempt(ops, values, id).await {
                Ok(outcome) => return outcome,
                Err(AttemptError::NotDone) => {}
                Err(AttemptError::Unknown) => may_be_done = true,
            }
            let pause = platform::rng().random_range(10..120);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    async fn attempt(&mut self, ops: &[BatchOp<'_>], values: &[u8], id: WriteId) -> Result<BatchOutcome, AttemptError> {
        if self.routes.is_none() || self.attempts.is_multiple_of(4) {
            self.refresh_map().await;
        }
        let (shard, node, addr, head) = {
            let routes = self.routes.as_ref().ok_or(AttemptError::NotDone)?;
            let keyspace = routes.map().keyspace(KEYSPACE).ok_or(AttemptError::NotDone)?.id;
            let shards = ops.iter().filter_map(|op| routes.shard_of(keyspace, op.key()));
            let info = shards.min_by_key(|info| info.id).ok_or(AttemptError::NotDone)?;
            let target = routes.target(info, Consistency::Linearizable, b"", self.attempts);
            let node = target.ok_or(AttemptError::NotDone)?;
            let addr = routes.map().node(node).ok_or(AttemptError::NotDone)?.addr.clone();
            let batch = Batch { keyspace, ops: ops.to_vec(), id: Some(id.into()) };
            (info.id, node, addr, codec::encode(&batch).map_err(|_| AttemptError::NotDone)?)
        };
        let link = self.link(&addr);
        let frame = Frame::new(Header { shard, ..Header::new(Kind::Batch) }, head, values.to_vec());
        match link.ask::<BatchDone>(frame, attempt_deadline()).await {
            Ok((done, tail)) => Ok(BatchOutcome::Done(decode_rows(&done, &tail))),
            Err(CallError::Failure(failure)) => self.classify_failure(shard, node, &failure),
            Err(CallError::Link(LinkError::NotSent(_))) => {
                self.note_not_leader(shard, node, None);
                Err(AttemptError::NotDone)
            }
            Err(CallError::Link(LinkError::Lost(_) | LinkError::Expired)) => {
                self.note_not_leader(shard, node, None);
                Err(AttemptError::Unknown)
            }
        }
    }

    fn classify_failure(&self, shard: ShardId, node: NodeId, failure: &Failure) -> Result<BatchOutcome, AttemptError> {
        match failure {
            Failure::Condition { .. } => Ok(BatchOutcome::NotDone),
            // An earlier attempt may have succeeded.
            Failure::Refusal { .. } => Ok(BatchOutcome::Unknown),
            Failure::NotLeader { hint } => {
                self.note_not_leader(shard, node, *hint);
                Err(AttemptError::NotDone)
            }
            Failure::WrongShard { .. } | Failure::Busy { .. } | Failure::Behind { .. } | Failure::Aborted { .. } => {
                Err(AttemptError::NotDone)
            }
            Failure::Unknown { .. } => Err(AttemptError::Unknown),
        }
    }

    fn note_not_leader(&self, shard: ShardId, node: NodeId, hint: Option<NodeId>) {
        if let Some(routes) = &self.routes {
            routes.note_not_leader(shard, node, hint);
        }
    }
}

/// Why an attempt has failed.
pub enum AttemptError {
    /// The write was not done.
    NotDone,
    /// The write may have been done.
    Unknown,
}

fn attempt_deadline() -> Instant {
    Instant::now() + ATTEMPT_TIMEOUT
}

fn decode_rows(done: &BatchDone, tail: &[u8]) -> Vec<Option<(u64, Vec<u8>)>> {
    let mut rest = tail;
    let mut row = |read: &Option<shkv_proto::message::RowRead>| {
        let read = (*read)?;
        let (value, remaining) = rest.split_at_checked(read.value_bytes as usize)?;
        rest = remaining;
        Some((read.version, value.to_vec()))
    };
    done.rows.iter().map(&mut row).collect()
}
