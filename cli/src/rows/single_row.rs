//! The commands `put`, `get` and `del` for single rows.

use crate::args::{Condition, Del, Get, Global, Once, Output, Put};
use crate::connection::{connect, with_cause};
use crate::rows::atomic_ops;
use crate::rows::delete_many;
use crate::rows::range::print;
use crate::rows::row_format::{lookup_json, row_json};
use crate::rows::snapshot::{RowSource, SnapshotUse};
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::{Out, after_write, hint, is_terminal, print_result, report_missing};
use crate::terminal::waiting;
use serde_json::{Value, json};
use shkv_client::{Batch, Check, Delete};
use shkv_proto::limits::VALUE_BYTES_MAX;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

fn consistency_name(consistency: shkv_client::Consistency) -> &'static str {
    match consistency {
        shkv_client::Consistency::Linearizable => "linearizable",
        shkv_client::Consistency::Causal => "causal",
        shkv_client::Consistency::Eventual => "eventual",
    }
}

impl Condition {
    /// Converts the options to a condition of the client library.
    fn check(self) -> Check {
        match self {
            Self { if_absent: true, .. } => Check::Absent,
            Self { if_present: true, .. } => Check::Present,
            Self { if_version: Some(version), .. } => Check::Version(version),
            Self { if_value: Some(value), .. } => Check::Value(value.into_vec().into()),
            Self { if_absent: false, if_present: false, if_version: None, if_value: None } => Check::Always,
        }
    }
}

/// Runs the command `put KEY VALUE|-`.
pub async fn put(global: &Global, args: Put) -> Result<Outcome, CliError> {
    let value = read_value(&args.value).await?;
    let (client, keyspace) = connect(global).await?;
    let key = args.key.as_bytes();
    let put =
        args.once.apply(keyspace.put(key, value), shkv_client::Put::idempotency_key).check(args.condition.check());
    let written = match args.ttl {
        Some(ttl) => put.ttl(ttl).await,
        None => put.await,
    };
    let written = with_cause(&client, global, Some(key), written).await?;
    let text = format!("version {}", written.version);
    let json = json!({"version": written.version, "token": client.token().to_string()});
    after_write(&text, print_result(global.output, &text, &json))
}

/// Runs the command `del KEY…`.
pub async fn del(global: &Global, args: Del) -> Result<Outcome, CliError> {
    let check = args.condition.check();
    let key = match &args.keys[..] {
        [] => return delete_many::run(global, args.many, args.dry_run).await,
        [only] => only.as_bytes(),
        keys if check == Check::Always => return del_several(global, keys, &args.once).await,
        _ => return Err(CliError::Usage("a condition needs a single key; for several, use `shkv txn`".into())),
    };
    let (client, keyspace) = connect(global).await?;
    let written = args.once.apply(keyspace.delete(key), Delete::idempotency_key).check(check).await;
    let written = with_cause(&client, global, Some(key), written).await?;
    let json = json!({"removed": written.removed, "version": written.version, "token": client.token().to_string()});
    let text = format!("removed {}", written.removed);
    after_write(&text, print_result(global.output, &text, &json))
}

async fn del_several(global: &Global, keys: &[OsString], once: &Once) -> Result<Outcome, CliError> {
    let (client, keyspace) = connect(global).await?;
    let keys = Vec::from_iter(BTreeSet::from_iter(keys));
    let mut removed = 0;
    for keys in keys.chunks(client.limits().batch_ops_max as usize) {
        let batch = keys.iter().fold(keyspace.batch(), |batch, key| batch.delete(key.as_bytes()));
        let done = with_cause(&client, global, None, once.apply(batch, Batch::idempotency_key).await).await;
        removed += done.map_err(|error| if removed > 0 { error.after_effect() } else { error })?.removed;
    }
    let text = format!("removed {removed}");
    let json = json!({"removed": removed, "token": client.token().to_string()});
    after_write(&text, print_result(global.output, &text, &json))
}

/// Runs the command `get KEY…`.
pub async fn get(global: &Global, args: Get) -> Result<Outcome, CliError> {
    let source = RowSource::open(global, &args.moment, SnapshotUse::None).await?;
    let result = match &args.keys[..] {
        keys if args.ttl => atomic_ops::print_ttl(global, &source, keys).await,
        [only] => get_one(global, &source, only).await,
        keys => get_many(global, &source, keys).await,
    };
    source.close(global, result).await
}

async fn get_one(global: &Global, source: &RowSource, only: &OsStr) -> Result<Outcome, CliError> {
    let RowSource { client, keyspace, .. } = source;
    let key = only.as_bytes();
    let answer = keyspace.get(key).consistency(global.consistency.into()).answer().await;
    let answer = with_cause(client, global, Some(key), answer).await?;
    let mut out = Out::new();
    match (global.output, &answer.row) {
        (Output::Text, Some(row)) => {
            out.value(&row.value)?;
            if global.in_prompt || is_terminal() {
                out.bytes(b"\n")?;
            }
        }
        (Output::Text, None) => report_missing(global, only)?,
        (Output::Json | Output::Jsonl, row) => {
            let mut json = match row {
                Some(row) => json!(row_json(&row.key, Some(&row.value), row.version)),
                None => json!({}),
            };
            json["found"] = json!(row.is_some());
            json["consistency"] =
                json!(if source.is_snapshot { "snapshot" } else { consistency_name(answer.consistency) });
            out.json_line(&source.annotated(json))?;
        }
    }
    out.flush()?;
    Ok(if answer.row.is_some() { Outcome::Done } else { Outcome::NotFound })
}

/// `get KEY KEY…`: prints rows in the format of `range`. Returns [`Outcome::NotFound`] unless all rows exist.
async fn get_many(global: &Global, source: &RowSource, keys: &[OsString]) -> Result<Outcome, CliError> {
    let RowSource { client, keyspace, .. } = source;
    let rows = keyspace.get_many(keys.iter().map(|key| key.as_bytes())).consistency(global.consistency.into()).await;
    let rows = with_cause(client, global, None, rows).await?;
    let all = || keys.iter().zip(&rows);
    let mut out = Out::new();
    match global.output {
        Output::Text | Output::Jsonl => {
            for row in rows.iter().flatten() {
                print(&mut out, global.output, row, false, None)?;
            }
        }
        Output::Json => {
            let rows: Vec<Value> = all().map(|(key, row)| lookup_json(key.as_bytes(), row.as_ref())).collect();
            out.json_line(&source.annotated(json!({"rows": rows})))?;
        }
    }
    out.flush()?;
    let missing: Vec<_> = all().filter(|(_, row)| row.is_none()).map(|(key, _)| key.display().to_string()).collect();
    if missing.is_empty() {
        return Ok(Outcome::Done);
    }
    if global.output == Output::Text {
        hint(global, &format!("no row has the key {}", missing.join(", or ")));
    }
    Ok(Outcome::NotFound)
}

/// Returns the value on the command line, or for `-` all of standard input. Reads at most one byte more than the size limit, which is
/// enough for the library to refuse the value.
pub async fn read_value(arg: &OsStr) -> Result<Vec<u8>, CliError> {
    if arg != "-" {
        return Ok(arg.as_bytes().to_vec());
    }
    let mut value = Vec::new();
    waiting::standard_input("the value")
        .await?
        .take(VALUE_BYTES_MAX as u64 + 1)
        .read_to_end(&mut value)
        .map_err(|error| CliError::Failed(format!("cannot read the value from standard input: {error}")))?;
    Ok(value)
}
