//! Sends an attempt over a client's sockets: selects the node, and updates the cached leaders after a failure.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use super::{Request, RequestOptions, RequestTarget};
use crate::call::{attempt_deadline, send};
use crate::inner::Inner;
use crate::token::Consistency;
use crate::view::{Peer, View};
use shkv_net::call::{Attempt, AttemptError, Span};
use shkv_net::link::{CallError, Link, LinkError, done_or_failure, is_prompt};
use shkv_proto::frame::{Frame, Kind};
use shkv_proto::ids::ShardId;
use shkv_proto::map::ShardInfo;
use shkv_proto::message::{self, Failure, RefusalCode, RetryId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum timeouts of the first two attempts, where the link does not detect silence. A server that loses power or its
/// network does not close its connections. The other replicas elect a new leader within this time.
const FIRST_ATTEMPTS_MAX: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(4)];
/// Maximum timeout of the third attempt; it doubles with each further attempt. Transferring a large value over a slow connection can take
/// this long.
const ATTEMPT_MAX: Duration = Duration::from_secs(30);

/// Additional time of an attempt for each whole MiB of its values: the time to send them to the leader, and from there to
/// two followers, at 100 Mbit/s. An earlier retry would only compete with the first attempt for the network.
const TIME_PER_MIB: Duration = Duration::from_millis(250);

/// The server to which an attempt is sent.
enum AttemptTarget<'a> {
    Node(&'a Arc<Peer>),
    /// One of the addresses that the application passed to `connect`.
    Seed(&'a Link),
}

/// Makes one attempt at a request. `id` is the id of a write.
pub(super) async fn attempt(
    inner: &Arc<Inner>,
    request: &Request<'_>,
    options: &RequestOptions,
    Span { started, deadline }: Span,
    next: Attempt,
    id: Option<RetryId>,
) -> Result<Frame, AttemptError> {
    if next.needs_new_map {
        Box::pin(inner.refresh(deadline)).await;
    }
    // The first attempt reuses `started`, because reading the clock costs as much as taking a lock.
    let now = if next.number == 1 { started } else { Instant::now() };
    let view = inner.view();
    // The attempt gets the epoch of this map, with which it would pass the fence of a swap.
    view.check_name(request.keyspace, options.resolved_at).map_err(AttemptError::Final)?;
    let shard = locate(inner, &view, request).map_err(AttemptError::Final)?;
    let wanted = request.consistency(options.consistency);
    let consistency = request.at_snapshot(options).unwrap_or_else(|| inner.required_consistency(&view, wanted, shard));
    if wanted == Consistency::Causal && consistency == message::Consistency::Linearizable {
        inner.refresh_in_background(); // the token contains shards that are missing in this map
    }
    let mut frame = request.frame(consistency, id).map_err(AttemptError::Final)?;
    let target = select(inner, &view, request, shard, consistency, next.number);
    // A balancer selects the shard of keys itself, because its map may be newer.
    let has_keys = matches!(request.target, RequestTarget::Key(_) | RequestTarget::Ops(_));
    if shard != ShardId::UNROUTED && (matches!(target, AttemptTarget::Node(_)) || !has_keys) {
        frame.header.shard = shard;
    }
    frame.header.epoch = view.routes.map().epoch;
    let (link, at) = match target {
        AttemptTarget::Node(peer) => peer.link_at(),
        AttemptTarget::Seed(link) => (link, 0),
    };
    let mut until = attempt_deadline(deadline, now);
    // A node that is not silent is slow at worst, and a retry would start again at the end of its queue.
    let detects_silence = matches!(target, AttemptTarget::Node(_)) && is_prompt(&frame);
    let waits_at_server = matches!(request.kind, Kind::Changes | Kind::TakeSnapshot);
    if !detects_silence && !waits_at_server {
        until = until.min(now + attempt_max(next.number));
    }
    let transfer_time = TIME_PER_MIB * (request.tail.len() >> 20) as u32;
    until = deadline.min(until + transfer_time);
    match send(link, frame, now, until).await.map_err(CallError::from).and_then(|answer| Ok(done_or_failure(answer)?)) {
        Ok(answer) => {
            if answer.header.epoch > view.routes.map().epoch {
                inner.refresh_in_background(); // a balancer has selected the shard by a newer map
            }
            if let (AttemptTarget::Node(peer), message::Consistency::Linearizable) = (&target, consistency)
                && view.routes.leader(shard) != Some(peer.node)
            {
                view.routes.note_leader(shard, peer.node);
            }
            Ok(answer)
        }
        // A retry that the deadline cuts off would turn this refusal into an unknown outcome.
        Err(CallError::Failure(busy @ Failure::Busy { .. })) if Instant::now() + transfer_time > deadline => {
            Err(AttemptError::Final(busy))
        }
        Err(error) => {
            // Rights belong to a name, and servers check them before the fence.
            if matches!(error, CallError::Failure(Failure::Refusal { code: RefusalCode::NotAllowed, .. })) {
                Box::pin(inner.refresh(deadline)).await;
                inner.view().check_name(request.keyspace, options.resolved_at).map_err(AttemptError::Final)?;
            }
            let has_alternative = note_failure(inner, &view, &target, at, shard, &error);
            let error = inner.refused_or(error);
            Err(if has_alternative { AttemptError::TryNext(error) } else { AttemptError::Failed(error) })
        }
    }
}

/// Returns the maximum timeout of attempt number `tries`, starting at 1.
fn attempt_max(tries: u32) -> Duration {
    let first = FIRST_ATTEMPTS_MAX.get(tries.saturating_sub(1) as usize);
    first.copied().unwrap_or_else(|| ATTEMPT_MAX * (1 << tries.saturating_sub(3).min(10)))
}

/// Returns the shard of a request according to the cached map.
fn locate(inner: &Inner, view: &View, request: &Request<'_>) -> Result<ShardId, Failure> {
    let shard = request.shard(&view.routes).ok_or_else(|| inner.dropped_keyspace(request.keyspace))?;
    if matches!(request.target, RequestTarget::Shard(_)) && shard != ShardId::UNROUTED {
        // After a reshard, the old shards stay in the map for a while. They serve scans and watches, but not `GetMany` and `Validate`.
        let serves = |info: &ShardInfo| {
            !matches!(request.kind, Kind::GetMany | Kind::Validate) || info.keyspace == request.keyspace
        };
        if !view.routes.map().shard(shard).is_some_and(serves) {
            let text = format!("shard {shard} was replaced or removed; send the request again");
            return Err(Failure::Busy { retry_after_ms: 0, text });
        }
    }
    Ok(shard)
}

fn select<'a>(
    inner: &'a Inner,
    view: &'a View,
    request: &Request<'_>,
    shard: ShardId,
    consistency: message::Consistency,
    tries: u32,
) -> AttemptTarget<'a> {
    if inner.config.through_balancer {
        return AttemptTarget::Seed(inner.seed());
    }
    let Some(info) = view.routes.map().shard(shard) else { return AttemptTarget::Seed(inner.seed()) };
    let key = match request.target {
        RequestTarget::Key(key) => key,
        RequestTarget::Ops(_) | RequestTarget::Range(_) | RequestTarget::Shard(_) | RequestTarget::Keyspaces(_) => &[],
    };
    let usual = view.peer_for(info, consistency, key, tries, Instant::now);
    if let Some(peer) = usual.or_else(|| view.voter_in_election(info, tries, Instant::now())) {
        return AttemptTarget::Node(peer);
    }
    let seed = inner.seed();
    let is_useful = match seed.welcome() {
        Some(welcome) => welcome.role == message::Role::Balancer, // a node forwards no requests
        None => tries.is_multiple_of(2), // role unknown: alternate, because the seed or the nodes may become reachable first
    };
    match view.last_resort(info, consistency, key, tries).filter(|_| !is_useful) {
        Some(peer) => AttemptTarget::Node(peer),
        None => AttemptTarget::Seed(seed),
    }
}

/// Updates the cached leaders after a failure. Returns whether the next attempt goes to another server at once.
fn note_failure(
    inner: &Arc<Inner>,
    view: &View,
    target: &AttemptTarget<'_>,
    at: usize,
    shard: ShardId,
    error: &CallError,
) -> bool {
    match (target, error) {
        (AttemptTarget::Node(peer), CallError::Link(LinkError::NotSent(_))) => {
            // A node is marked at most once a second, which limits the number of retries without backoff.
            let is_new = peer.mark_unreachable(at, Instant::now());
            inner.not_leader(view, shard, peer.node, None);
            inner.refresh_in_background();
            is_new
        }
        (AttemptTarget::Node(peer), CallError::Link(LinkError::Lost(_) | LinkError::Expired)) => {
            // A frozen leader sends no response. If it stayed cached as the leader, calls whose timeout allows only one attempt would keep
            // going to it.
            inner.not_leader(view, shard, peer.node, None);
            inner.refresh_in_background();
            false
        }
        (AttemptTarget::Node(peer), CallError::Failure(Failure::NotLeader { hint })) => {
            if let Some(leader) = hint.and_then(|node| view.peer(node)) {
                leader.note_named_as_leader(Instant::now());
            }
            inner.not_leader(view, shard, peer.node, *hint);
            false
        }
        (AttemptTarget::Node(peer), CallError::Failure(Failure::WrongShard { .. })) => {
            // The replica has moved. The other replicas in the cached map can still be tried, even if no newer map can be fetched.
            inner.not_leader(view, shard, peer.node, None);
            false
        }
        (AttemptTarget::Seed(link), CallError::Link(LinkError::NotSent(_))) => {
            link.retry_now();
            inner.next_seed();
            false
        }
        (AttemptTarget::Seed(_), CallError::Link(LinkError::Lost(_) | LinkError::Expired)) => {
            inner.next_seed();
            false
        }
        (AttemptTarget::Seed(_), CallError::Failure(Failure::NotLeader { hint: Some(node) })) => {
            view.routes.note_leader(shard, *node);
            false
        }
        (AttemptTarget::Node(_) | AttemptTarget::Seed(_), CallError::Failure(_)) => false,
    }
}
