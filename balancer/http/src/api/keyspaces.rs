//! `/v1/keyspaces`: lists, creates, reshards and drops keyspaces.

use crate::Front;
use crate::api::error::ApiResult;
use crate::api::rows::flag;
use crate::cluster;
use crate::serve::extract::{DEADLINE, JsonBody, Query, name_in};
use crate::serve::response::json_answer;
use crate::serve::route::{Route, route};
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use serde::Deserialize;
use serde_json::{Value, json};
use shkv_client::connection::RequestOptions;
use shkv_net::local::ClusterStatus;
use shkv_proto::Map;
use shkv_proto::limits::{REPLICAS_DEFAULT, SHARDS_DEFAULT};
use shkv_proto::map::Part;
use shkv_proto::message::AdminOptions;
use shkv_proto::message::{Admin, KeyspaceHistory, NewShard, PartitionRule, check_history};
use shkv_proto::partition::Separator;
use shkv_proto::repartition::Repartition;
use shkv_proto::reserved::{REDIS_FUNCTIONS, TRANSIENT_KEYSPACES};
use shkv_proto::tail::AdminTail;

/// Progress of a reshard.
const RESHARDING: &str = r#"{"name":"users","shards":8,"resharding":null}"#;

pub(super) const ROUTES: &[Route] = &[
    route!(Native, GET, "/v1/keyspaces", Token, list)
        .doc("Lists the keyspaces", &[200, 400, 503])
        .response(r#"{"keyspaces":[{"name":"default","replicas":3,"shards":8,"partition_by??":"/","history_ms??":600000,"history_start_ms??":1766240000000,"snapshots??":1,"quota_bytes??":8589934592,"quota_used_bytes??":1048576,"etcd??":true,"internal??":true}]}"#),
    route!(Native, POST, "/v1/keyspaces", Admin, create)
        .doc(
            "Creates a keyspace. It is partitioned by hash, or into key ranges if `split` lists their boundaries. With \
             `partition_by`, keys with the same prefix up to this separator are always in one shard",
            &[201, 400, 408, 409, 413, 501, 503, 507],
        )
        .headers(&[DEADLINE])
        .body(r#"{"name":"users","shards?":16,"split??":["m"],"partition_by??":"/","auto?":false,"replicas?":3,"history_ms??":600000}"#)
        .response(r#"{"name":"users","replicas":3,"shards":16,"partition_by??":"/","history_ms??":600000}"#),
    route!(Native, DELETE, "/v1/keyspaces/{keyspace}", Admin, remove)
        .doc("Drops a keyspace with all its rows. It is refused if a shard has no quorum", &[200, 400, 404, 409, 503, 507])
        .query(&["without_quorum"])
        .headers(&[DEADLINE])
        .response(r#"{"dropped":"users"}"#),
    route!(Native, GET, "/v1/keyspaces/{keyspace}/reshard", Token, reshard_status)
        .doc("Returns the progress of a reshard", &[200, 400, 404, 503])
        .headers(&[DEADLINE])
        .response(RESHARDING),
    route!(Native, POST, "/v1/keyspaces/{keyspace}/reshard", Admin, reshard)
        .doc(
            "Starts an online reshard: to a given number of shards, by splitting at given keys, or automatically. \
             `yes` confirms that it ends the history and the snapshots",
            &[202, 400, 404, 408, 409, 413, 501, 503, 507],
        )
        .headers(&[DEADLINE])
        .body(r#"{"shards?":12,"split?":["m"],"auto?":false,"yes?":false}"#)
        .response(RESHARDING),
    route!(Native, DELETE, "/v1/keyspaces/{keyspace}/reshard", Admin, stop_reshard)
        .doc("Cancels a reshard, unless the new shards already serve requests", &[200, 400, 404, 409, 503, 507])
        .headers(&[DEADLINE])
        .response(RESHARDING),
];

/// Returns the keyspaces of a map as JSON.
pub(crate) fn keyspaces_json(map: &Map, status: &ClusterStatus) -> Vec<Value> {
    let histories = KeyspaceHistory::of_nodes(&status.histories);
    let list = map.keyspaces.iter().map(|keyspace| {
        let shards = map.shards_of(keyspace.id).count();
        let mut json = keyspace_json(&keyspace.name, keyspace.replicas, shards, status.separators.get(&keyspace.id));
        let history = histories.get(&keyspace.id).copied().unwrap_or_default();
        let quota = status.keyspaces.quota(keyspace.id);
        let fields = [
            ("history_ms", history.setting.keep_ms),
            ("history_start_ms", history.start_unix_ms),
            ("snapshots", history.snapshots.into()),
            ("quota_bytes", quota.map_or(0, |quota| quota.bytes_max)),
            ("quota_used_bytes", quota.and_then(|quota| quota.bytes).unwrap_or(0)),
        ];
        if status.keyspaces.etcd.contains(&keyspace.id) {
            json["etcd"] = true.into();
        }
        if keyspace.name == REDIS_FUNCTIONS || TRANSIENT_KEYSPACES.contains(&keyspace.name.as_str()) {
            json["internal"] = true.into();
        }
        fields.into_iter().filter(|(_, number)| *number > 0).for_each(|(name, number)| json[name] = number.into());
        json
    });
    list.collect()
}

fn keyspace_json(name: &str, replicas: u32, shards: usize, separator: Option<&Separator>) -> Value {
    let mut json = json!({"name": name, "replicas": replicas, "shards": shards});
    if let Some(separator) = separator {
        json["partition_by"] = separator.as_str().into();
    }
    json
}

async fn list(State(front): State<Front>, options: RequestOptions) -> ApiResult {
    front.store.catch_up(&options).await?;
    let (routes, status) = (front.store.routes(), front.store.balancer().status());
    Ok(json_answer(StatusCode::OK, &json!({"keyspaces": keyspaces_json(routes.map(), &status)})))
}

/// Request body for creating a keyspace. `shards`, `auto` and `split` exclude each other; `partition_by` excludes only `shards`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CreateBody {
    name: String,
    /// Number of hash-partitioned shards.
    shards: Option<u32>,
    /// Whether the balancer chooses and adjusts the number of shards. The default is `true` only with `partition_by`.
    auto: Option<bool>,
    /// Partitions by key ranges, with these keys as boundaries.
    split: Option<Vec<String>>,
    /// Keeps keys with the same prefix up to this separator in one shard.
    partition_by: Option<Separator>,
    replicas: Option<u32>,
    /// Length of its history.
    history_ms: Option<u64>,
}

impl CreateBody {
    fn parts(&self) -> Result<Vec<Part>, String> {
        let (is_auto, is_partitioned) = (self.auto == Some(true), self.partition_by.is_some());
        match (self.shards, &self.split) {
            (None, None) if is_auto || is_partitioned => Ok(vec![]),
            (Some(_), _) if is_partitioned => {
                Err("shards cannot be combined with partition_by: use split, or reshard the keyspace when it has rows"
                    .into())
            }
            _ if is_auto && !is_partitioned => Err("auto cannot be combined with shards or split".into()),
            (Some(_), Some(_)) => {
                Err("shards cannot be combined with split, which creates one shard more than it has keys".into())
            }
            (shards, None) => Part::by_hash(shards.unwrap_or(SHARDS_DEFAULT)),
            (None, Some(keys)) => Part::by_ranges(&keys.iter().map(|key| key.as_bytes().to_vec()).collect::<Vec<_>>()),
        }
    }
}

async fn create(
    State(front): State<Front>,
    options: RequestOptions,
    JsonBody(body, _permits): JsonBody<CreateBody>,
) -> ApiResult {
    let parts = body.parts()?;
    let history_ms = check_history(body.history_ms.unwrap_or(0).into())?;
    let replicas = body.replicas.unwrap_or(REPLICAS_DEFAULT);
    let shards = parts.into_iter().map(|part| NewShard { part, pinned: vec![] }).collect();
    let command = Admin::CreateKeyspace { name: body.name.clone(), replicas, shards };
    let rule = body.partition_by.clone().map(|separator| PartitionRule { separator, auto: body.auto.unwrap_or(true) });
    front.store.admin_with_tail(command, AdminTail { rule, ..AdminTail::default() }, options.deadline).await?;
    let id = front.store.keyspace(&body.name, &options).await?; // waits until this balancer has the keyspace in its map
    let shards = front.store.routes().map().shards_of(id).count();
    let mut json = keyspace_json(&body.name, replicas, shards, body.partition_by.as_ref());
    if history_ms > 0 {
        front.store.set_history(id, history_ms, &options).await?;
        json["history_ms"] = history_ms.into();
    }
    Ok(json_answer(StatusCode::CREATED, &json))
}

/// Request body for resharding a keyspace. Exactly one of `shards`, `split` and `auto` is set.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ReshardBody {
    /// The new number of shards.
    shards: Option<u32>,
    /// Splits the existing shards at these keys.
    split: Option<Vec<String>>,
    /// Whether the balancer chooses and adjusts the number of shards.
    #[serde(default)]
    auto: bool,
    /// Whether the reshard may end the history and the snapshots.
    #[serde(default)]
    yes: bool,
}

async fn reshard(
    State(front): State<Front>,
    uri: Uri,
    options: RequestOptions,
    JsonBody(body, _permits): JsonBody<ReshardBody>,
) -> ApiResult {
    let is_confirmed = body.yes;
    let repartition = match body {
        ReshardBody { shards: Some(count), split: None, auto: false, .. } => Repartition::Shards(count),
        ReshardBody { shards: None, split: None, auto: true, .. } => Repartition::Auto,
        ReshardBody { shards: None, split: Some(keys), auto: false, .. } => {
            Repartition::AddSplits(keys.into_iter().map(String::into_bytes).collect())
        }
        ReshardBody { .. } => return Err("expected a number of shards, auto, or keys to split at".to_owned().into()),
    };
    let name = name_in(&uri, "the keyspace")?;
    cluster::start_reshard(&front.store, &name, &repartition, is_confirmed, &options).await?;
    Ok(json_answer(StatusCode::ACCEPTED, &reshard_json(&front, &name)))
}

async fn reshard_status(State(front): State<Front>, uri: Uri, options: RequestOptions) -> ApiResult {
    let name = name_in(&uri, "the keyspace")?;
    front.store.catch_up(&options).await?; // another balancer may have just started the reshard
    front.store.keyspace(&name, &options).await?;
    Ok(json_answer(StatusCode::OK, &reshard_json(&front, &name)))
}

async fn stop_reshard(State(front): State<Front>, uri: Uri, options: RequestOptions) -> ApiResult {
    let name = name_in(&uri, "the keyspace")?;
    let command = Admin::StopReshard { keyspace: name.clone() };
    front.store.admin_until(command, AdminOptions::default(), options.deadline).await?;
    Ok(json_answer(StatusCode::OK, &reshard_json(&front, &name)))
}

/// Returns the progress of all reshards as JSON.
pub(crate) fn reshards_json(front: &Front) -> Vec<Value> {
    let routes = front.store.routes();
    let reshards = front.store.balancer().status().reshards;
    let running = routes.map().keyspaces.iter().filter(|keyspace| reshards.contains_key(&keyspace.id));
    running.map(|keyspace| reshard_json(front, &keyspace.name)).collect()
}

/// Returns the number of shards of a keyspace and the progress of its reshard as JSON.
fn reshard_json(front: &Front, name: &str) -> Value {
    let routes = front.store.routes();
    let id = routes.map().keyspace(name).map(|keyspace| keyspace.id);
    let shards = id.map_or(0, |id| routes.map().shards_of(id).count());
    let status = id.and_then(|id| front.store.balancer().status().reshards.remove(&id));
    json!({"name": name, "shards": shards, "resharding": status.map(|status| json!({
        "from": status.from.len(), "to": status.to.len(), "rows": status.rows.0, "of_rows": status.rows.1,
        "trouble": status.trouble,
    }))})
}

async fn remove(State(front): State<Front>, uri: Uri, options: RequestOptions) -> ApiResult {
    let name = name_in(&uri, "the keyspace")?;
    let command = Admin::DropKeyspace { name: name.clone() };
    let mut query = Query::parse(uri.query().unwrap_or_default())?;
    let tail = AdminTail { without_quorum: flag(&mut query, "without_quorum")?, ..AdminTail::default() };
    front.store.admin_with_tail(command, tail, options.deadline).await?;
    Ok(json_answer(StatusCode::OK, &json!({ "dropped": name })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_keyspace_is_partitioned_by_hash_or_range() {
        let parts =
            |body: Value| serde_json::from_value::<CreateBody>(body).map_err(|error| error.to_string())?.parts();
        let count = |body: Value| parts(body).map(|parts| parts.len());
        assert_eq!(count(json!({"name": "a"})), Ok(SHARDS_DEFAULT as usize));
        assert_eq!(count(json!({"name": "a", "shards": 2})), Ok(2));
        assert_eq!(count(json!({"name": "a", "split": ["g", "p"]})), Ok(3));
        assert_eq!(count(json!({"name": "a", "auto": true})), Ok(0), "the balancer chooses the shards");
        for wrong in [
            json!({}),
            json!({"name": "a", "shards": 0}),
            json!({"name": "a", "shards": 2, "split": ["g"]}),
            json!({"name": "a", "shards": 2, "auto": true}),
            json!({"name": "a", "split": ["p", "g"]}),
            json!({"name": "a", "color": "red"}),
        ] {
            assert!(parts(wrong.clone()).is_err(), "{wrong}");
        }
    }
}
