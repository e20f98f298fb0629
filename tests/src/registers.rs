//! Clients of real clusters that read, write and delete a few rows without a pause, and record a history for the register checker.
//!
//! Rows are used only for a short time, so that each has a short history: writes of unknown outcome may take effect at any later time, and
//! many of them make the check slow.

#![expect(
    clippy::disallowed_methods,
    clippy::expect_used,
    reason = "tests start tasks, read the clock, and panic on failure"
)]

use crate::checkers::linearizability::{Event, Verdict};
use crate::checkers::register::{self, Condition, Op, WriteReply};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use shkv_client::{Client, Error};
use shkv_net::task::boxed;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Rows in use at the same time.
const ROWS: u64 = 6;
/// How long a set of rows is in use before the clients switch to new rows.
const GENERATION_TIME: Duration = Duration::from_millis(700);
/// Timeout of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Shortest gap between two acknowledgements that counts as unavailability.
const UNAVAILABLE_MIN: Duration = Duration::from_millis(500);

/// Running clients.
pub struct Registers {
    shared: Arc<RegisterRun>,
    workers: Vec<JoinHandle<()>>,
}

struct RegisterRun {
    started: Instant,
    stop: AtomicBool,
    values: AtomicU64,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    rows: BTreeMap<String, Vec<Event<Op>>>,
    operations: u64,
    unknown: u64,
    failed: u64,
    last: Duration,
    longest_gap: Duration,
    unavailable: Duration,
}

/// The results of all clients.
#[derive(Debug)]
pub struct Report {
    /// Acknowledged operations.
    pub operations: u64,
    /// Writes of unknown outcome.
    pub unknown: u64,
    /// Operations that failed without an effect.
    pub failed: u64,
    /// Number of rows that were checked.
    pub rows: usize,
    /// Longest time without an acknowledgement.
    pub longest_gap: Duration,
    /// Sum of all gaps of at least half a second between two acknowledgements.
    pub unavailable: Duration,
    /// Time since the clients started.
    pub duration: Duration,
    /// Descriptions of the rows whose history is not linearizable.
    pub violations: Vec<String>,
}

impl Report {
    /// Returns the report as JSON, with the number of faults by kind.
    #[must_use]
    pub fn json(&self, seed: u64, faults: &BTreeMap<String, u32>) -> serde_json::Value {
        serde_json::json!({
            "seed": seed,
            "secs": self.duration.as_secs_f64(),
            "operations": self.operations,
            "unknown": self.unknown,
            "not_done": self.failed,
            "rows_judged": self.rows,
            "violations": self.violations.len(),
            "faults": faults,
            "faults_total": faults.values().sum::<u32>(),
            "unavailable_ms": self.unavailable.as_millis() as u64,
            "longest_gap_ms": self.longest_gap.as_millis() as u64,
        })
    }

    /// Prints the report as text and, in the last line, as JSON. Panics if there are violations.
    pub fn print_and_assert(&self, seed: u64, faults: &BTreeMap<String, u32>) {
        let kinds: Vec<String> = faults.iter().map(|(fault, count)| format!("{count} {fault}")).collect();
        println!(
            "seed {seed}, {:.0?}: {} operations acknowledged on {} rows",
            self.duration, self.operations, self.rows
        );
        println!("  {} of unknown outcome, {} failed", self.unknown, self.failed);
        println!("  {} faults: {}", faults.values().sum::<u32>(), kinds.join(", "));
        println!("  no acknowledgement for {:.1?} in total, {:.1?} at most", self.unavailable, self.longest_gap);
        println!("  {} violations", self.violations.len());
        println!("{}", self.json(seed, faults));
        assert!(self.violations.is_empty(), "seed {seed}:\n{}", self.violations.join("\n"));
    }
}

impl Registers {
    /// Starts `depth` concurrent callers for each of the clients.
    #[must_use]
    pub fn start(clients: &[Client], depth: u64, seed: u64) -> Self {
        let shared = Arc::new(RegisterRun {
            started: Instant::now(),
            stop: AtomicBool::new(false),
            values: AtomicU64::new(1),
            results: Mutex::default(),
        });
        let numbered = (0..).zip(clients.iter().flat_map(|client| (0..depth).map(move |_| client)));
        let workers = numbered.map(|(number, client)| {
            let (client, shared) = (client.clone(), shared.clone());
            let rng = SmallRng::seed_from_u64(seed ^ (number << 32));
            tokio::spawn(boxed(async move { shared.work(&client, rng).await }))
        });
        Self { workers: workers.collect(), shared }
    }

    /// Returns the number of acknowledged operations so far.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.shared.results.lock().operations
    }

    /// Waits until `more` further operations have been acknowledged.
    pub async fn progress(&self, more: u64) {
        let wanted = self.operations() + more;
        let event = format!("{wanted} operations are acknowledged");
        crate::wait_for(&event, async || self.operations(), |operations| *operations >= wanted).await;
    }

    /// Stops the clients and checks the history of every row.
    pub async fn check(self) -> Report {
        self.shared.stop.store(true, Ordering::Relaxed);
        for worker in self.workers {
            worker.await.expect("a worker does not panic");
        }
        let results = std::mem::take(&mut *self.shared.results.lock());
        let violations = results.rows.iter().filter_map(|(row, events)| match register::check(events) {
            Verdict::Valid => None,
            Verdict::Invalid(why) => Some(format!("{row}: {why}\n{}", format_history(events))),
            Verdict::Undecided(why) => Some(format!("{row}: the checker cannot decide: {why}")),
        });
        Report {
            operations: results.operations,
            unknown: results.unknown,
            failed: results.failed,
            rows: results.rows.len(),
            longest_gap: results.longest_gap,
            unavailable: results.unavailable,
            duration: self.shared.started.elapsed(),
            violations: violations.collect(),
        }
    }
}

/// Formats a history for a failure message.
fn format_history(events: &[Event<Op>]) -> String {
    let mut events: Vec<&Event<Op>> = events.iter().collect();
    events.sort_by_key(|event| event.from);
    events.iter().map(|event| format!("  {:>12} to {:?}: {:?}\n", event.from, event.until, event.op)).collect()
}

impl RegisterRun {
    fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    async fn work(&self, client: &Client, mut rng: SmallRng) {
        while !self.stop.load(Ordering::Relaxed) {
            let generation = self.started.elapsed().as_millis() / GENERATION_TIME.as_millis();
            let row = format!("register/{generation:06}/{}", rng.random_range(0..ROWS));
            let from = self.now();
            let call = match rng.random_range(0..10) {
                0..5 => self.get(client, &row).await,
                5..9 => self.put(client, &row).await,
                _ => self.delete(client, &row).await,
            };
            let until = self.now();
            let mut results = self.results.lock();
            match call {
                CallResult::Done(op) => {
                    results.acknowledged(Duration::from_nanos(until));
                    results.rows.entry(row).or_default().push(Event { op, from, until: Some(until) });
                }
                CallResult::Unknown(op) => {
                    results.unknown += 1;
                    results.rows.entry(row).or_default().push(Event { op, from, until: None });
                }
                CallResult::Failed => results.failed += 1,
            }
        }
    }

    async fn get(&self, client: &Client, row: &str) -> CallResult {
        match client.get(row).deadline(CALL_TIMEOUT).await {
            Ok(found) => CallResult::Done(Op::Get(found.map(|row| (number(&row.value), row.version)))),
            Err(_) => CallResult::Failed, // a failed read has no result to check
        }
    }

    async fn put(&self, client: &Client, row: &str) -> CallResult {
        let value = self.values.fetch_add(1, Ordering::Relaxed);
        let answer = client.put(row, value.to_string()).deadline(CALL_TIMEOUT).await;
        classify(&answer.map(|done| WriteReply::Done(done.version, None)), |answer| {
            Op::Put(value, Condition::Always, answer)
        })
    }

    async fn delete(&self, client: &Client, row: &str) -> CallResult {
        let answer = client.delete(row).deadline(CALL_TIMEOUT).await;
        classify(&answer.map(|done| WriteReply::Done(done.version, Some(done.removed > 0))), |answer| {
            Op::Delete(Condition::Always, answer)
        })
    }
}

impl Results {
    fn acknowledged(&mut self, now: Duration) {
        self.operations += 1;
        let gap = now.saturating_sub(self.last);
        self.last = self.last.max(now);
        self.longest_gap = self.longest_gap.max(gap);
        if gap >= UNAVAILABLE_MIN {
            self.unavailable += gap;
        }
    }
}

enum CallResult {
    Done(Op),
    Unknown(Op),
    Failed,
}

/// Classifies the result of a write. A failed write is left out of the history, so the checker fails if a read returns its value.
fn classify(answer: &Result<WriteReply, Error>, op: impl Fn(Option<WriteReply>) -> Op) -> CallResult {
    match answer {
        Ok(written) => CallResult::Done(op(Some(*written))),
        Err(Error::Unknown { .. }) => CallResult::Unknown(op(None)),
        Err(_) => CallResult::Failed,
    }
}

fn number(value: &[u8]) -> u64 {
    std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).expect("the clients write only numbers")
}
