//! An entry of the route table. Dispatch, the checks of a request, the error format and `/openapi.json` are all derived from it.

use crate::Front;
use crate::serve::response::ErrorFormat;
use axum::extract::Request;
use axum::http::{Extensions, HeaderMap};
use axum::response::Response;
use std::pin::Pin;

/// The result of calling a handler.
pub(crate) type ResponseFuture = Pin<Box<dyn Future<Output = Response> + Send>>;

/// Creates a [`Route`] from an [`Api`], a method, a path, an [`Access`] and a handler, whose arguments are axum extractors.
macro_rules! route {
    ($api:ident, $method:ident, $path:expr, $access:ident, $handler:expr) => {{
        use $crate::serve::route::{Access, Api};
        Api::$api.route(stringify!($method), $path, Access::$access, |request, front| {
            axum::handler::Handler::call($handler, request, front)
        })
    }};
}
pub(crate) use route;

/// The API that a route belongs to: the native one, or that of an older system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Api {
    Native,
    LoadBalancer,
    Database,
    CausalStore,
    BatchProxy,
}

impl Api {
    /// Returns a route with the tag and the error format of this API. Use [`route!`] to call it.
    pub(crate) const fn route(
        self,
        method: &'static str,
        path: &'static str,
        access: Access,
        handler: fn(Request, Front) -> ResponseFuture,
    ) -> Route {
        let (tag, error_format) = match self {
            Self::Native => ("shkv", ErrorFormat::Own),
            Self::LoadBalancer => ("load balancer", ErrorFormat::Status),
            Self::Database => ("sharded database", ErrorFormat::Status),
            Self::CausalStore => ("causal store", ErrorFormat::Causal),
            Self::BatchProxy => ("batch proxy", ErrorFormat::Batch),
        };
        Route {
            method,
            path,
            alias: None,
            handler,
            before_cluster_found: None,
            error_format,
            access,
            headers: &[],
            query: &[],
            accepts_query: false,
            writes_on_get: false,
            tag,
            summary: "",
            statuses: &[],
            body: "",
            response: r#"{"message":null}"#,
        }
    }
}

/// The access that a route requires, from least to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Access {
    /// None, for health checks and CORS preflight requests.
    Nothing,
    /// Any valid token, for routes that show the state of the cluster.
    Token,
    /// A token with rights to the rows in question, which the store checks.
    Rows,
    /// The right to administer the cluster.
    Admin,
}

/// Responds without the cluster. Returns `None` if the request must wait for the cluster.
pub(crate) type EarlyHandler = fn(&HeaderMap) -> Option<Response>;

/// One method of one path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    /// The method in upper case. A `GET` route also serves `HEAD`.
    pub(crate) method: &'static str,
    /// The path. `{name}` matches one segment, `{*name}` the rest of the path.
    pub(crate) path: &'static str,
    /// A second path that is served but not documented.
    pub(crate) alias: Option<&'static str>,
    pub(crate) handler: fn(Request, Front) -> ResponseFuture,
    /// The handler until the balancer has found its cluster.
    pub(crate) before_cluster_found: Option<EarlyHandler>,
    pub(crate) error_format: ErrorFormat,
    pub(crate) access: Access,
    /// The documented request headers. `shkv-ttl`, and the conditions of a write, are refused unless they are listed.
    pub(crate) headers: &'static [&'static str],
    /// The documented query parameters.
    pub(crate) query: &'static [&'static str],
    /// Whether the handler checks the query. Otherwise, a write with a query is refused.
    pub(crate) accepts_query: bool,
    /// Whether `GET` changes the cluster, so that pages of other sites must not send it.
    pub(crate) writes_on_get: bool,
    /// The OpenAPI tag.
    pub(crate) tag: &'static str,
    /// The OpenAPI summary. Only CORS preflight routes have none.
    pub(crate) summary: &'static str,
    /// The statuses of the responses, except those that all routes share.
    pub(crate) statuses: &'static [u16],
    /// An example of the request body in JSON; [`RAW`] for raw bytes, empty for no body. The example may contain these markers:
    ///
    /// * `?{...}`: the body is optional.
    /// * `"name?"`: the field is optional.
    /// * `"name??"`: the field is optional and appears only in the schema, because it conflicts with another field of the example.
    /// * `"*name"`: the field takes any JSON value.
    /// * `"a|b"`: the permitted values of a string. The first is the example.
    pub(crate) body: &'static str,
    /// An example of the successful response, like [`Route::body`], or [`TEXT`]. `null` marks a value that can have several types.
    pub(crate) response: &'static str,
}

/// Prefix of the paths of rows, transactions and administration.
pub(crate) const NATIVE_PATHS: &str = "/v1/";
/// The example of a body that consists of raw bytes.
pub(crate) const RAW: &str = "*";
/// The example of a response in plain text.
pub(crate) const TEXT: &str = "text";

impl Route {
    /// Returns the route of a request that is being handled.
    pub(crate) fn of(extensions: &Extensions) -> &Self {
        extensions.get().expect("the middleware adds the route to every request")
    }

    /// Returns whether the route is a write of the native API. Each of them accepts `Idempotency-Key`.
    pub(crate) fn accepts_idempotency_key(&self) -> bool {
        !["GET", "HEAD", "OPTIONS"].contains(&self.method) && self.path.starts_with(NATIVE_PATHS)
    }

    pub(crate) const fn doc(self, summary: &'static str, statuses: &'static [u16]) -> Self {
        Self { summary, statuses, ..self }
    }

    pub(crate) const fn body(self, body: &'static str) -> Self {
        Self { body, ..self }
    }

    pub(crate) const fn response(self, response: &'static str) -> Self {
        Self { response, ..self }
    }

    pub(crate) const fn headers(self, headers: &'static [&'static str]) -> Self {
        Self { headers, ..self }
    }

    /// Passes the query to the handler, and documents these parameters.
    pub(crate) const fn query(self, query: &'static [&'static str]) -> Self {
        Self { query, accepts_query: true, ..self }
    }

    pub(crate) const fn alias(self, path: &'static str) -> Self {
        Self { alias: Some(path), ..self }
    }

    pub(crate) const fn before_cluster_found(self, handler: EarlyHandler) -> Self {
        Self { before_cluster_found: Some(handler), ..self }
    }

    pub(crate) const fn writes_on_get(self) -> Self {
        Self { writes_on_get: true, ..self }
    }
}
