//! Scenarios in which the default keyspace is resharded, with bounds on the time that this takes.

use super::{LARGE_HISTORY_BYTES, NODES, Scenario, delay, other_nodes, run_directed};
use crate::sim::faults::replica_states;
use crate::sim::run::Run;
use crate::sim::workload::connect;
use parking_lot::Mutex;
use shkv_client::{Admin, Client, Error};
use shkv_node::inspect::Point;
use shkv_proto::map::{DEFAULT_KEYSPACE, Part};
use shkv_proto::message::NewShard;
use std::sync::Arc;
use std::time::Duration;

/// Longest wait of a write during a reshard, in milliseconds.
const WRITE_MS_MAX: u64 = 3_000;
/// Longest time from the command until all new shards serve and have their replicas, in milliseconds.
const RESHARD_MS_MAX: u64 = 20_000;
/// Nodes and rows of [`PINNED_RESHARD`].
pub(super) const MEMBERS: usize = 6;
const ROWS: usize = 600;

/// Three shards become seven, and then two. No write may wait longer than 3 s.
pub const RESHARDS_UNDER_WRITES: Scenario = Scenario {
    name: "reshards-under-writes",
    run: |seed, bug| run_directed(seed, bug, |run| configure(run, 3), reshard_under_writes),
};

/// A shard is split while its leader learns of each new map later than the other nodes and most clients.
pub const RESHARD_WITH_LATE_MAP: Scenario = Scenario {
    name: "reshard-with-late-map",
    run: |seed, bug| run_directed(seed, bug, |run| configure(run, 1), reshard_with_late_map),
};

/// A shard is split and merged under writes so large that the changes before a close need several pages.
pub const BUSY_RESHARD: Scenario = Scenario {
    name: "busy-reshard",
    run: |seed, bug| run_directed(seed, bug, |run| configure(run, 1), reshard_under_large_writes),
};

/// Some new shards cannot reach their source for seconds after the switch, before they have its last changes.
pub const LATE_TARGETS: Scenario = Scenario {
    name: "late-targets",
    run: |seed, bug| run_directed(seed, bug, |run| configure(run, 1), cut_target_from_source),
};

/// Two shards with 600 rows become three, each pinned to two of six nodes, as in a reshard by the API of the causal store. That must end
/// within 20 s.
pub const PINNED_RESHARD: Scenario = Scenario {
    name: "pinned-reshard",
    run: |seed, bug| run_directed(seed, bug, |run| configure(run, 2), reshard_to_pinned_nodes),
};

fn configure(run: &mut Run, shards: u32) {
    run.cluster.shards = shards;
    run.cluster.tuning.history_bytes = LARGE_HISTORY_BYTES; // so that watches continue across the switch
}

fn reshard_under_writes(run: &mut Run) {
    run.stop_usual_clients();
    let writers = run.start_writers();
    for count in [7, 2] {
        reshard(run, &vec![vec![]; count]);
    }
    run.run_for(500);
    run.stop_writers(&writers, WRITE_MS_MAX, "during a reshard");
}

fn reshard_with_late_map(run: &mut Run) {
    run.wait_for_leases();
    delay_maps(run, run.busiest_leader());
    run.add_any_replica_clients(4);
    reshard(run, &vec![vec![]; 3]);
    run.run_for(500);
}

fn reshard_under_large_writes(run: &mut Run) {
    let workload = run.workload.clone();
    let addrs = run.cluster.addrs(&run.sim);
    run.start_task(async move {
        let client = connect(&addrs).await;
        while !workload.faults_stopped() {
            let _ = client.put("large", vec![0; 4 << 10]).await; // only fills the pages of changes
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    for count in [3, 1, 2] {
        reshard(run, &vec![vec![]; count]);
    }
}

fn cut_target_from_source(run: &mut Run) {
    run.stop_usual_clients();
    let source = run.busiest_leader();
    // The controller would switch and remove shards late if the system shard's leader were delayed.
    let states = replica_states(&run.sim, &run.cluster);
    let leads_system = |node: &usize| states.iter().any(|(at, state)| at == node && state.shard == 0 && state.leads);
    let target = other_nodes(source).into_iter().min_by_key(leads_system).expect("a cluster has three nodes");
    delay_maps(run, target);
    let pins = vec![vec![]; 6];
    let started = start_reshard(run, &pins);
    run.wait_for("the source is closed", |run| run.invariants.count(Point::ShardClosed) > 0);
    run.sim.net.cut(run.node_ip(target), run.node_ip(source));
    run.run_for(4_500);
    run.sim.net.heal_all();
    finish_reshard(run, &started, &pins);
}

/// Delays the messages from the balancers to a node, so that it learns of each new map later than the other nodes.
fn delay_maps(run: &Run, at: usize) {
    for balancer in &run.cluster.balancers {
        run.sim.net.set_link(run.sim.hosts[*balancer].ip, run.node_ip(at), delay(300..300));
    }
}

/// Starts further nodes, up to [`MEMBERS`].
pub(super) fn add_members(run: &mut Run) {
    for at in NODES.end..MEMBERS {
        if at == run.cluster.nodes.len() {
            run.cluster.add_node(&mut run.sim, format!("Server{at}"), format!("Server{at}"));
        }
        run.cluster.start_node(&mut run.sim, at);
    }
}

fn reshard_to_pinned_nodes(run: &mut Run) {
    run.stop_usual_clients();
    add_members(run);
    let addrs = run.cluster.addrs(&run.sim);
    let prepared = run.start_task(async move { write_rows_and_wait_for_members(&connect(&addrs).await).await });
    match run.finish_task("writing the rows", &prepared) {
        Some(Ok(())) => reshard(run, &[vec![0, 3], vec![1, 4], vec![2, 5]]),
        Some(Err(error)) => run.violations.push(format!("the rows cannot be written: {error}")),
        None => {}
    }
}

async fn write_rows_and_wait_for_members(client: &Client) -> Result<(), Error> {
    (0..ROWS).fold(client.batch(), |batch, number| batch.put(format!("key{number}"), "x")).await?;
    while client.newest_map().await?.nodes.len() < MEMBERS {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Reshards the keyspace, and waits until the new shards serve. `pins` has the nodes that must have a voter of each new shard.
pub(super) fn reshard(run: &mut Run, pins: &[Vec<usize>]) {
    let started = start_reshard(run, pins);
    finish_reshard(run, &started, pins);
}

/// A reshard that was requested.
struct StartedReshard {
    /// The first of the new shards.
    first_shard: u32,
    /// Set when the cluster reports the end of the reshard, or has refused it.
    outcome: Arc<Mutex<Option<Result<(), Error>>>>,
}

fn start_reshard(run: &mut Run, pins: &[Vec<usize>]) -> StartedReshard {
    run.stop_delaying_reads();
    let names = |nodes: &Vec<usize>| nodes.iter().map(|at| run.cluster.nodes[*at].name.clone()).collect();
    let parts = Part::hash_split(pins.len() as u32).into_iter().zip(pins);
    let shards = parts.map(|(part, nodes)| NewShard { part, pinned: names(nodes) }).collect();
    let command = Admin::Reshard { keyspace: DEFAULT_KEYSPACE.into(), shards };
    let last = replica_states(&run.sim, &run.cluster).iter().map(|(_, state)| state.shard).max().unwrap_or(0);
    let addrs = run.cluster.addrs(&run.sim);
    let outcome = run.start_task(async move {
        let client = connect(&addrs).await;
        client.admin(&command).await?;
        while !client.reshards().await.is_ok_and(|reshards| reshards.is_empty()) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok::<(), Error>(())
    });
    StartedReshard { first_shard: last + 1, outcome }
}

fn finish_reshard(run: &mut Run, started: &StartedReshard, pins: &[Vec<usize>]) {
    let has_ended = |run: &Run| match &*started.outcome.lock() {
        Some(Ok(())) => (started.first_shard..).zip(pins).all(|(shard, nodes)| serves_on(run, shard, nodes)),
        Some(Err(_)) | None => false,
    };
    if !run.run_until(RESHARD_MS_MAX, has_ended) {
        let text = format!("the reshard does not end within {RESHARD_MS_MAX} ms: {:?}", started.outcome.lock());
        run.violations.push(format!("{text}: {}", run.describe()));
    }
}

/// Returns whether a shard serves, and has a voter on each of these nodes.
fn serves_on(run: &Run, shard: u32, nodes: &[usize]) -> bool {
    let mut states = replica_states(&run.sim, &run.cluster);
    states.retain(|(_, state)| state.shard == shard);
    let Some((_, leader)) = states.iter().find(|(_, state)| state.leads && state.expires_rows) else { return false };
    nodes.iter().all(|node| states.iter().any(|(at, state)| at == node && leader.voters.contains(&state.replica)))
}
