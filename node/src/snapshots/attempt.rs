//! One attempt to mark all shards of some keyspaces at the same instant.

#![expect(clippy::disallowed_methods, reason = "starts tasks: to clean up; reads the clock: for deadlines")]

use super::{call_all, change_all, shards_of};
use crate::shared::Shared;
use crate::snapshot_queues::Wanted;
use rand::RngExt;
use shkv_net::distance::PeerTime;
use shkv_net::task::boxed;
use shkv_net::{agreed_time, platform};
use shkv_proto::message::{
    Failure, HistorySetting, HoldDone, MarkChange, MarkShard, NewMarks, ProbeDone, TakeSnapshotDone, TxnId, WriteDone,
};
use shkv_proto::{KeyspaceId, ShardId, SnapshotId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time limit of a hold. It doubles after each attempt whose hold has expired, up to [`HOLD_TIME_MAX`].
const HOLD_TIME: PeerTime = PeerTime::new(Duration::from_millis(100), 3);
/// Like [`HOLD_TIME`], with tiny steps: so short that holds often expire.
const TINY_HOLD_TIME: PeerTime = PeerTime::new(Duration::from_millis(8), 1);
const HOLD_TIME_MAX: Duration = Duration::from_millis(shkv_proto::limits::HOLD_MS_MAX as u64);
/// Timeout of the steps during which no writes wait.
const STEP_TIME_MAX: PeerTime = PeerTime::new(Duration::from_millis(1_500), 6);

/// An attempt that several requests share.
pub(super) struct Attempt<'a> {
    shared: &'a Arc<Shared>,
    wanted: Vec<Wanted>,
    /// A new id for each request. A failed attempt may leave marks behind, so no id is used twice.
    pub(super) ids: Vec<SnapshotId>,
    hold_time: Duration,
    /// How long writes were held.
    pub(super) held: Duration,
}

/// The result of an attempt.
#[derive(Default)]
pub(super) struct Marked {
    unix_ms: u64,
    revisions: Vec<(ShardId, u64)>,
}

impl Marked {
    pub(super) fn response(&self, id: SnapshotId, wanted: Wanted) -> TakeSnapshotDone {
        let revisions = if wanted.is_for_backup() { self.revisions.clone() } else { vec![] };
        TakeSnapshotDone { id, unix_ms: self.unix_ms, revisions }
    }
}

impl<'a> Attempt<'a> {
    pub(super) fn new(shared: &'a Arc<Shared>, wanted: impl Iterator<Item = Wanted>, expired_holds: u32) -> Self {
        let wanted: Vec<Wanted> = wanted.collect();
        let ids =
            wanted.iter().map(|wanted| SnapshotId::new(platform::rng().random(), wanted.is_for_backup())).collect();
        let first = shkv_net::member::limits().steps.select(HOLD_TIME, TINY_HOLD_TIME).get();
        let hold_time = (first * (1 << expired_holds.min(8))).min(HOLD_TIME_MAX);
        Self { shared, wanted, ids, hold_time, held: Duration::ZERO }
    }

    /// Returns whether the time limit of the holds may have been too short.
    pub(super) fn has_expired(&self) -> bool {
        self.held >= self.hold_time / 2
    }

    pub(super) async fn run(&mut self, keyspaces: &[KeyspaceId]) -> Result<Marked, Failure> {
        let shards = shards_of(self.shared, keyspaces)?;
        let is_only_history = self.wanted.iter().all(|wanted| *wanted == Wanted::History);
        let probes = probe(self.shared, &shards, !is_only_history, Instant::now() + STEP_TIME_MAX.get()).await?;
        let history = match self.wanted.iter().position(|wanted| *wanted == Wanted::History) {
            Some(at) if self.needs_history_mark(&probes).await? => Some(self.ids[at]),
            Some(_) | None => None,
        };
        if is_only_history && history.is_none() {
            return Ok(Marked::default());
        }
        let attempt = platform::rng().random();
        let marked = self.hold_and_mark(&shards, attempt, history).await;
        if marked.is_err() {
            let (shared, ids) = (self.shared.clone(), self.ids.clone());
            tokio::spawn(boxed(async move {
                // If these requests fail, holds and marks expire.
                let deadline = Instant::now() + STEP_TIME_MAX.get();
                let resumes = shards.iter().map(|shard| (*shard, MarkShard::Resume { attempt }));
                let _ = call_all::<()>(&shared, resumes, deadline).await;
                let _ = change_all(&shared, &shards, &MarkChange::Remove(ids), deadline).await;
            }));
        }
        marked
    }

    /// Returns whether the keyspace has a history, and has changed since its last mark. Passes the setting to shards that have missed it.
    async fn needs_history_mark(&self, probes: &BTreeMap<ShardId, ProbeDone>) -> Result<bool, Failure> {
        let setting = newest_setting(probes);
        let outdated = probes.iter().filter(|(_, probe)| probe.history != setting);
        let outdated: Vec<ShardId> = outdated.map(|(shard, _)| *shard).collect();
        change_all(self.shared, &outdated, &MarkChange::SetHistory(setting), Instant::now() + STEP_TIME_MAX.get())
            .await?;
        let current_marks: BTreeSet<_> = probes.values().map(|probe| probe.current_mark).collect();
        Ok(setting.keep_ms > 0 && (current_marks.len() > 1 || current_marks.contains(&None)))
    }

    async fn hold_and_mark(
        &mut self,
        shards: &[ShardId],
        attempt: u64,
        history: Option<SnapshotId>,
    ) -> Result<Marked, Failure> {
        let thinned = self.shared.replica_view(shards[0]).filter(|_| history.is_some()).map(|replica_view| {
            let state = &replica_view.view.read().state;
            state.marks.thinned(state.log_time_ms)
        });
        let snapshots = self.ids.iter().zip(&self.wanted).filter_map(|(id, wanted)| match wanted {
            Wanted::Snapshot { keep_ms } | Wanted::Copy { keep_ms } => Some((*id, *keep_ms)),
            Wanted::Revisions | Wanted::History => None,
        });
        let snapshots: Vec<_> = snapshots.collect();

        let started = Instant::now();
        let hold = MarkShard::Hold { attempt, hold_ms: self.hold_time.as_millis() as u32 };
        let holds = shards.iter().map(|shard| (*shard, hold.clone()));
        // Later responses are still useful: shards without writes can be marked after their holds have expired.
        let holds = call_all::<HoldDone>(self.shared, holds, started + self.hold_time + STEP_TIME_MAX.get()).await;
        self.held = started.elapsed().min(self.hold_time);
        let holds = holds?;

        let unix_ms = agreed_time::now_ms();
        let decided: BTreeSet<TxnId> = holds.values().flat_map(|hold| &hold.decided).copied().collect();
        let marks = holds.iter().map(|(shard, hold)| {
            let new = NewMarks {
                attempt,
                term: hold.term,
                index: hold.index,
                committed: hold.prepared.iter().filter(|txn| decided.contains(txn)).copied().collect(),
                unix_ms,
                snapshots: snapshots.clone(),
                history,
                thinned: thinned.clone().unwrap_or_default(),
            };
            (*shard, MarkShard::Change(MarkChange::Add(new)))
        });
        let marked = call_all::<WriteDone>(self.shared, marks, Instant::now() + STEP_TIME_MAX.get()).await?;
        Ok(Marked { unix_ms, revisions: marked.into_iter().map(|(shard, done)| (shard, done.revision)).collect() })
    }
}

/// Checks that all shards have leaders and serve clients.
pub(super) async fn probe(
    shared: &Arc<Shared>,
    shards: &[ShardId],
    advances_clock: bool,
    deadline: Instant,
) -> Result<BTreeMap<ShardId, ProbeDone>, Failure> {
    call_all(shared, shards.iter().map(|shard| (*shard, MarkShard::Probe { advances_clock })), deadline).await
}

/// Returns the history setting of a keyspace. Its shards differ if a change of the setting was interrupted.
pub(super) fn newest_setting(probes: &BTreeMap<ShardId, ProbeDone>) -> HistorySetting {
    probes.values().map(|probe| probe.history).max().unwrap_or_default()
}
