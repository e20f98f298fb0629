//! Protects the cluster from web pages of other sites. Such a page must not change the cluster (CSRF), nor read from it through a host name
//! that its owner points at this machine (DNS rebinding).
//!
//! The origin checks affect only browsers, because other clients send neither `Origin` nor `Sec-Fetch-Site`.

use crate::serve::response::{ErrorFormat, empty_answer};
use crate::serve::route::{NATIVE_PATHS, Route};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::Response;
use std::net::{Ipv4Addr, Ipv6Addr};

/// The header in which browsers report how the page that sends a request is related to this server: `same-origin`, `same-site`,
/// `cross-site`, or `none` if the user opened the URL directly.
const FETCH_SITE: &str = "sec-fetch-site";
/// The original `Host` of a request that a reverse proxy forwards.
const FORWARDED_HOST: &str = "x-forwarded-host";
/// The response headers that a page of a named origin may read.
const EXPOSED_HEADERS: HeaderValue = HeaderValue::from_static("etag, retry-after, shkv-token, shkv-ttl, x-request-id");
/// Time for which a browser may cache the response to a preflight request, in seconds.
const PREFLIGHT_MAX_AGE_S: HeaderValue = HeaderValue::from_static("600");
/// Suffixes of host names that cannot be registered on the internet.
const PRIVATE_SUFFIXES: [&str; 4] = [".localhost", ".local", ".internal", ".svc"];
/// Paths that accept any `Host`: load balancers and monitors use names of their own, and no row is in the response.
const ANY_HOST_PATHS: [&str; 3] = ["/livez", "/readyz", "/metrics"];

/// The origins and host names that HTTP listeners accept.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WebAccess {
    /// Additional host names of this server. They are accepted as `Host`, and pages from them count as same-origin.
    pub hosts: Vec<String>,
    /// The names of this machine and its listeners. They are accepted as `Host`, but other ports have other origins.
    pub own_names: Vec<String>,
    /// The other origins, such as `https://app.example`, whose pages may use `/v1` and the routes of the batch proxy.
    /// A `*` opens the batch proxy to all.
    pub origins: Vec<String>,
}

impl WebAccess {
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
            || has_name(&self.hosts, name)
            || has_name(&self.own_names, name)
    }
}

fn has_name(names: &[String], name: &str) -> bool {
    names.iter().any(|own| own.trim_end_matches('.').eq_ignore_ascii_case(name.trim_end_matches('.')))
}

/// The origin and host name checks of one listener.
#[derive(Clone, Debug, Default)]
pub(crate) struct OriginGuard {
    web_access: WebAccess,
    /// Whether requests need no credentials. Otherwise a page gains nothing by a host name, because it has no token.
    is_open: bool,
}

impl OriginGuard {
    pub(crate) fn new(web_access: WebAccess, is_open: bool) -> Self {
        Self { web_access, is_open }
    }

    /// Returns the reason why a request is refused, or `None` if it is accepted.
    pub(crate) fn refusal(&self, route: &Route, method: &Method, uri: &Uri, headers: &HeaderMap) -> Option<String> {
        // The authority in the request target takes precedence over `Host` (RFC 9112, section 3.2.2).
        let host = uri.authority().map_or_else(|| text_of(headers.get(header::HOST)), |authority| authority.as_str());
        let name = name_of(host);
        if self.is_open && !self.web_access.is_private_name(name) && !ANY_HOST_PATHS.contains(&route.path) {
            return Some(format!(
                "this cluster is open, and does not know the Host {host:?}: use an IP address, or start shkv with \
                 --http-host {name}"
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
                "a page of another site ({}) may not change this cluster (Sec-Fetch-Site is {site:?}): send the \
                 request from a program or from a page of {host}, or name its origin with --cors",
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
                || has_name(&self.web_access.hosts, name_of(authority)));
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
        if self.allows_origin(route, path, None) {
            return vec![(header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"))];
        }
        let has_named_origins = self.web_access.origins.iter().any(|origin| origin != "*");
        if !has_named_origins || !(is_batch_proxy(route) || path.starts_with(NATIVE_PATHS)) {
            return vec![];
        }
        let mut lines = vec![(header::VARY, HeaderValue::from_static("origin"))];
        if let Some(origin) = origin.filter(|_| self.allows_origin(route, path, Some(text_of(origin)))) {
            lines.push((header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone()));
            lines.push((header::ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED_HEADERS));
        }
        lines
    }

    /// Returns the response to a browser that queries whether a page may send a request; `None` for other requests.
    pub(crate) fn preflight(
        &self,
        route: &Route,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
    ) -> Option<Response> {
        let is_preflight = method == Method::OPTIONS && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
        if !is_preflight || !(is_batch_proxy(route) || path.starts_with(NATIVE_PATHS)) {
            return None;
        }
        let origin = text_of(headers.get(header::ORIGIN));
        if !self.allows_origin(route, path, Some(origin)) {
            let text = format!("pages of {origin:?} may not use this route: start shkv with --cors {origin}");
            return Some(route.error_format.error(StatusCode::FORBIDDEN, &text));
        }
        if is_batch_proxy(route) {
            return None; // it has routes for `OPTIONS`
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
        self.web_access.origins.iter().any(|allowed| match allowed.as_str() {
            "*" => is_batch_proxy(route),
            named => {
                let is_named = origin.is_some_and(|origin| named.eq_ignore_ascii_case(origin));
                is_named && (is_batch_proxy(route) || path.starts_with(NATIVE_PATHS))
            }
        })
    }
}

fn is_batch_proxy(route: &Route) -> bool {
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

    fn guard(hosts: &[&str], origins: &[&str]) -> OriginGuard {
        let owned = |texts: &[&str]| texts.iter().map(ToString::to_string).collect();
        let own_names = owned(&["localhost", "db-1.example"]);
        OriginGuard::new(WebAccess { hosts: owned(hosts), own_names, origins: owned(origins) }, true)
    }

    #[test]
    fn cross_site_write_is_refused() {
        const IMAGE: [(&str, &str); 2] = [("user-agent", "Mozilla/5.0"), ("accept-language", "en")];
        let any = guard(&[], &[]);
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
            (Method::POST, "/v1/txn", ("origin", "http://localhost:3000"), true),
            (Method::PUT, "/set", ("sec-fetch-site", "cross-site"), true),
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
        let plain = guard(&[], &[]);
        let error = put(&plain, &[("host", LOOPBACK), origin]).unwrap();
        assert!(error.contains("X-Forwarded-Host") && error.ends_with("--http-host db.example.com"), "{error}");
        let forwarded = ("x-forwarded-host", "db.example.com");
        assert_eq!(put(&plain, &[("host", LOOPBACK), origin, forwarded]), None);
        let named = guard(&["DB.example.com"], &[]);
        assert_eq!(put(&named, &[("host", LOOPBACK), origin]), None);
        assert_eq!(put(&named, &[("host", "db.example.com"), origin]), None);
        assert_eq!(put(&named, &[("host", "db.example.com:443"), origin]), None);
    }

    #[test]
    fn open_cluster_refuses_public_host_names() {
        let get = |guard: &OriginGuard, host| refusal(guard, &Method::GET, "/v1/kv/default/k", &[("host", host)]);
        let plain = guard(&[], &[]);
        let addresses = "127.0.0.1 127.0.0.1:8080 [::1]:8080 [::1] 10.1.2.3";
        let names =
            "localhost:8080 LOCALHOST. x db.localhost host.docker.internal:8080 me.local a.b.svc DB-1.example.:80";
        for host in addresses.split(' ').chain(names.split(' ')) {
            assert_eq!(get(&plain, host), None);
        }
        for host in ["evil.example", "evil.example:8080", "127.0.0.1.evil.example", "localhost.evil.example.", "a.b:x"]
        {
            let error = get(&plain, host).unwrap();
            assert!(error.contains("--http-host"), "{error}");
            assert_eq!(get(&OriginGuard::new(WebAccess::default(), false), host), None, "{host}");
            for path in ["/livez", "/readyz", "/metrics"] {
                assert_eq!(refusal(&plain, &Method::GET, path, &[("host", host)]), None);
            }
        }
        assert_eq!(get(&guard(&["evil.example"], &[]), "evil.example:8080"), None);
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
        let some = guard(&[], &["https://app.example"]);
        assert_eq!(refusal(&some, &Method::PUT, "/set", &theirs), None);
        assert_eq!(cors_headers(&some, "https://app.example").as_deref(), Some("https://app.example"));
        assert!(refusal(&some, &Method::PUT, "/set", &others).is_some());
        assert_eq!(cors_headers(&some, "https://evil.example"), None);
        assert_eq!(refusal(&some, &Method::PUT, "/v1/kv/default/k", &theirs), None);
        assert!(refusal(&some, &Method::PUT, "/v1/kv/default/k", &others).is_some());
        assert!(refusal(&some, &Method::POST, "/init", &theirs).is_some());
        assert!(refusal(&guard(&[], &[]), &Method::PUT, "/set", &theirs).is_some());
        assert_eq!(refusal(&some, &Method::PUT, "/set", &[("host", "db")]), None, "not sent by a browser");
        assert_eq!(cors_headers(&guard(&[], &[]), "https://evil.example"), None);
        assert_eq!(cors_headers(&guard(&[], &["*"]), "https://evil.example").as_deref(), Some("*"));
    }
}
