//! Expiry and atomic changes of rows by the library, the command line and HTTP, and the recipes that use them.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test waits, and panics on errors")]

#[path = "../../../client/examples/recipes.rs"]
mod recipes;

use crate::binaries::binary;
use recipes::*;
use serde_json::{Value, json};
use shkv_client::{Client, Error, RefusalCode};
use shkv_tests::http::Http;
use shkv_tests::{Cluster, TIMEOUT, wait_for, wait_until};
use std::process::{Command, Output};
use std::time::{Duration, Instant};
use tokio::time::timeout;

const SHORT_TTL: Duration = Duration::from_millis(400);
const LONG_TTL: Duration = Duration::from_secs(600);

#[tokio::test]
async fn recipes_work_and_rows_expire_in_all_interfaces() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), folder.path(), &["--shards", "3"]);
    let client = cluster.client().await;
    check_sessions_and_locks(&client).await;
    check_counters(&client).await;
    check_job_queue(&client).await;
    check_watched_configuration(&client).await;
    check_expiry_in_transactions(&client).await;
    check_large_values(&client).await;
    check_http(&client, &mut Http::new(cluster.http())).await;
    check_commands(&cluster).await;
}

/// Waits until a row has expired. It must not expire early; simulations check that it does not expire late.
async fn wait_for_expiry(client: &Client, key: &str, since: Instant) {
    wait_until(&format!("{key} expires"), async || client.get(key).await.unwrap().is_none()).await;
    assert!(since.elapsed() >= SHORT_TTL - Duration::from_millis(5), "{key} expired after only {:?}", since.elapsed());
}

async fn check_sessions_and_locks(client: &Client) {
    let since = Instant::now();
    open_session(client, "7", "ada", SHORT_TTL).await.unwrap();
    wait_for_expiry(client, "session/7", since).await;
    assert_eq!(use_session(client, "7", LONG_TTL).await.unwrap(), None);
    open_session(client, "7", "ada", LONG_TTL / 2).await.unwrap();
    assert_eq!(use_session(client, "7", LONG_TTL).await.unwrap().as_deref(), Some("ada"));
    let ttl = client.get("session/7").with_expiry().await.unwrap().unwrap().expiry.unwrap().left;
    assert!(ttl > LONG_TTL - TIMEOUT && ttl <= LONG_TTL, "{ttl:?}");

    let since = Instant::now();
    let first = lock(client, "printer", "a", SHORT_TTL).await.unwrap().unwrap();
    wait_for_expiry(client, "lock/printer", since).await;
    let second = lock(client, "printer", "b", LONG_TTL).await.unwrap().unwrap();
    assert!(second > first);
    assert_eq!(lock(client, "printer", "a", LONG_TTL).await.unwrap(), None);
    assert_eq!(keep_lock(client, "printer", first, LONG_TTL).await.unwrap(), None, "an expired lock was extended");
    unlock(client, "printer", first).await.unwrap();
    let third = keep_lock(client, "printer", second, LONG_TTL).await.unwrap().unwrap();
    unlock(client, "printer", third).await.unwrap();
    assert!(lock(client, "printer", "a", LONG_TTL).await.unwrap().is_some(), "the released lock is still held");
}

/// Log entries of shards with expiring rows contain a timestamp, and must still fit the largest value.
async fn check_large_values(client: &Client) {
    for n in 0..6 {
        client.put(format!("brief/{n}"), "x").ttl(LONG_TTL).await.unwrap();
        client.put(format!("large/{n}"), vec![n; 3 << 20]).await.unwrap();
    }
    assert_eq!(client.get("large/5").await.unwrap().unwrap().value.len(), 3 << 20);
}

async fn check_counters(client: &Client) {
    let adding = (0..200).map(|_| {
        let client = client.clone();
        tokio::spawn(async move { unique_ids(&client, 3).await.unwrap() })
    });
    let mut ids = Vec::new();
    for added in adding.collect::<Vec<_>>() {
        ids.push(added.await.unwrap());
    }
    ids.sort_unstable();
    assert_eq!(ids, (0..200).map(|n| n * 3 + 1).collect::<Vec<_>>());
    let mut allowed = vec![];
    for _ in 0..4 {
        allowed.push(is_allowed(client, "me", 2, LONG_TTL).await.unwrap());
    }
    assert_eq!(allowed, [true, true, false, false]);
    let since = Instant::now();
    assert!(is_allowed(client, "you", 1, SHORT_TTL).await.unwrap());
    wait_for_expiry(client, "rate/you", since).await;
    assert!(is_allowed(client, "you", 1, SHORT_TTL).await.unwrap(), "the limit resets after its interval");
    client.put("text", "many").await.unwrap();
    let refused = client.add("text", 1).await.unwrap_err();
    assert!(
        matches!(&refused, Error::Refused { code: RefusalCode::Conflict, text } if text.contains("many")),
        "{refused}"
    );
}

async fn check_job_queue(client: &Client) {
    let take = |worker: &'static str, within: Duration| {
        let client = client.clone();
        tokio::spawn(async move { take_job(&client, worker, within).await.unwrap() })
    };
    let since = Instant::now();
    let waiting = take("a", SHORT_TTL); // starts before there is a job
    add_job(client, "one").await.unwrap();
    let first = with_timeout(waiting).await.unwrap();
    // The first worker exceeds its time limit, so another one gets the job.
    let again = with_timeout(take("b", LONG_TTL)).await.unwrap();
    assert!(since.elapsed() >= SHORT_TTL - Duration::from_millis(5), "the job was taken from its worker early");
    add_job(client, "two").await.unwrap();
    let second = with_timeout(take("c", LONG_TTL)).await.unwrap();
    assert_eq!([&first.work, &again.work, &second.work], ["one", "one", "two"]);
    assert!(finish_job(client, &second).await.unwrap());
    assert!(!finish_job(client, &first).await.unwrap());
    assert!(finish_job(client, &again).await.unwrap());
    assert_eq!(client.count(..).prefix("job/").await.unwrap(), 0);
}

async fn check_watched_configuration(client: &Client) {
    client.put("config/level", "info").await.unwrap();
    let config = Config::default();
    let (config_copy, with) = (config.clone(), client.clone());
    let keeping = tokio::spawn(async move { config_copy.keep(&with).await });
    let until = async |key: &str, value: Option<&str>| {
        wait_for(key, async || config.get(key), |found| found.as_deref() == value).await;
    };
    until("config/level", Some("info")).await;
    client.batch().put("config/level", "debug").put("config/size", "7").await.unwrap();
    until("config/level", Some("debug")).await;
    until("config/size", Some("7")).await;
    client.delete("config/size").await.unwrap();
    until("config/size", None).await;
    keeping.abort();
}

async fn with_timeout<T>(awaited: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, awaited).await.expect("timed out")
}

async fn check_expiry_in_transactions(client: &Client) {
    let since = Instant::now();
    let mut txn = client.txn();
    for n in 0..20 {
        txn = txn.put(format!("brief/{n}"), "x").ttl(SHORT_TTL); // in all shards
    }
    txn.put("stays", "x").commit().await.unwrap();
    client.put("brief/0", "written again").await.unwrap();
    wait_for_expiry(client, "brief/1", since).await;
    let count = async || client.count(..).prefix("brief/").await.unwrap();
    wait_for("the rows in other shards expire", count, |count| *count == 1).await;
    assert!(client.get("stays").await.unwrap().is_some() && client.get("brief/0").await.unwrap().is_some());
    let misplaced = client.txn().delete("a").ttl(LONG_TTL).commit().await.unwrap_err();
    assert_eq!(misplaced.code(), Some(RefusalCode::Malformed));
}

async fn check_http(client: &Client, http: &mut Http) {
    let ops = json!({"ops": [
        {"op": "add", "by": 2}, {"op": "expire", "ttl": "10m", "only": "unset"}, {"op": "append", "value": "0"}, {"op": "read"},
    ]});
    let output = http.json("POST", "/v1/kv/default/n", &ops).await.expect(200);
    assert_eq!(output["results"], json!([2, 1, 2, {"value": "20"}]));
    assert!((1..=600_000).contains(&output["expires_in_ms"].as_u64().unwrap()), "{output}");
    assert_eq!(client.add("n", 1).await.unwrap(), 21);
    let wrong = json!({"ops": [{"op": "expire", "ttl": "soon"}]});
    let output = http.json("POST", "/v1/kv/default/n", &wrong).await.expect(400);
    assert!(output["error"]["message"].as_str().unwrap().contains("soon"), "{output}");
}

async fn check_commands(cluster: &Cluster) {
    let addr = cluster.addr();
    let run = |args: &[&str]| -> Output { Command::new(binary()).args(["--addr", &addr]).args(args).output().unwrap() };
    let text = |args: &[&str]| String::from_utf8(run(args).stdout).unwrap().trim().to_owned();
    assert_eq!([text(&["incr", "hits"]), text(&["incr", "hits", "-5"])], ["1", "-4"]);
    assert_eq!(text(&["append", "hits", "0"]), "3 bytes");
    assert_eq!(text(&["get", "--ttl", "hits"]), "never");
    assert_eq!(text(&["expire", "hits", "1h"]), "1h");
    assert!(text(&["get", "--ttl", "hits"]).starts_with("59m"));
    assert_eq!(text(&["expire", "hits", "never"]), "never");
    assert_eq!(run(&["expire", "nobody", "1h"]).status.code(), Some(1));
    assert_eq!(run(&["put", "k", "v", "--ttl", "0s"]).status.code(), Some(2));
    assert_eq!(run(&["put", "k", "v", "--ttl", "1ms"]).status.code(), Some(0));
    wait_until("the row expires", async || run(&["get", "k"]).status.code() == Some(1)).await;
    let output: Value = serde_json::from_str(&text(&["--output", "json", "incr", "hits"])).unwrap_or_default();
    assert_eq!(output["value"], -39);
}
