//! A scenario: a backup is restored while a program already uses the keyspace. The restore is interrupted, and a node fails.

use super::run::{HEAL_MS_MAX, Run, SeedReport};
use super::scenarios::run_scenario;
use super::workload::connect;
use parking_lot::Mutex;
use rand::RngExt;
use shkv_client::restoring::{self, ClosedKeyspace, RestoredRow};
use shkv_client::{Client, Error};
use shkv_net::platform::sim::ConnectionLoss;
use shkv_node::inspect::Bug;
use shkv_proto::ShardId;
use shkv_proto::message::RestoreStep;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const KEYSPACE: &str = "restored";
/// Number of rows in the backup, without the counter `last-id`.
const ROWS: u32 = 100;
/// Number of rows that an abandoned restore of another moment has written.
const OTHER_ROWS: u32 = 20;
/// Number of rows in each write request of the restore.
const BATCH: usize = 10;
/// The last id that was issued before the backup.
const LAST_ID: i64 = 1_000;
/// Maximum time until the restore is interrupted, in milliseconds. The node fails within twice this time.
const INTERRUPTED_MS_MAX: u64 = 400;
/// Maximum time from the creation of the keyspace to the program's first write, in milliseconds.
const PROGRAM_DELAY_MS_MAX: u64 = 200;
/// Maximum time from the failure of the node to the end of the restore, in milliseconds.
const RESTORE_MS_MAX: u64 = 60_000;
/// Number of ids that the program must get after the restore.
const IDS_AFTER: usize = 5;
/// Label in [`SeedReport::faults`] for runs in which the backup was restored.
pub const RESTORED: &str = "backup restored while a program runs";
/// Label in [`SeedReport::faults`] for runs in which the restore was refused, because the program had already written.
pub const REFUSED: &str = "restore refused because of newer rows";

/// Number of consecutive seeds that cover all starts of the program: while an interrupted restore has left the keyspace closed, as soon as
/// the keyspace exists, and a moment later.
pub const PROGRAM_STARTS: u64 = 3;

/// Restores a counter and rows, while a program increments the counter. Either the restore is refused and changes nothing, or no id is
/// issued twice. The seed selects when the program starts: see [`PROGRAM_STARTS`].
#[must_use]
pub fn restore_beside_program(seed: u64, bug: Option<Bug>) -> SeedReport {
    run_scenario(seed, bug, |run| run.run_restore(false))
}

/// Like [`restore_beside_program`], but the restore starts over in a keyspace with rows of another moment. The program starts
/// when that keyspace is closed, so the restore must succeed.
#[must_use]
pub fn start_over_beside_program(seed: u64, bug: Option<Bug>) -> SeedReport {
    run_scenario(seed, bug, |run| run.run_restore(true))
}

/// Repeats a restore during a reshard of its keyspace. It must leave the source shard unchanged, and succeed after the reshard.
#[must_use]
pub fn restore_during_reshard(seed: u64) -> SeedReport {
    run_scenario(seed, None, |run| {
        let addrs = run.cluster.addrs(&run.sim);
        let result = run.start_task(async move { repeat_during_reshard(&connect(&addrs).await).await });
        if let Some(Err(violation)) = run.finish_task("a restore during a reshard", &result) {
            run.violations.push(violation.to_string());
        }
    })
}

async fn repeat_during_reshard(client: &Client) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    client.create_keyspace(KEYSPACE).shards(1).await?;
    let map = client.newest_map().await?;
    let id = map.keyspace(KEYSPACE).ok_or("the keyspace is missing")?.id;
    let source = (id, map.shards_of(id).next().ok_or("the keyspace has no shard")?.id);
    let revision = client.empty_revision(source).await?;
    client.reshard(KEYSPACE).shards(3).await?;
    match restore(client, false).await {
        Err(error) if error.to_string().contains("is being resharded") => {}
        other => return Err(format!("a restore during a reshard returns {other:?}").into()),
    }
    if client.empty_revision(source).await? != revision {
        return Err("a restore has closed and reopened the source of a reshard".into());
    }
    while restore(client, false).await.is_err() {}
    Ok(())
}

#[derive(Default)]
struct RestoreProgress {
    /// The ids that the program has received, in order.
    ids: Mutex<Vec<i64>>,
    /// Whether the restore has succeeded or was refused.
    has_ended: AtomicBool,
    /// Number of rows of the backup that exist at the end; `None` until they are counted.
    rows: Mutex<Option<u64>>,
    stop: AtomicBool,
}

/// Takes ids, from `delay` after the creation of the keyspace.
async fn take_ids(client: Client, shared: Arc<RestoreProgress>, delay: Duration) {
    while client.keyspace(KEYSPACE).await.is_err() {}
    tokio::time::sleep(delay).await;
    while !shared.stop.load(Ordering::Relaxed) {
        let Ok(keyspace) = client.keyspace(KEYSPACE).await else { continue };
        if let Ok(id) = keyspace.add("last-id", 1).await {
            shared.ids.lock().push(id);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn row(key: String, value: &str) -> RestoredRow {
    RestoredRow { key: key.into(), value: Some(value.to_owned().into()), expires: None }
}

/// Writes rows to their shards.
async fn fill(client: &Client, closed: &ClosedKeyspace, rows: &[RestoredRow]) -> Result<(), Error> {
    let keyspace = client.keyspace(KEYSPACE).await?;
    for shard in &closed.shards {
        let rows: Vec<_> =
            rows.iter().filter(|row| keyspace.shard_of(&row.key).map(ShardId) == Some(*shard)).cloned().collect();
        for batch in rows.chunks(BATCH) {
            client.fill_rows(closed, *shard, batch).await?;
        }
    }
    Ok(())
}

/// Restores a part of another moment, whose rows must not remain.
async fn restore_other_moment(client: &Client) -> Result<(), Error> {
    let closed = restoring::close(client, KEYSPACE, "dawn", 7, false).await?;
    let rows: Vec<_> = (0..OTHER_ROWS).map(|n| row(format!("row/other/{n}"), "older")).collect();
    fill(client, &closed, &rows).await
}

/// Restores the backup as `shkv restore` does.
async fn restore(client: &Client, start_over: bool) -> Result<(), Error> {
    let closed = restoring::close(client, KEYSPACE, "noon", 7, start_over).await?;
    let mut rows = vec![row("last-id".into(), &LAST_ID.to_string())];
    rows.extend((0..ROWS).map(|n| row(format!("row/{n}"), "old")));
    if !closed.is_complete {
        fill(client, &closed, &rows).await?;
    }
    closed.step(client, "noon", RestoreStep::Complete).await?;
    closed.step(client, "noon", RestoreStep::Open).await
}

impl Run {
    /// Leaves the keyspace closed by an interrupted restore of the backup, before its first row.
    fn interrupt_restore(&mut self) {
        let addrs = self.cluster.addrs(&self.sim);
        let closed = self.start_task(async move {
            let client = connect(&addrs).await;
            while client.create_keyspace(KEYSPACE).shards(2).await.is_err_and(|error| error.code().is_none()) {}
            while restoring::close(&client, KEYSPACE, "noon", 7, false).await.is_err() {}
        });
        self.finish_task("closing the keyspace", &closed);
    }

    /// Leaves the keyspace closed, with rows of another moment. Returns whether that has succeeded.
    fn abandon_restore(&mut self) -> bool {
        let is_done = Arc::new(AtomicBool::new(false));
        let addrs = self.cluster.addrs(&self.sim);
        let done = is_done.clone();
        self.sim.spawn_on(self.cluster.clients[0], async move {
            let client = connect(&addrs).await;
            while client.create_keyspace(KEYSPACE).shards(2).await.is_err_and(|error| error.code().is_none()) {}
            while restore_other_moment(&client).await.is_err() {}
            done.store(true, Ordering::Relaxed);
        });
        self.run_until(RESTORE_MS_MAX, |_| is_done.load(Ordering::Relaxed))
    }

    fn run_restore(&mut self, start_over: bool) {
        if start_over && !self.abandon_restore() {
            return self.violations.push(format!("the first restore does not end: {}", self.describe()));
        }
        let program_start = (!start_over).then_some(self.sim.seed % PROGRAM_STARTS);
        let is_interrupted = program_start == Some(0);
        if is_interrupted {
            self.interrupt_restore();
        }
        let shared = Arc::new(RestoreProgress::default());
        let (addrs, state) = (self.cluster.addrs(&self.sim), shared.clone());
        // A program that starts at once usually writes before the keyspace is closed.
        let is_late = program_start == Some(2);
        let delay = Duration::from_millis(if is_late { self.sim.rng.random_range(1..PROGRAM_DELAY_MS_MAX) } else { 0 });
        self.sim.spawn_on(self.cluster.clients[0], async move { take_ids(connect(&addrs).await, state, delay).await });
        if is_interrupted {
            self.run_for(PROGRAM_DELAY_MS_MAX);
        }
        let interrupted_after = Duration::from_millis(self.sim.rng.random_range(1..INTERRUPTED_MS_MAX));
        let (addrs, state) = (self.cluster.addrs(&self.sim), shared.clone());
        self.sim.spawn_on(self.cluster.clients[0], async move {
            let client = connect(&addrs).await;
            while client.create_keyspace(KEYSPACE).shards(2).await.is_err_and(|error| error.code().is_none()) {}
            let mut outcome = tokio::time::timeout(interrupted_after, restore(&client, start_over)).await;
            while !matches!(outcome, Ok(Ok(()) | Err(Error::Refused { .. }))) {
                outcome = Ok(restore(&client, start_over).await);
            }
            state.has_ended.store(true, Ordering::Relaxed);
        });
        let (node, fails_after_ms) =
            (self.sim.rng.random_range(0..3), self.sim.rng.random_range(0..2 * INTERRUPTED_MS_MAX));
        for _ in 0..fails_after_ms {
            self.step();
        }
        self.cluster.end_node(&mut self.sim, node, ConnectionLoss::Silence);
        let state = shared.clone();
        if !self.run_until(RESTORE_MS_MAX, |_| state.has_ended.load(Ordering::Relaxed)) {
            return self.violations.push(format!("the restore does not end: {}", self.describe()));
        }
        self.cluster.start_node(&mut self.sim, node);
        let issued = shared.ids.lock().len();
        if !self.run_until(HEAL_MS_MAX, |_| state.ids.lock().len() >= issued + IDS_AFTER) {
            return self.violations.push(format!("the keyspace stays closed: {}", self.describe()));
        }
        shared.stop.store(true, Ordering::Relaxed);
        self.check_restored(&shared, start_over);
        self.check_all();
    }

    fn check_restored(&mut self, shared: &Arc<RestoreProgress>, must_succeed: bool) {
        let (addrs, state) = (self.cluster.addrs(&self.sim), shared.clone());
        self.sim.spawn_on(self.cluster.clients[0], async move {
            let client = connect(&addrs).await;
            let rows = loop {
                let Ok(keyspace) = client.keyspace(KEYSPACE).await else { continue };
                if let Ok(rows) = keyspace.count("row/".."row0").await {
                    break rows;
                }
            };
            *state.rows.lock() = Some(rows);
        });
        let state = shared.clone();
        if !self.run_until(HEAL_MS_MAX, |_| state.rows.lock().is_some()) {
            return self.violations.push(format!("the restored rows cannot be read: {}", self.describe()));
        }
        let (ids, rows) = (shared.ids.lock().clone(), shared.rows.lock().unwrap_or_default());
        // Uses the rows, not the result of the last attempt: if the interrupted attempt restored all rows, the next attempt is refused.
        let is_restored = must_succeed || rows > 0;
        self.nemesis.count(if is_restored { RESTORED } else { REFUSED });
        if ids.iter().any(|id| is_restored && *id <= LAST_ID) || !ids.is_sorted_by(|one, next| one < next) {
            self.violations.push(format!("ids were issued twice: {rows} rows were restored, the program got {ids:?}"));
        }
        if is_restored && rows != u64::from(ROWS) {
            self.violations.push(format!("{rows} of {ROWS} rows were restored"));
        }
    }
}
