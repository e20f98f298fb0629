//! Measures failover times: kills the node process that leads a shard, and measures the time until the next write to the shard is
//! acknowledged. The processes must run on this machine and be restarted automatically (`shkv up --spawn process`), and the user must be
//! allowed to kill them.

#![expect(clippy::disallowed_methods, reason = "waits and reads the clock")]

use crate::store;
use crate::workload::key;
use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use shkv_client::{Client, ClientConfig, Keyspace, NodeStatus, StatusDone};
use shkv_proto::ids::ShardId;
use shkv_proto::map::ShardInfo;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Maximum time until a shard accepts writes again, and until all replicas are up to date again.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(60);
/// Interval at which the cluster's status is polled.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// The failover times, in ascending order.
#[derive(Debug)]
pub struct FailoverTimes {
    times: Vec<Duration>,
}

/// Kills `kills` leaders sequentially, cycling through the shards. Before each kill, waits until all replicas are up to date.
///
/// # Errors
/// When a request fails, the cluster does not recover, a shard has only one voter, or a leader is not a separate process that can be
/// killed.
pub async fn run(addrs: &[String], keyspace: &str, kills: u32) -> anyhow::Result<FailoverTimes> {
    let client = store::connect(addrs.iter().cloned(), ClientConfig::default()).await?;
    let rows = client.keyspace(keyspace).await?;
    let mut times = Vec::new();
    let mut killed_processes = BTreeSet::new();
    for kill in 0..kills {
        let status = wait_until_replicated(&client, &killed_processes).await?;
        let map = status.map.as_ref().context("no map")?;
        let id = map.keyspace(keyspace).context("the keyspace was dropped")?.id;
        let shards: Vec<&ShardInfo> = map.shards_of(id).collect();
        let shard = shards[kill as usize % shards.len()];
        ensure!(shard.voters().count() > 1, "shard {} has only one replica, so it cannot fail over", shard.id);
        let shard_key =
            (0..).map(key).find(|key| shard.part.has_key(shard.keyspace, key)).context("the shard has no keys")?;
        rows.put(&shard_key[..], "before").await?;
        let leader = leader_of(&status, shard.id).context("the shard has no leader")?;
        let pid = i32::try_from(leader.process).ok().and_then(Pid::from_raw).context("invalid process id")?;
        if pid == rustix::process::getpid() || status.process.0 == leader.process {
            bail!("the node is not a separate process: start the cluster with --spawn process");
        }
        killed_processes.insert(leader.process);
        let killed = Instant::now();
        kill_process(pid, Signal::KILL)
            .with_context(|| format!("killing process {} of {}", leader.process, leader.name))?;
        wait_for_write(&rows, &shard_key, killed).await?;
        let time = killed.elapsed();
        eprintln!("{:>3}: {} led shard {}, {:.3} s", kill + 1, leader.name, shard.id, time.as_secs_f64());
        times.push(time);
    }
    times.sort_unstable();
    Ok(FailoverTimes { times })
}

async fn wait_for_write(rows: &Keyspace, key: &[u8], since: Instant) -> anyhow::Result<()> {
    loop {
        match rows.put(key, "after").await {
            Ok(_) => return Ok(()),
            Err(error) => ensure!(since.elapsed() < RECOVERY_TIME_MAX, "no write was acknowledged: {error}"),
        }
    }
}

fn leader_of(status: &StatusDone, shard: ShardId) -> Option<&NodeStatus> {
    let nodes = status.nodes.iter().filter_map(|(_, node)| node.as_ref().ok());
    nodes.into_iter().find(|node| node.replicas.iter().any(|replica| replica.shard == shard && replica.leads))
}

/// Waits until every node responds and every replica has all entries that its leader has committed. A status that names a `killed` process
/// is stale, and does not count as a response.
async fn wait_until_replicated(client: &Client, killed: &BTreeSet<u32>) -> anyhow::Result<StatusDone> {
    let deadline = Instant::now() + RECOVERY_TIME_MAX;
    loop {
        let response = client.status().await;
        if let Ok(status) = &response
            && status.nodes.iter().all(|(_, node)| node.as_ref().is_ok_and(|node| !killed.contains(&node.process)))
            && status.map.iter().flat_map(|map| &map.shards).all(|shard| is_replicated(status, shard))
        {
            return Ok(response?);
        }
        ensure!(Instant::now() < deadline, "the cluster did not recover in time: {response:?}");
        tokio::time::sleep(POLL_EVERY).await;
    }
}

fn is_replicated(status: &StatusDone, shard: &ShardInfo) -> bool {
    let Some(leader) = leader_of(status, shard.id) else { return false };
    let Some(leader_replica) = leader.replicas.iter().find(|replica| replica.shard == shard.id) else { return false };
    let Some(group) = &leader_replica.group else { return false };
    group.matched.len() == shard.replicas.len()
        && group.matched.iter().all(|(_, index)| *index >= leader_replica.committed)
}

impl FailoverTimes {
    fn quantile(&self, quantile: f64) -> f64 {
        let last = self.times.len().saturating_sub(1);
        self.times.get((last as f64 * quantile).round() as usize).map_or(0.0, Duration::as_secs_f64)
    }

    /// Formats the result as text.
    pub fn text(&self) -> String {
        format!(
            "{} kills: min {:.3} s, median {:.3} s, 90 % within {:.3} s, max {:.3} s",
            self.times.len(),
            self.quantile(0.0),
            self.quantile(0.5),
            self.quantile(0.9),
            self.quantile(1.0)
        )
    }

    /// Returns the result as JSON, with times in seconds.
    pub fn json(&self) -> Value {
        let all: Vec<f64> = self.times.iter().map(Duration::as_secs_f64).collect();
        let (median_s, max_s) = (self.quantile(0.5), self.quantile(1.0));
        json!({"mode": "failover", "kills": all.len(), "median_s": median_s, "max_s": max_s, "all_s": all})
    }
}
