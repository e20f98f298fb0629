//! Reads pages in parallel that one thread is about to read sequentially. That only fills the caches of the system
//! and of redb. So errors are ignored: the later read gets them, too.
//!
//! The blocks of a run are scattered over the file, where the system cannot predict them. Its filters list their keys.

use super::filter::{self, KeyHash};
use super::reading::{RowTables, RunTables, SortedLookup};
use crate::optimisation::Optimisation;
use crate::rows::memtable::Key;
use crate::rows::store::disk_waits;
use crate::rows::store::readers::{READERS_MAX, in_parallel};
use redb::ReadableTable;
use std::ops::Bound::{self, Excluded, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A scan reads ahead from this block on, twice as many blocks as it has passed, up to a maximum.
const SCAN_BLOCKS_MIN: usize = 3;
const SCAN_BLOCKS_MAX: usize = 8 * READERS_MAX;
/// Maximum bytes of blocks or rows that are read ahead at once.
const BYTES_MAX: usize = 4 << 20;
/// Up to this many blocks between two that are rewritten are read as well: redb merges their pages with them.
const BRIDGED_BLOCKS_MAX: usize = 4;

/// The read-ahead of a scan of one run.
pub struct ScanAhead {
    run: Arc<RunTables>,
    reverse: bool,
    /// Number of blocks that the scan has passed, and of the next ones that were read ahead.
    passed: usize,
    ahead: usize,
}

/// The bytes that were read ahead.
#[derive(Default)]
struct Budget(AtomicUsize);

impl Budget {
    fn is_spent(&self) -> bool {
        self.0.load(Relaxed) >= BYTES_MAX || !Optimisation::Prefetch.is_on()
    }

    fn spend(&self, bytes: usize) {
        self.0.fetch_add(bytes, Relaxed);
    }

    fn read_block(&self, run: &RunTables, last_key: &[u8]) {
        if !self.is_spent()
            && let Ok(Some(block)) = run.blocks.get(last_key)
        {
            self.spend(block.value().len());
        }
    }
}

impl ScanAhead {
    pub(super) fn new(run: Arc<RunTables>, reverse: bool) -> Self {
        Self { run, reverse, passed: 0, ahead: 0 }
    }

    /// Creates the read-ahead of an ascending scan of the first table; `None` if one is missing.
    pub fn of_tables(read: &redb::ReadTransaction, blocks_and_filters: [String; 2]) -> Option<Self> {
        Some(Self::new(RunTables::open(read, blocks_and_filters).ok()?, false))
    }

    /// Counts a block of the scan. If that has waited for the disk, reads the next ones, up to the scan's `limit`.
    pub fn pass(&mut self, last_key: &[u8], has_waited: bool, limit: Bound<&[u8]>) {
        self.passed += 1;
        if self.ahead > 0 || !has_waited || self.passed < SCAN_BLOCKS_MIN {
            self.ahead = self.ahead.saturating_sub(1);
            return;
        }
        let range = if self.reverse { (limit, Excluded(last_key)) } else { (Excluded(last_key), limit) };
        let Ok(mut filters) = self.run.filters.range(range) else { return };
        let next = || if self.reverse { filters.next_back() } else { filters.next() }?.ok();
        let keys = std::iter::from_fn(next).take(SCAN_BLOCKS_MAX.min(2 * self.passed));
        let keys = Vec::from_iter(keys.map(|(last_key, _)| Key::from(last_key.value())));
        self.ahead = keys.len();
        let run = self.run.clone();
        let budget = Budget::default();
        in_parallel(keys.len(), move |at| budget.read_block(&run, &keys[at]));
    }
}

/// Iterates over ascending entries of a table of blocks or rows, with a read-ahead if there is one.
pub fn entries_with<'a, K, V, E>(
    mut ahead: Option<ScanAhead>,
    mut entries: impl Iterator<Item = Result<(redb::AccessGuard<'a, K>, V), E>>,
) -> impl Iterator<Item = Result<(redb::AccessGuard<'a, K>, V), E>>
where
    K: for<'k> redb::Key<SelfType<'k> = &'k [u8]> + 'static,
{
    std::iter::from_fn(move || {
        let (entry, has_waited) = disk_waits::observe(|| entries.next());
        if let (Some(ahead), Some(Ok((key, _)))) = (&mut ahead, &entry) {
            ahead.pass(key.value(), has_waited, Unbounded);
        }
        entry
    })
}

/// Calls `read` with adjacent parts of sorted items, so that few threads need the same page.
fn in_parts<T: Send + Sync + 'static>(items: Vec<T>, read: impl Fn(&[T], &Budget) + Send + Sync + 'static) {
    let length = items.len().div_ceil(2 * READERS_MAX).max(1);
    let budget = Budget::default();
    in_parallel(items.len().div_ceil(length), move |part| {
        read(&items[part * length..items.len().min((part + 1) * length)], &budget);
    });
}

/// Reads the rows of some keys. Returns whether that has waited for the disk.
pub fn rows(tables: &Arc<RowTables>, mut keys: Vec<Key>) -> bool {
    keys.sort_unstable();
    let tables = tables.clone();
    let read = move |keys: &[Key], budget: &Budget| {
        let mut lookup = SortedLookup::new(&tables);
        for key in keys.iter().take_while(|_| !budget.is_spent()) {
            budget.spend(lookup.get(key).ok().flatten().map_or(0, |row| row.as_ref().len()));
        }
    };
    disk_waits::observe(|| in_parts(keys, read)).1
}

/// A key that is written to a run, or only removed from it.
pub(super) struct ChangedKey {
    pub(super) key: Key,
    pub(super) is_written: bool,
}

/// Reads the blocks of a run that the changes of sorted keys rewrite.
pub(super) fn rewritten_blocks(run: Arc<RunTables>, keys: Vec<ChangedKey>) {
    in_parts(keys, move |mut keys, budget| {
        while let Some(first) = keys.first().filter(|_| !budget.is_spent()) {
            let Ok(mut filters) = run.filters.range(&first.key[..]..) else { return };
            let mut unchanged = Vec::new();
            while !keys.is_empty() && unchanged.len() <= BRIDGED_BLOCKS_MAX {
                let Some(Ok((last_key, filter))) = filters.next() else { return };
                let (own, later) = keys.split_at(keys.partition_point(|it| *it.key <= *last_key.value()));
                keys = later;
                unchanged.push(last_key);
                if own.iter().any(|it| it.is_written || filter::may_contain(filter.value(), KeyHash::of(&it.key))) {
                    unchanged.drain(..).for_each(|last_key| budget.read_block(&run, last_key.value()));
                }
            }
        }
    });
}
