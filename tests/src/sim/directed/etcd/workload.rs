//! The clients of the etcd scenario, and their checks.

use super::gateway::{Watch, all_keys, call, decode, encode, items, number};
use super::history::{EMPTY_REVISION, History};
use futures_util::future::{join_all, join3};
use parking_lot::Mutex;
use rand::RngExt;
use serde_json::{Value, json};
use shkv_net::platform;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const WRITERS: usize = 3;
/// Number of keys that they share.
const KEYS: u32 = 6;
/// Pause between the calls of a client.
const PAUSE: Duration = Duration::from_millis(60);
const LEASE_TTL: Duration = Duration::from_secs(2);
/// The time to live less the largest difference between the rates of simulated clocks.
const LEASE_TIME_MIN: Duration = Duration::from_millis(1_900);
/// Number of times that a lease is renewed, and the pause before each.
const RENEWALS: usize = 4;
const RENEWAL_PAUSE: Duration = Duration::from_millis(400);
/// Number of watchers that start below a compaction. Only in a few is the history read later than the revision.
const CANCELLED_WATCHERS: u32 = 40;
/// The value of each put of a transaction that must be refused.
const REFUSED: &str = "refused";
/// The gRPC code of a write that is refused because a disk is full.
const NO_SPACE: i64 = 8;

/// The clients, and what they have observed.
#[derive(Default)]
pub(super) struct EtcdClients {
    addrs: [String; 2],
    is_stopped: AtomicBool,
    /// Whether a compaction has cancelled a watcher.
    has_met_compaction: AtomicBool,
    /// The highest revision in any response.
    revision_seen: AtomicI64,
    /// The values of each acknowledged write, by its revision. A delete has an empty one.
    written: Mutex<BTreeMap<i64, Vec<String>>>,
    /// The values of the writes that were refused because a disk was full.
    without_space: Mutex<BTreeSet<String>>,
    /// The results of reads of all keys, with their revisions.
    reads: Mutex<Vec<(i64, Vec<Value>)>>,
    watched: Mutex<Vec<History>>,
    violations: Mutex<Vec<String>>,
}

fn put(key: &str, value: &str, lease: i64) -> Value {
    json!({ "request_put": { "key": encode(key), "value": encode(value), "lease": lease } })
}

fn revision_of(response: &Value) -> i64 {
    number(&response["header"]["revision"])
}

impl EtcdClients {
    pub(super) fn new(addrs: [String; 2]) -> Self {
        Self { addrs, ..Self::default() }
    }

    pub(super) fn has_written(&self) -> bool {
        !self.written.lock().is_empty()
    }

    pub(super) fn has_lacked_space(&self) -> bool {
        !self.without_space.lock().is_empty()
    }

    pub(super) fn has_met_compaction(&self) -> bool {
        self.has_met_compaction.load(Ordering::Relaxed)
    }

    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub(super) fn violations(&self) -> Vec<String> {
        self.violations.lock().iter().take(10).map(|text| format!("etcd: {text}")).collect()
    }

    fn is_running(&self) -> bool {
        !self.is_stopped.load(Ordering::Relaxed)
    }

    fn report(&self, text: String) {
        self.violations.lock().push(text);
    }

    fn random_addr(&self) -> &str {
        &self.addrs[platform::rng().random_range(0..2)]
    }

    /// Sends a call to a random balancer, and checks that the revision has not decreased.
    async fn call(&self, path: &str, request: &Value) -> Option<Value> {
        let seen = self.revision_seen.load(Ordering::Relaxed);
        let mut response = call(self.random_addr(), path, request).await?;
        let response = response.get_mut("result").map(Value::take).unwrap_or(response);
        if response.get("header").is_some() && revision_of(&response) < seen {
            self.report(format!("the revision has decreased from {seen}: {response}"));
        }
        self.revision_seen.fetch_max(revision_of(&response), Ordering::Relaxed);
        Some(response)
    }

    async fn call_until_answered(&self, path: &str, request: &Value) -> Value {
        loop {
            match self.call(path, request).await {
                Some(response) => return response,
                None => sleep(PAUSE).await,
            }
        }
    }

    /// Runs all clients until they are stopped.
    pub(super) async fn run(self: Arc<Self>) {
        let writers = join_all((0..WRITERS).map(|writer| self.write(writer)));
        join3(writers, self.hold_leases(), join_all([self.watch(), self.watch()])).await;
    }

    async fn write(&self, writer: usize) {
        for count in (0..).take_while(|_| self.is_running()) {
            sleep(PAUSE).await;
            // An event stores the old value as a patch if both are long and similar. Otherwise it omits a long new one.
            let short = format!("{writer}.{count} ");
            let value = match count % 4 {
                0 => short,
                1 => short.repeat(32),
                _ => format!("{short:<130}"),
            };
            let first = platform::rng().random_range(0..KEYS);
            let [key, other] = [first, (first + 1) % KEYS].map(|number| format!("key{number}"));
            let read = json!({ "request_range": all_keys(json!({})) });
            let (ops, values) = match count % 5 {
                0 => (vec![put(&key, &value, 0)], vec![value]),
                1 | 2 => (vec![put(&key, &value, 0), put(&other, &value, 0), read], vec![value.clone(), value]),
                3 => (vec![json!({ "request_delete_range": { "key": encode(&key) } })], vec![String::new()]),
                _ => (vec![put(&key, REFUSED, 0), put(&other, REFUSED, -1)], vec![]),
            };
            let Some(response) = self.call("kv/txn", &json!({ "success": ops })).await else { continue };
            // Deletes must succeed on a full disk.
            if response["code"] == NO_SPACE && !values.contains(&String::new()) {
                self.without_space.lock().extend(values);
                continue;
            }
            let (revision, results) = (revision_of(&response), items(&response["responses"]));
            if values.is_empty() != response.get("error").is_some() {
                self.report(format!("{ops:?} has the response {response}"));
            }
            let has_written = results.first().is_some_and(|result| {
                result.get("response_put").is_some() || result["response_delete_range"].get("deleted").is_some()
            });
            if has_written && let Some(earlier) = self.written.lock().insert(revision, values) {
                self.report(format!("revision {revision} names {ops:?}, and the write of {earlier:?}"));
            }
            if let Some(result) = results.get(2) {
                self.reads.lock().push((revision, items(&result["response_range"]["kvs"]).to_vec()));
            }
        }
    }

    /// Creates leases with two keys, renews each for a while, and waits until it ends.
    async fn hold_leases(&self) {
        for lease in (1..).take_while(|_| self.is_running()) {
            let mut renewed = Instant::now();
            // A repeated grant is refused, but the lease then also began after the first one was sent.
            let grant = json!({ "ID": lease, "TTL": LEASE_TTL.as_secs() });
            if self.call_until_answered("lease/grant", &grant).await["code"] == NO_SPACE {
                sleep(PAUSE).await;
                continue;
            }
            let puts = ["lease/a", "lease/b"].map(|key| put(key, &format!("lease{lease}"), lease));
            self.call("kv/txn", &json!({ "success": puts })).await;
            for round in 0.. {
                let is_renewal = round < RENEWALS;
                sleep(if is_renewal { RENEWAL_PAUSE } else { 2 * PAUSE }).await;
                let sent = Instant::now();
                let path = if is_renewal { "lease/keepalive" } else { "lease/timetolive" };
                let Some(response) = self.call(path, &json!({ "ID": lease })).await else { continue };
                if number(&response[if is_renewal { "TTL" } else { "grantedTTL" }]) == 0 {
                    if renewed.elapsed() < LEASE_TIME_MIN {
                        self.report(format!("a lease has ended early, {:?} after its renewal", renewed.elapsed()));
                    }
                    break;
                }
                renewed = if is_renewal { sent } else { renewed };
            }
        }
    }

    /// Follows all keys and requests progress. After a failure, resumes as etcd's own client does.
    async fn watch(&self) {
        let mut history = History::default();
        while self.is_running() {
            if let Err(text) = self.follow(&mut history, |_| self.is_running()).await {
                return self.report(text);
            }
            sleep(PAUSE).await;
        }
        self.watched.lock().push(history);
    }

    /// Adds the events of one stream to a history, for as long as `continues` holds.
    async fn follow(&self, history: &mut History, continues: impl Fn(&History) -> bool) -> Result<(), String> {
        let Some(mut watch) = Watch::start(self.random_addr(), history.last_revision() + 1).await else {
            return Ok(());
        };
        while continues(history)
            && let Some(response) = watch.next().await
        {
            let events = items(&response["events"]);
            history.add(events)?;
            self.has_met_compaction.fetch_or(response.get("compact_revision").is_some(), Ordering::Relaxed);
            if response["watch_id"] == "-1" && revision_of(&response) != history.last_revision() {
                let last = history.last_revision();
                return Err(format!("an event follows the progress, or precedes it: {response} after revision {last}"));
            }
            if response["watch_id"] != "-1" {
                watch.send(&json!({ "progress_request": {} })).await;
            }
        }
        Ok(())
    }

    /// Reads the whole history, and compares it with all that the clients have observed. If a full disk has compacted
    /// it, uses the longest one that a watcher has received.
    pub(super) async fn check_history(self: Arc<Self>) -> History {
        let current = self.call_until_answered("kv/range", &all_keys(json!({}))).await;
        let mut last = revision_of(&current);
        self.reads.lock().push((last, items(&current["kvs"]).to_vec()));
        let mut history = History::default();
        while history.last_revision() < last && !self.has_met_compaction() {
            if let Err(text) = self.follow(&mut history, |history| history.last_revision() < last).await {
                self.report(text);
                return history;
            }
        }
        if self.has_met_compaction() {
            self.watched.lock().iter_mut().for_each(History::end_before_compacted_revision);
            history = self.watched.lock().iter().max_by_key(|it| it.last_revision()).cloned().unwrap_or_default();
            last = history.last_revision();
        }
        // The fault of a refused transaction comes first, because it causes others.
        let is_refused = |value: &String| value == REFUSED || self.without_space.lock().contains(value);
        if history.0.keys().any(|revision| history.values(*revision).iter().any(is_refused)) {
            self.report("a refused transaction has written".into());
        }
        for (revision, values) in self.written.lock().iter().filter(|(revision, _)| **revision <= last) {
            if history.values(*revision) != *values {
                self.report(format!(
                    "the history has {:?} at revision {revision}, not {values:?}",
                    history.values(*revision)
                ));
            }
        }
        for watched in self.watched.lock().iter() {
            if let Some(other) =
                watched.0.range(..=last).find(|(revision, events)| history.0.get(revision) != Some(events))
            {
                self.report(format!("the history differs from the events that a watcher has received: {other:?}"));
            }
        }
        if items(&current["kvs"]).iter().any(|kv| decode(&kv["key"]).starts_with("lease/")) {
            self.report(format!("a key has outlived its lease: {current}"));
        }
        for (revision, kvs) in self.reads.lock().iter().filter(|(revision, _)| *revision <= last) {
            self.compare(&history, *revision, kvs);
        }
        if !self.has_met_compaction() {
            self.check_past(&history, EMPTY_REVISION).await;
        }
        history
    }

    fn compare(&self, history: &History, revision: i64, kvs: &[Value]) {
        match history.state_at(revision) {
            Ok(state) if state == kvs => {}
            Ok(state) => self.report(format!("the history has {state:?} at revision {revision}, but a read {kvs:?}")),
            Err(text) => self.report(text),
        }
    }

    /// Reads some revisions from `first` on.
    async fn check_past(&self, history: &History, first: i64) {
        for revision in (first..history.last_revision()).step_by(7) {
            let response = self.call_until_answered("kv/range", &all_keys(json!({ "revision": revision }))).await;
            self.compare(history, revision, items(&response["kvs"]));
        }
    }

    /// Checks that a watcher of compacted revisions gets no progress, even if it has requested that before its end.
    async fn check_cancelled_watcher(&self, delay: Duration) {
        sleep(delay).await;
        if let Err(text) = self.follow(&mut History::default(), |_| true).await {
            self.report(text);
        }
    }

    /// Compacts the first half of the history.
    pub(super) async fn compact(self: Arc<Self>, history: Arc<History>) {
        self.call_until_answered("kv/compaction", &json!({ "revision": history.last_revision() / 2 })).await;
    }

    /// Checks that the second half of the history is whole, and that the first is refused.
    pub(super) async fn check_compacted(self: Arc<Self>, history: Arc<History>) {
        let compacted = history.last_revision() / 2;
        self.check_past(&history, compacted).await;
        let refused = self.call_until_answered("kv/range", &all_keys(json!({ "revision": compacted - 1 }))).await;
        if refused["code"] != 11 {
            self.report(format!("a compacted revision was read: {refused}"));
        }
        join_all((0..CANCELLED_WATCHERS).map(|number| self.check_cancelled_watcher(PAUSE * number))).await;
        let mut again =
            History(history.0.range(..compacted).map(|(revision, events)| (*revision, events.clone())).collect());
        let is_incomplete = |again: &History| again.last_revision() < history.last_revision();
        while is_incomplete(&again) && self.follow(&mut again, is_incomplete).await.is_ok() {}
        // The compacted revision has lost its old values.
        let without_old = |(revision, events): (&i64, &Vec<Value>)| {
            let new_part = |event: &Value| if *revision == compacted { event["kv"].clone() } else { event.clone() };
            events.iter().map(new_part).collect::<Vec<_>>()
        };
        if !history.0.iter().map(without_old).eq(again.0.range(..=history.last_revision()).map(without_old)) {
            self.report("the history from the compacted revision on has changed".into());
        }
    }
}
