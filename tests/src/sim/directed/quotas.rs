//! A scenario in which a queue of Redis clients reaches the quota of its keyspace.

use super::clients::run_with_redis;
use super::fairness::{Connection, connect};
use super::{ClientResult, Scenario};
use crate::sim::redis_workload::{Reply, send_pipeline};
use crate::sim::run::Run;
use crate::sim::workload;
use std::num::NonZeroU64;
use std::time::Duration;
use tokio::time::sleep;

/// Producers fill a keyspace, and workers use up its margin. Consumers must still be able to empty it.
pub const QUOTAS: Scenario = Scenario { name: "quotas", run: |seed, bug| run_with_redis(seed, bug, run) };

const QUOTA_BYTES: u64 = 64 << 10;
/// Size of a job, and of the name of a consumer.
const ITEM_BYTES: usize = 1_000;
/// Commands in a pipeline, and the pause after it.
const PIPELINE: usize = 12;
const PAUSE: Duration = Duration::from_millis(100);
/// Pipelines after which a limit must have been reached: they have several times the margin.
const PIPELINES_MAX: usize = 300;

fn run(run: &mut Run) {
    let addr = run.cluster.addrs(&run.sim).remove(0);
    let redis_addr = run.cluster.redis_addrs(&run.sim).remove(0);
    run.run_clients("the clients of a full keyspace", fill_and_empty(addr, redis_addr));
}

async fn fill_and_empty(addr: String, redis_addr: String) -> ClientResult {
    let admin = workload::connect(&[addr]).await;
    // With several shards, the pages of a collection are written by transactions.
    admin.create_keyspace("db7").shards(3).await?;
    admin.set_quota("db7", NonZeroU64::new(QUOTA_BYTES)).await?;
    let mut redis = connect(&redis_addr).await;
    for line in ["SELECT 7", "XADD stream 1-1 job 1", "XGROUP CREATE stream workers 0", "SET lock owner PX 600000"] {
        execute(&mut redis, line).await?;
    }
    until_refused(&mut redis, |number| format!("RPUSH jobs {number:0ITEM_BYTES$}")).await?;
    for line in ["XREADGROUP GROUP workers first STREAMS stream >", "LMOVE jobs taken LEFT RIGHT"] {
        execute(&mut redis, line).await.map_err(|error| format!("above the quota, {error}"))?;
    }
    until_refused(&mut redis, |number| format!("XGROUP CREATECONSUMER stream workers {number:0ITEM_BYTES$}")).await?;
    let remedies = ["PEXPIRE lock 600000", "XACK stream workers 1-1", "LPOP jobs 9", "LPOP taken", "LTRIM jobs -9 -1"];
    for line in remedies.into_iter().chain(["XTRIM stream MAXLEN 0", "XGROUP DESTROY stream workers"]) {
        execute(&mut redis, line).await.map_err(|error| format!("above the quota, {error}"))?;
    }
    while execute(&mut redis, "RPUSH jobs last").await.is_err() {
        sleep(PAUSE).await;
    }
    Ok(admin.drop_keyspace("db7").await?)
}

pub(super) async fn execute(redis: &mut Connection, line: &str) -> Result<(), String> {
    match send_pipeline(redis, &[line.to_owned()]).await {
        Reply::Values(_) => Ok(()),
        Reply::Failed(error) => Err(format!("{line:?} fails with {error}")),
        Reply::Unknown => Err(format!("{line:?} has no outcome")),
    }
}

/// Sends numbered commands until one is refused for lack of space.
async fn until_refused(redis: &mut Connection, command: impl Fn(usize) -> String) -> Result<(), String> {
    for pipeline in 0..PIPELINES_MAX {
        let lines: Vec<String> = (0..PIPELINE).map(|at| command(pipeline * PIPELINE + at)).collect();
        if matches!(send_pipeline(redis, &lines).await, Reply::Failed(error) if error.contains("quota")) {
            return Ok(());
        }
        sleep(PAUSE).await;
    }
    Err(format!("the keyspace grows without bound by {:.30}", command(0)))
}
