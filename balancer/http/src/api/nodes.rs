//! `/v1/nodes`: lists, adds, removes and drains nodes.

use crate::Front;
use crate::api::error::ApiResult;
use crate::api::rows::flag;
use crate::api::status;
use crate::serve::extract::{DEADLINE, JsonBody, Query, name_in};
use crate::serve::response::json_answer;
use crate::serve::route::{Route, route};
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use serde::Deserialize;
use serde_json::json;
use shkv_client::connection::RequestOptions;
use shkv_proto::message::{Admin, AdminOptions};

/// Maximum number of nodes that one request adds.
const NODES_MAX: u32 = 100;

/// Nodes that a request adds, removes or drains.
const CHANGED_NODES: &str = r#"{"nodes":["Server4"]}"#;

pub(super) const ROUTES: &[Route] = &[
    route!(Native, GET, "/v1/nodes", Token, status::nodes)
        .doc("Lists the nodes with their state and health, and the round trips between their domains", &[200])
        .response(r#"{"nodes":[{"id":"000000000000000b","name":"Server0","addr":"127.0.0.1:7401","addr_outside":null,"domain":"","capacity":100,"state":"up|joining|draining|leaving|replaced","health":"up|suspect|down","clock_ahead_ms":null,"history_bytes":null,"rows_disk_bytes":null,"number":null,"shards":[1],"http":null}],"round_trips":[{"domains":["east","west"],"time_us":2100}]}"#),
    route!(Native, POST, "/v1/nodes", Admin, add)
        .doc("Starts new nodes and adds them to the cluster, if the balancer has a provisioner", &[202, 400, 408, 409, 413, 501, 503, 507])
        .headers(&[DEADLINE])
        .body(r#"{"count?":1,"names?":["Server4"]}"#)
        .response(CHANGED_NODES),
    route!(Native, DELETE, "/v1/nodes/{node}", Admin, remove)
        .doc("Moves the replicas of a node to other nodes, then removes it. The node is given by name or id", &[202, 400, 404, 409, 503, 507])
        .query(&["fewer_copies"])
        .headers(&[DEADLINE])
        .response(CHANGED_NODES),
    route!(Native, POST, "/v1/nodes/{node}/drain", Admin, drain)
        .doc("Moves all replicas off a node", &[202, 400, 404, 409, 503, 507])
        .query(&["fewer_copies"])
        .headers(&[DEADLINE])
        .response(CHANGED_NODES),
    route!(Native, DELETE, "/v1/nodes/{node}/drain", Admin, end_drain)
        .query(&[]) // accepts `fewer_copies`, like the request that it undoes
        .doc("Stops draining a node", &[202, 400, 404, 409, 503, 507])
        .headers(&[DEADLINE])
        .response(CHANGED_NODES),
];

/// Request body for adding nodes.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct AddBody {
    /// Number of nodes. The default is the number of names, but at least 1.
    count: Option<u32>,
    #[serde(default)]
    names: Vec<String>,
}

async fn add(
    State(front): State<Front>,
    options: RequestOptions,
    JsonBody(AddBody { count, names }, _permits): JsonBody<AddBody>,
) -> ApiResult {
    let count = count.unwrap_or((names.len() as u32).max(1));
    if count == 0 || count > NODES_MAX || names.len() > count as usize {
        let text = format!("invalid count {count}: expected 1 to {NODES_MAX}, and at least the number of names");
        return Err(text.into());
    }
    execute(&front, Admin::AddNodes { count, names }, AdminOptions::default(), &options).await
}

async fn remove(State(front): State<Front>, uri: Uri, options: RequestOptions) -> ApiResult {
    let (node, admin_options) = parse_request(&uri)?;
    execute(&front, Admin::RemoveNodes { count: 1, names: vec![node] }, admin_options, &options).await
}

async fn drain(State(front): State<Front>, uri: Uri, options: RequestOptions) -> ApiResult {
    set_drained(&front, &uri, &options, true).await
}

async fn end_drain(State(front): State<Front>, uri: Uri, options: RequestOptions) -> ApiResult {
    set_drained(&front, &uri, &options, false).await
}

async fn set_drained(front: &Front, uri: &Uri, options: &RequestOptions, drain: bool) -> ApiResult {
    let (node, admin_options) = parse_request(uri)?;
    execute(front, Admin::Drain { node, drain }, admin_options, options).await
}

/// Returns the name or id of the node in the path, and the options of an admin command in the query.
fn parse_request(uri: &Uri) -> Result<(String, AdminOptions), String> {
    let node = name_in(uri, "the node's name")?;
    let mut query = Query::parse(uri.query().unwrap_or_default())?;
    let options = AdminOptions { fewer_copies: flag(&mut query, "fewer_copies")? };
    query.finish()?;
    Ok((node, options))
}

/// Executes an admin command. The response is sent when the command is stored; `/v1/nodes` shows its progress.
async fn execute(front: &Front, command: Admin, admin_options: AdminOptions, options: &RequestOptions) -> ApiResult {
    let added = front.store.admin_until(command, admin_options, options.deadline).await?;
    Ok(json_answer(StatusCode::ACCEPTED, &json!({"nodes": added.names})))
}
