//! The route table: finds the route of a request, and derives the rules for requests that have none.

use crate::compat::load_balancer;
use crate::serve::extract::{IF_MATCH, IF_NONE_MATCH, ROW_PATHS, TTL};
use crate::serve::response::{ErrorFormat, empty_answer, text_answer};
use crate::serve::route::{Access, Route, route};
use crate::{api, compat};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use shkv_proto::message::{Failure, RefusalCode};
use shkv_proto::reason::Reason;
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// All routes.
pub(crate) static TABLE: LazyLock<Table> =
    LazyLock::new(|| Table::new([api::ROUTES, compat::ROUTES].concat().concat()));

/// Routes, indexed by path.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) routes: Vec<Route>,
    by_path: matchit::Router<Vec<Route>>,
    /// The routes by [`prefix_of`] their path, for requests without a route.
    by_prefix: BTreeMap<&'static str, Vec<Route>>,
}

impl Table {
    /// Indexes routes. Their order is the order of the methods in `Allow`.
    ///
    /// # Panics
    /// If a path is invalid or conflicts with another.
    pub(crate) fn new(routes: Vec<Route>) -> Self {
        let (mut paths, mut by_prefix) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
        for route in &routes {
            for path in std::iter::once(route.path).chain(route.alias) {
                paths.entry(path).or_default().push(*route);
            }
            by_prefix.entry(prefix_of(route.path)).or_default().push(*route);
        }
        let mut by_path = matchit::Router::new();
        for (path, routes) in paths {
            by_path.insert(path, routes).expect("the paths are constants, and a test builds the table");
        }
        Self { routes, by_path, by_prefix }
    }

    /// Returns the route of a request, or a fallback route if it has none. If the path has routes only for other methods, also returns the
    /// value of `Allow`.
    pub(crate) fn find(&self, method: &Method, path: &str) -> (Route, Option<HeaderValue>) {
        let Ok(found) = self.by_path.at(path) else { return (self.fallback(method, path), None) };
        let with_method = |method: &str| found.value.iter().find(|route| route.method == method);
        match with_method(method.as_str()).or_else(|| with_method("GET").filter(|_| method == Method::HEAD)) {
            Some(route) => (*route, None),
            None => (self.fallback(method, path), Some(allow_header(found.value))),
        }
    }

    /// Returns the routes of a path, for all methods.
    pub(crate) fn routes_at(&self, path: &str) -> &[Route] {
        self.by_path.at(path).map_or(&[], |found| found.value)
    }

    /// Returns the route for a request that ends in 404 or 405. It passes the same checks as the routes with the same prefix, so that a
    /// caller who may use those gets the 404 or 405 instead of a 403. Under other prefixes it requires [`Access::Admin`].
    fn fallback(&self, method: &Method, path: &str) -> Route {
        let prefix = prefix_of(path);
        let siblings = self.by_prefix.get(prefix).into_iter().flatten().filter(|route| route.method != "OPTIONS");
        let is_read = [Method::GET, Method::HEAD].contains(method);
        let is_alike = |route: &&Route| is_read || route.method != "GET" || route.access == Access::Nothing;
        let access = match siblings.clone().filter(is_alike).map(|route| route.access).min() {
            _ if method == Method::OPTIONS => Access::Nothing, // CORS preflight requests carry no token
            _ if is_read && prefix.is_empty() => Access::Token, // `/` redirects to the console
            access => access.unwrap_or(Access::Admin),
        };
        let closest = siblings.clone().find(|route| match route.path.split_once('{') {
            Some((start, _)) => path.starts_with(start),
            None => path == route.path,
        });
        let is_row_path = path.starts_with(ROW_PATHS);
        let deletes_range = is_row_path && method == Method::DELETE;
        Route {
            access,
            error_format: closest.map_or_else(|| error_format_by_prefix(path), |route| route.error_format),
            before_cluster_found: closest.and_then(|route| route.before_cluster_found),
            writes_on_get: siblings
                .clone()
                .any(|route| route.writes_on_get && route.path == path.trim_end_matches('/')),
            accepts_query: deletes_range || path.starts_with("/v1/nodes/"),
            headers: match *method {
                _ if !is_row_path || deletes_range => &[],
                Method::PUT => &[TTL, IF_MATCH, IF_NONE_MATCH],
                _ => &[IF_MATCH, IF_NONE_MATCH],
            },
            ..route!(Native, GET, "", Admin, not_found)
        }
    }
}

/// Returns the first segment of a path, or the first two under `/v1`.
fn prefix_of(path: &str) -> &str {
    let path = path.trim_start_matches('/');
    let mut ends = path.match_indices('/').map(|(at, _)| at);
    &path[..ends.nth(usize::from(path.starts_with("v1/"))).unwrap_or(path.len())]
}

/// Returns the error format of a path without a route.
fn error_format_by_prefix(path: &str) -> ErrorFormat {
    match path.split('/').nth(1).unwrap_or_default() {
        "v1" | "livez" | "readyz" | "metrics" | "openapi.json" | "docs" | "console" => ErrorFormat::Own,
        first if first.starts_with("key-value-store") => ErrorFormat::Causal,
        _ => ErrorFormat::Status,
    }
}

fn allow_header(routes: &[Route]) -> HeaderValue {
    let methods = routes.iter().map(|route| route.method).filter(|method| *method != "HEAD");
    let text = methods.collect::<Vec<_>>().join(",").replace("GET", "GET,HEAD");
    HeaderValue::try_from(text).expect("methods are identifiers")
}

/// Returns the error for a path without a route. Redirects browsers from `/` to the console.
async fn not_found(request: Request) -> Response {
    let (method, path) = (request.method(), request.uri().path());
    let accept = request.headers().get(header::ACCEPT);
    if path == "/" && method == Method::GET && accept.is_some_and(|accept| accept.as_bytes().starts_with(b"text/html"))
    {
        let mut answer = empty_answer(StatusCode::SEE_OTHER);
        answer.headers_mut().insert(header::LOCATION, HeaderValue::from_static("console")); // a proxy may add a prefix
        return answer;
    }
    match Route::of(request.extensions()).error_format {
        ErrorFormat::Causal => {
            let text = "Visit the /key-value-store/{key_query} endpoint to query the key store table";
            text_answer(StatusCode::NOT_FOUND, text)
        }
        ErrorFormat::Status if method == Method::GET || method == Method::HEAD => load_balancer::no_endpoint(path),
        error_format => {
            let refusal = Failure::refusal(RefusalCode::NotFound, format!("there is no route {path}"));
            error_format.failure(&refusal.with_reason(Reason::NoRoute))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_selects_error_format() {
        let cases = [
            ("/v1/kv/a/b", ErrorFormat::Own),
            ("/v1", ErrorFormat::Own),
            ("/v1x", ErrorFormat::Status),
            ("/key-value-store-view", ErrorFormat::Causal),
            ("/key-value-store/x", ErrorFormat::Causal),
            ("/set", ErrorFormat::Batch),
            ("/home", ErrorFormat::Status),
            ("/init", ErrorFormat::Status),
        ];
        for (path, error_format) in cases {
            assert_eq!(TABLE.find(&Method::GET, path).0.error_format, error_format, "{path}");
        }
    }

    #[test]
    fn allow_lists_methods_in_order_of_table() {
        for (path, expected) in [
            ("/v1/kv/a/b", "GET,HEAD,PUT,DELETE,POST"),
            ("/v1/kv/a/", "GET,HEAD,DELETE"),
            ("/key-value-store/", "GET,HEAD,PUT,DELETE"),
            ("/fetch", "POST,GET,HEAD,OPTIONS"),
        ] {
            assert_eq!(TABLE.find(&Method::PATCH, path).1.unwrap(), expected, "{path}");
        }
    }

    #[test]
    fn request_without_route_has_access_of_its_prefix() {
        for (method, path, access) in [
            (Method::GET, "/", Access::Token),
            (Method::POST, "/", Access::Admin),
            (Method::OPTIONS, "/init", Access::Nothing),
            (Method::POST, "/livez/x", Access::Nothing),
            (Method::GET, "/v1/nodes/a", Access::Token),
            (Method::PUT, "/v1/nodes/a", Access::Admin),
            (Method::PATCH, "/v1/kv/a/b", Access::Rows),
            (Method::POST, "/v1/watch/a", Access::Admin),
            (Method::GET, "/set", Access::Rows),
            (Method::GET, "/v1/else", Access::Admin),
        ] {
            assert_eq!(TABLE.find(&method, path).0.access, access, "{method} {path}");
        }
    }
}
