//! A scenario: clients fill small disks, and then delete a random half of their rows. Puts must pass again, and all
//! replicas must catch up, without an operator. The nodes have the sizes and the policy of real ones.

use super::{ClientResult, NODES, Scenario, restart, run_directed};
use crate::sim::run::Run;
use crate::sim::workload::connect;
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use shkv_client::{Keyspace, RefusalCode};
use shkv_net::platform::{self, sim::ConnectionLoss, sim::Storage};
use shkv_node::disk::data_dir::DataDir;
use shkv_proto::feature::FLOOR;
use shkv_proto::limits::KEY_BYTES_MAX;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// The seed selects one of [`FULL_DISK_KINDS`] circumstances, and the shape of the rows.
pub const FULL_DISKS: Scenario = Scenario {
    name: "full-disks",
    run: |seed, bug| {
        let configure = |run: &mut Run| configure(run, circumstance(run));
        run_directed(seed, bug, configure, |run| fill_and_free(run, circumstance(run)))
    },
};

/// While one node is down, a leader with space cannot commit without a follower whose disk is smaller.
pub const NEEDED_FULL_FOLLOWER: Scenario = Scenario {
    name: "needed-full-follower",
    run: |seed, bug| {
        let configure = |run: &mut Run| configure(run, Circumstance::LostNode);
        run_directed(seed, bug, configure, |run| fill_and_free(run, Circumstance::LostNode))
    },
};

/// Other programs take the last byte of all disks.
pub const FILLED_BY_OTHERS: Scenario = Scenario {
    name: "filled-by-others",
    run: |seed, bug| {
        let configure = |run: &mut Run| configure(run, Circumstance::OtherPrograms);
        run_directed(seed, bug, configure, |run| fill_and_free(run, Circumstance::OtherPrograms))
    },
};

/// Number of consecutive seeds that have all circumstances.
pub const FULL_DISK_KINDS: u64 = CIRCUMSTANCES.len() as u64;

const KEYSPACE: &str = "filled";
const RESERVE_BYTES: u64 = 6 << 20;
const DISK_BYTES: u64 = 4 * RESERVE_BYTES;
/// A disk that is used up before a usual one is full.
const SMALLER_DISK_BYTES: u64 = DISK_BYTES - RESERVE_BYTES;
const WRITERS: usize = 4;
const BATCH_BYTES: usize = 32 << 10;
const PAUSE: Duration = Duration::from_millis(500);
/// Number of consecutive refusals after which a disk counts as full.
const REFUSALS: u32 = 4;
/// Simulated time for each part of the scenario.
const PART_MS_MAX: u64 = 120_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Circumstance {
    None,
    /// All nodes are killed when they are full, and during the deletes.
    Restarts,
    History,
    /// The values compress well until the disk is full, and are then overwritten by others of the same length.
    /// After that all rows are renewed.
    Overwrites,
    /// This many nodes have a smaller disk.
    SmallerDisks(usize),
    /// One disk is too small even for half of the rows, so its node keeps refusing snapshots.
    TinyDisk,
    /// One node has a smaller disk, and another one is down until the disk was freed.
    LostNode,
    /// The disks are filled by the previous release, and then the cluster is upgraded.
    Upgrade,
    /// Other programs take the whole reserve. With odd seeds, the nodes restart then.
    OtherPrograms,
}

/// The last digit of a seed selects one.
const CIRCUMSTANCES: [Circumstance; 10] = [
    Circumstance::None,
    Circumstance::Restarts,
    Circumstance::SmallerDisks(1),
    Circumstance::Upgrade,
    Circumstance::History,
    Circumstance::Overwrites,
    Circumstance::SmallerDisks(2),
    Circumstance::Restarts,
    Circumstance::Overwrites,
    Circumstance::TinyDisk,
];

/// The shape of the rows. A row is derived from its number.
#[derive(Clone, Copy, Debug)]
struct RowShape {
    key_bytes: usize,
    value_bytes: usize,
    is_ascending: bool,
    expires: bool,
}

/// The clients of the scenario.
struct Filler {
    addrs: Vec<String>,
    circumstance: Circumstance,
    shape: RowShape,
    next: AtomicU64,
    /// The numbers of the stored rows.
    stored: Mutex<Vec<u64>>,
}

fn circumstance(run: &Run) -> Circumstance {
    CIRCUMSTANCES[(run.sim.seed % FULL_DISK_KINDS) as usize]
}

fn configure(run: &mut Run, circumstance: Circumstance) {
    run.sim.storage = Storage::Usual;
    run.cluster.shards = 1;
    let tuning = &mut run.cluster.tuning;
    tuning.disk_reserve_bytes = RESERVE_BYTES;
    tuning.table_bytes = 4 * RESERVE_BYTES as usize;
    tuning.log_retain_bytes = 2 * RESERVE_BYTES;
    tuning.log_segment_bytes = RESERVE_BYTES / 8;
    if circumstance == Circumstance::Upgrade {
        run.sim.hosts.iter_mut().for_each(|machine| machine.level = FLOOR);
    }
    if circumstance == Circumstance::LostNode {
        run.cluster.replace_after = Duration::from_secs(3_600);
    }
}

fn fill_and_free(run: &mut Run, circumstance: Circumstance) {
    run.stop_delaying_reads();
    run.stop_usual_clients();
    run.invariants_every_ms = 20;
    for at in NODES {
        run.cluster.nodes[at].disk.set_capacity(match circumstance {
            Circumstance::SmallerDisks(count) if at < count => SMALLER_DISK_BYTES,
            Circumstance::TinyDisk if at == 0 => RESERVE_BYTES * 3 / 2,
            Circumstance::LostNode if at == 0 => DISK_BYTES,
            Circumstance::LostNode | Circumstance::OtherPrograms => 2 * DISK_BYTES,
            _ => DISK_BYTES,
        });
    }
    let rng = &mut run.sim.rng;
    let key_bytes = *[16, 200, 1_100, KEY_BYTES_MAX].choose(rng).expect("there are sizes");
    let value_bytes = *[0, 400, 1_300, 2_000, 4_000, 33_000].choose(rng).expect("there are sizes");
    let value_bytes = value_bytes.max(200_usize.saturating_sub(key_bytes)); // smaller rows would take too long
    let shape = RowShape { key_bytes, value_bytes, is_ascending: rng.random(), expires: rng.random() };
    // These rows take several times their size on disk, so the puts in flight take most from a follower.
    let costliest = RowShape { key_bytes: KEY_BYTES_MAX, value_bytes: 0, expires: true, ..shape };
    let shape = if circumstance == Circumstance::LostNode && run.sim.seed % 2 == 1 { costliest } else { shape };
    let addrs = run.cluster.addrs(&run.sim);
    let filler = Arc::new(Filler { addrs, circumstance, shape, next: AtomicU64::new(0), stored: Mutex::default() });
    if let Err(error) = run_parts(run, &filler) {
        let used = Vec::from_iter(NODES.map(|at| run.cluster.nodes[at].disk.used_bytes()));
        run.violations
            .push(format!("full disk: {error}; {circumstance:?}, {shape:?}, {used:?} bytes: {}", run.describe()));
    }
}

fn run_parts(run: &mut Run, filler: &Arc<Filler>) -> ClientResult {
    let restart_all = |run: &mut Run| {
        NODES.for_each(|at| restart(run, at, ConnectionLoss::Reset));
        run.stop_delaying_reads();
    };
    run_part(run, "creating the keyspace", filler.clone().create(), |_| ())?;
    if filler.circumstance == Circumstance::LostNode {
        run.wait_for("all replicas exist", Run::is_fully_replicated);
        run.cluster.end_node(&mut run.sim, 1, ConnectionLoss::Reset);
        let disk = run.cluster.nodes[0].disk.clone();
        disk.set_capacity(DISK_BYTES - disk.free_bytes() + RESERVE_BYTES * 5 / 6);
        run_part(run, "puts into a follower's reserve", filler.clone().expect_refusal(), |_| ())?;
        disk.set_capacity(DISK_BYTES);
    }
    run_part(run, "filling", filler.clone().fill(), |_| ())?;
    match filler.circumstance {
        Circumstance::Restarts => {
            restart_all(run);
            run_part(run, "filling again", filler.clone().fill(), |_| ())?;
        }
        Circumstance::OtherPrograms => {
            NODES.for_each(|at| run.cluster.nodes[at].disk.fill());
            if run.sim.seed % 2 == 1 {
                restart_all(run);
            }
        }
        Circumstance::Overwrites => run_part(run, "overwriting", filler.clone().overwrite(), |_| ())?,
        Circumstance::Upgrade => {
            run.upgrade_all();
            run.stop_delaying_reads();
            run.wait_for("the level has risen", Run::has_newest_level);
        }
        Circumstance::None
        | Circumstance::TinyDisk
        | Circumstance::LostNode
        | Circumstance::History
        | Circumstance::SmallerDisks(_) => {}
    }
    run_part(run, "deleting", filler.clone().delete_half(), |run| {
        if filler.circumstance == Circumstance::Restarts {
            let pause_ms = run.sim.rng.random_range(0..500);
            run.run_for(pause_ms);
            restart_all(run);
        }
    })?;
    run_part(run, "the next put", filler.clone().put_and_check(), |_| ())?;
    if filler.circumstance == Circumstance::TinyDisk {
        run.cluster.nodes[0].disk.set_capacity(DISK_BYTES);
    }
    if filler.circumstance == Circumstance::LostNode {
        run.cluster.start_node(&mut run.sim, 1);
    }
    if !run.run_until(PART_MS_MAX, |run| run.is_fully_replicated() && run.is_converged()) {
        return Err("a replica stays behind".into());
    }
    let has_margins = |run: &Run| NODES.into_iter().all(|at| run.cluster.nodes[at].disk.margin_bytes() > 0);
    if filler.circumstance == Circumstance::OtherPrograms && !run.run_until(PART_MS_MAX, |run| has_margins(run)) {
        return Err("a margin is not created again".into());
    }
    let addrs = filler.addrs.clone();
    run_part(run, "the drop", async move { Ok(connect(&addrs).await.drop_keyspace(KEYSPACE).await?) }, |_| ())
}

fn run_part(
    run: &mut Run,
    name: &str,
    clients: impl Future<Output = ClientResult> + Send + 'static,
    meanwhile: impl FnOnce(&mut Run),
) -> ClientResult {
    let result = run.start_task(clients);
    meanwhile(run);
    run.run_until(PART_MS_MAX, |_| result.lock().is_some());
    let result = result.lock().take().unwrap_or_else(|| Err("it does not end".into()));
    result.map_err(|error| format!("{name}: {error}").into())
}

impl Filler {
    async fn keyspace(&self) -> Result<Keyspace, shkv_client::Error> {
        connect(&self.addrs).await.keyspace(KEYSPACE).await
    }

    fn key(&self, number: u64) -> Vec<u8> {
        let mut key = vec![0; self.shape.key_bytes];
        SmallRng::seed_from_u64(number).fill(&mut key[1..]);
        if self.shape.is_ascending {
            key[..8].copy_from_slice(&number.to_be_bytes());
        }
        key
    }

    fn batch_rows(&self) -> usize {
        BATCH_BYTES.div_ceil(self.shape.key_bytes + self.shape.value_bytes)
    }

    /// Puts rows. Returns `false` if a full disk refuses them.
    async fn put(&self, keyspace: &Keyspace, numbers: &[u64], compresses: bool) -> Result<bool, shkv_client::Error> {
        let mut batch = keyspace.batch();
        for number in numbers {
            let mut value = vec![0; self.shape.value_bytes];
            let mut rng = SmallRng::seed_from_u64(!number);
            rng.fill(&mut value[..self.shape.value_bytes >> usize::from(compresses)]);
            batch = batch.put(self.key(*number), value);
            if self.shape.expires {
                batch = batch.ttl(Duration::from_secs(rng.random_range(3_600..7_200)));
            }
        }
        match batch.deadline(Duration::from_millis(PART_MS_MAX)).await {
            Err(error) if error.code() == Some(RefusalCode::DiskFull) => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn create(self: Arc<Self>) -> ClientResult {
        let client = connect(&self.addrs).await;
        let mut creation = client.create_keyspace(KEYSPACE).shards(platform::rng().random_range(1..=3));
        if self.circumstance == Circumstance::History {
            creation = creation.history(Duration::from_secs(3_600));
        }
        creation.await?;
        Ok(())
    }

    async fn fill(self: Arc<Self>) -> ClientResult {
        let keyspace = self.keyspace().await?;
        try_join_all((0..WRITERS).map(|_| self.put_until_full(&keyspace))).await.map(drop)
    }

    async fn put_until_full(&self, keyspace: &Keyspace) -> ClientResult {
        loop {
            let first = self.next.fetch_add(self.batch_rows() as u64, Ordering::Relaxed);
            let mut numbers = Vec::from_iter((first..).take(self.batch_rows()));
            let mut refusals = 0;
            while !self.put(keyspace, &numbers, self.circumstance == Circumstance::Overwrites).await? {
                refusals += 1;
                if refusals == REFUSALS {
                    return self.delete(keyspace, &numbers).await; // an attempt at an earlier leader may have stored them
                }
                sleep(PAUSE).await;
            }
            self.stored.lock().append(&mut numbers);
        }
    }

    /// Puts a few rows slowly, one of which must be refused.
    async fn expect_refusal(self: Arc<Self>) -> ClientResult {
        let keyspace = self.keyspace().await?;
        for _ in 0..2 * REFUSALS {
            sleep(PAUSE).await;
            let is_stored = self.put(&keyspace, &[0], false).await?;
            self.delete(&keyspace, &[0]).await?;
            if !is_stored {
                return Ok(());
            }
        }
        Err("none is refused".into())
    }

    async fn overwrite(self: Arc<Self>) -> ClientResult {
        let keyspace = self.keyspace().await?;
        let mut numbers = self.stored.lock().clone();
        numbers.shuffle(&mut platform::rng());
        for numbers in numbers[..numbers.len() / 2].chunks(self.batch_rows()) {
            let _ = self.put(&keyspace, numbers, false).await; // the rows exist whatever its outcome is
        }
        for numbers in numbers.chunks(WRITERS * self.batch_rows()) {
            let renew = |number: &u64| keyspace.change(self.key(*number)).expire_after(Duration::from_secs(7_200));
            join_all(numbers.iter().map(renew).map(IntoFuture::into_future)).await;
        }
        Ok(())
    }

    async fn delete(&self, keyspace: &Keyspace, numbers: &[u64]) -> ClientResult {
        for numbers in numbers.chunks(BATCH_BYTES / self.shape.key_bytes.max(100)) {
            let batch = numbers.iter().fold(keyspace.batch(), |batch, number| batch.delete(self.key(*number)));
            batch.deadline(Duration::from_millis(PART_MS_MAX)).await?;
        }
        Ok(())
    }

    async fn delete_half(self: Arc<Self>) -> ClientResult {
        let keyspace = self.keyspace().await?;
        let mut numbers = std::mem::take(&mut *self.stored.lock());
        numbers.shuffle(&mut platform::rng());
        *self.stored.lock() = numbers.split_off(numbers.len() / 2);
        let parts = numbers.chunks(numbers.len().div_ceil(WRITERS).max(1));
        try_join_all(parts.map(|numbers| self.delete(&keyspace, numbers))).await.map(drop)
    }

    async fn put_and_check(self: Arc<Self>) -> ClientResult {
        let keyspace = self.keyspace().await?;
        while !self.put(&keyspace, &[self.next.load(Ordering::Relaxed)], false).await? {
            sleep(PAUSE).await;
        }
        let rows = keyspace.count(..).await?;
        let expected = self.stored.lock().len() as u64 + 1;
        if rows == expected { Ok(()) } else { Err(format!("{rows} of {expected} rows are left").into()) }
    }
}
