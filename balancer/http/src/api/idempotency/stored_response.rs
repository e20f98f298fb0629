//! Runs a request of several steps at most once for its idempotency key.
//!
//! A hidden row is created before the request starts, and gets the response when it ends. A repetition waits for that response. If the
//! balancer fails in between, the outcome stays unknown, and the request is not run again.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits: for the response of the first request")]

use super::{KeyRecords, RETAIN, is_invalid};
use crate::api::error::failure_response;
use crate::serve::response::{empty_answer, json_bytes};
use crate::serve::route::ResponseFuture;
use axum::body::{Body, to_bytes};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use shkv_client::connection::RequestOptions;
use shkv_net::task::boxed;
use shkv_proto::codec;
use shkv_proto::idempotency::{self, RETENTION_MS};
use shkv_proto::message::{ChangeOp, Condition, Failure};
use shkv_proto::reserved::HiddenRow;
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which a repetition checks whether the first request has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for storing a response, after the deadline of its request.
const STORE_TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum size of a response body. The responses of these routes are far smaller.
const BODY_BYTES_MAX: usize = 1 << 20;

/// The value of the hidden row.
#[derive(Serialize, Deserialize)]
struct ResponseRow {
    fingerprint: u64,
    progress: Progress,
}

#[derive(Serialize, Deserialize)]
enum Progress {
    /// The request has started, and ends within this many milliseconds unless its balancer fails.
    Running {
        time_ms_max: u64,
    },
    Ended {
        status: u16,
        headers: Vec<(String, Vec<u8>)>,
        body: Bytes,
    },
}

/// Returns the response of `handler`, or, without polling it, the response of an earlier request with the same key.
pub(super) async fn run_once(records: KeyRecords, handler: ResponseFuture) -> Response {
    // In a task, so that the response is stored even if the client disconnects.
    let tasks = records.store.process().tasks.clone();
    let running = tasks.spawn(boxed(async move {
        match start_or_wait(&records).await {
            Ok(Some(earlier)) => earlier,
            Ok(None) => store(records, handler.await).await,
            Err(failure) => failure_response(&failure),
        }
    }));
    running.await.unwrap_or_else(|_| empty_answer(StatusCode::INTERNAL_SERVER_ERROR))
}

/// Returns `None` if this request is the first with its key, otherwise the response of the first.
async fn start_or_wait(records: &KeyRecords) -> Result<Option<Response>, Failure> {
    let KeyRecords { store, keyspace, key, options } = records;
    loop {
        let time_max = options.deadline.saturating_duration_since(Instant::now()) + STORE_TIME_MAX;
        let read = store.get_with_expiry(*keyspace, &HiddenRow::Response.key(key.hash), options).await?;
        let Some(row) = &read.row else {
            let running = Progress::Running { time_ms_max: time_max.as_millis() as u64 };
            match write(records, running, Condition::Absent).await {
                Err(Failure::Condition { .. }) => continue, // a repetition was faster
                written => return written.map(|()| None),
            }
        };
        let row: ResponseRow = codec::decode(&row.value).map_err(|error| Failure::unknown(error.to_string()))?;
        let age_ms = RETENTION_MS.saturating_sub(read.ttl().unwrap_or_default().as_millis() as u64);
        match row.progress {
            _ if row.fingerprint != key.fingerprint => return Err(idempotency::reused()),
            Progress::Ended { status, headers, body } => return Ok(Some(response_of(status, headers, body))),
            Progress::Running { time_ms_max } if age_ms > time_ms_max => {
                let text =
                    "the first request with this idempotency key was interrupted; check its effect, then use a new key";
                return Err(Failure::unknown(text));
            }
            Progress::Running { .. } if Instant::now() + 2 * POLL_INTERVAL >= options.deadline => {
                return Err(Failure::unknown("the first request with this idempotency key has not ended yet"));
            }
            Progress::Running { .. } => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

async fn write(records: &KeyRecords, progress: Progress, condition: Condition<'_>) -> Result<(), Failure> {
    let KeyRecords { store, keyspace, key, options } = records;
    let value = codec::encode(&ResponseRow { fingerprint: key.fingerprint, progress });
    let value = Bytes::from(value.map_err(|error| Failure::malformed(&error))?);
    let ops = [ChangeOp::Set { value_bytes: value.len() as u32 }, RETAIN];
    store.change(*keyspace, &HiddenRow::Response.key(key.hash), (&ops, &value), condition, options).await.map(drop)
}

/// Stores a response and returns it. If the request had no effect and may be retried, removes the row instead.
async fn store(records: KeyRecords, response: Response) -> Response {
    let records = KeyRecords { options: RequestOptions::within(STORE_TIME_MAX), ..records };
    let (head, body) = response.into_parts();
    let Ok(body) = to_bytes(body, BODY_BYTES_MAX).await else { return empty_answer(StatusCode::INTERNAL_SERVER_ERROR) };
    let stored = if is_invalid(head.status) || is_not_executed(head.status, &body) {
        let row = HiddenRow::Response.key(records.key.hash);
        records.store.delete(records.keyspace, &row, Condition::Always, &records.options).await.map(drop)
    } else {
        let headers = head.headers.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect();
        let ended = Progress::Ended { status: head.status.as_u16(), headers, body: body.clone() };
        write(&records, ended, Condition::Always).await
    };
    if let Err(failure) = stored {
        tracing::debug!(%failure, "the response for an idempotency key was not stored");
    }
    Response::from_parts(head, Body::from(body))
}

fn is_not_executed(status: StatusCode, body: &[u8]) -> bool {
    let is_unknown = || {
        let error = serde_json::from_slice::<serde_json::Value>(body).unwrap_or_default();
        error["error"]["code"] == "unknown_outcome"
    };
    status == StatusCode::INSUFFICIENT_STORAGE || (status == StatusCode::SERVICE_UNAVAILABLE && !is_unknown())
}

fn response_of(status: u16, headers: Vec<(String, Vec<u8>)>, body: Bytes) -> Response {
    let mut response = json_bytes(StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), body);
    for (name, value) in headers {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) {
            response.headers_mut().insert(name, value);
        }
    }
    response
}
