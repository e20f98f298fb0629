//! Selects the nodes on which the leaders of keyspaces are gathered. Pure.
//!
//! The result depends on the current leaders, so that few move. It is stable: each transfer towards it leaves it
//! unchanged.

use shkv_proto::{KeyspaceId, NodeId, ShardId};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A shard whose leader is gathered with the others of its keyspace.
#[derive(Debug)]
pub(super) struct GatheredShard {
    pub(super) id: ShardId,
    /// The keyspace with which it is gathered: its own, or database 0 for all keyspaces of Redis clients.
    pub(super) keyspace: KeyspaceId,
    /// Whether it belongs to that keyspace. Other shards follow these, as Sentinel does.
    pub(super) is_own: bool,
    pub(super) leader: NodeId,
    /// The nodes that may lead it.
    pub(super) candidates: Vec<NodeId>,
}

/// Shards of one keyspace that one node is to lead.
#[derive(Debug)]
struct Group<'a> {
    node: NodeId,
    shards: Vec<&'a GatheredShard>,
}

/// Returns the node that should lead each shard. Shards without candidates are omitted.
pub(super) fn targets(shards: &[GatheredShard]) -> BTreeMap<ShardId, NodeId> {
    let mut by_keyspace: BTreeMap<KeyspaceId, Vec<&GatheredShard>> = BTreeMap::new();
    for shard in shards {
        by_keyspace.entry(shard.keyspace).or_default().push(shard);
    }
    let mut groups: Vec<Group<'_>> = by_keyspace.into_values().flat_map(cover).collect();
    separate(&mut groups);
    groups.iter().flat_map(|group| group.shards.iter().map(|shard| (shard.id, group.node))).collect()
}

/// Divides the shards of a keyspace among few nodes: the greedy algorithm for set cover. Of the nodes that can lead
/// the same shards, the one that leads most of them gets them.
fn cover(shards: Vec<&GatheredShard>) -> Vec<Group<'_>> {
    let mut can_lead: BTreeMap<NodeId, BTreeMap<ShardId, &GatheredShard>> = BTreeMap::new();
    for shard in shards {
        for node in &shard.candidates {
            can_lead.entry(*node).or_default().insert(shard.id, shard);
        }
    }
    let mut groups = Vec::new();
    // The groups do not depend on the current leaders: otherwise each transfer could change them.
    while let Some((_, shards)) =
        can_lead.iter().max_by_key(|(node, shards)| (weight(shards.values().copied()), Reverse(**node)))
    {
        let shards: Vec<&GatheredShard> = shards.values().copied().collect();
        for shard in &shards {
            for node in &shard.candidates {
                let rest = can_lead.get_mut(node).expect("the shard is listed for each of its candidates");
                rest.remove(&shard.id);
                if rest.is_empty() {
                    can_lead.remove(node);
                }
            }
        }
        let led = |node: NodeId| weight(shards.iter().copied().filter(|shard| shard.leader == node));
        let node = common_candidates(&shards).max_by_key(|node| (led(*node), Reverse(*node)));
        groups.push(Group { node: node.expect("the shards were listed for one node"), shards });
    }
    groups
}

/// Returns the number of shards that belong to their keyspace, and the total.
fn weight<'a>(shards: impl Iterator<Item = &'a GatheredShard>) -> (usize, usize) {
    shards.fold((0, 0), |(own, all), shard| (own + usize::from(shard.is_own), all + 1))
}

/// Returns the nodes that may lead all of the shards.
fn common_candidates(shards: &[&GatheredShard]) -> impl Iterator<Item = NodeId> {
    let first = shards.first().into_iter().flat_map(|shard| shard.candidates.iter().copied());
    first.filter(|node| shards.iter().all(|shard| shard.candidates.contains(node)))
}

/// Moves whole groups, the smallest first, to nodes that then still lead fewer shards than the old node did.
fn separate(groups: &mut [Group<'_>]) {
    groups.sort_by_key(|group| (group.shards.len(), Reverse(group.shards[0].id)));
    let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    groups.iter().for_each(|group| *counts.entry(group.node).or_default() += group.shards.len());
    for group in groups {
        let size = group.shards.len();
        let count = |node: NodeId| counts.get(&node).copied().unwrap_or(0);
        let target = common_candidates(&group.shards).min_by_key(|node| (count(*node), *node));
        if let Some(target) = target.filter(|target| count(*target) + size < count(group.node)) {
            *counts.entry(group.node).or_default() -= size;
            *counts.entry(target).or_default() += size;
            group.node = target;
        }
    }
}
