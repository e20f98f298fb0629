//! Reads at the mark of a snapshot. Any replica that has the mark answers, without a lease, and without waiting for locks.

use super::steps::{check_count, read_blocking, read_index};
use crate::machine::check_key;
use crate::replica_view::ReplicaView;
use crate::reply::Reply;
use crate::rows::marks::Mark;
use crate::rows::page::{Page, PageLimits};
use crate::rows::past::{PageAt, RowsAt};
use crate::rows::store::StoreError;
use crate::rows::view::{OwnedRow, View};
use crate::rows::view_lock::ViewGuard;
use crate::shared::Shared;
use shkv_proto::limits::PAGE_BYTES_MAX;
use shkv_proto::message::{
    Consistency, Failure, Get, GetDone, GetManyAt, GetManyDone, GetManyRow, GetWithExpiryDone, NEVER, RefusalCode,
    Scan, snapshot_lost,
};
use shkv_proto::{Frame, KeyspaceId, Kind, ShardId, SnapshotId, codec};
use std::sync::Arc;

/// Handles a [`Get`] at a snapshot, with or without the expiry time.
pub async fn get(shared: Arc<Shared>, frame: Frame, id: SnapshotId, reply: Reply) {
    let read = async {
        let Get { keyspace, key, .. } =
            codec::decode_borrowed(&frame.head).map_err(|error| Failure::malformed(&error))?;
        rows(&shared, &frame, keyspace, &[key], id).await
    };
    let (mark, row) = match read.await {
        Ok((mark, mut rows)) => (mark, rows.pop().flatten()),
        Err(failure) => return reply.failed(&failure),
    };
    let (version, expires) = (row.as_ref().map(|row| row.version), row.as_ref().and_then(expiry_of));
    let value = row.map(|row| row.value).unwrap_or_default();
    if frame.header.kind == Kind::GetWithExpiry {
        reply.rows(&GetWithExpiryDone { version, revision: mark.revision, expires, now: time_of(&mark) }, value);
    } else {
        reply.rows(&GetDone { version, revision: mark.revision, consistency: Consistency::Snapshot { id } }, value);
    }
}

/// Handles a [`GetManyAt`]. Rows after the first few megabytes are skipped.
pub async fn get_many(shared: Arc<Shared>, frame: Frame, mut reply: Reply) {
    let GetManyAt { get, id } = match codec::decode_borrowed(&frame.head) {
        Ok(head) => head,
        Err(error) => return reply.failed(&Failure::malformed(&error)),
    };
    if let Err(failure) = check_count(get.keys.len()) {
        return reply.failed(&failure);
    }
    reply.count = get.keys.len() as u32;
    let (mark, found) = match rows(&shared, &frame, get.keyspace, &get.keys, id).await {
        Ok(read) => read,
        Err(failure) => return reply.failed(&failure),
    };
    let mut values = Vec::new();
    let mut rows = vec![GetManyRow::Skipped; get.keys.len()];
    for (result, row) in rows.iter_mut().zip(found) {
        *result = row.map_or(GetManyRow::Absent, |row| {
            values.extend_from_slice(&row.value);
            GetManyRow::Row { version: row.version, expires: expiry_of(&row), value_bytes: row.value.len() as u32 }
        });
    }
    reply.rows(&GetManyDone { rows, revision: mark.revision, now: time_of(&mark) }, values.into());
}

/// Reads the rows of the first keys, until their values have [`PAGE_BYTES_MAX`] bytes. The keys are in the head of `frame`.
async fn rows(
    shared: &Shared,
    frame: &Frame,
    keyspace: KeyspaceId,
    keys: &[&[u8]],
    id: SnapshotId,
) -> Result<(Mark, Vec<Option<OwnedRow>>), Failure> {
    let replica_view = replica_of(shared, frame.header.shard, keyspace)?;
    keys.iter().try_for_each(|key| check_key(key))?;
    if !keys.iter().all(|key| replica_view.has_key(key)) {
        return Err(Failure::WrongShard { epoch: shared.epoch() });
    }
    let keys: Vec<_> = keys.iter().map(|key| frame.head.slice_ref(key)).collect();
    let read = move |view: ViewGuard<'_>, mark| {
        let reader = RowsAt::begin(&view, mark, keys.iter().map(|key| &key[..]));
        drop(view);
        let (mut rows, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        for row in reader.read() {
            let row = row?;
            bytes += row.as_ref().map_or(0, |row| row.value.len());
            rows.push(row);
            if bytes >= PAGE_BYTES_MAX {
                break;
            }
        }
        Ok((mark, rows))
    };
    read_at(shared, &replica_view, id, false, read).await
}

/// Reads a page at a snapshot.
pub(super) async fn page(
    shared: &Shared,
    shard: ShardId,
    scan: Scan,
    id: SnapshotId,
    limits: PageLimits,
) -> Result<Page, Failure> {
    let replica_view = replica_of(shared, shard, scan.keyspace)?;
    let read = move |view: ViewGuard<'_>, mark| {
        let reader = PageAt::begin(&view, mark, &scan, limits);
        drop(view);
        reader.read(&scan, limits)
    };
    read_at(shared, &replica_view, id, true, read).await
}

/// Returns the replica of a shard. One that no longer serves its keyspace still has the rows of its snapshots.
pub fn replica_of(shared: &Shared, shard: ShardId, keyspace: KeyspaceId) -> Result<Arc<ReplicaView>, Failure> {
    let replica_view = shared.replica_view(shard).filter(|replica_view| replica_view.keyspace() == keyspace);
    replica_view.ok_or_else(|| Failure::WrongShard { epoch: shared.epoch() })
}

/// Calls `read` with the view and the mark of a snapshot, on a thread that may block.
///
/// # Errors
/// [`Failure::NotLeader`] if a follower cannot answer. Only the leader refuses, because a follower may not have applied the mark yet.
async fn read_at<T: Send + 'static>(
    shared: &Shared,
    replica_view: &Arc<ReplicaView>,
    id: SnapshotId,
    sorts: bool,
    read: impl Fn(ViewGuard<'_>, Mark) -> Result<T, StoreError> + Send + Sync + 'static,
) -> Result<T, Failure> {
    let read = Arc::new(read);
    let attempt = || {
        let (replica_view, read) = (replica_view.clone(), read.clone());
        read_blocking(move || {
            if sorts {
                replica_view.sort_memtables();
            }
            let view = replica_view.view.read();
            match readable_mark(&view, id) {
                Ok(mark) => read(view, mark).map(Ok),
                Err(refusal) => Ok(Err(refusal)),
            }
        })
    };
    if let Ok(result) = attempt().await? {
        return Ok(result);
    }
    read_index(shared, replica_view).await?;
    attempt().await?
}

/// Returns the mark of a snapshot, or a refusal if the replica lacks it or its old rows.
pub fn readable_mark(view: &View, id: SnapshotId) -> Result<Mark, Failure> {
    let mark = view.state.marks.snapshot(id).ok_or_else(snapshot_lost)?;
    if view.has_rows_at(&mark) { Ok(mark) } else { Err(given_up()) }
}

fn given_up() -> Failure {
    let text = "the rows of that moment were given up: a node's disk is nearly full, or they exceeded its --history-disk-bytes";
    Failure::refusal(RefusalCode::Forgotten, text)
}

fn expiry_of(row: &OwnedRow) -> Option<u64> {
    Some(row.expires).filter(|expires| *expires != NEVER)
}

/// Returns the time from which the remaining time to live of rows is counted. The shard clock alone would be too early, because it only
/// advances with writes and expiries.
fn time_of(mark: &Mark) -> u64 {
    mark.clock_ms.max(mark.unix_ms)
}
