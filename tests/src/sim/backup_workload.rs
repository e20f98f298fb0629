//! Takes consistent snapshots of all rows, as a backup does, again and again. Each is checked as a single read of the whole keyspace,
//! together with the histories of the other clients.

use super::batch_workload::BatchWorkload;
use super::workload::{Workload, connect};
use parking_lot::Mutex;
use shkv_client::backup::{Backup, BackupError, CopyStore, ShardOfKeyspace};
use shkv_client::copying::{self, Page};
use shkv_client::{Client, Error};
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_proto::message::CopyProgress;
use shkv_proto::{KeyspaceId, Map, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// First seed with this workload. The range ends before [`super::cluster::RAFT_ONLY_FROM`]. These seeds also reshard.
pub const BACKUPS_FROM: u64 = 3 << 38;
/// Pause between two snapshots.
const PAUSE: Duration = Duration::from_millis(100);
/// Number of snapshots that are taken from one incremental copy of the shards, before a new copy starts.
const SNAPSHOTS_OF_COPY: usize = 10;

/// The rows of a snapshot: version and value by key.
pub type Rows = BTreeMap<Vec<u8>, (u64, Vec<u8>)>;

/// Returns whether a seed has this workload.
#[must_use]
pub fn are_in(seed: u64) -> bool {
    (BACKUPS_FROM..super::cluster::RAFT_ONLY_FROM).contains(&seed)
}

/// Takes snapshots until the fault phase ends.
pub async fn run(workload: Arc<Workload>, batches: Arc<BatchWorkload>, addrs: Vec<String>) {
    let client = connect(&addrs).await;
    while !workload.faults_stopped() {
        let _ = take_snapshots(&client, &workload, &batches, SNAPSHOTS_OF_COPY).await; // after an error the next call starts a new copy
        tokio::time::sleep(PAUSE).await;
    }
}

/// The pages of a backup.
#[derive(Default)]
pub(super) struct Copies {
    pages: Mutex<BTreeMap<ShardOfKeyspace, Vec<Page>>>,
    /// Number of copies that were abandoned.
    pub(super) restarts: AtomicU32,
}

impl CopyStore for Copies {
    type Error = !;

    fn progress(&self, shard: ShardOfKeyspace) -> Result<CopyProgress, !> {
        Ok(self
            .pages
            .lock()
            .entry(shard)
            .or_default()
            .last()
            .map(|page| page.head.progress.clone())
            .unwrap_or_default())
    }

    fn restart(&self, shard: ShardOfKeyspace) -> Result<(), !> {
        self.pages.lock().remove(&shard);
        self.restarts.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn append(&self, shard: ShardOfKeyspace, page: &Page) -> Result<(), !> {
        self.pages.lock().entry(shard).or_default().push(page.clone());
        Ok(())
    }

    fn sync(&self, _: ShardOfKeyspace) -> Result<(), !> {
        Ok(())
    }
}

impl Copies {
    /// Adds a moment, and returns the rows of the default keyspace at it.
    pub(super) async fn add_moment(&self, backup: &mut Backup) -> Result<Rows, Error> {
        let moment = backup.copy_moment(self).await.map_err(|BackupError::Cluster(error)| error)?.moment;
        let pages = self.pages.lock();
        let mut rows = Rows::new();
        for shard in default_shards(&moment.map) {
            let copied = pages[&shard].iter().flat_map(Page::rows).flatten();
            for (row, value) in copied.filter(|(row, _)| row.version <= moment.revisions[&shard.1]) {
                match value {
                    Some(value) => drop(rows.insert(row.key.to_vec(), (row.version, value.to_vec()))),
                    None => drop(rows.remove(&row.key[..])),
                }
            }
        }
        Ok(rows)
    }

    /// Returns the number of rows in all pages.
    pub(super) fn rows_read(&self) -> usize {
        self.pages.lock().values().flatten().map(|page| page.head.rows.len()).sum()
    }
}

/// Returns the shards of the default keyspace, which has the rows of the checked workloads.
fn default_shards(map: &Map) -> Vec<(KeyspaceId, ShardId)> {
    let keyspace = map.keyspace(DEFAULT_KEYSPACE).map(|info| info.id);
    copying::shards(map).filter(|info| Some(info.keyspace) == keyspace).map(|info| (info.keyspace, info.id)).collect()
}

/// Takes and records up to `count` snapshots from one copy. Returns the last one.
pub(super) async fn take_snapshots(
    client: &Client,
    workload: &Workload,
    batches: &BatchWorkload,
    count: usize,
) -> Result<Option<Rows>, Error> {
    let copies = Copies::default();
    let mut backup = Backup::new(client.clone());
    let mut last = None;
    for _ in 0..count {
        let (before, also) = (workload.begin_snapshot(), batches.begin_snapshot());
        let rows = copies.add_moment(&mut backup).await?;
        let (after, also) = (workload.begin_snapshot().0, (also, batches.begin_snapshot()));
        workload.record_snapshot(before, after, &rows);
        batches.record_snapshot(also, &rows);
        last = Some(rows);
        tokio::time::sleep(PAUSE).await;
    }
    Ok(last)
}
