//! Takes consistent snapshots of all rows, as a backup does, again and again. Each is checked as a single read of the whole keyspace,
//! together with the histories of the other clients.

use super::batch_workload::BatchWorkload;
use super::workload::{Workload, connect};
use shkv_client::copying::{self, Page};
use shkv_client::{Client, Error};
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_proto::message::CopyProgress;
use shkv_proto::{KeyspaceId, Map, ShardId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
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

/// A copy of a shard's rows, in the pages that were read.
struct ShardCopy {
    id: (KeyspaceId, ShardId),
    pages: Vec<Page>,
}

impl ShardCopy {
    /// Reads pages until the copy covers `revision`, or the shard's current revision if that is `None`.
    async fn read_until(&mut self, client: &Client, revision: Option<u64>) -> Result<(), Error> {
        loop {
            let progress = self.pages.last().map_or_else(CopyProgress::default, |page| page.head.progress.clone());
            let page = client.copy_rows(self.id, &progress).await?;
            let is_all = page.reaches(revision.unwrap_or(page.head.revision));
            self.pages.push(page);
            if is_all {
                return Ok(());
            }
        }
    }

    /// Adds the copied rows to `rows` as they were at `revision`.
    fn apply_to(&self, rows: &mut Rows, revision: u64) {
        for (row, value) in self.pages.iter().flat_map(Page::rows).flatten().filter(|(row, _)| row.version <= revision)
        {
            match value {
                Some(value) => drop(rows.insert(row.key.to_vec(), (row.version, value.to_vec()))),
                None => drop(rows.remove(&row.key[..])),
            }
        }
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
    let map = client.newest_map().await?;
    let shards = default_shards(&map);
    let mut all = Vec::new();
    for id in shards.iter().copied() {
        let mut shard = ShardCopy { id, pages: vec![] };
        shard.read_until(client, None).await?;
        all.push(shard);
    }
    // Like `shkv backup`, leaves out the keyspaces that are being restored.
    let closed = match map.keyspaces.len() {
        1 => BTreeSet::new(),
        _ => client.closed_keyspaces(&client.newest_map().await?).await?.into_keys().collect(),
    };
    let mut last = None;
    for _ in 0..count {
        let (before, also) = (workload.begin_snapshot(), batches.begin_snapshot());
        let moment = client.moment_without(&closed).await?;
        let (after, also) = (workload.begin_snapshot().0, (also, batches.begin_snapshot()));
        // A reshard has changed the shards; a new copy is needed.
        if default_shards(&moment.map) != shards {
            break;
        }
        let mut rows = Rows::new();
        for shard in &mut all {
            let revision = moment.revisions[&shard.id.1];
            shard.read_until(client, Some(revision)).await?;
            shard.apply_to(&mut rows, revision);
        }
        workload.record_snapshot(before, after, &rows);
        batches.record_snapshot(also, &rows);
        last = Some(rows);
        tokio::time::sleep(PAUSE).await;
    }
    Ok(last)
}
