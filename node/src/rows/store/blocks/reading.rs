//! Reads single rows from the tables of a shard in redb, bypassing the block cache.

use super::block::{Chunks, PackedRows};
use super::filter::{self, KeyHash};
use super::layout::{BASE, Layout};
use super::tree::Tree;
use crate::rows::store::error::StoreError;
use crate::rows::store::rows_file::RowsFile;
use crate::rows::store::tables::{Rows, rows_named};
use crate::rows::store::transaction::{ByteSlice, BytesKey, bytes_table};
use bytes::{Buf, Bytes};
use redb::{OwnedAccessGuard, ReadOnlyTable, ReadTransaction, ReadableTable, ReadableTableMetadata, TableError};
use std::io;
use std::ops::Bound::{self, Included};
use std::sync::Arc;

pub(super) type RunTable = ReadOnlyTable<BytesKey<false>, ByteSlice>;
pub(super) type Guard = OwnedAccessGuard<ByteSlice>;

/// A stored row that was read.
pub enum FoundRow {
    Plain(Guard),
    Packed(Bytes),
}

impl AsRef<[u8]> for FoundRow {
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Plain(guard) => guard.value(),
            Self::Packed(bytes) => bytes,
        }
    }
}

/// The tables of a run in a read snapshot.
pub(super) struct RunTables {
    /// The name of the table of blocks.
    pub(super) name: String,
    pub(super) blocks: RunTable,
    pub(super) filters: RunTable,
}

impl RunTables {
    pub(super) fn open(read: &ReadTransaction, [name, filters]: [String; 2]) -> Result<Arc<Self>, StoreError> {
        let open = |name: &str| read.open_table(bytes_table(name)).map_err(StoreError::of);
        Ok(Arc::new(Self { blocks: open(&name)?, filters: open(&filters)?, name }))
    }

    /// Returns whether the filters admit a key.
    pub(super) fn may_contain(&self, key: &[u8]) -> Result<bool, StoreError> {
        let next = self.filters.range(key..).map_err(StoreError::of)?.next().transpose().map_err(StoreError::of)?;
        Ok(next.is_some_and(|(_, filter)| filter::may_contain(filter.value(), KeyHash::of(key))))
    }
}

/// The tables with the rows of a shard in a read snapshot.
pub struct RowTables {
    /// From old to new.
    pub(super) runs: Vec<Arc<RunTables>>,
    pub(super) plain: Option<Arc<Rows>>,
    pub(super) base: Option<Arc<RunTables>>,
    rows: u64,
    /// Last, so that it is dropped after the tables.
    pub file: Arc<RowsFile>,
}

impl RowTables {
    /// Opens the tables of a tree in a transaction of `file`. Returns `None` if it has none.
    pub fn open(
        file: &Arc<RowsFile>,
        read: &ReadTransaction,
        tree: Tree,
        layout: Option<&Layout>,
    ) -> Result<Option<Self>, StoreError> {
        let open_plain = || read.open_table(rows_named(&tree.plain_name())).map(Arc::new);
        let open_run = |number: u32| RunTables::open(read, tree.run_names(number));
        let Some(layout) = layout else {
            let plain = match open_plain() {
                Err(TableError::TableDoesNotExist(_)) => return Ok(None),
                opened => opened.map_err(StoreError::of)?,
            };
            let rows = plain.len().map_err(StoreError::of)?;
            return Ok(Some(Self { runs: vec![], plain: Some(plain), base: None, rows, file: file.clone() }));
        };
        Ok(Some(Self {
            runs: layout.runs.iter().map(|run| open_run(run.number)).collect::<Result<_, StoreError>>()?,
            plain: layout.plain.map(|_| open_plain()).transpose().map_err(StoreError::of)?,
            base: (!layout.base.is_empty()).then(|| open_run(BASE)).transpose()?,
            rows: layout.estimated_rows(tree),
            file: file.clone(),
        }))
    }

    /// Returns the number of rows, which is an estimate while there are runs.
    pub fn len(&self) -> u64 {
        self.rows
    }

    /// Returns whether there are runs above the base, each of which a scan must read.
    pub fn has_runs(&self) -> bool {
        !self.runs.is_empty()
    }

    /// Returns the runs above the base as tables of their own.
    pub fn only_runs(&self) -> Self {
        Self { runs: self.runs.clone(), plain: None, base: None, rows: 0, file: self.file.clone() }
    }

    /// Returns the stored row of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<FoundRow>, StoreError> {
        let in_run = |at: usize, hash: KeyHash| RunLookup::default().get(&self.runs[at], key, hash, &self.file);
        // The filter of the base is skipped: it would cost a page, like the block itself.
        self.find(key, in_run, |base| {
            let next =
                base.blocks.range_owned(key..).map_err(StoreError::of)?.next().transpose().map_err(StoreError::of)?;
            next.map_or(Ok(None), |(last_key, block)| {
                BlockRows::of(last_key.value(), block, &self.file)?.find(key, &self.file)
            })
        })
    }

    /// Returns the newest stored row or tombstone of a key in the runs.
    pub fn get_in_runs(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let hash = KeyHash::of(key);
        self.runs
            .iter()
            .rev()
            .find_map(|run| RunLookup::default().get(run, key, hash, &self.file).transpose())
            .transpose()
    }

    /// Looks for a key from the newest table to the oldest.
    fn find(
        &self,
        key: &[u8],
        mut in_run: impl FnMut(usize, KeyHash) -> Result<Option<Bytes>, StoreError>,
        in_base: impl FnOnce(&RunTables) -> Result<Option<Bytes>, StoreError>,
    ) -> Result<Option<FoundRow>, StoreError> {
        if self.has_runs() {
            let hash = KeyHash::of(key);
            for at in (0..self.runs.len()).rev() {
                if let Some(stored) = in_run(at, hash)? {
                    return Ok((!stored.is_empty()).then_some(FoundRow::Packed(stored)));
                }
            }
        }
        if let Some(plain) = &self.plain
            && let Some(stored) = plain.get_owned(key).map_err(StoreError::of)?
        {
            return Ok(Some(FoundRow::Plain(stored)));
        }
        Ok(self.base.as_deref().map_or(Ok(None), in_base)?.map(FoundRow::Packed))
    }

    /// Reads the filters of a key range, so that their pages are compared with their checksums.
    pub fn read_filters(&self, range: (Bound<&[u8]>, Bound<&[u8]>)) -> Result<(), StoreError> {
        for run in self.runs.iter().chain(&self.base) {
            let mut filters = run.filters.range(range).map_err(StoreError::of)?;
            filters.try_for_each(|filter| filter.map(drop)).map_err(StoreError::of)?;
        }
        Ok(())
    }
}

/// Looks up keys in ascending order. Reads each filter and each block at most once.
pub struct SortedLookup<'a> {
    tables: &'a RowTables,
    runs: Vec<RunLookup>,
    base: RunLookup,
}

impl<'a> SortedLookup<'a> {
    pub fn new(tables: &'a RowTables) -> Self {
        Self { tables, runs: tables.runs.iter().map(|_| RunLookup::default()).collect(), base: RunLookup::default() }
    }

    /// Returns the stored row of a key that is not lower than any earlier one.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<FoundRow>, StoreError> {
        let Self { tables, runs, base } = self;
        let in_run = |at: usize, hash: KeyHash| runs[at].get(&tables.runs[at], key, hash, &tables.file);
        tables.find(key, in_run, |run| base.get(run, key, KeyHash::of(key), &tables.file))
    }
}

/// The position of a [`SortedLookup`] in one run.
#[derive(Default)]
struct RunLookup {
    /// The last key and the filter of the current block.
    filter: Option<(OwnedAccessGuard<BytesKey<false>>, Guard)>,
    /// Its rows after the last key that was looked up, once it was read.
    rows: Option<BlockRows>,
    is_after_last_block: bool,
}

impl RunLookup {
    /// Returns the stored row or the tombstone of a key.
    fn get(
        &mut self,
        run: &RunTables,
        key: &[u8],
        hash: KeyHash,
        file: &RowsFile,
    ) -> Result<Option<Bytes>, StoreError> {
        if !self.is_after_last_block && self.filter.as_ref().is_none_or(|(last_key, _)| last_key.value() < key) {
            let mut filters = run.filters.range_owned((Included(key), Bound::Unbounded)).map_err(StoreError::of)?;
            let filter = filters.next().transpose().map_err(StoreError::of)?;
            *self = Self { is_after_last_block: filter.is_none(), filter, rows: None };
        }
        let Some((last_key, _)) = self.filter.as_ref().filter(|(_, it)| filter::may_contain(it.value(), hash)) else {
            return Ok(None);
        };
        let rows = match &mut self.rows {
            Some(rows) => rows,
            unread => {
                let block = run.blocks.get_owned(last_key.value()).map_err(StoreError::of)?;
                unread.insert(BlockRows::of(
                    last_key.value(),
                    block.ok_or_else(|| report_invalid("a filter", file))?,
                    file,
                )?)
            }
        };
        rows.find(key, file)
    }
}

/// The rows of a block that were not passed yet. An invalid block stops the node, like a page that does not match its
/// checksum.
#[derive(Default)]
pub(super) struct BlockRows {
    pub(super) chunks: Chunks,
    /// The remaining rows of the current chunk.
    pub(super) rows: Bytes,
}

impl BlockRows {
    pub(super) fn of(last_key: &[u8], block: Guard, file: &RowsFile) -> Result<Self, StoreError> {
        let chunks = Chunks::of(last_key, Bytes::from_owner(FoundRow::Plain(block)));
        Ok(Self { chunks: chunks.map_err(|_| report_invalid("a block", file))?, rows: Bytes::new() })
    }

    /// Continues with the next chunk. There are no rows after the last one.
    pub(super) fn read_chunk(&mut self, reverse: bool, file: &RowsFile) -> Result<(), StoreError> {
        self.rows = self.chunks.pop(reverse).map_err(|_| report_invalid("a block", file))?;
        Ok(())
    }

    /// Passes the rows of the current chunk whose keys satisfy `is_passed`.
    pub(super) fn pass(&mut self, is_passed: impl Fn(&[u8]) -> bool) {
        self.rows.advance(PackedRows(&self.rows).split_while(is_passed).0.len());
    }

    /// Passes the rows before a key, and returns the stored row of that key.
    fn find(&mut self, key: &[u8], file: &RowsFile) -> Result<Option<Bytes>, StoreError> {
        self.pass(|other| other < key);
        if self.rows.is_empty() {
            self.chunks.skip_before(key);
            self.read_chunk(false, file)?;
            self.pass(|other| other < key);
        }
        let row = PackedRows(&self.rows).peek().filter(|row| row.key == key);
        Ok(row.map(|row| self.rows.slice_ref(row.stored)))
    }
}

#[cold]
pub(super) fn report_invalid(what: &str, file: &RowsFile) -> StoreError {
    let error = StoreError::invalid(what);
    file.file.report_unreadable(&io::Error::other(error.0.clone()));
    error
}
