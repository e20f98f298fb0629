//! The state of one shard in its owner: the replica, queued writes, entries in flight and waiting reads.

mod clock_reset;
mod configuration;
mod copies;
mod etcd;
mod fetching;
mod history_release;
mod lock_queue;
mod lock_watch;
mod log_output;
mod marks;
mod proposals;
mod stalls;
mod transfer;
mod waiters;

use super::change::PendingChange;
use super::disk_state::{FollowerLog, RefusedEntries};
use super::expiry::ExpiryState;
use super::full_followers::FullFollowers;
use super::{PendingReads, RecoveryTask, Round, Waiter, WriteJob};
use crate::log::{EntryId, LogEntry};
use crate::machine::{self, BadEntry, Done, EntryOrigin, NotDone, WriteKind};
use crate::replica::lease::Lease;
use crate::replica::{LEASE, Outgoing, Replica, ReplicaError, Tick};
use crate::replica_view::ReplicaView;
use crate::rows::shard_state::{Rules, ShardState};
use crate::rows::store::{ReplicaMeta, StoreError, disk_waits};
#[cfg(debug_assertions)]
use crate::testing::faults;
use crate::testing::txn_points::{Step, crash_at};
use bytes::Bytes;
use fetching::{Fetching, Readiness};
use shkv_net::distance;
use shkv_proto::limits::REPLICAS_MAX;
use shkv_proto::message::Failure;
use shkv_proto::{NodeId, ReplicaId};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of elements in [`Shard::learned_nodes`].
const LEARNED_NODES_MAX: usize = 2 * REPLICAS_MAX as usize;

/// A newer lease is published when less than this remains of the published one. Longer than the heartbeat interval, so that every heartbeat
/// renews the lease.
const LEASE_RENEWAL_MARGIN: Duration = Duration::from_millis(LEASE.as_millis() as u64 * 9 / 10);

/// An offer of the leadership to another replica.
#[derive(Clone, Copy, Debug)]
struct Offer {
    term: u64,
    at: u64,
}

/// The waiters for the writes of an entry. With many shards, most entries have one.
pub(super) type Waiters = SmallVec<Waiter, 1>;

/// An entry in flight, with the waiters for its writes in the order of the writes.
#[derive(Debug)]
struct InFlightEntry {
    entry: EntryId,
    waiters: Waiters,
    bytes: usize,
    /// When it was proposed, for the checks of a simulation.
    #[cfg(debug_assertions)]
    proposed_ms: u64,
}

/// A shard as driven by its owner.
///
/// # Invariants
/// * `queued_bytes` is the size of all writes in `queue`.
/// * The entries in flight have one term and ascending indexes.
/// * Entries are applied in order without gaps: the next one follows `meta.state.index`.
/// * `flushed` never exceeds the applied index.
/// * Messages in `unsynced_messages` are sorted by their log write, and are sent only when that write is durable.
pub struct Shard {
    /// The part of the state that sessions read.
    pub replica_view: Arc<ReplicaView>,
    /// The Raft replica.
    pub replica: Replica,
    /// Metadata as of the last applied entry.
    pub meta: ReplicaMeta,
    /// Metadata as of the rows in redb.
    pub flushed_meta: ReplicaMeta,
    /// Index of the last entry whose rows are in redb.
    pub flushed: u64,
    /// [`Round::applied_bytes`] before the first entry whose rows are neither in redb nor being flushed; `None` without such an
    /// entry, and while a snapshot is being installed.
    pub unflushed_since: Option<u64>,
    /// The value of `HistoryBudget::written` when the oldest retained change was added.
    pub(super) history_since: Option<u64>,
    /// The replica's lease, valid while it leads.
    pub lease: Lease,
    /// Messages that must not be sent before a log write is durable, with the number of the write.
    pub(super) unsynced_messages: VecDeque<(u64, Vec<Outgoing>)>,
    /// The last log write with records of this shard.
    pub(super) written: u64,
    /// The last log write that responses to heartbeats wait for.
    urgent_write: u64,
    /// Voters whose last response to a heartbeat has reported a stalled sync.
    stalled_voters: Vec<ReplicaId>,
    /// The last log write that the shard was registered to wait for.
    pub(super) waits_for: u64,
    /// The last leadership transfer that this replica has started.
    offer: Option<Offer>,
    /// The index of an installed snapshot whose log reset is not durable yet.
    pub(super) snapshot_index: Option<u64>,
    /// Whether a snapshot is being installed. The shard does not advance during the installation.
    pub installing: bool,
    /// Number of installed snapshots.
    pub snapshots_installed: u64,
    /// Waiting reads.
    pub reads: PendingReads,
    /// A configuration change that waits until the new voters have responded.
    pub pending_change: Option<PendingChange>,
    /// Whether the replica campaigns at every tick until it wins a pre-vote, or there is a leader. One attempt is not
    /// enough, because the other replicas of a new group may not exist yet. Later ones would discard slow votes.
    pub campaigns: bool,
    /// Nodes of replicas that are not in the applied configuration: replicas added by entries that are not applied yet, and removed
    /// ones. Lost at a restart.
    learned_nodes: VecDeque<(ReplicaId, NodeId)>,
    /// Whether the shard is in the owner's list of shards with work.
    pub dirty: bool,
    /// Whether the shard is in the owner's list of shards with held-back writes.
    pub is_blocked: bool,
    /// Since when each round has left committed entries for the next one.
    pub unfinished_since: Option<u64>,
    /// Set while a full disk refuses uncommitted entries.
    pub(super) refused: Option<RefusedEntries>,
    pub(super) follower_log: FollowerLog,
    pub(super) full_followers: FullFollowers,
    queue: VecDeque<WriteJob>,
    queued_bytes: usize,
    in_flight: VecDeque<InFlightEntry>,
    /// Whether the last proposed entry must be applied before the next one is built.
    has_barrier: bool,
    /// Bytes of small writes that may still precede the next large write, even without memory.
    passing_bytes: usize,
    lock_queue: lock_queue::LockQueue,
    lock_watch: lock_watch::LockWatch,
    /// The rules by which the next entry is applied.
    rules: Rules,
    /// The shard clock after the last applied entry, in Unix milliseconds; 0 until a write has needed the clock.
    pub(super) shard_clock: u64,
    pub(super) fetching: Fetching,
    /// State of the search for expired rows.
    pub(super) expiry: ExpiryState,
    /// The hold of a snapshot, and when marks are checked.
    pub(super) marks: marks::MarkState,
    /// When an etcd keyspace needs its next entry.
    etcd: etcd::EtcdTimer,
    /// Exists while the history of an etcd keyspace is freed for lack of disk space.
    history_release: Option<etcd::HistoryRelease>,
    /// Whether a backup or a reshard was reading the changed keys at the last entry.
    is_copied: bool,
    /// Whether any key is locked.
    has_locks: bool,
    /// Whether there were undelivered decisions after the last entry.
    has_decisions: bool,
    /// Maps the node's clock to log time, as (term, log time in milliseconds, node's clock in nanoseconds). Both times were taken at the
    /// same moment of that term.
    anchor: (u64, u64, u64),
    /// The last term in which this replica, as leader, started the recovery of undelivered decisions and of a reshard.
    recovery_term: u64,
    /// The state that was last published: term, leader, and whether an entry of the term is applied. `None` forces publishing.
    published: Option<(u64, Option<ReplicaId>, bool)>,
    /// Time until which the published lease need not be renewed.
    lease_fresh_until: u64,
}

impl Shard {
    /// Creates a shard without queued writes or waiting reads.
    pub fn new(replica_view: Arc<ReplicaView>, replica: Replica, meta: ReplicaMeta) -> Self {
        let (has_locks, has_decisions, rules, shard_clock) = {
            let shard_state = &replica_view.view.read().state;
            (!shard_state.locks.is_empty(), !shard_state.decisions.is_empty(), shard_state.rules, shard_state.clock_ms)
        };
        let etcd = etcd::EtcdTimer::of(&replica_view.view.read().state);
        Self {
            replica_view,
            etcd,
            replica,
            flushed: meta.state.index,
            unflushed_since: None,
            history_since: None,
            flushed_meta: meta.clone(),
            meta,
            lease: Lease::default(),
            unsynced_messages: VecDeque::new(),
            written: 0,
            urgent_write: 0,
            stalled_voters: Vec::new(),
            full_followers: FullFollowers::default(),
            waits_for: 0,
            snapshot_index: None,
            offer: None,
            installing: false,
            snapshots_installed: 0,
            reads: PendingReads::default(),
            pending_change: None,
            campaigns: false,
            learned_nodes: VecDeque::new(),
            dirty: true,
            is_blocked: false,
            unfinished_since: None,
            refused: None,
            follower_log: FollowerLog::default(),
            history_release: None,
            is_copied: false,
            queue: VecDeque::new(),
            queued_bytes: 0,
            in_flight: VecDeque::new(),
            has_barrier: false,
            passing_bytes: 0,
            lock_queue: lock_queue::LockQueue::default(),
            lock_watch: lock_watch::LockWatch::default(),
            rules,
            shard_clock,
            fetching: Fetching::default(),
            expiry: ExpiryState::default(),
            marks: marks::MarkState::default(),
            has_locks,
            has_decisions,
            anchor: (0, 0, 0),
            recovery_term: 0,
            published: None,
            lease_fresh_until: 0,
        }
    }

    /// Returns the node of a replica, if known.
    pub fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.meta.replica_nodes.iter().chain(&self.learned_nodes).find(|(id, _)| *id == replica).map(|(_, node)| *node)
    }

    /// Records the node of a replica that has sent a message. The sender may be a leader that was added by an entry which this replica has
    /// not applied yet. That leader must receive responses, or the entry could never be committed.
    pub fn learn_node(&mut self, replica: ReplicaId, node: NodeId) {
        if self.node_of(replica) == Some(node) || self.meta.replica_nodes.iter().any(|(id, _)| *id == replica) {
            return;
        }
        self.published = None;
        self.learned_nodes.retain(|(id, _)| *id != replica);
        if self.learned_nodes.len() >= LEARNED_NODES_MAX {
            self.learned_nodes.pop_front();
        }
        self.learned_nodes.push_back((replica, node));
    }

    /// Adds the shard to the owner's list of shards with work, unless it is listed already.
    pub fn mark_dirty(&mut self, number: u32, list: &mut Vec<u32>) {
        if !self.dirty {
            self.dirty = true;
            list.push(number);
        }
    }

    /// Advances the shard by one tick. `disconnected` lists the nodes to which the connection is lost. Returns whether the shard has work.
    pub fn tick(&mut self, tick: Tick, disconnected: &[NodeId], round: &mut Round) -> bool {
        let now = tick.now;
        let is_disconnected = !disconnected.is_empty()
            && self
                .replica
                .awaited_peer()
                .and_then(|id| self.node_of(id))
                .is_some_and(|node| disconnected.contains(&node));
        let leader = self.replica.leader();
        let ready = self.replica.tick(tick, is_disconnected, &mut round.direct) || self.replica.leader() != leader;
        self.send_direct(false, round);
        self.campaigns &= self.replica.leader().is_none() && !self.replica.is_candidate();
        if self.campaigns {
            self.replica.campaign(now);
        }
        let has_hold = self.check_marks(now, round);
        self.expire_copies(now);
        self.check_reset();
        // The log time of a term is taken from the applied entries, so all earlier ones must be applied.
        let timer = self.etcd;
        if timer.is_due(now, || self.replica_view.term().map(|_| self.log_time(now))) {
            let waiter = Waiter { deadline: self.etcd.pause(now), ..Waiter::none() };
            self.enqueue(WriteJob { kind: WriteKind::EtcdTick, head: Bytes::new(), tail: Bytes::new(), waiter });
        }
        let waits = self.is_busy();
        if waits {
            self.expire(now);
        }
        self.check_expiry(now)
            || has_hold
            || ready
            || self.campaigns
            || waits
            || self.replica.waiting_bytes() > 0
            || self.has_locks
            || !self.reads.is_empty()
            || self.pending_change.is_some()
            || self.history_release.is_some()
    }

    /// Returns the failure for requests that only the leader can serve.
    pub fn not_leader(&self) -> Failure {
        Failure::NotLeader {
            hint: self.replica.leader().filter(|id| *id != self.replica.id()).and_then(|id| self.node_of(id)),
        }
    }

    /// Advances the shard as far as possible without waiting: proposes, writes, sends and applies.
    ///
    /// # Errors
    /// [`ApplyError`]: the node must stop.
    pub fn advance(&mut self, tokens: &mut u64, round: &mut Round) -> Result<(), ApplyError> {
        if self.installing {
            return Ok(());
        }
        self.take_persisted(round);
        self.fetching.take_reads(&mut self.replica)?;
        self.end_term_after_failed_transfer(round.now);
        if !self.replica.leads() {
            self.reject_queue();
            self.history_release = None;
            self.expiry.is_due = false;
            if !self.reads.is_empty() {
                self.reads.fail(&self.not_leader());
            }
        }
        self.reads.request_round(&mut self.replica, tokens, round.now, distance::round_trip());
        self.advance_pending_change(round.now);
        if !round.may_propose || !round.has_memory {
            self.block_writes(round);
        }
        let applied_end = round.applied_bytes + round.applied_bytes_max;
        loop {
            let budget_bytes = u64::try_from(round.table_growth_max.saturating_sub(round.table_growth)).ok();
            self.grant_turns();
            if self.replica.leads() && !self.is_held(round.now) {
                self.release_history(round);
                self.read_expiries(round)?;
                if self.waits_for_reshard(round.now) || budget_bytes.is_none() {
                    self.block_writes(round);
                } else if round.may_propose {
                    self.propose(round);
                }
            }
            let output = self.replica.output(round.now, &mut round.messages, round.write, &mut round.records);
            let mut has_progress = output.is_some();
            if let Some(mut output) = output {
                if output.snapshot.is_some() {
                    round.installs.push((self.replica_view.shard.0, output));
                    return Ok(());
                }
                let reads = std::mem::take(&mut output.reads);
                self.write_out(output, round);
                self.reads.confirm(&reads);
            }
            if budget_bytes.is_none() && self.replica.has_unapplied_commits() {
                self.block(round);
            }
            let bytes_max = budget_bytes
                .min(applied_end.checked_sub(round.applied_bytes))
                .filter(|_| !self.fetching.waits_for_rows());
            let committed = bytes_max.map(|bytes| self.replica.take_committed(bytes)).transpose()?.unwrap_or_default();
            has_progress |= !committed.is_empty();
            self.apply(&committed, round)?;
            self.reads.applied(self.meta.state.index);
            if !has_progress {
                break;
            }
        }
        self.fetching.load_entries(self.replica_view.shard, &mut self.replica, &mut round.disk_jobs);
        let is_unfinished = round.applied_bytes > applied_end && self.replica.has_unapplied_commits();
        self.unfinished_since = (is_unfinished || self.fetching.is_outrun(&self.replica, self.meta.state.index))
            .then(|| self.unfinished_since.unwrap_or(round.now));
        round.unfinished_shards.extend(is_unfinished.then_some(self.replica_view.shard.0));
        self.wait_for_log(round);
        self.publish(round);
        self.watch_locks(round);
        self.advance_hold(round.now);
        #[cfg(debug_assertions)]
        self.check_invariants();
        Ok(())
    }

    /// Lets the owner advance the shard again soon, if it has writes that cannot be proposed now.
    fn block_writes(&mut self, round: &mut Round) {
        if !self.queue.is_empty() || self.expiry.is_due {
            self.block(round);
        }
    }

    fn block(&mut self, round: &mut Round) {
        if !std::mem::replace(&mut self.is_blocked, true) {
            round.blocked_shards.push(self.replica_view.shard.0);
        }
    }

    #[cfg(debug_assertions)]
    fn check_invariants(&self) {
        debug_assert!(!self.queue.is_empty() || self.queued_bytes == 0, "only queued writes are counted");
        debug_assert!(
            self.in_flight.iter().is_sorted_by(|a, b| a.entry.term == b.entry.term),
            "entries in flight have one term"
        );
        debug_assert!(self.meta.state.index <= self.replica.committed(), "only committed entries are applied");
    }

    /// Requests the resolution of transactions that have held locks for too long.
    fn watch_locks(&mut self, round: &mut Round) {
        if self.replica_view.term().is_none() || !self.has_locks {
            return self.lock_watch.clear();
        }
        if self.replica_view.begin_clearing_task() {
            round.recovery_tasks.push(RecoveryTask::ClearRows(self.replica_view.shard));
        }
        let resolve = |txn| round.recovery_tasks.push(RecoveryTask::ResolveLocks(self.replica_view.shard, txn));
        self.lock_watch.watch(&self.replica_view, !self.lock_queue.is_empty(), round.now, resolve);
    }

    /// Records that a follower has received a message that was sent at `stamp` in `term`. Ignores responses of other terms: they do not
    /// count for the lease, and recording them would clear the timestamps of the current term. Returns the time of the round trip if no
    /// other follower was faster, otherwise 0.
    pub fn acknowledged(&mut self, term: u64, from: ReplicaId, stamp: u64, now: u64) -> u64 {
        if stamp > now || term != self.replica.term() {
            return 0;
        }
        #[cfg(debug_assertions)]
        let stamp = faults::lease_stamp(stamp, now);
        if self.lease.acknowledged(term, from, stamp) { now.saturating_sub(stamp) } else { 0 }
    }

    /// Publishes the state that sessions read, if it may have changed.
    fn publish(&mut self, round: &mut Round) {
        let now = round.now;
        let leads = self.replica.leads();
        // Until an entry of this term is applied, writes that an earlier leader acknowledged may not be applied here.
        let is_current = self.meta.state.term == self.replica.term() && self.snapshot_index.is_none();
        let state = (self.replica.term(), self.replica.leader(), is_current);
        if self.published == Some(state) && (!leads || now < self.lease_fresh_until) {
            return;
        }
        self.published = Some(state);
        if !leads {
            self.full_followers = FullFollowers::default();
            self.replica_view.set_follower_bytes(None);
        }
        let until = if leads && is_current && !self.has_offered_leadership() {
            self.lease.until(self.replica.term(), self.replica.id(), &self.meta.state, now)
        } else {
            0
        };
        #[cfg(debug_assertions)]
        let until = faults::lease_end(until);
        self.lease_fresh_until = until.saturating_sub(LEASE_RENEWAL_MARGIN.as_nanos() as u64);
        self.replica_view.set_lease(until);
        self.replica_view.set_term(if leads && is_current { self.replica.term() } else { 0 });
        if leads && is_current && self.recovery_term != self.replica.term() {
            self.recovery_term = self.replica.term();
            tracing::debug!(shard = self.replica_view.shard.0, term = self.recovery_term, "leads the shard");
            let view = self.replica_view.view.read();
            let decisions = view.state.decisions.iter();
            round
                .recovery_tasks
                .extend(decisions.map(|(txn, decision)| RecoveryTask::SendDecision(*txn, decision.others.clone())));
            round.recovery_tasks.extend(
                view.state.reshard_target.is_some().then_some(RecoveryTask::ResumeReshard(self.replica_view.shard)),
            );
        }
        let leader = self.replica.leader().and_then(|id| self.node_of(id));
        self.replica_view.set_leader(leader);
        self.replica_view.set_active_member(self.replica.is_active_member());
    }

    /// Returns whether entries that were proposed here are in flight.
    pub fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns whether any write is queued, in flight or waiting for a lock.
    pub fn is_busy(&self) -> bool {
        !self.queue.is_empty() || !self.in_flight.is_empty() || !self.lock_queue.is_empty()
    }

    /// Queues a write, or responds with a failure.
    pub fn enqueue(&mut self, mut job: WriteJob) {
        if !self.replica.leads() || self.replica.is_transferring_leadership() {
            return job.waiter.failed(&self.not_leader());
        }
        if let Err(failure) = self.admit(&job) {
            return job.waiter.failed(&failure);
        }
        self.expiry.record_write(job.kind, &job.head, self.shard_clock);
        self.queue_in_turn(job);
    }

    /// Returns the log time in milliseconds. It never advances faster than the node's clock. Therefore a retried write may look too
    /// old and be refused, but is never taken for a new write after its outcome was evicted.
    fn log_time(&mut self, now: u64) -> u64 {
        if self.anchor.0 != self.replica.term() {
            self.anchor = (self.replica.term(), self.replica_view.view.read().state.log_time_ms, now);
        }
        let (_, time, started) = self.anchor;
        time + now.saturating_sub(started) / 1_000_000
    }

    /// Adds the replica's messages of the fast path to the round, with the data of its last entry if `with_entry`.
    fn send_direct(&self, with_entry: bool, round: &mut Round) {
        let data = with_entry.then(|| self.replica.last_data());
        for append in round.direct.drain(..) {
            if let Some(node) = self.node_of(append.to) {
                round.peer_batches.add(node, &append, data);
            }
        }
    }

    /// Returns whether the shard has undelivered decisions of batches over several shards, or holds locks for such batches.
    pub fn has_unfinished_txns(&self) -> bool {
        self.has_locks || self.has_decisions
    }

    /// Updates the fields that are derived from the shard state, after a snapshot has replaced it.
    pub fn refresh_from_state(&mut self, shard_state: &ShardState) {
        (self.rules, self.shard_clock) = (shard_state.rules, shard_state.clock_ms);
        self.replica_view.time.restart(self.shard_clock);
        self.expiry.restart_scan();
        self.fetching.discard_rows();
        self.etcd = etcd::EtcdTimer::of(shard_state);
        self.has_locks = !shard_state.locks.is_empty();
        self.has_decisions = !shard_state.decisions.is_empty();
        self.lock_watch = lock_watch::LockWatch::default();
        self.replica_view.unlocked.notify_waiters();
    }

    /// Applies committed entries and responds to the waiters for their writes. Stops at one that waits for its rows.
    fn apply(&mut self, entries: &[LogEntry], round: &mut Round) -> Result<(), ApplyError> {
        if entries.is_empty() {
            return Ok(());
        }
        #[cfg(debug_assertions)]
        let follows = entries[0].index == self.meta.state.index + 1 || faults::planted(faults::Bug::AppliedTwice);
        #[cfg(debug_assertions)]
        debug_assert!(follows, "entries are applied in order without gaps");
        let mut answers = std::mem::take(&mut round.results);
        let mut last = None;
        for (at, entry) in entries.iter().enumerate() {
            let later = &entries[at + 1..];
            let readiness = self.fetching.prepare_rows(
                entry,
                later,
                &self.replica_view,
                self.has_in_flight(),
                &mut round.disk_jobs,
            );
            if readiness == Readiness::Fetching {
                self.replica.put_back(&entries[at..]);
                break;
            }
            last = Some(entry);
            if self.unflushed_since.is_none() {
                self.unflushed_since = Some(round.applied_bytes);
                round.unflushed.push((self.replica_view.shard.0, round.applied_bytes));
            }
            #[cfg(debug_assertions)]
            faults::applied(self.replica_view.shard, self.replica.id(), entry.index, entry.term, &entry.data);
            let waiters = self.take_waiters(entry);
            if entry.kind == 0 {
                if !entry.data.is_empty() {
                    let origin = EntryOrigin { shard: self.replica_view.shard, term: entry.term };
                    let mut view = self.replica_view.view.write();
                    let before = view.active.bytes();
                    let expiring_before = view.active.expiring_puts();
                    view.history.begin(round.history);
                    std::mem::swap(&mut view.fetched, &mut self.fetching.rows);
                    let mut apply =
                        || machine::apply(&entry.data, origin, &mut view, waiters.as_ref().map(|_| &mut answers));
                    if readiness == Readiness::MayWait { disk_waits::permit(apply) } else { apply() }?;
                    std::mem::swap(&mut view.fetched, &mut self.fetching.rows);
                    self.expiry
                        .record_applied(entry.index, view.active.expiring_puts().saturating_sub(expiring_before));
                    round.history = view.history.end();
                    self.history_since = view.history.oldest();
                    round.table_growth += view.active.bytes() as isize - before as isize;
                    round.own_growth += waiters.as_ref().map_or(0, |_| view.active.bytes().saturating_sub(before));
                    round.applied_bytes += entry.data.len() as u64;
                    view.applied = EntryId { index: entry.index, term: entry.term };
                    self.meta.revision = view.revision;
                    self.is_copied = view.changed_keys.get_mut().is_some();
                    let had_txns = self.has_locks || self.has_decisions;
                    self.has_locks = !view.state.locks.is_empty();
                    self.has_decisions = !view.state.decisions.is_empty();
                    (self.rules, self.shard_clock) = (view.state.rules, view.state.clock_ms);
                    self.replica_view.time.record_applied(self.shard_clock);
                    if let Some(change) = view.clock_change.take() {
                        self.follow_clock_change(change, entry.term);
                    }
                    self.etcd = etcd::EtcdTimer::of(&view.state);
                    let opened = view.opened_keyspace.take();
                    self.replica_view.set_serving_state(&view.state, opened.unwrap_or(self.meta.keyspace));
                    drop(view);
                    if let Some(keyspace) = opened {
                        self.meta.keyspace = keyspace;
                        self.anchor = (0, 0, 0); // the log time has advanced to the source shards' log time
                        round.opened_shards.push(self.replica_view.shard.0);
                    }
                    if had_txns {
                        self.replica_view.unlocked.notify_waiters();
                    }
                }
            } else {
                self.configure(entry)?;
            }
            for (mut waiter, answer) in waiters.into_iter().flatten().zip(answers.drain(..)) {
                match answer {
                    Ok(done) => {
                        match done {
                            Done::Prepare(..) => crash_at(Step::PrepareDone),
                            Done::Finish(_) => crash_at(Step::FinishDone),
                            _ => {}
                        }
                        waiter.answer(Ok(done));
                    }
                    Err(NotDone::Failure(failure)) => waiter.answer(Err(failure)),
                    Err(NotDone::Locked(locked)) => {
                        let machine::Locked { kind, head, tail, .. } = *locked;
                        self.wait_for_locks(WriteJob { kind, head, tail, waiter });
                    }
                }
            }
            self.lock_queue.has_changed = true;
            self.fetching.record_applied(entry.index);
        }
        round.results = answers;
        let Some(last) = last else { return Ok(()) };
        self.replica_view.notify_changes();
        if last.kind != 0 || last.data.is_empty() {
            self.replica_view.view.write().applied = EntryId { index: last.index, term: last.term };
        }
        (self.meta.state.index, self.meta.state.term) = (last.index, last.term);
        self.replica.applied_to(last.index);
        Ok(())
    }
}

/// Errors of applying an entry. The node must stop.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The entry's data is invalid.
    #[error(transparent)]
    Entry(#[from] BadEntry),
    /// The entry cannot be read, or its configuration change is invalid.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// Rows cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
}

#[cfg(test)]
mod tests;
