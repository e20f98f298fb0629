//! Writes sorted rows into one run, or removes them from it. Only the blocks that change are read and replaced.

use super::block::{self, PackedRow, PackedRows};
use super::cached::{ChangeRecorder, TableVersions};
use super::filter::{self, Fill, KeyHash};
use super::layout::RunSize;
use super::packer::{NewBlock, Packer, leaf_bytes};
use super::read_ahead::{self, ChangedKey};
use super::reading::RunTables;
use crate::rows::memtable::Key;
use crate::rows::store::disk_waits;
use crate::rows::store::error::StoreError;
use crate::rows::store::expiring_row::ExpiringRow;
use crate::rows::store::transaction::{Table, Transaction};
use crate::yielding::yield_thread;
use redb::{ReadableTable, ReadableTableMetadata};
use shkv_proto::ShardId;
use std::ops::Bound::{Excluded, Included};

/// Pages that a group may rewrite besides its blocks: a leaf of the filters, and a branch of each table.
const GROUP_PAGES: u64 = 3;
/// Number of rows whose blocks are read ahead together.
const AHEAD_ROWS: usize = 1_024;

/// What a transaction may still rewrite.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowance {
    pub(super) blocks: usize,
    pub(super) disk_bytes: u64,
}

impl Allowance {
    fn is_spent(self) -> bool {
        self.blocks == 0 || self.disk_bytes == 0
    }

    fn spend(&mut self, disk_bytes: u64) {
        self.disk_bytes = self.disk_bytes.saturating_sub(disk_bytes);
    }
}

/// What to do with rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Change {
    /// Writes rows and tombstones.
    Put,
    /// Writes rows, and removes the rows of tombstones.
    PutIntoBase,
    /// Removes the rows and tombstones of their keys.
    Remove,
}

impl Change {
    fn writes(self, stored: &[u8]) -> bool {
        match self {
            Self::Put => true,
            Self::PutIntoBase => !stored.is_empty(),
            Self::Remove => false,
        }
    }
}

/// The open tables of a run.
///
/// # Invariants
/// * Both tables have the same keys, and `size` is the sum of the sizes of the blocks.
pub(super) struct RunWriter<'a> {
    blocks: Table<'a, false>,
    filters: Table<'a, false>,
    size: &'a mut RunSize,
    packer: Packer,
    /// Collects the entries of a lazy expiry index whose rows are removed.
    outdated: Option<&'a mut Vec<ExpiringRow>>,
    /// `None` for tables that are not read through the block cache.
    recorder: Option<ChangeRecorder<'a>>,
    ahead: RewriteAhead<'a>,
}

/// The read-ahead of a [`RunWriter`], in the run as of the last commit.
struct RewriteAhead<'a> {
    txn: &'a Transaction,
    names: [String; 2],
    /// The last key whose block was read ahead.
    last_key: Key,
}

/// Adjacent blocks that are replaced together, so that only the last of the new ones are partly filled.
#[derive(Default)]
struct Group {
    /// The last keys of the replaced blocks.
    replaced: Vec<Key>,
    replaced_size: RunSize,
    is_end_of_run: bool,
}

impl<'a> RunWriter<'a> {
    /// Opens or creates the tables of a run. `cached` is set if they have the current rows of a shard.
    pub(super) fn open(
        txn: &'a Transaction,
        names: [String; 2],
        size: &'a mut RunSize,
        packer: Packer,
        outdated: Option<&'a mut Vec<ExpiringRow>>,
        cached: Option<(&'a TableVersions, ShardId)>,
    ) -> Result<Self, StoreError> {
        let blocks = txn.table(&names[0])?;
        let filters = txn.table(&names[1])?;
        let is_empty = filters.is_empty().map_err(StoreError::of)?;
        let recorder = cached.map(|(versions, shard)| versions.recorder(shard, names[0].clone(), is_empty));
        let ahead = RewriteAhead { txn, names, last_key: Key::new() };
        Ok(Self { blocks, filters, size, packer, outdated, recorder, ahead })
    }

    /// Returns whether at most `count` blocks end within the range of these rows. Reads only filters.
    pub(super) fn has_at_most(&self, count: usize, rows: PackedRows<'_>) -> Result<bool, StoreError> {
        let Some((first, last)) = rows.ends() else { return Ok(true) };
        let beyond = self.filters.range(first..last).map_err(StoreError::of)?.nth(count);
        Ok(beyond.transpose().map_err(StoreError::of)?.is_none())
    }

    /// Applies a change for all these rows.
    pub(super) fn apply_all(&mut self, mut rows: PackedRows<'_>, change: Change) -> Result<(), StoreError> {
        self.apply(&mut rows, change, &mut Allowance { blocks: usize::MAX, disk_bytes: u64::MAX })
    }

    /// Applies a change for the leading rows, until the allowance is spent, and removes them from `rows`.
    pub(super) fn apply(
        &mut self,
        rows: &mut PackedRows<'_>,
        change: Change,
        allowance: &mut Allowance,
    ) -> Result<(), StoreError> {
        while let Some(first) = rows.peek().filter(|_| !allowance.is_spent()) {
            let mut group = Group::default();
            if change != Change::Remove {
                self.repack_block_before(first.key, change.writes(first.stored), &mut group)?;
            }
            self.repack_blocks(rows, change, allowance, &mut group)?;
            let new = self.packer.finish(group.is_end_of_run);
            let written_bytes: u64 = new.iter().map(|block| block.size.disk_bytes).sum();
            allowance.spend(written_bytes + GROUP_PAGES * leaf_bytes(2 * first.key.len()) as u64);
            self.size.combine(group.replaced_size, u64::saturating_sub);
            new.iter().for_each(|block| self.size.combine(block.size, u64::saturating_add));
            replace(&mut self.blocks, &group, &new, |block| &block.block)?;
            replace(&mut self.filters, &group, &new, |block| &block.filter)?;
            if let Some(recorder) = &self.recorder {
                recorder.replaced(&group.replaced, new);
            }
        }
        Ok(())
    }

    /// Adds the last block before a key to the group if it is half empty, so that scattered deletes free pages. An
    /// append also adds a fuller one. Otherwise a merge in small steps would leave all its blocks half empty.
    fn repack_block_before(&mut self, key: &[u8], is_written: bool, group: &mut Group) -> Result<(), StoreError> {
        let mut gap = self.filters.upper_bound(Excluded(key)).map_err(StoreError::of)?;
        let is_append = is_written && gap.peek_next().map_err(StoreError::of)?.is_none();
        let has_room =
            |filter: &[u8]| filter::has_fill(filter, Fill::Low) || (is_append && filter::has_fill(filter, Fill::Usual));
        if let Some((last_key, filter)) = gap.peek_prev().map_err(StoreError::of)?
            && has_room(filter.value())
        {
            PackedRows(&group.add(&self.blocks, last_key.value())?).for_each(|row| self.packer.push(row));
        }
        Ok(())
    }

    /// Passes the next rows to the packer, merged with the blocks that they belong to, until a block does not change.
    fn repack_blocks(
        &mut self,
        rows: &mut PackedRows<'_>,
        change: Change,
        allowance: &mut Allowance,
        group: &mut Group,
    ) -> Result<(), StoreError> {
        let Some(first) = rows.peek() else { return Ok(()) };
        let mut filters = self.filters.lower_bound(Included(first.key)).map_err(StoreError::of)?;
        let mut pack = |old: &[u8], new: PackedRows<'_>| {
            let emit = |row: PackedRow<'_>, is_new: bool| {
                if !is_new || change.writes(row.stored) {
                    self.packer.push(row);
                }
            };
            block::merge(PackedRows(old), new, emit, |older, newer| {
                if let Some(outdated) = &mut self.outdated {
                    outdated.extend(ExpiringRow::of_replaced(older.key, older.stored, newer));
                }
            });
        };
        let mut has_begun = false;
        while let Some((last_key, filter)) = filters.next().map_err(StoreError::of)? {
            let (last_key, filter) = (last_key.value(), filter.value());
            let is_full =
                allowance.blocks == 0 || (has_begun && group.replaced_size.disk_bytes >= allowance.disk_bytes);
            has_begun = true;
            if is_full || rows.peek().is_none_or(|next| last_key < next.key) {
                return Ok(());
            }
            allowance.blocks -= 1;
            let mut own = rows.split_while(|key| key <= last_key);
            if filter::has_fill(filter, Fill::LargeRow) {
                pack(&[], own.split_while(|key| key < last_key));
            }
            if !own.clone().any(|row| change.writes(row.stored) || filter::may_contain(filter, KeyHash::of(row.key))) {
                return Ok(());
            }
            let (old, has_waited) = disk_waits::observe(|| group.add(&self.blocks, last_key));
            pack(&old?, own);
            if has_waited {
                self.ahead.read(*rows, change);
            }
            yield_thread();
        }
        pack(&[], std::mem::take(rows));
        group.is_end_of_run = true;
        Ok(())
    }
}

impl RewriteAhead<'_> {
    /// Reads the blocks of the leading rows, unless that was done.
    fn read(&mut self, rows: PackedRows<'_>, change: Change) {
        if rows.peek().is_none_or(|first| *first.key <= *self.last_key) {
            return;
        }
        let key_of = |row: PackedRow<'_>| ChangedKey { key: Key::from(row.key), is_written: change.writes(row.stored) };
        let keys = Vec::from_iter(rows.take(AHEAD_ROWS).map(key_of));
        self.last_key = keys[keys.len() - 1].key.clone();
        if let Ok(run) = self.txn.file.begin_read().and_then(|read| RunTables::open(&read, self.names.clone())) {
            read_ahead::rewritten_blocks(run, keys);
        }
    }
}

impl Group {
    /// Adds the next block, and returns its rows.
    fn add(&mut self, blocks: &Table<'_, false>, last_key: &[u8]) -> Result<Vec<u8>, StoreError> {
        let block = blocks.get(last_key).map_err(StoreError::of)?.ok_or_else(|| StoreError::invalid("a filter"))?;
        let rows = block::decode(last_key, block.value()).map_err(|_| StoreError::invalid("a block"))?;
        let size = RunSize::of_block(PackedRows(&rows), last_key, block.value().len());
        self.replaced_size.combine(size, u64::saturating_add);
        self.replaced.push(Key::from(last_key));
        Ok(rows)
    }
}

/// Replaces the entries of a group in one of the tables of a run.
fn replace(
    table: &mut Table<'_, false>,
    group: &Group,
    new: &[NewBlock],
    value: fn(&NewBlock) -> &[u8],
) -> Result<(), StoreError> {
    if let Some((first, last)) = group.replaced.first().zip(group.replaced.last()) {
        // Removing and inserting an entry would also rewrite the page of a neighbour.
        if let [only] = new
            && only.last_key == **first
            && first == last
        {
            return table.insert(first, value(only)).map(drop).map_err(StoreError::of);
        }
        table.remove_range((Included(first), Included(last)), |_, _| {})?;
    }
    // A gap would rewrite the page of its neighbour, which may be a row of many megabytes. An insert leaves that alone.
    for outer in new.first().into_iter().chain(new.last().filter(|_| new.len() > 1)) {
        table.insert(&outer.last_key, value(outer)).map_err(StoreError::of)?;
    }
    let [_, inner @ .., _] = new else { return Ok(()) };
    let Some(first) = inner.first() else { return Ok(()) };
    let mut gap = table.gap(Excluded(&first.last_key))?;
    inner.iter().try_for_each(|block| gap.push(&block.last_key, value(block)))?;
    gap.close()
}
