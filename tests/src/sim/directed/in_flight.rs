//! Scenarios in which a leader has several entries in flight.

use super::{LARGE_HISTORY_BYTES, NODES, Scenario, other_nodes, run_directed};
use crate::sim::run::Run;
use crate::sim::snapshot_workload;
use crate::sim::swap_workload::SWAPS_FROM;
use crate::sim::workload::connect;
use futures_util::future::join_all;
use rand::RngExt;
use shkv_client::{Admin, NewShard};
use shkv_proto::map::{DEFAULT_KEYSPACE, Part};
use std::time::Duration;

/// Entries are lost with their connections and overtaken by heartbeats, and leaders change. Concurrently rows expire,
/// snapshots hold the shards, swaps fence them, and a reshard closes them.
pub const ENTRIES_IN_FLIGHT: Scenario = Scenario {
    name: "entries-in-flight",
    run: |seed, bug| {
        let configure = |run: &mut Run| {
            allow_many_entries(run);
            run.cluster.shards = 2;
            run.cluster.tuning.history_bytes = LARGE_HISTORY_BYTES;
            run.with_expiry = true;
        };
        run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, disturb_replication)
    },
};

/// A leader is deposed with more entries in flight than its successor writes. Their clients must not be left waiting.
pub const OVERWRITTEN_ENTRIES: Scenario = Scenario {
    name: "overwritten-entries",
    run: |seed, bug| run_directed(seed, bug, allow_many_entries, overwrite_entries),
};

/// The usual tiny memtables leave room for few entries in flight.
fn allow_many_entries(run: &mut Run) {
    run.cluster.shards = 1;
    run.cluster.tuning.table_bytes = 64 << 10;
}

fn disturb_replication(run: &mut Run) {
    run.stop_delaying_reads();
    run.add_any_replica_clients(8);
    run.start_swap_clients();
    let addrs = run.cluster.addrs(&run.sim);
    run.start_task(snapshot_workload::run(
        run.workload.clone(),
        run.batches.clone(),
        addrs,
        Duration::from_millis(300),
    ));
    for step in 0..12 {
        run.delay_nodes(&(10..40));
        run.run_for(400);
        let leader = run.busiest_leader();
        let follower = other_nodes(leader)[run.sim.rng.random_range(0..2)];
        match step {
            2 | 9 => {
                run.isolate_node(leader);
                run.run_for(1_200);
                run.sim.net.heal_all();
            }
            6 => {
                let shards = Part::hash_split(3).into_iter().map(|part| NewShard { part, pinned: vec![] }).collect();
                run.send_command(Admin::Reshard { keyspace: DEFAULT_KEYSPACE.into(), shards });
            }
            _ => {
                let draw = run.sim.rng.random();
                run.sim.net.reset_one(run.node_ip(leader), run.node_ip(follower), draw);
            }
        }
    }
}

fn overwrite_entries(run: &mut Run) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    run.run_for(2_000);
    let addrs = run.cluster.addrs(&run.sim);
    let connecting = run.start_task(async move { connect(&addrs).await });
    let Some(client) = run.finish_task("a connection", &connecting) else { return };
    run.wait_for_leases();
    let leader = run.busiest_leader();
    run.isolate_node(leader);
    // These writes end before another leader could take them.
    let writer = client.clone();
    run.start_task(async move {
        let put = async |number: u64| {
            tokio::time::sleep(Duration::from_millis(25 * number)).await;
            tokio::time::timeout(Duration::from_millis(100), writer.put("overwritten", "lost")).await.is_ok()
        };
        join_all((0..12).map(put)).await
    });
    run.run_for(2_000);
    NODES.for_each(|at| run.sim.net.reset_all(run.node_ip(leader), run.node_ip(at)));
    run.sim.net.heal_all();
    run.run_for(2_000);

    let transfer = Admin::Transfer { shard: shkv_proto::ShardId(1), node: run.cluster.nodes[leader].name.clone() };
    let written = run.start_task(async move {
        client.admin(&transfer).await?;
        client.delete("overwritten").await.map(drop)
    });
    if let Some(Err(error)) = run.finish_task("the write", &written) {
        run.violations.push(format!("a leader that has returned accepts no write: {error}"));
    }
}
