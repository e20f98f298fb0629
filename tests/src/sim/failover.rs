//! A scenario that measures the longest wait of a write while a leader fails in one of several ways.

use super::faults::replica_states;
use super::run::{HEAL_MS_MAX, Run, STOP_MS_MAX, SeedReport};
use super::scenarios::run_scenario;
use super::workload::connect;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_client::{Client, ClientConfig};
use shkv_net::platform::sim::{self, ConnectionLoss};
use shkv_node::inspect::Bug;
use shkv_proto::ShardId;
use shkv_proto::message::Admin;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Number of writers, each with its own key. Every second one writes through a balancer.
const WRITERS: usize = 12;
/// Pause between two writes of a writer.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
/// Timeout of a write. It is long, because the wait must not depend on it.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a fault lasts, in milliseconds. Shorter than the time until a node is replaced.
const FAULT_MS: u64 = 4_000;
/// Time until a killed process listens again, in milliseconds. A leader that is back within one tick counts as silent, not as disconnected.
const RESTART_MS: Range<u64> = 60..300;
/// Time from that restart to the second kill, in milliseconds. Earlier, the shard would not have recovered from the first.
const SECOND_KILL_MS: Range<u64> = 1_000..4_000;
/// Time from the return of one node to the kill of the next, in milliseconds. Shorter than the longest backoff of a connection.
const NEXT_KILL_MS: Range<u64> = 300..500;
/// Time in which the controller gathers or spreads the leaders, in milliseconds.
const GATHER_MS: u64 = 2_000;
/// Time within which a requested transfer usually ends, in milliseconds.
const TRANSFER_MS_MAX: u64 = 60;
/// Upper bound of the random delay of a sync that hangs, and of one on a slow disk, in milliseconds.
const HANG_MS_MAX: u64 = 12_000;
const SLOW_MS_MAX: u64 = 300;
/// Longest time until a node with a slow disk leads no shard, in milliseconds.
const SLOW_LEADER_MS_MAX: u64 = 8_000;
/// Length of the recurring pauses on busy machines, and of the one longer pause, in milliseconds.
const BUSY_PAUSE_MS: u64 = 400;
const LONG_PAUSE_MS: u64 = 950;
/// How long all disks stall, and how much earlier the leader's does, in milliseconds.
const STALL_MS: u64 = 2_000;
const STALL_LEAD_MS: Range<u64> = 0..10;

/// How a leader fails.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Its process is stopped gracefully, and starts again. It transfers its leaderships first, so writes wait for no election.
    GracefulStop,
    /// Its process is killed, so its connections are closed.
    Kill,
    /// Its process is killed and restarted at once, and killed again while it takes its leaderships back.
    KillTwice,
    /// Its process is killed just after another node has returned from a long outage, as in a hasty rolling restart.
    KillNext,
    /// Its process is killed while the leadership of another shard is transferred to it.
    KillInTransfer,
    /// Its machine loses power.
    PowerLoss,
    /// Its process is stopped, and continues later.
    Freeze,
    /// It receives messages, but its own are lost.
    LinksCut,
    /// Its syncs do not return.
    DiskHangs,
    /// Its syncs are slow.
    SlowDisk,
    /// All machines are so busy that their processes pause again and again. A longer pause of the leader must then cause no election.
    Overload,
    /// The syncs of all nodes stall, some a moment earlier, as on a shared disk. That must cause no election.
    AllDisksStall,
}

/// The faults, each with the longest time that a write may wait, in milliseconds.
const FAULTS: [(Fault, u64); 12] = [
    (Fault::Kill, 600),
    (Fault::KillTwice, 600),
    (Fault::KillInTransfer, 600),
    (Fault::PowerLoss, 1_500),
    (Fault::Freeze, 1_500),
    (Fault::LinksCut, 1_500),
    (Fault::DiskHangs, 1_500),
    (Fault::SlowDisk, 1_500),
    (Fault::Overload, 1_500),
    (Fault::KillNext, 900), // the node that has returned must catch up first, possibly by a snapshot
    (Fault::GracefulStop, 200),
    (Fault::AllDisksStall, STALL_MS + 300),
];

/// Number of consecutive seeds that cover all faults.
pub const FAULT_KINDS: u64 = FAULTS.len() as u64;

/// A leader fails while clients write; the seed selects how. No write may wait much longer than an election.
#[must_use]
pub fn leader_failure_under_writes(seed: u64, bug: Option<Bug>) -> SeedReport {
    run_scenario(seed, bug, Run::run_leader_failure)
}

/// What the writers and the scenario share.
#[derive(Default)]
pub(super) struct Writers {
    /// The longest wait in milliseconds, with the simulated time at which it ended and its writer.
    longest: Mutex<(u64, u64, usize)>,
    running: AtomicU64,
    stop: AtomicBool,
}

async fn write_until_stopped(addrs: Vec<String>, number: usize, writers: Arc<Writers>) {
    connect(&addrs).await; // waits until the cluster answers
    let config = ClientConfig { deadline: WRITE_TIMEOUT, through_balancer: number % 2 == 1, ..ClientConfig::default() };
    let client = Client::connect_with(addrs, config).await.expect("the cluster has no fault yet");
    writers.running.fetch_add(1, Ordering::Relaxed);
    while !writers.stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        while client.put(format!("failover/{number}"), "x").await.is_err() {}
        let wait = (started.elapsed().as_millis() as u64, sim::here().map_or(0, |host| host.elapsed_ms()), number);
        let longest = wait.max(*writers.longest.lock());
        *writers.longest.lock() = longest;
        tokio::time::sleep(WRITE_PAUSE).await;
    }
    writers.running.fetch_sub(1, Ordering::Relaxed);
}

impl Run {
    fn run_leader_failure(&mut self) {
        let (fault, wait_ms_max) = FAULTS[(self.sim.seed % FAULT_KINDS) as usize];
        if !self.stop_clients() || !self.wait_for_newest_level() {
            return;
        }
        let gathers = self.sim.seed / FAULT_KINDS % 2 == 1;
        if gathers {
            self.sim.gather_leaders();
        }
        // The controller's first transfers would count as elections.
        if gathers || matches!(fault, Fault::AllDisksStall) {
            (0..GATHER_MS).for_each(|_| self.step());
        }
        let writers = self.start_writers();
        (0..self.sim.rng.random_range(500..1_000)).for_each(|_| self.step());
        let leaders = replica_states(&self.sim, &self.cluster);
        let Some((leader, _)) = leaders.iter().find(|(_, state)| state.leads && state.shard != 0) else {
            return self.violations.push(format!("no shard has a leader: {}", self.describe()));
        };
        let fault_ms = self.sim.now_ms;
        self.inject(fault, *leader);
        self.stop_writers(&writers, wait_ms_max, &format!("{fault:?} at {fault_ms} ms"));
        self.check_all();
    }

    /// Starts clients that measure how long their writes wait.
    pub(super) fn start_writers(&mut self) -> Arc<Writers> {
        let writers = Arc::<Writers>::default();
        for number in 0..WRITERS {
            let writing = write_until_stopped(self.cluster.addrs(&self.sim), number, writers.clone());
            self.sim.spawn_on(self.cluster.clients[0], writing);
        }
        self.run_until(STOP_MS_MAX, |_| writers.running.load(Ordering::Relaxed) == WRITERS as u64);
        writers
    }

    /// Stops these clients, and checks their longest wait.
    pub(super) fn stop_writers(&mut self, writers: &Writers, wait_ms_max: u64, context: &str) {
        writers.stop.store(true, Ordering::Relaxed);
        self.run_until(STOP_MS_MAX, |_| writers.running.load(Ordering::Relaxed) == 0);
        let (waited_ms, until_ms, writer) = *writers.longest.lock();
        if waited_ms > wait_ms_max || writers.running.load(Ordering::Relaxed) > 0 {
            let wait =
                format!("writer {writer} waited {waited_ms} ms, until {until_ms} ms; the limit is {wait_ms_max}");
            self.violations.push(format!("{context}: {wait}"));
        }
    }

    /// Waits until all shards are complete and the cluster has the feature level of this build.
    pub(super) fn wait_for_newest_level(&mut self) -> bool {
        let is_complete = self
            .run_until(HEAL_MS_MAX, |run| run.is_fully_replicated() && run.is_converged() && run.has_newest_level());
        if !is_complete {
            self.violations.push(format!("some shards lack a leader or replicas: {}", self.describe()));
        }
        is_complete
    }

    pub(super) fn has_newest_level(&self) -> bool {
        let levels = self.cluster.nodes.iter().filter_map(|node| node.process.inspector.lock().clone()?.level());
        levels.min() == Some(shkv_proto::feature::LEVEL)
    }

    /// Requests that a node leads another of its shards, and returns at a random step of the transfer.
    fn start_transfer_to(&mut self, at: usize) {
        let states = replica_states(&self.sim, &self.cluster);
        let Some((_, state)) = states.iter().find(|(on, state)| *on == at && !state.leads && state.shard != 0) else {
            return;
        };
        let (shard, term) = (state.shard, state.term);
        let command = Admin::Transfer { shard: ShardId(shard), node: self.cluster.nodes[at].name.clone() };
        let addrs = self.cluster.addrs(&self.sim);
        self.sim.spawn_on(self.cluster.clients[0], async move {
            let _ = connect(&addrs).await.admin(&command).await; // fails if the node is killed first
        });
        // Ends when the first or the second replica is in the new term, or before the node has received the leader's offer.
        let (in_new_term, steps) = (self.sim.rng.random_range(1..=2), self.sim.rng.random_range(1..TRANSFER_MS_MAX));
        self.run_until(steps, |run| {
            let states = replica_states(&run.sim, &run.cluster);
            states.iter().filter(|(_, state)| state.shard == shard && state.term > term).count() >= in_new_term
        });
    }

    /// Asks a node to stop, and waits until it has. [`Run::step`] starts it again.
    fn stop_gracefully(&mut self, at: usize) {
        let host = self.cluster.nodes[at].host;
        self.cluster.nodes[at].process.stop.notify_one();
        if !self.run_until(FAULT_MS, |run| !run.sim.is_running(host)) {
            self.violations.push(format!("a node does not stop within {FAULT_MS} ms: {}", self.describe()));
        }
    }

    /// Stops a node other than `at` that has replicas, and returns shortly after it has started again.
    fn restart_another_node(&mut self, at: usize) {
        let states = replica_states(&self.sim, &self.cluster);
        let other = states.iter().map(|(on, _)| *on).find(|on| *on != at).expect("shards have several replicas");
        self.cluster.end_node(&mut self.sim, other, ConnectionLoss::Reset);
        (0..FAULT_MS).for_each(|_| self.step());
        self.cluster.start_node(&mut self.sim, other);
        (0..self.sim.rng.random_range(NEXT_KILL_MS)).for_each(|_| self.step());
    }

    /// Pauses all nodes repeatedly, then one of them for longer than the shortest election timeout.
    fn overload(&mut self, at: usize) {
        let pause = |run: &mut Self, hosts: &[_], ms| {
            for (is_paused, ms) in [(true, ms), (false, 1_000)] {
                hosts.iter().for_each(|host| run.sim.pause(*host, is_paused));
                (0..ms).for_each(|_| run.step());
            }
        };
        let hosts: Vec<_> = self.cluster.nodes.iter().map(|node| node.host).collect();
        (0..4).for_each(|_| pause(self, &hosts, BUSY_PAUSE_MS));
        let before = self.sum_of_terms();
        pause(self, &hosts[at..=at], LONG_PAUSE_MS);
        if self.sum_of_terms() != before {
            self.violations.push(format!("a pause on a busy machine has caused an election: {}", self.describe()));
        }
    }

    /// Stalls the logs of some nodes, and then those of all. In a second stall, the controller wants to move leaders.
    fn stall_all_disks(&mut self, at: usize) {
        let stall = |run: &mut Self, hosts: &[_], stalls, ms| {
            let contexts = hosts.iter().filter_map(|host| run.sim.context(*host));
            contexts.for_each(|context| context.log_stalls.store(stalls, Ordering::Relaxed));
            (0..ms).for_each(|_| run.step());
        };
        let hosts: Vec<_> = self.cluster.nodes.iter().map(|node| node.host).collect();
        let (before, lead_ms) = (self.sum_of_terms(), self.sim.rng.random_range(STALL_LEAD_MS));
        // If no other node leads, no other disk gets a write after this one has stalled. That looks like a single disk that hangs.
        let states = replica_states(&self.sim, &self.cluster);
        if states.iter().any(|(on, state)| *on != at && state.leads && state.shard != 0) {
            stall(self, &hosts[at..=at], true, lead_ms);
        } else {
            stall(self, &[&hosts[..at], &hosts[at + 1..]].concat(), true, 5 * STALL_LEAD_MS.end);
        }
        stall(self, &hosts, true, STALL_MS);
        stall(self, &hosts, false, STALL_MS);
        if self.sum_of_terms() != before {
            self.violations.push(format!("a stall of all disks has caused an election: {}", self.describe()));
        }

        stall(self, &hosts, true, STALL_MS / 8);
        self.sim.gather_leaders();
        stall(self, &hosts, true, STALL_MS - STALL_MS / 8);
        if self.sum_of_terms() != before {
            self.violations.push(format!("a leadership was transferred to a stalled disk: {}", self.describe()));
        }
        stall(self, &hosts, false, STALL_MS);
    }

    fn sum_of_terms(&self) -> u64 {
        replica_states(&self.sim, &self.cluster).iter().map(|(_, state)| state.term).sum()
    }

    /// Makes a node fail for a while, and repairs it.
    fn inject(&mut self, fault: Fault, at: usize) {
        let host = self.cluster.nodes[at].host;
        let set_disk_delay = |run: &Self, ms| {
            run.sim.context(host).into_iter().for_each(|context| context.disk_delay_ms.store(ms, Ordering::Relaxed));
        };
        match fault {
            Fault::GracefulStop => self.stop_gracefully(at),
            Fault::Kill => self.cluster.end_node(&mut self.sim, at, ConnectionLoss::Reset),
            Fault::KillTwice => {
                self.cluster.end_node(&mut self.sim, at, ConnectionLoss::Reset);
                (0..self.sim.rng.random_range(RESTART_MS)).for_each(|_| self.step());
                self.cluster.start_node(&mut self.sim, at);
                (0..self.sim.rng.random_range(SECOND_KILL_MS)).for_each(|_| self.step());
                self.cluster.end_node(&mut self.sim, at, ConnectionLoss::Reset);
            }
            Fault::KillNext => {
                self.restart_another_node(at);
                self.cluster.end_node(&mut self.sim, at, ConnectionLoss::Reset);
            }
            Fault::KillInTransfer => {
                self.start_transfer_to(at);
                self.cluster.end_node(&mut self.sim, at, ConnectionLoss::Reset);
            }
            Fault::PowerLoss => self.cluster.end_node(&mut self.sim, at, ConnectionLoss::Silence),
            Fault::Freeze => self.sim.pause(host, true),
            Fault::LinksCut => self.sim.hosts.iter().for_each(|to| self.sim.net.cut(self.sim.hosts[host].ip, to.ip)),
            Fault::DiskHangs => set_disk_delay(self, HANG_MS_MAX),
            Fault::SlowDisk => set_disk_delay(self, SLOW_MS_MAX),
            Fault::Overload => return self.overload(at),
            Fault::AllDisksStall => return self.stall_all_disks(at),
        }
        (0..FAULT_MS).for_each(|_| self.step());
        let leads =
            |run: &Self| replica_states(&run.sim, &run.cluster).iter().any(|(on, state)| *on == at && state.leads);
        if matches!(fault, Fault::SlowDisk) && !self.run_until(SLOW_LEADER_MS_MAX, |run| !leads(run)) {
            self.violations.push(format!("a node with a slow disk still leads: {}", self.describe()));
        }
        match fault {
            Fault::Kill | Fault::KillTwice | Fault::KillNext | Fault::KillInTransfer | Fault::PowerLoss => {
                self.cluster.start_node(&mut self.sim, at);
            }
            Fault::Freeze => self.sim.pause(host, false),
            Fault::LinksCut => self.sim.net.heal_all(),
            Fault::DiskHangs | Fault::SlowDisk => set_disk_delay(self, 0),
            Fault::GracefulStop | Fault::Overload | Fault::AllDisksStall => {}
        }
        (0..FAULT_MS / 2).for_each(|_| self.step()); // the node's return must not delay writes either
    }
}
