//! Gets the disk space of a job: takes the steps that must precede it, and waits for its reservation.

use super::policy::{Task, Urgency};
use super::upkeep::StepPages;
use super::{FlusherThread, sleep};
use crate::disk::margin::NO_SPACE_RETRY;
use crate::disk::space::{FlushStall, Purpose, Reservation};
use crate::rows::store::StoreError;
use std::collections::BTreeMap;
use std::time::Duration;

/// Interval and number of the checks in one wait for the end of old read snapshots.
const PINNED_CHECK_EVERY: Duration = Duration::from_millis(1);
const PINNED_CHECKS: u32 = 50;
/// Number of those waits after which a job starts anyway, because a reader may itself wait for a job.
const PINNED_WAITS_MAX: u32 = 100;
/// Number of [pressing](Urgency::Pressing) steps that a job waits for.
const PRESSING_STEPS_MAX: u32 = 200;

impl FlusherThread {
    /// Reserves `bytes` of pages, their commit, and the pages of earlier transactions that are not in the file yet.
    pub(super) fn reserve(&self, purpose: Purpose, bytes: u64) -> Option<Reservation> {
        self.space.refresh();
        self.space.reserve(purpose, bytes.saturating_add(self.store.small_write_bytes_max()))
    }

    /// Waits until the disk has space for work that must be done. redb cannot be used after a failed write. If the node
    /// is stopping, returns [`StoreError::stopped`] instead: the log has everything that is not flushed.
    pub(super) async fn wait_for_space(&self, bytes: u64) -> Result<Reservation, StoreError> {
        let mut stall = None;
        loop {
            if let Some(reservation) = self.reserve(Purpose::Free, bytes) {
                return Ok(reservation);
            }
            if self.store.may_return_pages() {
                self.store.return_pages(u64::MAX);
                continue;
            }
            if self.space.is_stopping() {
                return Err(StoreError::stopped());
            }
            stall.get_or_insert_with(|| FlushStall::begin(&self.space));
            sleep(NO_SPACE_RETRY).await;
        }
    }

    /// Takes the steps that must precede a job that writes rows.
    pub(super) async fn make_room(&mut self) -> Result<(), StoreError> {
        let mut steps = 0;
        let mut waits = 0;
        while let Some(step) = self.plan_step().filter(|_| !self.space.is_stopping()) {
            steps += 1;
            waits = if step.task == Task::WaitForReaders { waits + 1 } else { 0 };
            let must_precede = match step.urgency {
                Urgency::Optional | Urgency::Useful | Urgency::Needed => false,
                Urgency::Pressing => steps <= PRESSING_STEPS_MAX && waits <= 1,
                Urgency::Blocking => waits <= PINNED_WAITS_MAX,
            };
            if !must_precede {
                break;
            }
            self.take_step(step).await?;
        }
        Ok(())
    }

    /// Makes the pages free that earlier transactions have replaced, unless a long read keeps them. redb frees them in
    /// the first commit after they are durable and no read snapshot has them.
    pub(super) async fn release_pages(&mut self) -> Result<(), StoreError> {
        // A second start would wait for newer readers, and among overlapping reads it would never end.
        if std::mem::replace(&mut self.upkeep.step_pages, StepPages::Readers) != StepPages::Readers {
            self.upkeep.has_replaced_pages = false;
            self.store.sync_steps()?;
            self.renew_snapshots(&[], BTreeMap::new())?;
            self.wait_for_readers().await;
        }
        if self.store.pinned_syncs() == 0 && self.reserve(Purpose::Free, 0).is_some() {
            self.store.sync()?;
            self.upkeep.step_pages = StepPages::Nothing;
        }
        Ok(())
    }

    /// Waits briefly for the end of the read snapshots from before the last sync of steps.
    pub(super) async fn wait_for_readers(&self) {
        for _ in 0..PINNED_CHECKS {
            self.drop_unused_rows();
            if self.store.pinned_syncs() == 0 || self.space.is_stopping() {
                return;
            }
            sleep(PINNED_CHECK_EVERY).await;
        }
    }

    pub(super) fn drop_unused_rows(&self) {
        let rows = std::mem::take(&mut *self.unused_rows.lock());
        drop(rows); // after the lock, for which owners must not wait
    }
}
