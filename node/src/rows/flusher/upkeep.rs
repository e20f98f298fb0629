//! The work of the flusher between its jobs: removes dropped tables and unneeded history, sweeps runs into their base,
//! and returns unused space. Each kind proceeds in short steps, so that no job waits long.

use super::FlusherThread;
use crate::clock::Clock;
use crate::rows::store::{Background, RewriteProgress, STEP_BYTES_MAX, SpaceSurvey, Store, StoreError, UnusedSpace};
#[cfg(debug_assertions)]
use crate::testing::faults::{Point, reached};
use crate::testing::idle_times::idle_time;
use crate::thread_timer::ThreadTimer;
use shkv_proto::ShardId;
use std::collections::BTreeMap;
use std::time::Duration;

/// After removing a part of the dropped tables, the thread waits this many times as long, and at least [`REST_MIN`], so
/// that other threads can use the disk. A new job ends the wait.
const REST_FACTOR: u32 = 3;
const REST_MIN: Duration = Duration::from_millis(20);
/// Interval at which an idle flusher checks the disk and the file.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Interval at which the unused space is estimated.
const ESTIMATE_EVERY: Duration = Duration::from_secs(2);

/// Time since the last flush after which runs are swept slowly, and quickly. While flushes are frequent, a sweep would
/// rewrite a page for each row, which runs are meant to avoid.
const SLOW_SWEEP_AFTER: Duration = Duration::from_secs(2);
const QUICK_SWEEP_AFTER: Duration = Duration::from_secs(10);
/// The rest after a step as a percentage of its duration: for slow sweeps, for urgent work while flushes are frequent,
/// and for all work once they have stopped.
const SLOW_REST_PERCENT: u32 = 900;
const BUSY_REST_PERCENT: u32 = 100;
const IDLE_REST_PERCENT: u32 = 25;
/// An optional sweep also rests this multiple of the time that it has waited for a processor, up to a limit. So it takes
/// a few percent of a busy machine, whose reads lose less by the run than they would by its sweep.
const CONTENDED_REST_FACTOR: u32 = 8;
const CONTENDED_REST_MAX: Duration = Duration::from_secs(2);
/// Bytes of steps after which they are made durable, so that the pages that they have freed are reused.
const UNSYNCED_BYTES_MAX: u64 = 8 * STEP_BYTES_MAX;
/// Time since the last flush after which the space that flushes need is returned, too.
const IDLE_AFTER: Duration = Duration::from_secs(45);
/// Time between two rewrites of the file; after a failed one, [`RETRY_FACTOR`] times as long.
const REWRITE_PAUSE: Duration = Duration::from_secs(10);
const RETRY_FACTOR: u32 = 6;

/// The state of the work between jobs. Times are read from `clock`.
pub(super) struct Upkeep {
    clock: Clock,
    /// Pause before the next part of the dropped tables while the queue is empty.
    rest: Duration,
    /// The measurement of the space that was unused at the start; `None` once it is complete.
    survey: Option<SpaceSurvey>,
    flushed_at: Duration,
    /// The earliest times for the next step of a sweep of runs or of a rewrite, for an estimate, and for a rewrite.
    step_at: Duration,
    estimate_at: Duration,
    rewrite_at: Duration,
    /// `None` until the first estimate.
    unused: Option<UnusedSpace>,
}

/// The pause after a step: a percentage of its duration, and a fixed part.
#[derive(Clone, Copy)]
struct Rest {
    percent: u32,
    extra: Duration,
}

impl Upkeep {
    pub(super) fn new(store: &Store) -> Self {
        Self {
            clock: Clock::start(),
            rest: REST_MIN,
            survey: Some(SpaceSurvey::begin(store.redb_space())),
            flushed_at: Duration::ZERO,
            step_at: Duration::ZERO,
            estimate_at: Duration::ZERO,
            rewrite_at: SLOW_SWEEP_AFTER,
            unused: None,
        }
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(self.clock.now())
    }
}

impl FlusherThread {
    /// Records a flush. A small one does not postpone sweeps: an idle node may flush each write of the system shard.
    pub(super) fn note_flush(&mut self, bytes: u64) {
        if bytes >= self.store.limits().step_bytes as u64 {
            self.upkeep.flushed_at = self.upkeep.now();
        }
    }

    /// Returns the time until [`FlusherThread::keep_up`] is due while the queue is empty.
    pub(super) fn pause(&self) -> Duration {
        // Simulated time passes only in pauses.
        let least = if self.store.limits().is_arbitrary { REST_MIN } else { Duration::ZERO };
        if self.upkeep.survey.is_some() && self.needs_survey() {
            return least;
        }
        let until_step = self.upkeep.step_at.checked_sub(self.upkeep.now());
        let until_step = until_step.unwrap_or(Duration::ZERO).max(least).min(CHECK_EVERY);
        if self.store.is_swept() { until_step } else { until_step.min(self.upkeep.rest) }
    }

    /// Takes the steps that are due.
    pub(super) fn keep_up(&mut self) -> Result<(), StoreError> {
        self.survey_step()?;
        if !self.store.is_swept() && !self.space.is_short_of(self.store.small_write_bytes_max()) {
            let started = self.upkeep.now();
            self.sweep_step()?;
            self.upkeep.rest = ((self.upkeep.now() - started) * REST_FACTOR).max(REST_MIN);
        }
        if self.upkeep.now() >= self.upkeep.estimate_at {
            self.estimate_unused()?;
        }
        let started = self.upkeep.now();
        if started >= self.upkeep.step_at {
            let rest = self.next_step()?;
            let now = self.upkeep.now();
            self.upkeep.step_at =
                now + rest.map_or(CHECK_EVERY, |rest| (now - started) * rest.percent / 100 + rest.extra);
        }
        Ok(())
    }

    /// Removes a part of the unneeded history and of the dropped tables.
    pub(super) fn sweep_step(&self) -> Result<(), StoreError> {
        if self.store.sweep_history()? {
            while self.store.history().is_behind() && self.store.sweep_history()? {}
            self.limit_history();
            self.renew_snapshots(&[], BTreeMap::new())?;
        }
        if self.store.has_no_dropped_tables() { Ok(()) } else { self.store.sweep() }
    }

    fn needs_survey(&self) -> bool {
        self.space.is_full() && !self.space.redb_space().is_fragmented()
    }

    /// Continues the measurement while its result is needed. Otherwise it starts again.
    fn survey_step(&mut self) -> Result<(), StoreError> {
        let is_needed = self.needs_survey();
        let Some(survey) = &mut self.upkeep.survey else { return Ok(()) };
        if !is_needed {
            *survey = SpaceSurvey::begin(self.store.redb_space());
        } else if self.store.survey_step(survey)? {
            self.upkeep.survey = None;
        }
        Ok(())
    }

    /// Takes a step of a rewrite or of a sweep of runs. Returns the rest that it earns; `None` if no step is due.
    fn next_step(&mut self) -> Result<Option<Rest>, StoreError> {
        let quiet = self.upkeep.now() - self.upkeep.flushed_at;
        let percent = |busy: u32| if quiet < QUICK_SWEEP_AFTER { busy } else { IDLE_REST_PERCENT };
        let rest = |busy: u32| Some(Rest { percent: percent(busy), extra: Duration::ZERO });
        if self.store.is_rewriting() {
            return self.rewrite_step().map(|()| rest(BUSY_REST_PERCENT));
        }
        if self.store.free_replaced_file() {
            return Ok(Some(Rest { percent: SLOW_REST_PERCENT, extra: Duration::ZERO }));
        }
        // No write waits for a sweep, so it leaves the emergency reserve to the log.
        let has_room = || !self.space.is_short_for_flush(0) && !self.space.is_short_of(STEP_BYTES_MAX);
        let is_quiet = quiet >= SLOW_SWEEP_AFTER;
        match self.store.background() {
            Some(_) if self.store.are_steps_pinned() => Ok(Some(Rest { percent: 0, extra: REST_MIN })),
            Some(Background::Urgent(shard)) if has_room() => {
                self.move_rows(shard, Store::sweep_runs).map(|()| rest(BUSY_REST_PERCENT))
            }
            Some(Background::Mergeable(shard)) if is_quiet && has_room() => {
                self.move_rows(shard, Store::merge_runs).map(|()| rest(SLOW_REST_PERCENT))
            }
            Some(Background::Optional(shard)) if is_quiet && has_room() => {
                let timer = ThreadTimer::start();
                self.move_rows(shard, Store::sweep_runs)?;
                let extra = (timer.waited() * CONTENDED_REST_FACTOR).min(CONTENDED_REST_MAX);
                Ok(Some(Rest { percent: percent(SLOW_REST_PERCENT), extra }))
            }
            Some(Background::Urgent(_) | Background::Mergeable(_) | Background::Optional(_)) | None => Ok(None),
        }
    }

    /// Takes a step that returns whether it was the last one for the shard.
    fn move_rows(
        &self,
        shard: ShardId,
        step: fn(&Store, ShardId) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        self.release_pages()?;
        let is_complete = step(&self.store, shard)?;
        if is_complete {
            tracing::debug!(%shard, "completed a merge or a sweep of all runs");
        }
        if is_complete || self.space.is_low() || self.store.unsynced_bytes_max() >= UNSYNCED_BYTES_MAX {
            self.store.sync_steps()?;
            self.renew_snapshots(&[], BTreeMap::new())?;
        }
        Ok(())
    }

    /// Updates the report of the unused space, and starts a rewrite if that is worth its cost.
    fn estimate_unused(&mut self) -> Result<(), StoreError> {
        let now = self.upkeep.now();
        self.upkeep.estimate_at = now + ESTIMATE_EVERY;
        let usage = self.store.usage()?;
        let unused = self.upkeep.unused.get_or_insert_with(|| UnusedSpace::new(usage, false));
        let returnable_bytes = unused.returnable_bytes(usage, now - self.upkeep.flushed_at >= idle_time(IDLE_AFTER));
        self.space.redb_space().record_usage(usage.disk_bytes, returnable_bytes);
        if self.store.has_replaced_file() {
            return self.renew_snapshots(&[], BTreeMap::new()); // a replica that was being created has missed them
        }

        if self.store.are_steps_pinned() {
            self.renew_snapshots(&[], BTreeMap::new())?; // for the same reason
        }

        let Some(used_bytes) = usage.used_bytes else { return Ok(()) };
        let is_wanted = returnable_bytes > 0 || self.store.limits().is_arbitrary;
        if is_wanted
            && now >= self.upkeep.rewrite_at
            && !self.store.is_rewriting()
            && self.store.has_no_dropped_tables()
        {
            // Gaps that were too small count again once half of the rows were deleted, or the disk has space.
            let space = self.space.redb_space();
            if !space.is_fragmented() || space.bytes() >= used_bytes || !space.is_low() {
                space.record_unused(returnable_bytes / 2); // the estimate may be too high
            }
            if self.space.has_room_for_copy(used_bytes + used_bytes / 4) {
                tracing::debug!(usage.disk_bytes, used_bytes, "rewrites the file of the rows");
                self.upkeep.rewrite_at = now + REWRITE_PAUSE * RETRY_FACTOR;
                self.store.begin_rewrite(self.space.data_dir.rows());
            }
        }
        Ok(())
    }

    fn rewrite_step(&mut self) -> Result<(), StoreError> {
        loop {
            if !self.space.has_room_for_copy(0) {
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
