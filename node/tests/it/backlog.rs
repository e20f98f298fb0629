//! Gets of large rows on a connection that is read slowly.

#![expect(clippy::disallowed_methods, reason = "waits: plays a slow link")]

use crate::common::{CLUSTER, Group, KEYSPACE, SHARD, TIMEOUT, small};
use bytes::{Bytes, BytesMut};
use shkv_net::{link, session};
use shkv_node::Tuning;
use shkv_proto::message::{Consistency, Failure, Get, Hello, Role};
use shkv_proto::{Frame, Header, Kind, codec};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_balancer_is_refused_gets_behind_a_backlog() {
    const GETS: usize = 100;
    let group = Group::new(1, Tuning { table_bytes: 256 << 20, log_retain_bytes: 256 << 20, ..small() }).await;
    group.put("large", &"x".repeat(512 << 10)).await;
    let addr = group.nodes[0].as_ref().unwrap().0.addr().to_string();
    let head = codec::encode(&Get { keyspace: KEYSPACE, key: b"large", consistency: Consistency::Eventual }).unwrap();
    let mut requests = BytesMut::new();
    for request in 1..=GETS as u64 {
        let header = Header { shard: SHARD, request, ..Header::new(Kind::Get) };
        Frame::new(header, head.clone(), Bytes::new()).encode(&mut requests);
    }
    for (role, expected) in [(Role::Balancer, 1..GETS), (Role::Client, GETS..GETS + 1)] {
        let mut session = session::connect(&addr, Hello::new(Some(CLUSTER), role)).await.unwrap();
        session.writer.write_all(&requests).await.unwrap();
        let mut responses = Vec::new();
        while responses.len() < GETS {
            let mut batch = Vec::new();
            assert!(timeout(TIMEOUT, session.reader.next_batch(&mut batch)).await.unwrap().unwrap());
            if responses.is_empty() {
                sleep(Duration::from_secs(1)).await; // the slow link; a longer pause has the same result
            }
            responses.extend(batch.into_iter().map(|frame| link::done_or_failure(frame).map(drop)));
        }
        assert!(responses.iter().all(|it| matches!(it, Ok(()) | Err(Failure::Busy { .. }))), "{responses:?}");
        let served = responses.iter().flatten().count();
        assert!(expected.contains(&served), "{role:?} got {served} rows");
    }
}
