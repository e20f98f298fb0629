//! The shard map: the nodes, the keyspaces, the shards of each keyspace, and the nodes of their replicas.
//!
//! The system shard stores it; messages carry copies with their [`Epoch`]. Pure.

use crate::ids::{ClusterId, Epoch, KeyspaceId, NodeId, ReplicaId, ShardId};
use crate::limits::{CAPACITY_DEFAULT, MAP_KEYSPACES_MAX, MAP_NODES_MAX, MAP_SHARDS_MAX};
use crate::slots::HashFunction;
use serde::{Deserialize, Serialize};

/// Keyspace that the command line and `Client` use by default.
pub const DEFAULT_KEYSPACE: &str = "default";

/// Copy of the cluster's metadata.
///
/// Invariants, checked by [`Map::check`]:
/// * Nodes, keyspaces and shards are sorted by id.
/// * The shards of a keyspace are either all key ranges or all hash ranges. They cover all keys without gaps or overlaps.
/// * A shard has at least one voter, at most one replica on each node, and only replica ids below `next_replica`.
/// * The ids of shards and keyspaces are below `next_shard` and `next_keyspace`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Map {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// Version of the map.
    pub epoch: Epoch,
    /// The nodes, sorted by id.
    pub nodes: Vec<NodeInfo>,
    /// The keyspaces, sorted by id, without the system keyspace.
    pub keyspaces: Vec<KeyspaceInfo>,
    /// The shards, sorted by id; the first is the system shard.
    pub shards: Vec<ShardInfo>,
    /// Id of the next new shard. A lower id that is not listed belongs to a removed shard.
    pub next_shard: ShardId,
    /// Id of the next new keyspace.
    pub next_keyspace: KeyspaceId,
}

/// Node of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeInfo {
    /// Its id.
    pub id: NodeId,
    /// Its name, such as `Server0`.
    pub name: String,
    /// Address of its protocol listener for other members, as `host:port`.
    pub addr: String,
    /// Address for clients outside of the members' network, if different.
    pub addr_outside: Option<String>,
    /// Failure domain, such as a rack or a zone; empty if unknown. Replicas of a shard are spread over domains.
    pub domain: String,
    /// Relative capacity; [`CAPACITY_DEFAULT`] is the default.
    pub capacity: u32,
    /// Name of its instance at the provisioner; empty if it was started manually.
    pub instance: String,
    /// Its membership state.
    pub state: NodeState,
}

/// Membership state of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NodeState {
    /// Registered, but has not responded as a member yet.
    Joining,
    /// Holds replicas.
    Up,
    /// Its replicas are being moved to other nodes.
    Draining,
    /// Its replicas are being moved to other nodes; then it is removed.
    Leaving,
    /// The given node, which has the same name, replaces it: its replicas are moved to that node; then it is removed.
    Replaced(NodeId),
}

impl NodeInfo {
    /// Creates a node of default capacity that was started manually.
    #[must_use]
    pub fn new(id: NodeId, name: impl Into<String>, addr: impl Into<String>) -> Self {
        Self {
            id,
            name: name.into(),
            addr: addr.into(),
            addr_outside: None,
            domain: String::new(),
            capacity: CAPACITY_DEFAULT,
            instance: String::new(),
            state: NodeState::Up,
        }
    }

    /// Returns whether the node remains a member: it is neither leaving nor replaced.
    #[must_use]
    pub fn stays(&self) -> bool {
        match self.state {
            NodeState::Joining | NodeState::Up | NodeState::Draining => true,
            NodeState::Leaving | NodeState::Replaced(_) => false,
        }
    }
}

/// Keyspace: a named ordered map of bytes to bytes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyspaceInfo {
    /// Its id.
    pub id: KeyspaceId,
    /// Its name.
    pub name: String,
    /// Replication factor. Shards have fewer replicas while there are fewer nodes.
    pub replicas: u32,
}

/// Part of a keyspace: the keys of one shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Part {
    /// Keys from `start` (inclusive) to `end` (exclusive); `None` for no end.
    Range {
        /// First key.
        start: Vec<u8>,
        /// End of the range, exclusive.
        end: Option<Vec<u8>>,
    },
    /// Keys whose [hash](HashFunction) is from `low` to `high`, inclusive.
    Hash {
        /// Lowest hash.
        low: u64,
        /// Highest hash.
        high: u64,
    },
}

impl Part {
    /// Returns the part that contains all keys.
    #[must_use]
    pub fn all() -> Self {
        Self::Range { start: Vec::new(), end: None }
    }

    /// Returns whether the part contains `key`, in a keyspace without slots. [`Part::has_key`] is right for all keyspaces.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.has_key(KeyspaceId::SYSTEM, key)
    }

    /// Returns whether this part of `keyspace` contains `key`.
    #[must_use]
    pub fn has_key(&self, keyspace: KeyspaceId, key: &[u8]) -> bool {
        match self {
            Self::Range { start, end } => key >= &start[..] && end.as_deref().is_none_or(|end| key < end),
            Self::Hash { low, high } => (*low..=*high).contains(&HashFunction::of(keyspace).hash(key)),
        }
    }

    /// Returns whether the two parts may have keys in common.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Hash { low, high }, Self::Hash { low: other_low, high: other_high }) => {
                low <= other_high && other_low <= high
            }
            (Self::Range { start, end }, Self::Range { start: other_start, end: other_end }) => {
                other_end.as_ref().is_none_or(|end| start < end) && end.as_ref().is_none_or(|end| other_start < end)
            }
            (Self::Hash { .. }, Self::Range { .. }) | (Self::Range { .. }, Self::Hash { .. }) => true,
        }
    }

    /// Splits all hashes into `count` ranges of equal size.
    #[must_use]
    pub fn hash_split(count: u32) -> Vec<Self> {
        let bound = |n: u32| ((u128::from(n) << 64) / u128::from(count)) as u64;
        (0..count)
            .map(|n| Self::Hash { low: bound(n), high: if n + 1 == count { u64::MAX } else { bound(n + 1) - 1 } })
            .collect()
    }

    /// Returns the parts of a hash-partitioned keyspace.
    ///
    /// # Errors
    /// A message, if the number of shards is out of range.
    pub fn by_hash(shards: u32) -> Result<Vec<Self>, String> {
        check_count(shards as usize)?;
        Ok(Self::hash_split(shards))
    }

    /// Returns the parts of a range-partitioned keyspace that is split at `keys`: one part more than there are keys.
    ///
    /// # Errors
    /// A message, if the keys are not in strictly ascending order, one is empty, or there are too many.
    pub fn by_ranges(keys: &[Vec<u8>]) -> Result<Vec<Self>, String> {
        check_count(keys.len() + 1)?;
        if keys.first().is_some_and(Vec::is_empty) || !keys.is_sorted_by(|a, b| a < b) {
            return Err("invalid keys to split at: expected keys in ascending order, none of them empty".into());
        }
        let starts = std::iter::once(Vec::new()).chain(keys.iter().cloned());
        let ends = keys.iter().cloned().map(Some).chain([None]);
        Ok(starts.zip(ends).map(|(start, end)| Self::Range { start, end }).collect())
    }
}

pub(crate) fn check_count(shards: usize) -> Result<(), String> {
    if (1..=MAP_SHARDS_MAX).contains(&shards) {
        return Ok(());
    }
    Err(format!("invalid number of shards {shards}: expected 1 to {MAP_SHARDS_MAX}"))
}

/// Shard of a keyspace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardInfo {
    /// Its id.
    pub id: ShardId,
    /// Its keyspace.
    pub keyspace: KeyspaceId,
    /// Its part of the keyspace.
    pub part: Part,
    /// Its replicas.
    pub replicas: Vec<ReplicaInfo>,
    /// Number of initial voters of its Raft group. Their replica ids are 1 to `founders`.
    pub founders: u32,
    /// Id of the next new replica. A lower id that is not listed belongs to a removed replica.
    pub next_replica: ReplicaId,
    /// Names of the nodes that it is pinned to; empty lets the balancer choose.
    pub pinned: Vec<String>,
}

impl ShardInfo {
    /// Creates a shard with a voter on each of these nodes; their replica ids start at 1.
    #[must_use]
    pub fn new(id: ShardId, keyspace: KeyspaceId, part: Part, nodes: &[NodeId]) -> Self {
        let voter =
            |(node, id): (&NodeId, u64)| ReplicaInfo { id: ReplicaId(id), node: *node, role: ReplicaRole::Voter };
        let count = nodes.len() as u32;
        Self {
            id,
            keyspace,
            part,
            replicas: nodes.iter().zip(1..).map(voter).collect(),
            founders: count,
            next_replica: ReplicaId(u64::from(count) + 1),
            pinned: vec![],
        }
    }

    /// Returns the voters, which can lead and serve reads.
    pub fn voters(&self) -> impl Iterator<Item = &ReplicaInfo> {
        self.replicas.iter().filter(|replica| replica.role != ReplicaRole::Learner)
    }

    /// Returns the replica on a node.
    #[must_use]
    pub fn replica_on(&self, node: NodeId) -> Option<&ReplicaInfo> {
        self.replicas.iter().find(|replica| replica.node == node)
    }
}

/// Replica of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaInfo {
    /// Its id in the shard's Raft group.
    pub id: ReplicaId,
    /// Its node.
    pub node: NodeId,
    /// Its role in the group.
    pub role: ReplicaRole,
}

/// Role of a replica in its Raft group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReplicaRole {
    /// Votes.
    Voter,
    /// Receives the log or a snapshot, but does not vote.
    Learner,
    /// Votes until a learner replaces it.
    Leaving,
}

impl Map {
    /// Creates an empty map with [`Epoch::NONE`].
    #[must_use]
    pub fn empty(cluster: ClusterId) -> Self {
        Self {
            cluster,
            epoch: Epoch::NONE,
            nodes: vec![],
            keyspaces: vec![],
            shards: vec![],
            next_shard: ShardId(0),
            next_keyspace: KeyspaceId(0),
        }
    }

    /// Returns the node with this id.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&NodeInfo> {
        self.nodes.binary_search_by_key(&id, |node| node.id).ok().map(|at| &self.nodes[at])
    }

    /// Returns the shard with this id.
    #[must_use]
    pub fn shard(&self, id: ShardId) -> Option<&ShardInfo> {
        self.shards.binary_search_by_key(&id, |shard| shard.id).ok().map(|at| &self.shards[at])
    }

    /// Returns the keyspace with this name.
    #[must_use]
    pub fn keyspace(&self, name: &str) -> Option<&KeyspaceInfo> {
        self.keyspaces.iter().find(|keyspace| keyspace.name == name)
    }

    /// Returns the shards of a keyspace.
    pub fn shards_of(&self, keyspace: KeyspaceId) -> impl Iterator<Item = &ShardInfo> {
        self.shards.iter().filter(move |shard| shard.keyspace == keyspace)
    }

    /// Returns whether a reshard of a keyspace into these parts would create any shard.
    pub fn lacks_any<'a>(&self, keyspace: KeyspaceId, parts: impl IntoIterator<Item = &'a Part>) -> bool {
        parts.into_iter().any(|part| self.shards_of(keyspace).all(|shard| shard.part != *part))
    }

    /// Returns whether a shard belongs to no listed keyspace: the keyspace was dropped, or a reshard has replaced the shard. Such a shard
    /// accepts no new requests, and is removed from the map once all transactions that it coordinates are finished. Also true for the
    /// target of a reshard before the switch.
    #[must_use]
    pub fn is_retired(&self, shard: &ShardInfo) -> bool {
        shard.keyspace != KeyspaceId::SYSTEM && self.keyspaces.iter().all(|keyspace| keyspace.id != shard.keyspace)
    }

    /// Checks the invariants. A map from a peer must be checked before it is used.
    ///
    /// # Errors
    /// A message that names the violated invariant.
    pub fn check(&self) -> Result<(), String> {
        let (nodes, keyspaces, shards) = (self.nodes.len(), self.keyspaces.len(), self.shards.len());
        if nodes > MAP_NODES_MAX || keyspaces > MAP_KEYSPACES_MAX || shards > MAP_SHARDS_MAX {
            return Err(format!(
                "the map has {nodes} nodes, {keyspaces} keyspaces and {shards} shards, which exceeds the limits"
            ));
        }
        if !self.nodes.is_sorted_by(|a, b| a.id < b.id)
            || !self.keyspaces.is_sorted_by(|a, b| a.id < b.id)
            || !self.shards.is_sorted_by(|a, b| a.id < b.id)
        {
            return Err("nodes, keyspaces or shards are not sorted by id".into());
        }
        if self.shards.last().is_some_and(|last| last.id >= self.next_shard)
            || self.keyspaces.last().is_some_and(|last| last.id >= self.next_keyspace)
        {
            return Err("a shard or a keyspace has an id that is not below the next id".into());
        }
        for shard in &self.shards {
            if shard.voters().next().is_none() {
                return Err(format!("shard {} has no voter", shard.id));
            }
            if shard.replicas.iter().any(|replica| replica.id >= shard.next_replica) {
                return Err(format!("shard {} has a replica id that is not below the next id", shard.id));
            }
            for (at, replica) in shard.replicas.iter().enumerate() {
                if self.node(replica.node).is_none() {
                    return Err(format!("shard {} has a replica on unknown node {}", shard.id, replica.node));
                }
                if shard.replicas[..at].iter().any(|other| other.node == replica.node) {
                    return Err(format!("shard {} has two replicas on node {}", shard.id, replica.node));
                }
            }
        }
        for keyspace in &self.keyspaces {
            self.check_cover(keyspace)?;
        }
        Ok(())
    }

    fn check_cover(&self, keyspace: &KeyspaceInfo) -> Result<(), String> {
        let parts: Vec<&Part> = self.shards_of(keyspace.id).map(|shard| &shard.part).collect();
        let mut hashes = Vec::new();
        let mut ranges = Vec::new();
        for part in &parts {
            match part {
                Part::Hash { low, high } => hashes.push((*low, *high)),
                Part::Range { start, end } => ranges.push((start, end)),
            }
        }
        hashes.sort_unstable();
        ranges.sort_unstable();
        let hash_cover = hashes.first().is_some_and(|first| first.0 == 0)
            && hashes.last().is_some_and(|last| last.1 == u64::MAX)
            && hashes.windows(2).all(|pair| pair[0].1.checked_add(1) == Some(pair[1].0));
        let range_cover = ranges.first().is_some_and(|first| first.0.is_empty())
            && ranges.last().is_some_and(|last| last.1.is_none())
            && ranges.windows(2).all(|pair| pair[0].1.as_ref() == Some(pair[1].0));
        if (hash_cover && ranges.is_empty()) || (range_cover && hashes.is_empty()) {
            return Ok(());
        }
        Err(format!("the shards of keyspace {} leave a gap or overlap", keyspace.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_split_assigns_each_key_to_one_part() {
        for count in [1, 2, 3, 7, 8, 64] {
            let parts = Part::hash_split(count);
            for n in 0..1_000_u32 {
                let key = n.to_be_bytes();
                assert_eq!(parts.iter().filter(|part| part.contains(&key)).count(), 1, "{count} parts, key {n}");
            }
        }
    }

    #[test]
    fn parts_of_a_new_keyspace_cover_all_keys() {
        let keys = |keys: &[&str]| keys.iter().map(|key| key.as_bytes().to_vec()).collect::<Vec<_>>();
        for (parts, count) in [
            (Part::by_hash(3), 3),
            (Part::by_ranges(&[]), 1),
            (Part::by_ranges(&keys(&["g", "p"])), 3),
            (Part::by_ranges(&[vec![7]]), 2),
        ] {
            let parts = parts.unwrap();
            assert_eq!(parts.len(), count);
            assert_eq!(map(parts).check(), Ok(()));
        }
        for wrong in [&["p", "g"][..], &["g", "g"], &["", "g"]] {
            assert!(Part::by_ranges(&keys(wrong)).unwrap_err().contains("ascending"), "{wrong:?}");
        }
        let many: Vec<Vec<u8>> = (1..=MAP_SHARDS_MAX as u32).map(|n| n.to_be_bytes().to_vec()).collect();
        for wrong in [Part::by_hash(0), Part::by_hash(MAP_SHARDS_MAX as u32 + 1), Part::by_ranges(&many)] {
            assert!(wrong.unwrap_err().contains("expected 1 to 10000"));
        }
    }

    fn map(parts: Vec<Part>) -> Map {
        let count = parts.len() as u32;
        let shard = |(n, part)| ShardInfo::new(ShardId(n), KeyspaceId(1), part, &[NodeId(1)]);
        Map {
            epoch: Epoch(1),
            nodes: vec![NodeInfo::new(NodeId(1), "a", "127.0.0.1:1")],
            keyspaces: vec![KeyspaceInfo { id: KeyspaceId(1), name: "default".into(), replicas: 1 }],
            shards: (1..).zip(parts).map(shard).collect(),
            next_shard: ShardId(count + 1),
            next_keyspace: KeyspaceId(2),
            ..Map::empty(ClusterId(1))
        }
    }

    #[test]
    fn map_that_violates_an_invariant_is_refused() {
        assert_eq!(map(Part::hash_split(8)).check(), Ok(()));
        assert_eq!(map(vec![Part::all()]).check(), Ok(()));
        let mut gap = Part::hash_split(4);
        gap.remove(2);
        assert!(map(gap).check().is_err());
        let overlap = vec![Part::all(), Part::all()];
        assert!(map(overlap).check().is_err());
        let mut stranger = map(Part::hash_split(2));
        stranger.shards[0].replicas[0].node = NodeId(9);
        assert!(stranger.check().is_err());
        let mut voteless = map(Part::hash_split(2));
        voteless.shards[0].replicas[0].role = ReplicaRole::Learner;
        assert!(voteless.check().is_err());
        let mut again = map(Part::hash_split(2));
        again.shards[1].next_replica = ReplicaId(1);
        assert!(again.check().is_err(), "a replica id would be reused");
    }
}
