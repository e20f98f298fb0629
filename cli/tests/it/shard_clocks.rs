//! Loads, restores and resets in a cluster that has run with a clock that was ahead.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::{run, run_json, run_refused, start};
use crate::binaries::binary;
use crate::external_tools::tool;
use crate::redis::Redis;
use shkv_tests::{Cluster, Server, connect, signal, wait_until};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const FLAGS: [&str; 6] = ["--nodes", "1", "--shards", "1", "--redis", "127.0.0.1:0"];

/// Starts a cluster whose default keyspace is empty, and a day ahead.
async fn start_with_lead(data: &Path) -> Cluster {
    // As a parent, faketime would not pass signals on.
    let library = Command::new(tool("faketime")).args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]).output().unwrap();
    let library = String::from_utf8(library.stdout).unwrap();
    let environment = [("LD_PRELOAD", library.trim()), ("FAKETIME", "+1d"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")];
    let args = ["up", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data", data.to_str().unwrap()];
    let mut server = Server::try_start_with(binary(), &[&args[..], &FLAGS].concat(), &environment).unwrap();
    let client = connect(&[server.addr()]).await;
    client.put("row", "").ttl(Duration::from_hours(1)).await.unwrap();
    client.delete("row").await.unwrap();
    signal(server.pid(), "TERM");
    server.wait();

    let cluster = Cluster::start(binary(), data, &FLAGS);
    let client = cluster.client().await;
    let warns = async || client.warnings().await.is_ok_and(|all| all.iter().any(|it| it.kind == "shard_clock"));
    wait_until("the status warns of the lead", warns).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step programs: needs tools (faketime)"]
async fn only_shards_with_a_lead_refuse_expiring_fields() {
    let folder = tempfile::tempdir().unwrap();
    let [data, backup, export] = ["data", "backup", "rows.jsonl"].map(|it| format!("{}/{it}", folder.path().display()));
    let (_data, source) = start(&FLAGS);
    Redis::connect(&source).check_replies("HSET hash kept 1 => 1\nHSETEX hash EX 3600 FIELDS 1 expiring 2 => 1");
    run_json(&source, &["backup", &backup]);
    std::fs::write(&export, run(&source, &["range", "--output", "jsonl"]).stdout).unwrap();

    let target = start_with_lead(Path::new(&data)).await;
    for args in [["load", &export], ["restore", &backup]] {
        let error = run_refused(&target, &args);
        assert!(error.contains("key \"hash\": the clock of the shard"), "{error}");
    }
    run_json(&target, &["keyspace", "create", "db1"]);
    run_json(&target, &["load", &export, "--keyspace", "db1"]);
    run_json(&target, &["keyspace", "create", "db2"]);
    run_json(&target, &["restore", &backup, "--only", "default", "--into", "db2"]);
    let replies = "DBSIZE => 0\nSELECT 1 => OK\nHLEN hash => 2\nSELECT 2 => OK\nHLEN hash => 2";
    Redis::connect(&target).check_replies(replies);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step programs: needs tools (faketime)"]
async fn reset_of_shard_clocks_revives_no_field() {
    let data = tempfile::tempdir().unwrap();
    let cluster = start_with_lead(data.path()).await;
    let client = cluster.client().await;
    assert!(client.warnings().await.unwrap().iter().any(|it| it.text.contains("`shkv cluster reset-clocks`")));
    let mut redis = Redis::connect(&cluster);
    redis.check_replies("HSET small kept 1 => 1\nEXPIRE small 600 => 1\nHSETEX large EX 600 FIELDS 1 kept 1 => 1");
    let fields: Vec<String> = (0..600).map(|field| format!("{field} {field:0100}")).collect();
    redis.check_replies(&format!("HSETEX large PX 200 FIELDS 600 {} => 1", fields.join(" ")));
    redis.check_replies("HSETEX small PX 200 FIELDS 1 gone 1 => 1\nSET gone 1 PX 200 => OK");
    wait_until("the key expires", async || client.get("gone").await.unwrap().is_none()).await;

    assert_eq!(run_json(&cluster, &["cluster", "reset-clocks"])["shards"], 1);
    redis.check_replies("HLEN small => 1\nHLEN large => 1\nHEXISTS large kept => 1\nEXISTS gone => 0");
    redis.check_replies("PERSIST small => 1\nTTL large => -1");
    let in_an_hour = shkv_net::platform::unix_time().as_secs() + 3_600;
    redis.check_replies(&format!("SET new 1 EXAT {in_an_hour} => OK\nEXISTS new => 1"));
    assert_eq!(run_json(&cluster, &["cluster", "reset-clocks"])["shards"], 0);
    let has_ended = async || client.warnings().await.unwrap().iter().all(|it| it.kind != "shard_clock");
    wait_until("the warning ends", has_ended).await;
}
