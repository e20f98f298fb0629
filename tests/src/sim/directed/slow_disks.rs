//! Scenarios in which disks are so slow that Redis commands take longer than their timeout, although shards advance.

use super::fairness::connect;
use super::overload::{execute, prepare, run_on_one_shard};
use super::{ClientResult, Scenario, run_directed};
use crate::sim::redis_workload::read_line;
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use crate::sim::workload::connect_with;
use futures_util::future::{join, join_all};
use rand::RngExt;
use shkv_client::ClientConfig;
use shkv_net::member::Scale;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep};

/// The disks become so slow that the writes in flight take longer than the timeout of a command. All succeed.
pub const THROTTLED_WRITES: Scenario = Scenario {
    name: "throttled-writes",
    run: |seed, bug| {
        let configure = |run: &mut Run| {
            run.cluster.shards = 1;
            run.cluster.replace_after = Duration::from_secs(600);
            run.cluster.sentinel_port = Some(26_379);
            run.sim.windows = Some(Scale::Usual); // a tiny window starts too few writes for that
        };
        run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, throttle_writes)
    },
};

/// Each read from a disk takes longer than a link waits for a silent node. A lone client's commands all succeed.
pub const COLD_READS: Scenario = Scenario {
    name: "cold-reads",
    run: |seed, bug| {
        let configure = |run: &mut Run| run.cluster.shards = 1 + (run.sim.seed % 2) as u32;
        run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, read_cold_disks)
    },
};

/// Clients close their sending side while their increments read cold disks, at once or later. All are served.
pub const CLOSED_WRITES: Scenario =
    Scenario { name: "closed-writes", run: |seed, bug| run_on_one_shard(seed, bug, close_during_writes) };

/// Times of a read on a cold disk: between the silence at which a link gives up, and the 2 s that a native client
/// gives to an attempt.
const COLD_READ_MS: Range<u64> = 1_100..1_950;
/// Commands with their replies. They read absent keys, which no memtable has.
const COLD_COMMANDS: [(&str, &str); 5] = [
    ("GET cold/string", ""),
    ("MGET cold/a cold/b cold/c", "  "),
    ("HSET cold/hash a 1", "1"),
    ("SCAN 0 MATCH *cold COUNT 100000", "0"),
    // The keys are not declared.
    ("EVAL local\tk='cold/';for\ti=1,4\tdo\tk=k..redis.call('EXISTS',k)\tend;return\tk 0", "cold/0000"),
];

/// A script that follows a chain of rows, and then increments its key. The rows cannot be guessed, so they are read
/// one after another. Each step also reads an absent key.
const COLD_INCREMENT: &str = "local\tk=KEYS[1];local\tn=0;for\ti=1,4\tdo\tredis.call('EXISTS',k..'?'..n);\
    n=redis.call('GET',k..'>'..n)end;return(redis.call('INCR',k))";

fn throttle_writes(run: &mut Run) {
    const WRITERS: usize = 130;
    const COUNTERS: usize = 20;
    run.stop_usual_clients();
    let addr = prepare(run).remove(0);
    let set_delay = |run: &Run, ms| {
        for host in run.cluster.nodes.iter().filter_map(|node| run.sim.context(node.host)) {
            host.disk_delay_ms.store(ms, Ordering::Relaxed);
        }
    };
    set_delay(run, 240);
    let reader_addr = addr.clone();
    run.run_clients("writers on slow disks", async move {
        let set = async |number: usize| {
            execute(&mut connect(&addr).await, format!("SET throttled/{number} {}", "v".repeat(40_000))).await
        };
        // The second half waits for the key that the first one holds.
        let increment = async |number: usize| {
            sleep(Duration::from_millis(100 + 100 * (2 * number / COUNTERS) as u64)).await;
            execute(&mut connect(&addr).await, "INCR throttled/count".into()).await
        };
        let (sets, increments) = join(join_all((0..WRITERS).map(set)), join_all((0..COUNTERS).map(increment))).await;
        Ok(sets.into_iter().chain(increments).try_for_each(|result| result.map(drop))?)
    });
    set_delay(run, 0);
    run.wait_for_leases();
    run.run_clients("a reader", async move {
        match execute(&mut connect(&reader_addr).await, "GET throttled/count".into()).await? {
            count if count == COUNTERS.to_string() => Ok(()),
            count => Err(format!("redis: {COUNTERS} increments have left {count}").into()),
        }
    });
}

/// Returns a function that sets the time of each read from the disks of the nodes, in milliseconds.
fn read_time_setter(run: &Run) -> impl Fn(u64) + use<> {
    let hosts = Vec::from_iter(run.cluster.nodes.iter().filter_map(|node| run.sim.context(node.host)));
    move |ms| hosts.iter().for_each(|host| host.cold_read_ms.store(ms, Ordering::Relaxed))
}

fn read_cold_disks(run: &mut Run) {
    run.stop_usual_clients();
    let redis_addr = prepare(run).remove(0);
    let addrs = run.cluster.addrs(&run.sim);
    let set_read_time = read_time_setter(run);
    let read_ms = run.sim.rng.random_range(COLD_READ_MS);
    // Only the first request meets links that have not yet found their nodes slow, so each kind is first in some seeds.
    let first = run.sim.seed as usize % (COLD_COMMANDS.len() + 2);
    run.run_clients("a client of cold disks", async move {
        let through_balancer = first > COLD_COMMANDS.len();
        let native = connect_with(&addrs, ClientConfig { through_balancer, ..ClientConfig::default() }).await;
        native.get("cold").await?; // looks up the keyspace
        let mut redis = connect(&redis_addr).await;
        set_read_time(read_ms);
        if first >= COLD_COMMANDS.len() {
            native.get("cold").await.map_err(|error| format!("a get that takes {read_ms} ms fails with {error}"))?;
        }
        for (command, expected) in COLD_COMMANDS.into_iter().cycle().skip(first).take(COLD_COMMANDS.len()) {
            let began = Instant::now();
            let reply = execute(&mut redis, command.into()).await?;
            let took = began.elapsed();
            if reply != expected || took < Duration::from_secs(1) {
                return Err(format!("redis: {command} has returned {reply:?} after {took:?} on cold disks").into());
            }
        }
        set_read_time(0);
        Ok(())
    });
}

fn close_during_writes(run: &mut Run) {
    const CLOSED_AFTER_S: [u64; 3] = [0, 1, 3];
    run.stop_usual_clients();
    let addr = prepare(run).remove(0);
    let set_read_time = read_time_setter(run);
    let read_ms = run.sim.rng.random_range(COLD_READ_MS);
    run.run_clients("clients that close early", async move {
        for key in CLOSED_AFTER_S {
            let chain = (0..4).fold("MSET".into(), |line, link| format!("{line} closed/{key}>{link} {}", link + 1));
            execute(&mut connect(&addr).await, chain).await?;
        }
        set_read_time(read_ms);
        let increment = async |after_s: u64| -> ClientResult {
            let mut redis = connect(&addr).await;
            redis.write_all(format!("EVAL \"{COLD_INCREMENT}\" 1 closed/{after_s}\r\n").as_bytes()).await?;
            sleep(Duration::from_secs(after_s)).await;
            redis.shutdown().await?;
            match read_line(&mut redis).await?.as_str() {
                ":1" => Ok(()),
                reply => Err(format!("redis: an increment that is closed after {after_s} s returns {reply}").into()),
            }
        };
        let results = join_all(CLOSED_AFTER_S.map(increment)).await;
        set_read_time(0);
        results.into_iter().collect()
    });
}
