//! Progress of a reshard target: how much a new shard has copied from each source shard. Pure.

use serde::{Deserialize, Serialize};
use shkv_proto::message::CopyProgress;
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::BTreeMap;

/// Kind of the item in the last pages of a source that has its [`version_min`](super::shard_state::ShardState::version_min). Items of
/// kind 0 are write outcomes. Since level 4.
pub const VERSION_MIN_ITEM: u8 = 1;
/// Kind of the item that has the source's [`HistorySetting`](shkv_proto::message::HistorySetting). Since level 4.
pub const HISTORY_ITEM: u8 = 2;

/// State of a shard that copies its rows from source shards. It serves no requests until it has all rows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReshardTarget {
    /// The keyspace that it will serve.
    pub keyspace: KeyspaceId,
    /// What was copied from each source shard.
    pub from: BTreeMap<ShardId, CopyProgress>,
    /// Time since a source shard last evicted all write outcomes of a client, in milliseconds of that shard's log time. The minimum over
    /// all sources; `None` if no source has evicted any.
    pub evicted_ago_ms: Option<u64>,
}

impl ReshardTarget {
    /// Creates a target that has copied nothing.
    #[must_use]
    pub fn new(keyspace: KeyspaceId, from: impl IntoIterator<Item = ShardId>) -> Self {
        let from = from.into_iter().map(|shard| (shard, CopyProgress::default())).collect();
        Self { keyspace, from, evicted_ago_ms: None }
    }

    /// Returns whether everything was copied from every source shard.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.from.values().all(|progress| progress.is_final)
    }
}
