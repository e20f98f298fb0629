//! `txn`: parses the operations of a transaction, commits it, and prints its results.

use crate::args::{Global, Output};
use crate::connection::{connect, with_cause};
use crate::load::text_input;
use crate::rows::row_format::{decode_field, decode_value, lookup_json, raw_value, row_json};
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::{Out, after_write};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use shkv_client::{Check, Committed, Error, Keyspace, RangeCheck, Token, Txn, WrittenRow};
use shkv_server::nullable::{Nullable, null_condition};
use shkv_server::range_token;
use std::borrow::Cow;
use std::io::Read;

/// Maximum size of the input: the largest batch with every byte escaped as a JSON control character, and a margin.
const INPUT_BYTES_MAX: u64 = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum OpKind {
    Check,
    Put,
    Delete,
    Read,
    Add,
    Append,
}

/// An operation as it is written in the input.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct OpInput<'a> {
    op: OpKind,
    #[serde(borrow, default)]
    key: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    key_b64: Option<Cow<'a, str>>,
    #[serde(borrow, default, deserialize_with = "raw_value")]
    value: Option<&'a RawValue>,
    #[serde(borrow, default)]
    value_b64: Option<Cow<'a, str>>,
    #[serde(default)]
    by: Option<i64>,
    #[serde(borrow, default)]
    range: Option<Cow<'a, str>>,
    #[serde(default)]
    if_absent: Nullable<bool>,
    #[serde(default)]
    if_present: Nullable<bool>,
    #[serde(default)]
    if_version: Nullable<u64>,
    #[serde(borrow, default)]
    if_value: Nullable<&'a RawValue>,
    #[serde(borrow, default)]
    if_value_b64: Nullable<Cow<'a, str>>,
}

/// A valid operation.
#[derive(Debug, PartialEq, Eq)]
struct ParsedOp {
    kind: OpKind,
    key: Vec<u8>,
    value: Vec<u8>,
    by: i64,
    check: Check,
    /// Set in the check of a range, which has no key.
    range: Option<RangeCheck>,
}

/// Runs the command `txn`.
pub async fn run(global: &Global) -> Result<Outcome, CliError> {
    let mut input = Vec::new();
    text_input::decoded(crate::terminal::waiting::standard_input("the operations as JSON (see `txn --help`)").await?)
        .and_then(|(text, _)| text.take(INPUT_BYTES_MAX + 1).read_to_end(&mut input))
        .map_err(|error| CliError::Failed(format!("cannot read the operations from standard input: {error}")))?;
    if input.len() as u64 > INPUT_BYTES_MAX {
        return Err(CliError::Usage(format!("the operations take more than {INPUT_BYTES_MAX} bytes of JSON")));
    }
    let ops = parse(&input, &global.keyspace).map_err(CliError::Usage)?;
    let (client, keyspace) = connect(global).await?;
    let reads: Vec<Vec<u8>> = ops.iter().filter(|op| op.kind == OpKind::Read).map(|op| op.key.clone()).collect();
    let is_range: Vec<bool> = ops.iter().map(|op| op.range.is_some()).collect();
    let kinds: Vec<OpKind> = ops.iter().map(|op| op.kind).collect();
    let (done, written) = match build_txn(&keyspace, ops).commit_with_writes().await {
        Err(Error::Condition { operation, .. }) if is_range.get(operation as usize) == Some(&true) => {
            return Err(CliError::RangeChanged(operation));
        }
        result => with_cause(&client, global, None, result).await?,
    };
    let text = summary(&kinds, done.removed.into(), done.rows.iter().flatten().count());
    let printed = print(global.output, &text, &done, &reads, &written, &client.token());
    if written.is_empty() { printed } else { after_write(&text, printed) }
}

/// Returns what the operations have done. It omits the kinds that the transaction does not have.
fn summary(kinds: &[OpKind], removed: u64, found: usize) -> String {
    let count = |wanted: &[OpKind]| kinds.iter().filter(|kind| wanted.contains(kind)).count();
    let checks = count(&[OpKind::Check]);
    let writes = count(&[OpKind::Put, OpKind::Add, OpKind::Append]);
    let reads = count(&[OpKind::Read]);
    let parts = [
        (checks, format!("{checks} checked")),
        (writes, format!("{writes} written")),
        (count(&[OpKind::Delete]), format!("{removed} removed")),
        (reads, format!("{found} of {reads} found")),
    ];
    parts.into_iter().filter(|(ops, _)| *ops > 0).map(|(_, text)| text).collect::<Vec<_>>().join(", ")
}

fn print(
    format: Output,
    text: &str,
    done: &Committed,
    reads: &[Vec<u8>],
    written: &[WrittenRow],
    token: &Token,
) -> Result<Outcome, CliError> {
    let mut out = Out::new();
    match format {
        Output::Text => {
            for row in done.rows.iter().flatten() {
                out.row(&row.key, Some(&row.value), row.version)?;
            }
            for (row, sum) in written.iter().filter_map(|row| Some((row, row.sum?))) {
                out.row(&row.key, Some(sum.to_string().as_bytes()), row.version.unwrap_or(0))?;
            }
            out.line(&format!("done, {text}"))?;
        }
        Output::Json | Output::Jsonl => {
            let mut json = result_json(done, reads);
            json["written"] = written.iter().map(written_json).collect();
            json["token"] = json!(token.to_string());
            out.json_line(&json)?;
        }
    }
    out.flush()?;
    Ok(Outcome::Done)
}

fn written_json(row: &WrittenRow) -> Value {
    let mut json = json!(row_json(&row.key, None, 0));
    json["version"] = json!(row.version);
    if let Some(sum) = row.sum {
        json["sum"] = json!(sum);
    }
    if let Some(length) = row.length {
        json["length"] = json!(length);
    }
    json
}

fn result_json(done: &Committed, reads: &[Vec<u8>]) -> Value {
    let rows = done.rows.iter().zip(reads).map(|(row, key)| lookup_json(key, row.as_ref()));
    let revisions = done.revisions.iter().map(|(shard, revision)| json!({"shard": shard, "revision": revision}));
    json!({
        "done": true, "removed": done.removed, "rows": rows.collect::<Vec<_>>(),
        "revisions": revisions.collect::<Vec<_>>(),
    })
}

fn build_txn(keyspace: &Keyspace, ops: Vec<ParsedOp>) -> Txn {
    ops.into_iter().fold(keyspace.txn(), |txn, op| match op.kind {
        OpKind::Check => match op.range {
            Some(range) => txn.check_range(range),
            None => txn.check(op.key, op.check),
        },
        OpKind::Add => txn.add_if(op.key, op.by, op.check),
        OpKind::Append => txn.append_if(op.key, op.value, op.check),
        OpKind::Put => txn.put_if(op.key, op.value, op.check),
        OpKind::Delete => txn.delete_if(op.key, op.check),
        OpKind::Read => txn.read(op.key),
    })
}

/// Parses the operations. Error messages contain the index of the invalid operation.
fn parse(input: &[u8], keyspace: &str) -> Result<Vec<ParsedOp>, String> {
    let items: Vec<&RawValue> = serde_json::from_slice(input).map_err(|error| {
        format!("standard input is not a list of operations in JSON: {error}; see `shkv txn --help`")
    })?;
    let op = |(at, item): (usize, &&RawValue)| {
        let op = serde_json::from_str::<OpInput<'_>>(item.get())
            .map_err(|error| error.to_string())
            .and_then(|op| parse_op(op, keyspace));
        op.map_err(|reason| format!("operation {at}: {reason}"))
    };
    items.iter().enumerate().map(op).collect()
}

fn parse_op(input: OpInput<'_>, keyspace: &str) -> Result<ParsedOp, String> {
    let kind = input.op;
    let range = input.range.map(|text| range_token::decode(keyspace, &text)).transpose()?;
    let has_key = input.key.is_some() || input.key_b64.is_some();
    let key = if range.is_some() { Vec::new() } else { decode_field("key", input.key, input.key_b64)? };
    let has_value = matches!(kind, OpKind::Put | OpKind::Append);
    let value = match (has_value, input.value.filter(|value| has_value || value.get() != "null"), input.value_b64) {
        (true, json, base64) => decode_value("value", json, base64)?,
        (false, None, None) => Vec::new(),
        (false, _, _) => return Err("only a put or an append has a value".into()),
    };
    let by = match (kind, input.by) {
        (OpKind::Add, by) => by.ok_or("an add needs \"by\", the integer to add")?,
        (_, None) => 0,
        (_, Some(_)) => return Err("only an add has \"by\"".into()),
    };
    let null_condition = null_condition(&[
        ("if_version", input.if_version.is_null()),
        ("if_value", input.if_value.is_null()),
        ("if_value_b64", input.if_value_b64.is_null()),
        ("if_absent", input.if_absent.is_null()),
        ("if_present", input.if_present.is_null()),
    ]);
    let mut checks = Vec::new();
    checks.extend((input.if_absent == Nullable::Given(true)).then_some(Check::Absent));
    checks.extend((input.if_present == Nullable::Given(true)).then_some(Check::Present));
    checks.extend(input.if_version.given().map(Check::Version));
    let if_value = input.if_value.given();
    let if_value_b64 = input.if_value_b64.given();
    if if_value.is_some() || if_value_b64.is_some() {
        checks.push(Check::Value(decode_value("if_value", if_value, if_value_b64)?.into()));
    }
    if range.is_some() {
        if kind != OpKind::Check || has_key || !checks.is_empty() {
            return Err("only a check without a key and without a condition has a range".into());
        }
        return Ok(ParsedOp { kind, key, value, by, check: Check::Always, range });
    }
    if let Some(text) = null_condition.filter(|_| checks.is_empty() && kind != OpKind::Read) {
        return Err(text);
    }
    let check = match (kind, checks.pop(), checks.len()) {
        (_, Some(_), 1..) => return Err("more than one condition".into()),
        (OpKind::Check, None, _) => {
            return Err("a check needs a condition: if_absent, if_present, if_version, if_value".into());
        }
        (OpKind::Read, Some(_), _) => return Err("a read takes no condition; add a check".into()),
        (_, check, _) => check.unwrap_or_default(),
    };
    Ok(ParsedOp { kind, key, value, by, check, range })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::TXN_HELP;

    fn parse(input: &[u8]) -> Result<Vec<ParsedOp>, String> {
        super::parse(input, "default")
    }

    #[test]
    fn help_example_of_txn_parses() {
        let example = &TXN_HELP[TXN_HELP.find('[').unwrap()..=TXN_HELP.find(']').unwrap()];
        let ops = parse(example.as_bytes()).unwrap();
        let kinds: Vec<OpKind> = ops.iter().map(|op| op.kind).collect();
        assert_eq!(kinds, [OpKind::Check, OpKind::Put, OpKind::Delete, OpKind::Read, OpKind::Add, OpKind::Append]);
        let checks: Vec<&Check> = ops.iter().map(|op| &op.check).collect();
        assert_eq!(checks[..4], [&Check::Value("1".into()), &Check::Absent, &Check::Version(7), &Check::Always]);
        assert_eq!((&ops[1].key[..], &ops[1].value[..]), (&b"b"[..], &b"2"[..]));
        let bytes = parse(br#"[{"op":"put","key_b64":"/w==","value_b64":"/g==","if_value_b64":"/Q=="}]"#).unwrap();
        assert_eq!((&bytes[0].key[..], &bytes[0].value[..]), (&[0xff][..], &[0xfe][..]));
        assert_eq!(bytes[0].check, Check::Value(vec![0xfd].into()));
    }

    #[test]
    fn txn_value_is_json_text_and_unused_fields_may_be_null() {
        let ops = parse(br#"[{"op":"put","key":"a","value":{"n": 1},"if_value":7}]"#).unwrap();
        assert_eq!((&ops[0].value[..], &ops[0].check), (&br#"{"n": 1}"#[..], &Check::Value("7".into())));
        let ops = parse(br#"[{"op":"delete","key":"a","value":null,"if_value":null,"if_version":3}]"#).unwrap();
        assert_eq!(ops[0].check, Check::Version(3));
    }

    #[test]
    fn txn_error_names_operation() {
        let wrong = [
            (r#"[{"op":"read","key":"a"},{"op":"fly","key":"b"}]"#, "operation 1: unknown variant `fly`"),
            (r#"[{"op":"put","key":"a"}]"#, "operation 0: neither value"),
            (r#"[{"op":"delete","key":"a","value":"1"}]"#, "operation 0: only a put"),
            (r#"[{"op":"check","key":"a"}]"#, "operation 0: a check needs"),
            (r#"[{"op":"read","key":"a","if_absent":true}]"#, "operation 0: a read takes no condition"),
            (r#"[{"op":"delete","key":"a","if_absent":true,"if_version":1}]"#, "operation 0: more than one"),
            (r#"[{"op":"add","key":"a"}]"#, "operation 0: an add needs"),
            (r#"[{"op":"put","key":"a","value":"1","by":1}]"#, "operation 0: only an add"),
            (r#"[{"op":"check","range":"a"}]"#, "operation 0: an invalid range"),
            (r#"[{"op":"delete","range":"shkvr1.ZGVmYXVsdA.AWEBAWIAAAA"}]"#, "operation 0: only a check"),
            (r#"[{"op":"read"}]"#, "operation 0: neither key"),
            (r#"[{"op":"read","key":"a","colour":"red"}]"#, "operation 0: unknown field `colour`"),
            (r#"[{"op":"put","key":"a","value":null}]"#, "operation 0: value is null"),
            (r#"[{"op":"put","key":"a","value":"1","if_version":null}]"#, "operation 0: null as if_version"),
            (r#"[{"op":"put","key":"a","value":"1","if_value":null}]"#, "operation 0: null as if_value,"),
            (r#"[{"op":"delete","key":"a","if_value_b64":null}]"#, "operation 0: null as if_value_b64"),
            (r#"[{"op":"delete","key":"a","if_absent":null}]"#, "operation 0: null as if_absent"),
            (r#"[{"op":"delete","key":"a","if_version":1,"if_version":2}]"#, "duplicate field `if_version`"),
            (r#"{"op":"read"}"#, "not a list of operations"),
            ("", "not a list of operations"),
        ];
        for (input, expected) in wrong {
            let error = parse(input.as_bytes()).unwrap_err();
            assert!(error.contains(expected), "{input}: {error}");
        }
    }
}
