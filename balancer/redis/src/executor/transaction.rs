//! Transactions, their requests and their results.

use super::client::Client;
use super::parts::Parts;
use crate::commands::command::Command;
use crate::resp::reply::Reply;
use crate::storage::footprint::Footprint;
use crate::storage::rows::{Message, RowSet};
use bytes::Bytes;
use rand::RngExt;
use shkv_net::platform;
use shkv_proto::access::Caller;
use shkv_proto::hashing::key_hash;
use shkv_proto::message::Failure;
use shkv_proto::{Epoch, KeyspaceId, ShardId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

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
    /// Whether the next request of its connection is answered right afterwards.
    pub(crate) is_followed: bool,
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
    pub(super) caller: Caller,
    /// When it was started. It gets no round later than [`crate::COMMAND_TIME_MAX`] after that.
    pub(super) started: Instant,
    /// Its place in the queues; [`NO_TICKET`] if it has not been queued.
    pub(super) ticket: u64,
    /// Seed of its random selections. All its evaluations select the same, and so need the same rows.
    pub(super) seed: u64,
    /// Id of the queue of its connection, if it is ordered by one.
    pub(super) connection: Option<u64>,
    /// Its size, while it may [share](super::sharing) a round with unrelated requests.
    pub(super) shared_bytes: Option<usize>,
    /// Whether it is a `MULTI` block, which is atomic at any size.
    pub(super) is_block: bool,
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
    /// The connection that waits for the outcome.
    pub(super) client: Option<Arc<dyn Client>>,
    /// Its number there, if it can be deferred.
    pub(super) number: Option<u64>,
    /// Receives the outcome. It must not block.
    pub(super) on_done: Box<dyn FnOnce(Outcome) + Send + Sync>,
}

impl Request {
    pub(crate) fn new(
        transaction: Transaction,
        caller: Caller,
        started: Instant,
        on_done: impl FnOnce(Outcome) + Send + Sync + 'static,
    ) -> Self {
        let mut keys = Vec::with_capacity(2);
        transaction.each_key(|key| keys.push(key_id(transaction.database, key)));
        keys.sort_unstable();
        keys.dedup();
        Self {
            transaction,
            caller,
            started,
            ticket: NO_TICKET,
            seed: platform::rng().random(),
            connection: None,
            shared_bytes: None,
            is_block: false,
            parts: None,
            unlocked_failures: 0,
            keys,
            is_attempt: false,
            needs_footprint: false,
            write_observer: None,
            client: None,
            number: None,
            on_done: Box::new(on_done),
        }
    }

    /// Sets whether it is a `MULTI` block.
    pub(crate) fn of_block(self, is_block: bool) -> Self {
        Self { is_block, ..self }
    }

    /// Returns whether its client would lose something if the outcome stayed unknown.
    pub(super) fn awaits_outcome(&self) -> bool {
        self.transaction.commands.iter().any(if self.is_block { Command::writes } else { Command::takes })
    }

    /// Returns its database and its caller. Only requests with equal ones can be in a round together.
    pub(super) fn context(&self) -> (usize, Option<impl Ord + use<>>) {
        let token = match &self.caller {
            Caller::Trusted => None,
            Caller::Token(grant) => Some(grant.id),
        };
        (self.transaction.database, token)
    }

    /// Sets what is reported for a client that caches replies.
    pub(crate) fn observed(self, needs_footprint: bool, write_observer: Option<Arc<dyn WriteObserver>>) -> Self {
        Self { needs_footprint, write_observer, ..self }
    }

    /// Returns the failure of a request that has waited too long, or behind a stalled one.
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

    /// Returns whether it may read or watch anything but strings, and one of its keys satisfies `is_contended`.
    pub(crate) fn follows_writes(&self, is_contended: impl Fn(u64) -> bool) -> bool {
        let Transaction { commands, watched, .. } = &self.transaction;
        !matches!((&commands[..], &watched[..]), ([Command::Get { .. } | Command::GetMany { .. }], []))
            && self.keys.iter().copied().any(is_contended)
    }
}

impl std::fmt::Debug for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.transaction.fmt(f)
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "reads the clock: for any instant")]
pub(super) fn request_of(line: &str, on_done: impl FnOnce(Outcome) + Send + Sync + 'static) -> Request {
    let command = crate::commands::command::tests::parsed(line).unwrap().unwrap();
    Request::new(Transaction::of(0, command), Caller::Trusted, Instant::now(), on_done)
}
