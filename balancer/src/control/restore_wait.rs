//! Ends the wait of a cluster that was created for a restore.
//!
//! Each step is stored before the next one starts, so a repeated request continues an interrupted one.

use super::claims::send_all;
use super::{unix_s, update_state};
use crate::cluster::Cluster;
use crate::system_rows::SystemState;
use shkv_proto::message::{AWAITED_MOMENT, Failure, Restore, RestoreStep};
use shkv_proto::{Kind, ShardId};
use std::sync::Arc;

/// Lets new shards start open, and opens the shards for which the backup had no keyspace.
///
/// # Errors
/// A failure to reach a shard, or to write the change.
pub(crate) async fn end(cluster: &Arc<Cluster>) -> Result<(), Failure> {
    let open = |keyspace| Restore { keyspace, moment: AWAITED_MOMENT.into(), step: RestoreStep::Open };
    let stop_closing = |state: &mut SystemState| {
        let Some(wait) = state.restore_wait.as_mut().filter(|wait| !wait.is_over) else { return Ok(None) };
        let first_open = *wait.first_open.get_or_insert(state.map.next_shard);
        let closed = state.map.shards.iter().filter(|shard| shard.id < first_open && !state.map.is_retired(shard));
        let closed = closed.filter(|shard| shard.id != ShardId::SYSTEM);
        Ok(Some(closed.map(|shard| (shard.id, open(shard.keyspace))).collect()))
    };
    let Some(requests) = update_state(cluster, stop_closing).await? else { return Ok(()) };
    send_all(cluster, Kind::Restore, requests).await?;
    let finish = |state: &mut SystemState| {
        if let Some(wait) = state.restore_wait.as_mut().filter(|wait| !wait.is_over) {
            wait.is_over = true;
            state.note(unix_s(), "the backup is restored, and the cluster serves clients");
        }
        Ok(())
    };
    update_state(cluster, finish).await
}
