//! Reads rows from the leaders in this process, without waiting.
//!
//! A row is *at hand* if such a leader has its lease, and the row is in memory, not locked and not overdue. Every other
//! row needs a request.

use shkv_client::connection::{RowRead, StoredRow};
use shkv_client::store::Store;
use shkv_net::direct::{DirectReads, RowAddress};
use shkv_proto::access::Caller;
use shkv_proto::route::Routes;
use shkv_proto::{KeyspaceId, ShardId};
use std::sync::{Arc, Weak};

/// Some shards of a keyspace, in one version of the map.
#[derive(Clone, Debug)]
pub(crate) struct OwnRows {
    routes: Arc<Routes>,
    keyspace: KeyspaceId,
    /// Each has its leader if that is in this process.
    shards: Vec<(ShardId, Option<Weak<dyn DirectReads>>)>,
}

impl OwnRows {
    /// Creates a reader without shards.
    pub(crate) fn new(routes: Arc<Routes>, keyspace: KeyspaceId) -> Self {
        Self { routes, keyspace, shards: Vec::new() }
    }

    /// Adds the shard of a key. Returns it, and whether it is led in this process.
    pub(crate) fn add_shard_of(&mut self, key: &[u8], store: &Store) -> Option<(ShardId, bool)> {
        let shard = self.address(key)?.shard;
        let (_, leader) = match self.shards.iter().position(|(other, _)| *other == shard) {
            Some(at) => &self.shards[at],
            None => &*self.shards.push_mut((shard, store.balancer().own_leader(shard))),
        };
        Some((shard, leader.is_some()))
    }

    /// Returns whether the keyspace has a single shard.
    pub(crate) fn has_one_shard(&self) -> bool {
        self.routes.map().shards_of(self.keyspace).nth(1).is_none()
    }

    /// Returns whether one of its shards is led in this process.
    pub(crate) fn has_leader(&self) -> bool {
        self.shards.iter().any(|(_, leader)| leader.is_some())
    }

    /// Returns a row if it is at hand in one of its shards, and the caller may read it.
    pub(crate) fn get(&self, key: &[u8], caller: &Caller) -> Option<RowRead> {
        let (address, leader) = self.leader_of(key)?;
        caller.check_key(self.routes.map(), self.keyspace, key, false).ok()?;
        let (done, value) = leader.try_get(address)?;
        Some(RowRead {
            row: done.version.map(|version| StoredRow { version, value }),
            shard: address.shard,
            revision: done.revision,
            consistency: None,
            expires: done.expires,
            now: done.now,
        })
    }

    /// Returns whether the leader of a key is in this process, and no transaction has locked the key.
    pub(crate) fn is_unlocked(&self, key: &[u8]) -> bool {
        self.leader_of(key).is_some_and(|(address, leader)| leader.is_unlocked(address))
    }

    fn address<'a>(&self, key: &'a [u8]) -> Option<RowAddress<'a>> {
        let shard = self.routes.shard_of(self.keyspace, key)?.id;
        Some(RowAddress { keyspace: self.keyspace, key, shard, epoch: self.routes.map().epoch })
    }

    fn leader_of<'a>(&self, key: &'a [u8]) -> Option<(RowAddress<'a>, Arc<dyn DirectReads>)> {
        let address = self.address(key)?;
        let (_, leader) = self.shards.iter().find(|(shard, _)| *shard == address.shard)?;
        Some((address, leader.as_ref()?.upgrade()?))
    }
}
