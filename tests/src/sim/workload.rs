//! The main workload of a simulated cluster: registers, rows that are written once, and scans over both. Records the
//! history of all calls and checks it.

use super::backup_workload::Rows;
use super::batch_client::{AttemptError, RawClient};
use crate::checkers::linearizability::{Event, Verdict};
use crate::checkers::register::{self, Condition, Op, WriteReply};
use crate::checkers::scan::{self, ScanResult};
use crate::checkers::write_once::WriteOnceRows;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_client::{Client, ClientConfig, Error};
use shkv_net::platform;
use shkv_net::task::boxed;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Registers in use at the same time.
const ROWS: u64 = 5;
/// Writes after which new registers are used. Short histories keep the linearizability check fast.
const WRITES_PER_GENERATION: u64 = 60;
/// Largest limit of a scan.
const SCAN_LIMIT_MAX: u64 = 5;
/// Timeout of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest pause of a writer between two calls.
const PAUSE_MS_MAX: u64 = 30;
/// Read-only clients of each kind per host, and the longest pause between two of their calls.
const READERS: u64 = 2;
const READER_PAUSE_MS_MAX: u64 = 150;

/// The clients' shared state and the history of their calls.
#[derive(Default)]
pub struct Workload {
    /// Logical time of calls and returns. Exact, because a simulation runs in one thread.
    clock: AtomicU64,
    values: AtomicU64,
    stop: AtomicBool,
    stop_faults: AtomicBool,
    workers: AtomicU64,
    history: Mutex<OperationHistory>,
}

#[derive(Default)]
struct OperationHistory {
    registers: BTreeMap<String, Vec<Event<Op>>>,
    scans: Vec<ScanResult<String>>,
    write_once: WriteOnceRows,
    counts: Counts,
    violations: Vec<String>,
}

/// Number of operations by outcome and kind.
#[derive(Clone, Copy, Default, Debug)]
pub struct Counts {
    /// Acknowledged operations.
    pub done: u64,
    /// Writes of unknown outcome.
    pub unknown: u64,
    /// Operations that failed without an effect.
    pub failed: u64,
    /// Completed scans.
    pub scans: u64,
    /// Acknowledged batches.
    pub batches: u64,
    /// Admin commands that the cluster accepted.
    pub admin_commands: u64,
    /// Consistent snapshots of all rows.
    pub backups: u64,
}

impl Workload {
    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the numbers of operations so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.history.lock().counts
    }

    /// Marks the end of the fault phase: background jobs stop changing the cluster.
    pub fn stop_faults(&self) {
        self.stop_faults.store(true, Ordering::Relaxed);
    }

    /// Returns whether the fault phase is over.
    #[must_use]
    pub fn faults_stopped(&self) -> bool {
        self.stop_faults.load(Ordering::Relaxed)
    }

    /// Counts an accepted admin command.
    pub fn count_admin_command(&self) {
        self.history.lock().counts.admin_commands += 1;
    }

    /// Tells the clients to stop after their current call.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Returns the number of clients that are still running.
    #[must_use]
    pub fn running(&self) -> u64 {
        self.workers.load(Ordering::Relaxed)
    }

    /// Connects and runs `workers` writers and a few read-only clients until [`Self::stop`]. Never returns.
    pub async fn run(self: Arc<Self>, addrs: Vec<String>, workers: u64) {
        self.workers.fetch_add(workers + 2 * READERS, Ordering::Relaxed);
        let client = connect(&addrs).await;
        for _ in 0..workers {
            let (workload, client) = (self.clone(), client.clone());
            tokio::spawn(boxed(async move {
                while !workload.stop.load(Ordering::Relaxed) {
                    workload.run_one(&client).await;
                    let pause = platform::rng().random_range(0..PAUSE_MS_MAX);
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                }
                workload.workers.fetch_sub(1, Ordering::Relaxed);
            }));
        }
        for _ in 0..READERS {
            tokio::spawn(boxed(self.clone().run_reader(connect(&addrs).await)));
            tokio::spawn(boxed(self.clone().run_any_replica(RawClient::new(addrs.clone()))));
        }
        std::future::pending::<()>().await;
    }

    /// Reads through a separate client. Because this client never writes, it keeps a stale leader in its routes until that leader rejects a
    /// read.
    async fn run_reader(self: Arc<Self>, client: Client) {
        while !self.stop.load(Ordering::Relaxed) {
            match platform::rng().random_bool(0.3) {
                true => self.get(&client, self.any_register()).await,
                false => self.scan(&client).await,
            }
            let pause = platform::rng().random_range(0..READER_PAUSE_MS_MAX);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self.workers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Runs a client that only scans with a limit, until [`Self::stop`]. It keeps a stale leader until that rejects a merged page.
    pub(super) async fn run_limited_scans(self: Arc<Self>, addrs: Vec<String>) {
        self.workers.fetch_add(1, Ordering::Relaxed);
        let client = connect(&addrs).await;
        while !self.stop.load(Ordering::Relaxed) {
            self.scan_with_limit(&client, Some(SCAN_LIMIT_MAX)).await;
            tokio::time::sleep(Duration::from_millis(platform::rng().random_range(1..READER_PAUSE_MS_MAX))).await;
        }
        self.workers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Runs a client that only gets rows through one balancer, until [`Self::stop`].
    pub(super) async fn run_gets_through(self: Arc<Self>, balancer: String) {
        self.workers.fetch_add(1, Ordering::Relaxed);
        let config = ClientConfig { deadline: CALL_TIMEOUT, through_balancer: true, ..ClientConfig::default() };
        let client = connect_with(&[balancer], config).await;
        while !self.stop.load(Ordering::Relaxed) {
            self.get(&client, self.any_register()).await;
            tokio::time::sleep(Duration::from_millis(platform::rng().random_range(1..READER_PAUSE_MS_MAX))).await;
        }
        self.workers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Starts further clients that send their requests to random replicas.
    pub(super) async fn add_any_replica_clients(self: Arc<Self>, addrs: Vec<String>, count: u64) {
        self.workers.fetch_add(count, Ordering::Relaxed);
        for _ in 0..count {
            tokio::spawn(boxed(self.clone().run_any_replica(RawClient::new(addrs.clone()))));
        }
    }

    /// Sends reads and writes to random replicas, so that a new leader gets requests at once. All replies must be linearizable.
    async fn run_any_replica(self: Arc<Self>, mut sender: RawClient) {
        while !self.stop.load(Ordering::Relaxed) {
            let (row, from) = (self.any_register(), self.now());
            let deadline = tokio::time::Instant::now() + CALL_TIMEOUT;
            if platform::rng().random_bool(0.3) {
                let value = self.values.fetch_add(1, Ordering::Relaxed);
                let (answer, outcome) =
                    match sender.put_to_any_replica(row.as_bytes(), value.to_string(), deadline).await {
                        Ok(version) => (Some(WriteReply::Done(version, None)), CallOutcome::Done),
                        Err(AttemptError::Unknown) => (None, CallOutcome::Unknown),
                        Err(AttemptError::NotDone) => (None, CallOutcome::Failed),
                    };
                self.record(row, from, Op::Put(value, Condition::Always, answer), outcome);
            } else if let Some(found) = sender.get_from_any_replica(row.as_bytes(), deadline).await {
                let found = found.map(|(version, value)| (number(&value), version));
                self.record(row, from, Op::Get(found), CallOutcome::Done);
            }
            let pause = platform::rng().random_range(0..PAUSE_MS_MAX);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self.workers.fetch_sub(1, Ordering::Relaxed);
    }

    async fn run_one(&self, client: &Client) {
        match platform::rng().random_range(0..20) {
            0..14 => self.register(client).await,
            14..17 => self.write_once(client).await,
            _ => self.scan(client).await,
        }
    }

    /// Returns a random register of the current generation.
    fn any_register(&self) -> String {
        let generation = self.values.load(Ordering::Relaxed) / WRITES_PER_GENERATION;
        format!("register/{generation:06}/{}", platform::rng().random_range(0..ROWS))
    }

    async fn get(&self, client: &Client, row: String) {
        let from = self.now();
        let (op, outcome) = match client.get(&row).deadline(CALL_TIMEOUT).await {
            Ok(found) => (Op::Get(found.map(|row| (number(&row.value), row.version))), CallOutcome::Done),
            Err(_) => (Op::Get(None), CallOutcome::Failed), // a failed read has no result to check
        };
        self.record(row, from, op, outcome);
    }

    async fn register(&self, client: &Client) {
        let row = self.any_register();
        let kind = platform::rng().random_range(0..12);
        let from = self.now();
        let (op, outcome) = match kind {
            0..4 => return self.get(client, row).await,
            10.. => return self.compare_and_set(client, row).await,
            4..=8 => {
                let value = self.values.fetch_add(1, Ordering::Relaxed);
                let answer = client.put(&row, value.to_string()).deadline(CALL_TIMEOUT).await;
                let (answer, outcome) = write_outcome(&answer.map(|done| WriteReply::Done(done.version, None)));
                (Op::Put(value, Condition::Always, answer), outcome)
            }
            _ => {
                let answer = client.delete(&row).deadline(CALL_TIMEOUT).await;
                let (answer, outcome) =
                    write_outcome(&answer.map(|done| WriteReply::Done(done.version, Some(done.removed > 0))));
                (Op::Delete(Condition::Always, answer), outcome)
            }
        };
        self.record(row, from, op, outcome);
    }

    /// Reads a row and writes it on the condition that it is unchanged, expressed in a random form.
    async fn compare_and_set(&self, client: &Client, row: String) {
        let from = self.now();
        let Ok(found) = client.get(&row).deadline(CALL_TIMEOUT).await else { return };
        let found = found.map(|row| (number(&row.value), row.version));
        self.record(row.clone(), from, Op::Get(found), CallOutcome::Done);
        let condition = match (found, platform::rng().random_range(0..3)) {
            (None, _) => Condition::Absent,
            (Some((_, version)), 0) => Condition::Version(version),
            (Some((value, _)), 1) => Condition::Value(value),
            (Some(_), _) => Condition::Present,
        };
        let from = self.now();
        let (op, outcome) = if found.is_some() && platform::rng().random_bool(0.25) {
            let delete = client.delete(&row).deadline(CALL_TIMEOUT);
            let delete = match condition {
                Condition::Version(version) => delete.if_version(version),
                Condition::Value(value) => delete.if_value(value.to_string()),
                Condition::Always | Condition::Absent | Condition::Present => delete.if_present(),
            };
            let answer = delete.await.map(|done| WriteReply::Done(done.version, Some(done.removed > 0)));
            let (answer, outcome) = write_outcome(&answer);
            (Op::Delete(condition, answer), outcome)
        } else {
            let value = self.values.fetch_add(1, Ordering::Relaxed);
            let put = client.put(&row, value.to_string()).deadline(CALL_TIMEOUT);
            let put = match condition {
                Condition::Version(version) => put.if_version(version),
                Condition::Value(value) => put.if_value(value.to_string()),
                Condition::Present => put.if_present(),
                Condition::Always | Condition::Absent => put.if_absent(),
            };
            let (answer, outcome) = write_outcome(&put.await.map(|done| WriteReply::Done(done.version, None)));
            (Op::Put(value, condition, answer), outcome)
        };
        self.record(row, from, op, outcome);
    }

    fn record(&self, row: String, from: u64, op: Op, outcome: CallOutcome) {
        let until = self.now();
        let mut history = self.history.lock();
        history.count(outcome);
        let until = match outcome {
            CallOutcome::Done => Some(until),
            CallOutcome::Unknown => None,
            CallOutcome::Failed => return,
        };
        history.registers.entry(row).or_default().push(Event { op, from, until });
    }

    async fn write_once(&self, client: &Client) {
        let value = self.values.fetch_add(1, Ordering::Relaxed);
        let bytes = platform::rng().random_range(1..2000);
        let (key, value) = (format!("once/{value:08}"), format!("{value:0>bytes$}"));
        let answer = client.put(&key, value.clone()).deadline(CALL_TIMEOUT).await;
        let (_, outcome) = write_outcome(&answer.map(|done| WriteReply::Done(done.version, None)));
        let mut history = self.history.lock();
        history.count(outcome);
        match outcome {
            CallOutcome::Done => history.write_once.acknowledged(key, value),
            CallOutcome::Unknown => history.write_once.unknown(key, value),
            CallOutcome::Failed => {}
        }
    }

    async fn scan(&self, client: &Client) {
        // A scan with a limit takes another code path: the nodes merge the rows themselves.
        let limit = platform::rng().random_bool(0.7).then(|| platform::rng().random_range(1..=SCAN_LIMIT_MAX));
        self.scan_with_limit(client, limit).await;
    }

    async fn scan_with_limit(&self, client: &Client, limit: Option<u64>) {
        let generation = self.values.load(Ordering::Relaxed) / WRITES_PER_GENERATION;
        let (mut start, mut end) = (format!("register/{generation:06}/"), format!("register/{generation:06}0"));
        let reverse = platform::rng().random_bool(0.5);
        let from = self.now();
        let scan =
            client.scan(start.as_bytes().to_vec()..end.as_bytes().to_vec()).page_bytes(60).deadline(CALL_TIMEOUT);
        let scan = if reverse { scan.reverse() } else { scan };
        let mut rows = limit.map_or(scan.clone(), |limit| scan.limit(limit)).rows();
        let mut found = Vec::new();
        loop {
            match rows.next().await {
                Ok(Some(row)) => {
                    let key = String::from_utf8_lossy(&row.key).into_owned();
                    found.push((key, number(&row.value), row.version));
                }
                Ok(None) => break,
                Err(_) => return, // a failed read has no result to check
            }
        }
        let until = self.now();
        if limit == Some(found.len() as u64)
            && let Some((last, ..)) = found.last()
        {
            // The result covers the range only up to its last row.
            if reverse { start.clone_from(last) } else { end = format!("{last}\0") }
        }
        let mut history = self.history.lock();
        history.counts.scans += 1;
        history.scans.push(ScanResult { start, end, reverse, rows: found, from, until });
    }

    /// Returns the current logical time and the write-once rows acknowledged so far, for `record_snapshot`.
    #[must_use]
    pub fn begin_snapshot(&self) -> (u64, WriteOnceRows) {
        let write_once = self.history.lock().write_once.clone();
        (self.now(), write_once)
    }

    /// Records a consistent snapshot that was taken after `begin_snapshot` and before `until`.
    pub fn record_snapshot(&self, (from, write_once): (u64, WriteOnceRows), until: u64, rows: &Rows) {
        let once = rows.iter().filter(|(key, _)| key.starts_with(b"once/"));
        let once = once.map(|(key, (_, value))| (key.clone(), value.clone())).collect();
        let history = &mut *self.history.lock();
        history.counts.backups += 1;
        if let Verdict::Invalid(why) = write_once.check_acknowledged(&once) {
            history.violations.push(format!("backup: {why}"));
        }
        for (row, events) in &mut history.registers {
            let found = rows.get(row.as_bytes()).map(|(version, value)| (number(value), *version));
            events.push(Event { op: Op::Get(found), from, until: Some(until) });
        }
    }

    /// Reads all rows and adds them to the histories as final reads.
    ///
    /// # Errors
    /// If not all rows can be read.
    pub async fn read_all_rows(&self, addrs: &[String]) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Error> {
        let client = connect(addrs).await;
        let from = self.now();
        let keyspace = client.default_keyspace().with_pages(); // as the watchers see it
        let mut rows = keyspace.scan(..).prefix("").deadline(Duration::from_secs(30)).rows();
        let mut found = BTreeMap::new();
        let mut versions = BTreeMap::new();
        while let Some(row) = rows.next().await? {
            versions.insert(row.key.to_vec(), row.version);
            found.insert(row.key.to_vec(), row.value.to_vec());
        }
        let until = self.now();
        let mut history = self.history.lock();
        for (row, events) in &mut history.registers {
            let here = found.get(row.as_bytes()).zip(versions.get(row.as_bytes()));
            let op = Op::Get(here.map(|(value, version)| (number(value), *version)));
            events.push(Event { op, from, until: Some(until) });
        }
        Ok(found)
    }

    /// Checks all histories. `found` holds the final rows.
    #[must_use]
    pub fn check(&self, found: &BTreeMap<Vec<u8>, Vec<u8>>) -> Vec<String> {
        let history = &mut *self.history.lock();
        let mut violations = std::mem::take(&mut history.violations);
        for scanned in &history.scans {
            if let Verdict::Invalid(why) = scan::check(scanned) {
                violations.push(format!("scan: {why}"));
            }
            let keys = history.registers.keys().cloned().collect::<Vec<_>>();
            for (key, event) in scan::reads(scanned, keys.iter()) {
                history.registers.entry(key.clone()).or_default().push(event);
            }
        }
        for (row, events) in &history.registers {
            match register::check(events) {
                Verdict::Valid => {}
                Verdict::Invalid(why) => violations.push(format!("{row}: {why}\n{}", format_history(events))),
                Verdict::Undecided(why) => violations.push(format!("{row}: the checker cannot decide: {why}")),
            }
        }
        let once = found.iter().filter(|(key, _)| key.starts_with(b"once/"));
        let once = once.map(|(key, value)| (key.clone(), value.clone())).collect();
        if let Verdict::Invalid(why) = history.write_once.check(&once) {
            violations.push(format!("write-once rows: {why}"));
        }
        violations
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CallOutcome {
    Done,
    Unknown,
    Failed,
}

impl OperationHistory {
    fn count(&mut self, outcome: CallOutcome) {
        match outcome {
            CallOutcome::Done => self.counts.done += 1,
            CallOutcome::Unknown => self.counts.unknown += 1,
            CallOutcome::Failed => self.counts.failed += 1,
        }
    }
}

/// Classifies the result of a write. A failed write is left out of the history, so the checker fails if a read returns its value.
fn write_outcome(answer: &Result<WriteReply, Error>) -> (Option<WriteReply>, CallOutcome) {
    match answer {
        Ok(written) => (Some(*written), CallOutcome::Done),
        Err(Error::Condition { version, .. }) => (Some(WriteReply::Refused(*version)), CallOutcome::Done),
        Err(Error::Unknown { .. }) => (None, CallOutcome::Unknown),
        Err(_) => (None, CallOutcome::Failed),
    }
}

pub(super) async fn connect(addrs: &[String]) -> Client {
    connect_with(addrs, ClientConfig { deadline: CALL_TIMEOUT, ..ClientConfig::default() }).await
}

pub(super) async fn connect_with(addrs: &[String], config: ClientConfig) -> Client {
    loop {
        match Client::connect_with(addrs.iter().cloned(), config.clone()).await {
            Ok(client) => return client,
            Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
        }
    }
}

/// Formats a history for a failure message.
fn format_history(events: &[Event<Op>]) -> String {
    let mut events: Vec<&Event<Op>> = events.iter().collect();
    events.sort_by_key(|event| event.from);
    events.iter().map(|event| format!("  {:>6} to {:?}: {:?}\n", event.from, event.until, event.op)).collect()
}

fn number(value: &[u8]) -> u64 {
    std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).unwrap_or(u64::MAX)
}
