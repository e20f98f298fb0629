//! Refuses requests with unsupported headers or query parameters that are meant to change the effect of the request. If they were ignored,
//! a write could take effect without its condition or expiry.

use crate::serve::extract::{
    CACHE_BUSTER, CONSISTENCY, DEADLINE, IDEMPOTENCY, IDEMPOTENCY_KEY, IF_MATCH, IF_NONE_MATCH, ROW_PATHS, TOKEN, TTL,
    idempotency_key,
};
use crate::serve::route::Route;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::Response;

/// Prefix of shkv's own headers.
const HEADER_PREFIX: &str = "shkv-";
/// Headers that no write supports, each with the alternative that the error message suggests.
const UNSUPPORTED_HEADERS: [(&str, &str); 9] = [
    ("content-range", "send the whole value"),
    ("if-unmodified-since", "rows have versions and no time of change: use If-Match with the ETag"),
    ("if", "use If-Match or If-None-Match"),
    ("expires", "use shkv-ttl: 30s"),
    ("ttl", "use shkv-ttl: 30s"),
    ("x-ttl", "use shkv-ttl: 30s"),
    ("x-http-method-override", "send the request with its own method"),
    ("x-http-method", "send the request with its own method"),
    ("x-method-override", "send the request with its own method"),
];
/// Headers that hold a condition or an expiry, by their letters without a leading `x`, each with the supported header.
const MISSPELLED_HEADERS: [(&str, &str); 16] = [
    ("ifmatch", IF_MATCH),
    ("ifmatches", IF_MATCH),
    ("ifversion", IF_MATCH),
    ("ifvalue", IF_MATCH),
    ("ifpresent", IF_MATCH),
    ("ifexists", IF_MATCH),
    ("ifnonematch", IF_NONE_MATCH),
    ("ifnonmatch", IF_NONE_MATCH),
    ("ifnomatch", IF_NONE_MATCH),
    ("ifnotmatch", IF_NONE_MATCH),
    ("ifabsent", IF_NONE_MATCH),
    ("ifnotexists", IF_NONE_MATCH),
    ("shkvttl", TTL),
    ("shkvttlms", TTL),
    ("ttlms", TTL),
    ("expiry", TTL),
];
/// Parts of the names that conditions have in this and other stores.
const CONDITION_WORDS: [&str; 9] = ["version", "rev", "value", "match", "etag", "expect", "present", "exist", "cond"];
/// Maximum size of a body that any `DELETE` of rows ignores. Some clients send `{}` or `null` if they have no body.
const IGNORED_BODY_BYTES_MAX: u64 = 4;

/// The content encoding of a request body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Encoding {
    /// Uncompressed.
    Plain,
    /// Compressed with gzip.
    Gzip,
}

/// Returns the encoding of the body, or an error response if the encoding, a header or a query parameter is not supported.
pub(crate) fn check(route: &Route, method: &Method, uri: &Uri, headers: &HeaderMap) -> Result<Encoding, Box<Response>> {
    let refused = |status, text: &str| Box::new(route.error_format.error(status, text));
    let bad = |text: &str| refused(StatusCode::BAD_REQUEST, text);
    if let Some(expect) = headers.get_all(header::EXPECT).iter().find(|value| !equals(value, "100-continue")) {
        return Err(refused(
            StatusCode::EXPECTATION_FAILED,
            &format!("Expect: {} is not supported; only 100-continue is", text_of(expect)),
        ));
    }
    let writes = ![Method::GET, Method::HEAD, Method::OPTIONS].contains(method);
    for (name, value) in headers {
        let is_request_header = || [CONSISTENCY, TOKEN, DEADLINE].contains(&name.as_str());
        let is_listed = || route.headers.contains(&name.as_str());
        if name == TTL && !is_listed() {
            return Err(bad(&format!("the header {TTL} is for PUT under {ROW_PATHS}")));
        }
        if name == IDEMPOTENCY {
            if !equals(value, "required") || !route.accepts_idempotency_key() || idempotency_key(headers).is_none() {
                return Err(bad(&format!("{IDEMPOTENCY} must be `required`, in a write with an Idempotency-Key")));
            }
        } else if name.as_str().starts_with(HEADER_PREFIX) && !is_request_header() && !is_listed() {
            let text = format!("unknown header {name}; expected {CONSISTENCY}, {TOKEN}, {DEADLINE} or {TTL}");
            return Err(bad(&text));
        }
        if [CONSISTENCY, DEADLINE, TTL, IDEMPOTENCY_KEY].contains(&name.as_str())
            && headers.get_all(name).iter().nth(1).is_some()
        {
            return Err(bad(&format!("the header {name} is given twice")));
        }
        if !writes || (name == header::EXPIRES && is_against_caches(value, headers)) {
            continue;
        }
        if let Some((_, hint)) = UNSUPPORTED_HEADERS.iter().find(|(unknown, _)| name == unknown) {
            return Err(bad(&format!("the header {name}: {} is not supported: {hint}", text_of(value))));
        }
        if let Some(supported) = misspelling_of(name.as_str()) {
            return Err(bad(&format!("unknown header {name}; use {supported}")));
        }
        if [header::IF_MATCH, header::IF_NONE_MATCH].contains(name) && !is_listed() {
            let text = format!(
                "{} does not support {name}: it is for single rows under {ROW_PATHS}; operations of /v1/txn have conditions of their own",
                uri.path()
            );
            return Err(bad(&text));
        }
    }
    if writes
        && !route.accepts_query
        && let Some(name) = uri.query().and_then(first_parameter)
    {
        return Err(bad(&format!("unknown query parameter {name:?}; nothing was changed")));
    }
    if method == Method::DELETE && uri.path().starts_with(ROW_PATHS) && route.accepts_query && has_body(headers) {
        return Err(bad("a DELETE of a range takes no body: send the range as query parameters"));
    }
    if headers.get_all(header::TRANSFER_ENCODING).iter().any(|value| !equals(value, "chunked")) {
        return Err(refused(StatusCode::NOT_IMPLEMENTED, "the only supported transfer encoding is chunked"));
    }
    let mut encoding = Encoding::Plain;
    for value in headers.get_all(header::CONTENT_ENCODING) {
        let is_gzip = equals(value, "gzip") || equals(value, "x-gzip");
        if is_gzip && encoding == Encoding::Plain {
            encoding = Encoding::Gzip;
        } else if !equals(value, "identity") && !value.is_empty() {
            let text = format!(
                "Content-Encoding {} is not supported: send the body uncompressed or with gzip",
                text_of(value)
            );
            let mut answer = refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, &text);
            answer.headers_mut().insert(header::ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
            return Err(answer);
        }
    }
    Ok(encoding)
}

/// Returns the header that was probably meant by an unknown name, such as `If_Match` or `X-Shkv-TTL`.
fn misspelling_of(name: &str) -> Option<&'static str> {
    let letters = || name.strip_prefix('x').unwrap_or(name).bytes().filter(u8::is_ascii_alphabetic);
    let (_, supported) = MISSPELLED_HEADERS.iter().find(|(misspelled, _)| letters().eq(misspelled.bytes()))?;
    Some(*supported).filter(|supported| *supported != name)
}

/// Returns the name of the first parameter that has a meaning.
fn first_parameter(query: &str) -> Option<&str> {
    let mut names = query.split('&').filter(|pair| !pair.is_empty()).filter_map(|pair| pair.split('=').next());
    names.find(|name| *name != CACHE_BUSTER)
}

/// Returns whether an `Expires` header is one that clients add to all their requests, and not the expiry of a row.
fn is_against_caches(expires: &HeaderValue, headers: &HeaderMap) -> bool {
    let forbids_caches = |name| headers.get(name).is_some_and(|value| text_of(value).contains("no-cache"));
    let is_date = expires.as_bytes().ends_with(b"GMT");
    equals(expires, "0")
        || equals(expires, "-1")
        || (is_date && [header::CACHE_CONTROL, header::PRAGMA].into_iter().any(forbids_caches))
}

/// Returns whether the body of a `DELETE` may be meant as a condition.
pub(crate) fn looks_like_condition(body: &[u8]) -> bool {
    let text = String::from_utf8_lossy(body).to_ascii_lowercase();
    let mut words = text.split(|letter: char| !letter.is_ascii_alphabetic());
    words.any(|word| ["if", "cas"].contains(&word) || CONDITION_WORDS.iter().any(|part| word.contains(part)))
}

/// Returns whether a request announces a body that can hold a condition.
pub(crate) fn has_body(headers: &HeaderMap) -> bool {
    let length = headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    length.is_some_and(|length| length > IGNORED_BODY_BYTES_MAX)
}

fn equals(value: &HeaderValue, text: &str) -> bool {
    value.as_bytes().trim_ascii().eq_ignore_ascii_case(text.as_bytes())
}

fn text_of(value: &HeaderValue) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(value.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve::table::TABLE;
    use axum::http::HeaderName;

    fn check(method: &Method, uri: &Uri, headers: &HeaderMap) -> Result<Encoding, Box<Response>> {
        super::check(&TABLE.find(method, uri.path()).0, method, uri, headers)
    }

    fn status(method: &Method, path: &str, lines: &[(&'static str, &'static str)]) -> u16 {
        let lines = lines.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        match check(method, &path.parse().unwrap(), &lines.collect()) {
            Ok(_) => 200,
            Err(answer) => answer.status().as_u16(),
        }
    }

    #[test]
    fn unsupported_condition_refuses_write() {
        let row = "/v1/kv/default/k";
        for (path, line) in [
            (row, ("content-range", "bytes 0-9/100")),
            (row, ("if-unmodified-since", "Sat, 29 Oct 1994 19:43:31 GMT")),
            (row, ("shkv-expires", "5")),
            (row, ("expires", "30")),
            (row, ("expires", "Sat, 29 Oct 2094 19:43:31 GMT")),
            ("/v1/kv/default/k?_=1&ttl=5", ("accept", "*/*")),
            (row, ("if_match", "\"7\"")),
            (row, ("x-if-none-match", "*")),
            (row, ("if-version", "7")),
            (row, ("shkv_ttl", "5")),
            (row, (IDEMPOTENCY, "required")),
            (row, ("x-shkv-ttl", "5")),
            ("/v1/txn", ("shkv-ttl", "5")),
            (row, ("x-http-method-override", "DELETE")),
            ("/v1/kv/default/k?ttl=5", ("accept", "*/*")),
            ("/v1/kv/default/k?cas", ("accept", "*/*")),
            ("/v1/txn", ("if-match", "\"7\"")),
            ("/key-value-store/k", ("if-none-match", "*")),
            ("/key-value-store/k?ttl=5", ("accept", "*/*")),
        ] {
            assert_eq!(status(&Method::PUT, path, &[line]), 400, "{path} {line:?}");
        }
        assert_eq!(
            status(&Method::PUT, "/key-value-store/k", &[(IDEMPOTENCY_KEY, "5"), ("x-idempotency-key", "5")]),
            200
        );
        assert_eq!(status(&Method::PUT, row, &[(DEADLINE, "5"), (DEADLINE, "9")]), 400);
        assert_eq!(status(&Method::DELETE, "/v1/kv/default?prefix=a", &[("content-length", "16")]), 400);
        assert_eq!(status(&Method::DELETE, "/v1/kv/default?prefix=a", &[("content-length", "2")]), 200);
        for body in [r#"{"if_version":7}"#, r#"{"ifMatch":"7"}"#, "prevValue=a", r#"{"CAS":7}"#] {
            assert!(looks_like_condition(body.as_bytes()), "{body}");
        }
        assert!(!looks_like_condition(br#"{"key":"gift","reason":"a special case"}"#));
        assert_eq!(status(&Method::PUT, row, &[("expect", "200-ok")]), 417);
        assert_eq!(status(&Method::PUT, row, &[("transfer-encoding", "gzip, chunked")]), 501);
    }

    #[test]
    fn common_headers_are_accepted() {
        let curl = [("host", "db"), ("user-agent", "curl/8"), ("accept", "*/*"), ("expect", "100-continue")];
        let lines =
            [("if-match", "\"7\""), ("shkv-deadline-ms", "5"), ("shkv-ttl", "5"), ("transfer-encoding", "chunked")];
        assert_eq!(status(&Method::PUT, "/v1/kv/default/k", &[&curl[..], &lines].concat()), 200);
        let read = [("if-modified-since", "Sat, 29 Oct 1994 19:43:31 GMT"), ("range", "bytes=0-9"), ("expires", "0")];
        assert_eq!(status(&Method::GET, "/v1/kv/default?prefix=a", &read), 200);
        let with_date = [("expires", "Sat, 01 Jan 2000 00:00:00 GMT"), ("pragma", "no-cache")];
        for against_caches in [&[("expires", "0")][..], &with_date] {
            assert_eq!(status(&Method::PUT, "/set?_=1700000000", against_caches), 200);
        }
    }

    #[test]
    fn only_range_deletes_accept_parameters() {
        let delete = |path: &str, lines: &[_]| status(&Method::DELETE, path, lines);
        for path in ["/v1/kv/default?prefix=a", "/v1/kv/default/?prefix=a"] {
            assert_eq!((delete(path, &[]), delete(path, &[("if-match", "*")])), (200, 400), "{path}");
            assert_eq!(status(&Method::PUT, path, &[]), 400, "{path}");
        }
        for path in ["/v1/kv/default/a?prefix=a", "/v1/kv/default//?prefix=a", "/v1/txn?prefix=a"] {
            assert_eq!(delete(path, &[]), 400, "{path}");
        }
    }

    #[test]
    fn bodies_are_plain_or_gzip() {
        let encoding = |lines: &[&'static str]| {
            let lines = lines.iter().map(|value| (header::CONTENT_ENCODING, HeaderValue::from_static(value)));
            check(&Method::PUT, &"/v1/txn".parse().unwrap(), &lines.collect()).map_err(|answer| answer.status())
        };
        assert_eq!(encoding(&[]).unwrap(), Encoding::Plain);
        assert_eq!(encoding(&["identity"]).unwrap(), Encoding::Plain);
        assert_eq!(encoding(&["GZIP"]).unwrap(), Encoding::Gzip);
        assert_eq!(encoding(&["x-gzip"]).unwrap(), Encoding::Gzip);
        for bad in [&["br"][..], &["gzip, br"], &["gzip", "gzip"], &["deflate"]] {
            assert_eq!(encoding(bad).unwrap_err(), StatusCode::UNSUPPORTED_MEDIA_TYPE, "{bad:?}");
        }
    }
}
