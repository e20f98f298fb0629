//! Failures of several machines at the same time, as listed in `docs/operate/failures.md`.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::binaries::binary;
use shkv_client::{Client, StatusDone};
use shkv_proto::map::NodeState;
use shkv_tests::load::Load;
use shkv_tests::{Server, connect, free_addr, is_fully_replicated, signal, wait_for_status};
use std::collections::BTreeSet;
use std::process::Command;

/// Nodes that join a cluster, each with its own directory and failure domain.
struct Nodes {
    data: tempfile::TempDir,
    balancer: String,
}

impl Nodes {
    fn start(&self, name: &str, domain: &str) -> Result<Server, String> {
        let folder = self.data.path().join(name);
        let line = ["node", "--listen", "127.0.0.1:0", "--name", name, "--join", &self.balancer, "--domain", domain];
        Server::try_start(binary(), &[&line[..], &["--data", folder.to_str().unwrap()]].concat())
    }

    fn balancer(&self, nodes: usize, replace_after: &str) -> Server {
        let expect = nodes.to_string();
        let line = ["balancer", "--bootstrap", "--expect", &expect, "--shards", "4", "--listen", &self.balancer];
        Server::start(binary(), &[&line[..], &["--replace-after", replace_after]].concat())
    }

    /// Returns the exit code and all output of a command.
    fn run(&self, args: &[&str]) -> (i32, String) {
        let output = Command::new(binary()).env("SHKV_ADDR", &self.balancer).args(args).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }
}

fn new() -> Nodes {
    Nodes { data: tempfile::tempdir().unwrap(), balancer: free_addr() }
}

/// Returns whether all replicas of each shard are in different failure domains. The first nodes of a cluster have no domain in the map
/// until they have registered.
fn is_spread_over_domains(status: &StatusDone) -> bool {
    let map = status.map.as_ref().unwrap();
    map.nodes.iter().all(|node| !node.domain.is_empty())
        && map.shards.iter().all(|shard| {
            let domains = shard.replicas.iter().map(|replica| &map.node(replica.node).unwrap().domain);
            domains.collect::<BTreeSet<_>>().len() == shard.replicas.len()
        })
}

async fn wait_until_replicated(client: &Client, nodes: usize) -> StatusDone {
    let all = |status: &StatusDone| {
        let nodes_up = status.map.as_ref().unwrap().nodes.iter().filter(|node| node.state == NodeState::Up);
        nodes_up.count() == nodes && is_fully_replicated(status, 3)
    };
    wait_for_status(client, all).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_survive_loss_of_a_rack() {
    let nodes = new();
    let racks = [("a1", "a"), ("a2", "a"), ("b1", "b"), ("b2", "b"), ("c1", "c"), ("c2", "c")];
    let mut servers: Vec<Server> = racks.iter().map(|(name, rack)| nodes.start(name, rack).unwrap()).collect();
    let _balancer = nodes.balancer(racks.len(), "5s");
    let client = connect(std::slice::from_ref(&nodes.balancer)).await;
    wait_for_status(&client, |status| is_fully_replicated(status, 3) && is_spread_over_domains(status)).await;
    let load = Load::start(&client, "row", 4);
    load.progress(200).await;

    let lost: Vec<Server> = servers.drain(..2).collect();
    lost.iter().for_each(|server| signal(server.pid(), "KILL"));
    load.progress(200).await;
    // No provisioner starts nodes here, so the replicas move to the other racks.
    let has_left = |status: &StatusDone| {
        let map = status.map.as_ref().unwrap();
        let replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
        replicas.map(|replica| &map.node(replica.node).unwrap().domain).all(|domain| domain != "a")
    };
    wait_for_status(&client, |status| is_fully_replicated(status, 3) && has_left(status)).await;
    drop(lost);

    // The rack returns: one machine with its old disk, and one with an empty disk.
    std::fs::remove_dir_all(nodes.data.path().join("a1")).unwrap();
    servers.extend(racks[..2].iter().map(|(name, rack)| nodes.start(name, rack).unwrap()));
    wait_for_status(&client, |status| is_fully_replicated(status, 3) && is_spread_over_domains(status)).await;
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:?}", report.failed);
    report.check(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_work_without_balancers() {
    let nodes = new();
    let mut servers: Vec<Server> = ["a", "b", "c"].map(|name| nodes.start(name, "").unwrap()).into();
    let balancer = nodes.balancer(3, "1h");
    let client = connect(std::slice::from_ref(&nodes.balancer)).await;
    wait_until_replicated(&client, 3).await;
    let load = Load::start(&client, "row", 4);
    load.progress(100).await;
    balancer.kill();
    load.progress(500).await;
    let _balancer = nodes.balancer(3, "1h");
    wait_until_replicated(&client, 3).await;
    let report = load.stop().await;
    assert!(report.failed.is_empty() && report.unknown.is_empty(), "{:?} {:?}", report.failed, report.unknown);

    servers.drain(1..).for_each(Server::kill);
    let (code, output) = nodes.run(&["put", "late", "1", "--timeout", "2s"]);
    assert!(code != 0, "one of three nodes has accepted a write: {output}");
    let (code, output) = nodes.run(&["status", "--check"]);
    assert!(code == 3 && output.contains("! "), "{code}: {output}");
    // One node that returns with its disk is enough for a quorum.
    let _again = nodes.start("b", "").unwrap();
    wait_for_status(&client, |status| {
        let statuses = status.nodes.iter().filter_map(|(_, node)| node.as_ref().ok());
        let leads = statuses.flat_map(|node| &node.replicas).filter(|replica| replica.leads).count();
        leads == status.map.as_ref().unwrap().shards.len()
    })
    .await;
    report.check(&client).await;
    client.put("late", "2").await.unwrap();
}
