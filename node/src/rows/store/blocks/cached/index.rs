//! The spans of one version of a table that are in memory. Pure.

use super::span::{BlockEntry, BlockSlot, FilterSpan, Interval, Probe};
use crate::rows::gaps::next_key;
use crate::rows::memtable::Key;
use crate::rows::store::cache::{BlockCache, Priority, Slot};
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

/// A span with less than this fraction of the usual blocks is joined with its changed or small neighbours.
const SMALL_DIVISOR: usize = 4;

/// By their last keys, the blocks that were written, and as `None` those that were removed.
pub(super) type Changes = BTreeMap<Key, Option<WrittenBlock>>;
type Spans = BTreeMap<Key, Arc<Slot<FilterSpan>>>;

pub(super) struct WrittenBlock {
    pub(super) filter: Vec<u8>,
    pub(super) slot: Option<BlockSlot>,
}

/// The spans by the starts of their intervals.
///
/// # Invariants
/// * No other key is within the interval of a span.
#[derive(Default)]
pub(super) struct TableIndex(RwLock<Spans>);

impl TableIndex {
    /// Returns the span that contains a place.
    #[inline]
    pub(super) fn span(&self, probe: Probe<'_>, priority: Priority) -> Option<Arc<FilterSpan>> {
        let end = match probe {
            Probe::At(key) => Included(key),
            Probe::Before(key) => Excluded(key),
            Probe::End => Unbounded,
        };
        let span = self.0.read().range::<[u8], _>((Unbounded, end)).next_back()?.1.get(priority)?;
        span.interval.contains(probe).then_some(span)
    }

    /// Adds the blocks of an interval around `probe`, up to the next spans. Returns the span that contains `probe`.
    pub(super) fn add(
        &self,
        probe: Probe<'_>,
        mut interval: Interval,
        entries: &[BlockEntry<'_>],
        cache: &BlockCache,
    ) -> Arc<FilterSpan> {
        let mut spans = self.0.write();
        let first = spans.range::<[u8], _>((Unbounded, Included(&interval.start[..]))).next_back();
        let first = first.map_or(Unbounded, |(start, _)| Included(&start[..]));
        let end = interval.end.clone();
        let mut evicted = Vec::new();
        for (start, slot) in spans.range::<[u8], _>((first, end.as_deref().map_or(Unbounded, Excluded))) {
            let Some(other) = slot.get(Priority::Probation) else {
                evicted.push(start.clone());
                continue;
            };
            if other.interval.contains(probe) {
                return other;
            }
            if !(Interval { start: start.clone(), end: None }).contains(probe) {
                interval.end = Some(start.clone());
                break;
            }
            interval.start = interval.start.max(other.interval.end.clone().expect("it ends before the probe"));
        }
        evicted.iter().for_each(|start| drop(spans.remove(start)));
        if spans.len() > 2 * cache.spans.count() {
            spans.retain(|_, slot| slot.priority().is_some());
        }

        debug_assert!(interval.contains(probe), "{interval:?} lacks {probe:?}");
        let entries = Vec::from_iter(entries.iter().copied().filter(|it| interval.contains(Probe::At(it.last_key))));
        let span = Arc::new(FilterSpan::new(interval, &entries, cache));
        let slot = Slot::new(Some(span.clone()));
        spans.insert(span.interval.start.clone(), slot.clone());
        drop(spans);
        cache.admit(&slot, Priority::Requested);
        span
    }

    /// Returns the index of the table after some changes, with up to `span_blocks` blocks in each new span.
    pub(super) fn changed(&self, changes: &Changes, span_blocks: usize, cache: &BlockCache) -> Self {
        let slots = Vec::from_iter(self.0.read().values().cloned());
        let old = Vec::from_iter(slots.into_iter().filter_map(|slot| Some((slot.get(Priority::Probation)?, slot))));
        let is_changed = |span: &FilterSpan| changes_in(changes, &span.interval).next().is_some();
        let is_joined = |span: &FilterSpan| span.len() * SMALL_DIVISOR < span_blocks || is_changed(span);
        let is_adjacent = |one: &FilterSpan, next: &FilterSpan| one.interval.end.as_ref() == Some(&next.interval.start);
        let mut spans = Vec::with_capacity(old.len());
        let mut added = Vec::new();
        for group in old.chunk_by(|(one, _), (next, _)| is_joined(one) && is_joined(next) && is_adjacent(one, next)) {
            if let [(only, slot)] = group
                && !is_changed(only)
            {
                spans.push((only.interval.start.clone(), slot.clone()));
                continue;
            }
            let end = group[group.len() - 1].0.interval.end.clone();
            let interval = Interval { start: group[0].0.interval.start.clone(), end };
            let entries = merged(group.iter().flat_map(|(span, _)| span.entries()), changes, &interval);
            for span in divided(interval, &entries, span_blocks, cache) {
                let start = span.interval.start.clone();
                let slot = Slot::new(Some(Arc::new(span)));
                spans.push((start, slot.clone()));
                added.push(slot);
            }
        }
        drop(old); // they cannot be evicted before
        added.iter().for_each(|slot| cache.admit(slot, Priority::Requested));
        Self(RwLock::new(Spans::from_iter(spans)))
    }
}

fn changes_in<'a>(
    changes: &'a Changes,
    interval: &Interval,
) -> impl Iterator<Item = (&'a Key, &'a Option<WrittenBlock>)> + use<'a> {
    changes.range::<[u8], _>((Included(&interval.start[..]), interval.end.as_deref().map_or(Unbounded, Excluded)))
}

/// Returns the blocks of an interval after the changes.
fn merged<'a>(
    old: impl Iterator<Item = BlockEntry<'a>>,
    changes: &'a Changes,
    interval: &Interval,
) -> Vec<BlockEntry<'a>> {
    let mut old = old.peekable();
    let mut entries = Vec::new();
    for (last_key, written) in changes_in(changes, interval) {
        entries.extend(std::iter::from_fn(|| old.next_if(|entry| *entry.last_key < **last_key)));
        #[cfg(debug_assertions)]
        if let Some(WrittenBlock { filter, .. }) = written
            && planted(Bug::OldReaderFillsCache)
            && let Some(replaced) = old.next_if(|entry| *entry.last_key == **last_key)
        {
            entries.push(BlockEntry { filter, ..replaced });
            continue;
        }
        old.next_if(|entry| *entry.last_key == **last_key);
        entries.extend(written.iter().map(|it| BlockEntry { last_key, filter: &it.filter, slot: it.slot.as_ref() }));
    }
    entries.extend(old);
    entries
}

/// Returns spans of equal sizes that cover an interval.
fn divided(
    mut rest: Interval,
    mut entries: &[BlockEntry<'_>],
    span_blocks: usize,
    cache: &BlockCache,
) -> Vec<FilterSpan> {
    let mut spans = Vec::new();
    for remaining in (2..=entries.len().div_ceil(span_blocks)).rev() {
        let (own, later) = entries.split_at(entries.len() / remaining);
        let end = next_key(own[own.len() - 1].last_key);
        let start = std::mem::replace(&mut rest.start, end.clone());
        spans.push(FilterSpan::new(Interval { start, end: Some(end) }, own, cache));
        entries = later;
    }
    spans.push(FilterSpan::new(rest, entries, cache));
    spans
}
