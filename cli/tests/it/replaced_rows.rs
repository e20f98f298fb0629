//! What clients have stored of a keyspace (versions, watch tokens, causal tokens, cursors) after its rows were replaced: by a swap, a
//! restore, or a drop and a new keyspace of the same name.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use super::redis::{Redis, execute};
use super::redis_swap::{start, swap};
use crate::binaries::binary;
use serde_json::json;
use shkv_tests::http::Http;
use shkv_tests::{Cluster, Server, TIMEOUT, signal};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

const LIST: &str = "/v1/kv/db1";
const ROW: &str = "/v1/kv/db1/name";

fn run(cluster: &Cluster, args: &[&str]) {
    let output = cluster.command(args).output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Writes the same keys in the same order at each call, so that fresh keyspaces would get the same versions.
fn load(redis: &mut Redis, database: u32, name: &str) {
    for line in [format!("SELECT {database}"), format!("SET name {name}"), "SET x 1".into(), "SET y 1".into()] {
        assert_eq!(execute(redis, &line), "OK");
    }
}

/// Starts an HTTP watch, and returns its lines until the connection is closed.
fn watch(cluster: &Cluster, query: &str) -> impl Iterator<Item = String> + use<> {
    let mut stream = TcpStream::connect(cluster.http()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "GET /v1/watch/db1?{query} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").unwrap();
    BufReader::new(stream).lines().map(Result::unwrap)
}

/// What a client has stored of the keyspace `db1`.
struct Remembered {
    etag: String,
    causal_token: String,
    watch_token: String,
    cursor: String,
    /// A connection that has watched the row.
    watching: Redis,
}

impl Remembered {
    async fn read(cluster: &Cluster) -> Self {
        let mut http = Http::new(cluster.http());
        let row = http.get(ROW).await;
        let ready = watch(cluster, "").find(|line| line.contains("ready")).unwrap();
        let ready: serde_json::Value = serde_json::from_str(&ready).unwrap();
        let page = http.get(&format!("{LIST}?limit=1")).await.expect(200);
        let mut watching = Redis::connect(cluster);
        watching.check_replies("SELECT 1 => OK\nWATCH name => OK\nMULTI => OK\nSET name lost => QUEUED");
        Self {
            etag: row.header("etag").unwrap().to_owned(),
            causal_token: row.header("shkv-token").unwrap().to_owned(),
            watch_token: ready["token"].as_str().unwrap().to_owned(),
            cursor: page["cursor"].as_str().unwrap().to_owned(),
            watching,
        }
    }

    /// Asserts that nothing remembered applies to the current rows, in which the row has the value `name`.
    async fn assert_invalid(&mut self, cluster: &Cluster, name: &str) {
        let mut http = Http::new(cluster.http());
        let row = http.send("GET", ROW, &[("if-none-match", &self.etag)], b"").await;
        assert_eq!((row.status, row.text()), (200, name.to_owned()));
        let version = |etag: &str| etag.trim_matches('"').parse::<u64>().unwrap();
        let (old, current) = (version(&self.etag), version(row.header("etag").unwrap()));
        assert!(old < current && current < 1 << 53, "{old}, then {current}");
        assert_eq!(http.get(LIST).await.expect(200)["rows"][0]["version"], current);
        http.send("PUT", ROW, &[("if-match", &self.etag)], b"lost").await.expect(412);
        let put = json!({"op": "put", "key": "name", "value": "lost", "if_version": old});
        http.json("POST", "/v1/txn", &json!({"keyspace": "db1", "ops": [put]})).await.expect(412);
        self.watching.check_replies("EXEC => none");

        let causal = [("shkv-consistency", "causal"), ("shkv-token", &self.causal_token)];
        assert_eq!(http.send("GET", ROW, &causal, b"").await.text(), name);
        let from = format!("from={}", self.watch_token);
        assert!(watch(cluster, &from).next().unwrap().contains("410"));
        let first = watch(cluster, &format!("{from}&initial")).find(|line| line.starts_with('{')).unwrap();
        assert!(first.contains("reset"), "{first}");
    }

    async fn continue_list(&self, cluster: &Cluster, method: &str) -> u16 {
        let path = format!("{LIST}?start=a&cursor={}", self.cursor);
        Http::new(cluster.http()).send(method, &path, &[], b"").await.status
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn swap_invalidates_versions_tokens_and_cursors() {
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = start(folder.path());
    let mut redis = Redis::connect(&cluster);
    load(&mut redis, 0, "blue");
    load(&mut redis, 1, "green");
    let mut green = Remembered::read(&cluster).await;
    let mut also_green = Remembered::read(&cluster).await;
    let mut running = watch(&cluster, "initial");
    assert!(running.any(|line| line.contains("ready")));
    let page = execute(&mut redis, "SCAN 0 COUNT 1");
    let cursor = page.split('"').nth(1).unwrap();

    swap(&mut redis, r#""blue""#);
    green.assert_invalid(&cluster, "blue").await;
    assert_eq!([green.continue_list(&cluster, "GET").await, green.continue_list(&cluster, "DELETE").await], [410, 410]);
    running.for_each(drop); // the watch ends, so that its client reconnects to the new rows
    // As in Redis, a scan continues, and returns each key that both databases have.
    assert_eq!(execute(&mut redis, &format!("SCAN {cursor} COUNT 10")), r#"["0" ["x" "y"]]"#);

    let mut blue = Remembered::read(&cluster).await;
    swap(&mut redis, r#""green""#);
    blue.assert_invalid(&cluster, "green").await;
    also_green.assert_invalid(&cluster, "green").await;

    // The new versions are stored, and a reshard keeps them.
    let etag = Remembered::read(&cluster).await.etag;
    cluster.terminate();
    let cluster = start(folder.path());
    assert_eq!(execute(&mut Redis::connect(&cluster), "GET name"), r#""blue""#);
    run(&cluster, &["keyspace", "reshard", "db1", "--shards", "2"]);
    Http::new(cluster.http()).send("PUT", ROW, &[("if-match", &etag)], b"red").await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn drop_and_restore_invalidate_versions_and_tokens() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(&folder.path().join("data"));
    let backup = folder.path().join("backup");
    let backup = backup.to_str().unwrap();
    let mut redis = Redis::connect(&cluster);
    load(&mut redis, 1, "first");
    run(&cluster, &["backup", backup]);

    let mut first = Remembered::read(&cluster).await;
    // Nothing is replaced yet: a cursor is valid.
    assert_eq!(first.continue_list(&cluster, "GET").await, 200);
    run(&cluster, &["keyspace", "drop", "db1", "--yes"]);
    load(&mut redis, 1, "second");
    first.assert_invalid(&cluster, "second").await;
    assert_eq!(first.continue_list(&cluster, "DELETE").await, 410);

    // The second restore of one backup must not repeat the versions of the first.
    for _ in 0..2 {
        let mut before = Remembered::read(&cluster).await;
        run(&cluster, &["keyspace", "drop", "db1", "--yes"]);
        run(&cluster, &["restore", backup, "--only", "db1"]);
        before.assert_invalid(&cluster, "first").await;
        assert_eq!(before.continue_list(&cluster, "GET").await, 410);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn http_at_a_balancer_that_missed_a_swap_uses_new_rows() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let args = ["balancer", "--nodes", &cluster.addr(), "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"];
    let other = Server::start(binary(), &args);
    let mut redis = Redis::connect(&cluster);
    load(&mut redis, 0, "blue");
    load(&mut redis, 1, "green");
    let mut stale = Http::new(other.ready()["http"].as_str().unwrap());
    let txn = r#"{"keyspace":"db1","ops":[{"op":"read","key":"name"}]}"#;
    let requests = [
        ("GET", ROW, ""),
        ("GET", "/v1/kv/db1?key=name", ""),
        ("POST", ROW, r#"{"ops":[{"op":"read"}]}"#),
        ("POST", "/v1/txn", txn),
    ];
    for ((method, path, body), name) in requests.into_iter().zip(["blue", "green"].into_iter().cycle()) {
        shkv_tests::wait_until("the balancer serves", async || stale.get(ROW).await.status == 200).await;
        signal(other.pid(), "STOP");
        swap(&mut redis, &format!("{name:?}"));
        let headers = format!("host: localhost\r\ncontent-type: application/json\r\ncontent-length: {}", body.len());
        stale.write(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes()).await.unwrap();
        signal(other.pid(), "CONT");
        let response = stale.raw(b"").await.unwrap().text();
        assert!(response.contains(name), "{method} {path}: {response}");
    }
}
