//! Keeps an owner's memtables small enough for the disk, so that their flush gets its reservation.
//!
//! Above the budget, shards neither propose nor apply entries until a flush has ended. So deletes cannot outrun the flush
//! that frees their space, not even when a start applies the log again.
//!
//! One large entry, or another program that fills the disk, can still leave a memtable that does not fit. Its shard is
//! *stalled*: the rows stay in memory, where deletes can remove them, and once the margin is released, the budget
//! does not apply to it.

use super::disk_state::{RefusedEntries, SentEntries, Stalls};
use super::{Owner, Shard};
use crate::admission::effect_of_entry;
use crate::disk::space::{DiskSpace, FlushStall, Purpose, Reservation};
use crate::rows::store::{FLUSHED_FACTOR, flush_bytes_max, rough_flush_bytes_max};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_net::distance::PeerTime;
use shkv_proto::ShardId;
use shkv_proto::message::{Effect, RaftMessage};
use std::sync::Arc;
use std::time::Duration;

/// A flush, the next one and their log may each take this fraction of the free space.
const FREE_SPACE_DIVISOR: u64 = 3;
/// Etcd events of up to this fraction of a flush are written like other rows, so that the log is released.
const SMALL_EVENTS_DIVISOR: usize = 16;
/// Time after which a full follower accepts entries that its leader cannot commit without it. After a second, clients
/// would retry their requests, and a leadership transfer to this follower would fail.
const NEEDED_AFTER: PeerTime = PeerTime::new(Duration::from_millis(400), 3);
/// Time in nanoseconds after which a follower applies its entries before it accepts more, so that its log stays bounded.
const UNFINISHED_TIME_MAX: u64 = 1_000_000_000;
/// Time in nanoseconds without progress after which a low disk keeps no log for a follower.
const FOLLOWER_WAIT_MAX: u64 = 10_000_000_000;

impl Owner {
    /// Keeps the log for followers that make progress, although a low disk retains none. Their disks are probably as low,
    /// so a snapshot would not fit.
    pub(super) fn hold_log_for_followers(&mut self, now: u64) {
        let is_needed = !self.shared.space.admits(Purpose::Optional) && self.shared.space.admits(Purpose::Copy);
        for (number, Shard { replica, follower_log: log, .. }) in self.shards.iter_mut() {
            if !is_needed || !replica.leads() {
                log.hold = None;
                continue;
            }
            let index = replica.needed_by_followers();
            let has_advanced = std::mem::replace(&mut log.index, index) != index;
            if has_advanced || index >= replica.committed() {
                log.progressed_at = now;
            }
            let is_useful = now - log.progressed_at < FOLLOWER_WAIT_MAX && index + 1 >= replica.log_bounds().0;
            let unchanged = log.hold.take().filter(|_| !has_advanced);
            log.hold =
                is_useful.then(|| unchanged.unwrap_or_else(|| self.shared.flusher.hold_log(ShardId(number), index)));
        }
    }

    /// Returns the bytes of log after which the disk requires a flush.
    pub(super) fn unflushed_log_bytes_max(&self) -> u64 {
        self.share.of(self.shared.space.last_free_bytes() / FREE_SPACE_DIVISOR)
    }

    /// Returns by how many bytes the memtables may grow before a flush; negative above the budget.
    pub(super) fn disk_budget_bytes(&self) -> isize {
        let bytes_max = self.shared.space.last_free_bytes() / FREE_SPACE_DIVISOR / FLUSHED_FACTOR;
        #[cfg(debug_assertions)]
        let bytes_max = if planted(Bug::ApplyOutrunsDisk) { u64::from(u32::MAX) } else { bytes_max };
        self.share.of(bytes_max) as isize - self.active_bytes.saturating_sub(self.stalls.bytes) as isize
    }

    /// Reports the space of a flush of the memtables, which the margin keeps from other programs.
    pub(super) fn report_unflushed(&mut self) {
        let bytes = FLUSHED_FACTOR * self.memory_bytes() as u64;
        let before = std::mem::replace(&mut self.reported_flush_bytes, bytes);
        if bytes != before {
            self.shared.space.count_unflushed(before, bytes);
        }
    }

    /// Updates what is derived from the stalled shards.
    pub(super) fn update_stalls(&mut self) {
        let Stalls { shards, bytes, has_events, report, .. } = &mut self.stalls;
        *bytes = 0;
        *has_events = false;
        shards.retain(|number| {
            let Some(shard) = self.shards.get(*number).filter(|it| it.unflushed_since.is_some()) else { return false };
            let view = shard.replica_view.view.read();
            *bytes += view.active.bytes();
            *has_events |= view.state.etcd.is_some();
            true
        });
        *report = shards.first().map(|_| report.take().unwrap_or_else(|| FlushStall::begin(&self.shared.space)));
    }

    /// Compacts stalled etcd keyspaces once they exceed the memtables, or the log that they retain has used up the margin.
    pub(super) fn free_stalled_events(&mut self) {
        let is_urgent = self.active_bytes > self.table_bytes_max() || !self.shared.space.admits(Purpose::Maintain);
        #[cfg(debug_assertions)]
        let is_urgent = is_urgent && !planted(Bug::EtcdHistoryKept);
        for number in self.stalls.shards.iter().filter(|_| is_urgent) {
            self.shards.get_mut(*number).into_iter().for_each(Shard::start_history_release);
        }
    }

    /// Returns whether the disk can take these entries of a leader, which sends dropped ones again.
    pub(super) fn has_disk_for<'a>(
        &mut self,
        sent: SentEntries,
        mut data: impl Iterator<Item = &'a [u8]>,
        now: u64,
    ) -> bool {
        let is_above_budget = self.stalls.budget_of(sent.shard, self.disk_budget_bytes(), &self.shared.space) < 0;
        let Some(shard) = self.shards.get_mut(sent.shard) else { return true };
        let is_outrun = shard.unfinished_since.is_some_and(|since| now >= since + UNFINISHED_TIME_MAX);
        if (is_above_budget || is_outrun) && shard.replica.has_unapplied_commits() {
            return false;
        }
        let fits = |entry| match effect_of_entry(entry) {
            Effect::Frees => true,
            // A leader that has its margin limits renewals only while it needs this follower.
            Effect::Maintains => self.shared.space.bytes_beyond_deletes() > 0,
            Effect::Grows => false,
        };
        if self.shared.space.admits(Purpose::Maintain) || sent.shard == ShardId::SYSTEM.0 || data.all(fits) {
            return true;
        }
        // The leader has more space. But if a majority is full, its last puts must be committed before any delete can be.
        let earlier = shard.refused.filter(|refused| refused.commit == sent.commit);
        let refused = earlier.unwrap_or(RefusedEntries { commit: sent.commit, since: now });
        shard.refused = (sent.last_index > sent.commit).then_some(refused);
        shard.refused.is_some() && now >= refused.since + NEEDED_AFTER.get_ns()
    }
}

impl Shard {
    /// Records the space that a follower reports to this leader, if the message has a report.
    pub(super) fn record_space(&mut self, message: &RaftMessage, space: &Arc<DiskSpace>, now: u64) {
        if self.full_followers.needs(message) {
            let bytes = self.full_followers.apply(message, &self.replica, &self.meta.state.voters, space, now);
            self.replica_view.set_follower_bytes(bytes);
        }
    }

    /// Reserves the space of a flush of the active memtable. `unit_bytes` is the least size of a usual flush.
    pub(super) fn reserve_flush(&self, space: &Arc<DiskSpace>, unit_bytes: usize) -> Option<Reservation> {
        let view = self.replica_view.view.read();
        // No admission limits etcd events, because they come from deletes.
        let has_events = view.state.etcd.as_ref().is_some_and(|state| state.has_history())
            && view.active.flushed_bytes() > unit_bytes / SMALL_EVENTS_DIVISOR;
        let purpose = if has_events { Purpose::Copy } else { Purpose::Flush };
        let reserve = |bytes: u64| space.reserve(purpose, bytes + 2 * view.base.shard_state().len() as u64);
        reserve(rough_flush_bytes_max(&view.active)).or_else(|| reserve(flush_bytes_max(&view.active)))
    }
}
