//! Scenarios in which transactions over several shards share keys. Each must get its turn, and none may be lost.

use super::{NODES, Scenario, restart, run_directed};
use crate::sim::run::{Run, SeedReport};
use crate::sim::swap_workload::SWAPS_FROM;
use crate::sim::workload;
use futures_util::future::{join, join_all};
use rand::RngExt;
use rand::seq::SliceRandom;
use shkv_client::{Error, Keyspace};
use shkv_net::platform::{self, sim::ConnectionLoss};
use shkv_node::inspect::Bug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Small transactions add to a few counters without a pause. Large ones, scans and plain writes use them too.
pub const HOT_KEYS: Scenario = Scenario { name: "hot-keys", run: |seed, bug| run_hot_keys(seed, bug, share_counters) };

/// The same, while nodes restart and the keyspace gets other shards. Calls may fail, but none is lost or stuck.
pub const HOT_KEYS_UNDER_FAULTS: Scenario =
    Scenario { name: "hot-keys-under-faults", run: |seed, bug| run_hot_keys(seed, bug, share_counters_under_faults) };

const KEYSPACE: &str = "hot";
const COUNTERS: usize = 16;
const SMALL_CLIENTS: usize = 32;
/// Number of further rows in a large transaction.
const LARGE_ROWS: usize = 40;
const LARGE_CALLS: usize = 5;
/// Longest time of a call without faults: each client before it needs a few commits.
const CALL_TIME_MAX: Duration = Duration::from_secs(2);

/// The additions that clients have made.
#[derive(Clone, Copy, Default, Debug)]
struct Sums {
    done: i64,
    unknown: i64,
}

/// A client's view of the counters.
struct Counters {
    keyspace: Keyspace,
    has_faults: bool,
}

impl Counters {
    /// Makes a call that adds `count` in all.
    async fn call<T>(
        &self,
        sums: &mut Sums,
        count: usize,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<(), String> {
        let began = Instant::now();
        let error = call.await.err();
        match &error {
            None => sums.done += count as i64,
            Some(Error::Unknown { .. }) => sums.unknown += count as i64,
            Some(_) => {}
        }
        if !self.has_faults && (error.is_some() || began.elapsed() > CALL_TIME_MAX) {
            return Err(format!("a call on {count} counters is starved: {error:?} after {:?}", began.elapsed()));
        }
        Ok(())
    }

    /// Adds 1 to `count` random counters, and puts `rows` other rows.
    async fn add(&self, sums: &mut Sums, count: usize, rows: usize) -> Result<(), String> {
        let mut counters = Vec::from_iter(0..COUNTERS);
        counters.shuffle(&mut platform::rng());
        let txn =
            counters[..count].iter().fold(self.keyspace.txn(), |txn, counter| txn.add(format!("counter/{counter}"), 1));
        let id: u64 = platform::rng().random();
        let txn = (0..rows).fold(txn, |txn, row| txn.put(format!("order/{id}/{row}"), ""));
        self.call(sums, count, txn.commit()).await
    }

    async fn sum(&self) -> Result<i64, Error> {
        let mut rows = self.keyspace.scan(..).prefix("counter/").rows();
        let mut sum = 0;
        while let Some(row) = rows.next().await? {
            sum += String::from_utf8_lossy(&row.value).parse::<i64>().unwrap_or(i64::MIN / 8);
        }
        Ok(sum)
    }

    async fn run_clients(self) -> Result<(), String> {
        let has_ended = AtomicBool::new(false);
        let small = async |client: usize| {
            let mut sums = Sums::default();
            while !has_ended.load(Ordering::Relaxed) {
                self.add(&mut sums, 1 + client % 2, 1).await?;
            }
            Ok::<_, String>(sums)
        };
        let others = async {
            let result = self.run_other_client().await;
            has_ended.store(true, Ordering::Relaxed);
            result
        };
        let (small, others) = join(join_all((0..SMALL_CLIENTS).map(small)), others).await;
        let sums = small.into_iter().chain([others]).collect::<Result<Vec<Sums>, _>>()?;
        let done: i64 = sums.iter().map(|sums| sums.done).sum();
        let unknown: i64 = sums.iter().map(|sums| sums.unknown).sum();
        loop {
            match self.sum().await {
                Ok(sum) if (done..=done + unknown).contains(&sum) => return Ok(()),
                Ok(sum) => return Err(format!("{done} additions, and {unknown} unknown ones, make {sum}")),
                Err(_) => sleep(CALL_TIME_MAX).await,
            }
        }
    }

    async fn run_other_client(&self) -> Result<Sums, String> {
        let mut sums = Sums::default();
        for _ in 0..LARGE_CALLS {
            self.add(&mut sums, COUNTERS, LARGE_ROWS).await?;
            self.call(&mut sums, 0, self.sum()).await?;
            self.call(&mut sums, 1, self.keyspace.add("counter/0", 1)).await?;
        }
        Ok(sums)
    }
}

fn run_hot_keys(seed: u64, bug: Option<Bug>, scenario: fn(&mut Run)) -> SeedReport {
    let configure = |run: &mut Run| run.cluster.replace_after = Duration::from_secs(600);
    run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, scenario)
}

fn share_counters(run: &mut Run) {
    run_clients(run, false);
}

fn share_counters_under_faults(run: &mut Run) {
    run_clients(run, true);
}

fn run_clients(run: &mut Run, has_faults: bool) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    let addrs = run.cluster.addrs(&run.sim);
    let shards = run.sim.rng.random_range(3..6);
    let created = run.start_task(async move {
        let keyspace = workload::connect(&addrs).await.create_keyspace(KEYSPACE).shards(shards).await?;
        keyspace.count(..).await.map(|_| keyspace) // all shards have leaders
    });
    let Some(Ok(keyspace)) = run.finish_task("the creation of a keyspace", &created) else {
        return run.violations.push("the keyspace was not created".into());
    };
    let result = run.start_task(Counters { keyspace, has_faults }.run_clients());
    if has_faults {
        for _ in 0..2 {
            let ms = run.sim.rng.random_range(100..1_000);
            run.run_for(ms);
            let node = run.sim.rng.random_range(NODES);
            restart(run, node, ConnectionLoss::Reset);
        }
        let addrs = run.cluster.addrs(&run.sim);
        run.run_clients("a reshard beside hot keys", async move {
            workload::connect(&addrs).await.reshard(KEYSPACE).shards(shards + 1).await?;
            Ok(())
        });
    }
    if let Some(Err(violation)) = run.finish_task("the clients of hot keys", &result) {
        run.violations.push(violation);
    }
}
