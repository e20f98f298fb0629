//! A scenario in which a keyspace is swapped after a reshard has copied its rows. The new shards must inherit the new versions.

use super::run_scenario;
use crate::sim::redis_workload::send_pipeline;
use crate::sim::run::{Run, SeedReport};
use crate::sim::workload::connect;
use rand::RngExt;
use shkv_client::{Client, Error};
use shkv_net::platform::{self, net};
use shkv_node::inspect::Bug;
use std::time::Duration;
use tokio::io::BufReader;
use tokio::time::sleep;

const NAMES: [&str; 2] = ["db3", "db4"];
const KEY: &str = "written once";
/// Number of reshards. Most of them have a swap between their copy and their switch.
const RESHARDS: u32 = 6;
/// Maximum time between two swaps, in milliseconds.
const SWAP_PAUSE_MS_MAX: u64 = 400;

/// Reshards a keyspace with one row several times, and swaps it during each reshard. The row's version must never go back. The seed must
/// be one with Redis clients.
#[must_use]
pub fn swaps_during_reshards(seed: u64, bug: Option<Bug>) -> SeedReport {
    run_scenario(seed, bug, Run::run_swaps_during_reshards)
}

async fn create_keyspaces(client: &Client) -> Result<(), Error> {
    for name in NAMES {
        client.create_keyspace(name).shards(1).await?;
        client.keyspace(name).await?.put(KEY, name).await?;
    }
    Ok(())
}

/// Returns the versions of the row, read before and after each swap, and after the reshard.
async fn reshard_under_swaps(client: &Client, redis_addr: &str, shards: u32) -> Result<Vec<u64>, Error> {
    let mut redis = BufReader::new(net::connect(redis_addr).await.expect("the scenario has no faults"));
    client.newest_map().await?;
    let keyspace = client.keyspace(NAMES[0]).await?.by_id().await?; // keeps its rows when the name gets other ones
    let mut versions = Vec::new();
    client.reshard(NAMES[0]).shards(shards).await?;
    loop {
        let pause_ms = platform::rng().random_range(1..SWAP_PAUSE_MS_MAX);
        sleep(Duration::from_millis(pause_ms)).await;
        let reshards = client.reshards().await?;
        versions.push(keyspace.get(KEY).await?.map_or(0, |row| row.version));
        if reshards.is_empty() {
            return Ok(versions);
        }
        if reshards.iter().any(|reshard| !reshard.is_switched) {
            send_pipeline(&mut redis, &["SWAPDB 3 4".to_owned()]).await;
            versions.push(keyspace.get(KEY).await?.map_or(0, |row| row.version));
        }
    }
}

impl Run {
    fn run_swaps_during_reshards(&mut self) {
        let addrs = self.cluster.addrs(&self.sim);
        let created = self.start_task(async move { create_keyspaces(&connect(&addrs).await).await });
        if let Some(Err(error)) = self.finish_task("creating the keyspaces", &created) {
            return self.violations.push(format!("the keyspaces cannot be created: {error}"));
        }
        for round in 0..RESHARDS {
            let (addrs, redis) = (self.cluster.addrs(&self.sim), self.cluster.redis_addrs(&self.sim));
            // The name may belong to either keyspace, and neither has had this number of shards.
            let shards = round + 2;
            let task = async move { reshard_under_swaps(&connect(&addrs).await, &redis[0], shards).await };
            let task = self.start_task(task);
            match self.finish_task("a reshard under swaps", &task) {
                Some(Ok(versions)) if versions.is_sorted() && versions[0] > 0 => {}
                Some(outcome) => return self.violations.push(format!("the versions of a row are {outcome:?}")),
                None => return,
            }
        }
        self.check_all();
    }
}
