//! Keyspace notifications: a task per database turns its [`Feed`] into events.
//!
//! The change buffer has writes and removals of rows, not commands. It marks the removal of an expired row. Below
//! [`Feature::ExpiryMarks`], the task reads the expiry of every key instead: of existing keys in the background, and of a
//! written key when its change arrives. A removal after that time is reported as `expired`.

#![expect(clippy::disallowed_methods, reason = "starts tasks: one per watched database; reads the clock")]

use super::flags::KeyEvent;
use crate::HIDDEN_PREFIX;
use crate::storage::feed::Feed;
use bytes::Bytes;
use shkv_client::change_stream::Change;
use shkv_client::connection::{RequestOptions, RowRead};
use shkv_client::store::Store;
use shkv_net::task::boxed;
use shkv_proto::hashing::key_hash;
use shkv_proto::message::{Failure, Scan};
use shkv_proto::{Feature, KeyspaceId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The names of all events that are sent.
pub(super) const EVENT_NAMES: [&str; 8] = ["set", "hwrite", "lwrite", "swrite", "zwrite", "xwrite", "expired", "del"];
/// Timeout of a read of expiries.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before a failed watch starts again.
const PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of existing keys whose expiries are read together.
const KEYS_PER_READ_MAX: usize = 500;
/// Maximum number of expiries that are remembered per database, and of existing keys that are read.
const EXPIRIES_MAX: usize = 1 << 20;

/// Message of a task to the hub.
#[derive(Debug)]
pub(super) enum DatabaseUpdate {
    /// Events of a database, in order for each key.
    Events(usize, Vec<KeyEvent>),
    /// Events of this database may have been missed.
    Gap(usize),
}

/// The task of a database. Dropping it ends the task.
#[derive(Debug)]
pub(super) struct DatabaseWatch {
    /// Cancelled once all later changes are reported, as events or as a gap.
    pub(super) started: CancellationToken,
    _stop: DropGuard,
}

impl DatabaseWatch {
    /// Starts the task.
    pub(super) fn start(store: &Store, database: usize, updates: mpsc::Sender<DatabaseUpdate>) -> Self {
        let (started, stop) = (CancellationToken::new(), store.process().stop.child_token());
        let task = Task { store: store.clone(), database, updates, started: started.clone() };
        store.process().tasks.spawn(boxed(stop.clone().run_until_cancelled_owned(Box::pin(task.run()))));
        Self { started, _stop: stop.drop_guard() }
    }
}

struct Task {
    store: Store,
    database: usize,
    updates: mpsc::Sender<DatabaseUpdate>,
    started: CancellationToken,
}

impl Task {
    async fn run(self) {
        let _started = self.started.clone().drop_guard();
        loop {
            let Err(failure) = self.watch().await;
            tracing::warn!(%failure, database = self.database, "keyspace notifications were interrupted");
            self.started.cancel();
            tokio::time::sleep(PAUSE).await;
            self.send(DatabaseUpdate::Gap(self.database)).await;
        }
    }

    async fn watch(&self) -> Result<std::convert::Infallible, Failure> {
        let is_restart = self.started.is_cancelled();
        let has_marks = self.store.has(Feature::ExpiryMarks);
        let mut feed = Feed::open(&self.store, self.database).await?;
        if is_restart {
            self.send(DatabaseUpdate::Gap(self.database)).await; // for clients that have subscribed since the failure
        }
        self.started.cancel();
        let keyspace = loop {
            match feed.keyspace() {
                Some(keyspace) => break keyspace,
                None => drop(feed.next(true).await?),
            }
        };
        let mut expiries = Expiries::default();
        let all = Scan { keys_only: true, rows_max: KEYS_PER_READ_MAX as u32, ..Scan::range(keyspace, vec![], None) };
        let mut unread = (!has_marks).then_some(all);
        let mut scanned = 0;
        loop {
            let changes = feed.next(unread.is_none()).await?;
            if !changes.is_empty() {
                let events = match has_marks {
                    true => changes.iter().map(|change| event_of(change, change.is_expired)).collect(),
                    false => self.unmarked_events(keyspace, &changes, &mut expiries).await,
                };
                self.send(DatabaseUpdate::Events(self.database, events)).await;
            } else if let Some(scan) = unread.take() {
                let Ok(page) = self.store.scan(&scan, None, &RequestOptions::within(READ_TIMEOUT)).await else {
                    unread = Some(scan);
                    tokio::time::sleep(PAUSE).await;
                    continue;
                };
                scanned += page.rows.len();
                let rows = page.rows.into_iter().filter(|row| !row.key.starts_with(HIDDEN_PREFIX));
                let rows: Vec<_> = rows.map(|row| (row.key, row.version)).collect();
                for ((key, _), expiry) in rows.iter().zip(self.read_expiries(keyspace, &rows).await) {
                    // A known expiry belongs to a change that was reported. The scan may be ahead of the watch.
                    expiries.record_if_unknown(key, expiry);
                }
                unread = page.next.filter(|_| scanned < EXPIRIES_MAX).map(|next| scan.resumed(next));
            }
        }
    }

    /// Returns the events of changes that may lack their marks.
    async fn unmarked_events(
        &self,
        keyspace: KeyspaceId,
        changes: &[Change],
        expiries: &mut Expiries,
    ) -> Vec<KeyEvent> {
        let now = Instant::now();
        let written = changes.iter().filter(|change| change.value.is_some());
        let written: Vec<_> = written.map(|change| (change.key.clone(), change.version)).collect();
        let mut read = self.read_expiries(keyspace, &written).await.into_iter();
        let event = |change: &Change| {
            if change.value.is_some() {
                expiries.record(&change.key, read.next().unwrap_or(KeyExpiry::Unknown));
                return event_of(change, false);
            }
            let was_due = expiries.remove(&change.key, now) && change.txn.is_none();
            event_of(change, was_due || change.is_expired)
        };
        changes.iter().map(event).collect()
    }

    /// Reads the expiries of rows, each given by its key and version.
    async fn read_expiries(&self, keyspace: KeyspaceId, rows: &[(Bytes, u64)]) -> Vec<KeyExpiry> {
        let keys: Vec<Bytes> = rows.iter().map(|(key, _)| key.clone()).collect();
        let (mut expiries, began) = (vec![KeyExpiry::Unknown; rows.len()], Instant::now());
        let mut on_row = |index: usize, read: RowRead| {
            if read.row.as_ref().is_some_and(|row| row.version == rows[index].1) {
                expiries[index] =
                    read.ttl().and_then(|ttl| began.checked_add(ttl)).map_or(KeyExpiry::Never, KeyExpiry::At);
            }
            Ok(())
        };
        let options = RequestOptions::within(READ_TIMEOUT);
        if let Err(failure) = self.store.get_many(keyspace, &keys, true, &options, &mut on_row).await {
            tracing::debug!(%failure, "cannot read expiries for keyspace notifications");
        }
        expiries
    }

    async fn send(&self, update: DatabaseUpdate) {
        let _ = self.updates.send(update).await; // without a receiver, the task is about to be ended
    }
}

fn event_of(change: &Change, is_expired: bool) -> KeyEvent {
    let (class, name) = match &change.value {
        Some(value) => write_event(value),
        None if is_expired => (b'x', "expired"),
        None => (b'g', "del"),
    };
    debug_assert!(EVENT_NAMES.contains(&name), "{name} is not listed");
    KeyEvent { key: change.key.clone(), class, name }
}

/// Returns the class and the name of the event for a written row.
fn write_event(value: &[u8]) -> (u8, &'static str) {
    match crate::storage::encoding::CollectionType::of(value).map(|kind| kind.name()) {
        Some("hash") => (b'h', "hwrite"),
        Some("list") => (b'l', "lwrite"),
        Some("set") => (b's', "swrite"),
        Some("zset") => (b'z', "zwrite"),
        Some("stream") => (b't', "xwrite"),
        Some(_) | None => (b'$', "set"),
    }
}

/// The expiry of one version of a row.
#[derive(Clone, Copy, Debug)]
enum KeyExpiry {
    /// The row had changed again when it was read.
    Unknown,
    Never,
    At(Instant),
}

/// The expiries of keys, by the hashes of the keys.
#[derive(Debug, Default)]
struct Expiries(BTreeMap<u64, Instant>);

impl Expiries {
    /// Records the expiry after a write. If it is unknown, the previous one is kept, as most commands do.
    fn record(&mut self, key: &[u8], expiry: KeyExpiry) {
        match expiry {
            KeyExpiry::Unknown => {}
            KeyExpiry::Never => drop(self.0.remove(&key_hash(key))),
            KeyExpiry::At(at) => {
                self.0.remove(&key_hash(key));
                if self.0.len() < EXPIRIES_MAX {
                    self.0.insert(key_hash(key), at);
                }
            }
        }
    }

    fn record_if_unknown(&mut self, key: &[u8], expiry: KeyExpiry) {
        if !self.0.contains_key(&key_hash(key)) {
            self.record(key, expiry);
        }
    }

    /// Removes a key. Returns whether it had expired at `now`.
    fn remove(&mut self, key: &[u8], now: Instant) -> bool {
        self.0.remove(&key_hash(key)).is_some_and(|at| at <= now)
    }
}
