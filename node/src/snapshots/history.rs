//! The history of a keyspace: its setting, its next mark, and snapshots of its earlier marks.

#![expect(clippy::disallowed_methods, reason = "reads the clock: for deadlines")]

use super::attempt::{newest_setting, probe};
use super::{change_all, check_coordinates, request, shards_of};
use crate::reads::read_index;
use crate::rows::marks::{Mark, Marks};
use crate::shared::Shared;
use crate::snapshot_queues::Wanted;
use rand::RngExt;
use shkv_net::distance::PeerTime;
use shkv_net::platform;
use shkv_proto::message::{
    Failure, HistorySetting, KeyspaceHistory, MarkChange, NodeHistory, NodeStatus, RefusalCode, SetHistory,
    TakeSnapshotDone, check_history,
};
use shkv_proto::{KeyspaceId, ShardId, SnapshotId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Timeout of a request for the next mark. The shard's owner makes one each second.
const RECORD_TIME_MAX: PeerTime = PeerTime::new(Duration::from_secs(1), 12);
/// Number of marks that are tried for a time. A failed attempt can leave a mark in only some of the shards.
const CANDIDATES_MAX: usize = 4;

/// Adds a mark to the history of a shard's keyspace, if this node coordinates the keyspace and rows have changed.
pub async fn record(shared: Arc<Shared>, shard: ShardId) {
    let Some(keyspace) = shared.replica_view(shard).map(|replica_view| replica_view.keyspace()) else { return };
    if check_coordinates(&shared, shard, &[keyspace]).is_ok()
        && let Err(failure) =
            request(&shared, vec![keyspace], Wanted::History, Instant::now() + RECORD_TIME_MAX.get()).await
    {
        tracing::debug!(%keyspace, "the history has no new mark: {failure}");
    }
}

/// Returns the node's report about snapshots and histories.
pub fn report(shared: &Shared, status: &NodeStatus) -> NodeHistory {
    let led =
        status.replicas.iter().filter(|replica| replica.leads).filter_map(|replica| shared.replica_view(replica.shard));
    let reports = led.filter(|replica_view| !replica_view.is_retired()).filter_map(|replica_view| {
        let view = replica_view.view.read();
        let marks = &view.state.marks;
        let first = marks.history().iter().find(|(_, mark)| view.has_rows_at(mark));
        let report = KeyspaceHistory {
            setting: marks.setting(),
            start_unix_ms: first.map_or(0, |(_, mark)| mark.unix_ms),
            snapshots: marks.snapshots().filter(|(id, mark, _)| !id.is_of_backup() && view.has_rows_at(mark)).count()
                as u32,
        };
        (report != KeyspaceHistory::default()).then(|| (replica_view.keyspace(), report))
    });
    NodeHistory {
        bytes: shared.flusher.history().bytes(),
        bytes_max: shared.tuning.history_disk_bytes,
        keyspaces: KeyspaceHistory::by_keyspace(reports).into_iter().collect(),
    }
}

/// Returns the keyspaces whose history has lost its oldest part in a shard that this node leads.
pub fn shortened(shared: &Shared, status: &NodeStatus) -> Vec<KeyspaceId> {
    let led =
        status.replicas.iter().filter(|replica| replica.leads).filter_map(|replica| shared.replica_view(replica.shard));
    let short = led.filter(|replica_view| {
        let view = replica_view.view.read();
        !replica_view.is_retired()
            && view.state.marks.history().front().is_some_and(|(_, mark)| !view.has_rows_at(mark))
    });
    short.map(|replica_view| replica_view.keyspace()).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Handles a [`SetHistory`]. Returns when the history has its first mark.
pub(super) async fn set(
    shared: &Arc<Shared>,
    shard: ShardId,
    SetHistory { keyspace, keep_ms }: SetHistory,
    deadline: Instant,
) -> Result<(), Failure> {
    let keep_ms = check_history(keep_ms.into())?;
    check_coordinates(shared, shard, &[keyspace])?;
    let shards = shards_of(shared, &[keyspace])?;
    let number = newest_setting(&probe(shared, &shards, false, deadline).await?).number + 1;
    change_all(shared, &shards, &MarkChange::SetHistory(HistorySetting { number, keep_ms }), deadline).await?;
    request(shared, vec![keyspace], Wanted::History, deadline).await.map(drop)
}

/// Creates a snapshot from the last mark of a history that is not after `unix_ms`, and that all shards have.
pub(super) async fn snapshot_at(
    shared: &Arc<Shared>,
    keyspace: KeyspaceId,
    unix_ms: u64,
    keep_ms: u32,
    deadline: Instant,
) -> Result<TakeSnapshotDone, Failure> {
    let shards = shards_of(shared, &[keyspace])?;
    let replica_view = shared.replica_view(shards[0]).ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    read_index(shared, &replica_view).await?;
    let candidates = marks_until(&replica_view.view.read().state.marks, unix_ms)?;
    for (from, mark) in candidates {
        let id = SnapshotId(platform::rng().random());
        let copied = change_all(shared, &shards, &MarkChange::Copy { from, id, keep_ms }, deadline).await;
        let Err(failure) = copied else { return Ok(TakeSnapshotDone { id, unix_ms: mark.unix_ms, revisions: vec![] }) };
        let _ = change_all(shared, &shards, &MarkChange::Remove(vec![id]), deadline).await; // otherwise the marks expire
        if !matches!(failure, Failure::Refusal { code: RefusalCode::Forgotten, .. }) {
            return Err(failure);
        }
    }
    Err(Failure::refusal(RefusalCode::Forgotten, "a shard of the keyspace has no history of that time"))
}

/// Returns the last few marks that are not after `unix_ms`, newest first.
fn marks_until(marks: &Marks, unix_ms: u64) -> Result<Vec<(SnapshotId, Mark)>, Failure> {
    let earlier = marks.history().iter().rev().filter(|(_, mark)| mark.unix_ms <= unix_ms);
    let earlier: Vec<_> = earlier.take(CANDIDATES_MAX).copied().collect();
    let text = match marks.history().front() {
        _ if !earlier.is_empty() => return Ok(earlier),
        _ if marks.setting().keep_ms == 0 => "the keyspace keeps no history; `shkv keyspace history` starts one".into(),
        None => "the history of the keyspace has only just started".into(),
        Some((_, first)) => {
            let age_s = (platform::unix_time().as_millis() as u64).saturating_sub(first.unix_ms) / 1_000;
            format!("the history of the keyspace does not reach back to that time: it starts {age_s}s ago")
        }
    };
    Err(Failure::refusal(RefusalCode::Forgotten, text))
}
