//! The numbers of keys in the databases, for INFO. Many clients send INFO whenever they connect, so it must neither count a large database
//! each time, nor wait for a shard that is unavailable.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for the age of the counts")]

use crate::DATABASES;
use crate::commands::databases::LONG_COMMAND_TIMEOUT;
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

/// Number of keys up to which each INFO counts them again.
const EXACT_KEYS_MAX: u64 = 10_000;
/// Minimum time for which larger counts are reused, and between two attempts after a failure.
const REUSE_TIME_MIN: Duration = Duration::from_secs(10);
/// Factor by which they are reused longer than it took to count them.
const REUSE_FACTOR: u32 = 50;
/// Time for which INFO waits for a count. It then reports the previous one.
const WAIT_TIME_MAX: Duration = Duration::from_millis(500);

/// The latest counts of a balancer. At most one count runs at a time.
#[derive(Debug, Default)]
pub(crate) struct KeyCounts(watch::Sender<Counts>);

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    keys: [DatabaseSize; DATABASES.len()],
    /// A request until this time is answered by `keys`.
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
        let keys = counts.borrow().keys;
        keys.into_iter().enumerate().filter(|(database, size)| size.keys > 0 && may_read(caller, *database)).collect()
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
    let mut keys = counts.borrow().keys;
    let mut has_failed = false;
    let routes = executor.store.routes();
    let exists = |database: usize| routes.map().keyspace(DATABASES[database]).is_some();
    let sizes = sizes(&executor, exists, &RequestOptions::within(LONG_COMMAND_TIMEOUT)).await;
    for (database, size) in sizes.into_iter().enumerate() {
        match size {
            Some(size) => keys[database] = size,
            None => has_failed = true,
        }
    }
    let valid_until = match keys.iter().map(|size| size.keys).sum() {
        _ if has_failed => Instant::now() + REUSE_TIME_MIN,
        0..=EXACT_KEYS_MAX => started,
        _ => Instant::now() + REUSE_TIME_MIN.max(started.elapsed() * REUSE_FACTOR),
    };
    counts.send_replace(Counts { keys, valid_until: Some(valid_until), running_since: None });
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

fn may_read(caller: &Caller, database: usize) -> bool {
    match caller {
        Caller::Trusted => true,
        Caller::Token(grant) => grant.rights.cover(DATABASES[database], b"", None, false),
    }
}

/// Like [`KeyCounts::recent`], but counts the keys now, however long that takes.
pub(crate) async fn exact(executor: &Arc<Executor>, options: &RequestOptions) -> Vec<(usize, DatabaseSize)> {
    let sizes = sizes(executor, |database| may_read(&options.caller, database), options).await;
    sizes.into_iter().map(Option::unwrap_or_default).enumerate().filter(|(_, size)| size.keys > 0).collect()
}
