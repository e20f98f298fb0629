//! Above a quota, every protocol can still free space and keep its locks.

use crate::backup::{run_json, start};
use crate::redis::Redis;
use serde_json::json;
use shkv_client::RefusalCode;
use shkv_tests::http::Http;
use shkv_tests::{wait_for, wait_for_blocking, wait_for_within};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn remedies_pass_above_a_quota() {
    let (_data, cluster) = start(&["--redis", "127.0.0.1:0", "--shards", "3"]);
    let client = cluster.client().await;
    let mut redis = Redis::connect(&cluster);
    let mut call = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        wait_for_blocking(line, || redis.command(&words), |reply| crate::redis::is_executed(reply))
    };
    let item = "i".repeat(3_000);
    for at in 0..20 {
        let adds =
            ["RPUSH list", "SADD set", "ZADD sorted 1", "XADD stream * job"].map(|add| format!("{add} {at}{item}"));
        for line in adds.iter().chain([&format!("HSET hash {at} {item}")]) {
            assert!(!call(line).starts_with("ERR"), "{line:.20}");
        }
    }
    for at in 0..300 {
        call(&format!("RPUSH ring {at:0100}"));
        call(&format!("ZADD beats {at} {at:0100}"));
    }
    call("XGROUP CREATE stream workers 0");
    for key in ["lock", "a", "b", "range/1"] {
        client.put(key, "holder").await.unwrap();
    }
    client.put("ballast", vec![0; 1 << 20]).await.unwrap();
    run_json(&cluster, &["keyspace", "quota", "default", "1MiB"]);
    let mut keys = 0..;
    let put_new = async || client.put(format!("new/{}", keys.next().unwrap()), "").await.err().and_then(|it| it.code());
    wait_for("the quota is reached", put_new, |code| *code == Some(RefusalCode::DiskFull)).await;
    wait_for_blocking("all nodes know it", || call("RPUSH list more"), |reply| reply.contains("OOM"));

    for line in [
        "LPOP list",
        "BRPOP list 1",
        "LMOVE list taken LEFT RIGHT",
        "LTRIM list 2 -1",
        "SPOP set",
        "ZPOPMIN sorted",
        "ZREMRANGEBYRANK sorted 0 3",
        "HDEL hash 3",
        "HEXPIRE hash 600 FIELDS 1 4",
        "XREADGROUP GROUP workers one COUNT 2 STREAMS stream >",
        "XAUTOCLAIM stream workers two 0 0",
        "XTRIM stream MAXLEN 5",
        "PEXPIRE lock 600000",
        "RENAME set renamed",
        "EVAL redis.call('ZPOPMIN','sorted')return(redis.call('INCR','done')) 0",
        "EVAL return(redis.call('ZADD','active',1,redis.call('LPOP','list'))) 0",
    ] {
        let reply = call(line);
        assert!(!reply.contains("OOM") && !reply.contains("ERR"), "{line}: {reply:.200}");
    }
    assert_eq!(call("HLEN hash"), "19");
    // These add no items, but new pages.
    for at in 0..100 {
        let rotate = "EVAL return(redis.call('LPUSH','ring',redis.call('RPOP','ring'))) 0".to_owned();
        for line in [rotate, format!("ZADD beats XX {} {at:0100}", 1_000 + at)] {
            let reply = call(&line);
            assert!(!reply.contains("OOM") && !reply.contains("ERR"), "{line}: {reply:.200}");
        }
    }
    assert!(
        call("ZADD beats 1 new").contains("OOM") && call(&format!("HSET hash 5 {item}{item}{item}")).contains("OOM")
    );

    client.change("lock").expire_after(Duration::from_secs(600)).await.unwrap();
    let mut http = Http::new(cluster.http());
    let renewal = json!([{"op": "put", "key": "lock", "value": "holder", "if_value": "holder", "ttl": "600s"}]);
    http.json("POST", "/v1/txn", &renewal).await.expect(200);
    for path in ["/v1/kv/default/a", "/v1/kv/default?prefix=range/"] {
        let response = http.send("DELETE", path, &[("idempotency-key", path)], b"").await;
        assert!(response.status < 300, "{path}: {}", response.text());
    }
    assert_eq!(client.get("range/1").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_set_of_a_pipeline_is_judged_alone() {
    let (_data, cluster) = start(&["--redis", "127.0.0.1:0", "--nodes", "1", "--shards", "1"]);
    let mut redis = Redis::connect(&cluster);
    assert_eq!(redis.command(&["MSET", "a", "old", "ballast", &"i".repeat(2 << 20)]), "OK");
    run_json(&cluster, &["keyspace", "quota", "default", "1MiB"]);
    wait_for_blocking("the quota is reached", || redis.command(&["RPUSH", "list", "i"]), |reply| reply.contains("OOM"));
    let replies = redis.pipeline(&["SET b new", "PING", "SET a new"]);
    assert!(replies[0].starts_with("OOM") && replies[1..] == ["PONG", "OK"], "{replies:?}");
    assert_eq!(redis.command(&["MGET", "a", "b"]), r#"["new" nil]"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_collection_frees_its_quota_at_once() {
    let (_data, cluster) = start(&["--redis", "127.0.0.1:0", "--nodes", "1", "--shards", "1"]);
    let mut redis = Redis::connect(&cluster);
    let item = "i".repeat(3_000);
    assert_eq!(redis.command(&[&["RPUSH", "list"][..], &[item.as_str(); 500]].concat()), "500");
    run_json(&cluster, &["keyspace", "quota", "default", "1MiB"]);
    wait_for_blocking("the quota is reached", || redis.command(&["RPUSH", "list", "i"]), |reply| reply.contains("OOM"));
    assert_eq!(redis.command(&["DEL", "list"]), "1");
    let set = async || redis.command(&["SET", "a", "1"]);
    // Less than the longest pause between two sweeps.
    wait_for_within(Duration::from_secs(25), "the pages are deleted", set, |reply| reply.contains("OK")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn records_of_idempotency_keys_have_their_own_limit() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    client.put("document", "d".repeat(100_000)).await.unwrap();
    run_json(&cluster, &["keyspace", "quota", "default", "1MiB"]);
    let mut http = Http::new(cluster.http());
    let read = json!([{"op": "read", "key": "document"}, {"op": "add", "key": "views", "by": 1}]).to_string();
    let mut keys = 0..;
    let read_with_key = async || {
        let key = keys.next().unwrap().to_string();
        http.send("POST", "/v1/txn", &[("idempotency-key", &key)], read.as_bytes()).await
    };
    let refused = wait_for("the records reach the quota", read_with_key, |response| response.status != 200).await;
    assert!(refused.status == 507 && refused.text().contains("expire within 30 minutes"), "{}", refused.text());
    assert_eq!(
        http.send("POST", "/v1/txn", &[("idempotency-key", "0")], read.as_bytes()).await.status,
        200,
        "a repetition"
    );
    assert!(http.send("PUT", "/v1/kv/default/new", &[("idempotency-key", "put")], b"1").await.status < 300);
    http.send("POST", "/v1/txn", &[], read.as_bytes()).await.expect(200);
}
