//! Executes a batch of requests in rounds. A round evaluates some of the requests and commits their results together.

#![expect(
    clippy::disallowed_methods,
    reason = "reads the clock: backs off after conflicts; starts tasks: for long evaluations"
)]

use super::Executor;
use super::commit::{Access, Loaded};
use super::contention::Contention;
use super::queues::Batch;
use super::transaction::{Committed, Outcome, Request, Transaction, Watched, key_id};
use crate::commands::command::Command;
use crate::commands::evaluate::needs_row;
use crate::storage::encoding::{CollectionType, TREE_LEVEL};
use crate::storage::rows::{Row, RowSet};
use crate::storage::tree::Pages;
use bytes::Bytes;
use rand::RngExt;
use shkv_client::connection::RequestOptions;
use shkv_net::platform::{self, jitter};
use shkv_proto::KeyspaceId;
use shkv_proto::message::{Failure, RefusalCode};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Delay before the second retry after a conflict; it doubles with each retry.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
/// Maximum delay before a retry.
const BACKOFF_MAX: Duration = Duration::from_millis(100);
/// Number of successive conflicts from which a round touches the contended row. With fewer, balancers interrupt each other too often.
const TOUCH_CONFLICTS_MIN: u32 = 4;
/// Maximum size of the replies and the new values of one transaction, in bytes.
const REPLY_BYTES_MAX: usize = 64 << 20;
/// Size of the replies and the new values from which a round takes no further transaction.
const ROUND_REPLY_BYTES_MAX: usize = 16 << 20;
/// Bytes that an evaluation may process on a thread of the runtime. They take a few milliseconds.
const INLINE_BYTES_MAX: usize = 8 << 20;

/// A running batch.
pub(super) struct Group {
    executor: Arc<Executor>,
    requests: VecDeque<Request>,
    /// Ids of the keys that the batch holds.
    keys: BTreeSet<u64>,
    /// The row that the last round has written, if that was its only one. It saves the next round a read.
    last_written: Option<WrittenRow>,
    contention: Contention,
}

struct WrittenRow {
    keyspace: KeyspaceId,
    key: Bytes,
    version: u64,
    row: Row,
}

/// Why a round has committed nothing.
enum RoundError {
    /// A row has changed since it was read, or the database was swapped.
    Conflict,
    /// The request at this index fails, and the others must be evaluated again.
    Aborted(usize, Failure),
    Failure(Failure),
}

impl From<Failure> for RoundError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Condition { .. } | Failure::Aborted { .. } => Self::Conflict,
            failure => Self::Failure(failure),
        }
    }
}

impl Group {
    pub(super) fn new(executor: Arc<Executor>, Batch { requests, keys }: Batch) -> Self {
        Self { executor, requests, keys, last_written: None, contention: Contention::default() }
    }

    /// Executes the batch, and then one of the batches that have waited for it, as long as there is one.
    pub(super) async fn run(mut self) {
        loop {
            self.run_batch().await;
            let mut next = self.executor.queues.release(&std::mem::take(&mut self.keys)).into_iter();
            let Some(batch) = next.next() else { return };
            (self.requests, self.keys) = (batch.requests, batch.keys);
            next.for_each(|batch| self.executor.start(Self::new(self.executor.clone(), batch)));
        }
    }

    async fn run_batch(&mut self) {
        let (mut count_max, mut conflicts) = (usize::MAX, 0);
        loop {
            let now = Instant::now();
            while self.requests.front().is_some_and(|request| request.options.deadline <= now) {
                let text = if conflicts > 0 {
                    "the rows were changed concurrently in each attempt"
                } else {
                    "earlier commands took too long"
                };
                self.finish(0, Err(Failure::Busy { retry_after_ms: 0, text: text.into() }));
            }
            let count = self.requests.len().min(count_max);
            if count == 0 {
                return;
            }
            if conflicts < TOUCH_CONFLICTS_MIN {
                self.contention.contended = None;
            }
            match self.round(count).await {
                Ok(()) => (count_max, conflicts) = (count_max.saturating_mul(2), 0),
                Err(RoundError::Aborted(index, failure)) => self.finish(index, Err(failure)),
                // A smaller round reads fewer rows that others may change. A single command on a string has no conflicts at all.
                Err(RoundError::Conflict) => {
                    conflicts += 1;
                    if conflicts > 1 {
                        count_max = if conflicts > 3 { count.div_ceil(2) } else { count_max };
                        tokio::time::sleep(jitter(BACKOFF_MAX.min(BACKOFF_MIN * (1 << (conflicts - 2).min(7))))).await;
                    }
                }
                // Nothing was written. Smaller rounds find the request that is refused, or stay within the limits of a batch.
                Err(RoundError::Failure(Failure::Refusal { .. })) if count > 1 => count_max = count / 2,
                Err(RoundError::Failure(failure)) => (0..count).for_each(|_| self.finish(0, Err(failure.clone()))),
            }
        }
    }

    fn finish(&mut self, index: usize, outcome: Outcome) {
        if let Some(request) = self.requests.remove(index) {
            (request.on_done)(outcome);
        }
    }

    /// Executes up to `count` requests, and finishes them.
    async fn round(&mut self, count: usize) -> Result<(), RoundError> {
        let (executor, last_written) = (self.executor.clone(), self.last_written.take());
        let requests = &self.requests.make_contiguous()[..count];
        let database = requests[0].transaction.database;
        let deadline = requests.iter().map(|request| request.options.deadline).max().expect("a round is not empty");
        let options = RequestOptions { deadline, ..requests[0].options.clone() };
        let mut access = Access::open(&executor, database, options).await?;

        // The versions of watched rows say nothing about the rows of another keyspace.
        let is_swapped = |watched: &Watched| access.resolved.was_swapped_since(watched.resolved_at);
        if let Some(index) = requests.iter().position(|request| request.transaction.watched.iter().any(is_swapped)) {
            self.finish(index, Ok(None));
            return Ok(());
        }
        if let Some(committed) = access.read_strings(requests).await? {
            self.finish(0, Ok(Some(committed)));
            return Ok(());
        }
        if let Some(committed) = access.write_without_reading(requests).await? {
            let mut written = Vec::new();
            requests
                .iter()
                .for_each(|request| request.transaction.each_key(|key| written.push((key_id(database, key), None))));
            committed.into_iter().for_each(|committed| self.finish(0, Ok(Some(committed))));
            executor.wake(written.into_iter());
            return Ok(());
        }

        if let Some(key) = self.contention.contended.take()
            && requests.iter().any(|request| request.transaction.writes())
        {
            Box::pin(access.touch(&key)).await;
        }
        let mut rows = RowSet::new(
            platform::unix_time().as_millis() as u64,
            platform::rng().random(),
            Pages::with_cache(executor.cache.clone(), access.resolved.keyspace),
        );
        rows.is_flat_only = executor.store.balancer().level() < TREE_LEVEL;
        rows.caller = requests[0].options.caller.clone();
        let mut keys = rows_to_read(requests);
        // The clock of the shard comes with a read, so the last row is reused only by commands that need no clock.
        let reused = last_written.filter(|last| {
            Some(last.keyspace) == access.resolved.keyspace
                && keys == [last.key.clone()]
                && requests.iter().all(ignores_time)
        });
        let is_reused = reused.is_some();
        if let Some(WrittenRow { key, version, row, .. }) = reused {
            rows.load(key, Some((version, row)));
            keys.clear();
        }
        access.read(&keys, &mut rows).await?;
        let outcomes = self.evaluate_completely(count, &mut access, &mut rows).await?;
        let is_written = rows.states.values().any(|state| state.is_written);
        if is_reused && !is_written {
            return Ok(()); // only a conditional write proves that the reused row is current; the next round reads it
        }
        let needs_snapshot =
            self.requests.iter().take(outcomes.len()).any(|request| request.transaction.needs_snapshot());
        let mut version = None;
        if is_written || (needs_snapshot && rows.states.values().filter(|state| state.is_read).count() > 1) {
            version = access.commit(&rows).await.inspect_err(|_| self.claim(&rows))?;
        }
        self.finish_round(outcomes, &rows);
        if let (Some(keyspace), Some(version), 1) = (access.resolved.keyspace, version, rows.states.len())
            && let Some((key, state)) = rows.states.pop_first()
        {
            self.last_written =
                state.row.filter(|row| !row.depends_on_time()).map(|row| WrittenRow { keyspace, key, version, row });
        }
        Ok(())
    }

    /// Evaluates up to `count` requests, and loads what they miss, until nothing is missing.
    async fn evaluate_completely(
        &mut self,
        count: usize,
        access: &mut Access<'_>,
        rows: &mut RowSet,
    ) -> Result<Vec<Option<Committed>>, RoundError> {
        let outcomes = loop {
            let outcomes = self.evaluate(count, rows, access.deadline()).await?;
            if rows.needs_own_thread && !rows.is_on_own_thread {
                rows.is_on_own_thread = true;
            } else if !rows.is_incomplete() {
                break outcomes;
            }
            if access.load_missing(rows).await? == Loaded::Outdated || Instant::now() >= access.deadline() {
                self.claim(rows);
                return Err(RoundError::Conflict);
            }
            rows.reset();
        };
        if let Some(text) = rows.abort.take() {
            let failure = Failure::refusal(RefusalCode::BatchLimits, text);
            return Err(if rows.is_encoded {
                RoundError::Failure(failure)
            } else {
                RoundError::Aborted(outcomes.len(), failure)
            });
        }
        Ok(outcomes)
    }

    /// Finishes the first requests after their commit, and wakes the clients that wait for the written keys.
    fn finish_round(&mut self, outcomes: Vec<Option<Committed>>, rows: &RowSet) {
        let database = self.requests[0].transaction.database;
        // Waiters that were served must not be woken. The others are queued before a writer gets its reply and can send its next command.
        let (attempts, others): (Vec<_>, Vec<_>) =
            self.requests.drain(..outcomes.len()).zip(outcomes).partition(|(request, _)| request.is_attempt);
        attempts.into_iter().for_each(|(request, outcome)| (request.on_done)(Ok(outcome)));
        self.executor.wake(rows.states.iter().filter(|(_, state)| state.is_written).map(|(key, state)| {
            let kind = state.row.as_ref().and_then(|row| CollectionType::of(&row.value));
            (key_id(database, key), kind.map(|kind| (kind, state.items.unwrap_or(usize::MAX))))
        }));
        others.into_iter().for_each(|(request, outcome)| (request.on_done)(Ok(outcome)));
    }

    /// Prepares the retry of a failed round: holds all keys that it has read, including undeclared keys of scripts.
    fn claim(&mut self, rows: &RowSet) {
        self.contention.record(rows);
        let database = self.requests[0].transaction.database;
        let read = rows.states.iter().filter(|(_, state)| state.is_read);
        read.for_each(|(key, _)| self.executor.queues.claim(&mut self.keys, key_id(database, key)));
    }

    /// Evaluates up to `count` requests, on a separate thread if `rows.is_on_own_thread` is set.
    async fn evaluate(
        &self,
        count: usize,
        rows: &mut RowSet,
        deadline: Instant,
    ) -> Result<Vec<Option<Committed>>, Failure> {
        let transactions = self.requests.iter().take(count).map(|request| &request.transaction);
        if !rows.is_on_own_thread || platform::is_simulated() {
            return evaluate(transactions, rows, deadline);
        }
        let (transactions, mut moved): (Vec<Transaction>, _) = (transactions.cloned().collect(), std::mem::take(rows));
        let _permit = self.executor.threads.acquire().await;
        let evaluated =
            tokio::task::spawn_blocking(move || (evaluate(transactions.iter(), &mut moved, deadline), moved)).await;
        let outcomes;
        (outcomes, *rows) = evaluated.map_err(|error| Failure::Busy { retry_after_ms: 0, text: error.to_string() })?;
        outcomes
    }
}

/// Returns the keys whose rows the requests are known to need, sorted.
fn rows_to_read(requests: &[Request]) -> Vec<Bytes> {
    let mut keys = Vec::new();
    for Transaction { commands, watched, .. } in requests.iter().map(|request| &request.transaction) {
        keys.extend(watched.iter().map(|watched| watched.key.clone()));
        commands
            .iter()
            .filter(|command| needs_row(command))
            .for_each(|command| command.each_key(|key| keys.push(key.clone())));
    }
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Returns whether a request is independent of the time, if its row has no expiry.
fn ignores_time(request: &Request) -> bool {
    request.transaction.commands.iter().all(|command| matches!(command, Command::Collection(_) | Command::Add { .. }))
}

/// Evaluates transactions in order, and encodes the changed collections. Returns the outcomes of the first ones: it stops when the replies
/// are large, or before a transaction that has set `abort` or `needs_own_thread`. Fails after the deadline.
fn evaluate<'a>(
    transactions: impl Iterator<Item = &'a Transaction>,
    rows: &mut RowSet,
    deadline: Instant,
) -> Result<Vec<Option<Committed>>, Failure> {
    let (mut outcomes, mut round_bytes) = (Vec::new(), 0);
    for Transaction { commands, watched, .. } in transactions {
        let is_changed = |rows: &mut RowSet, key, version| {
            let state = rows.read(key);
            state.is_written || state.version != version
        };
        if watched.iter().any(|watched| is_changed(rows, &watched.key, watched.version)) {
            outcomes.push(None);
            continue;
        }
        let (mut committed, mut bytes) =
            (Committed { replies: Vec::with_capacity(commands.len()), messages: vec![] }, 0);
        for command in commands {
            // Without this, a MULTI block of slow commands would occupy its thread for hours.
            if rows.is_on_own_thread && Instant::now() > deadline {
                return Err(Failure::Busy { retry_after_ms: 0, text: "the commands took too long".into() });
            }
            let (added_before, reply) = (rows.added_bytes, rows.run(command));
            bytes += reply.bytes() + (rows.added_bytes - added_before);
            if bytes > REPLY_BYTES_MAX {
                rows.abort = Some(format!("the replies and the new values are more than {REPLY_BYTES_MAX} bytes"));
            }
            rows.needs_own_thread |=
                !rows.is_on_own_thread && rows.processed_bytes + rows.pages.accessed_bytes() > INLINE_BYTES_MAX;
            if rows.abort.is_some() || (rows.needs_own_thread && !rows.is_on_own_thread) {
                return Ok(outcomes);
            }
            let index = matches!(command, Command::Publish(_)).then_some(committed.replies.len());
            committed.messages.extend(rows.messages.drain(..).map(|message| (message, index)));
            committed.replies.push(reply);
        }
        outcomes.push(Some(committed));
        round_bytes += bytes;
        if round_bytes > ROUND_REPLY_BYTES_MAX {
            break;
        }
    }
    if !rows.is_incomplete() {
        rows.write_back_all();
    }
    Ok(outcomes)
}
