//! Forwards one request to a node: selects the shard and the replica, and retries failed attempts.
//!
//! Most requests need no task and no decoding of head or tail: the header is rewritten, and the task that reads the answer passes it on. A
//! task is started only to wait for capacity of a link, or to retry after a failed first attempt. A write whose outcome is unknown is
//! retried only if it is idempotent, or has an id, which is then marked with its age.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits")]

use crate::cluster::Cluster;
use shkv_net::call::{self, AttemptError, RetryKind, Span};
use shkv_net::distance::PeerTime;
use shkv_net::flow_control::STALL_TIMEOUT;
use shkv_net::link::{self, CallError, LinkError};
use shkv_net::local::OutcomeWait;
use shkv_net::pool::LinksByNode;
use shkv_net::task::boxed;
use shkv_net::write_ids::retry_id_of;
use shkv_proto::codec::{self, CodecError};
use shkv_proto::etcd::EtcdWrite;
use shkv_proto::kind::{Class, Deduplication};
use shkv_proto::message::{Batch, Change, Consistency, Failure, Fence, Get, KeyPrefix, RefusalCode, RetryId, Write};
use shkv_proto::reserved::is_hidden;
use shkv_proto::route::Routes;
use shkv_proto::{Epoch, Frame, KeyspaceId, Kind, NodeId, ShardId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// How long one attempt waits for a newer map before it continues with the current one.
const MAP_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(200), 3);

/// Maximum time for which a request waits for a shard that is slow but advances, or for its outcome.
const PATIENCE_MAX: Duration = Duration::from_secs(60);

/// How the shard of a request is selected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ShardSelector {
    /// By the key at the start of the head.
    Key,
    /// This shard, whatever the head contains, with this consistency.
    Shard(ShardId, Consistency),
}

/// A request to forward to a node.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// The frame as received.
    pub(crate) frame: Frame,
    /// How its shard is selected.
    pub(crate) selector: ShardSelector,
    /// Whether the request originates from this balancer. Only such requests may write to the system shard.
    pub(crate) is_internal: bool,
    /// When it was received.
    pub(crate) received: Instant,
    /// When the client stops waiting.
    pub(crate) deadline: Instant,
    /// Selects one of the links to a node.
    pub(crate) link_index: usize,
    /// The epoch of the map in which a front end has looked up the keyspace, if the request relies on its name.
    pub(crate) resolved_at: Option<Epoch>,
    /// The epoch of the map of a client on a socket, which has looked up the keyspace; otherwise [`Epoch::NONE`].
    pub(crate) client_epoch: Epoch,
    /// Whether a write is retried only if its first attempt may have applied it.
    pub(crate) is_tentative: bool,
    /// Whether a batch is not retried if its first attempt meets the locks of another transaction.
    pub(crate) yields_to_locks: bool,
    /// Extends the retries of a write whose outcome is unknown at the deadline.
    pub(crate) outcome_wait: Option<Arc<dyn OutcomeWait>>,
    /// Whether its deadline moves while its shard is slow but advances. No client has set that deadline.
    pub(crate) is_patient: bool,
}

/// The destination of one attempt.
#[derive(Clone, Copy, Debug)]
struct Destination {
    shard: ShardId,
    node: NodeId,
    epoch: Epoch,
    /// Whether a successful answer shows that the node leads the shard and the cached leader must be updated.
    updates_leader: bool,
}

impl Request {
    /// Creates the request of a client, whose shard is selected by its key.
    pub(crate) fn new(frame: Frame, received: Instant, deadline: Instant, link_index: usize) -> Self {
        Self {
            frame,
            selector: ShardSelector::Key,
            is_internal: false,
            received,
            deadline,
            link_index,
            resolved_at: None,
            client_epoch: Epoch::NONE,
            is_tentative: false,
            yields_to_locks: false,
            outcome_wait: None,
            is_patient: false,
        }
    }

    fn target(&self, routes: &Routes, tries: u32) -> Result<Destination, Failure> {
        let epoch = routes.map().epoch;
        let id;
        let (shard, key, consistency) = match self.selector {
            ShardSelector::Key => {
                let Get { keyspace, key, consistency } = self.key().map_err(|error| Failure::malformed(&error))?;
                let shard = routes
                    .shard_of(keyspace, key)
                    .ok_or_else(|| Routes::missing_keyspace(keyspace, self.resolved_at))?;
                (shard, key, consistency)
            }
            ShardSelector::Shard(shard, consistency) => {
                id = shard.0.to_le_bytes();
                (routes.map().shard(shard).ok_or(Failure::WrongShard { epoch })?, &id[..], consistency)
            }
        };
        // The attempt gets the epoch of `routes`, with which it would pass the shard's fence.
        routes.check_name(shard.keyspace, self.resolved_at)?;
        self.check_client_map(routes, shard.keyspace)?;
        // Front ends store the idempotency keys of admin commands there.
        if self.frame.header.kind.is_write() && !self.is_internal && shard.id == ShardId::SYSTEM && !is_hidden(key) {
            let text = "the system keyspace is written by balancers only";
            return Err(Failure::refusal(RefusalCode::NotAllowed, text));
        }
        let node = routes.target(shard, consistency, key, tries).ok_or(Failure::NotLeader { hint: None })?;
        let updates_leader = consistency == Consistency::Linearizable && routes.leader(shard.id) != Some(node);
        Ok(Destination { shard: shard.id, node, epoch, updates_leader })
    }

    /// Applies the fence of a keyspace's last swap to the map of the client, as its shards would.
    pub(crate) fn check_client_map(&self, routes: &Routes, keyspace: KeyspaceId) -> Result<(), Failure> {
        Fence { epoch: routes.swap(keyspace).fence }.check(self.client_epoch)
    }

    /// Returns the shard of the request, if the map has one for it.
    pub(crate) fn shard(&self, routes: &Routes) -> Option<ShardId> {
        let shard = match self.selector {
            ShardSelector::Key => self.key().ok().and_then(|get| routes.shard_of(get.keyspace, get.key)),
            ShardSelector::Shard(shard, _) => routes.map().shard(shard),
        };
        shard.map(|shard| shard.id)
    }

    /// Returns the start of the request, and its deadline as of now.
    fn span(&self, cluster: &Cluster) -> Span {
        let shard = self.is_patient.then(|| self.shard(&cluster.routes())).flatten();
        let deadline = shard.map_or(self.deadline, |shard| self.deadline_with(cluster, Some(shard)));
        Span { started: self.received, deadline }
    }

    /// Returns the deadline, moved by the progress of a slow shard; for `None`, by that of any shard.
    fn deadline_with(&self, cluster: &Cluster, shard: Option<ShardId>) -> Instant {
        let until = cluster.flow_control.advancing_until(shard).filter(|_| !cluster.stop.is_cancelled());
        until.map_or(self.deadline, |until| until.min(self.received + PATIENCE_MAX).max(self.deadline))
    }

    /// Decodes the key at the start of the head, and the consistency of a read.
    fn key(&self) -> Result<Get<'_>, CodecError> {
        if matches!(self.frame.header.kind, Kind::Get | Kind::GetWithExpiry) {
            return codec::decode_borrowed(&self.frame.head);
        }
        let (KeyPrefix { keyspace, key }, _) = codec::decode_borrowed_prefix(&self.frame.head)?;
        Ok(Get { keyspace, key, consistency: Consistency::Linearizable })
    }

    fn retry_kind(&self) -> RetryKind {
        RetryKind::of(self.frame.header.kind, retry_id_of(&self.frame).is_some())
    }

    /// Returns the request with the write's current age in its id, so that a shard that no longer stores the outcome does not apply the
    /// write again. `original_id` is the id as received, with the age that the write had then.
    fn with_age(&self, original_id: RetryId, age: Duration) -> Result<Self, Failure> {
        let age_ms = age.as_millis().clamp(1, u128::from(u32::MAX)) as u32;
        let id = Some(original_id.older_by(age_ms));
        let head = &self.frame.head;
        let Class::Write(deduplication) = self.frame.header.kind.class() else { return Ok(self.clone()) };
        let head = match deduplication {
            Deduplication::IdInWrite => {
                codec::decode_borrowed(head).and_then(|write| codec::encode(&Write { id, ..write }))
            }
            Deduplication::IdInBatch => {
                codec::decode_borrowed(head).and_then(|batch| codec::encode(&Batch { id, ..batch }))
            }
            Deduplication::IdInChange => {
                codec::decode_borrowed(head).and_then(|change| codec::encode(&Change { id, ..change }))
            }
            Deduplication::IdInEtcdWrite => {
                codec::decode_borrowed(head).and_then(|write| codec::encode(&EtcdWrite { id, ..write }))
            }
            Deduplication::Idempotent | Deduplication::NotRepeated => return Ok(self.clone()),
        };
        let mut request = self.clone();
        request.frame.head = head.map_err(|error| Failure::malformed(&error))?.into();
        Ok(request)
    }

    /// Returns the frame with the header for this target; head and tail are unchanged.
    fn frame_for(&self, target: &Destination) -> Frame {
        let mut frame = self.frame.clone();
        frame.header.shard = target.shard;
        frame.header.epoch = target.epoch;
        frame
    }
}

/// Receives the result of a request.
pub(crate) trait Completion: Send + 'static {
    /// Returns the cluster whose nodes serve the request.
    fn cluster(&self) -> &Arc<Cluster>;

    /// Passes on the result. Called exactly once.
    fn complete(self, result: Result<Frame, Failure>);
}

/// Starts a request without waiting for it. `completion` is completed exactly once, by this call or from another task. A caller with many
/// requests obtains `routes` and `links_by_node` once for all of them.
pub(crate) fn start(
    cluster: &Cluster,
    routes: &Routes,
    links_by_node: &LinksByNode,
    mut request: Request,
    completion: impl Completion,
) {
    // A retry needs the epoch of the map by which the shard was selected. If the client has set no epoch, that map is `routes`.
    if request.frame.header.epoch == Epoch::NONE {
        request.frame.header.epoch = routes.map().epoch;
    }
    // The command may have spent its time on earlier requests to slow shards, which need not include this one.
    if request.is_patient {
        request.deadline = request.deadline_with(cluster, None);
    }
    let target = match request.target(routes, 1) {
        Ok(target) => target,
        Err(failure) => return retry(request, failure.into(), completion),
    };
    let Some(links) = links_by_node.get(&target.node) else {
        return retry(request, no_address(target.node).into(), completion);
    };
    let link = links.link(request.link_index);
    let (frame, received, deadline) = (request.frame_for(&target), request.received, request.deadline);
    let callback = move |result| match record_outcome(completion.cluster(), &request, &target, result) {
        Ok(answer) => completion.complete(Ok(answer)),
        Err(error) => retry(request, error, completion),
    };
    if let Err((frame, callback)) = link.try_submit(frame, received, deadline, callback) {
        let link = link.clone();
        cluster.tasks.spawn(boxed(async move { link.submit(frame, deadline, callback).await }));
    }
}

/// Forwards a request and waits for the answer.
///
/// # Errors
/// The failure to report to the client.
pub(crate) async fn forward(cluster: &Arc<Cluster>, routes: &Routes, request: Request) -> Result<Frame, Failure> {
    let is_write = request.frame.header.kind.is_write();
    let (sender, receiver) = oneshot::channel();
    start(cluster, routes, &cluster.pool.nodes(), request, ChannelCompletion { cluster: cluster.clone(), sender });
    let text = "the balancer is stopping";
    let stopped =
        |_| if is_write { Failure::unknown(text) } else { Failure::Busy { retry_after_ms: 100, text: text.into() } };
    receiver.await.map_err(stopped)?
}

/// Completes a request for a task that waits for the result.
struct ChannelCompletion {
    cluster: Arc<Cluster>,
    sender: oneshot::Sender<Result<Frame, Failure>>,
}

impl Completion for ChannelCompletion {
    fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    fn complete(self, result: Result<Frame, Failure>) {
        drop(self.sender.send(result)); // fails if the receiver no longer waits
    }
}

/// Handles the failure of the first attempt: completes the request if the failure is final, otherwise retries in a task.
fn retry(request: Request, error: CallError, completion: impl Completion) {
    if let Some(failure) = call::final_failure(request.retry_kind(), &error) {
        return completion.complete(Err(failure));
    }
    let yields = request.yields_to_locks && matches!(&error, CallError::Failure(failure) if failure.is_locked());
    if yields || (request.is_tentative && !call::may_have_applied(&error)) {
        return completion.complete(Err(call::read_failure(&error)));
    }
    let cluster = completion.cluster().clone();
    let tasks = cluster.tasks.clone();
    tasks.spawn(boxed(async move { completion.complete(retry_until_known(&cluster, request, error).await) }));
}

/// Like [`retry_until_done`]. If a write's time ends with an unknown outcome, it continues while its caller waits.
async fn retry_until_known(
    cluster: &Arc<Cluster>,
    mut request: Request,
    mut error: CallError,
) -> Result<Frame, Failure> {
    loop {
        let result = retry_until_done(cluster, &request, error).await;
        let (Err(Failure::Unknown { .. }), Some(wait)) = (&result, &request.outcome_wait) else { return result };
        let now = Instant::now();
        // An unknown outcome before the deadline is final: the shard no longer stores it.
        let has_stalled = now + call::PAUSE_MAX >= request.span(cluster).deadline;
        let has_time = now < request.received + PATIENCE_MAX && !cluster.stop.is_cancelled();
        if !(has_stalled && has_time && wait.goes_on()) {
            return result;
        }
        request.deadline = now + STALL_TIMEOUT.get();
        error = LinkError::Expired.into();
    }
}

/// Retries a request whose first attempt has failed.
async fn retry_until_done(cluster: &Arc<Cluster>, request: &Request, error: CallError) -> Result<Frame, Failure> {
    let epoch_before = request.frame.header.epoch;
    let original_id = retry_id_of(&request.frame);
    let span = || request.span(cluster);
    let next_attempt = |next: call::Attempt| async move {
        tracing::trace!(attempt = next.number, error = ?next.previous, "retries a request");
        let request = &Request { deadline: request.span(cluster).deadline, ..request.clone() };
        match next.previous {
            Some(CallError::Failure(Failure::WrongShard { epoch })) => {
                wait_for_map(cluster, epoch, request.deadline).await;
                let newest = cluster.routes().map().epoch;
                if newest > epoch_before && !request.is_internal && request.selector != ShardSelector::Key {
                    // The shard was selected by an older map, so the caller must select it again.
                    return Err(AttemptError::Final(Failure::WrongShard { epoch: newest }));
                }
            }
            _ if next.needs_new_map => cluster.map_read_requested.notify_one(),
            _ => {}
        }
        if request.resolved_at.is_some()
            && let Err(swapped @ Failure::Aborted { .. }) = request.target(&cluster.routes(), next.number)
        {
            return Err(AttemptError::Final(swapped));
        }
        let routes = cluster.routes();
        if let Some(shard) = request.shard(&routes).and_then(|shard| routes.map().shard(shard)) {
            request.check_client_map(&routes, shard.keyspace).map_err(AttemptError::Final)?;
        }
        cluster.metrics.retries.inc();
        // If the write was already a retry when it was received, an earlier attempt of the client may have been applied.
        let age =
            next.age.or_else(|| original_id.filter(|id| id.may_be_repeated()).map(|_| request.received.elapsed()));
        let answer = match original_id.zip(age) {
            Some((id, age)) => attempt(cluster, &request.with_age(id, age)?, next.number).await,
            None => attempt(cluster, request, next.number).await,
        };
        Ok(answer?)
    };
    call::retry(request.retry_kind(), span, error.into(), next_attempt, Some).await
}

/// Handles a `WrongShard` answer. If the node's `epoch` is higher, waits for a newer map; otherwise requests a heartbeat, which sends the
/// node this balancer's map.
async fn wait_for_map(cluster: &Cluster, epoch: Epoch, deadline: Instant) {
    let own_epoch = cluster.routes().map().epoch;
    if epoch > own_epoch {
        let until = deadline.min(Instant::now() + MAP_TIME_MAX.get());
        cluster.newer_map(own_epoch, until).await;
    } else {
        cluster.heartbeat_requested.notify_one();
        cluster.map_read_requested.notify_one();
    }
}

/// Makes one attempt and updates the cached leader of the shard by its result.
///
/// # Errors
/// Why the attempt has failed.
pub(crate) async fn attempt(cluster: &Arc<Cluster>, request: &Request, tries: u32) -> Result<Frame, CallError> {
    let routes = cluster.routes();
    let target = request.target(&routes, tries)?;
    let Some(links) = cluster.pool.get(target.node) else {
        routes.note_not_leader(target.shard, target.node, None);
        return Err(no_address(target.node).into());
    };
    let link = links.link(request.link_index + tries as usize).clone();
    let (sender, receiver) = oneshot::channel();
    let callback = move |result| drop(sender.send(result));
    link.submit(request.frame_for(&target), request.deadline, callback).await;
    let result = receiver.await.unwrap_or_else(|_| Err(LinkError::Lost("the link was closed".into())));
    record_outcome(cluster, request, &target, result)
}

fn no_address(node: NodeId) -> LinkError {
    LinkError::NotSent(format!("the address of node {node} is missing"))
}

/// Updates the cached leader of the shard, and its progress, by the result of an attempt.
fn record_outcome(
    cluster: &Cluster,
    request: &Request,
    target: &Destination,
    result: Result<Frame, LinkError>,
) -> Result<Frame, CallError> {
    let answer = match result {
        Ok(answer) => answer,
        Err(error) => {
            match error {
                LinkError::NotSent(_) | LinkError::Lost(_) => {
                    cluster.routes().note_not_leader(target.shard, target.node, None);
                }
                LinkError::Expired => {} // the node may just be busy; heartbeats detect a failure
            }
            return Err(error.into());
        }
    };
    match link::done_or_failure(answer) {
        Ok(answer) => {
            if target.updates_leader {
                cluster.routes().note_leader(target.shard, target.node);
            }
            if request.is_patient && request.frame.header.kind.is_write() {
                cluster.flow_control.record_write(target.shard, request.received);
            } else if request.is_patient {
                cluster.flow_control.record_read(target.shard, request.received);
            }
            Ok(answer)
        }
        Err(failure) => {
            match failure {
                Failure::NotLeader { hint } => cluster.routes().note_not_leader(target.shard, target.node, hint),
                Failure::WrongShard { .. } => cluster.routes().note_not_leader(target.shard, target.node, None),
                _ => {}
            }
            Err(failure.into())
        }
    }
}
