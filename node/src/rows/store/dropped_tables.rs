//! Dropped tables: tables of deleted replicas, and tables that a snapshot has replaced. To delete a table, redb reads all its pages, which
//! takes seconds for a few gigabytes. That would block flushes, and in turn writes. So a dropped table is first only renamed, and then
//! removed in small steps.

use super::blocks::read_ahead::{ScanAhead, entries_with};
use super::error::StoreError;
use super::tables::STAGED;
use super::transaction::{Table, Transaction, yield_every_few_rows};
use super::{SMALL_WRITE_BYTES_MAX, Store};
use parking_lot::Mutex;
use redb::{ReadableTable, TableHandle};
use std::ops::Bound;

/// Maximum bytes of rows and number of tables that one step removes.
const STEP_BYTES: usize = 4 << 20;
const STEP_TABLES: usize = 64;
/// Estimated overhead of a stored row, in bytes.
const ROW_BYTES: usize = 8;

/// The dropped tables that are not removed yet.
///
/// # Invariants
/// * The next number is greater than the number of any table.
#[derive(Debug, Default)]
pub(super) struct DroppedTables {
    /// Numbers of the tables, and the next number.
    all: Mutex<(Vec<u64>, u64)>,
}

/// Returns the name of a dropped table. It has the prefix of incomplete snapshots, which a start drops, too.
fn name(number: u64) -> String {
    format!("{STAGED}gone/{number}")
}

impl DroppedTables {
    /// Finds the dropped tables that an earlier process has not removed, and drops the tables of incomplete snapshots.
    pub(super) fn load(&self, txn: &Transaction) -> Result<(), StoreError> {
        let tables = txn.redb.list_tables().map_err(StoreError::of)?;
        let staged: Vec<String> =
            tables.map(|table| table.name().to_owned()).filter(|name| name.starts_with(STAGED)).collect();
        let number = |table: &String| table.strip_prefix(&name(0)[..name(0).len() - 1])?.parse::<u64>().ok();
        {
            let mut all = self.all.lock();
            all.0 = staged.iter().filter_map(number).collect();
            all.1 = all.0.iter().max().map_or(0, |last| last + 1);
        }
        staged.iter().filter(|table| number(table).is_none()).try_for_each(|table| self.add(txn, table))
    }

    /// Drops a table, if it exists. If the transaction fails, the store must be opened again, which calls [`DroppedTables::load`].
    pub(super) fn add(&self, txn: &Transaction, table: &str) -> Result<(), StoreError> {
        let mut all = self.all.lock();
        if txn.rename(table, &name(all.1))? {
            let number = all.1;
            all.0.push(number);
            all.1 += 1;
            debug_assert!(all.0.iter().all(|number| *number < all.1), "{:?} are not all below {}", all.0, all.1);
        }
        Ok(())
    }

    fn is_empty(&self) -> bool {
        self.all.lock().0.is_empty()
    }
}

/// Removes about `budget` bytes of rows from the front of a table, and subtracts their size from `budget`. Returns `true` if the whole
/// table was removed.
fn remove_front(txn: &Transaction, number: u64, budget: &mut usize) -> Result<bool, StoreError> {
    // The filters of a run are dropped directly after its blocks. With another table, the read-ahead is only in vain.
    let ahead = ScanAhead::of_tables(&txn.file.begin_read()?, [name(number), name(number + 1)]);
    let name = &name(number);
    let mut table: Table<'_> = txn.table(name)?;
    let mut end = None;
    for (number, row) in entries_with(ahead, table.range(..).map_err(StoreError::of)?).enumerate() {
        yield_every_few_rows(number);
        let (key, stored) = row.map_err(StoreError::of)?;
        if *budget == 0 {
            end = Some(key.value().to_vec());
            break;
        }
        *budget = budget.saturating_sub(key.value().len() + stored.value().len() + ROW_BYTES);
    }
    if let Some(end) = end {
        table.remove_range((Bound::Unbounded, Bound::Excluded(&end)), |_, _| {})?;
        return Ok(false);
    }
    drop(table);
    txn.delete(name).map(|()| true)
}

impl Store {
    /// Returns whether no dropped table is left.
    #[must_use]
    pub fn has_no_dropped_tables(&self) -> bool {
        self.dropped_tables.is_empty()
    }

    /// Removes the next few megabytes of dropped tables.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn remove_dropped(&self) -> Result<(), StoreError> {
        let numbers: Vec<u64> = self.dropped_tables.all.lock().0.iter().copied().take(STEP_TABLES).collect();
        let (mut budget, mut removed) = (STEP_BYTES, vec![]);
        let work = |txn: &Transaction| {
            for number in &numbers {
                if !remove_front(txn, *number, &mut budget)? {
                    break;
                }
                removed.push(*number);
            }
            Ok(())
        };
        self.write_unsynced(SMALL_WRITE_BYTES_MAX, work)?;
        self.dropped_tables.all.lock().0.retain(|number| !removed.contains(number));
        Ok(())
    }
}
