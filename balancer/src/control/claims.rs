//! Acquires and releases the claims by which restores exclude other [jobs](super::jobs).
//!
//! A claim lasts while a shard of its keyspace is closed. It does not depend on the restoring process, which may be
//! killed at any time. A release first fences the requests that could still close a shard, so it is safe at any time.

#![expect(clippy::disallowed_methods, reason = "reads the clock and starts tasks")]

use super::jobs::{self, Claimant, Job};
use super::{unix_s, update_state};
use crate::cluster::Cluster;
use crate::forward::{self, Request, ShardSelector};
use crate::health::Health;
use crate::system_rows::{RestoreClaim, SystemState};
use serde::Serialize;
use shkv_net::distance::PeerTime;
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::message::{
    Advance, ClaimKeyspace, ClaimStep, Consistency, Failure, REVISION_JUMP_MAX, RefusalCode, Restore, RestoreDone,
    RestoreStep,
};
use shkv_proto::{Epoch, Frame, Header, KeyspaceId, Kind, ShardId, codec};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Time after which the controller releases a claim without a closed shard. A slower restore claims the keyspace again.
const UNUSED_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(2), 15);
/// Timeout of the requests to the shards.
const REQUEST_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(2), 10);

/// Handles a [`ClaimKeyspace`].
///
/// # Errors
/// Those of [`Claimant::acquire`], or a failure to reach the shards.
pub(crate) async fn handle_request(cluster: &Arc<Cluster>, request: ClaimKeyspace) -> Result<(), Failure> {
    let ClaimKeyspace { keyspace, moment, step } = request;
    match step {
        ClaimStep::Acquire { name, shards } => {
            let claimant = Claimant { keyspace, name: &name, moment: &moment, shards: &shards };
            update_state(cluster, |state| claimant.acquire(state, unix_s())).await
        }
        ClaimStep::Release => {
            // If this state is outdated, the controller releases the claim.
            let Some(state) = cluster.state() else { return Ok(()) };
            match state.restores.get(&keyspace).filter(|claim| claim.moment == moment) {
                Some(claim) => release(cluster, &state, claim).await,
                None => Ok(()),
            }
        }
    }
}

/// Refuses a reshard at once if a restore has closed a shard, also one of an earlier release, which has no claim.
///
/// # Errors
/// [`RefusalCode::Conflict`].
pub(super) async fn check_open(cluster: &Arc<Cluster>, name: &str) -> Result<(), Failure> {
    let Some(state) = cluster.state() else { return Ok(()) };
    let Some(id) = state.map.keyspace(name).map(|info| info.id) else { return Ok(()) };
    let may_be_closed = Job::Restore.runs_in(&state, id) || is_reported_closed(cluster, id);
    if may_be_closed && has_closed_shard(cluster, &state, id).await == Ok(true) {
        return Err(Failure::refusal(RefusalCode::Conflict, jobs::being_restored(name)));
    }
    Ok(())
}

/// Since when the controller has seen each claim without a closed shard, by its epoch.
#[derive(Debug, Default)]
pub(super) struct UnusedClaims(BTreeMap<Epoch, Instant>);

impl UnusedClaims {
    /// Starts to release the claims of restores that were killed before they closed a shard, or after they opened all.
    pub(super) fn release(&mut self, cluster: &Arc<Cluster>) {
        let Some(state) = cluster.state() else { return };
        let now = Instant::now();
        let earlier = std::mem::take(&mut self.0);
        for claim in state.restores.values().filter(|claim| !is_reported_closed(cluster, claim.keyspace)) {
            let since = earlier.get(&claim.epoch).copied().unwrap_or(now);
            if now < since + UNUSED_TIME_MAX.get() {
                self.0.insert(claim.epoch, since);
                continue;
            }
            let controller = cluster.clone();
            let state = state.clone();
            let claim = claim.clone();
            cluster.tasks.spawn(boxed(cluster.stop.clone().run_until_cancelled_owned(async move {
                if let Err(failure) = Box::pin(release(&controller, &state, &claim)).await {
                    tracing::debug!(%failure, "cannot release the claim of a restore yet");
                }
            })));
        }
    }
}

fn is_reported_closed(cluster: &Cluster, keyspace: KeyspaceId) -> bool {
    cluster.health(Health::restores).iter().any(|(closed, _)| *closed == keyspace)
}

/// Removes a claim of `state`, unless a shard is closed or the claim was acquired again.
async fn release(cluster: &Arc<Cluster>, state: &SystemState, claim: &RestoreClaim) -> Result<(), Failure> {
    let keyspace = claim.keyspace;
    if has_closed_shard(cluster, state, keyspace).await? {
        return Ok(());
    }
    // A shard closes only at the revision that was claimed. Shards that were restored are far beyond it already.
    let beyond = |revision: u64| Advance { keyspace, revision: revision.saturating_add(1).min(REVISION_JUMP_MAX) };
    let fences = claim.revisions.iter().map(|(shard, revision)| (*shard, beyond(*revision))).collect();
    if !platform::has_fault(platform::FAULT_RELEASE_NOT_FENCED) {
        send_all(cluster, Kind::Advance, fences).await?;
    }
    if has_closed_shard(cluster, state, keyspace).await? {
        return Ok(());
    }
    let remove = |state: &mut SystemState| {
        state.restores.retain(|_, other| other != claim);
        Ok(())
    };
    update_state(cluster, remove).await
}

async fn has_closed_shard(cluster: &Arc<Cluster>, state: &SystemState, keyspace: KeyspaceId) -> Result<bool, Failure> {
    let query = Restore { keyspace, moment: String::new(), step: RestoreStep::Query };
    let queries = state.map.shards_of(keyspace).map(|shard| (shard.id, query.clone())).collect();
    for response in send_all(cluster, Kind::Restore, queries).await? {
        let done: RestoreDone = codec::decode(&response.head).map_err(|error| Failure::malformed(&error))?;
        if done.restore.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Sends requests to the leaders of their shards concurrently, and returns the responses in any order.
pub(super) async fn send_all(
    cluster: &Arc<Cluster>,
    kind: Kind,
    heads: Vec<(ShardId, impl Serialize)>,
) -> Result<Vec<Frame>, Failure> {
    let now = Instant::now();
    let mut requests = JoinSet::new();
    for (shard, head) in heads {
        let head = codec::encode(&head).map_err(|error| Failure::malformed(&error))?;
        let frame = Frame::new(Header::new(kind), head, vec![]);
        let selector = ShardSelector::Shard(shard, Consistency::Linearizable);
        let request =
            Request { selector, is_internal: true, ..Request::new(frame, now, now + REQUEST_TIME_MAX.get(), 0) };
        let cluster = cluster.clone();
        requests.spawn(boxed(async move { forward::forward(&cluster, &cluster.routes(), request).await }));
    }
    let mut responses = vec![];
    while let Some(response) = requests.join_next().await {
        responses.push(response.map_err(|error| Failure::unknown(error.to_string()))??);
    }
    Ok(responses)
}
