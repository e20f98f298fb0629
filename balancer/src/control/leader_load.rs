//! Decides by the load of the nodes when the leaders of a keyspace are spread, and when they are gathered again. Pure.
//!
//! Spreading is quick, because clients wait. Gathering waits for an hour of low load, so leaders cannot flap.

use super::plan::Observations;
use crate::leaders::TRANSFER_KEPT_S;
use crate::system_rows::SystemState;
use shkv_proto::map::KeyspaceInfo;
use shkv_proto::message::{NodeCapacity, NodeHealth};
use shkv_proto::reserved::REDIS_DATABASES;
use shkv_proto::{KeyspaceId, Map, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Utilisation in percent from which a node is a bottleneck.
pub(super) const BUSY_PERCENT: u32 = 90;
/// Seconds for which a node must be a bottleneck before leaders are spread.
const BUSY_S_MIN: u32 = 5;
/// Utilisation in percent up to which a node has capacity for more leaders.
const SPARE_PERCENT: u32 = 75;
/// Idle processor time, in percent of one processor, from which a node gains from another one on the same processors.
const SHARED_SPARE_PERCENT: u32 = 200;
/// Utilisation in percent that a node may be expected to have after leaders are gathered on it.
const GATHERED_PERCENT_MAX: u32 = 60;
/// Share of the requests to the Redis databases at a bottleneck with which one of them leaves it, in percent.
const LEAVING_PERCENT: RangeInclusive<u64> = 5..=80;
/// Seconds of low load after which leaders are gathered again.
const CALM_S_MIN: u32 = 3_600;

/// What the controller has observed of the load. It counts checks, one a second, so a jump of the clock has no effect.
#[derive(Debug, Default)]
pub(crate) struct LeaderLoad {
    checked_unix_s: u64,
    /// The nodes that were a bottleneck in the last check.
    busy: BTreeMap<NodeId, Bottleneck>,
    /// For each spread keyspace, the number of successive checks with low load.
    calm_s: BTreeMap<KeyspaceId, u32>,
}

#[derive(Debug)]
struct Bottleneck {
    checks: u32,
    /// The node's numbers of requests in the first of these checks.
    requests: BTreeMap<KeyspaceId, u64>,
}

/// Returns the utilisation of a node's busiest resource in percent, and the name of that resource.
pub(super) fn utilisation(capacity: NodeCapacity) -> (u32, &'static str) {
    let used = u64::from(capacity.total_percent.saturating_sub(capacity.spare_percent));
    let processors = (100 * used).checked_div(capacity.total_percent.into()).unwrap_or(0) as u32;
    (processors, "processors").max((capacity.thread_percent, "thread")).max((capacity.disk_wait_percent, "disk"))
}

/// Returns whether a node can take load from the bottleneck `busy`.
pub(super) fn can_relieve(other: NodeCapacity, busy: NodeCapacity) -> bool {
    let has_idle_processors = busy.thread_percent >= BUSY_PERCENT && other.spare_percent >= SHARED_SPARE_PERCENT;
    utilisation(other).0 <= SPARE_PERCENT && (other.pool != busy.pool || has_idle_processors)
}

pub(super) fn capacity_of(observed: &Observations, node: NodeId) -> Option<NodeCapacity> {
    observed.nodes.get(&node).filter(|report| report.health == NodeHealth::Up)?.capacity
}

/// Returns how many requests a node has served in each keyspace since it started.
fn requests_of(observed: &Observations, node: NodeId) -> BTreeMap<KeyspaceId, u64> {
    let mut requests = BTreeMap::new();
    let load = observed.nodes.get(&node).and_then(|report| report.load.as_ref());
    for work in load.iter().flat_map(|load| &load.work) {
        *requests.entry(work.keyspace).or_default() += work.outcomes.iter().sum::<u64>();
    }
    requests
}

/// Returns the nodes with voters of a keyspace.
fn nodes_of(map: &Map, keyspace: KeyspaceId) -> BTreeSet<NodeId> {
    map.shards_of(keyspace).flat_map(|shard| shard.voters()).map(|replica| replica.node).collect()
}

impl LeaderLoad {
    /// Updates the decisions in `state`, at most once a second.
    pub(crate) fn update(&mut self, state: &mut SystemState, observed: &Observations) {
        if std::mem::replace(&mut self.checked_unix_s, observed.unix_s) == observed.unix_s {
            return;
        }
        let SystemState { leaders, map, .. } = state;
        leaders.overloaded.retain(|id, _| map.keyspaces.iter().any(|keyspace| keyspace.id == *id));
        leaders.transferred.retain(|_, (_, unix_s)| observed.unix_s.abs_diff(*unix_s) < TRANSFER_KEPT_S);
        if observed.reason_to_spread_all(state).is_some() {
            *self = Self { checked_unix_s: observed.unix_s, ..Self::default() };
            return;
        }
        self.spread_overloaded(state, observed);
        self.gather_calm(state, observed);
    }

    fn spread_overloaded(&mut self, state: &mut SystemState, observed: &Observations) {
        let mut was_busy = std::mem::take(&mut self.busy);
        for node in observed.nodes.keys().copied() {
            let Some(capacity) = capacity_of(observed, node).filter(|it| utilisation(*it).0 >= BUSY_PERCENT) else {
                continue;
            };
            let first = || Bottleneck { checks: 0, requests: requests_of(observed, node) };
            let mut bottleneck = was_busy.remove(&node).unwrap_or_else(first);
            bottleneck.checks += 1;
            if bottleneck.checks <= BUSY_S_MIN {
                self.busy.insert(node, bottleneck);
                continue;
            }
            // The node is observed again, whether or not a keyspace is spread now.
            let Some(keyspace) = busiest_keyspace(state, observed, node, &bottleneck).cloned() else { continue };
            let is_relief = |other| capacity_of(observed, other).is_some_and(|other| can_relieve(other, capacity));
            if nodes_of(&state.map, keyspace.id).into_iter().any(is_relief) {
                let name = state.map.node(node).map_or("a node", |node| &node.name);
                let reason = format!("{name} was limited by its {}", utilisation(capacity).1);
                state.note(observed.unix_s, format!("the leaders of keyspace {} are spread: {reason}", keyspace.name));
                state.leaders.overloaded.insert(keyspace.id, reason);
            }
        }
    }

    fn gather_calm(&mut self, state: &mut SystemState, observed: &Observations) {
        let was_calm = std::mem::take(&mut self.calm_s);
        let is_spread = |keyspace: &&KeyspaceInfo| state.leaders.overloaded.contains_key(&keyspace.id);
        for keyspace in state.map.keyspaces.iter().filter(is_spread).cloned().collect::<Vec<_>>() {
            // A node would lead all of its replicas instead of one in `replicas`.
            let fits = |capacity| utilisation(capacity).0.saturating_mul(keyspace.replicas) <= GATHERED_PERCENT_MAX;
            if !nodes_of(&state.map, keyspace.id).into_iter().filter_map(|node| capacity_of(observed, node)).all(fits) {
                continue;
            }
            let calm_s = was_calm.get(&keyspace.id).map_or(1, |calm_s| calm_s + 1);
            if calm_s < CALM_S_MIN {
                self.calm_s.insert(keyspace.id, calm_s);
            } else {
                let text = format!("the leaders of keyspace {} are gathered after an hour of low load", keyspace.name);
                state.note(observed.unix_s, text);
                state.leaders.overloaded.remove(&keyspace.id);
            }
        }
    }
}

/// Returns the keyspace with the most requests at a bottleneck. Only keyspaces count that can use another node: they have
/// several gathered leaders there, or are gathered with other busy Redis databases.
fn busiest_keyspace<'a>(
    state: &'a SystemState,
    observed: &Observations,
    node: NodeId,
    bottleneck: &Bottleneck,
) -> Option<&'a KeyspaceInfo> {
    let status = observed.nodes.get(&node)?.status.as_ref()?;
    let mut led: BTreeMap<KeyspaceId, usize> = BTreeMap::new();
    for shard in status.replicas.iter().filter(|replica| replica.leads).filter_map(|it| state.map.shard(it.shard)) {
        *led.entry(shard.keyspace).or_default() += 1;
    }
    let requests = requests_of(observed, node);
    let recent = |keyspace: KeyspaceId| {
        // A node with very many keyspaces counts the later ones together.
        let counted_as = if requests.contains_key(&keyspace) { keyspace } else { KeyspaceId::SYSTEM };
        let count = |requests: &BTreeMap<KeyspaceId, u64>| requests.get(&counted_as).copied().unwrap_or(0);
        count(&requests).saturating_sub(count(&bottleneck.requests))
    };
    let gathered = || {
        let keyspaces = state.map.keyspaces.iter().filter(|keyspace| led.contains_key(&keyspace.id));
        keyspaces.filter(|keyspace| state.leaders.reason_to_spread(keyspace.id).is_none())
    };
    let databases = gathered().filter(|keyspace| REDIS_DATABASES.contains(&&keyspace.name[..]));
    let redis_requests: u64 = databases.map(|keyspace| recent(keyspace.id)).sum();
    // Database 0 stays with Sentinel's clients. A database that has nearly all the load would only take it elsewhere.
    let can_leave = |keyspace: &KeyspaceInfo| {
        let percent = 100 * recent(keyspace.id) / redis_requests.max(1);
        REDIS_DATABASES[1..].contains(&&keyspace.name[..]) && LEAVING_PERCENT.contains(&percent)
    };
    let candidates = gathered().filter(|keyspace| led[&keyspace.id] > 1 || can_leave(keyspace));
    candidates.filter(|keyspace| recent(keyspace.id) > 0).max_by_key(|keyspace| recent(keyspace.id))
}
