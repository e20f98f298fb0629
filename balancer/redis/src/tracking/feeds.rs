//! The tasks that keep the table current: one for the changes of each database that clients track, and its timers.
//!
//! A feed is late by milliseconds, and waits silently while a shard is unreachable. So the task also checks it every
//! second: it asks each shard for its revision, and reads the changes that are missing. The check before a reply covers
//! only the shards with cached keys, and first asks with one request per node which of them were written.

#![expect(clippy::disallowed_methods, reason = "starts tasks: one per tracked database; reads the clock")]

use super::progress::Progress;
use super::table::{FeedState, Key, Table};
use crate::commands::collections::field_expiry::FieldExpiryOp;
use crate::commands::command::Command;
use crate::executor::{Executor, Transaction};
use crate::resp::reply::Reply;
use crate::storage::collections::expiring::first_field_expiry;
use crate::storage::feed::{Feed, is_visible, swapped};
use crate::storage::names::{self, Resolved};
use crate::{DATABASES, HIDDEN_PREFIX};
use bytes::Bytes;
use futures_util::future::{join_all, try_join, try_join_all};
use parking_lot::Mutex;
use shkv_client::change_stream::{Change, ChangesPage, Source};
use shkv_client::connection::RequestOptions;
use shkv_net::budget::Budget;
use shkv_net::distance::PeerTime;
use shkv_net::platform::notify::Notifier;
use shkv_net::task::boxed;
use shkv_net::{agreed_time, platform};
use shkv_proto::access::Caller;
use shkv_proto::keys::prefix_end;
use shkv_proto::message::{Changes, Consistency, Failure, Scan};
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// Timeout of the start of a feed. The first tracked read of a database waits for it.
const OPEN_TIMEOUT: PeerTime = PeerTime::new(Duration::from_secs(2), 12);
/// Maximum pause between two checks of a feed, and minimum time between two starts.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a check. A change that one check has just missed is covered by the next, so the cache of an idle client is
/// stale for at most twice this time and a pause.
const CHECK_TIMEOUT: PeerTime = PeerTime::new(Duration::from_millis(2_500), 12);
/// Time for which a reply waits for a check. Then it follows the invalidation of all keys.
const REPLY_DELAY_MAX: PeerTime = PeerTime::new(Duration::from_secs(1), 10);
/// Time without clients after which a feed stops.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);
/// Pause after which a check looks again at a feed that has yet to find its new database.
const BEHIND_PAUSE: Duration = Duration::from_millis(5);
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
    checks: [Checks; DATABASES.len()],
    executor: Arc<Executor>,
    /// Notified when a feed leaves [`FeedState::Starting`].
    started: Notify,
    has_timers: AtomicBool,
}

/// The checks of a database's feed. One runs at a time, and serves all replies that were ready before its start.
#[derive(Debug, Default)]
struct Checks {
    /// `None` until the database exists. Lock order: before the table.
    progress: Mutex<Option<Progress>>,
    started: AtomicU64,
    /// The number of the last check that has succeeded.
    passed: AtomicU64,
    requested: Notify,
    /// Whether the next check must have [`CheckScope::All`].
    needs_all: AtomicBool,
    /// Notified when a check has succeeded, or the feed has changed its state.
    ended: Notifier,
}

/// The shards that a check covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CheckScope {
    /// Also those without cached keys, whose positions would otherwise fall out of the change buffer.
    All,
    /// Those with cached keys. A key that is tracked later is covered by the check before its own reply.
    Cached,
}

impl Tracking {
    /// Creates the state, which takes up to half of the memory for subscriptions. It has no tasks until a client needs them.
    pub(crate) fn new(executor: Arc<Executor>, subscription_bytes: &Budget) -> Arc<Self> {
        let table = Mutex::new(Table::new(subscription_bytes, subscription_bytes.limit() / 2));
        Arc::new(Self {
            table,
            next_id: AtomicU64::new(0),
            checks: Default::default(),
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
        self.checks[database].ended.notify();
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

    async fn follow(&self, database: usize) -> Result<!, Failure> {
        let opened = timeout(OPEN_TIMEOUT.get(), Feed::open(&self.executor.store, database)).await;
        let mut feed = opened.map_err(|_| late())??;
        let Checks { progress, started, passed, requested, needs_all, ended } = &self.checks[database];
        let start_of = |feed: &Feed| {
            let routes = feed.keyspace().map(|keyspace| (keyspace, self.executor.store.routes()));
            self.table.lock().set_routes(database, routes.clone());
            routes.map(|(keyspace, routes)| Progress::new(keyspace, routes))
        };
        *progress.lock() = start_of(&feed);
        self.apply(database, vec![], feed.positions());
        self.set_feed(database, FeedState::Complete);
        let apply = async {
            loop {
                let changes = feed.next(true).await?;
                if self.keyspace(database).is_none() {
                    *progress.lock() = start_of(&feed);
                }
                self.apply(database, changes, feed.positions());
            }
        };
        let check = async {
            let mut all_due = Instant::now() + CHECK_INTERVAL;
            loop {
                let _ = timeout_at(all_due, requested.notified()).await; // a check follows in either case
                let number = started.fetch_add(1, Ordering::SeqCst) + 1;
                let is_all = needs_all.swap(false, Ordering::SeqCst) || Instant::now() >= all_due;
                let scope = if is_all { CheckScope::All } else { CheckScope::Cached };
                timeout(CHECK_TIMEOUT.get(), self.check(database, scope)).await.map_err(|_| late())??;
                if is_all {
                    all_due = Instant::now() + CHECK_INTERVAL;
                }
                passed.store(number, Ordering::SeqCst);
                ended.notify();
            }
        };
        let search = async {
            loop {
                let keyspace = self.keyspace(database);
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

    fn keyspace(&self, database: usize) -> Option<KeyspaceId> {
        self.checks[database].progress.lock().as_ref().map(|progress| progress.keyspace)
    }

    /// Applies the changes up to `positions` that the table lacks.
    fn apply(&self, database: usize, mut changes: Vec<Change>, positions: BTreeMap<ShardId, u64>) {
        let mut progress = self.checks[database].progress.lock();
        let Some(progress) = &mut *progress else { return };
        progress.advance(&mut changes, positions);
        let mut table = self.table.lock();
        table.apply(database, &changes);
        for Change { key, value, .. } in &changes {
            value.iter().for_each(|value| time_fields(&mut table, database, key, value));
        }
    }

    /// Sets the timers of the hashes that were written before their prefix was tracked, or while the feed was interrupted.
    async fn search_expiring_fields(&self, database: usize, keyspace: KeyspaceId, prefix: &Bytes) {
        let mut scan =
            Scan { rows_max: SEARCHED_ROWS_MAX, ..Scan::range(keyspace, prefix.to_vec(), prefix_end(prefix)) };
        while self.table.lock().is_search_needed(database, prefix) {
            let began = Instant::now();
            let Ok(page) = self.executor.store.scan(&scan, None, &RequestOptions::within(CHECK_TIMEOUT.get())).await
            else {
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
        let existing = (0..DATABASES.len()).filter(|database| self.keyspace(*database).is_some());
        let checks = join_all(existing.map(|database| {
            self.checks[database].needs_all.store(true, Ordering::SeqCst);
            self.wait_for_check(database)
        }));
        let _ = timeout(REPLY_DELAY_MAX.get(), checks).await; // the messages are unnecessary, but not wrong
    }

    /// Waits until all keys that have changed before this call are invalidated, for a reply to the client `id`. That
    /// includes the keys of other connections, because a pool shares one cache.
    pub(super) async fn catch_up(&self, id: u64) {
        let cached = {
            let table = self.table.lock();
            Vec::from_iter((0..DATABASES.len()).filter(|database| table.is_cached(*database)))
        };
        if cached.is_empty() || platform::has_fault(platform::FAULT_REPLIES_OVERTAKE) {
            return;
        }
        let store = &self.executor.store;
        let options = RequestOptions::within(REPLY_DELAY_MAX.get());
        // Prefixes apply to all databases. One read of the map shows for all of them that they are still missing.
        let is_missing = |database: &usize| {
            self.keyspace(*database).is_none()
                && Resolved::cached(store, *database).is_some_and(|it| it.keyspace.is_none())
        };
        let has_map = cached.iter().any(is_missing) && store.catch_up(&options).await.is_ok();
        let check = |database: usize| async move {
            let checked = timeout_at(options.deadline, self.wait_for_check(database)).await;
            checked.inspect_err(|_| self.table.lock().invalidate_database(database))
        };
        let checked =
            join_all(cached.into_iter().filter(|database| !has_map || !is_missing(database)).map(check)).await;
        let mut table = self.table.lock();
        table.expire_keys(Instant::now());
        if checked.contains(&Ok(false)) {
            table.invalidate_prefixes(id); // no single keys are tracked without a feed
        }
    }

    /// Waits for a check that starts after this call. Returns `false` if the feed is not complete.
    async fn wait_for_check(&self, database: usize) -> bool {
        let Checks { started, passed, requested, ended, .. } = &self.checks[database];
        let mut ended = ended.subscribe();
        let earlier = started.load(Ordering::SeqCst);
        requested.notify_one();
        while self.table.lock().feed(database) == FeedState::Complete {
            if passed.load(Ordering::SeqCst) > earlier {
                return true;
            }
            ended.changed().await;
        }
        false
    }

    /// Applies all changes of some shards before this call.
    async fn check(&self, database: usize, scope: CheckScope) -> Result<(), Failure> {
        let store = &self.executor.store;
        let options = RequestOptions::within(CHECK_TIMEOUT.get());
        let confirm = || names::confirm(store, (database, b""), &options);
        let (keyspace, mut positions) = loop {
            let known = self.checks[database].progress.lock().as_ref().map(|it| (it.keyspace, it.positions()));
            if let Some(known) = known {
                break known;
            }
            if confirm().await?.is_none() {
                return Ok(());
            }
            sleep(BEHIND_PAUSE).await;
        };
        let resolved = Resolved::cached(store, database).filter(|it| it.keyspace == Some(keyspace));
        let shards = match (scope, resolved) {
            (CheckScope::Cached, Some(resolved)) => {
                positions.retain(|(shard, _)| self.table.lock().is_shard_cached(database, *shard));
                // With the guard, the shards of a keyspace that was swapped count as written.
                store.written_shards(keyspace, &positions, &resolved.guard(options.clone())).await
            }
            (CheckScope::Cached, None) | (CheckScope::All, _) => positions.iter().map(|(shard, _)| *shard).collect(),
        };
        if shards.is_empty() && scope == CheckScope::Cached {
            return Ok(());
        }
        let checks = try_join_all(shards.into_iter().map(|shard| self.check_shard(database, keyspace, shard, scope)));
        if try_join(confirm(), checks).await?.0 == Some(keyspace) { Ok(()) } else { Err(swapped()) }
    }

    async fn check_shard(
        &self,
        database: usize,
        keyspace: KeyspaceId,
        shard: ShardId,
        scope: CheckScope,
    ) -> Result<(), Failure> {
        let applied = || self.checks[database].progress.lock().as_ref().map_or(0, |it| it.applied(shard));
        // Returns `false` if the shard no longer has the next changes.
        let apply_next = || async {
            let after = applied();
            let mut page = self.changes(keyspace, shard, Some(after)).await?;
            let is_complete = page.first <= after;
            if is_complete {
                page.changes.retain(is_visible);
                self.apply(database, page.changes, [(shard, page.upto)].into());
            }
            Ok::<_, Failure>(is_complete)
        };
        let current = self.changes(keyspace, shard, None);
        let revision = match scope {
            CheckScope::All => current.await?.upto,
            // The shard has reported changes, and reading them at once saves a round trip.
            CheckScope::Cached => try_join(current, apply_next()).await?.0.upto,
        };
        while applied() < revision {
            if !apply_next().await? {
                return Err(late());
            }
        }
        Ok(())
    }

    async fn changes(&self, keyspace: KeyspaceId, shard: ShardId, after: Option<u64>) -> Result<ChangesPage, Failure> {
        let consistency = Consistency::Linearizable;
        let wait = after.is_none();
        let request = Changes { keyspace, start: vec![], end: None, after, wait, bytes_max: 0, consistency };
        let page = self.executor.store.changes(shard, request, 2 * CHECK_TIMEOUT.get()).await?;
        // A row that has expired is not copied by a reshard, so no shard reports its removal.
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
        match timeout(CHECK_INTERVAL, self.executor.execute(transaction, &Caller::Trusted)).await {
            Ok(Ok(Some(committed))) if matches!(committed.replies[..], [Reply::Int(1..)]) => {}
            Ok(_) | Err(_) => self.table.lock().invalidate(&key),
        }
    }
}

/// Sets the timer of a hash with expiring fields and a tracked prefix. Its clients may read through other connections.
fn time_fields(table: &mut Table, database: usize, key: &[u8], value: &Bytes) {
    if let Some(at_ms) = first_field_expiry(value).filter(|_| table.has_prefix_of(key)) {
        let ttl = Duration::from_millis(at_ms.saturating_sub(agreed_time::now_ms()));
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
