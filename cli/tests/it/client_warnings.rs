//! The warnings of `status` about members that differ for their clients, and about layouts that do not suit Redis.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::binaries::binary;
use shkv_tests::{Cluster, Server, free_addr, wait_for_blocking};
use std::process::Command;

const ANY: &str = "127.0.0.1:0";

/// Returns the output of a command that must succeed.
fn run(args: &[&str]) -> String {
    let output = Command::new(binary()).args(args).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the warnings of one kind, in a cluster that is well.
fn warnings(connection: &[&str], kind: &str) -> Vec<String> {
    let status = run(&[connection, &["status", "--wait", "1m", "--ignore", "replicas", "--output", "json"]].concat());
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let all = status["warnings"].as_array().unwrap().iter();
    all.filter(|it| it["kind"] == kind).map(|it| it["text"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn status_compares_listeners_and_passwords() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let secret = path("secret");
    std::fs::write(&secret, run(&["secret"])).unwrap();
    let first = free_addr();
    let start = |name: &str, passwords: &str, more: &[&str]| {
        let data = path(name);
        let file = path(&format!("{name}.password"));
        std::fs::write(&file, passwords).unwrap();
        let mut line = vec!["serve", "--name", name, "--data", &data, "--node-listen", ANY, "--http", ANY];
        line.extend(["--redis", ANY, "--secret-file", &secret, "--redis-password-file", &file]);
        Server::start(binary(), &[&line, more].concat())
    };
    let _members = [
        start("a", "old\nnew\n", &["--listen", &first, "--bootstrap", "--etcd", ANY]),
        start("b", "new\nold\n", &["--listen", ANY, "--join", &first]),
        start("c", "old\n", &["--listen", ANY, "--join", &first]),
    ];
    let differences = || {
        let texts = warnings(&["--addr", &first, "--secret-file", &secret], "settings");
        Vec::from_iter(texts.iter().map(|text| text.split(':').next().unwrap().to_owned()))
    };
    let listener = "--etcd is set on a, but is missing on b, c";
    let passwords = "--redis-password-file has one value on a, b, and another on c";
    wait_for_blocking("both are reported", differences, |found| *found == [listener, passwords]);
    let [founder] = warnings(&["--addr", &first, "--secret-file", &secret], "bootstrap").try_into().unwrap();
    assert!(founder.ends_with("list all members on a"), "{founder}");
    std::fs::write(path("c.password"), "old\nnew\n").unwrap();
    wait_for_blocking("the passwords are equal", differences, |found| *found == [listener]);
}

#[test]
fn redis_listeners_that_come_later_get_advice() {
    let data = tempfile::tempdir().unwrap();
    let start =
        |more: &[&str]| Cluster::start(binary(), data.path(), &[&["--nodes", "1", "--replicas", "1"], more].concat());
    let layout = |cluster: &Cluster| warnings(&["--addr", &cluster.addr()], "layout");
    let mut plain = start(&[]);
    assert_eq!(layout(&plain), [""; 0]);
    plain.terminate();

    let cluster = start(&["--redis", ANY, "--redis-cluster", ANY]);
    let [shards, slots] = layout(&cluster).try_into().unwrap();
    assert!(slots.contains("one member has all slots"), "{slots}");
    let advice = Vec::from_iter(shards.split('`').nth(1).unwrap().split(' ').skip(1));
    assert!(cluster.command(&advice).output().unwrap().status.success());
    wait_for_blocking("the advice has helped", || layout(&cluster), |found| *found == [&slots[..]]);
}
