//! A leader's part in snapshots: holds back proposals, proposes the marks, and removes expired ones.
//!
//! Marks are proposed only as the entry that directly follows the one which the hold has reported, and in the same term. So they show the
//! rows as they were during the hold, however late they arrive. The hold only makes it likely that no other entry comes first.

use super::{Shard, Waiters};
use crate::machine::{EntryBuilder, WriteKind};
use crate::owner::{HoldRequest, RecoveryTask, Round, Waiter, WriteJob};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use shkv_proto::codec;
use shkv_proto::message::{Failure, HoldDone, MarkChange};
use tokio::sync::oneshot;

/// Interval in nanoseconds at which marks are checked for expiry, and added to a history.
const CHECK_EVERY: u64 = 1_000_000_000;
/// Minimum interval in nanoseconds between flushes that only let redb remove the old rows of removed marks.
const FLUSH_EVERY: u64 = 10_000_000_000;

/// The owner's state for the marks of a shard.
#[derive(Debug, Default)]
pub struct MarkState {
    hold: Option<Hold>,
    /// Whether the first queued write adds marks.
    is_marking: bool,
    /// When the marks are checked next, in nanoseconds of the node's clock.
    check_at: u64,
    /// The earliest time of the next flush for removed marks.
    flush_at: u64,
    /// [`Marks::removals`](crate::rows::marks::Marks::removals) as of the last flush.
    pub flushed_removals: u64,
}

/// A time without proposals.
#[derive(Debug)]
struct Hold {
    attempt: u64,
    /// Its end, in nanoseconds of the node's clock.
    until: u64,
    /// The coordinator, until the entries in flight are applied.
    waiter: Option<oneshot::Sender<Result<HoldDone, Failure>>>,
}

fn aborted(text: &str) -> Failure {
    Failure::aborted(text)
}

impl Shard {
    /// Carries out a request of a snapshot's coordinator.
    pub fn handle_hold(&mut self, request: HoldRequest, now: u64) {
        self.advance_hold(now);
        match request {
            HoldRequest::Begin { waiter, .. } if self.marks.hold.is_some() || self.is_marking() => {
                drop(waiter.send(Err(aborted("another snapshot is being taken"))));
            }
            HoldRequest::Begin { attempt, until, waiter } => {
                self.marks.hold = Some(Hold { attempt, until, waiter: Some(waiter) });
            }
            HoldRequest::End { attempt } => drop(self.marks.hold.take_if(|hold| hold.attempt == attempt)),
            HoldRequest::Mark { new, mut waiter } => {
                self.marks.hold.take_if(|hold| hold.attempt == new.attempt);
                let is_unchanged = self.is_settled() && self.meta.state.index == new.index;
                #[cfg(debug_assertions)]
                let is_unchanged = is_unchanged || planted(Bug::NoHold) || planted(Bug::MarkAfterHold);
                let is_leader = self.replica.leads() && self.replica.term() == new.term;
                if !is_leader || !is_unchanged || self.marks.hold.is_some() || self.is_marking() {
                    return waiter.failed(&aborted("a shard was written before all shards were marked"));
                }
                match codec::encode(&MarkChange::Add(new)) {
                    Ok(head) => {
                        self.queued_bytes += head.len();
                        self.queue.push_front(WriteJob {
                            kind: WriteKind::Marks,
                            head: head.into(),
                            tail: Bytes::new(),
                            waiter,
                        });
                        self.marks.is_marking = true;
                    }
                    Err(error) => waiter.failed(&Failure::malformed(&error)),
                }
            }
        }
    }

    /// Returns whether this leader has applied all entries with writes in its log.
    fn is_settled(&self) -> bool {
        self.in_flight.is_empty() && self.meta.state.term == self.replica.term()
    }

    fn is_marking(&self) -> bool {
        self.marks.is_marking && self.queue.front().is_some_and(|job| job.kind == WriteKind::Marks)
    }

    /// Returns whether no entry may be proposed.
    pub(super) fn is_held(&self, now: u64) -> bool {
        let Some(hold) = &self.marks.hold else { return false };
        #[cfg(debug_assertions)]
        if planted(Bug::NoHold) && hold.waiter.is_none() {
            return false;
        }
        now < hold.until
    }

    /// Responds to the coordinator once the entries in flight are applied. Ends a hold that has expired or cannot succeed.
    pub(super) fn advance_hold(&mut self, now: u64) {
        let Some(hold) = &self.marks.hold else { return };
        let result = if !self.replica.leads() {
            Err(self.not_leader())
        } else if now >= hold.until {
            Err(aborted("a shard's writes were not committed in time"))
        } else if hold.waiter.is_some() && self.is_settled() {
            self.hold_done()
        } else {
            return;
        };
        let waiter = self.marks.hold.as_mut().and_then(|hold| hold.waiter.take());
        if result.is_err() {
            self.marks.hold = None;
        }
        if let Some(waiter) = waiter {
            let _ = waiter.send(result); // the coordinator may have stopped waiting
        }
    }

    fn hold_done(&self) -> Result<HoldDone, Failure> {
        let state = &self.replica_view.view.read().state;
        if state.is_closed || state.is_filling() {
            return Err(aborted("a shard is being resharded or restored"));
        }
        if state.locks.holder_of_all().is_some() {
            return Err(aborted("a shard is being cleared"));
        }
        Ok(HoldDone {
            term: self.replica.term(),
            index: self.meta.state.index,
            decided: state.decisions.keys().copied().collect(),
            prepared: state.locks.holders().copied().collect(),
        })
    }

    /// Adds queued marks to an entry. They must come before all that changes rows, including the shard clock.
    pub(super) fn add_marks(&mut self, entry_builder: &mut EntryBuilder, waiters: &mut Waiters) {
        if std::mem::take(&mut self.marks.is_marking)
            && let Some(job) = self.queue.pop_front_if(|job| job.kind == WriteKind::Marks)
        {
            entry_builder.add(job.kind, &job.head, &job.tail);
            self.queued_bytes -= job.head.len();
            waiters.push(job.waiter);
        }
    }

    /// Queues the removal of expired marks, and requests the next mark of a history. Returns whether the shard has work.
    pub(super) fn check_marks(&mut self, now: u64, round: &mut Round) -> bool {
        if now < self.marks.check_at || !self.replica.leads() {
            return self.marks.hold.is_some();
        }
        self.marks.check_at = now + CHECK_EVERY;
        let (due_ms, has_history) = {
            let marks = &self.replica_view.view.read().state.marks;
            (marks.due_ms(), marks.setting().keep_ms > 0)
        };
        if has_history {
            round.recovery_tasks.push(RecoveryTask::RecordHistory(self.replica_view.shard));
        }
        if due_ms.is_some_and(|due_ms| self.replica_view.term().is_some() && due_ms <= self.log_time(now))
            && let Ok(head) = codec::encode(&MarkChange::Remove(vec![]))
        {
            let waiter = Waiter { deadline: now + CHECK_EVERY, ..Waiter::none() };
            self.enqueue(WriteJob { kind: WriteKind::Marks, head: head.into(), tail: Bytes::new(), waiter });
        }
        self.marks.hold.is_some()
    }

    /// Returns whether the shard should be flushed, because redb keeps old rows until the removal of their marks is flushed.
    pub fn has_unflushed_removals(&mut self, now: u64) -> bool {
        if self.unflushed_since.is_none() || now < self.marks.flush_at {
            return false;
        }
        let view = self.replica_view.view.read();
        let is_due = view.state.marks.removals() != self.marks.flushed_removals && view.base.has_history();
        self.marks.flush_at = now + if is_due { FLUSH_EVERY } else { CHECK_EVERY };
        is_due
    }
}
