//! Scenarios in which the times of shards are held before their clocks are set back.

use super::clocks::{
    Clients, KEYSPACE, ROWS, count_leads, create_keyspace, drop_keyspace, gain_lead, shards, step_all, with_clients,
};
use super::fairness::{Connection, connect};
use super::quotas::execute;
use super::{ClientResult, Scenario, restart, run_directed};
use crate::sim::redis_workload::{Reply, send_pipeline};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use futures_util::future::{join3, try_join_all};
use shkv_net::platform::sim::ConnectionLoss;
use shkv_proto::limits::CLOCK_HOLD_MS;
use shkv_proto::message::ClockStep;
use shkv_server::reset_shard_clocks;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// The operator's command runs while fields of hashes are set, expire, and move between shards.
pub const RESET_FIELDS: Scenario = Scenario {
    name: "reset-fields",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |_| {}, reset_beside_hashes),
};

/// The command stalls during its holds, while a merge starts and a leader fails.
pub const ABANDONED_HOLDS: Scenario = Scenario {
    name: "abandoned-holds",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |_| {}, abandon_holds),
};

const RENAMED_HASHES: usize = 4;
const RENAMES: usize = 12;
/// Time to live of the rows that are written during a hold.
const LOCK_TTL: Duration = Duration::from_secs(3);

fn reset_beside_hashes(run: &mut Run) {
    run.invariants.resets_clocks = true;
    create_keyspace(run);
    gain_lead(run);
    run.delay_nodes(&(5..15));
    let addr = run.cluster.redis_addrs(&run.sim).remove(0);
    with_clients(run, async move |Clients { client, mut redis, .. }| {
        for hash in 0..RENAMED_HASHES {
            set_fields(&mut redis, &format!("renamed/{hash}/0")).await?;
        }
        let is_done = AtomicBool::new(false);
        let keyspace = shards(&client).await?[0].0;
        let reset = async {
            let result = reset_shard_clocks(&client, keyspace).await;
            is_done.store(true, Ordering::Relaxed);
            result
        };
        let renames = try_join_all((0..RENAMED_HASHES).map(|hash| rename(&addr, hash)));
        let (reset, expired, renamed) = Box::pin(join3(reset, expire_fields(&mut redis, &is_done), renames)).await;
        if reset?.len() != 3 || count_leads(&client).await? != 0 {
            return Err("the command has not ended three leads".into());
        }
        for key in [expired?, renamed?].concat() {
            if !has_one_field(&mut redis, &key).await? {
                return Err(format!("an expired field of {key} is back").into());
            }
        }
        Ok(())
    });
    drop_keyspace(run);
}

/// Writes a hash with a permanent field, and one that expires before the reply unless the time stands still.
async fn set_fields(redis: &mut Connection, key: &str) -> Result<(), String> {
    execute(redis, &format!("HSET {key} kept 1")).await?;
    execute(redis, &format!("HSETEX {key} PX 5 FIELDS 1 short 1")).await
}

async fn has_one_field(redis: &mut Connection, key: &str) -> Result<bool, String> {
    match send_pipeline(redis, &[format!("HLEN {key}")]).await {
        Reply::Values(values) => Ok(values == ["1"]),
        Reply::Failed(_) | Reply::Unknown => Err(format!("{key} cannot be read")),
    }
}

/// Writes hashes until `is_done`. Returns those whose field was seen to have expired.
async fn expire_fields(redis: &mut Connection, is_done: &AtomicBool) -> Result<Vec<String>, String> {
    let mut expired = vec![];
    let mut number = 0;
    while !is_done.load(Ordering::Relaxed) {
        number += 1;
        let key = format!("new/{number}");
        set_fields(redis, &key).await?;
        if has_one_field(redis, &key).await? {
            expired.push(key);
        }
    }
    Ok(expired)
}

/// Renames a hash repeatedly, and returns its last key.
async fn rename(addr: &str, hash: usize) -> Result<String, String> {
    let mut redis = connect(addr).await;
    execute(&mut redis, "SELECT 7").await?;
    let mut key = format!("renamed/{hash}/0");
    for number in 1..=RENAMES {
        let next = format!("renamed/{hash}/{number}");
        match execute(&mut redis, &format!("RENAME {key} {next}")).await {
            Ok(()) => key = next,
            Err(error) if error.contains("clocks") => {}
            Err(error) => return Err(error),
        }
    }
    Ok(key)
}

fn abandon_holds(run: &mut Run) {
    run.invariants.resets_clocks = true;
    create_keyspace(run);
    gain_lead(run);
    with_clients(run, merge_during_holds);
    let leader = run.busiest_leader();
    restart(run, leader, ConnectionLoss::Reset);
    with_clients(run, reset_after_holds);
    drop_keyspace(run);
}

async fn merge_during_holds(Clients { client, keyspace, .. }: Clients) -> ClientResult {
    step_all(&client, ClockStep::HOLD).await?;
    client.reshard(KEYSPACE).shards(1).await?;
    sleep(2 * LOCK_TTL).await;
    let shards = shards(&client).await?;
    if shards.len() == 1 {
        return Err("a merge has relied on clocks that could still be set back".into());
    }
    if !reset_shard_clocks(&client, shards[0].0).await.is_err_and(|error| error.to_string().contains("resharded")) {
        return Err("the command does not refuse a keyspace that is being merged".into());
    }
    client.stop_reshard(KEYSPACE).await?;
    for row in 0..ROWS {
        keyspace.put(row.to_string(), "").ttl(LOCK_TTL).await?;
    }
    Ok(())
}

async fn reset_after_holds(Clients { client, keyspace, .. }: Clients) -> ClientResult {
    for row in 0..ROWS {
        keyspace.get(row.to_string()).await?.ok_or("a row has expired early after a hold")?;
    }
    let held = step_all(&client, ClockStep::HOLD).await?;
    sleep(Duration::from_millis(CLOCK_HOLD_MS) + LOCK_TTL * 3 / 2).await;
    if keyspace.count(..).await? != 0 {
        return Err("no row expires after an abandoned hold".into());
    }
    for step in [ClockStep::Read, ClockStep::HOLD] {
        step_all(&client, step).await?;
        for (shard, clock) in shards(&client).await?.into_iter().zip(&held) {
            let hold = clock.hold.ok_or("a shard was not held")?;
            if client.shard_clock(shard, ClockStep::Reset { hold }).await?.lead_ms == 0 {
                return Err("a clock was set back after the end of its hold".into());
            }
        }
    }
    Ok(())
}
