//! Writes the changes of a revision with their events, and deletes events after a compaction. Pure.

use super::{Applier, BadEntry, get, ops, put};
use crate::rows::view::View;
use bytes::Bytes;
use shkv_proto::etcd::rows::{self, Event, LeaseRow};
use shkv_proto::etcd::{KeyState, Position};
use shkv_proto::{Feature, codec};
use std::borrow::Cow;

/// A change of a key that has passed all checks.
pub(super) struct KeyChange<'a> {
    pub(super) key: Cow<'a, [u8]>,
    pub(super) before: KeyState,
    pub(super) value_before: Bytes,
    /// The new value and lease; `None` deletes the key.
    pub(super) put: Option<(Cow<'a, [u8]>, i64)>,
}

/// A change of the keys of a lease, with the bytes of the key and its value.
#[derive(Clone, Copy)]
pub(super) enum LeaseChange {
    Detach(u64),
    Attach(u64),
}

impl LeaseChange {
    /// Updates the size of a lease.
    pub(super) fn apply_to(self, row: &mut LeaseRow) {
        let (keys, bytes) = match self {
            Self::Detach(bytes) => (-1, -(bytes as i64)),
            Self::Attach(bytes) => (1, bytes as i64),
        };
        row.keys = row.keys.saturating_add_signed(keys);
        row.bytes = row.bytes.saturating_add_signed(bytes);
    }
}

impl KeyChange<'_> {
    /// Returns the lease that loses the old value, and then the lease that gets the new one.
    pub(super) fn lease_changes(&self) -> impl Iterator<Item = (i64, LeaseChange)> + use<> {
        let bytes = |value: &[u8]| (self.key.len() + value.len()) as u64;
        let detach = Some((self.before.lease, LeaseChange::Detach(bytes(&self.value_before))));
        let attach = self.put.as_ref().map(|(value, lease)| (*lease, LeaseChange::Attach(bytes(value))));
        [detach, attach].into_iter().flatten().filter(|(lease, _)| *lease != 0)
    }

    fn state_after(&self, changed: Position) -> KeyState {
        let Some((_, lease)) = self.put else { return KeyState { changed, ..KeyState::default() } };
        let create_revision = if self.before.exists() { self.before.create_revision } else { changed.revision };
        KeyState { changed, create_revision, version: self.before.version.saturating_add(1).max(1), lease }
    }
}

impl Applier<'_> {
    /// Writes changes as the next revision. Without changes, the revision stays.
    pub(super) fn commit(&mut self, changes: &[KeyChange<'_>]) -> Result<(), BadEntry> {
        if changes.is_empty() {
            return Ok(());
        }
        self.state.revision = self.state.revision.saturating_add(1);
        self.view.history.set_txn((changes.len() > 1).then(|| self.txn_id()));
        for (change, number) in changes.iter().zip(0..) {
            let at = Position { revision: self.state.revision, change: number };
            let KeyChange { key, before, value_before, put: new } = change;
            let state = change.state_after(at);
            match new {
                Some((value, _)) => put(self.view, key, value)?,
                None => drop(ops::delete(self.view, key, false)?),
            }
            put(self.view, &rows::index_key(key), &state.encode())?;
            for (lease, lease_change) in change.lease_changes() {
                self.change_lease(lease, key, lease_change)?;
            }
            let after = (state, Some(new.as_ref().map_or(&[][..], |(value, _)| value)));
            let is_last = number as usize + 1 == changes.len();
            let event = Event { key, is_last, after, before: (*before, Cow::Borrowed(value_before)) };
            let is_single_put = changes.len() == 1 && new.is_some();
            let row_key = if is_single_put { rows::single_put_key(at.revision) } else { rows::event_key(at) };
            let omitted_bytes_min = self.omitted_bytes_min();
            write_event_row(self.view, &row_key, Some(event.encode_omitting(omitted_bytes_min).into()));
            // The event that has put the old value may lack it.
            if value_before.len() >= omitted_bytes_min && before.changed >= self.state.trimmed {
                write_event_row(self.view, &rows::successor_key(before.changed), Some(codec::encode(&at)?.into()));
            }
        }
        self.view.history.set_txn(None);
        // Trims as many events as were added, so that trimming keeps up with any rate of writes.
        self.trim(changes.len())
    }

    /// Returns the size from which events omit their new values.
    fn omitted_bytes_min(&self) -> usize {
        if self.view.state.rules.have(Feature::EtcdValuesOnce) { rows::OMITTED_BYTES_MIN } else { usize::MAX }
    }

    fn change_lease(&mut self, lease: i64, key: &[u8], change: LeaseChange) -> Result<(), BadEntry> {
        let attachment = rows::attachment_key(lease, key);
        match change {
            LeaseChange::Detach(_) => drop(ops::delete(self.view, &attachment, false)?),
            LeaseChange::Attach(_) => put(self.view, &attachment, &[])?,
        }
        // A lease that is being revoked is removed first.
        let Some(row) = self.state.lease_row_mut(lease) else { return Ok(()) };
        change.apply_to(row);
        put(self.view, &rows::lease_key(lease), &row.encode())
    }

    /// Deletes up to `count` events that a compaction has made unreadable, and the states of the keys that they deleted.
    pub(super) fn trim(&mut self, count: usize) -> Result<(), BadEntry> {
        for _ in 0..count {
            let Some(at) = self.state.next_to_trim() else { break };
            let successor_key = rows::successor_key(at);
            if get(self.view, &successor_key)?.is_some() {
                write_event_row(self.view, &successor_key, None);
            }
            let row_key = rows::event_key(at);
            let row = get(self.view, &row_key)?;
            let Some(event) = row.as_deref().and_then(Event::decode) else {
                write_event_row(self.view, &rows::single_put_key(at.revision), None);
                self.state.trimmed = Position::after(at.revision);
                continue;
            };
            if !event.after.0.exists() && self.key_state(event.key)? == event.after.0 {
                ops::delete(self.view, &rows::index_key(event.key), false)?;
            }
            write_event_row(self.view, &row_key, None);
            self.state.trimmed = event.next();
        }
        Ok(())
    }

    /// Removes the old values from up to `count` events of the compacted revision, unless that is a single put.
    pub(super) fn strip(&mut self, count: usize) -> Result<(), BadEntry> {
        for _ in 0..count {
            let Some(at) = self.state.next_to_strip() else { break };
            let row_key = rows::event_key(at);
            let row = get(self.view, &row_key)?;
            let Some(event) = row.as_deref().and_then(Event::decode) else {
                self.state.stripped = Position::after(at.revision);
                break;
            };
            // An old state that is not older than the event makes a late read of the past fail.
            let before = (KeyState { changed: at, ..KeyState::default() }, Cow::default());
            self.state.stripped = event.next();
            write_event_row(self.view, &row_key, Some(Event { before, ..event }.encode().into()));
        }
        Ok(())
    }
}

/// Writes or deletes the row of an event. It is not recorded as a change, because neither watches nor backups need it.
fn write_event_row(view: &mut View, key: &[u8], value: Option<Bytes>) {
    view.revision += 1;
    match value {
        Some(value) => view.put(key, view.revision, &value, || value.clone()),
        None => view.delete(key, view.revision),
    }
    view.history.skip(view.revision);
}
