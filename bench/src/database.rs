//! Analyses of the sharded database of the HTTP API. The same writes and reads are measured with more replicas, and with more servers and
//! shards. Then a server is removed and replaced. The listener's database is configured again, which deletes its rows.

#![expect(clippy::disallowed_methods, reason = "reads the clock")]

use crate::analysis::{AnalysisOptions, Findings, RequestKind, points, send_all};
use crate::http::HttpConnection;
use crate::plot::{Axis, Series, bars};
use crate::report::Table;
use anyhow::{Context, ensure};
use serde_json::{Map, Value, json};
use shkv_proto::hashing::key_hash;
use std::time::{Duration, Instant};

/// Number of ids in each shard.
const SHARD_SIZE: u64 = 4_096;
/// Maximum time until all rows can be read again after a server was removed.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(60);

/// The placement of shards on servers.
#[derive(Clone, Debug)]
struct ShardPlacement {
    name: &'static str,
    shards: u64,
    servers: Vec<(String, Vec<u64>)>,
}

impl ShardPlacement {
    /// Returns the layout to compare with: 4 shards with 3 replicas each on 6 servers.
    fn baseline() -> Self {
        let places = [
            ("Server0", [1, 2]),
            ("Server1", [3, 4]),
            ("Server3", [1, 3]),
            ("Server4", [4, 2]),
            ("Server5", [1, 4]),
            ("Server6", [3, 2]),
        ];
        let servers = places.map(|(name, shards)| (name.to_owned(), shards.to_vec())).to_vec();
        Self { name: "4 shards, 6 servers, 3 replicas", shards: 4, servers }
    }

    /// Returns a layout in which `replicas` replicas of each shard are distributed over the servers in turn.
    fn even(name: &'static str, shards: u64, servers: u64, replicas: u64) -> Self {
        let mut all: Vec<(String, Vec<u64>)> = (0..servers).map(|n| (format!("Server{n}"), vec![])).collect();
        for place in 0..shards * replicas {
            all[(place % servers) as usize].1.push(place / replicas + 1);
        }
        Self { name, shards, servers: all }
    }

    fn init(&self) -> Value {
        let shards: Vec<Value> = (0..self.shards)
            .map(|n| json!({"Stud_id_low": n * SHARD_SIZE, "Shard_id": format!("sh{}", n + 1), "Shard_size": SHARD_SIZE}))
            .collect();
        let servers: Map<_, _> =
            self.servers.iter().map(|(name, shards)| (name.clone(), shard_names(shards))).collect();
        json!({
            "N": self.servers.len(),
            "schema": {"columns": ["Stud_id", "Stud_name", "Stud_marks"], "dtypes": ["Number", "String", "String"]},
            "shards": shards,
            "servers": servers,
        })
    }

    /// Returns the id that request `number` uses. The mapping is a permutation: it uses each id once, in scattered order.
    fn id(&self, number: u64) -> u64 {
        let ids = self.shards * SHARD_SIZE;
        // The factor must be coprime to `ids`, or some ids would be used several times.
        number.wrapping_mul(7_919) % ids
    }
}

fn shard_names(shards: &[u64]) -> Value {
    shards.iter().map(|shard| json!(format!("sh{shard}"))).collect()
}

fn row(id: u64) -> Value {
    json!({"Stud_id": id, "Stud_name": format!("name{}", key_hash(&id.to_le_bytes()) % 100_000), "Stud_marks": (id % 101).to_string()})
}

/// Writes one row per request.
#[derive(Clone)]
struct Writes(ShardPlacement);

impl RequestKind<()> for Writes {
    fn request(&self, number: u64) -> (&'static str, &'static str, Value) {
        ("POST", "/write", json!({"data": [row(self.0.id(number))]}))
    }

    fn parse_response(&self, response: &Value) -> anyhow::Result<()> {
        ensure!(response["status"] == "success", "{response}");
        Ok(())
    }
}

/// Reads one row per request, and checks it.
#[derive(Clone)]
struct Reads(ShardPlacement);

impl RequestKind<()> for Reads {
    fn request(&self, number: u64) -> (&'static str, &'static str, Value) {
        let id = self.0.id(number);
        ("POST", "/read", json!({"Stud_id": {"low": id, "high": id}}))
    }

    fn parse_response(&self, response: &Value) -> anyhow::Result<()> {
        let rows = response["data"].as_array().context("no rows")?;
        ensure!(rows.len() == 1, "a row that was written is not there: {response}");
        let id = rows[0]["Stud_id"].as_u64().context("a row without an id")?;
        ensure!(rows[0] == row(id), "the row differs from the one written: {response}");
        Ok(())
    }
}

/// Runs the analyses. Afterwards the database has the last layout.
///
/// # Errors
/// When a request is refused, or a row that was written is not returned.
pub async fn run(findings: &mut Findings, addr: &str, options: &AnalysisOptions) -> anyhow::Result<()> {
    let layouts = [
        ShardPlacement::baseline(),
        ShardPlacement::even("4 shards, 6 servers, 6 replicas", 4, 6, 6),
        ShardPlacement::even("6 shards, 10 servers, 8 replicas", 6, 10, 8),
    ];
    let count = options.requests.min(4 * SHARD_SIZE);
    let heading = format!("Database: {count} writes, then {count} reads, {} at once", options.concurrency);
    findings.report.heading(&heading);
    let headers = ["layout", "writes s", "reads s", "writes/s", "reads/s", "writes: speed-up", "reads: speed-up"];
    let (mut table, mut results_json, mut times) = (Table::new(&headers), Vec::new(), Vec::<(f64, f64)>::new());
    let mut admin = HttpConnection::new(addr);
    for layout in &layouts {
        admin.json("POST", "/init", &layout.init()).await.context(layout.name)?;
        let began = Instant::now();
        send_all(addr, count, options.concurrency, Writes(layout.clone())).await.context(layout.name)?;
        let writes = began.elapsed().as_secs_f64();
        let began = Instant::now();
        send_all(addr, count, options.concurrency, Reads(layout.clone())).await.context(layout.name)?;
        let reads = began.elapsed().as_secs_f64();
        times.push((writes, reads));
        let (first_writes, first_reads) = times[0];
        let per_sec = |secs: f64| format!("{:.0}", count as f64 / secs);
        let cells = [format!("{writes:.3}"), format!("{reads:.3}"), per_sec(writes), per_sec(reads)];
        let ratios = [format!("{:.2}", first_writes / writes), format!("{:.2}", first_reads / reads)];
        table.row([layout.name.to_owned()].into_iter().chain(cells).chain(ratios).collect());
        results_json.push(json!({"layout": layout.name, "writes_s": writes, "reads_s": reads}));
    }
    findings.table(&heading, &table);
    let groups: Vec<String> = layouts.iter().map(|layout| layout.name.to_owned()).collect();
    let series = [
        Series { name: "writes".into(), points: points(times.iter().map(|(writes, _)| *writes)) },
        Series { name: "reads".into(), points: points(times.iter().map(|(_, reads)| *reads)) },
    ];
    findings.report.chart(&bars("Total time", &Axis::linear("s"), &groups, &series));
    findings.json["database"] = json!(results_json);
    replace_server(findings, addr, &layouts[2], count).await
}

/// Removes a server, then adds another one with the same shards. After each step all rows must be readable.
async fn replace_server(
    findings: &mut Findings,
    addr: &str,
    layout: &ShardPlacement,
    count: u64,
) -> anyhow::Result<()> {
    let mut admin = HttpConnection::new(addr);
    let (name, shards) = layout.servers.first().context("a layout with servers")?;
    let replacement = format!("{name}-new");
    let mut table = Table::new(&["step", "s", "servers", "rows that can be read"]);
    let mut steps_json = Vec::new();
    let remove = json!({"n": 1, "servers": [name]});
    let add = json!({"n": 1, "new_shards": [], "servers": {&replacement: shard_names(shards)}});
    let steps = [
        ("before", None),
        ("one is dropped", Some(("DELETE", "/rm", remove))),
        ("another takes its shards", Some(("POST", "/add", add))),
    ];
    for (step, request) in steps {
        let began = Instant::now();
        if let Some((method, path, body)) = request {
            admin.json(method, path, &body).await.context(step)?;
        }
        let rows = wait_for_rows(&mut admin, layout, count, began).await.context(step)?;
        let secs = began.elapsed().as_secs_f64();
        let status = admin.json("GET", "/status", &Value::Null).await?;
        let servers = status["N"].as_u64().context("no number of servers")?;
        table.row(vec![step.into(), format!("{secs:.3}"), servers.to_string(), rows.to_string()]);
        steps_json.push(json!({"step": step, "secs": secs, "servers": servers, "rows": rows}));
    }
    let status = admin.json("GET", "/status", &Value::Null).await?;
    let mut replacement_shards: Vec<&str> =
        status["servers"][&replacement].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    replacement_shards.sort_unstable();
    ensure!(
        replacement_shards.len() == shards.len(),
        "{replacement} keeps {replacement_shards:?} instead of {} shards",
        shards.len()
    );
    let heading = format!("Database: {name} is dropped, and {replacement} takes its place");
    findings.report.heading(&heading);
    findings.table(&heading, &table);
    findings.json["dropped"] = json!(steps_json);
    Ok(())
}

/// Reads the whole range until all rows are returned. Returns their number.
async fn wait_for_rows(
    admin: &mut HttpConnection,
    layout: &ShardPlacement,
    count: u64,
    since: Instant,
) -> anyhow::Result<u64> {
    let whole = json!({"Stud_id": {"low": 0, "high": layout.shards * SHARD_SIZE - 1}});
    loop {
        let response = admin.json("POST", "/read", &whole).await;
        match response.as_ref().map(|response| response["data"].as_array().map_or(0, Vec::len) as u64) {
            Ok(rows) if rows == count => return Ok(rows),
            _ => ensure!(since.elapsed() < RECOVERY_TIME_MAX, "not every row can be read: {response:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::fake;
    use crate::report::Report;
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::{Arc, Mutex};

    #[test]
    fn layouts_have_stated_replica_count() {
        let layouts = [
            (ShardPlacement::baseline(), 3),
            (ShardPlacement::even("", 4, 6, 6), 6),
            (ShardPlacement::even("", 6, 10, 8), 8),
        ];
        for (layout, replicas) in layouts {
            for shard in 1..=layout.shards {
                let replicas_found = layout.servers.iter().filter(|(_, shards)| shards.contains(&shard)).count();
                assert_eq!(replicas_found, replicas, "shard {shard} of {layout:?}");
            }
            for (name, shards) in &layout.servers {
                assert_eq!(shards.iter().collect::<BTreeSet<_>>().len(), shards.len(), "{name} repeats a shard");
            }
            let ids: BTreeSet<u64> = (0..10_000).map(|number| layout.id(number)).collect();
            assert_eq!(ids.len(), 10_000, "each row is written once");
            assert!(ids.iter().all(|id| *id < layout.shards * SHARD_SIZE));
        }
    }

    /// The state of a mock HTTP API: rows by id, and servers with their shards.
    #[derive(Default)]
    struct Fake {
        rows: BTreeMap<u64, Value>,
        servers: Map<String, Value>,
    }

    impl Fake {
        fn respond(&mut self, method: &str, path: &str, body: &Value) -> Value {
            match (method, path) {
                ("POST", "/init") => {
                    self.rows.clear();
                    self.servers = body["servers"].as_object().unwrap().clone();
                    assert_eq!(body["N"], self.servers.len());
                }
                ("POST", "/write") => {
                    for row in body["data"].as_array().unwrap() {
                        let existing = self.rows.insert(row["Stud_id"].as_u64().unwrap(), row.clone());
                        assert!(existing.is_none(), "{row} was written twice");
                    }
                }
                ("POST", "/read") => {
                    let range = &body["Stud_id"];
                    let range = range["low"].as_u64().unwrap()..=range["high"].as_u64().unwrap();
                    let data: Vec<Value> = self.rows.range(range).map(|(_, row)| row.clone()).collect();
                    return json!({"shards_queried": [], "data": data, "status": "success"});
                }
                ("DELETE", "/rm") => {
                    let name = body["servers"][0].as_str().unwrap();
                    assert!(self.servers.remove(name).is_some());
                }
                ("POST", "/add") => self.servers.extend(body["servers"].as_object().unwrap().clone()),
                ("GET", "/status") => return json!({"N": self.servers.len(), "servers": self.servers}),
                other => panic!("{other:?}"),
            }
            json!({"message": "", "status": "success"})
        }
    }

    #[tokio::test]
    async fn analysis_times_layouts_and_replaces_removed_server() {
        let fake = Mutex::new(Fake::default());
        let handler = move |method: &str, path: &str, body: &[u8]| {
            let body = if body.is_empty() { Value::Null } else { serde_json::from_slice(body).unwrap() };
            (200, fake.lock().unwrap().respond(method, path, &body).to_string().into_bytes())
        };
        let (addr, _) = fake::serve(Arc::new(handler)).await;
        let mut findings = Findings { report: Report::new("t"), text: String::new(), json: json!({}) };
        let options = AnalysisOptions { requests: 300, concurrency: 5, http: None, database: true };
        run(&mut findings, &addr, &options).await.unwrap();
        assert_eq!(findings.json["database"].as_array().unwrap().len(), 3);
        let servers: Vec<u64> =
            findings.json["dropped"].as_array().unwrap().iter().filter_map(|step| step["servers"].as_u64()).collect();
        assert_eq!(servers, [10, 9, 10]);
        assert!(findings.text.contains("6 shards, 10 servers, 8 replicas"), "{}", findings.text);
    }
}
