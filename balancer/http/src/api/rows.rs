//! `/v1/kv/{keyspace}`: lists rows of a range or with given keys, and deletes ranges.

use crate::Front;
use crate::api::by_name::{again_if_replaced, on_keyspace};
use crate::api::cursor::{Cursor, keyspace_for};
use crate::api::error::ApiResult;
use crate::api::kv::{check_length, parse_path};
use crate::long_read::ResponseSnapshot;
use crate::range_token;
use crate::serve::extract::{CONSISTENCY, DEADLINE, Query};
use crate::serve::response::json_answer;
use crate::serve::route::{Route, route};
use crate::serve::stream;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Serialize;
use serde_json::{Map, Value, json};
use shkv_client::collections::display::ShownItems;
use shkv_client::connection::{ATOMIC_RANGE_BYTES_MAX, FirstRows, RequestOptions, RowRead, StoredRow};
use shkv_client::store::Store;
use shkv_client::{KeyRange, RangeCheck, WrittenRow};
use shkv_net::agreed_time;
use shkv_proto::KeyspaceId;
use shkv_proto::keys::prefix_end;
use shkv_proto::limits::{KEY_BYTES_MAX, PAGE_BYTES_DEFAULT, PAGE_ROWS_MAX, RANGE_ROWS_MAX};
use shkv_proto::merge::Page;
use shkv_proto::message::{Failure, Scan};
use std::sync::Arc;

/// Maximum number of rows that one request reads or writes concurrently.
pub(crate) const CONCURRENT_ROWS_MAX: usize = 64;
/// Maximum number of rows in a list if the request has no `limit`.
const LIMIT_DEFAULT: u64 = 1_000;
/// Usual size of the JSON of a row besides its key and value.
const ROW_SYNTAX_BYTES: usize = 48;
/// Maximum number of items that are returned of a collection.
const ITEMS_MAX: usize = 1_000;

pub(super) const ROUTES: &[Route] = &[
    route!(Native, GET, "/v1/kv/{keyspace}", Rows, list)
        .alias("/v1/kv/{keyspace}/")
        .doc(
            "Lists rows in key order, with a cursor for the next page. With `key` parameters, reads only those rows; \
             `items` then replaces the value of a Redis collection by its first items, and `preview` cuts values \
             to this many bytes",
            &[200, 400, 404, 410, 503],
        )
        .query(&["key", "prefix", "start", "end", "limit", "reverse", "keys_only", "cursor", "expiry", "items", "preview", "check", "snapshot"])
        .headers(&[CONSISTENCY, DEADLINE])
        .response(
            r#"{"rows":[{"key?":"a","key_b64?":"/w==","value?":"1","value_b64?":"/w==","value_bytes?":1,"version":7,"shkv_ttl_ms?":60000,"collection?":{"type":"hash|set|zset|list|stream","count":1,"items":[[null]]}}],"cursor":null,"range?":"shkvr1.ZGVmYXVsdA.AWEBAWIAAAA"}"#,
        ),
    route!(Native, DELETE, "/v1/kv/{keyspace}", Rows, remove)
        .alias("/v1/kv/{keyspace}/")
        .doc(
            "Deletes the rows of a range. If it stops early, returns a cursor from which to continue",
            &[200, 400, 404, 410, 503],
        )
        .query(&["prefix", "start", "end", "all", "dry_run", "cursor"])
        .headers(&[DEADLINE])
        .response(r#"{"removed":2000,"would_remove?":0,"cursor":null}"#),
];

/// A row as JSON. Keys and values that are not UTF-8 are encoded in base64.
#[derive(Debug, Default, Serialize)]
pub(crate) struct RowJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_b64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    length: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sum: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
    version: Option<u64>,
}

impl<'a> RowJson<'a> {
    /// `value` is `None` if only keys were requested.
    pub(crate) fn new(key: &'a [u8], value: Option<&'a [u8]>, version: u64) -> Self {
        let encode = |bytes| {
            str::from_utf8(bytes).map_or_else(|_| (None, Some(STANDARD.encode(bytes))), |text| (Some(text), None))
        };
        let ((key, key_b64), (value, value_b64)) = (encode(key), value.map(encode).unwrap_or_default());
        Self { key, key_b64, value, value_b64, version: Some(version), ..Self::default() }
    }

    /// Returns the result of a transaction's write.
    pub(super) fn written(row: &'a WrittenRow) -> Self {
        Self { version: row.version, sum: row.sum, length: row.length, ..Self::new(&row.key, None, 0) }
    }
}

/// Returns a row as an object that can get further fields.
pub(crate) fn row_json(key: &[u8], value: Option<&[u8]>, version: u64) -> Map<String, Value> {
    let Value::Object(object) = json!(RowJson::new(key, value, version)) else { unreachable!("a struct is an object") };
    object
}

// ---------------------------------------------------------------------------------------------- parameters

/// Returns whether a boolean parameter is set. A parameter without a value is `true`.
///
/// # Errors
/// A message for the client if the value is not a boolean.
pub(crate) fn flag(query: &mut Query, name: &str) -> Result<bool, String> {
    let Some(text) = query.take(name) else { return Ok(false) };
    match &text.to_ascii_lowercase()[..] {
        b"false" | b"0" => Ok(false),
        b"" | b"true" | b"1" => Ok(true),
        _ => Err(format!("invalid {name}: {:?}; expected true or false", String::from_utf8_lossy(&text))),
    }
}

/// Returns the range that the query selects. With a cursor, returns only the remaining part of the range. The caller sets the keyspace.
///
/// # Errors
/// A message for the client if a parameter is invalid.
pub(crate) fn range_of(query: &mut Query, reverse: bool) -> Result<Scan, String> {
    let prefix = query.take("prefix").unwrap_or_default();
    let mut start = query.take("start").unwrap_or_default().max(prefix.clone());
    let mut end = query.take("end").filter(|end| !end.is_empty());
    if let Some(bound) = prefix_end(&prefix) {
        end = Some(end.map_or(bound.clone(), |end| end.min(bound)));
    }
    if let Some(Cursor { key: at, .. }) = Cursor::of(query)? {
        if reverse {
            end = Some(end.map_or(at.clone(), |end| end.min(at)));
        } else {
            start = start.max(at);
        }
    }
    query.take("cursor");
    if [Some(&start), end.as_ref()].into_iter().flatten().any(|bound| bound.len() > KEY_BYTES_MAX + 1) {
        return Err(format!("a bound is longer than the limit of keys, {KEY_BYTES_MAX} bytes"));
    }
    Ok(Scan { reverse, bytes_max: PAGE_BYTES_DEFAULT as u32, ..Scan::range(KeyspaceId::SYSTEM, start, end) })
}

pub(super) fn is_empty(range: &Scan) -> bool {
    range.end.as_ref().is_some_and(|end| *end <= range.start)
}

/// The state of a list that is being sent.
#[derive(Clone, Debug)]
struct ListState {
    scan: Scan,
    limit: u64,
    /// The name of the keyspace, if the response must have a range for transactions.
    checked_in: Option<String>,
    /// Whether the start of the JSON text was written.
    is_started: bool,
    /// Whether a row was written.
    has_rows: bool,
}

fn parse_list(mut query: Query, keyspace: &str) -> Result<ListState, String> {
    let limit = query.parsed("limit")?.unwrap_or(LIMIT_DEFAULT);
    let reverse = flag(&mut query, "reverse")?;
    let keys_only = flag(&mut query, "keys_only")?;
    let checked_in = flag(&mut query, "check")?.then(|| keyspace.to_owned());
    let scan = Scan { keys_only, ..range_of(&mut query, reverse)? };
    query.finish()?;
    if limit == 0 {
        return Err("limit must be at least 1".into());
    }
    if checked_in.is_some() && limit > RANGE_ROWS_MAX as u64 {
        return Err(format!("limit is {limit}; a transaction can check at most {RANGE_ROWS_MAX} rows"));
    }
    Ok(ListState { scan, limit, checked_in, is_started: false, has_rows: false })
}

/// Checks the `key` parameters of a request. They cannot be combined with the parameters of a range.
fn check_keys(keys: &[Vec<u8>], other_parameters: Query) -> Result<(), String> {
    if let Some(other) = other_parameters.0.into_keys().next() {
        return Err(format!("key names single rows and cannot be combined with {other:?}"));
    }
    if keys.iter().any(Vec::is_empty) {
        return Err("a key is empty; it must have at least one byte".into());
    }
    keys.iter().try_for_each(|key| check_length(key))
}

/// Returns the range to delete, and whether its rows are only counted. Refuses an empty bound, which is most likely an unset variable in a
/// script and would delete all rows.
fn parse_removal(mut query: Query) -> Result<(Scan, bool), String> {
    let bounds = ["prefix", "start", "end"].map(|name| (name, query.0.get(name).map(Vec::is_empty)));
    if let Some((name, _)) = bounds.iter().find(|(_, is_empty)| *is_empty == Some(true)) {
        return Err(format!("{name} is empty: omit it, or use all to delete all rows of the keyspace"));
    }
    let is_bounded = bounds.iter().any(|(_, bound)| bound.is_some());
    match (flag(&mut query, "all")?, is_bounded) {
        (true, true) => return Err("all cannot be combined with prefix, start or end".into()),
        (false, false) => return Err("no rows are selected: use prefix, start or end, or all for all rows".into()),
        (true, false) | (false, true) => {}
    }
    let only_counts = flag(&mut query, "dry_run")?;
    let range = range_of(&mut query, false)?;
    query.finish()?;
    Ok((range, only_counts))
}

// ---------------------------------------------------------------------------------------------- handlers

async fn list(State(front): State<Front>, uri: Uri, options: RequestOptions) -> ApiResult {
    let (mut query, keys) = Query::with_list(uri.query().unwrap_or_default(), Some("key"))?;
    let (keyspace, _) = parse_path(&uri)?;
    let options = super::snapshots::at_snapshot(query.take("snapshot"), &keyspace, options)?;
    if keys.is_empty() {
        let cursor = Cursor::of(&query)?;
        let state = parse_list(query, &keyspace)?;
        let list = || async {
            let mut state = state.clone();
            state.scan.keyspace = keyspace_for(&front.store, &keyspace, cursor.clone(), &options).await?;
            Ok(list_range(&front, state, &options).await?)
        };
        return again_if_replaced(&front.store, &keyspace, list).await;
    }
    let form = RowForm {
        with_expiry: flag(&mut query, "expiry")?,
        as_items: flag(&mut query, "items")?,
        preview_bytes: query.parsed("preview")?,
    };
    check_keys(&keys, query)?;
    let keys: Vec<Bytes> = keys.into_iter().map(Bytes::from).collect();
    let get = |keyspace, options| get_by_keys(&front, keyspace, &keys, form, options);
    Ok(on_keyspace(&front.store, &keyspace, &options, get).await?)
}

async fn remove(State(front): State<Front>, uri: Uri, query: Query, options: RequestOptions) -> ApiResult {
    let (name, _) = parse_path(&uri)?;
    let cursor = Cursor::of(&query)?;
    let (range, only_counts) = parse_removal(query)?;
    let remove = || async {
        let keyspace = keyspace_for(&front.store, &name, cursor.clone(), &options).await?;
        remove_range(&front, Scan { keyspace, ..range.clone() }, only_counts, &options).await
    };
    again_if_replaced(&front.store, &name, remove).await
}

async fn remove_range(front: &Front, range: Scan, only_counts: bool, options: &RequestOptions) -> ApiResult {
    let keyspace = range.keyspace;
    let removed = if only_counts {
        let rows = if is_empty(&range) { 0 } else { front.store.count(&range, None, options).await? };
        json!({"removed": 0, "would_remove": rows, "cursor": null})
    } else if is_empty(&range) {
        json!({"removed": 0, "cursor": null})
    } else {
        let done = front.store.delete_range(range, options).await?;
        json!({"removed": done.rows, "cursor": done.next.map(|next| Cursor::text(keyspace, &next))})
    };
    Ok(json_answer(StatusCode::OK, &removed))
}

/// Reads rows concurrently, converts each with `convert` as it arrives, and passes the results to `on_result` in the order of `keys`.
///
/// An item of `keys` has a label, which is passed to `on_result` with the result, and the key of the row. The key is `None` if the label
/// does not correspond to a valid key. `on_result` then receives `None`, as for a row that does not exist.
///
/// # Errors
/// The first error of a read, `convert` or `on_result`.
pub(crate) async fn read_in_order<K, T: Send>(
    store: &Store,
    keyspace: KeyspaceId,
    mut keys: impl Iterator<Item = (K, Option<Vec<u8>>)>,
    options: &RequestOptions,
    convert: impl Fn(StoredRow) -> Result<T, Failure> + Sync,
    mut on_result: impl FnMut(K, Option<T>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    loop {
        let (mut labels, mut chunk) = (vec![], vec![]);
        for (label, key) in keys.by_ref().take(CONCURRENT_ROWS_MAX) {
            labels.push((label, key.is_some().then_some(chunk.len())));
            chunk.extend(key.map(Bytes::from));
        }
        if labels.is_empty() {
            return Ok(());
        }
        let mut rows: Vec<Option<T>> = chunk.iter().map(|_| None).collect();
        let mut on_row = |index: usize, read: RowRead| read.row.map(&convert).transpose().map(|row| rows[index] = row);
        store.get_many(keyspace, &chunk, false, options, &mut on_row).await?;
        for (label, index) in labels {
            on_result(label, index.and_then(|index| rows[index].take()))?;
        }
    }
}

/// How the rows of named keys are returned.
#[derive(Clone, Copy, Debug)]
struct RowForm {
    /// Whether a row that expires has its remaining time to live.
    with_expiry: bool,
    /// Whether a Redis collection has its first items instead of its value.
    as_items: bool,
    /// The length to which values are cut. Collections then have no items.
    preview_bytes: Option<usize>,
}

/// Returns a row with the start of its value, and the length of the whole. Only the start of text is text.
fn preview_json(key: &[u8], value: &[u8], version: u64, bytes_max: usize) -> Map<String, Value> {
    let mut object = row_json(key, None, version);
    match str::from_utf8(value) {
        Ok(text) => object.insert("value".into(), json!(text[..text.floor_char_boundary(bytes_max)])),
        Err(_) => object.insert("value_b64".into(), json!(STANDARD.encode(&value[..value.len().min(bytes_max)]))),
    };
    object.insert("value_bytes".into(), json!(value.len()));
    object
}

/// Returns the first items of a value that is a Redis collection. A cell is text, or an object with base64.
fn collection_json(value: &Bytes, items_max: usize) -> Option<Value> {
    let shown = ShownItems::of(value, items_max, agreed_time::now_ms())?;
    let cell =
        |bytes: &Bytes| str::from_utf8(bytes).map_or_else(|_| json!({"b64": STANDARD.encode(bytes)}), Value::from);
    let items: Vec<Vec<Value>> = shown.items.iter().map(|item| item.iter().map(cell).collect()).collect();
    Some(json!({"type": shown.kind.name(), "count": shown.count, "items": items}))
}

/// Returns the rows with these keys, in the order of `keys`. Missing rows are omitted.
async fn get_by_keys(
    front: &Front,
    keyspace: KeyspaceId,
    keys: &[Bytes],
    RowForm { with_expiry, as_items, preview_bytes }: RowForm,
    options: RequestOptions,
) -> Result<Response, Failure> {
    let mut rows = vec![None; keys.len()];
    let mut on_row = |index: usize, read: RowRead| {
        let ttl = read.ttl().filter(|_| with_expiry);
        rows[index] = None; // returns the memory of an outdated row to the budget
        if let Some(row) = read.row {
            rows[index] = Some((front.response_budget.attach(row.value)?, row.version, ttl));
        }
        Ok(())
    };
    front.store.get_many_atomic(keyspace, keys, with_expiry, &options, &mut on_row).await?;
    let mut text = front.response_budget.text();
    text.push("{\"rows\":[")?;
    let mut separator = "";
    for (key, row) in keys.iter().zip(rows) {
        let Some((value, version, ttl)) = row else { continue };
        let collection = as_items.then(|| collection_json(&value, preview_bytes.map_or(ITEMS_MAX, |_| 0))).flatten();
        let mut object = match preview_bytes.filter(|_| collection.is_none()) {
            Some(bytes_max) => preview_json(key, &value, version, bytes_max),
            None => row_json(key, collection.is_none().then_some(&value), version),
        };
        drop(value);
        object.extend(collection.map(|collection| ("collection".to_owned(), collection)));
        object.extend(ttl.map(|ttl| ("shkv_ttl_ms".to_owned(), json!(ttl.as_millis() as u64))));
        text.push(std::mem::replace(&mut separator, ","))?;
        text.json(&object)?;
    }
    text.push(&end_of_list(None, None))?;
    Ok(text.answer(StatusCode::OK))
}

// ---------------------------------------------------------------------------------------------- lists

async fn list_range(front: &Front, state: ListState, options: &RequestOptions) -> Result<Response, Failure> {
    if is_empty(&state.scan) {
        let mut list = json!({"rows": [], "cursor": null});
        if let Some(range) = range_for_check(&state, &[], None) {
            list["range"] = json!(range);
        }
        return Ok(json_answer(StatusCode::OK, &list));
    }
    stream::paged(front, StatusCode::OK, ListPages { store: front.store.clone(), state, snapshot: None }, options).await
}

/// The remaining pages of a list.
struct ListPages {
    store: Store,
    state: ListState,
    snapshot: Option<Arc<ResponseSnapshot>>,
}

impl stream::Pages for ListPages {
    type Error = Failure;

    async fn page(&self, options: &RequestOptions) -> Result<(Bytes, Option<Self>), Failure> {
        let Self { store, state, .. } = self;
        let read_at = |snapshot: &ResponseSnapshot| options.clone().at(snapshot.read);
        let mut snapshot = self.snapshot.clone();
        let mut page = read_page(store, state, &snapshot.as_deref().map_or_else(|| options.clone(), read_at)).await?;
        if page.1.is_some()
            && !state.is_started
            && let Some(taken) = ResponseSnapshot::take(store, state.scan.keyspace, options).await?
        {
            drop(page);
            page = Box::pin(read_page(store, state, &read_at(&taken))).await?;
            snapshot = Some(Arc::new(taken));
        }
        let (text, rest) = page;
        Ok((text, rest.map(|state| Self { store: store.clone(), state, snapshot })))
    }
}

/// Reads a page of a list as JSON text, and returns the state of the rest. The text of the last page closes the JSON.
async fn read_page(
    store: &Store,
    state: &ListState,
    options: &RequestOptions,
) -> Result<(Bytes, Option<ListState>), Failure> {
    let scan = &Scan { rows_max: state.limit.min(PAGE_ROWS_MAX as u64) as u32, ..state.scan.clone() };
    let (rows, mut next, may_continue) = if state.is_started {
        let Page { rows, next, .. } = store.scan(scan, None, options).await?;
        (rows, next, true)
    } else {
        let rows_max = state.limit.min(RANGE_ROWS_MAX as u64) as usize;
        let FirstRows { rows, next, bytes } = store.scan_atomic(scan, rows_max, options).await?;
        // Only a list that is too large to be validated continues in the same response, from a snapshot.
        let is_large = rows.len() >= RANGE_ROWS_MAX || bytes >= ATOMIC_RANGE_BYTES_MAX;
        (rows, next, is_large && state.checked_in.is_none())
    };
    let range = range_for_check(state, &rows, next.as_ref());
    let mut text = Vec::with_capacity(rows.iter().map(|row| row.key.len() + row.value.len() + ROW_SYNTAX_BYTES).sum());
    if !state.is_started {
        text.extend(b"{\"rows\":[");
    }
    for (at, row) in rows.iter().enumerate() {
        if state.has_rows || at > 0 {
            text.push(b',');
        }
        let value = (!scan.keys_only).then_some(&row.value[..]);
        serde_json::to_writer(&mut text, &RowJson::new(&row.key, value, row.version)).expect("a row has a JSON form");
    }
    let rows = rows.len() as u64;
    if next.is_none() || rows >= state.limit || !may_continue {
        let cursor = next.take().map(|next| Cursor::text(scan.keyspace, &next));
        text.extend(end_of_list(cursor.as_deref(), range.as_deref()).into_bytes());
    }
    let rest = next.map(|next| ListState {
        scan: state.scan.clone().resumed(next),
        limit: state.limit - rows,
        checked_in: None,
        is_started: true,
        has_rows: state.has_rows || rows > 0,
    });
    Ok((text.into(), rest))
}

/// Returns the text with which a transaction checks the rows of a list up to the cursor `next`, if the request has `check`.
fn range_for_check(state: &ListState, rows: &[shkv_client::Row], next: Option<&Vec<u8>>) -> Option<String> {
    let name = state.checked_in.as_ref()?;
    let mut check = RangeCheck::new(KeyRange { start: state.scan.start.clone(), end: state.scan.end.clone() });
    rows.iter().for_each(|row| check.add(row));
    if let Some(next) = next {
        check.end_at(next.clone(), state.scan.reverse);
    }
    Some(range_token::encode(name, &check))
}

fn end_of_list(cursor: Option<&str>, range: Option<&str>) -> String {
    let range = range.map(|range| format!(",\"range\":{}", json!(range))).unwrap_or_default();
    format!("],\"cursor\":{}{range}}}", json!(cursor))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(pairs: &[(&str, &str)]) -> Query {
        let pair = |(name, value): &(&str, &str)| ((*name).to_owned(), value.as_bytes().to_vec());
        Query(pairs.iter().map(pair).collect())
    }

    #[test]
    fn prefix_start_and_end_are_combined() {
        let state = parse_list(query(&[("prefix", "ab"), ("start", "abc"), ("end", "b")]), "default").unwrap();
        assert_eq!((&state.scan.start[..], state.scan.end.as_deref()), (&b"abc"[..], Some(&b"ac"[..])));
    }

    #[test]
    fn invalid_list_parameters_are_refused() {
        for bad in
            [("limit", "0"), ("limit", "x"), ("reverse", "2"), ("cursor", "*"), ("cursor", "YWI.x"), ("other", "")]
        {
            assert!(parse_list(query(&[bad]), "default").is_err(), "{bad:?}");
        }
    }

    #[test]
    fn range_delete_requires_bounds() {
        let of = |pairs: &[(&str, &str)]| {
            parse_removal(query(pairs)).map(|(range, counts)| (range.start, range.end, counts))
        };
        assert_eq!(of(&[("prefix", "ab")]), Ok((b"ab".to_vec(), Some(b"ac".to_vec()), false)));
        assert_eq!(of(&[("start", "a"), ("dry_run", "")]), Ok((b"a".to_vec(), None, true)));
        assert_eq!(of(&[("end", "b"), ("cursor", "YWI.1")]), Ok((b"ab".to_vec(), Some(b"b".to_vec()), false)));
        assert_eq!(of(&[("all", "")]), Ok((vec![], None, false)));
        let wrong = [
            &[][..],
            &[("cursor", "YWI.1")],
            &[("prefix", "a"), ("cursor", "null")],
            &[("all", "false")],
            &[("prefix", "")],
            &[("start", "a"), ("end", "")],
            &[("all", ""), ("prefix", "a")],
            &[("prefix", "a"), ("limit", "5")],
        ];
        for pairs in wrong {
            assert!(of(pairs).is_err(), "{pairs:?}");
        }
    }

    #[test]
    fn key_parameter_excludes_others() {
        assert_eq!(check_keys(&[b"a".to_vec()], query(&[])), Ok(()));
        assert!(check_keys(&[b"a".to_vec()], query(&[("limit", "5")])).is_err());
        assert!(check_keys(&[b"a".to_vec(), vec![]], query(&[])).is_err());
        assert!(check_keys(&[vec![7; KEY_BYTES_MAX + 1]], query(&[])).is_err());
    }
}
