//! What the Rust library promises about deadlines, cancellation, transactions and repetitions.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]
#![expect(
    clippy::disallowed_methods,
    reason = "sleeps: to pass a deadline, and to let a cancelled request arrive first"
)]

use crate::backup::start;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use shkv_client::{Client, Error, KeyRange, RefusalCode, Transaction, WatchEvent};
use shkv_tests::{TIMEOUT, wait_until};
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

const SOON: Duration = Duration::from_millis(50);

async fn value(client: &Client, key: &str) -> Option<String> {
    client.get(key).await.unwrap().map(|row| String::from_utf8_lossy(&row.value).into_owned())
}

#[test]
fn client_outlives_its_runtime() {
    let (_data, cluster) = start(&["--shards", "2"]);
    let client = Runtime::new().unwrap().block_on(cluster.client());
    let mut abandoned_watches = vec![];
    for round in ["1", "2"] {
        let calls = async {
            let mut events = client.watch(..).events();
            assert_eq!(events.next().await.unwrap(), WatchEvent::Ready);
            for _ in 0..3 {
                client.put("k", round).await.unwrap();
                assert!(matches!(events.next().await.unwrap(), WatchEvent::Change(_)));
            }
            abandoned_watches.push(events);
            value(&client, "k").await
        };
        let read = Runtime::new().unwrap().block_on(async { timeout(TIMEOUT, calls).await });
        assert_eq!(read.unwrap().as_deref(), Some(round));
    }
}

#[test]
fn call_returns_while_the_runtime_of_its_client_is_idle() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let idle = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = idle.block_on(cluster.client());
    idle.block_on(client.put("k", "v").into_future()).unwrap();
    let call = async { timeout(TIMEOUT, client.put("k", "w").deadline(SOON)).await };
    assert!(matches!(Runtime::new().unwrap().block_on(call), Ok(Err(Error::Unknown { .. }))));
}

#[tokio::test(flavor = "multi_thread")]
async fn library_keeps_its_promises() {
    let (_data, cluster) = start(&["--shards", "4"]);
    let client = cluster.client().await;
    keys_make_repetitions_safe(&client).await;
    empty_prefix_deletes_nothing(&client).await;
    cancelled_calls_leave_nothing(&client).await;
    transaction_ends_with_its_function(&client).await;
    transaction_requires_a_lock(&client).await;
    reading_transaction_ends_beside_a_writer(&client).await;
    scans_and_watches_are_streams(&client).await;
}

async fn keys_make_repetitions_safe(client: &Client) {
    let order = |amount| (0..8).fold(client.txn().add("paid", amount), |txn, n| txn.put(format!("order/{n}"), ""));
    let first = order(10).idempotency_key("a").commit_with_writes().await.unwrap();
    assert_eq!(order(10).idempotency_key("a").commit_with_writes().await.unwrap(), first);
    assert_eq!(order(11).idempotency_key("a").commit().await.unwrap_err().code(), Some(RefusalCode::Conflict));
    assert_eq!(order(10).idempotency_key("").commit().await.unwrap_err().code(), Some(RefusalCode::Malformed));
    for _ in 0..2 {
        assert_eq!(client.change("paid").add(1).idempotency_key("a").await.unwrap().told, [11]);
        assert_eq!(client.delete("order/0").idempotency_key("a").await.unwrap().removed, 1);
        assert_eq!(client.batch().delete("order/1").idempotency_key("a").await.unwrap().removed, 1);
        client.put("state", "new").idempotency_key("a").await.unwrap();
        client.change("state").append("+").await.unwrap();
    }
    assert_eq!(value(client, "state").await.unwrap(), "new++");
}

async fn empty_prefix_deletes_nothing(client: &Client) {
    let rows = client.count(..).await.unwrap();
    let all = || KeyRange::prefix("");
    for delete in [client.delete_range(all()), client.delete_range(all().and(("a"..).into()))] {
        assert_eq!(delete.await.unwrap_err().code(), Some(RefusalCode::Malformed));
    }
    assert!(rows > 0);
    assert_eq!([client.count(all()).await.unwrap(), client.count(..).prefix("").await.unwrap()], [rows; 2]);
}

async fn cancelled_calls_leave_nothing(client: &Client) {
    let day = Duration::from_secs(24 * 3_600);
    for name in ["a", "b", "c"] {
        assert!(client.lock(name).ttl(day).into_future().now_or_never().is_none());
        assert!(client.snapshot().ttl(day).into_future().now_or_never().is_none());
        sleep(SOON).await;
        let held = client.lock(name).wait(TIMEOUT).await.unwrap();
        let busy = client.lock(name).wait(SOON).await.unwrap_err();
        assert!(busy.is_lock_busy() && busy.to_string().contains("busy") && matches!(busy, Error::Condition { .. }));
        assert!(held.release().await.unwrap());
    }
    wait_until("the snapshots are released", async || client.snapshots(["default"]).await.unwrap().is_empty()).await;
}

async fn transaction_ends_with_its_function(client: &Client) {
    let endless = client.transact_within(SOON, |_| std::future::pending::<Result<(), Error>>()).await;
    let blocking = client.transact_within(SOON, |txn| async move {
        std::thread::sleep(2 * SOON);
        txn.put("late", "1");
        Ok(())
    });
    assert!(matches!((endless, blocking.await), (Err(Error::Unavailable { .. }), Err(Error::Unavailable { .. }))));

    let kept: RefCell<Option<Transaction>> = RefCell::default();
    let own_error = client.try_transact(|txn| {
        txn.put("late", "1");
        kept.replace(Some(txn));
        async { Err::<(), Box<dyn std::error::Error>>("sold out".into()) }
    });
    assert_eq!(own_error.await.unwrap_err().to_string(), "sold out");
    let ended = kept.take().unwrap();
    assert!(ended.add("late", 1).is_err() && ended.get("late").await.is_err());
    assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| ended.put("late", "1"))).is_err());
    assert_eq!(value(client, "late").await, None);
}

async fn transaction_requires_a_lock(client: &Client) {
    let lock = &client.lock("printer").await.unwrap();
    let print = |page: &'static str| {
        client.transact(move |txn| async move {
            txn.require(lock);
            txn.put("printed", page);
            Ok(())
        })
    };
    print("1").await.unwrap();
    client.delete("lock/printer").await.unwrap();
    assert_eq!(print("2").await.unwrap_err().code(), Some(RefusalCode::Conflict));
    assert_eq!(value(client, "printed").await.unwrap(), "1");
}

async fn reading_transaction_ends_beside_a_writer(client: &Client) {
    let transfer = || client.txn().add("account/a", 1).add("account/b", -1).commit();
    transfer().await.unwrap();
    let attempts = &Cell::new(0);
    let balances = client.transact_within(TIMEOUT, |txn| async move {
        attempts.set(attempts.get() + 1);
        let first = txn.get("account/a").await?.unwrap().value;
        transfer().await?;
        Ok((first, txn.scan("account/b".."account/c").await?.remove(0).value))
    });
    assert_eq!(balances.await.unwrap(), ("3".into(), "-3".into()));
    assert_eq!(attempts.get(), 3);
}

async fn scans_and_watches_are_streams(client: &Client) {
    let keys: Vec<_> = client.scan(..).prefix("account/").stream().map_ok(|row| row.key).try_collect().await.unwrap();
    assert_eq!(keys, ["account/a", "account/b"]);
    let events: Vec<_> = client.watch(..).prefix("account/").initial().stream().take(3).try_collect().await.unwrap();
    assert!(matches!(events[..], [WatchEvent::Change(_), WatchEvent::Change(_), WatchEvent::Ready]), "{events:?}");
}
