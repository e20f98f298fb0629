//! Clusters of `shkv serve`: the output of `status` while members restart, and when they belong to different clusters.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::binaries::binary;
use shkv_tests::{Server, connect, free_addr, is_fully_replicated, signal, wait_for_status, wait_until};
use std::process::Command;

/// Returns the exit code and all output of a command.
fn run(addr: &str, args: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(binary()).env("SHKV_ADDR", addr).args(args).output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

struct Members {
    folder: tempfile::TempDir,
    addrs: Vec<String>,
}

impl Members {
    fn new(count: usize) -> Self {
        Self { folder: tempfile::tempdir().unwrap(), addrs: (0..count).map(|_| free_addr()).collect() }
    }

    fn start(&self, number: usize, more: &[&str]) -> Server {
        let (name, data) = (format!("m{number}"), self.folder.path().join(format!("m{number}")));
        let mut line = vec!["serve", "--bootstrap", "--name", &name, "--data", data.to_str().unwrap(), "--shards", "2"];
        line.extend(["--listen", &self.addrs[number], "--node-listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
        Server::start(binary(), &[&line, more].concat())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_waits_for_a_member_that_restarts() {
    let members = Members::new(3);
    let all = members.addrs.join(",");
    let start = |number| members.start(number, &["--join", &all]);
    let mut running: Vec<Server> = std::thread::scope(|scope| {
        let starting: Vec<_> = (0..3).map(|number| scope.spawn(move || start(number))).collect();
        starting.into_iter().map(|member| member.join().unwrap()).collect()
    });
    wait_for_status(&connect(&members.addrs).await, |status| is_fully_replicated(status, 3)).await;
    assert_eq!(run(&all, &["status", "--wait", "1m"]).0, Some(0));
    for (number, member) in running.iter_mut().enumerate() {
        let other = &members.addrs[(number + 1) % 3];
        signal(member.pid(), "TERM");
        member.wait();
        let (code, text) = run(other, &["status", "--check"]);
        assert!(code == Some(3) && text.contains("answer"), "{text}");
        let (code, text) = run(other, &["status", "--wait", "200ms"]);
        assert!(code == Some(3) && text.contains("not well after"), "{text}");
        *member = start(number);
        let (code, text) = run(&members.addrs[number], &["status", "--wait", "1m"]);
        assert!(code == Some(0) && text.contains("All is well"), "{text}");
    }
}

#[test]
fn wait_for_one_node_names_an_option_that_works() {
    let members = Members::new(1);
    let _member = members.start(0, &["--replicas", "1"]);
    let (code, text) = run(&members.addrs[0], &["status", "--wait", "1m"]);
    assert!(code == Some(3) && text.contains("--ignore replicas") && !text.contains("not well after"), "{text}");
    let (code, text) = run(&members.addrs[0], &["status", "--wait", "1m", "--ignore", "replicas"]);
    assert_eq!(code, Some(0), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_members_of_other_clusters() {
    let members = Members::new(2);
    for number in 0..2 {
        drop(members.start(number, &[]));
    }
    let all = members.addrs.join(",");
    let _running = [0, 1].map(|number| members.start(number, &["--join", &all]));
    let client = connect(&members.addrs[..1]).await;
    wait_until("the other cluster is reported", async || !client.notices().await.unwrap().foreign.is_empty()).await;
    let (code, text) = run(&members.addrs[0], &["status", "--check"]);
    assert!(code == Some(3) && text.starts_with("! m1 belongs to another cluster"), "{text}");
    let (code, text) = run(&all, &["get", "k"]);
    assert!(code == Some(2) && text.contains("two clusters"), "{text}");
}
