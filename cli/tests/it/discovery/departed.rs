//! Writes that a client has sent to a frozen member, before it has continued at another one.

use super::{Members, ask, slots};
use crate::redis::{Redis, execute};
use shkv_tests::{Frozen, TIMEOUT, wait_for_blocking};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

/// Connects, and waits until the member serves the connection.
fn connect(addr: &str) -> TcpStream {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"PING\r\n").unwrap();
    stream.read_exact(&mut [0; b"+PONG\r\n".len()]).unwrap();
    stream
}

/// Sends a command, and closes the connection for sending. To the member that looks like a client that has timed out.
fn send_last(stream: &mut TcpStream, line: &str) {
    stream.write_all(format!("{line}\r\n").as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
}

/// Freezes the member at `addr`, and abandons writes there. `wait_for_successor` returns another address.
fn check_abandoned_writes(pid: u32, addr: &str, wait_for_successor: impl FnOnce() -> String) {
    let key = "key";
    let mut served = connect(addr);
    send_last(&mut served, &format!("SET {key} first"));
    assert_eq!(std::io::read_to_string(served).unwrap(), "+OK\r\n", "a member that has its role serves the connection");

    let jobs = format!("{{{key}}}jobs");
    let lines = [format!("SET {key} old"), format!("RPOP {jobs}"), format!("BRPOP {jobs} 0"), "FLUSHDB".to_owned()];
    let mut abandoned = lines.each_ref().map(|_| connect(addr));
    let frozen = Frozen::new(&[pid]);
    abandoned.iter_mut().zip(&lines).for_each(|(stream, line)| send_last(stream, line));
    let successor = wait_for_successor();
    wait_for_blocking("it takes writes", || ask(&successor, &format!("SET {key} new\r\nGET {key}")), |it| it == "new");
    let mut redis = Redis::connect_to(&successor);
    assert_eq!(execute(&mut redis, &format!("LPUSH {jobs} job")), "1");

    drop(frozen);
    assert_eq!(abandoned.map(|stream| std::io::read_to_string(stream).unwrap()), [""; 4]);
    let rows = ask(&successor, &format!("GET {key}\r\nLLEN {jobs}"));
    assert_eq!(rows, "new :1");
}

#[test]
fn former_primary_drops_abandoned_writes() {
    let members = Members::start();
    let first = members.primary(&[0, 1, 2]);
    check_abandoned_writes(members.running[first].pid(), &members.listener(first, "/redis"), || {
        members.listener(members.primary(&[(first + 1) % 3, (first + 2) % 3]), "/redis")
    });
}

#[test]
fn former_master_of_slots_drops_abandoned_writes() {
    let members = Members::with_slots(slots::FLAGS);
    let line = format!("{}\r\nEXISTS key", slots::SET_LIBRARY);
    let serves = |at: &usize| ask(&members.cluster_port(*at), &line).starts_with(':');
    let first = (0..3).find(serves).unwrap();
    check_abandoned_writes(members.running[first].pid(), &members.cluster_port(first), || {
        let next = || (0..3).filter(|at| *at != first).find(serves);
        members.cluster_port(wait_for_blocking("another master has the key", next, Option::is_some).unwrap())
    });
}
