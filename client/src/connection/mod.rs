//! The requests for rows, each implemented once: for the builders of this library, and for the front ends of a balancer. Not a stable API.
//!
//! A [`Connection`] encodes a request, retries it, and decodes the response. It checks no limits and takes keyspaces by id. Each write gets
//! an id, so it is applied once however often it is sent.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

mod atomic_keys;
mod atomic_range;
mod batch;
mod etcd;
mod get_many;
mod in_process;
mod network;
mod past;
mod point;
mod range;
mod range_lock;
mod read_only;
mod request;
mod snapshot;
mod validate;

pub use atomic_range::{ATOMIC_RANGE_BYTES_MAX, FirstRows};
pub use batch::{BatchOutcome, Op, add_failure};
pub use past::Past;
pub use point::{ChangeOutcome, RowRead, StoredRow, WriteOutcome};
pub use range::RemovedRows;
pub use range_lock::RangeLock;
pub use snapshot::{SNAPSHOT_ID_PREFIX, SNAPSHOT_TTL_DEFAULT, SnapshotHandle, SnapshotLease, SnapshotRead};

pub(crate) use in_process::InProcess;
pub(crate) use range::check_progress;
pub(crate) use request::{Request, RequestTarget};
pub(crate) use snapshot::{OpenSnapshot, keyspace_dropped};

use crate::inner::Inner;
use crate::token::Consistency;
use serde::de::DeserializeOwned;
use shkv_net::call::{self, RetryKind, Span};
use shkv_proto::Kind;
use shkv_proto::access::Caller;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::idempotency::RequestKey;
use shkv_proto::limits::DEADLINE_MS_MAX;
use shkv_proto::message::Failure;
use shkv_proto::message::RetryId;
use shkv_proto::route::Routes;
use shkv_proto::{Epoch, Frame, KeyspaceId, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A connection to a cluster. Clones share it.
#[derive(Clone, Debug)]
pub struct Connection(pub(crate) Transport);

/// How requests reach the nodes.
#[derive(Clone, Debug)]
pub(crate) enum Transport {
    /// Over a client's sockets, to the nodes or to a balancer.
    Network(Arc<Inner>),
    /// Through the balancer of this process.
    InProcess(Arc<InProcess>),
}

/// The deadline, consistency and identity of a request.
#[derive(Clone, Debug)]
pub struct RequestOptions {
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// Whether a write fails at once if its first attempt has certainly not applied it. Only for front ends.
    pub is_tentative: bool,
    /// Whether a batch fails at once if its first attempt meets the locks of another transaction. Only for front ends.
    pub yields_to_locks: bool,
    /// Extends the retries of a write whose outcome is unknown at the deadline. Only for front ends.
    pub outcome_wait: Option<Arc<dyn shkv_net::local::OutcomeWait>>,
    /// The kind as which a batch is sent. Only front ends use another one than [`Kind::Batch`].
    pub batch_kind: Kind,
    /// The consistency of reads.
    pub consistency: Consistency,
    /// The latest revision that the caller has seen of each shard. Only for front ends: a client uses its own token.
    pub causal_token: BTreeMap<ShardId, u64>,
    /// The holder of an access token on whose behalf the request is sent; its rights are checked first. Only for front ends: the servers
    /// check the rights of a client.
    pub caller: Caller,
    /// The epoch of the map in which the keyspace was looked up by name. If set, a get or a write fails once the
    /// keyspace was swapped with another one, or dropped: in a front end with [`Failure::Aborted`], in a client with
    /// a refusal.
    pub resolved_at: Option<Epoch>,
    /// Whether a large Redis collection is one row: see [`crate::collections`]. Otherwise its root and its pages are rows like any other.
    pub hides_pages: bool,
    /// The snapshot that reads use. With one, `consistency` is always [`Consistency::Eventual`].
    pub snapshot: Option<SnapshotRead>,
    /// Replaces the write id, so that the shard also recognizes a repetition of the call. The call must send a single write. Only for
    /// front ends.
    pub request_key: Option<RequestKey>,
    /// The key from which a client derives [`Self::request_key`].
    pub idempotency_key: Option<Arc<[u8]>>,
}

impl RequestOptions {
    /// Returns the options of a linearizable request with full access. The timeout is limited to an hour.
    #[must_use]
    pub fn within(timeout: Duration) -> Self {
        Self::until(Instant::now() + timeout.min(Duration::from_millis(DEADLINE_MS_MAX.into())))
    }

    /// Like [`RequestOptions::within`], with a deadline.
    #[must_use]
    pub fn until(deadline: Instant) -> Self {
        Self {
            deadline,
            is_tentative: false,
            yields_to_locks: false,
            outcome_wait: None,
            batch_kind: Kind::Batch,
            consistency: Consistency::Linearizable,
            causal_token: BTreeMap::new(),
            caller: Caller::Trusted,
            resolved_at: None,
            hides_pages: false,
            snapshot: None,
            request_key: None,
            idempotency_key: None,
        }
    }

    /// Returns whether the shard must store the outcome for a repetition of the call.
    fn has_key(&self) -> bool {
        self.request_key.is_some() || self.idempotency_key.is_some()
    }

    /// Sets the consistency of reads.
    #[must_use]
    pub fn with(self, consistency: Consistency) -> Self {
        if self.snapshot.is_some() { self } else { Self { consistency, ..self } }
    }

    /// Makes reads use a snapshot.
    #[must_use]
    pub fn at(self, snapshot: SnapshotRead) -> Self {
        Self { snapshot: Some(snapshot), consistency: Consistency::Eventual, ..self }
    }
}

/// A response, and the shard that has sent it.
pub(crate) struct Response<T> {
    pub(crate) head: T,
    pub(crate) tail: bytes::Bytes,
    /// May differ from the shard in the cached map if a balancer routed the request. [`ShardId::UNROUTED`] if the balancer merged several
    /// shards.
    pub(crate) shard: ShardId,
}

impl Connection {
    /// Sends a request until its outcome is certain, and decodes the head of the response.
    pub(crate) fn call<T: DeserializeOwned>(
        &self,
        request: &Request<'_>,
        options: &RequestOptions,
    ) -> impl Future<Output = Result<Response<T>, Failure>> {
        let decode = |frame: Frame| {
            Ok(Response { head: codec::decode(&frame.head)?, tail: frame.tail, shard: frame.header.shard })
        };
        self.call_with(request, options, decode)
    }

    /// Like [`Connection::call`], but decodes the response with `decode`. A response that cannot be decoded counts as a failed attempt.
    pub(crate) async fn call_with<T>(
        &self,
        request: &Request<'_>,
        options: &RequestOptions,
        decode: impl Fn(Frame) -> Result<T, CodecError>,
    ) -> Result<T, Failure> {
        let write_ids = match &self.0 {
            Transport::Network(inner) => &inner.write_ids,
            Transport::InProcess(local) => &local.write_ids,
        };
        let is_write = request.kind.is_write();
        let keyed_id = match &options.idempotency_key {
            _ if !is_write => None,
            Some(key) => Some(RetryId::Key(crate::idempotency::request_key(key, request)?)),
            None => options.request_key.map(RetryId::Key),
        };
        let ticket = (is_write && keyed_id.is_none()).then(|| write_ids.begin());
        let kind = RetryKind::of(request.kind, is_write);
        let (span, decode) = (Span::until(options.deadline), &decode);
        let attempt = |next: call::Attempt| {
            let id = ticket.as_ref().map(|ticket| RetryId::Write(ticket.id(next.age))).or(keyed_id);
            async move {
                let response = match &self.0 {
                    Transport::Network(inner) => network::attempt(inner, request, options, span, next, id).await?,
                    Transport::InProcess(local) => local.attempt(request, options, id).await?,
                };
                Ok(decode(response)
                    .map_err(|error| Failure::unknown(format!("cannot decode the response: {error}")))?)
            }
        };
        call::call_accepting_late(kind, span, attempt, |response| decode(response).ok()).await
    }

    /// Calls `read` with the cached map.
    pub(crate) fn with_routes<T>(&self, read: impl FnOnce(&Routes) -> T) -> T {
        match &self.0 {
            Transport::Network(inner) => read(&inner.view().routes),
            Transport::InProcess(local) => read(&local.balancer.routes()),
        }
    }

    /// Returns the refusal for a keyspace that is missing in the cached map.
    pub(crate) fn missing_keyspace(&self, keyspace: KeyspaceId) -> Failure {
        match &self.0 {
            Transport::Network(inner) => inner.dropped_keyspace(keyspace),
            Transport::InProcess(_) => Failure::unknown_keyspace(keyspace),
        }
    }

    /// Adds the revision in a response to a client's causal token.
    fn observe(&self, shard: ShardId, revision: u64) {
        if let Transport::Network(inner) = &self.0 {
            inner.observe_revision(shard, revision);
        }
    }
}
