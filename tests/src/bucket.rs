//! An S3-compatible store in memory, which counts, delays and holds requests.

#![expect(clippy::disallowed_methods, reason = "starts a task, and delays requests")]

use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::serve::ListenerExt;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Notify;

/// Number of names in a response, as in S3.
const LISTED_MAX: usize = 1_000;

/// The owner of credentials.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// May do everything.
    Writer,
    /// May only list and read.
    Reader,
}

/// The requests of a role.
#[derive(Clone, Copy, Default, Debug)]
pub struct Usage {
    /// Their number.
    pub requests: u64,
    /// The bytes of objects that they have read.
    pub read_bytes: u64,
    /// The number of requests that are being delayed or held.
    pub in_flight: u64,
    /// The highest such number.
    pub in_flight_max: u64,
}

/// A way in which a store differs from S3.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Quirk {
    /// No `If-Match` fits, as in Ceph.
    RefusesMatches,
    /// A read of a range returns the whole object.
    IgnoresRanges,
    /// Listings are forbidden.
    ForbidsListings,
    /// Listings lag behind writes.
    ListsNothing,
}

/// Chooses requests by their role, their number within the role, and their key.
type Filter = Box<dyn Fn(Role, u64, &str) -> bool + Send>;

/// The contents and settings of a store.
#[derive(Default)]
pub struct Contents {
    /// The objects by their keys.
    pub objects: BTreeMap<String, Bytes>,
    /// The parts of unfinished uploads.
    pub uploads: BTreeMap<String, BTreeMap<usize, Bytes>>,
    /// The time that each request takes.
    pub delay: Duration,
    /// The total size beyond which puts are refused.
    pub quota_bytes: Option<usize>,
    /// How it differs from S3.
    pub quirk: Option<Quirk>,
    usage: [Usage; 2],
    held: Option<Filter>,
}

/// A store with one bucket of any name. It runs as long as the runtime.
#[derive(Clone)]
pub struct MemoryBucket {
    url: String,
    contents: Arc<Mutex<Contents>>,
    released: Arc<Notify>,
}

impl MemoryBucket {
    /// Starts an empty store.
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("the system has a free port");
        let url = format!("http://{}", listener.local_addr().expect("the listener is bound"));
        let bucket = Self { url, contents: Arc::default(), released: Arc::default() };
        let routes = axum::Router::new().fallback(serve).layer(DefaultBodyLimit::disable()).with_state(bucket.clone());
        let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        bucket
    }

    /// Returns the environment variables of a client.
    #[must_use]
    pub fn environment(&self, role: Role) -> [(&'static str, String); 5] {
        [
            ("AWS_ACCESS_KEY_ID", format!("{role:?}")),
            ("AWS_SECRET_ACCESS_KEY", "secret".into()),
            ("AWS_REGION", "here".into()),
            ("AWS_ENDPOINT_URL", self.url.clone()),
            ("NO_PROXY", "127.0.0.1".into()),
        ]
    }

    /// Locks the store.
    pub fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock()
    }

    /// Returns the requests of a role since the start.
    #[must_use]
    pub fn usage(&self, role: Role) -> Usage {
        self.contents().usage[role as usize]
    }

    /// Holds the requests that a filter chooses by their role, number and key. Releases all others.
    pub fn hold(&self, filter: impl Fn(Role, u64, &str) -> bool + Send + 'static) {
        self.contents().held = Some(Box::new(filter));
        self.released.notify_waiters();
    }

    async fn admit(&self, role: Role, key: &str) {
        let (number, delay) = {
            let mut contents = self.contents();
            let usage = &mut contents.usage[role as usize];
            usage.requests += 1;
            usage.in_flight += 1;
            usage.in_flight_max = usage.in_flight_max.max(usage.in_flight);
            (usage.requests, contents.delay)
        };
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        loop {
            let released = self.released.notified();
            if !self.contents().held.as_ref().is_some_and(|is_held| is_held(role, number, key)) {
                break;
            }
            released.await;
        }
        self.contents().usage[role as usize].in_flight -= 1;
    }
}

async fn serve(
    State(bucket): State<MemoryBucket>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let role =
        if header("authorization").is_some_and(|it| it.contains("=Writer/")) { Role::Writer } else { Role::Reader };
    let key = uri.path().splitn(3, '/').nth(2).unwrap_or_default();
    bucket.admit(role, key).await;
    let query = uri.query().unwrap_or_default().replace("%2F", "/");
    let query = BTreeMap::from_iter(query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, ""))));
    let mut contents = bucket.contents();
    let quirk = contents.quirk;
    let is_listing = query.contains_key("list-type");
    let response = match method {
        _ if quirk == Some(Quirk::RefusesMatches) && header("if-match").is_some() => {
            StatusCode::PRECONDITION_FAILED.into_response()
        }
        _ if quirk == Some(Quirk::ForbidsListings) && is_listing => StatusCode::FORBIDDEN.into_response(),
        _ if quirk == Some(Quirk::ListsNothing) && is_listing => Contents::default().list(&query).into_response(),
        Method::GET if is_listing => contents.list(&query).into_response(),
        Method::GET => contents.get(role, key, header("range").filter(|_| quirk != Some(Quirk::IgnoresRanges))),
        Method::HEAD => contents.objects.get(key).cloned().ok_or(StatusCode::NOT_FOUND).into_response(),
        _ if role == Role::Reader => StatusCode::FORBIDDEN.into_response(),
        Method::PUT if contents.quota_bytes.is_some_and(|quota| contents.bytes() + body.len() > quota) => {
            StatusCode::FORBIDDEN.into_response()
        }
        _ => contents.change(&method, key, &query, &body).into_response(),
    };
    ([("etag", "\"1\""), ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")], response).into_response()
}

impl Contents {
    /// Returns the size of all objects and uploads.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.objects.values().chain(self.uploads.values().flat_map(BTreeMap::values)).map(Bytes::len).sum()
    }

    fn list(&self, query: &BTreeMap<&str, &str>) -> String {
        let prefix = query.get("prefix").copied().unwrap_or_default();
        let after = query.get("continuation-token").or(query.get("start-after")).copied().unwrap_or_default();
        let keys =
            self.objects.range(prefix.to_owned()..).map(|(key, _)| key).take_while(|key| key.starts_with(prefix));
        let mut names = Vec::from_iter(keys.map(|key| match key[prefix.len()..].find('/') {
            Some(slash) if query.contains_key("delimiter") => &key[..=prefix.len() + slash],
            Some(_) | None => key.as_str(),
        }));
        names.dedup();
        names.retain(|name| *name > after);
        let mut entries = Vec::from_iter(names.iter().take(LISTED_MAX).map(|name| match self.objects.get(*name) {
            Some(object) => format!(
                "<Contents><Key>{name}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                object.len()
            ),
            None => format!("<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"),
        }));
        entries.sort_unstable();
        if names.len() > LISTED_MAX {
            entries.push(format!("<NextContinuationToken>{}</NextContinuationToken>", names[LISTED_MAX - 1]));
        }
        format!("<ListBucketResult>{}</ListBucketResult>", entries.concat())
    }

    fn get(&mut self, role: Role, key: &str, range: Option<&str>) -> Response {
        let Some(object) = self.objects.get(key) else { return StatusCode::NOT_FOUND.into_response() };
        let read_bytes = &mut self.usage[role as usize].read_bytes;
        let Some((first, last)) = range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-')) else {
            *read_bytes += object.len() as u64;
            return object.clone().into_response();
        };
        let part = object.slice(number(first)..=number(last));
        *read_bytes += part.len() as u64;
        let range = format!("bytes {first}-{last}/{}", object.len());
        (StatusCode::PARTIAL_CONTENT, [("content-range", range)], part).into_response()
    }

    fn change(&mut self, method: &Method, key: &str, query: &BTreeMap<&str, &str>, body: &[u8]) -> &'static str {
        let key = key.to_owned();
        let body = Bytes::copy_from_slice(body);
        match (method.as_str(), query.contains_key("uploadId")) {
            ("PUT", false) => drop(self.objects.insert(key, body)),
            ("PUT", true) => drop(self.uploads.entry(key).or_default().insert(number(query["partNumber"]), body)),
            ("DELETE", false) => drop(self.objects.remove(&key)),
            ("DELETE", true) => drop(self.uploads.remove(&key)),
            (_, false) => {
                return "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>";
            }
            (_, true) => {
                let parts = Vec::from_iter(self.uploads.remove(&key).unwrap_or_default().into_values());
                self.objects.insert(key, parts.concat().into());
                return "<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>";
            }
        }
        ""
    }
}

fn number(text: &str) -> usize {
    text.parse().expect("the client sends a number")
}
