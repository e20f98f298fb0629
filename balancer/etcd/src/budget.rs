//! Memory limit for large requests and responses, over all connections of a balancer.

use crate::status::Status;
use shkv_net::memory::Pool;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes that a call may always use. The number of calls bounds their sum.
const SMALL_BYTES_MAX: usize = 64 << 10;

/// The bytes that all reservations hold.
#[derive(Clone, Debug, Default)]
pub(crate) struct Budget(Arc<AtomicUsize>);

impl Budget {
    /// Returns an empty reservation.
    pub(crate) fn reservation(&self) -> Reservation {
        Reservation { budget: self.clone(), bytes: 0 }
    }
}

/// The memory of one request or response. Dropping it releases the memory.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Budget,
    bytes: usize,
}

impl Reservation {
    /// Returns the reserved bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the reserved bytes, and fails if they grow beyond the budget.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), Status> {
        let (before, after) = (self.bytes.saturating_sub(SMALL_BYTES_MAX), bytes.saturating_sub(SMALL_BYTES_MAX));
        self.bytes = bytes;
        if after < before {
            self.budget.0.fetch_sub(before - after, Ordering::Relaxed);
        } else if after > before
            && self.budget.0.fetch_add(after - before, Ordering::Relaxed) + after - before > Pool::Etcd.bytes()
        {
            return Err(if bytes > Pool::Etcd.bytes() / 2 {
                Status::RESPONSE_TOO_LARGE
            } else {
                Status::TOO_MANY_REQUESTS
            });
        }
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let _ = self.resize(0); // shrinking cannot fail
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_calls_succeed_while_the_budget_is_used_up() {
        let budget = Budget::default();
        let mut large = budget.reservation();
        assert_eq!(large.resize(2 * Pool::Etcd.bytes()), Err(Status::RESPONSE_TOO_LARGE));
        assert_eq!(budget.reservation().resize(SMALL_BYTES_MAX), Ok(()));
        assert_eq!(budget.reservation().resize(SMALL_BYTES_MAX + 1), Err(Status::TOO_MANY_REQUESTS));
        drop(large);
        assert_eq!(budget.reservation().resize(Pool::Etcd.bytes()), Ok(()));
    }
}
