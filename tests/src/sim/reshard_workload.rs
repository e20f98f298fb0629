//! Reshards the keyspace of a simulated cluster again and again, under load and faults.

use super::workload::{Workload, connect};
use rand::RngExt;
use shkv_net::platform;
use shkv_proto::map::DEFAULT_KEYSPACE;
use std::sync::Arc;
use std::time::Duration;

/// First seed with this workload.
pub const RESHARDS_FROM: u64 = 1 << 39;
/// End of the range of seeds with this workload.
const RESHARDS_UNTIL: u64 = 1 << 40;
/// Largest number of shards.
const SHARDS_MAX: u32 = 5;
/// Longest pause between two reshards.
const PAUSE_MS_MAX: u64 = 3_000;

/// Returns whether a seed has this workload.
#[must_use]
pub fn are_in(seed: u64) -> bool {
    (RESHARDS_FROM..RESHARDS_UNTIL).contains(&seed)
}

/// Reshards until the fault phase ends.
pub async fn run(workload: Arc<Workload>, addrs: Vec<String>) {
    let client = connect(&addrs).await;
    while !workload.faults_stopped() {
        let shards = platform::rng().random_range(1..=SHARDS_MAX);
        if client.reshard(DEFAULT_KEYSPACE).shards(shards).ending_history().await.is_ok() {
            workload.count_admin_command();
        }
        tokio::time::sleep(Duration::from_millis(platform::rng().random_range(0..PAUSE_MS_MAX))).await;
        if platform::rng().random_bool(0.05) {
            let _ = client.stop_reshard(DEFAULT_KEYSPACE).await; // fails if the target shards already serve
        }
    }
}
