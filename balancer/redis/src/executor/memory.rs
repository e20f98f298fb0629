//! The memory budget of all rounds of a balancer.
//!
//! A round reserves memory before it reads or evaluates. It never waits while it has a reservation: if it cannot get more at once, it
//! gives up what it has, waits for its turn, and starts again. So rounds cannot deadlock. The few rounds that need very much memory run one
//! at a time from a separate budget, so that the others do not wait behind them.

use shkv_net::memory::Pool;
use shkv_proto::message::Failure;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// Memory that a round may use without a reservation.
const FREE_BYTES: usize = 1 << 20;
/// Maximum reservation from the shared memory. A round that needs more is *large*, and is bounded by the limits of a transaction.
const SHARE_BYTES_MAX: usize = 48 << 20;
/// Memory of one permit.
const PERMIT_BYTES: usize = 256 << 10;

/// The memory that is not reserved. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct MemoryBudget {
    shared: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self {
            shared: Arc::new(Semaphore::new(Pool::RedisCommands.bytes() / PERMIT_BYTES)),
            large: Arc::new(Semaphore::new(1)),
        }
    }
}

/// The memory of one round.
#[derive(Debug)]
pub(super) struct Reservation<'a> {
    budget: &'a MemoryBudget,
    permit: Option<OwnedSemaphorePermit>,
    bytes: usize,
    /// The memory that the round has needed and not got.
    lacking: Option<usize>,
}

/// Returns the maximum reservation from the shared memory of this process.
fn share_bytes_max() -> usize {
    SHARE_BYTES_MAX.min(Pool::RedisCommands.bytes() / 2)
}

fn permits_for(bytes: usize) -> u32 {
    (bytes - FREE_BYTES).div_ceil(PERMIT_BYTES) as u32
}

/// Returns the failure of a command whose deadline has passed before it got memory or a thread.
pub(super) fn exhausted() -> Failure {
    Failure::Busy { retry_after_ms: 0, text: "other commands use the memory or the threads of the balancer".into() }
}

impl MemoryBudget {
    /// Waits until `bytes` are available. Callers are served in the order of their arrival.
    pub(super) async fn reserve(&self, bytes: usize, deadline: Instant) -> Result<Reservation<'_>, Failure> {
        let mut reservation = Reservation { budget: self, permit: None, bytes: FREE_BYTES, lacking: None };
        if bytes > FREE_BYTES {
            let (semaphore, permits) =
                if bytes > share_bytes_max() { (&self.large, 1) } else { (&self.shared, permits_for(bytes)) };
            let permit = Box::pin(timeout_at(deadline, semaphore.clone().acquire_many_owned(permits))).await;
            reservation.permit = Some(permit.ok().and_then(Result::ok).ok_or_else(exhausted)?);
            reservation.bytes = if bytes > share_bytes_max() { usize::MAX } else { bytes };
        }
        Ok(reservation)
    }
}

impl Reservation<'_> {
    /// Enlarges the reservation to `bytes` without waiting.
    ///
    /// # Errors
    /// The memory is not available. The round must end, and start again with [`Reservation::lacking`].
    pub(super) fn cover(&mut self, bytes: usize) -> Result<(), Failure> {
        if bytes <= self.bytes {
            return Ok(());
        }
        let is_large = bytes > share_bytes_max();
        let acquired = match is_large {
            true => self.budget.large.clone().try_acquire_owned(),
            false => self.budget.shared.clone().try_acquire_many_owned(permits_for(bytes) - permits_for(self.bytes)),
        };
        let Ok(acquired) = acquired else {
            // The round is still growing. With twice the memory it starts again only a few times.
            self.lacking = Some(if is_large { bytes } else { SHARE_BYTES_MAX.min(bytes * 2) });
            return Err(exhausted());
        };
        match &mut self.permit {
            Some(permit) if !is_large => permit.merge(acquired),
            permit => *permit = Some(acquired),
        }
        self.bytes = if is_large { usize::MAX } else { bytes };
        Ok(())
    }

    /// Returns the memory with which the round must start again, if [`Reservation::cover`] has failed.
    pub(super) fn lacking(&self) -> Option<usize> {
        self.lacking
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use shkv_client::connection::RequestOptions;
    use std::time::Duration;

    #[tokio::test]
    async fn reservations_stay_within_the_budget() {
        let (budget, deadline) = (MemoryBudget::default(), RequestOptions::within(Duration::from_secs(600)).deadline);
        let reserve = |bytes| budget.reserve(bytes, deadline).now_or_never().map(Result::unwrap);
        let (mut first, second) = (reserve(SHARE_BYTES_MAX).unwrap(), reserve(SHARE_BYTES_MAX).unwrap());
        assert!(reserve(SHARE_BYTES_MAX).is_none());
        let mut third = reserve(0).unwrap();
        third.cover(20 << 20).unwrap();
        assert!(third.cover(40 << 20).is_err());
        assert_eq!(third.lacking(), Some(SHARE_BYTES_MAX));

        // A large round returns its shared memory, and excludes other large rounds.
        first.cover(300 << 20).unwrap();
        third.cover(40 << 20).unwrap();
        assert!(third.cover(SHARE_BYTES_MAX + 1).is_err() && reserve(SHARE_BYTES_MAX + 1).is_none());
        drop((first, second, third));
        assert_eq!(budget.shared.available_permits() * PERMIT_BYTES, Pool::RedisCommands.bytes());
        assert!(reserve(usize::MAX).is_some());
    }
}
