//! Carries the index of each table from one read snapshot to the next, so that cached blocks survive flushes and
//! compaction. Only the thread that writes to redb uses it.

use super::CachedTables;
use super::block::{CachedBlock, LARGE_BYTES};
use super::index::{Changes, TableIndex, WrittenBlock};
use super::span::{FilterSpan, Interval, Probe};
use super::table::{CachedTable, Stored};
use crate::rows::gaps::next_key;
use crate::rows::memtable::Key;
use crate::rows::store::blocks::block::Chunks;
use crate::rows::store::blocks::layout::BASE;
use crate::rows::store::blocks::limits::Limits;
use crate::rows::store::blocks::packer::NewBlock;
use crate::rows::store::blocks::reading::{RowTables, RunTables};
use crate::rows::store::blocks::tree::Tree;
use crate::rows::store::cache::{BlockCache, Priority, Slot};
use crate::rows::store::error::StoreError;
use crate::rows::store::rows_file::RowsFile;
use crate::rows::store::transaction::TableCache;
use parking_lot::Mutex;
use redb::ReadableTableMetadata;
use shkv_proto::ShardId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

/// Number of flushes after a get for which the new blocks of its shard are cached.
const CACHED_FLUSHES: u8 = 3;

/// The latest indexes of the tables with rows.
///
/// # Invariants
/// * The index of a table with its changes is what the table has. A change that is not recorded removes the index.
pub struct TableVersions {
    cache: Arc<BlockCache>,
    span_blocks: usize,
    /// By the name of the table of blocks, or of the plain table.
    tables: Mutex<BTreeMap<String, LatestVersion>>,
    reads: Mutex<BTreeMap<ShardId, Arc<RecentReads>>>,
}

#[derive(Default)]
struct LatestVersion {
    /// The index of the last read snapshot.
    index: Arc<TableIndex>,
    changes: Changes,
    /// The only span of a new run, which no get uses yet. If it were evicted during a long flush, the run would have no
    /// index, and the next get of every key would read the disk.
    first_span: Option<Arc<FilterSpan>>,
}

/// The remaining number of flushes for which a shard counts as being read. One that is only written takes no memory
/// for blocks.
#[derive(Default)]
pub(super) struct RecentReads(AtomicU8);

/// Records the changes of one run.
pub struct ChangeRecorder<'a> {
    versions: &'a TableVersions,
    name: String,
    is_read: bool,
}

impl RecentReads {
    #[inline]
    pub(super) fn record(&self) {
        if self.0.load(Relaxed) != CACHED_FLUSHES {
            self.0.store(CACHED_FLUSHES, Relaxed);
        }
    }
}

impl TableVersions {
    pub fn new(cache: Arc<BlockCache>, limits: Limits) -> Self {
        Self { cache, span_blocks: limits.span_blocks, tables: Mutex::default(), reads: Mutex::default() }
    }

    pub fn forget_shard(&self, shard: ShardId) {
        self.reads.lock().remove(&shard);
    }

    pub fn count_flush(&self, shard: ShardId) {
        let reads = self.reads_of(shard);
        reads.0.store(reads.0.load(Relaxed).saturating_sub(1), Relaxed);
    }

    fn reads_of(&self, shard: ShardId) -> Arc<RecentReads> {
        self.reads.lock().entry(shard).or_default().clone()
    }

    /// Starts to change a run. All filters of an empty one are known, so it gets a complete index.
    pub fn recorder(&self, shard: ShardId, name: String, is_empty: bool) -> ChangeRecorder<'_> {
        if is_empty {
            let mut latest = LatestVersion::default();
            latest.first_span = Some(latest.index.add(Probe::End, Interval::default(), &[], &self.cache));
            self.tables.lock().insert(name.clone(), latest);
        }
        ChangeRecorder { versions: self, name, is_read: self.reads_of(shard).0.load(Relaxed) > 0 }
    }

    /// Returns the indexes for the tables of a new read snapshot. No write transaction may have started since it was taken.
    pub fn open(&self, shard: ShardId, tables: &RowTables) -> Result<CachedTables, StoreError> {
        let tree = Tree::Rows(shard);
        let of_run = |run: &Arc<RunTables>| self.table(shard, &run.name, Stored::Run(run.clone()), &tables.file);
        let mut opened = Vec::from_iter(tables.runs.iter().rev().map(of_run));
        if let Some(plain) = &tables.plain
            && !plain.is_empty().map_err(StoreError::of)?
        {
            opened.push(self.table(shard, &tree.plain_name(), Stored::Plain(plain.clone()), &tables.file));
        }
        match &tables.base {
            Some(base) => opened.push(of_run(base)),
            None => self.forget(&tree.run_names(BASE)[0]),
        }
        Ok(CachedTables { tables: opened, cache: self.cache.clone() })
    }

    fn table(&self, shard: ShardId, name: &str, stored: Stored, file: &Arc<RowsFile>) -> Arc<CachedTable> {
        Arc::new(CachedTable {
            stored,
            index: self.index_of(name),
            span_blocks: self.span_blocks,
            reads: self.reads_of(shard),
            cache: self.cache.clone(),
            file: file.clone(),
        })
    }

    fn index_of(&self, name: &str) -> Arc<TableIndex> {
        let mut tables = self.tables.lock();
        let latest = tables.entry(name.to_owned()).or_default();
        if !latest.changes.is_empty() {
            let changed = latest.index.changed(&std::mem::take(&mut latest.changes), self.span_blocks, &self.cache);
            latest.index = Arc::new(changed);
            latest.first_span = None;
        }
        latest.index.clone()
    }
}

impl TableCache for TableVersions {
    fn forget(&self, name: &str) {
        self.tables.lock().remove(name);
    }
}

impl ChangeRecorder<'_> {
    /// Records that adjacent blocks with the last keys `removed` were replaced. A new block is cached if some of its
    /// rows were, or on probation if the shard is being read.
    pub(in crate::rows::store::blocks) fn replaced(&self, removed: &[Key], written: Vec<NewBlock>) {
        let cache = &self.versions.cache;
        let mut tables = self.versions.tables.lock();
        let Some(LatestVersion { index, changes, .. }) = tables.get_mut(&self.name) else { return };
        changes.extend(removed.iter().map(|last_key| (last_key.clone(), None)));
        let priority_at = |key: &[u8]| {
            let span = index.span(Probe::At(key), Priority::Probation)?;
            let at = Some(span.position(key)).filter(|at| *at < span.len())?;
            span.entry(at).slot?.priority()
        };
        let mut start = removed.first().cloned();
        for NewBlock { last_key, block, filter, .. } in written {
            let inherited = start.iter().flat_map(|start| [priority_at(start), priority_at(&last_key)]).flatten();
            let priorities = inherited.chain(self.is_read.then_some(Priority::Probation));
            let slot = priorities.max_by_key(|priority| *priority == Priority::Requested).and_then(|priority| {
                let chunks = Chunks::of(&last_key, block.into()).ok().filter(|it| it.rows_bytes() <= LARGE_BYTES)?;
                let slot = Slot::new(None);
                // The allocator may have kept the larger buffer into which the block was compressed.
                slot.fill(CachedBlock::new(chunks.copied(), cache), cache, priority);
                Some(slot)
            });
            start = start.map(|_| next_key(&last_key));
            changes.insert(Key::from(&last_key[..]), Some(WrittenBlock { filter, slot }));
        }
    }
}
