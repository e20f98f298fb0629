//! Responses of the HTTP listener to health checks and requests.

use crate::fake::{Fault, TIMEOUT};
use crate::setup::{fetch, put, setup};
use axum::body::{Body, to_bytes};
use axum::http::Request;
use shkv_proto::message::{Consistency, Scan, Write, WriteId};
use shkv_proto::{Kind, codec};
use shkv_server::Bootstrap;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_and_metrics_routes_respond() {
    let setup = setup(3, Bootstrap { shards: 2, replicas: 3 }).await;
    put(&setup.client, b"k", b"v").await.unwrap();
    assert_eq!(fetch(&setup.balancer, "/livez").await, ("HTTP/1.1 200 OK".into(), "ok".into()));
    let (status, body) = fetch(&setup.balancer, "/readyz").await;
    assert!(status.contains("200") && body.contains("\"ready\":true"), "{status} {body}");
    let (_, metrics) = fetch(&setup.balancer, "/metrics").await;
    for line in [
        "requests_total{kind=\"put\",outcome=\"done\"} 1",
        "shards_without_leader 0",
        "nodes{health=\"up\"} 3",
        "nodes{health=\"down\"} 0",
        "replicas_moving 0",
        "links_up{node=\"000000000000000b\"} 2",
    ] {
        assert!(metrics.contains(line), "{line} is not in\n{metrics}");
    }
    let (status, body) = fetch(&setup.balancer, "/nothing").await;
    assert!(status.contains("400") && body.contains("\"status\":\"failure\""), "{status} {body}");

    // No request can succeed if no shard has a quorum.
    setup.nodes[0].stop();
    setup.nodes[1].stop();
    let until = Instant::now() + TIMEOUT;
    loop {
        let (status, body) = fetch(&setup.balancer, "/readyz").await;
        if status.contains("503") && body.contains("\"shards_without_majority\":[0,1,2]") {
            assert!(body.contains("reaches no majority"), "{body}");
            break;
        }
        assert!(Instant::now() < until, "the lost quorum is not reported: {body}");
    }
    setup.nodes[2].stop();
    let until = Instant::now() + TIMEOUT;
    loop {
        let (status, body) = fetch(&setup.balancer, "/readyz").await;
        if status.contains("503") {
            assert!(body.contains("\"ready\":false") && body.contains("shards_without"), "{body}");
            break;
        }
        assert!(Instant::now() < until, "still ready with no node: {body}");
    }

    // A browser's EventSource never reconnects after a status other than 200.
    let http = setup.balancer.http_service(None);
    let watch = |accept: &'static str| {
        let request = Request::get("/v1/watch/default?initial").header("shkv-deadline-ms", "300");
        http.handle(request.header("accept", accept).body(Body::empty()).unwrap())
    };
    assert_eq!(watch("*/*").await.status(), 503);
    let (head, body) = watch("text/event-stream").await.into_parts();
    let body = String::from_utf8(to_bytes(body, 1 << 20).await.unwrap().to_vec()).unwrap();
    assert_eq!((head.status.as_u16(), head.headers["content-type"].as_bytes()), (200, &b"text/event-stream"[..]));
    assert!(body.starts_with(": {\"error\"") && body.ends_with("}\nretry: 1000\n\n"), "{body}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_http_write_does_not_block_write_ids() {
    /// Maximum difference between the sequence numbers of a session's oldest write in flight and its next write.
    const LANE: u64 = 2_048;
    let setup = setup(1, Bootstrap { shards: 1, replicas: 1 }).await;
    let http = Arc::new(setup.balancer.http_service(None));
    let put = |key: String| {
        let http = http.clone();
        async move {
            let request = Request::put(format!("/v1/kv/default/{key}")).header("shkv-deadline-ms", "60000");
            http.handle(request.body(Body::from("x")).unwrap()).await.status()
        }
    };
    let node = &setup.nodes[0];
    node.inject(Fault::Hold);
    let held_up = tokio::spawn(put("held".into()));
    node.has_seen(Kind::Put).await;
    for n in 0..LANE + 10 {
        assert_eq!(put(n.to_string()).await, 200);
    }
    let id = |frame: &shkv_proto::Frame| codec::decode_borrowed::<Write<'_>>(&frame.head).unwrap().id.unwrap();
    let ids: Vec<WriteId> = node.seen(Kind::Put).iter().map(id).map(WriteId::from).collect();
    let wrong: Vec<_> = ids.iter().filter(|id| id.sequence - id.answered > LANE || id.age_ms > 0).collect();
    assert!(wrong.is_empty(), "{wrong:?}");
    setup.world.release();
    assert_eq!(held_up.await.unwrap(), 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_of_a_range_reads_from_leaders() {
    let setup = setup(3, Bootstrap { shards: 2, replicas: 3 }).await;
    put(&setup.client, b"k", b"v").await.unwrap();
    let request = Request::delete("/v1/kv/default?all").header("shkv-consistency", "eventual");
    let answer = setup.balancer.http_service(None).handle(request.body(Body::empty()).unwrap()).await;
    assert_eq!(answer.status(), 200);
    let scans: Vec<_> = setup.nodes.iter().flat_map(|node| node.seen(Kind::Scan)).collect();
    assert!(!scans.is_empty());
    for frame in scans {
        assert_eq!(codec::decode::<Scan>(&frame.head).unwrap().consistency, Consistency::Linearizable);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_closed_connection_gets_response() {
    let setup = setup(1, Bootstrap { shards: 1, replicas: 1 }).await;
    let mut stream = TcpStream::connect(setup.balancer.http_addr().unwrap()).await.unwrap();
    setup.nodes[0].inject(Fault::Hold); // the client closes its sending side before there is an answer
    stream.write_all(b"PUT /v1/kv/default/k HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nv").await.unwrap();
    stream.shutdown().await.unwrap();
    setup.nodes[0].has_seen(Kind::Put).await;
    setup.world.release();
    let mut answer = String::new();
    tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut answer)).await.unwrap().unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
}
