//! Write transactions and their tables. All changes of redb's file pass through these types, so that a
//! [rewrite](super::rewrite) of the file and the block cache learn of each one.

use super::backlog::Backlog;
use super::error::StoreError;
use super::rows_file::RowsFile;
use crate::yielding::yield_thread;
use parking_lot::Mutex;
use redb::{AccessGuard, CursorMut, StorageError, TableDefinition, TableError, TypeName, WriteTransaction};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::{Bound, Deref};
use std::sync::Arc;

pub(super) type ByteSlice = &'static [u8];

/// A cache of the contents of tables.
pub(super) trait TableCache: Send + Sync {
    /// Removes a table that is renamed, deleted, or changed without the cache's knowledge.
    fn forget(&self, name: &str);
}

/// Number of rows after which a write to redb yields the processor, which is about every ten microseconds.
const YIELD_EVERY_ROWS: usize = 16;

/// A key of bytes. It has the type name and the order of `&[u8]`, so a table can be opened with either type.
///
/// Without `SHORTENS`, a branch page has the last key of each child instead of a shorter separator. Tables of blocks
/// need that: a search for a key between a block's last key and the separator would read that block in vain.
#[derive(Debug)]
pub(super) struct BytesKey<const SHORTENS: bool>;

impl<const SHORTENS: bool> redb::Value for BytesKey<SHORTENS> {
    type SelfType<'a> = &'a [u8];
    type AsBytes<'a> = &'a [u8];

    fn fixed_width() -> Option<usize> {
        None
    }

    fn from_bytes<'a>(data: &'a [u8]) -> &'a [u8]
    where
        Self: 'a,
    {
        data
    }

    fn as_bytes<'a, 'b: 'a>(value: &'a &'b [u8]) -> &'a [u8]
    where
        Self: 'b,
    {
        value
    }

    fn type_name() -> TypeName {
        <ByteSlice as redb::Value>::type_name()
    }
}

impl<const SHORTENS: bool> redb::Key for BytesKey<SHORTENS> {
    fn compare(left: &[u8], right: &[u8]) -> Ordering {
        left.cmp(right)
    }

    fn separator<'a>(left: &'a [u8], right: &'a [u8]) -> Cow<'a, [u8]> {
        if SHORTENS { <ByteSlice as redb::Key>::separator(left, right) } else { Cow::Borrowed(left) }
    }
}

/// Returns the definition of a table whose keys and values are bytes. Its name contains a slash.
pub(super) fn bytes_table<const SHORTENS: bool>(name: &str) -> TableDefinition<'_, BytesKey<SHORTENS>, ByteSlice> {
    debug_assert!(name.contains('/'), "{name} would be taken for a table with one entry per shard");
    TableDefinition::new(name)
}

/// A write transaction.
pub(super) struct Transaction {
    pub(super) redb: WriteTransaction,
    /// `None` unless the file is being rewritten.
    pub(super) backlog: Option<Arc<Mutex<Backlog>>>,
    pub(super) cache: Arc<dyn TableCache>,
    pub(super) file: Arc<RowsFile>,
}

impl Transaction {
    /// Opens or creates a table with one entry per shard. A rewrite copies these tables last, so their changes are not
    /// recorded.
    pub(super) fn by_shard<V: redb::Value>(
        &self,
        table: TableDefinition<'_, u32, V>,
    ) -> Result<redb::Table<'_, u32, V>, StoreError> {
        self.redb.open_table(table).map_err(StoreError::of)
    }

    /// Opens or creates a table of bytes.
    pub(super) fn table<const SHORTENS: bool>(&self, name: &str) -> Result<Table<'_, SHORTENS>, StoreError> {
        if SHORTENS {
            self.cache.forget(name); // only the writers of runs record their changes
        }
        let table = self.redb.open_table(bytes_table(name)).map_err(StoreError::of)?;
        let changes = self.backlog.as_deref().map(|backlog| Changes { backlog, name: name.to_owned(), keys: vec![] });
        Ok(Table { table, changes })
    }

    /// Renames a table of bytes. Returns whether it exists.
    pub(super) fn rename(&self, from: &str, to: &str) -> Result<bool, StoreError> {
        self.cache.forget(from);
        self.cache.forget(to);
        match self.redb.rename_table(bytes_table::<true>(from), bytes_table::<true>(to)) {
            Ok(()) => self.backlog.iter().for_each(|backlog| backlog.lock().record_move(from, Some(to))),
            Err(TableError::TableDoesNotExist(_)) => return Ok(false),
            Err(error) => return Err(StoreError::of(error)),
        }
        Ok(true)
    }

    /// Deletes a table of bytes, if it exists. That reads all its pages.
    pub(super) fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.backlog.iter().for_each(|backlog| backlog.lock().record_move(name, None));
        self.cache.forget(name);
        self.redb.delete_table(bytes_table::<true>(name)).map(drop).map_err(StoreError::of)
    }
}

/// The keys that were changed in an open table. They are added to the backlog when the table is closed.
struct Changes<'a> {
    backlog: &'a Mutex<Backlog>,
    name: String,
    keys: Vec<Vec<u8>>,
}

impl Drop for Changes<'_> {
    fn drop(&mut self) {
        self.backlog.lock().record_keys(std::mem::take(&mut self.name), std::mem::take(&mut self.keys));
    }
}

fn record(changes: &mut Option<Changes<'_>>, key: &[u8]) {
    if let Some(changes) = changes {
        changes.keys.push(key.to_vec());
    }
}

/// An open table of bytes. It dereferences to redb's table for reads.
pub(super) struct Table<'a, const SHORTENS: bool = true> {
    table: redb::Table<'a, BytesKey<SHORTENS>, ByteSlice>,
    changes: Option<Changes<'a>>,
}

impl<'a, const SHORTENS: bool> Deref for Table<'a, SHORTENS> {
    type Target = redb::Table<'a, BytesKey<SHORTENS>, ByteSlice>;

    fn deref(&self) -> &Self::Target {
        &self.table
    }
}

impl<'a, const SHORTENS: bool> Table<'a, SHORTENS> {
    /// Writes an entry, and returns the value that it replaces.
    pub(super) fn insert(
        &mut self,
        key: &[u8],
        value: &[u8],
    ) -> Result<Option<AccessGuard<'_, ByteSlice>>, StorageError> {
        record(&mut self.changes, key);
        self.table.insert(key, value)
    }

    /// Removes an entry, and returns its value.
    pub(super) fn remove(&mut self, key: &[u8]) -> Result<Option<AccessGuard<'_, ByteSlice>>, StorageError> {
        record(&mut self.changes, key);
        self.table.remove(key)
    }

    /// Removes the entries of a range, and passes each key and value to `removed`.
    pub(super) fn remove_range(
        &mut self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        mut removed: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), StoreError> {
        let remove = |key: &[u8], value: &[u8]| {
            record(&mut self.changes, key);
            removed(key, value);
            false
        };
        self.table.retain_in(range, remove).map_err(StoreError::of)
    }

    /// Returns the gap after the last entry below a bound.
    pub(super) fn gap(&mut self, below: Bound<&[u8]>) -> Result<Gap<'_, 'a, SHORTENS>, StoreError> {
        let cursor = self.table.upper_bound_mut(below).map_err(StoreError::of)?;
        Ok(Gap { cursor, changes: &mut self.changes })
    }
}

/// A position between two entries. Inserting many entries there is cheaper than a lookup for each.
pub(super) struct Gap<'t, 'a, const SHORTENS: bool> {
    cursor: CursorMut<'t, BytesKey<SHORTENS>, ByteSlice>,
    changes: &'t mut Option<Changes<'a>>,
}

impl<const SHORTENS: bool> Gap<'_, '_, SHORTENS> {
    /// Inserts an entry after the previously inserted one. Fails if its key does not belong there.
    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        record(self.changes, key);
        self.cursor.insert_before(key, value).map_err(|error| StoreError(error.to_string()))
    }

    /// Writes the entries that are still buffered.
    pub(super) fn close(self) -> Result<(), StoreError> {
        self.cursor.close().map_err(StoreError::of)
    }
}

/// Calls [`yield_thread`] for every [`YIELD_EVERY_ROWS`]th row.
pub(super) fn yield_every_few_rows(rows: usize) {
    if rows.is_multiple_of(YIELD_EVERY_ROWS) {
        yield_thread();
    }
}
