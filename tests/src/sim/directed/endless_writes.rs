//! Scenarios in which a backup or a reshard must end while writers never stop, with a change buffer of a few batches.

use super::reshards::{MEMBERS, add_members, reshard};
use super::{ClientResult, NODES, Scenario, delay, run_directed};
use crate::sim::backup_workload::{Copies, Rows};
use crate::sim::run::Run;
use crate::sim::workload::connect;
use shkv_client::backup::Backup;
use shkv_client::{Admin, Client, Error};
use shkv_node::inspect::Point;
use shkv_proto::ShardId;
use shkv_proto::map::NodeState;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Batch `n` writes `n` to all rows of group `n % GROUPS`. A group fills several pages of a copy.
const GROUPS: u64 = 6;
const GROUP_ROWS: u64 = 64;
/// Longest time for a moment of a backup.
const MOMENT_TIME_MAX: Duration = Duration::from_secs(15);
/// Longest wait of a batch.
const WRITE_TIME_MAX: Duration = Duration::from_secs(3);

/// A shard is split under writes that are faster than its copy. No row is copied twice, and no write is lost.
pub const RESHARD_UNDER_ENDLESS_WRITES: Scenario =
    Scenario { name: "reshard-under-endless-writes", run: |seed, bug| run_directed(seed, bug, configure, split) };

/// The same, to nodes that have no replica of the source, and whose first guess of its leader is wrong.
pub const RESHARD_TO_OTHER_NODES: Scenario = Scenario {
    name: "reshard-to-other-nodes",
    run: |seed, bug| run_directed(seed, bug, configure, split_to_other_nodes),
};

/// A backup reads each row once for a moment, and keeps its place between moments and when its snapshot ends early.
pub const BACKUP_UNDER_ENDLESS_WRITES: Scenario =
    Scenario { name: "backup-under-endless-writes", run: |seed, bug| run_directed(seed, bug, configure, back_up) };

fn configure(run: &mut Run) {
    run.cluster.shards = 1;
    run.cluster.tuning.history_bytes = 8 << 10;
}

#[derive(Default)]
struct Writer {
    /// The number of the last batch that was acknowledged.
    acknowledged: AtomicU64,
    stop: AtomicBool,
}

/// Runs a job concurrently with the writer, and then checks the rows.
fn beside_writer(run: &mut Run, job: impl FnOnce(&mut Run, Arc<Writer>)) {
    run.stop_usual_clients();
    run.stop_delaying_reads();
    run.delay_nodes(&(4..8));
    let writer = Arc::<Writer>::default();
    let written = run.start_task(write(run.cluster.addrs(&run.sim), writer.clone()));
    run.wait_for("all groups are written", |_| writer.acknowledged.load(Ordering::Relaxed) >= GROUPS);
    job(run, writer.clone());
    writer.stop.store(true, Ordering::Relaxed);
    if let Some(Err(violation)) = run.finish_task("the writer", &written) {
        run.violations.push(violation.to_string());
    }
}

async fn write(addrs: Vec<String>, writer: Arc<Writer>) -> ClientResult {
    let client = connect(&addrs).await;
    for number in (1..).take_while(|_| !writer.stop.load(Ordering::Relaxed)) {
        let began = Instant::now();
        // Single puts would not outrun a copy, which also needs one commit for each page.
        (0..GROUP_ROWS).fold(client.batch(), |batch, row| batch.put(key(number, row), number.to_string())).await?;
        writer.acknowledged.store(number, Ordering::Relaxed);
        if began.elapsed() > WRITE_TIME_MAX {
            return Err(format!("a batch has waited for {:?}", began.elapsed()).into());
        }
    }
    let rows = Copies::default().add_moment(&mut Backup::new(client)).await?;
    check(&rows, writer.acknowledged.load(Ordering::Relaxed))
}

fn key(batch: u64, row: u64) -> String {
    format!("endless/{row}/{}", batch % GROUPS)
}

/// Checks that the rows are those after one batch, which is not before `acknowledged`.
fn check(rows: &Rows, acknowledged: u64) -> ClientResult {
    let number = |batch, row| str::from_utf8(&rows.get(key(batch, row).as_bytes())?.1).ok()?.parse::<u64>().ok();
    let last = (0..GROUPS).filter_map(|group| number(group, 0)).fold(acknowledged, u64::max);
    for batch in last + 1 - GROUPS..=last {
        if let Some(row) = (0..GROUP_ROWS).find(|row| number(batch, *row) != Some(batch)) {
            return Err(format!("{} is {:?} after batch {last}", key(batch, row), number(batch, row)).into());
        }
    }
    Ok(())
}

fn split(run: &mut Run) {
    beside_writer(run, |run, _| reshard(run, &[vec![], vec![]]));
    if run.invariants.count(Point::RowsRecopied) > 0 {
        run.violations.push("the copy has started again".into());
    }
}

fn split_to_other_nodes(run: &mut Run) {
    const SOURCE: ShardId = ShardId(1);
    run.stop_usual_clients();
    let addrs = run.cluster.addrs(&run.sim);
    let nodes = NODES.map(|at| run.cluster.nodes[at].name.clone()).collect();
    prepare(run, "pinning the source", async move {
        let client = connect(&addrs).await;
        client.admin(&Admin::Pin { shard: SOURCE, nodes }).await?;
        let map = client.newest_map().await?;
        let last_voter = map.shard(SOURCE).and_then(|shard| map.node(shard.voters().last()?.node));
        let node = last_voter.ok_or("the source has no voter")?.name.clone();
        client.admin(&Admin::Transfer { shard: SOURCE, node }).await?;
        Ok(())
    });

    add_members(run);
    let addrs = run.cluster.addrs(&run.sim);
    prepare(run, "adding nodes", async move {
        let client = connect(&addrs).await;
        while client.newest_map().await?.nodes.iter().filter(|node| node.state == NodeState::Up).count() < MEMBERS {
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    });
    let others = Vec::from_iter(NODES.end..MEMBERS);
    for from in NODES.end..MEMBERS {
        for to in (0..MEMBERS).filter(|to| *to != from) {
            run.sim.net.set_link(run.node_ip(from), run.node_ip(to), delay(4..8));
        }
    }
    beside_writer(run, |run, _| reshard(run, &[others.clone(), others]));
}

fn prepare(run: &mut Run, step: &str, task: impl Future<Output = ClientResult> + Send + 'static) {
    let outcome = run.start_task(task);
    if let Some(Err(error)) = run.finish_task(step, &outcome) {
        run.violations.push(format!("{step}: {error}"));
    }
}

fn back_up(run: &mut Run) {
    beside_writer(run, |run, writer| {
        let moments = run.start_task(add_moments(run.cluster.addrs(&run.sim), writer));
        if let Some(Err(violation)) = run.finish_task("the backup", &moments) {
            run.violations.push(violation.to_string());
        }
    });
}

async fn add_moments(addrs: Vec<String>, writer: Arc<Writer>) -> ClientResult {
    let client = connect(&addrs).await;
    for ends_early in [false, true] {
        let copies = Copies::default();
        let mut backup = Backup::new(client.clone());
        for moment in 0..2 {
            let acknowledged = writer.acknowledged.load(Ordering::Relaxed);
            let read_before = copies.rows_read();
            let ends_snapshot = ends_early && moment == 0;
            let release = async { if ends_snapshot { release_snapshots(&client, &copies).await } else { Ok(()) } };
            let (rows, released) = tokio::join!(timeout(MOMENT_TIME_MAX, copies.add_moment(&mut backup)), release);
            released?;
            let rows = rows.map_err(|_| "the backup does not end")??;
            check(&rows, acknowledged)?;
            if copies.restarts.load(Ordering::Relaxed) > 0 {
                return Err("the copy has started again".into());
            }
            if !ends_snapshot && copies.rows_read() - read_before > rows.len() {
                return Err(format!("{} rows were read for {}", copies.rows_read() - read_before, rows.len()).into());
            }
            sleep(Duration::from_millis(300)).await;
        }
    }
    Ok(())
}

async fn release_snapshots(client: &Client, copies: &Copies) -> Result<(), Error> {
    while copies.rows_read() == 0 {
        sleep(Duration::from_millis(1)).await;
    }
    for snapshot in client.snapshots(["default"]).await? {
        client.open_snapshot(&snapshot.id).await?.release().await?;
    }
    Ok(())
}
