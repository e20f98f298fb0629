//! Clients that watch rows, and the check that all of them observe the same changes.
//!
//! Some use the client library and maintain a copy of the rows, which must equal the final rows. Others poll random replicas for the next
//! changes of a shard, a few at a time, so that each page continues where another replica's page ended. If one client observes a change, it
//! must be in every page that covers its revision.

use super::batch_client::RawClient;
use super::expiry_workload::expires;
use super::workload::connect;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_client::WatchEvent;
use shkv_client::collections::hidden::is_page_row;
use shkv_net::platform;
use shkv_proto::ShardId;
use shkv_proto::changes_page::ChangesPage;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Longest pause between two polls.
const POLL_PAUSE_MS_MAX: u64 = 250;
/// Timeout of a poll.
const POLL_TIMEOUT: Duration = Duration::from_millis(900);
/// Maximum number of reported violations.
const VIOLATIONS_MAX: usize = 10;

/// A watcher's copy of the rows: version and value by key.
type Rows = BTreeMap<Vec<u8>, (u64, Vec<u8>)>;

/// All watching clients, and what they have observed.
#[derive(Default)]
pub struct WatchWorkload {
    history: Mutex<WatchHistory>,
    events: AtomicU64,
    resets: AtomicU64,
}

#[derive(Default)]
struct WatchHistory {
    /// Each key's changes by version, from all clients.
    changes: BTreeMap<Vec<u8>, BTreeMap<u64, Option<Vec<u8>>>>,
    /// Shard by key, as observed by polls.
    shard_by_key: BTreeMap<Vec<u8>, ShardId>,
    /// History of each polling client.
    pollers: Vec<PollerHistory>,
    /// For each library client: its copy of the rows, and whether it has received the whole initial state.
    rows: Vec<(Rows, bool)>,
    /// A key and two of its versions that a watch reported in succession.
    consecutive: Vec<(Vec<u8>, u64, u64)>,
    violations: Vec<String>,
}

#[derive(Default)]
struct PollerHistory {
    seen: BTreeSet<(ShardId, u64)>,
    /// Ranges of revisions that its pages cover: shard, last revision before the range, last revision in it.
    complete: Vec<(ShardId, u64, u64)>,
}

impl WatchHistory {
    fn report(&mut self, text: String) {
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(text);
        }
    }

    /// Records a change, which must be the same for all clients that observe it.
    fn record_change(&mut self, key: &[u8], version: u64, value: Option<&[u8]>) {
        let first_report = self.changes.entry(key.to_vec()).or_default().entry(version);
        let first_report = first_report.or_insert_with(|| value.map(<[u8]>::to_vec)).clone();
        if first_report.as_deref() != value {
            let key = String::from_utf8_lossy(key).into_owned();
            self.report(format!(
                "watch: {key} at version {version} is {first_report:?} for one client and {value:?} for another"
            ));
        }
    }
}

impl WatchWorkload {
    /// Runs a library client and a polling client until the host ends.
    pub async fn run(self: Arc<Self>, addrs: Vec<String>) {
        tokio::join!(self.watch_by_library(&addrs), self.poll_any_replica(RawClient::new(addrs.clone())));
    }

    async fn watch_by_library(&self, addrs: &[String]) {
        let client_id = {
            let mut history = self.history.lock();
            history.rows.push((Rows::new(), false));
            history.rows.len() - 1
        };
        let client = connect(addrs).await;
        loop {
            // Rows as they are stored, as the polls return them.
            let mut events = client.default_keyspace().with_pages().watch(..).initial().events();
            self.history.lock().rows[client_id] = (Rows::new(), false);
            loop {
                match events.next().await {
                    Ok(event) => self.record_event(client_id, event),
                    Err(shkv_client::Error::Refused { .. }) => break, // an older release without watches; start over
                    Err(_) => {}
                }
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    fn record_event(&self, client_id: usize, event: WatchEvent) {
        let history = &mut *self.history.lock();
        match event {
            WatchEvent::Ready => history.rows[client_id].1 = true,
            WatchEvent::Change(change) => {
                self.events.fetch_add(1, Ordering::Relaxed);
                let (key, version) = (change.key.to_vec(), change.version);
                history.record_change(&key, version, change.value.as_deref());
                let rows = &mut history.rows[client_id].0;
                let before = rows.get(&key).map(|(version, _)| *version);
                match change.value {
                    Some(value) => drop(rows.insert(key.clone(), (version, value.to_vec()))),
                    None => drop(rows.remove(&key)),
                }
                if let Some(before) = before {
                    if before >= version {
                        let key = String::from_utf8_lossy(&key).into_owned();
                        history
                            .report(format!("watch: version {version} of {key} was reported after version {before}"));
                    } else {
                        history.consecutive.push((key, before, version));
                    }
                }
            }
            _ => {
                self.resets.fetch_add(1, Ordering::Relaxed);
                history.rows[client_id] = (Rows::new(), false);
            }
        }
    }

    async fn poll_any_replica(&self, mut sender: RawClient) {
        let client_id = {
            let mut history = self.history.lock();
            history.pollers.push(PollerHistory::default());
            history.pollers.len() - 1
        };
        let mut positions: BTreeMap<ShardId, u64> = BTreeMap::new();
        loop {
            let key = format!("{}", platform::rng().random_range(0..1_000));
            let at = |shard| positions.get(&shard).copied().unwrap_or(0);
            let deadline = tokio::time::Instant::now() + POLL_TIMEOUT;
            if let Some((shard, after, answer)) = sender.changes_from_any_replica(key.as_bytes(), at, deadline).await {
                positions.insert(shard, self.record_page(client_id, shard, after, answer));
            }
            let pause = platform::rng().random_range(0..POLL_PAUSE_MS_MAX);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    /// Records a page. Returns the revision after which the next page starts.
    fn record_page(&self, client_id: usize, shard: ShardId, after: u64, answer: ChangesPage) -> u64 {
        if answer.first > after {
            return answer.first; // the replica has evicted the changes in between
        }
        let history = &mut *self.history.lock();
        for change in answer.changes {
            if change.version <= after || change.version > answer.upto {
                history.report(format!(
                    "watch: version {} of shard {shard} is outside of its page's range",
                    change.version
                ));
            }
            if !history.pollers[client_id].seen.insert((shard, change.version)) {
                history.report(format!("watch: version {} of shard {shard} was reported twice", change.version));
            }
            history.record_change(&change.key, change.version, change.value.as_deref());
            history.shard_by_key.insert(change.key.to_vec(), shard);
        }
        history.pollers[client_id].complete.push((shard, after, answer.upto));
        answer.upto
    }

    /// Returns the numbers of events and of restarted watches.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        (self.events.load(Ordering::Relaxed), self.resets.load(Ordering::Relaxed))
    }

    /// Returns whether the copies of all library clients equal the final rows.
    #[must_use]
    pub fn match_rows(&self, found: &BTreeMap<Vec<u8>, Vec<u8>>) -> bool {
        self.difference(found).is_none()
    }

    /// Describes the first difference between a client's copy and the final rows. Rows that may have expired are ignored.
    #[must_use]
    pub fn difference(&self, found: &BTreeMap<Vec<u8>, Vec<u8>>) -> Option<String> {
        let history = self.history.lock();
        history.rows.iter().find_map(|(rows, is_ready)| {
            let differs = |key: &&Vec<u8>| {
                let (watched, stored) = (rows.get(*key).map(|(_, value)| value), found.get(*key));
                let may_have_gone = watched.or(stored).is_some_and(|value| expires(key, value));
                // The sweep may delete unused pages after the final rows were read.
                let last_change = history.changes.get(*key).and_then(|changes| changes.values().next_back());
                let is_swept = is_page_row(key) && watched.is_none() && last_change == Some(&None);
                watched != stored && !may_have_gone && !is_swept
            };
            let key = rows.keys().chain(found.keys()).find(differs);
            let text = key.map(|key| {
                let (key, watched) = (String::from_utf8_lossy(key).into_owned(), rows.get(key));
                format!("a watch reports {key} as {watched:?}, the final rows differ")
            });
            text.or_else(|| (!is_ready).then(|| "a watch does not receive its initial state".into()))
        })
    }

    /// Checks that no page and no watch has omitted a change that another client observed.
    #[must_use]
    pub fn check(&self) -> Vec<String> {
        let history = &mut *self.history.lock();
        let mut violations = std::mem::take(&mut history.violations);
        let mut by_shard: BTreeMap<(ShardId, u64), &Vec<u8>> = BTreeMap::new();
        for (key, versions) in &history.changes {
            if let Some(shard) = history.shard_by_key.get(key) {
                by_shard.extend(versions.keys().map(|version| ((*shard, *version), key)));
            }
        }
        for PollerHistory { seen, complete } in &history.pollers {
            for (shard, after, upto) in complete {
                let all = by_shard.range((*shard, after + 1)..=(*shard, (*upto).max(after + 1)));
                for ((_, version), key) in all.filter(|(position, _)| position.1 <= *upto && !seen.contains(position)) {
                    let key = String::from_utf8_lossy(key);
                    violations.push(format!(
                        "watch: version {version} of {key} is missing from {after} to {upto} of shard {shard}"
                    ));
                }
            }
        }
        for (key, before, version) in &history.consecutive {
            if let Some(between) = history.changes[key].range(before + 1..*version).next() {
                let key = String::from_utf8_lossy(key);
                violations.push(format!(
                    "watch: {key} was reported at versions {before} and {version}, but not at {}",
                    between.0
                ));
            }
        }
        violations.truncate(VIOLATIONS_MAX);
        violations
    }
}
