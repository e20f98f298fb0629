//! Returns unused space to the file system: copies all tables into a new file, which then replaces the current one.
//!
//! redb shrinks a file only at its end, and compacts it only while nothing reads it. The copy is made in steps between
//! flushes, which continue to write the current file; the [`Backlog`] records what they change. Until the new file is
//! renamed, a crash or an error loses only the work. Read snapshots of the replaced file stay valid.

use super::backlog::{Backlog, TableBacklog};
use super::blocks::read_ahead::{ScanAhead, entries_with};
use super::error::StoreError;
use super::page_checksums::{self, PageChecksums};
use super::rows_file::RowsFile;
use super::transaction::{bytes_table, yield_every_few_rows};
use super::write_behind::WriteBehind;
use super::{DELETED, REPLICAS, ROWS, SHARD_STATES, Store, blocks, sizes};
use crate::disk::Disk;
use parking_lot::Mutex;
use redb::{
    Durability, ReadTransaction, ReadableTable, ReadableTableMetadata, TableDefinition, TableError, TableHandle,
    WriteTransaction,
};
use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

/// Names of the copy and of its checksums. The checksums are created after the copy and removed before it, so they are
/// alone only if the copy has been renamed.
const COPY: &str = "smaller.redb";
const COPY_CHECKSUMS: &str = "smaller.checks";
/// One in this many steps is durable, so that redb reuses the pages that the steps have freed.
const DURABLE_EVERY_STEPS: u32 = 16;
/// What a changed key counts towards the bytes of a step, at least: it may be on a separate page.
const CHANGED_KEY_BYTES: usize = page_checksums::PAGE_BYTES;
/// Bytes by which one step truncates a replaced file. Freeing a large file at once delays the syncs of the log.
const TRUNCATED_BYTES: u64 = 128 << 20;

/// A rewrite in progress.
pub(super) struct Rewrite {
    disk: Arc<dyn Disk>,
    copy: RowsFile,
    pub(super) backlog: Arc<Mutex<Backlog>>,
    steps: u32,
}

/// A file that a rewrite has replaced, until its space is freed.
pub(super) struct ReplacedFile {
    /// `None` once no read snapshot uses it. Closing reads pages, so it must precede the truncation.
    open: Option<Arc<RowsFile>>,
    file: Arc<WriteBehind>,
}

/// The state of a rewrite after a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RewriteProgress {
    /// The copy lacks changes. The next step should precede the next flush.
    Behind,
    /// The copy lacks only parts that were never copied.
    Copying,
    /// The copy is the current file. Read snapshots should be renewed.
    Complete,
    /// The copy could not be written, and was removed.
    Failed,
}

/// Completes or removes the files of a rewrite that an earlier process has left.
pub(super) fn recover(disk: &dyn Disk) -> io::Result<()> {
    let names = disk.list()?;
    let exists = |name: &str| names.iter().any(|other| other == name);
    match (exists(COPY), exists(COPY_CHECKSUMS)) {
        (true, true) => disk.remove(COPY_CHECKSUMS).and_then(|()| disk.remove(COPY)),
        (true, false) => disk.remove(COPY),
        (false, true) => disk.rename(COPY_CHECKSUMS, page_checksums::FILE),
        (false, false) => Ok(()),
    }
}

impl Store {
    /// Returns whether a rewrite is in progress.
    #[must_use]
    pub fn is_rewriting(&self) -> bool {
        self.rewrite.is_some()
    }

    /// Starts a rewrite. Returns `false` if the copy cannot be created.
    pub fn begin_rewrite(&mut self, disk: Arc<dyn Disk>) -> bool {
        debug_assert!(self.rewrite.is_none() && self.replaced.is_none(), "there are at most two files");
        match self.create_copy(&*disk) {
            Ok((copy, backlog)) => {
                self.rewrite = Some(Rewrite { disk, copy, backlog: Arc::new(Mutex::new(backlog)), steps: 0 });
            }
            Err(error) => remove_copy(&*disk, &error.0),
        }
        self.balance_caches();
        self.is_rewriting()
    }

    fn create_copy(&self, disk: &dyn Disk) -> Result<(RowsFile, Backlog), StoreError> {
        // Without its file, a later feature level would create it for the pages of the replaced database.
        if !self.checksums().has_file() {
            return Err(StoreError(format!("{} is missing", page_checksums::FILE)));
        }
        recover(disk).map_err(StoreError::of)?;
        let file = disk.create_replacement(COPY, ROWS).map_err(StoreError::of)?;
        let checksums = PageChecksums::create(disk, COPY_CHECKSUMS).map_err(StoreError::of)?;
        let copy = RowsFile::open(self.current.file.successor(file, checksums), self.cache_bytes, false)?;
        let read = self.current.begin_read()?;
        let names = read.list_tables().map_err(StoreError::of)?.map(|table| table.name().to_owned());
        Ok((copy, Backlog::of(names.filter(|name| name.contains('/')))))
    }

    /// Ends a rewrite in progress, and removes its copy.
    pub fn abort_rewrite(&mut self, reason: &str) {
        if let Some(Rewrite { disk, copy, .. }) = self.rewrite.take() {
            copy.file.set_read_only(); // closing would write
            drop(copy);
            self.balance_caches();
            remove_copy(&*disk, reason);
        }
    }

    /// Takes the next step of the rewrite. Must not be called during a flush, whose batches would become durable.
    ///
    /// # Errors
    /// If the copy may have been renamed, but that is not durable. The store must be opened again.
    pub fn rewrite_step(&mut self) -> Result<RewriteProgress, StoreError> {
        let Some(rewrite) = &mut self.rewrite else { return Ok(RewriteProgress::Failed) };
        // An error of the current file has also been reported as such, and stops the node.
        let progress = rewrite.step(&self.current, self.limits.copied_bytes).unwrap_or_else(|error| {
            self.abort_rewrite(&error.0);
            RewriteProgress::Failed
        });
        let Some(Rewrite { disk, .. }) = self.rewrite.as_ref().filter(|_| progress == RewriteProgress::Complete) else {
            return Ok(progress);
        };
        let renamed = disk.rename(COPY, ROWS);
        if let Err(error) = &renamed
            && disk.list().is_ok_and(|names| names.iter().any(|name| name == COPY))
        {
            self.abort_rewrite(&format!("it cannot be replaced: {error}"));
            return Ok(RewriteProgress::Failed);
        }
        if let Some(Rewrite { disk, copy, .. }) = self.rewrite.take() {
            // After another error, either file may have the name. Both have the same rows as long as neither is written.
            self.current.file.set_read_only();
            renamed.map_err(StoreError::of)?;
            disk.rename(COPY_CHECKSUMS, page_checksums::FILE).map_err(StoreError::of)?;
            copy.file.succeed(&self.current.file);
            self.redb_space().record_kept(0);
            let replaced = std::mem::replace(&mut self.current, Arc::new(copy));
            self.replaced = Some(ReplacedFile { file: replaced.file.clone(), open: Some(replaced) });
            self.forget_unsynced();
        }
        Ok(progress)
    }

    /// Returns whether a file that a rewrite has replaced still takes disk space.
    #[must_use]
    pub fn has_replaced_file(&self) -> bool {
        self.replaced.is_some()
    }

    /// Returns whether a replaced file exists that no read snapshot uses.
    #[must_use]
    pub fn can_free_replaced_file(&self) -> bool {
        self.replaced
            .as_ref()
            .is_some_and(|replaced| replaced.open.as_ref().is_none_or(|it| Arc::strong_count(it) == 1))
    }

    /// Frees a part of the replaced file, and returns whether that [was possible](Store::can_free_replaced_file).
    pub fn free_replaced_file(&mut self) -> bool {
        let can_free = self.can_free_replaced_file();
        let Some(replaced) = self.replaced.as_mut().filter(|_| can_free) else { return false };
        replaced.open = None;
        // After an error, closing the file frees all of it.
        if replaced.file.truncate_by(TRUNCATED_BYTES).unwrap_or(0) == 0 {
            self.replaced = None;
            self.balance_caches();
        }
        true
    }
}

fn remove_copy(disk: &dyn Disk, reason: &str) {
    tracing::warn!("{ROWS} is not rewritten, and only its free pages are returned: {reason}");
    if let Err(error) = recover(disk) {
        tracing::warn!("cannot remove {COPY}: {error}");
    }
}

impl Rewrite {
    /// Copies about `bytes` bytes. If nothing is left then, makes the copy complete and durable.
    fn step(&mut self, current: &RowsFile, mut bytes: usize) -> Result<RewriteProgress, StoreError> {
        let read = current.begin_read()?;
        let mut txn = self.copy.db.begin_write().map_err(StoreError::of)?;
        let mut backlog = self.backlog.lock();
        for (from, to) in backlog.moves.drain(..) {
            let moved = match to {
                Some(to) => txn.rename_table(bytes_table::<true>(&from), bytes_table::<true>(&to)),
                None => txn.delete_table(bytes_table::<true>(&from)).map(drop),
            };
            match moved {
                Ok(()) | Err(TableError::TableDoesNotExist(_)) => {} // no part of it was copied yet
                Err(error) => return Err(StoreError::of(error)),
            }
        }

        // Changes come first, because their list takes memory.
        let changed =
            |backlog: &Backlog| backlog.tables.iter().find(|(_, it)| !it.keys.is_empty()).map(|it| it.0.clone());
        while bytes > 0
            && let Some(name) = changed(&backlog).or_else(|| backlog.tables.keys().next().cloned())
            && let Some(table) = backlog.tables.get_mut(&name)
        {
            let copy = if blocks::is_table_of_run(&name) { copy_part::<false> } else { copy_part::<true> };
            copy(&read, &txn, &name, table, &mut bytes).map_err(StoreError::of)?;
            if table.keys.is_empty() && table.uncopied.is_none() {
                backlog.tables.remove(&name);
            }
        }

        let is_complete = backlog.tables.is_empty();
        if is_complete {
            copy_tables_by_shard(&read, &txn).map_err(StoreError::of)?;
            txn.set_quick_repair(true);
        }
        self.steps += 1;
        if !is_complete && !self.steps.is_multiple_of(DURABLE_EVERY_STEPS) {
            txn.set_durability(Durability::None).map_err(|error| StoreError(error.to_string()))?;
        }
        txn.commit().map_err(StoreError::of)?;
        self.copy.file.make_room().map_err(StoreError::of)?;
        if !is_complete {
            return Ok(if backlog.has_changes() { RewriteProgress::Behind } else { RewriteProgress::Copying });
        }

        let expected = table_lengths(&read).map_err(StoreError::of)?;
        let copied = table_lengths(&self.copy.begin_read()?).map_err(StoreError::of)?;
        debug_assert_eq!(copied, expected, "the copy differs");
        if copied == expected { Ok(RewriteProgress::Complete) } else { Err(StoreError("its copy differs".into())) }
    }
}

/// Copies changed keys of a table, or else its next entries, and subtracts their size from `bytes`.
fn copy_part<const SHORTENS: bool>(
    read: &ReadTransaction,
    txn: &WriteTransaction,
    name: &str,
    backlog: &mut TableBacklog,
    bytes: &mut usize,
) -> Result<(), redb::Error> {
    let from = read.open_table(bytes_table::<SHORTENS>(name))?;
    let mut to = txn.open_table(bytes_table::<SHORTENS>(name))?;
    if !backlog.keys.is_empty() {
        backlog.keys.sort_unstable_by(|left, right| right.cmp(left));
        backlog.keys.dedup();
        while *bytes > 0
            && let Some(key) = backlog.keys.pop()
        {
            yield_every_few_rows(backlog.keys.len());
            let value = from.get(&key[..])?;
            match &value {
                Some(value) => drop(to.insert(&key[..], value.value())?),
                None => drop(to.remove(&key[..])?),
            }
            *bytes = bytes.saturating_sub(value.map_or(0, |value| value.value().len()).max(CHANGED_KEY_BYTES));
        }
        return Ok(());
    }
    let Some(start) = backlog.uncopied.take() else { return Ok(()) };
    let mut end = to.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;
    let entries = from.range((start.as_ref().map(Vec::as_slice), Bound::Unbounded))?;
    let ahead = blocks::filters_name(name).and_then(|filters| ScanAhead::of_tables(read, [name.to_owned(), filters]));
    for (number, entry) in entries_with(ahead, entries).enumerate() {
        yield_every_few_rows(number);
        let (key, value) = entry?;
        if *bytes == 0 {
            backlog.uncopied = Some(Bound::Included(key.value().to_vec()));
            break;
        }
        end.insert_before(key.value(), value.value()).map_err(io::Error::other)?;
        *bytes = bytes.saturating_sub(key.value().len() + value.value().len());
    }
    Ok(end.close()?)
}

fn copy_tables_by_shard(read: &ReadTransaction, txn: &WriteTransaction) -> Result<(), redb::Error> {
    for table in [REPLICAS, SHARD_STATES, blocks::LAYOUTS, blocks::EXPIRY_LAYOUTS] {
        copy_by_shard(read, txn, table)?;
    }
    copy_by_shard(read, txn, DELETED)?;
    copy_by_shard(read, txn, sizes::SIZES)?;
    copy_by_shard(read, txn, sizes::HIDDEN_SIZES)
}

fn copy_by_shard<V: redb::Value>(
    read: &ReadTransaction,
    txn: &WriteTransaction,
    table: TableDefinition<'_, u32, V>,
) -> Result<(), redb::Error> {
    let from = match read.open_table(table) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(()),
        opened => opened?,
    };
    let mut to = txn.open_table(table)?;
    for entry in from.iter()? {
        let (shard, value) = entry?;
        to.insert(shard.value(), value.value())?;
    }
    Ok(())
}

/// Returns the number of entries of each table.
fn table_lengths(read: &ReadTransaction) -> Result<BTreeMap<String, u64>, redb::Error> {
    read.list_tables()?.map(|table| Ok((table.name().to_owned(), read.open_untyped_table(table)?.len()?))).collect()
}
