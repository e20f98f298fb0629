//! A scenario: a node is lost during a reshard, and the other nodes have lost their change buffer.

use super::faults::replica_states;
use super::run::{Run, SeedReport};
use super::scenarios::run_scenario;
use super::workload::connect;
use rand::RngExt;
use shkv_net::platform::sim::ConnectionLoss;
use shkv_node::inspect::ReplicaState;
use shkv_proto::map::DEFAULT_KEYSPACE;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Longest time until the rows are copied and the first source shard is closed, in milliseconds.
const COPY_MS_MAX: u64 = 15_000;
/// Longest time until all target shards serve, in milliseconds.
const SERVE_MS_MAX: u64 = 30_000;
/// Label in [`SeedReport::faults`] for runs in which the reshard completed.
pub const RESHARD_COMPLETED: &str = "new shards served beside a lost machine";

/// Just before the target shards of a reshard take over, discards the change buffer of all nodes and cuts the power of one node. The
/// reshard must complete soon, although requests to that node time out.
#[must_use]
pub fn reshard_after_node_and_history_loss(seed: u64) -> SeedReport {
    run_scenario(seed, None, Run::run_lost_history)
}

impl Run {
    fn run_lost_history(&mut self) {
        let last =
            replica_states(&self.sim, &self.cluster).iter().map(|(_, state)| state.shard).max().unwrap_or_default();
        let shards = last + 1; // one more than the keyspace has: shard 0 is the system shard
        let addrs = self.cluster.addrs(&self.sim);
        self.sim.spawn_on(self.cluster.clients[0], async move {
            let client = connect(&addrs).await;
            while client.reshard(DEFAULT_KEYSPACE).shards(shards).ending_history().await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        let count = move |run: &Self, is: fn(&ReplicaState) -> bool, is_new: bool| {
            let replica_states = replica_states(&run.sim, &run.cluster);
            replica_states
                .iter()
                .filter(|(_, state)| (state.shard > last) == is_new && state.leads && is(state))
                .count()
        };
        // Waits until a source shard is closed: it accepts no more writes, and its clients wait for the target shards.
        if !self.run_until(COPY_MS_MAX, |run| count(run, |state| !state.expires_rows, false) > 0) {
            return self.check_all(); // the random delays of reads have slowed the copy
        }
        for node in &self.cluster.nodes {
            if let Some(context) = self.sim.context(node.host) {
                context.history_lost.store(true, Ordering::Relaxed);
            }
        }
        let lost = self.sim.rng.random_range(0..3);
        self.cluster.end_node(&mut self.sim, lost, ConnectionLoss::Silence);
        if !self.run_until(SERVE_MS_MAX, |run| count(run, |state| state.expires_rows, true) >= shards as usize) {
            return self
                .violations
                .push(format!("the reshard does not complete after the loss of a node: {}", self.describe()));
        }
        self.nemesis.count(RESHARD_COMPLETED);
        self.cluster.start_node(&mut self.sim, lost);
        self.check_all();
    }
}
