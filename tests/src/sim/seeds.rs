//! Runs many seeds on several threads, sums up their results, and saves the seeds that fail.

use super::backup_workload::BACKUPS_FROM;
use super::cluster::RAFT_ONLY_FROM;
use super::combined::COMBINED_FROM;
use super::faults::FaultCounts;
use super::redis_workload::REDIS_FROM;
use super::reshard_workload::RESHARDS_FROM;
use super::run::{SeedReport, Setup, run};
use super::swap_workload::SWAPS_FROM;
use parking_lot::Mutex;
use shkv_node::inspect::{Bug, ThreadTimer};
use std::collections::BTreeMap;
use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

/// Timeout of a seed, without the time in which its thread waits for a processor. Most seeds take two seconds, so a seed
/// that takes this long is in an endless loop or a deadlock.
const SEED_TIMEOUT: Duration = Duration::from_secs(300);

/// The first seed of each workload of clusters with random faults. Each has at least 2^32 seeds.
pub const WORKLOADS_FROM: [u64; 7] =
    [0, RESHARDS_FROM, REDIS_FROM, SWAPS_FROM, COMBINED_FROM, BACKUPS_FROM, RAFT_ONLY_FROM];

/// The summed results of many seeds.
#[derive(Default, Debug)]
pub struct Summary {
    /// Number of seeds.
    pub seeds: u64,
    /// Simulated milliseconds.
    pub simulated_ms: u64,
    /// Injected faults by kind.
    pub faults: FaultCounts,
    /// How often each crash point and noteworthy event was reached.
    pub reached: BTreeMap<&'static str, u64>,
    /// Number of crashes by the operation that they interrupted.
    pub crashes: BTreeMap<&'static str, u64>,
    /// Acknowledged operations.
    pub operations: u64,
    /// Seeds that violated guarantees, with the violations.
    pub failed: Vec<(u64, Vec<String>)>,
}

impl Summary {
    /// Adds the result of a seed.
    pub fn add(&mut self, report: &SeedReport) {
        self.seeds += 1;
        self.simulated_ms += report.simulated_ms;
        self.operations += report.counts.done + report.counts.batches;
        let pairs = [
            (&mut self.faults, &report.faults),
            (&mut self.reached, &report.reached),
            (&mut self.crashes, &report.crashes),
        ];
        for (total, counts) in pairs {
            for (name, count) in counts {
                *total.entry(name).or_default() += count;
            }
        }
        if !report.violations.is_empty() {
            self.failed.push((report.seed, report.violations.clone()));
        }
    }

    /// Returns the number of injected faults of all kinds.
    #[must_use]
    pub fn total_faults(&self) -> u64 {
        self.faults.values().sum()
    }
}

/// Returns the command that repeats a seed.
#[must_use]
pub fn repeat_command(seed: u64, bug: Option<Bug>) -> String {
    let bug = bug.map_or_else(String::new, |bug| format!(" --plant {bug:?}"));
    format!("cargo run --profile sim -p shkv-tests --bin simulate -- --seed {seed}{bug}")
}

/// The file with the seeds that have found a bug.
const SEEDS_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/seeds.txt");

/// Returns the seeds that have found a bug. The long test in `cli/tests/it/simulations/fault.rs` repeats them.
#[must_use]
pub fn saved_seeds() -> Vec<u64> {
    let text = std::fs::read_to_string(SEEDS_FILE).unwrap_or_default();
    text.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect()
}

/// Adds a failed seed to the file, unless it is there already.
///
/// # Errors
/// If the file cannot be written.
pub fn save_seed(report: &SeedReport) -> std::io::Result<()> {
    if saved_seeds().contains(&report.seed) {
        return Ok(());
    }
    let mut file = std::fs::OpenOptions::new().append(true).create(true).open(SEEDS_FILE)?;
    let what = report.violations.first().and_then(|violation| violation.lines().next()).unwrap_or_default();
    writeln!(file, "{} {what}", report.seed)
}

/// Runs seeds on several threads until all are done or `should_continue` returns false, and calls `on_report` with each result. Exits the
/// process if a seed exceeds `SEED_TIMEOUT`, after printing the command that repeats it.
pub fn run_many(
    seeds: impl Iterator<Item = u64> + Send,
    threads: usize,
    bug: Option<Bug>,
    should_continue: impl Fn(&Summary) -> bool + Sync,
    on_report: impl Fn(&SeedReport) + Sync,
) -> Summary {
    run_each(seeds, |seed| run(Setup { seed, bug, lines: false }), (threads, bug), should_continue, on_report)
}

/// Like [`run_many`], but calls `run_seed` for each seed.
pub fn run_each(
    seeds: impl Iterator<Item = u64> + Send,
    run_seed: impl Fn(u64) -> SeedReport + Sync,
    (threads, bug): (usize, Option<Bug>),
    should_continue: impl Fn(&Summary) -> bool + Sync,
    on_report: impl Fn(&SeedReport) + Sync,
) -> Summary {
    let (seeds, summary, may_continue) = (Mutex::new(seeds), Mutex::new(Summary::default()), AtomicU64::new(1));
    let running = Mutex::new(BTreeMap::new());
    let run_seeds = || {
        while may_continue.load(Ordering::Relaxed) == 1 {
            let Some(seed) = seeds.lock().next() else { return };
            running.lock().insert(seed, ThreadTimer::start());
            let report = run_seed(seed);
            running.lock().remove(&seed);
            on_report(&report);
            let mut summary = summary.lock();
            summary.add(&report);
            if !should_continue(&summary) {
                may_continue.store(0, Ordering::Relaxed);
            }
        }
    };
    let (done, ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let running = &running;
        scope.spawn(move || exit_on_stuck_seed(running, bug, &ended));
        let workers: Vec<_> = (1..threads.max(1)).map(|_| scope.spawn(run_seeds)).collect();
        run_seeds();
        for worker in workers {
            worker.join().expect("panics of simulated processes are caught and reported as violations");
        }
        drop(done);
    });
    summary.into_inner()
}

/// Exits the process if a seed exceeds its timeout.
fn exit_on_stuck_seed(running: &Mutex<BTreeMap<u64, ThreadTimer>>, bug: Option<Bug>, ended: &mpsc::Receiver<()>) {
    while ended.recv_timeout(Duration::from_secs(1)) == Err(mpsc::RecvTimeoutError::Timeout) {
        let stuck = running.lock().iter().find(|(_, timer)| timer.elapsed() > SEED_TIMEOUT).map(|(seed, _)| *seed);
        if let Some(seed) = stuck {
            // The test harness would capture the output of `eprintln!`, and lose it at the exit.
            let _ =
                writeln!(std::io::stderr(), "seed {seed} does not finish; to repeat it: {}", repeat_command(seed, bug));
            std::process::exit(1);
        }
    }
}
