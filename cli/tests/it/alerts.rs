//! The alert rules and the dashboard, evaluated by `promtool` with the default intervals of Prometheus.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::external_tools::tool;
use serde_json::{Value, json};
use std::process::Command;

const RULES: &str = include_str!("../../../packaging/monitoring/alerts.yaml");
const DASHBOARD: &str = include_str!("../../../packaging/monitoring/grafana.json");
/// Time at which the results are checked.
const MINUTES: i64 = 45;

/// A series with its first value, and its growth in a minute.
type Series = (&'static str, i64, i64);

/// The series that raise each alert.
const FAULTS: [(&str, &[Series]); 14] = [
    ("ShkvNoMetrics", &[]),
    ("ShkvMemberNotScraped", &[("up{job='shkv'}", 0, 0)]),
    ("ShkvShardsWithoutLeader", &[("shkv_balancer_shards_without_leader", 1, 0)]),
    ("ShkvNobodyControls", &[("shkv_balancer_controls", 0, 0)]),
    ("ShkvNodeDown", &[("shkv_node_up", 0, 0)]),
    ("ShkvNodeRestarts", &[("shkv_node_start_time_seconds", 0, 60)]),
    ("ShkvDiskFull", &[("shkv_node_disk_full", 1, 0)]),
    ("ShkvDiskFillsUp", &[("shkv_node_disk_free_bytes", 1_000, -1)]),
    ("ShkvReplicaBehind", &[("shkv_balancer_problems{kind='behind'}", 1, 0)]),
    ("ShkvNotWell", &[("shkv_balancer_problems{kind='node'}", 1, 0)]),
    (
        "ShkvSlowWrites",
        &[
            ("shkv_node_request_seconds_bucket{kind='put',le='1'}", 0, 9),
            ("shkv_node_request_seconds_bucket{kind='put',le='+Inf'}", 0, 9),
        ],
    ),
    (
        "ShkvBackupOld",
        &[("shkv_balancer_backup_age_seconds", 7_200, 60), ("shkv_balancer_backup_interval_seconds", 3_600, 0)],
    ),
    ("ShkvRedisErrors", &[("shkv_balancer_redis_errors_total{code='TRYAGAIN'}", 0, 9)]),
    ("ShkvOverloaded", &[("shkv_balancer_overloaded", 1, 0)]),
];

/// Returns a test that an expression has a result. The samples lie between the evaluations, as real ones do.
fn has_result(expression: &str, series: &[Series]) -> Value {
    let input = |(name, first, growth): &Series| {
        let values = Vec::from_iter((0..MINUTES).map(|minute| format!("_ {}", first + minute * growth)));
        json!({"series": name, "values": values.join(" ")})
    };
    let check = json!({
        "expr": format!("group({expression})"), "eval_time": format!("{MINUTES}m"),
        "exp_samples": [{"labels": "{}", "value": 1}],
    });
    json!({"interval": "30s", "input_series": Vec::from_iter(series.iter().map(input)), "promql_expr_test": [check]})
}

fn run_promtool(tests: &[Value]) {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("alerts.yaml"), RULES).unwrap();
    let file = json!({"rule_files": ["alerts.yaml"], "evaluation_interval": "1m", "tests": tests});
    std::fs::write(folder.path().join("tests.json"), file.to_string()).unwrap();
    let mut promtool = Command::new(tool("promtool"));
    let output = promtool.args(["test", "rules", "tests.json"]).current_dir(&folder).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

#[test]
#[ignore = "step programs: needs tools"]
fn each_alert_fires_with_a_scrape_every_minute() {
    let names = RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    assert_eq!(Vec::from_iter(names), FAULTS.map(|(name, _)| name));
    let fires = |(name, series)| has_result(&format!("ALERTS{{alertname='{name}',alertstate='firing'}}"), series);
    run_promtool(&FAULTS.map(fires));
}

#[test]
#[ignore = "step programs: needs tools"]
fn dashboard_has_rates_with_a_scrape_every_minute() {
    let counters = [
        ("shkv_node_requests_total{outcome='busy'}", 0, 9),
        ("shkv_node_request_seconds_bucket{kind='get',le='+Inf'}", 0, 9),
        ("shkv_node_request_seconds_bucket{kind='put',le='+Inf'}", 0, 9),
        ("shkv_node_cpu_seconds_total", 0, 9),
        ("shkv_balancer_redis_commands_total", 0, 9),
        ("shkv_balancer_redis_errors_total", 0, 9),
    ];
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let queries = dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let check = |query: &Value| {
        // Grafana's shortest range is four times the query's interval, or else the 15 s that it assumes for scrapes.
        let interval = humantime::parse_duration(query["interval"].as_str().unwrap_or("15s")).unwrap();
        let range = format!("{}s", 4 * interval.as_secs());
        has_result(&query["expr"].as_str().unwrap().replace("$__rate_interval", &range), &counters)
    };
    let checks = Vec::from_iter(queries.filter(|query| query["expr"].as_str().unwrap().contains('[')).map(check));
    assert!(!checks.is_empty());
    run_promtool(&checks);
}
