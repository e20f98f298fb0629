//! Runs many nodes in one process on real disks and sockets. Checks that shards are distributed over all nodes, and
//! that the cluster recovers when a tenth of them crash.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use shkv_client::StatusDone;
use shkv_node::{Node, NodeConfig, Tuning};
use shkv_proto::NodeId;
use shkv_server::{Balancer, BalancerConfig, Bootstrap};
use shkv_tests::{connect, is_fully_replicated, wait_for_status};
use std::collections::BTreeSet;
use std::time::Duration;

/// Returns small budgets, because all nodes share one machine.
fn low_memory_tuning() -> Tuning {
    Tuning { table_bytes: 4 << 20, cache_bytes: 1 << 20, log_segment_bytes: 256 << 10, ..Tuning::default() }
}

fn nodes_with_replicas(status: &StatusDone) -> BTreeSet<NodeId> {
    let shards = &status.map.as_ref().unwrap().shards;
    shards.iter().flat_map(|shard| &shard.replicas).map(|replica| replica.node).collect()
}

/// Returns up to `count` nodes, no two of which have replicas of the same shard. With three replicas, a shard survives the loss of one node,
/// but not of two at the same time.
fn nodes_without_common_shard(status: &StatusDone, count: usize) -> BTreeSet<NodeId> {
    let shards = &status.map.as_ref().unwrap().shards;
    let mut lost = BTreeSet::new();
    for node in nodes_with_replicas(status) {
        let own_shards = shards.iter().filter(|shard| shard.replica_on(node).is_some());
        let is_alone = own_shards.flat_map(|shard| &shard.replicas).all(|replica| !lost.contains(&replica.node));
        if is_alone && lost.len() < count {
            lost.insert(node);
        }
    }
    lost
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn twenty_nodes_recover_from_loss_of_two() {
    check_loss_of_a_tenth(20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "step loads: takes long"]
async fn hundred_nodes_recover_from_loss_of_ten() {
    check_loss_of_a_tenth(100).await;
}

async fn check_loss_of_a_tenth(node_count: usize) {
    shkv_net::platform::raise_open_files_max().unwrap();
    let data = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for number in 0..node_count {
        let name = format!("Server{number}");
        let config = NodeConfig {
            tuning: low_memory_tuning(),
            ..NodeConfig::new(&name, data.path().join(&name), "127.0.0.1:0")
        };
        nodes.push(Node::start(config).await.unwrap());
    }
    let config = BalancerConfig {
        nodes: nodes.iter().map(|node| node.addr().to_string()).collect(),
        bootstrap: Some(Bootstrap { shards: node_count.try_into().unwrap(), replicas: 3 }),
        replace_after: Duration::from_secs(6),
        ..BalancerConfig::new("127.0.0.1:0")
    };
    let balancer = Balancer::start(config).await.unwrap();
    balancer.ready(Duration::from_secs(120)).await.unwrap();
    let client = connect(&[balancer.addr().to_string()]).await;
    let before = wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    assert_eq!(nodes_with_replicas(&before).len(), node_count, "some nodes have no replica");
    for number in 0..5 * node_count {
        client.put(format!("row/{number}"), number.to_string()).await.unwrap();
    }

    let lost = nodes_without_common_shard(&before, node_count / 10);
    assert_eq!(lost.len(), node_count / 10);
    nodes.retain(|node| !lost.contains(&node.id())); // dropped without a graceful stop, as if they had crashed
    wait_for_status(&client, |status| is_fully_replicated(status, 3) && nodes_with_replicas(status).is_disjoint(&lost))
        .await;
    for number in 0..5 * node_count {
        let row = client.get(format!("row/{number}")).await.unwrap().unwrap();
        assert_eq!(row.value, number.to_string().as_bytes());
    }
    balancer.stop().await;
}
