//! `/v1/snapshots`: takes, renews and releases snapshots. Also the parameter `snapshot` of reads, and the history of a keyspace.

use crate::Front;
use crate::api::error::ApiResult;
use crate::nullable::Nullable;
use crate::serve::extract::{DEADLINE, JsonBody, Query, name_in};
use crate::serve::response::json_answer;
use crate::serve::route::{Route, route};
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use serde::Deserialize;
use serde_json::json;
use shkv_client::connection::{RequestOptions, SNAPSHOT_TTL_DEFAULT, SnapshotHandle};
use shkv_client::store::Store;
use shkv_proto::limits::MAP_KEYSPACES_MAX;
use shkv_proto::message::{Failure, SnapshotPurpose, check_history, check_snapshot_ttl};
use std::time::{Duration, SystemTime};

/// How far `as_of_ms` may be in the future, because the clocks of a client and a balancer differ.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(60);

pub(super) const ROUTES: &[Route] = &[
    route!(Native, POST, "/v1/snapshots", Rows, take)
        .doc(
            "Takes a snapshot of keyspaces, whose id reads accept as `snapshot`. With `as_of_ms`, in milliseconds since \
             1970, the snapshot shows the past of one keyspace that keeps a history",
            &[201, 400, 404, 408, 409, 410, 413, 501, 503],
        )
        .headers(&[DEADLINE])
        .body(r#"{"keyspaces":["default"],"ttl_ms?":60000,"as_of_ms??":1766240000000}"#)
        .response(r#"{"id":"shkvs1.5d0c1e7a9b3f2468.19b3c1a2800.1-64656661756c74","time_ms":1766240000000,"ttl_ms":60000}"#),
    route!(Native, PUT, "/v1/snapshots/{snapshot}", Rows, renew)
        .doc("Keeps a snapshot for at least `ttl_ms` from now. Reads do not renew it", &[200, 400, 404, 410, 501, 503])
        .query(&["ttl_ms"])
        .headers(&[DEADLINE])
        .response(r#"{"ttl_ms":60000}"#),
    route!(Native, DELETE, "/v1/snapshots/{snapshot}", Rows, release)
        .doc("Releases a snapshot, if it still exists", &[200, 400, 404, 501, 503])
        .headers(&[DEADLINE])
        .response("{}"),
    route!(Native, PUT, "/v1/keyspaces/{keyspace}/history", Admin, set_history)
        .doc(
            "Sets how long a keyspace keeps earlier rows and changes from now on; 0 for no history. `yes` \
             confirms a shorter one",
            &[200, 400, 404, 408, 409, 413, 501, 503],
        )
        .headers(&[DEADLINE])
        .body(r#"{"history_ms":600000,"yes?":false}"#)
        .response(r#"{"name":"users","history_ms":600000}"#),
];

/// Request body for taking a snapshot.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TakeBody {
    keyspaces: Vec<String>,
    ttl_ms: Option<u64>,
    #[serde(default)]
    as_of_ms: Nullable<u64>,
}

/// Request body for setting the history of a keyspace.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct HistoryBody {
    history_ms: u64,
    /// Whether a shorter history may delete earlier rows.
    #[serde(default)]
    yes: bool,
}

fn ttl_of(ttl_ms: Option<u64>) -> Result<u32, Failure> {
    check_snapshot_ttl(ttl_ms.map_or(SNAPSHOT_TTL_DEFAULT.as_millis(), u128::from))
}

#[expect(clippy::disallowed_methods, reason = "reads the clock: only to refuse a mistaken time")]
fn check_past(unix_ms: u64) -> Result<u64, String> {
    let latest = (SystemTime::now() + CLOCK_DIFFERENCE_MAX).duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    if Duration::from_millis(unix_ms) > latest {
        return Err(format!("as_of_ms {unix_ms} is in the future; expected milliseconds since 1970"));
    }
    Ok(unix_ms)
}

async fn take(
    State(front): State<Front>,
    options: RequestOptions,
    JsonBody(mut body, _permits): JsonBody<TakeBody>,
) -> ApiResult {
    let keep_ms = ttl_of(body.ttl_ms)?;
    let purpose = match body.as_of_ms {
        Nullable::Missing => SnapshotPurpose::Read { keep_ms },
        Nullable::Null => return Err("as_of_ms is null; omit it for a snapshot of the present".to_owned().into()),
        Nullable::Given(unix_ms) => SnapshotPurpose::ReadPast { keep_ms, unix_ms: check_past(unix_ms)? },
    };
    if !(1..=MAP_KEYSPACES_MAX).contains(&body.keyspaces.len()) {
        return Err(format!("keyspaces has {} names; expected 1 to {MAP_KEYSPACES_MAX}", body.keyspaces.len()).into());
    }
    let mut keyspaces = Vec::new();
    for name in body.keyspaces.drain(..) {
        let named = (front.store.keyspace(&name, &options).await?, name);
        if !keyspaces.contains(&named) {
            keyspaces.push(named);
        }
    }
    let ids: Vec<_> = keyspaces.iter().map(|(id, _)| *id).collect();
    let done = front.store.take_snapshot(&ids, purpose, &options).await?;
    let id = SnapshotHandle { id: done.id, unix_ms: done.unix_ms, keyspaces }.to_string();
    Ok(json_answer(StatusCode::CREATED, &json!({"id": id, "time_ms": done.unix_ms, "ttl_ms": keep_ms})))
}

async fn renew(State(front): State<Front>, uri: Uri, mut query: Query, options: RequestOptions) -> ApiResult {
    let keep_ms = ttl_of(query.parsed("ttl_ms")?)?;
    query.finish()?;
    keep(&front.store, &uri, keep_ms, &options).await?;
    Ok(json_answer(StatusCode::OK, &json!({"ttl_ms": keep_ms})))
}

async fn release(State(front): State<Front>, uri: Uri, options: RequestOptions) -> ApiResult {
    keep(&front.store, &uri, 0, &options).await?;
    Ok(json_answer(StatusCode::OK, &json!({})))
}

async fn keep(store: &Store, uri: &Uri, keep_ms: u32, options: &RequestOptions) -> ApiResult<()> {
    let handle: SnapshotHandle = name_in(uri, "the snapshot")?.parse()?;
    let keyspaces = handle.keyspace_ids();
    if !keyspaces.iter().all(|keyspace| store.routes().has(*keyspace)) {
        store.catch_up(options).await?; // another balancer may have just created a keyspace
    }
    Ok(store.keep_snapshot(handle.id, &keyspaces, keep_ms, options).await?)
}

async fn set_history(
    State(front): State<Front>,
    uri: Uri,
    options: RequestOptions,
    JsonBody(body, _permits): JsonBody<HistoryBody>,
) -> ApiResult {
    let (name, keep_ms) = (name_in(&uri, "the keyspace")?, check_history(body.history_ms.into())?);
    let keyspace = front.store.keyspace(&name, &options).await?;
    if !body.yes {
        front.store.past(keyspace, &options).await?.check_history(&name, keep_ms, crate::cluster::CONFIRM)?;
    }
    front.store.set_history(keyspace, keep_ms, &options).await?;
    Ok(json_answer(StatusCode::OK, &json!({"name": name, "history_ms": keep_ms})))
}

/// Returns the options that read the keyspace `name` at the snapshot of a query, if it names one.
pub(super) fn at_snapshot(
    id: Option<impl AsRef<[u8]>>,
    name: &str,
    options: RequestOptions,
) -> Result<RequestOptions, Failure> {
    let Some(id) = id else { return Ok(options) };
    Ok(options.at(String::from_utf8_lossy(id.as_ref()).parse::<SnapshotHandle>()?.read_of(name)?))
}
