//! How members, each a node with a balancer, find their cluster or create it.

use crate::fake::{FakeNode, TIMEOUT, World};
use crate::setup::{client, setup};
use shkv_proto::message::MapDone;
use shkv_proto::{Kind, Map, ShardId, codec};
use shkv_server::{Balancer, BalancerConfig, Bootstrap, Listeners, OwnNode, StartError};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::Instant;

const LAYOUT: Bootstrap = Bootstrap { shards: 2, replicas: 3 };

/// A member's balancer that is still starting.
struct StartingBalancer {
    addr: String,
    http: String,
    starting: JoinHandle<Result<Balancer, StartError>>,
}

/// Returns the advertised address of a node, which differs from the address at which its own balancer reaches it.
fn advertised_addr(node: &FakeNode) -> String {
    node.addr.replace("127.0.0.1", "localhost")
}

/// Starts members that are all configured with each other's balancers.
async fn members(nodes: &[&FakeNode], bootstrap: Option<Bootstrap>) -> Vec<StartingBalancer> {
    let mut opened = Vec::new();
    for node in nodes {
        let own = OwnNode { id: node.id, addr: node.addr.clone(), advertised_addr: advertised_addr(node) };
        let config = BalancerConfig {
            http: Some("127.0.0.1:0".into()),
            own: Some(own),
            bootstrap,
            ..BalancerConfig::new("127.0.0.1:0")
        };
        opened.push((Listeners::open(&config).await.unwrap(), config));
    }
    let all: Vec<String> = opened.iter().map(|(listeners, _)| listeners.addr().to_string()).collect();
    let start = |(listeners, config): (Listeners, BalancerConfig)| {
        let (addr, http) = (listeners.addr().to_string(), listeners.http_addr().unwrap().to_string());
        let nodes = if all.len() > 1 { all.clone() } else { vec![] };
        let starting = tokio::spawn(Balancer::start_with(BalancerConfig { nodes, ..config }, listeners));
        StartingBalancer { addr, http, starting }
    };
    opened.into_iter().map(start).collect()
}

async fn started(member: StartingBalancer) -> Balancer {
    tokio::time::timeout(TIMEOUT, member.starting).await.unwrap().unwrap().unwrap()
}

async fn map(balancer: &Balancer) -> Map {
    let answer =
        crate::setup::send_request(&client(balancer).await, Kind::Map, ShardId::UNROUTED, vec![], vec![]).await;
    codec::decode::<MapDone>(&answer.head).unwrap().map
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_same_options_form_one_cluster() {
    let world = World::new();
    let first = FakeNode::start(&world, 5, None).await;
    let (second, third) = (FakeNode::start(&world, 3, None).await, FakeNode::start(&world, 9, None).await);
    let (mut clusters, mut balancers) = (Vec::new(), Vec::new());
    for member in members(&[&first, &second, &third], Some(LAYOUT)).await {
        let balancer = started(member).await;
        clusters.push(balancer.ready(TIMEOUT).await.unwrap());
        let nodes = map(&balancer).await.nodes;
        let addrs: Vec<&str> = nodes.iter().map(|node| node.addr.as_str()).collect();
        assert_eq!(addrs, [&second, &first, &third].map(advertised_addr), "the map has the advertised addresses");
        balancers.push(balancer);
    }
    assert!(clusters.iter().all(|cluster| *cluster == clusters[0]), "{clusters:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_member_finds_cluster_by_a_registration() {
    let existing = setup(3, LAYOUT).await;
    let new = FakeNode::start(&existing.world, 99, None).await;
    let member = members(&[&new], Some(LAYOUT)).await.remove(0);
    let node = &existing.nodes[0];
    let _ = node.join(&member.addr, &node.join_request("n")).await; // fails as busy, but gives the member this node's address
    let balancer = started(member).await;
    assert_eq!(Some(balancer.ready(TIMEOUT).await.unwrap()), node.cluster());
    assert_eq!(new.cluster(), None, "no replica was created on its node");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_member_is_live_but_not_ready() {
    let world = World::new();
    let node = FakeNode::start(&world, 1, None).await;
    let member = members(&[&node], None).await.remove(0);
    for (path, status) in [("/livez", "200"), ("/readyz", "503")] {
        let mut stream = TcpStream::connect(&member.http).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.lines().next().unwrap().contains(status), "{path}: {answer}");
    }
    assert!(!member.starting.is_finished());
    member.starting.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacement_of_dead_node_may_join() {
    let setup = setup(3, LAYOUT).await;
    // The simulated nodes hold no elections, so the leader of the system shard must stay up.
    let lost = setup.nodes.iter().find(|node| node.id != setup.world.leader(ShardId::SYSTEM)).unwrap();
    let name = map(&setup.balancer).await.node(lost.id).unwrap().name.clone();
    lost.stop();
    let new = FakeNode::start(&setup.world, 99, None).await;
    let until = Instant::now() + TIMEOUT;
    while let Err(error) = new.join(&setup.balancer.addr().to_string(), &new.join_request(&name)).await {
        assert!(error.to_string().contains("busy") && Instant::now() < until, "{error}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
