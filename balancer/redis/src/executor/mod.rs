//! Executes transactions. A command, the commands between MULTI and EXEC, and a script are all a function over a set of rows.
//!
//! The balancer reads the rows, evaluates the function, and commits the results on the condition that the rows have not changed
//! (`group`, `commit`). Transactions of one balancer that name the same key do not conflict: they wait in a queue (`queues`), and
//! all that have waited are evaluated in order and committed together. A contended key therefore costs one write per round
//! trip, however many clients use it.
//!
//! # Fairness
//! * In one balancer, the commands on a key take effect in the order of their arrival. A script that turns out to use a key that it has
//!   not declared takes its place of arrival in that key's queue, too.
//! * Between balancers, a command that has lost conflicts for 150 ms stops the later commands of the others on its keys (`turns`).
//! * A command waits at most [`crate::COMMAND_TIMEOUT`] for shards and earlier commands that do not advance. Its own
//!   size, its evaluations, and its waits for a processor and for memory add to that, up to 60 s in all (`deadline`).
//!
//! # Where commands are evaluated
//! The alternative is to evaluate commands in the state machine of a shard. That saves the read, and has no conflicts between balancers.
//! A prototype that applies `LPUSH` and `RPOP` of short lists in the shard compares as follows: commands per second of 16 clients that
//! push and pop items of 100 bytes in turn; three nodes, 2 cores for everything, medians of three noisy runs of 5 s.
//!
//! | lists | balancers | in the balancer | in the shard |
//! |---|---|---|---|
//! | 1 | 1 | 6,800 | 6,600 |
//! | 16 | 3 | 3,400 | 4,200 |
//! | 1 | 3 | 1,900; p99 60 ms | 6,200; p99 6 ms |
//!
//! Replication dominates the cost of both, so the shard wins clearly only if several balancers saturate one key (`contention`). But
//! every replica would execute every script, so Lua and the behaviour of each command would become part of the replicated log's format,
//! which no release may change, and one slow script would stop a shard. Scripts also use keys of several shards, some of them
//! undeclared, which needs this optimistic protocol anyway. Only the few operations of [`crate::commands::change`] run in the shard.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits: ends requests that wait too long")]

mod awaited_keys;
mod clock;
mod commit;
mod contention;
mod deadline;
mod evaluation;
mod group;
mod heavy;
mod memory;
mod parts;
mod queues;
mod reply_gate;
mod shard_clocks;
mod shared_commits;
pub(crate) mod sweep;
mod transaction;
mod turns;
mod used_keys;
mod waiters;

use crate::COMMAND_TIMEOUT;
use crate::channels::Channels;
use crate::commands::cursors::Cursors;
use crate::storage::capacity::Capacity;
use crate::storage::tree::PageCache;
use clock::TransactionClock;
pub(crate) use commit::blind_puts;
use group::Group;
use memory::{MemoryBudget, exhausted};
use queues::{Batch, Queues};
pub(crate) use queues::{Hold, KeyMap, shrink};
pub(crate) use reply_gate::{ReplyGate, ReplySize};
use shared_commits::SharedCommits;
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use shkv_net::flow_control::Pacer;
use shkv_net::task::boxed;
use shkv_proto::message::Failure;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};
pub(crate) use transaction::{Committed, Outcome, Request, Transaction, Watched, WriteObserver, key_id};
use turns::Turns;
use used_keys::UsedKeys;
pub(crate) use waiters::Waiter;
use waiters::Waiters;

/// Maximum number of evaluations that run on separate threads.
const THREADS_MAX: usize = 4;
/// Interval at which the deadlines of waiting requests are checked.
const LATE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the failure of a command that a stop has kept from being executed.
pub(crate) fn stopping() -> Failure {
    Failure::Busy { retry_after_ms: 0, text: "the balancer is stopping".into() }
}

/// The queues, caches and blocked clients of a balancer.
#[derive(Debug)]
pub(crate) struct Executor {
    /// The rows of the cluster.
    pub(crate) store: Store,
    /// Positions of unfinished `SCAN`s.
    pub(crate) cursors: Cursors,
    /// Clients that block until an item arrives.
    pub(crate) waiters: Waiters,
    /// Number of evaluations of scripts, including those that were discarded.
    pub(crate) script_runs: AtomicU64,
    /// Paces evaluations. They do not share a queue with the commands that have yet to start.
    pacer: Pacer,
    awaited_keys: awaited_keys::AwaitedKeys,
    queues: Queues,
    shared_commits: SharedCommits,
    cache: Arc<PageCache>,
    threads: Semaphore,
    memory: MemoryBudget,
    turns: Turns,
    clock: TransactionClock,
    used_keys: UsedKeys,
    new_trees: sweep::NewTrees,
    channels: Channels,
    /// Whether [`Executor::end_late_requests`] is awake, or has been woken.
    checks_deadlines: AtomicBool,
    first_request: Notify,
}

impl Executor {
    pub(crate) fn new(store: Store, channels: Channels) -> Arc<Self> {
        Arc::new(Self {
            store,
            cursors: Cursors::default(),
            waiters: Waiters::default(),
            script_runs: AtomicU64::new(0),
            pacer: Pacer::default(),
            awaited_keys: awaited_keys::AwaitedKeys::default(),
            queues: Queues::default(),
            shared_commits: SharedCommits::new(),
            cache: Arc::default(),
            threads: Semaphore::new(THREADS_MAX),
            memory: MemoryBudget::default(),
            turns: Turns::new(),
            clock: TransactionClock::default(),
            used_keys: UsedKeys::default(),
            new_trees: sweep::NewTrees::default(),
            channels,
            checks_deadlines: AtomicBool::new(false),
            first_request: Notify::new(),
        })
    }

    /// Queues requests. Requests that share a key take effect in the order in which they were queued.
    pub(crate) fn submit(self: &Arc<Self>, requests: Vec<Request>) {
        self.queues.push(requests).into_iter().for_each(|batch| self.start(batch));
        self.check_deadlines();
    }

    /// Executes read-only requests of one caller and database at once, without waiting for queued writes.
    pub(crate) fn submit_reads(self: &Arc<Self>, requests: Vec<Request>) {
        self.start(Batch { requests: requests.into(), ..Batch::default() });
    }

    /// Queues one transaction and waits for its outcome.
    pub(crate) async fn execute(self: &Arc<Self>, transaction: Transaction, options: RequestOptions) -> Outcome {
        self.await_outcome(transaction, options, Self::submit).await
    }

    /// Like [`Executor::execute`], for a read that does not wait for queued writes.
    pub(crate) async fn read_at_once(self: &Arc<Self>, transaction: Transaction, options: RequestOptions) -> Outcome {
        self.await_outcome(transaction, options, Self::submit_reads).await
    }

    async fn await_outcome(
        self: &Arc<Self>,
        transaction: Transaction,
        options: RequestOptions,
        submit: fn(&Arc<Self>, Vec<Request>),
    ) -> Outcome {
        let (sender, receiver) = oneshot::channel();
        submit(self, vec![Request::new(transaction, options, move |outcome| drop(sender.send(outcome)))]);
        receiver.await.unwrap_or_else(|_| Err(Failure::unknown("the balancer is shutting down")))
    }

    /// Returns whether a transaction on this key runs or waits.
    pub(crate) fn is_contended(&self, key: u64) -> bool {
        self.queues.has(key)
    }

    /// Holds the keys of `commands` writes that bypass the queues, unless a command of this or another balancer uses one.
    pub(crate) fn try_hold(&self, mut keys: Vec<u64>, commands: usize) -> Option<Hold> {
        if keys.iter().any(|key| self.turns.is_claimed(*key)) {
            return None;
        }
        if shkv_net::platform::has_fault(shkv_net::platform::FAULT_DIRECT_WRITES_NOT_HELD) {
            keys.clear();
        }
        self.queues.try_bypass(keys, commands)
    }

    /// Releases those keys. The `unfinished` commands are executed before all that have arrived since the hold.
    pub(crate) fn release_hold(self: &Arc<Self>, hold: Hold, unfinished: Vec<Request>, has_advanced: bool) {
        let due = has_advanced.then(|| Instant::now() + COMMAND_TIMEOUT.get());
        self.queues.release_hold(hold, unfinished, due).into_iter().for_each(|batch| self.start(batch));
    }

    /// Runs work that is no transaction, such as the compilation of a script, on a separate thread and within the budgets.
    pub(crate) async fn on_thread<T: Send + 'static>(
        &self,
        deadline: Instant,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let _memory = self.memory.reserve(Capacity::Thread.memory_bytes(), deadline).await?;
        let _permit = timeout_at(deadline, self.threads.acquire()).await.map_err(|_| exhausted())?;
        let panicked = |error: tokio::task::JoinError| Failure::Busy { retry_after_ms: 0, text: error.to_string() };
        shkv_net::platform::blocking(work).await.map_err(panicked)
    }

    /// Runs a step of `requests` that waits for no shard. The commands behind them do not time out meanwhile.
    async fn working<T>(&self, requests: &[Request], step: impl Future<Output = T>) -> T {
        self.queues.set_working(requests, true, Instant::now() + COMMAND_TIMEOUT.get());
        let result = step.await;
        self.queues.set_working(requests, false, Instant::now() + COMMAND_TIMEOUT.get());
        result
    }

    /// Checks deadlines and reads the claims of other balancers, until the future is dropped.
    pub(crate) async fn keep_fair(self: &Arc<Self>) {
        tokio::join!(self.end_late_requests(), self.turns.poll(&self.store));
    }

    /// Fails the requests that are still waiting at their deadlines. Sleeps while the queues are empty.
    async fn end_late_requests(self: &Arc<Self>) {
        loop {
            tokio::time::sleep(LATE_CHECK_INTERVAL).await;
            let (late, batches) = self.queues.remove_late(Instant::now(), self.advancing_until());
            late.into_iter().for_each(|request| request.refuse(Request::late()));
            batches.into_iter().for_each(|batch| self.start(batch));
            // The flag is cleared first: a request that is queued after the check finds it cleared, and notifies.
            self.checks_deadlines.store(false, Ordering::SeqCst);
            if !self.queues.is_in_use() {
                self.first_request.notified().await;
            }
        }
    }

    fn advancing_until(&self) -> Option<Instant> {
        self.store.process().flow_control.advancing_until(None)
    }

    fn check_deadlines(&self) {
        if !self.checks_deadlines.load(Ordering::SeqCst) {
            self.checks_deadlines.store(true, Ordering::SeqCst);
            self.first_request.notify_one();
        }
    }

    /// Ends a batch. Returns the batches that can start.
    fn release(&self, unfinished: Batch, due: Option<Instant>) -> Vec<Batch> {
        let batches = self.queues.release(unfinished, due);
        self.check_deadlines();
        batches
    }

    fn start(self: &Arc<Self>, batch: Batch) {
        self.store.process().tasks.spawn(boxed(Group::new(self.clone(), batch).run()));
    }
}
