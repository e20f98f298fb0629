//! `hashing`: compares methods of consistent hashing by how evenly they distribute requests over 2 to 6 servers, and how many
//! requests move when a server is added or removed.

use crate::args::{Global, Hashing, Output};
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::Out;
use serde_json::json;
use shkv_proto::hashing::key_hash;
use shkv_proto::ring::{Distribution, Functions, Rendezvous, RingFull, SlotRing};

/// Numbers of servers to compare.
const SERVERS: std::ops::RangeInclusive<u64> = 2..=6;

/// Runs the command `hashing`.
pub fn run(global: &Global, args: &Hashing) -> Result<Outcome, CliError> {
    // Deterministic pseudo-random numbers of six digits.
    let requests: Vec<u64> = (0..args.requests).map(|n| 100_000 + key_hash(&n.to_le_bytes()) % 900_000).collect();
    let mut out = Out::new();
    if global.output == Output::Text {
        out.line(&format!(
            "{} requests; MOVED: when a server is added / when the last one is removed",
            requests.len()
        ))?;
        out.line(&format!(
            "{:<16} {:>7} {:>8} {:>8} {:>9}  {:<17}  LEAST POSSIBLE",
            "FUNCTIONS", "SERVERS", "LEAST", "MOST", "DEVIATION", "MOVED"
        ))?;
    }
    let methods: [(&str, Option<Functions>); 5] = [
        ("rendezvous-xxh3", None),
        ("ring-quadratic", Some(Functions::Quadratic)),
        ("ring-large", Some(Functions::LargeQuadratic)),
        ("ring-sha256", Some(Functions::Sha256)),
        ("ring-xxh3", Some(Functions::Xxh3)),
    ];
    for (name, functions) in methods {
        for servers in SERVERS {
            let distribution = distribution(functions, servers, &requests)
                .map_err(|error| CliError::Failed(format!("{name} with {servers} servers: {error}")))?;
            let (least, most) = (
                distribution.counts.iter().min().copied().unwrap_or(0),
                distribution.counts.iter().max().copied().unwrap_or(0),
            );
            match global.output {
                Output::Text => out.line(&format!(
                    "{name:<16} {servers:>7} {least:>8} {most:>8} {:>9.1}  {:>7} / {:<7}  {:>7} / {}",
                    distribution.deviation(),
                    distribution.moved_by_add,
                    distribution.moved_by_remove,
                    args.requests / (servers + 1),
                    args.requests / servers,
                ))?,
                Output::Json | Output::Jsonl => out.json_line(&json!({
                    "functions": name, "servers": servers, "counts": distribution.counts,
                    "deviation": distribution.deviation(), "moved_by_add": distribution.moved_by_add,
                    "moved_by_remove": distribution.moved_by_remove,
                }))?,
            }
        }
    }
    out.flush()?;
    Ok(Outcome::Done)
}

fn distribution(functions: Option<Functions>, servers: u64, requests: &[u64]) -> Result<Distribution, RingFull> {
    match functions {
        None => Distribution::of(Rendezvous::default, servers, requests),
        Some(functions) => Distribution::of(|| SlotRing::new(functions), servers, requests),
    }
}
