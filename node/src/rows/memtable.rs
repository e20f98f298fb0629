//! The memtable: rows in memory, indexed by hash and sorted on demand. Pure.
//!
//! Writes and gets are frequent, so they touch as little memory as possible: an index entry and the row. Flushes and scans need sorted
//! rows; they sort, on their own threads, the rows that were added since the last sort.

use crate::rows::arena::{Arena, Row, RowOffset, RowOffsets, Slot, with_expiry};
use crate::rows::change_log::ChangeLog;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use hashbrown::HashTable;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use shkv_proto::reserved::is_hidden;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::{Bound, Range};
use std::sync::LazyLock;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Estimated memory of a row in addition to its own bytes: its share of the hash index, which always has free slots, and its offset in
/// `order`.
const INDEX_BYTES_PER_ROW: usize = 20;
/// Estimated bytes that a flush writes for a row in addition to its own.
const FLUSHED_BYTES_PER_ROW: usize = 32;
/// Estimated additional memory of a row that expires, in bytes.
const EXPIRY_BYTES: usize = 32;
/// Estimated memory of a replaced version in addition to its own bytes.
const REPLACED_BYTES: usize = 40;
/// Up to this many new rows are inserted into the sorted order one by one; more are sorted and merged.
const INSERTED_SINGLY_MAX: usize = 16;
/// Maximum number of rows that [`Memtable::sort_some`] sorts in one call, because readers of sorted rows wait during the call.
const SORTED_PER_CALL: usize = 4_096;
/// Maximum depth of the recursion of a sort.
const SORT_DEPTH_MAX: usize = 4;
/// Number of keys that are prefetched without an allocation.
const PREFETCHED: usize = 64;
/// Number of sorted rows that are prefetched together. Few enough to stay in the L1 cache until they are read.
const PREFETCHED_IN_ORDER: usize = 32;

/// An owned key. Keys of up to 32 bytes need no allocation.
pub type Key = SmallVec<u8, 32>;

/// A range of borrowed keys.
pub type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Entry of the hash index.
#[derive(Clone, Copy, Debug)]
struct IndexEntry {
    /// The lower half of the key's hash.
    hash: u32,
    at: RowOffset,
}

/// Rows in memory, including tombstones of deleted rows. Rows are overwritten but never removed.
///
/// # Invariants
/// * `index` has exactly one entry for each row.
/// * `order.rows` has the rows before `order.next`, sorted by key without duplicates.
/// * `expiries` has the expiry time and offset of each live row that expires, and nothing else.
/// * `replaced` has every overwritten row or tombstone whose version was below `kept_below` at that time.
#[derive(Debug, Default)]
pub struct Memtable {
    rows: Arena,
    index: HashTable<IndexEntry>,
    order: RwLock<Order>,
    expiries: BTreeSet<(u64, RowOffset)>,
    expiring_puts: usize,
    /// Number of rows that are neither tombstones nor hidden.
    live: usize,
    /// Bytes of the keys and the current values.
    current_bytes: usize,
    /// Overwritten versions that a mark may show, by the offset of their key's row and their version.
    replaced: BTreeMap<(RowOffset, u64), RowOffset>,
    replaced_rows: Arena,
    kept_below: u64,
    /// The changes that have led to these rows, if the shard has a history.
    pub changes: ChangeLog,
}

#[derive(Debug, Default)]
struct Order {
    rows: Vec<RowOffset>,
    /// The first row that is not in `rows` yet.
    next: RowOffset,
}

/// Random seed of the hash, so that clients cannot choose keys that collide. It does not affect any result.
static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));

fn hash_of(key: &[u8]) -> u32 {
    xxh3_64_with_seed(key, *SEED) as u32
}

fn index_hash(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

impl Memtable {
    /// Returns the estimated memory use in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let current = self.rows.bytes() + self.index.len() * INDEX_BYTES_PER_ROW + self.expiries.len() * EXPIRY_BYTES;
        current + self.replaced_rows.bytes() + self.replaced.len() * REPLACED_BYTES + self.changes.bytes()
    }

    /// Returns the estimated bytes that a flush writes, without history. Unlike the memory, they shrink with each delete.
    #[must_use]
    pub fn flushed_bytes(&self) -> usize {
        self.current_bytes + self.len() * FLUSHED_BYTES_PER_ROW + self.expiries.len() * EXPIRY_BYTES
    }

    /// Returns an empty table with capacity for as many rows as this one has, because the next table is usually as large.
    #[must_use]
    pub fn successor(&self) -> Self {
        Self { index: HashTable::with_capacity(self.index.len()), kept_below: self.kept_below, ..Self::default() }
    }

    /// Returns the number of rows, including tombstones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.index.len()
    }

    /// Returns the number of rows that are neither tombstones nor hidden.
    #[must_use]
    pub fn live(&self) -> usize {
        self.live
    }

    fn find(&self, hash: u32, key: &[u8]) -> Option<RowOffset> {
        let is_match = |entry: &IndexEntry| entry.hash == hash && self.rows.key(entry.at) == key;
        self.index.find(index_hash(hash), is_match).map(|entry| entry.at)
    }

    /// Returns the row or tombstone of a key. `None` if the table has neither; an older table or redb may then have the row.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Slot<'_>> {
        self.find(hash_of(key), key).map(|at| self.rows.row(at).slot)
    }

    /// Makes the table keep versions below `version` when they are overwritten.
    pub fn keep_versions_below(&mut self, version: u64) {
        self.kept_below = version;
    }

    /// Like [`Memtable::get`], at the revision of a mark.
    #[must_use]
    pub fn get_at(&self, key: &[u8], revision: u64) -> Option<Slot<'_>> {
        let at = self.find(hash_of(key), key)?;
        if self.rows.version(at) <= revision {
            return Some(self.rows.row(at).slot);
        }
        let (_, replaced) = self.replaced.range((at, 0)..=(at, revision)).next_back()?;
        Some(self.replaced_rows.row(*replaced).slot)
    }

    /// Returns the kept rows and tombstones of a key with their versions, oldest first. The last one is the current one.
    pub fn versions(&self, key: &[u8]) -> impl Iterator<Item = (u64, Slot<'_>)> + use<'_> {
        self.find(hash_of(key), key).into_iter().flat_map(move |at| {
            let replaced = self.replaced.range((at, 0)..=(at, u64::MAX));
            let replaced = replaced.map(|((_, version), replaced)| (*version, self.replaced_rows.row(*replaced).slot));
            replaced.chain([(self.rows.version(at), self.rows.row(at).slot)])
        })
    }

    /// Prefetches the rows of several keys into the processor's cache before they are read or written: cache misses are half of the cost of
    /// a write. Returns how many of the keys probably have a row.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> usize {
        Self::prefetch_each(keys.map(|key| (self, key)))
    }

    /// Like [`Memtable::prefetch`], for keys of several tables.
    pub fn prefetch_each<'a, 'b>(keys: impl Iterator<Item = (&'a Self, &'b [u8])>) -> usize {
        // Both vectors are filled in place: moving a vector of this size costs as much as accessing a row.
        let mut hashes: SmallVec<(&Self, u32), PREFETCHED> = SmallVec::new();
        hashes.extend(keys.map(|(table, key)| (table, hash_of(key))));
        let find_row = |&(table, hash): &(&'a Self, u32)| {
            let entry = table.index.find(index_hash(hash), |entry| entry.hash == hash)?;
            Some((table, entry.at))
        };
        let mut rows: SmallVec<(&Self, RowOffset), PREFETCHED> = SmallVec::new();
        rows.extend(hashes.iter().filter_map(find_row));
        rows.iter().for_each(|(table, at)| table.rows.prefetch(&[*at]));
        rows.len()
    }

    /// Writes a row that never expires. `share` returns the value as a slice of its log entry; it is called only for large values, which
    /// are not copied.
    pub fn put(&mut self, key: &[u8], version: u64, value: &[u8], share: impl FnOnce() -> Bytes) {
        self.set(key, Some((version, value)), share);
    }

    /// Writes a row that expires at `expires`, in milliseconds since 1970.
    pub fn put_until(&mut self, key: &[u8], version: u64, expires: u64, value: &[u8]) {
        let (version, live_row) = with_expiry(version, expires, value);
        let at = self.set(key, Some((version, &live_row)), || Bytes::copy_from_slice(&live_row));
        self.expiries.insert((expires, at));
        self.expiring_puts += 1;
        debug_assert_eq!(self.rows.expires(at), expires, "the row and `expiries` have different expiry times");
        debug_assert!(self.expiries.len() <= self.len(), "{} of {} rows expire", self.expiries.len(), self.len());
    }

    /// Returns the number of calls of [`Memtable::put_until`].
    #[must_use]
    pub fn expiring_puts(&self) -> usize {
        self.expiring_puts
    }

    /// Writes a tombstone.
    pub fn delete(&mut self, key: &[u8], version: u64) {
        let at = self.set(key, None, Bytes::new);
        self.rows.set_tombstone_version(at, version);
    }

    /// Copies a row or tombstone that is about to be overwritten, if a mark may show it.
    fn keep_replaced(&mut self, at: RowOffset) {
        let (version, slot) = (self.rows.version(at), self.rows.row(at).slot);
        #[cfg(debug_assertions)]
        if matches!(slot, Slot::Tombstone) && planted(Bug::TombstoneDropped) {
            return;
        }
        if version < self.kept_below {
            self.replaced.insert((at, version), self.replaced_rows.add_copy(slot));
        }
    }

    fn set(&mut self, key: &[u8], live: Option<(u64, &[u8])>, share: impl FnOnce() -> Bytes) -> RowOffset {
        let hash = hash_of(key);
        let is_counted = !is_hidden(key);
        self.live += usize::from(is_counted && live.is_some());
        if let Some(at) = self.find(hash, key) {
            let slot = self.rows.row(at).slot;
            self.live -= usize::from(is_counted && matches!(slot, Slot::Live { .. }));
            self.current_bytes -= slot.value_bytes();
            if !self.expiries.is_empty() {
                self.expiries.remove(&(self.rows.expires(at), at));
            }
            if self.kept_below > 0 {
                self.keep_replaced(at);
            }
            self.rows.set(at, live, share);
            self.current_bytes += self.rows.row(at).slot.value_bytes();
            return at;
        }
        let at = self.rows.add(key, live, share);
        self.current_bytes += key.len() + self.rows.row(at).slot.value_bytes();
        self.index.insert_unique(index_hash(hash), IndexEntry { hash, at }, |entry| index_hash(entry.hash));
        at
    }

    /// Returns the first expiry time after `after`, or [`NEVER`](shkv_proto::message::NEVER) if no row expires later.
    #[must_use]
    pub fn next_expiry(&self, after: u64) -> u64 {
        let next = self.expiries.range((Bound::Excluded((after, RowOffset::MAX)), Bound::Unbounded)).next();
        next.map_or(u64::MAX, |(expires, _)| *expires)
    }

    /// Returns the number of rows that expire.
    #[must_use]
    pub fn expiring_len(&self) -> usize {
        self.expiries.len()
    }

    /// Returns key, expiry time and version of the rows that expire, in order of expiry, without the first `skipped`.
    pub fn expiring(&self, skipped: usize) -> impl Iterator<Item = (&[u8], u64, u64)> {
        self.expiries.iter().skip(skipped).map(|(expires, at)| (self.rows.key(*at), *expires, self.rows.version(*at)))
    }

    /// Returns key and version of the rows that have expired at the time `now`, in order of expiry.
    pub fn expired(&self, now: u64) -> impl Iterator<Item = (&[u8], u64)> {
        let expired = self.expiries.iter().take_while(move |(expires, _)| *expires <= now);
        expired.filter_map(|(_, at)| match self.rows.row(*at) {
            Row { key, slot: Slot::Live { version, .. } } => Some((key, version)),
            Row { slot: Slot::Tombstone, .. } => None,
        })
    }

    /// Returns whether [`Memtable::sorted`] will be fast because at most a few rows are unsorted.
    #[must_use]
    pub fn is_sorted(&self) -> bool {
        self.order.try_read().is_some_and(|order| self.len() - order.rows.len() <= INSERTED_SINGLY_MAX)
    }

    /// Sorts a limited number of rows. Returns whether more are unsorted.
    pub fn sort_some(&self) -> bool {
        if self.order.read().rows.len() == self.len() {
            return false; // the flusher holds the read lock for a whole batch, and a waiting writer would block all other readers
        }
        let mut order = self.order.write();
        self.sort_next(&mut order, SORTED_PER_CALL);
        debug_assert!(order.rows.len() <= self.len(), "{} of {} rows are sorted", order.rows.len(), self.len());
        order.rows.len() < self.len()
    }

    /// Returns the rows sorted by key. Sorts the rows that were added since the last call.
    #[must_use]
    pub fn sorted(&self) -> Sorted<'_> {
        let order = self.order.read();
        if order.rows.len() == self.len() {
            return Sorted { rows: &self.rows, order };
        }
        drop(order);
        let mut order = self.order.write();
        self.sort_next(&mut order, self.len());
        debug_assert_eq!(order.rows.len(), self.len(), "rows and index entries differ");
        Sorted { rows: &self.rows, order: RwLockWriteGuard::downgrade(order) }
    }

    /// Adds the next `count` rows to the sorted order.
    fn sort_next(&self, order: &mut Order, count: usize) {
        let key = |at: RowOffset| self.rows.key(at);
        let mut offsets: RowOffsets<'_> = self.rows.offsets(order.next);
        let new: Vec<RowOffset> = offsets.by_ref().take(count).collect();
        order.next = offsets.next;
        if new.len() <= INSERTED_SINGLY_MAX {
            for at in new {
                let position = order.rows.partition_point(|other| key(*other) < key(at));
                debug_assert!(order.rows.get(position).is_none_or(|next| key(at) < key(*next)), "a key has two rows");
                order.rows.insert(position, at);
            }
            return;
        }
        let old = std::mem::take(&mut order.rows);
        order.rows.reserve_exact(old.len() + new.len());
        // Comparing a key costs a cache miss, and the new rows are usually few. So their positions are found by exponential search.
        let mut rest = &old[..];
        for at in self.sort_by_key(&new, 0) {
            let is_before = |other: &RowOffset| key(*other) < key(at);
            let mut bound = 1;
            while rest.get(bound - 1).is_some_and(is_before) {
                bound *= 2;
            }
            let position = bound / 2 + rest[bound / 2..rest.len().min(bound - 1)].partition_point(is_before);
            order.rows.extend_from_slice(&rest[..position]);
            order.rows.push(at);
            rest = &rest[position..];
        }
        order.rows.extend_from_slice(rest);
        debug_assert!(order.rows.is_sorted_by(|one, next| key(*one) < key(*next)), "rows are not sorted");
    }

    /// Sorts rows by key. Most comparisons need only the eight bytes after the common prefix of all keys, which are copied next to the
    /// offsets. Rows that agree in these, because they share one of several prefixes, are then sorted in the same way.
    fn sort_by_key(&self, rows: &[RowOffset], depth: usize) -> Vec<RowOffset> {
        let key = |at: &RowOffset| self.rows.key(*at);
        let first = rows.first().map(key).unwrap_or_default();
        let shorten = |so_far: usize, at| common_prefix_len(&first[..so_far], key(at));
        let begin = rows.iter().fold(first.len(), shorten);
        let part = |at: &RowOffset| {
            let mut part = [0; 8];
            let rest = &key(at)[begin..];
            let bytes = rest.len().min(part.len());
            part[..bytes].copy_from_slice(&rest[..bytes]);
            u64::from_be_bytes(part)
        };
        let mut sorted: Vec<(u64, RowOffset)> = rows.iter().map(|at| (part(at), *at)).collect();
        sorted.sort_unstable_by_key(|(part, _)| *part);
        let mut result = Vec::with_capacity(rows.len());
        for group in sorted.chunk_by(|(part, _), (next, _)| part == next) {
            let start = result.len();
            result.extend(group.iter().map(|(_, at)| *at));
            if depth < SORT_DEPTH_MAX && group.len() > INSERTED_SINGLY_MAX {
                let group = self.sort_by_key(&result[start..], depth + 1);
                result[start..].copy_from_slice(&group);
            } else {
                result[start..].sort_unstable_by(|one, other| key(one).cmp(key(other)));
            }
        }
        result
    }
}

/// Returns the length of the common prefix of two keys.
#[must_use]
pub fn common_prefix_len(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
impl PartialEq for Memtable {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

/// The sorted rows of a memtable.
pub struct Sorted<'a> {
    rows: &'a Arena,
    order: RwLockReadGuard<'a, Order>,
}

impl Sorted<'_> {
    /// Returns the rows at these positions of the sorted order.
    pub fn part(&self, part: Range<usize>) -> impl Iterator<Item = Row<'_>> {
        self.order.rows[part].chunks(PREFETCHED_IN_ORDER).flat_map(|offsets| {
            self.rows.prefetch(offsets);
            offsets.iter().map(|at| self.rows.row(*at))
        })
    }

    /// Returns the rows of a key range, in ascending or descending order.
    pub fn range(&self, (start, end): KeyRange<'_>, reverse: bool) -> SortedRange<'_> {
        let order = &self.order.rows;
        let first_not = |is_before: &dyn Fn(&[u8]) -> bool| order.partition_point(|at| is_before(self.rows.key(*at)));
        let from = match start {
            Bound::Included(start) => first_not(&|key| key < start),
            Bound::Excluded(start) => first_not(&|key| key <= start),
            Bound::Unbounded => 0,
        };
        let to = match end {
            Bound::Included(end) => first_not(&|key| key <= end),
            Bound::Excluded(end) => first_not(&|key| key < end),
            Bound::Unbounded => order.len(),
        };
        SortedRange { rows: self.rows, order: order[from.min(to)..to].iter(), reverse }
    }
}

/// Iterator over the rows of a key range.
#[derive(Clone)]
pub struct SortedRange<'a> {
    rows: &'a Arena,
    order: std::slice::Iter<'a, RowOffset>,
    reverse: bool,
}

impl SortedRange<'_> {
    /// Loads the first rows into the processor's cache.
    pub fn prefetch(&self, count: usize) {
        let offsets = self.order.as_slice();
        let count = count.min(offsets.len());
        self.rows.prefetch(if self.reverse { &offsets[offsets.len() - count..] } else { &offsets[..count] });
    }
}

impl<'a> Iterator for SortedRange<'a> {
    type Item = Row<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let at = if self.reverse { self.order.next_back() } else { self.order.next() };
        at.map(|at| self.rows.row(*at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Value lengths around the limits for separate and for shared values.
    const LENGTHS: [usize; 9] = [0, 1, 4, 11, 100, 1024, 1025, 5000, (64 << 10) + 1];

    #[derive(Clone, Debug)]
    enum Step {
        Put(u16, usize),
        Delete(u16),
        /// Writes tombstones for 40 keys at once, so that the next sort merges them instead of inserting each.
        Fill(u16),
        Sort,
        Scan(u16, u16),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            8 => (0..300_u16, prop::sample::select(&LENGTHS[..])).prop_map(|(key, length)| Step::Put(key, length)),
            8 => (0..9_u16, prop::sample::select(&LENGTHS[..])).prop_map(|(key, length)| Step::Put(key, length)),
            2 => (0..300_u16).prop_map(Step::Delete),
            1 => (0..9_u16).prop_map(Step::Delete),
            1 => (0..300_u16).prop_map(Step::Fill),
            1 => Just(Step::Sort),
            3 => (0..300_u16, 0..301_u16).prop_map(|(low, high)| Step::Scan(low, high)),
        ];
        prop::collection::vec(step, 0..120)
    }

    type LiveRow = Option<(u64, Bytes)>;

    fn live_row(slot: Slot<'_>) -> LiveRow {
        match slot {
            Slot::Live { version, value, .. } => Some((version, value.to_bytes())),
            Slot::Tombstone => None,
        }
    }

    proptest! {
        #[test]
        fn memtable_agrees_with_a_btree_map(steps in steps()) {
            let (mut table, mut model) = (Memtable::default(), BTreeMap::new());
            let mut version = 0;
            let mut earlier_row = None;
            for step in steps {
                match step {
                    Step::Put(key, length) => {
                        version += 1;
                        let value = Bytes::from(vec![version as u8; length]);
                        table.put(&key.to_be_bytes(), version, &value, || value.clone());
                        model.insert(key, Some((version, value)));
                    }
                    Step::Delete(key) => {
                        table.delete(&key.to_be_bytes(), version);
                        model.insert(key, None);
                    }
                    Step::Fill(from) => {
                        for key in (from..from + 40).rev() {
                            table.delete(&key.to_be_bytes(), version);
                            model.insert(key, None);
                        }
                    }
                    Step::Sort => {
                        prop_assert!(!table.sort_some(), "fewer rows than one call sorts");
                        prop_assert!(table.is_sorted());
                    }
                    Step::Scan(low, high) => {
                        let (from, to) = (low.to_be_bytes(), high.to_be_bytes());
                        let sorted = table.sorted();
                        let range = (Bound::Included(&from[..]), Bound::Excluded(&to[..]));
                        let owned = |row: Row<'_>| (row.key.to_vec(), live_row(row.slot));
                        let found: Vec<_> = sorted.range(range, false).map(owned).collect();
                        let expected = model.range(low..high.max(low));
                        let expected: Vec<_> = expected.map(|(key, row)| (key.to_be_bytes().to_vec(), row.clone())).collect();
                        prop_assert_eq!(&found, &expected);
                        let backwards: Vec<_> = sorted.range(range, true).map(owned).collect();
                        prop_assert_eq!(backwards, found.iter().rev().cloned().collect::<Vec<_>>());
                        earlier_row = found.into_iter().next().or(earlier_row); // must stay unchanged when the row is overwritten
                    }
                }
                if let Some((key, Some((version, value)))) = &earlier_row {
                    prop_assert!(value.iter().all(|byte| *byte == *version as u8), "{key:?}");
                }
            }
            for key in 0..340_u16 {
                prop_assert_eq!(table.get(&key.to_be_bytes()).map(live_row), model.get(&key).cloned());
            }
            prop_assert_eq!(table.len(), model.len());
            prop_assert_eq!(table.live(), model.values().flatten().count());
            // The estimate is at least the size of the current rows. It may also include inline space of a row's earlier value.
            let bytes: usize = model.values().map(|row| row.as_ref().map_or(0, |(_, value)| value.len())).sum();
            let more = table.bytes() - bytes;
            prop_assert!(more >= model.len() * (INDEX_BYTES_PER_ROW + 18) && more <= model.len() * (INDEX_BYTES_PER_ROW + 80 + 1024), "{more}");
        }
    }

    #[test]
    fn large_sorts_run_in_bounded_steps() {
        let mut table = Memtable::default();
        let count = SORTED_PER_CALL as u32 * 2 + 100;
        (0..count).for_each(|number| table.delete(&number.wrapping_mul(0x9e37_79b9).to_be_bytes(), 1));
        assert!(!table.is_sorted());
        assert_eq!([table.sort_some(), table.sort_some(), table.sort_some()], [true, true, false]);
        assert!(table.is_sorted());
        let sorted = table.sorted();
        let keys: Vec<&[u8]> = sorted.range((Bound::Unbounded, Bound::Unbounded), false).map(|row| row.key).collect();
        assert!(keys.len() == count as usize && keys.is_sorted());
    }

    #[test]
    fn keys_with_several_long_prefixes_are_sorted() {
        let mut table = Memtable::default();
        // Keys that differ only in trailing zeros agree in every eight bytes that are compared.
        for number in 0..3_000_usize {
            let mut key = [number % 2, number % 3, number % 5].map(|part| [part as u8; 11]).concat();
            key.resize(key.len() + number * 37 % 101, 0);
            table.delete(&key, 1);
        }
        let sorted = table.sorted();
        let keys: Vec<&[u8]> = sorted.part(0..table.len()).map(|row| row.key).collect();
        assert!(keys.len() == 3_000 && keys.is_sorted_by(|one, next| one < next));
    }

    #[test]
    fn rows_of_all_sizes_span_chunks() {
        let mut table = Memtable::default();
        let value = [7; 1025];
        let key = |number: u32| {
            let mut key = number.wrapping_mul(0x9e37_79b9).to_be_bytes().to_vec();
            key.resize(4 + number as usize * 37 % 4092, 1);
            key
        };
        for round in 0..2 {
            for number in 0..2_000 {
                let bytes = (number as usize + round) * 13 % value.len();
                table.put(&key(number), u64::from(number), &value[..bytes], || unreachable!("the value is small"));
            }
        }
        table.sort_some();
        for number in 0..2_000 {
            let value =
                Some((u64::from(number), Bytes::copy_from_slice(&value[..(number as usize + 1) * 13 % value.len()])));
            assert_eq!(table.get(&key(number)).map(live_row), Some(value));
        }
        assert_eq!(table.sorted().part(0..2_000).count(), 2_000);
    }

    #[test]
    fn scan_does_not_wait_for_the_flusher() {
        let mut table = Memtable::default();
        for number in (0..1_000_u32).rev() {
            table.put(&number.to_be_bytes(), 1, b"", || unreachable!("the value is small"));
        }
        std::thread::scope(|scope| {
            let (batch, (done, is_done)) = (table.sorted(), std::sync::mpsc::channel());
            let table = &table;
            scope.spawn(move || done.send(table.sort_some()));
            assert_eq!(is_done.recv_timeout(std::time::Duration::from_secs(30)), Ok(false));
            drop(batch);
        });
    }

    #[test]
    fn large_value_is_shared_not_copied() {
        let (mut table, entry) = (Memtable::default(), Bytes::from(vec![7; (64 << 10) + 9]));
        let value = entry.slice(9..);
        table.put(b"k", 1, &value, || value.clone());
        let Some(Slot::Live { value: live_row, .. }) = table.get(b"k") else { panic!("the row was written") };
        assert_eq!(live_row.as_ptr(), value.as_ptr());
    }
}
