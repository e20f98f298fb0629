//! Exchanges the names of two keyspaces. No rows move, so the time does not depend on their size.
//!
//! Balancers cache the map, so changing the names alone would let one balancer use the old names while another uses the new ones. A swap
//! therefore marks both keyspaces as pending, which makes balancers with that map wait; fences their shards, which stops balancers with an
//! older map; and only then changes the names. That last write is the moment of the swap. Before it, any balancer may cancel the swap.
//!
//! Clients do not see the marks. So the shards refuse the marked map, too, and the names change in the very next one.
//!
//! Before the names change, all rows get new versions, so that a version that a client has read under a name matches no row afterwards.

#![expect(clippy::disallowed_methods, reason = "reads the clock, waits and starts tasks")]

use super::admin::refuse;
use super::jobs::Job;
use super::{unix_s, update_keyspaces, update_state};
use crate::cluster::Cluster;
use crate::forward::{self, Request, ShardSelector};
use crate::system_rows::SystemState;
use crate::versions;
use shkv_net::distance::PeerTime;
use shkv_net::task::boxed;
use shkv_proto::message::{Consistency, Failure, Fence, RefusalCode, Renumber, WriteDone};
use shkv_proto::route::Swap;
use shkv_proto::{Epoch, Frame, Header, KeyspaceId, Kind, ShardId, codec};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Time limit for fencing the shards; longer than a usual failover.
const FENCE_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(1_500), 10);
/// Time after which a pending swap is cancelled, because its balancer may have failed. Shorter than the timeout of the commands that wait.
const PENDING_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(1_800), 15);
/// Pause before a swap tries again to start.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A swap that is marked as pending.
#[derive(PartialEq, Eq, Debug)]
struct StartedSwap {
    keyspaces: [KeyspaceId; 2],
    /// Identifies the swap, too: no two changes of the map start from the same epoch.
    fence: Epoch,
    /// The epoch that the shards require: 1 more than that of a map with the marks.
    shard_fence: Epoch,
    /// The shards of each keyspace.
    shards: [Vec<ShardId>; 2],
}

impl StartedSwap {
    fn mark(&self) -> Swap {
        Swap { fence: self.fence, is_pending: true }
    }
}

/// Exchanges the names of two different keyspaces.
///
/// # Errors
/// [`Failure::Unknown`] if they may have been exchanged. After any other failure they are unchanged.
pub(crate) async fn run(cluster: &Arc<Cluster>, names: [String; 2], deadline: Instant) -> Result<(), Failure> {
    let not_started = |failure| match failure {
        Failure::Unknown { text } => busy(text), // the marks may have been written, and are then removed as stalled
        failure => failure,
    };
    let start_unless_etcd = |state: &mut SystemState| {
        // After a swap, an etcd client's comparison of an old revision could match a key of the other keyspace.
        // etcd shards refuse the fence, too, but by then the marks have ended the watches of both keyspaces.
        let etcd = cluster.health(|health, _| health.etcd_keyspaces());
        match names.iter().find(|name| state.map.keyspace(name).is_some_and(|info| etcd.contains(&info.id))) {
            Some(name) => refuse(RefusalCode::Conflict, format!("{name} is an etcd keyspace: it keeps its name")),
            None => start(state, &names),
        }
    };
    let mut swap = loop {
        match update_keyspaces(cluster, start_unless_etcd).await {
            Err(Failure::Busy { .. }) if Instant::now() + RETRY_PAUSE < deadline => {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            started => break started.map_err(not_started)?,
        }
    };
    // Epochs have gaps. A fence above a map without the marks could stay for good, because no later map need follow.
    if let Some(marked) = cluster.state().filter(|state| state.swaps.get(&swap.keyspaces[0]) == Some(&swap.mark())) {
        swap.shard_fence = Epoch(marked.map.epoch.0 + 1);
    }
    let deadline = deadline.min(Instant::now() + FENCE_TIME_MAX.get());
    let mut fenced = fence_shards(cluster, &swap, deadline).await;
    loop {
        if let Err(failure) = fenced {
            cancel(cluster, swap.fence).await;
            return Err(match failure {
                Failure::Refusal { code: RefusalCode::Conflict, .. } => failure, // an etcd keyspace
                _ => busy(format!("a shard of the keyspaces is not available: {failure}")),
            });
        }
        let Some(raised) = update_keyspaces(cluster, |state| finish(state, &swap, unix_s())).await? else {
            return Ok(());
        };
        swap = raised;
        fenced = send_fences(cluster, &swap, None, deadline).await.map(drop);
    }
}

fn busy(text: String) -> Failure {
    Failure::Busy { retry_after_ms: RETRY_PAUSE.as_millis() as u32, text }
}

/// Marks two keyspaces as pending.
fn start(state: &mut SystemState, names: &[String; 2]) -> Result<StartedSwap, Failure> {
    let id_of = |name: &String| match state.map.keyspace(name) {
        None => refuse(RefusalCode::NotFound, format!("keyspace {name:?} does not exist")),
        Some(info) => Job::Swap.check_start(state, info).map(|()| info.id),
    };
    let (keyspaces, fence) = ([id_of(&names[0])?, id_of(&names[1])?], Epoch(state.map.epoch.0 + 1));
    state.swaps.extend(keyspaces.map(|id| (id, Swap { fence, is_pending: true })));
    Ok(StartedSwap { keyspaces, fence, shard_fence: Epoch(fence.0 + 1), shards: shards_of(state, keyspaces) })
}

fn shards_of(state: &SystemState, keyspaces: [KeyspaceId; 2]) -> [Vec<ShardId>; 2] {
    keyspaces.map(|id| state.map.shards_of(id).map(|shard| shard.id).collect())
}

/// Fences all shards of a swap, and renumbers their rows.
async fn fence_shards(cluster: &Arc<Cluster>, swap: &StartedSwap, deadline: Instant) -> Result<(), Failure> {
    // The first round only reads the revisions, so a swap that fails because a shard is unavailable leaves the versions as they are.
    let mut highest = 0;
    for response in send_fences(cluster, swap, Some([0, 0]), deadline).await? {
        let done: WriteDone = codec::decode(&response.head).map_err(|error| Failure::malformed(&error))?;
        highest = highest.max(done.revision);
    }
    send_fences(cluster, swap, Some(versions::for_swap(highest)), deadline).await.map(drop)
}

/// Sends the fence to all shards, and returns the responses. `revisions` has the [`Renumber::revision`] for each keyspace.
async fn send_fences(
    cluster: &Arc<Cluster>,
    swap: &StartedSwap,
    revisions: Option<[u64; 2]>,
    deadline: Instant,
) -> Result<Vec<Frame>, Failure> {
    let malformed = |error| Failure::malformed(&error);
    let head = codec::encode(&Fence { epoch: swap.shard_fence }).map_err(malformed)?;
    let mut requests = JoinSet::new();
    for (at, shards) in swap.shards.iter().enumerate() {
        let tail = revisions.map(|revisions| codec::encode(&Renumber { revision: revisions[at] }));
        let tail = tail.transpose().map_err(malformed)?.unwrap_or_default();
        let frame = Frame::new(Header::new(Kind::Fence), head.clone(), tail);
        for shard in shards {
            let (cluster, selector) = (cluster.clone(), ShardSelector::Shard(*shard, Consistency::Linearizable));
            let request =
                Request { selector, is_internal: true, ..Request::new(frame.clone(), Instant::now(), deadline, 0) };
            requests.spawn(boxed(async move { forward::forward(&cluster, &cluster.routes(), request).await }));
        }
    }
    let mut responses = vec![];
    while let Some(response) = requests.join_next().await {
        responses.push(response.map_err(|error| busy(error.to_string()))??);
    }
    Ok(responses)
}

/// Exchanges the names and removes the marks, unless the swap was cancelled or a keyspace was dropped. If another map
/// was written meanwhile, it changes nothing, and returns the swap with a fence above that map.
fn finish(state: &mut SystemState, swap: &StartedSwap, unix_s: u64) -> Result<Option<StartedSwap>, Failure> {
    let next_epoch = Epoch(state.map.epoch.0 + 1);
    let is_marked = |id: &KeyspaceId| swap.keyspaces.contains(id) && state.swaps.get(id) == Some(&swap.mark());
    let mut marked = state.map.keyspaces.iter_mut().filter(|info| is_marked(&info.id));
    let (Some(first), Some(second)) = (marked.next(), marked.next()) else {
        return Err(busy("the swap was cancelled, because it took too long or a keyspace was dropped".into()));
    };
    if next_epoch > swap.shard_fence {
        return Ok(Some(StartedSwap { shard_fence: next_epoch, shards: shards_of(state, swap.keyspaces), ..*swap }));
    }
    std::mem::swap(&mut first.name, &mut second.name);
    let text = format!("keyspaces {} and {} have exchanged their names", first.name, second.name);
    state.note(unix_s, text);
    state.swaps.extend(swap.keyspaces.map(|id| (id, Swap { fence: next_epoch, is_pending: false })));
    Ok(None)
}

/// Cancels a swap. The keyspaces keep its fence, because their shards may have it.
fn remove_marks(state: &mut SystemState, fence: Epoch) {
    state.swaps.values_mut().filter(|swap| swap.fence == fence).for_each(|swap| swap.is_pending = false);
}

async fn cancel(cluster: &Arc<Cluster>, fence: Epoch) {
    let remove = |state: &mut SystemState| {
        remove_marks(state, fence);
        Ok(())
    };
    if let Err(failure) = update_state(cluster, remove).await {
        tracing::debug!(%failure, "cannot cancel a swap of keyspaces yet");
    }
}

/// When this balancer first saw each pending swap, by its fence.
#[derive(Debug, Default)]
pub(super) struct PendingSwaps(BTreeMap<Epoch, Instant>);

impl PendingSwaps {
    /// Cancels the swaps that have been pending for [`PENDING_TIME_MAX`].
    pub(super) async fn cancel_stalled(&mut self, cluster: &Arc<Cluster>) {
        let (state, now) = (cluster.state(), Instant::now());
        let pending = state.iter().flat_map(|state| state.swaps.values()).filter(|swap| swap.is_pending);
        self.0 = pending.map(|swap| (swap.fence, self.0.get(&swap.fence).copied().unwrap_or(now))).collect();
        for (fence, since) in &self.0 {
            if now >= *since + PENDING_TIME_MAX.get() {
                cancel(cluster, *fence).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::admin::drop_keyspace;
    use shkv_proto::map::KeyspaceInfo;
    use shkv_proto::{ClusterId, Map};

    fn state() -> SystemState {
        let info = |(name, id): (&str, u32)| KeyspaceInfo { id: KeyspaceId(id), name: name.into(), replicas: 1 };
        let keyspaces = ["a", "b", "c"].into_iter().zip(1..).map(info).collect();
        SystemState::of(Map { epoch: Epoch(5), keyspaces, ..Map::empty(ClusterId(1)) })
    }

    fn start_swap(state: &mut SystemState, names: [&str; 2]) -> Result<StartedSwap, Failure> {
        let started = start(state, &names.map(str::to_owned));
        state.map.epoch.0 += u64::from(started.is_ok());
        started
    }

    fn names(state: &SystemState) -> String {
        state.map.keyspaces.iter().map(|info| &info.name[..]).collect()
    }

    #[test]
    fn swaps_of_a_keyspace_take_turns() {
        let mut state = state();
        let swap = start_swap(&mut state, ["a", "b"]).unwrap();
        assert!(matches!(start_swap(&mut state, ["c", "b"]), Err(Failure::Busy { .. })));
        assert_eq!((finish(&mut state, &swap, 0), names(&state)), (Ok(None), "bac".into()));
        assert!(finish(&mut state, &swap, 0).is_err(), "a swap takes effect once");
        let swap = start_swap(&mut state, ["c", "b"]).unwrap();
        assert_eq!((finish(&mut state, &swap, 0), names(&state)), (Ok(None), "cab".into()));
    }

    #[test]
    fn no_map_with_the_old_names_passes_the_fence() {
        let mut state = state();
        let swap = start_swap(&mut state, ["a", "b"]).unwrap();
        assert!(state.map.epoch < swap.shard_fence);
        state.map.epoch.0 += 2;
        let raised = finish(&mut state, &swap, 0).unwrap().unwrap();
        assert!(state.map.epoch < raised.shard_fence && names(&state) == "abc");
        assert_eq!((finish(&mut state, &raised, 0), names(&state)), (Ok(None), "bac".into()));
        assert_eq!(state.swaps[&KeyspaceId(1)], Swap { fence: raised.shard_fence, is_pending: false });
    }

    #[test]
    fn cancelled_swap_cannot_finish() {
        let mut state = state();
        let cancelled = start_swap(&mut state, ["a", "b"]).unwrap();
        remove_marks(&mut state, cancelled.fence);
        let later = start_swap(&mut state, ["a", "b"]).unwrap();
        assert!(finish(&mut state, &cancelled, 0).is_err(), "the shards may not have the later fence yet");
        drop_keyspace(&mut state, "b").unwrap();
        assert!(finish(&mut state, &later, 0).is_err());
        assert_eq!(names(&state), "ac");
    }
}
