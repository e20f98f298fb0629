//! A scenario that takes the cluster's reports at their word. While faults come and go, a random member is stopped whenever a balancer
//! reports no problems, and requests are sent to every balancer that is ready.

use super::cluster::DISK_BYTES;
use super::faults::replica_states;
use super::run::{HEAL_MS_MAX, INITIAL_NODES, Run, STOP_MS_MAX, SeedReport};
use super::scenarios::run_scenario;
use super::workload::connect;
use futures_util::future::join_all;
use rand::RngExt;
use shkv_client::{Client, ClientConfig};
use shkv_net::distance::{ROUND_TRIP_MAX, round_trip};
use shkv_net::platform::sim::{ConnectionLoss, Link};
use shkv_node::inspect::Bug;
use shkv_server::Balancer;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Key in [`SeedReport::faults`] that counts the members that were stopped because all was well.
pub const STOPPED_WHEN_WELL: &str = "member stopped when all was well";
/// Key in [`SeedReport::faults`] that counts the checks of balancers that were ready during a fault.
pub const READY_CHECKED: &str = "requests sent to a ready balancer";

/// Number of faults in one scenario.
const ROUNDS: u64 = 2;
/// Time that balancers may need to notice a fault, in milliseconds. What they report before then is not checked.
const DETECTION_MS: u64 = 3_000;
/// The additional time for a link that drops large packets, which are probed less often.
const LARGE_PROBE_MS: u64 = 2_500;
/// How long a fault lasts after that, in milliseconds.
const FAULT_MS: Range<u64> = 500..3_000;
/// Longest wait of a write after a member has stopped, in milliseconds: the same as after any kill of a leader.
const FAILOVER_MS_MAX: u64 = 600;
/// Longest wait of a write at a balancer that stays ready, in milliseconds.
const READY_WRITE_MS_MAX: u64 = 5_000;
/// Longest time until the nodes at a broken link lead no shard, in milliseconds.
const LINK_REMEDY_MS_MAX: u64 = 15_000;
/// Delay of each message on a very slow link.
const SLOW_LINK: Link = Link { delay_ms_min: 700, delay_ms_max: 720 };
/// Number of keys that a probe writes: enough to reach every shard.
const PROBE_KEYS: usize = 12;
/// Pause between two writes of the load, which makes a stalled copy fall behind.
const LOAD_PAUSE: Duration = Duration::from_millis(40);

/// What goes wrong with a node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// It is stopped, as in a rolling restart.
    Stopped,
    /// It and another node cannot reach each other. If there is a second balancer, the controller is on the other node's side.
    BrokenLink,
    /// Its links to the other nodes are very slow.
    SlowLinks,
    /// A balancer cannot reach it.
    CutFromBalancer,
    /// Its messages to another node are lost.
    OneWayLink,
    /// Its disk is full.
    FullDisk,
    /// Its log cannot be synced.
    HangingDisk,
    /// Only small packets pass between it and another node.
    SmallPacketsOnly,
}

/// All faults, in the order of their declaration.
const FAULTS: [Fault; 8] = [
    Fault::Stopped,
    Fault::BrokenLink,
    Fault::SlowLinks,
    Fault::CutFromBalancer,
    Fault::OneWayLink,
    Fault::FullDisk,
    Fault::HangingDisk,
    Fault::SmallPacketsOnly,
];

/// Number of consecutive seeds in which each fault comes first once.
pub const FAULT_KINDS: u64 = FAULTS.len() as u64;

/// Checks what balancers report about the cluster and about themselves. The seed selects the first fault.
#[must_use]
pub fn reports_of_health_hold(seed: u64, bug: Option<Bug>) -> SeedReport {
    run_scenario(seed, bug, Run::run_health_reports)
}

/// Writes to all shards on request, with a client that is already connected.
struct Probe {
    requested: watch::Sender<u64>,
    /// The number of the last request whose writes have all succeeded.
    succeeded: AtomicU64,
}

impl Probe {
    /// Serves requests for ever. The first one is made at the start, and shows that the client is connected.
    async fn serve(self: Arc<Self>, addrs: Vec<String>, through_balancer: bool) {
        connect(&addrs).await;
        let config = ClientConfig { deadline: Duration::from_secs(30), through_balancer, ..ClientConfig::default() };
        let client = Client::connect_with(addrs, config).await.expect("the cluster has no fault yet");
        let mut requested = self.requested.subscribe();
        loop {
            let number = *requested.borrow_and_update();
            let write_all = async {
                let puts = (0..PROBE_KEYS).map(|key| client.put(format!("failover/{key}"), "x").into_future());
                if join_all(puts).await.iter().all(Result::is_ok) {
                    self.succeeded.store(number, Ordering::Relaxed);
                }
                std::future::pending::<()>().await;
            };
            tokio::select! { // a new request abandons the writes of the last one
                biased;
                _ = requested.changed() => {}
                () = write_all => {}
            }
        }
    }

    fn request(&self) {
        self.requested.send_modify(|number| *number += 1);
    }

    fn has_succeeded(&self) -> bool {
        self.succeeded.load(Ordering::Relaxed) == *self.requested.borrow()
    }
}

/// A probe that talks to the nodes, and one for each balancer.
struct Probes {
    direct: Arc<Probe>,
    by_balancer: Vec<Arc<Probe>>,
}

async fn write_load(addrs: Vec<String>, is_stopped: Arc<AtomicBool>) {
    let client = connect(&addrs).await;
    for key in (0..PROBE_KEYS).cycle().take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
        let put = client.put(format!("failover/{key}"), "load").into_future();
        // A shard that is unavailable must not stop the writes to the others.
        let _ = tokio::join!(tokio::time::timeout(LOAD_PAUSE, put), tokio::time::sleep(LOAD_PAUSE));
    }
}

impl Run {
    fn run_health_reports(&mut self) {
        if !self.stop_clients() {
            return;
        }
        for at in usize::from(INITIAL_NODES)..self.cluster.nodes.len() {
            self.cluster.start_node(&mut self.sim, at);
        }
        if !self.wait_for_newest_level() {
            return;
        }
        let probes = self.start_probes();
        let is_stopped = Arc::<AtomicBool>::default();
        self.sim.spawn_on(self.cluster.clients[0], write_load(self.cluster.addrs(&self.sim), is_stopped.clone()));
        for round in 0..ROUNDS {
            let kind = if round == 0 { self.sim.seed } else { self.sim.rng.random() };
            if self.wait_until_well() && self.has_no_violations() {
                self.check_reports_during(FAULTS[(kind % FAULT_KINDS) as usize], &probes);
            }
        }
        is_stopped.store(true, Ordering::Relaxed);
        self.check_all();
    }

    fn start_probes(&mut self) -> Probes {
        let addrs = self.cluster.addrs(&self.sim);
        let mut start = |addrs: Vec<String>, through_balancer| {
            let probe = Arc::new(Probe { requested: watch::Sender::new(1), succeeded: AtomicU64::new(0) });
            self.sim.spawn_on(self.cluster.clients[0], probe.clone().serve(addrs, through_balancer));
            probe
        };
        let direct = start(addrs.clone(), false);
        let by_balancer: Vec<_> = addrs.into_iter().map(|addr| start(vec![addr], true)).collect();
        if !self.run_until(STOP_MS_MAX, |_| by_balancer.iter().chain([&direct]).all(|probe| probe.has_succeeded())) {
            self.violations.push(format!("the probes cannot write: {}", self.describe()));
        }
        Probes { direct, by_balancer }
    }

    /// Injects a fault, checks the reports while it lasts and after it has ended, and repairs everything.
    fn check_reports_during(&mut self, fault: Fault, probes: &Probes) {
        let nodes = self.nodes_with_replicas();
        let first = self.sim.rng.random_range(0..nodes.len());
        let faulty = nodes[first];
        let other = nodes[(first + self.sim.rng.random_range(1..nodes.len())) % nodes.len()];
        let context = format!("{fault:?} of {} at {} ms", self.cluster.nodes[faulty].name, self.sim.now_ms);
        self.begin_fault(fault, faulty, other);
        (0..DETECTION_MS).for_each(|_| self.step());
        if matches!(fault, Fault::SmallPacketsOnly) {
            (0..LARGE_PROBE_MS).for_each(|_| self.step());
            if self.all_problems().iter().any(Vec::is_empty) {
                self.violations.push(format!("{context}: all is well, although large packets are dropped"));
            }
        }
        self.check_ready_balancers(probes, &context);
        if matches!(fault, Fault::BrokenLink) {
            self.check_leaders_avoid([faulty, other], &context);
        }
        // The moment at which the report changes to "well" is the most likely to be wrong. Later moments are tried, too.
        let lasts_ms = self.sim.rng.random_range(FAULT_MS);
        if !self.run_until(lasts_ms, |run| run.balancer_that_says_well().is_some()) {
            self.end_fault(faulty);
            let delay_ms = if self.sim.rng.random_bool(0.7) { 0 } else { self.sim.rng.random_range(0..1_000) };
            (0..delay_ms).for_each(|_| self.step());
            if !self.run_until(HEAL_MS_MAX, |run| run.balancer_that_says_well().is_some()) {
                self.violations.push(format!("{context}: not well again: {:?}", self.all_problems()));
            }
        }
        if let Some(balancer) = self.balancer_that_says_well() {
            self.stop_a_member(faulty, [&probes.direct, &probes.by_balancer[balancer]], &context);
        }
        self.end_fault(faulty);
    }

    fn begin_fault(&mut self, fault: Fault, faulty: usize, other: usize) {
        let ip_of = |host: usize| self.sim.hosts[host].ip;
        let (ip, other_ip) = (ip_of(self.cluster.nodes[faulty].host), ip_of(self.cluster.nodes[other].host));
        let cut_from =
            |peer: IpAddr| [(ip, peer), (peer, ip)].into_iter().for_each(|(from, to)| self.sim.net.cut(from, to));
        let node = &self.cluster.nodes[faulty];
        match fault {
            Fault::Stopped => self.cluster.end_node(&mut self.sim, faulty, ConnectionLoss::Reset),
            Fault::BrokenLink => {
                cut_from(other_ip);
                let controller =
                    (0..self.cluster.balancers.len()).find(|at| self.ask(*at, Balancer::controls) == Some(true));
                if let Some(at) = controller.filter(|_| self.cluster.balancers.len() > 1) {
                    cut_from(ip_of(self.cluster.balancers[at]));
                }
            }
            Fault::SlowLinks => {
                for peer in self.cluster.nodes.iter().map(|node| ip_of(node.host)) {
                    self.sim.net.set_link(ip, peer, Some(SLOW_LINK));
                    self.sim.net.set_link(peer, ip, Some(SLOW_LINK));
                }
            }
            Fault::CutFromBalancer => cut_from(ip_of(self.cluster.balancers[other % self.cluster.balancers.len()])),
            Fault::OneWayLink => self.sim.net.cut(ip, other_ip),
            Fault::SmallPacketsOnly => {
                self.sim.net.drop_large_packets(ip, other_ip);
                self.sim.net.drop_large_packets(other_ip, ip);
            }
            Fault::FullDisk => node.disk.set_capacity(node.disk.used_bytes() + (1 << 20)),
            Fault::HangingDisk => self.stall_log(faulty, true),
        }
    }

    fn end_fault(&mut self, faulty: usize) {
        self.sim.net.heal_all();
        let ip = self.sim.hosts[self.cluster.nodes[faulty].host].ip;
        for peer in self.sim.hosts.iter().map(|host| host.ip) {
            self.sim.net.set_link(ip, peer, None);
            self.sim.net.set_link(peer, ip, None);
        }
        self.cluster.nodes[faulty].disk.set_capacity(DISK_BYTES);
        self.stall_log(faulty, false);
        self.start_unless_retired(faulty);
    }

    fn stall_log(&self, at: usize, stalls: bool) {
        if let Some(context) = self.sim.context(self.cluster.nodes[at].host) {
            context.log_stalls.store(stalls, Ordering::Relaxed);
        }
    }

    fn start_unless_retired(&mut self, at: usize) {
        let node = &self.cluster.nodes[at];
        if !self.sim.is_running(node.host) && node.retired.is_none() {
            self.cluster.start_node(&mut self.sim, at);
        }
    }

    /// Kills a node, and requires that writes to all shards succeed after an election. The node is rarely the one that had the fault:
    /// the others suffice without it.
    fn stop_a_member(&mut self, faulty: usize, probes: [&Probe; 2], context: &str) {
        let mut nodes = self.nodes_with_replicas();
        if self.sim.rng.random_bool(0.9) {
            nodes.retain(|at| *at != faulty);
        }
        let victim = nodes[self.sim.rng.random_range(0..nodes.len())];
        let stopped_ms = self.sim.now_ms;
        // For a second after links were slow, voters still leave each other that round trip to campaign.
        let wait_ms_max = FAILOVER_MS_MAX + self.slow_round_trip_ms();
        self.cluster.end_node(&mut self.sim, victim, ConnectionLoss::Reset);
        self.nemesis.count(STOPPED_WHEN_WELL);
        probes.iter().for_each(|probe| probe.request());
        if !self.run_until(wait_ms_max, |_| probes.iter().all(|probe| probe.has_succeeded())) {
            let name = &self.cluster.nodes[victim].name;
            let what = format!(
                "all was well at {stopped_ms} ms, but writes wait for more than {wait_ms_max} ms without {name}"
            );
            self.violations.push(format!("{context}: {what}: {}", self.describe()));
        }
        self.start_unless_retired(victim);
    }

    /// Returns the round trip that a node has measured on a slow link, or 0.
    fn slow_round_trip_ms(&self) -> u64 {
        let measured = self.cluster.nodes.iter().filter_map(|node| self.sim.with_process(node.host, |_| round_trip()));
        measured.max().filter(|time| *time == ROUND_TRIP_MAX).map_or(0, |time| time.as_millis() as u64)
    }

    /// Requires that writes succeed at each balancer that is ready and stays so.
    fn check_ready_balancers(&mut self, probes: &Probes, context: &str) {
        for (at, probe) in probes.by_balancer.iter().enumerate() {
            let is_ready = |run: &Self| run.ask(at, Balancer::is_ready) == Some(true);
            if !is_ready(self) {
                continue;
            }
            self.nemesis.count(READY_CHECKED);
            probe.request();
            if !self.run_until(READY_WRITE_MS_MAX, |run| probe.has_succeeded() || !is_ready(run)) {
                self.violations
                    .push(format!("{context}: balancer {at} is ready, but writes fail: {}", self.describe()));
            }
        }
    }

    /// Requires that the two nodes of a broken link lose their leaderships, and that every balancer is ready then.
    fn check_leaders_avoid(&mut self, ends: [usize; 2], context: &str) {
        let is_remedied = |run: &Self| {
            run.sim.now_ms.is_multiple_of(100)
                && !replica_states(&run.sim, &run.cluster).iter().any(|(at, state)| state.leads && ends.contains(at))
                && (0..run.cluster.balancers.len()).all(|at| run.ask(at, Balancer::is_ready) == Some(true))
        };
        if !self.run_until(LINK_REMEDY_MS_MAX, is_remedied) {
            self.violations.push(format!(
                "{context}: leaders stay at the link: {:?} {}",
                self.all_problems(),
                self.describe()
            ));
        }
    }

    /// Waits until the balancers have noticed the last restart, and all of them report no problems.
    fn wait_until_well(&mut self) -> bool {
        let is_well = |run: &Self| run.sim.now_ms.is_multiple_of(100) && run.all_problems().iter().all(Vec::is_empty);
        (0..DETECTION_MS / 3).for_each(|_| self.step());
        let has_recovered = self.run_until(HEAL_MS_MAX, is_well);
        if !has_recovered {
            self.violations.push(format!("not well without a fault: {:?}", self.all_problems()));
        }
        has_recovered
    }

    fn balancer_that_says_well(&self) -> Option<usize> {
        // Computing the problems in every step would take most of the time of the simulation.
        let is_due = self.sim.now_ms.is_multiple_of(5);
        is_due.then(|| self.all_problems().iter().position(Vec::is_empty)).flatten()
    }

    /// Returns the messages of each balancer's problems, except about clocks: simulated nodes always have wrong ones.
    fn all_problems(&self) -> Vec<Vec<String>> {
        let texts = |balancer: &Balancer| {
            balancer
                .problems()
                .into_iter()
                .filter(|problem| problem.kind != "clock")
                .map(|problem| problem.text)
                .collect()
        };
        (0..self.cluster.balancers.len())
            .map(|at| self.ask(at, texts).unwrap_or_else(|| vec!["not started".into()]))
            .collect()
    }

    /// Calls `read` in the process of a balancer, if it has started.
    fn ask<T>(&self, at: usize, read: impl FnOnce(&Balancer) -> T) -> Option<T> {
        let balancer = self.cluster.running_balancers[at].lock().upgrade()?;
        self.sim.with_process(self.cluster.balancers[at], |_| read(&balancer))
    }

    fn nodes_with_replicas(&self) -> Vec<usize> {
        let mut nodes: Vec<usize> = replica_states(&self.sim, &self.cluster).into_iter().map(|(at, _)| at).collect();
        nodes.dedup();
        nodes
    }
}
