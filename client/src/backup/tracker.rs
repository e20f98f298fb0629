//! Collects the keys of a shard that change between two moments of a backup.

#![expect(clippy::disallowed_methods, reason = "starts tasks: one for each shard")]

use super::store::ShardOfKeyspace;
use crate::client::Client;
use crate::copying::{PAGE_TIME_MAX, call_shard};
use crate::error::Error;
use bytes::Bytes;
use rand::RngExt;
use shkv_net::platform;
use shkv_net::task::boxed;
use shkv_proto::Kind;
use shkv_proto::message::{ListChanged, ListChangedDone, RefusalCode};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Memory for the keys of all shards. Beyond it, the shards with the most keys are copied again instead.
const BYTES_MAX: usize = 512 << 20;
/// Memory that a key takes in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 96;
/// Interval between requests while rows change. A new leader has only its change buffer, so the backup stays close.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between requests otherwise.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of requests to reach the end of the changes.
const CATCH_UP_REQUESTS_MAX: usize = 200;

/// The bytes of the keys of all trackers. Each has a clone.
pub(super) type KeyMemory = Arc<AtomicUsize>;

/// Sorted keys; `None` if some are unknown, so that the shard must be copied again.
type Collected = Result<Option<Vec<Bytes>>, Error>;

enum Command {
    Collect(RangeInclusive<u64>, oneshot::Sender<Collected>),
    Forget(u64),
}

/// The handle of a task that collects keys, also while the backup waits for its storage. Dropping it ends the task.
#[derive(Debug)]
pub(super) struct Tracker(mpsc::Sender<Command>);

impl Tracker {
    /// Starts to collect the changes after a revision, or after the current one.
    pub(super) async fn start(
        client: Client,
        shard: ShardOfKeyspace,
        after: Option<u64>,
        memory: KeyMemory,
    ) -> Result<Self, Error> {
        let reader = platform::rng().random();
        let known = after.map(|after| after..=after);
        let mut task = Task { client, shard, reader, known, newest: 0, keys: BTreeMap::new(), bytes: 0, memory };
        task.poll().await?;
        let (commands, received) = mpsc::channel(1);
        tokio::spawn(boxed(task.run(received)));
        Ok(Self(commands))
    }

    /// Returns at least the keys whose rows differ between the first and the last of some revisions.
    pub(super) async fn collect(&self, revisions: RangeInclusive<u64>) -> Collected {
        let (reply, collected) = oneshot::channel();
        let _ = self.0.send(Command::Collect(revisions, reply)).await; // a failure drops `reply`
        collected.await.unwrap_or(Ok(None))
    }

    /// Frees the keys that have not changed after a revision.
    pub(super) async fn forget(&self, upto: u64) {
        let _ = self.0.send(Command::Forget(upto)).await; // without the task there are no keys
    }
}

/// The state of a tracker.
///
/// # Invariants
/// * If `known` ends at `newest`, `keys` has every key that has changed after the start of `known`, up to its end.
struct Task {
    client: Client,
    shard: ShardOfKeyspace,
    reader: u64,
    /// `None` until the next response defines where the tracker starts.
    known: Option<RangeInclusive<u64>>,
    /// The highest revision that a replica has reported. A list may have omitted a key because of any change up to it.
    newest: u64,
    /// The keys, with the revisions of their last changes.
    keys: BTreeMap<Bytes, u64>,
    bytes: usize,
    memory: KeyMemory,
}

impl Task {
    async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut pause = Duration::ZERO;
        loop {
            match tokio::time::timeout(pause, commands.recv()).await {
                Ok(None) => return,
                Ok(Some(Command::Collect(revisions, reply))) => drop(reply.send(self.collect(revisions).await)),
                Ok(Some(Command::Forget(upto))) => self.forget(upto),
                Err(_) => {
                    let before = self.newest;
                    pause = match self.poll().await {
                        Ok(()) if !self.reaches(0) => Duration::ZERO,
                        Ok(()) if self.newest > before => BUSY_INTERVAL,
                        Ok(()) | Err(_) => IDLE_INTERVAL, // `collect` reports an error that lasts
                    };
                }
            }
        }
    }

    fn reaches(&self, revision: u64) -> bool {
        self.known.as_ref().is_some_and(|known| *known.end() >= self.newest.max(revision))
    }

    async fn collect(&mut self, revisions: RangeInclusive<u64>) -> Collected {
        for _ in 0..CATCH_UP_REQUESTS_MAX {
            if self.known.as_ref().is_none_or(|known| known.start() > revisions.start()) {
                break;
            }
            if self.reaches(*revisions.end()) {
                // A key whose last change is after the revisions may also have changed within them.
                let changed = self.keys.iter().filter(|(_, last)| *last > revisions.start());
                return Ok(Some(changed.map(|(key, _)| key.clone()).collect()));
            }
            self.poll().await?;
        }
        Ok(None)
    }

    /// Adds the next keys. Starts again at the current revision if the shard has lost some.
    async fn poll(&mut self) -> Result<(), Error> {
        let done = match self.list().await {
            Err(Error::Refused { code: RefusalCode::Forgotten, .. }) => {
                self.forget(u64::MAX);
                self.known = None;
                self.list().await?
            }
            done => done?,
        };
        self.known = Some(self.known.as_ref().map_or(done.upto, |known| *known.start())..=done.upto);
        self.newest = self.newest.max(done.revision);
        for (key, revision) in done.keys {
            let bytes = KEY_OVERHEAD_BYTES + key.len();
            if self.keys.insert(key, revision).is_none() {
                self.bytes += bytes;
                self.memory.fetch_add(bytes, Ordering::Relaxed);
            }
        }
        if self.memory.load(Ordering::Relaxed) > BYTES_MAX && self.bytes > BYTES_MAX / Arc::strong_count(&self.memory) {
            self.forget(done.upto);
        }
        Ok(())
    }

    async fn list(&self) -> Result<ListChangedDone, Error> {
        let after = self.known.as_ref().map(|known| *known.end());
        let request = ListChanged { keyspace: self.shard.0, reader: self.reader, after };
        Ok(call_shard(&self.client, Kind::ListChanged, self.shard, &request, PAGE_TIME_MAX).await?.head)
    }

    fn forget(&mut self, upto: u64) {
        let freed: usize =
            self.keys.extract_if(.., |_, last| *last <= upto).map(|(key, _)| KEY_OVERHEAD_BYTES + key.len()).sum();
        self.bytes -= freed;
        self.memory.fetch_sub(freed, Ordering::Relaxed);
        self.known = self.known.as_ref().map(|known| upto.max(*known.start())..=upto.max(*known.end()));
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.memory.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
