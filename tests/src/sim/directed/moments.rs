//! Scenarios for snapshots of keyspaces, and for their history.

use super::{NODES, Scenario, run_directed};
use crate::sim::backup_workload::Rows;
use crate::sim::run::Run;
use crate::sim::snapshot_workload::{self, all_rows};
use crate::sim::workload::connect;
use shkv_client::{Error, Keyspace, Token, WatchEvent};
use shkv_net::platform::sim::ConnectionLoss;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

/// Snapshots are taken while slow links between the nodes prolong transactions over several shards, and let holds expire.
pub const MOMENTS: Scenario = Scenario {
    name: "moments",
    run: |seed, bug| run_directed(seed, bug, |run| run.cluster.shards = 3, read_during_transactions),
};

/// A keyspace with a history is written, and all nodes crash. A snapshot, the past and a watch must still be readable.
pub const HISTORY: Scenario =
    Scenario { name: "history", run: |seed, bug| run_directed(seed, bug, |_| (), restart_with_history) };

/// Number of keys that are written in turn, and of the writes to all of them.
const KEYS: u64 = 5;
const WRITES: u64 = 150;
const TIMEOUT: Duration = Duration::from_secs(30);

fn read_during_transactions(run: &mut Run) {
    run.stop_delaying_reads();
    run.delay_nodes(&(3..8));
    for pause_ms in [50, 200, 400, 800] {
        let (workload, batches, addrs) = (run.workload.clone(), run.batches.clone(), run.cluster.addrs(&run.sim));
        run.start_task(snapshot_workload::run(workload, batches, addrs, Duration::from_millis(pause_ms)));
    }
    run.run_for(6_000);
}

/// What a client has seen before the nodes crash.
struct Seen {
    token: Token,
    snapshot_id: String,
    rows: Rows,
    /// A time at which the keyspace had no rows.
    empty_at: SystemTime,
}

fn restart_with_history(run: &mut Run) {
    run.stop_usual_clients();
    run.stop_delaying_reads();
    let addrs = run.cluster.addrs(&run.sim);
    let written = run.start_task(write_with_history(addrs.clone()));
    let seen = match run.finish_task("writing", &written) {
        Some(Ok(seen)) => seen,
        Some(Err(error)) => {
            return run.violations.push(format!("a keyspace with a history cannot be written: {error}"));
        }
        None => return,
    };
    NODES.for_each(|at| run.cluster.end_node(&mut run.sim, at, ConnectionLoss::Reset));
    NODES.for_each(|at| run.cluster.start_node(&mut run.sim, at));
    run.wait_for_leases();
    run.stop_delaying_reads();
    let read = run.start_task(read_after_restart(addrs, seen));
    if let Some(Err(error)) = run.finish_task("reading the history", &read) {
        run.violations.push(format!("the history cannot be read after a restart: {error}"));
    }
}

async fn write_with_history(addrs: Vec<String>) -> Result<Seen, Error> {
    let client = connect(&addrs).await;
    let keyspace = client.create_keyspace("ordered").shards(3).history(Duration::from_secs(600)).await?;
    let empty_at = keyspace.snapshot().await?.time();
    let mut events = keyspace.watch(..).initial().events();
    assert_eq!(events.next().await?, WatchEvent::Ready);
    let token = events.token().expect("a watch that is ready has a token");
    let (written, last) = tokio::join!(write_in_turn(&keyspace), check_order(&keyspace));
    written?;
    let (snapshot_id, rows) = last?;
    Ok(Seen { token, snapshot_id, rows, empty_at })
}

/// Writes the keys in turn, each after the write before was acknowledged. The values are so large that shards are flushed.
async fn write_in_turn(keyspace: &Keyspace) -> Result<(), Error> {
    for number in 0..WRITES {
        keyspace.put([(number % KEYS) as u8], format!("{number:01000}")).deadline(TIMEOUT).await?;
    }
    Ok(())
}

fn number_of(value: &[u8]) -> u64 {
    String::from_utf8_lossy(value).parse().expect("a value is a number")
}

/// Checks that snapshots have the last writes without gaps, until half of the writes are done. Returns the last one.
async fn check_order(keyspace: &Keyspace) -> Result<(String, Rows), Error> {
    loop {
        let snapshot = keyspace.snapshot().ttl(Duration::from_secs(600)).deadline(TIMEOUT).await?;
        let rows = all_rows(&snapshot).await?;
        let numbers: BTreeSet<u64> = rows.values().map(|(_, value)| number_of(value)).collect();
        let end = numbers.last().map_or(0, |last| last + 1);
        assert!(
            numbers.iter().copied().eq(end.saturating_sub(KEYS)..end),
            "a snapshot lacks earlier writes: {numbers:?}"
        );
        if end >= WRITES / 2 {
            return Ok((snapshot.detach(), rows));
        }
    }
}

async fn read_after_restart(addrs: Vec<String>, seen: Seen) -> Result<(), Error> {
    let client = connect(&addrs).await;
    let keyspace = client.keyspace("ordered").await?;
    assert!(
        all_rows(&client.open_snapshot(&seen.snapshot_id).await?).await? == seen.rows,
        "{}",
        snapshot_workload::CHANGED
    );
    let past = keyspace.snapshot().as_of(seen.empty_at).deadline(TIMEOUT).await?;
    assert_eq!(past.count(..).await?, 0, "the past has later rows");
    let (mut events, mut numbers) = (keyspace.watch(..).from(&seen.token).events(), BTreeSet::new());
    while numbers.len() < WRITES as usize {
        if let WatchEvent::Change(change) = events.next().await? {
            assert!(numbers.insert(number_of(&change.value.expect("no row is deleted"))), "a watch repeats a change");
        }
    }
    Ok(())
}
