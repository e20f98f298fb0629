//! Normalizes paths: those with repeated or trailing slashes, which clients produce when they join a base URL and a path,
//! and those with a key in base64.

use crate::serve::response::ErrorFormat;
use crate::serve::table::Table;
use axum::http::Uri;
use axum::http::uri::PathAndQuery;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::fmt::Write;

/// The start of the paths of rows whose key is in base64url, which no proxy or browser changes.
pub(crate) const ENCODED_ROW_PATHS: &str = "/v1/kv64/";

/// Returns the usual path of a row for one under [`ENCODED_ROW_PATHS`]; `None` for other paths, or an invalid key.
pub(crate) fn decode_key(uri: &Uri) -> Option<Uri> {
    let (keyspace, encoded) = uri.path().strip_prefix(ENCODED_ROW_PATHS)?.split_once('/')?;
    let key = URL_SAFE_NO_PAD.decode(encoded.trim_end_matches('=')).ok().filter(|key| !key.is_empty())?;
    let mut path = format!("/v1/kv/{keyspace}/");
    // Escaped as by the Python package, so that both forms are the same request for an idempotency key.
    for byte in key {
        if byte.is_ascii_alphanumeric() || b"_-~".contains(&byte) {
            path.push(byte.into());
        } else {
            write!(path, "%{byte:02X}").ok()?;
        }
    }
    with_path(uri, &path)
}

/// Replaces repeated slashes in the path by one, except in keys. Returns `None` if the path has no repeated slashes.
pub(crate) fn merge_slashes(uri: &Uri) -> Option<Uri> {
    if !uri.path().contains("//") {
        return None;
    }
    with_path(uri, &merge_slashes_in(uri.path()))
}

/// Removes the slash after a route of an older system, whose servers accepted both forms. Returns `None` for all other
/// paths, including those whose slash is part of a key.
pub(crate) fn trim_slash(table: &Table, uri: &Uri) -> Option<Uri> {
    let trimmed = uri.path().strip_suffix('/')?;
    let is_older_route = table.routes_at(trimmed).iter().any(|route| route.error_format != ErrorFormat::Own);
    if !is_older_route || !table.routes_at(uri.path()).is_empty() {
        return None;
    }
    with_path(uri, trimmed)
}

fn with_path(uri: &Uri, path: &str) -> Option<Uri> {
    let target = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(PathAndQuery::try_from(target).ok()?);
    Uri::from_parts(parts).ok()
}

fn merge_slashes_in(path: &str) -> String {
    let (mut merged, mut rest) = (String::from("/"), path.trim_start_matches('/'));
    while let Some((part, after)) = rest.split_once('/') {
        merged.push_str(part);
        merged.push('/');
        if merged.starts_with("/v1/kv/") && merged.matches('/').count() == 4 {
            return merged + after; // a key of the native API may start with a slash
        }
        rest = after.trim_start_matches('/');
        if merged == "/key-value-store/" {
            break;
        }
    }
    merged + rest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve::table::TABLE;

    #[test]
    fn trailing_slash_is_removed_from_older_routes() {
        let trimmed = |path: &str| trim_slash(&TABLE, &path.parse().unwrap()).map(|uri| uri.to_string());
        let older = TABLE.routes.iter().filter(|route| route.error_format != ErrorFormat::Own);
        for route in older.filter(|route| !route.path.ends_with("{*key}")) {
            let path = route.path.replace("{id}", "1");
            assert_eq!(trimmed(&format!("{path}/?a=/")), Some(format!("{path}?a=/")));
        }
        for path in
            ["/", "/status", "/other/", "/key-value-store/", "/key-value-store/a/", "/v1/kv/default/a/", "/v1/txn/"]
        {
            assert_eq!(trimmed(path), None, "{path}");
        }
    }

    #[test]
    fn repeated_slashes_are_merged_except_in_keys() {
        let merged_path = |path: &str| merge_slashes(&path.parse().unwrap()).map(|uri| uri.to_string());
        for (path, expected) in [
            ("//status", "/status"),
            ("///key-value-store-shard//shard-ids//", "/key-value-store-shard/shard-ids/"),
            ("//key-value-store//a//b?c=//", "/key-value-store/a//b?c=//"),
            ("/v1//kv/default//a//b", "/v1/kv/default//a//b"),
            ("//", "/"),
            ("http://host//rep", "http://host/rep"),
        ] {
            assert_eq!(merged_path(path).as_deref(), Some(expected), "{path}");
        }
        assert_eq!(merged_path("/v1/kv/default/a?b=//"), None);
    }
}
