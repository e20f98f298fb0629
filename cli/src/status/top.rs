//! `top`: shows rates, latencies and the busiest shards, updated every few seconds.

#![expect(clippy::disallowed_methods, reason = "reads the clock and waits between two checks")]

use crate::args::{Global, Output, Top};
use crate::connection::connect_to_cluster;
use crate::status::health::{healthy_summary, name_of, status_and_problems};
use crate::terminal::outcome::{CliError, Outcome};
use crate::terminal::output::{Out, is_terminal};
use crate::terminal::terminal_table::{table, wrap};
use serde_json::{Value, json};
use shkv_client::{Client, StatusDone};
use shkv_net::platform;
use shkv_proto::message::{KindWork, LATENCY_BOUNDS_US, StatusLoads};
use shkv_proto::{NodeId, ShardId};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Number of shards that the text output shows: the ones with the most writes.
const SHARDS_SHOWN: usize = 8;
/// Latency above which a request counts as slow, in microseconds.
const SLOW_US: u64 = 250_000;
/// Escape sequence that clears the terminal.
const CLEAR: &[u8] = b"\x1b[H\x1b[2J";

/// Status of the cluster at one time.
struct StatusSample {
    at: Instant,
    status: StatusDone,
    /// The messages of the cluster's problems.
    faults: Vec<String>,
    loads: StatusLoads,
}

/// Runs the command `top`.
pub async fn run(global: &Global, args: &Top) -> Result<Outcome, CliError> {
    let client = connect_to_cluster(global).await?;
    let mut before = take_sample(&client).await?;
    let mut shown = 0;
    while args.count.is_none_or(|count| shown < count) {
        tokio::time::sleep(args.every).await;
        let now = take_sample(&client).await?;
        let rates = Rates::between(&before, &now);
        let mut out = Out::new();
        match global.output {
            Output::Text => {
                out.control(if is_terminal() { CLEAR } else { b"" })?;
                out.bytes(rates.text(&now).as_bytes())?;
            }
            Output::Json | Output::Jsonl => out.json_line(&rates.json(&now))?,
        }
        out.flush()?;
        (before, shown) = (now, shown + 1);
    }
    Ok(Outcome::Done)
}

async fn take_sample(client: &Client) -> Result<StatusSample, CliError> {
    let (status, tail, problems) = status_and_problems(client).await?;
    let faults = problems.into_iter().map(|problem| problem.text).collect();
    Ok(StatusSample { at: Instant::now(), status, faults, loads: tail.loads })
}

/// Counters of one kind of request.
#[derive(Default)]
struct KindCounters {
    done: u64,
    failed: u64,
    latency_counts: [u64; LATENCY_BOUNDS_US.len() + 1],
}

/// Changes between two samples.
struct Rates {
    seconds: f64,
    kinds: BTreeMap<String, KindCounters>,
    /// By node: requests, processor time in microseconds, and fsyncs of the log.
    nodes: BTreeMap<NodeId, (u64, u64, u64)>,
    /// Writes by shard, sorted in descending order.
    shards: Vec<(ShardId, u64)>,
}

/// Returns the increase of a counter. A counter that is lower than before was reset, and has counted from 0.
fn increase(before: Option<u64>, now: u64) -> u64 {
    before.filter(|before| *before <= now).map_or(now, |before| now - before)
}

impl Rates {
    fn between(before: &StatusSample, now: &StatusSample) -> Self {
        let mut kinds: BTreeMap<String, KindCounters> = BTreeMap::new();
        let mut nodes: BTreeMap<NodeId, (u64, u64, u64)> = BTreeMap::new();
        for (node, load) in &now.loads.nodes {
            let previous = before.loads.nodes.iter().find(|(id, _)| id == node).map(|(_, load)| load);
            for work in &load.work {
                let previous = previous.and_then(|previous| {
                    previous.work.iter().find(|other| other.kind == work.kind && other.keyspace == work.keyspace)
                });
                let increase_at = |list: fn(&KindWork) -> &[u64], at: usize| {
                    increase(
                        previous.and_then(|previous| list(previous).get(at).copied()),
                        list(work).get(at).copied().unwrap_or(0),
                    )
                };
                let sum = kinds.entry(work.kind.clone()).or_default();
                let done = increase_at(|work| &work.outcomes, 0);
                sum.done += done;
                sum.failed += (1..work.outcomes.len()).map(|at| increase_at(|work| &work.outcomes, at)).sum::<u64>();
                sum.latency_counts
                    .iter_mut()
                    .enumerate()
                    .for_each(|(at, count)| *count += increase_at(|work| &work.took, at));
                nodes.entry(*node).or_default().0 += done;
            }
        }
        let statuses = |sample: &StatusSample, node: NodeId| {
            let (_, statuses) = sample.status.nodes.iter().find(|(id, _)| *id == node)?;
            statuses.as_ref().ok().map(|status| (status.cpu_us, status.log_syncs))
        };
        for (node, _) in &now.status.nodes {
            if let Some((cpu_us, syncs)) = statuses(now, *node) {
                let previous = statuses(before, *node);
                let of_node = nodes.entry(*node).or_default();
                of_node.1 = increase(previous.map(|previous| previous.0), cpu_us);
                of_node.2 = increase(previous.map(|previous| previous.1), syncs);
            }
        }
        let (previous, mut shards) = (revisions(&before.status), Vec::new());
        for (shard, revision) in revisions(&now.status) {
            // A new shard counts as idle, because its revision may be inherited from the shards that it replaces.
            shards.push((shard, previous.get(&shard).map_or(0, |previous| revision.saturating_sub(*previous))));
        }
        shards.sort_by_key(|(shard, writes)| (std::cmp::Reverse(*writes), *shard));
        Self { seconds: now.at.duration_since(before.at).as_secs_f64().max(0.001), kinds, nodes, shards }
    }

    fn per_second(&self, count: u64) -> f64 {
        count as f64 / self.seconds
    }

    fn text(&self, StatusSample { status, faults, .. }: &StatusSample) -> String {
        let map = status.map.as_ref();
        let mut lines = Vec::new();
        faults.iter().for_each(|fault| wrap(&mut lines, &format!("! {fault}"), " ", 2));
        healthy_summary(status).filter(|_| faults.is_empty()).iter().for_each(|well| wrap(&mut lines, well, " ", 2));
        let time = humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + platform::unix_time());
        lines.extend([format!("{time}, of the last {:.1} s", self.seconds), String::new()]);

        let headers = ["REQUEST", "PER SECOND", "P50", "P99", "OVER 250 ms/s", "FAILED/s"];
        let mut rows = vec![headers.map(str::to_owned)];
        rows.extend(self.kinds.iter().map(|(kind, counters)| {
            let (median, p99) = (counters.latency_quantile(0.5), counters.latency_quantile(0.99));
            let rates = [counters.done, counters.slow(), counters.failed].map(|count| rate(self.per_second(count)));
            let [done, slow, failed] = rates;
            [kind.clone(), done, time_of(median), time_of(p99), slow, failed]
        }));
        table(&mut lines, &rows, 1);

        let mut rows = vec![["NODE", "PER SECOND", "CPU", "LOG SYNCS/s"].map(str::to_owned)];
        rows.extend(self.nodes.iter().map(|(node, (done, cpu_us, syncs))| {
            let cpu = format!("{:.0} %", self.per_second(*cpu_us) / 10_000.0);
            [name_of(map, *node), rate(self.per_second(*done)), cpu, rate(self.per_second(*syncs))]
        }));
        lines.push(String::new());
        table(&mut lines, &rows, 1);

        let mut rows = vec![["BUSIEST SHARD", "KEYSPACE", "LEADER", "WRITES/s"].map(str::to_owned)];
        rows.extend(self.shards.iter().take(SHARDS_SHOWN).map(|(shard, writes)| {
            let (keyspace, leader) = keyspace_and_leader(status, *shard);
            [shard.0.to_string(), keyspace, leader, rate(self.per_second(*writes))]
        }));
        lines.push(String::new());
        table(&mut lines, &rows, 3);
        lines.push(String::new());
        lines.join("\n")
    }

    fn json(&self, StatusSample { status, faults, .. }: &StatusSample) -> Value {
        let kind = |(kind, counters): (&String, &KindCounters)| {
            let latency_ms =
                |quantile| counters.latency_quantile(quantile).and_then(|us| us).map(|us| us as f64 / 1_000.0);
            json!({
                "kind": kind, "per_s": self.per_second(counters.done), "failed_per_s": self.per_second(counters.failed),
                "slow_per_s": self.per_second(counters.slow()), "p50_ms": latency_ms(0.5), "p99_ms": latency_ms(0.99),
            })
        };
        let node = |(node, (done, cpu_us, syncs)): (&NodeId, &(u64, u64, u64))| {
            json!({
                "id": node.to_string(), "name": name_of(status.map.as_ref(), *node), "per_s": self.per_second(*done),
                "cpu": self.per_second(*cpu_us) / 1e6, "log_syncs_per_s": self.per_second(*syncs),
            })
        };
        let shard = |(shard, writes): &(ShardId, u64)| {
            let (keyspace, leader) = keyspace_and_leader(status, *shard);
            json!({"id": shard.0, "keyspace": keyspace, "leader": leader, "writes_per_s": self.per_second(*writes)})
        };
        json!({
            "unix_ms": platform::unix_time().as_millis() as u64, "seconds": self.seconds, "faults": faults,
            "requests": self.kinds.iter().map(kind).collect::<Vec<_>>(),
            "nodes": self.nodes.iter().map(node).collect::<Vec<_>>(),
            "shards": self.shards.iter().map(shard).collect::<Vec<_>>(),
        })
    }
}

impl KindCounters {
    /// Returns the latency in microseconds within which the fraction `quantile` of requests completed: `None` without requests,
    /// `Some(None)` if it is above the highest bucket of the histogram.
    fn latency_quantile(&self, quantile: f64) -> Option<Option<u64>> {
        let all: u64 = self.latency_counts.iter().sum();
        let mut count_below = 0;
        let bucket = self.latency_counts.iter().position(|count| {
            count_below += count;
            count_below as f64 >= quantile * all as f64
        });
        bucket.filter(|_| all > 0).map(|bucket| LATENCY_BOUNDS_US.get(bucket).copied())
    }

    fn slow(&self) -> u64 {
        let first = LATENCY_BOUNDS_US.iter().position(|bound| *bound > SLOW_US).unwrap_or(LATENCY_BOUNDS_US.len());
        self.latency_counts[first..].iter().sum()
    }
}

/// Returns the revision of each shard. It increases with each write.
fn revisions(status: &StatusDone) -> BTreeMap<ShardId, u64> {
    let nodes = status.nodes.iter().filter_map(|(_, statuses)| statuses.as_ref().ok());
    let mut all = BTreeMap::new();
    for replica in nodes.flat_map(|node| &node.replicas).filter(|replica| replica.shard != ShardId::SYSTEM) {
        let revision = all.entry(replica.shard).or_insert(replica.revision);
        *revision = (*revision).max(replica.revision);
    }
    all
}

/// Returns the names of a shard's keyspace and leader.
fn keyspace_and_leader(status: &StatusDone, shard: ShardId) -> (String, String) {
    let map = status.map.as_ref();
    let keyspace_id = map.and_then(|map| map.shard(shard)).map(|info| info.keyspace);
    let keyspace = map.and_then(|map| map.keyspaces.iter().find(|keyspace| Some(keyspace.id) == keyspace_id));
    let leads = |(_, statuses): &&(NodeId, Result<shkv_client::NodeStatus, String>)| {
        statuses.as_ref().is_ok_and(|node| node.replicas.iter().any(|replica| replica.shard == shard && replica.leads))
    };
    let leader = status.nodes.iter().find(leads).map_or("none".into(), |(node, _)| name_of(map, *node));
    (keyspace.map_or("-".into(), |keyspace| keyspace.name.clone()), leader)
}

fn rate(per_second: f64) -> String {
    if per_second == 0.0 || per_second >= 10.0 { format!("{per_second:.0}") } else { format!("{per_second:.1}") }
}

fn time_of(latency: Option<Option<u64>>) -> String {
    match latency {
        None => "-".into(),
        Some(None) => format!("over {:?}", Duration::from_micros(LATENCY_BOUNDS_US[LATENCY_BOUNDS_US.len() - 1])),
        Some(Some(us)) => format!("{:?}", Duration::from_micros(us)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shkv_proto::message::{NodeHealth, NodeLoad};
    use shkv_server::problems::fixture::status;

    fn sample(at: Instant, gets: u64, slow: u64) -> StatusSample {
        let mut latency_counts = vec![0; LATENCY_BOUNDS_US.len() + 1];
        (latency_counts[0], latency_counts[12]) = (gets, slow);
        let keyspace = shkv_proto::KeyspaceId(1);
        let work =
            KindWork { keyspace, kind: "get".into(), outcomes: vec![gets + slow, 1], took: latency_counts, took_us: 0 };
        let status = status(&[NodeHealth::Up; 3]);
        let load = NodeLoad { threads_us: vec![], shards: vec![], work: vec![work], ..NodeLoad::default() };
        let nodes = vec![(status.nodes[0].0, load)];
        StatusSample { at, status, faults: vec![], loads: StatusLoads { auto: vec![], nodes } }
    }

    #[test]
    fn rates_fit_terminal_width() {
        let began = Instant::now();
        let (before, now) = (sample(began, 100, 0), sample(began + Duration::from_secs(2), 4_000, 100));
        let rates = Rates::between(&before, &now);
        let text = rates.text(&now);
        assert!(text.lines().all(|line| line.chars().count() <= crate::terminal::terminal_table::COLUMNS), "{text}");
        let line = text.lines().find(|line| line.starts_with("get")).unwrap();
        let words: Vec<&str> = line.split_whitespace().collect();
        assert_eq!(words, ["get", "2000", "50µs", "1s", "50", "0"]);
        assert_eq!(rates.json(&now)["requests"][0]["p99_ms"], 1_000.0);
        let again = Rates::between(&now, &before);
        assert_eq!(again.kinds["get"].done, 100, "the counters of a restarted node must count from 0");
    }
}
