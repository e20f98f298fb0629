//! Deletes free a full disk, wherever their rows are.

#![expect(clippy::unwrap_used, reason = "a test panics on errors")]

use crate::space::random_bytes;
use futures_util::StreamExt;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use shkv_client::{Client, RefusalCode};
use shkv_tests::disk::SmallDisk;
use shkv_tests::{Cluster, node_statuses, wait_for_within, wait_until};
use std::path::Path;
use std::time::Duration;

/// The rows take more than three times the reserve, and their expiry index more than the reserve.
const ROWS: u64 = 100_000;
const KEY_BYTES: usize = 300;
const VALUE_BYTES: usize = 900;
const RESERVE_MIB: u64 = 32;
/// A flush has at least the rows that are in flight, so these must suit the small reserve.
const BATCH_ROWS: usize = 50;
const BATCHES_IN_FLIGHT: usize = 4;
const FREED_WITHIN: Duration = Duration::from_secs(120);

fn key(number: u64) -> String {
    format!("{number:0KEY_BYTES$}")
}

async fn load(client: &Client, numbers: &[u64], ttl: Option<Duration>) {
    for numbers in numbers.chunks(BATCH_ROWS) {
        let mut batch = client.batch();
        for number in numbers {
            batch = batch.put(key(*number), random_bytes(*number, VALUE_BYTES));
            batch = ttl.into_iter().fold(batch, shkv_client::Batch::ttl);
        }
        batch.await.unwrap();
    }
}

async fn check_scattered_deletes(ttl: Option<Duration>) {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("disk");
    let disk = SmallDisk::mount(&data);
    let flags = format!(
        "--nodes 1 --replicas 1 --shards 1 --table-bytes 16MiB --log-segment-bytes 1MiB --log-retain-bytes 4MiB \
         --disk-reserve-bytes {RESERVE_MIB}MiB"
    );
    let flags: Vec<&str> = flags.split(' ').collect();
    let mut cluster = Cluster::start(Path::new(env!("CARGO_BIN_EXE_shkv")), &data.join("data"), &flags);
    let mut numbers: Vec<u64> = (0..ROWS).collect();
    load(&cluster.client().await, &numbers, ttl).await;
    cluster.terminate(); // flushes
    disk.fill((RESERVE_MIB - 8) << 20);
    cluster.restart();
    let client = cluster.client().await;
    let put = async || client.put("new", "row").await.map_err(|error| error.code());
    wait_until("the disk is full", async || put().await == Err(Some(RefusalCode::DiskFull))).await;

    numbers.shuffle(&mut SmallRng::seed_from_u64(1));
    let (deleted, kept) = numbers.split_at(numbers.len() / 2);
    let delete = async |numbers: &[u64]| {
        numbers.iter().fold(client.batch(), |batch, number| batch.delete(key(*number))).await.unwrap();
    };
    futures_util::stream::iter(deleted.chunks(BATCH_ROWS)).for_each_concurrent(BATCHES_IN_FLIGHT, delete).await;

    let state = async || (put().await.err(), node_statuses(&client).await[0].disk_free_bytes);
    wait_for_within(FREED_WITHIN, "puts are accepted", state, |(refusal, _)| refusal.is_none()).await;
    assert_eq!(client.count(..).await.unwrap(), kept.len() as u64 + 1);
    for number in kept.iter().step_by(100) {
        let row = client.get(key(*number)).await.unwrap();
        assert!(row.is_some_and(|row| row.value == random_bytes(*number, VALUE_BYTES)), "row {number}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, for a small file system; .ci/run runs it"]
async fn scattered_deletes_end_the_refusals() {
    check_scattered_deletes(None).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, for a small file system; .ci/run runs it"]
async fn scattered_deletes_of_expiring_rows_end_the_refusals() {
    check_scattered_deletes(Some(Duration::from_secs(3_600))).await;
}
