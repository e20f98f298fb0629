//! A replica of a shard: a wrapper around raft-rs with our own types. Pure, except that it reads old entries from the log.
//!
//! Only this directory uses the crate `raft`. A replica receives events and the time, and returns what must be written, sent and
//! applied; [`crate::owner`] does that. Messages that must not be sent before a write is durable are in [`Output::after_write`].
//! The owner numbers its writes to the log, which become durable in that order.
//!
//! Entries for followers that are up to date bypass raft-rs: see [`fast_path`], and [`Replica::set_raft_only`], which disables
//! that. All other messages come from raft-rs.

pub mod change;
mod convert;
mod elections;
mod fast_path;
mod flow_control;
pub mod lease;
mod loading;
mod sending;
mod storage;
#[cfg(test)]
mod tests;
mod validate;

use crate::log::records::RecordBatch;
use crate::log::recover::{NUMBER_MAX, Recovered};
use crate::log::terms::EntryTerms;
use crate::log::{Entries, EntryId, HardState, Log, LogEntry, LogError, ShardWrite};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use change::ChangeTracker;
pub use convert::{is_member, is_valid};
pub use elections::{ELECTION_STEP, Tick};
use elections::{ElectionPause, LostLeader, Promise};
pub use flow_control::DropReason;
pub use loading::LoadedEntries;
use raft::eraftpb::MessageType;
use raft::{CAMPAIGN_TRANSFER, Config, RawNode, ReadOnlyOption, SnapshotStatus, StateRole};
use shkv_proto::append_entries::Append;
use shkv_proto::limits::APPEND_BYTES_MAX;
use shkv_proto::message::{RaftMessage, SnapshotHead};
use shkv_proto::{ReplicaId, ShardId};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use storage::ReplicaLog;

/// Interval of Raft's logical clock.
pub const TICK: Duration = Duration::from_millis(50);
/// Ticks between heartbeats of a leader. Heartbeats are most of the cost of an idle shard. With this value an idle leader nearly always has
/// a lease.
const HEARTBEAT_TICKS: usize = 3;
/// Minimum ticks without a leader after which a follower campaigns; the maximum is twice as many.
const ELECTION_TICKS: usize = 12;
/// [`ELECTION_TICKS`] as time. A leadership transfer is aborted after this time.
pub const ELECTION_TIME: Duration = Duration::from_millis(TICK.as_millis() as u64 * ELECTION_TICKS as u64);
/// Duration of a leader's lease, counted from when it sent a heartbeat that a quorum has received. No other leader is elected in this time,
/// so it is most of the time of a failover.
pub const LEASE: Duration = Duration::from_millis(180);
/// Maximum number of append messages in flight to one follower.
const INFLIGHT_MESSAGES: usize = 64;
/// Maximum bytes of committed entries that are applied at once.
const COMMITTED_BYTES_MAX: u64 = 4 << 20;
/// Number of entries by which the commit index may advance before it is written to the log again. With a recent commit index a restarted
/// replica applies its entries without waiting for a leader.
const COMMIT_AHEAD_MAX: u64 = 64;

/// Upper bound of terms, indexes and revisions that are accepted from a peer. Real counters never reach it. A counter that starts at it can
/// still grow without an overflow, and without the log rejecting the number as damage.
pub const COUNTER_MAX: u64 = NUMBER_MAX / 2;
/// Message kinds as defined in `proto.md`.
const APPEND: u8 = 3;
const APPEND_RESPONSE: u8 = 4;
const SNAPSHOT: u8 = 7;
const HEARTBEAT: u8 = 8;
const PRE_VOTE_RESPONSE: u8 = 18;
/// The kind of a follower's response to a heartbeat.
pub const HEARTBEAT_RESPONSE: u8 = 9;

/// A Raft message to be sent.
#[derive(Debug)]
pub struct Outgoing {
    /// The message.
    pub head: RaftMessage,
    /// The data of its entries.
    pub data: Vec<Bytes>,
}

/// The work that a replica requests, comparable to `Ready` in raft-rs. The fields state any required order.
#[derive(Debug, Default)]
pub struct Output {
    /// Whether records were added that must be written to the log.
    pub writes: bool,
    /// Whether the records include a new term, a vote, or the commit index of a configuration change. Responses to heartbeats depend only on
    /// such records, and on snapshots.
    pub is_urgent: bool,
    /// Messages to send when this output and all earlier ones are durable: a vote that is lost in a crash could elect two leaders.
    pub after_write: Vec<Outgoing>,
    /// An acknowledgement of the fast path, to be sent under the same condition as `after_write`.
    pub answer: Option<Append>,
    /// A snapshot to install before anything else is done for this shard.
    pub snapshot: Option<Box<NewSnapshot>>,
    /// Confirmed read-index requests: their token, and the index that must be applied before the read.
    pub reads: Vec<(u64, u64)>,
}

/// A snapshot that replaces the rows and the log.
#[derive(Debug)]
pub struct NewSnapshot {
    /// Index, term and configuration of the snapshot.
    pub head: SnapshotHead,
    /// To be written to the log after the rows are installed, and then passed to [`Replica::written`].
    pub write: ShardWrite,
}

/// A replica of a shard.
///
/// # Invariants
/// * Entries are applied once and in order: `delivered` counts them, and never exceeds the commit index.
/// * `pending_writes` is sorted by the number of the write.
/// * While the fast path appends entries, raft-rs has no unstable entries and no snapshot, and the last entry has the current term.
/// * `broadcast_index` never exceeds the commit index.
/// * No message is sent in a term above `durable_term`. Pre-votes name a future term, but do not start it.
pub struct Replica {
    shard: ShardId,
    id: ReplicaId,
    raft: RawNode<ReplicaLog>,
    /// The last hard state that was added to a write to the log.
    hard_state: HardState,
    /// The term that the replica would have after a crash.
    durable_term: u64,
    /// The first entry of the fast path that was not added to a write to the log yet.
    first_unwritten: Option<u64>,
    /// Writes to the log that are not durable yet.
    pending_writes: VecDeque<PendingWrite>,
    /// The last entry that was returned to be applied.
    delivered: u64,
    /// Bytes of entries appended on the fast path since entries were last returned to be applied.
    waiting_bytes: usize,
    /// The current leader's term, and the newest timestamp received from it.
    leader_stamp: (u64, u64),
    /// The last acknowledgement that was sent.
    acknowledged: SentAck,
    /// Whether a leader has contacted the replica since the process started.
    heard_leader: bool,
    /// When the replica may vote for another leader.
    promise: Promise,
    lost_leader: Option<LostLeader>,
    election_pause: ElectionPause,
    conf_changes: ChangeTracker,
    /// The highest commit index that the leader has sent to all followers.
    broadcast_index: u64,
    /// Whether the fast path is disabled.
    raft_only: bool,
}

/// A write to the log, and what is durable after it.
#[derive(Clone, Copy, Debug)]
struct PendingWrite {
    write: u64,
    /// The replica's term.
    term: u64,
    /// The last entry in it.
    last: Option<EntryId>,
    /// The index of a snapshot in it.
    snapshot: Option<u64>,
}

/// An acknowledgement: the log has the leader's entries up to `index`, and the replica knows that those up to `commit` are committed.
#[derive(Clone, Copy, Debug, Default)]
struct SentAck {
    leader: u64,
    term: u64,
    index: u64,
    commit: u64,
    at: u64,
}

/// A replica's log and stored state are inconsistent in a way that no crash explains.
#[derive(Debug, thiserror::Error)]
#[error("shard {shard}: {text}")]
pub struct ReplicaError {
    shard: ShardId,
    text: String,
}

impl Replica {
    /// Opens a replica from its state in the log and in redb.
    ///
    /// # Errors
    /// [`ReplicaError`] if entries between redb's state and the start of the log are missing.
    pub fn open(
        shard: ShardId,
        id: ReplicaId,
        log: &Arc<Log>,
        recovered: Recovered,
        flushed: SnapshotHead,
    ) -> Result<Self, ReplicaError> {
        let fail = |text: String| ReplicaError { shard, text };
        let Recovered { mut hard_state, mut base, mut terms } = recovered;
        let voted_before = hard_state.term > 0;
        let applied = EntryId { index: flushed.index, term: flushed.term };
        if base.index > applied.index {
            return Err(fail(format!(
                "its rows end at entry {}, but its log starts after entry {}",
                applied.index, base.index
            )));
        }
        let at = (applied.index - base.index) as usize;
        let local_term = if at == 0 { Some(base.term) } else { terms.get(at - 1).copied() };
        if local_term != Some(applied.term) {
            // The process stopped after a snapshot was installed, before the log was reset.
            let reset = ShardWrite { shard: shard.0, reset: Some(applied), ..ShardWrite::default() };
            log.append(&[reset]).map_err(|error| fail(error.to_string()))?;
            base = applied;
            terms.clear();
        }
        let last = base.index + terms.len() as u64;
        // The commit index is not synced, so redb may be ahead of it. After a torn write the log may end before it.
        hard_state.commit = hard_state.commit.max(applied.index).min(last);
        hard_state.term = hard_state.term.max(applied.term).max(terms.last().copied().unwrap_or(0));
        #[cfg(debug_assertions)]
        let applied = match () {
            () if planted(Bug::AppliedTwice) => base,
            () => applied,
        };
        let config = Config {
            id: id.0,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            applied: applied.index,
            max_size_per_msg: APPEND_BYTES_MAX as u64,
            max_inflight_msgs: INFLIGHT_MESSAGES,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            ..Config::default()
        };
        let conf_changes = ChangeTracker::new(hard_state.commit, last);
        let mut entry_terms = EntryTerms::after(base);
        terms.into_iter().for_each(|term| entry_terms.push(term));
        let storage = ReplicaLog::new(shard, log.clone(), hard_state, entry_terms, flushed);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raft = RawNode::new(&config, storage, &logger).map_err(|error| fail(error.to_string()))?;
        let hard_state = HardState { term: raft.raft.term, vote: raft.raft.vote, commit: raft.raft.raft_log.committed };
        #[cfg(debug_assertions)]
        let voted_before = voted_before && !planted(Bug::VoteForgotten) && !planted(Bug::VoteAtOnce);
        Ok(Self {
            shard,
            id,
            raft,
            hard_state,
            durable_term: hard_state.term,
            first_unwritten: None,
            pending_writes: VecDeque::new(),
            delivered: applied.index,
            waiting_bytes: 0,
            leader_stamp: (0, 0),
            acknowledged: SentAck::default(),
            heard_leader: false,
            promise: Promise::at_start(voted_before),
            lost_leader: None,
            election_pause: ElectionPause::default(),
            conf_changes,
            broadcast_index: 0,
            raft_only: false,
        })
    }

    /// Returns the replica's id.
    #[must_use]
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// Returns whether the replica is the leader.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    /// Returns whether the replica is transferring its leadership. The new leader does not wait until the lease expires.
    #[must_use]
    pub fn is_transferring_leadership(&self) -> bool {
        self.raft.raft.lead_transferee.is_some()
    }

    /// Returns the current leader, if known. `None` while the leader is disconnected or silent, because it has probably failed.
    #[must_use]
    pub fn leader(&self) -> Option<ReplicaId> {
        Some(self.raft.raft.leader_id)
            .filter(|id| *id != 0 && self.lost_leader.is_none_or(|lost| lost.id != *id))
            .map(ReplicaId)
    }

    /// Returns the current leader, or the last one if it is disconnected or silent.
    #[must_use]
    pub fn last_leader(&self) -> Option<ReplicaId> {
        self.leader().or_else(|| self.lost_leader.map(|lost| ReplicaId(lost.id)))
    }

    /// Returns the current term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.raft.raft.term
    }

    /// Returns the commit index.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.raft.raft.raft_log.committed
    }

    /// Returns the first and the last index in the log.
    #[must_use]
    pub fn log_bounds(&self) -> (u64, u64) {
        (self.raft.store().first(), self.raft.raft.raft_log.last_index())
    }

    /// Lets followers learn the commit index with the next entry or at the next tick. Sending it immediately would nearly double
    /// the messages of a write without any benefit, except during a configuration change.
    fn defer_commit_broadcast(&mut self) {
        if self.leads() {
            let is_deferred = self.is_last_change_durable();
            self.raft.raft.skip_bcast_commit(is_deferred);
        }
    }

    /// Processes a message from a peer. `now` must not be earlier than its arrival, because a follower's promise starts then. For a
    /// follower's response to this leader, returns the follower and the timestamp that it echoes.
    pub fn step(&mut self, wire: &RaftMessage, data: Vec<Bytes>, now: u64) -> Option<(ReplicaId, u64)> {
        let message = convert::from_wire(wire, data)?;
        let kind = message.get_msg_type();
        let is_vote = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        let is_transfer = message.context == CAMPAIGN_TRANSFER && self.heard_leader;
        if is_vote && message.from == self.raft.raft.leader_id && message.term > self.term() {
            self.note_lost_leader(message.from); // it has stepped down, for example for a transfer that has failed
        }
        if is_vote && !is_transfer && !self.may_vote(now) {
            return None;
        }
        if kind == MessageType::MsgTimeoutNow && self.awaits_snapshot() {
            return None; // the leader transfers its leadership to another replica, or continues
        }
        let (term, from, was_leader) = (message.term, message.from, self.leads());
        self.defer_commit_broadcast();
        if let Err(error) = self.step_with_flow_control(message) {
            tracing::debug!(shard = self.shard.0, "raft-rs rejected a message: {error}");
            return None;
        }
        if was_leader && !self.leads() && self.leader().is_none() && !is_vote {
            // The peer may have started an election that nobody has noticed, because its process ended.
            self.note_lost_leader(from);
        }
        if term != self.term() {
            return None;
        }
        match kind {
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
                if self.raft.raft.leader_id == from =>
            {
                self.record_leader_contact(term, wire.stamp, now);
                None
            }
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse if self.leads() => {
                Some((wire.from, wire.stamp))
            }
            _ => None,
        }
    }

    /// Records a message from the current leader.
    fn record_leader_contact(&mut self, term: u64, stamp: u64, now: u64) {
        let newest = if self.leader_stamp.0 == term { self.leader_stamp.1 } else { 0 };
        self.leader_stamp = (term, newest.max(stamp));
        self.heard_leader = true;
        self.promise.renew(self.raft.raft.leader_id, now);
        self.lost_leader = None;
    }

    /// Requests the index that must be applied before a read that starts now. Raft may drop the request silently, so it must be repeated.
    pub fn read_index(&mut self, token: u64) {
        self.raft.read_index(token.to_le_bytes().to_vec());
    }

    /// Sends a heartbeat to all followers, if the replica leads.
    pub fn ping(&mut self) {
        self.raft.ping();
    }

    /// Returns whether the replica is certainly a voter of its group: it leads, or a leader has contacted it since the process
    /// started. Otherwise it may have been removed while the process did not run.
    #[must_use]
    pub fn is_active_member(&self) -> bool {
        self.raft.raft.promotable() && (self.leads() || self.heard_leader)
    }

    /// Transfers the leadership to another replica, if this one leads.
    pub fn transfer_to(&mut self, to: ReplicaId) {
        self.raft.transfer_leader(to.0);
    }

    /// Returns whether a follower needs a newer snapshot than redb has, and resets the request.
    pub fn wants_flush(&self) -> bool {
        self.raft.store().flush_wanted.take()
    }

    /// Reports whether sending a snapshot succeeded.
    pub fn snapshot_sent(&mut self, peer: ReplicaId, ok: bool) {
        let status = if ok { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raft.report_snapshot(peer.0, status);
    }

    /// Returns whether any committed entries, durable or not, were not yet returned to be applied.
    #[must_use]
    pub fn has_unapplied_commits(&self) -> bool {
        self.committed() > self.delivered
    }

    /// Returns whether [`Replica::output`] or [`Replica::take_committed`] has a result.
    #[must_use]
    pub fn has_ready(&self) -> bool {
        let log = &self.raft.raft.raft_log;
        log.committed.min(log.persisted) > self.delivered || self.has_output()
    }

    fn has_output(&self) -> bool {
        let raft = &self.raft.raft;
        let unstable = &raft.raft_log.unstable;
        self.first_unwritten.is_some()
            || !raft.msgs.is_empty()
            || !unstable.entries.is_empty()
            || unstable.snapshot.is_some()
            || !raft.read_states.is_empty()
            || (raft.term, raft.vote) != (self.hard_state.term, self.hard_state.vote)
            || self.conf_changes.needs_sync(raft.raft_log.committed)
    }

    /// Returns the next work, if any. Messages that can be sent immediately are added to `messages`: a leader whose term is
    /// durable may send while it writes. Records are added to `records`, which belong to the log write number `write`.
    /// `now` is the timestamp of a leader's messages.
    pub fn output(
        &mut self,
        now: u64,
        messages: &mut Vec<Outgoing>,
        write: u64,
        records: &mut RecordBatch,
    ) -> Option<Output> {
        if !self.has_output() {
            return None;
        }
        let mut output = Output::default();
        let sent = std::mem::take(&mut self.raft.raft.msgs);
        if !sent.is_empty() {
            self.outgoing(sent, now, if self.may_send_before_write() { messages } else { &mut output.after_write });
        }
        let states = std::mem::take(&mut self.raft.raft.read_states);
        if !states.is_empty() {
            let token = |context: &[u8]| Some(u64::from_le_bytes(context.try_into().ok()?));
            output.reads = states.iter().filter_map(|state| Some((token(&state.request_ctx)?, state.index))).collect();
        }
        if let Some(head) = self.take_snapshot() {
            output.snapshot = Some(self.replace_log(head));
            return Some(output);
        }
        let mut last = self.write_fast_path_entries(records);
        output.answer = last.and_then(|last| self.answer(last, now));
        if !self.raft.raft.raft_log.unstable.entries.is_empty() {
            let entries = self.take_unstable_entries();
            entries.iter().for_each(|entry| records.push_entry(self.shard.0, entry));
            last = entries.last().map(|entry| EntryId { index: entry.index, term: entry.term });
        }
        let raft = &self.raft.raft;
        let hard_state = HardState { term: raft.term, vote: raft.vote, commit: raft.raft_log.committed };
        let is_urgent = (hard_state.term, hard_state.vote) != (self.hard_state.term, self.hard_state.vote)
            || self.conf_changes.needs_sync(hard_state.commit);
        let is_behind = last.is_some() && hard_state.commit > self.hard_state.commit + COMMIT_AHEAD_MAX;
        if is_urgent || is_behind {
            self.hard_state = hard_state;
            self.conf_changes.written(write, hard_state.commit);
            #[cfg(debug_assertions)]
            if planted(Bug::VoteForgotten) && last.is_none() {
                return Some(output);
            }
            records.push_hard_state(self.shard.0, hard_state);
        }
        (output.writes, output.is_urgent) = (is_urgent || last.is_some(), is_urgent);
        if output.writes {
            debug_assert!(
                self.pending_writes.back().is_none_or(|last| last.write <= write),
                "log writes are numbered in order"
            );
            self.pending_writes.push_back(PendingWrite { write, term: self.hard_state.term, last, snapshot: None });
        }
        Some(output)
    }

    /// Returns the snapshot to install, if any, and resets the log to it.
    fn take_snapshot(&mut self) -> Option<SnapshotHead> {
        let log = &mut self.raft.raft.raft_log;
        let metadata = log.unstable_snapshot().as_ref()?.get_metadata();
        let head = convert::snapshot_head(metadata.index, metadata.term, metadata.get_conf_state());
        log.stable_snap(head.index);
        log.mut_store().reset(head.clone());
        debug_assert!(self.delivered <= head.index, "a snapshot is not older than the applied entries");
        self.delivered = head.index;
        self.first_unwritten = None; // the snapshot replaces these entries
        Some(head)
    }

    /// Returns the snapshot with the write that resets the log.
    fn replace_log(&mut self, head: SnapshotHead) -> Box<NewSnapshot> {
        let entries = self.take_unstable_entries();
        let raft = &self.raft.raft;
        self.hard_state = HardState { term: raft.term, vote: raft.vote, commit: raft.raft_log.committed };
        let reset = Some(EntryId { index: head.index, term: head.term });
        let write = ShardWrite { shard: self.shard.0, reset, entries, hard_state: Some(self.hard_state) };
        Box::new(NewSnapshot { head, write })
    }

    /// Records that the write of a snapshot was added to the log write number `write`.
    pub fn written(&mut self, write: u64, shard_write: &ShardWrite) {
        let last = shard_write.entries.last().map(|entry| EntryId { index: entry.index, term: entry.term });
        let snapshot = shard_write.reset.map(|base| base.index);
        self.pending_writes.push_back(PendingWrite { write, term: self.hard_state.term, last, snapshot });
        self.conf_changes.written(write, self.hard_state.commit);
    }

    /// Adds the entries of the fast path to `records`. Returns the last one.
    fn write_fast_path_entries(&mut self, records: &mut RecordBatch) -> Option<EntryId> {
        let log = &self.raft.raft.raft_log;
        let mut last = None;
        // Entries that raft-rs has overwritten since are not written.
        for entry in log.store.recent(self.first_unwritten.take()?, log.unstable.offset) {
            records.push_entry(self.shard.0, entry);
            last = Some(EntryId { index: entry.index, term: entry.term });
        }
        last
    }

    /// Returns the entries that raft-rs wants written, and makes them readable from the storage.
    fn take_unstable_entries(&mut self) -> Entries {
        let log = &mut self.raft.raft.raft_log;
        let entries: Entries = log.unstable.entries.iter().map(convert::log_entry).collect();
        if let Some(last) = entries.last() {
            self.conf_changes.appended(&entries);
            entries.iter().for_each(|entry| log.store.append(entry.clone()));
            log.stable_entries(last.index, last.term);
        }
        entries
    }

    /// Returns the bytes of entries appended on the fast path since entries were last returned to be applied.
    #[must_use]
    pub fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Iterates over the entries in memory that [`Replica::take_committed`] returns next.
    pub fn next_committed(&self) -> impl Iterator<Item = &LogEntry> {
        let log = &self.raft.raft.raft_log;
        log.store.recent(self.delivered + 1, log.committed + 1)
    }

    /// Returns entries to apply: committed, durable on this replica, and not returned before. Only a single
    /// entry exceeds `bytes_max`.
    ///
    /// # Errors
    /// [`ReplicaError`] if they cannot be read.
    pub fn take_committed(&mut self, bytes_max: u64) -> Result<Entries, ReplicaError> {
        let log = &mut self.raft.raft.raft_log;
        let last = log.committed.min(log.persisted);
        if last <= self.delivered || log.unstable.snapshot.is_some() {
            return Ok(Entries::new());
        }
        let entries =
            log.store.take(self.delivered + 1, last + 1, bytes_max.min(COMMITTED_BYTES_MAX)).map_err(|error| {
                let text = match error {
                    LogError::Corrupt(text) => format!("{text}; the next start checks the whole log for damage"),
                    LogError::NoSpace(_) | LogError::Io { .. } | LogError::Newer(_) | LogError::Compacted => {
                        error.to_string()
                    }
                };
                ReplicaError { shard: self.shard, text }
            })?;
        debug_assert!(
            entries.first().is_none_or(|first| first.index == self.delivered + 1),
            "entries are applied in order without gaps"
        );
        self.delivered = entries.last().map_or(self.delivered, |entry| entry.index);
        debug_assert!(self.delivered <= last, "only committed and durable entries are applied");
        self.waiting_bytes = 0;
        Ok(entries)
    }

    /// Returns whether the replica can make progress when its pending writes are durable.
    #[must_use]
    pub fn waits_for_log(&self) -> bool {
        let log = &self.raft.raft.raft_log;
        !self.pending_writes.is_empty() && (self.leads() || log.committed > log.persisted)
    }

    /// Returns whether a quorum has stored entries that are not durable here, because this node's disk is slower than the others.
    #[must_use]
    pub fn is_outpaced(&self) -> bool {
        !self.pending_writes.is_empty() && self.committed() > self.raft.raft.raft_log.persisted
    }

    /// Records that all log writes up to number `write` are durable.
    pub fn persisted(&mut self, write: u64) {
        if self.pending_writes.front().is_none_or(|first| first.write > write) {
            return;
        }
        let (mut last, mut snapshot) = (None, None);
        while let Some(first) = self.pending_writes.front().filter(|first| first.write <= write) {
            if first.snapshot.is_some() {
                (last, snapshot) = (None, first.snapshot);
            }
            last = first.last.or(last);
            self.durable_term = first.term;
            self.pending_writes.pop_front();
        }
        self.conf_changes.persisted(write);
        self.defer_commit_broadcast();
        if let Some(index) = snapshot {
            self.raft.raft.on_persist_snap(index);
        }
        if let Some(EntryId { index, term }) = last {
            self.raft.raft.on_persist_entries(index, term);
        }
    }

    /// Records that all entries up to `index` are applied and durable in the log.
    pub fn applied_to(&mut self, index: u64) {
        let last = self.raft.raft.raft_log.last_index();
        self.raft.advance_apply_to(index);
        if self.raft.raft.raft_log.last_index() > last {
            self.raft.raft.bcast_append(); // sends the end of a joint configuration without waiting for a heartbeat
        }
    }

    /// Records the state that redb has, which is offered to followers as a snapshot.
    pub fn flushed(&mut self, state: SnapshotHead) {
        self.raft.mut_store().flushed = state;
    }

    /// Records that the log has removed the entries up to `index`.
    pub fn log_compacted(&mut self, index: u64) {
        self.raft.mut_store().drop_to(index);
    }
}
