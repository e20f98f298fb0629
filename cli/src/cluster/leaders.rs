//! `cluster leaders`: shows and sets where leaders are placed.

use crate::args::{Global, Leaders, LeadersMode, Output};
use crate::connection::connect_to_cluster;
use crate::terminal::escapes::printable;
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::Out;
use serde_json::{Value, json};
use shkv_client::{LeaderMode, LeaderPlacement};
use shkv_proto::{KeyspaceId, Map};

/// Maximum number of keyspaces whose reason the text names.
const REASONS_SHOWN: usize = 3;

/// Runs the command `cluster leaders [auto|spread|prefer DOMAIN…]`.
pub async fn run(global: &Global, args: &Leaders) -> Result<Outcome, CliError> {
    if let (Some(LeadersMode::Auto | LeadersMode::Spread), Some(domain)) = (args.mode, args.domains.first()) {
        return Err(CliError::Usage(format!("unexpected argument {domain:?}: only `prefer` takes domains")));
    }
    let client = connect_to_cluster(global).await?;
    let wanted = match args.mode {
        Some(LeadersMode::Auto) => Some(LeaderMode::Auto),
        Some(LeadersMode::Spread) => Some(LeaderMode::Spread),
        Some(LeadersMode::Prefer) => {
            client.prefer_domains(args.domains.clone()).await?;
            None
        }
        None => None,
    };
    let map = client.status().await?.map;
    let placement = client.leaders(wanted).await?;
    let preferred = client.domains().await?.preferred;
    let mut out = Out::new();
    match global.output {
        Output::Text => out.line(&text(&placement, &preferred, map.as_ref()))?,
        Output::Json | Output::Jsonl => out.json_line(&as_json(&placement, &preferred, map.as_ref()))?,
    }
    out.flush()?;
    Ok(Outcome::Done)
}

/// Describes the placement and its reasons in one line.
pub fn text(placement: &LeaderPlacement, preferred: &[String], map: Option<&Map>) -> String {
    let text = text_of_load(placement, map);
    if preferred.is_empty() {
        text
    } else {
        format!("{text}; preferred domains: {}", printable(preferred.join(", ").as_bytes()))
    }
}

fn text_of_load(placement: &LeaderPlacement, map: Option<&Map>) -> String {
    if let Some(reason) = &placement.all_spread {
        return format!("leaders are spread: {reason}");
    }
    if placement.spread.is_empty() {
        return "leaders are gathered by keyspace, which needs the fewest messages".to_owned();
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

/// Returns the mode, the preferred domains, and for each keyspace the reason why its leaders are spread, or `null`.
pub fn as_json(placement: &LeaderPlacement, preferred: &[String], map: Option<&Map>) -> Value {
    let keyspaces = map.into_iter().flat_map(|map| &map.keyspaces).map(|keyspace| {
        let own_reason = placement.spread.iter().find(|(id, _)| *id == keyspace.id).map(|(_, reason)| reason);
        let reason = placement.all_spread.as_ref().or(own_reason);
        json!({"name": keyspace.name, "leaders": if reason.is_some() { "spread" } else { "gathered" }, "reason": reason})
    });
    let mode = if placement.mode == LeaderMode::Spread { "spread" } else { "auto" };
    json!({"mode": mode, "preferred_domains": preferred, "keyspaces": keyspaces.collect::<Vec<_>>()})
}
