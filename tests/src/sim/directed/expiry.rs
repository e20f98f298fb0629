//! Scenarios in which writers never stop, and expired data must still be removed within a bound.

use super::fairness::connect;
use super::quotas::execute;
use super::{ClientResult, LARGE_HISTORY_BYTES, Scenario, run_directed};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use crate::sim::workload;
use bytes::Bytes;
use futures_util::future::try_join_all;
use shkv_client::collections::page::{load_marker_key, owner_key, page_key};
use shkv_client::{Client, Keyspace, WatchEvent};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Many rows expire together beside a few writes. Then writers put more expiring rows into each entry than it can remove.
pub const BUSY_EXPIRY: Scenario = Scenario {
    name: "busy-expiry",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, enlarge_buffers, expire_rows),
};

/// Redis clients keep creating collections with pages, which expire. A renamed collection and a load must keep theirs.
pub const BUSY_SWEEP: Scenario = Scenario {
    name: "busy-sweep",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, enlarge_buffers, expire_collections),
};

/// The keyspace of the scenarios. It is a Redis database.
const KEYSPACE: &str = "db7";
/// Time to live of the writers' data.
const TTL: Duration = Duration::from_millis(200);
/// Number of concurrent writers of rows, and the rows in each of their batches.
const WRITERS: usize = 3;
const BATCH_ROWS: usize = 200;
/// Number of rows that expire together.
const BURST_ROWS: usize = 1_500;
/// Longest time from the expiry of a row to its removal.
const LAG_MAX: Duration = Duration::from_secs(2);
/// Number of consecutive rows whose lag is measured while the writers run.
const PROBES: usize = 6;
/// Number of concurrent writers of collections.
const COLLECTION_WRITERS: usize = 6;
/// Longest time from the creation of an expiring collection to the removal of its pages.
const PAGES_LAG_MAX: Duration = Duration::from_secs(3);

/// Keeps the rows in memory. A simulated flush takes a step for every few rows, which is too slow for these numbers.
pub(super) fn enlarge_buffers(run: &mut Run) {
    run.cluster.tuning.table_bytes = 32 << 20;
    run.cluster.tuning.log_retain_bytes = 32 << 20;
    run.cluster.tuning.history_bytes = LARGE_HISTORY_BYTES;
}

fn expire_rows(run: &mut Run) {
    run.delay_nodes(&(20..22));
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

/// Writes expiring rows sequentially, and waits until a watch reports the removal of each.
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

fn expire_collections(run: &mut Run) {
    run.delay_nodes(&(20..22));
    let addrs = run.cluster.addrs(&run.sim);
    let redis_addr = run.cluster.redis_addrs(&run.sim).remove(0);
    run.run_clients("the writers of expiring collections", async move {
        let client = workload::connect(&addrs).await;
        let keyspace = client.create_keyspace(KEYSPACE).shards(2).await?.with_pages();
        let mut redis = connect(&redis_addr).await;
        execute(&mut redis, "SELECT 7").await?;
        execute(&mut redis, &push_pages("kept")).await?;
        // These are the rows of a load that has not written its root yet.
        let tree = u64::MAX / 4;
        let load = keyspace.txn().put(owner_key(tree), "loaded").put(load_marker_key(tree), "");
        load.put(page_key(tree, 1), "page").commit().await?;
        let kept = hidden_keys(&keyspace).await?;
        let rename = async move {
            loop {
                execute(&mut redis, "RENAME kept renamed").await?;
                execute(&mut redis, "RENAME renamed kept").await?;
            }
        };
        let writers = (0..COLLECTION_WRITERS).map(|writer| write_collections(&redis_addr, writer));
        beside(writers, beside([rename], check_pages(&keyspace, &kept))).await?;
        sleep(PAGES_LAG_MAX).await; // a command in flight would create the keyspace again
        Ok(client.drop_keyspace(KEYSPACE).await?)
    });
}

/// Returns a command that creates a list which is too large for one row.
fn push_pages(key: &str) -> String {
    format!("RPUSH {key}{}", format!(" {:03000}", 0).repeat(3))
}

async fn write_collections(redis_addr: &str, writer: usize) -> ClientResult {
    let mut redis = connect(redis_addr).await;
    execute(&mut redis, "SELECT 7").await?;
    let mut number = 0_u64;
    loop {
        number += 1;
        let key = format!("{writer}/{number}");
        execute(&mut redis, &push_pages(&key)).await?;
        execute(&mut redis, &format!("PEXPIRE {key} {}", TTL.as_millis())).await?;
    }
}

/// Checks that, of the current pages, exactly the ones in `kept` remain [`PAGES_LAG_MAX`] later.
async fn check_pages(keyspace: &Keyspace, kept: &BTreeSet<Bytes>) -> ClientResult {
    sleep(PAGES_LAG_MAX).await;
    let earlier = hidden_keys(keyspace).await?;
    if earlier.is_subset(kept) {
        return Err("the writers have created no pages".into());
    }
    sleep(PAGES_LAG_MAX).await;
    let later = hidden_keys(keyspace).await?;
    if !kept.is_subset(&later) {
        return Err("the sweep has deleted pages in use".into());
    }
    match earlier.intersection(&later).count() - kept.len() {
        0 => Ok(()),
        late => Err(format!("the sweep falls behind: {late} of {} rows remain", earlier.len()).into()),
    }
}

pub(super) async fn hidden_keys(keyspace: &Keyspace) -> Result<BTreeSet<Bytes>, shkv_client::Error> {
    let mut rows = keyspace.scan(shkv_client::KeyRange::prefix(b"\xff\xffshkv")).keys_only().rows();
    let mut keys = BTreeSet::new();
    while let Some(row) = rows.next().await? {
        keys.insert(row.key);
    }
    Ok(keys)
}
