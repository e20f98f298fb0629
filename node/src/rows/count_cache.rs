//! The numbers of rows in the key ranges that earlier counts have read. Pure.
//!
//! A put does not read the row that it replaces, so no counter can follow the writes. Instead a count stores its result
//! for *spans* of a few blocks, a write evicts the span of its key, and the next count reads only the *misses* between
//! the remaining spans. Spans describe the rows as readers see them, so flushes and compaction do not affect them.

use crate::rows::memtable::Key;
use crate::rows::page::{Page, PageRow};
use shkv_proto::limits::KEY_BYTES_MAX;
use shkv_proto::message::NEVER;
use std::collections::BTreeMap;
use std::ops::{AddAssign, Bound, Range};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// The end of an unbounded range: greater than every key, and than every bound of a scan.
pub const AFTER_ALL_KEYS: &[u8] = &[u8::MAX; KEY_BYTES_MAX + 2];

/// Memory for the spans of all shards of a node.
const MEMORY_BYTES_MAX: usize = 32 << 20;
/// Memory of a span in addition to its bounds.
const SPAN_OVERHEAD_BYTES: usize = 192;
/// Bytes of the rows of a span, while the memory suffices.
const SPAN_ROW_BYTES_MIN: u64 = 8 << 10;
/// Maximum number of spans in one lookup, which blocks writes.
const LOOKUP_SPANS_MAX: usize = if cfg!(test) { 16 } else { 2_048 };
/// Maximum number of spans between two misses that are read with them, which is cheaper than a second seek.
const BRIDGED_SPANS_MAX: usize = 2;
/// Memory for the keys that are written while a page is read. Above it, the page is not cached.
const WRITTEN_BYTES_MAX: usize = if cfg!(test) { 400 } else { 1 << 20 };

/// A number of rows.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct RowCount {
    /// All rows.
    pub rows: u64,
    /// The rows that expire.
    pub expiring: u64,
}

impl RowCount {
    /// Counts rows of a page.
    #[must_use]
    pub fn of(rows: &[PageRow]) -> Self {
        Self { rows: rows.len() as u64, expiring: rows.iter().filter(|row| row.expires != NEVER).count() as u64 }
    }
}

impl AddAssign for RowCount {
    fn add_assign(&mut self, other: Self) {
        self.rows += other.rows;
        self.expiring += other.expiring;
    }
}

/// The bytes of the spans of all shards of a node.
#[derive(Clone, Debug, Default)]
pub struct SpanMemory(Arc<AtomicUsize>);

/// The sizes that determine how much a shard caches.
#[derive(Clone, Debug)]
pub struct SpanBudget {
    /// The memory in use.
    pub memory: SpanMemory,
    /// Bytes of the rows of all shards of the node.
    pub node_bytes: u64,
    /// Estimated number of rows of the shard.
    pub shard_rows: u64,
    /// Average bytes of a row of the shard; not 0.
    pub row_bytes: u64,
}

impl SpanBudget {
    /// Returns the rows of a span with bounds like `key`, such that spans of all rows would take half of the memory.
    fn span_rows(&self, key: &[u8]) -> u64 {
        let bytes = self.node_bytes / (MEMORY_BYTES_MAX as u64 / 2) * span_bytes(key, key) as u64;
        bytes.max(SPAN_ROW_BYTES_MIN).div_ceil(self.row_bytes)
    }
}

/// A key range whose rows must be read.
#[derive(Debug)]
pub struct CountMiss {
    /// The cached rows between the previous miss and this one.
    pub before: RowCount,
    /// The range, which is not empty.
    pub keys: Range<Key>,
}

/// The result of a lookup, which covers the first part of a range.
#[derive(Debug, Default)]
pub struct CachedCounts {
    /// The misses, in key order.
    pub misses: Vec<CountMiss>,
    /// The cached rows after the last miss.
    pub after: RowCount,
    /// The end of the covered part.
    pub end: Key,
}

impl CachedCounts {
    /// Covers the keys up to `end` by a miss. `hits` is the number of spans since the last one.
    fn miss_until(&mut self, end: &[u8], hits: usize) {
        let start = std::mem::replace(&mut self.end, Key::from(end));
        let before = std::mem::take(&mut self.after);
        match self.misses.last_mut() {
            Some(last) if hits <= BRIDGED_SPANS_MAX => last.keys.end = Key::from(end),
            _ => self.misses.push(CountMiss { before, keys: start..Key::from(end) }),
        }
    }
}

/// A read of a key range. While it exists, the cache records the writes to that range.
#[derive(Debug)]
pub struct CountRead(Arc<Range<Key>>);

#[derive(Debug)]
struct ConcurrentWrites {
    read: Weak<Range<Key>>,
    keys: Vec<Key>,
    bytes: usize,
}

#[derive(Debug)]
struct Span {
    end: Key,
    count: RowCount,
    first_expiry: u64,
}

fn span_bytes(start: &[u8], end: &[u8]) -> usize {
    SPAN_OVERHEAD_BYTES + start.len() + end.len()
}

/// The spans of a shard. It is empty, and costs writes nothing, unless this replica has served a count.
///
/// # Invariants
/// * Spans do not overlap.
/// * While the shard clock is before a span's `first_expiry`, a scan of its range finds exactly its `count`.
/// * `bytes` is the memory of the spans, which is counted in `memory`.
#[derive(Debug, Default)]
pub struct CountCache {
    /// The spans by their first key.
    spans: BTreeMap<Key, Span>,
    reads: Vec<ConcurrentWrites>,
    /// Number of writes after which searching the spans has cost about as much as a scan of the shard.
    writes_left: u64,
    bytes: usize,
    memory: SpanMemory,
}

impl CountCache {
    /// Records a write that may have created or removed a row, or changed its expiry.
    #[inline]
    pub fn row_changed(&mut self, key: &[u8]) {
        if !self.spans.is_empty() || !self.reads.is_empty() {
            self.record_write(key);
        }
    }

    fn record_write(&mut self, key: &[u8]) {
        self.evict_span_of(key);
        self.reads.retain_mut(|writes| {
            let Some(range) = writes.read.upgrade() else { return false };
            if (&range.start[..]..&range.end[..]).contains(&key) {
                writes.keys.push(Key::from(key));
                writes.bytes += size_of::<Key>() + key.len();
            }
            writes.bytes <= WRITTEN_BYTES_MAX
        });
        // Without further counts the cache empties, one span at a time, so that no write frees all of them.
        if self.writes_left > 0 {
            self.writes_left -= 1;
        } else if let Some(first) = self.spans.keys().next().cloned() {
            self.remove(&first);
        }
    }

    /// Divides the first part of a range into cached rows and up to `misses_max` misses. A span is a miss if one of its
    /// rows has expired at `now`, which must not be before the shard clock, or if `is_locked` holds for its range.
    pub fn look_up(
        &mut self,
        range: Range<&[u8]>,
        now: u64,
        is_locked: impl Fn(Range<&[u8]>) -> bool,
        misses_max: usize,
        budget: &SpanBudget,
    ) -> CachedCounts {
        self.writes_left = budget.shard_rows;
        let mut found = CachedCounts { end: Key::from(range.start), ..CachedCounts::default() };
        let mut hits = 0;
        let mut previous_rows = 0;
        let mut small_spans = Vec::new();
        let mut spans = self.spans.range::<[u8], _>((Bound::Included(range.start), Bound::Unbounded));
        for _ in 0..LOOKUP_SPANS_MAX {
            if found.end[..] >= *range.end || (found.misses.len() >= misses_max && hits > BRIDGED_SPANS_MAX) {
                break;
            }
            let Some((start, span)) = spans.next().filter(|(_, span)| span.end[..] <= *range.end) else {
                found.miss_until(range.end, hits);
                break;
            };
            if span.first_expiry <= now || is_locked(&start[..]..&span.end[..]) {
                found.miss_until(&span.end, std::mem::take(&mut hits));
                continue;
            }
            if *start != found.end {
                found.miss_until(start, std::mem::take(&mut hits));
            }
            // Deletes make spans smaller, and a growing node needs larger ones.
            previous_rows += span.count.rows;
            if hits > 0 && previous_rows <= budget.span_rows(start) {
                small_spans.push(start.clone());
            } else {
                previous_rows = span.count.rows;
            }
            hits += 1;
            found.after += span.count;
            found.end.clear();
            found.end.extend(&span.end);
        }
        small_spans.iter().for_each(|start| self.merge_into_previous(start));
        found
    }

    /// Registers a read. Must be called before its rows are read.
    pub fn begin_read(&mut self, keys: Range<Key>) -> CountRead {
        let read = Arc::new(keys);
        self.reads.retain(|writes| writes.read.strong_count() > 0);
        self.reads.push(ConcurrentWrites { read: Arc::downgrade(&read), keys: vec![], bytes: 0 });
        CountRead(read)
    }

    /// Caches the first page of a read, except for the spans that were written since the read started.
    pub fn finish_read(&mut self, CountRead(range): CountRead, page: &Page, budget: &SpanBudget) {
        // The read is unknown after too many writes, and if the cache was replaced together with the rows.
        let Some(at) = self.reads.iter().position(|writes| writes.read.as_ptr() == Arc::as_ptr(&range)) else { return };
        let written = self.reads.swap_remove(at).keys;
        // A small, separate range is as quick to read again. Counts of many prefixes would fill the memory.
        let is_small = page.next.is_none() && (page.rows.len() as u64) < budget.span_rows(&range.start);
        let previous = self.last_span(Bound::Excluded(&range.start));
        let is_adjacent =
            previous.is_some_and(|(_, span)| span.end == range.start) || self.spans.contains_key(&range.end);
        if is_small && !is_adjacent {
            return;
        }
        let end = page.next.as_deref().unwrap_or(&range.end);
        while let Some((start, _)) = self.last_span(Bound::Excluded(end)).filter(|(_, span)| span.end > range.start) {
            self.remove(&start.clone());
        }
        self.memory = budget.memory.clone();
        let mut start = &range.start[..];
        let mut first = 0;
        let mut span_rows = budget.span_rows(page.last_key().unwrap_or(start)) as usize;
        for (at, (key, ..)) in page.iter().enumerate() {
            if at - first >= span_rows && page.rows.len() - at > span_rows / 2 {
                self.insert_rows(start..key, &page.rows[first..at]);
                start = key;
                first = at;
                span_rows = budget.span_rows(key) as usize;
            }
        }
        self.insert_rows(start..end, &page.rows[first..]);
        written.iter().for_each(|key| self.evict_span_of(key));
    }

    /// Returns the last span that starts within a bound.
    fn last_span(&self, bound: Bound<&[u8]>) -> Option<(&Key, &Span)> {
        self.spans.range::<[u8], _>((Bound::Unbounded, bound)).next_back()
    }

    fn evict_span_of(&mut self, key: &[u8]) {
        if let Some((start, _)) = self.last_span(Bound::Included(key)).filter(|(_, span)| *key < span.end[..]) {
            self.remove(&start.clone());
        }
    }

    fn merge_into_previous(&mut self, start: &[u8]) {
        let previous_start = self.last_span(Bound::Excluded(start)).expect("the lookup has passed it").0.clone();
        let previous = self.remove(&previous_start);
        debug_assert_eq!(&previous.end[..], start, "only adjacent spans are merged");
        let mut span = self.remove(start);
        span.count += previous.count;
        span.first_expiry = span.first_expiry.min(previous.first_expiry);
        self.insert(&previous_start, span);
    }

    /// Adds a span, unless the memory is used up.
    fn insert_rows(&mut self, keys: Range<&[u8]>, rows: &[PageRow]) {
        if self.memory.0.load(Ordering::Relaxed) + span_bytes(keys.start, keys.end) > MEMORY_BYTES_MAX {
            return;
        }
        let first_expiry = rows.iter().map(|row| row.expires).min().unwrap_or(NEVER);
        self.insert(keys.start, Span { end: Key::from(keys.end), count: RowCount::of(rows), first_expiry });
    }

    fn insert(&mut self, start: &[u8], span: Span) {
        debug_assert!(*start < span.end[..], "a span has no keys");
        debug_assert!(
            self.last_span(Bound::Excluded(&span.end)).is_none_or(|(_, other)| other.end[..] <= *start),
            "spans overlap"
        );
        let bytes = span_bytes(start, &span.end);
        self.memory.0.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
        self.spans.insert(Key::from(start), span);
    }

    fn remove(&mut self, start: &[u8]) -> Span {
        let span = self.spans.remove(start).expect("the caller has found the span");
        let bytes = span_bytes(start, &span.end);
        self.memory.0.fetch_sub(bytes, Ordering::Relaxed);
        self.bytes -= bytes;
        span
    }
}

impl Drop for CountCache {
    fn drop(&mut self) {
        self.memory.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
