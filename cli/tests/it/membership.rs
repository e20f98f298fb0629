//! Changes of membership with real processes: nodes and balancers are added, removed, killed and restarted.

#![expect(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test starts, waits and kills, and panics on errors"
)]

use crate::binaries::binary;
use serde_json::Value;
use shkv_client::{Client, ClientConfig, NodeHealth, NodeStatus, StatusDone};
use shkv_proto::map::{NodeState, ShardInfo};
use shkv_proto::{Kind, Map, NodeId};
use shkv_tests::frame_filter::FrameFilter;
use shkv_tests::load::Load;
use shkv_tests::proxy::Proxy;
use shkv_tests::{
    Cluster, Server, captured, connect, free_addr, is_fully_replicated, signal, wait_for, wait_for_blocking,
    wait_for_status, wait_until,
};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A short time until a node is replaced, which keeps tests fast.
const SHORT_REPLACE_AFTER: [&str; 2] = ["--replace-after", "5s"];

/// Runs a command. Returns its standard output, or its standard error if it fails.
fn run(cluster: &Cluster, args: &[&str]) -> Result<String, String> {
    run_at(&cluster.addr(), args)
}

fn run_at(addr: &str, args: &[&str]) -> Result<String, String> {
    let output = Command::new(binary()).env("SHKV_ADDR", addr).args(args).output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

fn shards(status: &StatusDone) -> &[ShardInfo] {
    &status.map.as_ref().unwrap().shards
}

fn member_count(status: &StatusDone) -> usize {
    status.map.as_ref().map_or(0, |map| map.nodes.len())
}

fn live_node_id(status: &StatusDone, name: &str) -> NodeId {
    let map = status.map.as_ref().unwrap();
    map.nodes.iter().find(|node| node.name == name && node.state == NodeState::Up).unwrap().id
}

fn pid_of(status: &StatusDone, id: NodeId) -> u32 {
    status.nodes.iter().find(|(node, _)| *node == id).unwrap().1.as_ref().unwrap().process
}

/// Returns the number of replicas on each node.
fn replica_counts(status: &StatusDone) -> BTreeMap<NodeId, usize> {
    let mut counts: BTreeMap<NodeId, usize> =
        status.map.as_ref().unwrap().nodes.iter().map(|node| (node.id, 0)).collect();
    for replica in shards(status).iter().flat_map(|shard| &shard.replicas) {
        *counts.get_mut(&replica.node).unwrap() += 1;
    }
    counts
}

/// Returns the number of replicas that were created between two statuses.
fn count_new_replicas(before: &StatusDone, after: &StatusDone) -> usize {
    let is_new = |shard: &ShardInfo| {
        let old = shards(before).iter().find(|old| old.id == shard.id).unwrap();
        shard.replicas.iter().filter(|replica| replica.id >= old.next_replica).count()
    };
    shards(after).iter().map(is_new).sum()
}

/// Returns whether the number of replicas on each node differs from the mean by at most 30 %, or by one.
fn is_even(status: &StatusDone) -> bool {
    let counts = replica_counts(status);
    let share = counts.values().sum::<usize>() as f64 / counts.len() as f64;
    counts.values().all(|count| (*count as f64 - share).abs() <= (share * 0.3).max(1.0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_grows_and_shrinks_under_load() {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), &["--spawn", "process", "--shards", "24"]);
    let client = cluster.client().await;
    let load = Load::start(&client, "row", 8);
    load.progress(500).await;
    let three = wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;

    run(&cluster, &["add", "Extra", "--n", "3"]).unwrap();
    let six = wait_for_status(&client, |status| {
        member_count(status) == 6 && is_fully_replicated(status, 3) && is_even(status)
    })
    .await;
    // Of 75 replicas (25 shards with 3 each), half belong on the 3 new nodes.
    let created = count_new_replicas(&three, &six);
    println!("3 -> 6 nodes: {created} of 75 replicas moved, the minimum is 37; {:?}", replica_counts(&six));
    assert!((33..=44).contains(&created), "{created} replicas were created, 37 are enough");
    load.progress(500).await;

    let three_again = ["rm", "Server0", "Server1", "Server2"];
    run(&cluster, &three_again).unwrap();
    let left = wait_for_status(&client, |status| member_count(status) == 3 && is_fully_replicated(status, 3)).await;
    let created = count_new_replicas(&six, &left);
    println!("6 -> 3 nodes: {created} of 75 replicas moved, the minimum is 38; {:?}", replica_counts(&left));
    assert!(created <= 46, "{created} replicas were created, 38 are enough");
    assert!(is_even(&left), "{:?}", replica_counts(&left));
    load.progress(500).await;

    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:?}", report.failed);
    assert!(report.unknown.is_empty(), "{:?}", report.unknown);
    report.check(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_node_never_serves_again() {
    let data = tempfile::tempdir().unwrap();
    let flags = [&["--spawn", "process"][..], &SHORT_REPLACE_AFTER].concat();
    let cluster = Cluster::start(binary(), data.path(), &flags);
    let client = cluster.client().await;
    let load = Load::start(&client, "row", 4);
    load.progress(200).await;
    let before = wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    let lost = live_node_id(&before, "Server1");

    // Kill the node and damage its identity file, so that it cannot restart.
    let (folder, aside) = (data.path().join("Server1"), data.path().join("aside"));
    signal(pid_of(&before, lost), "KILL");
    std::fs::rename(&folder, &aside).unwrap();
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("identity"), b"not an identity").unwrap();
    load.progress(200).await;

    let healed = wait_for_status(&client, |status| {
        is_fully_replicated(status, 3) && status.map.as_ref().unwrap().node(lost).is_none()
    })
    .await;
    assert_eq!(member_count(&healed), 3);
    assert_ne!(live_node_id(&healed, "Server1"), lost, "the replacement must have its own id");
    let gone = &healed.control.as_ref().unwrap().gone;
    assert!(gone.iter().any(|gone| gone.id == lost && gone.reason.contains("replaced")), "{gone:?}");
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:?}", report.failed);
    report.check(&client).await;

    // On its old data, the replaced node refuses to run and says why. It does so again later without a connection to the cluster.
    let output = |flags: &[&str]| {
        let line =
            [&["node", "--name", "Server1", "--listen", "127.0.0.1:0", "--data", aside.to_str().unwrap()], flags];
        let mut server = match Server::try_start(binary(), &line.concat()) {
            Err(error) => return error,
            Ok(server) => server,
        };
        let ended = server.wait();
        assert!(!ended.success());
        server.stderr()
    };
    let error = output(&["--join", &cluster.addr()]);
    assert!(error.contains("replaced"), "{error}");
    let error = output(&[]);
    assert!(error.contains("replaced"), "{error}");

    // With an empty directory it is a new node. It needs another name, because its replacement has the old one.
    std::fs::remove_dir_all(&aside).unwrap();
    let error = output(&["--join", &cluster.addr()]);
    assert!(error.contains("Server1"), "{error}");
    let line = ["node", "--name", "Server1b", "--listen", "127.0.0.1:0", "--join", &cluster.addr(), "--data"];
    let _again = Server::start(binary(), &[&line[..], &[aside.to_str().unwrap()]].concat());
    wait_for_status(&client, |status| member_count(status) == 4 && is_fully_replicated(status, 3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_node_is_not_replaced() {
    let data = tempfile::tempdir().unwrap();
    let flags = [&["--spawn", "process"][..], &SHORT_REPLACE_AFTER].concat();
    let cluster = Cluster::start(binary(), data.path(), &flags);
    let client = cluster.client().await;
    let before = wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    let load = Load::start(&client, "row", 8);
    let slow = pid_of(&before, live_node_id(&before, "Server2"));
    // Longer than the five seconds after which a silent node is down.
    for _ in 0..8 {
        signal(slow, "STOP"); // the node runs only a fifth of the time
        tokio::time::sleep(Duration::from_millis(800)).await;
        signal(slow, "CONT");
        tokio::time::sleep(Duration::from_millis(200)).await;
        let status = client.status().await.unwrap();
        let health = &status.control.as_ref().unwrap().health;
        assert!(health.iter().all(|(_, health)| *health != NodeHealth::Down), "{health:?}");
    }
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:?}", report.failed);
    let after = wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    assert_eq!(count_new_replicas(&before, &after), 0, "replicas were moved");
    report.check(&client).await;
}

/// Sequentially starts nodes that join a balancer. The balancer need not be running yet.
fn start_nodes(data: &Path, join: &str, names: &[&str], more: &[&str]) -> Vec<Server> {
    names.iter().map(|name| start_node(data, join, name, more)).collect()
}

fn start_node(data: &Path, join: &str, name: &str, more: &[&str]) -> Server {
    let folder = data.join(name);
    let line = ["node", "--listen", "127.0.0.1:0", "--name", name, "--data", folder.to_str().unwrap(), "--join", join];
    Server::start(binary(), &[&line[..], more].concat())
}

/// Starts nodes and a balancer that forms a cluster of them. Returns the balancer's address, the balancer and the nodes.
fn start_balancer_and_nodes(data: &Path, names: &[&str], more: &[&str]) -> (String, Server, Vec<Server>) {
    let addr = free_addr();
    let nodes = start_nodes(data, &addr, names, &[]);
    let expect = names.len().to_string();
    let line = ["balancer", "--bootstrap", "--expect", &expect, "--listen", &addr];
    let balancer = Server::start(binary(), &[&line[..], more].concat());
    (addr, balancer, nodes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_node_takes_its_share() {
    let data = tempfile::tempdir().unwrap();
    let (addr, _balancer, members) = start_balancer_and_nodes(data.path(), &["a", "b", "c"], &[]);
    let client = connect(std::slice::from_ref(&addr)).await;
    let before = wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    let _d = start_node(data.path(), &addr, "d", &["--domain", "rack2", "--capacity", "100"]);
    let after = wait_for_status(&client, |status| {
        member_count(status) == 4 && is_fully_replicated(status, 3) && is_even(status)
    })
    .await;
    let created = count_new_replicas(&before, &after);
    assert_eq!(created, replica_counts(&after)[&live_node_id(&after, "d")], "only the new node may get new replicas");

    let refused = |name: &str, more: &[&str]| {
        let folder = data.path().join(format!("refused{}", more.join("")).replace(['-', ':'], ""));
        let line = ["node", "--listen", "127.0.0.1:0", "--name", name, "--data", folder.to_str().unwrap()];
        let mut server = match Server::try_start(binary(), &[&line[..], more].concat()) {
            Err(error) => return error,
            Ok(server) => server,
        };
        assert!(!server.wait().success());
        server.stderr()
    };
    let name_taken = refused("a", &["--join", &addr]);
    assert!(name_taken.contains("\"a\"") || name_taken.contains("named a"), "{name_taken}");
    let unused_addr = free_addr();
    let unreachable = refused("e", &["--join", &addr, "--advertise", &unused_addr]);
    assert!(unreachable.contains(&unused_addr), "{unreachable}");
    let taken = refused("e", &["--join", &addr, "--advertise", &members[0].addr()]);
    assert!(taken.contains(&members[0].addr()), "{taken}");

    // A node that belongs to another cluster is refused.
    let other = tempfile::tempdir().unwrap();
    let (_, balancer, nodes) = start_balancer_and_nodes(other.path(), &["x"], &["--replicas", "1"]);
    drop(nodes);
    drop(balancer);
    let line = ["node", "--listen", "127.0.0.1:0", "--name", "x", "--join", &addr, "--data"];
    let folder = other.path().join("x");
    let mut foreign_node = Server::start(binary(), &[&line[..], &[folder.to_str().unwrap()]].concat());
    assert!(!foreign_node.wait().success());
    assert!(foreign_node.stderr().contains("cluster"), "{}", foreign_node.stderr());
    assert_eq!(member_count(&client.status().await.unwrap()), 4, "refused nodes must not become members");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_admin_command_changes_nothing() {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), &[]);
    let client = cluster.client().await;
    // Wait for the last change of the map after the start, in which the controller records the instances of the first nodes.
    let is_settled = |map: &Map| map.nodes.iter().all(|node| !node.instance.is_empty());
    let before = wait_for_status(&client, |status| {
        is_fully_replicated(status, 3) && status.map.as_ref().is_some_and(is_settled)
    })
    .await;
    let refused = [
        (&["add", "Server0"][..], "Server0"),
        (&["add", "twice", "twice"], "twice"),
        (&["add", "no/name"], "no/name"),
        (&["add", "one", "two", "--n", "1"], "2"),
        (&["rm", "nobody"], "nobody"),
        (&["rm", "--n", "4"], "4"),
        (&["rm", "--n", "3"], "last"),
        (&["rm", "Server0"], "--fewer-copies"),
        (&["rm", "--n", "2"], "only 1 of 3 copies"),
        (&["drain", "nobody"], "nobody"),
        (&["transfer", "1", "nobody"], "nobody"),
        (&["transfer", "99", "Server0"], "99"),
    ];
    for (line, named) in refused {
        let error = run(&cluster, line).unwrap_err();
        assert!(error.contains(named), "{line:?}: {error}");
        let mut as_json = line.to_vec();
        as_json.extend(["--output", "json"]);
        let output: Value = serde_json::from_str(&run(&cluster, &as_json).unwrap_err()).unwrap();
        assert!(output["error"]["text"].as_str().unwrap().contains(named), "{output}");
    }
    let after = client.status().await.unwrap();
    assert_eq!(after.map.as_ref().unwrap().epoch, before.map.as_ref().unwrap().epoch, "the map must not change");

    // Valid commands are executed.
    let shard = shards(&before).last().unwrap();
    for replica in &shard.replicas {
        let name = &before.map.as_ref().unwrap().node(replica.node).unwrap().name;
        run(&cluster, &["transfer", &shard.id.to_string(), name]).unwrap();
    }
    let kept_copies = run(&cluster, &["drain", "Server1"]).unwrap();
    assert!(
        kept_copies.contains("leads nothing now and can be stopped") && kept_copies.contains("keeps its"),
        "{kept_copies}"
    );
    run(&cluster, &["drain", "Server1", "--undo"]).unwrap();
    run(&cluster, &["add", "Spare"]).unwrap();
    run(&cluster, &["drain", "Server1"]).unwrap();
    let status = client.status().await.unwrap();
    assert_eq!(
        replica_counts(&status)[&status.map.as_ref().unwrap().nodes.iter().find(|n| n.name == "Server1").unwrap().id],
        0
    );
    run(&cluster, &["drain", "Server1", "--undo"]).unwrap();
    let status: Value = serde_json::from_str(&run(&cluster, &["nodes", "--output", "json"]).unwrap()).unwrap();
    assert_eq!(status["nodes"].as_array().unwrap().len(), 4);
    let removing = run(&cluster, &["rm", "Server0", "Server1", "--fewer-copies", "--wait", "0s"]).unwrap();
    assert!(removing.starts_with("removing "), "the nodes still have data: {removing}");
    wait_for_status(&client, |status| member_count(status) == 2 && is_fully_replicated(status, 2)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_warns_if_a_majority_needs_the_node() {
    let data = tempfile::tempdir().unwrap();
    let (addr, _balancer, mut nodes) = start_balancer_and_nodes(data.path(), &["a", "b", "c"], &["--shards", "1"]);
    let client = connect(std::slice::from_ref(&addr)).await;
    wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    drop(nodes.pop());
    let is_down = |(_, health): &(NodeId, NodeHealth)| *health == NodeHealth::Down;
    wait_for_status(&client, |status| status.control.as_ref().unwrap().health.iter().any(is_down)).await;

    let output = Command::new(binary()).env("SHKV_ADDR", &addr).args(["drain", "a"]).output().unwrap();
    let [result, warning] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    assert!(output.status.success() && warning.contains("do not stop a: shard"), "{warning}");
    assert!(result.starts_with("a leads nothing now; it keeps"), "{result}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_survives_killed_balancer() {
    let data = tempfile::tempdir().unwrap();
    let addr = free_addr();
    let filter = FrameFilter::default();
    let mut nodes = Vec::new();
    for name in ["a", "b", "c", "d"] {
        let listen = free_addr();
        let proxy = filter.start_proxy(listen.clone()).await;
        let line = ["node", "--listen", &listen, "--advertise", &proxy, "--name", name, "--join", &addr, "--data"];
        nodes.push(Server::start(binary(), &[&line[..], &[data.path().join(name).to_str().unwrap()]].concat()));
    }
    let first =
        Server::start(binary(), &["balancer", "--bootstrap", "--expect", "4", "--shards", "16", "--listen", &addr]);
    let second = Server::start(binary(), &["balancer", "--nodes", &addr, "--listen", "127.0.0.1:0"]);
    let client = connect(&[second.addr()]).await;
    wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    let load = Load::start(&client, "row", 4);
    load.progress(100).await;
    let controlled = wait_for_status(&client, |status| status.control.as_ref().unwrap().controller.is_some()).await;
    let holder = controlled.control.unwrap().controller.unwrap();
    assert_eq!(holder.addr, addr, "the first balancer must be the controller");

    // The moves are in the map, and cannot end while the nodes do not learn of their new replicas.
    filter.discard(Some(Kind::CreateReplica));
    let drain = ["drain", "a", "--wait", "1ns"];
    let output = Command::new(binary()).env("SHKV_ADDR", &addr).args(drain).output().unwrap();
    assert_eq!(output.status.code(), Some(4), "a drain that is still running must have an unknown outcome");
    wait_until("a replica was requested", async || filter.has_discarded()).await;
    wait_for_status(&client, |status| shards(status).iter().any(|shard| shard.replicas.len() > 3)).await;
    first.kill();
    filter.discard(None);
    let killed = Instant::now();
    let taken = wait_for_status(&client, |status| {
        status
            .control
            .as_ref()
            .and_then(|control| control.controller.as_ref())
            .is_some_and(|now| now.term > holder.term)
    })
    .await;
    println!("the second balancer took over after {:?}", killed.elapsed());
    assert_eq!(taken.control.unwrap().controller.unwrap().addr, second.addr());
    let done = wait_for_status(&client, |status| {
        is_fully_replicated(status, 3) && replica_counts(status).values().filter(|count| **count == 0).count() == 1
    })
    .await;
    assert_eq!(replica_counts(&done)[&node_id(&done, "a")], 0);

    // Without balancers, a client continues with its cached map. A new balancer then carries out further changes.
    second.kill();
    load.progress(300).await;
    let third = Server::start(binary(), &["balancer", "--nodes", &nodes[0].addr(), "--listen", "127.0.0.1:0"]);
    run_at(&third.addr(), &["drain", "a", "--undo"]).unwrap();
    let other = connect(&[third.addr()]).await;
    wait_for_status(&other, |status| is_fully_replicated(status, 3) && is_even(status)).await;
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:?}", report.failed);
    report.check(&other).await;
}

fn node_id(status: &StatusDone, name: &str) -> NodeId {
    status.map.as_ref().unwrap().nodes.iter().find(|node| node.name == name).unwrap().id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_node_rejoins() {
    let data = tempfile::tempdir().unwrap();
    let addr = free_addr();
    let proxies = [Proxy::start().await, Proxy::start().await, Proxy::start().await, Proxy::start().await];
    let mut members = Vec::new();
    for (proxy, name) in proxies.iter().zip(["a", "b", "c", "d"]) {
        let listen = free_addr();
        proxy.set_target(&listen);
        let folder = data.path().join(name);
        let line =
            ["node", "--listen", &listen, "--advertise", proxy.addr(), "--name", name, "--join", &addr, "--data"];
        members.push(Server::start(binary(), &[&line[..], &[folder.to_str().unwrap()]].concat()));
    }
    let line = ["balancer", "--bootstrap", "--expect", "4", "--listen", &addr];
    let _balancer = Server::start(binary(), &[&line[..], &SHORT_REPLACE_AFTER].concat());
    let config = ClientConfig { deadline: Duration::from_secs(10), ..ClientConfig::default() };
    let client = Client::connect_with([addr.clone()], config).await.unwrap();
    let before = wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    let load = Load::start(&client, "row", 4);
    load.progress(200).await;

    proxies[0].disconnect();
    load.progress(200).await;
    let cut = node_id(&before, "a");
    let without =
        wait_for_status(&client, |status| is_fully_replicated(status, 3) && replica_counts(status)[&cut] == 0).await;
    assert_eq!(member_count(&without), 4, "without a provisioner, an unreachable node stays a member");
    load.progress(200).await;
    proxies[0].reconnect();
    let healed = wait_for_status(&client, |status| is_fully_replicated(status, 3) && is_even(status)).await;
    assert!(replica_counts(&healed)[&cut] > 0, "the reconnected node must get replicas again");
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:?}", report.failed);
    report.check(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_of_equal_members_survives_any_loss() {
    let data = tempfile::tempdir().unwrap();
    let addrs: Vec<String> = (0..3).map(|_| free_addr()).collect();
    let member = |number: usize, first: bool| {
        let (name, folder) = (format!("m{number}"), data.path().join(format!("m{number}")));
        let others: Vec<&str> = (0..3).filter(|other| *other != number).map(|other| addrs[other].as_str()).collect();
        let joining = others.join(",");
        let mut line = vec!["serve", "--name", &name, "--data", folder.to_str().unwrap(), "--listen", &addrs[number]];
        line.extend(["--node-listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--shards", "4"]);
        if first {
            line.push("--bootstrap");
        } else {
            line.extend(["--join", &joining]);
        }
        Server::start(binary(), &line)
    };
    let first = member(0, true);
    let client = connect(&addrs).await;
    wait_for_status(&client, |status| is_fully_replicated(status, 1)).await;
    let load = Load::start(&client, "row", 4);
    load.progress(100).await;
    let (_second, _third) = (member(1, false), member(2, false));
    wait_for_status(&client, |status| member_count(status) == 3 && is_fully_replicated(status, 3)).await;
    load.progress(100).await;
    first.kill();
    load.progress(200).await;
    let _first_again = member(0, false);
    wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:?}", report.failed);
    report.check(&client).await;
}

/// Three simulated machines, created by `tests/machines`.
pub(crate) struct Machines {
    child: Child,
    processes: Vec<String>,
    flags: &'static [&'static str],
}

impl Machines {
    /// Panics if this user cannot create network namespaces.
    pub(crate) fn start(folder: &Path) -> Self {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/machines");
        for flags in [&[][..], &["--user", "--map-root-user"]] {
            let folder = tempfile::tempdir_in(folder).unwrap().keep();
            let mut command = Command::new("unshare");
            command.args(["--net", "--mount"]).args(flags).arg(&script).arg(folder);
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(captured());
            let mut child = command.spawn().expect("`unshare` is installed");
            let lines = BufReader::new(child.stdout.take().unwrap()).lines();
            let processes: Vec<String> = lines.take(3).map(Result::unwrap).collect();
            let enter: &[&str] = if flags.is_empty() { &[] } else { &["--user", "--preserve-credentials"] };
            let machines = Self { child, processes, flags: enter };
            if machines.processes.len() == 3 {
                return machines;
            }
        }
        panic!(
            "cannot create network namespaces: this test needs root or user namespaces, and `ip` from `tests/tools`"
        );
    }

    /// Returns the arguments of `nsenter` that run a shell command on a machine.
    fn nsenter_args<'a>(&'a self, machine: usize, line: &'a str) -> Vec<&'a str> {
        let namespaces = ["--target", &self.processes[machine], "--net", "--mount", "--uts"];
        [&namespaces[..], self.flags, &["sh", "-c", line, "sh"]].concat()
    }

    /// Starts a server on a machine with a shell command, which must pass `"$@"` on to the server.
    pub(crate) fn serve(&self, machine: usize, line: &str) -> Server {
        Server::try_start_with(Path::new("nsenter"), &self.nsenter_args(machine, line), &[("PATH", &path())]).unwrap()
    }

    /// Runs a shell command on a machine. Returns its output, or its standard error if it fails.
    pub(crate) fn run(&self, machine: usize, line: &str) -> Result<String, String> {
        let output =
            Command::new("nsenter").env("PATH", path()).args(self.nsenter_args(machine, line)).output().unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    /// Returns a shell command that runs on the bridge between the machines, at the address 10.77.0.9.
    pub(crate) fn outside(&self, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.child.id().to_string(), "--net", "--mount"]).args(self.flags);
        command.args(["sh", "-c", line]);
        command
    }

    /// Waits until the cluster has three members and three replicas of each shard.
    fn wait_until_replicated(&self, machine: usize) {
        let read = || {
            let output = self.run(machine, "exec shkv --addr $(hostname):7400 status --output json");
            output.map(|text| serde_json::from_str::<Value>(&text).unwrap())
        };
        let is_complete = |status: &Value| {
            let all = |what: &str| status[what].as_array().unwrap().clone();
            let is_fully_replicated = |shard: &Value| shard["replicas"].as_array().unwrap().len() == 3;
            let up = all("nodes").iter().filter(|node| node["state"] == "up" && node["up"] == true).count();
            (up, all("nodes").len(), all("moves").len()) == (3, 3, 0) && all("shards").iter().all(is_fully_replicated)
        };
        wait_for_blocking("the machines are one cluster", read, |status| status.as_ref().is_ok_and(is_complete))
            .unwrap();
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        drop(self.child.stdin.take()); // the script ends at the end of its input
        let _ = self.child.wait();
    }
}

/// Returns a `PATH` that starts with the directory of the tested binary.
fn path() -> String {
    format!("{}:{}", binary().parent().unwrap().display(), std::env::var("PATH").unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "step manual: needs root, for network namespaces"]
async fn same_command_starts_every_member() {
    let folder = tempfile::tempdir().unwrap();
    let machines = Machines::start(folder.path());
    let page = include_str!("../../../docs/operate/machines.md");
    let line = page.lines().find(|line| line.starts_with("shkv serve --bootstrap-all --join a:7400")).unwrap();
    let enter = format!("cd {}", folder.path().display());
    machines.run(0, &format!("{enter} && shkv secret > cluster.secret")).unwrap();
    let refused = machines.run(0, &line.replace(" --secret-file cluster.secret", "")).unwrap_err();
    assert!(refused.contains("SHKV_OPEN=true"), "{refused}");
    // The clients of this test have no token, and the default of `--replace-after` is long enough for a reboot.
    let line = format!("{enter} && exec {line} --also-open --replace-after 5s \"$@\"");
    let start = |machine: usize| machines.serve(machine, &line);
    // A member is ready only when it has joined the cluster, which needs the others, so start all of them concurrently.
    let mut members: Vec<Server> = std::thread::scope(|scope| {
        let starting: Vec<_> = (0..3).map(|machine| scope.spawn(move || start(machine))).collect();
        starting.into_iter().map(|member| member.join().unwrap()).collect()
    });
    machines.wait_until_replicated(1);
    machines.run(0, "exec shkv --addr a:7400 put precious data").unwrap();
    assert_eq!(machines.run(1, "exec shkv --addr b:7400 get precious").unwrap().trim(), "data");

    assert!(machines.run(1, "exec curl -sSf http://a:8080/metrics").unwrap().contains("shkv_balancer_controls"));

    // The first machine restarts with an empty disk. It must not create a second cluster.
    members.remove(0).kill();
    machines.run(0, "rm -r /var/lib/shkv").unwrap();
    let restarted = start(0);
    assert_eq!(machines.run(0, "exec shkv --addr a:7400 get precious").unwrap().trim(), "data");
    machines.wait_until_replicated(0);
    let is_logged = |log: &String| log.contains("a node does not answer: it counts as down");
    wait_for("b logs that a is down", async || members[0].stderr(), is_logged).await;

    // The first machine loses its disk again, and starts without a network. If it lists no others, its member
    // creates a second cluster, and exits when it detects the original one.
    restarted.kill();
    machines.run(0, "rm -r /var/lib/shkv && ip link set net down").unwrap();
    let mut alone = machines.serve(0, &line.replace("--join a:7400,b:7400,c:7400", ""));
    machines.run(0, "ip link set net up").unwrap();
    assert!(!alone.wait().success());
    assert!(alone.stderr().contains("has made a second cluster"), "{}", alone.stderr());
    machines.run(0, "rm -r /var/lib/shkv").unwrap();
    let _joined = start(0);
    assert_eq!(machines.run(0, "exec shkv --addr a:7400 get precious").unwrap().trim(), "data");
}

/// The simulation `failed_leader_delays_writes_only_briefly` checks how long the writes wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_while_leaders_are_killed() {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), &["--spawn", "process", "--shards", "2"]);
    let client = cluster.client().await;
    let load = Load::start(&client, "row", 4);
    wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
    for _ in 0..4 {
        // Shard 1 has half of the rows.
        let leads = |node: &&NodeStatus| node.replicas.iter().any(|replica| replica.shard.0 == 1 && replica.leads);
        let nodes = shkv_tests::wait_for_nodes(&client, |nodes| nodes.iter().any(|node| leads(&node))).await;
        let leader = nodes.iter().find(leads).unwrap();
        signal(leader.process, "KILL");
        load.progress(50).await;
        wait_for_status(&client, |status| {
            is_fully_replicated(status, 3) && pid_of(status, leader.id) != leader.process
        })
        .await;
    }
    let report = load.stop().await;
    println!("longest time without an acknowledgement: {:?}", report.longest_gap);
    assert!(report.failed.is_empty(), "{:?}", report.failed);
    assert!(report.unknown.is_empty(), "{:?}", report.unknown);
    report.check(&client).await;
}
