//! Problems of shards: no majority or leader, and copies that are missing, incomplete or badly placed. Pure.

use super::{Evidence, is_unresponsive, join_names, name_of, served};
use crate::control::placement::{self, NodeLoads};
use crate::health::copies::{Lag, LaggingCopy};
use shkv_proto::map::{Map, NodeState, ReplicaRole, ShardInfo};
use shkv_proto::message::StatusDone;
use shkv_proto::{NodeId, ShardId};
use std::collections::{BTreeMap, BTreeSet};

/// The fewest voters with which a shard continues when one of them stops.
const REDUNDANT_VOTERS_MIN: usize = 3;

/// Returns a shard's unresponsive voters if the remaining voters are not a quorum; otherwise an empty list.
fn voters_missing_for_quorum(status: &StatusDone, shard: &ShardInfo) -> Vec<NodeId> {
    let unresponsive: Vec<NodeId> =
        shard.voters().map(|replica| replica.node).filter(|node| is_unresponsive(status, *node)).collect();
    let responsive_count = shard.voters().count() - unresponsive.len();
    if responsive_count * 2 > shard.voters().count() { Vec::new() } else { unresponsive }
}

/// Describes which of the shards selected by `is_selected` have no quorum, and which nodes do not respond. Returns `None` if all have a
/// quorum.
pub fn outage(status: &StatusDone, is_selected: impl Fn(&ShardInfo) -> bool) -> Option<String> {
    let map = status.map.as_ref()?;
    let selected: Vec<&ShardInfo> = served(map).filter(|shard| is_selected(shard)).collect();
    let without_quorum: Vec<_> = selected
        .iter()
        .map(|shard| (shard, voters_missing_for_quorum(status, shard)))
        .filter(|(_, unresponsive)| !unresponsive.is_empty())
        .collect();
    let nodes = without_quorum.iter().flat_map(|(_, unresponsive)| unresponsive);
    let nodes = join_names(nodes.map(|node| name_of(Some(map), *node)))?;
    let affected = match (&without_quorum[..], selected.len()) {
        ([(shard, _)], 1) => format!("shard {} has", shard.id.0),
        (without_quorum, all) => format!("{} of {all} shards have", without_quorum.len()),
    };
    Some(format!("{affected} no majority of replicas: no answer from {nodes}"))
}

pub(super) fn without_majority(evidence: &Evidence<'_>) -> Vec<String> {
    Vec::from_iter(outage(evidence.status, |_| true).map(|text| format!("{text}; start them again with their data")))
}

/// Describes shards that have a quorum, but no leader among the nodes that respond. This happens during an election, and before the
/// failure of a leader is detected.
pub(super) fn without_leader(evidence: &Evidence<'_>) -> Vec<String> {
    let status = evidence.status;
    // A node reports only the shards that it leads itself.
    let (Some(map), Some(_)) = (&status.map, &status.control) else { return vec![] };
    let replicas = status.nodes.iter().filter_map(|(_, result)| result.as_ref().ok()).flat_map(|node| &node.replicas);
    let with_leader: BTreeSet<_> = replicas.filter(|replica| replica.leads).map(|replica| replica.shard).collect();
    let leaderless = served(map).filter(|shard| !with_leader.contains(&shard.id));
    let count = leaderless.filter(|shard| voters_missing_for_quorum(status, shard).is_empty()).count();
    let unresponsive = evidence.names(status.nodes.iter().filter(|(_, result)| result.is_err()).map(|(node, _)| *node));
    let suffix = unresponsive.map_or_else(String::new, |names| format!(" (no answer from {names})"));
    let all = served(map).count();
    let text = || format!("{count} of {all} shards have no leader yet{suffix}: requests wait for a second or two");
    Vec::from_iter((count > 0).then(text))
}

/// Describes shards with fewer voters than their replication factor.
pub(super) fn too_few(evidence: &Evidence<'_>) -> Vec<String> {
    let Some(map) = &evidence.status.map else { return vec![] };
    // The system shard takes three copies if it can. A cluster that is meant to be smaller has the problem `replicas`.
    let system_max = map.keyspaces.iter().map(|keyspace| keyspace.replicas as usize).fold(map.nodes.len(), usize::max);
    let wanted = |shard: &ShardInfo| {
        let copies = placement::copies_wanted(map, shard, shard.keyspace);
        if shard.id == ShardId::SYSTEM { copies.min(system_max) } else { copies }
    };
    let lacking: Vec<&ShardInfo> = served(map).filter(|shard| shard.voters().count() < wanted(shard)).collect();
    let Some(worst) = lacking.iter().min_by_key(|shard| shard.voters().count()) else { return vec![] };
    let is_filling = lacking.iter().any(|shard| shard.voters().count() < shard.replicas.len());
    let advice = match (is_filling, too_few_nodes(map).is_some()) {
        (true, _) => "more are being filled",
        (false, true) => "add a node",
        (false, false) => "more will be filled",
    };
    let (count, all) = (lacking.len(), served(map).count());
    vec![format!(
        "{count} of {all} shards have only {} of {} replicas; {advice}",
        worst.voters().count(),
        wanted(worst)
    )]
}

/// Reports that there are fewer nodes than the replication factor, so that shards have too few replicas until a node is added.
#[must_use]
pub fn too_few_nodes(map: &Map) -> Option<String> {
    let nodes = map.nodes.iter().filter(|node| matches!(node.state, NodeState::Up | NodeState::Joining)).count();
    let replicas = served(map).map(|shard| placement::copies_wanted(map, shard, shard.keyspace)).max()?;
    (nodes < replicas).then(|| format!("only {nodes} nodes are left for {replicas} replicas of each shard; add a node"))
}

/// Describes keyspaces that were created with so few replicas that they stop with one member.
pub(super) fn without_redundancy(evidence: &Evidence<'_>) -> Vec<String> {
    let Some(map) = &evidence.status.map else { return vec![] };
    let exposed =
        served(map).filter(|shard| placement::copies_wanted(map, shard, shard.keyspace) < REDUNDANT_VOTERS_MIN);
    let exposed: BTreeSet<_> = exposed.map(|shard| shard.keyspace).collect();
    let names = map.keyspaces.iter().filter(|keyspace| exposed.contains(&keyspace.id)).map(|it| it.name.clone());
    let text = |names| {
        format!(
            "keyspace {names} has fewer than {REDUNDANT_VOTERS_MIN} replicas, so it stops when one of its nodes stops: \
             copy its rows to a keyspace with more, or accept that with `shkv status --ignore replicas`"
        )
    };
    Vec::from_iter(join_names(names).map(text))
}

/// Describes shards with two copies in one failure domain, although a node in another domain could take one.
pub(super) fn in_one_domain(evidence: &Evidence<'_>) -> Vec<String> {
    let Some(map) = &evidence.status.map else { return vec![] };
    let usable =
        map.nodes.iter().filter(|node| node.state == NodeState::Up && !is_unresponsive(evidence.status, node.id));
    let loads = NodeLoads::of(map, usable);
    // A learner does not count yet, and the voter that it replaces still does.
    let with_voters = |shard: &ShardInfo| {
        let mut shard = shard.clone();
        shard.replicas.retain(|replica| replica.role != ReplicaRole::Learner);
        shard.replicas.iter_mut().for_each(|replica| replica.role = ReplicaRole::Voter);
        shard
    };
    let crowded = served(map).filter_map(|shard| placement::separating_move(map, &with_voters(shard), &loads));
    let domains: Vec<String> = crowded.filter_map(|(from, _)| Some(map.node(from)?.domain.clone())).collect();
    let (count, all) = (domains.len(), served(map).count());
    let text = |domains| {
        format!("{count} of {all} shards have several copies in the domain {domains}: wait until they have moved")
    };
    Vec::from_iter(join_names(domains).map(text))
}

/// Describes the domains without which shards would have no majority, whether or not a better placement exists.
pub(super) fn stopped_by_domain(evidence: &Evidence<'_>) -> Vec<String> {
    let Some(map) = &evidence.status.map else { return vec![] };
    let mut stopped = BTreeMap::<&str, usize>::new();
    // A shard that a single node can stop is a separate problem, so it causes no warning.
    let mut with_several_copies = BTreeSet::new();
    for shard in served(map) {
        let domains: Vec<&str> = shard.voters().filter_map(|it| Some(&map.node(it.node)?.domain[..])).collect();
        for domain in domains.iter().copied().filter(|domain| !domain.is_empty()).collect::<BTreeSet<_>>() {
            let inside = domains.iter().filter(|other| **other == domain).count();
            if 2 * inside >= domains.len() {
                *stopped.entry(domain).or_default() += 1;
                with_several_copies.extend((inside > 1).then_some(domain));
            }
        }
    }
    stopped.retain(|domain, _| with_several_copies.contains(domain));
    let all = served(map).count();
    let text = |(domain, count)| {
        format!(
            "the loss of the domain {domain} would stop {count} of {all} shards: have nodes in three domains, and check --domain"
        )
    };
    stopped.into_iter().map(text).collect()
}

/// Describes nodes that have lost log entries.
pub(super) fn reset_nodes(evidence: &Evidence<'_>) -> Vec<String> {
    let reset = evidence.lagging.iter().filter(|copy| copy.lag == Lag::LostEntries);
    let text = |names| {
        format!(
            "{names} has lost writes that it had acknowledged, as after a reset to an older copy of its disk: \
             stop it, remove its data directory and start it again"
        )
    };
    Vec::from_iter(evidence.names(reset.map(|copy| copy.replica.node)).map(text))
}

/// Describes nodes with voters that are not complete copies, with the reason. Nodes with the same reason share a message.
pub(super) fn lagging_nodes(evidence: &Evidence<'_>) -> Vec<String> {
    let Some(map) = &evidence.status.map else { return vec![] };
    let is_needed = |copy: &&LaggingCopy| {
        copy.replica.role != ReplicaRole::Learner
            && !is_unresponsive(evidence.status, copy.replica.node)
            && map.shard(copy.shard).is_some_and(|shard| !map.is_retired(shard))
    };
    let mut lags: BTreeMap<NodeId, Vec<Lag>> = BTreeMap::new();
    for copy in evidence.lagging.iter().filter(is_needed) {
        lags.entry(copy.replica.node).or_default().push(copy.lag);
    }
    let mut by_state: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for (node, lags) in lags.into_iter().filter(|(_, lags)| !lags.contains(&Lag::LostEntries)) {
        by_state.entry(state_of_lagging(evidence, node, &lags)).or_default().push(node);
    }
    let describe = |(state, nodes): (&str, Vec<NodeId>)| {
        let each = if nodes.len() > 1 { "each of " } else { "" };
        Some(format!("{each}{} {state}: wait before you stop another member", evidence.names(nodes)?))
    };
    by_state.into_iter().filter_map(describe).collect()
}

fn state_of_lagging(evidence: &Evidence<'_>, node: NodeId, lags: &[Lag]) -> &'static str {
    let is_full =
        evidence.status.nodes.iter().any(|(id, status)| *id == node && status.as_ref().is_ok_and(|it| it.disk_full));
    if is_full {
        "is behind, because its disk is full (unless deletes end that, add space, or add a node and drain it)"
    } else if evidence.stalling_disks.contains(&node) {
        "is behind, because its disk is slow or hangs"
    } else if evidence.links.broken.iter().any(|(one, other)| [*one, *other].contains(&node)) {
        "is behind, because a link to it is broken"
    } else if lags.iter().all(|lag| *lag == Lag::Stalled) {
        "is behind and makes no progress, because entries do not arrive or it cannot flush (see its log)"
    } else {
        "is catching up"
    }
}
