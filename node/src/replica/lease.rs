//! A leader's lease: the time until which it may answer reads without contacting its followers. Pure.
//!
//! The lease of raft-rs counts ticks and does not notice that its process was suspended. This one uses timestamps of the leader's
//! clock, which are sent with its messages and returned with the responses.

use super::LEASE;
use shkv_proto::ReplicaId;
use shkv_proto::message::SnapshotHead;
use smallvec::SmallVec;

/// The timestamps that followers have returned to a leader in one term.
///
/// # Invariants
/// * Each follower has at most one timestamp, and it never decreases within a term.
/// * No timestamp is in the future, so a lease ends at most [`LEASE`] from now.
#[derive(Debug, Default)]
pub struct Lease {
    term: u64,
    /// Stored inline, because there are usually few: checking them then touches no other memory.
    stamps: SmallVec<(ReplicaId, u64), 4>,
}

impl Lease {
    /// Records that a follower has received a message that was sent at `stamp`. Returns whether it is the first one.
    pub fn acknowledged(&mut self, term: u64, from: ReplicaId, stamp: u64) -> bool {
        if term != self.term {
            self.term = term;
            self.stamps.clear();
        }
        let is_first = self.stamps.iter().all(|(_, newest)| *newest < stamp);
        match self.stamps.iter_mut().find(|(id, _)| *id == from) {
            Some((_, newest)) => *newest = stamp.max(*newest),
            None => self.stamps.push((from, stamp)),
        }
        debug_assert_eq!(
            self.stamps.iter().filter(|(id, _)| *id == from).count(),
            1,
            "each follower has one timestamp"
        );
        is_first
    }

    /// Returns the end of the lease in `term`: [`LEASE`] after the latest timestamp that a majority of the voters has acknowledged. A joint
    /// configuration needs a majority in both halves. The leader itself counts as having responded now. Returns 0 without a lease.
    #[must_use]
    pub fn until(&self, term: u64, me: ReplicaId, configuration: &SnapshotHead, now: u64) -> u64 {
        let majority = |voters: &[ReplicaId]| self.majority(term, me, voters, now);
        let mut stamp = majority(&configuration.voters);
        if !configuration.voters_outgoing.is_empty() {
            stamp = stamp.min(majority(&configuration.voters_outgoing));
        }
        debug_assert!(stamp <= now, "a lease starts in the past");
        if stamp == 0 { 0 } else { stamp + LEASE.as_nanos() as u64 }
    }

    /// Returns whether a majority of `voters` has responded to messages sent at `since` or later.
    #[must_use]
    pub fn has_majority_since(&self, since: u64, term: u64, me: ReplicaId, voters: &[ReplicaId], now: u64) -> bool {
        let newest = self.majority(term, me, voters, now);
        newest != 0 && newest >= since
    }

    /// Returns the latest time such that a majority of `voters` has responded to messages sent at that time or later; 0 if a majority has
    /// not responded in this term.
    fn majority(&self, term: u64, me: ReplicaId, voters: &[ReplicaId], now: u64) -> u64 {
        let last_response = |id: &ReplicaId| match *id {
            id if id == me => now,
            id if self.term == term => {
                self.stamps.iter().find(|(follower, _)| *follower == id).map_or(0, |(_, stamp)| *stamp)
            }
            _ => 0,
        };
        let mut stamps: SmallVec<u64, 8> = voters.iter().map(last_response).collect();
        stamps.sort_unstable_by(|a, b| b.cmp(a));
        stamps.get(voters.len() / 2).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configuration(voters: &[u64], outgoing: &[u64]) -> SnapshotHead {
        let ids = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect();
        SnapshotHead {
            index: 1,
            term: 1,
            voters: ids(voters),
            voters_outgoing: ids(outgoing),
            ..SnapshotHead::default()
        }
    }

    #[test]
    fn lease_starts_when_a_majority_was_contacted() {
        let length = LEASE.as_nanos() as u64;
        let mut lease = Lease::default();
        let five = configuration(&[1, 2, 3, 4, 5], &[]);
        let until = |lease: &Lease, conf: &SnapshotHead| lease.until(7, ReplicaId(1), conf, 1_000);
        assert_eq!(until(&lease, &five), 0);
        lease.acknowledged(7, ReplicaId(2), 500);
        assert_eq!(until(&lease, &five), 0, "two of five are not a majority");
        lease.acknowledged(7, ReplicaId(3), 400);
        assert_eq!(until(&lease, &five), 400 + length);
        lease.acknowledged(7, ReplicaId(3), 300);
        assert_eq!(until(&lease, &five), 400 + length, "an old response does not shorten the lease");
        lease.acknowledged(7, ReplicaId(9), 900);
        assert_eq!(until(&lease, &five), 400 + length, "a replica without a vote does not count");
        let joint = configuration(&[1, 2, 3, 4, 5], &[1, 4, 5]);
        assert_eq!(until(&lease, &joint), 0, "both halves need a majority");
    }

    #[test]
    fn joint_configuration_needs_both_majorities() {
        let length = LEASE.as_nanos() as u64;
        let joint = configuration(&[1, 4, 5], &[1, 2, 3]);
        let mut lease = Lease::default();
        let until = |lease: &Lease, me: u64| lease.until(7, ReplicaId(me), &joint, 1_000);
        lease.acknowledged(7, ReplicaId(4), 500);
        assert_eq!(until(&lease, 1), 0, "the outgoing half has no majority");
        lease.acknowledged(7, ReplicaId(2), 300);
        assert_eq!(until(&lease, 1), 300 + length, "the half with the older majority counts");
        lease.acknowledged(7, ReplicaId(3), 900);
        assert_eq!(until(&lease, 1), 500 + length);
        assert_eq!(
            until(&lease, 2),
            0,
            "a leader that is removed counts only in the outgoing half, and 5 has not responded"
        );
    }

    #[test]
    fn responses_to_older_messages_do_not_count() {
        let mut lease = Lease::default();
        lease.acknowledged(7, ReplicaId(2), 500);
        lease.acknowledged(7, ReplicaId(3), 600);
        let is_heard = |since, term, voters: &[u64]| {
            let voters: Vec<ReplicaId> = voters.iter().copied().map(ReplicaId).collect();
            lease.has_majority_since(since, term, ReplicaId(1), &voters, 700)
        };
        assert!(is_heard(600, 7, &[1, 2, 3]), "two of three have responded");
        assert!(is_heard(600, 7, &[1, 3]));
        assert!(!is_heard(600, 7, &[1, 2]), "2 has responded to an older message only");
        assert!(!is_heard(600, 7, &[1, 2, 4]), "4 has never responded");
        assert!(!is_heard(600, 8, &[1, 3]), "no response in this term");
        assert!(is_heard(600, 8, &[1]));
    }

    #[test]
    fn new_term_starts_without_a_lease() {
        let mut lease = Lease::default();
        let three = configuration(&[1, 2, 3], &[]);
        lease.acknowledged(7, ReplicaId(2), 500);
        assert_eq!(lease.until(8, ReplicaId(1), &three, 1_000), 0);
        lease.acknowledged(8, ReplicaId(3), 600);
        assert_eq!(lease.until(8, ReplicaId(1), &three, 1_000), 600 + LEASE.as_nanos() as u64);
        assert_eq!(lease.until(7, ReplicaId(1), &three, 1_000), 0);
    }

    #[test]
    fn single_replica_always_has_a_lease() {
        let alone = configuration(&[1], &[]);
        assert_eq!(Lease::default().until(3, ReplicaId(1), &alone, 5), 5 + LEASE.as_nanos() as u64);
    }
}
