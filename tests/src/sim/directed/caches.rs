//! A scenario in which Redis clients cache keys that other clients write, in several shards and through failovers.

use super::fairness::{Connection, connect};
use super::{ClientResult, Scenario, restart, run_directed};
use crate::sim::redis_workload::{Reply, read_line, send_pipeline};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use futures_util::future::{join, try_join_all};
use rand::RngExt;
use shkv_net::platform;
use shkv_net::platform::sim::ConnectionLoss;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep};

/// All keys are set together to a rising number. At a reply, no cached number may be lower than the one in the reply,
/// or than one that was acknowledged before the command was sent.
pub const CACHES: Scenario = Scenario {
    name: "caches",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |run| run.cluster.shards = 4, cache_in_failovers),
};

/// The traffic of a reply to a client that tracks must not grow with the shards as if each were asked.
pub const CACHE_TRAFFIC: Scenario = Scenario {
    name: "cache-traffic",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |run| run.cluster.shards = 16, measure_replies),
};

const KEYS: usize = 6;
/// Number of phases between faults, and their duration.
const PHASES: u32 = 4;
const PHASE: Duration = Duration::from_millis(2_500);
const PAUSE_MS_MAX: u64 = 150;
/// Number of checks of cached values below which the scenario has shown nothing.
const CHECKS_MIN: usize = 10;

fn cache_in_failovers(run: &mut Run) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    run.delay_nodes(&(10..30));
    let result = run.start_task(run_clients(run.cluster.redis_addrs(&run.sim)));
    let phase_ms = PHASE.as_millis() as u64;
    run.run_for(phase_ms);
    restart(run, run.busiest_leader(), ConnectionLoss::Reset);
    run.run_for(phase_ms);
    run.isolate_node(run.busiest_leader());
    run.run_for(phase_ms);
    run.sim.net.heal_all();
    if let Some(Err(violation)) = run.finish_task("the clients with caches", &result) {
        run.violations.push(violation.to_string());
    }
}

fn measure_replies(run: &mut Run) {
    const REPLIES: u64 = 50;
    run.stop_delaying_reads();
    run.stop_usual_clients();
    run.wait_for_leases();
    let addr = run.cluster.redis_addrs(&run.sim).remove(0);
    let net = run.sim.net.clone();
    run.run_clients("the client that tracks", async move {
        let mut client = CachingClient { redis: connect(&addr).await, cache: BTreeMap::new() };
        client.redis.write_all(b"HELLO 3\r\nCLIENT TRACKING ON\r\n").await?;
        while read_line(&mut client.redis).await? != "+OK" {}
        for (keys, bytes_max) in [(1, 200), (64, 700)] {
            let keys = Vec::from_iter((0..keys).map(|key| format!("cached/{key}")));
            client.redis.write_all(format!("EXISTS {}\r\n", keys.join(" ")).as_bytes()).await?;
            client.reply().await?;
            // The cheapest reply has the fewest heartbeats beside it.
            let mut bytes = u64::MAX;
            for _ in 0..REPLIES {
                let before = net.stats().bytes;
                client.redis.write_all(b"PING\r\n").await?;
                client.reply().await?;
                bytes = bytes.min(net.stats().bytes - before);
            }
            if bytes > bytes_max {
                return Err(format!("a reply takes {bytes} bytes of traffic with {} cached keys", keys.len()).into());
            }
        }
        Ok(())
    });
}

async fn run_clients(addrs: Vec<String>) -> ClientResult {
    let end = Instant::now() + PHASE * PHASES;
    let acknowledged = AtomicU64::new(0);
    let write = async {
        // Increments keep their order even if one with an unknown outcome is applied late.
        let increments = (0..KEYS).map(|key| format!("INCR cached/{key}"));
        let lines = Vec::from_iter(["MULTI".into()].into_iter().chain(increments).chain(["EXEC".into()]));
        while Instant::now() < end {
            if let Reply::Values(sums) = send_pipeline(&mut connect(&addrs[0]).await, &lines).await {
                acknowledged.store(sums[0].parse().expect("it is a sum"), Ordering::Relaxed);
            }
            let pause_ms = platform::rng().random_range(0..PAUSE_MS_MAX);
            sleep(Duration::from_millis(pause_ms)).await;
        }
    };
    let readers =
        [(0, ""), (1, ""), (1, "BCAST")].map(|(at, mode)| read_and_check(&addrs[at], mode, &acknowledged, end));
    join(try_join_all(readers), write).await.0.map(drop)
}

async fn read_and_check(addr: &str, mode: &str, acknowledged: &AtomicU64, end: Instant) -> ClientResult {
    let mut client = CachingClient { redis: connect(addr).await, cache: BTreeMap::new() };
    client.redis.write_all(format!("HELLO 3\r\nCLIENT TRACKING ON {mode}\r\n").as_bytes()).await?;
    while read_line(&mut client.redis).await? != "+OK" {}
    let mut checks = 0;
    while Instant::now() < end {
        let choose = |_| Some(platform::rng().random_range(0..=KEYS)).filter(|key| *key < KEYS);
        let count = platform::rng().random_range(1..4);
        let keys = Vec::from_iter((0..count).map(choose).map(|key| key.map(|key| format!("cached/{key}"))));
        let lines = keys.iter().map(|key| key.as_ref().map_or("PING\r\n".into(), |key| format!("GET {key}\r\n")));
        let lines: String = lines.collect();
        let before = acknowledged.load(Ordering::Relaxed);
        client.redis.write_all(lines.as_bytes()).await?;
        for key in keys {
            let value = client.reply().await?;
            let least = before.max(value.unwrap_or(0));
            if client.cache.values().any(|cached| *cached < least) {
                return Err(
                    format!("a cache is stale: {:?} at a reply after write {least} {mode}", client.cache).into()
                );
            }
            checks += client.cache.len();
            client.cache.extend(key.zip(value));
        }
    }
    if checks < CHECKS_MIN { Err(format!("only {checks} values were cached").into()) } else { Ok(()) }
}

struct CachingClient {
    redis: Connection,
    cache: BTreeMap<String, u64>,
}

impl CachingClient {
    /// Applies invalidations until a reply arrives. Returns its number, if it is the value of a key.
    async fn reply(&mut self) -> std::io::Result<Option<u64>> {
        loop {
            match &read_line(&mut self.redis).await?[..1] {
                ">" => self.invalidate().await?,
                "$" => return Ok(read_line(&mut self.redis).await?.parse().ok()),
                "_" => return Ok(Some(0)),
                _ => return Ok(None),
            }
        }
    }

    async fn invalidate(&mut self) -> std::io::Result<()> {
        self.bulk().await?;
        let Ok(count) = read_line(&mut self.redis).await?[1..].parse::<usize>() else {
            self.cache.clear();
            return Ok(());
        };
        for _ in 0..count {
            let key = self.bulk().await?;
            self.cache.remove(&key);
        }
        Ok(())
    }

    async fn bulk(&mut self) -> std::io::Result<String> {
        read_line(&mut self.redis).await?;
        read_line(&mut self.redis).await
    }
}
