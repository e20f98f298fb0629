//! Selects the nodes for replicas. Pure. Consistent hashing with bounded loads: among the nodes with the lowest load relative to their
//! capacity, the one with the highest rendezvous weight for the shard is selected (after Mirrokni, Thorup and Zadimoghaddam, "Consistent
//! hashing with bounded loads", 2018). A node that joins or leaves therefore moves only its share of the replicas.

use shkv_proto::hashing::{key_hash, rendezvous_weight};
use shkv_proto::map::{NodeInfo, ReplicaInfo, ReplicaRole, ShardInfo};
use shkv_proto::{KeyspaceId, Map, NodeId, ReplicaId, ShardId};
use std::collections::{BTreeMap, BTreeSet};

/// Minimum number of copies of a pinned shard, even if it is pinned to fewer nodes, so that it survives the loss of any one node. A lower
/// replication factor of its keyspace has precedence.
const COPIES_MIN: u32 = 3;

/// Minimum replication factor of the system shard.
pub(crate) const SYSTEM_REPLICAS_MIN: u32 = 3;

/// Returns the replication factor of a shard that serves `keyspace`, or will after a reshard. The system shard has the highest one of
/// all keyspaces.
pub(crate) fn copies_wanted(map: &Map, shard: &ShardInfo, keyspace: KeyspaceId) -> usize {
    if keyspace == KeyspaceId::SYSTEM {
        return map.keyspaces.iter().map(|keyspace| keyspace.replicas).fold(SYSTEM_REPLICAS_MIN, u32::max) as usize;
    }
    let keyspace = map.keyspaces.iter().find(|info| info.id == keyspace);
    replication_factor(&shard.pinned, keyspace.map_or(1, |found| found.replicas))
}

/// Returns the replication factor of a shard, regardless of the number of nodes.
pub(crate) fn replication_factor(pinned: &[String], replicas: u32) -> usize {
    if pinned.is_empty() { replicas as usize } else { pinned.len().max(replicas.min(COPIES_MIN) as usize) }
}

/// Number of replicas and capacity of each node on which replicas may be placed. Learners count as replicas; leaving replicas do not.
#[derive(Clone, Debug)]
pub(crate) struct NodeLoads {
    replicas: BTreeMap<NodeId, (u64, u64)>,
    /// Nodes whose disks are full. Replicas may move away from them, and are placed on them only if no other node qualifies.
    full: BTreeSet<NodeId>,
    /// The replicas of new shards among them.
    new: BTreeMap<NodeId, u64>,
}

impl NodeLoads {
    /// Computes the loads of these nodes.
    pub(crate) fn of<'a>(map: &Map, nodes: impl Iterator<Item = &'a NodeInfo>) -> Self {
        let mut replicas: BTreeMap<NodeId, (u64, u64)> =
            nodes.map(|node| (node.id, (0, u64::from(node.capacity.max(1))))).collect();
        let shards = map.shards.iter().filter(|shard| !map.is_retired(shard));
        for replica in shards.flat_map(|shard| &shard.replicas) {
            if replica.role != ReplicaRole::Leaving
                && let Some((count, _)) = replicas.get_mut(&replica.node)
            {
                *count += 1;
            }
        }
        Self { replicas, full: BTreeSet::new(), new: BTreeMap::new() }
    }

    /// Omits the source shards of a reshard, so that the loads are even after it.
    pub(crate) fn without(mut self, map: &Map, sources: &[ShardId]) -> Self {
        let replicas = sources.iter().filter_map(|id| map.shard(*id)).flat_map(|shard| &shard.replicas);
        replicas.filter(|replica| replica.role != ReplicaRole::Leaving).for_each(|replica| self.remove(replica.node));
        self
    }

    /// Marks the nodes whose disks are full.
    pub(crate) fn with_full_disks(self, is_full: impl Fn(NodeId) -> bool) -> Self {
        Self { full: self.nodes().filter(|node| is_full(*node)).collect(), ..self }
    }

    /// Returns the ids of the nodes.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.replicas.keys().copied()
    }

    /// Returns whether a node is included.
    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.replicas.contains_key(&node)
    }

    /// Returns the number of nodes.
    pub(crate) fn len(&self) -> usize {
        self.replicas.len()
    }

    /// Adds a replica to a node.
    pub(crate) fn add(&mut self, node: NodeId) {
        if let Some((count, _)) = self.replicas.get_mut(&node) {
            *count += 1;
        }
    }

    /// Removes a replica from a node.
    pub(crate) fn remove(&mut self, node: NodeId) {
        if let Some((count, _)) = self.replicas.get_mut(&node) {
            *count = count.saturating_sub(1);
        }
    }

    /// Returns whether the current load of `from` is higher than the load of `to` would be with one more replica. Loads are relative to the
    /// capacities.
    fn would_balance(&self, from: NodeId, to: NodeId) -> bool {
        let (Some((from_count, from_capacity)), Some((to_count, to_capacity))) =
            (self.replicas.get(&from), self.replicas.get(&to))
        else {
            return false;
        };
        *from_count > 0
            && u128::from(*from_count) * u128::from(*to_capacity)
                > u128::from(to_count + 1) * u128::from(*from_capacity)
    }

    /// Returns the load of a node with `extra_replicas` additional replicas, in replicas per million units of capacity.
    fn fullness(&self, node: NodeId, extra_replicas: u64) -> u64 {
        self.replicas.get(&node).map_or(u64::MAX, |(count, capacity)| (count + extra_replicas) * 1_000_000 / capacity)
    }
}

/// Returns the rendezvous weight of a node for a shard.
pub(crate) fn weight(shard: ShardId, node: NodeId) -> u64 {
    rendezvous_weight(key_hash(&shard.0.to_le_bytes()), node.0)
}

/// Returns how many other replicas of a shard are in the same failure domain as `node`. The replica on `excluded` is not counted.
fn replicas_in_domain(map: &Map, shard: &ShardInfo, node: NodeId, excluded: Option<NodeId>) -> usize {
    let domain = map.node(node).map_or("", |info| info.domain.as_str());
    if domain.is_empty() {
        return 0;
    }
    let others = shard.replicas.iter().filter(|replica| {
        replica.role != ReplicaRole::Leaving && Some(replica.node) != excluded && replica.node != node
    });
    others.filter(|replica| map.node(replica.node).is_some_and(|info| info.domain == domain)).count()
}

/// Returns whether a shard is pinned to a node.
pub(crate) fn is_pinned_to(map: &Map, shard: &ShardInfo, node: NodeId) -> bool {
    map.node(node).is_some_and(|info| shard.pinned.contains(&info.name))
}

/// Returns the best node for another replica of a shard. `preferred` has precedence if it is in `loads` and has no replica of the shard.
pub(crate) fn best_node(map: &Map, shard: &ShardInfo, loads: &NodeLoads, preferred: Option<NodeId>) -> Option<NodeId> {
    let candidates = loads.nodes().filter(|node| shard.replica_on(*node).is_none());
    candidates.min_by_key(|node| {
        let pinned = is_pinned_to(map, shard, *node);
        let domain_replicas = replicas_in_domain(map, shard, *node, None);
        (
            Some(*node) != preferred,
            !pinned,
            loads.full.contains(node),
            domain_replicas,
            loads.fullness(*node, 1),
            // The node with the most replicas of a busy keyspace limits its writes.
            loads.new.get(node),
            u64::MAX - weight(shard.id, *node),
            *node,
        )
    })
}

/// Returns the nodes for the replicas of a new shard, at most `count`, and adds them to `loads`.
pub(crate) fn choose_nodes(map: &Map, shard: &ShardInfo, count: usize, loads: &mut NodeLoads) -> Vec<NodeId> {
    let mut placed = shard.clone();
    let mut nodes = Vec::new();
    while nodes.len() < count
        && let Some(node) = best_node(map, &placed, loads, None)
    {
        let id = ReplicaId(nodes.len() as u64 + 1);
        placed.replicas.push(ReplicaInfo { id, node, role: ReplicaRole::Voter });
        nodes.push(node);
    }
    for node in &nodes {
        loads.add(*node);
        *loads.new.entry(*node).or_default() += 1;
    }
    nodes
}

/// Returns the source and target of a move after which fewer replicas of a shard are in one failure domain.
pub(crate) fn separating_move(map: &Map, shard: &ShardInfo, loads: &NodeLoads) -> Option<(NodeId, NodeId)> {
    let mut sources = shard.replicas.iter().map(|replica| replica.node).filter(|from| !is_pinned_to(map, shard, *from));
    sources.find_map(|from| {
        let domain_replicas = Some(replicas_in_domain(map, shard, from, None)).filter(|count| *count > 0)?;
        let candidates = loads.nodes().filter(|node| shard.replica_on(*node).is_none() && !loads.full.contains(node));
        let separate = candidates.filter(|node| replicas_in_domain(map, shard, *node, Some(from)) < domain_replicas);
        let to = separate.min_by_key(|node| (loads.fullness(*node, 1), u64::MAX - weight(shard.id, *node)))?;
        Some((from, to))
    })
}

/// Returns the next move that evens out the loads or separates replicas of a shard in the same failure domain, as shard, source and
/// target. Only shards for which `may_move` returns true are moved.
pub(crate) fn next_move(
    map: &Map,
    loads: &NodeLoads,
    may_move: impl Fn(&ShardInfo) -> bool,
) -> Option<(ShardId, NodeId, NodeId)> {
    for shard in map.shards.iter().filter(|shard| may_move(shard)) {
        if let Some((from, to)) = separating_move(map, shard, loads) {
            return Some((shard.id, from, to));
        }
    }
    let mut fullest: Vec<NodeId> = loads.nodes().collect();
    fullest.sort_by_key(|node| (u64::MAX - loads.fullness(*node, 0), *node));
    let mut emptiest: Vec<NodeId> = loads.nodes().filter(|node| !loads.full.contains(node)).collect();
    emptiest.sort_by_key(|node| (loads.fullness(*node, 1), *node));
    for to in emptiest {
        for from in &fullest {
            if !loads.would_balance(*from, to) {
                break; // the remaining ones have lower loads
            }
            let movable = map.shards.iter().filter(|shard| {
                !is_pinned_to(map, shard, *from)
                    && may_move(shard)
                    && shard.replica_on(*from).is_some()
                    && shard.replica_on(to).is_none()
                    && replicas_in_domain(map, shard, to, Some(*from)) <= replicas_in_domain(map, shard, *from, None)
            });
            if let Some(shard) = movable.max_by_key(|shard| weight(shard.id, to)) {
                return Some((shard.id, *from, to));
            }
        }
    }
    None
}
