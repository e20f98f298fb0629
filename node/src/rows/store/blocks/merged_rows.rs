//! Iterates over a key range of several tables of a shard, in either direction.

use super::block::{Chunks, PackedRows, ROW_HEAD_BYTES};
use super::cached::{Access, BlockCursor, CachedTables};
use super::read_ahead::ScanAhead;
use super::reading::{BlockRows, Guard, RowTables, RunTables};
use crate::rows::memtable::Key;
use crate::rows::store::disk_waits;
use crate::rows::store::error::StoreError;
use crate::rows::store::rows_file::RowsFile;
use crate::rows::store::stored_row::{StoredRow, decode_row};
use crate::rows::store::transaction::{ByteSlice, BytesKey};
use bytes::Bytes;
use smallvec::SmallVec;
use std::cmp::Ordering;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::{Range, RangeBounds};
use std::sync::Arc;

type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);
type PlainRange = redb::OwnedRange<ByteSlice, ByteSlice>;

/// A flushed row, or a tombstone.
pub struct BaseRow(RowBytes);

enum RowBytes {
    Plain { key: Guard, stored: Guard },
    Packed { row: Bytes, key_end: usize },
}

impl BaseRow {
    /// Returns the key.
    #[must_use]
    #[inline]
    pub fn key(&self) -> &[u8] {
        match &self.0 {
            RowBytes::Plain { key, .. } => key.value(),
            RowBytes::Packed { row, key_end } => &row[ROW_HEAD_BYTES..*key_end],
        }
    }

    /// Returns the stored row, which is empty for a tombstone.
    #[must_use]
    #[inline]
    pub fn stored(&self) -> &[u8] {
        match &self.0 {
            RowBytes::Plain { stored, .. } => stored.value(),
            RowBytes::Packed { row, key_end } => &row[*key_end..],
        }
    }

    /// Decodes the row. A tombstone is a row that has always been expired.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn split(&self) -> Result<StoredRow<'_>, StoreError> {
        match self.stored() {
            [] => Ok(StoredRow { version: 0, expires: 0, value: &[] }),
            stored => decode_row(stored),
        }
    }
}

/// Iterator over the rows and tombstones of a key range. A newer table hides the same key in older ones.
pub struct MergedRows {
    /// From new to old.
    sources: SmallVec<Source, 1>,
    /// Bytes of the rows that were skipped because newer ones hide them.
    pub(super) hidden_bytes: usize,
    /// Last, so that its file is dropped after the sources.
    context: Context,
}

/// What all sources have in common.
struct Context {
    /// The bound at which the iteration ends. Blocks may extend beyond it.
    limit: Bound<Vec<u8>>,
    reverse: bool,
    file: Arc<RowsFile>,
}

struct Source {
    rows: SourceRows,
    /// The next row, if it was read. It is read only when it is needed, because that may decode a block.
    head: Option<BaseRow>,
}

enum SourceRows {
    Plain(Box<PlainRange>),
    Blocks(BlockRange),
}

impl MergedRows {
    /// Iterates over a range of a table with one entry per row, in ascending order.
    pub fn of_plain(rows: PlainRange, tables: &RowTables) -> Self {
        let sources = [Source { rows: SourceRows::Plain(Box::new(rows)), head: None }].into();
        Self { sources, ..Self::empty(tables, (Unbounded, Unbounded), false) }
    }

    fn empty(tables: &RowTables, range: KeyRange<'_>, reverse: bool) -> Self {
        let limit = if reverse { range.0 } else { range.1 }.map(<[u8]>::to_vec);
        Self {
            sources: SmallVec::new(),
            hidden_bytes: 0,
            context: Context { limit, reverse, file: tables.file.clone() },
        }
    }

    /// Like [`MergedRows::of_all`], through the block cache.
    pub fn of_cached(
        tables: &RowTables,
        cached: &CachedTables,
        range: KeyRange<'_>,
        reverse: bool,
        access: &Access,
    ) -> Result<Self, StoreError> {
        let mut merged = Self::empty(tables, range, reverse);
        for table in &cached.tables {
            let blocks = Blocks::Cached(BlockCursor::new(table, range, reverse, access)?);
            merged.add_blocks(blocks, table.run().filter(|_| access.may_wait), range)?;
        }
        Ok(merged)
    }

    /// Iterates over a range of all tables of a shard.
    pub fn of_all(tables: &RowTables, range: KeyRange<'_>, reverse: bool) -> Result<Self, StoreError> {
        let mut merged = Self::of_runs(tables, 0..tables.runs.len(), range, reverse)?;
        merged.add_plain(tables, range)?;
        tables.base.iter().try_for_each(|base| merged.add_run(base, range))?;
        Ok(merged)
    }

    /// Iterates over a range of some runs.
    pub(super) fn of_runs(
        tables: &RowTables,
        runs: Range<usize>,
        range: KeyRange<'_>,
        reverse: bool,
    ) -> Result<Self, StoreError> {
        let mut merged = Self::empty(tables, range, reverse);
        tables.runs[runs].iter().rev().try_for_each(|run| merged.add_run(run, range))?;
        Ok(merged)
    }

    fn add_run(&mut self, run: &Arc<RunTables>, range: KeyRange<'_>) -> Result<(), StoreError> {
        self.add_blocks(Blocks::stored(run, range, self.context.reverse)?, Some(run), range)
    }

    /// Adds a source that reads ahead in `run`.
    fn add_blocks(
        &mut self,
        blocks: Blocks,
        run: Option<&Arc<RunTables>>,
        range: KeyRange<'_>,
    ) -> Result<(), StoreError> {
        let ahead = run.map(|run| ScanAhead::new(run.clone(), self.context.reverse));
        let rows = SourceRows::Blocks(BlockRange::new(blocks, ahead, range, &self.context)?);
        self.sources.push(Source { rows, head: None });
        Ok(())
    }

    /// Adds the plain table, if present, as the oldest source.
    pub(super) fn add_plain(&mut self, tables: &RowTables, range: KeyRange<'_>) -> Result<(), StoreError> {
        if let Some(plain) = &tables.plain {
            let rows = SourceRows::Plain(Box::new(plain.range_owned(range).map_err(StoreError::of)?));
            self.sources.push(Source { rows, head: None });
        }
        Ok(())
    }

    /// Returns the next row or tombstone.
    #[inline]
    pub fn next(&mut self) -> Result<Option<BaseRow>, StoreError> {
        let row = match &mut self.sources[..] {
            [only] => only.rows.next(&self.context)?,
            _ => self.next_of_several()?,
        };
        let limit = self.context.limit.as_ref().map(Vec::as_slice);
        let range = if self.context.reverse { (limit, Unbounded) } else { (Unbounded, limit) };
        if row.as_ref().is_some_and(|row| RangeBounds::<[u8]>::contains(&range, row.key())) {
            return Ok(row);
        }
        self.sources.clear();
        Ok(None)
    }

    fn next_of_several(&mut self) -> Result<Option<BaseRow>, StoreError> {
        let earlier = if self.context.reverse { Ordering::Greater } else { Ordering::Less };
        let mut first: Option<&mut Option<BaseRow>> = None;
        for Source { rows, head } in &mut self.sources {
            if head.is_none() {
                *head = rows.next(&self.context)?;
            }
            let Some(row) = head else { continue };
            match first.as_deref().and_then(Option::as_ref).map(|first| row.key().cmp(first.key())) {
                // A newer source hides this row, even if a later source turns out to have an earlier one.
                Some(Ordering::Equal) => {
                    self.hidden_bytes += row.key().len() + row.stored().len();
                    *head = None;
                }
                Some(order) if order != earlier => {}
                Some(_) | None => first = Some(head),
            }
        }
        Ok(first.and_then(Option::take))
    }
}

impl SourceRows {
    #[inline]
    fn next(&mut self, context: &Context) -> Result<Option<BaseRow>, StoreError> {
        match self {
            Self::Blocks(blocks) => blocks.next(context),
            Self::Plain(rows) => {
                let entry =
                    if context.reverse { rows.next_back() } else { rows.next() }.transpose().map_err(StoreError::of)?;
                Ok(entry.map(|(key, stored)| BaseRow(RowBytes::Plain { key, stored })))
            }
        }
    }
}

/// The blocks of a table from the start of a range on, in the direction of the iteration.
enum Blocks {
    Stored(Box<redb::OwnedRange<BytesKey<false>, ByteSlice>>),
    Cached(BlockCursor),
}

impl Blocks {
    fn stored(run: &RunTables, (start, end): KeyRange<'_>, reverse: bool) -> Result<Self, StoreError> {
        // A reverse iteration starts in the first block that ends at or after the end of the range.
        let highest = match end {
            Included(end) | Excluded(end) if reverse => run.blocks.range_owned(end..).map_err(StoreError::of)?.next(),
            Included(_) | Excluded(_) | Unbounded => None,
        };
        let highest = highest.transpose().map_err(StoreError::of)?;
        let highest = highest.as_ref().map_or(Unbounded, |(last_key, _)| Included(last_key.value()));
        Ok(Self::Stored(Box::new(run.blocks.range_owned((start, highest)).map_err(StoreError::of)?)))
    }

    /// Returns the last key and the chunks of the next block.
    fn next(&mut self, context: &Context) -> Result<Option<(Key, Chunks)>, StoreError> {
        let entry = match self {
            Self::Cached(cursor) => return cursor.next(context.reverse),
            Self::Stored(blocks) if context.reverse => blocks.next_back(),
            Self::Stored(blocks) => blocks.next(),
        };
        let Some((last_key, block)) = entry.transpose().map_err(StoreError::of)? else { return Ok(None) };
        Ok(Some((Key::from(last_key.value()), BlockRows::of(last_key.value(), block, &context.file)?.chunks)))
    }
}

/// The rows of these blocks.
struct BlockRange {
    /// `None` after the last block.
    blocks: Option<Blocks>,
    ahead: Option<ScanAhead>,
    block: BlockRows,
    /// The offsets of the rows of its current chunk, in a reverse iteration.
    starts: Vec<usize>,
}

impl BlockRange {
    fn new(
        blocks: Blocks,
        ahead: Option<ScanAhead>,
        (start, end): KeyRange<'_>,
        context: &Context,
    ) -> Result<Self, StoreError> {
        let reverse = context.reverse;
        let mut range = Self { blocks: Some(blocks), ahead, block: BlockRows::default(), starts: vec![] };
        range.open_block(context)?;
        match if reverse { end } else { start } {
            Included(key) | Excluded(key) if reverse => range.block.chunks.skip_after(key),
            Included(key) | Excluded(key) => range.block.chunks.skip_before(key),
            Unbounded => {}
        }
        range.read_chunk(context)?;
        let contains = |bounds: KeyRange<'_>, key: &[u8]| RangeBounds::<[u8]>::contains(&bounds, key);
        if reverse {
            let kept = PackedRows(&range.block.rows).split_while(|key| contains((Unbounded, end), key)).0.len();
            range.block.rows.truncate(kept);
            range.starts.retain(|start| *start < kept);
        } else {
            range.block.pass(|key| !contains((start, Unbounded), key));
        }
        Ok(range)
    }

    fn open_block(&mut self, context: &Context) -> Result<(), StoreError> {
        let Some(blocks) = &mut self.blocks else { return Ok(()) };
        let (block, has_waited) = disk_waits::observe(|| blocks.next(context));
        let Some((last_key, chunks)) = block? else {
            self.blocks = None;
            return Ok(());
        };
        if let Some(ahead) = &mut self.ahead {
            ahead.pass(&last_key, has_waited, context.limit.as_ref().map(Vec::as_slice));
        }
        self.block = BlockRows { chunks, rows: Bytes::new() };
        Ok(())
    }

    /// Continues with the next chunk, which may be in the next block.
    fn read_chunk(&mut self, context: &Context) -> Result<(), StoreError> {
        self.block.read_chunk(context.reverse, &context.file)?;
        if self.block.rows.is_empty() {
            self.open_block(context)?;
            self.block.read_chunk(context.reverse, &context.file)?;
        }
        if context.reverse {
            let rows = PackedRows(&self.block.rows);
            self.starts.extend(rows.scan(0, |end, row| Some(std::mem::replace(end, *end + row.packed.len()))));
        }
        Ok(())
    }

    #[inline]
    fn next(&mut self, context: &Context) -> Result<Option<BaseRow>, StoreError> {
        if self.block.rows.is_empty() && self.blocks.is_some() {
            self.read_chunk(context)?;
        }
        let rows = &mut self.block.rows;
        let start = self.starts.pop().unwrap_or(0);
        let Some(row) = PackedRows(&rows[start..]).peek() else { return Ok(None) };
        let (key_end, length) = (ROW_HEAD_BYTES + row.key.len(), row.packed.len());
        let row = if context.reverse { rows.split_off(start) } else { rows.split_to(length) };
        Ok(Some(BaseRow(RowBytes::Packed { row, key_end })))
    }
}
