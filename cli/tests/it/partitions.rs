//! Keyspaces that are partitioned by a prefix of their keys.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::{run, run_json, run_refused, start};
use serde_json::{Value, json};
use shkv_client::{Admin, Client, Keyspace, NewShard, RefusalCode};
use shkv_proto::map::Part;
use shkv_tests::http::Http;
use shkv_tests::{Cluster, wait_until};

const USERS: u32 = 60;
const ORDERS_PER_USER: u32 = 200;

fn key(user: u32, order: u32) -> String {
    format!("user{user:02}/{order:04}")
}

async fn fill(orders: &Keyspace, users: std::ops::Range<u32>, value_bytes: usize) {
    for user in users {
        let value = "x".repeat(value_bytes);
        (0..ORDERS_PER_USER).fold(orders.batch(), |batch, n| batch.put(key(user, n), value.clone())).await.unwrap();
    }
}

/// Returns the number of shards that have answered a client: its causal token has a revision for each of them.
fn shards_used(client: &Client) -> usize {
    shkv_proto::token::parse(&client.token().to_string()).unwrap().len()
}

/// Returns the boundaries of the keyspace `orders`, when no reshard is in progress.
async fn boundaries(client: &Client) -> Vec<String> {
    wait_until("the reshard has ended", async || client.reshards().await.unwrap().is_empty()).await;
    let map = client.newest_map().await.unwrap();
    let starts = map.shards_of(map.keyspace("orders").unwrap().id).map(|info| match &info.part {
        Part::Range { start, .. } => String::from_utf8(start.clone()).unwrap(),
        Part::Hash { .. } => panic!("{info:?}"),
    });
    let mut starts: Vec<String> = starts.filter(|start| !start.is_empty()).collect();
    starts.sort();
    starts
}

fn listed(cluster: &Cluster, name: &str) -> Value {
    let all = run_json(cluster, &["keyspace", "list"]);
    all["keyspaces"].as_array().unwrap().iter().find(|keyspace| keyspace["keyspace"] == name).unwrap().clone()
}

/// Checks that a batch and a scan within a partition each use one shard, and that a scan of all rows uses `shards`.
async fn assert_partitions_use_one_shard(cluster: &Cluster, shards: usize) {
    for user in [0, 9, 10, 14, 15, 29, 30, USERS - 1] {
        let writer = cluster.client().await;
        fill(&writer.keyspace("orders").await.unwrap(), user..user + 1, 1).await;
        assert_eq!(shards_used(&writer), 1, "the batch of user {user}");

        let reader = cluster.client().await;
        let mut rows = reader.keyspace("orders").await.unwrap().scan(..).prefix(format!("user{user:02}/")).rows();
        for order in 0..ORDERS_PER_USER {
            assert_eq!(rows.next().await.unwrap().unwrap().key, key(user, order));
        }
        assert!(rows.next().await.unwrap().is_none());
        assert_eq!(shards_used(&reader), 1, "the scan of user {user}");
    }
    let (writer, reader) = (cluster.client().await, cluster.client().await);
    let batch = writer.keyspace("orders").await.unwrap().batch();
    batch.put(key(0, 0), "x").put(key(USERS - 1, 0), "x").await.unwrap();
    assert_eq!(shards_used(&writer), 2, "a batch over the first and the last partition");
    let (mut rows, mut count) = (reader.keyspace("orders").await.unwrap().scan(..).rows(), 0);
    while rows.next().await.unwrap().is_some() {
        count += 1;
    }
    assert_eq!((count, shards_used(&reader)), (USERS * ORDERS_PER_USER, shards));
}

#[tokio::test(flavor = "multi_thread")]
async fn partition_stays_in_one_shard_across_reshards() {
    let (_data, cluster) = start(&["--shards", "1"]);
    let created = run_json(&cluster, &["keyspace", "create", "orders", "--partition-by", "/", "--split", "user10/"]);
    assert_eq!(created, json!({"keyspace": "orders", "shards": 2, "replicas": 3, "auto": true, "partition_by": "/"}));
    let client = cluster.client().await;
    fill(&client.keyspace("orders").await.unwrap(), 0..USERS, 1).await;
    assert_partitions_use_one_shard(&cluster, 2).await;

    run_json(&cluster, &["keyspace", "reshard", "orders", "--shards", "4", "--timeout", "30s"]);
    assert_eq!(boundaries(&client).await, ["user15/", "user30/", "user45/"]);
    assert_partitions_use_one_shard(&cluster, 4).await;

    client.reshard("orders").shards(3).await.unwrap();
    assert_eq!(boundaries(&client).await, ["user20/", "user40/"]);
    let mut http = Http::new(cluster.http());
    http.json("POST", "/v1/keyspaces/orders/reshard", &json!({"shards": 2})).await.expect(202);
    assert_eq!(boundaries(&client).await, ["user30/"]);
    assert_partitions_use_one_shard(&cluster, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn boundary_inside_a_partition_is_refused() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    let orders = client.create_keyspace("orders").partition_by("/").await.unwrap();
    fill(&orders, 0..2, 1).await;
    for (line, expected) in [
        (&["create", "new", "--partition-by", "/", "--split", "ada/7"][..], "\"ada/\""),
        (&["create", "new", "--partition-by", ""], "1 to 16"),
        (&["create", "new", "--partition-by", "/", "--shards", "4"], "--shards"),
        (&["reshard", "orders", "--split", "ada/7"], "\"ada/\""),
        (&["reshard", "orders", "--shards", "3"], "the keyspace has 2"),
    ] {
        let text = run_refused(&cluster, &[&["keyspace"], line].concat());
        assert!(text.contains(expected), "{line:?}: {text}");
    }
    let error = client.create_keyspace("new").partition_by("/").shards(4).await.unwrap_err();
    assert!(error.to_string().contains("not by hash"), "{error}");

    // Released clients send these commands without a check.
    let remove = vec![shkv_proto::ShardId(orders.shard_of("a").unwrap())];
    for parts in [Part::by_ranges(&[b"ada/7".to_vec()]).unwrap(), Part::hash_split(2)] {
        let shards: Vec<NewShard> = parts.into_iter().map(|part| NewShard { part, pinned: vec![] }).collect();
        let recut = Admin::Recut { keyspace: "orders".into(), remove: remove.clone(), shards: shards.clone() };
        for command in [recut, Admin::Reshard { keyspace: "orders".into(), shards }] {
            assert_eq!(client.admin(&command).await.unwrap_err().code(), Some(RefusalCode::Malformed), "{command:?}");
        }
    }
    let mut http = Http::new(cluster.http());
    for (path, body, expected) in [
        ("/v1/keyspaces", json!({"name": "new", "partition_by": ""}), "1 to 16"),
        ("/v1/keyspaces", json!({"name": "new", "partition_by": "/", "shards": 2}), "partition_by"),
        ("/v1/keyspaces/orders/reshard", json!({"split": ["ada/7"]}), "nearest valid boundary"),
        ("/v1/keyspaces/orders/reshard", json!({"shards": 0}), "number of shards"),
    ] {
        let answer = http.json("POST", path, &body).await;
        assert!(answer.status == 400 && answer.text().contains(expected), "{body}: {}", answer.text());
    }
    assert!(boundaries(&client).await.is_empty() && client.keyspace("new").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn separator_is_restored_and_dropped_with_its_keyspace() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let (client, mut http) = (cluster.client().await, Http::new(cluster.http()));
    let new = json!({"name": "orders", "partition_by": "/", "split": ["user01/"]});
    let expected = json!({"name": "orders", "replicas": 3, "shards": 2, "partition_by": "/"});
    assert_eq!(http.json("POST", "/v1/keyspaces", &new).await.expect(201), expected);
    assert_eq!(http.get("/v1/keyspaces").await.expect(200)["keyspaces"][1], expected);
    let fixed = json!({"name": "fixed", "partition_by": "::", "auto": false});
    http.json("POST", "/v1/keyspaces", &fixed).await.expect(201);
    fill(&client.keyspace("orders").await.unwrap(), 0..2, 1).await;
    let text = String::from_utf8(run(&cluster, &["keyspace", "list"]).stdout).unwrap();
    assert!(text.lines().any(|line| line.split_whitespace().eq(["orders", "2", "3", "\"/\""])), "{text}");

    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("backup");
    run_json(&cluster, &["backup", path.to_str().unwrap()]);
    client.drop_keyspace("orders").await.unwrap();
    client.drop_keyspace("fixed").await.unwrap();
    assert!(client.separators().await.unwrap().is_empty());

    run_json(&cluster, &["restore", path.to_str().unwrap()]);
    for (name, separator, auto) in [("orders", "/", true), ("fixed", "::", false)] {
        let keyspace = listed(&cluster, name);
        assert_eq!((&keyspace["partition_by"], &keyspace["auto"]), (&json!(separator), &json!(auto)));
    }
    let client = cluster.client().await;
    assert_eq!(boundaries(&client).await, ["user01/"]);
    assert_eq!(client.separator("orders").await.unwrap().as_deref(), Some("/"));
    assert_eq!(client.separator("default").await.unwrap(), None);
    assert_eq!(client.keyspace("orders").await.unwrap().count(..).await.unwrap(), u64::from(2 * ORDERS_PER_USER));
}

#[tokio::test(flavor = "multi_thread")]
async fn large_shard_is_split_between_partitions() {
    let (_data, cluster) = start(&["--shards", "1", "--shard-bytes", "20KiB", "--log-retain-bytes", "1MiB"]);
    let client = cluster.client().await;
    let orders = client.create_keyspace("orders").partition_by("/").await.unwrap();
    let single = client.create_keyspace("single").partition_by("/").await.unwrap();
    // One batch, so that the controller cannot scan a part of the rows.
    let keys = (0..10).flat_map(|user| (0..ORDERS_PER_USER).map(move |order| key(user, order)));
    keys.fold(orders.batch(), |batch, key| batch.put(key, "x".repeat(100))).await.unwrap();
    fill(&single, 0..1, 1_000).await;
    wait_until("one keyspace is split, and the other one reported", async || {
        // Rows are flushed to disk, and counted, when more are written.
        client.put("more", "x".repeat(200_000)).await.unwrap();
        let events = client.status().await.unwrap().control.unwrap().events;
        events.iter().any(|event| event.text.contains("is not split")) && !boundaries(&client).await.is_empty()
    })
    .await;
    assert_eq!(boundaries(&client).await, ["user05/"]);
    assert_eq!(orders.count(..).await.unwrap(), u64::from(10 * ORDERS_PER_USER));
    assert_eq!((&listed(&cluster, "orders")["auto"], &listed(&cluster, "single")["shards"]), (&json!(true), &json!(1)));
}
