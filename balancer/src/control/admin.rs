//! Computes how admin commands and registrations of nodes change the state of the system shard. Performs no I/O.
//!
//! Any balancer may write such a change, not only the controller: the write fails if the state has changed since it was read.

use super::homes;
use super::jobs::Job;
use super::placement::{self, NodeLoads};
use super::plan::{NodeReport, Observations, free_instance};
use super::{auto_sharding, capacity, pins};
use crate::health::HEARTBEAT_TIME_MAX;
use crate::reshards::{Reshard, retire};
use crate::system_rows::{PendingNode, SystemState};
use shkv_net::addr;
use shkv_proto::limits::{
    CAPACITY_MAX, MAP_KEYSPACES_MAX, MAP_NODES_MAX, MAP_SHARDS_MAX, NAME_BYTES_MAX, REPLICAS_MAX, SHARDS_DEFAULT,
};
use shkv_proto::map::{DEFAULT_KEYSPACE, KeyspaceInfo, NodeInfo, NodeState, Part, ReplicaInfo, ShardInfo};
use shkv_proto::message::{Failure, Join, NewShard, NodeHealth, NodeOptions, PartitionRule, RefusalCode};
use shkv_proto::names::check_name;
use shkv_proto::partition::Separator;
use shkv_proto::reserved::{REDIS_DATABASES, is_used_by_redis};
use shkv_proto::slots::HashFunction;
use shkv_proto::{KeyspaceId, Map, NodeId, ShardId};

/// Delay after which a node retries its registration if it would replace a node that may still be alive, in milliseconds.
const SUSPECT_RETRY_MS: u32 = 1_000;
/// Delay before a request to add a node is retried if a leaving node still has the name, in milliseconds.
const LEAVING_RETRY_MS: u32 = 500;
/// Delay before new shards are requested again if nodes have not answered their first heartbeat, in milliseconds.
const FIRST_ANSWER_RETRY_MS: u32 = 50;
/// Maximum number of nodes that one command can add.
const COUNT_MAX: u32 = MAP_NODES_MAX as u32;
/// Maximum number of nodes that a shard may be pinned to.
const PINNED_MAX: usize = REPLICAS_MAX as usize;

pub(super) fn refuse<T>(code: RefusalCode, text: impl Into<String>) -> Result<T, Failure> {
    Err(Failure::refusal(code, text))
}

/// Returns the node with this name or id. A replaced node is returned only if no other one matches.
pub(super) fn find_node<'a>(state: &'a SystemState, name: &str) -> Result<&'a NodeInfo, Failure> {
    let is_match = |node: &&NodeInfo| node.name == name || node.id.to_string() == name;
    let mut found = state.map.nodes.iter().filter(is_match);
    let is_replaced = |node: &&NodeInfo| matches!(node.state, NodeState::Replaced(_));
    let first = found.clone().find(|node| !is_replaced(node)).or_else(|| found.next());
    first.ok_or_else(|| {
        let names: Vec<&str> = state.map.nodes.iter().map(|node| node.name.as_str()).take(20).collect();
        Failure::refusal(RefusalCode::NotFound, format!("there is no node {name:?}; nodes: {}", names.join(", ")))
    })
}

/// Adds nodes for the provisioner to start, and returns their names. `random` generates further names if `names` has fewer than `count`.
///
/// # Errors
/// A refusal, without any change.
pub(crate) fn add(
    state: &mut SystemState,
    observed: &Observations,
    count: u32,
    names: &[String],
    mut random: impl FnMut() -> String,
) -> Result<Vec<String>, Failure> {
    if count == 0 || count > COUNT_MAX {
        return refuse(RefusalCode::Malformed, format!("cannot add {count} nodes: expected 1 to {COUNT_MAX}"));
    }
    if names.len() > count as usize {
        let text = format!("{} names for {count} nodes: give at most one name per node", names.len());
        return refuse(RefusalCode::Malformed, text);
    }
    if !observed.can_start {
        let text = "this balancer starts no nodes (--spawn none): start one with `shkv node --join`, or ask a balancer that does";
        return refuse(RefusalCode::Unsupported, text);
    }
    let mut chosen: Vec<String> = Vec::new();
    for name in names {
        check_name("node", name)?;
        if chosen.contains(name) {
            return refuse(RefusalCode::Malformed, format!("{name:?} is named twice"));
        }
        if is_leaving(state, name) {
            let text = format!("{name} is still leaving; its name is free again once its shards have moved");
            return Err(Failure::Busy { retry_after_ms: LEAVING_RETRY_MS, text });
        }
        if is_taken(state, name) {
            return refuse(RefusalCode::Exists, format!("node {name:?} already exists"));
        }
        chosen.push(name.clone());
    }
    if state.map.nodes.len() + state.pending_nodes.len() + count as usize > MAP_NODES_MAX {
        return refuse(RefusalCode::Conflict, format!("a cluster has at most {MAP_NODES_MAX} nodes"));
    }
    while chosen.len() < count as usize {
        let name = random();
        if !chosen.contains(&name) && !is_taken(state, &name) {
            chosen.push(name);
        }
    }
    for name in &chosen {
        let instance = free_instance(state, name, |instance| observed.instances.contains_key(instance));
        state.pending_nodes.insert(name.clone(), PendingNode::new(name.clone(), instance));
    }
    Ok(chosen)
}

fn is_taken(state: &SystemState, name: &str) -> bool {
    state.pending_nodes.contains_key(name) || state.map.nodes.iter().any(|node| node.name == name)
}

/// Returns whether a name is taken only by nodes that are leaving, or whose start was cancelled.
pub(crate) fn is_leaving(state: &SystemState, name: &str) -> bool {
    is_taken(state, name)
        && state.pending_nodes.get(name).is_none_or(|pending| pending.cancelled)
        && !state.map.nodes.iter().any(|node| node.name == name && node.stays())
}

/// Checks that a node can become the leader of a shard. Returns the node's name and its replica.
///
/// # Errors
/// A refusal if the node is down or has no replica that could lead.
pub(crate) fn transfer(
    state: &SystemState,
    observed: &Observations,
    shard: ShardId,
    name: &str,
) -> Result<(String, ReplicaInfo), Failure> {
    let node = find_node(state, name)?;
    let Some(info) = state.map.shard(shard) else {
        return refuse(RefusalCode::NotFound, format!("there is no shard {shard}"));
    };
    let voter = info.voters().find(|replica| replica.node == node.id);
    let Some(replica) = voter.filter(|replica| replica.role == shkv_proto::map::ReplicaRole::Voter) else {
        return refuse(RefusalCode::Conflict, format!("{} has no replica of shard {shard} that could lead", node.name));
    };
    if observed.nodes.get(&node.id).is_none_or(|report| report.health != NodeHealth::Up) {
        return refuse(RefusalCode::Conflict, format!("{} does not answer", node.name));
    }
    Ok((node.name.clone(), *replica))
}

/// Returns the id that a new keyspace with this name gets.
pub(crate) fn new_keyspace_id(map: &Map, name: &str) -> KeyspaceId {
    HashFunction::for_new(name, map).next_id(map)
}

/// Creates a keyspace. Its shards are placed on nodes that are up, with as many copies as these nodes allow.
///
/// # Errors
/// A refusal, without any change.
pub(crate) fn create_keyspace(
    state: &mut SystemState,
    observed: &Observations,
    name: &str,
    replicas: u32,
    shards: &[NewShard],
) -> Result<Vec<String>, Failure> {
    create_with_id(state, observed, new_keyspace_id(&state.map, name), name, replicas, shards)
}

/// Creates a keyspace that is partitioned by slots.
///
/// # Errors
/// A refusal, without any change.
pub(crate) fn create_with_slots(
    state: &mut SystemState,
    observed: &Observations,
    name: &str,
    replicas: u32,
    shards: &[NewShard],
) -> Result<Vec<String>, Failure> {
    if shards.iter().any(|new| matches!(new.part, Part::Range { .. })) {
        return refuse(RefusalCode::Malformed, format!("keyspace {name:?} can have slots or key ranges, but not both"));
    }
    create_with_id(state, observed, HashFunction::Slots.next_id(&state.map), name, replicas, shards)
}

fn create_with_id(
    state: &mut SystemState,
    observed: &Observations,
    id: KeyspaceId,
    name: &str,
    replicas: u32,
    shards: &[NewShard],
) -> Result<Vec<String>, Failure> {
    check_name("keyspace", name)?;
    let is_auto = shards.is_empty();
    let initial_shards = first_shards();
    let shards = if is_auto { &initial_shards } else { shards };
    let map = &state.map;
    if map.keyspace(name).is_some() {
        return refuse(RefusalCode::Exists, format!("keyspace {name:?} already exists"));
    }
    if replicas == 0 || replicas > REPLICAS_MAX {
        return refuse(
            RefusalCode::Malformed,
            format!("invalid number of copies: {replicas}; expected 1 to {REPLICAS_MAX}"),
        );
    }
    if map.keyspaces.len() >= MAP_KEYSPACES_MAX || map.shards.len() + shards.len() > MAP_SHARDS_MAX {
        let text = format!("a cluster has at most {MAP_KEYSPACES_MAX} keyspaces and {MAP_SHARDS_MAX} shards");
        return refuse(RefusalCode::Conflict, text);
    }
    let mut after = add_shards(state, observed, map.clone(), id, replicas, shards, &[])?;
    let database_0 = map
        .keyspace(REDIS_DATABASES[0])
        .filter(|_| is_used_by_redis(name) && observed.reason_to_spread_all(state).is_none());
    let wanted = database_0.and_then(|keyspace| observed.leader_of(map.shards_of(keyspace.id).next()?.id));
    for shard in after.shards.iter_mut().filter(|shard| shard.keyspace == id && shard.pinned.is_empty()) {
        homes::choose_first_leader(shard, wanted, state, &observed.round_trips);
    }
    after.keyspaces.push(KeyspaceInfo { id, name: name.to_owned(), replicas });
    after.next_keyspace = KeyspaceId(id.0 + 1);
    if let Err(error) = after.check() {
        return refuse(RefusalCode::Malformed, format!("keyspace {name:?}: {error}"));
    }
    // Such a shard would refuse all puts, and may not even be able to store its first election.
    let lacks_space = |shard: &ShardInfo| {
        2 * shard.replicas.iter().filter(|replica| observed.has_full_disk(replica.node)).count() > shard.replicas.len()
    };
    if after.shards_of(id).any(lacks_space) {
        let text =
            format!("keyspace {name:?} would be stored mostly on full disks: delete rows, or add space or nodes");
        return refuse(RefusalCode::DiskFull, text);
    }
    state.first_revisions.record_creation(name, map.next_shard..after.next_shard, &after);
    state.map = after;
    if is_auto {
        auto_sharding::enable(state, id)?;
    }
    Ok(vec![name.to_owned()])
}

/// Creates a partitioned keyspace. If `shards` is empty, it gets one shard.
///
/// # Errors
/// A refusal, without any change.
pub(crate) fn create_partitioned(
    state: &mut SystemState,
    observed: &Observations,
    name: &str,
    replicas: u32,
    shards: &[NewShard],
    rule: &PartitionRule,
) -> Result<Vec<String>, Failure> {
    let one_shard = [NewShard { part: Part::all(), pinned: vec![] }];
    let shards = if shards.is_empty() { &one_shard[..] } else { shards };
    check_partitions(name, Some(&rule.separator), shards)?;
    let id = new_keyspace_id(&state.map, name);
    let names = create_keyspace(state, observed, name, replicas, shards)?;
    state.separators.insert(id, rule.separator.clone());
    if rule.auto {
        auto_sharding::enable(state, id)?;
    }
    Ok(names)
}

/// Checks that new shards contain only whole partitions, if the keyspace has a separator.
fn check_partitions(name: &str, separator: Option<&Separator>, shards: &[NewShard]) -> Result<(), Failure> {
    let Some(separator) = separator else { return Ok(()) };
    let checked = shards.iter().try_for_each(|new| separator.check_part(&new.part));
    checked.or_else(|error| refuse(RefusalCode::Malformed, format!("keyspace {name:?}: {error}")))
}

/// Returns the initial shards of a keyspace with automatic sharding.
fn first_shards() -> Vec<NewShard> {
    Part::hash_split(SHARDS_DEFAULT).into_iter().map(|part| NewShard { part, pinned: vec![] }).collect()
}

/// Returns the map with additional shards of a keyspace, placed on nodes that are up.
fn add_shards(
    state: &SystemState,
    observed: &Observations,
    mut after: Map,
    id: KeyspaceId,
    replicas: u32,
    shards: &[NewShard],
    sources: &[ShardId],
) -> Result<Map, Failure> {
    let map = &state.map;
    let is_up = |node: &&NodeInfo| {
        node.state == NodeState::Up
            && observed.nodes.get(&node.id).is_some_and(|report| report.health == NodeHealth::Up)
    };
    let mut loads = NodeLoads::of(&after, map.nodes.iter().filter(is_up))
        .without(map, sources)
        .with_full_disks(|node| observed.has_full_disk(node));
    // A balancer that has just started would place too few copies.
    let is_unknown = |report: &NodeReport| {
        report.health == NodeHealth::Suspect && report.status.is_none() && report.contacted_for < HEARTBEAT_TIME_MAX
    };
    if loads.len() < replicas as usize && observed.nodes.values().any(is_unknown) {
        let text = "this balancer waits for the first answers of some nodes".to_owned();
        return Err(Failure::Busy { retry_after_ms: FIRST_ANSWER_RETRY_MS, text });
    }
    for (at, new) in shards.iter().enumerate() {
        let pinned = pinned_names(state, at, &new.pinned)?;
        let count = placement::replication_factor(&pinned, replicas);
        if loads.len() == 0 {
            return refuse(RefusalCode::Conflict, format!("shard {at}: no node that could store it is up"));
        }
        let new_shard = |nodes: &[NodeId]| ShardInfo {
            pinned: pinned.clone(),
            ..ShardInfo::new(after.next_shard, id, new.part.clone(), nodes)
        };
        let nodes = placement::choose_nodes(&after, &new_shard(&[]), count, &mut loads);
        let placed = new_shard(&nodes);
        after.next_shard = ShardId(after.next_shard.0 + 1);
        after.shards.push(placed);
    }
    Ok(after)
}

/// Pins a shard to nodes. The controller then moves its replicas there.
///
/// # Errors
/// A refusal, without any change.
pub fn pin(state: &mut SystemState, shard: ShardId, nodes: &[String]) -> Result<Vec<String>, Failure> {
    if state.map.shard(shard).is_none_or(|info| info.keyspace == KeyspaceId::SYSTEM) {
        return refuse(RefusalCode::NotFound, format!("there is no shard {shard} that could be pinned"));
    }
    let nodes = pinned_names(state, shard.0 as usize, nodes)?;
    let is_other =
        |info: &ShardInfo| info.pinned.len() != nodes.len() || nodes.iter().any(|n| !info.pinned.contains(n));
    if let Some(info) = state.map.shards.iter_mut().find(|info| info.id == shard && is_other(info)) {
        info.pinned.clone_from(&nodes);
    }
    Ok(nodes)
}

/// Replaces some shards of a keyspace with new, empty ones.
///
/// # Errors
/// A refusal, without any change.
pub fn replace_shards(
    state: &mut SystemState,
    observed: &Observations,
    name: &str,
    remove: &[ShardId],
    shards: &[NewShard],
) -> Result<Vec<String>, Failure> {
    let Some(keyspace) = state.map.keyspace(name).cloned() else {
        return refuse(RefusalCode::NotFound, format!("there is no keyspace {name:?}"));
    };
    Job::Reshard.check_start(state, &keyspace)?;
    check_partitions(name, state.separators.get(&keyspace.id), shards)?;
    let mut after = state.map.clone();
    for shard in remove {
        if after.shard(*shard).is_none_or(|info| info.keyspace != keyspace.id) {
            return refuse(RefusalCode::NotFound, format!("keyspace {name:?} has no shard {shard}"));
        }
    }
    retire(&mut after, |info| remove.contains(&info.id));
    if after.shards.len() + shards.len() > MAP_SHARDS_MAX {
        return refuse(RefusalCode::Conflict, format!("a cluster has at most {MAP_SHARDS_MAX} shards"));
    }
    let after = add_shards(state, observed, after, keyspace.id, keyspace.replicas, shards, &[])?;
    if let Err(error) = after.check() {
        return refuse(RefusalCode::Malformed, format!("keyspace {name:?}: {error}"));
    }
    state.map = after;
    Ok(vec![name.to_owned()])
}

/// Reshards a keyspace into the `new_shards` parts, as requested by an operator, and disables its automatic sharding. If `new_shards` is
/// empty, enables automatic sharding instead.
///
/// # Errors
/// A refusal, without any change.
pub(crate) fn reshard_manually(
    state: &mut SystemState,
    observed: &Observations,
    name: &str,
    new_shards: &[NewShard],
) -> Result<Vec<String>, Failure> {
    let id = state.map.keyspace(name).map(|keyspace| keyspace.id);
    if id.is_some_and(|id| observed.etcd_keyspaces.contains(&id)) {
        let text = format!("keyspace {name:?} is an etcd keyspace, which has one revision and so one shard");
        return refuse(RefusalCode::Conflict, text);
    }
    pins::check_stays_pinned(&state.map, name, new_shards)?;
    match id {
        Some(id) if new_shards.is_empty() => auto_sharding::enable(state, id)?,
        _ => {
            reshard(state, observed, name, new_shards)?;
            state.autos.retain(|auto| Some(auto.keyspace) != id);
        }
    }
    Ok(vec![name.to_owned()])
}

/// Starts a reshard for automatic sharding, and records it or its refusal as an event.
pub(super) fn reshard_automatically(
    state: &mut SystemState,
    observed: &Observations,
    name: &str,
    new_shards: &[NewShard],
) {
    if let Some(id) = state.map.keyspace(name).map(|info| info.id).filter(|id| observed.etcd_keyspaces.contains(id)) {
        return state.autos.retain(|auto| auto.keyspace != id); // it keeps its one shard
    }
    let count = new_shards.len();
    let text = match reshard(state, observed, name, new_shards) {
        Ok(_) => {
            format!("keyspace {name} is resharded to {count} shards, because of its load and size, or for new nodes")
        }
        Err(failure) => format!("keyspace {name} needs {count} shards, but cannot be resharded: {failure}"),
    };
    state.note(observed.unix_s, text);
}

/// Starts a reshard of a keyspace into the `new_shards` parts. A shard whose part is in `new_shards` is kept; the rows of the other shards
/// move to new shards.
///
/// # Errors
/// A refusal, without any change.
pub(crate) fn reshard(
    state: &mut SystemState,
    observed: &Observations,
    name: &str,
    new_shards: &[NewShard],
) -> Result<Vec<String>, Failure> {
    let Some(keyspace) = state.map.keyspace(name).cloned() else {
        return refuse(RefusalCode::NotFound, format!("there is no keyspace {name:?}"));
    };
    Job::Reshard.check_start(state, &keyspace)?;
    check_partitions(name, state.separators.get(&keyspace.id), new_shards)?;
    let (map, id) = (&state.map, keyspace.id);
    let stays = |info: &ShardInfo| new_shards.iter().any(|new| new.part == info.part);
    let old: Vec<ShardId> = map.shards_of(id).filter(|info| !stays(info)).map(|info| info.id).collect();
    let exists = |new: &&NewShard| map.shards_of(id).any(|info| info.part == new.part);
    let new: Vec<NewShard> = new_shards.iter().filter(|new| !exists(new)).cloned().collect();
    if old.is_empty() && new.is_empty() {
        return Ok(vec![name.to_owned()]);
    }
    if map.shards.len() + new.len() > MAP_SHARDS_MAX {
        return refuse(RefusalCode::Conflict, format!("a cluster has at most {MAP_SHARDS_MAX} shards"));
    }
    capacity::check(map, observed, &old, new.len(), keyspace.replicas)?;
    let staging = HashFunction::of(id).next_id(map);
    let first = map.next_shard;
    let mut after = add_shards(state, observed, map.clone(), staging, keyspace.replicas, &new, &old)?;
    after.next_keyspace = KeyspaceId(staging.0 + 1);
    let new = after.shards.iter().filter(|info| info.id >= first).map(|info| info.id).collect();
    let reshard = Reshard::new(id, staging, (old, new), observed.unix_s);
    let mut switched = after.clone();
    reshard.switch(&mut switched);
    if let Err(error) = switched.check() {
        return refuse(RefusalCode::Malformed, format!("keyspace {name:?}: {error}"));
    }
    state.map = after;
    let previous = state.reshards.iter().position(|other| other.keyspace == id).map(|at| state.reshards.remove(at));
    state.reshards.push(reshard.after(previous.as_ref()));
    state.reshards.sort_unstable_by_key(|reshard| reshard.keyspace);
    Ok(vec![name.to_owned()])
}

/// Aborts a reshard; the keyspace keeps its current shards.
///
/// # Errors
/// A refusal, without any change: no reshard is in progress, or the new shards already serve.
pub(crate) fn stop_reshard(
    state: &mut SystemState,
    observed: &Observations,
    name: &str,
) -> Result<Vec<String>, Failure> {
    let Some(id) = state.map.keyspace(name).map(|keyspace| keyspace.id) else {
        return refuse(RefusalCode::NotFound, format!("there is no keyspace {name:?}"));
    };
    let Some(at) = state.reshards.iter().position(|it| it.keyspace == id && it.opened_unix_s.is_none()) else {
        return refuse(RefusalCode::Conflict, format!("no reshard of keyspace {name:?} is in progress"));
    };
    if state.reshards[at].is_switched {
        return refuse(RefusalCode::Conflict, format!("keyspace {name:?} already uses its new shards"));
    }
    let reshard = state.reshards.remove(at);
    reshard.abort(&mut state.map);
    state.note(observed.unix_s, format!("keyspace {name} keeps its shards: an operator stopped the reshard"));
    Ok(vec![name.to_owned()])
}

/// Returns the names of the nodes to which a shard is to be pinned. They may be given by name or id.
fn pinned_names(state: &SystemState, shard: usize, nodes: &[String]) -> Result<Vec<String>, Failure> {
    if nodes.len() > PINNED_MAX {
        return refuse(RefusalCode::Malformed, format!("shard {shard} is pinned to more than {PINNED_MAX} nodes"));
    }
    let mut names = Vec::with_capacity(nodes.len());
    for node in nodes {
        let name = &find_node(state, node)?.name;
        if names.contains(name) {
            return refuse(RefusalCode::Malformed, format!("shard {shard} is pinned to {name:?} twice"));
        }
        names.push(name.clone());
    }
    Ok(names)
}

/// Removes a keyspace with all its rows.
///
/// # Errors
/// A refusal, without any change.
pub(crate) fn drop_keyspace(state: &mut SystemState, name: &str) -> Result<Vec<String>, Failure> {
    let Some(id) = state.map.keyspace(name).map(|keyspace| keyspace.id) else {
        return refuse(RefusalCode::NotFound, format!("there is no keyspace {name:?}"));
    };
    if name == DEFAULT_KEYSPACE {
        return refuse(
            RefusalCode::Conflict,
            format!("keyspace {name:?} cannot be deleted: clients use it unless they name another"),
        );
    }
    state.map.keyspaces.retain(|keyspace| keyspace.id != id);
    for reshard in state.reshards.extract_if(.., |reshard| reshard.keyspace == id) {
        reshard.abort(&mut state.map);
    }
    state.autos.retain(|auto| auto.keyspace != id);
    state.separators.remove(&id);
    state.quotas.remove(name);
    state.swaps.remove(&id);
    state.restores.remove(&id);
    retire(&mut state.map, |shard| shard.keyspace == id);
    Ok(vec![name.to_owned()])
}

/// Returns whether a node registers with the address that the map already has, so that the address need not be checked.
pub(crate) fn has_same_addr(state: &SystemState, join: &Join) -> bool {
    state.map.node(join.id).is_some_and(|node| node.addr == join.addr)
}

/// Returns another node of the map that has the address or the name of the joining node.
pub(crate) fn conflicting_node<'a>(state: &'a SystemState, join: &Join) -> Option<&'a NodeInfo> {
    let conflicts = |node: &&NodeInfo| {
        node.addr == join.addr || (node.name == join.name && !matches!(node.state, NodeState::Replaced(_)))
    };
    state.map.nodes.iter().filter(|node| node.id != join.id).find(conflicts)
}

/// Returns the response to a joining node that would replace `other`, which may still be alive.
pub(crate) fn retry_while_suspect(other: &NodeInfo) -> Failure {
    let text = format!(
        "node {} ({}) at {} stopped responding a short time ago; it can be replaced when it counts as down",
        other.name, other.id, other.addr
    );
    Failure::Busy { retry_after_ms: SUSPECT_RETRY_MS, text }
}

/// Checks that a new node on another machine can reach the existing nodes.
///
/// # Errors
/// [`Failure::Busy`] until all nodes advertise an address that other machines can reach.
pub(crate) fn check_reachable(state: &SystemState, join: &Join) -> Result<(), Failure> {
    let is_unreachable = |node: &&NodeInfo| addr::is_loopback(&node.addr) || addr::check(&node.addr).is_err();
    match state.map.nodes.iter().filter(|node| node.stays()).find(is_unreachable) {
        Some(node) if state.map.node(join.id).is_none() => {
            let text = format!(
                "node {} has the address {}, which other machines cannot reach; restart it with --advertise and an address that they reach",
                node.name, node.addr
            );
            Err(Failure::Busy { retry_after_ms: SUSPECT_RETRY_MS, text })
        }
        Some(_) | None => Ok(()),
    }
}

/// Registers a node, or updates its address.
///
/// # Errors
/// A refusal, or [`Failure::Busy`] while the node to be replaced may still be alive. The state is then unchanged.
pub(crate) fn join(state: &mut SystemState, observed: &Observations, join: &Join) -> Result<(), Failure> {
    let cluster = state.map.cluster;
    if join.cluster.is_some_and(|other_cluster| other_cluster != cluster) {
        let other_cluster = join.cluster.map_or(String::new(), |id| id.to_string());
        let text = format!("node {} is of cluster {other_cluster}, this is cluster {cluster}", join.name);
        return refuse(RefusalCode::WrongCluster, text);
    }
    if let Some(removed) = state.removed_nodes.iter().find(|removed| removed.id == join.id) {
        let text =
            format!("node {} ({}) no longer belongs to the cluster: {}", removed.name, removed.id, removed.reason);
        return refuse(RefusalCode::Retired, text);
    }
    check_name("node", &join.name)?;
    if let Err(error) = addr::check(&join.addr).and_then(|()| check_options(&options_of(join))) {
        return refuse(RefusalCode::Malformed, error);
    }
    let health = |node: &NodeInfo| observed.nodes.get(&node.id).map_or(NodeHealth::Down, |report| report.health);
    let uses_same_addr =
        |node: &&NodeInfo| node.addr == join.addr && node.id != join.id && health(node) != NodeHealth::Down;
    if let Some(other) = state.map.nodes.iter().find(uses_same_addr) {
        if health(other) == NodeHealth::Suspect {
            return Err(retry_while_suspect(other));
        }
        let text =
            format!("{} is the address of {} ({}); two nodes cannot share an address", join.addr, other.name, other.id);
        return refuse(RefusalCode::Conflict, text);
    }
    let state_before = state.map.node(join.id).map(|node| node.state);
    if let Some(NodeState::Replaced(by)) = state_before {
        let is_on_node = |replica: &ReplicaInfo| replica.node == join.id;
        if !state.map.shards.iter().any(|shard| shard.replicas.iter().any(is_on_node)) {
            let text = format!("node {} ({}) was replaced by node {by}", join.name, join.id);
            return refuse(RefusalCode::Retired, text);
        }
        // Its replicas are still members of their Raft groups, so it continues to serve them until they have moved.
        register(state, join, NodeState::Replaced(by));
        return Ok(());
    }
    let is_namesake = |node: &&mut NodeInfo| {
        node.name == join.name && node.id != join.id && !matches!(node.state, NodeState::Replaced(_))
    };
    let namesake = state.map.nodes.iter_mut().find(is_namesake);
    if let Some(other) = namesake {
        let health = health(other);
        if health == NodeHealth::Suspect && state_before.is_none() {
            return Err(retry_while_suspect(other));
        }
        if health != NodeHealth::Down || state_before.is_some() {
            let text = format!(
                "a node named {} already exists ({} at {}); choose another name, or stop that node permanently",
                other.name, other.id, other.addr
            );
            return refuse(RefusalCode::Exists, text);
        }
    }
    if let Some(before) = state_before {
        register(state, join, before);
        return Ok(());
    }
    if state.map.nodes.len() >= MAP_NODES_MAX {
        return refuse(RefusalCode::Conflict, format!("a cluster has at most {MAP_NODES_MAX} nodes"));
    }
    if let Some(pending) = state.pending_nodes.get(&join.name) {
        if pending.instance != join.instance {
            let text = format!("a node named {} is already being started; choose another name", join.name);
            return refuse(RefusalCode::Exists, text);
        }
        if pending.cancelled {
            return refuse(RefusalCode::Conflict, format!("a node named {} is being removed", join.name));
        }
        state.pending_nodes.remove(&join.name);
    }
    if let Some(other) = state.map.nodes.iter_mut().find(is_namesake) {
        other.state = NodeState::Replaced(join.id);
    }
    let at = state.map.nodes.partition_point(|node| node.id < join.id);
    state.map.nodes.insert(at, info_of(join, NodeState::Joining));
    Ok(())
}

fn options_of(join: &Join) -> NodeOptions {
    let Join { addr_outside, domain, capacity, instance, .. } = join.clone();
    NodeOptions { addr_outside, domain, capacity, instance }
}

fn check_options(options: &NodeOptions) -> Result<(), String> {
    if options.capacity == 0 || options.capacity > CAPACITY_MAX {
        return Err(format!("invalid capacity {}: expected 1 to {CAPACITY_MAX}", options.capacity));
    }
    if options.domain.len() > NAME_BYTES_MAX || options.instance.len() > NAME_BYTES_MAX * 2 {
        return Err("the failure domain's or the instance's name is too long".into());
    }
    options.addr_outside.iter().try_for_each(|addr| addr::check(addr))
}

/// Copies the options that a node reports into its entry of the map, if they are valid. A node that a balancer only lists never
/// registers, so the map would not get them otherwise.
pub(crate) fn adopt_options(node: &mut NodeInfo, options: &NodeOptions) {
    if check_options(options).is_err() {
        return;
    }
    node.addr_outside.clone_from(&options.addr_outside);
    node.domain.clone_from(&options.domain);
    node.capacity = options.capacity;
    // The controller may have recorded an instance that the node was not started with.
    if !options.instance.is_empty() {
        node.instance.clone_from(&options.instance);
    }
}

/// Updates the address and other attributes of an existing node.
fn register(state: &mut SystemState, join: &Join, node_state: NodeState) {
    if let Some(node) = state.map.nodes.iter_mut().find(|node| node.id == join.id) {
        *node = info_of(join, node_state);
    }
}

fn info_of(join: &Join, state: NodeState) -> NodeInfo {
    NodeInfo {
        id: join.id,
        name: join.name.clone(),
        addr: join.addr.clone(),
        addr_outside: join.addr_outside.clone(),
        domain: join.domain.clone(),
        capacity: join.capacity,
        instance: join.instance.clone(),
        state,
    }
}
