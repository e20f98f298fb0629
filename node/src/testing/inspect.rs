//! Access to a node's internal state for simulations: the state of its replicas, and their rows. Not part of release builds.

pub use super::faults::{APPLIED, Bug, Point, REACHED, REMOVED, ReplicaState, SENT, SERVED, planted};
pub use crate::rows::store::check_any_block;
use crate::rows::store::disk_waits::permit;
pub use crate::thread_timer::ThreadTimer;

use crate::rows::page::{PageLimits, PageReader};
use crate::rows::view::View;
use crate::shared::Shared;
use shkv_proto::hashing::frame_checksum;
use shkv_proto::message::{Consistency, NEVER, Scan};
use shkv_proto::{Epoch, NodeId, ShardId};
use std::ops::Bound;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Reads the state of a node without keeping it alive.
#[derive(Clone)]
pub struct Inspector(Weak<Shared>);

/// All rows of a replica, and its replicated state as of the same log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RowsSummary {
    /// Index of the last applied entry.
    pub applied: u64,
    /// The shard's revision.
    pub revision: u64,
    /// Key, version and value of each row.
    pub rows: Vec<(Vec<u8>, u64, Vec<u8>)>,
    /// Hash of the rest of the replicated state.
    pub state_hash: u32,
    /// Number of rows that have expired and are not deleted yet.
    pub expired: usize,
    /// Number of expiring rows in redb that are missing from the expiry index, and of entries of it without such a row.
    pub unindexed: usize,
    /// Whether rows of the shard can expire now. They cannot while it is the source or target of a reshard, or being restored.
    pub expires_rows: bool,
}

impl Inspector {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Self(Arc::downgrade(shared))
    }

    /// Returns the node's id, or `None` if it has stopped.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.0.upgrade().map(|shared| shared.identity.id())
    }

    /// Returns the number of reads that a balancer in the node's process has made without a socket.
    #[must_use]
    pub fn direct_reads(&self) -> u64 {
        self.0.upgrade().map_or(0, |shared| shared.direct_reads.load(std::sync::atomic::Ordering::Relaxed))
    }

    /// Returns the cluster's feature level as this node sees it.
    #[must_use]
    pub fn level(&self) -> Option<u32> {
        self.0.upgrade().map(|shared| shared.levels.cluster())
    }

    /// Returns the epoch of the node's map.
    #[must_use]
    pub fn epoch(&self) -> Option<Epoch> {
        self.0.upgrade().map(|shared| shared.epoch())
    }

    /// Returns the state of the node's replicas. Must be called in the node's runtime, because it reads the clock. `frozen` is
    /// added to that clock: the time for which the process was frozen.
    #[must_use]
    pub fn replicas(&self, frozen: Duration) -> Vec<ReplicaState> {
        let Some(shared) = self.0.upgrade() else { return vec![] };
        let now = shared.clock.now() + frozen.as_nanos() as u64;
        let replica_states = shared.replica_states.lock();
        let with_lease = |state: &ReplicaState| {
            let replica_view = shared.replica_view(ShardId(state.shard))?;
            let may_read = match () {
                () if planted(Bug::DeposedLeaderReads) => replica_view.leader() == Some(shared.identity.id()),
                () => shared.read_mode.allows_leases() && replica_view.has_lease(now),
            };
            Some(ReplicaState { may_read, expires_rows: replica_view.expires_rows(), ..state.clone() })
        };
        replica_states.values().filter_map(with_lease).collect()
    }

    /// Returns the current rows of a replica.
    #[must_use]
    pub fn rows(&self, shard: ShardId) -> Option<RowsSummary> {
        let replica_view = self.0.upgrade()?.replica_view(shard)?;
        let full_scan = Scan {
            keyspace: replica_view.keyspace(),
            start: vec![],
            end: None,
            reverse: false,
            keys_only: false,
            rows_max: 0,
            bytes_max: 0,
            consistency: Consistency::Eventual,
            other_shards: vec![],
        };
        let limits = PageLimits { rows: usize::MAX / 4, bytes: usize::MAX / 4 };
        let (page, applied, revision, state_hash, (expired, unindexed)) = {
            let view = replica_view.view.read();
            let shard_state = view.state.encode().ok()?;
            let expiring = permit(|| expiring(&view))?;
            let page = PageReader::begin(&view, &full_scan, limits);
            (page, view.applied.index, view.revision, frame_checksum(&shard_state), expiring)
        };
        let page = permit(|| page.read(&full_scan, limits)).ok()?;
        let rows = page.iter().map(|(key, version, value)| (key.to_vec(), version, value.to_vec())).collect();
        Some(RowsSummary {
            applied,
            revision,
            rows,
            state_hash,
            expired,
            unindexed,
            expires_rows: replica_view.expires_rows(),
        })
    }
}

/// Counts the expired rows that are not deleted yet, and the rows in redb whose expiry differs from the expiry index.
fn expiring(view: &View) -> Option<(usize, usize)> {
    let (now, mut expired, mut unindexed) = (view.state.clock_ms, view.active.expired(view.state.clock_ms).count(), 0);
    let mut listed = view.base.expired(&[], NEVER, usize::MAX).ok()?;
    listed.retain(|entry| entry.version.is_some());
    let mut rows = view.base.range((Bound::Unbounded, Bound::Unbounded), false).ok()?;
    while let Some(row) = rows.next().ok()? {
        let expires = row.split().ok()?.expires;
        if expires == NEVER {
            continue;
        }
        expired += usize::from(expires <= now && !view.has_in_memory(row.key()));
        let at = listed.iter().position(|it| it.key() == row.key() && it.expires() == expires);
        // A row that is replaced in memory may have left the index before its flush.
        unindexed += usize::from(at.map(|at| listed.swap_remove(at)).is_none() && !view.has_in_memory(row.key()));
    }
    Some((expired, unindexed + listed.len()))
}
