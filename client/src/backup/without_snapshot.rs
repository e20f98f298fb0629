//! Copies without a snapshot, as below feature level 6: pages have the current rows, and each later change of them.
//! That works only while the backup stays within the change buffers of the nodes.

use super::store::{BackupError, CopyStore, ShardOfKeyspace};
use super::{SHARDS_IN_FLIGHT, concurrently};
use crate::client::Client;
use crate::error::Error;
use shkv_proto::message::RefusalCode;
use shkv_proto::{Feature, ShardId};
use std::collections::BTreeMap;

/// Number of pages after which the other shards get their turn, so that their changes are not evicted.
const PAGES_PER_TURN: usize = 8;

/// Copies each shard up to its revision in `revisions`, or until it has been current once.
///
/// # Errors
/// [`RefusalCode::Forgotten`] if copies had to start again.
pub(super) async fn copy<S: CopyStore>(
    client: &Client,
    store: &S,
    shards: &[ShardOfKeyspace],
    revisions: &BTreeMap<ShardId, u64>,
) -> Result<(), BackupError<S::Error>> {
    let mut unfinished = shards.to_vec();
    while !unfinished.is_empty() {
        let turns = shards.iter().map(|shard| take_turn(client, store, *shard, revisions.get(&shard.1).copied()));
        let turns = BTreeMap::from_iter(concurrently(turns.collect(), SHARDS_IN_FLIGHT).await?);
        if turns.values().any(|turn| *turn == Turn::Restarted) {
            let text = format!(
                "rows change faster than they are copied; give the nodes more --change-buffer-bytes, or let the \
                 cluster reach feature level {}",
                Feature::SnapshotBackups.level()
            );
            return Err(Error::refused(RefusalCode::Forgotten, text).into());
        }
        unfinished.retain(|shard| turns[&shard.1] != Turn::Complete);
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    Complete,
    Incomplete,
    Restarted,
}

async fn take_turn<S: CopyStore>(
    client: &Client,
    store: &S,
    shard: ShardOfKeyspace,
    revision: Option<u64>,
) -> Result<(ShardId, Turn), BackupError<S::Error>> {
    for _ in 0..PAGES_PER_TURN {
        let progress = store.progress(shard).map_err(BackupError::Store)?;
        let page = match client.copy_rows(shard, &progress).await {
            Err(Error::Refused { code: RefusalCode::Forgotten, .. }) => {
                store.restart(shard).map_err(BackupError::Store)?;
                return Ok((shard.1, Turn::Restarted));
            }
            page => page?,
        };
        if page.head.progress != progress {
            store.append(shard, &page).map_err(BackupError::Store)?;
        }
        if page.reaches(revision.unwrap_or(page.head.revision)) {
            return Ok((shard.1, Turn::Complete));
        }
    }
    Ok((shard.1, Turn::Incomplete))
}
