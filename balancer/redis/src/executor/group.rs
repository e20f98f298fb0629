//! Executes a batch of requests in rounds. A round evaluates some of the requests and commits their results together.
//!
//! A round starts when the previous one has committed and replied. Starting it earlier takes the processors from that
//! work, and waiting for more requests leaves them idle.

#![expect(clippy::disallowed_methods, reason = "reads the clock: backs off after conflicts")]

use super::commit::{Access, OPTIMISTIC_ROUNDS};
use super::contention::Contention;
use super::evaluation::{Evaluated, evaluate};
use super::heavy::Heavy;
use super::queues::Batch;
use super::sharing::Shared;
use super::stall::AwaitedOutcome;
use super::transaction::{Committed, NO_TICKET, Outcome, Request, Transaction, Watched, WriteObserver, key_id};
use super::turns::{CLAIMED_KEYS_MAX, Claim};
use super::{Executor, client, stopping};
use crate::commands::command::Command;
use crate::commands::evaluate::{as_timed_put, needs_row};
use crate::resp::reply::Reply;
use crate::script::Digest;
use crate::storage::capacity::{Capacity, time_for_size};
use crate::storage::encoding::CollectionType;
use crate::storage::footprint::Footprint;
use crate::storage::names::Resolved;
use crate::storage::rows::{Row, RowSet};
use crate::storage::tree::Pages;
use crate::{COMMAND_TIME_MAX, COMMAND_TIMEOUT};
use bytes::Bytes;
use shkv_net::platform::{self, jitter};
use shkv_net::{agreed_time, call};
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
/// Time without a successful round from which a batch claims its keys from other balancers. A claim stops them for about as long.
const CLAIM_AFTER: Duration = Duration::from_millis(150);

/// Number of rows from which the time of a round counts as the work of its only command.
const LARGE_ROUND_ROWS: usize = 100;

/// A running batch, or several that share a round.
pub(super) struct Group {
    executor: Arc<Executor>,
    requests: VecDeque<Request>,
    /// Ids of the keys that it holds, sorted.
    keys: Vec<u64>,
    shared: Shared,
    /// The row that the last round has written, if that was its only one. It saves the next round a read.
    last_written: Option<WrittenRow>,
    contention: Contention,
    retries: Retries,
    /// When the current round got its memory.
    round_started: Instant,
}

struct WrittenRow {
    keyspace: KeyspaceId,
    key: Bytes,
    version: u64,
    row: Row,
}

/// The failed rounds since a request was last finished.
struct Retries {
    since: Instant,
    /// The time of the pauses between them, and of their waits for locks. Their own work does not count.
    waited: Duration,
    conflicts: u32,
    has_met_locks: bool,
    /// The memory that the next round reserves at its start.
    memory_bytes: usize,
    claim: Option<Claim>,
}

/// Why a round has committed nothing.
enum RoundError {
    /// A row has changed since it was read, or a request was aborted: by a lock, a swap, or one of several shards.
    Conflict(Option<Failure>),
    /// The round has used keys that another batch holds or waits for. The batch must wait in their queues.
    NotHeld,
    /// The round must start again, with this much memory.
    Repeat(usize),
    /// The request at this index fails, and the others must be evaluated again.
    Aborted(usize, Failure),
    Failure(Failure),
}

impl From<Failure> for RoundError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Condition { .. } => Self::Conflict(None),
            failure if failure.is_locked() || matches!(failure, Failure::Aborted { .. }) => {
                Self::Conflict(Some(failure))
            }
            failure => Self::Failure(failure),
        }
    }
}

impl Retries {
    fn none() -> Self {
        Self {
            since: Instant::now(),
            waited: Duration::ZERO,
            conflicts: 0,
            has_met_locks: false,
            memory_bytes: 0,
            claim: None,
        }
    }
}

impl Group {
    pub(super) fn alone(executor: Arc<Executor>, Batch { requests, keys }: Batch) -> Self {
        let retries = Retries::none();
        Self {
            executor,
            requests,
            keys,
            shared: Shared::Nothing,
            last_written: None,
            contention: Contention::default(),
            round_started: retries.since,
            retries,
        }
    }

    /// Joins batches. The requests keep the order of their arrival, because scripts may use each other's keys.
    pub(super) fn of(executor: Arc<Executor>, mut batches: Vec<Batch>, shared: Shared) -> Self {
        if batches.len() == 1 {
            return Self::alone(executor, batches.remove(0));
        }
        let keys = batches.iter().flat_map(|batch| &batch.keys).copied().collect();
        let mut requests = Vec::with_capacity(batches.iter().map(|batch| batch.requests.len()).sum());
        batches.into_iter().for_each(|batch| requests.extend(batch.requests));
        requests.sort_by_key(|request| request.ticket);
        Self { shared, ..Self::alone(executor, Batch { requests: requests.into(), keys }) }
    }

    fn is_shared(&self) -> bool {
        self.shared != Shared::Nothing
    }

    /// Executes the batch. If just one batch has waited for it, as at a busy key, it continues with that one.
    pub(super) async fn run(mut self) {
        loop {
            self.keys.sort_unstable();
            self.run_batch().await;
            let unfinished =
                Batch { requests: std::mem::take(&mut self.requests), keys: std::mem::take(&mut self.keys) };
            let mut next = self.executor.queues.release(unfinished);
            if self.is_shared() || next.len() != 1 {
                return next.into_iter().for_each(|batch| self.executor.start(batch));
            }
            Batch { requests: self.requests, keys: self.keys } = next.remove(0);
            self.retries = Retries::none();
        }
    }

    /// Executes rounds until all requests are finished, or must wait in the queues again.
    async fn run_batch(&mut self) {
        let mut count_max = usize::MAX;
        loop {
            client::hand_back_deferred(&mut self.requests);
            let Some(first) = self.requests.front() else { return };
            // A long batch would be cut off within a commit, whose commands would get no reply.
            let is_stopping = self.executor.store.process().stop.is_cancelled();
            self.round_started = Instant::now();
            if is_stopping || self.round_started >= first.started + COMMAND_TIME_MAX {
                self.finish(0, Err(if is_stopping { stopping() } else { Request::late() }));
                continue;
            }
            let count = if first.parts.is_some() { 1 } else { self.requests.len().min(count_max) };
            if self.retries.waited + call::PAUSE_MAX >= COMMAND_TIMEOUT.get() {
                let text = "its rows were changed, locked or expired in each attempt".into();
                return self.stall(count, &Failure::Busy { retry_after_ms: 0, text });
            }
            if self.retries.conflicts < TOUCH_CONFLICTS_MIN {
                self.contention.contended = None;
            }
            match self.round(count).await {
                Err(RoundError::Failure(failure)) if Reply::from_failure(&failure).is_unavailable() => {
                    return self.stall(count, &failure);
                }
                _ if self.is_shared() => return,
                Ok(()) => {
                    count_max = count_max.saturating_mul(2);
                    self.retries = Retries::none();
                    self.contention.forget_changes();
                }
                Err(RoundError::NotHeld) => return,
                Err(RoundError::Repeat(memory_bytes)) => self.retries.memory_bytes = memory_bytes,
                // A smaller round reads fewer rows that others may change. A single command on a string has no conflicts at all.
                Err(RoundError::Conflict(aborted)) => {
                    self.retries.has_met_locks |= aborted.is_some_and(|failure| failure.is_locked());
                    self.retries.conflicts += 1;
                    count_max = if self.retries.conflicts > 3 { count.div_ceil(2) } else { count_max };
                    Box::pin(self.back_off()).await;
                }
                Err(RoundError::Aborted(index @ 1.., _)) if self.requests[index].can_split() => count_max = index,
                // Nothing was written. Smaller rounds find the request that is refused, or stay within the limits of a batch.
                Err(RoundError::Failure(Failure::Refusal { .. })) if count > 1 => count_max = count / 2,
                Err(
                    RoundError::Aborted(0, _)
                    | RoundError::Failure(Failure::Refusal { code: RefusalCode::BatchLimits, .. }),
                ) if self.requests[0].can_split() => {
                    self.requests[0].split();
                    self.retries = Retries::none();
                }
                Err(RoundError::Aborted(index, failure)) => {
                    self.finish(index, Err(failure));
                    self.retries.memory_bytes = 0;
                }
                Err(RoundError::Failure(failure)) => {
                    (0..count).for_each(|_| self.finish(0, Err(failure.clone())));
                    self.retries = Retries::none();
                }
            }
        }
    }

    /// Returns whether the failure of a round shows that its shard does not advance. An outcome is also unknown if the
    /// shard has refused a retry.
    fn has_stalled(&self, failure: &Failure) -> bool {
        !matches!(failure, Failure::Unknown { .. })
            || self.round_started.elapsed() + call::PAUSE_MAX >= COMMAND_TIMEOUT.get()
    }

    /// Fails the `count` requests of a round. If it has not advanced, refuses all that wait behind it.
    fn stall(&mut self, count: usize, failure: &Failure) {
        if !self.has_stalled(failure) {
            return (0..count).for_each(|_| self.finish(0, Err(failure.clone())));
        }
        // These go first: a client that has its error may send the next command at once.
        self.executor.refuse_behind(&self.keys);
        (0..count).for_each(|_| self.finish(0, Err(failure.clone())));
        self.requests.drain(..).for_each(|request| request.refuse(Request::late()));
    }

    /// Waits after a conflict. If retries alone have not helped, makes the other balancers wait instead.
    async fn back_off(&mut self) {
        let Retries { since, conflicts, has_met_locks, .. } = self.retries;
        if conflicts < 2 {
            return;
        }
        let mut keys = self.contention.keys_to_claim(self.requests[0].transaction.database, CLAIMED_KEYS_MAX);
        if has_met_locks {
            // The locked row is not known, and need not be one that was read.
            keys.extend(self.keys.iter().take(CLAIMED_KEYS_MAX - keys.len()));
        }
        let now = Instant::now();
        if now - since >= CLAIM_AFTER && !keys.is_empty() {
            tracing::debug!(keys = keys.len(), conflicts, waited = ?now - since, "claims contended keys");
            self.retries.claim = Some(self.executor.turns.claim(&self.executor.store, &keys, self.due()).await);
        } else {
            tokio::time::sleep(jitter(BACKOFF_MAX.min(BACKOFF_MIN * (1 << (conflicts - 2).min(7))))).await;
        }
        self.retries.waited += now.elapsed();
    }

    /// Returns the time by which the batch is ordered among those of other balancers.
    fn due(&self) -> Instant {
        self.requests[0].started + COMMAND_TIMEOUT.get()
    }

    /// Finishes a request, unless it has another part.
    fn finish(&mut self, index: usize, outcome: Outcome) {
        let Some(mut request) = self.requests.remove(index) else { return };
        match request.advance(outcome) {
            Some(outcome) => (request.on_done)(outcome),
            None => self.requests.insert(index, Request { started: Instant::now(), ..request }),
        }
    }

    /// Lets the requests of a shared round that has failed run alone: the requests that name a missed key, or else all.
    fn end_sharing(&mut self, missed: &[Bytes]) {
        let database = self.requests[0].transaction.database;
        let missed = BTreeSet::from_iter(missed.iter().map(|key| key_id(database, key)));
        let has_missed = |request: &Request| request.keys.iter().any(|key| missed.contains(key));
        let is_all = !self.requests.iter().any(has_missed);
        for request in self.requests.iter_mut().filter(|request| is_all || has_missed(request)) {
            request.shared_bytes = None;
        }
    }

    /// Executes up to `count` requests, and finishes them.
    async fn round(&mut self, count: usize) -> Result<(), RoundError> {
        let executor = self.executor.clone();
        let memory_bytes = self.retries.memory_bytes;
        let requests = &self.requests.make_contiguous()[..count];
        let size = requests.iter().map(Request::size).sum();
        if requests.iter().any(Request::writes) && executor.turns.must_wait(&self.keys, self.due()) {
            if self.is_shared() {
                self.end_sharing(&[]);
            } else {
                let deadline = self.round_started + COMMAND_TIMEOUT.get().saturating_sub(self.retries.waited);
                Box::pin(executor.turns.wait(&self.keys, self.due(), deadline)).await;
                self.retries.waited += self.round_started.elapsed();
            }
            return Err(RoundError::Repeat(memory_bytes));
        }
        let memory = executor.memory.reserve(memory_bytes, self.requests[0].started + COMMAND_TIME_MAX).await?;
        if memory_bytes > 0 {
            self.round_started = Instant::now();
        }
        let heavy = Heavy::default();
        let mut access =
            Access::open(&executor, &self.requests[0], memory, &heavy).await.inspect_err(|_| self.end_sharing(&[]))?;
        access.is_shared = self.is_shared();
        access.allow_size(size, 0);
        let result = {
            let execution = std::pin::pin!(self.execute(count, &mut access));
            heavy.run(execution).await
        };
        let Err(error) = result else { return Ok(()) };
        self.end_sharing(&access.missed);
        self.requests[0].unlocked_failures += access.isolation.failures;
        if let (RoundError::Conflict(Some(_)), Some(requested_at)) = (&error, access.requested_at) {
            self.retries.waited += requested_at.elapsed();
        }
        Err(access.memory.lacking().map_or(error, RoundError::Repeat))
    }

    async fn execute(&mut self, count: usize, access: &mut Access<'_>) -> Result<(), RoundError> {
        let (executor, last_written) = (access.executor, self.last_written.take());
        let requests = &self.requests.make_contiguous()[..count];
        let database = requests[0].transaction.database;

        // The versions of watched rows say nothing about the rows of another keyspace.
        let is_swapped = |watched: &Watched| access.resolved.was_swapped_since(watched.resolved_at);
        if let Some(index) = requests.iter().position(|request| request.transaction.watched.iter().any(is_swapped)) {
            self.finish(index, Ok(None));
            return Ok(());
        }
        if let Some(index) = client::find_departed(requests).await {
            self.finish(index, Err(client::abandoned()));
            return Ok(());
        }
        // Blocks that only read are validated like MGET, so writers cannot make them start again.
        let reads_blocks = requests.iter().all(|request| !request.transaction.writes())
            && requests.iter().any(|request| request.transaction.needs_snapshot())
            && first_script(requests).is_none();
        access.reads_atomically =
            reads_blocks || requests.iter().any(|request| request.transaction.is_read_of_several_keys());
        if let Some(committed) = access.read_strings(requests).await? {
            let outcomes = vec![Some(committed)];
            check_replies(requests, &outcomes)?;
            self.finish_all(outcomes, access, std::iter::empty());
            return Ok(());
        }
        access.outcome_wait = AwaitedOutcome::of(&self.executor, requests, &self.keys);
        if self.shared == Shared::Sending {
            let results = Box::pin(access.change_each(requests)).await;
            self.finish_changes(results, access);
            return Ok(());
        }
        if let Some(committed) = access.write_without_reading(requests).await? {
            self.finish_unevaluated(committed, access);
            return Ok(());
        }

        if let Some(key) = self.contention.contended.take()
            && requests.iter().any(|request| request.transaction.writes())
        {
            Box::pin(access.touch(&key)).await;
        }
        if requests[0].unlocked_failures >= OPTIMISTIC_ROUNDS {
            Box::pin(access.lock(self.retries.since.elapsed())).await?;
        }
        let pages = Pages::with_cache(executor.cache.clone(), access.resolved.keyspace);
        let mut rows = RowSet::new(agreed_time::now_ms(), 0, pages);
        rows.database = database;
        rows.caller = requests[0].caller.clone();
        rows.footprint = requests.iter().any(|request| request.needs_footprint).then(Footprint::default);
        let mut keys = rows_to_read(requests, &access.resolved);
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
        let script = first_script(requests);
        let likely = script.and_then(|script| executor.used_keys.likely(database, script));
        let is_recorded = likely.is_some();
        // The likely keys may be the reason for a failure, although this call does not need them.
        let forget = |_: &Failure| script.into_iter().for_each(|it| executor.used_keys.record(database, it, [].iter()));
        access.read_with_likely(&keys, likely.unwrap_or_default(), &mut rows).await.inspect_err(forget)?;
        for (index, Transaction { watched, .. }) in requests.iter().map(|request| &request.transaction).enumerate() {
            if watched.iter().any(|it| it.version.is_none()) && Box::pin(access.was_created(watched)).await? {
                self.finish(index, Ok(None));
                return Ok(());
            }
        }

        let mut outcomes = match evaluate(requests, access, &mut rows).await? {
            Evaluated::Complete(outcomes) => outcomes,
            Evaluated::Aborted(index, failure) => return Err(RoundError::Aborted(index, failure)),
            Evaluated::Outdated => {
                self.hold(&rows)?;
                self.contention.record(&rows);
                return Err(RoundError::Conflict(None));
            }
        };
        match script {
            Some(script) if access.has_fetched || rows.capacity > Capacity::Inline || rows.needs_subscribers => {
                let undeclared =
                    rows.states.iter().filter(|(key, state)| state.is_read && keys.binary_search(key).is_err());
                executor.used_keys.record(database, script, undeclared.map(|(key, _)| key));
            }
            Some(script) if is_recorded => executor.used_keys.forget(database, script),
            Some(_) | None => {}
        }
        let is_written = rows.states.values().any(|state| state.is_written);
        if is_reused && !is_written {
            return Ok(()); // only a conditional write proves that the reused row is current; the next round reads it
        }
        // The reads may have been slow, or this process frozen. The next round omits the request.
        if client::find_departed(requests).await.is_some() {
            return Err(RoundError::Repeat(0));
        }
        check_replies(requests, &outcomes)?;
        // Rows that a command has not named, as with the patterns of SORT, were read later than the others.
        let needs_snapshot = (!reads_blocks
            && requests[..outcomes.len()].iter().any(|request| request.transaction.needs_snapshot()))
            || rows.states.iter().any(|(key, state)| state.is_read && keys.binary_search(key).is_err());
        let observer = only_writer(&requests[..outcomes.len()]);
        for (request, _) in requests.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_some()) {
            access.keep_missing(&request.transaction.watched);
        }
        if access.is_shared && platform::has_fault(platform::FAULT_SHARED_CONDITION_IGNORED) {
            let unchecked = |key: &Bytes| rows.states.get_mut(key).into_iter().for_each(|state| state.is_read = false);
            requests[0].transaction.each_key(unchecked);
        }
        let held_before = self.keys.len();
        let mut version = None;
        if is_written
            || access.isolation.needs_commit()
            || (needs_snapshot && rows.states.values().filter(|state| state.is_read).count() > 1)
        {
            // The batches that hold its other keys may be waiting for the lock.
            if !access.isolation.is_locked()
                && self.hold(&rows)?
                && is_written
                && executor.turns.must_wait(&self.keys, self.due())
            {
                return Err(RoundError::Repeat(0));
            }
            if access.outcome_wait.is_some() && self.keys.len() > held_before {
                access.outcome_wait =
                    AwaitedOutcome::of(&self.executor, &self.requests.make_contiguous()[..count], &self.keys);
            }
            observer.iter().for_each(|observer| observer.before_commit(database, &rows));
            version = access.commit(&rows).await.inspect_err(|_| {
                self.contention.record(&rows);
                observer.iter().for_each(|observer| observer.after_failure(database, &rows));
            })?;
        }
        for footprint in outcomes.iter_mut().flatten().filter_map(|committed| committed.footprint.as_mut()) {
            rows.complete_footprint(footprint, observer.is_some());
        }
        let written = rows.states.iter().filter(|(_, state)| state.is_written).map(|(key, state)| {
            let kind = state.row.as_ref().and_then(|row| CollectionType::of(&row.value));
            (key_id(database, key), kind.map(|kind| (kind, state.items.unwrap_or(usize::MAX))))
        });
        self.finish_all(outcomes, access, written);
        if let (Some(keyspace), Some(version), 1) = (access.resolved.keyspace, version, rows.states.len())
            && let Some((key, state)) = rows.states.pop_first()
        {
            self.last_written =
                state.row.filter(|row| !row.depends_on_time()).map(|row| WrittenRow { keyspace, key, version, row });
        }
        Ok(())
    }

    /// Finishes the requests that their shard has applied, or may have applied. The others run alone.
    fn finish_changes(&mut self, results: Vec<Result<Option<Vec<Reply>>, Failure>>, access: &Access<'_>) {
        let mut committed = Vec::with_capacity(results.len());
        for (mut request, result) in std::mem::take(&mut self.requests).into_iter().zip(results).rev() {
            match result {
                Ok(Some(replies)) => {
                    committed.push(Committed { replies, ..Committed::default() });
                    self.requests.push_front(request);
                }
                Ok(None) | Err(Failure::Refusal { .. } | Failure::Aborted { .. }) => {
                    request.shared_bytes = None;
                    self.requests.push_back(request);
                }
                Err(failure) => {
                    if self.has_stalled(&failure) {
                        self.executor.refuse_behind(&request.keys);
                    }
                    request.refuse(failure);
                }
            }
        }
        committed.reverse();
        if !committed.is_empty() {
            self.finish_unevaluated(committed, access);
        }
    }

    /// Like [`Group::finish_all`], for requests that may have written each of their keys.
    fn finish_unevaluated(&mut self, committed: Vec<Committed>, access: &Access<'_>) {
        let count = if self.executor.waiters.count() > 0 { committed.len() } else { 0 };
        let mut written = Vec::new();
        for Request { transaction, .. } in self.requests.iter().take(count) {
            transaction.each_key(|key| written.push((key_id(transaction.database, key), None)));
        }
        self.finish_all(committed.into_iter().map(Some).collect(), access, written.into_iter());
    }

    /// Finishes the first requests after their commit, and wakes the clients that wait for the written keys.
    fn finish_all(
        &mut self,
        mut outcomes: Vec<Option<Committed>>,
        access: &Access<'_>,
        written: impl Iterator<Item = (u64, Option<(CollectionType, usize)>)>,
    ) {
        if let [Some(only)] = &mut outcomes[..]
            && access.size_time >= time_for_size(LARGE_ROUND_ROWS, 0)
        {
            only.work = self.round_started.elapsed();
        }
        if self.requests[0].parts.is_some() {
            return self.finish(0, Ok(outcomes.into_iter().next().flatten()));
        }
        for next in 1..outcomes.len() {
            let connection = self.requests[next].connection;
            let is_prompt = outcomes[next].as_ref().is_some_and(|committed| committed.messages.is_empty());
            if let Some(committed) = &mut outcomes[next - 1] {
                committed.is_followed =
                    is_prompt && connection.is_some() && connection == self.requests[next - 1].connection;
            }
        }
        // Waiters that were served must not be woken. The others are queued before a writer gets its reply and can send its next command.
        let mut others = Vec::with_capacity(outcomes.len());
        for (Request { is_attempt, on_done, .. }, outcome) in self.requests.drain(..outcomes.len()).zip(outcomes) {
            if is_attempt { on_done(Ok(outcome)) } else { others.push((on_done, outcome)) }
        }
        self.executor.wake(written);
        others.into_iter().for_each(|(on_done, outcome)| on_done(Ok(outcome)));
    }

    /// Holds all keys that an evaluation has used, including undeclared keys of scripts. Returns whether it has added any.
    fn hold(&mut self, rows: &RowSet) -> Result<bool, RoundError> {
        let is_shared = self.is_shared();
        let first = &mut self.requests[0];
        let used = rows.states.iter().filter(|(_, state)| state.is_read || state.is_written);
        let ids = used.map(|(key, _)| key_id(first.transaction.database, key));
        let undeclared = Vec::from_iter(BTreeSet::from_iter(ids.filter(|id| self.keys.binary_search(id).is_err())));
        if undeclared.is_empty() || platform::has_fault(platform::FAULT_UNDECLARED_KEYS_NOT_HELD) {
            return Ok(false);
        }
        // If the batch has to wait later, it keeps its place in these queues, too. The other requests follow the first one.
        // In a shared round it is not known whose keys they are, so it overtakes no waiting request.
        if !is_shared {
            first.add_keys(&undeclared);
        }
        if !self.executor.queues.try_hold(&undeclared, if is_shared { NO_TICKET } else { first.ticket }) {
            return Err(RoundError::NotHeld);
        }
        self.keys.extend(undeclared);
        self.keys.sort();
        Ok(true)
    }
}

/// Ends a round before its commit if a reply finds no memory. The next round omits the deferred requests.
fn check_replies(requests: &[Request], outcomes: &[Option<Committed>]) -> Result<(), RoundError> {
    if client::accept_all(requests, outcomes) { Ok(()) } else { Err(RoundError::Repeat(0)) }
}

/// Returns the keys whose rows the requests are known to need, sorted.
fn rows_to_read(requests: &[Request], Resolved { keyspace, routes }: &Resolved) -> Vec<Bytes> {
    // A SET with a time to live needs only the time of its shard, which any row of that shard brings.
    let mut timed_shards = BTreeSet::new();
    let mut is_first_of_shard =
        |key| timed_shards.insert(keyspace.and_then(|id| routes.shard_of(id, key)).map(|shard| shard.id));
    let mut keys = Vec::new();
    for Transaction { commands, watched, .. } in requests.iter().map(|request| &request.transaction) {
        keys.extend(watched.iter().map(|watched| watched.key.clone()));
        commands
            .iter()
            .filter(|command| {
                as_timed_put(command).map_or_else(|| needs_row(command), |(set, _)| is_first_of_shard(&set.key))
            })
            .for_each(|command| command.each_key(|key| keys.push(key.clone())));
    }
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Returns the observer of a round's writes, if all its requests are of that observer's connection.
fn only_writer(requests: &[Request]) -> Option<Arc<dyn WriteObserver>> {
    let writer = requests.iter().find(|request| request.write_observer.is_some())?;
    writer.write_observer.clone().filter(|_| requests.iter().all(|request| request.connection == writer.connection))
}

/// Returns the script to which the undeclared keys of a round are attributed.
fn first_script(requests: &[Request]) -> Option<Digest> {
    let mut commands = requests.iter().flat_map(|request| &request.transaction.commands);
    commands.find_map(|command| if let Command::Script(call) = command { Some(call.id()) } else { None })
}

/// Returns whether a request is independent of the time, if its row has no expiry.
fn ignores_time(request: &Request) -> bool {
    request.transaction.commands.iter().all(|command| matches!(command, Command::Collection(_) | Command::Add { .. }))
}
