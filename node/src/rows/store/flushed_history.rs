//! The part of a flush that concerns the [history tables](super::history_table) of its shards.

use super::error::StoreError;
use super::flushing::BATCH_BYTES;
use super::history_table::{self, Header, changes_key};
use super::transaction::Transaction;
use super::{SMALL_WRITE_BYTES_MAX, ShardFlush, Store};
use crate::rows::marks::Retention;
use crate::yielding::yield_thread;
use shkv_proto::{KeyspaceId, ShardId};
use std::collections::BTreeMap;

static NOTHING: Retention = Retention { revisions: Vec::new(), changes_after: None, removals: 0 };

/// The shards of a flush that have marks, a history, or a history table.
pub(super) struct FlushedHistory {
    shards: BTreeMap<ShardId, ShardHistory>,
    added_bytes: u64,
    /// The most bytes of old rows or changes that a batch can find.
    batch_bytes_max: usize,
}

struct ShardHistory {
    keyspace: KeyspaceId,
    /// Whether old rows and changes are no longer written, because they take too much space.
    is_given_up: bool,
    added_bytes: u64,
    /// `None` while the shard has no table.
    header: Option<Header>,
    /// What must be kept, without the marks that were evicted before.
    retention: Retention,
    /// Whether the shard has marks or a history. Its table is needed even if all were evicted, because its floor shows that.
    needs_table: bool,
    revision: u64,
    /// The revision up to which changes are written.
    changes_written: u64,
}

impl FlushedHistory {
    pub(super) fn new(store: &Store, flushes: &[ShardFlush]) -> Self {
        let shards = flushes.iter().filter_map(|flush| {
            let (header, mut retention) = (store.history.header(flush.shard), flush.shard_state.marks.retention());
            let (needs_table, revision) = (!retention.is_empty(), flush.meta.revision);
            retention.revisions.retain(|revision| header.is_none_or(|header| *revision >= header.floor));
            let changes_written = retention.changes_after.unwrap_or(u64::MAX);
            let history = ShardHistory {
                keyspace: flush.meta.keyspace,
                is_given_up: false,
                added_bytes: 0,
                header,
                retention,
                needs_table,
                revision,
                changes_written,
            };
            (needs_table || header.is_some()).then_some((flush.shard, history))
        });
        let bytes_of = |flush: &ShardFlush| {
            flush.table.bytes() + store.sizes.of(flush.shard).bytes.map_or(BATCH_BYTES, |bytes| bytes as usize)
        };
        let batch_bytes_max = flushes.iter().map(bytes_of).sum::<usize>().min(BATCH_BYTES);
        Self { shards: shards.collect(), added_bytes: 0, batch_bytes_max }
    }

    /// Returns whether the flush may write old rows or changes.
    pub(super) fn is_kept(&self) -> bool {
        self.shards.values().any(|shard| !shard.is_given_up && !shard.retention.is_empty())
    }

    /// If the tables have reached `bytes_max`, evicts the history of the keyspaces that have an equal share of it or more.
    pub(super) fn limit(&mut self, store: &Store, bytes_max: u64) {
        if !self.is_kept() || store.history.bytes() + self.added_bytes < bytes_max {
            return;
        }
        let mut keyspaces = store.history.bytes_by_keyspace();
        self.shards.values().for_each(|shard| *keyspaces.entry(shard.keyspace).or_default() += shard.added_bytes);
        let share = bytes_max / keyspaces.len() as u64;
        for shard in self.shards.values_mut().filter(|shard| !shard.retention.is_empty()) {
            shard.is_given_up |= keyspaces[&shard.keyspace] >= share;
        }
    }

    /// Returns the maximum bytes of pages for a batch whose current rows take `rows_bytes`.
    pub(super) fn with_history(&self, rows_bytes: usize) -> u64 {
        (if self.is_kept() { 2 * (rows_bytes + self.batch_bytes_max) } else { rows_bytes }) as u64
    }

    pub(super) fn retention(&self, shard: ShardId) -> &Retention {
        self.shards.get(&shard).filter(|shard| !shard.is_given_up).map_or(&NOTHING, |shard| &shard.retention)
    }

    /// Records that rows were added to a shard's table.
    pub(super) fn add(&mut self, shard: ShardId, bytes: u64) {
        if let Some(shard) = self.shards.get_mut(&shard).filter(|_| bytes > 0) {
            shard.header.get_or_insert_default().bytes += bytes;
            shard.added_bytes += bytes;
            self.added_bytes += bytes;
        }
    }

    /// Writes the next few megabytes of changes. Returns `false` if none are left.
    pub(super) fn write_changes(&mut self, store: &Store, flushes: &[ShardFlush]) -> Result<bool, StoreError> {
        for flush in flushes {
            let Some(shard) = self.shards.get_mut(&flush.shard).filter(|shard| !shard.is_given_up) else { continue };
            let blocks = flush.table.changes.blocks_after(shard.changes_written);
            if blocks.is_empty() {
                continue;
            }
            let mut bytes = 0;
            store.write_unsynced(SMALL_WRITE_BYTES_MAX + 2 * self.batch_bytes_max as u64, |txn| {
                let mut table = history_table::open_for_writing(txn, flush.shard)?;
                for (last, block) in blocks {
                    let key = changes_key(*last);
                    table.insert(&key[..], &block[..]).map_err(StoreError::of)?;
                    shard.changes_written = *last;
                    bytes += key.len() + block.len();
                    if bytes >= BATCH_BYTES {
                        break;
                    }
                    yield_thread();
                }
                Ok(())
            })?;
            self.add(flush.shard, bytes as u64);
            return Ok(true);
        }
        Ok(false)
    }

    /// Writes the headers and drops unneeded tables, in the last transaction of the flush.
    pub(super) fn finish(&mut self, store: &Store, txn: &Transaction) -> Result<(), StoreError> {
        for (id, shard) in &mut self.shards {
            if !shard.needs_table {
                store.dropped_tables.add(txn, &history_table::name(*id))?;
                shard.header = None;
            } else if shard.is_given_up {
                shard.header = Some(store.clear_history(txn, *id, shard.revision)?);
                shard.retention.revisions.retain(|revision| *revision >= shard.revision);
            } else if let Some(header) = shard.header {
                header.write(&mut history_table::open_for_writing(txn, *id)?)?;
            }
        }
        Ok(())
    }

    /// Passes the state of the tables to the trims, after the flush is durable.
    pub(super) fn publish(&mut self, store: &Store) {
        for (id, shard) in std::mem::take(&mut self.shards) {
            match shard.header {
                Some(header) => store.history.update(id, shard.keyspace, header, shard.retention, shard.revision),
                None => store.history.remove(id),
            }
        }
    }
}
