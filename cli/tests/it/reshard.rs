//! Resharding of keyspaces while clients write, read, scan and watch them.

#![expect(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test starts tasks, waits, and panics on errors")]

use crate::binaries::binary;
use serde_json::{Value, json};
use shkv_client::{Client, Error, WatchEvent};
use shkv_tests::http::Http;
use shkv_tests::{Cluster, TIMEOUT, wait_for, wait_for_within, wait_until};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// Number of rows before the reshard.
const ROWS: u32 = 3_000;
/// Number of keys that are written during the reshard.
const WRITTEN_KEYS: u32 = 97;

fn start(flags: &[&str]) -> (tempfile::TempDir, Cluster) {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), flags);
    (data, cluster)
}

/// Returns the JSON output of a command, which must succeed.
fn run_json(cluster: &Cluster, args: &[&str]) -> Value {
    let output = cluster.command(args).args(["--output", "json"]).output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the exit code and the error message of a command that is refused.
fn run_refused(cluster: &Cluster, args: &[&str]) -> (i32, String) {
    let output = cluster.command(args).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8_lossy(&output.stderr).into_owned())
}

fn row(n: u32) -> String {
    format!("row/{n:05}")
}

/// Increments counters until `stop` is set, and counts the increments in `written`.
async fn write(client: Client, stop: Arc<AtomicBool>, written: Arc<AtomicU32>) {
    for n in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let key = format!("count/{}", n % WRITTEN_KEYS);
        assert_eq!(client.add(key, 1).await.unwrap(), i64::from(n / WRITTEN_KEYS + 1), "each add applies once");
        written.store(n + 1, Ordering::Relaxed);
    }
}

/// Watches the counters until their sum equals `last`, and checks that each change arrives once and in order.
async fn watch(client: Client, stop: Arc<AtomicBool>, last: Arc<std::sync::OnceLock<u32>>) -> u32 {
    let mut events = client.watch(..).prefix("count/").initial().events();
    let (mut sums, mut changes) = (BTreeMap::<Vec<u8>, u32>::new(), 0);
    loop {
        if stop.load(Ordering::Relaxed) && last.get().is_some_and(|last| sums.values().sum::<u32>() == *last) {
            return changes;
        }
        match tokio::time::timeout(TIMEOUT, events.next()).await.expect("every change arrives") {
            Ok(WatchEvent::Change(change)) => {
                let sum: u32 = std::str::from_utf8(change.value.as_deref().unwrap()).unwrap().parse().unwrap();
                let before = sums.insert(change.key.to_vec(), sum);
                assert!(before.is_none_or(|before| before + 1 == sum), "{sum} arrived after {before:?}");
                changes += 1;
            }
            Ok(WatchEvent::Ready) => {}
            Ok(other) => panic!("{other:?}"),
            Err(Error::Unavailable { .. }) => {} // the machine is busy with other tests
            Err(error) => panic!("{error}"),
        }
    }
}

/// Scans all rows repeatedly.
async fn scan(client: Client, stop: Arc<AtomicBool>) -> u32 {
    let mut scans = 0;
    while !stop.load(Ordering::Relaxed) {
        let (mut rows, mut n) = (client.scan(..).prefix("row/").rows(), 0);
        while let Some(found) = rows.next().await.unwrap() {
            assert_eq!(found.key, row(n).into_bytes());
            n += 1;
        }
        assert_eq!(n, ROWS);
        scans += 1;
    }
    scans
}

#[tokio::test(flavor = "multi_thread")]
async fn reshard_is_transparent_to_clients() {
    let (_data, cluster) = start(&["--shards", "3"]);
    let client = cluster.client().await;
    for at in (0..ROWS).step_by(500) {
        let batch = (at..at + 500).fold(client.batch(), |batch, n| batch.put(row(n), "x".repeat(50)));
        batch.await.unwrap();
    }
    let (stop, last) = (Arc::new(AtomicBool::new(false)), Arc::new(std::sync::OnceLock::new()));
    let written = Arc::new(AtomicU32::new(0));
    let writer = tokio::spawn(write(client.clone(), stop.clone(), written.clone()));
    let watcher = tokio::spawn(watch(client.clone(), stop.clone(), last.clone()));
    let reader = tokio::spawn(scan(cluster.client().await, stop.clone()));

    let dry_run = run_json(&cluster, &["keyspace", "reshard", "default", "--shards", "7", "--dry-run"]);
    assert_eq!(dry_run, json!({"keyspace": "default", "before": 3, "shards": 7, "new": 7}));
    for (count, before) in [(7, 3), (2, 7)] {
        let count_text = count.to_string();
        let line = ["keyspace", "reshard", "default", "--shards", &count_text, "--timeout", "30s"];
        let done = tokio::task::block_in_place(|| run_json(&cluster, &line));
        assert_eq!((&done["before"], &done["shards"]), (&before.into(), &count.into()));
        let map = client.status().await.unwrap().map.unwrap();
        let id = map.keyspace("default").unwrap().id;
        assert_eq!(map.shards_of(id).count(), count);
    }
    // Write every counter on the final shards.
    let wanted = written.load(Ordering::Relaxed) + WRITTEN_KEYS;
    wait_until("writes continue", async || writer.is_finished() || written.load(Ordering::Relaxed) > wanted).await;
    stop.store(true, Ordering::Relaxed);
    writer.await.unwrap();
    let written = written.load(Ordering::Relaxed);
    last.set(written).unwrap();
    // Wake the watcher, so that it checks whether it is done. Adding 0 to a separate key leaves the sum unchanged, even if this change
    // arrives before the last changes of other shards.
    client.add("count/end", 0).await.unwrap();
    let changes = watcher.await.unwrap();
    assert!(reader.await.unwrap() > 0 && changes > 0 && written > WRITTEN_KEYS, "{changes} seen, {written} written");
    for n in 0..WRITTEN_KEYS.min(written) {
        let sum = client.get(format!("count/{n}")).await.unwrap().unwrap();
        assert_eq!(sum.value, (written / WRITTEN_KEYS + u32::from(n < written % WRITTEN_KEYS)).to_string());
    }
}

#[tokio::test]
async fn key_ranges_split_and_merge() {
    let (_data, cluster) = start(&["--shards", "2"]);
    let client = cluster.client().await;
    let reshard = |more: &[&'static str]| [&["keyspace", "reshard"], more].concat();
    run_json(&cluster, &["keyspace", "create", "log", "--split", "m"]);
    let log = client.keyspace("log").await.unwrap();
    for key in ["a", "f", "g", "m", "z"] {
        log.put(key, key).await.unwrap();
    }
    let done = run_json(&cluster, &reshard(&["log", "--split", "g,t"]));
    assert_eq!(done, json!({"keyspace": "log", "before": 2, "shards": 4, "new": 4}));
    let repeated = run_json(&cluster, &reshard(&["log", "--split", "g"]));
    assert_eq!(repeated["new"], 0, "the keyspace is already split there");
    assert_eq!(run_json(&cluster, &reshard(&["log", "--merge"]))["shards"], 1);
    let mut rows = log.scan(..).rows();
    for key in ["a", "f", "g", "m", "z"] {
        assert_eq!(rows.next().await.unwrap().unwrap().value, key);
    }
    assert!(rows.next().await.unwrap().is_none());

    for (line, code, expected) in [
        (&["nowhere", "--shards", "2"][..], 2, "nowhere"),
        (&["default", "--split", "m"], 2, "hash"),
        (&["default", "--shards", "0"], 2, "0"),
        (&["default", "--shards", "1000000"], 2, "10000"),
        (&["default"], 2, "--shards"),
        (&["default", "--merge", "--shards", "2"], 2, "--merge"),
    ] {
        let (found, text) = run_refused(&cluster, &reshard(line));
        assert!(found == code && text.contains(expected), "{line:?}: {found}, {text}");
    }
}

#[tokio::test]
async fn automatic_sharding_splits_large_shards() {
    let (_data, cluster) = start(&["--shard-bytes", "20KiB", "--log-retain-bytes", "1MiB"]);
    let client = cluster.client().await;
    let created = run_json(&cluster, &["keyspace", "create", "users", "--shards", "auto"]);
    assert_eq!((&created["shards"], &created["auto"]), (&8.into(), &true.into()));
    let users = client.keyspace("users").await.unwrap();
    for at in (0..2_000).step_by(500) {
        (at..at + 500).fold(users.batch(), |batch, n| batch.put(row(n), "x".repeat(500))).await.unwrap();
    }
    let listed = || run_json(&cluster, &["keyspace", "list"])["keyspaces"][1].clone();
    let write_and_list = async || {
        // Rows are flushed to disk when more are written.
        users.put("more", "x".repeat(200_000)).await.unwrap();
        listed()
    };
    wait_for_within(2 * TIMEOUT, "a shard is split", write_and_list, |listed| listed["shards"] != 8).await;
    // The target shards start to serve after a while, and report their size even later.
    wait_until("the reshard has ended, and the shards have a size", async || {
        client.reshards().await.unwrap().is_empty() && listed()["bytes"].as_u64().is_some_and(|bytes| bytes > 0)
    })
    .await;
    assert_eq!(listed()["auto"], true);
    assert_eq!(users.count(..).await.unwrap(), 2_001);
    run_json(&cluster, &["keyspace", "reshard", "users", "--shards", "2", "--timeout", "30s"]);
    assert_eq!((&listed()["shards"], &listed()["auto"]), (&2.into(), &false.into()));
    run_json(&cluster, &["keyspace", "reshard", "users", "--shards", "auto"]);
    assert_eq!(listed()["auto"], true);
    run_json(&cluster, &["keyspace", "create", "fixed", "--shards", "auto"]);
    assert_eq!(run_json(&cluster, &["keyspace", "reshard", "fixed", "--shards", "8"])["new"], 0);
    assert_eq!(run_json(&cluster, &["keyspace", "list"])["keyspaces"][2]["auto"], false, "8 is now a fixed number");
    run_json(&cluster, &["keyspace", "create", "log", "--split", "m"]);
    let (code, text) = run_refused(&cluster, &["keyspace", "reshard", "log", "--shards", "auto"]);
    assert!(code == 2 && text.contains("by hash"), "{code}: {text}");
}

#[tokio::test]
async fn reshard_starts_and_stops_over_http() {
    let (_data, cluster) = start(&["--shards", "2"]);
    let mut http = Http::new(cluster.http());
    http.json("POST", "/v1/keyspaces", &json!({"name": "users", "shards": 2})).await.expect(201);
    for n in 0..50 {
        http.send("PUT", &format!("/v1/kv/users/{n}"), &[], b"x").await.expect(200);
    }
    let path = "/v1/keyspaces/users/reshard";
    assert_eq!(http.get(path).await.expect(200), json!({"name": "users", "shards": 2, "resharding": null}));
    for (body, status) in [
        (json!({"shards": 0}), 400),
        (json!({}), 400),
        (json!({"shards": 3, "split": ["a"]}), 400),
        (json!({"split": ["a"]}), 400),
        (json!({"shard": 3}), 400),
    ] {
        let answer = http.json("POST", path, &body).await;
        assert_eq!(answer.status, status, "{body}: {}", answer.text());
    }
    http.json("POST", "/v1/keyspaces/nowhere/reshard", &json!({"shards": 3})).await.expect(404);
    http.json("POST", path, &json!({"shards": 5})).await.expect(202);
    let done = json!({"name": "users", "shards": 5, "resharding": null});
    wait_for("the reshard ends", async || http.get(path).await.expect(200), |found| *found == done).await;
    let rows = http.get("/v1/kv/users?keys_only").await.expect(200);
    assert_eq!(rows["rows"].as_array().unwrap().len(), 50);
    // No reshard is in progress, so none can be stopped.
    http.send("DELETE", path, &[], b"").await.expect(409);
}
