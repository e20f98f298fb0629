//! Keeps a leader from sending entries again that are still in flight to a follower.
//!
//! raft-rs assumes that a follower which responds to a heartbeat has received, or will never receive, everything that
//! was sent before. But heartbeats have their own connection, and on a slow network many of them overtake one large
//! entry. So a heartbeat's response causes only an append without entries. That one stays behind the entries, and its
//! response shows whether they have arrived.

use super::{INFLIGHT_MESSAGES, Replica};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use raft::eraftpb::{Message, MessageType};
use raft::{Progress, ProgressState};
use shkv_proto::ReplicaId;

/// Replaces [`INFLIGHT_MESSAGES`] for a follower whose connection was full, until all entries are sent to it. Otherwise
/// the leader would read many entries from the log after each acknowledgement, only to drop them.
const BACKLOG_INFLIGHT_MESSAGES: usize = 4;

/// The reason why a message was not sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DropReason {
    /// The connection is down, so earlier messages may be lost, too.
    Disconnected,
    /// Too many bytes wait for the connection. The earlier messages are still in flight.
    Backlog,
}

impl Replica {
    /// Reports that a message to a peer was dropped. `first_entry` is the index of its first entry, if it has any.
    pub fn dropped(&mut self, peer: ReplicaId, first_entry: Option<u64>, reason: DropReason) {
        match reason {
            DropReason::Disconnected => self.raft.report_unreachable(peer.0), // probes instead of streaming entries
            DropReason::Backlog => {
                let Some((index, progress)) = first_entry.zip(self.progress_in(ProgressState::Replicate, peer.0))
                else {
                    return;
                };
                progress.next_idx = progress.next_idx.min(index).max(progress.matched + 1);
                progress.ins.reset();
                progress.ins.set_cap(BACKLOG_INFLIGHT_MESSAGES);
            }
        }
    }

    /// Passes a peer's message to raft-rs.
    pub(super) fn step_with_flow_control(&mut self, message: Message) -> raft::Result<()> {
        let kind = message.get_msg_type();
        if !self.leads() || message.term != self.term() {
            return self.raft.step(message);
        }
        let follower = message.from;
        if kind == MessageType::MsgHeartbeatResponse {
            self.step_heartbeat_response(message)?;
        } else if kind == MessageType::MsgAppendResponse && !message.reject {
            self.step_acknowledgement(message)?;
        } else {
            return self.raft.step(message);
        }
        let last = self.log_bounds().1;
        if let Some(progress) = self.progress_in(ProgressState::Replicate, follower).filter(|it| it.next_idx > last) {
            progress.ins.set_cap(INFLIGHT_MESSAGES);
        }
        Ok(())
    }

    fn step_heartbeat_response(&mut self, response: Message) -> raft::Result<()> {
        let follower = response.from;
        let last = self.log_bounds().1;
        // In the other states, raft-rs sends no entry twice.
        let repeats_probe = self.progress_in(ProgressState::Probe, follower).is_some_and(|it| it.matched < last);
        #[cfg(debug_assertions)]
        let repeats_probe = repeats_probe && !planted(Bug::ProbesRepeatEntries);
        self.raft.mut_store().withholds_entries = repeats_probe;
        let stepped = self.raft.step(response);
        self.raft.mut_store().withholds_entries = false;
        if repeats_probe && let Some(progress) = self.progress_in(ProgressState::Probe, follower) {
            progress.pause(); // raft-rs does this only after a probe with entries, so the next proposal would repeat them
        }
        stepped
    }

    fn step_acknowledgement(&mut self, response: Message) -> raft::Result<()> {
        let follower = response.from;
        let index = response.index;
        // raft-rs ignores an acknowledgement without news. After a probe without entries it shows that they are missing.
        let lacks_entries = |progress: &&mut Progress| progress.matched == index && progress.next_idx == index + 1;
        let resumes =
            self.progress_in(ProgressState::Probe, follower).filter(lacks_entries).map(Progress::become_replicate);
        self.raft.step(response)?;
        if resumes.is_some() && index < self.log_bounds().1 {
            self.raft.raft.send_append(follower);
        }
        Ok(())
    }

    /// Returns the progress of a follower, if it is in this state.
    fn progress_in(&mut self, state: ProgressState, follower: u64) -> Option<&mut Progress> {
        self.raft.raft.mut_prs().get_mut(follower).filter(|progress| progress.state == state)
    }
}
