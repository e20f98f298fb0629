//! The work of the flusher between its jobs: carries out what the [policy](super::policy) decides, and rests after each
//! step, so that other threads can use the disk.

use super::FlusherThread;
use super::policy::{self, QUIET_AFTER, Task, UpkeepState, Urgency};
use crate::clock::Clock;
use crate::disk::space::{Purpose, Reservation};
use crate::rows::store::{FLUSHED_FACTOR, RewriteProgress, StepSpace, StoreError, UnusedSpace};
#[cfg(debug_assertions)]
use crate::testing::faults::{Point, reached};
use crate::testing::idle_times::idle_time;
use crate::thread_timer::ThreadTimer;
use std::collections::BTreeMap;
use std::time::Duration;

/// Interval at which an idle flusher checks the disk and the file.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Interval at which the unused space is estimated.
const ESTIMATE_EVERY: Duration = Duration::from_secs(2);
/// The least pause in a simulation, whose time passes only in pauses.
const SIMULATED_PAUSE: Duration = Duration::from_millis(20);
/// Time since the last flush after which all steps are quick.
const QUICK_AFTER: Duration = Duration::from_secs(10);
/// The rest after a step as a percentage of its duration: for work that can wait, for needed work while flushes are
/// frequent, and for quick steps.
const SLOW_REST_PERCENT: u32 = 900;
const BUSY_REST_PERCENT: u32 = 100;
const QUICK_REST_PERCENT: u32 = 25;
/// An optional step also rests this multiple of the time that it has waited for a processor, up to a limit. So it takes
/// a few percent of a busy machine, whose reads lose less by the run than they would by its compaction.
const CONTENDED_REST_FACTOR: u32 = 8;
const CONTENDED_REST_MAX: Duration = Duration::from_secs(2);
/// A step takes at most this fraction of the free space, but needs [`STEP_BYTES_MIN`].
const STEP_DIVISOR: u64 = 6;
const STEP_BYTES_MIN: u64 = 128 << 10;
/// Number of steps after which they are made durable, so that the pages that they have freed are reused.
const UNSYNCED_STEPS_MAX: u64 = 8;
/// Time since the last flush after which the space that flushes need is returned, too.
const IDLE_AFTER: Duration = Duration::from_secs(45);
/// Time between two rewrites of the file; after a failed one, [`RETRY_FACTOR`] times as long.
const REWRITE_PAUSE: Duration = Duration::from_secs(10);
const RETRY_FACTOR: u32 = 6;

/// The state of the work between jobs. Times are read from `clock`.
pub(super) struct Upkeep {
    clock: Clock,
    flushed_at: Duration,
    /// The earliest times for the next step, for an estimate, and for a rewrite.
    step_at: Duration,
    estimate_at: Duration,
    rewrite_at: Duration,
    /// `None` until the first estimate.
    unused: Option<UnusedSpace>,
    /// Whether the last rewrite was impossible, so that free pages are returned instead.
    cannot_rewrite: bool,
    /// See [`UpkeepState::has_replaced_pages`].
    pub(super) has_replaced_pages: bool,
    pub(super) step_pages: StepPages,
}

/// What the pages that the last step has replaced wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StepPages {
    Sync,
    /// The end of older read snapshots, and then a commit.
    Readers,
    Nothing,
}

/// A step with its space.
pub(super) struct PlannedStep {
    pub(super) task: Task,
    pub(super) urgency: Urgency,
    space: StepSpace,
    room: Option<Purpose>,
    reservation: Option<Reservation>,
}

impl Upkeep {
    pub(super) fn new() -> Self {
        Self {
            clock: Clock::start(),
            flushed_at: Duration::ZERO,
            step_at: Duration::ZERO,
            estimate_at: Duration::ZERO,
            rewrite_at: QUIET_AFTER,
            unused: None,
            cannot_rewrite: false,
            has_replaced_pages: true,
            step_pages: StepPages::Sync,
        }
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(self.clock.now())
    }
}

impl FlusherThread {
    /// Records a flush. A small one postpones no work: an idle node may flush each write of the system shard.
    pub(super) fn note_flush(&mut self, bytes: u64) {
        if bytes >= self.store.limits().step_bytes as u64 {
            self.upkeep.flushed_at = self.upkeep.now();
        }
        if !self.store.history().is_trimmed() || !self.space.admits(Purpose::Optional) {
            self.upkeep.step_at = Duration::ZERO;
        }
    }

    /// Returns the time until [`FlusherThread::keep_up`] is due while the queue is empty.
    pub(super) fn pause(&self) -> Duration {
        let least = if shkv_net::platform::is_simulated() { SIMULATED_PAUSE } else { Duration::ZERO };
        self.upkeep.step_at.saturating_sub(self.upkeep.now()).clamp(least, CHECK_EVERY)
    }

    /// Takes the next step, if it is due.
    pub(super) async fn keep_up(&mut self) -> Result<(), StoreError> {
        if self.upkeep.now() >= self.upkeep.estimate_at {
            self.estimate_unused()?;
        }
        let started = self.upkeep.now();
        if started < self.upkeep.step_at {
            return Ok(());
        }
        // Jobs must not wait for readers in the place of a step.
        let Some(step) = self.plan_step().filter(|step| step.task != Task::WaitForReaders) else {
            self.upkeep.step_at = started + CHECK_EVERY;
            return Ok(());
        };
        let percent = match step.urgency {
            Urgency::Pressing | Urgency::Blocking => 0,
            _ if started - self.upkeep.flushed_at >= QUICK_AFTER => QUICK_REST_PERCENT,
            Urgency::Needed => BUSY_REST_PERCENT,
            Urgency::Optional | Urgency::Useful => SLOW_REST_PERCENT,
        };
        let timer = (step.urgency == Urgency::Optional).then(ThreadTimer::start);
        self.take_step(step).await?;
        let contended = timer.map_or(Duration::ZERO, |timer| timer.waited() * CONTENDED_REST_FACTOR);
        let now = self.upkeep.now();
        self.upkeep.step_at = now + (now - started) * percent / 100 + contended.min(CONTENDED_REST_MAX);
        Ok(())
    }

    /// Returns the disk space of the next step.
    pub(super) fn step_bytes(&self) -> u64 {
        (self.space.last_free_bytes() / STEP_DIVISOR).max(STEP_BYTES_MIN).min(self.store.limits().step_disk_bytes)
    }

    /// Returns the bytes of free pages that the file system should get back.
    pub(super) fn wanted_bytes(&self) -> u64 {
        let wants_all = self.upkeep.cannot_rewrite && self.space.redb_space().returnable_bytes() > 0;
        if wants_all || self.store.limits().is_arbitrary { u64::MAX } else { self.space.wanted_bytes() }
    }

    /// Reserves the space of a step, and decides what to use it for.
    pub(super) fn plan_step(&self) -> Option<PlannedStep> {
        self.drop_unused_rows();
        self.space.refresh();
        let disk_bytes = self.step_bytes();
        let bytes = disk_bytes + self.store.small_write_bytes_max();
        let purposes = [Purpose::Optional, Purpose::Grow, Purpose::Copy, Purpose::Maintain, Purpose::Free];
        let (room, reservation) =
            purposes.into_iter().find_map(|it| Some((it, self.space.reserve(it, bytes)?))).unzip();
        self.store.save_space(room != Some(Purpose::Optional));
        let state = UpkeepState {
            is_step_unreleased: self.upkeep.step_pages != StepPages::Nothing,
            room,
            can_commit: room.is_some() || self.reserve(Purpose::Free, 0).is_some(),
            wants_pages: self.wanted_bytes() > 0,
            has_free_pages: self.store.may_return_pages(),
            has_replaced_pages: self.upkeep.has_replaced_pages || self.upkeep.step_pages != StepPages::Nothing,
            pinned_syncs: self.store.pinned_syncs(),
            has_dropped_tables: !self.store.has_no_dropped_tables(),
            has_old_history: !self.store.history().is_trimmed(),
            is_history_behind: self.store.history().is_behind(),
            is_rewriting: self.store.is_rewriting(),
            can_free_replaced_file: self.store.can_free_replaced_file(),
            quiet: self.upkeep.now() - self.upkeep.flushed_at,
            trees: self.store.trees(),
        };
        self.space.set_freeing(policy::is_freeing(&state));
        let (task, urgency) = policy::decide(&state)?;
        let edge_bytes = self.space.last_free_bytes().saturating_sub(bytes) / 2; // the log continues to grow
        Some(PlannedStep { task, urgency, space: StepSpace { disk_bytes, edge_bytes }, room, reservation })
    }

    pub(super) async fn take_step(&mut self, step: PlannedStep) -> Result<(), StoreError> {
        let PlannedStep { task, space, room, reservation: _reservation, .. } = step;
        let disk_bytes = space.disk_bytes;
        tracing::debug!(?task, disk_bytes, free = self.space.last_free_bytes(), "takes a step");
        let replaces_pages = matches!(task, Task::RemoveDropped | Task::TrimHistory | Task::Compact(..));
        if replaces_pages {
            self.upkeep.has_replaced_pages = true;
            self.upkeep.step_pages = StepPages::Sync;
        }
        match task {
            Task::ReturnPages => self.store.return_pages(self.wanted_bytes()),
            Task::ReleasePages => self.release_pages().await?,
            Task::WaitForReaders => {
                self.renew_snapshots(&[], BTreeMap::new())?; // a replica that was being created has missed them
                self.wait_for_readers().await;
            }
            Task::RemoveDropped => self.store.remove_dropped()?,
            Task::TrimHistory => {
                self.store.trim_history(disk_bytes)?;
                // On a low disk, the trim's space must come back first. Otherwise all history would be evicted.
                if self.space.admits(Purpose::Optional) {
                    self.limit_history();
                }
                self.renew_snapshots(&[], BTreeMap::new())?;
            }
            Task::Rewrite => self.rewrite_step()?,
            Task::FreeReplacedFile => drop(self.store.free_replaced_file()),
            Task::Compact(tree, step) => {
                let has_ended_table = self.store.compact(tree, &step, space)?;
                if has_ended_table || self.store.unsynced_bytes_max() >= UNSYNCED_STEPS_MAX * disk_bytes {
                    self.store.sync_steps()?;
                    self.renew_snapshots(&[], BTreeMap::new())?;
                    if self.store.pinned_syncs() == 1 && self.wanted_bytes() > 0 {
                        self.wait_for_readers().await;
                    }
                }
            }
        }
        // The commit uses the step's reservation. A new one could be refused, and only the commit brings space back.
        if replaces_pages && room == Some(Purpose::Free) {
            self.release_pages().await?;
        }
        Ok(())
    }

    /// Updates the report of the unused space, and starts a rewrite if that is worth its cost.
    fn estimate_unused(&mut self) -> Result<(), StoreError> {
        let now = self.upkeep.now();
        self.upkeep.estimate_at = now + ESTIMATE_EVERY;
        self.store.balance_caches();
        let usage = self.store.usage()?;
        let unused = self.upkeep.unused.get_or_insert_with(|| UnusedSpace::new(usage, false));
        let returnable_bytes = unused.returnable_bytes(usage, now - self.upkeep.flushed_at >= idle_time(IDLE_AFTER));
        // Copy-on-write can be disabled only for a new file. If that has failed once, it would fail again.
        let needs_new_file = !unused.is_rewritten() && self.store.is_copy_on_write();
        self.space.redb_space().record_usage(usage.disk_bytes, returnable_bytes);
        if self.store.has_replaced_file() || self.store.pinned_syncs() > 0 {
            self.renew_snapshots(&[], BTreeMap::new())?; // a replica that was being created has missed them
        }

        let Some(used_bytes) = usage.used_bytes else { return Ok(()) };
        let is_wanted = returnable_bytes > 0 || needs_new_file || self.store.limits().is_arbitrary;
        let is_busy =
            self.store.is_rewriting() || self.store.has_replaced_file() || !self.store.has_no_dropped_tables();
        if is_wanted && now >= self.upkeep.rewrite_at && !is_busy {
            self.upkeep.cannot_rewrite = true;
            if self.reserve(Purpose::Optional, used_bytes + used_bytes / 4).is_some() {
                tracing::debug!(usage.disk_bytes, used_bytes, "rewrites the file of the rows");
                self.upkeep.rewrite_at = now + REWRITE_PAUSE * RETRY_FACTOR;
                self.upkeep.cannot_rewrite = !self.store.begin_rewrite(self.space.data_dir.rows());
            }
        }
        Ok(())
    }

    fn rewrite_step(&mut self) -> Result<(), StoreError> {
        loop {
            let reservation = self.reserve(Purpose::Optional, FLUSHED_FACTOR * self.store.limits().copied_bytes as u64);
            if reservation.is_none() {
                self.store.abort_rewrite("the disk has no room for a copy of the rows");
            }
            let progress = self.store.rewrite_step()?;
            #[cfg(debug_assertions)]
            if reached(if progress == RewriteProgress::Complete { Point::FileReplaced } else { Point::FileCopied }) {
                return Err(StoreError::stopped());
            }
            match progress {
                RewriteProgress::Behind => {}
                RewriteProgress::Copying => return Ok(()),
                RewriteProgress::Failed => {
                    self.upkeep.cannot_rewrite = true;
                    self.upkeep.rewrite_at = self.upkeep.now() + REWRITE_PAUSE * RETRY_FACTOR;
                    return Ok(());
                }
                RewriteProgress::Complete => break,
            }
        }
        let usage = self.store.usage()?;
        let bytes_before = self.space.redb_space().disk_bytes();
        tracing::info!(bytes_before, bytes = usage.disk_bytes, "returned unused space of the rows");
        self.space.redb_space().record_usage(usage.disk_bytes, 0);
        self.upkeep.unused = Some(UnusedSpace::new(usage, true));
        self.upkeep.rewrite_at = self.upkeep.now() + idle_time(REWRITE_PAUSE);
        self.renew_snapshots(&[], BTreeMap::new())
    }
}
