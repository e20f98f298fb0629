//! Watches by the library, the command line and HTTP with a real cluster.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::binaries::binary;
use serde_json::Value;
use shkv_client::{Error, RefusalCode, RowChange, WatchEvent, WatchEvents};
use shkv_tests::http::Http;
use shkv_tests::{Cluster, TIMEOUT, captured};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

fn start(flags: &[&str]) -> (tempfile::TempDir, Cluster) {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), flags);
    (data, cluster) // dropped in reverse order: the cluster ends before its data is deleted
}

async fn next_event(events: &mut WatchEvents) -> WatchEvent {
    loop {
        match timeout(TIMEOUT, events.next()).await.expect("an event arrives in time") {
            Ok(event) => return event,
            Err(Error::Unavailable { .. }) => {} // the machine is busy with other tests
            Err(error) => panic!("{error}"),
        }
    }
}

async fn next_change(events: &mut WatchEvents) -> RowChange {
    match next_event(events).await {
        WatchEvent::Change(change) => change,
        other => panic!("{other:?}"),
    }
}

/// Returns the rows that a watch returns before it is ready.
async fn collect_until_ready(events: &mut WatchEvents) -> BTreeMap<String, Option<String>> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut body = BTreeMap::new();
    loop {
        match next_event(events).await {
            WatchEvent::Change(change) => body.insert(text(&change.key), change.value.as_deref().map(text)),
            WatchEvent::Ready => return body,
            other => panic!("{other:?}"),
        };
    }
}

fn rows(pairs: &[(&str, Option<&str>)]) -> BTreeMap<String, Option<String>> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), value.map(str::to_owned))).collect()
}

#[tokio::test]
async fn watch_resumes_after_token() {
    let (_data, cluster) = start(&["--shards", "3"]);
    let client = cluster.client().await;
    client.batch().put("w/a", "1").put("w/b", "1").put("other", "1").await.unwrap();
    let mut events = client.watch(..).prefix("w/").initial().events();
    assert_eq!(events.token(), None);
    assert_eq!(collect_until_ready(&mut events).await, rows(&[("w/a", Some("1")), ("w/b", Some("1"))]));

    client.put("other", "2").await.unwrap();
    let written = client.put("w/a", "2").await.unwrap();
    let body = next_change(&mut events).await;
    assert_eq!((&body.key[..], body.value.as_deref(), body.version), (&b"w/a"[..], Some(&b"2"[..]), written.version));
    assert_eq!(body.txn, None);
    client.delete("w/b").await.unwrap();
    let body = next_change(&mut events).await;
    assert_eq!((&body.key[..], body.value), (&b"w/b"[..], None));
    client.delete("w/b").await.unwrap(); // causes no event, because the row does not exist
    client.txn().put("w/c", "3").put("w/d", "3").put("w/e", "3").commit().await.unwrap();
    let together = [next_change(&mut events).await, next_change(&mut events).await, next_change(&mut events).await];
    assert!(together[0].txn.is_some() && together.iter().all(|change| change.txn == together[0].txn), "{together:?}");

    let token = events.token().unwrap();
    drop(events);
    client.put("w/a", "4").await.unwrap();
    client.delete("w/c").await.unwrap();
    let other = cluster.client().await;
    let mut events = other.watch(..).prefix("w/").from(&token).events();
    assert_eq!(
        collect_until_ready(&mut events).await,
        rows(&[("w/a", Some("4")), ("w/c", None)]),
        "a resumed watch returns only the missed changes"
    );

    let mut of_one_key = client.watch("w/a"..="w/a").events();
    assert_eq!(next_event(&mut of_one_key).await, WatchEvent::Ready);
    client.put("w/aa", "5").await.unwrap();
    client.put("w/a", "5").await.unwrap();
    assert_eq!(next_change(&mut of_one_key).await.value.as_deref(), Some(&b"5"[..]));
    assert!(matches!(client.watch("b".."a").events().next().await, Err(Error::Refused { .. })));
}

#[tokio::test]
async fn each_of_many_flushed_rows_expires_once() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1", "--table-bytes", "256KiB"]);
    let client = cluster.client().await;
    let mut events = client.watch(..).events();
    assert_eq!(next_event(&mut events).await, WatchEvent::Ready);
    // The long keys reach the limit on the bytes of an entry, the others that on its rows.
    let key = |number: usize| format!("{number:0width$}", width = if number < 200 { 4_096 } else { 5 });
    let ttl = std::time::Duration::from_millis(500);
    let count = 5_000;
    (0..count).fold(client.txn(), |txn, number| txn.put(key(number), "").ttl(ttl)).commit().await.unwrap();
    let mut stored = std::collections::BTreeSet::new();
    for _ in 0..2 * count {
        let change = next_change(&mut events).await;
        assert!(if change.value.is_some() { stored.insert(change.key) } else { stored.remove(&change.key) });
    }
    assert!(stored.is_empty());
}

#[tokio::test]
async fn all_threads_share_one_change_buffer() {
    let flags = ["--nodes", "1", "--shards", "1", "--threads", "8", "--change-buffer-bytes", "1MiB"];
    let (_data, cluster) = start(&flags);
    let client = cluster.client().await;
    let mut events = client.watch(..).prefix("w/").events();
    assert_eq!(next_event(&mut events).await, WatchEvent::Ready);
    let token = events.token().unwrap();
    drop(events);
    client.put("large", vec![0; 600 << 10]).await.unwrap();
    client.put("w/a", "1").await.unwrap();
    let mut events = client.watch(..).prefix("w/").from(&token).events();
    assert_eq!(collect_until_ready(&mut events).await, rows(&[("w/a", Some("1"))]));
    drop(events);

    // The next shard has another thread. That thread has counted a change once it has applied a later one.
    let other = client.create_keyspace("other").shards(1).await.unwrap();
    other.put("large", vec![0; 600 << 10]).await.unwrap();
    other.put("later", "").await.unwrap();
    client.put("w/a", "2").await.unwrap();
    let late = cluster.client().await.watch(..).prefix("w/").from(&token).events().next().await;
    assert_eq!(late.unwrap_err().code(), Some(RefusalCode::Forgotten));
}

#[tokio::test]
async fn late_watch_is_reset_or_refused() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1", "--history-bytes", "64KiB", "--threads", "1"]);
    let client = cluster.client().await;
    let mut events = client.watch(..).events();
    assert_eq!(next_event(&mut events).await, WatchEvent::Ready);
    client.put("k", "0").await.unwrap();
    next_change(&mut events).await;
    let token = events.token().unwrap();
    for n in 0..100 {
        client.put(format!("k{}", n % 3), vec![b'v'; 2_000]).await.unwrap();
    }
    let error = client.watch(..).from(&token).events().next().await.unwrap_err();
    assert_eq!(error.code(), Some(RefusalCode::Forgotten), "{error}");
    let mut resumed = client.watch(..).from(&token).initial().events();
    assert_eq!(next_event(&mut resumed).await, WatchEvent::Reset);
    assert_eq!(collect_until_ready(&mut resumed).await.len(), 4);
    let path = format!("/v1/watch/default?from={token}");
    assert_eq!(Http::new(cluster.http()).get(&path).await.expect(410)["error"]["code"], "gone");

    // Tokens of another cluster, and of a keyspace that was dropped and created again.
    client.create_keyspace("config").shards(2).await.unwrap();
    let config = client.keyspace("config").await.unwrap();
    config.put("a", "1").await.unwrap();
    let mut events = config.watch(..).initial().events();
    collect_until_ready(&mut events).await;
    let old = events.token().unwrap();
    client.drop_keyspace("config").await.unwrap();
    client.create_keyspace("config").shards(2).await.unwrap();
    let config = cluster.client().await.keyspace("config").await.unwrap();
    config.put("b", "2").await.unwrap();
    let ahead = "shkv1.1:9999999".parse().unwrap();
    for (name, keyspace, token, count) in [("default", client.default_keyspace(), ahead, 4), ("config", config, old, 1)]
    {
        let error = keyspace.watch(..).from(&token).events().next().await.unwrap_err();
        assert_eq!(error.code(), Some(RefusalCode::Forgotten), "{error}");
        let mut again = keyspace.watch(..).from(&token).initial().events();
        assert_eq!(next_event(&mut again).await, WatchEvent::Reset);
        assert_eq!(collect_until_ready(&mut again).await.len(), count);
        // A browser sends the token when it reconnects.
        let headers = format!("accept: text/event-stream\r\nlast-event-id: {token}\r\n");
        let mut again = EventStream::open(&cluster.http(), &format!("/v1/watch/{name}?initial"), &headers).await;
        assert_eq!(again.next_event().await["event"], "reset");
        for _ in 0..count {
            assert!(again.next_event().await["data"].contains(r#""op":"put""#));
        }
        assert_eq!(again.next_event().await["event"], "ready");
    }

    let without_history = start(&["--nodes", "1", "--shards", "1", "--change-buffer-bytes", "0"]);
    let error = without_history.1.client().await.watch(..).events().next().await.unwrap_err();
    assert!(
        error.code() == Some(RefusalCode::Unsupported) && error.to_string().contains("--change-buffer-bytes"),
        "{error}"
    );
}

/// Lines of an endless HTTP response.
struct EventStream(tokio::io::BufReader<TcpStream>);

impl EventStream {
    /// Sends the request as HTTP/1.0, so that the response is not chunked.
    async fn open(addr: &str, path: &str, headers: &str) -> Self {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        let request = format!("GET {path} HTTP/1.0\r\nhost: localhost\r\nshkv-deadline-ms: 50000\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut lines = Self(tokio::io::BufReader::new(stream));
        assert!(lines.next().await.contains(" 200 "));
        while !lines.next().await.is_empty() {}
        lines
    }

    async fn next(&mut self) -> String {
        let mut line = String::new();
        timeout(TIMEOUT, self.0.read_line(&mut line)).await.expect("a line arrives in time").unwrap();
        line.trim_end().to_owned()
    }

    /// Returns the fields of the next server-sent event.
    async fn next_event(&mut self) -> BTreeMap<String, String> {
        let mut fields = BTreeMap::new();
        loop {
            let line = self.next().await;
            match line.split_once(": ") {
                Some((name, value)) => drop(fields.insert(name.to_owned(), value.to_owned())),
                None if fields.contains_key("data") => return fields,
                None => fields.clear(), // skips an event that has only an id
            }
        }
    }
}

#[tokio::test]
async fn event_source_resumes_after_last_event() {
    let (_data, cluster) = start(&["--shards", "3"]);
    let client = cluster.client().await;
    client.put("page/\n\ndata: x", "a\r\n\r\nid: 7").await.unwrap();
    let (http, path) = (cluster.http(), "/v1/watch/default?prefix=page/&initial");
    let as_events = "accept: text/event-stream\r\naccept-encoding: gzip\r\n";
    let mut events = EventStream::open(&http, path, as_events).await;
    let row = events.next_event().await;
    let data: Value = serde_json::from_str(&row["data"]).unwrap();
    assert_eq!((data["key"].as_str(), data["value"].as_str()), (Some("page/\n\ndata: x"), Some("a\r\n\r\nid: 7")));
    assert_eq!((row["id"].as_str(), events.next_event().await["event"].as_str()), ("shkv1", "ready"));
    // A browser that has not received all rows yet starts over.
    let mut again = EventStream::open(&http, path, &format!("{as_events}last-event-id: shkv1\r\n")).await;
    assert_eq!(again.next_event().await["event"], "reset");
    assert_eq!(again.next_event().await["data"], row["data"]);
    client.put("page/1", vec![0xff, b'\n']).await.unwrap();
    let change = events.next_event().await;
    let data: Value = serde_json::from_str(&change["data"]).unwrap();
    assert_eq!((data["op"].as_str(), data["value_b64"].as_str()), (Some("put"), Some("/wo=")));
    drop(events);

    client.delete("page/1").await.unwrap();
    let last = format!("{as_events}last-event-id: {}\r\n", change["id"]);
    let mut events = EventStream::open(&http, path, &last).await;
    let missed = events.next_event().await;
    let data: Value = serde_json::from_str(&missed["data"]).unwrap();
    assert_eq!((data["op"].as_str(), data["key"].as_str()), (Some("delete"), Some("page/1")));
    assert!(missed.contains_key("id"), "{missed:?}");

    let mut lines = EventStream::open(&http, "/v1/watch/default?key=page/2", "").await;
    let line = |line: String| serde_json::from_str::<Value>(&line).unwrap();
    assert_eq!(line(lines.next().await)["op"], "ready");
    client.put("page/2", "x").await.unwrap();
    let change = line(lines.next().await);
    assert!(change["value"] == "x" && change["token"].as_str().unwrap().starts_with("shkv1."), "{change}");
    let mut http = Http::new(http);
    for (path, status) in
        [("nobody", 404), ("default?from=x", 400), ("default?key=a&prefix=b", 400), ("default?x=1", 400)]
    {
        let path = format!("/v1/watch/{path}");
        assert_eq!(http.get(&path).await.status, status, "{path}");
        let as_events = http.send("GET", &path, &[("accept", "text/event-stream")], b"").await;
        assert_eq!(as_events.status, status, "a browser must not retry {path}");
    }
}

#[tokio::test]
async fn watch_command_resumes_after_token() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "2"]);
    let client = cluster.client().await;
    let mut watch = cluster
        .command(&["watch", "--output", "jsonl", "--limit", "2"])
        .stdout(Stdio::piped())
        .stderr(captured())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut line = || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap();
    assert_eq!(line()["op"], "ready");
    client.put("a\tb", "1").await.unwrap();
    let first = line();
    assert_eq!(
        (first["op"].as_str(), first["key"].as_str(), first["value"].as_str()),
        (Some("put"), Some("a\tb"), Some("1"))
    );
    client.delete("a\tb").await.unwrap();
    assert_eq!(line()["op"], "delete");
    assert!(watch.wait().unwrap().success());

    client.put("c", "2").await.unwrap();
    let from = first["token"].as_str().unwrap();
    let change = cluster.command(&["watch", "--from", from, "--limit", "2"]).output().unwrap();
    let mut change: Vec<&str> = std::str::from_utf8(&change.stdout).unwrap().lines().collect();
    change.sort_unstable(); // changes of different shards arrive in any order
    assert_eq!(change, ["delete\ta\tb", "put\tc\t2"]);
    let wrong = cluster.command(&["watch", "--from", "nonsense"]).output().unwrap();
    assert_eq!(wrong.status.code(), Some(2));

    client.create_keyspace("carts").shards(1).await.unwrap();
    let mut events = client.keyspace("carts").await.unwrap().watch(..).events();
    collect_until_ready(&mut events).await;
    client.drop_keyspace("carts").await.unwrap();
    let ended = loop {
        if let Err(error @ Error::Refused { .. }) = events.next().await {
            break error;
        }
    };
    assert!(ended.to_string().contains("keyspace \"carts\" does not exist"), "{ended}");
}
