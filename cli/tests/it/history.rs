//! Nothing ends a history or a snapshot unnoticed.
#![expect(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test reads the clock, and its helpers panic")]

use crate::backup::{run, run_json, run_refused, start};
use serde_json::json;
use shkv_client::{Keyspace, RefusalCode};
use shkv_tests::http::Http;
use shkv_tests::{TIMEOUT, wait_for, wait_for_within};
use std::time::{Duration, SystemTime};

const HOUR: Duration = Duration::from_secs(3_600);

async fn overwrite(keyspace: &Keyspace, round: u8) {
    (0..200).fold(keyspace.batch(), |batch, key| batch.put(key.to_string(), vec![round; 4_000])).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn automatic_split_waits_for_a_history() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1", "--shard-bytes", "20KiB", "--table-bytes", "1MiB"]);
    let client = cluster.client().await;
    let notes = client.create_keyspace("notes").shards(1).history(HOUR).await.unwrap();
    run_json(&cluster, &["keyspace", "reshard", "notes", "--shards", "auto"]);
    let before = SystemTime::now();
    let write_and_warn = async || {
        overwrite(&notes, 1).await;
        client.warnings().await.unwrap()
    };
    let warnings = wait_for_within(2 * TIMEOUT, "the split is postponed", write_and_warn, |all| !all.is_empty()).await;
    assert!(warnings[0].kind == "split" && warnings[0].text.contains("notes"), "{warnings:?}");
    assert_eq!(notes.snapshot().as_of(before).await.unwrap().count(..).await.unwrap(), 0);

    let dry_run = run(&cluster, &["keyspace", "reshard", "notes", "--shards", "2", "--dry-run"]);
    assert!(String::from_utf8_lossy(&dry_run.stderr).contains("ends its history"), "{dry_run:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ending_a_history_or_a_snapshot_needs_confirmation() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    let mut http = Http::new(cluster.http());
    let code = |line: &str| cluster.command(&Vec::from_iter(line.split(' '))).output().unwrap().status.code().unwrap();
    let reshard = "/v1/keyspaces/default/reshard";
    let history = "/v1/keyspaces/default/history";

    // Each check directly follows the change that it must see.
    let snapshot = client.snapshot().await.unwrap();
    assert_eq!(client.reshard("default").shards(2).await.unwrap_err().code(), Some(RefusalCode::WouldLose));
    assert_eq!(code("keyspace reshard default --shards 1"), 0, "the shards stay");
    snapshot.release().await.unwrap();
    assert_eq!(code("keyspace history default 1h"), 0);
    assert!(http.json("POST", reshard, &json!({"shards": 2})).await.expect(409).to_string().contains("yes"));
    http.json("PUT", history, &json!({"history_ms": 0})).await.expect(409);
    for line in ["keyspace reshard default --shards 2", "keyspace history default off", "keyspace history default 59m"]
    {
        assert_eq!(code(line), 2, "{line}");
    }
    http.json("PUT", history, &json!({"history_ms": 60_000, "yes": true})).await.expect(200);
    assert_eq!(code("keyspace reshard default --shards 2 --yes"), 0);
    assert_eq!(code("keyspace history default off --yes"), 0);
    assert_eq!(code("keyspace reshard default --shards 3"), 0);
    assert_eq!(code("keyspace history default 1h"), 0);
    http.json("POST", reshard, &json!({"shards": 1, "yes": true})).await.expect(202);
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_keyspace_loses_only_its_own_history() {
    let (_data, cluster) = start(&["--nodes", "1", "--history-disk-bytes", "1MiB", "--table-bytes", "1MiB"]);
    let client = cluster.client().await;
    let quiet = client.create_keyspace("quiet").shards(1).await.unwrap();
    quiet.put("plan", "good").await.unwrap();
    client.set_history("quiet", HOUR).await.unwrap();
    let before = SystemTime::now();
    quiet.delete("plan").await.unwrap();
    let busy = client.create_keyspace("busy").shards(2).history(HOUR).await.unwrap();
    let mut rounds = (0..u8::MAX).cycle();
    let write_and_check = async || {
        quiet.put("other", "").await.unwrap();
        for round in rounds.by_ref().take(5) {
            overwrite(&busy, round).await;
        }
        let problems = client.status_and_problems().await.unwrap().1.unwrap();
        problems.into_iter().filter(|problem| problem.kind == "history").collect::<Vec<_>>()
    };
    let problems = wait_for("status reports the loss", write_and_check, |problems| !problems.is_empty()).await;
    assert!(problems.len() == 1 && problems[0].text.contains("keyspace busy"), "{problems:?}");
    assert_eq!(quiet.snapshot().as_of(before).await.unwrap().get("plan").await.unwrap().unwrap().value, "good");
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_lists_and_releases_snapshots() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "2"]);
    run_json(&cluster, &["keyspace", "create", "other", "--shards", "1"]);
    let taken = run_json(&cluster, &["snapshot", "default", "other", "--ttl", "1h"]);
    let listed = run_json(&cluster, &["snapshot", "--list"]);
    let [snapshot] = &listed["snapshots"].as_array().unwrap()[..] else { panic!("{listed}") };
    assert_eq!((&snapshot["id"], &snapshot["time"]), (&taken["id"], &taken["time"]));
    assert!((3_000_000..=3_600_000).contains(&snapshot["ttl_ms"].as_u64().unwrap()), "{snapshot}");
    let id = snapshot["id"].as_str().unwrap();
    run_json(&cluster, &["snapshot", "--release", id]);
    assert_eq!(run_json(&cluster, &["snapshot", "--list", "other"])["snapshots"], serde_json::json!([]));
    assert!(run_refused(&cluster, &["count", "--snapshot-id", id]).contains("no longer exists"));
}
