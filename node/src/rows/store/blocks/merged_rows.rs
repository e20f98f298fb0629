//! Iterates over a key range of several tables of a shard, in either direction.

use super::block::{PackedRows, ROW_HEAD_BYTES};
use super::reading::{BlockRows, Guard, RowTables, RunTables};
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
type PlainRange = redb::Range<'static, ByteSlice, ByteSlice>;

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
    sources: SmallVec<[Source; 1]>,
    /// The bound at which the iteration ends. Blocks may extend beyond it.
    limit: Bound<Vec<u8>>,
    reverse: bool,
    /// Bytes of the rows that were skipped because newer ones hide them.
    pub(super) hidden_bytes: usize,
    /// Last, so that it is dropped after the sources.
    file: Arc<RowsFile>,
}

struct Source {
    rows: SourceRows,
    /// The next row, if it was read. It is read only when it is needed, because that may decode a block.
    head: Option<BaseRow>,
}

enum SourceRows {
    Plain(PlainRange),
    Blocks(BlockRange),
}

impl MergedRows {
    /// Iterates over a range of a table with one entry per row, in ascending order.
    pub fn of_plain(rows: PlainRange, tables: &RowTables) -> Self {
        let sources = [Source { rows: SourceRows::Plain(rows), head: None }].into();
        Self { sources, limit: Unbounded, reverse: false, hidden_bytes: 0, file: tables.file.clone() }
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
        let limit = if reverse { range.0 } else { range.1 }.map(<[u8]>::to_vec);
        let mut merged = Self { sources: SmallVec::new(), limit, reverse, hidden_bytes: 0, file: tables.file.clone() };
        tables.runs[runs].iter().rev().try_for_each(|run| merged.add_run(run, range))?;
        Ok(merged)
    }

    fn add_run(&mut self, run: &RunTables, range: KeyRange<'_>) -> Result<(), StoreError> {
        let rows = SourceRows::Blocks(BlockRange::new(run, range, self.reverse, &self.file)?);
        self.sources.push(Source { rows, head: None });
        Ok(())
    }

    /// Adds the plain table, if present, as the oldest source.
    pub(super) fn add_plain(&mut self, tables: &RowTables, range: KeyRange<'_>) -> Result<(), StoreError> {
        if let Some(plain) = &tables.plain {
            let rows = SourceRows::Plain(plain.range::<&[u8]>(range).map_err(StoreError::of)?);
            self.sources.push(Source { rows, head: None });
        }
        Ok(())
    }

    /// Returns the next row or tombstone.
    #[inline]
    pub fn next(&mut self) -> Result<Option<BaseRow>, StoreError> {
        let row = match &mut self.sources[..] {
            [only] => only.rows.next(self.reverse, &self.file)?,
            _ => self.next_of_several()?,
        };
        let limit = self.limit.as_ref().map(Vec::as_slice);
        let range = if self.reverse { (limit, Unbounded) } else { (Unbounded, limit) };
        if row.as_ref().is_some_and(|row| RangeBounds::<[u8]>::contains(&range, row.key())) {
            return Ok(row);
        }
        self.sources.clear();
        Ok(None)
    }

    fn next_of_several(&mut self) -> Result<Option<BaseRow>, StoreError> {
        let earlier = if self.reverse { Ordering::Greater } else { Ordering::Less };
        let mut first: Option<&mut Option<BaseRow>> = None;
        for Source { rows, head } in &mut self.sources {
            if head.is_none() {
                *head = rows.next(self.reverse, &self.file)?;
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
    fn next(&mut self, reverse: bool, file: &RowsFile) -> Result<Option<BaseRow>, StoreError> {
        match self {
            Self::Blocks(blocks) => blocks.next(reverse, file),
            Self::Plain(rows) => {
                let entry = if reverse { rows.next_back() } else { rows.next() }.transpose().map_err(StoreError::of)?;
                Ok(entry.map(|(key, stored)| BaseRow(RowBytes::Plain { key, stored })))
            }
        }
    }
}

/// The rows of a run from the start of a range on, in the direction of the iteration.
struct BlockRange {
    /// `None` after the last block.
    blocks: Option<redb::Range<'static, BytesKey<false>, ByteSlice>>,
    block: BlockRows,
    /// The offsets of the rows of its current chunk, in a reverse iteration.
    starts: Vec<usize>,
}

impl BlockRange {
    fn new(run: &RunTables, (start, end): KeyRange<'_>, reverse: bool, file: &RowsFile) -> Result<Self, StoreError> {
        // A reverse iteration starts in the first block that ends at or after the end of the range.
        let highest = match end {
            Included(end) | Excluded(end) if reverse => run.blocks.range(end..).map_err(StoreError::of)?.next(),
            Included(_) | Excluded(_) | Unbounded => None,
        };
        let highest = highest.transpose().map_err(StoreError::of)?;
        let highest = highest.as_ref().map_or(Unbounded, |(last_key, _)| Included(last_key.value()));
        let blocks = run.blocks.range::<&[u8]>((start, highest)).map_err(StoreError::of)?;
        let mut range = Self { blocks: Some(blocks), block: BlockRows::default(), starts: vec![] };
        range.open_block(reverse, file)?;
        match if reverse { end } else { start } {
            Included(key) | Excluded(key) if reverse => range.block.chunks.skip_after(key),
            Included(key) | Excluded(key) => range.block.chunks.skip_before(key),
            Unbounded => {}
        }
        range.read_chunk(reverse, file)?;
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

    fn open_block(&mut self, reverse: bool, file: &RowsFile) -> Result<(), StoreError> {
        let entry = self.blocks.as_mut().and_then(|blocks| if reverse { blocks.next_back() } else { blocks.next() });
        match entry.transpose().map_err(StoreError::of)? {
            Some((last_key, block)) => self.block = BlockRows::of(last_key.value(), block, file)?,
            None => self.blocks = None,
        }
        Ok(())
    }

    /// Continues with the next chunk, which may be in the next block.
    fn read_chunk(&mut self, reverse: bool, file: &RowsFile) -> Result<(), StoreError> {
        self.block.read_chunk(reverse, file)?;
        if self.block.rows.is_empty() {
            self.open_block(reverse, file)?;
            self.block.read_chunk(reverse, file)?;
        }
        if reverse {
            let rows = PackedRows(&self.block.rows);
            self.starts.extend(rows.scan(0, |end, row| Some(std::mem::replace(end, *end + row.packed.len()))));
        }
        Ok(())
    }

    #[inline]
    fn next(&mut self, reverse: bool, file: &RowsFile) -> Result<Option<BaseRow>, StoreError> {
        if self.block.rows.is_empty() && self.blocks.is_some() {
            self.read_chunk(reverse, file)?;
        }
        let rows = &mut self.block.rows;
        let start = self.starts.pop().unwrap_or(0);
        let Some(row) = PackedRows(&rows[start..]).peek() else { return Ok(None) };
        let (key_end, length) = (ROW_HEAD_BYTES + row.key.len(), row.packed.len());
        let row = if reverse { rows.split_off(start) } else { rows.split_to(length) };
        Ok(Some(BaseRow(RowBytes::Packed { row, key_end })))
    }
}
