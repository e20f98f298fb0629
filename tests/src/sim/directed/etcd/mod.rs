//! A scenario: etcd clients write, watch and renew leases at two balancers, while nodes, disks and balancers fail,
//! and their clocks jump.

mod full_disk;
pub(super) mod gateway;
mod history;
mod workload;

use super::{NODES, Scenario, restart, run_directed};
use crate::sim::faults::replica_states;
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use rand::RngExt;
use shkv_net::platform::sim::ConnectionLoss;
use std::sync::Arc;
use workload::EtcdClients;

pub use full_disk::ETCD_FULL_DISK;

const PORT: u16 = 2379;
/// Number of phases with faults in a seed.
const FAULTS: usize = 4;
/// Duration of a phase with random faults.
const RANDOM_FAULTS_MS: u64 = 1_200;
/// Time after which the events below a compaction are deleted.
const TRIMMED_AFTER_MS: u64 = 32_000;

/// Checks the invariants that `docs/internals/etcd.md` lists.
pub const ETCD: Scenario = Scenario {
    name: "etcd",
    run: |seed, bug| {
        let configure = |run: &mut Run| {
            run.cluster.shards = 1;
            run.cluster.etcd_port = Some(PORT);
        };
        run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, use_etcd) // these seeds have two balancers
    },
};

fn use_etcd(run: &mut Run) {
    run.stop_usual_clients();
    let clients = Arc::new(EtcdClients::new(balancer_addrs(run)));
    let working = run.start_task(clients.clone().run());
    run.wait_for("etcd clients have written", |_| clients.has_written());
    run.run_for(1_500);
    for _ in 0..FAULTS {
        run.nemesis.jump_clock(&mut run.sim, &run.cluster);
        if run.sim.seed % 2 == 1 {
            inject_random_faults(run);
        } else {
            inject_fault(run);
            let pause_ms = run.sim.rng.random_range(300..1_500);
            run.run_for(pause_ms);
        }
    }
    run.nemesis.heal(&mut run.sim, &mut run.cluster);
    run.wait_for_leases();
    clients.stop();
    run.finish_task("the etcd clients", &working);
    let checking = run.start_task(clients.clone().check_history());
    let history = run.finish_task("reading the history", &checking);
    let is_compacted = clients.has_met_compaction();
    if let Some(history) = history.filter(|_| !is_compacted && run.sim.seed.is_multiple_of(4)) {
        let history = Arc::new(history);
        let compacting = run.start_task(clients.clone().compact(history.clone()));
        run.finish_task("the compaction", &compacting);
        inject_fault(run);
        run.run_for(TRIMMED_AFTER_MS);
        let checking = run.start_task(clients.clone().check_compacted(history));
        run.finish_task("reading the compacted history", &checking);
    }
    if (clients.has_lacked_space() || is_compacted) && !run.nemesis.counts.contains_key("disk full") {
        run.violations.push("etcd: a write was refused, or the history compacted, but no disk was full".into());
    }
    run.violations.extend(clients.violations());
}

fn balancer_addrs(run: &Run) -> [String; 2] {
    [0, 1].map(|at| format!("{}:{PORT}", run.sim.hosts[run.cluster.balancers[at]].ip))
}

/// Runs with the faults of a random cluster, including those of disks.
fn inject_random_faults(run: &mut Run) {
    for _ in 0..RANDOM_FAULTS_MS {
        run.step();
        run.nemesis.inject(&mut run.sim, &mut run.cluster);
    }
}

/// Causes a fault that affects the keyspace's leader or a balancer, and ends it.
fn inject_fault(run: &mut Run) {
    // The etcd keyspace has the newest shard.
    let states = replica_states(&run.sim, &run.cluster);
    let leader = states.iter().max_by_key(|(_, state)| (state.shard, state.leads)).map_or(0, |(at, _)| *at);
    let loss = if run.sim.rng.random() { ConnectionLoss::Reset } else { ConnectionLoss::Silence };
    match run.sim.rng.random_range(0..5) {
        0 | 1 => restart(run, leader, loss),
        2 => NODES.for_each(|at| restart(run, at, loss)),
        3 => {
            run.isolate_node(leader);
            run.run_for(1_500);
            run.sim.net.heal_all();
        }
        _ => {
            let at = run.sim.rng.random_range(0..2);
            run.sim.end(run.cluster.balancers[at], loss);
            run.cluster.start_balancer(&mut run.sim, at);
        }
    }
}
