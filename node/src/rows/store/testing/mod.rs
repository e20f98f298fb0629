//! Writes the plain tables of earlier releases, so that tests and simulations have rows to convert.

use super::blocks::Tree;
use super::error::StoreError;
use super::expiring_row::{ExpiringRow, expiry_of};
use super::sizes::{self, ShardSize};
use super::stored_row::split_row;
use super::transaction::Table;
use super::{ShardFlush, Store, disk_waits};
use shkv_proto::ShardId;
use shkv_proto::message::NEVER;
use std::ops::Bound::Unbounded;

/// The tables of a shard that are plain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlainTables {
    /// As up to release 0.2.2.
    RowsAndIndex,
    /// As in release 0.2.3.
    Index,
}

impl Store {
    /// Returns the flushes whose rows a simulation stores in plain tables afterwards: the first ones of their shards.
    pub fn first_flushes<'a>(&self, flushes: &'a [ShardFlush]) -> Vec<&'a ShardFlush> {
        flushes.iter().filter(|flush| self.limits.is_arbitrary && self.sizes.of(flush.shard).rows == 0).collect()
    }

    /// Stores the rows of a completed flush in plain tables.
    pub fn imitate_earlier_release(&self, flush: &ShardFlush) -> Result<(), StoreError> {
        let mut rows = Vec::new();
        disk_waits::permit(|| {
            let mut range = self.base(flush.shard)?.range((Unbounded, Unbounded), false)?;
            while let Some(row) = range.next()? {
                rows.push((row.key().to_vec(), row.stored().to_vec()));
            }
            Ok::<(), StoreError>(())
        })?;
        let index = flush.meta.state.index;
        let tables = if index.is_multiple_of(4) { PlainTables::Index } else { PlainTables::RowsAndIndex };
        self.store_plain(flush.shard, index, &rows, tables)
    }

    /// Replaces tables of a shard by plain ones with these keys and stored rows, as of a log entry.
    pub fn store_plain(
        &self,
        shard: ShardId,
        log_index: u64,
        rows: &[(Vec<u8>, Vec<u8>)],
        tables: PlainTables,
    ) -> Result<(), StoreError> {
        self.write(|txn| {
            self.drop_tree(txn, Tree::Expiries(shard))?;
            for (key, stored) in rows.iter().filter(|(_, stored)| expiry_of(stored) != NEVER) {
                let row = split_row(stored)?;
                let entry = ExpiringRow::new(key, row.expires, None);
                let mut index: Table<'_> = txn.table(&Tree::Expiries(shard).plain_name())?;
                index.insert(entry.position(), &row.version.to_le_bytes()).map_err(StoreError::of)?;
            }
            if tables == PlainTables::Index {
                return Ok(());
            }
            self.drop_tree(txn, Tree::Rows(shard))?;
            let mut plain: Table<'_> = txn.table(&Tree::Rows(shard).plain_name())?;
            let mut end = plain.gap(Unbounded)?;
            rows.iter().try_for_each(|(key, stored)| end.push(key, stored))?;
            end.close()?;
            let bytes = rows.iter().map(|(key, stored)| (key.len() + stored.len()) as u64).sum();
            let size = ShardSize { rows: rows.len() as u64, bytes: Some(bytes) };
            self.sizes.set(shard, size);
            sizes::put(txn, shard, log_index, size)
        })
    }
}
