//! What the nodes report about keyspaces: which are etcd keyspaces, and how much of their quotas they use. Pure.

use super::Health;
use shkv_proto::message::{NodeKeyspaces, Quota, StatusKeyspaces};
use shkv_proto::{KeyspaceId, Map, NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

impl Health {
    /// Records what a node reported about keyspaces. Earlier releases report nothing.
    pub(crate) fn record_keyspaces(&mut self, node: NodeId, keyspaces: Option<NodeKeyspaces>) {
        self.keyspaces.remove(&node);
        self.keyspaces.extend(keyspaces.map(|keyspaces| (node, keyspaces)));
    }

    /// Returns the keyspaces that any node has last reported as etcd keyspaces.
    pub(crate) fn etcd_keyspaces(&self) -> BTreeSet<KeyspaceId> {
        self.keyspaces.values().flat_map(|report| report.etcd.iter().copied()).collect()
    }

    /// Returns the etcd keyspaces and the use of `quotas`, which are by name.
    pub(crate) fn keyspaces(&self, map: &Map, quotas: &BTreeMap<String, u64>, now: Instant) -> StatusKeyspaces {
        // The leader's size counts, because a replica that lags or is being filled may have another one. Without a
        // leader nothing is written.
        let mut stored = BTreeMap::<ShardId, u64>::new();
        for (node, report) in &self.keyspaces {
            stored.extend(report.stored.iter().filter(|(shard, _)| self.leader(*shard, now) == Some(*node)).copied());
        }
        let quota = |(name, bytes_max): (&String, &u64)| {
            let keyspace = map.keyspace(name)?.id;
            let bytes = map.shards_of(keyspace).map(|shard| stored.get(&shard.id)).sum();
            Some(Quota { keyspace, bytes_max: *bytes_max, bytes })
        };
        let etcd = self.etcd_keyspaces().into_iter().collect();
        StatusKeyspaces { etcd, quotas: quotas.iter().filter_map(quota).collect() }
    }
}
