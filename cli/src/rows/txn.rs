//! `txn`: parses the operations of a transaction, commits it, and prints its results.

use crate::args::{Global, Once, Output};
use crate::connection::{connect, with_cause};
use crate::load::text_input;
use crate::rows::row_format::{lookup_json, row_json};
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::{Out, after_write};
use bytes::Bytes;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use shkv_client::connection::Op;
use shkv_client::{Committed, Error, Token, Txn, WrittenRow};
use shkv_server::txn_ops;
use std::io::Read;

/// Maximum size of the input: the largest batch with every byte escaped as a JSON control character, and a margin.
const INPUT_BYTES_MAX: u64 = 64 << 20;

/// Runs the command `txn`.
pub async fn run(global: &Global, once: &Once) -> Result<Outcome, CliError> {
    let mut input = Vec::new();
    text_input::decoded(crate::terminal::waiting::standard_input("the operations as JSON (see `txn --help`)").await?)
        .and_then(|(text, _)| text.take(INPUT_BYTES_MAX + 1).read_to_end(&mut input))
        .map_err(|error| CliError::Failed(format!("cannot read the operations from standard input: {error}")))?;
    if input.len() as u64 > INPUT_BYTES_MAX {
        return Err(CliError::Usage(format!("the operations take more than {INPUT_BYTES_MAX} bytes of JSON")));
    }
    let ops = parse(&input, &global.keyspace).map_err(CliError::Usage)?;
    let (client, keyspace) = connect(global).await?;
    let reads = Vec::from_iter(ops.iter().filter(|op| matches!(op, Op::Read { .. })).map(Op::key));
    let (done, written) =
        match once.apply(Txn::of(keyspace, ops.clone()), Txn::idempotency_key).commit_with_writes().await {
            Err(Error::Condition { operation, .. })
                if matches!(ops.get(operation as usize), Some(Op::CheckRange(_))) =>
            {
                return Err(CliError::RangeChanged(operation));
            }
            result => with_cause(&client, global, None, result).await?,
        };
    let text = summary(&ops, done.removed.into(), done.rows.iter().flatten().count());
    let printed = print(global.output, &text, &done, &reads, &written, &client.token());
    if written.is_empty() { printed } else { after_write(&text, printed) }
}

/// Returns what the operations have done. It omits the kinds that the transaction does not have.
fn summary(ops: &[Op], removed: u64, found: usize) -> String {
    let count = |is_wanted: fn(&Op) -> bool| ops.iter().filter(|op| is_wanted(op)).count();
    let checks = count(|op| matches!(op, Op::Check { .. } | Op::CheckRange(_)));
    let deletes = count(|op| matches!(op, Op::Delete { .. }));
    let reads = count(|op| matches!(op, Op::Read { .. }));
    let writes = ops.len() - checks - deletes - reads;
    let parts = [
        (checks, format!("{checks} checked")),
        (writes, format!("{writes} written")),
        (deletes, format!("{removed} removed")),
        (reads, format!("{found} of {reads} found")),
    ];
    parts.into_iter().filter(|(ops, _)| *ops > 0).map(|(_, text)| text).collect::<Vec<_>>().join(", ")
}

fn print(
    format: Output,
    text: &str,
    done: &Committed,
    reads: &[&Bytes],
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

fn result_json(done: &Committed, reads: &[&Bytes]) -> Value {
    let rows = done.rows.iter().zip(reads).map(|(row, key)| lookup_json(key, row.as_ref()));
    let revisions = done.revisions.iter().map(|(shard, revision)| json!({"shard": shard, "revision": revision}));
    json!({
        "done": true, "removed": done.removed, "rows": rows.collect::<Vec<_>>(),
        "revisions": revisions.collect::<Vec<_>>(),
    })
}

/// Parses the operations. Error messages contain the index of the invalid operation.
fn parse(input: &[u8], keyspace: &str) -> Result<Vec<Op>, String> {
    let items: Vec<&RawValue> = serde_json::from_slice(input).map_err(|error| {
        format!("standard input is not a list of operations in JSON: {error}; see `shkv txn --help`")
    })?;
    let parse_op = |(at, item): (usize, &RawValue)| {
        serde_json::from_str(item.get()).map_err(|error| format!("operation {at}: {error}"))
    };
    txn_ops::convert(items.into_iter().enumerate().map(parse_op).collect::<Result<_, _>>()?, keyspace)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::TXN_HELP;

    #[test]
    fn help_example_of_txn_parses() {
        let example = &TXN_HELP[TXN_HELP.find('[').unwrap()..=TXN_HELP.find(']').unwrap()];
        let ops = parse(example.as_bytes(), "default").unwrap();
        assert_eq!(summary(&ops, 1, 0), "1 checked, 4 written, 1 removed, 0 of 1 found");
        assert!(ops.iter().any(|op| matches!(op, Op::PutUntil { .. })), "{ops:?}");
    }

    #[test]
    fn txn_error_names_operation() {
        let wrong = [
            (r#"[{"op":"read","key":"a"},{"op":"fly","key":"b"}]"#, "operation 1: unknown variant `fly`"),
            (r#"[{"op":"read","key":"a"},{"op":"put","key":"a"}]"#, "operation 1 is a put and has no value"),
            (r#"[{"op":"read","key":"a","colour":"red"}]"#, "operation 0: unknown field `colour`"),
            (r#"[{"op":"put","key":"a","value":"1","if_version":null}]"#, "operation 0 has null as if_version"),
            (r#"{"op":"read"}"#, "not a list of operations"),
            ("", "not a list of operations"),
        ];
        for (input, expected) in wrong {
            let error = parse(input.as_bytes(), "default").unwrap_err();
            assert!(error.contains(expected), "{input}: {error}");
        }
    }
}
