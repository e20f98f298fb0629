//! `/v1/txn`: applies several operations on one keyspace atomically.

use crate::Front;
use crate::api::by_name::on_keyspace;
use crate::api::error::{ApiResult, condition_response};
use crate::api::rows;
use crate::range_token::RANGE_CHANGED;
use crate::serve::extract::{DEADLINE, RawBody};
use crate::serve::response_budget::BudgetedText;
use crate::serve::route::{Route, route};
use crate::txn_ops::{self, OpBody};
use axum::extract::State;
use axum::http::StatusCode;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;
use shkv_client::WrittenRow;
use shkv_client::connection::{Op, RequestOptions, StoredRow};
use shkv_proto::ShardId;
use shkv_proto::limits::BATCH_OPS_MAX;
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_proto::message::Failure;
use std::collections::BTreeMap;

/// The path of transactions.
pub(super) const PATH: &str = "/v1/txn";

pub(super) const ROUTES: &[Route] = &[
    route!(Native, POST, PATH, Rows, transact)
        .doc("Runs a transaction: applies several operations to rows of one keyspace atomically", &[200, 400, 404, 408, 409, 412, 413, 501, 503, 507])
        .headers(&[DEADLINE])
        .body(r#"{"keyspace?":"default","ops":[{"op":"put|delete|check|read|add|append","key?":"a","*value?":"1","by?":1,"range?":"shkvr1.ZGVmYXVsdA.AWEBAWIAAAA",
            "key_b64??":"YQ==","value_b64??":"MQ==","ttl?":"60s","if_absent?":true,"if_present??":true,"if_version??":7,
            "*if_value??":"1","if_value_b64??":"MQ=="}]}"#)
        .response(r#"{"removed":0,"revisions":{},"rows":[null],"written":[{"key?":"a","key_b64?":"/w==","version":null,"sum?":1,"length?":1}]}"#),
];

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TxnBody {
    keyspace: Option<String>,
    ops: Vec<OpBody>,
}

async fn transact(State(front): State<Front>, options: RequestOptions, raw: RawBody) -> ApiResult {
    // `shkv txn` accepts a list of operations without an object around it; so does this route.
    let is_list = raw.bytes.trim_ascii_start().starts_with(b"[");
    let txn = if is_list { TxnBody { keyspace: None, ops: raw.any_json()? } } else { raw.any_json()? };
    if txn.ops.is_empty() || txn.ops.len() > BATCH_OPS_MAX {
        return Err(format!("invalid number of operations: {}; expected 1 to {BATCH_OPS_MAX}", txn.ops.len()).into());
    }
    let name = txn.keyspace.as_deref().unwrap_or(DEFAULT_KEYSPACE);
    let ops = txn_ops::convert(txn.ops, name)?;
    let options = raw.extend_deadline(options);
    let (store, ops) = (&front.store, &ops);
    let batch = |keyspace, options| async move {
        let done = store.batch(keyspace, ops, &options).await?;
        Ok((store.written_rows(keyspace, ops, &done), done))
    };
    let (written, done) = match on_keyspace(store, name, &options, batch).await {
        Err(Failure::Condition { operation, .. }) if matches!(ops.get(operation as usize), Some(Op::CheckRange(_))) => {
            return Ok(condition_response(operation, None, &format!("operation {operation}: {RANGE_CHANGED}")));
        }
        result => result?,
    };
    let results = ops.iter().filter(|op| op.is_read()).zip(done.rows);
    let reads = results.filter(|(op, _)| !op.is_write()).map(|(op, row)| (op.key(), row));
    let text = front.response_budget.text().for_completed_write(!written.is_empty());
    Ok(write_outcome(text, &done.revisions, done.removed, reads, &written)?.answer(StatusCode::OK))
}

/// Writes the response body. Drops each row after it is written, to limit memory usage.
fn write_outcome<'a>(
    mut text: BudgetedText,
    revisions: &[(ShardId, u64)],
    removed: u32,
    rows: impl Iterator<Item = (&'a Bytes, Option<StoredRow>)>,
    written: &[WrittenRow],
) -> Result<BudgetedText, Failure> {
    let revisions: BTreeMap<String, u64> =
        revisions.iter().map(|(shard, revision)| (shard.0.to_string(), *revision)).collect();
    text.push(&format!("{{\"removed\":{removed},\"revisions\":{},\"rows\":[", json!(revisions)))?;
    for (at, (key, row)) in rows.enumerate() {
        if at > 0 {
            text.push(",")?;
        }
        text.json(&row.as_ref().map(|row| rows::RowJson::new(key, Some(&row.value), row.version)))?;
    }
    text.push("],\"written\":[")?;
    for (at, row) in written.iter().enumerate() {
        if at > 0 {
            text.push(",")?;
        }
        text.json(&rows::RowJson::written(row))?;
    }
    text.push("]}")?;
    Ok(text)
}
