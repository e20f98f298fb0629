//! Cluster state: `/v1/shards`, `/v1/status`, `/v1/history` and the list of nodes.

use crate::Front;
use crate::api::keyspaces;
use crate::cluster;
use crate::serve::response::json_answer;
use crate::serve::route::{Route, route};
use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use shkv_net::local::{BalancerReadiness, History};
use shkv_proto::Epoch;
use shkv_proto::access::{Caller, Right, Rights};
use shkv_proto::map::{NodeState, Part, ReplicaRole};
use shkv_proto::message::NodeHealth;
use std::collections::BTreeSet;

pub(super) const ROUTES: &[Route] = &[
    route!(Native, GET, "/v1/shards", Token, shards)
        .doc("Lists the shards with their replicas and leaders", &[200])
        .response(r#"{"shards":[{"id":1,"keyspace":"default","part":{},"leader":null,"changes":7,"rows":null,"bytes":null,"replicas":[{"id":1,"node":null,"role":"voter|learner|leaving","entries_behind":null}]}]}"#),
    route!(Native, GET, "/v1/status", Token, status)
        .doc("Returns a summary of the cluster's state", &[200])
        .response(r#"{"cluster":"8e8c2dbc965c25bf3584fe3af96e0c00","epoch":7,"level":3,"well":false,"problems":[{"kind":"behind","text":"Server1 is catching up: wait before you stop another member"}],"warnings":[{"kind":"domain_loss","text":"the loss of the domain east would stop 9 of 9 shards"}],"ready":true,"lacks":{"map_missing":false,"shards_without_leader":[1],"shards_without_majority":[1],"nodes_silent":["Server1"]},"trouble":null,"may":{"administer":true,"add_nodes":true,"rows":null},"controller":null,"node":null,"foreign":[{"cluster":"8e8c2dbc965c25bf3584fe3af96e0c00","name":"Server1","addr":"127.0.0.1:7401"}],"restores":[{"keyspace":"default","moment":"2026-04-01T12:00:00.000Z"}],"keyspaces":[{"name":"default","replicas":3,"shards":8,"history_ms??":600000,"history_start_ms??":1766240000000,"snapshots??":1}],"resharding":[{"name":"users","shards":8,"resharding":null}],"redis":[{"balancer":"3584fe3af96e0c00","clients":2,"commands":900,"errors":1}],"nodes":3,"shards":9}"#),
    route!(Native, GET, "/v1/history", Token, history)
        .doc("Returns request rates and latencies of the last hour, and recent events", &[200])
        .response(r#"{"every_s":10,"samples":[{"unix_s":1766240000,"reads":{"per_s":0.5,"p99_ms":null,"failed_per_s":0.5},"writes":{"per_s":0.5,"p99_ms":null,"failed_per_s":0.5},"nodes_up":3,"memory_rows_bytes":0,"disk_free_bytes":null}],"events":[{"unix_s":1766240000,"text":"node Server1 has joined"}]}"#),
];

fn answer(body: &Value) -> Response {
    json_answer(StatusCode::OK, body)
}

async fn shards(State(front): State<Front>, caller: Option<Extension<Caller>>) -> Response {
    let caller = caller.map_or(Caller::Trusted, |caller| caller.0);
    answer(&json!({"shards": shards_json(&front, &caller)}))
}

async fn history(State(front): State<Front>) -> Response {
    let History { sample_every, samples, events } = front.store.balancer().history();
    let events: Vec<Value> = events.iter().map(|(unix_s, text)| json!({"unix_s": unix_s, "text": text})).collect();
    answer(&json!({"every_s": sample_every.as_secs(), "samples": samples, "events": events}))
}

/// Handles `GET /v1/nodes`.
pub(crate) async fn nodes(State(front): State<Front>) -> Response {
    answer(&json!({"nodes": nodes_json(&front), "round_trips": front.store.balancer().status().domains.round_trips}))
}

fn nodes_json(front: &Front) -> Vec<Value> {
    let (routes, status) = (front.store.routes(), front.store.balancer().status());
    let members = front.pool.members(routes.map());
    let node = |node: &shkv_proto::map::NodeInfo| {
        let health = match cluster::health(&front.store, node.id) {
            NodeHealth::Up => "up",
            NodeHealth::Suspect => "suspect",
            NodeHealth::Down => "down",
        };
        let state = match node.state {
            NodeState::Joining => "joining",
            NodeState::Up => "up",
            NodeState::Draining => "draining",
            NodeState::Leaving => "leaving",
            NodeState::Replaced(_) => "replaced",
        };
        let shards = routes.map().shards.iter().filter(|shard| !routes.map().is_retired(shard));
        let replicas = shards.filter(|shard| shard.replica_on(node.id).is_some());
        json!({
            "id": node.id.to_string(), "name": node.name, "addr": node.addr, "addr_outside": node.addr_outside,
            "domain": node.domain, "capacity": node.capacity, "state": state, "health": health,
            "clock_ahead_ms": status.clocks_ahead_ms.get(&node.id),
            "history_bytes": status.histories.iter().find(|(id, _)| *id == node.id).map(|(_, history)| history.bytes),
            "rows_disk_bytes": status.storage.iter().find(|(id, _)| *id == node.id).map(|(_, it)| it.disk_bytes),
            "number": members.iter().find(|member| member.id == node.id).map(|member| member.number),
            "shards": replicas.map(|shard| shard.id.0).collect::<Vec<_>>(),
            "http": front.node_listeners.addr(&node.name).map(|addr| addr.to_string()),
        })
    };
    routes.map().nodes.iter().map(node).collect()
}

fn shards_json(front: &Front, caller: &Caller) -> Vec<Value> {
    let (routes, progress) = (front.store.routes(), front.store.balancer().status().shards);
    let map = routes.map();
    let lacks = front.store.balancer().readiness().cluster;
    let unavailable: BTreeSet<u32> =
        lacks.shards_without_leader.into_iter().chain(lacks.shards_without_majority).collect();
    let shard = |shard: &shkv_proto::map::ShardInfo| {
        let report = progress.get(&shard.id);
        let keyspace = map.keyspaces.iter().find(|keyspace| keyspace.id == shard.keyspace);
        let part = match &shard.part {
            Part::Hash { low, high } => json!({"hash": {"low": low.to_string(), "high": high.to_string()}}),
            Part::Range { start, end } => {
                // A boundary can be the key of a row.
                let bounds = [("start_b64", Some(start)), ("end_b64", end.as_ref())].into_iter().filter(|(_, key)| {
                    key.is_none_or(|key| key.is_empty() || caller.check_key(map, shard.keyspace, key, false).is_ok())
                });
                let bounds = bounds.map(|(name, key)| (name, key.map(|key| STANDARD.encode(key))));
                json!({"range": Value::from_iter(bounds)})
            }
        };
        let replica = |replica: &shkv_proto::map::ReplicaInfo| {
            let role = match replica.role {
                ReplicaRole::Voter => "voter",
                ReplicaRole::Learner => "learner",
                ReplicaRole::Leaving => "leaving",
            };
            json!({
                "id": replica.id.0, "node": map.node(replica.node).map(|node| &node.name), "role": role,
                "entries_behind": report.and_then(|report| report.behind.get(&replica.id)),
            })
        };
        // The routes keep the last leader until another one is elected.
        let leader = routes.leader(shard.id).filter(|node| cluster::health(&front.store, *node) == NodeHealth::Up);
        let leader = leader.filter(|_| !unavailable.contains(&shard.id.0));
        let leader = leader.and_then(|node| map.node(node)).map(|node| &node.name);
        json!({
            "id": shard.id.0, "keyspace": keyspace.map_or("system", |keyspace| &keyspace.name), "part": part,
            "leader": leader, "changes": report.map_or(0, |report| report.changes),
            "rows": report.and_then(|report| report.rows), "bytes": report.and_then(|report| report.bytes),
            "replicas": shard.replicas.iter().map(replica).collect::<Vec<_>>(),
        })
    };
    map.shards.iter().filter(|shard| !map.is_retired(shard)).map(shard).collect()
}

/// Returns what a caller can do at this balancer. `rows` is null if it has all rows.
fn may_json(caller: &Caller, can_start_nodes: bool) -> Value {
    let rights = match caller {
        Caller::Token(grant) if let Rights::Rows(rights) = &grant.rights => Some(rights),
        Caller::Token(_) | Caller::Trusted => None,
    };
    let right_json = |right: &Right| json!({"keyspace": right.keyspace, "prefix_b64": STANDARD.encode(&right.prefix), "writes": right.writes});
    json!({
        "administer": rights.is_none(),
        "add_nodes": rights.is_none() && can_start_nodes,
        "rows": rights.map(|rights| rights.iter().map(right_json).collect::<Vec<_>>()),
    })
}

async fn status(State(front): State<Front>, caller: Option<Extension<Caller>>) -> Response {
    let caller = caller.map_or(Caller::Trusted, |caller| caller.0); // an open cluster authenticates nobody
    let (routes, balancer) = (front.store.routes(), front.store.balancer());
    let map = routes.map();
    let (status, BalancerReadiness { cluster: readiness, trouble, .. }) = (balancer.status(), balancer.readiness());
    let problems = balancer.problems();
    answer(&json!({
        "cluster": map.cluster.to_string(),
        "epoch": map.epoch.0,
        "level": balancer.level(),
        "well": problems.is_empty(),
        "problems": problems,
        "warnings": balancer.warnings(),
        "ready": map.epoch != Epoch::NONE && readiness.is_ready(),
        "lacks": readiness,
        "trouble": trouble,
        "may": may_json(&caller, status.can_start_nodes),
        "controller": status.controller,
        "node": front.node.as_deref(),
        "foreign": status.foreign_members.iter().map(|member| json!({
            "cluster": member.cluster.to_string(), "name": member.name, "addr": member.addr,
        })).collect::<Vec<_>>(),
        "restores": status.restores.iter().filter_map(|(keyspace, moment)| {
            let keyspace = map.keyspaces.iter().find(|info| info.id == *keyspace)?;
            Some(json!({"keyspace": keyspace.name, "moment": moment}))
        }).collect::<Vec<_>>(),
        "keyspaces": keyspaces::keyspaces_json(map, &status),
        "resharding": keyspaces::reshards_json(&front),
        "redis": status.redis_loads.iter().map(|load| json!({
            "balancer": format!("{:016x}", load.balancer), "clients": load.clients, "commands": load.commands,
            "errors": load.errors,
        })).collect::<Vec<_>>(),
        "nodes": map.nodes.len(),
        "shards": map.shards.iter().filter(|shard| !map.is_retired(shard)).count(),
    }))
}
