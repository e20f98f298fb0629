//! Compares the latencies of puts and of transactions in two shards. Each worker alternates between them, so that both run under the same
//! conditions.

#![expect(clippy::disallowed_methods, reason = "reads the clock and starts tasks")]

use crate::plan::{KEY_BYTES, Plan, rng_of};
use crate::store::Target;
use crate::workload::key;
use anyhow::{Context, ensure};
use hdrhistogram::Histogram;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::{Value, json};
use shkv_client::Keyspace;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Significant digits of the recorded latencies.
const DIGITS: u8 = 3;
/// Maximum number of keys that are tried to find one in another shard.
const DRAWS_MAX: u32 = 10_000;

/// The latencies of both operations, in nanoseconds.
#[derive(Debug)]
pub struct TxnLatencies {
    puts: Histogram<u64>,
    txns: Histogram<u64>,
    errors: u64,
}

impl TxnLatencies {
    fn new() -> anyhow::Result<Self> {
        let empty = || Histogram::new(DIGITS).context("a histogram");
        Ok(Self { puts: empty()?, txns: empty()?, errors: 0 })
    }

    /// Returns the median latency of the transactions, divided by the median latency of the puts.
    fn ratio(&self) -> f64 {
        self.txns.value_at_quantile(0.5) as f64 / self.puts.value_at_quantile(0.5).max(1) as f64
    }

    /// Formats the result as text.
    pub fn text(&self) -> String {
        let line = |name: &str, latencies: &Histogram<u64>| {
            let ms = |quantile| latencies.value_at_quantile(quantile) as f64 / 1e6;
            format!("{name} {} done, p50 {:.3} ms, p99 {:.3} ms", latencies.len(), ms(0.5), ms(0.99))
        };
        format!(
            "{}\n{}\nratio   {:.2} of the medians; {} failed",
            line("put    ", &self.puts),
            line("2 shards", &self.txns),
            self.ratio(),
            self.errors
        )
    }

    /// Returns the result as JSON.
    pub fn json(&self) -> Value {
        let latency_json = |latencies: &Histogram<u64>| {
            let us = |quantile| latencies.value_at_quantile(quantile) / 1_000;
            json!({"ops": latencies.len(), "p50_us": us(0.5), "p99_us": us(0.99)})
        };
        json!({
            "mode": "txn", "put": latency_json(&self.puts), "txn": latency_json(&self.txns), "ratio_p50": self.ratio(),
            "errors": self.errors,
        })
    }
}

/// Runs the plan's clients. Of the plan's workload, only the number of keys is used.
///
/// # Errors
/// When the cluster cannot be reached, the keyspace has only one shard, or no operation succeeds.
pub async fn run(target: &Target, plan: &Plan) -> anyhow::Result<TxnLatencies> {
    let mut workers = JoinSet::new();
    for (conn, keyspace) in (0..plan.conns).zip(target.connect_groups(plan).await?) {
        for task in 0..plan.depth {
            let rng = rng_of(u64::from(conn) << 32 | u64::from(task));
            workers.spawn(work(keyspace.clone(), plan.clone(), rng));
        }
    }
    let mut all = TxnLatencies::new()?;
    while let Some(worker) = workers.join_next().await {
        let one = worker.context("a worker")??;
        all.puts.add(&one.puts)?;
        all.txns.add(&one.txns)?;
        all.errors += one.errors;
    }
    ensure!(!all.puts.is_empty() && !all.txns.is_empty(), "no operation succeeded, {} failed", all.errors);
    Ok(all)
}

async fn work(keyspace: Keyspace, plan: Plan, mut rng: SmallRng) -> anyhow::Result<TxnLatencies> {
    let value = || plan.values.take().clone();
    let mut outcome = TxnLatencies::new()?;
    let measured_from = Instant::now() + plan.warmup;
    let end = measured_from + plan.duration;
    while Instant::now() < end {
        let (first, second) = two_keys(&keyspace, &plan, &mut rng)?;
        let began = Instant::now();
        let put = keyspace.put(first, value()).await.map(drop);
        let put_time = began.elapsed();
        let began = Instant::now();
        let txn = keyspace.txn().put(first, value()).put(second, value()).commit().await.map(drop);
        let txn_time = began.elapsed();
        if Instant::now() < measured_from {
            continue;
        }
        for (result, time, latencies) in [(put, put_time, &mut outcome.puts), (txn, txn_time, &mut outcome.txns)] {
            match result {
                Ok(()) => latencies.record(nanos(time))?,
                Err(error) => {
                    if outcome.errors == 0 {
                        eprintln!("shkv-bench: a worker's first failed operation: {error}");
                    }
                    outcome.errors += 1;
                }
            }
        }
    }
    Ok(outcome)
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}

/// Returns two random keys in different shards.
fn two_keys(
    keyspace: &Keyspace,
    plan: &Plan,
    rng: &mut SmallRng,
) -> anyhow::Result<([u8; KEY_BYTES], [u8; KEY_BYTES])> {
    let first = key(rng.random_range(0..plan.workload.keys));
    for _ in 0..DRAWS_MAX {
        let second = key(rng.random_range(0..plan.workload.keys));
        if keyspace.shard_of(first) != keyspace.shard_of(second) {
            return Ok((first, second));
        }
    }
    anyhow::bail!("{DRAWS_MAX} random keys are all in one shard; use a keyspace with several shards")
}
