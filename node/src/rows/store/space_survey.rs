//! Measures the unused space in redb's file. A process counts only what it has deleted itself, so it does not know what was free at its
//! start. redb reports sizes only by reading a table completely; so this runs once, when the disk is full, and one table at a time.

use crate::disk::redb_space::RedbSpace;
use redb::{Database, ReadableDatabase, ReadableTableMetadata, TableHandle};

/// The part of the file that is assumed to have redb's own tables, and pages that it has not released yet.
const OVERHEAD_DIVISOR: u64 = 64;

/// The progress of a measurement.
#[derive(Debug)]
pub struct SpaceSurvey {
    /// The name of the last table that was measured.
    last_table: String,
    /// Bytes of the pages of the tables up to that one.
    used_bytes: u64,
    /// [`RedbSpace::written_bytes`] at the start.
    written_before: u64,
}

impl SpaceSurvey {
    /// Starts a measurement.
    #[must_use]
    pub fn begin(space: &RedbSpace) -> Self {
        Self { last_table: String::new(), used_bytes: 0, written_before: space.written_bytes() }
    }

    /// Measures the next table. After the last one, records the result as reusable space, and returns `true`.
    ///
    /// # Errors
    /// If a table cannot be read.
    pub fn step(&mut self, db: &Database, file_bytes: u64, space: &RedbSpace) -> Result<bool, redb::Error> {
        let read = db.begin_read()?;
        let remaining = read.list_tables()?.filter(|table| *table.name() > *self.last_table);
        if let Some(next) = remaining.min_by(|one, other| one.name().cmp(other.name())) {
            next.name().clone_into(&mut self.last_table);
            let stats = read.open_untyped_table(next)?.stats()?;
            self.used_bytes += stats.stored_bytes() + stats.metadata_bytes() + stats.fragmented_bytes();
            return Ok(false);
        }
        // Flushes may have added to tables that were measured before, in pages that are half empty.
        let added_bytes = 2 * (space.written_bytes() - self.written_before);
        let used_bytes = self.used_bytes + added_bytes + file_bytes / OVERHEAD_DIVISOR;
        space.record_unused(file_bytes.saturating_sub(used_bytes));
        Ok(true)
    }
}
