//! Measures how long it takes until a watch returns a change, with writes at a fixed rate. Also measures the cost of idle watches.
//!
//! The idle watches connect over HTTP, as pages in a browser do. All of them watch the same range, which has no rows.

#![expect(clippy::disallowed_methods, reason = "waits and reads the clock")]

use crate::store::{self, Target};
use anyhow::{Context, ensure};
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use shkv_client::{Client, ClientConfig, WatchEvent};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Number of tasks that write.
const WRITERS: u32 = 64;
/// Maximum number of connections that are opened concurrently.
const OPENED_AT_ONCE: usize = 50;

/// The parameters of the measurement.
#[derive(Clone, Debug)]
pub struct WatchOptions {
    /// Writes per second.
    pub rate: f64,
    /// Duration of each part of the measurement.
    pub duration: Duration,
    /// The HTTP listener of a balancer, and the number of idle watches to open there.
    pub idle: Option<(String, u32)>,
}

/// The result.
#[derive(Debug)]
pub struct WatchLatency {
    /// Time from when a write was due until the watch has returned it, in microseconds.
    latencies_us: Histogram<u64>,
    written: u64,
    secs: f64,
    /// Number of idle watches, then the CPU load of the serving process with and without the watches, as a fraction of a core.
    idle: Option<(u32, f64, f64)>,
}

/// Measures the latency of a watch and, if `options.idle` is set, the cost of idle watches.
///
/// # Errors
/// When the cluster cannot be reached, a write fails, or the watch ends.
pub async fn run(target: &Target, options: &WatchOptions) -> anyhow::Result<WatchLatency> {
    let client = store::connect(target.addrs.iter().cloned(), ClientConfig::default()).await?;
    let idle = match &options.idle {
        Some((http, count)) => {
            Some(measure_idle_watches(&client, http, &target.keyspace, *count, options.duration).await?)
        }
        None => None,
    };
    let rows = client.keyspace(&target.keyspace).await?;
    let prefix = format!("watched/{:x}/", rand::random::<u64>());
    let mut events = rows.watch(..).prefix(&prefix).events();
    ensure!(events.next().await? == WatchEvent::Ready, "the first event of the watch is not `Ready`");
    let (start, interval) = (Instant::now(), Duration::from_secs_f64(f64::from(WRITERS) / options.rate));
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let (rows, prefix, end) = (rows.clone(), prefix.clone(), start + options.duration);
        writers.spawn(async move {
            let mut due = start + interval.mul_f64(f64::from(writer) / f64::from(WRITERS));
            let mut count = 0_u64;
            while due < end {
                tokio::time::sleep_until(due.into()).await;
                let at = (due - start).as_micros() as u64;
                rows.put(format!("{prefix}{writer}/{}", count % 100), at.to_le_bytes().to_vec()).await?;
                count += 1;
                due += interval;
            }
            Ok::<_, shkv_client::Error>(count)
        });
    }
    let (mut latencies_us, mut written, mut writers_ended) = (Histogram::new(3)?, 0, false);
    while !writers_ended || latencies_us.len() < written {
        tokio::select! { // both branches are cancel-safe
            event = events.next() => {
                let WatchEvent::Change(change) = event? else { continue };
                let value = change.value.context("unexpected deletion")?;
                let due = u64::from_le_bytes(value[..].try_into()?);
                latencies_us.record((start.elapsed().as_micros() as u64).saturating_sub(due))?;
            }
            count = writers.join_next(), if !writers_ended => match count {
                Some(count) => written += count??,
                None => writers_ended = true,
            },
        }
    }
    Ok(WatchLatency { latencies_us, written, secs: options.duration.as_secs_f64(), idle })
}

/// Returns the CPU time of the connected server while it receives no other requests, as a fraction of a core.
async fn cpu_load(client: &Client, duration: Duration) -> anyhow::Result<f64> {
    let (before, began) = (client.status().await?.process.1, Instant::now());
    tokio::time::sleep(duration).await;
    let after = client.status().await?.process.1;
    Ok((after - before) as f64 / began.elapsed().as_micros() as f64)
}

async fn measure_idle_watches(
    client: &Client,
    http: &str,
    keyspace: &str,
    count: u32,
    duration: Duration,
) -> anyhow::Result<(u32, f64, f64)> {
    let without = cpu_load(client, duration).await?;
    let token = store::access_token().map(|token| format!("authorization: Bearer {}\r\n", token.as_text()));
    let request = format!(
        "GET /v1/watch/{keyspace}?prefix=nothing-is-here/ HTTP/1.1\r\nhost: localhost\r\n{}\r\n",
        token.unwrap_or_default()
    );
    let (mut opening, mut open) = (JoinSet::new(), Vec::new());
    for number in 0..count as usize {
        let (http, request) = (http.to_owned(), request.clone());
        opening.spawn(async move {
            let mut stream = TcpStream::connect(http).await?;
            stream.write_all(request.as_bytes()).await?;
            let mut response = [0; 1_024];
            let length = stream.read(&mut response).await?;
            ensure!(
                response[..length].starts_with(b"HTTP/1.1 200"),
                "{}",
                String::from_utf8_lossy(&response[..length])
            );
            Ok(stream)
        });
        if opening.len() >= OPENED_AT_ONCE || number + 1 == count as usize {
            while let Some(opened) = opening.join_next().await {
                open.push(opened??);
            }
        }
    }
    let with = cpu_load(client, duration).await?;
    Ok((open.len() as u32, with, without))
}

impl WatchLatency {
    fn ms(&self, quantile: f64) -> f64 {
        self.latencies_us.value_at_quantile(quantile) as f64 / 1_000.0
    }

    /// Formats the result as text.
    pub fn text(&self) -> String {
        let mut text = format!(
            "{:.0} puts/s: a watcher receives them after {:.1} ms (p50), {:.1} ms (p99), {:.1} ms at most",
            self.written as f64 / self.secs,
            self.ms(0.5),
            self.ms(0.99),
            self.ms(1.0)
        );
        if let Some((count, with, without)) = self.idle {
            text += &format!(
                "\n{count} idle watchers: {:.1} % of a core, {:.1} % without them",
                100.0 * with,
                100.0 * without
            );
        }
        text
    }

    /// Returns the result as JSON.
    pub fn json(&self) -> Value {
        let idle =
            self.idle.map(|(count, with, without)| json!({"watchers": count, "cores": with, "cores_without": without}));
        json!({
            "mode": "watch", "puts_per_s": self.written as f64 / self.secs, "idle": idle,
            "heard_ms": {"p50": self.ms(0.5), "p99": self.ms(0.99), "max": self.ms(1.0)},
        })
    }
}
