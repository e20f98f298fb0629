//! Clusters that are created with `--await-restore`, beside clients that run already.

#![expect(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test starts tasks, and panics on errors")]

use crate::backup::{run_json, run_refused, start};
use crate::redis::Redis;
use serde_json::json;
use shkv_client::{Client, Error, RefusalCode, restoring};
use shkv_tests::http::Http;
use shkv_tests::{Cluster, is_fully_replicated, wait_for_status, wait_until_converged};

const FLAGS: [&str; 8] = ["--nodes", "1", "--shards", "2", "--redis", "127.0.0.1:0", "--etcd", "127.0.0.1:0"];
const ETCD_RANGE: &str = "/v3/kv/range";

fn etcd(cluster: &Cluster) -> Http {
    Http::new(cluster.ready()["etcd"][0].as_str().unwrap())
}

/// Returns a backup that has a counter at 1000 in `default`, `db1` and `orders`, and an etcd key.
async fn backup() -> tempfile::TempDir {
    let (_data, lost) = start(&FLAGS);
    Redis::connect(&lost).check_replies("SET next 1000 => OK\nSELECT 1 => OK\nSET next 1000 => OK");
    lost.client().await.create_keyspace("orders").shards(1).await.unwrap().put("next", "1000").await.unwrap();
    etcd(&lost).json("POST", "/v3/kv/put", &json!({"key": "aw==", "value": "dg=="})).await.expect(200);
    let backup = tempfile::tempdir().unwrap();
    run_json(&lost, &["backup", backup.path().to_str().unwrap()]);
    backup
}

/// Increments the counter of a keyspace, with the retries of a program.
async fn next_number(client: Client, name: &str) -> i64 {
    loop {
        match async { client.keyspace(name).await?.add("next", 1).await }.await {
            Err(Error::Unavailable { .. }) => tokio::task::yield_now().await,
            done => return done.unwrap(),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_client_sees_the_cluster_before_its_restore() {
    let backup = backup().await;
    let (_data, mut cluster) = start(&[&FLAGS[..], &["--await-restore"]].concat());
    cluster.kill_all(&[]);
    cluster.restart();
    let client = cluster.client().await;
    let status = run_json(&cluster, &["status"]);
    assert!(status["problems"].to_string().contains("waits for its restore"), "{status}");

    // Neither the first keyspace nor a missing one seems empty.
    let mut http = Http::new(cluster.http());
    for (method, keyspace) in [("GET", "default"), ("PUT", "default"), ("GET", "orders")] {
        let path = format!("/v1/kv/{keyspace}/next");
        let response = http.send(method, &path, &[("shkv-deadline-ms", "200")], b"").await;
        assert_eq!(response.status, 503, "{method} {path}: {}", response.text());
    }
    let mut redis = Redis::connect(&cluster);
    redis.check_replies("SELECT 1 => OK");
    for line in ["GET next", "INCR next", "DBSIZE"] {
        let reply = redis.command_line(line);
        assert!(reply.contains("TRYAGAIN") && reply.contains("waits for its restore"), "{line}: {reply}");
    }
    // A flush that waited would erase the restored rows.
    let began = std::time::Instant::now();
    let replies = Redis::connect(&cluster).pipeline(&["FLUSHDB", "FLUSHALL", "DBSIZE"]);
    assert!(replies.iter().all(|reply| reply.starts_with("TRYAGAIN")) && began.elapsed().as_secs() < 50, "{replies:?}");
    assert!(replies[..2].iter().all(|reply| reply.contains("closed for a restore")), "{replies:?}");
    let key = json!({"key": "aw=="});
    etcd(&cluster).json("POST", ETCD_RANGE, &key).await.expect(503);
    client.create_keyspace("new").shards(1).await.unwrap();
    let programs = ["default", "orders", "new"].map(|name| tokio::spawn(next_number(client.clone(), name)));

    run_json(&cluster, &["restore", backup.path().to_str().unwrap()]);
    for (program, expected) in programs.into_iter().zip([1001, 1001, 1]) {
        assert_eq!(program.await.unwrap(), expected);
    }
    redis.check_replies("INCR next => 1001\nSELECT 2 => OK\nINCR next => 1");
    assert_eq!(etcd(&cluster).json("POST", ETCD_RANGE, &key).await.expect(200)["kvs"][0]["value"], "dg==");
    assert_eq!(client.keyspace("missing").await.unwrap_err().code(), Some(RefusalCode::UnknownKeyspace));

    // The option has no effect on a cluster that exists.
    cluster.kill_all(&[]);
    cluster.restart();
    assert_eq!(next_number(cluster.client().await, "default").await, 1002);
}

#[tokio::test(flavor = "multi_thread")]
async fn later_replicas_replay_an_interrupted_awaited_restore() {
    let (data, lost) = start(&["--nodes", "1", "--shards", "1"]);
    lost.client().await.put("next", "1000").await.unwrap();
    let backup = format!("{}/backup", data.path().display());
    run_json(&lost, &["backup", &backup]);
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "2", "--await-restore"]);
    let client = cluster.client().await;

    // A failed restore must not open the keyspace.
    let interrupted = "2001-01-01T00:00:00.000Z";
    restoring::close(&client, "default", interrupted, 0, false).await.unwrap().cancel(&client, interrupted).await;
    assert!(run_refused(&cluster, &["restore", &backup]).contains("--start-over"));
    run_json(&cluster, &["restore", &backup, "--start-over"]);

    run_json(&cluster, &["add", "--n", "2"]);
    wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    wait_until_converged(&client).await;
    let shard = client.default_keyspace().shard_of(b"next").unwrap().to_string();
    let map = client.newest_map().await.unwrap();
    let added = map.nodes.iter().find(|node| node.name != "Server0").unwrap();
    run_json(&cluster, &["transfer", &shard, &added.name]);
    assert_eq!(next_number(client, "default").await, 1001);
}
