//! A scenario: a follower misses a reshard, and a client with the old map reads from it.

use super::cluster::SimCluster;
use super::faults::replica_states;
use super::run::{HEAL_MS_MAX, Run, STOP_MS_MAX, SeedReport};
use super::scenarios::run_scenario;
use super::simulator::Simulator;
use super::workload::connect;
use parking_lot::Mutex;
use shkv_client::{Consistency, Error, Token};
use shkv_proto::map::DEFAULT_KEYSPACE;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The row, and its values before and after the reshard.
const KEY: &str = "moved";
const BEFORE: &str = "before";
const AFTER: &str = "after";
/// Label in [`SeedReport::faults`] for runs in which the isolated client read from the follower.
pub const READ_FROM_STALE_REPLICA: &str = "read from a follower that missed a reshard";
/// Longest time for which the follower is isolated, in milliseconds. Shorter than the time until it is replaced.
const ISOLATED_MS_MAX: u64 = 6_000;
/// How long the isolated client reads, in milliseconds.
const READS_MS: u64 = 1_500;
/// Timeout of a read, and the pause between two reads.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(20);

/// One client overwrites a row after a reshard, and passes its causal token to another client that can reach only a follower of the
/// row's old shard. With that token, no read may return the old value.
#[must_use]
pub fn causal_read_with_stale_map(seed: u64) -> SeedReport {
    run_scenario(seed, None, Run::run_stale_map)
}

/// State shared by the two clients.
#[derive(Default)]
struct ClientsState {
    /// The row's shard before the reshard.
    shard: Mutex<Option<u32>>,
    token: Mutex<Option<Token>>,
    is_isolated: AtomicBool,
    stop: AtomicBool,
    has_ended: AtomicBool,
    reads: Mutex<Vec<Result<Option<String>, String>>>,
}

/// Writes the row, reshards the keyspace, and overwrites the row.
async fn reshard_and_write(shared: Arc<ClientsState>, addrs: Vec<String>) {
    let client = connect(&addrs).await;
    while client.put(KEY, BEFORE).await.is_err() {}
    *shared.shard.lock() = client.default_keyspace().shard_of(KEY);
    while !shared.is_isolated.load(Ordering::Relaxed) {
        tokio::time::sleep(PAUSE).await;
    }
    let count = loop {
        let map = client.status().await.ok().and_then(|status| status.map);
        let shards = |map: shkv_proto::Map| Some(map.shards_of(map.keyspace(DEFAULT_KEYSPACE)?.id).count() as u32);
        if let Some(count) = map.and_then(shards) {
            break count;
        }
    };
    while client.reshard(DEFAULT_KEYSPACE).shards(count % 3 + 1).ending_history().await.is_err() {}
    loop {
        match client.reshards().await {
            Ok(all) if all.iter().all(|one| one.is_switched) => break,
            _ => tokio::time::sleep(PAUSE).await,
        }
    }
    // The source shard may accept some more writes before it closes. They are copied to the target shard.
    while client.default_keyspace().shard_of(KEY) == *shared.shard.lock() {
        while client.put(KEY, AFTER).await.is_err() {}
        tokio::time::sleep(PAUSE).await;
    }
    *shared.token.lock() = Some(client.token());
}

/// Reads the row with the other client's token.
async fn read_until_stopped(shared: Arc<ClientsState>, addrs: Vec<String>) {
    let client = connect(&addrs).await;
    while !matches!(client.get(KEY).consistency(Consistency::Causal).await, Ok(Some(_))) {}
    while !shared.stop.load(Ordering::Relaxed) {
        let token = shared.token.lock().clone();
        if let Some(token) = token {
            client.observe(&token);
            let read = client.get(KEY).consistency(Consistency::Causal).deadline(CALL_TIMEOUT).await;
            let value = |row: shkv_client::Row| String::from_utf8_lossy(&row.value).into_owned();
            shared.reads.lock().push(read.map(|row| row.map(value)).map_err(|error: Error| error.to_string()));
        }
        tokio::time::sleep(PAUSE).await;
    }
    shared.has_ended.store(true, Ordering::Relaxed);
}

/// Returns the links between two groups of hosts, in both directions.
fn links(sim: &Simulator, one: &[usize], other: &[usize]) -> Vec<(IpAddr, IpAddr)> {
    let ip = |host: &usize| sim.hosts[*host].ip;
    let pairs = one.iter().flat_map(|one| other.iter().map(move |other| (ip(one), ip(other))));
    pairs.flat_map(|(one, other)| [(one, other), (other, one)]).collect()
}

/// Returns the hosts of all nodes but one.
fn others(cluster: &SimCluster, at: usize) -> Vec<usize> {
    cluster.nodes.iter().enumerate().filter(|(node, _)| *node != at).map(|(_, node)| node.host).collect()
}

impl Run {
    fn run_stale_map(&mut self) {
        if !self.stop_clients() {
            return;
        }
        if !self.run_until(HEAL_MS_MAX, |run| run.is_fully_replicated() && run.is_converged()) {
            return self.violations.push(format!("some shards lack a leader or replicas: {}", self.describe()));
        }
        let (shared, addrs) = (Arc::new(ClientsState::default()), self.cluster.addrs(&self.sim));
        let (writer, reader) = (self.cluster.clients[0], self.cluster.clients[1]);
        self.sim.spawn_on(writer, reshard_and_write(shared.clone(), addrs.clone()));
        self.sim.spawn_on(reader, read_until_stopped(shared.clone(), addrs));
        if !self.run_until(HEAL_MS_MAX, |_| shared.shard.lock().is_some()) {
            return self.violations.push(format!("the first write fails: {}", self.describe()));
        }
        // Gives the reader time to connect.
        for _ in 0..READS_MS {
            self.step();
        }
        let shard = shared.shard.lock().unwrap_or_default();
        let follows = replica_states(&self.sim, &self.cluster)
            .into_iter()
            .find(|(_, state)| state.shard == shard && !state.leads)
            .map(|(at, _)| at);
        let Some(at) = follows else { return }; // the shard has no follower
        let isolated = [self.cluster.nodes[at].host, reader];
        let mut rest = others(&self.cluster, at);
        rest.extend(&self.cluster.balancers);
        rest.push(writer);
        let links = links(&self.sim, &isolated, &rest);
        links.iter().for_each(|(from, to)| self.sim.net.cut(*from, *to));
        shared.is_isolated.store(true, Ordering::Relaxed);
        if self.run_until(ISOLATED_MS_MAX, |_| shared.token.lock().is_some()) {
            for _ in 0..READS_MS {
                self.step();
            }
            self.nemesis.count(READ_FROM_STALE_REPLICA);
        }
        links.iter().for_each(|(from, to)| self.sim.net.heal(*from, *to));
        let has_read = |_: &Self| shared.reads.lock().iter().any(Result::is_ok);
        if !self.run_until(HEAL_MS_MAX, has_read) {
            let last = shared.reads.lock().last().cloned();
            let text = format!("all reads of the client with the old map fail: {last:?}; {}", self.describe());
            return self.violations.push(text);
        }
        shared.stop.store(true, Ordering::Relaxed);
        if !self.run_until(STOP_MS_MAX, |_| shared.has_ended.load(Ordering::Relaxed)) {
            return self.violations.push("the client with the old map does not stop".into());
        }
        let wrong = shared
            .reads
            .lock()
            .iter()
            .find(|read| !matches!(read, Ok(Some(value)) if value == AFTER) && read.is_ok())
            .cloned();
        if let Some(wrong) = wrong {
            self.violations.push(format!("a read with the token of a later write returns {wrong:?}"));
        }
        self.check_all();
    }
}
