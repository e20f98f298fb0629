//! Pages of sorted rows, of one shard or merged from several. Pure, except for what [`FlushedRows`] reads.

use crate::rows::arena::{Arena, Row, RowOffset, RowOffsets, Slot};
use crate::rows::gaps::{Gap, Gaps};
use crate::rows::memtable::{KeyRange, Memtable, Sorted, SortedRange};
use crate::rows::store::{Access, BaseRow, FlushedRange, FlushedRows, Pins, StoreError};
use crate::rows::view::View;
use bytes::Bytes;
use shkv_proto::keys;
use shkv_proto::limits::MERGED_ROWS_MAX;
use shkv_proto::merge::rows_per_shard;
use shkv_proto::message::{NEVER, Scan};
use shkv_proto::reserved::{HIDDEN_END, HIDDEN_START};
use smallvec::SmallVec;
use std::borrow::Cow;
use std::cmp::Ordering;
use std::iter::Peekable;
use std::ops::Bound;

/// A page may end before its row limit once it has skipped more deleted rows than this, and more than its row limit.
const DELETED_MIN: usize = if cfg!(test) { 4 } else { 128 };
/// Like [`DELETED_MIN`], for reads that do not block writes.
const DELETED_MIN_UNLOCKED: usize = if cfg!(test) { 6 } else { 4_096 };
/// Minimum number of consecutive deleted rows whose range is recorded as a gap.
const GAP_ROWS_MIN: usize = if cfg!(test) { 2 } else { 32 };
/// Number of shards whose rows are merged without an allocation.
const SHARDS_INLINE: usize = 4;

/// A page of rows, in the form in which it is sent to the client.
#[derive(Debug, Default)]
pub struct Page {
    /// Lengths and versions of the rows.
    pub rows: Vec<PageRow>,
    /// Concatenated keys.
    pub keys: Vec<u8>,
    /// Concatenated values.
    pub values: Vec<u8>,
    /// Where the next page starts; `None` at the end of the range.
    pub next: Option<Vec<u8>>,
    /// Whether a transaction had locked a key in the key range that the page covers.
    pub is_locked: bool,
    /// The earliest expiry time of the rows that were read from a shard.
    pub first_expiry: Option<u64>,
    /// The revision at which each shard was read.
    pub revisions: SmallVec<u64, SHARDS_INLINE>,
}

/// A row of a page without its bytes.
#[derive(Clone, Copy, Debug)]
pub struct PageRow {
    /// Length of the key.
    pub key_bytes: u32,
    /// Revision of the write.
    pub version: u64,
    /// Length of the value; 0 in a `keys_only` scan.
    pub value_bytes: u32,
    /// Expiry time. It is [`NEVER`] at a snapshot, and for a shard that a reshard has replaced.
    pub expires: u64,
}

/// Limits of a page.
#[derive(Clone, Copy, Debug)]
pub struct PageLimits {
    /// Maximum number of rows.
    pub rows: usize,
    /// Maximum bytes of keys and values. The last row may exceed it.
    pub bytes: usize,
}

impl Page {
    /// Appends a row.
    pub fn add(&mut self, key: &[u8], version: u64, value: &[u8]) {
        self.add_until(key, version, NEVER, value);
    }

    fn add_until(&mut self, key: &[u8], version: u64, expires: u64, value: &[u8]) {
        self.keys.extend_from_slice(key);
        self.values.extend_from_slice(value);
        self.rows.push(PageRow { key_bytes: key.len() as u32, version, value_bytes: value.len() as u32, expires });
    }

    fn note_expiry(&mut self, expires: u64) {
        self.first_expiry = Some(self.first_expiry.map_or(expires, |first| first.min(expires)));
    }

    /// Reserves memory for the rest of a page, assuming that all rows are as large as the first.
    fn reserve_from_first_row(&mut self, limits: PageLimits) {
        let rows = limits.rows.min(MERGED_ROWS_MAX);
        self.rows.reserve(rows);
        self.keys.reserve((self.keys.len() * rows).min(limits.bytes));
        self.values.reserve((self.values.len() * rows).min(limits.bytes));
    }

    /// Returns key, version and value of each row.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], u64, &[u8])> {
        let (mut keys, mut values) = (&self.keys[..], &self.values[..]);
        self.rows.iter().map_while(move |row| {
            let key = keys.split_off(..row.key_bytes as usize)?;
            Some((key, row.version, values.split_off(..row.value_bytes as usize)?))
        })
    }

    /// Returns whether the page is empty only because it ended after many deleted rows. The rest of the range may have rows.
    #[must_use]
    pub fn has_only_deleted(&self) -> bool {
        self.rows.is_empty() && self.next.is_some()
    }

    /// Returns the key of the last row.
    #[must_use]
    pub fn last_key(&self) -> Option<&[u8]> {
        let last = self.rows.last()?;
        Some(&self.keys[self.keys.len() - last.key_bytes as usize..])
    }

    /// Returns whether the last two rows are in scan order.
    fn is_sorted(&self, reverse: bool) -> bool {
        let [.., before, last] = &self.rows[..] else { return true };
        let (rest, last) = self.keys.split_at(self.keys.len() - last.key_bytes as usize);
        in_direction(&rest[rest.len() - before.key_bytes as usize..], last, reverse).is_le()
    }
}

/// Reads a page for an entry that is being applied, whose blocks were [fetched](super::fetched).
///
/// # Errors
/// [`StoreError`].
pub fn read_in_place(views: &[&View], scan: &Scan, limits: PageLimits) -> Result<Page, StoreError> {
    read_with(views, scan, limits, &Access::DISK)
}

/// Reads a page while the caller keeps the shards locked against writes. Meant for few rows; see [`PageReader`] for many.
///
/// # Errors
/// [`StoreError`].
pub fn read_with(views: &[&View], scan: &Scan, limits: PageLimits, access: &Access) -> Result<Page, StoreError> {
    let revisions = views.iter().map(|view| view.revision).collect();
    let Some(range) = range_of(scan) else { return Ok(Page { revisions, ..Page::default() }) };
    let empty = Memtable::default();
    let tables: SmallVec<_, SHARDS_INLINE> =
        views.iter().map(|view| (view.active.sorted(), view.sealed.as_deref().unwrap_or(&empty).sorted())).collect();
    let prefetch_count = rows_per_shard(limits.rows, views.len());
    let mut shards = Vec::with_capacity(views.len());
    for (view, tables) in views.iter().zip(&tables) {
        let memory = MemoryRows::of(tables, range, scan.reverse, prefetch_count);
        let gaps = gaps_for(view, scan);
        let now = view.state.clock_ms;
        let version_min = view.state.version_min;
        let new_gaps = Some(&view.gaps);
        let source = RowSource {
            tables: Some(tables),
            base: &view.base,
            access: Some(access),
            range,
            gaps,
            new_gaps,
            now,
            version_min,
        };
        shards.push(ShardRows::new(Memory::Shared(memory), false, source, scan.reverse)?);
    }
    let locked = views.iter().filter_map(|view| first_locked_key(view, scan));
    let locked = if scan.reverse { locked.max() } else { locked.min() };
    read(&mut shards, Page { revisions, ..Page::default() }, locked.as_deref(), scan, limits)
}

/// Reads a page without blocking writes, from a copy of the rows in memory and a read snapshot of redb.
pub struct PageReader {
    memory: Arena,
    truncated: bool,
    base: FlushedRows,
    access: Option<Access>,
    revision: u64,
    locked: Option<Vec<u8>>,
    gaps: Vec<Gap>,
    now: u64,
    version_min: u64,
    /// The expiry time of each live row in `memory`, whose rows have none of their own.
    expiries: Vec<u64>,
}

impl PageReader {
    /// Copies the rows in memory that the page may need. The caller can release the view afterwards.
    #[must_use]
    pub fn begin(view: &View, scan: &Scan, limits: PageLimits) -> Self {
        let mut memory = Arena::default();
        let (mut rows, mut deleted, mut bytes) = (0, 0, 0);
        let mut truncated = false;
        let mut expiries = Vec::new();
        let gaps = gaps_for(view, scan);
        if let Some(range) = range_of(scan) {
            let empty = Memtable::default();
            let tables = (view.active.sorted(), view.sealed.as_deref().unwrap_or(&empty).sorted());
            let mut newest = MemoryRows::of(&tables, range, scan.reverse, 0);
            while let Some(Row { key, slot }) = newest.next() {
                if let Some(gap) = gaps.iter().find(|gap| gap.contains(key)) {
                    let Some(rest) = gap.remaining(range, scan.reverse) else { break };
                    newest = MemoryRows::of(&tables, rest, scan.reverse, 0);
                    continue;
                }
                // Copies one row more than fits into the page, so that any rows that are not copied come after the page.
                if rows > limits.rows || deleted > limits.rows.max(DELETED_MIN_UNLOCKED) || bytes > limits.bytes {
                    truncated = true;
                    break;
                }
                let slot = slot.visible_at(view.state.clock_ms);
                bytes += key.len() + slot.value_bytes();
                match slot {
                    Slot::Live { expires, .. } => {
                        rows += 1;
                        expiries.push(expires);
                    }
                    Slot::Tombstone => deleted += 1,
                }
                match slot {
                    Slot::Live { version, .. } if scan.keys_only => memory.add(key, Some((version, &[])), Bytes::new),
                    Slot::Live { version, value, .. } => memory.add(key, Some((version, &value)), || value.to_bytes()),
                    Slot::Tombstone => memory.add(key, None, Bytes::new),
                };
            }
        }
        let (base, revision, locked) = (view.base.clone(), view.revision, first_locked_key(view, scan));
        let version_min = view.state.version_min;
        Self {
            memory,
            truncated,
            base,
            access: None,
            revision,
            locked,
            gaps,
            now: view.state.clock_ms,
            version_min,
            expiries,
        }
    }

    /// Makes the reader add its blocks to the cache, so that the page can then be read from memory.
    #[must_use]
    pub fn through_cache(self, pins: Option<Pins>) -> Self {
        Self { access: Some(Access { may_wait: true, pins }), ..self }
    }

    /// Reads the page. A `keys_only` scan returns no values.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn read(&self, scan: &Scan, limits: PageLimits) -> Result<Page, StoreError> {
        let mut page = Page { revisions: [self.revision].into(), ..Page::default() };
        page.note_expiry(self.expiries.iter().copied().min().unwrap_or(NEVER));
        let Some(range) = range_of(scan) else { return Ok(page) };
        let memory = Memory::Copied(&self.memory, self.memory.offsets(RowOffset::default()), self.expiries.iter());
        let (gaps, now) = (self.gaps.clone(), self.now);
        let version_min = self.version_min;
        let source = RowSource {
            tables: None,
            base: &self.base,
            access: self.access.as_ref(),
            range,
            gaps,
            new_gaps: None,
            now,
            version_min,
        };
        let mut shards = [ShardRows::new(memory, self.truncated, source, scan.reverse)?];
        read(&mut shards, page, self.locked.as_deref(), scan, limits)
    }
}

/// Returns the key ranges that a scan skips. They include the hidden rows, unless the scan's range has only such rows.
fn gaps_for(view: &View, scan: &Scan) -> Vec<Gap> {
    let end = scan.end.as_deref();
    if *scan.start >= *HIDDEN_START && end.is_some_and(|end| end <= HIDDEN_END) {
        return vec![]; // a recorded gap may span hidden rows
    }
    let mut gaps = view.gaps.list();
    if view.may_have_hidden_rows() && end.is_none_or(|end| end > HIDDEN_START) {
        gaps.push(Gap::hidden());
    }
    gaps
}

/// Returns the first locked key of the scanned range, in scan direction.
fn first_locked_key(view: &View, scan: &Scan) -> Option<Vec<u8>> {
    view.state.locks.first_locked(range_of(scan)?, scan.reverse).map(<[u8]>::to_vec)
}

/// Returns the key range of a scan, or `None` if it is empty.
#[must_use]
pub fn range_of(scan: &Scan) -> Option<KeyRange<'_>> {
    let end = match &scan.end {
        Some(end) if end[..] <= scan.start[..] => return None,
        Some(end) => Bound::Excluded(&end[..]),
        None => Bound::Unbounded,
    };
    Some((Bound::Included(&scan.start[..]), end))
}

/// The active and the sealed memtable.
type Tables<'a> = (Sorted<'a>, Sorted<'a>);

/// Rows of both memtables in scan direction. A row in the newer table hides a row with the same key in the older table.
pub(super) struct MemoryRows<'a> {
    newer: Peekable<SortedRange<'a>>,
    older: Peekable<SortedRange<'a>>,
    reverse: bool,
}

impl<'a> MemoryRows<'a> {
    /// Iterates over a range. The first `prefetch_count` rows are prefetched.
    pub(super) fn of(
        (newer, older): &'a Tables<'_>,
        range: KeyRange<'_>,
        reverse: bool,
        prefetch_count: usize,
    ) -> Self {
        let (newer, older) = (newer.range(range, reverse), older.range(range, reverse));
        newer.prefetch(prefetch_count);
        Self { newer: newer.peekable(), older: older.peekable(), reverse }
    }
}

impl<'a> Iterator for MemoryRows<'a> {
    type Item = Row<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let order = match (self.newer.peek(), self.older.peek()) {
            (Some(a), Some(b)) => in_direction(a.key, b.key, self.reverse),
            (Some(_), None) => return self.newer.next(),
            (None, _) => return self.older.next(),
        };
        match order {
            Ordering::Less => self.newer.next(),
            Ordering::Greater => self.older.next(),
            Ordering::Equal => {
                self.older.next();
                self.newer.next()
            }
        }
    }
}

/// Compares two keys in scan direction.
pub(super) fn in_direction(a: &[u8], b: &[u8], reverse: bool) -> Ordering {
    if reverse { b.cmp(a) } else { a.cmp(b) }
}

/// Rows in memory: borrowed from the memtables, or copied, with the expiry times of the live ones.
enum Memory<'a> {
    Shared(MemoryRows<'a>),
    Copied(&'a Arena, RowOffsets<'a>, std::slice::Iter<'a, u64>),
}

impl<'a> Memory<'a> {
    fn next(&mut self) -> Option<Row<'a>> {
        match self {
            Self::Shared(rows) => rows.next(),
            Self::Copied(rows, offsets, expiries) => {
                let mut row = rows.row(offsets.next()?);
                if let Slot::Live { expires, .. } = &mut row.slot {
                    *expires = *expiries.next().expect("each live row has an expiry time");
                }
                Some(row)
            }
        }
    }
}

/// The sources of a shard's rows.
struct RowSource<'a> {
    /// The memtables; `None` if their rows were copied. Rows in gaps are not copied.
    tables: Option<&'a Tables<'a>>,
    base: &'a FlushedRows,
    /// `None` bypasses the block cache.
    access: Option<&'a Access>,
    range: KeyRange<'a>,
    /// Key ranges without live rows.
    gaps: Vec<Gap>,
    /// Where new gaps are recorded; `None` if rows may be written during the scan.
    new_gaps: Option<&'a Gaps>,
    /// The shard clock. Rows that expire at or before this time count as deleted.
    now: u64,
    /// Replaces lower versions.
    version_min: u64,
}

impl RowSource<'_> {
    fn flushed(&self, range: KeyRange<'_>, reverse: bool) -> Result<FlushedRange, StoreError> {
        match self.access {
            Some(access) => self.base.cached_range(range, reverse, access),
            None => self.base.range(range, reverse),
        }
    }
}

/// The rows of a shard in scan direction. Rows in memory hide those in redb.
struct ShardRows<'a> {
    source: RowSource<'a>,
    /// The range of deleted rows since the last live row, and the number of rows in it that were read, rather than skipped as a known gap.
    deleted: Option<(Gap, usize)>,
    memory: Memory<'a>,
    /// Whether `memory` has only the first rows of the memtables. The missing rows may hide rows in redb, so the page ends where `memory`
    /// ends.
    truncated: bool,
    base: FlushedRange,
    /// The next row in memory.
    in_memory: Option<Row<'a>>,
    /// The next row in redb.
    stored: Option<BaseRow>,
    /// Order of `in_memory` relative to `stored`.
    order: Ordering,
    reverse: bool,
}

/// The result of [`ShardRows::advance`].
enum Advanced<'a> {
    /// A live row, which was added to the page.
    Row,
    /// A deleted row with this key.
    Deleted(Cow<'a, [u8]>),
    /// The next row is unknown, because not all rows in memory were copied.
    Unknown,
}

impl<'a> ShardRows<'a> {
    fn new(mut memory: Memory<'a>, truncated: bool, source: RowSource<'a>, reverse: bool) -> Result<Self, StoreError> {
        let mut base = source.flushed(source.range, reverse)?;
        let (in_memory, stored) = (memory.next(), base.next_or_tombstone()?);
        let mut rows =
            Self { source, deleted: None, memory, truncated, base, in_memory, stored, order: Ordering::Equal, reverse };
        rows.compare();
        rows.skip_gaps()?;
        Ok(rows)
    }

    /// Skips the known gaps at the current position.
    fn skip_gaps(&mut self) -> Result<(), StoreError> {
        while !self.source.gaps.is_empty()
            && let Some(key) = self.key()
            && let Some(at) = self.source.gaps.iter().position(|gap| gap.contains(key))
        {
            let gap = self.source.gaps.swap_remove(at);
            match gap.remaining(self.source.range, self.reverse) {
                Some(rest) => {
                    self.base = self.source.flushed(rest, self.reverse)?;
                    self.stored = self.base.next_or_tombstone()?;
                    if let Some(tables) = self.source.tables {
                        self.memory = Memory::Shared(MemoryRows::of(tables, rest, self.reverse, 0));
                        self.in_memory = self.memory.next();
                    }
                }
                None => (self.stored, self.in_memory, self.truncated) = (None, None, false),
            }
            self.compare();
            self.deleted = Some(match self.deleted.take() {
                Some((before, rows)) => (before.union(&gap), rows), // no live row in between
                None => (gap, 0),
            });
        }
        Ok(())
    }

    /// Ends a range of deleted rows. Records it as a gap for later scans if it is long enough.
    fn finish_gap(&mut self) {
        if let Some((gap, rows)) = self.deleted.take()
            && rows >= GAP_ROWS_MIN
            && let Some(gaps) = self.source.new_gaps
        {
            gaps.add(gap);
        }
    }

    /// Adds a deleted row to the current range of deleted rows.
    fn skip_deleted(&mut self, key: &[u8]) {
        if self.source.new_gaps.is_some() {
            let (gap, rows) = self.deleted.get_or_insert_with(|| (Gap::between(key, key), 0));
            gap.extend_to(key);
            *rows += 1;
        }
    }

    fn is_truncated(&self) -> bool {
        self.truncated && self.in_memory.is_none()
    }

    fn is_done(&self) -> bool {
        self.in_memory.is_none() && self.stored.is_none() && !self.truncated
    }

    fn compare(&mut self) {
        self.order = match (self.in_memory, &self.stored) {
            (Some(in_memory), Some(row)) => in_direction(in_memory.key, row.key(), self.reverse),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
    }

    /// Returns the key of the next row; `None` at the end, or if the next row is unknown ([`Advanced::Unknown`]).
    fn key(&self) -> Option<&[u8]> {
        match self.order {
            _ if self.is_truncated() => None,
            Ordering::Less | Ordering::Equal => self.in_memory.map(|row| row.key),
            Ordering::Greater => self.stored.as_ref().map(BaseRow::key),
        }
    }

    /// Moves past the next row, and adds it to the page if it is live.
    fn advance(&mut self, page: &mut Page, keys_only: bool) -> Result<Advanced<'a>, StoreError> {
        let order = self.order;
        let stored = match order {
            Ordering::Greater if self.is_truncated() => return Ok(Advanced::Unknown),
            Ordering::Equal | Ordering::Greater => std::mem::replace(&mut self.stored, self.base.next_or_tombstone()?),
            Ordering::Less => None,
        };
        let in_memory = match order {
            Ordering::Less | Ordering::Equal => std::mem::replace(&mut self.in_memory, self.memory.next()),
            Ordering::Greater => None,
        };
        self.compare();
        let Some(Row { key, slot }) = in_memory else {
            let Some(row) = stored else { return Ok(Advanced::Unknown) };
            let stored = row.split()?;
            if stored.expires <= self.source.now {
                self.skip_deleted(row.key());
                self.skip_gaps()?;
                return Ok(Advanced::Deleted(Cow::Owned(row.key().to_vec())));
            }
            self.finish_gap();
            self.skip_gaps()?;
            page.note_expiry(stored.expires);
            page.add_until(
                row.key(),
                stored.version.max(self.source.version_min),
                stored.expires,
                if keys_only { &[] } else { stored.value },
            );
            return Ok(Advanced::Row);
        };
        let advanced = match slot.visible_at(self.source.now) {
            Slot::Live { version, value, expires } => {
                self.finish_gap();
                page.note_expiry(expires);
                page.add_until(
                    key,
                    version.max(self.source.version_min),
                    expires,
                    if keys_only { &[] } else { &value },
                );
                Advanced::Row
            }
            Slot::Tombstone => {
                self.skip_deleted(key);
                Advanced::Deleted(Cow::Borrowed(key))
            }
        };
        self.skip_gaps()?;
        Ok(advanced)
    }
}

/// Reads a page of the merged rows of shards.
fn read(
    shards: &mut [ShardRows<'_>],
    mut page: Page,
    locked: Option<&[u8]>,
    scan: &Scan,
    limits: PageLimits,
) -> Result<Page, StoreError> {
    // `order` has the unfinished shards, sorted so that the last one has the next row. A shard whose next row is unknown is also sorted
    // last, because that row may precede all others.
    let is_before = |a: &ShardRows<'_>, b: &ShardRows<'_>| match (a.key(), b.key()) {
        (Some(a), Some(b)) => in_direction(a, b, scan.reverse).is_lt(),
        (a, _) => a.is_none(),
    };
    let mut order: SmallVec<usize, SHARDS_INLINE> = (0..shards.len()).filter(|at| !shards[*at].is_done()).collect();
    order.sort_by(|a, b| if is_before(&shards[*b], &shards[*a]) { Ordering::Less } else { Ordering::Greater });
    let mut last_deleted: Option<Cow<'_, [u8]>> = None; // the last deleted key after the last row of the page
    let mut deleted = 0;
    let is_shared = shards.iter().any(|shard| shard.source.new_gaps.is_some());
    let deleted_max = limits.rows.max(if is_shared { DELETED_MIN } else { DELETED_MIN_UNLOCKED });
    let done = loop {
        let Some(at) = order.pop() else { break true };
        let shard = &mut shards[at];
        let advanced = shard.advance(&mut page, scan.keys_only)?;
        if !shard.is_done() {
            let shard = &shards[at];
            let position = order.partition_point(|other| is_before(shard, &shards[*other]));
            order.insert(position, at);
        }
        match advanced {
            Advanced::Row => {
                debug_assert!(page.is_sorted(scan.reverse), "the last two rows of a page are not in scan order");
                last_deleted = None;
                if page.rows.len() == 1 {
                    page.reserve_from_first_row(limits);
                }
                if page.rows.len() >= limits.rows || page.keys.len() + page.values.len() >= limits.bytes {
                    break false;
                }
            }
            Advanced::Deleted(key) => {
                last_deleted = Some(key);
                deleted += 1;
                if deleted > deleted_max {
                    break false; // bounds the time of a page with few rows
                }
            }
            Advanced::Unknown => break false,
        }
    };
    shards.iter_mut().for_each(ShardRows::finish_gap);
    let last = last_deleted.as_deref().or(page.last_key());
    page.next = last.filter(|_| !done).map(|key| keys::bound_after(key, scan.reverse));
    page.is_locked = match (locked, &page.next) {
        (None, _) => false,
        (Some(_), None) => true,
        (Some(locked), Some(next)) => (*locked < next[..]) != scan.reverse,
    };
    Ok(page)
}

#[cfg(test)]
mod tests;
