//! Transactions without writes take the path of atomic reads.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use crate::redis::{Redis, execute};
use serde_json::{Value, json};
use shkv_tests::http::Http;

/// Returns the number of batches that the balancer has sent.
async fn batches(http: &mut Http) -> u64 {
    let metrics = http.get("/metrics").await.text();
    let lines = metrics.lines().filter(|line| line.starts_with("shkv_balancer_requests_total{kind=\"batch\""));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_of_several_shards_send_no_batch() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "4", "--redis", "127.0.0.1:0"]);
    let mut redis = Redis::connect(&cluster);
    let mut http = Http::new(cluster.http());
    execute(&mut redis, "MSET a 1 b 2 c 3 d 4");
    let before = batches(&mut http).await;
    assert!(before > 0);

    let range = http.get("/v1/kv/default?end=x&check").await.expect(200)["range"].take();
    let mut ops = Vec::from(["a", "missing", "c", "d"].map(|key| json!({"op": "read", "key": key})));
    ops.extend([json!({"op": "check", "range": range}), json!({"op": "check", "key": "b", "if_value": "2"})]);
    let mut ops = Value::from(ops);
    let rows = http.json("POST", "/v1/txn", &ops).await.expect(200)["rows"].take();
    assert_eq!(json!([rows[0]["value"], rows[1], rows[3]["value"]]), json!(["1", null, "4"]));
    redis.check_replies(
        r#"EVAL return(redis.call('MGET','a','b','c','d')) 0 => ["1" "2" "3" "4"]
           WATCH a => OK
           MULTI => OK
           MGET b c => QUEUED
           GET d => QUEUED
           EXEC => [["2" "3"] "4"]
           SET z 1 EX 100 => OK"#,
    );
    ops[5]["if_value"] = "other".into();
    assert_eq!(http.json("POST", "/v1/txn", &ops).await.expect(412)["error"]["operation"], 5);
    assert_eq!(batches(&mut http).await, before);

    execute(&mut redis, "SET inserted 1");
    ops[5]["if_value"] = "2".into();
    assert_eq!(http.json("POST", "/v1/txn", &ops).await.expect(412)["error"]["operation"], 4);
}
