//! How long a link waits for a node that has responded late. Pure.
//!
//! A node that counted as silent, but then responded, may be slow. Giving up on it again and again would fail all its requests, so
//! it gets more time. But it may also have been frozen only once, and then its next failure must not hold requests for long.

use crate::in_flight::{PROBE_SWEEPS, Pending, SILENT_SWEEPS_MAX};
use std::time::Duration;
use tokio::time::Instant;

/// Silence limit of a slow node, in sweeps.
const SLOW_SILENT_SWEEPS_MAX: u64 = SILENT_SWEEPS_MAX * 30;
/// Time after a late response in which a node counts as slow. It is not counted in sweeps, because an idle link has none.
const SLOW_FOR: Duration = Duration::from_secs(10);
/// Number of consecutive responses within [`PROBE_SWEEPS`] after which a node no longer counts as slow.
const QUICK_RESPONSES_MIN: u32 = 8;

/// Whether a node counts as slow.
#[derive(Debug, Default)]
pub(super) struct SlowNode {
    until: Option<Instant>,
    quick_responses: u32,
}

impl SlowNode {
    /// Records the response to a request, which has arrived after `sweeps` sweeps of the link.
    pub(super) fn note_response(&mut self, request: &Pending, sweeps: u64, now: impl FnOnce() -> Instant) {
        let was_given_up = request.waiter.is_given_up();
        if !request.is_prompt || (self.until.is_none() && !was_given_up) {
            return;
        }
        let waited = sweeps - request.sent_after;
        if was_given_up || waited >= SILENT_SWEEPS_MAX {
            *self = Self { until: Some(now() + SLOW_FOR), quick_responses: 0 };
            return;
        }
        self.quick_responses = if waited < PROBE_SWEEPS { self.quick_responses + 1 } else { 0 };
        if self.quick_responses == QUICK_RESPONSES_MIN {
            *self = Self::default();
        }
    }

    /// Returns the number of sweeps without a response after which the node counts as silent.
    pub(super) fn silent_sweeps_max(&self, now: Instant) -> u64 {
        if self.until.is_some_and(|until| now < until) { SLOW_SILENT_SWEEPS_MAX } else { SILENT_SWEEPS_MAX }
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "reads the clock")]
mod tests {
    use super::*;
    use crate::in_flight::Waiter;
    use tokio::sync::oneshot;

    fn request(is_prompt: bool, is_awaited: bool) -> Pending {
        let waiter = if is_awaited { Waiter::Callback(Box::new(drop)) } else { Waiter::GivenUp(oneshot::channel().0) };
        Pending { deadline: Instant::now(), is_prompt, sent_after: 0, waiter }
    }

    fn slow_since(start: Instant) -> SlowNode {
        let mut node = SlowNode::default();
        node.note_response(&request(true, false), SILENT_SWEEPS_MAX, || start);
        assert_eq!(node.silent_sweeps_max(start), SLOW_SILENT_SWEEPS_MAX);
        node
    }

    #[test]
    fn extra_time_ends_on_an_idle_link() {
        let start = Instant::now();
        assert_eq!(slow_since(start).silent_sweeps_max(start + SLOW_FOR), SILENT_SWEEPS_MAX);
    }

    #[test]
    fn extra_time_lasts_while_responses_are_late() {
        let start = Instant::now();
        let mut node = slow_since(start);
        node.note_response(&request(true, true), SILENT_SWEEPS_MAX, || start + SLOW_FOR / 2);
        assert_eq!(node.silent_sweeps_max(start + SLOW_FOR), SLOW_SILENT_SWEEPS_MAX);
    }

    #[test]
    fn quick_responses_end_the_extra_time_despite_watches() {
        let start = Instant::now();
        let mut node = slow_since(start);
        for _ in 0..QUICK_RESPONSES_MIN {
            assert_eq!(node.silent_sweeps_max(start), SLOW_SILENT_SWEEPS_MAX);
            node.note_response(&request(true, true), 0, || start);
            node.note_response(&request(false, true), SILENT_SWEEPS_MAX, || start);
        }
        assert_eq!(node.silent_sweeps_max(start), SILENT_SWEEPS_MAX);
    }
}
