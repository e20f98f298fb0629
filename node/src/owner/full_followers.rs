//! Lets a leader admit writes by the disks of its followers.
//!
//! A follower that has used up its margin accepts every entry that its leader cannot commit without it, because deletes
//! may follow. So only the leader can keep that disk from filling up. Responses to heartbeats report the space for that,
//! as soon as the follower is below its reserve: the puts that were admitted until then must still fit.

use crate::disk::space::{AllowanceHold, DiskSpace, Purpose};
use crate::replica::{HEARTBEAT_RESPONSE, Outgoing, Replica};
use shkv_net::distance::PeerTime;
use shkv_proto::ReplicaId;
use shkv_proto::message::RaftMessage;
use std::sync::Arc;
use std::time::Duration;

/// A follower that lacks a committed entry for this long cannot stand in for a full one.
const LAG_MAX: PeerTime = PeerTime::new(Duration::from_secs(1), 8);

/// What a leader knows of the followers that are below their reserves.
#[derive(Default)]
pub(super) struct FullFollowers {
    /// Those followers, with their [free bytes that deletes do not need](DiskSpace::bytes_beyond_deletes).
    bytes: Vec<(ReplicaId, u64)>,
    /// An index that was committed at least [`LAG_MAX`] ago.
    due_index: u64,
    /// The next such index, and the time from which it is due.
    next_due: (u64, u64),
    /// Exists while one without its margin is needed.
    hold: Option<AllowanceHold>,
}

impl FullFollowers {
    /// Returns whether a follower's message has a report that must be [applied](FullFollowers::apply).
    pub(super) fn needs(&self, message: &RaftMessage) -> bool {
        message.kind == HEARTBEAT_RESPONSE && (message.index > 0 || !self.bytes.is_empty())
    }

    /// Applies the report in a response to `leader`. Returns the [bytes](FullFollowers::needed_bytes) that limit writes.
    pub(super) fn apply(
        &mut self,
        response: &RaftMessage,
        leader: &Replica,
        voters: &[ReplicaId],
        space: &Arc<DiskSpace>,
        now: u64,
    ) -> Option<u64> {
        self.record(response.from, response.index, leader.committed(), now);
        self.bytes.retain(|(id, _)| voters.contains(id));
        let others = voters.iter().filter(|id| **id != leader.id());
        let bytes = self.needed_bytes(&Vec::from_iter(others.map(|id| (*id, leader.matched_by(*id)))));
        let lacks_margin = bytes.is_some_and(|bytes| space.is_below_margin(bytes));
        self.hold = lacks_margin.then(|| self.hold.take().unwrap_or_else(|| AllowanceHold::begin(space)));
        bytes
    }

    /// Records what a follower reports.
    fn record(&mut self, follower: ReplicaId, report: u64, committed: u64, now: u64) {
        self.bytes.retain(|(id, _)| *id != follower);
        self.bytes.extend(report.checked_sub(1).map(|bytes| (follower, bytes)));
        if self.bytes.is_empty() {
            (self.due_index, self.next_due) = (0, (0, 0));
        } else if now >= self.next_due.1 {
            (self.due_index, self.next_due) = (self.next_due.0, (committed, now + LAG_MAX.get_ns()));
        }
    }

    /// Returns the bytes of the fullest follower in the majority with the most space; `None` if that has no full one.
    /// `followers` are the other voters, each with its last entry.
    fn needed_bytes(&self, followers: &[(ReplicaId, u64)]) -> Option<u64> {
        let bytes_of = |(follower, index): &(ReplicaId, u64)| match self.bytes.iter().find(|(id, _)| id == follower) {
            Some((_, bytes)) => Some(*bytes),
            None => (*index >= self.due_index).then_some(u64::MAX),
        };
        let mut bytes = Vec::from_iter(followers.iter().filter_map(bytes_of));
        bytes.sort_unstable();
        let needed = followers.len().div_ceil(2);
        bytes.get(bytes.len().checked_sub(needed)?).copied().filter(|bytes| *bytes < u64::MAX)
    }
}

/// Returns what followers report of this disk: 0 if it has its reserve, and otherwise 1 more than the bytes that are left.
pub(super) fn space_report(space: &DiskSpace) -> u64 {
    let is_full = !space.admits(Purpose::Grow);
    if is_full { 1 + space.bytes_beyond_deletes() } else { 0 }
}

/// Adds a [`space_report`] to the responses to heartbeats.
pub(super) fn add_space_report(messages: &mut [Outgoing], report: u64) {
    let responses = messages.iter_mut().filter(|message| message.head.kind == HEARTBEAT_RESPONSE);
    responses.for_each(|response| response.head.index = report);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered(values: &[u64]) -> Vec<(ReplicaId, u64)> {
        (1..).map(ReplicaId).zip(values.iter().copied()).collect()
    }

    #[test]
    fn majority_with_the_most_space_decides() {
        let needed_bytes = |reports: &[u64]| {
            let mut full = FullFollowers::default();
            numbered(reports).into_iter().for_each(|(id, report)| full.record(id, report, 9, 0));
            full.needed_bytes(&numbered(&vec![9; reports.len()]))
        };
        assert_eq!([&[][..], &[0, 0], &[1, 0], &[5, 5, 0, 0]].map(needed_bytes), [None; 4]);
        assert_eq!([&[1][..], &[8, 3], &[0, 4, 2], &[2, 7, 0, 5]].map(needed_bytes), [0, 7, 3, 6].map(Some));
    }

    #[test]
    fn follower_that_stays_behind_does_not_stand_in_for_a_full_one() {
        let mut full = FullFollowers::default();
        full.record(ReplicaId(1), 4, 9, 0);
        full.record(ReplicaId(1), 4, 10, LAG_MAX.get_ns() - 1);
        assert_eq!(full.needed_bytes(&numbered(&[10, 8])), None);
        full.record(ReplicaId(1), 4, 11, LAG_MAX.get_ns());
        assert_eq!(full.needed_bytes(&numbered(&[11, 8])), Some(3));
        assert_eq!(full.needed_bytes(&numbered(&[11, 9])), None);
    }
}
