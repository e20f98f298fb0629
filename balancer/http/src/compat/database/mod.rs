//! The routes of the sharded database. This file has the reads and writes over all shards, which the balancer of the original system
//! handles. [`servers`] changes servers and shards. [`tables`] handles requests for a single shard, which the original storage servers
//! handle.
//!
//! A write is one transaction over all its rows and shards.

pub(crate) mod catalog;
pub(crate) mod catalog_reads;
mod range_stream;
pub(crate) mod recovery;
mod servers;
mod tables;

use crate::Front;
use crate::compat::{READ_STATUSES, ROW_STATUSES};
use crate::serve::extract::RawBody;
use crate::serve::response::{ErrorFormat, empty_answer, json_answer};
use crate::serve::route::{Route, route};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use catalog::Catalog;
use serde::Serialize;
use serde::ser::SerializeMap;
use serde_json::{Value, json};
use shkv_client::Check;
use shkv_client::connection::{Op, RequestOptions};
use shkv_client::store::Store;
use shkv_client::table::rows::{self, ID_MAX, Row, RowWrite, RowsError, Schema};
use shkv_proto::limits::BATCH_OPS_MAX;
use shkv_proto::message::{Condition, Failure, RefusalCode};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of attempts of a request when the database is reconfigured concurrently.
const ATTEMPTS_MAX: u32 = 3;
/// Maximum number of attempts of a partial update when the row is changed concurrently.
const UPDATE_ATTEMPTS_MAX: u32 = 20;
/// The key column, if the schema has it. Otherwise the first column is the key.
const KEY_COLUMN: &str = "Stud_id";

/// Statuses of a request that writes rows. 500 means that it was rolled back.
const WRITES: &[u16] = &[200, 400, 404, 408, 409, 413, 500, 503, 507];
/// Statuses of a request that changes shards.
const CHANGES: &[u16] = &[200, 400, 408, 409, 413, 503, 507];
/// A request body with a range of ids.
const RANGE: &str = r#"{"shard?":"sh1","Stud_id":{"low":0,"high":9}}"#;

/// The routes except `/add` and `/rm`, which are shared with the load balancer.
pub(super) const ROUTES: &[Route] = &[
    route!(Database, POST, "/init", Admin, servers::init)
        .doc("Configures the database, and drops its earlier rows", CHANGES)
        .body(r#"{"N?":1,"schema":{"columns":["Stud_id","Stud_name","Stud_marks"],"dtypes":["Number|String|Float","String","String"]},"shards":[{"Stud_id_low":0,"Shard_id":"sh1","Shard_size":4096}],"servers?":{"Server0":["sh1"]}}"#),
    route!(Database, GET, "/status", Token, servers::status)
        .doc("Schema, shards and servers", READ_STATUSES)
        .response("{}"),
    route!(Database, POST, "/read", Rows, read)
        .doc("Rows of a range, over its shards or of one shard", ROW_STATUSES)
        .body(RANGE)
        .response(r#"{"data":[{}],"status":"success"}"#),
    route!(Database, GET, "/read", Rows, read)
        .doc("The same as POST", ROW_STATUSES)
        .body(RANGE)
        .response(r#"{"data":[{}],"status":"success"}"#),
    route!(Database, POST, "/write", Rows, write)
        .doc("Writes rows in one transaction", WRITES)
        .body(r#"{"shard?":"sh1","curr_idx?":0,"data":[{"Stud_id":1,"Stud_name":"A","Stud_marks":9}]}"#),
    route!(Database, PUT, "/update", Rows, update)
        .doc("Changes a row", WRITES)
        .body(r#"{"shard?":"sh1","Stud_id":1,"data":{"Stud_id?":1,"Stud_name?":"A","Stud_marks?":9}}"#),
    route!(Database, DELETE, "/del", Rows, remove_row)
        .doc("Removes a row", WRITES)
        .body(r#"{"shard?":"sh1","Stud_id":1}"#),
    route!(Database, POST, "/del", Rows, tables::remove_by_post)
        .doc("Removes a row of a shard, at a server", &[200, 400, 404, 405, 408, 409, 413, 500, 503, 507])
        .body(r#"{"shard":"sh1","Stud_id":1}"#),
    route!(Database, GET, "/test", Token, ||async{json_answer(StatusCode::OK,&"Test successful")})
        .doc("Checks that the server responds", &[200])
        .response(r#""Test successful""#),
    route!(Database, GET, "/favicon.ico", Token, ||async{empty_answer(StatusCode::NO_CONTENT)})
        .doc("Returns an empty response for browsers", &[204])
        .response(""),
    route!(Database, POST, "/config", Admin, tables::config)
        .doc("Configures shards of a server", CHANGES)
        .body(r#"{"schema":{"columns":["Stud_id","Stud_name","Stud_marks"],"dtypes":["Number|String|Float","String","String"]},"shards":["sh1"]}"#),
    route!(Database, GET, "/copy", Rows, tables::copy)
        .doc("All rows of shards of a server", ROW_STATUSES)
        .body(r#"{"shards":["sh1"]}"#)
        .response(r#"{"status":"success"}"#),
    route!(Database, POST, "/copy", Rows, tables::copy)
        .doc("The same as GET", ROW_STATUSES)
        .body(r#"{"shards":["sh1"]}"#)
        .response(r#"{"status":"success"}"#),
    route!(Database, POST, "/autopopulate", Admin, tables::autopopulate)
        .doc("Writes five example rows with ids up to 100 to the shard sh1", &[200, 400])
        .response("null"),
];

/// Handles `POST /add` with servers or shards.
pub(crate) async fn add(front: &Front, body: Value, _: &RequestOptions) -> Response {
    Box::pin(servers::add(front, body)).await.unwrap_or_else(DatabaseError::response)
}

/// Handles `DELETE /rm` with servers.
pub(crate) async fn remove(front: &Front, body: Value, _: &RequestOptions) -> Response {
    Box::pin(servers::remove(front, body)).await.unwrap_or_else(DatabaseError::response)
}

/// The error of a request.
#[derive(Debug)]
pub(crate) enum DatabaseError {
    /// An error response with this status and message.
    Response(StatusCode, String),
    /// A failure of the store.
    Store(Failure),
}

impl From<Failure> for DatabaseError {
    fn from(failure: Failure) -> Self {
        Self::Store(failure)
    }
}

impl From<RowsError> for DatabaseError {
    fn from(error: RowsError) -> Self {
        let status = match error {
            RowsError::Stored(_) => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::BAD_REQUEST,
        };
        Self::Response(status, format!("<Error> {error}"))
    }
}

impl DatabaseError {
    /// Returns an error for an invalid request.
    pub(crate) fn bad(text: impl Into<String>) -> Self {
        Self::Response(StatusCode::BAD_REQUEST, text.into())
    }

    pub(crate) fn response(self) -> Response {
        match self {
            Self::Response(status, text) => ErrorFormat::Status.error(status, &text),
            // Aborted after conflicts with other transactions. The original API has the status 500 for a rollback.
            Self::Store(failure @ Failure::Aborted { .. }) => {
                let text = format!("<Error> rolled back, nothing was written: {failure}");
                ErrorFormat::Status.error(StatusCode::INTERNAL_SERVER_ERROR, &text)
            }
            Self::Store(failure) => ErrorFormat::Status.failure(&failure),
        }
    }

    fn is_reconfigured(&self) -> bool {
        matches!(self, Self::Store(Failure::Refusal { code: RefusalCode::UnknownKeyspace, .. }))
    }
}

/// The result of a handler.
pub(crate) type HandlerResult = Result<Response, DatabaseError>;

/// Parses the body as JSON.
pub(crate) fn body_of(raw: &RawBody) -> Result<Value, DatabaseError> {
    raw.json().map_err(DatabaseError::bad)
}

/// Returns the schema, or an error if no database is configured.
pub(crate) fn schema_of(catalog: &Catalog) -> Result<&Schema, DatabaseError> {
    catalog.schema.as_ref().ok_or_else(|| DatabaseError::bad("<Error> no database is configured: POST /init first"))
}

/// Runs `work` with the catalog and the request body. Retries if the database was reconfigured concurrently.
async fn with_catalog<'a, F>(
    front: &'a Front,
    options: &'a RequestOptions,
    raw: &'a RawBody,
    work: impl Fn(Arc<Catalog>, Value) -> F,
) -> Response
where
    F: Future<Output = HandlerResult>,
{
    for tries in 1.. {
        let body = match body_of(raw) {
            Ok(body) => body,
            Err(error) => return error.response(),
        };
        let done = match front.catalogs.read(&front.store, options).await {
            Ok(catalog) => work(catalog, body).await,
            Err(failure) => Err(failure.into()),
        };
        match done {
            Ok(answer) => return answer,
            Err(error) if error.is_reconfigured() && tries < ATTEMPTS_MAX => {}
            Err(error) => return error.response(),
        }
    }
    ErrorFormat::Status.error(StatusCode::SERVICE_UNAVAILABLE, "<Error> the database is being configured again")
}

// ---------------------------------------------------------------------------------------------- values and rows

/// Converts a JSON value to a column's value.
fn value_of(value: Value) -> Result<rows::Value, String> {
    match value {
        Value::String(text) => Ok(rows::Value::Text(text)),
        Value::Number(number) => match (number.as_i64(), number.as_f64()) {
            (Some(n), _) => Ok(rows::Value::Integer(n)),
            (None, Some(n)) if !number.is_u64() => Ok(rows::Value::Float(n)),
            _ => Err(format!("{number} is too large")),
        },
        other => Err(format!("{other} is neither a string nor a number")),
    }
}

/// Converts a JSON object to a row.
pub(crate) fn row_of(schema: &Schema, value: Value) -> Result<Row, String> {
    let Value::Object(fields) = value else { return Err("it is not an object".into()) };
    let mut named = BTreeMap::new();
    for (column, value) in fields {
        let value = value_of(value).map_err(|reason| format!("{column}: {reason}"))?;
        named.insert(column, value);
    }
    schema.row(named).map_err(|error| error.to_string())
}

/// Parses the rows in `data`. The error names the first invalid row.
pub(crate) fn rows_of(schema: &Schema, body: &mut Value) -> Result<Vec<Row>, DatabaseError> {
    let rows = match body.get_mut("data").map(Value::take) {
        Some(Value::Array(rows)) => rows,
        Some(_) => return Err(DatabaseError::bad("<Error> data must be a list of rows")),
        None if body.get(schema.key()).is_some() => vec![body.take()], // the body itself is a single row
        None => return Err(DatabaseError::bad("<Error> data is missing")),
    };
    if rows.len() > BATCH_OPS_MAX {
        let text = format!("<Error> {} rows are too many for one write; the limit is {BATCH_OPS_MAX}", rows.len());
        return Err(DatabaseError::bad(text));
    }
    let row =
        |(at, value)| row_of(schema, value).map_err(|error| DatabaseError::bad(format!("<Error> row {at}: {error}")));
    rows.into_iter().enumerate().map(row).collect()
}

/// Returns the id in a request.
pub(crate) fn id_in(schema: &Schema, body: &Value) -> Result<u64, DatabaseError> {
    let column = schema.key();
    let value = body.get(column).ok_or_else(|| DatabaseError::bad(format!("<Error> {column} is missing")))?;
    let id = value_of(value.clone()).and_then(|value| value.as_id());
    id.map_err(|error| DatabaseError::bad(format!("<Error> {column}: {error}")))
}

/// Returns the range of ids in a request, both ends inclusive.
pub(crate) fn range_in(schema: &Schema, body: &Value) -> Result<(u64, u64), DatabaseError> {
    let column = schema.key();
    let range = body.get(column).ok_or_else(|| DatabaseError::bad(format!("<Error> {column} is missing")))?;
    let end = |name: &str| {
        let value =
            range.get(name).ok_or_else(|| DatabaseError::bad(format!("<Error> {column}: {name} is missing")))?;
        let id = value_of(value.clone()).and_then(|value| value.as_id());
        id.map_err(|error| DatabaseError::bad(format!("<Error> {column}: {name}: {error}")))
    };
    let (low, high) = (end("low")?, end("high")?);
    if low > high {
        return Err(DatabaseError::bad(format!("<Error> {column}: low {low} is above high {high}")));
    }
    Ok((low, high.min(ID_MAX - 1)))
}

/// Parses the schema in a request.
pub(crate) fn schema_in(body: &Value) -> Result<Schema, DatabaseError> {
    let schema = body.get("schema").ok_or_else(|| DatabaseError::bad("<Error> schema is missing"))?;
    let list = |name: &str| {
        let texts = schema.get(name).and_then(Value::as_array);
        let texts = texts.and_then(|texts| texts.iter().map(|text| text.as_str().map(str::to_owned)).collect());
        texts.ok_or_else(|| DatabaseError::bad(format!("<Error> schema: {name} must be a list of strings")))
    };
    let columns: Vec<String> = list("columns")?;
    let dtypes: Vec<String> = list("dtypes")?;
    let dtype = |name: &String| {
        let parsed = serde_json::from_value(Value::String(name.clone()));
        parsed.map_err(|_| {
            DatabaseError::bad(format!("<Error> schema: invalid dtype {name}; expected Number, String or Float"))
        })
    };
    let dtypes = dtypes.iter().map(dtype).collect::<Result<_, _>>()?;
    let first = columns.first().cloned().unwrap_or_default();
    let key = columns.iter().find(|column| *column == KEY_COLUMN).cloned().unwrap_or(first);
    Ok(Schema::new(columns, dtypes, &key)?)
}

/// Serializes a row with its columns in the order of the schema.
pub(crate) struct RowJson<'a>(pub(crate) &'a Schema, pub(crate) Row);

impl Serialize for RowJson<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.1.values().len()))?;
        for (column, value) in self.0.columns().iter().zip(self.1.values()) {
            map.serialize_entry(column, value)?;
        }
        map.end()
    }
}

// ---------------------------------------------------------------------------------------------- operations

fn op_of(write: RowWrite) -> Op {
    let key = Bytes::copy_from_slice(&write.key);
    let condition = match write.condition {
        Condition::Absent => Check::Absent,
        Condition::Present => Check::Present,
        Condition::Version(version) => Check::Version(version),
        Condition::Always | Condition::Value(_) => Check::Always,
    };
    match write.value {
        Some(value) => Op::Put { key, value: Bytes::from(value), condition },
        None => Op::Delete { key, condition },
    }
}

/// Inserts rows atomically, in one or more shards.
pub(crate) async fn insert(
    store: &Store,
    keyspace: &str,
    schema: &Schema,
    writes: Vec<RowWrite>,
    options: &RequestOptions,
) -> Result<(), DatabaseError> {
    if writes.is_empty() {
        return Ok(());
    }
    let keyspace = store.keyspace(keyspace, options).await?;
    let ops: Vec<Op> = writes.into_iter().map(op_of).collect();
    match store.batch(keyspace, &ops, options).await {
        Ok(_) => Ok(()),
        Err(Failure::Condition { operation, .. }) => {
            let id = ops.get(operation as usize).and_then(|op| rows::id_of(op.key())).unwrap_or_default();
            let text = format!("<Error> {} {id} exists already; nothing was written", schema.key());
            Err(DatabaseError::Response(StatusCode::CONFLICT, text))
        }
        Err(failure) => Err(failure.into()),
    }
}

fn no_such_row() -> DatabaseError {
    DatabaseError::Response(StatusCode::NOT_FOUND, "Student ID not found".into())
}

/// Updates an existing row. `data` in the body has some or all of its columns.
pub(crate) async fn change(
    store: &Store,
    keyspace: &str,
    schema: &Schema,
    id: u64,
    body: &mut Value,
    options: &RequestOptions,
) -> Result<(), DatabaseError> {
    let Some(Value::Object(data)) = body.get_mut("data").map(Value::take) else {
        return Err(DatabaseError::bad("<Error> data must be an object"));
    };
    let mut updated = BTreeMap::new();
    for (column, value) in data {
        if !schema.columns().contains(&column) {
            return Err(DatabaseError::bad(format!("<Error> data: {column} is no column")));
        }
        let value = value_of(value).map_err(|error| DatabaseError::bad(format!("<Error> data: {column}: {error}")))?;
        updated.insert(column, value);
    }
    let key = schema.key().to_owned();
    if updated.get(&key).is_some_and(|value| value.as_id() != Ok(id)) {
        return Err(DatabaseError::bad(format!("<Error> data: {key} is not {id}: a row keeps its id")));
    }
    updated.insert(key, rows::Value::Integer(id as i64));
    let keyspace = store.keyspace(keyspace, options).await?;
    if updated.len() == schema.columns().len() {
        let write = rows::update(schema, &schema.row(updated)?);
        let value = Bytes::from(write.value.unwrap_or_default());
        return match store.put(keyspace, &write.key, value, write.condition, options).await {
            Ok(_) => Ok(()),
            Err(Failure::Condition { .. }) => Err(no_such_row()),
            Err(failure) => Err(failure.into()),
        };
    }
    for _ in 0..UPDATE_ATTEMPTS_MAX {
        let found = store.get(keyspace, &rows::key_of(id), options).await?.row.ok_or_else(no_such_row)?;
        let mut named = schema.decode(&found.value)?.named(schema);
        named.extend(updated.clone());
        let value = Bytes::from(schema.encode(&schema.row(named)?));
        let condition = Condition::Version(found.version);
        match store.put(keyspace, &rows::key_of(id), value, condition, options).await {
            Ok(_) => return Ok(()),
            Err(Failure::Condition { .. }) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    Err(Failure::aborted("other updates of the row were faster").into())
}

/// Deletes an existing row.
pub(crate) async fn delete_row(
    store: &Store,
    keyspace: &str,
    id: u64,
    options: &RequestOptions,
) -> Result<(), DatabaseError> {
    let keyspace = store.keyspace(keyspace, options).await?;
    let write = rows::removal(id);
    match store.delete(keyspace, &write.key, write.condition, options).await {
        Ok(_) => Ok(()),
        Err(Failure::Condition { .. }) => Err(no_such_row()),
        Err(failure) => Err(failure.into()),
    }
}

// ---------------------------------------------------------------------------------------------- handlers

/// Returns the keyspace and the schema of the database.
fn database(catalog: &Catalog) -> Result<(&str, &Schema), DatabaseError> {
    let schema = schema_of(catalog)?;
    let keyspace = catalog.keyspace.as_deref();
    Ok((keyspace.ok_or_else(|| DatabaseError::bad("<Error> no database is configured: POST /init first"))?, schema))
}

async fn read(State(front): State<Front>, options: RequestOptions, raw: RawBody) -> Response {
    let (front, options) = (&front, &options);
    Box::pin(with_catalog(front, options, &raw, move |catalog, body| async move {
        if body.get("shard").is_some() {
            return tables::read(front, &catalog, &body, options).await;
        }
        let (keyspace, schema) = database(&catalog)?;
        let (low, high) = range_in(schema, &body)?;
        let touched: Vec<_> = catalog.shards.touched(low, high).collect();
        let queried: Vec<&str> = touched.iter().map(|(shard, ..)| &shard.name[..]).collect();
        // Reads one range, from the first touched shard to the last. Ids outside of it do not belong to the database.
        let ids = touched.first().zip(touched.last()).map_or((1, 0), |((_, low, _), (.., high))| (*low, *high));
        let before = format!("{{\"shards_queried\":{},\"data\":[", json!(queried));
        let rows = range_stream::IdRange::new(front, keyspace, ids, before, options).await?;
        range_stream::respond(front, &catalog, vec![rows], "],\"status\":\"success\"}", options).await
    }))
    .await
}

/// Response body of a write.
#[derive(Serialize)]
struct WriteBody {
    message: String,
    status: &'static str,
}

async fn write(State(front): State<Front>, options: RequestOptions, raw: RawBody) -> Response {
    let (front, options) = (&front, &options);
    Box::pin(with_catalog(front, options, &raw, move |catalog, mut body| async move {
        if body.get("shard").is_some() {
            return tables::write(front, &catalog, &mut body, options).await;
        }
        let (keyspace, schema) = database(&catalog)?;
        let rows = rows_of(schema, &mut body)?;
        let writes = rows::inserts(schema, Some(&catalog.shards), &rows)?;
        insert(&front.store, keyspace, schema, writes, options).await?;
        let message = format!("{} Data entries added", rows.len());
        Ok(json_answer(StatusCode::OK, &WriteBody { message, status: "success" }))
    }))
    .await
}

async fn update(State(front): State<Front>, options: RequestOptions, raw: RawBody) -> Response {
    let (front, options) = (&front, &options);
    Box::pin(with_catalog(front, options, &raw, move |catalog, mut body| async move {
        if body.get("shard").is_some() {
            return tables::update(front, &catalog, &mut body, options).await;
        }
        let (keyspace, schema) = database(&catalog)?;
        let id = id_in(schema, &body)?;
        catalog.shards.holding(id).ok_or_else(no_such_row)?;
        change(&front.store, keyspace, schema, id, &mut body, options).await?;
        let message = format!("Data entry for {}: {id} updated", schema.key());
        Ok(json_answer(StatusCode::OK, &json!({"message": message, "status": "success"})))
    }))
    .await
}

async fn remove_row(State(front): State<Front>, options: RequestOptions, raw: RawBody) -> Response {
    let (front, options) = (&front, &options);
    Box::pin(with_catalog(front, options, &raw, move |catalog, body| async move {
        if body.get("shard").is_some() {
            return tables::remove(front, &catalog, &body, options).await;
        }
        let (keyspace, schema) = database(&catalog)?;
        let id = id_in(schema, &body)?;
        catalog.shards.holding(id).ok_or_else(no_such_row)?;
        delete_row(&front.store, keyspace, id, options).await?;
        let message = format!("Data entry with {}:{id} removed from all replicas", schema.key());
        Ok(json_answer(StatusCode::OK, &json!({"message": message, "status": "success"})))
    }))
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::header;

    #[test]
    fn only_rollback_returns_500() {
        let answer = |failure: Failure| {
            let answer = DatabaseError::from(failure).response();
            (answer.status(), answer.headers().contains_key(header::RETRY_AFTER))
        };
        let aborted = Failure::aborted("others were faster");
        assert_eq!(answer(aborted), (StatusCode::INTERNAL_SERVER_ERROR, false));
        assert_eq!(answer(Failure::unknown("lost")), (StatusCode::SERVICE_UNAVAILABLE, true));
        let busy = Failure::Busy { retry_after_ms: 100, text: "no leader".into() };
        assert_eq!(answer(busy), (StatusCode::SERVICE_UNAVAILABLE, true));
    }
}
