//! Outcomes of writes that have an [idempotency key](shkv_proto::idempotency). Each is a hidden row that is written together with its
//! write and expires later, so their number is limited only by the disk. Pure.
//!
//! The value of the row is an encoded [`OutcomeHead`], followed by the values that the write has read.

use super::{AppliedWrite, BadEntry, Done, NotDone, RetriedKind, ops, repeat_outcome};
use crate::rows::view::{OwnedRow, View};
use crate::rows::write_outcomes::{EncodedOutcome, Outcome};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shkv_proto::Feature;
use shkv_proto::codec;
use shkv_proto::idempotency::{self, RETENTION_MS, RequestKey};
use shkv_proto::limits::BATCH_BYTES_MAX;
use shkv_proto::message::{BatchDone, Failure};
use shkv_proto::reserved::HiddenRow;

/// Retry delay in milliseconds for a write that reaches a shard before the shard can record it.
const NOT_READY_RETRY_MS: u32 = 10;

#[derive(Serialize, Deserialize)]
struct OutcomeHead {
    fingerprint: u64,
    /// The outcome, or the refusal of a write that the row's value did not allow.
    result: Result<EncodedOutcome, Failure>,
}

/// A decoded row.
struct OutcomeRow {
    fingerprint: u64,
    result: Result<Outcome, Failure>,
    expires: u64,
}

impl OutcomeRow {
    fn read(view: &View, hash: u64) -> Result<Option<OwnedRow>, BadEntry> {
        view.row(&HiddenRow::Outcome.key(hash)).map_err(|error| BadEntry::new(error.to_string()))
    }

    /// Returns `None` for an invalid row: a client of the native protocol can write any value to the key.
    fn decode(row: &OwnedRow) -> Option<Self> {
        let value = &row.value[..];
        let (OutcomeHead { fingerprint, result }, head_bytes) = codec::decode_prefix(value).ok()?;
        let result = match result {
            Ok(encoded) => Ok(encoded.decode(&mut &value[head_bytes..])?),
            Err(failure) => Err(failure),
        };
        Some(Self { fingerprint, result, expires: row.expires })
    }

    fn write(&self, view: &mut View, hash: u64) {
        let (result, values) = match &self.result {
            Ok(outcome) if outcome.values().len() > BATCH_BYTES_MAX => (Ok(EncodedOutcome::Large), &[][..]),
            Ok(outcome) => (Ok(outcome.encode()), outcome.values()),
            Err(failure) => (Err(failure.clone()), &[][..]),
        };
        let head = OutcomeHead { fingerprint: self.fingerprint, result };
        let mut value = codec::encode(&head).expect("the outcome of the largest batch fits into a head");
        value.extend_from_slice(values);
        let key = HiddenRow::Outcome.key(hash);
        ops::put_until(view, &key, self.expires, &value, || Bytes::copy_from_slice(&value)).expect("the key is short");
    }
}

/// Returns the result of the write that has used `key` before, from the row of its outcome.
pub(super) fn earlier_result(
    row: Option<&OwnedRow>,
    key: RequestKey,
    request: RetriedKind,
) -> Option<Result<Done, NotDone>> {
    let row = OutcomeRow::decode(row?)?;
    Some(match row.result {
        _ if row.fingerprint != key.fingerprint => Err(idempotency::reused().into()),
        Ok(outcome) => repeat_outcome(outcome, request),
        Err(failure) => Err(failure.into()),
    })
}

impl AppliedWrite<'_> {
    /// Like [`earlier_result`], but delays a new write if its outcome could not be recorded.
    pub(super) fn earlier_keyed_result(
        &self,
        key: RequestKey,
        request: RetriedKind,
    ) -> Result<Option<Result<Done, NotDone>>, BadEntry> {
        let shard_state = &self.view.state;
        // Without the shard clock, the row would expire as soon as the clock is set.
        if !shard_state.rules.have(Feature::IdempotencyKeys) || shard_state.clock_ms == 0 {
            let text = "the shard does not record idempotency keys yet".into();
            return Ok(Some(Err(Failure::Busy { retry_after_ms: NOT_READY_RETRY_MS, text }.into())));
        }
        Ok(earlier_result(OutcomeRow::read(self.view, key.hash)?.as_ref(), key, request))
    }

    /// Records the result of a write. This takes a revision, because a reshard finds the changes of rows by their revisions.
    pub(super) fn record_keyed(&mut self, key: RequestKey, result: Result<Outcome, Failure>) {
        let expires = self.view.state.clock_ms.saturating_add(RETENTION_MS);
        OutcomeRow { fingerprint: key.fingerprint, result, expires }.write(self.view, key.hash);
    }

    /// Updates the outcome of a batch, if it is still stored.
    pub(super) fn update_keyed_batch(
        &mut self,
        hash: u64,
        update: impl FnOnce(&mut BatchDone),
    ) -> Result<(), BadEntry> {
        if let Some(mut row) = OutcomeRow::read(self.view, hash)?.as_ref().and_then(OutcomeRow::decode)
            && let Ok(Outcome::Batch(done, _)) = &mut row.result
        {
            update(done);
            row.write(self.view, hash);
        }
        Ok(())
    }
}
