//! Heartbeats while syncs of the log stall.
//!
//! If the disks of a majority stall, as a shared disk does, no other leader could commit either, and an election would only prolong the
//! outage. So followers answer heartbeats without waiting for their entries, and report how long they have waited for a sync.

use super::Shard;
use crate::owner::Round;
use crate::replica::{HEARTBEAT_RESPONSE, Outgoing};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use shkv_proto::ReplicaId;
use shkv_proto::message::RaftMessage;

/// Wait for a sync from which a follower's disk counts as stalled, in milliseconds. A heartbeat reports it before the leader's own disk
/// counts as hanging.
const STALLED_FROM_MS: u64 = 100;
/// Wait for a sync from which a follower no longer answers heartbeats, in milliseconds. Each response lets the leader send one more message
/// with entries, which the follower must keep in memory.
const ANSWERED_UNTIL_MS: u64 = 10_000;

impl Shard {
    /// Moves responses to heartbeats from `after_write` to the round, unless they depend on a write that is not durable.
    pub(super) fn answer_heartbeats(&self, after_write: &mut Vec<Outgoing>, round: &mut Round) {
        #[cfg(debug_assertions)]
        if planted(Bug::HeartbeatAfterSync) {
            return;
        }
        if self.urgent_write > round.synced || round.sync_wait_ms >= ANSWERED_UNTIL_MS {
            return;
        }
        for mut response in after_write.extract_if(.., |message| message.head.kind == HEARTBEAT_RESPONSE) {
            response.head.reject_hint = round.sync_wait_ms;
            round.messages.push(response);
        }
    }

    /// Records the wait for a sync that a follower reports, if the message is a response to a heartbeat.
    pub fn record_sync_wait(&mut self, response: &RaftMessage) {
        if response.kind == HEARTBEAT_RESPONSE {
            let voters = &self.meta.state.voters;
            self.stalled_voters.retain(|id| *id != response.from && voters.contains(id));
            if response.reject_hint >= STALLED_FROM_MS && voters.contains(&response.from) {
                self.stalled_voters.push(response.from);
            }
        }
    }

    /// Returns whether a voter's last response has reported a sync that stalls.
    pub fn has_stalled_disk(&self, voter: ReplicaId) -> bool {
        self.stalled_voters.contains(&voter)
    }

    /// Returns the voter that should replace this leader, whose disk hangs. Returns `None` unless a majority of the voters has working disks.
    pub fn successor_with_working_disk(&self) -> Option<ReplicaId> {
        let voters = self.meta.state.voters.len();
        let working = voters.saturating_sub(1 + self.stalled_voters.len());
        self.replica.transfer_target_except(&self.stalled_voters).filter(|_| working > voters / 2)
    }
}
