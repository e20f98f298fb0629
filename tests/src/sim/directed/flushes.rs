//! Scenarios in which a Redis client empties a database that counts as large.

use super::fairness::{Connection, connect};
use super::{ClientResult, LARGE_HISTORY_BYTES, NODES, Scenario, delay, restart, run_directed};
use crate::sim::redis_workload::{Reply, send_pipeline_within};
use crate::sim::run::{Run, SeedReport};
use crate::sim::swap_workload::SWAPS_FROM;
use crate::sim::workload;
use futures_util::future::{join, try_join_all, try_join3};
use rand::RngExt;
use shkv_client::{Error, Keyspace, RefusalCode, WatchEvent, WatchEvents};
use shkv_net::platform::sim::ConnectionLoss;
use shkv_node::inspect::Bug;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// A fault hits each `FLUSHDB` at a random moment. No client sees a part of the keys, the reply is true, and a watch
/// gets each deletion once.
pub const FLUSHES: Scenario = Scenario { name: "flushes", run: |seed, bug| run_flushes(seed, bug, flush_under_faults) };

/// Snapshots survive `FLUSHDB`, and a watch that has missed two of them skips nothing silently.
pub const FLUSHES_AND_THE_PAST: Scenario =
    Scenario { name: "flushes-and-the-past", run: |seed, bug| run_flushes(seed, bug, flush_and_read_the_past) };

/// A snapshot makes `FLUSHDB` delete in steps, and all nodes restart after the first one. The others follow.
pub const HALF_A_FLUSH: Scenario =
    Scenario { name: "half-a-flush", run: |seed, bug| run_flushes(seed, bug, interrupt_deletion) };

const KEYSPACE: &str = "db5";
const KEYS: usize = 24;
/// Number of keys that have a client which reads them all the time.
const READERS: usize = 6;
/// Number of keys that take several steps.
const MANY_KEYS: usize = 4_100;
/// Time that a flush takes on the links of its scenario, in milliseconds.
const FLUSH_MS: u64 = 900;
/// Longer than the timeout of `FLUSHDB`.
const REPLY_TIMEOUT: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    None,
    /// Another balancer gets the same command.
    SecondFlush,
    BalancerRestarts,
    NodeRestarts,
    AllNodesRestart,
    /// From before the command until after it.
    NodeIsDown,
}

/// The addresses of the balancers.
#[derive(Clone)]
pub(super) struct Addrs {
    native: Vec<String>,
    redis: Vec<String>,
}

impl Addrs {
    pub(super) async fn keyspace(&self) -> Keyspace {
        loop {
            if let Ok(keyspace) = workload::connect(&self.native).await.keyspace(KEYSPACE).await {
                return keyspace;
            }
            sleep(PAUSE).await;
        }
    }

    pub(super) async fn connect(&self, balancer: usize) -> Connection {
        let mut redis = connect(&self.redis[balancer]).await;
        send_pipeline_within(&mut redis, &["SELECT 5".into()], REPLY_TIMEOUT).await;
        redis
    }

    pub(super) async fn send(&self, balancer: usize, line: &str) -> Reply {
        let mut redis: Connection = connect(&self.redis[balancer]).await;
        match send_pipeline_within(&mut redis, &["SELECT 5".into()], REPLY_TIMEOUT).await {
            Reply::Values(_) => send_pipeline_within(&mut redis, &[line.into()], REPLY_TIMEOUT).await,
            failed => failed,
        }
    }

    /// Repeats a command until it succeeds.
    pub(super) async fn execute(&self, line: &str) -> Vec<String> {
        loop {
            if let Reply::Values(values) = self.send(1, line).await {
                return values;
            }
            sleep(PAUSE).await;
        }
    }

    pub(super) async fn fill(&self, keys: usize) {
        self.execute(&(0..keys).fold("MSET".to_owned(), |line, n| line + &format!(" key/{n} 1"))).await;
    }
}

pub(super) fn run_flushes(seed: u64, bug: Option<Bug>, scenario: fn(&mut Run)) -> SeedReport {
    let configure = |run: &mut Run| {
        run.cluster.tuning.history_bytes = LARGE_HISTORY_BYTES;
        run.cluster.replace_after = Duration::from_secs(600);
    };
    run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, scenario)
}

pub(super) fn create_database(run: &mut Run, shards: u32) -> Addrs {
    let addrs = Addrs { native: run.cluster.addrs(&run.sim), redis: run.cluster.redis_addrs(&run.sim) };
    let native = addrs.native.clone();
    run.run_clients("the creation of a database", async move {
        workload::connect(&native).await.create_keyspace(KEYSPACE).shards(shards).await?;
        Ok(())
    });
    addrs
}

fn flush_under_faults(run: &mut Run) {
    let addrs = create_database(run, 3);
    // The nodes get each map at different times.
    for (node, balancer) in NODES.flat_map(|node| [(node, 0), (node, 1)]) {
        let ms = 1 + 15 * node as u64;
        run.sim.net.set_link(run.sim.hosts[run.cluster.balancers[balancer]].ip, run.node_ip(node), delay(ms..ms + 5));
    }
    let restarts = [Fault::BalancerRestarts, Fault::NodeRestarts, Fault::AllNodesRestart];
    for fault in [Fault::None, Fault::SecondFlush].into_iter().chain(restarts).chain([Fault::NodeIsDown]) {
        run.wait_for("all shards have their replicas", Run::is_fully_replicated);
        run.stop_delaying_reads();
        let node = run.sim.rng.random_range(NODES);
        if fault == Fault::NodeIsDown {
            run.cluster.end_node(&mut run.sim, node, ConnectionLoss::Reset);
        }
        let is_sent = Arc::new(AtomicBool::new(false));
        let result = run.start_task(flush_and_check(addrs.clone(), fault, is_sent.clone()));
        run.wait_for("FLUSHDB is sent", |_| is_sent.load(Ordering::Relaxed) || result.lock().is_some());
        let after_ms = run.sim.rng.random_range(0..FLUSH_MS);
        run.run_for(after_ms);
        match fault {
            Fault::BalancerRestarts => {
                run.sim.end(run.cluster.balancers[0], ConnectionLoss::Reset);
                run.cluster.start_balancer(&mut run.sim, 0);
            }
            Fault::NodeRestarts => restart(run, node, ConnectionLoss::Reset),
            Fault::AllNodesRestart => NODES.for_each(|node| restart(run, node, ConnectionLoss::Reset)),
            Fault::None | Fault::SecondFlush | Fault::NodeIsDown => {}
        }
        if let Some(Err(violation)) = run.finish_task(&format!("a flush with {fault:?}"), &result) {
            run.violations.push(format!("a flush with {fault:?}: {violation}"));
        }
        if fault == Fault::NodeIsDown {
            run.cluster.start_node(&mut run.sim, node);
        }
        if !run.has_no_violations() {
            return;
        }
    }
}

async fn flush_and_check(addrs: Addrs, fault: Fault, is_sent: Arc<AtomicBool>) -> ClientResult {
    addrs.fill(KEYS).await;
    let keyspace = addrs.keyspace().await;
    let mut events = keyspace.watch(..).prefix("key/1").initial().events();
    let mut versions = BTreeMap::new();
    while let WatchEvent::Change(row) = next_event(&mut events).await? {
        versions.insert(row.key, row.version);
    }

    let is_gone = AtomicBool::new(false);
    let readers = try_join_all((0..READERS).map(|n| read_until_gone(&addrs, format!("key/{n}"), &is_gone)));
    let flush = async {
        is_sent.store(true, Ordering::Relaxed);
        let second = async {
            if fault == Fault::SecondFlush {
                addrs.execute("FLUSHDB").await;
            }
        };
        let reply = join(addrs.send(0, "FLUSHDB"), second).await.0;
        is_gone.fetch_or(matches!(reply, Reply::Values(_)), Ordering::Relaxed);
        let exists = (0..KEYS).fold("EXISTS".to_owned(), |line, n| line + &format!(" key/{n}"));
        let left: usize = addrs.execute(&exists).await[0].parse()?;
        match (reply, left) {
            (Reply::Values(_) | Reply::Unknown, 0) => {}
            (Reply::Failed(_) | Reply::Unknown, KEYS) if fault != Fault::None => drop(addrs.execute("FLUSHDB").await),
            _ => return Err(format!("{left} keys contradict the reply").into()),
        }
        addrs.execute("SET key/1 new").await;
        ClientResult::Ok(())
    };
    let watch = async {
        let mut deleted_at = 0;
        loop {
            let WatchEvent::Change(change) = next_event(&mut events).await? else {
                // A restart empties the change buffer.
                return if fault == Fault::None { Err("the watch is reset".into()) } else { Ok(()) };
            };
            match (&change.value, versions.remove(&change.key)) {
                (None, Some(version)) if change.version > version => {}
                (Some(_), None) if versions.is_empty() && change.version > deleted_at => return ClientResult::Ok(()),
                _ => return Err(format!("the watch lacks deletions or repeats one: {change:?}").into()),
            }
            deleted_at = deleted_at.max(change.version);
        }
    };
    try_join3(readers, Box::pin(flush), Box::pin(watch)).await.map(drop)
}

async fn next_event(events: &mut WatchEvents) -> Result<WatchEvent, Error> {
    loop {
        match events.next().await {
            Err(Error::Unavailable { .. } | Error::Unknown { .. }) => {}
            event => return event,
        }
    }
}

/// Reads one key with a client of its own, which gets a new map only when that key's shard refuses it.
async fn read_until_gone(addrs: &Addrs, key: String, is_gone: &AtomicBool) -> ClientResult {
    let keyspace = addrs.keyspace().await;
    loop {
        let was_gone = is_gone.load(Ordering::Relaxed);
        match keyspace.get(&key).await.map(|row| row.is_some_and(|row| row.value == "1")) {
            Ok(true) if was_gone => return Err(format!("{key} exists after another key was gone").into()),
            Ok(true) | Err(_) => sleep(PAUSE).await,
            Ok(false) => break,
        }
    }
    is_gone.store(true, Ordering::Relaxed);
    Ok(())
}

fn flush_and_read_the_past(run: &mut Run) {
    let addrs = create_database(run, 2);
    run.run_clients("flushes beside a snapshot", async move {
        let keyspace = addrs.keyspace().await;
        addrs.fill(KEYS).await;
        let snapshot = keyspace.snapshot().await?;
        addrs.execute("FLUSHDB").await;
        let counts = (keyspace.count(..).await?, snapshot.count(..).await);
        if counts != (0, Ok(KEYS as u64)) {
            return Err(format!("after a flush, the database and its snapshot have {counts:?} keys").into());
        }
        snapshot.release().await?;

        let mut events = keyspace.watch(..).prefix("between").events();
        next_event(&mut events).await?;
        let token = events.token().ok_or("the watch has no token")?;
        for _ in 0..2 {
            addrs.fill(KEYS).await;
            addrs.execute("FLUSHDB").await;
            addrs.execute("SET between 1").await;
        }
        match next_event(&mut addrs.keyspace().await.watch(..).prefix("between").from(&token).events()).await {
            Err(Error::Refused { code: RefusalCode::Forgotten, .. }) => Ok(()),
            event => Err(format!("a watch skips the changes between two flushes: {event:?}").into()),
        }
    });
}

fn interrupt_deletion(run: &mut Run) {
    let addrs = create_database(run, 1);
    run.delay_nodes(&(20..21));
    let has_begun = Arc::new(AtomicBool::new(false));
    let signal = has_begun.clone();
    let result = run.start_task(async move {
        addrs.fill(MANY_KEYS).await;
        let keyspace = addrs.keyspace().await;
        let _snapshot = keyspace.snapshot().await?;
        let mut events = keyspace.watch(..).events();
        next_event(&mut events).await?;
        let await_first_deletion = async {
            while !matches!(next_event(&mut events).await, Ok(WatchEvent::Change(_)) | Err(_)) {}
            signal.store(true, Ordering::Relaxed);
        };
        join(addrs.send(0, "FLUSHDB"), await_first_deletion).await;
        match &addrs.execute("DBSIZE").await[0][..] {
            "0" => ClientResult::Ok(()),
            keys => Err(format!("a flush has stopped halfway, with {keys} keys").into()),
        }
    });
    run.wait_for("a key is deleted", |_| has_begun.load(Ordering::Relaxed) || result.lock().is_some());
    NODES.for_each(|node| restart(run, node, ConnectionLoss::Reset));
    if let Some(Err(violation)) = run.finish_task("an interrupted flush", &result) {
        run.violations.push(violation.to_string());
    }
}
