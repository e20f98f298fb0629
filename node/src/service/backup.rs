//! Handles the requests of backups: copies a shard page by page, and pauses writes.

use crate::reads::{ReadState, read_consistent};
use crate::request_stats::LongestWait;
use crate::reshard::source::{self, SourcePage};
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_net::platform;
use shkv_proto::ShardId;
use shkv_proto::limits::WRITE_PAUSE_MS_MAX;
use shkv_proto::message::{Consistency, CopyRows, Failure, FetchRows, PauseWrites, PauseWritesDone};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Waits until the write pause is over.
pub async fn write_pause_ended(shared: &Shared) {
    loop {
        let mut resumed = pin!(shared.write_pause.resumed.notified());
        resumed.as_mut().enable(); // before the remaining time is read, so that no notification is missed
        let remaining = shared.write_pause.remaining(shared.clock.now());
        if remaining.is_zero() {
            return;
        }
        let _ = timeout(remaining, resumed).await; // checked again in either case
    }
}

/// Handles a [`CopyRows`]: returns the next page of a shard's rows.
///
/// # Errors
/// * [`Failure::WrongShard`], [`Failure::NotLeader`] or [`Failure::Behind`] if another replica must respond.
/// * [`Failure::Busy`] while a reshard or a restore fills the shard.
/// * A refusal with [`RefusalCode::Forgotten`](shkv_proto::message::RefusalCode::Forgotten) if the backup must copy all rows again, or
///   with [`RefusalCode::Unsupported`](shkv_proto::message::RefusalCode::Unsupported) if this node has no change buffer.
pub async fn copy(
    shared: &Arc<Shared>,
    shard: ShardId,
    CopyRows { keyspace, progress }: CopyRows,
    deadline: Instant,
) -> Result<SourcePage, Failure> {
    let replica_view = shared.replica_view(shard).ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    replica_view.check_serves(keyspace, shared.epoch())?;
    replica_view.check_stale_reads()?;
    let request = FetchRows { part: replica_view.part.clone(), progress, close: false, include_rows: true };
    let (done, values) = source::fetch(shared, shard, request, source::CopyPurpose::Backup, deadline).await?;
    shared.request_stats.backed_up.0.fetch_add(done.rows.len() as u64, Ordering::Relaxed);
    Ok((done, values))
}

/// Handles a [`PauseWrites`]: pauses clients' writes on this node for `pause_ms`, or resumes them if it is 0. Then waits until the shard
/// has no unfinished transactions, and returns its revision.
///
/// # Errors
/// [`Failure::NotLeader`] and [`Failure::WrongShard`]; [`Failure::Busy`] if transactions are unfinished at the deadline, or while a reshard
/// or a restore fills the shard.
pub async fn pause_writes(
    shared: &Shared,
    shard: ShardId,
    request: PauseWrites,
    deadline: Instant,
) -> Result<PauseWritesDone, Failure> {
    let pause = Duration::from_millis(u64::from(request.pause_ms.min(WRITE_PAUSE_MS_MAX)));
    shared.write_pause.pause(shared.clock.now(), pause);
    let replica_view = shared.replica_view(shard).ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    // Reports unfinished transactions as a lock, so that `read_consistent` repeats the read until they have finished.
    let read = async || {
        replica_view.check_serves(replica_view.keyspace(), shared.epoch())?;
        let view = replica_view.view.read();
        let shard_state = &view.state;
        if shard_state.is_closed {
            return Err(Failure::WrongShard { epoch: shared.epoch() });
        }
        #[cfg(debug_assertions)]
        if planted(Bug::MomentInBatch) {
            return Ok(ReadState { revision: view.revision, is_locked: false, first_expiry: None });
        }
        let is_locked = !shard_state.locks.is_empty() || !shard_state.decisions.is_empty();
        Ok(ReadState { revision: view.revision, is_locked, first_expiry: None })
    };
    let (consistency, mut longest) = (Consistency::Linearizable, LongestWait::default());
    let ReadState { revision, .. } =
        read_consistent(shared, &replica_view, consistency, deadline, &mut longest, read, |state| *state).await?;
    shared.request_stats.backed_up.1.store(platform::unix_time().as_secs(), Ordering::Relaxed);
    Ok(PauseWritesDone { revision })
}
