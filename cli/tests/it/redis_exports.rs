//! Large Redis collections as other clients see them: one row in reads, ranges, watches, exports and loads.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::{run, run_json, run_refused, start};
use crate::binaries::binary;
use crate::redis::{Redis, StopOnDrop, execute};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde_json::json;
use shkv_client::{Client, ClientConfig, KeyRange, Keyspace, RefusalCode, Row, WatchEvent};
use shkv_proto::reserved;
use shkv_server::redis_collections::{Collection, CollectionType, Items};
use shkv_tests::http::Http;
use shkv_tests::{Cluster, TIMEOUT};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

const FLAGS: [&str; 6] = ["--nodes", "1", "--shards", "3", "--redis", "127.0.0.1:0"];
/// The keys that [`fill`] writes, in order.
const KEYS: [&str; 6] = ["c:expiring", "c:hash", "c:list", "c:set", "c:stream", "c:zset"];

/// Returns the words for 1,000 items.
fn words(item: impl Fn(usize) -> String) -> String {
    (0..1_000).map(item).collect::<Vec<_>>().join(" ")
}

/// Writes a collection with pages of each type.
fn fill(redis: &mut Redis) {
    let pairs = words(|number| format!("field{number} {number:020}"));
    let members = words(|number| format!("member{number:010}"));
    for line in [
        format!("HSET c:hash {pairs}"),
        format!("HSETEX c:expiring PXAT 9000000000000 FIELDS 1000 {pairs}"),
        format!("RPUSH c:list {members}"),
        format!("SADD c:set {members}"),
        format!("ZADD c:zset -0 zero {}", words(|number| format!("{} m{number}", number as f64 / 3.0 - 99.0))),
    ] {
        assert!(execute(redis, &line).parse::<u32>().is_ok());
    }
    (1..=30).for_each(|id| drop(execute(redis, &format!("XADD c:stream {id} field {id:0400}"))));
    redis.check_replies("XGROUP CREATE c:stream group 0 => OK\nEXPIRE c:list 9000 => 1");
    execute(redis, "XREADGROUP GROUP group ana COUNT 3 STREAMS c:stream >");
}

/// Returns all that [`fill`] has written to a database.
fn contents(cluster: &Cluster, database: usize) -> Vec<String> {
    let mut redis = Redis::connect(cluster);
    let lines = [
        &format!("SELECT {database}")[..],
        "HGETALL c:hash",
        "HGETALL c:expiring",
        "HPEXPIRETIME c:expiring FIELDS 1 field7",
        "TTL c:expiring",
        "LRANGE c:list 0 -1",
        "SMEMBERS c:set",
        "ZRANGE c:zset 0 -1 WITHSCORES",
        "XRANGE c:stream - +",
        "XPENDING c:stream group",
    ];
    lines.map(|line| execute(&mut redis, line)).into()
}

async fn rows_of(scan: shkv_client::Scan) -> Vec<Row> {
    let (mut rows, mut all) = (scan.rows(), Vec::new());
    while let Some(row) = rows.next().await.unwrap() {
        all.push(row);
    }
    all
}

async fn page_rows(keyspace: &Keyspace) -> u64 {
    keyspace.count(KeyRange::prefix(reserved::PREFIX)).await.unwrap()
}

async fn default_keyspace(client: &Client) -> Keyspace {
    client.keyspace("default").await.unwrap()
}

/// Writes rows to a file of JSON lines, and returns its path.
fn export_file(folder: &Path, rows: &[Row]) -> String {
    let line = |row: &Row| json!({"key_b64": BASE64.encode(&row.key), "value_b64": BASE64.encode(&row.value)});
    let path = folder.join("rows.jsonl");
    std::fs::write(&path, rows.iter().map(|row| format!("{}\n", line(row))).collect::<String>()).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Returns the items of a flat collection.
fn items_of(value: &Bytes) -> Vec<String> {
    let mut items = Items::of(value);
    std::iter::from_fn(|| items.item().unwrap()).map(|item| String::from_utf8(item.to_vec()).unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn paged_collection_is_one_row_in_every_read() {
    let (_data, cluster) = start(&FLAGS);
    let (mut redis, client) = (Redis::connect(&cluster), cluster.client().await);
    let mut http = Http::new(cluster.http());
    fill(&mut redis);
    let after_pages = &b"\xff\xff\xff"[..];
    client.put(after_pages, "last").await.unwrap();
    assert!(page_rows(&default_keyspace(&client).await).await > 30);

    let rows = rows_of(client.scan(..)).await;
    let keys: Vec<&[u8]> = KEYS.map(str::as_bytes).into_iter().chain([after_pages]).collect();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| &row.key[..])), keys);
    assert!(rows_of(client.scan(..).reverse()).await.iter().eq(rows.iter().rev()));
    assert_eq!(rows_of(client.scan(..).keys_only().limit(7)).await.len(), 7);
    assert_eq!(client.count(..).await.unwrap(), 7);
    assert!(client.get_many(&keys).await.unwrap().iter().flatten().eq(&rows));
    for Row { key, value, .. } in &rows[..KEYS.len()] {
        let name = std::str::from_utf8(key).unwrap();
        // The front end encodes the payload of DUMP from its own view of the tree.
        let dump = execute(&mut redis, &format!("DUMP {name}"));
        let header_bytes = if name == "c:expiring" { 55 } else { 1 }; // DUMP leaves out the expiry of the key
        assert!(dump.contains(&format!("{}shkv\\x02", value[header_bytes..].escape_ascii())), "{name}");
        let refused = client.change(key).append("x").await.unwrap_err().to_string();
        assert!(refused.contains("the row is a Redis collection"), "{name}: {refused}");
        assert!(client.get(key).await.unwrap().unwrap().value == value, "{name}");
        assert!(client.change(key).read().await.unwrap().values == [Some(value.clone())], "{name}");
        assert!(client.txn().read(key).commit().await.unwrap().row(key).unwrap().value == value, "{name}");
        assert!(http.get(&format!("/v1/kv/default/{name}")).await.body == value[..], "{name}");
    }
    for (query, is_reverse) in [("", false), ("&reverse", true)] {
        let mut list = http.get(&format!("/v1/kv/default?limit=7{query}")).await.expect(200);
        let listed = list["rows"].as_array_mut().unwrap();
        if is_reverse {
            listed.reverse();
        }
        assert_eq!((listed.len(), &listed[6]["value"]), (7, &json!("last")));
        assert!(listed.iter().zip(&rows[..6]).all(|(listed, row)| listed["value_b64"] == BASE64.encode(&row.value)));
    }
    assert_eq!(http.send("DELETE", "/v1/kv/default?all&dry_run", &[], b"").await.expect(200)["would_remove"], 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn export_by_prefix_copies_collections() {
    let (data, mut cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    fill(&mut redis);
    let expected = contents(&cluster, 0);
    for (keyspace, format) in [("db1", "jsonl"), ("db2", "text"), ("default", "jsonl")] {
        let path = data.path().join("export");
        std::fs::write(&path, run(&cluster, &["range", "--prefix", "c:", "--output", format]).stdout).unwrap();
        if keyspace == "default" {
            redis.check_replies("HSET c:hash field7 mistake => 0\nLTRIM c:list 0 900 => OK\nRENAME c:set moved => OK");
        } else {
            run_json(&cluster, &["keyspace", "create", keyspace]);
        }
        assert_eq!(run_json(&cluster, &["load", path.to_str().unwrap(), "--keyspace", keyspace])["rows"], KEYS.len());
    }
    assert_eq!(execute(&mut redis, "SREM moved member0000000007"), "1");
    cluster.terminate(); // the copies must not depend on cached pages
    cluster.restart();
    for database in 0..3 {
        assert!(contents(&cluster, database) == expected, "database {database}");
    }
    assert!(page_rows(&cluster.client().await.keyspace("db1").await.unwrap()).await > 30);
    Redis::connect(&cluster).check_replies("SELECT 1 => OK\nPERSIST c:list => 1\nRPUSH c:list more => 1001");
}

#[tokio::test(flavor = "multi_thread")]
async fn collection_above_the_limit_of_a_value_is_loaded() {
    let (data, cluster) = start(&FLAGS);
    let mut list = Collection::new(CollectionType::List, 0);
    (0..180).for_each(|number| list.item(number.to_string().repeat(40_000).as_bytes()));
    let row = Row { key: "list".into(), version: 0, value: list.into_value() };
    assert!(row.value.len() > 16 << 20);
    let timeout = format!("{}s", TIMEOUT.as_secs());
    run_json(&cluster, &["load", &export_file(data.path(), std::slice::from_ref(&row)), "--timeout", &timeout]);
    Redis::connect(&cluster).check_replies("RPUSH list last => 181\nRPOP list => \"last\"");
    assert!(cluster.client().await.get("list").deadline(TIMEOUT).await.unwrap().unwrap().value == row.value);
}

#[tokio::test(flavor = "multi_thread")]
async fn export_with_page_rows_is_reassembled() {
    let (data, cluster) = start(&FLAGS);
    let (mut redis, client) = (Redis::connect(&cluster), cluster.client().await);
    fill(&mut redis);
    let expected = contents(&cluster, 0);
    let stored = rows_of(default_keyspace(&client).await.with_pages().scan(..)).await;

    // Written as they are, the rows would give both keys the same pages.
    assert_eq!(execute(&mut redis, "RENAME c:hash moved"), "OK");
    assert_eq!(run_json(&cluster, &["load", &export_file(data.path(), &stored)])["rows"], KEYS.len());
    redis.check_replies("HSET moved field7 changed => 0\nHLEN moved => 1000");
    assert!(contents(&cluster, 0) == expected);

    let error = run_refused(&cluster, &["load", &export_file(data.path(), &stored[..KEYS.len()])]);
    assert!(error.contains("left out \"c:hash\"") && error.contains("6 rows were left out"), "{error}");
    assert!(contents(&cluster, 0) == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_load_completes_collections_with_page_rows() {
    let (data, cluster) = start(&FLAGS);
    fill(&mut Redis::connect(&cluster));
    let stored = rows_of(default_keyspace(&cluster.client().await).await.with_pages().scan(..)).await;
    let path = export_file(data.path(), &stored);
    let text = std::fs::read_to_string(&path).unwrap();
    let mut lines: Vec<&str> = text.lines().collect();
    lines.insert(lines.len() / 2, r#"{"key":"plain","value":"1"}"#);
    lines.insert(lines.len() / 2 + 1, "malformed");
    std::fs::write(&path, lines.join("\n")).unwrap();
    run_json(&cluster, &["keyspace", "create", "db1"]);
    assert!(run_refused(&cluster, &["load", &path, "--keyspace", "db1"]).contains("--resume"));
    std::fs::write(&path, lines.join("\n").replace("malformed", "")).unwrap();
    run_json(&cluster, &["load", &path, "--keyspace", "db1", "--resume"]);
    assert!(contents(&cluster, 1) == contents(&cluster, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn root_without_its_pages_is_refused() {
    let (_data, cluster) = start(&FLAGS);
    let (mut redis, client) = (Redis::connect(&cluster), cluster.client().await);
    fill(&mut redis);
    let stored = default_keyspace(&client).await.with_pages();
    let root = stored.get("c:hash").await.unwrap().unwrap().value;
    let page = rows_of(stored.scan(..).reverse().limit(1)).await.remove(0);
    for (key, value) in [(&b"c:hash"[..], &root), (b"other", &root), (&page.key, &page.value)] {
        let results = [
            client.put(key, value.clone()).await.map(drop),
            client.put(key, value.clone()).ttl(TIMEOUT).await.map(drop),
            client.batch().put(key, value.clone()).await.map(drop),
        ];
        assert_eq!(results.map(|result| result.unwrap_err().code()), [Some(RefusalCode::Malformed); 3]);
    }
    assert_eq!(Http::new(cluster.http()).send("PUT", "/v1/kv/default/other", &[], &root).await.status, 400);

    // A client of an earlier release can still write one: to another keyspace, or after its collection was renamed.
    client.create_keyspace("db1").await.unwrap().with_pages().put("c:hash", root.clone()).await.unwrap();
    assert_eq!(execute(&mut redis, "RENAME c:hash moved"), "OK");
    stored.put("c:hash", root).await.unwrap();
    for line in ["HSET c:hash field7 changed", "RENAME c:hash stolen", "SELECT 1", "HGET c:hash field7"] {
        let reply = execute(&mut redis, line);
        assert!(line == "SELECT 1" || reply.starts_with("ERR a page of the collection"), "{line}: {reply}");
    }
    redis.check_replies(&format!("SELECT 0 => OK\nHGET moved field7 => \"{:020}\"", 7));
    assert_eq!(client.get("c:hash").await.unwrap_err().code(), Some(RefusalCode::Conflict));
    assert_eq!(rows_of(client.scan(..)).await.len(), KEYS.len() + 1);
    let listed = cluster.command(&["range", "--output", "jsonl"]).output().unwrap();
    assert!(String::from_utf8_lossy(&listed.stderr).contains("has lost pages"), "{listed:?}");
    let watched =
        cluster.command(&["watch", "--key", "c:hash", "--initial", "--limit", "1", "--output", "json"]).output();
    let event: serde_json::Value = serde_json::from_slice(&watched.unwrap().stdout).unwrap();
    assert!(event["op"] == "put" && event["value_omitted"] == true && event["value_b64"].is_null(), "{event}");
    assert!(String::from_utf8_lossy(&listed.stdout).contains(r#""key":"moved""#));
}

#[tokio::test(flavor = "multi_thread")]
async fn string_cannot_become_a_collection() {
    let (_data, cluster) = start(&FLAGS);
    let client = cluster.client().await;
    let mut redis = TcpStream::connect(cluster.ready()["redis"].as_str().unwrap()).unwrap();
    let mut replies = BufReader::new(redis.try_clone().unwrap()).lines();
    for line in [
        r#"SET a "\xffshkv\x04""#,
        r#"MSET b 1 a "\xffshkv""#,
        r#"APPEND a "\xffshkv\x04""#,
        r#"SET a "\xffsh";APPEND a "kv\x04""#,
        r#"SET a "\xffs";APPEND a h;APPEND a k;APPEND a v"#,
        r#"SET a "xshkv";SETRANGE a 0 "\xff""#,
        r#"SET a "\xfeshkv";SETBIT a 7 1"#,
        r#"SET a "\xfeshkv";BITFIELD a SET u8 0 255"#,
        r#"SET b "\x00\x8c\x97\x94\x89";BITOP NOT a b"#,
        r#"EVAL "return redis.call('SET', 'a', '\\255shkv')" 0"#,
    ] {
        write!(redis, "DEL a\r\n{}\r\n", line.replace(';', "\r\n")).unwrap();
        let last = replies.nth(line.split(';').count()).unwrap().unwrap();
        assert!(last.starts_with("-ERR") && last.contains("cannot start with"), "{line}: {last}");
        assert!(!client.get("a").await.unwrap().is_some_and(|row| row.value.starts_with(b"\xffshkv")), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_malformed_rows_are_listed_and_copied() {
    let (data, cluster) = start(&FLAGS);
    let client = cluster.client().await;
    let root = [&b"\xffshkv\x14"[..], &[b'A'; 16], b"\0\0"].concat();
    let long = [&b"\xffshkv\x01"[..], &[0xff; 20_000]].concat();
    let rows = [("flat", b"\xffshkv\x01\x01a".to_vec()), ("long", long), ("root", root), ("z", b"1".to_vec())];
    for (key, value) in rows.clone() {
        client.default_keyspace().with_pages().put(key, value).await.unwrap();
    }
    assert_eq!(client.get("root").await.unwrap().unwrap().value, rows[2].1);
    let listed = Http::new(cluster.http()).get("/v1/kv/default").await.expect(200);
    assert_eq!(listed["rows"].as_array().unwrap().len(), rows.len());
    let export = data.path().join("export.jsonl");
    std::fs::write(&export, run(&cluster, &["range", "--output", "jsonl"]).stdout).unwrap();
    let copy = client.create_keyspace("db1").await.unwrap();
    run(&cluster, &["--keyspace", "db1", "load", export.to_str().unwrap()]);
    let copied = rows_of(copy.scan(..)).await;
    assert!(copied.iter().map(|row| &row.value[..]).eq(rows.iter().map(|(_, value)| &value[..])), "{copied:?}");

    // No Redis can store them, so a migration names them, and copies the others.
    let (_other_data, other) = start(&FLAGS);
    let source = format!("redis://{}", cluster.ready()["redis"].as_str().unwrap());
    let migrated = other.command(&["migrate", "from", &source]).output().unwrap();
    assert!(String::from_utf8_lossy(&migrated.stderr).contains("6 keys were left out"), "{migrated:?}");
    assert_eq!(execute(&mut Redis::connect(&other), "GET z"), r#""1""#);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_each_change_of_a_collection_once() {
    let (_data, cluster) = start(&FLAGS);
    let (mut redis, client) = (Redis::connect(&cluster), cluster.client().await);
    let items = words(|number| format!("item{number:020}"));
    assert_eq!(execute(&mut redis, &format!("RPUSH list {items}")), "1000");
    let mut events = client.watch(..).initial().events();
    let mut next = async || match tokio::time::timeout(TIMEOUT, events.next()).await.unwrap().unwrap() {
        WatchEvent::Change(change) => Some((change.key, change.value.map(|value| items_of(&value).len()))),
        _ => None,
    };
    assert_eq!([next().await, next().await], [Some(("list".into(), Some(1_000))), None]);
    // The last page is overwritten 20 times before the first of these events is read.
    (0..20).for_each(|_| drop(execute(&mut redis, "RPUSH list more")));
    for length in 1_001..=1_020 {
        assert_eq!(next().await, Some(("list".into(), Some(length))));
    }
    // Only now: once the sweep has deleted the pages, a watch skips to the removal.
    assert_eq!(execute(&mut redis, "DEL list"), "1");
    assert_eq!(next().await, Some(("list".into(), None)));
}

#[tokio::test(flavor = "multi_thread")]
async fn read_of_a_busy_collection_is_a_snapshot() {
    let (_data, cluster) = start(&FLAGS);
    let (mut redis, client) = (Redis::connect(&cluster), cluster.client().await);
    let fields = words(|number| format!("{number:0300} 0"));
    assert_eq!(execute(&mut redis, &format!("HSET accounts {fields}")), "1000");
    let stop = AtomicBool::new(false);
    let runtime = tokio::runtime::Handle::current();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let transfer = "redis.call('HINCRBY', KEYS[1], ARGV[1], 1) redis.call('HINCRBY', KEYS[1], ARGV[2], -1)";
            for number in (0..1_000).cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
                let [from, to] = [number, (number * 7 + 1) % 1_000].map(|number| format!("{number:0300}"));
                redis.command(&["EVAL", transfer, "1", "accounts", &from, &to]);
            }
        });
        scope.spawn(|| {
            let _stop = StopOnDrop(&stop);
            let mut versions = std::collections::BTreeSet::new();
            while versions.len() < 50 {
                let row = runtime.block_on(async { client.get("accounts").deadline(TIMEOUT).await }).unwrap().unwrap();
                let items = items_of(&row.value);
                let sum: i64 = items.iter().skip(1).step_by(2).map(|balance| balance.parse::<i64>().unwrap()).sum();
                assert_eq!((items.len(), sum), (2_000, 0));
                versions.insert(row.version);
            }
        });
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_all_rows_leaves_no_pages() {
    let (_data, cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    let keyspace = default_keyspace(&cluster.client().await).await;
    fill(&mut redis);
    // This range contains all pages, but only one of their roots.
    assert_eq!(run_json(&cluster, &["del", "--start", "c:z"])["removed"], 1);
    assert_eq!(rows_of(keyspace.scan(..)).await.len(), KEYS.len() - 1);
    assert_eq!(run_json(&cluster, &["del", "--all"])["removed"], KEYS.len() - 1);
    assert_eq!(page_rows(&keyspace).await, 0);

    fill(&mut redis);
    let removed = Http::new(cluster.http()).json("DELETE", "/v1/kv/default?all", &json!(null)).await.expect(200);
    assert_eq!(removed, json!({"removed": KEYS.len(), "cursor": null}));
    assert_eq!(page_rows(&keyspace).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn token_for_a_prefix_gets_no_partial_collection() {
    let folder = tempfile::tempdir().unwrap();
    let secret = folder.path().join("secret");
    std::fs::write(&secret, std::process::Command::new(binary()).arg("secret").output().unwrap().stdout).unwrap();
    let secret = ["--secret-file", secret.to_str().unwrap()];
    let (_data, cluster) = start(&[&FLAGS[..], &secret].concat());
    let token = run(&cluster, &[&["access", "create", "app", "--write", "default/c:"], &secret[..]].concat()).stdout;
    let token = std::str::from_utf8(&token).unwrap().trim();
    let mut redis = Redis::connect(&cluster);
    assert_eq!(redis.command(&["AUTH", token]), "OK");
    fill(&mut redis);

    let client = Client::connect_as([cluster.addr()], ClientConfig::default(), token.parse().unwrap()).await.unwrap();
    assert_eq!(client.get("c:list").await.unwrap_err().code(), Some(RefusalCode::NotAllowed));
    let bearer = format!("Bearer {token}");
    let whole =
        Http::new(cluster.http()).send("GET", "/v1/kv/default/c:list", &[("authorization", &bearer)], b"").await;
    let row = Row { key: "c:copy".into(), version: 0, value: Bytes::copy_from_slice(&whole.body) };
    assert_eq!(items_of(&row.value).len(), 1_000);
    // The token may not write pages either, so the copy is one row until a Redis client changes it.
    let loaded =
        cluster.command(&["load", &export_file(folder.path(), &[row])]).env("SHKV_ACCESS_TOKEN", token).output();
    assert!(loaded.as_ref().unwrap().status.success(), "{loaded:?}");
    redis.check_replies("RPUSH c:copy more => 1001");
}
