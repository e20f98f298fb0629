//! The changes of keys that follow a read, from the feed that the balancer's watches share.

use crate::call::Call;
use crate::messages::KeyValue;
use crate::status::Status;
use crate::watch::feed::{self, Update};
use shkv_proto::etcd::Keys;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

/// A subscription to a keyspace. It must start before the read whose changes it is to report.
pub(super) struct Changes<'a> {
    call: &'a Call,
    updates: Receiver<Update>,
    needs_leader: bool,
    /// The caller knows the state at this revision.
    through: i64,
}

impl<'a> Changes<'a> {
    pub(super) fn subscribe(call: &'a Call, needs_leader: bool) -> Self {
        Self { call, updates: feed::subscribe(&call.shard), needs_leader, through: 0 }
    }

    /// Continues after the revision of a read.
    pub(super) fn skip_through(&mut self, revision: i64) {
        self.through = revision;
    }

    /// Waits for the next changes of some keys; a deleted key has the version 0. Returns `None` if changes were missed, so
    /// that the caller must read again. Cancel-safe.
    pub(super) async fn next(&mut self, keys: Keys<'_>) -> Result<Option<Vec<KeyValue>>, Status> {
        loop {
            let batch = match self.updates.recv().await {
                Ok(Update::Events(batch)) => batch,
                Ok(Update::NoLeader) if self.needs_leader => return Err(Status::NO_LEADER),
                Ok(Update::NoLeader) => continue,
                Err(RecvError::Lagged(_)) => return Ok(None),
                Err(RecvError::Closed) if self.call.shard.server.store.process().stop.is_cancelled() => {
                    return Err(Status::STOPPED);
                }
                Err(RecvError::Closed) => return Err(Status::LEADER_CHANGED),
            };
            self.call.check_valid()?;
            if batch.after > self.through {
                return Ok(None);
            }
            let all = batch.events.iter().filter_map(|event| event.kv.as_ref());
            let changed: Vec<_> =
                all.filter(|kv| kv.mod_revision > self.through && keys.contains(&kv.key)).cloned().collect();
            self.through = self.through.max(batch.through);
            if !changed.is_empty() {
                return Ok(Some(changed));
            }
        }
    }
}
