//! The fast path: entries for followers that are up to date bypass raft-rs, because these entries make up most of the messages between
//! replicas.
//!
//! An entry takes the fast path if it comes from the current leader, directly follows the last entry in the log, and both entries have the
//! current term. The effect is the same as in raft-rs. A follower acknowledges the entry when it is durable. If no new entry carries the
//! commit index, the leader sends the index in a message without data.
//!
//! Everything else is left to raft-rs. If a message of the fast path is lost, the leader detects with the next heartbeat that the follower
//! lacks entries.

use super::{INFLIGHT_MESSAGES, Replica, SentAck, convert};
use crate::log::{EntryId, LogEntry};
use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{INVALID_ID, INVALID_INDEX, Progress, ProgressState, StateRole};
use shkv_proto::ReplicaId;
use shkv_proto::append_entries::Append;
use shkv_proto::message::RaftMessage;
use smallvec::SmallVec;

/// Maximum size of an entry on the fast path, in bytes. It is limited because the entry is copied for each follower.
const FAST_PATH_BYTES_MAX: usize = 64 << 10;

/// Returns whether a follower can receive entry `next`: it has all earlier entries, or will have them with the messages in flight.
fn is_caught_up(progress: &Progress, next: u64) -> bool {
    progress.state == ProgressState::Replicate
        && progress.next_idx == next
        && progress.pending_request_snapshot == INVALID_INDEX
        && !progress.is_paused()
}

impl Replica {
    /// Disables or enables the fast path. Replicas of one group may have different settings.
    pub fn set_raft_only(&mut self, raft_only: bool) {
        self.raft_only = raft_only;
    }

    /// Returns whether the fast path can be used: the last entry has the current term, raft-rs has nothing left to write, and no
    /// configuration change is in progress. A leader's messages of the fast path never wait for its log.
    fn is_fast_path_usable(&self) -> bool {
        let log = &self.raft.raft.raft_log;
        !self.raft_only
            && log.unstable.entries.is_empty()
            && log.unstable.snapshot.is_none()
            && log.store.last().term == self.term()
            && self.conf_changes.is_idle()
            && (!self.leads() || self.may_send_before_write())
    }

    /// Appends an entry without raft-rs. Returns its index.
    fn push(&mut self, term: u64, data: Bytes) -> u64 {
        let log = &mut self.raft.raft.raft_log;
        let index = log.unstable.offset;
        debug_assert!(
            log.unstable.entries.is_empty() && log.unstable.snapshot.is_none(),
            "raft-rs has nothing left to write"
        );
        debug_assert_eq!(
            log.store.last(),
            EntryId { index: index - 1, term },
            "the entry follows one of the same term"
        );
        self.waiting_bytes += data.len();
        log.store.append(LogEntry { index, term, kind: 0, data });
        log.unstable.offset = index + 1;
        self.first_unwritten.get_or_insert(index);
        index
    }

    /// Proposes an entry and returns its id; `None` if the entry was rejected and will never be committed. Messages for followers on the
    /// fast path are added to `direct`. The caller sends each with the entry's data, which [`Replica::last_data`] returns.
    pub fn propose(&mut self, data: Bytes, now: u64, direct: &mut Vec<Append>) -> Option<EntryId> {
        if !self.leads() {
            return None;
        }
        let term = self.term();
        if self.is_transferring_leadership() || !self.is_fast_path_usable() || data.len() > FAST_PATH_BYTES_MAX {
            let mut message = Message { from: self.id.0, ..Message::default() };
            message.set_msg_type(MessageType::MsgPropose);
            message.set_entries(vec![Entry { data, ..Entry::default() }].into());
            self.raft.raft.step(message).ok()?;
            return Some(EntryId { index: self.raft.raft.raft_log.last_index(), term });
        }
        let index = self.push(term, data);
        let commit = self.committed();
        let (shard, from) = (self.shard, self.id);
        let mut others: SmallVec<u64, 4> = SmallVec::new();
        for (id, progress) in self.raft.raft.mut_prs().iter_mut().filter(|(id, _)| **id != from.0) {
            if is_caught_up(progress, index) && index <= progress.matched + INFLIGHT_MESSAGES as u64 {
                progress.optimistic_update(index);
                direct.push(Append { shard, to: ReplicaId(*id), from, term, index, commit, stamp: now });
            } else {
                others.push(*id);
            }
        }
        self.broadcast_index = self.broadcast_index.max(commit);
        others.into_iter().for_each(|id| self.raft.raft.send_append(id));
        Some(EntryId { index, term })
    }

    /// Sends the commit index to followers without requesting a response, because the messages that raft-rs uses for this are expensive
    /// with many shards. Followers that are not up to date receive the commit index with the entries that they lack.
    pub(super) fn broadcast_commit(&mut self, now: u64, direct: &mut Vec<Append>) {
        let (shard, from, term, commit) = (self.shard, self.id, self.term(), self.committed());
        debug_assert!(self.broadcast_index <= commit, "the commit index never decreases");
        self.broadcast_index = commit;
        if !self.is_fast_path_usable() || !self.is_last_change_durable() {
            return self.raft.raft.bcast_append(); // responses may be needed to complete a configuration change
        }
        let index = self.raft.raft.raft_log.unstable.offset - 1;
        let others =
            self.raft.raft.prs().iter().filter(|(id, progress)| **id != from.0 && is_caught_up(progress, index + 1));
        direct.extend(others.map(|(id, _)| Append {
            shard,
            to: ReplicaId(*id),
            from,
            term,
            index,
            commit,
            stamp: now,
        }));
    }

    /// Returns the data of the last proposed entry.
    #[must_use]
    pub fn last_data(&self) -> &[u8] {
        self.raft.raft.raft_log.store.last_data()
    }

    /// Processes a message of the fast path. With data it is an entry; without data it is a follower's acknowledgement or the leader's
    /// commit index. Returns a message for [`Replica::step`] if raft-rs must process it.
    pub fn receive_append(
        &mut self,
        append: &Append,
        data: Option<Bytes>,
        now: u64,
    ) -> Option<(RaftMessage, Vec<Bytes>)> {
        if append.from.0 == INVALID_ID || append.term == 0 {
            return None; // a new replica has leader 0 and term 0, and would accept this invalid message
        }
        let data = match data {
            Some(data) if self.is_next(append) => {
                self.append(append, data, now);
                return None;
            }
            None if !self.leads() || append.term != self.term() => {
                self.advance_commit(append);
                return None;
            }
            None if self.receive_ack(append) => return None,
            data => data,
        };
        Some((convert::to_raft_message(append, data.as_ref().map(Bytes::len)), data.into_iter().collect()))
    }

    /// Returns whether an entry directly follows the last one and comes from the current leader.
    fn is_next(&self, append: &Append) -> bool {
        let raft = &self.raft.raft;
        raft.state == StateRole::Follower
            && raft.term == append.term
            && raft.leader_id == append.from.0
            && raft.raft_log.unstable.offset == append.index
            && raft.pending_request_snapshot == INVALID_INDEX
            && self.is_fast_path_usable()
    }

    fn append(&mut self, append: &Append, data: Bytes, now: u64) {
        self.push(append.term, data);
        let raft = &mut self.raft.raft;
        raft.election_elapsed = 0;
        raft.raft_log.committed = raft.raft_log.committed.max(append.commit.min(append.index));
        debug_assert!(raft.raft_log.committed < raft.raft_log.unstable.offset, "only entries in the log are committed");
        self.record_leader_contact(append.term, append.stamp, now);
    }

    /// Adopts the current leader's commit index, up to the last local entry. That entry has the leader's term, so the local log matches the
    /// leader's log up to it.
    fn advance_commit(&mut self, message: &Append) {
        let raft = &self.raft.raft;
        if raft.term == message.term && raft.leader_id == message.from.0 && self.is_fast_path_usable() {
            let log = &mut self.raft.raft.raft_log;
            log.committed = log.committed.max(message.commit.min(log.unstable.offset - 1));
        }
    }

    /// Returns the acknowledgement of entries that are about to be written, the last of which is `last`.
    pub(super) fn answer(&mut self, last: EntryId, now: u64) -> Option<Append> {
        let EntryId { index, term } = last;
        // The leader of another term may not have the entry, so it must not receive an acknowledgement.
        if self.leads() || term != self.term() {
            return None;
        }
        let (leader, commit) = (self.last_leader()?, self.committed());
        self.acknowledged = SentAck { leader: leader.0, term, index, commit, at: now };
        Some(Append { shard: self.shard, to: leader, from: self.id, term, index, commit, stamp: self.leader_stamp.1 })
    }

    /// Processes the acknowledgement of a follower on the fast path. Returns `false` if raft-rs must process it.
    fn receive_ack(&mut self, answer: &Append) -> bool {
        let last = self.raft.raft.raft_log.unstable.offset - 1;
        let can_use_fast_path = self.leads()
            && self.term() == answer.term
            && !self.is_transferring_leadership()
            && self.is_fast_path_usable();
        if !can_use_fast_path || answer.from == self.id {
            return false;
        }
        let Some(progress) = self.raft.raft.mut_prs().get_mut(answer.from.0) else { return false };
        // If some entries were not sent to this follower yet, raft-rs sends them.
        if progress.state != ProgressState::Replicate || progress.next_idx != last + 1 || answer.index > last {
            return false;
        }
        progress.recent_active = true;
        progress.update_committed(answer.commit);
        if progress.maybe_update(answer.index) {
            progress.ins.free_to(answer.index);
            self.defer_commit_broadcast();
            let raft = &mut self.raft.raft;
            if answer.index > raft.raft_log.committed && raft.maybe_commit() && raft.should_bcast_commit() {
                raft.bcast_append();
            }
        }
        true
    }
}
