//! Executes the steps of a plan: sends requests to nodes, and starts and removes instances. At most one step at a time runs for each
//! replica, Raft group, reshard target and instance. A failed step is planned again in the next iteration.

#![expect(clippy::disallowed_methods, reason = "reads the clock and starts tasks")]

use super::key_scan;
use super::partition_splits::{KeyScan, Middle};
use super::plan::Step;
use crate::cluster::Cluster;
use crate::provision::InstanceSpec;
use crate::system_rows::{PendingNode, SystemState};
use crate::{layout, system};
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_net::distance::PeerTime;
use shkv_net::link::{CallError, LinkError};
use shkv_net::task::boxed;
use shkv_proto::message::{ChangeReplicas, CopyShardsDone, RemoveReplica, TransferLeader};
use shkv_proto::{Frame, Header, Kind, NodeId, ReplicaId, ShardId, codec};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Timeout of a request to a node.
const STEP_TIME_MAX: Duration = Duration::from_secs(10);
/// Time limit for starting or removing an instance.
const PROVISION_TIME_MAX: Duration = Duration::from_secs(120);
/// Interval at which the provisioner's instances are listed.
const LIST_EVERY: Duration = Duration::from_secs(1);
/// How long a started node may take to join before its instance is removed and started again.
const JOIN_TIME_MAX: Duration = Duration::from_secs(60);
/// Minimum time between two transfers of a shard's leadership.
const TRANSFER_PAUSE: PeerTime = PeerTime::new(Duration::from_secs(2), 8);
/// Pause after the first failed start of a node. It doubles with each failure up to [`START_PAUSE_MAX`].
const START_PAUSE: Duration = Duration::from_secs(1);
/// Maximum pause between two attempts to start a node.
const START_PAUSE_MAX: Duration = Duration::from_secs(30);

/// How long the reported progress of a target shard remains valid.
const PROGRESS_AGE_MAX: PeerTime = PeerTime::new(Duration::from_secs(1), 8);

/// The object of a step. Only one step with the same key runs at a time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum StepKey {
    Shard(ShardId, NodeId),
    Group(ShardId),
    Target(ShardId),
    Instance(String),
    Listing,
    KeyScans,
}

/// Steps in progress and their results.
pub(super) struct Executor {
    cluster: Arc<Cluster>,
    in_flight: Arc<Mutex<BTreeSet<StepKey>>>,
    transfer_pauses: BTreeMap<ShardId, Instant>,
    last_listed: Option<Instant>,
    /// The instances in the provisioner's last answer, with whether they run; `None` before the first answer, and if the last request has
    /// failed.
    listing: Arc<Mutex<Option<BTreeMap<String, bool>>>>,
    /// Instances that this balancer has removed while it controls the cluster, so that they are not removed repeatedly.
    removed: Arc<Mutex<BTreeSet<String>>>,
    /// Nodes that were started, with the time and the instance. The last list of instances may be too old to contain them.
    started: Arc<Mutex<BTreeMap<String, (Instant, String)>>>,
    /// Nodes that could not be started, each with the error. An entry remains until `record_failures` adds it to the state.
    failed: Arc<Mutex<Vec<(String, String)>>>,
    start_pauses: BTreeMap<String, Instant>,
    /// The last reported progress of target shards, and when it was received.
    copy_progress: Arc<Mutex<BTreeMap<ShardId, (Instant, CopyShardsDone)>>>,
    /// Results of key scans that `take_middles` has not returned yet.
    middles: Arc<Mutex<Vec<(ShardId, Middle)>>>,
}

impl Executor {
    /// Creates an executor without steps in progress.
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        Self {
            cluster,
            in_flight: Arc::default(),
            transfer_pauses: BTreeMap::new(),
            last_listed: None,
            listing: Arc::default(),
            removed: Arc::default(),
            started: Arc::default(),
            failed: Arc::default(),
            start_pauses: BTreeMap::new(),
            copy_progress: Arc::default(),
            middles: Arc::default(),
        }
    }

    /// Returns all instances, including instances that are being started or were just started. An instance that is missing from the result
    /// would never be removed.
    pub(super) fn instances(&self) -> BTreeMap<String, bool> {
        let mut instances = self.listing.lock().clone().unwrap_or_default();
        for (_, instance) in self.started.lock().values() {
            instances.entry(instance.clone()).or_insert(false);
        }
        for step_key in self.in_flight.lock().iter() {
            if let StepKey::Instance(instance) = step_key {
                instances.entry(instance.clone()).or_insert(false);
            }
        }
        instances
    }

    /// Returns the recently reported progress of target shards.
    pub(super) fn copy_progress(&self) -> BTreeMap<ShardId, CopyShardsDone> {
        let mut reports = self.copy_progress.lock();
        reports.retain(|_, (at, _)| at.elapsed() <= PROGRESS_AGE_MAX.get());
        reports.iter().map(|(shard, (_, progress))| (*shard, progress.clone())).collect()
    }

    /// Starts to scan the keys of shards, one shard at a time. Does nothing while earlier scans are in progress.
    pub(super) fn start_key_scans(&self, requests: Vec<KeyScan>) {
        if requests.is_empty() {
            return;
        }
        let (cluster, middles) = (self.cluster.clone(), self.middles.clone());
        self.spawn(StepKey::KeyScans, async move {
            // The results are published together, so that one reshard splits all these shards.
            let mut results = Vec::new();
            for request in requests {
                let shard = request.shard.id;
                let middle = Box::pin(key_scan::find_middle(&cluster, request)).await.unwrap_or_else(|error| {
                    tracing::warn!(%shard, %error, "cannot scan the keys of a shard to split it");
                    Middle::Failed
                });
                results.push((shard, middle));
            }
            middles.lock().extend(results);
            Ok(())
        });
    }

    /// Returns the results of the key scans that have ended since the last call.
    pub(super) fn take_middles(&self) -> Vec<(ShardId, Middle)> {
        std::mem::take(&mut *self.middles.lock())
    }

    /// Returns whether the last request for the provisioner's instances has succeeded.
    pub(super) fn has_instance_list(&self) -> bool {
        self.listing.lock().is_some()
    }

    /// Requests the list of instances from the provisioner every [`LIST_EVERY`], in a separate task, so that the controller can renew its
    /// lease while the request runs.
    pub(super) fn refresh_instances(&mut self, may_act: bool) {
        let is_due = self.last_listed.is_none_or(|at| at.elapsed() >= LIST_EVERY);
        if !may_act || !is_due || !self.cluster.setup.provisioner.can_start() {
            return;
        }
        if !self.in_flight.lock().insert(StepKey::Listing) {
            return;
        }
        self.last_listed = Some(Instant::now());
        let (cluster, in_flight, listing) = (self.cluster.clone(), self.in_flight.clone(), self.listing.clone());
        let tasks = cluster.tasks.clone();
        tasks.spawn(boxed(async move {
            let listed = cluster.setup.provisioner.list(cluster.id);
            let listed = cluster.stop.run_until_cancelled(tokio::time::timeout(STEP_TIME_MAX, listed)).await;
            *listing.lock() = match listed {
                Some(Ok(Ok(instances))) => Some(instances.into_iter().map(|it| (it.instance, it.running)).collect()),
                Some(Ok(Err(error))) => {
                    tracing::warn!(%error, "the provisioner cannot list its instances");
                    None
                }
                Some(Err(_)) | None => None,
            };
            in_flight.lock().remove(&StepKey::Listing);
        }));
    }

    /// Adds failures to start nodes to `after`, and removes instances whose nodes have not joined in time.
    pub(super) fn record_failures(&mut self, after: &mut SystemState, unix_s: u64) {
        self.started.lock().retain(|name, _| after.pending_nodes.contains_key(name));
        let now = Instant::now();
        let instances = self.instances();
        let runs = |pending: &&PendingNode| instances.get(&pending.instance) == Some(&true) && !pending.cancelled;
        let expired: Vec<String> = {
            let mut started = self.started.lock();
            for pending in after.pending_nodes.values().filter(runs) {
                // Started by the previous controller.
                started.entry(pending.name.clone()).or_insert_with(|| (now, pending.instance.clone()));
            }
            let expired = started.iter().filter(|(_, (at, _))| now.duration_since(*at) > JOIN_TIME_MAX);
            let expired: Vec<String> = expired.map(|(name, _)| name.clone()).collect();
            started.retain(|name, _| !expired.contains(name));
            expired
        };
        for name in expired {
            if let Some(pending) = after.pending_nodes.get(&name) {
                self.remove_instance(pending.instance.clone());
            }
            self.failed.lock().push((name, format!("it was started but did not join within {JOIN_TIME_MAX:?}")));
        }
        for (name, error) in std::mem::take(&mut *self.failed.lock()) {
            let Some(pending) = after.pending_nodes.get_mut(&name) else { continue };
            pending.tries += 1;
            let pause = START_PAUSE * (1 << pending.tries.saturating_sub(1).min(5));
            self.start_pauses.insert(name.clone(), now + pause.min(START_PAUSE_MAX));
            if pending.error.as_ref() != Some(&error) {
                after.note(unix_s, format!("{name} does not start: {error}"));
            }
            if let Some(pending) = after.pending_nodes.get_mut(&name) {
                pending.error = Some(error);
            }
        }
    }

    /// Starts a step, unless a step with the same `StepKey` is in progress.
    pub(super) fn start_step(&mut self, step: Step, state: &SystemState) {
        let now = Instant::now();
        let cluster = self.cluster.clone();
        match step {
            Step::Create(shard, node) => {
                let Some(create) = state.map.shard(shard).and_then(|info| layout::creation(cluster.id, info, node))
                else {
                    return;
                };
                let start = state.start_of(shard);
                self.spawn(StepKey::Shard(shard, node), async move {
                    system::create_one(&cluster, node, &create, start).await
                });
            }
            Step::Change(shard, leader, change) => {
                self.spawn(
                    StepKey::Group(shard),
                    async move { request_change(&cluster, shard, leader, &change).await },
                );
            }
            Step::Transfer(shard, leader, to) => {
                if self.transfer_pauses.get(&shard).is_some_and(|until| now < *until) {
                    return;
                }
                self.transfer_pauses.retain(|_, until| now < *until);
                self.transfer_pauses.insert(shard, now + TRANSFER_PAUSE.get());
                self.spawn(StepKey::Group(shard), async move { request_transfer(&cluster, shard, leader, to).await });
            }
            Step::Remove(shard, node, replica) => {
                let remove = RemoveReplica { replica };
                self.spawn(StepKey::Shard(shard, node), async move {
                    request(&cluster, Kind::RemoveReplica, shard, node, &remove).await
                });
            }
            Step::CopyShards(shard, leader, copy_shards) => {
                let copy_progress = self.copy_progress.clone();
                self.spawn(StepKey::Target(shard), async move {
                    let progress = request(&cluster, Kind::CopyShards, shard, leader, &copy_shards).await?;
                    copy_progress.lock().insert(shard, (Instant::now(), progress));
                    Ok(())
                });
            }
            Step::Start(name) => self.start_instance(&name, state, now),
            Step::RemoveInstance(instance) => {
                let is_listed = self.listing.lock().as_ref().is_some_and(|instances| instances.contains_key(&instance));
                if is_listed || !self.removed.lock().contains(&instance) {
                    self.remove_instance(instance);
                }
            }
        }
    }

    fn start_instance(&self, name: &str, state: &SystemState, now: Instant) {
        let Some(pending) = state.pending_nodes.get(name) else { return };
        let is_paused = self.start_pauses.get(name).is_some_and(|until| now < *until);
        if is_paused || self.started.lock().contains_key(name) {
            return;
        }
        let step_key = StepKey::Instance(pending.instance.clone());
        if !self.in_flight.lock().insert(step_key.clone()) {
            return;
        }
        let spec = InstanceSpec {
            cluster: self.cluster.id,
            instance: pending.instance.clone(),
            name: pending.name.clone(),
            join: vec![self.cluster.setup.addr.clone()],
        };
        let (cluster, in_flight) = (self.cluster.clone(), self.in_flight.clone());
        let (started, failed) = (self.started.clone(), self.failed.clone());
        let tasks = cluster.tasks.clone();
        tasks.spawn(boxed(async move {
            let starting = cluster.setup.provisioner.start(&spec);
            match tokio::time::timeout(PROVISION_TIME_MAX, starting).await {
                Ok(Ok(())) => drop(started.lock().insert(spec.name.clone(), (Instant::now(), spec.instance.clone()))),
                Ok(Err(error)) => failed.lock().push((spec.name.clone(), error.to_string())),
                Err(_) => failed.lock().push((spec.name.clone(), format!("not started within {PROVISION_TIME_MAX:?}"))),
            }
            in_flight.lock().remove(&step_key);
        }));
    }

    fn remove_instance(&self, instance: String) {
        let step_key = StepKey::Instance(instance.clone());
        if !self.in_flight.lock().insert(step_key.clone()) {
            return;
        }
        let (cluster, in_flight) = (self.cluster.clone(), self.in_flight.clone());
        let (started, removed) = (self.started.clone(), self.removed.clone());
        let tasks = cluster.tasks.clone();
        tasks.spawn(boxed(async move {
            let removing = cluster.setup.provisioner.remove(cluster.id, &instance);
            match tokio::time::timeout(PROVISION_TIME_MAX, removing).await {
                Ok(Ok(())) => {
                    tracing::info!(instance, "removed");
                    started.lock().retain(|_, (_, started_instance)| *started_instance != instance);
                    removed.lock().insert(instance);
                }
                Ok(Err(error)) => tracing::warn!(instance, %error, "cannot remove an instance"),
                Err(_) => tracing::warn!(instance, "cannot remove an instance within {PROVISION_TIME_MAX:?}"),
            }
            in_flight.lock().remove(&step_key);
        }));
    }

    fn spawn(&self, step_key: StepKey, work: impl Future<Output = Result<(), CallError>> + Send + 'static) {
        if !self.in_flight.lock().insert(step_key.clone()) {
            return;
        }
        let (cluster, in_flight) = (self.cluster.clone(), self.in_flight.clone());
        let tasks = cluster.tasks.clone();
        tasks.spawn(boxed(async move {
            match cluster.stop.run_until_cancelled(work).await {
                Some(Ok(())) if matches!(step_key, StepKey::Target(_)) => {} // the answer has reported the progress
                Some(Ok(())) => cluster.heartbeat_requested.notify_one(), // a heartbeat reports the effect of the step
                Some(Err(error)) => tracing::debug!(?step_key, %error, "a step failed, and will be planned again"),
                None => {}
            }
            in_flight.lock().remove(&step_key);
        }));
    }
}

async fn request<T: serde::Serialize, A: serde::de::DeserializeOwned>(
    cluster: &Cluster,
    kind: Kind,
    shard: ShardId,
    node: NodeId,
    head: &T,
) -> Result<A, CallError> {
    let head = codec::encode(head).map_err(|error| shkv_proto::message::Failure::malformed(&error))?;
    let Some(links) = cluster.pool.get(node) else {
        return Err(LinkError::NotSent(format!("the address of node {node} is missing")).into());
    };
    let frame = Frame::new(Header { shard, ..Header::new(kind) }, head, Bytes::new());
    links.link(0).ask(frame, Instant::now() + STEP_TIME_MAX).await.map(|(answer, _)| answer)
}

async fn request_change(
    cluster: &Cluster,
    shard: ShardId,
    leader: NodeId,
    change: &ChangeReplicas,
) -> Result<(), CallError> {
    request(cluster, Kind::ChangeReplicas, shard, leader, change).await
}

/// Requests a transfer of a shard's leadership to a replica. Returns once the leader has started the transfer, not when it is complete.
pub(super) async fn request_transfer(
    cluster: &Cluster,
    shard: ShardId,
    leader: NodeId,
    to: ReplicaId,
) -> Result<(), CallError> {
    request(cluster, Kind::TransferLeader, shard, leader, &TransferLeader { to }).await
}
