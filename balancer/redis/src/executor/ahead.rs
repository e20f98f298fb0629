//! Evaluates the next round of a busy collection while the previous one commits.
//!
//! The evaluation starts from the row and the pages of the commit in flight. It reads and writes nothing, and is
//! dropped unless that commit succeeds. Its own commit then requires the version that the previous one has written.
//!
//! The requests that arrive after it wait for one more round, so rounds are smaller and commits more frequent. That
//! pays only if evaluations take long, as they do for sorted sets: lists would lose a tenth. A second commit in flight
//! gains nothing.

#![expect(clippy::disallowed_methods, reason = "reads the clock: compares evaluations with commits")]

use super::evaluation::{Pass, evaluate_without_reading};
use super::transaction::{Request, key_id};
use crate::commands::command::Command;
use crate::storage::rows::RowSet;
use bytes::Bytes;
use shkv_net::platform;
use std::time::Duration;
use tokio::time::Instant;

/// Percentage of a commit's time that evaluations must take, so that the next one overlaps the commit.
const EVALUATION_PERCENT_MIN: u32 = 30;
/// Percentage of the other clients of the key that the next round waits for. The last ones often arrive too late.
const ARRIVED_PERCENT: usize = 80;
/// Number of rounds over which times are averaged. Small and large rounds often alternate.
const AVERAGED_ROUNDS: u32 = 16;

/// The measurements of the last rounds of a group.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Moving averages.
    evaluation: Duration,
    commit: Duration,
    /// Number of requests that the last round has answered, or that the current one has left waiting.
    pub(super) other_clients: usize,
}

impl Pace {
    /// Records the times of a round that has committed.
    pub(super) fn record(&mut self, evaluation: Duration, commit: Duration) {
        for (average, time) in [(&mut self.evaluation, evaluation), (&mut self.commit, commit)] {
            *average = (*average * (AVERAGED_ROUNDS - 1) + time) / AVERAGED_ROUNDS;
        }
    }

    /// Returns the number of waiting requests from which they are evaluated ahead; `None` if that does not pay.
    pub(super) fn requests_to_await(&self) -> Option<usize> {
        // In a simulation an evaluation takes no time.
        let pays = self.evaluation * 100 >= self.commit * EVALUATION_PERCENT_MIN || platform::is_simulated();
        pays.then(|| (self.other_clients * ARRIVED_PERCENT / 100).max(1))
    }
}

/// The input of the round after a commit.
pub(super) struct NextRows {
    key: Bytes,
    rows: RowSet,
}

impl NextRows {
    /// Returns the result of an evaluation as an input, if that is one written row without an expiry.
    pub(super) fn after(rows: &RowSet) -> Option<Self> {
        let (key, state) = rows.states.first_key_value().filter(|_| rows.states.len() == 1)?;
        let row = if platform::has_fault(platform::FAULT_AHEAD_OF_OLD_ROW) { &state.before } else { &state.row };
        let row = row.clone().filter(|row| state.is_written && !row.depends_on_time())?;
        let mut next = rows.successor();
        next.load(key.clone(), Some((0, row))); // the commit will return the version
        Some(Self { key: key.clone(), rows: next })
    }

    /// Returns the id of the key's queue.
    pub(super) fn queue(&self) -> u64 {
        key_id(self.rows.database, &self.key)
    }

    /// Returns whether a request needs nothing but the collection: no other row, no version and no clock.
    pub(super) fn suffice_for(&self, request: &Request) -> bool {
        let is_on_row =
            |command: &Command| matches!(command, Command::Collection(_)) && command.key() == Some(&self.key);
        !request.needs_footprint
            && request.parts.is_none()
            && request.transaction.watched.is_empty()
            && request.transaction.commands.iter().all(is_on_row)
    }

    /// Evaluates requests. Returns `None` if they need a page that is not cached, or a thread.
    pub(super) fn evaluate(mut self, requests: &[Request]) -> Option<EvaluatedAhead> {
        let began = Instant::now();
        self.rows.now = platform::unix_time().as_millis() as u64; // a new expiry must not start before its request
        let pass = evaluate_without_reading(requests, &mut self.rows)?;
        let tickets = requests[..pass.outcomes.len()].iter().map(|request| request.ticket).collect();
        Some(EvaluatedAhead { tickets, rows: self.rows, pass, time: began.elapsed() })
    }
}

/// A round that was evaluated, but not committed.
pub(super) struct EvaluatedAhead {
    tickets: Vec<u64>,
    pub(super) rows: RowSet,
    pub(super) pass: Pass,
    /// The duration of the evaluation.
    pub(super) time: Duration,
}

impl EvaluatedAhead {
    /// Sets the version that the previous commit has written. Returns `None` unless its requests are still the first.
    pub(super) fn confirm(mut self, version: u64, requests: &[Request]) -> Option<Self> {
        let first = requests.get(..self.tickets.len())?.iter().map(|request| &request.ticket);
        self.rows.states.values_mut().for_each(|state| (state.version, state.revision) = (Some(version), version));
        first.eq(&self.tickets).then_some(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_evaluations_overlap_a_commit() {
        let awaited = |evaluations_us: [u64; 2], other_clients| {
            let mut pace = Pace { other_clients, ..Pace::default() };
            for evaluation_us in evaluations_us.repeat(10) {
                pace.record(Duration::from_micros(evaluation_us), Duration::from_millis(1));
            }
            pace.requests_to_await()
        };
        assert_eq!([awaited([500, 500], 25), awaited([500, 500], 0)], [Some(20), Some(1)]);
        assert_eq!([awaited([800, 100], 25), awaited([50, 400], 25)], [Some(20), None], "no single round decides");
    }
}
