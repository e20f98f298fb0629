//! Executes a batch of requests in rounds. A round evaluates some of the requests and commits their results together.
//!
//! A round starts when the previous one has committed and replied. Starting it earlier takes the processors from that
//! work, and waiting for more requests leaves them idle.

#![expect(clippy::disallowed_methods, reason = "reads the clock: backs off after conflicts")]

use super::commit::{Access, OPTIMISTIC_ROUNDS};
use super::contention::Contention;
use super::deadline::Deadline;
use super::evaluation::{Evaluated, evaluate};
use super::heavy::Heavy;
use super::queues::Batch;
use super::transaction::{Committed, Outcome, Request, Transaction, Watched, WriteObserver, key_id};
use super::turns::{CLAIMED_KEYS_MAX, Claim};
use super::{Executor, reply_gate, stopping};
use crate::COMMAND_TIMEOUT;
use crate::commands::command::Command;
use crate::commands::evaluate::{as_timed_put, needs_row};
use crate::resp::reply::Reply;
use crate::script::Digest;
use crate::storage::capacity::Capacity;
use crate::storage::encoding::CollectionType;
use crate::storage::footprint::Footprint;
use crate::storage::names::Resolved;
use crate::storage::rows::{Row, RowSet};
use crate::storage::tree::Pages;
use bytes::Bytes;
use shkv_net::agreed_time;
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
/// Time without a successful round from which a batch claims its keys from other balancers. A claim stops them for about as long.
const CLAIM_AFTER: Duration = Duration::from_millis(150);

/// A running batch.
pub(super) struct Group {
    executor: Arc<Executor>,
    requests: VecDeque<Request>,
    /// Ids of the keys that the batch holds.
    keys: BTreeSet<u64>,
    /// The row that the last round has written, if that was its only one. It saves the next round a read.
    last_written: Option<WrittenRow>,
    contention: Contention,
    /// When the batch was started.
    started: Instant,
    /// The deadline that its last finished requests have given to the later ones.
    renewed_due: Option<Instant>,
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
    conflicts: u32,
    has_met_locks: bool,
    /// The memory that the next round reserves at its start.
    memory_bytes: usize,
    claim: Option<Claim>,
}

/// Why a round has committed nothing.
enum RoundError {
    /// A row has changed since it was read, or the database was swapped.
    Conflict,
    /// Another transaction has locked a row.
    Locked,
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
            failure if failure.is_locked() => Self::Locked,
            Failure::Condition { .. } | Failure::Aborted { .. } => Self::Conflict,
            failure => Self::Failure(failure),
        }
    }
}

impl Retries {
    fn none() -> Self {
        Self { since: Instant::now(), conflicts: 0, has_met_locks: false, memory_bytes: 0, claim: None }
    }
}

impl Group {
    pub(super) fn new(executor: Arc<Executor>, Batch { requests, keys }: Batch) -> Self {
        let now = Instant::now();
        Self {
            executor,
            requests,
            keys,
            last_written: None,
            contention: Contention::default(),
            started: now,
            renewed_due: None,
            round_started: now,
        }
    }

    /// Executes the batch, and then one of the batches that have waited for it, as long as there is one.
    pub(super) async fn run(mut self) {
        loop {
            self.run_batch().await;
            let unfinished =
                Batch { requests: std::mem::take(&mut self.requests), keys: std::mem::take(&mut self.keys) };
            let mut next = self.executor.release(unfinished, self.renewed_due.take()).into_iter();
            let Some(batch) = next.next() else { return };
            (self.requests, self.keys) = (batch.requests, batch.keys);
            next.for_each(|batch| self.executor.start(batch));
        }
    }

    /// Executes rounds until all requests are finished, or must wait in the queues again.
    async fn run_batch(&mut self) {
        let (mut count_max, mut retries) = (usize::MAX, Retries::none());
        self.started = retries.since;
        loop {
            reply_gate::suspend_at_closed_gates(&mut self.requests);
            self.finish_late_requests(retries.conflicts);
            let Some(first) = self.requests.front() else { return };
            // A long batch would be cut off within a commit, whose commands would get no reply.
            if self.executor.store.process().stop.is_cancelled() {
                self.finish(0, Err(stopping()));
                continue;
            }
            let count = if first.parts.is_some() { 1 } else { self.requests.len().min(count_max) };
            if retries.conflicts < TOUCH_CONFLICTS_MIN {
                self.contention.contended = None;
            }
            match self.round(count, retries.memory_bytes).await {
                Ok(()) => {
                    count_max = count_max.saturating_mul(2);
                    retries = Retries::none();
                    self.contention.forget_changes();
                }
                Err(RoundError::NotHeld) => return,
                Err(RoundError::Repeat(memory_bytes)) => retries.memory_bytes = memory_bytes,
                // A smaller round reads fewer rows that others may change. A single command on a string has no conflicts at all.
                Err(error @ (RoundError::Conflict | RoundError::Locked)) => {
                    retries.has_met_locks |= matches!(error, RoundError::Locked);
                    retries.conflicts += 1;
                    count_max = if retries.conflicts > 3 { count.div_ceil(2) } else { count_max };
                    Box::pin(self.back_off(&mut retries)).await;
                }
                Err(RoundError::Aborted(index @ 1.., _)) if self.requests[index].can_split() => count_max = index,
                // Nothing was written. Smaller rounds find the request that is refused, or stay within the limits of a batch.
                Err(RoundError::Failure(Failure::Refusal { .. })) if count > 1 => count_max = count / 2,
                Err(
                    RoundError::Aborted(0, _)
                    | RoundError::Failure(Failure::Refusal { code: RefusalCode::BatchLimits, .. }),
                ) if self.requests[0].can_split() => {
                    self.requests[0].split();
                    retries = Retries::none();
                }
                Err(RoundError::Aborted(index, failure)) => {
                    self.finish(index, Err(failure));
                    retries.memory_bytes = 0;
                }
                Err(RoundError::Failure(failure)) => {
                    (0..count).for_each(|_| self.finish(0, Err(failure.clone())));
                    retries = Retries::none();
                }
            }
        }
    }

    fn finish_late_requests(&mut self, conflicts: u32) {
        let now = Instant::now();
        while let Some(first) = self.requests.front_mut()
            && first.deadline.at() <= now
            && first.deadline.has_passed(now, self.executor.advancing_until())
        {
            let text = "its rows were changed, locked or expired in each attempt".into();
            self.finish(
                0,
                Err(if conflicts > 0 { Failure::Busy { retry_after_ms: 0, text } } else { Request::late() }),
            );
        }
    }

    /// Waits after a conflict. If retries alone have not helped, makes the other balancers wait instead.
    async fn back_off(&self, retries: &mut Retries) {
        if retries.conflicts < 2 {
            return;
        }
        let mut keys = self.contention.keys_to_claim(self.requests[0].transaction.database, CLAIMED_KEYS_MAX);
        if retries.has_met_locks {
            // The locked row is not known, and need not be one that was read.
            keys.extend(self.keys.iter().take(CLAIMED_KEYS_MAX - keys.len()));
        }
        if retries.since.elapsed() >= CLAIM_AFTER && !keys.is_empty() {
            tracing::debug!(keys = keys.len(), retries.conflicts, waited = ?retries.since.elapsed(), "claims contended keys");
            retries.claim = Some(self.executor.turns.claim(&self.executor.store, &keys, self.due()).await);
        } else {
            tokio::time::sleep(jitter(BACKOFF_MAX.min(BACKOFF_MIN * (1 << (retries.conflicts - 2).min(7))))).await;
        }
    }

    /// Returns the time by which the batch is ordered among those of other balancers.
    fn due(&self) -> Instant {
        self.requests[0].options.deadline.min(self.started + COMMAND_TIMEOUT.get())
    }

    /// Finishes a request, unless it has another part.
    fn finish(&mut self, index: usize, outcome: Outcome) {
        let Some(mut request) = self.requests.remove(index) else { return };
        let deadline = request.deadline;
        match request.advance(outcome) {
            Some(outcome) => {
                // All requests of a stalled round have waited at once, and their followers for the same shard.
                if !outcome.as_ref().is_err_and(|failure| Reply::from_failure(failure).is_unavailable()) {
                    self.delay_followers(&request, deadline.extra_time());
                }
                (request.on_done)(outcome);
            }
            None => {
                request.deadline = Deadline::new(Instant::now() + COMMAND_TIMEOUT.get());
                self.delay_followers(&request, request.deadline.due.saturating_duration_since(deadline.due));
                self.requests.insert(index, request);
            }
        }
    }

    /// Gives the later commands of a request's connection the time that they have waited for it beyond the usual.
    fn delay_followers(&mut self, request: &Request, time: Duration) {
        let Some(connection) = request.connection.filter(|_| !time.is_zero()) else { return };
        let followers = self.requests.iter_mut().filter(|other| other.connection == Some(connection));
        followers.for_each(|other| other.deadline.due += time);
        self.executor.queues.delay(connection, time);
    }

    /// Executes up to `count` requests, and finishes them.
    async fn round(&mut self, count: usize, memory_bytes: usize) -> Result<(), RoundError> {
        let executor = self.executor.clone();
        let requests = &self.requests.make_contiguous()[..count];
        let latest = requests.iter().map(|request| request.deadline).max_by_key(|deadline| deadline.at());
        let mut deadline = latest.expect("a round is not empty");
        deadline.allow_size(requests.iter().map(Request::size).sum(), 0);
        if requests.iter().any(|request| request.transaction.writes())
            && executor.turns.must_wait(&self.keys, self.due())
        {
            Box::pin(executor.turns.wait(&self.keys, self.due(), self.requests[0].deadline.at())).await;
            return Err(RoundError::Repeat(memory_bytes));
        }
        self.round_started = Instant::now();
        let reserving = executor.memory.reserve(memory_bytes, deadline.latest());
        let memory = if memory_bytes == 0 {
            reserving.await?
        } else {
            let memory = Box::pin(executor.working(self.requests.make_contiguous(), reserving)).await?;
            deadline.worked += std::mem::replace(&mut self.round_started, Instant::now()).elapsed();
            memory
        };
        let heavy = Heavy::default();
        heavy.set(self.keys.len(), 0);
        let mut access = Access::open(&executor, &self.requests[0], deadline, memory, &heavy).await?;
        let result = {
            let execution = std::pin::pin!(self.execute(count, &mut access));
            heavy.run(execution).await
        };
        if result.is_err() {
            self.share_extra_time(count, access.deadline());
            self.requests[0].unlocked_failures += access.isolation.failures;
        }
        result.map_err(|error| access.memory.lacking().map_or(error, RoundError::Repeat))
    }

    /// Records the extra time of a round in its first `count` requests.
    fn share_extra_time(&mut self, count: usize, deadline: Deadline) {
        let requests = self.requests.iter_mut().take(count);
        requests.for_each(|request| request.deadline = request.deadline.with_extra_time_of(deadline));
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
        if let Some(index) = reply_gate::find_departed(requests).await {
            self.finish(index, Err(reply_gate::abandoned()));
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
            check_gates(requests, &outcomes)?;
            self.finish_all(outcomes, access.deadline(), std::iter::empty());
            return Ok(());
        }
        if let Some(committed) = access.write_without_reading(requests).await? {
            let mut written = Vec::new();
            requests
                .iter()
                .for_each(|request| request.transaction.each_key(|key| written.push((key_id(database, key), None))));
            self.finish_all(committed.into_iter().map(Some).collect(), access.deadline(), written.into_iter());
            return Ok(());
        }

        if let Some(key) = self.contention.contended.take()
            && requests.iter().any(|request| request.transaction.writes())
        {
            Box::pin(access.touch(&key)).await;
        }
        if requests[0].unlocked_failures >= OPTIMISTIC_ROUNDS {
            Box::pin(access.lock()).await?;
        }
        let pages = Pages::with_cache(executor.cache.clone(), access.resolved.keyspace);
        let mut rows = RowSet::new(agreed_time::now_ms(), 0, pages);
        rows.database = database;
        rows.caller = requests[0].options.caller.clone();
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
                return Err(RoundError::Conflict);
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
        if reply_gate::find_departed(requests).await.is_some() {
            return Err(RoundError::Repeat(0));
        }
        check_gates(requests, &outcomes)?;
        // Rows that a command has not named, as with the patterns of SORT, were read later than the others.
        let needs_snapshot = (!reads_blocks
            && requests[..outcomes.len()].iter().any(|request| request.transaction.needs_snapshot()))
            || rows.states.iter().any(|(key, state)| state.is_read && keys.binary_search(key).is_err());
        let observer = only_writer(&requests[..outcomes.len()]);
        for (request, _) in requests.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_some()) {
            access.keep_missing(&request.transaction.watched);
        }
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
        self.finish_all(outcomes, access.deadline(), written);
        if let (Some(keyspace), Some(version), 1) = (access.resolved.keyspace, version, rows.states.len())
            && let Some((key, state)) = rows.states.pop_first()
        {
            self.last_written =
                state.row.filter(|row| !row.depends_on_time()).map(|row| WrittenRow { keyspace, key, version, row });
        }
        Ok(())
    }

    /// Finishes the first requests after their commit, and wakes the clients that wait for the written keys.
    fn finish_all(
        &mut self,
        mut outcomes: Vec<Option<Committed>>,
        deadline: Deadline,
        written: impl Iterator<Item = (u64, Option<(CollectionType, usize)>)>,
    ) {
        let now = Instant::now();
        if let [Some(only)] = &mut outcomes[..]
            && deadline.is_large()
        {
            only.work = now - self.round_started;
        }
        if self.requests[0].parts.is_some() {
            self.share_extra_time(1, deadline);
            return self.finish(0, Ok(outcomes.into_iter().next().flatten()));
        }
        let finished: Vec<Request> = self.requests.drain(..outcomes.len()).collect();
        let due = *self.renewed_due.insert(now + COMMAND_TIMEOUT.get());
        if !self.requests.is_empty() {
            self.requests.iter_mut().for_each(|request| request.deadline.renew(Some(due)));
            self.executor.queues.renew(&self.keys, due);
        }
        // Waiters that were served must not be woken. The others are queued before a writer gets its reply and can send its next command.
        let (attempts, others): (Vec<_>, Vec<_>) =
            finished.into_iter().zip(outcomes).partition(|(request, _)| request.is_attempt);
        attempts.into_iter().for_each(|(request, outcome)| (request.on_done)(Ok(outcome)));
        self.executor.wake(written);
        others.into_iter().for_each(|(request, outcome)| (request.on_done)(Ok(outcome)));
    }

    /// Holds all keys that an evaluation has used, including undeclared keys of scripts. Returns whether it has added any.
    fn hold(&mut self, rows: &RowSet) -> Result<bool, RoundError> {
        let first = &mut self.requests[0];
        let used = rows.states.iter().filter(|(_, state)| state.is_read || state.is_written);
        let ids = used.map(|(key, _)| key_id(first.transaction.database, key));
        let undeclared: Vec<u64> = ids.filter(|id| !self.keys.contains(id)).collect();
        if undeclared.is_empty() || platform::has_fault(platform::FAULT_UNDECLARED_KEYS_NOT_HELD) {
            return Ok(false);
        }
        // If the batch has to wait later, it keeps its place in these queues, too. The other requests follow the first one.
        first.add_keys(&undeclared);
        if self.executor.queues.try_hold(&mut self.keys, &undeclared, first.ticket) {
            Ok(true)
        } else {
            Err(RoundError::NotHeld)
        }
    }
}

/// Ends a round before its commit if a reply finds no memory. The next round omits the suspended requests.
fn check_gates(requests: &[Request], outcomes: &[Option<Committed>]) -> Result<(), RoundError> {
    if reply_gate::accept_all(requests, outcomes) { Ok(()) } else { Err(RoundError::Repeat(0)) }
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
