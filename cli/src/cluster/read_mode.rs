//! `cluster reads`: shows and sets whether linearizable reads rely on clocks.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits")]

use crate::args::{Global, Output, Reads, ReadsMode};
use crate::connection::connect_to_cluster;
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::Out;
use serde_json::json;
use shkv_client::{Client, Error, ReadMode, ReadModeStatus};
use std::time::Duration;
use tokio::time::Instant;

/// Pause between two queries while nodes have not confirmed a new mode.
const POLL_EVERY: Duration = Duration::from_millis(200);

/// Runs the command `cluster reads [lease|quorum]`.
pub async fn run(global: &Global, args: &Reads) -> Result<Outcome, CliError> {
    let wanted = args.mode.map(|mode| match mode {
        ReadsMode::Lease => ReadMode::Lease,
        ReadsMode::Quorum => ReadMode::Quorum,
    });
    let client = connect_to_cluster(global).await?;
    let deadline = Instant::now() + args.wait;
    let mut status = request(&client, wanted, deadline).await?;
    if let Some(wanted) = wanted {
        while status.mode == wanted && !status.pending.is_empty() && Instant::now() < deadline {
            tokio::time::sleep(POLL_EVERY).await;
            // The mode is stored, so a failed query must not be reported as "nothing was done".
            status = client.read_mode(None).await.unwrap_or(status);
        }
        if status.mode != wanted {
            return Err(CliError::Failed(format!("another command has set the read mode to {}", name(&status))));
        }
        if !status.pending.is_empty() {
            return Err(Error::Unknown { text: text(&status) }.into());
        }
    }
    let mut out = Out::new();
    match global.output {
        Output::Text => out.line(&text(&status))?,
        Output::Json | Output::Jsonl => {
            out.json_line(
                &json!({"mode": name(&status), "in_force": status.pending.is_empty(), "pending": status.pending}),
            )?;
        }
    }
    out.flush()?;
    Ok(Outcome::Done)
}

/// Sets or reads the mode. Repeats a request with an unknown outcome until `deadline`, because setting is idempotent.
async fn request(client: &Client, wanted: Option<ReadMode>, deadline: Instant) -> Result<ReadModeStatus, Error> {
    let mut response = client.read_mode(wanted).await;
    while matches!(response, Err(Error::Unknown { .. })) && Instant::now() < deadline {
        tokio::time::sleep(POLL_EVERY).await;
        // After another error the outcome of the first request is still unknown.
        response = client.read_mode(wanted).await.or(response);
    }
    response
}

fn name(status: &ReadModeStatus) -> &'static str {
    if status.mode == ReadMode::Quorum { "quorum" } else { "lease" }
}

fn text(status: &ReadModeStatus) -> String {
    let mode = name(status);
    if status.pending.is_empty() {
        return format!("read mode {mode}: in force on all nodes");
    }
    let pending = status.pending.join(", ");
    format!("read mode {mode}: stored, but not confirmed by {pending}; `shkv cluster reads` shows when it is in force")
}
