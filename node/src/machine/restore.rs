//! Log entries of a restore: the shard is closed to clients until all rows of a backup are in it. Pure.

use super::{Answer, AppliedWrite, BadEntry, Done, Failure};
use shkv_proto::codec;
use shkv_proto::message::{
    AWAITED_MOMENT, RefusalCode, Restore, RestoreDone, RestoreState, RestoreStep, awaiting_restore,
};

/// Retry delay in milliseconds for requests to a shard that is being restored.
const RETRY_MS: u32 = 500;
/// Retry delay in milliseconds for starting a restore in a shard that has unfinished transactions.
const LOCKED_RETRY_MS: u32 = 5;

/// Returns the error for requests to a shard that is being restored.
#[must_use]
pub fn being_restored(restore: &RestoreState) -> Failure {
    if restore.moment == AWAITED_MOMENT {
        return awaiting_restore();
    }
    let text = "a backup is being restored into the keyspace; if `shkv restore` was interrupted, run it again, as for `shkv import`";
    Failure::Busy { retry_after_ms: RETRY_MS, text: text.into() }
}

impl AppliedWrite<'_> {
    /// Carries out a step of a restore.
    pub(super) fn restore(&mut self, head: &[u8]) -> Answer {
        let Restore { moment, step, .. } = codec::decode(head).map_err(BadEntry::from)?;
        let revision = self.view.revision;
        if step == (RestoreStep::Begin { revision }) && !self.disable_etcd()? {
            let text = "etcd clients have used the keyspace, and it has old revisions or leases; drop it first";
            return Ok(Err(Failure::refusal(RefusalCode::Conflict, text).into()));
        }
        let state = &mut self.view.state;
        let is_same = state.restore.as_ref().is_some_and(|restore| restore.moment == moment);
        let is_filling = state.restore.as_ref().is_some_and(|restore| !restore.is_complete);
        match step {
            RestoreStep::Begin { revision: empty_at } if state.restore.is_none() && revision == empty_at => {
                if !state.locks.is_empty() || !state.decisions.is_empty() {
                    let text = "transactions are not finished yet".into();
                    return Ok(Err(Failure::Busy { retry_after_ms: LOCKED_RETRY_MS, text }.into()));
                }
                state.restore = Some(Box::new(RestoreState { moment, is_complete: false }));
            }
            RestoreStep::Complete if is_same => {
                state.restore = Some(Box::new(RestoreState { moment, is_complete: true }));
            }
            RestoreStep::Open if is_same => {
                state.restore = None;
                // If the backup had no rows for this shard, its revision has not changed since the restore started. The revision is raised
                // so that a delayed duplicate of `Begin` does not close the shard again.
                self.view.revision += 1;
                self.view.history.skip(self.view.revision); // watches start again with all rows
                self.enable_restored_etcd()?;
            }
            RestoreStep::Replace { revision: read_at } if is_filling && revision == read_at => {
                state.restore = Some(Box::new(RestoreState { moment, is_complete: false }));
                // Raised so that a delayed request of another restore, with the same revision, has no effect.
                self.view.revision += 1;
                self.view.history.skip(self.view.revision);
            }
            RestoreStep::Query
            | RestoreStep::Begin { .. }
            | RestoreStep::Replace { .. }
            | RestoreStep::Complete
            | RestoreStep::Open => {}
        }
        Ok(Ok(Done::Restore(RestoreDone { restore: self.view.state.restore.as_deref().cloned() })))
    }

    /// Writes rows of a backup. They may have been written before, by a restore that was interrupted.
    pub(super) fn fill_rows(&mut self, head: &[u8], tail: &[u8]) -> Answer {
        if self.view.state.restore.as_ref().is_none_or(|restore| restore.is_complete) {
            let text = "no backup is being restored into the keyspace";
            return Ok(Err(Failure::refusal(RefusalCode::Conflict, text).into()));
        }
        self.batch(head, tail)
    }
}
