//! The state machine: applies log entries to a shard's rows and replicated state. Pure: an entry has the same result on every replica.
//!
//! An entry is a format byte, the leader's log time in milliseconds (u64), and a sequence of writes, each encoded as in its request:
//! `kind u8, head length u32, tail length u32, head, tail`. Numbers are little-endian.

mod change;
mod check;
mod clearing;
mod decide;
mod edits;
mod etcd;
mod fence;
mod keyed;
pub mod keys;
mod marks;
mod ops;
mod outcomes;
mod ranges;
pub mod read_set;
mod reshard;
mod restore;
#[cfg(test)]
mod tests;
mod write_kind;

pub use crate::rows::items::BadEntry;
pub use change::{Expire, depends_on_clock, expiries};
pub use check::{WriteScope, check, check_key, check_level, locked_ops, scope_with_ranges};
pub use clearing::ClearRows;
pub use decide::Decide;
pub use etcd::{URGENT_TICK, only_for_etcd, only_frees_events};
pub use ops::check_read_bytes;
pub use outcomes::{outcome_of, outcome_or_evicted, recorded_result};
pub use reshard::{ReshardPage, ReshardStart, moved, not_serving_yet};
pub use restore::being_restored;
pub use write_kind::WriteKind;

use crate::rows::items::{ITEM_FIXED_BYTES, read_items, write_item};
use crate::rows::locks::PreparedPart;
use crate::rows::shard_state::{DECISIONS_MAX, Decision, Rules};
use crate::rows::view::View;
use crate::rows::write_outcomes::Outcome;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::{BufMut, Bytes, BytesMut};
use ops::ReadContext;
use outcomes::{RetriedKind, repeat_outcome};
use serde::{Deserialize, Serialize};
use shkv_proto::message::OutcomeId;
use shkv_proto::message::{
    Batch, BatchDone, BatchOp, ChangeDone, Failure, Finish, FinishDone, Prepare, PrepareDone, RefusalCode, RestoreDone,
    RetryId, RowRead, TxnId, Write, WriteDone,
};
use shkv_proto::{Feature, ShardId, codec};

const FORMAT: u8 = 2;
/// Bytes of an entry before the first write.
pub const ENTRY_FIXED_BYTES: usize = 9;
/// Minimum free capacity with which an entry is started: enough for one small write.
const SMALL_ENTRY_BYTES: usize = 256;
/// Small entries share a buffer of this many bytes. The buffer is freed when all of them are applied.
const ENTRIES_BYTES: usize = 16 << 10;

/// Head of a [`WriteKind::ForgetDecision`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ForgetDecision {
    /// The finished transaction.
    pub txn: TxnId,
    /// The other participants, each with its revision after the transaction.
    pub revisions: Vec<(ShardId, u64)>,
}

/// Head of a [`WriteKind::RecordFailure`]. A batch that is retried may run twice at the same time. Its first [`Decide`] or `RecordFailure`
/// in the log of the coordinator's shard determines the outcome of both attempts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecordFailure {
    /// Write id of the batch.
    pub id: RetryId,
    /// Index of the operation whose condition does not hold.
    pub operation: u32,
    /// The version of its row; `None` if the row is missing.
    pub version: Option<u64>,
}

/// Encodes writes as log entries, one at a time.
///
/// # Invariants
/// * `bytes` is empty between entries. While an entry is being built, it starts with the format and the time.
#[derive(Debug, Default)]
pub struct EntryBuilder {
    bytes: BytesMut,
}

impl EntryBuilder {
    /// Starts an entry. `time` is the leader's log time in milliseconds.
    pub fn begin(&mut self, time: u64) {
        debug_assert!(self.bytes.is_empty(), "the last entry of {} bytes is not finished", self.bytes.len());
        if self.bytes.capacity() < SMALL_ENTRY_BYTES {
            self.bytes = BytesMut::with_capacity(ENTRIES_BYTES);
        }
        self.bytes.put_u8(FORMAT);
        self.bytes.put_u64_le(time);
    }

    /// Adds a write to the entry.
    pub fn add(&mut self, kind: WriteKind, head: &[u8], tail: &[u8]) {
        debug_assert!(self.bytes.len() >= ENTRY_FIXED_BYTES, "the entry was not started");
        self.bytes.reserve(ITEM_FIXED_BYTES + head.len() + tail.len());
        write_item(&mut self.bytes, kind.number(), head, tail);
    }

    /// Returns the size of the entry so far.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Ends the entry and returns its data.
    pub fn finish(&mut self) -> Bytes {
        debug_assert!(self.bytes.len() >= ENTRY_FIXED_BYTES, "the entry was not started");
        self.bytes.split().freeze()
    }
}

/// The result of a write that was applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Done {
    /// The result of a put, a delete, an advance, or a fence that renumbers rows.
    Write(WriteDone),
    /// The result of a batch, with the values that it read. The flag is `false` if this is the recorded outcome of an earlier attempt; in
    /// that case the batch or [`Decide`] was not applied again.
    Batch(Box<BatchDone>, Bytes, bool),
    /// The result of a prepare, with the values that it read.
    Prepare(PrepareDone, Bytes),
    /// The result of a finish.
    Finish(FinishDone),
    /// A decision was removed.
    ForgetDecision,
    /// The rules were changed.
    Rules,
    /// The result of changes to a row, with the values that they read.
    Change(Box<ChangeDone>, Bytes),
    /// The result of a step of a restore.
    Restore(RestoreDone),
    /// The encoded [result](shkv_proto::etcd::EtcdWriteDone) of a write to an etcd keyspace.
    Etcd(Bytes),
    /// A write without a result was applied.
    Internal,
}

/// Why a write was not applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NotDone {
    /// The client receives this error.
    Failure(Failure),
    /// A key is locked by a transaction. The write can be proposed again when the lock is released.
    Locked(Box<Locked>),
}

/// A write that needs a locked key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Locked {
    /// The transaction that holds the lock.
    pub by: TxnId,
    /// Kind of the write.
    pub kind: WriteKind,
    /// Its head.
    pub head: Bytes,
    /// Its values.
    pub tail: Bytes,
}

impl From<Failure> for NotDone {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

/// The results of an entry's writes, in order.
pub type Answers = Vec<Result<Done, NotDone>>;

/// Shard and term of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryOrigin {
    /// The shard.
    pub shard: ShardId,
    /// The term in which the entry was proposed.
    pub term: u64,
}

/// Applies an entry. Appends the result of each write to `answers`, in order. A write that is not applied changes neither rows nor
/// revision, on any replica.
///
/// # Errors
/// [`BadEntry`]. Part of the entry may be applied then, so the replica must stop.
pub fn apply(
    data: &Bytes,
    origin: EntryOrigin,
    view: &mut View,
    mut answers: Option<&mut Answers>,
) -> Result<(), BadEntry> {
    if data.first() != Some(&FORMAT) {
        return Err(BadEntry::new(format!("format {:?} is not supported; this build reads {FORMAT}", data.first())));
    }
    let time = time_of(data).ok_or_else(|| BadEntry::new("it ends before its time"))?;
    view.state.log_time_ms = view.state.log_time_ms.max(time);
    let mut routed_by = None;
    read_items(data, ENTRY_FIXED_BYTES, |number, head, tail| {
        let kind = WriteKind::from_number(number).ok_or_else(|| BadEntry::new("it has a write of unknown kind"))?;
        let mut step = AppliedWrite { data, view, origin, wants_answer: answers.is_some() };
        let answer = match kind {
            WriteKind::RoutedBy => {
                routed_by = Some(codec::decode(head).map_err(BadEntry::from)?);
                Ok(Ok(Done::Internal))
            }
            WriteKind::Close => step.close(head, tail), // a shard can be discarded in any state
            _ if step.view.state.is_closed && !kind.allowed_after_close() => Ok(Err(moved().into())),
            _ if step.view.state.reshard_target.is_some() && !kind.allowed_before_open() => {
                Ok(Err(not_serving_yet().into()))
            }
            _ if let Some(restore) = &step.view.state.restore
                && !kind.allowed_during_restore() =>
            {
                Ok(Err(being_restored(restore).into()))
            }
            _ if step.view.state.etcd.is_some() && !kind.allowed_for_etcd() => Ok(Err(only_for_etcd().into())),
            _ if kind.is_fenced()
                && let Err(failure) = step.check_fence(routed_by) =>
            {
                Ok(Err(failure.into()))
            }
            WriteKind::Put | WriteKind::Delete => step.write(kind, head, tail),
            WriteKind::Batch => step.batch(head, tail),
            WriteKind::Prepare => step.prepare(head, tail),
            WriteKind::Finish => step.finish(head),
            WriteKind::Decide => step.decide(head, tail),
            WriteKind::ForgetDecision => step.forget_decision(head),
            WriteKind::RecordFailure => step.record_failure(head, tail),
            WriteKind::Rules => step.rules(head),
            WriteKind::Change => step.change(head, tail),
            WriteKind::Clock => step.clock(head),
            WriteKind::ResetClock => step.reset_clock(head),
            WriteKind::Expire => step.expire(head),
            WriteKind::ReshardBegin => step.reshard_begin(head, tail),
            WriteKind::ReshardCopy => step.reshard_copy(head, tail),
            WriteKind::ReshardOpen => step.reshard_open(),
            WriteKind::ReshardClose => step.reshard_close(tail),
            WriteKind::Advance => step.advance(head),
            WriteKind::Restore => step.restore(head),
            WriteKind::FillRows => step.fill_rows(head, tail),
            WriteKind::Fence => step.fence(head, tail),
            WriteKind::Marks => step.change_marks(head),
            WriteKind::Etcd => step.etcd(head),
            WriteKind::EtcdTick => step.etcd_tick(head),
            WriteKind::ClearRows => clearing::clear_rows(step.view, head).map(|is_next| {
                if is_next { Ok(Done::Internal) } else { Err(aborted("the rows were deleted already")) }
            }),
        }?;
        view.check_invariants();
        if let Some(answers) = answers.as_deref_mut() {
            answers.push(answer);
        }
        Ok(())
    })
}

/// Returns the log time of an entry.
fn time_of(entry: &[u8]) -> Option<u64> {
    entry.get(1..)?.first_chunk().map(|time| u64::from_le_bytes(*time))
}

/// A write of an entry while it is applied.
struct AppliedWrite<'a> {
    /// The data of the whole entry, which values can share.
    data: &'a Bytes,
    view: &'a mut View,
    origin: EntryOrigin,
    /// Whether the result is used. If not, reads that only the result needs are skipped.
    wants_answer: bool,
}

/// The result of [`AppliedWrite::execute`].
struct Executed {
    removed: u32,
    rows: Vec<Option<RowRead>>,
    values: Bytes,
    /// What follows the values of the operations.
    rest_of_tail: Bytes,
}

type Answer = Result<Result<Done, NotDone>, BadEntry>;

fn too_many_transactions() -> NotDone {
    Failure::Busy { retry_after_ms: 50, text: "too many transactions are in progress in this shard".into() }.into()
}

fn aborted(text: &str) -> NotDone {
    Failure::aborted(text).into()
}

impl AppliedWrite<'_> {
    fn locked(&self, by: TxnId, kind: WriteKind, head: &[u8], tail: &[u8]) -> NotDone {
        let [head, tail] = [head, tail].map(|part| self.data.slice_ref(part));
        NotDone::Locked(Box::new(Locked { by, kind, head, tail }))
    }

    /// Checks all conditions of a batch, or of its part in the deciding shard, and then applies it as the transaction `txn`.
    fn execute(
        &mut self,
        ops: &[BatchOp<'_>],
        tail: &[u8],
        txn: Option<TxnId>,
        other_bytes: usize,
        counts_deleted: bool,
    ) -> Result<Result<Executed, Failure>, BadEntry> {
        if let Some(failure) = ops::check_conditions(self.view, ops)? {
            return Ok(Err(failure));
        }
        if let Some(failure) = ranges::check(self.view, ops)? {
            return Ok(Err(failure));
        }
        let resolved = match edits::resolve(self.view, ops, tail)? {
            Ok(resolved) => resolved,
            Err(failure) => return Ok(Err(failure)),
        };
        let (writes, mut tail, edit_results) = match &resolved {
            Some(resolved) => (&resolved.ops[..], resolved.tail.clone(), &resolved.results[..]),
            None => (ops, self.data.slice_ref(tail), &[][..]),
        };
        let (rows, values) =
            match ops::read_ops(self.view, ops, ReadContext { other_bytes, edit_results, returns_digests: false })? {
                Ok(read) => read,
                Err(failure) => return Ok(Err(failure)),
            };
        self.view.history.set_txn(txn);
        let removed = ops::write_ops(self.view, writes, &mut tail, counts_deleted)?;
        self.view.history.set_txn(None);
        Ok(Ok(Executed { removed, rows, values: values.freeze(), rest_of_tail: tail }))
    }

    fn write(&mut self, kind: WriteKind, head: &[u8], tail: &[u8]) -> Answer {
        let write: Write<'_> = codec::decode_borrowed(head).map_err(BadEntry::from)?;
        let id = write.id.as_ref();
        if let Some(earlier) = self.earlier_outcome(id, RetriedKind::Write)? {
            return Ok(earlier);
        }
        if let Some(by) = self.view.state.locks.write_blocker(write.key) {
            return Ok(Err(self.locked(by, kind, head, tail)));
        }
        if let Some(failure) = ops::check_condition(self.view, 0, write.key, write.condition)? {
            #[cfg(debug_assertions)]
            self.view.history.add_refused(write.key, tail);
            return Ok(Err(self.record_refusal(id, failure)));
        }
        let removed = if kind == WriteKind::Put {
            ops::put(self.view, write.key, tail, || self.data.slice_ref(tail))?;
            0
        } else {
            ops::delete(self.view, write.key, self.wants_answer || id.is_some())?
        };
        let done = WriteDone { revision: self.view.revision, removed };
        self.record(id, || Outcome::Write(done));
        Ok(Ok(Done::Write(done)))
    }

    fn batch(&mut self, head: &[u8], tail: &[u8]) -> Answer {
        let batch: Batch<'_> = codec::decode_borrowed(head).map_err(BadEntry::from)?;
        let id = batch.id.as_ref();
        if let Some(earlier) = self.earlier_outcome(id, RetriedKind::Batch)? {
            return Ok(earlier);
        }
        if let Some(by) = self.view.state.locks.blocker(&batch.ops) {
            return Ok(Err(self.locked(by, WriteKind::Batch, head, tail)));
        }
        let txn = (batch.ops.len() > 1).then_some(TxnId {
            shard: self.origin.shard,
            term: 0,
            number: self.view.revision + 1,
        });
        let Executed { removed, rows, values, .. } =
            match self.execute(&batch.ops, tail, txn, 0, self.wants_answer || id.is_some())? {
                Ok(executed) => executed,
                Err(failure) => return Ok(Err(self.record_refusal(id, failure))),
            };
        let done = Box::new(BatchDone { removed, revisions: vec![(self.origin.shard, self.view.revision)], rows });
        self.record(id, || Outcome::Batch(done.clone(), values.clone()));
        Ok(Ok(Done::Batch(done, values, true)))
    }

    fn prepare(&mut self, head: &[u8], tail: &[u8]) -> Answer {
        let prepare: Prepare<'_> = codec::decode_borrowed(head).map_err(BadEntry::from)?;
        let Prepare { txn, keyspace, ops } = prepare;
        if self.view.state.locks.is_held_by(&txn) {
            return Ok(Err(Failure::locked().into()));
        }
        if let Some(by) = self.view.state.locks.blocker(&ops) {
            return Ok(Err(self.locked(by, WriteKind::Prepare, head, tail)));
        }
        if !self.view.state.locks.has_room(&ops, head.len() + tail.len()) {
            return Ok(Err(too_many_transactions()));
        }
        if let Some(failure) = ops::check_conditions(self.view, &ops)? {
            return Ok(Err(failure.into()));
        }
        let (part, edit_results) = match edits::resolve(self.view, &ops, tail)? {
            Ok(None) => {
                (PreparedPart { head: Bytes::copy_from_slice(head), tail: Bytes::copy_from_slice(tail) }, vec![])
            }
            Ok(Some(edits::Resolved { ops, tail, results })) => match codec::encode(&Prepare { txn, keyspace, ops }) {
                Ok(head) => (PreparedPart { head: head.into(), tail }, results),
                Err(error) => return Ok(Err(Failure::refusal(RefusalCode::BatchLimits, error.to_string()).into())),
            },
            Err(failure) => return Ok(Err(failure.into())),
        };
        if !self.view.state.locks.has_room(&ops, part.head.len() + part.tail.len()) {
            return Ok(Err(too_many_transactions()));
        }
        // The locks are taken even if the reads fail, because the other replicas skip the reads. The coordinator releases the locks.
        self.view.state.locks.acquire(txn, &ops, part);
        if !self.wants_answer {
            return Ok(Ok(Done::Prepare(PrepareDone { removed: 0, rows: vec![] }, Bytes::new())));
        }
        let context = ReadContext { other_bytes: 0, edit_results: &edit_results, returns_digests: true };
        Ok(match ops::read_ops(self.view, &ops, context)? {
            Ok((rows, values)) => {
                Ok(Done::Prepare(PrepareDone { removed: ops::count_removed(self.view, &ops)?, rows }, values.freeze()))
            }
            Err(failure) => Err(failure.into()),
        })
    }

    fn finish(&mut self, head: &[u8]) -> Answer {
        let finish: Finish = codec::decode(head).map_err(BadEntry::from)?;
        #[cfg(debug_assertions)]
        let finish = match () {
            () if planted(Bug::LockLeft) && !finish.commit => return Ok(Ok(Done::Finish(FinishDone { revision: 0 }))),
            () => Finish { commit: finish.commit && !(planted(Bug::HalfBatch) && finish.txn.number > 3), ..finish },
        };
        if let Some(part) = self.view.state.locks.remove_prepared(&finish.txn) {
            let prepare: Prepare<'_> = codec::decode_borrowed(&part.head).map_err(BadEntry::from)?;
            self.view.state.locks.release(finish.txn, &prepare.ops);
            if finish.commit {
                self.view.history.set_txn(Some(finish.txn));
                ops::write_ops(self.view, &prepare.ops, &mut part.tail.clone(), false)?;
                self.view.history.set_txn(None);
                self.view.finished.add(finish.txn, self.view.revision);
            }
        }
        let revision = if finish.commit && self.wants_answer {
            self.view.finished.revision_of(finish.txn).unwrap_or(0)
        } else {
            self.view.revision
        };
        Ok(Ok(Done::Finish(FinishDone { revision })))
    }

    fn decide(&mut self, head: &[u8], tail: &[u8]) -> Answer {
        let decide: Decide<'_> = codec::decode_borrowed(head).map_err(BadEntry::from)?;
        let Decide { txn, ops, id, others, removed, reads } = decide;
        // A leader of a later term may have answered that the transaction is not committed. So a transaction can be committed only in the
        // term in which it started.
        if txn.term != self.origin.term || self.view.state.decisions.contains_key(&txn) {
            return Ok(Err(aborted("the coordinator lost its leadership before it decided")));
        }
        if let Some(earlier) = self.earlier_outcome(id.as_ref(), RetriedKind::Batch)? {
            return Ok(earlier);
        }
        if let Some(by) = self.view.state.locks.blocker(&ops) {
            return Ok(Err(self.locked(by, WriteKind::Decide, head, tail)));
        }
        if self.view.state.decisions.len() >= DECISIONS_MAX {
            return Ok(Err(too_many_transactions()));
        }
        let other_bytes: usize = reads.iter().flatten().flatten().map(|row| row.value_bytes as usize).sum();
        let own = match self.execute(&ops, tail, Some(txn), other_bytes, true)? {
            Ok(executed) => executed,
            Err(failure) => return Ok(Err(failure.into())),
        };
        let removed = removed + own.removed;
        let (rows, values) = merge_reads(reads, own.rest_of_tail, own.rows, own.values)?;
        let done = Box::new(BatchDone { removed, revisions: vec![(self.origin.shard, self.view.revision)], rows });
        self.record(id.as_ref(), || Outcome::Batch(done.clone(), values.clone()));
        let id = id.map(RetryId::outcome_id);
        self.view.state.decisions.insert(txn, Decision { others, id });
        Ok(Ok(Done::Batch(done, values, true)))
    }

    fn record_failure(&mut self, head: &[u8], tail: &[u8]) -> Answer {
        let RecordFailure { id, operation, version } = codec::decode(head).map_err(BadEntry::from)?;
        if let Some(earlier) = self.earlier_outcome(Some(&id), RetriedKind::Batch)? {
            return Ok(earlier);
        }
        let failure = match tail {
            [] => Failure::Condition { operation, version },
            refusal => codec::decode(refusal).map_err(BadEntry::from)?,
        };
        Ok(Err(self.record_refusal(Some(&id), failure)))
    }

    fn rules(&mut self, head: &[u8]) -> Answer {
        let rules = Rules::from_level(codec::decode(head).map_err(BadEntry::from)?)?;
        let state = &mut self.view.state;
        let has_removals = state.rules.have(Feature::Barriers);
        state.rules = state.rules.max(rules);
        if !has_removals {
            state.forget_removals(self.view.revision);
        }
        Ok(Ok(Done::Rules))
    }

    fn forget_decision(&mut self, head: &[u8]) -> Answer {
        let ForgetDecision { txn, revisions } = codec::decode(head).map_err(BadEntry::from)?;
        let add_revisions = |done: &mut BatchDone| {
            done.revisions.extend(revisions);
            done.revisions.sort_unstable();
            done.revisions.dedup_by_key(|(shard, _)| *shard);
        };
        match self.view.state.decisions.remove(&txn).and_then(|decision| decision.id) {
            Some(OutcomeId::Key { hash }) => self.update_keyed_batch(hash, add_revisions)?,
            Some(OutcomeId::Write { client, sequence }) => {
                self.view.state.outcomes.update_batch(client, sequence, add_revisions);
            }
            None => {}
        }
        Ok(Ok(Done::ForgetDecision))
    }
}

/// Merges the rows that other participants and this shard have read, in the order of the batch.
fn merge_reads(
    reads: Vec<Option<Option<RowRead>>>,
    mut other_values: Bytes,
    own_rows: Vec<Option<RowRead>>,
    mut own_values: Bytes,
) -> Result<(Vec<Option<RowRead>>, Bytes), BadEntry> {
    let truncated = || BadEntry::new("its reads do not fit its operations");
    let mut own_rows = own_rows.into_iter();
    let (mut rows, mut values) = (Vec::with_capacity(reads.len()), BytesMut::new());
    for read in reads {
        let (row, from) = match read {
            Some(row) => (row, &mut other_values),
            None => (own_rows.next().ok_or_else(truncated)?, &mut own_values),
        };
        if let Some(RowRead { value_bytes, .. }) = row {
            if value_bytes as usize > from.len() {
                return Err(truncated());
            }
            values.put_slice(&from.split_to(value_bytes as usize));
        }
        rows.push(row);
    }
    Ok((rows, values.freeze()))
}
