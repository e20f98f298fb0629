//! The stored decisions about leaders: which keyspaces have theirs gathered on few nodes, and which have them spread.
//! Pure.
//!
//! Gathered leaders need fewer messages and syncs, in larger batches, so they are the default. Spread leaders use the
//! processors and disks of more machines.

use serde::{Deserialize, Serialize};
use shkv_proto::message::{Failure, LeaderMode, LeaderPlacement, NodeCapacity, RefusalCode};
use shkv_proto::slots::HashFunction;
use shkv_proto::{KeyspaceId, Map, NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};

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
    /// The failure domains in which leaders are placed, the most preferred first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) preferred: Vec<String>,
    /// Why a node is saturated although others are not, and what an operator can do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) bottleneck: Option<String>,
}

impl LeaderPolicy {
    /// Sets the preferred domains, and ends the effect of manual transfers.
    ///
    /// # Errors
    /// A refusal if a domain has no node, or occurs twice.
    pub(crate) fn prefer(&mut self, domains: &[String], map: &Map) -> Result<(), Failure> {
        let known: BTreeSet<_> = map.nodes.iter().map(|node| &node.domain).filter(|it| !it.is_empty()).collect();
        for (at, domain) in domains.iter().enumerate() {
            if !known.contains(domain) {
                let text = format!(
                    "no node was started with --domain {domain:?}; the domains are {:?}",
                    Vec::from_iter(known)
                );
                return Err(Failure::refusal(RefusalCode::NotFound, text));
            }
            if domains[..at].contains(domain) {
                return Err(Failure::refusal(RefusalCode::Malformed, format!("domain {domain:?} is listed twice")));
            }
        }
        self.preferred = domains.to_vec();
        self.transferred.clear();
        Ok(())
    }

    /// Returns why the leaders of all keyspaces are spread, if they are. `capacities` has the last report of each node
    /// that is up.
    pub(crate) fn reason_to_spread_all(
        &self,
        mut capacities: impl Iterator<Item = Option<NodeCapacity>>,
    ) -> Option<&'static str> {
        if self.mode != LeaderMode::Auto {
            Some("set by `shkv cluster leaders spread`")
        } else if capacities.any(|capacity| capacity.is_none()) {
            Some("a node cannot measure its processors")
        } else {
            None
        }
    }

    /// Returns why the leaders of one keyspace are spread, if they are.
    pub(crate) fn reason_to_spread(&self, keyspace: KeyspaceId) -> Option<&str> {
        match HashFunction::of(keyspace) {
            HashFunction::Slots => Some("it is partitioned by slots"),
            HashFunction::WholeKey => self.overloaded.get(&keyspace).map(String::as_str),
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
                Some((keyspace, pinned.or_else(|| self.reason_to_spread(keyspace).map(str::to_owned))?))
            };
            placement.spread = map.keyspaces.iter().filter_map(|keyspace| reason(keyspace.id)).collect();
        }
        placement
    }
}
