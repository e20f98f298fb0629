//! The part of a replica's state that sessions read: its rows, its lease and its leader. The owner writes it and sessions read it
//! directly, so a read needs no message to the owner.

use crate::clock::ShardTime;
use crate::machine::{self, check_key};
use crate::rows::clock_hold::ClockHold;
use crate::rows::shard_state::ShardState;
use crate::rows::store::StoreError;
use crate::rows::view::{FastGetResult, OwnedRow, View};
use crate::rows::view_lock::ViewLock;
#[cfg(debug_assertions)]
use crate::testing::faults;
use parking_lot::Mutex;
use shkv_proto::field_expiry::first_field_expiry;
use shkv_proto::limits::PAGE_BYTES_MAX;
use shkv_proto::map::Part;
use shkv_proto::message::{Failure, Fence, GetManyDone, GetManyRow, KeySpan, NEVER, RefusalCode};
use shkv_proto::{Epoch, KeyspaceId, NodeId, ReplicaId, ShardId};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// Minimum number of keys for which prefetching their rows saves time.
pub const PREFETCHED_MIN: usize = 8;
/// Maximum number of keys of a [`ReplicaView::read_ahead`]. Writes wait while they are looked up in the memtables.
pub const AHEAD_KEYS_MAX: usize = 256;
/// Maximum age of the shard clock at a linearizable read of a hash with expired fields. Each advance costs an entry.
const FIELD_CLOCK_AGE_MS_MAX: u64 = 1_000;

/// The result of looking up a key.
pub struct Lookup<T = Option<OwnedRow>> {
    /// The row.
    pub found: T,
    /// The shard's revision.
    pub revision: u64,
    /// Whether a transaction holds a lock on the key. The transaction may already be committed, and then the row is outdated.
    pub is_locked: bool,
    /// The shard clock.
    pub clock_ms: u64,
}

/// A replica as seen by sessions.
///
/// # Invariants
/// * The published term is 0 or increases: a replica never publishes the leadership of an earlier term.
/// * `watched` is the number of existing [`ChangeWatcher`] values.
pub struct ReplicaView {
    /// The shard.
    pub shard: ShardId,
    /// The replica.
    pub replica: ReplicaId,
    /// The shard's keyspace. A reshard target gets its final keyspace when it opens.
    keyspace: AtomicU32,
    /// The part of the keyspace that the shard covers.
    pub part: Part,
    /// The rows.
    pub view: ViewLock,
    /// The shard's time of day.
    pub time: ShardTime,
    /// End of the lease in nanoseconds of the node's clock; 0 without a lease.
    lease_until: AtomicU64,
    /// The leader's node, if known; 0 otherwise.
    leader: AtomicU64,
    /// Whether the replica is certainly a voter of its group.
    active_member: AtomicBool,
    /// Whether the map no longer assigns the shard to its keyspace.
    retired: AtomicBool,
    /// Whether a reshard has closed the shard, so that its targets can take over.
    closed: AtomicBool,
    /// Whether rows are still being copied to the shard, by a reshard or a restore. It serves no clients then.
    is_filling: AtomicBool,
    /// [`ShardState::fence`].
    fence: AtomicU64,
    /// [`ShardState::closed_until`].
    closed_until: AtomicU64,
    /// The epoch of the newest map by which `retired` was set.
    map_epoch: AtomicU64,
    /// The term in which the replica leads and has applied an entry; 0 if it does not.
    term: AtomicU64,
    /// [`ReplicaView::follower_bytes`]; `u64::MAX` for `None`.
    follower_bytes: AtomicU64,
    /// Notified when locks or decisions were removed.
    pub unlocked: Notify,
    /// Whether a request waits for a lock.
    lock_resolution_requested: AtomicBool,
    /// Whether a task deletes the rows of a shard that is being cleared.
    has_clearing_task: AtomicBool,
    /// Notified when rows have changed, if there is a watcher.
    changed: Notify,
    /// Number of watchers.
    watched: AtomicUsize,
    /// In an emptied shard: ascending keys at which watches can continue, each with the number of rows before it.
    pub row_numbers: Mutex<Vec<(Vec<u8>, u64)>>,
}

/// Watches a replica for changes until dropped.
pub struct ChangeWatcher<'a>(&'a ReplicaView);

impl ChangeWatcher<'_> {
    /// Returns a future that completes when rows have changed after it was enabled.
    pub fn changed(&self) -> Notified<'_> {
        self.0.changed.notified()
    }
}

impl Drop for ChangeWatcher<'_> {
    fn drop(&mut self) {
        let before = self.0.watched.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(before > 0, "a watcher is counted until it is dropped");
    }
}

impl ReplicaView {
    /// Creates the view of a replica with these rows.
    #[must_use]
    pub fn new(shard: ShardId, replica: ReplicaId, keyspace: KeyspaceId, part: Part, view: View) -> Self {
        let (lease_until, leader, active_member) = (AtomicU64::new(0), AtomicU64::new(0), AtomicBool::new(false));
        let (is_closed, is_filling) = (view.state.is_closed, view.state.is_filling());
        Self {
            shard,
            replica,
            time: ShardTime::default(),
            keyspace: AtomicU32::new(keyspace.0),
            part,
            closed: AtomicBool::new(is_closed),
            is_filling: AtomicBool::new(is_filling),
            fence: AtomicU64::new(view.state.fence.0),
            closed_until: AtomicU64::new(view.state.closed_until.0),
            map_epoch: AtomicU64::new(0),
            view: ViewLock::new(view),
            lease_until,
            leader,
            active_member,
            retired: AtomicBool::new(false),
            term: AtomicU64::new(0),
            follower_bytes: AtomicU64::new(u64::MAX),
            unlocked: Notify::new(),
            lock_resolution_requested: AtomicBool::new(false),
            has_clearing_task: AtomicBool::new(false),
            changed: Notify::new(),
            watched: AtomicUsize::new(0),
            row_numbers: Mutex::default(),
        }
    }

    /// Starts watching. Changes of rows that are read after this call are not missed.
    #[must_use]
    pub fn watch_changes(&self) -> ChangeWatcher<'_> {
        self.watched.fetch_add(1, Ordering::Relaxed);
        ChangeWatcher(self)
    }

    /// Notifies watchers that rows have changed.
    pub fn notify_changes(&self) {
        if self.watched.load(Ordering::Relaxed) > 0 {
            self.changed.notify_waiters();
        }
    }

    /// Sets whether the replica is certainly a voter of its group.
    pub fn set_active_member(&self, is: bool) {
        self.active_member.store(is, Ordering::Relaxed);
    }

    /// Returns the free bytes that deletes do not need at a follower which is below its reserve, if this leader cannot
    /// commit without it.
    #[must_use]
    pub fn follower_bytes(&self) -> Option<u64> {
        Some(self.follower_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes < u64::MAX)
    }

    /// Sets [`ReplicaView::follower_bytes`].
    pub fn set_follower_bytes(&self, bytes: Option<u64>) {
        self.follower_bytes.store(bytes.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Sets whether the map no longer assigns the shard to its keyspace.
    pub fn set_retired(&self, is: bool) {
        self.retired.store(is, Ordering::Relaxed);
    }

    /// Records whether the map of `epoch` has retired the shard.
    pub fn follow_map(&self, epoch: Epoch, is_retired: bool) {
        self.set_retired(is_retired);
        self.map_epoch.fetch_max(epoch.0, Ordering::Release); // last: the map that discards a closed shard must not open it
    }

    /// Returns the epoch with which a write passes the fence. A sender without a map gets this node's epoch, so that a
    /// [`Close`](shkv_proto::message::Close) stops its writes, too. Must be called before the shard is found to serve the write.
    #[must_use]
    pub fn routed_by(&self, header_epoch: Epoch) -> Epoch {
        if header_epoch == Epoch::NONE { Epoch(self.map_epoch.load(Ordering::Acquire)) } else { header_epoch }
    }

    /// Returns whether the shard only completes operations in progress and accepts no new reads or writes.
    #[must_use]
    pub fn is_retired(&self) -> bool {
        #[cfg(debug_assertions)]
        if faults::planted(faults::Bug::EarlierAnswers) {
            return false;
        }
        let awaits_map = self.closed_until.load(Ordering::Acquire) > self.map_epoch.load(Ordering::Acquire);
        awaits_map || self.retired.load(Ordering::Relaxed) || self.closed.load(Ordering::Relaxed)
    }

    /// Returns whether a reshard has closed the shard, so that its targets can take over.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    /// Returns the shard's keyspace.
    #[must_use]
    pub fn keyspace(&self) -> KeyspaceId {
        KeyspaceId(self.keyspace.load(Ordering::Relaxed))
    }

    /// Updates the shard's keyspace, and which requests it serves.
    pub fn set_serving_state(&self, shard_state: &ShardState, keyspace: KeyspaceId) {
        self.keyspace.store(keyspace.0, Ordering::Relaxed);
        self.closed.store(shard_state.is_closed, Ordering::Relaxed);
        self.is_filling.store(shard_state.is_filling(), Ordering::Relaxed);
        self.closed_until.store(shard_state.closed_until.0, Ordering::Release);
        self.fence.store(shard_state.fence.0, Ordering::Release);
    }

    /// Returns the lowest epoch by which clients' gets and writes may be routed.
    #[must_use]
    pub fn fence(&self) -> Epoch {
        Epoch(self.fence.load(Ordering::Acquire))
    }

    /// Checks the epoch in the header of a get. Must be called *after* the rows were read and found fresh: until then the replica may not
    /// have applied the fence.
    ///
    /// # Errors
    /// [`Failure::WrongShard`].
    pub fn check_fence(&self, routed_by: Epoch) -> Result<(), Failure> {
        #[cfg(debug_assertions)]
        if faults::planted(faults::Bug::ReadsIgnoreFence) {
            return Ok(());
        }
        Fence { epoch: self.fence() }.check(routed_by)
    }

    /// Returns whether rows of the shard expire. They do not while the shard is a closed source or an unopened target of a reshard, or
    /// while it is being restored.
    #[must_use]
    pub fn expires_rows(&self) -> bool {
        !self.closed.load(Ordering::Relaxed) && !self.is_filling.load(Ordering::Relaxed)
    }

    /// Checks that the shard serves a keyspace.
    ///
    /// # Errors
    /// [`Failure::WrongShard`]; [`Failure::Busy`] while rows are being copied to the shard.
    pub fn check_serves(&self, keyspace: KeyspaceId, epoch: Epoch) -> Result<(), Failure> {
        if self.is_filling.load(Ordering::Relaxed) {
            let view = self.view.read();
            return Err(view.state.restore.as_deref().map_or_else(machine::not_serving_yet, machine::being_restored));
        }
        if keyspace == self.keyspace() && !self.is_retired() { Ok(()) } else { Err(Failure::WrongShard { epoch }) }
    }

    /// Checks that the replica may answer reads that are not linearizable. A replica that no leader has contacted since the process
    /// started may have been removed from its group, and then its rows never change again.
    ///
    /// # Errors
    /// [`Failure::NotLeader`] without a hint.
    pub fn check_stale_reads(&self) -> Result<(), Failure> {
        if self.active_member.load(Ordering::Relaxed) { Ok(()) } else { Err(Failure::NotLeader { hint: None }) }
    }

    /// Publishes the term in which the replica leads and has applied an entry; 0 if it does not.
    pub fn set_term(&self, term: u64) {
        let before = self.term.swap(term, Ordering::Release);
        debug_assert!(term == 0 || term >= before, "terms never decrease");
    }

    /// Returns the term in which the replica leads, once it has applied an entry of that term. From then on all transaction decisions of
    /// earlier terms are applied, and no transaction of an earlier term can still be committed.
    #[must_use]
    pub fn term(&self) -> Option<u64> {
        Some(self.term.load(Ordering::Acquire)).filter(|term| *term != 0)
    }

    /// Requests that the owner resolves old locks earlier than usual, because a request waits for one.
    pub fn request_lock_resolution(&self) {
        self.lock_resolution_requested.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`ReplicaView::request_lock_resolution`] was called, and resets the request.
    pub fn take_lock_resolution_request(&self) -> bool {
        self.lock_resolution_requested.swap(false, Ordering::Relaxed)
    }

    /// Returns whether the caller must start the task that clears the shard, because it is needed and does not run.
    pub fn begin_clearing_task(&self) -> bool {
        self.view.read().state.locks.clearing().is_some() && !self.has_clearing_task.swap(true, Ordering::AcqRel)
    }

    /// Records that this task has ended.
    pub fn end_clearing_task(&self) {
        self.has_clearing_task.store(false, Ordering::Release);
    }

    /// Publishes the end of the lease.
    pub fn set_lease(&self, until: u64) {
        self.lease_until.store(until, Ordering::Release);
    }

    /// Returns whether the lease is valid. For a read this must be checked *after* the rows were read: then no other replica can
    /// have acknowledged a write before that, however long this process was suspended in between.
    #[must_use]
    pub fn has_lease(&self, now: u64) -> bool {
        let until = self.lease_until.load(Ordering::Acquire);
        #[cfg(debug_assertions)]
        if faults::planted(faults::Bug::LeaseWithoutClock) {
            return until > 0;
        }
        now < until
    }

    /// Returns whether rows are fresh enough for a linearizable read. `term` is what [`ReplicaView::term`] returned before they were read.
    /// A valid lease is not sufficient: the replica may have become leader during the read, and may have lacked writes that the previous
    /// leader acknowledged. Or reshard targets may have taken over, and have newer rows.
    #[must_use]
    pub fn is_fresh(&self, term: Option<u64>, now: u64) -> bool {
        let is_leader = term.is_some() && self.term() == term;
        #[cfg(debug_assertions)]
        let is_leader = is_leader || faults::planted(faults::Bug::LeaseBehindLook);
        is_leader && !self.is_retired() && !self.is_filling.load(Ordering::Relaxed) && self.has_lease(now)
    }

    /// Publishes the leader's node.
    pub fn set_leader(&self, node: Option<NodeId>) {
        self.leader.store(node.map_or(0, |node| node.0), Ordering::Relaxed);
    }

    /// Returns the leader's node, if known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        Some(NodeId(self.leader.load(Ordering::Relaxed))).filter(|node| node.0 != 0)
    }

    /// Returns whether a key is in the shard's part.
    #[must_use]
    pub fn has_key(&self, key: &[u8]) -> bool {
        self.part.has_key(self.keyspace(), key)
    }

    /// Checks that the shard serves a key.
    ///
    /// # Errors
    /// A refusal for an invalid key; [`Failure::WrongShard`]; [`Failure::Busy`] as for [`ReplicaView::check_serves`].
    pub fn check_owns_key(&self, keyspace: KeyspaceId, key: &[u8], epoch: Epoch) -> Result<(), Failure> {
        check_key(key)?;
        self.check_serves(keyspace, epoch)?;
        if self.has_key(key) { Ok(()) } else { Err(Failure::WrongShard { epoch }) }
    }

    /// Checks that a row of a backup belongs to the shard.
    ///
    /// # Errors
    /// A refusal for an invalid key; [`Failure::WrongShard`].
    pub fn check_restored_key(&self, keyspace: KeyspaceId, key: &[u8], epoch: Epoch) -> Result<(), Failure> {
        check_key(key)?;
        let is_in_shard = keyspace == self.keyspace() && !self.is_retired() && self.has_key(key);
        if is_in_shard { Ok(()) } else { Err(Failure::WrongShard { epoch }) }
    }

    /// Checks that the shard can be that of an etcd keyspace.
    ///
    /// # Errors
    /// A refusal.
    pub fn check_fits_etcd(&self) -> Result<(), Failure> {
        if (KeySpan { start: &[], end: None, skips_pages: false }).is_within(&self.part) {
            return Ok(());
        }
        let text = "etcd keyspaces need one shard: use a keyspace that does not exist yet";
        Err(Failure::refusal(RefusalCode::Conflict, text))
    }

    /// Returns the row of a key. Writers are not blocked while it is read from disk.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn get(&self, key: &[u8]) -> Result<Lookup, StoreError> {
        let view = self.view.read();
        let (revision, is_locked) = (view.revision, view.state.locks.holder(key).is_some());
        let (found, base, clock_ms) = (view.get_in_memory(key), view.base.clone(), view.state.clock_ms);
        let version_min = view.state.version_min;
        drop(view);
        let found = found.map_or_else(|| base.row(key, clock_ms), Ok)?.map(|row| row.renumbered(version_min));
        Ok(Lookup { found, revision, is_locked, clock_ms })
    }

    /// Returns the shard's time of day, given the shard clock of a [`Lookup`].
    pub fn now_ms(&self, clock_ms: u64) -> u64 {
        self.time.now_ms(clock_ms)
    }

    /// Returns the hold that stops the shard's time now.
    #[must_use]
    pub fn clock_hold<'a>(&self, view: &'a View) -> Option<&'a ClockHold> {
        view.clock_hold.as_deref().filter(|hold| hold.lasts(view.applied, self.now_ms(view.state.clock_ms)))
    }

    /// Returns whether a row that was visible at the shard clock `clock_ms` has expired by now. A linearizable read must not return it,
    /// but must not hide it either before the log has advanced the shard clock: it would reappear at a leader with a slower clock.
    #[must_use]
    pub fn is_overdue(&self, expires: u64, clock_ms: u64) -> bool {
        expires != NEVER && self.expires_rows() && expires <= self.now_ms(clock_ms)
    }

    /// Returns whether most rows in the memtables are sorted, so that a small page can be read without delay.
    #[must_use]
    pub fn is_sorted(&self) -> bool {
        let view = self.view.read();
        view.active.is_sorted() && view.sealed.as_ref().is_none_or(|table| table.is_sorted())
    }

    /// Reads the flushed rows of some keys in parallel, before the caller gets them sequentially.
    pub fn read_ahead<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let view = self.view.read();
        let flushed = Vec::from_iter(keys.take(AHEAD_KEYS_MAX).filter(|key| !view.has_in_memory(key)));
        let base = view.base.clone();
        drop(view);
        base.read_ahead(flushed.into_iter());
    }

    /// Sorts the rows in memory in small steps, so that writers wait only for one step.
    pub fn sort_memtables(&self) {
        let sealed = self.view.read().sealed.clone();
        while sealed.as_ref().is_some_and(|table| table.sort_some()) {}
        while self.view.read().active.sort_some() {}
    }

    /// Like [`ReplicaView::get`], but returns `None` if the row is not in memory. A small value is appended
    /// to `small_value`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn try_get(&self, key: &[u8], small_value: &mut Vec<u8>) -> Result<Option<Lookup<FastGetResult>>, StoreError> {
        let view = self.view.read();
        let is_locked = view.state.locks.holder(key).is_some();
        let found = view.get_if_fast(key, small_value)?;
        Ok(found.map(|found| Lookup { found, revision: view.revision, is_locked, clock_ms: view.state.clock_ms }))
    }

    /// Looks up several keys. Rows that are locked, large, overdue or not available without delay are marked as skipped. Replaces the contents of
    /// `values` with the values of the other rows.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn get_many_in_memory(&self, keys: &[&[u8]], values: &mut Vec<u8>) -> Result<GetManyDone, StoreError> {
        values.clear();
        let view = self.view.read();
        if keys.len() >= PREFETCHED_MIN {
            view.active.prefetch(keys.iter().copied());
        }
        let clock_ms = view.state.clock_ms;
        let mut read_row = |key: &&[u8]| {
            let before = values.len();
            if before >= PAGE_BYTES_MAX || view.state.locks.holder(key).is_some() {
                return Ok(GetManyRow::Skipped);
            }
            Ok(match view.get_if_fast(key, values)? {
                Some(Some((_, expires, None)))
                    if self.is_overdue(next_expiry(expires, &values[before..], clock_ms), clock_ms) =>
                {
                    values.truncate(before);
                    GetManyRow::Skipped
                }
                Some(Some((version, expires, None))) => {
                    let expires = Some(expires).filter(|expires| *expires != NEVER);
                    GetManyRow::Row { version, expires, value_bytes: (values.len() - before) as u32 }
                }
                Some(None) => GetManyRow::Absent,
                Some(Some((.., Some(_)))) | None => GetManyRow::Skipped,
            })
        };
        let rows = keys.iter().map(&mut read_row).collect::<Result<_, StoreError>>()?;
        Ok(GetManyDone { rows, revision: view.revision, now: self.time.now_ms(clock_ms) })
    }
}

/// Returns the time from which a row that was read at the shard clock `clock_ms` is [overdue](ReplicaView::is_overdue).
///
/// Readers hide the expired fields of a Redis hash, and these must not reappear either. Only the first expiry is known
/// here. Once the clock has passed it, the clock is kept recent for the others.
#[must_use]
pub fn next_expiry(expires: u64, value: &[u8], clock_ms: u64) -> u64 {
    #[cfg(debug_assertions)]
    if faults::planted(faults::Bug::FieldExpiryNotLogged) {
        return expires;
    }
    match first_field_expiry(value) {
        None => expires,
        Some(first) if first > clock_ms => expires.min(first),
        Some(_) => expires.min(clock_ms.saturating_add(FIELD_CLOCK_AGE_MS_MAX)),
    }
}

/// Returns the failure for a read error of the disk, and logs the error.
#[must_use]
pub fn read_failed(error: &StoreError) -> Failure {
    tracing::error!("{error}");
    Failure::Busy { retry_after_ms: 100, text: error.to_string() }
}

/// Returns the failure for a put while the disk is full.
#[must_use]
pub fn disk_full() -> Failure {
    Failure::refusal(RefusalCode::DiskFull, "the node's disk is full: reads and deletes work; free space or add a node")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::EntryId;
    use crate::rows::store::FlushedRows;

    #[test]
    fn rows_read_before_the_leadership_are_not_fresh() {
        let view = View::new(FlushedRows::empty(), ShardState::default(), EntryId::default(), 0);
        let replica_view = ReplicaView::new(ShardId(1), ReplicaId(1), KeyspaceId(1), Part::all(), view);
        let before = replica_view.term();
        replica_view.set_lease(100);
        replica_view.set_term(2);
        assert!(!replica_view.is_fresh(before, 50), "the replica became leader after the read");
        let now = replica_view.term();
        assert!(replica_view.is_fresh(now, 50) && !replica_view.is_fresh(now, 100), "the lease ends at 100");
        replica_view.set_term(4);
        assert!(!replica_view.is_fresh(now, 50), "another replica may have led in between");
        let now = replica_view.term();
        assert!(replica_view.is_fresh(now, 50));
        replica_view.set_serving_state(&ShardState { is_closed: true, ..ShardState::default() }, KeyspaceId(1));
        assert!(!replica_view.is_fresh(now, 50), "reshard targets may have newer rows");
    }
}
