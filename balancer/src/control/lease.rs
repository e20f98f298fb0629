//! The controller lease: when to renew it, when to take it, and when not to rely on it. Pure: the time is an argument.
//!
//! The lease is two rows of the system shard: `controller` names the holder and changes only when the lease is taken, `lease` is rewritten
//! by every renewal. A balancer that sees `lease` unchanged for [`TAKE_AFTER`] by its own clock takes the lease, on the condition that both
//! rows are still as it has read them: after a concurrent renewal, this write fails. All changes by the holder are conditional on
//! `controller`, so the writes of a deposed holder fail (Gray and Cheriton, "Leases", 1989, with fencing by the store itself). Times are
//! [`shkv_net::platform::boot_time`], which includes the time in which a machine is suspended: the lease must not seem valid afterwards.

use std::time::Duration;

/// Interval at which the holder renews the lease.
pub(crate) const RENEW_EVERY: Duration = Duration::from_secs(2);
/// How long another balancer must see no renewal before it takes the lease.
pub(crate) const TAKE_AFTER: Duration = Duration::from_secs(6);
/// How long after its last renewal the holder may still start and stop nodes. Unlike writes, these actions cannot be made conditional on
/// the lease.
pub(crate) const ACT_WITHIN: Duration = Duration::from_secs(4);
// The holder's clock may be slow by a twelfth, and another balancer's fast by a twelfth, while chrony corrects them.
const _: () = assert!(ACT_WITHIN.as_millis() * 12 / 11 < TAKE_AFTER.as_millis() * 12 / 13);

/// How much longer a balancer that cannot reach all running nodes waits before it takes the lease, so that another one comes first.
const CUT_OFF_DELAY: Duration = Duration::from_secs(3);
/// Minimum time between two attempts of such a balancer to hand the lease over. All other balancers may be cut off too.
const HAND_OVER_EVERY: Duration = Duration::from_secs(60);

/// Id of the holder in `controller` after the lease was released.
pub(crate) const NO_BALANCER: u64 = 0;

/// The two rows as they were read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LeaseRows {
    /// Id of the holder, and the version of `controller`.
    pub(crate) controller: Option<(u64, u64)>,
    /// Version of `lease`.
    pub(crate) lease: Option<u64>,
}

/// The next action on the lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LeaseAction {
    /// Nothing.
    Wait,
    /// Write `lease`, if `controller` still has this version.
    Renew(u64),
    /// Write `controller`, if both rows are still as they were read.
    Take,
    /// Mark the lease as free, if `controller` still has this version.
    Release(u64),
}

/// The lease as a balancer sees it.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    balancer_id: u64,
    /// If this balancer holds the lease: the version of `controller`, and the time of the last renewal.
    held: Option<(u64, Duration)>,
    /// The rows when they were last read, and since when they are unchanged.
    seen: Option<(LeaseRows, Duration)>,
    /// Whether this balancer cannot reach a node that other nodes reach. It could not move that node's leaders, and would replace it.
    pub(crate) is_cut_off: bool,
    /// When it last released the lease for that reason.
    handed_over_at: Option<Duration>,
}

impl Lease {
    /// Creates the state of a balancer that does not hold the lease.
    pub(crate) fn new(balancer_id: u64) -> Self {
        Self { balancer_id, held: None, seen: None, is_cut_off: false, handed_over_at: None }
    }

    /// Returns the next action, given the rows as they were just read. `requested_at` is when the read was started.
    pub(crate) fn decide(&mut self, rows: LeaseRows, requested_at: Duration) -> LeaseAction {
        if self.seen.is_none_or(|(observed, _)| observed != rows) {
            self.seen = Some((rows, requested_at));
        }
        match rows.controller {
            Some((holder, version)) if holder == self.balancer_id => match self.held {
                Some((held, _)) if held == version && self.should_hand_over(requested_at) => {
                    self.handed_over_at = Some(requested_at);
                    LeaseAction::Release(version)
                }
                Some((held, renewed)) if held == version => {
                    if requested_at.saturating_sub(renewed) >= RENEW_EVERY {
                        LeaseAction::Renew(version)
                    } else {
                        LeaseAction::Wait
                    }
                }
                // This balancer has taken the lease, but the answer was lost. A renewal shows whether it is still the holder.
                _ => LeaseAction::Renew(version),
            },
            other => {
                self.held = None;
                let since = self.seen.map_or(requested_at, |(_, since)| since);
                let expiry = if matches!(other, None | Some((NO_BALANCER, _))) { Duration::ZERO } else { TAKE_AFTER };
                let delay = if self.is_cut_off { CUT_OFF_DELAY } else { Duration::ZERO };
                if requested_at.saturating_sub(since) >= expiry + delay { LeaseAction::Take } else { LeaseAction::Wait }
            }
        }
    }

    /// Returns whether rows from a follower show that the known holder renews in time. Anything else must be read from
    /// the leader, because the follower may be behind.
    pub(crate) fn continues(&self, rows: LeaseRows, now: Duration) -> bool {
        let Some((seen, since)) = self.seen else { return false };
        let is_held = rows
            .controller
            .is_some_and(|(holder, version)| holder != NO_BALANCER && self.version().is_none_or(|own| own == version));
        let is_recent = rows.lease == seen.lease && now.saturating_sub(since) < ACT_WITHIN;
        is_held && rows.controller == seen.controller && (rows.lease > seen.lease || is_recent)
    }

    fn should_hand_over(&self, now: Duration) -> bool {
        self.is_cut_off && self.handed_over_at.is_none_or(|at| now.saturating_sub(at) >= HAND_OVER_EVERY)
    }

    /// Records that the lease was taken or renewed with this version of `controller`. `requested_at` is when the write was started.
    pub(crate) fn renewed(&mut self, version: u64, requested_at: Duration) {
        self.held = Some((version, requested_at));
    }

    /// Records that another balancer holds the lease.
    pub(crate) fn lost(&mut self) {
        self.held = None;
    }

    /// Returns the version of `controller` on which this balancer's changes are conditional; `None` if it was not the holder when it last
    /// checked.
    pub(crate) fn version(&self) -> Option<u64> {
        self.held.map(|(version, _)| version)
    }

    /// Returns whether the last renewal is so recent that no other balancer can hold the lease.
    pub(crate) fn may_act(&self, now: Duration) -> bool {
        self.held.is_some_and(|(_, renewed)| now.saturating_sub(renewed) < ACT_WITHIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_off_holder_lets_others_take_the_lease_first() {
        let rows = |holder, version| LeaseRows { controller: Some((holder, version)), lease: Some(version) };
        let mut lease = Lease::new(7);
        lease.renewed(1, Duration::ZERO);
        lease.is_cut_off = true;
        assert_eq!(lease.decide(rows(7, 1), Duration::ZERO), LeaseAction::Release(1));
        assert_eq!(lease.decide(rows(NO_BALANCER, 2), Duration::ZERO), LeaseAction::Wait);
        assert_eq!(
            lease.decide(rows(NO_BALANCER, 2), CUT_OFF_DELAY),
            LeaseAction::Take,
            "no other balancer has taken it"
        );
        lease.renewed(3, CUT_OFF_DELAY);
        assert_eq!(lease.decide(rows(7, 3), CUT_OFF_DELAY), LeaseAction::Wait);
    }

    fn start() -> Duration {
        Duration::from_secs(1_000)
    }

    fn rows(controller: Option<(u64, u64)>, lease: Option<u64>) -> LeaseRows {
        LeaseRows { controller, lease }
    }

    fn after(start: Duration, secs: u64) -> Duration {
        start + Duration::from_secs(secs)
    }

    #[test]
    fn free_lease_is_taken_then_renewed() {
        let (t, mut lease) = (start(), Lease::new(1));
        assert_eq!(lease.decide(rows(None, None), t), LeaseAction::Take);
        lease.renewed(10, t);
        assert!(lease.may_act(after(t, 3)) && !lease.may_act(after(t, 4)));
        assert_eq!(lease.decide(rows(Some((1, 10)), Some(11)), after(t, 1)), LeaseAction::Wait);
        assert_eq!(lease.decide(rows(Some((1, 10)), Some(11)), after(t, 2)), LeaseAction::Renew(10));
    }

    #[test]
    fn only_expired_lease_is_taken() {
        let (t, mut lease) = (start(), Lease::new(2));
        for secs in 0..20 {
            assert_eq!(lease.decide(rows(Some((1, 10)), Some(secs / 2)), after(t, secs)), LeaseAction::Wait);
        }
        assert_eq!(lease.decide(rows(Some((1, 10)), Some(9)), after(t, 23)), LeaseAction::Wait, "last renewed at 18");
        assert_eq!(lease.decide(rows(Some((1, 10)), Some(9)), after(t, 24)), LeaseAction::Take);
    }

    #[test]
    fn deposed_holder_loses_lease() {
        let (t, mut lease) = (start(), Lease::new(1));
        lease.renewed(10, t);
        assert_eq!(lease.decide(rows(Some((2, 20)), Some(21)), after(t, 1)), LeaseAction::Wait);
        assert_eq!(lease.version(), None);
        assert!(!lease.may_act(after(t, 1)));
    }

    #[test]
    fn lost_lease_response_is_resolved_by_renewal() {
        let (t, mut lease) = (start(), Lease::new(1));
        assert_eq!(lease.decide(rows(Some((1, 10)), Some(11)), t), LeaseAction::Renew(10));
        lease.renewed(10, t);
        assert_eq!(lease.version(), Some(10));
        lease.lost();
        assert_eq!(lease.version(), None);
    }

    #[test]
    fn follower_is_believed_only_about_renewals() {
        let rows = |holder, renewal| LeaseRows { controller: Some((holder, holder)), lease: Some(renewal) };
        let mut lease = Lease::new(1);
        assert!(!lease.continues(rows(2, 10), Duration::ZERO));
        lease.decide(rows(2, 10), Duration::ZERO);
        assert!(lease.continues(rows(2, 10), RENEW_EVERY) && lease.continues(rows(2, 11), TAKE_AFTER));
        for (rows, now) in [(rows(2, 10), ACT_WITHIN), (rows(2, 9), RENEW_EVERY), (rows(3, 11), RENEW_EVERY)] {
            assert!(!lease.continues(rows, now), "{rows:?}");
        }
    }
}
