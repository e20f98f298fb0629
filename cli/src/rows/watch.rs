//! `watch [START] [END]`: prints changes as they occur, until it is stopped.

#![expect(clippy::disallowed_methods, reason = "waits before it retries")]

use crate::args::{Global, Output, Watch};
use crate::connection::connect;
use crate::rows::range::range_of;
use crate::rows::row_format::row_json;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::Out;
use serde_json::{Value, json};
use shkv_client::{Error, KeyRange, RowChange, Token, WatchEvent, WatchEvents};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Pause before a retry if the cluster is unavailable.
const PAUSE: Duration = Duration::from_millis(500);

/// Prints changes until `--limit` is reached.
pub async fn run(global: &Global, args: Watch) -> Result<Outcome, CliError> {
    let (_client, keyspace) = connect(global).await?;
    let range = match &args.key {
        Some(key) => KeyRange::from(key.as_bytes()..=key.as_bytes()),
        None => range_of(&args.bounds),
    };
    let mut watch = keyspace.watch(range);
    if args.initial {
        watch = watch.initial();
    }
    if let Some(token) = &args.from {
        watch = watch.from(token);
    }
    let (mut events, mut out) = (watch.events(), Out::new());
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    while remaining > 0 {
        match next(&mut events, &mut out).await {
            Ok(event) => {
                remaining -= u64::from(matches!(event, WatchEvent::Change(_)));
                print(&mut out, global.output, &event, events.token())?;
            }
            Err(CliError::Client(Error::Unavailable { text })) => {
                outcome::warn(global.output, &format!("no answer, the watch continues: {text}"));
                tokio::time::sleep(PAUSE).await;
            }
            Err(error) => return Err(error),
        }
    }
    out.flush()?;
    Ok(Outcome::Done)
}

/// Returns the next event. Flushes the output before it waits.
async fn next(events: &mut WatchEvents, out: &mut Out) -> Result<WatchEvent, CliError> {
    if let Ok(event) = tokio::time::timeout(Duration::ZERO, events.next()).await {
        return Ok(event?);
    }
    out.flush()?;
    Ok(events.next().await?)
}

fn value_of(change: &RowChange) -> Option<&[u8]> {
    change.value.as_deref().filter(|_| !change.is_value_omitted)
}

fn print(out: &mut Out, format: Output, event: &WatchEvent, token: Option<Token>) -> Result<(), CliError> {
    match (format, event) {
        (Output::Text, WatchEvent::Change(change)) => {
            out.bytes(if change.value.is_some() { b"put\t" } else { b"delete\t" })?;
            out.row(&change.key, value_of(change), change.version)
        }
        (Output::Text, WatchEvent::Reset) => out.line("reset"),
        (Output::Text, _) => Ok(()),
        (Output::Json | Output::Jsonl, event) => {
            let mut json = match event {
                WatchEvent::Change(change) => change_json(change),
                WatchEvent::Reset => json!({"op": "reset"}),
                _ => json!({"op": "ready"}),
            };
            if let Some(token) = token {
                json["token"] = json!(token.to_string());
            }
            out.json_line(&json)
        }
    }
}

fn change_json(change: &RowChange) -> Value {
    let mut json = json!(row_json(&change.key, value_of(change), change.version));
    if change.is_value_omitted {
        json["value_omitted"] = json!(true);
    }
    json["op"] = json!(if change.value.is_some() { "put" } else { "delete" });
    if let Some(txn) = &change.txn {
        json["txn"] = json!(txn);
    }
    json
}
