//! A member in a container of 1 GiB survives clients of all four protocols that use all the memory that they can get.
#![cfg(feature = "docker")]
#![expect(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test starts threads, waits, and panics")]

use crate::docker::{docker, image};
use base64::Engine;
use bytes::BytesMut;
use shkv_proto::message::{Condition, Consistency, Get, Hello, Role, Write as RowWrite};
use shkv_proto::{Frame, Header, KeyspaceId, Kind, codec};
use shkv_tests::{free_port, wait_for};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Time for which the clients run.
const LOAD_TIME: Duration = Duration::from_secs(25);
/// Time for which a client keeps its connection after it has sent its bytes, or cannot send more.
const HOLD_TIME: Duration = Duration::from_secs(3);
/// Connections of each kind of client. Those with a short request have four times as many.
const CONNECTIONS: usize = 16;
const SHORT_BYTES_MAX: usize = 1 << 10;
const LARGE_BYTES: usize = 15 << 20;
const ETCD_VALUE_BYTES: usize = 1 << 20;
/// The ports in the container: native, HTTP, Redis, etcd.
const PORTS: [u16; 4] = [7400, 8080, 6379, 2379];

/// A container, which is removed when this value is dropped.
struct Container(String);

impl Drop for Container {
    fn drop(&mut self) {
        let _ = docker(&["rm", "--force", "--volumes", &self.0]);
    }
}

fn frame(kind: Kind, head: &impl serde::Serialize, tail: &[u8]) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    Frame::new(Header::new(kind), codec::encode(head).unwrap(), tail.to_vec()).encode(&mut bytes);
    bytes.into()
}

fn http(line: &str, body: &[u8]) -> Vec<u8> {
    [format!("{line} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n", body.len()).as_bytes(), body].concat()
}

fn redis(words: &[&[u8]]) -> Vec<u8> {
    let word = |word: &&[u8]| [format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat();
    [format!("*{}\r\n", words.len()).into_bytes()].into_iter().chain(words.iter().map(word)).flatten().collect()
}

fn etcd_put(key: usize, value_bytes: usize) -> Vec<u8> {
    let encode = |bytes: &[u8]| base64::engine::general_purpose::STANDARD.encode(bytes);
    let body = serde_json::json!({"key": encode(key.to_string().as_bytes()), "value": encode(&vec![1; value_bytes])});
    http("POST /v3/kv/put", body.to_string().as_bytes())
}

/// Returns what the clients of each port send: large writes, the same without their last byte, and large reads. None reads a response.
fn requests() -> [Vec<Vec<u8>>; 4] {
    let (keyspace, value) = (KeyspaceId(1), vec![b'v'; LARGE_BYTES]);
    let write = RowWrite { keyspace, key: b"large", condition: Condition::Always, id: None };
    let get = |key: &[u8]| frame(Kind::Get, &Get { keyspace, key, consistency: Consistency::Linearizable }, b"");
    let checks = format!("[{}0]", "0,".repeat(400_000));
    let script = b"local t = {} for i = 1, 200 do t[i] = string.rep(i, 500000) end return #t";
    [
        (frame(Kind::Put, &write, &value), vec![[get(b"large"), get(b"flushed")].concat().repeat(50)]),
        (
            http("PUT /v1/kv/default/large", &value),
            vec![
                http("GET /v1/kv/default/large", b""),
                http("GET /v1/watch/default?key=large", b""),
                http("POST /v1/txn", checks.as_bytes()),
            ],
        ),
        (
            redis(&[b"SET", b"large", &value]),
            vec![
                [redis(&[b"GET", b"large"]).repeat(100), redis(&[b"PING"]).repeat(1 << 20)].concat(),
                [redis(&[b"MULTI"]), redis(&[b"SET", b"queued", &value])].concat(),
                redis(&[b"EVAL", script, b"0"]),
            ],
        ),
        (
            etcd_put(0, 4 * ETCD_VALUE_BYTES),
            vec![
                http("POST /v3/kv/range", br#"{"key":"AA==","range_end":"AA=="}"#),
                http("POST /v3/watch", br#"{"create_request":{"key":"AA==","range_end":"AA==","start_revision":1}}"#),
            ],
        ),
    ]
    .map(|(write, others)| [write[..write.len() - 1].to_vec(), write].into_iter().chain(others).collect())
}

/// Connects and sends `bytes`. The server may close the connection, or stop reading.
fn send(port: u16, is_native: bool, bytes: &[u8]) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_write_timeout(Some(HOLD_TIME))?;
    stream.set_read_timeout(Some(LOAD_TIME))?;
    if is_native {
        stream.write_all(&frame(Kind::Hello, &Hello::new(None, Role::Client), b""))?;
        stream.read_exact(&mut [0])?;
    }
    stream.write_all(bytes).map(|()| stream)
}

#[test]
#[ignore = "step memory: needs Docker"]
fn member_refuses_to_start_in_512_mib() {
    let container = Container(format!("shkvtestsmall{}", std::process::id()));
    docker(&["run", "--detach", "--name", &container.0, "--memory", "512m", &image(), "up", "--data", "/data"])
        .unwrap();
    let state = || docker(&["inspect", "--format", "{{.State.Status}} {{.State.ExitCode}}", &container.0]).unwrap();
    let until = Instant::now() + LOAD_TIME;
    while !state().starts_with("exited") {
        assert!(Instant::now() < until, "the member runs");
        std::thread::sleep(Duration::from_millis(100));
    }
    let logs = std::process::Command::new("docker").args(["logs", &container.0]).output().unwrap();
    let text = String::from_utf8_lossy(&logs.stderr);
    assert!(text.contains("has 512 MiB of memory") && text.contains("1 GiB"), "{}: {text}", state());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step memory: needs Docker"]
async fn member_in_1_gib_survives_all_protocols_at_once() {
    let ports = PORTS.map(|_| free_port());
    let container = Container(format!("shkvtestmemory{}", std::process::id()));
    let published: String =
        ports.iter().zip(PORTS).map(|(out, inner)| format!("-p 127.0.0.1:{out}:{inner} ")).collect();
    let line = format!(
        "run --detach --name {} --memory 1g --memory-swap 1g {published}{} up --open --nodes 1 --shards 1 --data /data \
         --listen 0.0.0.0:7400 --http 0.0.0.0:8080 --redis 0.0.0.0:6379 --etcd 0.0.0.0:2379",
        container.0,
        image()
    );
    docker(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let mut front = shkv_tests::http::Http::new(format!("127.0.0.1:{}", ports[1]));
    let mut put = async |key: &str, event: &str| {
        let path = format!("/v1/kv/default/{key}");
        let value = vec![b'w'; LARGE_BYTES];
        let send = async || front.try_send("PUT", &path, &[], &value).await.map(|it| (it.status, it.text()));
        wait_for(event, send, |response| matches!(response, Ok((..300, _)))).await.unwrap();
    };
    // Each read of a flushed value decompresses it, while reads of a memtable share one copy. A node flushes when it stops.
    put("flushed", "the member takes a large value").await;
    docker(&["restart", &container.0]).unwrap();
    put("large", "the member has restarted").await;
    for key in 0..30 {
        let mut status = [0; 12];
        send(ports[3], false, &etcd_put(key, ETCD_VALUE_BYTES)).unwrap().read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    }

    let (requests, sent_bytes, until) = (requests(), AtomicU64::new(0), Instant::now() + LOAD_TIME);
    std::thread::scope(|scope| {
        for (port, requests) in ports.iter().zip(&requests) {
            let count = |bytes: &[u8]| if bytes.len() <= SHORT_BYTES_MAX { 4 * CONNECTIONS } else { CONNECTIONS };
            for bytes in requests.iter().flat_map(|bytes| std::iter::repeat_n(bytes, count(bytes))) {
                let sent_bytes = &sent_bytes;
                scope.spawn(move || {
                    while Instant::now() < until {
                        let stream = send(*port, *port == ports[0], bytes);
                        sent_bytes.fetch_add(stream.as_ref().map_or(0, |_| bytes.len() as u64), Ordering::Relaxed);
                        std::thread::sleep(HOLD_TIME);
                    }
                });
            }
        }
    });

    let state =
        docker(&["inspect", "--format", "{{.State.Running}} {{.State.OOMKilled}} {{.State.Pid}}", &container.0])
            .unwrap();
    let pid = state.strip_prefix("true false ").unwrap_or_else(|| panic!("running, killed, process: {state}"));
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    println!("sent {} MiB; {:?}", sent_bytes.into_inner() >> 20, status.lines().find(|line| line.starts_with("VmHWM")));
    let ended = Instant::now();
    put("large", "the memory is free again").await;
    println!("a large value is accepted again after {:.1?}", ended.elapsed());
}
