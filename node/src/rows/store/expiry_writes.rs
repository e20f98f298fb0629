//! Writes to the [expiry index](super::expiries) of a shard.

use super::Store;
use super::blocks::block::RowBuffer;
use super::blocks::{CountedRows, Tree};
use super::error::StoreError;
use super::expiries::PlainIndex;
use super::expiring_row::ExpiringRow;
use super::stored_row::{StoredRow, split_row};
use super::transaction::Transaction;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use shkv_proto::message::NEVER;
use shkv_proto::{Feature, ShardId};

impl Store {
    /// Returns whether the entries of a shard's index leave with compaction, instead of with the flush.
    pub(super) fn has_lazy_index(&self, shard: ShardId) -> bool {
        self.has(Feature::ExpiryBlocks) && self.writes_blocks(shard)
    }

    /// Adds the entries with a version to a lazy index, and removes the others from it.
    pub(super) fn change_index(
        &self,
        txn: &Transaction,
        tree: Tree,
        mut entries: Vec<ExpiringRow>,
    ) -> Result<(), StoreError> {
        if entries.is_empty() {
            return Ok(());
        }
        entries.sort_unstable_by(|one, other| one.position.cmp(&other.position));
        entries.dedup();
        let mut buffer = RowBuffer::default();
        for ExpiringRow { position, version } in &entries {
            buffer.push(position, |out| out.extend(version.iter().flat_map(|version| version.to_le_bytes())));
        }
        self.put_blocks(txn, tree, buffer.rows(), CountedRows::default())?;
        self.close_newest_run(tree);
        Ok(())
    }

    /// Adds the expiring rows of a received snapshot to the staged index.
    pub(super) fn stage_expiries(
        &self,
        txn: &Transaction,
        shard: ShardId,
        rows: &[(Bytes, Bytes)],
        is_lazy: bool,
    ) -> Result<(), StoreError> {
        #[cfg(debug_assertions)]
        if planted(Bug::ExpiriesNotSent) {
            return Ok(());
        }
        let tree = Tree::StagedExpiries(shard);
        if !is_lazy {
            let mut index = PlainIndex::new(txn, tree);
            return rows.iter().try_for_each(|(key, stored)| index.add(key, stored));
        }
        let mut entries = Vec::new();
        for (key, stored) in rows {
            let StoredRow { version, expires, .. } = split_row(stored)?;
            entries.extend((expires != NEVER).then(|| ExpiringRow::new(key, expires, Some(version))));
        }
        self.change_index(txn, tree, entries)
    }
}
