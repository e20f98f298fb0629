//! Reads of several rows of a shard in one request.

use crate::common::shards::{FIRST, SECOND, Shards};
use crate::common::{KEYSPACE, TIMEOUT, refusal};
use shkv_net::link::CallError;
use shkv_node::{Steps, Tuning};
use shkv_proto::message::{
    Change, ChangeDone, ChangeOp, Condition, Expiry, Failure, Get, GetMany, GetManyDone, GetManyRow, GetWithExpiryDone,
    Heartbeat, HeartbeatLevel, NodeStatus, RefusalCode,
};
use shkv_proto::{Kind, codec};
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_many_returns_rows_in_memory() {
    // Small memtables would be flushed, and rows that are not cached are skipped.
    let mut shards = Shards::new(1, Tuning::default(), Steps::default()).await;
    let heartbeat = Heartbeat { addrs: vec![], map: None, retired: None };
    let feature_level = codec::encode(&HeartbeatLevel { cluster: 2 }).unwrap();
    shards.group.ask::<NodeStatus>(0, Kind::Heartbeat, &heartbeat, feature_level.into()).await.unwrap();
    let kiwi = shards.put("kiwi", "green").await;
    let long = shards.put("long", &"x".repeat(100 << 10)).await;
    let expire = ChangeOp::Expire { expiry: Expiry::After { ms: 3_600_000 }, only: Default::default() };
    let ops = vec![ChangeOp::Set { value_bytes: 4 }, expire];
    let change = Change { keyspace: KEYSPACE, key: b"mango", condition: Condition::Always, id: None, ops };
    let mango: ChangeDone = shards.until_done(SECOND, Kind::Change, &change, b"ripe").await.0;

    let all = GetMany { keyspace: KEYSPACE, keys: vec![b"kiwi", b"none", b"long", b"mango", b"kiwi"] };
    let with_lease = async {
        loop {
            // Without a lease the leader returns no rows.
            let (done, values) = shards.until_done::<GetManyDone>(SECOND, Kind::GetMany, &all, b"").await;
            if done.rows[0] != GetManyRow::Skipped {
                break (done, values);
            }
        }
    };
    let (done, values) = timeout(TIMEOUT, with_lease).await.expect("the leader gets a lease");
    let green = GetManyRow::Row { version: kiwi, expires: None, value_bytes: 5 };
    let ripe = GetManyRow::Row { version: mango.version.unwrap(), expires: mango.expires, value_bytes: 4 };
    assert_eq!(done.rows, [green, GetManyRow::Absent, GetManyRow::Skipped, ripe, green]);
    assert_eq!(&values[..], b"greenripegreen");
    assert!(mango.expires > Some(done.now) && done.revision >= long);

    // A request for a single row also returns a large value.
    for (key, bytes, expires) in [("mango", 4, mango.expires), ("long", 100 << 10, None), ("none", 0, None)] {
        let get = Get { keyspace: KEYSPACE, key: key.as_bytes(), consistency: Default::default() };
        let (done, value) = shards.until_done::<GetWithExpiryDone>(SECOND, Kind::GetWithExpiry, &get, b"").await;
        assert_eq!((value.len(), done.expires, done.version.is_some()), (bytes, expires, bytes > 0), "{key}");
    }

    let foreign = shards.ask::<GetManyDone>(0, FIRST, Kind::GetMany, &all, b"").await;
    assert!(matches!(foreign, Err(CallError::Failure(Failure::WrongShard { .. }))), "{foreign:?}");
    let nothing = GetMany { keys: vec![], ..all };
    let refused = shards.ask::<GetManyDone>(0, SECOND, Kind::GetMany, &nothing, b"").await;
    assert_eq!(refusal(refused.unwrap_err()), RefusalCode::BatchLimits);
}
