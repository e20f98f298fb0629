//! Reads of the disk that shards hand over to other threads. The owner continues with heartbeats and other shards, and
//! advances the shard again when its read has ended.

use parking_lot::Mutex;
use shkv_proto::ShardId;
use std::sync::{Arc, Weak};

/// A read that has not started, with its shard.
pub type DiskJob = (ShardId, Box<dyn FnOnce() + Send>);

/// The result of a read in progress. Dropping this abandons the read.
#[derive(Debug)]
pub struct DiskRead<T>(Arc<Mutex<Option<T>>>);

/// The reader's side of a [`DiskRead`].
pub struct Requester<T>(Weak<Mutex<Option<T>>>);

impl<T: Send + 'static> DiskRead<T> {
    /// Adds a read to the jobs that start at the end of a round.
    pub fn start(
        jobs: &mut Vec<DiskJob>,
        shard: ShardId,
        read: impl FnOnce(Requester<T>) -> T + Send + 'static,
    ) -> Self {
        let result = Arc::new(Mutex::new(None));
        let requester = Arc::downgrade(&result);
        let job = move || {
            let done = read(Requester(requester.clone()));
            if let Some(result) = requester.upgrade() {
                *result.lock() = Some(done);
            }
        };
        jobs.push((shard, Box::new(job)));
        Self(result)
    }

    /// Removes a read that has ended, and returns its result.
    pub fn take(read: &mut Option<Self>) -> Option<T> {
        let done = read.as_ref()?.0.lock().take()?;
        *read = None;
        Some(done)
    }
}

impl<T> Requester<T> {
    pub fn has_left(&self) -> bool {
        self.0.strong_count() == 0
    }
}
