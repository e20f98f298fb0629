//! Features together: rows, transactions, watches and Redis collections are checked while administrative operations of all kinds run,
//! also at the same time, with and without random faults.
//!
//! | keyspaces | clients | operations |
//! |---|---|---|
//! | `default` | registers, batches, watches, Redis transactions, lists and streams | reshard, backup |
//! | `db1`, `db2` | Redis clients that check linearizability across swaps | reshard, swap |
//! | `db3`, `db4` | clients that store versions and watch tokens by name | reshard, swap, drop, restore of `default` |
//!
//! At the same time nodes are added, drained and removed, all nodes are upgraded, disks fill up, and clocks jump.

mod keyspaces;
mod named_rows;
mod nodes;
mod quotas;

use super::redis_workload::REDIS_FROM;
use super::run::{HEAL_MS_MAX, INITIAL_NODES, Run};
use super::snapshot_workload;
use super::swap_workload::SwapWorkload;
use super::workload::Workload;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_net::platform;
use shkv_net::platform::sim::{ConnectionLoss, Link};
use shkv_proto::feature::{FLOOR, LEVEL};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

/// First seed with this workload. The range is the last quarter of the seeds with Redis clients.
pub const COMBINED_FROM: u64 = REDIS_FROM + (3 << 35);
/// Duration of the phase with operations and faults, in milliseconds.
const PHASE_MS: Range<u64> = 6_000..9_000;
/// Time for which disks are full, in milliseconds. A node may take a second to notice it.
const FULL_MS: Range<u64> = 1_500..3_000;
/// Time between the restarts of two nodes in an upgrade, in milliseconds.
const UPGRADE_STEP_MS: Range<u64> = 1..500;
/// Time for which the servers are partitioned, in milliseconds.
const PARTITION_MS: Range<u64> = 500..2_500;
/// Largest free space of a full disk: enough for the log, but below the reserve for puts.
const FULL_FREE_BYTES_MAX: u64 = 1 << 20;
/// One in this many Redis commands on `db1` and `db2` is a swap. A backup needs a moment at which the map does not change.
const SWAP_OF: u32 = 20;
/// Interval at which Raft's invariants are checked. Other seeds check them every millisecond.
const INVARIANTS_EVERY_MS: u64 = 10;
/// Interval at which the clock of some server jumps.
const CLOCK_JUMP_EVERY_MS: u64 = 1_300;
/// One in this many seeds has its servers in zones, with two of these round trips between them.
const DISTANT_OF: u64 = 4;
const ROUND_TRIPS_MS: [u64; 6] = [2, 20, 40, 80, 150, 300];
/// Delay of the requests of clients.
const CLIENT_LINK: Link = Link { delay_ms_min: 10, delay_ms_max: 70 };

/// What a run counts, by its label in [`SeedReport::faults`](super::run::SeedReport::faults). An operation counts when its effect
/// is observed, not when it is requested.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Outcome {
    /// A keyspace has other shards.
    Resharded,
    /// That keyspace is the default one, which has most of the checked rows.
    DefaultResharded,
    /// A swap was acknowledged.
    Swapped,
    /// A consistent snapshot was checked.
    BackedUp,
    /// A restored keyspace was compared with its snapshot.
    Restored,
    /// A drop was acknowledged.
    Dropped,
    /// A draining node has no replicas any more.
    Drained,
    /// A new node has a voting replica.
    Added,
    /// A leaving node is no longer in the map.
    Removed,
    /// The nodes have learned a higher feature level.
    LevelRaised,
    /// A write was refused because a disk is full.
    DiskFull,
    /// Writes that free space have passed above a quota.
    AboveQuota,
    /// A write to a dropped keyspace, by a client with an old map, has failed.
    StaleWriteStopped,
    /// A swap, backup, restore or drop has ended during a reshard.
    DuringReshard,
    /// A reshard, swap, backup, restore or drop has ended while replicas were moving between nodes.
    DuringMove,
}

impl Outcome {
    /// All outcomes.
    pub const ALL: [Self; 15] = [
        Self::Resharded,
        Self::DefaultResharded,
        Self::Swapped,
        Self::BackedUp,
        Self::Restored,
        Self::Dropped,
        Self::Drained,
        Self::Added,
        Self::Removed,
        Self::LevelRaised,
        Self::DiskFull,
        Self::AboveQuota,
        Self::StaleWriteStopped,
        Self::DuringReshard,
        Self::DuringMove,
    ];

    /// Returns the label.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Resharded => "admin: keyspace resharded",
            Self::DefaultResharded => "admin: default keyspace resharded",
            Self::Swapped => "admin: keyspaces swapped",
            Self::BackedUp => "admin: backup taken",
            Self::Restored => "admin: backup restored",
            Self::Dropped => "admin: keyspace dropped",
            Self::Drained => "admin: node drained",
            Self::Added => "admin: node added",
            Self::Removed => "admin: node removed",
            Self::LevelRaised => "admin: feature level raised",
            Self::DiskFull => "admin: write refused by a full disk",
            Self::AboveQuota => "admin: space freed above a quota",
            Self::StaleWriteStopped => "admin: write to a dropped keyspace stopped",
            Self::DuringReshard => "admin: operation ended during a reshard",
            Self::DuringMove => "admin: operation ended while replicas moved",
        }
    }
}

/// Returns whether a seed has this workload.
#[must_use]
pub fn are_in(seed: u64) -> bool {
    seed >= COMBINED_FROM && super::redis_workload::are_in(seed)
}

/// The state that the tasks of a run share.
#[derive(Default)]
struct Shared {
    workload: Arc<Workload>,
    /// Index of the host on which the tasks run.
    operator: usize,
    addrs: Vec<String>,
    redis_addrs: Vec<String>,
    /// The highest feature level that a node has learned.
    level: AtomicU32,
    /// Whether the last map had a reshard, and a replica that was moving.
    is_resharding: AtomicBool,
    is_moving: AtomicBool,
    /// Names of the tasks that must still end.
    running: Mutex<Vec<&'static str>>,
    outcomes: Mutex<BTreeMap<Outcome, u64>>,
    violations: Mutex<Vec<String>>,
}

impl Shared {
    fn count(&self, outcome: Outcome) {
        *self.outcomes.lock().entry(outcome).or_default() += 1;
    }

    /// Counts an operation on keyspaces, and what it has overlapped.
    fn count_operation(&self, outcome: Outcome) {
        self.count(outcome);
        if outcome != Outcome::Resharded && self.is_resharding.load(Ordering::Relaxed) {
            self.count(Outcome::DuringReshard);
        }
        if self.is_moving.load(Ordering::Relaxed) {
            self.count(Outcome::DuringMove);
        }
    }

    fn report(&self, text: String) {
        self.violations.lock().push(text);
    }

    /// Waits for a random time. Returns whether the phase with operations still lasts.
    async fn pause(&self, ms: Range<u64>) -> bool {
        let until = tokio::time::Instant::now() + Duration::from_millis(platform::rng().random_range(ms));
        while !self.workload.faults_stopped() && tokio::time::Instant::now() < until {
            tokio::time::sleep_until(until.min(tokio::time::Instant::now() + Duration::from_millis(100))).await;
        }
        !self.workload.faults_stopped()
    }
}

/// An operation that is done to machines, not requested from the cluster.
#[derive(Clone, Copy, Debug)]
enum MachineStep {
    UpgradeNode(usize),
    StartNode(usize),
    FillDisks {
        all: bool,
    },
    FreeDisks,
    /// Divides the nodes and balancers in two. Clients reach both sides.
    Partition,
    Heal,
}

impl Run {
    pub(super) fn run_combined(&mut self) {
        // The clients get one host with slow links, which lowers their rate and so the cost of a seed. The operator gets the other.
        let operator = self.cluster.clients.pop().expect("a cluster has two hosts for clients");
        self.sim.start(operator, std::future::pending());
        let client = self.sim.hosts[self.cluster.clients[0]].ip;
        self.sim.hosts.iter().for_each(|host| self.sim.net.set_link(client, host.ip, Some(CLIENT_LINK)));
        self.invariants_every_ms = INVARIANTS_EVERY_MS;
        // With the usual tiny history, the reshards of the default keyspace start over all the time. Larger memtables cost less.
        if self.sim.rng.random_bool(0.8) {
            self.cluster.tuning.history_bytes *= 32;
            self.cluster.tuning.table_bytes *= 4;
            self.cluster.tuning.log_segment_bytes *= 2;
        }
        self.swaps = Arc::new(SwapWorkload::with_swaps_of(SWAP_OF));
        // No disk is lost: new shards and drains leave shards with fewer than three copies at any moment.
        self.nemesis.draining.store(true, Ordering::Relaxed);
        if self.cluster.nodes.len() == usize::from(INITIAL_NODES) {
            let name = format!("Server{INITIAL_NODES}");
            self.cluster.add_node(&mut self.sim, name.clone(), name);
        }
        let first_level = [FLOOR, FLOOR, LEVEL, LEVEL][self.sim.rng.random_range(0..4)];
        // The balancers are upgraded already: after a restart of the controller, most of the phase would pass without one.
        self.cluster.nodes.iter().for_each(|node| self.sim.hosts[node.host].level = first_level);
        if self.sim.seed % DISTANT_OF == DISTANT_OF - 1 {
            self.separate_zones();
        }
        if !self.start_cluster() {
            return;
        }
        let shared = self.start_tasks(operator);
        self.run_phase(&shared, first_level);
        self.nemesis.heal(&mut self.sim, &mut self.cluster);
        self.workload.stop_faults();
        if !self.run_until(HEAL_MS_MAX, |_| shared.running.lock().is_empty()) {
            let text = format!("{:?} do not end after the last fault: {}", shared.running.lock(), self.describe());
            self.violations.push(text);
        }
        self.violations.append(&mut shared.violations.lock());
        if shared.level.load(Ordering::Relaxed) > first_level {
            shared.count(Outcome::LevelRaised);
        }
        self.nemesis.counts.extend(shared.outcomes.lock().iter().map(|(outcome, count)| (outcome.label(), *count)));
        if self.has_no_violations() && self.wait_for_recovery() {
            self.check_all();
        }
    }

    /// Puts the servers into three zones. The third may be farther from the others than these are from each other.
    fn separate_zones(&mut self) {
        let mut times_ms = [(); 2].map(|()| ROUND_TRIPS_MS[self.sim.rng.random_range(0..ROUND_TRIPS_MS.len())]);
        times_ms.sort_unstable();
        let servers = self.cluster.nodes.iter().map(|node| node.host).chain(self.cluster.balancers.iter().copied());
        let zones: Vec<_> = servers.map(|host| self.sim.hosts[host].ip).zip((0..3).cycle()).collect();
        for (one, zone) in &zones {
            for (other, _) in zones.iter().filter(|(_, other_zone)| other_zone < zone) {
                self.sim.net.set_distance(*one, *other, times_ms[zone - 1]);
            }
        }
    }

    fn start_tasks(&mut self, operator: usize) -> Arc<Shared> {
        let host = self.cluster.clients[0];
        let shared = Arc::new(Shared {
            workload: self.workload.clone(),
            operator,
            addrs: self.cluster.addrs(&self.sim),
            redis_addrs: self.cluster.redis_addrs(&self.sim),
            ..Shared::default()
        });
        self.sim.spawn_on(host, self.redis.clone().run(shared.redis_addrs.clone()));
        for addr in &shared.redis_addrs {
            self.sim.spawn_on(host, self.swaps.clone().run(addr.clone()));
        }
        let admin = Arc::new(keyspaces::KeyspaceAdmin::new(shared.clone()));
        self.spawn_task(&shared, "reshards", admin.clone().reshard());
        self.spawn_task(&shared, "swaps", admin.clone().swap());
        self.spawn_task(&shared, "backups", admin.clone().back_up(self.batches.clone()));
        let (workload, batches) = (self.workload.clone(), self.batches.clone());
        let snapshots = snapshot_workload::run(workload, batches, shared.addrs.clone(), snapshot_workload::PAUSE);
        self.spawn_task(&shared, "snapshots", snapshots);
        self.spawn_task(&shared, "restores", admin.clone().restore());
        self.spawn_task(&shared, "drops", admin.clone().drop_and_create());
        self.spawn_task(&shared, "quotas", quotas::limit_others(shared.clone()));
        self.spawn_task(&shared, "writes above a quota", quotas::free_space(shared.clone()));
        self.spawn_task(&shared, "changes of nodes", nodes::change(shared.clone()));
        self.spawn_task(&shared, "reads of the map", nodes::observe(shared.clone()));
        for name in keyspaces::REPLACED {
            self.spawn_task(&shared, "writes by name", named_rows::write(admin.clone(), name));
            self.spawn_task(&shared, "watches by name", named_rows::watch(shared.clone(), name));
        }
        shared
    }

    /// Starts a task that must end after the last fault.
    fn spawn_task(
        &mut self,
        shared: &Arc<Shared>,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        shared.running.lock().push(name);
        let shared = shared.clone();
        self.sim.spawn_on(shared.operator, async move {
            task.await;
            let mut running = shared.running.lock();
            if let Some(at) = running.iter().position(|other| *other == name) {
                running.remove(at);
            }
        });
    }

    /// Runs the phase with operations. Random faults come in none, a third or two thirds of its seconds: with faults all the time,
    /// few operations would succeed.
    fn run_phase(&mut self, shared: &Shared, first_level: u32) {
        let started_ms = self.sim.now_ms;
        let phase_ms = self.sim.rng.random_range(PHASE_MS);
        let faulty_thirds = self.sim.rng.random_range(0..3);
        let mut steps = self.plan_machine_steps(phase_ms, first_level < LEVEL);
        while self.sim.now_ms < started_ms + phase_ms && self.has_no_violations() {
            self.step();
            let elapsed_ms = self.sim.now_ms - started_ms;
            if 2 - elapsed_ms / 1_000 % 3 < faulty_thirds {
                self.nemesis.inject(&mut self.sim, &mut self.cluster);
            }
            if elapsed_ms.is_multiple_of(CLOCK_JUMP_EVERY_MS) {
                self.nemesis.jump_clock(&mut self.sim, &self.cluster);
            }
            while let Some((_, step)) = steps.pop_if(|(due_ms, _)| *due_ms <= elapsed_ms) {
                self.run_machine_step(step);
            }
            let levels = self.cluster.nodes.iter().filter_map(|node| node.process.inspector.lock().as_ref()?.level());
            shared.level.fetch_max(levels.max().unwrap_or(0), Ordering::Relaxed);
        }
        self.run_machine_step(MachineStep::FreeDisks);
    }

    /// Returns the steps with their times since the start of the phase, the last one first.
    fn plan_machine_steps(&mut self, phase_ms: u64, upgrades: bool) -> Vec<(u64, MachineStep)> {
        let rng = &mut self.sim.rng;
        let late = usize::from(INITIAL_NODES)..self.cluster.nodes.len();
        let mut steps: Vec<_> =
            late.map(|at| (rng.random_range(0..phase_ms / 3), MachineStep::StartNode(at))).collect();
        if upgrades {
            let mut due_ms = 0;
            for step in (0..self.cluster.nodes.len()).map(MachineStep::UpgradeNode) {
                due_ms += rng.random_range(UPGRADE_STEP_MS);
                steps.push((due_ms, step));
            }
        }
        if rng.random_bool(0.6) {
            let due_ms = rng.random_range(0..phase_ms - FULL_MS.start);
            steps.push((due_ms, MachineStep::FillDisks { all: rng.random_bool(0.7) }));
            steps.push((due_ms + rng.random_range(FULL_MS), MachineStep::FreeDisks));
        }
        if rng.random_bool(0.4) {
            let due_ms = rng.random_range(0..phase_ms - PARTITION_MS.start);
            steps.push((due_ms, MachineStep::Partition));
            steps.push((due_ms + rng.random_range(PARTITION_MS), MachineStep::Heal));
        }
        steps.sort_by_key(|(due_ms, _)| std::cmp::Reverse(*due_ms));
        steps
    }

    fn run_machine_step(&mut self, step: MachineStep) {
        match step {
            MachineStep::UpgradeNode(at) => {
                let host = self.cluster.nodes[at].host;
                self.sim.hosts[host].level = LEVEL;
                if self.sim.is_running(host) {
                    self.cluster.end_node(&mut self.sim, at, ConnectionLoss::Reset);
                    self.run_machine_step(MachineStep::StartNode(at));
                }
            }
            MachineStep::StartNode(at) => {
                let node = &self.cluster.nodes[at];
                if !self.sim.is_running(node.host) && node.retired.is_none() {
                    self.cluster.start_node(&mut self.sim, at);
                }
            }
            MachineStep::FillDisks { all } => {
                let one = self.sim.rng.random_range(0..usize::from(INITIAL_NODES));
                for (_, node) in self.cluster.nodes.iter().enumerate().filter(|(at, _)| all || *at == one) {
                    node.disk.set_capacity(node.disk.used_bytes() + self.sim.rng.random_range(0..FULL_FREE_BYTES_MAX));
                }
            }
            MachineStep::Partition => {
                let servers =
                    self.cluster.nodes.iter().map(|node| node.host).chain(self.cluster.balancers.iter().copied());
                let ips: Vec<_> = servers.map(|host| self.sim.hosts[host].ip).collect();
                let (left, right): (Vec<_>, Vec<_>) = ips.into_iter().partition(|_| self.sim.rng.random_bool(0.4));
                for (one, other) in left.iter().flat_map(|one| right.iter().map(move |other| (*one, *other))) {
                    self.sim.net.cut(one, other);
                    self.sim.net.cut(other, one);
                }
            }
            MachineStep::Heal => {
                let ips = || self.sim.hosts.iter().map(|host| host.ip);
                ips().for_each(|one| ips().for_each(|other| self.sim.net.heal(one, other)));
            }
            MachineStep::FreeDisks => {
                self.cluster.nodes.iter().for_each(|node| node.disk.set_capacity(self.cluster.disk_bytes));
            }
        }
    }
}
