//! `cluster level`: shows and holds the feature level, and shows which members keep it from rising.

use crate::args::{Global, Level, Output};
use crate::connection::connect_to_cluster;
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::Out;
use serde_json::{Value, json};
use shkv_client::FeatureLevel;
use shkv_proto::feature::is_behind;

/// Runs the command `cluster level [--hold|--release]`.
pub async fn run(global: &Global, args: &Level) -> Result<Outcome, CliError> {
    let level = connect_to_cluster(global).await?.feature_level(args.hold_change()).await?;
    let mut out = Out::new();
    match global.output {
        Output::Text => out.line(&text(&level))?,
        Output::Json | Output::Jsonl => out.json_line(&as_json(&level))?,
    }
    out.flush()?;
    Ok(Outcome::Done)
}

/// Formats the feature level as text, with what keeps it from rising.
pub fn text(level: &FeatureLevel) -> String {
    let FeatureLevel { level: current, hold, highest, behind, .. } = level;
    match () {
        () if *hold => format!("feature level {current}, held: `shkv cluster level --release` lets it rise"),
        () if !is_behind(*current, *highest) => format!("feature level {current}"),
        () if behind.is_empty() => format!("feature level {current}; it rises to {highest} in some seconds"),
        () => format!("feature level {current}; it does not rise to {highest} yet: {}", behind.join(", ")),
    }
}

/// Converts the feature level to JSON.
pub fn as_json(level: &FeatureLevel) -> Value {
    json!({"level": level.level, "hold": level.hold, "highest": level.highest, "behind": level.behind})
}
