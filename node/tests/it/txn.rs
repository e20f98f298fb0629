//! Batches over several shards on three nodes: they are atomic and applied once, at whichever step the coordinator crashes.

#![expect(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test starts tasks and timers, and panics on errors"
)]

use crate::common::shards::{FIRST, SECOND, Shards, THIRD, first_time, put, retried};
use crate::common::{CLUSTER, Group, KEYSPACE, TIMEOUT, everything, refusal, small};
use bytes::Bytes;
use shkv_net::link::{CallError, Link, LinkError, done_or_failure};
use shkv_net::session::accept;
use shkv_node::{Step, Steps};
use shkv_proto::frame::VERSION;
use shkv_proto::limits::Limits;
use shkv_proto::map::{KeyspaceInfo, NodeInfo, Part, ShardInfo};
use shkv_proto::message::{
    BatchOp, ChangeReplicas, Condition, Consistency, CountDone, CreateReplica, Failure, Finish, FinishDone, Get,
    GetDone, Heartbeat, Hello, NodeStatus, Prepare, PrepareDone, RefusalCode, RemoveReplica, Resolve, ResolveDone,
    Role, RowRead, Scan, ScanDone, TransferLeader, TxnId, Welcome, Write, WriteDone, WriteId,
};
use shkv_proto::{Epoch, Frame, Header, KeyspaceId, Kind, Map, NodeId, ReplicaId, ShardId, codec};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

fn read(key: &str) -> BatchOp<'_> {
    BatchOp::Read { key: key.as_bytes() }
}

fn check<'a>(key: &'a str, condition: Condition<'a>) -> BatchOp<'a> {
    BatchOp::Check { key: key.as_bytes(), condition }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_over_three_shards_is_atomic() {
    let mut shards = Shards::new(3, small(), Steps::default()).await;
    shards.put("apple", "old-a").await;
    let version = shards.put("kiwi", "old-k").await;
    shards.put("zebra", "old-z").await;
    let ops = [
        put("pear", "new-p"),
        read("zebra"),
        put("lime", "new-l"),
        read("apple"),
        check("kiwi", Condition::Version(version)),
        BatchOp::Delete { key: b"berry", condition: Condition::Absent },
        read("nothing"),
        put("aloe", "new-a"),
    ];
    let response = shards.batch(&ops, "new-pnew-lnew-a", None).await;
    assert_eq!(&response.values[..], b"old-zold-a");
    let row = |version| Some(RowRead { version, value_bytes: 5 });
    assert_eq!(response.done.rows, [row(1), row(1), None]);
    assert_eq!(response.done.removed, 0);
    assert_eq!(response.done.revisions, [(FIRST, 3), (SECOND, 2), (THIRD, 2)]);
    for (key, value) in [("pear", "new-p"), ("lime", "new-l"), ("aloe", "new-a"), ("kiwi", "old-k")] {
        assert_eq!(shards.get(key).await.as_deref(), Some(value), "{key}");
    }
    // If a condition does not hold in any of the shards, nothing is written, and the failure names the operation.
    let ops = [put("apple", "x"), put("pear", "y"), check("kiwi", Condition::Absent)];
    let failed = shards.try_batch(&ops, "xy", None).await.unwrap_err();
    assert_eq!(failed, CallError::Failure(Failure::Condition { operation: 2, version: Some(version) }));
    let ops = [put("pear", "y"), check("apple", Condition::Absent), put("kiwi", "x")];
    let failed = shards.try_batch(&ops, "yx", None).await.unwrap_err();
    assert_eq!(failed, CallError::Failure(Failure::Condition { operation: 1, version: Some(1) }));
    assert_eq!(shards.get("pear").await.as_deref(), Some("new-p"));
    assert_eq!(shards.get("apple").await.as_deref(), Some("old-a"));
    shards.put("kiwi", "free").await; // no lock remains
    shards.put("pear", "free").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_batch_applies_once_with_the_same_response() {
    let mut shards = Shards::new(3, small(), Steps::default()).await;
    shards.put("kiwi", "0").await;
    let ops = [read("kiwi"), put("apple", "1"), put("pear", "2")];
    let id = first_time(7, 1);
    let response = shards.batch(&ops, "12", Some(id)).await;
    shards.put("apple", "between").await;
    shards.put("kiwi", "between").await;
    assert_eq!(shards.batch(&ops, "12", Some(retried(id))).await, response);
    assert_eq!(shards.get("apple").await.as_deref(), Some("between"));
    // A new leader sends the same response.
    let to = (shards.leader(FIRST).await + 1) % 3;
    shards.transfer(FIRST, to).await;
    assert_eq!(shards.batch(&ops, "12", Some(retried(id))).await, response);
    assert_eq!(shards.get("apple").await.as_deref(), Some("between"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_batch_is_refused_and_writes_nothing() {
    let mut shards = Shards::new(1, small(), Steps::default()).await;
    let cases: [(&[BatchOp<'_>], &str, RefusalCode, &str); 3] = [
        (&[put("a", "1"), put("z", "2"), put("a", "3")], "123", RefusalCode::BatchLimits, "operation 2"),
        (&[put("a", "1"), put("", "2")], "12", RefusalCode::KeyEmpty, "operation 1"),
        (&[put("a", "1"), put("z", "2")], "1", RefusalCode::Malformed, "1 bytes"),
    ];
    for (ops, values, code, text) in cases {
        let error = shards.try_batch(ops, values, None).await.unwrap_err();
        assert!(error.to_string().contains(text), "{error}");
        assert_eq!(refusal(error), code);
    }
    assert_eq!(shards.get("a").await, None);
    // Only nodes may send the messages of two-phase commit.
    let txn = TxnId { shard: FIRST, term: 1, number: 1 };
    let refused = shards.attempt::<FinishDone>(SECOND, Kind::Finish, &Finish { txn, commit: true }, b"").await;
    assert_eq!(refusal(refused.unwrap_err()), RefusalCode::NotAllowed);
    let prepare = Prepare { txn, keyspace: KEYSPACE, ops: vec![put("k", "")] };
    let refused = shards.attempt::<PrepareDone>(SECOND, Kind::Prepare, &prepare, b"").await;
    assert_eq!(refusal(refused.unwrap_err()), RefusalCode::NotAllowed);
    let refused = shards.attempt::<ResolveDone>(FIRST, Kind::Resolve, &Resolve { txn }, b"").await;
    assert_eq!(refusal(refused.unwrap_err()), RefusalCode::NotAllowed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_shard_batch_takes_one_entry_others_two_per_shard() {
    let mut shards = Shards::new(1, small(), Steps::default()).await;
    let last = |status: &NodeStatus| status.replicas.iter().map(|replica| replica.log_last).collect::<Vec<_>>();
    let ops = [put("a", "1"), put("k", "2"), put("z", "3")];
    shards.batch(&ops, "123", None).await;
    shards.put("a", "settled").await; // proposed after the release of the batch's decision
    let before = last(&shards.introduce().await[0]);
    shards.batch(&ops, "123", None).await;
    let deadline = Instant::now() + TIMEOUT;
    let after = loop {
        let after = last(&shards.introduce().await[0]);
        // The decision is released after the response was sent.
        if after[0] >= before[0] + 2 || Instant::now() >= deadline {
            break after;
        }
    };
    let costs: Vec<u64> = after.iter().zip(&before).map(|(after, before)| after - before).collect();
    assert_eq!(costs, [2, 2, 2], "decide and release in the first shard; prepare and finish in the others");
    shards.batch(&[put("a", "1"), put("b", "2"), read("c")], "12", None).await;
    assert_eq!(last(&shards.introduce().await[0]), [after[0] + 1, after[1], after[2]]);
}

/// Stops the next coordinator that reaches a given step.
#[derive(Clone, Default)]
struct Trap {
    at: Arc<Mutex<Option<Step>>>,
    stopped: Arc<Notify>,
}

impl Trap {
    fn steps(&self) -> Steps {
        let trap = self.clone();
        Steps::with_hook(move |step| {
            let mut at = trap.at.lock().unwrap();
            let is_wanted = *at == Some(step);
            if is_wanted {
                *at = None;
                trap.stopped.notify_one();
            }
            is_wanted
        })
    }

    /// Repeats a batch until its coordinator has stopped at `step`. Returns the index of the coordinator's node.
    async fn stop_at(&self, shards: &mut Shards, step: Step, ops: &[BatchOp<'_>], values: &str, id: WriteId) -> usize {
        *self.at.lock().unwrap() = Some(step);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let leader = shards.leader(FIRST).await;
            let is_stopped = tokio::select! {
                () = self.stopped.notified() => true,
                result = shards.try_batch(ops, values, Some(id)) => {
                    assert!(result.is_err() || step == Step::AfterRelease, "the batch has finished: {result:?}");
                    assert!(Instant::now() < deadline, "{step:?} is never reached; last: {result:?}");
                    if result.is_ok() {
                        self.stopped.notified().await;
                    }
                    result.is_ok() || self.at.lock().unwrap().is_none()
                }
            };
            if is_stopped {
                return leader;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// The steps of a coordinator.
const COORDINATOR: [Step; 6] = [
    Step::BeforePrepare,
    Step::BeforeDecide,
    Step::DecideProposed,
    Step::AfterDecide,
    Step::BeforeRelease,
    Step::AfterRelease,
];

async fn shards_with_trap() -> (Trap, Shards) {
    let trap = Trap::default();
    let shards = Shards::new(3, small(), trap.steps()).await;
    (trap, shards)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_batch_applies_once_after_any_coordinator_crash() {
    let (trap, mut shards) = shards_with_trap().await;
    for (n, step) in (1..).zip(COORDINATOR) {
        let keys = [format!("a{n}"), format!("k{n}"), format!("z{n}")];
        let ops = [put(&keys[0], "1"), put(&keys[1], "2"), put(&keys[2], "3")];
        let id = first_time(5, n);
        let crashed = trap.stop_at(&mut shards, step, &ops, "123", id).await;
        shards.group.crash(crashed);
        let response = shards.batch(&ops, "123", Some(retried(id))).await;
        shards.put(&keys[1], "after").await;
        assert_eq!(shards.batch(&ops, "123", Some(retried(id))).await, response, "{step:?}");
        for (key, value) in keys.iter().zip(["1", "after", "3"]) {
            assert_eq!(shards.get(key).await.as_deref(), Some(value), "{step:?}: {key}");
        }
        // Each row was written once: a shard's revision counts its writes.
        let revisions: Vec<u64> = response.done.revisions.iter().map(|(_, revision)| *revision).collect();
        assert_eq!(revisions, [n, 2 * n - 1, n], "{step:?}");
        shards.restart(crashed).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_is_atomic_after_any_coordinator_crash() {
    let (trap, mut shards) = shards_with_trap().await;
    for (n, step) in (1..).zip(COORDINATOR) {
        let keys = [format!("a{n}"), format!("k{n}"), format!("z{n}")];
        let ops = [put(&keys[0], "1"), put(&keys[1], "2"), put(&keys[2], "3")];
        let crashed = trap.stop_at(&mut shards, step, &ops, "123", first_time(5, n)).await;
        shards.group.crash(crashed);
        // Reads the last shard first, and the coordinator's shard last.
        let mut present = vec![];
        for key in keys.iter().rev() {
            present.push(shards.get(key).await.is_some());
        }
        match step {
            Step::BeforePrepare | Step::BeforeDecide => assert_eq!(present, [false; 3], "{step:?}"),
            Step::DecideProposed => assert!(present == [false; 3] || present == [true; 3], "{present:?}"),
            _ => assert_eq!(present, [true; 3], "{step:?}"),
        }
        for key in &keys {
            shards.put(key, "free").await;
        }
        shards.restart(crashed).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_writes_of_locked_keys_wait_for_the_decision() {
    let (trap, mut shards) = shards_with_trap().await;
    shards.put("kiwi", "old").await;
    shards.put("lime", "old").await;
    let ops = [put("apple", "new"), put("kiwi", "new"), put("lime", "new")];
    trap.stop_at(&mut shards, Step::AfterDecide, &ops, "newnewnew", first_time(5, 1)).await;
    // The coordinator has stopped; its shard has the decision.
    assert_eq!(shards.get("kiwi").await.as_deref(), Some("new"));
    let ops = [put("apple", "two"), put("kiwi", "two"), put("lime", "two")];
    trap.stop_at(&mut shards, Step::AfterDecide, &ops, "twotwotwo", first_time(5, 2)).await;
    let scan = |start: &str| Scan { start: start.into(), rows_max: 0, ..everything() };
    let (page, values) = shards.until_done::<ScanDone>(SECOND, Kind::Scan, &scan("i"), b"").await;
    assert_eq!((page.rows.len(), &values[..]), (2, &b"twotwo"[..]));
    let ops = [put("apple", "3"), put("kiwi", "3"), put("mango", "3")];
    trap.stop_at(&mut shards, Step::AfterDecide, &ops, "333", first_time(5, 3)).await;
    let counted = shards.until_done::<CountDone>(SECOND, Kind::Count, &scan("i"), b"").await.0;
    assert_eq!(counted.rows, 3, "the committed row is counted");
    // A write of a locked key is applied after the batch.
    let ops = [put("apple", "4"), put("kiwi", "4")];
    trap.stop_at(&mut shards, Step::AfterDecide, &ops, "44", first_time(5, 4)).await;
    let write = Write {
        keyspace: KEYSPACE,
        key: b"kiwi",
        condition: Condition::Value(b"4"),
        id: Some(first_time(6, 1).into()),
    };
    shards.attempt::<WriteDone>(SECOND, Kind::Put, &write, b"5").await.unwrap();
    assert_eq!(shards.get("kiwi").await.as_deref(), Some("5"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_wait_for_a_lock_up_to_their_deadline() {
    let (trap, mut shards) = shards_with_trap().await;
    shards.put("kiwi", "old").await;
    let ops = [put("apple", "new"), put("kiwi", "new")];
    let coordinator = trap.stop_at(&mut shards, Step::BeforeDecide, &ops, "newnew", first_time(5, 1)).await;
    let leader = shards.leader(SECOND).await;
    shards.transfer(THIRD, leader).await;
    let get = |consistency| Get { keyspace: KEYSPACE, key: b"kiwi", consistency };
    let send = |head: Vec<u8>, kind, tail: &'static [u8]| {
        let link = shards.group.nodes[leader].as_ref().unwrap().1.clone();
        let frame = Frame::new(Header { shard: SECOND, ..Header::new(kind) }, head, tail);
        async move { link.call(frame, Instant::now() + Duration::from_millis(600)).await.map(done_or_failure) }
    };
    // An eventual read returns the old row.
    let response = send(codec::encode(&get(Consistency::Eventual)).unwrap(), Kind::Get, b"").await.unwrap().unwrap();
    assert_eq!(&response.tail[..], b"old");
    // A scan of several shards in one request does not wait for locks: if it is linearizable, it fails.
    let page = |consistency| Scan { other_shards: vec![THIRD], consistency, ..everything() };
    let response = send(codec::encode(&page(Consistency::Eventual)).unwrap(), Kind::Scan, b"").await.unwrap().unwrap();
    assert_eq!(&response.tail[..], b"old");
    let response = send(codec::encode(&page(Consistency::Linearizable)).unwrap(), Kind::Scan, b"").await.unwrap();
    assert!(matches!(&response, Err(Failure::Busy { text, .. }) if text.contains("transaction")), "{response:?}");
    let write = Write { keyspace: KEYSPACE, key: b"kiwi", condition: Condition::Always, id: None };
    let (read, written) = tokio::join!(
        send(codec::encode(&get(Consistency::Linearizable)).unwrap(), Kind::Get, b""),
        send(codec::encode(&write).unwrap(), Kind::Put, b"x"),
    );
    for result in [read, written] {
        // The response arrives at about the same time as the client's own deadline.
        assert!(matches!(result, Ok(Err(Failure::Busy { .. })) | Err(LinkError::Expired)), "{result:?}");
    }
    let conflict = shards.try_batch(&[put("apple", "x"), put("kiwi", "x")], "xx", None).await.unwrap_err();
    assert!(matches!(conflict, CallError::Failure(Failure::Aborted { .. })), "{conflict}");
    // Only the leader of the transaction's term can commit it, so a change of leader aborts the transaction.
    shards.transfer(FIRST, (coordinator + 1) % 3).await;
    assert_eq!(shards.get("kiwi").await.as_deref(), Some("old"));
    assert_eq!(shards.get("apple").await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contended_lock_is_released_despite_frequent_failovers() {
    let (trap, mut shards) = shards_with_trap().await;
    let ops = [put("apple", "1"), put("kiwi", "1")];
    let coordinator = trap.stop_at(&mut shards, Step::BeforeDecide, &ops, "11", first_time(5, 1)).await;
    shards.transfer(FIRST, (coordinator + 1) % 3).await;
    let deadline = Instant::now() + TIMEOUT;
    let mut transferred = Instant::now();
    while let Err(error) = shards.try_batch(&[put("apple", "2"), put("kiwi", "2")], "22", None).await {
        assert!(Instant::now() < deadline, "the lock is not released; last: {error}");
        // Each term is shorter than the age at which a lock is resolved if no request waits for it.
        if transferred.elapsed() > Duration::from_millis(500) {
            let to = (shards.leader(SECOND).await + 1) % 3;
            shards.transfer(SECOND, to).await;
            transferred = Instant::now();
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(shards.get("kiwi").await.as_deref(), Some("2"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decision_is_released_after_a_failed_leadership_transfer() {
    let (reached, was_reached) = (Arc::new(Notify::new()), Arc::new(AtomicBool::new(false)));
    let hook = {
        let reached = reached.clone();
        move |step| {
            if step == Step::BeforeRelease && !was_reached.swap(true, Ordering::Relaxed) {
                reached.notify_one();
                std::thread::sleep(Duration::from_millis(100)); // until the transfer has started
            }
            false
        }
    };
    let mut shards = Shards::new(3, small(), Steps::with_hook(hook)).await;
    let leader = shards.leader(FIRST).await;
    shards.transfer(SECOND, leader).await;
    shards.put("apple", "settled").await;
    let first_shard = async |shards: &mut Shards| {
        let status = shards.introduce().await.into_iter().nth(leader);
        let first = status.unwrap().replicas.into_iter().find(|it| it.shard == FIRST).unwrap();
        (first.term, first.log_last)
    };
    let (term, before) = first_shard(&mut shards).await;
    // The transfer fails because its target has lost its replica. A transfer to a crashed node would be refused.
    let target = (leader + 1) % 3;
    shards.group.remove(target, target as u64 + 1).await;
    let link = shards.group.nodes[leader].as_ref().unwrap().1.clone();
    let transfer = codec::encode(&TransferLeader { to: ReplicaId(target as u64 + 1) }).unwrap();
    let transfer = Frame::new(Header { shard: FIRST, ..Header::new(Kind::TransferLeader) }, transfer, vec![]);
    let ops = [put("apple", "1"), put("kiwi", "1")];
    let (done, transferred) = tokio::join!(shards.try_batch(&ops, "11", None), async {
        reached.notified().await;
        link.ask::<()>(transfer, Instant::now() + TIMEOUT).await
    });
    assert!(done.is_ok() && transferred.is_ok(), "{done:?}, {transferred:?}");
    let deadline = Instant::now() + TIMEOUT;
    while first_shard(&mut shards).await != (term, before + 2) {
        assert!(Instant::now() < deadline, "{:?} after {:?}", first_shard(&mut shards).await, (term, before));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_lacks_only_revisions_of_unfinished_shards() {
    let decided = Arc::new(Notify::new());
    let (resume, resumed) = std::sync::mpsc::channel();
    let hook = {
        let (decided, resumed) = (decided.clone(), Mutex::new(resumed));
        move |step| {
            if step == Step::AfterDecide {
                decided.notify_one();
                resumed.lock().unwrap().recv().unwrap();
            }
            false
        }
    };
    let group = Group::bare(2, small(), Steps::with_hook(hook)).await;
    let ids = group.ids.clone();
    let mut shards = Shards::placed(group, [&ids[..1], &ids[..1], &ids[1..]]).await;
    let (third, link) = shards.group.nodes[1].take().unwrap();
    let ops = [put("apple", "1"), put("kiwi", "2"), put("pear", "3")];
    // Without other responses, the link would consider the node silent while it waits for the third shard, and the batch would be retried.
    let coordinator = shards.group.nodes[0].as_ref().unwrap().1.clone();
    let _polling = AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            let status = Frame::new(Header::new(Kind::Status), vec![], vec![]);
            let _ = coordinator.call(status, Instant::now() + TIMEOUT).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }));
    let (response, ()) = tokio::join!(shards.batch(&ops, "123", Some(first_time(5, 1))), async {
        decided.notified().await;
        drop(third);
        while link.is_up() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        resume.send(()).unwrap();
    });
    assert_eq!(response.done.revisions, [(FIRST, 1), (SECOND, 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_gets_its_outcome_on_a_full_disk() {
    let mut shards = Shards::new(1, small(), Steps::default()).await;
    let batches = [vec![put("apple", "")], vec![put("berry", ""), put("kiwi", "")]];
    let mut responses = Vec::new();
    for (sequence, ops) in (1..).zip(&batches) {
        responses.push(shards.batch(ops, "", Some(first_time(5, sequence))).await);
    }
    let deletes = [b"apple", b"berry"].map(|key| BatchOp::Delete { key, condition: Condition::Always });
    shards.batch(&deletes, "", None).await; // without the rows, the same puts need room again
    shards.group.crash(0);
    shards.group.tuning.disk_reserve_bytes = u64::MAX;
    shards.group.start(0).await;
    for ((sequence, ops), response) in (1..).zip(&batches).zip(responses) {
        assert_eq!(shards.batch(ops, "", Some(retried(first_time(5, sequence)))).await, response);
        let unseen = first_time(6, sequence);
        let awaited = shards.try_batch(ops, "", Some(retried(unseen))).await;
        assert!(matches!(awaited, Err(CallError::Failure(Failure::Busy { .. }))), "{awaited:?}");
        for age_ms in [0, 4_000] {
            let refused = shards.try_batch(ops, "", Some(WriteId { age_ms, ..unseen })).await.unwrap_err();
            assert_eq!(refusal(refused), RefusalCode::DiskFull);
        }
    }
    assert_eq!((shards.get("apple").await, shards.get("berry").await), (None, None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retired_shard_keeps_replicas_until_transactions_finish() {
    let (trap, mut shards) = shards_with_trap().await;
    let ops = [put("apple", "1"), put("kiwi", "1")];
    let coordinator = trap.stop_at(&mut shards, Step::AfterDecide, &ops, "11", first_time(5, 1)).await;
    shards.retire(FIRST).await;
    let alone = |leader: usize| {
        let others = (0..3).filter(|at| *at != leader).map(|at| ReplicaId(at as u64 + 1));
        ChangeReplicas { remove: others.collect(), ..ChangeReplicas::default() }
    };
    let result = shards.ask::<()>(coordinator, FIRST, Kind::ChangeReplicas, &alone(coordinator), b"").await;
    assert!(
        matches!(&result, Err(CallError::Failure(Failure::Busy { text, .. })) if text.contains("finished")),
        "{result:?}"
    );
    let write = Write { keyspace: KEYSPACE, key: b"apple", condition: Condition::Always, id: None };
    let result = shards.ask::<WriteDone>(coordinator, FIRST, Kind::Put, &write, b"2").await;
    assert!(matches!(result, Err(CallError::Failure(Failure::WrongShard { .. }))), "{result:?}");
    // The next leader finishes the transaction.
    let next = (coordinator + 1) % 3;
    shards.transfer(FIRST, next).await;
    assert_eq!(shards.get("kiwi").await.as_deref(), Some("1"));
    shards.until_done::<()>(FIRST, Kind::ChangeReplicas, &alone(next), b"").await;
    let last = RemoveReplica { replica: ReplicaId(next as u64 + 1) };
    shards.until_done::<()>(FIRST, Kind::RemoveReplica, &last, b"").await;
    let has_replica = |status: &NodeStatus| status.replicas.iter().any(|here| here.shard == FIRST);
    assert!(!has_replica(&shards.introduce().await[next]));
}

/// Starts a server that completes the handshake of a node and then sends nothing, like a machine that is cut off from the network.
async fn silent_node(id: NodeId) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut sessions = vec![];
        while let Ok((stream, _)) = listener.accept().await {
            let welcome = Welcome {
                version: VERSION,
                cluster: Some(CLUSTER),
                role: Role::Node(id),
                name: "silent".into(),
                limits: Limits::OURS,
            };
            sessions.push(accept(stream, |_, _| Ok(welcome)).await);
        }
    });
    addr
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_resolved_while_a_replica_is_unreachable() {
    let group = Group::bare(2, small(), Steps::default()).await;
    let silent = NodeId(77);
    // The coordinator's shard is FIRST. Node 0, which has the lock in SECOND, has no replica of FIRST.
    let replica_nodes = [vec![silent, group.ids[1]], vec![group.ids[0]]];
    let parts = [(vec![], Some(b"h".to_vec())), (b"h".to_vec(), None)].map(|(start, end)| Part::Range { start, end });
    let shards = [FIRST, SECOND].into_iter().zip(parts).zip(&replica_nodes);
    let shards: Vec<_> =
        shards.map(|((id, part), replica_nodes)| ShardInfo::new(id, KEYSPACE, part, replica_nodes)).collect();
    for (at, info) in [1, 0].into_iter().zip(&shards) {
        let replica = info.replicas.iter().find(|replica| replica.node == group.ids[at]).unwrap().id;
        let create = CreateReplica {
            cluster: CLUSTER,
            shard: info.id,
            keyspace: KEYSPACE,
            part: info.part.clone(),
            replica,
            founders: vec![replica],
            replica_nodes: vec![(replica, group.ids[at])],
            campaign: true,
        };
        let () = group.ask(at, Kind::CreateReplica, &create, Bytes::new()).await.unwrap().0;
    }
    let mut nodes: Vec<_> = group.ids.iter().map(|id| NodeInfo::new(*id, format!("{id}"), "")).collect();
    nodes.push(NodeInfo::new(silent, "silent", ""));
    nodes.sort_by_key(|node| node.id);
    let map = Map {
        epoch: Epoch(1),
        nodes,
        keyspaces: vec![KeyspaceInfo { id: KEYSPACE, name: "default".into(), replicas: 2 }],
        shards,
        next_shard: ShardId(3),
        next_keyspace: KeyspaceId(2),
        ..Map::empty(CLUSTER)
    };
    let mut addrs: Vec<_> =
        group.nodes.iter().flatten().map(|(node, _)| (node.id(), node.addr().to_string())).collect();
    addrs.push((silent, silent_node(silent).await));
    for at in 0..2 {
        let beat = Heartbeat { addrs: addrs.clone(), map: Some(map.clone()), retired: None };
        group.ask::<NodeStatus>(at, Kind::Heartbeat, &beat, Bytes::new()).await.unwrap();
    }
    let holder = &group.nodes[0].as_ref().unwrap().0;
    let peer = Link::open(holder.addr().to_string(), Hello::new(Some(CLUSTER), Role::Node(silent)), |_| Ok(()));
    let header = Header { shard: SECOND, ..Header::new(Kind::Prepare) };
    let txn = TxnId { shard: FIRST, term: 1, number: 1 };
    let prepare = codec::encode(&Prepare { txn, keyspace: KEYSPACE, ops: vec![put("kiwi", "new")] }).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = peer.ask::<PrepareDone>(Frame::new(header, prepare.clone(), "new"), deadline).await {
        assert!(Instant::now() < deadline, "the prepare fails; last: {error}"); // until the shard has a leader
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let get = Get { keyspace: KEYSPACE, key: b"kiwi", consistency: Consistency::Linearizable };
    let header = Header { shard: SECOND, ..Header::new(Kind::Get) };
    let get = Frame::new(header, codec::encode(&get).unwrap(), vec![]);
    let (done, _) = loop {
        match group.nodes[0].as_ref().unwrap().1.ask::<GetDone>(get.clone(), deadline).await {
            // The get waits for the lock for most of a second, after which a link takes its node for silent.
            Err(CallError::Link(LinkError::Lost(_))) => assert!(Instant::now() < deadline, "the lock stays"),
            result => break result.unwrap(),
        }
    };
    assert_eq!(done.version, None, "the transaction was aborted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outcomes_and_locks_survive_a_restart_of_all_nodes() {
    let (trap, mut shards) = shards_with_trap().await;
    let write =
        Write { keyspace: KEYSPACE, key: b"kiwi", condition: Condition::Absent, id: Some(first_time(9, 1).into()) };
    let first: WriteDone = shards.until_done(SECOND, Kind::Put, &write, b"once").await.0;
    let ops = [put("apple", "1"), put("pear", "1")];
    let done = shards.batch(&ops, "11", Some(first_time(9, 2))).await;
    let locked = [put("avocado", "2"), put("zebra", "2")];
    trap.stop_at(&mut shards, Step::AfterDecide, &locked, "22", first_time(9, 3)).await;
    // Writes more than the memtable holds: the outcomes and locks are flushed, and the log is compacted.
    for n in 0..600 {
        let key = format!("{}{n:04}", ["b", "m", "y"][n % 3]);
        shards.put(&key, &"v".repeat(2_000)).await;
    }
    let flushed =
        |status: &NodeStatus| status.replicas.iter().all(|replica| replica.flushed > 3 && replica.log_first > 3);
    let deadline = Instant::now() + TIMEOUT;
    while !shards.introduce().await.iter().all(flushed) {
        assert!(Instant::now() < deadline, "the rows are never flushed");
        tokio::time::sleep(Duration::from_millis(20)).await;
        shards.put("zzz", &"v".repeat(20_000)).await;
        shards.put("azz", &"v".repeat(20_000)).await;
        shards.put("kzz", &"v".repeat(20_000)).await;
    }
    for at in 0..3 {
        shards.group.crash(at);
    }
    for at in 0..3 {
        shards.restart(at).await;
    }
    let retry = Write { id: Some(retried(first_time(9, 1)).into()), ..write };
    assert_eq!(shards.until_done::<WriteDone>(SECOND, Kind::Put, &retry, b"once").await.0, first);
    assert_eq!(shards.batch(&ops, "11", Some(retried(first_time(9, 2)))).await, done);
    assert_eq!(shards.get("zebra").await.as_deref(), Some("2"));
    assert_eq!(shards.get("avocado").await.as_deref(), Some("2"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_contains_write_outcomes() {
    let mut shards = Shards::new(3, small(), Steps::default()).await;
    let late = (shards.leader(SECOND).await + 1) % 3;
    shards.group.crash(late);
    let write =
        Write { keyspace: KEYSPACE, key: b"kiwi", condition: Condition::Absent, id: Some(first_time(9, 1).into()) };
    let first: WriteDone = shards.until_done(SECOND, Kind::Put, &write, b"once").await.0;
    let deadline = Instant::now() + TIMEOUT;
    let of_second =
        |status: &NodeStatus| status.replicas.iter().any(|r| r.shard == SECOND && r.leads && r.log_first > 10);
    let mut n = 0;
    while !shards.introduce().await.iter().any(of_second) {
        assert!(Instant::now() < deadline, "the log is never compacted");
        n += 1;
        shards.put(&format!("m{n}"), &"v".repeat(10_000)).await;
    }
    shards.restart(late).await;
    let here = shards.group.ids[late];
    let caught_up = |status: &NodeStatus| {
        status.id == here && status.replicas.iter().any(|r| r.shard == SECOND && r.snapshots_installed > 0)
    };
    while !shards.introduce().await.iter().any(caught_up) {
        assert!(Instant::now() < deadline, "no snapshot is installed");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    shards.transfer(SECOND, late).await;
    let retry = Write { id: Some(retried(first_time(9, 1)).into()), ..write };
    assert_eq!(shards.until_done::<WriteDone>(SECOND, Kind::Put, &retry, b"once").await.0, first);
}
