//! Reads the rows of a shard as they were at a [mark](Mark), and the changes of its history. Pure, except for what [`FlushedRows`] reads.
//!
//! The row of a key at a revision is the first of these that is not newer: a version in the active memtable, a version in the sealed one,
//! the row in redb, an old row in redb. Each of them keeps a version that it replaces only if a mark shows that version.

use crate::rows::arena::{Arena, Row, RowOffset, Slot};
use crate::rows::change_log::ChangeReader;
use crate::rows::history::ChangePage;
use crate::rows::marks::Mark;
use crate::rows::memtable::Memtable;
use crate::rows::page::{MemoryRows, Page, PageLimits, in_direction, range_of};
use crate::rows::shard_state::ShardState;
use crate::rows::store::{FlushedRows, StoreError};
use crate::rows::view::{OwnedRow, View};
use crate::rows::view_lock::ViewGuard;
use bytes::Bytes;
use shkv_proto::keys;
use shkv_proto::message::Scan;
use shkv_proto::reserved::{HIDDEN_END, HIDDEN_START, is_hidden};

/// A page ends once it has skipped this many keys without a row at the mark, which bounds its time.
const SKIPPED_MAX: usize = if cfg!(test) { 4 } else { 4_096 };

impl Mark {
    /// Converts a stored row to the row that clients see at this mark.
    fn shown(&self, row: OwnedRow) -> Option<OwnedRow> {
        (row.expires > self.clock_ms).then(|| row.renumbered(self.version_min))
    }
}

impl View {
    /// Returns a mark that shows the current rows to a reader that starts before the view is released.
    #[must_use]
    pub fn present(&self) -> Mark {
        let ShardState { clock_ms, version_min, .. } = self.state;
        Mark { revision: u64::MAX, clock_ms, version_min, unix_ms: 0, created_ms: 0 }
    }

    /// Returns whether this replica still has all old rows of a mark. It evicts them if its disk has no space for them.
    #[must_use]
    pub fn has_rows_at(&self, mark: &Mark) -> bool {
        mark.revision >= self.base.history_floor()
    }

    /// Returns the row or tombstone that the memtables have for a key at a revision.
    fn find_in_memory_at(&self, key: &[u8], revision: u64) -> Option<Slot<'_>> {
        self.active.get_at(key, revision).or_else(|| self.sealed.as_ref()?.get_at(key, revision))
    }
}

/// Reads rows at a mark without blocking writes.
pub struct RowsAt<'a> {
    mark: Mark,
    base: FlushedRows,
    /// Each key with its row or tombstone in the memtables, if they have one.
    keys: Vec<(&'a [u8], Option<Option<OwnedRow>>)>,
}

impl<'a> RowsAt<'a> {
    /// Copies the rows in memory. The caller can release the view afterwards.
    #[must_use]
    pub fn begin(view: &View, mark: Mark, keys: impl Iterator<Item = &'a [u8]>) -> Self {
        let in_memory = |key| {
            view.find_in_memory_at(key, mark.revision).map(|slot| match slot {
                Slot::Live { version, expires, value } => Some(OwnedRow { version, expires, value: value.to_bytes() }),
                Slot::Tombstone => None,
            })
        };
        Self { mark, base: view.base.clone(), keys: keys.map(|key| (key, in_memory(key))).collect() }
    }

    /// Returns the row of each key.
    pub fn read(self) -> impl Iterator<Item = Result<Option<OwnedRow>, StoreError>> {
        let Self { mark, base, keys } = self;
        if keys.len() > 1 {
            base.read_ahead(keys.iter().filter(|(_, in_memory)| in_memory.is_none()).map(|(key, _)| *key));
        }
        keys.into_iter().map(move |(key, in_memory)| {
            let row = in_memory.map_or_else(|| base.row_at(key, mark.revision), Ok)?;
            Ok(row.and_then(|row| mark.shown(row)))
        })
    }
}

/// Reads a page at a mark without blocking writes. It neither uses nor records [gaps](super::gaps), which describe the present.
pub struct PageAt {
    mark: Mark,
    /// The rows and tombstones that the memtables have at the mark, in scan order.
    memory: Arena,
    /// The expiry time of each row in `memory`.
    expiries: Vec<u64>,
    /// The first key of the memtables that was not examined. The page ends before it.
    unexamined: Option<Vec<u8>>,
    base: FlushedRows,
    /// Whether changes after the mark were flushed, so that old rows in redb matter.
    has_old_rows: bool,
}

impl PageAt {
    /// Copies the rows in memory that the page may need. The caller can release the view afterwards.
    #[must_use]
    pub fn begin(view: &View, mark: Mark, scan: &Scan, limits: PageLimits) -> Self {
        let (base, has_old_rows) = (view.base.clone(), view.flushed > mark.revision);
        let mut page = Self { mark, memory: Arena::default(), expiries: vec![], unexamined: None, base, has_old_rows };
        let Some(range) = range_of(scan) else { return page };
        let empty = Memtable::default();
        let tables = (view.active.sorted(), view.sealed.as_deref().unwrap_or(&empty).sorted());
        let mut rows = 0;
        let mut bytes = 0;
        for (examined, Row { key, slot }) in MemoryRows::of(&tables, range, scan.reverse, 0).enumerate() {
            if rows >= limits.rows || bytes >= limits.bytes || examined - rows >= SKIPPED_MAX {
                page.unexamined = Some(key.to_vec());
                break;
            }
            let slot = match slot {
                Slot::Live { version, .. } if version <= mark.revision => Some(slot),
                Slot::Live { .. } | Slot::Tombstone => view.find_in_memory_at(key, mark.revision),
            };
            match slot.map(|slot| slot.visible_at(mark.clock_ms)) {
                Some(Slot::Live { version, value, expires }) => {
                    page.expiries.push(expires);
                    let copied: &[u8] = if scan.keys_only { &[] } else { &value };
                    page.memory.add(key, Some((version, copied)), || value.to_bytes());
                    rows += 1;
                    bytes += key.len() + copied.len();
                }
                Some(Slot::Tombstone) => drop(page.memory.add(key, None, Bytes::new)),
                None => {}
            }
        }
        page
    }

    /// Reads the page. It may be empty before the end of the range.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn read(&self, scan: &Scan, limits: PageLimits) -> Result<Page, StoreError> {
        let mut page = Page { revisions: [self.mark.revision].into(), ..Page::default() };
        page.next = self.visit(scan, false, |key, row| {
            page.add(key, row.version, if scan.keys_only { &[] } else { row.value });
            page.rows.len() < limits.rows && page.keys.len() + page.values.len() < limits.bytes
        })?;
        Ok(page)
    }

    /// Passes rows to `wants_more` until it returns `false`. Returns where the scan continues; `None` at its end.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn visit(
        &self,
        scan: &Scan,
        with_hidden: bool,
        mut wants_more: impl FnMut(&[u8], RowAt<'_>) -> bool,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let Mark { revision, clock_ms, version_min, .. } = self.mark;
        let Some(range) = range_of(scan) else { return Ok(None) };
        let mut expiries = self.expiries.iter().copied();
        let mut memory = self.memory.offsets(RowOffset::default()).map(|at| self.memory.row(at)).peekable();
        let mut base = self.base.range(range, scan.reverse)?;
        let mut old = if self.has_old_rows { self.base.old_rows(scan, revision)? } else { None };
        let mut next_old = || old.as_mut().map_or(Ok(None), |old| old.next());
        let mut stored = base.next()?;
        let mut replaced = next_old()?;
        let mut key = Vec::new();
        let mut skipped = 0;
        loop {
            // Finds the next key of the three sources.
            let heads = [
                memory.peek().map(|row| row.key),
                stored.as_ref().map(|row| row.key()),
                replaced.as_ref().map(|row| &row.key[..]),
            ];
            let next = heads.into_iter().flatten().min_by(|one, other| in_direction(one, other, scan.reverse));
            let is_examined = |key: &&[u8]| {
                self.unexamined.as_ref().is_none_or(|unexamined| in_direction(key, unexamined, scan.reverse).is_lt())
            };
            let Some(next) = next.filter(is_examined) else {
                // The end of a reverse scan is exclusive.
                let continued_at =
                    |key: &Vec<u8>| if scan.reverse { keys::bound_after(key, false) } else { key.clone() };
                return Ok(self.unexamined.as_ref().map(continued_at));
            };
            if !with_hidden && is_hidden(next) {
                return Ok(after_hidden_rows(scan));
            }
            key.clear();
            key.extend_from_slice(next);

            // Takes the key from each source that has it.
            let in_memory = memory.next_if(|row| row.key == key);
            let in_base = stored.take_if(|row| row.key() == key);
            if in_base.is_some() {
                stored = base.next()?;
            }
            let in_old = replaced.take_if(|row| row.key == key);
            if in_old.is_some() {
                replaced = next_old()?;
            }

            let in_base = in_base.as_ref().map(|row| row.split()).transpose()?.filter(|row| row.version <= revision);
            let in_old = in_old.as_ref().map_or(Ok(None), |row| row.row())?;
            let row = match &in_memory {
                Some(Row { slot: Slot::Live { version, value, .. }, .. }) => {
                    expiries.next().map(|expires| RowAt { version: *version, expires, value })
                }
                Some(Row { slot: Slot::Tombstone, .. }) => None,
                None => {
                    in_base.or(in_old).map(|row| RowAt { version: row.version, expires: row.expires, value: row.value })
                }
            };
            let continues = match row.filter(|row| row.expires > clock_ms) {
                Some(row) => wants_more(&key, RowAt { version: row.version.max(version_min), ..row }),
                None => {
                    skipped += 1;
                    skipped < SKIPPED_MAX
                }
            };
            if !continues {
                return Ok(Some(keys::bound_after(&key, scan.reverse)));
            }
        }
    }
}

/// A row at a mark, without its key.
#[derive(Clone, Copy, Debug)]
pub struct RowAt<'a> {
    /// Its version.
    pub version: u64,
    /// Its expiry time in milliseconds since 1970.
    pub expires: u64,
    /// Its value.
    pub value: &'a [u8],
}

/// Returns where a scan continues that has reached the [hidden rows](shkv_proto::idempotency); `None` if it ends there.
fn after_hidden_rows(scan: &Scan) -> Option<Vec<u8>> {
    if scan.reverse {
        (*scan.start < *HIDDEN_START).then(|| HIDDEN_START.to_vec())
    } else {
        scan.end.as_deref().is_none_or(|end| end > HIDDEN_END).then(|| HIDDEN_END.to_vec())
    }
}

impl View {
    /// Records that the shard's history, if it has one, lacks changes up to the current revision.
    pub fn restart_logged_changes(&mut self) {
        if self.state.marks.changes_after().is_some() {
            self.state.marks.restart_changes_at(self.revision);
        }
    }

    /// Returns the revision after which the shard's history has all changes; `None` if it has no history.
    #[must_use]
    pub fn logged_after(&self) -> Option<u64> {
        self.state.marks.changes_after().map(|after| after.max(self.base.history_floor()))
    }
}

/// Reads changes from the shard's history; returns `None` if it lacks some. Releases the view before it reads from the disk.
///
/// # Errors
/// [`StoreError`].
pub fn read_changes(view: ViewGuard<'_>, mut reader: ChangeReader<'_>) -> Result<Option<ChangePage>, StoreError> {
    let (after, revision) = (reader.upto(), view.revision);
    if view.logged_after().is_none_or(|first| after < first) {
        return Ok(None);
    }
    // A flush never splits a transaction, so a page can end with the flushed changes.
    if after < view.flushed {
        let (base, flushed) = (view.base.clone(), view.flushed);
        drop(view);
        base.read_changes(&mut reader)?;
        return Ok(Some(reader.finish(flushed, revision)));
    }
    let tables = view.sealed.as_deref().into_iter().chain([&view.active]);
    for (_, block) in tables.flat_map(|table| table.changes.blocks_after(after)) {
        if !reader.read(block)? {
            break;
        }
    }
    Ok(Some(reader.finish(revision, revision)))
}

#[cfg(test)]
mod tests;
