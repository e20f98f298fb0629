//! Changes of the map that discard shards with their rows: a drop, and a replacement by empty shards.
//!
//! A node serves such a shard until it has the new map, which a partition can delay for any time. Writes that it acknowledged
//! in that time would be lost. So the change has these steps:
//!
//! 1. An entry without effect goes through the log of each shard. If one has no quorum, the change fails before it disturbs anyone.
//! 2. The map gets the mark `closing`.
//! 3. Each shard is [closed](Close) in its log until there is a newer map.
//! 4. The next map has the change, and no mark. If another change was written first, it has opened the shards, and step 3 is repeated.
//!
//! Any balancer removes a mark that stays for too long. That makes a newer map, so the shards open.

#![expect(clippy::disallowed_methods, reason = "reads the clock, waits and starts tasks")]

use super::{observe, update_keyspaces, update_state, update_state_from};
use crate::cluster::Cluster;
use crate::forward::{self, Request, ShardSelector};
use crate::heartbeat::HEARTBEAT_EVERY;
use crate::system_rows::SystemState;
use crate::versions;
use shkv_net::distance::PeerTime;
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::map::ShardInfo;
use shkv_proto::message::{Close, Consistency, Failure, RefusalCode, WriteDone};
use shkv_proto::{Epoch, Frame, Header, Kind, NodeId, ShardId, codec};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Time for which step 1 waits for a shard: several elections, but less than the default deadline of a command.
const QUORUM_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(3), 10);
/// Replaces [`QUORUM_TIME_MAX`] if shards without a quorum may be discarded.
const LOST_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(1), 5);
/// Time limit for steps 3 and 4; longer than a usual failover.
const CLOSE_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(1_500), 14);
/// Time after which a mark is removed, because its balancer may have failed.
const MARK_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(1_800), 17);
/// Time after which the new map is no longer awaited at a silent node.
const MAP_TIME_MAX: PeerTime = PeerTime::new(HEARTBEAT_EVERY.saturating_mul(2), 4);
/// Retry delay in milliseconds for a change that has met another one.
const RETRY_MS: u32 = 20;
/// Number of shards that a refusal names.
const NAMED_SHARDS_MAX: usize = 10;

/// The revisions of the shards that have applied an entry.
type Revisions = BTreeMap<ShardId, u64>;

/// Like [`update_state`], for a `change` that may discard shards. After a success they acknowledge no more requests. The exception
/// are shards without a quorum, if `without_quorum` allows them. `change` is also applied to copies of the state.
///
/// # Errors
/// The errors of [`update_state`]; [`RefusalCode::WouldLose`] if a shard has no quorum.
pub(crate) async fn update<T>(
    cluster: &Arc<Cluster>,
    change: impl FnMut(&mut SystemState) -> Result<T, Failure>,
    without_quorum: bool,
) -> Result<T, Failure> {
    update_with_tail(cluster, change, without_quorum, &[]).await
}

/// Like [`update`], with a tail for the requests of step 3. A shard that refuses one counts as not available.
pub(super) async fn update_with_tail<T>(
    cluster: &Arc<Cluster>,
    mut change: impl FnMut(&mut SystemState) -> Result<T, Failure>,
    without_quorum: bool,
    close_tail: &'static [u8],
) -> Result<T, Failure> {
    let mut probed = None;
    let change_if_harmless = |state: &mut SystemState| {
        let mut after = state.clone();
        let result = change(&mut after)?;
        let shards = discarded_shards(state, &after);
        probed = (!shards.is_empty()).then(|| (state.clone(), shards));
        if probed.is_none() {
            *state = after;
        }
        Ok(result)
    };
    let result = update_keyspaces(cluster, change_if_harmless).await?;
    let Some((before, shards)) = probed else { return Ok(result) };

    let deadline = Instant::now() + if without_quorum { LOST_TIME_MAX.get() } else { QUORUM_TIME_MAX.get() };
    let probes = Vec::from_iter(shards.iter().map(|shard| (*shard, Close { until: Epoch::NONE })));
    let revisions = send(cluster, probes, &[], deadline).await;
    let silent: BTreeSet<ShardId> = shards.iter().filter(|shard| !revisions.contains_key(shard)).copied().collect();
    let is_unchecked = platform::has_fault(platform::FAULT_DROP_NOT_CLOSED);
    if !silent.is_empty() && !without_quorum && !is_unchecked {
        return Err(no_quorum(&silent));
    }

    let mut retirement = Retirement { cluster, change, shards, silent, revisions, close_tail };
    let result = if is_unchecked {
        update_state(cluster, |state| retirement.apply(state)).await?
    } else {
        retirement.close_and_apply(&before).await?
    };
    if !is_unchecked {
        // Reads that need no leader end only with the map, and so do all requests to shards that are not closed.
        let replicas =
            before.map.shards.iter().filter(|it| retirement.shards.contains(&it.id)).flat_map(|it| &it.replicas);
        wait_for_newer_maps(cluster, &replicas.map(|replica| replica.node).collect()).await;
    }
    Ok(result)
}

/// A change whose shards have been probed.
struct Retirement<'a, F> {
    cluster: &'a Arc<Cluster>,
    change: F,
    /// The shards that it discards.
    shards: BTreeSet<ShardId>,
    /// The shards that have not responded, and are discarded nevertheless.
    silent: BTreeSet<ShardId>,
    revisions: Revisions,
    close_tail: &'static [u8],
}

impl<T, F: FnMut(&mut SystemState) -> Result<T, Failure>> Retirement<'_, F> {
    /// Runs steps 2 to 4.
    async fn close_and_apply(&mut self, before: &SystemState) -> Result<T, Failure> {
        let set_mark = |state: &mut SystemState| match state.closing {
            Some(_) => Err(busy("other shards are being dropped")),
            None => Ok(*state.closing.insert(state.map.epoch)),
        };
        let mark =
            update_state_from(self.cluster, Some(before.clone()), set_mark).await.map_err(|failure| match failure {
                Failure::Unknown { text } => busy(text), // a mark that was written is removed as stalled
                failure => failure,
            })?;
        let deadline = Instant::now() + CLOSE_TIME_MAX.get();
        let mut marked = self.cluster.state().filter(|state| state.closing == Some(mark));
        let failure = loop {
            match self.attempt(marked.take(), mark, deadline).await {
                Ok(Some(result)) => return Ok(result),
                Ok(None) if Instant::now() < deadline => {}
                Ok(None) => break busy("the map kept changing"),
                Err(failure) => break failure,
            }
        };
        remove_mark(self.cluster, mark).await;
        Err(failure)
    }

    /// Runs steps 3 and 4. Returns `None` if another change of the map was written between them.
    async fn attempt(
        &mut self,
        recent: Option<Arc<SystemState>>,
        mark: Epoch,
        deadline: Instant,
    ) -> Result<Option<T>, Failure> {
        let closed = update_state_from(self.cluster, recent.as_deref().cloned(), |state| Ok(state.clone())).await?;
        if closed.closing != Some(mark) {
            return Err(busy("closing the shards has taken too long"));
        }
        let mut after = closed.clone();
        (self.change)(&mut after)?;
        self.shards = discarded_shards(&closed, &after);
        let to_close = &self.shards - &self.silent;
        let close = Close { until: Epoch(closed.map.epoch.0 + 1) };
        let requests = to_close.iter().map(|shard| (*shard, close));
        self.revisions = send(self.cluster, requests, self.close_tail, deadline).await;
        if let Some(shard) = to_close.iter().find(|shard| !self.revisions.contains_key(shard)) {
            return Err(busy(format!("shard {shard} is not available")));
        }
        let cluster = self.cluster;
        let apply_if_next = |state: &mut SystemState| {
            if state.map.epoch != closed.map.epoch {
                return Ok(None);
            }
            state.closing = None;
            self.apply(state).map(Some)
        };
        update_state_from(cluster, Some(closed.clone()), apply_if_next).await
    }

    /// Applies the change. Records how high the versions of a dropped keyspace were, so that the next one of its name starts above them.
    fn apply(&mut self, state: &mut SystemState) -> Result<T, Failure> {
        let before = state.clone();
        let result = (self.change)(state)?;
        let dropped: Vec<_> = before.map.keyspaces.iter().filter(|it| state.map.keyspace(&it.name).is_none()).collect();
        for keyspace in dropped {
            if before.swaps.get(&keyspace.id).is_some_and(|swap| swap.is_pending) {
                return Err(busy(format!("keyspace {:?} is being swapped", keyspace.name)));
            }
            let shards: Vec<ShardId> = before.map.shards_of(keyspace.id).map(|info| info.id).collect();
            let highest = self.revisions.values().copied().max().unwrap_or(0);
            let bound = match shards.iter().all(|shard| self.revisions.contains_key(shard)) {
                true => versions::above(highest),
                false => versions::far_above(highest.max(last_known_revision(self.cluster, &before, &shards))),
            };
            state.first_revisions.record_drop(&keyspace.name, bound);
        }
        Ok(result)
    }
}

fn busy(text: impl Into<String>) -> Failure {
    Failure::Busy { retry_after_ms: RETRY_MS, text: text.into() }
}

fn no_quorum(shards: &BTreeSet<ShardId>) -> Failure {
    let names: Vec<String> = shards.iter().take(NAMED_SHARDS_MAX).map(ShardId::to_string).collect();
    let subject = match shards.len() {
        1 => format!("shard {} has", names[0]),
        count if count > names.len() => format!("shards {} and {} others have", names.join(", "), count - names.len()),
        _ => format!("shards {} have", names.join(", ")),
    };
    let text = format!(
        "{subject} no quorum, so nothing was dropped: copies that are only cut off would go on acknowledging writes, which would be \
         lost. Start or reconnect their nodes; if they are lost for good, use `shkv keyspace drop --without-quorum`"
    );
    Failure::refusal(RefusalCode::WouldLose, text)
}

/// Returns the shards that may serve clients in the state `before`, and have lost their keyspace in the state `after`.
fn discarded_shards(before: &SystemState, after: &SystemState) -> BTreeSet<ShardId> {
    let has_name = |shard: &&ShardInfo| before.map.keyspaces.iter().any(|keyspace| keyspace.id == shard.keyspace);
    let is_retired = |shard: &&ShardInfo| after.map.shard(shard.id).is_none_or(|now| now.keyspace != shard.keyspace);
    let mut shards: BTreeSet<_> =
        before.map.shards.iter().filter(is_retired).filter(has_name).map(|it| it.id).collect();
    // After the switch of a reshard, its sources serve callers with an older map until the targets have taken over.
    for reshard in before.reshards.iter().filter(|it| it.is_switched && it.opened_unix_s.is_none()) {
        if reshard.new.iter().any(|target| shards.contains(target)) {
            shards.extend(reshard.old.iter().filter(|source| before.map.shard(**source).is_some()));
        }
    }
    shards
}

/// Sends a [`Close`] to each shard, and returns the revisions of the shards that have applied it in time.
async fn send(
    cluster: &Arc<Cluster>,
    heads: impl IntoIterator<Item = (ShardId, Close)>,
    tail: &'static [u8],
    deadline: Instant,
) -> Revisions {
    let mut requests = JoinSet::new();
    for (shard, head) in heads {
        let frame = Frame::new(Header::new(Kind::Close), codec::encode(&head).expect("the head is small"), tail);
        let selector = ShardSelector::Shard(shard, Consistency::Linearizable);
        let request = Request { selector, is_internal: true, ..Request::new(frame, Instant::now(), deadline, 0) };
        let cluster = cluster.clone();
        requests.spawn(boxed(async move {
            let response = forward::forward(&cluster, &cluster.routes(), request).await.ok()?;
            let done: WriteDone = codec::decode(&response.head).ok()?;
            Some((shard, done.revision))
        }));
    }
    requests.join_all().await.into_iter().flatten().collect()
}

/// Returns the highest revision that these shards have started with, or that the nodes have reported for them in their last heartbeats.
fn last_known_revision(cluster: &Cluster, state: &SystemState, shards: &[ShardId]) -> u64 {
    let observed = observe(cluster, state);
    let statuses = observed.nodes.values().filter_map(|report| report.status.as_ref());
    let replicas = statuses.flat_map(|status| &status.replicas).filter(|replica| shards.contains(&replica.shard));
    let first = shards.iter().map(|shard| state.first_revisions.of_shard(*shard));
    replicas.map(|replica| replica.revision).chain(first).max().unwrap_or(0)
}

/// Waits until all `nodes` have reported this balancer's map or a newer one, for at most [`MAP_TIME_MAX`].
async fn wait_for_newer_maps(cluster: &Cluster, nodes: &BTreeSet<NodeId>) {
    let until = Instant::now() + MAP_TIME_MAX.get();
    let epoch = cluster.routes().map().epoch;
    let mut changes = cluster.subscribe();
    let has_map = |node: &NodeId| cluster.health(|health, _| health.status(*node).is_some_and(|it| it.epoch >= epoch));
    while !nodes.iter().all(has_map) {
        if tokio::time::timeout_at(until, changes.changed()).await.is_err() {
            return;
        }
    }
}

async fn remove_mark(cluster: &Arc<Cluster>, mark: Epoch) {
    let remove = |state: &mut SystemState| {
        state.closing.take_if(|epoch| *epoch == mark);
        Ok(())
    };
    if let Err(failure) = update_state(cluster, remove).await {
        tracing::debug!(%failure, "cannot open the shards of a failed drop yet");
    }
}

/// The mark `closing`, and when this balancer first saw it.
#[derive(Debug, Default)]
pub(super) struct ClosingWatch(Option<(Epoch, Instant)>);

impl ClosingWatch {
    /// Removes a mark that has stayed for [`MARK_TIME_MAX`].
    pub(super) async fn cancel_stalled(&mut self, cluster: &Arc<Cluster>) {
        let mark = cluster.state().and_then(|state| state.closing);
        self.0 = mark.map(|mark| self.0.filter(|(seen, _)| *seen == mark).unwrap_or((mark, Instant::now())));
        if let Some((mark, _)) = self.0.filter(|(_, since)| since.elapsed() >= MARK_TIME_MAX.get()) {
            remove_mark(cluster, mark).await;
        }
    }
}
