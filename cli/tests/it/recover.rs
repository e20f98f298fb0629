//! Recovery of data after the permanent loss of nodes.

#![expect(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test starts tasks, waits, and panics on errors")]

use crate::backup::{ACCOUNTS, TOTAL_BALANCE, balance, run_json, run_refused, start};
use shkv_client::Client;
use shkv_proto::ShardId;
use shkv_tests::{is_fully_replicated, wait_for_status, wait_until, wait_until_converged};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

const ROWS: u32 = 500;
/// Number of transfers before the kill. Their records fill more than the last eighth of a log, which a test damages.
const TRANSFERS_MIN: i64 = 50;

/// Transfers money between accounts, each time in one batch, until the cluster is killed. Counts the acknowledged ones.
async fn transfer(client: Client, acknowledged: Arc<AtomicI64>) {
    for n in 1.. {
        let (from, to) = (n % ACCOUNTS, (n + 1) % ACCOUNTS);
        let moved = async {
            let (from_row, to_row) =
                (client.get(format!("account/{from}")).await?, client.get(format!("account/{to}")).await?);
            let amount = |row: Option<shkv_client::Row>| -> i64 {
                std::str::from_utf8(&row.unwrap().value).unwrap().parse().unwrap()
            };
            let batch = client.batch().put(format!("account/{from}"), (amount(from_row) - 1).to_string());
            batch.put(format!("account/{to}"), (amount(to_row) + 1).to_string()).put("steps", n.to_string()).await
        };
        let moved: Result<_, shkv_client::Error> = moved.await;
        if moved.is_err() {
            break;
        }
        acknowledged.store(n, Ordering::Relaxed);
    }
}

/// Starts a cluster, and kills it during batches over several shards. Returns its data directory, and the number of acknowledged transfers.
async fn start_and_kill_cluster() -> (tempfile::TempDir, i64) {
    let (data, mut cluster) = start(&["--shards", "3"]);
    let client = cluster.client().await;
    let rows = (0..ROWS).fold(client.batch(), |batch, n| batch.put(format!("row/{n}"), n.to_string()));
    rows.await.unwrap();
    for at in 0..ACCOUNTS {
        client.put(format!("account/{at}"), (TOTAL_BALANCE / ACCOUNTS).to_string()).await.unwrap();
    }
    client.put("brief", "x").ttl(Duration::from_secs(3_600)).await.unwrap();
    run_json(&cluster, &["keyspace", "create", "log", "--split", "m", "--history", "10m"]);
    client.keyspace("log").await.unwrap().put("z", "1").await.unwrap();
    wait_until_converged(&client).await; // so that each node alone has these rows
    let acknowledged = Arc::new(AtomicI64::new(0));
    let transfers = tokio::spawn(transfer(client, acknowledged.clone()));
    wait_until("transfers are acknowledged", async || acknowledged.load(Ordering::Relaxed) >= TRANSFERS_MIN).await;
    assert!(!transfers.is_finished(), "a transfer has failed");
    tokio::task::block_in_place(|| cluster.kill_all(&[]));
    transfers.abort();
    assert!(!transfers.await.is_err_and(|error| error.is_panic()));
    (data, acknowledged.load(Ordering::Relaxed))
}

fn node_dir(data: &tempfile::TempDir, name: &str) -> PathBuf {
    data.path().join(name)
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_nodes_have_all_acknowledged_writes() {
    let (data, acknowledged) = start_and_kill_cluster().await;
    std::fs::remove_dir_all(node_dir(&data, "Server1")).unwrap();
    let (_other_data, other) = start(&["--shards", "2", "--nodes", "1"]);
    let (remaining, backup) = (data.path().to_str().unwrap(), data.path().join("backup"));
    let backup = backup.to_str().unwrap();
    let error = run_refused(&other, &["recover", remaining, "--to", backup]);
    assert!(
        error.contains("--yes") && error.contains("no acknowledged write is missing") && !Path::new(backup).exists(),
        "{error}"
    );
    let recovered = run_json(&other, &["recover", remaining, "--to", backup, "--yes"]);
    assert_eq!(
        (&recovered["lost_shards"], &recovered["keyspaces"]),
        (&0.into(), &serde_json::json!(["default", "log"]))
    );
    assert!(run_refused(&other, &["recover", remaining, "--to", backup, "--yes"]).contains("another directory"));
    run_json(&other, &["restore", backup]);

    let client = other.client().await;
    let steps = client.get("steps").await.unwrap().unwrap();
    let steps: i64 = std::str::from_utf8(&steps.value).unwrap().parse().unwrap();
    // One more transfer may have been committed without a response.
    assert!((acknowledged..=acknowledged + 1).contains(&steps), "{steps} of {acknowledged}");
    let mut sum = 0;
    for at in 0..ACCOUNTS {
        sum += balance(&client, at).await;
    }
    assert_eq!(sum, TOTAL_BALANCE, "half a batch was recovered");
    assert_eq!(client.count("row/".."row0").await.unwrap(), u64::from(ROWS));
    assert!(client.get("brief").with_expiry().await.unwrap().unwrap().expiry.is_some());
    assert_eq!(client.keyspace("log").await.unwrap().get("z").await.unwrap().unwrap().value, "1");
    let log = client.keyspace("log").await.unwrap();
    log.snapshot().as_of(std::time::SystemTime::now()).await.expect("the keyspace keeps a history again");
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_uses_one_node_with_damaged_log_tail() {
    let (data, _) = start_and_kill_cluster().await;
    let damaged = node_dir(&data, "Server0");
    let mut rows = std::fs::read(damaged.join("rows.redb")).unwrap();
    // Leave the first page intact, because it locates the other pages.
    rows.iter_mut().skip(4_096 + 100).step_by(512).for_each(|byte| *byte ^= 1);
    std::fs::write(damaged.join("rows.redb"), rows).unwrap();
    let remaining = node_dir(&data, "Server2");
    let segment = std::fs::read_dir(remaining.join("log")).unwrap().map(|entry| entry.unwrap().path());
    let segment = segment.filter(|path| path.extension().is_some_and(|it| it == "log")).max().unwrap();
    let mut bytes = std::fs::read(&segment).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    // Damage a durable record that is not the last. Padding between records is at most 7 bytes, so any 8 bytes overlap a record.
    bytes[end - end / 8..][..8].iter_mut().for_each(|byte| *byte ^= 1);
    std::fs::write(&segment, bytes).unwrap();

    let (_other_data, other) = start(&["--nodes", "1"]);
    let backup = data.path().join("backup");
    let backup = backup.to_str().unwrap();
    let (remaining, damaged) = (remaining.to_str().unwrap(), damaged.to_str().unwrap());
    let output = other.command(&["recover", damaged, remaining, "--to", backup, "--yes"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("is damaged") && text.contains("ignored"), "{text}");
    assert!(run_refused(&other, &["recover", damaged, "--to", "nowhere", "--yes"]).contains("ignored"));
    run_json(&other, &["restore", backup]);
    let client = other.client().await;
    assert_eq!(client.count("row/".."row0").await.unwrap(), u64::from(ROWS));
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_are_recovered_without_system_shard() {
    let (data, mut cluster) = start(&["--nodes", "4", "--shards", "8"]);
    let client = cluster.client().await;
    let rows = (0..ROWS).fold(client.batch(), |batch, n| batch.put(format!("row/{n}"), n.to_string()));
    rows.await.unwrap();
    let map = wait_for_status(&client, |status| is_fully_replicated(status, 3)).await.map.unwrap();
    let replicas_of = |shard| &map.shards.iter().find(|info| info.id == shard).unwrap().replicas;
    let lacks_system_shard = |node| replicas_of(ShardId::SYSTEM).iter().all(|replica| replica.node != node);
    let remaining_node = map.nodes.iter().find(|node| lacks_system_shard(node.id)).unwrap();
    tokio::task::block_in_place(|| cluster.kill_all(&[]));

    let (_other_data, other) = start(&["--nodes", "1"]);
    let backup = data.path().join("backup");
    let (remaining, backup) = (node_dir(&data, &remaining_node.name), backup.to_str().unwrap());
    let recovered = run_json(&other, &["recover", remaining.to_str().unwrap(), "--to", backup, "--yes"]);
    // The number of lost shards depends on how replicas were moved after the start.
    assert!(recovered["lost_shards"].as_u64().is_some_and(|lost| (1..8).contains(&lost)), "{recovered}");
    assert_eq!(recovered["keyspaces"], serde_json::json!(["default"]));
    run_json(&other, &["restore", backup]);
    let client = other.client().await;
    let mut rows = client.scan(..).prefix("row/").rows();
    let mut count = 0;
    while let Some(row) = rows.next().await.unwrap() {
        assert_eq!(row.key.strip_prefix(b"row/").unwrap(), &row.value[..]);
        count += 1;
    }
    assert!((1..ROWS).contains(&count) && recovered["rows"] == count, "{count} of {ROWS}, {recovered}");
}
