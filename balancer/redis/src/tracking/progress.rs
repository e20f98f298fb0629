//! Which changes of a database the table has. They arrive twice: from the feed, and from the checks that replies wait
//! for. Pure.

use shkv_client::change_stream::Change;
use shkv_proto::route::Routes;
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The position of the table in the shards of a keyspace.
#[derive(Debug)]
pub(super) struct Progress {
    pub(super) keyspace: KeyspaceId,
    /// A map with the shards at the start of the feed. After a reshard their checks fail, and the feed starts again.
    routes: Arc<Routes>,
    /// The revision of each of these shards up to which all changes were applied.
    applied: BTreeMap<ShardId, u64>,
}

impl Progress {
    /// Creates the position before the first change.
    pub(super) fn new(keyspace: KeyspaceId, routes: Arc<Routes>) -> Self {
        let applied = routes.map().shards_of(keyspace).map(|shard| (shard.id, 0)).collect();
        Self { keyspace, routes, applied }
    }

    /// Returns each shard with the revision up to which all its changes were applied.
    pub(super) fn positions(&self) -> Vec<(ShardId, u64)> {
        self.applied.iter().map(|(shard, applied)| (*shard, *applied)).collect()
    }

    /// Returns the revision of a shard up to which all changes were applied.
    pub(super) fn applied(&self, shard: ShardId) -> u64 {
        self.applied.get(&shard).copied().unwrap_or(0)
    }

    /// Removes the changes that were applied already. With the others, the table reaches `positions`.
    pub(super) fn advance(&mut self, changes: &mut Vec<Change>, positions: BTreeMap<ShardId, u64>) {
        changes.retain(|change| {
            self.routes.shard_of(self.keyspace, &change.key).is_none_or(|shard| change.version > self.applied(shard.id))
        });
        for (shard, position) in positions {
            self.applied.entry(shard).and_modify(|applied| *applied = position.max(*applied));
        }
    }
}
