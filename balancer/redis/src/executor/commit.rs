//! The requests of a round: reads of rows and pages, and the conditional write of the results.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

mod isolation;
mod prefetch;
mod read_limit;
mod reads;

use super::Executor;
use super::heavy::Heavy;
use super::memory::{FREE_BYTES, Reservation};
use super::shard_clocks::ShardClocks;
use super::shared_commits::can_share;
use super::transaction::{Committed, Request};
use crate::commands::change::{self, Changes};
use crate::commands::command::Command;
use crate::commands::evaluate::{as_timed_put, needs_row};
use crate::resp::reply::Reply;
use crate::storage::capacity::{ROW_STATE_BYTES, time_for_size};
use crate::storage::diff::{change_ops, short_patch, to_expiry};
use crate::storage::large_trees::{LargeTrees, commit_bytes_max};
use crate::storage::names::{self, Resolved};
use crate::storage::own_rows::OwnRows;
use crate::storage::rows::{Row, RowSet, RowState};
use crate::{COMMAND_TIME_MAX, COMMAND_TIMEOUT, MAP_CHANGE_TIMEOUT};
use bytes::Bytes;
use futures_util::future::join_all;
use isolation::Isolation;
pub(super) use isolation::OPTIMISTIC_ROUNDS;
use read_limit::ReadSizes;
pub(super) use reads::Loaded;
use shkv_client::Check;
use shkv_client::collections::hidden::is_page_row;
use shkv_client::connection::{Op, RequestOptions};
use shkv_net::cork::corked;
use shkv_net::local::OutcomeWait;
use shkv_net::{agreed_time, platform};
use shkv_proto::access::Caller;
use shkv_proto::limits::{BATCH_BYTES_MAX, CHANGE_OPS_MAX};
use shkv_proto::message::{ChangeOp, Condition, Failure, NEVER, RefusalCode};
use shkv_proto::{Feature, KeyspaceId, Kind};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Number of keys up to which DEL and MSET are atomic, if the feature level allows large batches.
const ATOMIC_KEYS_MAX: usize = 100_000;
/// Maximum size of the values of a commit that is sent as patches. Shards limit the size of the patched values.
const PATCHED_BYTES_MAX: usize = BATCH_BYTES_MAX / 2;
/// Maximum number of unused pages that a commit deletes. Further ones are deleted afterwards.
const DELETED_PAGES_MAX: usize = 2_000;

/// A database, and the options of a round's requests to it.
pub(super) struct Access<'a> {
    pub(super) executor: &'a Executor,
    pub(super) memory: Reservation<'a>,
    pub(super) heavy: &'a Heavy,
    /// When the first request of the round has had its time.
    pub(super) latest: Instant,
    /// The time that a request gets for the size of the round.
    pub(super) size_time: Duration,
    /// When the last request was started, plus that time.
    pub(super) requested_at: Option<Instant>,
    /// Whether the round is [shared](super::sharing), and so uses only rows in memory, and only one shard.
    pub(super) is_shared: bool,
    /// The keys that were not in memory in such a round.
    pub(super) missed: Vec<Bytes>,
    /// Applies to the commit.
    pub(super) outcome_wait: Option<Arc<dyn OutcomeWait>>,
    database: usize,
    pub(super) resolved: Resolved,
    /// Requests with these options fail once the keyspace was swapped.
    options: RequestOptions,
    /// The shards that have reported their time.
    own_rows: Option<Arc<OwnRows>>,
    /// Whether a read has needed a request.
    pub(super) has_fetched: bool,
    read_bytes: usize,
    read_sizes: ReadSizes,
    pub(super) clocks: ShardClocks,
    /// Whether the next read must return the rows of one moment, because no commit will check them.
    pub(super) reads_atomically: bool,
    pub(super) isolation: Isolation,
}

impl<'a> Access<'a> {
    /// Looks up the database of a round's first request.
    pub(super) async fn open(
        executor: &'a Executor,
        first: &Request,
        memory: Reservation<'a>,
        heavy: &'a Heavy,
    ) -> Result<Self, Failure> {
        let database = first.transaction.database;
        let options = RequestOptions { caller: first.caller.clone(), ..RequestOptions::within(COMMAND_TIMEOUT.get()) };
        let resolved = names::resolve(&executor.store, database, &options).await?;
        Ok(Self {
            executor,
            memory,
            heavy,
            latest: first.started + COMMAND_TIME_MAX,
            size_time: Duration::ZERO,
            requested_at: None,
            is_shared: false,
            missed: Vec::new(),
            outcome_wait: None,
            database,
            options: resolved.guard(options),
            own_rows: resolved.keyspace.map(|keyspace| Arc::new(OwnRows::new(resolved.routes.clone(), keyspace))),
            resolved,
            has_fetched: false,
            read_bytes: 0,
            read_sizes: ReadSizes::default(),
            clocks: ShardClocks::default(),
            reads_atomically: false,
            isolation: Isolation::default(),
        })
    }

    /// Prepares for this many rows, and for this many bytes besides those that were read.
    pub(super) fn allow_size(&mut self, rows: usize, bytes: usize) {
        self.heavy.set(rows, self.read_bytes + bytes);
        self.size_time = self.size_time.max(time_for_size(rows, self.read_bytes + bytes));
    }

    /// Returns the options of a request that starts now. The balancer moves its deadline while the shard advances.
    fn options(&mut self) -> RequestOptions {
        let deadline = *self.requested_at.insert(Instant::now() + self.size_time) + COMMAND_TIMEOUT.get();
        RequestOptions { deadline, ..self.options.clone() }
    }

    /// Like [`Access::options`], for the write that commits the round.
    fn commit_options(&mut self) -> RequestOptions {
        RequestOptions { outcome_wait: self.outcome_wait.clone(), ..self.options() }
    }

    /// Reserves memory for the rows that were read, and for `bytes` more.
    pub(super) fn reserve(&mut self, rows: &RowSet, bytes: usize) -> Result<(), Failure> {
        self.memory.cover(self.read_bytes + rows.states.len() * ROW_STATE_BYTES + bytes)
    }

    /// Returns the first of the microseconds of `count` transactions.
    pub(super) fn draw_time(&self, shard_ms: u64, count: usize) -> u64 {
        self.executor.clock.draw(shard_ms, agreed_time::now().as_micros() as u64, count)
    }

    /// Returns the options for hidden rows. The right to a collection's key includes its pages.
    fn trusted(&mut self) -> RequestOptions {
        RequestOptions { caller: Caller::Trusted, ..self.options() }
    }

    /// Returns the keyspace. Creates it at its first write.
    async fn create(&mut self) -> Result<KeyspaceId, Failure> {
        if self.resolved.keyspace.is_none() {
            let store = &self.executor.store;
            let options =
                RequestOptions { deadline: Instant::now() + MAP_CHANGE_TIMEOUT.get(), ..self.options.clone() };
            Box::pin(names::create(store, self.database, &options)).await?;
            self.resolved = names::resolve(store, self.database, &options).await?;
            self.options = self.resolved.guard(self.options.clone());
        }
        self.resolved.keyspace.ok_or_else(|| Failure::aborted("the keyspace was dropped"))
    }

    /// Executes requests that need no evaluation: operations on one row that its shard can apply, plain SETs, or a
    /// single DEL or large MSET. Returns `None`, and has written nothing, for other requests.
    pub(super) async fn write_without_reading(
        &mut self,
        requests: &[Request],
    ) -> Result<Option<Vec<Committed>>, Failure> {
        let transactions = || requests.iter().map(|request| &request.transaction);
        let count: usize = transactions().map(|transaction| transaction.commands.len()).sum();
        if transactions().any(|transaction| !transaction.watched.is_empty()) {
            return Ok(None);
        }
        let commands = || transactions().flat_map(|transaction| &transaction.commands);
        let Some(first) = commands().next().filter(|_| commands().any(Command::writes)) else { return Ok(None) };
        let needs_footprint = requests.iter().any(|request| request.needs_footprint);
        let replies = match first {
            Command::Set(_) if needs_footprint => return Ok(None),
            Command::Set(_) if let Some(ops) = blind_puts(commands()) => {
                let keyspace = self.create().await?;
                for op in &ops {
                    self.options.caller.check_key(self.resolved.routes.map(), keyspace, op.key(), true)?;
                }
                self.allow_size(ops.len(), ops.iter().filter_map(Op::value).map(Bytes::len).sum());
                match &ops[..] {
                    // A single value may exceed the size limit of a batch.
                    [Op::Put { key, value, .. }] => {
                        let options = self.commit_options();
                        self.executor.store.put(keyspace, key, value.clone(), Condition::Always, &options).await?;
                    }
                    ops => drop(self.send_batch(keyspace, ops).await?),
                }
                vec![Reply::OK; count]
            }
            _ if count > CHANGE_OPS_MAX || self.is_shared => return Ok(None),
            Command::Remove { keys } if count == 1 && keys.len() > 1 => {
                let Some(keyspace) = self.resolved.keyspace else { return Ok(None) };
                let ops = keys.iter().map(|key| Op::Delete { key: key.clone(), condition: Check::Always });
                let options = self.commit_options();
                vec![Reply::Int(self.write_in_parts(keyspace, ops.collect(), options).await?)]
            }
            Command::SetMany { rows, only_absent: false } if count == 1 && rows.len() > ATOMIC_KEYS_MAX => {
                let ops = rows.iter().map(|(key, value)| Op::Put {
                    key: key.clone(),
                    value: value.clone(),
                    condition: Check::Always,
                });
                let keyspace = self.create().await?;
                self.allow_size(rows.len(), rows.iter().map(|(_, value)| value.len()).sum());
                let options = self.commit_options();
                self.write_in_parts(keyspace, ops.collect(), options).await?;
                vec![Reply::OK]
            }
            _ => {
                let Some(key) = first.key().filter(|_| !needs_footprint) else { return Ok(None) };
                if !commands().all(|command| !matches!(command, Command::Collection(_)) && command.key() == Some(key)) {
                    return Ok(None);
                }
                let commands = Vec::from_iter(commands().cloned());
                let Some(changes) = Changes::from_commands(&commands) else { return Ok(None) };
                self.allow_size(changes.ops.len(), changes.values.len());
                let options = self.commit_options();
                let Some(replies) = self.change_on_shard(&commands, changes, &options).await? else { return Ok(None) };
                replies
            }
        };
        let mut replies = replies.into_iter();
        let committed = |count| Committed { replies: replies.by_ref().take(count).collect(), ..Committed::default() };
        Ok(Some(transactions().map(|transaction| transaction.commands.len()).map(committed).collect()))
    }

    /// Sends the command of each request as a separate `Change`, all in one write. Returns a result for each.
    pub(super) async fn change_each(&mut self, requests: &[Request]) -> Vec<Result<Option<Vec<Reply>>, Failure>> {
        let options = self.commit_options();
        let change = async |request: &Request| {
            let commands = &request.transaction.commands;
            let Some(changes) = Changes::from_commands(commands) else { return Ok(None) };
            self.change_on_shard(commands, changes, &options).await
        };
        let mut sent = Vec::with_capacity(requests.len());
        requests.iter().for_each(|request| sent.push(change(request)));
        corked(join_all(sent)).await
    }

    /// Sends commands on one row as one `Change` request. Returns `None` if the shard cannot execute them.
    async fn change_on_shard(
        &self,
        commands: &[Command],
        Changes { ops, values, condition }: Changes,
        options: &RequestOptions,
    ) -> Result<Option<Vec<Reply>>, Failure> {
        let Some((keyspace, key)) = self.resolved.keyspace.zip(commands[0].key()) else { return Ok(None) };
        match self.executor.store.change(keyspace, key, (&ops, &values), condition, options).await {
            Ok(outcome) => {
                let replies = change::replies(commands, &outcome.done.results, outcome.values);
                replies.map(Some).ok_or_else(|| Failure::unknown("the node's response cannot be decoded"))
            }
            Err(Failure::Condition { .. }) => Ok(change::condition_failed(commands).map(|reply| vec![reply])),
            Err(failure) if change::is_refused_by_value(&failure) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Gives a row a new version without changing it; see [`super::contention`].
    pub(super) async fn touch(&mut self, key: &Bytes) {
        let Some(keyspace) = self.resolved.keyspace else { return };
        let (store, ops) = (&self.executor.store, [ChangeOp::Splice { at: 0, replaced_bytes: 0, value_bytes: 0 }]);
        if let Err(failure) =
            store.change(keyspace, key, (&ops, &Bytes::new()), Condition::Present, &self.options()).await
        {
            tracing::trace!(%failure, "cannot touch a contended row"); // the round may succeed without it
        }
    }

    /// Writes unconditional operations, of which the last one for a key counts. They are atomic only if they fit into one batch. Returns the
    /// number of removed rows.
    async fn write_in_parts(
        &self,
        keyspace: KeyspaceId,
        mut ops: Vec<Op>,
        mut options: RequestOptions,
    ) -> Result<i64, Failure> {
        keep_last_of_each_key(&mut ops);
        let (mut rest, mut removed) = (&ops[..], 0);
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = |op: &&Op| {
                bytes += op.key().len() + op.value().map_or(0, Bytes::len);
                bytes <= BATCH_BYTES_MAX
            };
            let count = rest.iter().take(ATOMIC_KEYS_MAX).take_while(fits).count().max(1);
            match self.executor.store.batch(keyspace, &rest[..count], &options).await {
                Ok(done) => removed += i64::from(done.removed),
                Err(failure) if rest.len() == ops.len() => return Err(failure),
                Err(failure) => return Err(Failure::unknown(format!("only some of the keys were written: {failure}"))),
            }
            rest = &rest[count..];
            options.deadline = Instant::now() + self.size_time + COMMAND_TIMEOUT.get();
            options.resolved_at = None; // the other parts belong to the same keyspace, even if it is swapped now
        }
        Ok(removed)
    }

    /// Writes the changed rows and pages, if no row has changed since it was read. Returns the new version of the row that is written
    /// last, unless the batch spans several shards.
    pub(super) async fn commit(&mut self, rows: &RowSet) -> Result<Option<u64>, Failure> {
        let is_written = rows.states.values().any(|state| state.is_written);
        if self.resolved.keyspace.is_none() && !is_written {
            return Ok(None); // all rows were absent when the map was read
        }
        let (keyspace, store, mut hidden) = (self.create().await?, &self.executor.store, rows.pages.take_writes());
        let values = rows.states.values().filter(|state| state.is_written).filter_map(|state| state.row.as_ref());
        let bytes = values.map(|row| &row.value).chain(hidden.values().flatten()).map(Bytes::len).sum();
        self.allow_size(rows.states.len() + hidden.len(), bytes);
        let states: Vec<(&Bytes, &RowState)> =
            rows.states.iter().filter(|(_, state)| state.is_read || state.is_written).collect();
        let condition = |state: &RowState| match state.version {
            _ if !state.is_read || skips_version_check() => Check::Always,
            Some(version) => Check::Version(version),
            None => Check::Absent,
        };
        // Only a batch records a row that was created and removed again, which WATCH must notice.
        let checks = self.isolation.ops(rows, is_written);
        if let ([(key, state)], true) = (&states[..], hidden.is_empty() && checks.is_empty())
            && (state.row.is_some() || state.version.is_some())
        {
            // A single value may exceed the size limit of a batch.
            let condition = match condition(state) {
                Check::Version(version) => Condition::Version(version),
                Check::Absent => Condition::Absent,
                _ => Condition::Always,
            };
            let (ops, value) = change_ops(state.before.as_ref().filter(|_| state.is_read), state.row.as_ref());
            match store.change(keyspace, key, (&ops, &value), condition, &self.commit_options()).await {
                Err(failure) if self.exemption(&failure, rows, &hidden).is_some() => {} // only a batch can declare its effect
                outcome => return Ok(outcome?.done.version),
            }
        }
        let (mut ops, mut deletes) = (Vec::with_capacity(states.len() + hidden.len()), Vec::new());
        let row_count = states.len();
        let may_patch = bytes <= PATCHED_BYTES_MAX;
        let patch_of = |before: Option<&Bytes>, value: &Bytes| short_patch(before.filter(|_| may_patch)?, value);
        let has_timed_patches = Feature::TimedPatches.is_in(store.balancer().level());
        for (key, state) in states {
            self.options.caller.check_key(self.resolved.routes.map(), keyspace, key, state.is_written)?;
            let (key, condition) = (key.clone(), condition(state));
            let before = state.before.as_ref().filter(|_| state.is_read);
            ops.push(match state.row.clone() {
                _ if !state.is_written => Op::Check { key, condition },
                None => Op::Delete { key, condition },
                Some(Row { value, expires })
                    if let Some(before) = before.filter(|it| has_timed_patches || it.expires == expires)
                        && let Some(patch) = patch_of(Some(&before.value), &value) =>
                {
                    Op::Patch { key, patch, condition, expiry: (before.expires != expires).then(|| to_expiry(expires)) }
                }
                Some(Row { value, expires: NEVER }) => Op::Put { key, value, condition },
                Some(Row { value, expires }) => Op::PutUntil { key, value, condition, expiry: to_expiry(expires) },
            });
        }
        // A forged root, or one that an old export has restored after a RENAME, must not change the pages of another key.
        let mut owners = rows.pages.take_owners();
        let large =
            if bytes > commit_bytes_max() { LargeTrees::take(&mut hidden, &owners) } else { LargeTrees::default() };
        for (key, value) in hidden.iter().map(|(key, value)| (key.clone(), value.clone())) {
            let condition = owners.remove(&key).map_or(Check::Always, Check::Value);
            match value {
                Some(value) if let Some(patch) = patch_of(rows.pages.stored_value(&key).as_ref(), &value) => {
                    ops.push(Op::Patch { key, patch, condition, expiry: None });
                }
                Some(value) => ops.push(Op::Put { key, value, condition }),
                None => deletes.push(Op::Delete { key, condition: Check::Always }),
            }
        }
        ops.extend(deletes.drain(..deletes.len().min(DELETED_PAGES_MAX)));
        ops.extend(owners.into_iter().map(|(key, owner)| Op::Check { key, condition: Check::Value(owner) }));
        ops.rotate_left(row_count); // only the last write of a batch has the revision as its version
        ops.extend(checks);
        let mut done = match large.is_empty() {
            true => self.send_batch(keyspace, &ops).await,
            false => Box::pin(self.send_after(&large, keyspace, &mut ops)).await,
        };
        if let Err(failure) = &done
            && large.is_empty()
            && let Some(batch_kind) = self.exemption(failure, rows, &hidden)
        {
            let options = RequestOptions { batch_kind, caller: Caller::Trusted, ..self.commit_options() };
            done = Box::pin(store.batch(keyspace, &ops, &options)).await.map(|_| None);
        }
        let failed =
            if let Err(Failure::Condition { operation, .. }) = done { ops.get(operation as usize) } else { None };
        self.isolation.end(failed);
        if failed.is_some_and(|op| is_page_row(op.key()) && !matches!(op, Op::Delete { .. })) {
            Box::pin(self.check_roots_changed(rows)).await?;
        }
        let version = done.map_err(|failure| match failure {
            Failure::Refusal { code: code @ RefusalCode::BatchLimits, text, .. } => {
                Failure::refusal(code, format!("the command changes too many keys or pages at once; split it: {text}"))
            }
            Failure::Unknown { text } if !is_written => Failure::Busy { retry_after_ms: 0, text },
            failure => failure,
        })?;
        rows.pages.cache_created();
        self.executor.new_trees.record(keyspace, hidden.keys());
        if !deletes.is_empty()
            && let options = RequestOptions::within(self.size_time + COMMAND_TIMEOUT.get())
            && let Err(failure) = Box::pin(self.write_in_parts(keyspace, deletes, options)).await
        {
            tracing::debug!(%failure, "unused pages remain until their collection is deleted");
        }
        Ok(version)
    }

    /// Returns the kind in which a failed commit is sent again, because a full keyspace or disk may then admit it.
    fn exemption(&self, failure: &Failure, rows: &RowSet, pages: &BTreeMap<Bytes, Option<Bytes>>) -> Option<Kind> {
        let Failure::Refusal { code: RefusalCode::DiskFull, .. } = failure else { return None };
        rows.kind_of_commit(pages).filter(|_| !self.is_shared) // one client's removals make no room for another's writes
    }

    /// Like [`Access::send_batch`], after the pages of large trees.
    async fn send_after(
        &mut self,
        large: &LargeTrees,
        keyspace: KeyspaceId,
        ops: &mut Vec<Op>,
    ) -> Result<Option<u64>, Failure> {
        let store = &self.executor.store;
        let done = match large.write(store, keyspace, || self.trusted()).await {
            Ok(conditions) => {
                ops.splice(..0, conditions);
                self.send_batch(keyspace, ops).await
            }
            Err(failure) => Err(failure),
        };
        // A stalled shard would only delay the reply.
        if let Err(Failure::Condition { .. } | Failure::Aborted { .. } | Failure::Refusal { .. }) = done {
            large.abandon(store, keyspace, &RequestOptions::within(COMMAND_TIMEOUT.get())).await;
            self.executor.new_trees.record(keyspace, ops.iter().map(Op::key));
        }
        done
    }

    /// Sends the operations of a commit. Returns the revision of their shard, if they have only one.
    async fn send_batch(&mut self, keyspace: KeyspaceId, ops: &[Op]) -> Result<Option<u64>, Failure> {
        let Executor { store, shared_commits, .. } = self.executor;
        let shard_of = |op: &Op| match op {
            Op::CheckRange(_) | Op::CheckLock { .. } => None,
            _ => self.resolved.routes.shard_of(keyspace, op.key()).map(|shard| shard.id),
        };
        let only_shard =
            ops.first().and_then(shard_of).filter(|first| ops.iter().all(|op| shard_of(op) == Some(*first)));
        if self.is_shared && only_shard.is_none() {
            return Err(must_run_alone());
        }
        // Redis has no versions, so the revisions of further shards are not worth a wait.
        let ends_at_decision = only_shard.is_none();
        // A small commit leaves its retries to the round, which can claim the keys. A large one is too costly to evaluate again.
        let is_small_transaction = only_shard.is_none() && can_share(ops) && ops.iter().any(Op::is_write);
        let batch_kind = if ends_at_decision { Kind::DecideBatch } else { Kind::Batch };
        // A checked range has changed by the time that a lock in it is released.
        let yields_to_locks = is_small_transaction || ops.iter().any(|op| matches!(op, Op::CheckRange(_)));
        let mut options =
            RequestOptions { batch_kind, yields_to_locks, caller: Caller::Trusted, ..self.commit_options() };
        if is_small_transaction {
            if let Some(result) = Box::pin(shared_commits.commit(store, keyspace, ops, &options)).await {
                return result.map(|()| None);
            }
            options.deadline = self.options().deadline;
        }
        let done = store.batch(keyspace, ops, &options).await?;
        Ok(done.revisions.first().filter(|(shard, _)| Some(*shard) == only_shard).map(|(_, revision)| *revision))
    }
}

/// Returns the failure of a shared round that needs more than such a round may use.
pub(super) fn must_run_alone() -> Failure {
    Failure::aborted("the commands cannot share a round")
}

/// Returns the operations of commands that are all SETs without a condition. Many large ones need the memory that an
/// evaluation reserves.
fn blind_puts<'a>(commands: impl Iterator<Item = &'a Command>) -> Option<Vec<Op>> {
    let put = |command: &Command| {
        let Command::Set(set) = command else { return None };
        let key = set.key.clone();
        let value = set.value.clone();
        match as_timed_put(command) {
            Some((_, expiry)) => Some(Op::PutUntil { key, value, condition: Check::Always, expiry }),
            None => (!needs_row(command)).then_some(Op::Put { key, value, condition: Check::Always }),
        }
    };
    let mut ops: Vec<Op> = commands.map(put).collect::<Option<_>>()?;
    keep_last_of_each_key(&mut ops);
    let bytes = |op: &Op| ROW_STATE_BYTES + op.key().len() + op.value().map_or(0, Bytes::len);
    (matches!(ops[..], [Op::Put { .. }]) || ops.iter().map(bytes).sum::<usize>() <= FREE_BYTES).then_some(ops)
}

/// Sorts operations by key, and keeps only the last one of each key.
fn keep_last_of_each_key(ops: &mut Vec<Op>) {
    ops.reverse();
    ops.sort_by(|a, b| a.key().cmp(b.key()));
    ops.dedup_by(|a, b| a.key() == b.key());
}

/// Returns whether a simulation has injected the fault that rows are written without checking their versions.
fn skips_version_check() -> bool {
    platform::has_fault(platform::FAULT_EXEC_WITHOUT_CHECK)
}
