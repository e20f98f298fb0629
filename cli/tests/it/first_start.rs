//! Servers that are starting: how they create their cluster, and requests that arrive before it is complete.

#![expect(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test starts threads, and panics on errors")]

use crate::binaries::binary;
use crate::external_tools::ToolProcess;
use shkv_tests::{Server, connect, free_addr, wait_for_blocking};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::thread::JoinHandle;

/// Starts a server. Its thread ends when it is ready.
fn spawn(line: String) -> JoinHandle<Server> {
    std::thread::spawn(move || Server::start(binary(), &Vec::from_iter(line.split_whitespace())))
}

struct Member {
    addr: String,
    http: String,
    line: String,
}

impl Member {
    fn new(folder: &Path, name: &str) -> Self {
        let [addr, node, http] = [(); 3].map(|()| free_addr());
        let listeners = format!("--listen {addr} --node-listen {node} --http {http}");
        let line = format!("serve --name {name} --data {}/{name} --shards 1 {listeners}", folder.display());
        Self { addr, http, line }
    }

    fn spawn(&self, flags: &str) -> JoinHandle<Server> {
        spawn(format!("{} {flags}", self.line))
    }

    /// Sends a request, and returns a function that waits for its response.
    fn send(&self, request: &str, body: &str, deadline_ms: u32) -> impl FnOnce() -> String + use<> {
        let mut stream = wait_for_blocking("it listens", || TcpStream::connect(&self.http), Result::is_ok).unwrap();
        let headers = format!("shkv-deadline-ms: {deadline_ms}\r\ncontent-length: {}", body.len());
        write!(stream, "{request} HTTP/1.0\r\n{headers}\r\n\r\n{body}").unwrap();
        move || {
            let mut response = String::new();
            stream.read_to_string(&mut response).unwrap();
            response
        }
    }
}

#[track_caller]
fn assert_has(text: &str, expected: &str) {
    assert!(text.contains(expected), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_has_all_members_and_their_domains() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b, c] = ["a", "b", "c"].map(|name| Member::new(folder.path(), name));
    let flags = format!("--bootstrap-all --join {},{},{} --fallback-domain=machine", a.addr, b.addr, c.addr);
    let starting =
        [(&a, "east"), (&b, "west"), (&c, "")].map(|(it, zone)| it.spawn(&format!("{flags} --domain={zone}")));
    let mut servers = starting.map(|thread| thread.join().unwrap());
    let map = connect(&[a.addr]).await.status().await.unwrap().map.unwrap();
    assert!(map.shards.iter().all(|shard| shard.founders == 3), "{map:?}");
    let mut domains = Vec::from_iter(map.nodes.iter().map(|node| &node.domain[..]));
    domains.sort_unstable();
    assert_eq!(domains, ["east", "machine", "west"]);
    assert!(!servers[0].stderr().contains("second cluster"));
}

#[test]
fn wait_names_the_missing_member() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| Member::new(folder.path(), name));
    let flags = format!("--bootstrap-all --join {},{}", a.addr, b.addr);
    let starting = a.spawn(&flags);
    let wait = |addrs: &str| {
        let args = ["status", "--wait=1ms", "--timeout=500ms", "--addr", addrs];
        String::from_utf8(std::process::Command::new(binary()).args(args).output().unwrap().stderr).unwrap()
    };
    let cause = format!("a new cluster needs every member in --join; missing: {}", b.addr);
    wait_for_blocking("the cause is named", || wait(&a.addr), |text| text.contains(&cause));
    let text = wait(&format!("{},{}", b.addr, a.addr));
    assert!(text.contains(&format!("no server listens at {}", b.addr)) && !text.contains("shkv up"), "{text}");
    let _servers = [b.spawn(&flags), starting].map(|thread| thread.join().unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_lists_others_creates_no_cluster_alone() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| Member::new(folder.path(), name));
    let flags = format!("--bootstrap --join {},{}", a.addr, b.addr);
    let _servers = [a.spawn(&flags), b.spawn(&flags)].map(|thread| thread.join().unwrap());
    let map = connect(&[a.addr]).await.status().await.unwrap().map.unwrap();
    assert!(map.shards.iter().all(|shard| shard.founders == 2), "{map:?}");
}

#[test]
#[ignore = "step processes: takes long"]
fn members_that_disagree_on_the_restore_create_no_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| Member::new(folder.path(), name));
    let flags = format!("--bootstrap-all --join {},{}", a.addr, b.addr);
    let start = |member: &Member, more: &str| {
        let mut command = std::process::Command::new(binary());
        command.args(format!("{} {flags} {more}", member.line).split_whitespace());
        command
    };
    let (_second, _) = ToolProcess::start(&mut start(&b, "--await-restore"), "the node is listening");
    let (_creator, _) = ToolProcess::start(&mut start(&a, ""), "has --await-restore; give it to all");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancer_creates_a_cluster_only_of_all_nodes() {
    let folder = tempfile::tempdir().unwrap();
    let [addr, one, two] = [(); 3].map(|()| free_addr());
    let node = |name, listen| {
        let data = folder.path().display();
        spawn(format!("node --name {name} --data {data}/{name} --listen {listen} --join {addr}")).join().unwrap()
    };
    let _first = node("a", &one);
    let balancer = spawn(format!("balancer --bootstrap --expect 1 --shards 1 --listen {addr} --nodes {one},{two}"));
    shkv_tests::wait_until("the balancer answers", async || shkv_client::ping(&addr).await.is_ok()).await;
    let _second = node("b", &two);
    let balancer = balancer.join().unwrap();
    let map = connect(&[balancer.addr()]).await.status().await.unwrap().map.unwrap();
    assert!(map.shards.iter().all(|shard| shard.founders == 2), "{map:?}");
}

#[test]
fn first_causal_requests_wait_for_the_members() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| Member::new(folder.path(), name));
    let view = format!("--view {},{} --shard-count 1 --socket-address", a.http, b.http);
    let _first = a.spawn(&format!("{view} {} --bootstrap --join {}", a.http, a.addr)).join().unwrap();
    let put = a.send("PUT /key-value-store/k", r#"{"value":1}"#, 60_000);
    let ids = a.send("GET /key-value-store-shard/shard-ids", "", 60_000);
    assert_has(&a.send("PUT /key-value-store/other", r#"{"value":1}"#, 200)(), "503 Service");
    let _second = b.spawn(&format!("{view} {} --join {}", b.http, a.addr)).join().unwrap();
    assert_has(&put(), "201 Created");
    assert_has(&ids(), r#""shard-ids":"1""#);
}

#[test]
#[ignore = "step processes: takes long"]
fn older_systems_wait_for_the_first_map() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| Member::new(folder.path(), name));
    let flags = format!("--bootstrap-all --join {},{}", a.addr, b.addr);
    let servers = [&a, &b].map(|member| member.spawn(&flags)).map(|thread| thread.join().unwrap());
    servers.into_iter().for_each(Server::kill);

    let first = a.spawn(&flags);
    let item = r#"{"encoding":"string","data":"k"}"#;
    let requests = [
        (a.send("GET /rep", "", 60_000), r#""N":2"#),
        (a.send("GET /status", "", 60_000), "200 OK"),
        (a.send("PUT /set", &format!(r#"[{{"key":{item},"value":{item}}}]"#), 60_000), "200 OK"),
        (a.send("PUT /key-value-store/k", r#"{"value":1}"#, 60_000), "201 Created"),
    ];
    let late = a.send("GET /key-value-store/k", "", 200)();
    let _servers = [first, b.spawn(&flags)].map(|thread| thread.join().unwrap());
    assert_has(&late, "no shard map yet");
    for (response, expected) in requests {
        assert_has(&response(), expected);
    }
}
