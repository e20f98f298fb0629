//! Expiring rows. The leader advances the shard clock, by which all replicas decide whether a row has expired, and removes expired rows.
//!
//! A row is invisible as soon as the shard clock has passed its expiry time, so removing it is not urgent. An entry with clients' writes
//! removes only a few rows; many rows are removed at once only while clients do not write.

use super::Shard;
use super::shard::Waiters;
use crate::machine::{self, EntryBuilder, Expire, WriteKind};
use crate::owner::Waiter;
use crate::rows::memtable::Key;
use crate::rows::store::{ExpiringRow, StoreError};
use crate::rows::view::View;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_proto::codec;

/// Minimum interval in nanoseconds between entries that are proposed only for expiry. Reads that are not linearizable may return a
/// row for this long after its expiry time.
const ENTRY_EVERY: u64 = 100_000_000;
/// Number of rows that an entry without clients' writes removes: the first value if clients have not written since the last such entry,
/// otherwise the second.
const REMOVED_WITHOUT_WRITES: (usize, usize) = (512, 8);
/// Number of rows that an entry with clients' writes removes: the first value, plus the second for each write.
const REMOVED_WITH_WRITES: (usize, usize) = (1, 1);
/// If rows are removed this many milliseconds after they have expired, entries remove twice as many rows; at n times this lag, n + 1 times
/// as many. Otherwise removal could not keep up with batches, each of which may create many rows.
const REMOVED_WITHIN: u64 = 60_000;
/// Maximum number of rows that an entry removes because of this lag.
const REMOVED_MAX: usize = 512;

/// A leader's search for expired rows.
#[derive(Debug, Default)]
pub struct ExpiryState {
    /// Whether an entry should be proposed even without clients' writes.
    pub is_due: bool,
    /// Whether clients have written since the last entry that was proposed only for expiry.
    is_written: bool,
    /// Whether a queued write needs the shard clock, which has not been set yet.
    is_timed: bool,
    /// When an entry was last requested only for expiry, in nanoseconds of the node's clock.
    last: u64,
    /// The term in which the following fields were determined.
    term: u64,
    /// Position in redb's index of expiring rows up to which all expired rows were processed.
    scan_position: Vec<u8>,
    /// Expiry time of the first row after `scan_position`, if already read.
    next_expiry: Option<u64>,
    /// Time between the expiry of the last row that was taken from redb's index and its removal, in milliseconds.
    late_ms: u64,
}

impl ExpiryState {
    /// Restarts the search in redb, because its rows have changed.
    pub fn restart_scan(&mut self) {
        (self.scan_position, self.next_expiry) = (vec![], None);
    }

    /// Records whether a queued write needs the shard clock to be set for the first time.
    pub fn record_write(&mut self, kind: WriteKind, head: &[u8], shard_clock: u64) {
        self.is_timed |= shard_clock == 0 && machine::depends_on_clock(kind, head);
    }

    /// Restarts the search if the term has changed, because other leaders may have processed rows since.
    fn start_term(&mut self, term: u64) {
        if self.term != term {
            self.term = term;
            self.restart_scan();
        }
    }

    /// Returns the earliest expiry time of the rows that were not processed yet.
    fn next(&mut self, view: &View) -> Result<u64, StoreError> {
        let next = match self.next_expiry {
            Some(next) => next,
            None => *self.next_expiry.insert(view.base.next_expiry(&self.scan_position)?),
        };
        // Rows that are being flushed are removed after the flush.
        let sealed = view.sealed.as_ref().map_or(u64::MAX, |table| table.next_expiry(view.state.clock_ms));
        Ok(next.min(sealed).min(view.active.next_expiry(0)))
    }

    /// Returns up to `count` expired rows with their versions.
    fn expired(&mut self, view: &View, now: u64, count: usize) -> Result<Vec<(Key, u64)>, StoreError> {
        let in_memory = view.active.expired(now).take(count);
        let mut rows: Vec<(Key, u64)> = in_memory.map(|(key, version)| (Key::from_slice(key), version)).collect();
        let rows_left = count - rows.len();
        if rows_left > 0 && self.next_expiry.is_none_or(|next| next <= now) {
            let in_base = view.base.expired(&self.scan_position, now, rows_left)?;
            if let Some(last) = in_base.last() {
                self.scan_position = last.position().to_vec();
                self.next_expiry = None;
                self.late_ms = now.saturating_sub(last.expires());
            } else {
                self.late_ms = 0;
            }
            // A row that is also in memory was updated or deleted since.
            let is_newest = |row: &&ExpiringRow| !view.has_in_memory(row.key());
            #[cfg(debug_assertions)]
            let is_newest = |row: &&ExpiringRow| is_newest(row) || planted(Bug::ExpiredUnseen);
            rows.extend(in_base.iter().filter(is_newest).map(|row| (Key::from_slice(row.key()), row.version)));
        }
        Ok(rows)
    }
}

impl Shard {
    /// Returns how far the removal of rows lags behind their expiry, in milliseconds; 0 unless this replica leads.
    pub fn expired_ms(&self) -> u64 {
        if self.replica.leads() { self.expiry.late_ms } else { 0 }
    }

    /// Returns whether rows have expired and an entry should be proposed to remove them.
    pub(super) fn check_expiry(&mut self, now: u64) -> bool {
        if self.shard_clock == 0
            || !self.replica.leads()
            || !self.replica_view.expires_rows()
            || now.saturating_sub(self.expiry.last) < ENTRY_EVERY
        {
            return false;
        }
        self.expiry.start_term(self.replica.term());
        let next = self.expiry.next(&self.replica_view.view.read());
        // After a read error, the next call tries again.
        self.expiry.is_due = next.is_ok_and(|next| next <= self.replica_view.time.now_ms(self.shard_clock));
        if self.expiry.is_due {
            self.expiry.last = now;
        }
        self.expiry.is_due
    }

    /// Adds the current time and the removal of expired rows to an entry that will have `writes` writes. Adds nothing unless the shard
    /// clock is in use or a queued write needs it.
    pub(super) fn add_expiry(&mut self, writes: usize, entry_builder: &mut EntryBuilder, waiters: &mut Waiters) {
        let is_expiry_only = std::mem::take(&mut self.expiry.is_due) && writes == 0;
        if (!std::mem::take(&mut self.expiry.is_timed) && self.shard_clock == 0) || !self.replica_view.expires_rows() {
            return;
        }
        let now = self.replica_view.time.now_ms(self.shard_clock);
        let mut add = |kind, head: Result<Vec<u8>, codec::CodecError>| {
            if let Ok(head) = head {
                entry_builder.add(kind, &head, &[]);
                waiters.push(Waiter::none());
            }
        };
        add(WriteKind::Clock, codec::encode(&now));
        self.expiry.start_term(self.replica.term());
        let count = match is_expiry_only {
            true if std::mem::take(&mut self.expiry.is_written) => REMOVED_WITHOUT_WRITES.1,
            true => REMOVED_WITHOUT_WRITES.0,
            false => REMOVED_WITH_WRITES.0 + REMOVED_WITH_WRITES.1 * writes,
        };
        let count =
            count.saturating_mul(1 + (self.expiry.late_ms / REMOVED_WITHIN) as usize).min(count.max(REMOVED_MAX));
        self.expiry.is_written |= !is_expiry_only;
        let view = self.replica_view.view.read();
        let expired = self.expiry.expired(&view, now, count).unwrap_or_default();
        let seen_revision = view.revision;
        drop(view);
        if !expired.is_empty() {
            let rows = expired.iter().map(|(key, version)| (&key[..], *version)).collect();
            add(WriteKind::Expire, codec::encode(&Expire { seen_revision, rows }));
        }
    }
}
