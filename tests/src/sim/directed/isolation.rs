//! Scenarios in which Redis commands depend on keys that they do not name, or that do not exist: flushes, listings,
//! chains of rows, and `WATCH` of a missing key.

use super::flushes::{Addrs, create_database, run_flushes};
use super::{NODES, Scenario, delay, restart};
use crate::sim::redis_workload::{Reply, send_pipeline};
use crate::sim::run::Run;
use futures_util::future::{join, join_all, try_join};
use rand::RngExt;
use shkv_net::platform::{self, sim::ConnectionLoss};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// `FLUSHDB` runs beside transactions and restarts, in a database with a snapshot. `KEYS` never shows a part of one.
pub const FLUSHES_BESIDE_TRANSACTIONS: Scenario =
    Scenario { name: "flushes-beside-transactions", run: |seed, bug| run_flushes(seed, bug, flush_beside_writers) };

/// Scripts at two balancers number their keys by `KEYS`, beside a client that keeps writing one of those keys.
pub const LISTING_SCRIPTS: Scenario =
    Scenario { name: "listing-scripts", run: |seed, bug| run_flushes(seed, bug, number_by_listing) };

/// Scripts at two balancers follow a long chain, wait for its rows and pages, and increment its counters, while a
/// balancer restarts.
pub const CHAINED_SCRIPTS: Scenario =
    Scenario { name: "chained-scripts", run: |seed, bug| run_flushes(seed, bug, follow_chains) };

/// A far client increments a key while a lock is missing, and a near one while it holds that lock.
pub const WATCHED_LOCK: Scenario =
    Scenario { name: "watched-lock", run: |seed, bug| run_flushes(seed, bug, increment_beside_a_lock) };

/// The first letters of the keys of one transaction.
const LETTERS: [char; 4] = ['a', 'b', 'c', 'd'];
/// Number of keys that each shard deletes in several steps.
const OLD_KEYS: usize = 600;
const FLUSHES: usize = 6;
const SCRIPT_CLIENTS: usize = 4;
const SCRIPT_CALLS: usize = 8;
const NUMBERING_SCRIPT: &str = "EVAL return(redis.call('SET',ARGV[1],#redis.call('KEYS','n:*'))) 0";
const CHAINS: usize = 6;
/// Number of links in a chain; more than the evaluations that only collect what they miss.
const LINKS: usize = 12;
/// Follows the chain `ARGV[1]`, and increments the counter of each link. Returns the counters, and then the last item of
/// a list with several pages.
const CHAIN_SCRIPT: &str = "EVAL local\tc,r=ARGV[1],{};local\tk=redis.call('GET',c..'>0');while\tk\tdo\t\
    r[#r+1]=redis.call('INCR',c..'#'..k);k=redis.call('GET',c..'>'..k)end;\
    r[#r+1]=#r>0\tand\tredis.call('LINDEX',c..'@'..#r,-1);return\tr 0";
const WATCHES: usize = 90;

async fn pause(ms_max: u64) {
    let ms = platform::rng().random_range(0..ms_max);
    sleep(Duration::from_millis(ms)).await;
}

fn flush_beside_writers(run: &mut Run) {
    let shards = run.sim.rng.random_range(2..5);
    let addrs = create_database(run, shards);
    run.stop_delaying_reads();
    run.delay_nodes(&(1..12));
    let result = run.start_task(async move {
        let _snapshot = addrs.keyspace().await.snapshot().await.map_err(|error| error.to_string())?; // the shards cannot be replaced
        let has_ended = AtomicBool::new(false);
        let writers = join_all((0..4).map(|writer| write_groups(&addrs, writer, &has_ended)));
        let flushes = async {
            let result = flush_repeatedly(&addrs).await;
            has_ended.store(true, Ordering::Relaxed);
            result
        };
        let reader = async {
            while !has_ended.load(Ordering::Relaxed) {
                check_groups(&addrs.execute("KEYS *").await)?;
                pause(300).await;
            }
            Ok(())
        };
        join(writers, try_join(flushes, reader)).await.1.map(drop)
    });
    for _ in 0..3 {
        let ms = run.sim.rng.random_range(500..3_000);
        run.run_for(ms);
        let node = run.sim.rng.random_range(NODES);
        restart(run, node, ConnectionLoss::Reset);
    }
    if let Some(Err(violation)) = run.finish_task("flushes beside transactions", &result) {
        run.violations.push(violation);
    }
}

async fn write_groups(addrs: &Addrs, writer: usize, has_ended: &AtomicBool) {
    for number in (0..).take_while(|_| !has_ended.load(Ordering::Relaxed)) {
        let pairs = LETTERS.map(|letter| format!("{letter}{writer}-{number} 1")).join(" ");
        addrs.send(writer % 2, &format!("MSET {pairs}")).await;
        pause(10).await;
    }
}

async fn flush_repeatedly(addrs: &Addrs) -> Result<(), String> {
    for _ in 0..FLUSHES {
        addrs.fill(OLD_KEYS).await;
        let reply = addrs.send(0, "FLUSHDB").await;
        let keys = addrs.execute("KEYS *").await;
        check_groups(&keys)?;
        if matches!(reply, Reply::Values(_)) && keys.iter().any(|key| key.starts_with("key/")) {
            return Err("keys have survived a flush".into());
        }
    }
    Ok(())
}

/// Checks that a listing has all keys of each transaction, or none.
fn check_groups(keys: &[String]) -> Result<(), String> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for key in keys {
        *counts.entry(key.strip_prefix(LETTERS).unwrap_or("old")).or_default() += 1;
    }
    let size = |group: &str| if group == "old" { OLD_KEYS } else { LETTERS.len() };
    match counts.into_iter().find(|(group, count)| *count != size(group)) {
        Some((group, count)) => Err(format!("a transaction is torn: {count} keys of {group} exist")),
        None => Ok(()),
    }
}

fn number_by_listing(run: &mut Run) {
    let shards = run.sim.rng.random_range(1..4);
    let addrs = create_database(run, shards);
    run.stop_delaying_reads();
    run.run_clients("scripts that list keys", async move {
        let has_ended = AtomicBool::new(false);
        addrs.execute("SET n:busy 1").await;
        let writer = async {
            while !has_ended.load(Ordering::Relaxed) {
                addrs.send(0, "SET n:busy 1").await;
            }
        };
        let scripts = async {
            let results = join_all((0..SCRIPT_CLIENTS).map(|client| number_keys(&addrs, client))).await;
            has_ended.store(true, Ordering::Relaxed);
            results.into_iter().collect::<Result<Vec<_>, _>>()
        };
        let keys = join(writer, scripts).await.1?.concat();
        let numbers = addrs.execute(&format!("MGET {}", keys.join(" "))).await;
        if BTreeSet::from_iter(&numbers).len() < keys.len() {
            return Err(format!("two scripts have listed the same keys: {numbers:?}").into());
        }
        Ok(())
    });
}

async fn number_keys(addrs: &Addrs, client: usize) -> Result<Vec<String>, String> {
    let keys = Vec::from_iter((0..SCRIPT_CALLS).map(|call| format!("n:{client}:{call}")));
    for key in &keys {
        match addrs.send(client % 2, &format!("{NUMBERING_SCRIPT} {key}")).await {
            Reply::Values(_) => {}
            Reply::Failed(error) => return Err(format!("a script that lists keys is starved: {error}")),
            Reply::Unknown => return Err("a script that lists keys has no outcome".into()),
        }
    }
    Ok(keys)
}

fn follow_chains(run: &mut Run) {
    let shards = run.sim.rng.random_range(1..4);
    let addrs = create_database(run, shards);
    run.stop_delaying_reads();
    let result = run.start_task(async move {
        for chain in 0..CHAINS {
            follow_chain(&addrs, chain).await?;
        }
        Ok(())
    });
    let ms = run.sim.rng.random_range(100..2_000);
    run.run_for(ms);
    run.sim.end(run.cluster.balancers[0], ConnectionLoss::Reset);
    run.cluster.start_balancer(&mut run.sim, 0);
    if let Some(Err(violation)) = run.finish_task("scripts that follow chains", &result) {
        run.violations.push(violation);
    }
}

/// Creates a chain, whose keys no balancer can predict yet, and lets all clients follow it at once.
async fn follow_chain(addrs: &Addrs, chain: usize) -> Result<(), String> {
    let links = (0..LINKS).fold("MSET".to_owned(), |line, link| format!("{line} {chain}>{link} {}", link + 1));
    addrs.execute(&links).await;
    let items = (0..200).fold(String::new(), |line, item| format!("{line} {item:0100}"));
    addrs.execute(&format!("RPUSH {chain}@{LINKS}{items} last")).await;
    let script = format!("{CHAIN_SCRIPT} {chain}");
    let replies = join_all((0..SCRIPT_CLIENTS).map(|client| addrs.send(client % 2, &script))).await;
    let mut numbers = BTreeSet::new();
    for (client, reply) in replies.into_iter().enumerate() {
        match reply {
            Reply::Values(values) => {
                let expected = std::iter::repeat_n(values[0].as_str(), LINKS).chain(["last"]);
                if !values.iter().eq(expected) || !numbers.insert(values[0].clone()) {
                    return Err(format!("a chain is not isolated: {values:?} after {numbers:?}"));
                }
            }
            Reply::Unknown if client % 2 == 0 => {} // its balancer has restarted
            Reply::Unknown => return Err("a script that follows a chain has no outcome".into()),
            Reply::Failed(error) => return Err(format!("a script that follows a chain fails: {error}")),
        }
    }
    Ok(())
}

fn increment_beside_a_lock(run: &mut Run) {
    let shards = run.sim.rng.random_range(1..3);
    let addrs = create_database(run, shards);
    run.stop_delaying_reads();
    let far = run.sim.hosts[run.cluster.balancers[0]].ip;
    NODES.for_each(|node| run.sim.net.set_link(far, run.node_ip(node), delay(40..45)));
    run.run_clients("increments beside a lock", async move {
        let has_ended = AtomicBool::new(false);
        addrs.execute("SET n 0").await;
        let holder = async {
            let mut increments = 0;
            while !has_ended.load(Ordering::Relaxed) {
                addrs.execute("SET lock 1").await;
                let number: usize = addrs.execute("GET n").await[0].parse()?;
                addrs.execute(&format!("SET n {}", number + 1)).await;
                addrs.execute("DEL lock").await;
                increments += 1;
                pause(1_500).await;
            }
            Ok(increments)
        };
        let watcher = async {
            let increments = increment_unless_locked(&addrs).await;
            has_ended.store(true, Ordering::Relaxed);
            increments
        };
        let (held, watched): (usize, usize) = try_join(holder, watcher).await?;
        let number: usize = addrs.execute("GET n").await[0].parse()?;
        if number != held + watched || watched == 0 {
            return Err(format!("WATCH has missed a lock: {held} and {watched} increments make {number}").into());
        }
        Ok(())
    });
}

/// Returns the number of increments that were committed.
async fn increment_unless_locked(addrs: &Addrs) -> Result<usize, Box<dyn std::error::Error + Send + Sync>> {
    let mut redis = addrs.connect(0).await;
    let mut send = async |lines: &[String]| match send_pipeline(&mut redis, lines).await {
        Reply::Values(values) => Ok(values),
        Reply::Failed(_) | Reply::Unknown => Err(format!("{lines:?} has failed")),
    };
    let mut increments = 0;
    for _ in 0..WATCHES {
        let values = send(&["UNWATCH".into(), "WATCH lock".into(), "MGET lock n".into()]).await?;
        if values[0].is_empty() {
            let set = format!("SET n {}", values[1].parse::<usize>()? + 1);
            increments += send(&["MULTI".into(), set, "EXEC".into()]).await?.len();
        }
    }
    Ok(increments)
}
