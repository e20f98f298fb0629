//! A scenario: a rolling upgrade of a cluster from the previous release to this one, under load. Some members are downgraded for a while, and
//! one is offline for a long time.

use super::run::{HEAL_MS_MAX, Run, SeedReport, Setup};
use super::workload::connect;
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::SliceRandom;
use shkv_net::platform::sim::ConnectionLoss;
use shkv_node::inspect::Bug;
use shkv_proto::feature::{FLOOR, LEVEL};
use std::sync::Arc;
use std::time::Duration;
/// Range of times until a member restarts, and of pauses after that, in milliseconds.
const RESTART_MS: std::ops::Range<u64> = 10..1_500;
const PAUSE_MS: std::ops::Range<u64> = 200..2_500;
/// How long the last member is offline, in milliseconds: longer than it takes to raise the feature level, but shorter than `REPLACE_AFTER`,
/// so that it is not replaced.
const OFFLINE_MS: u64 = 14_000;
const REPLACE_AFTER: Duration = Duration::from_secs(60);
/// How long the feature level is observed while an operator holds it, and the longest time until it rises afterwards, in milliseconds.
const HOLD_MS: u64 = 13_000;
const RISE_MS_MAX: u64 = 40_000;

/// A member of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Member {
    Node(usize),
    Balancer(usize),
}

/// Upgrades a cluster member by member. All guarantees must hold, and the feature level must rise once every member supports the new level,
/// but not before. With an even seed, an operator holds the level for a while.
#[must_use]
pub fn rolling_upgrade(seed: u64, bug: Option<Bug>) -> SeedReport {
    let mut run = Run::new(Setup { seed, bug, lines: false });
    run.sim.hosts.iter_mut().for_each(|machine| machine.level = FLOOR);
    run.cluster.replace_after = REPLACE_AFTER;
    run.with_expiry = true;
    if run.start_cluster() {
        run.run_rolling_upgrade();
    }
    run.into_report()
}

impl Run {
    fn run_rolling_upgrade(&mut self) {
        let founders: Vec<usize> =
            (0..self.cluster.nodes.len()).filter(|at| self.sim.is_running(self.cluster.nodes[*at].host)).collect();
        let (last, others) = founders.split_last().expect("a cluster has nodes");
        let mut members: Vec<Member> = others.iter().map(|at| Member::Node(*at)).collect();
        members.extend((0..self.cluster.balancers.len()).map(Member::Balancer));
        members.shuffle(&mut self.sim.rng);
        for member in members {
            self.restart(member, LEVEL);
            if self.sim.rng.random_bool(0.3) {
                self.nemesis.count("member downgraded");
                self.restart(member, FLOOR);
                self.restart(member, LEVEL);
            }
        }
        let is_held = self.sim.seed.is_multiple_of(2);
        if is_held && !self.set_hold(true) {
            return;
        }
        // The last member is offline for a while, and still runs the previous release afterwards.
        self.cluster.end_node(&mut self.sim, *last, ConnectionLoss::Silence);
        self.run_for(OFFLINE_MS);
        self.cluster.start_node(&mut self.sim, *last);
        self.run_for(PAUSE_MS.end);
        self.restart(Member::Node(*last), LEVEL);
        if is_held {
            self.run_for(HOLD_MS);
            if self.levels().iter().any(|level| *level != FLOOR) {
                return self.violations.push("the feature level has risen although it was held".into());
            }
            self.nemesis.count("member downgraded while the feature level is held");
            self.restart(Member::Node(*last), FLOOR);
            self.restart(Member::Node(*last), LEVEL);
            if !self.set_hold(false) {
                return;
            }
        }
        if !self.run_until(RISE_MS_MAX, |run| run.levels().iter().all(|level| *level == LEVEL)) {
            let text = format!("the feature level does not rise: {:?}; {}", self.levels(), self.describe());
            return self.violations.push(text);
        }
        self.nemesis.count("feature level raised");
        self.check_all();
    }

    /// Restarts the initial members as processes of this build, sequentially.
    pub(super) fn upgrade_all(&mut self) {
        let nodes = (0..usize::from(super::run::INITIAL_NODES)).map(Member::Node);
        nodes.chain((0..self.cluster.balancers.len()).map(Member::Balancer)).for_each(|it| self.restart(it, LEVEL));
    }

    /// Returns the cluster's feature level as each running node has learned it.
    pub(super) fn levels(&self) -> Vec<u32> {
        let nodes = self.cluster.nodes.iter().filter_map(|node| node.process.inspector.lock().clone()?.level());
        nodes.collect()
    }

    /// Restarts a member as a process of another release.
    fn restart(&mut self, member: Member, level: u32) {
        if !self.run_until(HEAL_MS_MAX, Self::is_fully_replicated) {
            return self.violations.push(format!("some shards lack a leader or replicas: {}", self.describe()));
        }
        let host = match member {
            Member::Node(at) => {
                let loss = if self.sim.rng.random_bool(0.5) { ConnectionLoss::Reset } else { ConnectionLoss::Silence };
                self.cluster.end_node(&mut self.sim, at, loss);
                self.cluster.nodes[at].host
            }
            Member::Balancer(at) => {
                self.sim.end(self.cluster.balancers[at], ConnectionLoss::Reset);
                self.cluster.balancers[at]
            }
        };
        self.sim.hosts[host].level = level;
        let (restart, pause) = (self.sim.rng.random_range(RESTART_MS), self.sim.rng.random_range(PAUSE_MS));
        self.run_for(restart);
        match member {
            Member::Node(at) => self.cluster.start_node(&mut self.sim, at),
            Member::Balancer(at) => self.cluster.start_balancer(&mut self.sim, at),
        }
        self.run_for(pause);
    }

    /// Holds the feature level, or lets it rise again. Returns `false` if the command fails.
    fn set_hold(&mut self, hold: bool) -> bool {
        let (addrs, done) = (self.cluster.addrs(&self.sim), Arc::new(Mutex::new(false)));
        let notify = done.clone();
        self.sim.spawn_on(self.cluster.clients[0], async move {
            let client = connect(&addrs).await;
            while client.feature_level(Some(hold)).await.is_err() {}
            *notify.lock() = true;
        });
        let is_done = self.run_until(HEAL_MS_MAX, |_| *done.lock());
        if !is_done {
            self.violations.push(format!("the command to hold the feature level fails: {}", self.describe()));
        }
        is_done
    }
}
