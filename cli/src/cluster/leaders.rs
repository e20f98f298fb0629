//! `cluster leaders`: shows and sets whether the leaders of a keyspace are gathered on few nodes.

use crate::args::{Global, Leaders, LeadersMode, Output};
use crate::connection::connect_to_cluster;
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::Out;
use serde_json::{Value, json};
use shkv_client::{LeaderMode, LeaderPlacement};
use shkv_proto::{KeyspaceId, Map};

/// Maximum number of keyspaces whose reason the text names.
const REASONS_SHOWN: usize = 3;

/// Runs the command `cluster leaders [auto|spread]`.
pub async fn run(global: &Global, args: &Leaders) -> Result<Outcome, CliError> {
    let wanted = args.mode.map(|mode| match mode {
        LeadersMode::Auto => LeaderMode::Auto,
        LeadersMode::Spread => LeaderMode::Spread,
    });
    let client = connect_to_cluster(global).await?;
    let map = client.status().await?.map;
    let placement = client.leaders(wanted).await?;
    let mut out = Out::new();
    match global.output {
        Output::Text => out.line(&text(&placement, map.as_ref()))?,
        Output::Json | Output::Jsonl => out.json_line(&as_json(&placement, map.as_ref()))?,
    }
    out.flush()?;
    Ok(Outcome::Done)
}

/// Describes the placement and its reasons in one line.
pub fn text(placement: &LeaderPlacement, map: Option<&Map>) -> String {
    if let Some(reason) = &placement.all_spread {
        return format!("leaders are spread: {reason}");
    }
    if placement.spread.is_empty() {
        return "leaders are gathered by keyspace: more nodes would not be faster now".to_owned();
    }
    let name_of = |id: KeyspaceId| {
        let keyspace = map.and_then(|map| map.keyspaces.iter().find(|keyspace| keyspace.id == id));
        keyspace.map_or_else(|| format!("keyspace {id}"), |keyspace| keyspace.name.clone())
    };
    let shown = placement.spread.iter().take(REASONS_SHOWN);
    let mut reasons: Vec<String> = shown.map(|(id, reason)| format!("{} ({reason})", name_of(*id))).collect();
    if placement.spread.len() > REASONS_SHOWN {
        reasons.push(format!("and {} more", placement.spread.len() - REASONS_SHOWN));
    }
    format!("leaders are spread for {}, and gathered for other keyspaces", reasons.join(", "))
}

/// Returns the mode, and for each keyspace the reason why its leaders are spread, or `null`.
pub fn as_json(placement: &LeaderPlacement, map: Option<&Map>) -> Value {
    let keyspaces = map.into_iter().flat_map(|map| &map.keyspaces).map(|keyspace| {
        let own_reason = placement.spread.iter().find(|(id, _)| *id == keyspace.id).map(|(_, reason)| reason);
        let reason = placement.all_spread.as_ref().or(own_reason);
        json!({"name": keyspace.name, "leaders": if reason.is_some() { "spread" } else { "gathered" }, "reason": reason})
    });
    let mode = if placement.mode == LeaderMode::Spread { "spread" } else { "auto" };
    json!({"mode": mode, "keyspaces": keyspaces.collect::<Vec<_>>()})
}
