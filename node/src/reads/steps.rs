//! Steps that reads of current rows and reads at a snapshot have in common.

use crate::owner::Message;
use crate::replica_view::{ReplicaView, read_failed};
use crate::rows::store::{
    StoreError, has_large_rows, lower_prediction, predict_read_bytes, predict_row_bytes, readers,
};
use crate::shared::Shared;
#[cfg(debug_assertions)]
use crate::testing::faults;
use shkv_net::budget::Charge;
use shkv_net::member;
use shkv_proto::message::{Failure, RefusalCode};
use std::time::Duration;
use tokio::sync::oneshot;

/// Maximum number of keys in a request: writes to the shard wait while they are looked up.
const KEYS_MAX: usize = 1_000;
/// Maximum time that a read waits for memory. Without it, the node would read large rows for minutes after their
/// requests have timed out.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(5);

/// Runs a read on a thread that may block on the disk, once there is memory for its result.
///
/// # Errors
/// [`Failure::Busy`] if the disk cannot be read, or memory is not freed in time;
/// [`Failure::Unknown`] if the node stops first.
pub async fn read_blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, Failure> {
    let memory = reserve(predict_read_bytes()).await?;
    lower_prediction();
    let read = readers::blocking(read).await;
    drop(memory);
    #[cfg(debug_assertions)]
    faults::delay_read().await;
    match read {
        Ok(read) => read.map_err(|error| read_failed(&error)),
        Err(error) => Err(Failure::unknown(error.to_string())),
    }
}

/// Like [`read_blocking`], for one row. Many such reads fit into the memory, and take turns on few [threads](readers).
pub async fn read_row_blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, Failure> {
    let reserved_bytes = predict_row_bytes();
    let memory = reserve(reserved_bytes).await?;
    let (sender, receiver) = oneshot::channel();
    let submit = if has_large_rows() { readers::submit } else { readers::submit_row };
    submit(move || {
        // The reads before it may have found much larger rows.
        let result = if predict_row_bytes() <= 2 * reserved_bytes {
            lower_prediction();
            Ok(read())
        } else {
            Err(read)
        };
        let _ = sender.send(result); // fails if the node has stopped
    });
    let result = receiver.await.map_err(|_| Failure::unknown("the read of a row has panicked"))?;
    drop(memory);
    #[cfg(debug_assertions)]
    faults::delay_read().await;
    match result {
        Ok(row) => row.map_err(|error| read_failed(&error)),
        Err(read) => read_blocking(read).await,
    }
}

/// Waits for the memory of a read's result, which stays charged until the caller's task has taken it.
async fn reserve(bytes: usize) -> Result<Charge, Failure> {
    let budget = member::with(|member| member.disk_reads.clone());
    let busy = |_| Failure::Busy { retry_after_ms: 100, text: "too many reads wait for the node's disk".into() };
    tokio::time::timeout(MEMORY_WAIT_MAX, budget.acquire(bytes)).await.map_err(busy)
}

/// Waits until the replica has confirmed that it leads, and has applied every write that was acknowledged before this call
/// (ReadIndex in the Raft thesis, section 6.4).
///
/// # Errors
/// [`Failure::NotLeader`] and other reasons why the replica cannot serve the read; [`Failure::Busy`] when the node stops.
pub async fn read_index(shared: &Shared, replica_view: &ReplicaView) -> Result<(), Failure> {
    let (sender, receiver) = oneshot::channel();
    shared
        .send(shared.owner_of(replica_view.shard), Message::Read(replica_view.shard, replica_view.replica, sender))
        .await;
    receiver.await.unwrap_or_else(|_| Err(Failure::Busy { retry_after_ms: 50, text: "the node is stopping".into() }))
}

/// Checks the number of keys in a request.
pub(super) fn check_count(keys: usize) -> Result<(), Failure> {
    if (1..=KEYS_MAX).contains(&keys) {
        return Ok(());
    }
    Err(Failure::refusal(RefusalCode::BatchLimits, format!("{keys} keys; 1 to {KEYS_MAX} can be read in one request")))
}
