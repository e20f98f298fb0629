//! Changes of a row that depend on its value, and expiry of rows. Pure: time is the shard clock, which log entries advance.

use super::edits::{sum_of, too_large};
use super::{Answer, AppliedWrite, BadEntry, Done, RetriedKind, WriteKind, ops};
use crate::rows::clock_hold::ClockChange;
use crate::rows::view::{OwnedRow, RowHead};
use crate::rows::write_outcomes::Outcome;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, entry_clock, planted};
use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use shkv_proto::limits::VALUE_BYTES_MAX;
use shkv_proto::message::{
    Batch, BatchOp, Change, ChangeDone, ChangeOp, Expiry, Failure, NEVER, Prepare, RefusalCode, RetryId, Write,
};
use shkv_proto::{Feature, codec};

/// Head of a [`WriteKind::Expire`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Expire<'a> {
    /// Revision at which the leader read the expired rows.
    pub seen_revision: u64,
    /// Keys and versions of the expired rows.
    #[serde(borrow)]
    pub rows: Vec<(&'a [u8], u64)>,
}

/// Returns whether a write depends on the shard clock. If so, a [`WriteKind::Clock`] must precede it in its entry.
#[must_use]
pub fn depends_on_clock(kind: WriteKind, head: &[u8]) -> bool {
    let expires = |ops: &[BatchOp<'_>]| ops.iter().any(|op| op.expiry().is_some());
    // The outcome of a write with an idempotency key expires.
    let has_key = |id: Option<RetryId>| id.and_then(RetryId::key).is_some();
    match kind {
        WriteKind::Change | WriteKind::Clock | WriteKind::Expire | WriteKind::Advance => true,
        // An invalid head is refused elsewhere.
        WriteKind::Batch | WriteKind::FillRows => {
            codec::decode_borrowed::<Batch<'_>>(head).is_ok_and(|batch| expires(&batch.ops) || has_key(batch.id))
        }
        WriteKind::Prepare => codec::decode_borrowed::<Prepare<'_>>(head).is_ok_and(|prepare| expires(&prepare.ops)),
        WriteKind::Decide => {
            codec::decode_borrowed::<super::Decide<'_>>(head).is_ok_and(|it| expires(&it.ops) || has_key(it.id))
        }
        WriteKind::Put | WriteKind::Delete => codec::decode_borrowed::<Write<'_>>(head).is_ok_and(|it| has_key(it.id)),
        WriteKind::RecordFailure => codec::decode::<super::RecordFailure>(head).is_ok_and(|it| has_key(Some(it.id))),
        WriteKind::Finish
        | WriteKind::ForgetDecision
        | WriteKind::Rules
        | WriteKind::ReshardBegin
        | WriteKind::ReshardCopy
        | WriteKind::ReshardOpen
        | WriteKind::ReshardClose
        | WriteKind::Restore
        | WriteKind::Fence
        | WriteKind::Close
        | WriteKind::Marks
        | WriteKind::Etcd
        | WriteKind::EtcdTick
        | WriteKind::ResetClock
        | WriteKind::ClearRows
        | WriteKind::RoutedBy => false,
    }
}

/// Returns the expiries that a client's write sets; none if its head is invalid.
pub fn expiries(kind: WriteKind, head: &[u8]) -> Vec<Expiry> {
    if kind == WriteKind::Change {
        let ops = codec::decode_borrowed::<Change<'_>>(head).into_iter().flat_map(|change| change.ops);
        return ops
            .filter_map(|op| if let ChangeOp::Expire { expiry, .. } = op { Some(expiry) } else { None })
            .collect();
    }
    let ops = match kind {
        WriteKind::Batch | WriteKind::FillRows => codec::decode_borrowed::<Batch<'_>>(head).map(|batch| batch.ops),
        WriteKind::Prepare => codec::decode_borrowed::<Prepare<'_>>(head).map(|prepare| prepare.ops),
        WriteKind::Decide => codec::decode_borrowed::<super::Decide<'_>>(head).map(|decide| decide.ops),
        _ => return vec![],
    };
    let ops = ops.into_iter().flatten();
    ops.filter_map(|op| op.expiry()).collect()
}

/// A row to which changes are applied.
struct RowChange {
    value: Option<Bytes>,
    expires: u64,
    /// Whether the row must be written.
    is_changed: bool,
    /// Whether setting the same expiry time again writes the row, so that a Redis `WATCH` notices it.
    writes_same_expiry: bool,
    /// Concatenated values that the read operations have returned.
    read: BytesMut,
}

impl RowChange {
    fn set(&mut self, value: Bytes) {
        self.value = Some(value);
        self.is_changed = true;
    }

    /// Applies a change and returns its result.
    fn apply(&mut self, op: &ChangeOp, tail: &mut Bytes, now: u64) -> Result<i64, Failure> {
        match *op {
            ChangeOp::Set { value_bytes } => {
                let existed = self.value.is_some();
                self.expires = NEVER;
                self.set(tail.split_to(value_bytes as usize));
                Ok(i64::from(existed))
            }
            ChangeOp::Add { by } => {
                let sum = sum_of(self.value.as_deref(), by)?;
                self.set(sum.to_string().into());
                Ok(sum)
            }
            ChangeOp::Append { value_bytes } => {
                let (before, appended) = (self.value.take().unwrap_or_default(), tail.split_to(value_bytes as usize));
                let length = before.len() + appended.len();
                if length > VALUE_BYTES_MAX {
                    return Err(too_large(length));
                }
                self.set([before, appended].concat().into());
                Ok(length as i64)
            }
            ChangeOp::Splice { at, replaced_bytes, value_bytes } => {
                let (before, new) = (self.value.take().unwrap_or_default(), tail.split_to(value_bytes as usize));
                let (at, end) = (at as usize, at as usize + replaced_bytes as usize);
                let (Some(first), Some(last)) = (before.get(..at), before.get(end..)) else {
                    let text = format!("the value has {} bytes; {at} to {end} cannot be replaced", before.len());
                    return Err(Failure::refusal(RefusalCode::Conflict, text));
                };
                let length = first.len() + new.len() + last.len();
                if length > VALUE_BYTES_MAX {
                    return Err(too_large(length));
                }
                self.set([first, &new, last].concat().into());
                Ok(length as i64)
            }
            ChangeOp::RefusePrefix { value_bytes } => {
                let prefix = tail.split_to(value_bytes as usize);
                if self.value.as_ref().is_some_and(|value| value.starts_with(&prefix)) {
                    return Err(Failure::refused_prefix(&prefix));
                }
                Ok(0)
            }
            ChangeOp::Remove => {
                let existed = self.value.take().is_some();
                self.expires = NEVER;
                self.is_changed |= existed;
                Ok(i64::from(existed))
            }
            ChangeOp::Expire { expiry, only } => {
                let expires = expiry.at(now);
                let is_set = self.value.is_some() && only.allows(self.expires, expires);
                if is_set {
                    self.is_changed |= self.expires != expires || (self.writes_same_expiry && expires != NEVER);
                    self.expires = expires;
                }
                Ok(i64::from(is_set))
            }
            ChangeOp::Read => {
                self.read.put_slice(self.value.as_deref().unwrap_or_default());
                Ok(self.value.as_ref().map_or(-1, |value| value.len() as i64))
            }
        }
    }
}

impl AppliedWrite<'_> {
    pub(super) fn change(&mut self, head: &[u8], tail: &[u8]) -> Answer {
        let change: Change<'_> = codec::decode_borrowed(head).map_err(BadEntry::from)?;
        let (id, key) = (change.id.as_ref(), change.key);
        #[cfg(debug_assertions)]
        let id = if planted(Bug::ChangeTwice) { None } else { id };
        if let Some(earlier) = self.earlier_outcome(id, RetriedKind::Change)? {
            return Ok(earlier);
        }
        if let Some(by) = self.view.state.locks.write_blocker(key) {
            return Ok(Err(self.locked(by, WriteKind::Change, head, tail)));
        }
        let now = self.view.state.clock_ms;
        let before = self.view.row(key).map_err(|error| BadEntry::new(error.to_string()))?;
        let found = before.as_ref().map(|row| (row.version, &row.value[..]));
        if let Some(failure) = ops::check_condition_of(0, change.condition, found) {
            return Ok(Err(self.record_refusal(id, failure)));
        }
        let version = before.as_ref().map(|row| row.version);
        let (value, expires) = before.map_or((None, NEVER), |OwnedRow { value, expires, .. }| (Some(value), expires));
        let writes_same_expiry = self.view.state.rules.have(Feature::RepeatedExpiry);
        let mut row = RowChange { value, expires, is_changed: false, writes_same_expiry, read: BytesMut::new() };
        let (mut tail, mut results) = (self.data.slice_ref(tail), Vec::with_capacity(change.ops.len()));
        if change.ops.iter().map(|op| op.value_bytes() as usize).sum::<usize>() != tail.len() {
            return Err(BadEntry::new("the values of a change have another length than its operations say"));
        }
        for op in &change.ops {
            match row.apply(op, &mut tail, now) {
                Ok(number) => results.push(number),
                Err(failure) => return Ok(Err(self.record_refusal(id, failure))),
            }
        }
        let RowChange { value, expires, is_changed, read, .. } = row;
        let exists = value.is_some();
        match value {
            _ if !is_changed => {}
            Some(value) => ops::put_until(self.view, key, expires, &value, || value.clone())?,
            None if version.is_none() => ops::delete_created(self.view, key)?,
            None => drop(ops::delete(self.view, key, false)?),
        }
        let revision = self.view.revision;
        let done = Box::new(ChangeDone {
            revision,
            version: if is_changed { exists.then_some(revision) } else { version },
            expires: (exists && expires != NEVER).then_some(expires),
            now,
            results,
        });
        let read = read.freeze();
        self.record(id, || Outcome::Change(done.clone(), read.clone()));
        Ok(Ok(Done::Change(done, read)))
    }

    /// Advances the shard clock. It never goes back, even if a new leader's clock is behind.
    pub(super) fn clock(&mut self, head: &[u8]) -> Answer {
        let now: u64 = codec::decode(head).map_err(BadEntry::from)?;
        #[cfg(debug_assertions)]
        let now = entry_clock(now);
        let clock_ms = &mut self.view.state.clock_ms;
        #[cfg(debug_assertions)]
        if planted(Bug::CalendarBack) {
            *clock_ms = now;
        }
        *clock_ms = now.max(*clock_ms);
        Ok(Ok(Done::Internal))
    }

    /// Applies a [`ClockChange`]. The outcomes of writes are kept by the log time, or as rows, so none is lost.
    pub(super) fn reset_clock(&mut self, head: &[u8]) -> Answer {
        let change = codec::decode(head).map_err(BadEntry::from)?;
        if let ClockChange::Reset(now) = change {
            let clock_ms = &mut self.view.state.clock_ms;
            *clock_ms = now.max(1).min(*clock_ms); // 0 means that no row expires
            self.view.clock_hold = None;
            self.view.counts = parking_lot::Mutex::default(); // they assume that the clock only advances
        }
        self.view.clock_change = Some(change);
        Ok(Ok(Done::Internal))
    }

    /// Removes expired rows, except rows that were written again after the leader read them.
    pub(super) fn expire(&mut self, head: &[u8]) -> Answer {
        let expire: Expire<'_> = codec::decode_borrowed(head).map_err(BadEntry::from)?;
        // If the leader has read the rows at or after this replica's flushed revision, any later change of a row is in a memtable. So a row
        // that is not in a memtable is unchanged, and is deleted without being read again.
        let is_base_seen = self.view.flushed <= expire.seen_revision;
        #[cfg(debug_assertions)]
        let is_base_seen = is_base_seen || planted(Bug::ExpiredUnseen);
        for (key, version) in expire.rows {
            if is_base_seen && !self.view.has_in_memory(key) {
                ops::expire(self.view, key)?;
                continue;
            }
            let row = self.view.head_with_expired(key).map_err(|error| BadEntry::new(error.to_string()))?;
            let is_expired = |row: &RowHead| row.version == version && row.expires <= self.view.state.clock_ms;
            #[cfg(debug_assertions)]
            let is_expired = |row: &RowHead| is_expired(row) || planted(Bug::ExpiredUnseen);
            if row.as_ref().is_some_and(is_expired) {
                ops::expire(self.view, key)?;
            }
        }
        Ok(Ok(Done::Internal))
    }
}
