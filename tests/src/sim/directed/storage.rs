//! Scenarios in which nodes recover their state from the log, from the rows on disk, or from a snapshot.

use super::{LARGE_HISTORY_BYTES, NODES, Scenario, other_nodes, restart, run_directed};
use crate::sim::run::Run;
use crate::sim::workload::connect;
use rand::RngExt;
use shkv_net::platform::sim::ConnectionLoss;
use shkv_node::inspect::Point;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Time in which clients write a few log segments, in milliseconds.
const LOAD_MS: u64 = 700;
/// Time in which restarted nodes elect a leader, in milliseconds.
const ELECTION_MS: u64 = 2_000;

/// The power of all nodes fails during a write, several times. The nodes release log segments as early as they can.
pub const POWER_FAILURES: Scenario = Scenario {
    name: "power-failures",
    run: |seed, bug| {
        let configure = |run: &mut Run| {
            run.cluster.shards = 3;
            run.cluster.tuning.table_bytes = 24 << 10; // more than a segment
            compact_early(run);
        };
        run_directed(seed, bug, configure, lose_power_during_writes)
    },
};

/// A sync fails on each node, which leaves data in the page cache that is not on the disk. After more writes the power fails.
pub const FAILED_SYNCS: Scenario = Scenario {
    name: "failed-syncs",
    run: |seed, bug| run_directed(seed, bug, avoid_flushes, lose_power_after_failed_syncs),
};

/// The logs of a leader's followers stall. Then all nodes are killed, and the followers start first.
pub const STALLED_FOLLOWERS: Scenario =
    Scenario { name: "stalled-followers", run: |seed, bug| run_directed(seed, bug, |_| (), restart_stalled_followers) };

/// A node restarts after a flush. It must have the same state as the other nodes, which have kept theirs in memory.
pub const RESTARTED_NODE: Scenario = Scenario {
    name: "restarted-node",
    run: |seed, bug| run_directed(seed, bug, |run| run.with_expiry = true, restart_after_flush),
};

/// A node is cut off until it needs snapshots. It keeps running, so they replace rows and a change buffer in memory.
pub const SNAPSHOTS: Scenario =
    Scenario { name: "snapshots", run: |seed, bug| run_directed(seed, bug, compact_early, install_snapshots) };

/// A node restarts after it has installed a snapshot, before new writes cause a flush.
pub const RESTART_AFTER_SNAPSHOT: Scenario = Scenario {
    name: "restart-after-snapshot",
    run: |seed, bug| run_directed(seed, bug, compact_early, restart_after_snapshot),
};

/// A node restarts with wrong bits in its log, in entries that it must apply again.
pub const CORRUPTED_LOG: Scenario = Scenario {
    name: "corrupted-log",
    run: |seed, bug| run_directed(seed, bug, avoid_flushes, restart_with_corrupted_log),
};

/// Makes nodes release log segments as early as they can, while the change buffer keeps everything.
fn compact_early(run: &mut Run) {
    run.cluster.tuning.log_segment_bytes = 16 << 10;
    run.cluster.tuning.log_retain_bytes = 0;
    run.cluster.tuning.history_bytes = LARGE_HISTORY_BYTES;
}

/// Makes memtables so large that only the log is synced, and recovery needs the whole log.
fn avoid_flushes(run: &mut Run) {
    run.cluster.tuning.table_bytes = 1 << 20;
    run.cluster.tuning.log_retain_bytes = 1 << 20;
}

fn lose_power_during_writes(run: &mut Run) {
    for _ in 0..3 {
        run.wait_for_leases();
        run.run_for(LOAD_MS);
        for at in NODES {
            let operations = run.sim.rng.random_range(0..8);
            run.cluster.nodes[at].disk.lose_power_after(operations, false);
        }
        run.run_for(100);
        NODES.for_each(|at| restart(run, at, ConnectionLoss::Silence));
    }
    run.wait_for_recovery();
}

fn lose_power_after_failed_syncs(run: &mut Run) {
    for _ in 0..2 {
        run.wait_for_leases();
        run.run_for(LOAD_MS);
        NODES.for_each(|at| run.cluster.nodes[at].disk.fail_next_sync());
        // The nodes end, and `Run::step` starts them again.
        run.run_for(ELECTION_MS);
        NODES.for_each(|at| restart(run, at, ConnectionLoss::Silence));
    }
    run.wait_for_recovery();
}

fn restart_stalled_followers(run: &mut Run) {
    run.wait_for_leases();
    run.run_for(LOAD_MS);
    let leader = run.busiest_leader();
    let followers = other_nodes(leader);
    for context in followers.iter().filter_map(|at| run.sim.context(run.cluster.nodes[*at].host)) {
        context.log_stalls.store(true, Ordering::Relaxed);
    }
    run.run_for(100);
    run.cluster.end_node(&mut run.sim, leader, ConnectionLoss::Reset);
    followers.into_iter().for_each(|at| restart(run, at, ConnectionLoss::Reset));
    run.run_for(ELECTION_MS);
    restart(run, leader, ConnectionLoss::Reset);
    run.wait_for_recovery();
}

fn restart_after_flush(run: &mut Run) {
    run.run_for(2 * LOAD_MS);
    let at = run.sim.rng.random_range(NODES);
    restart(run, at, ConnectionLoss::Reset);
    run.wait_for_recovery();
}

fn install_snapshots(run: &mut Run) {
    // These rows are the last ones of their shards, have an expiry, and never change. Only a snapshot can restore them.
    let addrs = run.cluster.addrs(&run.sim);
    let written = run.start_task(async move {
        let client = connect(&addrs).await;
        for number in 0..8 {
            while client.put(format!("~{number}"), "x").ttl(Duration::from_secs(3_600)).await.is_err() {}
        }
    });
    run.finish_task("writing rows with an expiry", &written);

    let at = run.sim.rng.random_range(NODES);
    cause_snapshot(run, at);
    run.run_for(LOAD_MS);
}

fn restart_after_snapshot(run: &mut Run) {
    let at = run.sim.rng.random_range(NODES);
    cause_snapshot(run, at);
    run.run_for(20);
    restart(run, at, ConnectionLoss::Reset);
    run.run_for(LOAD_MS);
}

fn restart_with_corrupted_log(run: &mut Run) {
    run.run_for(LOAD_MS);
    run.stop_usual_clients();
    let at = run.sim.rng.random_range(NODES);
    for _ in 0..2 {
        run.cluster.nodes[at].disk.corrupt_log();
    }
    restart(run, at, ConnectionLoss::Reset);
    run.run_for(ELECTION_MS);
}

/// Cuts a node off until it needs snapshots. Returns when it has installed the first.
fn cause_snapshot(run: &mut Run, at: usize) {
    run.isolate_node(at);
    run.run_for(3_000);
    // Otherwise the entries that the links have held back would still arrive.
    other_nodes(at).into_iter().for_each(|other| run.sim.net.reset_all(run.node_ip(other), run.node_ip(at)));
    let installed = run.invariants.count(Point::SnapshotApplied);
    run.sim.net.heal_all();
    run.wait_for("a snapshot is installed", |run| run.invariants.count(Point::SnapshotApplied) > installed);
}
