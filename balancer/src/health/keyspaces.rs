//! What the nodes report about keyspaces: which are etcd keyspaces, how much of their quotas they use, and which have a past. Pure.

use super::Health;
use shkv_proto::message::{KeyspaceHistory, NodeKeyspaces, Quota, StatusKeyspaces};
use shkv_proto::{KeyspaceId, Map, NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

impl Health {
    /// Records what a node reported about keyspaces.
    pub(crate) fn record_keyspaces(&mut self, node: NodeId, keyspaces: Option<NodeKeyspaces>) {
        self.keyspaces.remove(&node);
        self.keyspaces.extend(keyspaces.map(|keyspaces| (node, keyspaces)));
    }

    /// Records the keyspaces whose history a node has shortened.
    pub(crate) fn record_short_histories(&mut self, node: NodeId, keyspaces: Vec<KeyspaceId>) {
        self.short_histories.remove(&node);
        self.short_histories.extend((!keyspaces.is_empty()).then_some((node, keyspaces)));
    }

    /// Returns the keyspaces whose history is shorter than its setting, each with a live node that has shortened it.
    pub(crate) fn short_histories(&self, now: Instant) -> BTreeMap<KeyspaceId, NodeId> {
        let live = self.short_histories.iter().filter(|(node, _)| self.is_live(**node, now));
        live.flat_map(|(node, keyspaces)| keyspaces.iter().map(|keyspace| (*keyspace, *node))).collect()
    }

    /// Returns the keyspaces with a history or a snapshot, which a reshard would end.
    pub(crate) fn keyspaces_with_past(&self, now: Instant) -> BTreeSet<KeyspaceId> {
        let reports = KeyspaceHistory::of_nodes(&self.histories(now));
        reports.into_iter().filter(|(_, it)| it.setting.keep_ms > 0 || it.snapshots > 0).map(|(id, _)| id).collect()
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
