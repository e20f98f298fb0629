//! Deletes the rows of a shard after a committed [`Clear`](shkv_proto::message::BatchOp::Clear). Each leader continues
//! where the log ends.

#![expect(clippy::disallowed_methods, reason = "waits: after a failed step")]

use super::{FINISH_BACKOFF_MIN, call};
use crate::machine::{ClearRows, WriteKind};
use crate::reads::read_blocking;
use crate::reads::scan::read_page_blocking;
use crate::replica_view::ReplicaView;
use crate::rows::page::PageLimits;
use crate::rows::store::StoreError;
use crate::shared::Shared;
use bytes::Bytes;
use shkv_proto::limits::{PAGE_BYTES_DEFAULT, REMOVED_ROWS_MAX};
use shkv_proto::message::{Failure, Scan};
use shkv_proto::{ShardId, codec, reserved};
use std::sync::Arc;

/// The rows that a step lists at once. Debug builds reach the limit with few rows.
const STEP: PageLimits =
    PageLimits { rows: if cfg!(debug_assertions) { 64 } else { REMOVED_ROWS_MAX }, bytes: PAGE_BYTES_DEFAULT };

/// Proposes steps until the shard is empty, or one fails. The shard's owner then starts it again, if it still leads.
pub async fn run(shared: Arc<Shared>, shard: ShardId) {
    let Some(replica_view) = shared.replica_view(shard) else { return };
    if let Err(failure) = delete_rows(&shared, &replica_view).await {
        tracing::debug!(%shard, "a shard is not cleared yet: {failure}");
        tokio::time::sleep(FINISH_BACKOFF_MIN).await;
    }
    replica_view.end_clearing_task();
}

async fn delete_rows(shared: &Shared, replica_view: &Arc<ReplicaView>) -> Result<(), Failure> {
    while replica_view.view.read().state.locks.clearing().is_some() {
        let listed = replica_view.clone();
        let Some(head) = read_blocking(move || next_step(&listed)).await? else { break };
        call::propose(shared, replica_view.shard, WriteKind::ClearRows, head.into(), Bytes::new(), None).await?;
    }
    Ok(())
}

/// Returns the head of the next [`WriteKind::ClearRows`]; `None` if the shard is not being cleared. Blocks on the disk.
///
/// # Errors
/// [`StoreError`].
pub fn next_step(replica_view: &ReplicaView) -> Result<Option<Vec<u8>>, StoreError> {
    let clearing = replica_view.view.read().state.locks.clearing().map(|(txn, start)| (txn, start.to_vec()));
    let Some((txn, start)) = clearing else { return Ok(None) };
    let mut pages = Vec::new();
    for (first, end) in [(&[][..], Some(reserved::KEYS.start)), (reserved::KEYS.end, None)] {
        let range = Scan::range(replica_view.keyspace(), first.max(&start[..]).to_vec(), end.map(<[u8]>::to_vec));
        let page = read_page_blocking(replica_view, &Scan { keys_only: true, ..range }, STEP)?;
        let is_full = page.next.is_some();
        pages.push(page);
        if is_full {
            break;
        }
    }
    let keys = pages.iter().flat_map(|page| page.iter().map(|(key, ..)| key)).collect();
    let next = pages.last().and_then(|page| page.next.as_deref());
    Ok(Some(codec::encode(&ClearRows { txn, start: &start, keys, next }).expect("two pages of keys fit into a head")))
}
