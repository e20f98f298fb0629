//! Places leaderships on the nodes that may lead: gathered by keyspace, or spread evenly. See [`crate::leaders`].

use super::gathering::{self, GatheredShard};
use super::{LeaderReport, Planner, Step};
use crate::control::homes::Home;
use shkv_proto::map::{ReplicaInfo, ShardInfo};
use shkv_proto::message::LeaderMode;
use shkv_proto::reserved::{REDIS_DATABASES, is_used_by_redis};
use shkv_proto::{KeyspaceId, NodeId, ShardId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::successors;

/// Maximum number of transfers in one plan that even out the nodes.
const TRANSFERS_MAX: usize = 2;
/// Maximum number of transfers in one plan that are urgent, or move the leaders of a keyspace together.
const URGENT_TRANSFERS_MAX: usize = 16;

/// What determines the leader of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Rule {
    /// It is on one node with other leaders of its keyspace.
    Gathered,
    /// The nodes lead about the same number of its keyspace's shards.
    SpreadInKeyspace,
    /// The nodes lead about the same number of all shards.
    SpreadInCluster,
    /// Both; the keyspace comes first.
    SpreadInBoth,
    /// An operator has transferred it.
    Kept,
}

/// The number of shards that each node leads: of each keyspace, and of all (`None`).
#[derive(Default)]
struct LeaderCounts(BTreeMap<(Option<KeyspaceId>, NodeId), usize>);

impl LeaderCounts {
    fn get(&self, keyspace: Option<KeyspaceId>, node: NodeId) -> usize {
        self.0.get(&(keyspace, node)).copied().unwrap_or(0)
    }

    fn add(&mut self, shard: &ShardInfo, node: NodeId, change: isize) {
        for keyspace in [None, Some(shard.keyspace)] {
            let count = self.0.entry((keyspace, node)).or_default();
            *count = count.saturating_add_signed(change);
        }
    }
}

#[derive(Clone, Copy)]
struct Transfer {
    shard: ShardId,
    from: NodeId,
    to: ReplicaInfo,
}

/// Returns a chain of transfers from a node to one that leads at least two shards fewer, the last transfer first.
/// `possible` has the transfers by their source.
fn find_chain(possible: &BTreeMap<NodeId, Vec<Transfer>>, count: impl Fn(NodeId) -> usize) -> Option<Vec<Transfer>> {
    let mut sources: Vec<NodeId> = possible.keys().copied().collect();
    sources.sort_by_key(|node| Reverse(count(*node)));
    // A breadth-first search from each source. A node that was of no use to a busier source is not visited again.
    let mut visited = BTreeSet::new();
    let mut reached_by: BTreeMap<NodeId, Transfer> = BTreeMap::new();
    for source in sources {
        let mut queue = VecDeque::from_iter(visited.insert(source).then_some(source));
        while let Some(node) = queue.pop_front() {
            for transfer in possible.get(&node).into_iter().flatten().filter(|it| visited.insert(it.to.node)) {
                if count(transfer.to.node) + 2 <= count(source) {
                    return Some(successors(Some(*transfer), |later| reached_by.get(&later.from).copied()).collect());
                }
                reached_by.insert(transfer.to.node, *transfer);
                queue.push_back(transfer.to.node);
            }
        }
    }
    None
}

impl Planner<'_> {
    /// Plans transfers of leadership from nodes that must not lead. If the plan has nothing else to do, also those that
    /// the [`Rule`] of a shard requires.
    pub(super) fn balance_leaders(&mut self) {
        let map = &self.before.map;
        let is_idle = self.after.map == *map && self.steps.is_empty();
        let changing: BTreeSet<ShardId> = self.steps.iter().filter_map(Step::group).collect();
        let served = || map.shards.iter().filter(|shard| !map.is_retired(shard));
        let may_gather = self.observed.reason_to_spread_all(self.before).is_none();
        let used_by_redis = map.keyspaces.iter().filter(|keyspace| is_used_by_redis(&keyspace.name));
        let used_by_redis: BTreeSet<KeyspaceId> = used_by_redis.map(|keyspace| keyspace.id).collect();
        let database_0 = map.keyspace(REDIS_DATABASES[0]).map(|keyspace| keyspace.id);
        let leaders: Vec<(&ShardInfo, LeaderReport<'_>, Rule)> = served()
            .filter_map(|shard| {
                let leader = self.leader_report(shard)?;
                let rule = self.rule_of(shard, leader.node, may_gather);
                Some((shard, leader, rule))
            })
            .collect();
        // A shard's leader is unknown during an election, without a quorum, and if a status is outdated. The target of
        // a transfer may lead all of these shards, so they are added to its count, and nothing is gathered.
        let unknown = served().count() - leaders.len();
        let gathered = leaders.iter().filter(|(.., rule)| *rule == Rule::Gathered).map(|(shard, leader, _)| {
            let candidates = self.candidates(shard, leader).into_iter().map(|replica| replica.node).collect();
            let keyspace = database_0.filter(|_| used_by_redis.contains(&shard.keyspace)).unwrap_or(shard.keyspace);
            GatheredShard {
                id: shard.id,
                keyspace,
                is_own: keyspace == shard.keyspace,
                leader: leader.node,
                candidates,
            }
        });
        let gathered_on = gathering::targets(&gathered.collect::<Vec<_>>());
        let mut counts = LeaderCounts::default();
        for (shard, leader, _) in &leaders {
            counts.add(shard, gathered_on.get(&shard.id).copied().unwrap_or(leader.node), 1);
        }

        let mut steps = Vec::new();
        for (shard, leader, rule) in leaders.iter().filter(|(shard, ..)| !changing.contains(&shard.id)) {
            let is_away = *rule != Rule::Kept && !self.home(shard, leader).includes(leader.node, true);
            let is_urgent = is_away || !self.is_fit_to_lead(shard, leader.node);
            let is_gradual = !is_urgent && *rule == Rule::SpreadInCluster;
            let steps_max = if is_gradual { TRANSFERS_MAX } else { URGENT_TRANSFERS_MAX };
            if !(is_urgent || is_idle) || steps.len() >= steps_max {
                continue;
            }
            let gathered_on = gathered_on.get(&shard.id).copied();
            let scope = matches!(rule, Rule::SpreadInKeyspace | Rule::SpreadInBoth).then_some(shard.keyspace);
            let count = |node: NodeId| counts.get(scope, node);
            let candidates = self
                .candidates(shard, leader)
                .into_iter()
                .filter(|replica| replica.node != leader.node && self.is_complete(shard, leader, replica.id));
            let order = |node: NodeId| (Some(node) != gathered_on, count(node), counts.get(None, node), node);
            let Some(target) = candidates.min_by_key(|replica| order(replica.node)) else { continue };
            let exceeds = |scope, by| counts.get(scope, leader.node) >= counts.get(scope, target.node) + unknown + by;
            let is_better = match rule {
                Rule::Gathered => unknown == 0 && Some(target.node) == gathered_on,
                Rule::SpreadInKeyspace | Rule::SpreadInCluster => exceeds(scope, 2),
                Rule::SpreadInBoth => exceeds(scope, 2) || (exceeds(scope, 1) && exceeds(None, 2)),
                Rule::Kept => false,
            };
            if is_urgent || !self.is_usable(leader.node) || is_better {
                counts.add(shard, gathered_on.unwrap_or(leader.node), -1);
                counts.add(shard, target.node, 1);
                steps.push(Step::Transfer(shard.id, leader.node, target.id));
            }
        }
        if is_idle && unknown == 0 && steps.is_empty() {
            steps = self.chained_transfers(&leaders, &counts);
        }
        self.steps.extend(steps);
    }

    /// Returns transfers that even out a spread keyspace where no single one can: each node of a chain passes on one
    /// shard. With one shard for each node, a node that leads two would halve the throughput.
    fn chained_transfers(&self, leaders: &[(&ShardInfo, LeaderReport<'_>, Rule)], counts: &LeaderCounts) -> Vec<Step> {
        let mut possible: BTreeMap<KeyspaceId, BTreeMap<NodeId, Vec<Transfer>>> = BTreeMap::new();
        for (shard, leader, rule) in leaders {
            if matches!(rule, Rule::SpreadInKeyspace | Rule::SpreadInBoth) {
                let targets = self.candidates(shard, leader).into_iter();
                let transfers = targets
                    .filter(|to| to.node != leader.node && self.is_complete(shard, leader, to.id))
                    .map(|to| Transfer { shard: shard.id, from: leader.node, to: *to });
                possible.entry(shard.keyspace).or_default().entry(leader.node).or_default().extend(transfers);
            }
        }
        let chain = possible
            .iter()
            .find_map(|(keyspace, possible)| find_chain(possible, |node| counts.get(Some(*keyspace), node)));
        chain.into_iter().flatten().map(|it| Step::Transfer(it.shard, it.from, it.to.id)).collect()
    }

    fn rule_of(&self, shard: &ShardInfo, leader: NodeId, may_gather: bool) -> Rule {
        let policy = &self.before.leaders;
        if policy.transferred.get(&shard.id).is_some_and(|(node, _)| *node == leader) {
            Rule::Kept
        } else if policy.mode != LeaderMode::Auto {
            Rule::SpreadInBoth
        } else if !may_gather || shard.id == ShardId::SYSTEM || !shard.pinned.is_empty() {
            Rule::SpreadInCluster
        } else if policy.reason_to_spread(shard.keyspace).is_some() {
            // A Redis database with one shard leaves the node of the others.
            if self.before.map.shards_of(shard.keyspace).nth(1).is_some() {
                Rule::SpreadInKeyspace
            } else {
                Rule::SpreadInCluster
            }
        } else {
            Rule::Gathered
        }
    }

    fn is_usable(&self, node: NodeId) -> bool {
        self.before.map.node(node).is_some_and(|node| self.accepts_replicas(node))
    }

    /// Returns the voters that should lead a shard.
    fn candidates<'s>(&'s self, shard: &'s ShardInfo, leader: &LeaderReport<'_>) -> Vec<&'s ReplicaInfo> {
        let home = self.home(shard, leader);
        self.fit_voters(shard).filter(|replica| home.includes(replica.node, replica.node == leader.node)).collect()
    }

    /// Returns the best place among the voters that could lead a shard at once.
    fn home<'s>(&'s self, shard: &'s ShardInfo, leader: &LeaderReport<'_>) -> Home<'s> {
        let is_able =
            |replica: &&ReplicaInfo| replica.node == leader.node || self.is_complete(shard, leader, replica.id);
        let able: Vec<NodeId> = self.fit_voters(shard).filter(is_able).map(|replica| replica.node).collect();
        Home::among(&able, shard, self.before, &self.observed.round_trips)
    }

    /// Returns the voters of a shard whose nodes may lead it.
    fn fit_voters<'s>(&'s self, shard: &'s ShardInfo) -> impl Iterator<Item = &'s ReplicaInfo> {
        shard.voters().filter(|replica| self.is_usable(replica.node) && self.is_fit_to_lead(shard, replica.node))
    }

    /// Returns whether a node's clock, disk and links let it lead a shard.
    ///
    /// A leader refuses puts exactly if its own disk is full. So a node with space leads while a majority has space. Otherwise a full
    /// node leads: further puts would use up the reserve of a majority, and then not even deletes could be committed. The system shard
    /// accepts puts anywhere, and only prefers a node with space.
    fn is_fit_to_lead(&self, shard: &ShardInfo, node: NodeId) -> bool {
        let is_full = self.observed.has_full_disk(node);
        let mut with_space = shard.voters().filter(|replica| !self.observed.has_full_disk(replica.node));
        let has_right_disk = if shard.id == ShardId::SYSTEM {
            !is_full || !with_space.any(|replica| self.is_usable(replica.node))
        } else {
            let accepts_puts = with_space.count() * 2 > shard.voters().count();
            is_full != accepts_puts && (accepts_puts || !self.outlasts_majority(shard, node))
        };
        has_right_disk && !self.observed.unfit_leaders.contains(&node)
    }
}
