//! Analyses of load balancing: how evenly requests are distributed over servers, and how many move to another server when one is removed.
//! They cover consistent hashing with several pairs of hash functions, rendezvous hashing and, if an address is given, requests for `/home`
//! of a running cluster.

use crate::database;
use crate::http::HttpConnection;
use crate::plot::{Axis, Series, bars, lines};
use crate::report::{Report, Table};
use anyhow::Context;
use serde_json::{Value, json};
use shkv_proto::hashing::key_hash;
use shkv_proto::ring::{Distribution, Functions, Rendezvous, SlotRing};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::task::JoinSet;

/// Number of servers in the first analysis.
const SERVERS: u64 = 3;
/// Numbers of servers in the second analysis.
const RANGE: std::ops::RangeInclusive<u64> = 2..=6;
/// The compared methods of choosing a server: consistent hashing with these hash functions, or `None` for rendezvous hashing.
const METHODS: [(&str, Option<Functions>); 5] = [
    ("quadratic", Some(Functions::Quadratic)),
    ("large quadratic", Some(Functions::LargeQuadratic)),
    ("SHA-256", Some(Functions::Sha256)),
    ("XXH3", Some(Functions::Xxh3)),
    ("rendezvous", None),
];

/// The parameters of the analyses.
#[derive(Clone, Debug)]
pub struct AnalysisOptions {
    /// Number of requests in each analysis.
    pub requests: u64,
    /// Maximum number of requests in flight.
    pub concurrency: u32,
    /// The HTTP listener of a running cluster.
    pub http: Option<String>,
    /// Whether to measure the database of that listener, too. This initialises it again, which deletes its rows.
    pub database: bool,
}

/// The results.
#[derive(Debug)]
pub struct Findings {
    /// An HTML report.
    pub report: Report,
    /// Tables for a terminal.
    pub text: String,
    /// The figures as JSON.
    pub json: Value,
}

impl Findings {
    /// Adds a table to the report and to the text. The heading is added to the text only.
    pub fn table(&mut self, heading: &str, table: &Table) {
        self.report.table(table);
        self.text.push_str(&format!("{heading}\n{}\n", table.text()));
    }
}

/// Runs the analyses.
///
/// # Errors
/// If the cluster cannot be reached or refuses a request.
pub async fn run(options: &AnalysisOptions) -> anyhow::Result<Findings> {
    let mut findings = Findings { report: Report::new("shkv: analyses"), text: String::new(), json: json!({}) };
    analyse_hashing(&mut findings, options.requests)?;
    if let Some(addr) = &options.http {
        analyse_home_requests(&mut findings, addr, options).await?;
        if options.database {
            database::run(&mut findings, addr, options).await?;
        }
    }
    Ok(findings)
}

/// Returns the ids of the requests: numbers of six digits, the same ones in each run.
fn requests(count: u64) -> Vec<u64> {
    (0..count).map(|n| 100_000 + key_hash(&n.to_le_bytes()) % 900_000).collect()
}

fn distribution(functions: Option<Functions>, servers: u64, requests: &[u64]) -> anyhow::Result<Distribution> {
    Ok(match functions {
        None => Distribution::of(Rendezvous::default, servers, requests)?,
        Some(functions) => Distribution::of(|| SlotRing::new(functions), servers, requests)?,
    })
}

/// Runs the analyses that need no cluster.
fn analyse_hashing(findings: &mut Findings, count: u64) -> anyhow::Result<()> {
    let requests = requests(count);
    let heading = format!("Load balancer: {count} requests to {SERVERS} servers");
    findings.report.heading(&heading);
    let mut table = Table::new(&["functions", "server 1", "server 2", "server 3", "mean", "deviation"]);
    let (mut results_json, mut shares) = (Vec::new(), Vec::new());
    for (name, functions) in METHODS {
        let distribution = distribution(functions, SERVERS, &requests)?;
        let mut cells = vec![name.to_owned()];
        cells.extend(distribution.counts.iter().map(u64::to_string));
        let deviation = distribution.deviation();
        cells.extend([format!("{:.1}", count as f64 / SERVERS as f64), format!("{deviation:.1}")]);
        table.row(cells);
        results_json.push(json!({"functions": name, "counts": distribution.counts, "deviation": deviation}));
        shares
            .push(Series { name: name.into(), points: points(distribution.counts.iter().map(|count| *count as f64)) });
    }
    findings.table(&heading, &table);
    let groups: Vec<String> = (1..=SERVERS).map(|server| format!("server {server}")).collect();
    findings.report.chart(&bars("Requests per server", &Axis::linear("requests"), &groups, &shares));
    findings.json["spread"] = json!(results_json);

    let heading = format!("Load balancer: {count} requests to {} to {} servers", RANGE.start(), RANGE.end());
    findings.report.heading(&heading);
    let mut table =
        Table::new(&["functions", "servers", "min", "mean", "max", "deviation", "moved by removal", "last server had"]);
    let (mut results_json, mut deviations, mut moved) = (Vec::new(), Vec::new(), Vec::new());
    for (name, functions) in METHODS {
        let (mut deviation, mut moves) = (Vec::new(), Vec::new());
        for servers in RANGE {
            let distribution = distribution(functions, servers, &requests)?;
            let mean = count as f64 / servers as f64;
            let last_server_requests = distribution.counts.last().copied().unwrap_or(0);
            table.row(vec![
                name.into(),
                servers.to_string(),
                distribution.counts.iter().min().copied().unwrap_or(0).to_string(),
                format!("{mean:.1}"),
                distribution.counts.iter().max().copied().unwrap_or(0).to_string(),
                format!("{:.1}", distribution.deviation()),
                distribution.moved_by_remove.to_string(),
                last_server_requests.to_string(),
            ]);
            deviation.push((servers as f64, distribution.deviation()));
            moves.push((servers as f64, distribution.moved_by_remove as f64));
            results_json.push(json!({
                "functions": name, "servers": servers, "counts": distribution.counts, "mean": mean,
                "deviation": distribution.deviation(), "moved_by_drop": distribution.moved_by_remove,
            }));
        }
        deviations.push(Series { name: name.into(), points: deviation });
        moved.push(Series { name: name.into(), points: moves });
    }
    findings.table(&heading, &table);
    let ticks = RANGE.map(|servers| (servers as f64, servers.to_string())).collect();
    let axis = Axis { ticks, ..Axis::linear("servers") };
    let line_chart = |title: &str, series: &[Series]| lines(title, &axis, &Axis::linear("requests"), series);
    findings.report.chart(&line_chart("Standard deviation of the requests per server", &deviations));
    findings.report.text(
        "If the last server is removed, only its requests should move. A replacement with its number gets them back.",
    );
    findings.report.chart(&line_chart("Requests that move when the last server is removed", &moved));
    findings.json["servers"] = json!(results_json);
    Ok(())
}

/// Returns a point for each bar of a chart, from the heights of the bars.
pub fn points(heights: impl Iterator<Item = f64>) -> Vec<(f64, f64)> {
    (0..).map(f64::from).zip(heights).collect()
}

/// Sends `count` requests, up to `concurrency` of them concurrently on separate connections. Returns the parsed responses in any order.
///
/// # Errors
/// The first error.
pub async fn send_all<T: Send + 'static>(
    addr: &str,
    count: u64,
    concurrency: u32,
    kind: impl RequestKind<T>,
) -> anyhow::Result<Vec<T>> {
    let next = Arc::new(AtomicU64::new(0));
    let mut workers = JoinSet::new();
    for _ in 0..u64::from(concurrency).min(count) {
        let (next, kind, mut server) = (next.clone(), kind.clone(), HttpConnection::new(addr));
        workers.spawn(async move {
            let mut done = Vec::new();
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return anyhow::Ok(done);
                }
                let request = kind.request(number);
                let response = server.json(request.0, request.1, &request.2).await?;
                done.push(kind.parse_response(&response)?);
            }
        });
    }
    let mut done = Vec::new();
    while let Some(worker) = workers.join_next().await {
        done.extend(worker.context("a task that sends requests failed")??);
    }
    Ok(done)
}

/// The requests that [`send_all`] sends.
pub trait RequestKind<T>: Clone + Send + 'static {
    /// Returns the method, path and body of a request.
    fn request(&self, number: u64) -> (&'static str, &'static str, Value);
    /// Checks a response, and returns its result.
    ///
    /// # Errors
    /// If the response is not the expected one.
    fn parse_response(&self, response: &Value) -> anyhow::Result<T>;
}

/// Requests `/home`, and returns the name of the server in the response.
#[derive(Clone)]
struct HomeRequests;

impl RequestKind<String> for HomeRequests {
    fn request(&self, _: u64) -> (&'static str, &'static str, Value) {
        ("GET", "/home", Value::Null)
    }

    fn parse_response(&self, response: &Value) -> anyhow::Result<String> {
        let message = response["message"].as_str().context("the response to /home has no message")?;
        Ok(message.rsplit(':').next().unwrap_or(message).trim().to_owned())
    }
}

/// Counts how many requests for `/home` each server of a running cluster answers.
async fn analyse_home_requests(findings: &mut Findings, addr: &str, options: &AnalysisOptions) -> anyhow::Result<()> {
    let replicas = HttpConnection::new(addr).json("GET", "/rep", &Value::Null).await?;
    let servers = replicas["message"]["N"].as_u64().context("the response to /rep has no number of replicas")?;
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for server in send_all(addr, options.requests, options.concurrency, HomeRequests).await? {
        *counts.entry(server).or_default() += 1;
    }
    let mean = options.requests as f64 / servers.max(1) as f64;
    let silent = servers.saturating_sub(counts.len() as u64) as f64 * mean * mean;
    let squares: f64 = counts.values().map(|count| (*count as f64 - mean).powi(2)).sum::<f64>() + silent;
    let deviation = (squares / servers.max(1) as f64).sqrt();
    let heading = format!("Running cluster: {} requests for /home over {servers} servers", options.requests);
    findings.report.heading(&heading);
    let mut table = Table::new(&["server", "requests", "mean", "deviation"]);
    for (server, count) in &counts {
        table.row(vec![server.clone(), count.to_string(), format!("{mean:.1}"), format!("{deviation:.1}")]);
    }
    findings.table(&heading, &table);
    let groups: Vec<String> = counts.keys().cloned().collect();
    let series = [Series { name: "requests".into(), points: points(counts.values().map(|count| *count as f64)) }];
    findings.report.chart(&bars("Requests per server", &Axis::linear("requests"), &groups, &series));
    findings.json["home"] = json!({"servers": servers, "counts": counts, "deviation": deviation});
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::fake;

    fn options(http: Option<String>) -> AnalysisOptions {
        AnalysisOptions { requests: 1_000, concurrency: 7, http, database: false }
    }

    #[tokio::test]
    async fn all_methods_are_analysed_for_all_server_counts() {
        let findings = run(&options(None)).await.unwrap();
        let all = findings.json["servers"].as_array().unwrap();
        assert_eq!(all.len(), METHODS.len() * 5);
        for one in all {
            let counts: Vec<u64> = one["counts"].as_array().unwrap().iter().filter_map(Value::as_u64).collect();
            assert_eq!(counts.iter().sum::<u64>(), 1_000);
            assert_eq!(one["moved_by_drop"].as_u64(), counts.last().copied(), "{one}: other requests must not move");
        }
        let html = findings.report.finish();
        assert_eq!(html.matches("<svg").count(), 3);
        assert!(html.contains("SHA-256") && findings.text.contains("rendezvous"));
    }

    #[tokio::test]
    async fn server_without_responses_counts_as_zero_requests() {
        let next = AtomicU64::new(0);
        let handler = move |_: &str, path: &str, _: &[u8]| {
            let results_json = match path {
                "/rep" => json!({"message": {"N": 3, "replicas": ["a", "b", "c"]}, "status": "successful"}),
                _ => {
                    let server = 1 + u64::from(next.fetch_add(1, Ordering::Relaxed).is_multiple_of(4));
                    json!({"message": format!("Hello from Server: {server}"), "status": "successful"})
                }
            };
            (200, results_json.to_string().into_bytes())
        };
        let (addr, connections) = fake::serve(Arc::new(handler)).await;
        let findings = run(&options(Some(addr))).await.unwrap();
        assert_eq!(findings.json["home"]["counts"], json!({"1": 750, "2": 250}));
        let expected =
            ((750.0_f64 - 1_000.0 / 3.0).powi(2) + (250.0_f64 - 1_000.0 / 3.0).powi(2) + (1_000.0_f64 / 3.0).powi(2))
                / 3.0;
        assert!((findings.json["home"]["deviation"].as_f64().unwrap() - expected.sqrt()).abs() < 1e-6);
        assert_eq!(connections.load(Ordering::Relaxed), 8, "one for /rep, and one for each concurrent request");
    }
}
