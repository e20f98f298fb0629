//! Proposes to set the shard clock back. An expired row that is still stored would become visible again, so the reset
//! follows the removal of the last such rows in the same entry. The caller removes the expired fields of hashes, while
//! a [hold](ClockHold) keeps further ones from expiring.

use super::{Shard, Waiters};
use crate::machine::{Done, EntryBuilder, WriteKind};
use crate::rows::clock_hold::{ClockChange, ClockHold};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_net::agreed_time;
use shkv_proto::codec;
use shkv_proto::ids::HoldId;
use shkv_proto::limits::{CLOCK_HOLD_MS, SHARD_CLOCK_LEAD_MS_MAX};
use shkv_proto::message::{ClockStep, Failure};

/// Retry delay in milliseconds for a reset that has found too many expired rows.
const RETRY_MS: u32 = 20;

impl Shard {
    /// Returns whether the next queued write is a [`ClockStep`]. It waits until no entry is in flight.
    pub(super) fn is_reset_next(&self) -> bool {
        self.queue.front().is_some_and(|job| job.kind == WriteKind::ResetClock)
    }

    /// Returns whether an entry of an earlier leader may be a reset, which the time in a new entry would undo.
    pub(super) fn may_have_unapplied_reset(&self) -> bool {
        self.meta.state.term != self.replica.term() && self.replica_view.time.lead_ms(self.shard_clock) > 0
    }

    /// Adds the time, expired rows and the queued [`ClockStep`] to an entry. Responds if the step has no effect.
    pub(super) fn add_clock_step(&mut self, entry_builder: &mut EntryBuilder, waiters: &mut Waiters) {
        let Some(mut job) = self.queue.pop_front() else { return };
        self.queued_bytes -= job.head.len();
        // Unapplied entries may write rows that the search has not seen.
        let is_applied = !self.has_in_flight() && self.meta.state.term == self.replica.term();
        let has_lead = self.replica_view.time.lead_ms(self.shard_clock) > SHARD_CLOCK_LEAD_MS_MAX;
        // The time is stopped first, so that the entry has the last time that a reader can see.
        let change = match codec::decode(&job.head).ok().filter(|_| is_applied && has_lead) {
            Some(ClockStep::Hold { at_ms }) => Some(self.hold_clock(at_ms)),
            Some(ClockStep::Reset { hold }) => self.begin_reset(hold),
            Some(ClockStep::Read) | None => None,
        };
        let removes_all = self.add_expiry(entry_builder, waiters);
        #[cfg(debug_assertions)]
        let removes_all = removes_all || planted(Bug::ResetKeepsExpired);
        let Some(change) = change else { return job.waiter.answer(Ok(Done::Internal)) };
        match codec::encode(&change) {
            Ok(head) if removes_all || change == ClockChange::Hold => {
                entry_builder.add(job.kind, &head, &[]);
                waiters.push(job.waiter);
                self.has_barrier = true;
            }
            Ok(_) | Err(_) => {
                let text = "the shard is still removing expired rows".into();
                job.waiter.failed(&Failure::Busy { retry_after_ms: RETRY_MS, text });
            }
        }
    }

    /// Starts or extends a hold.
    fn hold_clock(&self, requested_ms: u64) -> ClockChange {
        let now_ms = self.replica_view.now_ms(self.shard_clock);
        let is_near = (now_ms..=now_ms + SHARD_CLOCK_LEAD_MS_MAX).contains(&requested_ms);
        let at_ms = self.replica_view.time.hold(if is_near { requested_ms } else { now_ms }, CLOCK_HOLD_MS);
        #[cfg(debug_assertions)]
        if planted(Bug::TimeNotHeld) {
            self.replica_view.time.hold(self.shard_clock, 0);
        }
        let mut view = self.replica_view.view.write();
        if self.replica_view.clock_hold(&view).is_none() {
            view.clock_hold = Some(Box::new(ClockHold::new(view.applied, at_ms)));
        }
        ClockChange::Hold
    }

    /// Returns the reset if no expired field is stored. The time then stands still however long its commit takes.
    fn begin_reset(&mut self, id: HoldId) -> Option<ClockChange> {
        let view = self.replica_view.view.read();
        let hold = self.replica_view.clock_hold(&view)?;
        if hold.id != id || !hold.late_keys(&view.state.locks).is_empty() {
            return None;
        }
        self.expiry.is_resetting = true;
        let at_ms = self.replica_view.time.hold(self.shard_clock, u64::MAX);
        hold.lasts(view.applied, at_ms).then(|| ClockChange::Reset(agreed_time::now_ms()))
    }

    /// Limits the hold again if a reset was not applied.
    pub(super) fn check_reset(&mut self) {
        let may_be_in_flight = self.has_barrier && self.has_in_flight();
        if !may_be_in_flight
            && std::mem::take(&mut self.expiry.is_resetting)
            && self.replica_view.time.lead_ms(self.shard_clock) > 0
        {
            self.replica_view.time.hold(self.shard_clock, CLOCK_HOLD_MS);
        }
    }

    /// Adjusts the shard's time to an applied entry of `term`.
    pub(super) fn follow_clock_change(&self, change: ClockChange, term: u64) {
        let time = &self.replica_view.time;
        match change {
            ClockChange::Reset(_) => time.restart(self.shard_clock),
            ClockChange::Hold if self.replica.leads() && term == self.replica.term() => {}
            #[cfg(debug_assertions)]
            ClockChange::Hold if planted(Bug::FollowersNotHeld) => {}
            // Otherwise the time would jump when this replica becomes the leader, and locks would expire early.
            ClockChange::Hold => {
                time.restart(self.shard_clock);
                time.hold(self.shard_clock, CLOCK_HOLD_MS);
            }
        }
    }
}
