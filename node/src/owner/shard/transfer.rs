//! Leadership transfers, and the lease of a leader whose transfer has failed.
//!
//! The target of a transfer is elected without waiting for a lease to expire, and the offer can reach it at any later time. So a leader
//! has no lease in a term in which it has made an offer. If it still leads a while later, it starts a new term, which voids the offer.

use super::{Offer, Shard};
#[cfg(debug_assertions)]
use crate::testing::faults;
use shkv_net::distance::PeerTime;
use shkv_proto::ReplicaId;
use std::time::Duration;

/// Time from an offer until its term is ended. The target's election or another attempt usually comes sooner.
const TERM_ENDS_AFTER: PeerTime = PeerTime::new(Duration::from_millis(1_000), 6);

impl Shard {
    /// Starts a leadership transfer.
    pub fn transfer_to(&mut self, to: ReplicaId, now: u64) {
        #[cfg(debug_assertions)]
        faults::reached(faults::Point::LeadershipOffered);
        let term = self.replica.term();
        tracing::debug!(shard = self.replica_view.shard.0, term, to = to.0, "offers its leadership");
        self.offer = Some(Offer { term, at: now });
        self.published = None;
        self.replica_view.set_lease(0);
        self.replica.transfer_to(to);
    }

    /// Returns whether the replica has started a transfer in the current term.
    pub(super) fn has_offered_leadership(&self) -> bool {
        self.offer.is_some_and(|offer| offer.term == self.replica.term())
    }

    /// Campaigns for a new term if a transfer has failed, and a majority responds.
    pub(super) fn end_term_after_failed_transfer(&mut self, now: u64) {
        let Some(Offer { term, at }) = self.offer else { return };
        if term != self.replica.term() || now < at + TERM_ENDS_AFTER.get_ns() {
            return;
        }
        #[cfg(debug_assertions)]
        if faults::planted(faults::Bug::LeaseAfterOffer) {
            self.offer = None;
            return;
        }
        let has_majority = self.lease.until(term, self.replica.id(), &self.meta.state, now) > now;
        if has_majority && self.replica.campaign_as_leader() {
            tracing::info!(
                shard = self.replica_view.shard.0,
                term,
                "a leadership transfer has failed; a new term starts"
            );
        }
    }
}
