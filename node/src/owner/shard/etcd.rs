//! A leader's timer for an etcd keyspace: proposes the entries that end leases and trim the history.

use super::Shard;
use crate::machine::WriteKind;
use crate::owner::{Waiter, WriteJob};
use crate::rows::shard_state::ShardState;
use bytes::Bytes;

/// Time in nanoseconds after which another tick is queued although no entry was applied.
const RETRY_AFTER: u64 = 1_000_000_000;

/// When the next tick is queued.
#[derive(Debug)]
pub(super) struct EtcdTimer {
    /// [`ShardState::etcd_due_ms`] after the last entry.
    due_ms: Option<u64>,
    /// No tick is queued before this time of the node's clock, in nanoseconds.
    paused_until: u64,
}

impl EtcdTimer {
    pub(super) fn of(shard_state: &ShardState) -> Self {
        Self { due_ms: shard_state.etcd_due_ms(), paused_until: 0 }
    }
}

impl Shard {
    /// Queues a tick if one is due.
    pub(super) fn check_etcd(&mut self, now: u64) {
        let Some(due_ms) = self.etcd.due_ms else { return };
        // The log time of a term is taken from the applied entries, so all earlier ones must be applied.
        if now >= self.etcd.paused_until && self.replica_view.term().is_some() && due_ms <= self.log_time(now) {
            self.etcd.paused_until = now + RETRY_AFTER;
            let waiter = Waiter { deadline: now + RETRY_AFTER, ..Waiter::none() };
            self.enqueue(WriteJob { kind: WriteKind::EtcdTick, head: Bytes::new(), tail: Bytes::new(), waiter });
        }
    }
}
