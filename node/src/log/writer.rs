//! The thread that writes the log: it takes all waiting writes, writes and syncs them together, notifies their owners, and repeats.
//! Writes that arrive during a sync form the next batch, so the batch size adapts to the disk.
//!
//! No other thread syncs the log, not even for a single small write: an owner must keep sending heartbeats while a sync hangs.

#![expect(
    clippy::disallowed_methods,
    reason = "starts threads, because fdatasync blocks; reads the clock: measures the time of syncs"
)]

use super::records::RecordBatch;
use super::{Log, LogError, ShardWrite};
use crate::disk::margin::NO_SPACE_RETRY;
use crate::yielding;
use parking_lot::{Condvar, Mutex};
#[cfg(debug_assertions)]
use shkv_net::platform;
use shkv_proto::message::LATENCY_BOUNDS_US;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Maximum number of buffers kept for reuse, and the maximum capacity of each in bytes.
const SPARES_MAX: usize = 4;
const SPARE_BYTES_MAX: usize = 256 << 10;

/// Identifies a write of an owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogWriteId {
    /// The owner.
    pub owner: usize,
    /// The number that the owner gave the write.
    pub write: u64,
}

/// A queued write.
struct QueuedWrite {
    records: RecordBatch,
    ticket: Option<LogWriteId>,
    done: Option<oneshot::Sender<()>>,
}

/// Called with writes that are durable, in order.
pub type OnSynced = Box<dyn Fn(Vec<LogWriteId>) + Send>;
/// Called once if the log has failed permanently.
pub type OnFatal = Box<dyn Fn(String) + Send>;

/// Handle to the log's threads.
pub struct LogWriter {
    log: Arc<Log>,
    queue: Arc<Queue>,
    threads: Mutex<Vec<std::thread::JoinHandle<()>>>,
}

#[derive(Default)]
struct Queue {
    jobs: Mutex<Jobs>,
    filled: Condvar,
    /// Whether a spare segment is needed, and whether to stop.
    spares: Mutex<(bool, bool)>,
    spares_wanted: Condvar,
    syncs: AtomicU64,
    /// Histogram of the latency of a write with its sync, with the buckets of [`LATENCY_BOUNDS_US`]. `latency_sum_us` is the sum of the
    /// latencies in microseconds.
    latency_counts: [AtomicU64; LATENCY_BOUNDS_US.len() + 1],
    latency_sum_us: AtomicU64,
    no_space: AtomicBool,
    /// Buffers for reuse.
    spare_records: Mutex<Vec<RecordBatch>>,
    /// Wakes the task that replaces the threads in a simulation.
    #[cfg(debug_assertions)]
    notify: tokio::sync::Notify,
}

/// Queued writes.
#[derive(Default)]
struct Jobs {
    waiting: Vec<QueuedWrite>,
    /// Whether to stop when the queue is empty.
    stops: bool,
}

impl LogWriter {
    /// Starts the log's threads.
    ///
    /// # Errors
    /// The operating system's, if no thread can be started.
    pub fn start(log: Arc<Log>, on_synced: OnSynced, on_fatal: OnFatal) -> std::io::Result<Self> {
        let queue = Arc::new(Queue::default());
        #[cfg(debug_assertions)]
        if let Some(host) = platform::sim::here() {
            tokio::spawn(shkv_net::task::boxed(run_simulated(log.clone(), queue.clone(), on_synced, on_fatal, host)));
            return Ok(Self { log, queue, threads: Mutex::default() });
        }
        let thread = |name: &str| std::thread::Builder::new().name(name.into());
        let writing = {
            let (log, queue) = (log.clone(), queue.clone());
            thread("log").spawn(move || {
                let run = std::panic::catch_unwind(AssertUnwindSafe(|| run(&log, &queue, &on_synced, &on_fatal)));
                if run.is_err() {
                    on_fatal("the log writer panicked; see the message above".into());
                }
            })?
        };
        let making = {
            let (log, queue) = (log.clone(), queue.clone());
            thread("log-spares").spawn(move || make_spares(&log, &queue))?
        };
        if !log.is_new() {
            queue.request_spare(); // a log that is still empty needs no disk space
        }
        Ok(Self { log, queue, threads: Mutex::new(vec![writing, making]) })
    }

    /// Returns the log.
    pub fn log(&self) -> &Arc<Log> {
        &self.log
    }

    /// Returns an empty batch, with a reused buffer if one is available.
    #[must_use]
    pub fn spare_records(&self) -> RecordBatch {
        self.queue.spare_records.lock().pop().unwrap_or_default()
    }

    /// Queues records; `on_synced` is called with `ticket` when they are durable.
    pub fn submit(&self, records: RecordBatch, ticket: LogWriteId) {
        self.push(QueuedWrite { records, ticket: Some(ticket), done: None });
    }

    /// Writes and waits until the write is durable. All writes queued earlier are durable then, too.
    ///
    /// # Errors
    /// `None` if the log has stopped; the outcome of the write is unknown then.
    pub async fn write(&self, write: ShardWrite) -> Option<()> {
        let (done, written) = oneshot::channel();
        let mut records = RecordBatch::default();
        records.push(&write);
        self.push(QueuedWrite { records, ticket: None, done: Some(done) });
        written.await.ok()
    }

    fn push(&self, job: QueuedWrite) {
        let mut jobs = self.queue.jobs.lock();
        let was_empty = jobs.waiting.is_empty();
        jobs.waiting.push(job);
        drop(jobs);
        if was_empty {
            self.queue.wake();
        }
    }

    /// Returns the number of syncs.
    pub fn syncs(&self) -> u64 {
        self.queue.syncs.load(Ordering::Relaxed)
    }

    /// Returns the latencies of syncs, including the write, as defined by [`shkv_proto::message::NodeLoad::log_syncs`].
    pub fn sync_latencies(&self) -> (Vec<u64>, u64) {
        let latency_counts = self.queue.latency_counts.iter().map(|count| count.load(Ordering::Relaxed)).collect();
        (latency_counts, self.queue.latency_sum_us.load(Ordering::Relaxed))
    }

    /// Returns whether a write waits for disk space.
    pub fn no_space(&self) -> bool {
        self.queue.no_space.load(Ordering::Relaxed)
    }

    /// Writes all queued records and stops the threads.
    pub fn stop(&self) {
        self.queue.jobs.lock().stops = true;
        self.queue.wake();
        self.queue.spares.lock().1 = true;
        self.queue.spares_wanted.notify_one();
        for thread in self.threads.lock().drain(..) {
            let _ = thread.join();
        }
    }
}

impl Queue {
    fn wake(&self) {
        self.filled.notify_one();
        #[cfg(debug_assertions)]
        self.notify.notify_one();
    }

    /// Writes and syncs a batch, and records the latency.
    fn write(&self, log: &Log, records: &mut RecordBatch) -> Result<(), LogError> {
        let began = Instant::now(); // the system's clock would make the runs of a simulated seed differ
        let written = log.write(records);
        match &written {
            Ok(()) => {
                self.no_space.store(false, Ordering::Relaxed);
                self.syncs.fetch_add(1, Ordering::Relaxed);
                let us = began.elapsed().as_micros() as u64;
                let bucket = LATENCY_BOUNDS_US.iter().position(|bound| us <= *bound).unwrap_or(LATENCY_BOUNDS_US.len());
                self.latency_counts[bucket].fetch_add(1, Ordering::Relaxed);
                self.latency_sum_us.fetch_add(us, Ordering::Relaxed);
            }
            Err(error @ LogError::NoSpace(_)) => {
                if !self.no_space.swap(true, Ordering::Relaxed) {
                    tracing::error!("{error}; writes wait until the disk has space");
                }
            }
            Err(LogError::Io { .. } | LogError::Corrupt(_) | LogError::Newer(_) | LogError::Compacted) => {}
        }
        written
    }

    /// Keeps the buffer of written records for reuse.
    fn keep(&self, mut records: RecordBatch) {
        let mut spares = self.spare_records.lock();
        if spares.len() < SPARES_MAX && records.capacity() <= SPARE_BYTES_MAX {
            records.clear();
            spares.push(records);
        }
    }

    fn request_spare(&self) {
        self.spares.lock().0 = true;
        self.spares_wanted.notify_one();
    }
}

/// Preallocates segments, so that no write waits until a segment is filled with zeroes.
fn make_spares(log: &Log, queue: &Queue) {
    loop {
        {
            let mut spares = queue.spares.lock();
            while !spares.0 && !spares.1 {
                queue.spares_wanted.wait(&mut spares);
            }
            if spares.1 {
                return;
            }
            spares.0 = false;
        }
        if let Err(error) = log.make_spares(&|| queue.spares.lock().1) {
            tracing::warn!("cannot create a spare log segment: {error}");
        }
    }
}

fn run(log: &Log, queue: &Queue, on_synced: &OnSynced, on_fatal: &OnFatal) {
    loop {
        if queue.jobs.lock().waiting.is_empty() {
            yielding::yield_before_sleep();
        }
        let jobs = {
            let mut jobs = queue.jobs.lock();
            while jobs.waiting.is_empty() {
                if jobs.stops {
                    return;
                }
                queue.filled.wait(&mut jobs);
            }
            std::mem::take(&mut jobs.waiting)
        };
        let mut batch = WriteBatch::of(jobs);
        yielding::count_requests(if batch.records.is_of_one_shard() { 1 } else { 2 }, 0);
        while let Err(error) = queue.write(log, &mut batch.records) {
            if !matches!(error, LogError::NoSpace(_)) {
                // After a failed sync the content of the disk is unknown, and a second sync would not reveal it; only recovery can.
                return on_fatal(error.to_string());
            }
            if queue.jobs.lock().stops {
                return; // no write of the batch was acknowledged
            }
            std::thread::sleep(NO_SPACE_RETRY);
        }
        if log.needs_spare() {
            queue.request_spare();
        }
        queue.keep(std::mem::take(&mut batch.records));
        batch.complete(on_synced);
    }
}

/// Does the work of both threads in one task. Used in simulations, where disk operations take simulated time.
#[cfg(debug_assertions)]
async fn run_simulated(
    log: Arc<Log>,
    queue: Arc<Queue>,
    on_synced: OnSynced,
    on_fatal: OnFatal,
    host: Arc<platform::sim::Host>,
) {
    loop {
        let notified = queue.notify.notified();
        let (jobs, stops) = {
            let mut jobs = queue.jobs.lock();
            (std::mem::take(&mut jobs.waiting), jobs.stops)
        };
        if jobs.is_empty() {
            if stops {
                return;
            }
            notified.await;
            // Writes that arrive during this time join the batch, as they do while the thread is busy.
            tokio::time::sleep(host.disk_pause(3)).await;
            continue;
        }
        while host.log_stalls.load(Ordering::Relaxed) {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        let mut batch = WriteBatch::of(jobs);
        yielding::count_requests(if batch.records.is_of_one_shard() { 1 } else { 2 }, 0);
        while let Err(error) = queue.write(&log, &mut batch.records) {
            if !matches!(error, LogError::NoSpace(_)) {
                return on_fatal(error.to_string());
            }
            if queue.jobs.lock().stops {
                return;
            }
            tokio::time::sleep(NO_SPACE_RETRY).await;
        }
        batch.complete(&on_synced);
        if log.needs_spare() {
            let _ = log.make_spares(&|| true); // without a spare the log continues until its segment is full
        }
    }
}

/// Queued writes that are written together.
struct WriteBatch {
    records: RecordBatch,
    tickets: Vec<LogWriteId>,
    completions: Vec<oneshot::Sender<()>>,
}

impl WriteBatch {
    fn of(jobs: Vec<QueuedWrite>) -> Self {
        let mut batch =
            Self { records: RecordBatch::default(), tickets: Vec::with_capacity(jobs.len()), completions: Vec::new() };
        for mut job in jobs {
            if batch.records.is_empty() {
                batch.records = job.records; // the usual case: one job, nothing to copy
            } else {
                batch.records.append(&mut job.records);
            }
            batch.tickets.extend(job.ticket);
            batch.completions.extend(job.done);
        }
        batch
    }

    fn complete(self, on_synced: &OnSynced) {
        on_synced(self.tickets);
        for done in self.completions {
            let _ = done.send(()); // the caller may have stopped waiting
        }
    }
}
