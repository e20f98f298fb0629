//! Gets and scans of one table through its index. Loads the spans and blocks that are missing.

use super::Access;
use super::block::{CachedBlock, LARGE_BYTES};
use super::index::TableIndex;
use super::span::{BlockEntry, FilterSpan, Interval, Probe};
use super::versions::RecentReads;
use crate::rows::gaps::next_key;
use crate::rows::memtable::{Key, KeyRange};
use crate::rows::store::blocks::block::Chunks;
use crate::rows::store::blocks::filter::{self, KeyHash};
use crate::rows::store::blocks::reading::{FoundRow, RunTables, report_invalid};
use crate::rows::store::cache::{BlockCache, Priority};
use crate::rows::store::disk_waits;
use crate::rows::store::error::StoreError;
use crate::rows::store::rows_file::RowsFile;
use crate::rows::store::tables::Rows;
use crate::rows::store::transaction::{ByteSlice, BytesKey};
use bytes::Bytes;
use redb::{AccessGuard, ReadOnlyTable, ReadableTable, StorageError};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

/// A new span ends after this many bytes on each side of the requested key, because they are read sequentially.
const SIDE_BYTES_MAX: usize = 4 << 10;
/// No further neighbours are loaded after a larger block.
const NEIGHBOUR_BYTES_MAX: usize = 16 << 10;

/// The keys and filters on one side of a key, from near to far, and the key that follows them.
type Side = (Vec<(Key, Vec<u8>)>, Option<Key>);

/// A table in a read snapshot.
pub(super) enum Stored {
    Run(Arc<RunTables>),
    Plain(Arc<Rows>),
}

/// A table in a read snapshot, with the index of the same version.
pub struct CachedTable {
    pub(super) stored: Stored,
    pub(super) index: Arc<TableIndex>,
    pub(super) span_blocks: usize,
    pub(super) reads: Arc<RecentReads>,
    pub(super) cache: Arc<BlockCache>,
    /// Last, so that it is dropped after the table.
    pub(super) file: Arc<RowsFile>,
}

impl CachedTable {
    /// Returns the tables of the run, unless this is a plain table.
    pub(in crate::rows::store::blocks) fn run(&self) -> Option<&Arc<RunTables>> {
        if let Stored::Run(run) = &self.stored { Some(run) } else { None }
    }

    pub(super) fn has_span_of(&self, key: &[u8]) -> bool {
        self.index.span(Probe::At(key), Priority::Probation).is_some()
    }

    /// Calls `copy` with the stored row or the tombstone of a key.
    #[inline]
    pub(super) fn get<T>(
        &self,
        key: &[u8],
        hash: KeyHash,
        access: &Access,
        copy: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, StoreError> {
        let (span, at) = self.seek(key, access)?;
        let may_have_key = || match self.stored {
            Stored::Run(_) => filter::may_contain(span.filter(at), hash),
            Stored::Plain(_) => span.entry(at).last_key == key,
        };
        if at == span.len() || !may_have_key() {
            return Ok(None);
        }
        self.reads.record();
        let block = self.block(&span, at, access, Priority::Requested)?;
        let found = block.get(key, hash, copy).map_err(|_| report_invalid("a block", &self.file));
        if let Some(unpacked) = block.unpacked_if_hot(&self.cache) {
            drop(block);
            span.slot(at).convert(unpacked);
        }
        found
    }

    /// Returns the first block that ends at or after a key, or else the end of the last span.
    #[inline]
    fn seek(&self, key: &[u8], access: &Access) -> Result<(Arc<FilterSpan>, usize), StoreError> {
        let mut span = self.span(Probe::At(key), access)?;
        let mut at = span.position(key);
        while at == span.len()
            && let Some(end) = span.interval.end.clone()
        {
            span = self.span(Probe::At(&end), access)?;
            at = span.position(&end);
        }
        Ok((span, at))
    }

    #[inline]
    fn span(&self, probe: Probe<'_>, access: &Access) -> Result<Arc<FilterSpan>, StoreError> {
        let span = match self.index.span(probe, Priority::Requested) {
            Some(span) => span,
            None if access.may_wait => self.load_span(probe).map_err(StoreError::of)?,
            None => return Err(StoreError::uncached()),
        };
        access.pins.iter().for_each(|pins| pins.add(&span, &span.charge));
        Ok(span)
    }

    fn load_span(&self, probe: Probe<'_>) -> Result<Arc<FilterSpan>, StorageError> {
        self.file.assert_may_wait();
        let [(lower, below), (upper, above)] = match &self.stored {
            Stored::Run(run) => self.read_sides::<BytesKey<false>>(&run.filters, probe)?,
            Stored::Plain(rows) => self.read_sides::<ByteSlice>(rows, probe)?,
        };
        // A span ends directly after a block, so that a get needs only one.
        let end = above.and(upper.last()).map(|(last_key, _)| next_key(last_key));
        let interval = Interval { start: below.map(|last_key| next_key(&last_key)).unwrap_or_default(), end };
        let entries = lower.iter().rev().chain(&upper);
        let entries = Vec::from_iter(entries.map(|(last_key, filter)| BlockEntry { last_key, filter, slot: None }));
        Ok(self.index.add(probe, interval, &entries, &self.cache))
    }

    fn read_sides<K>(&self, table: &ReadOnlyTable<K, ByteSlice>, probe: Probe<'_>) -> Result<[Side; 2], StorageError>
    where
        K: for<'a> redb::Key<SelfType<'a> = &'a [u8]> + 'static,
    {
        Ok(match probe {
            Probe::At(key) | Probe::Before(key) => {
                [self.read_side(table.range(..key)?.rev())?, self.read_side(table.range(key..)?)?]
            }
            Probe::End => [self.read_side(table.range(..)?.rev())?, Side::default()],
        })
    }

    fn read_side<'t, K>(
        &self,
        entries: impl Iterator<Item = Result<(AccessGuard<'t, K>, AccessGuard<'t, ByteSlice>), StorageError>>,
    ) -> Result<Side, StorageError>
    where
        K: for<'a> redb::Key<SelfType<'a> = &'a [u8]> + 'static,
    {
        let mut side = Vec::new();
        let mut bytes = 0;
        for entry in entries {
            let (key, value) = entry?;
            let key = Key::from(key.value());
            if 2 * side.len() >= self.span_blocks || bytes >= SIDE_BYTES_MAX {
                return Ok((side, Some(key)));
            }
            bytes += key.len() + value.value().len();
            side.push((key, self.run().map(|_| value.value().to_vec()).unwrap_or_default()));
        }
        Ok((side, None))
    }

    #[inline]
    fn block(
        &self,
        span: &FilterSpan,
        at: usize,
        access: &Access,
        priority: Priority,
    ) -> Result<Arc<CachedBlock>, StoreError> {
        let block = match span.existing_slot(at).and_then(|slot| slot.get(priority)) {
            Some(block) if !block.is_large || access.may_wait || access.pins.is_some() => block,
            None if access.may_wait => {
                let (block, has_waited) = disk_waits::observe(|| self.load_block(span, at, access, priority));
                let block = block?;
                if priority == Priority::Requested && !has_waited && !block.is_large {
                    self.load_neighbours(span);
                }
                block
            }
            Some(_) | None => return Err(StoreError::uncached()),
        };
        access.pins.iter().for_each(|pins| pins.add(&block, &block.charge));
        Ok(block)
    }

    /// Caches the other blocks of a span while the system has them in memory, and half of the cache is free. Handing
    /// over a get for each would cost ten times as much. A get of a block that fails here returns the error.
    fn load_neighbours(&self, span: &FilterSpan) {
        let missing = (0..span.len()).filter(|at| span.existing_slot(*at).is_none_or(|slot| slot.priority().is_none()));
        for at in missing.take_while(|_| self.cache.is_half_empty()) {
            let (block, has_waited) =
                disk_waits::observe(|| self.load_block(span, at, &Access::DISK, Priority::Probation));
            if has_waited || !block.is_ok_and(|block| block.chunks.bytes().len() <= NEIGHBOUR_BYTES_MAX) {
                break;
            }
        }
    }

    fn load_block(
        &self,
        span: &FilterSpan,
        at: usize,
        access: &Access,
        priority: Priority,
    ) -> Result<Arc<CachedBlock>, StoreError> {
        self.file.assert_may_wait();
        let last_key = span.entry(at).last_key;
        let stored = match &self.stored {
            Stored::Run(run) => run.blocks.get_owned(last_key),
            Stored::Plain(rows) => rows.get_owned(last_key),
        };
        let stored = stored.map_err(StoreError::of)?.ok_or_else(|| report_invalid("a filter", &self.file))?;
        let invalid = |_| report_invalid("a block", &self.file);
        let mut chunks = match self.stored {
            Stored::Run(_) => Chunks::of(last_key, Bytes::from_owner(FoundRow::Plain(stored))).map_err(invalid)?,
            Stored::Plain(_) => Chunks::of_row(last_key, stored.value()),
        };
        if chunks.rows_bytes() > LARGE_BYTES {
            chunks = chunks.decompressed().map_err(invalid)?;
            if access.pins.is_none() {
                return Ok(Arc::new(CachedBlock::transient(chunks, &self.cache)));
            }
        }
        // The copy does not hold a page of redb.
        Ok(span.slot(at).fill(CachedBlock::new(chunks.copied(), &self.cache), &self.cache, priority))
    }
}

/// Iterator over the blocks of a table, from the one in which a range starts, in the direction of a scan.
pub struct BlockCursor {
    table: Arc<CachedTable>,
    access: Access,
    span: Arc<FilterSpan>,
    /// The number of the span's blocks that are below the cursor.
    at: usize,
}

impl BlockCursor {
    pub fn new(
        table: &Arc<CachedTable>,
        (start, end): KeyRange<'_>,
        reverse: bool,
        access: &Access,
    ) -> Result<Self, StoreError> {
        let (span, at) = match if reverse { end } else { start } {
            Unbounded if reverse => (table.span(Probe::End, access)?, usize::MAX),
            Unbounded => table.seek(&[], access)?,
            Excluded(key) if !reverse => table.seek(&next_key(key), access)?,
            Included(key) | Excluded(key) => table.seek(key, access)?,
        };
        let at = at.saturating_add(usize::from(reverse)).min(span.len());
        Ok(Self { table: table.clone(), access: access.clone(), span, at })
    }

    /// Returns the last key and the chunks of the next block.
    pub(in crate::rows::store::blocks) fn next(&mut self, reverse: bool) -> Result<Option<(Key, Chunks)>, StoreError> {
        while self.at == if reverse { 0 } else { self.span.len() } {
            let Interval { start, end } = self.span.interval.clone();
            let edge = if reverse { Some(start).filter(|start| !start.is_empty()) } else { end };
            let Some(edge) = edge else { return Ok(None) };
            self.span = self.table.span(if reverse { Probe::Before(&edge) } else { Probe::At(&edge) }, &self.access)?;
            self.at = self.span.position(&edge);
        }
        let at = self.at - usize::from(reverse);
        let block = self.table.block(&self.span, at, &self.access, Priority::Probation)?;
        self.at = at + usize::from(!reverse);
        Ok(Some((Key::from(self.span.entry(at).last_key), block.chunks.clone())))
    }
}
