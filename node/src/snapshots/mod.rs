//! Snapshots of keyspaces, and their history.
//!
//! A snapshot is a [mark](crate::rows::marks) in each shard of its keyspaces. The leader of the lowest shard coordinates:
//!
//! 1. It probes all leaders, so that a shard without a leader makes no writes wait.
//! 2. It makes them hold back proposals. Each responds when its log is applied.
//! 3. It sends them the marks, with the transactions that are committed but unfinished. This ends the holds.
//!
//! Between steps 2 and 3 no log has changed. The snapshot shows that instant, and no clock has a part in choosing it.
//!
//! The history of a keyspace is a series of such marks, one a second while rows change.

#![expect(clippy::disallowed_methods, reason = "starts tasks and timers: for attempts; reads the clock: for deadlines")]

mod attempt;
mod history;

pub use history::{record, report, shortened};

use crate::reply::{Reply, deadline_of};
use crate::rows::etcd_state::KEEP_MS_DEFAULT;
use crate::rows::marks::Mark;
use crate::shared::Shared;
use crate::snapshot_queues::{SnapshotRequest, Wanted};
use crate::txn::{call, marking};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::message::{
    Failure, HistoryLength, KeepSnapshot, ListSnapshots, ListedSnapshot, MarkChange, MarkShard, RefusalCode,
    SnapshotPurpose, TakeSnapshot, TakeSnapshotDone, WriteDone, check_snapshot_ttl,
};
use shkv_proto::{Frame, KeyspaceId, Kind, ShardId, codec};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The pause between attempts is this many times the time for which writes were held.
const PAUSE_PER_HOLD: u32 = 20;
/// Maximum pause beyond twice the time for which writes were held.
const PAUSE_EXTRA_MAX: Duration = Duration::from_secs(1);
/// Additional pause after a failed attempt. Its jitter separates coordinators that compete for a shard.
const FAILURE_PAUSE: Duration = Duration::from_millis(20);
/// Time before the client's deadline at which the coordinator stops waiting, so that the reason arrives in time.
const REPLY_MARGIN: Duration = Duration::from_millis(20);

/// Handles a request about snapshots or histories.
pub async fn serve(shared: Arc<Shared>, frame: Frame, reply: Reply) {
    let deadline = deadline_of(&frame) - REPLY_MARGIN;
    let Frame { header, head, .. } = frame;
    let malformed = |error| Failure::malformed(&error);
    let mut tail = vec![];
    let encoded = async {
        match header.kind {
            Kind::TakeSnapshot => {
                let request = codec::decode(&head).map_err(malformed)?;
                codec::encode(&take(&shared, header.shard, request, deadline).await?).map_err(malformed)
            }
            Kind::KeepSnapshot => {
                keep(&shared, codec::decode(&head).map_err(malformed)?, deadline).await.map(|()| vec![])
            }
            Kind::ListSnapshots => {
                let (listed, length) =
                    list(&shared, header.shard, codec::decode(&head).map_err(malformed)?, deadline).await?;
                tail = codec::encode(&length).map_err(malformed)?;
                codec::encode(&listed).map_err(malformed)
            }
            Kind::SetHistory => {
                let request = codec::decode(&head).map_err(malformed)?;
                history::set(&shared, header.shard, request, deadline).await.map(|()| vec![])
            }
            _ => marking::serve(&shared, header.shard, &head, deadline + REPLY_MARGIN).await,
        }
    };
    match encoded.await {
        Ok(head) => reply.done_encoded(head, tail),
        Err(failure) => reply.failed(&failure),
    }
}

async fn take(
    shared: &Arc<Shared>,
    shard: ShardId,
    TakeSnapshot { mut keyspaces, purpose }: TakeSnapshot,
    deadline: Instant,
) -> Result<TakeSnapshotDone, Failure> {
    keyspaces.sort_unstable();
    keyspaces.dedup();
    check_coordinates(shared, shard, &keyspaces)?;
    let wanted = match (purpose, &keyspaces[..]) {
        (SnapshotPurpose::Read { keep_ms }, _) => Wanted::Snapshot { keep_ms: check_snapshot_ttl(keep_ms.into())? },
        (SnapshotPurpose::ReadPast { keep_ms, unix_ms }, [keyspace]) => {
            let keep_ms = check_snapshot_ttl(keep_ms.into())?;
            return history::snapshot_at(shared, *keyspace, unix_ms, keep_ms, deadline).await;
        }
        (SnapshotPurpose::ReadPast { .. }, _) => {
            let text = "a snapshot of the past can have only one keyspace, because each has its own history";
            return Err(Failure::refusal(RefusalCode::Malformed, text));
        }
        (SnapshotPurpose::Backup, _) => Wanted::Revisions,
        (SnapshotPurpose::Copy { keep_ms }, _) => Wanted::Copy { keep_ms: check_snapshot_ttl(keep_ms.into())? },
    };
    let done = request(shared, keyspaces, wanted, deadline).await?;
    if wanted.is_for_backup() {
        shared.request_stats.backed_up.1.store(done.unix_ms / 1_000, Ordering::Relaxed);
    }
    Ok(done)
}

async fn keep(shared: &Arc<Shared>, request: KeepSnapshot, deadline: Instant) -> Result<(), Failure> {
    let KeepSnapshot { keyspaces, id, keep_ms } = request;
    let change = match keep_ms {
        0 => MarkChange::Remove(vec![id]),
        keep_ms => MarkChange::Renew { id, keep_ms: check_snapshot_ttl(keep_ms.into())? },
    };
    change_all(shared, &shards_of(shared, &keyspaces)?, &change, deadline).await
}

/// Returns the snapshots that have a mark in the keyspace's lowest shard.
async fn list(
    shared: &Arc<Shared>,
    shard: ShardId,
    request: ListSnapshots,
    deadline: Instant,
) -> Result<(Vec<ListedSnapshot>, HistoryLength), Failure> {
    check_coordinates(shared, shard, &[request.keyspace])?;
    let replica_view = shared.replica_view(shard).ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    // This entry removes the marks that have expired, and advances the log time of an idle shard.
    change_all(shared, &[shard], &MarkChange::Remove(vec![]), deadline).await?;
    let view = replica_view.view.read();
    let listed = |(id, mark, expires_ms): (_, Mark, u64)| ListedSnapshot {
        id,
        unix_ms: mark.unix_ms,
        expires_in_ms: expires_ms.saturating_sub(view.state.log_time_ms),
    };
    let default_ms = if view.state.etcd.is_some() { KEEP_MS_DEFAULT } else { 0 };
    let length = HistoryLength { keep_ms: view.state.marks.setting().keep_ms, default_ms };
    Ok((view.state.marks.snapshots().map(listed).collect(), length))
}

/// Returns the shards of keyspaces in ascending order.
fn shards_of(shared: &Shared, keyspaces: &[KeyspaceId]) -> Result<Vec<ShardId>, Failure> {
    if keyspaces.is_empty() || keyspaces.contains(&KeyspaceId::SYSTEM) {
        let text = "a snapshot needs at least one keyspace, and cannot have the system keyspace";
        return Err(Failure::refusal(RefusalCode::Malformed, text));
    }
    // This node's map may be older than a keyspace.
    let routes = shared.routes().filter(|routes| keyspaces.iter().all(|keyspace| routes.has(*keyspace)));
    let routes = routes.ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    Ok(routes.map().shards.iter().filter(|info| keyspaces.contains(&info.keyspace)).map(|info| info.id).collect())
}

/// Checks that `shard` is the lowest shard of the keyspaces, and that this node leads it.
fn check_coordinates(shared: &Shared, shard: ShardId, keyspaces: &[KeyspaceId]) -> Result<(), Failure> {
    let is_lowest = shards_of(shared, keyspaces)?.first() == Some(&shard);
    let replica_view = shared.replica_view(shard).filter(|_| is_lowest);
    let replica_view = replica_view.ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    match replica_view.term() {
        Some(_) => Ok(()),
        None => Err(Failure::NotLeader { hint: replica_view.leader().filter(|node| *node != shared.peers.me()) }),
    }
}

/// Takes part in the next attempts on these keyspaces until one succeeds.
async fn request(
    shared: &Arc<Shared>,
    keyspaces: Vec<KeyspaceId>,
    wanted: Wanted,
    deadline: Instant,
) -> Result<TakeSnapshotDone, Failure> {
    let mut reason = "it has waited for earlier snapshots".to_owned();
    loop {
        let (reply, result) = oneshot::channel();
        if shared.snapshot_queues.push(&keyspaces, SnapshotRequest { wanted, reply })? {
            tokio::spawn(boxed(run_attempts(shared.clone(), keyspaces.clone())));
        }
        match timeout_at(deadline, result).await {
            Ok(Ok(Err(Failure::Busy { text, .. }))) => reason = text,
            // A refusal is for too many snapshots, which does not concern requests without one.
            Ok(Ok(Err(Failure::Refusal { text, .. }))) if wanted == Wanted::History => {
                reason = text;
            }
            Ok(Ok(result)) => return result,
            Ok(Err(_)) | Err(_) => {
                return Err(Failure::Busy { retry_after_ms: 0, text: format!("no snapshot was taken: {reason}") });
            }
        }
    }
}

/// Serves the queue of these keyspaces until it is empty. All requests that have arrived before an attempt share it.
async fn run_attempts(shared: Arc<Shared>, keyspaces: Vec<KeyspaceId>) {
    let mut expired_holds = 0;
    while let Some(requests) = shared.snapshot_queues.take(&keyspaces) {
        let mut attempt = attempt::Attempt::new(&shared, requests.iter().map(|request| request.wanted), expired_holds);
        let result = attempt.run(&keyspaces).await;
        let held = attempt.held;
        let mut pause = (held * PAUSE_PER_HOLD).min(held * 2 + PAUSE_EXTRA_MAX);
        if result.is_ok() {
            expired_holds = 0;
        } else {
            expired_holds += u32::from(attempt.has_expired());
            pause += platform::jitter(FAILURE_PAUSE);
        }
        for (request, id) in requests.into_iter().zip(&attempt.ids) {
            let result = result.as_ref().map_err(Failure::clone).map(|marked| marked.response(*id, request.wanted));
            let _ = request.reply.send(result); // a snapshot whose client no longer waits expires
        }
        if shared.stop.run_until_cancelled(sleep_until(Instant::now() + pause)).await.is_none() {
            return;
        }
    }
}

/// Sends a request to the leader of each shard concurrently. Returns at the first failure: a refusal, or else [`Failure::Busy`].
async fn call_all<T: DeserializeOwned + Send + 'static>(
    shared: &Arc<Shared>,
    requests: impl Iterator<Item = (ShardId, MarkShard)>,
    deadline: Instant,
) -> Result<BTreeMap<ShardId, T>, Failure> {
    let mut calls = JoinSet::new();
    for (shard, request) in requests {
        let shared = shared.clone();
        calls.spawn(boxed(async move {
            let response = call::leader::<T>(&shared, shard, Kind::MarkShard, &request, Bytes::new(), deadline);
            (shard, timeout_at(deadline + REPLY_MARGIN / 2, response).await)
        }));
    }
    let busy = |text| Failure::Busy { retry_after_ms: 20, text };
    let mut responses = BTreeMap::new();
    while let Some(joined) = calls.join_next().await {
        let failure = match joined {
            Ok((shard, Ok(Ok((response, _))))) => {
                responses.insert(shard, response);
                continue;
            }
            Ok((_, Ok(Err(refusal @ Failure::Refusal { .. })))) => refusal,
            Ok((
                shard,
                Ok(Err(Failure::Aborted { text, .. } | Failure::Busy { text, .. } | Failure::Unknown { text })),
            )) => busy(format!("shard {shard}: {text}")),
            Ok((shard, Ok(Err(failure)))) => busy(format!("shard {shard}: {failure}")),
            Ok((shard, Err(_))) => busy(format!("shard {shard} does not respond")),
            Err(error) => busy(error.to_string()),
        };
        calls.detach_all(); // the other requests may end holds or remove marks
        return Err(failure);
    }
    Ok(responses)
}

/// Makes the same change of marks in all shards.
async fn change_all(
    shared: &Arc<Shared>,
    shards: &[ShardId],
    change: &MarkChange,
    deadline: Instant,
) -> Result<(), Failure> {
    let requests = shards.iter().map(|shard| (*shard, MarkShard::Change(change.clone())));
    call_all::<WriteDone>(shared, requests, deadline).await.map(drop)
}
