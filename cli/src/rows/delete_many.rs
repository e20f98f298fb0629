//! `del` of many rows: with a prefix, in a range, or all. An interrupted command can be repeated to delete the rest.

use crate::args::{Bounds, Global, Many, Output};
use crate::connection::{connect, with_cause};
use crate::rows::range::range_of;
use crate::rows::undo::Undo;
use crate::terminal::outcome::{self, CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use shkv_client::{Error, RefusalCode};
use std::io::{IsTerminal, stderr};

/// Deletes all selected rows, or only counts them if `dry_run`.
pub async fn run(global: &Global, many: Many, dry_run: bool) -> Result<Outcome, CliError> {
    let Many { prefix, start, end, all: _ } = many;
    // An empty bound is probably an unset variable in a script.
    for (name, bound) in [("prefix", &prefix), ("start", &start), ("end", &end)] {
        if bound.as_ref().is_some_and(|bound| bound.is_empty()) {
            let text = format!("--{name} is empty; leave it out, or to remove all rows of the keyspace use --all");
            return Err(CliError::Usage(text));
        }
    }
    let bounds = Bounds { start, end, prefix };
    let range = range_of(&bounds);
    let (client, keyspace) = connect(global).await?;
    if dry_run {
        let rows = with_cause(&client, global, None, keyspace.count(range).await).await?;
        return print_result(
            global.output,
            &format!("would remove {rows}"),
            &json!({"removed": 0, "would_remove": rows}),
        );
    }
    let undo = Box::pin(Undo::prepare(&client, &keyspace, &global.keyspace)).await;
    let bar = bar(global.output);
    let mut steps = keyspace.delete_range(range).steps();
    let result = loop {
        match steps.next().await {
            Ok(Some(removed)) => bar.set_position(removed),
            Ok(None) => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    bar.finish_and_clear();
    let removed = steps.removed();
    let undo = match undo {
        Some(undo) if removed == 0 && result.is_ok() => {
            undo.discard().await;
            None
        }
        undo => undo.map(|undo| undo.into_command(global, &bounds)),
    };
    if let Some((introduction, command)) = undo.as_ref().filter(|_| global.output == Output::Text || result.is_err()) {
        outcome::warn(global.output, &format!("{introduction}: {command}"));
    }
    if let Err(error) = result {
        if error.code() == Some(RefusalCode::UnknownKeyspace) {
            // The same command would delete the rows that have got the name since.
            outcome::warn(global.output, &format!("{removed} rows were removed"));
        } else if removed > 0 || !matches!(error, Error::Refused { .. }) {
            outcome::warn(global.output, &format!("{removed} rows were removed; run the same command to continue"));
        }
        let failed = with_cause(&client, global, None, Err(error)).await;
        return if removed > 0 { failed.map_err(CliError::after_effect) } else { failed };
    }
    let mut json = json!({"removed": removed, "token": client.token().to_string()});
    if let Some((_, command)) = undo {
        json["undo"] = command.into();
    }
    let text = format!("removed {removed}");
    after_write(&text, print_result(global.output, &text, &json))
}

/// Creates a progress bar, which is hidden unless standard error is a terminal and the output is text.
fn bar(output: Output) -> ProgressBar {
    match ProgressStyle::with_template("{pos} rows removed, {per_sec}") {
        Ok(style) if output == Output::Text && stderr().is_terminal() => ProgressBar::no_length().with_style(style),
        _ => ProgressBar::hidden(),
    }
}
