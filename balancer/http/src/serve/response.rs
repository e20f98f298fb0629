//! Response formats: the error formats of the native API and of the compatible older systems, and the HTTP status of each [`Failure`].

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use serde::Serialize;
use serde_json::{Value, json};
use shkv_proto::message::{Failure, RefusalCode};
use shkv_proto::reason::Reason;
use std::borrow::Cow;

const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// Value of `Retry-After`, in seconds. An election takes about this long.
const RETRY_AFTER_S: HeaderValue = HeaderValue::from_static("1");

/// Maximum length of an error message, in bytes. Without a limit, a message could quote a whole request body.
const MESSAGE_BYTES_MAX: usize = 1 << 10;

/// Truncates an error message to [`MESSAGE_BYTES_MAX`] and marks the cut with `…`.
pub(crate) fn truncate_message(message: &str) -> Cow<'_, str> {
    if message.len() <= MESSAGE_BYTES_MAX {
        return message.into();
    }
    let cut = message.floor_char_boundary(MESSAGE_BYTES_MAX);
    format!("{} …", &message[..cut]).into()
}

/// The error format of a route. All except [`ErrorFormat::Own`] are formats of the older systems that `crate::compat` supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ErrorFormat {
    /// The native API: `{"error":{"code","message"}}`, with a `reason` if there is one.
    Own,
    /// The load balancer and the sharded database: `{"message","status":"failure"}`.
    Status,
    /// The causal store: `{"error","message"}`.
    Causal,
    /// The batch proxy: `{"error":true,"message"}`.
    Batch,
}

impl ErrorFormat {
    /// Returns the body of an error.
    pub(crate) fn body(self, code: &str, message: &str) -> Value {
        let message = truncate_message(message);
        match self {
            Self::Own => json!({"error": {"code": code, "message": message}}),
            Self::Status => json!({"message": message, "status": "failure"}),
            Self::Causal => json!({"error": message, "message": "Error"}),
            Self::Batch => json!({"error": true, "message": message}),
        }
    }

    /// Returns an error response for a request without effect. The error code is the name of the status, such as
    /// `bad_request`; for 503 it is `unavailable`, as for the store's refusals.
    pub(crate) fn error(self, status: StatusCode, message: &str) -> Response {
        let name =
            if status == StatusCode::SERVICE_UNAVAILABLE { Some("unavailable") } else { status.canonical_reason() };
        let code = name.unwrap_or("error").to_lowercase().replace([' ', '-'], "_");
        with_retry(json_answer(status, &self.body(&code, message)))
    }

    /// Returns the response to a failure of the store.
    pub(crate) fn failure(self, failure: &Failure) -> Response {
        let (status, code) = status_of(failure);
        let mut body = self.body(code, &failure.to_string());
        if let (Self::Own, Some(reason)) = (self, failure.reason()) {
            body["error"]["reason"] = reason.name().into();
        }
        with_retry(json_answer(status, &body))
    }
}

fn with_retry(mut answer: Response) -> Response {
    if answer.status() == StatusCode::SERVICE_UNAVAILABLE {
        answer.headers_mut().insert(header::RETRY_AFTER, RETRY_AFTER_S);
    }
    answer
}

/// Returns the HTTP status of a failure and its code in the native API.
pub(crate) fn status_of(failure: &Failure) -> (StatusCode, &'static str) {
    match failure {
        _ if failure.reason() == Some(Reason::IdempotencyKeyReused) => {
            (StatusCode::UNPROCESSABLE_ENTITY, "idempotency_key_reused")
        }
        Failure::Refusal { code, .. } => match code {
            RefusalCode::Malformed => (StatusCode::BAD_REQUEST, "malformed"),
            RefusalCode::KeyEmpty => (StatusCode::BAD_REQUEST, "key_empty"),
            RefusalCode::KeyTooLarge => (StatusCode::BAD_REQUEST, "key_too_large"),
            RefusalCode::ValueTooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "value_too_large"),
            RefusalCode::BatchLimits => (StatusCode::BAD_REQUEST, "batch_limits"),
            RefusalCode::UnknownKeyspace => (StatusCode::NOT_FOUND, "unknown_keyspace"),
            RefusalCode::WrongCluster => (StatusCode::CONFLICT, "wrong_cluster"),
            RefusalCode::Version => (StatusCode::BAD_REQUEST, "version"),
            RefusalCode::NotAllowed => (StatusCode::FORBIDDEN, "not_allowed"),
            RefusalCode::DiskFull => (StatusCode::INSUFFICIENT_STORAGE, "disk_full"),
            RefusalCode::NotBootstrapped => (StatusCode::SERVICE_UNAVAILABLE, "not_bootstrapped"),
            RefusalCode::Conflict => (StatusCode::CONFLICT, "conflict"),
            RefusalCode::NotFound => (StatusCode::NOT_FOUND, "not_found"),
            RefusalCode::Exists => (StatusCode::CONFLICT, "exists"),
            RefusalCode::WouldLose => (StatusCode::CONFLICT, "would_lose"),
            RefusalCode::Retired => (StatusCode::GONE, "retired"),
            RefusalCode::Unsupported => (StatusCode::NOT_IMPLEMENTED, "unsupported"),
            RefusalCode::Forgotten => (StatusCode::SERVICE_UNAVAILABLE, "unknown_outcome"),
        },
        Failure::Condition { .. } => (StatusCode::PRECONDITION_FAILED, "condition"),
        Failure::Aborted { .. } => (StatusCode::SERVICE_UNAVAILABLE, "aborted"),
        Failure::Unknown { .. } => (StatusCode::SERVICE_UNAVAILABLE, "unknown_outcome"),
        Failure::NotLeader { .. } | Failure::WrongShard { .. } | Failure::Busy { .. } | Failure::Behind { .. } => {
            (StatusCode::SERVICE_UNAVAILABLE, "unavailable")
        }
    }
}

/// Returns a response with the value as JSON.
pub(crate) fn json_answer<T: Serialize>(status: StatusCode, body: &T) -> Response {
    match serde_json::to_vec(body) {
        Ok(bytes) => json_bytes(status, bytes),
        Err(error) => text_answer(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}

/// Returns a response with a body that is already encoded as JSON. The body may be a stream.
pub(crate) fn json_bytes(status: StatusCode, body: impl Into<Body>) -> Response {
    let mut answer = Response::new(body.into());
    *answer.status_mut() = status;
    answer.headers_mut().insert(header::CONTENT_TYPE, JSON);
    answer
}

pub(crate) fn text_answer(status: StatusCode, text: impl Into<String>) -> Response {
    let mut answer = Response::new(Body::from(text.into()));
    *answer.status_mut() = status;
    answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    answer
}

pub(crate) fn empty_answer(status: StatusCode) -> Response {
    let mut answer = Response::new(Body::empty());
    *answer.status_mut() = status;
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_error_message_is_truncated() {
        assert_eq!(truncate_message("short"), "short");
        for letter in ["a", "é", "€", "😀"] {
            let text = truncate_message(&letter.repeat(MESSAGE_BYTES_MAX)).into_owned();
            assert!(text.len() < MESSAGE_BYTES_MAX + 8 && text.starts_with(letter), "{text}");
        }
    }

    #[test]
    fn unknown_outcome_returns_503() {
        let (status, code) = status_of(&Failure::unknown("lost"));
        assert_eq!((status, code), (StatusCode::SERVICE_UNAVAILABLE, "unknown_outcome"));
        let answer = ErrorFormat::Own.failure(&Failure::unknown("lost"));
        assert_eq!(answer.headers()[header::RETRY_AFTER], "1");
    }
}
