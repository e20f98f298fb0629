//! Log entries of a reshard: a target shard copies its rows from source shards, and a source shard is closed. Pure.

use super::{Answer, AppliedWrite, BadEntry, Done, Failure};
use crate::rows::items::read_items;
use crate::rows::reshard_target::{HISTORY_ITEM, ReshardTarget, VERSION_MIN_ITEM};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, Point, planted, reached};
use serde::{Deserialize, Serialize};
use shkv_proto::codec;
use shkv_proto::message::{Advance, CopiedRow, CopyProgress, EMPTYING, EMPTYING_REVISIONS, FetchRowsDone, WriteDone};
use shkv_proto::{Epoch, Feature, KeyspaceId, ShardId};

/// Retry delay in milliseconds for requests to a target that is not open yet.
const OPEN_RETRY_MS: u32 = 5;
/// Retry delay in milliseconds for closing a shard that has unfinished transactions.
const CLOSE_RETRY_MS: u32 = 5;

/// Head of a [`WriteKind::ReshardBegin`](super::WriteKind::ReshardBegin).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReshardStart {
    /// The keyspace that the target will serve.
    pub keyspace: KeyspaceId,
    /// The source shards.
    pub from: Vec<ShardId>,
}

/// Head of a [`WriteKind::ReshardCopy`](super::WriteKind::ReshardCopy). The tail is the tail of the source's response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReshardPage {
    /// The source shard.
    pub from: ShardId,
    /// The target's progress when it requested the page. The page is ignored if the progress has changed since.
    pub previous: CopyProgress,
    /// The source's response.
    pub done: FetchRowsDone,
}

/// Returns the error for requests to a target that has not copied all rows yet.
#[must_use]
pub fn not_serving_yet() -> Failure {
    let text = "the shard is still copying its rows from other shards".into();
    Failure::Busy { retry_after_ms: OPEN_RETRY_MS, text }
}

/// Returns the error for requests to a source that was closed. The error has no epoch, because the shard does not store which map moved its
/// keys.
pub fn moved() -> Failure {
    Failure::WrongShard { epoch: Epoch::NONE }
}

impl AppliedWrite<'_> {
    /// Turns the shard into a reshard target. Has no effect if the shard is one already or was ever written to.
    pub(super) fn reshard_begin(&mut self, head: &[u8], tail: &[u8]) -> Answer {
        let ReshardStart { keyspace, from } = codec::decode(head).map_err(BadEntry::from)?;
        if self.view.revision == 0 && self.view.state.reshard_target.is_none() {
            self.view.state.reshard_target = Some(Box::new(ReshardTarget::new(keyspace, from)));
            self.view.state.is_emptying = tail == EMPTYING;
        }
        Ok(Ok(Done::Internal))
    }

    /// Adds a page of rows and write outcomes from a source shard.
    pub(super) fn reshard_copy(&mut self, head: &[u8], tail: &[u8]) -> Answer {
        let ReshardPage { from, previous, done } = codec::decode(head).map_err(BadEntry::from)?;
        let view = &mut *self.view;
        let progress = view.state.reshard_target.as_mut().and_then(|target| target.from.get_mut(&from));
        let Some(progress) = progress.filter(|progress| **progress == previous) else { return Ok(Ok(Done::Internal)) };
        // A source's clock can be set back until it is closed. Before that, only record that rows may expire.
        let may_be_reset = view.state.rules.have(Feature::ClockResets) && !done.progress.is_final;
        #[cfg(debug_assertions)]
        let may_be_reset = may_be_reset && !planted(Bug::MergeKeepsEarlyClock);
        let clock_ms = if may_be_reset { done.clock_ms.min(1) } else { done.clock_ms };
        *progress = done.progress;
        let mut tail = self.data.slice_ref(tail);
        for CopiedRow { key, version, expires, value_bytes } in done.rows {
            let Some(length) = value_bytes.map(|bytes| bytes as usize) else {
                #[cfg(debug_assertions)]
                if planted(Bug::RemovalsNotInherited) {
                    continue;
                }
                view.delete(&key, version);
                continue;
            };
            if length > tail.len() {
                return Err(BadEntry::new("the values of copied rows are shorter than their rows say"));
            }
            let value = tail.split_to(length);
            match expires {
                None => view.put(&key, version, &value, || value.clone()),
                Some(expires) => view.put_until(&key, version, expires, &value),
            }
        }
        let shard_state = &mut view.state;
        read_items(&tail, 0, |kind, record, values| {
            if kind == HISTORY_ITEM {
                shard_state.marks.set_history(codec::decode(record)?, 0);
                return Ok(());
            }
            if kind == VERSION_MIN_ITEM {
                let version_min: u64 = codec::decode(record).map_err(BadEntry::from)?;
                #[cfg(debug_assertions)]
                let version_min = if planted(Bug::RenumberingNotInherited) { 0 } else { version_min };
                shard_state.version_min = shard_state.version_min.max(version_min.min(done.revision));
                return Ok(());
            }
            #[cfg(debug_assertions)]
            if planted(Bug::OutcomesNotInherited) {
                return Ok(());
            }
            let record = codec::decode(record).map_err(BadEntry::from)?;
            let evicted_ago_ms = shard_state.outcomes.import(record, values, done.log_time_ms);
            let evicted_ago_ms = evicted_ago_ms
                .ok_or_else(|| BadEntry::new("the values of copied write outcomes are shorter than they say"))?;
            if let Some(target) = &mut shard_state.reshard_target {
                target.evicted_ago_ms = evicted_ago_ms.into_iter().chain(target.evicted_ago_ms).min();
            }
            Ok(())
        })?;
        shard_state.clock_ms = shard_state.clock_ms.max(clock_ms);
        shard_state.log_time_ms = shard_state.log_time_ms.max(done.log_time_ms);
        view.revision = view.revision.max(done.revision);
        #[cfg(debug_assertions)]
        reached(Point::RowsCopied);
        Ok(Ok(Done::Internal))
    }

    /// Lets the target serve its keyspace, if it has copied everything.
    pub(super) fn reshard_open(&mut self) -> Answer {
        let view = &mut *self.view;
        let Some(target) = view.state.reshard_target.take_if(|target| target.is_complete()) else {
            return Ok(Ok(Done::Internal));
        };
        view.revision = view.revision.max(1); // 0 would allow another `ReshardBegin`
        if std::mem::take(&mut view.state.is_emptying) {
            view.revision = view.revision.saturating_add(EMPTYING_REVISIONS);
        }
        #[cfg(debug_assertions)]
        if planted(Bug::VersionsRestarted) {
            view.revision = 1;
        }
        view.state.outcomes.finish_import(view.state.log_time_ms, target.evicted_ago_ms);
        view.state.forget_removals(view.revision);
        view.history.begin_serving(view.revision);
        view.restart_logged_changes();
        view.opened_keyspace = Some(target.keyspace);
        #[cfg(debug_assertions)]
        reached(Point::ShardOpened);
        Ok(Ok(Done::Internal))
    }

    /// Raises the revision, so that later versions are higher.
    pub(super) fn advance(&mut self, head: &[u8]) -> Answer {
        let Advance { revision, .. } = codec::decode(head).map_err(BadEntry::from)?;
        if revision > self.view.revision {
            self.view.revision = revision;
            self.view.history.skip(revision); // the gap restarts the history, which watches notice
            self.view.restart_logged_changes();
        }
        Ok(Ok(Done::Write(WriteDone { revision: self.view.revision, removed: 0 })))
    }

    /// Closes a source shard to writes, unless it has unfinished transactions.
    pub(super) fn reshard_close(&mut self, tail: &[u8]) -> Answer {
        let shard_state = &mut self.view.state;
        if !shard_state.locks.is_empty() || !shard_state.decisions.is_empty() {
            let text = "transactions over this and other shards are not finished yet".into();
            return Ok(Err(Failure::Busy { retry_after_ms: CLOSE_RETRY_MS, text }.into()));
        }
        #[cfg(debug_assertions)]
        if planted(Bug::CloseSkipped) {
            return Ok(Ok(Done::Internal));
        }
        shard_state.is_closed = true;
        shard_state.is_emptying |= tail == EMPTYING;
        #[cfg(debug_assertions)]
        reached(Point::ShardClosed);
        Ok(Ok(Done::Internal))
    }
}
