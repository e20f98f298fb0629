//! Calls, errors and latency by command, and errors by code.

use crate::commands::info::CommandReport;
use crate::commands::table::CommandId;
use crate::resp::reply::Reply;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use shkv_proto::message::{LATENCY_BOUNDS_US, RedisLoad};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum number of error codes that are counted by name, as in Redis. Scripts can return any code.
const CODES_MAX: usize = 128;
/// Maximum length of such a code.
const CODE_BYTES_MAX: usize = 32;
/// The codes that show a fault of the cluster. Their metrics start at 0, so that an alert notices the first error.
const FAILURE_CODES: [&str; 3] = ["OOM", "TRYAGAIN", "UNKNOWN"];
/// The name under which all other errors are counted.
const OTHER_CODE: &str = "OTHER";

/// The counters of a listener. The counters by command only grow, because they are also metrics.
#[derive(Debug)]
pub(crate) struct CommandCounters {
    by_command: Vec<Counters>,
    /// Errors by code, since `CONFIG RESETSTAT`.
    errors: Mutex<BTreeMap<String, u64>>,
}

#[derive(Debug, Default)]
struct Counters {
    /// Executed calls, by their latency.
    buckets: [AtomicU64; LATENCY_BOUNDS_US.len() + 1],
    sum_us: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
    /// The totals at `CONFIG RESETSTAT`, which INFO subtracts.
    at_reset: Mutex<Totals>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Totals {
    calls: u64,
    sum_us: u64,
    rejected: u64,
    failed: u64,
}

impl Counters {
    fn since(&self, earlier: Totals) -> Totals {
        Totals {
            calls: self.buckets.iter().map(|bucket| bucket.load(Relaxed)).sum::<u64>() - earlier.calls,
            sum_us: self.sum_us.load(Relaxed) - earlier.sum_us,
            rejected: self.rejected.load(Relaxed) - earlier.rejected,
            failed: self.failed.load(Relaxed) - earlier.failed,
        }
    }

    fn totals(&self) -> Totals {
        self.since(Totals::default())
    }
}

/// Returns the first word of an error if it has the form of a code. A script's error may start with a key or a value.
pub(super) fn error_code(text: &str) -> &str {
    let code = text.split(' ').next().unwrap_or_default();
    let is_letter = |byte: u8| byte.is_ascii_uppercase() || byte == b'_';
    if (1..=CODE_BYTES_MAX).contains(&code.len()) && code.bytes().all(is_letter) { code } else { OTHER_CODE }
}

impl Default for CommandCounters {
    fn default() -> Self {
        Self { by_command: CommandId::all().map(|_| Counters::default()).collect(), errors: Mutex::default() }
    }
}

impl CommandCounters {
    /// Counts calls that have each taken `duration_us`.
    pub(super) fn count_calls(&self, command: CommandId, calls: u64, duration_us: u64) {
        let counters = &self.by_command[command.index()];
        counters.buckets[LATENCY_BOUNDS_US.partition_point(|bound| *bound < duration_us)].fetch_add(calls, Relaxed);
        counters.sum_us.fetch_add(calls * duration_us, Relaxed);
    }

    pub(super) fn count_rejection(&self, command: CommandId) {
        self.by_command[command.index()].rejected.fetch_add(1, Relaxed);
    }

    pub(super) fn count_failure(&self, command: CommandId) {
        self.by_command[command.index()].failed.fetch_add(1, Relaxed);
    }

    #[inline]
    pub(super) fn count_if_error(&self, reply: &Reply) {
        let Reply::Error(text) = reply else { return };
        let mut errors = self.errors.lock();
        let code = error_code(text);
        let code = if errors.len() < CODES_MAX || errors.contains_key(code) { code } else { OTHER_CODE };
        *errors.entry(code.to_owned()).or_default() += 1;
    }

    /// Returns the numbers of all commands and of their errors.
    pub(crate) fn load(&self) -> RedisLoad {
        let mut load = RedisLoad::default();
        for totals in self.by_command.iter().map(Counters::totals) {
            load.commands += totals.calls + totals.rejected;
            load.errors += totals.failed + totals.rejected;
        }
        load
    }

    /// Resets the figures of INFO, but not the metrics.
    pub(crate) fn reset(&self) {
        self.by_command.iter().for_each(|counters| *counters.at_reset.lock() = counters.totals());
        self.errors.lock().clear();
    }

    /// Returns the figures of INFO.
    pub(crate) fn report(&self) -> CommandReport {
        let line = |(command, counters): (CommandId, &Counters)| {
            let Totals { calls, sum_us, rejected, failed } = counters.since(*counters.at_reset.lock());
            (calls + rejected > 0).then(|| {
                format!(
                    "cmdstat_{}:calls={calls},usec={sum_us},usec_per_call={:.2},rejected_calls={rejected},\
                     failed_calls={failed}\r\n",
                    command.name(),
                    sum_us as f64 / calls.max(1) as f64
                )
            })
        };
        let command_lines = CommandId::all().zip(&self.by_command).filter_map(line).collect();
        let errors = self.errors.lock();
        let error_lines = errors.iter().map(|(code, count)| format!("errorstat_{code}:count={count}\r\n")).collect();
        CommandReport { command_lines, error_lines, errors: errors.values().sum() }
    }
}

impl Collector for CommandCounters {
    fn encode(&self, mut encoder: DescriptorEncoder) -> std::fmt::Result {
        let labelled = CommandId::all().map(|command| [("command", command.name())]).zip(&self.by_command);
        let used: Vec<_> = labelled.filter(|(_, counters)| counters.totals() != Totals::default()).collect();
        let mut counter = |name, help, value: fn(Totals) -> u64| {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            used.iter().try_for_each(|(labels, counters)| {
                ConstCounter::new(value(counters.totals())).encode(metric.encode_family(labels)?)
            })
        };
        counter("redis_commands", "Redis commands answered", |totals| totals.calls + totals.rejected)?;
        counter("redis_command_errors", "Redis commands with an error", |totals| totals.failed + totals.rejected)?;

        let mut metric = encoder.encode_descriptor("redis_errors", "Redis errors", None, MetricType::Counter)?;
        let mut errors = self.errors.lock().clone();
        for code in FAILURE_CODES {
            errors.entry(code.to_owned()).or_default();
        }
        for (code, count) in errors {
            ConstCounter::new(count).encode(metric.encode_family(&[("code", code)])?)?;
        }

        let help = "Latency of executed Redis commands";
        let mut metric = encoder.encode_descriptor("redis_command_seconds", help, None, MetricType::Histogram)?;
        for (labels, counters) in &used {
            let bounds = LATENCY_BOUNDS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
            let buckets: Vec<_> = bounds.zip(counters.buckets.iter().map(|bucket| bucket.load(Relaxed))).collect();
            let calls = buckets.iter().map(|(_, calls)| calls).sum();
            let seconds = counters.sum_us.load(Relaxed) as f64 / 1e6;
            metric.encode_family(labels)?.encode_histogram::<NoLabelSet>(seconds, calls, &buckets, None)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_codes_are_bounded() {
        let counters = CommandCounters::default();
        for text in ["", "user:7 is missing", "A\r\nB", &"A".repeat(CODE_BYTES_MAX + 1)] {
            counters.count_if_error(&Reply::Error(text.into()));
        }
        assert_eq!(counters.report().error_lines, "errorstat_OTHER:count=4\r\n");
        for first in 'A'..='Z' {
            ('A'..='Z').for_each(|second| counters.count_if_error(&Reply::Error(format!("{first}{second} text"))));
        }
        assert_eq!(counters.report().error_lines.lines().count(), CODES_MAX);
        assert_eq!(counters.report().errors, 4 + 26 * 26);
    }
}
