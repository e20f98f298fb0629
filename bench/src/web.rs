//! Compares the HTTP API with a web server: gets of rows from `/v1/kv` with gets of a static file. Optionally also measures inserts of
//! single rows into the database.
//!
//! In each round, all of them are measured in turn, because a machine's speed varies. The results are medians, and ratios within the same
//! round. Each request in flight has its own persistent connection.

use crate::http::HttpConnection;
use crate::local;
use crate::measure::{Outcome, Tally, Usage, Window, measure};
use crate::pace::Pace;
use crate::plan::{Plan, rng_of};
use crate::report::Table;
use crate::store::{self, Target, UsageReader};
use crate::workload::{Op, OpGenerator};
use anyhow::{Context, bail, ensure};
use serde_json::{Map, Value, json};
use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::task::JoinSet;

/// The name of the web server's processes, whose CPU time is measured.
const WEB_SERVER: &str = "nginx";
/// Number of shards of the database, and number of ids in each.
const SHARDS: u64 = 4;
const SHARD_SIZE: u64 = 1 << 40;
/// Number of servers that each shard is placed on, if the cluster has that many.
const REPLICAS_MAX: usize = 3;

/// The parameters of the measurement.
#[derive(Clone, Debug)]
pub struct WebOptions {
    /// The cluster's HTTP listener.
    pub http: String,
    /// A static file on a web server, as `http://HOST:PORT/PATH`.
    pub file: Option<String>,
    /// Whether to measure inserts into the listener's database. It is configured again, which deletes its rows.
    pub database: bool,
    /// Number of rounds.
    pub rounds: u32,
}

/// The results of all rounds.
#[derive(Debug)]
pub struct WebResults {
    /// Each kind of request with its rounds.
    rounds_by_kind: Vec<(&'static str, Vec<Outcome>)>,
}

/// The requests of a worker.
#[derive(Debug)]
enum RequestSource {
    File(String),
    Rows(String, OpGenerator),
    Writes(Arc<AtomicU64>),
}

impl RequestSource {
    /// Returns the method, path and body of the next request.
    fn next(&mut self) -> anyhow::Result<(&'static str, String, Vec<u8>)> {
        Ok(match self {
            Self::File(path) => ("GET", path.clone(), vec![]),
            Self::Rows(keyspace, generator) => match generator.next_op() {
                Op::Get(key) => ("GET", format!("/v1/kv/{keyspace}/{}", String::from_utf8_lossy(&key)), vec![]),
                other => bail!("{other:?} is not a read of one row"),
            },
            Self::Writes(next) => ("POST", "/write".into(), row(next.fetch_add(1, Ordering::Relaxed)).into_bytes()),
        })
    }
}

/// Returns a body that inserts a row. Each `number` maps to a different id, and consecutive numbers map to different shards.
fn row(number: u64) -> String {
    let id = number % SHARDS * SHARD_SIZE + number / SHARDS;
    format!(r#"{{"data":[{{"Stud_id":{id},"Stud_name":"name {number}","Stud_marks":"{}"}}]}}"#, number % 101)
}

/// Runs all rounds. The plan sets the durations, the number of connections and the rows that are read.
///
/// # Errors
/// When a server cannot be reached, or all requests of a kind fail.
pub async fn run(target: &Target, options: &WebOptions, plan: &Plan) -> anyhow::Result<WebResults> {
    let file = options.file.as_deref().map(split_url).transpose()?;
    store::load(&[target.connect().await?], plan).await?;
    if options.database {
        configure(&options.http).await.context("configuring the database")?;
    }
    let (usage_reader, written) = (UsageReader::new(target).await?, Arc::new(AtomicU64::new(0)));
    let (mut files, mut rows, mut writes) = (vec![], vec![], vec![]);
    for round in 1..=options.rounds {
        eprintln!("shkv-bench: round {round} of {}", options.rounds);
        if let Some((addr, path)) = file {
            let source = |_| Ok(RequestSource::File(path.into()));
            files.push(work(addr, plan, source, async || Ok(web_usage())).await.context("the static file")?);
        }
        let source = |seed| {
            let generator = plan.workload.generator(rng_of(seed), Arc::default())?;
            Ok(RequestSource::Rows(target.keyspace.clone(), generator))
        };
        rows.push(work(&options.http, plan, source, async || usage_reader.usage().await).await.context("rows")?);
        if options.database {
            let source = |_| Ok(RequestSource::Writes(written.clone()));
            writes
                .push(work(&options.http, plan, source, async || usage_reader.usage().await).await.context("writes")?);
        }
    }
    let all = [("static file, web server", files), ("row, GET /v1/kv", rows), ("row, POST /write", writes)];
    Ok(WebResults { rounds_by_kind: all.into_iter().filter(|(_, rounds)| !rounds.is_empty()).collect() })
}

/// Splits `http://HOST:PORT/PATH` into address and path.
fn split_url(url: &str) -> anyhow::Result<(&str, &str)> {
    let rest = url.strip_prefix("http://").context("the address of a file must start with http://")?;
    let slash = rest.find('/').with_context(|| format!("{url} names no file"))?;
    Ok(rest.split_at(slash))
}

fn web_usage() -> Usage {
    Usage { cpu_us: local::cpu_us(WEB_SERVER), ..Usage::default() }
}

/// Configures the database on up to [`REPLICAS_MAX`] of the cluster's servers.
async fn configure(addr: &str) -> anyhow::Result<()> {
    let mut admin = HttpConnection::new(addr);
    let response = admin.json("GET", "/rep", &Value::Null).await?;
    let servers = response["message"]["replicas"].as_array().context("no list of servers")?;
    let names: Vec<&str> = servers.iter().filter_map(Value::as_str).take(REPLICAS_MAX).collect();
    let name = |shard: u64| format!("sh{}", shard + 1);
    let shards: Vec<Value> = (0..SHARDS)
        .map(|n| json!({"Stud_id_low": n * SHARD_SIZE, "Shard_id": name(n), "Shard_size": SHARD_SIZE}))
        .collect();
    let shard_names: Vec<String> = (0..SHARDS).map(name).collect();
    let init = json!({
        "N": names.len(),
        "schema": {"columns": ["Stud_id", "Stud_name", "Stud_marks"], "dtypes": ["Number", "String", "String"]},
        "shards": shards,
        "servers": names.iter().map(|server| ((*server).to_owned(), json!(shard_names))).collect::<Map<_, _>>(),
    });
    admin.json("POST", "/init", &init).await.map(|_| ())
}

async fn work(
    addr: &str,
    plan: &Plan,
    source: impl Fn(u64) -> anyhow::Result<RequestSource>,
    usage: impl AsyncFn() -> anyhow::Result<Usage>,
) -> anyhow::Result<Outcome> {
    let window = Arc::new(Window::default());
    let mut workers = JoinSet::new();
    let all = u64::from(plan.conns) * u64::from(plan.depth);
    for seed in 0..all {
        let (mut server, source, pace) = (HttpConnection::new(addr), source(seed)?, Pace::new(plan.rate, seed, all));
        if let RequestSource::File(_) = source {
            server.token = None; // the web server does not belong to the cluster
        }
        workers.spawn(send_requests(server, source, pace, window.clone()));
    }
    let outcome = measure(plan, &window, workers, usage).await?;
    ensure!(outcome.ops > 0, "no request to {addr} succeeded");
    Ok(outcome)
}

async fn send_requests(
    mut server: HttpConnection,
    mut source: RequestSource,
    mut pace: Pace,
    window: Arc<Window>,
) -> anyhow::Result<Tally> {
    let mut tally = Tally::default();
    while !window.is_over() {
        let (method, path, body) = source.next()?;
        let began = pace.begin().await;
        match server.request(method, &path, "application/json", &body).await {
            Ok(response) if response.status == 200 => tally.succeeded(&window, began),
            Ok(response) => {
                let words = String::from_utf8_lossy(&response.body);
                tally.failed(&window, &format!("{method} {path}: status {}: {words}", response.status)).await;
            }
            Err(error) => tally.failed(&window, &format!("{error:#}")).await,
        }
    }
    Ok(tally)
}

/// Returns the median; of an even number of values, the lower of the middle two.
fn median(mut numbers: Vec<f64>) -> f64 {
    numbers.sort_by(f64::total_cmp);
    numbers.get((numbers.len().max(1) - 1) / 2).copied().unwrap_or(f64::NAN)
}

impl WebResults {
    fn rounds_of(&self, name: &str) -> Option<&Vec<Outcome>> {
        self.rounds_by_kind.iter().find(|(other, _)| other.starts_with(name)).map(|(_, rounds)| rounds)
    }

    /// Returns two ratios for each round: rows per second to files per second, and CPU time for a file to CPU time for a row.
    fn ratios(&self) -> Option<(Vec<f64>, Vec<f64>)> {
        let (files, rows) = (self.rounds_of("static file")?, self.rounds_of("row, GET")?);
        let pairs = || rows.iter().zip(files);
        let rates = pairs().map(|(row, file)| row.ops_per_sec() / file.ops_per_sec());
        let costs = pairs().map(|(row, file)| file.server_cpu_us_per_op() / row.server_cpu_us_per_op());
        Some((rates.collect(), costs.collect()))
    }

    /// Formats the medians of all rounds as text.
    pub fn text(&self) -> String {
        let heads =
            ["medians of all rounds", "per s", "p50 µs", "p99 µs", "servers' CPU µs", "client's CPU µs", "errors"];
        let mut table = Table::new(&heads);
        for (name, rounds) in &self.rounds_by_kind {
            let median_of = |number: &dyn Fn(&Outcome) -> f64| median(rounds.iter().map(number).collect());
            table.row(vec![
                (*name).to_owned(),
                format!("{:.0}", median_of(&Outcome::ops_per_sec)),
                format!("{:.0}", median_of(&|round| round.latency_us(0.5))),
                format!("{:.0}", median_of(&|round| round.latency_us(0.99))),
                format!("{:.1}", median_of(&Outcome::server_cpu_us_per_op)),
                format!("{:.1}", median_of(&Outcome::client_cpu_us_per_op)),
                rounds.iter().map(|round| round.errors).sum::<u64>().to_string(),
            ]);
        }
        let mut text = table.text();
        if let Some((rates, costs)) = self.ratios() {
            let listed = |all: &[f64]| all.iter().map(|one| format!("{one:.2}")).collect::<Vec<_>>().join(" ");
            let rate = format!("{:.2} (rounds: {})", median(rates.clone()), listed(&rates));
            let cost = format!("{:.2} (rounds: {})", median(costs.clone()), listed(&costs));
            let _ =
                writeln!(text, "rows relative to files, by rate: {rate}\nrows relative to files, by CPU time: {cost}");
        }
        text
    }

    /// Returns all rounds as JSON.
    pub fn json(&self) -> Value {
        let rounds = |rounds: &Vec<Outcome>| rounds.iter().map(Outcome::json).collect::<Vec<_>>();
        let kinds_json: Vec<Value> =
            self.rounds_by_kind.iter().map(|(name, all)| json!({"work": name, "rounds": rounds(all)})).collect();
        let ratios = self.ratios().map(|(rates, costs)| json!({"by_rate": rates, "by_server_cpu": costs}));
        json!({"mode": "web", "works": kinds_json, "rows_for_one_file": ratios})
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::fake;
    use crate::values::{ValueKind, Values};
    use crate::workload::Workload;
    use std::collections::BTreeSet;
    use std::time::Duration;

    fn plan() -> Plan {
        Plan {
            conns: 3,
            clients: 3,
            peer_clients: 3,
            depth: 1,
            workload: Workload::ycsb('c', 50).unwrap(),
            rate: None,
            values: Values::new(ValueKind::Text, 10, 1),
            load: true,
            warmup: Duration::ZERO,
            duration: Duration::from_millis(100),
        }
    }

    #[test]
    fn row_ids_are_unique_and_alternate_between_shards() {
        let ids: Vec<u64> = (0..1_000)
            .map(|number| {
                let body: Value = serde_json::from_str(&row(number)).unwrap();
                body["data"][0]["Stud_id"].as_u64().unwrap()
            })
            .collect();
        assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), 1_000);
        for four in ids.chunks(SHARDS as usize) {
            let shards: Vec<u64> = four.iter().map(|id| id / SHARD_SIZE).collect();
            assert_eq!(shards, (0..SHARDS).collect::<Vec<_>>());
        }
    }

    #[test]
    fn file_url_is_split_at_path() {
        assert_eq!(split_url("http://h:1/a/b").unwrap(), ("h:1", "/a/b"));
        assert!(split_url("h:1/a").is_err());
        assert!(split_url("http://h:1").is_err());
    }

    #[test]
    fn median_is_the_middle_value() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0, 3.0, 2.0]), 2.0);
        assert!(median(vec![]).is_nan());
    }

    #[test]
    fn ratios_compare_the_same_round() {
        let rounds = |all: &[u64]| all.iter().map(|ops| Outcome::example(*ops)).collect::<Vec<_>>();
        let rounds_by_kind = vec![("static file", rounds(&[100, 200])), ("row, GET", rounds(&[50, 150]))];
        let findings = WebResults { rounds_by_kind };
        assert_eq!(findings.ratios().unwrap().0, [0.5, 0.75]);
        assert!(findings.text().contains("by rate: 0.50 (rounds: 0.50 0.75)"), "{}", findings.text());
        assert_eq!(WebResults { rounds_by_kind: vec![] }.json()["rows_for_one_file"], Value::Null);
    }

    #[tokio::test]
    async fn each_request_kind_sends_expected_request() {
        let handler = |method: &str, path: &str, body: &[u8]| {
            let is_right = match (method, path) {
                ("GET", "/file") => body.is_empty(),
                ("GET", key) => key.starts_with("/v1/kv/mine/key0000") && body.is_empty(),
                ("POST", "/write") => serde_json::from_slice::<Value>(body).is_ok(),
                _ => false,
            };
            (if is_right { 200 } else { 400 }, b"{}".to_vec())
        };
        let (addr, _) = fake::serve(Arc::new(handler)).await;
        let plan = plan();
        let generator = || plan.workload.generator(rng_of(1), Arc::default()).unwrap();
        let usage = async || Ok(Usage { cpu_us: vec![(1, 5)], ..Usage::default() });
        for number in 0..3 {
            let source = |_| {
                Ok(match number {
                    0 => RequestSource::File("/file".into()),
                    1 => RequestSource::Rows("mine".into(), generator()),
                    _ => RequestSource::Writes(Arc::default()),
                })
            };
            let outcome = work(&addr, &plan, source, usage).await.unwrap();
            assert_eq!(outcome.errors, 0, "{outcome:?}");
        }
        let wrong = |_| Ok(RequestSource::File("/other".into()));
        assert!(work(&addr, &plan, wrong, usage).await.is_err(), "a run with only failures is an error");
    }
}
