//! Requests that together exceed the memory for requests are read in turn, and all end.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::backup::start;
use bytes::BytesMut;
use shkv_proto::limits::FRAME_BYTES_MAX;
use shkv_proto::message::{Condition, Hello, Role, Write as RowWrite};
use shkv_proto::{Frame, Header, KeyspaceId, Kind, codec};
use shkv_tests::{Cluster, TIMEOUT};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Barrier;

/// The pool for requests has 64 MiB.
const FLAGS: [&str; 6] = ["--nodes", "1", "--redis", "127.0.0.1:0", "--balancer-memory-bytes", "416MiB"];

fn connect(cluster: &Cluster, listener: &str) -> BufReader<TcpStream> {
    let stream = TcpStream::connect(cluster.ready()[listener].as_str().unwrap()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    BufReader::new(stream)
}

/// Returns a `SET` whose condition fails, so that it needs no disk. Its reply is null.
fn set(value_bytes: usize) -> String {
    format!("*4\r\n$3\r\nSET\r\n$1\r\nk\r\n${value_bytes}\r\n{}\r\n$2\r\nXX\r\n", "v".repeat(value_bytes))
}

fn last_of_lines(stream: &mut impl BufRead, count: usize) -> String {
    stream.lines().take(count).map(Result::unwrap).last().unwrap()
}

/// Sends `request` on all connections at the same time, and then calls `receive` for each.
fn send_together(
    streams: Vec<BufReader<TcpStream>>,
    request: &[u8],
    receive: impl Fn(&mut BufReader<TcpStream>) + Sync,
) {
    let ready = Barrier::new(streams.len());
    std::thread::scope(|scope| {
        for mut stream in streams {
            let (ready, receive) = (&ready, &receive);
            scope.spawn(move || {
                ready.wait();
                stream.get_mut().write_all(request).unwrap();
                receive(&mut stream);
            });
        }
    });
}

#[test]
fn concurrent_transactions_beyond_the_pool_all_end() {
    const COMMANDS: usize = 500;
    let (_data, cluster) = start(&FLAGS);
    let streams = Vec::from_iter((0..50).map(|_| connect(&cluster, "redis")));
    let block = format!("MULTI\r\n{}EXEC\r\n", set(8_000).repeat(COMMANDS));
    send_together(streams, block.as_bytes(), |stream| {
        assert_eq!(last_of_lines(stream, COMMANDS + 2), format!("*{COMMANDS}"));
    });
}

#[test]
fn concurrent_values_beyond_the_pool_all_end() {
    let (_data, cluster) = start(&FLAGS);
    let streams = Vec::from_iter((0..100).map(|_| connect(&cluster, "redis")));
    let pipeline = format!("GET k\r\n{}", set(4 << 20).repeat(2));
    send_together(streams, pipeline.as_bytes(), |stream| assert_eq!(last_of_lines(stream, 3), "$-1"));
}

#[test]
fn concurrent_frames_beyond_the_pool_all_end() {
    let encode = |kind, head: Vec<u8>, tail: Vec<u8>| {
        let mut bytes = BytesMut::new();
        Frame::new(Header::new(kind), head, tail).encode(&mut bytes);
        bytes
    };
    let receive = |stream: &mut BufReader<TcpStream>| {
        let mut length = [0; 4];
        stream.read_exact(&mut length).unwrap();
        let mut bytes = BytesMut::from(&length[..]);
        bytes.resize(4 + u32::from_le_bytes(length) as usize, 0);
        stream.read_exact(&mut bytes[4..]).unwrap();
        Frame::decode(&mut bytes, FRAME_BYTES_MAX).unwrap().unwrap().header.kind
    };
    let (_data, cluster) = start(&FLAGS);
    let hello = encode(Kind::Hello, codec::encode(&Hello::new(None, Role::Client)).unwrap(), vec![]);
    let streams = Vec::from_iter((0..40).map(|_| {
        let mut stream = connect(&cluster, "addr");
        stream.get_mut().write_all(&hello).unwrap();
        assert_eq!(receive(&mut stream), Kind::Welcome);
        stream
    }));
    // The keyspace does not exist, so the values need no disk.
    let write = RowWrite { keyspace: KeyspaceId(99), key: b"k", condition: Condition::Always, id: None };
    let put = encode(Kind::Put, codec::encode(&write).unwrap(), vec![b'v'; 16 << 20]);
    send_together(streams, &put, |stream| assert_eq!(receive(stream), Kind::Failed));
}

#[test]
fn silent_transaction_gives_way_to_other_requests() {
    let (_data, cluster) = start(&FLAGS);
    let open_transaction = || {
        let mut stream = connect(&cluster, "redis");
        stream.get_mut().write_all(format!("MULTI\r\n{}", set(15 << 20)).as_bytes()).unwrap();
        assert_eq!(last_of_lines(&mut stream, 2), "+QUEUED");
        stream
    };
    // Two fit into half of the pool. Each further one has the turn, until the next one needs it.
    let [first, second, third, fourth, last] = [(); 5].map(|()| open_transaction());
    for mut stream in [third, fourth] {
        assert_eq!(stream.read(&mut [0]).unwrap(), 0);
    }
    for mut stream in [last, first, second] {
        stream.get_mut().write_all(b"EXEC\r\n").unwrap();
        assert_eq!(last_of_lines(&mut stream, 2), "$-1");
    }
}
