//! Builds a leader's entries from the queued writes, and decides whether one may follow those in flight.
//!
//! Writes are checked when they are applied, so their results do not depend on the number of entries in flight. But the
//! leader adds to each entry from its *applied* state: the rules, the epochs for a fence, the log time, and expired rows.
//! An entry that changes the first three is therefore a barrier, and only one entry in flight removes expired rows.

use super::{InFlightEntry, Shard, Waiters};
use crate::machine::WriteKind;
use crate::owner::{Round, Waiter, WriteJob};
#[cfg(debug_assertions)]
use crate::testing::faults::{self, Bug, planted};
use shkv_proto::feature::is_behind;
use shkv_proto::message::Failure;
use shkv_proto::{Epoch, codec};
use std::collections::VecDeque;

/// Maximum number of a shard's entries in flight. At this limit, writes are collected for the next entry.
const ENTRIES_IN_FLIGHT: usize = 16;
/// No entry follows once those in flight have this fraction of what the disk allows the memtables to grow.
const DISK_BUDGET_DIVISOR: isize = 8;
/// Size of a value from which small writes may pass it. As many bytes of them need no memory after it: it may have
/// overdrawn the memory by seconds of flushing, for which the renewal of a lock cannot wait.
const LARGE_BYTES_MIN: usize = 256 << 10;

impl Shard {
    /// Returns whether the next entry may be proposed now.
    fn has_room_in_flight(&self, round: &Round) -> bool {
        let Some(first) = self.in_flight.front() else { return !self.may_have_unapplied_reset() };
        #[cfg(debug_assertions)]
        if planted(Bug::OneEntryInFlight) {
            return false;
        }
        let term = self.replica.term();
        // These steps wait for a moment without entries in flight, which constant writes would never leave.
        let must_drain =
            self.has_offered_leadership() || self.pending_change.is_some() || self.history_release.is_some();
        // Entries of an earlier term may be barriers.
        let is_current = first.entry.term == term && self.meta.state.term == term;
        let bytes: usize = self.in_flight.iter().map(|entry| entry.bytes).sum();
        is_current
            && !must_drain
            && !self.has_barrier
            && !self.is_reset_next()
            && !self.expiry.is_behind()
            && !self.queue.is_empty()
            && self.in_flight.len() < ENTRIES_IN_FLIGHT
            && bytes < round.in_flight_bytes_max
            && (bytes as isize) < round.table_growth_max / DISK_BUDGET_DIVISOR
    }

    /// Returns whether small writes can be proposed without memory.
    pub(in crate::owner) fn lets_small_writes_pass(&self) -> bool {
        self.passing_bytes > 0
    }

    /// Proposes the queued writes in as few entries as their size limit allows.
    pub(super) fn propose(&mut self, round: &mut Round) {
        if self.is_blocked && round.has_memory {
            return; // until the next round
        }
        while (!self.queue.is_empty() || self.expiry.is_due)
            && self.has_room_in_flight(round)
            && !self.waits_for_expiries(self.is_reset_next())
        {
            let_small_writes_pass(&mut self.queue);
            let is_passing = self.lets_small_writes_pass() && self.queue.front().is_some_and(WriteJob::is_small);
            if !round.has_memory && !is_passing {
                return;
            }
            let entry_builder = &mut round.entry_builder;
            entry_builder.begin(self.log_time(round.now));
            let mut waiters = Waiters::with_capacity(self.queue.len().min(1024));
            if is_behind(self.rules.level(), round.level)
                && let Ok(head) = codec::encode(&round.level)
            {
                entry_builder.add(WriteKind::Rules, &head, &[]);
                waiters.push(Waiter::none());
            }
            self.has_barrier = !waiters.is_empty();
            if self.is_reset_next() {
                self.add_clock_step(entry_builder, &mut waiters);
                self.propose_entry(waiters, round);
                continue;
            }
            self.add_marks(entry_builder, &mut waiters);
            self.add_expiry(entry_builder, &mut waiters);
            let (internal_writes, mut routed_by) = (waiters.len(), None);
            let has_fence = self.replica_view.fence() != Epoch::NONE;
            while let Some(job) = self.queue.front().filter(|_| !self.expiry.defers_writes() && !self.is_reset_next()) {
                let bytes = job.head.len() + job.tail.len();
                if is_passing && (is_large(job) || !(round.has_memory || job.is_small())) {
                    break;
                }
                // The first write is added regardless of its size, because it would not fit into a later entry either.
                if waiters.len() > internal_writes && entry_builder.bytes() + bytes > round.entry_bytes_max {
                    break;
                }
                if has_fence
                    && job.kind.is_fenced()
                    && routed_by != Some(job.waiter.routed_by)
                    && let Ok(head) = codec::encode(&job.waiter.routed_by)
                {
                    routed_by = Some(job.waiter.routed_by);
                    entry_builder.add(WriteKind::RoutedBy, &head, &[]);
                    waiters.push(Waiter::none());
                }
                // A time that was read before the write was queued could undo a reset.
                if job.kind == WriteKind::Clock
                    && let Ok(head) = codec::encode(&self.replica_view.now_ms(self.shard_clock))
                {
                    entry_builder.add(job.kind, &head, &[]);
                } else {
                    entry_builder.add(job.kind, &job.head, &job.tail);
                }
                self.has_barrier |= job.kind.is_barrier();
                self.passing_bytes =
                    if is_large(job) { LARGE_BYTES_MIN } else { self.passing_bytes.saturating_sub(bytes) };
                self.queued_bytes -= bytes;
                waiters.extend(self.queue.pop_front().map(|job| {
                    let was_locked = job.waiter.proposed.is_some();
                    Waiter { proposed: Some((round.now, was_locked)), ..job.waiter }
                }));
            }
            self.propose_entry(waiters, round);
            // In the same round, the small writes would wait for the large one's sync. It follows in the next.
            if is_passing && round.has_memory && self.queue.front().is_some_and(is_large) {
                self.passing_bytes = 0;
                return self.block_writes(round);
            }
        }
    }

    /// Proposes the entry of the round's builder, which has one write for each waiter.
    pub(super) fn propose_entry(&mut self, mut waiters: Waiters, round: &mut Round) {
        let bytes = round.entry_builder.bytes();
        match self.replica.propose(round.entry_builder.finish(), round.now, &mut round.direct) {
            Some(entry) => {
                round.has_followers |= !round.direct.is_empty();
                self.send_direct(true, round);
                round.proposed.push(self.replica_view.shard.0);
                self.in_flight.push_back(InFlightEntry {
                    entry,
                    waiters,
                    bytes,
                    #[cfg(debug_assertions)]
                    proposed_ms: faults::now_ms(),
                });
            }
            None => {
                self.expiry.reset();
                let failure = if self.replica.leads() {
                    Failure::Busy { retry_after_ms: 50, text: "the shard's replicas do not keep up".into() }
                } else {
                    self.not_leader()
                };
                waiters.iter_mut().for_each(|waiter| waiter.failed(&failure));
            }
        }
    }
}

fn is_large(job: &WriteJob) -> bool {
    job.tail.len() >= LARGE_BYTES_MIN
}

/// Moves the small writes of other rows before the large writes at the front. They would otherwise wait until those are
/// applied. Once there is memory, only one more entry precedes the first large one, so it does not starve.
fn let_small_writes_pass(queue: &mut VecDeque<WriteJob>) {
    if !queue.front().is_some_and(is_large) {
        return;
    }
    let mut large_keys = Vec::new();
    let may_swap = |job: &&WriteJob| match job.only_key() {
        Some(key) if is_large(job) => {
            large_keys.push(key.to_vec());
            true
        }
        Some(key) => job.is_small() && large_keys.iter().all(|large_key| large_key != key),
        None => false,
    };
    let count = queue.iter().take_while(may_swap).count();
    queue.make_contiguous()[..count].sort_by_key(is_large);
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::KeyspaceId;
    use shkv_proto::message::{Condition, Write};

    #[test]
    fn only_small_writes_of_other_rows_pass_large_ones() {
        // A capital letter is a large write of its key, and `!` is a barrier.
        let job = |letter: u8| {
            let key = [letter.to_ascii_lowercase()];
            let write = Write { keyspace: KeyspaceId(1), key: &key, condition: Condition::Always, id: None };
            let kind = if letter == b'!' { WriteKind::Fence } else { WriteKind::Put };
            let value = vec![letter; if letter.is_ascii_uppercase() { LARGE_BYTES_MIN } else { 1 }];
            WriteJob::new(kind, codec::encode(&write).unwrap().into(), value.into(), Waiter::none(), 0)
        };
        for (before, after) in [("Abc", "bcA"), ("Abac", "bAac"), ("AbCdc", "bdACc"), ("A!b", "A!b"), ("aBc", "aBc")] {
            let mut queue = before.bytes().map(job).collect();
            let_small_writes_pass(&mut queue);
            assert_eq!(String::from_iter(queue.iter().map(|job| char::from(job.tail[0]))), after);
        }
    }
}
