//! Deletes free a full disk, wherever their rows are.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]
#![expect(clippy::disallowed_methods, reason = "starts a timer: pauses between refused puts")]

use crate::backup::{run_json, run_refused, start};
use crate::binaries::binary;
use crate::space::random_bytes;
use futures_util::StreamExt;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use serde_json::Value;
use shkv_client::{Client, NodeStatus, RefusalCode};
use shkv_node::disk::{Disk, LocalDisk};
use shkv_tests::disk::{FileSystem, SmallDisk};
use shkv_tests::http::Http;
use shkv_tests::{Cluster, Server, node_statuses, wait_for_within, wait_until};
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::Duration;

const KEY_BYTES: usize = 300;
const RESERVE_MIB: u64 = 32;
/// A flush has at least the rows that are in flight. A page for each of them would take more than the reserve.
const BATCH_ROWS: usize = 500;
const BATCHES_IN_FLIGHT: usize = 16;
const FREED_WITHIN: Duration = Duration::from_secs(120);

/// Rows that take more than three times the reserve.
#[derive(Clone, Copy)]
struct Rows {
    count: u64,
    value_bytes: usize,
    ttl: Option<Duration>,
}

/// With a time to live, their expiry index is larger than the reserve.
const SMALL_ROWS: Rows = Rows { count: 100_000, value_bytes: 900, ttl: None };

/// A node with a full disk. The fields are dropped in order.
struct FullNode {
    client: Client,
    cluster: Cluster,
    disk: SmallDisk,
    folder: tempfile::TempDir,
}

fn key(number: u64) -> String {
    format!("{number:0KEY_BYTES$}")
}

async fn load(client: &Client, rows: Rows) {
    for numbers in Vec::from_iter(0..rows.count).chunks(BATCH_ROWS) {
        let mut batch = client.batch();
        for number in numbers {
            batch = batch.put(key(*number), random_bytes(*number, rows.value_bytes));
            batch = rows.ttl.into_iter().fold(batch, shkv_client::Batch::ttl);
        }
        batch.await.unwrap();
    }
}

impl FullNode {
    async fn with(rows: Rows) -> Self {
        Self::on(FileSystem::Ext4, rows).await
    }

    async fn on(file_system: FileSystem, rows: Rows) -> Self {
        let mut node = Self::loaded(file_system, rows, 4).await;
        node.cluster.terminate(); // flushes
        node.restart_with((RESERVE_MIB - 8) << 20).await;
        wait_until("the disk is full", async || node.refusal().await == Some(Some(RefusalCode::DiskFull))).await;
        node
    }

    async fn restart_with(&mut self, free_bytes: u64) {
        self.disk.fill(free_bytes);
        self.cluster.restart();
        self.client = self.cluster.client().await;
    }

    async fn loaded(file_system: FileSystem, rows: Rows, log_mib: u64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("disk");
        let disk = SmallDisk::mount_with(&data, file_system);
        let flags = format!(
            "--nodes 1 --replicas 1 --shards 1 --table-bytes 16MiB --log-segment-bytes 1MiB \
             --log-retain-bytes {log_mib}MiB --disk-reserve-bytes {RESERVE_MIB}MiB"
        );
        let flags: Vec<&str> = flags.split(' ').collect();
        let cluster = Cluster::start(binary(), &data.join("data"), &flags);
        load(&cluster.client().await, rows).await;
        Self { client: cluster.client().await, cluster, disk, folder }
    }

    /// Puts a small row. Returns the code of the error, if it fails.
    async fn refusal(&self) -> Option<Option<RefusalCode>> {
        self.client.put("new", "row").await.err().map(|error| error.code())
    }

    async fn free_bytes(&self) -> u64 {
        node_statuses(&self.client).await[0].disk_free_bytes
    }

    /// Deletes rows, and waits until puts are accepted.
    async fn free_by_deleting(&self, numbers: &[u64]) {
        let delete = async |numbers: &[u64]| {
            let batch = numbers.iter().fold(self.client.batch(), |batch, number| batch.delete(key(*number)));
            batch.deadline(FREED_WITHIN).await.unwrap(); // it waits for the flushes of earlier ones
        };
        futures_util::stream::iter(numbers.chunks(BATCH_ROWS)).for_each_concurrent(BATCHES_IN_FLIGHT, delete).await;
        let state = async || (self.refusal().await, self.free_bytes().await);
        wait_for_within(FREED_WITHIN, "puts are accepted", state, |(refusal, _)| refusal.is_none()).await;
    }

    /// Deletes a random half of the rows, checks the others, and returns their numbers.
    async fn delete_half(&self, rows: Rows) -> Vec<u64> {
        let mut kept = Vec::from_iter(0..rows.count);
        kept.shuffle(&mut SmallRng::seed_from_u64(1));
        self.free_by_deleting(&kept.split_off(kept.len() / 2)).await;
        assert_eq!(self.client.count(..).await.unwrap(), kept.len() as u64 + 1);
        for number in kept.iter().step_by(100) {
            let row = self.client.get(key(*number)).await.unwrap();
            assert!(row.is_some_and(|row| row.value == random_bytes(*number, rows.value_bytes)), "row {number}");
        }
        kept
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn scattered_deletes_end_the_refusals() {
    FullNode::with(SMALL_ROWS).await.delete_half(SMALL_ROWS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn scattered_deletes_end_the_refusals_on_xfs_and_btrfs() {
    let rows = Rows { count: 30_000, value_bytes: 3_000, ttl: None };
    for file_system in [FileSystem::Xfs, FileSystem::Btrfs] {
        FullNode::on(file_system, rows).await.delete_half(rows).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn scattered_deletes_of_expiring_rows_end_the_refusals() {
    let rows = Rows { ttl: Some(Duration::from_secs(3_600)), ..SMALL_ROWS };
    FullNode::with(rows).await.delete_half(rows).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn rows_too_large_for_the_gaps_are_refused_in_time() {
    let rows = Rows { count: 35_000, value_bytes: 3_000, ttl: None };
    let node = FullNode::with(rows).await;
    let kept = node.delete_half(rows).await;
    // Refusals end if the node finds unused space, so the puts continue for a while.
    let mut refusals = 0;
    for number in rows.count.. {
        if let Err(error) = node.client.put(key(number), random_bytes(number, 100_000)).await {
            assert_eq!(error.code(), Some(RefusalCode::DiskFull));
            refusals += 1;
            if refusals == 50 {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    assert!(node.free_bytes().await >= (RESERVE_MIB << 20) / 4, "flushes wait");
    node.free_by_deleting(&kept).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn snapshot_that_does_not_fit_gives_way_to_a_smaller_one() {
    // The snapshot is larger than all free space, so it is refused, whatever is deleted after its start.
    delete_during_move_to_small_disk("4MiB", |rows_file_bytes, _| rows_file_bytes > 8 << 20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn new_replica_that_has_filled_its_disk_from_the_log_starts_again() {
    // It refuses the remaining puts, which precede the delete.
    delete_during_move_to_small_disk("1GiB", |_, node| node.disk_free_bytes < (RESERVE_MIB / 2) << 20).await;
}

/// Moves a shard to a node on which it does not fit, and deletes its rows once `has_arrived`. The move must end.
async fn delete_during_move_to_small_disk(retained_log: &str, has_arrived: fn(u64, &NodeStatus) -> bool) {
    let (data, cluster) = start(&["--shards", "1", "--log-segment-bytes", "1MiB", "--log-retain-bytes", retained_log]);
    let client = cluster.client().await;
    load(&client, Rows { count: 20_000, value_bytes: 3_000, ttl: None }).await;
    let folder = data.path().join("disk");
    let disk = SmallDisk::mount(&folder);
    disk.fill((RESERVE_MIB + 8) << 20);
    let line = format!(
        "node --name small --data {}/data --listen 127.0.0.1:0 --join {} --log-segment-bytes 1MiB \
         --disk-reserve-bytes {RESERVE_MIB}MiB",
        folder.display(),
        cluster.addr()
    );
    let _node = Server::start(binary(), &line.split(' ').collect::<Vec<_>>());
    let small = async || node_statuses(&client).await.into_iter().find(|node| node.name == "small");
    wait_until("the node has joined", async || small().await.is_some()).await;
    let mut http = Http::new(cluster.http());
    let drain = async || http.send("POST", "/v1/nodes/Server0/drain", &[], b"").await.status == 202;
    wait_until("the drain has started", drain).await;
    let rows = folder.join("data/rows.redb");
    let arrives = async || small().await.is_some_and(|node| has_arrived(rows.metadata().unwrap().len(), &node));
    wait_until("the rows arrive", arrives).await;

    client.delete_range(key(1)..).await.unwrap();
    let shards = async || http.get("/v1/shards").await.json()["shards"][1]["replicas"].take();
    let is_voter = |replica: &Value| replica["node"] == "small" && replica["role"] == "voter";
    let has_voter = |replicas: &Value| replicas.as_array().unwrap().iter().any(is_voter);
    wait_for_within(FREED_WITHIN, "the node has the shard", shards, has_voter).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn start_flushes_more_deletes_than_the_disk_has_space() {
    let rows = Rows { count: 20_000, value_bytes: 2_500, ttl: Some(Duration::from_secs(3_600)) };
    let mut node = FullNode::loaded(FileSystem::Ext4, rows, 16).await;
    node.cluster.terminate();
    node.cluster.restart();
    // Their keys have 6 MB, and stay in the log.
    node.cluster.client().await.delete_range(key(1)..).await.unwrap();
    node.cluster.kill_all(&[]);
    node.restart_with(0).await;
    node.free_by_deleting(&[]).await;
    assert_eq!(node.client.count(..).await.unwrap(), 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn deletes_free_a_disk_that_another_program_has_filled() {
    let rows = Rows { count: 30_000, value_bytes: 3_000, ttl: None };
    for file_system in [FileSystem::Ext4, FileSystem::Xfs] {
        let node = FullNode::loaded(file_system, rows, 4).await;
        // The program tries again for a moment, while the node is still flushing.
        let began = std::time::Instant::now();
        node.disk.take_free_space();
        while began.elapsed() < Duration::from_millis(200) {
            node.disk.take_free_space();
        }
        // The margin can be larger than the reserve, so puts use its rest first.
        let mut is_full = false;
        for number in 0..300 {
            let put = node.client.put(format!("more{number}"), random_bytes(number, 1 << 20)).await;
            is_full = put.is_err_and(|error| error.code() == Some(RefusalCode::DiskFull));
            if is_full {
                break;
            }
        }
        assert!(is_full, "{file_system:?}");
        node.free_by_deleting(&Vec::from_iter(0..rows.count)).await;
        assert!(node.folder.path().join("disk/data/Server0/margin").exists(), "{file_system:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "step disks: needs root, for a small file system"]
async fn backup_stops_at_the_reserve_and_removes_its_rest() {
    let (data, cluster) = start(&["--nodes", "1", "--shards", "8"]);
    let client = cluster.client().await;
    let folder = data.path().join("disk");
    let disk = SmallDisk::mount(&folder);
    let free_mib = || rustix::fs::statvfs(&folder).map(|it| (it.f_bavail * it.f_frsize) >> 20).unwrap();
    // The disk keeps half of its size, which leaves room for some of the shards.
    disk.fill((free_mib() / 2 + 20) << 20);
    let backup = folder.join("backup");
    let backup = backup.to_str().unwrap();
    let rows = Rows { count: 10_000, value_bytes: 3_000, ttl: None };
    for has_moment in [false, true] {
        load(&client, rows).await;
        let before = free_mib();
        let error = run_refused(&cluster, &["backup", backup]);
        assert!(error.contains("reserve"), "{error}");
        assert!(free_mib() + 1 >= before, "{} of {before} MiB are free", free_mib());
        if has_moment {
            run_json(&cluster, &["backup", "verify", backup]);
        }
        client.delete_range(key(100)..).await.unwrap();
        run_json(&cluster, &["backup", backup]);
    }
    run_json(&cluster, &["restore", backup, "--only", "default", "--into", "copy"]);
    assert_eq!(client.keyspace("copy").await.unwrap().count(..).await.unwrap(), 100);
}

#[test]
#[ignore = "step disks: needs root, for mounts and owners"]
fn rewrite_keeps_the_owner_and_spares_a_mount_point() {
    let folder = tempfile::tempdir().unwrap();
    let disk = LocalDisk(folder.path().to_owned());
    let rows = folder.path().join("rows");
    disk.create("rows", 0).unwrap();
    std::os::unix::fs::chown(&rows, Some(12), Some(34)).unwrap();
    disk.create_replacement("copy", "rows").unwrap();
    let copy = folder.path().join("copy").metadata().unwrap();
    assert_eq!([copy.uid(), copy.gid()], [12, 34]);

    assert!(Command::new("mount").arg("--bind").args([&rows, &rows]).status().unwrap().success());
    let refusal = disk.create_replacement("second", "rows").err();
    assert!(Command::new("umount").arg(&rows).status().unwrap().success());
    assert!(refusal.unwrap().to_string().contains("mount point"));
}
