//! Tests the commands and the HAProxy configuration in the documentation, as a reader would copy them.

#![expect(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test waits, and panics on errors")]

use crate::external_tools::{ToolProcess, tool};
use crate::membership::Machines;
use shkv_tests::http::Http;
use shkv_tests::{Frozen, Server, TIMEOUT, free_addr, free_port};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// How the commands of a block are tested.
#[derive(Clone, Copy)]
enum Tested {
    /// By running them on the simulated machine with this index, in the order of [`BLOCKS`].
    On(usize),
    /// By the named test or script, because the commands need other programs or have placeholders.
    By(&'static str),
}
use Tested::{By, On};

/// Every block of commands: its page, the text it starts with, and its test. Machine 0 has an open cluster, machine 1 a closed one.
const BLOCKS: [(&str, &str, Tested); 24] = [
    ("balancer/REDIS.md", "shkv up --redis", On(0)),
    ("balancer/README.md", "shkv transfer", On(0)),
    ("README.md", "shkv add", On(0)),
    ("client/README.md", "shkv put", On(0)),
    ("README.md", "target/debug/shkv put", On(0)),
    ("node/README.md", "shkv node", On(0)),
    ("client/LOADING.md", "shkv range", On(0)),
    ("balancer/BACKUP.md", "shkv backup /backup/shkv\n", On(0)),
    ("balancer/README.md", "shkv secret", On(1)),
    ("balancer/METRICS.md", "shkv access create", On(1)),
    ("balancer/README.md", "shkv serve", By("same_command_starts_every_member")),
    ("balancer/README.md", "for member in", By("tests/upgrade")),
    ("balancer/METRICS.md", "scrape_configs:", By("http_port_accepts_tls_and_tokens")),
    ("balancer/REDIS.md", "shkv access certificate", By("closed_cluster_requires_redis_auth")),
    ("balancer/REDIS.md", "shkv import", By("redis_import_keeps_expiries")),
    ("balancer/BACKUP.md", "shkv backup /backup/shkv --follow", By("followed_backup_adds_moments")),
    ("balancer/BACKUP.md", "export AWS", By("bucket_stores_backups")),
    ("balancer/BACKUP.md", "shkv recover", By("two_of_three_nodes_have_all_acknowledged_writes")),
    ("client/README.md", "use shkv_client", By("client/src/lib.rs")),
    ("packaging/README.md", "defaults", By("clients_behind_haproxy_survive_the_loss_of_a_member")),
    ("README.md", "cargo run", By(".ci/run")),
    ("README.md", "cargo test", By(".ci/run")),
    ("README.md", "curl -fsSL", By("packaging/try")),
    ("node/README.md", "socket", By("a diagram")),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the blocks of a page.
fn blocks(page: &str) -> Vec<String> {
    let text = std::fs::read_to_string(root().join(page)).unwrap();
    let fenced = text.split("\n```").skip(1).step_by(2);
    fenced.map(|block| block.split_once('\n').unwrap().1.to_owned() + "\n").collect()
}

fn block(page: &str, start: &str) -> String {
    blocks(page).into_iter().find(|block| block.starts_with(start)).unwrap()
}

/// Runs a block as a person would: servers in one terminal, other commands in another.
struct Terminal<'a> {
    machines: &'a Machines,
    machine: usize,
    folder: &'a Path,
    exports: String,
    servers: Vec<Server>,
}

impl Terminal<'_> {
    fn run(&self, commands: &str) {
        let line = format!("cd {}\n{}set -e\n{commands}", self.folder.display(), self.exports);
        self.machines.run(self.machine, &line).unwrap_or_else(|error| panic!("{commands}\n{error}"));
    }

    fn type_block(&mut self, block: &str) {
        let mut commands = String::new();
        for line in block.lines() {
            if ["up", "serve", "node"].iter().any(|server| line.starts_with(&format!("shkv {server} "))) {
                self.run(&std::mem::take(&mut commands));
                let line = line.split(" #").next().unwrap();
                let line = format!("cd {}\n{}exec {line} \"$@\"", self.folder.display(), self.exports);
                self.servers.push(self.machines.serve(self.machine, &line));
            } else if line.starts_with("export ") {
                self.exports += &format!("{line}\n");
            } else {
                commands += &format!("{line}\n");
            }
        }
        self.run(&commands);
    }
}

/// Returns the lines before the first one with a program that is not installed.
fn runnable(block: &str) -> String {
    let is_missing = |program: &&str| Command::new(program).arg("--version").output().is_err();
    let missing: Vec<&str> = ["redis-cli", "jq"].into_iter().filter(is_missing).collect();
    let uses = |line: &&str| missing.iter().any(|program| line.contains(program));
    let runnable: Vec<&str> = block.lines().take_while(|line| !uses(line)).collect();
    block.lines().skip(runnable.len()).for_each(|line| println!("skipped: {line}"));
    runnable.join("\n")
}

#[test]
fn documented_commands_work() {
    let folder = tempfile::tempdir().unwrap();
    let Some(machines) = Machines::start(folder.path()) else {
        return println!("skipped: this user cannot create network namespaces");
    };
    let folders = ["open", "closed", "other"].map(|name| folder.path().join(name));
    folders.iter().for_each(|folder| std::fs::create_dir(folder).unwrap());
    std::fs::create_dir_all(folders[0].join("target/debug")).unwrap();
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_shkv"), folders[0].join("target/debug/shkv")).unwrap();
    let terminal = |machine: usize| {
        let (exports, servers) = Default::default();
        Terminal { machines: &machines, machine, folder: &folders[machine], exports, servers }
    };
    let mut terminals = [terminal(0), terminal(1), terminal(2)];
    terminals[2].type_block("shkv up --nodes 1 --listen 0.0.0.0:7400");
    for (page, start, tested) in BLOCKS {
        if let On(machine) = tested {
            let block = block(page, start).replace("/backup/", "./backup/").replace("other-cluster:", "c:");
            terminals[machine].type_block(&runnable(&block));
        }
    }
    assert!(folders[1].join("prometheus.token").metadata().unwrap().len() > 100);
}

#[test]
fn every_block_of_commands_is_tested() {
    let mut pages: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (page, start, tested) in BLOCKS {
        pages.entry(page).or_default().push(start);
        let By(test) = tested else { continue };
        let search = ["-rqsF", &format!("fn {test}("), "cli/tests", "tests"];
        let is_test = || Command::new("grep").current_dir(root()).args(search).status().unwrap().success();
        assert!(test == "a diagram" || root().join(test).exists() || is_test(), "there is no test {test}");
    }
    for (page, starts) in pages {
        let all =
            blocks(page).into_iter().filter(|block| page != "packaging/README.md" || block.starts_with("defaults"));
        for block in all {
            let named = starts.iter().filter(|start| block.starts_with(**start)).count();
            assert!(named > 0, "{page}: add this block to BLOCKS:\n{block}");
        }
    }
}

/// Sends `request` until the response contains `expected`. Returns the number of reconnects.
async fn until_answered(stream: &mut TcpStream, addr: &str, request: &[u8], expected: &str) -> u32 {
    let (until, mut connects) = (Instant::now() + TIMEOUT, 0);
    loop {
        let mut answer = [0; 4_096];
        let answered = async {
            stream.write_all(request).await?;
            stream.read(&mut answer).await
        };
        match answered.await {
            Ok(read @ 1..) if String::from_utf8_lossy(&answer[..read]).contains(expected) => return connects,
            Ok(1..) => tokio::time::sleep(Duration::from_millis(50)).await, // the shard elects a leader
            Ok(0) | Err(_) => {
                *stream = TcpStream::connect(addr).await.unwrap();
                connects += 1;
            }
        }
        assert!(Instant::now() < until, "no answer from {addr}: {}", String::from_utf8_lossy(&answer));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_behind_haproxy_survive_the_loss_of_a_member() {
    let Some(haproxy) = tool("haproxy") else { return };
    let data = tempfile::tempdir().unwrap();
    let [port, node, http, redis] = std::array::from_fn(|_| free_port());
    let hosts = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]; // so that the members have the same ports, as on separate machines
    let join = hosts.map(|host| format!("{host}:{port}")).join(",");
    let start = |host: &str| {
        let at = |port: u16| format!("{host}:{port}");
        let folder = data.path().join(host);
        let line = ["serve", "--bootstrap", "--name", host, "--join", &join, "--data", folder.to_str().unwrap()];
        let listens = ["--listen", &at(port), "--node-listen", &at(node), "--http", &at(http), "--redis", &at(redis)];
        Server::start(Path::new(env!("CARGO_BIN_EXE_shkv")), &[&line[..], &listens].concat())
    };
    let members: Vec<Server> = std::thread::scope(|scope| {
        let starting = hosts.map(|host| scope.spawn(move || start(host)));
        starting.into_iter().map(|member| member.join().unwrap()).collect()
    });
    let (http_addr, redis_addr) = (free_addr(), free_addr());
    let mut config = block("packaging/README.md", "defaults");
    let mut replace = |from: &str, to: &str| {
        assert!(config.contains(from), "{from} is not in {config}");
        config = config.replace(from, to);
    };
    replace("check port 8080", &format!("check port {http}"));
    replace("bind 127.0.0.1:8000", &format!("bind {http_addr}"));
    replace("bind 127.0.0.1:6379", &format!("bind {redis_addr}"));
    for (name, host) in ["a", "b", "c"].iter().zip(hosts) {
        replace(&format!(" {name}:8080"), &format!(" {host}:{http}"));
        replace(&format!(" {name}:6379"), &format!(" {host}:{redis}"));
    }
    let file = data.path().join("haproxy.cfg");
    std::fs::write(&file, config).unwrap();
    let (_proxy, _) =
        ToolProcess::start(Command::new(haproxy).args(["-db", "-V", "-f"]).arg(file), "as the polling mechanism");

    let until = Instant::now() + TIMEOUT;
    let is_ready = async |host: &&str| Http::new(format!("{host}:{http}")).get("/readyz").await.status == 200;
    for host in &hosts {
        while !is_ready(host).await || TcpStream::connect(&redis_addr).await.is_err() {
            assert!(Instant::now() < until, "{host} or HAProxy is not ready");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    assert_eq!(Http::new(&http_addr).send("PUT", "/v1/kv/default/k", &[], b"found").await.status, 200);
    let get = format!("GET /v1/kv/default/k HTTP/1.1\r\nhost: {http_addr}\r\n\r\n");
    let requests = [(&http_addr, get.as_bytes()), (&redis_addr, b"GET k\r\n")];
    let mut clients = Vec::new();
    for (addr, request) in requests {
        for _ in hosts {
            // One connection to each member, because HAProxy uses them in turn.
            let mut stream = TcpStream::connect(addr).await.unwrap();
            assert_eq!(until_answered(&mut stream, addr, request, "found").await, 0);
            clients.push((stream, addr, request));
        }
    }
    let _lost = Frozen::new(&[members[0].pid()]);
    let mut connects = 0;
    for (stream, addr, request) in &mut clients {
        connects += until_answered(stream, addr, request, "found").await;
    }
    assert!(connects >= 2, "an HTTP client and a Redis client were connected to the lost member: {connects}");
}
