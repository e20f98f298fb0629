//! The APIs of shkv, the load balancer and the batch proxy over HTTP with real clusters: the responses and errors of every route.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::binaries::binary;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use shkv_tests::http::{Http, Response};
use shkv_tests::{Cluster, wait_for, wait_until};
use std::collections::BTreeSet;
use tempfile::TempDir;

fn cluster(flags: &[&str]) -> (TempDir, Cluster) {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), flags);
    (data, cluster) // dropped in reverse order: the cluster ends before its data is deleted
}

// --- The API of shkv ---

#[tokio::test]
async fn row_route_writes_reads_and_deletes() {
    let (_data, cluster) = cluster(&["--nodes", "3"]);
    let mut http = Http::new(cluster.http());
    let path = "/v1/kv/default/a%2Fb%00%ff";
    assert_eq!(http.get(path).await.expect(404)["error"]["code"], "not_found");
    let value: Vec<u8> = (0..200_000_u32).map(|n| (n % 251) as u8).collect();
    let put = http.send("PUT", path, &[], &value).await;
    let version = put.expect(200)["version"].as_u64().unwrap();
    let etag = format!("\"{version}\"");
    assert_eq!(put.header("etag"), Some(&etag[..]));
    let got = http.get(path).await;
    assert_eq!((got.status, got.header("etag")), (200, Some(&etag[..])));
    assert!(got.body == value, "the value differs");
    let head = http.send("HEAD", path, &[], b"").await;
    assert_eq!((head.status, head.header("content-length")), (200, Some("200000")));
    let same = http.send("GET", path, &[("if-none-match", &etag)], b"").await;
    assert_eq!((same.status, same.body.len(), same.header("vary")), (304, 0, got.header("vary")));
    let weak = format!("\"other\", W/{etag}");
    assert_eq!(http.send("GET", path, &[("if-none-match", &weak)], b"").await.status, 304);
    let packed = http.send("GET", path, &[("accept-encoding", "gzip")], b"").await;
    let tag = packed.header("etag").unwrap().to_owned();
    assert_eq!((packed.header("content-encoding"), &tag), (Some("gzip"), &format!("\"{version}-gzip\"")));
    assert_eq!(http.send("GET", path, &[("if-none-match", &tag)], b"").await.header("etag"), Some(&tag[..]));
    let restored = [("content-encoding", "gzip"), ("if-match", &tag)];
    http.send("PUT", path, &restored, &packed.body).await.expect(200);
    assert!(http.get(path).await.body == value, "the value differs after decompression");
    http.send("PUT", path, &restored[..1], b"no gzip").await.expect(400);
    http.send("PUT", &format!("{path}?ttl=5"), &[], b"x").await.expect(400);
    http.send("GET", &format!("{path}?ttl=5"), &[], b"").await.expect(400);
    assert_eq!(http.send("DELETE", path, &[], b"").await.expect(200)["removed"], true);
    http.send("DELETE", path, &[], b"").await.expect(404);
    http.send("PUT", "/v1/kv/default/empty", &[], b"").await.expect(200);
    let empty = http.get("/v1/kv/default/empty").await;
    assert_eq!((empty.status, empty.body.len()), (200, 0));
}

#[tokio::test]
async fn failed_condition_returns_current_version() {
    let (_data, cluster) = cluster(&["--nodes", "1"]);
    let mut http = Http::new(cluster.http());
    let path = "/v1/kv/default/row";
    let missing = http.send("PUT", path, &[("if-match", "*")], b"x").await;
    assert_eq!(missing.expect(412)["error"]["version"], Value::Null);
    http.send("PUT", path, &[("if-none-match", "*")], b"1").await.expect(201);
    let running = http.send("PUT", path, &[("if-none-match", "*")], b"2").await;
    let version = running.expect(412)["error"]["version"].as_u64().unwrap();
    let etag = format!("\"{version}\"");
    assert_eq!(running.header("etag"), Some(&etag[..]));
    http.send("PUT", path, &[("if-match", &etag)], b"2").await.expect(200);
    http.send("PUT", path, &[("if-match", &etag)], b"3").await.expect(412);
    http.send("DELETE", path, &[("if-match", &etag)], b"").await.expect(412);
    http.send("GET", path, &[("if-match", &etag)], b"").await.expect(412);
    assert_eq!(http.get(path).await.text(), "2");
}

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::disallowed_methods, reason = "waits: for the deadline of the request to pass")]
async fn slow_reader_gets_the_whole_list() {
    use std::io::{Read, Write};
    let (_data, cluster) = cluster(&["--nodes", "1"]);
    let client = cluster.client().await;
    // More than the buffers of a connection hold.
    for key in 0..40 {
        client.put(format!("{key}"), "x".repeat(1 << 20)).await.unwrap();
    }
    let mut stream = std::net::TcpStream::connect(cluster.http()).unwrap();
    write!(stream, "GET /v1/kv/default HTTP/1.0\r\nshkv-deadline-ms: 4000\r\n\r\n").unwrap();
    stream.read_exact(&mut [0]).unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(4)).await;
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let list: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!((list["rows"].as_array().map(Vec::len), &list["cursor"]), (Some(40), &Value::Null));
}

#[tokio::test]
async fn list_resumes_from_cursor() {
    let (_data, cluster) = cluster(&["--nodes", "1"]);
    let mut http = Http::new(cluster.http());
    for n in 0..50 {
        http.send("PUT", &format!("/v1/kv/default/k{n:02}"), &[], format!("v{n}").as_bytes()).await.expect(200);
    }
    http.send("PUT", "/v1/kv/default/%ff", &[], b"\xfe").await.expect(200);
    let keys = |answer: &Response| -> Vec<String> {
        let list = answer.expect(200);
        list["rows"].as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap_or("?").to_owned()).collect()
    };
    let expected: Vec<String> = (0..50).map(|n| format!("k{n:02}")).collect();
    let all = http.get("/v1/kv/default?prefix=k").await;
    assert_eq!(keys(&all), expected);
    assert_eq!(all.json()["cursor"], Value::Null);
    assert_eq!(all.json()["rows"][7]["value"], "v7");
    for reverse in [false, true] {
        let mut found_keys = Vec::new();
        let first = format!("/v1/kv/default?prefix=k&limit=7&reverse={reverse}");
        let mut path = format!("{first}&cursor=&start=&end=");
        loop {
            let page = http.get(&path).await;
            found_keys.extend(keys(&page));
            match page.json()["cursor"].as_str() {
                Some(cursor) => path = format!("{first}&cursor={cursor}"),
                None => break,
            }
        }
        if reverse {
            found_keys.reverse();
        }
        assert_eq!(found_keys, expected);
    }
    assert_eq!(keys(&http.get("/v1/kv/default?start=k10&end=k12").await), ["k10", "k11"]);
    assert_eq!(keys(&http.get("/v1/kv/default?start=x&end=b").await), Vec::<String>::new());
    let odd = http.get("/v1/kv/default?start=z").await.expect(200);
    assert_eq!((&odd["rows"][0]["key_b64"], &odd["rows"][0]["value_b64"]), (&json!("/w=="), &json!("/g==")));
    let bare = http.get("/v1/kv/default?prefix=k01&keys_only").await.expect(200);
    assert_eq!(bare["rows"][0].get("value"), None);
    for bad in [
        "limit=0",
        "limit=x",
        "reverse=2",
        "cursor=*",
        "cursor=null",
        "cursor=None",
        "cursor=.1",
        "prefx=k",
        "limit=1&limit=2",
        "prefix=%4",
    ] {
        assert_eq!(http.get(&format!("/v1/kv/default?{bad}")).await.expect(400)["error"]["code"], "bad_request");
    }
    http.get("/v1/kv/nothing").await.expect(404);
}

#[tokio::test]
async fn keys_parameter_reads_and_range_delete_removes() {
    let (_data, cluster) = cluster(&["--nodes", "3", "--shards", "4"]);
    let mut http = Http::new(cluster.http());
    let puts: Vec<Value> = (0..5_000).map(|n| json!({"op": "put", "key": format!("k{n:04}"), "value": n})).collect();
    http.json("POST", "/v1/txn", &json!({ "ops": puts })).await.expect(200);
    http.send("PUT", "/v1/kv/default/%ff", &[], b"x").await.expect(200);

    let found = http.get("/v1/kv/default?key=k0007&key=none&key=%ff&key=k0003").await.expect(200);
    let rows: Vec<Value> = found["rows"].as_array().unwrap().iter().map(|row| row["value"].clone()).collect();
    assert_eq!((rows, &found["cursor"]), (vec![json!("7"), json!("x"), json!("3")], &Value::Null));
    http.send("PUT", "/v1/kv/default/brief", &[("shkv-ttl", "1h")], b"1").await.expect(200);
    let brief = http.get("/v1/kv/default?key=none&key=brief&expiry").await.expect(200);
    assert!(brief["rows"][0]["shkv_ttl_ms"].as_u64().is_some_and(|ms| (1..=3_600_000).contains(&ms)), "{brief}");
    http.send("DELETE", "/v1/kv/default/brief", &[], b"").await.expect(200);
    assert_eq!(http.get("/v1/kv/default?key=none").await.expect(200), json!({"rows": [], "cursor": null}));
    for bad in ["key=", "key=a&limit=1", "key=a&prefix=a"] {
        http.get(&format!("/v1/kv/default?{bad}")).await.expect(400);
    }

    let listed = http.get("/v1/kv/default?limit=1").await.expect(200);
    let (_, keyspace) = listed["cursor"].as_str().unwrap().split_once('.').unwrap();
    let patient = [("shkv-deadline-ms", "50000")];
    let mut remove = async |query: &str| http.send("DELETE", &format!("/v1/kv/default{query}"), &patient, b"").await;
    for bad in
        ["", "/", "?", "?prefix=", "?start=k&end=", "?all&prefix=k", "?prefix=k&limit=1", "?cursor=azA", "?all=no"]
    {
        let refused = remove(bad).await;
        assert_eq!(refused.expect(400)["error"]["code"], "bad_request", "{bad}: {}", refused.text());
    }
    assert_eq!(remove("?prefix=k&dry_run").await.expect(200)["would_remove"], 5_000);
    assert_eq!(remove("?start=k1&end=k2").await.expect(200), json!({"removed": 1_000, "cursor": null}));
    remove("?prefix=k&cursor=null").await.expect(400);
    let cursor = format!("{}.{keyspace}", URL_SAFE_NO_PAD.encode("k4"));
    assert_eq!(remove(&format!("?prefix=k&cursor={cursor}")).await.expect(200)["removed"], 1_000);
    assert_eq!(remove("/?prefix=k").await.expect(200), json!({"removed": 3_000, "cursor": null}));
    assert_eq!(remove("?all").await.expect(200)["removed"], 1);
    http.send("DELETE", "/v1/kv/default?all", &[("if-match", "*")], b"").await.expect(400);
    http.send("DELETE", "/v1/kv/nothing?all", &[], b"").await.expect(404);
}

#[tokio::test]
async fn timed_out_range_delete_returns_cursor() {
    const ROWS: u64 = 30_000;
    let (_data, cluster) = cluster(&["--nodes", "1", "--shards", "2"]);
    let mut http = Http::new(cluster.http());
    for from in (0..ROWS).step_by(10_000) {
        let put = |n: u64| json!({"op": "put", "key": format!("k{n}"), "value": "x"});
        let puts: Vec<Value> = (from..from + 10_000).map(put).collect();
        http.json("POST", "/v1/txn", &json!({ "ops": puts })).await.expect(200);
    }
    let (mut removed, mut cursor, mut pauses) = (0, String::new(), 0);
    let mut wait = 20;
    wait_until("the deletion completes", async || {
        let path = format!("/v1/kv/default?prefix=k{cursor}");
        let answer = http.send("DELETE", &path, &[("shkv-deadline-ms", &wait.to_string())], b"").await;
        if answer.status == 503 {
            wait *= 2; // the deadline was too short for this machine
            return false;
        }
        let body = answer.expect(200);
        removed += body["removed"].as_u64().unwrap();
        let Some(next) = body["cursor"].as_str() else { return true };
        cursor = format!("&cursor={next}");
        pauses += 1;
        false
    })
    .await;
    assert!(pauses > 0, "no cursor: all {ROWS} rows were removed within {wait} ms");
    assert!(removed > 0 && removed <= ROWS, "{removed} rows: those removed after the deadline are not counted");
    assert_eq!(http.get("/v1/kv/default").await.expect(200)["rows"], json!([]));
}

#[tokio::test]
async fn keyspace_routes_create_list_and_drop() {
    let (_data, cluster) = cluster(&["--nodes", "3", "--shards", "1"]);
    let mut http = Http::new(cluster.http());
    let created = http.json("POST", "/v1/keyspaces", &json!({"name": "users", "shards": 2})).await.expect(201);
    assert_eq!(created, json!({"name": "users", "replicas": 3, "shards": 2}));
    http.send("PUT", "/v1/kv/users/ada", &[], b"1815").await.expect(200);
    let places = json!({"name": "pl\u{e4}tze", "split": ["g", "p"], "replicas": 1});
    assert_eq!(http.json("POST", "/v1/keyspaces", &places).await.expect(201)["shards"], 3);
    let names = |listed: &Value| -> Vec<String> {
        listed["keyspaces"].as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(names(&http.get("/v1/keyspaces").await.expect(200)), ["default", "users", "pl\u{e4}tze"]);
    for (new, status, code) in [
        (json!({"name": "users"}), 409, "exists"),
        (json!({"name": "a b"}), 400, "malformed"),
        (json!({"name": "a", "replicas": 10}), 400, "malformed"),
        (json!({"name": "a", "shards": 0}), 400, "bad_request"),
        (json!({"name": "a", "split": ["p", "g"]}), 400, "bad_request"),
        (json!({"name": "a", "shard": 1}), 400, "bad_request"),
    ] {
        let refused = http.json("POST", "/v1/keyspaces", &new).await;
        assert_eq!(refused.expect(status)["error"]["code"], code, "{new}: {}", refused.text());
    }
    for name in ["users", "pl%C3%A4tze"] {
        http.send("DELETE", &format!("/v1/keyspaces/{name}"), &[], b"").await.expect(200);
    }
    http.get("/v1/kv/users/ada").await.expect(404);
    for (name, status) in [("users", 404), ("default", 409), ("%ff", 400)] {
        http.send("DELETE", &format!("/v1/keyspaces/{name}"), &[], b"").await.expect(status);
    }
    assert_eq!(names(&http.get("/v1/keyspaces").await.expect(200)), ["default"]);
}

#[tokio::test]
async fn transaction_is_atomic() {
    let (_data, cluster) = cluster(&["--nodes", "1", "--shards", "1"]);
    let mut http = Http::new(cluster.http());
    let first = json!({"ops": [
        {"op": "check", "key": "a", "if_absent": true}, {"op": "put", "key": "b", "value": "1"},
        {"op": "put", "key": "c", "value_b64": "/w=="},
    ]});
    http.json("POST", "/v1/txn", &first).await.expect(200);
    let second = json!({"keyspace": "default", "ops": [
        {"op": "read", "key": "b"}, {"op": "read", "key": "x"}, {"op": "delete", "key": "c", "if_present": true},
        {"op": "put", "key": "d", "value": "4"},
    ]});
    let done = http.json("POST", "/v1/txn", &second).await.expect(200);
    assert_eq!((&done["removed"], &done["rows"][0]["value"], &done["rows"][1]), (&json!(1), &json!("1"), &Value::Null));
    let third = json!({"ops": [{"op": "put", "key": "e", "value": "5"}, {"op": "check", "key": "b", "if_value": "2"}]});
    let refused = http.json("POST", "/v1/txn", &third).await.expect(412);
    assert_eq!(refused["error"]["operation"], 1);
    http.get("/v1/kv/default/e").await.expect(404);
    for bad in [
        json!({"ops": []}),
        json!({"ops": [{"op": "put", "key": "a"}]}),
        json!({"ops": [{"op": "put", "key": "a", "value": null}]}),
        json!({"ops": [{"op": "delete", "key": "b", "if_version": null}]}),
        json!({"ops": [{"op": "delete", "key": "a"}, {"op": "put", "key": "a", "value": "1"}]}),
        json!([]),
        json!({"ops": [{"op": "read", "key": ""}]}),
    ] {
        http.json("POST", "/v1/txn", &bad).await.expect(400);
    }
    http.json("POST", "/v1/txn", &json!({"keyspace": "no", "ops": [{"op": "read", "key": "a"}]})).await.expect(404);
    let all_fields = json!([{"op": "put", "key": "f", "value": "1", "if_version": null, "if_value": null}]);
    http.json("POST", "/v1/txn", &all_fields).await.expect(200);
    assert_eq!(http.get("/v1/kv/default/f?_=17").await.text(), "1");
    http.json("DELETE", "/v1/kv/default/f", &json!({"if_version": 1})).await.expect(400);
    http.json("DELETE", "/v1/kv/default/f", &json!({"key": "f"})).await.expect(200);
    let long = br#"{"ops":[{"op":"put","key":"n","value":123456789012345678901234567890}]}"#;
    http.send("POST", "/v1/txn", &[], long).await.expect(200);
    assert_eq!(http.get("/v1/kv/default/n").await.text(), "123456789012345678901234567890", "the number has changed");
    let list = json!([{"op": "read", "key": "b"}]);
    assert_eq!(
        http.json("POST", "/v1/txn", &list).await.expect(200)["rows"][0]["value"],
        "1",
        "a plain list of operations is accepted, as by `shkv txn`"
    );
    let raw = http.send("POST", "/v1/txn", &[("content-type", "text/plain")], b"{").await;
    assert_eq!(raw.expect(400)["error"]["code"], "bad_request");
}

#[tokio::test]
async fn cross_shard_transaction_is_atomic() {
    let (_data, cluster) = cluster(&["--nodes", "3", "--shards", "8"]);
    let mut http = Http::new(cluster.http());
    let key = |n: u64| format!("k{n}");
    let puts = |value: &str| (0..32).map(|n| json!({"op": "put", "key": key(n), "value": value})).collect::<Vec<_>>();
    let done = http.json("POST", "/v1/txn", &json!({"ops": puts("1")})).await.expect(200);
    let shards = done["revisions"].as_object().unwrap().len();
    assert_eq!(shards, 8, "every shard has some of the keys: {done}");

    // Reads return the state before the writes of the same transaction, in every shard.
    let mut ops: Vec<Value> = (0..16).map(|n| json!({"op": "read", "key": key(n)})).collect();
    ops.extend((16..30).map(|n| json!({"op": "put", "key": key(n), "value": "2", "if_value": "1"})));
    ops.extend([json!({"op": "delete", "key": key(30)}), json!({"op": "check", "key": key(31), "if_present": true})]);
    ops.push(json!({"op": "read", "key": "nothing"}));
    let done = http.json("POST", "/v1/txn", &json!({"ops": ops})).await.expect(200);
    assert_eq!((done["rows"].as_array().unwrap().len(), &done["removed"]), (17, &json!(1)));
    for n in 0..16 {
        let row = &done["rows"][n as usize];
        assert_eq!((&row["key"], &row["value"]), (&json!(key(n)), &json!("1")));
    }
    assert_eq!(done["rows"][16], Value::Null);
    let rows = |http: Http| async move {
        let mut http = http;
        http.get("/v1/kv/default").await.expect(200)["rows"].clone()
    };
    let before = rows(Http::new(cluster.http())).await;
    assert_eq!(before.as_array().unwrap().len(), 31);
    assert_eq!(before.as_array().unwrap().iter().filter(|row| row["value"] == "2").count(), 14);

    // One of 33 operations is a condition that fails, each time for another key. No operation may be executed.
    for n in 0..16 {
        let mut ops = puts("3");
        ops[n as usize] = json!({"op": "check", "key": key(n), "if_absent": true});
        ops.push(json!({"op": "delete", "key": "nothing"}));
        let refused = http.json("POST", "/v1/txn", &json!({"ops": ops})).await.expect(412);
        assert_eq!((&refused["error"]["operation"], &refused["error"]["code"]), (&json!(n), &json!("condition")));
        assert_eq!(
            refused["error"]["version"],
            before.as_array().unwrap().iter().find(|row| row["key"] == key(n)).unwrap()["version"]
        );
    }
    assert_eq!(rows(http).await, before);
}

#[tokio::test]
async fn refusals_use_format_of_their_route() {
    let (_data, cluster) = cluster(&["--nodes", "1"]);
    let mut http = Http::new(cluster.http());
    let answer = http.send("PATCH", "/v1/kv/default/a", &[], b"x").await;
    assert_eq!(answer.expect(405)["error"]["code"], "method_not_allowed");
    assert!(answer.header("allow").is_some_and(|allow| allow.contains("PUT")), "{:?}", answer.header("allow"));
    assert_eq!(http.get("/v1/else").await.expect(404)["error"]["code"], "not_found");
    assert_eq!(http.send("PUT", "/other", &[], b"").await.expect(404)["status"], "failure");
    for (name, value) in [("shkv-consistency", "strong"), ("shkv-deadline-ms", "0"), ("shkv-token", "x")] {
        http.send("GET", "/v1/kv/default/a", &[(name, value)], b"").await.expect(400);
    }
    let long = format!("/v1/kv/default/{}", "k".repeat(4097));
    http.get(&long).await.expect(400);
    let mut other = Http::new(cluster.http());
    let announced = other.send("PUT", "/v1/kv/default/a", &[("content-length", "20000000")], b"").await;
    assert!(announced.status == 400 || announced.status == 413, "{announced:?}");
    let mut other = Http::new(cluster.http());
    let big = vec![b'x'; (16 << 20) + 1];
    assert_eq!(
        other.send("PUT", "/v1/kv/default/a", &[], &big).await.expect(413)["error"]["code"],
        "payload_too_large"
    );
    let mut other = Http::new(cluster.http());
    other.send("PUT", "/v1/kv/default/a", &[], &big[..16 << 20]).await.expect(200);
    assert_eq!(other.get("/v1/kv/default/a").await.body.len(), 16 << 20);
    let answer = http.send("GET", "/v1/status", &[("x-request-id", "mine")], b"").await;
    assert_eq!(answer.header("x-request-id"), Some("mine"));
}

#[tokio::test]
async fn reads_accept_consistency() {
    let (_data, cluster) = cluster(&["--nodes", "3"]);
    let mut http = Http::new(cluster.http());
    let whatever_there_is = [("shkv-consistency", "eventual")];
    for n in 0..20 {
        let put = http.send("PUT", "/v1/kv/default/row", &[], n.to_string().as_bytes()).await;
        let token = put.header("shkv-token").unwrap().to_owned();
        let causal = [("shkv-consistency", "causal"), ("shkv-token", &token[..])];
        let got = http.send("GET", "/v1/kv/default/row", &causal, b"").await;
        assert_eq!((got.status, got.text()), (200, n.to_string()));
        let eventual = http.send("GET", "/v1/kv/default/row", &whatever_there_is, b"").await;
        let was_written = eventual.text().parse().is_ok_and(|found: u32| found <= n);
        assert!(was_written || eventual.status == 404, "{eventual:?}"); // the replica may have an older row, or none yet
    }
    let read = async || http.send("GET", "/v1/kv/default/row", &whatever_there_is, b"").await.text();
    wait_for("an eventual read returns the last write", read, |value| value == "19").await;
}

#[tokio::test]
async fn status_and_openapi_routes_respond() {
    let (_data, cluster) = cluster(&["--nodes", "3", "--node-http", "127.0.0.1:0"]);
    let mut http = Http::new(cluster.http());
    let nodes = http.get("/v1/nodes").await.expect(200);
    let body = cluster.ready()["nodes"].as_array().unwrap();
    for node in nodes["nodes"].as_array().unwrap() {
        let running = body.iter().find(|running| running["name"] == node["name"]).unwrap();
        assert_eq!(running["http"], node["http"]);
        let mut own = Http::new(node["http"].as_str().unwrap());
        assert_eq!(own.get("/v1/status").await.expect(200)["node"], node["name"]);
        let hello = own.get("/home").await.expect(200);
        assert_eq!(hello["message"], format!("Hello from Server: {}", node["number"]));
    }
    let refused = http.send("DELETE", "/v1/nodes/Server2", &[], b"").await;
    assert!(refused.status == 409 && refused.text().contains("fewer_copies"), "{refused:?}");
    assert_eq!(http.send("DELETE", "/v1/nodes/Server2?fewer=true", &[], b"").await.status, 400);
    let accepted = http.send("POST", "/v1/nodes/Server2/drain?fewer_copies=true", &[], b"").await;
    assert!(accepted.status < 300, "{accepted:?}");
    let undone = http.send("DELETE", "/v1/nodes/Server2/drain", &[], b"").await;
    assert!(undone.status < 300, "{undone:?}");
    assert_eq!(http.get("/v1/shards").await.expect(200)["shards"].as_array().unwrap().len(), 9);
    // A shard has no leader for a moment while its leadership moves.
    let status = async || http.get("/v1/status").await.expect(200);
    wait_for("the cluster is ready", status, |status| status["ready"] == true).await;
    http.get("/livez").await.expect_text("ok");
    let ready =
        wait_for("the balancer is ready", async || http.get("/readyz").await, |ready| ready.status == 200).await;
    assert_eq!(ready.json()["ready"], true);
    assert!(http.get("/metrics").await.text().ends_with("# EOF\n"));
    let api = http.get("/openapi.json").await.expect(200);
    assert_eq!(api["openapi"], "3.1.0");
    for path in [
        "/v1/kv/{keyspace}/{key}",
        "/v1/txn",
        "/rep",
        "/add",
        "/rm",
        "/home",
        "/set",
        "/fetch",
        "/query",
        "/init",
        "/write",
        "/key-value-store/{key}",
    ] {
        assert!(api["paths"].get(path).is_some(), "{path} is not described");
    }
    for (path, requested) in [("/docs", "openapi.json"), ("/console", "/v1/status")] {
        let page = http.get(path).await;
        assert!(page.status == 200 && page.text().contains(requested));
        assert!(!page.text().contains("http://") && !page.text().contains("https://"), "{path} loads from other hosts");
        assert!(page.text().len() < 64 << 10, "{path} has {} bytes", page.text().len());
    }
    let packed = http.send("GET", "/openapi.json", &[("accept-encoding", "gzip")], b"").await;
    assert_eq!(packed.header("content-encoding"), Some("gzip"));
}

// --- The load balancer ---

#[tokio::test]
async fn pool_nodes_are_added_and_removed() {
    let (_data, cluster) = cluster(&["--nodes", "3"]);
    let mut http = Http::new(cluster.http());
    let replicas = |answer: &Response| -> BTreeSet<String> {
        let body = answer.expect(200);
        assert_eq!(body["status"], "successful");
        let names = body["message"]["replicas"].as_array().unwrap();
        assert_eq!(body["message"]["N"], names.len());
        names.iter().map(|name| name.as_str().unwrap().to_owned()).collect()
    };
    let three = replicas(&http.get("/rep").await);
    assert_eq!(three, ["Server0", "Server1", "Server2"].map(str::to_owned).into());
    let too_many = json!({"n": 1, "hostnames": ["S4", "S5"]});
    let refused = http.json("POST", "/add", &too_many).await.expect(400);
    let text = "<Error> Length of hostname list is more than newly added instances";
    assert_eq!(refused, json!({"message": text, "status": "failure"}));
    let refused = http.json("DELETE", "/rm", &too_many).await.expect(400);
    assert_eq!(refused["message"], "<Error> Length of hostname list is more than removable instances");
    for bad in
        [json!({}), json!({"n": 0}), json!({"n": -1}), json!({"n": "x"}), json!({"n": 2, "hostnames": ["S4", "S4"]})]
    {
        assert_eq!(http.json("POST", "/add", &bad).await.expect(400)["status"], "failure", "{bad}");
        assert_eq!(http.json("DELETE", "/rm", &bad).await.expect(400)["status"], "failure", "{bad}");
    }
    let taken = http.json("POST", "/add", &json!({"n": 2, "hostnames": ["Server0", "S9"]})).await.expect(400);
    assert!(taken["message"].as_str().unwrap().contains("already in replicas"), "{taken}");
    http.json("DELETE", "/rm", &json!({"n": 1, "hostnames": ["nobody"]})).await.expect(400);
    http.json("DELETE", "/rm", &json!({"n": 9})).await.expect(400);
    http.send("POST", "/add", &[], b"not JSON").await.expect(400);
    assert_eq!(replicas(&http.get("/rep").await), three, "refused requests must change nothing");

    let five = replicas(&http.json("POST", "/add", &json!({"n": 2, "hostnames": ["S4"]})).await);
    assert_eq!(five.len(), 5);
    assert!(five.contains("S4"));
    let random = five.difference(&three).find(|name| *name != "S4").unwrap();
    assert!(random.starts_with("Server-") && random.len() == "Server-123-456".len(), "{random}");
    let six = replicas(&http.send("GET", "/add?N=1&replicas=S6", &[], b"").await);
    assert!(six.len() == 6 && six.contains("S6"));
    let seven = replicas(&http.json("POST", "/add", &json!({"N": 1, "replicas": ["S7"]})).await);
    assert!(seven.len() == 7 && seven.contains("S7"));
    let eight = replicas(&http.json("GET", "/add", &json!({"N": 1, "replicas": ["S8"]})).await);
    assert!(eight.len() == 8 && eight.contains("S8"));
    for bad in ["/add?N=0", "/add?N=x", "/add?N=1&replicas=S8", "/add?N=1&replicas=a,b", "/add?other=1", "/add"] {
        assert_eq!(http.get(bad).await.expect(400)["status"], "failure", "{bad}");
    }
    assert_eq!(replicas(&http.json("DELETE", "/rm", &json!({"N": 2, "replicas": ["S7", "S8"]})).await), six);
    let remaining = replicas(&http.json("DELETE", "/rm", &json!({"n": 2, "hostnames": ["S4"]})).await);
    assert!(remaining.len() == 4 && !remaining.contains("S4"), "{remaining:?}");
    let restored = replicas(&http.json("POST", "/add", &json!({"n": 1, "hostnames": ["S4"]})).await);
    assert!(restored.len() == 5 && restored.contains("S4"), "a removed name can be reused: {restored:?}");
    assert_eq!(replicas(&http.json("POST", "/rm", &json!({"n": 2})).await).len(), 3);
    assert_eq!(replicas(&http.get("/rep").await).len(), 3);
}

#[tokio::test]
async fn requests_are_routed_to_live_nodes() {
    let (_data, cluster) = cluster(&["--nodes", "3"]);
    let mut http = Http::new(cluster.http());
    let mut keys = BTreeSet::new();
    for _ in 0..100 {
        let hello = http.get("/home").await.expect(200);
        assert_eq!(hello["status"], "successful");
        let text = hello["message"].as_str().unwrap().to_owned();
        assert!(text.starts_with("Hello from Server: "), "{text}");
        keys.insert(text.rsplit(':').next().unwrap().trim().parse::<u64>().unwrap());
    }
    assert_eq!(keys, [1, 2, 3].into());
    let beat = http.get("/heartbeat").await;
    assert_eq!((beat.status, beat.body.len()), (200, 0));
    let other = http.get("/other").await.expect(400);
    let text = "<Error> '/other' endpoint does not exist in server replicas";
    assert_eq!(other, json!({"message": text, "status": "failure"}));
    assert_eq!(http.send("DELETE", "/home", &[], b"").await.expect(405)["status"], "failure");
}

// --- The batch proxy ---

fn item(encoding: &str, data: &str) -> Value {
    json!({"encoding": encoding, "data": data})
}

#[tokio::test]
async fn batch_proxy_routes_report_partial_success() {
    let (_data, cluster) = cluster(&["--nodes", "3"]);
    let mut http = Http::new(cluster.http());
    assert_eq!(http.get("/fetch").await.expect(200), json!([]));
    let none_found = http.json("POST", "/query", &json!([item("string", "a")])).await.expect(200);
    assert_eq!(none_found, json!([{"key": item("string", "a"), "value": false}]));
    let pair = |key: Value, value: Value| json!({"key": key, "value": value});
    let pairs = json!([
        pair(item("string", "1"), item("string", "one")),
        pair(item("binary", "1"), item("string", "bits")),
        pair(item("binary", "no bits"), item("binary", "0101")),
    ]);
    let set = http
        .send("PUT", "/set", &[("content-type", "application/x-www-form-urlencoded")], pairs.to_string().as_bytes())
        .await;
    assert_eq!(set.expect(200), json!({"keys_added": 3, "keys_failed": []}));
    assert_eq!(set.header("access-control-allow-origin"), None);
    let some = json!([
        pair(item("string", "2"), item("string", "two")),
        pair(item("hex", "3"), item("string", "three")),
        pair(item("string", "4"), item("hex", "four")),
        pair(item("string", "1"), item("string", "uno")),
    ]);
    let partial = http.json("PUT", "/set", &some).await.expect(206);
    assert_eq!(partial, json!({"keys_added": 2, "keys_failed": [item("hex", "3"), item("string", "4")]}));
    let items = json!([item("string", "1"), {"key": item("binary", "1")}, item("string", "2")]);
    let fetched = http.json("POST", "/fetch", &items).await.expect(200);
    assert_eq!(fetched[0], pair(item("string", "1"), item("string", "uno")));
    assert_eq!(fetched[1], pair(item("binary", "1"), item("string", "bits")));
    let unknown = http.json("POST", "/fetch", &json!([item("hex", "1"), item("string", "2")])).await.expect(206);
    assert_eq!((&unknown[0]["value"], &unknown[1]["value"]), (&json!({}), &item("string", "two")));
    let missing = http.json("POST", "/fetch", &json!([item("string", "9"), item("string", "2")])).await.expect(206);
    assert_eq!(missing[0], pair(item("string", "9"), json!({})));
    assert_eq!(missing[1]["value"], item("string", "two"));
    let query = json!([item("string", "4"), item("string", "2")]);
    let queried = http.json("POST", "/query", &query).await.expect(200);
    assert_eq!(queried, json!([pair(item("string", "4"), json!(false)), pair(item("string", "2"), json!(true))]));
    http.json("POST", "/query", &json!([item("hex", "1")])).await.expect(206);
    let all = http.get("/fetch").await.expect(200);
    assert_eq!(all.as_array().unwrap().len(), 4);
    assert_eq!(http.json("PUT", "/set", &json!([])).await.expect(200)["keys_added"], 0);
    for bad in [json!({}), json!([1]), json!([{"key": item("string", "1")}]), json!("x")] {
        let refused = http.json("PUT", "/set", &bad).await.expect(400);
        assert_eq!(refused["error"], true, "{bad}");
    }
    for path in ["/fetch", "/query"] {
        http.json("POST", path, &json!({"a": 1})).await.expect(400);
        assert_eq!(http.send("POST", path, &[], b"[").await.expect(400)["error"], true);
    }
    assert_eq!(http.send("POST", "/set", &[], b"[]").await.expect(405)["error"], true);
    assert_eq!(http.send("OPTIONS", "/set", &[], b"").await.status, 204);
}

#[tokio::test]
async fn fetch_streams_all_pairs() {
    let (_data, cluster) = cluster(&["--nodes", "1", "--set-shape", "array"]);
    let mut http = Http::new(cluster.http());
    let value = "v".repeat(2_000);
    for part in 0..3 {
        let pairs: Vec<Value> = (0..1_000)
            .map(|n| json!({"key": item("string", &format!("{part}-{n}")), "value": item("string", &value)}))
            .collect();
        let set = http.json("PUT", "/set", &json!(pairs)).await.expect(200);
        assert_eq!(set, json!([{"keys_added": 1_000, "keys_failed": []}]));
    }
    let all = http.get("/fetch").await;
    assert_eq!(all.header("transfer-encoding"), Some("chunked"));
    let keys: BTreeSet<String> = all
        .expect(200)
        .as_array()
        .unwrap()
        .iter()
        .map(|pair| pair["key"]["data"].as_str().unwrap().to_owned())
        .collect();
    assert_eq!(keys.len(), 3_000);
}

// --- A stand-alone node ---

#[tokio::test]
async fn standalone_node_serves_http() {
    let (data, cluster) = cluster(&["--nodes", "1"]);
    let own = data.path().join("alone");
    let (own, join) = (own.to_str().unwrap(), cluster.addr());
    let args =
        ["node", "--name", "Alone", "--data", own, "--listen", "127.0.0.1:0", "--join", &join, "--http", "127.0.0.1:0"];
    let node = shkv_tests::Server::start(binary(), &args);
    let mut balancer = Http::new(cluster.http());
    balancer.send("PUT", "/v1/kv/default/row", &[], b"there").await.expect(200);
    let connect = || Http::new(node.ready()["http"].as_str().unwrap());
    wait_for("the node is ready", async || connect().get("/home").await, |hello| hello.status == 200).await;
    assert_eq!(connect().get("/v1/status").await.expect(200)["node"], "Alone");
    assert_eq!(connect().get("/v1/kv/default/row").await.text(), "there");
}

#[tokio::test]
async fn reads_create_no_keyspace() {
    let (_data, cluster) = cluster(&["--nodes", "1", "--shards", "1"]);
    let mut http = Http::new(cluster.http());
    for path in [
        "/status",
        "/rep",
        "/home",
        "/fetch",
        "/copy",
        "/key-value-store/key",
        "/key-value-store-view",
        "/key-value-store-shard/shard-ids",
        "/key-value-store-shard/node-shard-id",
        "/key-value-store-shard/shard-id-members/1",
        "/key-value-store-shard/shard-id-key-count/1",
    ] {
        assert!([200, 400, 404].contains(&http.get(path).await.status), "{path}");
    }
    let all = http.get("/v1/keyspaces").await.expect(200);
    assert_eq!(all["keyspaces"].as_array().unwrap().len(), 1, "{all}");
}
