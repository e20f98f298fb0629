//! Routing from a key to its shard and on to a replica, shared by balancer and client. Performs no I/O.
//!
//! [`Routes`] is created from a [`Map`]; only its leader hints change afterwards.

use crate::hashing::{key_hash, rendezvous_order};
use crate::ids::{Epoch, KeyspaceId, NodeId, ShardId};
use crate::map::{Map, Part, ShardInfo};
use crate::message::{Consistency, Failure};
use crate::slots::HashFunction;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// Map with an index for lookups, and a leader hint for each shard.
#[derive(Debug)]
pub struct Routes {
    map: Map,
    by_keyspace: BTreeMap<KeyspaceId, SortedShards>,
    /// Node id of each shard's likely leader, by position in `map.shards`; 0 if unknown.
    leaders: Vec<AtomicU64>,
    /// Shards without a listed keyspace: sources of a reshard after its switch, targets before it, and shards of dropped keyspaces.
    unlisted: Vec<ShardId>,
    swaps: BTreeMap<KeyspaceId, Swap>,
    /// The nodes that eventual reads try first.
    near: Vec<NodeId>,
}

/// The last attempt to exchange the name of a keyspace with that of another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Swap {
    /// A map with a lower epoch may have another name for the keyspace.
    pub fence: Epoch,
    /// Whether the name may change at any moment, so that no request may rely on it.
    pub is_pending: bool,
}

/// Shards of a keyspace, sorted by part, as positions in `map.shards`.
#[derive(Debug)]
enum SortedShards {
    Hash(Vec<(u64, usize)>),
    Range(Vec<(Vec<u8>, usize)>),
}

impl Routes {
    /// Indexes a map. Leader hints are taken from `before`, unless the node no longer has a voter of the shard.
    #[must_use]
    pub fn new(map: Map, before: Option<&Self>) -> Self {
        let mut by_keyspace: BTreeMap<KeyspaceId, SortedShards> = BTreeMap::new();
        for (at, shard) in map.shards.iter().enumerate() {
            match &shard.part {
                Part::Hash { low, .. } => {
                    if let SortedShards::Hash(parts) =
                        by_keyspace.entry(shard.keyspace).or_insert(SortedShards::Hash(vec![]))
                    {
                        parts.push((*low, at));
                    }
                }
                Part::Range { start, .. } => {
                    if let SortedShards::Range(parts) =
                        by_keyspace.entry(shard.keyspace).or_insert(SortedShards::Range(vec![]))
                    {
                        parts.push((start.clone(), at));
                    }
                }
            }
        }
        for parts in by_keyspace.values_mut() {
            match parts {
                SortedShards::Hash(parts) => parts.sort_unstable(),
                SortedShards::Range(parts) => parts.sort_unstable(),
            }
        }
        let guess = |shard: &ShardInfo| {
            let leader = before.and_then(|routes| routes.leader(shard.id));
            leader.filter(|leader| shard.voters().any(|voter| voter.node == *leader)).map_or(0, |node| node.0)
        };
        let leaders = map.shards.iter().map(|shard| AtomicU64::new(guess(shard))).collect();
        let unlisted = map.shards.iter().filter(|shard| map.is_retired(shard)).map(|shard| shard.id).collect();
        Self { map, by_keyspace, leaders, unlisted, swaps: BTreeMap::new(), near: Vec::new() }
    }

    /// Sets the nodes that eventual reads try first.
    #[must_use]
    pub fn with_near(self, near: Vec<NodeId>) -> Self {
        Self { near, ..self }
    }

    /// Adds the swaps that were stored together with the map. Only balancers know them.
    #[must_use]
    pub fn with_swaps(self, swaps: BTreeMap<KeyspaceId, Swap>) -> Self {
        Self { swaps, ..self }
    }

    /// Returns the last swap of a keyspace, or the default if it had none.
    #[must_use]
    pub fn swap(&self, keyspace: KeyspaceId) -> Swap {
        self.swaps.get(&keyspace).copied().unwrap_or_default()
    }

    /// Checks that no swap of a keyspace has started since its name was looked up in the map of epoch `resolved_at`.
    ///
    /// # Errors
    /// [`Failure::Aborted`]: the name must be looked up again.
    pub fn check_name(&self, keyspace: KeyspaceId, resolved_at: Option<Epoch>) -> Result<(), Failure> {
        match resolved_at {
            Some(epoch) if epoch < self.swap(keyspace).fence => {
                Err(Failure::aborted("the keyspace was swapped with another one"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the failure of a request for a keyspace that the map lacks. If the request relies on a name, as for
    /// [`Self::check_name`], it is [`Failure::Aborted`]: another keyspace may have that name by now.
    #[must_use]
    pub fn missing_keyspace(keyspace: KeyspaceId, resolved_at: Option<Epoch>) -> Failure {
        match resolved_at {
            Some(_) => Failure::aborted("the keyspace was dropped"),
            None => Failure::unknown_keyspace(keyspace),
        }
    }

    /// Returns the map.
    #[must_use]
    pub fn map(&self) -> &Map {
        &self.map
    }

    /// Returns whether the keyspace exists.
    #[must_use]
    pub fn has(&self, keyspace: KeyspaceId) -> bool {
        self.map.keyspaces.iter().any(|info| info.id == keyspace)
    }

    /// Returns the shard that contains `key`; `None` if the keyspace does not exist.
    #[must_use]
    pub fn shard_of(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<&ShardInfo> {
        let at = match self.by_keyspace.get(&keyspace)? {
            SortedShards::Hash(parts) => {
                let hash = HashFunction::of(keyspace).hash(key);
                parts[parts.partition_point(|(low, _)| *low <= hash).checked_sub(1)?].1
            }
            SortedShards::Range(parts) => {
                parts[parts.partition_point(|(start, _)| start[..] <= *key).checked_sub(1)?].1
            }
        };
        Some(&self.map.shards[at])
    }

    /// Returns whether a causal token may come from a newer map than this one. `newest` is the highest shard id in the token, and
    /// `has_seen` returns whether the token contains a shard. With such a token, a read must go to the leader: a reshard may have moved the
    /// key, and a follower that has not applied the move would return a stale row.
    #[must_use]
    pub fn may_be_too_old(&self, newest: Option<ShardId>, has_seen: impl Fn(ShardId) -> bool) -> bool {
        newest.is_some_and(|newest| newest >= self.map.next_shard) || self.unlisted.iter().any(|shard| has_seen(*shard))
    }

    /// Returns the likely leader of a shard.
    #[must_use]
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        let at = self.position(shard)?;
        match self.leaders[at].load(Ordering::Relaxed) {
            0 => None,
            node => Some(NodeId(node)),
        }
    }

    /// Records the leader of a shard.
    pub fn note_leader(&self, shard: ShardId, node: NodeId) {
        if let Some(at) = self.position(shard) {
            self.leaders[at].store(node.0, Ordering::Relaxed);
        }
    }

    /// Records that `node` does not lead a shard. `hint` is the likely leader. Without a hint, if the recorded leader is `node` or unknown,
    /// the voter after `node` is recorded instead. Otherwise, requests that have time for only one attempt would all go to the same
    /// unreachable node.
    pub fn note_not_leader(&self, shard: ShardId, node: NodeId, hint: Option<NodeId>) {
        let Some(at) = self.position(shard) else { return };
        if let Some(hint) = hint.filter(|hint| *hint != node) {
            return self.leaders[at].store(hint.0, Ordering::Relaxed);
        }
        let voters: Vec<NodeId> = self.map.shards[at].voters().map(|replica| replica.node).collect();
        let next = voters.iter().position(|voter| *voter == node).map_or(0, |at| at + 1);
        let guess = voters.get(next % voters.len().max(1)).map_or(0, |node| node.0);
        for before in [node.0, 0] {
            let _ = self.leaders[at].compare_exchange(before, guess, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Returns the node for attempt number `tries` (from 1).
    ///
    /// Writes, linearizable reads and reads at a snapshot go to the leader or, while it is unknown, to each voter in turn. Other reads
    /// prefer the voter with the highest rendezvous weight for the key, so that requests for a key use the same cache; retries go to the
    /// other voters. For eventual reads, [near](Self::with_near) voters come before the rest.
    #[must_use]
    pub fn target(&self, shard: &ShardInfo, consistency: Consistency, key: &[u8], tries: u32) -> Option<NodeId> {
        let attempt = tries.saturating_sub(1) as usize;
        let voters = || shard.voters().map(|replica| replica.node.0);
        match consistency {
            // Followers apply the mark of a new snapshot late.
            Consistency::Linearizable | Consistency::Snapshot { .. } => {
                self.leader(shard.id).or_else(|| voters().nth(attempt % voters().count().max(1)).map(NodeId))
            }
            Consistency::Causal { .. } | Consistency::Eventual => {
                let mut order = rendezvous_order(key_hash(key), &voters().collect::<Vec<u64>>());
                if consistency == Consistency::Eventual {
                    order.sort_by_key(|node| !self.near.contains(&NodeId(*node)));
                }
                order.get(attempt % order.len().max(1)).map(|node| NodeId(*node))
            }
        }
    }

    fn position(&self, shard: ShardId) -> Option<usize> {
        self.map.shards.binary_search_by_key(&shard, |info| info.id).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ClusterId, Epoch};
    use crate::map::{KeyspaceInfo, NodeInfo};

    fn routes(parts: Vec<Part>) -> Routes {
        let count = parts.len() as u32;
        let nodes: Vec<NodeId> = (1..=3).map(NodeId).collect();
        let shard = |(n, part)| ShardInfo::new(ShardId(n), KeyspaceId(1), part, &nodes);
        let map = Map {
            epoch: Epoch(1),
            nodes: nodes.iter().map(|id| NodeInfo::new(*id, format!("Server{id}"), "")).collect(),
            keyspaces: vec![KeyspaceInfo { id: KeyspaceId(1), name: "default".into(), replicas: 3 }],
            shards: (1..).zip(parts).map(shard).collect(),
            next_shard: ShardId(count + 1),
            next_keyspace: KeyspaceId(2),
            ..Map::empty(ClusterId(1))
        };
        map.check().expect("the map is valid");
        Routes::new(map, None)
    }

    #[test]
    fn shard_of_a_key_contains_it() {
        let cut = vec![
            Part::Range { start: vec![], end: Some(b"g".to_vec()) },
            Part::Range { start: b"p".to_vec(), end: None },
            Part::Range { start: b"g".to_vec(), end: Some(b"p".to_vec()) },
        ];
        for routes in [routes(Part::hash_split(8)), routes(cut)] {
            for n in 0..2_000_u32 {
                let key = format!("{}{n}", (b'a' + (n % 26) as u8) as char);
                let shard = routes.shard_of(KeyspaceId(1), key.as_bytes()).expect("a shard");
                assert!(shard.part.contains(key.as_bytes()), "{key}");
            }
            assert!(routes.shard_of(KeyspaceId(2), b"x").is_none());
        }
    }

    #[test]
    fn unknown_leader_is_searched_among_all_voters() {
        let routes = routes(Part::hash_split(1));
        let shard = &routes.map().shards[0];
        let target = |tries| routes.target(shard, Consistency::Linearizable, b"k", tries).expect("a node").0;
        assert_eq!([target(1), target(2), target(3), target(4)], [1, 2, 3, 1]);
        routes.note_leader(shard.id, NodeId(2));
        assert_eq!([target(1), target(2)], [2, 2]);
        routes.note_not_leader(shard.id, NodeId(2), Some(NodeId(3)));
        assert_eq!(target(1), 3);
        routes.note_not_leader(shard.id, NodeId(3), None);
        assert_eq!(target(1), 1, "without a hint, the next voter is tried");
        routes.note_not_leader(shard.id, NodeId(3), None);
        assert_eq!(target(1), 1, "node 3 was not the recorded leader, so nothing changes");
    }

    #[test]
    fn new_map_drops_hints_for_removed_leaders() {
        let before = routes(Part::hash_split(2));
        let [first, second] = [ShardId(1), ShardId(2)];
        before.note_leader(first, NodeId(2));
        before.note_leader(second, NodeId(3));
        let mut map = before.map().clone();
        map.shards[0] = ShardInfo::new(first, KeyspaceId(1), map.shards[0].part.clone(), &[1, 3].map(NodeId));
        let after = Routes::new(map, Some(&before));
        assert_eq!((after.leader(first), after.leader(second)), (None, Some(NodeId(3))));
    }

    #[test]
    fn eventual_reads_are_spread_over_replicas_by_key() {
        let routes = routes(Part::hash_split(1));
        let shard = &routes.map().shards[0];
        let mut counts = [0_u32; 4];
        for n in 0..3_000_u32 {
            let key = n.to_be_bytes();
            let node = routes.target(shard, Consistency::Eventual, &key, 1).expect("a node");
            assert_eq!(Some(node), routes.target(shard, Consistency::Eventual, &key, 1));
            assert_ne!(Some(node), routes.target(shard, Consistency::Eventual, &key, 2));
            counts[node.0 as usize] += 1;
        }
        assert!(counts[1..].iter().all(|count| (850..1_150).contains(count)), "{counts:?}");
    }
}
