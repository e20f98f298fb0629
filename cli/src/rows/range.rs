//! The commands `range` and `count`.

use crate::args::{Bounds, Count, Global, Output, OutputOption, Range};
use crate::connection::with_cause;
use crate::rows::atomic_ops::ttl_ms;
use crate::rows::csv_format;
use crate::rows::listed_range::ListedRange;
use crate::rows::row_format::row_json;
use crate::rows::snapshot::{RowSource, SnapshotUse};
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{Out, hint, is_terminal, print_result};
use crate::terminal::words::shell_word;
use serde_json::json;
use shkv_client::collections::whole::Root;
use shkv_client::{Error, KeyRange, Keyspace, RefusalCode, Row, Rows};
use shkv_proto::keys::bound_after;
use std::os::unix::ffi::OsStrExt;

/// Number of scanned keys whose rows are read at once.
const PAGE_ROWS: usize = 2_000;

/// Returns the key range that the arguments select.
pub fn range_of(bounds: &Bounds) -> KeyRange {
    let range = KeyRange {
        start: bounds.start.as_ref().map_or(Vec::new(), |start| start.as_bytes().to_vec()),
        end: bounds.end.as_ref().filter(|end| !end.is_empty()).map(|end| end.as_bytes().to_vec()),
    };
    match &bounds.prefix {
        Some(prefix) => KeyRange::to_read(range.and(KeyRange::prefix(prefix.as_bytes()))),
        None => range,
    }
}

/// Returns the part of `range` after `key`, or before it if `reverse`.
fn range_after(range: KeyRange, key: &[u8], reverse: bool) -> KeyRange {
    let bound = bound_after(key, reverse);
    if reverse { range.and(KeyRange::from(..bound)) } else { range.and(KeyRange::from(bound..)) }
}

/// Runs the command `count [START [END]]`.
pub async fn count(global: &Global, args: Count) -> Result<Outcome, CliError> {
    let source = RowSource::open(global, &args.moment, SnapshotUse::of_range(args.snapshot, &args.bounds)?).await?;
    let rows = source.keyspace.count(range_of(&args.bounds)).consistency(global.consistency.into()).await;
    let rows = with_cause(&source.client, global, None, rows).await;
    let result =
        rows.and_then(|rows| print_result(global.output, &rows.to_string(), &source.annotated(json!({"rows": rows}))));
    if result.is_ok() {
        hint_lone_start(global, "count", &args.bounds);
    }
    source.close(global, result).await
}

/// Returns the start of a range that has no other bound, if it ends with a separator, as prefixes do.
fn lone_start(bounds: &Bounds) -> Option<&[u8]> {
    let start = bounds.start.as_ref().filter(|_| bounds.end.is_none() && bounds.prefix.is_none())?.as_bytes();
    start.last().is_some_and(u8::is_ascii_punctuation).then_some(start)
}

/// Tells a user who may have meant a prefix that the range has no end.
fn hint_lone_start(global: &Global, command: &str, bounds: &Bounds) {
    if let Some(start) = lone_start(bounds).map(shell_word) {
        hint(
            global,
            &format!(
                "these are all keys from {start} on; for those that start with it: shkv {command} --prefix {start}"
            ),
        );
    }
}

/// Runs the command `range [START] [END]`.
pub async fn range(global: &Global, args: Range) -> Result<Outcome, CliError> {
    let mut source = RowSource::open(global, &args.moment, SnapshotUse::of_range(args.snapshot, &args.bounds)?).await?;
    source.bind().await?;
    let result = print_range(global, args, &source).await;
    source.close(global, result).await
}

/// Prints rows as they are received, without buffering all of them.
async fn print_range(global: &Global, args: Range, source: &RowSource) -> Result<Outcome, CliError> {
    let client = source.client.clone();
    let mut range = range_of(&args.bounds);
    if let Some(key) = args.after.as_ref().filter(|key| !key.is_empty()) {
        range = range_after(range, key.as_bytes(), args.reverse);
    }
    // JSON output includes the time to live, which only reads by key return. So the scan reads only keys, and their rows are read
    // separately.
    let is_csv = global.output_option == OutputOption::Csv;
    let with_expiry = (global.output != Output::Text || is_csv) && !args.keys_only;
    let mut listed = args.check.then(|| ListedRange::new(range.clone(), &args));
    let mut scan = source.keyspace.scan(range).consistency(global.consistency.into());
    if args.reverse {
        scan = scan.reverse();
    }
    if args.keys_only || with_expiry {
        scan = scan.keys_only();
    }
    if let Some(limit) = args.limit {
        scan = scan.limit(limit);
    }
    let mut rows = scan.rows();
    let mut last_key: Option<bytes::Bytes> = None;
    let mut spreadsheet = csv_format::SpreadsheetLimits::default();
    let mut out = Out::new();
    let flushes_each_page = is_terminal(); // a terminal shows rows as they arrive
    let (mut scanned, mut count) = (0_u64, 0_u64);
    if global.output == Output::Json {
        out.bytes(b"{\"rows\":[")?;
    } else if is_csv {
        out.line(&csv_format::header(args.keys_only))?;
    }
    loop {
        let page = match with_expiry {
            true => page_with_expiry(&mut rows, &source.keyspace, global, &mut scanned).await,
            false => rows.next().await.map(|row| row.map(|row| vec![(row, None)])),
        };
        let page = match page {
            Ok(Some(page)) => page,
            Ok(None) => break,
            Err(error) => {
                out.flush()?; // print the rows received so far; the JSON is then incomplete
                return with_cause(&client, global, None, Err(error)).await;
            }
        };
        for stored in page {
            let (row, expires_in_ms) = match whole_row(stored, &source.keyspace, global).await {
                Ok(Some(row)) => row,
                Ok(None) => continue,
                Err(error) => {
                    out.flush()?;
                    return with_cause(&client, global, None, Err(error)).await;
                }
            };
            let expires_in_ms = expires_in_ms.map(|ttl_ms| source.left_now(ttl_ms));
            if let Some(listed) = &mut listed {
                listed.add(&row)?;
            }
            if global.output == Output::Json && count > 0 {
                out.bytes(b",")?;
            }
            if is_csv {
                spreadsheet.add(&row.key, &row.value);
                out.line(&csv_format::line(&row.key, (!args.keys_only).then_some(&row.value[..]), expires_in_ms))?;
            } else {
                print(&mut out, global.output, &row, args.keys_only, expires_in_ms)?;
            }
            count += 1;
            last_key = Some(row.key);
        }
        if flushes_each_page {
            out.flush()?;
        }
    }
    let listed = listed.map(|listed| listed.into_text(&global.keyspace, count.max(scanned)));
    match (global.output, &listed) {
        (Output::Text, Some(range)) => out.line(&format!("range {range}"))?,
        (Output::Jsonl, Some(range)) => out.json_line(&json!({"range": range}))?,
        (Output::Json, _) | (_, None) => {}
    }
    if global.output == Output::Json {
        let range = listed.map(|range| format!(",\"range\":{}", json!(range))).unwrap_or_default();
        let more = args.limit.is_some_and(|limit| count.max(scanned) >= limit) && rows.cursor().is_some();
        let token = json!(client.token().to_string());
        let token =
            source.as_of().map_or_else(|| token.to_string(), |time| format!("{token},\"as_of\":{}", json!(time)));
        out.line(&format!("],\"count\":{count},\"more\":{more}{range},\"token\":{token}}}"))?;
    }
    out.flush()?;
    if count == 0 && global.output == Output::Text {
        hint(global, "no rows found");
    }
    if let Some(warning) = spreadsheet.warning() {
        outcome::warn(global.output, &warning);
    }
    if last_key.zip(lone_start(&args.bounds)).is_some_and(|(last, start)| args.reverse || !last.starts_with(start)) {
        hint_lone_start(global, "range", &args.bounds);
    }
    Ok(Outcome::Done)
}

/// Reads the next keys of a scan, then their rows, each with its time to live in milliseconds. Returns `None` at the end. Omits rows
/// that were deleted since the scan. Of a large Redis collection it returns only the root, so that memory stays bounded.
async fn page_with_expiry(
    keys: &mut Rows,
    keyspace: &Keyspace,
    global: &Global,
    scanned: &mut u64,
) -> Result<Option<Vec<(Row, Option<u64>)>>, Error> {
    let mut page = Vec::new();
    while page.len() < PAGE_ROWS
        && let Some(row) = keys.next().await?
    {
        page.push(row.key);
    }
    if page.is_empty() {
        return Ok(None);
    }
    *scanned += page.len() as u64;
    let keyspace = keyspace.with_pages();
    let rows = keyspace.get_many(&page).not_atomic().consistency(global.consistency.into()).with_expiry().await?;
    Ok(Some(rows.into_iter().flatten().map(|row| (row.row, ttl_ms(row.expiry))).collect()))
}

/// Replaces the root of a large Redis collection by the whole value. Returns `None` if the key was deleted since.
async fn whole_row(
    stored: (Row, Option<u64>),
    keyspace: &Keyspace,
    global: &Global,
) -> Result<Option<(Row, Option<u64>)>, Error> {
    if Root::of(&stored.0.value).is_none() {
        return Ok(Some(stored));
    }
    match keyspace.get(&stored.0.key).consistency(global.consistency.into()).with_expiry().await {
        // It has lost pages. A refusal would hide all later rows.
        Err(Error::Refused { code: RefusalCode::Conflict, text }) => {
            outcome::warn(global.output, &text);
            Ok(Some(stored))
        }
        whole => Ok(whole?.map(|whole| (whole.row, ttl_ms(whole.expiry)))),
    }
}

/// Prints a row in the chosen format.
pub fn print(
    out: &mut Out,
    format: Output,
    row: &Row,
    keys_only: bool,
    expires_in_ms: Option<u64>,
) -> Result<(), CliError> {
    let value = (!keys_only).then_some(&row.value[..]);
    match format {
        Output::Text => out.row(&row.key, value, row.version),
        Output::Json => out.json(&row_json(&row.key, value, row.version).expiring_in(expires_in_ms)),
        Output::Jsonl => out.json_line(&row_json(&row.key, value, row.version).expiring_in(expires_in_ms)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_combines_bounds_and_prefix() {
        let bounds = Bounds { start: Some("ab".into()), end: Some("z".into()), prefix: Some("a".into()) };
        assert_eq!(range_of(&bounds), KeyRange::from("ab".."b"));
        assert_eq!(range_of(&Bounds { start: None, end: None, prefix: None }), KeyRange::from(..));
    }

    #[test]
    fn range_continues_after_key_in_both_directions() {
        let range = KeyRange::from("a".."z");
        assert_eq!(range_after(range.clone(), b"m", false), KeyRange::from("m\0".."z"));
        assert_eq!(range_after(range, b"m", true), KeyRange::from("a".."m"));
    }
}
