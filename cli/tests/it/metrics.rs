//! Metrics of a cluster, and their use in dashboards and alerts.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use shkv_tests::http::Http;
use shkv_tests::wait_for;
use std::collections::BTreeSet;

/// Returns the sum of a metric over all lines with these labels.
fn sum(text: &str, name: &str, labels: &[&str]) -> f64 {
    let matches = |line: &&str| line.starts_with(name) && labels.iter().all(|label| line.contains(label));
    text.lines().filter(matches).map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap()).sum()
}

/// Returns the names of the metrics in a text.
fn names(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("shkv_")).map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_count_node_requests_and_cover_dashboards() {
    let (_data, cluster) = start(&["--shards", "3", "--redis", "127.0.0.1:0", "--sentinel", "127.0.0.1:0"]);
    let client = cluster.client().await;
    for n in 0..20 {
        client.put(format!("key/{n}"), "x").await.unwrap();
    }
    for n in 0..30 {
        client.get(format!("key/{n}")).await.unwrap();
    }
    client.put("key/0", "y").if_absent().await.unwrap_err();
    let mut http = Http::new(cluster.http());
    let has_all_requests = |text: &String| {
        let done = |kind, outcome| sum(text, "shkv_node_requests_total", &[kind, outcome]);
        [done("\"get\"", "\"done\""), done("\"put\"", "\"done\""), done("\"put\"", "\"refused\"")] == [30.0, 20.0, 1.0]
    };
    let read = async || http.get("/metrics").await.text();
    // While leaders move, the heartbeats of two nodes may both lack a shard, or both have it.
    let is_complete = |text: &String| has_all_requests(text) && sum(text, "shkv_node_leads", &[]) == 4.0;
    let text = wait_for("the nodes report all requests, and a leader for each shard", read, is_complete).await;
    // The totals include requests that were redirected to another leader.
    let total = |kind| sum(&text, "shkv_node_requests_total", &[kind]);
    assert_eq!(sum(&text, "shkv_node_request_seconds_count", &["\"get\""]), total("\"get\""));
    assert_eq!(sum(&text, "shkv_node_request_seconds_bucket", &["\"put\"", "+Inf"]), total("\"put\""));
    assert!(sum(&text, "shkv_node_request_seconds_sum", &["\"put\""]) > 0.0);
    assert_eq!(sum(&text, "shkv_node_up", &[]), 3.0);

    assert!(!text.contains("backup_age"), "there was no backup");
    let backup = tempfile::tempdir().unwrap();
    crate::backup::run_json(&cluster, &["backup", backup.path().to_str().unwrap(), "--every", "1h"]);
    crate::backup::run_json(&cluster, &["backup", backup.path().to_str().unwrap()]); // keeps the interval
    let mut redis = crate::redis::Redis::connect(&cluster);
    assert!(redis.command_line("LPOP key/0").starts_with("WRONGTYPE"));
    let master = format!("redis_master{{addr={}}} 1", cluster.ready()["redis"]);
    let is_complete = |text: &String| text.contains("backup_age") && text.contains(&master);
    let text = wait_for("the backup has an age", async || http.get("/metrics").await.text(), is_complete).await;
    assert_eq!(sum(&text, "shkv_balancer_redis_errors_total", &["WRONGTYPE"]), 1.0);
    assert_eq!(sum(&text, "shkv_balancer_redis_clients", &[]), 1.0);
    assert_eq!(sum(&text, "shkv_balancer_backup_interval_seconds", &[]), 3_600.0);

    let exported = names(&text);
    for page in [
        include_str!("../../../packaging/monitoring/alerts.yaml"),
        include_str!("../../../packaging/monitoring/grafana.json"),
        include_str!("../../../docs/reference/metrics.md"),
        include_str!("../../../docs/operate/monitoring.md"),
    ] {
        let named: Vec<_> =
            names(page).into_iter().filter(|name| name.contains("_node_") || name.contains("_balancer_")).collect();
        assert!(!named.is_empty());
        for name in named {
            assert!(exported.contains(&name) || name.ends_with('_'), "there is no metric {name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_keyspace_loses_its_counters() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    client.create_keyspace("job").shards(1).await.unwrap().put("a", "1").await.unwrap();
    let id = client.status().await.unwrap().map.unwrap().keyspace("job").unwrap().id;
    let is_counted = async || {
        let loads = client.loads().await.unwrap();
        loads.nodes.iter().flat_map(|(_, load)| &load.work).any(|work| work.keyspace == id)
    };
    wait_for("the put is counted", &is_counted, |is_counted| *is_counted).await;
    client.drop_keyspace("job").await.unwrap();
    wait_for("the counters are freed", &is_counted, |is_counted| !is_counted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_has_the_redis_clients_of_other_balancers() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let other = shkv_tests::Server::start(crate::binaries::binary(), &args);
    let mut redis = crate::redis::Redis::connect_to(other.ready()["redis"].as_str().unwrap());
    redis.pipeline(&["PING", "PING", "GET"]);
    let mut http = Http::new(cluster.http());
    let read = async || http.get("/v1/status").await.expect(200)["redis"].take();
    let is_current = |all: &serde_json::Value| {
        all[1].is_null() && all[0]["clients"] == 1 && all[0]["commands"] == 3 && all[0]["errors"] == 1
    };
    wait_for("the other balancer is reported once", read, is_current).await;
}
