//! The numbers of keys in the databases, for INFO. Many clients send INFO whenever they connect, so they share counts,
//! and do not wait for a shard that is unavailable.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the age of the counts")]

use crate::DATABASES;
use crate::cluster::SlotSet;
use crate::commands::info::DatabaseSize;
use crate::commands::size;
use crate::executor::Executor;
use futures_util::future::join_all;
use shkv_client::connection::RequestOptions;
use shkv_net::task::boxed;
use shkv_proto::access::Caller;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Time between two attempts after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Time for which INFO waits for a count. It then reports the previous one.
const WAIT_TIME_MAX: Duration = Duration::from_millis(500);

/// The latest counts of a balancer. At most one count runs at a time.
#[derive(Debug, Default)]
pub(crate) struct KeyCounts(watch::Sender<Counts>);

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    keys: [DatabaseSize; DATABASES.len()],
    /// The start of each database's last successful count.
    counted_at: [Option<Instant>; DATABASES.len()],
    /// A request until this time starts no further count.
    valid_until: Option<Instant>,
    /// Start of the count that is running.
    running_since: Option<Instant>,
}

impl KeyCounts {
    /// Returns each database that has keys and that the caller may read, with their number.
    pub(crate) async fn recent(&self, executor: &Arc<Executor>, caller: &Caller) -> Vec<(usize, DatabaseSize)> {
        let requested = Instant::now();
        let mut counts = self.0.subscribe();
        while counts.borrow_and_update().valid_until.is_none_or(|until| until < requested) {
            let since = self.start(executor);
            if timeout_at(since.min(requested) + WAIT_TIME_MAX, counts.changed()).await.is_err() {
                break;
            }
        }
        let Counts { keys, counted_at, .. } = *counts.borrow();
        // An earlier count of 0 is not reused, because the database may have been filled since.
        let size_of = |at: usize| (keys[at].keys > 0 || counted_at[at] >= Some(requested)).then_some(keys[at]);
        listed(executor, caller, (0..DATABASES.len()).map(size_of))
    }

    /// Starts a count unless one is running. Returns the start of the running one.
    fn start(&self, executor: &Arc<Executor>) -> Instant {
        let now = Instant::now();
        let mut running_since = None;
        self.0.send_if_modified(|counts| {
            running_since = counts.running_since;
            counts.running_since.get_or_insert(now);
            false
        });
        if running_since.is_none() {
            let counting = Box::pin(count(self.0.clone(), executor.clone(), now));
            let process = executor.store.process();
            process.tasks.spawn(boxed(process.stop.clone().run_until_cancelled_owned(counting)));
        }
        running_since.unwrap_or(now)
    }
}

async fn count(counts: watch::Sender<Counts>, executor: Arc<Executor>, started: Instant) {
    let Counts { mut keys, mut counted_at, .. } = *counts.borrow();
    let mut has_failed = false;
    let routes = executor.store.routes();
    let exists = |database: usize| routes.map().keyspace(DATABASES[database]).is_some();
    let sizes = sizes(&executor, exists, &RequestOptions::within(crate::COMMAND_TIME_MAX)).await;
    for (database, size) in sizes.into_iter().enumerate() {
        match size {
            Some(size) => {
                keys[database] = size;
                counted_at[database] = Some(started);
            }
            None => has_failed = true,
        }
    }
    let valid_until = if has_failed { Instant::now() + RETRY_PAUSE } else { started };
    counts.send_replace(Counts { keys, counted_at, valid_until: Some(valid_until), running_since: None });
}

/// Counts the wanted databases concurrently. The others count as empty, and an unavailable one is `None`.
async fn sizes(
    executor: &Executor,
    is_wanted: impl Fn(usize) -> bool,
    options: &RequestOptions,
) -> Vec<Option<DatabaseSize>> {
    let count = |database| {
        let is_wanted = is_wanted(database);
        async move {
            match is_wanted {
                true => Box::pin(size::of_database(&executor.store, database, options)).await,
                false => Some(DatabaseSize::default()),
            }
        }
    };
    join_all((0..DATABASES.len()).map(count)).await
}

/// Returns the databases that have keys and that the caller may read. Heartbeats provide the sizes that are `None`.
fn listed(
    executor: &Executor,
    caller: &Caller,
    sizes: impl Iterator<Item = Option<DatabaseSize>>,
) -> Vec<(usize, DatabaseSize)> {
    let readable = sizes.enumerate().filter(|(database, _)| may_read(caller, *database));
    let sizes =
        readable.map(|(database, size)| (database, size.unwrap_or_else(|| size::reported(&executor.store, database))));
    sizes.filter(|(_, size)| size.keys > 0).collect()
}

fn may_read(caller: &Caller, database: usize) -> bool {
    match caller {
        Caller::Trusted => true,
        Caller::Token(grant) => grant.rights.cover(DATABASES[database], b"", None, false),
    }
}

/// Like [`KeyCounts::recent`], for some slots of database 0.
pub(crate) async fn of_slots(executor: &Executor, slots: &SlotSet, caller: &Caller) -> Vec<(usize, DatabaseSize)> {
    let size = Box::pin(size::of_slots(&executor.store, slots, &RequestOptions::within(WAIT_TIME_MAX))).await;
    listed(executor, caller, [Some(size)].into_iter())
}

/// Like [`KeyCounts::recent`], but waits for the shards until the deadline.
pub(crate) async fn current(executor: &Arc<Executor>, options: &RequestOptions) -> Vec<(usize, DatabaseSize)> {
    let sizes = sizes(executor, |database| may_read(&options.caller, database), options).await;
    listed(executor, &options.caller, sizes.into_iter())
}
