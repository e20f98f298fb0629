//! FLUSHDB of a large database, for clients that wait, watch, subscribe or cache.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use super::backup::run_json;
use super::redis_channels::Redis;
use super::redis_swap::start;
use crate::binaries::binary;
use crate::space::random_bytes;
use shkv_client::Client;
use shkv_proto::ShardId;
use shkv_tests::{Cluster, wait_for, wait_until_blocking};

async fn shards(client: &Client) -> Vec<ShardId> {
    let map = client.newest_map().await.unwrap();
    map.shards_of(map.keyspace("default").unwrap().id).map(|shard| shard.id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_continue_after_a_large_database_is_emptied() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = start(folder.path());
    let client = cluster.client().await;
    for part in 0..11 {
        (0..5_000).fold(client.batch(), |batch, n| batch.put(format!("{part}/{n}"), "1")).await.unwrap();
    }
    let [mut redis, mut subscriber, mut blocked, mut watching, mut caching] =
        [(); 5].map(|()| Redis::connect(cluster.ready()));
    redis.check("SET name old => OK\n CONFIG SET notify-keyspace-events Kg$ => OK");
    subscriber.check("SUBSCRIBE __keyspace@0__:name => [subscribe __keyspace@0__:name 1]");
    watching.check("WATCH name => OK\n MULTI => OK\n SET name stale => QUEUED");
    caching.command("HELLO 3");
    caching.check("CLIENT TRACKING ON => OK\n GET name => old");
    blocked.send("BLPOP jobs 0");
    wait_until_blocking("a client blocks", || redis.command("INFO clients").contains("blocked_clients:1"));

    let before = shards(&client).await;
    redis.check("FLUSHDB ASYNC => OK");
    assert!(client.reshards().await.unwrap().is_empty(), "a restore can follow");
    redis.check("DBSIZE => 0\n SET name new => OK\n RPUSH jobs first => 1");
    let after = shards(&client).await;
    assert!(after.len() == before.len() && after.iter().all(|shard| !before.contains(shard)), "{after:?}");
    subscriber.check("=> [message __keyspace@0__:name del]\n => [message __keyspace@0__:name set]");
    blocked.check("=> [jobs first]");
    watching.check("EXEC => -1");
    assert!(caching.read().starts_with(">[invalidate"));
    assert_eq!(client.get("name").await.unwrap().unwrap().value, "new");

    redis.check("FLUSHDB => OK\n DBSIZE => 0");
    assert_eq!(shards(&client).await, after, "a small database keeps its shards");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_counts_an_emptied_database_as_space_to_return() {
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--nodes", "1", "--redis", "127.0.0.1:0", "--table-bytes", "1MiB"];
    let cluster = Cluster::start(binary(), folder.path(), &flags);
    let client = cluster.client().await;
    for part in 0..11 {
        let rows = (part * 5_000..).take(5_000).map(|number| (number.to_string(), random_bytes(number, 100)));
        rows.fold(client.batch(), |batch, (key, value)| batch.put(key, value)).await.unwrap();
    }
    let before = shards(&client).await;
    Redis::connect(cluster.ready()).check("FLUSHDB => OK");
    let returnable = async || run_json(&cluster, &["nodes"])["nodes"][0]["returnable_bytes"].as_u64();
    wait_for("the old rows count", returnable, |bytes| *bytes > Some(3 << 20)).await;
    assert!(client.newest_map().await.unwrap().shard(before[0]).is_some(), "the old shard is still kept");
}
