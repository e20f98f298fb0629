//! `POST /v1/kv/{keyspace}/{key}`: atomic changes of one row that are computed on the server, such as counters, appends and expiry.

use crate::Front;
use crate::api::by_name::on_keyspace;
use crate::api::error::ApiResult;
use crate::api::kv::{with_token, write_target};
use crate::nullable::Nullable;
use crate::serve::conditions::etag;
use crate::serve::extract::RawBody;
use crate::serve::response::json_answer;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use serde::Deserialize;
use serde_json::{Value, json};
use shkv_client::connection::RequestOptions;
use shkv_proto::message::{ChangeDone, ChangeOp, ExpireIf, Expiry};
use std::time::Duration;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct AtomicOpsBody {
    ops: Vec<AtomicOp>,
}

/// An operation of the request body.
#[derive(Debug, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase", deny_unknown_fields)]
enum AtomicOp {
    Set {
        value: Option<String>,
        value_b64: Option<String>,
    },
    Add {
        by: i64,
    },
    Append {
        value: Option<String>,
        value_b64: Option<String>,
    },
    Remove {},
    Expire {
        ttl: Option<String>,
        at_ms: Option<u64>,
        #[serde(default)]
        only: Nullable<ExpireCondition>,
    },
    Persist {},
    Read {},
}

/// The condition under which `expire` changes the expiry of a row.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ExpireCondition {
    #[default]
    Always,
    Unset,
    Set,
    Later,
    Sooner,
}

impl From<ExpireCondition> for ExpireIf {
    fn from(only: ExpireCondition) -> Self {
        match only {
            ExpireCondition::Always => Self::Always,
            ExpireCondition::Unset => Self::Unset,
            ExpireCondition::Set => Self::Set,
            ExpireCondition::Later => Self::Later,
            ExpireCondition::Sooner => Self::Sooner,
        }
    }
}

fn bytes(value: Option<String>, value_b64: Option<String>) -> Result<Vec<u8>, String> {
    match (value, value_b64) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(b64)) => {
            STANDARD.decode(b64).map_err(|error| format!("has a value_b64 that is not base64: {error}"))
        }
        (None, None) => Err("has no value: add value, or value_b64".into()),
        (Some(_), Some(_)) => Err("has both value and value_b64".into()),
    }
}

impl AtomicOp {
    /// Converts the operation to its wire form, and appends its value, if it has one, to `tail`.
    fn op(self, tail: &mut BytesMut) -> Result<ChangeOp, String> {
        let mut put = |value: Vec<u8>| {
            tail.extend_from_slice(&value);
            value.len() as u32
        };
        Ok(match self {
            Self::Set { value, value_b64 } => ChangeOp::Set { value_bytes: put(bytes(value, value_b64)?) },
            Self::Append { value, value_b64 } => ChangeOp::Append { value_bytes: put(bytes(value, value_b64)?) },
            Self::Add { by } => ChangeOp::Add { by },
            Self::Remove {} => ChangeOp::Remove,
            Self::Read {} => ChangeOp::Read,
            Self::Persist {} => ChangeOp::Expire { expiry: Expiry::Never, only: ExpireIf::Always },
            Self::Expire { ttl: text, at_ms, only } => {
                let expiry = match (text, at_ms) {
                    (Some(text), None) => ttl(&text).map_err(|text| format!("has an {text}"))?,
                    (None, Some(unix_ms)) => Expiry::At { unix_ms },
                    _ => return Err("must have either ttl, or at_ms in milliseconds since 1970".into()),
                };
                if only.is_null() {
                    return Err("has null as only: send unset, set, later or sooner, or omit only".into());
                }
                ChangeOp::Expire { expiry, only: only.given().unwrap_or_default().into() }
            }
        })
    }
}

pub(super) async fn apply(
    State(front): State<Front>,
    uri: Uri,
    headers: HeaderMap,
    options: RequestOptions,
    raw: RawBody,
) -> ApiResult {
    let ((keyspace, key), _, shard_condition) = write_target(&uri, &headers)?;
    let condition =
        shard_condition.ok_or_else(|| "expected * or one version in If-Match, or * in If-None-Match".to_owned())?;
    let body: AtomicOpsBody = raw.any_json()?;
    let (mut ops, mut tail) = (Vec::with_capacity(body.ops.len()), BytesMut::new());
    for (at, parsed) in body.ops.into_iter().enumerate() {
        ops.push(parsed.op(&mut tail).map_err(|text| format!("operation {at} {text}"))?);
    }
    let options = raw.extend_deadline(options);
    let tail = tail.freeze();
    let (store, key, changes) = (&front.store, &key, (&ops[..], &tail));
    let change = |keyspace, options| async move { store.change(keyspace, key, changes, condition, &options).await };
    let outcome = on_keyspace(store, &keyspace, &options, change).await?;
    let mut answer = json_answer(StatusCode::OK, &outcome_json(&ops, &outcome.done, &outcome.values));
    if let Some(version) = outcome.done.version {
        answer.headers_mut().insert(header::ETAG, etag(version));
    }
    Ok(with_token(answer, &options, &[(outcome.shard, outcome.done.revision)]))
}

/// Returns the response body: the version, the remaining time to live and the result of each operation.
fn outcome_json(ops: &[ChangeOp], done: &ChangeDone, mut values: &[u8]) -> Value {
    let results = ops.iter().zip(&done.results).map(|(op, result)| match (op, usize::try_from(*result)) {
        (ChangeOp::Read, Ok(bytes)) => {
            let (value, rest) = values.split_at(bytes.min(values.len()));
            values = rest;
            match std::str::from_utf8(value) {
                Ok(text) => json!({"value": text}),
                Err(_) => json!({"value_b64": STANDARD.encode(value)}),
            }
        }
        (ChangeOp::Read, Err(_)) => Value::Null,
        _ => json!(result),
    });
    let results: Vec<Value> = results.collect();
    let ttl_ms = done.expires.map(|expires| expires.saturating_sub(done.now));
    json!({"version": done.version, "expires_in_ms": ttl_ms, "results": results})
}

/// Parses a time to live: a number of seconds, or a duration with a unit.
///
/// # Errors
/// A message for the client if the text is invalid or the duration is zero.
pub(crate) fn ttl(text: &str) -> Result<Expiry, String> {
    let invalid_ttl = || format!("invalid time to live {text:?}; expected for example 30s, 500ms or 12h");
    let seconds = text.trim().parse::<u32>().ok().map(|secs| Duration::from_secs(secs.into()));
    let time = seconds.or_else(|| humantime::parse_duration(text.trim()).ok()).ok_or_else(invalid_ttl)?;
    match u64::try_from(time.as_millis()) {
        Ok(0) | Err(_) => Err(invalid_ttl()),
        Ok(ms) => Ok(Expiry::After { ms }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn atomic_ops_parse_or_are_refused() {
        let read = |json: &str| {
            let mut tail = BytesMut::new();
            let op = serde_json::from_str::<AtomicOp>(json).map_err(|error| error.to_string())?.op(&mut tail)?;
            Ok::<_, String>((op, tail.to_vec()))
        };
        assert_eq!(read(r#"{"op":"add","by":-3}"#), Ok((ChangeOp::Add { by: -3 }, vec![])));
        assert_eq!(
            read(r#"{"op":"append","value_b64":"/w=="}"#),
            Ok((ChangeOp::Append { value_bytes: 1 }, vec![0xff]))
        );
        let minute = ChangeOp::Expire { expiry: Expiry::After { ms: 60_000 }, only: ExpireIf::Unset };
        assert_eq!(read(r#"{"op":"expire","ttl":"1m","only":"unset"}"#), Ok((minute, vec![])));
        for bad in [
            r#"{"op":"add"}"#,
            r#"{"op":"add","by":1.5}"#,
            r#"{"op":"add","by":1,"ttl":"5s"}"#,
            r#"{"op":"set"}"#,
            r#"{"op":"set","value":"a","value_b64":"/w=="}"#,
            r#"{"op":"expire"}"#,
            r#"{"op":"expire","ttl":"5s","at_ms":7}"#,
            r#"{"op":"expire","ttl":"soon"}"#,
            r#"{"op":"expire","ttl":null}"#,
            r#"{"op":"expire","ttl":"5s","only":null}"#,
            r#"{"op":"expire","ttl":"5s","only":"unset","only":"always"}"#,
            r#"{"op":"set","value":"a","ttl":null}"#,
            r#"{"op":"remove","if_version":3}"#,
            r#"{"op":"remove","value":"a"}"#,
            r#"{"op":"multiply","by":2}"#,
        ] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn ttl_parses_common_notations() {
        for (text, ms) in
            [("30", 30_000), ("30s", 30_000), (" 1500ms ", 1_500), ("12h", 43_200_000), ("1m 30s", 90_000)]
        {
            assert_eq!(ttl(text), Ok(Expiry::After { ms }), "{text}");
        }
        for text in ["", "0", "0s", "-5", "soon", "5 parsecs", "1us"] {
            assert!(ttl(text).is_err(), "{text}");
        }
    }
}
