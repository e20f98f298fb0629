//! Tests of the binary `shkv-bench` with a real cluster, and without a server.

use serde_json::Value;
use shkv_net::access::{Keyring, Secret};
use shkv_node::{Node, NodeConfig};
use shkv_proto::access::{AccessId, Grant, Rights};
use shkv_server::{Balancer, BalancerConfig, Bootstrap};
use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

fn bench(addr: &str, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_shkv-bench"));
    command.args(args).args(["--addr", addr, "--output", "json"]).stdin(Stdio::null());
    command.output().expect("the binary runs")
}

/// Starts a cluster of one node and one balancer in this process.
async fn cluster(data: &std::path::Path) -> (Node, Balancer) {
    // Memory and disk space are only measured for processes with the name of a server.
    #[cfg(target_os = "linux")]
    std::fs::write("/proc/self/comm", "shkv").expect("the process name is writable");
    let node = Node::start(NodeConfig::new("Server0", data, "127.0.0.1:0")).await.expect("a node");
    let nodes = vec![node.addr().to_string()];
    let bootstrap = Some(Bootstrap { shards: 2, replicas: 1 });
    let config = BalancerConfig { nodes, bootstrap, ..BalancerConfig::new("127.0.0.1:0") };
    let balancer = Balancer::start(config).await.expect("a balancer");
    balancer.ready(Duration::from_secs(60)).await.expect("a cluster");
    (node, balancer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_line_has_results_as_json() {
    let directory = tempfile::tempdir().expect("a directory");
    let (node, balancer) = cluster(directory.path()).await;
    let addr = balancer.addr().to_string();
    let small = ["--conns", "2", "--depth", "4", "--keys", "300", "--secs", "0.3", "--warmup-secs", "0.05"];
    let modes: [&[&str]; 13] = [
        &["put"],
        &["get"],
        &["mixed", "--through-balancer"],
        &["get", "--consistency", "eventual"],
        &["scan", "--scan-rows", "50"],
        &["batch", "--scan-rows", "10"],
        &["get", "--rate", "200", "--keys-chosen", "zipfian"],
        &["ycsb-a"],
        &["ycsb-b"],
        &["ycsb-c"],
        &["ycsb-d"],
        &["ycsb-e"],
        &["ycsb-f"],
    ];
    for mode_args in modes {
        let output = bench(&addr, &[mode_args, &small].concat());
        let (text, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{mode_args:?}: {errors}");
        let results: Value = serde_json::from_str(text.lines().last().unwrap_or_default()).expect("one object");
        let number =
            |name: &str| results[name].as_f64().unwrap_or_else(|| panic!("{mode_args:?}: no {name} in {results}"));
        assert_eq!(number("errors"), 0.0, "{mode_args:?}: {errors}");
        assert!(number("ops") > 0.0 && number("ops_per_sec") > 0.0 && number("secs") >= 0.3, "{results}");
        assert!(number("p50_us") > 0.0 && number("p50_us") <= number("p99_us"), "{results}");
        assert!(number("p99_us") <= number("p999_us") && number("p999_us") <= number("max_us"), "{results}");
        assert!(number("server_cpu_us_per_op") > 0.0 && number("client_cpu_us_per_op") > 0.0, "{results}");
        assert!(number("pause_p999_us") >= number("pause_p99_us") && number("pause_p99_us") > 0.0, "{results}");
        assert!(!cfg!(target_os = "linux") || number("disk_bytes") > 0.0, "{results}");
        let only_reads = ["get", "scan", "ycsb-c"].contains(&mode_args[0]);
        let mostly = ["ycsb-b", "ycsb-d", "ycsb-e"].contains(&mode_args[0]);
        assert!(only_reads || mostly || number("log_syncs_per_op") > 0.0, "{results}");
        assert_eq!(results["mode"], mode_args[0]);
        assert_eq!(number("rows_per_sec") > 0.0, ["scan", "ycsb-e"].contains(&mode_args[0]), "{results}");
        assert!(!mode_args.contains(&"--rate") || number("ops_per_sec") < 300.0, "{results}");
    }
    balancer.stop().await;
    node.stop().await;
}

#[test]
fn unreachable_server_is_reported() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let addr = listener.local_addr().expect("an address").to_string();
    drop(listener);
    let output = bench(&addr, &["put"]);
    assert!(!output.status.success());
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains(&addr), "{errors}");
}

#[test]
fn http_requests_carry_the_access_token() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let addr = listener.local_addr().expect("an address").to_string();
    let keyring = Keyring::new(Secret::new([1; 32]).into(), false).expect("a keyring");
    let grant = Grant { id: AccessId(1), name: "bench".into(), rights: Rights::Admin, expires_unix_s: None };
    let token = keyring.sign(&grant).expect("a token");
    let mut command = Command::new(env!("CARGO_BIN_EXE_shkv-bench"));
    command.args(["analysis", "--requests", "100", "--http", &addr]).env("SHKV_ACCESS_TOKEN", token.as_text());
    let process = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("the binary runs");
    let (stream, _) = listener.accept().expect("a connection");
    let lines = BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let head: Vec<String> = lines.collect(); // then the connection is closed, and the process fails
    let errors = process.wait_with_output().expect("the process ends").stderr;
    let errors = String::from_utf8_lossy(&errors);
    assert!(head.contains(&format!("Authorization: Bearer {}", token.as_text())), "{head:?}: {errors}");
}

#[test]
fn invalid_numbers_are_refused() {
    for bad in
        [["--secs", "-1"], ["--secs", "x"], ["--read-ratio", "1.5"], ["--conns", "0"], ["--keys", "0"], ["--rate", "0"]]
    {
        assert_eq!(bench("127.0.0.1:1", &[&["mixed"][..], &bad].concat()).status.code(), Some(2), "{bad:?}");
    }
}

#[test]
fn rows_are_printed_for_a_load() {
    let output = bench("127.0.0.1:0", &["rows", "--keys", "3", "--values", "json", "--value-bytes", "1000"]);
    let text = String::from_utf8(output.stdout).expect("UTF-8");
    let rows: Vec<_> = text.lines().map(|line| line.split_once('\t').expect("a key and a value")).collect();
    assert_eq!((rows.len(), rows[2].0, rows[2].1.len()), (3, "key000000000000000000002", 1_000));
    let refused = bench("127.0.0.1:0", &["rows", "--values", "json", "--value-bytes", "10"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("needs at least 64"));
}
