//! Fault injection: draws faults from the seed, and later undoes them.
//!
//! Faults that no guarantee covers are not injected: the loss of the disks of a majority, a corrupted header of redb's file, and corruption
//! of the last write to the log, which is indistinguishable from a torn write.

use super::cluster::{EndReason, SimCluster};
use super::reshard_workload;
use super::simulator::Simulator;
use super::workload::connect;
use rand::RngExt;
use shkv_client::Admin;
use shkv_net::platform::sim::{ConnectionLoss, Link};
use shkv_node::inspect::{Point, ReplicaState};
use shkv_proto::ShardId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Number of injected faults by kind.
pub type FaultCounts = BTreeMap<&'static str, u64>;

/// An action that is due at a later time. Most of them undo a fault.
enum Action {
    StartNode(usize),
    StartBalancer(usize),
    Resume(usize),
    HealLinks(Vec<(IpAddr, IpAddr)>),
    ResetLinks(Vec<(IpAddr, IpAddr)>),
    RestoreCapacity(usize),
    ResetDiskDelay(usize),
    EndNode(usize, ConnectionLoss),
    CutLinks(Vec<(IpAddr, IpAddr)>),
    DelayLinks(Vec<(IpAddr, IpAddr)>, Link),
}

/// The reason with which a node ends after a failed sync.
const SYNC_FAILED: &str = "the disk failed to sync";
/// The reason with which a node ends after reading a corrupted page, and the error of its next start if a row is lost.
const ROWS_UNREADABLE: &str = "rows.redb cannot be read";
const ROWS_DAMAGED: &str = "rows.redb is damaged";
/// Parts of the reasons with which a node may end. Any other reason is a violation.
const EXPECTED_REASONS: [&str; 10] = [
    SYNC_FAILED,
    "is damaged on disk",
    "log damaged",
    ROWS_UNREADABLE,
    ROWS_DAMAGED,
    "rows.redb is missing",
    "removed from, or replaced in",
    "does not accept the node", // it joins with an empty disk while its old id is still a member
    "state of a shard's replica is inconsistent", // follows a panic, which is checked separately
    "stopped",
];
/// Number of starts that a node may refuse because of damage before its disk is replaced.
const REFUSED_STARTS_MAX: u32 = 2;
/// Largest number of disks that are lost for good in one seed. The cluster adds a node for each.
const LOST_DISKS_MAX: u64 = 2;
/// Bounds for the error of a clock after a jump, which are equally likely: seconds, minutes, and a day.
const CLOCK_JUMPS_MS_MAX: [i64; 3] = [5_000, 600_000, 86_400_000];

/// Injects faults (named after the fault injector of Jepsen).
#[derive(Default)]
pub struct Nemesis {
    next_ms: u64,
    scheduled: Vec<(u64, Action)>,
    /// Number of injected faults by kind.
    pub counts: FaultCounts,
    /// Number of crashes by the operation that they interrupted.
    pub crashes: BTreeMap<&'static str, u64>,
    /// Replicas whose disks were lost, as shard and replica. While one of them is still a voter, no other disk is lost.
    lost_replicas: BTreeSet<(u32, u64)>,
    /// Lost replicas whose nodes still run, because they have not read the damaged pages yet.
    undetected: BTreeSet<(u32, u64)>,
    disks_lost: u64,
    /// Set while a node is being drained. No disk is lost then, because a shard could be left with two replicas, one on the lost disk.
    pub draining: Arc<AtomicBool>,
    /// Violations found while handling the end of a process.
    pub violations: Vec<String>,
}

impl Nemesis {
    /// Counts a fault, or a consequence of one.
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn schedule(&mut self, sim: &Simulator, after_ms: u64, action: Action) {
        self.scheduled.push((sim.now_ms + after_ms, action));
    }

    /// Schedules the first start of nodes that join the running cluster.
    pub fn schedule_joins(&mut self, sim: &mut Simulator, nodes: std::ops::Range<usize>) {
        for at in nodes {
            self.count("node added");
            let after = sim.rng.random_range(0..6_000);
            self.schedule(sim, after, Action::StartNode(at));
        }
    }

    /// Handles processes that have ended, and schedules their next start.
    pub fn restart_ended(&mut self, sim: &mut Simulator, cluster: &mut SimCluster, ends: Vec<(usize, EndReason)>) {
        for (at, end) in ends {
            match end {
                EndReason::PowerLost => {
                    let operation = cluster.nodes[at].disk.take_power_lost_during().unwrap_or("unknown");
                    *self.crashes.entry(operation).or_default() += 1;
                }
                EndReason::AtCrashPoint => {
                    if let Some(context) = sim.context(cluster.nodes[at].host) {
                        *self.crashes.entry(name_of(context.crashed_at())).or_default() += 1;
                    }
                    let loss = if sim.rng.random_bool(0.5) { ConnectionLoss::Reset } else { ConnectionLoss::Silence };
                    cluster.end_node(sim, at, loss);
                }
                EndReason::Killed => {
                    self.count("process killed between a write and its sync");
                    self.restart_and_lose_power(sim, at);
                    continue;
                }
                EndReason::Exited(reason) => {
                    self.count("process stopped after an error");
                    if !EXPECTED_REASONS.iter().any(|known| reason.contains(known)) {
                        self.violations.push(format!("{} ended: {reason}", cluster.nodes[at].name));
                    }
                    if reason.contains(SYNC_FAILED) {
                        self.restart_and_lose_power(sim, at);
                        continue;
                    }
                    if self.is_retired(sim, cluster, at, &reason) {
                        continue;
                    }
                }
            }
            let after = sim.rng.random_range(10..2000);
            self.schedule(sim, after, Action::StartNode(at));
        }
    }

    /// Restarts a process that has left unsynced data behind, and in half of the cases cuts the power soon after. Everything that
    /// the process found at its start must survive that.
    fn restart_and_lose_power(&mut self, sim: &mut Simulator, at: usize) {
        let after = sim.rng.random_range(1..40);
        self.schedule(sim, after, Action::StartNode(at));
        if sim.rng.random_bool(0.5) {
            let after = after + sim.rng.random_range(20..600);
            self.schedule(sim, after, Action::EndNode(at, ConnectionLoss::Silence));
        }
    }

    /// Returns whether a node that ended with this reason must not start again on its disk.
    fn is_retired(&mut self, sim: &mut Simulator, cluster: &mut SimCluster, at: usize, reason: &str) -> bool {
        let node = &mut cluster.nodes[at];
        if reason.contains("removed from, or replaced in") {
            node.retired = Some(reason.to_owned());
            return true;
        }
        let stats = node.disk.stats();
        if reason.contains(ROWS_UNREADABLE) {
            self.count("corrupted page detected");
        }
        let damaged = match () {
            () if reason.contains("log damaged") => {
                self.count("start refused: damaged log");
                Some((stats.corrupted_log_bits + stats.corrupted_recoveries, stats.corrupted_log_bits > 0))
            }
            () if reason.contains(ROWS_DAMAGED) => {
                self.count("start refused: damaged rows");
                Some((stats.corrupted_row_bits, true))
            }
            () => reason.contains(ROWS_UNREADABLE).then_some((stats.corrupted_row_bits, false)),
        };
        if let Some((corrupted, for_good)) = damaged {
            if corrupted == 0 {
                self.violations.push(format!("{} reports damage, but nothing was corrupted: {reason}", node.name));
            }
            node.refusals += u32::from(!reason.contains(ROWS_UNREADABLE));
            if node.refusals > REFUSED_STARTS_MAX && for_good {
                cluster.lose_disk(sim, at);
                return cluster.nodes[at].retired.is_some();
            }
        }
        if reason.contains("rows.redb is missing") {
            self.count("start refused: log without rows");
            if node.disk.stats().rows_lost == 0 {
                self.violations.push(format!("{} reports missing rows, but none were lost: {reason}", node.name));
            }
            cluster.lose_disk(sim, at);
            return cluster.nodes[at].retired.is_some();
        }
        node.retired.is_some()
    }

    /// Carries out the actions that are due.
    pub fn run_due(&mut self, sim: &mut Simulator, cluster: &mut SimCluster) {
        let now = sim.now_ms;
        let mut due = Vec::new();
        self.scheduled.retain_mut(|(at, action)| {
            let is_due = *at <= now;
            if is_due {
                due.push(std::mem::replace(action, Action::HealLinks(vec![])));
            }
            !is_due
        });
        for action in due {
            match action {
                Action::EndNode(at, loss) => {
                    cluster.end_node(sim, at, loss);
                    let after = sim.rng.random_range(1..40);
                    self.schedule(sim, after, Action::StartNode(at));
                }
                Action::CutLinks(links) => links.iter().for_each(|(from, to)| sim.net.cut(*from, *to)),
                Action::DelayLinks(links, link) => {
                    links.iter().for_each(|(from, to)| sim.net.set_link(*from, *to, Some(link)));
                }
                action => end_fault(sim, cluster, action),
            }
        }
    }

    /// Injects a random fault if one is due.
    pub fn inject(&mut self, sim: &mut Simulator, cluster: &mut SimCluster) {
        if sim.now_ms < self.next_ms {
            return;
        }
        self.next_ms = sim.now_ms + sim.rng.random_range(50..1500);
        let at = random_node(sim, cluster);
        let host = cluster.nodes[at].host;
        let kind = sim.rng.random_range(0..40);
        match kind {
            0..3 if sim.is_running(host) => self.crash(sim, cluster, at),
            3 => {
                // All nodes at the same time.
                for at in 0..cluster.nodes.len() {
                    if sim.is_running(cluster.nodes[at].host) {
                        self.crash(sim, cluster, at);
                    }
                }
            }
            4..6 if sim.is_running(host) => {
                self.count("process frozen");
                sim.pause(host, true);
                let after = sim.rng.random_range(20..3500);
                self.schedule(sim, after, Action::Resume(host));
            }
            6..9 => self.partition(sim, cluster),
            9..11 => self.slow_link(sim, cluster),
            13 => self.disconnect_live_leader(sim, cluster),
            11..13 => {
                let hosts = sim.hosts.len();
                let (a, b) = (sim.rng.random_range(0..hosts), sim.rng.random_range(0..hosts));
                let draw = sim.rng.random();
                if sim.net.reset_one(sim.hosts[a].ip, sim.hosts[b].ip, draw) {
                    self.count("connection reset");
                }
            }
            14 => {
                let at = sim.rng.random_range(0..cluster.balancers.len());
                let host = cluster.balancers[at];
                if sim.is_running(host) {
                    self.count("balancer killed");
                    sim.end(host, ConnectionLoss::Reset);
                    let after = sim.rng.random_range(10..3000);
                    self.schedule(sim, after, Action::StartBalancer(at));
                }
            }
            15..17 if sim.is_running(host) => {
                self.count("power lost during a write");
                let operations = sim.rng.random_range(0..12);
                let only_rows = sim.rng.random_bool(0.4);
                cluster.nodes[at].disk.lose_power_after(operations, only_rows);
            }
            17 | 36 if sim.is_running(host) => {
                self.count("sync failed");
                cluster.nodes[at].disk.fail_next_sync();
                if sim.rng.random_bool(0.5) {
                    // A node that ignored the failure would soon recover from what is on the disk.
                    let after = sim.rng.random_range(20..500);
                    self.schedule(sim, after, Action::EndNode(at, ConnectionLoss::Reset));
                }
            }
            18 if sim.is_running(host) => {
                self.count("disk slow");
                let (ms, after) = (sim.rng.random_range(10..300), sim.rng.random_range(100..3000));
                self.slow_disk(sim, host, ms, after);
            }
            19 if sim.is_running(host) => {
                self.count("disk full");
                let disk = &cluster.nodes[at].disk;
                disk.set_capacity(disk.used_bytes() + sim.rng.random_range(0..64 << 10));
                let after = sim.rng.random_range(100..3000);
                self.schedule(sim, after, Action::RestoreCapacity(at));
            }
            20 if sim.is_running(host) => {
                self.count("wrong bit in a read of the log");
                cluster.nodes[at].disk.corrupt_next_read();
                if sim.rng.random_bool(0.5) {
                    self.crash(sim, cluster, at);
                }
            }
            21 if self.can_lose_disk(sim, cluster, at) && cluster.nodes[at].disk.corrupt_log() => {
                self.count("log corrupted on disk");
                self.mark_lost(sim, cluster, at);
                cluster.end_node(sim, at, ConnectionLoss::Reset);
                self.schedule(sim, 200, Action::StartNode(at));
            }
            39 if self.can_lose_disk(sim, cluster, at) && cluster.nodes[at].disk.corrupt_rows() => {
                self.count("rows corrupted on disk");
                self.mark_lost(sim, cluster, at);
                self.undetected.extend(&self.lost_replicas);
                if sim.rng.random_bool(0.3) {
                    // Without this restart, the node detects the damage when it next reads the page.
                    cluster.end_node(sim, at, ConnectionLoss::Reset);
                    self.schedule(sim, 200, Action::StartNode(at));
                }
            }
            22 if self.can_lose_disk(sim, cluster, at) => {
                self.count("disk lost");
                self.mark_lost(sim, cluster, at);
                cluster.lose_disk(sim, at);
                let after = sim.rng.random_range(100..3000);
                self.schedule(sim, after, Action::StartNode(at));
            }
            23..26 if sim.is_running(host) => {
                self.count("process ends at a crash point");
                let points = if reshard_workload::are_in(sim.seed) { Point::ALL } else { Point::without_reshard() };
                let point = points[sim.rng.random_range(0..points.len())];
                if let Some(context) = sim.context(host) {
                    context.crash_at.store(point as u64, Ordering::Relaxed);
                }
            }
            26..29 => self.isolate_leader_after_delay(sim, cluster),
            29..31 => self.restart_voter_during_election(sim, cluster),
            31 => {
                let retired = |at: &usize| cluster.nodes[*at].retired.is_some() && !cluster.nodes[*at].disk_lost;
                let retired =
                    (0..cluster.nodes.len()).filter(retired).find(|at| !sim.is_running(cluster.nodes[*at].host));
                if let Some(at) = retired {
                    self.count("removed node started again");
                    cluster.start_node(sim, at);
                }
            }
            32..34 => self.restart_followers_with_slow_disks(sim, cluster),
            34..36 => self.transfer_leadership_repeatedly(sim, cluster),
            37 if sim.is_running(host) => cluster.nodes[at].disk.kill_at_next_sync(),
            38 if self.can_lose_disk(sim, cluster, at) => {
                self.count("rows file lost");
                self.mark_lost(sim, cluster, at);
                cluster.end_node(sim, at, ConnectionLoss::Reset);
                let log_too = sim.rng.random_bool(0.3);
                cluster.nodes[at].disk.lose_rows(log_too);
                let after = sim.rng.random_range(1..1000);
                self.schedule(sim, after, Action::StartNode(at));
            }
            _ => {}
        }
    }

    /// Sets the time of day of a random node or balancer forward or back, until its process ends. The checker of expiry has no
    /// margin for this, so [`Nemesis::inject`] does not do it.
    pub fn jump_clock(&mut self, sim: &mut Simulator, cluster: &SimCluster) {
        let hosts: Vec<_> = cluster.nodes.iter().map(|node| node.host).chain(cluster.balancers.clone()).collect();
        let host = hosts[sim.rng.random_range(0..hosts.len())];
        let jump_ms_max = CLOCK_JUMPS_MS_MAX[sim.rng.random_range(0..CLOCK_JUMPS_MS_MAX.len())];
        let jump_ms = sim.rng.random_range(-jump_ms_max..=jump_ms_max);
        if let Some(context) = sim.context(host) {
            self.count("clock jumps");
            context.clock_jump_ms.store(jump_ms, Ordering::Relaxed);
        }
    }

    /// Returns whether a node can lose its disk without loss of data: every shard has a lease-holding leader and at least three
    /// voters, all of them running and none on a disk that was lost before.
    fn can_lose_disk(&mut self, sim: &Simulator, cluster: &SimCluster, at: usize) -> bool {
        let replica_states = replica_states(sim, cluster);
        let is_on_node = |(node, _): &&(usize, ReplicaState)| *node == at;
        if self.draining.load(Ordering::Relaxed)
            || self.disks_lost >= LOST_DISKS_MAX
            || !replica_states.iter().any(|state| is_on_node(&state))
        {
            return false;
        }
        for replica in replica_states.iter().map(|(_, state)| (state.shard, state.replica)) {
            if !self.undetected.contains(&replica) {
                self.lost_replicas.remove(&replica); // the replica is running, so its data was not lost
            }
        }
        let shards: BTreeSet<u32> = replica_states.iter().map(|(_, state)| state.shard).collect();
        shards.iter().all(|shard| {
            let leader =
                replica_states.iter().find(|(_, state)| state.shard == *shard && state.leads && state.may_read);
            leader.is_some_and(|(_, state)| {
                state.voters.len() >= 3
                    && !state.is_joint
                    && state.voters.iter().all(|voter| {
                        let is_running =
                            |(_, other): &(usize, ReplicaState)| (other.shard, other.replica) == (*shard, *voter);
                        // A voter that is not running counts as lost: the cluster may have replaced it for good.
                        !self.lost_replicas.contains(&(*shard, *voter)) && replica_states.iter().any(is_running)
                    })
            })
        })
    }

    /// Records the loss of all replicas of a node.
    fn mark_lost(&mut self, sim: &Simulator, cluster: &SimCluster, at: usize) {
        self.disks_lost += 1;
        let replicas = replica_states(sim, cluster).into_iter().filter(|(node, _)| *node == at);
        self.lost_replicas.extend(replicas.map(|(_, state)| (state.shard, state.replica)));
    }

    /// Delays the followers' responses to a leader, then drops the leader's messages to them. The delayed responses still arrive, and must
    /// not extend the leader's lease. The delay grows in steps until it exceeds an election: after a sudden one the leader would step down.
    fn isolate_leader_after_delay(&mut self, sim: &mut Simulator, cluster: &SimCluster) {
        let Some(ShardLeader { leader, followers, .. }) = shard_leader(sim, cluster) else { return };
        self.count("leader cut off after delayed responses");
        let (step_ms, after) = (sim.rng.random_range(200..350), sim.rng.random_range(1200..2000));
        let until = after + sim.rng.random_range(1000..2500);
        let delayed = |steps: u64| Link { delay_ms_min: steps * step_ms, delay_ms_max: steps * step_ms + 10 };
        let from_followers = links(sim, cluster, &followers, leader);
        let to_followers = reversed(&from_followers);
        self.schedule(sim, 400, Action::DelayLinks(from_followers.clone(), delayed(2)));
        self.schedule(sim, 800, Action::DelayLinks(from_followers.clone(), delayed(3)));
        self.slow(sim, from_followers, delayed(1), until);
        self.schedule(sim, after, Action::CutLinks(to_followers.clone()));
        self.schedule(sim, until, Action::HealLinks(to_followers));
    }

    /// Resets the connections between a leader and its followers, and prevents new ones. To the followers this looks like the end of the
    /// leader's process, but clients can still reach the leader, and its lease is valid.
    fn disconnect_live_leader(&mut self, sim: &mut Simulator, cluster: &SimCluster) {
        let Some(ShardLeader { leader, followers, .. }) = shard_leader(sim, cluster) else { return };
        self.count("live leader disconnected from its followers");
        let mut cut = links(sim, cluster, &followers, leader);
        for (follower, leader) in &cut {
            sim.net.reset_all(*follower, *leader);
        }
        cut.extend(reversed(&cut));
        self.schedule(sim, 1, Action::CutLinks(cut.clone())); // a cut link would hold back the resets, too
        let until = sim.rng.random_range(300..2500);
        self.schedule(sim, until, Action::HealLinks(cut));
    }

    /// Cuts one follower off from the leader so that it campaigns. Then restarts the other follower, on whose vote the leader's
    /// lease depends, and cuts it off from the leader as well.
    fn restart_voter_during_election(&mut self, sim: &mut Simulator, cluster: &SimCluster) {
        let Some(ShardLeader { leader, mut followers, .. }) = shard_leader(sim, cluster) else { return };
        // Prefers to isolate a follower that leads another shard: it reconnects to the restarted voter at once, early enough to request its
        // vote.
        let replica_states = replica_states(sim, cluster);
        followers.sort_by_key(|other| !replica_states.iter().any(|(at, state)| state.leads && at == other));
        let [isolated, voter] = followers[..] else { return };
        self.count("follower cut off, another restarted");
        let mut cut = links(sim, cluster, &[isolated], leader);
        cut.extend(reversed(&cut));
        let silent = reversed(&links(sim, cluster, &[voter], leader));
        let after = sim.rng.random_range(900..1800);
        self.schedule(sim, 0, Action::CutLinks(cut.clone()));
        self.schedule(sim, after, Action::CutLinks(silent.clone()));
        self.schedule(sim, after, Action::EndNode(voter, ConnectionLoss::Reset));
        let until = after + sim.rng.random_range(1000..2000);
        self.schedule(sim, until, Action::HealLinks(silent));
        self.schedule(sim, until, Action::HealLinks(cut));
    }

    /// Slows down the disks of a leader's followers, then restarts them without a connection to the leader. All entries that they
    /// have acknowledged must still be there.
    fn restart_followers_with_slow_disks(&mut self, sim: &mut Simulator, cluster: &SimCluster) {
        let Some(ShardLeader { leader, followers, .. }) = shard_leader(sim, cluster) else { return };
        self.count("followers with slow disks restarted without their leader");
        let after = sim.rng.random_range(50..300);
        let until = after + sim.rng.random_range(1_500..3_000);
        let mut cut = links(sim, cluster, &followers, leader);
        cut.extend(reversed(&cut));
        for at in followers {
            self.slow_disk(sim, cluster.nodes[at].host, 500, until);
            self.schedule(sim, after, Action::EndNode(at, ConnectionLoss::Reset));
        }
        self.schedule(sim, after, Action::CutLinks(cut.clone()));
        self.schedule(sim, until, Action::HealLinks(cut));
    }

    /// Transfers a shard's leadership back and forth while disk reads and followers' messages are slow. A read may then start at
    /// a replica that lacks entries, and finish after that replica has become the leader.
    fn transfer_leadership_repeatedly(&mut self, sim: &mut Simulator, cluster: &SimCluster) {
        let Some(ShardLeader { shard, leader, followers }) = shard_leader(sim, cluster) else { return };
        let Some(other) = followers.first() else { return };
        self.count("leadership transferred back and forth");
        let until = sim.rng.random_range(2_000..4_000);
        let from_followers = links(sim, cluster, &followers, leader);
        self.slow(sim, from_followers, Link { delay_ms_min: 100, delay_ms_max: 200 }, until);
        self.slow_disk(sim, cluster.nodes[leader].host, 1, until);
        let to = |at: usize| Admin::Transfer { shard: ShardId(shard), node: cluster.nodes[at].name.clone() };
        let admin_commands = [to(*other), to(leader)];
        let pauses: Vec<u64> = (0..6).map(|_| sim.rng.random_range(20..400)).collect();
        let addrs = cluster.addrs(sim);
        sim.spawn_on(cluster.clients[0], async move {
            let client = connect(&addrs).await;
            for (command, pause) in admin_commands.iter().cycle().zip(pauses) {
                let _ = client.admin(command).await; // the next transfer is tried in any case
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
        });
    }

    /// Delays messages on these links, until `until_ms` from now.
    fn slow(&mut self, sim: &mut Simulator, links: Vec<(IpAddr, IpAddr)>, link: Link, until_ms: u64) {
        for (from, to) in &links {
            sim.net.set_link(*from, *to, Some(link));
        }
        self.schedule(sim, until_ms, Action::ResetLinks(links));
    }

    /// Adds up to `ms` milliseconds to each disk operation, until `until_ms` from now.
    fn slow_disk(&mut self, sim: &mut Simulator, host: usize, ms: u64, until_ms: u64) {
        if let Some(context) = sim.context(host) {
            context.disk_delay_ms.store(ms, Ordering::Relaxed);
        }
        self.schedule(sim, until_ms, Action::ResetDiskDelay(host));
    }

    fn crash(&mut self, sim: &mut Simulator, cluster: &mut SimCluster, at: usize) {
        let loss = if sim.rng.random_bool(0.5) { ConnectionLoss::Reset } else { ConnectionLoss::Silence };
        self.count(if loss == ConnectionLoss::Reset { "process killed" } else { "power lost" });
        cluster.end_node(sim, at, loss);
        // Some processes stay down until their replicas have been moved to other nodes.
        let after = match sim.rng.random_range(0..12) {
            0 if (cluster.nodes.len() > 3 || cluster.provisioner.is_some()) && self.disks_lost == 0 => {
                sim.rng.random_range(9_000..16_000)
            }
            _ => sim.rng.random_range(10..3000),
        };
        self.schedule(sim, after, Action::StartNode(at));
    }

    fn partition(&mut self, sim: &mut Simulator, cluster: &SimCluster) {
        let nodes: Vec<IpAddr> = cluster.nodes.iter().map(|node| sim.hosts[node.host].ip).collect();
        let isolated = nodes[random_node(sim, cluster)];
        let others: Vec<IpAddr> = sim.hosts.iter().map(|host| host.ip).filter(|ip| *ip != isolated).collect();
        let mut links = Vec::new();
        match sim.rng.random_range(0..6) {
            4.. => {
                self.count("partition: one node from the other nodes");
                let others = nodes.iter().filter(|ip| **ip != isolated);
                links.extend(others.flat_map(|ip| [(isolated, *ip), (*ip, isolated)]));
            }
            0 => {
                self.count("partition: one node from all hosts");
                links.extend(others.iter().flat_map(|ip| [(isolated, *ip), (*ip, isolated)]));
            }
            1 => {
                self.count("partition: one node cannot send");
                links.extend(others.iter().map(|ip| (isolated, *ip)));
            }
            2 => {
                self.count("partition: one node cannot receive");
                links.extend(others.iter().map(|ip| (*ip, isolated)));
            }
            _ => {
                self.count("partition: between two hosts");
                let other = others[sim.rng.random_range(0..others.len())];
                links.extend([(isolated, other), (other, isolated)]);
            }
        }
        for (from, to) in &links {
            sim.net.cut(*from, *to);
        }
        let after = sim.rng.random_range(50..5000);
        self.schedule(sim, after, Action::HealLinks(links));
    }

    fn slow_link(&mut self, sim: &mut Simulator, cluster: &SimCluster) {
        self.count("link slow");
        let at = sim.rng.random_range(0..cluster.nodes.len());
        let isolated = sim.hosts[cluster.nodes[at].host].ip;
        let others: Vec<IpAddr> = sim.hosts.iter().map(|host| host.ip).filter(|ip| *ip != isolated).collect();
        let delay = sim.rng.random_range(10..400);
        let link = Link { delay_ms_min: delay / 2, delay_ms_max: delay };
        let mut links = Vec::new();
        for other in others {
            if sim.rng.random_bool(0.6) {
                links.push((isolated, other));
            }
            if sim.rng.random_bool(0.6) {
                links.push((other, isolated));
            }
        }
        let after = sim.rng.random_range(200..4000);
        self.slow(sim, links, link, after);
    }

    /// Ends all faults.
    pub fn heal(&mut self, sim: &mut Simulator, cluster: &mut SimCluster) {
        for (_, action) in std::mem::take(&mut self.scheduled) {
            end_fault(sim, cluster, action);
        }
        sim.net.heal_all();
        for host in 0..sim.hosts.len() {
            sim.pause(host, false);
            if let Some(context) = sim.context(host) {
                context.crash_at.store(0, Ordering::Relaxed);
            }
        }
    }
}

fn name_of(point: u64) -> &'static str {
    Point::ALL.iter().find(|known| **known as u64 == point).map_or("unknown", |point| point.name())
}

/// Returns the state of every replica, with the index of its node.
pub fn replica_states(sim: &Simulator, cluster: &SimCluster) -> Vec<(usize, ReplicaState)> {
    let mut all = Vec::new();
    for (at, node) in cluster.nodes.iter().enumerate() {
        let Some(inspector) = node.process.inspector.lock().clone() else { continue };
        let replica_states = sim.with_process(node.host, |behind| inspector.replicas(behind));
        all.extend(replica_states.unwrap_or_default().into_iter().map(|state| (at, state)));
    }
    all
}

/// A shard's leader and the other voters, as indexes of nodes.
struct ShardLeader {
    shard: u32,
    leader: usize,
    followers: Vec<usize>,
}

fn shard_leader(sim: &mut Simulator, cluster: &SimCluster) -> Option<ShardLeader> {
    let replica_states = replica_states(sim, cluster);
    let leaders: Vec<&(usize, ReplicaState)> =
        replica_states.iter().filter(|(_, state)| state.leads && state.may_read).collect();
    if leaders.is_empty() {
        return None;
    }
    let (leader, chosen) = leaders[sim.rng.random_range(0..leaders.len())];
    let votes = |(other, state): &&(usize, ReplicaState)| {
        other != leader && state.shard == chosen.shard && chosen.voters.contains(&state.replica)
    };
    let mut followers: Vec<usize> = replica_states.iter().filter(votes).map(|(other, _)| *other).collect();
    if sim.rng.random_bool(0.5) {
        followers.reverse();
    }
    Some(ShardLeader { shard: chosen.shard, leader: *leader, followers })
}

/// Returns the links from some nodes to another.
fn links(sim: &Simulator, cluster: &SimCluster, from: &[usize], to: usize) -> Vec<(IpAddr, IpAddr)> {
    let ip = |at: usize| sim.hosts[cluster.nodes[at].host].ip;
    from.iter().map(|from| (ip(*from), ip(to))).collect()
}

/// Returns the links in the opposite direction.
fn reversed(links: &[(IpAddr, IpAddr)]) -> Vec<(IpAddr, IpAddr)> {
    links.iter().map(|(from, to)| (*to, *from)).collect()
}

/// Draws a node; in half of the cases one that leads a shard, where a fault does most harm.
fn random_node(sim: &mut Simulator, cluster: &SimCluster) -> usize {
    let any = sim.rng.random_range(0..cluster.nodes.len());
    let leads = |at: &usize| {
        let node = &cluster.nodes[*at];
        let inspector = node.process.inspector.lock().clone();
        inspector.is_some_and(|inspector| {
            let leads_shard = |behind| inspector.replicas(behind).iter().any(|state| state.leads);
            sim.with_process(node.host, leads_shard).unwrap_or_default()
        })
    };
    let leaders: Vec<usize> = (0..cluster.nodes.len()).filter(leads).collect();
    let (draw, wanted) = (sim.rng.random_range(0..cluster.nodes.len()), sim.rng.random_bool(0.5));
    if wanted && !leaders.is_empty() { leaders[draw % leaders.len()] } else { any }
}

fn end_fault(sim: &mut Simulator, cluster: &mut SimCluster, action: Action) {
    match action {
        Action::StartNode(at) => {
            if !sim.is_running(cluster.nodes[at].host) && cluster.nodes[at].retired.is_none() {
                cluster.start_node(sim, at);
            }
        }
        Action::StartBalancer(at) => {
            if !sim.is_running(cluster.balancers[at]) {
                cluster.start_balancer(sim, at);
            }
        }
        Action::EndNode(..) | Action::CutLinks(_) | Action::DelayLinks(..) => {} // faults that have not started yet
        Action::Resume(host) => sim.pause(host, false),
        Action::HealLinks(links) => links.iter().for_each(|(from, to)| sim.net.heal(*from, *to)),
        Action::ResetLinks(links) => links.iter().for_each(|(from, to)| sim.net.set_link(*from, *to, None)),
        Action::RestoreCapacity(at) => cluster.nodes[at].disk.set_capacity(cluster.disk_bytes),
        Action::ResetDiskDelay(host) => {
            if let Some(context) = sim.context(host) {
                context.disk_delay_ms.store(0, Ordering::Relaxed);
            }
        }
    }
}
