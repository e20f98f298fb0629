//! Writes to the [expiry index](super::expiries) of a shard.

use super::Store;
use super::blocks::block::RowBuffer;
use super::blocks::{CountedRows, Tree};
use super::error::StoreError;
use super::expiring_row::ExpiringRow;
use super::stored_row::{StoredRow, split_row};
use super::transaction::Transaction;
#[cfg(debug_assertions)]
use crate::testing::faults::{Bug, planted};
use bytes::Bytes;
use shkv_proto::ShardId;
use shkv_proto::message::NEVER;

impl Store {
    /// Adds the entries with a version to an index, and removes the others from it.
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
    ) -> Result<(), StoreError> {
        #[cfg(debug_assertions)]
        if planted(Bug::ExpiriesNotSent) {
            return Ok(());
        }
        let mut entries = Vec::new();
        for (key, stored) in rows {
            let StoredRow { version, expires, .. } = split_row(stored)?;
            entries.extend((expires != NEVER).then(|| ExpiringRow::new(key, expires, Some(version))));
        }
        self.change_index(txn, Tree::StagedExpiries(shard), entries)
    }
}
