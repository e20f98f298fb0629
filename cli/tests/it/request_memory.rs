//! Requests that together exceed their memory, or the connections, are served in turn or refused. All of them end.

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

#[test]
fn pipeline_beyond_the_pools_ends_with_refusals() {
    const STEPS: usize = 5_000;
    let (_data, cluster) = start(&FLAGS);
    let mut stream = connect(&cluster, "redis");
    stream.get_mut().write_all(format!("SET large {}\r\n", "v".repeat(10_000)).as_bytes()).unwrap();
    assert_eq!(last_of_lines(&mut stream, 1), "+OK");
    let step = format!("GET large\r\n{}INCR steps\r\n", set(10_000));
    stream.get_mut().write_all(step.repeat(STEPS).as_bytes()).unwrap();
    let replies = Vec::from_iter(stream.lines().map(Result::unwrap).filter(|line| !line.starts_with('v')));
    assert_eq!(replies.len(), 3 * STEPS);
    assert!(replies[3 * STEPS - 1].starts_with("-TRYAGAIN"), "{}", replies[3 * STEPS - 1]);
    let mut other = connect(&cluster, "redis");
    other.get_mut().write_all(b"INCRBY steps 0\r\n").unwrap();
    let acknowledged = replies.iter().filter(|reply| reply.starts_with(':')).count();
    assert_eq!(last_of_lines(&mut other, 1), format!(":{acknowledged}"));
}

/// Sends the head of an HTTP request, and returns the connection with the first line of the response.
fn send_head(addr: &str, line: &str, headers: &str) -> (BufReader<TcpStream>, String) {
    let mut stream = BufReader::new(TcpStream::connect(addr).unwrap());
    stream.get_mut().set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.get_mut().write_all(format!("{line} HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n").as_bytes()).unwrap();
    let status = last_of_lines(&mut stream, 1);
    (stream, status)
}

#[test]
fn upload_without_memory_is_refused_before_it_starts() {
    let (_data, cluster) = start(&FLAGS);
    let addr = cluster.ready()["http"].as_str().unwrap().trim_start_matches("http://").to_owned();
    let headers = format!("content-length: {}\r\nexpect: 100-continue\r\nshkv-deadline-ms: 200\r\n", 16 << 20);
    let uploads = [(); 3].map(|()| send_head(&addr, "PUT /v1/kv/default/k", &headers));
    assert_eq!(uploads.map(|(_, status)| status[9..12].to_owned()), ["100", "100", "503"]);
}
