//! `/v1/kv/{keyspace}/{key}`: reads, writes and deletes one row.
//!
//! Keys and values are raw bytes. The version of a row is its ETag, for use in the standard conditional headers.

#![expect(clippy::disallowed_methods, reason = "compares a deadline with the time")]

use crate::Front;
use crate::api::atomic_ops::ttl;
use crate::api::by_name::on_keyspace;
use crate::api::error::{ApiResult, failure_response};
use crate::serve::conditions::{Conditions, ReadOutcome, etag};
use crate::serve::extract::{
    CONSISTENCY, DEADLINE, IF_MATCH, IF_NONE_MATCH, Query, RawBody, TOKEN, TTL, percent_decoded, request_options,
    token_part, token_text,
};
use crate::serve::response::{ErrorFormat, empty_answer, json_answer};
use crate::serve::response_budget::IsCharged;
use crate::serve::route::{RAW, Route, route};
use crate::serve::unsupported;
use axum::body::Body;
use axum::extract::{FromRequest, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::Response;
use bytes::Bytes;
use serde_json::json;
use shkv_client::Consistency;
use shkv_client::connection::{RequestOptions, RowRead, WriteOutcome};
use shkv_proto::limits::KEY_BYTES_MAX;
use shkv_proto::message::{Condition, Expiry, Failure};
use shkv_proto::{KeyspaceId, ShardId};
use tokio::time::Instant;

/// The path of a row.
pub(super) const PATH: &str = "/v1/kv/{keyspace}/{*key}";
const READ_HEADERS: &[&str] = &[IF_MATCH, IF_NONE_MATCH, CONSISTENCY, TOKEN, DEADLINE];
const WRITE_HEADERS: &[&str] = &[IF_MATCH, IF_NONE_MATCH, TOKEN, DEADLINE];

pub(super) const ROUTES: &[Route] = &[
    route!(Native, GET, PATH, Rows, read)
        .doc("Returns the value of a row, with the row's version as the ETag", &[200, 304, 400, 404, 410, 412, 503])
        .query(&["expiry", "snapshot"])
        .headers(READ_HEADERS)
        .response(RAW),
    route!(Native, HEAD, PATH, Rows, read)
        .doc("Returns the version of a row and the length of its value", &[200, 304, 400, 404, 410, 412, 503])
        .query(&["expiry", "snapshot"])
        .headers(READ_HEADERS)
        .response(""),
    route!(Native, PUT, PATH, Rows, write)
        .doc("Writes a row", &[200, 201, 400, 404, 408, 412, 413, 503, 507])
        .headers(&[TTL, IF_MATCH, IF_NONE_MATCH, TOKEN, DEADLINE])
        .body(RAW)
        .response(r#"{"version":7}"#),
    route!(Native, DELETE, PATH, Rows, remove)
        .doc("Deletes a row", &[200, 400, 404, 412, 503])
        .headers(WRITE_HEADERS)
        .response(r#"{"removed":true}"#),
    route!(Native, POST, PATH, Rows, super::atomic_ops::apply)
        .doc("Applies operations to one row atomically, such as incrementing, appending or setting the expiry", &[200, 400, 404, 408, 409, 412, 413, 503, 507])
        .headers(WRITE_HEADERS)
        .body(r#"{"ops":[{"op":"add|set|append|remove|expire|persist|read","by?":1,"value?":"1","value_b64?":"MQ==","ttl?":"60s","at_ms?":1766240000000,"only?":"always|unset|set|later|sooner"}]}"#)
        .response(r#"{"version":null,"expires_in_ms":null,"results":[null]}"#),
];

/// Returns the keyspace and the key in a path. The key is the rest of the path and may contain slashes, plain or as `%2F`.
pub(crate) fn parse_path(uri: &Uri) -> Result<(String, Vec<u8>), String> {
    let rest = uri.path().strip_prefix("/v1/kv/").unwrap_or_default();
    let (keyspace, key) = rest.split_once('/').unwrap_or((rest, ""));
    let keyspace = String::from_utf8(percent_decoded(keyspace)?).map_err(|_| "the keyspace is not UTF-8".to_owned())?;
    let key = percent_decoded(key)?;
    check_length(&key)?;
    Ok((keyspace, key))
}

/// Returns an error if a key exceeds the limit.
pub(crate) fn check_length(key: &[u8]) -> Result<(), String> {
    if key.len() > KEY_BYTES_MAX {
        return Err(format!("the key is {} bytes; the limit is {KEY_BYTES_MAX}", key.len()));
    }
    Ok(())
}

/// Adds a header with the caller's causal token, merged with `revisions`.
pub(super) fn with_token(mut answer: Response, options: &RequestOptions, revisions: &[(ShardId, u64)]) -> Response {
    let text = match revisions {
        // Fast path for most requests: formats the token without a map.
        [(shard, revision)] if options.causal_token.is_empty() => token_part(*shard, *revision),
        _ => {
            let mut observed = options.causal_token.clone();
            for (shard, revision) in revisions {
                let latest = observed.entry(*shard).or_insert(*revision);
                *latest = (*latest).max(*revision);
            }
            token_text(&observed)
        }
    };
    if let Ok(token) = HeaderValue::try_from(text) {
        answer.headers_mut().insert(HeaderName::from_static(TOKEN), token);
    }
    answer
}

/// Handles `GET`. Takes the whole request, because each extractor of axum would clone the part that it needs.
async fn read(State(front): State<Front>, request: Request) -> ApiResult {
    let (head, _) = request.into_parts();
    let mut query = Query::parse(head.uri.query().unwrap_or_default())?;
    let with_expiry = super::rows::flag(&mut query, "expiry")?;
    let (keyspace, key) = parse_path(&head.uri)?;
    let options = super::snapshots::at_snapshot(query.take("snapshot"), &keyspace, request_options(&head, &front)?)?;
    query.finish()?;
    let conditions = Conditions::read(&head.headers)?;
    let get = |keyspace, options| get_budgeted(&front, keyspace, &key, options, with_expiry);
    let stored = on_keyspace(&front.store, &keyspace, &options, get).await?;
    let (version, ttl) = (stored.row.as_ref().map(|row| row.version), stored.ttl());
    let mut tag = version.map(etag);
    let mut answer = match (stored.row, conditions.evaluate_read(version)) {
        (_, ReadOutcome::Failed) => failure_response(&Failure::Condition { operation: 0, version }),
        (None, _) => ErrorFormat::Own.error(StatusCode::NOT_FOUND, "there is no such row"),
        (Some(_), ReadOutcome::NotModified(matching_tag)) => {
            tag = Some(matching_tag);
            empty_answer(StatusCode::NOT_MODIFIED)
        }
        (Some(row), ReadOutcome::Answer) => {
            let length = row.value.len();
            let is_head = head.method == Method::HEAD;
            let mut answer = Response::new(if is_head { Body::empty() } else { Body::from(row.value) });
            let octets = HeaderValue::from_static("application/octet-stream");
            answer.headers_mut().insert(header::CONTENT_TYPE, octets);
            // Prevents other sites from running a value as a script, which would leak it.
            answer.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
            answer.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(length));
            answer.extensions_mut().insert(IsCharged);
            answer
        }
    };
    if let Some(tag) = tag {
        answer.headers_mut().insert(header::ETAG, tag);
    }
    if let Some(ttl) = ttl.and_then(|ttl| HeaderValue::try_from(format!("{}ms", ttl.as_millis())).ok()) {
        answer.headers_mut().insert(HeaderName::from_static(TTL), ttl);
    }
    Ok(with_token(answer, &options, &[(stored.shard, stored.revision)]))
}

/// Reads a row, with its remaining time to live if `with_expiry` is set. The value counts against the memory budget for responses.
pub(super) async fn get_budgeted(
    front: &Front,
    keyspace: KeyspaceId,
    key: &[u8],
    options: RequestOptions,
    with_expiry: bool,
) -> Result<RowRead, Failure> {
    let options = &options;
    let read = || async move {
        let mut stored = match with_expiry {
            true => front.store.get_with_expiry(keyspace, key, options).await?,
            false => front.store.get(keyspace, key, options).await?,
        };
        let value = stored.row.as_mut().map(|row| std::mem::take(&mut row.value));
        Ok((value.unwrap_or_default(), stored))
    };
    let (value, mut stored) = front.response_budget.read_budgeted(options.deadline, read).await?;
    if let Some(row) = &mut stored.row {
        row.value = value;
    }
    Ok(stored)
}

/// Writes a row if the conditions of the request hold; a `value` of `None` deletes the row. `shard_condition` expresses the conditions in a
/// form that the shard can check. If it is `None`, this function reads the row, checks the conditions itself, and makes the write
/// conditional on the version that it read. Returns the outcome and the condition that the shard checked.
async fn write_conditionally(
    front: &Front,
    (keyspace, key): (KeyspaceId, &[u8]),
    value: Option<(&Bytes, Option<Expiry>)>,
    (conditions, shard_condition): (&Conditions, Option<Condition<'static>>),
    options: RequestOptions,
) -> Result<(WriteOutcome, Condition<'static>), Failure> {
    let options = &options;
    // Only the version is needed, so the pages of a collection are not read.
    let linearizable = RequestOptions { hides_pages: false, ..options.clone() }.with(Consistency::Linearizable);
    loop {
        let condition = match shard_condition {
            Some(condition) => condition,
            None => {
                let version = front.store.get(keyspace, key, &linearizable).await?.row.map(|row| row.version);
                if !conditions.allow(version) {
                    return Err(Failure::Condition { operation: 0, version });
                }
                version.map_or(Condition::Absent, Condition::Version)
            }
        };
        let done = match value {
            Some((value, None)) => front.store.put(keyspace, key, value.clone(), condition, options).await,
            Some((value, Some(expiry))) => {
                front.store.put_until(keyspace, key, (value, expiry), condition, options).await
            }
            None => front.store.delete(keyspace, key, condition, options).await,
        };
        match done {
            // The row was changed after it was read. Reads it again.
            Err(Failure::Condition { .. }) if shard_condition.is_none() && Instant::now() < options.deadline => {}
            done => return Ok((done?, condition)),
        }
    }
}

/// The target and the conditions of a write: keyspace and key, the conditions of the request, and the equivalent condition for the shard to
/// check, or `None` if there is no equivalent.
pub(super) type WriteTarget = ((String, Vec<u8>), Conditions, Option<Condition<'static>>);

pub(super) fn write_target(uri: &Uri, headers: &HeaderMap) -> Result<WriteTarget, String> {
    let conditions = Conditions::read(headers)?;
    let shard_condition = conditions.write_condition()?;
    Ok((parse_path(uri)?, conditions, shard_condition))
}

async fn write(
    State(front): State<Front>,
    uri: Uri,
    headers: HeaderMap,
    options: RequestOptions,
    raw: RawBody,
) -> ApiResult {
    let ((keyspace, key), conditions, shard_condition) = write_target(&uri, &headers)?;
    let expiry = headers.get(TTL).map(|text| text.to_str().map_err(|_| format!("the header {TTL} is not ASCII text")));
    let value = Some((&raw.bytes, expiry.transpose()?.map(ttl).transpose()?));
    let options = raw.extend_deadline(options);
    let put = |keyspace, options| {
        write_conditionally(&front, (keyspace, &key), value, (&conditions, shard_condition), options)
    };
    let (done, condition) = on_keyspace(&front.store, &keyspace, &options, put).await?;
    let status = if condition == Condition::Absent { StatusCode::CREATED } else { StatusCode::OK };
    let mut answer = json_answer(status, &json!({"version": done.revision}));
    answer.headers_mut().insert(header::ETAG, etag(done.revision));
    Ok(with_token(answer, &options, &[(done.shard, done.revision)]))
}

async fn remove(State(front): State<Front>, uri: Uri, options: RequestOptions, request: Request) -> ApiResult {
    let ((keyspace, key), conditions, shard_condition) = write_target(&uri, request.headers())?;
    if unsupported::has_body(request.headers()) {
        match RawBody::from_request(request, &front).await {
            Ok(body) if unsupported::looks_like_condition(&body.bytes) => {
                return Err("a DELETE of a row takes no body: send a condition as If-Match".to_owned().into());
            }
            Ok(_) => {}
            Err(refusal) => return Ok(refusal),
        }
    }
    let delete = |keyspace, options| {
        write_conditionally(&front, (keyspace, &key), None, (&conditions, shard_condition), options)
    };
    let (done, _) = on_keyspace(&front.store, &keyspace, &options, delete).await?;
    let answer = match done.removed {
        0 => ErrorFormat::Own.error(StatusCode::NOT_FOUND, "there is no such row"),
        _ => json_answer(StatusCode::OK, &json!({"removed": true})),
    };
    Ok(with_token(answer, &options, &[(done.shard, done.revision)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_contains_keyspace_and_key() {
        let parsed = |path: &str| parse_path(&path.parse().unwrap());
        assert_eq!(parsed("/v1/kv/default/a/b%2Fc%00"), Ok(("default".into(), b"a/b/c\0".to_vec())));
        assert_eq!(parsed("/v1/kv/a%20b/%ff"), Ok(("a b".into(), vec![0xff])));
        assert!(parsed("/v1/kv/default/%f").is_err());
        assert!(parsed(&format!("/v1/kv/default/{}", "k".repeat(KEY_BYTES_MAX + 1))).is_err());
    }
}
