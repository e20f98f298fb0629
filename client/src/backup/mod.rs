//! Brings copies of all shards to one moment after another, for `shkv backup`. Its API may change with every release.
//!
//! Each moment is a snapshot. A copy gets the rows that it lacks from that snapshot, and the rows of the keys that have
//! changed since its previous one. So the work for a moment is fixed when the moment is taken, whatever is written
//! afterwards. If a snapshot ends early, the copies continue from the next one in the same way.

#![expect(clippy::disallowed_methods, reason = "starts timers: between checks of the map")]

mod pass;
mod store;
mod tracker;

pub use store::{BackupError, CopyStore, ShardOfKeyspace};

use crate::client::Client;
use crate::connection::RequestOptions;
use crate::copying::{self, Moment, SNAPSHOT_KEEP_MS};
use crate::error::Error;
use futures_util::{StreamExt, TryStreamExt, stream};
use pass::Pass;
use shkv_proto::access::Caller;
use shkv_proto::map::Map;
use shkv_proto::message::{CopyProgress, RefusalCode};
use shkv_proto::{KeyspaceId, SnapshotId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::sleep;
use tracker::{KeyMemory, Tracker};

/// Number of shards that are copied concurrently. Each node limits the time that it spends on them.
const SHARDS_IN_FLIGHT: usize = 4;
/// Number of trackers that are started concurrently.
const STARTS_IN_FLIGHT: usize = 64;
/// Number of attempts at a moment that may fail without having copied further rows.
const FAILURES_MAX: u32 = 8;
/// Interval at which requests that are still waiting check whether their shards were removed or closed.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Timeout of the release of a snapshot, which expires otherwise.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(2);

/// A moment that the copies have reached.
#[derive(Clone, Debug)]
pub struct CopiedMoment {
    /// The moment.
    pub moment: Moment,
    /// The keyspaces that it omits because they are closed, each with the moment that is being restored into it.
    pub closed: BTreeMap<KeyspaceId, String>,
}

/// A running backup.
#[derive(Debug)]
pub struct Backup {
    client: Client,
    trackers: BTreeMap<ShardOfKeyspace, Tracker>,
    memory: KeyMemory,
    /// Whether the last attempt has copied further rows.
    has_advanced: bool,
}

impl Backup {
    /// Creates a backup, which sends no request yet.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self { client, trackers: BTreeMap::new(), memory: KeyMemory::default(), has_advanced: false }
    }

    /// Takes a moment, and makes the copies of its shards complete and durable. Can be called again after any error.
    ///
    /// # Errors
    /// [`Error::Unavailable`] with the reason if several attempts have made no progress; other errors of requests.
    pub async fn copy_moment<S: CopyStore>(&mut self, store: &S) -> Result<CopiedMoment, BackupError<S::Error>> {
        let mut failures = 0;
        loop {
            self.has_advanced = false;
            let reason = match Box::pin(self.attempt(store)).await {
                Err(BackupError::Cluster(Error::Refused { code: RefusalCode::Forgotten, text })) => text,
                result => return result,
            };
            failures += u32::from(!self.has_advanced);
            if failures >= FAILURES_MAX {
                return Err(
                    Error::unavailable(format!("the backup has not ended in {failures} attempts: {reason}")).into()
                );
            }
        }
    }

    /// Fails with [`RefusalCode::Forgotten`] if another attempt may succeed.
    async fn attempt<S: CopyStore>(&mut self, store: &S) -> Result<CopiedMoment, BackupError<S::Error>> {
        let client = self.client.clone();
        let map = client.newest_map().await?;
        let closed = unless_outdated(&client, &map, None, async { Ok(client.closed_keyspaces(&map).await?) }).await?;
        let omitted: BTreeSet<KeyspaceId> = closed.keys().copied().collect();
        let shards = open_shards(&map, &omitted);
        if shards.is_empty() && !closed.is_empty() {
            // A moment without keyspaces would become the one that `shkv restore` chooses.
            let text = "all keyspaces are closed until a backup is restored into them; finish `shkv restore` first";
            return Err(Error::unavailable(text).into());
        }
        let take = async {
            self.track(store, &shards).await?; // first, so that no change after the snapshot is missed
            let (moment, snapshot) = client.find_moment(&omitted).await?;
            self.track(store, &open_shards(&moment.map, &omitted)).await?;
            Ok((moment, snapshot))
        };
        let (moment, snapshot) = unless_outdated(&client, &map, Some(&omitted), Box::pin(take)).await?;
        if let Some(snapshot) = snapshot {
            self.copy_snapshot(store, &moment, snapshot).await?;
        }
        Ok(CopiedMoment { moment, closed })
    }

    /// Collects the changed keys of exactly these shards.
    async fn track<S: CopyStore>(
        &mut self,
        store: &S,
        shards: &[ShardOfKeyspace],
    ) -> Result<(), BackupError<S::Error>> {
        self.trackers.retain(|shard, _| shards.binary_search(shard).is_ok());
        let mut starts = Vec::new();
        for &shard in shards.iter().filter(|shard| !self.trackers.contains_key(shard)) {
            let progress = store.progress(shard).map_err(BackupError::Store)?;
            let after = (progress != CopyProgress::default()).then_some(progress.upto);
            let start = Tracker::start(self.client.clone(), shard, after, self.memory.clone());
            starts.push(async move { start.await.map(|tracker| (shard, tracker)) });
        }
        self.trackers.extend(concurrently(starts, STARTS_IN_FLIGHT).await?);
        Ok(())
    }

    async fn copy_snapshot<S: CopyStore>(
        &mut self,
        store: &S,
        moment: &Moment,
        snapshot: SnapshotId,
    ) -> Result<(), BackupError<S::Error>> {
        let mut keyspaces = Vec::from_iter(self.trackers.keys().map(|shard| shard.0));
        keyspaces.dedup();
        let connection = self.client.connection();
        let lease = connection.lease_snapshot(snapshot, keyspaces.clone(), SNAPSHOT_KEEP_MS, Caller::Trusted);
        let pass = Pass::new(&self.client, store, snapshot);
        let copies =
            self.trackers.iter().map(|(shard, tracker)| pass.copy(*shard, moment.revisions[&shard.1], tracker));
        let copied = concurrently(copies.collect(), SHARDS_IN_FLIGHT).await;
        self.has_advanced = pass.has_advanced();
        lease.detach(); // its task would release the snapshot too late for a process that ends now
        let _ = connection.keep_snapshot(snapshot, &keyspaces, 0, &RequestOptions::within(RELEASE_TIME_MAX)).await;
        if matches!(copied, Err(BackupError::Cluster(_))) && is_outdated(&self.client, &moment.map, None).await {
            return Err(outdated().into());
        }
        copied.map(drop)
    }
}

/// Returns the sorted shards of all keyspaces except `omitted`.
fn open_shards(map: &Map, omitted: &BTreeSet<KeyspaceId>) -> Vec<ShardOfKeyspace> {
    let shards = copying::shards(map).filter(|info| !omitted.contains(&info.keyspace));
    Vec::from_iter(BTreeSet::from_iter(shards.map(|info| (info.keyspace, info.id))))
}

/// Runs up to `count` futures at a time. The first error cancels the others.
async fn concurrently<T, E>(futures: Vec<impl Future<Output = Result<T, E>>>, count: usize) -> Result<Vec<T>, E> {
    stream::iter(futures).buffer_unordered(count).try_collect().await
}

/// Runs requests that would wait for their whole timeouts once [`is_outdated`] holds, and cancels them then. A hold
/// that is cancelled ends by its own timeout.
async fn unless_outdated<T, E>(
    client: &Client,
    map: &Map,
    closed: Option<&BTreeSet<KeyspaceId>>,
    requests: impl Future<Output = Result<T, BackupError<E>>>,
) -> Result<T, BackupError<E>> {
    let until_outdated = async {
        sleep(CHECK_EVERY).await;
        while !is_outdated(client, map, closed).await {
            sleep(CHECK_EVERY).await;
        }
    };
    let result = tokio::select! {
        biased;
        result = requests => result,
        () = until_outdated => return Err(outdated().into()),
    };
    if matches!(result, Err(BackupError::Cluster(_))) && is_outdated(client, map, closed).await {
        return Err(outdated().into());
    }
    result
}

/// Returns whether a keyspace of `map` was dropped or resharded, or whether a restore has closed one beyond `closed`.
async fn is_outdated(client: &Client, map: &Map, closed: Option<&BTreeSet<KeyspaceId>>) -> bool {
    let Ok(newest) = client.newest_map().await else { return false };
    if !copying::shards(map).all(|info| newest.shard(info.id).is_some_and(|now| !newest.is_retired(now))) {
        return true;
    }
    let Some(closed) = closed else { return false };
    client.closed_keyspaces(&newest).await.is_ok_and(|now| now.keys().any(|keyspace| !closed.contains(keyspace)))
}

fn outdated() -> Error {
    Error::refused(RefusalCode::Forgotten, "a keyspace was created, dropped, resharded or closed during the backup")
}
