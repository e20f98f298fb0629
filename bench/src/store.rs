//! The benchmark loop against shkv, with its client library.

use crate::local;
use crate::measure::{Outcome, Tally, Usage, Window, measure, unmeasured};
use crate::pace::Pace;
use crate::plan::{KEY_BYTES, LOAD_TRIES_MAX, Plan, rng_of};
use crate::values::Values;
use crate::workload::{Op, OpGenerator, key};
use anyhow::{Context, bail};
use shkv_client::{AccessToken, Batch, Client, ClientConfig, Consistency, Keyspace};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

/// The cluster, and how requests are sent to it.
#[derive(Clone, Debug)]
pub struct Target {
    /// Addresses of balancers or nodes.
    pub addrs: Vec<String>,
    /// The keyspace's name.
    pub keyspace: String,
    /// The consistency of reads.
    pub consistency: Consistency,
    /// Whether all requests go through a balancer instead of to the nodes.
    pub through_balancer: bool,
    /// The time to live of the rows that are written.
    pub ttl: Option<Duration>,
    /// Whether puts have the condition that their row exists.
    pub if_present: bool,
}

/// Runs the plan.
///
/// # Errors
/// When the cluster cannot be reached, or a key cannot be loaded.
pub async fn run(target: &Target, plan: &Plan) -> anyhow::Result<Outcome> {
    let keyspaces = target.connect_groups(plan).await?;
    if plan.load && (plan.workload.reads() || target.if_present) {
        load(&keyspaces, plan).await?;
    }
    let usage_reader = UsageReader::new(target).await?;
    let window = Arc::new(Window::default());
    let mut workers = JoinSet::new();
    let (inserted, all) = (Arc::new(AtomicU64::new(0)), u64::from(plan.conns) * u64::from(plan.depth));
    for (seed, keyspace) in (0..).zip(keyspaces.iter().flat_map(|one| (0..plan.depth).map(move |_| one))) {
        let rng = rng_of(seed);
        let worker = StoreWorker {
            keyspace: keyspace.clone(),
            consistency: target.consistency,
            ttl: target.ttl,
            if_present: target.if_present,
            values: plan.values.clone(),
            generator: plan.workload.generator(rng, inserted.clone())?,
            pace: Pace::new(plan.rate, seed, all),
            window: window.clone(),
            tally: Tally::default(),
        };
        workers.spawn(worker.work());
    }
    measure(plan, &window, workers, async || usage_reader.usage().await).await
}

impl Target {
    /// Connects the plan's number of clients, and distributes them over the groups of tasks. Returns a keyspace for each group.
    ///
    /// # Errors
    /// When the cluster cannot be reached.
    pub async fn connect_groups(&self, plan: &Plan) -> anyhow::Result<Vec<Keyspace>> {
        let mut clients = Vec::new();
        for _ in 0..plan.clients.clamp(1, plan.conns) {
            clients.push(self.connect().await?);
        }
        Ok(clients.into_iter().cycle().take(plan.conns as usize).collect())
    }

    /// Connects a new client, and returns its keyspace.
    ///
    /// # Errors
    /// When the cluster cannot be reached.
    pub async fn connect(&self) -> anyhow::Result<Keyspace> {
        let config = ClientConfig { through_balancer: self.through_balancer, ..ClientConfig::default() };
        let client = connect(self.addrs.iter().map(|addr| addr.trim()), config)
            .await
            .with_context(|| format!("connecting to {}", self.addrs.join(", ")))?;
        Ok(client.keyspace(&self.keyspace).await?)
    }
}

/// Returns the access token in the environment variable `SHKV_ACCESS_TOKEN`, if there is a valid one.
pub fn access_token() -> Option<AccessToken> {
    std::env::var("SHKV_ACCESS_TOKEN").ok()?.parse().ok()
}

/// Connects a client, with the [`access_token`] if one is set.
pub async fn connect<A: Into<String>>(
    addrs: impl IntoIterator<Item = A>,
    config: ClientConfig,
) -> Result<Client, shkv_client::Error> {
    match access_token() {
        Some(token) => Client::connect_as(addrs, config, token).await,
        None => Client::connect_with(addrs, config).await,
    }
}

/// A task with one request in flight.
struct StoreWorker {
    keyspace: Keyspace,
    consistency: Consistency,
    ttl: Option<Duration>,
    if_present: bool,
    values: Values,
    generator: OpGenerator,
    pace: Pace,
    window: Arc<Window>,
    tally: Tally,
}

impl StoreWorker {
    async fn work(mut self) -> anyhow::Result<Tally> {
        while !self.window.is_over() {
            let began = self.pace.begin().await;
            let op = self.generator.next_op();
            match self.run_op(op).await {
                Ok(true) => self.tally.succeeded(&self.window, began),
                Ok(false) => self.tally.failed(&self.window, &"a key that was loaded is not there").await,
                Err(error) => self.tally.failed(&self.window, &error).await,
            }
        }
        Ok(self.tally)
    }

    /// Performs an operation. Returns `false` if a row to read does not exist.
    async fn run_op(&mut self, op: Op) -> Result<bool, shkv_client::Error> {
        match op {
            Op::Put(key) => self.put(key).await.map(|_| true),
            Op::Incr(key) => self.keyspace.add(key, 1).await.map(|_| true),
            Op::Get(key) => Ok(self.get(key).answer().await?.row.is_some()),
            Op::ReadModifyWrite(key) => {
                let exists = self.get(key).answer().await?.row.is_some();
                self.put(key).await?;
                Ok(exists)
            }
            Op::Batch(first, rows) => {
                let numbers = (first..).take(rows as usize);
                let put = |batch: Batch, number| {
                    let batch = batch.put(key(number), self.values.take().clone());
                    if let Some(ttl) = self.ttl { batch.ttl(ttl) } else { batch }
                };
                numbers.fold(self.keyspace.batch(), put).await.map(|_| true)
            }
            Op::GetMany(first, rows) => {
                let keys = (first..first + u64::from(rows)).map(key);
                Ok(self.keyspace.get_many(keys).consistency(self.consistency).await?.iter().all(Option::is_some))
            }
            Op::Scan(key, rows) => {
                let scan = self.keyspace.scan(key.to_vec()..).consistency(self.consistency);
                let (mut rows_found, mut count) = (scan.limit(u64::from(rows)).rows(), 0);
                while rows_found.next().await?.is_some() {
                    count += 1;
                }
                self.tally.scanned(&self.window, count);
                Ok(count > 0)
            }
        }
    }

    fn put(&self, key: [u8; KEY_BYTES]) -> shkv_client::Put {
        let put = self.keyspace.put(key, self.values.take().clone());
        let put = if self.if_present { put.if_present() } else { put };
        if let Some(ttl) = self.ttl { put.ttl(ttl) } else { put }
    }

    fn get(&self, key: [u8; KEY_BYTES]) -> shkv_client::Get {
        self.keyspace.get(key).consistency(self.consistency)
    }
}

/// Writes all keys, unless they exist already.
///
/// # Errors
/// When a key cannot be written.
pub async fn load(keyspaces: &[Keyspace], plan: &Plan) -> anyhow::Result<()> {
    // Keys are loaded in ascending order. Counting all of them could take longer than the measurement.
    let counted = plan.workload.keys.min(1_000_000);
    let range = key(plan.workload.keys - counted).to_vec()..key(plan.workload.keys).to_vec();
    if keyspaces[0].count(range).await? >= counted {
        return Ok(());
    }
    eprintln!("shkv-bench: loading {} keys", plan.workload.keys);
    let next = Arc::new(AtomicU64::new(0));
    let window = Arc::new(unmeasured());
    let mut loaders = JoinSet::new();
    for keyspace in keyspaces.iter().flat_map(|one| (0..plan.depth).map(move |_| one)) {
        let (keyspace, plan, next, window) = (keyspace.clone(), plan.clone(), next.clone(), window.clone());
        loaders.spawn(async move {
            let mut failures = Tally::default();
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= plan.workload.keys {
                    return Ok(());
                }
                // Repeating the put is harmless, so it is also retried if its outcome is unknown.
                let mut tries = 0;
                while let Err(error) = keyspace.put(key(number), plan.values.of(number).clone()).await {
                    tries += 1;
                    if tries == LOAD_TRIES_MAX {
                        bail!("loading key {number}: {error}");
                    }
                    failures.failed(&window, &error).await;
                }
            }
        });
    }
    while let Some(loader) = loaders.join_next().await {
        loader.context("a loader")??;
    }
    Ok(())
}

/// Connections for reading the servers' resource usage. Nodes are queried directly if they can be reached: a balancer's information about
/// them may be as old as the last heartbeat.
pub struct UsageReader {
    cluster: Client,
    nodes: Vec<Client>,
}

impl UsageReader {
    /// Connects to the cluster, and to each of its nodes that can be reached.
    ///
    /// # Errors
    /// When the cluster cannot be reached.
    pub async fn new(target: &Target) -> anyhow::Result<Self> {
        let cluster = connect(target.addrs.iter().map(|addr| addr.trim()), ClientConfig::default()).await?;
        let mut nodes = Vec::new();
        for node in cluster.status().await?.map.into_iter().flat_map(|map| map.nodes) {
            nodes.extend(connect([node.addr], ClientConfig::default()).await);
        }
        Ok(Self { cluster, nodes })
    }

    /// Returns the servers' resource usage so far.
    ///
    /// # Errors
    /// When no server responds.
    pub async fn usage(&self) -> anyhow::Result<Usage> {
        let mut cpu_us = BTreeMap::new();
        let (mut log_syncs, mut stored_bytes) = (BTreeMap::new(), BTreeMap::new());
        let own = std::process::id();
        for client in self.nodes.iter().chain([&self.cluster]) {
            let Ok(status) = client.status().await else { continue };
            let listed = status.nodes.into_iter().filter_map(|(_, node)| node.ok());
            let mut processes = vec![status.process];
            for node in listed {
                processes.push((node.process, node.cpu_us));
                let syncs: &mut u64 = log_syncs.entry(node.id.0).or_default();
                *syncs = node.log_syncs.max(*syncs);
                stored_bytes.entry(node.id.0).or_insert((node.log_bytes, node.table_bytes));
            }
            for (process, used) in processes.into_iter().filter(|(process, _)| *process != own) {
                let process_cpu_us: &mut u64 = cpu_us.entry(process).or_default();
                *process_cpu_us = used.max(*process_cpu_us); // a process that is reported twice counts once, with the later value
            }
        }
        if cpu_us.is_empty() {
            bail!("no server returned its status");
        }
        Ok(Usage {
            wire_bytes: local::loopback_bytes().unwrap_or_default(),
            memory_bytes: local::memory_bytes(cpu_us.keys().copied()),
            disk_bytes: local::disk_bytes(cpu_us.keys().copied()),
            log_bytes: stored_bytes.values().map(|(log, _)| log).sum(),
            table_bytes: stored_bytes.values().map(|(_, table)| table).sum(),
            cpu_us: cpu_us.into_iter().collect(),
            log_syncs: log_syncs.into_iter().collect(),
        })
    }
}
