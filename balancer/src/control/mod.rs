//! Control of the cluster. One balancer, the controller, holds a lease and executes what `plan` returns. Every balancer accepts admin
//! commands and registrations of nodes, and writes them to the system shard.

#![expect(clippy::disallowed_methods, reason = "reads the clock, waits, starts tasks and generates names")]

pub mod admin;
pub(crate) mod auto_sharding;
mod capacity;
pub(crate) mod claims;
pub(crate) mod emptying;
mod executor;
pub(crate) mod feature_level;
pub(crate) mod homes;
mod jobs;
mod key_scan;
mod leader_load;
pub(crate) mod lease;
mod outages;
mod partition_splits;
mod pins;
pub(crate) mod placement;
pub(crate) mod plan;
pub mod removal;
pub(crate) mod restore_wait;
pub(crate) mod retiring;
mod saturation;
pub(crate) mod swap;

use crate::clock_skew::LEADER_SKEW_MS_MAX;
use crate::cluster::Cluster;
use crate::health::Health;
use crate::leaders::LeaderPolicy;
use crate::system::{self, SystemError, WriteResult};
use crate::system_rows::SystemState;
use crate::{duplicate_cluster, node_probe};
use auto_sharding::LoadSamples;
use executor::Executor;
use feature_level::LevelRaise;
use leader_load::LeaderLoad;
use lease::{Lease, LeaseAction};
use outages::Outages;
use plan::{Observations, Step};
use rand::RngExt;
use shkv_net::distance::{self, PeerTime};
use shkv_net::link::CallError;
use shkv_net::platform;
use shkv_net::session::{ConnectOptions, SessionError};
use shkv_net::task::boxed;
use shkv_proto::map::ShardInfo;
use shkv_proto::message::{
    Admin, AdminDone, BuildInfo, Consistency, Control, Controller, Failure, Join, JoinProcess, LeaderMode,
    LeaderPlacement, LeadersRequest, NodeHealth, RefusalCode, Role, SetQuota,
};
use shkv_proto::tail::AdminTail;
use shkv_proto::{NodeId, ShardId, codec};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between two iterations of the controller.
const ITERATION_EVERY: Duration = Duration::from_millis(100);
/// Interval at which the lease is read.
const LEASE_CHECK_EVERY: PeerTime = PeerTime::new(Duration::from_millis(500), 5);
/// Maximum number of attempts to write a change when concurrent changes conflict with it.
const ATTEMPTS_MAX: u32 = 20;
/// How long a joining node may take to answer at its advertised address.
const ADDRESS_CHECK_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(2), 8);
/// Time limit for a transfer of leadership that an operator requests.
const TRANSFER_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(4), 14);
/// Interval at which such a transfer is checked.
const TRANSFER_CHECK_EVERY: Duration = Duration::from_millis(50);

/// What the controller retains of earlier iterations. A new controller starts without it.
#[derive(Default)]
struct ControllerHistory {
    level_raise: LevelRaise,
    load_samples: LoadSamples,
    leader_load: LeaderLoad,
    outages: Outages,
}

/// Controls the cluster whenever this balancer holds the lease. Releases the lease when the balancer stops.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    let mut lease = Lease::new(cluster.setup.balancer_id);
    let mut executor = Executor::new(cluster.clone());
    let mut history = ControllerHistory::default();
    let mut pending_swaps = swap::PendingSwaps::default();
    let mut closing = retiring::ClosingWatch::default();
    let mut unused_claims = claims::UnusedClaims::default();
    let mut lease_checked_at: Option<Instant> = None;
    let stop = cluster.stop.clone();
    let control_loop = async {
        loop {
            tokio::time::sleep(ITERATION_EVERY).await;
            if !cluster.has_map() {
                continue;
            }
            pending_swaps.cancel_stalled(&cluster).await; // every balancer does this, because a new controller takes seconds
            closing.cancel_stalled(&cluster).await;
            if lease_checked_at.is_none_or(|at| at.elapsed() >= LEASE_CHECK_EVERY.get()) {
                lease_checked_at = Some(Instant::now());
                if let Err(error) = check_lease(&cluster, &mut lease).await {
                    tracing::debug!(%error, "cannot read the lease");
                }
            }
            if lease.version().is_some() {
                unused_claims.release(&cluster);
                run_iteration(&cluster, &mut lease, &mut executor, &mut history).await;
            }
        }
    };
    stop.run_until_cancelled(control_loop).await;
    if let (Some(version), Some(state)) = (lease.version(), cluster.state()) {
        // Marks the lease as free, so that the next controller need not wait for it to expire.
        let term = state.controller.as_ref().map_or(0, |(controller, _)| controller.term);
        let _ = system::release_lease(&cluster, version, term).await; // on failure it expires
    }
}

async fn check_lease(cluster: &Arc<Cluster>, lease: &mut Lease) -> Result<(), SystemError> {
    let requested_at = platform::boot_time();
    let has_replica = |node| {
        cluster.with_routes(|routes| {
            routes.map().shard(ShardId::SYSTEM).is_some_and(|shard| shard.voters().any(|it| it.node == node))
        })
    };
    let local = if cluster.setup.own_node.is_some_and(has_replica) {
        system::lease(cluster, Consistency::Eventual).await.ok()
    } else {
        None
    };
    let (rows, controller) = match local.filter(|(rows, _)| lease.continues(*rows, requested_at)) {
        Some(read) => read,
        None => system::lease(cluster, Consistency::Linearizable).await?,
    };
    cluster.set_controller(controller.clone());
    lease.is_cut_off = !cluster.health(Health::link_faults).unreached.is_empty();
    match lease.decide(rows, requested_at) {
        LeaseAction::Wait => {}
        LeaseAction::Release(version) => {
            tracing::info!(
                "this balancer cannot reach all running nodes, and leaves the control of the cluster to another"
            );
            lease.lost();
            system::release_lease(cluster, version, controller.map_or(0, |controller| controller.term)).await?;
        }
        LeaseAction::Renew(version) => {
            let requested_at = platform::boot_time();
            if system::renew_lease(cluster, version).await? {
                lease.renewed(version, requested_at);
            } else {
                lease.lost();
            }
        }
        LeaseAction::Take => {
            let requested_at = platform::boot_time();
            let term = controller.map_or(0, |controller| controller.term) + 1;
            let new_controller =
                Controller { balancer: cluster.setup.balancer_id, addr: cluster.setup.addr.clone(), term };
            if let Some(version) = system::take_lease(cluster, rows, &new_controller).await? {
                tracing::info!(term, "this balancer controls the cluster");
                lease.renewed(version, requested_at);
                reload_state(cluster).await?;
            }
        }
    }
    Ok(())
}

async fn reload_state(cluster: &Arc<Cluster>) -> Result<(), SystemError> {
    if let Some(state) = system::read(cluster).await? {
        cluster.install(state);
    }
    Ok(())
}

async fn run_iteration(
    cluster: &Arc<Cluster>,
    lease: &mut Lease,
    executor: &mut Executor,
    ControllerHistory { level_raise, load_samples, leader_load, outages }: &mut ControllerHistory,
) {
    executor.refresh_instances(lease.may_act(platform::boot_time()));
    let Some(state) = cluster.state() else { return };
    let mut observed = observe(cluster, &state);
    observed.instances = executor.instances();
    observed.can_start &= executor.has_instance_list();
    observed.copy_progress = executor.copy_progress();
    let plan = plan::plan(&state, &observed);
    let mut after = plan.after;
    executor.record_failures(&mut after, observed.unix_s);
    let supported = cluster.health(|health, now| (feature_level::supported_level(health, &state.map, now), now));
    level_raise.update(&mut after, &supported.0, supported.1, observed.unix_s);
    for (shard, middle) in executor.take_middles() {
        load_samples.splits.record(&mut after, &observed, shard, middle);
    }
    load_samples.reshard(&mut after, &observed, cluster.setup.shard_bytes);
    executor.start_key_scans(std::mem::take(&mut load_samples.splits.requests));
    leader_load.update(&mut after, &observed);
    outages.note(&mut after, &observed);
    if after != *state {
        match system::write(cluster, &state, &after, lease.version()).await {
            Ok(WriteResult::Done) => {
                outages.written(&observed);
                let last_event = state.events.last().map(|(number, _)| *number);
                for (_, event) in
                    after.events.iter().filter(|(number, _)| last_event.is_none_or(|last_event| *number > last_event))
                {
                    tracing::info!("{}", event.text);
                }
            }
            Ok(WriteResult::Nothing | WriteResult::Stale) => {}
            Ok(WriteResult::Deposed) => {
                tracing::info!("another balancer controls the cluster");
                lease.lost();
            }
            Err(error) => tracing::debug!(%error, "cannot write a change of the map"),
        }
        if let Err(error) = reload_state(cluster).await {
            tracing::debug!(%error, "cannot read the map");
        }
        return; // steps are planned from the state that is stored now
    }
    let may_act = lease.may_act(platform::boot_time()); // checked last, because the requests above took time
    for step in plan.steps {
        if may_act || !matches!(step, Step::Start(_) | Step::RemoveInstance(_)) {
            executor.start_step(step, &state);
        }
    }
}

fn unix_s() -> u64 {
    platform::unix_time().as_secs()
}

/// Returns the nodes' status from the heartbeats. The provisioner's instances and the progress of reshards are left empty.
pub fn observe(cluster: &Cluster, state: &SystemState) -> Observations {
    let nodes: Vec<NodeId> = state.map.nodes.iter().map(|node| node.id).collect();
    let nodes: BTreeMap<NodeId, _> =
        cluster.health(|health, now| nodes.into_iter().map(|node| (node, health.node_report(node, now))).collect());
    let skews = cluster.health(|health, now| health.clocks_ahead(now));
    let broken_links = cluster.health(Health::link_faults).broken;
    let lagging = cluster.health(|health, now| health.lagging_copies(&state.map, now));
    Observations {
        nodes,
        instances: BTreeMap::new(),
        can_start: cluster.setup.provisioner.can_start(),
        replace_after: cluster.setup.replace_after,
        copy_progress: BTreeMap::new(),
        unfit_leaders: skews
            .into_iter()
            .filter(|(_, skew_ms)| skew_ms.abs() > LEADER_SKEW_MS_MAX)
            .map(|(node, _)| node)
            .chain(cluster.health(Health::slow_disks))
            .chain(broken_links.into_iter().flat_map(<[NodeId; 2]>::from))
            .collect(),
        round_trips: cluster.health(|health, _| health.distances.for_placement()),
        longest_round_trip: distance::round_trip(),
        lagging: lagging.into_iter().map(|copy| (copy.shard, copy.replica.id)).collect(),
        etcd_keyspaces: cluster.health(|health, _| health.etcd_keyspaces()),
        keyspaces_with_past: cluster.health(Health::keyspaces_with_past),
        closed_keyspaces: cluster.health(Health::restores).into_iter().map(|(keyspace, _)| keyspace).collect(),
        unix_s: unix_s(),
    }
}

/// Reads the state of the system shard, applies `change` to it and writes the result. Repeats this if the state was changed concurrently.
///
/// # Errors
/// The refusal of `change`, or [`Failure::Busy`] or [`Failure::Unknown`] if the write fails.
pub async fn update_state<T>(
    cluster: &Arc<Cluster>,
    change: impl FnMut(&mut SystemState) -> Result<T, Failure>,
) -> Result<T, Failure> {
    update_state_from(cluster, None, change).await
}

/// Like [`update_state`], but a creation or a swap of keyspaces starts from the cached state, which saves a read while
/// a client waits. It depends only on the map, so its write fails if that state is outdated.
async fn update_keyspaces<T>(
    cluster: &Arc<Cluster>,
    mut change: impl FnMut(&mut SystemState) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let cached = cluster.state().map(|state| SystemState::clone(&state)).filter(|before| {
        let mut after = before.clone();
        change(&mut after).is_ok()
            && (after.map.keyspaces.len() > before.map.keyspaces.len() || after.swaps != before.swaps)
    });
    update_state_from(cluster, cached, change).await
}

/// Like [`update_state`]. The first attempt starts from `recent`, a state that the caller has just read.
async fn update_state_from<T>(
    cluster: &Arc<Cluster>,
    mut recent: Option<SystemState>,
    mut change: impl FnMut(&mut SystemState) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let busy = |text: String| Failure::Busy { retry_after_ms: 100, text };
    for _ in 0..ATTEMPTS_MAX {
        let state = match recent.take() {
            None => system::read(cluster).await.map_err(|error| busy(error.to_string()))?,
            recent => recent,
        };
        let Some(before) = state else { return Err(busy("the cluster is being created".into())) };
        let mut after = before.clone();
        let result = change(&mut after)?;
        match system::write(cluster, &before, &after, None).await {
            Ok(WriteResult::Nothing) => return Ok(result),
            Ok(WriteResult::Done) => {
                create_new_keyspace(cluster, &before, &after);
                let _ = reload_state(cluster).await; // on failure the periodic read follows
                return Ok(result);
            }
            Ok(WriteResult::Stale | WriteResult::Deposed) => {}
            Err(SystemError::Failure(failure @ Failure::Unknown { .. })) => return Err(failure),
            Err(error) => return Err(busy(error.to_string())),
        }
    }
    Err(busy("the map kept changing".into()))
}

/// Starts to create the replicas of a new keyspace with one shard, for which a client's first write usually waits. The
/// controller does the same, but learns of the keyspace about six round trips later.
fn create_new_keyspace(cluster: &Arc<Cluster>, before: &SystemState, after: &SystemState) {
    let Some(keyspace) = after.map.keyspaces.last().filter(|last| last.id >= before.map.next_keyspace) else { return };
    let [shard] = Vec::from_iter(after.map.shards_of(keyspace.id))[..] else { return };
    create_replicas(cluster, after, shard);
}

/// Starts to create the replicas of a new shard. The controller repeats what fails.
fn create_replicas(cluster: &Arc<Cluster>, state: &SystemState, shard: &ShardInfo) {
    let creations =
        shard.voters().filter_map(|it| Some((it.node, crate::layout::creation(cluster.id, shard, it.node)?))).collect();
    let state = state.clone();
    let creator = cluster.clone();
    let create = async move { drop(system::create_all(&creator, creations, Some(&state)).await) };
    cluster.tasks.spawn(boxed(cluster.stop.clone().run_until_cancelled_owned(create)));
}

/// Executes an admin command.
///
/// # Errors
/// A refusal, or a failure to write the change.
pub(crate) async fn execute_admin_command(
    cluster: &Arc<Cluster>,
    command: Admin,
    AdminTail { options, rule, without_quorum, has_slots }: AdminTail,
) -> Result<AdminDone, Failure> {
    if rule.is_some() && !matches!(command, Admin::CreateKeyspace { .. }) {
        return admin::refuse(RefusalCode::Malformed, "a separator can be set only when a keyspace is created");
    }
    if has_slots && (rule.is_some() || !matches!(command, Admin::CreateKeyspace { .. })) {
        return admin::refuse(RefusalCode::Malformed, "only a new keyspace without a separator can get slots");
    }
    let instances = match &command {
        Admin::AddNodes { .. } => {
            let listed = cluster.setup.provisioner.list(cluster.id).await;
            let instances = listed.map_err(|error| Failure::Busy { retry_after_ms: 500, text: error.to_string() })?;
            instances.into_iter().map(|it| (it.instance, it.running)).collect()
        }
        _ => BTreeMap::new(),
    };
    let observed = |state: &SystemState| Observations { instances: instances.clone(), ..observe(cluster, state) };
    let names = match &command {
        Admin::AddNodes { count, names } => {
            update_state(cluster, |state| admin::add(state, &observed(state), *count, names, random_name)).await?
        }
        Admin::RemoveNodes { count, names } => {
            update_state(cluster, |state| removal::remove(state, &observed(state), (*count, names), options)).await?
        }
        Admin::Drain { node, drain } => {
            update_state(cluster, |state| removal::drain(state, &observed(state), (node, *drain), options)).await?
        }
        Admin::Transfer { shard, node } => transfer(cluster, *shard, node).await?,
        Admin::CreateKeyspace { name, replicas, shards } => {
            let create = |state: &mut SystemState| match &rule {
                Some(rule) => admin::create_partitioned(state, &observed(state), name, *replicas, shards, rule),
                None if has_slots => admin::create_with_slots(state, &observed(state), name, *replicas, shards),
                None => admin::create_keyspace(state, &observed(state), name, *replicas, shards),
            };
            update_keyspaces(cluster, create).await?
        }
        Admin::DropKeyspace { name } => {
            let drop = |state: &mut SystemState| admin::drop_keyspace(state, name);
            retiring::update(cluster, drop, without_quorum).await?
        }
        Admin::Pin { shard, nodes } => update_state(cluster, |state| admin::pin(state, *shard, nodes)).await?,
        Admin::Reshard { keyspace, shards } => {
            if !shards.is_empty() {
                claims::check_open(cluster, keyspace).await?;
            }
            update_state(cluster, |state| admin::reshard_manually(state, &observed(state), keyspace, shards)).await?
        }
        Admin::StopReshard { keyspace } => {
            update_state(cluster, |state| admin::stop_reshard(state, &observed(state), keyspace)).await?
        }
        Admin::Recut { keyspace, remove, shards } => {
            let replace =
                |state: &mut SystemState| admin::replace_shards(state, &observed(state), keyspace, remove, shards);
            retiring::update(cluster, replace, without_quorum).await?
        }
    };
    Ok(AdminDone { epoch: cluster.routes().map().epoch, names })
}

/// Sets the mode in which leaders are placed if that is requested, and returns their placement.
///
/// # Errors
/// A failure to write the change.
pub(crate) async fn place_leaders(cluster: &Arc<Cluster>, request: LeadersRequest) -> Result<LeaderPlacement, Failure> {
    if let Some(mode) = request.set {
        let change = |state: &mut SystemState| {
            // Earlier decisions end, so that an operator can gather the leaders without waiting for an hour.
            let preferred =
                if mode == LeaderMode::Auto { vec![] } else { std::mem::take(&mut state.leaders.preferred) };
            state.leaders = LeaderPolicy { mode, preferred, ..LeaderPolicy::default() };
            Ok(())
        };
        update_state(cluster, change).await?;
    }
    let state = cluster.state().ok_or(Failure::Busy { retry_after_ms: 100, text: "there is no map yet".into() })?;
    Ok(leader_placement(cluster, &state))
}

/// Returns how the leaders are placed, and why.
pub(crate) fn leader_placement(cluster: &Cluster, state: &SystemState) -> LeaderPlacement {
    state.leaders.placement(&state.map, observe(cluster, state).reason_to_spread_all(state))
}

/// Sets or removes the quota of a keyspace.
///
/// # Errors
/// A refusal if the keyspace does not exist, or a failure to write the change.
pub(crate) async fn set_quota(cluster: &Arc<Cluster>, request: SetQuota) -> Result<(), Failure> {
    let change = |state: &mut SystemState| {
        if state.map.keyspace(&request.keyspace).is_none() {
            return admin::refuse(RefusalCode::NotFound, format!("there is no keyspace {:?}", request.keyspace));
        }
        state.quotas.insert(request.keyspace.clone(), request.bytes_max);
        state.quotas.retain(|_, bytes_max| *bytes_max > 0);
        Ok(())
    };
    update_state(cluster, change).await?;
    cluster.heartbeat_requested.notify_one();
    Ok(())
}

/// Returns a name such as `Server-407-062`: a random number and the milliseconds of the current time.
fn random_name() -> String {
    let millis = platform::unix_time().as_millis() % 1_000;
    format!("Server-{:03}-{millis:03}", platform::rng().random_range(0..1_000))
}

async fn transfer(cluster: &Arc<Cluster>, shard: ShardId, node: &str) -> Result<Vec<String>, Failure> {
    let state = cluster.state().ok_or(Failure::Busy { retry_after_ms: 100, text: "there is no map yet".into() })?;
    let (name, replica) = admin::transfer(&state, &observe(cluster, &state), shard, node)?;
    // Without this record, the controller would gather the leader again at once.
    let record = |state: &mut SystemState| {
        state.leaders.transferred.insert(shard, (replica.node, unix_s()));
        Ok(())
    };
    update_state(cluster, record).await?;
    let until = Instant::now() + TRANSFER_TIME_MAX.get();
    let mut last_error = "the shard has no leader".to_owned();
    loop {
        match cluster.health(|health, now| health.leader(shard, now)) {
            Some(leader) if leader == replica.node => return Ok(vec![name]),
            Some(leader) => match executor::request_transfer(cluster, shard, leader, replica.id).await {
                Err(CallError::Failure(failure @ Failure::Refusal { .. })) => return Err(failure),
                Err(error) => last_error = error.to_string(),
                Ok(()) => last_error = "the leadership was offered, and not accepted yet".into(),
            },
            None => {}
        }
        if Instant::now() >= until {
            return Err(Failure::Busy {
                retry_after_ms: 500,
                text: format!("{name} does not lead shard {shard} yet: {last_error}"),
            });
        }
        cluster.heartbeat_requested.notify_one();
        tokio::time::sleep(TRANSFER_CHECK_EVERY).await;
    }
}

/// Records the address of a member that registers before this balancer has a map. The member's node may lead the system shard, and after a
/// restart of the whole cluster no other member knows its address.
pub(crate) fn note_registration(cluster: &Cluster, role: Role, head: &[u8]) {
    let Ok(join) = codec::decode::<Join>(head) else { return };
    if role == Role::Node(join.id) && join.cluster == Some(cluster.id) {
        cluster.set_node_addr(join.id, join.addr); // safe without a check: links verify the identity of the node
    }
}

/// Registers a node, or updates its address.
///
/// # Errors
/// A refusal, or a failure to write the change.
pub(crate) async fn join(
    cluster: &Arc<Cluster>,
    (role, build_info): (Role, &BuildInfo),
    is_remote: bool,
    join: Join,
    process: Option<JoinProcess>,
) -> Result<(), Failure> {
    if role != Role::Node(join.id) {
        let text = format!("{role:?} registers as node {}: a node speaks for itself only", join.id);
        return Err(Failure::refusal(RefusalCode::NotAllowed, text));
    }
    if let Some(other_cluster) = join.cluster.filter(|other_cluster| *other_cluster != cluster.id) {
        cluster.foreign_members.note(&join, other_cluster, Instant::now());
        duplicate_cluster::check(cluster, &join, other_cluster).await;
    }
    let (id, addr) = (join.id, join.addr.clone());
    let registered = cluster.routes().map().node(id).cloned();
    if let (Some(node), Some(process)) = (registered, process)
        && cluster.health(|health, now| health.state_of(id, now)) != NodeHealth::Down
    {
        node_probe::refuse_clone(cluster, &node, process).await?;
    }
    let change = |state: &mut SystemState| {
        build_info.check_member(role, state.level.level)?;
        let observed = observe(cluster, state);
        admin::join(state, &observed, &join)
    };
    if let Some(state) = cluster.state().filter(|state| !admin::has_same_addr(state, &join)) {
        if is_remote {
            admin::check_reachable(&state, &join)?;
        }
        // A node that has just failed still counts as up. Its replacement must get a retryable error, not a refusal.
        if let Some(other) = admin::conflicting_node(&state, &join)
            && cluster.health(|health, now| health.state_of(other.id, now)) == NodeHealth::Up
            && check_address(cluster, other.id, &other.addr).await.is_err()
        {
            return Err(admin::retry_while_suspect(other));
        }
        // Checks for a refusal first, because contacting the node takes longer.
        change(&mut (*state).clone())?;
        check_address(cluster, id, &addr).await?;
        if state.map.node(id).is_some() {
            // Other nodes must reach it at the new address before the write: the system shard may have no majority without it.
            cluster.set_node_addr(id, addr.clone());
        }
    }
    update_state(cluster, change).await?;
    // During a slow read, the node's next process may have registered at another address.
    if cluster.routes().map().node(id).is_none_or(|node| node.addr == addr) {
        cluster.set_node_addr(id, addr);
    }
    Ok(())
}

/// Checks that a node answers at its advertised address.
///
/// # Errors
/// A refusal if nothing answers, or a different process does; `Failure::Busy` if the host name does not resolve yet.
pub(crate) async fn check_address(cluster: &Cluster, node: NodeId, addr: &str) -> Result<(), Failure> {
    let conflict = |text: String| Err(Failure::refusal(RefusalCode::Conflict, text));
    let hello = ConnectOptions::new(None, Role::Balancer, cluster.setup.keyring.clone());
    let timeout = ADDRESS_CHECK_TIME_MAX.get();
    match tokio::time::timeout(timeout, shkv_net::session::connect(addr, hello)).await {
        Ok(Ok(session)) => match session.peer.role {
            Role::Node(found) if found == node => Ok(()),
            other => conflict(format!(
                "the process at {addr} is {other:?}, not node {node}; set --advertise to the node's own address"
            )),
        },
        // Names of containers and pods may resolve only some time after their start. Resolver errors have no OS error code.
        Ok(Err(SessionError::Io(error))) if error.raw_os_error().is_none() => {
            let text = format!("{addr} cannot be reached from {}: {error}", cluster.setup.addr);
            Err(Failure::Busy { retry_after_ms: 500, text })
        }
        Ok(Err(error)) => conflict(format!(
            "{addr} cannot be reached from {} ({error}); set --advertise to an address that others can reach",
            cluster.setup.addr
        )),
        Err(_) => conflict(format!(
            "{addr} does not respond within {timeout:?}; set --advertise to an address that others can reach"
        )),
    }
}

/// Returns the controller, the health of the nodes and the recent events, for status requests.
pub(crate) fn status(cluster: &Cluster) -> Control {
    cluster.note_links();
    let state = cluster.state();
    let nodes: Vec<NodeId> = state.iter().flat_map(|state| &state.map.nodes).map(|node| node.id).collect();
    Control {
        balancer: cluster.setup.balancer_id,
        provisioner: cluster.setup.provisioner.kind().to_owned(),
        controller: cluster.controller().filter(|controller| controller.balancer != lease::NO_BALANCER),
        health: cluster
            .health(|health, now| nodes.into_iter().map(|node| (node, health.state_of(node, now))).collect()),
        wanted: state
            .iter()
            .flat_map(|state| state.pending_nodes.values())
            .map(|pending| (pending.name.clone(), pending.error.clone()))
            .collect(),
        gone: state.as_ref().map(|state| state.removed_nodes.clone()).unwrap_or_default(),
        events: state.iter().flat_map(|state| &state.events).map(|(_, event)| event.clone()).collect(),
    }
}
