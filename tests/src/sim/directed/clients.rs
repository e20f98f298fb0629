//! Scenarios without failures, in which the requests of certain clients overlap more often than in a random cluster.

use super::{LARGE_HISTORY_BYTES, Scenario, delay, run_directed};
use crate::sim::backup_workload;
use crate::sim::faults::replica_states;
use crate::sim::redis_workload::{Reply, send_pipeline};
use crate::sim::run::{Run, SeedReport};
use crate::sim::swap_workload::SWAPS_FROM;
use crate::sim::workload::connect;
use futures_util::future::join_all;
use shkv_client::Error;
use shkv_net::platform::net;
use shkv_node::inspect::Bug;
use std::time::Duration;
use tokio::io::BufReader;

/// The map changes quickly, and the heartbeats of some balancers reach a node after newer ones of the others.
pub const LATE_MAPS: Scenario =
    Scenario { name: "late-maps", run: |seed, bug| run_directed(seed, bug, |_| (), change_map_with_late_heartbeats) };

/// Many rows with an expiry are overwritten without one, some of them after a flush.
pub const EXPIRY_OVERWRITES: Scenario =
    Scenario { name: "expiry-overwrites", run: |seed, bug| run_directed(seed, bug, |_| (), overwrite_expiring_rows) };

/// Backups are taken while slow links between the nodes prolong transactions over several shards.
pub const BACKUPS: Scenario = Scenario {
    name: "backups",
    run: |seed, bug| {
        let configure = |run: &mut Run| {
            run.cluster.shards = 3;
            run.cluster.tuning.history_bytes = LARGE_HISTORY_BYTES;
        };
        run_directed(seed, bug, configure, back_up_during_transactions)
    },
};

/// Clients read rows atomically, and insert rows into ranges that they have counted, while slow links prolong transactions.
pub const RANGES: Scenario = Scenario {
    name: "ranges",
    run: |seed, bug| run_directed(seed, bug, |run| run.cluster.shards = 4, use_ranges_during_transactions),
};

/// Redis clients change the same rows through two balancers, so no scheduling within a balancer can prevent their conflicts.
pub const REDIS_CONFLICTS: Scenario =
    Scenario { name: "redis-conflicts", run: |seed, bug| run_with_redis(seed, bug, run_redis_clients) };

/// Redis clients at two balancers use two databases and swap them.
pub const SWAPS: Scenario = Scenario { name: "swaps", run: |seed, bug| run_with_redis(seed, bug, run_swap_clients) };

/// Two databases in which a key has the same version are swapped. Under each name, the key must get another version.
pub const SWAP_OF_EQUALS: Scenario =
    Scenario { name: "swap-of-equals", run: |seed, bug| run_with_redis(seed, bug, swap_equal_databases) };

fn change_map_with_late_heartbeats(run: &mut Run) {
    run.stop_usual_clients();
    let addrs = run.cluster.addrs(&run.sim);
    let states = replica_states(&run.sim, &run.cluster);
    let (follower, _) = states.iter().find(|(_, state)| state.shard == 0 && !state.leads).expect("it has followers");
    // These balancers read each map from the system shard's leader in time, but are late in passing it on.
    for _ in 0..3 {
        let late = run.cluster.add_balancer(&mut run.sim);
        run.sim.net.set_link(run.sim.hosts[run.cluster.balancers[late]].ip, run.node_ip(*follower), delay(300..400));
        run.cluster.start_balancer(&mut run.sim, late);
    }
    run.run_for(1_500);
    let created = run.start_task(async move {
        let client = connect(&addrs).await;
        for number in 0..12 {
            client.create_keyspace(&format!("keyspace{number}")).shards(1).await?;
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
        Ok::<(), Error>(())
    });
    if let Some(Err(error)) = run.finish_task("creating keyspaces", &created) {
        run.violations.push(format!("a keyspace cannot be created: {error}"));
    }
    run.run_for(500);
}

fn overwrite_expiring_rows(run: &mut Run) {
    let expiry = run.expiry.clone();
    let addrs = run.cluster.addrs(&run.sim);
    let overwritten = run.start_task(async move {
        let client = connect(&addrs).await;
        join_all((0..100).map(|_| expiry.overwrite_expiring(&client))).await;
    });
    run.finish_task("overwriting the rows", &overwritten);
}

fn back_up_during_transactions(run: &mut Run) {
    run.stop_delaying_reads();
    run.delay_nodes(&(3..8));
    let backups = backup_workload::run(run.workload.clone(), run.batches.clone(), run.cluster.addrs(&run.sim));
    run.start_task(backups);
    run.run_for(4_000);
}

fn use_ranges_during_transactions(run: &mut Run) {
    run.stop_delaying_reads();
    run.delay_nodes(&(1..8));
    let (batches, addrs) = (run.batches.clone(), run.cluster.addrs(&run.sim));
    // Requests of one read reach the shards far apart.
    for host in run.cluster.clients.clone().into_iter().chain(run.cluster.balancers.clone()) {
        run.sim.net.set_link(run.sim.hosts[host].ip, run.node_ip(0), delay(10..60));
    }
    let done = run.start_task(async move {
        let client = connect(&addrs).await;
        let reads = async {
            for _ in 0..15 {
                join_all((0..6).map(|_| batches.read_atomically(&client))).await;
            }
        };
        tokio::join!(reads, join_all((0..4).map(|room| batches.ranges.crowd(&client, room))));
    });
    run.finish_task("the transactions and reads", &done);

    // A slow participant leaves time for other transactions between the prepares of a transaction and its decision.
    let states = replica_states(&run.sim, &run.cluster);
    let mut leaders: Vec<_> =
        states.iter().filter(|(_, it)| it.leads && it.shard != 0).map(|(at, it)| (it.shard, *at)).collect();
    leaders.sort_unstable();
    if let Some((_, slow)) = leaders.iter().find(|(_, at)| *at != leaders[0].1) {
        for other in super::other_nodes(*slow) {
            run.sim.net.set_link(run.node_ip(other), run.node_ip(*slow), delay(40..50));
        }
    }
    let (batches, addrs) = (run.batches.clone(), run.cluster.addrs(&run.sim));
    let done = run.start_task(async move {
        let client = connect(&addrs).await;
        drop(client.get("closed").await); // looks up the keyspace
        join_all((0..10).map(|room| batches.ranges.close_room(&client, room))).await;
    });
    run.finish_task("closing the rooms", &done);
}

/// Runs a scenario without the usual clients, with the seed moved to those whose two balancers serve Redis clients.
pub(super) fn run_with_redis(seed: u64, bug: Option<Bug>, scenario: fn(&mut Run)) -> SeedReport {
    run_directed(SWAPS_FROM + seed % (1 << 32), bug, |_| (), scenario)
}

fn run_redis_clients(run: &mut Run) {
    run.stop_usual_clients();
    run.start_redis_clients();
    run.run_for(4_000);
}

fn run_swap_clients(run: &mut Run) {
    run.stop_usual_clients();
    run.start_swap_clients();
    run.wait_for("swaps succeed", |run| run.swaps.swaps() >= 35);
}

fn swap_equal_databases(run: &mut Run) {
    run.stop_usual_clients();
    let redis_addr = run.cluster.redis_addrs(&run.sim).remove(0);
    let versions = run.start_task(versions_around_swap(run.cluster.addrs(&run.sim), redis_addr));
    match run.finish_task("the swap", &versions) {
        Some(Ok([before, after])) if before == after => {
            run.violations.push(format!("version {before} of a key identifies two rows under one name"));
        }
        Some(Err(error)) => run.violations.push(format!("the databases cannot be swapped: {error}")),
        Some(Ok(_)) | None => {}
    }
}

/// Returns the versions of a key in database 3 before and after a swap with database 4, which has had the same writes.
async fn versions_around_swap(
    addrs: Vec<String>,
    redis_addr: String,
) -> Result<[u64; 2], Box<dyn std::error::Error + Send + Sync>> {
    let client = connect(&addrs).await;
    let mut before = 0;
    for name in ["db4", "db3"] {
        client.create_keyspace(name).shards(1).await?;
        before = client.keyspace(name).await?.put("key", name).await?.version;
    }
    let mut redis = BufReader::new(net::connect(&redis_addr).await?);
    let Reply::Values(_) = send_pipeline(&mut redis, &["SWAPDB 3 4".to_owned()]).await else {
        return Err("SWAPDB has failed".into());
    };
    client.newest_map().await?;
    let row = client.keyspace("db3").await?.get("key").await?;
    let row = row.filter(|row| row.value == "db4").ok_or("db3 does not have the row of db4")?;
    Ok([before, row.version])
}
