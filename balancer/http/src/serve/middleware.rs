//! Processing that all routes share: request ids, the access log, access checks, compression, and error formatting. Errors have the format
//! of their route, including the errors for panics, unknown paths and unsupported methods.

#![expect(clippy::disallowed_methods, reason = "measures how long a request takes")]

use crate::serve::authorization;
use crate::serve::body_budget;
use crate::serve::conditions;
use crate::serve::cross_origin::OriginGuard;
use crate::serve::normalize_path::{self, ENCODED_ROW_PATHS};
use crate::serve::response::{ErrorFormat, empty_answer, text_answer};
use crate::serve::response_budget::ResponseBudget;
use crate::serve::route::{ResponseFuture, Route};
use crate::serve::table::Table;
use crate::serve::unsupported::{self, Encoding};
use crate::serve::yielding_body::yielding;
use axum::BoxError;
use axum::body::{Body, HttpBody};
use axum::http::{HeaderName, HeaderValue, Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any};
use bytes::Bytes;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use rand::RngExt;
use shkv_net::access::Keyring;
use shkv_net::budget::Budget;
use shkv_net::platform;
use shkv_proto::limits::KEY_BYTES_MAX;
use std::any::Any;
use std::fmt;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use tokio::time::Instant;
use tower_http::compression::predicate::{NotForContentType, Predicate as _, SizeAbove};
use tower_http::compression::{CompressionLayer, CompressionLevel};
use tower_http::decompression::RequestDecompressionLayer;

/// The header with the id of a request, which is also in the access log. Generated if the client sends none.
const REQUEST_ID: &str = "x-request-id";
/// Maximum length of an id that a client sends. Longer ones are replaced.
const REQUEST_ID_BYTES_MAX: usize = 64;
/// Minimum size of responses that are compressed if the client accepts it. Streamed responses, whose size is unknown, are compressed too.
const GZIP: SizeAbove = SizeAbove::new(4 << 10);
/// Event streams are not compressed, because the compressor would delay events until its buffer is full.
const NOT_EVENTS: NotForContentType = NotForContentType::const_new("text/event-stream");
const NOT_LINES: NotForContentType = NotForContentType::const_new("application/x-ndjson");
/// If less than 1/`SPARE_DIVISOR` of the connection limit is free, connections are closed after their response.
const SPARE_DIVISOR: usize = 8;

/// Returns whether a listener's limit on connections is nearly reached.
pub(crate) fn is_nearly_full(connections: &Budget) -> bool {
    connections.used() > connections.limit() - connections.limit() / SPARE_DIVISOR
}

/// Calls the handler of a route with the state that it needs.
type Dispatch = Arc<dyn Fn(&Route, Request<Body>) -> ResponseFuture + Send + Sync>;

/// All routes, with the processing that they share. The processing is one function instead of several tower layers, because the overhead of
/// the layers would exceed the cost of most requests.
pub struct HttpService {
    table: &'static Table,
    dispatch: Dispatch,
    /// Compresses responses; for clients that send `Accept-Encoding`.
    compressing: TowerToHyperService<MethodRouter>,
    /// Also decompresses request bodies; for clients that send them compressed. The decompressed size is unknown in advance; the extractors
    /// limit it.
    decompressing: TowerToHyperService<MethodRouter>,
    ids: RequestIds,
    /// The connections of the listener.
    connections: Budget,
    guard: OriginGuard,
    /// Verifies access tokens; `None` if the cluster is open.
    keyring: Option<Arc<Keyring>>,
    response_budget: ResponseBudget,
}

impl fmt::Debug for HttpService {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("HttpService").finish_non_exhaustive()
    }
}

struct RequestIds {
    first: u32,
    next: AtomicU64,
}

impl RequestIds {
    fn next(&self) -> Option<HeaderValue> {
        let text = format!("{:08x}-{}", self.first, self.next.fetch_add(1, Ordering::Relaxed));
        HeaderValue::try_from(text).ok()
    }
}

impl HttpService {
    /// Adds the shared processing to these routes.
    pub(crate) fn new(
        table: &'static Table,
        dispatch: Dispatch,
        connections: Budget,
        guard: OriginGuard,
        keyring: Option<Arc<Keyring>>,
        response_budget: ResponseBudget,
    ) -> Self {
        let (inner, budget) = (dispatch.clone(), response_budget.clone());
        let is_compressible = GZIP.and(NOT_EVENTS).and(NOT_LINES);
        let compression =
            CompressionLayer::new().quality(CompressionLevel::Fastest).compress_when(is_compressible.clone());
        // Acquires memory before compression, because the size of a compressed response is unknown in advance.
        let admitting = move |request: Request<Body>| async move {
            let (route, method) = (*Route::of(request.extensions()), request.method().clone());
            let answer = budget.admit(&method, route.error_format, inner(&route, request).await);
            if is_compressible.should_compress(&answer) { answer.map(yielding) } else { answer }
        };
        let compressing: MethodRouter = any(admitting).layer(compression).with_state(());
        Self {
            table,
            dispatch,
            decompressing: TowerToHyperService::new(compressing.clone().layer(RequestDecompressionLayer::new())),
            compressing: TowerToHyperService::new(compressing),
            ids: RequestIds { first: platform::rng().random(), next: AtomicU64::new(0) },
            connections,
            guard,
            keyring,
            response_budget,
        }
    }

    /// Handles a request, adds its id to the response and writes the access log.
    pub async fn handle<B>(&self, mut request: Request<B>) -> Response
    where
        B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let started = Instant::now();
        if let Some(uri) = normalize_path::merge_slashes(request.uri()) {
            *request.uri_mut() = uri;
        }
        if let Some(uri) = normalize_path::trim_slash(self.table, request.uri()) {
            *request.uri_mut() = uri;
        }
        let has_encoded_key = request.uri().path().starts_with(ENCODED_ROW_PATHS);
        if let Some(uri) = normalize_path::decode_key(request.uri()) {
            *request.uri_mut() = uri;
        }
        let client_id = request.headers().get(REQUEST_ID).filter(|id| id.len() <= REQUEST_ID_BYTES_MAX).cloned();
        let id = client_id.or_else(|| self.ids.next());
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let accepts_encoding = request.headers().contains_key(header::ACCEPT_ENCODING);
        let (route, allow) = self.table.find(&method, uri.path());
        let cors_headers = self.guard.cors_headers(&route, uri.path(), request.headers());
        let mut answer = match (self.check(&route, &mut request), allow) {
            (Err(refusal), _) => {
                body_budget::discard(request).await;
                *refusal
            }
            (Ok(_), _) if let Some(answer) = self.guard.preflight(&route, &method, uri.path(), request.headers()) => {
                answer
            }
            (Ok(_), Some(allow)) => (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, allow)]).into_response(),
            (Ok(encoding), None) => {
                let called = catch_panic(self.call(&route, encoding, request.map(Body::new))).await;
                called.unwrap_or_else(|panic| panic_response(panic.as_ref()))
            }
        };
        answer = self.response_budget.admit(&method, route.error_format, answer);
        answer = format_error(route.error_format, &method, uri.path(), answer);
        if has_encoded_key {
            // A proxy may refuse this route with 403, too, and clients must distinguish the two.
            answer.headers_mut().insert("shkv-key-encoding", HeaderValue::from_static("base64url"));
        }
        for (name, value) in cors_headers {
            answer.headers_mut().append(name, value);
        }
        if answer.headers().contains_key(header::CONTENT_ENCODING)
            && let Some(tag) = answer.headers().get(header::ETAG).and_then(conditions::compressed)
        {
            answer.headers_mut().insert(header::ETAG, tag); // the ETag must differ for different bytes
        }
        if (!accepts_encoding && GZIP.should_compress(&answer)) || answer.status() == StatusCode::NOT_MODIFIED {
            // Tells caches that the response depends on `Accept-Encoding`.
            answer.headers_mut().append(header::VARY, HeaderValue::from_static("accept-encoding"));
        }
        tracing::debug!(target: "shkv::access", %method, path = uri.path(), status = answer.status().as_u16(),
            us = started.elapsed().as_micros() as u64, id = id.as_ref().and_then(|id| id.to_str().ok()), "answered");
        if let Some(id) = id {
            answer.headers_mut().insert(HeaderName::from_static(REQUEST_ID), id);
        }
        if is_nearly_full(&self.connections) {
            // Closes the connection to make room for clients that wait.
            answer.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        answer
    }

    /// Checks the origin, access and headers of a request, and returns the encoding of its body.
    fn check<B>(&self, route: &Route, request: &mut Request<B>) -> Result<Encoding, Box<Response>> {
        let (method, uri, headers) = (request.method(), request.uri(), request.headers());
        if let Some(reason) = self.guard.refusal(route, method, uri, headers) {
            return Err(Box::new(route.error_format.error(StatusCode::FORBIDDEN, &reason)));
        }
        if let Some(keyring) = &self.keyring {
            let caller = authorization::authenticate(keyring, route, method, uri.path(), headers)?;
            request.extensions_mut().insert(caller);
        }
        if request.uri().path().starts_with(ENCODED_ROW_PATHS) {
            let text = format!(
                "expected {ENCODED_ROW_PATHS}KEYSPACE/KEY, with a key of 1 to {KEY_BYTES_MAX} bytes in base64url"
            );
            return Err(Box::new(route.error_format.error(StatusCode::BAD_REQUEST, &text)));
        }
        unsupported::check(route, request.method(), request.uri(), request.headers())
    }

    /// Calls the handler, through the compression layers only if the request needs them. Sets `Content-Length`, and removes the body of a
    /// response to `HEAD`.
    async fn call(&self, route: &Route, encoding: Encoding, mut request: Request<Body>) -> Response {
        request.extensions_mut().insert(*route);
        let layers = match encoding {
            Encoding::Gzip => {
                request.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip")); // the layer rejects `x-gzip`
                &self.decompressing
            }
            Encoding::Plain if request.headers().contains_key(header::ACCEPT_ENCODING) => &self.compressing,
            Encoding::Plain => {
                let is_head = request.method() == Method::HEAD;
                let mut answer = (self.dispatch)(route, request).await;
                if let Some(bytes) = answer.body().size_hint().exact() {
                    answer.headers_mut().entry(header::CONTENT_LENGTH).or_insert_with(|| bytes.into());
                }
                return if is_head { answer.map(|_| Body::empty()) } else { answer };
            }
        };
        let Ok(answer) = layers.call(request).await;
        answer
    }
}

/// Gives an error response without a content type, such as a 405, a body in the route's format. Keeps the headers, such as `Allow`.
fn format_error(error_format: ErrorFormat, method: &Method, path: &str, answer: Response) -> Response {
    let status = answer.status();
    let is_error = status.is_client_error() || status.is_server_error();
    if !is_error || answer.headers().contains_key(header::CONTENT_TYPE) {
        return answer;
    }
    let error = |text: &str| error_format.error(status, text);
    let mut response = match status {
        StatusCode::METHOD_NOT_ALLOWED if error_format == ErrorFormat::Causal => {
            text_answer(status, "This method is unsupported.")
        }
        StatusCode::METHOD_NOT_ALLOWED => error(&format!("{path} does not support {method}")),
        StatusCode::INTERNAL_SERVER_ERROR => error("internal error; the request may or may not have been carried out"),
        _ => error(&format!("{path}: {}", status.canonical_reason().unwrap_or("error"))),
    };
    for (name, value) in answer.headers() {
        if name != header::CONTENT_LENGTH {
            response.headers_mut().insert(name.clone(), value.clone());
        }
    }
    response
}

/// Runs a future and returns its result, or the payload if it panics. The future is not polled after a panic.
async fn catch_panic<T>(work: impl Future<Output = T>) -> Result<T, Box<dyn Any + Send>> {
    let mut work = pin!(work);
    poll_fn(|context| match catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context))) {
        Ok(polled) => polled.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    })
    .await
}

/// Logs a panic and returns the response for the request that caused it.
fn panic_response(panic: &(dyn Any + Send)) -> Response {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    tracing::error!(panic = text.unwrap_or("unknown"), "a handler panicked");
    empty_answer(StatusCode::INTERNAL_SERVER_ERROR)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve::table::TABLE;
    use axum::body::to_bytes;
    use std::sync::LazyLock;

    static GET_ROUTES: LazyLock<Table> =
        LazyLock::new(|| Table::new(TABLE.routes.iter().filter(|route| route.method == "GET").copied().collect()));

    async fn respond(path: &str) -> Response {
        match path {
            "/home" => panic!("deliberate panic"),
            "/docs" => "x".repeat(5_000).into_response(),
            "/openapi.json" => (0..900_000).map(|_| rand::random()).collect::<Vec<u8>>().into_response(),
            "/metrics" => vec![0; 900_000].into_response(),
            "/fetch" => StatusCode::BAD_REQUEST.into_response(),
            _ => "fine".into_response(),
        }
    }

    async fn send(method: &str, path: &str) -> (Response, serde_json::Value) {
        send_request(Request::builder().method(method).uri(path)).await
    }

    async fn send_request(request: axum::http::request::Builder) -> (Response, serde_json::Value) {
        let service = HttpService::new(
            &GET_ROUTES,
            Arc::new(|route, _| Box::pin(respond(route.path))),
            Budget::new("connections", 9),
            OriginGuard::default(),
            None,
            ResponseBudget::new(1 << 20),
        );
        let answer = service.handle(request.body(Body::empty()).unwrap()).await;
        let (head, body) = answer.into_parts();
        let bytes = to_bytes(body, 1 << 20).await.unwrap();
        let json = serde_json::from_slice(&bytes).unwrap_or_default();
        (Response::from_parts(head, Body::empty()), json)
    }

    #[tokio::test]
    async fn errors_use_format_of_their_route() {
        let (answer, body) = send("POST", "/v1/status").await;
        assert_eq!(answer.status(), StatusCode::METHOD_NOT_ALLOWED);
        assert_eq!(answer.headers()[header::ALLOW], "GET,HEAD");
        assert_eq!(body["error"]["code"], "method_not_allowed");
        let (answer, _) = send("POST", "/key-value-store/x").await;
        assert_eq!(
            (answer.status(), &answer.headers()[header::ALLOW]),
            (StatusCode::METHOD_NOT_ALLOWED, &"GET,HEAD".parse().unwrap())
        );
        let (answer, body) = send("GET", "/home").await;
        assert_eq!(answer.status(), StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(body["status"], "failure");
        assert!(answer.headers().contains_key(REQUEST_ID));
        let (answer, body) = send("GET", "/fetch").await;
        assert_eq!(answer.status(), StatusCode::BAD_REQUEST);
        assert_eq!(body["error"], true);
        assert_eq!(send("GET", "/v1/status").await.0.status(), StatusCode::OK);
    }

    #[tokio::test]
    async fn other_tasks_run_while_a_response_is_compressed() {
        for path in ["/openapi.json", "/metrics"] {
            let request = Request::builder().uri(path).header(header::ACCEPT_ENCODING, "gzip");
            let mut sending = pin!(send_request(request));
            let mut polls = 0;
            let (answer, _) = poll_fn(|context| {
                polls += 1;
                sending.as_mut().poll(context)
            })
            .await;
            assert_eq!(answer.headers()[header::CONTENT_ENCODING], "gzip");
            assert!(polls > 10, "{path}: the task has yielded {} times", polls - 1);
        }
    }

    #[tokio::test]
    async fn only_large_responses_are_compressed() {
        let request = |path, accepts: Option<&str>| {
            let request = Request::builder().method("GET").uri(path);
            accepts.into_iter().fold(request, |request, what| request.header(header::ACCEPT_ENCODING, what))
        };
        for (path, accepts, encoding, varies) in [
            ("/docs", Some("gzip"), Some("gzip"), true),
            ("/docs", Some("br"), None, true),
            ("/docs", None, None, true),
            ("/v1/status", Some("gzip"), None, false),
            ("/v1/status", None, None, false),
        ] {
            let (answer, _) = send_request(request(path, accepts)).await;
            let header = |name| answer.headers().get(name).map(|value| value.to_str().unwrap().to_owned());
            assert_eq!(header(header::CONTENT_ENCODING).as_deref(), encoding, "{path} {accepts:?}");
            assert_eq!(header(header::VARY).is_some(), varies, "{path} {accepts:?}");
            assert_eq!(answer.status(), StatusCode::OK);
        }
    }
}
