//! What `status` reports on bad days, and remedies that must work on such days: domains, copies of data directories, full disks.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::binaries::binary;
use shkv_client::{Client, Error, RefusalCode, StatusDone};
use shkv_tests::http::Http;
use shkv_tests::{
    Frozen, Server, connect, free_addr, is_fully_replicated, spread_leaders, wait_for_status, wait_until,
};
use std::path::PathBuf;
use std::process::Command;

/// Options with which a node takes any disk for full.
const FULL: [&str; 2] = ["--disk-reserve-bytes", "1000000GiB"];

/// The addresses and directories of a cluster of separate nodes and one balancer.
struct Site {
    data: tempfile::TempDir,
    balancer: String,
    http: String,
}

impl Site {
    fn new() -> Self {
        Self { data: tempfile::tempdir().unwrap(), balancer: free_addr(), http: free_addr() }
    }

    fn folder(&self, name: &str) -> PathBuf {
        self.data.path().join(name)
    }

    fn node_in(&self, folder: &str, name: &str, more: &[&str]) -> Result<Server, String> {
        let folder = self.folder(folder);
        let line = ["node", "--listen", "127.0.0.1:0", "--name", name, "--data", folder.to_str().unwrap()];
        Server::try_start(binary(), &[&line, more].concat())
    }

    /// Starts a node that registers with the balancer.
    fn node(&self, name: &str, more: &[&str]) -> Server {
        self.node_in(name, name, &[&["--join", &self.balancer], more].concat()).unwrap()
    }

    fn balancer(&self, more: &[&str]) -> Server {
        let line = ["balancer", "--bootstrap", "--shards", "6", "--listen", &self.balancer, "--http", &self.http];
        Server::start(binary(), &[&line, more].concat())
    }

    /// Starts the nodes a, b and c and the balancer, and waits until all is well.
    async fn start(&self) -> ([Server; 3], Server, Client) {
        let nodes = ["a", "b", "c"].map(|name| self.node(name, &[]));
        let balancer = self.balancer(&["--expect", "3"]);
        let client = connect(std::slice::from_ref(&self.balancer)).await;
        wait_for_status(&client, |status| is_fully_replicated(status, 3)).await;
        self.wait_until_well();
        (nodes, balancer, client)
    }

    /// Returns the exit code and all output of a command.
    fn run(&self, args: &[&str]) -> (i32, String) {
        let output = Command::new(binary()).env("SHKV_ADDR", &self.balancer).args(args).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    fn wait_until_well(&self) {
        let (code, text) = self.run(&["status", "--wait", "1m"]);
        assert_eq!(code, 0, "{text}");
    }

    fn copy_folder(&self, from: &str, to: &str) {
        assert!(Command::new("cp").arg("-a").args([self.folder(from), self.folder(to)]).status().unwrap().success());
    }
}

async fn wait_for_problem(client: &Client, kind: &str, part: &str) {
    wait_until(&format!("a problem of kind {kind} says {part:?}"), async || {
        let (_, problems) = client.status_and_problems().await.unwrap();
        problems.unwrap().iter().any(|problem| problem.kind == kind && problem.text.contains(part))
    })
    .await;
}

async fn put_to_all_shards(client: &Client) -> Result<(), Error> {
    for key in 0..40 {
        client.put(format!("k{key}"), "v").await?;
    }
    Ok(())
}

/// Returns the number of shards that a node leads; `None` if it does not answer.
fn leads(status: &StatusDone, name: &str) -> Option<usize> {
    let node = status.nodes.iter().filter_map(|(_, node)| node.as_ref().ok()).find(|node| node.name == name)?;
    Some(node.replicas.iter().filter(|replica| replica.leads).count())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn options_of_listed_nodes_reach_the_map() {
    let site = Site::new();
    let addrs: Vec<String> = (0..4).map(|_| free_addr()).collect();
    let start = |number: usize, more: &[&str]| {
        let (name, folder) = (format!("n{number}"), site.folder(&format!("n{number}")));
        let line = ["node", "--listen", &addrs[number], "--name", &name, "--data", folder.to_str().unwrap()];
        Server::start(binary(), &[&line, more].concat())
    };
    let mut nodes: Vec<Server> =
        ["x", "x", "y", "z"].iter().enumerate().map(|(n, rack)| start(n, &["--domain", rack])).collect();
    let _balancer = site.balancer(&["--nodes", &addrs.join(",")]);
    let client = connect(std::slice::from_ref(&site.balancer)).await;
    let map = client.status().await.unwrap().map.unwrap();
    for shard in &map.shards {
        let mut domains: Vec<_> = shard.replicas.iter().map(|it| &map.node(it.node).unwrap().domain).collect();
        domains.sort();
        assert_eq!(domains, ["x", "y", "z"], "the first placement of shard {}", shard.id);
    }
    nodes.remove(0).kill();
    let _moved = start(0, &["--domain", "w", "--capacity", "150"]);
    wait_for_status(&client, |status| {
        status.map.iter().flat_map(|map| &map.nodes).any(|it| it.domain == "w" && it.capacity == 150)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_of_a_running_node_is_refused() {
    let site = Site::new();
    let ([_a, _b, c], _balancer, client) = site.start().await;
    let frozen = Frozen::new(&[c.pid()]);
    site.copy_folder("c", "clone");
    drop(frozen);
    site.wait_until_well();
    // The second one even claims the address of the original.
    for more in [vec![], vec!["--advertise", &c.addr()]] {
        let mut clone = site.node_in("clone", "c", &[&["--join", &site.balancer], &more[..]].concat()).unwrap();
        assert!(!clone.wait().success());
        assert!(clone.stderr().contains("this data directory is a copy"), "{}", clone.stderr());
    }
    let map = client.status().await.unwrap().map.unwrap();
    assert!(map.nodes.iter().any(|node| node.name == "c" && node.addr == c.addr()), "{:?}", map.nodes);
    put_to_all_shards(&client).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_was_reset_is_named_everywhere() {
    let site = Site::new();
    let ([_a, _b, c], _balancer, client) = site.start().await;
    // Only a leader that has received the acknowledgements of c can notice their loss.
    spread_leaders(&client).await;
    let frozen = Frozen::new(&[c.pid()]);
    site.copy_folder("c", "old");
    drop(frozen);
    put_to_all_shards(&client).await.unwrap();
    wait_for_status(&client, |status| {
        let replicas = status.nodes.iter().filter_map(|(_, node)| node.as_ref().ok()).flat_map(|node| &node.replicas);
        let is_acknowledged = |leader: &&shkv_client::ReplicaStatus| {
            leader.group.iter().flat_map(|group| &group.matched).all(|(_, index)| *index == leader.log_last)
        };
        let leaders = replicas.filter(|replica| replica.leads && replica.shard.0 != 0).filter(is_acknowledged);
        leaders.map(|leader| leader.revision).sum::<u64>() == 40
    })
    .await;
    c.kill();
    let mut reset = site.node_in("old", "c", &["--join", &site.balancer]).unwrap();
    wait_for_problem(&client, "reset", "c has lost writes").await;

    let (code, text) = site.run(&["status", "--check"]);
    assert!(code == 3 && text.contains("! c has lost writes"), "{text}");
    let mut http = Http::new(&site.http);
    let status = http.get("/v1/status").await.json();
    assert_eq!(status["well"], false);
    assert!(status["problems"].as_array().unwrap().iter().any(|problem| problem["kind"] == "reset"), "{status}");
    let metrics = http.get("/metrics").await.text();
    assert!(metrics.contains("shkv_balancer_problems{kind=\"reset\"} 1\n"), "{metrics}");
    let log = reset.stderr();
    assert_eq!(log.matches("reset to an older copy").count(), 1, "{log}");
    assert!(!log.contains("invalid Raft message"), "{log}");

    // The advice of the message.
    reset.kill();
    let _new = site.node_in("empty", "c", &["--join", &site.balancer]).unwrap();
    site.wait_until_well();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disks_refuse_puts_only_as_a_majority() {
    let site = Site::new();
    let ([a, b, c], _balancer, client) = site.start().await;
    assert_eq!(site.run(&["keyspace", "create", "greedy", "--shards", "1"]).0, 0);
    site.wait_until_well();
    c.kill();
    let _c = site.node("c", &FULL);
    wait_for_problem(&client, "disk_full", "of c is full").await;
    assert_eq!(site.run(&["transfer", "1", "c", "--timeout", "20s"]).0, 0);
    wait_for_status(&client, |status| leads(status, "c") == Some(0)).await;
    put_to_all_shards(&client).await.unwrap();

    // Puts that a takes would use up the reserves of b and c. It keeps only the system shard.
    b.kill();
    let _b = site.node("b", &FULL);
    wait_for_status(&client, |status| {
        let nodes = status.nodes.iter().filter_map(|(_, node)| node.as_ref().ok());
        let mut replicas = nodes.filter(|node| node.name == "a").flat_map(|node| &node.replicas);
        replicas.any(|replica| replica.leads && replica.shard.0 == 0)
            && leads(status, "a") == Some(1)
            && leads(status, "b").zip(leads(status, "c")).is_some_and(|(b, c)| b + c == 7)
    })
    .await;
    assert_eq!(client.put("k", "v").await.unwrap_err().code(), Some(RefusalCode::DiskFull));

    a.kill();
    let _a = site.node("a", &FULL);
    let (code, text) = site.run(&["keyspace", "drop", "greedy", "--yes", "--timeout", "20s"]);
    assert_eq!(code, 0, "{text}");
    let (code, text) = site.run(&["keyspace", "create", "late"]);
    assert!(code != 0 && text.contains("full disks"), "{text}");
    let _added = ["d", "e", "f"].map(|name| site.node(name, &[]));
    wait_for_status(&client, |status| status.map.iter().flat_map(|map| &map.nodes).count() == 6).await;
    for name in ["a", "b"] {
        let (code, text) = site.run(&["drain", name, "--wait", "1m"]);
        assert_eq!(code, 0, "{text}");
    }
    wait_until("puts are accepted again", async || put_to_all_shards(&client).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspace_with_one_copy_is_not_well() {
    let site = Site::new();
    let (_nodes, _balancer, client) = site.start().await;
    assert_eq!(site.run(&["keyspace", "create", "cache", "--replicas", "1"]).0, 0);
    wait_for_problem(&client, "replicas", "keyspace cache").await;
    assert_eq!(site.run(&["status", "--check"]).0, 3);
    let (code, text) = site.run(&["status", "--wait", "1m", "--ignore", "replicas"]);
    assert!(code == 0 && text.contains("! keyspace cache") && !text.contains("All is well"), "{text}");
    assert_eq!(site.run(&["status", "--check", "--ignore", "replica"]).0, 2, "a misspelt kind is refused");
}
