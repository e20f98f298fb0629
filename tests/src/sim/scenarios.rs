//! Scenarios: rare sequences of faults that random fault injection seldom produces, each with the guarantee that must hold.

pub mod paused_machine;
pub mod restarts;
pub mod slow_links;
pub mod swap_in_reshard;
mod tasks;

use super::faults::replica_states;
use super::run::{HEAL_MS_MAX, INITIAL_NODES, RECOVERY_OPERATIONS, Run, STOP_MS_MAX, SeedReport, Setup};
use super::simulator::Simulator;
use super::workload::connect;
use rand::RngExt;
use shkv_client::Admin;
use shkv_net::platform::sim::ConnectionLoss;
use shkv_node::inspect::{Bug, Point, ReplicaState};
use shkv_proto::ShardId;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a follower is offline so that it needs a snapshot, in milliseconds. Shorter than the time until it is replaced.
const OFFLINE_MS: u64 = 6_500;
/// Longest time until a snapshot transfer starts, in milliseconds.
const SNAPSHOT_START_MS_MAX: u64 = 4_000;
/// Longest time until the cluster has recovered, in milliseconds.
const RECOVERY_MS_MAX: u64 = 25_000;
/// Delay of each disk operation of a node that installs a snapshot, and how long its leader is offline, in milliseconds. The latter is long
/// enough for several elections.
const DISK_DELAY_MS: u64 = 3_000;
const LEADERLESS_MS: u64 = 4_000;
/// Largest number of entries by which a follower may lag behind its leader under load.
const LAG_ENTRIES_MAX: u64 = 50;

/// Longest time between the end of a node and the drain command, in milliseconds. Shorter than the time until a balancer suspects
/// that the node is down.
const DEAD_MS_MAX: u64 = 600;
/// Time for a command to take effect, in milliseconds.
const COMMAND_MS: u64 = 4_000;

/// The system shard, in which balancers renew the controller lease all the time.
const SYSTEM: u32 = 0;
/// Extra balancers, and the time between their starts: together they send a heartbeat every 80 ms instead of every 500 ms.
const EXTRA_BALANCERS: usize = 6;
const HEARTBEAT_SPACING_MS: u64 = 80;
/// Number of voter restarts in one scenario. Only about one in twelve coincides with a vote request.
const ROUNDS: u32 = 16;
/// Number of rounds, each of which ends with a write to an otherwise idle cluster, and the longest pause before that write, in
/// milliseconds.
const LAST_WRITES: u32 = 40;
const PAUSE_MS_MAX: u64 = 60;
/// Longest time until followers have applied the last write of a round, in milliseconds: one tick of the leader and one tick of the
/// followers. Shorter than the interval of Raft's heartbeats.
const REPLICATION_MS_MAX: u64 = 130;
/// How long a follower is isolated before the other one restarts, in milliseconds: long enough to campaign several times.
const CAMPAIGN_MS: std::ops::Range<u64> = 1_200..2_400;
/// Longest time until a killed process starts again, in milliseconds.
const RESTART_MS_MAX: u64 = 20;
/// How long the leader remains isolated after the voter's restart, in milliseconds: longer than its lease, and than the time for which a
/// restarted node refuses to vote.
const LEADER_ISOLATED_MS: u64 = 1_500;

/// Starts a cluster and runs a scenario, which checks the guarantees itself.
pub(super) fn run_scenario(seed: u64, bug: Option<Bug>, scenario: fn(&mut Run)) -> SeedReport {
    let mut run = Run::new(Setup { seed, bug, lines: false });
    if run.start_cluster() {
        scenario(&mut run);
    }
    run.into_report()
}

/// A follower loses power while it receives a snapshot, and the sender does not notice. The follower must receive another snapshot soon.
#[must_use]
pub fn power_loss_during_snapshot(seed: u64) -> SeedReport {
    run_scenario(seed, None, Run::run_power_loss_during_snapshot)
}

/// A leader fails while one of its followers slowly installs a snapshot.
#[must_use]
pub fn leader_loss_during_snapshot(seed: u64, bug: Option<Bug>) -> SeedReport {
    run_scenario(seed, bug, Run::run_leader_loss_during_snapshot)
}

/// A node fails, and soon after an operator drains another node. The drain must not leave a shard that needs the failed node for a quorum.
#[must_use]
pub fn drain_after_node_loss(seed: u64) -> SeedReport {
    run_scenario(seed, None, Run::run_drain_after_node_loss)
}

/// One follower is isolated from the leader and campaigns. The other follower, on whose vote the leader's lease depends, restarts
/// without a connection to the leader. It must not grant its vote before the lease has expired.
///
/// No client writes during the scenario, because a candidate that lacks an entry gets no vote anyway.
#[must_use]
pub fn voter_restart_during_lease(seed: u64, bug: Option<Bug>) -> SeedReport {
    run_scenario(seed, bug, Run::run_voter_restart_during_lease)
}

/// After some writes the cluster is idle. Followers must apply the last write soon, although no later entry carries its commit index.
#[must_use]
pub fn last_writes_reach_followers(seed: u64) -> SeedReport {
    run_scenario(seed, None, Run::run_last_writes)
}

/// A shard's leader, the follower to isolate from it, and the follower on which its lease depends, as indexes of nodes.
#[derive(Clone, Copy)]
struct LeaseGroup {
    shard: u32,
    leader: usize,
    isolated: usize,
    voter: usize,
}

impl Run {
    fn run_drain_after_node_loss(&mut self) {
        let dead = self.sim.rng.random_range(0..usize::from(INITIAL_NODES));
        let drained = (dead + 1) % usize::from(INITIAL_NODES);
        self.cluster.end_node(&mut self.sim, dead, ConnectionLoss::Silence);
        for _ in 0..self.sim.rng.random_range(0..=DEAD_MS_MAX) {
            self.step();
        }
        let command = Admin::Drain { node: self.cluster.nodes[drained].name.clone(), drain: true };
        let addrs = self.cluster.addrs(&self.sim);
        self.sim.spawn_on(self.cluster.clients[0], async move {
            let client = connect(&addrs).await;
            while client.admin(&command).await.is_err() {}
        });
        let done = |run: &Self| run.workload.counts().done;
        for _ in 0..COMMAND_MS {
            self.step();
        }
        let wanted = done(self) + RECOVERY_OPERATIONS;
        if !self.run_until(RECOVERY_MS_MAX, move |run| done(run) >= wanted) {
            self.violations.push(format!("two of three nodes make no progress: {}", self.describe()));
        }
        self.cluster.start_node(&mut self.sim, dead);
        self.check_all();
    }

    /// Keeps a node offline until the others have compacted the log entries that it lacks, so that it needs snapshots. Starts it again and
    /// returns its index.
    fn make_node_lag(&mut self) -> usize {
        let at = self.sim.rng.random_range(0..usize::from(INITIAL_NODES));
        self.cluster.end_node(&mut self.sim, at, ConnectionLoss::Reset);
        let begins = self.sim.now_ms;
        self.run_until(OFFLINE_MS, |run| run.sim.now_ms >= begins + OFFLINE_MS - 1);
        self.cluster.start_node(&mut self.sim, at);
        at
    }

    fn run_leader_loss_during_snapshot(&mut self) {
        let at = self.make_node_lag();
        let set_delay = |run: &Self, ms| {
            if let Some(context) = run.sim.context(run.cluster.nodes[at].host) {
                context.disk_delay_ms.store(ms, Ordering::Relaxed);
            }
        };
        let snapshots_before = self.invariants.count(Point::SnapshotRows);
        self.run_until(SNAPSHOT_START_MS_MAX, |run| run.invariants.count(Point::SnapshotRows) > snapshots_before);
        set_delay(self, DISK_DELAY_MS);
        let leader = |run: &Self| {
            let replica_states = replica_states(&run.sim, &run.cluster);
            let (_, receiver) = replica_states.iter().find(|(on, state)| *on == at && state.installing)?;
            replica_states.iter().find(|(_, state)| state.shard == receiver.shard && state.leads).map(|(on, _)| *on)
        };
        self.run_until(RECOVERY_MS_MAX, |run| leader(run).is_some());
        let Some(leader) = leader(self) else { return };
        self.nemesis.count("leader lost during snapshot installation");
        self.cluster.end_node(&mut self.sim, leader, ConnectionLoss::Silence);
        for _ in 0..LEADERLESS_MS {
            self.step();
        }
        set_delay(self, 0);
        self.cluster.start_node(&mut self.sim, leader);
        self.check_all();
    }

    fn run_power_loss_during_snapshot(&mut self) {
        let at = self.make_node_lag();
        let host = self.cluster.nodes[at].host;
        if let Some(context) = self.sim.context(host) {
            context.crash_at.store(Point::SnapshotRows as u64, Ordering::Relaxed);
        }
        let ends = |sim: &Simulator| sim.context(host).is_some_and(|context| context.crashed_at() != 0);
        for _ in 0..SNAPSHOT_START_MS_MAX {
            self.sim.step();
            self.invariants.check(&self.sim, &self.cluster);
            if ends(&self.sim) {
                break;
            }
        }
        if ends(&self.sim) {
            self.nemesis.count("power lost during snapshot transfer");
        }
        self.cluster.end_node(&mut self.sim, at, ConnectionLoss::Silence);
        self.cluster.start_node(&mut self.sim, at);
        let deadline_ms = self.sim.now_ms + RECOVERY_MS_MAX;
        let is_there = |run: &Self| {
            let replica_states = replica_states(&run.sim, &run.cluster);
            let behind = |state: &ReplicaState, shard, applied| {
                state.shard == shard && state.applied + LAG_ENTRIES_MAX >= applied
            };
            replica_states.iter().filter(|(_, state)| state.leads).all(|(_, led)| {
                replica_states.iter().any(|(node, state)| *node == at && behind(state, led.shard, led.applied))
            })
        };
        if !self.run_until(RECOVERY_MS_MAX, is_there) {
            return self
                .violations
                .push(format!("no new snapshot was installed until {deadline_ms} ms: {}", self.describe()));
        }
        self.check_all();
    }

    /// Adds balancers, so that heartbeats are frequent. A restarted node learns the addresses of its peers from a heartbeat, and with the
    /// usual interval that would mostly be too late for this scenario.
    fn add_balancers(&mut self) {
        for _ in 0..EXTRA_BALANCERS {
            let at = self.cluster.add_balancer(&mut self.sim);
            self.cluster.start_balancer(&mut self.sim, at);
            for _ in 0..HEARTBEAT_SPACING_MS {
                self.step();
            }
        }
    }

    fn run_last_writes(&mut self) {
        if !self.stop_clients() {
            return;
        }
        for round in 0..LAST_WRITES {
            if !self.run_until(HEAL_MS_MAX, |run| run.is_fully_replicated() && run.is_converged()) {
                return self.violations.push(format!("some shards lack a leader or replicas: {}", self.describe()));
            }
            let (addrs, key) = (self.cluster.addrs(&self.sim), format!("last/{round}"));
            let written = Arc::new(AtomicBool::new(false));
            let notify = written.clone();
            let pause = Duration::from_millis(self.sim.rng.random_range(0..PAUSE_MS_MAX));
            self.sim.spawn_on(self.cluster.clients[0], async move {
                let client = connect(&addrs).await;
                while client.put(&key, "first").await.is_err() {}
                tokio::time::sleep(pause).await;
                while client.put(&key, "last").await.is_err() {}
                notify.store(true, Ordering::Relaxed);
            });
            if !self.run_until(STOP_MS_MAX, |_| written.load(Ordering::Relaxed)) {
                return self.violations.push(format!("a write fails without any fault: {}", self.describe()));
            }
            for _ in 0..REPLICATION_MS_MAX {
                self.step();
            }
            if !self.is_converged() {
                let text = format!(
                    "round {round}: a follower lacks a write after {REPLICATION_MS_MAX} ms: {}",
                    self.describe()
                );
                return self.violations.push(text);
            }
        }
        self.check_all();
    }

    fn run_voter_restart_during_lease(&mut self) {
        self.add_balancers();
        if !self.stop_clients() {
            return;
        }
        for _ in 0..ROUNDS {
            if !self.run_until(HEAL_MS_MAX, |run| run.is_fully_replicated() && run.is_converged()) {
                return self.violations.push(format!("some shards lack a leader or replicas: {}", self.describe()));
            }
            self.restart_voter();
            if !self.has_no_violations() {
                return;
            }
        }
        self.check_all();
    }

    /// Draws a shard, and which of its followers to isolate.
    fn lease_group(&mut self) -> Option<LeaseGroup> {
        let replica_states = replica_states(&self.sim, &self.cluster);
        let mut groups = Vec::new();
        for (leader, led) in
            replica_states.iter().filter(|(_, state)| state.shard != SYSTEM && state.leads && state.may_read)
        {
            let follows = |(at, state): &&(usize, ReplicaState)| {
                at != leader && state.shard == led.shard && led.voters.contains(&state.replica)
            };
            let others: Vec<usize> = replica_states.iter().filter(follows).map(|(at, _)| *at).collect();
            if let [one, other] = others[..] {
                let of = |isolated, voter| LeaseGroup { shard: led.shard, leader: *leader, isolated, voter };
                groups.extend([of(one, other), of(other, one)]);
            }
        }
        (!groups.is_empty()).then(|| groups[self.sim.rng.random_range(0..groups.len())])
    }

    /// Makes the node that will be isolated the leader of the system shard. The restarted voter then reconnects to that node at once, in
    /// time to receive its vote request. Returns `false` if the transfer fails.
    fn lead_system_shard(&mut self, at: usize) -> bool {
        let leads = move |run: &Self| {
            replica_states(&run.sim, &run.cluster)
                .iter()
                .any(|(on, state)| *on == at && state.shard == SYSTEM && state.leads)
        };
        if !leads(self) {
            let command = Admin::Transfer { shard: ShardId(SYSTEM), node: self.cluster.nodes[at].name.clone() };
            let addrs = self.cluster.addrs(&self.sim);
            self.sim.spawn_on(self.cluster.clients[0], async move {
                let client = connect(&addrs).await;
                let _ = client.admin(&command).await; // a failure only skips this round
            });
        }
        self.run_until(COMMAND_MS, leads)
    }

    fn restart_voter(&mut self) {
        let Some(group) = self.lease_group() else { return };
        if !self.lead_system_shard(group.isolated) {
            return;
        }
        let ip = |at: usize| self.sim.hosts[self.cluster.nodes[at].host].ip;
        let (leader, isolated, voter) = (ip(group.leader), ip(group.isolated), ip(group.voter));
        let links = [(leader, isolated), (isolated, leader), (leader, voter)];
        for (from, to) in &links[..2] {
            self.sim.net.cut(*from, *to);
        }
        for _ in 0..self.sim.rng.random_range(CAMPAIGN_MS) {
            self.step();
        }
        self.cluster.end_node(&mut self.sim, group.voter, ConnectionLoss::Reset);
        self.sim.net.cut(leader, voter);
        let reads =
            |(at, state): &(usize, ReplicaState)| *at == group.leader && state.shard == group.shard && state.may_read;
        if replica_states(&self.sim, &self.cluster).iter().any(reads) {
            self.nemesis.count("voter restarted during lease");
        }
        for _ in 0..self.sim.rng.random_range(0..RESTART_MS_MAX) {
            self.step();
        }
        self.cluster.start_node(&mut self.sim, group.voter);
        for _ in 0..LEADER_ISOLATED_MS {
            self.step();
        }
        for (from, to) in links {
            self.sim.net.heal(from, to);
        }
    }
}
