//! Executes transactions. A command, the commands between MULTI and EXEC, and a script are all a function over a set of rows.
//!
//! The balancer reads the rows, evaluates the function, and commits the results on the condition that the rows have not changed
//! (`group`, `commit`). Transactions of one balancer that name the same key do not conflict: they wait in a queue (`queues`), and
//! all that have waited are evaluated in order and committed together. A contended key therefore costs one write per round
//! trip, however many clients use it. Unrelated transactions of a shard that are ready together share a round, too
//! (`sharing`).
//!
//! # Fairness
//! * In one balancer, the commands on a key take effect in the order of their arrival. A script that turns out to use a key that it has
//!   not declared takes its place of arrival in that key's queue, too.
//! * Between balancers, a command that has lost conflicts for 150 ms stops the later commands of the others on its keys (`turns`).
//!
//! # Time
//! A waiting command has no deadline. Each request of a round waits [`crate::COMMAND_TIMEOUT`] for its shard to
//! advance. If it fails, so do the commands that wait behind the round. `docs/internals/redis-connection.md` has the
//! contract.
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

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits: for threads")]

mod awaited_keys;
mod client;
mod clock;
mod commit;
mod contention;
mod evaluation;
mod group;
mod heavy;
mod memory;
mod parts;
mod queues;
mod shard_clocks;
mod shared_commits;
mod sharing;
mod stall;
pub(crate) mod sweep;
mod transaction;
mod turns;
mod used_keys;
mod waiters;

use crate::channels::Channels;
use crate::commands::cursors::Cursors;
use crate::storage::capacity::Capacity;
use crate::storage::tree::PageCache;
pub(crate) use client::{Client, ReplySize};
use clock::TransactionClock;
use memory::{MemoryBudget, exhausted};
use queues::{Batch, Queues};
pub(crate) use queues::{KeyMap, shrink};
use shared_commits::SharedCommits;
use shkv_client::store::Store;
use shkv_net::flow_control::Pacer;
use shkv_proto::access::Caller;
use shkv_proto::message::Failure;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};
pub(crate) use transaction::{Committed, Outcome, Request, Transaction, Watched, WriteObserver, key_id};
use turns::Turns;
use used_keys::UsedKeys;
pub(crate) use waiters::Waiter;
use waiters::Waiters;

/// Maximum number of evaluations that run on separate threads.
const THREADS_MAX: usize = 4;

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
    /// Number of evaluations of scripts, including discarded ones.
    pub(crate) script_runs: AtomicU64,
    /// Paces evaluations. They do not share a queue with the commands that have yet to start.
    pacer: Pacer,
    awaited_keys: awaited_keys::AwaitedKeys,
    queues: Queues,
    ready: sharing::Ready,
    shared_commits: SharedCommits,
    cache: Arc<PageCache>,
    threads: Semaphore,
    memory: MemoryBudget,
    turns: Turns,
    clock: TransactionClock,
    used_keys: UsedKeys,
    new_trees: sweep::NewTrees,
    channels: Channels,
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
            ready: sharing::Ready::default(),
            shared_commits: SharedCommits::new(),
            cache: Arc::default(),
            threads: Semaphore::new(THREADS_MAX),
            memory: MemoryBudget::default(),
            turns: Turns::new(),
            clock: TransactionClock::default(),
            used_keys: UsedKeys::default(),
            new_trees: sweep::NewTrees::default(),
            channels,
        })
    }

    /// Queues requests. Requests that share a key take effect in the order in which they were queued.
    pub(crate) fn submit(self: &Arc<Self>, requests: Vec<Request>) {
        self.queues.push(requests).into_iter().for_each(|batch| self.start(batch));
    }

    /// Executes read-only requests of one caller and database at once, without waiting for queued writes.
    pub(crate) fn submit_reads(self: &Arc<Self>, requests: Vec<Request>) {
        self.start(Batch { requests: requests.into(), ..Batch::default() });
    }

    /// Queues one transaction and waits for its outcome.
    pub(crate) async fn execute(self: &Arc<Self>, transaction: Transaction, caller: &Caller) -> Outcome {
        self.await_outcome(transaction, caller, Self::submit).await
    }

    /// Like [`Executor::execute`], for a read that does not wait for queued writes.
    pub(crate) async fn read_at_once(self: &Arc<Self>, transaction: Transaction, caller: &Caller) -> Outcome {
        self.await_outcome(transaction, caller, Self::submit_reads).await
    }

    async fn await_outcome(
        self: &Arc<Self>,
        transaction: Transaction,
        caller: &Caller,
        submit: fn(&Arc<Self>, Vec<Request>),
    ) -> Outcome {
        let (sender, receiver) = oneshot::channel();
        let on_done = move |outcome| drop(sender.send(outcome));
        submit(self, vec![Request::new(transaction, caller.clone(), Instant::now(), on_done)]);
        receiver.await.unwrap_or_else(|_| Err(Failure::unknown("the balancer is shutting down")))
    }

    /// Returns whether a transaction on this key runs or waits.
    pub(crate) fn is_contended(&self, key: u64) -> bool {
        self.queues.has(key)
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

    /// Reads the claims of other balancers, until the future is dropped.
    pub(crate) async fn keep_fair(&self) {
        self.turns.poll(&self.store).await;
    }
}
