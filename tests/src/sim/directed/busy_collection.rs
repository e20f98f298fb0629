//! Clients that change a large hash without a pause, so that their balancer evaluates rounds ahead. A client of another
//! balancer makes some commits fail, and in every second seed a restart of the leader does.

use super::clients::run_with_redis;
use super::fairness::{Connection, SHORT_TIME_MAX, connect};
use super::{Scenario, restart};
use crate::sim::redis_history::{CounterTxn, find_anomaly};
use crate::sim::redis_workload::{Reply, send_pipeline, send_pipeline_within};
use crate::sim::run::Run;
use futures_util::future::{FutureExt, join, join_all};
use parking_lot::Mutex;
use rand::RngExt;
use shkv_net::platform::{self, sim::ConnectionLoss};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// Counters in a large hash stay linearizable, and the other balancer gets its turn.
pub const BUSY_COLLECTION: Scenario = Scenario {
    name: "busy-collection",
    run: |seed, bug| run_with_redis(seed, bug, if seed % 2 == 0 { share_hash::<false> } else { share_hash::<true> }),
};

const KEY: &str = "redis/busy";
/// Number of counters. Each is followed by a field of [`FILLER_BYTES`], so that they are on several pages.
const COUNTERS: usize = 12;
const FILLER_BYTES: usize = 1_500;
const BUSY_CLIENTS: usize = 8;
/// Number of commands at the other balancer, and the pause after each.
const OTHER_COMMANDS: usize = 16;
const OTHER_PAUSE: Duration = Duration::from_millis(150);

#[derive(Default)]
struct Clients {
    /// Whether a command may fail.
    has_faults: bool,
    is_done: AtomicBool,
    /// Logical time of requests and replies.
    clock: AtomicU64,
    counters: Mutex<[Counter; COUNTERS]>,
}

#[derive(Default)]
struct Counter {
    answered: Vec<CounterTxn>,
    unknown_increments: i64,
}

fn share_hash<const RESTARTS: bool>(run: &mut Run) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    let addrs = run.cluster.redis_addrs(&run.sim);
    let clients = Arc::new(Clients { has_faults: RESTARTS, ..Clients::default() });
    let result = run.start_task(clients.clone().run(addrs[0].clone(), addrs[1].clone()));
    if RESTARTS {
        run.wait_for("the hash is busy", |_| clients.clock.load(Ordering::Relaxed) > 200);
        restart(run, run.busiest_leader(), ConnectionLoss::Reset);
    }
    if let Some(Err(violation)) = run.finish_task("the clients of a busy hash", &result) {
        run.violations.push(violation);
    }
}

/// Sends a command until it succeeds, and returns its reply.
async fn repeat(addr: &str, line: &str) -> Vec<String> {
    loop {
        match send_pipeline(&mut connect(addr).await, &[line.to_owned()]).await {
            Reply::Values(values) => return values,
            Reply::Failed(_) | Reply::Unknown => sleep(OTHER_PAUSE).await,
        }
    }
}

impl Clients {
    async fn run(self: Arc<Self>, busy_addr: String, other_addr: String) -> Result<(), String> {
        let filler = "x".repeat(FILLER_BYTES);
        let fill = (0..COUNTERS).fold(format!("HSET {KEY}"), |line, at| format!("{line} {at} 0 {at}/filler {filler}"));
        repeat(&other_addr, &fill).await;
        repeat(&busy_addr, &format!("HLEN {KEY}")).await;

        let keep_busy = async |_| {
            let mut redis = None;
            while !self.is_done.load(Ordering::Relaxed) {
                self.use_counter(&busy_addr, &mut redis).await?;
            }
            Ok(())
        };
        let interrupt = async {
            let mut redis = None;
            for _ in 0..OTHER_COMMANDS {
                self.use_counter(&other_addr, &mut redis).await?;
                sleep(OTHER_PAUSE).await;
            }
            Ok(())
        };
        let interrupt = interrupt.inspect(|_| self.is_done.store(true, Ordering::Relaxed));
        let (busy, other) = join(join_all((0..BUSY_CLIENTS).map(keep_busy)), interrupt).await;
        busy.into_iter().chain([other]).collect::<Result<(), String>>()?;

        let read = (0..COUNTERS).fold(format!("HMGET {KEY}"), |line, at| format!("{line} {at}"));
        let stored = repeat(&other_addr, &read).await;
        self.counters.lock().iter().zip(&stored).try_for_each(|(counter, stored)| counter.check(stored))
    }

    /// Increments or reads a random counter.
    async fn use_counter(&self, addr: &str, redis: &mut Option<Connection>) -> Result<(), String> {
        let (at, writes) = (platform::rng().random_range(0..COUNTERS), platform::rng().random_ratio(3, 4));
        let line = if writes { format!("HINCRBY {KEY} {at} 1") } else { format!("HGET {KEY} {at}") };
        let mut connection = match redis.take() {
            Some(connection) => connection,
            None => connect(addr).await,
        };
        let from = self.clock.fetch_add(1, Ordering::Relaxed);
        let reply = send_pipeline_within(&mut connection, std::slice::from_ref(&line), SHORT_TIME_MAX).await;
        let until = self.clock.fetch_add(1, Ordering::Relaxed);
        let counter = &mut self.counters.lock()[at];
        match reply {
            Reply::Values(values) => {
                let number = values.concat().parse().map_err(|_| format!("redis: {line} returns {values:?}"))?;
                counter.answered.push(CounterTxn { from, until, number, writes });
                *redis = Some(connection);
            }
            Reply::Failed(error) if !self.has_faults || error.starts_with("ERR") => {
                return Err(format!("redis: {line} fails with {error}"));
            }
            Reply::Unknown if !self.has_faults => return Err(format!("a command is starved: {line}")),
            Reply::Failed(_) => {}
            Reply::Unknown => counter.unknown_increments += i64::from(writes),
        }
        Ok(())
    }
}

impl Counter {
    fn check(&self, stored: &str) -> Result<(), String> {
        find_anomaly(&self.answered).map_or(Ok(()), Err)?;
        let (done, unknown) = (self.answered.iter().filter(|it| it.writes).count() as i64, self.unknown_increments);
        if stored.parse().is_ok_and(|stored: i64| (done..=done + unknown).contains(&stored)) {
            return Ok(());
        }
        Err(format!("redis: a field of a hash: {done} increments acknowledged, {unknown} unknown, {stored} in the end"))
    }
}
