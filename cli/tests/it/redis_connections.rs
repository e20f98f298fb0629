//! Redis connections that are half-closed or reset, or whose clients send much before they read.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use crate::redis::{Redis, execute};
use shkv_tests::{Cluster, TIMEOUT, wait_for_blocking};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

const FLAGS: [&str; 4] = ["--nodes", "1", "--redis", "127.0.0.1:0"];

fn connect(cluster: &Cluster) -> TcpStream {
    let stream = TcpStream::connect(cluster.ready()["redis"].as_str().unwrap()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    stream
}

#[test]
fn half_closed_connection_is_served() {
    let (_data, cluster) = start(&FLAGS);
    let mut stream = connect(&cluster);
    stream.write_all(&b"INCR count\r\n".repeat(2_000)).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut replies = String::new();
    stream.read_to_string(&mut replies).unwrap();
    assert!(replies.lines().eq((1..=2_000).map(|count| format!(":{count}"))), "{replies:.200}");
}

#[test]
fn connection_that_was_reset_starts_nothing_more() {
    let (_data, cluster) = start(&FLAGS);
    let mut redis = Redis::connect(&cluster);
    let mut stream = connect(&cluster);
    // The member stops reading at the padding, so only the state of the socket shows the reset. Without replies, no
    // write fails either.
    stream.write_all(b"PING\r\nCLIENT REPLY OFF\r\nBLPOP gate 0\r\nSET late 1\r\n").unwrap();
    wait_for_blocking("the client blocks", || redis.command_line("CLIENT LIST"), |list| list.contains("flags=b"));
    stream.write_all(&b"PING\r\n".repeat((1 << 20) / 6 + 1)).unwrap();
    execute(&mut redis, "SET other 1");
    drop(stream); // the unread reply makes it a reset
    execute(&mut redis, "LPUSH gate open");
    wait_for_blocking(
        "its connection ends",
        || redis.command_line("CLIENT LIST"),
        |it| it.matches(" addr=").count() == 1,
    );
    assert_eq!(execute(&mut redis, "SETNX late 2"), "1");
}

#[test]
fn one_pipeline_may_use_the_whole_pool() {
    const MIB: usize = 160;
    let (_data, cluster) = start(&[&FLAGS[..], &["--balancer-memory-bytes", "4GiB"]].concat());
    let mut stream = connect(&cluster);
    let reply = format!("$1048576\r\n{}\r\n", "x".repeat(1 << 20));
    let command = format!("*2\r\n$4\r\nECHO\r\n{reply}");
    (0..MIB).for_each(|_| stream.write_all(command.as_bytes()).unwrap());
    let mut received = vec![0; reply.len()];
    for number in 0..MIB {
        stream.read_exact(&mut received).unwrap();
        assert!(received == reply.as_bytes(), "reply {number}");
    }
}
