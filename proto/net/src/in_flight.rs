//! Requests in flight on a connection, and the waiters for their responses. Pure.

use super::link_error::LinkError;
use shkv_proto::frame::{Frame, Kind};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A node counts as silent if it sends no response for this time while requests are in flight. Its machine has probably lost power or
/// network, or its process is frozen. Within this time, other replicas have nearly always elected a leader.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(1);
/// Interval of the sweep, which fails expired requests and detects a silent node.
pub(super) const SWEEP_EVERY: Duration = Duration::from_millis(20);
/// [`SILENCE_MAX`] as a number of sweeps.
pub(super) const SILENT_SWEEPS_MAX: u64 = (SILENCE_MAX.as_millis() / SWEEP_EVERY.as_millis()) as u64;
/// Number of sweeps for which a request waits for a node that is already silent.
pub(super) const PROBE_SWEEPS: u64 = 10;
/// Maximum tail length of a request that fails early if the node is silent. A larger request may take longer to transmit.
const PROMPT_BYTES_MAX: usize = 64 << 10;

/// Returns whether a link fails the request before its deadline if the node is silent.
#[must_use]
pub fn is_prompt(request: &Frame) -> bool {
    request.header.kind.is_prompt() && request.tail.len() <= PROMPT_BYTES_MAX
}

/// Result of a request.
pub(super) type CallResult = Result<Frame, LinkError>;

/// Receiver of a request's result.
pub(super) enum Waiter {
    Callback(Box<dyn FnOnce(CallResult) + Send>),
    Channel(oneshot::Sender<CallResult>),
    /// The request has failed because the node was silent, and only a success is passed on. It counts as in flight
    /// until its response or its deadline: otherwise retries could queue any number of requests at a slow node.
    GivenUp(oneshot::Sender<Frame>),
}

impl Waiter {
    pub(super) fn complete(self, result: CallResult) {
        match self {
            Self::Callback(callback) => callback(result),
            Self::Channel(sender) => drop(sender.send(result)), // the receiver may have been dropped
            Self::GivenUp(sender) => match result {
                Ok(response) if response.header.kind == Kind::Done => drop(sender.send(response)),
                Ok(_) | Err(_) => {}
            },
        }
    }

    pub(super) fn is_given_up(&self) -> bool {
        matches!(self, Self::GivenUp(_))
    }
}

/// Requests in flight. A request id consists of a slot and its use count, so that a late response never matches a newer request.
#[derive(Default)]
pub(super) struct PendingRequests {
    slots: Vec<RequestSlot>,
    free: Vec<u32>,
    pub(super) count: usize,
    /// Number of sweeps so far. Silence is measured in sweeps, because they stop while this process itself is frozen.
    pub(super) sweeps: u64,
}

#[derive(Default)]
struct RequestSlot {
    uses: u32,
    pending: Option<Pending>,
}

/// A request in flight.
pub(super) struct Pending {
    pub(super) deadline: Instant,
    /// Whether the request fails before its deadline if the node is silent.
    pub(super) is_prompt: bool,
    /// Value of `PendingRequests::sweeps` when the request was sent.
    pub(super) sent_after: u64,
    pub(super) waiter: Waiter,
}

impl PendingRequests {
    pub(super) fn add(&mut self, pending: Pending) -> u64 {
        let at = self.free.pop().unwrap_or_else(|| {
            self.slots.push(RequestSlot::default());
            (self.slots.len() - 1) as u32
        });
        let slot = &mut self.slots[at as usize];
        slot.uses = slot.uses.wrapping_add(1);
        slot.pending = Some(pending);
        self.count += 1;
        (u64::from(slot.uses) << 32) | u64::from(at)
    }

    pub(super) fn take(&mut self, id: u64) -> Option<Pending> {
        let at = id as u32;
        let slot = self.slots.get_mut(at as usize)?;
        if slot.uses != (id >> 32) as u32 {
            return None;
        }
        let pending = slot.pending.take()?;
        self.free.push(at);
        self.count -= 1;
        Some(pending)
    }

    fn take_if(&mut self, is_over: impl Fn(&Pending) -> bool) -> Vec<Pending> {
        let mut taken = Vec::new();
        for (at, slot) in self.slots.iter_mut().enumerate() {
            if let Some(pending) = slot.pending.take_if(|pending| is_over(pending)) {
                self.free.push(at as u32);
                self.count -= 1;
                taken.push(pending);
            }
        }
        taken
    }

    pub(super) fn take_all(&mut self) -> Vec<Pending> {
        self.take_if(|_| true)
    }

    pub(super) fn take_expired(&mut self, now: Instant) -> Vec<Pending> {
        self.take_if(|pending| pending.deadline <= now)
    }

    /// Returns whether a request with `is_prompt` is in flight, even if its caller no longer waits.
    pub(super) fn has_prompt(&self) -> bool {
        self.slots.iter().filter_map(|slot| slot.pending.as_ref()).any(|pending| pending.is_prompt)
    }

    /// Gives up on the requests with `is_prompt` that were sent at least `silent_sweeps` sweeps ago. They stay in
    /// flight. Returns the waiter of each, and the receiver of its late response.
    pub(super) fn give_up_prompt(&mut self, silent_sweeps: u64) -> Vec<(Waiter, oneshot::Receiver<Frame>)> {
        let sent_before = self.sweeps.saturating_sub(silent_sweeps);
        let pending = self.slots.iter_mut().filter_map(|slot| slot.pending.as_mut());
        let unanswered = pending.filter(|pending| pending.is_prompt && pending.sent_after <= sent_before);
        let give_up = |pending: &mut Pending| {
            let (sender, receiver) = oneshot::channel();
            (std::mem::replace(&mut pending.waiter, Waiter::GivenUp(sender)), receiver)
        };
        unanswered.filter(|pending| !pending.waiter.is_given_up()).map(give_up).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    #[test]
    #[expect(clippy::disallowed_methods, reason = "reads the clock")]
    fn late_response_has_no_waiter() {
        let calls = Arc::new(AtomicU32::new(0));
        let pending = |deadline| {
            let calls = calls.clone();
            let waiter = Waiter::Callback(Box::new(move |_| {
                calls.fetch_add(1, Ordering::Relaxed);
            }));
            Pending { deadline, is_prompt: false, sent_after: 0, waiter }
        };
        let mut waiters = PendingRequests::default();
        let now = Instant::now();
        let first = waiters.add(pending(now));
        assert_eq!(waiters.take_expired(now).len(), 1);
        let second = waiters.add(pending(now + Duration::from_secs(1)));
        assert_eq!(first as u32, second as u32, "the slot is reused");
        assert!(waiters.take(first).is_none());
        assert!(waiters.take(u64::MAX).is_none());
        assert!(waiters.take(second).is_some());
        assert!(waiters.take(second).is_none());
        assert_eq!(waiters.count, 0);
    }
}
