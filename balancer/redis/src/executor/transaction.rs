//! Transactions, their requests and their results.

use super::deadline::Deadline;
use super::parts::Parts;
use super::reply_gate::ReplyGate;
use crate::commands::command::Command;
use crate::resp::reply::Reply;
use crate::storage::footprint::Footprint;
use crate::storage::rows::{Message, RowSet};
use bytes::Bytes;
use rand::RngExt;
use shkv_client::connection::RequestOptions;
use shkv_net::platform;
use shkv_proto::hashing::key_hash;
use shkv_proto::message::Failure;
use shkv_proto::{Epoch, KeyspaceId, ShardId};
use std::sync::Arc;
use std::time::Duration;

/// A key that the client watches with `WATCH`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Watched {
    /// Number of the database.
    pub(crate) database: usize,
    pub(crate) key: Bytes,
    /// Version of the row when it was read; `None` if it was absent.
    pub(crate) version: Option<u64>,
    /// The keyspace and the shard that were read, and its revision; `None` if the database did not exist.
    pub(crate) read_at: Option<(KeyspaceId, ShardId, u64)>,
    /// Epoch of the map in which the database was looked up.
    pub(crate) resolved_at: Epoch,
}

/// Commands that are executed atomically.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transaction {
    /// Number of the database.
    pub(crate) database: usize,
    pub(crate) commands: Vec<Command>,
    /// Rows that must not have changed.
    pub(crate) watched: Vec<Watched>,
}

impl Transaction {
    /// Returns the transaction of a single command.
    pub(crate) fn of(database: usize, command: Command) -> Self {
        Self { database, commands: vec![command], watched: vec![] }
    }

    /// Returns whether a command may change a row.
    pub(crate) fn writes(&self) -> bool {
        self.commands.iter().any(Command::writes)
    }

    /// Calls `visit` with each key that the commands name, and with each watched key.
    pub(crate) fn each_key(&self, mut visit: impl FnMut(&Bytes)) {
        self.watched.iter().for_each(|watched| visit(&watched.key));
        self.commands.iter().for_each(|command| command.each_key(&mut visit));
    }

    /// Returns whether it is a single read-only command with several keys, such as MGET. Its rows are validated without a commit.
    pub(super) fn is_read_of_several_keys(&self) -> bool {
        if self.needs_snapshot() {
            return false;
        }
        let mut keys = 0;
        self.each_key(|_| keys += 1);
        keys > 1
    }

    /// Returns whether a commit must check the rows that were read, even if none is written.
    pub(super) fn needs_snapshot(&self) -> bool {
        !self.watched.is_empty()
            || !matches!(&self.commands[..], [only] if !only.writes() && !matches!(only, Command::Script(_)))
    }
}

/// The results of a transaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct Committed {
    /// A reply for each command.
    pub(crate) replies: Vec<Reply>,
    /// Messages that the caller must publish. A command that has published has the reply 0; the index of that reply follows the message,
    /// unless a script has published it.
    pub(crate) messages: Vec<(Message, Option<usize>)>,
    /// Present if the request has needed it, except after a DEL or a large MSET that was not evaluated.
    pub(crate) footprint: Option<Box<Footprint>>,
    /// The time that the transaction has caused itself: that of its evaluation, or of its round if it is large.
    pub(crate) work: Duration,
}

/// Receives the commits that have only the writes of one connection.
pub(crate) trait WriteObserver: Send + Sync {
    /// Is called before the written `rows` are sent to their shards.
    fn before_commit(&self, database: usize, rows: &RowSet);

    /// Is called if that commit has failed, or its outcome is unknown.
    fn after_failure(&self, database: usize, rows: &RowSet);
}

/// The results of a transaction, or `None` if a watched row has changed and nothing was executed.
pub(crate) type Outcome = Result<Option<Committed>, Failure>;

/// Returns the id of a key's queue. A collision only makes a transaction wait unnecessarily.
pub(crate) fn key_id(database: usize, key: &[u8]) -> u64 {
    key_hash(key).wrapping_add(database as u64)
}

/// The ticket of a request that has not been queued. It is later than all others.
pub(super) const NO_TICKET: u64 = u64::MAX;

/// A transaction that waits for its execution.
pub(crate) struct Request {
    pub(super) transaction: Transaction,
    /// The caller, and the deadline that it has set.
    pub(super) options: RequestOptions,
    pub(super) deadline: Deadline,
    /// Its place in the queues; [`NO_TICKET`] if it has not been queued.
    pub(super) ticket: u64,
    /// Seed of its random selections. All its evaluations select the same, and so need the same rows.
    pub(super) seed: u64,
    /// Id of the queue of its connection, if it is ordered by one.
    pub(super) connection: Option<u64>,
    /// Whether it need not be atomic if it removes too much for one transaction.
    pub(super) allows_parts: bool,
    pub(super) parts: Option<Box<Parts>>,
    /// Number of its failed rounds that a lock of the database might have saved.
    pub(super) unlocked_failures: u32,
    /// Ids of the queues in which the request waits, sorted and distinct.
    pub(super) keys: Vec<u64>,
    /// Whether it is the attempt of a blocked client.
    pub(super) is_attempt: bool,
    /// Whether the outcome must have a [`Footprint`], so that the commands have to be evaluated in the balancer.
    pub(super) needs_footprint: bool,
    pub(super) write_observer: Option<Arc<dyn WriteObserver>>,
    /// The gate that it must pass, and its number there.
    pub(super) gate: Option<(Arc<dyn ReplyGate>, u64)>,
    /// Receives the outcome. It must not block.
    pub(super) on_done: Box<dyn FnOnce(Outcome) + Send + Sync>,
}

impl Request {
    pub(crate) fn new(
        transaction: Transaction,
        options: RequestOptions,
        on_done: impl FnOnce(Outcome) + Send + Sync + 'static,
    ) -> Self {
        let mut keys = Vec::with_capacity(2);
        transaction.each_key(|key| keys.push(key_id(transaction.database, key)));
        keys.sort_unstable();
        keys.dedup();
        // Queueing a large request takes time, too.
        let mut deadline = Deadline::new(options.deadline);
        deadline.allow_size(keys.len().max(transaction.commands.len()), 0);
        Self {
            transaction,
            deadline,
            options,
            ticket: NO_TICKET,
            seed: platform::rng().random(),
            connection: None,
            allows_parts: false,
            parts: None,
            unlocked_failures: 0,
            keys,
            is_attempt: false,
            needs_footprint: false,
            write_observer: None,
            gate: None,
            on_done: Box::new(on_done),
        }
    }

    /// Sets whether a removal that exceeds the limits of a transaction proceeds in parts.
    pub(crate) fn allowing_parts(self, allows_parts: bool) -> Self {
        Self { allows_parts, ..self }
    }

    /// Sets what is reported for a client that caches replies.
    pub(crate) fn observed(self, needs_footprint: bool, write_observer: Option<Arc<dyn WriteObserver>>) -> Self {
        Self { needs_footprint, write_observer, ..self }
    }

    /// Returns the failure of a request whose deadline has passed before its turn.
    pub(super) fn late() -> Failure {
        Failure::Busy { retry_after_ms: 0, text: "earlier commands took too long".into() }
    }

    /// Returns the number of its commands or keys, whichever is larger.
    pub(super) fn size(&self) -> usize {
        self.keys.len().max(self.transaction.commands.len())
    }

    /// Adds keys that it has turned out to use. It must not be in the queues.
    pub(super) fn add_keys(&mut self, keys: &[u64]) {
        self.keys.extend(keys);
        self.keys.sort_unstable();
        self.keys.dedup();
    }

    /// Makes the request take effect after the earlier requests of a connection, whatever their keys are.
    pub(crate) fn in_order_of(mut self, connection: u64) -> Self {
        if let Err(at) = self.keys.binary_search(&connection) {
            self.keys.insert(at, connection);
        }
        self.connection = Some(connection);
        self
    }

    /// Returns whether a transaction on one of its keys satisfies `is_contended`.
    pub(crate) fn has_key(&self, is_contended: impl Fn(u64) -> bool) -> bool {
        self.keys.iter().copied().any(is_contended)
    }
}

impl std::fmt::Debug for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.transaction.fmt(f)
    }
}
