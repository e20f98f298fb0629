//! Joins the unrelated batches of a shard that are ready at the same time, so that one round commits them all.
//!
//! Batches are collected until the runtime has polled its ready tasks once. They wait for no timer and no commit.
//!
//! A shared round is attempted once, and only on rows that a leader in this process has in memory. If it needs other
//! rows, a thread or another shard, or meets a conflict or a refusal, its requests return to their places in the queues,
//! and then run *alone*. So one client costs the others one attempt. Only a failure of the shard itself is common to all.
//!
//! For a leader elsewhere, a round has only commands that need no read, because that would add a round trip.

use super::Executor;
use super::group::Group;
use super::queues::Batch;
use super::transaction::Request;
use crate::commands::change::is_change;
use crate::commands::command::Command;
use crate::commands::evaluate::{as_timed_put, needs_row};
use crate::storage::capacity::ROW_STATE_BYTES;
use crate::storage::names::Resolved;
use crate::storage::own_rows::OwnRows;
use parking_lot::Mutex;
use shkv_net::task::boxed;
use shkv_proto::ShardId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum size of a shared round, with [`ROW_STATE_BYTES`] for each request.
const ROUND_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a batch in it.
const BATCH_BYTES_MAX: usize = ROUND_BYTES_MAX / 4;

/// The batches that are being collected, each with its size.
#[derive(Debug, Default)]
pub(super) struct Ready(Mutex<Vec<(Batch, usize)>>);

/// What the batches of a round share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Shared {
    Nothing,
    /// One evaluation, and one commit.
    Commit,
    /// Only the write to the shard's link. Each has one command, which the shard applies as a `Change`.
    Sending,
}

/// Batches that are joined.
#[derive(Default)]
struct Joined {
    batches: Vec<Batch>,
    bytes: usize,
}

impl Request {
    /// Lets a request of about `bytes` share a round, unless it watches or tracks keys.
    pub(crate) fn sharing(self, bytes: usize) -> Self {
        let is_plain = self.transaction.watched.is_empty() && !self.needs_footprint && self.write_observer.is_none();
        Self { shared_bytes: is_plain.then_some(bytes + ROW_STATE_BYTES), ..self }
    }
}

impl Executor {
    /// Starts a batch, in a shared round if it may be in one.
    pub(super) fn start(self: &Arc<Self>, batch: Batch) {
        let bytes = batch.requests.iter().map(|request| request.shared_bytes).sum::<Option<usize>>();
        let Some(bytes) = bytes.filter(|bytes| *bytes <= BATCH_BYTES_MAX && batch.requests.iter().any(Request::writes))
        else {
            return self.spawn(Group::alone(self.clone(), batch));
        };
        let mut ready = self.ready.0.lock();
        ready.push((batch, bytes));
        if ready.len() == 1 {
            drop(ready);
            self.store.process().tasks.spawn(boxed(self.clone().run_ready()));
        }
    }

    fn spawn(&self, group: Group) {
        self.store.process().tasks.spawn(boxed(group.run()));
    }

    async fn run_ready(self: Arc<Self>) {
        tokio::task::yield_now().await;
        let ready = std::mem::take(&mut *self.ready.0.lock());
        let mut groups = self.join(ready).into_iter().map(|(shared, batches)| Group::of(self.clone(), batches, shared));
        let first = groups.next().expect("a batch is ready");
        groups.for_each(|group| self.spawn(group));
        first.run().await;
    }

    /// Divides batches into rounds.
    fn join(&self, ready: Vec<(Batch, usize)>) -> Vec<(Shared, Vec<Batch>)> {
        let is_only = ready.len() == 1;
        let mut databases = BTreeMap::new();
        let mut open = BTreeMap::<_, Joined>::new();
        let mut rounds = Vec::new();
        for (batch, bytes) in ready {
            let database = batch.requests[0].transaction.database;
            let own_rows = || {
                let Resolved { keyspace, routes } = Resolved::cached(&self.store, database).filter(|_| !is_only)?;
                Some(OwnRows::new(routes, keyspace?))
            };
            let own_rows = databases.entry(database).or_insert_with(own_rows).as_mut();
            let Some((shard, shared)) = own_rows.and_then(|own_rows| self.shard_to_share(&batch, own_rows)) else {
                rounds.push((Shared::Nothing, vec![batch]));
                continue;
            };
            // Other writes must not wait for an outcome beyond the timeout of their clients.
            let awaits_outcome = batch.requests.iter().any(Request::awaits_outcome);
            let joined = open.entry((batch.requests[0].context(), shard, awaits_outcome, shared)).or_default();
            if joined.bytes + bytes > ROUND_BYTES_MAX {
                rounds.push((shared, std::mem::take(joined).batches));
            }
            joined.batches.push(batch);
            joined.bytes += bytes;
        }
        rounds.extend(open.into_iter().map(|((.., shared), joined)| (shared, joined.batches)));
        rounds
    }

    /// Returns the only shard of a batch, unless the batch will read from another process, or wait for a lock.
    fn shard_to_share(&self, batch: &Batch, own_rows: &mut OwnRows) -> Option<(ShardId, Shared)> {
        let database = batch.requests[0].transaction.database;
        let has_one_shard = own_rows.has_one_shard();
        let mut only_shard = None;
        let mut may_share = true;
        for command in batch.requests.iter().flat_map(|request| &request.transaction.commands) {
            let is_blind = !needs_row(command) || as_timed_put(command).is_some();
            may_share &= !matches!(command, Command::Script(call) if self.used_keys.has(database, call.id()));
            command.each_key(|key| {
                let Some((shard, is_own)) = own_rows.add_shard_of(key, &self.store) else { return may_share = false };
                // Reading a row shows its lock. With one shard, only the whole database can be locked.
                let is_ready = if is_blind { has_one_shard || own_rows.is_unlocked(key) } else { is_own };
                may_share &= is_ready && *only_shard.get_or_insert(shard) == shard;
            });
        }
        let is_change = |request: &Request| matches!(&request.transaction.commands[..], [only] if is_change(only));
        match batch.requests.as_slices() {
            _ if may_share => Some((only_shard?, Shared::Commit)),
            ([only], []) if has_one_shard && is_change(only) => {
                Some((own_rows.add_shard_of(only.transaction.commands[0].key()?, &self.store)?.0, Shared::Sending))
            }
            _ => None,
        }
    }
}
