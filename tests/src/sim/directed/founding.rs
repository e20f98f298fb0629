//! Scenarios in which three identical members create their cluster, lose power, and start again in any order.

use super::members::PORT;
use super::{NODES, Scenario};
use crate::sim::cluster::SimCluster;
use crate::sim::faults::replica_states;
use crate::sim::run::{Run, SeedReport, Setup};
use crate::sim::workload::connect;
use rand::RngExt;
use shkv_net::platform::sim::ConnectionLoss;
use shkv_node::inspect::Bug;
use shkv_node::{Node, NodeConfig};
use shkv_server::{Balancer, BalancerConfig, Bootstrap, OwnNode};
use std::sync::Arc;
use std::time::Duration;

/// All orders in which the members can start.
const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
/// All sets of members that leave one unaffected.
const SUBSETS: [&[usize]; 6] = [&[0], &[1], &[2], &[0, 1], &[0, 2], &[1, 2]];
/// Time between two starts: longer than any wait for an answer.
const START_GAP_MS: u64 = 7_500;
/// Time from the first replica of a new cluster within which its creation is interrupted.
const CREATION_MS_MAX: u64 = 300;
/// Pause before a client or a balancer tries again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Number of consecutive seeds of [`WIPED_DISKS`] that combine each order with each set of disks.
pub const WIPED_DISKS_SEEDS: u64 = (ORDERS.len() * SUBSETS.len()) as u64;

/// Directly after the first acknowledged write, all members lose power, and some their disks. No member may report the
/// row as missing. Seeds 1 to 6 wipe the first member.
pub const WIPED_DISKS: Scenario =
    Scenario { name: "wiped-disks", run: |seed, bug| wipe_disks(seed, bug, FirstLists::All) };

/// Some or all members lose power while the cluster is being created. It must be completed without an operator.
pub const INTERRUPTED_CREATION: Scenario = Scenario { name: "interrupted-creation", run: interrupt_creation };

/// The members in `--join` of the first member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FirstLists {
    /// All three, as the pages say.
    All,
    /// None, so it creates a cluster alone.
    Nobody,
}

/// Runs [`WIPED_DISKS`] with either configuration of the first member.
#[must_use]
pub fn wipe_disks(seed: u64, bug: Option<Bug>, first_lists: FirstLists) -> SeedReport {
    let mut run = new_run(seed, bug);
    run.invariants_every_ms = u64::MAX; // they assume one cluster, and would end the run before a client sees a second
    let combination = (seed.wrapping_sub(1) % WIPED_DISKS_SEEDS) as usize;
    let order = ORDERS[combination % ORDERS.len()];
    let wiped = SUBSETS[combination / ORDERS.len()];
    let written = run.start_task(write_row(member_addr(&run, order[0])));
    for at in order {
        run.run_until(START_GAP_MS / 3, |_| written.lock().is_some());
        start_member(&mut run, at, first_lists);
    }
    run.finish_task("the first write", &written);
    for at in NODES {
        run.cluster.end_node(&mut run.sim, at, ConnectionLoss::Silence);
    }
    wiped.iter().for_each(|at| run.cluster.nodes[*at].disk.wipe());

    let reads = Vec::from_iter(NODES.map(|at| run.start_task(has_row(member_addr(&run, at)))));
    for at in order {
        start_member(&mut run, at, first_lists);
        run.run_for(START_GAP_MS);
    }
    // One disk is no majority, so that cluster must stay unavailable.
    if wiped.len() == 1 {
        run.wait_for("all members serve", |_| reads.iter().all(|read| read.lock().is_some()));
        run.wait_for("the disk is replaced", Run::is_fully_replicated);
    }
    if let Some(at) = reads.iter().position(|read| *read.lock() == Some(false)) {
        run.violations.push(format!("member {at} has lost the row; order {order:?}, wiped {wiped:?}"));
    }
    run.into_report()
}

fn interrupt_creation(seed: u64, bug: Option<Bug>) -> SeedReport {
    let mut run = new_run(seed, bug);
    NODES.for_each(|at| start_member(&mut run, at, FirstLists::All));
    run.wait_for("the creation starts", |run| !replica_states(&run.sim, &run.cluster).is_empty());
    // Most steps are early.
    let delay_ms = run.sim.rng.random_range(0..CREATION_MS_MAX).pow(2) / CREATION_MS_MAX;
    run.run_for(delay_ms);
    let affected = if seed.is_multiple_of(2) { &ORDERS[0] } else { SUBSETS[seed as usize / 2 % SUBSETS.len()] };
    for at in affected {
        run.cluster.end_node(&mut run.sim, *at, ConnectionLoss::Silence);
    }
    for at in ORDERS[run.sim.rng.random_range(0..ORDERS.len())].into_iter().filter(|at| affected.contains(at)) {
        let pause_ms = run.sim.rng.random_range(0..START_GAP_MS / 3);
        run.run_for(pause_ms);
        start_member(&mut run, at, FirstLists::All);
    }
    let written = run.start_task(write_row(member_addr(&run, 0)));
    run.finish_task("the first write", &written);
    for at in NODES {
        let read = run.start_task(has_row(member_addr(&run, at)));
        if run.finish_task("the read", &read) == Some(false) {
            run.violations.push(format!("member {at} is in another cluster"));
        }
    }
    run.wait_for("the cluster is complete", Run::is_fully_replicated);
    run.into_report()
}

fn new_run(seed: u64, bug: Option<Bug>) -> Run {
    let mut run = Run::new(Setup { seed, bug, lines: false });
    run.cluster.provisioner = None;
    run.sim.start(run.cluster.clients[0], std::future::pending());
    run
}

fn member_addr(run: &Run, at: usize) -> String {
    format!("{}:{PORT}", run.node_ip(at))
}

/// Starts a node and a balancer, as `shkv serve` does.
fn start_member(run: &mut Run, at: usize, first_lists: FirstLists) {
    let members = Vec::from_iter(NODES.map(|at| member_addr(run, at)));
    let machine = &mut run.cluster.nodes[at];
    let node_addr = SimCluster::addr(&run.sim, machine.host);
    let node_config = NodeConfig {
        join: [&members[at..=at], &members[..]].concat(),
        tuning: run.cluster.tuning,
        ..NodeConfig::new(&machine.name, machine.disk.path_buf(), node_addr.clone())
    };
    let mut config = BalancerConfig {
        nodes: if at == 0 && first_lists == FirstLists::Nobody { vec![] } else { members.clone() },
        bootstrap: Some(Bootstrap { shards: run.cluster.shards, replicas: 3 }),
        ..BalancerConfig::new(&members[at])
    };
    machine.process = Arc::default();
    let process = machine.process.clone();
    let data_dir = Arc::new(machine.disk.clone());
    run.sim.start(machine.host, async move {
        let node = Node::start_on(data_dir, node_config).await.expect("the disk is not damaged");
        *process.inspector.lock() = Some(node.inspector());
        config.own = Some(OwnNode { id: node.id(), addr: node_addr.clone(), advertised_addr: node_addr });
        loop {
            match Balancer::start(config.clone()).await {
                Ok(_balancer) => std::future::pending().await,
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await, // like a supervisor
            }
        }
    });
}

/// Writes the row through a member, until that is acknowledged.
async fn write_row(addr: String) {
    let client = connect(&[addr]).await;
    while client.put("invoice", "1000").await.is_err() {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Returns whether the first successful read through a member finds the row.
async fn has_row(addr: String) -> bool {
    let client = connect(&[addr]).await;
    loop {
        match client.get("invoice").await {
            Ok(row) => return row.is_some(),
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
}
