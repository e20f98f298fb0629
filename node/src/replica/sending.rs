//! Which of a replica's messages are sent, and which of them must wait for the log.

use super::{Outgoing, Replica, SentAck, convert};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use raft::eraftpb::{Message, MessageType};

/// Time in nanoseconds during which a follower does not repeat an acknowledgement: a leader that only sends its commit index expects no
/// response. After this time the acknowledgement is repeated, because it may have been lost with its connection.
pub(super) const ACK_REPEAT_AFTER: u64 = 20_000_000;

impl Outgoing {
    /// Returns whether the message is a heartbeat, a vote, or a response to one. Elections follow if such messages are
    /// late, and none of them relies on the earlier arrival of an entry.
    #[must_use]
    pub fn is_heartbeat_or_vote(&self) -> bool {
        use MessageType::{MsgHeartbeat, MsgHeartbeatResponse, MsgRequestVote, MsgRequestVoteResponse};
        let kinds = [MsgHeartbeat, MsgHeartbeatResponse, MsgRequestVote, MsgRequestVoteResponse];
        kinds.map(|kind| kind as u8).contains(&self.head.kind) || self.is_pre_vote()
    }

    /// Returns whether the message requests a vote or a pre-vote.
    #[must_use]
    pub fn requests_vote(&self) -> bool {
        [MessageType::MsgRequestVote as u8, MessageType::MsgRequestPreVote as u8].contains(&self.head.kind)
    }

    /// Returns whether the message belongs to a pre-vote, whose term is one that its sender has not started.
    #[must_use]
    pub fn is_pre_vote(&self) -> bool {
        [MessageType::MsgRequestPreVote as u8, MessageType::MsgRequestPreVoteResponse as u8].contains(&self.head.kind)
    }
}

impl Replica {
    /// Returns whether the replica may send messages before its pending log writes are durable.
    ///
    /// A leader may, because it counts its own entries only when they are durable. But its term must be durable: after
    /// a crash it would otherwise lead the same term again, and followers would take their old entries for its new
    /// ones. A candidate requests votes only with a durable term, but the only voter of a group needs no votes.
    pub(super) fn may_send_before_write(&self) -> bool {
        #[cfg(debug_assertions)]
        if planted(Bug::LeaderSendsEarly) {
            return self.leads();
        }
        self.leads() && self.durable_term == self.term()
    }

    /// Returns whether a message repeats a recent acknowledgement that the leader does not wait for. Records any other acknowledgement.
    fn is_repeated_ack(&mut self, message: &Message, now: u64) -> bool {
        if message.get_msg_type() != MessageType::MsgAppendResponse || message.reject {
            return false;
        }
        let (leader, term, index) = (message.to, message.term, message.index);
        let last = self.acknowledged;
        let is_same = (last.leader, last.term, last.index) == (leader, term, index);
        // The leader waits until a quorum reports a commit index that covers the first entry of its term and any configuration change.
        let is_known = last.commit >= self.conf_changes.last_change()
            && self.raft.raft.raft_log.term(last.commit).is_ok_and(|last_term| last_term == term);
        if is_same && is_known && now.saturating_sub(last.at) < ACK_REPEAT_AFTER {
            return true;
        }
        self.acknowledged = SentAck { leader, term, index, commit: message.commit, at: now };
        false
    }

    /// Converts messages to the wire format and adds them to `out`.
    pub(super) fn outgoing(&mut self, messages: Vec<Message>, now: u64, out: &mut Vec<Outgoing>) {
        out.reserve(messages.len());
        for message in messages {
            if self.is_repeated_ack(&message, now) {
                continue;
            }
            self.pause_for_election(&message, now);
            let stamp = match message.get_msg_type() {
                MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => now,
                MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
                    if message.term == self.leader_stamp.0 =>
                {
                    self.leader_stamp.1
                }
                _ => 0,
            };
            out.push(convert::to_wire(self.shard, stamp, message));
        }
    }
}
