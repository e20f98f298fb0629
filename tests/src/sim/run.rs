//! Runs one seed: starts a cluster, injects random faults, waits for it to recover, and checks all guarantees.

use super::backup_workload;
use super::batch_workload::BatchWorkload;
use super::cluster::{SimCluster, SimNode};
use super::combined;
use super::disk;
use super::expiry_workload::ExpiryWorkload;
use super::faults::{FaultCounts, Nemesis, replica_states};
use super::invariants::Invariants;
use super::operator::Operator;
use super::panics;
use super::redis_workload::{self, RedisWorkload};
use super::reshard_workload;
use super::simulator::Simulator;
use super::snapshot_workload;
use super::swap_workload::{self, SwapWorkload};
use super::watch_workload::WatchWorkload;
use super::workload::{Counts, Workload};
use crate::checkers::linearizability::Verdict;
use crate::checkers::replica_equality;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_net::member::{self, Member, Scale};
use shkv_net::platform::sim::Storage;
use shkv_node::inspect::{Bug, RowsSummary};
use shkv_proto::ShardId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Minimum nice value of the threads that run simulations.
const SIMULATION_NICENESS: i32 = 8;
/// The reserve of small disks, which is more than the data of any seed.
const SMALL_DISK_RESERVE_BYTES: u64 = 8 << 20;
/// Nodes that form the cluster.
pub(super) const INITIAL_NODES: u8 = 3;
/// Longest time until a new cluster serves clients, in simulated milliseconds.
const BOOT_MS_MAX: u64 = 30_000;
/// Longest time until the cluster has recovered after the last fault.
pub(super) const HEAL_MS_MAX: u64 = 60_000;
/// Longest time until all new shards of a reshard serve. Longer than [`HEAL_MS_MAX`], because simulated nodes copy only a few
/// rows at a time, from disks that may take a second for a page.
const RESHARD_MS_MAX: u64 = 2 * HEAL_MS_MAX;
/// Operations that must succeed after the last fault.
pub(super) const RECOVERY_OPERATIONS: u64 = 30;
/// Batches that must succeed after the last fault.
const RECOVERY_BATCHES: u64 = 6;
/// Number of swaps of Redis databases that must succeed after the last fault, in seeds that have them.
const RECOVERY_SWAPS: u64 = 30;
/// Longest time until all clients have stopped, and until the final read of all rows is complete.
pub(super) const STOP_MS_MAX: u64 = 20_000;

/// Key in [`SeedReport::reached`] that counts consistent snapshots of all rows.
pub const BACKUPS: &str = "backup: consistent snapshots";

/// Key in [`SeedReport::reached`] that counts acknowledged Redis transactions.
pub const REDIS_TXNS: &str = "redis: transactions over several rows";
/// Key in [`SeedReport::reached`] that counts acknowledged swaps of Redis databases.
pub const REDIS_SWAPS: &str = "redis: swaps of databases";
/// Key in [`SeedReport::reached`] that counts the items that the list and the stream of Redis clients have each delivered.
pub const REDIS_DELIVERIES: &str = "redis: items delivered by each queue";

/// What to run.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Determines everything that happens.
    pub seed: u64,
    /// A bug to activate in the nodes, to test the checkers.
    pub bug: Option<Bug>,
    /// Whether to record the trace as text.
    pub lines: bool,
}

/// The result of a seed.
#[derive(Debug, Default)]
pub struct SeedReport {
    /// The seed.
    pub seed: u64,
    /// A hash of all events, and the number of events. Equal for two runs of the same seed.
    pub trace: (u64, u64),
    /// The trace as text, if [`Setup::lines`] is set.
    pub lines: Vec<String>,
    /// Duration in simulated milliseconds.
    pub simulated_ms: u64,
    /// Injected faults by kind.
    pub faults: FaultCounts,
    /// How often each crash point and noteworthy event was reached. Crash points that were never reached have a count of 0.
    pub reached: BTreeMap<&'static str, u64>,
    /// Number of crashes by the operation that they interrupted.
    pub crashes: BTreeMap<&'static str, u64>,
    /// Numbers of client operations.
    pub counts: Counts,
    /// Violated guarantees.
    pub violations: Vec<String>,
}

/// Runs a seed and checks it.
#[must_use]
pub fn run(setup: Setup) -> SeedReport {
    Run::new(setup).with_random_faults()
}

/// A running seed.
pub(super) struct Run {
    pub(super) sim: Simulator,
    pub(super) cluster: SimCluster,
    pub(super) nemesis: Nemesis,
    pub(super) invariants: Invariants,
    /// Interval at which the invariants are checked. The cost of a check grows with the number of shards.
    pub(super) invariants_every_ms: u64,
    pub(super) workload: Arc<Workload>,
    pub(super) batches: Arc<BatchWorkload>,
    pub(super) expiry: Arc<ExpiryWorkload>,
    /// Whether clients write rows that expire. Shards then append entries even without writes.
    pub(super) with_expiry: bool,
    pub(super) redis: Arc<RedisWorkload>,
    pub(super) swaps: Arc<SwapWorkload>,
    pub(super) watchers: Arc<WatchWorkload>,
    pub(super) violations: Vec<String>,
}

impl Run {
    pub(super) fn new(setup: Setup) -> Self {
        // Tests of real processes run concurrently, and have timeouts. Only Linux has a priority for each thread.
        if cfg!(target_os = "linux") {
            let niceness = rustix::process::getpriority_process(None).unwrap_or(0).max(SIMULATION_NICENESS);
            let _ = rustix::process::setpriority_process(None, niceness); // a simulation is correct at any priority
        }
        panics::install_hook();
        let _ = panics::take(); // left by an earlier simulation on this thread
        let mut sim = Simulator::new(setup.seed, setup.bug.map_or(0, |bug| bug as u64), setup.lines);
        let balancers = if swap_workload::are_in(setup.seed) { 2 } else { sim.rng.random_range(1..=2) };
        let late = sim.rng.random_range(0..=2);
        let cluster = SimCluster::new(&mut sim, INITIAL_NODES, late, balancers, 2);
        Self {
            sim,
            cluster,
            nemesis: Nemesis::default(),
            invariants: Invariants::default(),
            invariants_every_ms: 1,
            workload: Arc::default(),
            batches: Arc::default(),
            expiry: Arc::default(),
            with_expiry: false,
            redis: Arc::default(),
            swaps: Arc::default(),
            watchers: Arc::default(),
            violations: vec![],
        }
    }

    /// Runs the workloads and the faults that the seed selects.
    pub(super) fn with_random_faults(mut self) -> SeedReport {
        // Most seeds have spread leaders, which exchange more messages.
        if self.sim.seed % 7 < 2 {
            self.sim.gather_leaders();
        }
        // Not the lowest bit, by which seeds select their workloads.
        if self.sim.seed.count_ones() % 2 == 1 {
            self.use_real_policy_on_small_disks();
        }
        // The combined operations would wait minutes for the old shards of each reshard.
        if self.sim.seed % 5 == 4 && !combined::are_in(self.sim.seed) {
            self.sim.steps = Scale::Usual;
        }
        match combined::are_in(self.sim.seed) {
            true => self.run_combined(),
            false => self.run_random_faults(),
        }
        self.into_report()
    }

    /// Sizes the disks so that puts pass, but optional work stops now and then.
    fn use_real_policy_on_small_disks(&mut self) {
        self.sim.storage = Storage::SmallBlocks;
        self.cluster.tuning.disk_reserve_bytes = SMALL_DISK_RESERVE_BYTES;
        self.cluster.disk_bytes =
            2 * SMALL_DISK_RESERVE_BYTES + self.sim.rng.random_range(0..SMALL_DISK_RESERVE_BYTES / 2);
        self.cluster.nodes.iter().for_each(|node| node.disk.set_capacity(self.cluster.disk_bytes));
    }

    /// Starts the cluster and its clients. Returns `false` if no client succeeds within [`BOOT_MS_MAX`].
    pub(super) fn start_cluster(&mut self) -> bool {
        for at in 0..usize::from(INITIAL_NODES) {
            self.cluster.start_node(&mut self.sim, at);
        }
        for at in 0..self.cluster.balancers.len() {
            self.cluster.start_balancer(&mut self.sim, at);
        }
        for host in self.cluster.clients.clone() {
            let (workload, addrs) = (self.workload.clone(), self.cluster.addrs(&self.sim));
            self.sim.start(host, workload.run(addrs.clone(), 3));
            for by_library in [false, true] {
                self.sim.spawn_on(host, self.batches.clone().run(addrs.clone(), by_library));
            }
            if self.with_expiry {
                self.sim.spawn_on(host, self.expiry.clone().run(addrs.clone()));
            }
            self.sim.spawn_on(host, self.watchers.clone().run(addrs));
        }
        let is_made = self.run_until(BOOT_MS_MAX, |run| run.workload.counts().done >= 10);
        if !is_made {
            self.violations.push(format!("the cluster does not serve after {BOOT_MS_MAX} ms: {}", self.describe()));
        }
        is_made
    }

    fn run_random_faults(&mut self) {
        self.with_expiry = ExpiryWorkload::is_in(self.sim.seed);
        self.sim.slews_clocks = !self.with_expiry; // the checker of expiry has no margin for the rate of a shard clock
        if !self.start_cluster() {
            return;
        }
        let late = self.cluster.nodes.len() - usize::from(INITIAL_NODES);
        if late > 0 {
            // The operator runs on the first client's host.
            let names = self.cluster.nodes.iter().map(|node| node.name.clone()).collect();
            let operator = Arc::new(Operator::new(names, self.nemesis.draining.clone()));
            let (workload, addrs) = (self.workload.clone(), self.cluster.addrs(&self.sim));
            self.sim.spawn_on(self.cluster.clients[0], operator.run(workload, addrs));
        }
        let with_reshards = reshard_workload::are_in(self.sim.seed);
        if with_reshards {
            let (workload, addrs) = (self.workload.clone(), self.cluster.addrs(&self.sim));
            self.sim.spawn_on(self.cluster.clients[0], reshard_workload::run(workload, addrs));
        }
        if backup_workload::are_in(self.sim.seed) {
            let (workload, batches, addrs) =
                (self.workload.clone(), self.batches.clone(), self.cluster.addrs(&self.sim));
            self.sim.spawn_on(self.cluster.clients[0], backup_workload::run(workload, batches, addrs));
        }
        if snapshot_workload::are_in(self.sim.seed) {
            let (workload, batches, addrs) =
                (self.workload.clone(), self.batches.clone(), self.cluster.addrs(&self.sim));
            self.start_task(snapshot_workload::run(workload, batches, addrs, snapshot_workload::PAUSE));
        }
        if swap_workload::are_in(self.sim.seed) {
            self.sim.spawn_on(self.cluster.clients[0], self.swaps.clone().reshard(self.cluster.addrs(&self.sim)));
            self.start_swap_clients();
        } else if redis_workload::are_in(self.sim.seed) {
            self.start_redis_clients();
        }
        let long = if late > 0 || with_reshards { 25_000 } else { 12_000 };
        let until = self.sim.now_ms + self.sim.rng.random_range(4_000..long);
        self.nemesis.schedule_joins(&mut self.sim, usize::from(INITIAL_NODES)..self.cluster.nodes.len());
        while self.sim.now_ms < until && self.has_no_violations() {
            self.step();
            self.nemesis.inject(&mut self.sim, &mut self.cluster);
        }
        self.nemesis.heal(&mut self.sim, &mut self.cluster);
        self.workload.stop_faults();
        if !self.wait_for_recovery() {
            return;
        }
        // The clients of the default keyspace have no part in the swaps, and would take most of the time until these are done.
        self.workload.stop();
        self.batches.stop();
        self.expiry.stop();
        let swaps = self.swaps.swaps() + RECOVERY_SWAPS;
        if swap_workload::are_in(self.sim.seed) && !self.run_until(HEAL_MS_MAX, |run| run.swaps.swaps() >= swaps) {
            return self.violations.push(format!("too few swaps succeeded after the last fault: {}", self.describe()));
        }
        self.check_all();
    }

    pub(super) fn start_redis_clients(&mut self) {
        let addrs = self.cluster.redis_addrs(&self.sim);
        for host in self.cluster.clients.clone() {
            self.sim.spawn_on(host, self.redis.clone().run(addrs.clone()));
        }
    }

    pub(super) fn start_swap_clients(&mut self) {
        for host in self.cluster.clients.clone() {
            for addr in self.cluster.redis_addrs(&self.sim) {
                self.sim.spawn_on(host, self.swaps.clone().run(addr));
            }
            self.sim.spawn_on(host, self.swaps.clone().run_library(self.cluster.addrs(&self.sim)));
        }
    }

    /// Waits until operations succeed again after the last fault. Returns `false` if too few do.
    pub(super) fn wait_for_recovery(&mut self) -> bool {
        let wanted = (self.workload.counts().done + RECOVERY_OPERATIONS, self.batches.done() + RECOVERY_BATCHES);
        let has_recovered =
            self.run_until(HEAL_MS_MAX, |run| run.workload.counts().done >= wanted.0 && run.batches.done() >= wanted.1);
        if !has_recovered {
            let text = format!("too few operations succeeded {HEAL_MS_MAX} ms after the last fault");
            self.violations.push(format!("{text}: {}", self.describe()));
        }
        has_recovered
    }

    /// Stops the clients. Returns `false` if some keep running.
    pub(super) fn stop_clients(&mut self) -> bool {
        self.workload.stop();
        self.batches.stop();
        self.expiry.stop();
        self.redis.stop();
        self.swaps.stop();
        let running = |run: &Self| {
            run.workload.running()
                + run.batches.running()
                + run.expiry.running()
                + run.redis.running()
                + run.swaps.running()
        };
        let is_at_rest = self.run_until(STOP_MS_MAX, |run| running(run) == 0);
        if !is_at_rest {
            self.violations.push("the clients do not stop".into());
        }
        is_at_rest
    }

    /// Stops the clients, waits until the replicas have converged, and runs all checks.
    pub(super) fn check_all(&mut self) {
        if !self.stop_clients() {
            return;
        }
        if !self.run_until(HEAL_MS_MAX, Self::is_fully_replicated) {
            return self.violations.push(format!("some shards lack a leader or replicas: {}", self.describe()));
        }
        if !self.run_until(HEAL_MS_MAX, Self::is_converged) {
            return self.violations.push(format!("the replicas do not converge: {}", self.describe()));
        }
        self.compare_replicas();
        // Reading all rows of all replicas is slow, so this is checked only every 100 ms.
        let has_removed_expired_rows =
            |run: &Self, by_all| run.sim.now_ms.is_multiple_of(100) && run.has_removed_expired_rows(by_all);
        if !self.run_until(HEAL_MS_MAX, |run| has_removed_expired_rows(run, false)) {
            return self.violations.push("expired rows are not deleted".into());
        }
        if !self.run_until(RESHARD_MS_MAX, |run| has_removed_expired_rows(run, true)) {
            return self
                .violations
                .push("expired rows are not deleted during a reshard, which does not progress".into());
        }
        self.check_final_rows();
        self.check_members_are_idle();
    }

    /// Checks that each member returns its memory, and empties its lanes, once its clients have ended.
    pub(super) fn check_members_are_idle(&mut self) {
        for host in
            self.cluster.nodes.iter().map(|node| node.host).chain(self.cluster.balancers.clone()).collect::<Vec<_>>()
        {
            let in_use = |run: &Self| run.sim.with_process(host, |_| member::with(Member::in_use)).unwrap_or_default();
            // A client that vanishes with a full window keeps its response for a minute, unless others need the memory.
            if !self.run_until(2 * HEAL_MS_MAX, |run| in_use(run).is_empty()) {
                let name = &self.sim.hosts[host].name;
                self.violations.push(format!("memory: without clients, {name} keeps {}", in_use(self).join(", ")));
            }
        }
    }

    pub(super) fn step(&mut self) {
        self.sim.step();
        let ends = self.cluster.collect_ended(&mut self.sim);
        self.nemesis.restart_ended(&mut self.sim, &mut self.cluster, ends);
        self.nemesis.run_due(&mut self.sim, &mut self.cluster);
        for what in self.cluster.run_provisioning(&mut self.sim) {
            self.nemesis.count(what);
        }
        self.violations.append(&mut self.nemesis.violations);
        for (ip, text) in panics::take() {
            let hosts = &self.sim.hosts;
            let node = self.cluster.nodes.iter().find(|node| hosts[node.host].ip == ip);
            // Two panics are expected: raft-rs has no other way to report an unreadable entry, and a panic in a killed process has no
            // effect.
            let is_wanted = text.contains("raft_log.rs") && text.contains(disk::PROCESS_ENDED)
                || text.contains("is damaged on disk") && node.is_some_and(|node| node.disk.has_corrupted_log());
            if !is_wanted {
                self.violations.push(format!("a process at {ip} panicked: {text}"));
            }
        }
        if self.sim.now_ms.is_multiple_of(self.invariants_every_ms) {
            self.invariants.check(&self.sim, &self.cluster);
        }
    }

    pub(super) fn has_no_violations(&self) -> bool {
        self.invariants.violations.is_empty() && self.violations.is_empty()
    }

    /// Runs until `holds` returns true. Returns `false` if that takes longer than `ms` simulated milliseconds. After a violation, returns
    /// `true` at once, so that callers do not also report a timeout.
    pub(super) fn run_until(&mut self, ms: u64, holds: impl Fn(&Self) -> bool) -> bool {
        let until = self.sim.now_ms + ms;
        while !holds(self) {
            if self.sim.now_ms >= until || !self.has_no_violations() {
                return !self.has_no_violations();
            }
            self.step();
        }
        true
    }

    /// Runs for `ms` simulated milliseconds, or until a violation.
    pub(super) fn run_for(&mut self, ms: u64) {
        self.run_until(ms, |_| false);
    }

    /// Returns the rows of every replica by shard, with the node's name.
    fn rows(&self) -> BTreeMap<u32, Vec<(String, RowsSummary)>> {
        let mut all: BTreeMap<u32, Vec<(String, RowsSummary)>> = BTreeMap::new();
        for node in &self.cluster.nodes {
            let Some(inspector) = node.process.inspector.lock().clone() else { continue };
            let read_rows = |behind| {
                let shards: BTreeSet<u32> = inspector.replicas(behind).iter().map(|state| state.shard).collect();
                shards
                    .into_iter()
                    .filter_map(|shard| Some((shard, inspector.rows(ShardId(shard))?)))
                    .collect::<Vec<_>>()
            };
            for (shard, rows) in self.sim.with_process(node.host, read_rows).unwrap_or_default() {
                all.entry(shard).or_default().push((node.name.clone(), rows));
            }
        }
        all
    }

    /// Returns whether each shard has a leader and at least three voters, all on nodes of the cluster.
    pub(super) fn is_fully_replicated(&self) -> bool {
        let replica_states = replica_states(&self.sim, &self.cluster);
        let shards: BTreeSet<u32> = replica_states.iter().map(|(_, state)| state.shard).collect();
        let is_there = |shard: u32, voter: u64| {
            replica_states.iter().any(|(at, state)| {
                state.shard == shard && state.replica == voter && self.cluster.nodes[*at].retired.is_none()
            })
        };
        !shards.is_empty()
            && shards.iter().all(|shard| {
                // A leader whose transfer of leadership failed has no lease, but still counts.
                let led = replica_states.iter().filter(|(_, state)| state.shard == *shard && state.leads);
                led.max_by_key(|(_, state)| state.term).is_some_and(|(_, state)| {
                    state.voters.len() >= 3
                        && !state.is_joint
                        && state.voters.iter().all(|voter| is_there(*shard, *voter))
                })
            })
    }

    /// Returns whether all replicas of each shard have applied the same entries.
    pub(super) fn is_converged(&self) -> bool {
        let mut applied: BTreeMap<u32, BTreeSet<u64>> = BTreeMap::new();
        let mut nodes = 0;
        let counts = |node: &&SimNode| node.retired.is_none() && self.sim.hosts[node.host].incarnation > 0;
        for node in self.cluster.nodes.iter().filter(counts) {
            let Some(inspector) = node.process.inspector.lock().clone() else { return false };
            let Some(replica_states) = self.sim.with_process(node.host, |behind| inspector.replicas(behind)) else {
                return false;
            };
            nodes += 1;
            for state in replica_states {
                applied.entry(state.shard).or_default().insert(state.applied);
            }
        }
        // The system shard is left out: the controller lease is renewed in it all the time.
        nodes > 0 && applied.iter().filter(|(shard, _)| **shard != 0).all(|(_, indexes)| indexes.len() == 1)
    }

    /// Returns whether all expired rows are deleted in shards that accept writes. With `by_all`, also checks the source and target shards
    /// of a reshard.
    fn has_removed_expired_rows(&self, by_all: bool) -> bool {
        self.rows().values().flatten().all(|(_, summary)| summary.expired == 0 || !(by_all || summary.expires_rows))
    }

    fn compare_replicas(&mut self) {
        for (shard, all) in self.rows() {
            for (who, summary) in all.iter().filter(|(_, summary)| summary.unindexed > 0) {
                self.violations
                    .push(format!("shard {shard}: {who} has {} wrong rows in its expiry index", summary.unindexed));
            }
            let newest = all.iter().map(|(_, summary)| summary.applied).max().unwrap_or(0);
            let level: Vec<_> = all
                .into_iter()
                .filter(|(_, summary)| summary.applied == newest)
                .map(|(who, summary)| (who, format_rows(summary)))
                .collect();
            if let Verdict::Invalid(why) = replica_equality::check(&level) {
                self.violations.push(format!("shard {shard}: {why}"));
            }
        }
    }

    /// Reads all rows through a client, and runs the checks that need the final rows.
    fn check_final_rows(&mut self) {
        let host = self.sim.add("auditor".into(), 3, 1);
        let found = Arc::new(Mutex::new(None));
        let (workload, addrs, answer) = (self.workload.clone(), self.cluster.addrs(&self.sim), found.clone());
        self.sim.start(host, async move {
            loop {
                if let Ok(rows) = workload.read_all_rows(&addrs).await {
                    *answer.lock() = Some(rows);
                    return;
                }
            }
        });
        let is_read = found.clone();
        if !self.run_until(STOP_MS_MAX, move |_| is_read.lock().is_some()) {
            return self.violations.push(format!("the final rows cannot be read: {}", self.describe()));
        }
        if let Some(found) = found.lock().take() {
            self.violations.extend(self.workload.check(&found));
            self.violations.extend(self.batches.check(&found));
            self.violations.extend(self.redis.check(&found));
            self.violations.extend(self.swaps.check());
            self.violations.extend(self.expiry.check(&found, &self.invariants.pauses));
            if !self.run_until(STOP_MS_MAX, |run| run.watchers.match_rows(&found)) {
                self.violations.extend(self.watchers.difference(&found));
            }
            self.violations.extend(self.watchers.check());
        }
    }

    /// Describes the state of all nodes for a failure message.
    pub(super) fn describe(&self) -> String {
        let mut text = format!("{:?};", self.workload.counts());
        for node in &self.cluster.nodes {
            let replica_states = node.process.inspector.lock().clone().and_then(|inspector| {
                self.sim.with_process(node.host, |behind| (inspector.replicas(behind), inspector.epoch()))
            });
            let is_running = self.sim.is_running(node.host);
            text += &format!(
                "\n  {} as {:?} runs={is_running} over={:?} {replica_states:?}",
                node.name, node.instance, node.retired
            );
        }
        text
    }

    pub(super) fn into_report(mut self) -> SeedReport {
        let mut violations = std::mem::take(&mut self.invariants.violations);
        violations.append(&mut self.violations);
        let mut reached = self.invariants.reached();
        for node in &self.cluster.nodes {
            let stats = node.disk.stats();
            let counts = [
                ("log: segments opened", stats.segments),
                ("log: segments released", stats.released),
                ("log: corrupted reads during recovery", stats.corrupted_recoveries),
                ("log: corrupted reads of an entry", stats.corrupted_reads),
                ("disk: sectors lost in a power failure", stats.lost_sectors),
                ("disk: writes rejected because the disk was full", stats.rejected_writes),
            ];
            counts.into_iter().for_each(|(what, count)| *reached.entry(what).or_default() += count);
        }
        if let count @ 1.. = self.redis.done() {
            *reached.entry(REDIS_TXNS).or_default() += count;
            *reached.entry(REDIS_DELIVERIES).or_default() += self.redis.deliveries();
        }
        if let count @ 1.. = self.swaps.swaps() {
            *reached.entry(REDIS_SWAPS).or_default() += count;
        }
        if let count @ 1.. = self.workload.counts().backups {
            *reached.entry(BACKUPS).or_default() += count;
        }
        SeedReport {
            reached,
            crashes: std::mem::take(&mut self.nemesis.crashes),
            seed: self.sim.seed,
            trace: self.sim.trace.sum(),
            lines: self.sim.trace.lines(),
            simulated_ms: self.sim.now_ms,
            faults: std::mem::take(&mut self.nemesis.counts),
            counts: Counts { batches: self.batches.done(), ..self.workload.counts() },
            violations,
        }
    }
}

/// Formats the rows of a replica, and a hash of the rest of its state, for comparison and failure messages.
fn format_rows(summary: RowsSummary) -> Vec<String> {
    let row = |(key, version, value): (Vec<u8>, u64, Vec<u8>)| {
        let check = xxhash_rust::xxh3::xxh3_64(&value);
        let start = &value[..value.len().min(20)];
        format!("{} = {}… ({} bytes, {check:016x}) at {version}", key.escape_ascii(), start.escape_ascii(), value.len())
    };
    let description = format!("revision {}, other state {:08x}", summary.revision, summary.state_hash);
    std::iter::once(description).chain(summary.rows.into_iter().map(row)).collect()
}
