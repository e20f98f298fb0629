//! Plans the controller's next actions. Pure: from the state of the system shard and the status of the nodes it computes a change of that
//! state, and the steps that carry out changes that are already stored.
//!
//! A replica moves in steps, each of which is written into the map before it is carried out, so that any later controller can continue: a
//! learner is added to the map, and the replica that it replaces is marked as leaving; the learner is created on its node; the group adds
//! it; it is filled; one joint configuration change promotes it and removes the other (Ongaro and Ousterhout, "In search of an
//! understandable consensus algorithm", 2014, section 6); the map is updated; the removed replica is deleted. Each step is idempotent,
//! and none is started before the group has completed the previous one.

mod full_disks;
mod gathering;
mod instances;
mod leader_balance;
mod repairs;
mod replication;
mod reshards;
mod unused_shards;

pub(crate) use instances::{free_instance, instance_of};

use super::placement::{self, NodeLoads};
use super::{admin, pins};
use crate::distances::PairTimes;
use crate::system_rows::{PendingNode, SystemState};
use shkv_proto::map::{NodeInfo, NodeState, ReplicaInfo, ReplicaRole, ShardInfo};
use shkv_proto::message::{
    ChangeReplicas, CopyShards, CopyShardsDone, GroupStatus, NodeCapacity, NodeHealth, NodeLoad, NodeOptions,
    NodeStatus, RemovedNode, ReplicaStatus,
};
use shkv_proto::{NodeId, ReplicaId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of learners that are filled concurrently.
const MOVES_MAX: usize = 32;
/// Maximum number of learners that are filled concurrently on one node.
const MOVES_PER_NODE_MAX: usize = 4;
/// Log entries that a learner may lag behind when it is promoted.
const CAUGHT_UP_ENTRIES: u64 = 64;
/// Additional time after `replace_after` before replicas move away from a silent node that the provisioner can replace. This gives the new
/// node time to start.
const REPLACEMENT_TIME: Duration = Duration::from_secs(60);

/// The status of a node, from its answers to heartbeats.
#[derive(Clone, Debug)]
pub(crate) struct NodeReport {
    /// Whether it is up, suspect or down.
    pub(crate) health: NodeHealth,
    /// How long it has been silent, excluding periods in which this balancer could not have received an answer.
    pub(crate) silent_for: Duration,
    /// Time since the first heartbeat was sent to it.
    pub(crate) contacted_for: Duration,
    /// Its last status, however old.
    pub(crate) status: Option<NodeStatus>,
    /// Its last shard statistics.
    pub(crate) load: Option<Arc<NodeLoad>>,
    /// The options that it was started with.
    pub(crate) options: Option<NodeOptions>,
    /// Its last report of its processors.
    pub(crate) capacity: Option<NodeCapacity>,
    /// The disk space of its rows.
    pub(crate) rows_disk_bytes: Option<u64>,
    /// The number of requests that it has received without a balancer.
    pub(crate) direct_requests: Option<u64>,
}

/// The planner's input apart from the state of the system shard.
#[derive(Clone, Debug, Default)]
pub struct Observations {
    /// The status of each node.
    pub(crate) nodes: BTreeMap<NodeId, NodeReport>,
    /// The provisioner's instances, with whether they run.
    pub(crate) instances: BTreeMap<String, bool>,
    /// Whether the provisioner can start nodes.
    pub(crate) can_start: bool,
    /// How long a node must be silent before it is replaced.
    pub(crate) replace_after: Duration,
    /// Nodes that should not lead: their clock is wrong, so rows would expire at the wrong time; their disk is slow; or some
    /// member cannot reach them.
    pub(crate) unfit_leaders: BTreeSet<NodeId>,
    /// The round trips by which leaders are placed.
    pub(crate) round_trips: PairTimes,
    pub(crate) longest_round_trip: Duration,
    /// Replicas that are not complete copies.
    pub(crate) lagging: BTreeSet<(ShardId, ReplicaId)>,
    /// The recently reported progress of target shards.
    pub(crate) copy_progress: BTreeMap<ShardId, CopyShardsDone>,
    /// The etcd keyspaces.
    pub(crate) etcd_keyspaces: BTreeSet<shkv_proto::KeyspaceId>,
    /// The keyspaces with a history or a snapshot.
    pub(crate) keyspaces_with_past: BTreeSet<shkv_proto::KeyspaceId>,
    /// The keyspaces of which a restore or an import has closed a shard.
    pub(crate) closed_keyspaces: BTreeSet<shkv_proto::KeyspaceId>,
    /// The current time in seconds since 1970, for events.
    pub(crate) unix_s: u64,
}

impl Observations {
    /// Returns whether a node has last reported that its disk is full.
    pub(crate) fn has_full_disk(&self, node: NodeId) -> bool {
        self.nodes.get(&node).and_then(|report| report.status.as_ref()).is_some_and(|status| status.disk_full)
    }

    /// Returns why the leaders of all keyspaces are spread, if they are.
    pub(crate) fn reason_to_spread_all(&self, state: &SystemState) -> Option<&'static str> {
        let up = self.nodes.values().filter(|report| report.health == NodeHealth::Up);
        state.leaders.reason_to_spread_all(up.map(|report| report.capacity))
    }

    /// Returns a node that is up, and has last reported that it leads a shard.
    pub(crate) fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        let leads = |status: &NodeStatus| status.replicas.iter().any(|replica| replica.shard == shard && replica.leads);
        let mut up = self.nodes.iter().filter(|(_, report)| report.health == NodeHealth::Up);
        up.find(|(_, report)| report.status.as_ref().is_some_and(leads)).map(|(node, _)| *node)
    }

    /// Returns the bytes of a shard's rows, if a node reports them.
    pub(crate) fn bytes_of(&self, shard: ShardId) -> Option<u64> {
        let loads = self.nodes.values().filter_map(|report| report.load.as_ref());
        loads.flat_map(|load| &load.shards).filter(|load| load.shard == shard).filter_map(|load| load.bytes).max()
    }

    /// Returns the estimated number of rows of a shard.
    pub(crate) fn rows_of(&self, shard: ShardId) -> Option<u64> {
        let loads = self.nodes.values().filter_map(|report| report.load.as_ref());
        loads.flat_map(|load| &load.shards).filter(|load| load.shard == shard).map(|load| load.rows).max()
    }
}

/// An action of a node or of the provisioner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Creates the replica of a shard on a node.
    Create(ShardId, NodeId),
    /// Requests a configuration change from the leader of a shard.
    Change(ShardId, NodeId, ChangeReplicas),
    /// Requests the leader of a shard to transfer its leadership to a replica.
    Transfer(ShardId, NodeId, ReplicaId),
    /// Deletes a replica that no longer belongs to its shard.
    Remove(ShardId, NodeId, ReplicaId),
    /// Requests the leader of a target shard to copy from its source shards, and to report its progress.
    CopyShards(ShardId, NodeId, CopyShards),
    /// Starts the node with this name.
    Start(String),
    /// Removes an instance whose node no longer belongs to the cluster.
    RemoveInstance(String),
}

impl Step {
    /// Returns the shard whose Raft group the step changes.
    fn group(&self) -> Option<ShardId> {
        match self {
            Self::Change(shard, ..) | Self::Transfer(shard, ..) => Some(*shard),
            Self::Create(..) | Self::Remove(..) | Self::CopyShards(..) | Self::Start(_) | Self::RemoveInstance(_) => {
                None
            }
        }
    }
}

/// The next actions of the controller.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The new state of the system shard; unchanged if there is nothing to write.
    pub(crate) after: SystemState,
    /// Steps to execute, if the state is unchanged.
    pub(crate) steps: Vec<Step>,
}

/// Computes the next actions.
pub(crate) fn plan(before: &SystemState, observed: &Observations) -> Plan {
    let nodes = before.map.nodes.iter();
    let evacuating: BTreeSet<NodeId> =
        nodes.clone().filter(|node| must_evacuate(node, observed)).map(|node| node.id).collect();
    let replicas = before.map.shards.iter().flat_map(|shard| &shard.replicas);
    let nodes_with_replicas = replicas.map(|replica| replica.node).collect();
    // Silent nodes count as usable: their copies are kept while no other node can take them. Joining nodes count, too: otherwise the
    // planner would remove a copy that a joining node could soon take.
    let is_usable = |node: &&NodeInfo| match node.state {
        NodeState::Up => true,
        NodeState::Joining => !evacuating.contains(&node.id),
        NodeState::Draining | NodeState::Leaving | NodeState::Replaced(_) => false,
    };
    let usable_nodes = nodes.filter(is_usable).count().max(1);
    let mut reported_replicas: BTreeMap<ShardId, Vec<(NodeId, &ReplicaStatus)>> = BTreeMap::new();
    for (node, report) in observed.nodes.iter().filter(|(_, report)| report.health == NodeHealth::Up) {
        for replica in report.status.iter().flat_map(|status| &status.replicas) {
            reported_replicas.entry(replica.shard).or_default().push((*node, replica));
        }
    }
    let mut planner = Planner {
        observed,
        before,
        after: before.clone(),
        steps: vec![],
        reported_replicas,
        evacuating,
        nodes_with_replicas,
        usable_nodes,
    };
    planner.plan_nodes();
    pins::replace_leaving_nodes(&mut planner.after.map);
    let mut catching_up = planner.learners_by_node();
    for shard in &before.map.shards {
        if !before.map.is_retired(shard) || planner.is_reshard_target(shard) {
            planner.plan_shard(shard, &mut catching_up);
        } else if !planner.is_reshard_source(shard) {
            planner.remove_unused_shard(shard);
        }
    }
    planner.plan_reshards();
    planner.rebalance(&mut catching_up);
    planner.delete_removed_replicas();
    planner.balance_leaders();
    planner.plan_instances();
    Plan { after: planner.after, steps: planner.steps }
}

/// Returns the replication factor of a shard, regardless of the number of nodes.
pub(crate) fn replication_factor(state: &SystemState, shard: &ShardInfo) -> usize {
    let reshard = state.reshards.iter().find(|reshard| reshard.staging == shard.keyspace);
    placement::copies_wanted(&state.map, shard, reshard.map_or(shard.keyspace, |reshard| reshard.keyspace))
}

/// Returns whether the provisioner can start a new node in place of this one.
fn is_replaceable(node: &NodeInfo, observed: &Observations) -> bool {
    observed.can_start && (!node.instance.is_empty() || observed.instances.contains_key(&node.name))
}

fn is_silent(node: NodeId, observed: &Observations, silence_min: Duration) -> bool {
    observed.nodes.get(&node).is_none_or(|report| report.health == NodeHealth::Down && report.silent_for >= silence_min)
}

/// Returns whether the replicas of a node must move to other nodes.
fn must_evacuate(node: &NodeInfo, observed: &Observations) -> bool {
    match node.state {
        NodeState::Draining | NodeState::Leaving | NodeState::Replaced(_) => true,
        NodeState::Joining | NodeState::Up => {
            let extra_time = if is_replaceable(node, observed) { REPLACEMENT_TIME } else { Duration::ZERO };
            is_silent(node.id, observed, observed.replace_after + extra_time)
        }
    }
}

struct Planner<'a> {
    observed: &'a Observations,
    before: &'a SystemState,
    after: SystemState,
    steps: Vec<Step>,
    /// The replicas reported by nodes whose health is `Up`, by shard.
    reported_replicas: BTreeMap<ShardId, Vec<(NodeId, &'a ReplicaStatus)>>,
    /// Nodes whose replicas must move to other nodes.
    evacuating: BTreeSet<NodeId>,
    /// Nodes with replicas in the map.
    nodes_with_replicas: BTreeSet<NodeId>,
    /// Number of nodes that can keep copies.
    usable_nodes: usize,
}

/// The leader of a shard and the group's state that it reports.
struct LeaderReport<'a> {
    node: NodeId,
    replica: ReplicaId,
    term: u64,
    committed: u64,
    group: &'a GroupStatus,
}

impl LeaderReport<'_> {
    /// Returns whether a replica is a member of the group.
    fn has(&self, id: ReplicaId) -> bool {
        self.group.voters.contains(&id) || self.group.learners.contains(&id) || self.group.outgoing.contains(&id)
    }

    /// Returns the last log index that a replica has acknowledged.
    fn matched(&self, id: ReplicaId) -> u64 {
        self.group.matched.iter().find(|(other, _)| *other == id).map_or(0, |(_, index)| *index)
    }

    /// Returns whether a replica lacks few entries. It must have acknowledged at least one entry, however short the log is.
    fn is_filled(&self, id: ReplicaId) -> bool {
        let matched = self.matched(id);
        matched > 0 && matched + CAUGHT_UP_ENTRIES >= self.committed
    }
}

impl<'a> Planner<'a> {
    fn health(&self, node: NodeId) -> NodeHealth {
        self.observed.nodes.get(&node).map_or(NodeHealth::Down, |report| report.health)
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.health(node) == NodeHealth::Up
    }

    fn evacuates(&self, node: &NodeInfo) -> bool {
        self.evacuating.contains(&node.id)
    }

    /// Returns whether replicas may be placed on a node.
    fn accepts_replicas(&self, node: &NodeInfo) -> bool {
        node.state == NodeState::Up && self.is_up(node.id)
    }

    fn loads(&self) -> NodeLoads {
        NodeLoads::of(&self.after.map, self.after.map.nodes.iter().filter(|node| self.accepts_replicas(node)))
            .with_full_disks(|node| self.observed.has_full_disk(node))
    }

    /// Returns whether a replica has caught up, so that it may vote or lead. A few entries can be many megabytes.
    fn is_complete(&self, shard: &ShardInfo, leader: &LeaderReport<'_>, id: ReplicaId) -> bool {
        leader.is_filled(id) && !self.observed.lagging.contains(&(shard.id, id))
    }

    fn note(&mut self, text: String) {
        self.after.note(self.observed.unix_s, text);
    }

    /// Plans which nodes have joined, are removed from the cluster, or are replaced.
    fn plan_nodes(&mut self) {
        for node in &mut self.after.map.nodes {
            let report = self.observed.nodes.get(&node.id).filter(|report| report.health == NodeHealth::Up);
            if let Some(options) = report.and_then(|report| report.options.as_ref()) {
                admin::adopt_options(node, options);
            }
        }
        self.name_instances();
        for node in &self.before.map.nodes {
            let has_replicas = self.nodes_with_replicas.contains(&node.id);
            match node.state {
                NodeState::Joining if self.is_member(node.id) => {
                    if let Some(info) = self.after.map.nodes.iter_mut().find(|info| info.id == node.id) {
                        info.state = NodeState::Up;
                        self.note(format!("{} ({}) has joined", node.name, node.id));
                    }
                }
                NodeState::Leaving if !has_replicas => self.remove_node(node, "removed by an operator".into()),
                NodeState::Replaced(by) if !has_replicas => self.remove_node(node, format!("replaced by node {by}")),
                NodeState::Up | NodeState::Joining
                    if is_replaceable(node, self.observed)
                        && is_silent(node.id, self.observed, self.observed.replace_after) =>
                {
                    self.start_replacement(node);
                }
                NodeState::Up
                | NodeState::Joining
                | NodeState::Draining
                | NodeState::Leaving
                | NodeState::Replaced(_) => {}
            }
        }
    }

    /// Returns whether a node is up and reports this cluster as its own.
    fn is_member(&self, node: NodeId) -> bool {
        let status = self.observed.nodes.get(&node).and_then(|report| report.status.as_ref());
        self.is_up(node) && status.is_some_and(|status| status.cluster == Some(self.before.map.cluster))
    }

    fn remove_node(&mut self, node: &NodeInfo, reason: String) {
        self.note(format!("{} ({}) no longer belongs to the cluster: {reason}", node.name, node.id));
        self.after.map.nodes.retain(|info| info.id != node.id);
        // A manually started node has no instance. An instance that merely has the same name must not be removed.
        let is_known = !node.instance.is_empty() || self.observed.instances.contains_key(&node.name);
        self.after.add_removed(RemovedNode {
            id: node.id,
            name: node.name.clone(),
            instance: if is_known { instance_of(node).to_owned() } else { String::new() },
            reason,
            at_unix_s: self.observed.unix_s,
        });
    }

    fn start_replacement(&mut self, node: &NodeInfo) {
        if self.after.pending_nodes.contains_key(&node.name) {
            return;
        }
        let instance = self.free_instance(&node.name);
        self.note(format!("{} ({}) is down; a new node is started in its place", node.name, node.id));
        let pending = PendingNode::new(node.name.clone(), instance);
        self.after.pending_nodes.insert(node.name.clone(), pending);
    }

    fn free_instance(&self, name: &str) -> String {
        free_instance(&self.after, name, |instance| self.observed.instances.contains_key(instance))
    }

    /// Returns, for each node, the number of its learners that still receive rows. Filled learners are not counted: the promotion of a
    /// filled learner may wait for a second learner, so the filled one must not prevent the second from being added.
    fn learners_by_node(&self) -> BTreeMap<NodeId, usize> {
        let mut catching_up = BTreeMap::new();
        for shard in &self.before.map.shards {
            let leader = self.leader_report(shard);
            let is_filled = |id| leader.as_ref().is_some_and(|leader| self.is_complete(shard, leader, id));
            let learners = shard.replicas.iter().filter(|replica| replica.role == ReplicaRole::Learner);
            for replica in learners.filter(|replica| !is_filled(replica.id)) {
                *catching_up.entry(replica.node).or_default() += 1;
            }
        }
        catching_up
    }

    /// Returns the report of a shard's leader. Returns `None` if another replica reports a higher term, because that leader is deposed.
    fn leader_report(&self, shard: &ShardInfo) -> Option<LeaderReport<'a>> {
        let reported = self.reported_replicas.get(&shard.id)?;
        let (node, status) =
            reported.iter().filter(|(_, status)| status.leads).max_by_key(|(_, status)| status.term)?;
        let ReplicaStatus { replica, term, committed, .. } = **status;
        let leader = LeaderReport { node: *node, replica, term, committed, group: status.group.as_ref()? };
        let deposes = |other: &ReplicaStatus| {
            let Some(listed) = shard.replicas.iter().find(|listed| listed.id == other.replica) else { return false };
            // A voter may have raised its term just before the group removed it. The leader never hears of that term.
            let is_removed =
                listed.role != ReplicaRole::Learner && !leader.has(listed.id) && other.committed <= committed;
            other.term > term && !is_removed
        };
        (!reported.iter().any(|(_, other)| deposes(other))).then_some(leader)
    }

    fn has_replica(&self, node: NodeId, shard: ShardId, id: ReplicaId) -> bool {
        self.reported_replicas
            .get(&shard)
            .is_some_and(|reported| reported.iter().any(|(other, status)| *other == node && status.replica == id))
    }

    fn has_any_replica(&self, node: NodeId, shard: ShardId) -> bool {
        self.reported_replicas.get(&shard).is_some_and(|reported| reported.iter().any(|(other, _)| *other == node))
    }

    /// Continues the change of a shard that is in progress, or starts the next change that the shard needs.
    fn plan_shard(&mut self, shard: &ShardInfo, catching_up: &mut BTreeMap<NodeId, usize>) {
        let missing: Vec<&ReplicaInfo> = shard
            .replicas
            .iter()
            .filter(|replica| replica.role != ReplicaRole::Leaving && self.is_up(replica.node))
            .filter(|replica| !self.has_replica(replica.node, shard.id, replica.id))
            .collect();
        let leader = self.leader_report(shard);
        let (new, lost): (Vec<&ReplicaInfo>, Vec<&ReplicaInfo>) = missing.iter().partition(|replica| {
            replica.role == ReplicaRole::Learner || self.was_never_created(shard, replica.id, leader.as_ref())
        });
        // An earlier replica of the shard on the same node must be deleted first.
        let to_create = new.iter().filter(|replica| !self.has_any_replica(replica.node, shard.id));
        let to_create: Vec<Step> = to_create.map(|replica| Step::Create(shard.id, replica.node)).collect();
        self.steps.extend(to_create);
        let Some(leader) = leader else { return };
        if !leader.group.outgoing.is_empty() {
            return;
        }
        let lost = self.lost_replica(shard, &leader, &lost).or_else(|| self.outgrown_replica(shard, &leader));
        if self.sync_with_group(shard, &leader, lost) || self.remove_unlisted_members(shard, &leader) {
            return;
        }
        let is_busy = shard.replicas.iter().any(|replica| replica.role != ReplicaRole::Voter);
        if is_busy {
            if !self.abandon_learners(shard, &leader) && !self.add_missing_learner(shard, catching_up) {
                self.continue_change(shard, &leader);
            }
        } else if new.is_empty() {
            self.start_change(shard, &leader, catching_up);
        }
    }

    /// Updates the map to the actual members of the group. Returns whether anything has changed.
    fn sync_with_group(&mut self, shard: &ShardInfo, leader: &LeaderReport<'_>, lost: Option<ReplicaId>) -> bool {
        let Some(info) = self.after.map.shards.iter_mut().find(|info| info.id == shard.id) else { return false };
        for replica in &mut info.replicas {
            replica.role = match replica.role {
                ReplicaRole::Learner if leader.group.voters.contains(&replica.id) => ReplicaRole::Voter,
                ReplicaRole::Voter if leader.group.learners.contains(&replica.id) => ReplicaRole::Learner,
                role => role,
            };
        }
        // Drops replicas that are no longer in the group, for example because of a delayed request, and the replica `lost`, which is
        // missing on its node. If the shard still needs them, they are replaced by replicas with new ids.
        let is_in_group = |id| leader.has(id) && lost != Some(id);
        info.replicas.retain(|replica| replica.role == ReplicaRole::Learner || is_in_group(replica.id));
        info.replicas != shard.replicas
    }

    /// Removes group members that the map no longer lists. They exist if a step was abandoned while its request was in flight. Returns
    /// whether there are any.
    fn remove_unlisted_members(&mut self, shard: &ShardInfo, leader: &LeaderReport<'_>) -> bool {
        let is_stray =
            |id: &ReplicaId| *id < shard.next_replica && shard.replicas.iter().all(|replica| replica.id != *id);
        let members = leader.group.voters.iter().chain(&leader.group.learners);
        let strays: Vec<ReplicaId> = members.copied().filter(is_stray).collect();
        if strays.is_empty() {
            return false;
        }
        if strays.contains(&leader.replica) {
            if let Some(next_leader) = self.successor(shard, leader, &strays) {
                self.steps.push(Step::Transfer(shard.id, leader.node, next_leader));
            }
        } else if self.has_quorum(shard, leader, &[], &strays) {
            let change =
                ChangeReplicas { from: leader.group.voters.clone(), remove: strays, ..ChangeReplicas::default() };
            self.steps.push(Step::Change(shard.id, leader.node, change));
        } else {
            self.relist_voters(shard, leader, &strays);
        }
        true
    }

    /// Returns the best successor of a leader that is removed: the voter with the longest log that is up and stays.
    fn successor(&self, shard: &ShardInfo, leader: &LeaderReport<'_>, leaving: &[ReplicaId]) -> Option<ReplicaId> {
        let voters = shard.replicas.iter().filter(|replica| leader.group.voters.contains(&replica.id));
        let candidates = voters.filter(|replica| replica.role == ReplicaRole::Voter && !leaving.contains(&replica.id));
        candidates
            .filter(|replica| self.is_up(replica.node))
            .max_by_key(|replica| leader.matched(replica.id))
            .map(|replica| replica.id)
    }

    /// Returns whether a majority of voters is up after some are promoted and some removed.
    fn has_quorum(
        &self,
        shard: &ShardInfo,
        leader: &LeaderReport<'_>,
        promoted: &[ReplicaId],
        removed: &[ReplicaId],
    ) -> bool {
        let voters: BTreeSet<ReplicaId> =
            leader.group.voters.iter().chain(promoted).copied().filter(|id| !removed.contains(id)).collect();
        let live =
            shard.replicas.iter().filter(|replica| voters.contains(&replica.id) && self.is_up(replica.node)).count();
        live * 2 > voters.len()
    }

    /// Abandons learners on nodes that can no longer take them, or that must start again, and keeps the replicas that they were to
    /// replace. Returns whether there are any.
    fn abandon_learners(&mut self, shard: &ShardInfo, leader: &LeaderReport<'_>) -> bool {
        let abandoned: Vec<ReplicaId> = shard
            .replicas
            .iter()
            .filter(|replica| replica.role == ReplicaRole::Learner)
            .filter(|replica| self.is_futile_learner(shard, leader, replica))
            .map(|replica| replica.id)
            .collect();
        if abandoned.is_empty() {
            return false;
        }
        self.reinstate(shard, leader);
        abandoned.iter().for_each(|id| self.mark_leaving(shard.id, *id));
        true
    }

    /// Turns leaving replicas back into voters if the group has not removed them yet.
    fn reinstate(&mut self, shard: &ShardInfo, leader: &LeaderReport<'_>) {
        let Some(info) = self.after.map.shards.iter_mut().find(|info| info.id == shard.id) else { return };
        for replica in &mut info.replicas {
            if replica.role == ReplicaRole::Leaving && leader.group.voters.contains(&replica.id) {
                replica.role = ReplicaRole::Voter;
            }
        }
    }

    /// Plans the next step of a shard whose replicas are changing.
    fn continue_change(&mut self, shard: &ShardInfo, leader: &LeaderReport<'_>) {
        let by_role = |role| shard.replicas.iter().filter(move |replica| replica.role == role);
        let group = leader.group;
        let to_add: Vec<(ReplicaId, NodeId)> = by_role(ReplicaRole::Learner)
            .filter(|replica| {
                !group.learners.contains(&replica.id) && self.has_replica(replica.node, shard.id, replica.id)
            })
            .map(|replica| (replica.id, replica.node))
            .collect();
        if !to_add.is_empty() {
            let learn = ChangeReplicas { from: group.voters.clone(), learn: to_add, ..ChangeReplicas::default() };
            return self.steps.push(Step::Change(shard.id, leader.node, learn));
        }
        let mut ready: Vec<ReplicaId> = by_role(ReplicaRole::Learner)
            .filter(|replica| {
                group.learners.contains(&replica.id)
                    && self.is_up(replica.node)
                    && self.is_complete(shard, leader, replica.id)
            })
            .map(|replica| replica.id)
            .collect();
        let waiting = by_role(ReplicaRole::Learner).count() - ready.len();
        let leaving: Vec<&ReplicaInfo> = by_role(ReplicaRole::Leaving).collect();
        // A leaving replica stays until the learner that replaces it is filled.
        let removable = leaving.len().saturating_sub(waiting);
        let mut remove: Vec<ReplicaId> = leaving.iter().map(|replica| replica.id).take(removable).collect();
        self.defer_even_promotion(shard, leader, &mut ready, &remove);
        if ready.is_empty() && remove.is_empty() {
            return;
        }
        let voters_after = group.voters.iter().chain(&ready).filter(|id| !remove.contains(id)).count();
        let removes_voter = remove.iter().any(|id| group.voters.contains(id));
        if removes_voter && voters_after < replication_factor(self.before, shard).min(self.usable_nodes) {
            return self.reinstate(shard, leader); // the learner that was to replace the voter no longer exists
        }
        if remove.contains(&leader.replica) {
            match self.successor(shard, leader, &remove) {
                Some(next_leader) => return self.steps.push(Step::Transfer(shard.id, leader.node, next_leader)),
                None if ready.is_empty() => return self.yield_to_repair(shard, leader),
                None => remove.clear(), // the learner becomes a voter first and then leader, before the old leader is removed
            }
        }
        if self.has_quorum(shard, leader, &ready, &remove) {
            let change = ChangeReplicas { from: group.voters.clone(), learn: vec![], promote: ready, remove };
            self.steps.push(Step::Change(shard.id, leader.node, change));
        } else {
            self.yield_to_repair(shard, leader);
        }
    }

    fn add_learner(&mut self, shard: ShardId, node: NodeId, catching_up: &mut BTreeMap<NodeId, usize>) {
        *catching_up.entry(node).or_default() += 1;
        if let Some(info) = self.after.map.shards.iter_mut().find(|info| info.id == shard) {
            info.replicas.push(ReplicaInfo { id: info.next_replica, node, role: ReplicaRole::Learner });
            info.next_replica = ReplicaId(info.next_replica.0 + 1);
        }
    }

    fn mark_leaving(&mut self, shard: ShardId, id: ReplicaId) {
        let info = self.after.map.shards.iter_mut().find(|info| info.id == shard);
        if let Some(replica) = info.and_then(|info| info.replicas.iter_mut().find(|replica| replica.id == id)) {
            replica.role = ReplicaRole::Leaving;
        }
    }

    /// Moves replicas to nodes with lower loads, unless a more urgent change is in progress.
    fn rebalance(&mut self, catching_up: &mut BTreeMap<NodeId, usize>) {
        // Waits while a node still has replicas to evacuate, is temporarily silent, is joining, or is being started. Does not wait for lost
        // nodes without replicas, or for joining nodes that do not answer.
        let is_urgent = |node: &NodeInfo| self.evacuates(node) && self.nodes_with_replicas.contains(&node.id);
        let is_silent = |node: &NodeInfo| node.state == NodeState::Up && !self.is_up(node.id) && !self.evacuates(node);
        let is_joining = |node: &NodeInfo| node.state == NodeState::Joining && self.is_up(node.id);
        let is_started = |pending: &PendingNode| !pending.cancelled && pending.error.is_none();
        if self.before.map.nodes.iter().any(|node| is_urgent(node) || is_silent(node) || is_joining(node))
            || (self.observed.can_start && self.before.pending_nodes.values().any(is_started))
        {
            return;
        }
        let copying = self.after.reshards.iter().filter(|reshard| !reshard.is_switched);
        let sources: Vec<ShardId> = copying.flat_map(|reshard| reshard.old.iter().copied()).collect();
        while catching_up.values().sum::<usize>() < MOVES_MAX {
            let mut loads = self.loads().without(&self.after.map, &sources);
            let full_nodes: Vec<NodeId> =
                loads.nodes().filter(|node| catching_up.get(node).is_some_and(|n| *n >= MOVES_PER_NODE_MAX)).collect();
            let is_stable = |shard: &ShardInfo| {
                !self.before.map.is_retired(shard)
                    && !sources.contains(&shard.id)
                    && shard.replicas.iter().all(|replica| replica.role == ReplicaRole::Voter)
                    && self.leader_report(shard).is_some()
            };
            let Some((shard, from, to)) = placement::next_move(&self.after.map, &loads, is_stable) else { return };
            if full_nodes.contains(&to) {
                return;
            }
            loads.add(to);
            loads.remove(from);
            let Some(replica) =
                self.after.map.shard(shard).and_then(|info| info.replica_on(from)).map(|replica| replica.id)
            else {
                return;
            };
            self.add_learner(shard, to, catching_up);
            self.mark_leaving(shard, replica);
        }
    }

    /// Plans the deletion of replicas that no longer belong to their shard. A replica is deleted if the map does not list it, its id is
    /// lower than the shard's next replica id, and the group has removed it, or if its whole shard was removed from the map. Ids are never
    /// reused, so an outdated map cannot cause the deletion of a replica that a newer map has added.
    fn delete_removed_replicas(&mut self) {
        let map = &self.before.map;
        for (node, report) in self.observed.nodes.iter().filter(|(_, report)| report.health == NodeHealth::Up) {
            let Some(status) = report.status.as_ref().filter(|status| status.cluster == Some(map.cluster)) else {
                continue;
            };
            for reported in &status.replicas {
                let is_stray = match map.shard(reported.shard) {
                    Some(shard) => {
                        reported.replica < shard.next_replica
                            && shard.replicas.iter().all(|replica| replica.id != reported.replica)
                            && self.leader_report(shard).is_some_and(|leader| !leader.has(reported.replica))
                    }
                    None => reported.shard < map.next_shard,
                };
                if is_stray {
                    self.steps.push(Step::Remove(reported.shard, *node, reported.replica));
                }
            }
        }
    }
}

mod missing_replicas;
#[cfg(test)]
pub(super) mod simulation;
#[cfg(test)]
mod tests;
