//! Executes transactions. A command, the commands between MULTI and EXEC, and a script are all a function over a set of rows.
//!
//! The balancer reads the rows, evaluates the function, and commits the results on the condition that the rows have not changed
//! (`group`, `commit`). Transactions of one balancer that name the same key do not conflict: they wait in a queue (`queues`), and
//! all that have waited are evaluated in order and committed together. A contended key therefore costs one write per round
//! trip, however many clients use it.
//!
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

mod commit;
mod contention;
mod group;
mod queues;
mod transaction;
mod waiters;

use crate::commands::cursors::Cursors;
use crate::storage::tree::PageCache;
use group::Group;
use queues::Queues;
use shkv_client::connection::RequestOptions;
use shkv_client::store::Store;
use std::sync::Arc;
use tokio::sync::{Semaphore, oneshot};
pub(crate) use transaction::{Committed, Outcome, Request, Transaction, Watched, key_id};
pub(crate) use waiters::Waiter;
use waiters::Waiters;

/// Maximum number of evaluations that run on separate threads.
const THREADS_MAX: usize = 4;

/// The queues, caches and blocked clients of a balancer.
#[derive(Debug)]
pub(crate) struct Executor {
    /// The rows of the cluster.
    pub(crate) store: Store,
    /// Positions of unfinished `SCAN`s.
    pub(crate) cursors: Cursors,
    /// Clients that block until an item arrives.
    pub(crate) waiters: Waiters,
    queues: Queues,
    cache: Arc<PageCache>,
    threads: Semaphore,
}

impl Executor {
    pub(crate) fn new(store: Store) -> Arc<Self> {
        let (cursors, waiters, queues, cache) = Default::default();
        Arc::new(Self { store, cursors, waiters, queues, cache, threads: Semaphore::new(THREADS_MAX) })
    }

    /// Queues requests. Requests that share a key take effect in the order in which they were queued.
    pub(crate) fn submit(self: &Arc<Self>, requests: Vec<Request>) {
        self.queues.push(requests).into_iter().for_each(|group| self.start(Group::new(self.clone(), group)));
    }

    /// Executes read-only requests of one caller and database at once, without waiting for queued writes.
    pub(crate) fn submit_reads(self: &Arc<Self>, requests: Vec<Request>) {
        self.start(Group::new(self.clone(), queues::Batch { requests: requests.into(), ..queues::Batch::default() }));
    }

    /// Queues one transaction and waits for its outcome.
    pub(crate) async fn execute(self: &Arc<Self>, transaction: Transaction, options: RequestOptions) -> Outcome {
        let (sender, receiver) = oneshot::channel();
        self.submit(vec![Request::new(transaction, options, move |outcome| drop(sender.send(outcome)))]);
        receiver.await.unwrap_or_else(|_| Err(shkv_proto::message::Failure::unknown("the balancer is shutting down")))
    }

    /// Returns whether a transaction on this key runs or waits. A write that bypassed the queue would make it fail.
    pub(crate) fn is_contended(&self, key: u64) -> bool {
        self.queues.has(key)
    }

    fn start(&self, group: Group) {
        self.store.process().tasks.spawn(Box::pin(group.run()));
    }
}
