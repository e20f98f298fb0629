//! Validates messages of peers before raft-rs processes them, because it panics on some invalid ones. Pure.

use super::{APPEND, APPEND_RESPONSE, COUNTER_MAX, HEARTBEAT, PRE_VOTE_RESPONSE, Replica, SNAPSHOT, is_valid};
use shkv_proto::message::{EntryHead, RaftMessage};

impl Replica {
    /// Returns whether a leader's message shows that this replica has lost entries: a heartbeat commits only what its receiver has
    /// acknowledged.
    #[must_use]
    pub fn has_lost_entries(&self, wire: &RaftMessage) -> bool {
        wire.kind == HEARTBEAT && wire.commit > self.raft.raft.raft_log.last_index()
    }

    /// Returns whether a message from a peer satisfies the conditions whose violation makes raft-rs panic. The message must not commit or
    /// acknowledge entries that this log does not have, and must not overwrite committed entries.
    #[must_use]
    pub fn is_valid_message(&self, wire: &RaftMessage) -> bool {
        let log = &self.raft.raft.raft_log;
        let last = log.last_index();
        // The terms of removed entries are unknown, and raft-rs does not check them.
        let is_kept = |index| (log.first_index()..=log.committed).contains(&index);
        let committed_agrees =
            |entry: &EntryHead| !is_kept(entry.index) || log.term(entry.index).map_or(true, |term| term == entry.term);
        wire.from.0 != 0
            && wire.from != self.id
            // raft-rs treats a message with term 0 as local and skips its checks. Only a new replica's pre-vote response may have term 0.
            && (u64::from(wire.kind != PRE_VOTE_RESPONSE)..=COUNTER_MAX).contains(&wire.term)
            && wire.index <= COUNTER_MAX
            && (wire.kind == SNAPSHOT) == wire.snapshot.is_some()
            && wire.snapshot.as_ref().is_none_or(|head| {
                (1..=COUNTER_MAX).contains(&head.index) && (1..=wire.term).contains(&head.term) && is_valid(head)
            })
            && wire.entries.iter().all(|entry| (1..=wire.term).contains(&entry.term) && committed_agrees(entry))
            && match wire.kind {
                // raft-rs returns term 0 for indexes beyond the log, which would match an entry that does not exist.
                APPEND => (wire.index == 0) == (wire.log_term == 0),
                HEARTBEAT => !self.has_lost_entries(wire),
                APPEND_RESPONSE => wire.reject || wire.index <= last,
                _ => true,
            }
    }
}
