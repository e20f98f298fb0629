//! Log entries that change a shard's [marks](crate::rows::marks). Pure.

use super::{Answer, AppliedWrite, BadEntry, Done, aborted};
use crate::rows::marks::Mark;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_proto::limits::{BACKUP_SNAPSHOTS_RESERVED, SNAPSHOTS_MAX};
use shkv_proto::message::{Failure, Finish, MarkChange, NewMarks, RefusalCode, WriteDone, snapshot_lost};
use shkv_proto::{Feature, SnapshotId, codec};

impl AppliedWrite<'_> {
    pub(super) fn change_marks(&mut self, head: &[u8]) -> Answer {
        let now_ms = self.view.state.log_time_ms;
        let result = match codec::decode(head).map_err(BadEntry::from)? {
            // The rows may have changed in another term.
            MarkChange::Add(new) if new.term != self.origin.term => return Ok(Err(aborted("the leader has changed"))),
            MarkChange::Add(new) => self.add_marks(&new)?,
            MarkChange::Renew { id, keep_ms } => {
                let exists = self.view.state.marks.renew(id, now_ms + u64::from(keep_ms));
                if exists { Ok(()) } else { Err(snapshot_lost()) }
            }
            MarkChange::Remove(ids) => {
                self.view.state.marks.remove(&ids, now_ms);
                Ok(())
            }
            MarkChange::Copy { from, id, keep_ms } => self.check_room(&[id]).and_then(|()| {
                let marks = &mut self.view.state.marks;
                let (_, mark) = *marks.history().iter().find(|(id, _)| *id == from).ok_or_else(snapshot_lost)?;
                marks.add_snapshot(id, Mark { created_ms: now_ms, ..mark }, keep_ms);
                Ok(())
            }),
            MarkChange::SetHistory(setting) => {
                self.view.state.marks.set_history(setting, self.view.revision);
                Ok(())
            }
        };
        self.view.active.keep_versions_below(self.view.state.marks.first_unmarked());
        Ok(result.map(|()| Done::Write(WriteDone { revision: self.view.revision, removed: 0 })).map_err(Into::into))
    }

    fn add_marks(&mut self, new: &NewMarks) -> Result<Result<(), Failure>, BadEntry> {
        for txn in &new.committed {
            #[cfg(debug_assertions)]
            if planted(Bug::MarkBeforeFinish) || planted(Bug::MomentInBatch) {
                break;
            }
            let _finished = self.finish(&codec::encode(&Finish { txn: *txn, commit: true })?)?;
        }
        let state = &mut self.view.state;
        state.marks.remove(&new.thinned, state.log_time_ms);
        let mark = Mark {
            revision: self.view.revision,
            clock_ms: state.clock_ms,
            version_min: state.version_min,
            unix_ms: new.unix_ms,
            created_ms: state.log_time_ms,
        };
        if let Err(failure) = self.check_room(&Vec::from_iter(new.snapshots.iter().map(|(id, _)| *id))) {
            return Ok(Err(failure));
        }
        let marks = &mut self.view.state.marks;
        new.snapshots.iter().for_each(|(id, keep_ms)| marks.add_snapshot(*id, mark, *keep_ms));
        new.history.into_iter().for_each(|id| marks.add_to_history(id, mark));
        Ok(Ok(()))
    }

    /// Checks that the shard may have these further snapshots.
    fn check_room(&self, ids: &[SnapshotId]) -> Result<(), Failure> {
        let state = &self.view.state;
        let has_reserve = state.rules.have(Feature::ReservedSnapshots) && ids.iter().all(|id| id.is_of_backup());
        let reserved = if has_reserve { BACKUP_SNAPSHOTS_RESERVED } else { 0 };
        if state.marks.snapshot_count() + ids.len() <= SNAPSHOTS_MAX + reserved {
            return Ok(());
        }
        let text = format!("a keyspace can have {SNAPSHOTS_MAX} snapshots at a time; release some, or let them expire");
        Err(Failure::refusal(RefusalCode::Conflict, text))
    }
}
