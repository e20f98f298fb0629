//! Changes of the sharded database while a server is dead, and after a balancer has failed during a change.

#![expect(clippy::unwrap_used, reason = "a test fails on any error")]

use crate::binaries::binary;
use crate::database::{cluster, init, row, schema, shards};
use serde_json::{Value, json};
use shkv_proto::Map;
use shkv_tests::http::Http;
use shkv_tests::{Server, wait_for_status};
use std::path::Path;

/// Starts members with these names. They have no provisioner.
fn members(folder: &Path, names: &[&str]) -> Vec<Server> {
    let mut members: Vec<Server> = Vec::new();
    for name in names {
        let data = folder.join(name);
        let join = members.first().map(Server::addr);
        let mut line = vec!["serve", "--name", name, "--data", data.to_str().unwrap(), "--shards", "1"];
        line.extend(["--replace-after", "5s"]);
        line.extend(["--listen", "127.0.0.1:0", "--node-listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
        line.extend(join.as_ref().map_or(vec!["--bootstrap"], |join| vec!["--join", join]));
        members.push(Server::start(binary(), &line));
    }
    members
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_is_added_while_another_is_down() {
    let folder = tempfile::tempdir().unwrap();
    let mut members = members(folder.path(), &["a", "b", "c", "d"]);
    let mut http = Http::new(members[0].ready()["http"].as_str().unwrap());
    let client = shkv_tests::connect(&[members[0].addr()]).await;
    wait_for_status(&client, |status| status.map.as_ref().is_some_and(|map| map.nodes.len() == 4)).await;
    let servers = json!({"a": ["sh1"], "b": ["sh1"], "c": ["sh1"]});
    let init = json!({"N": 3, "schema": schema(), "shards": shards(1), "servers": servers});
    http.json("POST", "/init", &init).await.expect(200);
    members.remove(2).kill();
    // Wait until the replicas of the killed member have moved to other nodes.
    let is_empty = |map: &Map| {
        let dead = map.nodes.iter().find(|node| node.name == "c").map(|node| node.id);
        map.shards.iter().flat_map(|shard| &shard.replicas).all(|replica| Some(replica.node) != dead)
    };
    wait_for_status(&client, |status| status.map.as_ref().is_some_and(is_empty)).await;
    let added = http.json("POST", "/add", &json!({"n": 1, "servers": {"d": ["sh1"]}})).await.expect(200);
    assert_eq!(added["N"], 4);
    http.json("POST", "/write", &json!({"data": [row(1)]})).await.expect(200);
}

#[tokio::test]
async fn next_change_reverts_interrupted_one() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = cluster(folder.path(), &[]);
    let (mut http, client) = (Http::new(cluster.http()), cluster.client().await);
    http.json("POST", "/init", &init()).await.expect(200);
    http.json("POST", "/v1/keyspaces", &json!({"name": "database-unused", "shards": 1})).await.expect(201);

    // Write the state that two interrupted requests leave: an `/init` that had created a keyspace, and an `/add` that had not changed any
    // shard yet.
    let catalog = client.keyspace("catalog").await.unwrap();
    let mut row: Value = serde_json::from_slice(&catalog.get("database").await.unwrap().unwrap().value).unwrap();
    let mut next = row.clone();
    let shard = json!({"name": "sh4", "low": 12_288, "size": 4096});
    next["shards"].as_array_mut().unwrap().push(shard);
    next["servers"]["Server0"].as_array_mut().unwrap().push("sh4".into());
    (row["next"], row["unused"]) = (next, json!(["database-unused"]));
    catalog.put("database", row.to_string()).await.unwrap();
    assert_eq!(http.get("/status").await.expect(200)["shards"], shards(3), "an interrupted change must not be visible");

    let new = json!([{"Stud_id_low": 12_288, "Shard_id": "sh4", "Shard_size": 4096}]);
    let add = json!({"n": 1, "new_shards": new, "servers": {"Server3": ["sh4"]}});
    http.json("POST", "/add", &add).await.expect(200);
    assert_eq!(http.get("/status").await.expect(200)["servers"]["Server3"], json!(["sh4"]));
    let keyspaces = http.get("/v1/keyspaces").await.expect(200);
    assert!(!keyspaces.to_string().contains("database-unused"), "{keyspaces}");
}
