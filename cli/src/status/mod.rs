//! `status`, `nodes` and `shards`: show the nodes, shards, leaders, replication progress, and changes in progress.

#![expect(clippy::disallowed_methods, reason = "reads the clock: waits until the cluster is healthy")]

pub mod builds;
pub mod health;
mod text_output;
pub mod top;

use crate::args::{self, Global, Output};
use crate::cluster::access;
use crate::cluster::{feature_level, leaders};
use crate::connection::connect_with;
use crate::status::health::{name_of, pending_moves, status_and_problems};
use crate::terminal::log;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::Out;
use builds::Builds;
use serde_json::{Value, json};
use shkv_client::{
    AccessToken, Client, Error, FeatureLevel, ForeignMember, LeaderPlacement, NodeStatus, Problem, ReplicaStatus,
    ReshardStatus, StatusDone, StatusNotices,
};
use shkv_net::addr;
use shkv_proto::ids::{NodeId, ShardId};
use shkv_proto::map::{Map, NodeInfo, NodeState, ReplicaInfo, ReplicaRole, ShardInfo};
use shkv_proto::message::{Control, NodeHealth, NodeHistory, NodeStorage, StatusDomains};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Pause between two status requests while the cluster is not healthy.
const POLL_EVERY: Duration = Duration::from_millis(500);

/// The kind of problem that follows from the settings of a keyspace, so that no wait ends it.
const PERMANENT_PROBLEM: &str = "replicas";

/// Which part of the status to show.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StatusView {
    /// The whole cluster.
    All,
    Nodes,
    Shards,
}

/// Information about the cluster that is not in the head of its status.
#[derive(Debug, Default)]
struct StatusDetails {
    builds: Builds,
    /// How far the clock of each node is ahead of the others, in milliseconds.
    clocks: BTreeMap<NodeId, i64>,
    level: Option<FeatureLevel>,
    leaders: Option<LeaderPlacement>,
    /// Reshards in progress.
    reshards: Vec<ReshardStatus>,
    notices: StatusNotices,
    problems: Vec<Problem>,
    warnings: Vec<Problem>,
    /// What the nodes report about snapshots and histories.
    histories: Vec<(NodeId, NodeHistory)>,
    /// What the nodes report about their rows and their disk space.
    storage: BTreeMap<NodeId, NodeStorage>,
    domains: StatusDomains,
}

/// Runs the command `status`, `nodes` or `shards`.
pub async fn run(global: &Global, view: StatusView, args: &args::Status) -> Result<Outcome, CliError> {
    let token = access::token(global)?;
    let is_open = token.is_none(); // a closed cluster would have refused the connection
    let deadline = args.wait.map(|timeout| Instant::now() + timeout);
    let (status, details) = loop {
        let client = match args.wait.zip(deadline) {
            Some(limit) => wait_until_healthy(global, args, token.clone(), limit).await?,
            None => connect_with(global, token.clone()).await?,
        };
        let (status, tail, problems) = status_and_problems(&client).await?;
        let settings = match tail.settings {
            Some((level, leaders)) => Some((level.into(), leaders)),
            // A balancer of 0.2.5 has them only in responses of their own.
            None if view == StatusView::All && status.control.is_some() && status.map.is_some() => {
                Some((client.feature_level(None).await?, client.leaders(None).await?))
            }
            None => None,
        };
        let (level, leaders) = settings.unzip();
        let builds = if view == StatusView::Shards {
            Builds::new()
        } else {
            builds::request_builds(&status, token.clone()).await
        };
        let details = StatusDetails {
            builds,
            clocks: tail.clocks.ahead_ms.into_iter().collect(),
            level,
            leaders,
            reshards: tail.reshards.all,
            notices: tail.notices,
            problems,
            warnings: tail.warnings.all,
            histories: tail.histories.nodes,
            storage: tail.storage.nodes.into_iter().collect(),
            domains: tail.domains,
        };
        // A problem may have appeared since the end of the wait.
        let is_healthy = first_unaccepted(&details.problems, args).is_none();
        if is_healthy || deadline.is_none_or(|deadline| Instant::now() >= deadline) {
            break (status, details);
        }
    };
    let mut out = Out::new();
    match global.output {
        Output::Text => out.bytes(text_output::text(&status, &details, view).as_bytes())?,
        Output::Json | Output::Jsonl => out.json_line(&match view {
            StatusView::All => as_json(&status, &details),
            StatusView::Nodes => {
                json!({ "nodes": nodes_json(&status, &details), "round_trips": details.domains.round_trips })
            }
            StatusView::Shards => json!({ "shards": shards_json(&status) }),
        })?,
    }
    out.flush()?;
    let is_reachable = |map: &Map| map.nodes.iter().any(|node| !addr::is_loopback(&node.addr));
    if is_open && view == StatusView::All && status.map.as_ref().is_some_and(is_reachable) {
        let text =
            "this cluster is open to everyone who can reach it; --secret-file closes it: see `shkv secret --help`";
        outcome::warn(global.output, text);
    }
    match first_unaccepted(&details.problems, args) {
        Some(text) if args.check || args.wait.is_some() => Err(CliError::Client(Error::Unavailable { text })),
        Some(_) | None => Ok(Outcome::Done),
    }
}

/// Returns the message of the most severe problem that `--ignore` does not name.
fn first_unaccepted(problems: &[Problem], args: &args::Status) -> Option<String> {
    problems.iter().find(|problem| !args.ignore.contains(&problem.kind)).map(|problem| problem.text.clone())
}

/// Waits until all members at `--addr` report that the cluster is well and no replicas are being moved. Unavailable members are
/// retried until the deadline. Returns a client of the first member.
async fn wait_until_healthy(
    global: &Global,
    args: &args::Status,
    token: Option<AccessToken>,
    (timeout, deadline): (Duration, Instant),
) -> Result<Client, CliError> {
    let member_client = |addr: &String| (Global { addr: vec![addr.clone()], ..global.clone() }, None::<Client>);
    let (mut members, mut printed): (Vec<_>, _) = (global.addr.iter().map(member_client).collect(), String::new());
    loop {
        let mut problem = None;
        for (member, client) in &mut members {
            problem = match first_problem(member, args, token.clone(), client).await {
                Ok(Some(Obstacle::Permanent(text))) => return Err(CliError::Client(Error::Unavailable { text })),
                Ok(Some(Obstacle::Temporary(text))) => Some(text),
                Ok(None) => None,
                // The others may run, so the usual advice to start a new cluster would be wrong.
                Err(CliError::NoServer(_)) => {
                    Some(format!("no server listens at {}; start that member, or correct --addr", member.addr[0]))
                }
                Err(CliError::Client(error @ (Error::Unavailable { .. } | Error::Unknown { .. }))) => {
                    Some(error.to_string())
                }
                Err(failure) => return Err(failure),
            };
            if problem.is_some() {
                break;
            }
        }
        let Some(problem) = problem else {
            let client = members.into_iter().find_map(|(_, client)| client);
            return client.ok_or_else(|| CliError::Usage("--addr names no member".into()));
        };
        if problem != printed && global.output == Output::Text {
            log::write_line(&problem);
        }
        printed = problem;
        if Instant::now() >= deadline {
            return Err(CliError::Client(Error::Unavailable {
                text: format!("not well after {timeout:?}: {printed}"),
            }));
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// A reason why a wait has not succeeded, with its message.
enum Obstacle {
    Temporary(String),
    Permanent(String),
}

/// Returns the first problem or unfinished move, or `None`. Connects `client` if it is `None`.
async fn first_problem(
    global: &Global,
    args: &args::Status,
    token: Option<AccessToken>,
    client: &mut Option<Client>,
) -> Result<Option<Obstacle>, CliError> {
    let client = match client {
        Some(client) => client,
        None => client.insert(connect_with(global, token).await?),
    };
    let (status, _, problems) = status_and_problems(client).await?;
    if let Some(problem) = problems.iter().find(|it| it.kind == PERMANENT_PROBLEM && !args.ignore.contains(&it.kind)) {
        return Ok(Some(Obstacle::Permanent(problem.text.clone())));
    }
    Ok(first_unaccepted(&problems, args).or_else(|| pending_moves(&status)).map(Obstacle::Temporary))
}

/// Returns the status of a shard's replica on a node, as the node reported it.
fn replica(status: &StatusDone, node: NodeId, shard: ShardId) -> Option<&ReplicaStatus> {
    let (_, result) = status.nodes.iter().find(|(id, _)| *id == node)?;
    result.as_ref().ok()?.replicas.iter().find(|replica| replica.shard == shard)
}

/// Returns the node that claims to lead a shard, and its replica. If there are several, returns the one with the highest term.
fn leader<'a>(status: &'a StatusDone, shard: &ShardInfo) -> Option<(NodeId, &'a ReplicaStatus)> {
    let leads = |node: NodeId| replica(status, node, shard.id).filter(|replica| replica.leads);
    let nodes = shard.replicas.iter().map(|replica_info| replica_info.node);
    nodes.filter_map(|node| Some((node, leads(node)?))).max_by_key(|(_, replica)| replica.term)
}

/// Returns how many log entries a replica is behind, according to its leader.
fn behind(status: &StatusDone, shard: &ShardInfo, replica: &ReplicaInfo) -> Option<u64> {
    let (_, leading) = leader(status, shard)?;
    let matched = leading.group.as_ref()?.matched.iter().find(|(id, _)| *id == replica.id)?.1;
    Some(leading.committed.saturating_sub(matched))
}

/// Returns the state of a node for the output: its health if it is not up, otherwise its membership state.
fn state_of(status: &StatusDone, node: NodeId) -> &'static str {
    let info = status.map.as_ref().and_then(|map| map.node(node));
    let health = status.control.iter().flat_map(|control| &control.health).find(|(id, _)| *id == node);
    match (info.map(|info| info.state), health.map(|(_, health)| health)) {
        (None, _) => "not a member",
        (Some(NodeState::Replaced(_)), _) => "replaced",
        (_, Some(NodeHealth::Down)) => "down",
        (_, Some(NodeHealth::Suspect)) => "suspect",
        (Some(NodeState::Joining), _) => "joining",
        (Some(NodeState::Draining), _) => "draining",
        (Some(NodeState::Leaving), _) => "leaving",
        (Some(NodeState::Up), _) => "up",
    }
}

fn role_name(role: ReplicaRole) -> &'static str {
    match role {
        ReplicaRole::Voter => "voter",
        ReplicaRole::Learner => "learner",
        ReplicaRole::Leaving => "leaving",
    }
}

/// Returns the replicas that are being added or removed, by shard.
fn moves(status: &StatusDone) -> Vec<(&ShardInfo, Vec<&ReplicaInfo>)> {
    let shards = status.map.as_ref().map_or(&[][..], |map| &map.shards);
    let of_shard = |shard| (shard, moving_replicas(shard));
    shards.iter().map(of_shard).filter(|(_, replicas)| !replicas.is_empty()).collect()
}

fn moving_replicas(shard: &ShardInfo) -> Vec<&ReplicaInfo> {
    shard.replicas.iter().filter(|replica| replica.role != ReplicaRole::Voter).collect()
}

fn as_json(status: &StatusDone, details: &StatusDetails) -> Value {
    let map = status.map.as_ref();
    let keyspaces: Vec<Value> = map
        .map_or(&[][..], |map| &map.keyspaces)
        .iter()
        .map(|keyspace| json!({"id": keyspace.id.0, "name": keyspace.name, "replicas": keyspace.replicas}))
        .collect();
    let moves: Vec<Value> = moves(status)
        .into_iter()
        .flat_map(|(shard, replicas)| replicas.into_iter().map(move |replica| (shard, replica)))
        .map(|(shard, replica)| {
            json!({"shard": shard.id.0, "replica": replica.id.0, "node": replica.node.to_string(),
                   "name": name_of(map, replica.node), "role": role_name(replica.role), "behind": behind(status, shard, replica)})
        })
        .collect();
    json!({
        "cluster": map.map(|map| map.cluster.to_string()),
        "epoch": map.map(|map| map.epoch.0),
        "well": details.problems.is_empty(),
        "problems": details.problems,
        "warnings": details.warnings,
        "level": details.level.as_ref().map(feature_level::as_json),
        "leaders": details.leaders.as_ref().map(|placement| leaders::as_json(placement, &details.domains.preferred, map)),
        "answered_by": {"pid": status.process.0, "cpu_us": status.process.1},
        "keyspaces": keyspaces,
        "nodes": nodes_json(status, details),
        "shards": shards_json(status),
        "moves": moves,
        "history": details.histories.iter().map(|(node, history)| {
            json!({"node": node.to_string(), "name": name_of(map, *node), "bytes": history.bytes, "bytes_max": history.bytes_max})
        }).collect::<Vec<_>>(),
        "resharding": details.reshards.iter().map(reshard_json).collect::<Vec<_>>(),
        "foreign": details.notices.foreign.iter().map(foreign_json).collect::<Vec<_>>(),
        "restores": details.notices.restores.iter().map(|(keyspace, moment)| json!({"keyspace": keyspace.0, "moment": moment}))
            .collect::<Vec<_>>(),
        "control": status.control.as_ref().map(control_json),
    })
}

fn foreign_json(member: &ForeignMember) -> Value {
    json!({"cluster": member.cluster.to_string(), "name": member.name, "addr": member.addr})
}

fn reshard_json(reshard: &ReshardStatus) -> Value {
    let ids = |shards: &[ShardId]| shards.iter().map(|shard| shard.0).collect::<Vec<_>>();
    json!({
        "keyspace": reshard.keyspace.0, "from": ids(&reshard.from), "to": ids(&reshard.to),
        "begun_unix_s": reshard.begun_unix_s, "rows": reshard.rows.0, "of_rows": reshard.rows.1,
        "switched": reshard.is_switched, "trouble": reshard.trouble,
    })
}

fn control_json(control: &Control) -> Value {
    let removed = |removed: &shkv_proto::message::RemovedNode| {
        json!({"id": removed.id.to_string(), "name": removed.name, "instance": removed.instance, "reason": removed.reason,
               "at_unix_s": removed.at_unix_s})
    };
    json!({
        "balancer": format!("{:016x}", control.balancer),
        "provisioner": control.provisioner,
        "controller": control.controller.as_ref().map(|holder| {
            json!({"balancer": format!("{:016x}", holder.balancer), "addr": holder.addr, "term": holder.term,
                   "is_this": holder.balancer == control.balancer})
        }),
        "wanted": control.wanted.iter().map(|(name, error)| json!({"name": name, "error": error})).collect::<Vec<_>>(),
        "gone": control.gone.iter().map(removed).collect::<Vec<_>>(),
        "events": control.events.iter().map(|event| json!({"at_unix_s": event.at_unix_s, "text": event.text}))
            .collect::<Vec<_>>(),
    })
}

fn nodes_json(status: &StatusDone, details: &StatusDetails) -> Vec<Value> {
    let map = status.map.as_ref();
    let node = |(id, result): &(NodeId, Result<NodeStatus, String>)| {
        let mut node = match result {
            Ok(node) => node_json(node),
            Err(error) => json!({"up": false, "name": name_of(map, *id), "error": error}),
        };
        node["id"] = json!(id.to_string());
        node["build"] = json!(details.builds.get(id));
        node["clock_ahead_ms"] = json!(details.clocks.get(id));
        node["state"] = json!(state_of(status, *id));
        let storage = details.storage.get(id);
        node["rows"] = json!(storage.map(|storage| storage.rows));
        node["rows_disk_bytes"] = json!(storage.map(|storage| storage.disk_bytes));
        node["returnable_bytes"] = json!(storage.map(|storage| storage.returnable_bytes));
        let info: Option<&NodeInfo> = map.and_then(|map| map.node(*id));
        node["addr"] = json!(info.map(|info| &info.addr));
        node["addr_outside"] = json!(info.and_then(|info| info.addr_outside.as_ref()));
        node["domain"] = json!(info.map(|info| &info.domain));
        node["capacity"] = json!(info.map(|info| info.capacity));
        node["instance"] = json!(info.map(|info| &info.instance));
        node
    };
    status.nodes.iter().map(node).collect()
}

fn shards_json(status: &StatusDone) -> Vec<Value> {
    let shard = |shard: &ShardInfo| {
        let leader = leader(status, shard);
        let replica_info = |replica_info: &ReplicaInfo| {
            json!({"id": replica_info.id.0, "node": replica_info.node.to_string(), "role": role_name(replica_info.role),
                   "behind": behind(status, shard, replica_info)})
        };
        json!({
            "id": shard.id.0,
            "keyspace": shard.keyspace.0,
            "leader": leader.map(|(node, _)| node.to_string()),
            "revision": leader.map(|(_, replica)| replica.revision),
            "replicas": shard.replicas.iter().map(replica_info).collect::<Vec<_>>(),
            "pinned": shard.pinned,
        })
    };
    status.map.as_ref().map_or(&[][..], |map| &map.shards).iter().map(shard).collect()
}

fn node_json(node: &NodeStatus) -> Value {
    let replicas: Vec<Value> = node
        .replicas
        .iter()
        .map(|replica| {
            json!({
                "shard": replica.shard.0, "id": replica.replica.0, "leads": replica.leads,
                "leader": replica.leader.map(|leader| leader.0), "term": replica.term,
                "committed": replica.committed, "applied": replica.applied, "flushed": replica.flushed,
                "log_first": replica.log_first, "log_last": replica.log_last, "revision": replica.revision,
                "snapshots_installed": replica.snapshots_installed,
            })
        })
        .collect();
    json!({
        "up": true, "name": node.name, "pid": node.process, "cpu_us": node.cpu_us, "epoch": node.epoch.0,
        "table_bytes": node.table_bytes, "log_bytes": node.log_bytes, "disk_free_bytes": node.disk_free_bytes,
        "disk_full": node.disk_full, "log_syncs": node.log_syncs, "replicas": replicas,
    })
}
