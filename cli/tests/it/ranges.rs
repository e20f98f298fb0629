//! Atomic reads, and transactions with ranges, through the library, HTTP and Redis of one cluster.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::{run_json, start};
use serde_json::{Value, json};
use shkv_client::{Check, Client, Error, KeyRange, RefusalCode};
use shkv_tests::http::Http;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

const ACCOUNTS: usize = 8;

#[tokio::test(flavor = "multi_thread")]
async fn reads_are_atomic_and_transactions_check_ranges() {
    let (_folder, cluster) = start(&["--shards", "4", "--redis", "127.0.0.1:0"]);
    let (client, mut http) = (cluster.client().await, Http::new(cluster.http()));
    writes_return_their_results(&client, &mut http).await;
    listed_range_is_checked(&client, &mut http).await;
    let listed = run_json(&cluster, &["range", "--prefix", "seat/", "--check"]);
    assert_eq!(listed["range"], http.get("/v1/kv/default?prefix=seat/&check").await.expect(200)["range"]);
    transaction_sees_its_writes(&client).await;
    shkv_tests::spread_leaders(&client).await;
    totals_are_constant(&client, &mut http, cluster.ready()["redis"].as_str().unwrap()).await;
}

async fn writes_return_their_results(client: &Client, http: &mut Http) {
    client.put("n", "5").ttl(Duration::from_secs(3_600)).await.unwrap();
    let mut ops = vec![
        json!({"op": "check", "key": "n", "if_value": 5}),
        json!({"op": "add", "key": "n", "by": -7}),
        json!({"op": "read", "key": "n"}),
        json!({"op": "append", "key": "log", "value": "abc"}),
    ];
    ops.extend((0..12).map(|n| json!({"op": "put", "key": format!("w{n}"), "value": n})));
    let done = http.json("POST", "/v1/txn", &json!(ops)).await.expect(200);
    let written = done["written"].as_array().unwrap();
    assert_eq!((written.len(), &written[0]["sum"], &written[1]["length"]), (14, &json!(-2), &json!(3)));
    assert_eq!(done["rows"][0]["value"], "5");
    for row in written {
        assert_eq!(row["version"], client.get(row["key"].as_str().unwrap()).await.unwrap().unwrap().version);
    }
    assert!(client.get("n").with_expiry().await.unwrap().unwrap().expiry.is_some());
    let refused = client.txn().put("w0", "lost").add("log", 1).commit().await.unwrap_err();
    assert_eq!(refused.code(), Some(RefusalCode::Conflict), "{refused}");
    let (_, written) =
        client.txn().check("w0", Check::Value("0".into())).add("w0", 2).commit_with_writes().await.unwrap();
    assert_eq!((written[0].sum, written[0].version), (Some(2), client.get("w0").await.unwrap().map(|row| row.version)));
}

async fn listed_range_is_checked(client: &Client, http: &mut Http) {
    (1..=6).fold(client.batch(), |batch, n| batch.put(format!("seat/{n}"), "")).await.unwrap();
    let put = |key| client.txn().put(key, "x");
    for (query, write, status) in [
        ("", put("other"), 200),
        ("", put("seat/3"), 412),
        ("", put("seat/35"), 412),
        ("", client.txn().delete("seat/35"), 412),
        ("&limit=2", put("seat/5"), 200),
        ("&limit=2&reverse", put("seat/7"), 412),
    ] {
        let range = http.get(&format!("/v1/kv/default?prefix=seat/&check{query}")).await.expect(200)["range"].clone();
        write.commit().await.unwrap();
        let ops = json!([{"op": "put", "key": "booked", "value": 1}, {"op": "check", "range": range}]);
        let response = http.json("POST", "/v1/txn", &ops).await.expect(status);
        assert_eq!(response["error"]["operation"], if status == 412 { json!(1) } else { Value::Null });
    }
}

async fn transaction_sees_its_writes(client: &Client) {
    let keys = client.transact(|txn| async move {
        txn.delete("seat/1");
        txn.put("seat/21", "4");
        txn.add("seat/21", 1)?;
        assert_eq!(txn.get("seat/21").await?.unwrap().value, "5");
        Ok(txn.first(KeyRange::prefix("seat/"), 3).await?.into_iter().map(|row| row.key).collect::<Vec<_>>())
    });
    assert_eq!(keys.await.unwrap(), ["seat/2", "seat/21", "seat/3"]);
    let failed = client.transact(|txn| async move {
        txn.delete("seat/21");
        Err::<(), _>(Error::Refused { code: RefusalCode::Conflict, text: "no".into() })
    });
    assert_eq!(failed.await.unwrap_err().to_string(), "no");
    assert_eq!(client.get("seat/21").await.unwrap().unwrap().value, "5");
}

async fn totals_are_constant(client: &Client, http: &mut Http, redis: &str) {
    let keys: Vec<String> = (0..ACCOUNTS).map(|n| format!("account/{n}")).collect();
    keys.iter().fold(client.batch(), |batch, key| batch.put(key, "0")).await.unwrap();
    let mut redis = BufReader::new(tokio::net::TcpStream::connect(redis).await.unwrap());
    let stop = AtomicBool::new(false);
    let transfers = async {
        for n in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            client.txn().add(&keys[n % ACCOUNTS], -7).add(&keys[(n + 3) % ACCOUNTS], 7).commit().await.unwrap();
        }
    };
    let number = |text: &str| text.trim().parse::<i64>().unwrap();
    let reads = async {
        for _ in 0..25 {
            let rows = client.get_many(&keys).await.unwrap().into_iter().flatten();
            assert_eq!(rows.map(|row| number(std::str::from_utf8(&row.value).unwrap())).sum::<i64>(), 0);
            for query in ["prefix=account/".to_owned(), format!("key={}", keys.join("&key="))] {
                let list = http.get(&format!("/v1/kv/default?{query}")).await.expect(200);
                let values = list["rows"].as_array().unwrap().iter().map(|row| number(row["value"].as_str().unwrap()));
                assert_eq!((values.len(), values.sum::<i64>()), (ACCOUNTS, 0), "{query}");
            }
            redis.write_all(format!("MGET {}\r\n", keys.join(" ")).as_bytes()).await.unwrap();
            let mut reply = String::new();
            for _ in 0..=2 * ACCOUNTS {
                redis.read_line(&mut reply).await.unwrap();
                assert!(reply.starts_with('*'), "{reply}");
            }
            assert_eq!(reply.lines().skip(2).step_by(2).map(number).sum::<i64>(), 0, "{reply}");
        }
        stop.store(true, Ordering::Relaxed);
    };
    tokio::join!(transfers, reads);
}
