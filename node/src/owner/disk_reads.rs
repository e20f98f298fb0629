//! Reads of the disk that shards hand over to other threads. The owner continues with heartbeats and other shards, and
//! advances the shard again when its read has ended.

#![expect(clippy::disallowed_methods, reason = "starts tasks: the reads block")]

use super::{Message, Owner, Round};
use crate::rows::store::readers;
use parking_lot::Mutex;
use shkv_net::task::boxed;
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
    /// Starts a read at the end of a round.
    pub fn start(round: &mut Round, shard: ShardId, read: impl FnOnce(Requester<T>) -> T + Send + 'static) -> Self {
        let result = Arc::new(Mutex::new(None));
        let requester = Arc::downgrade(&result);
        let job = move || {
            let done = read(Requester(requester.clone()));
            if let Some(result) = requester.upgrade() {
                *result.lock() = Some(done);
            }
        };
        round.disk_jobs.push((shard, Box::new(job)));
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

impl Owner {
    pub(super) fn start_disk_job(&self, (shard, job): DiskJob) {
        let shared = self.shared.clone();
        let me = self.me;
        tokio::spawn(boxed(async move {
            #[cfg(debug_assertions)]
            crate::testing::faults::delay_disk_job().await;
            match readers::blocking(job).await {
                Err(error) if error.is_panic() => shared.fail(&format!("shard {shard}: a read of the disk panicked")),
                Ok(()) | Err(_) => shared.send(me, Message::DiskRead(shard)).await,
            }
        }));
    }
}
