//! Shares reads of the database's catalog between requests.
//!
//! Any balancer may change the catalog. With a stale catalog, a request could write to a database that has been replaced, and the write
//! would be lost. A read therefore serves only the requests that arrived before it started. Requests that arrive during a read share
//! the next read. The catalog is parsed only if its bytes have changed.

#![expect(clippy::disallowed_methods, reason = "waits for others up to a deadline")]

use crate::compat::database::catalog::{self, Catalog};
use crate::compat::meta;
use bytes::Bytes;
use parking_lot::Mutex;
use shkv_client::Consistency;
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_net::task::boxed;
use shkv_proto::message::Failure;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::TaskTracker;

/// Time limit for a shared read. After it, each waiting request reads on its own: the shared read may be waiting for an unreachable node,
/// while a new read would go to another one.
const SHARED_TIME_MAX: Duration = Duration::from_millis(250);

/// The shared reads of one process.
#[derive(Debug, Default)]
pub(crate) struct CatalogReads {
    runs: Arc<SharedRuns<Option<Arc<Catalog>>>>,
    /// The bytes that were parsed last, with the result. Compared by content instead of version, because versions restart when the keyspace
    /// is created again.
    parsed: Mutex<Option<(Bytes, Arc<Catalog>)>>,
}

impl CatalogReads {
    /// Returns the catalog as of some moment after the call.
    ///
    /// # Errors
    /// [`Failure`].
    pub(crate) async fn read(
        self: &Arc<Self>,
        store: &Store,
        options: &RequestOptions,
    ) -> Result<Arc<Catalog>, Failure> {
        if options.consistency == Consistency::Linearizable {
            let shared = self.runs.wait(&store.process().tasks, {
                let (reads, store) = (self.clone(), store.clone());
                move || {
                    let (reads, store) = (reads.clone(), store.clone());
                    async move { reads.read_alone(&store, &RequestOptions::within(SHARED_TIME_MAX)).await.ok() }
                }
            });
            let until = options.deadline.min(Instant::now() + 2 * SHARED_TIME_MAX); // the read in progress and the next one
            if let Ok(Ok(Some(catalog))) = timeout_at(until, shared).await {
                return Ok(catalog);
            }
        }
        self.read_alone(store, options).await
    }

    async fn read_alone(&self, store: &Store, options: &RequestOptions) -> Result<Arc<Catalog>, Failure> {
        let Some(found) = catalog::find(store, options).await? else { return Ok(Arc::default()) };
        if let Some((bytes, catalog)) = &*self.parsed.lock()
            && *bytes == found.value
        {
            return Ok(catalog.clone());
        }
        let catalog: Arc<Catalog> = Arc::new(meta::parsed(&found)?);
        let bytes = Bytes::copy_from_slice(&found.value); // a slice would keep the whole response in memory
        *self.parsed.lock() = Some((bytes, catalog.clone()));
        Ok(catalog)
    }
}

/// Shares the results of an operation. Each run serves the callers that were waiting when it started.
#[derive(Debug)]
struct SharedRuns<T> {
    state: Mutex<RunState<T>>,
}

#[derive(Debug)]
struct RunState<T> {
    /// Whether a task is running the operation, which it repeats until there are no more callers.
    is_running: bool,
    /// The callers that wait for the next run.
    waiting: Vec<oneshot::Sender<T>>,
}

impl<T> Default for SharedRuns<T> {
    fn default() -> Self {
        Self { state: Mutex::new(RunState { is_running: false, waiting: vec![] }) }
    }
}

impl<T: Clone + Send + 'static> SharedRuns<T> {
    /// Returns a receiver for the result of the next run. Spawns a task in `tasks` that calls `run`, unless one is running.
    fn wait<F>(
        self: &Arc<Self>,
        tasks: &TaskTracker,
        run: impl Fn() -> F + Send + Sync + 'static,
    ) -> oneshot::Receiver<T>
    where
        F: Future<Output = T> + Send,
    {
        let (sender, receiver) = oneshot::channel();
        let was_running = {
            let mut state = self.state.lock();
            state.waiting.push(sender);
            std::mem::replace(&mut state.is_running, true)
        };
        if !was_running {
            let runs = self.clone();
            tasks.spawn(boxed(async move { runs.run_until_idle(run).await }));
        }
        receiver
    }

    async fn run_until_idle<F: Future<Output = T>>(&self, run: impl Fn() -> F) {
        loop {
            let waiting = {
                let mut state = self.state.lock();
                if state.waiting.is_empty() {
                    state.is_running = false;
                    return;
                }
                std::mem::take(&mut state.waiting) // before the run starts: callers that arrive during it need the next one
            };
            let found = run().await;
            for sender in waiting {
                let _ = sender.send(found.clone()); // fails if the caller has stopped waiting
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};
    use tokio::sync::Semaphore;

    /// A mock row. A read takes the value when it starts, and returns it when the test adds a permit.
    struct Row {
        runs: Arc<SharedRuns<u64>>,
        tasks: TaskTracker,
        value: Arc<AtomicU64>,
        reads: Arc<AtomicU64>,
        permits: Arc<Semaphore>,
    }

    impl Row {
        fn new() -> Self {
            Self {
                runs: Arc::default(),
                tasks: TaskTracker::new(),
                value: Arc::new(AtomicU64::new(1)),
                reads: Arc::default(),
                permits: Arc::new(Semaphore::new(0)),
            }
        }

        fn request(&self) -> oneshot::Receiver<u64> {
            let (value, reads, permits) = (self.value.clone(), self.reads.clone(), self.permits.clone());
            self.runs.wait(&self.tasks, move || {
                let found = value.load(Ordering::Relaxed);
                reads.fetch_add(1, Ordering::Relaxed);
                let permits = permits.clone();
                async move {
                    permits.acquire().await.expect("the semaphore is never closed").forget();
                    found
                }
            })
        }

        async fn until_reads(&self, count: u64) {
            while self.reads.load(Ordering::Relaxed) < count {
                tokio::task::yield_now().await;
            }
        }
    }

    #[tokio::test]
    async fn shared_read_starts_after_request() {
        let row = Row::new();
        let first = row.request();
        row.until_reads(1).await;
        row.value.store(2, Ordering::Relaxed);
        let later: Vec<_> = (0..10).map(|_| row.request()).collect();
        row.permits.add_permits(1);
        assert_eq!(first.await, Ok(1));
        row.permits.add_permits(1);
        for one in later {
            assert_eq!(one.await, Ok(2), "a request sees a write that preceded it");
        }
        assert_eq!(row.reads.load(Ordering::Relaxed), 2, "the ten later requests share one read");
        row.tasks.close();
        row.tasks.wait().await;
        row.permits.add_permits(1);
        row.value.store(3, Ordering::Relaxed);
        assert_eq!(row.request().await, Ok(3), "a request after the task has ended starts a new task");
    }

    #[tokio::test]
    async fn cancelled_waiter_does_not_block_others() {
        let row = Row::new();
        drop(row.request());
        row.until_reads(1).await;
        let (cancelled, waiting) = (row.request(), row.request());
        drop(cancelled);
        row.permits.add_permits(2);
        assert_eq!(waiting.await, Ok(1));
    }
}
