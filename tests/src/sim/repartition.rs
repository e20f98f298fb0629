//! A scenario: a range moves to a new shard while batches that its old shard has decided are still pending in a participant.

use super::faults::replica_states;
use super::run::{HEAL_MS_MAX, Run, STOP_MS_MAX, SeedReport};
use super::scenarios::run_scenario;
use super::workload::connect;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_client::{Admin, Client, Error};
use shkv_net::platform::sim::ConnectionLoss;
use shkv_proto::ShardId;
use shkv_proto::map::Part;
use shkv_proto::message::NewShard;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The keyspace, and the first key of its second range.
const KEYSPACE: &str = "halves";
const SECOND_FROM: &str = "m";
/// Time for a command to take effect, in milliseconds.
const COMMAND_MS: u64 = 8_000;
/// How long batches run before the leader of the second range fails, and after the repartition, in milliseconds.
const BATCHES_MS: u64 = 400;
/// Longest time between the failure of that leader and the repartition, in milliseconds. Shorter than an election.
const LEADERLESS_MS_MAX: u64 = 300;
/// Clients that send batches, and the timeout of a batch.
const WORKERS: u64 = 4;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends batches over two ranges. The leader of the second range fails, and the first range, whose shard coordinates the batches, moves
/// to a new shard. Every batch must be atomic, and no row may remain locked.
#[must_use]
pub fn repartition_under_batches(seed: u64) -> SeedReport {
    run_scenario(seed, None, Run::run_repartition)
}

/// The clients' shared state. `outcomes` holds whether each batch was applied; batches of unknown outcome are left out.
#[derive(Default)]
struct BatchClients {
    outcomes: Mutex<BTreeMap<u64, bool>>,
    started: AtomicU64,
    stop: AtomicBool,
    running: AtomicU64,
}

impl BatchClients {
    async fn run(self: Arc<Self>, client: Client) {
        let rows = loop {
            if let Ok(rows) = client.keyspace(KEYSPACE).await {
                break rows;
            }
        };
        while !self.stop.load(Ordering::Relaxed) {
            let number = self.started.fetch_add(1, Ordering::Relaxed);
            let batch = rows.txn().put(format!("a/{number}"), "1").put(format!("z/{number}"), "1");
            let outcome = match batch.deadline(CALL_TIMEOUT).commit().await {
                Ok(_) => Some(true),
                Err(Error::Unknown { .. }) => None,
                Err(_) => Some(false),
            };
            if let Some(outcome) = outcome {
                self.outcomes.lock().insert(number, outcome);
            }
        }
        self.running.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Run {
    fn run_repartition(&mut self) {
        let addrs = self.cluster.addrs(&self.sim);
        self.sim.spawn_on(self.cluster.clients[0], async move {
            let client = connect(&addrs).await;
            while client.create_keyspace(KEYSPACE).split_at([SECOND_FROM]).await.is_err() {}
        });
        let shards = |run: &Self| replica_states(&run.sim, &run.cluster).iter().map(|(_, state)| state.shard).max();
        let others = shards(self).unwrap_or_default();
        if !self.run_until(COMMAND_MS, |run| shards(run) == Some(others + 2) && run.is_fully_replicated()) {
            return self.violations.push(format!("the keyspace is not created: {}", self.describe()));
        }
        let (first, second) = (others + 1, others + 2);
        if !self.lead_shard(0, 0) || !self.lead_shard(first, 0) || !self.lead_shard(second, 1) {
            return; // another node was elected, and the failure would hit the wrong shard
        }
        let clients = Arc::new(BatchClients { running: AtomicU64::new(WORKERS), ..BatchClients::default() });
        for _ in 0..WORKERS {
            let (clients, addrs) = (clients.clone(), self.cluster.addrs(&self.sim));
            self.sim.spawn_on(self.cluster.clients[0], async move { clients.run(connect(&addrs).await).await });
        }
        for _ in 0..BATCHES_MS {
            self.step();
        }
        self.cluster.end_node(&mut self.sim, 1, ConnectionLoss::Silence);
        for _ in 0..self.sim.rng.random_range(0..LEADERLESS_MS_MAX) {
            self.step();
        }
        let part = Part::Range { start: vec![], end: Some(SECOND_FROM.into()) };
        let shards = vec![NewShard { part, pinned: vec![] }];
        let command = Admin::Recut { keyspace: KEYSPACE.into(), remove: vec![ShardId(first)], shards };
        let addrs = self.cluster.addrs(&self.sim);
        self.sim.spawn_on(self.cluster.clients[0], async move {
            let client = connect(&addrs).await;
            while client.admin(&command).await.is_err_and(|error| !matches!(error, Error::Refused { .. })) {}
        });
        for _ in 0..COMMAND_MS {
            self.step();
        }
        self.nemesis.count("range repartitioned under batches");
        self.cluster.start_node(&mut self.sim, 1);
        for _ in 0..BATCHES_MS {
            self.step();
        }
        clients.stop.store(true, Ordering::Relaxed);
        if !self.run_until(STOP_MS_MAX, |_| clients.running.load(Ordering::Relaxed) == 0) {
            return self.violations.push("the clients do not stop".into());
        }
        self.check_outcomes(&clients);
        if !self.run_until(HEAL_MS_MAX, |run| {
            replica_states(&run.sim, &run.cluster).iter().all(|(_, state)| state.shard != first)
        }) {
            return self.violations.push(format!("shard {first} is not deleted: {}", self.describe()));
        }
        self.check_all();
    }

    /// Makes a node the leader of a shard. Returns `false` if the transfer fails.
    fn lead_shard(&mut self, shard: u32, at: usize) -> bool {
        let leads = move |run: &Self| {
            replica_states(&run.sim, &run.cluster)
                .iter()
                .any(|(on, state)| *on == at && state.shard == shard && state.may_read)
        };
        if !leads(self) {
            let command = Admin::Transfer { shard: ShardId(shard), node: self.cluster.nodes[at].name.clone() };
            let addrs = self.cluster.addrs(&self.sim);
            self.sim.spawn_on(self.cluster.clients[0], async move {
                let _ = connect(&addrs).await.admin(&command).await; // the caller waits for the leader, not for the response
            });
        }
        self.run_until(COMMAND_MS, leads)
    }

    /// Compares the outcome of each batch with its row in the second range, whose shard has not changed.
    fn check_outcomes(&mut self, clients: &Arc<BatchClients>) {
        // Thousands of gets in turn miss the small cache of a simulation, and their delays would exceed the timeout.
        self.stop_delaying_reads();
        let found = Arc::new(Mutex::new(None));
        let (answer, addrs, started) =
            (found.clone(), self.cluster.addrs(&self.sim), clients.started.load(Ordering::Relaxed));
        self.sim.spawn_on(self.cluster.clients[0], async move {
            let client = connect(&addrs).await;
            loop {
                let Ok(rows) = client.keyspace(KEYSPACE).await else { continue };
                let mut there = Vec::new();
                for number in 0..started {
                    let Ok(row) = rows.get(format!("z/{number}")).await else { break };
                    there.push(row.is_some());
                }
                if there.len() as u64 == started {
                    *answer.lock() = Some(there);
                    return;
                }
            }
        });
        let is_read = found.clone();
        if !self.run_until(HEAL_MS_MAX, move |_| is_read.lock().is_some()) {
            return self.violations.push(format!("rows of batches remain locked: {}", self.describe()));
        }
        let found = found.lock().take().unwrap_or_default();
        for (number, done) in clients.outcomes.lock().iter() {
            if found.get(*number as usize) != Some(done) {
                self.violations
                    .push(format!("batch {number} was reported as done: {done}, but its row shows the opposite"));
            }
        }
    }
}
