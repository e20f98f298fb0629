//! A simulated cluster for the planner's tests: groups that change like Raft groups, nodes that fail, and requests that are delayed or
//! duplicated.
//!
//! The planner keeps no state between calls, and the model plans again after each executed step. Every test therefore also covers a
//! failover of the controller after any step.

use super::*;
use crate::Bootstrap;
use crate::control::{admin, removal};
use crate::distances::PairTimes;
use crate::layout::first_map;
use shkv_proto::message::{AdminOptions, Failure, Join};
use shkv_proto::{ClusterId, Epoch, Map};

pub(in crate::control) const CLUSTER: ClusterId = ClusterId(7);
const REPLACE_AFTER: Duration = Duration::from_secs(10);
/// Time since the first heartbeat to the initial nodes, when a simulation starts.
const INITIAL_CONTACT_TIME: Duration = Duration::from_secs(60);
/// Number of log entries that a group commits per second.
const ENTRIES_COMMITTED_PER_S: u64 = 10;
/// Maximum number of log entries that a replica receives per second.
const ENTRIES_RECEIVED_PER_S: u64 = 400;
/// Number of progress requests after which a target shard has copied all rows.
const PROGRESS_REQUESTS_MIN: u32 = 3;

/// A simulated node.
#[derive(Clone, Debug, Default)]
pub(in crate::control) struct SimulatedNode {
    pub(in crate::control) live: bool,
    /// The silence during which the balancer still reports it as up.
    pub(in crate::control) unnoticed_for: Duration,
    pub(in crate::control) silent_for: Duration,
    pub(in crate::control) contacted_for: Duration,
    pub(in crate::control) replicas: BTreeMap<ShardId, ReplicaId>,
    pub(in crate::control) deleted: BTreeSet<(ShardId, ReplicaId)>,
    pub(in crate::control) capacity: Option<NodeCapacity>,
    pub(in crate::control) load: Option<Arc<NodeLoad>>,
}

/// A simulated Raft group.
#[derive(Clone, Debug)]
pub(in crate::control) struct Group {
    pub(in crate::control) leader: Option<ReplicaId>,
    pub(in crate::control) term: u64,
    pub(in crate::control) voters: BTreeSet<ReplicaId>,
    pub(in crate::control) learners: BTreeSet<ReplicaId>,
    pub(in crate::control) replica_nodes: BTreeMap<ReplicaId, NodeId>,
    pub(in crate::control) matched: BTreeMap<ReplicaId, u64>,
    pub(in crate::control) committed: u64,
}

/// The request for a planned step. It contains the data from the time of planning, because it may arrive after the state has changed.
#[derive(Clone, Debug)]
pub(in crate::control) enum Request {
    Create(ShardId, NodeId, ReplicaId, u32),
    Other(Step),
}

#[derive(Clone, Debug)]
pub(in crate::control) struct Model {
    pub(in crate::control) state: SystemState,
    pub(in crate::control) nodes: BTreeMap<NodeId, SimulatedNode>,
    pub(in crate::control) groups: BTreeMap<ShardId, Group>,
    pub(in crate::control) instances: BTreeMap<String, bool>,
    pub(in crate::control) can_start: bool,
    /// Requests that may arrive late or twice. Each is stored with the group's term at the time of sending, and with the number of steps
    /// after which it is dropped. A request has no effect in a later term.
    delayed: Vec<(Request, u64, u32)>,
    /// The last received status of each node, which may be outdated.
    pub(in crate::control) last_status: BTreeMap<NodeId, NodeStatus>,
    pub(in crate::control) random_state: u64,
    pub(in crate::control) unix_s: u64,
    next_node: u64,
    /// Minimum number of voters that every group must have.
    pub(in crate::control) voters_min: usize,
    /// Coordinator shards that participants may still query for the outcome of a batch. Once retired, they must keep their replicas.
    pub(in crate::control) unfinished: BTreeSet<ShardId>,
    pub(in crate::control) transfers: usize,
    pub(in crate::control) unfit_leaders: BTreeSet<NodeId>,
    pub(in crate::control) round_trips: PairTimes,
    /// Number of progress requests for each target shard of a reshard.
    progress_requests: BTreeMap<ShardId, u32>,
    /// The last actions, for failure messages.
    trace: Vec<String>,
}

pub(in crate::control) fn node(n: u64) -> NodeId {
    NodeId(n * 1_000)
}

pub(in crate::control) fn join_of(id: NodeId, name: &str, instance: &str) -> Join {
    Join {
        cluster: None,
        id,
        name: name.into(),
        addr: format!("h{id}:1"),
        addr_outside: None,
        domain: String::new(),
        capacity: 100,
        instance: instance.into(),
    }
}

impl Model {
    /// Creates a cluster with the nodes 1 to `count` in its initial layout.
    pub(in crate::control) fn new(count: u64, shards: u32, replicas: u32) -> Self {
        let info = |n: u64| NodeInfo::new(node(n), format!("Server{n}"), format!("h{n}:1"));
        let nodes: Vec<NodeInfo> = (1..=count).map(info).collect();
        let mut map = first_map(CLUSTER, &nodes, Bootstrap { shards, replicas });
        map.epoch = Epoch(1);
        let mut model = Self {
            nodes: nodes
                .iter()
                .map(|node| {
                    (
                        node.id,
                        SimulatedNode { live: true, contacted_for: INITIAL_CONTACT_TIME, ..SimulatedNode::default() },
                    )
                })
                .collect(),
            groups: BTreeMap::new(),
            instances: BTreeMap::new(),
            can_start: false,
            delayed: vec![],
            last_status: BTreeMap::new(),
            random_state: 1,
            unix_s: 1_000_000,
            next_node: 100,
            voters_min: (replicas as usize).min(count as usize).min(placement::SYSTEM_REPLICAS_MIN as usize),
            unfinished: BTreeSet::new(),
            transfers: 0,
            unfit_leaders: BTreeSet::new(),
            round_trips: PairTimes::default(),
            progress_requests: BTreeMap::new(),
            trace: vec![],
            state: SystemState::of(map.clone()),
        };
        for shard in &map.shards {
            for replica in &shard.replicas {
                model.act(Request::Create(shard.id, replica.node, replica.id, shard.founders));
            }
        }
        model.report_statuses(1);
        model
    }

    /// Returns a pseudorandom number below `bound`, the same in each run (xorshift, after Marsaglia, 2003).
    pub(in crate::control) fn random(&mut self, bound: usize) -> usize {
        self.random_state ^= self.random_state << 13;
        self.random_state ^= self.random_state >> 7;
        self.random_state ^= self.random_state << 17;
        (self.random_state % bound.max(1) as u64) as usize
    }

    pub(in crate::control) fn observed(&self) -> Observations {
        let report = |(id, simulated): (&NodeId, &SimulatedNode)| {
            let health = match simulated.silent_for.as_secs() {
                _ if simulated.live || simulated.silent_for < simulated.unnoticed_for => NodeHealth::Up,
                0..=5 => NodeHealth::Suspect,
                _ => NodeHealth::Down,
            };
            let SimulatedNode { silent_for, contacted_for, .. } = *simulated;
            (
                *id,
                NodeReport {
                    health,
                    silent_for,
                    contacted_for,
                    status: self.last_status.get(id).cloned(),
                    load: simulated.load.clone(),
                    options: None,
                    capacity: simulated.capacity,
                    rows_disk_bytes: None,
                    direct_requests: None,
                },
            )
        };
        let progress = |(shard, requests): (&ShardId, &u32)| {
            let serves = self.state.map.shard(*shard).is_some_and(|info| !self.state.map.is_retired(info));
            let is_ready = *requests >= PROGRESS_REQUESTS_MIN;
            (*shard, CopyShardsDone { is_ready, is_open: is_ready && serves, ..CopyShardsDone::default() })
        };
        Observations {
            copy_progress: self.progress_requests.iter().map(progress).collect(),
            nodes: self.nodes.iter().map(report).collect(),
            instances: self.instances.clone(),
            can_start: self.can_start,
            replace_after: REPLACE_AFTER,
            unfit_leaders: self.unfit_leaders.clone(),
            round_trips: self.round_trips.clone(),
            longest_round_trip: Duration::ZERO,
            lagging: BTreeSet::new(),
            etcd_keyspaces: BTreeSet::new(),
            keyspaces_with_past: BTreeSet::new(),
            closed_keyspaces: BTreeSet::new(),
            unix_s: self.unix_s,
        }
    }

    /// Updates the status of each live node with a probability of one in `of`.
    pub(in crate::control) fn report_statuses(&mut self, of: usize) {
        let live = self.nodes.iter().filter(|(_, simulated)| simulated.live).map(|(id, _)| *id);
        for id in live.collect::<Vec<_>>() {
            if self.random(of) == 0 {
                self.last_status.insert(id, self.status(id, &self.nodes[&id]));
            }
        }
    }

    fn status(&self, id: NodeId, simulated: &SimulatedNode) -> NodeStatus {
        let replica = |(shard, replica): (&ShardId, &ReplicaId)| {
            let group = &self.groups[shard];
            let leads = group.leader == Some(*replica);
            let status_of = || GroupStatus {
                voters: group.voters.iter().copied().collect(),
                outgoing: vec![],
                learners: group.learners.iter().copied().collect(),
                matched: group.matched.iter().map(|(id, index)| (*id, *index)).collect(),
            };
            ReplicaStatus {
                shard: *shard,
                replica: *replica,
                leads,
                leader: group.leader,
                // A removed replica reports its last term, which is lower than the group's.
                term: if group.voters.contains(replica) { group.term } else { 0 },
                committed: group.committed,
                applied: 0,
                flushed: 0,
                log_first: 1,
                log_last: if group.term == 0 { 0 } else { group.committed },
                revision: 0,
                snapshots_installed: 0,
                group: leads.then(status_of),
            }
        };
        NodeStatus {
            id,
            name: String::new(),
            cluster: Some(CLUSTER),
            process: 1,
            cpu_us: 0,
            epoch: self.state.map.epoch,
            table_bytes: 0,
            log_bytes: 0,
            disk_free_bytes: u64::MAX,
            disk_full: false,
            log_syncs: 0,
            replicas: simulated.replicas.iter().map(replica).collect(),
        }
    }

    fn is_replica_live(&self, shard: ShardId, group: &Group, id: ReplicaId) -> bool {
        let simulated = group.replica_nodes.get(&id).and_then(|node| self.nodes.get(node));
        simulated.is_some_and(|simulated| simulated.live && simulated.replicas.get(&shard) == Some(&id))
    }

    pub(in crate::control) fn is_majority(&self, shard: ShardId, group: &Group, voters: &BTreeSet<ReplicaId>) -> bool {
        voters.iter().filter(|id| self.is_replica_live(shard, group, **id)).count() * 2 > voters.len()
    }

    /// Advances the time by one second.
    pub(in crate::control) fn tick(&mut self) {
        self.unix_s += 1;
        for simulated in self.nodes.values_mut() {
            simulated.contacted_for += Duration::from_secs(1);
            simulated.silent_for =
                if simulated.live { Duration::ZERO } else { simulated.silent_for + Duration::from_secs(1) };
        }
        let before = self.groups.clone();
        for (shard, group) in &before {
            let mut new_group = group.clone();
            let leads =
                group.leader.is_some_and(|id| group.voters.contains(&id) && self.is_replica_live(*shard, group, id));
            let quorum = self.is_majority(*shard, group, &group.voters);
            if !quorum {
                new_group.leader = None;
            } else if !leads {
                let live = group.voters.iter().filter(|id| self.is_replica_live(*shard, group, **id));
                new_group.leader = live.max_by_key(|id| group.matched.get(id)).copied();
                new_group.term += 1;
            } else {
                new_group.committed += ENTRIES_COMMITTED_PER_S;
            }
            if new_group.leader.is_some() {
                for id in
                    group.voters.iter().chain(&group.learners).filter(|id| self.is_replica_live(*shard, group, **id))
                {
                    let index = new_group.matched.entry(*id).or_default();
                    *index = (*index + ENTRIES_RECEIVED_PER_S).min(new_group.committed);
                }
            }
            self.groups.insert(*shard, new_group);
        }
    }

    /// Executes a request as a node or the provisioner would.
    fn act(&mut self, request: Request) {
        self.note_action(format!("{request:?}"));
        match request {
            Request::Create(shard, at, id, founders) => self.create(shard, at, id, founders),
            Request::Other(Step::Create(..)) => unreachable!("`step` converts this step to `Request::Create`"),
            Request::Other(Step::Change(shard, at, change)) => self.change(shard, at, &change),
            Request::Other(Step::Transfer(shard, at, to)) => {
                self.transfers += 1;
                let group = self.groups[&shard].clone();
                let leads = group.leader.is_some_and(|id| group.replica_nodes[&id] == at);
                if leads && group.voters.contains(&to) && self.is_replica_live(shard, &group, to) {
                    let group = self.groups.get_mut(&shard).unwrap();
                    (group.leader, group.term) = (Some(to), group.term + 1);
                }
            }
            Request::Other(Step::Remove(shard, at, id)) => {
                let simulated = self.nodes.get_mut(&at).unwrap();
                if simulated.live && simulated.replicas.get(&shard) == Some(&id) {
                    let info = self.state.map.shard(shard);
                    let voters = &self.groups[&shard].voters;
                    let is_last = voters.iter().eq([&id]) && info.is_some_and(|info| self.state.map.is_retired(info));
                    if is_last && self.unfinished.contains(&shard) {
                        return;
                    }
                    let votes = info.is_some() && voters.contains(&id) && !is_last;
                    assert!(!votes, "replica {id} of shard {shard} is deleted while it is a voter");
                    simulated.replicas.remove(&shard);
                    simulated.deleted.insert((shard, id));
                }
            }
            Request::Other(Step::CopyShards(shard, ..)) => *self.progress_requests.entry(shard).or_default() += 1,
            Request::Other(Step::Start(name)) => {
                let Some(pending) = self.state.pending_nodes.get(&name).cloned() else { return };
                self.instances.insert(pending.instance.clone(), true);
                self.next_node += 1;
                let _ = self.join(self.next_node, &name, &pending.instance); // fails if the old node has returned
            }
            Request::Other(Step::RemoveInstance(instance)) => {
                let member = self.state.map.nodes.iter().find(|node| node.instance == instance);
                assert!(member.is_none(), "the instance of a member is removed: {member:?}");
                self.instances.remove(&instance);
            }
        }
    }

    fn create(&mut self, shard: ShardId, at: NodeId, id: ReplicaId, founders: u32) {
        let initial_voters = (1..=u64::from(founders)).map(ReplicaId);
        let group = self.groups.entry(shard).or_insert_with(|| Group {
            leader: None,
            term: 0,
            voters: initial_voters.collect(),
            learners: BTreeSet::new(),
            replica_nodes: BTreeMap::new(),
            matched: BTreeMap::new(),
            committed: 1_000,
        });
        let simulated = self.nodes.get_mut(&at).unwrap();
        if simulated.live && !simulated.replicas.contains_key(&shard) && !simulated.deleted.contains(&(shard, id)) {
            simulated.replicas.insert(shard, id);
            group.replica_nodes.insert(id, at);
        }
    }

    fn change(&mut self, shard: ShardId, at: NodeId, change: &ChangeReplicas) {
        let group = self.groups[&shard].clone();
        let Some(leader) =
            group.leader.filter(|id| group.replica_nodes[id] == at && self.is_replica_live(shard, &group, *id))
        else {
            return;
        };
        let is_retired = self.state.map.shard(shard).is_some_and(|info| self.state.map.is_retired(info));
        if is_retired && self.unfinished.contains(&shard) {
            return;
        }
        let mut new_group = group.clone();
        if !new_group.voters.iter().eq(&change.from) {
            return; // the change was planned from an outdated status
        }
        for (id, replica) in &change.learn {
            let is_taken = new_group.replica_nodes.iter().any(|(other, on)| {
                on == replica && other != id && (new_group.voters.contains(other) || new_group.learners.contains(other))
            });
            if is_taken {
                return;
            }
            if !new_group.voters.contains(id) {
                new_group.learners.insert(*id);
            }
            new_group.replica_nodes.insert(*id, *replica);
        }
        for id in &change.promote {
            if new_group.learners.remove(id) {
                new_group.voters.insert(*id);
            } else if !new_group.voters.contains(id) {
                return; // the replica is not a learner
            }
        }
        for id in &change.remove {
            new_group.voters.remove(id);
            new_group.learners.remove(id);
            new_group.matched.remove(id);
        }
        if !new_group.voters.contains(&leader) {
            return;
        }
        let can_commit = self.is_majority(shard, &group, &group.voters);
        let keeps_quorum = self.is_majority(shard, &new_group, &new_group.voters);
        // A leader refuses such a change, but the planner may rely on that only while a failure is unnoticed.
        let is_excused = self.nodes.values().any(|simulated| !simulated.unnoticed_for.is_zero());
        assert!(
            !can_commit || keeps_quorum || is_excused,
            "shard {shard} would lose its quorum: {change:?} of {new_group:?}"
        );
        if can_commit && keeps_quorum {
            self.groups.insert(shard, new_group);
        }
    }

    pub(in crate::control) fn join(&mut self, number: u64, name: &str, instance: &str) -> Result<(), Failure> {
        let mut after = self.state.clone();
        admin::join(&mut after, &self.observed(), &join_of(node(number), name, instance))?;
        self.write(after);
        self.nodes.entry(node(number)).or_insert(SimulatedNode { live: true, ..SimulatedNode::default() });
        Ok(())
    }

    pub(in crate::control) fn command<T>(
        &mut self,
        change: impl FnOnce(&mut SystemState, &Observations) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (mut after, observed) = (self.state.clone(), self.observed());
        let result = change(&mut after, &observed)?;
        self.write(after);
        Ok(result)
    }

    fn note_action(&mut self, text: String) {
        self.trace.push(text);
        let surplus = self.trace.len().saturating_sub(200);
        self.trace.drain(..surplus);
    }

    pub(in crate::control) fn write(&mut self, mut after: SystemState) {
        assert_eq!(after.map.check(), Ok(()));
        for (old, new) in self.state.map.shards.clone().iter().zip(&after.map.shards).filter(|(old, new)| old != new) {
            self.note_action(format!("{:?} of ShardId({}) become {:?}", old.replicas, old.id, new.replicas));
        }
        if after.map != self.state.map {
            after.map.epoch = Epoch(self.state.map.epoch.0 + 1);
        }
        self.state = after;
    }

    /// Calls the planner once. If it has changed the state, writes the new state; otherwise sends the request for one of the planned steps.
    /// Returns whether there was a change or a step.
    pub(in crate::control) fn step(&mut self) -> bool {
        let plan = plan(&self.state, &self.observed());
        let changed = plan.after != self.state;
        if changed {
            self.write(plan.after);
        } else if !plan.steps.is_empty() {
            let index = self.random(plan.steps.len());
            let request = match plan.steps[index].clone() {
                Step::Create(shard, at) => {
                    let info = self.state.map.shard(shard).unwrap();
                    Request::Create(shard, at, info.replica_on(at).unwrap().id, info.founders)
                }
                step => Request::Other(step),
            };
            if self.random(3) == 0 {
                self.delayed.push((request.clone(), self.term_of(&request), 20));
            }
            if self.random(6) > 0 {
                self.act(request); // otherwise it is lost or delayed
            }
        }
        if self.random(3) == 0 && !self.delayed.is_empty() {
            let index = self.random(self.delayed.len());
            let (request, term, _) = self.delayed.swap_remove(index);
            if self.term_of(&request) == term {
                self.act(request);
            }
        }
        self.delayed.iter_mut().for_each(|(_, _, ticks)| *ticks -= 1);
        self.delayed.retain(|(_, _, ticks)| *ticks > 0);
        self.report_statuses(2);
        self.check();
        changed || !plan.steps.is_empty()
    }

    fn term_of(&self, request: &Request) -> u64 {
        match request {
            Request::Other(Step::Change(shard, ..) | Step::Transfer(shard, ..)) => self.groups[shard].term,
            Request::Other(_) | Request::Create(..) => 0,
        }
    }

    fn check(&self) {
        for (shard, group) in &self.groups {
            if self.state.map.shard(*shard).is_none_or(|info| self.state.map.is_retired(info)) {
                continue;
            }
            let status_of = || {
                let of_shard = format!("ShardId({shard})");
                self.trace.iter().filter(|text| text.contains(&of_shard)).cloned().collect::<Vec<_>>().join("\n")
            };
            assert!(
                group.voters.len() >= self.voters_min,
                "shard {shard} has too few voters: {group:?}\n{}",
                status_of()
            );
            let members = || group.voters.iter().chain(&group.learners);
            let replicas = || members().filter_map(|id| group.replica_nodes.get(id));
            let nodes: BTreeSet<&NodeId> = replicas().collect();
            assert_eq!(nodes.len(), replicas().count(), "two replicas of shard {shard} on one node: {group:?}");
        }
        let readmitted =
            self.state.map.nodes.iter().find(|node| self.state.removed_nodes.iter().any(|gone| gone.id == node.id));
        assert!(readmitted.is_none(), "a removed node is a member again: {readmitted:?}");
    }

    /// Runs until the planner has had nothing to do 100 times in a row, and checks the final state.
    pub(in crate::control) fn settle(&mut self) {
        let mut idle_rounds = 0;
        for round in 0..60_000 {
            // A reshard may be unfinished while nothing is planned, because its source shards are kept for some time.
            let busy = self.step() || !self.state.reshards.is_empty();
            if round % 4 == 0 || !busy {
                self.tick();
            }
            idle_rounds = if busy { 0 } else { idle_rounds + 1 };
            if idle_rounds > 100 {
                return self.check_settled();
            }
        }
        panic!("the planner does not settle: {:?}", plan(&self.state, &self.observed()).steps);
    }

    /// Checks the final state: groups, nodes and map have the same replicas.
    fn check_settled(&self) {
        let nodes = &self.state.map.nodes;
        for shard in &self.state.map.shards {
            // A drained node keeps copies that no other node can take.
            let can_keep = |node: &&NodeInfo| {
                node.state == NodeState::Up
                    || (node.state == NodeState::Draining && shard.replica_on(node.id).is_some())
            };
            let usable_nodes = nodes.iter().filter(can_keep).count();
            let group = &self.groups[&shard.id];
            let listed: BTreeSet<ReplicaId> = shard.replicas.iter().map(|replica| replica.id).collect();
            assert_eq!((&group.voters, group.learners.len()), (&listed, 0), "shard {}", shard.id);
            assert!(shard.replicas.iter().all(|replica| replica.role == ReplicaRole::Voter), "shard {}", shard.id);
            assert!(group.leader.is_some(), "shard {} has no leader", shard.id);
            assert_eq!(listed.len(), replication_factor(&self.state, shard).min(usable_nodes), "shard {}", shard.id);
        }
        for (id, simulated) in self.nodes.iter().filter(|(_, simulated)| simulated.live) {
            if self.state.map.node(*id).is_none() {
                continue;
            }
            let replicas: BTreeSet<ShardId> = simulated.replicas.keys().copied().collect();
            let listed = self.state.map.shards.iter().filter(|shard| shard.replica_on(*id).is_some());
            assert_eq!(replicas, listed.map(|shard| shard.id).collect(), "node {id} has an unexpected set of replicas");
        }
    }

    pub(in crate::control) fn replica_counts(&self) -> BTreeMap<NodeId, usize> {
        let mut replicas: BTreeMap<NodeId, usize> = self.state.map.nodes.iter().map(|node| (node.id, 0)).collect();
        for replica in self.state.map.shards.iter().flat_map(|shard| &shard.replicas) {
            *replicas.entry(replica.node).or_default() += 1;
        }
        replicas
    }

    /// Returns the number of replicas that were created since the map was `before`.
    pub(in crate::control) fn created_since(&self, before: &Map) -> u64 {
        let of = |map: &Map| map.shards.iter().map(|shard| shard.next_replica.0).sum::<u64>();
        of(&self.state.map) - of(before)
    }

    /// Runs `count` steps, and advances the time by one second after a random quarter of them.
    pub(in crate::control) fn steps(&mut self, count: usize) {
        for _ in 0..count {
            self.step();
            if self.random(4) == 0 {
                self.tick();
            }
        }
    }

    pub(in crate::control) fn kill(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).unwrap().live = false;
    }

    /// Stops a node without closing its connections, so that the balancer notices it only after a while.
    pub(in crate::control) fn hang(&mut self, id: NodeId, unnoticed_for: Duration) {
        self.kill(id);
        self.nodes.get_mut(&id).unwrap().unnoticed_for = unnoticed_for;
    }

    pub(in crate::control) fn revive(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).unwrap().live = true;
    }

    pub(in crate::control) fn drain(&mut self, name: &str, drain: bool) -> Result<Vec<String>, Failure> {
        self.command(|state, observed| removal::drain(state, observed, (name, drain), AdminOptions::default()))
    }

    pub(in crate::control) fn remove(&mut self, names: &[&str]) {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let options = AdminOptions { fewer_copies: true };
        self.command(|state, observed| removal::remove(state, observed, (names.len() as u32, &names), options))
            .unwrap();
    }

    pub(in crate::control) fn assert_even(&self, within: f64) {
        let replicas = self.replica_counts();
        let share = replicas.values().sum::<usize>() as f64 / replicas.len() as f64;
        let most = (share * within).max(1.0);
        assert!(replicas.values().all(|count| (*count as f64 - share).abs() <= most), "share {share}: {replicas:?}");
    }
}
