//! Clients that write rows with an expiry, take locks that expire, and increment counters on the server.

use super::workload::connect;
use crate::checkers::counter::{self, Increments};
use crate::checkers::expiry::{self, ExpiringRow, ExpiryBounds, ExpiryRead};
use crate::checkers::linearizability::Verdict;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_client::{Check, Client, Error};
use shkv_net::platform::{self, sim};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Prefix of the keys of rows that expire.
pub const EXPIRING_PREFIX: &str = "brief/";
/// Seeds that are multiples of this number have this workload.
const SEED_STEP: u64 = 2;
/// Largest difference between the clocks of two nodes, in milliseconds. The error of a node's clock changes with each start.
pub const CLOCK_SKEW_MS_MAX: u64 = 1_500;
/// Longest delay of an expiry, in milliseconds: the time for the leader to replicate the shard clock over slow disks and links.
const EXPIRY_DELAY_MS_MAX: u64 = 4_000;
/// Number of recent rows among which reads choose.
const RECENT_ROWS: usize = 8;
/// Longest pause between two calls.
const PAUSE_MS_MAX: u64 = 100;
/// Number of counters, and of locks.
const KEYS_OF_KIND: usize = 3;

/// The clients' shared state and the history of their calls.
#[derive(Default)]
pub struct ExpiryWorkload {
    history: Mutex<ExpiryHistory>,
    numbers: AtomicU64,
    stop: AtomicBool,
    workers: AtomicU64,
}

#[derive(Default)]
struct ExpiryHistory {
    rows: BTreeMap<String, (ExpiringRow, Vec<ExpiryRead>)>,
    /// Rows that were overwritten without an expiry.
    permanent: BTreeSet<String>,
    sums: [Increments; KEYS_OF_KIND],
    done: u64,
}

/// Returns whether a row expires unless a client overwrites it.
#[must_use]
pub fn expires(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(EXPIRING_PREFIX.as_bytes())
        || key.starts_with(b"lock/")
        || (key.starts_with(b"again/") && value == b"briefly")
}

fn now_ms() -> u64 {
    sim::here().map_or(0, |host| host.elapsed_ms())
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl ExpiryWorkload {
    /// Returns whether a seed has this workload.
    #[must_use]
    pub fn is_in(seed: u64) -> bool {
        seed.is_multiple_of(SEED_STEP)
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

    /// Returns the number of acknowledged writes.
    #[must_use]
    pub fn done(&self) -> u64 {
        self.history.lock().done
    }

    /// Runs one client until [`Self::stop`].
    pub async fn run(self: Arc<Self>, addrs: Vec<String>) {
        self.workers.fetch_add(1, Ordering::Relaxed);
        let client = connect(&addrs).await;
        while !self.stop.load(Ordering::Relaxed) {
            match platform::rng().random_range(0..10) {
                0..2 => self.write_expiring(&client).await,
                2..6 => self.read(&client).await,
                6 => self.overwrite_expiring(&client).await,
                7 => self.lock(&client).await,
                _ => self.increment(&client).await,
            }
            let pause = platform::rng().random_range(0..PAUSE_MS_MAX);
            tokio::time::sleep(ms(pause)).await;
        }
        self.workers.fetch_sub(1, Ordering::Relaxed);
    }

    fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    /// Writes one row with an expiry, or two in one batch.
    async fn write_expiring(&self, client: &Client) {
        let (key, ttl) = (format!("{EXPIRING_PREFIX}{:06}", self.number()), platform::rng().random_range(50..4_000));
        let from = now_ms();
        let is_done = if platform::rng().random_bool(0.3) {
            let other = format!("{EXPIRING_PREFIX}{:06}", self.number());
            let both = client.txn().put(&key, "x").ttl(ms(ttl)).put(other, "y").ttl(ms(ttl));
            both.commit().await.is_ok()
        } else {
            client.put(&key, "x").ttl(ms(ttl)).await.is_ok()
        };
        if is_done {
            let row = ExpiringRow { written: (from, now_ms()), ttl };
            let mut history = self.history.lock();
            history.done += 1;
            history.rows.insert(key, (row, vec![]));
        }
    }

    async fn read(&self, client: &Client) {
        let key = {
            let history = self.history.lock();
            let newest: Vec<&String> = history.rows.keys().rev().take(RECENT_ROWS).collect();
            if newest.is_empty() {
                return;
            }
            newest[platform::rng().random_range(0..newest.len())].clone()
        };
        let from = now_ms();
        let found = match platform::rng().random_bool(0.5) {
            true => client.get(&key).await.map(|row| row.is_some()),
            false => client.get(&key).with_expiry().await.map(|row| row.is_some()),
        };
        if let Ok(found) = found
            && let Some((_, reads)) = self.history.lock().rows.get_mut(&key)
        {
            reads.push(ExpiryRead { at: (from, now_ms()), found });
        }
    }

    /// Writes a row with an expiry, and overwrites it without one, before or after it has expired. The new value must not expire.
    pub(super) async fn overwrite_expiring(&self, client: &Client) {
        let key = format!("again/{:06}", self.number());
        let ttl = platform::rng().random_range(100..1_500);
        if client.put(&key, "briefly").ttl(ms(ttl)).await.is_err() {
            return;
        }
        let pause = platform::rng().random_range(0..2 * ttl);
        tokio::time::sleep(ms(pause)).await;
        if client.put(&key, "for good").await.is_ok() {
            let mut history = self.history.lock();
            history.done += 1;
            history.permanent.insert(key);
        }
    }

    /// Takes a lock that expires, extends it, and releases it in half of the cases.
    async fn lock(&self, client: &Client) {
        let key = format!("lock/{}", platform::rng().random_range(0..KEYS_OF_KIND));
        let ttl = ms(platform::rng().random_range(50..900));
        let Ok(taken) = client.put(&key, self.number().to_string()).ttl(ttl).if_absent().await else { return };
        let is_held = Check::Version(taken.version);
        let held = client.change(&key).check(is_held).expire_after(ttl).await;
        if let Some(version) = held.ok().and_then(|held| held.version)
            && platform::rng().random_bool(0.5)
        {
            let _ = client.delete(&key).if_version(version).await; // otherwise the lock expires
        }
        self.history.lock().done += 1;
    }

    async fn increment(&self, client: &Client) {
        let at = platform::rng().random_range(0..KEYS_OF_KIND);
        let outcome = client.add(format!("sum/{at}"), 1).await;
        let mut history = self.history.lock();
        match outcome {
            Ok(_) => {
                history.sums[at].done += 1;
                history.done += 1;
            }
            Err(Error::Unknown { .. }) => history.sums[at].unknown += 1,
            Err(_) => {}
        }
    }

    /// Checks all histories. `found` holds the final rows, `pauses` the times during which rows of some shard could not expire.
    #[must_use]
    pub fn check(&self, found: &BTreeMap<Vec<u8>, Vec<u8>>, pauses: &[(u64, u64)]) -> Vec<String> {
        let history = self.history.lock();
        let mut violations = Vec::new();
        let mut report = |what: &str, verdict: Verdict| {
            if let Verdict::Invalid(why) = verdict {
                violations.push(format!("{what}: {why}"));
            }
        };
        let bounds = ExpiryBounds { clock_skew: CLOCK_SKEW_MS_MAX, delay_max: EXPIRY_DELAY_MS_MAX, pauses };
        for (key, (row, reads)) in &history.rows {
            report(key, expiry::check(row, reads, bounds));
        }
        for key in &history.permanent {
            if found.get(key.as_bytes()).is_none_or(|value| value != b"for good") {
                report(key, Verdict::Invalid("it was overwritten without an expiry, but has expired".into()));
            }
        }
        for (at, increments) in history.sums.iter().enumerate() {
            let key = format!("sum/{at}");
            let sum = found.get(key.as_bytes()).and_then(|value| std::str::from_utf8(value).ok()?.parse().ok());
            report(&key, counter::check(*increments, sum.unwrap_or(0)));
        }
        violations
    }
}
