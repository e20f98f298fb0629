//! Checks that the shards of a round have the same time. Pure.
//!
//! A round is evaluated at the latest time of its shards. If the clock of one is far ahead, rows of the others would
//! expire early, or get too much time.

use crate::commands::command::{AfterGet, Command};
use crate::storage::rows::{RowSet, check_same_clock};
use shkv_proto::message::{Failure, RefusalCode};
use std::ops::Range;
use std::time::Duration;

/// The times that shards have reported, relative to the balancer's boot time and in milliseconds.
#[derive(Debug, Default)]
pub(super) struct ShardClocks {
    /// A time that the earliest clock does not exceed, and one that the latest has reached.
    bounds: Option<(i64, i64)>,
}

impl ShardClocks {
    /// Returns whether a shard has reported its time.
    pub(super) fn has_time(&self) -> bool {
        self.bounds.is_some()
    }

    /// Records a time that a shard had at some moment of a request.
    pub(super) fn record(&mut self, shard_ms: u64, boot_times: &Range<Duration>) {
        let relative = |boot_time: Duration| shard_ms as i64 - boot_time.as_millis() as i64;
        let (earliest, latest) = self.bounds.unwrap_or((i64::MAX, i64::MIN));
        self.bounds = Some((earliest.min(relative(boot_times.start)), latest.max(relative(boot_times.end))));
    }

    /// Refuses an evaluation whose result depends on which of the clocks is used.
    pub(super) fn check<'a>(
        &self,
        mut commands: impl Iterator<Item = &'a Command>,
        rows: &RowSet,
    ) -> Result<(), Failure> {
        if commands.all(ignores_time) {
            return Ok(());
        }
        let used = rows.states.values().flat_map(|state| state.before.iter().chain(&state.row));
        check_same_clock(self.difference_ms(), used).map_err(|text| Failure::refusal(RefusalCode::Conflict, text))
    }

    fn difference_ms(&self) -> u64 {
        self.bounds.map_or(0, |(earliest, latest)| (latest - earliest).max(0) as u64)
    }
}

/// Returns whether a command uses only whole rows, whose expiry their own shards have checked.
fn ignores_time(command: &Command) -> bool {
    matches!(
        command,
        Command::Get { then: AfterGet::Keep, .. }
            | Command::GetMany { .. }
            | Command::Count { .. }
            | Command::Type { .. }
            | Command::Length { .. }
            | Command::GetRange { .. }
            | Command::Remove { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_read_is_no_difference_of_clocks() {
        let (mut clocks, request) = (ShardClocks::default(), Duration::from_secs(10)..Duration::from_secs(19));
        clocks.record(500_000, &request);
        clocks.record(509_000, &request);
        assert_eq!(clocks.difference_ms(), 0);
        clocks.record(569_000, &request);
        assert_eq!(clocks.difference_ms(), 60_000);
    }
}
