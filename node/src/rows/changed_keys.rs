//! The keys of a shard that have changed, for backups and reshards. Pure.
//!
//! A copy needs only the last state of each row, which it can read from the shard. So this index has no values, and each
//! key once: its size depends neither on the size of writes, nor on other shards. It exists only while a copy reads it.

use crate::rows::history::{ChangeHistory, SCANNED_MAX};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Memory for the changed keys of all shards of a node. A reshard slows the writers from a quarter of it on.
const BYTES_MAX: usize = 48 << 20;
/// Memory that a key takes in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 160;
/// Nanoseconds without a request after which a reader is dropped.
const READER_IDLE_MAX: u64 = 60_000_000_000;
/// Nanoseconds for which a page limits the writers, so that a reader that has failed does not stop them.
const LIMIT_TIME_MAX: u64 = 1_500_000_000;
/// Number of pages that gain too little on the writers before these are slowed.
const SLOW_PAGES_MAX: u32 = 4;

/// The bytes of changed keys in all shards of a node. Each shard with readers has a clone.
#[derive(Clone, Debug, Default)]
pub struct KeyMemory(Arc<AtomicUsize>);

/// Identifies a copy among the readers of a shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReaderId(pub u64);

/// The revision from which a leader proposes no entries, until a time in nanoseconds of the node's clock.
#[derive(Clone, Copy, Debug)]
struct WriteLimit {
    revision: u64,
    until: u64,
}

#[derive(Debug, Default)]
struct Reader {
    /// The revision up to which it needs no keys.
    upto: u64,
    /// The time of its last request.
    read_at: u64,
    /// The revisions that it lacked after its last page.
    lag: u64,
    /// Number of pages that have gained too little, less the pages that have gained enough.
    slow_pages: u32,
    /// The revisions that writers get for each of its pages.
    allowance: u64,
    limit: Option<WriteLimit>,
    awaits_rows: bool,
}

/// A page that a reshard has read.
#[derive(Clone, Copy, Debug)]
pub struct ReadPage {
    /// Number of changed keys that it has passed, also the keys of other targets.
    pub keys: u64,
    /// The revision that it has reached.
    pub upto: u64,
    /// The shard's revision when it was started.
    pub revision: u64,
    /// Whether only changes are left to copy.
    pub has_all_rows: bool,
    /// Whether its changes have left no room for rows.
    pub omits_rows: bool,
}

/// The changed keys of a shard, and their readers.
///
/// # Invariants
/// * Both maps have each key whose last change is after the revision `after`, and no other.
/// * `bytes` is their memory, which is counted in `memory`.
#[derive(Debug)]
pub struct ChangedKeys {
    after: u64,
    by_revision: BTreeMap<u64, Bytes>,
    by_key: BTreeMap<Bytes, u64>,
    readers: BTreeMap<ReaderId, Reader>,
    bytes: usize,
    memory: KeyMemory,
}

impl ChangedKeys {
    /// Starts to record the changes after `revision`.
    #[must_use]
    pub fn new(revision: u64, memory: KeyMemory) -> Self {
        let readers = BTreeMap::new();
        Self { after: revision, by_revision: BTreeMap::new(), by_key: BTreeMap::new(), readers, bytes: 0, memory }
    }

    /// Records a change. Evicts the oldest keys if the memory is used up.
    pub fn record(&mut self, key: &[u8], revision: u64) {
        if let Some(last) = self.by_key.get_mut(key) {
            let key = self.by_revision.remove(&std::mem::replace(last, revision));
            self.by_revision.extend(key.map(|key| (revision, key)));
            return;
        }
        let key = Bytes::copy_from_slice(key);
        self.bytes += KEY_OVERHEAD_BYTES + key.len();
        self.memory.0.fetch_add(KEY_OVERHEAD_BYTES + key.len(), Ordering::Relaxed);
        self.by_key.insert(key.clone(), revision);
        self.by_revision.insert(revision, key);
        while self.exceeds_share_of(BYTES_MAX) && self.remove_oldest(revision) {}
    }

    /// Returns whether all shards together have more than `bytes_max`, and this one more than an equal share of that.
    fn exceeds_share_of(&self, bytes_max: usize) -> bool {
        self.memory.0.load(Ordering::Relaxed) > bytes_max && self.bytes > bytes_max / Arc::strong_count(&self.memory.0)
    }

    /// Removes the oldest key, unless it has changed after `upto`. Returns whether there was one.
    fn remove_oldest(&mut self, upto: u64) -> bool {
        let Some(oldest) = self.by_revision.first_entry().filter(|oldest| *oldest.key() <= upto) else { return false };
        let (revision, key) = oldest.remove_entry();
        self.by_key.remove(&key);
        self.after = revision;
        self.bytes -= KEY_OVERHEAD_BYTES + key.len();
        self.memory.0.fetch_sub(KEY_OVERHEAD_BYTES + key.len(), Ordering::Relaxed);
        true
    }

    /// Adds or renews a reader that no longer needs the changes up to a revision.
    pub fn acknowledge(&mut self, id: ReaderId, upto: u64, now: u64) {
        let reader = self.readers.entry(id).or_default();
        reader.upto = reader.upto.max(upto);
        reader.read_at = now;
        let unneeded = self.readers.values().map(|reader| reader.upto).min().unwrap_or(upto);
        while self.remove_oldest(unneeded) {}
    }

    /// Drops the readers that have stopped. Returns whether any remain.
    pub fn expire_readers(&mut self, now: u64) -> bool {
        self.readers.retain(|_, reader| now < reader.read_at + READER_IDLE_MAX);
        !self.readers.is_empty()
    }

    /// Returns the next keys that have changed after a revision, in the order of their last changes, and whether these
    /// are all. Changes from before this index come from `buffer`; the result is `None` if that has evicted them.
    #[must_use]
    pub fn read(&self, after: u64, buffer: &ChangeHistory, bytes_max: usize) -> Option<(Vec<(Bytes, u64)>, bool)> {
        if after < self.after.min(buffer.first()) {
            return None;
        }
        if after >= self.after {
            return Some(self.read_indexed(after, bytes_max));
        }
        let earlier = buffer.keys_after(after).take_while(|(revision, _)| *revision <= self.after);
        let indexed = self.by_revision.range(after.saturating_add(1)..).map(|(revision, key)| (*revision, &key[..]));
        let mut changes = earlier.chain(indexed);
        let mut last_changes = BTreeMap::new();
        let mut bytes = 0;
        for (revision, key) in changes.by_ref().take(SCANNED_MAX) {
            if last_changes.insert(key, revision).is_none() {
                bytes += key.len();
            }
            if bytes >= bytes_max {
                break;
            }
        }
        let mut keys = Vec::from_iter(last_changes.into_iter().map(|(key, last)| (Bytes::copy_from_slice(key), last)));
        keys.sort_unstable_by_key(|(_, revision)| *revision);
        Some((keys, changes.next().is_none()))
    }

    /// Like [`ChangedKeys::read`], if the index has all changes. It blocks writes, so no key is copied or sorted.
    fn read_indexed(&self, after: u64, bytes_max: usize) -> (Vec<(Bytes, u64)>, bool) {
        let mut changes = self.by_revision.range(after.saturating_add(1)..);
        let mut keys = Vec::new();
        let mut bytes = 0;
        for (revision, key) in changes.by_ref().take(SCANNED_MAX) {
            keys.push((key.clone(), *revision));
            bytes += key.len();
            if bytes >= bytes_max {
                break;
            }
        }
        (keys, changes.next().is_none())
    }

    /// Returns the number of readers.
    #[must_use]
    pub fn readers(&self) -> usize {
        self.readers.len()
    }

    /// Records a page of a reshard. If that would not catch up otherwise, the writers get one revision for every two
    /// keys that it reads. A revision changes at most one key, so the backlog shrinks with each page.
    pub fn record_page(&mut self, id: ReaderId, page: ReadPage, now: u64) {
        let is_memory_short = self.exceeds_share_of(BYTES_MAX / 4);
        let Some(reader) = self.readers.get_mut(&id) else { return };
        let lag = page.revision - page.upto;
        if lag > 0 {
            reader.allowance = page.keys.div_ceil(2);
        }
        // The limit stays once it was needed, because all targets must be current at the same time.
        if page.has_all_rows && reader.slow_pages < SLOW_PAGES_MAX {
            let has_gained = lag == 0 || lag + page.keys / 4 < reader.lag;
            reader.slow_pages = if has_gained { reader.slow_pages.saturating_sub(1) } else { reader.slow_pages + 1 };
        }
        reader.lag = lag;
        reader.awaits_rows = page.omits_rows;
        // An entry can exceed the limit. The next allowances then pay for that, until the reader has caught up.
        let previous = reader.limit.filter(|limit| lag > 0 && now < limit.until);
        let revision = previous.map_or(page.revision, |limit| limit.revision.min(page.revision)) + reader.allowance;
        let is_needed = reader.slow_pages >= SLOW_PAGES_MAX || (is_memory_short && lag > 0);
        reader.limit = is_needed.then_some(WriteLimit { revision, until: now + LIMIT_TIME_MAX });
    }

    /// Returns whether the last page of a reshard has left changes unread.
    #[must_use]
    pub fn is_behind(&self, id: ReaderId) -> bool {
        self.readers.get(&id).is_some_and(|reader| reader.lag > 0)
    }

    /// Returns whether the last page of a reshard had no room for rows.
    #[must_use]
    pub fn awaits_rows(&self, id: ReaderId) -> bool {
        self.readers.get(&id).is_some_and(|reader| reader.awaits_rows)
    }

    /// Returns whether writes to a shard at this revision must wait for a reshard.
    #[must_use]
    pub fn holds_back_writes(&self, revision: u64, now: u64) -> bool {
        self.readers.values().filter_map(|reader| reader.limit).any(|it| revision >= it.revision && now < it.until)
    }
}

impl Drop for ChangedKeys {
    fn drop(&mut self) {
        self.memory.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::history::HistoryBudget;

    fn revisions(index: &ChangedKeys, after: u64, buffer: &ChangeHistory) -> Option<Vec<u64>> {
        index.read(after, buffer, usize::MAX).map(|(keys, _)| keys.iter().map(|(_, revision)| *revision).collect())
    }

    #[test]
    fn each_key_is_read_once_from_buffer_and_index() {
        let mut buffer = ChangeHistory::new(1);
        buffer.begin(HistoryBudget { bytes_max: 1 << 20, ..HistoryBudget::default() });
        let mut index = ChangedKeys::new(4, KeyMemory::default());
        for (revision, key) in (2..).zip(b"abacbc") {
            buffer.add(revision, &[*key], None);
            if revision > 4 {
                index.record(&[*key], revision);
            }
        }
        assert_eq!(revisions(&index, 1, &buffer), Some(vec![4, 6, 7]));
        assert_eq!(revisions(&index, 0, &buffer), None);
        let evicted = ChangeHistory::new(7);
        assert_eq!(revisions(&index, 4, &evicted), Some(vec![6, 7]));
        index.acknowledge(ReaderId(1), 6, 0);
        index.acknowledge(ReaderId(2), 7, 1);
        assert_eq!(revisions(&index, 4, &evicted), None);
        assert_eq!(revisions(&index, 6, &evicted), Some(vec![7]), "the slower reader needs it");
        assert!(index.expire_readers(READER_IDLE_MAX) && !index.expire_readers(READER_IDLE_MAX + 1));
    }

    #[test]
    fn only_the_large_shard_loses_keys_at_the_limit() {
        let memory = KeyMemory::default();
        let [mut large, mut small] = [(); 2].map(|()| ChangedKeys::new(0, memory.clone()));
        (1..=20_000_u64).for_each(|revision| large.record(&revision.to_be_bytes().repeat(512), revision));
        assert!(memory.0.load(Ordering::Relaxed) <= BYTES_MAX);
        (1..=2_u64).for_each(|revision| small.record(&revision.to_be_bytes().repeat(512), revision));
        assert_eq!(revisions(&large, 0, &ChangeHistory::new(20_000)), None);
        assert_eq!(revisions(&small, 0, &ChangeHistory::new(2)), Some(vec![1, 2]));
        drop((large, small));
        assert_eq!(memory.0.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn writers_are_slowed_only_if_the_reader_does_not_gain() {
        for (written_per_page, must_wait) in [(50, false), (100, true), (1_000, true)] {
            let mut index = ChangedKeys::new(0, KeyMemory::default());
            index.acknowledge(ReaderId(1), 0, 0);
            let mut page = ReadPage { keys: 100, upto: 0, revision: 2_000, has_all_rows: true, omits_rows: false };
            let mut has_waited = false;
            let catches_up = (0..200).any(|_| {
                let waits = index.holds_back_writes(page.revision, 0);
                has_waited |= waits;
                page.revision += if waits { 0 } else { written_per_page };
                page.upto = page.revision.min(page.upto + page.keys);
                index.record_page(ReaderId(1), page, 0);
                page.upto == page.revision
            });
            assert!(catches_up && has_waited == must_wait, "{written_per_page}: {page:?}");
            assert!(!index.holds_back_writes(u64::MAX, LIMIT_TIME_MAX), "the reader has stopped");
        }
    }
}
