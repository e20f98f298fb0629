//! `cluster reset-clocks`: sets the clocks of shards back to the time of day.

use crate::args::Global;
use crate::connection::connect_to_cluster;
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::{after_write, print_result};
use serde_json::json;
use shkv_proto::KeyspaceId;
use shkv_server::reset_shard_clocks;

/// Runs the command `cluster reset-clocks`. A keyspace that fails does not stop the others.
pub async fn run(global: &Global) -> Result<Outcome, CliError> {
    let client = connect_to_cluster(global).await?;
    let map = client.newest_map().await?;
    let named = map.keyspaces.iter().map(|info| (info.id, format!("keyspace {}", info.name)));
    let mut leads_ms = vec![];
    let mut failures = vec![];
    for (keyspace, name) in named.chain([(KeyspaceId::SYSTEM, "the system shard".to_owned())]) {
        match reset_shard_clocks(&client, keyspace).await {
            Ok(ended_ms) => leads_ms.extend(ended_ms),
            Err(error) => failures.push((format!("{name}: {error}"), error)),
        }
    }
    let lead_ms = leads_ms.iter().copied().max().unwrap_or(0);
    let text = match leads_ms.len() {
        0 if failures.is_empty() => "no shard clock is ahead".to_owned(),
        0 => "no keyspace was completed".to_owned(),
        count => format!(
            "set {count} of the shard clocks back by up to {} s; rows that got a time to live while they were ahead \
             live that much longer",
            lead_ms / 1_000
        ),
    };
    if let Some((_, first)) = failures.first() {
        let lines: Vec<&str> = failures.iter().map(|(line, _)| &line[..]).collect();
        let text = format!("{text}; run the command again for:\n  {}", lines.join("\n  "));
        return Err(CliError::Explained(first.clone(), text));
    }
    after_write(&text, print_result(global.output, &text, &json!({"shards": leads_ms.len(), "lead_ms": lead_ms})))
}
