//! Marks: the revisions at which a shard's rows can be read besides the current one. They are part of the replicated state. Pure.

use serde::{Deserialize, Serialize};
use shkv_proto::SnapshotId;
use shkv_proto::limits::SNAPSHOT_AGE_MS_MAX;
use shkv_proto::message::HistorySetting;
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of marks of a history. Thinning keeps their number far below; this bounds it if requests to thin them are lost.
const HISTORY_MARKS_MAX: usize = 8_192;
/// A mark of the history is thinned if its age is this many times the interval between its neighbours.
const AGE_PER_INTERVAL: u64 = 128;

/// The state of a shard at one moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mark {
    /// The shard's revision.
    pub revision: u64,
    /// The shard clock, by which rows have expired at this mark.
    pub clock_ms: u64,
    /// [`ShardState::version_min`](super::shard_state::ShardState::version_min).
    pub version_min: u64,
    /// Time of day by the coordinator's clock. It is only a label, and the same in all shards.
    pub unix_ms: u64,
    /// Log time at which the mark was created.
    pub created_ms: u64,
}

/// The marks of a shard. All times are log times.
///
/// # Invariants
/// * `history` is in order of creation, and empty without a history setting.
/// * `due_ms` is the earliest time at which a mark expires.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Marks {
    /// The marks of snapshots, each with the time at which it expires.
    snapshots: BTreeMap<SnapshotId, (Mark, u64)>,
    history: VecDeque<(SnapshotId, Mark)>,
    setting: HistorySetting,
    /// The revision after which the history has all changes.
    changes_after: u64,
    /// Number of marks that were removed so far. The end of a history counts as one more.
    removals: u64,
    due_ms: Option<u64>,
}

/// What a flush must keep besides the current rows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Retention {
    /// The revisions of the marks, ascending and without duplicates.
    pub revisions: Vec<u64>,
    /// [`Marks::changes_after`].
    pub changes_after: Option<u64>,
    /// [`Marks::removals`].
    pub removals: u64,
}

impl Retention {
    /// Returns whether nothing must be kept.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.revisions.is_empty() && self.changes_after.is_none()
    }

    /// Returns whether a mark shows a row that was written at `version` and replaced at `until`.
    #[must_use]
    pub fn needs(&self, version: u64, until: u64) -> bool {
        let next = self.revisions.partition_point(|revision| *revision < version);
        self.revisions.get(next).is_some_and(|revision| *revision < until)
    }
}

impl Marks {
    /// Returns the mark of a snapshot.
    #[must_use]
    pub fn snapshot(&self, id: SnapshotId) -> Option<Mark> {
        self.snapshots.get(&id).map(|(mark, _)| *mark)
    }

    /// Returns the number of snapshots.
    #[must_use]
    pub fn snapshot_count(&self) -> usize {
        self.snapshots.len()
    }

    /// Iterates over the snapshots, each with its mark and the time at which it expires.
    pub fn snapshots(&self) -> impl Iterator<Item = (SnapshotId, Mark, u64)> {
        self.snapshots.iter().map(|(id, (mark, expires_ms))| (*id, *mark, *expires_ms))
    }

    /// Returns the marks of the history, oldest first.
    #[must_use]
    pub fn history(&self) -> &VecDeque<(SnapshotId, Mark)> {
        &self.history
    }

    /// Returns the history setting.
    #[must_use]
    pub fn setting(&self) -> HistorySetting {
        self.setting
    }

    /// Returns the revision after which the history has all changes; `None` without a history.
    #[must_use]
    pub fn changes_after(&self) -> Option<u64> {
        (self.setting.keep_ms > 0).then_some(self.changes_after)
    }

    /// Returns a number that grows whenever old rows or changes may have become unneeded.
    #[must_use]
    pub fn removals(&self) -> u64 {
        self.removals
    }

    /// Returns the log time at which the next mark expires.
    #[must_use]
    pub fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    fn revisions(&self) -> impl Iterator<Item = u64> {
        let snapshots = self.snapshots.values().map(|(mark, _)| mark.revision);
        snapshots.chain(self.history.iter().map(|(_, mark)| mark.revision))
    }

    /// Returns the lowest version that no mark shows.
    #[must_use]
    pub fn first_unmarked(&self) -> u64 {
        self.revisions().max().map_or(0, |revision| revision + 1)
    }

    /// Returns what a flush must keep for these marks.
    #[must_use]
    pub fn retention(&self) -> Retention {
        let mut revisions: Vec<u64> = self.revisions().collect();
        revisions.sort_unstable();
        revisions.dedup();
        Retention { revisions, changes_after: self.changes_after(), removals: self.removals }
    }

    /// Adds the mark of a snapshot, which expires `keep_ms` after its creation.
    pub fn add_snapshot(&mut self, id: SnapshotId, mark: Mark, keep_ms: u32) {
        self.snapshots.insert(id, (mark, mark.created_ms + u64::from(keep_ms.min(SNAPSHOT_AGE_MS_MAX))));
        self.update_due();
    }

    /// Keeps a snapshot until `until_ms`, but not beyond its maximum age. Returns whether it exists.
    pub fn renew(&mut self, id: SnapshotId, until_ms: u64) -> bool {
        let Some((mark, expires_ms)) = self.snapshots.get_mut(&id) else { return false };
        *expires_ms = until_ms.min(mark.created_ms + u64::from(SNAPSHOT_AGE_MS_MAX)).max(*expires_ms);
        self.update_due();
        true
    }

    /// Adds a mark to the history, if the shard keeps one.
    pub fn add_to_history(&mut self, id: SnapshotId, mark: Mark) {
        if self.setting.keep_ms > 0 {
            self.history.push_back((id, mark));
            self.remove(&[], 0);
        }
    }

    /// Removes the marks with these ids, and those that have expired at `now_ms`.
    pub fn remove(&mut self, ids: &[SnapshotId], now_ms: u64) {
        let before = self.snapshots.len() + self.history.len();
        self.snapshots.retain(|id, (_, expires_ms)| *expires_ms > now_ms && !ids.contains(id));
        self.history.retain(|(id, _)| !ids.contains(id));
        while self.history.len() > HISTORY_MARKS_MAX || self.history_due_ms().is_some_and(|due_ms| due_ms <= now_ms) {
            self.history.pop_front();
            self.restart_changes_at(self.history.front().map_or(0, |(_, mark)| mark.revision));
        }
        self.removals += (before - self.snapshots.len() - self.history.len()) as u64;
        self.update_due();
    }

    /// Replaces the history setting if `setting` is newer. `revision` is the shard's revision.
    pub fn set_history(&mut self, setting: HistorySetting, revision: u64) {
        if setting <= self.setting {
            return;
        }
        if self.setting.keep_ms == 0 {
            self.restart_changes_at(revision);
        } else if setting.keep_ms == 0 {
            self.removals += self.history.drain(..).count() as u64 + 1;
        }
        self.setting = setting;
        self.update_due();
    }

    /// Records that the history lacks changes up to `revision`.
    pub fn restart_changes_at(&mut self, revision: u64) {
        self.changes_after = self.changes_after.max(revision);
    }

    /// Returns marks of the history that can be removed, so that their number grows only with the logarithm of its length.
    #[must_use]
    pub fn thinned(&self, now_ms: u64) -> Vec<SnapshotId> {
        let mut thinned = Vec::new();
        let mut kept_ms = self.history.front().map_or(0, |(_, mark)| mark.created_ms);
        for ((id, mark), (_, next)) in self.history.iter().skip(1).zip(self.history.iter().skip(2)) {
            if (next.created_ms - kept_ms) * AGE_PER_INTERVAL <= now_ms.saturating_sub(next.created_ms) {
                thinned.push(*id);
            } else {
                kept_ms = mark.created_ms;
            }
        }
        thinned
    }

    /// Returns when the oldest mark of the history expires. It stands for all times up to the next mark, so it depends on that one's age.
    fn history_due_ms(&self) -> Option<u64> {
        self.history.get(1).map(|(_, next)| next.created_ms.saturating_add(self.setting.keep_ms))
    }

    fn update_due(&mut self) {
        self.due_ms = self.snapshots.values().map(|(_, expires_ms)| *expires_ms).chain(self.history_due_ms()).min();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::limits::HISTORY_MS_MAX;

    fn mark(revision: u64, created_ms: u64) -> Mark {
        Mark { revision, clock_ms: 0, version_min: 0, unix_ms: created_ms, created_ms }
    }

    fn with_history(keep_ms: u64) -> Marks {
        let mut marks = Marks::default();
        marks.set_history(HistorySetting { number: 1, keep_ms }, 3);
        marks
    }

    #[test]
    fn snapshot_expires_unless_renewed_within_its_age() {
        let (mut marks, id) = (Marks::default(), SnapshotId(1));
        marks.add_snapshot(id, mark(7, 100), 50);
        assert_eq!((marks.due_ms(), marks.first_unmarked()), (Some(150), 8));
        assert!(marks.renew(id, 120) && marks.due_ms() == Some(150), "a renewal never shortens the time");
        assert!(marks.renew(id, u64::MAX));
        let end_ms = 100 + u64::from(SNAPSHOT_AGE_MS_MAX);
        marks.remove(&[], end_ms - 1);
        assert!(marks.snapshot(id).is_some());
        marks.remove(&[], end_ms);
        assert!(!marks.renew(id, u64::MAX) && marks.retention().is_empty() && marks.first_unmarked() == 0);
    }

    #[test]
    fn history_keeps_the_state_at_its_start() {
        let mut marks = with_history(1_000);
        marks.add_to_history(SnapshotId(1), mark(5, 0));
        assert_eq!(marks.due_ms(), None, "the last mark never expires");
        marks.add_to_history(SnapshotId(2), mark(9, 9_000));
        marks.remove(&[], 9_999);
        assert_eq!((marks.history().len(), marks.changes_after()), (2, Some(3)));
        marks.remove(&[], 10_000);
        assert_eq!((marks.retention().revisions, marks.changes_after()), (vec![9], Some(9)));
        marks.set_history(HistorySetting { number: 0, keep_ms: 0 }, 9);
        assert_eq!(marks.history().len(), 1, "an older setting has no effect");
        marks.set_history(HistorySetting { number: 2, keep_ms: 0 }, 9);
        assert!(marks.retention().is_empty());
    }

    #[test]
    fn thinning_bounds_number_and_distance_of_marks() {
        let mut marks = with_history(HISTORY_MS_MAX);
        let end_ms = 3_000_000;
        for now_ms in (0..=end_ms).step_by(1_000) {
            marks.add_to_history(SnapshotId(now_ms), mark(now_ms, now_ms));
            marks.remove(&marks.thinned(now_ms), now_ms);
        }
        let times: Vec<u64> = marks.history().iter().map(|(_, mark)| mark.created_ms).collect();
        assert!(times.len() < 1_000 && times[0] == 0, "{} marks", times.len());
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] <= ((end_ms - pair[1]) / AGE_PER_INTERVAL).max(1_000)));
    }
}
