//! A scenario: the responses to writes are lost, and the keyspace is resharded before the client sends the writes again.

use super::faults::replica_states;
use super::run::{HEAL_MS_MAX, Run, SeedReport};
use super::scenarios::run_scenario;
use super::workload::connect;
use parking_lot::Mutex;
use shkv_client::{Client, ClientConfig, Error};
use shkv_node::inspect::Bug;
use shkv_proto::map::DEFAULT_KEYSPACE;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Longest time until all target shards serve, and the timeout of the increment, in milliseconds.
const RESHARD_MS_MAX: u64 = 30_000;
/// Time in which the increment is applied, in milliseconds.
const SETTLE_MS: u64 = 500;
/// Longest time between two of the first attempts of a client that receives no response, in milliseconds.
const RETRY_MS_MAX: u64 = 4_500;
/// Interval at which the client checks whether it may continue.
const POLL_EVERY: Duration = Duration::from_millis(5);
/// Label in [`SeedReport::faults`] for runs in which the retry returned the outcome of the first attempt.
pub const OUTCOME_INHERITED: &str = "a new shard returned the outcome of an earlier write";

/// A counter is incremented, but the client receives nothing until other shards have taken over. Its retry must not count again.
#[must_use]
pub fn retry_after_reshard(seed: u64, bug: Option<Bug>) -> SeedReport {
    run_scenario(seed, bug, Run::run_retry_after_reshard)
}

/// What the client and the scenario share.
#[derive(Default)]
struct Counter {
    exists: AtomicBool,
    is_cut_off: AtomicBool,
    /// The result of the increment, and the value afterwards.
    result: Mutex<Option<(Result<(), Error>, String)>>,
}

async fn set_and_increment(addrs: Vec<String>, counter: Arc<Counter>) {
    // A balancer sends the retry to the new shard. By its own stale map, the client would send it to the old one, which has the outcome.
    let config = ClientConfig { through_balancer: true, ..ClientConfig::default() };
    let client = Client::connect_with(addrs, config).await.expect("the cluster has no fault yet");
    while client.change("counted").set("1").await.is_err() {
        tokio::time::sleep(POLL_EVERY).await;
    }
    counter.exists.store(true, Ordering::Relaxed);
    while !counter.is_cut_off.load(Ordering::Relaxed) {
        tokio::time::sleep(POLL_EVERY).await;
    }
    let added = client.change("counted").add(1).deadline(Duration::from_millis(RESHARD_MS_MAX)).await.map(drop);
    loop {
        if let Ok(row) = client.get("counted").await {
            let value = row.map(|row| String::from_utf8_lossy(&row.value).into_owned());
            *counter.result.lock() = Some((added, value.unwrap_or_default()));
            return;
        }
    }
}

impl Run {
    fn run_retry_after_reshard(&mut self) {
        if !self.stop_clients() {
            return;
        }
        let (counter, addrs) = (Arc::<Counter>::default(), self.cluster.addrs(&self.sim));
        self.sim.spawn_on(self.cluster.clients[0], set_and_increment(addrs.clone(), counter.clone()));
        self.run_until(HEAL_MS_MAX, |_| counter.exists.load(Ordering::Relaxed));
        let client_ip = self.sim.hosts[self.cluster.clients[0]].ip;
        self.sim.hosts.iter().for_each(|host| self.sim.net.cut(host.ip, client_ip));
        counter.is_cut_off.store(true, Ordering::Relaxed);
        (0..SETTLE_MS).for_each(|_| self.step());
        let last = replica_states(&self.sim, &self.cluster).iter().map(|(_, state)| state.shard).max().unwrap_or(0);
        let shards = last + 1; // one more than the keyspace has: shard 0 is the system shard
        self.sim.spawn_on(self.cluster.clients[1], async move {
            let client = connect(&addrs).await;
            while client.reshard(DEFAULT_KEYSPACE).shards(shards).ending_history().await.is_err() {
                tokio::time::sleep(POLL_EVERY).await;
            }
        });
        let have_taken_over = |run: &Self| {
            let states = replica_states(&run.sim, &run.cluster);
            let serving = states.iter().filter(|(_, state)| state.shard > last && state.leads && state.expires_rows);
            serving.count() >= shards as usize
        };
        if !self.run_until(RESHARD_MS_MAX, have_taken_over) {
            return self.violations.push(format!("the reshard does not complete: {}", self.describe()));
        }
        (0..RETRY_MS_MAX).for_each(|_| self.step());
        // Otherwise the response to the first attempt, which the cut links have held back, would still arrive.
        self.sim.hosts.iter().for_each(|host| self.sim.net.reset_all(host.ip, client_ip));
        self.sim.net.heal_all();
        self.run_until(RESHARD_MS_MAX, |_| counter.result.lock().is_some());
        match counter.result.lock().take() {
            Some((Ok(()), value)) if value == "2" => self.nemesis.count(OUTCOME_INHERITED),
            Some((Err(Error::Unknown { .. }), value)) if value == "1" || value == "2" => {}
            result => return self.violations.push(format!("1 was added to 1 once, but the result is {result:?}")),
        }
        self.check_all();
    }
}
