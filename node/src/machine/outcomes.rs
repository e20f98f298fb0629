//! Records the outcomes of writes that have an id, and returns them to retries. Pure.

use super::{AppliedWrite, BadEntry, Done, NotDone, WriteKind, keyed};
use crate::rows::view::{OwnedRow, View};
use crate::rows::write_outcomes::{Outcome, WriteStatus};
use shkv_proto::message::{Failure, RefusalCode, RetryId};

fn evicted() -> NotDone {
    let text = "the write was sent before, but its outcome is no longer kept: it may have been applied";
    Failure::refusal(RefusalCode::Forgotten, text).into()
}

/// The kind of a write with an id. A retry must be of the same kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RetriedKind {
    Write,
    Batch,
    Change,
    Etcd,
}

/// Returns the result of a write that was applied before.
pub(super) fn repeat_outcome(outcome: Outcome, request: RetriedKind) -> Result<Done, NotDone> {
    match (outcome, request) {
        (Outcome::Write(done), RetriedKind::Write) => Ok(Done::Write(done)),
        (Outcome::Batch(done, values), RetriedKind::Batch) => Ok(Done::Batch(done, values, false)),
        (Outcome::Change(done, values), RetriedKind::Change) => Ok(Done::Change(done, values)),
        (Outcome::Etcd(done), RetriedKind::Etcd) => Ok(Done::Etcd(done)),
        (Outcome::Condition { operation, version }, _) => Err(Failure::Condition { operation, version }.into()),
        (Outcome::Large, RetriedKind::Batch | RetriedKind::Change | RetriedKind::Etcd) => {
            let text = "the write was applied before; its result was too large to be kept";
            Err(Failure::refusal(RefusalCode::Forgotten, text).into())
        }
        (Outcome::Write(_) | Outcome::Batch(..) | Outcome::Large | Outcome::Change(..) | Outcome::Etcd(_), _) => {
            let text = "another write was sent with the same client id and sequence";
            Err(Failure::refusal(RefusalCode::Conflict, text).into())
        }
    }
}

/// Returns the result of a batch that was applied before; `None` if no outcome is recorded for `id`. `row` is that of
/// its idempotency key.
#[must_use]
pub fn outcome_of(view: &View, id: &RetryId, row: Option<&OwnedRow>) -> Option<Result<Done, Failure>> {
    let result = match id {
        RetryId::Write(id) => repeat_outcome(view.state.outcomes.get(id)?.clone(), RetriedKind::Batch),
        RetryId::Key(key) => keyed::earlier_result(row, *key, RetriedKind::Batch)?,
    };
    Some(result.map_err(into_failure))
}

/// Returns the result of a client's write that was applied before with a write id; `None` if none is recorded.
#[must_use]
pub fn recorded_result(view: &View, kind: WriteKind, id: RetryId) -> Option<Result<Done, Failure>> {
    let RetryId::Write(id) = id else { return None };
    let request = match kind {
        WriteKind::Put | WriteKind::Delete => RetriedKind::Write,
        WriteKind::Change => RetriedKind::Change,
        WriteKind::Etcd => RetriedKind::Etcd,
        _ => RetriedKind::Batch,
    };
    Some(repeat_outcome(view.state.outcomes.get(&id)?.clone(), request).map_err(into_failure))
}

/// Like [`outcome_of`], but returns an error if the batch may have been applied and its outcome evicted.
#[must_use]
pub fn outcome_or_evicted(view: &View, id: &RetryId, row: Option<&OwnedRow>) -> Option<Result<Done, Failure>> {
    let may_be_evicted =
        || matches!(id, RetryId::Write(id) if view.state.outcomes.may_have_evicted(id, view.state.log_time_ms));
    outcome_of(view, id, row).or_else(|| may_be_evicted().then(|| Err(into_failure(evicted()))))
}

fn into_failure(not_done: NotDone) -> Failure {
    match not_done {
        NotDone::Failure(failure) => failure,
        NotDone::Locked(_) => Failure::unknown("a recorded outcome cannot be a lock"),
    }
}

impl AppliedWrite<'_> {
    /// Returns the recorded result of a retried write, or an error if its outcome may have been evicted; `None` for a new write.
    pub(super) fn earlier_outcome(
        &mut self,
        id: Option<&RetryId>,
        request: RetriedKind,
    ) -> Result<Option<Result<Done, NotDone>>, BadEntry> {
        let id = match id {
            None => return Ok(None),
            Some(RetryId::Key(key)) => return self.earlier_keyed_result(*key, request),
            Some(RetryId::Write(id)) => id,
        };
        let shard_state = &mut self.view.state;
        Ok(match shard_state.outcomes.check(id, shard_state.log_time_ms, shard_state.rules.retention()) {
            WriteStatus::New => None,
            WriteStatus::Outcome(outcome) => Some(repeat_outcome(outcome, request)),
            WriteStatus::Evicted => Some(Err(evicted())),
        })
    }

    /// Records the outcome of a write that has an id.
    pub(super) fn record(&mut self, id: Option<&RetryId>, outcome: impl FnOnce() -> Outcome) {
        match id {
            None => {}
            Some(RetryId::Write(id)) => self.view.state.outcomes.record(id, outcome()),
            Some(RetryId::Key(key)) => self.record_keyed(*key, Ok(outcome())),
        }
    }

    /// Records that a condition did not hold, and any refusal of a write with an idempotency key. Other failures are not recorded, so that
    /// a retry runs the write again.
    pub(super) fn record_refusal(&mut self, id: Option<&RetryId>, failure: Failure) -> NotDone {
        if let Failure::Condition { operation, version } = failure {
            self.record(id, || Outcome::Condition { operation, version });
        } else if let (Failure::Refusal { .. }, Some(RetryId::Key(key))) = (&failure, id) {
            self.record_keyed(*key, Err(failure.clone()));
        }
        failure.into()
    }
}
