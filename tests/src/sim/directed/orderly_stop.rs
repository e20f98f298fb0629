//! The scenario in which a balancer stops beside each kind of Redis client.

use super::Scenario;
use super::fairness::connect;
use super::overload::{PATIENCE, execute, prepare, run_on_one_shard};
use crate::sim::redis_workload::{Reply, read_line, send_pipeline_within};
use crate::sim::run::Run;
use futures_util::future::{join, join_all, join5};
use shkv_net::platform::sim::ConnectionLoss;
use std::collections::VecDeque;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// A balancer stops while its clients pop jobs and send pipelines. Each effect has a reply, no pipeline is cut, and no
/// command is held back.
pub const ORDERLY_STOP: Scenario =
    Scenario { name: "orderly-stop", run: |seed, bug| run_on_one_shard(seed, bug, stop_balancer) };

const JOBS: usize = 1_000;
/// The shortest default timeout, that of redis-rb. A client that reaches it repeats its command.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(1);

fn increment(padding: usize) -> String {
    format!("INCR {:padding$}stop/count\r\n", "")
}

fn held_back() -> String {
    format!("redis: a balancer that stops holds a reply back for {CLIENT_TIMEOUT:?}")
}

/// Pops jobs until the connection ends. Returns their number.
async fn pop_jobs(addr: &str) -> usize {
    let mut redis = connect(addr).await;
    let mut count = 0;
    while execute(&mut redis, "BRPOP stop/jobs 0".into()).await.is_ok() {
        count += 1;
    }
    count
}

/// Pops a job, and then blocks in the same pipeline. Without the last reply, a client would drop the first one.
async fn pop_and_block(addr: &str) -> usize {
    let lines = ["BRPOP stop/jobs 0".into(), "BRPOP stop/none 0".into()];
    usize::from(matches!(send_pipeline_within(&mut connect(addr).await, &lines, PATIENCE).await, Reply::Values(_)))
}

/// Sends pipelines in pieces until the connection ends. Returns the number of increments in the answered ones.
async fn send_pipelines(addr: &str, piece: String, gap_ms: u64) -> Result<usize, String> {
    const PIECES: usize = 4;
    let mut redis = connect(addr).await;
    let mut send = async || {
        for _ in 0..PIECES {
            redis.write_all(piece.as_bytes()).await?;
            sleep(Duration::from_millis(gap_ms)).await;
        }
        for _ in 0..PIECES {
            timeout(CLIENT_TIMEOUT, read_line(&mut redis)).await??;
        }
        io::Result::Ok(())
    };
    let mut count = 0;
    loop {
        match send().await {
            Ok(()) => count += PIECES,
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(held_back()),
            Err(_) => return Ok(count),
        }
    }
}

/// Sends one pipeline that spans the stop, and whose last piece blocks. Returns its increments if all is answered.
async fn count_and_block(addr: &str) -> io::Result<usize> {
    const PIECES: usize = 40;
    let mut redis = connect(addr).await;
    for _ in 0..PIECES {
        redis.write_all(increment(0).as_bytes()).await?;
        sleep(Duration::from_millis(80)).await;
    }
    redis.write_all(b"BRPOP stop/none 0\r\n").await?;
    for _ in 0..=PIECES {
        read_line(&mut redis).await?;
    }
    Ok(PIECES)
}

/// Sends a pipeline of scripts that take 7 s together. `WATCH` keeps the balancer from reading ahead of them.
async fn send_backlog(addr: &str) -> io::Result<()> {
    const PIECES: usize = 18;
    let mut redis = connect(addr).await;
    let piece = format!("EVAL \"for i=1,4e5 do end\" 0\r\nWATCH {:60000}stop/slow\r\n", "");
    redis.write_all(piece.repeat(PIECES).as_bytes()).await?;
    for _ in 0..2 * PIECES {
        read_line(&mut redis).await?;
    }
    Ok(())
}

/// Sends increments without waiting for replies, like tasks that share a connection. Returns the number of replies.
async fn share_connection(addr: &str) -> Result<usize, String> {
    let mut redis = connect(addr).await;
    let mut sent_at = VecDeque::new();
    let mut replies = Vec::new();
    let mut count = 0;
    loop {
        let _ = redis.write_all(increment(7_000).as_bytes()).await; // the last replies can still be read
        sent_at.push_back(Instant::now());
        let next = Instant::now() + Duration::from_millis(50);
        while let Ok(read) = timeout_at(next, redis.read_until(b'\n', &mut replies)).await {
            if !matches!(read, Ok(1..)) {
                return Ok(count);
            }
            sent_at.pop_front();
            count += 1;
        }
        if sent_at.front().is_some_and(|oldest| oldest.elapsed() > CLIENT_TIMEOUT) {
            return Err(held_back());
        }
    }
}

async fn run_clients(addrs: Vec<String>) -> Result<(), String> {
    let addr = &addrs[0];
    let workers = join_all((0..8).map(|_| pop_jobs(addr)));
    let pipelines =
        [(0, 30), (0, 50), (20_000, 80)].map(|(padding, gap_ms)| send_pipelines(addr, increment(padding), gap_ms));
    let counting =
        join5(workers, pop_and_block(addr), join_all(pipelines), count_and_block(addr), share_connection(addr));
    let ((popped, first, counted, blocked, shared), backlog) = join(counting, send_backlog(addr)).await;
    backlog.map_err(|error| format!("redis: a stop cuts a pipeline that had arrived: {error}"))?;
    let blocked = blocked.map_err(|error| format!("redis: a stop cuts a pipeline that blocks: {error}"));
    let increments = counted.into_iter().chain([blocked, shared]).sum::<Result<usize, String>>()?;
    let expected = [JOBS - first - popped.iter().sum::<usize>(), increments].map(|count| count.to_string());

    sleep(Duration::from_secs(1)).await;
    let mut other = connect(&addrs[1]).await;
    let left = execute(&mut other, "LLEN stop/jobs".into()).await?;
    match [left, execute(&mut other, "GET stop/count".into()).await?] {
        found if found == expected => Ok(()),
        found => Err(format!("redis: jobs and increments are {found:?} after a stop; the replies say {expected:?}")),
    }
}

fn stop_balancer(run: &mut Run) {
    run.stop_delaying_reads(); // one of these delays exceeds the clients' timeout
    let addrs = prepare(run);
    let addr = addrs[0].clone();
    run.run_clients("a producer", async move {
        execute(&mut connect(&addr).await, format!("LPUSH stop/jobs{}", " j".repeat(JOBS))).await?;
        Ok(())
    });
    let clients = run.start_task(run_clients(addrs));
    run.run_for(300 + run.sim.seed % 7 * 30);
    let host = run.cluster.balancers[0];
    let Some(balancer) = run.cluster.running_balancers[0].lock().upgrade() else { return };
    run.sim.spawn_on(host, async move { balancer.shut_down().await });
    if let Some(Err(violation)) = run.finish_task("the clients of a balancer that stops", &clients) {
        run.violations.push(violation);
    }
    run.sim.end(host, ConnectionLoss::Reset);
    run.cluster.start_balancer(&mut run.sim, 0);
}
