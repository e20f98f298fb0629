//! Scenarios for the rounds of Redis commands: shared ones, those on a member's own rows, and those that stall.

use super::fairness::{Connection, connect};
use super::members::start_own_balancer;
use super::overload::{PATIENCE, execute, prepare, run_on_one_shard};
use super::{ClientResult, Scenario, run_directed};
use crate::sim::faults::replica_states;
use crate::sim::redis_workload::{Reply, send_pipeline_within};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use futures_util::future::{join, join_all, join3};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep};

/// Clients of the leader's member increment their own keys at the same moments, and so do clients of another balancer.
/// No increment is lost, and none fails because of the errors and slow scripts beside it.
pub const SHARED_ROUNDS: Scenario =
    Scenario { name: "shared-rounds", run: |seed, bug| run_on_one_shard(seed, bug, share_rounds) };

/// A member's leader is replaced while it is frozen and cut off. Commands at that member must not see its old rows.
pub const STALE_OWN_ROWS: Scenario =
    Scenario { name: "stale-own-rows", run: |seed, bug| run_on_one_shard(seed, bug, read_at_old_leader) };

/// All logs stall beyond the timeout of a command. Each pop gets its item; other commands fail in time.
pub const STALLED_POPS: Scenario = Scenario {
    name: "stalled-pops",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |run| run.cluster.shards = 1, pop_in_stall),
};

/// Commands that fail, or cannot stay in a shared round. `first` is a string.
const INTRUDERS: [&str; 3] = [
    "HINCRBY first n 1",
    "EVAL redis.call('SET',KEYS[1],1);error('no') 1 shared/failed",
    "EVAL for\ti=1,4e5\tdo\tend;redis.call('INCR',KEYS[1]) 1 shared/slow",
];

/// How the item `job` gets into the key `K`, the commands that take it, and their last reply.
const POPS: [(&str, &[&str], &str); 6] = [
    ("RPUSH K job", &["LPOP K"], "job"),
    ("RPUSH K job", &["BRPOP K 1"], "K job"),
    ("ZADD K 1 job", &["ZPOPMIN K"], "job 1"),
    ("SET K job", &["GETDEL K"], "job"),
    ("SADD K job", &["EVAL return(redis.call('SPOP',KEYS[1])) 1 K"], "job"),
    ("SET K job", &["MULTI", "GET K", "DEL K", "EXEC"], "job 1"),
];

/// Starts a balancer at the leader of the first database. Returns that node, the Redis address of its balancer, and
/// that of another one.
fn start_at_leader(run: &mut Run) -> (usize, String, String) {
    let other = prepare(run).remove(0);
    run.wait_for_leases();
    // That database has the newest keyspace.
    let leaders = replica_states(&run.sim, &run.cluster).into_iter().filter(|(_, state)| state.leads);
    let leader = leaders.max_by_key(|(_, state)| state.shard).map_or(0, |(at, _)| at);
    let (_, own) = start_own_balancer(run, leader);
    let addr = own.clone();
    run.run_clients("the first command", async move {
        while execute(&mut connect(&addr).await, "HSET own a old".into()).await.is_err() {
            sleep(Duration::from_millis(40)).await; // the balancer is still starting
        }
        Ok(())
    });
    (leader, own, other)
}

async fn increment((key, redis): (usize, &mut Connection)) -> Result<String, String> {
    execute(redis, format!("HINCRBY shared/{key} n 1")).await
}

fn share_rounds(run: &mut Run) {
    const KEYS: usize = 12;
    const TURNS: usize = 100;
    let (_, own, other) = start_at_leader(run);
    run.run_clients("clients that share rounds", async move {
        let mut sharing = join_all((0..KEYS).map(|_| connect(&own))).await;
        let mut rivals = join_all((0..KEYS).map(|_| connect(&other))).await;
        let mut intruder = connect(&own).await;
        for turn in 0..TURNS {
            let shared = async {
                // The commit of a rival must come between the read and the commit of a round.
                sleep(Duration::from_millis(turn as u64 % 8)).await;
                let intrusion = INTRUDERS.get(turn % 10).map_or("PING", |command| command);
                let increments = join_all(sharing.iter_mut().enumerate().map(increment));
                join(increments, execute(&mut intruder, intrusion.into())).await.0
            };
            let (shared, rivals) = join(shared, join_all(rivals.iter_mut().enumerate().map(increment))).await;
            shared.into_iter().chain(rivals).try_for_each(|result| result.map(drop))?;
        }
        for key in 0..KEYS {
            let count = execute(&mut intruder, format!("HGET shared/{key} n")).await?;
            if count != (2 * TURNS).to_string() {
                return Err(format!("redis: {} increments have left {count}", 2 * TURNS).into());
            }
        }
        send_changes_together(&mut rivals).await
    });
}

/// Clients of a balancer without the leader each get their own result, also beside one whose row is not a number.
async fn send_changes_together(clients: &mut [Connection]) -> ClientResult {
    const REFUSED: usize = 3;
    execute(&mut clients[0], format!("SET changed/{REFUSED} text")).await?;
    for turn in 1..=5 {
        let add = async |(by, redis): (usize, &mut Connection)| {
            let result = execute(redis, format!("INCRBY changed/{by} {by}")).await;
            match &result {
                Ok(sum) if by != REFUSED && *sum == (turn * by).to_string() => Ok(()),
                Err(_) if by == REFUSED => Ok(()),
                _ => Err(format!("redis: increment {turn} by {by} ends with {result:?}")),
            }
        };
        join_all((1..).zip(&mut *clients).map(add)).await.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

fn read_at_old_leader(run: &mut Run) {
    const READS: [&str; 2] = ["HGET own a", "EVAL return(redis.call('HGET','own','a')) 1 first"];
    let (leader, own, other) = start_at_leader(run);
    let is_replaced = Arc::new(SetOnce::new());
    let may_read = is_replaced.clone();
    let values = run.start_task(async move {
        let read = async |line: &str| {
            let mut redis = connect(&own).await;
            may_read.wait().await;
            execute(&mut redis, line.into()).await
        };
        join_all(READS.map(read)).await
    });
    run.run_for(200);
    let host = run.cluster.nodes[leader].host;
    run.sim.pause(host, true);
    run.isolate_node(leader);
    for balancer in run.cluster.balancers.clone() {
        run.sim.net.cut(run.sim.hosts[balancer].ip, run.node_ip(leader));
    }
    run.run_clients("a client of the new leader", async move {
        while execute(&mut connect(&other).await, "HSET own a new".into()).await.is_err() {}
        Ok(is_replaced.set(())?)
    });
    run.run_for(200); // the reads wait in the sockets of the frozen member
    run.sim.pause(host, false);
    if run.finish_task("the reads", &values).is_some_and(|values| values.contains(&Ok("old".into()))) {
        run.violations.push("redis: a member has read a stale row of its own node".into());
    }
}

fn pop_in_stall(run: &mut Run) {
    const STALL: Duration = Duration::from_secs(4);
    run.stop_usual_clients();
    let addr = prepare(run).remove(0);
    let hosts = Vec::from_iter(run.cluster.nodes.iter().filter_map(|node| run.sim.context(node.host)));
    let set_stalled = move |is_stalled| hosts.iter().for_each(|it| it.log_stalls.store(is_stalled, Ordering::Relaxed));
    run.run_clients("workers on stalled disks", async move {
        let with_key = |text: &str, number: usize| text.replace(" K", &format!(" popped/{number}"));
        for (number, (push, ..)) in POPS.into_iter().enumerate() {
            execute(&mut connect(&addr).await, with_key(push, number)).await?;
        }
        set_stalled(true);
        let began = Instant::now();
        let pop = async |(number, (_, lines, expected)): (usize, (&str, &[&str], &str))| -> ClientResult {
            let lines = Vec::from_iter(lines.iter().map(|line| with_key(line, number)));
            match send_pipeline_within(&mut connect(&addr).await, &lines, PATIENCE).await {
                Reply::Values(words) if words.join(" ") == expected.replace('K', &format!("popped/{number}")) => Ok(()),
                _ => Err(format!("redis: {lines:?} has lost its item in a stall").into()),
            }
        };
        // The last one waits behind a pop.
        let push = async |line: &str| -> ClientResult {
            sleep(Duration::from_millis(200)).await;
            match execute(&mut connect(&addr).await, line.into()).await {
                Err(_) if began.elapsed() < STALL => Ok(()),
                result => Err(format!("redis: {line} ends with {result:?} after {:?}", began.elapsed()).into()),
            }
        };
        let end = async {
            sleep(STALL).await;
            set_stalled(false);
        };
        let pushes = join_all(["RPUSH pushed job", "INCR one", "INCR two", "RPUSH popped/0 job"].map(push));
        let (pops, pushes, ()) = join3(join_all(POPS.into_iter().enumerate().map(pop)), pushes, end).await;
        pops.into_iter().chain(pushes).collect()
    });
}
