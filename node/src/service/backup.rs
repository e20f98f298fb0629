//! Handles the requests of backups: copies a shard page by page, and pauses writes.

use crate::machine::check_key;
use crate::reads::copy::{self, CopyPurpose, PageBuilder, SourcePage, page_limits, read_paced};
use crate::reads::past::{readable_mark, replica_of};
use crate::reads::{ReadState, read_blocking, read_consistent, read_index};
use crate::replica_view::AHEAD_KEYS_MAX;
use crate::replica_view::ReplicaView;
use crate::reply::{Reply, deadline_of};
use crate::request_stats::LongestWait;
use crate::rows::changed_keys::ReaderId;
use crate::rows::history::ChangePage;
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use shkv_net::platform;
use shkv_proto::limits::{PAGE_BYTES_DEFAULT, PAGE_BYTES_MAX, WRITE_PAUSE_MS_MAX};
use shkv_proto::message::{
    Consistency, CopyAt, CopyProgress, CopyRows, Failure, ListChanged, ListChangedDone, PauseWrites, PauseWritesDone,
    RefusalCode, RowsToCopy,
};
use shkv_proto::{Frame, Kind, ShardId, codec};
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

/// Handles a request of a backup.
pub async fn serve(shared: Arc<Shared>, frame: Frame, reply: Reply) {
    let Frame { header, head, .. } = &frame;
    let malformed = |error| Failure::malformed(&error);
    let page = match header.kind {
        Kind::PauseWrites => {
            let paused = async {
                pause_writes(&shared, header.shard, codec::decode(head).map_err(malformed)?, deadline_of(&frame)).await
            };
            return reply.result(paused.await);
        }
        Kind::ListChanged => {
            let listed = async { list_changed(&shared, header.shard, codec::decode(head).map_err(malformed)?).await };
            return match listed.await {
                Ok(done) => reply.rows(&done, Bytes::new()),
                Err(failure) => reply.failed(&failure),
            };
        }
        Kind::CopyAt => async { copy_at(&shared, header.shard, codec::decode(head).map_err(malformed)?).await }.await,
        _ => async { copy_rows(&shared, header.shard, codec::decode(head).map_err(malformed)?).await }.await,
    };
    match page {
        Ok((done, values)) => {
            shared.request_stats.backed_up.0.fetch_add(done.rows.len() as u64, Ordering::Relaxed);
            reply.rows(&done, values);
        }
        Err(failure) => reply.failed(&failure),
    }
}

/// Only the leader lists changed keys, so that the requests of a backup keep reaching the replica that records them.
async fn list_changed(shared: &Arc<Shared>, shard: ShardId, request: ListChanged) -> Result<ListChangedDone, Failure> {
    let replica_view = replica_of(shared, shard, request.keyspace)?;
    if replica_view.term().is_none() {
        return Err(Failure::NotLeader { hint: replica_view.leader().filter(|node| *node != shared.peers.me()) });
    }
    let shared = shared.clone();
    let list = move || {
        let mut done = copy::changed_keys(&shared, &replica_view, ReaderId(request.reader), request.after)?;
        done.keys.retain(|(key, _)| CopyPurpose::Backup.includes(replica_view.keyspace(), &replica_view.part, key));
        Ok(done)
    };
    read_blocking(move || Ok(list())).await?
}

async fn copy_at(shared: &Shared, shard: ShardId, request: CopyAt) -> Result<SourcePage, Failure> {
    let replica_view = replica_of(shared, shard, request.keyspace)?;
    let mark = || readable_mark(&replica_view.view.read(), request.id);
    // Only the leader refuses, because a follower may not have applied the mark yet.
    if mark().is_err() {
        read_index(shared, &replica_view).await?;
    }
    let revision = mark()?.revision;
    let is_written = replica_view.view.read().revision > revision;
    let read = move || {
        let limits = page_limits((request.bytes_max as usize).clamp(1, PAGE_BYTES_MAX));
        let progress = CopyProgress { upto: revision, ..CopyProgress::default() };
        let mut page = PageBuilder::new(&replica_view, Some(request.id), progress, limits);
        match request.rows {
            RowsToCopy::From(start) => {
                page.head.progress.copied_before = Some(start);
                page.add_next_rows(&replica_view.part, CopyPurpose::Backup)?;
            }
            RowsToCopy::Keys(keys) => {
                for (at, key) in keys.iter().enumerate() {
                    if at.is_multiple_of(AHEAD_KEYS_MAX) {
                        replica_view.read_ahead(keys[at..].iter().map(|key| &key[..]));
                    }
                    check_key(key)?;
                    page.add_key(key)?;
                    if page.is_full() {
                        break;
                    }
                }
            }
        }
        Ok(page.finish())
    };
    read_paced(shared, is_written, read).await
}

/// Handles a [`CopyRows`], which copies a shard without a snapshot.
async fn copy_rows(shared: &Shared, shard: ShardId, request: CopyRows) -> Result<SourcePage, Failure> {
    let replica_view = shared.replica_view(shard).ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })?;
    replica_view.check_serves(request.keyspace, shared.epoch())?;
    replica_view.check_stale_reads()?;
    if shared.tuning.history_bytes == 0 {
        let text = "this backup needs the change buffer, which is disabled on this node: start it with \
                    --change-buffer-bytes above 0";
        return Err(Failure::refusal(RefusalCode::Unsupported, text));
    }
    read_paced(shared, false, move || page_with_changes(&replica_view, &request.progress)).await
}

/// Reads each change of the rows that were copied before, so that the copy has their state at any revision. If there
/// is room left, further rows follow.
fn page_with_changes(replica_view: &ReplicaView, progress: &CopyProgress) -> Result<SourcePage, Failure> {
    let mut page = PageBuilder::new(replica_view, None, progress.clone(), page_limits(PAGE_BYTES_DEFAULT));
    let view = replica_view.view.read();
    if view.revision < progress.upto {
        return Err(Failure::Behind { revision: view.revision });
    }
    page.head.revision = view.revision;
    let changed = match progress.copied_before.as_deref() {
        Some([]) => Some(ChangePage::default()),
        before => view.history.read_matching(progress.upto, page.room.bytes, |key| {
            before.is_none_or(|before| key < before)
                && CopyPurpose::Backup.includes(replica_view.keyspace(), &replica_view.part, key)
        }),
    };
    drop(view);
    let ChangePage { changes, expires, values, upto, has_more } =
        changed.ok_or_else(|| copy::changes_lost(replica_view))?;
    let rows_max = page.room.rows;
    let mut values = &values[..];
    for (change, expires) in changes.iter().zip(expires) {
        let value = change.value_bytes.and_then(|bytes| values.split_off(..bytes as usize));
        page.add(&change.key, change.version, expires, value);
    }
    page.head.progress.upto = if has_more { upto } else { page.head.revision };
    if !has_more {
        page.room.rows = rows_max;
        page.add_next_rows(&replica_view.part, CopyPurpose::Backup)?;
    }
    Ok(page.finish())
}

/// Handles a [`PauseWrites`]: pauses clients' writes on this node for `pause_ms`, or resumes them if it is 0. Then waits until the shard
/// has no unfinished transactions, and returns its revision.
///
/// # Errors
/// [`Failure::NotLeader`] and [`Failure::WrongShard`]; [`Failure::Busy`] if transactions are unfinished at the deadline, or while a reshard
/// or a restore fills the shard.
async fn pause_writes(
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
