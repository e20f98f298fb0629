//! Reshards, swaps, drops, backs up and restores keyspaces. Each kind of operation has its own task, so they overlap.

use super::{Outcome, Shared};
use crate::sim::backup_workload::{Rows, take_snapshots};
use crate::sim::batch_workload::BatchWorkload;
use crate::sim::redis_workload::{Reply, send_pipeline};
use crate::sim::workload::connect;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_client::restoring::{self, RestoredRow};
use shkv_client::{Client, Error, Keyspace};
use shkv_net::platform::{self, net};
use shkv_proto::map::DEFAULT_KEYSPACE;
use shkv_proto::message::RestoreStep;
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::BufReader;

/// The keyspaces that are swapped, dropped and restored.
pub(super) const REPLACED: [&str; 2] = ["db3", "db4"];
/// Start of the keys that clients write to these keyspaces. No backup has such keys.
pub(super) const NAMED_PREFIX: &str = "named/";
/// Number of rows in each write request of a restore.
const RESTORE_BATCH: usize = 40;
/// Largest number of swaps that are aimed at one reshard.
const SWAPS_IN_RESHARD_MAX: u32 = 8;
/// Timeout of a write to a dropped keyspace.
const STALE_WRITE_TIME: Duration = Duration::from_millis(100);
/// Pause before a restore is continued.
const RESTORE_RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The tasks that change keyspaces.
pub(super) struct KeyspaceAdmin {
    pub(super) shared: Arc<Shared>,
    /// The last backup of the default keyspace.
    backup: Mutex<Option<Rows>>,
    /// Set while clients should leave the keyspaces empty, because a restore is refused otherwise.
    pub(super) wants_empty: AtomicBool,
}

fn any<T: Copy>(items: &[T]) -> T {
    items[platform::rng().random_range(0..items.len())]
}

/// Returns the keyspace that has a name in the latest map.
pub(super) async fn look_up(client: &Client, name: &str) -> Option<(KeyspaceId, Keyspace)> {
    let id = client.newest_map().await.ok()?.keyspace(name)?.id;
    Some((id, client.keyspace(name).await.ok()?.by_id().await.ok()?)) // does not wait, so it uses the same map
}

impl KeyspaceAdmin {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, backup: Mutex::default(), wants_empty: AtomicBool::new(false) }
    }

    /// Sends a pipeline to a random balancer. Commands are separated by `|`.
    async fn redis(&self, text: &str) -> Reply {
        let addrs = &self.shared.redis_addrs;
        let addr = &addrs[platform::rng().random_range(0..addrs.len())];
        let Ok(server) = net::connect(addr).await else { return Reply::Unknown };
        send_pipeline(&mut BufReader::new(server), &text.split('|').map(str::to_owned).collect::<Vec<_>>()).await
    }

    pub(super) async fn reshard(self: Arc<Self>) {
        let client = connect(&self.shared.addrs).await;
        while self.shared.pause(200..2_000).await {
            let name = any(&[DEFAULT_KEYSPACE, DEFAULT_KEYSPACE, "db1", REPLACED[0], REPLACED[1]]);
            let shards = platform::rng().random_range(1..=3);
            // Refused during another reshard of the keyspace.
            if client.reshard(name).shards(shards).ending_history().await.is_ok() && REPLACED.contains(&name) {
                self.swap_until_switch(&client, name).await;
            }
        }
    }

    /// Swaps a keyspace until its reshard has switched to the new shards. By chance alone, few swaps would come between the copy of its
    /// few rows and the switch.
    async fn swap_until_switch(&self, client: &Client, name: &str) {
        let Some((id, _)) = look_up(client, name).await else { return };
        for _ in 0..SWAPS_IN_RESHARD_MAX {
            let reshards = client.reshards().await.unwrap_or_default();
            if !reshards.iter().any(|reshard| reshard.keyspace == id && !reshard.is_switched) {
                return;
            }
            self.swap_once().await;
            if !self.shared.pause(100..300).await {
                return;
            }
        }
    }

    pub(super) async fn swap(self: Arc<Self>) {
        while self.shared.pause(100..3_000).await {
            self.swap_once().await;
        }
    }

    async fn swap_once(&self) {
        if let Reply::Values(_) = self.redis("SWAPDB 3 4").await {
            self.shared.count_operation(Outcome::Swapped);
        }
    }

    pub(super) async fn back_up(self: Arc<Self>, batches: Arc<BatchWorkload>) {
        let client = connect(&self.shared.addrs).await;
        while self.shared.pause(300..1_500).await {
            let taken = take_snapshots(&client, &self.shared.workload, &batches, 1);
            // A backup whose shards were replaced retries for half a minute. An operator may interrupt it at any time.
            tokio::select! {
                biased;
                _ = self.shared.pause(2_000..3_000) => {}
                taken = taken => if let Ok(Some(rows)) = taken {
                    *self.backup.lock() = Some(rows);
                    self.shared.count_operation(Outcome::BackedUp);
                },
            }
        }
    }

    pub(super) async fn drop_and_create(self: Arc<Self>) {
        let client = connect(&self.shared.addrs).await;
        // Redis clients would create these with more shards, which makes a seed more expensive.
        for name in ["db1", "db2"].into_iter().chain(REPLACED) {
            let _ = client.create_keyspace(name).shards(1).await;
        }
        while self.shared.pause(1_000..6_000).await {
            self.replace(&client, any(&REPLACED)).await;
        }
    }

    /// Replaces a keyspace by an empty one. After a failure, the next swap creates it.
    async fn replace(&self, client: &Client, name: &str) {
        let stale = look_up(&connect(&self.shared.addrs).await, name).await;
        if client.drop_keyspace(name).await.is_ok() {
            self.shared.count_operation(Outcome::Dropped);
            // A swap may have given the name to other rows.
            if let (Some((id, rows)), Ok(map)) = (stale, client.newest_map().await)
                && map.keyspaces.iter().all(|keyspace| keyspace.id != id)
            {
                match rows.put(format!("{NAMED_PREFIX}late"), id.to_string()).deadline(STALE_WRITE_TIME).await {
                    Ok(_) => self.shared.report(format!("after a drop, keyspace {id} acknowledges a write")),
                    Err(_) => self.shared.count(Outcome::StaleWriteStopped),
                }
            }
        }
        let _ = client.create_keyspace(name).shards(platform::rng().random_range(1..=2)).await;
    }

    pub(super) async fn restore(self: Arc<Self>) {
        let client = connect(&self.shared.addrs).await;
        while self.shared.pause(200..2_000).await {
            let Some(rows) = self.backup.lock().clone() else { continue };
            let name = any(&REPLACED);
            self.wants_empty.store(platform::rng().random_bool(0.8), Ordering::Relaxed);
            self.replace(&client, name).await;
            // A restore that has started is continued until it is complete or refused, also after the phase.
            let restored = loop {
                match restore_rows(&client, name, &rows).await {
                    Ok(restored) => break Some(restored),
                    Err(Error::Refused { .. }) => break None,
                    Err(error) => {
                        tracing::info!(name, %error, "a restore is continued");
                        tokio::time::sleep(RESTORE_RETRY_PAUSE).await;
                    }
                }
            };
            self.wants_empty.store(false, Ordering::Relaxed);
            if let Some(keyspace) = restored {
                self.check_restored(&keyspace, &rows).await;
            }
        }
    }

    /// Checks that a keyspace has exactly the rows of its backup, and that Redis clients can read its collections.
    async fn check_restored(&self, keyspace: &Keyspace, backup: &Rows) {
        let mut found = BTreeMap::new();
        let mut rows = keyspace.with_pages().scan(..).rows(); // a backup has the rows as they are stored
        loop {
            match rows.next().await {
                Ok(Some(row)) if row.key.starts_with(NAMED_PREFIX.as_bytes()) => {}
                Ok(Some(row)) => drop(found.insert(row.key.to_vec(), (row.version, row.value.to_vec()))),
                Ok(None) => break,
                Err(_) => return, // the keyspace was dropped, or is unavailable
            }
        }
        let is_wrong = |key: &&Vec<u8>| match (backup.get(*key), found.get(*key)) {
            (Some((old_version, old_value)), Some((version, value))) => value != old_value || version <= old_version,
            _ => true,
        };
        if let Some(key) = backup.keys().chain(found.keys()).find(is_wrong) {
            let [old, new] = [backup, &found].map(|rows| rows.get(key).map(|(version, value)| (*version, value.len())));
            let key = key.escape_ascii();
            return self.shared.report(format!("restore: version and length of {key} were {old:?}, and are {new:?}"));
        }
        self.shared.count_operation(Outcome::Restored);
        // A swap may have given the rows the other name.
        for database in [3, 4] {
            let counters = format!("SELECT {database}|MULTI|GET redis/a|GET redis/b|HGET redis/h n|EXEC");
            if let Reply::Values(values) = self.redis(&counters).await
                && values.iter().any(|value| *value != values[0])
            {
                self.shared.report(format!("restore: a Redis transaction is restored in part: {values:?}"));
            }
            for read in ["LRANGE redis/list 0 -1", "XRANGE redis/stream - +"] {
                if let Reply::Failed(error) = self.redis(&format!("SELECT {database}|{read}")).await
                    && (error.contains("corrupt") || error.contains("is missing"))
                {
                    self.shared.report(format!("restore: {read}: {error}"));
                }
            }
        }
    }
}

/// Restores rows as `shkv restore` does.
async fn restore_rows(client: &Client, name: &str, rows: &Rows) -> Result<Keyspace, Error> {
    let revision_max = rows.values().map(|(version, _)| *version).max().unwrap_or(0);
    let moment = revision_max.to_string();
    let closed = restoring::close(client, name, &moment, revision_max, false).await?;
    let keyspace = closed.keyspace(client);
    for shard in closed.shards.iter().filter(|_| !closed.is_complete) {
        let of_shard = rows.iter().filter(|(key, _)| keyspace.shard_of(key).map(ShardId) == Some(*shard));
        let row = |(key, (_, value)): (&Vec<u8>, &(u64, Vec<u8>))| RestoredRow {
            key: key.clone().into(),
            value: Some(value.clone().into()),
            expires: None,
        };
        for batch in of_shard.map(row).collect::<Vec<_>>().chunks(RESTORE_BATCH) {
            client.fill_rows(&closed, *shard, batch).await?;
        }
    }
    closed.step(client, &moment, RestoreStep::Complete).await?;
    closed.step(client, &moment, RestoreStep::Open).await?;
    Ok(keyspace)
}
