//! The error of the native API's handlers.

use crate::serve::conditions::etag;
use crate::serve::response::{ErrorFormat, json_answer};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;
use shkv_proto::message::{Failure, RefusalCode};

pub(super) type ApiResult<T = Response> = Result<T, ApiError>;

/// An error response. A `String` converts to a 400 with that message, and a [`Failure`] to its own status.
#[derive(Debug)]
pub(super) struct ApiError(Box<Response>);

impl From<String> for ApiError {
    fn from(text: String) -> Self {
        Self(Box::new(ErrorFormat::Own.error(StatusCode::BAD_REQUEST, &text)))
    }
}

impl From<Response> for ApiError {
    fn from(response: Response) -> Self {
        Self(Box::new(response))
    }
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        Self(Box::new(failure_response(&failure)))
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        *self.0
    }
}

/// Returns the response to a failed request. If a condition did not hold, the response contains the current version of the row.
pub(super) fn failure_response(failure: &Failure) -> Response {
    // Writes report a forgotten outcome as unknown, so this refusal is for a snapshot or a history.
    if let Failure::Refusal { code: RefusalCode::Forgotten, text, .. } = failure {
        return ErrorFormat::Own.error(StatusCode::GONE, text);
    }
    let Failure::Condition { operation, version } = failure else { return ErrorFormat::Own.failure(failure) };
    condition_response(*operation, *version, &failure.to_string())
}

/// Returns the response to a request whose condition did not hold.
pub(super) fn condition_response(operation: u32, version: Option<u64>, text: &str) -> Response {
    let mut body = ErrorFormat::Own.body("condition", text);
    body["error"]["operation"] = json!(operation);
    body["error"]["version"] = json!(version);
    let mut answer = json_answer(StatusCode::PRECONDITION_FAILED, &body);
    if let Some(version) = version {
        answer.headers_mut().insert(header::ETAG, etag(version));
    }
    answer
}
