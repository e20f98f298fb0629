//! An open redb file.

use super::branch_cache::BranchCache;
use super::disk_waits;
use super::error::StoreError;
use super::write_behind::WriteBehind;
use parking_lot::Mutex;
use redb::{Builder, Database, ReadTransaction, ReadableDatabase};
use std::collections::VecDeque;
use std::sync::Arc;

/// The fraction (numerator, denominator) of the memory for pages that is passed to redb as its cache size. redb uses
/// more memory than configured: with its header of 16 bytes, a page of 4 KiB takes 5 KiB from the allocator, and up to
/// half of the pages are in memory twice while they are written.
const REDB_SHARE_OF_CACHE: (usize, usize) = (8, 15);
/// Branch pages and page checksums may take these fractions of the block cache.
const BRANCHES_DIVISOR: usize = 4;
const CHECKSUMS_DIVISOR: usize = 8;

/// The bytes of the caches of a file.
#[derive(Clone, Copy, Debug)]
pub(super) struct CacheBytes {
    /// redb's own cache.
    pub(super) pages: usize,
    /// The block cache.
    pub(super) blocks: usize,
}

/// A database and its file. Each read snapshot keeps it open, also after a rewrite has replaced it.
pub(super) struct RowsFile {
    pub(super) db: Database,
    pub(super) file: Arc<WriteBehind>,
    pub(super) branches: Arc<BranchCache>,
    pub(super) generations: Generations,
}

/// The age of the oldest read snapshot. Each holds the token of the generation in which it was taken.
#[derive(Default)]
pub(super) struct Generations {
    /// From old to new.
    tokens: Mutex<VecDeque<Arc<()>>>,
}

impl Generations {
    /// Returns the token of the current generation.
    pub(super) fn current(&self) -> Arc<()> {
        let mut tokens = self.tokens.lock();
        if tokens.is_empty() {
            tokens.push_back(Arc::default());
        }
        tokens[tokens.len() - 1].clone()
    }

    /// Starts the next generation.
    pub(super) fn advance(&self) {
        self.tokens.lock().push_back(Arc::default());
    }

    /// Returns the number of generations since the oldest token that is held, including its own.
    pub(super) fn count(&self) -> usize {
        let mut tokens = self.tokens.lock();
        while tokens.pop_front_if(|token| Arc::strong_count(token) == 1).is_some() {}
        tokens.len()
    }
}

impl RowsFile {
    /// Opens the database, or creates it in an empty file. With `check`, redb first verifies all pages.
    pub(super) fn open(file: WriteBehind, cache_bytes: CacheBytes, check: bool) -> Result<Self, StoreError> {
        let file = Arc::new(file);
        let mut builder = Builder::new();
        builder.set_cache_size(pages_bytes(cache_bytes.pages)).set_check_integrity_on_open(check);
        let branches = Arc::new(BranchCache::new(cache_bytes.blocks / BRANCHES_DIVISOR));
        file.checksums().cache.set_bytes_max(cache_bytes.blocks / CHECKSUMS_DIVISOR);
        let backend = FileBackend { file: file.clone(), branches: branches.clone() };
        let db = builder.create_with_backend(backend).map_err(StoreError::of)?;
        Ok(Self { db, file, branches, generations: Generations::default() })
    }

    /// Asserts the rules of [`disk_waits`] before a read of a shard's rows calls redb.
    pub(super) fn assert_may_wait(&self) {
        debug_assert!(
            disk_waits::is_permitted() || !self.file.is_served(),
            "the disk is read by a thread that drives Raft or connections, or under the lock of a shard"
        );
    }

    pub(super) fn begin_read(&self) -> Result<ReadTransaction, StoreError> {
        self.db.begin_read().map_err(StoreError::of)
    }
}

/// Returns the cache size that redb is configured with, in bytes. Pages that are not written yet take up to half of it.
pub(super) fn pages_bytes(cache_bytes: usize) -> usize {
    cache_bytes / REDB_SHARE_OF_CACHE.1 * REDB_SHARE_OF_CACHE.0
}

/// The file as a storage backend of redb.
struct FileBackend {
    file: Arc<WriteBehind>,
    branches: Arc<BranchCache>,
}

impl std::fmt::Debug for FileBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FileBackend")
    }
}

impl redb::StorageBackend for FileBackend {
    fn len(&self) -> Result<u64, redb::BackendError> {
        Ok(self.file.bytes()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), redb::BackendError> {
        if !self.branches.get(offset, out) {
            self.file.read_at(out, offset)?;
            self.branches.insert(offset, out);
        }
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> Result<(), redb::BackendError> {
        Ok(self.file.resize(bytes)?)
    }

    fn sync_data(&self) -> Result<(), redb::BackendError> {
        Ok(self.file.sync()?)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), redb::BackendError> {
        self.branches.invalidate(offset, bytes.len());
        Ok(self.file.write_at(bytes, offset)?)
    }
}
