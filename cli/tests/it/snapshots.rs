//! Snapshots and histories, through the library, the command line and HTTP.

use crate::backup::{run, run_json, run_refused, start};
use serde_json::json;
use shkv_client::{Client, RefusalCode};
use shkv_tests::http::Http;
use shkv_tests::{Cluster, wait_until};
use std::cell::Cell;
use std::io::Read;
use std::process::Stdio;
use std::time::Duration;

type Failed = Box<dyn std::error::Error + Send + Sync>;

/// Moves one row between keys, each time in one batch, while `range` and `count` must always find exactly one.
async fn range_and_count_show_one_moment(cluster: &Cluster, client: &Client) -> Result<(), Failed> {
    client.put("token/0", "x").await?;
    let (mover, (stop, mut stopped)) = (client.clone(), tokio::sync::oneshot::channel::<()>());
    #[expect(clippy::disallowed_methods, reason = "the commands block this task")]
    let moving = tokio::spawn(async move {
        let mut at = 0;
        while stopped.try_recv() == Err(tokio::sync::oneshot::error::TryRecvError::Empty) {
            mover.batch().delete(format!("token/{at}")).put(format!("token/{}", (at + 1) % 16), "x").await?;
            at = (at + 1) % 16;
        }
        Ok::<(), Failed>(())
    });
    for _ in 0..8 {
        assert_eq!(run_json(cluster, &["count", "--prefix", "token/", "--snapshot"])["rows"], 1);
        assert_eq!(run_json(cluster, &["range", "--prefix", "token/"])["count"], 1);
    }
    drop(stop);
    moving.await?
}

#[tokio::test(flavor = "multi_thread")]
async fn export_fails_if_it_loses_its_snapshot() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    // More than a pipe and the pages that are read ahead hold.
    for key in 0..24 {
        client.put(format!("{key}"), "x".repeat(1 << 20)).await.unwrap();
    }
    let mut export = cluster.command(&["range"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    export.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let [snapshot] = &client.snapshots(["default"]).await.unwrap()[..] else { panic!("the export has no snapshot") };
    client.open_snapshot(&snapshot.id).await.unwrap().release().await.unwrap();
    let output = export.wait_with_output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(3) && error.contains("the result is incomplete"), "{error}");
}

async fn id_reads_the_same_rows_everywhere(cluster: &Cluster, client: &Client) -> Result<(), Failed> {
    let other = client.create_keyspace("other").shards(2).await?;
    client.put("a", "old").ttl(Duration::from_secs(600)).await?;
    other.put("b", "old").await?;
    let snapshot = client.snapshot().keyspaces(["default", "other"]).await?;
    client.put("a", "new").await?;
    other.batch().delete("b").put("c", "new").await?;
    let id = snapshot.id();

    let row = snapshot.get("a").with_expiry().await?.expect("the row existed");
    assert!(row.row.value == "old" && row.expiry.is_some());
    let rows = client.open_snapshot(&id).await?.keyspace("other")?.get_many(["b", "c"]).await?;
    assert_eq!((rows[0].is_some(), rows[1].is_some()), (true, false));
    assert_eq!(run(cluster, &["get", "a", "--snapshot-id", &id]).stdout, b"old");
    let through_balancer = ["range", "--keyspace", "other", "--through-balancer", "--snapshot-id", &id];
    assert_eq!(run_json(cluster, &through_balancer)["rows"][0]["key"], "b");
    let mut http = Http::new(cluster.http());
    http.get(&format!("/v1/kv/default/a?snapshot={id}")).await.expect_text("old");
    assert_eq!(http.get(&format!("/v1/kv/other?snapshot={id}")).await.expect(200)["rows"][0]["key"], "b");
    http.get("/v1/kv/other?snapshot=x").await.expect(400);
    http.send("PUT", &format!("/v1/snapshots/{id}?ttl_ms=5000"), &[], b"").await.expect(200);
    http.send("DELETE", &format!("/v1/snapshots/{id}"), &[], b"").await.expect(200);
    http.send("PUT", &format!("/v1/snapshots/{id}"), &[], b"").await.expect(410);
    http.get(&format!("/v1/kv/default/a?snapshot={id}")).await.expect(410);

    for (as_of_ms, cause) in [(json!(null), "is null"), (json!(1_766_240_000_000_000_u64), "in the future")] {
        let refused = http.json("POST", "/v1/snapshots", &json!({"keyspaces": ["other"], "as_of_ms": as_of_ms})).await;
        assert!(refused.status == 400 && refused.text().contains(cause), "{refused:?}");
    }
    let brief = http.json("POST", "/v1/snapshots", &json!({"keyspaces": ["other"], "ttl_ms": 1})).await.expect(201);
    let brief = client.open_snapshot(brief["id"].as_str().expect("an id")).await?;
    let is_lost = |result: Result<u64, shkv_client::Error>| {
        result.is_err_and(|error| error.code() == Some(RefusalCode::Forgotten))
    };
    wait_until("the snapshot has expired", async || is_lost(brief.count(..).await)).await;
    let before_reshard = other.snapshot().await?;
    client.reshard("other").shards(1).ending_history().await?;
    // A client with the old shard map still reads the snapshot from the old shards, until they are removed.
    wait_until("the snapshot is lost", async || {
        let opened = cluster.client().await.open_snapshot(&before_reshard.id()).await.expect("a valid id");
        is_lost(opened.count(..).await)
    })
    .await;
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "reads the clock: for the time that a row has lived")]
async fn history_undoes_a_deletion(cluster: &mut Cluster) -> Result<(), Failed> {
    assert!(run_refused(cluster, &["get", "a", "--as-of", "1s"]).contains("keeps no history"));
    run_json(cluster, &["keyspace", "create", "users", "--shards", "2", "--history", "10m"]);
    let users = cluster.client().await.keyspace("users").await?;
    let lifetime = Duration::from_secs(600);
    users.put("session", "s").ttl(lifetime).await?;
    let created = std::time::Instant::now();
    users.batch().put("u/1", "ada").put("u/2", "bob").await?;
    let of_users = |cluster: &Cluster, args: &[&str]| run_json(cluster, &[args, &["--keyspace", "users"]].concat());
    let time = Cell::new(String::new());
    wait_until("the history has the rows", async || {
        let counted = of_users(cluster, &["count", "--as-of", "0s"]);
        time.set(counted["as_of"].as_str().expect("a time").to_owned());
        counted["rows"] == 3
    })
    .await;
    let time = time.take();
    of_users(cluster, &["del", "--prefix", "u/"]);
    assert!(run_refused(cluster, &["count", "--keyspace", "users", "--as-of", "1h"]).contains("does not reach back"));

    cluster.terminate();
    cluster.restart();
    let left_max = lifetime - created.elapsed();
    let export =
        run(cluster, &["range", "--keyspace", "users", "--as-of", &time, "--output", "jsonl", "--timeout", "30s"]);
    assert!(String::from_utf8_lossy(&export.stderr).contains(&json!({"as_of": time}).to_string()), "{export:?}");
    let session: serde_json::Value =
        serde_json::from_slice(export.stdout.split(|byte| *byte == b'\n').next().expect("a row"))?;
    let left = Duration::from_millis(session["shkv_ttl_ms"].as_u64().expect("a time to live"));
    assert!(left <= left_max + Duration::from_millis(100), "an export must not extend the life of a row: {left:?}");
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, export.stdout)?;
    of_users(cluster, &["load", file.path().to_str().expect("a path in UTF-8")]);
    assert_eq!(of_users(cluster, &["get", "u/2"])["value"], "bob");
    let history_ms = |cluster: &Cluster| run_json(cluster, &["keyspace", "list"])["keyspaces"][2]["history_ms"].clone();
    run_json(cluster, &["keyspace", "reshard", "users", "--merge", "--yes", "--timeout", "30s"]);
    wait_until("the new shard has a history", async || {
        run(cluster, &["count", "--keyspace", "users", "--as-of", "0s"]).status.success()
    })
    .await;
    wait_until("status shows the history", async || history_ms(cluster) == 600_000).await;
    run_json(cluster, &["keyspace", "history", "users", "off", "--yes"]);
    assert!(run_refused(cluster, &["count", "--keyspace", "users", "--as-of", "0s"]).contains("keeps no history"));
    Ok(())
}

/// The shard clock stands still while nothing is written, and the reader of an export can be slow. Both times count.
#[expect(clippy::disallowed_methods, reason = "waits: for a row to become older")]
async fn idle_time_shortens_the_time_to_live(cluster: &Cluster, client: &Client) -> Result<(), Failed> {
    let (lifetime, idle) = (Duration::from_secs(600), Duration::from_millis(500));
    let keyspace = client.create_keyspace("without-writes").shards(1).await?;
    keyspace.put("large", "x".repeat(1 << 19)).await?; // more than a pipe holds
    keyspace.put("session", "s").ttl(lifetime).await?;
    tokio::time::sleep(idle).await;
    let snapshot = keyspace.snapshot().await?;
    let one = snapshot.as_keyspace().get("session").with_expiry().await?;
    let many = snapshot.as_keyspace().get_many(["session"]).with_expiry().await?;
    for row in [one].into_iter().chain(many) {
        let left = row.and_then(|row| row.expiry).expect("a row that expires").left;
        assert!(left <= lifetime - idle, "{left:?}");
    }

    let mut export = cluster.command(&["range", "--keyspace", "without-writes", "--output", "jsonl"]);
    let mut export = export.stdout(Stdio::piped()).spawn()?;
    export.stdout.as_mut().expect("a pipe").read_exact(&mut [0])?;
    tokio::time::sleep(idle).await;
    let text = String::from_utf8(export.wait_with_output()?.stdout)?;
    let session: serde_json::Value = serde_json::from_str(text.lines().last().expect("a row"))?;
    let left = Duration::from_millis(session["shkv_ttl_ms"].as_u64().expect("a time to live"));
    assert!(left <= lifetime - 2 * idle, "{left:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_and_histories_show_one_moment() -> Result<(), Failed> {
    let (_data, mut cluster) = start(&["--shards", "4"]);
    let client = cluster.client().await;
    shkv_tests::spread_leaders(&client).await;
    range_and_count_show_one_moment(&cluster, &client).await?;
    id_reads_the_same_rows_everywhere(&cluster, &client).await?;
    history_undoes_a_deletion(&mut cluster).await?;
    idle_time_shortens_the_time_to_live(&cluster, &cluster.client().await).await
}
