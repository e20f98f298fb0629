//! The store: flushed rows in redb, one file per node and a few tables per shard, with the metadata of each replica.
//!
//! Only this module uses redb. A durable transaction writes rows together with the applied index, the revision, the configuration and the
//! shard state that belong to them. Other transactions are not durable until the next durable one: staging the rows of a
//! snapshot, which has to be received again after a crash anyway; every batch of a flush except the last; and those
//! that only move or remove what no read sees.

mod backlog;
mod base;
mod blocks;
mod branch_cache;
mod cache;
mod checksum_cache;
#[cfg(test)]
pub mod cold_tests;
pub mod disk_waits;
mod dropped_tables;
mod error;
mod expiries;
mod expiring_row;
mod expiry_writes;
mod flush_space;
mod flushed_history;
mod flushing;
mod free_pages;
mod held_bytes;
mod history_space;
mod history_table;
mod holes;
mod large_rows;
mod page_checksums;
pub mod readers;
mod rewrite;
mod rows_file;
mod sizes;
mod staging;
mod stored_row;
mod tables;
#[cfg(any(test, debug_assertions))]
mod testing;
#[cfg(test)]
mod tests;
mod transaction;
mod unused_space;
mod write_behind;

use crate::disk::Disk;
#[cfg(test)]
use crate::disk::DiskFile;
use crate::disk::redb_space::RedbSpace;
use crate::log::EntryId;
use crate::optimisation::Optimisation;
use crate::rows::memtable::Memtable;
use crate::rows::shard_state::ShardState;
use crate::rows::store::write_behind::WriteBehind;
use base::CachedSnapshot;
pub use base::{FlushedRange, FlushedRows, ReadSnapshot, SharedSnapshot};
#[cfg(debug_assertions)]
pub use blocks::block::check_any_block;
pub use blocks::{Access, BaseRow, Limits, Moved, Step, StepSpace, Tree, TreeState};
use blocks::{Layout, TableVersions};
use bytes::Bytes;
pub use cache::{BlockCache, Pins};
use dropped_tables::DroppedTables;
pub use error::{StoreError, if_cached};
pub use expiring_row::ExpiringRow;
pub use flush_space::{FLUSHED_FACTOR, flush_bytes_max, rough_flush_bytes_max};
pub use flushing::FlushRun;
pub use held_bytes::HeldBytes;
pub use history_space::HistorySpace;
pub use history_table::is_history_row;
pub use large_rows::{has_large_rows, lower_prediction, predict_read_bytes, predict_row_bytes};
use page_checksums::PAGE_BYTES;
pub use page_checksums::PageChecksums;
use parking_lot::Mutex;
use redb::{Durability, ReadableTable, TableDefinition, TableHandle};
pub use rewrite::RewriteProgress;
use rewrite::{ReplacedFile, Rewrite};
use rows_file::{CacheBytes, RowsFile, pages_bytes};
use serde::{Deserialize, Serialize};
use shkv_proto::codec;
use shkv_proto::map::Part;
use shkv_proto::message::SnapshotHead;
use shkv_proto::{KeyspaceId, NodeId, ReplicaId, ShardId};
pub use sizes::{ShardSize, ShardSizes};
use staging::StagedRows;
use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
pub use stored_row::is_row;
use tables::{STAGED, rows_name};
use transaction::Transaction;
pub use unused_space::UnusedSpace;

const REPLICAS: TableDefinition<'static, u32, &'static [u8]> = TableDefinition::new("replicas");
/// For each shard, the highest id of a replica that was deleted from this node. No replica up to that id may be created again.
const DELETED: TableDefinition<'static, u32, u64> = TableDefinition::new("deleted");
/// For each shard, its state as encoded by [`ShardState::encode`].
const SHARD_STATES: TableDefinition<'static, u32, &'static [u8]> = TableDefinition::new("ledgers");
/// Name of the file.
const ROWS: &str = "rows.redb";
/// Name of a new file while it is being initialized.
const UNFINISHED: &str = "unfinished.redb";
/// Name of an empty marker file that is created when a read fails. The next start then checks all rows.
const SUSPECT: &str = "rows.suspect";
/// Maximum bytes of the cache that are used for redb's pages: inner pages, and the pages of one flush batch. The rest, at least a quarter,
/// is the block cache.
const PAGES_BYTES_MAX: usize = 32 << 20;
/// Size of the block cache with tiny steps and arbitrary limits, so that its few rows are evicted.
const TINY_BLOCKS_BYTES: usize = 16 << 10;
/// redb writes its allocator state with each durable transaction: two bits per page, which is one byte per this many bytes of the file.
const FILE_BYTES_PER_ALLOCATOR_BYTE: u64 = 4 * PAGE_BYTES as u64;
/// The page checksums take one byte per this many bytes of the file.
const FILE_BYTES_PER_CHECKSUM_BYTE: u64 = 1 << 10;
/// Number of freed pages that redb lists in one row of an internal table. Each transaction starts such a row, which takes a page.
const FREED_PAGES_PER_ROW: usize = 400;
/// Maximum bytes of pages that are written by a transaction that changes only a few rows of small tables.
const SMALL_WRITE_BYTES_MAX: u64 = 32 * PAGE_BYTES as u64;
/// Advice for a file that is damaged.
const REMOVE: &str = "remove this node's data directory and let the node join as a new one";

/// Metadata of a replica as of the last log entry that its rows include.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaMeta {
    /// Id of the replica in the shard's Raft group.
    pub replica: ReplicaId,
    /// Keyspace of the shard.
    pub keyspace: KeyspaceId,
    /// Part of the keyspace that the shard has.
    pub part: Part,
    /// Replicas of the group and their nodes.
    pub replica_nodes: Vec<(ReplicaId, NodeId)>,
    /// The last log entry that the rows include, and the Raft configuration as of it.
    pub state: SnapshotHead,
    /// Revision of the last change that the rows include.
    pub revision: u64,
}

impl ReplicaMeta {
    /// Returns the last log entry that the rows include.
    #[must_use]
    pub fn applied(&self) -> EntryId {
        EntryId { index: self.state.index, term: self.state.term }
    }
}

/// A sealed memtable to be written, with the metadata and state as of its last write.
pub struct ShardFlush {
    /// The shard.
    pub shard: ShardId,
    /// Metadata of the replica.
    pub meta: ReplicaMeta,
    /// The memtable.
    pub table: Arc<Memtable>,
    /// Replicated state of the shard.
    pub shard_state: ShardState,
}

/// The redb file of a node.
///
/// # Invariants
/// * Each replica in the file has its rows, its metadata, its state and its size, all as of the same log entry.
/// * `unsynced_bytes_max`, `lists_bytes_max` and `unwritten_pages_max` are upper limits of what the next durable transaction has to write
///   in addition to its own pages.
pub struct Store {
    current: Arc<RowsFile>,
    rewrite: Option<Rewrite>,
    replaced: Option<ReplacedFile>,
    saves_space: AtomicBool,
    limits: Limits,
    /// The trees that are in blocks, as of the last transaction.
    layouts: Mutex<BTreeMap<Tree, Layout>>,
    /// The shards that receive a snapshot.
    staged: Mutex<BTreeMap<ShardId, StagedRows>>,
    cache_bytes: CacheBytes,
    /// Bytes that the block cache has lent to branch pages, checksums and a rewrite.
    lent_bytes: usize,
    cache: Arc<BlockCache>,
    sizes: Arc<ShardSizes>,
    versions: Arc<TableVersions>,
    /// Maximum bytes of written pages that redb keeps in memory until a durable transaction.
    unwritten_pages_max: u64,
    /// Upper bound on the bytes of pages that were written since the last durable transaction.
    unsynced_bytes_max: AtomicU64,
    /// Upper bound on the bytes of redb's lists of pages that were freed since the last durable transaction.
    lists_bytes_max: AtomicU64,
    dropped_tables: DroppedTables,
    history: Arc<HistorySpace>,
}

impl Store {
    /// Returns whether a data directory contains the redb file, which the first start creates.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn is_in(disk: &dyn Disk) -> io::Result<bool> {
        Ok(disk.list()?.iter().any(|name| name == ROWS))
    }

    /// Opens the file, or creates it. Returns the store and its replicas by shard. If the file appears damaged, or a read failed in an
    /// earlier run, redb checks the whole file: the rows may be intact, and only a page checksum damaged.
    ///
    /// # Errors
    /// [`StoreError`], also if another process has the file open.
    pub fn open(disk: &dyn Disk, cache_bytes: usize) -> Result<(Self, BTreeMap<u32, ReplicaMeta>), StoreError> {
        let io = |error: io::Error| StoreError::of(redb::Error::Io(error));
        if !disk.list().map_err(io)?.iter().any(|name| name == SUSPECT) {
            match catch_panic(|| Self::open_as(disk, cache_bytes, false).and_then(Self::with_readable_shards)) {
                Err(error) if error.is_damage() => tracing::warn!("{ROWS}: {error}"),
                opened => return opened,
            }
        }
        tracing::info!("{ROWS} could not be read; checking all of it");
        let opened = Self::open_checked(disk, cache_bytes).map_err(|error| match error.is_no_space() {
            true => error,
            false => StoreError(format!("{ROWS} is damaged: {}; {REMOVE}", error.0)),
        })?;
        tracing::info!("{ROWS} is not damaged");
        Ok(opened)
    }

    /// Checks that the state of each shard can be read, and returns its argument. The node reads these states next, when it is too late to
    /// fall back to a check of the whole file.
    fn with_readable_shards(
        (store, replicas): (Self, BTreeMap<u32, ReplicaMeta>),
    ) -> Result<(Self, BTreeMap<u32, ReplicaMeta>), StoreError> {
        replicas.keys().try_for_each(|shard| store.base(ShardId(*shard)).map(drop))?;
        Ok((store, replicas))
    }

    /// Like [`Store::open`], but always checks the whole file first.
    ///
    /// # Errors
    /// [`StoreError`], also if a page is damaged.
    pub fn open_checked(disk: &dyn Disk, cache_bytes: usize) -> Result<(Self, BTreeMap<u32, ReplicaMeta>), StoreError> {
        catch_panic(|| Self::open_as(disk, cache_bytes, true))
    }

    fn open_as(
        disk: &dyn Disk,
        cache_bytes: usize,
        check: bool,
    ) -> Result<(Self, BTreeMap<u32, ReplicaMeta>), StoreError> {
        let io = |error: io::Error| StoreError::of(redb::Error::Io(error));
        let blocks_bytes = blocks_bytes(cache_bytes);
        debug_assert!(blocks_bytes <= cache_bytes, "{blocks_bytes} of {cache_bytes} bytes are for blocks");
        let cache_bytes = CacheBytes { pages: cache_bytes - blocks_bytes, blocks: blocks_bytes };
        let (is_new, checksums) = (!Self::is_in(disk).map_err(io)?, Arc::new(PageChecksums::default()));
        if is_new {
            // A crash may leave an incomplete file that redb cannot open. So the file gets its final name only when it is complete.
            if disk.list().map_err(io)?.iter().any(|name| name == UNFINISHED) {
                disk.remove(UNFINISHED).map_err(io)?;
            }
            let file = WriteBehind::new(disk.create(UNFINISHED, 0).map_err(io)?, checksums.clone());
            drop(RowsFile::open(file, cache_bytes, false)?);
            disk.rename(UNFINISHED, ROWS).map_err(io)?;
        }
        rewrite::recover(disk).map_err(io)?;
        if check {
            disk.create(SUSPECT, 0).map_err(io)?; // the checksums are discarded, so a start after a crash must check the file again
        }
        checksums.open(disk, is_new || check).map_err(io)?;
        let file = WriteBehind::new(disk.open(ROWS).map_err(io)?, checksums);
        let opened = Self::open_file(file, cache_bytes, check)?;
        if check {
            disk.remove(SUSPECT).map_err(io)?;
        }
        Ok(opened)
    }

    /// Opens the store in a file that a test provides, and that may inject errors.
    ///
    /// # Errors
    /// [`StoreError`].
    #[cfg(test)]
    pub fn open_in(
        file: Arc<dyn DiskFile>,
        cache_bytes: usize,
    ) -> Result<(Self, BTreeMap<u32, ReplicaMeta>), StoreError> {
        let file = WriteBehind::new(file, Arc::default());
        Self::open_file(file, CacheBytes { pages: cache_bytes, blocks: blocks_bytes(cache_bytes) }, false)
    }

    fn open_file(
        file: WriteBehind,
        cache_bytes: CacheBytes,
        check: bool,
    ) -> Result<(Self, BTreeMap<u32, ReplicaMeta>), StoreError> {
        let limits = Limits::of_process();
        let tiny =
            if limits.is_arbitrary { CacheBytes { blocks: TINY_BLOCKS_BYTES, ..cache_bytes } } else { cache_bytes };
        let cache_bytes = shkv_net::member::limits().steps.select(cache_bytes, tiny);
        let cache = Arc::new(BlockCache::new(cache_bytes.blocks));
        let mut store = Self {
            current: Arc::new(RowsFile::open(file, cache_bytes, check)?),
            rewrite: None,
            replaced: None,
            saves_space: AtomicBool::new(false),
            limits,
            layouts: Mutex::default(),
            staged: Mutex::default(),
            cache_bytes,
            lent_bytes: 0,
            versions: Arc::new(TableVersions::new(cache.clone(), limits)),
            cache,
            sizes: Arc::default(),
            unwritten_pages_max: (pages_bytes(cache_bytes.pages) / 2) as u64,
            unsynced_bytes_max: AtomicU64::new(0),
            lists_bytes_max: AtomicU64::new(0),
            dropped_tables: DroppedTables::default(),
            history: Arc::default(),
        };
        let mut replicas: BTreeMap<u32, ReplicaMeta> = BTreeMap::new();
        let has_leftovers = {
            let read = store.current.begin_read()?;
            match read.open_table(REPLICAS) {
                Ok(table) => {
                    for item in table.range(..).map_err(StoreError::of)? {
                        let (shard, meta) = item.map_err(StoreError::of)?;
                        let meta = codec::decode(meta.value())
                            .map_err(|error| StoreError(format!("replica of shard {}: {error}", shard.value())))?;
                        replicas.insert(shard.value(), meta);
                    }
                }
                Err(redb::TableError::TableDoesNotExist(_)) => {}
                Err(error) => return Err(StoreError::of(error)),
            }
            let layouts = store.layouts.get_mut();
            for tree in replicas.keys().flat_map(|shard| Tree::all_of(ShardId(*shard))) {
                layouts.extend(Layout::read(&read, tree)?.map(|layout| (tree, layout)));
            }
            let size_in_blocks = |shard: u32| layouts.get(&Tree::Rows(ShardId(shard))).map(Layout::size);
            let shards = replicas.iter().map(|(shard, meta)| (*shard, meta.state.index, size_in_blocks(*shard)));
            store.sizes = Arc::new(ShardSizes::read(&read, shards)?);
            let mut tables = read.list_tables().map_err(StoreError::of)?;
            tables.any(|table| table.name().starts_with(STAGED))
        };
        if has_leftovers {
            // An interrupted snapshot starts again from the beginning. A durable transaction would need disk space.
            store.write_unsynced(SMALL_WRITE_BYTES_MAX, |txn| store.dropped_tables.load(txn))?;
        }
        replicas.iter().try_for_each(|(shard, meta)| store.load_history(ShardId(*shard), meta))?;
        store.current.file.wait_for_space();
        Ok((store, replicas))
    }

    /// Sets whether the next transactions write as few pages as possible, instead of doing the least work.
    pub fn save_space(&self, saves_space: bool) {
        self.saves_space.store(saves_space, Ordering::Relaxed);
    }

    fn saves_space(&self) -> bool {
        self.saves_space.load(Ordering::Relaxed)
    }

    /// Takes the memory of cached branch pages and checksums, and of the second file of a rewrite, from the block cache.
    pub fn balance_caches(&mut self) {
        let second_file = if self.is_rewriting() || self.has_replaced_file() { self.cache_bytes.pages } else { 0 };
        let lent_bytes = (self.current.branches.bytes() + self.checksums().cache.bytes() + second_file)
            .min(self.cache_bytes.blocks / 2);
        self.cache.grow_by(self.lent_bytes as isize - lent_bytes as isize);
        self.lent_bytes = lent_bytes;
    }

    /// Returns the sizes that decide how rows are laid out.
    #[must_use]
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns the report of the file's space.
    #[must_use]
    pub fn redb_space(&self) -> &Arc<RedbSpace> {
        self.current.file.redb_space()
    }

    /// Returns whether [`Store::return_pages`] may find any.
    #[must_use]
    pub fn may_return_pages(&self) -> bool {
        self.current.file.may_punch_holes()
    }

    /// Returns about `bytes` of the pages that were free at the last durable commit to the file system.
    pub fn return_pages(&self, bytes: u64) {
        self.current.file.punch_holes(bytes);
    }

    /// Returns the checksums of the file's pages.
    #[must_use]
    pub fn checksums(&self) -> &Arc<PageChecksums> {
        self.current.file.checksums()
    }

    /// Sets `fail` to be called when the file cannot be read. The store cannot be used then, and the next start checks the whole file.
    pub fn on_unreadable(&self, disk: Arc<dyn Disk>, fail: Box<dyn Fn(String) + Send + Sync>) {
        self.current.file.on_unreadable(Arc::new(move |error| {
            let _ = disk.create(SUSPECT, 0); // if this fails, the next start notices the damage when it reads the same page
            fail(format!("{ROWS} cannot be read: {error}"));
        }));
    }

    /// Treats a panic during a write like a failed read, so that the next start checks the file: redb panics on some damaged pages.
    pub fn report_panic(&self) {
        self.current.file.report_unreadable(&io::Error::other("a write panicked, possibly on a damaged page"));
    }

    /// Returns the sizes of all shards.
    #[must_use]
    pub fn sizes(&self) -> &Arc<ShardSizes> {
        &self.sizes
    }

    /// Returns the cache of blocks and filters.
    #[must_use]
    pub fn cache(&self) -> &Arc<BlockCache> {
        &self.cache
    }

    fn begin_write(&self) -> Result<Transaction, StoreError> {
        let backlog = self.rewrite.as_ref().map(|rewrite| rewrite.backlog.clone());
        let redb = self.current.db.begin_write().map_err(StoreError::of)?;
        Ok(Transaction { redb, backlog, cache: self.versions.clone(), file: self.current.clone() })
    }

    /// Runs a durable transaction.
    fn write<T>(&self, work: impl FnOnce(&Transaction) -> Result<T, StoreError>) -> Result<T, StoreError> {
        let mut txn = self.begin_write()?;
        // Saves the allocator state with each commit, so that opening the file after a crash does not scan all of it.
        txn.redb.set_quick_repair(true);
        let done = work(&txn)?;
        txn.redb.commit().map_err(StoreError::of)?;
        self.forget_unsynced();
        Ok(done)
    }

    fn forget_unsynced(&self) {
        self.unsynced_bytes_max.store(0, Ordering::Relaxed);
        self.lists_bytes_max.store(0, Ordering::Relaxed);
    }

    /// Returns an upper bound on the bytes of pages that were written since the last durable transaction.
    #[must_use]
    pub fn unsynced_bytes_max(&self) -> u64 {
        self.unsynced_bytes_max.load(Ordering::Relaxed)
    }

    /// Makes all transactions durable, so that redb can reuse the pages that they have freed. Must not be called during
    /// a flush.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn sync(&self) -> Result<(), StoreError> {
        self.write(|_| Ok(()))
    }

    /// Runs a transaction that becomes durable with the next [`Store::write`]. It writes at most `bytes_max` bytes of pages.
    fn write_unsynced(
        &self,
        bytes_max: u64,
        work: impl FnOnce(&Transaction) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.unsynced_bytes_max.fetch_add(bytes_max, Ordering::Relaxed);
        let lists = 1 + bytes_max / (PAGE_BYTES * FREED_PAGES_PER_ROW) as u64;
        self.lists_bytes_max.fetch_add(lists * PAGE_BYTES as u64, Ordering::Relaxed);
        let mut txn = self.begin_write()?;
        txn.redb.set_durability(Durability::None).map_err(|error| StoreError(error.to_string()))?;
        work(&txn)?;
        txn.redb.commit().map_err(StoreError::of)?;
        self.current.file.make_room().map_err(|error| StoreError(error.to_string()))
    }

    /// Creates a replica without rows. Returns `false` if this replica, or a later replica of the shard, was deleted from this node before.
    /// A deleted replica has lost its vote, so it must not take part in elections again.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn create_replica(&self, shard: ShardId, meta: &ReplicaMeta) -> Result<bool, StoreError> {
        self.create_replica_with(shard, meta, &[])
    }

    /// Like [`Store::create_replica`], with an encoded state; an empty one is the default.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn create_replica_with(&self, shard: ShardId, meta: &ReplicaMeta, state: &[u8]) -> Result<bool, StoreError> {
        let empty = ShardSize { rows: 0, bytes: Some(0) };
        let is_created = self.write(|txn| {
            let deleted = {
                let table = txn.by_shard(DELETED)?;
                table.get(shard.0).map_err(StoreError::of)?.map_or(0, |id| id.value())
            };
            if meta.replica.0 <= deleted {
                return Ok(false);
            }
            txn.table::<true>(&rows_name(shard))?;
            sizes::put(txn, shard, meta.state.index, empty)?;
            put_meta(txn, shard, meta)?;
            if !state.is_empty() {
                put_shard_state(txn, shard, state)?;
            }
            Ok(true)
        })?;
        if is_created {
            self.sizes.set(shard, empty);
        }
        Ok(is_created)
    }

    /// Deletes a replica with all its rows.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn delete_replica(&self, shard: ShardId, replica: ReplicaId) -> Result<(), StoreError> {
        self.write(|txn| {
            self.drop_rows(txn, shard)?;
            self.drop_staged(txn, shard)?;
            let mut deleted = txn.by_shard(DELETED)?;
            let before = deleted.get(shard.0).map_err(StoreError::of)?.map_or(0, |id| id.value());
            deleted.insert(shard.0, replica.0.max(before)).map_err(StoreError::of)?;
            let mut states = txn.by_shard(SHARD_STATES)?;
            states.remove(shard.0).map(drop).map_err(StoreError::of)?;
            sizes::remove(txn, shard)?;
            self.sizes.set_hidden(txn, shard, sizes::HiddenSize::default())?;
            let mut replicas = txn.by_shard(REPLICAS)?;
            replicas.remove(shard.0).map(drop).map_err(StoreError::of)
        })?;
        self.sizes.remove(shard);
        self.history.remove(shard);
        self.versions.forget_shard(shard);
        Ok(())
    }

    /// Drops the tables with the rows of a shard, its expiry index and its history.
    fn drop_rows(&self, txn: &Transaction, shard: ShardId) -> Result<(), StoreError> {
        Tree::all_of(shard).into_iter().try_for_each(|tree| self.drop_tree(txn, tree))?;
        self.dropped_tables.add(txn, &history_table::name(shard))
    }

    /// Writes sealed memtables with the metadata of their replicas. All become durable at once. `rows_done` counts the rows that are
    /// written.
    ///
    /// # Errors
    /// [`StoreError`]. The result is unknown then, and the store must be opened again.
    pub fn flush(&self, flushes: &[ShardFlush], rows_done: &AtomicUsize) -> Result<(), StoreError> {
        let mut flushing = self.begin_flush(flushes, rows_done);
        while !flushing.write_batch()? {}
        Ok(())
    }

    /// Starts a [`Store::flush`] in batches, so that the caller can check for disk space before each batch.
    pub fn begin_flush<'a>(&'a self, flushes: &'a [ShardFlush], rows_done: &'a AtomicUsize) -> FlushRun<'a> {
        FlushRun::new(self, flushes, rows_done)
    }

    /// Returns the maximum bytes of disk space that a transaction without rows needs, including earlier pages not yet in the file.
    #[must_use]
    pub fn small_write_bytes_max(&self) -> u64 {
        let unwritten = self.unsynced_bytes_max.load(Ordering::Relaxed).min(self.unwritten_pages_max);
        let bookkeeping_bytes =
            self.lists_bytes_max.load(Ordering::Relaxed) + self.file_bytes() / FILE_BYTES_PER_ALLOCATOR_BYTE;
        self.with_checksums(SMALL_WRITE_BYTES_MAX + bookkeeping_bytes + unwritten + self.current.file.pending_bytes())
    }

    fn file_bytes(&self) -> u64 {
        self.current.file.bytes().unwrap_or(0) // if this fails, so does the next read
    }

    /// Adds the space for page checksums, in case the file system is copy-on-write and needs space to overwrite them.
    fn with_checksums(&self, bytes: u64) -> u64 {
        bytes + bytes.min(self.file_bytes() / FILE_BYTES_PER_CHECKSUM_BYTE + PAGE_BYTES as u64)
    }

    /// Takes a read snapshot of a shard's rows.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn base(&self, shard: ShardId) -> Result<FlushedRows, StoreError> {
        let read = self.current.begin_read()?;
        let rows = CachedSnapshot::of(&self.current, &self.versions, &read, shard)?;
        let shard_state = match read.open_table(SHARD_STATES) {
            Ok(states) => {
                states.get(shard.0).map_err(StoreError::of)?.map(|bytes| Bytes::copy_from_slice(bytes.value()))
            }
            Err(redb::TableError::TableDoesNotExist(_)) => None,
            Err(error) => return Err(StoreError::of(error)),
        };
        Ok(FlushedRows::new(rows, shard_state.unwrap_or_default()))
    }

    /// Takes read snapshots of the rows of several shards.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn snapshots(
        &self,
        shards: impl Iterator<Item = ShardId>,
    ) -> Result<Vec<(ShardId, SharedSnapshot)>, StoreError> {
        let read = self.current.begin_read()?;
        shards.map(|shard| Ok((shard, CachedSnapshot::of(&self.current, &self.versions, &read, shard)?))).collect()
    }
}

/// Returns the part of the cache that is for blocks, in bytes.
fn blocks_bytes(cache_bytes: usize) -> usize {
    if Optimisation::BlockCache.is_on() {
        (cache_bytes / 4).max(cache_bytes.saturating_sub(PAGES_BYTES_MAX))
    } else {
        0
    }
}

/// Reports a panic of `open` as damage. redb panics on some damaged pages, and pages from a release without page checksums reach it
/// unchecked.
fn catch_panic<T>(open: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
    catch_unwind(AssertUnwindSafe(open)).unwrap_or_else(|_| Err(StoreError::invalid("a page")))
}

fn put_meta(txn: &Transaction, shard: ShardId, meta: &ReplicaMeta) -> Result<(), StoreError> {
    let bytes = codec::encode(meta).map_err(|error| StoreError(error.to_string()))?;
    let mut table = txn.by_shard(REPLICAS)?;
    table.insert(shard.0, &bytes[..]).map(drop).map_err(StoreError::of)
}

fn put_shard_state(txn: &Transaction, shard: ShardId, shard_state: &[u8]) -> Result<(), StoreError> {
    let mut table = txn.by_shard(SHARD_STATES)?;
    table.insert(shard.0, shard_state).map(drop).map_err(StoreError::of)
}
