//! Scenarios in which a large value occupies a slow link for longer than the timeouts that detect failures.

use crate::sim::faults::replica_states;
use crate::sim::run::{HEAL_MS_MAX, Run, SeedReport, Setup};
use crate::sim::workload::connect;
use shkv_client::{Client, ClientConfig};
use shkv_net::platform::sim::ConnectionLoss;
use shkv_node::inspect::Bug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A keyspace that no client watches, so that only the put and its replication carry the value.
const KEYSPACE: &str = "large";
const VALUE_BYTES: u64 = 2 << 20;
/// Bandwidth of a node in bytes per millisecond. Sending the value to two followers takes three election timeouts.
const NODE_BYTES_PER_MS: u64 = 2_000;
/// Bandwidth of a balancer. Forwarding the value takes longer than a node counts as live without a heartbeat.
const BALANCER_BYTES_PER_MS: u64 = 1_000;
/// Memory for rows, and retained log, of each node. With less, followers would receive snapshots instead of entries.
const BUFFER_BYTES: usize = 16 << 20;
/// Time for the controller to spread the leaders of a new cluster, in milliseconds.
const SETTLE_MS: u64 = 3_000;
const PUT_TIME_MAX: Duration = Duration::from_secs(30);
const STATUS_EVERY: Duration = Duration::from_millis(200);

/// The link that is slow.
#[derive(Clone, Copy, Debug)]
pub enum SlowLink {
    /// From a leader to its followers. No election may start, and each follower must receive the entry once.
    ToFollowers,
    /// To a follower that was down during the put. It must receive the entry once.
    ToReturningFollower,
    /// From a balancer to the leader. The balancer must not report the node as unreachable.
    FromBalancer,
}

/// Puts a large value while a link is slow. The put must succeed.
#[must_use]
pub fn large_value_on_slow_link(seed: u64, link: SlowLink, bug: Option<Bug>) -> SeedReport {
    let mut run = Run::new(Setup { seed, bug, lines: false });
    run.cluster.tuning.table_bytes = BUFFER_BYTES;
    run.cluster.tuning.log_retain_bytes = BUFFER_BYTES as u64;
    if run.start_cluster() && run.stop_clients() {
        let created = run.start_task(create_keyspace(run.first_balancer()));
        run.finish_task("creating a keyspace", &created);
        (0..SETTLE_MS).for_each(|_| run.step());
        match link {
            SlowLink::ToFollowers => run.replicate_slowly(),
            SlowLink::ToReturningFollower => run.catch_up_slowly(),
            SlowLink::FromBalancer => run.forward_slowly(),
        }
        run.sim.net.heal_all();
        run.check_all();
    }
    run.into_report()
}

async fn create_keyspace(addrs: Vec<String>) {
    connect(&addrs).await.create_keyspace(KEYSPACE).shards(1).await.expect("the cluster has no fault yet");
}

async fn put_large_value(addrs: Vec<String>, through_balancer: bool) -> Result<(), shkv_client::Error> {
    let config = ClientConfig { deadline: PUT_TIME_MAX, through_balancer, ..ClientConfig::default() };
    let keyspace = Client::connect_with(addrs, config).await?.keyspace(KEYSPACE).await?;
    keyspace.put("key", vec![7; VALUE_BYTES as usize]).await.map(drop)
}

/// Reads a balancer's status until `stop` is set. Returns the first error that it reports about a node.
async fn first_unreachable_node(addrs: Vec<String>, stop: Arc<AtomicBool>) -> Option<String> {
    let client = connect(&addrs).await;
    while !stop.load(Ordering::Relaxed) {
        let nodes = client.status().await.map(|status| status.nodes).unwrap_or_default();
        if let Some(error) = nodes.into_iter().find_map(|(_, status)| status.err()) {
            return Some(error);
        }
        tokio::time::sleep(STATUS_EVERY).await;
    }
    None
}

impl Run {
    fn replicate_slowly(&mut self) {
        let terms = |run: &Self| -> u64 { replica_states(&run.sim, &run.cluster).iter().map(|(_, it)| it.term).sum() };
        let terms_before = terms(self);
        let bytes_before = self.sim.net.stats().bytes;
        self.limit_nodes();
        self.put_large_values(1, false);
        self.check_copies_sent(bytes_before, 3);
        if terms(self) != terms_before {
            self.violations.push(format!("a large value has caused an election: {}", self.describe()));
        }
    }

    fn catch_up_slowly(&mut self) {
        // Without an election, the large entry is the first one that the follower lacks, so the leader probes with it.
        let followers = replica_states(&self.sim, &self.cluster).into_iter().filter(|(_, state)| !state.leads);
        let (at, _) = followers.max_by_key(|(_, state)| state.shard).expect("the newest shard has followers");
        self.cluster.end_node(&mut self.sim, at, ConnectionLoss::Reset);
        self.put_large_values(1, false);
        let bytes_before = self.sim.net.stats().bytes;
        self.limit_nodes();
        self.cluster.start_node(&mut self.sim, at);
        self.check_copies_sent(bytes_before, 1);
    }

    fn forward_slowly(&mut self) {
        for host in &self.cluster.balancers {
            self.sim.net.set_bandwidth(self.sim.hosts[*host].ip, BALANCER_BYTES_PER_MS);
        }
        let stop = Arc::new(AtomicBool::new(false));
        let unreachable = self.start_task(first_unreachable_node(self.first_balancer(), stop.clone()));
        (0..STATUS_EVERY.as_millis()).for_each(|_| self.step());
        self.put_large_values(2, true); // two clients, to occupy both of the balancer's links for requests
        stop.store(true, Ordering::Relaxed);
        if let Some(error) = self.finish_task("reading the status", &unreachable).flatten() {
            self.violations.push(format!("a large request has made a node seem unreachable: {error}"));
        }
    }

    fn first_balancer(&self) -> Vec<String> {
        self.cluster.addrs(&self.sim)[..1].to_vec()
    }

    fn limit_nodes(&self) {
        for node in &self.cluster.nodes {
            self.sim.net.set_bandwidth(self.sim.hosts[node.host].ip, NODE_BYTES_PER_MS);
        }
    }

    fn put_large_values(&mut self, clients: usize, through_balancer: bool) {
        let start = |_| self.start_task(put_large_value(self.first_balancer(), through_balancer));
        for put in (0..clients).map(start).collect::<Vec<_>>() {
            if let Some(Err(error)) = self.finish_task("the put", &put) {
                self.violations.push(format!("the put of a large value has failed: {error}"));
            }
        }
    }

    /// Waits until all replicas have the value, and checks how often the network has carried it.
    fn check_copies_sent(&mut self, bytes_before: u64, copies: u64) {
        if !self.run_until(HEAL_MS_MAX, |run| run.is_fully_replicated() && run.is_converged()) {
            return self.violations.push(format!("the replicas do not converge: {}", self.describe()));
        }
        (0..SETTLE_MS).for_each(|_| self.step()); // further copies would arrive after the first
        let sent = (self.sim.net.stats().bytes - bytes_before) / VALUE_BYTES;
        if sent != copies {
            self.violations.push(format!("the network has carried the value {sent} times instead of {copies}"));
        }
    }
}
