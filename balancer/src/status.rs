//! The status of the cluster as this balancer reports it, to clients and to its front ends.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::cluster::Cluster;
use crate::control;
use crate::control::auto_sharding::SHARD_BYTES;
use crate::health::Health;
use crate::member_reports;
use crate::problems::{self, ClientEvidence, Evidence};
use crate::reshards::Reshard;
use shkv_net::member::{self, Member};
use shkv_proto::codec::CodecError;
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_proto::map::ShardInfo;
use shkv_proto::message::{
    NodeStorage, Problem, StatusClocks, StatusDomains, StatusDone, StatusHistories, StatusLoads, StatusNotices,
    StatusProblems, StatusReshards, StatusSeparators, StatusStorage,
};
use shkv_proto::tail::StatusTail;
use shkv_proto::{Epoch, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// Returns the head of the response to a status request.
pub(crate) fn head(cluster: &Cluster) -> StatusDone {
    let routes = cluster.routes();
    let mut nodes: BTreeSet<NodeId> = cluster.pool.nodes().keys().copied().collect();
    nodes.extend(routes.map().nodes.iter().map(|node| node.id));
    let report = |health: &Health, now| nodes.iter().map(|node| (*node, health.report(*node, now))).collect();
    StatusDone {
        map: Some(routes.map()).filter(|map| map.epoch != Epoch::NONE).cloned(),
        process: shkv_net::platform::process(),
        nodes: cluster.health(report),
        control: Some(control::status(cluster)),
    }
}

/// Returns the disk space of the live nodes. That of retired shards counts as returnable, which a node cannot know.
pub(crate) fn storage(cluster: &Cluster) -> Vec<(NodeId, NodeStorage)> {
    let state = cluster.state();
    let is_retired = |shard| {
        state.as_ref().is_some_and(|state| {
            let is_target = |info: &ShardInfo| state.reshards.iter().any(|reshard| reshard.staging == info.keyspace);
            state.map.shard(shard).is_some_and(|info| state.map.is_retired(info) && !is_target(info))
        })
    };
    cluster.health(|health, now| health.storage(now, is_retired))
}

/// Returns the tail of the response whose head is `status`.
pub(crate) fn tail(cluster: &Cluster, status: &StatusDone) -> Result<Vec<u8>, CodecError> {
    let clocks = StatusClocks { ahead_ms: cluster.health(Health::clocks_ahead).into_iter().collect() };
    let state = cluster.state();
    let reshards = state.iter().flat_map(|state| &state.reshards).filter(|it| it.opened_unix_s.is_none());
    let reshards = StatusReshards { all: reshards.map(Reshard::status).collect() };
    let auto = state.iter().flat_map(|state| &state.autos).map(|auto| auto.keyspace).collect();
    let nodes = status.map.as_ref().map(|map| cluster.health(|health, _| health.loads(map))).unwrap_or_default();
    let separators = StatusSeparators { all: state.iter().flat_map(|state| state.separators.clone()).collect() };
    let problems = Some(StatusProblems { all: problems_in(cluster, status) });
    let loads = StatusLoads { auto, nodes };
    let histories = StatusHistories { nodes: cluster.health(Health::histories) };
    let keyspaces = cluster.keyspaces().unwrap_or_default();
    let warnings = StatusProblems { all: warnings_in(cluster, status) };
    StatusTail {
        clocks,
        reshards,
        loads,
        notices: notices(cluster),
        separators,
        problems,
        histories,
        keyspaces,
        warnings,
        storage: StatusStorage { nodes: storage(cluster) },
        domains: domains(cluster),
        listeners: Some(cluster.setup.listeners.clone()),
        settings: state
            .map(|it| (control::feature_level::report(cluster, &it), control::leader_placement(cluster, &it))),
    }
    .encode()
}

/// Returns why the cluster is not well, the most severe problem first.
pub(crate) fn problems(cluster: &Cluster) -> Vec<Problem> {
    problems_in(cluster, &head(cluster))
}

fn problems_in(cluster: &Cluster, status: &StatusDone) -> Vec<Problem> {
    let clocks = cluster.health(Health::clocks_ahead);
    let notices = notices(cluster);
    let evidence = cluster.health(|health, now| Evidence::new(status, &clocks, &notices).with_health(health, now));
    let now = shkv_net::platform::unix_time().as_secs();
    let state = cluster.state();
    let reshards = state.iter().flat_map(|state| &state.reshards);
    let stalled = reshards.filter_map(|reshard| Some((reshard.keyspace, reshard.stall(now)?.to_owned())));
    let own_starvation = member::with(Member::starved_of).map(|budget| (&cluster.setup.addr[..], budget));
    let evidence = evidence
        .with_restore_wait(cluster.awaits_restore())
        .with_stalled_reshards(stalled.collect())
        .with_starvation(cluster.health(Health::starved_nodes), own_starvation);
    problems::find(&evidence.with_quotas(cluster.keyspaces().unwrap_or_default().quotas))
}

/// Returns what an operator should know, also if the cluster is well.
pub(crate) fn warnings(cluster: &Cluster) -> Vec<Problem> {
    warnings_in(cluster, &head(cluster))
}

fn warnings_in(cluster: &Cluster, status: &StatusDone) -> Vec<Problem> {
    let state = cluster.state();
    let postponed = state.iter().flat_map(|state| &state.autos).filter(|it| it.is_postponed).map(|it| it.keyspace);
    let bottleneck = state.as_ref().and_then(|state| state.leaders.bottleneck.clone());
    let own_overload = cluster.flow_control.is_overloaded().then_some(&cluster.setup.addr[..]);
    let clocks = BTreeMap::new();
    let notices = StatusNotices::default();
    problems::warnings(
        &Evidence::new(status, &clocks, &notices)
            .with_postponed_splits(postponed.collect())
            .with_shard_clock_lead(cluster.health(Health::shard_clock_lead_ms))
            .with_bottleneck(bottleneck)
            .with_backup(cluster.metrics.last_backup.age_and_interval())
            .with_clients(client_evidence(cluster).unwrap_or_default())
            .with_overload(cluster.health(Health::overloaded_nodes), own_overload),
    )
}

fn client_evidence(cluster: &Cluster) -> Option<ClientEvidence> {
    let state = cluster.state()?;
    let map = &state.map;
    let mut settings = cluster.health(|health, _| health.client_settings.clone());
    cluster.health(|health, now| settings.retain(|node, _| map.node(*node).is_some() && health.is_live(*node, now)));
    let could_merge = |keyspace| {
        let sizes = cluster.health(|health, _| health.loads(map)).into_iter().flat_map(|(_, load)| load.shards);
        let sizes = BTreeMap::from_iter(sizes.filter_map(|load| Some((load.shard, load.bytes?))));
        let bytes: u64 = map.shards_of(keyspace).filter_map(|shard| sizes.get(&shard.id)).sum();
        bytes < cluster.setup.shard_bytes.unwrap_or(SHARD_BYTES)
            && state.autos.iter().all(|auto| auto.keyspace != keyspace)
    };
    Some(ClientEvidence {
        settings,
        unusable_files: member_reports::unusable_files(cluster),
        own_unusable_files: (cluster.setup.addr.clone(), member::with(Member::unusable_files)),
        listeners: cluster.setup.listeners.all.iter().map(|listener| listener.kind).collect(),
        could_merge_database_0: map.keyspace(DEFAULT_KEYSPACE).is_some_and(|keyspace| could_merge(keyspace.id)),
    })
}

/// Returns the preferred domains, and the round trips between domains.
pub(crate) fn domains(cluster: &Cluster) -> StatusDomains {
    let Some(state) = cluster.state() else { return StatusDomains::default() };
    let round_trips = cluster.health(|health, _| health.distances.between_domains(&state.map));
    StatusDomains { preferred: state.leaders.preferred.clone(), round_trips }
}

fn notices(cluster: &Cluster) -> StatusNotices {
    let restores = cluster.health(Health::restores).into_iter().collect();
    StatusNotices::new(cluster.foreign_members.all(Instant::now()), restores)
}
