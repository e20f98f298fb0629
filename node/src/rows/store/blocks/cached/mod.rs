//! Reads rows through the [block cache](crate::rows::store::cache), without redb if they are in memory.
//!
//! Each version of a table has an [index](index): the [spans](span) of its filters that are in memory, with a slot for
//! each [block](block). The next version [shares](versions) all spans and blocks that have not changed. A reader adds
//! only to the version of its own read snapshot, so however slow it is, it cannot hide a newer row.

mod block;
mod index;
mod span;
mod table;
mod versions;

use super::filter::KeyHash;
use super::reading::RowTables;
use crate::rows::store::cache::{BlockCache, Pins};
use crate::rows::store::error::StoreError;
use std::sync::Arc;
pub(super) use table::{BlockCursor, CachedTable};
pub(super) use versions::ChangeRecorder;
pub use versions::TableVersions;

/// What a read through the cache does with the blocks that it needs.
#[derive(Clone)]
pub struct Access {
    /// Whether missing ones are read from redb. Otherwise the read fails with an [uncached](StoreError::is_uncached) row.
    pub may_wait: bool,
    /// Collects them. Large rows are cached only then.
    pub pins: Option<Pins>,
}

impl Access {
    pub const MEMORY: Self = Self { may_wait: false, pins: None };
    pub const DISK: Self = Self { may_wait: true, pins: None };
}

/// The tables with the rows of a shard in a read snapshot, with their indexes.
pub struct CachedTables {
    /// From new to old.
    pub(super) tables: Vec<Arc<CachedTable>>,
    cache: Arc<BlockCache>,
}

impl CachedTables {
    /// Returns whether the shard has neither rows nor tombstones.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Calls `copy` with the stored row of a key, if it has one. `uncached` are the same tables.
    pub fn get<T>(
        &self,
        key: &[u8],
        access: &Access,
        uncached: &RowTables,
        mut copy: impl FnMut(&[u8]) -> T,
    ) -> Result<Option<T>, StoreError> {
        match self.find(key, &Access::MEMORY, &mut copy) {
            Err(error) if error.is_uncached() && access.may_wait => {}
            found => return found.inspect(|_| self.cache.count_hit()),
        }
        // A block is cached only with its span, which costs further reads.
        if self.cache.count_miss() || self.tables.last().is_some_and(|oldest| oldest.has_span_of(key)) {
            return self.find(key, access, &mut copy);
        }
        uncached.file.assert_may_wait();
        Ok(uncached.get(key)?.map(|stored| copy(stored.as_ref())))
    }

    fn find<T>(&self, key: &[u8], access: &Access, copy: &mut impl FnMut(&[u8]) -> T) -> Result<Option<T>, StoreError> {
        let hash = KeyHash::of(key);
        for table in &self.tables {
            if let Some(found) = table.get(key, hash, access, |stored| (!stored.is_empty()).then(|| copy(stored)))? {
                return Ok(found);
            }
        }
        Ok(None)
    }
}
