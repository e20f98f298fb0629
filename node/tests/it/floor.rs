//! The start of a node whose data is below the floor of feature levels, beside mock members of earlier releases.

#![expect(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test starts tasks and timers, and panics on errors"
)]

use crate::common::{CLUSTER, Group, KEYSPACE, SHARD, TIMEOUT, small};
use bytes::BytesMut;
use serde::Serialize;
use shkv_net::session::FrameReader;
use shkv_node::{Node, NodeConfig, StartError};
use shkv_proto::feature::FLOOR;
use shkv_proto::limits::Limits;
use shkv_proto::message::{BuildInfo, Consistency, Get, Hello, LevelDone, Role, Welcome};
use shkv_proto::{Frame, Header, Kind, codec};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};

fn build(level: u32) -> BuildInfo {
    BuildInfo { level, build: format!("0.2.{}", level - 2) }
}

fn encoded(header: Header, head: &impl Serialize) -> BytesMut {
    let mut bytes = BytesMut::new();
    Frame::new(header, codec::encode(head).unwrap(), vec![]).encode(&mut bytes);
    bytes
}

/// Starts a balancer of the release with `build_level`, in a cluster of `cluster_level`. Returns its address.
async fn balancer(build_level: u32, cluster_level: u32) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let serve = move |stream: TcpStream| async move {
        let (read, mut write) = stream.into_split();
        let mut reader = FrameReader::new(read);
        let hello = reader.next_one().await.ok()?;
        let name = "b".into();
        let welcome = Welcome { version: 1, cluster: Some(CLUSTER), role: Role::Balancer, name, limits: Limits::OURS };
        write.write_all(&encoded(hello.header.answer(Kind::Welcome), &(welcome, build(build_level)))).await.ok()?;
        let request = reader.next_one().await.ok().filter(|frame| frame.header.kind == Kind::Level)?;
        let done = LevelDone { level: cluster_level, hold: true, highest: build_level, behind: vec![] };
        write.write_all(&encoded(request.header.answer(Kind::Done), &done)).await.ok()
    };
    tokio::spawn(async move {
        loop {
            tokio::spawn(serve(listener.accept().await.unwrap().0));
        }
    });
    addr
}

/// Returns a group whose only node has stopped, and whose identity has the level below the floor.
async fn stopped_below_floor() -> (Group, NodeConfig) {
    let mut group = Group::new(1, small()).await;
    group.put("key", "value").await;
    group.nodes[0].take().unwrap().0.stop().await;
    let path = group.data(0).join("identity");
    let mut identity = std::fs::read(&path).unwrap();
    assert_eq!(identity.pop(), Some(FLOOR as u8), "the level is the last field");
    identity.push(FLOOR as u8 - 1);
    std::fs::write(&path, identity).unwrap();
    let config = NodeConfig { tuning: small(), ..NodeConfig::new("Server0", group.data(0), "127.0.0.1:0") };
    (group, config)
}

fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        match path.is_dir() {
            true => found.extend(files(&path)),
            false => drop(found.insert(path.clone(), std::fs::read(path).unwrap())),
        }
    }
    found
}

async fn assert_refused(config: NodeConfig) {
    let before = files(&config.data);
    let error = Node::start(config.clone()).await.unwrap_err();
    assert!(
        matches!(error, StartError::BelowFloor { .. }) && error.to_string().contains("stop all members"),
        "{error}"
    );
    assert!(files(&config.data) == before, "the directory has changed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_not_raised_beside_a_cluster_below_the_floor() {
    let (_group, config) = stopped_below_floor().await;
    for build_level in [FLOOR - 1, FLOOR] {
        assert_refused(NodeConfig { join: vec![balancer(build_level, FLOOR - 1).await], ..config.clone() }).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_balancers_notices_an_old_member() {
    let (_group, config) = stopped_below_floor().await;
    let listen = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
    let addr = listen.clone();
    let old_member = tokio::spawn(async move {
        let hello = encoded(Header::new(Kind::Hello), &(Hello::new(Some(CLUSTER), Role::Balancer), build(FLOOR - 1)));
        loop {
            if let Ok(mut stream) = TcpStream::connect(&addr).await {
                let _ = stream.write_all(&hello).await;
                let _ = stream.readable().await;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    assert_refused(NodeConfig { listen, ..config }).await;
    old_member.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_missed_the_raise_follows_its_cluster() {
    let (mut group, config) = stopped_below_floor().await;
    // The second balancer has missed it, too.
    let join = vec![balancer(FLOOR, FLOOR).await, balancer(FLOOR - 1, FLOOR - 1).await];
    Node::start(NodeConfig { join, ..config }).await.unwrap().stop().await;
    assert_eq!(std::fs::read(group.data(0).join("identity")).unwrap().pop(), Some(FLOOR as u8));
    group.restart(0).await;
    assert_eq!(group.get("key").await.as_deref(), Some("value"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_node_does_not_join_a_cluster_below_the_floor() {
    for build_level in [FLOOR - 1, FLOOR] {
        let folder = tempfile::tempdir().unwrap();
        let join = vec![balancer(build_level, FLOOR - 1).await];
        let config = NodeConfig { tuning: small(), join, ..NodeConfig::new("new", folder.path(), "127.0.0.1:0") };
        let node = Node::start(config).await.unwrap();
        let reason = tokio::time::timeout(TIMEOUT, node.failed()).await.unwrap();
        assert!(reason.contains("stop all members"), "{reason}");
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_without_a_level_reads_a_row() {
    let group = Group::new(1, small()).await;
    group.put("key", "value").await;
    let addr = group.nodes[0].as_ref().unwrap().0.addr();
    let (read, mut write) = TcpStream::connect(addr).await.unwrap().into_split();
    let mut reader = FrameReader::new(read);
    write.write_all(&encoded(Header::new(Kind::Hello), &Hello::new(None, Role::Client))).await.unwrap();
    assert_eq!(reader.next_one().await.unwrap().header.kind, Kind::Welcome);
    let get = Get { keyspace: KEYSPACE, key: b"key", consistency: Consistency::Linearizable };
    write.write_all(&encoded(Header { shard: SHARD, ..Header::new(Kind::Get) }, &get)).await.unwrap();
    assert_eq!(reader.next_one().await.unwrap().tail, "value");
}
