//! Measures a running workload: counts operations, records their latencies, and reads the resource usage of the servers.
//!
//! An operation counts if it ends during the measurement. All workers share one histogram of latencies: a histogram per worker would not
//! fit into the CPU cache, and would distort the results.

#![expect(clippy::disallowed_methods, reason = "waits and reads the clock")]

use crate::pauses::PauseRecorder;
use crate::plan::Plan;
use anyhow::Context;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};
use std::fmt::Display;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Significant digits of the recorded latencies.
const DIGITS: u8 = 3;
/// Pause of a worker after a failure, so that an unavailable server does not cause a busy loop.
const FAILURE_PAUSE: Duration = Duration::from_millis(10);
/// Interval at which to check for a finished operation, if none has ended in the planned time.
const NONE_ENDED_PAUSE: Duration = Duration::from_millis(10);

const WARMUP: u8 = 0;
const MEASURING: u8 = 1;
const OVER: u8 = 2;

/// The state that all workers share: the phase of the measurement, and the latencies.
#[derive(Debug)]
pub struct Window {
    phase: AtomicU8,
    has_printed_failure: AtomicBool,
    /// Whether an operation has failed during the measurement.
    failed: AtomicBool,
    began: OnceLock<Instant>,
    nanos: Mutex<Histogram<u64>>,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            phase: AtomicU8::new(WARMUP),
            has_printed_failure: AtomicBool::new(false),
            failed: AtomicBool::new(false),
            began: OnceLock::new(),
            nanos: Mutex::new(empty()),
        }
    }
}

/// Returns an empty histogram.
fn empty() -> Histogram<u64> {
    Histogram::new(DIGITS).expect("DIGITS is a valid histogram precision")
}

impl Window {
    /// Returns whether workers must stop.
    pub fn is_over(&self) -> bool {
        self.phase.load(Ordering::Relaxed) == OVER
    }

    fn is_measuring(&self) -> bool {
        self.phase.load(Ordering::Relaxed) == MEASURING
    }

    /// Returns whether an operation has ended during the measurement.
    fn has_any_op_ended(&self) -> bool {
        self.failed.load(Ordering::Relaxed) || !self.nanos.lock().is_empty()
    }

    fn set_phase(&self, phase: u8) {
        if phase == MEASURING {
            self.began.get_or_init(Instant::now);
        }
        self.phase.store(phase, Ordering::Relaxed);
    }
}

/// The counts of one worker.
#[derive(Debug, Default)]
pub struct Tally {
    errors: u64,
    rows: u64,
    series: Vec<Second>,
}

/// The successful operations of one second of the measurement.
#[derive(Clone, Copy, Debug, Default)]
pub struct Second {
    /// Number of operations that ended.
    pub ops: u64,
    /// The highest latency, in nanoseconds.
    pub nanos_max: u64,
}

impl Tally {
    /// Records an operation that has just succeeded. Its latency is measured from `began`.
    pub fn succeeded(&mut self, window: &Window, began: Instant) {
        if !window.is_measuring() {
            return;
        }
        let now = Instant::now();
        let nanos = now.duration_since(began).as_nanos() as u64;
        let _ = window.nanos.lock().record(nanos); // cannot fail: the histogram resizes
        let second = window.began.get().map_or(0, |begin| now.duration_since(*begin).as_secs() as usize);
        if second >= self.series.len() {
            self.series.resize(second + 1, Second::default());
        }
        self.series[second].ops += 1;
        self.series[second].nanos_max = self.series[second].nanos_max.max(nanos);
    }

    /// Records the number of rows that a scan has returned.
    pub fn scanned(&mut self, window: &Window, rows: u64) {
        self.rows += if window.is_measuring() { rows } else { 0 };
    }

    /// Records a failed operation, then pauses. Prints only the first failure of all workers.
    pub async fn failed(&mut self, window: &Window, error: &impl Display) {
        if window.is_measuring() {
            self.errors += 1;
            window.failed.store(true, Ordering::Relaxed);
        }
        if !window.has_printed_failure.swap(true, Ordering::Relaxed) {
            eprintln!("shkv-bench: the first operation that failed: {error}");
        }
        tokio::time::sleep(FAILURE_PAUSE).await;
    }
}

/// The resource usage of servers since they were started.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// CPU time of each process, in microseconds.
    pub cpu_us: Vec<(u32, u64)>,
    /// Number of fdatasync calls for each log.
    pub log_syncs: Vec<(u64, u64)>,
    /// Bytes that all processes have transferred over this machine's loopback.
    pub wire_bytes: u64,
    /// Current memory of the servers on this machine.
    pub memory_bytes: u64,
    /// Current disk space of their files.
    pub disk_bytes: u64,
    /// Current size of the logs of all nodes, without entries that are no longer needed.
    pub log_bytes: u64,
    /// Current size of the rows of all nodes that are only in memory.
    pub table_bytes: u64,
}

/// Returns the sum of the increases from `before` to `after`. Keys that are missing in `before` count from 0.
fn growth<K: PartialEq>(before: &[(K, u64)], after: &[(K, u64)]) -> u64 {
    let previous = |key: &K| before.iter().find(|(other, _)| other == key).map_or(0, |(_, count)| *count);
    after.iter().map(|(key, count)| count.saturating_sub(previous(key))).sum()
}

/// The result of a measurement.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Operations that succeeded.
    pub ops: u64,
    /// Operations that failed.
    pub errors: u64,
    rows: u64,
    series: Vec<Second>,
    secs: f64,
    nanos: Histogram<u64>,
    /// The pauses of this machine, which are independent of the workload; see [`PauseRecorder`].
    pauses: Histogram<u64>,
    server_cpu_us: u64,
    client_cpu_us: u64,
    log_syncs: u64,
    wire_bytes: u64,
    usage_at_end: Usage,
    /// All rounds in the order of their measurement, if this one is the median of several.
    pub rounds: Vec<Self>,
}

/// Measures for the planned time while the workers run, then collects their counts. `usage` reads the resource usage of the servers. If no
/// operation ends in the planned time, for example because a disk stalls, the measurement continues until one does.
///
/// # Errors
/// When a worker or `usage` fails.
pub async fn measure(
    plan: &Plan,
    window: &Window,
    mut workers: JoinSet<anyhow::Result<Tally>>,
    usage: impl AsyncFn() -> anyhow::Result<Usage>,
) -> anyhow::Result<Outcome> {
    tokio::time::sleep(plan.warmup).await;
    let before = usage().await?;
    let pause_recorder = PauseRecorder::start(empty()).context("starting the pause recorder")?;
    let cpu_before = own_cpu_us();
    let began = Instant::now();
    window.set_phase(MEASURING);
    tokio::time::sleep(plan.duration).await;
    while !window.has_any_op_ended() {
        if let Some(ended) = workers.try_join_next() {
            ended.context("a worker")??; // before the end of the window, a worker only returns an error
        }
        tokio::time::sleep(NONE_ENDED_PAUSE).await;
    }
    window.set_phase(OVER);
    let secs = began.elapsed().as_secs_f64();
    let client_cpu_us = own_cpu_us() - cpu_before;
    let pauses = pause_recorder.stop().context("the pause recorder panicked")?;
    let Tally { mut errors, mut rows, .. } = Tally::default();
    let mut series = vec![Second::default(); secs.ceil() as usize];
    while let Some(tally) = workers.join_next().await {
        let tally = tally.context("a worker")??;
        errors += tally.errors;
        rows += tally.rows;
        for (all, one) in series.iter_mut().zip(&tally.series) {
            all.ops += one.ops;
            all.nanos_max = all.nanos_max.max(one.nanos_max);
        }
    }
    let after = usage().await?; // after the workers have ended, so that all their operations are included
    let nanos = std::mem::replace(&mut *window.nanos.lock(), empty());
    Ok(Outcome {
        ops: nanos.len(),
        errors,
        rows,
        series,
        secs,
        server_cpu_us: growth(&before.cpu_us, &after.cpu_us),
        client_cpu_us,
        log_syncs: growth(&before.log_syncs, &after.log_syncs),
        wire_bytes: after.wire_bytes.saturating_sub(before.wire_bytes),
        usage_at_end: after,
        nanos,
        pauses,
        rounds: vec![],
    })
}

/// Returns a window that stays in the warm-up phase, for workers that are not measured.
pub fn unmeasured() -> Window {
    let window = Window::default();
    window.set_phase(WARMUP);
    window
}

/// Returns the CPU time of this process, in microseconds.
fn own_cpu_us() -> u64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1_000
}

impl Outcome {
    /// Returns the number of successful operations per second.
    pub fn ops_per_sec(&self) -> f64 {
        self.ops as f64 / self.secs.max(f64::MIN_POSITIVE)
    }

    fn per_op(&self, total: u64) -> f64 {
        total as f64 / self.ops.max(1) as f64
    }

    /// Returns the CPU time of all servers per operation, in microseconds.
    pub fn server_cpu_us_per_op(&self) -> f64 {
        self.per_op(self.server_cpu_us)
    }

    /// Returns the CPU time of the client per operation, in microseconds.
    pub fn client_cpu_us_per_op(&self) -> f64 {
        self.per_op(self.client_cpu_us)
    }

    /// Returns the number of operations in each second.
    pub fn rates(&self) -> Vec<(f64, f64)> {
        (0..).map(f64::from).zip(self.series.iter().map(|second| second.ops as f64)).collect()
    }

    /// Returns the costs as the cells of a table. Per operation: CPU time of all servers and of the client, fdatasync calls, and bytes over
    /// loopback. At the end of the measurement, in MiB: memory, disk space and logs. Unavailable values are dashes.
    pub fn costs(&self) -> [String; 7] {
        let or_dash = |number: u64, text: String| if number == 0 { "–".into() } else { text };
        let mib = |bytes: u64| or_dash(bytes, format!("{:.1}", bytes as f64 / f64::from(1 << 20)));
        [
            or_dash(self.server_cpu_us, format!("{:.1}", self.server_cpu_us_per_op())),
            format!("{:.1}", self.client_cpu_us_per_op()),
            or_dash(self.log_syncs, format!("{:.3}", self.per_op(self.log_syncs))),
            or_dash(self.wire_bytes, format!("{:.0}", self.per_op(self.wire_bytes))),
            mib(self.usage_at_end.memory_bytes),
            mib(self.usage_at_end.disk_bytes),
            mib(self.usage_at_end.log_bytes),
        ]
    }

    /// Returns a result with `ops` operations of one millisecond each in one second, for tests.
    #[cfg(test)]
    pub fn example(ops: u64) -> Self {
        let mut nanos = empty();
        nanos.record_n(1_000_000, ops).unwrap();
        Self {
            ops,
            errors: 0,
            rows: 0,
            series: vec![Second { ops, nanos_max: 1_000_000 }],
            secs: 1.0,
            nanos,
            pauses: empty(),
            server_cpu_us: ops * 10,
            client_cpu_us: ops,
            log_syncs: 0,
            wire_bytes: 0,
            usage_at_end: Usage::default(),
            rounds: vec![],
        }
    }

    /// Returns a quantile of the latencies, in microseconds.
    pub fn latency_us(&self, quantile: f64) -> f64 {
        us_at(&self.nanos, quantile)
    }

    /// Returns a quantile of this machine's pauses, in microseconds.
    pub fn pause_us(&self, quantile: f64) -> f64 {
        us_at(&self.pauses, quantile)
    }

    /// Returns the result as JSON.
    pub fn json(&self) -> Value {
        json!({
            "ops_per_sec": tenths(self.ops_per_sec()),
            "p50_us": self.latency_us(0.5),
            "p90_us": self.latency_us(0.9),
            "p99_us": self.latency_us(0.99),
            "p999_us": self.latency_us(0.999),
            "max_us": self.latency_us(1.0),
            "pause_p99_us": self.pause_us(0.99),
            "pause_p999_us": self.pause_us(0.999),
            "errors": self.errors,
            "server_cpu_us_per_op": thousandths(self.per_op(self.server_cpu_us)),
            "client_cpu_us_per_op": thousandths(self.per_op(self.client_cpu_us)),
            "log_syncs_per_op": thousandths(self.per_op(self.log_syncs)),
            "wire_bytes_per_op": tenths(self.per_op(self.wire_bytes)),
            "memory_bytes": self.usage_at_end.memory_bytes,
            "disk_bytes": self.usage_at_end.disk_bytes,
            "log_bytes": self.usage_at_end.log_bytes,
            "table_bytes": self.usage_at_end.table_bytes,
            "ops": self.ops,
            "rows_per_sec": tenths(self.rows as f64 / self.secs.max(f64::MIN_POSITIVE)),
            "series": self.series.iter().map(|second| json!([second.ops, second.nanos_max / 1_000])).collect::<Vec<_>>(),
            "secs": thousandths(self.secs),
            "rounds": self.rounds.iter().map(Self::round_json).collect::<Vec<_>>(),
        })
    }

    fn round_json(&self) -> Value {
        let all = self.json();
        let names = ["ops_per_sec", "p50_us", "p99_us", "p999_us", "errors", "server_cpu_us_per_op"];
        names.into_iter().map(|name| (name, all[name].clone())).collect()
    }

    /// Returns the lowest and the highest throughput of the rounds as text; empty for a single round.
    fn spread(&self) -> String {
        let rates = || self.rounds.iter().map(Self::ops_per_sec);
        match (rates().reduce(f64::min), rates().reduce(f64::max)) {
            (Some(lowest), Some(highest)) => format!(" ({lowest:.0} to {highest:.0})"),
            _ => String::new(),
        }
    }

    /// Formats the result as text.
    pub fn text(&self) -> String {
        let rows = match self.rows {
            0 => String::new(),
            rows => format!("   {:.0} rows/s", rows as f64 / self.secs.max(f64::MIN_POSITIVE)),
        };
        format!(
            "{:.0} op/s{}{rows}   p50 {:.0} us   p99 {:.0} us   p99.9 {:.0} us   max {:.0} us   this machine's pauses p99.9 {:.0} us   {} errors   CPU per operation: servers {:.2} us, client {:.2} us   {:.3} log syncs per operation",
            self.ops_per_sec(),
            self.spread(),
            self.latency_us(0.5),
            self.latency_us(0.99),
            self.latency_us(0.999),
            self.latency_us(1.0),
            self.pause_us(0.999),
            self.errors,
            self.per_op(self.server_cpu_us),
            self.per_op(self.client_cpu_us),
            self.per_op(self.log_syncs),
        )
    }
}

fn us_at(nanos: &Histogram<u64>, quantile: f64) -> f64 {
    tenths(nanos.value_at_quantile(quantile) as f64 / 1_000.0)
}

fn tenths(number: f64) -> f64 {
    (number * 10.0).round() / 10.0
}

fn thousandths(number: f64) -> f64 {
    (number * 1_000.0).round() / 1_000.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::{ValueKind, Values};
    use crate::workload::Workload;

    #[test]
    fn growth_counts_new_processes_from_zero() {
        assert_eq!(growth(&[(1, 10), (2, 5)], &[(1, 30), (2, 5), (3, 7)]), 27);
        assert_eq!(growth(&[(1, 10)], &[(1, 4)]), 0, "the counter was reset");
    }

    fn plan() -> Plan {
        Plan {
            conns: 1,
            clients: 1,
            peer_clients: 1,
            depth: 1,
            workload: Workload::ycsb('c', 1).unwrap(),
            rate: None,
            values: Values::new(ValueKind::Text, 0, 1),
            load: true,
            warmup: Duration::from_millis(30),
            duration: Duration::from_millis(60),
        }
    }

    #[tokio::test]
    async fn measurement_continues_until_an_operation_ends() {
        for succeeds in [true, false] {
            let (mut workers, window) = (JoinSet::new(), std::sync::Arc::new(Window::default()));
            let worker = window.clone();
            workers.spawn(async move {
                let mut tally = Tally::default();
                while !worker.is_measuring() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                let began = Instant::now();
                tokio::time::sleep(2 * plan().duration).await;
                match succeeds {
                    true => tally.succeeded(&worker, began),
                    false => tally.failed(&worker, &"as planned").await,
                }
                Ok(tally)
            });
            let outcome = measure(&plan(), &window, workers, async || Ok(Usage::default())).await.unwrap();
            assert_eq!((outcome.ops, outcome.errors), (u64::from(succeeds), u64::from(!succeeds)));
        }
    }

    #[tokio::test]
    async fn operations_outside_measurement_are_not_counted() {
        let window = std::sync::Arc::new(Window::default());
        let mut workers = JoinSet::new();
        let worker = window.clone();
        workers.spawn(async move {
            let mut tally = Tally::default();
            let mut all = 0_u64;
            while !worker.is_over() {
                let began = Instant::now();
                tokio::time::sleep(Duration::from_millis(1)).await;
                tally.succeeded(&worker, began);
                all += 1;
                tally.failed(&worker, &"as planned").await;
            }
            anyhow::ensure!(all > worker.nanos.lock().len(), "the warm-up must not count");
            Ok(tally)
        });
        let usage = async || Ok(Usage { cpu_us: vec![(1, 5)], ..Usage::default() });
        let outcome = measure(&plan(), &window, workers, usage).await.unwrap();
        assert!(outcome.ops > 0 && outcome.errors > 0, "{outcome:?}");
        assert_eq!(outcome.server_cpu_us, 0);
        assert!(outcome.latency_us(0.5) >= 1_000.0, "{}", outcome.text());
        assert_eq!(outcome.series.iter().map(|second| second.ops).sum::<u64>(), outcome.ops);
        assert!(outcome.json()["p99_us"].as_f64() >= outcome.json()["p50_us"].as_f64());
    }
}
