//! Commands that modify a row on the server: `incr`, `append` and `expire`; also `get --ttl`.

use crate::args::{Append, Expire, Global, Incr, Ttl};
use crate::connection::{connect, with_cause};
use crate::rows::single_row::read_value;
use crate::rows::snapshot::RowSource;
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::{after_write, print_result, report_missing};
use crate::terminal::sizes;
use serde_json::json;
use shkv_client::{Change, Changed, ExpiresAt};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Applies a change to a row. Returns its result and the causal token.
async fn apply(
    global: &Global,
    key: &OsStr,
    build_change: impl FnOnce(Change) -> Change,
) -> Result<(Changed, String), CliError> {
    let (client, keyspace) = connect(global).await?;
    let changed = build_change(keyspace.change(key.as_bytes())).await;
    let changed = with_cause(&client, global, Some(key.as_bytes()), changed).await?;
    Ok((changed, client.token().to_string()))
}

/// Runs the command `incr KEY [BY]`.
pub async fn incr(global: &Global, args: Incr) -> Result<Outcome, CliError> {
    let add = |change: Change| {
        let added = args.once.apply(change, Change::idempotency_key).add(args.by);
        match args.ttl {
            Some(ttl) => added.expire_new_after(ttl),
            None => added,
        }
    };
    let (changed, token) = apply(global, &args.key, add).await?;
    let sum = changed.told.first().copied().unwrap_or_default();
    let json = json!({"value": sum, "version": changed.version, "token": token});
    after_write(&sum.to_string(), print_result(global.output, &sum.to_string(), &json))
}

/// Runs the command `append KEY VALUE|-`.
pub async fn append(global: &Global, args: Append) -> Result<Outcome, CliError> {
    let value = read_value(&args.value).await?;
    let append = |change| args.once.apply(change, Change::idempotency_key).append(value);
    let (changed, token) = apply(global, &args.key, append).await?;
    let bytes = changed.told.first().copied().unwrap_or_default();
    let text = format!("{bytes} bytes");
    after_write(
        &text,
        print_result(global.output, &text, &json!({"bytes": bytes, "version": changed.version, "token": token})),
    )
}

/// Runs the command `expire KEY TIME|never`.
pub async fn expire(global: &Global, args: Expire) -> Result<Outcome, CliError> {
    let set = |change: Change| match args.ttl {
        Ttl::For(ttl) => change.expire_after(ttl),
        Ttl::Never => change.never_expire(),
    };
    let (changed, token) = apply(global, &args.key, set).await?;
    if changed.version.is_none() {
        report_missing(global, &args.key)?;
        return Ok(Outcome::NotFound);
    }
    let text = ttl_text(changed.expiry);
    let json = json!({"expires_in_ms": ttl_ms(changed.expiry), "version": changed.version, "token": token});
    after_write(&text, print_result(global.output, &text, &json))
}

/// Runs the command `get --ttl KEY…`.
pub async fn print_ttl(global: &Global, source: &RowSource, keys: &[OsString]) -> Result<Outcome, CliError> {
    let RowSource { client, keyspace, .. } = source;
    let mut outcome = Outcome::Done;
    let rows = keyspace.get_many(keys.iter().map(|key| key.as_bytes())).consistency(global.consistency.into());
    let only_key = keys.first().filter(|_| keys.len() == 1).map(|key| key.as_bytes());
    let rows = with_cause(client, global, only_key, rows.with_expiry().await).await?;
    for (key, row) in keys.iter().zip(rows) {
        let Some(row) = row else {
            report_missing(global, key)?;
            outcome = Outcome::NotFound;
            continue;
        };
        let key_prefix = if keys.len() == 1 { String::new() } else { format!("{}\t", key.display()) };
        let json =
            json!({"key": key.to_string_lossy(), "expires_in_ms": ttl_ms(row.expiry), "version": row.row.version});
        print_result(global.output, &format!("{key_prefix}{}", ttl_text(row.expiry)), &json)?;
    }
    Ok(outcome)
}

/// Returns the remaining time to live in milliseconds.
pub fn ttl_ms(expiry: Option<ExpiresAt>) -> Option<u64> {
    expiry.map(|expiry| expiry.left.as_millis() as u64)
}

fn ttl_text(expiry: Option<ExpiresAt>) -> String {
    let left = |ms| sizes::show_time(Duration::from_millis(ms));
    ttl_ms(expiry).map_or_else(|| "never".to_owned(), left)
}
