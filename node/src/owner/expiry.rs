//! Expiring rows. The leader advances the shard clock, by which all replicas decide whether a row has expired, and removes expired rows.
//!
//! A row is invisible as soon as the shard clock has passed its expiry time, but only its removal frees its space and
//! notifies watches. Two rules make the removal keep up with any load. While expired rows remain:
//! * entries follow each other without a pause, and each removes some;
//! * each expiring row that clients write adds to a debt, and their next writes wait until it is paid.

use super::Shard;
use super::flushed_expiries::FlushedExpiries;
use super::shard::Waiters;
use crate::machine::{self, EntryBuilder, Expire, WriteKind};
use crate::owner::{Round, Waiter, WriteJob};
use crate::rows::memtable::Key;
use crate::rows::store::StoreError;
use crate::rows::view::View;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_proto::limits::SHARD_CLOCK_LEAD_MS_MAX;
use shkv_proto::message::{self, Failure, NEVER, RefusalCode};
use shkv_proto::{ShardId, codec};

/// Minimum interval in nanoseconds between entries that are proposed only for expiry, unless expired rows remain. Reads
/// that are not linearizable may return a row for this long after its expiry time.
const ENTRY_EVERY: u64 = 100_000_000;
/// Interval at which a shard clock that is far ahead is logged, in milliseconds.
const LEAD_LOGGED_EVERY_MS: u64 = 1_000;
/// Number of expired rows that an entry examines without a debt. Debug builds reach the limits with few rows.
const ENTRY_ROWS: usize = if cfg!(debug_assertions) { 64 } else { 1_024 };
/// Maximum number of expired rows that an entry examines. Reads of the shard wait while it is applied.
const ENTRY_ROWS_MAX: usize = 4 * ENTRY_ROWS;
/// Bytes of keys after which an entry removes no further row.
const ENTRY_KEY_BYTES_MAX: usize = 256 << 10;
/// Debt for each expiring row that is written. A row that is removed during a flush is examined again after it.
const DEBT_PER_ROW: usize = 2;

/// A leader's search for expired rows.
#[derive(Debug, Default)]
pub struct ExpiryState {
    /// Whether an entry should be proposed even without clients' writes.
    pub is_due: bool,
    /// Whether the shard's time is stopped until a proposed reset is applied or lost.
    pub is_resetting: bool,
    /// Whether the last proposed entry has left expired rows.
    is_behind: bool,
    /// Index of the last proposed entry that has searched for expired rows and found some.
    removal_index: u64,
    /// Number of expired rows to examine before further writes are proposed. It lapses when no expired row remains.
    debt_rows: usize,
    /// Whether a queued write needs the shard clock, which has not been set yet.
    is_timed: bool,
    /// When an entry was last requested only for expiry, in nanoseconds of the node's clock.
    last: u64,
    /// The term in which the following fields were determined.
    term: u64,
    pub(super) flushed: FlushedExpiries,
    /// Time since the expiry of the oldest row that was not processed at the last check, in milliseconds.
    late_ms: u64,
}

/// The expired rows that one entry removes.
#[derive(Debug, Default)]
struct Removals {
    /// Keys and versions.
    rows: Vec<(Key, u64)>,
    key_bytes: usize,
    /// Number of rows and of outdated entries of redb's index.
    examined: usize,
    examined_max: usize,
}

impl Removals {
    fn is_full(&self) -> bool {
        self.examined >= self.examined_max || self.key_bytes >= ENTRY_KEY_BYTES_MAX
    }

    fn push(&mut self, key: &[u8], version: u64) {
        self.rows.push((Key::from(key), version));
        self.key_bytes += key.len();
    }
}

impl ExpiryState {
    /// Restarts the search in redb, because its rows have changed.
    pub fn restart_scan(&mut self) {
        self.flushed = FlushedExpiries::default();
    }

    /// Discards the progress and the debt, because proposed removals may not be applied.
    pub fn reset(&mut self) {
        self.restart_scan();
        self.is_behind = false;
        self.removal_index = 0;
        self.debt_rows = 0;
    }

    /// Records an applied entry that has written `expiring_rows` rows with an expiry.
    pub fn record_applied(&mut self, index: u64, expiring_rows: usize) {
        if index >= self.removal_index {
            self.is_due |= std::mem::take(&mut self.is_behind);
        }
        self.debt_rows = self.debt_rows.saturating_add(DEBT_PER_ROW * expiring_rows);
        #[cfg(debug_assertions)]
        if planted(Bug::ExpiryOutpaced) {
            self.debt_rows = 0;
        }
    }

    /// Returns whether an entry in flight has left expired rows.
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Returns whether the entry that is being built must leave the queued writes to a later one.
    pub fn defers_writes(&self) -> bool {
        self.is_behind && self.debt_rows > 0
    }

    /// Records whether a queued write needs the shard clock to be set for the first time.
    pub fn record_write(&mut self, kind: WriteKind, head: &[u8], shard_clock: u64) {
        self.is_timed |= shard_clock == 0 && machine::depends_on_clock(kind, head);
    }

    /// Restarts the search if the term has changed, because other leaders may have processed rows since.
    fn start_term(&mut self, term: u64) {
        if self.term != term {
            self.term = term;
            self.reset();
        }
    }

    /// Returns the earliest expiry time of the rows that were not processed yet.
    fn next(&self, view: &View) -> u64 {
        // Rows that are being flushed are removed after the flush.
        let sealed = view.sealed.as_ref().map_or(u64::MAX, |table| table.next_expiry(view.state.clock_ms));
        self.flushed.next().unwrap_or(NEVER).min(sealed).min(view.active.next_expiry(0))
    }

    /// Returns the rows that the next entry removes, and deducts them from the debt.
    fn take_expired(&mut self, view: &View, now: u64) -> Removals {
        let examined_max = self.debt_rows.saturating_add(ENTRY_ROWS).min(ENTRY_ROWS_MAX);
        let mut removals = Removals { examined_max, ..Removals::default() };
        // Flushed rows come first, because they have usually waited longest.
        while !removals.is_full()
            && let Some(row) = self.flushed.pop(now)
        {
            removals.examined += 1;
            // A row that is also in memory was updated or deleted since.
            let is_newest = !view.has_in_memory(row.key());
            #[cfg(debug_assertions)]
            let is_newest = is_newest || planted(Bug::ExpiredUnseen);
            if let Some(version) = row.version.filter(|_| is_newest) {
                removals.push(row.key(), version);
            }
        }
        for (key, version) in view.active.expired(now) {
            if removals.is_full() {
                break;
            }
            removals.examined += 1;
            removals.push(key, version);
        }
        // In these states removals may be refused, and would be proposed again without a pause.
        self.is_behind = removals.is_full() && view.state.restore.is_none() && view.state.etcd.is_none();
        let has_more = self.is_behind || self.flushed.is_late(now);
        self.debt_rows = if has_more { self.debt_rows.saturating_sub(removals.examined) } else { 0 };
        removals
    }
}

impl Shard {
    /// Returns how far the removal of rows lags behind their expiry, in milliseconds; 0 unless this replica leads.
    pub fn expired_ms(&self) -> u64 {
        if self.replica.leads() { self.expiry.late_ms } else { 0 }
    }

    /// Refuses a write whose rows would expire at once only because the shard clock is ahead.
    pub(super) fn check_expiries(&self, kind: WriteKind, head: &[u8]) -> Result<(), Failure> {
        let Some(skipped_ms) = self.replica_view.time.skipped_ms(self.shard_clock) else { return Ok(()) };
        let checked = machine::expiries(kind, head).iter().try_for_each(|expiry| expiry.check_not_skipped(&skipped_ms));
        checked.map_err(|text| Failure::refusal(RefusalCode::Conflict, text))
    }

    /// Refuses to set an expiry while the clock of an absent replica could still move the time past it.
    pub(super) fn check_time_agreed(&self, job: &WriteJob, shared: &Shared) -> Result<(), Failure> {
        let clocks = &shared.peers.clocks;
        let Some(tie_ms) = clocks.tie_ms() else { return Ok(()) };
        if !self.replica.leads()
            || self.replica_view.shard == ShardId::SYSTEM
            || self.meta.replica_nodes.iter().all(|(id, node)| *id == self.meta.replica || clocks.knows(*node))
        {
            return Ok(());
        }
        let text = format!(
            "cannot set an expiry, because the clocks of the nodes differ by {} s; synchronise them, or start the \
             missing node",
            tie_ms / 1_000
        );
        let expiries = machine::expiries(job.kind, &job.head);
        if expiries.iter().any(|expiry| matches!(expiry, message::Expiry::At { .. })) {
            // The time may have been computed from the wrong clock, so the same request must not be retried.
            return Err(Failure::refusal(RefusalCode::Conflict, text));
        }
        if expiries.iter().any(|expiry| matches!(expiry, message::Expiry::After { .. })) {
            return Err(Failure::Busy { retry_after_ms: 100, text });
        }
        Ok(())
    }

    /// Returns whether expired rows should be searched or removed, or the time logged.
    pub(super) fn check_expiry(&mut self, now: u64) -> bool {
        if self.shard_clock == 0 || !self.replica.leads() || !self.replica_view.expires_rows() {
            self.expiry.late_ms = 0;
            self.expiry.restart_scan(); // the last removals may have been refused
            return false;
        }
        if now.saturating_sub(self.expiry.last) < ENTRY_EVERY {
            return false;
        }
        self.expiry.start_term(self.replica.term());
        let view = self.replica_view.view.read();
        let next = self.expiry.next(&view);
        let oldest = view.sealed.as_ref().map_or(next, |table| next.min(table.next_expiry(0)));
        drop(view);
        let now_ms = self.replica_view.time.now_ms(self.shard_clock);
        self.expiry.late_ms = now_ms.saturating_sub(oldest);
        self.expiry.is_due = next <= now_ms || self.has_unlogged_lead();
        if self.expiry.is_due {
            self.expiry.last = now;
        }
        self.expiry.is_due || self.expiry.flushed.wants_read(now_ms, ENTRY_ROWS_MAX)
    }

    /// Takes the entries of the expiry index that were read for this leader, and starts to read the next ones.
    pub(super) fn read_expiries(&mut self, round: &mut Round) -> Result<(), StoreError> {
        if self.shard_clock == 0 || !self.replica_view.expires_rows() {
            return Ok(());
        }
        self.expiry.start_term(self.replica.term());
        let now_ms = self.replica_view.time.now_ms(self.shard_clock);
        let flushed = &mut self.expiry.flushed;
        let was_late = flushed.is_late(now_ms);
        self.expiry.is_due |= flushed.take_read()? && was_late && flushed.next() <= Some(now_ms);
        if flushed.wants_read(now_ms, ENTRY_ROWS_MAX) {
            let base = self.replica_view.view.read().base.clone();
            flushed.start_read(self.replica_view.shard, base, now_ms, ENTRY_ROWS_MAX, &mut round.disk_jobs);
        }
        Ok(())
    }

    /// Returns whether the next entry waits for a read of the expiry index: because it must remove all expired rows, or
    /// because writes would outpace their removal.
    pub(super) fn waits_for_expiries(&self, must_remove_all: bool) -> bool {
        let ExpiryState { flushed, debt_rows, .. } = &self.expiry;
        (must_remove_all || *debt_rows >= ENTRY_ROWS_MAX)
            && flushed.is_reading()
            && self.replica_view.expires_rows()
            && flushed.is_late(self.replica_view.time.now_ms(self.shard_clock))
    }

    /// Returns whether the shard clock is far ahead, and was not logged recently. The next leader cannot derive such a
    /// clock from the time of day, and continues from the last entry.
    fn has_unlogged_lead(&self) -> bool {
        self.replica_view.time.skipped_ms(self.shard_clock).is_some_and(|skipped_ms| {
            skipped_ms.end > skipped_ms.start + SHARD_CLOCK_LEAD_MS_MAX
                && skipped_ms.end >= self.shard_clock + LEAD_LOGGED_EVERY_MS
        })
    }

    /// Adds the current time and the removal of expired rows to an entry. Adds nothing unless the shard clock is in use
    /// or a queued write needs it. Returns whether the entry removes all expired rows of the applied state.
    pub(super) fn add_expiry(&mut self, entry_builder: &mut EntryBuilder, waiters: &mut Waiters) -> bool {
        self.expiry.is_due = false;
        self.expiry.is_behind = false;
        if (!std::mem::take(&mut self.expiry.is_timed) && self.shard_clock == 0) || !self.replica_view.expires_rows() {
            return false;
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
        if self.has_in_flight() && self.meta.state.index < self.expiry.removal_index {
            return false; // a search would find the rows again that this entry in flight removes
        }
        let view = self.replica_view.view.read();
        let removals = self.expiry.take_expired(&view, now);
        let removes_all = !removals.is_full()
            && !self.expiry.flushed.is_late(now)
            && view.sealed.as_ref().is_none_or(|table| table.expired(now).next().is_none());
        let expired = removals.rows;
        let seen_revision = view.revision;
        drop(view);
        if !expired.is_empty() || self.expiry.is_behind {
            self.expiry.removal_index = self.replica.log_bounds().1 + 1;
        }
        if !expired.is_empty() {
            let rows = expired.iter().map(|(key, version)| (&key[..], *version)).collect();
            add(WriteKind::Expire, codec::encode(&Expire { seen_revision, rows }));
        }
        removes_all
    }
}
