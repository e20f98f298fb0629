//! The counters of a listener that INFO reports, and the memory of the process.

use crate::commands::info::Usage;
use crate::monitoring::CommandCounters;
use crate::resp::reply::Reply;
use parking_lot::Mutex;
use shkv_net::platform;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Minimum interval over which the rate of commands is measured.
const RATE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Counters since the start of the listener, or since CONFIG RESETSTAT.
#[derive(Debug, Default)]
pub(crate) struct Stats {
    connections: AtomicU64,
    rejected_connections: AtomicU64,
    commands: AtomicU64,
    hits: AtomicU64,
    misses: AtomicU64,
    rate: Mutex<Rate>,
    pub(super) by_command: Arc<CommandCounters>,
}

/// The last measurement of the rate of commands.
#[derive(Debug, Default)]
struct Rate {
    uptime: Duration,
    commands: u64,
    per_second: u64,
}

impl Stats {
    /// Returns the new number of admitted or rejected connections.
    pub(crate) fn count_connection(&self, is_admitted: bool) -> u64 {
        let counter = if is_admitted { &self.connections } else { &self.rejected_connections };
        counter.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn count_command(&self) {
        self.commands.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts the keys that `count` GETs or MGETs with this reply have found and missed.
    pub(crate) fn count_lookups(&self, reply: &Reply, count: usize) {
        match reply {
            Reply::Bulk(_) => drop(self.hits.fetch_add(count as u64, Ordering::Relaxed)),
            Reply::Null => drop(self.misses.fetch_add(count as u64, Ordering::Relaxed)),
            Reply::Array(values) => values.iter().for_each(|value| self.count_lookups(value, count)),
            _ => {}
        }
    }

    pub(crate) fn reset(&self) {
        for counter in [&self.connections, &self.rejected_connections, &self.commands, &self.hits, &self.misses] {
            counter.store(0, Ordering::Relaxed);
        }
        self.rate.lock().commands = 0;
        self.by_command.reset();
    }

    /// Returns the current figures. The rate of commands is the average since an earlier call.
    pub(crate) fn usage(&self, uptime: Duration, cached_scripts: usize) -> Usage {
        let status = process_status();
        let commands = self.commands.load(Ordering::Relaxed);
        let mut rate = self.rate.lock();
        let interval = uptime.saturating_sub(rate.uptime);
        if interval >= RATE_INTERVAL_MIN {
            let per_second = commands.saturating_sub(rate.commands) as f64 / interval.as_secs_f64();
            *rate = Rate { uptime, commands, per_second: per_second.round() as u64 };
        }
        Usage {
            resident_bytes: bytes_in(&status, "VmRSS:"),
            resident_bytes_max: bytes_in(&status, "VmHWM:"),
            cached_scripts,
            connections: self.connections.load(Ordering::Relaxed),
            rejected_connections: self.rejected_connections.load(Ordering::Relaxed),
            commands,
            commands_per_second: rate.per_second,
            hits: self.hits.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
            report: self.by_command.report(),
        }
    }
}

/// Returns what Linux reports about the process; nothing on other systems, and in a simulation.
fn process_status() -> String {
    if platform::is_simulated() {
        return String::new();
    }
    std::fs::read_to_string("/proc/self/status").unwrap_or_default() // never waits for a disk
}

/// Returns a size in the status of the process, or 0 if it is missing.
fn bytes_in(status: &str, label: &str) -> u64 {
    let kib = status.lines().find_map(|line| line.strip_prefix(label)?.trim().strip_suffix(" kB")?.parse().ok());
    kib.unwrap_or(0_u64) << 10
}
