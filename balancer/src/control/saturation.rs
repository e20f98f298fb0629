//! Finds out why a node stays saturated while others are not, and whether more shards would help. Pure.
//!
//! They help clients that send each key to its leader: native and Redis Cluster clients. For all others they
//! add a hop, and turn pipelines into two-phase commits.

use super::leader_load::{BUSY_PERCENT, can_relieve, capacity_of, utilisation};
use super::plan::{NodeReport, Observations};
use crate::system_rows::SystemState;
use shkv_proto::map::{KeyspaceInfo, NodeInfo, NodeState};
use shkv_proto::slots::HashFunction;
use shkv_proto::{KeyspaceId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Consecutive checks that must find a node saturated. Its leaders are spread before, which is cheaper.
const CHECKS_MIN: u32 = 3;
/// The kinds of requests that become slower if their keys are in several shards.
const MULTI_KEY_KINDS: [&str; 3] = ["batch", "scan", "count"];
/// Their highest share of the requests at which a keyspace gains from more shards, in percent.
const MULTI_KEY_PERCENT_MAX: u64 = 20;

/// What would relieve a saturated node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Remedy {
    /// This number of shards for a keyspace with automatic sharding.
    Shards(KeyspaceId, usize),
    /// Only an operator can; the text says how.
    Advice(String),
}

/// The state of the previous check.
#[derive(Debug, Default)]
pub(super) struct Saturation {
    /// For each saturated node, the number of consecutive checks that have found it so.
    checks: BTreeMap<NodeId, u32>,
    totals: BTreeMap<NodeId, Requests>,
    /// For each node, the seconds since then in which it was saturated, less the other seconds.
    busy_excess_s: BTreeMap<NodeId, i64>,
    sampled_unix_s: u64,
}

/// Numbers of requests at one node.
#[derive(Debug, Default)]
struct Requests {
    all: BTreeMap<KeyspaceId, u64>,
    multi_key: u64,
    /// Requests that have not passed through a balancer.
    direct: u64,
}

impl Requests {
    fn of(report: &NodeReport) -> Option<Self> {
        let mut requests = Self { direct: report.direct_requests?, ..Self::default() };
        for work in &report.load.as_ref()?.work {
            let count: u64 = work.outcomes.iter().sum();
            *requests.all.entry(work.keyspace).or_default() += count;
            requests.multi_key += if MULTI_KEY_KINDS.contains(&&work.kind[..]) { count } else { 0 };
        }
        Some(requests)
    }

    fn to(&self, keyspace: KeyspaceId) -> u64 {
        self.all.get(&keyspace).copied().unwrap_or(0)
    }

    fn since(&self, earlier: &Self) -> Self {
        Self {
            all: self.all.iter().map(|(id, count)| (*id, count.saturating_sub(earlier.to(*id)))).collect(),
            multi_key: self.multi_key.saturating_sub(earlier.multi_key),
            direct: self.direct.saturating_sub(earlier.direct),
        }
    }
}

impl Saturation {
    /// Samples the nodes, at most once a second. A check counts the majority of its samples, because even a saturated
    /// node has seconds in which it waits.
    pub(super) fn sample(&mut self, observed: &Observations) {
        if std::mem::replace(&mut self.sampled_unix_s, observed.unix_s) == observed.unix_s {
            return;
        }
        for node in observed.nodes.keys() {
            let is_busy = capacity_of(observed, *node).is_some_and(|capacity| utilisation(capacity).0 >= BUSY_PERCENT);
            *self.busy_excess_s.entry(*node).or_default() += if is_busy { 1 } else { -1 };
        }
    }

    /// Makes a check, and returns the remedies for the nodes that have been saturated for long enough.
    pub(super) fn check(&mut self, state: &SystemState, observed: &Observations) -> Vec<Remedy> {
        let before = std::mem::take(self);
        self.sampled_unix_s = before.sampled_unix_s;
        let mut recent = BTreeMap::new();
        for (node, report) in &observed.nodes {
            let Some(totals) = Requests::of(report) else { continue };
            recent.insert(*node, totals.since(before.totals.get(node).unwrap_or(&totals)));
            self.totals.insert(*node, totals);
            if before.busy_excess_s.get(node).is_some_and(|excess| *excess > 0) {
                self.checks.insert(*node, before.checks.get(node).map_or(1, |checks| checks + 1));
            }
        }
        let saturated = state.map.nodes.iter().filter(|node| self.checks.get(&node.id) >= Some(&CHECKS_MIN));
        saturated.filter_map(|node| remedy(state, observed, node, &recent)).collect()
    }
}

fn remedy(
    state: &SystemState,
    observed: &Observations,
    node: &NodeInfo,
    recent: &BTreeMap<NodeId, Requests>,
) -> Option<Remedy> {
    let capacity = capacity_of(observed, node.id)?;
    let usable = state.map.nodes.iter().filter(|node| node.state == NodeState::Up);
    let capacities = Vec::from_iter(usable.filter_map(|node| capacity_of(observed, node.id)));
    let spare = capacities.iter().filter(|other| can_relieve(**other, capacity)).count();
    let machines = BTreeSet::from_iter(capacities.iter().map(|capacity| capacity.pool)).len();

    let requests = &recent[&node.id];
    let KeyspaceInfo { id, name, replicas } = state.map.keyspaces.iter().max_by_key(|it| requests.to(it.id))?;
    let count = Some(requests.to(*id)).filter(|count| *count > 0 && spare > 0)?;
    let shards = state.map.shards_of(*id).count();
    let is_direct = requests.direct * 2 > count;
    let has_single_keys = requests.multi_key * 100 <= count * MULTI_KEY_PERCENT_MAX;
    // With no more machines than replicas, each of them would still apply every write.
    let gains = machines > shards.max(*replicas as usize)
        && (HashFunction::of(*id) == HashFunction::Slots || (is_direct && has_single_keys))
        && !observed.etcd_keyspaces.contains(id);
    if gains && state.autos.iter().any(|auto| auto.keyspace == *id) && !state.separators.contains_key(id) {
        return Some(Remedy::Shards(*id, capacities.len()));
    }

    let in_cluster: u64 = recent.values().map(|requests| requests.to(*id)).sum();
    let replicas = &observed.nodes[&node.id].status.as_ref()?.replicas;
    let led = replicas.iter().filter(|it| it.leads && state.map.shard(it.shard).is_some_and(|it| it.keyspace == *id));
    let is_skewed = count * shards as u64 > 2 * in_cluster * led.count().max(1) as u64;
    let advice = if 2 * spare < capacities.len() {
        return None;
    } else if gains {
        format!("keyspace {name} has fewer shards than there are nodes; add some with `shkv keyspace reshard`")
    } else if is_skewed {
        format!("few keys of keyspace {name} get many of its requests; divide these keys or hash tags, or cache them")
    } else if !is_direct {
        format!(
            "the requests for keyspace {name} pass through a balancer; divide the clients among all members, or give \
             Redis clients a cluster with --redis-cluster"
        )
    } else {
        return None;
    };
    Some(Remedy::Advice(format!(
        "{} is limited by its {}, while most nodes are not: {advice}",
        node.name,
        utilisation(capacity).1
    )))
}
