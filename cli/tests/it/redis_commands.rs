//! Redis commands that span databases, balancers, or keys that they do not name.

use super::redis::{Redis, execute};
use crate::binaries::binary;
use shkv_tests::{Cluster, Server, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn commands_span_databases_and_balancers() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), folder.path(), &["--shards", "2", "--redis", "127.0.0.1:0"]);
    let args = ["balancer", "--join", &cluster.addr(), "--listen", "127.0.0.1:0", "--redis", "127.0.0.1:0"];
    let other = Server::start(binary(), &args);
    let (mut one, mut two) = (Redis::connect(&cluster), Redis::connect_to(other.ready()["redis"].as_str().unwrap()));
    for (line, reply) in [
        ("MSET a 2 b 1 c 3", "OK"),
        ("RPUSH l a b c", "3"),
        ("SORT l BY * GET # STORE sorted", "3"),
        ("PEXPIREAT sorted 99999999999999", "1"),
        ("COPY sorted sorted DB 1", "1"),
        ("SET sorted new", "OK"),
        ("COPY sorted sorted DB 1", "0"),
        ("DEL sorted", "1"),
        ("SELECT 1", "OK"),
        ("LRANGE sorted 0 -1", r#"["b" "a" "c"]"#),
        ("PEXPIRETIME sorted", "99999999999999"),
        ("SELECT 0", "OK"),
    ] {
        assert_eq!(execute(&mut one, line), reply, "{line}");
    }

    // A cursor is not shared if its write takes too long.
    let mut cursor = String::new();
    wait_until("a scan continues at the other balancer", async || {
        cursor = execute(&mut one, "SCAN 0 COUNT 2").split('"').nth(1).unwrap().to_owned();
        execute(&mut two, &format!("SCAN {cursor} COUNT 9")) == r#"["0" ["c" "l"]]"#
    })
    .await;
    assert_eq!(execute(&mut two, "SELECT 1"), "OK");
    assert!(execute(&mut two, &format!("SCAN {cursor}")).starts_with("ERR unknown cursor"));
}
