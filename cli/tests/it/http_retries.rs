//! `Idempotency-Key`: a repeated HTTP write takes effect once, and its records stay hidden.

use crate::backup::{run, run_json, start};
use futures_util::future::join_all;
use serde_json::json;
use shkv_tests::http::{Http, Response};
use shkv_tests::{Cluster, wait_for};

/// A request: method, target, additional header, body.
type Write = (&'static str, &'static str, (&'static str, &'static str), &'static str);

const NO_HEADER: (&str, &str) = ("accept", "*/*");
const ADD: &str = r#"{"ops":[{"op":"add","by":10},{"op":"read"}]}"#;
const ADD_TO_LOCK: &str =
    r#"{"keyspace":"ranged","ops":[{"op":"add","key":"lock","by":1},{"op":"add","key":"paid","by":1}]}"#;
const ORDER: &str = r#"[{"op":"put","key":"a","value":"1","if_absent":true},{"op":"put","key":"z","value":"1"},
    {"op":"read","key":"paid"}]"#;
const IN_ONE_SHARD: &str =
    r#"{"keyspace":"ranged","ops":[{"op":"put","key":"a","value":"1"},{"op":"delete","key":"d"}]}"#;

/// Each kind of write, with the status of its response. Most would have another response if they ran again at the end.
const WRITES: [(Write, u16); 15] = [
    (("POST", "/v1/keyspaces", NO_HEADER, r#"{"name":"ranged","split":["m"]}"#), 201),
    (("POST", "/v1/kv/ranged/paid", NO_HEADER, ADD), 200),
    (("PUT", "/v1/kv/ranged/lock", ("if-none-match", "*"), "me"), 201),
    (("PUT", "/v1/kv/ranged/lock", ("if-none-match", "*"), "other"), 412),
    (("POST", "/v1/kv/ranged/lock", NO_HEADER, ADD), 409),
    (("POST", "/v1/txn", NO_HEADER, ADD_TO_LOCK), 409),
    (("DELETE", "/v1/kv/ranged/lock", NO_HEADER, ""), 200),
    (("DELETE", "/v1/kv/ranged/a", NO_HEADER, ""), 404),
    (("PUT", "/v1/kv/ranged/old/1", ("if-none-match", "\"1\", \"2\""), "x"), 201),
    (("DELETE", "/v1/kv/ranged?prefix=old/", NO_HEADER, ""), 200),
    (("PUT", "/v1/kv/ranged/old/2", ("shkv-ttl", "1h"), "x"), 200),
    (("PUT", "/v1/kv/ranged/a", NO_HEADER, "1"), 200),
    (("POST", "/v1/kv/default/paid", NO_HEADER, ADD), 200),
    (("POST", "/v1/txn", NO_HEADER, ORDER), 200),
    (("POST", "/v1/txn", NO_HEADER, IN_ONE_SHARD), 200),
];

async fn send(cluster: &Cluster, key: &str, (method, target, header, body): Write) -> Response {
    let headers = [("idempotency-key", key), ("shkv-deadline-ms", "60000"), header];
    Http::new(cluster.http()).send(method, target, &headers, body.as_bytes()).await
}

fn essence(response: &Response) -> (u16, Option<&str>, String) {
    (response.status, response.header("etag"), response.text())
}

async fn assert_repeated(cluster: &Cluster, first_responses: &[Response]) {
    for (number, ((write, _), first)) in WRITES.into_iter().zip(first_responses).enumerate() {
        let again = send(cluster, &format!("\"{number}\""), write).await;
        assert_eq!(essence(&again), essence(first), "{write:?}");
    }
    // The same row, another row of its shard, a row of another shard, and a request of several steps.
    for target in ["/v1/kv/ranged/paid", "/v1/kv/ranged/q", "/v1/kv/ranged/b", "/v1/kv/ranged?all"] {
        let refused = send(cluster, "1", ("DELETE", target, NO_HEADER, "")).await.expect(422);
        assert_eq!(refused["error"]["code"], "idempotency_key_reused");
    }
    let rows = run(cluster, &["range", "--keyspace", "ranged"]).stdout;
    assert_eq!(String::from_utf8_lossy(&rows), "a\t1\nold/2\tx\npaid\t10\n");
    let mut http = Http::new(cluster.http());
    assert_eq!(http.get("/v1/count/ranged").await.expect(200), json!({"count": 3}));
    assert_eq!(http.get("/v1/kv/ranged?reverse=True&limit=1").await.expect(200)["rows"][0]["key"], "paid");
    assert_eq!(http.get("/v1/count/default").await.expect(200), json!({"count": 3}));
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_http_write_gets_its_first_response() {
    let (data, mut cluster) = start(&["--nodes", "1", "--shards", "3"]);
    let mut first_responses = Vec::new();
    for (number, (write, status)) in WRITES.into_iter().enumerate() {
        let key = number.to_string();
        let mut responses = join_all([(); 3].map(|()| send(&cluster, &key, write))).await;
        assert!(responses.iter().all(|response| essence(response) == essence(&responses[0])), "{responses:?}");
        responses[0].expect(status);
        first_responses.extend(responses.pop());
    }
    assert_repeated(&cluster, &first_responses).await;

    for spelling in ["x-idempotency-key", "idempotence_key"] {
        let mut http = Http::new(cluster.http());
        let again = http.send("POST", "/v1/kv/ranged/paid", &[(spelling, "1")], ADD.as_bytes()).await;
        assert_eq!(essence(&again), essence(&first_responses[1]));
    }

    // An invalid request does not use up its key.
    send(&cluster, "typo", ("POST", "/v1/txn", NO_HEADER, "[{")).await.expect(400);
    send(&cluster, "typo", ("POST", "/v1/txn", NO_HEADER, r#"[{"op":"read","key":"a"}]"#)).await.expect(200);

    run_json(&cluster, &["keyspace", "reshard", "ranged", "--split", "c,p"]);
    run_json(&cluster, &["keyspace", "reshard", "default", "--shards", "2"]);
    assert_repeated(&cluster, &first_responses).await;
    tokio::task::block_in_place(|| {
        cluster.terminate(); // flushes the rows
        cluster.restart();
    });
    assert_repeated(&cluster, &first_responses).await;

    let sum_of_rows = async || {
        let shards = Http::new(cluster.http()).get("/v1/shards").await.expect(200);
        let shards = shards["shards"].as_array().cloned().unwrap_or_default();
        shards.iter().filter(|shard| shard["keyspace"] == "ranged").filter_map(|shard| shard["rows"].as_u64()).sum()
    };
    wait_for("the shards report only the rows of clients", sum_of_rows, |rows: &u64| *rows == 3).await;
    let backup = data.path().join("backup").display().to_string();
    run_json(&cluster, &["backup", &backup]);
    assert_eq!(run_json(&cluster, &["backup", "verify", &backup])["rows"], 6);
}

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::disallowed_methods, reason = "reads the clock")]
async fn concurrent_repetitions_get_the_versions_of_all_shards() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "3"]);
    for number in 0..40 {
        // With the condition, a late repetition fails at a participant instead of reaching the decision.
        let put = |prefix| json!({"op": "put", "key": format!("{prefix}{number}"), "value": "1", "if_absent": number % 2 == 0});
        let body = json!(["a", "m", "z"].map(put)).to_string();
        let key = number.to_string();
        let headers = [("idempotency-key", key.as_str()), ("shkv-deadline-ms", "60000")];
        let send = async |()| Http::new(cluster.http()).send("POST", "/v1/txn", &headers, body.as_bytes()).await;
        let began = std::time::Instant::now();
        let responses = join_all([(); 8].map(send)).await;
        let incomplete = responses.iter().filter(|response| response.status != 200 || response.text().contains("null"));
        let incomplete = Vec::from_iter(incomplete.map(Response::text));
        // The attempt that commits waits only a second for its participants.
        assert!(incomplete.len() <= usize::from(began.elapsed().as_secs() > 0), "{incomplete:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_omits_records_of_idempotency_keys() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let mut events = cluster.client().await.watch(..).initial().events();
    assert!(matches!(events.next().await, Ok(shkv_client::WatchEvent::Ready)));
    for (key, target) in [("a", "/v1/kv/default/a"), ("b", "/v1/kv/default/b")] {
        send(&cluster, key, ("PUT", target, NO_HEADER, "1")).await.expect(200);
        let event = events.next().await;
        assert!(matches!(&event, Ok(shkv_client::WatchEvent::Change(change)) if change.key == key), "{event:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repetition_after_a_swap_is_not_run_again() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "3", "--redis", "127.0.0.1:0"]);
    let mut http = Http::new(cluster.http());
    let add = br#"{"ops":[{"op":"add","by":10}]}"#;
    http.send("POST", "/v1/kv/default/paid", &[("idempotency-key", "order")], add).await.expect(200);
    let mut redis = crate::redis::Redis::connect(&cluster);
    crate::redis::execute(&mut redis, "SWAPDB 0 1");
    let repeated = http.send("POST", "/v1/kv/default/paid", &[("idempotency-key", "order")], add).await;
    assert!(repeated.status == 503 && repeated.text().contains("unknown_outcome"), "{}", repeated.text());
    assert_eq!(http.get("/v1/kv/default/paid").await.status, 404);
    http.send("POST", "/v1/kv/default/paid", &[("idempotency-key", "next")], add).await.expect(200);
}
