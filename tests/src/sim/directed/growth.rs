//! Scenarios for keyspaces with slots, and for clusters of many members.

use super::Scenario;
use crate::sim::backup_workload::BACKUPS_FROM;
use crate::sim::cluster::SimCluster;
use crate::sim::combined::COMBINED_FROM;
use crate::sim::faults::replica_states;
use crate::sim::redis_workload::REDIS_FROM;
use crate::sim::reshard_workload::RESHARDS_FROM;
use crate::sim::run::{HEAL_MS_MAX, Run, SeedReport, Setup};
use crate::sim::simulator::Simulator;
use shkv_net::platform::sim::ConnectionLoss;
use shkv_node::inspect::Bug;
use std::time::Duration;

/// Random faults under each workload in turn, with a default keyspace that is partitioned by slots.
pub const SLOTS: Scenario = Scenario {
    name: "slots",
    run: |seed, bug| {
        let firsts = [0, RESHARDS_FROM, REDIS_FROM, BACKUPS_FROM, COMBINED_FROM];
        let number = seed % (1 << 32);
        let mut run = Run::new(Setup { seed: firsts[number as usize % firsts.len()] + number, bug, lines: false });
        run.cluster.redis_cluster_port = Some(PORT);
        run.cluster.shards += 1;
        run.with_random_faults()
    },
};

/// A cluster with as many members and shards as the seed says, from 4 to 200, is idle and then loses a member. The
/// report has the traffic of both phases, and the work of the controller.
/// Each balancer checks each node, so the traffic of one member grows with their number.
/// `simulate --directed size --from 100 --count 1` runs 100 members.
pub const SIZE: Scenario = Scenario { name: "size", run: run_size };

const PORT: u16 = 7_000;
/// Duration of a measured phase in seconds.
const PHASE_S: u64 = 4;
/// Limit of the bytes that an idle member sends in a second, for each member of its cluster.
const IDLE_BYTES_PER_PEER_MAX: u64 = 3_500;

fn run_size(seed: u64, bug: Option<Bug>) -> SeedReport {
    let members = seed.clamp(4, 200) as u8;
    let mut run = Run::new(Setup { seed, bug, lines: false });
    run.sim = Simulator::new(seed, bug.map_or(0, |bug| bug as u64), false);
    run.cluster = SimCluster::new(&mut run.sim, members, 0, members, 0);
    run.sim.gather_leaders();
    run.invariants_every_ms = 100;
    run.cluster.shards = members.into();
    run.cluster.redis_cluster_port = Some(PORT);
    run.cluster.provisioner = None;
    run.cluster.replace_after = Duration::from_secs(600);
    for at in 0..members.into() {
        run.cluster.start_node(&mut run.sim, at);
        run.cluster.start_balancer(&mut run.sim, at);
    }
    wait_until_ready(&mut run, 0);
    run.run_for(PHASE_S * 1_000);

    let [messages, bytes, entries] = measure(&mut run);
    if bytes > IDLE_BYTES_PER_PEER_MAX * u64::from(members) {
        run.violations.push(format!("size: each of {members} idle members sends {bytes} bytes a second"));
    }
    run.cluster.end_node(&mut run.sim, 0, ConnectionLoss::Reset);
    run.sim.end(run.cluster.balancers[0], ConnectionLoss::Reset);
    let [failover_messages, failover_bytes, failover_entries] = measure(&mut run);
    wait_until_ready(&mut run, 1);

    let mut report = run.into_report();
    report.reached.extend([
        ("size: idle: segments a second from each member", messages),
        ("size: idle: bytes a second from each member", bytes),
        ("size: idle: entries of the system shard", entries),
        ("size: failover: segments a second from each member", failover_messages),
        ("size: failover: bytes a second from each member", failover_bytes),
        ("size: failover: entries of the system shard", failover_entries),
    ]);
    report
}

/// Waits until all shards have a lease, and the balancers from the index `first` on are ready.
fn wait_until_ready(run: &mut Run, first: usize) {
    let is_ready = |run: &Run, at: usize| {
        let check = |_| run.cluster.running_balancers[at].lock().upgrade().is_some_and(|balancer| balancer.is_ready());
        run.sim.with_process(run.cluster.balancers[at], check) == Some(true)
    };
    let serves = |run: &Run| {
        run.sim.now_ms.is_multiple_of(100)
            && replica_states(&run.sim, &run.cluster).iter().filter(|(_, it)| it.may_read).count()
                > run.cluster.shards as usize
            && (first..run.cluster.balancers.len()).all(|at| is_ready(run, at))
    };
    if !run.run_until(HEAL_MS_MAX, serves) {
        run.violations.push(format!("size: the members from {first} on are not ready"));
    }
}

/// Runs a phase. Returns the segments and the bytes for each member and second, and the entries of the system shard.
fn measure(run: &mut Run) -> [u64; 3] {
    let entries = |run: &Run| {
        let states = replica_states(&run.sim, &run.cluster);
        states.iter().filter(|(_, state)| state.shard == 0).map(|(_, state)| state.applied).max().unwrap_or(0)
    };
    let before = run.sim.net.stats();
    let entries_before = entries(run);
    run.run_for(PHASE_S * 1_000);
    let after = run.sim.net.stats();
    let rate = |count: u64| count / PHASE_S / run.cluster.nodes.len() as u64;
    [rate(after.segments - before.segments), rate(after.bytes - before.bytes), entries(run) - entries_before]
}
