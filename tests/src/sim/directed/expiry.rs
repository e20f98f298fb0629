//! Scenarios in which writers never stop, and expired data must still be removed within a bound.

use super::{ClientResult, LARGE_HISTORY_BYTES, Scenario, run_directed};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use crate::sim::workload;
use futures_util::future::try_join_all;
use shkv_client::{Client, Keyspace, WatchEvent};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Many rows expire together beside a few writes. Then writers put more expiring rows into each entry than it can remove.
pub const BUSY_EXPIRY: Scenario = Scenario {
    name: "busy-expiry",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, enlarge_buffers, expire_rows),
};

/// The keyspace of the scenarios. It is a Redis database.
const KEYSPACE: &str = "db7";
/// Time to live of the writers' data.
const TTL: Duration = Duration::from_millis(200);
/// Number of concurrent writers of rows, and the rows in each of their batches.
const WRITERS: usize = 3;
const BATCH_ROWS: usize = 300;
/// Number of rows that expire together.
const BURST_ROWS: usize = 2_000;
/// Longest time from the expiry of a row to its removal.
const LAG_MAX: Duration = Duration::from_secs(2);
/// Number of consecutive rows whose lag is measured while the writers run.
const PROBES: usize = 8;

/// With the usual few kilobytes, flushes would slow the writers.
fn enlarge_buffers(run: &mut Run) {
    run.cluster.tuning.table_bytes = 1 << 20;
    run.cluster.tuning.log_retain_bytes = 1 << 20;
    run.cluster.tuning.history_bytes = LARGE_HISTORY_BYTES;
}

fn expire_rows(run: &mut Run) {
    run.delay_nodes(&(10..12));
    let addrs = run.cluster.addrs(&run.sim);
    run.run_clients("the writers of expiring rows", async move {
        let client = workload::connect(&addrs).await;
        let keyspace = client.create_keyspace(KEYSPACE).shards(1).await?;
        put_expiring(&keyspace, "burst", BURST_ROWS).await?;
        beside([write_slowly(&keyspace)], check_lag(&client, &keyspace, 1)).await?;
        let writers = (0..WRITERS).map(|writer| write_batches(&keyspace, writer));
        beside(writers, check_lag(&client, &keyspace, PROBES)).await?;
        Ok(client.drop_keyspace(KEYSPACE).await?)
    });
}

/// Runs a check while writers run, which end only by an error.
async fn beside(
    writers: impl IntoIterator<Item = impl Future<Output = ClientResult>>,
    check: impl Future<Output = ClientResult>,
) -> ClientResult {
    tokio::select! { // no branch is polled again
        biased;
        result = try_join_all(writers) => result.map(drop),
        result = check => result,
    }
}

async fn put_expiring(keyspace: &Keyspace, prefix: &str, rows: usize) -> ClientResult {
    (0..rows).fold(keyspace.txn(), |txn, row| txn.put(format!("{prefix}/{row}"), "").ttl(TTL)).commit().await?;
    Ok(())
}

async fn write_slowly(keyspace: &Keyspace) -> ClientResult {
    loop {
        keyspace.put("permanent", "").await?;
        sleep(TTL).await;
    }
}

async fn write_batches(keyspace: &Keyspace, writer: usize) -> ClientResult {
    let mut batch = 0_u64;
    loop {
        batch += 1;
        put_expiring(keyspace, &format!("{batch}/{writer}"), BATCH_ROWS).await?;
    }
}

/// Writes expiring rows one after the other, and waits until a watch reports the removal of each.
async fn check_lag(client: &Client, keyspace: &Keyspace, probes: usize) -> ClientResult {
    let mut events = keyspace.watch(..).prefix("probe").events();
    while events.next().await? != WatchEvent::Ready {}
    for _ in 0..probes {
        put_expiring(keyspace, "probe", 1).await?;
        let removal = async {
            while !matches!(events.next().await?, WatchEvent::Change(change) if change.value.is_none()) {}
            ClientResult::Ok(())
        };
        let is_removed = timeout(TTL + LAG_MAX, removal).await.ok().transpose()?.is_some();
        let reported_ms = client.loads().await?.nodes.iter().map(|(_, load)| load.expired_ms).max();
        let reported = Duration::from_millis(reported_ms.unwrap_or(0));
        if !is_removed || reported > LAG_MAX {
            // The metric is up to a heartbeat old.
            let metric = if reported > LAG_MAX / 2 { "as its metric shows" } else { "but its metric hides that" };
            return Err(format!("expiry falls behind, {metric}: {reported:?}").into());
        }
    }
    Ok(())
}
