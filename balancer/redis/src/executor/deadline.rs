//! The deadline of a round. It grows with the size of the round and the time of its evaluations, so that every transaction within the
//! limits can finish. It also grows while the round waits for a processor or for memory, and starts again when earlier
//! commands finish. So only a lack of progress ends a command. Pure.

use crate::storage::capacity::{EXTRA_TIME_MAX, time_for_size};
use std::time::Duration;
use tokio::time::Instant;

/// Extra time below which the deadline does not move.
const EXTRA_TIME_MIN: Duration = Duration::from_millis(10);

/// When a request must end.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    /// The deadline without extra time. Balancers give way to the command that is due first.
    pub(super) due: Instant,
    /// Time of the evaluations on separate threads, and of the waits for a processor or for memory.
    pub(super) worked: Duration,
    /// Extra time for the rows and bytes.
    for_size: Duration,
    /// The time beyond which slow shards do not move `due`.
    patient_until: Instant,
}

impl Deadline {
    pub(super) fn new(due: Instant) -> Self {
        Self { due, worked: Duration::ZERO, for_size: Duration::ZERO, patient_until: due + EXTRA_TIME_MAX }
    }

    pub(super) fn at(self) -> Instant {
        self.due + self.extra_time()
    }

    /// Returns the time by which a wait for a processor or for memory must end.
    pub(super) fn latest(self) -> Instant {
        self.due + EXTRA_TIME_MAX
    }

    /// Moves the deadline to `due`, unless it is later.
    pub(super) fn renew(&mut self, due: Option<Instant>) {
        self.due = self.due.max(due.unwrap_or(self.due));
    }

    /// Returns whether it has passed. While shards are slow but advance, until `advancing_until`, a command may be
    /// waiting for them, or behind their requests, so the deadline moves.
    pub(super) fn has_passed(&mut self, now: Instant, advancing_until: Option<Instant>) -> bool {
        self.renew(advancing_until.map(|until| until.min(self.patient_until)));
        self.at() <= now
    }

    pub(super) fn extra_time(self) -> Duration {
        Some(EXTRA_TIME_MAX.min(self.worked + self.for_size)).filter(|time| *time >= EXTRA_TIME_MIN).unwrap_or_default()
    }

    /// Returns whether the size alone has moved the deadline.
    pub(super) fn is_large(self) -> bool {
        self.for_size >= EXTRA_TIME_MIN
    }

    /// Returns whether more work would not move the deadline.
    pub(super) fn is_longest(self) -> bool {
        self.extra_time() == EXTRA_TIME_MAX
    }

    /// Makes room for this many commands and rows, and bytes.
    pub(super) fn allow_size(&mut self, rows: usize, bytes: usize) {
        self.for_size = self.for_size.max(time_for_size(rows, bytes));
    }

    /// Returns this deadline with the extra time of another one, if that is longer.
    pub(super) fn with_extra_time_of(self, other: Self) -> Self {
        Self { worked: self.worked.max(other.worked), for_size: self.for_size.max(other.for_size), ..self }
    }
}
