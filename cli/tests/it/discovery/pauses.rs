//! What etcd clients see while members are paused.

use super::{Members, call_gateway};
use shkv_tests::{Frozen, TIMEOUT, wait_for_blocking};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// The key `a`.
const KEY: &str = r#"{"key":"YQ=="}"#;

/// Sends a call that requires a leader to the gateway of a member.
fn send(members: &Members, at: usize, path: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(members.listener(at, "/etcd/0")).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let headers = format!("grpc-metadata-hasleader: true\r\ncontent-length: {}", body.len());
    write!(stream, "POST /v3/{path} HTTP/1.0\r\n{headers}\r\n\r\n{body}").unwrap();
    stream
}

/// Returns the member that leads the etcd keyspace.
fn leader(members: &Members) -> usize {
    let leads = |at: &usize| {
        let addr = members.listener(*at, "/etcd/0");
        let status = call_gateway(&addr, &addr, "maintenance/status");
        status["error"].is_null() && status["leader"] == status["header"]["member_id"]
    };
    let only_leader = || <[usize; 1]>::try_from(Vec::from_iter((0..3).filter(leads))).ok();
    wait_for_blocking("one member leads", only_leader, Option::is_some).unwrap()[0]
}

#[test]
#[expect(clippy::disallowed_methods, reason = "waits: for the timeout of the paused member's request")]
fn etcd_watch_survives_a_pause_of_its_member() {
    let members = Members::start();
    let leader = leader(&members);
    let follower = (leader + 1) % 3;
    let watch = send(&members, follower, "watch", &format!(r#"{{"create_request":{KEY}}}"#));
    let mut lines = BufReader::new(watch).lines().map(Result::unwrap).filter(|line| line.starts_with('{'));
    assert!(lines.next().unwrap().contains("created"));
    let mut put_and_watch = || {
        send(&members, leader, "kv/put", KEY).read_to_end(&mut vec![]).unwrap();
        let line = lines.next().unwrap();
        assert!(line.contains("events"), "{line}");
    };
    put_and_watch();
    let frozen = Frozen::new(&[members.running[follower].pid()]);
    std::thread::sleep(Duration::from_secs(8));
    drop(frozen);
    std::thread::sleep(Duration::from_secs(1));
    put_and_watch();
}
