//! Tests that only the holder of the controller lease changes shards in the map, and which nodes may join.

use crate::fake::{FakeNode, TIMEOUT, World};
use crate::setup::{Setup, client, config, fetch, send_request, setup};
use shkv_net::link::{CallError, done_or_failure};
use shkv_proto::map::{NodeState, Part};
use shkv_proto::message::{Admin, Controller, Failure, Join, MapDone, NewShard, RefusalCode};
use shkv_proto::{ClusterId, Epoch, Frame, Header, Kind, Map, NodeId, ShardId, codec};
use shkv_server::{Balancer, Bootstrap};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::Instant;

const LAYOUT: Bootstrap = Bootstrap { shards: 8, replicas: 3 };

async fn wait_until<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let end = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = poll().await {
            return found;
        }
        assert!(Instant::now() < end, "timed out, waiting until {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn map(setup: &Setup) -> Map {
    let answer = send_request(&setup.client, Kind::Map, ShardId::UNROUTED, vec![], vec![]).await;
    codec::decode::<MapDone>(&answer.head).unwrap().map
}

async fn holder(world: &World) -> Controller {
    wait_until("a balancer holds the lease", async || world.controller()).await
}

fn refusal(answer: Result<impl std::fmt::Debug, CallError>) -> (RefusalCode, String) {
    match answer {
        Err(CallError::Failure(Failure::Refusal { code, text, .. })) => (code, text),
        other => panic!("expected a refusal: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_lease_holder_changes_the_map() {
    let setup = setup(3, LAYOUT).await;
    let first = holder(&setup.world).await;
    let before = map(&setup).await;
    let done_before = setup.world.controller_writes().len();

    // A joining node causes the holder to change the map. At that moment another balancer takes the lease.
    let usurper = Controller { balancer: 4711, addr: "127.0.0.1:1".into(), term: first.term + 1 };
    setup.world.depose(usurper.clone());
    let newcomer = FakeNode::start(&setup.world, 99, None).await;
    newcomer.join(&setup.balancer.addr().to_string(), &newcomer.join_request("Newcomer")).await.unwrap();
    let tried =
        wait_until("the deposed holder has tried", async || setup.world.controller_writes().get(done_before).cloned())
            .await;
    assert!(matches!(tried, Err(Failure::Condition { .. })), "{tried:?}");
    assert_eq!(setup.world.controller(), Some(usurper), "the new holder keeps the lease");

    // Until the new holder's lease expires, the map changes only by the registration of the node, which needs no lease.
    let joined = map(&setup).await;
    assert_eq!(joined.shards, before.shards);
    assert_eq!(joined.node(newcomer.id).unwrap().state, NodeState::Joining);
    let second = wait_until("the lease is taken again", async || {
        setup.world.controller().filter(|who| who.balancer == first.balancer)
    })
    .await;
    assert_eq!(second.term, first.term + 2);
    wait_until("the newcomer is up", async || {
        map(&setup).await.node(newcomer.id).filter(|node| node.state == NodeState::Up).map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_balancer_releases_lease() {
    let setup = setup(3, LAYOUT).await;
    let first = holder(&setup.world).await;
    let next = Balancer::start(config(&setup.nodes, None)).await.unwrap();
    next.ready(TIMEOUT).await.unwrap();
    assert_eq!(setup.world.controller(), Some(first.clone()), "a renewed lease is not taken");
    setup.balancer.stop().await;
    let second = wait_until("the second balancer holds the lease", async || {
        setup.world.controller().filter(|who| who.addr == next.addr().to_string())
    })
    .await;
    assert!(second.term > first.term, "{second:?} after {first:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_join_has_reason_and_changes_nothing() {
    let setup = setup(3, LAYOUT).await;
    let balancer = setup.balancer.addr().to_string();
    let node = FakeNode::start(&setup.world, 99, None).await;
    let existing = map(&setup).await.nodes[0].clone();
    let nobody = {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        listener.local_addr().unwrap().to_string() // the port is closed at the end of this block
    };
    let good = node.join_request("Newcomer");
    let cases: [(Join, RefusalCode, &str); 7] = [
        (Join { cluster: Some(ClusterId(1)), ..good.clone() }, RefusalCode::WrongCluster, "is of cluster"),
        (Join { name: "two words".into(), ..good.clone() }, RefusalCode::Malformed, "two words"),
        (Join { name: existing.name.clone(), ..good.clone() }, RefusalCode::Exists, "already"),
        (Join { addr: existing.addr.clone(), ..good.clone() }, RefusalCode::Conflict, "cannot share an address"),
        (Join { addr: nobody.clone(), ..good.clone() }, RefusalCode::Conflict, "cannot be reached from"),
        (Join { capacity: 0, ..good.clone() }, RefusalCode::Malformed, "capacity"),
        (Join { id: NodeId(98), ..good.clone() }, RefusalCode::NotAllowed, "speaks for itself only"),
    ];
    for (join, code, says) in cases {
        let (found, text) = refusal(node.join(&balancer, &join).await);
        assert_eq!(found, code, "{text}");
        assert!(text.contains(says), "{text}");
    }
    assert_eq!(node.cluster(), None);
    assert!(map(&setup).await.nodes.iter().all(|known| known.id != node.id), "a refused node is in the map");

    node.join(&balancer, &good).await.unwrap();
    wait_until("the node has the map", async || node.map().filter(|map| map.node(node.id).is_some())).await;
    assert_eq!(node.retired(), None);
}

/// A balancer sees a change made through another balancer up to half a second later. Its clients must not notice this delay.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_keyspace_is_visible_on_all_balancers() {
    let setup = setup(3, LAYOUT).await;
    let other = Balancer::start(config(&setup.nodes, None)).await.unwrap();
    other.ready(TIMEOUT).await.unwrap();
    let at_other = client(&other).await;
    for round in 0..10 {
        let name = format!("new{round}");
        let (_, before) = fetch(&other, &format!("/v1/kv/{name}/k")).await;
        assert!(before.contains("there is no keyspace"), "{before}");

        let shards = vec![NewShard { part: Part::all(), pinned: vec![] }];
        let command = codec::encode(&Admin::CreateKeyspace { name: name.clone(), replicas: 3, shards }).unwrap();
        done_or_failure(send_request(&setup.client, Kind::Admin, ShardId::UNROUTED, command, vec![]).await).unwrap();
        if round % 2 == 0 {
            let (_, after) = fetch(&other, &format!("/v1/kv/{name}/k")).await;
            assert!(after.contains("there is no such row"), "{after}");
        } else {
            let missed = Header { epoch: Epoch(1), ..Header::new(Kind::Map) };
            let answer = at_other.call(Frame::new(missed, vec![], vec![]), Instant::now() + TIMEOUT).await.unwrap();
            let map = codec::decode::<MapDone>(&done_or_failure(answer).unwrap().head).unwrap().map;
            assert!(map.keyspace(&name).is_some(), "{name} is not in the map of epoch {}", map.epoch);
        }
    }
}
