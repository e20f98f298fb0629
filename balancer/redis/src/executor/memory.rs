//! The memory budget of all rounds of a balancer.
//!
//! A round reserves memory before it reads or evaluates. It never waits while it has a reservation: if it cannot get more at once, it
//! gives up what it has, waits for its turn, and starts again. So rounds cannot deadlock. The few rounds that need very much memory run one
//! at a time from a separate budget, so that the others do not wait behind them.

use shkv_net::budget::{Budget, Charge};
use shkv_net::memory::Pool;
use shkv_proto::message::Failure;
use tokio::time::{Instant, timeout_at};

/// Memory that a round may use without a reservation.
pub(super) const FREE_BYTES: usize = 1 << 20;
/// Maximum reservation from the shared memory. A round that needs more is *large*, and is bounded by the limits of a transaction.
const SHARE_BYTES_MAX: usize = 48 << 20;

/// The memory of all rounds. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct MemoryBudget {
    shared: Budget,
    large: Budget,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self { shared: Pool::RedisCommands.new_budget(), large: Pool::RedisLargeCommand.new_budget() }
    }
}

/// The memory of one round.
#[derive(Debug)]
pub(super) struct Reservation<'a> {
    budget: &'a MemoryBudget,
    charge: Option<Charge>,
    bytes: usize,
    /// The memory that the round has needed and not got.
    lacking: Option<usize>,
}

/// Returns the failure of a command whose deadline has passed before it got memory or a thread.
pub(super) fn exhausted() -> Failure {
    Failure::Busy { retry_after_ms: 0, text: "other commands use the memory or the threads of the balancer".into() }
}

impl MemoryBudget {
    /// Waits until `bytes` are available. Callers are served in the order of their arrival.
    pub(super) async fn reserve(&self, bytes: usize, deadline: Instant) -> Result<Reservation<'_>, Failure> {
        let mut reservation = Reservation { budget: self, charge: None, bytes: FREE_BYTES, lacking: None };
        if bytes > FREE_BYTES {
            let is_large = self.is_large(bytes);
            let charge =
                if is_large { self.large.acquire(self.large.limit()) } else { self.shared.acquire(bytes - FREE_BYTES) };
            reservation.charge = Some(Box::pin(timeout_at(deadline, charge)).await.map_err(|_| exhausted())?);
            reservation.bytes = if is_large { usize::MAX } else { bytes };
        }
        Ok(reservation)
    }

    fn is_large(&self, bytes: usize) -> bool {
        bytes > SHARE_BYTES_MAX.min(self.shared.limit() / 2)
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
        let MemoryBudget { shared, large } = self.budget;
        let is_large = self.budget.is_large(bytes);
        let is_covered = match is_large {
            true => large.try_acquire(large.limit()).map(|charge| self.charge = Some(charge)).is_some(),
            false => self.charge.get_or_insert_with(|| shared.charge()).try_set(bytes - FREE_BYTES),
        };
        if !is_covered {
            // The round is still growing. With twice the memory it starts again only a few times.
            self.lacking = Some(if is_large { bytes } else { SHARE_BYTES_MAX.min(bytes * 2) });
            return Err(exhausted());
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
        assert_eq!(budget.shared.used(), 0);
        assert!(reserve(usize::MAX).is_some());
    }
}
