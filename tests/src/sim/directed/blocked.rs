//! A scenario for Redis clients that block while another balancer writes their keys.

use super::fairness::{Connection, connect};
use super::overload::{execute, prepare, run_on_one_shard};
use super::{ClientResult, Scenario};
use crate::sim::faults::replica_states;
use crate::sim::run::Run;
use futures_util::future::{join, try_join_all};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Blocked clients cause no traffic, however many keys they have. They notice writes through another balancer in
/// time: in a new database, after a swap, at the removal of a stream, and while they watch a leader that is cut off.
pub const BLOCKED_CLIENTS: Scenario =
    Scenario { name: "blocked-clients", run: |seed, bug| run_on_one_shard(seed, bug, block_clients) };

/// Number of clients with a key of their own. Most have to share a watch.
const CLIENTS: usize = 80;
/// Time in which clients block, and their watches start.
const SETTLING: Duration = Duration::from_secs(1);
/// Longest time from the last write to the last reply.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// Time for which the traffic is measured, and what a blocked client may add. That is less than a read each second.
const MEASURED: Duration = Duration::from_secs(5);
const CLIENT_BYTES_MAX: u64 = 500;

/// Executes commands that are separated by semicolons. The reply or the error of the last must contain a text.
async fn block(addr: &str, lines: &str, expected: &str) -> Result<(), String> {
    let mut redis = connect(addr).await;
    let mut reply = String::new();
    for line in lines.split("; ") {
        reply = execute(&mut redis, line.into()).await.unwrap_or_else(|error| error);
    }
    if reply.contains(expected) { Ok(()) } else { Err(format!("redis: {lines} is not woken: {reply}")) }
}

/// Runs the commands of `blocked` at the first balancer, and after `meanwhile` those of `writes` at the second.
async fn check_woken(
    addrs: &[String],
    blocked: &[(String, &str)],
    meanwhile: impl Future<Output = ClientResult>,
    writes: &[String],
) -> ClientResult {
    let mut clients = Vec::new();
    for (lines, expected) in blocked {
        clients.push(block(&addrs[0], lines, expected));
    }
    let write = async {
        sleep(SETTLING).await;
        meanwhile.await?;
        let mut redis = connect(&addrs[1]).await;
        for line in writes {
            while execute(&mut redis, line.clone()).await.is_err() {} // the shard has no leader yet
        }
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(Instant::now())
    };
    let (replies, written) = join(try_join_all(clients), write).await;
    let delay = written?.elapsed();
    replies?;
    if delay > DELAY_MAX { Err(format!("redis: {} is woken after {delay:?}", blocked[0].0).into()) } else { Ok(()) }
}

/// Returns the pops of all clients, and the pushes for them.
fn pops_and_pushes(prefix: &str) -> (Vec<(String, &'static str)>, Vec<String>) {
    let pop = |number| (format!("BLPOP {prefix}/{number} 0"), "job");
    let push = format!("EVAL for\ti=1,{CLIENTS}\tdo\tredis.call('RPUSH','{prefix}/'..i,'job')end 0");
    ((1..=CLIENTS).map(pop).collect(), vec![push])
}

async fn check_streams(addrs: &[String], redis: &mut Connection) -> ClientResult {
    execute(redis, "XGROUP CREATE blocked/stream group $ MKSTREAM".into()).await?;
    let read = |number| format!("XREADGROUP GROUP group {number} COUNT 1 BLOCK 0 STREAMS blocked/stream >");
    let reads = |expected| Vec::from_iter((0..10).map(|number| (read(number), expected)));
    let add = "EVAL for\ti=1,10\tdo\tredis.call('XADD','blocked/stream','*','a','payload')end 0";
    check_woken(addrs, &reads("a payload"), async { Ok(()) }, &[add.into()]).await?;
    check_woken(addrs, &reads("NOGROUP"), async { Ok(()) }, &["DEL blocked/stream".into()]).await
}

fn block_clients(run: &mut Run) {
    run.stop_usual_clients();
    let addrs = prepare(run);
    run.wait_for_leases();
    let net = run.sim.net.clone();
    let first_addrs = addrs.clone();
    run.run_clients("blocked clients", async move {
        let addrs = &first_addrs;
        let traffic = async || {
            let before = net.stats().bytes;
            sleep(MEASURED).await;
            net.stats().bytes - before
        };
        sleep(MEASURED).await; // the shards become idle
        let idle_bytes = traffic().await;
        let check_traffic = async {
            match traffic().await.saturating_sub(idle_bytes) / CLIENTS as u64 {
                ..=CLIENT_BYTES_MAX => Ok(()),
                bytes => Err(format!("redis: a blocked client causes {bytes} bytes of traffic").into()),
            }
        };
        let (pops, pushes) = pops_and_pushes("blocked/idle");
        check_woken(addrs, &pops, check_traffic, &pushes).await?;
        check_streams(addrs, &mut connect(&addrs[1]).await).await
    });

    // The database has the newest keyspace.
    let leaders = replica_states(&run.sim, &run.cluster).into_iter().filter(|(_, state)| state.leads);
    let leader = leaders.max_by_key(|(_, state)| state.shard).map_or(0, |(at, _)| at);
    let cut_addrs = addrs.clone();
    let woken = run.start_task(async move {
        let (pops, pushes) = pops_and_pushes("blocked/cut");
        check_woken(&cut_addrs, &pops, async { Ok(()) }, &pushes).await
    });
    run.run_for(SETTLING.as_millis() as u64 - 100);
    run.isolate_node(leader);
    if let Some(Err(violation)) = run.finish_task("the clients of a leader that is cut off", &woken) {
        run.violations.push(violation.to_string());
    }
    run.sim.net.heal_all();

    run.run_clients("blocked clients of other databases", async move {
        let pop = [("SELECT 7; BLPOP blocked/list 0".to_owned(), "job")];
        let created = ["SELECT 7", "RPUSH blocked/list job"];
        let swapped = ["SELECT 8", "RPUSH blocked/list job", "SWAPDB 7 8"];
        for writes in [&created[..], &swapped] {
            check_woken(&addrs, &pop, async { Ok(()) }, &Vec::from_iter(writes.iter().map(|line| (*line).into())))
                .await?;
        }
        Ok(())
    });
}
