//! Receives the rows of a Raft snapshot in tables next to the shard's own, and installs them in one transaction.

use super::blocks::{self, Layout, RunSize, Tree};
use super::error::StoreError;
use super::sizes::{self, HiddenSize, ShardSize};
use super::stored_row::ROW_FIXED_BYTES;
use super::transaction::Transaction;
use super::{ReplicaMeta, SMALL_WRITE_BYTES_MAX, Store, history_table, put_meta, put_shard_state};
use bytes::Bytes;
use shkv_proto::ShardId;

/// The rows of a snapshot that were received so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StagedRows {
    rows: u64,
    bytes: u64,
    hidden: HiddenSize,
    /// The size of the staged base.
    base: RunSize,
}

impl Store {
    /// Starts to receive a snapshot of a shard, next to its current rows.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn stage_begin(&self, shard: ShardId) -> Result<(), StoreError> {
        let mut staged = StagedRows::default();
        self.write_unsynced(SMALL_WRITE_BYTES_MAX, |txn| {
            self.drop_staged(txn, shard)?;
            blocks::stage(txn, shard, &mut staged.base, &[], self.limits)
        })?;
        self.staged.lock().insert(shard, staged);
        Ok(())
    }

    /// Drops the tables of an incomplete snapshot.
    pub(super) fn drop_staged(&self, txn: &Transaction, shard: ShardId) -> Result<(), StoreError> {
        self.staged.lock().remove(&shard);
        self.drop_tree(txn, Tree::StagedExpiries(shard))?;
        let names = [history_table::staged_name(shard)];
        names.into_iter().chain(blocks::staged_names(shard)).try_for_each(|name| self.dropped_tables.add(txn, &name))
    }

    /// Stages rows of a snapshot: keys and stored rows, in key order, after the rows of earlier calls. Unless `durable`
    /// is set, they become durable with the next durable transaction.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn stage(&self, shard: ShardId, rows: &[(Bytes, Bytes)], durable: bool) -> Result<(), StoreError> {
        if rows.iter().any(|(_, row)| row.len() < ROW_FIXED_BYTES) {
            return Err(StoreError("a snapshot's row is shorter than its fixed part".into()));
        }
        let mut staged = self.staged_rows(shard)?;
        let bytes: usize = rows.iter().map(|(key, row)| key.len() + row.len()).sum();
        staged.rows += rows.len() as u64;
        staged.bytes += bytes as u64;
        rows.iter().for_each(|(key, row)| staged.hidden.count(key, None, Some(row)));
        let work = |txn: &Transaction| {
            blocks::stage(txn, shard, &mut staged.base, rows, self.limits)?;
            self.stage_expiries(txn, shard, rows)
        };
        let bytes_max = SMALL_WRITE_BYTES_MAX + 2 * bytes as u64;
        let write = || if durable { self.write(work) } else { self.write_unsynced(bytes_max, work) };
        self.current.file.bypassing_cache(write)?;
        self.staged.lock().insert(shard, staged);
        Ok(())
    }

    fn staged_rows(&self, shard: ShardId) -> Result<StagedRows, StoreError> {
        let staged = self.staged.lock().get(&shard).copied();
        staged.ok_or_else(|| StoreError(format!("shard {shard} does not receive a snapshot")))
    }

    /// Returns the estimated disk space of all staged rows.
    pub(super) fn staged_disk_bytes(&self) -> u64 {
        self.staged.lock().values().map(|staged| staged.base.disk_bytes).sum()
    }

    /// Replaces the rows of a shard by the staged ones, with the metadata and state as of the snapshot, in one
    /// transaction. All of it is durable when this returns.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn install(&self, shard: ShardId, meta: &ReplicaMeta, shard_state: &[u8]) -> Result<(), StoreError> {
        let staged = self.staged_rows(shard)?;
        let size = ShardSize { rows: staged.rows, bytes: Some(staged.bytes) };
        self.write(|txn| {
            self.drop_rows(txn, shard)?;
            self.install_base(txn, shard, Layout::of_base(staged.base))?;
            self.install_index(txn, shard)?;
            txn.rename(&history_table::staged_name(shard), &history_table::name(shard))?;
            self.sizes.set_hidden(txn, shard, staged.hidden)?;
            sizes::put(txn, shard, meta.state.index, size)?;
            put_shard_state(txn, shard, shard_state)?;
            put_meta(txn, shard, meta)
        })?;
        self.staged.lock().remove(&shard);
        self.sizes.set(shard, size);
        self.load_history(shard, meta)
    }
}
