//! The tasks that keep the table current: one for the changes of each database that clients track, and its timers.
//!
//! A feed waits silently while a shard is unreachable. So the task also asks each shard for its revision every second,
//! and treats the feed as interrupted unless it reaches these revisions in time.

#![expect(clippy::disallowed_methods, reason = "starts tasks: one per tracked database; reads the clock")]

use super::table::{FeedState, Key, Table};
use crate::commands::collections::field_expiry::FieldExpiryOp;
use crate::commands::command::Command;
use crate::executor::{Executor, Transaction};
use crate::resp::reply::Reply;
use crate::storage::collections::expiring::first_field_expiry;
use crate::storage::feed::{Feed, is_visible, swapped};
use crate::storage::names;
use crate::{DATABASES, HIDDEN_PREFIX};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use shkv_client::change_stream::{Change, ChangesPage, Source, Span};
use shkv_client::connection::RequestOptions;
use shkv_net::memory::Pool;
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::keys::prefix_end;
use shkv_proto::message::{Changes, Consistency, Failure, Scan};
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Timeout of the start of a feed. The first tracked read of a database waits for it.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum time between two checks of a feed, and between two starts.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a check, including its interval. A change that one check has just missed is covered by the next, so a cache
/// is stale for at most twice this time.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// Time without clients after which a feed stops.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);
/// Pause after which a check looks again at a feed that is behind.
const BEHIND_PAUSE: Duration = Duration::from_millis(20);
/// Interval at which timers are checked.
const TICK: Duration = Duration::from_millis(100);
/// Interval at which a feed looks for new prefixes.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// Number of rows in a page of the search for expiring fields.
const SEARCHED_ROWS_MAX: u32 = 1_000;
/// After a page, the search pauses for this many times the page's duration.
const SEARCH_REST_FACTOR: u32 = 9;
/// Maximum number of hashes whose expired fields are removed concurrently.
const RECLAIMED_HASHES_MAX: usize = 256;
/// Maximum number of expired fields that one transaction removes.
const RECLAIMED_FIELDS_MAX: usize = 256;

/// The tracking of a balancer.
#[derive(Debug)]
pub(crate) struct Tracking {
    /// Lock order: before the locks of connections.
    pub(super) table: Mutex<Table>,
    /// The id of the next tracker.
    pub(super) next_id: AtomicU64,
    /// By database.
    progress: [Mutex<Progress>; DATABASES.len()],
    executor: Arc<Executor>,
    /// Notified when a feed leaves [`FeedState::Starting`].
    started: Notify,
    has_timers: AtomicBool,
}

/// The changes that were applied to the table.
#[derive(Debug, Default)]
struct Progress {
    keyspace: Option<KeyspaceId>,
    /// The position of the feed in each shard. It does not follow revisions without a visible change.
    positions: BTreeMap<ShardId, u64>,
    /// The revisions that the last check has reached.
    checked: BTreeMap<ShardId, u64>,
}

impl Tracking {
    /// Creates the state, which takes up to half of the memory for subscriptions. It has no tasks until a client needs them.
    pub(crate) fn new(executor: Arc<Executor>, subscription_bytes: Arc<Semaphore>) -> Arc<Self> {
        let table = Mutex::new(Table::new(subscription_bytes, Pool::RedisSubscriptions.bytes() / 2));
        Arc::new(Self {
            table,
            next_id: AtomicU64::new(0),
            progress: Default::default(),
            executor,
            started: Notify::new(),
            has_timers: AtomicBool::new(false),
        })
    }

    /// Invalidates all keys of all clients.
    pub(crate) fn flush(&self) {
        self.table.lock().flush();
    }

    /// Starts the feeds of databases for the client `id`, and waits until each is complete or has failed.
    pub(super) async fn start_feeds(self: &Arc<Self>, id: u64, databases: std::ops::Range<usize>) {
        if !self.has_timers.swap(true, Ordering::Relaxed) {
            self.spawn(self.clone().run_timers());
        }
        for database in databases.clone() {
            if self.table.lock().need_feed(id, database) {
                self.spawn(self.clone().run_feed(database));
            }
        }
        loop {
            let started = self.started.notified();
            if databases.clone().all(|database| self.table.lock().feed(database) != FeedState::Starting) {
                return;
            }
            if self.executor.store.process().stop.run_until_cancelled(started).await.is_none() {
                return;
            }
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let process = self.executor.store.process();
        process.tasks.spawn(boxed(process.stop.clone().run_until_cancelled_owned(Box::pin(task))));
    }

    fn set_feed(&self, database: usize, state: FeedState) {
        self.table.lock().set_feed(database, state);
        self.started.notify_waiters();
    }

    /// Follows the changes of a database, again after each failure, until no client needs them.
    async fn run_feed(self: Arc<Self>, database: usize) {
        let follow = async {
            loop {
                let began = Instant::now();
                let Err(failure) = self.follow(database).await;
                if self.table.lock().feed(database) != FeedState::Interrupted {
                    tracing::warn!(%failure, database, "invalidates the caches of Redis clients: changes may be missed");
                }
                self.set_feed(database, FeedState::Interrupted);
                sleep_until(began + CHECK_INTERVAL).await;
            }
        };
        let stop_when_idle = async {
            loop {
                sleep(IDLE_TIME_MAX).await;
                let mut table = self.table.lock();
                if !table.is_feed_needed(database) {
                    return table.set_feed(database, FeedState::Stopped);
                }
            }
        };
        tokio::select! { // a feed that is stopped needs no further changes
            biased;
            () = stop_when_idle => {}
            () = follow => {}
        }
    }

    async fn follow(&self, database: usize) -> Result<Infallible, Failure> {
        let opened = timeout(OPEN_TIMEOUT, Feed::open(&self.executor.store, database)).await;
        let mut feed = opened.map_err(|_| late())??;
        let progress = &self.progress[database];
        *progress.lock() =
            Progress { keyspace: feed.keyspace(), positions: feed.positions(), checked: BTreeMap::new() };
        self.set_feed(database, FeedState::Complete);
        let apply = async {
            loop {
                self.apply(database, &feed.next(true).await?);
                let mut progress = progress.lock();
                progress.keyspace = feed.keyspace();
                progress.positions = feed.positions();
            }
        };
        let check = async {
            loop {
                let checked =
                    timeout(CHECK_TIMEOUT, self.check(database, CHECK_INTERVAL)).await.map_err(|_| late())??;
                progress.lock().checked = checked;
            }
        };
        let search = async {
            loop {
                let keyspace = progress.lock().keyspace;
                match keyspace.and_then(|keyspace| Some((keyspace, self.table.lock().begin_search(database)?))) {
                    Some((keyspace, prefix)) => self.search_expiring_fields(database, keyspace, &prefix).await,
                    None => sleep(SEARCH_INTERVAL).await,
                }
            }
        };
        tokio::select! { // the arms end only with a failure, which invalidates everything
            biased;
            failed = check => failed,
            failed = apply => failed,
            failed = search => failed,
        }
    }

    fn apply(&self, database: usize, changes: &[Change]) {
        let mut table = self.table.lock();
        table.apply(database, changes);
        for Change { key, value, .. } in changes {
            value.iter().for_each(|value| time_fields(&mut table, database, key, value));
        }
    }

    /// Sets the timers of the hashes that were written before their prefix was tracked, or while the feed was interrupted.
    async fn search_expiring_fields(&self, database: usize, keyspace: KeyspaceId, prefix: &Bytes) {
        let mut scan =
            Scan { rows_max: SEARCHED_ROWS_MAX, ..Scan::range(keyspace, prefix.to_vec(), prefix_end(prefix)) };
        while self.table.lock().is_search_needed(database, prefix) {
            let began = Instant::now();
            let Ok(page) = self.executor.store.scan(&scan, None, &RequestOptions::within(CHECK_TIMEOUT)).await else {
                sleep(CHECK_INTERVAL).await; // if the failure lasts, the check ends the feed
                continue;
            };
            for row in page.rows.iter().filter(|row| !row.key.starts_with(HIDDEN_PREFIX)) {
                time_fields(&mut self.table.lock(), database, &row.key, &row.value);
            }
            let Some(next) = page.next else { return };
            scan = scan.resumed(next);
            sleep(began.elapsed() * SEARCH_REST_FACTOR).await;
        }
    }

    /// Waits a moment for the changes before this call, so that a new prefix causes no messages about them.
    pub(super) async fn skip_earlier_changes(&self) {
        let is_followed = |database: &usize| {
            self.table.lock().feed(*database) == FeedState::Complete
                && self.progress[*database].lock().keyspace.is_some()
        };
        let checks = (0..DATABASES.len()).filter(is_followed).map(|database| self.check(database, Duration::ZERO));
        let _ = timeout(CHECK_INTERVAL, join_all(checks)).await; // the messages are unnecessary, but not wrong
    }

    /// Waits until all changes before this call were applied, and at least for `time_min`. Returns the revisions of the shards
    /// up to which they were.
    async fn check(&self, database: usize, time_min: Duration) -> Result<BTreeMap<ShardId, u64>, Failure> {
        let store = &self.executor.store;
        let next = Instant::now() + time_min;
        let progress = &self.progress[database];
        let known = progress.lock().keyspace;
        let checked = progress.lock().checked.clone();
        let keyspace = names::confirm(store, (database, b""), &RequestOptions::within(CHECK_TIMEOUT)).await?;
        if known.is_some() && known != keyspace {
            return Err(swapped());
        }
        let Some(keyspace) = keyspace else {
            sleep_until(next).await;
            return Ok(checked);
        };
        let shards = store.shards(keyspace, &Span::default())?;
        if checked.keys().any(|shard| !shards.contains(shard)) {
            return Err(resharded()); // a row that has expired is not copied, so no shard reports its removal
        }
        let current = try_join_all(shards.iter().map(|shard| self.changes(keyspace, *shard, None))).await?;
        sleep_until(next).await;
        if progress.lock().keyspace != Some(keyspace) {
            return Err(swapped());
        }
        let wait = async |shard: ShardId, revision: u64| {
            let mut reached = checked.get(&shard).copied().unwrap_or(0);
            loop {
                reached = reached.max(progress.lock().positions.get(&shard).copied().unwrap_or(0));
                if reached >= revision {
                    return Ok::<_, Failure>((shard, revision));
                }
                let page = self.changes(keyspace, shard, Some(reached)).await?;
                let is_missing = |change: &Change| is_visible(change) && change.version <= revision;
                if page.first > reached || page.upto <= reached || page.changes.iter().any(is_missing) {
                    sleep(BEHIND_PAUSE).await;
                } else {
                    reached = page.upto;
                }
            }
        };
        let reached = try_join_all(shards.iter().zip(current).map(|(shard, page)| wait(*shard, page.upto))).await?;
        Ok(reached.into_iter().collect())
    }

    async fn changes(&self, keyspace: KeyspaceId, shard: ShardId, after: Option<u64>) -> Result<ChangesPage, Failure> {
        let consistency = Consistency::Linearizable;
        let request = Changes { keyspace, start: vec![], end: None, after, wait: false, bytes_max: 0, consistency };
        let page = self.executor.store.changes(shard, request, 2 * CHECK_TIMEOUT).await?;
        if page.is_over { Err(resharded()) } else { Ok(page) }
    }

    async fn run_timers(self: Arc<Self>) {
        let keys = async {
            loop {
                sleep(TICK).await;
                self.table.lock().expire_keys(Instant::now());
            }
        };
        let fields = async {
            loop {
                let due = std::iter::from_fn(|| self.table.lock().pop_field_timer(Some(Instant::now())));
                let due: Vec<Key> = due.take(RECLAIMED_HASHES_MAX).collect();
                if join_all(due.into_iter().map(|key| self.expire_fields(key))).await.len() < RECLAIMED_HASHES_MAX {
                    sleep(TICK).await;
                }
            }
        };
        tokio::join!(keys, fields);
    }

    /// Removes the expired fields of a hash. The change invalidates it at all balancers, and has the next expiry.
    async fn expire_fields(&self, key: Key) {
        let op = FieldExpiryOp::Reclaim { count_max: RECLAIMED_FIELDS_MAX };
        let transaction = Transaction::of(key.0, Command::FieldExpiry { key: key.1.clone(), op });
        match self.executor.execute(transaction, RequestOptions::within(CHECK_INTERVAL)).await {
            Ok(Some(committed)) if matches!(committed.replies[..], [Reply::Int(1..)]) => {}
            Ok(_) | Err(_) => self.table.lock().invalidate(&key),
        }
    }
}

/// Sets the timer of a hash with expiring fields and a tracked prefix. Its clients may read through other connections.
fn time_fields(table: &mut Table, database: usize, key: &[u8], value: &Bytes) {
    if let Some(at_ms) = first_field_expiry(value).filter(|_| table.has_prefix_of(key)) {
        let ttl = Duration::from_millis(at_ms.saturating_sub(platform::unix_time().as_millis() as u64));
        let key = (database, Bytes::copy_from_slice(key)); // it is a slice of a page
        table.set_field_timer(&key, ttl, Instant::now());
    }
}

fn late() -> Failure {
    Failure::Busy { retry_after_ms: 0, text: "the changes of the database do not arrive in time".into() }
}

fn resharded() -> Failure {
    Failure::aborted("the keyspace was resharded")
}
