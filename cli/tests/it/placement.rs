//! Placement of leaders, and Redis databases that start with one shard, with real processes.

#![expect(clippy::unwrap_used, reason = "a test")]

use super::backup::start;
use super::redis::{Redis, StopOnDrop, execute};
use serde_json::{Value, json};
use shkv_tests::{Cluster, wait_for_blocking};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

fn json_of(cluster: &Cluster, args: &[&str]) -> Value {
    let output = cluster.command(args).args(["--output", "json"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the leader of each shard of a keyspace.
async fn leaders(cluster: &Cluster, keyspace: &str) -> Vec<Option<String>> {
    let status = cluster.client().await.status().await.unwrap();
    let map = status.map.unwrap();
    let nodes: Vec<_> = status.nodes.into_iter().filter_map(|(_, node)| node.ok()).collect();
    let leader = |shard| nodes.iter().find(|node| node.replicas.iter().any(|it| it.shard == shard && it.leads));
    map.shards_of(map.keyspace(keyspace).unwrap().id).map(|shard| Some(leader(shard.id)?.name.clone())).collect()
}

#[test]
fn leaders_are_gathered_unless_the_operator_objects() {
    let (_folder, cluster) = start(&["--shards", "6"]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let wait_for_nodes = |count| {
        let nodes = || BTreeSet::from_iter(runtime.block_on(leaders(&cluster, "default")));
        wait_for_blocking("the leaders have moved", nodes, |nodes| nodes.len() == count && !nodes.contains(&None))
    };
    let gathered_on = wait_for_nodes(1).pop_first().flatten().unwrap();
    let gathered = json!({"mode": "auto", "preferred_domains": [], "keyspaces": [{"name": "default", "leaders": "gathered", "reason": null}]});
    assert_eq!(json_of(&cluster, &["status"])["leaders"], gathered);

    json_of(&cluster, &["transfer", "1", if gathered_on == "Server0" { "Server1" } else { "Server0" }]);
    wait_for_nodes(2);
    assert_eq!(json_of(&cluster, &["cluster", "leaders", "spread"])["keyspaces"][0]["leaders"], "spread");
    wait_for_nodes(3);
    assert_eq!(json_of(&cluster, &["cluster", "leaders", "auto"]), gathered);
    wait_for_nodes(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_redis_database_has_one_shard_and_grows() {
    let (folder, cluster) = start(&["--redis", "127.0.0.1:0"]);
    assert_eq!(execute(&mut Redis::connect(&cluster), "SET a 1"), "OK");
    let backup = folder.path().join("backup").display().to_string();
    json_of(&cluster, &["backup", &backup]);
    json_of(&cluster, &["restore", &backup, "--only", "default", "--into", "db1"]);
    assert_eq!(leaders(&cluster, "db1").await.len(), 1);
    assert_eq!(cluster.client().await.loads().await.unwrap().auto.len(), 2);
}

/// Runs pipelines that increment counters of several shards and write the same number to several keys. Returns how many.
fn run_pipelines(cluster: &Cluster, client: usize, stop: &AtomicBool) -> usize {
    let mut redis = Redis::connect(cluster);
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        count += 1;
        let (keys, value) = (["a", "b", "c", "d"].map(|name| format!("{name}{client}")), count.to_string());
        keys.iter().for_each(|key| redis.send(&["INCR", key]));
        redis.send(&["MSET", &format!("x{client}"), &value, &format!("y{client}"), &value]);
        redis.send(&["MGET", &format!("x{client}"), &format!("y{client}")]);
        keys.iter().for_each(|_| assert_eq!(redis.read_reply(), value));
        assert_eq!([redis.read_reply(), redis.read_reply()], ["OK".to_owned(), format!("[{value:?} {value:?}]")]);
    }
    count
}

#[test]
#[ignore = "step processes: takes long, because the controller checks sizes every ten seconds"]
fn redis_database_is_split_without_a_failed_command() {
    let (_folder, cluster) = start(&["--redis", "127.0.0.1:0", "--shard-bytes", "1MiB"]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let shards = |keyspace| runtime.block_on(leaders(&cluster, keyspace)).len();
    let mut redis = Redis::connect(&cluster);
    for line in ["SELECT 1", "SET a 1", "SELECT 0"] {
        assert_eq!(execute(&mut redis, line), "OK");
    }
    assert_eq!([shards("default"), shards("db1")], [1, 1]);
    let loads = runtime.block_on(async { cluster.client().await.loads().await.unwrap() });
    assert_eq!(loads.auto.len(), 2);

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (cluster, stop) = (&cluster, &stop);
        let guard = StopOnDrop(stop);
        let clients: Vec<_> = (0..12).map(|client| scope.spawn(move || run_pipelines(cluster, client, stop))).collect();
        (0..5).for_each(|number| drop(execute(&mut redis, &format!("SETRANGE large{number} 1000000 x"))));
        wait_for_blocking("the database is split", || shards("default"), |count| *count >= 8);
        // From now on the pipelines share two-phase commits.
        let mut counter = || execute(&mut redis, "INCRBY a0 0").parse::<usize>().unwrap();
        let at_split = counter();
        wait_for_blocking("the clients continue", counter, |count| *count > at_split + 100);
        drop(guard);
        for (client, thread) in clients.into_iter().enumerate() {
            let count = thread.join().unwrap();
            assert_eq!(execute(&mut redis, &format!("GET d{client}")), format!("\"{count}\""));
        }
    });
}
