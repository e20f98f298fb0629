//! The definition of a healthy cluster: **it is well only if any one member can stop now, and writes continue after an election.** Pure.
//!
//! `shkv status`, the console, the metrics and the alerts all show the problems that [`find`] returns. A balancer computes them; the
//! command line does so itself only for the status of a node.

mod backups;
mod clients;
mod copies;
#[doc(hidden)]
pub mod fixture;
mod founders;
mod nodes;
#[cfg(test)]
mod tests;

pub(crate) use clients::ClientEvidence;
pub use copies::{outage, too_few_nodes};
pub use founders::FOUNDS_WITH;

use crate::health::Health;
use crate::health::copies::LaggingCopy;
use crate::health::links::LinkFaults;
use shkv_proto::map::{KeyspaceInfo, Map, ShardInfo};
use shkv_proto::message::{AWAITED_MOMENT, NodeHealth, Problem, Quota, StatusDone, StatusNotices};
use shkv_proto::{KeyspaceId, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of names in a message.
const NAMES_SHOWN: usize = 5;

/// Finds the problems of one kind, and returns their messages.
type Check = fn(&Evidence<'_>) -> Vec<String>;

/// The kinds of problems with their checks, the most severe first. Programs rely on the names.
const CHECKS: [(&str, Check); 20] = [
    ("foreign", foreign_clusters),
    ("closed", closed_keyspaces),
    ("no_balancer", no_balancer),
    ("no_map", no_map),
    ("no_majority", copies::without_majority),
    ("no_leader", copies::without_leader),
    ("disk_full", nodes::full_disks),
    ("starved", |evidence| evidence.starvations.clone()),
    ("reset", copies::reset_nodes),
    ("link", nodes::broken_links),
    ("disk_slow", nodes::slow_disks),
    ("copies", copies::too_few),
    ("node", nodes::unresponsive),
    ("behind", copies::lagging_nodes),
    ("domain", copies::in_one_domain),
    ("clock", nodes::wrong_clocks),
    ("reshard", stalled_reshards),
    ("quota", reached_quotas),
    ("history", short_histories),
    ("replicas", copies::without_redundancy),
];

/// The kinds of warnings. They concern more than the stop of one member, so the cluster can be well with them.
const WARNINGS: [(&str, Check); 10] = [
    ("domain_loss", copies::stopped_by_domain),
    ("shard_clock", nodes::shard_clocks_ahead),
    ("split", postponed_splits),
    ("bottleneck", |evidence| Vec::from_iter(evidence.bottleneck.clone())),
    ("overload", |evidence| Vec::from_iter(evidence.overload.clone())),
    ("settings", clients::different_settings),
    ("credentials", clients::unusable_files),
    ("layout", clients::slow_redis_layout),
    ("bootstrap", founders::second_cluster_risks),
    ("backup", backups::overdue),
];

/// The facts from which problems are derived.
#[derive(Debug)]
pub struct Evidence<'a> {
    status: &'a StatusDone,
    /// Milliseconds by which the clock of each node is ahead of the others.
    clocks: &'a BTreeMap<NodeId, i64>,
    notices: &'a StatusNotices,
    lagging: Vec<LaggingCopy>,
    links: LinkFaults,
    /// Nodes whose syncs are so slow that a failover would wait for them.
    stalling_disks: BTreeSet<NodeId>,
    quotas: Vec<Quota>,
    /// The keyspaces whose reshard makes no progress, with the reasons.
    stalled_reshards: BTreeMap<KeyspaceId, String>,
    etcd_keyspaces: BTreeSet<KeyspaceId>,
    /// The keyspaces whose history a node has shortened, each with that node.
    short_histories: BTreeMap<KeyspaceId, NodeId>,
    /// The keyspaces whose automatic split is postponed.
    postponed_splits: Vec<KeyspaceId>,
    bottleneck: Option<String>,
    overload: Option<String>,
    starvations: Vec<String>,
    clients: ClientEvidence,
    shard_clock_lead_ms: u64,
    awaits_restore: bool,
    /// The age of the last backup, and its interval.
    last_backup: Option<(Duration, Duration)>,
}

impl<'a> Evidence<'a> {
    /// Collects what one status shows. That is nothing about the progress of copies.
    #[must_use]
    pub fn new(status: &'a StatusDone, clocks: &'a BTreeMap<NodeId, i64>, notices: &'a StatusNotices) -> Self {
        Self {
            status,
            clocks,
            notices,
            lagging: vec![],
            links: LinkFaults::default(),
            stalling_disks: BTreeSet::new(),
            quotas: vec![],
            stalled_reshards: BTreeMap::new(),
            etcd_keyspaces: BTreeSet::new(),
            short_histories: BTreeMap::new(),
            postponed_splits: vec![],
            bottleneck: None,
            overload: None,
            starvations: vec![],
            clients: ClientEvidence::default(),
            shard_clock_lead_ms: 0,
            awaits_restore: false,
            last_backup: None,
        }
    }

    /// Adds whether the cluster waits for its restore.
    pub(crate) fn with_restore_wait(self, awaits_restore: bool) -> Self {
        Self { awaits_restore, ..self }
    }

    /// Adds what a balancer has learned from its heartbeats.
    pub(crate) fn with_health(self, health: &Health, now: Instant) -> Self {
        let lagging = self.status.map.as_ref().map(|map| health.lagging_copies(map, now)).unwrap_or_default();
        Self {
            lagging,
            links: health.link_faults(now),
            stalling_disks: health.stalling_disks(now),
            etcd_keyspaces: health.etcd_keyspaces(),
            short_histories: health.short_histories(now),
            ..self
        }
    }

    /// Adds the keyspaces whose reshard makes no progress.
    pub(crate) fn with_stalled_reshards(self, stalled_reshards: BTreeMap<KeyspaceId, String>) -> Self {
        Self { stalled_reshards, ..self }
    }

    /// Adds the quotas of keyspaces.
    pub(crate) fn with_quotas(self, quotas: Vec<Quota>) -> Self {
        Self { quotas, ..self }
    }

    /// Adds the keyspaces whose automatic split is postponed.
    pub(crate) fn with_postponed_splits(self, postponed_splits: Vec<KeyspaceId>) -> Self {
        Self { postponed_splits, ..self }
    }

    /// Adds why the controller cannot relieve a saturated node.
    pub(crate) fn with_bottleneck(self, bottleneck: Option<String>) -> Self {
        Self { bottleneck, ..self }
    }

    /// Adds what the members offer to clients.
    pub(crate) fn with_clients(self, clients: ClientEvidence) -> Self {
        Self { clients, ..self }
    }

    /// Adds the overloaded members, and the address of this balancer if it is overloaded.
    pub(crate) fn with_overload(self, members: Vec<NodeId>, own: Option<&str>) -> Self {
        let names = self.names(members).or(own.map(|addr| format!("the balancer at {addr}")));
        Self { overload: names.map(|names| format!("overloaded, so that requests wait to start: {names}")), ..self }
    }

    /// Adds the members whose requests wait in vain, and this balancer if its own do, each with what they wait for.
    pub(crate) fn with_starvation(self, members: Vec<(NodeId, String)>, own: Option<(&str, &str)>) -> Self {
        let own = own.filter(|(_, own)| members.iter().all(|(_, budget)| budget != own)); // its node may have reported it
        let own = own.map(|(addr, budget)| (format!("the balancer at {addr}"), budget.to_owned()));
        let all = members.into_iter().map(|(node, budget)| (self.name(node), budget)).chain(own);
        let describe = |(name, budget)| {
            format!(
                "requests at {name} wait for {budget}, and none has been served for seconds: look for slow or idle clients"
            )
        };
        Self { starvations: all.map(describe).collect(), ..self }
    }

    /// Adds how far the latest shard clock is ahead of the time of day.
    pub(crate) fn with_shard_clock_lead(self, shard_clock_lead_ms: u64) -> Self {
        Self { shard_clock_lead_ms, ..self }
    }

    /// Adds the age of the last backup, and its interval.
    pub(crate) fn with_backup(self, last_backup: Option<(Duration, Duration)>) -> Self {
        Self { last_backup, ..self }
    }

    /// Returns the names of nodes, sorted and joined; `None` without any.
    fn names(&self, nodes: impl IntoIterator<Item = NodeId>) -> Option<String> {
        join_names(nodes.into_iter().map(|node| self.name(node)))
    }

    fn name(&self, node: NodeId) -> String {
        name_of(self.status.map.as_ref(), node)
    }
}

/// Returns the problems of a cluster, the most severe first. The cluster is well if the list is empty.
#[must_use]
pub fn find(evidence: &Evidence<'_>) -> Vec<Problem> {
    run(CHECKS, evidence)
}

/// Returns what an operator should know, also if the cluster is well.
#[must_use]
pub fn warnings(evidence: &Evidence<'_>) -> Vec<Problem> {
    run(WARNINGS, evidence)
}

fn run(checks: impl IntoIterator<Item = (&'static str, Check)>, evidence: &Evidence<'_>) -> Vec<Problem> {
    let found =
        |(kind, check): (&'static str, Check)| check(evidence).into_iter().map(move |text| Problem::new(kind, text));
    checks.into_iter().flat_map(found).collect()
}

/// Iterates over the names of all kinds of problems.
pub fn kinds() -> impl Iterator<Item = &'static str> {
    CHECKS.into_iter().map(|(kind, _)| kind)
}

/// Returns the name of a node, or its id if it is not in the map.
#[must_use]
pub fn name_of(map: Option<&Map>, node: NodeId) -> String {
    map.and_then(|map| map.node(node)).map_or_else(|| node.to_string(), |info| info.name.clone())
}

/// Returns whether a node does not respond to the balancer.
#[must_use]
pub fn is_unresponsive(status: &StatusDone, node: NodeId) -> bool {
    let mut health = status.control.iter().flat_map(|control| &control.health);
    health.any(|(id, health)| *id == node && *health != NodeHealth::Up)
}

/// Iterates over the shards that serve requests.
fn served(map: &Map) -> impl Iterator<Item = &ShardInfo> + Clone {
    map.shards.iter().filter(|shard| !map.is_retired(shard))
}

/// Joins up to [`NAMES_SHOWN`] different names in order, and appends the number of omitted ones. Returns `None` without any.
fn join_names(names: impl IntoIterator<Item = String>) -> Option<String> {
    let names = Vec::from_iter(BTreeSet::from_iter(names));
    match names.len().saturating_sub(NAMES_SHOWN) {
        _ if names.is_empty() => None,
        0 => Some(names.join(", ")),
        more => Some(format!("{} and {more} more", names[..NAMES_SHOWN].join(", "))),
    }
}

/// Describes members that try to join this cluster, but have data of another cluster. They probably created their own cluster on their
/// first start.
fn foreign_clusters(evidence: &Evidence<'_>) -> Vec<String> {
    let names = join_names(evidence.notices.foreign.iter().map(|member| member.name.clone()));
    let advice = "if that data is not wanted, stop it, remove its data directory and start it again";
    Vec::from_iter(
        names.map(|names| format!("{names} belongs to another cluster, with its own data, and cannot join: {advice}")),
    )
}

/// Describes keyspaces that are closed to clients until a backup is restored.
fn closed_keyspaces(evidence: &Evidence<'_>) -> Vec<String> {
    let keyspaces = evidence.status.map.iter().flat_map(|map| &map.keyspaces);
    let describe = |(id, moment): &(KeyspaceId, String)| {
        let name = &keyspaces.clone().find(|info| info.id == *id)?.name;
        let advice = "if `shkv restore` or `shkv import` was interrupted, start it again";
        Some(format!("keyspace {name} is closed until the copy of {moment} is complete: {advice}"))
    };
    let wait = "the cluster waits for its restore, and refuses clients until then: run `shkv restore DIR`";
    let started = evidence.notices.restores.iter().filter(|(_, moment)| moment != AWAITED_MOMENT);
    evidence.awaits_restore.then(|| wait.to_owned()).into_iter().chain(started.filter_map(describe)).collect()
}

fn stalled_reshards(evidence: &Evidence<'_>) -> Vec<String> {
    let describe = |keyspace: &KeyspaceInfo| {
        let reason = evidence.stalled_reshards.get(&keyspace.id)?;
        Some(format!("the reshard of keyspace {} makes no progress: {reason}", keyspace.name))
    };
    evidence.status.map.iter().flat_map(|map| &map.keyspaces).filter_map(describe).collect()
}

fn reached_quotas(evidence: &Evidence<'_>) -> Vec<String> {
    let is_reached = |id| evidence.quotas.iter().any(|quota| quota.keyspace == id && quota.is_exceeded());
    let keyspaces =
        evidence.status.map.iter().flat_map(|map| &map.keyspaces).filter(|keyspace| is_reached(keyspace.id));
    keyspaces
        .map(|keyspace| {
            let delete = delete_advice(evidence.etcd_keyspaces.contains(&keyspace.id));
            let advice = format!("{delete}, or raise it with `shkv keyspace quota`");
            format!("keyspace {} has reached its quota, and refuses puts: {advice}", keyspace.name)
        })
        .collect()
}

/// Returns how to free space. The history of an etcd keyspace keeps its deleted values.
fn delete_advice(has_etcd: bool) -> &'static str {
    if has_etcd {
        "delete rows and run `etcdctl compact REVISION` (which frees their space within a minute)"
    } else {
        "delete rows"
    }
}

fn short_histories(evidence: &Evidence<'_>) -> Vec<String> {
    let describe = |keyspace: &KeyspaceInfo| {
        let node = evidence.name(*evidence.short_histories.get(&keyspace.id)?);
        Some(format!(
            "the history of keyspace {} is shorter than its setting, because {node} has lacked space for it: raise \
             --history-disk-bytes, free disk space, or set a shorter one with `shkv keyspace history`",
            keyspace.name
        ))
    };
    evidence.status.map.iter().flat_map(|map| &map.keyspaces).filter_map(describe).collect()
}

fn postponed_splits(evidence: &Evidence<'_>) -> Vec<String> {
    let keyspaces = evidence.status.map.iter().flat_map(|map| &map.keyspaces);
    let names = keyspaces.filter(|info| evidence.postponed_splits.contains(&info.id)).map(|info| info.name.clone());
    let text = |names| {
        format!(
            "the automatic split of {names} is postponed, because it would end a history or a snapshot: when these are not needed, \
             use `shkv keyspace reshard`"
        )
    };
    Vec::from_iter(join_names(names).map(text))
}

fn no_balancer(Evidence { status, .. }: &Evidence<'_>) -> Vec<String> {
    let text = "no balancer has answered, and a node reports only its own state: start a balancer, or set its address with --addr";
    Vec::from_iter((status.control.is_none() && status.map.is_some()).then(|| text.to_owned()))
}

fn no_map(Evidence { status, .. }: &Evidence<'_>) -> Vec<String> {
    let text = "the member has not joined a cluster, or cannot read its map: wait, or start the other members";
    Vec::from_iter(status.map.is_none().then(|| text.to_owned()))
}
