//! Log entries of an [etcd keyspace](shkv_proto::etcd): transactions, leases, compaction. Pure.

mod events;
mod leases;
mod txn;

pub(super) use leases::EXPIRED_PER_TICK;

use super::{Answer, AppliedWrite, BadEntry, Done, ENTRY_FIXED_BYTES, RetriedKind, WriteKind, ops};
use crate::rows::etcd_state::EtcdState;
use crate::rows::items::read_items;
use crate::rows::page;
use crate::rows::range_rows::RangeRows;
use crate::rows::store::StoreError;
use crate::rows::view::View;
use crate::rows::write_outcomes::Outcome;
use bytes::Bytes;
use shkv_proto::Feature;
use shkv_proto::ShardId;
use shkv_proto::codec;
use shkv_proto::etcd::{self, EtcdCommand, EtcdError, EtcdWrite, EtcdWriteDone, KeyState, rows};
use shkv_proto::message::{Failure, KeySpan, RefusalCode, TxnId};
use shkv_proto::reserved;
use std::ops::{ControlFlow, Range};

/// Maximum number of events that one [`WriteKind::EtcdTick`] trims.
pub(super) const TRIMMED_PER_TICK: usize = 1_024;
/// The ranges that are empty in a keyspace that was never used.
pub(super) const USED_RANGES: [(&[u8], Option<&[u8]>); 2] =
    [(&[], None), (reserved::ETCD_ROWS.start, Some(reserved::ETCD_ROWS.end))];
/// The head of a [`WriteKind::EtcdTick`] whose events the disk has no space for. Since level 5; other ticks have an empty head.
pub const URGENT_TICK: &[u8] = &[1];

/// Returns whether an entry has only compactions and ticks. It frees memory, so it needs none.
#[must_use]
pub fn only_frees_events(entry: &[u8]) -> bool {
    let mut frees = true;
    let read = read_items(entry, ENTRY_FIXED_BYTES, |number, head, _| {
        frees &= match WriteKind::from_number(number) {
            Some(WriteKind::Etcd) => {
                matches!(codec::decode_borrowed(head), Ok(EtcdWrite { command: EtcdCommand::Compact { .. }, .. }))
            }
            kind => matches!(kind, Some(WriteKind::EtcdTick | WriteKind::RoutedBy)),
        };
        Ok(())
    });
    frees && read.is_ok()
}

/// Returns the refusal of a write that would bypass the revisions of an etcd keyspace.
#[must_use]
pub fn only_for_etcd() -> Failure {
    let text = "this is an etcd keyspace: only etcd clients can write to it, and it keeps its name and its one shard; \
                to empty it, drop it";
    Failure::refusal(RefusalCode::Conflict, text)
}

/// Why a command has not taken effect.
enum Stop {
    /// It is refused, and has changed nothing.
    Refused(EtcdError),
    /// The replica must stop.
    Fatal(BadEntry),
}

impl From<EtcdError> for Stop {
    fn from(error: EtcdError) -> Self {
        Self::Refused(error)
    }
}

impl From<BadEntry> for Stop {
    fn from(error: BadEntry) -> Self {
        Self::Fatal(error)
    }
}

/// An etcd keyspace while an entry is applied. Its state is taken out of the view for that time.
struct Applier<'a> {
    view: &'a mut View,
    state: &'a mut EtcdState,
    shard: ShardId,
}

impl AppliedWrite<'_> {
    /// Applies an [`EtcdWrite`].
    pub(super) fn etcd(&mut self, head: &[u8]) -> Answer {
        let EtcdWrite { id, command, .. } = codec::decode_borrowed(head).map_err(BadEntry::from)?;
        if let Some(earlier) = self.earlier_outcome(id.as_ref(), RetriedKind::Etcd)? {
            return Ok(earlier);
        }
        let mut missing = EtcdError::NotEnabled;
        if command == EtcdCommand::Enable && self.view.state.etcd.is_none() {
            missing = EtcdError::NotEmpty;
            self.enable_etcd()?;
        }
        let done = self.with_etcd(|applier| applier.run(&command))?;
        let done = done.unwrap_or(EtcdWriteDone { error: Some(missing), ..EtcdWriteDone::default() });
        let done = Bytes::from(codec::encode(&done)?);
        self.record(id.as_ref(), || Outcome::Etcd(done.clone()));
        Ok(Ok(Done::Etcd(done)))
    }

    /// Ends expired leases, and trims compacted events.
    pub(super) fn etcd_tick(&mut self, head: &[u8]) -> Answer {
        self.with_etcd(|applier| {
            if head == URGENT_TICK {
                applier.state.hurry_trim(applier.view.state.log_time_ms);
            } else {
                applier.expire_leases()?; // not in an urgent tick, which overtakes renewals
            }
            applier.trim(TRIMMED_PER_TICK)?;
            applier.strip(TRIMMED_PER_TICK)
        })?;
        Ok(Ok(Done::Internal))
    }

    /// Makes the keyspace an etcd keyspace, if the shard has neither rows nor transactions.
    fn enable_etcd(&mut self) -> Result<(), BadEntry> {
        let mut is_empty = self.view.state.locks.is_empty() && self.view.state.decisions.is_empty();
        for (start, end) in USED_RANGES {
            scan(self.view, start, end, |_, _| {
                is_empty = false;
                ControlFlow::Break(())
            })?;
        }
        if is_empty {
            self.view.state.etcd = Some(Box::new(EtcdState::new(self.view.revision)));
            put(self.view, reserved::ETCD_MARKER, &[])?;
        }
        Ok(())
    }

    /// Prepares the shard for a restore. Returns `false` if it is an etcd keyspace with events or leases.
    pub(super) fn disable_etcd(&mut self) -> Result<bool, BadEntry> {
        if self.view.state.etcd.take_if(|state| state.is_unused()).is_some() {
            ops::delete(self.view, reserved::ETCD_MARKER, false)?;
        }
        Ok(self.view.state.etcd.is_none())
    }

    /// Makes the keyspace an etcd keyspace if a restore has written the rows of one. Its leases start again.
    pub(super) fn enable_restored_etcd(&mut self) -> Result<(), BadEntry> {
        if !self.view.state.rules.have(Feature::Etcd) || get(self.view, reserved::ETCD_MARKER)?.is_none() {
            return Ok(());
        }
        let mut state = EtcdState::new(self.view.revision);
        let now_ms = self.view.state.log_time_ms;
        scan(self.view, reserved::ETCD_LEASES.start, Some(reserved::ETCD_LEASES.end), |key, value| {
            if let Some((id, row)) = rows::lease_of(key).zip(codec::decode(value).ok()) {
                state.start_lease(id, row, now_ms);
            }
            if state.leases().len() < etcd::LEASES_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        self.view.state.etcd = Some(Box::new(state));
        Ok(())
    }

    /// Calls `change` if the keyspace is an etcd keyspace, and then lets its history advance.
    fn with_etcd<T>(
        &mut self,
        change: impl FnOnce(&mut Applier<'_>) -> Result<T, BadEntry>,
    ) -> Result<Option<T>, BadEntry> {
        let Some(mut state) = self.view.state.etcd.take() else { return Ok(None) };
        let result = change(&mut Applier { view: self.view, state: &mut state, shard: self.origin.shard });
        state.advance_history(self.view.state.log_time_ms, self.view.state.marks.setting().keep_ms);
        self.view.state.etcd = Some(state);
        result.map(Some)
    }
}

impl Applier<'_> {
    fn run(&mut self, command: &EtcdCommand<'_>) -> Result<EtcdWriteDone, BadEntry> {
        let mut done = EtcdWriteDone::default();
        let result = match *command {
            EtcdCommand::Enable => Ok(()),
            EtcdCommand::Txn(ref steps) => self.txn(steps, &mut done),
            EtcdCommand::Compact { revision } => self.state.compact(revision).map_err(Stop::from),
            EtcdCommand::Grant { lease, ttl_s } => self.grant(lease, ttl_s),
            EtcdCommand::Renew { lease } => self.renew(lease).map(|ttl_s| done.ttl_s = ttl_s),
            EtcdCommand::Revoke { lease } => self.revoke(lease),
        };
        match result {
            Ok(()) => {}
            Err(Stop::Refused(error)) => done = EtcdWriteDone { error: Some(error), ..EtcdWriteDone::default() },
            Err(Stop::Fatal(error)) => return Err(error),
        }
        Ok(EtcdWriteDone { revision: self.state.revision, ..done })
    }

    fn key_state(&self, key: &[u8]) -> Result<KeyState, BadEntry> {
        Ok(get(self.view, &rows::index_key(key))?.map(|value| KeyState::decode(&value)).unwrap_or_default())
    }

    /// Returns the value of a key with this state.
    fn value(&self, key: &[u8], state: &KeyState) -> Result<Bytes, BadEntry> {
        let value = if state.exists() { get(self.view, key)? } else { None };
        // Only a forged backup has larger values. Their events would exceed the limit of a row.
        Ok(value.filter(|value| value.len() <= etcd::VALUE_BYTES_MAX).unwrap_or_default())
    }

    /// Returns the id by which watches of the native protocol see the next rows as one transaction.
    fn txn_id(&self) -> TxnId {
        TxnId { shard: self.shard, term: 0, number: self.view.revision + 1 }
    }
}

#[expect(clippy::needless_pass_by_value, reason = "the form that map_err asks for")]
fn unreadable(error: StoreError) -> BadEntry {
    BadEntry::new(error.to_string())
}

fn get(view: &View, key: &[u8]) -> Result<Option<Bytes>, BadEntry> {
    Ok(view.get(key).map_err(unreadable)?.map(|(_, value)| value))
}

fn put(view: &mut View, key: &[u8], value: &[u8]) -> Result<(), BadEntry> {
    ops::put(view, key, value, || Bytes::copy_from_slice(value))
}

pub(super) fn all_rows<'a>(start: &'a [u8], end: Option<&'a [u8]>) -> RangeRows<'a> {
    let range = KeySpan { start, end, skips_pages: false };
    RangeRows { range, reverse: false, keys_only: false, rows_max: usize::MAX >> 16 }
}

/// Calls `visit` with key and value of the rows of a range, until it breaks.
fn scan(
    view: &View,
    start: &[u8],
    end: Option<&[u8]>,
    mut visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> Result<(), BadEntry> {
    let read = |scan: &_, limits| page::read_in_place(&[view], scan, limits);
    all_rows(start, end).visit(read, |key, _, value| visit(key, value)).map_err(unreadable)
}

/// Like [`scan`], for a range with an end.
fn scan_range(
    view: &View,
    range: &Range<Vec<u8>>,
    visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> Result<(), BadEntry> {
    scan(view, &range.start, Some(&range.end), visit)
}
