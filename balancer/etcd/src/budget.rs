//! The memory of one call.

use crate::status::Status;
use shkv_net::budget::{Budget, Charge, FREE_BYTES};

/// The memory of one request or response, until this is dropped. Its first [`FREE_BYTES`] are not charged.
#[derive(Debug)]
pub(crate) struct Reservation {
    charge: Charge,
    bytes: usize,
}

impl Reservation {
    /// Returns an empty reservation.
    pub(crate) fn new(budget: &Budget) -> Self {
        Self { charge: budget.charge(), bytes: 0 }
    }

    /// Returns the reserved bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the reserved bytes, unless they would grow beyond the budget.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), Status> {
        if !self.charge.try_set(bytes.saturating_sub(FREE_BYTES)) {
            let is_too_large = bytes > self.charge.budget().limit() / 2;
            return Err(if is_too_large { Status::RESPONSE_TOO_LARGE } else { Status::TOO_MANY_REQUESTS });
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Returns the charge.
    pub(crate) fn into_charge(self) -> Charge {
        self.charge
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_calls_succeed_while_the_budget_is_used_up() {
        let budget = Budget::new("test", 1 << 20);
        let mut large = Reservation::new(&budget);
        assert_eq!(large.resize(2 << 20), Err(Status::RESPONSE_TOO_LARGE));
        assert_eq!(large.resize((1 << 20) + FREE_BYTES), Ok(()));
        assert_eq!(Reservation::new(&budget).resize(FREE_BYTES), Ok(()));
        assert_eq!(Reservation::new(&budget).resize(FREE_BYTES + 1), Err(Status::TOO_MANY_REQUESTS));
        drop(large);
        assert_eq!(Reservation::new(&budget).resize(1 << 20), Ok(()));
    }
}
