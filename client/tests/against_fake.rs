//! Tests of the client against a mock cluster on sockets.

#![expect(clippy::disallowed_methods, reason = "tests use timers")]

mod fake;

use fake::Fake;
use shkv_client::{Check, Client, ClientConfig, Consistency, Error, RefusalCode};
use shkv_proto::ids::{ClusterId, Epoch, KeyspaceId, NodeId, ShardId};
use shkv_proto::map::{KeyspaceInfo, Part, ShardInfo};
use std::sync::atomic::Ordering;
use std::time::Duration;

#[tokio::test]
async fn row_is_written_read_and_deleted_through_its_node() {
    let (fake, addr) = Fake::start(4, true).await;
    let client = Client::connect([addr]).await.unwrap();
    let written = client.put("k", "v").await.unwrap();
    let row = client.get("k").await.unwrap().unwrap();
    assert_eq!((&row.value[..], row.version), (&b"v"[..], written.version));
    assert_eq!(client.get("k").answer().await.unwrap().consistency, Consistency::Linearizable);
    assert_eq!(client.delete("k").await.unwrap().removed, 1);
    assert_eq!(client.get("k").await.unwrap(), None);
    assert_eq!(fake.writes_at_nodes.load(Ordering::SeqCst), 2);
    assert_eq!(fake.writes_at_balancer.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn get_many_returns_rows_in_the_order_of_the_keys() {
    let (fake, addr) = Fake::start(4, true).await;
    let client = Client::connect([addr]).await.unwrap();
    let keys: Vec<String> = (0..1_000).map(|n| format!("k{n}")).collect();
    let all = keys.iter().fold(client.batch(), |batch, key| batch.put(key, key.clone()));
    all.await.unwrap();
    let requested = keys.iter().rev().map(String::as_str).chain(["none", "k7", "k7"]);
    let before = fake.requests.load(Ordering::SeqCst);
    let rows = client.get_many(requested.clone()).not_atomic().await.unwrap();
    let values: Vec<Option<&[u8]>> = rows.iter().map(|row| row.as_ref().map(|row| &row.value[..])).collect();
    let expected: Vec<Option<&[u8]>> = requested.map(|key| (key != "none").then_some(key.as_bytes())).collect();
    assert_eq!(values, expected);
    let requests = fake.requests.load(Ordering::SeqCst) - before;
    assert_eq!(requests, 102 + 4, "one request per row that is not in memory, and one per shard");
    assert_eq!(client.get_many(&keys).await.unwrap().iter().flatten().count(), 1_000, "old servers do not validate");

    let before = fake.requests.load(Ordering::SeqCst);
    assert_eq!(client.get_many::<&str>([]).await.unwrap(), []);
    let error = client.get_many(["a", ""]).await.unwrap_err();
    assert_eq!(error.code(), Some(RefusalCode::KeyEmpty));
    assert!(error.to_string().contains("key 1"), "{error}");
    assert_eq!(fake.requests.load(Ordering::SeqCst), before, "nothing was sent");
}

#[tokio::test]
async fn refused_upload_is_not_retried_without_time_to_send_it() {
    let (fake, addr) = Fake::start(1, true).await;
    let client = Client::connect([addr]).await.unwrap();
    fake.is_busy.store(true, Ordering::SeqCst);
    let error = client.put("k", vec![0; 15 << 20]).deadline(Duration::from_millis(3_700)).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    assert_eq!(fake.ids.lock().len(), 1);
}

#[tokio::test]
async fn slow_write_at_a_node_that_responds_is_sent_once() {
    let (fake, addr) = Fake::start(1, true).await;
    let client = Client::connect([addr]).await.unwrap();
    client.put("other", "v").await.unwrap();
    fake.holds_writes.store(true, Ordering::SeqCst);
    let read_meanwhile = async {
        let began = std::time::Instant::now();
        while began.elapsed() < Duration::from_millis(2_500) {
            client.get("other").await.unwrap();
        }
        fake.holds_writes.store(false, Ordering::SeqCst);
        client.get("other").await.unwrap();
    };
    let (written, ()) = tokio::join!(client.put("k", "v").deadline(Duration::from_secs(120)), read_meanwhile);
    written.unwrap();
    assert_eq!(fake.ids.lock().len(), 2);
}

#[tokio::test]
async fn delete_range_continues_after_a_failure() {
    let (fake, addr) = Fake::start(4, true).await;
    let client = Client::connect([addr]).await.unwrap();
    let fill = async || {
        let all = (0..5_000).fold(client.batch(), |batch, n| batch.put(format!("tmp/{n}"), "x"));
        all.put("tmp", "before").put("tmp0", "behind").await.unwrap();
    };
    fill().await;
    assert_eq!(client.delete_range(..).prefix("tmp/").await.unwrap(), 5_000);
    assert_eq!(client.delete_range(..).prefix("tmp/").await.unwrap(), 0);
    assert_eq!(client.count(..).await.unwrap(), 2);

    fill().await;
    let mut steps = client.delete_range("tmp/".."tmp0").steps();
    assert_eq!(steps.next().await, Ok(Some(2_000)));
    // Unlike a timeout, a refusal leaves no attempt in flight that could be applied later.
    fake.refuses_writes.store(true, Ordering::SeqCst);
    assert_eq!(steps.next().await.unwrap_err().code(), Some(RefusalCode::DiskFull));
    assert_eq!(steps.removed(), 2_000);
    fake.refuses_writes.store(false, Ordering::SeqCst);
    while steps.next().await.unwrap().is_some() {}
    assert_eq!((steps.removed(), client.count(..).await.unwrap()), (5_000, 2));

    let error = client.delete_range(..).prefix("").await.unwrap_err();
    assert_eq!(error.code(), Some(RefusalCode::Malformed), "{error}");
    assert_eq!(client.delete_range(..).await.unwrap(), 2, "without a prefix all rows are deleted");
}

#[tokio::test]
async fn delete_range_that_stops_halfway_has_an_unknown_outcome() {
    let (fake, addr) = Fake::start(1, true).await;
    let client = Client::connect([addr]).await.unwrap();
    (0..5_000).fold(client.batch(), |batch, n| batch.put(format!("{n}"), "x")).await.unwrap();
    let mut deletion = client.delete_range(..).into_future();
    let refuse_after_first_step = std::future::poll_fn(|context| {
        fake.refuses_writes.store(fake.rows.lock().len() < 5_000, Ordering::SeqCst);
        deletion.as_mut().poll(context)
    });
    let error = refuse_after_first_step.await.unwrap_err();
    assert!(matches!(&error, Error::Unknown { text } if text.starts_with("2000 rows")), "{error}");
    assert_eq!(client.delete_range(..).await.unwrap_err().code(), Some(RefusalCode::DiskFull));
}

#[tokio::test]
async fn unreachable_node_is_used_through_the_balancer() {
    let (fake, addr) = Fake::start(4, false).await;
    let client = Client::connect([addr]).await.unwrap();
    for n in 0..10_u8 {
        client.put([n], "v").await.unwrap();
    }
    let done = client.batch().put("a", "1").put("b", "2").put("c", "3").await.unwrap();
    assert_eq!((done.removed, done.rows), (0, vec![]));
    assert_eq!(client.count(..).await.unwrap(), 13);
    assert_eq!(fake.writes_at_nodes.load(Ordering::SeqCst), 0);
    assert!(fake.writes_at_balancer.load(Ordering::SeqCst) >= 11);
}

/// Returns the number of writes at the balancer, after a leader was lost that its follower names this many times.
async fn detours_without_leader(referrals: u32) -> u32 {
    let (fake, addr) = Fake::start(1, true).await;
    fake.add_follower().await;
    let client = Client::connect([addr]).await.expect("the fake serves");
    client.put("k", "before").await.expect("the fake serves");
    fake.refer_to_leader.store(referrals, Ordering::SeqCst);
    fake.close_leader.send(()).expect("the fake serves");
    client.put("k", "after").await.expect("the fake serves");
    fake.writes_at_balancer.load(Ordering::SeqCst)
}

#[tokio::test]
async fn failover_does_not_depend_on_a_balancer() {
    assert_eq!(detours_without_leader(4).await, 0);
}

#[tokio::test]
async fn lost_node_that_stays_leader_is_used_through_the_balancer() {
    assert_eq!(detours_without_leader(u32::MAX).await, 1);
}

/// Returns the numbers of writes at the nodes and at the balancer, for a put whose first node was never reached.
async fn writes_beside_unreached_node(know_no_leader: u32, refer_to_leader: u32) -> (u32, u32) {
    let (fake, addr) = Fake::start(1, false).await;
    fake.add_follower().await;
    fake.know_no_leader.store(know_no_leader, Ordering::SeqCst);
    fake.refer_to_leader.store(refer_to_leader, Ordering::SeqCst);
    let client = Client::connect([addr]).await.expect("the fake serves");
    client.put("k", "v").await.expect("the fake serves");
    (fake.writes_at_nodes.load(Ordering::SeqCst), fake.writes_at_balancer.load(Ordering::SeqCst))
}

#[tokio::test]
async fn failover_of_an_unreached_leader_does_not_depend_on_a_balancer() {
    assert_eq!(writes_beside_unreached_node(3, 0).await, (4, 0));
}

#[tokio::test]
async fn unreached_leader_that_a_follower_names_is_soon_used_through_the_balancer() {
    let (at_follower, at_balancer) = writes_beside_unreached_node(0, u32::MAX).await;
    assert!(at_follower <= 10, "{at_follower} attempts are as many as in an election");
    assert_eq!(at_balancer, 1);
}

#[tokio::test]
async fn follower_that_never_knows_a_leader_is_left_for_the_balancer() {
    assert_eq!(writes_beside_unreached_node(u32::MAX, 0).await.1, 1);
}

#[tokio::test]
async fn through_balancer_sends_nothing_to_nodes() {
    let (fake, addr) = Fake::start(4, true).await;
    let config = ClientConfig { through_balancer: true, ..ClientConfig::default() };
    let client = Client::connect_with([addr], config).await.unwrap();
    client.put("k", "v").await.unwrap();
    assert!(client.get("k").await.unwrap().is_some());
    assert_eq!(client.count(..).await.unwrap(), 1);
    let mut rows = client.scan(..).rows();
    assert_eq!(rows.next().await.unwrap().unwrap().key, "k");
    assert_eq!(rows.next().await.unwrap(), None);
    assert_eq!(fake.writes_at_nodes.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn write_without_a_response_is_retried_and_applied_once() {
    for through_balancer in [false, true] {
        let (fake, addr) = Fake::start(4, true).await;
        let config = ClientConfig { through_balancer, ..ClientConfig::default() };
        let client = Client::connect_with([addr], config).await.unwrap();
        let first = client.put("k", "v").await.unwrap();
        fake.lose_responses.store(3, Ordering::SeqCst);
        let second = client.put("k", "w").if_version(first.version).await.unwrap();
        assert_eq!(second.version, first.version + 1, "applied once");
        let ids = fake.ids.lock().clone();
        assert_eq!(ids.len(), 5);
        assert_eq!((ids[0].sequence, ids[0].answered, ids[0].age_ms), (1, 0, 0));
        assert_eq!((ids[1].sequence, ids[1].answered, ids[1].age_ms), (2, 1, 0));
        assert!(ids[2..].iter().all(|id| (id.client, id.sequence) == (ids[0].client, 2) && id.age_ms > 0), "{ids:?}");
        assert_eq!(&client.get("k").await.unwrap().unwrap().value[..], b"w");
    }
}

#[tokio::test]
async fn outcome_is_unknown_only_without_a_response_in_time() {
    let (fake, addr) = Fake::start(4, true).await;
    let client = Client::connect([addr]).await.unwrap();
    client.put("k", "v").await.unwrap();
    fake.lose_responses.store(u32::MAX, Ordering::SeqCst);
    let error = client.put("k", "w").deadline(Duration::from_millis(300)).await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error}");
    fake.lose_responses.store(0, Ordering::SeqCst);
    assert_eq!(&client.get("k").await.unwrap().unwrap().value[..], b"w");
    client.put("k", "x").await.unwrap();
    let last = *fake.ids.lock().last().unwrap();
    assert_eq!((last.sequence, last.answered), (3, 2), "a write with an unknown outcome is not retried");
}

#[tokio::test]
async fn failed_condition_returns_the_rows_version() {
    let (_fake, addr) = Fake::start(4, true).await;
    let client = Client::connect([addr]).await.unwrap();
    let version = client.put("k", "v").if_absent().await.unwrap().version;
    let refused = |version| Err(Error::Condition { operation: 0, version });
    assert_eq!(client.put("k", "w").if_absent().await, refused(Some(version)));
    assert_eq!(client.put("other", "w").if_present().await, refused(None));
    assert_eq!(client.put("k", "w").if_version(version + 1).await, refused(Some(version)));
    assert_eq!(client.delete("k").if_value("w").await, refused(Some(version)));
    assert_eq!(client.delete("other").if_version(version).await, refused(None));
    client.put("k", "w").if_value("v").await.unwrap();
    assert_eq!(client.delete("k").if_present().await.unwrap().removed, 1);
}

#[tokio::test]
async fn transaction_checks_reads_and_writes() {
    let (fake, addr) = Fake::start(5, true).await;
    let client = Client::connect([addr]).await.unwrap();
    client.batch().put("a", "1").put("b", "2").await.unwrap();
    fake.lose_responses.store(1, Ordering::SeqCst);
    fake.abort_next.store(4, Ordering::SeqCst);
    let done = client.txn().read("none").check("z", Check::Absent).read("b").put("c", "3").delete("a");
    let done = done.commit().await.unwrap();
    assert_eq!((done.removed, done.rows.len()), (1, 2));
    assert_eq!((&done.rows[0], &done.row("b").unwrap().value[..]), (&None, &b"2"[..]));
    let refused = client.txn().put("d", "4").check("c", Check::Value("3".into())).delete_if("b", Check::Absent);
    let version = client.get("b").await.unwrap().unwrap().version;
    assert_eq!(refused.commit().await, Err(Error::Condition { operation: 2, version: Some(version) }));
    assert_eq!(client.get("d").await.unwrap(), None);
}

#[tokio::test]
async fn transaction_with_constant_conflicts_is_unavailable() {
    let (fake, addr) = Fake::start(2, true).await;
    let client = Client::connect([addr]).await.unwrap();
    fake.abort_next.store(u32::MAX, Ordering::SeqCst);
    let commit = async || client.txn().put("a", "1").deadline(Duration::from_millis(200)).commit().await.unwrap_err();
    let mut unknown = Vec::new();
    loop {
        match commit().await {
            Error::Unavailable { .. } => break,
            error => unknown.push(error), // the deadline passed during an attempt, so the outcome is unknown
        }
        assert!(unknown.len() < 5, "{unknown:?}");
    }
    assert!(fake.ids.lock().len() > 1, "the transaction is retried");
}

#[tokio::test]
async fn invalid_transaction_is_refused_before_it_is_sent() {
    let (fake, addr) = Fake::start(2, true).await;
    let client = Client::connect([addr]).await.unwrap();
    let before = fake.requests.load(Ordering::SeqCst);
    let long_key = vec![0; client.limits().key_bytes_max as usize + 1];
    let long_value = vec![0; client.limits().value_bytes_max as usize + 1];
    let compared = Check::Value(vec![0; (1 << 20) + 1].into());
    let wrong = [
        (client.txn(), RefusalCode::BatchLimits, "empty"),
        (client.txn().put("a", "1").read("b").delete("a"), RefusalCode::BatchLimits, "operation 2"),
        (client.txn().put("a", "1").delete(""), RefusalCode::KeyEmpty, "operation 1"),
        (client.txn().read("a").read(&long_key), RefusalCode::KeyTooLarge, "operation 1"),
        (client.txn().read("a").put("b", long_value), RefusalCode::ValueTooLarge, "operation 1"),
        (client.txn().read("a").read("b").check("c", compared.clone()), RefusalCode::ValueTooLarge, "operation 2"),
    ];
    for (txn, code, item) in wrong {
        let error = txn.commit().await.unwrap_err();
        assert_eq!(error.code(), Some(code), "{error}");
        assert!(error.to_string().contains(item), "{error}");
    }
    let Check::Value(compared) = compared else { panic!("`compared` is a Check::Value") };
    let error = client.put("k", "v").if_value(compared).await.unwrap_err();
    assert_eq!(error.code(), Some(RefusalCode::ValueTooLarge), "{error}");
    assert_eq!(fake.requests.load(Ordering::SeqCst), before);
}

#[tokio::test]
async fn oversized_requests_are_refused_before_they_are_sent() {
    let (fake, addr) = Fake::start(2, true).await;
    let client = Client::connect([addr]).await.unwrap();
    let before = fake.requests.load(Ordering::SeqCst);
    let limits = client.limits();
    let code = |result: Result<_, Error>| match result {
        Ok(()) => panic!("the request was not refused"),
        Err(error) => error.code().expect("the error is a refusal"),
    };
    let long_key = vec![0; limits.key_bytes_max as usize + 1];
    assert_eq!(code(client.put("", "v").await.map(drop)), RefusalCode::KeyEmpty);
    assert_eq!(code(client.get(&long_key).await.map(drop)), RefusalCode::KeyTooLarge);
    let long_value = vec![0; limits.value_bytes_max as usize + 1];
    let error = client.put("k", long_value).await.unwrap_err();
    assert!(error.to_string().contains("the limit is 16777216"), "{error}");
    assert_eq!(code(client.batch().await.map(drop)), RefusalCode::BatchLimits);
    assert_eq!(code(client.batch().put("a", "1").delete("a").await.map(drop)), RefusalCode::BatchLimits);
    let mut large = client.batch();
    for n in 0..=limits.batch_ops_max {
        large = large.delete(n.to_be_bytes());
    }
    assert_eq!(code(large.await.map(drop)), RefusalCode::BatchLimits);
    let bytes = limits.batch_bytes_max as usize;
    assert_eq!(code(client.batch().put("a", vec![0; bytes]).await.map(drop)), RefusalCode::BatchLimits);
    assert_eq!(fake.requests.load(Ordering::SeqCst), before);
    assert_eq!(code(client.keyspace("missing").await.map(drop)), RefusalCode::UnknownKeyspace);
}

#[tokio::test]
async fn new_keyspace_of_another_client_is_found() {
    let (fake, addr) = Fake::start(1, true).await;
    let client = Client::connect([addr]).await.unwrap();
    let mut newer = fake.map.lock().clone();
    let (id, shard) = (newer.next_keyspace, newer.next_shard);
    newer.keyspaces.push(KeyspaceInfo { id, name: "new".into(), replicas: 1 });
    newer.shards.push(ShardInfo::new(shard, id, Part::all(), &[NodeId(1)]));
    (newer.epoch, newer.next_keyspace, newer.next_shard) = (Epoch(2), KeyspaceId(id.0 + 1), ShardId(shard.0 + 1));
    *fake.newer_map.lock() = Some(newer); // the balancer has an older map
    client.keyspace("new").await.unwrap();
}

#[tokio::test]
async fn scan_returns_all_rows_in_order_and_resumes_at_its_cursor() {
    let (fake, addr) = Fake::start(5, true).await;
    let client = Client::connect([addr]).await.unwrap();
    let mut batch = client.batch();
    let keys: Vec<Vec<u8>> = (0..500_u32).map(|n| format!("key/{n:04}").into_bytes()).collect();
    for key in &keys {
        batch = batch.put(key, key.clone());
    }
    batch.put("other", "x").await.unwrap();
    for (reverse, page_bytes) in [(false, 1), (true, 1), (false, 100), (true, 1_000), (false, 1 << 20)] {
        let scan = || {
            let scan = client.scan(..).prefix("key/").page_bytes(page_bytes);
            if reverse { scan.reverse() } else { scan }
        };
        let mut expected = keys.clone();
        if reverse {
            expected.reverse();
        }
        let mut rows = scan().rows();
        let mut found = Vec::new();
        while let Some(row) = rows.next().await.unwrap() {
            assert_eq!(row.key, row.value);
            found.push(row.key.to_vec());
        }
        assert_eq!(found, expected);
        assert_eq!(rows.cursor(), None);
        let mut first = scan().limit(123).keys_only().rows();
        let mut found = Vec::new();
        while let Some(row) = first.next().await.unwrap() {
            assert!(row.value.is_empty());
            found.push(row.key.to_vec());
        }
        assert_eq!(found, expected[..123]);
        let rest = client.scan(first.cursor().unwrap());
        let mut rest = if reverse { rest.reverse() } else { rest }.rows();
        assert_eq!(rest.next().await.unwrap().unwrap().key, expected[123]);
    }
    // A scan of few rows sends one request per node. If the node does not merge its shards, the scan also sends one per shard.
    for (refuses_merge, requests) in [(false, 1), (true, 1 + 5)] {
        fake.refuses_merge.store(refuses_merge, Ordering::SeqCst);
        let (before, merged) = (fake.requests.load(Ordering::SeqCst), fake.merged.load(Ordering::SeqCst));
        let mut rows = client.scan("key/0100"..).limit(100).rows();
        let mut found = Vec::new();
        while let Some(row) = rows.next().await.unwrap() {
            found.push(row.key.to_vec());
        }
        assert_eq!(found, keys[100..200]);
        let pages = fake.requests.load(Ordering::SeqCst) - before;
        assert!(if refuses_merge { pages >= requests } else { pages == requests }, "{pages} requests");
        assert_eq!(fake.merged.load(Ordering::SeqCst) - merged, u32::from(!refuses_merge));
    }
    // Causal reads are not merged: each shard has a different revision.
    fake.refuses_merge.store(false, Ordering::SeqCst);
    let merged = fake.merged.load(Ordering::SeqCst);
    let mut rows = client.scan("key/0100"..).consistency(Consistency::Causal).limit(1).rows();
    assert_eq!(rows.next().await.unwrap().unwrap().key, keys[100]);
    assert_eq!(fake.merged.load(Ordering::SeqCst), merged);
    assert_eq!(client.count("key/".."key0").await.unwrap(), 500);
    assert_eq!(client.count("key/0010"..="key/0019").await.unwrap(), 10);
    assert_eq!(client.count("b".."a").await.unwrap(), 0);
}

#[tokio::test]
async fn causal_read_sends_the_revision_of_an_observed_token() {
    let (fake, addr) = Fake::start(3, true).await;
    let writer = Client::connect([addr.clone()]).await.unwrap();
    let reader = Client::connect([addr]).await.unwrap();
    let written = writer.put("k", "v").await.unwrap();
    let text = writer.token().to_string();
    reader.observe(&text.parse().unwrap());
    let answer = reader.get("k").consistency(Consistency::Causal).answer().await.unwrap();
    assert_eq!(answer.consistency, Consistency::Causal);
    assert_eq!(*fake.causal_revision.lock(), Some(written.version));
}

#[tokio::test]
async fn connect_fails_at_once_if_nothing_listens() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    drop(listener);
    let error = Client::connect([addr.clone()]).await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable { text } if text.contains(&addr)), "{error}");
}

#[tokio::test]
async fn distant_server_is_used_if_another_one_is_silent() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (_fake, balancer) = Fake::start(1, true).await;
    let far = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addrs = [&silent, &far].map(|listener| listener.local_addr().unwrap().to_string());
    tokio::spawn(async move {
        let (mut near, _) = far.accept().await.unwrap();
        tokio::time::sleep(Duration::from_millis(700)).await; // simulates the latency of a distant server
        let mut there = tokio::net::TcpStream::connect(balancer).await.unwrap();
        let _ = tokio::io::copy_bidirectional(&mut near, &mut there).await; // until the test is over
    });
    let config = ClientConfig { deadline: Duration::from_secs(20), ..ClientConfig::default() };
    let client = Client::connect_with(addrs, config).await.unwrap();
    client.put("k", "v").await.unwrap();
}

#[tokio::test]
async fn unexpected_cluster_is_refused() {
    let (_fake, addr) = Fake::start(1, true).await;
    let config = ClientConfig { cluster: Some(ClusterId(8)), ..ClientConfig::default() };
    let error = Client::connect_with([addr], config).await.unwrap_err();
    assert!(error.to_string().contains("cluster"), "{error}");
}

#[tokio::test]
async fn node_with_a_new_address_is_found() {
    let (fake, addr) = Fake::start(1, false).await;
    let client = Client::connect([addr]).await.unwrap();
    let (moved, _) = Fake::start(1, true).await; // its node is node 1 of the same cluster, with another address
    fake.map.lock().nodes = moved.map.lock().nodes.clone();
    let until = tokio::time::Instant::now() + Duration::from_secs(20);
    while moved.writes_at_nodes.load(Ordering::SeqCst) == 0 {
        client.put("k", "v").await.unwrap();
        assert!(tokio::time::Instant::now() < until, "the node's new address was never used");
    }
}

#[tokio::test]
async fn call_without_any_server_is_unavailable_at_its_deadline() {
    let (fake, addr) = Fake::start(1, false).await;
    let client = Client::connect([addr]).await.unwrap();
    fake.close.send_replace(());
    let until = tokio::time::Instant::now() + Duration::from_secs(20);
    // A put that is in flight when the connection closes has an unknown outcome; later puts are certainly not executed.
    while let Error::Unknown { text } = client.put("k", "v").deadline(Duration::from_millis(300)).await.unwrap_err() {
        assert!(tokio::time::Instant::now() < until, "{text}");
    }
    let error = client.put("k", "v").deadline(Duration::from_millis(300)).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
}

#[tokio::test]
async fn addresses_of_two_clusters_are_refused() {
    let ((_one, first), (two, second)) = (Fake::start(1, true).await, Fake::start(1, true).await);
    Client::connect([&first, &second]).await.unwrap();
    two.map.lock().cluster = ClusterId(8);
    for addrs in [[&first, &second], [&second, &first]] {
        let error = Client::connect(addrs).await.unwrap_err();
        assert_eq!(error.code(), Some(RefusalCode::WrongCluster), "{error}");
    }
}
