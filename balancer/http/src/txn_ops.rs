//! The operations of a transaction in JSON, for `/v1/txn` and `shkv txn`. Pure.

use crate::api::atomic_ops::ttl;
use crate::nullable::{Nullable, null_condition};
use crate::range_token;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use shkv_client::Check;
use shkv_client::connection::Op;

/// An operation as it is written in JSON. Keys and values are given as text or in base64.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OpBody {
    op: OpKind,
    key: Option<String>,
    key_b64: Option<String>,
    #[serde(default, deserialize_with = "raw_value")]
    value: Option<Box<RawValue>>,
    value_b64: Option<String>,
    by: Option<i64>,
    range: Option<String>,
    #[serde(default)]
    if_absent: Nullable<bool>,
    #[serde(default)]
    if_present: Nullable<bool>,
    #[serde(default)]
    if_version: Nullable<u64>,
    #[serde(default)]
    if_value: Nullable<Box<RawValue>>,
    #[serde(default)]
    if_value_b64: Nullable<String>,
    #[serde(default)]
    ttl: Option<String>,
}

/// Deserializes a value without interpreting it. Unlike serde's default, distinguishes `null` from a missing field.
fn raw_value<'de, D: Deserializer<'de>>(source: D) -> Result<Option<Box<RawValue>>, D::Error> {
    <Box<RawValue>>::deserialize(source).map(Some)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum OpKind {
    Put,
    Delete,
    Check,
    Read,
    Add,
    Append,
}

/// Converts the operations of a transaction on a keyspace.
///
/// # Errors
/// A message that names the first invalid operation.
pub fn convert(ops: Vec<OpBody>, keyspace: &str) -> Result<Vec<Op>, String> {
    ops.into_iter()
        .enumerate()
        .map(|(at, body)| body.op(keyspace).map_err(|text| format!("operation {at} {text}")))
        .collect()
}

impl OpBody {
    /// Converts the operation of a transaction on the keyspace `name`.
    fn op(self, name: &str) -> Result<Op, String> {
        let key = bytes("key", self.key, self.key_b64)?;
        let is_null = self.value.as_ref().is_some_and(|value| value.get() == "null");
        let value = bytes("value", text_of(self.value)?, self.value_b64)?;
        let null_condition = null_condition(&[
            ("if_version", self.if_version.is_null()),
            ("if_value", self.if_value.is_null()),
            ("if_value_b64", self.if_value_b64.is_null()),
            ("if_absent", self.if_absent.is_null()),
            ("if_present", self.if_present.is_null()),
        ]);
        let mut conditions: Vec<Check> = Vec::new();
        conditions.extend((self.if_absent == Nullable::Given(true)).then_some(Check::Absent));
        conditions.extend((self.if_present == Nullable::Given(true)).then_some(Check::Present));
        conditions.extend(self.if_version.given().map(Check::Version));
        conditions
            .extend(bytes("if_value", text_of(self.if_value.given())?, self.if_value_b64.given())?.map(Check::Value));
        if conditions.len() > 1 {
            return Err("has more than one condition".into());
        }
        let condition = conditions.pop();
        let range = self.range;
        if let Some(text) = null_condition.filter(|_| condition.is_none() && range.is_none() && self.op != OpKind::Read)
        {
            return Err(format!("has {text}"));
        }
        if !matches!(self.op, OpKind::Put | OpKind::Append) && value.is_some() {
            return Err("has a value and is not a put or an append".into());
        }
        if self.op != OpKind::Add && self.by.is_some() {
            return Err("has the field by and is not an add".into());
        }
        if self.op != OpKind::Put && self.ttl.is_some() {
            return Err("has a ttl and is not a put".into());
        }
        if let Some(range) = range {
            if self.op != OpKind::Check || key.is_some() || condition.is_some() {
                return Err("has a range, so it must be a check without a key and without a condition".into());
            }
            return range_token::decode(name, &range).map(Op::CheckRange).map_err(|text| format!("has {text}"));
        }
        let key = key.ok_or(if self.op == OpKind::Check { "has no key and no range" } else { "has no key" })?;
        match self.op {
            OpKind::Add => {
                let by = self.by.ok_or("is an add and has no field by, the integer to add")?;
                Ok(Op::Add { key, by, condition: condition.unwrap_or_default() })
            }
            OpKind::Append => {
                let value = value.ok_or("is an append and has no value")?;
                Ok(Op::Append { key, value, condition: condition.unwrap_or_default() })
            }
            OpKind::Put => {
                let missing = if is_null { "has the invalid value null" } else { "is a put and has no value" };
                let value = value.ok_or(missing)?;
                let condition = condition.unwrap_or_default();
                match self.ttl {
                    None => Ok(Op::Put { key, value, condition }),
                    Some(text) => {
                        let expiry = ttl(&text).map_err(|text| format!("has an {text}"))?;
                        Ok(Op::PutUntil { key, value, condition, expiry })
                    }
                }
            }
            OpKind::Delete => Ok(Op::Delete { key, condition: condition.unwrap_or_default() }),
            OpKind::Check => Ok(Op::Check { key, condition: condition.ok_or("is a check and has no condition")? }),
            OpKind::Read if condition.is_some() => Err("is a read and has a condition: add a check".into()),
            OpKind::Read => Ok(Op::Read { key }),
        }
    }
}

/// Returns the text that a JSON value is stored as: the content of a string, `None` for `null`, and the unchanged JSON text of anything
/// else.
fn text_of(value: Option<Box<RawValue>>) -> Result<Option<String>, String> {
    match value.map(Box::<str>::from) {
        Some(json) if json.starts_with('"') => {
            serde_json::from_str(&json).map_err(|error| format!("has a value that cannot be read: {error}"))
        }
        value => Ok(value.filter(|json| **json != *"null").map(String::from)),
    }
}

fn bytes(name: &str, text: Option<String>, b64: Option<String>) -> Result<Option<Bytes>, String> {
    match (text, b64) {
        (None, None) => Ok(None),
        (Some(text), None) => Ok(Some(text.into())),
        (None, Some(b64)) => {
            let bytes =
                STANDARD.decode(b64).map_err(|error| format!("has a {name}_b64 that is not base64: {error}"))?;
            Ok(Some(bytes.into()))
        }
        (Some(_), Some(_)) => Err(format!("has both {name} and {name}_b64")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use shkv_proto::map::DEFAULT_KEYSPACE;

    fn op(body: &Value) -> Result<Op, String> {
        read(&body.to_string())
    }

    fn read(json: &str) -> Result<Op, String> {
        serde_json::from_str::<OpBody>(json).map_err(|error| error.to_string())?.op(DEFAULT_KEYSPACE)
    }

    #[test]
    fn json_value_is_stored_verbatim() {
        let value = |json: &str| -> Result<String, String> {
            match read(&format!(r#"{{"op":"put","key":"k","value": {json} }}"#))? {
                Op::Put { value, .. } => Ok(String::from_utf8(value.to_vec()).unwrap()),
                other => panic!("{other:?}"),
            }
        };
        for json in
            ["7", "-0.50", "1e400", "123456789012345678901234567890", "true", "[1, 2]", r#"{"b": 1, "a":"\u00e9"}"#]
        {
            assert_eq!(value(json).as_deref(), Ok(json));
        }
        for (json, text) in [(r#""7""#, "7"), (r#""""#, ""), (r#""null""#, "null"), (r#""\u00e9\n""#, "\u{e9}\n")] {
            assert_eq!(value(json).as_deref(), Ok(text));
        }
        assert!(value("null").unwrap_err().contains("null"));
        assert!(value(r#""\ud800""#).is_err());
        let check = Op::Check { key: "k".into(), condition: Check::Value("7".into()) };
        assert_eq!(op(&json!({"op": "check", "key": "k", "if_value": 7})), Ok(check));
        let nothing = json!({"op": "read", "key": "k", "value": null, "value_b64": null, "if_value": null});
        assert_eq!(op(&nothing), Ok(Op::Read { key: "k".into() }), "null counts as a missing field");
    }

    #[test]
    fn null_is_no_expiry_but_does_not_drop_a_condition() {
        for name in ["if_version", "if_value", "if_value_b64", "if_absent", "if_present"] {
            for mut body in [json!({"op": "put", "value": "v"}), json!({"op": "delete"}), json!({"op": "check"})] {
                body["key"] = json!("k");
                body[name] = Value::Null;
                let error = op(&body).unwrap_err();
                assert!(error.contains(&format!("null as {name},")) && error.contains("if_absent"), "{body}: {error}");
            }
        }
        let without_expiry = op(&json!({"op": "put", "key": "k", "value": "v", "ttl": null}));
        assert!(matches!(without_expiry, Ok(Op::Put { .. })), "{without_expiry:?}");
        assert!(op(&json!({"op": "delete", "key": "k", "if_absent": false, "if_version": null})).is_err());
        assert!(
            read(r#"{"op":"delete","key":"k","if_version":3,"if_version":null}"#).unwrap_err().contains("duplicate")
        );
        let unused_fields = json!({"op": "delete", "key": "k", "if_version": 3, "if_value": null, "ttl": null});
        assert_eq!(op(&unused_fields), Ok(Op::Delete { key: "k".into(), condition: Check::Version(3) }));
    }

    #[test]
    fn txn_operations_parse_or_are_refused() {
        let key = || Bytes::from_static(b"k");
        assert_eq!(op(&json!({"op": "read", "key": "k"})), Ok(Op::Read { key: key() }));
        let put = Op::Put { key: key(), value: Bytes::from_static(b"\xff"), condition: Check::Version(3) };
        assert_eq!(op(&json!({"op": "put", "key_b64": "aw==", "value_b64": "/w==", "if_version": 3})), Ok(put));
        let check = Op::Check { key: key(), condition: Check::Absent };
        assert_eq!(op(&json!({"op": "check", "key": "k", "if_absent": true})), Ok(check));
        let range = Op::CheckRange(shkv_client::RangeCheck::new("a".."b"));
        assert_eq!(op(&json!({"op": "check", "range": "shkvr1.ZGVmYXVsdA.AWEBAWIAAAA"})), Ok(range));
        for bad in [
            json!({"op": "put", "key": "k"}),
            json!({"op": "put", "value": "v"}),
            json!({"op": "check", "key": "k"}),
            json!({"op": "read", "key": "k", "if_absent": true}),
            json!({"op": "delete", "key": "k", "value": "v"}),
            json!({"op": "delete", "key": "k", "if_absent": true, "if_version": 3}),
            json!({"op": "put", "key": "k", "key_b64": "aw==", "value": "v"}),
            json!({"op": "put", "key_b64": "?", "value": "v"}),
            json!({"op": "move", "key": "k"}),
            json!({"op": "add", "key": "k"}),
            json!({"op": "add", "key": "k", "by": 1.5}),
            json!({"op": "add", "key": "k", "by": 1, "ttl": "5s"}),
            json!({"op": "add", "key": "k", "value": 1}),
            json!({"op": "append", "key": "k"}),
            json!({"op": "put", "key": "k", "value": "v", "by": 1}),
            json!({"op": "check", "range": null}),
            json!({"op": "check", "range": "a..b"}),
            json!({"op": "delete", "key": "k", "range": "shkvr1.ZGVmYXVsdA.AWEBAWIAAAA"}),
            json!({"op": "read", "key": "k", "other": 1}),
            json!({"op": "delete", "key": "k", "ttl": "5s"}),
            json!({"op": "put", "key": "k", "value": "v", "ttl": "soon"}),
        ] {
            assert!(op(&bad).is_err(), "{bad}");
        }
    }
}
