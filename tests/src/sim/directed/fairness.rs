//! Scenarios in which Redis clients keep keys busy. Each command must succeed within its bound, and none may be lost.

use super::clients::run_with_redis;
use super::{Scenario, run_directed};
use crate::sim::redis_workload::{Reply, send_pipeline, send_pipeline_within};
use crate::sim::run::Run;
use crate::sim::swap_workload::SWAPS_FROM;
use futures_util::future::{FutureExt, join, join_all};
use rand::RngExt;
use shkv_net::platform::{self, net};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::BufReader;
use tokio::time::{Instant, sleep};

/// Short commands, short scripts and long scripts use one key through one balancer. The scripts do not declare it.
pub const BUSY_KEY: Scenario =
    Scenario { name: "busy-key", run: |seed, bug| run_with_redis(seed, bug, |run| share_key(run, 0)) };

/// The same, but the long scripts use another balancer than the short commands.
pub const BUSY_KEY_AT_TWO_BALANCERS: Scenario =
    Scenario { name: "busy-key-at-two-balancers", run: |seed, bug| run_with_redis(seed, bug, |run| share_key(run, 1)) };

/// Clients at two balancers write and read the same keys of several shards. At one balancer they never pause.
pub const BUSY_LOCKS: Scenario = Scenario {
    name: "busy-locks",
    run: |seed, bug| run_directed(SWAPS_FROM + seed % (1 << 32), bug, |run| run.cluster.shards = 4, share_locks),
};

/// The commands of the busy clients, each with whether it increments the key. The first bypasses the evaluation.
const SHORT_COMMANDS: [(&str, bool); 5] = [
    ("INCR fair/n", true),
    ("EVAL return(redis.call('INCR','fair/n')) 1 fair/a", true),
    ("EVAL return(redis.call('INCR','fair/n')) 1 fair/b", true),
    ("EVAL_RO return{redis.call('GET','fair/n'),redis.call('GET','fair/a')} 0", false),
    ("STRLEN fair/n", false),
];
/// A script that increments the key after 0.4 s of simulated work.
const LONG_SCRIPT: &str =
    "EVAL local\tn=redis.call('GET','fair/n')or\t0;for\ti=1,4e5\tdo\tend;return(redis.call('SET','fair/n',n+1)) 0";
/// Number of calls of the long script.
const LONG_CALLS: usize = 3;
/// Longest time of a short command, as the manual states it.
const SHORT_TIME_MAX: Duration = Duration::from_millis(2_500);
/// Longest time of the long script: it loses two conflicts before it claims the key, and the first claim creates a keyspace.
const LONG_TIME_MAX: Duration = Duration::from_millis(5_500);
/// Longest pause of a busy client, in milliseconds.
const PAUSE_MS_MAX: u64 = 40;
/// Number of keys that each locking command has, and the number of such writes at the other balancer.
const LOCKED_KEYS: usize = 16;
const LOCKING_CALLS: usize = 12;

pub(super) type Connection = BufReader<net::TcpStream>;

fn share_key(run: &mut Run, balancer_of_long_script: usize) {
    run.stop_delaying_reads(); // two of these delays alone exceed the bounds
    run.stop_usual_clients();
    let addrs = run.cluster.redis_addrs(&run.sim);
    let result = run.start_task(run_clients(addrs[0].clone(), addrs[balancer_of_long_script].clone()));
    if let Some(Err(violation)) = run.finish_task("the clients of a busy key", &result) {
        run.violations.push(violation);
    }
}

fn share_locks(run: &mut Run) {
    run.stop_delaying_reads();
    run.delay_nodes(&(12..14));
    run.stop_usual_clients();
    let addrs = run.cluster.redis_addrs(&run.sim);
    let result = run.start_task(run_locking_clients(addrs[0].clone(), addrs[1].clone()));
    if let Some(Err(violation)) = run.finish_task("the clients of locked keys", &result) {
        run.violations.push(violation);
    }
}

async fn run_locking_clients(busy_addr: String, other_addr: String) -> Result<(), String> {
    let keys = || (0..LOCKED_KEYS).map(|number| format!(" fair/{number}"));
    let write = |value: usize| keys().fold("MSET".to_owned(), |line, key| format!("{line}{key} {value}"));
    let mut other = connect(&other_addr).await;
    for redis in [&mut other, &mut connect(&busy_addr).await] {
        while !matches!(send_pipeline(redis, &[write(0)]).await, Reply::Values(_)) {
            sleep(Duration::from_millis(PAUSE_MS_MAX)).await; // the balancer is still starting
        }
    }
    let is_done = AtomicBool::new(false);
    let keep_busy = async |line: String| {
        let mut redis = connect(&busy_addr).await;
        while !is_done.load(Ordering::Relaxed) {
            execute(&mut redis, &line, SHORT_TIME_MAX).await?;
        }
        Ok(())
    };
    let write_and_read = async {
        for key in keys().take(LOCKING_CALLS) {
            execute(&mut other, &format!("GET{key}"), SHORT_TIME_MAX).await?;
            execute(&mut other, &format!("SET{key} 3"), SHORT_TIME_MAX).await?;
            execute(&mut other, &write(0), SHORT_TIME_MAX).await?;
            let values = execute(&mut other, &format!("MGET{}", keys().collect::<String>()), SHORT_TIME_MAX).await?;
            if values.iter().any(|value| *value != values[0]) {
                return Err(format!("redis: MGET has returned parts of several writes: {values:?}"));
            }
        }
        Ok(())
    };
    let write_and_read = write_and_read.inspect(|_| is_done.store(true, Ordering::Relaxed));
    // While a shard commits other writes, the end of a transaction and the start of the next one wait for the same entry.
    let busy_lines = [write(1), write(2)].into_iter().chain(keys().map(|key| format!("SET{key}/other 1")));
    let (busy, result) = join(join_all(busy_lines.map(keep_busy)), write_and_read).await;
    busy.into_iter().chain([result]).collect()
}

pub(super) async fn connect(addr: &str) -> Connection {
    loop {
        match net::connect(addr).await {
            Ok(stream) => return BufReader::new(stream),
            Err(_) => sleep(Duration::from_millis(PAUSE_MS_MAX)).await, // the balancer is still starting
        }
    }
}

async fn execute(redis: &mut Connection, line: &str, time_max: Duration) -> Result<Vec<String>, String> {
    let began = Instant::now();
    let outcome = match send_pipeline_within(redis, &[line.to_owned()], time_max).await {
        Reply::Values(values) => return Ok(values),
        Reply::Failed(error) => format!("fails with {error}"),
        Reply::Unknown => "has no outcome".to_owned(),
    };
    Err(format!("a command is starved: {line:?} {outcome} after {:?}", began.elapsed()))
}

async fn run_clients(busy_addr: String, long_addr: String) -> Result<(), String> {
    let mut long = connect(&long_addr).await;
    for redis in [&mut long, &mut connect(&busy_addr).await] {
        while !matches!(send_pipeline(redis, &["SET fair/n 0".to_owned()]).await, Reply::Values(_)) {
            sleep(Duration::from_millis(PAUSE_MS_MAX)).await; // the balancer is still starting
        }
    }
    let is_done = AtomicBool::new(false);
    let keep_busy = async |(line, increments): (&'static str, bool)| {
        let (mut redis, mut count) = (connect(&busy_addr).await, 0);
        while !is_done.load(Ordering::Relaxed) {
            execute(&mut redis, line, SHORT_TIME_MAX).await?;
            count += usize::from(increments);
            let pause_ms = platform::rng().random_range(0..PAUSE_MS_MAX);
            sleep(Duration::from_millis(pause_ms)).await;
        }
        Ok(count)
    };
    let call_long_script = async {
        let mut result = Ok(LONG_CALLS);
        for _ in 0..LONG_CALLS {
            if result.is_ok() {
                result = execute(&mut long, LONG_SCRIPT, LONG_TIME_MAX).await.and(result);
            }
        }
        is_done.store(true, Ordering::Relaxed);
        result
    };
    let (busy, called) = join(join_all(SHORT_COMMANDS.map(keep_busy)), call_long_script).await;
    let increments = busy.into_iter().chain([called]).sum::<Result<usize, String>>()?;
    match execute(&mut long, "GET fair/n", SHORT_TIME_MAX).await? {
        found if found == [increments.to_string()] => Ok(()),
        found => Err(format!("redis: {increments} increments have resulted in {found:?}")),
    }
}
