//! Scenarios in which a keyspace loses its name just before it is used under that name.

use super::clients::run_with_redis;
use super::fairness::{Connection, connect};
use super::{ClientResult, NODES, Scenario, delay, run_directed};
use crate::sim::redis_workload::{Reply, send_pipeline};
use crate::sim::run::Run;
use crate::sim::workload;
use futures_util::future::join;
use rand::RngExt;
use shkv_client::{Client, RefusalCode, restoring};
use shkv_net::platform::{self, sim::Net};
use shkv_proto::message::RestoreStep;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// A database is dropped at one balancer, and used at once at another, which still has the old map. Its commands must
/// succeed, see no dropped row, and lose no write.
pub const DROPS: Scenario = Scenario { name: "drops", run: |seed, bug| run_with_redis(seed, bug, drop_and_use) };

/// A keyspace is dropped while its only node, or the balancer, is cut off, or is about to be. Clients reach both sides. The drop
/// must be final if it succeeds, and leave the keyspace usable if it fails.
pub const DROP_IN_PARTITION: Scenario =
    Scenario { name: "drop-in-partition", run: |seed, bug| run_directed(seed, bug, |_| (), drop_in_partition) };

/// A swap ends while a slow client closes one of its keyspaces for a restore. The client must not get the renamed one.
pub const SWAP_BEFORE_RESTORE: Scenario =
    Scenario { name: "swap-before-restore", run: |seed, bug| run_with_redis(seed, bug, swap_and_close) };

/// The first command after a drop, its reply, and the value that the key `new` has afterwards.
const COMMANDS: [(&str, &[&str], &str); 9] = [
    ("SET new 1", &["OK"], "1"),
    ("INCR new", &["1"], "1"),
    ("MSET new 1 other 2", &["OK"], "1"),
    ("EVAL return(redis.call('INCR','new')) 0", &["1"], "1"),
    ("GET old", &[""], ""),
    ("MGET old new", &["", ""], ""),
    ("DEL old", &["0"], ""),
    ("DBSIZE", &["0"], ""),
    ("SWAPDB 5 6", &["OK"], ""),
];
/// Time after which all nodes and balancers have the newest map.
const SETTLE_TIME: Duration = Duration::from_millis(700);
/// Pause before a command is repeated while the balancer starts.
const RETRY_PAUSE: Duration = Duration::from_millis(40);
/// Delay of each request of the restoring client, in milliseconds. A whole swap takes less.
const REQUEST_MS: u64 = 200;
/// Number of swaps. Each starts half a request later in the restore than the one before.
const SWAPS: u64 = 14;
/// Number of drops beside a partition. The first partition starts before its drop, the others at a random moment of theirs.
const PARTITIONED_DROPS: u32 = 4;
/// Time that a drop takes on the slow links of its scenario, in milliseconds.
const DROP_MS: u64 = 250;
/// Timeout of a write that must not succeed.
const STALE_WRITE_TIME: Duration = Duration::from_millis(500);

fn drop_and_use(run: &mut Run) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    // The new map takes longer to reach the nodes than a command of the other balancer.
    let dropping_ip = run.sim.hosts[run.cluster.balancers[0]].ip;
    for node in NODES {
        run.sim.net.set_link(dropping_ip, run.node_ip(node), delay(20..40));
    }
    let dropping_addr = run.cluster.addrs(&run.sim).remove(0);
    let other_addr = run.cluster.redis_addrs(&run.sim).remove(1);
    let result = run.start_task(use_after_drops(dropping_addr, other_addr));
    if let Some(Err(violation)) = run.finish_task("the clients of a dropped database", &result) {
        run.violations.push(violation);
    }
}

async fn use_after_drops(dropping_addr: String, other_addr: String) -> Result<(), String> {
    let admin = workload::connect(&[dropping_addr]).await;
    let mut redis = connect(&other_addr).await;
    expect(&mut redis, "SELECT 5", &["OK"]).await?;
    for (line, reply, value) in COMMANDS {
        while !matches!(send_pipeline(&mut redis, &["SET old 1".to_owned()]).await, Reply::Values(_)) {
            sleep(RETRY_PAUSE).await;
        }
        admin.drop_keyspace("db5").await.map_err(|error| format!("a drop fails: {error}"))?;
        expect(&mut redis, line, reply).await?;
        sleep(SETTLE_TIME).await;
        expect(&mut redis, "GET new", &[value]).await?;
    }
    Ok(())
}

async fn expect(redis: &mut Connection, line: &str, expected: &[&str]) -> Result<(), String> {
    let outcome = match send_pipeline(redis, &[line.to_owned()]).await {
        Reply::Values(values) if values == expected => return Ok(()),
        Reply::Values(values) => format!("returns {values:?} instead of {expected:?}"),
        Reply::Failed(error) => format!("fails with {error}"),
        Reply::Unknown => "has no outcome".to_owned(),
    };
    Err(format!("after a drop, {line:?} {outcome}"))
}

/// The servers of a cluster.
struct Servers {
    net: Arc<Net>,
    nodes: BTreeMap<String, IpAddr>,
    balancers: Vec<IpAddr>,
}

impl Servers {
    fn isolate(&self, ip: IpAddr) {
        for other in self.nodes.values().chain(&self.balancers).filter(|other| **other != ip) {
            self.net.cut(ip, *other);
            self.net.cut(*other, ip);
        }
    }
}

fn drop_in_partition(run: &mut Run) {
    let servers = Servers {
        net: run.sim.net.clone(),
        nodes: (0..run.cluster.nodes.len()).map(|at| (run.cluster.nodes[at].name.clone(), run.node_ip(at))).collect(),
        balancers: run.cluster.balancers.iter().map(|host| run.sim.hosts[*host].ip).collect(),
    };
    servers.nodes.values().for_each(|node| run.sim.net.set_link(servers.balancers[0], *node, delay(10..30)));
    let addr = run.cluster.addrs(&run.sim).remove(0);
    run.run_clients("drops beside partitions", drop_beside_partitions(addr, servers));
}

async fn drop_beside_partitions(addr: String, servers: Servers) -> ClientResult {
    let admin = loop {
        // With the default deadline, which is longer than the wait for a quorum.
        match Client::connect([addr.clone()]).await {
            Ok(client) => break client,
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    };
    for round in 0..PARTITIONED_DROPS {
        while admin
            .create_keyspace("cut")
            .shards(1)
            .replicas(1)
            .await
            .is_err_and(|it| it.code() != Some(RefusalCode::Exists))
        {
            sleep(RETRY_PAUSE).await;
        }
        // This client keeps its map, and writes directly to the node.
        let stale = workload::connect(std::slice::from_ref(&addr)).await.keyspace("cut").await?;
        while stale.put("row", "old").await.is_err() {}
        let map = admin.newest_map().await?;
        let shard =
            map.shards_of(map.keyspace("cut").ok_or("the keyspace is missing")?.id).next().ok_or("it has no shard")?;
        let node = servers.nodes[&map.node(shard.replicas[0].node).ok_or("its node is missing")?.name];
        let cut_off = if round > 0 && platform::rng().random_bool(0.3) { servers.balancers[0] } else { node };
        let after_ms = if round > 0 { platform::rng().random_range(0..DROP_MS) } else { 0 };
        let partition = async {
            sleep(Duration::from_millis(after_ms)).await;
            servers.isolate(cut_off);
        };
        let (dropped, ()) = join(admin.drop_keyspace("cut"), partition).await;
        let written = stale.put("row", "new").deadline(STALE_WRITE_TIME).await;
        match &dropped {
            Ok(()) if written.is_ok() => return Err("after a drop, a node that is cut off acknowledges a write".into()),
            Err(error) if round == 0 && !error.to_string().contains(&format!("shard {} has no quorum", shard.id)) => {
                return Err(format!("a drop does not name the shard without a quorum: {error}").into());
            }
            Ok(()) | Err(_) => {}
        }
        servers.net.heal_all();
        servers.nodes.values().for_each(|node| servers.net.set_link(servers.balancers[0], *node, delay(10..30)));
        // A shard that stays closed makes this loop time out.
        while admin.newest_map().await.map_or(true, |map| map.keyspace("cut").is_some())
            && stale.put("row", "").await.is_err()
        {
            sleep(RETRY_PAUSE).await;
        }
        sleep(SETTLE_TIME).await;
    }
    while admin.drop_keyspace("cut").await.is_err_and(|error| error.code() != Some(RefusalCode::NotFound)) {}
    Ok(())
}

fn swap_and_close(run: &mut Run) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    let client_ip = run.sim.hosts[run.cluster.clients[0]].ip;
    let slow_balancer_ip = run.sim.hosts[run.cluster.balancers[0]].ip;
    for ip in NODES.map(|node| run.node_ip(node)).chain([slow_balancer_ip]) {
        run.sim.net.set_link(client_ip, ip, delay(REQUEST_MS..REQUEST_MS + 1));
    }
    let restoring_addr = run.cluster.addrs(&run.sim).remove(0);
    let swapping_addr = run.cluster.redis_addrs(&run.sim).remove(1);
    let result = run.start_task(close_during_swaps(restoring_addr, swapping_addr));
    if let Some(Err(violation)) = run.finish_task("restores during swaps", &result) {
        run.violations.push(violation.to_string());
    }
}

async fn close_during_swaps(restoring_addr: String, swapping_addr: String) -> ClientResult {
    let client = workload::connect(&[restoring_addr]).await;
    let mut redis = connect(&swapping_addr).await;
    for name in ["db3", "db4"] {
        client.create_keyspace(name).shards(1).await?;
    }
    let mut refusals = 0;
    for round in 0..SWAPS {
        let swap = async {
            sleep(Duration::from_millis(round * REQUEST_MS / 2)).await;
            send_pipeline(&mut redis, &["SWAPDB 3 4".to_owned()]).await
        };
        match join(restoring::close(&client, "db3", "noon", 0, false), swap).await.0 {
            Ok(closed) if client.newest_map().await?.keyspace("db3").is_some_and(|info| info.id == closed.id) => {
                closed.step(&client, "noon", RestoreStep::Open).await?;
            }
            Ok(_) => return Err("a restore has closed a keyspace with another name".into()),
            Err(error) if error.to_string().contains("was swapped") => refusals += 1,
            Err(error) => return Err(error.into()),
        }
    }
    if refusals == 0 { Err("no swap has met a restore".into()) } else { Ok(()) }
}
