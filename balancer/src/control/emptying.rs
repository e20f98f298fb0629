//! Removes all rows of a keyspace at once, by a [reshard](crate::reshards) that does not copy them.
//!
//! As in any reshard, the keyspace keeps its id and settings, versions keep rising, retries are recognized, and the old
//! shards are removed later. The switch differs in two ways:
//!
//! * All old shards are [closed](retiring) before it. Otherwise a client could read an empty shard, then a full one.
//! * The balancer that runs the command writes it, not the controller. So an interrupted command does not resume later,
//!   and remove what clients have written since.

#![expect(clippy::disallowed_methods, reason = "reads the clock, waits and starts tasks")]

use super::admin::refuse;
use super::jobs::Job;
use super::plan::Observations;
use super::{create_replicas, homes, observe, retiring, unix_s, update_state};
use crate::cluster::Cluster;
use crate::forward::{self, Request, ShardSelector};
use crate::reshards::Reshard;
use crate::system_rows::SystemState;
use shkv_net::distance::PeerTime;
use shkv_net::task::boxed;
use shkv_proto::limits::MAP_SHARDS_MAX;
use shkv_proto::map::{KeyspaceInfo, ShardInfo};
use shkv_proto::message::{Close, Consistency, CopyShardsDone, EMPTYING, Failure, RefusalCode};
use shkv_proto::slots::HashFunction;
use shkv_proto::{Epoch, Frame, Header, KeyspaceId, Kind, Map, ShardId, codec};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Time for which an attempt waits for shards. The next one continues the same reshard, unless that was aborted.
const WAIT_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(2), 20);
/// Interval at which the progress of the new shards is requested.
const POLL_EVERY: Duration = Duration::from_millis(10);
/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Number of shards that are created without waiting for the controller.
const CREATED_SHARDS_MAX: usize = 16;

/// Empties a keyspace.
///
/// # Errors
/// [`Failure::Unknown`] if it may have been emptied. A refusal if its shards cannot be replaced.
pub(crate) async fn run(cluster: &Arc<Cluster>, keyspace: KeyspaceId, deadline: Instant) -> Result<(), Failure> {
    let mut emptying = Emptying { cluster, keyspace, deadline, staging: None };
    let failure = loop {
        match Box::pin(emptying.attempt()).await {
            Ok(()) => return Ok(()),
            Err(Failure::Busy { .. }) if Instant::now() + RETRY_PAUSE < deadline => sleep(RETRY_PAUSE).await,
            Err(failure) => break failure,
        }
    };
    let Some(staging) = emptying.staging else { return Err(failure) };
    // This also settles a switch with an unknown outcome, which depends on the epoch of the map.
    match update_state(cluster, |state| Ok(abort_unless_switched(state, staging))).await {
        Ok(true) => Ok(()),
        Ok(false) | Err(_) => Err(failure),
    }
}

/// A command in progress.
struct Emptying<'a> {
    cluster: &'a Arc<Cluster>,
    keyspace: KeyspaceId,
    deadline: Instant,
    /// Identifies the reshard that it has started or joined.
    staging: Option<KeyspaceId>,
}

impl Emptying<'_> {
    async fn attempt(&mut self) -> Result<(), Failure> {
        let (reshard, map) = self.prepare().await.map_err(|failure| match failure {
            Failure::Refusal { .. } | Failure::Busy { .. } => failure,
            _ => busy(failure.to_string()), // no row is affected yet
        })?;
        let switch = |state: &mut SystemState| switch(state, reshard.staging, unix_s());
        match retiring::update_with_tail(self.cluster, switch, false, EMPTYING).await {
            Err(Failure::Refusal { code: RefusalCode::WouldLose, .. }) => return Err(busy("a shard has no quorum")),
            switched => switched?,
        }
        // The rows are gone in any case, and the controller does the rest too. But the client's next command may be a
        // restore, which is refused until the reshard has ended.
        if self.wait_for_targets(&reshard, &map, |progress| progress.is_open).await.is_ok() {
            let end = |state: &mut SystemState| {
                if let Some(ended) = state.reshards.iter_mut().find(|it| it.staging == reshard.staging) {
                    ended.opened_unix_s.get_or_insert_with(unix_s);
                    ended.trouble = None;
                }
                Ok(())
            };
            let _ = update_state(self.cluster, end).await;
        }
        Ok(())
    }

    /// Returns a reshard whose targets are ready, and a map that has them.
    async fn prepare(&mut self) -> Result<(Reshard, Map), Failure> {
        let Self { cluster, keyspace, staging, .. } = *self;
        // Finds histories and snapshots before any client has to wait. The shards check again as they are closed.
        let probe = |shard: &ShardInfo| (shard.id, Close { until: Epoch::NONE });
        let probes = Vec::from_iter(cluster.routes().map().shards_of(keyspace).map(probe));
        self.send(Kind::Close, &probes, self.wait_deadline()).await?;

        let continue_or_start = |state: &mut SystemState| {
            let first_new = state.map.next_shard;
            let switched = state.reshards.iter().find(|it| Some(it.staging) == staging && it.is_switched).cloned();
            let reshard = switched.map_or_else(|| start(state, &observe(cluster, state), keyspace), Ok)?;
            Ok((reshard, state.clone(), first_new))
        };
        let (reshard, state, first_new) = update_state(cluster, continue_or_start).await?;
        self.staging = Some(reshard.staging);
        for shard in state.map.shards.iter().filter(|shard| shard.id >= first_new).take(CREATED_SHARDS_MAX) {
            create_replicas(cluster, &state, shard);
        }
        self.wait_for_targets(&reshard, &state.map, |progress| progress.is_ready).await?;
        Ok((reshard, state.map))
    }

    fn wait_deadline(&self) -> Instant {
        self.deadline.min(Instant::now() + WAIT_TIME_MAX.get())
    }

    /// Starts the copies, and waits until each has been `is_done`.
    async fn wait_for_targets(
        &self,
        reshard: &Reshard,
        map: &Map,
        is_done: fn(&CopyShardsDone) -> bool,
    ) -> Result<(), Failure> {
        let deadline = self.wait_deadline();
        let targets = reshard.new.iter().filter_map(|target| map.shard(*target));
        let mut requests = Vec::from_iter(targets.map(|target| (target.id, reshard.copy_request(map, target))));
        loop {
            let mut problem = None;
            for (shard, response) in self.send(Kind::CopyShards, &requests, deadline).await? {
                let progress = codec::decode(&response.head).map_err(|error| Failure::malformed(&error))?;
                requests.retain(|(target, _)| *target != shard || !is_done(&progress));
                problem = problem.or(progress.error);
            }
            if requests.is_empty() {
                return Ok(());
            }
            sleep(POLL_EVERY).await;
            if Instant::now() >= deadline {
                return Err(busy(problem.unwrap_or_else(|| "the new shards are not ready".into())));
            }
        }
    }

    /// Sends requests to the leaders of shards, and returns their responses.
    async fn send(
        &self,
        kind: Kind,
        heads: &[(ShardId, impl serde::Serialize + Sync)],
        deadline: Instant,
    ) -> Result<Vec<(ShardId, Frame)>, Failure> {
        let mut requests = JoinSet::new();
        for &(shard, ref head) in heads {
            let frame = Frame::new(Header::new(kind), codec::encode(head).expect("the head is small"), EMPTYING);
            let selector = ShardSelector::Shard(shard, Consistency::Linearizable);
            let request = Request { selector, is_internal: true, ..Request::new(frame, Instant::now(), deadline, 0) };
            let cluster = self.cluster.clone();
            requests.spawn(boxed(
                async move { Ok((shard, forward::forward(&cluster, &cluster.routes(), request).await?)) },
            ));
        }
        requests.join_all().await.into_iter().collect()
    }
}

fn busy(text: impl Into<String>) -> Failure {
    Failure::Busy { retry_after_ms: RETRY_PAUSE.as_millis() as u32, text: text.into() }
}

fn info_of(state: &SystemState, keyspace: KeyspaceId) -> Result<&KeyspaceInfo, Failure> {
    state.map.keyspaces.iter().find(|info| info.id == keyspace).ok_or_else(|| Failure::unknown_keyspace(keyspace))
}

/// Returns an emptying reshard that has not switched. Concurrent commands share one.
/// After a failure, `state` must be discarded.
pub(super) fn start(
    state: &mut SystemState,
    observed: &Observations,
    keyspace: KeyspaceId,
) -> Result<Reshard, Failure> {
    let running = state.reshards.iter().find(|it| it.keyspace == keyspace && it.opened_unix_s.is_none()).cloned();
    // A reshard that still copies rows is replaced by one with the same result.
    let mut layout = state.map.clone();
    match &running {
        Some(running) if running.is_switched => return Err(busy("the new shards of a reshard do not serve yet")),
        Some(running) => running.switch(&mut layout),
        None => Job::Reshard.check_start(state, info_of(state, keyspace)?)?,
    }
    if layout.shards_of(keyspace).flat_map(ShardInfo::voters).any(|replica| observed.has_full_disk(replica.node)) {
        return refuse(RefusalCode::DiskFull, "a node has no space for new shards");
    }
    match running {
        Some(running) if running.is_emptying => return Ok(running),
        Some(running) => running.abort(&mut state.map),
        None => {}
    }

    // The same nodes and leaders, so that clients of Sentinel and Redis Cluster stay where they are.
    let staging = HashFunction::of(keyspace).next_id(&state.map);
    state.map.next_keyspace = KeyspaceId(staging.0 + 1);
    for model in layout.shards_of(keyspace) {
        let nodes = Vec::from_iter(model.voters().map(|replica| replica.node));
        let mut shard = ShardInfo::new(state.map.next_shard, staging, model.part.clone(), &nodes);
        shard.pinned.clone_from(&model.pinned);
        homes::choose_first_leader(&mut shard, observed.leader_of(model.id), state, &observed.round_trips);
        state.map.next_shard = ShardId(shard.id.0 + 1);
        state.map.shards.push(shard);
    }
    if state.map.shards.len() > MAP_SHARDS_MAX {
        return refuse(RefusalCode::Conflict, format!("a cluster has at most {MAP_SHARDS_MAX} shards"));
    }

    let shards_of = |id| state.map.shards_of(id).map(|shard| shard.id).collect();
    let reshard = Reshard::new(keyspace, staging, (shards_of(keyspace), shards_of(staging)), observed.unix_s);
    let previous = state.reshards.extract_if(.., |other| other.keyspace == keyspace).next();
    let reshard = Reshard { is_emptying: true, ..reshard }.after(previous.as_ref());
    state.reshards.push(reshard.clone());
    state.reshards.sort_unstable_by_key(|reshard| reshard.keyspace);
    Ok(reshard)
}

/// Gives the keyspace its empty shards, unless a concurrent command has done so.
pub(super) fn switch(state: &mut SystemState, staging: KeyspaceId, unix_s: u64) -> Result<(), Failure> {
    let at = state.reshards.iter().position(|it| it.staging == staging).ok_or_else(|| busy("it was stopped"))?;
    let Reshard { keyspace, is_switched, .. } = state.reshards[at];
    if is_switched {
        return Ok(());
    }
    let name = info_of(state, keyspace)?.name.clone();
    // The new shards would start above the versions that the swap has chosen.
    if Job::Swap.runs_in(state, keyspace) {
        return Err(busy(format!("keyspace {name:?} is being swapped")));
    }
    state.reshards[at].switch(&mut state.map);
    state.reshards[at].is_switched = true;
    state.note(unix_s, format!("keyspace {name} was emptied, and has new shards"));
    Ok(())
}

/// Returns whether the reshard is known to have switched.
fn abort_unless_switched(state: &mut SystemState, staging: KeyspaceId) -> bool {
    for reshard in state.reshards.extract_if(.., |it| it.staging == staging && !it.is_switched) {
        reshard.abort(&mut state.map);
    }
    state.reshards.iter().any(|it| it.staging == staging)
}
