//! Quotas during the other operations.

use super::{Outcome, Shared};
use crate::sim::workload::connect;
use rand::RngExt;
use shkv_client::{Client, Error, RefusalCode};
use shkv_net::platform;
use shkv_proto::map::DEFAULT_KEYSPACE;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

/// The keyspaces of the other tasks that get a quota for a while.
const LIMITED: [&str; 4] = [DEFAULT_KEYSPACE, "db1", "db3", "db4"];
/// The keyspace that stays above its quota.
const FULL: &str = "full";
/// Pause before a quota is removed again after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Time after which all nodes have learned that a quota was removed.
const REMOVAL_TIME: Duration = Duration::from_millis(600);

/// Gives the keyspaces of the other tasks a quota that they exceed, one at a time. None has a quota afterwards.
pub(super) async fn limit_others(shared: Arc<Shared>) {
    let client = connect(&shared.addrs).await;
    while shared.pause(500..4_000).await {
        let name = LIMITED[platform::rng().random_range(0..LIMITED.len())];
        let _ = client.set_quota(name, Some(NonZeroU64::MIN)).await;
        shared.pause(1_000..2_500).await;
        remove_quota(&client, name).await;
    }
}

async fn remove_quota(client: &Client, name: &str) {
    while client.set_quota(name, None).await.is_err_and(|error| error.code().is_none()) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    tokio::time::sleep(REMOVAL_TIME).await;
}

/// Checks that a keyspace which refuses new rows, for its quota or for a full disk, lets a lock be renewed.
pub(super) async fn free_space(shared: Arc<Shared>) {
    let client = connect(&shared.addrs).await;
    let is_full = |error: &Error| error.code() == Some(RefusalCode::DiskFull);
    let set_up = async || {
        let _ = client.create_keyspace(FULL).shards(1).await; // it may exist from an earlier attempt
        let rows = client.keyspace(FULL).await?;
        rows.put("lock", "owner").await?;
        client.set_quota(FULL, Some(NonZeroU64::MIN)).await.map(|()| rows)
    };
    let mut rows = None;
    while shared.pause(100..400).await {
        let Some(rows) = &rows else {
            rows = set_up().await.ok();
            continue;
        };
        let Some(refusal) = rows.put("new", "").await.err().filter(is_full) else {
            let _ = rows.delete("new").await;
            continue;
        };
        match rows.put("lock", "owner").await {
            Err(error) if is_full(&error) => return shared.report(format!("a lock cannot be renewed: {error}")),
            Ok(_) if refusal.to_string().contains("quota") => shared.count(Outcome::AboveQuota),
            Ok(_) => shared.count(Outcome::DiskFull),
            Err(_) => {}
        }
    }
}
