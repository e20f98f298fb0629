//! `range --check`: collects the condition with which a transaction checks the printed rows.

use crate::args::Range;
use crate::terminal::outcome::CliError;
use shkv_client::{KeyRange, RangeCheck, Row};
use shkv_proto::keys::bound_after;
use shkv_proto::limits::RANGE_ROWS_MAX;
use shkv_server::range_token;

/// The rows that were printed so far.
pub struct ListedRange {
    check: RangeCheck,
    limit: Option<u64>,
    reverse: bool,
    /// The bound after the last row.
    cursor: Option<Vec<u8>>,
}

impl ListedRange {
    /// Starts with no rows.
    pub fn new(range: KeyRange, args: &Range) -> Self {
        Self { check: RangeCheck::new(range), limit: args.limit, reverse: args.reverse, cursor: None }
    }

    /// Adds a row. Fails if no transaction could check so many.
    pub fn add(&mut self, row: &Row) -> Result<(), CliError> {
        if self.check.rows() == RANGE_ROWS_MAX {
            let text =
                format!("the range has more than {RANGE_ROWS_MAX} rows, which a transaction cannot check; use --limit");
            return Err(CliError::Usage(text));
        }
        self.check.add(row);
        self.cursor = Some(bound_after(&row.key, self.reverse));
        Ok(())
    }

    /// Returns the text for `shkv txn`. If the scan has read `scanned` rows and so reached its limit, the range ends with the last row.
    pub fn into_text(mut self, keyspace: &str, scanned: u64) -> String {
        if let Some(cursor) = self.cursor.filter(|_| self.limit.is_some_and(|limit| scanned >= limit)) {
            self.check.end_at(cursor, self.reverse);
        }
        range_token::encode(keyspace, &self.check)
    }
}
