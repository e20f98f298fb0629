//! Sizes of the shards in redb: number of rows and their bytes.
//!
//! Each flush counts the bytes, and stores the count with the index of its last log entry. The first release does not count bytes. If that
//! release has created or flushed a shard, the bytes are unknown until its rows are in blocks, whose layout has the size.

use super::error::StoreError;
use super::tables::{Rows, rows_name, rows_named};
use super::transaction::Transaction;
use parking_lot::Mutex;
use redb::{ReadTransaction, ReadableTable, ReadableTableMetadata, TableDefinition, TableError};
use serde::{Deserialize, Serialize};
use shkv_proto::ShardId;
use shkv_proto::reserved::is_hidden;
use std::collections::{BTreeMap, BTreeSet};

/// For each shard, the index of the last log entry that its rows include, and the bytes of its rows.
pub(super) const SIZES: TableDefinition<'static, u32, (u64, u64)> = TableDefinition::new("sizes");

/// For each shard that has hidden rows, their number and their bytes. Since level 4.
pub(super) const HIDDEN_SIZES: TableDefinition<'static, u32, (i64, i64)> = TableDefinition::new("hidden sizes");

/// Size of the [hidden rows](shkv_proto::idempotency) of a shard, or its change in a flush.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct HiddenSize {
    rows: i64,
    bytes: i64,
}

impl HiddenSize {
    /// Counts the change of a row, if it is hidden. `before` and `after` are its stored forms.
    pub(super) fn count(&mut self, key: &[u8], before: Option<&[u8]>, after: Option<&[u8]>) {
        if is_hidden(key) {
            let bytes = |stored: Option<&[u8]>| stored.map_or(0, |stored| (key.len() + stored.len()) as i64);
            self.rows += i64::from(after.is_some()) - i64::from(before.is_some());
            self.bytes += bytes(after) - bytes(before);
        }
    }
}

/// Size of a shard in redb.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardSize {
    /// Number of rows.
    pub rows: u64,
    /// Bytes of the keys and stored rows; `None` if unknown.
    pub bytes: Option<u64>,
}

/// Sizes of all shards of a node.
///
/// # Invariants
/// * The bytes of a shard without rows are 0 or unknown.
#[derive(Debug, Default)]
pub struct ShardSizes {
    all: Mutex<BTreeMap<u32, ShardSize>>,
    /// The part of `all` that hidden rows have, for the shards that have any.
    hidden: Mutex<BTreeMap<u32, HiddenSize>>,
    /// The shards whose size must not be an estimate.
    exact: Mutex<BTreeSet<ShardId>>,
}

impl ShardSizes {
    /// Reads the sizes of shards. Each has the index of its last flushed entry, and its size if its rows are in blocks.
    pub(super) fn read(
        read: &ReadTransaction,
        shards: impl Iterator<Item = (u32, u64, Option<ShardSize>)>,
    ) -> Result<Self, StoreError> {
        let sizes = match read.open_table(SIZES) {
            Ok(sizes) => Some(sizes),
            Err(TableError::TableDoesNotExist(_)) => None,
            Err(error) => return Err(StoreError::of(error)),
        };
        let mut all = BTreeMap::new();
        for (shard, flushed, in_blocks) in shards {
            if let Some(size) = in_blocks {
                all.insert(shard, size);
                continue;
            }
            let rows: Rows = read.open_table(rows_named(&rows_name(ShardId(shard)))).map_err(StoreError::of)?;
            let stored = sizes.as_ref().map_or(Ok(None), |sizes| sizes.get(shard)).map_err(StoreError::of)?;
            let stored = stored.map(|stored| stored.value()).filter(|(index, _)| *index == flushed);
            let size = ShardSize { rows: rows.len().map_err(StoreError::of)?, bytes: stored.map(|(_, bytes)| bytes) };
            all.insert(shard, size);
        }
        Ok(Self { all: Mutex::new(all), hidden: Mutex::new(read_hidden(read)?), exact: Mutex::default() })
    }

    /// Returns the size of a shard without its hidden rows. Those must not cause a split, because each new shard would get a copy of them.
    #[must_use]
    pub fn visible(&self, shard: ShardId) -> ShardSize {
        let ShardSize { rows, bytes } = self.of(shard);
        let hidden = self.hidden_of(shard);
        let bytes = bytes.map(|bytes| bytes.saturating_add_signed(-hidden.bytes));
        ShardSize { rows: rows.saturating_add_signed(-hidden.rows), bytes }
    }

    /// Returns the bytes of a shard's hidden rows.
    #[must_use]
    pub fn hidden_bytes(&self, shard: ShardId) -> u64 {
        self.hidden_of(shard).bytes.max(0).unsigned_abs()
    }

    fn hidden_of(&self, shard: ShardId) -> HiddenSize {
        self.hidden.lock().get(&shard.0).copied().unwrap_or_default()
    }

    /// Adds the change of a flush to the size of a shard's hidden rows.
    pub(super) fn grow_hidden(&self, txn: &Transaction, shard: ShardId, by: HiddenSize) -> Result<(), StoreError> {
        let before = self.hidden_of(shard);
        self.set_hidden(txn, shard, HiddenSize { rows: before.rows + by.rows, bytes: before.bytes + by.bytes })
    }

    /// Stores the size of a shard's hidden rows. It is visible before `txn` commits; if that fails, the node stops.
    pub(super) fn set_hidden(&self, txn: &Transaction, shard: ShardId, size: HiddenSize) -> Result<(), StoreError> {
        if size == self.hidden_of(shard) {
            return Ok(());
        }
        let mut table = txn.by_shard(HIDDEN_SIZES)?;
        if size == HiddenSize::default() {
            self.hidden.lock().remove(&shard.0);
            return table.remove(shard.0).map(drop).map_err(StoreError::of);
        }
        self.hidden.lock().insert(shard.0, size);
        table.insert(shard.0, (size.rows, size.bytes)).map(drop).map_err(StoreError::of)
    }

    /// Returns the size of a shard; the default if the shard has no replica on this node.
    #[must_use]
    pub fn of(&self, shard: ShardId) -> ShardSize {
        self.all.lock().get(&shard.0).copied().unwrap_or_default()
    }

    pub(super) fn set(&self, shard: ShardId, size: ShardSize) {
        debug_assert!(
            size.rows > 0 || size.bytes.unwrap_or(0) == 0,
            "shard {shard} has no rows and {:?} bytes",
            size.bytes
        );
        self.all.lock().insert(shard.0, size);
    }

    pub(super) fn remove(&self, shard: ShardId) {
        self.all.lock().remove(&shard.0);
        self.exact.lock().remove(&shard);
    }

    /// Returns the known bytes of the rows of all shards.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.all.lock().values().filter_map(|size| size.bytes).sum()
    }

    /// Returns the sizes of all shards.
    pub(super) fn all(&self) -> Vec<(ShardId, ShardSize)> {
        self.all.lock().iter().map(|(shard, size)| (ShardId(*shard), *size)).collect()
    }

    /// Sets the shards whose size must not be an estimate. Their flushes read each row that they replace.
    pub fn require_exact(&self, shards: BTreeSet<ShardId>) {
        *self.exact.lock() = shards;
    }

    pub(super) fn must_be_exact(&self, shard: ShardId) -> bool {
        self.exact.lock().contains(&shard)
    }
}

/// Stores the size of a shard as of a log entry.
pub(super) fn put(txn: &Transaction, shard: ShardId, index: u64, size: ShardSize) -> Result<(), StoreError> {
    let mut sizes = txn.by_shard(SIZES)?;
    match size.bytes {
        Some(bytes) => sizes.insert(shard.0, (index, bytes)).map(drop).map_err(StoreError::of),
        None => Ok(()), // any stored size has the index of an earlier entry, so it is ignored when read
    }
}

pub(super) fn remove(txn: &Transaction, shard: ShardId) -> Result<(), StoreError> {
    txn.by_shard(SIZES)?.remove(shard.0).map(drop).map_err(StoreError::of)
}

fn read_hidden(read: &ReadTransaction) -> Result<BTreeMap<u32, HiddenSize>, StoreError> {
    let table = match read.open_table(HIDDEN_SIZES) {
        Ok(table) => table,
        Err(TableError::TableDoesNotExist(_)) => return Ok(BTreeMap::new()),
        Err(error) => return Err(StoreError::of(error)),
    };
    let mut all = BTreeMap::new();
    for entry in table.iter().map_err(StoreError::of)? {
        let (shard, size) = entry.map_err(StoreError::of)?;
        let (rows, bytes) = size.value();
        all.insert(shard.value(), HiddenSize { rows, bytes });
    }
    Ok(all)
}
