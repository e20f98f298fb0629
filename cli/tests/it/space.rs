//! Idle nodes return the space of deleted rows and of their log.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::run_json;
use crate::binaries::binary_with_hooks;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use shkv_client::{Client, NodeStatus, ReplicaStatus};
use shkv_proto::ShardId;
use shkv_tests::{Cluster, Frozen, node_statuses, wait_for_within, wait_until_converged};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

const VALUE_BYTES: usize = 100_000;
const SEGMENT_BYTES: u64 = 1 << 20;
const RETURNED_WITHIN: Duration = Duration::from_secs(150);

/// Returns bytes that cannot be compressed.
pub(crate) fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    SmallRng::seed_from_u64(seed).fill(&mut bytes[..]);
    bytes
}

fn start(flags: &[&str]) -> (tempfile::TempDir, Cluster) {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_with_short_idle_times(binary_with_hooks(), data.path(), flags);
    (data, cluster)
}

fn value(number: u64) -> Vec<u8> {
    random_bytes(number, VALUE_BYTES)
}

async fn put_rows(client: &Client, count: u64) {
    for number in 0..count {
        client.put(format!("{number:03}"), value(number)).await.unwrap();
    }
}

/// Omits the margin, which has no data.
fn disk_bytes(path: &Path) -> u64 {
    if path.ends_with("margin") {
        return 0;
    }
    let Ok(entries) = path.read_dir() else { return path.metadata().map_or(0, |file| file.blocks() * 512) };
    entries.map(|entry| disk_bytes(&entry.unwrap().path())).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_shrinks_after_deletes() {
    let (data, cluster) =
        start(&["--nodes", "1", "--replicas", "1", "--table-bytes", "4MiB", "--log-segment-bytes", "1MiB"]);
    let client = cluster.client().await;
    put_rows(&client, 400).await;
    let node = async || run_json(&cluster, &["nodes"])["nodes"][0].clone();
    // The report is that of the last heartbeat, which may precede the last puts.
    let is_stored = |node: &serde_json::Value| {
        node["rows"].as_u64() >= Some(300) && node["rows_disk_bytes"].as_u64() > Some(30 << 20)
    };
    let full = wait_for_within(RETURNED_WITHIN, "the rows are on disk", node, is_stored).await;
    assert!(full["returnable_bytes"] == 0, "{full}");

    run_json(&cluster, &["del", "--start", "004"]);
    let directory = async || disk_bytes(data.path());
    wait_for_within(RETURNED_WITHIN, "the space is returned", directory, |bytes| *bytes < 8 << 20).await;
    for number in 0..5 {
        let row = client.get(format!("{number:03}")).await.unwrap();
        assert!(row.map(|row| row.value.to_vec()) == (number < 4).then(|| value(number)), "row {number}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_shrinks_after_small_overwrites() {
    let (data, mut cluster) = start(&["--nodes", "1", "--replicas", "1", "--log-segment-bytes", "1MiB"]);
    put_rows(&cluster.client().await, 300).await;
    cluster.terminate(); // flushes
    cluster.restart();
    let client = cluster.client().await;
    let is_trimmed = |nodes: &Vec<NodeStatus>| nodes[0].log_bytes <= 2 * SEGMENT_BYTES;
    wait_for_within(RETURNED_WITHIN, "the log is trimmed", async || node_statuses(&client).await, is_trimmed).await;
    for number in 0..300 {
        client.put(format!("{number:03}"), "tiny").await.unwrap();
    }
    let directory = async || disk_bytes(data.path());
    wait_for_within(RETURNED_WITHIN, "the space is returned", directory, |bytes| *bytes < 8 << 20).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_leader_keeps_the_log_that_a_follower_needs() {
    let (_data, cluster) =
        start(&["--spawn", "process", "--shards", "1", "--log-segment-bytes", "1MiB", "--replace-after", "1h"]);
    let client = cluster.client().await;
    let nodes = wait_until_converged(&client).await;
    let behind = nodes.iter().find(|node| node.replicas.iter().all(|replica| !replica.leads)).unwrap();
    let frozen = Frozen::new(&[behind.process]);
    put_rows(&client, 200).await;

    // The rows fit into the memtable. So the leader flushes them only when it is idle, and then trims its log.
    let has_flushed = |replica: &ReplicaStatus| replica.leads && replica.shard == ShardId(1) && replica.flushed >= 200;
    let is_flushed = async || {
        let nodes = client.status().await.unwrap().nodes.into_iter().filter_map(|(_, node)| node.ok());
        nodes.flat_map(|node| node.replicas).any(|replica| has_flushed(&replica))
    };
    wait_for_within(RETURNED_WITHIN, "the leader flushes", is_flushed, |is_flushed| *is_flushed).await;
    drop(frozen);
    let nodes = wait_until_converged(&client).await;
    assert!(nodes.iter().flat_map(|node| &node.replicas).all(|replica| replica.snapshots_installed == 0), "{nodes:?}");
    let is_trimmed = |node: &NodeStatus| node.log_bytes <= 2 * SEGMENT_BYTES;
    let all = async || node_statuses(&client).await;
    wait_for_within(RETURNED_WITHIN, "all logs are trimmed", all, |nodes| nodes.iter().all(is_trimmed)).await;
}
