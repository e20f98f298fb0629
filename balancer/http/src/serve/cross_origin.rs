//! Protects the cluster from web pages of other sites. Such a page must not change the cluster (CSRF), nor read from it through a host name
//! that its owner points at this machine (DNS rebinding).
//!
//! The origin checks affect only browsers, because other clients send neither `Origin` nor `Sec-Fetch-Site`.

use crate::serve::response::{ErrorFormat, empty_answer};
use crate::serve::route::{NATIVE_PATHS, Route};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::Response;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

/// The header in which browsers report how the page that sends a request is related to this server: `same-origin`, `same-site`,
/// `cross-site`, or `none` if the user opened the URL directly.
const FETCH_SITE: &str = "sec-fetch-site";
/// The original `Host` of a request that a reverse proxy forwards.
const FORWARDED_HOST: &str = "x-forwarded-host";
/// The response headers that a page of a named origin may read.
const EXPOSED_HEADERS: HeaderValue =
    HeaderValue::from_static("etag, retry-after, shkv-idempotency, shkv-token, shkv-ttl, x-request-id");
/// Time for which a browser may cache the response to a preflight request, in seconds.
const PREFLIGHT_MAX_AGE_S: HeaderValue = HeaderValue::from_static("600");
/// Suffixes of host names that cannot be registered on the internet.
const PRIVATE_SUFFIXES: [&str; 3] = [".localhost", ".local", ".internal"];

/// The origins and host names that HTTP listeners accept.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WebAccess {
    /// Additional host names of this server. Listeners on loopback addresses accept them as `Host`, and all listeners treat pages from them
    /// as same-origin.
    pub hosts: Vec<String>,
    /// The other origins whose pages may use this server.
    pub cors: Cors,
}

impl WebAccess {
    /// Returns whether a listener on a loopback address accepts a `Host`, which may be empty or have a port.
    #[must_use]
    pub fn is_own_host(&self, host: &str) -> bool {
        self.is_private_name(name_of(host))
    }

    /// Returns whether a host name cannot belong to a third party on the internet.
    fn is_private_name(&self, name: &str) -> bool {
        let bare = name.strip_suffix('.').unwrap_or(name);
        let is_v6 = || bare.strip_prefix('[').and_then(|v6| v6.strip_suffix(']')?.parse::<Ipv6Addr>().ok()).is_some();
        let is_private = || {
            let lower = bare.to_ascii_lowercase();
            PRIVATE_SUFFIXES.iter().any(|end| lower.ends_with(end))
        };
        !bare.contains(['.', ':'])
            || bare.parse::<Ipv4Addr>().is_ok()
            || is_v6()
            || is_private()
            || self.is_configured_host(bare)
    }

    fn is_configured_host(&self, name: &str) -> bool {
        let bare = |name: &str| name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
        self.hosts.iter().any(|host| bare(host) == bare(name))
    }
}

/// The other origins whose pages may use a server.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Cors {
    /// All origins may use the routes of the batch proxy, as in the original, and none may use `/v1`.
    #[default]
    Any,
    /// These origins, such as `https://app.example`, may use the routes of the batch proxy, and `/v1`. A `*` among them
    /// opens the batch proxy to all.
    Only(Vec<String>),
}

/// The origin and host name checks of one listener.
#[derive(Clone, Debug, Default)]
pub(crate) struct OriginGuard {
    web_access: WebAccess,
    /// Whether the listener is on a loopback address, which only programs and browsers on this machine can reach.
    is_loopback: bool,
}

impl OriginGuard {
    /// Creates the checks of the listener at `addr`. The address is `None` if another server accepts the connections.
    pub(crate) fn new(web_access: WebAccess, addr: Option<SocketAddr>) -> Self {
        Self { web_access, is_loopback: addr.is_some_and(|addr| addr.ip().to_canonical().is_loopback()) }
    }

    /// Returns the reason why a request is refused, or `None` if it is accepted.
    pub(crate) fn refusal(&self, route: &Route, method: &Method, uri: &Uri, headers: &HeaderMap) -> Option<String> {
        // The authority in the request target takes precedence over `Host` (RFC 9112, section 3.2.2).
        let host = uri.authority().map_or_else(|| text_of(headers.get(header::HOST)), |authority| authority.as_str());
        if self.is_loopback && !self.web_access.is_own_host(host) {
            return Some(format!(
                "this listener is on a loopback address and does not know the Host {host:?}: use localhost or an IP address, or start shkv with --http-host {}",
                name_of(host)
            ));
        }
        if !route.writes_on_get && [Method::GET, Method::HEAD, Method::OPTIONS].contains(method) {
            return None;
        }
        let origin = headers.get(header::ORIGIN).map(|origin| text_of(Some(origin)));
        if self.allows_origin(route, uri.path(), origin) {
            return None;
        }
        match headers.get(FETCH_SITE).map(|site| text_of(Some(site))) {
            Some("same-origin" | "none") => None,
            Some(site) => Some(format!(
                "a page of another site ({}) may not change this cluster (Sec-Fetch-Site is {site:?}): send the request from a program, or from a page of {host}",
                origin.unwrap_or("origin unknown")
            )),
            None => match origin {
                Some(origin) => self.foreign_origin_error(origin, host, headers),
                // The request may come from an `<img>` on another site's page. Browsers send no `Origin` for images, and no
                // `Sec-Fetch-Site` over plain HTTP, except to localhost.
                None if route.writes_on_get && method != Method::POST && is_browser(headers) => {
                    Some("the origin of this browser request is unknown: use POST, or a program such as curl".into())
                }
                None => None,
            },
        }
    }

    /// Returns the reason why pages of an origin may not change the cluster, or `None` if the origin is the server's own.
    fn foreign_origin_error(&self, origin: &str, host: &str, headers: &HeaderMap) -> Option<String> {
        let forwarded = text_of(headers.get(FORWARDED_HOST)).split(',').next().unwrap_or_default().trim();
        let (scheme, authority) = origin.split_once("://").unwrap_or_default();
        let port = match scheme {
            "http" => ":80",
            "https" => ":443",
            _ => "",
        };
        let bare = |authority: &str| authority.strip_suffix(port).unwrap_or(authority).to_ascii_lowercase();
        let is_ours = !authority.is_empty()
            && ([host, forwarded].into_iter().any(|own| bare(own) == bare(authority))
                || self.web_access.is_configured_host(name_of(authority)));
        (!is_ours).then(|| {
            let name = if authority.is_empty() { "NAME" } else { name_of(authority) };
            format!(
                "a page of another site ({origin}) may not change this cluster, whose Host is {host:?}. If that is the page's own server behind a reverse proxy, let the proxy pass on Host or X-Forwarded-Host, or start shkv with --http-host {name}"
            )
        })
    }

    /// Returns the headers that let a page of another origin read the response to a request.
    pub(crate) fn cors_headers(
        &self,
        route: &Route,
        path: &str,
        headers: &HeaderMap,
    ) -> Vec<(HeaderName, HeaderValue)> {
        let origin = headers.get(header::ORIGIN);
        match &self.web_access.cors {
            _ if self.allows_origin(route, path, None) => {
                vec![(header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"))]
            }
            Cors::Only(origins) if !origins.is_empty() && (is_open(route) || path.starts_with(NATIVE_PATHS)) => {
                let mut lines = vec![(header::VARY, HeaderValue::from_static("origin"))];
                if let Some(origin) = origin.filter(|_| self.allows_origin(route, path, Some(text_of(origin)))) {
                    lines.push((header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone()));
                    lines.push((header::ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED_HEADERS));
                }
                lines
            }
            Cors::Any | Cors::Only(_) => vec![],
        }
    }

    /// Returns the response to a browser that queries whether a page may send a request to `/v1`; `None` for other requests.
    pub(crate) fn preflight(
        &self,
        route: &Route,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
    ) -> Option<Response> {
        let is_preflight = method == Method::OPTIONS && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
        if !is_preflight || !path.starts_with(NATIVE_PATHS) {
            return None;
        }
        let origin = text_of(headers.get(header::ORIGIN));
        if !self.allows_origin(route, path, Some(origin)) {
            let text = format!("pages of {origin:?} may not use {NATIVE_PATHS}: start shkv with --cors {origin}");
            return Some(route.error_format.error(StatusCode::FORBIDDEN, &text));
        }
        let mut answer = empty_answer(StatusCode::NO_CONTENT);
        let lines = answer.headers_mut();
        lines.insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET, HEAD, PUT, POST, DELETE"));
        lines.insert(header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_MAX_AGE_S);
        // A wildcard would not cover `Authorization`.
        if let Some(names) = headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
            lines.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
        Some(answer)
    }

    /// Returns whether pages of another origin may use a route. Without an origin, returns whether all pages may.
    fn allows_origin(&self, route: &Route, path: &str, origin: Option<&str>) -> bool {
        let Cors::Only(origins) = &self.web_access.cors else { return is_open(route) };
        origins.iter().any(|allowed| match allowed.as_str() {
            "*" => is_open(route),
            named => {
                let is_named = origin.is_some_and(|origin| named.eq_ignore_ascii_case(origin));
                is_named && (is_open(route) || path.starts_with(NATIVE_PATHS))
            }
        })
    }
}

/// Returns whether a route is open to all origins by default.
fn is_open(route: &Route) -> bool {
    route.error_format == ErrorFormat::Batch
}

/// Returns whether a browser sent the request. PowerShell also identifies as Mozilla, but sends no `Accept-Language`.
fn is_browser(headers: &HeaderMap) -> bool {
    let names_itself = text_of(headers.get(header::USER_AGENT)).starts_with("Mozilla/");
    names_itself && headers.contains_key(header::ACCEPT_LANGUAGE)
}

fn text_of(value: Option<&HeaderValue>) -> &str {
    value.map_or("", |value| value.to_str().unwrap_or("?").trim())
}

/// Returns a `host[:port]` without the port.
fn name_of(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|digit| digit.is_ascii_digit()) => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve::normalize_path::merge_slashes;
    use crate::serve::table::TABLE;

    const LOOPBACK: &str = "127.0.0.1:8080";

    fn refusal(
        guard: &OriginGuard,
        method: &Method,
        path: &str,
        lines: &[(&'static str, &'static str)],
    ) -> Option<String> {
        let lines = lines.iter().map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value)));
        let uri: Uri = path.parse().unwrap();
        let uri = merge_slashes(&uri).unwrap_or(uri);
        guard.refusal(&TABLE.find(method, uri.path()).0, method, &uri, &lines.collect())
    }

    fn guard(hosts: &[&str], cors: Cors, addr: &str) -> OriginGuard {
        let hosts = hosts.iter().map(|&host| host.to_owned()).collect();
        OriginGuard::new(WebAccess { hosts, cors }, Some(addr.parse().unwrap()))
    }

    #[test]
    fn cross_site_write_is_refused() {
        const IMAGE: [(&str, &str); 2] = [("user-agent", "Mozilla/5.0"), ("accept-language", "en")];
        let any = guard(&[], Cors::Any, "10.0.0.1:8080");
        let host = ("host", "db:8080");
        for (method, path, line, is_refused) in [
            (Method::POST, "/v1/txn", ("sec-fetch-site", "cross-site"), true),
            (Method::POST, "/v1/txn", ("sec-fetch-site", "same-site"), true),
            (Method::POST, "/v1/txn", ("sec-fetch-site", "same-origin"), false),
            (Method::POST, "/v1/txn", ("sec-fetch-site", "none"), false),
            (Method::POST, "/v1/txn", ("origin", "http://evil.example"), true),
            (Method::POST, "/v1/txn", ("origin", "http://db:3000"), true),
            (Method::POST, "/v1/txn", ("origin", "null"), true),
            (Method::POST, "/v1/txn", ("origin", "http://DB:8080"), false),
            (Method::POST, "/v1/txn", ("accept", "*/*"), false),
            (Method::DELETE, "/rm", ("sec-fetch-site", "cross-site"), true),
            (Method::GET, "/add?N=100", ("sec-fetch-site", "cross-site"), true),
            (Method::HEAD, "/add?N=100", ("sec-fetch-site", "cross-site"), true),
            (Method::GET, "//add/?N=100", ("sec-fetch-site", "cross-site"), true),
            (Method::GET, "/add?N=100", ("sec-fetch-site", "none"), false),
            (Method::GET, "/add?N=100", ("user-agent", "curl/8"), false),
            (Method::GET, "/v1/status", ("sec-fetch-site", "cross-site"), false),
            (Method::PUT, "/set", ("sec-fetch-site", "cross-site"), false),
        ] {
            let refused = refusal(&any, &method, path, &[host, line]);
            assert_eq!(refused.is_some(), is_refused, "{method} {path} {line:?}: {refused:?}");
        }
        assert!(refusal(&any, &Method::GET, "/add?N=100", &IMAGE).is_some());
        assert!(refusal(&any, &Method::GET, "/home", &IMAGE).is_none());
    }

    #[test]
    fn forwarded_or_configured_host_is_same_origin() {
        let origin = ("origin", "https://db.example.com");
        let put = |guard: &OriginGuard, lines: &[_]| refusal(guard, &Method::PUT, "/v1/kv/default/k", lines);
        let plain = guard(&[], Cors::Any, LOOPBACK);
        let error = put(&plain, &[("host", LOOPBACK), origin]).unwrap();
        assert!(error.contains("X-Forwarded-Host") && error.ends_with("--http-host db.example.com"), "{error}");
        let forwarded = ("x-forwarded-host", "db.example.com");
        assert_eq!(put(&plain, &[("host", LOOPBACK), origin, forwarded]), None);
        let named = guard(&["DB.example.com"], Cors::Any, LOOPBACK);
        assert_eq!(put(&named, &[("host", LOOPBACK), origin]), None);
        assert_eq!(put(&named, &[("host", "db.example.com"), origin]), None);
        assert_eq!(put(&named, &[("host", "db.example.com:443"), origin]), None);
    }

    #[test]
    fn loopback_listener_refuses_public_host_names() {
        let get = |guard: &OriginGuard, host| refusal(guard, &Method::GET, "/v1/kv/default/k", &[("host", host)]);
        let plain = guard(&[], Cors::Any, LOOPBACK);
        let ours = "127.0.0.1 127.0.0.1:8080 [::1]:8080 [::1] 10.1.2.3 localhost localhost:8080 LOCALHOST. x db.localhost host.docker.internal:8080 me.local";
        for host in ours.split(' ') {
            assert_eq!(get(&plain, host), None);
        }
        for host in ["evil.example", "evil.example:8080", "127.0.0.1.evil.example", "localhost.evil.example.", "a.b:x"]
        {
            let error = get(&plain, host).unwrap();
            assert!(error.contains("--http-host"), "{error}");
            assert_eq!(get(&guard(&[], Cors::Any, "0.0.0.0:8080"), host), None, "{host}");
        }
        assert_eq!(get(&guard(&["evil.example"], Cors::Any, "[::1]:8080"), "evil.example:8080"), None);
        assert!(refusal(&plain, &Method::GET, "http://evil.example/home", &[("host", "localhost")]).is_some());
    }

    #[test]
    fn batch_proxy_accepts_configured_origins() {
        let lines = |origin| [("host", "db"), ("origin", origin), ("sec-fetch-site", "cross-site")];
        let (theirs, others) = (lines("https://app.example"), lines("https://evil.example"));
        let cors_headers = |guard: &OriginGuard, origin| {
            let headers = HeaderMap::from_iter([(header::ORIGIN, HeaderValue::from_static(origin))]);
            let lines = guard.cors_headers(&TABLE.find(&Method::GET, "/fetch").0, "/fetch", &headers);
            let allowed = lines.into_iter().find(|(name, _)| name == header::ACCESS_CONTROL_ALLOW_ORIGIN);
            allowed.map(|(_, value)| value.to_str().unwrap().to_owned())
        };
        let some = guard(&[], Cors::Only(vec!["https://app.example".into()]), LOOPBACK);
        assert_eq!(refusal(&some, &Method::PUT, "/set", &theirs), None);
        assert_eq!(cors_headers(&some, "https://app.example").as_deref(), Some("https://app.example"));
        assert!(refusal(&some, &Method::PUT, "/set", &others).is_some());
        assert_eq!(cors_headers(&some, "https://evil.example"), None);
        assert_eq!(refusal(&some, &Method::PUT, "/v1/kv/default/k", &theirs), None);
        assert!(refusal(&some, &Method::PUT, "/v1/kv/default/k", &others).is_some());
        assert!(refusal(&some, &Method::POST, "/init", &theirs).is_some());
        assert!(refusal(&guard(&[], Cors::Only(vec![]), LOOPBACK), &Method::PUT, "/set", &theirs).is_some());
        assert_eq!(refusal(&some, &Method::PUT, "/set", &[("host", "db")]), None, "not sent by a browser");
        assert_eq!(cors_headers(&guard(&[], Cors::Any, LOOPBACK), "https://evil.example").as_deref(), Some("*"));
    }
}
