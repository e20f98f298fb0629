//! The routes of the batch proxy, an older system: `/set`, `/fetch` and `/query`. Keys and values are items with an encoding, string or
//! binary.
//!
//! Items are equal if both encoding and data are. `/set` writes as many pairs as possible, and returns the keys of the pairs that
//! failed. `/fetch` and `/query` fail if a row cannot be read.

use crate::api::rows::{CONCURRENT_ROWS_MAX, read_in_order};
use crate::serve::extract::JsonBody;
use crate::serve::response::{ErrorFormat, json_answer};
use crate::serve::response_budget::{BudgetedText, ResponseBudget};
use crate::serve::route::{Route, route};
use crate::serve::stream::{self, Pages};
use crate::{Front, SetShape};
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use shkv_client::Check;
use shkv_client::connection::{Op, RequestOptions, add_failure};
use shkv_client::store::Store;
use shkv_proto::limits::{KEY_BYTES_MAX, PAGE_BYTES_DEFAULT, REPLICAS_MAX};
use shkv_proto::merge::Page;
use shkv_proto::message::{Failure, Scan};
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Number of rows, and their bytes, at which a batch of `/set` is full.
const BATCH_ROWS: usize = 1_000;
const BATCH_BYTES: usize = 256 << 10;
/// The keyspace of the rows.
const KEYSPACE: &str = "items";
/// Its number of shards when it is created.
const SHARDS: u32 = 8;
/// Its replication factor.
const REPLICAS: u32 = 3;
const _: () = assert!(REPLICAS <= REPLICAS_MAX);

const STATUSES: &[u16] = &[200, 206, 400, 408, 409, 413, 503, 507];
/// Rows of the batch proxy. The `value` of a missing key is an empty object.
const PAIRS: &str =
    r#"[{"key":{"encoding":"string|binary","data":"k"},"value":{"encoding?":"string|binary","data?":"01"}}]"#;

/// The routes. `serve::cross_origin` checks which origins may use them.
pub(super) const ROUTES: &[Route] = &[
    route!(BatchProxy, PUT, "/set", Rows, set)
        .doc("Inserts or updates pairs", STATUSES)
        .body(r#"[{"key":{"encoding":"string|binary","data":"k"},"value":{"encoding":"string|binary","data":"01"}}]"#)
        .response(r#"{"keys_added":1,"keys_failed":[{"encoding":"string|binary","data":"k"}]}"#),
    route!(BatchProxy, OPTIONS, "/set", Nothing, preflight),
    route!(BatchProxy, POST, "/fetch", Rows, fetch)
        .doc("The pairs of these keys", STATUSES)
        .body(r#"[{"encoding":"string|binary","data":"k"}]"#)
        .response(PAIRS),
    route!(BatchProxy, GET, "/fetch", Rows, fetch_all).doc("All pairs", STATUSES).response(PAIRS),
    route!(BatchProxy, OPTIONS, "/fetch", Nothing, preflight),
    route!(BatchProxy, POST, "/query", Rows, query)
        .doc("Which of these keys exist", STATUSES)
        .body(r#"[{"encoding":"string|binary","data":"k"}]"#)
        .response(r#"[{"key":{"encoding":"string|binary","data":"k"},"value":true}]"#),
    route!(BatchProxy, OPTIONS, "/query", Nothing, preflight),
];

async fn preflight() -> Response {
    let mut answer = crate::serve::response::empty_answer(StatusCode::NO_CONTENT);
    let all = HeaderValue::from_static("GET, POST, PUT, OPTIONS");
    answer.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_METHODS, all);
    answer.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("*"));
    answer
}

// ---------------------------------------------------------------------------------------------- items

/// A key or a value.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct Item {
    encoding: String,
    data: String,
}

#[derive(Clone, Debug, Deserialize)]
struct Pair {
    key: Item,
    value: Item,
}

/// A requested key, either the item itself or an object with the item as `key`.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged, expecting = "expected an object with `encoding` and `data`, or with such an object as `key`")]
enum RequestedKey {
    Wrapped { key: Item },
    Plain(Item),
}

impl RequestedKey {
    fn item(self) -> Item {
        match self {
            Self::Wrapped { key } | Self::Plain(key) => key,
        }
    }
}

impl Item {
    /// Returns the letter for the encoding; `None` if that is unknown.
    fn letter(&self) -> Option<u8> {
        match self.encoding.as_str() {
            "string" => Some(b's'),
            "binary" => Some(b'b'),
            _ => None,
        }
    }

    /// Returns the item as the key or value of a row: its letter, then the data.
    fn stored(&self) -> Option<Vec<u8>> {
        Some([&[self.letter()?], self.data.as_bytes()].concat())
    }

    fn of(stored: &[u8]) -> Option<Self> {
        let (letter, data) = stored.split_first()?;
        let encoding = match letter {
            b's' => "string",
            b'b' => "binary",
            _ => return None,
        };
        Some(Self { encoding: encoding.to_owned(), data: std::str::from_utf8(data).ok()?.to_owned() })
    }
}

fn bad_request(text: &str) -> Response {
    ErrorFormat::Batch.error(StatusCode::BAD_REQUEST, &format!("Bad request: {text}"))
}

/// Parses the elements of an array. The error names the first invalid element.
fn elements<T: serde::de::DeserializeOwned>(body: Value) -> Result<Vec<T>, String> {
    let Value::Array(all) = body else { return Err("the body is not an array".into()) };
    let read = |(at, one)| serde_json::from_value(one).map_err(|error| format!("element {at}: {error}"));
    all.into_iter().enumerate().map(read).collect()
}

/// Returns the keyspace, and creates it if it does not exist.
async fn keyspace(store: &Store, options: &RequestOptions) -> Result<KeyspaceId, Failure> {
    store.ensure_hashed(KEYSPACE, SHARDS, REPLICAS, options).await
}

// ---------------------------------------------------------------------------------------------- set

async fn set(
    State(front): State<Front>,
    options: RequestOptions,
    JsonBody(body, _permits): JsonBody<Value>,
) -> Response {
    let pairs: Vec<Pair> = match elements(body) {
        Ok(pairs) => pairs,
        Err(text) => return bad_request(&text),
    };
    // If a key occurs in several valid pairs, only the last one is written, and its result counts for all of them.
    let mut rows: BTreeMap<Vec<u8>, Bytes> = BTreeMap::new();
    for pair in &pairs {
        if let (Some(key), Some(value)) = (pair.key.stored(), pair.value.stored())
            && key.len() <= KEY_BYTES_MAX
        {
            rows.insert(key, value.into());
        }
    }
    let keyspace = match keyspace(&front.store, &options).await {
        Ok(keyspace) => keyspace,
        Err(failure) => return ErrorFormat::Batch.failure(&failure),
    };
    let (failed_keys, result) = put_all(&front.store, keyspace, rows, &options).await;
    let is_added = |pair: &Pair| {
        pair.value.letter().is_some()
            && pair.key.stored().is_some_and(|key| key.len() <= KEY_BYTES_MAX && !failed_keys.contains(&key[..]))
    };
    let failed: Vec<&Item> = pairs.iter().filter(|pair| !is_added(pair)).map(|pair| &pair.key).collect();
    let count = pairs.len() - failed.len();
    if let (Err(failure), 0) = (&result, count) {
        return ErrorFormat::Batch.failure(failure);
    }
    let status = if failed.is_empty() { StatusCode::OK } else { StatusCode::PARTIAL_CONTENT };
    let report = json!({"keys_added": count, "keys_failed": failed});
    match front.dialects.set {
        SetShape::Object => json_answer(status, &report),
        SetShape::Array => json_answer(status, &[report]),
    }
}

/// Writes as many rows as possible, in batches of one shard. Returns the keys of the others, and why they have failed.
async fn put_all(
    store: &Store,
    keyspace: KeyspaceId,
    rows: BTreeMap<Vec<u8>, Bytes>,
    options: &RequestOptions,
) -> (BTreeSet<Bytes>, Result<(), Failure>) {
    let routes = store.routes();
    let mut open: BTreeMap<Option<ShardId>, (Vec<Op>, usize)> = BTreeMap::new();
    let mut unsent = Vec::new();
    for (key, value) in rows {
        let (ops, bytes) = open.entry(routes.shard_of(keyspace, &key).map(|shard| shard.id)).or_default();
        *bytes += key.len() + value.len();
        ops.push(Op::Put { key: key.into(), value, condition: Check::Always });
        if ops.len() >= BATCH_ROWS || *bytes >= BATCH_BYTES {
            unsent.push(std::mem::take(ops));
            *bytes = 0;
        }
    }
    unsent.extend(open.into_values().map(|(ops, _)| ops).filter(|ops| !ops.is_empty()));
    let (mut failed_keys, mut result) = (BTreeSet::new(), Ok(()));
    let mut writing = FuturesUnordered::new();
    loop {
        while writing.len() < CONCURRENT_ROWS_MAX
            && let Some(ops) = unsent.pop()
        {
            writing.push(async move { (store.batch(keyspace, &ops, options).await, ops) });
        }
        match writing.next().await {
            None => return (failed_keys, result),
            Some((Ok(_), _)) => {}
            // The refusal may concern only some of the rows.
            Some((Err(Failure::Refusal { .. }), ops)) if ops.len() > 1 => {
                unsent.extend(ops.into_iter().map(|op| vec![op]));
            }
            Some((Err(failure), ops)) => {
                failed_keys.extend(ops.iter().map(|op| op.key().clone()));
                add_failure(&mut result, failure);
            }
        }
    }
}

// ---------------------------------------------------------------------------------------------- fetch and query

/// Reads the rows of `items` in parallel, and converts their values with `read`. Calls `add_pair` with each item in order and its converted
/// value, or `None` if the row does not exist.
async fn look_up<T: Send + 'static>(
    front: &Front,
    items: &[Item],
    options: &RequestOptions,
    read: impl Fn(&ResponseBudget, Bytes) -> Result<T, Failure> + Copy + Send + Sync,
    mut add_pair: impl FnMut(&Item, Option<T>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let Some(keyspace) = front.store.find_keyspace(KEYSPACE, options).await? else {
        return items.iter().try_for_each(|item| add_pair(item, None));
    };
    let keys = items.iter().map(|item| (item, item.stored().filter(|key| key.len() <= KEY_BYTES_MAX)));
    let budget = front.response_budget.clone();
    read_in_order(&front.store, keyspace, keys, options, move |row| read(&budget, row.value), add_pair).await
}

fn requested_items(body: Value) -> Result<Vec<Item>, String> {
    Ok(elements::<RequestedKey>(body)?.into_iter().map(RequestedKey::item).collect())
}

async fn fetch(
    State(front): State<Front>,
    options: RequestOptions,
    JsonBody(body, _permits): JsonBody<Value>,
) -> Response {
    let items = match requested_items(body) {
        Ok(items) => items,
        Err(text) => return bad_request(&text),
    };
    let (mut list, mut is_complete) = (JsonArray::new(&front.response_budget), true);
    let add_pair = |key: &Item, value: Option<Bytes>| {
        let (element, exists) = pair_json(key, value);
        is_complete &= exists;
        list.add(&element)
    };
    match look_up(&front, &items, &options, ResponseBudget::attach, add_pair).await {
        Err(Failure::Busy { .. }) => {
            drop(list); // frees its memory, because the complete response may not fit into the budget
            let answer = fetch_in_pages(&front, items, &options).await;
            answer.unwrap_or_else(|failure| ErrorFormat::Batch.failure(&failure))
        }
        done => list.answer(done, is_complete),
    }
}

/// Returns the pair as JSON, and whether the row exists.
fn pair_json(key: &Item, value: Option<Bytes>) -> (Value, bool) {
    let value = value.and_then(|value| Item::of(&value));
    let exists = value.is_some();
    (json!({"key": key, "value": value.map_or_else(|| json!({}), |value| json!(value))}), exists)
}

/// Reads the rows twice: first to determine the status and the page sizes, then to send them page by page.
async fn fetch_in_pages(front: &Front, items: Vec<Item>, options: &RequestOptions) -> Result<Response, Failure> {
    let (mut ends, mut at, mut bytes, mut is_complete) = (Vec::new(), 0, 0, true);
    let measure = |_: &ResponseBudget, value: Bytes| Ok((value.len(), Item::of(&value).is_some()));
    let add_pair = |key: &Item, found: Option<(usize, bool)>| {
        let (value_bytes, exists) = found.unwrap_or_default();
        is_complete &= exists;
        at += 1;
        bytes += key.data.len() + value_bytes;
        if bytes >= PAGE_BYTES_DEFAULT {
            ends.push(at);
            bytes = 0;
        }
        Ok(())
    };
    look_up(front, &items, options, measure, add_pair).await?;
    if ends.last() != Some(&items.len()) {
        ends.push(items.len());
    }
    let pairs = FetchPages { front: front.clone(), items: items.into(), ends: ends.into(), page: 0 };
    stream::paged(front, status_of(is_complete), pairs, options).await
}

/// The remaining pages of a response to `POST /fetch`.
struct FetchPages {
    front: Front,
    items: Arc<[Item]>,
    /// The index after the last item of each page.
    ends: Arc<[usize]>,
    page: usize,
}

impl Pages for FetchPages {
    type Error = Failure;

    async fn page(&self, options: &RequestOptions) -> Result<(Bytes, Option<Self>), Failure> {
        let (from, to) = (self.page.checked_sub(1).map_or(0, |before| self.ends[before]), self.ends[self.page]);
        let mut text = String::new();
        let add_pair = |key: &Item, value: Option<Bytes>| {
            text.push(if text.is_empty() && from == 0 { '[' } else { ',' });
            text.push_str(&pair_json(key, value).0.to_string());
            Ok(())
        };
        look_up(&self.front, &self.items[from..to], options, |_, value| Ok(value), add_pair).await?;
        if to == self.items.len() {
            text.push_str(if to == 0 { "[]" } else { "]" });
            return Ok((text.into(), None));
        }
        let (front, items, ends) = (self.front.clone(), self.items.clone(), self.ends.clone());
        Ok((text.into(), Some(Self { front, items, ends, page: self.page + 1 })))
    }
}

fn status_of(is_complete: bool) -> StatusCode {
    if is_complete { StatusCode::OK } else { StatusCode::PARTIAL_CONTENT }
}

async fn query(
    State(front): State<Front>,
    options: RequestOptions,
    JsonBody(body, _permits): JsonBody<Value>,
) -> Response {
    let items = match requested_items(body) {
        Ok(items) => items,
        Err(text) => return bad_request(&text),
    };
    let mut list = JsonArray::new(&front.response_budget);
    let add_pair = |key: &Item, found: Option<bool>| list.add(&json!({"key": key, "value": found == Some(true)}));
    let done = look_up(&front, &items, &options, |_, value| Ok(Item::of(&value).is_some()), add_pair).await;
    list.answer(done, items.iter().all(|item| item.stored().is_some()))
}

/// A JSON array that is written element by element.
struct JsonArray(BudgetedText);

impl JsonArray {
    fn new(budget: &ResponseBudget) -> Self {
        Self(budget.text())
    }

    fn add(&mut self, element: &Value) -> Result<(), Failure> {
        self.0.push(if self.0.is_empty() { "[" } else { "," })?;
        self.0.json(element)
    }

    fn answer(mut self, done: Result<(), Failure>, is_complete: bool) -> Response {
        let end = if self.0.is_empty() { "[]" } else { "]" };
        match done.and_then(|()| self.0.push(end)) {
            Ok(()) => self.0.answer(status_of(is_complete)),
            Err(failure) => ErrorFormat::Batch.failure(&failure),
        }
    }
}

// ---------------------------------------------------------------------------------------------- fetch all

async fn fetch_all(State(front): State<Front>, options: RequestOptions) -> Response {
    let keyspace = match front.store.find_keyspace(KEYSPACE, &options).await {
        Ok(Some(keyspace)) => keyspace,
        Ok(None) => return json_answer(StatusCode::OK, &json!([])),
        Err(failure) => return ErrorFormat::Batch.failure(&failure),
    };
    let pairs = FetchAllPages { store: front.store.clone(), scan: Scan::range(keyspace, vec![], None), separator: "[" };
    let answer = stream::paged(&front, StatusCode::OK, pairs, &options).await;
    answer.unwrap_or_else(|failure| ErrorFormat::Batch.failure(&failure))
}

/// The remaining pages of a response to `GET /fetch`.
struct FetchAllPages {
    store: Store,
    scan: Scan,
    /// The text before the next pair.
    separator: &'static str,
}

impl Pages for FetchAllPages {
    type Error = Failure;

    async fn page(&self, options: &RequestOptions) -> Result<(Bytes, Option<Self>), Failure> {
        let Page { rows, next, .. } = self.store.scan(&self.scan, None::<ShardId>, options).await?;
        let (mut text, mut separator) = (String::new(), self.separator);
        for row in &rows {
            let (Some(key), Some(value)) = (Item::of(&row.key), Item::of(&row.value)) else { continue };
            text.push_str(separator);
            text.push_str(&json!({"key": key, "value": value}).to_string());
            separator = ",";
        }
        if next.is_none() {
            text.push_str(if separator == "[" { "[]" } else { "]" });
        }
        let rest = |next| Self { store: self.store.clone(), scan: self.scan.resumed(next), separator };
        Ok((text.into(), next.map(rest)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(encoding: &str, data: &str) -> Item {
        Item { encoding: encoding.into(), data: data.into() }
    }

    #[test]
    fn items_differ_by_encoding_and_data() {
        for one in [item("string", "1"), item("binary", "1"), item("string", ""), item("binary", "not bits")] {
            assert_eq!(Item::of(&one.stored().unwrap()), Some(one));
        }
        assert_ne!(item("string", "1").stored(), item("binary", "1").stored());
        assert_eq!(item("hex", "1").stored(), None);
        assert_eq!(Item::of(b""), None);
        assert_eq!(Item::of(b"x1"), None);
    }

    #[test]
    fn requested_keys_parse_in_both_forms() {
        let both = json!([{"encoding": "string", "data": "a"}, {"key": {"encoding": "string", "data": "a"}}]);
        assert_eq!(requested_items(both), Ok(vec![item("string", "a"), item("string", "a")]));
        for bad in [json!({}), json!([1]), json!([{"data": "a"}]), json!("x")] {
            assert!(requested_items(bad.clone()).is_err(), "{bad}");
        }
    }
}
