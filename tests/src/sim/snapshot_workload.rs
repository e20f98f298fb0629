//! Takes snapshots and reads all their rows, again and again. Each is checked as a single read of the whole keyspace, together with the
//! histories of the other clients, and must return the same rows later.

use super::backup_workload::Rows;
use super::batch_workload::BatchWorkload;
use super::workload::{Workload, connect};
use shkv_client::{Client, Error, Snapshot};
use std::sync::Arc;
use std::time::Duration;

/// Pause between two snapshots in seeds with random faults.
pub const PAUSE: Duration = Duration::from_millis(500);
/// Part of the violation of a snapshot whose rows have changed.
pub const CHANGED: &str = "the rows of a snapshot have changed";

/// Returns whether a seed with random faults has this workload.
#[must_use]
pub fn are_in(seed: u64) -> bool {
    seed % 2 == 1
}

/// Takes snapshots until the fault phase ends. Each is read again after `pause`.
pub async fn run(workload: Arc<Workload>, batches: Arc<BatchWorkload>, addrs: Vec<String>, pause: Duration) {
    let client = connect(&addrs).await;
    while !workload.faults_stopped() {
        // Faults can make a snapshot unavailable, but never wrong.
        if check_one(&client, &workload, &batches, pause).await.is_err() {
            tokio::time::sleep(pause).await;
        }
    }
}

async fn check_one(
    client: &Client,
    workload: &Workload,
    batches: &BatchWorkload,
    pause: Duration,
) -> Result<(), Error> {
    let (before, batches_before) = (workload.begin_snapshot(), batches.begin_snapshot());
    let snapshot = client.snapshot().ttl(Duration::from_secs(3)).await?;
    let (after, batches_after) = (workload.begin_snapshot().0, batches.begin_snapshot());
    let rows = all_rows(&snapshot).await?;
    workload.record_snapshot(before, after, &rows);
    batches.record_snapshot((batches_before, batches_after), &rows);
    tokio::time::sleep(pause).await;
    assert!(all_rows(&snapshot).await? == rows, "{CHANGED}");
    Ok(())
}

/// Reads the rows of a snapshot as they are stored.
pub(super) async fn all_rows(snapshot: &Snapshot) -> Result<Rows, Error> {
    let (mut scan, mut rows) = (snapshot.as_keyspace().with_pages().scan(..).rows(), Rows::new());
    while let Some(row) = scan.next().await? {
        rows.insert(row.key.to_vec(), (row.version, row.value.to_vec()));
    }
    Ok(rows)
}
