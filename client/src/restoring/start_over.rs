//! Deletes the rows of an interrupted restore, while its shards stay closed.
//!
//! First all shards get a moment that no backup has. From then on the old restore can be neither continued nor completed,
//! even if this procedure is interrupted. Each shard gets the new moment only when it is empty.

use super::{ClosedKeyspace, taken_over};
use crate::client::Client;
use crate::copying::{PAGE_TIME_MAX, call_shard};
use crate::error::Error;
use bytes::Bytes;
use shkv_proto::frame::Kind;
use shkv_proto::ids::ShardId;
use shkv_proto::message::{BatchOp, Condition, RestoreStep, RowHead, Scan, ScanDone};
use shkv_proto::reserved;

/// End of the moment of shards whose rows are being deleted.
pub(super) const STARTING_OVER: &str = " (starting over)";
/// Maximum number of rows, and bytes of their keys, that one request deletes.
const PAGE_ROWS_MAX: u32 = 2_000;
const PAGE_BYTES_MAX: u32 = 512 << 10;

/// Deletes all rows of the closed `shards`, and assigns the shards to the restore of `moment`.
///
/// # Errors
/// [`Error::Refused`], also if another restore still writes; [`Error::Unavailable`]; [`Error::Unknown`].
pub(super) async fn run(
    client: &Client,
    keyspace: &ClosedKeyspace,
    shards: &[ShardId],
    moment: &str,
) -> Result<(), Error> {
    let deleting = format!("{moment}{STARTING_OVER}");
    // `Complete` visits the shards in the same order, so the first shard decides between this and a restore that still runs.
    for shard in shards {
        let revision = scan_keys(client, keyspace, *shard, (vec![], None)).await?.revision;
        replace(client, keyspace, *shard, &deleting, revision).await?;
    }
    for shard in shards {
        // A scan of all rows skips those that describe the keys of an etcd keyspace.
        for range in [(reserved::ETCD_ROWS.start.to_vec(), Some(reserved::ETCD_ROWS.end)), (vec![], None)] {
            delete_rows(client, keyspace, *shard, range).await?;
        }
        let revision = empty_revision(client, keyspace, *shard).await?.ok_or_else(|| taken_over(&keyspace.name))?;
        replace(client, keyspace, *shard, moment, revision).await?;
    }
    Ok(())
}

/// Sets the moment of a closed shard that is still at `revision`.
pub(super) async fn replace(
    client: &Client,
    keyspace: &ClosedKeyspace,
    shard: ShardId,
    moment: &str,
    revision: u64,
) -> Result<(), Error> {
    match client.restore_step((keyspace.id, shard), moment, RestoreStep::Replace { revision }).await? {
        Some(state) if state.moment == moment && !state.is_complete => Ok(()),
        Some(_) | None => Err(taken_over(&keyspace.name)),
    }
}

/// The first key of a range, and its exclusive end if it has one.
pub(super) type KeyRange = (Vec<u8>, Option<&'static [u8]>);

/// Deletes the rows of a range in a shard.
async fn delete_rows(
    client: &Client,
    keyspace: &ClosedKeyspace,
    shard: ShardId,
    (start, end): KeyRange,
) -> Result<(), Error> {
    let mut next = Some(start);
    while let Some(start) = next {
        let page = scan_keys(client, keyspace, shard, (start.clone(), end)).await?;
        next = page.next;
        let ops: Vec<_> = page.rows.iter().map(deletion).collect();
        if ops.is_empty() {
            continue;
        }
        match client.fill(keyspace, shard, &ops, Bytes::new()).await {
            Err(Error::Condition { .. }) => next = Some(start), // a row has expired, or was deleted or written
            deleted => deleted?,
        }
    }
    Ok(())
}

/// Returns a conditional delete, so that a delayed request of an interrupted attempt cannot delete a row restored later.
fn deletion(row: &RowHead) -> BatchOp<'_> {
    BatchOp::Delete { key: &row.key, condition: Condition::Version(row.version) }
}

/// Returns the revision of a closed shard before it was found empty; `None` if it has rows.
async fn empty_revision(client: &Client, keyspace: &ClosedKeyspace, shard: ShardId) -> Result<Option<u64>, Error> {
    let mut page = scan_keys(client, keyspace, shard, (vec![], None)).await?;
    let revision = page.revision;
    while page.rows.is_empty() {
        // A page can end early, after very many deleted rows.
        let Some(start) = page.next else { return Ok(Some(revision)) };
        page = scan_keys(client, keyspace, shard, (start, None)).await?;
    }
    Ok(None)
}

pub(super) async fn scan_keys(
    client: &Client,
    keyspace: &ClosedKeyspace,
    shard: ShardId,
    (start, end): KeyRange,
) -> Result<ScanDone, Error> {
    let scan = Scan {
        rows_max: PAGE_ROWS_MAX,
        bytes_max: PAGE_BYTES_MAX,
        keys_only: true,
        ..Scan::range(keyspace.id, start, end.map(<[u8]>::to_vec))
    };
    Ok(call_shard(client, Kind::ScanClosed, (keyspace.id, shard), &scan, PAGE_TIME_MAX).await?.head)
}
