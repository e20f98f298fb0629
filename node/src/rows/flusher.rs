//! The flusher: the thread that writes to redb. It writes sealed memtables, new replicas and snapshots, one job at a time, in order of
//! arrival.
//!
//! The queue needs no explicit limit: each owner has at most one flush, and each shard at most one snapshot, in the queue.
//!
//! The thread yields often unless writers wait for it, but has the usual priority. With a lower one, scans that use all
//! cores would stop the flushes, and so the writes.

#![expect(clippy::disallowed_methods, reason = "starts tasks: a thread of its own, because redb blocks")]

mod log_holds;
mod make_room;
mod policy;
mod upkeep;

pub use log_holds::LogHold;

use crate::disk::space::{DiskSpace, Purpose, Reservation};
use crate::log::Log;
use crate::rows::memtable::Memtable;
use crate::rows::store::{
    FLUSHED_FACTOR, FlushedRows, HistorySpace, ReplicaMeta, ShardFlush, SharedSnapshot, StepSpace, Store, StoreError,
    Tree, flush_bytes_max,
};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, Point, planted, reached};
use bytes::Bytes;
use log_holds::LogHolds;
use parking_lot::Mutex;
use shkv_proto::{ReplicaId, ShardId};
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::oneshot;
use upkeep::Upkeep;

/// Bytes of staged rows after which they are synced, because redb keeps unsynced pages in memory.
const UNSYNCED_ROWS_BYTES_MAX: u64 = 64 << 20;

/// The channel on which the result of a job is sent.
pub type Reply<T> = oneshot::Sender<Result<T, StoreError>>;

/// A memtable and a read snapshot that are no longer used.
pub type UnusedRows = (Option<Arc<Memtable>>, FlushedRows);

/// A job of the flusher.
pub enum Job {
    /// Writes sealed memtables and releases the log entries that are no longer needed.
    Flush {
        /// The memtables.
        tables: Vec<ShardFlush>,
        /// Their disk space.
        reservations: Vec<Reservation>,
        /// Counts the rows that are written.
        rows_done: Arc<AtomicUsize>,
        /// The owner that is notified.
        owner: usize,
    },
    /// Creates a replica with an encoded state. Returns `None` if that replica was deleted from this node before.
    Create(ShardId, Box<ReplicaMeta>, Vec<u8>, Reply<Option<FlushedRows>>),
    /// Deletes a replica.
    Delete(ShardId, ReplicaId, Reply<()>),
    /// Starts to receive a snapshot. The number identifies the stream.
    StageBegin(ShardId, u64, Reply<()>),
    /// Stages rows of a snapshot.
    Stage(ShardId, u64, Vec<(Bytes, Bytes)>, Reply<StageOutcome>),
    /// Like [`Job::Stage`], for rows of the history table.
    StageHistory(ShardId, u64, Vec<(Bytes, Bytes)>, Reply<StageOutcome>),
    /// Replaces the rows of a shard by the staged ones.
    Install {
        /// The shard.
        shard: ShardId,
        /// Metadata of the replica as of the snapshot.
        meta: Box<ReplicaMeta>,
        /// The encoded [`ShardState`](crate::rows::shard_state::ShardState) as of the snapshot.
        shard_state: Bytes,
        /// The owner that is notified.
        owner: usize,
    },
    /// Frees what was passed to [`Flusher::drop_later`].
    DropRows,
    /// Reports for some shards the index after which followers need the log. Once all shards are reported, removes the
    /// flushed entries that no follower needs.
    TrimLog(BTreeMap<u32, u64>),
    /// Takes the next steps of the [work between jobs](upkeep). The thread runs this automatically.
    Upkeep,
}

/// The outcome of staging some rows of a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StageOutcome {
    Stored,
    /// Another stream has started since, or the replica was deleted.
    Superseded,
    /// The disk has no space for them. The earlier rows of the snapshot were dropped.
    NoSpace,
}

/// Effects of a flush on the shards of one owner. Every owner is notified, even if none of its memtables were flushed.
#[derive(Default)]
pub struct FlushEffects {
    /// For each shard, the index of the last entry that was removed from the log.
    pub released: Vec<(ShardId, u64)>,
    /// New read snapshots of the shards that were not part of the flush, each with its last flushed index.
    pub snapshots: Vec<(ShardId, u64, SharedSnapshot)>,
}

/// A notification to an owner.
pub enum FlusherEvent {
    /// Memtables of this owner were written.
    Flushed(Vec<(ReplicaMeta, ShardId, FlushedRows)>),
    /// A flush of this or another owner is complete. The owner of the flush receives [`FlusherEvent::Flushed`] first.
    AfterFlush(FlushEffects),
    /// The rows of a snapshot were installed.
    Installed(ShardId, Box<ReplicaMeta>, FlushedRows),
}

/// One callback for each owner. Owners are numbered from 0.
pub type OwnerCallbacks = Vec<Box<dyn Fn(FlusherEvent) + Send + Sync>>;

/// Handle of the flusher's thread.
pub struct Flusher {
    history: Arc<HistorySpace>,
    log_holds: LogHolds,
    unused_rows: Arc<Mutex<Vec<UnusedRows>>>,
    jobs: Mutex<Option<mpsc::Sender<Job>>>,
    thread: Mutex<Option<std::thread::JoinHandle<()>>>,
    /// Wakes the task that replaces the thread in a simulation.
    #[cfg(debug_assertions)]
    notify: Arc<tokio::sync::Notify>,
}

impl Flusher {
    /// Starts the thread. `flushed` has the last flushed index of each shard.
    ///
    /// # Errors
    /// If the system cannot start a thread.
    pub fn start(
        store: Store,
        space: Arc<DiskSpace>,
        log: Arc<Log>,
        owners: OwnerCallbacks,
        flushed: BTreeMap<u32, u64>,
    ) -> std::io::Result<Self> {
        let (sender, receiver) = mpsc::channel();
        let history = store.history().clone();
        let unused_rows = Arc::<Mutex<Vec<UnusedRows>>>::default();
        let log_holds = LogHolds::default();
        let mut worker = FlusherThread {
            log_holds: log_holds.clone(),
            unused_rows: unused_rows.clone(),
            upkeep: Upkeep::new(),
            store,
            space,
            log,
            owners,
            flushed,
            staging: BTreeMap::new(),
            unsynced_bytes: 0,
            followers_need: BTreeMap::new(),
        };
        #[cfg(debug_assertions)]
        if let Some(host) = shkv_net::platform::sim::here() {
            let notify = Arc::new(tokio::sync::Notify::new());
            tokio::spawn(shkv_net::task::boxed(worker.run_simulated(receiver, notify.clone(), host)));
            return Ok(Self {
                history,
                log_holds,
                unused_rows,
                jobs: Mutex::new(Some(sender)),
                thread: Mutex::new(None),
                notify,
            });
        }
        let run = move || {
            let mut is_running = true;
            while is_running {
                is_running = match receiver.recv_timeout(worker.pause()) {
                    Ok(job) => expect_ready(worker.run_job(job)) && expect_ready(worker.run_job(Job::Upkeep)),
                    Err(RecvTimeoutError::Timeout) => expect_ready(worker.run_job(Job::Upkeep)),
                    Err(RecvTimeoutError::Disconnected) => false,
                };
            }
        };
        let thread = std::thread::Builder::new().name("flusher".into()).spawn(run)?;
        Ok(Self {
            history,
            log_holds,
            unused_rows,
            jobs: Mutex::new(Some(sender)),
            thread: Mutex::new(Some(thread)),
            #[cfg(debug_assertions)]
            notify: Arc::default(),
        })
    }

    /// Returns the state of the history tables.
    pub fn history(&self) -> &HistorySpace {
        &self.history
    }

    /// Keeps the entries of a shard after `index` in the log.
    #[must_use]
    pub fn hold_log(&self, shard: ShardId, index: u64) -> Arc<LogHold> {
        self.log_holds.add(shard, index)
    }

    /// Queues a job.
    pub fn submit(&self, job: Job) {
        if let Some(jobs) = &*self.jobs.lock() {
            let _ = jobs.send(job); // fails only after a failed job, which stops the node
        }
        #[cfg(debug_assertions)]
        self.notify.notify_one();
    }

    /// Frees rows on the flusher's thread, because that is slow. It does not wait for the queued jobs, one of which may
    /// need the pages of these read snapshots.
    pub fn drop_later(&self, mut rows: Vec<UnusedRows>) {
        self.unused_rows.lock().append(&mut rows);
        self.submit(Job::DropRows);
    }

    /// Queues a job and waits for its result.
    ///
    /// # Errors
    /// The errors of the job, or [`StoreError::stopped`].
    pub async fn request<T>(&self, job: impl FnOnce(Reply<T>) -> Job) -> Result<T, StoreError> {
        let (reply_to, reply_from) = oneshot::channel();
        self.submit(job(reply_to));
        reply_from.await.unwrap_or_else(|_| Err(StoreError::stopped()))
    }

    /// Runs the queued jobs and ends the thread.
    pub fn stop(&self) {
        self.jobs.lock().take();
        #[cfg(debug_assertions)]
        self.notify.notify_one();
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
        self.unused_rows.lock().clear(); // they keep the file open
    }
}

/// State of the flusher's thread.
///
/// # Invariants
/// * `flushed` has, for every shard in redb, the index of the last log entry that its rows include. Flushes only increase it.
/// * The log keeps all entries after that index.
/// * At most [`UNSYNCED_ROWS_BYTES_MAX`] bytes of staged rows are not synced.
struct FlusherThread {
    store: Store,
    space: Arc<DiskSpace>,
    log: Arc<Log>,
    log_holds: LogHolds,
    owners: OwnerCallbacks,
    flushed: BTreeMap<u32, u64>,
    /// For each shard that is receiving a snapshot, the number of the stream that sends it.
    staging: BTreeMap<u32, u64>,
    /// Bytes of staged rows that are not synced.
    unsynced_bytes: u64,
    /// What [`Job::TrimLog`] has reported since the log was last trimmed.
    followers_need: BTreeMap<u32, u64>,
    unused_rows: Arc<Mutex<Vec<UnusedRows>>>,
    upkeep: Upkeep,
}

impl FlusherThread {
    /// Runs a job. Returns `false` if it failed, in which case the thread must end.
    async fn run_job(&mut self, job: Job) -> bool {
        let done = {
            let mut work = std::pin::pin!(self.job(job));
            let caught = |context: &mut Context<'_>| {
                let polled = std::panic::catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context)));
                polled.map_or_else(|panic| Poll::Ready(Err(panic)), |polled| polled.map(Ok))
            };
            std::future::poll_fn(caught).await
        };
        let error = match done {
            Ok(Ok(())) => return true,
            Ok(Err(error)) if error.is_stopped() => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => {
                self.store.report_panic();
                Some("the flusher panicked; see the message above".to_owned())
            }
        };
        self.space.stop_flushes();
        if let Some(error) = error {
            // The contents of redb are unknown until it is reopened. The log still has all entries that redb may lack.
            (self.space.fail)(error);
        }
        false
    }

    /// Replaces the thread in a simulation, where the disk has delays.
    #[cfg(debug_assertions)]
    async fn run_simulated(
        mut self,
        jobs: mpsc::Receiver<Job>,
        notify: Arc<tokio::sync::Notify>,
        host: Arc<shkv_net::platform::sim::Host>,
    ) {
        loop {
            match jobs.try_recv() {
                Ok(Job::DropRows) => self.drop_unused_rows(),
                Ok(job) => {
                    tokio::time::sleep(host.disk_pause(8)).await;
                    let after = point_after(&job);
                    if matches!(job, Job::Flush { .. }) && reached(Point::FlushBegins) {
                        return std::future::pending().await;
                    }
                    if !self.run_job(job).await || !self.run_job(Job::Upkeep).await {
                        return;
                    }
                    if after.is_some_and(reached) {
                        return std::future::pending().await;
                    }
                }
                Err(mpsc::TryRecvError::Empty) => {
                    let is_idle = tokio::time::timeout(self.pause(), notify.notified()).await.is_err();
                    if is_idle && !self.run_job(Job::Upkeep).await {
                        return;
                    }
                }
                Err(mpsc::TryRecvError::Disconnected) => return,
            }
        }
    }

    async fn job(&mut self, job: Job) -> Result<(), StoreError> {
        let is_small_write =
            matches!(job, Job::Create(..) | Job::Delete(..) | Job::StageBegin(..) | Job::Install { .. });
        let _reservation = if is_small_write { Some(self.wait_for_space(0).await?) } else { None };
        self.upkeep.has_replaced_pages |= is_small_write;
        let is_history = matches!(job, Job::StageHistory(..));
        match job {
            Job::Flush { tables, reservations, rows_done, owner } => {
                #[cfg(debug_assertions)]
                let first_flushes = self.store.first_flushes(&tables);
                self.write(&tables, &rows_done).await?;
                #[cfg(debug_assertions)]
                first_flushes.into_iter().try_for_each(|flush| self.store.imitate_earlier_release(flush))?;
                drop(reservations);
                self.complete_flush(&tables, owner).await
            }
            Job::Create(shard, meta, state, reply_to) => reply(reply_to, self.create(shard, &meta, &state)),
            Job::Delete(shard, replica, reply_to) => {
                self.staging.remove(&shard.0);
                self.flushed.remove(&shard.0); // the log may release its entries
                reply(reply_to, self.store.delete_replica(shard, replica))
            }
            Job::StageBegin(shard, stream, reply_to) => {
                self.staging.insert(shard.0, stream);
                self.store.stage_begin(shard)?;
                reply(reply_to, self.make_room().await)
            }
            Job::Stage(shard, stream, rows, reply_to) | Job::StageHistory(shard, stream, rows, reply_to) => {
                reply(reply_to, self.stage(shard, stream, &rows, is_history).await)
            }
            Job::DropRows => {
                self.drop_unused_rows();
                Ok(())
            }
            Job::TrimLog(needed) => self.trim_log(needed),
            Job::Upkeep => self.keep_up().await,
            Job::Install { shard, meta, shard_state, owner } => {
                self.staging.remove(&shard.0);
                self.store.install(shard, &meta, &shard_state)?;
                self.flushed.insert(shard.0, meta.state.index);
                let base = self.store.base(shard)?;
                self.notify(owner, FlusherEvent::Installed(shard, meta, base));
                Ok(())
            }
        }
    }

    /// Stages rows of a snapshot. It never waits for their space: that would block all flushes, and a later snapshot
    /// may be smaller.
    async fn stage(
        &mut self,
        shard: ShardId,
        stream: u64,
        rows: &[(Bytes, Bytes)],
        is_history: bool,
    ) -> Result<StageOutcome, StoreError> {
        if self.staging.get(&shard.0) != Some(&stream) {
            return Ok(StageOutcome::Superseded);
        }
        let bytes: u64 = rows.iter().map(|(key, row)| (key.len() + row.len()) as u64).sum();
        self.compact_staged_index(shard)?;
        let bytes_max = FLUSHED_FACTOR * bytes;
        let ample = self.reserve(Purpose::Optional, bytes_max + self.store.limits().step_disk_bytes);
        let saves_space = ample.is_none();
        if saves_space {
            self.make_room().await?;
        }
        self.upkeep.has_replaced_pages = true;
        let Some(_reservation) = ample.or_else(|| self.reserve(Purpose::Copy, bytes_max)) else {
            let _reservation = self.wait_for_space(0).await?;
            self.staging.remove(&shard.0);
            return self.store.stage_begin(shard).map(|()| StageOutcome::NoSpace);
        };
        self.store.save_space(saves_space);
        self.unsynced_bytes += bytes;
        let durable = self.unsynced_bytes > UNSYNCED_ROWS_BYTES_MAX;
        if durable {
            self.unsynced_bytes = 0;
        }
        let stage = if is_history { Store::stage_history } else { Store::stage };
        stage(&self.store, shard, rows, durable).map(|()| StageOutcome::Stored)
    }

    /// Takes the steps that a flush would take for the expiry index of a snapshot, if the disk has space for them.
    fn compact_staged_index(&self, shard: ShardId) -> Result<(), StoreError> {
        let tree = Tree::StagedExpiries(shard);
        let disk_bytes = self.store.limits().step_disk_bytes;
        self.store.save_space(false);
        while let Some(step) = self.store.due_step(tree)
            && let Some(_reservation) = self.reserve(Purpose::Optional, disk_bytes)
        {
            self.store.compact(tree, &step, StepSpace::ample(disk_bytes))?;
        }
        Ok(())
    }

    /// Starts to evict the oldest history if there is too much.
    fn limit_history(&self) {
        let bytes_max = self.space.history_bytes_max(self.store.history().bytes());
        if self.store.history().limit_to(bytes_max) {
            tracing::debug!(bytes = self.store.history().bytes(), bytes_max, "gives up the oldest history");
        }
    }

    fn create(&mut self, shard: ShardId, meta: &ReplicaMeta, state: &[u8]) -> Result<Option<FlushedRows>, StoreError> {
        if !self.store.create_replica_with(shard, meta, state)? {
            return Ok(None);
        }
        self.flushed.insert(shard.0, 0);
        self.store.base(shard).map(Some)
    }

    /// Releases the log of memtables that were written, and notifies the owners.
    async fn complete_flush(&mut self, tables: &[ShardFlush], owner: usize) -> Result<(), StoreError> {
        self.space.refresh();
        // The size of the next flush depends on it, and the regular estimate does not run between continuous flushes.
        self.space.redb_space().record_disk_bytes(self.store.disk_bytes());
        let mut flushed = Vec::with_capacity(tables.len());
        for flush in tables {
            flushed.push((flush.meta.clone(), flush.shard, self.store.base(flush.shard)?));
            let before = self.flushed.insert(flush.shard.0, flush.meta.state.index);
            #[cfg(debug_assertions)]
            let before = before.filter(|_| !planted(Bug::FlushOverSnapshot));
            debug_assert!(before <= Some(flush.meta.state.index), "shard {} was flushed to {before:?}", flush.shard);
        }
        let retain_bytes = if self.space.admits(Purpose::Optional) { self.space.log_retain_bytes } else { 0 };
        let released = self.compact_log(&self.log_holds.lowest(), retain_bytes);
        self.space.refresh();
        // Simulates a late notification: until it arrives, the owner assumes that the log still has the released entries.
        #[cfg(debug_assertions)]
        if let Some(host) = shkv_net::platform::sim::here() {
            tokio::time::sleep(host.disk_pause(3)).await;
        }
        self.notify(owner, FlusherEvent::Flushed(flushed));
        self.limit_history();
        self.note_flush(tables.iter().map(|flush| flush.table.flushed_bytes() as u64).sum());
        self.renew_snapshots(tables, released)
    }

    /// Removes flushed entries beyond `retain_bytes` from the log, except those after the indexes in `keep`. Returns the
    /// last removed index of each shard.
    fn compact_log(&self, keep: &BTreeMap<u32, u64>, retain_bytes: u64) -> BTreeMap<u32, u64> {
        let mut needed = self.flushed.clone();
        for (shard, index) in keep {
            needed.entry(*shard).and_modify(|flushed| *flushed = (*flushed).min(*index));
        }
        let released = self.log.compact(&needed, retain_bytes).unwrap_or_else(|error| {
            (self.space.fail)(error.to_string());
            BTreeMap::new()
        });
        #[cfg(debug_assertions)]
        if !planted(Bug::LogCutTooFar) {
            let is_flushed = |(shard, index)| self.flushed.get(shard).is_none_or(|flushed| index <= flushed);
            debug_assert!(released.iter().all(is_flushed), "the log lacks entries that are not flushed: {released:?}");
        }
        released
    }

    fn trim_log(&mut self, needed: BTreeMap<u32, u64>) -> Result<(), StoreError> {
        self.followers_need.extend(needed);
        if !self.flushed.keys().all(|shard| self.followers_need.contains_key(shard)) {
            return Ok(());
        }
        let keep = std::mem::take(&mut self.followers_need);
        self.renew_snapshots(&[], self.compact_log(&keep, 0))
    }

    /// Sends new read snapshots of the same rows for all shards except those of `tables`. Their old snapshots would keep redb from reusing
    /// the pages that were freed since. `released` has the last index that was removed from the log for each shard.
    fn renew_snapshots(&self, tables: &[ShardFlush], released: BTreeMap<u32, u64>) -> Result<(), StoreError> {
        let is_not_flushed_now = |shard: &ShardId| tables.iter().all(|flush| flush.shard != *shard);
        let snapshots =
            self.store.snapshots(self.flushed.keys().map(|shard| ShardId(*shard)).filter(is_not_flushed_now))?;
        let owners = self.owners.len();
        let mut after: Vec<FlushEffects> = (0..owners).map(|_| FlushEffects::default()).collect();
        for (shard, index) in released {
            after[shard as usize % owners].released.push((ShardId(shard), index));
        }
        for (shard, snapshot) in snapshots {
            after[shard.0 as usize % owners].snapshots.push((shard, self.flushed[&shard.0], snapshot));
        }
        for (owner, after) in after.into_iter().enumerate() {
            self.notify(owner, FlusherEvent::AfterFlush(after));
        }
        Ok(())
    }

    /// Writes memtables. Their reservation suffices for batches that save space. Faster ones need a further reservation.
    async fn write(&mut self, tables: &[ShardFlush], rows_done: &AtomicUsize) -> Result<(), StoreError> {
        if tables.is_empty() {
            return Ok(());
        }
        self.make_room().await?;
        // Another program may have taken reserved space.
        if self.reserve(Purpose::Maintain, 0).is_none() {
            self.wait_for_space(tables.iter().map(|flush| flush_bytes_max(&flush.table)).sum()).await?;
        }
        self.upkeep.has_replaced_pages = true;
        let mut flushing = self.store.begin_flush(tables, rows_done);
        loop {
            self.space.refresh();
            let bytes = flushing.bytes_needed();
            let ample = self.space.reserve(Purpose::Optional, bytes);
            self.store.save_space(ample.is_none());
            // History is not trimmed during a flush, so it may exceed its budget for a while.
            let for_history = ample.or_else(|| self.space.reserve(Purpose::Copy, bytes));
            let factor = u64::from(for_history.is_some()) * (1 + u64::from(self.space.admits(Purpose::Optional)));
            flushing.limit_history(self.space.history_bytes_max(self.store.history().bytes()).saturating_mul(factor));
            if flushing.write_batch()? {
                return Ok(());
            }
        }
    }

    fn notify(&self, owner: usize, event: FlusherEvent) {
        if let Some(owner) = self.owners.get(owner) {
            owner(event);
        }
    }
}

/// Blocks the thread, except in a simulation.
async fn sleep(duration: Duration) {
    if shkv_net::platform::is_simulated() {
        tokio::time::sleep(duration).await;
    } else {
        std::thread::sleep(duration);
    }
}

/// Returns the result of a future that is ready when it is first polled. Outside of a simulation this holds for all futures of this module,
/// because they block the thread.
fn expect_ready<T>(work: impl Future<Output = T>) -> T {
    match std::pin::pin!(work).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => done,
        Poll::Pending => unreachable!("only a simulation waits without blocking"),
    }
}

/// Returns the point at which a simulation can stop the process after this job.
#[cfg(debug_assertions)]
fn point_after(job: &Job) -> Option<Point> {
    match job {
        Job::Flush { .. } => Some(Point::FlushDone),
        Job::Create(..) => Some(Point::ReplicaMade),
        Job::Delete(..) => Some(Point::ReplicaDeleted),
        Job::StageBegin(..) => Some(Point::SnapshotBegun),
        Job::Stage(..) | Job::StageHistory(..) => Some(Point::SnapshotRows),
        Job::Install { .. } => Some(Point::SnapshotInstalled),
        Job::DropRows | Job::TrimLog(_) | Job::Upkeep => None,
    }
}

/// Sends the result of a job to the caller. An error is also returned, and ends the flusher.
fn reply<T>(reply_to: Reply<T>, result: Result<T, StoreError>) -> Result<(), StoreError> {
    let failure = result.as_ref().err().cloned();
    let _ = reply_to.send(result); // the caller may have timed out
    failure.map_or(Ok(()), Err)
}
