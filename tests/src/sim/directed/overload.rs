//! Scenarios in which Redis clients send more than a balancer can start, or time out.

use super::fairness::{Connection, connect};
use super::{ClientResult, NODES, Scenario, delay, other_nodes, run_directed};
use crate::sim::redis_workload::{Reply, read_line, send_pipeline, send_pipeline_within};
use crate::sim::run::{Run, SeedReport};
use crate::sim::swap_workload::SWAPS_FROM;
use futures_util::future::{join, join_all};
use shkv_net::member::{self, Scale};
use shkv_net::platform::sim::ConnectionLoss;
use shkv_node::inspect::Bug;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout};

/// Clients send more scripts than the threads, and more values than the network, can handle within the timeout of a
/// command. All succeed, and other clients are served meanwhile.
pub const BURST: Scenario = Scenario { name: "burst", run: |seed, bug| run_on_one_shard(seed, bug, burst) };

/// While their leader is frozen, clients abandon a write, and write its key again. The later write must win.
pub const ABANDONED_WRITES: Scenario =
    Scenario { name: "abandoned-writes", run: |seed, bug| run_on_one_shard(seed, bug, abandon_writes) };

/// Clients abandon a flush, and then write a key, which must outlast the flush.
pub const ABANDONED_FLUSHES: Scenario =
    Scenario { name: "abandoned-flushes", run: |seed, bug| run_on_one_shard(seed, bug, abandon_flushes) };

/// More clients than a lane admits send a job and close, so that their first reply causes a reset. No job is dropped.
pub const CLOSING_CROWD: Scenario =
    Scenario { name: "closing-crowd", run: |seed, bug| run_on_one_shard(seed, bug, send_and_close) };

/// Commands reach a restarted balancer before its first map. They wait for it, and all are executed.
pub const EARLY_COMMANDS: Scenario =
    Scenario { name: "early-commands", run: |seed, bug| run_on_one_shard(seed, bug, send_before_first_map) };

/// A long pipeline, and then more pipelines than a lane admits, meet a shard without a majority. Each is refused before
/// its client repeats it.
pub const LEADERLESS_LANE: Scenario = Scenario {
    name: "leaderless-lane",
    // Without Sentinel, whose clients would be disconnected instead.
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |run| run.cluster.shards = 1, stall_lane),
};

/// A script that increments its key after 0.4 s of simulated work.
const SLOW_SCRIPT: &str = "EVAL for\ti=1,4e5\tdo\tend;return(redis.call('INCR',KEYS[1])) 1";
/// Timeout of clients that wait for every reply.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);
/// What clients send before they time out, for the key `K`: each kind of commit, and writes that have not started.
const ABANDONED: [&str; 6] = [
    "SET K 1",
    "SET K 1 EX 900",
    "SET K 1\r\nSET K/b 1",
    "INCR K",
    "MSET K 1 K/b 1",
    "GET K\r\nCLIENT REPLY OFF\r\nSET K 1",
];

pub(super) fn run_on_one_shard(seed: u64, bug: Option<Bug>, scenario: fn(&mut Run)) -> SeedReport {
    let configure = |run: &mut Run| {
        run.cluster.shards = 1;
        run.cluster.replace_after = Duration::from_secs(600);
        run.cluster.sentinel_port = Some(26_379);
    };
    run_directed(SWAPS_FROM + seed % (1 << 32), bug, configure, scenario)
}

/// Waits until all balancers serve, and returns their addresses.
pub(super) fn prepare(run: &mut Run) -> Vec<String> {
    let addrs = run.cluster.redis_addrs(&run.sim);
    let all = addrs.clone();
    run.run_clients("the first writes", async move {
        for addr in all {
            while !matches!(send_pipeline(&mut connect(&addr).await, &["SET first 1".into()]).await, Reply::Values(_)) {
                sleep(Duration::from_millis(40)).await; // the balancer is still starting
            }
        }
        Ok(())
    });
    addrs
}

pub(super) async fn execute(redis: &mut Connection, line: String) -> Result<String, String> {
    match send_pipeline_within(redis, std::slice::from_ref(&line), PATIENCE).await {
        Reply::Values(values) => Ok(values.join(" ")),
        Reply::Failed(error) => Err(format!("redis: {line:.60} fails with {error}")),
        Reply::Unknown => Err(format!("redis: {line:.60} has no outcome")),
    }
}

fn burst(run: &mut Run) {
    let addr = prepare(run).remove(0);
    send_scripts(run, addr.clone());
    run.sim.net.set_bandwidth(run.sim.hosts[run.cluster.balancers[0]].ip, 3_000);
    run.run_clients("a burst of values", async move {
        // The condition fails, so the values need no space on the disks.
        let set = async |number| {
            execute(&mut connect(&addr).await, format!("SET absent/{number} {} XX", "v".repeat(100_000))).await
        };
        Ok(join_all((0..100).map(set)).await.into_iter().try_for_each(|result| result.map(drop))?)
    });
}

fn send_scripts(run: &mut Run, addr: String) {
    run.run_clients("a burst of scripts", async move {
        let call = async |number: usize| {
            let key = if number.is_multiple_of(5) { "burst/hot".into() } else { format!("burst/{number}") };
            execute(&mut connect(&addr).await, format!("{SLOW_SCRIPT} {key}")).await
        };
        let bystander = async {
            sleep(Duration::from_secs(1)).await;
            let began = Instant::now();
            execute(&mut connect(&addr).await, "HSET burst/other a 1".into()).await.map(|_| began.elapsed())
        };
        let (results, waited) = join(join_all((0..50).map(call)), bystander).await;
        results.into_iter().try_for_each(|result| result.map(drop))?;
        let hot = execute(&mut connect(&addr).await, "GET burst/hot".into()).await?;
        if hot != "10" || waited.clone()? > Duration::from_secs(1) {
            return Err(format!("redis: the hot key is {hot}, and another client has waited {waited:?}").into());
        }
        Ok(())
    });
}

fn abandon_writes(run: &mut Run) {
    let addr = prepare(run).remove(0);
    // Only the next write of a connection keeps its place. In a tiny window, the read before the last one waits.
    let windows = run.sim.with_process(run.cluster.balancers[0], |_| member::limits().windows);
    let kinds = ABANDONED.len() - usize::from(windows == Some(Scale::Tiny));
    let leader = run.cluster.nodes[run.busiest_leader()].host;
    run.sim.pause(leader, true);
    run.run_clients("clients that give up", async move {
        let write_twice = async |number: usize| -> ClientResult {
            let key = format!("abandoned/{number}");
            let commands = ABANDONED[number % kinds];
            let mut first = connect(&addr).await;
            first.write_all((commands.replace('K', &key) + "\r\n").as_bytes()).await?;
            sleep(Duration::from_millis(300 + 10 * number as u64)).await;
            drop(first);
            let mut second = connect(&addr).await;
            while execute(&mut second, format!("SET {key} 7")).await.is_err() {
                second = connect(&addr).await; // the election takes longer than a command may
            }
            sleep(Duration::from_secs(3)).await;
            match execute(&mut connect(&addr).await, format!("GET {key}")).await? {
                value if value == "7" => Ok(()),
                value => Err(format!("redis: {commands:?} has overtaken a later write, and left {value}").into()),
            }
        };
        join_all((0..36).map(write_twice)).await.into_iter().collect()
    });
    run.sim.pause(leader, false);
}

fn abandon_flushes(run: &mut Run) {
    run.stop_usual_clients();
    let addr = prepare(run).remove(0);
    run.delay_nodes(&(15..30));
    run.run_clients("clients that give up a flush", async move {
        // The larger database gets new shards.
        for (command, keys) in [("FLUSHDB", 3), ("FLUSHDB ASYNC", 40)] {
            let mut first = connect(&addr).await;
            execute(&mut first, "SELECT 7".into()).await?;
            execute(&mut first, (0..keys).fold("MSET".into(), |line, key| format!("{line} {key} 1"))).await?;
            first.write_all(format!("{command}\r\n").as_bytes()).await?;
            sleep(Duration::from_millis(10)).await;
            drop(first);
            let mut second = connect(&addr).await;
            execute(&mut second, "SELECT 7".into()).await?;
            execute(&mut second, "SET 0 7".into()).await?;
            sleep(Duration::from_secs(3)).await;
            let value = execute(&mut second, "GET 0".into()).await?;
            if value != "7" {
                return Err(format!("redis: {command} of {keys} keys has overtaken a later write").into());
            }
        }
        Ok(())
    });
}

fn send_and_close(run: &mut Run) {
    const CLIENTS: usize = 400;
    run.stop_usual_clients();
    run.stop_delaying_reads();
    let addr = prepare(run).remove(0);
    run.run_clients("clients that send and close", async move {
        for mut redis in join_all((0..CLIENTS).map(|_| connect(&addr))).await {
            redis.write_all(b"PING\r\nINFO server\r\nLPUSH crowd/jobs j\r\n").await?;
        }
        sleep(Duration::from_secs(5)).await;
        match execute(&mut connect(&addr).await, "LLEN crowd/jobs".into()).await? {
            jobs if jobs == CLIENTS.to_string() => Ok(()),
            jobs => Err(format!("redis: {jobs} of {CLIENTS} jobs that were sent before a close have arrived").into()),
        }
    });
}

fn stall_lane(run: &mut Run) {
    /// The default of redis-py, which then sends its pipeline again.
    const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
    run.stop_usual_clients();
    let addr = prepare(run).remove(0);
    let followers = other_nodes(run.busiest_leader());
    let hosts = Vec::from_iter(followers.into_iter().map(|at| run.cluster.nodes[at].host));
    hosts.iter().for_each(|host| run.sim.pause(*host, true));
    run.run_clients("pipelines at a shard without a leader", async move {
        let count = async |client: usize, depth: usize| -> ClientResult {
            let mut redis = connect(&addr).await;
            let pipeline = String::from_iter((0..depth).map(|key| format!("INCR stalled/{client}/{key}\r\n")));
            redis.write_all(pipeline.as_bytes()).await?;
            for _ in 0..depth {
                let reply = timeout(CLIENT_TIMEOUT, read_line(&mut redis)).await;
                let reply = reply.map_err(|_| "redis: a pipeline waits for a leaderless shard without a reply")??;
                if !reply.starts_with("-TRYAGAIN") && !reply.starts_with("-UNKNOWN") {
                    return Err(format!("redis: a shard without a majority returns {reply}").into());
                }
            }
            Ok(())
        };
        count(0, 2_000).await?;
        join_all((1..=100).map(|client| count(client, 50))).await.into_iter().collect()
    });
    hosts.iter().for_each(|host| run.sim.pause(*host, false));
}

fn send_before_first_map(run: &mut Run) {
    run.stop_usual_clients();
    let addr = prepare(run).remove(0);
    let balancer = run.cluster.balancers[0];
    let ip = run.sim.hosts[balancer].ip;
    NODES.for_each(|node| run.sim.net.set_link(ip, run.node_ip(node), delay(20..40)));
    run.sim.end(balancer, ConnectionLoss::Reset);
    run.cluster.start_balancer(&mut run.sim, 0);
    run.run_clients("commands at a balancer that starts", async move {
        let send = async |line: &str| execute(&mut connect(&addr).await, line.into()).await;
        let replies = join_all(["INCR early", "SET early/b 1", "EXISTS absent", "DBSIZE"].map(send)).await;
        Ok(replies.into_iter().try_for_each(|reply| reply.map(drop))?)
    });
}
