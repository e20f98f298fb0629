//! `/v1/watch/{keyspace}`: streams the changes of a range as lines of JSON or server-sent events.
//!
//! The id of each server-sent event is a causal token that includes the event. A browser's `EventSource` reconnects automatically and sends
//! the last id, from which the watch resumes. It reconnects only after a response with status 200, so temporary failures are sent with 200.

use crate::Front;
use crate::api::error::ApiResult;
use crate::api::health::NO_CLUSTER_YET;
use crate::api::kv::check_length;
use crate::api::rows::{flag, range_of, row_json};
use crate::serve::extract::{DEADLINE, Query, name_in};
use crate::serve::response::ErrorFormat;
use crate::serve::route::{Route, route};
use crate::serve::stream::{self, ChunkSender};
use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Map, Value, json};
use shkv_client::change_stream::{Change, Event, Origin, Span, Watch};
use shkv_client::collections::whole::Root;
use shkv_client::connection::{Connection, RequestOptions};
use shkv_net::access::AccessCheck;
use shkv_net::task::boxed;
use shkv_proto::ShardId;
use shkv_proto::keys::bound_after;
use shkv_proto::message::{Failure, RefusalCode};
use shkv_proto::token;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::time::Duration;
use tokio::time::{timeout, timeout_at};

/// Interval of marks while nothing changes. They update the client's token, and detect closed connections.
const MARK_EVERY: Duration = Duration::from_secs(15);
/// Size at which buffered events are sent, even if more are available.
const CHUNK_BYTES: usize = 32 << 10;
/// Size above which the watches that are sending a value share its JSON.
const SHARED_VALUE_BYTES: usize = 8 << 10;
/// The field in an event's text that such a value replaces. Quotes in a key are escaped, so none contains this.
const EMPTY_VALUE: &str = r#""value":"""#;
/// Delay after which a browser reconnects, in milliseconds. An election takes about this long.
const RECONNECT_MS: u32 = 1_000;
/// Maximum size of the error body that is copied into the comment of an event stream when a watch cannot start.
const FAILURE_BYTES_MAX: usize = 4 << 10;
/// The header with the last event id that browsers send when they reconnect.
const LAST_EVENT_ID: &str = "last-event-id";

pub(super) const ROUTES: &[Route] = &[
    route!(Native, GET, "/v1/watch/{keyspace}", Rows, watch)
        .before_cluster_found(before_cluster_found)
        .doc("Streams the changes of a range, as lines of JSON or as server-sent events", &[200, 400, 404, 410, 503])
        .query(&["key", "prefix", "start", "end", "initial", "from"])
        .headers(&[LAST_EVENT_ID, DEADLINE])
        .response(r#"{"op":"put|delete|ready|reset|mark","key?":"a","key_b64?":"/w==","value?":"1","value_b64?":"/w==","version?":7,"txn?":"1-4-2","token?":"shkv1.1:7"}"#),
];

/// The format of the stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StreamFormat {
    /// One JSON object per line.
    Lines,
    /// Server-sent events, as defined by the HTML standard.
    Events,
}

impl StreamFormat {
    fn of(headers: &HeaderMap) -> Self {
        let accepts = headers.get_all(header::ACCEPT).iter().filter_map(|accept| accept.to_str().ok());
        let is_wanted =
            accepts.flat_map(|accept| accept.split(',')).any(|kind| kind.trim().starts_with("text/event-stream"));
        if is_wanted { Self::Events } else { Self::Lines }
    }

    fn content_type(self) -> HeaderValue {
        HeaderValue::from_static(match self {
            Self::Lines => "application/x-ndjson",
            Self::Events => "text/event-stream",
        })
    }

    /// Returns a response in this format.
    fn response(self, body: Body) -> Response {
        let mut answer = Response::new(body);
        let headers = answer.headers_mut();
        headers.insert(header::CONTENT_TYPE, self.content_type());
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no")); // nginx would buffer events
        answer
    }

    /// Returns the token from which a client can resume after the last event of a watch, or `None` if it cannot resume there.
    ///
    /// A watch cannot be resumed while it is still sending the existing rows. Server-sent events then carry an empty token. A browser that
    /// reconnects with this token receives a reset and all rows again, because rows that it already has may have been deleted.
    fn token(self, watch: &Watch<Connection>) -> Option<String> {
        let empty = || (self == Self::Events && watch.expects_rows()).then(|| token::PREFIX.to_owned());
        watch.positions().map(token_text).or_else(empty)
    }

    /// Appends an event, with the token that resumes after it if `token` is set. JSON escapes line breaks, so the contents of a row cannot
    /// end a line or an event.
    fn write(self, text: &mut String, event: Event, token: Option<String>) {
        let (name, mut object) = match event {
            Event::Change(change) => ("change", object_of(&change)),
            Event::Ready => ("ready", Map::from_iter([("op".to_owned(), json!("ready"))])),
            Event::Reset => ("reset", Map::from_iter([("op".to_owned(), json!("reset"))])),
        };
        match self {
            Self::Lines => {
                if let Some(token) = token {
                    object.insert("token".into(), json!(token));
                }
                let _ = writeln!(text, "{}", Value::Object(object)); // writing to a string does not fail
            }
            Self::Events => {
                if name != "change" {
                    let _ = writeln!(text, "event: {name}");
                }
                if let Some(token) = token {
                    let _ = writeln!(text, "id: {token}");
                }
                let _ = writeln!(text, "data: {}\n", Value::Object(object));
            }
        }
    }

    /// Appends a mark, which carries the current token while nothing changes. Browsers store the id without notifying the page.
    fn write_mark(self, text: &mut String, token: Option<String>) {
        let _ = match (self, token) {
            (Self::Lines, Some(token)) => writeln!(text, "{}", json!({"op": "mark", "token": token})),
            (Self::Lines, None) => writeln!(text, "{}", json!({"op": "mark"})),
            (Self::Events, Some(token)) => writeln!(text, "id: {token}\n"),
            (Self::Events, None) => writeln!(text, ":\n"),
        };
    }
}

fn object_of(change: &Change) -> Map<String, Value> {
    let is_value_omitted = change.value.as_ref().and_then(Root::of).is_some();
    let mut object = row_json(&change.key, change.value.as_deref().filter(|_| !is_value_omitted), change.version);
    if is_value_omitted {
        object.insert("value_omitted".into(), json!(true));
    }
    object.insert("op".into(), json!(if change.value.is_some() { "put" } else { "delete" }));
    if let Some(txn) = change.txn {
        object.insert("txn".into(), json!(txn.to_string()));
    }
    object
}

/// Takes a large value out of an event, and leaves an empty one.
fn take_large_value(event: &mut Event) -> Option<Bytes> {
    let Event::Change(Change { value: Some(value), .. }) = event else { return None };
    (value.len() > SHARED_VALUE_BYTES && Root::of(value).is_none()).then(|| std::mem::take(value))
}

/// Returns the name and the JSON of the field with a value.
fn value_field(value: &Bytes) -> Vec<u8> {
    let Ok(text) = str::from_utf8(value) else {
        return format!("\"value_b64\":\"{}\"", Base64Display::new(value, &STANDARD)).into_bytes();
    };
    let mut field = Vec::from("\"value\":");
    serde_json::to_writer(&mut field, text).expect("text has a JSON form");
    field
}

/// Formats a token in the form of the client library. Includes shards without writes: if a reshard replaces them, a watch that resumes must
/// read their later changes, too.
fn token_text(positions: &BTreeMap<ShardId, u64>) -> String {
    positions.iter().fold(token::PREFIX.to_owned(), |mut text, (shard, revision)| {
        let _ = write!(text, ".{shard}:{revision}");
        text
    })
}

fn parse_request(uri: &Uri, mut query: Query, headers: &HeaderMap) -> Result<(String, Span, Origin), String> {
    let keyspace = name_in(uri, "the keyspace")?;
    if query.0.contains_key("cursor") {
        return Err("unknown query parameter \"cursor\": to resume a watch, send its token as from".into());
    }
    let initial = flag(&mut query, "initial")?;
    let from = query.take("from");
    let key = query.take("key");
    let range = range_of(&mut query, false)?;
    query.finish()?;
    let span = match key {
        None => Span { start: range.start, end: range.end },
        Some(_) if !range.start.is_empty() || range.end.is_some() => {
            return Err("key names a single row and cannot be combined with prefix, start or end".into());
        }
        Some(key) if key.is_empty() => return Err("key is empty; it must have at least one byte".into()),
        Some(key) => {
            check_length(&key)?;
            Span { end: Some(bound_after(&key, false)), start: key }
        }
    };
    let last = headers.get(LAST_EVENT_ID).map(|id| id.as_bytes().to_vec()).filter(|id| !id.is_empty());
    let positions = last.or(from).map(|text| {
        let text = String::from_utf8_lossy(&text).into_owned();
        let positions = token::parse(&text).filter(|_| !text.trim().is_empty());
        positions.ok_or_else(|| {
            format!("invalid token {text:?}: expected the token of an earlier event, such as shkv1.1:40.2:7")
        })
    });
    Ok((keyspace, span, Origin { positions: positions.transpose()?, initial }))
}

async fn watch(
    State(front): State<Front>,
    uri: Uri,
    headers: HeaderMap,
    query: Query,
    options: RequestOptions,
) -> Response {
    let format = StreamFormat::of(&headers);
    let answer = open(front, &uri, &headers, query, options, format).await.into_response();
    if format == StreamFormat::Lines || answer.status() != StatusCode::SERVICE_UNAVAILABLE {
        return answer;
    }
    let failure = to_bytes(answer.into_body(), FAILURE_BYTES_MAX).await.unwrap_or_default(); // one line of JSON
    reconnect_later(&String::from_utf8_lossy(&failure))
}

/// Returns an event stream that contains only the reason why a watch cannot start now. Browsers reconnect after it.
fn reconnect_later(reason: &str) -> Response {
    StreamFormat::Events.response(format!(": {reason}\nretry: {RECONNECT_MS}\n\n").into())
}

/// Returns the response to a browser's watch before the balancer has found its cluster, or `None` for other requests.
fn before_cluster_found(headers: &HeaderMap) -> Option<Response> {
    (StreamFormat::of(headers) == StreamFormat::Events).then(|| reconnect_later(NO_CLUSTER_YET))
}

/// Starts a watch, and returns the response that streams its events.
async fn open(
    front: Front,
    uri: &Uri,
    headers: &HeaderMap,
    query: Query,
    options: RequestOptions,
    format: StreamFormat,
) -> ApiResult {
    let (name, span, from) = parse_request(uri, query, headers)?;
    let keyspace = front.store.keyspace(&name, &options).await?;
    let routes = front.store.routes();
    options.caller.check_range(routes.map(), keyspace, &span.start, span.end.as_deref())?;
    let keyring = front.store.process().keyring.clone();
    let access_check = keyring.map(|keyring| keyring.access_check(options.caller.clone()));
    let (store, caller, range) = (front.store.clone(), options.caller.clone(), span.clone());
    // After a swap the rows have another name, with other rights. The client reconnects to the rows that have the name now.
    let is_allowed = move || {
        let routes = store.routes();
        access_check.as_ref().is_none_or(AccessCheck::is_valid)
            && routes.map().keyspaces.iter().all(|info| info.id != keyspace || info.name == name)
            && caller.check_range(routes.map(), keyspace, &range.start, range.end.as_deref()).is_ok()
    };
    let Some(charge) = front.watches.try_acquire(1) else {
        let text =
            format!("this member has its limit of {} watches: use another, or fewer watches", front.watches.limit());
        return Ok(ErrorFormat::Own.error(StatusCode::SERVICE_UNAVAILABLE, &text));
    };
    let mut watch = front.store.watch(keyspace, span, from).hiding_pages(options.hides_pages);
    // Waits for the first event before the response starts, so that an error can still set the status.
    let first = match timeout_at(options.deadline, Box::pin(watch.next())).await {
        Ok(Ok(first)) => first,
        Ok(Err(failure @ Failure::Refusal { code: RefusalCode::Forgotten, .. })) => {
            return Ok(ErrorFormat::Own.error(StatusCode::GONE, &failure.to_string()));
        }
        Ok(Err(failure)) => return Err(failure.into()),
        Err(_) => return Ok(ErrorFormat::Own.error(StatusCode::SERVICE_UNAVAILABLE, "no response before the deadline")),
    };
    let (chunks, body) = stream::body();
    let tasks = front.store.process().tasks.clone();
    tasks.spawn(boxed(async move {
        let _charge = charge;
        write(&front, watch, first, format, &chunks, is_allowed).await;
    }));
    Ok(format.response(body))
}

/// Sends events until the client disconnects, its access token no longer allows the watch, the keyspace is swapped, the balancer stops, or the watch fails. A failure
/// only closes the connection; the client receives the error when it reconnects.
async fn write(
    front: &Front,
    mut watch: Watch<Connection>,
    first: Event,
    format: StreamFormat,
    chunks: &ChunkSender,
    is_allowed: impl Fn() -> bool,
) {
    let stop = front.store.process().stop.clone();
    let mut map = front.store.balancer().subscribe();
    let mut next = Some(first);
    while is_allowed() {
        let mut text = String::new();
        while let Some(mut event) = next.take() {
            let large_value = take_large_value(&mut event);
            format.write(&mut text, event, format.token(&watch));
            if let Some(value) = large_value {
                let at = text.rfind(EMPTY_VALUE).expect("the event has an empty value");
                let rest = text.split_off(at).split_off(EMPTY_VALUE.len());
                let expected_bytes = value.len();
                let field = tokio::select! { // `get` is cancel-safe
                    biased;
                    () = stop.cancelled() => return,
                    () = chunks.closed() => return,
                    field = Box::pin(front.watched_values.get(value, expected_bytes, value_field)) => field,
                };
                let start = std::mem::replace(&mut text, rest);
                if chunks.send(Ok(start.into())).await.is_err() || chunks.send(Ok(field)).await.is_err() {
                    return;
                }
            } else if text.len() < CHUNK_BYTES {
                next = timeout(Duration::ZERO, watch.next()).await.ok().and_then(Result::ok); // only events that are ready
            }
        }
        if text.is_empty() {
            format.write_mark(&mut text, format.token(&watch));
        }
        if chunks.send(Ok(text.into())).await.is_err() {
            return;
        }
        next = tokio::select! { // `Watch::next` is cancel-safe
            biased;
            () = stop.cancelled() => return,
            () = chunks.closed() => return,
            () = async { while is_allowed() { map.changed().await } } => return,
            next = timeout(MARK_EVERY, watch.next()) => match next {
                Ok(Ok(event)) => Some(event),
                Ok(Err(failure @ Failure::Refusal { .. })) => {
                    tracing::debug!(%failure, "a watch has ended");
                    let _ = chunks.send(Err(io::Error::other(failure.to_string()))).await; // fails if the client has disconnected
                    return;
                }
                Ok(Err(_)) | Err(_) => None,
            },
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(key: &'static [u8], value: Option<&'static [u8]>) -> Event {
        Event::Change(Change {
            key: key.into(),
            value: value.map(Bytes::from_static),
            version: 7,
            txn: None,
            is_expired: false,
        })
    }

    #[test]
    fn row_contents_cannot_end_an_event() {
        let write = |form: StreamFormat, event| {
            let mut text = String::new();
            form.write(&mut text, event, Some("shkv1.1:7".into()));
            text
        };
        let odd = || change(b"a\n\ndata: x\r\0", Some(b"\xff\n"));
        assert_eq!(
            write(StreamFormat::Events, odd()),
            "id: shkv1.1:7\ndata: {\"key\":\"a\\n\\ndata: x\\r\\u0000\",\"op\":\"put\",\"value_b64\":\"/wo=\",\"version\":7}\n\n"
        );
        let line = write(StreamFormat::Lines, odd());
        assert!(line.ends_with("}\n") && line.matches('\n').count() == 1, "{line}");
        assert_eq!(
            write(StreamFormat::Lines, change(b"a", None)),
            "{\"key\":\"a\",\"op\":\"delete\",\"token\":\"shkv1.1:7\",\"version\":7}\n"
        );
        assert_eq!(
            write(StreamFormat::Events, Event::Ready),
            "event: ready\nid: shkv1.1:7\ndata: {\"op\":\"ready\"}\n\n"
        );
    }

    #[test]
    fn watch_parses_range_and_origin() {
        let parse = |query: &str, last: Option<&'static str>| {
            let mut headers = HeaderMap::new();
            last.map(|last| headers.insert(LAST_EVENT_ID, HeaderValue::from_static(last)));
            parse_request(&"/v1/watch/a%20b".parse().unwrap(), Query::parse(query).unwrap(), &headers)
        };
        let (keyspace, span, from) = parse("prefix=ab&initial", None).unwrap();
        assert_eq!((&keyspace[..], span), ("a b", Span { start: b"ab".to_vec(), end: Some(b"ac".to_vec()) }));
        assert_eq!(from, Origin { positions: None, initial: true });
        assert_eq!(parse("key=k", None).unwrap().1.only_key(), Some(&b"k"[..]));
        let positions = |at| Some(BTreeMap::from([(ShardId(1), at)]));
        assert_eq!(parse("from=shkv1.1:4", None).unwrap().2.positions, positions(4));
        assert_eq!(
            parse("from=1:4", Some("shkv1.1:9")).unwrap().2.positions,
            positions(9),
            "the header overrides from"
        );
        assert_eq!(parse("", Some("shkv1")).unwrap().2.positions, Some(BTreeMap::new()));
        for bad in ["from=", "from=x", "key=", "key=a&prefix=b", "initial=2", "cursor=YQ", "limit=1"] {
            assert!(parse(bad, None).is_err(), "{bad}");
        }
    }

    #[test]
    fn token_includes_shards_without_writes() {
        let positions = BTreeMap::from([(ShardId(1), 0), (ShardId(2), 7)]);
        assert_eq!(token_text(&positions), "shkv1.1:0.2:7");
        assert_eq!(token::parse("shkv1.1:0.2:7"), Some(positions));
    }
}
