//! The stored decisions about leaders: which keyspaces have theirs gathered on few nodes, and which have them spread.
//! Pure.
//!
//! Gathered leaders need fewer messages and syncs, in larger batches, so they are the default. Spread leaders use the
//! processors and disks of more machines.

use serde::{Deserialize, Serialize};
use shkv_proto::Feature;
use shkv_proto::message::{LeaderMode, LeaderPlacement, NodeCapacity};
use shkv_proto::{KeyspaceId, Map, NodeId, ShardId};
use std::collections::BTreeMap;

/// Seconds for which a leader stays on the node to which an operator has transferred it.
pub(crate) const TRANSFER_KEPT_S: u64 = 3_600;

/// The row `leaders` of the system shard. Later releases may add fields.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LeaderPolicy {
    pub(crate) mode: LeaderMode,
    /// Keyspaces whose leaders are spread because of their load, each with the reason.
    pub(crate) overloaded: BTreeMap<KeyspaceId, String>,
    /// Shards that an operator has transferred, each with the node and the time in seconds since 1970.
    pub(crate) transferred: BTreeMap<ShardId, (NodeId, u64)>,
}

impl LeaderPolicy {
    /// Returns why the leaders of all keyspaces are spread, if they are. `capacities` has the last report of each node
    /// that is up.
    pub(crate) fn reason_to_spread_all(
        &self,
        level: u32,
        mut capacities: impl Iterator<Item = Option<NodeCapacity>>,
    ) -> Option<&'static str> {
        if self.mode != LeaderMode::Auto {
            Some("set by `shkv cluster leaders spread`")
        } else if !Feature::GatheredLeaders.is_in(level) {
            Some("gathering them needs a higher feature level")
        } else if capacities.any(|capacity| capacity.is_none()) {
            Some("a node cannot measure its processors")
        } else {
            None
        }
    }

    /// Returns the placement as clients see it.
    pub(crate) fn placement(&self, map: &Map, all_spread: Option<&str>) -> LeaderPlacement {
        let mut placement = LeaderPlacement::default();
        placement.mode = self.mode;
        placement.all_spread = all_spread.map(str::to_owned);
        if all_spread.is_none() {
            let reason = |keyspace| {
                let is_pinned = map.shards_of(keyspace).all(|shard| !shard.pinned.is_empty());
                let pinned = is_pinned.then(|| "its shards are pinned to nodes".to_owned());
                Some((keyspace, pinned.or_else(|| self.overloaded.get(&keyspace).cloned())?))
            };
            placement.spread = map.keyspaces.iter().filter_map(|keyspace| reason(keyspace.id)).collect();
        }
        placement
    }
}
