//! `/v1/count/{keyspace}`: counts the rows of a range.

use crate::Front;
use crate::api::by_name::again_if_replaced;
use crate::api::cursor::keyspace_for;
use crate::api::error::ApiResult;
use crate::api::rows::{is_empty, range_of};
use crate::serve::extract::{CONSISTENCY, DEADLINE, Query, name_in};
use crate::serve::response::json_answer;
use crate::serve::route::{Route, route};
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use serde_json::json;
use shkv_client::connection::RequestOptions;
use shkv_proto::message::Scan;

pub(super) const ROUTES: &[Route] = &[route!(Native, GET, "/v1/count/{keyspace}", Rows, count)
    .doc("Counts the rows of a keyspace, or of a range", &[200, 400, 404, 410, 503])
    .query(&["prefix", "start", "end", "snapshot"])
    .headers(&[CONSISTENCY, DEADLINE])
    .response(r#"{"count":7}"#)];

async fn count(State(front): State<Front>, uri: Uri, mut query: Query, options: RequestOptions) -> ApiResult {
    let name = name_in(&uri, "the keyspace")?;
    if query.0.contains_key("cursor") {
        return Err("unknown query parameter \"cursor\": a count has no pages".to_owned().into());
    }
    let options = super::snapshots::at_snapshot(query.take("snapshot"), &name, options)?;
    let range = range_of(&mut query, false)?;
    query.finish()?;
    let count = || async {
        let range = Scan { keyspace: keyspace_for(&front.store, &name, None, &options).await?, ..range.clone() };
        ApiResult::Ok(if is_empty(&range) { 0 } else { front.store.count(&range, None, &options).await? })
    };
    let rows = again_if_replaced(&front.store, &name, count).await?;
    Ok(json_answer(StatusCode::OK, &json!({ "count": rows })))
}
