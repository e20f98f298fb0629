//! Backups of clusters under load, and their restoration.

#![expect(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test starts tasks, waits, and panics on errors")]

use crate::binaries::binary;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use shkv_client::{Client, ClientConfig, Error};
use shkv_proto::Kind;
use shkv_proto::limits::SNAPSHOTS_MAX;
use shkv_tests::frame_filter::FrameFilter;
use shkv_tests::{Cluster, captured, wait_for, wait_until};
use std::path::Path;
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Number of rows before the backup.
const ROWS: u32 = 2_000;
/// Number of accounts for transfers, and their total balance.
pub(crate) const ACCOUNTS: i64 = 10;
pub(crate) const TOTAL_BALANCE: i64 = 1_000;

pub(crate) fn start(flags: &[&str]) -> (tempfile::TempDir, Cluster) {
    let data = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(binary(), data.path(), flags);
    (data, cluster)
}

pub(crate) fn run(cluster: &Cluster, args: &[&str]) -> Output {
    tokio::task::block_in_place(|| cluster.command(args).output().unwrap())
}

/// Returns the JSON output of a command, which must succeed.
pub(crate) fn run_json(cluster: &Cluster, args: &[&str]) -> Value {
    let output = run(cluster, &[args, &["--output", "json"]].concat());
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the error message of a command, which must fail.
pub(crate) fn run_refused(cluster: &Cluster, args: &[&str]) -> String {
    let output = run(cluster, args);
    assert!(!output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub(crate) async fn balance(client: &Client, at: i64) -> i64 {
    let row = client.get(format!("account/{at}")).await.unwrap().unwrap();
    std::str::from_utf8(&row.value).unwrap().parse().unwrap()
}

/// Transfers money between accounts until `stop` is set, each time in one batch. Returns the number of transfers.
async fn transfer(client: Client, stop: Arc<AtomicBool>) -> u32 {
    let mut n = 0;
    while !stop.load(Ordering::Relaxed) {
        let (from, to) = (i64::from(n) % ACCOUNTS, i64::from(n + 1) % ACCOUNTS);
        let (from_balance, to_balance) = (balance(&client, from).await, balance(&client, to).await);
        n += 1;
        let moved = client.batch().put(format!("account/{from}"), (from_balance - 1).to_string());
        moved.put(format!("account/{to}"), (to_balance + 1).to_string()).put("steps", n.to_string()).await.unwrap();
    }
    n
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_is_consistent_in_any_cluster() {
    let (_data, cluster) = start(&["--shards", "3"]);
    let client = cluster.client().await;
    for at in (0..ROWS).step_by(500) {
        (at..at + 500).fold(client.batch(), |batch, n| batch.put(format!("row/{n}"), "x".repeat(100))).await.unwrap();
    }
    for at in 0..ACCOUNTS {
        client.put(format!("account/{at}"), (TOTAL_BALANCE / ACCOUNTS).to_string()).await.unwrap();
    }
    client.put("brief", "gone soon").ttl(Duration::from_secs(3_600)).await.unwrap();
    client.put("past", "gone").ttl(Duration::from_millis(1)).await.unwrap();
    run_json(&cluster, &["keyspace", "create", "log", "--split", "m", "--replicas", "1"]);
    let log = client.keyspace("log").await.unwrap();
    log.put("a", "1").await.unwrap();
    log.put("z", &[0, 255, b'\n'][..]).await.unwrap();
    log.delete("a").await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let transfers = tokio::spawn(transfer(client.clone(), stop.clone()));
    wait_until("a transfer is complete", async || client.get("steps").await.unwrap().is_some()).await;

    let backup = tempfile::tempdir().unwrap();
    let path = backup.path().to_str().unwrap();
    let first = run_json(&cluster, &["backup", path]);
    // A second backup adds the changes to the same directory.
    client.put("late", "1").await.unwrap();
    let second = run_json(&cluster, &["backup", path]);
    stop.store(true, Ordering::Relaxed);
    assert!(transfers.await.unwrap() > 0);
    client.delete("late").await.unwrap();
    let listed = run_json(&cluster, &["backup", "verify", path]);
    assert_eq!(listed["moments"], serde_json::json!([first["time"], second["time"]]));

    let (_other_data, other) = start(&["--shards", "5", "--nodes", "1"]);
    let restored = run_json(&other, &["restore", path]);
    assert_eq!(restored["time"], second["time"]);
    let other_client = other.client().await;
    assert_eq!(other_client.count("row/".."row0").await.unwrap(), u64::from(ROWS));
    let mut sum = 0;
    for at in 0..ACCOUNTS {
        sum += balance(&other_client, at).await;
    }
    assert_eq!(sum, TOTAL_BALANCE, "half a transfer was restored");
    assert_eq!(other_client.get("late").await.unwrap().unwrap().value, "1");
    assert!(other_client.get("past").await.unwrap().is_none());
    let left = other_client.get("brief").with_expiry().await.unwrap().unwrap().expiry.unwrap().left;
    assert!(left > Duration::from_secs(3_000) && left < Duration::from_secs(3_600), "{left:?}");
    let log = other_client.keyspace("log").await.unwrap();
    assert_eq!(log.get("z").await.unwrap().unwrap().value, &[0, 255, b'\n'][..]);
    assert!(log.get("a").await.unwrap().is_none());
    let listed = run_json(&other, &["keyspace", "list"]);
    assert_eq!((&listed["keyspaces"][1]["shards"], &listed["keyspaces"][1]["replicas"]), (&2.into(), &1.into()));

    // Restored rows have versions that no row had before the backup.
    let (original, restored) =
        (client.get("row/7").await.unwrap().unwrap(), other_client.get("row/7").await.unwrap().unwrap());
    assert!(restored.version > original.version + (1 << 39), "{} after {}", restored.version, original.version);

    assert!(run_refused(&other, &["restore", path]).contains("has rows"));
    assert!(run_refused(&other, &["restore", path, "--only", "nowhere"]).contains("default, log"));
    assert!(run_refused(&other, &["restore", path, "--at", "2001-01-01"]).contains("oldest moment"));
    let at = first["time"].as_str().unwrap();
    run_json(&other, &["restore", path, "--at", at, "--only", "default", "--into", "before"]);
    let before = other_client.keyspace("before").await.unwrap();
    assert!(before.get("late").await.unwrap().is_none() && before.get("row/7").await.unwrap().is_some());
    assert!(run_refused(&other, &["backup", path]).contains("another directory"));
    assert!(run_refused(&other, &["restore", "/nowhere"]).contains("no backup"));

    // If the copy of one keyspace is damaged, the others can still be restored.
    let log = client.status().await.unwrap().map.unwrap().keyspace("log").unwrap().id;
    for copy in std::fs::read_dir(backup.path().join("rows")).unwrap().map(|entry| entry.unwrap()) {
        if copy.file_name().to_str().unwrap().starts_with(&format!("{log}-")) {
            std::fs::remove_dir_all(copy.path()).unwrap();
        }
    }
    assert!(run_refused(&other, &["restore", path, "--only", "log", "--into", "lost"]).contains("cannot be restored"));
    run_json(&other, &["restore", path, "--only", "default", "--into", "rest"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_does_not_build_on_a_lost_file() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    for lost in 0..3 {
        let backup = tempfile::tempdir().unwrap();
        let path = backup.path().to_str().unwrap();
        for _ in 0..3 {
            client.add("counter", 1).await.unwrap();
            run_json(&cluster, &["backup", path]);
        }
        let entries = |folder: &Path| std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
        let files = entries(&backup.path().join("rows")).flat_map(|copy| entries(&copy));
        let files = std::collections::BTreeSet::from_iter(files.filter(|file| file.extension().unwrap() == "rows"));
        std::fs::remove_file(files.iter().nth(lost).unwrap()).unwrap();
        let repaired = run(&cluster, &["backup", path, "--keep", "2"]);
        assert!(String::from_utf8_lossy(&repaired.stderr).contains("copied again"), "{repaired:?}");
        assert!(run_refused(&cluster, &["backup", "verify", path]).contains("all later moments can"));
    }
}

fn bytes_below(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| bytes_below(&entry.unwrap().path())).sum(),
        Err(_) => path.metadata().unwrap().len(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_bounds_the_size_of_a_backup() {
    const ROW_BYTES: u64 = 20_000;
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    let value = |round: u8| vec![round; ROW_BYTES as usize];
    let backup = tempfile::tempdir().unwrap();
    let path = backup.path().to_str().unwrap();
    client.put("unchanged", value(0)).await.unwrap();
    let mut times = vec![];
    for round in 1..=8 {
        // Only the last state of a row is stored.
        for _ in 0..5 {
            client.batch().put("changed", value(round)).put([round], "x").delete([round - 1]).await.unwrap();
        }
        times.push(run_json(&cluster, &["backup", path, "--keep", "2"])["time"].as_str().unwrap().to_owned());
        assert!(bytes_below(backup.path()) < 5 * ROW_BYTES, "round {round}: {}", bytes_below(backup.path()));
    }
    for round in [7, 8] {
        let name = format!("round{round}");
        run_json(
            &cluster,
            &["restore", path, "--at", &times[round as usize - 1], "--only", "default", "--into", &name],
        );
        let restored = client.keyspace(&name).await.unwrap();
        assert_eq!(restored.count(..).await.unwrap(), 3);
        for (key, value) in [(&b"unchanged"[..], value(0)), (b"changed", value(round)), (&[round], b"x".to_vec())] {
            assert_eq!(restored.get(key).await.unwrap().unwrap().value, value);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_gets_a_snapshot_when_all_are_taken() {
    let (folder, cluster) = start(&["--nodes", "1", "--shards", "2"]);
    let client = cluster.client().await;
    client.put("key", "value").await.unwrap();
    let take = async || client.snapshot().ttl(Duration::from_secs(600)).await;
    let mut snapshots = Vec::new();
    for _ in 0..SNAPSHOTS_MAX / 100 {
        snapshots.extend(futures_util::future::try_join_all((0..100).map(|_| take())).await.unwrap());
    }
    assert!(take().await.unwrap_err().to_string().contains("1000 snapshots"));

    let backup = folder.path().join("backup");
    run_json(&cluster, &["backup", backup.to_str().unwrap()]);
    run_json(&cluster, &["restore", backup.to_str().unwrap(), "--only", "default", "--into", "restored"]);
    assert_eq!(run(&cluster, &["get", "key", "--keyspace", "restored"]).stdout.trim_ascii(), b"value");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step processes: takes long"]
async fn backup_continues_without_dropped_keyspace() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let client = cluster.client().await;
    run_json(&cluster, &["keyspace", "create", "large", "--shards", "1"]);
    let large = client.keyspace("large").await.unwrap();
    let value = "x".repeat(1 << 20);
    for n in 0..64 {
        large.put(n.to_string(), value.clone()).await.unwrap();
    }
    let backup = tempfile::tempdir().unwrap();
    let path = backup.path().to_str().unwrap();
    let mut running = cluster.command(&["backup", path]).stdout(captured()).stderr(captured()).spawn().unwrap();
    let id = client.status().await.unwrap().map.unwrap().keyspace("large").unwrap().id;
    let has_started = || {
        let mut copies = std::fs::read_dir(backup.path().join("rows")).into_iter().flatten();
        copies.any(|copy| copy.unwrap().file_name().to_str().unwrap().starts_with(&format!("{id}-")))
    };
    wait_until("the copy has started", async || has_started()).await;
    run_json(&cluster, &["keyspace", "drop", "large", "--yes"]);
    assert!(tokio::task::block_in_place(|| running.wait().unwrap()).success());
}

#[tokio::test(flavor = "multi_thread")]
async fn followed_backup_adds_moments() {
    let (_data, cluster) = start(&["--shards", "2"]);
    let client = cluster.client().await;
    client.put("n", "0").await.unwrap();
    let backup = tempfile::tempdir().unwrap();
    let path = backup.path().to_str().unwrap();
    let mut follower = cluster.command(&["backup", path, "--follow", "--every", "1s", "--keep", "2"]);
    // The backup continues even if its output cannot be written.
    let mut follower = follower.stdout(shkv_tests::unwritable()).stderr(captured()).spawn().unwrap();
    let moments = || match cluster.command(&["backup", "verify", path, "--output", "json"]).output().unwrap() {
        output if output.status.success() => {
            serde_json::from_slice::<Value>(&output.stdout).unwrap()["moments"].clone()
        }
        _ => Value::Null,
    };
    let mut times = std::collections::BTreeSet::new();
    wait_until("four moments were added", async || {
        client.put("n", times.len().to_string()).await.unwrap();
        let found = tokio::task::block_in_place(moments);
        let found = found.as_array().cloned().unwrap_or_default();
        assert!(found.len() <= 3, "{found:?}");
        times.extend(found.iter().map(|time| time.as_str().unwrap().to_owned()));
        times.len() >= 4
    })
    .await;
    assert!(run_refused(&cluster, &["backup", path]).contains("another backup"));
    // A backup resumes after the previous one was killed.
    follower.kill().unwrap();
    follower.wait().unwrap();
    client.put("n", "last").await.unwrap();
    run_json(&cluster, &["backup", path]);
    run_json(&cluster, &["restore", path, "--only", "default", "--into", "copy"]);
    let copy = client.keyspace("copy").await.unwrap();
    assert_eq!(copy.get("n").await.unwrap().unwrap().value, "last");
}

#[tokio::test(flavor = "multi_thread")]
async fn followed_backup_outlives_an_unknown_outcome() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let filter = FrameFilter::default();
    let proxy = filter.start_proxy(cluster.addr()).await;
    filter.discard(Some(Kind::Access));
    let backup = tempfile::tempdir().unwrap();
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut follower = tokio::process::Command::new(binary());
    follower.args(["--addr", &proxy, "backup", "--follow"]).arg(backup.path()).kill_on_drop(true);
    let output = || log.as_file().try_clone().unwrap();
    let _follower = follower.stdout(output()).stderr(output()).spawn().unwrap();
    let printed = async || std::fs::read_to_string(&log).unwrap();
    wait_for("the backup is retried", printed, |text| text.contains("is retried") && text.contains("unknown")).await;
    filter.discard(None);
    wait_for("a moment is added", printed, |text| text.contains("can be restored")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_written_to_a_keyspace_while_it_is_restored() {
    let (_data, cluster) = start(&["--shards", "2"]);
    let client = cluster.client().await;
    client.put("next-id", "1000").await.unwrap();
    let value = "x".repeat(1 << 20);
    for n in 0..32 {
        client.put(format!("row/{n}"), value.clone()).await.unwrap();
    }
    let backup = tempfile::tempdir().unwrap();
    let path = backup.path().to_str().unwrap();
    run_json(&cluster, &["backup", path]);
    client.put("late", "1").await.unwrap();
    run_json(&cluster, &["backup", path]);

    // The restore is interrupted. A program retries an increment of `next-id` until the restore is complete.
    let (_other_data, other) = start(&["--shards", "3", "--nodes", "1"]);
    let other_client = other.client().await;
    let mut restore = other.command(&["restore", path]).stdout(captured()).stderr(captured()).spawn().unwrap();
    let config = ClientConfig { deadline: Duration::from_millis(600), ..ClientConfig::default() };
    let short_deadline_client = Client::connect_with([other.addr()], config).await.unwrap();
    let is_closed = async || {
        let get = short_deadline_client.get("row/7").await;
        matches!(&get, Err(error) if error.to_string().contains("being restored"))
    };
    let process = Pid::from_child(&restore);
    wait_until("the keyspace is closed", async || {
        assert!(restore.try_wait().unwrap().is_none(), "the keyspace was never seen closed");
        // The restore runs only in short steps, or it could end while a get waits for its deadline.
        kill_process(process, Signal::CONT).unwrap();
        std::thread::sleep(Duration::from_millis(10));
        kill_process(process, Signal::STOP).unwrap();
        is_closed().await
    })
    .await;
    restore.kill().unwrap();
    restore.wait().unwrap();
    let writer = other_client.clone();
    let next_id = tokio::spawn(async move {
        loop {
            match writer.add("next-id", 1).await {
                Err(Error::Unavailable { .. }) => {}
                done => return done,
            }
        }
    });
    assert!(is_closed().await, "rows can be read before the restore is complete");
    wait_until("the restore is reported", async || !other_client.notices().await.unwrap().restores.is_empty()).await;
    assert!(run_refused(&other, &["status", "--check"]).contains("keyspace default is closed"));
    let at = run_json(&other, &["backup", "verify", path])["moments"][0].as_str().unwrap().to_owned();
    assert!(run_refused(&other, &["restore", path, "--at", &at]).contains("--start-over"));
    run_json(&other, &["restore", path]);
    assert_eq!(next_id.await.unwrap().unwrap(), 1001);
    assert_eq!((other_client.count(..).await.unwrap(), other_client.get("late").await.unwrap().is_some()), (34, true));
    assert!(run_refused(&other, &["restore", path]).contains("has rows"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, to give files to another user"]
async fn backup_of_another_user_is_left_alone() {
    let (_data, cluster) = start(&["--nodes", "1", "--shards", "1"]);
    let folder = tempfile::tempdir().unwrap();
    let backup = ["backup", folder.path().to_str().unwrap()];
    let give = |name: &str, user| std::os::unix::fs::chown(folder.path().join(name), Some(user), None).unwrap();
    give("", 65_534);
    assert!(run_refused(&cluster, &backup).contains("the user with the id 65534"));
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    give("", 0);
    run_json(&cluster, &backup);
    give("backup.json", 65_534);
    assert!(run_refused(&cluster, &backup).contains("the user with the id 65534"));
    // The backup's own owner counts, once it has one.
    give("backup.json", 0);
    give("", 65_534);
    run_json(&cluster, &backup);
}
