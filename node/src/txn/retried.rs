//! Outcomes of retried batches. A reshard may have replaced the shard that recorded the outcome of the first attempt. The outcome is then
//! in one of the target shards, but not necessarily in the batch's new coordinator, its lowest-numbered shard. So all shards of the batch
//! are queried.

use super::call;
use crate::machine::{self, Done};
use crate::reads::read_row_blocking;
use crate::replica_view::{ReplicaView, read_failed};
use crate::rows::store::{Access, if_cached};
use crate::rows::view::{OwnedRow, View};
use crate::shared::Shared;
use bytes::Bytes;
use shkv_net::task::boxed;
use shkv_proto::message::{BatchDone, Failure, FindOutcome, FindOutcomeDone, RetryId};
use shkv_proto::reserved::HiddenRow;
use shkv_proto::{Kind, ShardId};
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The outcome of a batch: its result and the values that it has read, or its failure.
pub(super) type BatchOutcome = Result<(Box<BatchDone>, Bytes), Failure>;

/// Returns the outcome of a batch if one of the given shards has recorded it. `None` if the batch is not a retry, or no shard has a record
/// of it. Returns a failure if a shard cannot be reached, because that shard may have the record.
pub async fn outcome(
    shared: &Arc<Shared>,
    id: Option<RetryId>,
    shards: impl Iterator<Item = ShardId>,
    deadline: Instant,
) -> Option<BatchOutcome> {
    let id = id.filter(|id| id.may_be_repeated())?;
    let mut requests = JoinSet::new();
    for shard in shards {
        let shared = shared.clone();
        requests.spawn(boxed(async move {
            call::leader::<FindOutcomeDone>(
                &shared,
                shard,
                Kind::FindOutcome,
                &FindOutcome { id },
                Bytes::new(),
                deadline,
            )
            .await
        }));
    }
    while let Some(response) = requests.join_next().await {
        match response {
            Ok(Ok((FindOutcomeDone { outcome: None }, _))) => {}
            Ok(Ok((FindOutcomeDone { outcome: Some(outcome) }, values))) => {
                return Some(outcome.map(|done| (Box::new(done), values)));
            }
            Ok(Err(failure)) => return Some(Err(failure)),
            Err(error) => return Some(Err(Failure::unknown(error.to_string()))),
        }
    }
    None
}

/// Handles a [`FindOutcome`]: returns the outcome that this shard has recorded, and the values that the batch has read.
///
/// # Errors
/// [`Failure::NotLeader`], [`Failure::WrongShard`], or [`Failure::Busy`] while the shard is a reshard target and does not serve yet.
pub async fn recall(shared: &Shared, shard: ShardId, id: &RetryId) -> Result<(FindOutcomeDone, Bytes), Failure> {
    let epoch = shared.epoch();
    let replica_view = shared.replica_view(shard).ok_or(Failure::WrongShard { epoch })?;
    replica_view.check_serves(replica_view.keyspace(), epoch)?; // a reshard target may not have received the record yet
    if replica_view.term().is_none() {
        return Err(Failure::NotLeader { hint: replica_view.leader().filter(|node| *node != shared.peers.me()) });
    }
    let recorded = with_outcome_row(&replica_view, id, |view, row| machine::outcome_or_evicted(view, id, row)).await?;
    // Checked again: reshard targets that took over before the lookup may have a newer record.
    replica_view.check_serves(replica_view.keyspace(), epoch)?;
    let (outcome, values) = match recorded {
        None => (None, Bytes::new()),
        Some(Err(failure)) => (Some(Err(failure)), Bytes::new()),
        Some(Ok(Done::Batch(done, values, _))) => (Some(Ok(*done)), values),
        Some(Ok(_)) => (Some(Ok(BatchDone { removed: 0, revisions: vec![], rows: vec![] })), Bytes::new()),
    };
    Ok((FindOutcomeDone { outcome }, values))
}

/// Calls `read` with the state of a shard, and with the row that an idempotency key has at the same moment.
pub(super) async fn with_outcome_row<T>(
    replica_view: &ReplicaView,
    id: &RetryId,
    read: impl FnOnce(&View, Option<&OwnedRow>) -> T,
) -> Result<T, Failure> {
    let Some(key) = id.key().map(|key| HiddenRow::Outcome.key(key.hash)) else {
        return Ok(read(&replica_view.view.read(), None));
    };
    let mut from_disk: Option<(u64, Option<OwnedRow>)> = None;
    // This repeats only if a flush has ended during the read, and the row is not cached either.
    loop {
        let (flushed, base) = {
            let view = replica_view.view.read();
            let from_disk = from_disk.filter(|(flushed, _)| *flushed == view.flushed).map(|(_, row)| row);
            let row = view
                .get_in_memory(&key)
                .or(from_disk)
                .map_or_else(|| view.base.get_with_expired(&key, &Access::MEMORY), Ok);
            if let Some(row) = if_cached(row).map_err(|error| read_failed(&error))? {
                return Ok(read(&view, row.as_ref().filter(|row| row.expires > view.state.clock_ms)));
            }
            (view.flushed, view.base.clone())
        };
        let row = read_row_blocking(move || base.get_with_expired(&key, &Access::DISK)).await?;
        from_disk = Some((flushed, row));
    }
}
